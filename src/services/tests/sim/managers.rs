//! The managers: the real services, over one store that stands for the raft group.
//!
//! Commits take time, so that requests, reports and the passes of the leader loops interleave. A
//! leader that fails loses its memory, and its pending proposals fail. The next leader may still
//! commit some of them.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::disks::{Call, Fault, Plugins};
use super::oracle::{Oracle, Restored};
use super::{Model, Rule, SharedModel, Trace};
use crate::api::roles::Role;
use crate::api::types::node_spec::Availability;
use crate::api::types::{Node, Peer, WeightedPeer};
use crate::identity::SecurityConfig;
use crate::identity::testutil::TestCluster;
use crate::manager::restore::begin_restore;
use crate::manager::wiring::{LeaderParts, leader_services};
use crate::services::bootstrap::{BootstrapConfig, ensure_initial_objects};
use crate::services::controllers::allocator::Allocator;
use crate::services::controllers::scheduler::{SchedulerLoop, SchedulerView};
use crate::services::leader::reconcile::{Now, Reconciler as _};
use crate::services::leader::{LeaderService, Term, TermEnd, background, run_term};
use crate::services::rpc::ca::CaService;
use crate::services::rpc::ca::rotation::root_rotation;
use crate::services::rpc::control::{ControlOptions, ControlService};
use crate::services::rpc::dispatcher::{ColdStart, Dispatcher, MANAGER_WEIGHT, Settings};
use crate::services::rpc::explain::Explainer;
use crate::services::testutil::group::FakeGroup;
use crate::storage::testutil::TestStore;
use crate::storage::{CommittedEntry, Payload};

pub(super) const MANAGER_ID: &str = "manager";

/// Replaces the default of a day, which would take too many heartbeats to reach.
pub(super) const ORPHAN_TASKS_AFTER: Duration = Duration::from_secs(120);

/// Time after which [`Managers::depose`] stops waiting for a proposal.
const PROPOSAL_WAIT_MAX: Duration = Duration::from_secs(3);

pub(super) const SURVEY_INTERVAL: Duration = Duration::from_secs(3);

pub(super) struct Managers {
    pub store: Arc<TestStore>,
    pub control: ControlService,
    pub cluster_id: String,
    /// The time from a proposal to its commit.
    pub commit_time: watch::Sender<Duration>,
    pub elected_at: Instant,
    model: SharedModel,
    security: Arc<SecurityConfig>,
    group: Arc<FakeGroup>,
    allocator: Allocator,
    scheduler: SchedulerView,
    peers: watch::Sender<Vec<WeightedPeer>>,
    dispatcher: watch::Sender<Dispatcher>,
    raft_term: u64,
    leader: Option<(CancellationToken, JoinHandle<()>)>,
}

impl Managers {
    /// Creates a cluster in `store`, and elects a leader.
    pub(super) async fn start(store: TestStore, model: SharedModel) -> Managers {
        let issuer = TestCluster::new();
        let security = issuer.node(MANAGER_ID, Role::Manager).security;
        let config = BootstrapConfig {
            credentials: security.current(),
            availability: Availability::Drain,
            network: Default::default(),
            heartbeat_ticks: 1,
            election_ticks: 10,
            ca_passphrases: Arc::default(),
            unlock_key: None,
        };
        ensure_initial_objects(&store, &config)
            .await
            .expect("create the cluster");
        // The managers have no model host, so their node would be down for ever.
        let deleted = store.update(|tx| tx.delete::<Node>(MANAGER_ID)).await;
        deleted.expect("delete the manager's node");

        let peers = watch::Sender::new(vec![WeightedPeer {
            peer: Some(Peer {
                node_id: MANAGER_ID.to_owned(),
                addr: "10.0.0.1:2377".to_owned(),
            }),
            weight: MANAGER_WEIGHT,
        }]);
        let (group, allocator) = (FakeGroup::new(1), Allocator::default());
        let options = control_options();
        let control = ControlService::new(store.store(), security.clone(), group.clone(), options);
        let mut managers = Managers {
            control: control.with_allocator(allocator.clone()),
            security,
            group,
            allocator,
            store: Arc::new(store),
            cluster_id: issuer.id.clone(),
            commit_time: watch::Sender::new(Duration::from_millis(2)),
            elected_at: Instant::now(),
            model,
            scheduler: SchedulerView::default(),
            dispatcher: watch::Sender::new(new_dispatcher(&peers, ColdStart::default())),
            peers,
            raft_term: 1,
            leader: None,
        };
        managers.elect();
        managers
    }

    pub(super) fn dispatcher(&self) -> watch::Receiver<Dispatcher> {
        self.dispatcher.subscribe()
    }

    pub(super) fn has_leader(&self) -> bool {
        self.leader
            .as_ref()
            .is_some_and(|(cancel, _)| !cancel.is_cancelled())
    }

    pub(super) fn explainer(&self) -> Explainer {
        Explainer::new(self.store.store(), self.scheduler.clone())
    }

    /// Kills the leader, and elects another one after `outage`.
    pub(super) async fn fail_over(&mut self, outage: Duration) {
        self.kill_leader().await;
        sleep(outage).await;
        self.elect();
    }

    /// Kills all managers, and starts them again after `outage`.
    pub(super) async fn restart(&mut self, outage: Duration) {
        self.kill_leader().await;
        sleep(outage).await;
        self.model.lock().oracle.facts.cold_start_at = Some(Instant::now());
        let cold_start = ColdStart::default();
        cold_start.begin(Instant::now(), self.store.applied());
        self.dispatcher
            .send_replace(new_dispatcher(&self.peers, cold_start));
        self.elect();
    }

    /// Replaces the managers with one that starts from the log entries of a backup. `host_id` is the
    /// node whose host runs that manager.
    pub(super) async fn restore(&mut self, backup: &[(u64, Vec<u8>)], host_id: Option<&str>) {
        self.kill_leader().await;
        // The hosts receive what the lost leader has sent.
        sleep(Duration::from_secs(1)).await;

        // Replay the backup to a new oracle too, so that it knows only what the new store knows.
        let store = TestStore::on_tmpfs();
        store.lose_leadership();
        let mut oracle = Oracle::new(&store);
        oracle.restored = Some(Restored::default());
        for (index, request) in backup {
            let entry = || CommittedEntry {
                index: *index,
                term: 1,
                payload: Payload::Request(request.clone().into()),
            };
            store.proposer().add_to_history(vec![entry()]);
            store.apply(vec![entry()]).expect("apply the backup");
            oracle.judge_commits(&Default::default(), &mut Trace::new());
        }
        oracle.restored = Some(Restored::new(
            &oracle.facts,
            &self.model.lock().hosts,
            host_id,
        ));
        self.model.lock().oracle = oracle;

        // Pause the cluster before any leader service runs.
        store.lead(self.raft_term);
        begin_restore(&store, host_id)
            .await
            .expect("pause the cluster");
        store.lose_leadership();
        self.model.lock().judge_commits();

        let (security, group) = (self.security.clone(), self.group.clone());
        let control = ControlService::new(store.store(), security, group, control_options());
        self.control = control.with_allocator(self.allocator.clone());
        self.store = Arc::new(store);
        self.dispatcher
            .send_replace(new_dispatcher(&self.peers, ColdStart::default()));
        self.elect();
    }

    /// Ends the leadership as soon as a proposal is pending. All pending proposals fail, but the
    /// first `survivors` have reached the next leader, and commit.
    pub(super) async fn depose(&self, survivors: usize) {
        let deadline = Instant::now() + PROPOSAL_WAIT_MAX;
        while self.store.proposer().held_count() == 0 && Instant::now() < deadline {
            sleep(Duration::from_millis(1)).await;
        }
        let mut entries = self.store.lose_leadership();
        entries.truncate(survivors);
        if let Some((cancel, _)) = &self.leader {
            cancel.cancel();
        }
        self.store.proposer().commit(entries);
        self.model.lock().judge_commits();
    }

    pub(super) async fn kill_leader(&mut self) {
        self.store.lose_leadership();
        if let Some((cancel, task)) = self.leader.take() {
            cancel.cancel();
            task.await.expect("end the term");
        }
    }

    fn elect(&mut self) {
        self.raft_term += 1;
        self.elected_at = Instant::now();
        self.store.lead(self.raft_term);
        self.store.hold();

        let cancel = CancellationToken::new();
        let term = Term {
            raft_term: self.raft_term,
            store: self.store.store(),
            cluster_id: self.cluster_id.clone(),
            node_id: MANAGER_ID.to_owned(),
            cancel: cancel.clone(),
        };

        let commits = commit_proposals(
            self.store.clone(),
            self.commit_time.subscribe(),
            self.model.clone(),
        );
        self.spawn(&cancel, commits);
        self.model.lock().oracle.observe_election();
        let surveys = survey_periodically(self.model.clone(), self.allocator.clone());
        self.spawn(&cancel, surveys);

        let (services, model) = (self.leader_services(), self.model.clone());
        let task = tokio::spawn(async move {
            if let TermEnd::Failed { service, reason } = run_term(&term, &services).await {
                model
                    .lock()
                    .trace
                    .violate(Rule::NoCrash, format!("{service}: {reason}"));
            }
        });
        self.leader = Some((cancel, task));
    }

    /// Runs a part of the oracle until the term ends. A panic must not end its checks unnoticed.
    fn spawn(&self, cancel: &CancellationToken, work: impl Future<Output = ()> + Send + 'static) {
        let task = tokio::spawn(cancel.clone().run_until_cancelled_owned(work));
        let model = self.model.clone();
        tokio::spawn(async move {
            if let Err(error) = task.await {
                model.lock().trace.violate(Rule::NoCrash, error);
            }
        });
    }

    fn leader_services(&self) -> Vec<Arc<dyn LeaderService>> {
        leader_services(LeaderParts {
            allocator: self.allocator.clone(),
            ca: CaService::new(self.store.store(), self.security.clone()),
            dispatcher: self.dispatcher.borrow().clone(),
            group: self.group.clone(),
            logs: Default::default(),
            plugins: Arc::new(Plugins(self.model.clone())),
            root_rotation: root_rotation(self.security.clock().clone()),
            scheduler: self.scheduler.clone(),
            // These two need other members of a raft group.
            consistency: background("consistency", |_| async {}),
            migration: background("migration", |_| async {}),
        })
    }

    /// Compares the scheduler's counts with those of a freshly loaded one. The leader must be idle.
    pub(super) fn check_scheduler(&self, trace: &mut Trace) {
        let view = SchedulerView::default();
        let mut fresh = SchedulerLoop::with_view(view.clone());
        self.store
            .view(|tx| fresh.load(tx, Now::system()))
            .expect("load a scheduler");
        let (actual, expected) = (self.scheduler.counts(), view.counts());
        if actual != expected {
            trace.violate(
                Rule::MatchesStore,
                format!("the scheduler counts {actual:?}, not {expected:?}"),
            );
        }
    }

    /// Lets a moment pass, and returns true if nothing was proposed or committed in it.
    pub(super) async fn is_idle(&self) -> bool {
        let applied = self.store.applied();
        sleep(Duration::from_millis(1)).await;
        // A loop that has woken at this same instant may have decided, but not yet proposed.
        for _ in 0..4 {
            tokio::task::yield_now().await;
        }
        self.store.applied() == applied && self.store.proposer().held_count() == 0
    }
}

fn control_options() -> ControlOptions {
    ControlOptions {
        share_probe: super::files::select_shared,
        ..Default::default()
    }
}

fn new_dispatcher(peers: &watch::Sender<Vec<WeightedPeer>>, cold_start: ColdStart) -> Dispatcher {
    let settings = Settings {
        orphan_tasks_after: ORPHAN_TASKS_AFTER,
        cold_start,
        ..Settings::default()
    };
    Dispatcher::new(settings, peers.subscribe())
}

/// Commits proposals, and shows them to the oracle before anything can react to them.
async fn commit_proposals(
    store: Arc<TestStore>,
    commit_time: watch::Receiver<Duration>,
    model: SharedModel,
) {
    loop {
        store.wait_for_proposal().await;
        let delay = *commit_time.borrow();
        sleep(delay).await;
        store.release();
        store.hold();
        model.lock().judge_commits();
    }
}

async fn survey_periodically(model: SharedModel, allocator: Allocator) {
    loop {
        sleep(SURVEY_INTERVAL).await;
        let Model {
            hosts,
            disks,
            oracle,
            trace,
            ..
        } = &mut *model.lock();
        let is_faulty = |call: Call| disks.faults.get(&call).is_some_and(|it| *it != Fault::None);
        oracle.facts.is_detach_faulty = is_faulty(Call::Connect) || is_faulty(Call::Detach);
        oracle.survey(hosts, &allocator, trace);
    }
}
