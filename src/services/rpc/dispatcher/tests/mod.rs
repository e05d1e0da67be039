//! Tests of the dispatcher's RPCs over a real store, mostly in virtual time.

mod assignments;
mod copies;
mod hostile;
mod hosts;
mod local_path;
mod nodes;
mod outages;
mod sessions;
mod status;
mod volumes;
mod wire;

use std::sync::Arc;
use std::time::Duration;

use futures::{FutureExt as _, StreamExt as _};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Request, Status};

use super::feed::Feed;
use super::*;
use crate::api::types::dispatcher_server::Dispatcher as DispatcherApi;
use crate::api::types::node_status::State as NodeState;
use crate::api::types::update_task_status_request::TaskStatusUpdate;
use crate::api::types::{
    AssignmentsMessage, AssignmentsRequest, Cluster, ClusterSpec, DispatcherConfig,
    HeartbeatRequest, Node, NodeDescription, NodeStatus, Peer, RootCa, SessionMessage,
    SessionRequest, Task, TaskState, TaskStatus, UpdateTaskStatusRequest,
};
use crate::identity::Caller;
use crate::services::controllers::network_keys::ensure_network_keys;
use crate::storage::testutil::TestStore;
use crate::storage::{StoreError, StoreObject};

const CLUSTER: &str = "c1";
const LEADER: &str = "m1";

impl Dispatcher {
    /// Returns a node's session state.
    fn node_report(&self, node_id: &str) -> Option<registry::tests::NodeReport> {
        let active = self.active.load_full()?;
        active.registry.lock().report(node_id, Instant::now())
    }
}

fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// Returns settings without a registration rate limit.
fn without_rate_limit() -> Settings {
    Settings {
        rate_limit_period: Duration::ZERO,
        ..Default::default()
    }
}

fn manager(node_id: &str, addr: &str) -> WeightedPeer {
    WeightedPeer {
        peer: Some(Peer {
            node_id: node_id.to_owned(),
            addr: addr.to_owned(),
        }),
        weight: MANAGER_WEIGHT,
    }
}

fn cluster() -> Cluster {
    let mut cluster = Cluster {
        id: CLUSTER.to_owned(),
        spec: Some(ClusterSpec::default()),
        root_ca: Some(RootCa {
            ca_cert: b"the root".to_vec(),
            ..Default::default()
        }),
        ..Default::default()
    };
    ensure_network_keys(&mut cluster);
    cluster
}

fn node(id: &str, state: NodeState) -> Node {
    Node {
        id: id.to_owned(),
        status: Some(NodeStatus {
            state: state as i32,
            ..Default::default()
        }),
        ..Default::default()
    }
}

fn task(id: &str, node_id: &str, state: TaskState) -> Task {
    Task {
        id: id.to_owned(),
        node_id: node_id.to_owned(),
        service_id: "s1".to_owned(),
        slot: 1,
        desired_state: TaskState::Running as i32,
        status: Some(TaskStatus {
            state: state as i32,
            ..Default::default()
        }),
        ..Default::default()
    }
}

fn description_of(hostname: &str) -> Option<NodeDescription> {
    Some(NodeDescription {
        hostname: hostname.to_owned(),
        ..Default::default()
    })
}

/// Returns a request from a node at `10.0.0.7`.
fn request_from<T>(node_id: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.extensions_mut().insert(Caller {
        node_id: node_id.to_owned(),
        organization: CLUSTER.to_owned(),
        role: None,
        remote_addr: Some("10.0.0.7:40000".parse().unwrap()),
        forwarded_by: None,
        local: false,
    });
    request
}

#[track_caller]
fn assert_status<T>(result: Result<T, Status>, code: Code, text: &str) {
    let status = result.map(|_| ()).unwrap_err();
    assert_eq!((status.code(), status.message()), (code, text));
}

struct RunningTerm {
    cancel: CancellationToken,
    task: JoinHandle<anyhow::Result<()>>,
}

/// A store and a dispatcher.
struct Harness {
    store: TestStore,
    dispatcher: Dispatcher,
    managers: watch::Sender<Vec<WeightedPeer>>,
    running_term: Option<RunningTerm>,
}

impl Harness {
    /// Creates the cluster and nodes without starting a leadership term.
    async fn new(settings: Settings, nodes: &[(&str, NodeState)]) -> Harness {
        Harness::with_store(TestStore::new(), settings, nodes).await
    }

    async fn with_store(
        store: TestStore,
        settings: Settings,
        nodes: &[(&str, NodeState)],
    ) -> Harness {
        let managers = watch::Sender::new(vec![manager(LEADER, "10.0.0.1:2377")]);
        let harness = Harness {
            dispatcher: Dispatcher::new(settings, managers.subscribe()),
            store,
            managers,
            running_term: None,
        };
        harness.create(cluster()).await;
        for (id, state) in nodes {
            harness.create(node(id, *state)).await;
        }
        harness
    }

    /// Creates the cluster and nodes and starts a leadership term.
    async fn leading(settings: Settings, nodes: &[(&str, NodeState)]) -> Harness {
        let mut harness = Harness::new(settings, nodes).await;
        harness.lead().await;
        harness
    }

    /// Starts a leadership term. The receiver completes once the dispatcher accepts calls.
    fn start_term(&self) -> (RunningTerm, oneshot::Receiver<()>) {
        let cancel = CancellationToken::new();
        let term = Term {
            raft_term: 1,
            store: self.store.store(),
            cluster_id: CLUSTER.to_owned(),
            node_id: LEADER.to_owned(),
            cancel: cancel.clone(),
        };
        let (ready, loaded) = oneshot::channel();
        let task = tokio::spawn(
            self.dispatcher
                .run(term, Ready(ready), &mut Default::default()),
        );
        (RunningTerm { cancel, task }, loaded)
    }

    /// Starts a leadership term and waits until the dispatcher is ready.
    async fn lead(&mut self) {
        let (running_term, loaded) = self.start_term();
        loaded.await.unwrap();
        self.running_term = Some(running_term);
    }

    async fn step_down(&mut self) {
        let running_term = self.running_term.take().unwrap();
        running_term.cancel.cancel();
        running_term.task.await.unwrap().unwrap();
    }

    async fn create<T: StoreObject>(&self, object: T) -> Arc<T> {
        let created = self.store.update(|tx| tx.create(object)).await;
        created.unwrap_or_else(|error: StoreError| panic!("{error}"))
    }

    /// Changes a stored object.
    async fn change<T: StoreObject>(&self, id: &str, change: impl FnOnce(&mut T) + Send) {
        let changed = self.store.update(|tx| {
            let mut object = T::clone(&*tx.get::<T>(id)?.unwrap());
            change(&mut object);
            tx.overwrite(object)
        });
        changed
            .await
            .unwrap_or_else(|error: StoreError| panic!("{error}"));
    }

    async fn delete<T: StoreObject>(&self, id: &str) {
        let deleted = self.store.update(|tx| tx.delete::<T>(id)).await;
        deleted.unwrap_or_else(|error: StoreError| panic!("{error}"));
    }

    fn get<T: StoreObject>(&self, id: &str) -> Arc<T> {
        self.store.view(|tx| tx.get::<T>(id)).unwrap().unwrap()
    }

    fn node_status(&self, id: &str) -> (NodeState, String) {
        let status = self.get::<Node>(id).status.clone().unwrap();
        (status.state(), status.message)
    }

    fn task_state(&self, id: &str) -> TaskState {
        self.get::<Task>(id).status.as_ref().unwrap().state()
    }

    /// Returns the number of raft log entries that the store has written.
    fn log_entry_count(&self) -> usize {
        self.store.proposer().history().len()
    }

    async fn session(
        &self,
        node_id: &str,
        session_id: &str,
        description: Option<NodeDescription>,
    ) -> Result<Feed<SessionMessage>, Status> {
        let request = SessionRequest {
            description,
            session_id: session_id.to_owned(),
        };
        let response = self
            .dispatcher
            .session(request_from(node_id, request))
            .await?;
        Ok(response.into_inner())
    }

    /// Registers a node. Returns the session ID and the stream, after its first message.
    async fn register(&self, node_id: &str) -> (String, Feed<SessionMessage>) {
        let mut feed = self.session(node_id, "", None).await.unwrap();
        let first = next(&mut feed).await;
        (first.session_id, feed)
    }

    async fn heartbeat(&self, node_id: &str, session_id: &str) -> Result<Duration, Status> {
        let request = HeartbeatRequest {
            session_id: session_id.to_owned(),
        };
        let response = self
            .dispatcher
            .heartbeat(request_from(node_id, request))
            .await?;
        let period = response.into_inner().period;
        Ok(crate::api::time::to_std_or_zero(period.as_ref()))
    }

    async fn assignments(
        &self,
        node_id: &str,
        session_id: &str,
    ) -> Result<Feed<AssignmentsMessage>, Status> {
        let request = AssignmentsRequest {
            session_id: session_id.to_owned(),
        };
        let response = self
            .dispatcher
            .assignments(request_from(node_id, request))
            .await?;
        Ok(response.into_inner())
    }

    /// Reports task statuses as the agent of `node_id`.
    async fn report(
        &self,
        node_id: &str,
        session_id: &str,
        updates: Vec<TaskStatusUpdate>,
    ) -> Result<(), Status> {
        let request = UpdateTaskStatusRequest {
            session_id: session_id.to_owned(),
            updates,
        };
        let response = self
            .dispatcher
            .update_task_status(request_from(node_id, request));
        response.await.map(drop)
    }
}

fn update(task_id: &str, state: TaskState) -> TaskStatusUpdate {
    TaskStatusUpdate {
        task_id: task_id.to_owned(),
        status: Some(TaskStatus {
            state: state as i32,
            message: "reported".to_owned(),
            ..Default::default()
        }),
    }
}

/// Returns the next message. Panics if the stream ends.
async fn next<T>(feed: &mut Feed<T>) -> T {
    let message = tokio::time::timeout(seconds(60), feed.next()).await;
    message
        .expect("timed out")
        .expect("the stream ended")
        .expect("the stream failed")
}

/// Returns whether the stream yields nothing for `time`.
async fn is_idle<T>(feed: &mut Feed<T>, time: Duration) -> bool {
    tokio::time::timeout(time, feed.next()).await.is_err()
}

/// Returns the remaining messages and the final error.
async fn read_to_end<T>(feed: &mut Feed<T>) -> (Vec<T>, Status) {
    let mut messages = Vec::new();
    loop {
        let item = tokio::time::timeout(seconds(1), feed.next()).await;
        match item.expect("the stream did not end") {
            Some(Ok(message)) => messages.push(message),
            Some(Err(status)) => {
                assert!(feed.next().now_or_never().flatten().is_none());
                return (messages, status);
            }
            None => panic!("the stream ended without a reason"),
        }
    }
}
