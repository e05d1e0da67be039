//! Warnings about a service that was created or updated. SwarmKit's responses have no field for
//! them, so they travel as metadata.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tonic::Response;

use super::writers;
use crate::api::change::{ChangeKind, has_same_mounts};
use crate::api::constraint::unknown_key_warning;
use crate::api::labels::{AFFINITY_LABEL, MAX_UNAVAILABLE_LABEL, STOPPED_LABEL};
use crate::api::naming::{describe_volumes, is_directory};
use crate::api::types::update_config::FailureAction;
use crate::api::types::update_service_request::Rollback;
use crate::api::types::volume_access_mode::Sharing;
use crate::api::types::{Node, Secret, Service, ServiceSpec, Volume, mount};
use crate::api::versions::former_name;
use crate::api::{defaults, pair, stack, task, time, warnings};
use crate::runtime::blocking;
use crate::services::model::budget;
use crate::services::model::csi;
use crate::services::model::csi::{claims, owners};
use crate::services::model::finder::cluster_volumes;
use crate::services::model::remedy::{Remedy, TaskRemedy};
use crate::services::model::restore;
use crate::services::model::rollout::{self, dependencies};
use crate::services::model::variables;
use crate::services::model::volumes::class::{Affinity, Overlap};
use crate::services::model::volumes::decision::{Decision, Home, by_node, list};
use crate::services::model::volumes::diagnosis;
use crate::services::model::volumes::homes::Homes;
use crate::services::model::volumes::spec::{self, Policy, Replica, Scale};
use crate::services::model::volumes::{pin, stored};
use crate::services::model::workload::{Goal, Workload};
use crate::services::rpc::control::ControlService;
use crate::storage::{By, ReadTx, StoreError, StoreObject as _};

/// Maximum number of a service's slots that are examined.
const SLOTS_MAX: usize = 16;
/// The same for its mounts of cluster volumes.
const CLAIMS_MAX: usize = 16;
/// The same for its constraints.
const CONSTRAINTS_MAX: usize = 64;

/// Docker Engine's defaults for a health check.
const HEALTH_RETRIES: u32 = 3;
const HEALTH_INTERVAL: Duration = Duration::from_secs(30);

/// Builds the response to a committed write.
pub(super) async fn respond<T>(
    control: &ControlService,
    service: Arc<Service>,
    old: Option<Arc<Service>>,
    rollback: Rollback,
    message: impl FnOnce(Option<Service>) -> T,
) -> Response<T> {
    let store = &control.store;
    let container = service.spec().task().container();

    // Start with the warnings about what this write has or has not set in motion.
    let mut texts: Vec<String> = Vec::new();
    texts.extend(old.as_deref().and_then(|old| describe_stop(old, &service)));
    if let Some(old) = &old
        && rollback == Rollback::Previous
    {
        texts.extend(describe_empty_rollback(old, &service));
    }
    texts.extend(describe_failed_command(&service));
    texts.extend(
        old.as_deref()
            .and_then(|old| describe_reused_tag(old, &service)),
    );
    if store.view(restore::is_paused) {
        texts.push(restore::PAUSED.to_owned());
    }

    // These come last, because the number of warnings is limited and the others concern data.
    let constraints = service
        .spec()
        .task()
        .placement()
        .constraints
        .iter()
        .take(CONSTRAINTS_MAX);
    let mut advice: Vec<String> = constraints
        .filter_map(|text| unknown_key_warning(text))
        .collect();
    advice.extend(describe_short_monitor(old.as_deref(), &service));

    // The remaining warnings read the store, so skip them if none can apply.
    if !container.mounts.is_empty()
        || budget::limit(&service).is_some()
        || (old.is_some() && !container.secrets.is_empty())
        || stack::has_dependencies(service.spec())
        || variables::has_lookups(service.spec().task())
    {
        let store = store.clone();
        let service = Arc::clone(&service);
        let is_plan = control.is_plan;
        let read = move || store.view(|view| collect(view, &service, old.as_deref(), is_plan));
        match blocking(read).await {
            Ok(found) => texts.extend(found),
            Err(error) => texts.push(format!(
                "cannot check the service's volumes, secrets and dependencies: {error}"
            )),
        }
    }

    texts.extend(advice);
    let mut response = Response::new(message(Some(Arc::unwrap_or_clone(service))));
    warnings::attach(response.metadata_mut(), &texts);
    response
}

/// Warns if an update starts a stopped service, as a deploy does, or has no effect until a start.
fn describe_stop(old: &Service, new: &Service) -> Option<String> {
    let name = &new.spec().annotations().name;
    match (Workload::of(old).goal, Workload::of(new).goal) {
        (Goal::Stopped, Goal::Stopped) => {
            let is_changed = !ChangeKind::of(old.spec(), new.spec()).keeps_settings();
            is_changed.then(|| format!("service {name} stays stopped; {}", start_remedy(new)))
        }
        (Goal::Stopped, _) => Some(format!(
            "service {name} was stopped, and this update starts it"
        )),
        _ => None,
    }
}

/// Warns if a rollback has kept the spec although the service has had another.
fn describe_empty_rollback(old: &Service, new: &Service) -> Option<String> {
    if new.previous_spec.is_none() || !ChangeKind::of(old.spec(), new.spec()).keeps_settings() {
        return None;
    }
    let name = &new.spec().annotations().name;
    Some(format!(
        "service {name} stays as it is, because its last update changed nothing; to go back \
         further, find the change with `swarmctl history {name}`, and restore it"
    ))
}

/// Warns if an update has not retried a failed release command. A deploy that brings only a new
/// replica count cannot be told from scaling.
fn describe_failed_command(service: &Service) -> Option<String> {
    let name = &service.spec().annotations().name;
    let Workload { goal, phase, .. } = Workload::of(service);
    (goal == Goal::Held && phase.is_paused()).then(|| {
        format!(
            "service {name} stays paused and gets no new replicas, because its release command \
             has failed; to run that again: docker service update --force {name}"
        )
    })
}

/// Warns if a new revision with a release command reuses the previous image tag. An old task that
/// restarts could then pull the new code before the migration has run.
fn describe_reused_tag(old: &Service, new: &Service) -> Option<String> {
    let name = &new.spec().annotations().name;
    let image = &new.spec().task().container().image;
    let hold = Workload::of(new).hold?;
    let old_hold = Workload::of(old).hold;
    let is_reused = new.previous_spec().task().container().image == *image;
    (old_hold != Some(hold) && is_reused && !image.contains("sha256:")).then(|| {
        format!(
            "service {name} cannot hold back image {image} for its release command: an old task \
             that restarts gets whatever that tag names now; use a new tag or a digest"
        )
    })
}

/// Warns if an update stops monitoring a new task before its health check could fail.
///
/// Docker's defaults have this gap, so a warning at every deploy would be noise. It is repeated only
/// for each new task template of a service that relies on an automatic rollback.
fn describe_short_monitor(old: Option<&Service>, new: &Service) -> Option<String> {
    let gap = monitor_gap(new)?;
    if let Some(old) = old
        && monitor_gap(old) == Some(gap)
    {
        let rolls_back = new.spec().update().failure_action() == FailureAction::Rollback;
        if !rolls_back || old.spec().task == new.spec().task {
            return None;
        }
    }

    let (monitor, detection) = gap;
    Some(format!(
        "an update of service {} monitors a new task for {}, but its health check needs {} to \
         notice that it has become unhealthy; set --update-monitor or update_config.monitor to {}s",
        new.spec().annotations().name,
        humantime::format_duration(monitor),
        humantime::format_duration(detection),
        detection.as_secs().saturating_add(1)
    ))
}

/// Returns the monitor period of updates and the time in which a healthy task can become unhealthy,
/// if the latter is longer. The start period is no part of it: monitoring begins once a check passes.
fn monitor_gap(service: &Service) -> Option<(Duration, Duration)> {
    let check = service.spec().task().container().healthcheck.as_ref()?;
    let config = service
        .spec()
        .update
        .unwrap_or_else(defaults::update_config);
    if task::is_job(service)
        || config.failure_action() == FailureAction::Continue
        || check.test.first().is_none_or(|kind| kind == "NONE")
    {
        return None;
    }

    let interval = match time::to_std_or_zero(check.interval.as_ref()) {
        Duration::ZERO => HEALTH_INTERVAL,
        interval => interval,
    };
    let retries = match check.retries {
        0 => HEALTH_RETRIES,
        retries => retries.unsigned_abs(),
    };
    let detection = interval.saturating_mul(retries);
    let monitor = rollout::policy::Policy::from_config(&config, /* slots */ 1).monitor;
    (detection > monitor).then_some((monitor, detection))
}

pub(super) fn start_remedy(service: &Service) -> String {
    let name = &service.spec().annotations().name;
    format!("to start it: docker service update --label-rm {STOPPED_LABEL} {name}")
}

fn collect(
    view: &ReadTx,
    service: &Service,
    old: Option<&Service>,
    is_plan: bool,
) -> Result<Vec<String>, StoreError> {
    // Risks to data go first, since the number of warnings is limited.
    let policy = stored::policy(view, service)?;
    let mut texts = Vec::new();
    texts.extend(writers::describe_replicas(view, service, &policy, old)?);
    let old = old.map(Service::spec);

    // Warn of labels that have no effect.
    for ignored in dependencies::ignored(view, service)? {
        texts.push(format!(
            "service {} {ignored}",
            service.spec().annotations().name
        ));
    }
    if budget::is_ineffective(view, service)? {
        texts.push(format!(
            "the label {MAX_UNAVAILABLE_LABEL} of service {} has no effect: it allows all of the \
             service's replicas to stop, and counts no other service; {}",
            service.spec().annotations().name,
            Remedy::Task(TaskRemedy::MergeMembers)
        ));
    }

    // Warn of secrets and mounts that may not be what the operator expects.
    if let Some(old) = old {
        texts.extend(replaced_secrets(view, service.spec(), old)?);
    }
    texts.extend(final_newlines(view, service.spec())?);
    texts.extend(mistaken_local_mounts(view, service.spec())?);
    texts.extend(cluster_mounts(view, service, old)?);
    texts.extend(rivals(view, service)?);

    // The remaining warnings concern local volumes that tie the service to a node.
    if !policy.is_recorded() {
        return Ok(texts);
    }
    let Some(replica) = Replica::of_service(service, 1) else {
        return Ok(texts);
    };

    let name = &replica.service;
    let volumes = describe_volumes(&Vec::from_iter(replica.local_writable(&policy)));
    if replica.is_stateful(&policy) {
        if let Some(overlap) = Overlap::of(service.spec()) {
            texts.push(format!(
                "service {name} {overlap}, so two tasks will share {volumes}, \
                 which corrupts a database; to stop first, add the label {AFFINITY_LABEL}=require"
            ));
        }

        // Doctor also advises on volume affinity, so that is not repeated with every update.
        let is_unasked = spec::follows_default(service, &policy);
        if old.is_none() && !is_plan && is_unasked && has_several_nodes(view)? {
            texts.push(describe_default(name, &volumes, &policy));
        }
    }

    // Search for data on other nodes only after a change of constraints or mounts, or for a new
    // service that has a single replica, is a job, or has constraints.
    let may_miss_data = match old.map(ServiceSpec::task) {
        Some(old) => {
            old.placement().constraints != replica.constraints
                || !has_same_mounts(old, service.spec().task())
        }
        None => policy.is_single() || policy.scale == Scale::Job || !replica.constraints.is_empty(),
    };
    if may_miss_data {
        texts.extend(missed_data(view, service, old)?);
    }
    Ok(texts)
}

/// Warns if a variable gets the newline at the end of a secret. All such secrets share one warning,
/// so that they do not displace the warnings about data.
fn final_newlines(view: &ReadTx, spec: &ServiceSpec) -> Result<Option<String>, StoreError> {
    let targets = variables::untrimmed_secrets(view, spec.task())?;
    let targets: Vec<String> = targets.into_iter().collect();
    let Some(first) = targets.first() else {
        return Ok(None);
    };
    Ok(Some(format!(
        "a variable of service {} gets the newline at the end of secret {}; unless that is part of \
         the value, write {{{{secret {first:?} | trim}}}}",
        spec.annotations().name,
        targets.join(", ")
    )))
}

/// Warns of the mounts of cluster volumes that will not work as they are written.
fn cluster_mounts(
    view: &ReadTx,
    service: &Service,
    old: Option<&ServiceSpec>,
) -> Result<Vec<String>, StoreError> {
    let spec = service.spec();
    let name = &spec.annotations().name;
    let before = old
        .map(|old| claims::claims(old.task()))
        .unwrap_or_default();

    let mut texts = Vec::new();
    for claim in claims::claims(spec.task()).iter().take(CLAIMS_MAX) {
        let source = &claim.source;
        let volumes = claims::candidates(view, claim)?;
        if volumes.is_empty() {
            let fix = cluster_volumes::create(claim);
            texts.push(format!(
                "service {name} will wait: cluster volume {source} does not exist; {fix}"
            ));
        }
        if !claim.is_writer && !before.contains(claim) {
            texts.push(format!(
                "service {name} may be able to write to cluster volume {source}: Docker Engines \
                 ignore readonly on such a mount, so only the driver can enforce it"
            ));
        }

        // An update that overlaps old and new tasks cannot do so on an exclusive volume.
        let is_exclusive = |volume: &Arc<Volume>| claims::is_exclusive(volume, claim.is_writer);
        if let Some(overlap) = Overlap::of(spec)
            && volumes.iter().any(is_exclusive)
        {
            let service = name.clone();
            texts.push(format!(
                "service {name} {overlap}, but cannot share cluster volume {source}, so \
                 each old task stops first; {}",
                Remedy::StopFirst { service }
            ));
        }

        // On a shared volume it can, which gives a single replica a second writer.
        let is_shared =
            |volume: &Arc<Volume>| volume.spec().access_mode().sharing() == Sharing::All;
        let is_sole_writer = claim.is_writer && task::replicas(service) == 1;
        if let Some(overlap) = Overlap::of(spec)
            && is_sole_writer
            && volumes.iter().any(is_shared)
        {
            let service = name.clone();
            texts.push(format!(
                "service {name} {overlap}, so two tasks will share cluster volume \
                 {source}, which corrupts a database; {}",
                Remedy::StopFirst { service }
            ));
        }
    }
    Ok(texts)
}

/// Warns of the mounts of local volumes that have the name of a cluster volume.
fn mistaken_local_mounts(view: &ReadTx, spec: &ServiceSpec) -> Result<Vec<String>, StoreError> {
    let name = &spec.annotations().name;
    let mounts = spec.task().container().mounts.iter();
    let named =
        mounts.filter(|mount| mount.r#type() == mount::Type::Volume && !mount.source.is_empty());
    let mut texts = Vec::new();
    for source in named.map(|mount| &mount.source).take(CLAIMS_MAX) {
        if view.count::<Volume>(By::Name(source.clone()))? > 0 {
            texts.push(format!(
                "service {name} mounts a local volume {source}, which starts empty; for the \
                 cluster volume of that name, give the mount type=cluster"
            ));
        }
    }
    Ok(texts)
}

/// Warns of other services that are tied to a cluster volume which they cannot share with this one.
fn rivals(view: &ReadTx, service: &Service) -> Result<Vec<String>, StoreError> {
    // Find the volumes that this service needs for itself. A mount of a group names no particular
    // volume.
    let mut exclusive = Vec::new();
    let mounts = claims::claims(service.spec().task());
    for claim in mounts.iter().take(CLAIMS_MAX) {
        if claim.group().is_none()
            && let Some(volume) = claims::candidates(view, claim)?.pop()
            && claims::is_exclusive(&volume, claim.is_writer)
        {
            exclusive.push(volume);
        }
    }
    if exclusive.is_empty() {
        return Ok(Vec::new());
    }

    // Name one competing service for each of them.
    let services = view.find::<Service>(By::All)?;
    let name = &service.spec().annotations().name;
    let mut texts = Vec::new();
    for volume in &exclusive {
        let owner = csi::stored::get(view, &volume.id)?.owner;
        let is_rival = |other: &Service| {
            let tied = owners::tied_claims(other, volume, &owner);
            let excludes = |claim: &claims::Claim| claims::is_exclusive(volume, claim.is_writer);
            other.id != service.id && tied.iter().any(excludes)
        };
        if let Some(other) = services.iter().find(|other| is_rival(other)) {
            let other = &other.spec().annotations().name;
            let source = &volume.spec().annotations().name;
            texts.push(format!(
                "service {name} cannot share cluster volume {source} with service {other}: one \
                 waits while the other runs, and can take the volume when that is updated; for a \
                 backup, dump over the network, or use a volume with `--sharing onewriter` and a \
                 read-only mount"
            ));
        }
    }
    Ok(texts)
}

fn describe_default(name: &str, volumes: &str, policy: &Policy) -> String {
    let effect = if policy.affinity() == Affinity::Require {
        format!(
            "waits while that node is unavailable; for a proxy, a cache or shared storage, add the \
             label {AFFINITY_LABEL}=prefer, and for a database {AFFINITY_LABEL}=require"
        )
    } else {
        format!(
            "starts empty elsewhere if that node is unavailable; for a database, add the label \
             {AFFINITY_LABEL}=require, and for a proxy, a cache or shared storage \
             {AFFINITY_LABEL}=prefer"
        )
    };
    format!("service {name} stays on the node that holds {volumes}, and {effect}")
}

fn has_several_nodes(view: &ReadTx) -> Result<bool, StoreError> {
    // One host can have two node objects: its `swarmd` and its Engine.
    if view.count::<Node>(By::All)? > 2 {
        return Ok(true);
    }
    let nodes = view.find::<Node>(By::All)?;
    Ok(nodes
        .iter()
        .filter(|node| pair::engine_id(node).is_none())
        .count()
        > 1)
}

/// Names the data that the service's tasks will not see, or for which they will wait.
fn missed_data(
    view: &ReadTx,
    service: &Service,
    old: Option<&ServiceSpec>,
) -> Result<Vec<String>, StoreError> {
    let replicas = replicas_to_examine(view, service)?;
    let homes = Homes::read_for(view, service, &replicas)?;

    let name = &service.spec().annotations().name;
    let mut texts = Vec::new();
    let mut left = Vec::new();
    for replica in &replicas {
        let leaves = homes.left_by_pin(replica, service.version());
        left.extend(leaves.iter().cloned());

        // Find the nodes on which the replica may run, or warn that it has none.
        let decision = homes.decide_for(replica);
        let node_ids: Vec<&String> = match &decision {
            Decision::Require(home) if homes.excludes(replica, &home.node_id) => {
                texts.push(format!(
                    "service {name} will wait: it {decision}, which its constraints exclude"
                ));
                continue;
            }
            Decision::Conflict(_) | Decision::Outdated { .. } => {
                texts.push(format!("service {name} will wait: it {decision}"));
                continue;
            }
            Decision::AwaitHome { .. } => continue,
            Decision::Require(home) => vec![&home.node_id],
            Decision::Prefer(homes) => homes.iter().take(1).map(|home| &home.node_id).collect(),
            Decision::Pinned { node_id, .. } => vec![node_id],
            Decision::Anywhere { .. } => {
                let all = homes.nodes().keys();
                all.filter(|id| !homes.excludes(replica, id)).collect()
            }
        };

        if old.is_some_and(|old| pin::changes_constraints(old, service.spec())) {
            // After a restore, the operator needs to see which copy the cluster now believes in.
            let text = restore::is_paused(view).then(|| decision.to_string());
            let text = text.or_else(|| diagnosis::describe_lasting_move(&homes, service, replica));
            texts.extend(text.map(|text| format!("service {name} {text}")));
        }

        // Compare those nodes with the nodes on which other services keep the same volumes.
        let before = old.and_then(|old| Replica::of_spec(&service.id, old, replica.slot));
        let foreign = homes.foreign_homes(replica);
        texts.extend(describe_left_writer(view, name, &leaves, &foreign)?);
        for volume in replica.volumes() {
            let is_added = before
                .iter()
                .flat_map(Replica::volumes)
                .all(|old| old != volume);
            // Many services write to a path such as `/data`, each on its own node.
            if is_added && !(is_directory(volume) && replica.writes(volume)) {
                texts.extend(describe_miss(name, volume, &node_ids, &foreign));
            }
        }
    }

    // Data that is left behind goes first, since the number of warnings is limited.
    if !left.is_empty() {
        let left = list(&by_node(left));
        texts.insert(0, format!("service {name} is now pinned, and leaves the data of {left} behind; no data is copied"));
    }
    Ok(texts)
}

/// Returns up to `SLOTS_MAX` replicas whose slots have data. If none has, the first slot stands for
/// all.
fn replicas_to_examine(view: &ReadTx, service: &Service) -> Result<Vec<Replica>, StoreError> {
    let mut slots: Vec<u64> = stored::slots_with_data(view, service)?
        .into_keys()
        .take(SLOTS_MAX)
        .collect();
    if slots.is_empty() {
        slots.push(1);
    }

    Ok(slots
        .into_iter()
        .filter_map(|slot| Replica::of_service(service, slot))
        .collect())
}

/// Warns if another service has the data of `volume`, and this service may run on a node without
/// it.
fn describe_miss(
    name: &str,
    volume: &str,
    node_ids: &[&String],
    foreign: &[Home],
) -> Option<String> {
    let mut holders = foreign.iter().filter(|home| home.volumes == [volume]);
    let with_data: BTreeSet<&String> = holders.clone().map(|home| &home.node_id).collect();
    let hits = node_ids.iter().filter(|id| with_data.contains(**id));
    let home = holders.next()?;
    let other = &home.service;

    match hits.count() {
        0 => Some(format!(
            "service {name} runs on another node than service {other}, and will not see the data \
             of {home}"
        )),
        count if count < node_ids.len() => Some(format!(
            "service {name} may run on another node than service {other}, and would not see the \
             data of {home}; if it needs that data, add the constraint node.id=={}",
            home.node_id
        )),
        _ => None,
    }
}

/// Warns if another service goes on using the data that this service `leaves` for its pinned node.
fn describe_left_writer(
    view: &ReadTx,
    name: &str,
    leaves: &[Home],
    foreign: &[Home],
) -> Result<Option<String>, StoreError> {
    for home in foreign {
        let is_same = |left: &Home| left.node_id == home.node_id && left.volumes == home.volumes;
        let other = &home.service;
        if leaves.iter().any(is_same) && view.count::<Service>(By::Name(other.clone()))? > 0 {
            return Ok(Some(format!(
                "service {other} keeps using {home}; if it needs the data of service {name}, pin \
                 it to the same node"
            )));
        }
    }
    Ok(None)
}

/// Names the secrets of which the service gets a new version.
fn replaced_secrets(
    view: &ReadTx,
    spec: &ServiceSpec,
    old: &ServiceSpec,
) -> Result<Option<String>, StoreError> {
    let ids: BTreeMap<&String, &String> = spec
        .task()
        .container()
        .secrets
        .iter()
        .map(|reference| (&reference.secret_name, &reference.secret_id))
        .collect();

    // A secret was rotated if its name now has another ID, and the former ID is kept as an old
    // version.
    let mut names = BTreeSet::new();
    for before in &old.task().container().secrets {
        if ids
            .get(&before.secret_name)
            .is_some_and(|id| **id != before.secret_id)
            && let Some(secret) = view.get::<Secret>(&before.secret_id)?
            && former_name(&secret.spec().annotations().labels).is_some()
        {
            names.insert(before.secret_name.as_str());
        }
    }

    if names.is_empty() {
        return Ok(None);
    }
    let service = &spec.annotations().name;
    let names = names.into_iter().collect::<Vec<_>>().join(", ");
    Ok(Some(format!(
        "service {service} gets a new value of secret {names}; to undo that: docker service rollback {service}"
    )))
}
