//! `swarm-db import-docker`: creates a state directory from a Docker Engine's swarm directory.

use std::fs;
use std::io::{self, Write};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use serde::Deserialize;

use super::Outcome;
use crate::directory::is_inside;
use crate::docker::{self, Mode, OnCorruption, Source, Summary, TempConversion};
use crate::print::{self, Format};
use swarm_manager::agent::remotes;
use swarm_manager::api::time;
use swarm_manager::cells;
use swarm_manager::cli::output::table;
use swarm_manager::cli::unlock::UnlockArgs;
use swarm_manager::identity::pki::cert::Certificate;
use swarm_manager::identity::{KeyFile, RootCa, tls};
use swarm_manager::raft::quorum;
use swarm_manager::storage::dir::staging::Staging;
use swarm_manager::storage::dir::state_dir::{FILE_MODE, IMPORT_STAGING, write_atomic};

const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

const EXAMPLES: &str = "\
Examples:
  swarm-db import-docker /var/lib/docker/swarm /var/lib/swarmd --takeover \\
    --dry-run
  swarm-db import-docker /var/lib/docker/swarm.old /var/lib/swarmd --in-place

swarmd takes the Engine's node ID and address, so the Engine must never use
SOURCE again. SOURCE is not changed. To migrate a healthy swarm without
restarting containers, use `swarmctl migrate`.
Exit status: 0 on success, 2 if SOURCE is corrupt, 1 on any other error.";

#[derive(clap::Args)]
#[command(after_help = EXAMPLES, group = clap::ArgGroup::new("mode").required(true))]
pub struct Args {
    /// Swarm directory of a stopped Engine manager
    source: PathBuf,
    /// State directory to create; must be empty or absent
    state_dir: PathBuf,
    /// Become the only manager, even if the swarm has lost its quorum
    #[arg(long, group = "mode")]
    takeover: bool,
    /// Replace this manager in a raft group that keeps running
    #[arg(long, group = "mode")]
    in_place: bool,
    /// Convert and verify in $TMPDIR, without creating STATE_DIR
    #[arg(long)]
    dry_run: bool,
    /// With --takeover: use this address instead of the Engine's
    #[arg(long, value_name = "IP:PORT", conflicts_with = "in_place")]
    advertise_addr: Option<SocketAddr>,
    /// With --takeover: import the intact part of a corrupt raft log. Later writes are lost
    #[arg(long, conflicts_with = "in_place")]
    accept_log_loss: bool,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    format: Format,
    #[command(flatten)]
    unlock: UnlockArgs,
}

/// The contents of `docker-state.json`.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct EngineState {
    listen_addr: String,
    data_path_addr: String,
    join_in_progress: bool,
}

impl EngineState {
    fn load(source: &Path) -> anyhow::Result<EngineState> {
        let path = source.join("docker-state.json");
        let state = match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(EngineState::default()),
            content => content.and_then(|content| Ok(serde_json::from_slice(&content)?)),
        };
        let state =
            state.with_context(|| format!("cannot read {} (it is optional)", path.display()))?;

        ensure!(
            !state.join_in_progress,
            "{} records an unfinished join; use the directory of another manager",
            path.display()
        );
        Ok(state)
    }

    /// Returns the contents of `node.json`, in which `swarmd` keeps its addresses. They are derived
    /// from `new_addr` if given. Otherwise the Engine's are kept; it advertised `old_addr`.
    fn node_settings(&self, old_addr: &str, new_addr: Option<SocketAddr>) -> serde_json::Value {
        let Some(addr) = new_addr else {
            return serde_json::json!({
                "listen_addr": self.listen_addr.parse::<SocketAddr>().ok(),
                "advertise_addr": old_addr,
                "data_path_addr": Some(&self.data_path_addr).filter(|addr| !addr.is_empty()),
            });
        };

        let wildcard = if addr.is_ipv4() {
            Ipv4Addr::UNSPECIFIED.into()
        } else {
            Ipv6Addr::UNSPECIFIED.into()
        };
        let listen = SocketAddr::new(wildcard, addr.port());
        serde_json::json!({"listen_addr": listen, "advertise_addr": addr})
    }
}

/// Imports the directory and prints the next steps.
pub fn run(args: &Args) -> anyhow::Result<Outcome> {
    let summary = import(args)?;
    print::result(args.format, &summary, |out| print_text(out, args, &summary))?;
    Ok(Outcome::Success)
}

fn import(args: &Args) -> anyhow::Result<Summary> {
    check_arguments(args)?;
    let engine = EngineState::load(&args.source)?;
    let mut source = open_source(args)?;
    ensure!(
        !source.identity.cluster_id.starts_with("FIPS."),
        "cannot import {}: the cluster requires FIPS mode, which swarmd does not support",
        args.source.display()
    );

    // Check the root certificate before the slow conversion.
    let root_path = tls::root_path(&args.source.join("certificates"));
    let context = || format!("cannot use {} (every node has a copy)", root_path.display());
    let root_pem = fs::read(&root_path).with_context(context)?;
    ensure!(
        Certificate::parse_bundle(&root_pem).is_ok_and(|roots| !roots.is_empty()),
        context()
    );

    // A dry run converts into a temporary directory, and so finds the same faults in the data.
    let mode = if args.takeover {
        Mode::Takeover(args.advertise_addr)
    } else {
        Mode::InPlace
    };
    let mut summary = if args.dry_run {
        let mut summary = TempConversion::create(&mut source, mode)?.1.summary;
        if let Err(error) = check_running_managers(&summary, mode) {
            let warning = format!("an import would fail now: {error}");
            summary.warnings.push(warning);
        }
        summary
    } else {
        create_state_dir(args, &mut source, mode, &engine, &root_pem)?
    };

    // An unusable certificate can be renewed afterwards, so it does not fail the import.
    if let Err(error) = check_certificate(&root_pem, &source.cert_and_key.certificate_pem) {
        summary.warnings.push(format!(
            "{error}; run `swarm-db renew-certs` on the new directory"
        ));
    }
    Ok(summary)
}

/// Builds the state directory in a staging directory, and moves it into place once it is complete.
fn create_state_dir(
    args: &Args,
    source: &mut Source,
    mode: Mode,
    engine: &EngineState,
    root_pem: &[u8],
) -> anyhow::Result<Summary> {
    let staging = Staging::begin(&args.state_dir, IMPORT_STAGING)?;
    let dir = staging.path();

    // Keep the node's TLS key and unlock key. The raft data gets a new encryption key.
    let certificates = dir.join("certificates");
    let key_file = KeyFile::new(&certificates, source.kek.clone());
    let node = &source.cert_and_key;
    key_file.write(&node.certificate_pem, &node.key, None)?;
    write_atomic(&tls::root_path(&certificates), root_pem, FILE_MODE)?;

    // The managers' addresses are known only after the log has been converted.
    let summary = docker::convert(source, dir, &key_file.data_keys()?, mode)?.1;
    check_running_managers(&summary, mode)?;

    // Carry over the Engine's addresses. Its list of managers stays valid only if it remains in
    // their group.
    let settings = engine.node_settings(&source.identity.address, args.advertise_addr);
    let settings = serde_json::to_vec_pretty(&settings)?;
    write_atomic(&dir.join("node.json"), &settings, FILE_MODE)?;
    let manager_list = args.source.join("state.json");
    if args.in_place && manager_list.exists() && remotes::load(&manager_list).is_ok() {
        write_atomic(&dir.join("state.json"), &fs::read(manager_list)?, FILE_MODE)?;
    }

    staging.commit()?;
    Ok(summary)
}

/// Opens the source. An error suggests `--accept-log-loss` only if that would help.
fn open_source(args: &Args) -> anyhow::Result<Source> {
    let keys = args.unlock.read()?;
    let open = |on_corruption| Source::open(&args.source, &keys, on_corruption);
    if args.accept_log_loss {
        return open(OnCorruption::Truncate);
    }

    match open(OnCorruption::Fail) {
        Err(error) if args.takeover && open(OnCorruption::Truncate).is_ok() => {
            Err(error
                .context("cannot import all writes (--accept-log-loss imports the older ones)"))
        }
        result => result,
    }
}

fn check_certificate(root_pem: &[u8], certificate: &[u8]) -> anyhow::Result<()> {
    RootCa::from_roots(root_pem, time::system_now())?.verify(certificate, time::system_now())?;
    Ok(())
}

fn check_arguments(args: &Args) -> anyhow::Result<()> {
    let source = &args.source;
    let target = &args.state_dir;
    fs::read_dir(source).with_context(|| format!("cannot open {}", source.display()))?;
    ensure!(
        docker::is_docker_directory(source),
        "{} is not the swarm directory of a Docker Engine, such as /var/lib/docker/swarm",
        source.display()
    );
    ensure!(
        !is_inside(target, source)?,
        "{} is inside the source; choose another directory",
        target.display()
    );

    ensure!(
        args.advertise_addr
            .is_none_or(|addr| !addr.ip().is_unspecified() && addr.port() > 0),
        "--advertise-addr needs a non-zero IP address and port"
    );
    Ok(Staging::check(target, IMPORT_STAGING)?)
}

/// Rejects an import that would duplicate a running member or split a working cluster. Probes the
/// managers' addresses, because file locks do not reveal a running Engine if the source is a copy.
fn check_running_managers(summary: &Summary, mode: Mode) -> anyhow::Result<()> {
    let own_addr = summary.managers.get(&summary.node_id).with_context(|| {
        format!(
            "node {} is not a raft member; use the directory of another manager",
            summary.node_id
        )
    })?;
    ensure!(
        !is_listening(own_addr),
        "this manager still runs at {own_addr}; stop it, then import its current directory"
    );

    if let Mode::Takeover(_) = mode {
        let others = summary.managers.values().filter(|addr| *addr != own_addr);
        let running: Vec<&str> = others
            .map(String::as_str)
            .filter(|addr| is_listening(addr))
            .collect();
        ensure!(
            running.len() < quorum(summary.managers.len()),
            "cannot take over: the managers at {} form a quorum; stop them, or use --in-place",
            running.join(", ")
        );
    }
    Ok(())
}

fn is_listening(addr: &str) -> bool {
    addr.parse()
        .is_ok_and(|addr| TcpStream::connect_timeout(&addr, PROBE_TIMEOUT).is_ok())
}

fn print_text(out: &mut impl Write, args: &Args, summary: &Summary) -> io::Result<()> {
    let rows = summary
        .objects
        .iter()
        .map(|(name, count)| cells![name, count]);
    writeln!(out, "{}", table(&["TABLE", "OBJECTS"], rows))?;

    for warning in &summary.warnings {
        writeln!(out, "warning: {warning}")?;
    }
    for field in &summary.unknown_fields {
        writeln!(
            out,
            "warning: {field} is unknown; swarmd drops it when it updates the object"
        )?;
    }

    let Summary {
        cluster_id,
        node_id,
        last_index,
        commit_index,
        ..
    } = summary;
    writeln!(
        out,
        "Verified manager {node_id} of cluster {cluster_id} up to index {last_index}."
    )?;
    if last_index > commit_index {
        writeln!(
            out,
            "Entries after index {commit_index} may have been acknowledged, and are kept."
        )?;
    }

    let source = args.source.display();
    let dir = args.state_dir.display();
    if args.dry_run {
        return writeln!(out, "Dry run: nothing was written to {dir}.");
    }

    let flag = if args.in_place {
        " --allow-engine-managers"
    } else {
        ""
    };
    writeln!(
        out,
        "The Engine must never use the directory {source} again; move it away.\n\
         Start the manager with:\n  swarmd --state-dir {dir}{flag} (and its usual flags)"
    )?;

    if args.takeover {
        writeln!(
            out,
            "The cluster starts paused. To see why, run:\n  swarmctl cluster resume"
        )?;
    }

    if args.takeover && summary.managers.len() > 1 {
        writeln!(
            out,
            "Then run `docker swarm leave --force` on the former managers, join them again, and \
             remove their old nodes:"
        )?;
        for other in summary.managers.keys().filter(|id| *id != node_id) {
            writeln!(
                out,
                "  swarmctl node demote --wait {other} && swarmctl node rm --force {other}"
            )?;
        }
    }
    Ok(())
}
