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

use super::QuorumStatus;
use super::bootstrap::new_raft_id;
use crate::api::types::raft_membership_server::RaftMembership;
use crate::api::types::{JoinRequest, JoinResponse, LeaveRequest, LeaveResponse, RaftMember};
use crate::identity::tls::connect::connect_manager;
use crate::identity::{Caller, SecurityConfig};
use crate::raft::error::RaftError;
use crate::raft::handle;
use crate::raft::transport::handshake::{self, Capabilities};
use crate::raft::transport::server::{RaftRpc, plain};

/// Metadata of a refusal: the same request will be refused again.
pub const METADATA_NO_RETRY: &str = "swarm-no-retry";
/// Longest wait for a newcomer to answer.
const DIAL_BACK_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a member is looked for at the address that it is said to have left.
const TWIN_TIMEOUT: Duration = Duration::from_secs(1);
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

/// The raft ID that the newcomer goes on with; 0 if it has none, or less in its log than it may have acknowledged.
fn raft_id_to_keep(found: &Capabilities, before: &handle::Status) -> u64 {
    let member = before.members.iter();
    let mut member = member.filter(|member| member.raft_id == found.raft_id);
    match member.any(|member| member.promised_index > found.last_index) {
        true => 0,
        false => found.raft_id,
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

    /// The group as it will be with this node, which can be reached.
    fn with_newcomer(&self, node_id: &str) -> QuorumStatus {
        let status = self.member.status();
        let others = self.member.book();
        let others = others.members().filter(|member| member.node_id != node_id);
        let reachable = others.map(|other| {
            let seen = status.members.iter();
            let mut seen = seen.filter(|seen| seen.raft_id == other.raft_id);
            seen.any(|seen| seen.reachable)
        });
        QuorumStatus::of(reachable).with(true)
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

    /// Lets a node in, or brings what the group knows of it up to date; returns its raft ID.
    async fn admit(&self, node_id: &str, addr: &str, stored: u64) -> Result<u64, RaftError> {
        let known = self.known(node_id);
        if let Some(member) = known.iter().find(|member| member.raft_id == stored) {
            if member.addr != addr {
                let moved = RaftMember {
                    addr: addr.to_owned(),
                    ..member.clone()
                };
                self.member.update_member(moved).await?;
            }
            return Ok(stored);
        }
        for old in known {
            tracing::info!(
                node_id,
                raft_id = format!("{:x}", old.raft_id),
                "the node comes back without its raft data; its old raft ID is struck off"
            );
            match self.member.remove_member(old.raft_id).await {
                Ok(()) | Err(RaftError::IdRemoved | RaftError::IdNotFound) => {}
                Err(error) => return Err(error),
            }
        }
        let book = self.member.book();
        let raft_id = loop {
            let id = new_raft_id();
            if book.member(id).is_none() && !book.is_removed(id) {
                break id;
            }
        };
        self.member
            .add_member(RaftMember {
                raft_id,
                node_id: node_id.to_owned(),
                addr: addr.to_owned(),
                status: None,
            })
            .await?;
        Ok(raft_id)
    }
}

#[tonic::async_trait]
impl RaftMembership for RaftRpc {
    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<JoinResponse>, Status> {
        self.check_leads().map_err(refusal)?;
        let caller = Caller::of(&request)?;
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
        let stored = raft_id_to_keep(&found, &before);
        let after = self.with_newcomer(&caller.node_id);
        if !after.holds() {
            return Err(Status::failed_precondition(format!(
                "this manager would cost the group its quorum: {after}"
            )));
        }
        let raft_id = self
            .admit(&caller.node_id, &addr, stored)
            .await
            .map_err(refusal)?;
        tracing::info!(
            node_id = caller.node_id,
            addr,
            raft_id = format!("{raft_id:x}"),
            %after,
            "a manager is in the raft group"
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
