//! The order in which promoted Engines join the raft group.
//!
//! An Engine dials its [`pair::join_addr`] as soon as it has a manager certificate. That address
//! usually belongs to another Engine that was promoted in the same transaction. If nothing responds
//! there yet, the joining Engine restarts its swarm node. Under autolock that Engine then has to be
//! unlocked, which interrupts its overlay networks. The leader therefore delays the certificate.

use std::net::SocketAddr;
use std::time::Duration;

use axum::extract::Request;
use axum::middleware::{self, Next};
use tonic::Status;
use tonic::service::Routes;

use crate::api::pair::{self, ENGINE_PORT};
use crate::api::types::{Node, NodeRole};
use crate::identity::Caller;
use crate::raft::Handle;
use crate::services::members::Member;
use crate::services::server::proxy::Group;
use crate::storage::Store;

/// The call that delivers a certificate. Engines repeat it until it succeeds.
const CERTIFICATE_PATH: &str = "/docker.swarmkit.v1.NodeCA/NodeCertificateStatus";
const DELAY_MAX: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Makes the CA in `routes` withhold an Engine's manager certificate until the Engine can join.
pub(super) fn delay_certificates(routes: Routes, store: Store, member: Handle) -> Routes {
    let layer = middleware::from_fn(move |request: Request, next: Next| {
        let (store, member) = (store.clone(), member.clone());
        let caller = request.extensions().get::<Caller>();
        let caller = caller
            .filter(|_| request.uri().path() == CERTIFICATE_PATH)
            .cloned();
        async move {
            if let Some(caller) = caller {
                let wait = wait_until_joinable(&store, &member, &caller.node_id);
                if tokio::time::timeout(DELAY_MAX, wait).await.is_err() {
                    return Status::unavailable("no manager runs at this node's join address yet")
                        .into_http();
                }
            }
            next.run(request).await
        }
    });
    routes.into_axum_router().layer(layer).into()
}

async fn wait_until_joinable(store: &Store, member: &Handle, node_id: &str) {
    while let Ok(Some(node)) = store.view(|tx| tx.get::<Node>(node_id))
        && node.role() == NodeRole::Manager
        && let Some(members) = Group::members(member)
        && members.iter().all(|member| member.node_id != node_id)
        && let Some(join_addr) = pair::join_addr(&node)
        && let Ok(resolved) = tokio::net::lookup_host(join_addr).await.map(Vec::from_iter)
        && resolved
            .iter()
            .any(|addr| is_pending_engine(*addr, &members))
    {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns whether `addr` is the Engine port of a manager's host, and no member responds there yet.
fn is_pending_engine(addr: SocketAddr, members: &[Member]) -> bool {
    let addr_of = |member: &Member| member.addr.parse::<SocketAddr>().ok();
    addr.port() == ENGINE_PORT
        && members
            .iter()
            .filter_map(addr_of)
            .any(|other| other.ip() == addr.ip())
        && !members
            .iter()
            .any(|member| member.reachable && addr_of(member) == Some(addr))
}
