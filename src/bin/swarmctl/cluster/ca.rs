//! `swarmctl ca`: show and rotate the root CA.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail};
use clap::{Args, Subcommand};
use serde_json::json;
use tokio::time::Instant;

use crate::context::{Context, request_with_flag};
use crate::errors::retry_conflicts;
use crate::progress::Progress;
use crate::resolve;
use swarm_manager::api::time;
use swarm_manager::api::types::*;
use swarm_manager::cli::output::{self, Format, print_json, print_text};
use swarm_manager::cli::units::{format_duration, parse_duration};
use swarm_manager::identity::pki::cert::{Certificate as X509, sha256};
use swarm_manager::identity::pki::pem::normalize_bundle;
use swarm_manager::services::rpc::ca::progress::Progress as Rotation;
use swarm_manager::services::rpc::control::{METADATA_ABORT_ROTATION, METADATA_FORCE};
use swarm_manager::storage::external::text;

/// Interval for polling the progress of a rotation.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Subcommand)]
pub enum Command {
    /// Show the root CA, external signers and the progress of a rotation
    #[command(after_help = "Examples:\n  swarmctl ca show\n  swarmctl ca show --pem > root.crt")]
    Show {
        /// Print the certificate in PEM format
        #[arg(long)]
        pem: bool,
    },
    /// Rotate the root CA and renew all node certificates, without downtime
    ///
    /// The join tokens change when the rotation completes. A rotation in progress is superseded.
    #[command(after_help = "\
Examples:
  swarmctl ca rotate
  swarmctl ca rotate --ca-cert company.crt --ca-key company.key
  swarmctl ca rotate --ca-cert company.crt \\
    --external-ca https://ca.example:8888/api/v1/cfssl/sign
  swarmctl ca rotate --detach && swarmctl ca wait --timeout 1h")]
    Rotate(RotateArgs),
    /// Wait for the current rotation to complete
    Wait {
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Abort the current rotation and keep the existing root CA
    Abort,
    /// Change how node certificates are issued
    #[command(after_help = "\
Examples:
  swarmctl ca set --cert-expiry 720h
  swarmctl ca set --external-ca https://ca-1.example/sign \\
    --external-ca https://ca-2.example/sign")]
    Set {
        /// Validity period of new node certificates, such as 2160h
        #[arg(long, value_parser = parse_duration)]
        cert_expiry: Option<prost_types::Duration>,
        /// External CA: URL, or url=URL,cacert=FILE. Replaces the current list; tried in order
        #[arg(long, value_name = "URL")]
        external_ca: Vec<String>,
        /// Remove all external CAs
        #[arg(long, conflicts_with = "external_ca")]
        no_external_ca: bool,
    },
}

#[derive(Args)]
pub struct RotateArgs {
    /// Certificate of the new root CA (PEM); generated if omitted
    #[arg(long, value_name = "FILE")]
    ca_cert: Option<PathBuf>,
    /// Private key of the new root CA (PEM); if omitted, an external CA must sign
    #[arg(long, value_name = "FILE", requires = "ca_cert")]
    ca_key: Option<PathBuf>,
    /// External CA that signs for the new root CA (repeatable)
    #[arg(long, value_name = "URL", requires = "ca_cert")]
    external_ca: Vec<String>,
    /// Validity period of new node certificates, such as 2160h
    #[arg(long, value_parser = parse_duration)]
    cert_expiry: Option<prost_types::Duration>,
    /// Rotate even if some Engines are too old to support CA rotation and will lose access
    #[arg(long)]
    force: bool,
    /// Do not wait for the rotation to complete
    #[arg(short, long)]
    detach: bool,
    #[command(flatten)]
    wait: WaitArgs,
}

#[derive(Args)]
pub struct WaitArgs {
    /// Stop waiting after this time, such as 1h; the rotation continues
    #[arg(long, value_parser = humantime::parse_duration)]
    timeout: Option<Duration>,
}

pub async fn run(context: &mut Context, command: Command) -> anyhow::Result<()> {
    match command {
        Command::Show { pem: true } => {
            let cluster = resolve::default_cluster(context).await?;
            let root = cluster.root_ca.unwrap_or_default();
            output::print_data(&String::from_utf8_lossy(&root.ca_cert))
        }
        Command::Show { pem: false } => show(context).await,
        Command::Rotate(args) => rotate(context, args).await,
        Command::Wait { wait } => wait_for_rotation(context, wait.timeout).await,
        Command::Abort => abort(context).await,
        Command::Set {
            cert_expiry,
            external_ca,
            no_external_ca,
        } => {
            let edit = |config: &mut CaConfig, _: &RootCa| {
                config.node_cert_expiry = cert_expiry.or(config.node_cert_expiry);
                if no_external_ca || !external_ca.is_empty() {
                    config.external_cas = parse_external_cas(&external_ca, b"")?;
                }
                Ok(())
            };
            update(context, None, edit).await
        }
    }
}

/// Applies `edit` to the cluster's CA configuration. `flag` is the key of a gRPC metadata flag to
/// send along. If there is no flag and `edit` changes nothing, no request is sent.
async fn update(
    context: &mut Context,
    flag: Option<&'static str>,
    edit: impl Fn(&mut CaConfig, &RootCa) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    retry_conflicts(async || {
        let cluster = resolve::default_cluster(context).await?;
        let mut spec = cluster.spec.clone().unwrap_or_default();
        edit(spec.ca_config.get_or_insert_default(), cluster.root_ca())?;
        if Some(&spec) == cluster.spec.as_ref() && flag.is_none() {
            return Ok(());
        }

        let update = UpdateClusterRequest {
            cluster_id: cluster.id.clone(),
            cluster_version: cluster.meta().version,
            spec: Some(spec),
            rotation: None,
        };
        let request = request_with_flag(update, flag);
        context.control.update_cluster(request).await?;
        Ok(())
    })
    .await
}

/// Parses `--external-ca` values. `root` is the PEM certificate of the root that a CA signs for,
/// unless `cacert=` names another. If it is empty, the manager assumes the current root.
fn parse_external_cas(values: &[String], root: &[u8]) -> anyhow::Result<Vec<ExternalCa>> {
    let parse = |text: &String| {
        let mut external = ExternalCa {
            ca_cert: root.to_vec(),
            ..Default::default()
        };
        for part in text.split(',') {
            match part.split_once('=') {
                Some(("protocol", "cfssl")) => {}
                Some(("protocol", other)) => bail!("--external-ca: protocol {other} is unknown"),
                Some(("url", url)) => external.url = url.to_owned(),
                Some(("cacert", file)) => external.ca_cert = read(file.as_ref())?,
                _ => external.url = part.to_owned(),
            }
        }

        if !external.url.starts_with("https://") {
            bail!("--external-ca {text}: the URL must begin with https://");
        }
        Ok(external)
    };
    values.iter().map(parse).collect()
}

/// Reads a PEM file.
fn read(file: &Path) -> anyhow::Result<Vec<u8>> {
    let context = || format!("cannot read {} as PEM", file.display());
    let pem = text::read(file).with_context(context)?.as_bytes().to_vec();
    if normalize_bundle(&pem).is_empty() {
        bail!("{}: it has no complete PEM block", context());
    }
    Ok(pem)
}

async fn rotate(context: &mut Context, args: RotateArgs) -> anyhow::Result<()> {
    let certificate = args.ca_cert.as_deref().map(read).transpose()?;
    let key = args.ca_key.as_deref().map(read).transpose()?;

    let edit = |config: &mut CaConfig, root: &RootCa| {
        config.node_cert_expiry = args.cert_expiry.or(config.node_cert_expiry);
        // Pin existing external CAs to the current root, so that they are not used for the new one.
        for existing in &mut config.external_cas {
            if existing.ca_cert.is_empty() {
                existing.ca_cert.clone_from(&root.ca_cert);
            }
        }

        // Without a certificate, changing the counter makes the leader generate a new root.
        match &certificate {
            Some(certificate) => {
                let added = parse_external_cas(&args.external_ca, certificate)?;
                config.external_cas.extend(added);
                config.signing_ca_cert.clone_from(certificate);
                config.signing_ca_key = key.clone().unwrap_or_default();
            }
            None => config.force_rotate = root.last_forced_rotation.wrapping_add(1),
        }
        Ok(())
    };
    update(context, args.force.then_some(METADATA_FORCE), edit).await?;

    if args.detach {
        return print_text("Root CA rotation started; see `swarmctl ca show` for progress.\n");
    }
    wait_for_rotation(context, args.wait.timeout).await
}

async fn abort(context: &mut Context) -> anyhow::Result<()> {
    if load_rotation(context).await?.1.is_none() {
        bail!("no root CA rotation is in progress");
    }
    update(context, Some(METADATA_ABORT_ROTATION), |_, _| Ok(())).await?;
    print_text("Root CA rotation aborted.\n")
}

/// Returns the cluster and the progress of its rotation, if any.
async fn load_rotation(context: &mut Context) -> anyhow::Result<(Cluster, Option<Rotation>)> {
    let cluster = resolve::default_cluster(context).await?;
    if cluster.root_ca().root_rotation.is_none() {
        return Ok((cluster, None));
    }

    // Each half of a pair has its own certificate.
    let nodes = context.list(ListNodesRequest::default()).await?;
    let rotation = Rotation::of(&cluster, &nodes);
    Ok((cluster, rotation))
}

/// Waits for a rotation to complete, showing progress.
async fn wait_for_rotation(context: &mut Context, timeout: Option<Duration>) -> anyhow::Result<()> {
    let started = Instant::now();
    let mut progress = Progress::new("nodes rotated");
    loop {
        let (cluster, rotation) = load_rotation(context).await?;
        let Some(rotation) = rotation else {
            progress.finish();
            let root = cluster.root_ca.unwrap_or_default();
            return print_text(&format!("The root CA is {}\n", root.ca_cert_hash));
        };

        let first_pending = rotation.pending.first();
        let first_pending = first_pending.map_or(String::new(), |node| {
            format!("node {} {}", node.hostname, node.reason)
        });
        let done = rotation.rotated() as u64;
        let total = rotation.nodes as u64;
        progress.show(done, total, &first_pending);

        if timeout.is_some_and(|timeout| started.elapsed() >= timeout) {
            bail!(
                "{done} of {total} nodes rotated; the rotation continues, see `swarmctl ca \
                 show`. {first_pending}"
            );
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn show(context: &mut Context) -> anyhow::Result<()> {
    let (cluster, rotation) = load_rotation(context).await?;
    let root = cluster.root_ca();
    let config = cluster.spec().ca_config();
    let (name, expires) = name_and_expiry(&root.ca_cert);
    let validity = format_duration(config.node_cert_expiry.as_ref());
    // The certificate of the root that a rotation in progress will switch to.
    let next_cert = &root.root_rotation().ca_cert;

    if context.format == Format::Json {
        let urls: Vec<_> = config.external_cas.iter().map(|ca| &ca.url).collect();
        return print_json(&json!({
            "digest": root.ca_cert_hash, "name": name, "expires": expires,
            "cert_expiry": validity, "external_cas": urls,
            "rotation": rotation.map(|rotation| rotation_json(&rotation, next_cert)),
        }));
    }

    let mut text = format!("Root CA:      {}\n", root.ca_cert_hash);
    text += &format!("Name:         {name}\nExpires:      {expires}\nCert expiry:  {validity}\n");
    let nodes = resolve::nodes(context).await?;
    if let Some(expiry) = crate::node::earliest_expiry_text(nodes.iter()) {
        text += &format!("Next expiry:  {expiry}\n");
    }

    // An external CA without a certificate of its own signs for the current root.
    for external in &config.external_cas {
        let root_digest = match external.ca_cert.as_slice() {
            [] => root.ca_cert_hash.clone(),
            pem => digest(pem),
        };
        text += &format!("External CA:  {} for {root_digest}\n", external.url);
    }

    if let Some(rotation) = rotation {
        let digest = digest(next_cert);
        let (name, expires) = name_and_expiry(next_cert);
        let done = rotation.rotated();
        let total = rotation.nodes;
        text += &format!("Next root CA: {digest} ({name}, expires {expires})\n");
        text += &format!("Rotation:     {done} of {total} nodes rotated\n\n");
        let rows = rotation.pending.into_iter();
        let rows = rows.map(|node| vec![node.node_id, node.hostname, node.reason]);
        text += &output::table(&["NODE", "HOSTNAME", "REASON"], rows);
    }
    print_text(&text)
}

fn rotation_json(rotation: &Rotation, next_cert: &[u8]) -> serde_json::Value {
    let (name, expires) = name_and_expiry(next_cert);
    json!({
        "digest": digest(next_cert), "name": name, "expires": expires, "nodes": rotation.nodes,
        "rotated": rotation.rotated(), "left": rotation.pending,
    })
}

/// Returns the common name and expiry of the first certificate.
fn name_and_expiry(certificate: &[u8]) -> (String, String) {
    match X509::parse_bundle(certificate).as_deref() {
        Ok([first, ..]) => {
            let expiry = time::rfc3339_secs(first.not_after);
            (first.common_name.clone(), expiry)
        }
        _ => ("unreadable".to_owned(), "unknown".to_owned()),
    }
}

/// Returns the digest of a root certificate as `sha256:HEX`.
fn digest(certificate: &[u8]) -> String {
    let digest = sha256(&normalize_bundle(certificate));
    format!("sha256:{}", data_encoding::HEXLOWER.encode(&digest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn external_ca_flags_are_parsed() {
        let parse = |text: &str| parse_external_cas(&[text.to_owned()], b"root");
        for text in [
            "https://ca/sign",
            "url=https://ca/sign",
            "protocol=cfssl,url=https://ca/sign",
        ] {
            let external = parse(text).unwrap();
            assert_eq!(
                (external[0].url.as_str(), &external[0].ca_cert[..]),
                ("https://ca/sign", &b"root"[..])
            );
        }
        for (text, expected) in [
            ("http://ca", "must begin with https://"),
            ("protocol=scep,url=https://ca", "protocol scep"),
            ("url=https://ca,cacert=/no/such/file", "/no/such/file"),
        ] {
            let error = format!("{:#}", parse(text).unwrap_err());
            assert!(error.contains(expected), "{error}");
        }
    }
}
