//! The choice of how a manager starts, as a pure function of the operator's request, its raft data
//! and the responses of its peers. `docs/design/membership.md` shows the same rules as a table.
//!
//! No start gives up raft data: only `swarm-db rejoin` and a removal from the group do.

use std::collections::BTreeMap;
use std::time::Duration;

use super::epoch::Epoch;
use super::quorum;
use crate::storage::dir::remedy::Remedy;
use crate::storage::log::LogPosition;

/// The time within which a peer notices that it cannot reach its leader, or managers that were
/// started together begin to respond. A very short tick reduces it to two election timeouts.
const SETTLE_TIME: Duration = Duration::from_secs(2);
/// The election timeouts within which a majority elects a leader, with one split vote.
const ELECTION_TIMEOUTS: u32 = 4;
/// The election timeouts within which a rival with an earlier log yields, unless it has proceeded.
const RIVAL_TIMEOUTS: u32 = 10;

/// A request to make this manager the only member of a new epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecoveryRequest {
    /// `swarmd --force-new-cluster`, which may have been left in a unit file.
    Flag,
    /// `swarmctl cluster recover` or `docker swarm init --force-new-cluster`.
    Command,
}

/// The condition of the local raft data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RaftData {
    /// No committed entries. A raft ID may already be stored.
    Empty,
    /// The data cannot be opened, or belongs to another node or cluster.
    Corrupt,
    /// The data passed validation.
    Intact(LocalLog),
}

/// A summary of intact raft data.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct LocalLog {
    /// The ID of the log's epoch.
    pub epoch: u64,
    /// The raft ID stored in the log.
    pub raft_id: u64,
    /// The last entry, committed or not.
    pub last: LogPosition,
    /// The number of other members at the end of the log.
    pub other_members: usize,
    /// Whether the data was restored from a backup or salvaged, and has not been started since.
    pub restored: bool,
    /// Whether this manager advertises an address that is not in its member list.
    pub new_address: bool,
}

/// The response of a running manager to a probe.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct PeerReport {
    /// The address that was probed.
    pub addr: String,
    /// The peer's epoch. Only the ID is known if the peer denied the probe.
    pub epoch: Epoch,
    /// The peer's raft ID, or 0 if it denied the probe.
    pub raft_id: u64,
    /// Whether the peer has the node ID of the probing manager, as after a restore on another host.
    pub is_same_node: bool,
    /// The last entry of the peer's log.
    pub last: LogPosition,
    /// The approximate time of that entry, if the peer tells it.
    pub last_write_unix_s: Option<i64>,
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

    /// Returns whether the peer has a leader. A follower that still names the starting member has
    /// not noticed the restart yet.
    pub(crate) fn has_leader(&self, log: &LocalLog) -> bool {
        self.leader
            .is_some_and(|leader| leader != log.raft_id || leader == self.raft_id)
    }
}

/// A running manager whose log cannot be compared with the local one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OpaquePeer {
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
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Removal {
    /// The peer knows of no removal.
    #[default]
    None,
    /// The raft ID was removed from the peer's group.
    Member,
    /// The node was removed from the cluster, and its certificate is denied.
    Node,
}

/// The managers that responded to a round of probes.
#[derive(Debug, Clone, Default)]
pub(crate) struct Responses {
    pub peers: Vec<PeerReport>,
    /// The managers whose logs cannot be compared with the local one, by address.
    pub opaque: BTreeMap<String, OpaquePeer>,
    /// The managers that are deciding on a forced recovery of their own. Only their addresses, raft
    /// IDs and last entries are known. The raft ID is 0 while one is still opening its data.
    pub rivals: Vec<PeerReport>,
}

/// The inputs of [`choose`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct StartFacts<'a> {
    pub request: Option<RecoveryRequest>,
    pub data: RaftData,
    /// Whether this node created the cluster and has never had raft data.
    pub can_bootstrap: bool,
    /// The manager that `swarm-db rejoin --join-addr` named.
    pub rejoin_addr: Option<&'a str>,
    pub responses: &'a Responses,
    /// The time that had passed in this start when the probes were sent.
    pub waited: Duration,
    pub election_timeout: Duration,
}

/// The way a manager starts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum StartMode {
    /// Create a group of one.
    Bootstrap,
    /// Join with an empty log, through the manager at this address or else any known one.
    Join(Option<String>),
    /// Continue with the local data.
    Resume,
    /// Start a new epoch as its only member.
    Force {
        /// Set for a backup that is started at a new address beside its live cluster, as in a
        /// restore drill. The new epoch does not fence that cluster.
        detached: bool,
    },
    /// Probe again.
    Wait,
}

/// A contradiction between the request, the raft data and the cluster. Each address is a peer's.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StartError {
    #[error(
        "cannot force a new cluster: this manager has no raft data, and joins without the flag"
    )]
    NothingToRecover,
    /// Unusable raft data. `has_peers` tells whether another manager responds.
    #[error("cannot use the raft data")]
    Corrupt { has_peers: bool },
    #[error("this state directory was restored or salvaged, and cannot resume as a member")]
    Restored,
    /// The cluster goes on without the local data, which is restored, rolled back or left behind.
    #[error("the manager at {0} runs this cluster without this manager's raft data")]
    LeftBehind(String),
    #[error(
        "cannot force a new cluster: the manager at {0} has a leader, so there is a quorum; to \
         give up the other managers, stop them first"
    )]
    ClusterAlive(String),
    #[error(
        "cannot force a new cluster: the manager at {0} is doing the same; start this one without \
         --force-new-cluster"
    )]
    Rival(String),
    #[error(
        "cannot force a new cluster: the manager at {0} has entries that this one lacks; run \
         `swarmctl cluster recover` there"
    )]
    Outdated(String),
    #[error(
        "cannot force a new cluster: a quorum of managers is running, including a Docker Engine \
         at {0}; to give them up, stop them first"
    )]
    EngineQuorum(String),
    #[error(
        "cannot force a new cluster: the manager at {0} is locked, not lost; run `swarmctl unlock` \
         there"
    )]
    PeerLocked(String),
    #[error(
        "cannot force a new cluster: the manager at {0} is waiting for disk space, not lost; free \
         some there"
    )]
    PeerDiskFull(String),
    #[error(
        "cannot force a new cluster: a manager of this cluster runs at {0}, but TLS fails because \
         a certificate has expired or predates a root CA rotation; run `swarmctl cluster status` \
         there"
    )]
    PeerUntrusted(String),
    #[error(
        "cannot join: the managers at {0} and {1} are on different sides of a split brain; the \
         first is the recovered side, if only one is"
    )]
    AmbiguousJoin(String, String),
    #[error(
        "this node was removed from the cluster, according to the manager at {0} (raft data \
         unchanged); start it with --join-addr {0} and --join-token to join as a new node, or undo \
         the removal with `swarmctl node restore`"
    )]
    NodeRemoved(String),
    /// Another process uses the same raft ID, so both could vote in one term.
    #[error(
        "this manager already runs at {0}, and this state directory is a copy; to move the \
         manager, stop it there and restart swarmd here; to add a manager, start with an empty \
         state directory and a join token"
    )]
    Duplicate(String),
}

impl StartError {
    /// Returns the next command to run on this host, unless the message already names one.
    pub fn remedy(&self) -> Option<Remedy<'_>> {
        match self {
            StartError::Corrupt { has_peers: true } => Some(Remedy::Rejoin(None)),
            StartError::Corrupt { has_peers: false } | StartError::NothingToRecover => {
                Some(Remedy::Salvage)
            }
            StartError::Restored => Some(Remedy::StartRestored),
            StartError::LeftBehind(addr) | StartError::AmbiguousJoin(addr, _) => {
                Some(Remedy::Rejoin(Some(addr)))
            }
            _ => None,
        }
    }
}

/// Chooses the start mode.
pub(crate) fn choose(facts: &StartFacts<'_>) -> Result<StartMode, StartError> {
    let Responses { peers, opaque, .. } = facts.responses;

    // An ordinary start believes only reports from its own epoch. A recovery believes all, because
    // it must not revive a node that any epoch has removed.
    let own_epoch = match (facts.data, facts.request) {
        (RaftData::Intact(log), None) => Some(log.epoch),
        _ => None,
    };
    if let Some(peer) = find_node_removal(own_epoch, peers) {
        return Err(StartError::NodeRemoved(peer.addr.clone()));
    }

    match (facts.data, facts.request) {
        (RaftData::Corrupt, _) => Err(StartError::Corrupt {
            has_peers: !peers.is_empty() || !opaque.is_empty(),
        }),
        (RaftData::Empty, None) => join(facts),
        (RaftData::Empty, Some(_)) => Err(StartError::NothingToRecover),
        (RaftData::Intact(log), None) => resume(&log, peers),
        (RaftData::Intact(log), Some(request)) => force(&log, request, facts),
    }
}

/// Returns a peer that reports this node's removal from the cluster, in `epoch` if one is given.
///
/// Reports are ignored if a peer names a leader, because that peer still accepts this node. The
/// removal may have been undone, and the peer that reports it may be stale.
pub(crate) fn find_node_removal(epoch: Option<u64>, peers: &[PeerReport]) -> Option<&PeerReport> {
    let mut peers = peers
        .iter()
        .filter(|peer| epoch.is_none_or(|epoch| peer.epoch.id == epoch));
    if peers.clone().any(|peer| peer.leader.is_some()) {
        return None;
    }
    peers.find(|peer| peer.removal == Removal::Node)
}

fn join(facts: &StartFacts<'_>) -> Result<StartMode, StartError> {
    if let Some(addr) = facts.rejoin_addr {
        return Ok(StartMode::Join(Some(addr.to_owned())));
    }
    if facts.can_bootstrap {
        return Ok(StartMode::Bootstrap);
    }

    // During a split brain, the operator must choose the side to join.
    let peers = facts.responses.peers.iter();
    let mut serving = peers.filter(|peer| peer.leader.is_some());
    if let Some(one) = serving.next()
        && let Some(other) = serving.find(|peer| peer.epoch.id != one.epoch.id)
    {
        let mut sides = [one.addr.clone(), other.addr.clone()];
        if other.epoch.succeeds(one.epoch.id) {
            sides.reverse();
        }
        let [one, other] = sides;
        return Err(StartError::AmbiguousJoin(one, other));
    }
    Ok(StartMode::Join(None))
}

fn resume(log: &LocalLog, peers: &[PeerReport]) -> Result<StartMode, StartError> {
    if log.restored {
        return Err(StartError::Restored);
    }
    if let Some(peer) = peers.iter().find(|peer| peer.raft_id == log.raft_id) {
        return Err(StartError::Duplicate(peer.addr.clone()));
    }

    // The group grew after this data was written. A sole member would become a second leader.
    let has_outgrown = |peer: &&PeerReport| {
        peer.epoch.id == log.epoch && peer.has_leader(log) && peer.has_later_log(log)
    };
    match peers.iter().find(has_outgrown) {
        Some(peer) if log.other_members == 0 => Err(StartError::LeftBehind(peer.addr.clone())),
        _ => Ok(StartMode::Resume),
    }
}

/// Returns a peer in a successor of `epoch`, preferably one that has a leader.
fn find_successor(epoch: u64, peers: &[PeerReport]) -> Option<&PeerReport> {
    let successors = peers.iter().filter(|peer| peer.epoch.succeeds(epoch));
    successors.min_by_key(|peer| peer.leader.is_none())
}

/// Decides whether a forced recovery may proceed, must wait, or is refused. A rival is another
/// manager that is attempting one at the same time.
fn force(
    log: &LocalLog,
    request: RecoveryRequest,
    facts: &StartFacts<'_>,
) -> Result<StartMode, StartError> {
    let Responses { peers, rivals, .. } = facts.responses;
    let is_early = |timeouts: u32| facts.waited < facts.election_timeout * timeouts;

    // A rival that is still opening its data cannot be compared yet.
    if rivals.iter().any(|rival| rival.raft_id == 0) {
        return Ok(StartMode::Wait);
    }

    // Each rival announces itself before it probes, so at least one of any two sees the other. The
    // manager with the older log gives up. The other waits until it has, because that rival may
    // have seen no competitor and proceeded.
    let rank = |last: LogPosition, raft_id| (last.term, last.index, raft_id);
    if let Some(rival) = rivals.iter().max_by_key(|r| rank(r.last, r.raft_id)) {
        let outranks = rank(log.last, log.raft_id) > rank(rival.last, rival.raft_id);
        if outranks && is_early(RIVAL_TIMEOUTS) {
            return Ok(StartMode::Wait);
        }
        return Err(StartError::Rival(rival.addr.clone()));
    }

    // Count whether the other members could elect a leader without this one.
    let mut own_epoch = peers.iter().filter(|peer| peer.epoch.id == log.epoch);
    let running_members = own_epoch.clone().count();
    let has_majority = running_members >= quorum(log.other_members + 1);

    // Give the peers time to start, or to notice that their leader is gone.
    let is_alone = log.other_members == 0 && peers.is_empty();
    if !is_alone && facts.waited < SETTLE_TIME.min(facts.election_timeout * 2) {
        return Ok(StartMode::Wait);
    }

    // Refuse if the cluster is alive, in this epoch or in another.
    if let Some(peer) = own_epoch.clone().find(|peer| peer.has_leader(log)) {
        if log.restored {
            return refuse_or_detach(log, StartError::LeftBehind(peer.addr.clone()));
        }
        return match request {
            RecoveryRequest::Flag => resume(log, peers),
            RecoveryRequest::Command => Err(StartError::ClusterAlive(peer.addr.clone())),
        };
    }
    let other_side = || peers.iter().find(|peer| peer.has_leader(log));
    if let Some(peer) = find_successor(log.epoch, peers).or_else(other_side) {
        return refuse_or_detach(log, StartError::LeftBehind(peer.addr.clone()));
    }

    // A running majority may still elect a leader.
    if has_majority && is_early(ELECTION_TIMEOUTS) {
        return Ok(StartMode::Wait);
    }

    // Refuse if a recovery on a peer would keep more writes.
    if let Some(peer) = own_epoch.find(|peer| peer.has_later_log(log)) {
        return Err(StartError::Outdated(peer.addr.clone()));
    }

    match find_opaque_obstacle(log, running_members, facts.responses) {
        Some(obstacle) => refuse_or_detach(log, obstacle),
        None => Ok(StartMode::Force { detached: false }),
    }
}

/// Refuses a forced recovery because of `obstacle`. The exception is a backup at a new address,
/// which may run beside its live cluster, as in a restore drill.
fn refuse_or_detach(log: &LocalLog, obstacle: StartError) -> Result<StartMode, StartError> {
    if log.restored && log.new_address {
        return Ok(StartMode::Force { detached: true });
    }
    Err(obstacle)
}

/// Checks a recovery against the peers whose logs are unknown. Engines do not report a leader, so
/// they are assumed to have one if they form a quorum with the other `running_members`.
fn find_opaque_obstacle(
    log: &LocalLog,
    running_members: usize,
    Responses { opaque, .. }: &Responses,
) -> Option<StartError> {
    let has_quorum = opaque.len() + running_members >= quorum(log.other_members + 1);
    opaque.iter().find_map(|(addr, peer)| match peer {
        OpaquePeer::Engine => has_quorum.then(|| StartError::EngineQuorum(addr.clone())),
        OpaquePeer::Locked => Some(StartError::PeerLocked(addr.clone())),
        OpaquePeer::DiskFull => Some(StartError::PeerDiskFull(addr.clone())),
        OpaquePeer::Untrusted => Some(StartError::PeerUntrusted(addr.clone())),
    })
}

#[cfg(test)]
mod tests {
    use super::RaftData::{Corrupt, Empty, Intact};
    use super::*;

    #[test]
    #[rustfmt::skip]
    fn start_table() {
        let at = |index| LogPosition { index, term: 2 };
        let log = LocalLog { epoch: 7, raft_id: 5, last: at(10), other_members: 2, ..Default::default() };

        // Local data. A drill is a backup that is started at a new address.
        let member = Intact(log);
        let sole = Intact(LocalLog { other_members: 0, ..log });
        let restored = Intact(LocalLog { restored: true, ..log });
        let drill = Intact(LocalLog { restored: true, new_address: true, ..log });

        let addr = || "m2:2377".to_owned();
        // Peers. `idle` has no leader and `live` has one. `stale` still names the starting manager
        // as leader, `copy` has that manager's raft ID, and `denies` reports its node as removed.
        let idle = PeerReport { addr: addr(), epoch: Epoch::new(7), raft_id: 2, ..Default::default() };
        let live = PeerReport { leader: Some(2), ..idle.clone() };
        let longer = PeerReport { last: at(11), ..idle.clone() };
        let later_term = PeerReport { last: LogPosition { index: 3, term: 3 }, ..idle.clone() };
        let grown = PeerReport { last: at(11), ..live.clone() };
        let stale = PeerReport { leader: Some(5), ..idle.clone() };
        let copy = PeerReport { raft_id: 5, ..stale.clone() };
        let successor = PeerReport { epoch: Epoch::new(7).fork(8, &[]), ..live.clone() };
        let idle_successor = PeerReport { leader: None, ..successor.clone() };
        let unrelated = PeerReport { epoch: Epoch::new(9), ..live.clone() };
        let fenced = PeerReport { epoch: Epoch::new(6), ..longer.clone() };
        let denies = PeerReport { removal: Removal::Node, ..idle.clone() };
        let foreign_denies = PeerReport { epoch: Epoch::new(8), ..denies.clone() };

        // Responses. `rival` takes the last index and the raft ID of another recovering manager.
        let peers = |peers: &[&PeerReport]| Responses { peers: peers.iter().copied().cloned().collect(), ..Default::default() };
        let opaque = |peer, others: &[&PeerReport]| Responses { opaque: [(addr(), peer)].into(), ..peers(others) };
        let rival = |index, raft_id| Responses { rivals: vec![PeerReport { last: at(index), raft_id, ..idle.clone() }], ..Default::default() };

        // Requests and results. `plain` is a start that asks for no recovery.
        let (plain, flag, command) = (None, Some(RecoveryRequest::Flag), Some(RecoveryRequest::Command));
        // A detached recovery does not fence the live cluster.
        let force = |detached| Ok(StartMode::Force { detached });
        let resume = || Ok(StartMode::Resume);
        let error = |error: fn(String) -> StartError| Err(error(addr()));

        // Local data, request, responses, the election timeouts for which the start waits, result.
        // A recovery waits 2 for its peers to respond, 4 for a running majority to elect a leader,
        // and 10 for a rival with an earlier log to yield. A rival that is still opening its data
        // has the raft ID 0, and is awaited without limit.
        let table = [
            // A manager without usable data.
            (Empty,    plain,   peers(&[]),                         0, Ok(StartMode::Join(None))),
            (Empty,    plain,   peers(&[&denies]),                  0, error(StartError::NodeRemoved)),
            (Empty,    plain,   peers(&[&successor, &idle]),        0, Ok(StartMode::Join(None))),
            (Empty,    plain,   peers(&[&successor, &live]),        0, Err(StartError::AmbiguousJoin(addr(), addr()))),
            (Empty,    flag,    peers(&[]),                         0, Err(StartError::NothingToRecover)),
            (Corrupt,  plain,   peers(&[&live]),                    0, Err(StartError::Corrupt { has_peers: true })),
            (Corrupt,  flag,    peers(&[]),                         0, Err(StartError::Corrupt { has_peers: false })),

            // An ordinary restart. It believes a removal only from its own epoch, and only if no
            // peer there has a leader, since the removal may have been undone.
            (member,   plain,   peers(&[]),                         0, resume()),
            (member,   plain,   peers(&[&copy]),                    0, error(StartError::Duplicate)),
            (member,   plain,   peers(&[&successor, &idle]),        0, resume()),
            (member,   plain,   peers(&[&idle_successor]),          0, resume()),
            (member,   plain,   peers(&[&unrelated]),               0, resume()),
            (member,   plain,   peers(&[&denies]),                  0, error(StartError::NodeRemoved)),
            (member,   plain,   peers(&[&denies, &live]),           0, resume()),
            (member,   plain,   peers(&[&foreign_denies]),          0, resume()),
            (member,   plain,   rival(11, 2),                       0, resume()),

            // A forced recovery. It is refused if one on a peer would keep more writes.
            (member,   flag,    peers(&[]),                         2, force(false)),
            (member,   flag,    peers(&[&idle, &stale]),            4, force(false)),
            (member,   flag,    peers(&[&longer]),                  2, error(StartError::Outdated)),
            (member,   flag,    peers(&[&later_term]),              2, error(StartError::Outdated)),
            // The flag may have been left in a unit file, so a live cluster is simply resumed.
            (member,   flag,    peers(&[&live]),                    2, resume()),
            (member,   command, peers(&[&live]),                    2, error(StartError::ClusterAlive)),
            (member,   flag,    peers(&[&copy]),                    2, error(StartError::Duplicate)),
            (member,   flag,    peers(&[&successor]),               2, error(StartError::LeftBehind)),
            (member,   command, peers(&[&idle_successor]),          2, error(StartError::LeftBehind)),
            (member,   command, peers(&[&unrelated]),               2, error(StartError::LeftBehind)),
            (member,   command, peers(&[&fenced, &fenced]),         2, force(false)),
            // A recovery must not revive a node that any epoch has removed.
            (member,   flag,    peers(&[&foreign_denies]),          0, error(StartError::NodeRemoved)),
            // Rivals are ranked by their logs, then by raft ID. 99 stands for no limit.
            (member,   flag,    rival(11, 2),                       0, error(StartError::Rival)),
            (member,   flag,    rival(10, 5),                       0, error(StartError::Rival)),
            (member,   flag,    rival(10, 4),                      10, error(StartError::Rival)),
            (member,   flag,    rival(9, 6),                       10, error(StartError::Rival)),
            (member,   flag,    rival(0, 0),                       99, Ok(StartMode::Wait)),
            // Engines report no leader, so they are assumed to have one if a quorum is running.
            (member,   flag,    opaque(OpaquePeer::Engine, &[]),    2, force(false)),
            (member,   flag,    opaque(OpaquePeer::Engine, &[&idle]), 2, error(StartError::EngineQuorum)),
            (member,   flag,    opaque(OpaquePeer::Locked, &[]),    2, error(StartError::PeerLocked)),
            (member,   flag,    opaque(OpaquePeer::DiskFull, &[]),  2, error(StartError::PeerDiskFull)),
            (member,   flag,    opaque(OpaquePeer::Untrusted, &[]), 2, error(StartError::PeerUntrusted)),

            // The only member of its group. If that has since grown, it would be a second leader.
            (sole,     command, peers(&[]),                         0, force(false)),
            (sole,     plain,   peers(&[&successor]),               0, resume()),
            (sole,     plain,   peers(&[&grown]),                   0, error(StartError::LeftBehind)),
            (sole,     flag,    peers(&[&grown]),                   2, error(StartError::LeftBehind)),
            (sole,     plain,   peers(&[&live, &longer]),           0, resume()),

            // A restored backup. Only a drill may run beside its live cluster.
            (restored, plain,   peers(&[]),                         0, Err(StartError::Restored)),
            (restored, flag,    peers(&[]),                         2, force(false)),
            (restored, flag,    peers(&[&live]),                    2, error(StartError::LeftBehind)),
            (drill,    flag,    peers(&[]),                         2, force(false)),
            (drill,    flag,    peers(&[&live]),                    2, force(true)),
            (drill,    flag,    opaque(OpaquePeer::Locked, &[]),    2, force(true)),
        ];

        // Each start waits for exactly its time, and then gives its result.
        let election_timeout = Duration::from_secs(1);
        for (data, request, responses, wait, expected) in table {
            for timeouts_waited in 0..=wait {
                let facts = StartFacts { request, data, responses: &responses, waited: election_timeout * timeouts_waited, election_timeout, can_bootstrap: false, rejoin_addr: None };
                let expected = if timeouts_waited < wait { &Ok(StartMode::Wait) } else { &expected };
                assert_eq!(&choose(&facts), expected, "{facts:?}");
            }
        }

        // An empty manager that may create a cluster does so, unless it was told to rejoin.
        let responses = &peers(&[&successor, &live]);
        let facts = StartFacts { request: plain, data: Empty, responses, waited: Duration::ZERO, election_timeout, can_bootstrap: true, rejoin_addr: None };
        assert_eq!(choose(&facts), Ok(StartMode::Bootstrap));
        assert_eq!(choose(&StartFacts { rejoin_addr: Some(&addr()), ..facts }), Ok(StartMode::Join(Some(addr()))));
    }
}
