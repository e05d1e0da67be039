//! The part of a manager's status that describes the raft group and its members' faults.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use crate::api::admin::{CatchUp, Fault, MemberStatus, StatusResponse};
use crate::api::types::{Node, NodeRole};
use crate::api::{naming, pair, time};
use crate::raft::membership::start_mode::OpaquePeer;
use crate::raft::transport::handshake::{self, PeerDirectory};
use crate::raft::{Handle, MemberView, Status};
use crate::services::keys::autolock::autolock_enabled;
use crate::services::model::cluster::default_cluster;
use crate::storage::Store;
use crate::storage::dir::remedy::is_systemd_unit;

/// The sources of the raft group's status.
#[derive(Clone)]
pub(crate) struct Diagnostics {
    /// The time at which the member started. Opening its data, which may take long, came before.
    pub started: Instant,
    /// The local member.
    pub member: Handle,
    /// The local store, for the autolock setting and the members' nodes.
    pub store: Store,
    /// The handshake results of other managers.
    pub peers: Arc<PeerDirectory>,
    pub allow_engine_managers: bool,
    /// The state directory, which the recovery commands name.
    pub state_dir: PathBuf,
}

impl Diagnostics {
    /// Returns a status in which only the fields about the raft group are set.
    pub(crate) fn status(&self) -> StatusResponse {
        let raft = self.member.status();
        let leader = raft.members.iter().find(|member| member.leader);

        // A failed handshake with a member goes into that member's status. Of the other addresses,
        // only those with an untrusted certificate are reported.
        let mut opaque_peers = self.peers.opaque_peers();
        let members: Vec<_> = raft
            .members
            .iter()
            .map(|member| self.member_status(&raft, member, opaque_peers.remove(&member.addr)))
            .collect();
        opaque_peers.retain(|_, peer| *peer == OpaquePeer::Untrusted);

        let cluster = self.store.view(default_cluster).ok().flatten();
        StatusResponse {
            is_leader: raft.is_leader,
            leader_raft_id: raft.leader.unwrap_or_default(),
            leader_node_id: leader.map(|m| m.node_id.clone()).unwrap_or_default(),
            leader_addr: leader.map(|m| m.addr.clone()).unwrap_or_default(),
            raft_id: self.member.raft_id(),
            uptime_seconds: self.started.elapsed().as_secs(),
            term: raft.term,
            first_index: raft.first,
            last_index: raft.last,
            commit_index: raft.commit,
            log_repair: raft.log_repair.clone().unwrap_or_default(),
            slow_disk: raft.is_disk_slow,
            recent_elections: raft.recent_elections,
            slowest_recent_fsync_ms: raft.slowest_recent_write.as_micros().div_ceil(1000) as u64,
            epoch: self.peers.epoch().id,
            split_brain: self.peers.split_brain(),
            untrusted_addrs: opaque_peers.into_keys().collect(),
            autolock: cluster.is_some_and(|cluster| autolock_enabled(&cluster)),
            last_write_unix_s: self.peers.last_write_unix_s(),
            fenced: self.member.is_fenced(),
            state_dir: self.state_dir.display().to_string(),
            systemd_unit: is_systemd_unit(&self.state_dir),
            members,
            ..StatusResponse::default()
        }
    }

    /// Describes a member. `probe` is the result of a handshake with it that failed.
    fn member_status(
        &self,
        raft: &Status,
        member: &MemberView,
        probe: Option<OpaquePeer>,
    ) -> MemberStatus {
        // Other members report their capabilities in the handshake. This one's are built here.
        let capabilities = if member.raft_id == raft.raft_id {
            handshake::Capabilities {
                allows_engine_managers: self.allow_engine_managers,
                fault: raft.storage_error.clone().unwrap_or_default(),
                damaged_dir: raft.damaged_dir.clone(),
                ..handshake::local_capabilities(&member.node_id, 0, 0, self.member.tick())
            }
        } else {
            member.capabilities.as_deref().cloned().unwrap_or_default()
        };

        // The way in which the handshake failed tells why an unreachable member is not serving.
        let fault = match (member.reachable, probe) {
            (true, _) if member.faulty => Fault::Storage,
            (false, Some(OpaquePeer::Locked)) => Fault::Locked,
            (false, Some(OpaquePeer::DiskFull)) => Fault::DiskFull,
            (false, Some(OpaquePeer::Untrusted)) => Fault::Untrusted,
            _ => Fault::None,
        };

        // An unreadable node must not keep the status from reporting the corruption.
        let node = self.store.view(|tx| tx.get::<Node>(&member.node_id));
        let node = node.ok().flatten();
        // A pair goes by the name and ID of its Engine, unless that is a member too.
        let engine_id = node.as_deref().and_then(pair::engine_id);
        let engine = engine_id.and_then(|id| self.store.view(|tx| tx.get::<Node>(id)).ok()?);
        let host = engine.filter(|engine| pair::hidden_swarmd_id(engine).is_some());
        let host = host.or(node.clone());
        let name = host.as_deref().map(naming::node_display_name);

        // A member whose desired role is worker is waiting to be removed. The node's last update
        // approximates when that wait began.
        let demoted = node.filter(|node| node.spec().desired_role() == NodeRole::Worker);
        let demoted_at = demoted.and_then(|node| node.meta().updated_at);

        MemberStatus {
            raft_id: member.raft_id,
            node_id: member.node_id.clone(),
            host_id: host.map_or(member.node_id.clone(), |host| host.id.clone()),
            name: name.unwrap_or_else(|| member.node_id.clone()),
            addr: member.addr.clone(),
            leader: member.leader,
            reachable: member.reachable,
            stopped: member.stopped,
            stalled: member.stalled,
            diverged: member.diverged,
            match_index: member.match_index,
            learner: member.learner,
            catch_up: member.catch_up.map(|progress| CatchUp {
                applied_index: progress.applied,
                snapshot_bytes: progress.snapshot_bytes,
                installing: progress.installing,
                out_of_space: progress.out_of_space,
            }),
            version: capabilities.version,
            raft_tick_ms: capabilities.raft_tick_ms,
            engine: member.engine,
            allows_engine_managers: capabilities.allows_engine_managers,
            fault: fault.into(),
            storage_error: capabilities.fault,
            damaged: capabilities.damaged_dir.is_some(),
            damaged_dir: capabilities.damaged_dir,
            demotion_seconds: demoted_at.map(|at| time::now().seconds.saturating_sub(at.seconds)),
        }
    }
}
