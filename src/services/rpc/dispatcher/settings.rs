//! Dispatcher limits and heartbeat periods.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::time::Instant;

use crate::api::labels::{self, HEARTBEAT_GRACE_LABEL};
use crate::api::pair;
use crate::api::types::{Node, node_status};
use crate::identity::tls::connect::{is_host_silent, is_refused};
use crate::raft::MemberView;
use crate::services::gossip;
use crate::services::members::Group;
use crate::services::plugins::Plugins;
use crate::storage::{Store, StoreObject as _, Table};

/// Maximum jitter, which spreads heartbeats out. Capped at a tenth of the period.
const JITTER_MAX: Duration = Duration::from_millis(500);

/// Time after which an agent abandons a heartbeat, a dial or a registration. The dispatcher
/// therefore waits no longer than this on an agent's behalf.
pub(crate) const AGENT_TIMEOUT: Duration = Duration::from_secs(5);

/// Time for which a session request waits for a new leader to load its state. After an error the
/// agent would back off for up to 8 s, and repeat its TLS handshake.
pub(crate) const START_WAIT_MAX: Duration = Duration::from_secs(3);

/// Age at which a session request stops waiting for its turn to register. The rest of
/// [`AGENT_TIMEOUT`] is for the write, so that no turn goes to an agent that is about to give up.
pub(crate) const QUEUE_AGE_MAX: Duration = Duration::from_secs(4);

/// Time that an agent may need to fail over from a hung manager, whatever the heartbeat period: a
/// heartbeat and a dial that time out, up to 8 s of backoff, and the registration.
pub(crate) const RECONNECT_TIME: Duration = Duration::from_secs(20);

/// Additional time per node when all nodes reconnect together, for handshakes and registrations.
const RECONNECT_TIME_PER_NODE: Duration = Duration::from_millis(3);
/// The same per task, which each new session sends and reports again.
const RECONNECT_TIME_PER_TASK: Duration = Duration::from_micros(100);

/// Maximum task status updates per node and period that do not advance a task's state. An Engine
/// sends such an update for each of its tasks after a restart.
pub(crate) const STATUS_REWRITES_MAX: usize = 2_000;
/// The most changes of a node's description or address in a period. A root CA rotation takes three.
pub(crate) const NODE_CHANGES_MAX: usize = 20;
/// The period of [`STATUS_REWRITES_MAX`] and [`NODE_CHANGES_MAX`].
pub(crate) const WRITE_PERIOD: Duration = Duration::from_secs(60);

/// Number of heartbeat periods without a heartbeat after which a node is marked down.
pub(crate) const GRACE_PERIODS: u32 = 3;

/// Time for which a manager's host must answer no connection attempt to count as silent. TCP
/// repeats a lost attempt after one second.
const HOST_PROBE_TIME: Duration = Duration::from_secs(3);

/// The most registrations of one node in a row, each within [`Settings::rate_limit_period`] of the
/// previous one.
pub(crate) const RATE_LIMIT_COUNT: u32 = 3;

/// Number of unsent task changes at which a stream sends its next message without further delay.
pub(crate) const ASSIGNMENT_EVENTS_MAX: usize = 100;

/// Dispatcher settings. Defaults follow SwarmKit where it has an equivalent.
#[derive(Clone)]
pub(crate) struct Settings {
    /// A node's count towards [`RATE_LIMIT_COUNT`] resets after this long without a registration.
    /// Zero disables the limit.
    pub rate_limit_period: Duration,
    /// Time after which a down node's tasks are orphaned.
    pub orphan_tasks_after: Duration,
    /// Number of queued status reports above which callers wait.
    pub queued_reports_max: usize,
    /// Plugins that provide the values of driver secrets.
    pub plugins: Plugins,
    /// Probes the host of a manager's address; see [`is_host_dead`].
    pub is_host_dead: fn(String) -> BoxFuture<'static, bool>,
    pub cold_start: ColdStart,
    /// The raft group, if its links can fail.
    pub group: Option<Arc<dyn Group>>,
}

impl Settings {
    /// Returns whether this manager lacks a link in both directions to a quorum of managers.
    ///
    /// A leader whose host thrashes may still send on its old connections, but be too slow to accept
    /// new ones. The heartbeats of healthy nodes then do not arrive either.
    pub(super) fn is_cut_off(&self) -> bool {
        let Some(group) = &self.group else {
            return false;
        };

        let is_linked = |member: &MemberView| {
            let health = member
                .capabilities
                .as_ref()
                .and_then(|peer| peer.health.as_ref());
            let is_one_way =
                health.is_some_and(|health| health.unreachable_voters.contains(&group.raft_id()));
            member.reachable && !is_one_way
        };
        group
            .members()
            .is_some_and(|members| !MemberView::is_quorum(&members, is_linked))
    }
}

impl Default for Settings {
    fn default() -> Self {
        Settings {
            rate_limit_period: Duration::from_secs(8),
            orphan_tasks_after: Duration::from_secs(24 * 60 * 60),
            queued_reports_max: 40_000,
            plugins: Plugins::default(),
            is_host_dead: |addr| Box::pin(is_host_dead(addr, gossip::PORT)),
            cold_start: ColdStart::default(),
            group: None,
        }
    }
}

/// Returns true if the host of the manager at `addr` is silent, or runs neither that manager nor an
/// Engine. An Engine in a swarm listens on `gossip_port`, with or without a session.
async fn is_host_dead(addr: String, gossip_port: u16) -> bool {
    let Some((host, _port)) = addr.rsplit_once(':') else {
        return false;
    };
    let gossip_addr = format!("{host}:{gossip_port}");
    is_host_silent(&addr, HOST_PROBE_TIME).await
        || (is_refused(&addr, HOST_PROBE_TIME).await
            && is_refused(&gossip_addr, HOST_PROBE_TIME).await)
}

/// The first election seen by a manager that found no leader when it started, or that has forced a
/// new cluster. Clones share it.
#[derive(Debug, Clone, Default)]
pub(crate) struct ColdStart {
    election: Arc<OnceLock<Election>>,
    /// The node IDs of the managers that a forced recovery has removed from the raft group.
    lost_managers: Vec<String>,
}

#[derive(Debug)]
struct Election {
    at: Instant,
    last_index: u64,
}

impl ColdStart {
    /// Returns the cold start of a forced recovery. Engines keep trying the lost managers, and may
    /// need more than half a minute to find the survivor.
    pub(crate) fn after_recovery(lost_managers: Vec<String>) -> ColdStart {
        ColdStart {
            election: Arc::default(),
            lost_managers,
        }
    }

    /// Returns true if the node is on the host of a lost manager, and so is not worth waiting for.
    pub(super) fn is_lost(&self, node: &Node) -> bool {
        let manager_id = pair::swarmd_id(node).unwrap_or(&node.id);
        self.lost_managers.iter().any(|id| id == manager_id)
    }

    /// Records the time of an election and the last log index then. Only the first call counts.
    pub(crate) fn begin(&self, at: Instant, last_index: u64) {
        self.election.get_or_init(|| Election { at, last_index });
    }

    pub(super) fn elected_at(&self) -> Option<Instant> {
        self.election.get().map(|election| election.at)
    }

    /// Returns true if the stored node shows that it has registered with a leader since the
    /// election. Every leader first marks all nodes as unknown.
    pub(super) fn has_registered(&self, node: &Node) -> bool {
        let is_newer = |election: &Election| node.version() > election.last_index;
        node.status().state() != node_status::State::Unknown
            && self.election.get().is_some_and(is_newer)
    }
}

/// Returns how long a manager may be busy when all nodes open new sessions.
pub(crate) fn registration_time(store: &Store) -> Duration {
    let count = |table| u32::try_from(store.len(table)).unwrap_or(u32::MAX);
    RECONNECT_TIME_PER_NODE * count(Table::Node) + RECONNECT_TIME_PER_TASK * count(Table::Task)
}

/// Returns the duration in the node's [`HEARTBEAT_GRACE_LABEL`], or zero.
pub(crate) fn grace_from_label(node: &Node) -> Duration {
    labels::duration(node.spec().annotations(), HEARTBEAT_GRACE_LABEL).unwrap_or_default()
}

/// The shortest heartbeat period any node may still be using. Nodes learn of a change with their
/// next heartbeat.
#[derive(Debug)]
pub(crate) struct PeriodInUse {
    configured: Duration,
    shortest: Duration,
    /// When all live nodes will have learned the configured period.
    propagated_at: Instant,
}

impl PeriodInUse {
    pub(crate) fn new(configured: Duration, now: Instant) -> PeriodInUse {
        PeriodInUse {
            configured,
            shortest: configured,
            propagated_at: now,
        }
    }

    /// Records the configured period and returns the shortest one in use.
    pub(crate) fn update(&mut self, configured: Duration, now: Instant) -> Duration {
        if configured != self.configured {
            self.propagated_at = now + self.configured * GRACE_PERIODS;
            self.shortest = self.shortest.min(configured);
            self.configured = configured;
        } else if now >= self.propagated_at {
            self.shortest = configured;
        }
        self.shortest
    }
}

/// Returns the configured period with uniform jitter.
pub(crate) fn jittered_period(configured: Duration) -> Duration {
    #[cfg(test)]
    if crate::testutil::determinism::is_enabled() {
        return configured;
    }

    let jitter = JITTER_MAX.min(configured / 10);
    if jitter.is_zero() {
        return configured;
    }
    rand::random_range(configured - jitter..configured + jitter)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::types::Cluster;
    use crate::api::types::{ClusterSpec, DispatcherConfig};
    use crate::services::model::cluster::{DEFAULT_HEARTBEAT_PERIOD, heartbeat_period};

    fn cluster(period: Option<prost_types::Duration>) -> Cluster {
        Cluster {
            spec: Some(ClusterSpec {
                dispatcher: Some(DispatcherConfig {
                    heartbeat_period: period,
                }),
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    #[tokio::test]
    async fn host_that_answers_is_dead_only_without_manager_and_engine() {
        // A bound socket refuses connections. One that listens is like that of a frozen process.
        let bound = || {
            let socket = tokio::net::TcpSocket::new_v4().unwrap();
            socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
            socket
        };
        let (exited, frozen) = (bound(), bound().listen(8).unwrap());
        let (exited, frozen) = (exited.local_addr().unwrap(), frozen.local_addr().unwrap());
        for (manager, engine, is_dead) in [
            (frozen, frozen, false),
            (frozen, exited, false),
            (exited, frozen, false),
            (exited, exited, true),
        ] {
            let actual = is_host_dead(manager.to_string(), engine.port()).await;
            assert_eq!(actual, is_dead, "{manager} {engine}");
        }
    }

    #[test]
    fn jitter_is_bounded() {
        for _ in 0..1000 {
            let period = jittered_period(DEFAULT_HEARTBEAT_PERIOD);
            assert!(period >= Duration::from_millis(4500) && period < Duration::from_millis(5500));
            let short = jittered_period(Duration::from_millis(100));
            assert!(short >= Duration::from_millis(90) && short < Duration::from_millis(110));
        }
    }

    #[test]
    fn configured_period_is_defaulted_and_clamped() {
        let duration = |seconds, nanos| Some(prost_types::Duration { seconds, nanos });
        for (configured, expected) in [
            (None, DEFAULT_HEARTBEAT_PERIOD),
            (duration(0, 0), DEFAULT_HEARTBEAT_PERIOD),
            (duration(-3, 0), DEFAULT_HEARTBEAT_PERIOD),
            (duration(30, 0), Duration::from_secs(30)),
            (duration(0, 1), Duration::from_millis(100)),
            (duration(i64::MAX, 0), Duration::from_secs(86_400)),
        ] {
            assert_eq!(heartbeat_period(&cluster(configured)), expected);
        }
        assert_eq!(
            heartbeat_period(&Cluster::default()),
            DEFAULT_HEARTBEAT_PERIOD
        );
    }
}
