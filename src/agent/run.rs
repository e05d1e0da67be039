//! The agent's lifecycle: start the worker and maintain a session.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::connect::{Broker, ConnectError, DialError};
use super::exec::Executor;
use super::reporter::Reporter;
use super::session::{Context, Session, SessionEnd};
use super::view::{self, ClusterView, NodeChanges};
use super::worker::Worker;
use crate::api::types::NodeDescription;
use crate::storage::dir::cached::CachedFile;

/// The backoff is normally reset when a session registers and when it ends. If a session fails
/// sooner than this, neither its end nor the next registration resets the backoff. Otherwise a node
/// whose sessions all fail immediately would reconnect in a tight loop.
const STABLE_AFTER: Duration = Duration::from_secs(5);
const BACKOFF_STEP: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(8);

/// The configuration of an agent.
pub(crate) struct AgentConfig {
    /// The file that stores the known managers. A simulated node has none.
    pub state_file: Option<CachedFile>,
    pub broker: Broker,
    pub executor: Executor,
    /// The description of the node. A change starts a new session immediately.
    pub description: watch::Receiver<NodeDescription>,
    /// Whether the agent fails instead of retrying if a manager's certificate is untrusted. Set for
    /// a joining node, and effective until its first registration.
    pub fail_if_untrusted: bool,
}

/// An error that ends the agent.
#[derive(Debug, Clone, thiserror::Error)]
pub enum AgentError {
    /// The manager belongs to another cluster.
    #[error("{0}; this node trusts another cluster: check the address of the manager")]
    Untrusted(String),
    /// The agent stopped before the awaited registration.
    #[error("the agent has stopped")]
    Stopped,
}

/// The lifecycle state of the agent.
#[derive(Debug, Clone)]
enum Phase {
    Starting,
    /// Registered at least once.
    Ready,
    Ended(Result<(), AgentError>),
}

/// The loop that reopens sessions with backoff.
struct SessionLoop {
    context: Arc<Context>,
    broker: Broker,
    phase: watch::Sender<Phase>,
    fail_if_untrusted: bool,
    /// Whether the last session failed within [`STABLE_AFTER`].
    failed_quickly: bool,
    /// The upper bound of the delay before the next session.
    backoff: Duration,
    /// The ID of the last session, which the next one tries to resume.
    session_id: String,
}

/// Returns the backoff after one more failure, in the same steps as a Docker Engine.
fn grow_backoff(backoff: Duration) -> Duration {
    (BACKOFF_STEP + 2 * backoff).min(BACKOFF_MAX)
}

impl SessionLoop {
    /// Runs until a fatal error.
    async fn run(mut self) -> AgentError {
        loop {
            self.back_off().await;
            match self.run_session().await {
                Ok(SessionEnd::NewDescription) => {
                    tracing::info!("node description changed; reopening session");
                }
                Ok(SessionEnd::Failed(reason)) => {
                    // Every change of the leader ends a session, and the next attempts may fail
                    // too.
                    self.backoff = grow_backoff(self.backoff);
                    if self.backoff < BACKOFF_MAX {
                        tracing::info!(reason, "agent session ended; reconnecting");
                    } else {
                        tracing::warn!(reason, "agent sessions keep failing");
                    }
                }
                Err(fatal) => return fatal,
            }
        }
    }

    /// Waits for the backoff delay, or until the local manager starts serving.
    async fn back_off(&self) {
        // The delay is random, so that nodes do not all reconnect at once.
        let delay = self.backoff.mul_f64(rand::random());
        tokio::select! {
            () = tokio::time::sleep(delay) => {}
            () = self.broker.wait_for_local_manager() => {}
        }
    }

    /// Opens one session and runs it to its end.
    async fn run_session(&mut self) -> Result<SessionEnd, AgentError> {
        let connection = match self.broker.connect().await {
            Ok(connection) => connection,
            Err(error @ ConnectError::Dial(_, DialError::Untrusted(_)))
                if self.fail_if_untrusted =>
            {
                return Err(AgentError::Untrusted(error.to_string()));
            }
            Err(error) => return Ok(SessionEnd::Failed(error.to_string())),
        };

        let registration = Session::register(&self.context, connection, &self.session_id).await;
        let session = match registration {
            Ok(session) => session,
            Err(end) => return Ok(end),
        };

        // Registering resets the backoff, unless the previous session failed soon after it began.
        // Sessions that keep failing thus keep backing off.
        self.session_id.clone_from(&session.id);
        if !self.failed_quickly {
            self.backoff = Duration::ZERO;
        }
        self.fail_if_untrusted = false;
        self.phase.send_replace(Phase::Ready);
        tracing::info!(manager = session.target(), "registered with the managers");

        let started_at = Instant::now();
        let end = session.run(&self.context).await;
        self.failed_quickly =
            matches!(end, SessionEnd::Failed(_)) && started_at.elapsed() < STABLE_AFTER;
        if !self.failed_quickly {
            self.backoff = Duration::ZERO;
        }
        Ok(end)
    }
}

/// A running agent. Dropping the handle does not stop it.
pub(crate) struct Agent {
    view: watch::Receiver<ClusterView>,
    phase: watch::Receiver<Phase>,
    stop: CancellationToken,
}

impl Agent {
    /// Starts connecting to the managers.
    pub(crate) fn start(config: AgentConfig) -> Agent {
        let reporter = Reporter::new();
        let context = Arc::new(Context {
            worker: Arc::new(Worker::new(config.executor, reporter.clone())),
            reporter,
            remotes: config.broker.remotes().clone(),
            view: watch::Sender::new(ClusterView::default()),
            description: config.description,
        });
        let stop = CancellationToken::new();
        let phase = watch::Sender::new(Phase::Starting);
        let agent = Agent {
            view: context.view.subscribe(),
            phase: phase.subscribe(),
            stop: stop.clone(),
        };

        let sessions = SessionLoop {
            context: context.clone(),
            broker: config.broker,
            phase: phase.clone(),
            fail_if_untrusted: config.fail_if_untrusted,
            failed_quickly: false,
            backoff: Duration::ZERO,
            session_id: String::new(),
        };
        let persisting = config.state_file.map(|file| {
            AbortOnDropHandle::new(tokio::spawn(context.remotes.clone().persist(file)))
        });

        tokio::spawn(async move {
            let result = tokio::select! {
                () = stop.cancelled() => Ok(()),
                error = sessions.run() => Err(error),
                // These two never return.
                () = context.reporter.run() => Ok(()),
                () = context.worker.run() => Ok(()),
            };

            drop(persisting);
            context.worker.stop().await;
            phase.send_replace(Phase::Ended(result));
        });
        agent
    }

    /// Waits for the first registration. Fails if the agent has stopped, before or after it.
    pub(crate) async fn ready(&self) -> Result<(), AgentError> {
        let mut phase = self.phase.clone();
        let wait = phase.wait_for(|phase| !matches!(phase, Phase::Starting));
        match wait.await.as_deref() {
            Ok(Phase::Ready) => Ok(()),
            Ok(Phase::Ended(Err(error))) => Err(error.clone()),
            _ => Err(AgentError::Stopped),
        }
    }

    /// Waits until the agent has stopped.
    pub(crate) async fn ended(&self) -> Result<(), AgentError> {
        let mut phase = self.phase.clone();
        let wait = phase.wait_for(|phase| matches!(phase, Phase::Ended(_)));
        match wait.await.as_deref() {
            Ok(Phase::Ended(result)) => result.clone(),
            _ => Err(AgentError::Stopped),
        }
    }

    /// Returns the changes that the node must act on, starting with the initial state.
    pub(crate) fn changes(&self) -> NodeChanges {
        view::follow(self.view.clone())
    }

    /// Stops the agent and its tasks, and waits for them.
    pub(crate) async fn stop(&self) -> Result<(), AgentError> {
        self.stop.cancel();
        self.ended().await
    }
}

#[cfg(test)]
mod tests {
    use futures::StreamExt as _;
    use tokio::sync::mpsc::UnboundedReceiver;
    use tonic::Status;

    use super::*;
    use crate::agent::remotes::{Remote, SharedRemotes};
    use crate::agent::testutil::{
        Behavior, Call, FakeDialer, FakeManager, complete, incremental, remove, update,
    };
    use crate::api::types::{
        AssignmentChange, Node, NodeRole, Peer, SessionMessage, TaskState, WeightedPeer,
    };

    /// An agent with one manager, both in memory.
    struct Fixture {
        manager: FakeManager,
        calls: UnboundedReceiver<Call>,
        description: watch::Sender<NodeDescription>,
        remotes: SharedRemotes,
        local: watch::Sender<Option<tonic::transport::Channel>>,
    }

    fn remote(node_id: &str, addr: &str) -> Remote {
        Remote {
            node_id: node_id.to_owned(),
            addr: addr.to_owned(),
        }
    }

    fn peer(node_id: &str, addr: &str) -> WeightedPeer {
        WeightedPeer {
            peer: Some(Peer {
                node_id: node_id.to_owned(),
                addr: addr.to_owned(),
            }),
            weight: 10,
        }
    }

    impl Fixture {
        fn new() -> Fixture {
            let (manager, calls) = FakeManager::start();
            manager.set_first_session_message(SessionMessage {
                node: Some(Node {
                    id: "node".to_owned(),
                    ..Default::default()
                }),
                managers: vec![peer("m1", "manager:1")],
                root_ca: b"root".to_vec(),
                ..Default::default()
            });
            Fixture {
                manager,
                calls,
                description: watch::Sender::default(),
                remotes: SharedRemotes::new([remote("", "manager:1")]),
                local: watch::Sender::new(None),
            }
        }

        fn config(&self) -> AgentConfig {
            let dialer = FakeDialer([("manager:1".to_owned(), self.manager.clone())].into());
            let broker = Broker::new(
                self.remotes.clone(),
                Arc::new(dialer),
                self.local.subscribe(),
            );
            AgentConfig {
                state_file: None,
                broker,
                executor: Executor::Sim,
                description: self.description.subscribe(),
                fail_if_untrusted: false,
            }
        }

        fn start(&self) -> Agent {
            Agent::start(self.config())
        }

        /// Returns the next call that `select` accepts, skipping the others.
        async fn next<T>(&mut self, select: impl Fn(&Call) -> Option<T>) -> T {
            loop {
                let call = self.calls.recv().await.unwrap();
                if let Some(selected) = select(&call) {
                    return selected;
                }
            }
        }

        async fn next_session(&mut self) -> String {
            self.next(|call| match call {
                Call::Session { id, .. } => Some(id.clone()),
                _ => None,
            })
            .await
        }

        async fn next_assignments(&mut self) -> String {
            self.next(|call| match call {
                Call::Assignments(id) => Some(id.clone()),
                _ => None,
            })
            .await
        }

        /// Returns the next reported state of a task.
        async fn next_state(&mut self, task: &str) -> i32 {
            self.next(|call| match call {
                Call::Statuses(call) => call
                    .iter()
                    .find(|(id, _)| id == task)
                    .map(|(_, status)| status.state),
                _ => None,
            })
            .await
        }

        async fn wait_for_state(&mut self, task: &str, state: TaskState) {
            while self.next_state(task).await != state as i32 {}
        }
    }

    fn running(id: &str) -> AssignmentChange {
        update(id, TaskState::Running, &[])
    }

    fn as_heartbeat(call: &Call) -> Option<String> {
        match call {
            Call::Heartbeat(id) => Some(id.clone()),
            _ => None,
        }
    }

    fn as_listen_subscriptions(call: &Call) -> Option<()> {
        (*call == Call::ListenSubscriptions).then_some(())
    }

    #[tokio::test(start_paused = true)]
    async fn registers_and_applies_session_messages() {
        let mut fixture = Fixture::new();
        fixture
            .description
            .send_modify(|node| node.hostname = "box".to_owned());
        let agent = fixture.start();
        agent.ready().await.unwrap();
        let Call::Session { id, description } = fixture.calls.recv().await.unwrap() else {
            panic!("the first call opens a session");
        };
        assert_eq!((id.as_str(), description.hostname.as_str()), ("", "box"));
        assert_eq!(fixture.next(as_heartbeat).await, "session-1");

        let mut changes = agent.changes();
        use crate::agent::view::NodeChange;
        let root = Arc::new(b"root".to_vec());
        assert_eq!(changes.next().await, Some(NodeChange::RootCa(root)));
        assert_eq!(
            changes.next().await,
            Some(NodeChange::Role(NodeRole::Worker))
        );
        assert_eq!(
            fixture.remotes.watch().borrow()[0],
            remote("m1", "manager:1")
        );

        // Later messages apply too.
        let mut node = Node {
            id: "node".to_owned(),
            ..Default::default()
        };
        let message = |node: &Node| {
            Ok(SessionMessage {
                node: Some(node.clone()),
                managers: vec![peer("m1", "manager:1"), peer("m2", "manager:2")],
                ..Default::default()
            })
        };
        node.role = NodeRole::Manager as i32;
        fixture.manager.send_session(message(&node));
        assert_eq!(
            changes.next().await,
            Some(NodeChange::Role(NodeRole::Manager))
        );
        assert_eq!(fixture.remotes.watch().borrow().len(), 2);
        agent.stop().await.unwrap();
        assert_eq!(changes.next().await, None);
    }

    #[tokio::test(start_paused = true)]
    async fn manager_list_is_persisted() {
        let fixture = Fixture::new();
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state.json");
        let agent = Agent::start(AgentConfig {
            state_file: Some(CachedFile::new(path.clone())),
            ..fixture.config()
        });
        agent.ready().await.unwrap();
        let expected = [remote("m1", "manager:1")];
        while !crate::agent::remotes::load(&path).is_ok_and(|list| list == expected) {
            tokio::task::yield_now().await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn heartbeats_use_period_from_manager() {
        let mut fixture = Fixture::new();
        fixture.manager.set_heartbeat_period(7);
        let agent = fixture.start();
        agent.ready().await.unwrap();
        fixture.next(as_heartbeat).await;
        let started_at = Instant::now();
        for _ in 0..3 {
            fixture.next(as_heartbeat).await;
        }
        let waited = started_at.elapsed().as_secs_f64();
        // Three periods of 7 s.
        assert!((21.0..21.5).contains(&waited), "{waited}");
    }

    #[tokio::test(start_paused = true)]
    async fn new_description_reopens_session_with_same_id() {
        let mut fixture = Fixture::new();
        let _agent = fixture.start();
        assert_eq!(fixture.next_session().await, "");
        fixture.next(as_heartbeat).await;

        // Without a change, the session stays open.
        fixture.description.send_modify(|_| {});
        let quiet_until = Instant::now() + Duration::from_secs(300);
        while Instant::now() < quiet_until {
            let call = fixture.calls.recv().await.unwrap();
            assert!(!matches!(call, Call::Session { .. }), "{call:?}");
        }

        // A change applies immediately, without backoff.
        let started_at = Instant::now();
        fixture.description.send_modify(|node| node.fips = true);
        let (id, description) = fixture
            .next(|call| match call {
                Call::Session { id, description } => Some((id.clone(), description.clone())),
                _ => None,
            })
            .await;
        assert_eq!(id, "session-1");
        assert!(description.fips);
        assert!(started_at.elapsed() < Duration::from_millis(50));
    }

    #[tokio::test(start_paused = true)]
    async fn reconnects_after_any_session_failure() {
        let mut fixture = Fixture::new();
        let _agent = fixture.start();
        fixture.next_session().await;
        fixture.next(as_heartbeat).await;

        // The session stream ends, with and without an error.
        fixture
            .manager
            .send_session(Err(Status::aborted("node must disconnect")));
        assert_eq!(fixture.next_session().await, "session-1");
        fixture.next(as_heartbeat).await;
        fixture.manager.close_session();
        assert_eq!(fixture.next_session().await, "session-1");
        fixture.next(as_heartbeat).await;

        // Heartbeats fail or time out. Each setting applies from the next heartbeat.
        fixture
            .manager
            .set_heartbeat_behavior(Behavior::Fail(Status::invalid_argument("session invalid")));
        fixture.next_session().await;
        fixture.next(as_heartbeat).await;
        fixture.manager.set_heartbeat_behavior(Behavior::Hang);
        fixture.next_session().await;
        fixture.next(as_heartbeat).await;
        fixture.manager.set_heartbeat_behavior(Behavior::Succeed);
        fixture.next_session().await;
        fixture.next(as_heartbeat).await;

        // A failing log broker ends the session, unlike an unimplemented one.
        fixture
            .manager
            .set_logs_behavior(Some(Behavior::Fail(Status::unavailable("no"))));
        fixture.manager.close_session();
        fixture.next_session().await;
        fixture.next(as_listen_subscriptions).await;
        fixture.next_session().await;
        fixture.manager.set_logs_behavior(Some(Behavior::Succeed));
    }

    #[tokio::test(start_paused = true)]
    async fn backoff_grows_and_resets_after_success() {
        let mut fixture = Fixture::new();
        fixture
            .manager
            .set_session_behavior(Behavior::Fail(Status::unavailable(
                "node node exceeded rate limit count of registrations",
            )));
        let _agent = fixture.start();
        fixture.next_session().await;
        let mut last = Instant::now();
        let mut backoff = Duration::ZERO;
        for ceiling_ms in [100, 300, 700, 1500, 3100, 6300, 8000, 8000] {
            backoff = grow_backoff(backoff);
            assert_eq!(backoff, Duration::from_millis(ceiling_ms));
            fixture.next_session().await;
            let waited = last.elapsed();
            assert!(
                waited <= Duration::from_millis(ceiling_ms + 50),
                "{waited:?} > {ceiling_ms}"
            );
            last = Instant::now();
        }
        fixture.manager.set_session_behavior(Behavior::Succeed);
        fixture.next_session().await;
        fixture.next(as_heartbeat).await;
        fixture.manager.close_session();
        let last = Instant::now();
        fixture.next_session().await;
        // The first backoff step, plus 50 ms of slack.
        assert!(last.elapsed() <= Duration::from_millis(150));

        // Let the session become stable, which resets the backoff. The next registration hangs and
        // times out after 5 s. That is the second failure, so up to 300 ms of backoff follow.
        tokio::time::sleep(2 * STABLE_AFTER).await;
        fixture.manager.set_session_behavior(Behavior::Hang);
        fixture.manager.close_session();
        fixture.next_session().await;
        let last = Instant::now();
        fixture.next_session().await;
        let waited = last.elapsed();
        assert!(
            waited >= Duration::from_secs(5) && waited < Duration::from_millis(5350),
            "{waited:?}"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn backoff_grows_when_sessions_fail_quickly() {
        let mut fixture = Fixture::new();
        let status = Status::unavailable("no");
        fixture
            .manager
            .set_heartbeat_behavior(Behavior::Fail(status));
        let _agent = fixture.start();
        let started_at = Instant::now();
        for _ in 0..20 {
            fixture.next_session().await;
        }
        let elapsed = started_at.elapsed();
        // A backoff that reset on each registration would total under 2 s.
        assert!(elapsed > Duration::from_secs(15), "{elapsed:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn untrusted_manager_is_fatal_only_before_registration() {
        let untrusted = || Some(DialError::Untrusted("unknown issuer".to_owned()));
        let fixture = Fixture::new();
        fixture.manager.set_dial_error(untrusted());
        let config = AgentConfig {
            fail_if_untrusted: true,
            ..fixture.config()
        };
        let agent = Agent::start(config);
        let error = agent.ready().await.unwrap_err();
        assert!(matches!(error, AgentError::Untrusted(_)), "{error}");
        assert!(error.to_string().contains("unknown issuer"), "{error}");
        assert!(agent.ended().await.is_err());

        let mut fixture = Fixture::new();
        let config = AgentConfig {
            fail_if_untrusted: true,
            ..fixture.config()
        };
        let _agent = Agent::start(config);
        fixture.next_session().await;
        fixture.next(as_heartbeat).await;
        fixture.manager.set_dial_error(untrusted());
        fixture.manager.close_session();
        tokio::time::sleep(Duration::from_secs(60)).await;
        fixture.manager.set_dial_error(None);
        fixture.next_session().await;
    }

    #[tokio::test(start_paused = true)]
    async fn assignments_are_run_and_reported() {
        let mut fixture = Fixture::new();
        fixture
            .manager
            .set_first_assignments(Some(complete(vec![running("a")])));
        let agent = fixture.start();
        fixture.wait_for_state("a", TaskState::Running).await;
        let brief = update("b", TaskState::Running, &[("sim.run", "1m")]);
        fixture.manager.assign(incremental(1, vec![brief]));
        fixture.wait_for_state("b", TaskState::Running).await;
        fixture.wait_for_state("b", TaskState::Complete).await;
        fixture.manager.assign(incremental(2, vec![remove("b")]));

        // A new session reports the remaining tasks again.
        fixture.manager.set_first_assignments(None);
        fixture.manager.close_session();
        fixture.next_session().await;
        assert_eq!(fixture.next_state("a").await, TaskState::Running as i32);

        agent.stop().await.unwrap();
        agent.ended().await.unwrap();
        agent.ready().await.unwrap_err();
    }

    #[tokio::test(start_paused = true)]
    async fn sequence_gap_triggers_resync() {
        let mut fixture = Fixture::new();
        fixture
            .manager
            .set_first_assignments(Some(complete(vec![running("a")])));
        let _agent = fixture.start();
        fixture.wait_for_state("a", TaskState::Running).await;
        fixture
            .manager
            .assign(incremental(5, vec![running("wrong"), remove("a")]));
        // The agent expected a message after sequence number 1, not 5, so it reopens the stream.
        fixture.next_assignments().await;
        fixture.manager.assign(incremental(1, vec![running("b")]));
        let reported = fixture.next(|call| match call {
            Call::Statuses(statuses) => Some(statuses[0].0.clone()),
            _ => None,
        });
        assert_eq!(reported.await, "b", "the message after the gap was applied");

        // Persistent gaps end the session instead of causing a busy loop.
        fixture
            .manager
            .set_first_assignments(Some(incremental(3, vec![running("wrong")])));
        fixture.manager.close_session();
        fixture.next_session().await;
        let mut requests = 0;
        loop {
            match fixture.calls.recv().await.unwrap() {
                Call::Assignments(_) => requests += 1,
                Call::Session { .. } => break,
                _ => {}
            }
        }
        // The first request, and one more for each of the `GAPS_MAX` tolerated gaps.
        assert_eq!(requests, 4);
    }

    #[tokio::test(start_paused = true)]
    async fn local_manager_is_used_as_soon_as_it_serves() {
        let mut fixture = Fixture::new();
        let (local_manager, mut local_calls) = FakeManager::start();
        fixture
            .manager
            .set_session_behavior(Behavior::Fail(Status::unavailable("no leader")));
        let agent = fixture.start();
        // Let the backoff grow to its maximum.
        for _ in 0..8 {
            fixture.next_session().await;
        }
        let started_at = Instant::now();
        fixture
            .local
            .send_replace(Some(local_manager.channel().await));
        agent.ready().await.unwrap();
        assert!(
            started_at.elapsed() < Duration::from_millis(20),
            "no back-off"
        );
        assert!(matches!(
            local_calls.recv().await,
            Some(Call::Session { .. })
        ));
    }

    #[tokio::test(start_paused = true)]
    async fn dead_managers_are_skipped_without_backoff() {
        let mut fixture = Fixture::new();
        let dead = (0..20).map(|number| remote("", &format!("dead:{number}")));
        fixture.remotes = SharedRemotes::new(dead.chain([remote("", "manager:1")]));
        let started_at = Instant::now();
        fixture.start().ready().await.unwrap();
        assert!(started_at.elapsed() < Duration::from_millis(20));
    }

    #[tokio::test(start_paused = true)]
    async fn waits_while_no_manager_is_known() {
        let fixture = Fixture::new();
        let config = AgentConfig {
            broker: Broker::remote_only(SharedRemotes::new([]), Arc::new(FakeDialer::default())),
            ..fixture.config()
        };
        let agent = Agent::start(config);
        let early = tokio::time::timeout(Duration::from_secs(600), agent.ready()).await;
        assert!(early.is_err());
        agent.stop().await.unwrap();
        assert!(matches!(agent.ready().await, Err(AgentError::Stopped)));
    }
}
