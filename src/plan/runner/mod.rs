//! The runner of a plan, which does an action to a copy of the cluster and reports its effects.
//!
//! A plan has no rules of its own. The real Control service and the real
//! [controllers](crate::manager::wiring::task_controllers) run on the copy. Only their surroundings are
//! replaced: [`stubs`] take the place of raft and of the storage plugins, and the [`nodes`] do
//! what they are told without running anything.
//!
//! The [`baseline`] notes what was wrong before the action. The [`journal`] then sees every commit,
//! for facts that the end state does not show, such as the fewest replicas that served. Once the
//! copy is at rest, the [`report`] compares it with the baseline.
//!
//! # Rest
//!
//! The controllers never say that they are done, and some of them poll for as long as a task waits.
//! The copy is therefore *at rest* once the services that the action involves have not changed for
//! longer than any of their timers. For example, an update with a delay of an hour is at rest after
//! an hour and [`QUIET_TIME`] without a change. Time is virtual, so that wait costs next to nothing.

mod baseline;
mod changes;
mod data;
mod journal;
mod nodes;
mod report;
mod stubs;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{anyhow, bail};
use ipnet::IpNet;
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Status};

use crate::api::admin::nodes_server::Nodes;
use crate::api::admin::plan_action::Kind;
use crate::api::admin::{
    DrainNodeRequest, NodeDrain, PlanAction, PlanReport, QuorumPlan, RestorePhase, drain_status,
};
use crate::api::image_ref::ImageRef;
use crate::api::types::{Node, Service, Task, node_status};
use crate::api::{pair, task};
use crate::identity::SecurityConfig;
use crate::manager::wiring::{late_task_controllers, task_controllers};
use crate::raft::MemberView;
use crate::services::controllers::allocator::Allocator;
use crate::services::controllers::orchestrator::jobs::schedule::Schedules;
use crate::services::controllers::scheduler::SchedulerView;
use crate::services::leader::scan::SharedScan;
use crate::services::leader::{
    LeaderService, Ready, Serving, Term, TermEnd, control_loop, run_term,
};
use crate::services::model::cluster::default_cluster;
use crate::services::model::facts::start_delay;
use crate::services::model::rollout::dependencies::RESTART_WAIT_MAX;
use crate::services::model::rollout::policy::{self, Policy};
use crate::services::model::{budget, drain, restore};
use crate::services::rpc::control::{ControlOptions, ControlService};
use crate::services::rpc::dispatcher::{NodeUpdate, Write};
use crate::storage::{
    By, CommittedEntry, Interest, Payload, Proposal, Query, ReadTx, Source as _, Store, StoreError,
    Subscription,
};
use baseline::Baseline;
use journal::Journal;
use nodes::SimulatedNodes;
use stubs::{FixedGroup, LocalProposer, RAFT_TERM, StubDriver};

/// Longer than every fixed wait of the controllers. The longest is that of a restart for its
/// dependencies, which takes two minutes.
const QUIET_TIME: Duration = Duration::from_secs(150);
const _: () = assert!(QUIET_TIME.as_secs() > RESTART_WAIT_MAX.as_secs());
/// The longest timer of a service that is awaited. The report shows what a longer one holds back.
const TIMER_MAX: Duration = Duration::from_secs(7 * 86_400);
/// The virtual time after which a copy that still changes is given up.
const DURATION_MAX: Duration = Duration::from_secs(30 * 86_400);
/// The time from a proposal to its commit. Without it, a loop that writes for ever would stop the
/// virtual clock.
const COMMIT_TIME: Duration = Duration::from_millis(1);

/// The reason why a plan has no report.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PlanError {
    #[error("cannot make a plan: {}", restore::PAUSED)]
    Paused,
    #[error("cannot make a plan: the action is unknown to this manager; upgrade it")]
    UnknownAction,
    #[error("cannot make a plan: node {0} not found")]
    UnknownNode(String),
    #[error(
        "cannot make a plan: the cluster does not come to rest: service {0} would still be \
         changing after {days} days; check its update delay",
        days = DURATION_MAX.as_secs() / 86_400
    )]
    NotConverging(String),
    #[error("cannot make a plan: the copy of the cluster has failed: {0}")]
    Store(#[from] StoreError),
    #[error("cannot make a plan: the copy of the cluster has failed: {0:#}")]
    Failed(anyhow::Error),
}

impl From<PlanError> for Status {
    fn from(error: PlanError) -> Status {
        let message = error.to_string();
        match error {
            PlanError::Paused => Status::failed_precondition(message),
            PlanError::UnknownAction => Status::invalid_argument(message),
            PlanError::UnknownNode(_) => Status::not_found(message),
            PlanError::NotConverging(_) => Status::deadline_exceeded(message),
            PlanError::Store(_) | PlanError::Failed(_) => Status::internal(message),
        }
    }
}

/// The state of a cluster, detached from its managers and nodes.
pub(crate) struct ClusterCopy {
    /// A store on a checkpoint, without a proposer. The plan writes to it.
    pub store: Store,
    /// Any credentials. The Control service needs some, but connects to nothing.
    pub security: Arc<SecurityConfig>,
    pub members: Vec<MemberView>,
    /// The subnets of the managers' hosts, which a new network avoids.
    pub host_subnets: Vec<IpNet>,
}

/// Makes time virtual in this process: whenever all tasks wait, both clocks jump to the next timer.
/// Work on the blocking pool holds the clocks still.
///
/// # Panics
///
/// Panics on a second call, and outside a current-thread runtime.
pub(crate) fn use_virtual_time() {
    tokio::time::pause();
    crate::api::time::follow_runtime_clock();
}

/// A copy of a cluster with its controllers, which run until their runtime is dropped.
pub(crate) struct PlanRunner {
    store: Store,
    control: ControlService,
    members: Vec<MemberView>,
    baseline: Arc<Baseline>,
    journal: Arc<Mutex<Journal>>,
    /// Stops the controllers and the nodes.
    end_term: CancellationToken,
    /// The leadership term and the loop that commits.
    tasks: JoinSet<anyhow::Result<()>>,
}

impl PlanRunner {
    /// Starts the controllers, and waits until they have loaded.
    pub(crate) async fn start(copy: ClusterCopy) -> Result<PlanRunner, PlanError> {
        let store = copy.store;
        let (view, events) = store.view_and_watch(&[Interest::All], ReadTx::clone);
        if restore::phase(&view)? != RestorePhase::Running {
            return Err(PlanError::Paused);
        }

        let term = Term {
            raft_term: RAFT_TERM,
            store: store.clone(),
            cluster_id: default_cluster(&view)?.unwrap_or_default().id.clone(),
            node_id: copy.security.current().node_id().to_owned(),
            cancel: CancellationToken::new(),
        };

        // The controllers may write while they load, so the loop that commits starts before them.
        let baseline = Arc::new(Baseline::read(view, &copy.members)?);
        let journal = Arc::new(Mutex::new(Journal::new(baseline.clone())));
        let mut tasks = JoinSet::new();
        let proposals = LocalProposer::attach(&store);
        tasks.spawn(commit(store.clone(), proposals, events, journal.clone()));

        // Run the real controllers against simulated nodes and plugins. Services start in order, so
        // the last one signals that all have loaded.
        let allocator = Allocator::default();
        let loaded = Arc::new(Notify::new());
        let mut services = task_controllers(
            allocator.clone(),
            SchedulerView::default(),
            Arc::new(StubDriver),
            Schedules::Ignore,
        );
        services.extend(late_task_controllers());
        services.push(control_loop(|_| SimulatedNodes::default()));
        services.push(Arc::new(LoadSignal(loaded.clone())));

        let end_term = term.cancel.clone();
        tasks.spawn(async move {
            match run_term(&term, &services).await {
                TermEnd::Cancelled => Ok(()),
                TermEnd::Failed { service, reason } => bail!("{service}: {reason}"),
            }
        });
        unless_failed(&mut tasks, loaded.notified()).await?;

        // Requests go through the real control API, so that they are validated as in the cluster.
        let group = Arc::new(FixedGroup::new(copy.members.clone(), copy.host_subnets));
        let control = ControlService::new(
            store.clone(),
            copy.security,
            group,
            ControlOptions::default(),
        );
        Ok(PlanRunner {
            store,
            control: control.with_allocator(allocator).for_plan(),
            members: copy.members,
            baseline,
            journal,
            end_term,
            tasks,
        })
    }

    /// Returns the Control service of the copy, to which a deploy sends its requests.
    pub(crate) fn control(&self) -> ControlService {
        self.control.clone()
    }

    /// Returns those of the `images` that no service had before the action. An image that is
    /// already in use may be gone from its registry, but nodes have pulled it.
    pub(crate) fn new_images(&self, images: &[ImageRef]) -> Result<Vec<ImageRef>, PlanError> {
        let services = self.baseline.view.find::<Service>(By::All)?;
        let mut images = images.to_vec();
        images.retain(|image| !services.iter().any(|old| report::has_image(old, image)));
        Ok(images)
    }

    /// Does the action, unless it is a deploy, whose requests have been sent. Then runs the copy
    /// until it is at rest, which takes minutes unless [time is virtual](use_virtual_time).
    ///
    /// The plan fails if the deploy gives a service one of the `missing_images`, which must be
    /// [new](Self::new_images).
    pub(crate) async fn finish(
        mut self,
        action: &PlanAction,
        missing_images: &[ImageRef],
    ) -> Result<PlanReport, PlanError> {
        let mut tasks = std::mem::take(&mut self.tasks);
        unless_failed(&mut tasks, self.run(action, missing_images)).await?
    }

    /// Carries out the action on the copy, lets the controllers settle, and reports the difference.
    async fn run(
        &self,
        action: &PlanAction,
        missing_images: &[ImageRef],
    ) -> Result<PlanReport, PlanError> {
        // A deploy's requests have already been made. Keep this state, since a rollback may undo
        // them.
        let requested = self.view();
        self.journal.lock().end_requests();

        let mut plan = PlanReport::default();
        match action.kind.as_ref().ok_or(PlanError::UnknownAction)? {
            Kind::Deploy(_) => self.wait_for_rest().await?,
            Kind::Drain(request) => {
                plan.refusal = self.drain(request).await?.unwrap_or_default();
            }
            Kind::Lose(loss) => plan.quorum = Some(self.lose(&loss.node_ids).await?),
        }

        let journal = self.journal.lock();
        let states = report::States {
            baseline: &self.baseline,
            requested: &requested,
            after: &self.view(),
        };
        report::complete(
            &mut plan,
            states,
            &journal,
            missing_images,
            action.show_values,
        )?;
        Ok(plan)
    }

    fn view(&self) -> ReadTx {
        self.store.view(ReadTx::clone)
    }

    fn node(&self, id: &str) -> Result<Arc<Node>, PlanError> {
        let node = self.view().get::<Node>(id)?;
        node.ok_or_else(|| PlanError::UnknownNode(id.to_owned()))
    }

    /// Drains a node. Returns the reason if the drain is refused, fails or does not end.
    ///
    /// Unlike `swarmctl node drain`, this does not repeat a refused request. A replica that keeps
    /// crashing would recover in the copy, and the plan would promise a drain that never begins.
    async fn drain(&self, request: &DrainNodeRequest) -> Result<Option<String>, PlanError> {
        let node = self.node(&request.node_id)?;
        let request = Request::new(DrainNodeRequest {
            dry_run: false,
            ..request.clone()
        });
        let response = match Nodes::drain_node(&self.control, request).await {
            Ok(response) => response.into_inner(),
            Err(status) => return Ok(Some(status.message().to_owned())),
        };
        if let Some(refusal) = response.refusal {
            return Ok(Some(format!("{}; {}", refusal.reason, refusal.remedy)));
        }

        self.journal.lock().target_node(&node.id)?;
        self.wait_for_rest().await?;

        let Some(status) = drain::status::get(&self.view(), &node.id)? else {
            return Ok(None);
        };
        Ok(match status.state() {
            drain_status::State::Done => None,
            drain_status::State::Failed => Some(format!("the drain fails: {}", status.message)),
            drain_status::State::Running => {
                Some(format!("the drain does not end: {}", status.message))
            }
        })
    }

    /// Marks the nodes of some hosts as down, as the dispatcher does once they have fallen silent.
    async fn lose(&self, node_ids: &[String]) -> Result<QuorumPlan, PlanError> {
        // Losing a host takes both nodes of a pair.
        let mut lost_ids = BTreeSet::new();
        for id in node_ids {
            let node = self.node(id)?;
            let partner_id = pair::engine_id(&node).or(pair::swarmd_id(&node));
            lost_ids.extend(partner_id.map(str::to_owned));
            lost_ids.insert(id.clone());
        }

        // Without a quorum there is no leader, so the controllers must not see the loss.
        let quorum = quorum_without(&self.members, &lost_ids);
        if !quorum.is_kept {
            self.end_term.cancel();
            sleep(QUIET_TIME).await;
        }

        let mut batch = self.store.batch();
        for id in &lost_ids {
            self.journal.lock().target_node(id)?;
            let update = NodeUpdate::new(node_status::State::Down, "");
            let write = Write::Node(id.as_str().into(), update);
            batch
                .update(move |tx| write.apply_without_session(tx))
                .await?;
        }
        batch.commit().await?;

        self.wait_for_rest().await?;
        Ok(quorum)
    }

    async fn wait_for_rest(&self) -> Result<(), PlanError> {
        let started = Instant::now();
        loop {
            let (changed_at, service) = self.journal.lock().last_change();
            if changed_at > started + DURATION_MAX {
                return Err(PlanError::NotConverging(service));
            }

            let mut rests_at = changed_at.max(started) + QUIET_TIME;
            // Finding the longest timer reads tasks, so do that only once the copy has become quiet.
            if rests_at <= Instant::now() {
                rests_at += self.longest_timer()?.min(TIMER_MAX);
            }
            if rests_at <= Instant::now() {
                return Ok(());
            }
            sleep_until(rests_at).await;
        }
    }

    /// Returns the longest configured time for which a drain or an involved service may be waiting.
    fn longest_timer(&self) -> Result<Duration, StoreError> {
        let view = self.view();
        let mut longest = Duration::ZERO;
        if !view.find_records(Query::<NodeDrain>::all())?.is_empty() {
            longest = drain::deadline(&view)?;
        }

        let journal = self.journal.lock();
        for (id, _) in journal.involved() {
            let Some(service) = view.get::<Service>(id)? else {
                continue;
            };
            if policy::is_in_progress(&service) || budget::limit(&service).is_some() {
                // The monitor period covers the update delay.
                let monitor = Policy::of(&service, 1).monitor;
                let deadline = policy::deadline(&service).unwrap_or_default();
                longest = longest.max(monitor.saturating_add(deadline));
            }

            view.each::<Task>(By::ServiceId(id.clone()), |task| {
                if task.desired_state == task::READY {
                    longest = longest.max(start_delay(task));
                }
            })?;
        }
        Ok(longest)
    }
}

/// Runs `work` until it ends, or one of the `tasks` fails.
async fn unless_failed<T>(
    tasks: &mut JoinSet<anyhow::Result<()>>,
    work: impl Future<Output = T>,
) -> Result<T, PlanError> {
    let mut work = std::pin::pin!(work);
    loop {
        tokio::select! {
            biased;
            Some(ended) = tasks.join_next() => {
                let result = ended.unwrap_or_else(|panic| Err(anyhow!(panic)));
                result.map_err(PlanError::Failed)?;
            }
            output = &mut work => return Ok(output),
        }
    }
}

/// Commits the proposals. The journal sees each entry before the next is applied, so it misses none.
async fn commit(
    store: Store,
    mut proposals: mpsc::UnboundedReceiver<Proposal>,
    mut events: Subscription,
    journal: Arc<Mutex<Journal>>,
) -> anyhow::Result<()> {
    while let Some(proposal) = proposals.recv().await {
        sleep(COMMIT_TIME).await;
        store.apply(vec![CommittedEntry {
            index: store.applied() + 1,
            term: proposal.term,
            payload: Payload::Request(proposal.data.into()),
        }])?;
        while let Some(batch) = events.try_recv()? {
            store.view(|view| journal.lock().observe(&batch, view))?;
        }
    }
    Ok(())
}

fn quorum_without(members: &[MemberView], lost_ids: &BTreeSet<String>) -> QuorumPlan {
    let mut quorum = QuorumPlan::default();
    for voter in members.iter().filter(|member| !member.learner) {
        quorum.managers += 1;
        if voter.reachable && !lost_ids.contains(&voter.node_id) {
            quorum.remaining += 1;
        }
    }
    quorum.needed = quorum.managers / 2 + 1;
    quorum.is_kept = quorum.remaining >= quorum.needed;
    quorum
}

/// A leader service that tells when those before it have loaded.
struct LoadSignal(Arc<Notify>);

impl LeaderService for LoadSignal {
    fn name(&self) -> &'static str {
        "load-signal"
    }

    fn waits_for_earlier(&self) -> bool {
        true
    }

    fn run(&self, term: Term, ready: Ready, _: &mut SharedScan) -> Serving {
        ready.loaded();
        self.0.notify_one();
        Box::pin(async move {
            term.cancel.cancelled().await;
            Ok(())
        })
    }
}
