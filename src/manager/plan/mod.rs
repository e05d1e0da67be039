//! The `Plans` service, which tries an action on a copy of the cluster.
//!
//! The manager catches up with the leader, takes a checkpoint of its store, and starts a child
//! process that runs the `plan::runner` on it. The child gets the data keys, but no credentials with
//! which it could call a node. One task makes all plans, one after the other. However a plan ends,
//! that task kills the child and removes the files before it answers.
//!
//! `docs/design/plans.md` explains why a plan cannot change the cluster.

mod child;
pub(crate) mod files;
pub(crate) mod pipe;

use std::fmt::Display;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use prost::Message as _;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};

use super::config::{ManagerConfig, PlanOptions};
use crate::api::admin::plans_server::{Plans, PlansServer};
use crate::api::admin::{
    PlanAction, PlanRequest, PlanResponse, PlanResult, plan_action, plan_request, plan_response,
};
use crate::api::types::control_client::ControlClient;
use crate::api::types::raft_member_status::Reachability;
use crate::api::types::{ListNodesRequest, NodeRole};
use crate::identity::SecurityConfig;
use crate::identity::tls::connect::control_channel;
use crate::raft::{Handle, MemberView};
use crate::runtime::{STALL_TIMEOUT, TaskSet, blocking};
use crate::services::members::Group;
use crate::services::model::restore;
use crate::services::rpc::control::METADATA_APPLIED_INDEX;
use crate::storage::Store;
use crate::storage::backup::RESERVE_BYTES;
use crate::storage::crypto::seal::DekRing;
use crate::storage::dir::files::disk_usage;
use crate::storage::dir::state_dir::require_free;
use child::Child;
use files::PlanFiles;
use pipe::{Member, Reply, Setup};

/// The time for a whole plan. An Engine takes 15 s to give up on a silent registry, for each service.
const DEADLINE: Duration = Duration::from_secs(300);
/// The time for which a plan waits for the previous one, which may just have been cancelled.
const BUSY_TIMEOUT: Duration = Duration::from_secs(1);
const CATCH_UP_POLL_INTERVAL: Duration = Duration::from_millis(5);
const DISK_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The number of responses in a call: the socket and the result.
const RESPONSES_MAX: usize = 2;

type Responses = mpsc::Sender<Result<PlanResponse, Status>>;

/// The gRPC service. It must be served only on the control socket.
#[derive(Clone)]
pub(super) struct PlanService {
    /// A single permit, so that only one plan runs at a time.
    turn: Arc<Semaphore>,
    calls: mpsc::Sender<Call>,
}

/// A request for a plan that holds the permit to run.
struct Call {
    action: PlanAction,
    requests: Streaming<PlanRequest>,
    responses: Responses,
    turn: OwnedSemaphorePermit,
}

impl PlanService {
    /// Starts the task that makes plans. It first removes the files that a crash has left.
    pub(super) fn start(
        config: &ManagerConfig,
        member: &Handle,
        store: &Store,
        tasks: &mut TaskSet,
    ) -> PlanService {
        let planner = Arc::new(Planner {
            options: config.plans.clone(),
            files: PlanFiles::new(&config.state_dir, &config.control_socket),
            raft_dir: config.state_dir.raft(),
            control_socket: config.control_socket.clone(),
            control_group: config.control_group,
            security: config.security.clone(),
            member: member.clone(),
            store: store.clone(),
        });

        let (calls, receiver) = mpsc::channel(1);
        tasks.spawn("plans", |stop| planner.serve(receiver, stop));
        PlanService {
            turn: Arc::new(Semaphore::new(1)),
            calls,
        }
    }

    pub(super) fn server(&self) -> PlansServer<PlanService> {
        PlansServer::new(self.clone())
    }
}

#[tonic::async_trait]
impl Plans for PlanService {
    type PlanStream = ReceiverStream<Result<PlanResponse, Status>>;

    async fn plan(
        &self,
        request: Request<Streaming<PlanRequest>>,
    ) -> Result<Response<Self::PlanStream>, Status> {
        let mut requests = request.into_inner();
        let action = match timeout(STALL_TIMEOUT, next_step(&mut requests)).await {
            Ok(Some(plan_request::Step::Start(action))) if action.kind.is_some() => action,
            _ => return Err(Status::invalid_argument(cannot_plan("no action was given"))),
        };

        let Ok(Ok(turn)) = timeout(BUSY_TIMEOUT, self.turn.clone().acquire_owned()).await else {
            return Err(Status::aborted(cannot_plan(
                "another plan is running on this manager; try again when it has finished",
            )));
        };

        let (responses, receiver) = mpsc::channel(RESPONSES_MAX);
        let call = Call {
            action,
            requests,
            responses,
            turn,
        };
        self.calls.try_send(call).map_err(|_| stopping())?;
        Ok(Response::new(ReceiverStream::new(receiver)))
    }
}

/// The state of the task that makes plans.
struct Planner {
    options: Option<PlanOptions>,
    files: PlanFiles,
    raft_dir: PathBuf,
    control_socket: PathBuf,
    control_group: Option<u32>,
    security: Arc<SecurityConfig>,
    member: Handle,
    store: Store,
}

impl Planner {
    async fn serve(self: Arc<Self>, mut calls: mpsc::Receiver<Call>, stop: CancellationToken) {
        self.remove_files().await;
        while let Some(mut call) = stop.run_until_cancelled(calls.recv()).await.flatten() {
            let result = Box::pin(self.make_plan(&mut call, &stop)).await;
            self.remove_files().await;

            // Release the permit before answering, because the client may ask for its next plan at once.
            drop(call.turn);
            respond(&call.responses, result.map(plan_response::Step::Result));
        }
    }

    async fn remove_files(&self) {
        let files = self.files.clone();
        blocking(move || files.remove()).await;
    }

    /// Makes one plan. When it returns, neither a thread nor a process uses the plan's files.
    async fn make_plan(
        self: &Arc<Self>,
        call: &mut Call,
        stop: &CancellationToken,
    ) -> Result<PlanResult, Status> {
        let mut interruption = pin!(self.interruption(&call.responses, stop));
        let setup = tokio::select! {
            biased;
            status = &mut interruption => return Err(status),
            setup = self.prepare(&call.action) => setup?,
        };

        // These steps are not interrupted: a blocking call would go on after its future was dropped,
        // and could create files after the cleanup.
        let planner = Arc::clone(self);
        let keys = blocking(move || planner.take_checkpoint()).await?;
        let mut child = blocking(Child::spawn)
            .await
            .map_err(|error| failed(format!("cannot start its process: {error}")))?;

        let result = tokio::select! {
            biased;
            status = &mut interruption => Err(status),
            result = relay(&mut child, &setup, &keys, &mut call.requests, &call.responses) => result,
        };
        child.kill().await;
        result
    }

    /// Waits until a plan must be given up, and returns the reason.
    async fn interruption(&self, responses: &Responses, stop: &CancellationToken) -> Status {
        tokio::select! {
            biased;
            () = stop.cancelled() => stopping(),
            () = responses.closed() => cancelled(),
            status = self.disk_fills() => status,
            () = sleep(DEADLINE) => Status::deadline_exceeded(cannot_plan(format!(
                "it did not finish within {}; try a smaller change, or a less busy manager",
                humantime::format_duration(DEADLINE)
            ))),
        }
    }

    async fn disk_fills(&self) -> Status {
        loop {
            sleep(DISK_POLL_INTERVAL).await;
            let dir = self.raft_dir.clone();
            if let Err(status) = blocking(move || require_reserve(&dir, 0)).await {
                return status;
            }
        }
    }

    /// Checks that the cluster's state allows a plan, and collects what the child must know.
    async fn prepare(&self, action: &PlanAction) -> Result<Setup, Status> {
        let Some(options) = self.options.clone() else {
            return Err(refused("this manager does not run in swarmd"));
        };

        let members = self.catch_up().await?;
        if self.store.view(restore::is_paused) {
            return Err(refused(restore::PAUSED));
        }
        // A leader with a faulty disk refuses writes that the copy would accept.
        if members.iter().any(|member| member.leader && member.faulty) {
            return Err(refused(
                "the leader's disk is nearly full or damaged; `swarmctl doctor` shows the remedy",
            ));
        }

        // Only a new network depends on the subnets, and a silent manager delays the answer.
        let mut host_subnets = Vec::new();
        if matches!(action.kind, Some(plan_action::Kind::Deploy(_))) {
            host_subnets = Group::host_subnets(&self.member, &self.security).await;
        }

        let credentials = self.security.current();
        Ok(Setup {
            action: action.encode_to_vec(),
            files: self.files.clone(),
            cluster_id: credentials.cluster_id().to_owned(),
            node_id: credentials.node_id().to_owned(),
            members: members.into_iter().map(Member::from).collect(),
            host_subnets: host_subnets.iter().map(ToString::to_string).collect(),
            control_group: self.control_group,
            engine_socket: options.engine_socket,
            engine_unit: options.engine_unit,
        })
    }

    /// Waits until the local store has every write that the leader has acknowledged so far. Returns
    /// the members, which count as reachable if the leader reaches them.
    async fn catch_up(&self) -> Result<Vec<MemberView>, Status> {
        let mut request = ListNodesRequest::default();
        request.filters.get_or_insert_default().roles = vec![NodeRole::Manager as i32];
        // The control socket forwards a read to the leader, or explains why there is none.
        let mut control = ControlClient::new(control_channel(&self.control_socket));
        let response = control.list_nodes(request).await?;
        let index = response.metadata().get(METADATA_APPLIED_INDEX);
        let index = index.and_then(|index| index.to_str().ok()?.parse::<u64>().ok());
        // A Docker Engine, which may lead during a migration, does not tell its index.
        let index = index.unwrap_or_else(|| self.member.status().commit);

        let applied = async {
            while self.store.applied() < index {
                sleep(CATCH_UP_POLL_INTERVAL).await;
            }
        };
        if timeout(STALL_TIMEOUT, applied).await.is_err() {
            return Err(Status::unavailable(cannot_plan(
                "this manager is behind the leader; run the command on another manager",
            )));
        }

        // Replace this member's own view of its peers with the leader's.
        let mut members = Group::members(&self.member).ok_or_else(stopping)?;
        for node in response.into_inner().nodes {
            if let Some(status) = &node.manager_status
                && let Some(member) = members.iter_mut().find(|member| member.node_id == node.id)
            {
                member.leader = status.leader;
                member.reachable = status.reachability == Reachability::Reachable as i32;
            }
        }
        Ok(members)
    }

    /// Creates the files of a plan, and returns the keys that open the checkpoint. Blocks.
    fn take_checkpoint(&self) -> Result<DekRing, Status> {
        require_reserve(&self.raft_dir, self.bytes_to_copy())?;
        self.files.create().map_err(failed)?;

        // Without the lock, a rotation could seal rows with a key that the child does not get.
        self.security.key_file().with_lock(|deks| {
            let keys = deks.ring().map_err(failed)?;
            let database = self.files.database();
            self.store.checkpoint(&database).map_err(failed)?;
            Ok(keys)
        })
    }

    /// Returns the space that a checkpoint takes. It consists of hard links, unless `raft/db` is on
    /// a file system of its own.
    fn bytes_to_copy(&self) -> u64 {
        let db = self.store.db();
        let device = |path: &Path| path.metadata().ok().map(|metadata| metadata.dev());
        if device(db.path()) == device(&self.raft_dir) {
            return 0;
        }
        disk_usage(db.path())
    }
}

/// Passes messages between the client and the child, until the child has a result.
async fn relay(
    child: &mut Child,
    setup: &Setup,
    keys: &DekRing,
    requests: &mut Streaming<PlanRequest>,
    responses: &Responses,
) -> Result<PlanResult, Status> {
    child.send_setup(setup, keys).await.map_err(failed)?;

    // For a deploy, the child opens a socket against which the client runs its command. The
    // client's only valid message is that this command has exited.
    let mut is_command_running = false;
    loop {
        tokio::select! {
            biased;
            reply = child.next_reply() => match reply.map_err(failed)? {
                Reply::Listening(path) => {
                    respond(responses, Ok(plan_response::Step::DockerSocket(path)));
                    is_command_running = true;
                }
                Reply::Finished(result) => return PlanResult::decode(&result[..]).map_err(failed),
                Reply::Failed { code, message } => return Err(Status::new(code.into(), message)),
            },
            step = next_step(requests), if is_command_running => {
                if !matches!(step, Some(plan_request::Step::CommandExited(_))) {
                    return Err(cancelled());
                }
                child.send_command_exited().await.map_err(failed)?;
                is_command_running = false;
            }
        }
    }
}

/// Returns the client's next step, or `None` if its stream has ended or failed.
async fn next_step(requests: &mut Streaming<PlanRequest>) -> Option<plan_request::Step> {
    requests.message().await.ok().flatten()?.step
}

fn respond(responses: &Responses, step: Result<plan_response::Step, Status>) {
    // The channel has room for all responses, so this fails only if the client has gone.
    let _ = responses.try_send(step.map(|step| PlanResponse { step: Some(step) }));
}

/// Fails unless `extra` bytes can be written to `dir` without taking space that the manager needs.
fn require_reserve(dir: &Path, extra: u64) -> Result<(), Status> {
    require_free(dir, RESERVE_BYTES.saturating_add(extra)).map_err(refused)
}

fn cannot_plan(cause: impl Display) -> String {
    format!("cannot make a plan: {cause}")
}

/// Returns the error of a plan that failed for a reason other than the state of the cluster.
pub(crate) fn failed(cause: impl Display) -> Status {
    Status::internal(cannot_plan(cause))
}

fn refused(cause: impl Display) -> Status {
    Status::failed_precondition(cannot_plan(cause))
}

fn stopping() -> Status {
    Status::unavailable(cannot_plan("the manager is stopping"))
}

fn cancelled() -> Status {
    Status::cancelled(cannot_plan("the client has cancelled it"))
}
