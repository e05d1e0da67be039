//! Answers to members that this one has not read of yet, or not of their new address.
//!
//! A member that was away may hear from one that came or moved meanwhile, and which may lead: without its answer the
//! leader would never send it the entries that tell who and where it is. Its address is asked of the other members, and kept until the configuration names it.

use std::sync::Arc;
use std::time::Duration;

use tonic::transport::Channel;

use super::{Shared, peer};
use crate::api::raftpb;
use crate::api::types::ResolveAddressRequest;
use crate::api::types::raft_client::RaftClient;
use crate::identity::tls::connect::connect_manager;

/// Longest wait for one member's answer.
const ASK_TIMEOUT: Duration = Duration::from_secs(2);
/// Pause after an attempt: messages come several times a second.
const PAUSE: Duration = Duration::from_millis(500);

/// Finds out where a member is, among members at these addresses, and sends it this message. At the address that it
/// has `left` it cannot be reached. One at a time is looked for; meanwhile other messages are dropped, as the protocol
/// allows.
pub fn find(
    shared: &Arc<Shared>,
    others: Vec<String>,
    to: u64,
    left: Option<String>,
    message: raftpb::Message,
) {
    let Ok(permit) = shared.finding.clone().try_acquire_owned() else {
        return;
    };
    let shared = shared.clone();
    shared.runtime.clone().spawn(async move {
        let _permit = permit;
        let id = format!("{to:x}");
        match resolve(&shared, others, to, left.as_deref()).await {
            Some(addr) => {
                match left {
                    Some(_) => tracing::info!(
                        raft_id = id,
                        addr,
                        "found a manager that has moved meanwhile"
                    ),
                    None => tracing::info!(
                        raft_id = id,
                        addr,
                        "found a manager that has come meanwhile"
                    ),
                }
                if let Ok(channel) = connect_manager(&shared.security, &addr).await {
                    let delivered = peer::within(peer::deliver(channel, message));
                    if let Err(status) = delivered.await {
                        tracing::debug!(raft_id = id, error = status.message(), "not delivered");
                    }
                }
                *shared.found.lock() = Some((to, addr));
            }
            None => tracing::debug!(
                raft_id = id,
                "nobody knows where the sender of a raft message is"
            ),
        }
        tokio::time::sleep(PAUSE).await;
    });
}

async fn resolve(
    shared: &Shared,
    others: Vec<String>,
    raft_id: u64,
    left: Option<&str>,
) -> Option<String> {
    for other in others {
        let asking = async {
            let channel = connect_manager(&shared.security, &other).await.ok()?;
            ask(channel, raft_id).await
        };
        if let Ok(Some(addr)) = tokio::time::timeout(ASK_TIMEOUT, asking).await
            && left != Some(addr.as_str())
        {
            return Some(addr);
        }
    }
    None
}

async fn ask(channel: Channel, raft_id: u64) -> Option<String> {
    let request = ResolveAddressRequest { raft_id };
    let answer = RaftClient::new(channel).resolve_address(request).await;
    let addr = answer.ok()?.into_inner().addr;
    (!addr.is_empty()).then_some(addr)
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::api::raftpb::MessageType;
    use crate::api::roles::Role;
    use crate::api::types::RaftMember;
    use crate::identity::testutil::TestCluster;
    use crate::raft::transport::testutil::Fellow;
    use crate::raft::transport::{Outbox as _, Transport};
    use crate::storage::testutil::TestStore;

    // A leader that gets no answers sends nothing but heartbeats, so its new address never came.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_leader_that_has_moved_gets_its_answers() {
        let cluster = TestCluster::new();
        let node = |id: &str| cluster.node(id, Role::Manager).security;
        let stop = CancellationToken::new();
        let (messages, mut received) = mpsc::unbounded_channel();
        let fellow = |knows: &str| Fellow {
            messages: messages.clone(),
            knows: knows.to_owned(),
        };
        let (leader, _) = fellow("").serve(node("two"), &stop).await;
        let (third, _) = fellow(&leader).serve(node("three"), &stop).await;
        let member = |raft_id: u64, addr: &str| RaftMember {
            raft_id,
            addr: addr.to_owned(),
            ..Default::default()
        };
        // Nobody listens where the leader was.
        let known = [member(2, "127.0.0.1:1"), member(3, &third)];
        let store = TestStore::new();
        let (mut transport, _attach) = Transport::new(1, node("one"), store.store(), &known);
        let answer = raftpb::Message {
            r#type: Some(MessageType::MsgHeartbeatResp as i32),
            from: Some(1),
            to: Some(2),
            ..Default::default()
        };
        // As often as the leader asks.
        let answering = async {
            while transport.peers[&2].addr() != leader {
                transport.send(vec![answer.clone()]);
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        let answering = tokio::time::timeout(Duration::from_secs(10), answering);
        answering.await.expect("it is found");
        assert_eq!(received.recv().await, Some(answer));
        stop.cancel();
    }
}
