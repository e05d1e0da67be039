//! Bounds on the objects of one stack together. Without them, many small requests could do what one
//! large request may not.

use ipnet::Ipv4Net;
use prost::Message as _;

use super::fields::KIB;
use super::names;
use crate::api::types::service_spec::Mode;
use crate::api::types::update_config::FailureAction;
use crate::api::types::{Service, ServiceSpec};
use crate::api::{network, task};
use crate::services::controllers::orchestrator::reaper::RETAINED_ATTEMPTS_MAX;
use crate::services::model::cron::Schedule;
use crate::services::model::variables;
use crate::services::server::limits::items_of;
use crate::storage::{AnyObject, Source, StoreError};

/// The size at which a task's copy of one network is counted.
const ATTACHMENT_BYTES: usize = 512;
/// The memory of a decoded item of a list or map, besides its text.
const ITEM_BYTES: usize = 32;
/// The size of a task that has run, at the least.
const STOPPED_TASK_BYTES_MIN: usize = KIB;
/// The number of tasks at which a global service is counted, because nodes can join at any time.
const GLOBAL_TASKS: usize = 50;

/// A per-stack quota.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Total {
    Services,
    Tasks,
    TaskBytes,
    AttemptBytes,
    /// The scheduler compares each waiting task's volumes with their other uses, in every pass.
    VolumeMounts,
    /// The entries of [`super::index`].
    Names,
    /// Each run writes the job and a line of the log, without any request.
    FrequentJobs,
    Ports,
    Networks,
    Addresses,
    Files,
    FileBytes,
}

impl Total {
    /// Returns the limit and its unit.
    pub(super) fn limit(self) -> (usize, &'static str) {
        match self {
            Total::Services => (500, "services"),
            Total::Tasks => (5000, "tasks"),
            Total::TaskBytes => (8 * KIB * KIB, "bytes of service and task specs"),
            Total::AttemptBytes => (
                48 * KIB * KIB,
                "bytes of tasks that are kept for RestartPolicy.max_attempts",
            ),
            Total::VolumeMounts => (2000, "mounts of named volumes by tasks"),
            Total::Names => (16_000, "DNS names, volumes and ports of services"),
            Total::FrequentJobs => (8, "schedules with seconds"),
            Total::Ports => (1024, "published ports"),
            Total::Networks => (64, "networks"),
            Total::Addresses => (1 << 20, "IPv4 addresses of chosen subnets"),
            Total::Files => (2000, "secrets and configs"),
            Total::FileBytes => (32 * KIB * KIB, "bytes of secrets and configs"),
        }
    }
}

/// The tasks that a spec asks for.
pub(super) struct Tasks {
    pub count: usize,
    /// The estimated memory of the spec, of which each task has a copy.
    pub bytes_each: usize,
}

impl Tasks {
    pub(super) fn of(spec: &ServiceSpec) -> Tasks {
        let count = match &spec.mode {
            Some(Mode::Replicated(mode)) => mode.replicas,
            Some(Mode::ReplicatedJob(job)) => job.total_completions,
            _ => GLOBAL_TASKS as u64,
        };
        Tasks {
            // Far above every limit, and small enough to be multiplied.
            count: count.min(u32::MAX.into()) as usize,
            bytes_each: spec.encoded_len()
                + items_of(spec) * ITEM_BYTES
                + network::attachments(spec).count() * ATTACHMENT_BYTES,
        }
    }

    /// Like [`Tasks::of`], with the variables filled in. Filled variables count even without a
    /// replica, because each change of their secrets checks them again.
    pub(super) fn filled(source: &impl Source, spec: &ServiceSpec) -> Result<Tasks, StoreError> {
        let mut tasks = Tasks::of(spec);
        let added_bytes = variables::added_bytes(source, spec)?;
        if added_bytes > 0 {
            tasks.count = tasks.count.max(1);
            tasks.bytes_each += added_bytes;
        }
        Ok(tasks)
    }

    pub(super) fn bytes(&self) -> usize {
        self.count * self.bytes_each
    }
}

/// Returns a service's use of each quota. With automatic rollback, the larger of the current and
/// the previous spec counts, because such a rollback is no request that could be refused.
fn service_amounts(service: &Service) -> Vec<(Total, i128)> {
    let mut amounts = amounts_with(service, service.spec());
    if let Some(previous) = &service.previous_spec
        && service.spec().update().failure_action() == FailureAction::Rollback
    {
        for ((_, amount), (_, restored)) in amounts.iter_mut().zip(amounts_with(service, previous))
        {
            *amount = restored.max(*amount);
        }
    }
    amounts
}

/// Returns how much of each quota a service uses if its tasks have `spec`. Its current and previous
/// specs both count where they take memory. Otherwise each service in turn could be made large and
/// then small again.
fn amounts_with(service: &Service, spec: &ServiceSpec) -> Vec<(Total, i128)> {
    let Tasks { count, bytes_each } = Tasks::of(spec);
    let specs = names::specs(service);
    let spec_bytes: usize = specs.map(|spec| Tasks::of(spec).bytes_each).sum();

    // Each slot keeps a stopped task per restart attempt, so that a new leader can count them.
    let attempts = spec.task().restart().max_attempts;
    let attempts = attempts.min(RETAINED_ATTEMPTS_MAX) as usize;
    let attempt_bytes = attempts * bytes_each.max(STOPPED_TASK_BYTES_MIN);

    // The number of tasks whose volume mounts count towards the quota.
    let mounting = if task::is_global(service) {
        1
    } else {
        count.max(1)
    };
    let names_in = |spec: &ServiceSpec| {
        names::dns_names(spec).count() + names::volumes(spec).count() + spec.endpoint().ports.len()
    };
    let is_frequent = task::schedule(service).is_some_and(Schedule::has_seconds);

    let amounts = [
        (Total::Services, 1),
        (Total::Tasks, count),
        (Total::TaskBytes, count * bytes_each + spec_bytes),
        (Total::AttemptBytes, count.saturating_mul(attempt_bytes)),
        (Total::VolumeMounts, mounting * names::volumes(spec).count()),
        (Total::Names, names::specs(service).map(names_in).sum()),
        (Total::FrequentJobs, usize::from(is_frequent)),
        (Total::Ports, spec.endpoint().ports.len()),
    ];
    Vec::from(amounts.map(|(total, amount)| (total, amount as i128)))
}

/// Returns what an object adds to the totals of its stack.
pub(super) fn amounts(object: &AnyObject) -> Vec<(Total, i128)> {
    let file = |bytes: usize| vec![(Total::Files, 1), (Total::FileBytes, bytes as i128)];
    match object {
        AnyObject::Service(service) => service_amounts(service),
        AnyObject::Network(network) => {
            let configs = network.spec().ipam().configs.iter();
            let subnets = configs.filter_map(|config| config.subnet.parse::<Ipv4Net>().ok());
            let sizes = subnets.map(|subnet| 1_i128 << (32 - subnet.prefix_len()));
            vec![(Total::Networks, 1), (Total::Addresses, sizes.sum())]
        }
        AnyObject::Secret(secret) => file(secret.spec().encoded_len()),
        AnyObject::Config(config) => file(config.spec().encoded_len()),
        _ => Vec::new(),
    }
}
