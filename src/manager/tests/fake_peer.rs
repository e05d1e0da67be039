//! Another manager, whose responses a test chooses.

use std::future::ready;
use std::sync::Arc;

use futures::stream;
use parking_lot::{Mutex, MutexGuard};
use prost::Message;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::service::Routes;
use tonic::{Request, Response, Status};

use super::{EPOCH, Host, listen};
use crate::api::admin::CapabilitiesRequest;
use crate::api::roles::Role;
use crate::api::types::{
    GetNodeRequest, GetNodeResponse, GetUnlockKeyRequest, GetUnlockKeyResponse, JoinRequest,
    JoinResponse, ListNodesRequest, ListNodesResponse, ManagerStatus, Node, NodeRole, RaftMember,
};
use crate::identity::auth::authorize::Authorizer;
use crate::identity::testutil::TestNode;
use crate::raft::membership::epoch::Epoch;
use crate::raft::transport::handshake::{Capabilities, Hello, instance_id};
use crate::raft::transport::server::METADATA_NO_RETRY;
use crate::services::server::{serve, streaming};

/// The raft ID that a [`FakePeer`] reports unless it is told otherwise.
pub(super) const PEER_ID: u64 = 1;

/// The responses of a [`FakePeer`], and the requests to join that it has received.
pub(super) struct Script {
    pub capabilities: Result<Capabilities, Status>,
    /// Whether the cluster has removed the node of every caller.
    pub denies_callers: bool,
    pub members: Vec<RaftMember>,
    /// The desired role of the caller's node, or `None` if that node is unknown.
    pub desired_role: Option<NodeRole>,
    pub join: Result<JoinResponse, Status>,
    pub unlock_key: Vec<u8>,
    /// The handshake and the address of each request to join.
    pub joins: Vec<(Option<Hello>, String)>,
}

/// A server with a manager's certificate. It stops when it is dropped.
pub(super) struct FakePeer {
    pub addr: String,
    script: Arc<Mutex<Script>>,
    _node: TestNode,
    _stop: DropGuard,
}

impl FakePeer {
    /// Starts a [`leader`] in the cluster of `host`, which admits no manager yet.
    pub(super) async fn start(host: &Host) -> FakePeer {
        let script = Arc::new(Mutex::new(Script {
            capabilities: Ok(leader()),
            denies_callers: false,
            members: Vec::new(),
            desired_role: None,
            join: Err(Status::unavailable("busy")),
            unlock_key: Vec::new(),
            joins: Vec::new(),
        }));

        let node = host.authority().node("peer", Role::Manager);
        let shared = script.clone();
        let is_removed = move |_: &str| Ok(shared.lock().denies_callers);
        let authorizer = Authorizer::new(node.security.clone(), is_removed).with_epoch(EPOCH);

        let remote = listen().await;
        let addr = remote.local_addr().unwrap().to_string();
        let stop = CancellationToken::new();
        tokio::spawn(serve(
            remote,
            node.security.clone(),
            Arc::new(authorizer),
            None,
            routes(&script),
            None,
            stop.clone(),
        ));
        FakePeer {
            addr,
            script,
            _node: node,
            _stop: stop.drop_guard(),
        }
    }

    /// Starts a Docker Engine, which lacks the `Peer` service.
    pub(super) async fn engine(host: &Host) -> FakePeer {
        let engine = FakePeer::start(host).await;
        engine.script().capabilities = Err(Status::unimplemented(""));
        engine
    }

    pub(super) fn script(&self) -> MutexGuard<'_, Script> {
        self.script.lock()
    }

    /// Has the peer report the capabilities of a [`leader`], with a change.
    pub(super) fn report(&self, change: impl FnOnce(&mut Capabilities)) {
        let mut capabilities = leader();
        change(&mut capabilities);
        self.script().capabilities = Ok(capabilities);
    }

    /// Has the peer admit every joiner under `raft_id`.
    pub(super) fn admit_as(&self, raft_id: u64) {
        self.script().join = Ok(JoinResponse {
            raft_id,
            ..JoinResponse::default()
        });
    }

    /// Has the peer refuse every joiner, and tell it not to try again.
    pub(super) fn refuse_permanently(&self) {
        let mut status = Status::already_exists("refused for good");
        status.metadata_mut().insert(METADATA_NO_RETRY, 1.into());
        self.script().join = Err(status);
    }

    /// Returns the peer's entry in a member list.
    pub(super) fn member(&self, raft_id: u64) -> RaftMember {
        RaftMember {
            raft_id,
            node_id: format!("peer{raft_id}"),
            addr: self.addr.clone(),
            status: None,
        }
    }
}

/// Returns the capabilities of a leader in another process.
fn leader() -> Capabilities {
    Capabilities {
        node_id: "peer".to_owned(),
        instance: instance_id().wrapping_add(1),
        epoch: Some(Epoch::new(EPOCH)),
        raft_id: PEER_ID,
        leader: PEER_ID,
        last_term: 1,
        last_index: 1,
        ..Capabilities::default()
    }
}

impl Script {
    fn capabilities(&mut self, _: Request<CapabilitiesRequest>) -> Result<Capabilities, Status> {
        self.capabilities.clone()
    }

    fn list_nodes(&mut self, _: Request<ListNodesRequest>) -> Result<ListNodesResponse, Status> {
        let nodes = self.members.iter().map(|member| Node {
            id: member.node_id.clone(),
            manager_status: Some(ManagerStatus {
                raft_id: member.raft_id,
                addr: member.addr.clone(),
                ..ManagerStatus::default()
            }),
            ..Node::default()
        });
        Ok(ListNodesResponse {
            nodes: nodes.collect(),
        })
    }

    fn get_node(&mut self, _: Request<GetNodeRequest>) -> Result<GetNodeResponse, Status> {
        let role = self.desired_role.ok_or_else(|| Status::not_found("node"))?;
        let mut node = Node::default();
        node.spec.get_or_insert_default().set_desired_role(role);
        Ok(GetNodeResponse { node: Some(node) })
    }

    fn join(&mut self, request: Request<JoinRequest>) -> Result<JoinResponse, Status> {
        let hello = Hello::from_request(&request)?;
        self.joins.push((hello, request.into_inner().addr));
        self.join.clone()
    }

    fn get_unlock_key(
        &mut self,
        _: Request<GetUnlockKeyRequest>,
    ) -> Result<GetUnlockKeyResponse, Status> {
        Ok(GetUnlockKeyResponse {
            unlock_key: self.unlock_key.clone(),
            version: None,
        })
    }
}

fn routes(script: &Arc<Mutex<Script>>) -> Routes {
    let swarmkit = |method: &str| format!("/docker.swarmkit.v1.{method}");
    let capabilities = "/swarmmanager.v1.Peer/Capabilities";

    let routes = unary(
        Routes::default(),
        script,
        capabilities,
        Script::capabilities,
    );
    let routes = unary(
        routes,
        script,
        &swarmkit("Control/ListNodes"),
        Script::list_nodes,
    );
    let routes = unary(
        routes,
        script,
        &swarmkit("Control/GetNode"),
        Script::get_node,
    );
    let routes = unary(
        routes,
        script,
        &swarmkit("RaftMembership/Join"),
        Script::join,
    );
    unary(
        routes,
        script,
        &swarmkit("CA/GetUnlockKey"),
        Script::get_unlock_key,
    )
}

/// Adds a unary method. On the wire, its response is a stream of one message.
fn unary<In: Message + Default + 'static, Out: Message + 'static>(
    routes: Routes,
    script: &Arc<Mutex<Script>>,
    path: &str,
    respond: fn(&mut Script, Request<In>) -> Result<Out, Status>,
) -> Routes {
    let service = (script.clone(), respond);
    streaming::route(routes, path, service, |(script, respond), request| {
        let message = respond(&mut script.lock(), request);
        ready(message.map(|message| Response::new(stream::iter([Ok::<_, Status>(message)]))))
    })
}
