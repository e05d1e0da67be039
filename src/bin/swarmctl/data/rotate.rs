//! Rotation of secrets and configs.
//!
//! The manager stores the new data as a new version under the same name, as it does for
//! `docker stack deploy`. This command then switches the services to it. Until all are switched, a
//! label names the last version that worked, so any manager can resume or roll back the rotation.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};

use super::kind::{Entry, Kind, read_input};
use crate::context::Context;
use crate::errors::error_line;
use crate::resolve::{self, service_name};
use crate::service::{self, flags::container_mut, wait::WaitOptions};
use swarm_manager::api::labels::FALLBACK_LABEL;
use swarm_manager::api::task::{is_job, schedule};
use swarm_manager::api::time;
use swarm_manager::api::types::ServiceSpec;
use swarm_manager::api::versions::former_name;
use swarm_manager::cli::output::print_line;
use swarm_manager::note;

#[derive(clap::Args)]
pub struct Args {
    /// Name of the secret or config
    name: String,
    /// File with the new data, or - for standard input
    #[arg(required_unless_present_any = ["rollback", "resume"], conflicts_with_all = ["rollback", "resume"])]
    file: Option<PathBuf>,
    /// Return to the last version that worked
    #[arg(long, conflicts_with = "resume")]
    rollback: bool,
    /// Switch the remaining services after a failure or an interruption
    #[arg(long)]
    resume: bool,
    /// Give up waiting for a service after this time
    #[arg(long, env = "SWARM_WAIT_TIMEOUT", value_parser = humantime::parse_duration)]
    wait_timeout: Option<Duration>,
}

pub async fn run(context: &mut Context, kind: Kind, args: Args) -> Result<()> {
    let all = kind.list(context).await?;
    let name = &args.name;
    let is_current = |entry: &&Entry| former_name(&entry.labels).is_none();
    let current = all
        .iter()
        .filter(is_current)
        .find(|entry| entry.name == *name);
    let mut target = current
        .with_context(|| format!("{kind} {name} not found"))?
        .clone();

    // Make the wanted version the current one: new data, or the previous version. With `--resume`,
    // that has already happened.
    if let Some(file) = &args.file {
        let data = read_input(file)?;
        // The manager would treat empty data as a request to keep the current data.
        ensure!(!data.is_empty(), "{} is empty", file.display());

        // After a failed rotation, the label already names the version that worked.
        target
            .labels
            .entry(FALLBACK_LABEL.into())
            .or_insert(target.id.clone());
        kind.rotate(context, &mut target, data).await?;
    } else if args.rollback {
        let previous = previous_version(&target, &all)
            .with_context(|| format!("cannot roll back {name}: no previous version"))?;
        target.id = previous.id.clone();
        target.meta = previous.meta;
        target.labels.remove(FALLBACK_LABEL);
        kind.rotate(context, &mut target, Vec::new()).await?;
    }
    print_line(&target.id)?;

    // The fallback label is removed last, so that an interrupted rotation can still be rolled back.
    switch_services(context, kind, &target, args.wait_timeout).await?;
    if target.labels.remove(FALLBACK_LABEL).is_some() {
        kind.rotate(context, &mut target, Vec::new()).await?;
    }
    Ok(())
}

/// Returns the fallback of an unfinished rotation, or else the version that `current` replaced.
fn previous_version<'a>(current: &Entry, all: &'a [Entry]) -> Option<&'a Entry> {
    let is_old = |entry: &&Entry| former_name(&entry.labels) == Some(&current.name);
    if let Some(id) = current.labels.get(FALLBACK_LABEL) {
        // A `deploy` client can set the label, also to an object of another stack.
        let fallback = all.iter().find(|entry| entry.id == *id);
        return fallback.filter(|entry| entry.id == current.id || is_old(entry));
    }

    let created = |entry: &Entry| entry.meta.created_at.unwrap_or_default();
    let now = time::now();
    // A version that is newer than the current one has been rolled back.
    all.iter()
        .filter(is_old)
        .filter(|entry| time::precedes(created(entry), created(current), now))
        .max_by_key(|entry| entry.meta.version.map(|version| version.index))
}

/// Switches the services that use any version to `target`, in order of name, and waits for each.
async fn switch_services(
    context: &mut Context,
    kind: Kind,
    target: &Entry,
    wait_timeout: Option<Duration>,
) -> Result<()> {
    let mut services = resolve::services(context).await?;
    services.retain_mut(|service| {
        let is_user = !reference_ids(kind, service.spec.get_or_insert_default(), target).is_empty();
        if is_user && is_job(service) && schedule(service).is_none() {
            let name = service_name(service);
            note!("Warning: skipping job {name}: an update would run it again");
            return false;
        }
        is_user
    });
    services.sort_by(|a, b| service_name(a).cmp(service_name(b)));

    // Update one service at a time, and stop at the first failure, to limit the damage from a bad
    // value.
    let wait = WaitOptions::with_timeout(wait_timeout);
    let count = services.len();
    for (index, service) in services.iter().enumerate() {
        let name = service_name(service);
        note!("Switching service {name} ({} of {count})", index + 1);

        let switch = async |_: &mut Context, spec: &mut ServiceSpec| {
            for id in reference_ids(kind, spec, target) {
                id.clone_from(&target.id);
            }
            Ok(())
        };
        let update = async {
            let service = service::update_spec(context, &service.id, switch).await?;
            // A scheduled job uses the new version from its next run.
            if is_job(&service) {
                return Ok(());
            }
            wait.until_converged(context, &service).await
        };

        if let Err(error) = update.await {
            bail!(
                "stopped at service {name}, with {index} of {count} switched: {}; run `swarmctl \
                 {kind} rotate {}` with --resume or --rollback",
                error_line(&error),
                target.name
            );
        }
    }
    Ok(())
}

/// Returns the IDs in the spec's references to any version of `entry`.
fn reference_ids<'a>(kind: Kind, spec: &'a mut ServiceSpec, entry: &Entry) -> Vec<&'a mut String> {
    let Ok(container) = container_mut(spec) else {
        return Vec::new();
    };

    match kind {
        Kind::Secret => container
            .secrets
            .iter_mut()
            .filter(|reference| reference.secret_name == entry.name)
            .map(|reference| &mut reference.secret_id)
            .collect(),
        Kind::Config => container
            .configs
            .iter_mut()
            .filter(|reference| reference.config_name == entry.name)
            .map(|reference| &mut reference.config_id)
            .collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(id: &str, name: &str, label: &str, value: &str) -> Entry {
        Entry {
            id: id.into(),
            name: name.into(),
            labels: [(label.to_owned(), value.to_owned())].into(),
            ..Default::default()
        }
    }

    #[test]
    fn fallback_must_be_a_version_of_the_same_object() {
        for (fallback, is_accepted) in [("s1", true), ("s2", true), ("b1", false), ("b2", false)] {
            let all = [
                entry("s2", "shop_key", FALLBACK_LABEL, fallback),
                entry("s1", "shop_key.s1", "swarmmanager.version-of", "shop_key"),
                entry("b2", "bank_key", FALLBACK_LABEL, "b1"),
                entry("b1", "bank_key.b1", "swarmmanager.version-of", "bank_key"),
            ];
            let found = previous_version(&all[0], &all).map(|entry| entry.id.as_str());
            assert_eq!(found, is_accepted.then_some(fallback));
        }
    }
}
