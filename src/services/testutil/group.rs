//! A raft group that a test controls.

use std::sync::Arc;

use ipnet::IpNet;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::identity::SecurityConfig;
use crate::raft::{Leadership, MemberView, RaftError};
use crate::services::members::{Group, ReadFrom};
use crate::storage::ProposeError;

/// Returns a voter. The one with raft ID 1 is the leader.
pub(crate) fn member(raft_id: u64, node_id: &str, reachable: bool) -> MemberView {
    MemberView {
        raft_id,
        node_id: node_id.into(),
        addr: format!("10.0.0.{raft_id}:2377"),
        leader: raft_id == 1,
        reachable,
        ..MemberView::default()
    }
}

/// Returns one voter per flag: nodes `n1`, `n2`, … with raft IDs 1, 2, ….
pub(crate) fn members(reachable: &[bool]) -> Vec<MemberView> {
    let members = reachable.iter().zip(1..);
    let members = members.map(|(reachable, id)| member(id, &format!("n{id}"), *reachable));
    members.collect()
}

/// A [`Group`] that records the operations on it.
pub(crate) struct FakeGroup {
    raft_id: u64,
    leadership: watch::Sender<Leadership>,
    /// `None` if this node is not a member.
    pub members: Mutex<Option<Vec<MemberView>>>,
    /// The result of `prepare_read`.
    pub read_from: Mutex<Result<ReadFrom, ProposeError>>,
    /// The arguments of each `set_force_demotion` call, in order.
    pub force_demotion_calls: Mutex<Vec<(String, bool)>>,
    /// The result of `verify`. `remove_member` waits for this lock.
    pub verification: tokio::sync::Mutex<Result<(), RaftError>>,
    operations: Mutex<Vec<String>>,
}

impl FakeGroup {
    /// Creates the view of member `raft_id`, which knows no members and no leader yet.
    pub(crate) fn new(raft_id: u64) -> Arc<FakeGroup> {
        Arc::new(FakeGroup {
            raft_id,
            leadership: watch::Sender::new(Leadership::Follower { leader: None }),
            members: Mutex::new(Some(Vec::new())),
            read_from: Mutex::new(Ok(ReadFrom::Leader)),
            force_demotion_calls: Mutex::default(),
            verification: tokio::sync::Mutex::new(Ok(())),
            operations: Mutex::default(),
        })
    }

    /// Creates the view of the first of [`members`].
    pub(crate) fn of(reachable: &[bool]) -> Arc<FakeGroup> {
        let group = FakeGroup::new(1);
        *group.members.lock() = Some(members(reachable));
        group
    }

    pub(crate) fn set_leader(&self, leader: Option<u64>) {
        self.leadership
            .send_replace(Leadership::Follower { leader });
    }

    pub(crate) fn become_leader(&self) {
        self.leadership.send_replace(Leadership::Leader { term: 3 });
    }

    /// Adds or replaces the member on node `n{raft_id}`.
    pub(crate) fn put_member(&self, raft_id: u64, addr: &str, reachable: bool) {
        let mut members = self.members.lock();
        let members = members.get_or_insert_default();
        members.retain(|known| known.raft_id != raft_id);
        members.push(MemberView {
            addr: addr.to_owned(),
            ..member(raft_id, &format!("n{raft_id}"), reachable)
        });
    }

    /// Returns the removals, divergence marks and leadership transfers so far.
    pub(crate) fn operations(&self) -> Vec<String> {
        self.operations.lock().clone()
    }
}

#[tonic::async_trait]
impl Group for FakeGroup {
    fn raft_id(&self) -> u64 {
        self.raft_id
    }

    fn leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.subscribe()
    }

    fn members(&self) -> Option<Vec<MemberView>> {
        self.members.lock().clone()
    }

    async fn prepare_read(&self) -> Result<ReadFrom, ProposeError> {
        self.read_from.lock().clone()
    }

    async fn host_subnets(&self, _security: &Arc<SecurityConfig>) -> Vec<IpNet> {
        Vec::new()
    }

    fn set_force_demotion(&self, node_id: &str, force: bool) {
        let mut calls = self.force_demotion_calls.lock();
        calls.push((node_id.to_owned(), force));
    }

    fn is_demotion_forced(&self, node_id: &str) -> bool {
        let calls = self.force_demotion_calls.lock();
        let last = calls.iter().rfind(|(id, _)| id == node_id);
        last.is_some_and(|(_, force)| *force)
    }

    async fn verify(&self) -> Result<(), RaftError> {
        self.verification.lock().await.clone()
    }

    async fn remove_member(&self, raft_id: u64) -> Result<(), RaftError> {
        let _verification = self.verification.lock().await;
        self.operations.lock().push(format!("remove {raft_id}"));
        if let Some(members) = &mut *self.members.lock() {
            members.retain(|member| member.raft_id != raft_id);
        }
        Ok(())
    }

    async fn mark_diverged(&self) -> bool {
        self.operations.lock().push("mark diverged".to_owned());
        true
    }

    async fn transfer_leadership(&self) -> Result<(), RaftError> {
        self.operations.lock().push("transfer".to_owned());
        Ok(())
    }
}
