//! Rotation of secrets and configs.
//!
//! The data of a secret or config is immutable, so each version is a separate object: `NAME`,
//! `NAME-v2` and so on. A rotation creates a version and switches the services to it. All state is
//! in labels and service specs, so any manager can resume or roll back an interrupted rotation.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};

use super::kind::{Entry, Kind, read_input};
use crate::context::Context;
use crate::errors::error_line;
use crate::resolve::{self, service_name};
use crate::service::{self, flags::container_mut, wait::WaitOptions};
use swarm_manager::api::admin::ListUpdatesRequest;
use swarm_manager::api::task::{is_global, is_job, replicas};
use swarm_manager::api::types::{Service, ServiceSpec};
use swarm_manager::cli::output::print_line;

/// The label that holds the base name, which is the name of the first version.
const VERSION_OF_LABEL: &str = "swarmmanager.version-of";
/// The label that holds the ID of the replaced version, to which `--rollback` returns.
const REPLACES_LABEL: &str = "swarmmanager.replaces";

#[derive(clap::Args)]
pub struct Args {
    /// Name of the secret or config, or of any of its versions
    name: String,
    /// File with the new data, or - for standard input
    #[arg(required_unless_present_any = ["rollback", "resume"], conflicts_with_all = ["rollback", "resume"])]
    file: Option<PathBuf>,
    /// Undo the last rotation
    #[arg(long, conflicts_with_all = ["resume", "keep"])]
    rollback: bool,
    /// Continue the last rotation after a failure or an interruption
    #[arg(long)]
    resume: bool,
    /// Afterwards, remove all but this many old versions (default: keep all)
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
    keep: Option<u16>,
    /// Give up waiting for a service after this time
    #[arg(long, env = "SWARM_WAIT_TIMEOUT", value_parser = humantime::parse_duration)]
    wait_timeout: Option<Duration>,
}

pub async fn run(context: &mut Context, kind: Kind, args: Args) -> Result<()> {
    let versions = list_versions(context, kind, &args.name).await?;
    let newest = versions.last().context("all versions were removed")?;
    let (services, oldest_in_use) = services_using(context, kind, &versions).await?;
    let target = if let Some(file) = &args.file {
        ensure!(
            newest.driver.is_none(),
            "cannot rotate secret {}: its value comes from a plugin",
            args.name
        );
        let mut next = newest.clone();
        next.name = next_name(newest, &kind.list(context).await?);
        next.labels
            .insert(VERSION_OF_LABEL.into(), base_name(newest).into());
        let current = oldest_in_use.unwrap_or(newest);
        // A rollback of `next` returns to the version in its `REPLACES_LABEL`, normally `current`.
        // But if a service has never completed its switch to `newest`, that is not known to work.
        // `next` then keeps the label that it copied from `newest`, so that a rollback skips
        // `newest`.
        let is_newest_unproven = current.id == newest.id
            && versions.iter().any(|old| replaces(newest, old))
            && is_unproven(context, &services, newest).await;
        if !is_newest_unproven {
            next.labels
                .insert(REPLACES_LABEL.into(), current.id.clone());
        }
        next.id = kind.create(context, &next, read_input(file)?).await?;
        next
    } else if args.rollback {
        let previous = versions.iter().find(|version| replaces(newest, version));
        previous
            .with_context(|| format!("cannot roll back {}: no previous version", newest.name))?
            .clone()
    } else {
        newest.clone()
    };
    print_line(&target.name)?;

    let wait = WaitOptions::with_timeout(args.wait_timeout);
    for (index, service) in services.iter().enumerate() {
        let name = service_name(service);
        eprintln!(
            "Switching service {name} ({} of {})",
            index + 1,
            services.len()
        );
        let switch = async |_: &mut Context, spec: &mut ServiceSpec| {
            for (id, name) in references(kind, spec) {
                if versions.iter().any(|version| version.id == *id) {
                    (*id, *name) = (target.id.clone(), target.name.clone());
                }
            }
            Ok(())
        };
        let update = async {
            let service = service::update_spec(context, &service.id, switch).await?;
            wait.until_converged(context, &service).await
        };
        if let Err(error) = update.await {
            bail!(
                "stopped at service {name}, with {index} of {} switched: {}; run `swarmctl {} \
                 rotate {}` with --resume or --rollback",
                services.len(),
                error_line(&error),
                kind.name(),
                args.name
            );
        }
    }

    // The version that `target` replaces stays for a rollback, as one of the `--keep` versions.
    let removable = versions
        .iter()
        .rev()
        .filter(|old| old.id != target.id && !replaces(&target, old));
    for old in removable.skip(args.keep.map_or(usize::MAX, |keep| usize::from(keep) - 1)) {
        match kind.remove(context, &old.id).await {
            Ok(_) => eprintln!("Removed {}", old.name),
            Err(error) => eprintln!("Warning: kept {}: {}", old.name, error_line(&error)),
        }
    }
    Ok(())
}

/// Returns all versions of the secret or config, oldest first. `reference` may identify any
/// version, or be the base name even if the first version has been removed.
async fn list_versions(context: &mut Context, kind: Kind, reference: &str) -> Result<Vec<Entry>> {
    let mut all = kind.list(context).await?;
    let mut base = reference.to_owned();
    if !all.iter().any(|entry| base_name(entry) == base) {
        let id = kind.resolve(context, reference).await?;
        let entry = all.iter().find(|entry| entry.id == id);
        base = entry.map_or(reference, base_name).to_owned();
    }
    all.retain(|entry| base_name(entry) == base);
    all.sort_by_key(version_number);
    Ok(all)
}

/// Returns the services that use any of `versions`, sorted by name and without jobs, and the oldest
/// version that they use. They can use different versions after an incomplete rotation.
async fn services_using<'a>(
    context: &mut Context,
    kind: Kind,
    versions: &'a [Entry],
) -> Result<(Vec<Service>, Option<&'a Entry>)> {
    let (mut services, mut oldest) = (Vec::new(), usize::MAX);
    for mut service in resolve::services(context).await? {
        let used_versions = references(kind, service.spec.get_or_insert_default());
        let is_used = |version: &Entry| used_versions.iter().any(|(id, _)| **id == version.id);
        match versions.iter().position(is_used) {
            Some(_) if is_job(&service) => eprintln!(
                "Warning: skipping job {}: an update would run it again",
                service_name(&service)
            ),
            Some(index) => {
                oldest = oldest.min(index);
                services.push(service);
            }
            None => {}
        }
    }
    services.sort_by(|a, b| service_name(a).cmp(service_name(b)));
    Ok((services, versions.get(oldest)))
}

/// Returns the ID and name of each secret or config that the spec refers to.
fn references(kind: Kind, spec: &mut ServiceSpec) -> Vec<(&mut String, &mut String)> {
    let Ok(container) = container_mut(spec) else {
        return Vec::new();
    };
    let (secrets, configs) = (container.secrets.iter_mut(), container.configs.iter_mut());
    match kind {
        Kind::Secret => secrets
            .map(|reference| (&mut reference.secret_id, &mut reference.secret_name))
            .collect(),
        Kind::Config => configs
            .map(|reference| (&mut reference.config_id, &mut reference.config_name))
            .collect(),
    }
}

/// Returns true if a service that is older than `version` has completed no update since the
/// version was created. The update status cannot tell, because any change clears it.
async fn is_unproven(context: &mut Context, services: &[Service], version: &Entry) -> bool {
    let created: prost_types::Timestamp = version.created.parse().unwrap_or_default();
    for service in services {
        let request = ListUpdatesRequest {
            service_id: service.id.clone(),
        };
        // A Docker Engine that leads keeps no history.
        let Ok(history) = context.orchestration.list_updates(request).await else {
            return false;
        };
        let mut updates = history.into_inner().updates;
        updates.retain(|update| update.started_unix_seconds >= created.seconds);
        let is_older = service.meta().created_at.unwrap_or_default().seconds <= created.seconds;
        let has_tasks = is_global(service) || replicas(service) > 0;
        let has_completed = updates.iter().any(|update| update.outcome == "completed");
        if is_older && has_tasks && !has_completed {
            return true;
        }
    }
    false
}

/// Returns the name of the next version, skipping names that unrelated objects have.
fn next_name(newest: &Entry, all: &[Entry]) -> String {
    let mut version = u64::from(version_number(newest));
    loop {
        version += 1;
        let name = format!("{}-v{version}", base_name(newest));
        let has_name = |entry: &Entry| entry.name.eq_ignore_ascii_case(&name);
        if !all.iter().any(has_name) {
            return name;
        }
    }
}

fn base_name(entry: &Entry) -> &str {
    entry.labels.get(VERSION_OF_LABEL).unwrap_or(&entry.name)
}

fn version_number(entry: &Entry) -> u32 {
    let suffix = entry.name.strip_prefix(&format!("{}-v", base_name(entry)));
    suffix.and_then(|number| number.parse().ok()).unwrap_or(1)
}

fn replaces(new: &Entry, old: &Entry) -> bool {
    new.labels.get(REPLACES_LABEL) == Some(&old.id)
}
