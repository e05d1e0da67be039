//! The stubs for raft and for storage plugins. None of them reaches outside the process.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures::future::BoxFuture;
use ipnet::IpNet;
use tokio::sync::{mpsc, watch};

use crate::api::csi;
use crate::identity::SecurityConfig;
use crate::raft::{Leadership, MemberView, RaftError};
use crate::services::controllers::csi::controller::{
    CallError, Capabilities, Connector, Controller,
};
use crate::services::members::{Group, ReadFrom};
use crate::storage::store::proposal::HistoryError;
use crate::storage::{Position, Proposal, ProposeError, Proposer, Store};

/// The raft term of the copy. It has no log with which that could conflict.
pub(super) const RAFT_TERM: u64 = 1;

/// A proposer without a log. A store without any proposer would not give its objects the versions
/// and times on which the controllers depend.
pub(super) struct LocalProposer {
    /// The store limits the number of its pending proposals.
    proposals: mpsc::UnboundedSender<Proposal>,
    last_index: AtomicU64,
}

impl LocalProposer {
    /// Makes `store` a leader's, and returns its proposals. The caller must apply them in order.
    pub(super) fn attach(store: &Store) -> mpsc::UnboundedReceiver<Proposal> {
        let (proposals, receiver) = mpsc::unbounded_channel();
        store.set_proposer(Arc::new(LocalProposer {
            proposals,
            last_index: AtomicU64::new(store.applied()),
        }));
        store.begin_term(RAFT_TERM);
        receiver
    }
}

impl Proposer for LocalProposer {
    fn propose(&self, proposal: Proposal) -> Result<(), ProposeError> {
        self.last_index.fetch_add(1, Ordering::Relaxed);
        self.proposals
            .send(proposal)
            .map_err(|_| ProposeError::Stopped)
    }

    fn position(&self) -> Option<Position> {
        let last = self.last_index.load(Ordering::Relaxed);
        Some(Position {
            leader_term: Some(RAFT_TERM),
            commit: last,
            last,
            shortage: None,
        })
    }

    fn changes_between(&self, _from: u64, _to: u64) -> Result<Vec<(u64, Vec<u8>)>, HistoryError> {
        Err(HistoryError::Compacted)
    }
}

/// The raft group as it was when the copy was made, seen from its leader.
pub(super) struct FixedGroup {
    members: Vec<MemberView>,
    host_subnets: Vec<IpNet>,
    leadership: watch::Sender<Leadership>,
}

impl FixedGroup {
    pub(super) fn new(members: Vec<MemberView>, host_subnets: Vec<IpNet>) -> FixedGroup {
        FixedGroup {
            members,
            host_subnets,
            leadership: watch::Sender::new(Leadership::Leader { term: RAFT_TERM }),
        }
    }
}

#[tonic::async_trait]
impl Group for FixedGroup {
    fn raft_id(&self) -> u64 {
        let leader = self.members.iter().find(|member| member.leader);
        leader.map_or(0, |leader| leader.raft_id)
    }

    fn leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.subscribe()
    }

    fn members(&self) -> Option<Vec<MemberView>> {
        Some(self.members.clone())
    }

    async fn prepare_read(&self) -> Result<ReadFrom, ProposeError> {
        Ok(ReadFrom::Leader)
    }

    async fn host_subnets(&self, _security: &Arc<SecurityConfig>) -> Vec<IpNet> {
        self.host_subnets.clone()
    }

    fn set_force_demotion(&self, _node_id: &str, _force: bool) {}

    fn is_demotion_forced(&self, _node_id: &str) -> bool {
        false
    }

    async fn verify(&self) -> Result<(), RaftError> {
        Err(RaftError::NoRaftMember)
    }

    async fn remove_member(&self, _raft_id: u64) -> Result<(), RaftError> {
        Err(RaftError::NoRaftMember)
    }

    async fn mark_diverged(&self) -> bool {
        false
    }

    async fn transfer_leadership(&self) -> Result<(), RaftError> {
        Err(RaftError::NoRaftMember)
    }
}

/// A driver of cluster volumes for which every call succeeds at once.
pub(super) struct StubDriver;

impl Connector for StubDriver {
    fn connect(&self, _driver: &str) -> BoxFuture<'static, Result<Arc<dyn Controller>, CallError>> {
        let controller: Arc<dyn Controller> = Arc::new(StubDriver);
        Box::pin(async move { Ok(controller) })
    }
}

impl Controller for StubDriver {
    fn capabilities(&self) -> Capabilities {
        Capabilities {
            creates: true,
            attaches: true,
        }
    }

    fn create(
        &self,
        request: csi::CreateVolumeRequest,
    ) -> BoxFuture<'_, Result<csi::Volume, CallError>> {
        let volume = csi::Volume {
            volume_id: request.name,
            ..csi::Volume::default()
        };
        Box::pin(async move { Ok(volume) })
    }

    fn attach(
        &self,
        _request: csi::ControllerPublishVolumeRequest,
    ) -> BoxFuture<'_, Result<BTreeMap<String, String>, CallError>> {
        Box::pin(async { Ok(BTreeMap::new()) })
    }

    fn detach(
        &self,
        _request: csi::ControllerUnpublishVolumeRequest,
    ) -> BoxFuture<'_, Result<(), CallError>> {
        Box::pin(async { Ok(()) })
    }

    fn delete(&self, _request: csi::DeleteVolumeRequest) -> BoxFuture<'_, Result<(), CallError>> {
        Box::pin(async { Ok(()) })
    }
}
