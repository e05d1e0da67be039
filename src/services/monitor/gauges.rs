//! Prometheus metrics derived from [`Facts`]. Those that SwarmKit also exports have the same names.
//!
//! These metrics are built for each scrape, so no series outlives its object. Counters and
//! histograms of events live in the default registry, beside the code that they measure. The
//! dispatcher's counters are the exception: they are copied here for each scrape.

use prometheus::proto::MetricFamily;
use prometheus::{Gauge, GaugeVec, IntCounter, Opts, Registry, Result};
use strum::VariantArray as _;

use super::checks;
use super::facts::Facts;
use crate::api::findings::Severity;
use crate::api::types::TaskState;
use crate::api::types::node_status::State;
use crate::raft::failure_tolerance;
use crate::services::model::wait::PendingReason;
use crate::services::rpc::dispatcher::Dispatcher;
use crate::storage::Store;

/// The metrics of one scrape.
pub(super) struct Gauges(Registry);

impl Gauges {
    pub(crate) fn new(facts: &Facts) -> Result<Gauges> {
        let gauges = Gauges(Registry::new());
        gauges.add_manager(facts)?;
        gauges.add_objects(facts)?;
        gauges.add_findings(facts)?;
        if !facts.local.status.locked {
            gauges.add_raft(facts)?;
            gauges.add_addresses(facts)?;
        }
        Ok(gauges)
    }

    pub(crate) fn add_caches(&self, store: &Store) -> Result<()> {
        let help =
            "Memory in RocksDB's `block` cache, its `memtable`s and the decoded `object` cache";
        let set_size = self.register("swarm_store_cache_bytes", help, ["cache"])?;
        let (_, object_bytes) = store.cached_objects();
        set_size(["block"], store.block_cache_bytes() as f64);
        set_size(["memtable"], store.memtable_bytes() as f64);
        set_size(["object"], object_bytes as f64);
        Ok(())
    }

    /// Returns the metrics that have a series.
    pub(crate) fn gather(&self) -> Vec<MetricFamily> {
        self.0.gather()
    }

    /// Returns the metrics in the Prometheus text format.
    pub(crate) fn encode(&self) -> Result<String> {
        prometheus::TextEncoder::new().encode_to_string(&self.gather())
    }

    /// Registers a metric. Returns a function that sets the series with the given label values.
    fn register<const N: usize>(
        &self,
        name: &str,
        help: &str,
        labels: [&str; N],
    ) -> Result<impl Fn([&str; N], f64) + use<N>> {
        let family = GaugeVec::new(Opts::new(name, help), &labels)?;
        self.0.register(Box::new(family.clone()))?;
        Ok(move |values: [&str; N], value| family.with_label_values(&values).set(value))
    }

    /// Registers a gauge without labels and sets it.
    fn set(&self, name: &str, help: &str, value: impl Into<f64>) -> Result<()> {
        let gauge = Gauge::new(name, help)?;
        gauge.set(value.into());
        self.0.register(Box::new(gauge))
    }

    fn add_manager(&self, facts: &Facts) -> Result<()> {
        let manager = &facts.local;
        let status = &manager.status;

        let help = "Identity of this node; always 1";
        let set_info = self.register("swarm_node_info", help, ["swarm_id", "node_id"])?;
        set_info([&status.cluster_id, &status.host_id], 1.0);
        self.set(
            "swarm_node_manager",
            "1 on a running manager",
            !status.locked,
        )?;
        self.set(
            "swarm_node_locked",
            "1 while waiting for the unlock key",
            status.locked,
        )?;
        self.set("swarm_manager_leader", "1 on the leader", status.is_leader)?;
        if let Some(free) = manager.disk_free_bytes {
            self.set(
                "swarm_manager_disk_free_bytes",
                "Space available to the state directory",
                free as f64,
            )?;
        }

        let set_expiry = self.register(
            "swarm_certificate_expiry_timestamp_seconds",
            "Expiry of the `node` and `root` certificates",
            ["certificate"],
        )?;
        if let Some(validity) = manager.node_certificate {
            set_expiry(["node"], validity.not_after as f64);
        }
        if let Some(validity) = manager.root_certificate {
            set_expiry(["root"], validity.not_after as f64);
        }

        if let Some(backups) = &status.backups {
            self.set(
                "swarm_backup_last_timestamp_seconds",
                "Start time of the latest complete backup, or 0",
                backups.last_unix_seconds as f64,
            )?;
            self.set(
                "swarm_backup_last_bytes",
                "Size of the latest complete backup",
                backups.last_bytes as f64,
            )?;
            self.set(
                "swarm_backup_unsaved_age_seconds",
                "Age of the oldest change that awaits a scheduled backup, or 0",
                facts.local.unsaved_age_secs().unwrap_or(0) as f64,
            )?;
            self.set(
                "swarm_backup_failed",
                "1 if the last backup attempt failed",
                !backups.error.is_empty(),
            )?;
        }
        Ok(())
    }

    fn add_raft(&self, facts: &Facts) -> Result<()> {
        let status = &facts.local.status;
        self.set("swarm_raft_term", "Current term", status.term as f64)?;
        self.set(
            "swarm_raft_commit_index",
            "Highest committed log index",
            status.commit_index as f64,
        )?;
        self.set(
            "swarm_raft_applied_index",
            "Highest applied log index",
            status.applied_index as f64,
        )?;

        self.set(
            "swarm_raft_quorum_margin",
            "Further managers that may fail; negative without a healthy quorum",
            failure_tolerance(status) as f64,
        )?;
        self.set(
            "swarm_raft_split_brain",
            "1 if a manager of this cluster runs in another epoch",
            status.fenced || !status.split_brain.is_empty(),
        )?;
        self.set(
            "swarm_manager_states_differ",
            "1 if managers are known to hold different states",
            facts.states_differ(),
        )?;

        // Only the leader knows the followers' lag.
        let set_lag = self.register(
            "swarm_raft_follower_lag_entries",
            "Committed entries that a follower lacks (leader)",
            ["node_id", "node"],
        )?;
        for member in status.members.iter().filter(|member| !member.leader) {
            if let Some(lag) = facts.lag(member) {
                set_lag([&member.host_id, &member.name], lag as f64);
            }
        }
        Ok(())
    }

    fn add_objects(&self, facts: &Facts) -> Result<()> {
        let workload = &facts.workload;
        for table in ["service", "network", "secret", "config"] {
            let count = facts.local.status.object_counts.get(table).unwrap_or(&0);
            let name = format!("swarm_manager_{table}s_total");
            self.set(&name, &format!("Number of {table}s"), *count as f64)?;
        }

        let help = "Number of nodes; a paired host counts twice";
        let set_nodes = self.register("swarm_manager_nodes", help, ["state"])?;
        for state in [
            State::Unknown,
            State::Down,
            State::Ready,
            State::Disconnected,
        ] {
            let nodes = workload.nodes.values().filter(|node| node.state == state);
            set_nodes([&state.as_str_name().to_lowercase()], nodes.count() as f64);
        }

        let set_tasks = self.register("swarm_manager_tasks_total", "Number of tasks", ["state"])?;
        for state in (0..=TaskState::Orphaned as i32).flat_map(TaskState::try_from) {
            let count = workload.tasks.observed(state);
            set_tasks([&state.as_str_name().to_lowercase()], count as f64);
        }

        let reasons: Vec<&str> = PendingReason::VARIANTS.iter().map(<&str>::from).collect();
        let reasons = reasons.join("`, `");
        let help = format!("Tasks that wait for the allocator or the scheduler: `{reasons}`");
        let set_pending = self.register("swarm_manager_pending_tasks", &help, ["reason"])?;
        for reason in PendingReason::VARIANTS {
            let services = workload.services.values();
            let counts = services.filter_map(|service| service.pending.get(reason));
            set_pending([reason.into()], counts.sum::<u64>() as f64);
        }

        let help = "Scheduled jobs whose last run `failed` or was `missed`";
        let set_jobs = self.register("swarm_manager_failing_jobs", help, ["reason"])?;
        let states = workload.services.values().map(|service| &service.schedule);
        let failed = states.clone().filter(|state| !state.failure.is_empty());
        set_jobs(["failed"], failed.count() as f64);
        let missed = states.filter(|state| state.missed != 0);
        set_jobs(["missed"], missed.count() as f64);
        Ok(())
    }

    fn add_addresses(&self, facts: &Facts) -> Result<()> {
        let help = "IPv4 addresses of a network that are `used` and `free` (leader)";
        let set_addresses = self.register("swarm_network_addresses", help, ["network", "state"])?;
        for network in &facts.local.networks {
            set_addresses([&network.name, "used"], network.used as f64);
            set_addresses([&network.name, "free"], network.free as f64);
        }

        let ratio = facts.workload.pool_used as f64 / facts.workload.pool_size.max(1) as f64;
        self.set(
            "swarm_address_pool_used_ratio",
            "Share of the default address pool that is assigned to networks",
            ratio,
        )
    }

    fn add_findings(&self, facts: &Facts) -> Result<()> {
        let findings = checks::evaluate(facts);
        let set_total =
            self.register("swarm_doctor_findings", "Number of findings", ["severity"])?;
        for severity in [Severity::Warning, Severity::Critical] {
            let matching = findings.iter().filter(|each| each.severity() == severity);
            set_total([&severity.to_string()], matching.count() as f64);
        }

        let set_finding = self.register(
            "swarm_doctor_finding",
            "1 for each finding of swarmctl doctor",
            ["check", "severity", "subject"],
        )?;
        for finding in &findings {
            set_finding([&finding.check, &finding.severity, &finding.subject], 1.0);
        }
        Ok(())
    }

    pub(crate) fn add_dispatcher(&self, dispatcher: &Dispatcher) -> Result<()> {
        let counters = dispatcher.counters();
        for (name, help, value) in [
            ("registrations", "Sessions opened", &counters.registrations),
            (
                "heartbeat_timeouts",
                "Nodes marked down",
                &counters.heartbeat_timeouts,
            ),
            (
                "assignment_bytes",
                "Size of the assignments sent",
                &counters.assignment_bytes,
            ),
        ] {
            let counter = IntCounter::new(format!("swarm_dispatcher_{name}_total"), help)?;
            counter.inc_by(value.get());
            self.0.register(Box::new(counter))?;
        }

        self.set(
            "swarm_dispatcher_sessions",
            "Nodes with a session (leader)",
            dispatcher.registered_count().unwrap_or(0) as f64,
        )
    }
}
