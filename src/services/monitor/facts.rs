//! The cluster state that `swarmctl doctor`, the Prometheus gauges and the status page report on.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::workload::WorkloadFacts;
use crate::api::admin::{
    ConsistencyReport, HostFacts, ManagerFacts, MemberStatus, NetworkUsage, NotifyStatus,
    StatusResponse, Validity,
};
use crate::raft::{QuorumStatus, contact};
use crate::services::rpc::admin::consistency::Comparison;

/// The state of the cluster as seen by one manager.
#[derive(Default)]
pub(super) struct Facts {
    pub local: Manager,
    /// The other managers that responded. Empty for `/metrics`, as Prometheus scrapes each manager.
    pub peers: Vec<Manager>,
    /// The nodes, services and tasks. Empty if the store is locked or unreadable.
    pub workload: Arc<WorkloadFacts>,
    /// The reason why the store is unreadable.
    pub store_error: Option<String>,
}

/// The state of one manager, converted from the [`ManagerFacts`] message.
#[derive(Default)]
pub(super) struct Manager {
    pub status: StatusResponse,
    /// The manager's clock, in Unix seconds.
    pub now: i64,
    pub disk_free_bytes: Option<u64>,
    pub disk_free_inodes: Option<u64>,
    pub node_certificate: Option<Validity>,
    pub root_certificate: Option<Validity>,
    /// Whether the root CA key is encrypted with a passphrase that this manager does not have.
    pub lacks_root_passphrase: bool,
    /// The reason why the root CA key cannot sign; empty if it can.
    pub root_key_fault: String,
    /// The address usage of each network, which only the leader knows.
    pub networks: Vec<NetworkUsage>,
    pub services_sharing_addresses: Vec<String>,
    pub host: HostFacts,
    /// The addresses of replaced hosts that have called, by node ID.
    pub old_hosts: BTreeMap<String, String>,
    /// The reason for each driver in use that its host lacks, by name.
    pub missing_plugins: BTreeMap<String, String>,
    /// `None` if it has no receiver of notifications.
    pub notify: Option<NotifyStatus>,
    /// The error of each monitoring port that cannot be bound, by the name of its setting.
    pub listen_errors: BTreeMap<String, String>,
}

impl From<ManagerFacts> for Manager {
    fn from(facts: ManagerFacts) -> Manager {
        Manager {
            status: facts.status.unwrap_or_default(),
            now: facts.unix_seconds,
            disk_free_bytes: facts.disk_free_bytes,
            disk_free_inodes: facts.disk_free_inodes,
            node_certificate: facts.node_certificate,
            root_certificate: facts.root_certificate,
            lacks_root_passphrase: facts.lacks_root_passphrase,
            root_key_fault: facts.root_key_fault,
            networks: facts.networks,
            services_sharing_addresses: facts.services_sharing_addresses,
            host: facts.host.unwrap_or_default(),
            old_hosts: facts.old_hosts,
            missing_plugins: facts.missing_plugins,
            notify: facts.notify,
            listen_errors: facts.listen_errors,
        }
    }
}

impl Manager {
    /// Returns whether pairing fails only because the Engine may still be starting. At boot, Docker
    /// and `swarmd` start in any order.
    pub(crate) fn awaits_engine(&self) -> bool {
        contact::has_just_started(&self.status)
            && !self.host.pairing_error.is_empty()
            && !self.has_pairing_remedy()
    }

    /// Returns whether pairing has failed, and names the commands with which the operator mends it.
    pub(crate) fn has_pairing_remedy(&self) -> bool {
        self.host.pairing_command.is_some() || self.host.missing_data_root.is_some()
    }

    /// Returns the seconds since the latest complete backup began.
    pub(crate) fn backup_age_secs(&self) -> Option<i64> {
        let last = self.status.backups.as_ref()?.last_unix_seconds;
        (last > 0).then(|| self.now.saturating_sub(last))
    }

    /// Returns the seconds since the oldest change that the latest backup lacks.
    pub(crate) fn unsaved_age_secs(&self) -> Option<i64> {
        let since = self.status.backups.as_ref()?.unsaved_since_unix_seconds;
        (since > 0).then(|| self.now.saturating_sub(since).max(0))
    }
}

impl From<StatusResponse> for Facts {
    fn from(status: StatusResponse) -> Facts {
        let mut facts = Facts::default();
        facts.local.status = status;
        facts
    }
}

impl Facts {
    pub(crate) fn managers(&self) -> impl Iterator<Item = &Manager> {
        std::iter::once(&self.local).chain(&self.peers)
    }

    pub(crate) fn manager(&self, node_id: &str) -> Option<&Manager> {
        self.managers()
            .find(|manager| manager.status.node_id == node_id)
    }

    /// Returns the manager that claims to lead, or the one with the highest term if several do.
    pub(crate) fn leader(&self) -> Option<&Manager> {
        self.managers()
            .filter(|manager| manager.status.is_leader)
            .max_by_key(|manager| manager.status.term)
    }

    /// Returns the leader's view of the raft group if it is known, or else the local one.
    pub(crate) fn raft_status(&self) -> &StatusResponse {
        &self.leader().unwrap_or(&self.local).status
    }

    /// Returns whether `manager` has just started, and is not yet in contact with its Engine and
    /// with all other managers, in both directions.
    pub(crate) fn is_starting(&self, manager: &Manager) -> bool {
        let status = &manager.status;
        let mut views = self.managers().flat_map(|other| &other.status.members);
        let is_missed = views.any(|view| view.raft_id == status.raft_id && !view.reachable);

        contact::is_starting(status)
            || (contact::has_just_started(status) && is_missed)
            || manager.awaits_engine()
    }

    /// Returns whether it is too early to call `member`, from the `status` of some manager,
    /// unreachable, because one of the two is starting or joining.
    pub(crate) fn is_contact_pending(
        &self,
        status: &StatusResponse,
        member: &MemberStatus,
    ) -> bool {
        let target = self.manager(&member.node_id);
        contact::is_awaited(status, member)
            || contact::is_joining(status)
            || target.is_some_and(|target| contact::has_just_started(&target.status))
    }

    /// Returns whether a leader has a quorum. If not, the store no longer follows the cluster.
    pub(crate) fn has_quorum(&self) -> bool {
        let raft = self.raft_status();
        raft.leader_raft_id != 0 && QuorumStatus::from(raft).has_quorum()
    }

    /// Returns the number of committed entries that `member`, from [`Facts::raft_status`], lacks.
    /// Returns `None` if no leader is known or the member has not responded to it yet.
    pub(crate) fn lag(&self, member: &MemberStatus) -> Option<u64> {
        let commit = self.leader()?.status.commit_index;
        (member.match_index > 0).then(|| commit.saturating_sub(member.match_index))
    }

    /// Returns the leader's last consistency check if it failed. The result is ignored once a
    /// checked member is removed, because replacing the diverged member is the remedy.
    pub(crate) fn failed_consistency_check(&self) -> Option<&ConsistencyReport> {
        let status = &self.leader()?.status;
        let is_member = |id| status.members.iter().any(|member| member.raft_id == id);
        status.consistency.as_ref().filter(|report| {
            report.outcome != Comparison::Same.name()
                && report.members.iter().all(|entry| is_member(entry.raft_id))
        })
    }

    /// Returns whether the state of the member `raft_id` differs from a majority's. The member's
    /// own mark outlasts the leader that ran the check. The leader's report also covers a member
    /// that is not marked, because it had a read error or could not store the mark.
    pub(crate) fn is_diverged(&self, raft_id: u64) -> bool {
        let is_marked = self
            .managers()
            .flat_map(|manager| &manager.status.members)
            .any(|member| member.raft_id == raft_id && member.diverged);
        let is_reported = self
            .failed_consistency_check()
            .into_iter()
            .flat_map(|report| &report.members)
            .any(|member| member.raft_id == raft_id && member.differs);
        is_marked || is_reported
    }

    /// Returns whether the managers are known to hold different states.
    pub(crate) fn states_differ(&self) -> bool {
        let members = &self.raft_status().members;
        self.failed_consistency_check().is_some()
            || members
                .iter()
                .any(|member| self.is_diverged(member.raft_id))
    }

    /// Returns the name of a manager, or `id` if it is not a member.
    pub(crate) fn node_name<'a>(&'a self, id: &'a str) -> &'a str {
        let mut members = self.raft_status().members.iter();
        let member = members.find(|member| member.node_id == id);
        member.map_or(id, |member| &member.name)
    }
}
