//! The choice of how a manager starts, as a pure function of its flags, its raft data and the
//! responses of its peers. `docs/design/membership.md` shows the same rules as a table.

use super::epoch::Epoch;
use crate::storage::log::LogPosition;

/// The recovery that the operator requested. A flag that has already been used counts as `None`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Request {
    /// An ordinary start.
    None,
    /// `--force-new-cluster`.
    ForceNewCluster,
    /// `--rejoin`.
    Rejoin,
}

/// The condition of the local raft data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RaftData {
    /// No committed entries. A raft ID may already be stored.
    Empty,
    /// The data cannot be opened, or belongs to another node or cluster.
    Corrupt,
    /// The data passed validation.
    Intact(LocalLog),
}

/// A summary of intact raft data.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LocalLog {
    /// The ID of the log's epoch.
    pub epoch: u64,
    /// The raft ID stored in the log.
    pub raft_id: u64,
    /// The last entry, committed or not.
    pub last: LogPosition,
    /// Whether this is the only member of its group.
    pub sole_member: bool,
    /// Whether the data was restored from a backup and has not been started since.
    pub restored: bool,
    /// Whether this manager advertises an address that is not in its member list.
    pub new_address: bool,
}

/// The response of a running manager to a probe.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct PeerReport {
    /// The address that was probed.
    pub addr: String,
    /// The peer's epoch. Only the ID is known if the peer denied the probe.
    pub epoch: Epoch,
    /// The peer's raft ID, or 0 if it denied the probe.
    pub raft_id: u64,
    /// The leader that the peer is in contact with.
    pub leader: Option<u64>,
    /// The peer's view of the probing manager.
    pub standing: Standing,
    /// The addresses at which the peer knows other members.
    pub peer_addrs: Vec<String>,
}

/// The standing of a manager with one of its peers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Standing {
    /// The peer knows of no removal.
    #[default]
    Accepted,
    /// The raft ID was removed from the group.
    MemberRemoved,
    /// The node was removed from the cluster, and its certificate is denied.
    NodeRemoved,
}

/// The inputs of [`choose`].
#[derive(Debug, Clone, Copy)]
pub struct StartFacts<'a> {
    /// The requested recovery.
    pub request: Request,
    /// The local raft data.
    pub data: RaftData,
    /// Whether this node created the cluster and knows no other manager.
    pub can_bootstrap: bool,
    /// Whether `--join-addr` was given.
    pub has_join_addr: bool,
    /// The peers that responded.
    pub peers: &'a [PeerReport],
}

/// The way a manager starts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StartMode {
    /// Create a group of one.
    Bootstrap,
    /// Join an existing group with an empty log.
    Join,
    /// Continue with the local data.
    Resume,
    /// Start a new epoch as its only member.
    Force {
        /// Set for a backup that is started at a new address beside its live cluster. No fork
        /// point is recorded, so members of that cluster never join the copy by themselves.
        detached: bool,
    },
    /// Join under a new raft ID and quarantine the local data.
    Rejoin {
        /// The manager to join through, or `None` for the configured ones.
        via: Option<String>,
    },
}

/// A contradiction between the flags, the raft data and the cluster.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StartError {
    /// `--force-new-cluster` without raft data.
    #[error(
        "nothing to recover: this manager has no raft data; restore a backup, or start without \
         --force-new-cluster"
    )]
    NothingToRecover,
    /// Unusable raft data without `--rejoin`.
    #[error("cannot use the raft data; start with --rejoin, or restore a backup")]
    Corrupt,
    /// A restored backup without a recovery flag.
    #[error(
        "this state directory was restored from a backup; start it once with --force-new-cluster, \
         or with --rejoin if the cluster is still running"
    )]
    Restored,
    /// `--force-new-cluster` although the manager at this address has a leader.
    #[error(
        "cannot force a new cluster (raft data unchanged): the manager at {0} has a leader; start \
         without the flag, or with --rejoin --join-addr {0} if the local data is restored or \
         outdated, or stop the other managers first"
    )]
    ClusterAlive(String),
    /// `--rejoin` without another manager.
    #[error(
        "cannot rejoin (raft data unchanged): this is the only manager of its group; restore a \
         backup with `swarm-db restore`, or name a manager to join with --join-addr"
    )]
    SoleMember,
    /// The manager at this address denies this node's certificate.
    #[error(
        "this node was removed from the cluster, according to the manager at {0} (raft data \
         unchanged); start it with --join-addr {0} and --join-token to join as a new node, or undo \
         the removal with `swarmctl node restore`"
    )]
    NodeRemoved(String),
    /// A process at this address uses the same raft ID, so both could vote in one term.
    #[error(
        "this manager already runs at {0}, and this state directory is a copy; to add a manager, \
         start with an empty state directory and a join token"
    )]
    Duplicate(String),
}

/// Chooses the start mode.
///
/// Intact data is replaced without `--rejoin` only if a successor epoch holds all of it and the
/// local epoch has no leader.
pub fn choose(facts: &StartFacts<'_>) -> Result<StartMode, StartError> {
    if let Some(peer) = removed_by(facts) {
        return Err(StartError::NodeRemoved(peer.addr.clone()));
    }
    match (facts.data, facts.request) {
        (RaftData::Empty, Request::None) if facts.can_bootstrap => Ok(StartMode::Bootstrap),
        (RaftData::Empty, Request::None | Request::Rejoin) => Ok(StartMode::Join),
        (RaftData::Empty, Request::ForceNewCluster) => Err(StartError::NothingToRecover),
        (RaftData::Corrupt, Request::Rejoin) => Ok(StartMode::Rejoin { via: None }),
        (RaftData::Corrupt, Request::None | Request::ForceNewCluster) => Err(StartError::Corrupt),
        (RaftData::Intact(log), Request::None) => resume(&log, facts.peers),
        (RaftData::Intact(log), Request::ForceNewCluster) => force(&log, facts.peers),
        (RaftData::Intact(log), Request::Rejoin) => rejoin(&log, facts),
    }
}

/// Returns a peer that reports this node's removal from the cluster.
///
/// A removal in another epoch does not stop an ordinary start. Neither does one that a peer with
/// a leader contradicts, because a removal can be undone and the reporting peer may lag.
fn removed_by<'a>(facts: &StartFacts<'a>) -> Option<&'a PeerReport> {
    let mut peers = facts
        .peers
        .iter()
        .filter(|peer| match (facts.data, facts.request) {
            (RaftData::Intact(log), Request::None) => peer.epoch.id == log.epoch,
            _ => true,
        });
    if peers.clone().any(|peer| peer.leader.is_some()) {
        return None;
    }
    peers.find(|peer| peer.standing == Standing::NodeRemoved)
}

fn resume(log: &LocalLog, peers: &[PeerReport]) -> Result<StartMode, StartError> {
    if log.restored {
        return Err(StartError::Restored);
    }
    if let Some(peer) = peers.iter().find(|peer| peer.raft_id == log.raft_id) {
        return Err(StartError::Duplicate(peer.addr.clone()));
    }
    if with_leader(log, peers).any(|peer| peer.epoch.id == log.epoch) {
        return Ok(StartMode::Resume);
    }
    let successor = with_leader(log, peers).find(|peer| peer.epoch.covers(log.epoch, log.last));
    Ok(match successor {
        Some(peer) => StartMode::Rejoin {
            via: Some(peer.addr.clone()),
        },
        None => StartMode::Resume,
    })
}

fn force(log: &LocalLog, peers: &[PeerReport]) -> Result<StartMode, StartError> {
    match with_leader(log, peers).next() {
        None => Ok(StartMode::Force { detached: false }),
        Some(_) if log.restored && log.new_address => Ok(StartMode::Force { detached: true }),
        Some(peer) => Err(StartError::ClusterAlive(peer.addr.clone())),
    }
}

fn rejoin(log: &LocalLog, facts: &StartFacts<'_>) -> Result<StartMode, StartError> {
    if facts.has_join_addr {
        return Ok(StartMode::Rejoin { via: None });
    }
    // In a split brain, the flag gives up the local side.
    match with_leader(log, facts.peers).find(|peer| peer.epoch.id != log.epoch) {
        Some(peer) => Ok(StartMode::Rejoin {
            via: Some(peer.addr.clone()),
        }),
        None if log.sole_member => Err(StartError::SoleMember),
        None => Ok(StartMode::Rejoin { via: None }),
    }
}

/// Returns the peers that have a leader, except followers that have not noticed yet that this
/// member stopped leading.
fn with_leader<'a>(
    log: &LocalLog,
    peers: &'a [PeerReport],
) -> impl Iterator<Item = &'a PeerReport> {
    peers.iter().filter(|peer| {
        peer.leader
            .is_some_and(|leader| leader != log.raft_id || leader == peer.raft_id)
    })
}

#[cfg(test)]
mod tests {
    use super::RaftData::{Corrupt, Empty, Intact};
    use super::Request::{ForceNewCluster, Rejoin};
    use super::*;

    #[test]
    #[rustfmt::skip]
    fn start_table() {
        let at = |index| LogPosition { index, term: 2 };
        let log = LocalLog { epoch: 7, raft_id: 1, last: at(10), ..Default::default() };
        let member = Intact(log);
        let ahead = Intact(LocalLog { last: at(11), ..log });
        let sole = Intact(LocalLog { sole_member: true, ..log });
        let restored = Intact(LocalLog { restored: true, ..log });
        let drill = Intact(LocalLog { restored: true, new_address: true, ..log });

        let addr = || "m2:2377".to_owned();
        let idle = PeerReport { addr: addr(), epoch: Epoch::new(7), raft_id: 2, ..Default::default() };
        let live = PeerReport { leader: Some(2), ..idle.clone() };
        let stale = PeerReport { leader: Some(1), ..idle.clone() };
        let copy = PeerReport { raft_id: 1, ..stale.clone() };
        let successor = PeerReport { epoch: Epoch::new(7).fork(8, at(10), &[]), ..live.clone() };
        let unrelated = PeerReport { epoch: Epoch::new(9), ..live.clone() };
        let denies = PeerReport { standing: Standing::NodeRemoved, ..idle.clone() };
        let foreign_denies = PeerReport { epoch: Epoch::new(8), ..denies.clone() };

        let plain = Request::None;
        let force = |detached| Ok(StartMode::Force { detached });
        let rejoin = |via| Ok(StartMode::Rejoin { via });
        let alive = || Err(StartError::ClusterAlive(addr()));
        let removed = || Err(StartError::NodeRemoved(addr()));
        let table = [
            (Empty,    plain,           vec![],                  Ok(StartMode::Join)),
            (Empty,    plain,           vec![&denies],           removed()),
            (Empty,    Rejoin,          vec![],                  Ok(StartMode::Join)),
            (Empty,    ForceNewCluster, vec![],                  Err(StartError::NothingToRecover)),
            (Corrupt,  plain,           vec![&live],             Err(StartError::Corrupt)),
            (Corrupt,  ForceNewCluster, vec![],                  Err(StartError::Corrupt)),
            (Corrupt,  Rejoin,          vec![&live],             rejoin(None)),
            (member,   plain,           vec![],                  Ok(StartMode::Resume)),
            (member,   plain,           vec![&copy],             Err(StartError::Duplicate(addr()))),
            (member,   plain,           vec![&successor, &idle], rejoin(Some(addr()))),
            (member,   plain,           vec![&successor, &live], Ok(StartMode::Resume)),
            (ahead,    plain,           vec![&successor],        Ok(StartMode::Resume)),
            (member,   plain,           vec![&unrelated],        Ok(StartMode::Resume)),
            (member,   plain,           vec![&denies],           removed()),
            (member,   plain,           vec![&denies, &live],    Ok(StartMode::Resume)),
            (member,   plain,           vec![&foreign_denies],   Ok(StartMode::Resume)),
            (member,   ForceNewCluster, vec![&idle, &stale],     force(false)),
            (member,   ForceNewCluster, vec![&live],             alive()),
            (member,   ForceNewCluster, vec![&copy],             alive()),
            (member,   ForceNewCluster, vec![&successor],        alive()),
            (member,   ForceNewCluster, vec![&denies],           removed()),
            (member,   Rejoin,          vec![&live],             rejoin(None)),
            (member,   Rejoin,          vec![&denies],           removed()),
            (sole,     Rejoin,          vec![],                  Err(StartError::SoleMember)),
            (sole,     Rejoin,          vec![&unrelated],        rejoin(Some(addr()))),
            (restored, plain,           vec![],                  Err(StartError::Restored)),
            (restored, ForceNewCluster, vec![],                  force(false)),
            (restored, ForceNewCluster, vec![&live],             alive()),
            (restored, Rejoin,          vec![&live],             rejoin(None)),
            (drill,    ForceNewCluster, vec![&live],             force(true)),
        ];
        for (data, request, peers, expected) in table {
            let peers: &Vec<_> = &peers.into_iter().cloned().collect();
            let facts = StartFacts { request, data, peers, can_bootstrap: false, has_join_addr: false };
            assert_eq!(choose(&facts), expected, "{facts:?}");
        }
    }
}
