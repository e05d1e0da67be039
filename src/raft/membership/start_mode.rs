//! The choice of how a manager starts, as a pure function of its flags, its raft data and the
//! responses of its peers. `docs/design/membership.md` shows the same rules as a table. The
//! glossary in `ARCHITECTURE.md` defines epoch, fork point and quarantine.

use std::collections::BTreeMap;

use super::epoch::Epoch;
use super::quorum;
use crate::raft::storage::TermStarts;
use crate::storage::dir::safety::EpochHistory;
use crate::storage::log::LogPosition;

/// The recovery that the operator requested. A flag that has already been used counts as `None`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecoveryRequest {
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
    /// Whether the log lists no other member. A learner's log may not list the learner yet.
    pub sole_member: bool,
    /// Whether the data was restored from a backup and has not been started since.
    pub restored: bool,
    /// Whether this manager advertises an address that is not in its member list.
    pub new_address: bool,
}

impl LocalLog {
    /// Returns whether this is a backup started at a new address, as when rehearsing a restore.
    /// Such a copy may be forced even while the original cluster runs.
    fn is_restore_drill(&self) -> bool {
        self.restored && self.new_address
    }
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
    /// The last entry of the peer's log.
    pub last: LogPosition,
    /// The leader that the peer is in contact with.
    pub leader: Option<u64>,
    /// Whether the peer knows that the probing manager was removed.
    pub removal: Removal,
    /// The addresses at which the peer knows other members.
    pub peer_addrs: Vec<String>,
}

impl PeerReport {
    fn has_later_log(&self, log: &LocalLog) -> bool {
        (self.last.term, self.last.index) > (log.last.term, log.last.index)
    }
}

/// A running manager whose log cannot be compared with the local one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OpaquePeer {
    /// A Docker Engine.
    Engine,
    /// A manager that waits for its unlock key.
    Locked,
    /// A manager that waits for disk space before it can start.
    DiskFull,
    /// A manager that claims this cluster's ID, but with which mutual TLS fails.
    Untrusted,
}

/// A peer's knowledge of this manager's removal.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Removal {
    /// The peer knows of no removal.
    #[default]
    None,
    /// The raft ID was removed from the peer's group. The `TermStarts` (a committed index for each
    /// recent raft term) identify that group's log.
    Member(TermStarts),
    /// The node was removed from the cluster, and its certificate is denied.
    Node,
}

/// The inputs of [`choose`].
#[derive(Debug, Clone, Copy)]
pub struct StartFacts<'a> {
    pub request: RecoveryRequest,
    pub data: RaftData,
    /// Whether this node created the cluster and knows no other manager.
    pub can_bootstrap: bool,
    /// Whether `--join-addr` was given.
    pub has_join_addr: bool,
    /// The epochs that this manager has been a member of.
    pub history: &'a EpochHistory,
    /// The peers that responded.
    pub peers: &'a [PeerReport],
}

/// The way a manager starts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StartMode {
    /// Create a group of one.
    Bootstrap,
    /// Join an existing group with an empty log.
    Join(JoinTarget),
    /// Continue with the local data.
    Resume,
    /// Start a new epoch as its only member.
    Force {
        /// Set for a backup that is started at a new address beside its live cluster. No fork
        /// point is recorded, so members of that cluster never join the copy by themselves.
        detached: bool,
    },
    /// Join under a new raft ID and quarantine the local data.
    Rejoin(JoinTarget),
}

/// The group that a manager may join. This matters in a split brain, when the managers that it
/// knows belong to different groups.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum JoinTarget {
    /// The group of any known manager, unless this manager has left that group's epoch.
    Known,
    /// The group of any known manager in this epoch.
    Epoch(u64),
    /// The group that the operator named with `--rejoin --join-addr`.
    JoinAddr,
    /// The group of a probed manager, if it is still in the same epoch.
    Peer { addr: String, epoch: u64 },
}

impl JoinTarget {
    fn of(peer: &PeerReport) -> JoinTarget {
        JoinTarget::Peer {
            addr: peer.addr.clone(),
            epoch: peer.epoch.id,
        }
    }

    /// Returns whether a manager with this `history` may join the epoch `peer_epoch`.
    pub fn accepts(&self, peer_epoch: u64, history: &EpochHistory) -> bool {
        match self {
            JoinTarget::Known => !history.has_left(peer_epoch),
            JoinTarget::JoinAddr => true,
            JoinTarget::Epoch(epoch) | JoinTarget::Peer { epoch, .. } => *epoch == peer_epoch,
        }
    }
}

/// A contradiction between the flags, the raft data and the cluster.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StartError {
    /// `--force-new-cluster` without raft data.
    #[error(
        "nothing to recover: this manager has no raft data; run `swarm-db recover --plan` to find \
         data that it gave up earlier, restore a backup, or start without --force-new-cluster"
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
    /// `--force-new-cluster` although a quorum that includes this Docker Engine is running.
    #[error(
        "cannot force a new cluster (raft data unchanged): a quorum of managers is running, \
         including a Docker Engine at {0}; start without the flag, or stop them first"
    )]
    EngineQuorum(String),
    /// `--force-new-cluster` although a locked manager runs at this address.
    #[error(
        "cannot force a new cluster (raft data unchanged): the manager at {0} is locked, not lost; \
         unlock it and start without the flag. To give up its data, stop it first"
    )]
    PeerLocked(String),
    /// `--force-new-cluster` although a manager waits for disk space at this address.
    #[error(
        "cannot force a new cluster (raft data unchanged): the manager at {0} is waiting for disk \
         space, not lost; free space there and start without the flag. To give up its data, stop \
         it first"
    )]
    PeerDiskFull(String),
    /// `--force-new-cluster` although a manager that fails mutual TLS runs at this address.
    #[error(
        "cannot force a new cluster (raft data unchanged): a manager of this cluster runs at {0}, \
         but TLS fails because a certificate has expired or predates a root CA rotation; run \
         `swarmctl cluster status` there. To give up its data, stop it first"
    )]
    PeerUntrusted(String),
    /// `--force-new-cluster` although the manager at this address has a more up-to-date log.
    #[error(
        "cannot force a new cluster (raft data unchanged): the manager at {0} has entries that \
         this one lacks; start without the flag and, if there is still no quorum, recover there. \
         To give up those entries, stop that manager first"
    )]
    Outdated(String),
    /// `--rejoin` without `--join-addr` while the managers at these addresses are in two epochs.
    #[error(
        "cannot rejoin (raft data unchanged): the managers at {0} and {1} are on different sides \
         of a split brain; choose one with --join-addr"
    )]
    AmbiguousRejoin(String, String),
    /// `--rejoin` without `--join-addr`, and the epoch at this address may lack local entries.
    #[error(
        "cannot rejoin (raft data unchanged): the manager at {0} is on another side of a forced \
         recovery and may lack writes that this one has; start without the flag, or add \
         --join-addr {0} to give them up"
    )]
    OtherSide(String),
    /// The data says that this is the only manager, but its group continues at this address.
    #[error(
        "the raft data was rolled back or copied: it lists no other manager, but the manager at \
         {0} has a leader and later entries; start with --rejoin --join-addr {0}"
    )]
    RolledBack(String),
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
/// Intact data is replaced without `--rejoin` only if the local epoch has no leader, and an epoch
/// forked from it has one and holds every committed local entry.
pub fn choose(facts: &StartFacts<'_>) -> Result<StartMode, StartError> {
    if let Some(peer) = peer_reporting_removal(facts) {
        return Err(StartError::NodeRemoved(peer.addr.clone()));
    }
    let is_new = facts.can_bootstrap && facts.history.current().is_none();
    match (facts.data, facts.request) {
        (RaftData::Empty, RecoveryRequest::None) if is_new => Ok(StartMode::Bootstrap),
        (RaftData::Empty, RecoveryRequest::None | RecoveryRequest::Rejoin) => {
            Ok(StartMode::Join(join_target(facts)?))
        }
        (RaftData::Empty, RecoveryRequest::ForceNewCluster) => Err(StartError::NothingToRecover),
        (RaftData::Corrupt, RecoveryRequest::Rejoin) => {
            match (join_target(facts)?, facts.history.current()) {
                (JoinTarget::Known, Some(epoch)) => Ok(StartMode::Rejoin(JoinTarget::Epoch(epoch))),
                (target, _) => Ok(StartMode::Rejoin(target)),
            }
        }
        (RaftData::Corrupt, RecoveryRequest::None | RecoveryRequest::ForceNewCluster) => {
            Err(StartError::Corrupt)
        }
        (RaftData::Intact(log), RecoveryRequest::None) => resume(&log, facts.peers, facts.history),
        (RaftData::Intact(log), RecoveryRequest::ForceNewCluster) => force(&log, facts.peers),
        (RaftData::Intact(log), RecoveryRequest::Rejoin) => rejoin(&log, facts),
    }
}

/// Checks a forced start that [`choose`] has allowed against the `opaque` peers, keyed by address.
/// `members` is the group size. Engines do not report a leader, so if the running peers form a
/// quorum with an Engine in it, they are assumed to have one.
pub fn check_force_against_opaque(
    facts: &StartFacts<'_>,
    opaque: &BTreeMap<String, OpaquePeer>,
    members: usize,
) -> Result<StartMode, StartError> {
    let has_quorum = opaque.len() + facts.peers.len() >= quorum(members);
    let obstacle = opaque.iter().find_map(|(addr, peer)| match peer {
        OpaquePeer::Engine => has_quorum.then(|| StartError::EngineQuorum(addr.clone())),
        OpaquePeer::Locked => Some(StartError::PeerLocked(addr.clone())),
        OpaquePeer::DiskFull => Some(StartError::PeerDiskFull(addr.clone())),
        OpaquePeer::Untrusted => Some(StartError::PeerUntrusted(addr.clone())),
    });
    let is_drill = matches!(facts.data, RaftData::Intact(log) if log.is_restore_drill());
    match obstacle {
        None => Ok(StartMode::Force { detached: false }),
        Some(_) if is_drill => Ok(StartMode::Force { detached: true }),
        Some(error) => Err(error),
    }
}

/// Returns a peer that reports this node's removal from the cluster.
///
/// An ordinary start with intact data considers only the peers in its own epoch. Reports are
/// ignored if a peer names a leader, which only a peer that accepts this node does: a removal can
/// be undone, and the reporting peer may lag.
fn peer_reporting_removal<'a>(facts: &StartFacts<'a>) -> Option<&'a PeerReport> {
    let mut peers = facts
        .peers
        .iter()
        .filter(|peer| match (facts.data, facts.request) {
            (RaftData::Intact(log), RecoveryRequest::None) => peer.epoch.id == log.epoch,
            _ => true,
        });
    if peers.clone().any(|peer| peer.leader.is_some()) {
        return None;
    }
    peers.find(|peer| peer.removal == Removal::Node)
}

/// Chooses the group to join. In a split brain, `--rejoin` needs `--join-addr` to pick a side.
fn join_target(facts: &StartFacts<'_>) -> Result<JoinTarget, StartError> {
    let is_rejoin = facts.request == RecoveryRequest::Rejoin;
    if is_rejoin && facts.has_join_addr {
        return Ok(JoinTarget::JoinAddr);
    }
    let mut pairs = facts.peers.windows(2);
    match pairs.find(|pair| pair[0].epoch.id != pair[1].epoch.id) {
        Some([one, other]) if is_rejoin => Err(StartError::AmbiguousRejoin(
            one.addr.clone(),
            other.addr.clone(),
        )),
        Some(_) => {
            let has_leader_in_own_epoch = |peer: &&PeerReport| {
                peer.leader.is_some() && facts.history.current() == Some(peer.epoch.id)
            };
            let peer = facts.peers.iter().find(has_leader_in_own_epoch);
            Ok(peer.map_or(JoinTarget::Known, JoinTarget::of))
        }
        None => Ok(JoinTarget::Known),
    }
}

fn resume(
    log: &LocalLog,
    peers: &[PeerReport],
    history: &EpochHistory,
) -> Result<StartMode, StartError> {
    if log.restored {
        return Err(StartError::Restored);
    }
    if let Some(peer) = peers.iter().find(|peer| peer.raft_id == log.raft_id) {
        return Err(StartError::Duplicate(peer.addr.clone()));
    }
    let own_group = || peers_with_leader(log, peers).filter(|peer| peer.epoch.id == log.epoch);
    // The group went on after this data was written. A sole member would become a second leader.
    if log.sole_member
        && let Some(peer) = own_group().find(|peer| peer.has_later_log(log))
    {
        return Err(StartError::RolledBack(peer.addr.clone()));
    }
    if own_group().next().is_some() {
        return Ok(StartMode::Resume);
    }
    // Prefer the successor's leader, whose data is verified and then replaces the local data.
    let successor = peers_with_leader(log, peers)
        .filter(|peer| peer.epoch.covers(log.epoch, log.last) && !history.has_left(peer.epoch.id))
        .min_by_key(|peer| peer.leader != Some(peer.raft_id));
    Ok(match successor {
        Some(peer) => StartMode::Rejoin(JoinTarget::of(peer)),
        None => StartMode::Resume,
    })
}

fn force(log: &LocalLog, peers: &[PeerReport]) -> Result<StartMode, StartError> {
    let is_ahead = |peer: &&PeerReport| {
        (peer.epoch.id == log.epoch || peer.epoch.covers(log.epoch, log.last))
            && peer.has_later_log(log)
    };
    match peers_with_leader(log, peers).next() {
        None => match peers.iter().find(is_ahead) {
            Some(peer) => Err(StartError::Outdated(peer.addr.clone())),
            None => Ok(StartMode::Force { detached: false }),
        },
        Some(_) if log.is_restore_drill() => Ok(StartMode::Force { detached: true }),
        Some(peer) => Err(StartError::ClusterAlive(peer.addr.clone())),
    }
}

fn rejoin(log: &LocalLog, facts: &StartFacts<'_>) -> Result<StartMode, StartError> {
    if join_target(facts)? == JoinTarget::JoinAddr {
        return Ok(StartMode::Rejoin(JoinTarget::JoinAddr));
    }
    // After an interrupted rejoin, the history already names the side that was chosen.
    let chosen = facts
        .history
        .current()
        .filter(|_| facts.history.has_left(log.epoch));
    let epoch = chosen.unwrap_or(log.epoch);
    match peers_with_leader(log, facts.peers).next() {
        Some(peer) if peer.epoch.covers(log.epoch, log.last) => {
            Ok(StartMode::Rejoin(JoinTarget::of(peer)))
        }
        Some(peer) if peer.epoch.id != epoch => Err(StartError::OtherSide(peer.addr.clone())),
        None if log.sole_member => Err(StartError::SoleMember),
        _ => Ok(StartMode::Rejoin(JoinTarget::Epoch(epoch))),
    }
}

/// Returns the peers that have a leader. A follower that still names this member as its leader does
/// not count: it has not noticed the restart yet.
fn peers_with_leader<'a>(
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
    use super::RecoveryRequest::{ForceNewCluster, Rejoin};
    use super::*;

    #[test]
    fn forced_start_is_refused_beside_a_quorum_with_engines() {
        let facts = StartFacts {
            request: ForceNewCluster,
            data: Intact(LocalLog::default()),
            can_bootstrap: false,
            has_join_addr: false,
            history: &EpochHistory::default(),
            peers: &[PeerReport::default()],
        };
        // Responding Engines, group size, and whether they and the one `swarmd` peer form a quorum
        // that includes an Engine.
        for (engines, members, refused) in
            [(0, 1, false), (1, 3, true), (1, 4, false), (2, 5, true)]
        {
            let engines = (0..engines)
                .map(|n| (format!("e{n}:2377"), OpaquePeer::Engine))
                .collect();
            let result = check_force_against_opaque(&facts, &engines, members);
            assert_eq!(result.is_err(), refused, "{engines:?} of {members}");
        }
    }

    #[test]
    #[rustfmt::skip]
    fn start_table() {
        let at = |index| LogPosition { index, term: 2 };
        let log = LocalLog { epoch: 7, raft_id: 1, last: at(10), ..Default::default() };
        // Local data. A drill is a backup that is started at a new address.
        let member = Intact(log);
        let ahead = Intact(LocalLog { last: at(11), ..log });
        let sole = Intact(LocalLog { sole_member: true, ..log });
        let restored = Intact(LocalLog { restored: true, ..log });
        let drill = Intact(LocalLog { restored: true, new_address: true, ..log });

        let addr = || "m2:2377".to_owned();
        // Peers. `idle` has no leader and `live` has one. `stale` still names the starting manager
        // as leader, `copy` has that manager's raft ID, and `denies` reports its node as removed.
        let idle = PeerReport { addr: addr(), epoch: Epoch::new(7), raft_id: 2, ..Default::default() };
        let live = PeerReport { leader: Some(2), ..idle.clone() };
        let longer = PeerReport { last: at(11), ..idle.clone() };
        let grown = PeerReport { last: at(11), ..live.clone() };
        let stale = PeerReport { leader: Some(1), ..idle.clone() };
        let copy = PeerReport { raft_id: 1, ..stale.clone() };
        // Epochs 8 and 6 fork from the local epoch 7 at index 10. This manager has left epoch 6.
        let successor = PeerReport { epoch: Epoch::new(7).fork(8, at(10), 10, &[]), ..live.clone() };
        let idle_successor = PeerReport { leader: None, last: at(12), ..successor.clone() };
        let abandoned = PeerReport { epoch: Epoch::new(7).fork(6, at(10), 10, &[]), ..live.clone() };
        let unrelated = PeerReport { epoch: Epoch::new(9), ..live.clone() };
        let denies = PeerReport { removal: Removal::Node, ..idle.clone() };
        let foreign_denies = PeerReport { epoch: Epoch::new(8), ..denies.clone() };

        let plain = RecoveryRequest::None;
        let force = |detached| Ok(StartMode::Force { detached });
        let join = || Ok(StartMode::Join(JoinTarget::Known));
        let rejoin = || Ok(StartMode::Rejoin(JoinTarget::Epoch(7)));
        let rejoin_via = |peer| Ok(StartMode::Rejoin(JoinTarget::of(peer)));
        let alive = || Err(StartError::ClusterAlive(addr()));
        let ambiguous = || Err(StartError::AmbiguousRejoin(addr(), addr()));
        let removed = || Err(StartError::NodeRemoved(addr()));
        // Local data, flag, responding peers, expected result.
        let table = [
            (Empty,    plain,           vec![],                  join()),
            (Empty,    plain,           vec![&denies],           removed()),
            (Empty,    plain,           vec![&successor, &live], Ok(StartMode::Join(JoinTarget::of(&live)))),
            (Empty,    Rejoin,          vec![],                  join()),
            (Empty,    ForceNewCluster, vec![],                  Err(StartError::NothingToRecover)),
            (Corrupt,  plain,           vec![&live],             Err(StartError::Corrupt)),
            (Corrupt,  ForceNewCluster, vec![],                  Err(StartError::Corrupt)),
            (Corrupt,  Rejoin,          vec![&successor, &idle], ambiguous()),
            (Corrupt,  Rejoin,          vec![&live],             rejoin()),
            (member,   plain,           vec![],                  Ok(StartMode::Resume)),
            (member,   plain,           vec![&copy],             Err(StartError::Duplicate(addr()))),
            (member,   plain,           vec![&successor, &idle], rejoin_via(&successor)),
            (member,   plain,           vec![&abandoned],        Ok(StartMode::Resume)),
            (member,   plain,           vec![&successor, &live], Ok(StartMode::Resume)),
            (ahead,    plain,           vec![&successor],        Ok(StartMode::Resume)),
            (member,   plain,           vec![&unrelated],        Ok(StartMode::Resume)),
            (member,   plain,           vec![&denies],           removed()),
            (member,   plain,           vec![&denies, &live],    Ok(StartMode::Resume)),
            (member,   plain,           vec![&foreign_denies],   Ok(StartMode::Resume)),
            (member,   ForceNewCluster, vec![&idle, &stale],     force(false)),
            (member,   ForceNewCluster, vec![&longer],           Err(StartError::Outdated(addr()))),
            (member,   ForceNewCluster, vec![&idle_successor],   Err(StartError::Outdated(addr()))),
            (ahead,    ForceNewCluster, vec![&longer],           force(false)),
            (member,   ForceNewCluster, vec![&live],             alive()),
            (member,   ForceNewCluster, vec![&copy],             alive()),
            (member,   ForceNewCluster, vec![&successor],        alive()),
            (member,   ForceNewCluster, vec![&denies],           removed()),
            (member,   Rejoin,          vec![&live],             rejoin()),
            (member,   Rejoin,          vec![&successor, &idle], ambiguous()),
            (member,   Rejoin,          vec![&denies],           removed()),
            (sole,     Rejoin,          vec![],                  Err(StartError::SoleMember)),
            (sole,     Rejoin,          vec![&unrelated],        Err(StartError::OtherSide(addr()))),
            (ahead,    Rejoin,          vec![&successor],        Err(StartError::OtherSide(addr()))),
            (member,   Rejoin,          vec![&successor],        rejoin_via(&successor)),
            (sole,     Rejoin,          vec![&grown],            rejoin()),
            (sole,     plain,           vec![&grown],            Err(StartError::RolledBack(addr()))),
            (sole,     plain,           vec![&live, &longer],    Ok(StartMode::Resume)),
            (restored, plain,           vec![],                  Err(StartError::Restored)),
            (restored, ForceNewCluster, vec![],                  force(false)),
            (restored, ForceNewCluster, vec![&live],             alive()),
            (restored, Rejoin,          vec![&live],             rejoin()),
            (drill,    ForceNewCluster, vec![&live],             force(true)),
        ];
        let mut history = EpochHistory::default();
        history.enter(6, None);
        history.enter(7, None);
        for (data, request, peers, expected) in table {
            let peers: &Vec<_> = &peers.into_iter().cloned().collect();
            let facts = StartFacts { request, data, peers, history: &history, can_bootstrap: true, has_join_addr: false };
            assert_eq!(choose(&facts), expected, "{facts:?}");
        }
    }
}
