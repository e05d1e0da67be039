//! The order in which promoted Engines join the raft group.
//!
//! An Engine dials the address through which it first joined the cluster ([`pair::join_addr`]) as
//! soon as it has a manager certificate. That address usually belongs to another Engine that was
//! promoted in the same transaction. If nothing responds there yet, the joining Engine restarts its
//! swarm node. Under autolock that Engine then has to be unlocked, which interrupts its overlay
//! networks. The leader therefore delays the certificate until the other Engine is in the group.
//! It also waits until the `swarmd` on the Engine's own host has freed the Engine's port.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::Request;
use axum::middleware::{self, Next};
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::service::Routes;

use crate::api::pair::{self, ENGINE_PORT};
use crate::api::types::{Node, NodeRole};
use crate::identity::Caller;
use crate::identity::tls::connect::claimed_subject;
use crate::raft::{Handle, MemberView};
use crate::services::members::Group;
use crate::storage::Store;

/// The call that delivers a certificate. Engines repeat it until it succeeds.
const CERTIFICATE_PATH: &str = "/docker.swarmkit.v1.NodeCA/NodeCertificateStatus";
/// Bounds the wait for an Engine that never joins, as when two Engines wait for each other.
const DELAY_MAX: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Well below the 5 s after which an Engine repeats its call.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// The time at which each node was first delayed. Kept across calls, because Engines retry.
#[derive(Default)]
struct Delays(Mutex<HashMap<String, Instant>>);

impl Delays {
    /// Records the result of [`is_blocked`] for a node. Returns true if the node is blocked and has
    /// been for less than [`DELAY_MAX`].
    fn must_wait(&self, node_id: &str, is_blocked: bool) -> bool {
        let mut starts = self.0.lock();
        if !is_blocked {
            starts.remove(node_id);
            return false;
        }
        let start = starts.entry(node_id.to_owned()).or_insert(Instant::now());
        start.elapsed() < DELAY_MAX
    }
}

/// Makes the CA in `routes` withhold an Engine's manager certificate until the Engine can join.
pub(super) fn delay_certificates(routes: Routes, store: Store, raft: Handle) -> Routes {
    let delays = Arc::new(Delays::default());
    let layer = middleware::from_fn(move |request: Request, next: Next| {
        let store = store.clone();
        let raft = raft.clone();
        let delays = delays.clone();

        let caller = request.extensions().get::<Caller>();
        let node_id = caller
            .filter(|_| request.uri().path() == CERTIFICATE_PATH)
            .map(|caller| caller.node_id.clone());
        async move {
            while let Some(id) = &node_id
                && delays.must_wait(id, is_blocked(&store, &raft, id).await)
            {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            next.run(request).await
        }
    });
    routes.into_axum_router().layer(layer).into()
}

/// Returns whether the promoted Engine `node_id` would dial another paired Engine that is not yet a
/// reachable member of the raft group, or would find its port taken.
async fn is_blocked(store: &Store, raft: &Handle, node_id: &str) -> bool {
    let get_node = |id: &str| store.view(|tx| tx.get::<Node>(id)).ok().flatten();
    let has_other_engine = |member: &MemberView| {
        get_node(&member.node_id)
            .is_some_and(|swarmd| pair::engine_id(&swarmd).is_some_and(|id| id != node_id))
    };

    if let Some(node) = get_node(node_id)
        && node.role() == NodeRole::Manager
        && let Some(members) = raft.members()
        && members.iter().all(|member| member.node_id != node_id)
    {
        if let Some(join_addr) = pair::join_addr(&node)
            && let Ok(mut resolved) = tokio::net::lookup_host(join_addr).await
            && resolved.any(|addr| hosts_awaiting_engine(addr, &members).any(has_other_engine))
        {
            return true;
        }

        let swarmd_id = pair::swarmd_id(&node);
        if let Some(swarmd) = members.iter().find(|it| Some(&*it.node_id) == swarmd_id) {
            return answers_on_engine_port(swarmd).await;
        }
    }
    false
}

/// Returns whether a `swarmd` that has another port also answers on that of its Engine.
async fn answers_on_engine_port(swarmd: &MemberView) -> bool {
    let addr = swarmd.addr.parse::<SocketAddr>().ok();
    let Some(addr) = addr.filter(|addr| addr.port() != ENGINE_PORT) else {
        return false;
    };
    let addr = SocketAddr::new(addr.ip(), ENGINE_PORT).to_string();
    let subject = tokio::time::timeout(PROBE_TIMEOUT, claimed_subject(&addr)).await;
    matches!(subject, Ok(Ok(subject)) if subject.node_id == swarmd.node_id)
}

/// Returns the members on the host of `addr` if an Engine manager may yet start at `addr`. That is
/// the case if `addr` has the Engines' port and no reachable member listens there.
fn hosts_awaiting_engine(
    addr: SocketAddr,
    members: &[MemberView],
) -> impl Iterator<Item = &MemberView> {
    let addr_of = |member: &MemberView| member.addr.parse::<SocketAddr>().ok();
    let responds = |member: &MemberView| member.reachable && addr_of(member) == Some(addr);
    let is_pending = addr.port() == ENGINE_PORT && !members.iter().any(responds);
    members.iter().filter(move |member| {
        is_pending && addr_of(member).is_some_and(|other| other.ip() == addr.ip())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn delay_is_bounded_per_node_and_promotion() {
        let delays = Delays::default();
        for _ in 0..2 {
            assert!(delays.must_wait("a", true));
            tokio::time::advance(DELAY_MAX / 2).await;
        }
        assert!(!delays.must_wait("a", true));
        assert!(delays.must_wait("b", true));
        // Once "a" is no longer blocked, its next promotion gets the full delay again.
        assert!(!delays.must_wait("a", false));
        assert!(delays.must_wait("a", true));
    }
}
