//! `swarmctl unlock`, `unlock-key` and `cluster rotate-kek`.
//!
//! These commands manage the two key encryption keys (KEKs): the unlock key, which with autolock
//! protects each manager's keys on disk, and the optional passphrase of the root CA key.

use std::io::IsTerminal as _;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use console::Term;
use tonic::Code;
use tonic::transport::Channel;
use zeroize::Zeroizing;

use crate::context::Context;
use crate::errors::retry_conflicts;
use crate::resolve;
use swarm_manager::api::admin::admin_client::AdminClient;
use swarm_manager::api::admin::root_key_client::RootKeyClient;
use swarm_manager::api::admin::{
    ListBackupsRequest, ProtectRootKeyRequest, RootKeyState, StatusRequest, UnlockRequest,
};
use swarm_manager::api::types::ca_client::CaClient;
use swarm_manager::api::types::*;
use swarm_manager::cli::output::{
    Format, eprint_text, print_data, print_json, print_text, print_text_or_message,
};
use swarm_manager::cli::unlock::UnlockArgs;
use swarm_manager::identity::UnlockKey;

/// Time to wait for a manager to start after unlocking.
const START_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(clap::Args)]
pub struct UnlockKeyArgs {
    /// Rotate the key; running managers stop accepting the old one
    #[arg(long)]
    rotate: bool,
    /// Print only the key
    #[arg(short, long)]
    quiet: bool,
}

/// Unlocks the manager and waits for it to start.
pub async fn unlock(context: &mut Context, args: &UnlockArgs) -> anyhow::Result<()> {
    if !is_locked(&mut context.admin).await? {
        bail!("this manager is not locked; it needs no unlock key");
    }
    send_key(&mut context.admin, args).await
}

pub async fn is_locked(admin: &mut AdminClient<Channel>) -> tonic::Result<bool> {
    Ok(admin.status(StatusRequest {}).await?.get_ref().locked)
}

/// Reads the key or asks for it, sends it to a locked manager, and waits until it is unlocked.
pub async fn send_key(admin: &mut AdminClient<Channel>, args: &UnlockArgs) -> anyhow::Result<()> {
    // Take the keys from the arguments, or else from piped input. Prompt only if neither has any.
    let mut keys = args.read()?;
    if keys.is_empty() && !std::io::stdin().is_terminal() {
        keys = swarm_manager::cli::unlock::read(Path::new("-"))?;
    }
    let mut unlock_key = String::new();
    for key in keys {
        unlock_key.push_str(&key.text());
        unlock_key.push('\n');
    }

    if unlock_key.is_empty() {
        let term = Term::stderr();
        if !term.is_term() {
            bail!("no unlock key given; use --unlock-key-file FILE, or - for standard input");
        }
        term.write_str("Unlock key: ")?;
        unlock_key = term
            .read_secure_line()
            .context("cannot read the unlock key")?;
    }

    admin.unlock(UnlockRequest { unlock_key }).await?;

    // The key is accepted before the manager has started. Wait, so that the next command finds it
    // running.
    let started = Instant::now();
    while started.elapsed() < START_TIMEOUT {
        tokio::time::sleep(POLL_INTERVAL).await;
        let is_unlocked = match is_locked(admin).await {
            Ok(is_locked) => !is_locked,
            // The manager cannot start, as when it was restored and waits for its recovery.
            Err(status) => status.code() == Code::FailedPrecondition,
        };
        if is_unlocked {
            return print_text("The manager is unlocked.\n");
        }
    }
    print_text("The key was accepted; the manager is still starting.\n")
}

/// Prints the unlock key of the cluster, after replacing it if `--rotate` is given.
pub async fn unlock_key(context: &mut Context, args: &UnlockKeyArgs) -> anyhow::Result<()> {
    if args.rotate {
        retry_conflicts(async || rotate_unlock_key(context).await).await?;
    }
    match fetch_key(context).await? {
        Some(key) if args.quiet && context.format == Format::Table => {
            print_data(&Zeroizing::new(format!("{}\n", *key)))
        }
        key => print_key(context.format, key),
    }
}

async fn rotate_unlock_key(context: &mut Context) -> anyhow::Result<()> {
    let cluster = resolve::default_cluster(context).await?;
    let spec = cluster.spec.clone().unwrap_or_default();
    if !spec.encryption_config().auto_lock_managers {
        bail!("autolock is off; enable it with `swarmctl cluster update --autolock=true`");
    }

    let request = UpdateClusterRequest {
        cluster_id: cluster.id.clone(),
        cluster_version: cluster.meta().version,
        spec: Some(spec),
        rotation: Some(KeyRotation {
            manager_unlock_key: true,
            ..Default::default()
        }),
    };
    context.control.update_cluster(request).await?;
    Ok(())
}

/// Returns the unlock key as text, or `None` if autolock is off.
pub async fn fetch_key(context: &mut Context) -> anyhow::Result<Option<Zeroizing<String>>> {
    let mut client = CaClient::new(context.channel.clone());
    let response = client.get_unlock_key(GetUnlockKeyRequest {}).await?;
    let bytes = Zeroizing::new(response.into_inner().unlock_key);
    Ok(UnlockKey::from_bytes(&bytes).map(|key| key.text()))
}

/// Formats the unlock key as JSON. The field `locked` means that autolock is on.
pub fn key_json(key: Option<Zeroizing<String>>) -> serde_json::Value {
    serde_json::json!({ "locked": key.is_some(), "unlockKey": key.as_deref() })
}

/// Prints the unlock key, or that there is none.
pub fn print_key(format: Format, key: Option<Zeroizing<String>>) -> anyhow::Result<()> {
    if format == Format::Json {
        return print_json(&key_json(key));
    }
    let Some(key) = key else {
        return print_text("Autolock is off: managers start without an unlock key.\n");
    };
    print_data(&Zeroizing::new(format!(
        "Unlock key: {}\n\n\
         Store it outside the cluster. A restarted manager needs it, through\n\
         `swarmctl unlock` or --unlock-key-file. A manager that is down now still needs\n\
         the previous key.\n",
        *key
    )))
}

/// Names the backups on this host that autolock does not cover.
pub async fn warn_of_unprotected_backups(context: &mut Context) {
    let backups = context
        .status()
        .await
        .ok()
        .and_then(|status| status.backups);
    let paths = backups.unwrap_or_default().unprotected;
    if !paths.is_empty() {
        eprint_text(&format!(
            "Warning: these backups give away every secret without the unlock key. `swarmctl \
             doctor` lists those of all managers, with the remedy.\n  {}\n",
            paths.join("\n  ")
        ));
    }
}

/// Names the backups on this host that stay locked when autolock is turned off.
pub async fn warn_of_locked_backups(context: &mut Context) {
    // A manager without a backup directory has nothing to list.
    let response = context
        .admin
        .list_backups(ListBackupsRequest::default())
        .await;
    let mut backups = response
        .map(|it| it.into_inner().backups)
        .unwrap_or_default();
    backups.retain(|backup| backup.locked && !backup.scheduled);

    if !backups.is_empty() {
        let paths = Vec::from_iter(backups.into_iter().map(|backup| backup.path));
        eprint_text(&format!(
            "Warning: these backups still need the unlock key, so keep it.\n\
             `swarmctl doctor` lists those of all managers.\n  {}\n",
            paths.join("\n  ")
        ));
    }
}

/// Asks the leader to re-encrypt the root CA key with the leader's current passphrase.
pub async fn rotate_kek(context: &mut Context) -> anyhow::Result<()> {
    let mut client = RootKeyClient::new(context.channel.clone());
    let response = client.protect(ProtectRootKeyRequest {}).await?;
    let state = response.into_inner();

    let change = if state.changed {
        "was re-encrypted"
    } else {
        "is unchanged"
    };
    let leader = &state.node_id;
    let text = format!(
        "The root CA key {change}.\nProtection on leader {leader}: {}.\n",
        root_key_protection(&state)
    );
    print_text_or_message(context.format, &text, &state)
}

/// Describes how the root CA key is encrypted. `state.passphrase` is true if the reporting manager
/// was given a passphrase.
pub fn root_key_protection(state: &RootKeyState) -> &'static str {
    match (state.protection.as_str(), state.passphrase) {
        ("none", _) => "not in the cluster: the CA is external",
        ("plain", false) => "without a passphrase",
        ("plain", true) => {
            "without a passphrase, though one was given; see `swarmctl cluster rotate-kek`"
        }
        ("current", _) => "under the passphrase",
        ("previous", true) => "under the previous passphrase; see `swarmctl cluster rotate-kek`",
        ("previous", false) => "under the previous passphrase",
        ("unknown", _) => {
            "under a passphrase that this manager does not know: it cannot issue certificates"
        }
        _ => "unusable",
    }
}
