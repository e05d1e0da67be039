//! `RaftMembership`: who comes into the group and who goes, on its leader.
//!
//! A newcomer is dialled before it is admitted, because a member that nobody can reach only weakens the group.
//! Who is asking comes from the certificate, never from the request. The newcomer tells what it has on its disk
//! ([`handshake`]). A manager that has lost raft data gets another raft ID: with its old one and less than it
//! once acknowledged it could break promises that its votes were part of.
//!
//! A Docker Engine cannot be told apart by its certificate, but it has nothing to tell. It is
//! refused: its clock runs ten times slower than ours, so it would see its leader deposed again and again. So is a copy of a member that is alive, which would take its place.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use tonic::metadata::MetadataValue;
use tonic::{Request, Response, Status};

use super::Members;
use super::bootstrap::new_raft_id;
use crate::api::types::raft_membership_server::RaftMembership;
use crate::api::types::{JoinRequest, JoinResponse, LeaveRequest, LeaveResponse, RaftMember};
use crate::identity::tls::connect::connect_manager;
use crate::identity::{Caller, SecurityConfig};
use crate::raft::convert::ChangeKind;
use crate::raft::error::RaftError;
use crate::raft::handle::MemberView;
use crate::raft::transport::handshake::{self, Capabilities};
use crate::raft::transport::server::{RaftRpc, plain};

/// Metadata of a refusal: the same request will be refused again.
pub const METADATA_NO_RETRY: &str = "swarm-no-retry";
/// Longest wait for a newcomer to answer.
const DIAL_BACK_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a member is looked for at the address that it is said to have left.
const TWIN_TIMEOUT: Duration = Duration::from_secs(1);
/// The feature level that introduced learners.
const LEARNER_FEATURE_LEVEL: u32 = 2;
/// How the refusal of a newcomer begins that cannot be reached; Docker's users know it.
const UNREACHABLE: &str =
    "could not connect to prospective new cluster member using its advertised address";

/// Finds out about the manager at an address.
pub trait DialBack: Send + Sync + 'static {
    /// What it says of itself, if it can be reached and its raft member serves; nothing from a manager that is
    /// not one of ours.
    fn ask(&self, addr: String) -> BoxFuture<'_, Result<Option<Capabilities>, Status>>;
}

/// With this manager's certificate.
pub struct SecureDialBack(pub Arc<SecurityConfig>);

impl DialBack for SecureDialBack {
    fn ask(&self, addr: String) -> BoxFuture<'_, Result<Option<Capabilities>, Status>> {
        Box::pin(async move {
            let asking = async {
                let channel = connect_manager(&self.0, &addr).await;
                let channel = channel.map_err(|error| Status::unavailable(error.to_string()))?;
                match handshake::serves(channel.clone()).await? {
                    true => handshake::ask(channel).await,
                    false => Err(Status::unknown(handshake::NOT_SERVING)),
                }
            };
            tokio::time::timeout(DIAL_BACK_TIMEOUT, asking)
                .await
                .unwrap_or_else(|_| Err(Status::deadline_exceeded("no answer in 5 s")))
        })
    }
}

fn refusal(error: RaftError) -> Status {
    Status::failed_precondition(error.to_string())
}

/// A refusal that asking again does not change.
fn final_refusal(text: String) -> Status {
    let mut status = Status::failed_precondition(text);
    let yes = MetadataValue::from_static("yes");
    status.metadata_mut().insert(METADATA_NO_RETRY, yes);
    status
}

/// The address that a newcomer is reached at: what it asks for, with its own IP in place of an unspecified
/// one.
fn joiner_address(wanted: &str, caller: Option<SocketAddr>) -> Result<String, Status> {
    let invalid =
        || Status::invalid_argument(format!("invalid address {wanted} in raft join request"));
    let (host, port) = wanted.rsplit_once(':').ok_or_else(invalid)?;
    let port: u16 = port.parse().map_err(|_| invalid())?;
    let host = host.trim_start_matches('[').trim_end_matches(']');
    if host.is_empty() || port == 0 {
        return Err(invalid());
    }
    match (host.parse::<IpAddr>(), caller) {
        (Ok(ip), Some(caller)) if ip.is_unspecified() => {
            Ok(SocketAddr::new(caller.ip(), port).to_string())
        }
        (Ok(ip), None) if ip.is_unspecified() => Err(invalid()),
        _ => Ok(wanted.to_owned()),
    }
}

/// The configuration changes that admit a joiner.
#[derive(Debug, PartialEq)]
pub struct JoinPlan {
    /// The raft ID that the joiner must use.
    pub raft_id: u64,
    pub changes: Vec<(ChangeKind, RaftMember)>,
}

/// Plans the admission of a joiner whose log ends at `last_index`. `views` must have been taken
/// before that index was read. Repeating a completed join changes nothing.
///
/// The joiner gets `fresh_id` if it cannot keep its own: the ID is taken or removed, it belongs to a
/// log of another group, or its log lacks entries that it may have acknowledged.
pub fn plan_join(
    members: &Members,
    views: &[MemberView],
    joiner: RaftMember,
    last_index: u64,
    fresh_id: u64,
) -> JoinPlan {
    let raft_id = joiner.raft_id;
    let rolled_back = views
        .iter()
        .any(|view| view.raft_id == raft_id && view.promised_index > last_index);
    let raft_id = match members.member(raft_id) {
        Some(member) if member.node_id == joiner.node_id && !rolled_back => {
            let update = (member.addr != joiner.addr).then_some((ChangeKind::Update, joiner));
            return JoinPlan {
                raft_id,
                changes: Vec::from_iter(update),
            };
        }
        None if raft_id != 0 && last_index == 0 && !members.is_removed(raft_id) => raft_id,
        _ => fresh_id,
    };
    let mut changes: Vec<_> = members
        .members()
        .filter(|member| member.node_id == joiner.node_id)
        .map(|member| (ChangeKind::Remove, member.clone()))
        .collect();
    changes.push((ChangeKind::AddLearner, RaftMember { raft_id, ..joiner }));
    JoinPlan { raft_id, changes }
}

/// Fails if the joiner or another member runs a release that rejects learner entries.
fn check_learner_support(joiner: &Capabilities, views: &[MemberView]) -> Result<(), Status> {
    let peers = views.iter().filter(|view| view.node_id != joiner.node_id);
    let mut all = peers
        .filter_map(|view| view.about.as_deref())
        .chain([joiner]);
    match all.find(|manager| manager.feature_level < LEARNER_FEATURE_LEVEL) {
        Some(old) => Err(final_refusal(format!(
            "cannot add a manager: node {} runs version {}, which does not support learners; \
             upgrade it first",
            old.node_id, old.version
        ))),
        None => Ok(()),
    }
}

impl RaftRpc {
    /// Fails unless this member leads.
    fn check_leads(&self) -> Result<(), RaftError> {
        if !self.member.is_member() {
            return Err(RaftError::NoRaftMember);
        }
        match self.member.leadership().borrow().term() {
            Some(_) => Ok(()),
            None => Err(RaftError::LostLeadership),
        }
    }

    /// The members that are this node: one, or none.
    fn known(&self, node_id: &str) -> Vec<RaftMember> {
        let book = self.member.book();
        let known = book.members().filter(|member| member.node_id == node_id);
        known.cloned().collect()
    }

    /// What the newcomer at `addr` says of itself, if it may be a member.
    async fn examine(&self, node_id: &str, addr: &str) -> Result<Capabilities, Status> {
        let found = self.dial_back.ask(addr.to_owned()).await;
        let found = match found {
            Ok(Some(found)) if found.node_id != node_id => Err(Status::unavailable(format!(
                "node {} answers there",
                found.node_id
            ))),
            found => found,
        };
        let found = found.map_err(|status| {
            tracing::warn!(
                node_id,
                addr,
                error = status.message(),
                "a node is to be a manager but cannot be reached; it stays out until it can"
            );
            let text = format!("{UNREACHABLE}: {}", status.message());
            Status::new(status.code(), text)
        })?;
        let Some(found) = found else {
            return Err(final_refusal(
                "a Docker Engine cannot be a manager beside this product's managers: let it join as a \
                 worker, with a worker token"
                    .to_owned(),
            ));
        };
        let tick_ms = self.member.tick().as_millis();
        let known = self.known(node_id);
        if known.is_empty() && u128::from(found.raft_tick_ms) != tick_ms {
            return Err(final_refusal(format!(
                "the managers of this cluster have raft ticks of {tick_ms} ms, this node of {} ms: start it \
                 with --raft-tick {tick_ms}ms",
                found.raft_tick_ms
            )));
        }
        for old in known.iter().filter(|old| old.addr != addr) {
            self.check_gone(old, &found).await?;
        }
        Ok(found)
    }

    /// Fails if a member still runs at its address while another process speaks in its name.
    async fn check_gone(&self, old: &RaftMember, newcomer: &Capabilities) -> Result<(), Status> {
        let asking = self.dial_back.ask(old.addr.clone());
        match tokio::time::timeout(TWIN_TIMEOUT, asking).await {
            Ok(Ok(Some(other)))
                if other.node_id == old.node_id && other.instance != newcomer.instance =>
            {
                tracing::error!(
                    node_id = old.node_id,
                    addr = old.addr,
                    "another process runs with the identity of this manager; it is kept out"
                );
                Err(final_refusal(format!(
                    "node {} runs at {}: a copy of its state directory cannot take its place while it is \
                     alive. Start with an empty state directory and a join token",
                    old.node_id, old.addr
                )))
            }
            // Something of it hangs, but it is alive.
            Ok(Err(status)) if status.message() == handshake::NOT_SERVING => {
                Err(Status::unavailable(format!(
                    "node {} runs at {}, where {}: stop that process first",
                    old.node_id,
                    old.addr,
                    handshake::NOT_SERVING
                )))
            }
            _ => Ok(()),
        }
    }
}

#[tonic::async_trait]
impl RaftMembership for RaftRpc {
    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<JoinResponse>, Status> {
        self.check_leads().map_err(refusal)?;
        let caller = Caller::of(&request)?;
        self.check_epoch(&request)?;
        if !(self.is_known)(&caller.node_id) {
            return Err(final_refusal(format!(
                "the cluster has no node {}: it was removed. It can join as a new one, with an empty state directory and \
                 a join token",
                caller.node_id
            )));
        }
        let addr = joiner_address(&request.get_ref().addr, caller.remote_addr)?;
        let _alone = self.membership.lock().await;
        self.check_leads().map_err(refusal)?;
        // Before the newcomer is asked: what it has acknowledged by now is in its log.
        let before = self.member.status();
        let found = self.examine(&caller.node_id, &addr).await?;
        let joiner = RaftMember {
            raft_id: found.raft_id,
            node_id: caller.node_id.clone(),
            addr: addr.clone(),
            status: None,
        };
        let JoinPlan { raft_id, changes } = plan_join(
            &self.member.book(),
            &before.members,
            joiner,
            found.last_index,
            new_raft_id(),
        );
        if changes
            .iter()
            .any(|(kind, _)| *kind == ChangeKind::AddLearner)
        {
            check_learner_support(&found, &before.members)?;
        }
        for (kind, member) in changes {
            self.member.change(kind, member).await.map_err(refusal)?;
        }
        tracing::info!(
            node_id = caller.node_id,
            addr,
            raft_id = format!("{raft_id:x}"),
            "admitted manager"
        );
        Ok(Response::new(JoinResponse {
            raft_id,
            members: self.member.book().members().cloned().collect(),
            ..Default::default()
        }))
    }

    async fn leave(
        &self,
        request: Request<LeaveRequest>,
    ) -> Result<Response<LeaveResponse>, Status> {
        let by = Caller::of(&request).map(|caller| caller.node_id);
        let Some(node) = request.into_inner().node else {
            return Err(Status::invalid_argument("no node information provided"));
        };
        self.check_leads().map_err(plain)?;
        let _alone = self.membership.lock().await;
        tracing::info!(
            by = by.unwrap_or_default(),
            raft_id = format!("{:x}", node.raft_id),
            "a manager is to leave the raft group"
        );
        self.member
            .remove_member(node.raft_id)
            .await
            .map_err(plain)?;
        Ok(Response::new(LeaveResponse {}))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_of_newcomers() {
        let caller: Option<SocketAddr> = Some("192.0.2.7:4000".parse().unwrap());
        let ok = |wanted: &str| joiner_address(wanted, caller).unwrap();
        assert_eq!(ok("0.0.0.0:4242"), "192.0.2.7:4242");
        assert_eq!(ok("[::]:4242"), "192.0.2.7:4242");
        assert_eq!(ok("10.0.0.1:2377"), "10.0.0.1:2377");
        assert_eq!(ok("[fd00::1]:2377"), "[fd00::1]:2377");
        assert_eq!(ok("manager.example:1"), "manager.example:1");
        for bad in ["bad", "", ":2377", "host:", "host:0", "host:99999"] {
            let refused = joiner_address(bad, caller).unwrap_err();
            assert_eq!(refused.code(), tonic::Code::InvalidArgument, "{bad}");
        }
        assert!(joiner_address("0.0.0.0:1", None).is_err());
    }
}
