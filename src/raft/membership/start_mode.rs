//! The choice of how a manager starts, as a pure function of the operator's request, its raft data
//! and the responses of its peers. `docs/design/membership.md` shows the same rules as a table.
//!
//! [`choose`] returns a [`Startup`], which holds everything that differs between starts: the mode,
//! the pause, the fence, the marker of the flag and the nodes' grace period. `manager::startup`
//! gathers the facts, and then does what the `Startup` says.
//!
//! For example, `--force-new-cluster` on a restored backup first waits for the backup's managers to
//! respond. If none does, the manager becomes the only member of a new epoch, and pauses the cluster
//! so that no node is sent the backup's old tasks. If the cluster still runs, the start is refused,
//! unless the backup runs at a new address as a drill. See [`force`] and [`forced`].
//!
//! No start gives up raft data: only `swarm-db rejoin` and a removal from the group do.

use std::collections::BTreeMap;
use std::time::Duration;

use super::epoch::Epoch;
use super::quorum;
use crate::storage::dir::remedy::Remedy;
use crate::storage::dir::safety::PendingJoin;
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
    /// `swarmd --force-new-cluster`, which may have been left in a unit file. A flag that an
    /// earlier start has marked as used makes no request.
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
    /// The join that an earlier start or `swarm-db rejoin` has left unfinished.
    pub pending_join: Option<&'a PendingJoin>,
    pub responses: &'a Responses,
    /// The time that had passed in this start when the probes were sent.
    pub waited: Duration,
    pub election_timeout: Duration,
}

/// The result of [`choose`], unless it refuses the start.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Choice {
    Start(Startup),
    /// Probe again.
    Wait,
}

/// Everything that one start does differently from another.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Startup {
    pub mode: StartMode,
    pub pause: Pause,
    /// Whether the stored fence is dropped. A fence keeps a member of an abandoned epoch out of
    /// elections, so it does not concern a manager that starts as a new member.
    pub clears_fence: bool,
    /// Whether `--force-new-cluster` is marked as used, so that a flag which was left in a unit
    /// file does not act at the next start.
    pub marks_flag_used: bool,
    pub grace: Grace,
}

/// The change to the marker of a pending pause. If the marker is set afterwards, the manager pauses
/// the cluster before it serves: no node gets assignments until the nodes' tasks have been compared
/// with the stored ones (`docs/design/restore.md`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Pause {
    /// The raft data may be older than the nodes.
    Set,
    /// The marker concerns raft data that is gone.
    Clear,
    /// A pause that a crash has interrupted, or that an import has asked for, is still made.
    Keep,
}

/// The reason for which the nodes get extra time to connect, before they are marked down.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Grace {
    /// The nodes get no extra time.
    None,
    /// No peer has a leader, as after a power cut, so the workers may still be booting.
    NoLeader,
    /// The workers may still be dialling the managers that a forced recovery has given up.
    LostManagers,
}

/// The way in which a manager comes to be a raft member.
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

/// Chooses how the manager starts. A refusal or a wait changes nothing on the disk.
pub(crate) fn choose(facts: &StartFacts<'_>) -> Result<Choice, StartError> {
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
        (RaftData::Empty, None) => join(facts).map(without_data),
        (RaftData::Empty, Some(_)) => Err(StartError::NothingToRecover),
        (RaftData::Intact(log), None) => resume(&log, facts),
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

/// Chooses between joining a cluster and creating one, for a manager without raft data.
fn join(facts: &StartFacts<'_>) -> Result<StartMode, StartError> {
    // A manager that has begun to join never creates a cluster, even if it created the first one.
    match facts.pending_join {
        Some(PendingJoin { addr: Some(addr) }) => return Ok(StartMode::Join(Some(addr.clone()))),
        None if facts.can_bootstrap => return Ok(StartMode::Bootstrap),
        _ => {}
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

/// Returns the start of a manager without raft data. Its markers concern data that it has given up.
fn without_data(mode: StartMode) -> Choice {
    Choice::Start(Startup {
        mode,
        pause: Pause::Clear,
        clears_fence: true,
        marks_flag_used: false,
        grace: Grace::None,
    })
}

/// Continues as the member that the log describes, unless that would be unsafe.
fn resume(log: &LocalLog, facts: &StartFacts<'_>) -> Result<Choice, StartError> {
    let peers = &facts.responses.peers;

    // Restored data has forgotten the votes and the entries since its backup.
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
    if log.other_members == 0
        && let Some(peer) = peers.iter().find(has_outgrown)
    {
        return Err(StartError::LeftBehind(peer.addr.clone()));
    }

    let has_leader = peers.iter().any(|peer| peer.has_leader(log));
    Ok(Choice::Start(Startup {
        mode: StartMode::Resume,
        pause: Pause::Keep,
        clears_fence: false,
        marks_flag_used: facts.request == Some(RecoveryRequest::Flag),
        grace: if has_leader {
            Grace::None
        } else {
            Grace::NoLeader
        },
    }))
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
) -> Result<Choice, StartError> {
    let Responses { peers, rivals, .. } = facts.responses;
    let is_early = |timeouts: u32| facts.waited < facts.election_timeout * timeouts;

    // A rival that is still opening its data cannot be compared yet.
    if rivals.iter().any(|rival| rival.raft_id == 0) {
        return Ok(Choice::Wait);
    }

    // Each rival announces itself before it probes, so at least one of any two sees the other. The
    // manager with the older log gives up. The other waits until it has, because that rival may
    // have seen no competitor and proceeded.
    let rank = |last: LogPosition, raft_id| (last.term, last.index, raft_id);
    if let Some(rival) = rivals.iter().max_by_key(|r| rank(r.last, r.raft_id)) {
        let outranks = rank(log.last, log.raft_id) > rank(rival.last, rival.raft_id);
        if outranks && is_early(RIVAL_TIMEOUTS) {
            return Ok(Choice::Wait);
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
        return Ok(Choice::Wait);
    }

    // Refuse if the cluster is alive, in this epoch or in another.
    if let Some(peer) = own_epoch.clone().find(|peer| peer.has_leader(log)) {
        if log.restored {
            return refuse_or_detach(log, request, StartError::LeftBehind(peer.addr.clone()));
        }
        return match request {
            RecoveryRequest::Flag => resume(log, facts),
            RecoveryRequest::Command => Err(StartError::ClusterAlive(peer.addr.clone())),
        };
    }
    let other_side = || peers.iter().find(|peer| peer.has_leader(log));
    if let Some(peer) = find_successor(log.epoch, peers).or_else(other_side) {
        return refuse_or_detach(log, request, StartError::LeftBehind(peer.addr.clone()));
    }

    // A running majority may still elect a leader.
    if has_majority && is_early(ELECTION_TIMEOUTS) {
        return Ok(Choice::Wait);
    }

    // Refuse if a recovery on a peer would keep more writes.
    if let Some(peer) = own_epoch.find(|peer| peer.has_later_log(log)) {
        return Err(StartError::Outdated(peer.addr.clone()));
    }

    match find_opaque_obstacle(log, running_members, facts.responses) {
        Some(obstacle) => refuse_or_detach(log, request, obstacle),
        None => Ok(forced(log, request, /* detached */ false)),
    }
}

/// Returns the start of a forced recovery that nothing stands in the way of.
fn forced(log: &LocalLog, request: RecoveryRequest, detached: bool) -> Choice {
    let is_flag = request == RecoveryRequest::Flag;
    let was_sole_member = log.other_members == 0;

    // Data that may be older than the nodes must not be served before it is compared with them.
    //
    // A group of one cannot have lost its quorum. An operator who starts it with the flag has
    // probably put back a copy of the state directory, as is the practice with Docker. The command
    // causes no pause there, because the running manager has given the nodes its state already.
    let may_be_outdated = log.restored || (is_flag && was_sole_member);

    // If the paused cluster had only this manager, the nodes have no lost managers to dial first.
    // They need no extra time, so a node that stays silent is down.
    let grace = if may_be_outdated && was_sole_member {
        Grace::None
    } else {
        Grace::LostManagers
    };

    Choice::Start(Startup {
        mode: StartMode::Force { detached },
        pause: if may_be_outdated {
            Pause::Set
        } else {
            Pause::Keep
        },
        clears_fence: true,
        marks_flag_used: is_flag,
        grace,
    })
}

/// Refuses a forced recovery because of `obstacle`. The exception is a backup at a new address,
/// which may run beside its live cluster, as in a restore drill.
fn refuse_or_detach(
    log: &LocalLog,
    request: RecoveryRequest,
    obstacle: StartError,
) -> Result<Choice, StartError> {
    if log.restored && log.new_address {
        return Ok(forced(log, request, /* detached */ true));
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
    use super::StartError::{
        AmbiguousJoin, ClusterAlive, Duplicate, EngineQuorum, LeftBehind, NodeRemoved,
        NothingToRecover, Outdated, PeerDiskFull, PeerLocked, PeerUntrusted, Restored, Rival,
    };
    use super::StartMode::{Bootstrap, Force, Join, Resume};
    use super::*;

    // The epoch, raft ID and last index of the starting manager.
    const OWN_EPOCH: u64 = 7;
    const OWN_ID: u64 = 5;
    const OWN_LAST: u64 = 10;

    // The operator's requests. A plain start asks for no recovery.
    const PLAIN: Option<RecoveryRequest> = None;
    const FLAG: Option<RecoveryRequest> = Some(RecoveryRequest::Flag);
    const COMMAND: Option<RecoveryRequest> = Some(RecoveryRequest::Command);

    // The election timeouts for which a start waits before it decides: not at all, for its peers to
    // respond, for a running majority to elect a leader, for a rival to yield, or without limit.
    const AT_ONCE: u32 = 0;
    const AFTER_PROBES: u32 = 2;
    const AFTER_ELECTION: u32 = 4;
    const AFTER_RIVAL: u32 = 10;
    const NEVER: u32 = 99;

    /// A recovery that fences the old cluster, and one that runs beside it.
    const FORCED: StartMode = Force { detached: false };
    const DETACHED: StartMode = Force { detached: true };

    /// A manager that starts with this data and this request.
    struct Start(RaftData, Option<RecoveryRequest>);

    impl Start {
        fn facts<'a>(&self, responses: &'a Responses) -> StartFacts<'a> {
            StartFacts {
                data: self.0,
                request: self.1,
                responses,
                waited: Duration::ZERO,
                election_timeout: Duration::from_secs(1),
                can_bootstrap: false,
                pending_join: None,
            }
        }

        /// Checks that the start waits for exactly `wait` election timeouts, and then decides.
        #[track_caller]
        fn check(&self, responses: Responses, wait: u32, expected: Result<StartMode, StartError>) {
            let mut facts = self.facts(&responses);
            for _ in 0..wait {
                assert_eq!(choose(&facts), Ok(Choice::Wait), "{facts:?}");
                facts.waited += facts.election_timeout;
            }
            assert_eq!(mode(&facts), expected, "{facts:?}");
        }
    }

    /// Returns the mode of a start that must not wait.
    #[track_caller]
    fn mode(facts: &StartFacts<'_>) -> Result<StartMode, StartError> {
        match choose(facts)? {
            Choice::Start(startup) => Ok(startup.mode),
            Choice::Wait => panic!("still waiting: {facts:?}"),
        }
    }

    /// Returns the address of every peer.
    fn addr() -> String {
        "m2:2377".to_owned()
    }

    fn at(index: u64) -> LogPosition {
        LogPosition { index, term: 2 }
    }

    /// Returns the log of the starting manager, as one of three members.
    fn own_log() -> LocalLog {
        LocalLog {
            epoch: OWN_EPOCH,
            raft_id: OWN_ID,
            last: at(OWN_LAST),
            other_members: 2,
            ..Default::default()
        }
    }

    /// Returns another member of the same epoch, which has no leader.
    fn idle() -> PeerReport {
        PeerReport {
            addr: addr(),
            epoch: Epoch::new(OWN_EPOCH),
            raft_id: 2,
            ..Default::default()
        }
    }

    /// Returns another member of the same epoch, which is its leader.
    fn live() -> PeerReport {
        PeerReport {
            leader: Some(2),
            ..idle()
        }
    }

    /// Returns a member that still names the starting manager as its leader.
    fn stale() -> PeerReport {
        PeerReport {
            leader: Some(OWN_ID),
            ..idle()
        }
    }

    /// Returns a leader that has the raft ID of the starting manager.
    fn copy() -> PeerReport {
        PeerReport {
            raft_id: OWN_ID,
            ..stale()
        }
    }

    /// Returns a member that reports the starting manager's node as removed.
    fn denier() -> PeerReport {
        PeerReport {
            removal: Removal::Node,
            ..idle()
        }
    }

    /// Gives a peer one entry more than the starting manager has.
    fn ahead(peer: PeerReport) -> PeerReport {
        PeerReport {
            last: at(OWN_LAST + 1),
            ..peer
        }
    }

    /// Moves a peer to an epoch that a recovery has forked from the starting manager's.
    fn recovered(peer: PeerReport) -> PeerReport {
        PeerReport {
            epoch: Epoch::new(OWN_EPOCH).fork(8, &[]),
            ..peer
        }
    }

    /// Moves a peer to an epoch that does not descend from the starting manager's.
    fn foreign(peer: PeerReport) -> PeerReport {
        PeerReport {
            epoch: Epoch::new(9),
            ..peer
        }
    }

    fn peers<const N: usize>(peers: [PeerReport; N]) -> Responses {
        Responses {
            peers: peers.into(),
            ..Default::default()
        }
    }

    fn opaque(peer: OpaquePeer) -> Responses {
        Responses {
            opaque: [(addr(), peer)].into(),
            ..Default::default()
        }
    }

    /// Returns the response of another manager that is attempting a recovery too.
    fn rival(last_index: u64, raft_id: u64) -> Responses {
        let rival = PeerReport {
            last: at(last_index),
            raft_id,
            ..idle()
        };
        Responses {
            rivals: vec![rival],
            ..Default::default()
        }
    }

    #[test]
    fn empty_manager_joins_unless_it_is_removed_or_the_cluster_is_split() {
        let start = Start(Empty, PLAIN);
        start.check(peers([]), AT_ONCE, Ok(Join(None)));
        start.check(peers([denier()]), AT_ONCE, Err(NodeRemoved(addr())));

        // Two epochs are a split brain only if both have a leader.
        let one_leader = peers([recovered(live()), idle()]);
        start.check(one_leader, AT_ONCE, Ok(Join(None)));
        let two_leaders = peers([recovered(live()), live()]);
        start.check(two_leaders, AT_ONCE, Err(AmbiguousJoin(addr(), addr())));
        start.check(peers([live(), live()]), AT_ONCE, Ok(Join(None)));

        // The error names the recovered side first.
        let old = PeerReport {
            addr: "old".into(),
            ..live()
        };
        let refused = || Err(AmbiguousJoin(addr(), "old".into()));
        start.check(peers([old.clone(), recovered(live())]), AT_ONCE, refused());
        start.check(peers([recovered(live()), old]), AT_ONCE, refused());
    }

    #[test]
    fn first_manager_creates_a_cluster_unless_told_to_rejoin() {
        let (responses, addr) = (peers([recovered(live()), live()]), addr());
        let mut facts = Start(Empty, PLAIN).facts(&responses);
        facts.can_bootstrap = true;
        assert_eq!(mode(&facts), Ok(Bootstrap));

        let pending = PendingJoin {
            addr: Some(addr.clone()),
        };
        facts.pending_join = Some(&pending);
        assert_eq!(mode(&facts), Ok(Join(Some(addr.clone()))));
    }

    #[test]
    fn missing_or_corrupt_data_is_never_recovered() {
        Start(Empty, FLAG).check(peers([]), AT_ONCE, Err(NothingToRecover));

        // The error says whether a peer has responded, because the remedy depends on that.
        let error = StartError::Corrupt { has_peers: true };
        Start(Corrupt, PLAIN).check(peers([live()]), AT_ONCE, Err(error.clone()));
        Start(Corrupt, PLAIN).check(opaque(OpaquePeer::Engine), AT_ONCE, Err(error));
        let error = StartError::Corrupt { has_peers: false };
        Start(Corrupt, FLAG).check(peers([]), AT_ONCE, Err(error));
    }

    #[test]
    fn member_resumes_unless_it_is_a_copy_or_removed() {
        let start = Start(Intact(own_log()), PLAIN);
        start.check(peers([]), AT_ONCE, Ok(Resume));
        start.check(peers([ahead(live())]), AT_ONCE, Ok(Resume));
        start.check(peers([copy()]), AT_ONCE, Err(Duplicate(addr())));

        // Neither another epoch nor a recovery in progress keeps a member from resuming.
        start.check(peers([recovered(live()), idle()]), AT_ONCE, Ok(Resume));
        start.check(peers([recovered(idle())]), AT_ONCE, Ok(Resume));
        start.check(peers([foreign(live())]), AT_ONCE, Ok(Resume));
        start.check(rival(OWN_LAST + 1, 2), AT_ONCE, Ok(Resume));

        // A member believes a removal only from its own epoch, and only if no peer there has a
        // leader, since the removal may have been undone.
        start.check(peers([denier()]), AT_ONCE, Err(NodeRemoved(addr())));
        start.check(peers([denier(), live()]), AT_ONCE, Ok(Resume));
        start.check(peers([foreign(denier())]), AT_ONCE, Ok(Resume));
    }

    #[test]
    fn recovery_proceeds_unless_a_peer_would_keep_more_writes() {
        let start = Start(Intact(own_log()), FLAG);
        start.check(peers([]), AFTER_PROBES, Ok(FORCED));

        // Two peers are a majority, so they first get the time to elect a leader.
        start.check(peers([idle(), stale()]), AFTER_ELECTION, Ok(FORCED));

        // A peer's log is later if it is longer, or if it ends in a later term.
        start.check(peers([ahead(idle())]), AFTER_PROBES, Err(Outdated(addr())));
        let last = LogPosition { index: 3, term: 3 };
        let later_term = PeerReport { last, ..idle() };
        start.check(peers([later_term]), AFTER_PROBES, Err(Outdated(addr())));

        // The members of an earlier epoch count neither as a majority nor for their logs.
        let fenced = PeerReport {
            epoch: Epoch::new(OWN_EPOCH - 1),
            ..ahead(idle())
        };
        let start = Start(Intact(own_log()), COMMAND);
        start.check(peers([fenced.clone(), fenced]), AFTER_PROBES, Ok(FORCED));
    }

    #[test]
    fn recovery_does_not_proceed_beside_a_cluster_that_lives_on() {
        let flag = Start(Intact(own_log()), FLAG);
        let command = Start(Intact(own_log()), COMMAND);

        // The flag may have been left in a unit file, so it simply resumes in a live cluster.
        flag.check(peers([live()]), AFTER_PROBES, Ok(Resume));
        flag.check(peers([copy()]), AFTER_PROBES, Err(Duplicate(addr())));
        command.check(peers([live()]), AFTER_PROBES, Err(ClusterAlive(addr())));

        // The cluster also lives on in a successor epoch, or in any epoch that has a leader.
        let refused = || Err(LeftBehind(addr()));
        flag.check(peers([recovered(live())]), AFTER_PROBES, refused());
        command.check(peers([recovered(idle())]), AFTER_PROBES, refused());
        command.check(peers([foreign(live())]), AFTER_PROBES, refused());
    }

    #[test]
    fn recovery_does_not_revive_a_node_that_any_epoch_has_removed() {
        let responses = peers([foreign(denier())]);
        Start(Intact(own_log()), FLAG).check(responses, AT_ONCE, Err(NodeRemoved(addr())));
    }

    #[test]
    fn rival_recoveries_are_ranked_by_log_and_then_by_raft_id() {
        let start = Start(Intact(own_log()), FLAG);
        let refused = || Err(Rival(addr()));

        // A manager that does not outrank its rival gives up.
        start.check(rival(OWN_LAST + 1, 2), AT_ONCE, refused());
        start.check(rival(OWN_LAST, OWN_ID), AT_ONCE, refused());

        // A manager that does waits for the rival to yield. These rivals never do.
        start.check(rival(OWN_LAST, OWN_ID - 1), AFTER_RIVAL, refused());
        start.check(rival(OWN_LAST - 1, OWN_ID + 1), AFTER_RIVAL, refused());

        // A rival that is still opening its data reports zeros, and cannot be ranked yet.
        let opening = rival(0, 0);
        let mut facts = start.facts(&opening);
        facts.waited = facts.election_timeout * NEVER;
        assert_eq!(choose(&facts), Ok(Choice::Wait));
    }

    #[test]
    fn recovery_is_refused_if_a_peer_with_an_unknown_log_may_still_serve() {
        use OpaquePeer::{DiskFull, Engine, Locked, Untrusted};
        let start = Start(Intact(own_log()), FLAG);

        // Engines report no leader, so they are assumed to have one if a quorum is running.
        start.check(opaque(Engine), AFTER_PROBES, Ok(FORCED));
        let quorum = Responses {
            peers: vec![idle()],
            ..opaque(Engine)
        };
        start.check(quorum, AFTER_PROBES, Err(EngineQuorum(addr())));

        // These managers are not lost, so the operator must repair them instead.
        start.check(opaque(Locked), AFTER_PROBES, Err(PeerLocked(addr())));
        start.check(opaque(DiskFull), AFTER_PROBES, Err(PeerDiskFull(addr())));
        start.check(opaque(Untrusted), AFTER_PROBES, Err(PeerUntrusted(addr())));
    }

    #[test]
    fn sole_member_starts_unless_its_group_has_grown_since() {
        let sole = Intact(LocalLog {
            other_members: 0,
            ..own_log()
        });
        let (plain, flag) = (Start(sole, PLAIN), Start(sole, FLAG));

        // A sole member waits only if a peer responds.
        Start(sole, COMMAND).check(peers([]), AT_ONCE, Ok(FORCED));
        Start(sole, COMMAND).check(peers([idle()]), AFTER_ELECTION, Ok(FORCED));

        // A peer with a leader and a later log shows that the group has grown. The starting manager
        // would elect itself, and be a second leader.
        let grown = || peers([ahead(live())]);
        plain.check(grown(), AT_ONCE, Err(LeftBehind(addr())));
        flag.check(grown(), AFTER_PROBES, Err(LeftBehind(addr())));

        // A peer of another epoch does not show that. Nor do two peers, of which one has a leader
        // and the other a later log.
        plain.check(peers([recovered(live())]), AT_ONCE, Ok(Resume));
        plain.check(peers([recovered(ahead(live()))]), AT_ONCE, Ok(Resume));
        plain.check(peers([live(), ahead(idle())]), AT_ONCE, Ok(Resume));
    }

    #[test]
    fn restored_backup_runs_beside_its_cluster_only_at_a_new_address() {
        let log = LocalLog {
            restored: true,
            ..own_log()
        };

        // A backup starts only through a recovery, and only if its cluster is gone.
        Start(Intact(log), PLAIN).check(peers([]), AT_ONCE, Err(Restored));
        let restore = Start(Intact(log), FLAG);
        restore.check(peers([]), AFTER_PROBES, Ok(FORCED));
        restore.check(peers([live()]), AFTER_PROBES, Err(LeftBehind(addr())));

        // At a new address it may be a restore drill, which must not fence the live cluster.
        let moved = LocalLog {
            new_address: true,
            ..log
        };
        let drill = Start(Intact(moved), FLAG);
        drill.check(peers([]), AFTER_PROBES, Ok(FORCED));
        drill.check(peers([live()]), AFTER_PROBES, Ok(DETACHED));
        drill.check(opaque(OpaquePeer::Locked), AFTER_PROBES, Ok(DETACHED));

        // A new address alone makes no drill.
        let member = Intact(LocalLog {
            restored: false,
            ..moved
        });
        let successor = peers([recovered(live())]);
        Start(member, FLAG).check(successor, AFTER_PROBES, Err(LeftBehind(addr())));
    }

    /// Returns the mode, the pause and the grace period of a start, once all waiting is over.
    #[track_caller]
    fn startup(start: Start, responses: Responses) -> (StartMode, Pause, Grace) {
        let mut facts = start.facts(&responses);
        facts.waited = facts.election_timeout * NEVER;
        match choose(&facts) {
            Ok(Choice::Start(startup)) => (startup.mode, startup.pause, startup.grace),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn pause_and_grace_follow_from_the_data_and_the_request() {
        use Grace::{LostManagers, NoLeader};
        use Pause::{Clear, Keep, Set};
        let data = |other_members, restored| {
            Intact(LocalLog {
                other_members,
                restored,
                ..own_log()
            })
        };
        let (member, sole) = (data(2, false), data(0, false));
        let (backup, sole_backup) = (data(2, true), data(0, true));

        // No peer responds.
        for (data, request, expected) in [
            (Empty, PLAIN, (Join(None), Clear, Grace::None)),
            (member, PLAIN, (Resume, Keep, NoLeader)),
            (member, FLAG, (FORCED, Keep, LostManagers)),
            (member, COMMAND, (FORCED, Keep, LostManagers)),
            (sole, PLAIN, (Resume, Keep, NoLeader)),
            (sole, FLAG, (FORCED, Set, Grace::None)),
            (sole, COMMAND, (FORCED, Keep, LostManagers)),
            (backup, FLAG, (FORCED, Set, LostManagers)),
            (backup, COMMAND, (FORCED, Set, LostManagers)),
            (sole_backup, FLAG, (FORCED, Set, Grace::None)),
            (sole_backup, COMMAND, (FORCED, Set, Grace::None)),
        ] {
            let chosen = startup(Start(data, request), peers([]));
            assert_eq!(chosen, expected, "{data:?}, {request:?}");
        }

        // The nodes of a cluster that has a leader are connected already.
        for request in [PLAIN, FLAG] {
            let chosen = startup(Start(member, request), peers([live()]));
            assert_eq!(chosen, (Resume, Keep, Grace::None));
        }
    }

    /// The promises of a start, checked for every combination of its facts.
    mod every_combination {
        use std::collections::HashSet;
        use std::mem::discriminant;

        use super::*;

        fn all_data() -> Vec<RaftData> {
            let mut all = vec![Empty, Corrupt];
            for other_members in [0, 1, 2] {
                for restored in [false, true] {
                    for new_address in [false, true] {
                        all.push(Intact(LocalLog {
                            other_members,
                            restored,
                            new_address,
                            ..own_log()
                        }));
                    }
                }
            }
            all
        }

        /// Returns every report that a start can tell from the others.
        fn all_reports() -> Vec<PeerReport> {
            let mut all = Vec::new();
            for peer in [idle(), live(), stale()] {
                all.extend([peer.clone(), recovered(peer.clone()), foreign(peer)]);
            }

            // Each of these variations doubles the list.
            let variations: [fn(PeerReport) -> PeerReport; 3] = [
                ahead,
                |peer| PeerReport {
                    raft_id: OWN_ID,
                    ..peer
                },
                |peer| PeerReport {
                    removal: Removal::Node,
                    ..peer
                },
            ];
            for vary in variations {
                all.extend(all.clone().into_iter().map(vary));
            }
            all
        }

        /// Returns the responses of up to two peers, a manager with an unknown log, and a rival.
        /// The second peer only makes a majority, or the other side of a split brain.
        fn all_responses() -> Vec<Responses> {
            use OpaquePeer::{DiskFull, Engine, Locked, Untrusted};

            let mut groups = vec![Vec::new()];
            for first in all_reports() {
                groups.push(vec![first.clone()]);
                groups.extend([idle(), live()].map(|second| vec![first.clone(), second]));
            }
            let mut unknown_logs = vec![peers([])];
            unknown_logs.extend([Engine, Locked, DiskFull, Untrusted].map(opaque));
            let (opening, behind, in_front) = (rival(0, 0), rival(1, 2), rival(OWN_LAST + 1, 2));
            let rivals = [peers([]), opening, behind, in_front];

            let mut all = Vec::new();
            for group in &groups {
                for unknown_log in &unknown_logs {
                    all.extend(rivals.iter().map(|rival| Responses {
                        peers: group.clone(),
                        opaque: unknown_log.opaque.clone(),
                        rivals: rival.rivals.clone(),
                    }));
                }
            }
            all
        }

        fn for_each_combination(mut check: impl FnMut(&StartFacts<'_>)) {
            let joins = [None, Some(addr())].map(|addr| PendingJoin { addr });
            let all_responses = all_responses();
            let mut check_each_round = |start: &Start, can_bootstrap, pending_join| {
                for responses in &all_responses {
                    let mut facts = start.facts(responses);
                    (facts.can_bootstrap, facts.pending_join) = (can_bootstrap, pending_join);
                    for wait in [AT_ONCE, AFTER_PROBES, AFTER_ELECTION, AFTER_RIVAL] {
                        facts.waited = facts.election_timeout * wait;
                        check(&facts);
                    }
                }
            };

            for data in all_data() {
                for request in [PLAIN, FLAG, COMMAND] {
                    for can_bootstrap in [false, true] {
                        for pending_join in [None, Some(&joins[0]), Some(&joins[1])] {
                            check_each_round(&Start(data, request), can_bootstrap, pending_join);
                        }
                    }
                }
            }
        }

        /// Asserts that the conclusion holds if the premise does.
        macro_rules! promise {
            ($facts:expr, if $premise:expr => $conclusion:expr) => {
                let is_kept = if $premise { $conclusion } else { true };
                assert!(is_kept, "{:#?} leads to {:?}", $facts, choose($facts));
            };
        }

        /// Checks what is promised about the data and the markers.
        fn check_start(facts: &StartFacts<'_>, startup: &Startup) {
            let Startup { mode, pause, .. } = startup;
            let is_forced = matches!(mode, Force { .. });
            let is_new_member = matches!(mode, Bootstrap | Join(_));
            let (is_restored, is_sole_member) = match facts.data {
                Intact(log) => (log.restored, log.other_members == 0),
                Empty | Corrupt => (false, false),
            };

            // No start uses corrupt data, replaces intact data, or forces a recovery unasked.
            assert_ne!(facts.data, Corrupt);
            assert_eq!(is_new_member, facts.data == Empty, "{facts:#?}");
            promise!(facts, if facts.request == PLAIN => !is_forced);
            promise!(facts, if facts.request == COMMAND => is_forced);

            // A manager that has begun to join never creates a cluster.
            let may_create = facts.can_bootstrap && facts.pending_join.is_none();
            promise!(facts, if *mode == Bootstrap => may_create && facts.request == PLAIN);

            // Restored or salvaged data starts only forced and paused, and a group of one that the
            // flag forces is paused too. Nothing else is, so not a survivor with the current state.
            let is_put_back = is_forced && is_sole_member && facts.request == FLAG;
            promise!(facts, if is_restored => is_forced);
            assert_eq!(
                *pause == Pause::Set,
                is_restored || is_put_back,
                "{facts:#?}"
            );

            // Only empty data drops a pending pause.
            assert_eq!(*pause == Pause::Clear, facts.data == Empty, "{facts:#?}");

            // A member that resumes keeps its fence, and every new member is rid of it.
            assert_eq!(startup.clears_fence, *mode != Resume, "{facts:#?}");

            // The flag is used up whether it has acted or has found a leader.
            assert_eq!(startup.marks_flag_used, facts.request == FLAG, "{facts:#?}");

            // Only a forced recovery has lost managers.
            promise!(facts, if startup.grace == Grace::LostManagers => is_forced);
            promise!(facts, if startup.grace == Grace::NoLeader => *mode == Resume);
        }

        /// Checks what is promised about the other managers, for a start with intact data.
        fn check_peers(facts: &StartFacts<'_>, log: &LocalLog, mode: &StartMode) {
            let Responses {
                peers,
                opaque,
                rivals,
            } = facts.responses;
            let any_member = |test: &dyn Fn(&PeerReport) -> bool| {
                peers
                    .iter()
                    .any(|peer| peer.epoch.id == OWN_EPOCH && test(peer))
            };

            // A raft ID never runs twice, and the flag resumes only beside a leader of its epoch.
            if *mode == Resume {
                assert!(
                    peers.iter().all(|peer| peer.raft_id != OWN_ID),
                    "{facts:#?}"
                );
                promise!(facts, if facts.request == FLAG => any_member(&|it| it.has_leader(log)));
                return;
            }

            // Of managers that are forced at once and reach each other, at most one proceeds.
            assert!(rivals.is_empty(), "{facts:#?}");

            // Only a backup at a new address runs beside its cluster.
            if *mode == DETACHED {
                assert!(log.restored && log.new_address, "{facts:#?}");
                return;
            }

            // Any other recovery gives up no leader, no successor and no later write.
            for peer in peers {
                assert!(!peer.has_leader(log), "{facts:#?}");
                assert!(!peer.epoch.succeeds(OWN_EPOCH), "{facts:#?}");
            }
            assert!(
                !any_member(&|peer| peer.last.index > OWN_LAST),
                "{facts:#?}"
            );
            assert!(
                opaque.values().all(|it| *it == OpaquePeer::Engine),
                "{facts:#?}"
            );

            // It revives no removed node, and takes no member for lost without waiting.
            let is_removed = peers.iter().any(|peer| peer.removal == Removal::Node);
            promise!(facts, if is_removed => peers.iter().any(|peer| peer.leader.is_some()));
            promise!(facts, if log.other_members > 0 => facts.waited > Duration::ZERO);
        }

        /// Checks that only a recovery waits, and without limit only for a rival that opens its data.
        fn check_wait(facts: &StartFacts<'_>) {
            let is_overdue = facts.waited >= facts.election_timeout * AFTER_RIVAL;
            let is_rival_opening = facts.responses.rivals.iter().any(|it| it.raft_id == 0);
            assert_ne!(facts.request, PLAIN, "{facts:#?}");
            promise!(facts, if is_overdue => is_rival_opening);
        }

        #[test]
        fn keeps_the_promises_of_a_start() {
            let mut modes = HashSet::new();
            let mut refusals = HashSet::new();
            for_each_combination(|facts| match choose(facts) {
                Ok(Choice::Start(startup)) => {
                    check_start(facts, &startup);
                    if let Intact(log) = &facts.data {
                        check_peers(facts, log, &startup.mode);
                    }
                    modes.insert((discriminant(&startup.mode), startup.mode == DETACHED));
                }
                Ok(Choice::Wait) => check_wait(facts),
                Err(refusal) => {
                    refusals.insert(discriminant(&refusal));
                }
            });

            // The combinations reach every mode, a drill and every kind of refusal.
            assert_eq!((modes.len(), refusals.len()), (5, 14));
        }
    }
}
