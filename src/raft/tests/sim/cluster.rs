//! The simulated hosts and network, and the invariant checks.
//!
//! Time advances in *steps* of 50 ms. An *epoch* is one branch of the cluster's history; each
//! forced recovery starts a new one. A host's *flag* is `--force-new-cluster`, which must act only
//! once even if it stays in the host's systemd unit file.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

use super::disk::{Crash, Data, Disk, DiskState, POWER_LOSS, RETENTION, State};
use crate::api::admin::{Epoch, Hello, RaftHealth};
use crate::api::raftpb;
use crate::api::types::RaftMember;
use crate::raft::apply::{Applier, ApplyStep};
use crate::raft::convert::{self, ChangeKind};
use crate::raft::error::Fatal;
use crate::raft::inbox::Request;
use crate::raft::membership::bootstrap::initial_log;
use crate::raft::membership::conf_change::{Change, ChangeResult};
use crate::raft::membership::fence::{Fence, FenceRecord};
use crate::raft::membership::recovery::fork_entries;
use crate::raft::membership::start_mode::{
    self, Choice, LocalLog, PeerReport, RaftData, RecoveryRequest, Responses, StartError,
    StartFacts, StartMode,
};
use crate::raft::node::{Applied, Node};
use crate::raft::storage::{LogStore as _, LogView};
use crate::raft::transport::admission::{JoinPlan, plan_join};
use crate::raft::transport::handshake::{Capabilities, PeerDirectory, Rejection};
use crate::raft::{Config, Handle, Outbox, QuorumStatus};
use crate::storage::dir::quarantine::COPIES_MAX;
use crate::storage::dir::safety::PendingJoin;
use crate::storage::{Proposal, Proposer as _};

/// The number of hosts. They are identified by index, and named `m1`, `m2` and so on.
pub(crate) const HOSTS: usize = 5;
/// Simulation steps per virtual second.
pub(crate) const SECOND: u64 = 20;
const STEP: Duration = Duration::from_millis(1000 / SECOND);
/// The length of a raft tick, and the election timeout in ticks, unless a host sets its own.
const STEPS_PER_TICK: u64 = 4;
const ELECTION_TICKS: usize = 5;
/// The seconds for which a leaderless member may reach a successor before it must be fenced.
const FENCE_SECONDS: u64 = 5;
/// The seconds for which a fence outlasts its successor without [`Mechanism::StoredFence`].
const UNSTORED_FENCE_SECONDS: u64 = 10;
/// The number of steps within which a connected majority must commit a write.
const LIVENESS_TIMEOUT: u64 = 40 * SECOND;

/// A safety mechanism that a test disables to show that the simulator notices.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mechanism {
    /// A joiner votes only after it has caught up.
    Learners,
    /// Members announce their current address to their peers.
    Handshake,
    /// A member that has no leader and reaches a successor epoch neither campaigns nor votes.
    Fence,
    /// The fence outlasts a restart of the member, and any absence of the successor.
    StoredFence,
    /// A host records that its flag has acted.
    FlagMarker,
    /// After a start, a member supports only a candidate whose log is as up-to-date as that of
    /// every voter that it can reach, because its own disk may have been rolled back.
    FirstElectionRule,
    /// A leader that cannot commit steps down, even if its heartbeats are answered.
    Resignation,
}

/// A broken invariant.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Violation {
    #[error("{host} lost acknowledged write {write}")]
    LostWrite { host: String, write: u64 },
    #[error("{host} diverged from its epoch at index {index}")]
    Diverged { host: String, index: u64 },
    #[error("the connected majority around {0} commits nothing")]
    NoProgress(String),
    #[error("{0} was elected although it had reached a successor while it had no leader")]
    ElectedBesideSuccessor(String),
    #[error("{0} forced a new cluster beside another that it reached")]
    ForcedBesideSuccessor(String),
    #[error("{host} is marked as diverged, but {act}")]
    MarkedMemberServed { host: String, act: &'static str },
    #[error("{0} resigned although it was committing")]
    ResignedWhileCommitting(String),
    #[error("a flag acted twice on {0}")]
    FlagActedTwice(String),
    #[error("the repaired cluster does not converge")]
    NotConverged,
    #[error("raft member failed: {0}")]
    Failed(String),
}

pub(crate) type Result<T = ()> = std::result::Result<T, Violation>;

pub(crate) fn name(host: usize) -> String {
    format!("m{}", host + 1)
}

#[derive(Clone, Default)]
struct SimOutbox {
    /// The sender's disk.
    disk: Disk,
    messages: Arc<Mutex<Vec<raftpb::Message>>>,
    /// The capabilities that each connected peer reported when the connection opened, by raft ID.
    peers: Arc<Mutex<BTreeMap<u64, Arc<Capabilities>>>>,
    /// Whether the peers report that they are receiving the fragments of a large entry.
    is_sending_fragments: Arc<Mutex<bool>>,
}

impl Outbox for SimOutbox {
    fn send(&mut self, messages: Vec<raftpb::Message>) {
        for message in &messages {
            self.disk.lock().data.assert_backs(message);
        }
        self.messages.lock().extend(messages);
    }

    fn is_receiving(&self, _raft_id: u64) -> bool {
        *self.is_sending_fragments.lock()
    }

    fn capabilities(&self, raft_id: u64) -> Option<Arc<Capabilities>> {
        self.peers.lock().get(&raft_id).cloned()
    }
}

/// A running raft member.
struct Member {
    node: Node<Disk>,
    applier: Applier<Disk>,
    handle: Handle,
    outbox: SimOutbox,
    directory: PeerDirectory,
    fence: Fence,
    /// How long the member has had no leader while it reached a successor. The simulator counts
    /// this itself, so that it notices if `fence` is wrong.
    seconds_beside_successor: u64,
    seconds_without_successor: u64,
    /// The highest commit index that the member has had as leader, and the step that reached it.
    leader_commit: u64,
    leader_commit_step: u64,
    /// Whether the member has been short of CPU time since its start.
    was_starved: bool,
}

/// A manager that is calling `Join`.
#[derive(Clone)]
struct Joiner {
    raft_id: u64,
    /// The address to join through, or `None` for any manager.
    via: Option<String>,
}

/// `--force-new-cluster` in a host's systemd unit file.
#[derive(Default)]
struct UnitFlag {
    /// The marker that makes a start ignore the flag.
    is_marked: bool,
    has_acted: bool,
}

/// The fate of raft data that a host gives up.
#[derive(Clone, Copy, PartialEq)]
enum Discard {
    /// Deleted by the operator.
    Wipe,
    /// Moved aside with its encryption keys, until newer copies evict it.
    Quarantine,
    /// Deleted by the manager, because a quorum is known to hold it.
    Erase,
}

#[derive(Default)]
enum Process {
    #[default]
    Down,
    Joining(Joiner),
    /// Deciding on a forced recovery, since this step.
    Forcing(RecoveryRequest, u64),
    Running(Box<Member>),
}

#[derive(Default)]
pub(crate) struct Host {
    pub disk: Disk,
    /// Hosts can communicate only within their partition.
    pub partition: u8,
    /// A host of the same partition with which this one cannot communicate.
    pub cut_off_from: Option<usize>,
    /// Whether the host answers heartbeats, but stores no entries or snapshots.
    pub is_lagging: bool,
    /// Whether the host's link loses large messages in both directions. Those are
    /// snapshots, and appends with any entry but the empty first one of a term.
    pub loses_large_messages: bool,
    /// The tick of the next start, which then has the default election timeout in ticks.
    pub tick: Option<Duration>,
    /// The step until which the member's threads hang, as in an fsync. Messages queue up meanwhile.
    stalled_until: u64,
    /// The host named by `--join-addr`.
    pub join_via: Option<usize>,
    addr: String,
    /// Whether the host was demoted, and so does not join again after its removal.
    demoted: bool,
    process: Process,
    flag: Option<UnitFlag>,
    /// The stored record of the fence.
    fence: Option<String>,
    /// The host that `swarm-db rejoin --join-addr` named, until this one has caught up.
    rejoin_via: Option<usize>,
    /// The writes in each quarantined copy, oldest first.
    quarantine: Vec<BTreeSet<u64>>,
    /// Whether the host will crash in its next join, right after its admission.
    pub interrupt_join: bool,
}

struct Packet {
    from: usize,
    to: usize,
    hello: Hello,
    message: raftpb::Message,
    /// The sender's state, if the message is a snapshot.
    snapshot: Option<State>,
}

/// A cluster in virtual time.
pub(crate) struct Cluster {
    pub hosts: [Host; HOSTS],
    pub rng: SmallRng,
    /// The probability of losing a message. It also slows the applier, which stops for the current
    /// step with this probability before each piece of work.
    pub loss_probability: f64,
    /// The longest extra message delay, in steps.
    pub delay_steps_max: u64,
    /// Notable events, each with its step.
    pub trace: Vec<(u64, String)>,
    disabled: Option<Mechanism>,
    /// The arbitrary origin of virtual time.
    origin: Instant,
    step: u64,
    /// Packets by delivery step.
    network: BTreeMap<u64, Vec<Packet>>,
    /// Never read, but kept because a removal is cancelled when its receiver is dropped.
    change_results: Vec<tokio::sync::oneshot::Receiver<ChangeResult>>,
    /// The last number that was used as a raft ID or write ID.
    last_id: u64,
    /// The ID of the newest epoch, or 0 before the cluster is created.
    last_epoch: u64,
    /// The epoch from which each later one was forked.
    parent_epochs: BTreeMap<u64, u64>,
    /// The epoch in which each write was acknowledged, by write ID.
    acked: BTreeMap<u64, u64>,
    /// Writes that may be lost, because an operator has wiped a copy of them, or three later
    /// quarantined copies have displaced one.
    discarded_writes: BTreeSet<u64>,
    /// The state hash by epoch and index.
    hashes: BTreeMap<(u64, u64), u64>,
    /// The raft IDs of members that have applied the entry that added them.
    caught_up: BTreeSet<u64>,
    /// The raft IDs of members that must not be elected until they have followed a leader.
    left_behind: BTreeSet<u64>,
    /// Each raft ID with the successor epochs that it has reached while it had a leader.
    served_beside: BTreeSet<(u64, u64)>,
}

impl Cluster {
    pub(crate) fn new(seed: u64, disabled: Option<Mechanism>) -> Cluster {
        Cluster {
            hosts: std::array::from_fn(|host| Host {
                addr: name(host),
                ..Host::default()
            }),
            rng: SmallRng::seed_from_u64(seed),
            loss_probability: 0.0,
            delay_steps_max: 0,
            trace: Vec::new(),
            disabled,
            origin: Instant::now(),
            step: 0,
            network: BTreeMap::new(),
            change_results: Vec::new(),
            last_id: 0,
            last_epoch: 0,
            parent_epochs: BTreeMap::new(),
            acked: BTreeMap::new(),
            discarded_writes: BTreeSet::new(),
            hashes: BTreeMap::new(),
            caught_up: BTreeSet::new(),
            left_behind: BTreeSet::new(),
            served_beside: BTreeSet::new(),
        }
    }

    pub(crate) fn log(&mut self, host: usize, event: impl std::fmt::Display) {
        self.trace
            .push((self.step, format!("{}: {event}", name(host))));
    }

    fn now(&self) -> Instant {
        self.origin + STEP * self.step as u32
    }

    /// Returns the default settings with the timing of a host.
    fn timing(&self, host: usize) -> Config {
        let defaults = Config::new(0, Default::default());
        match self.hosts[host].tick {
            Some(tick) => Config { tick, ..defaults },
            None => Config {
                tick: STEP * STEPS_PER_TICK as u32,
                election_ticks: ELECTION_TICKS,
                ..defaults
            },
        }
    }

    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    fn member(&self, host: usize) -> Option<&Member> {
        match &self.hosts[host].process {
            Process::Running(member) => Some(member),
            Process::Down | Process::Joining(_) | Process::Forcing(..) => None,
        }
    }

    pub(crate) fn handle(&self, host: usize) -> Option<&Handle> {
        self.member(host).map(|member| &member.handle)
    }

    pub(crate) fn is_down(&self, host: usize) -> bool {
        matches!(self.hosts[host].process, Process::Down)
    }

    pub(crate) fn is_forcing(&self, host: usize) -> bool {
        matches!(self.hosts[host].process, Process::Forcing(..))
    }

    /// Returns whether a host waits to rejoin through another than its `--join-addr`.
    pub(crate) fn is_misdirected(&self, host: usize) -> bool {
        let Host {
            rejoin_via,
            join_via,
            ..
        } = self.hosts[host];
        self.member(host).is_none() && rejoin_via.is_some() && rejoin_via != join_via
    }

    pub(crate) fn is_acked(&self, write: u64) -> bool {
        self.acked.contains_key(&write)
    }

    pub(crate) fn epoch(&self, host: usize) -> u64 {
        self.hosts[host].disk.lock().data.epoch.id
    }

    /// Returns whether a host has stored the mark of a diverged state.
    pub(crate) fn is_marked(&self, host: usize) -> bool {
        self.hosts[host].disk.is_marked_diverged().unwrap()
    }

    fn leader_term(&self, host: usize) -> Option<u64> {
        self.handle(host)?.position()?.leader_term
    }

    /// Returns the hosts that `host` can reach, including itself.
    fn reachable(&self, host: usize) -> impl Iterator<Item = usize> {
        (0..HOSTS).filter(move |&peer| {
            self.hosts[peer].partition == self.hosts[host].partition
                && self.hosts[peer].cut_off_from != Some(host)
                && self.hosts[host].cut_off_from != Some(peer)
        })
    }

    /// Returns a leader that `host` can reach, in `epoch` if one is given.
    pub(crate) fn leader_for(&self, host: usize, epoch: Option<u64>) -> Option<usize> {
        self.reachable(host)
            .filter(|peer| self.leader_term(*peer).is_some())
            .filter(|peer| epoch.is_none_or(|epoch| epoch == self.epoch(*peer)))
            .max_by_key(|peer| self.leader_term(*peer))
    }

    fn raft_member(&self, host: usize, raft_id: u64) -> RaftMember {
        RaftMember {
            raft_id,
            node_id: name(host),
            addr: self.hosts[host].addr.clone(),
            status: None,
        }
    }

    // Operator and client actions

    /// Starts a host's manager without the flag, killing it first if it runs.
    pub(crate) fn start(&mut self, host: usize) -> Result {
        self.hosts[host].flag = None;
        self.start_member(host, None)
    }

    /// Puts the flag into a host's unit file, unless it is there already, and restarts the manager.
    pub(crate) fn force(&mut self, host: usize) -> Result {
        self.hosts[host].flag.get_or_insert_default();
        self.reboot(host)
    }

    /// Restarts a host's manager with the flag in its unit file, if any.
    pub(crate) fn reboot(&mut self, host: usize) -> Result {
        let flag = self.hosts[host].flag.as_ref();
        let acts = flag.is_some_and(|flag| !flag.is_marked);
        self.start_member(host, acts.then_some(RecoveryRequest::Flag))
    }

    /// Runs `swarmctl cluster recover`, if the host's manager runs.
    pub(crate) fn recover(&mut self, host: usize) -> Result {
        if self.member(host).is_none() {
            return Ok(());
        }
        self.start_member(host, Some(RecoveryRequest::Command))
    }

    /// Stops a host's manager, runs `swarm-db rejoin` with its `--join-addr`, and starts it.
    pub(crate) fn rejoin(&mut self, host: usize) -> Result {
        self.crash(host, Crash::ProcessExit);
        self.hosts[host].rejoin_via = self.hosts[host].join_via;
        if self.hosts[host].disk.lock().data.raft_id != 0 {
            self.discard(host, Discard::Quarantine)?;
        }
        self.start(host)
    }

    fn start_member(&mut self, host: usize, request: Option<RecoveryRequest>) -> Result {
        self.crash(host, Crash::ProcessExit);
        self.hosts[host].demoted = false;
        let Some(request) = request else {
            return self.try_start(host, None, 0);
        };
        self.hosts[host].process = Process::Forcing(request, self.step);
        Ok(())
    }

    /// Probes the peers once, and starts the manager or refuses to unless the choice is to wait.
    fn try_start(&mut self, host: usize, request: Option<RecoveryRequest>, steps: u64) -> Result {
        match self.choose_start_mode(host, request, STEP * steps as u32) {
            Ok(Choice::Wait) => Ok(()),
            Ok(Choice::Start(startup)) => {
                self.log(host, format!("starting in mode {:?}", startup.mode));
                if startup.marks_flag_used {
                    self.use_flag(host)?;
                }
                self.start_in_mode(host, &startup.mode)
            }
            Err(error) => {
                self.log(host, format!("start refused: {error:?}"));
                self.hosts[host].process = Process::Down;
                // After a refused command, the manager goes on as before.
                if request == Some(RecoveryRequest::Command) {
                    return self.try_start(host, None, 0);
                }
                Ok(())
            }
        }
    }

    /// Makes a host's member hang for a number of steps, or until it is killed.
    pub(crate) fn stall(&mut self, host: usize, steps: u64) {
        self.hosts[host].stalled_until = self.step + steps;
    }

    /// Runs for a second, in which a host's member oversleeps and gets only the last step.
    pub(crate) fn starve(&mut self, host: usize) -> Result {
        let slept_at = self.now();
        self.stall(host, SECOND);
        self.run(SECOND - 1)?;

        let woke_at = self.now() + STEP;
        if let Process::Running(member) = &mut self.hosts[host].process {
            let deadline = member.node.deadline(slept_at);
            member.node.observe_sleep(slept_at..woke_at, deadline);
            member.was_starved = true;
        }
        self.run(1)
    }

    /// Kills a host's manager.
    pub(crate) fn crash(&mut self, host: usize, kind: Crash) {
        self.stall(host, 0);
        self.hosts[host].process = Process::Down;
        let mut disk = self.hosts[host].disk.lock();
        let mut data = std::mem::take(&mut disk.data);
        data.crash(kind);

        // All connections end, but only a kernel that still runs tells the peers that the process
        // has exited.
        for peer in (0..HOSTS).filter_map(|peer| self.member(peer)) {
            peer.outbox.peers.lock().remove(&data.raft_id);
        }
        if kind == Crash::ProcessExit {
            for peer in self.reachable(host).filter_map(|peer| self.handle(peer)) {
                peer.report(Request::PeerExited {
                    raft_id: data.raft_id,
                });
            }
        }

        // A fault of the disk outlasts the process, whereas its waiting clients do not.
        *disk = DiskState {
            data,
            fault: disk.fault,
            ..DiskState::default()
        };
    }

    /// Kills a host's manager and deletes its raft data.
    pub(crate) fn wipe(&mut self, host: usize) -> Result {
        self.crash(host, Crash::ProcessExit);
        self.discard(host, Discard::Wipe)
    }

    /// Kills a host's manager and restores an earlier copy of its raft data. This is outside raft's
    /// fault model, so different entries may later be committed at the lost indexes.
    pub(crate) fn roll_back(&mut self, host: usize, data: Data) {
        self.hashes
            .retain(|(_, index), _| *index <= data.last().index);
        self.hosts[host].disk.lock().data = data;
        self.crash(host, Crash::ProcessExit);
    }

    /// Restarts a host's manager at a new address: `m1` becomes `m1'`.
    pub(crate) fn change_address(&mut self, host: usize) -> Result {
        self.hosts[host].addr.push('\'');
        self.start(host)
    }

    /// Requests a host's removal. If the host leads, only transfers leadership, as a real leader
    /// does when it is demoted.
    pub(crate) fn demote(&mut self, host: usize) {
        let epoch = Some(self.epoch(host));
        let Some(leader) = (0..HOSTS).find_map(|observer| self.leader_for(observer, epoch)) else {
            return;
        };
        if leader == host {
            let (reply, _) = tokio::sync::oneshot::channel();
            return self.request(
                leader,
                Request::Transfer {
                    reply,
                    is_urgent: false,
                },
            );
        }

        self.hosts[host].demoted = true;
        let raft_id = self.hosts[host].disk.lock().data.raft_id;
        self.request_conf_change(leader, ChangeKind::Remove, self.raft_member(host, raft_id));
    }

    /// Makes a leader remove itself, as in a forced demotion.
    pub(crate) fn remove_leader(&mut self, leader: usize) {
        let handle = self.handle(leader).unwrap();
        handle.set_force_demotion(&name(leader), true);
        let member = self.raft_member(leader, handle.raft_id());
        self.hosts[leader].demoted = true;
        self.request_conf_change(leader, ChangeKind::Remove, member);
    }

    /// Makes an applied entry unreadable, if the log has one before the applied index.
    pub(crate) fn corrupt(&mut self, host: usize) {
        let data = &mut self.hosts[host].disk.lock().data;
        data.sync_state();
        let applied = data.truncated.index + 1..data.state.applied.index;
        if !applied.is_empty() {
            data.corrupt_index = Some(self.rng.random_range(applied));
        }
    }

    /// Tells a running member that its state differs from a majority's.
    pub(crate) fn mark_diverged(&self, host: usize) {
        let (reply, _) = tokio::sync::oneshot::channel();
        self.request(host, Request::MarkDiverged { reply });
    }

    /// Proposes a write on `host`, and returns its ID unless it was rejected.
    pub(crate) fn write(&mut self, host: usize) -> Option<u64> {
        let term = self.leader_term(host)?;
        let write = self.next_id();
        let proposal = Proposal {
            request_id: write,
            data: write.to_be_bytes().into(),
            term,
        };
        self.handle(host)?.propose(proposal).ok()?;
        self.hosts[host].disk.lock().unacked_writes.insert(write);
        Some(write)
    }

    fn request(&self, host: usize, request: Request) {
        self.handle(host)
            .unwrap()
            .shared
            .inbox
            .push_request(request);
    }

    fn request_conf_change(&mut self, leader: usize, mut kind: ChangeKind, member: RaftMember) {
        if kind == ChangeKind::AddLearner && self.disabled == Some(Mechanism::Learners) {
            kind = ChangeKind::Add;
        }
        let (change, result) = Change::new(kind, member);
        self.change_results.push(result);
        self.request(leader, Request::Change(change));
    }

    // The I/O around the startup decisions, as in `manager::startup`

    /// Returns the reachable hosts that `host` has a working address for.
    fn known_hosts(&self, host: usize) -> Vec<usize> {
        let members = self.hosts[host].disk.lock().data.members_at_log_end();
        let has_address = |peer: usize| {
            self.hosts[host].join_via == Some(peer)
                || members
                    .members()
                    .any(|member| member.addr == self.hosts[peer].addr)
        };
        self.reachable(host)
            .filter(|peer| *peer != host && has_address(*peer))
            .collect()
    }

    fn probe_all(&self, host: usize) -> Responses {
        let mut responses = Responses::default();
        for peer in self.known_hosts(host) {
            let data = &self.hosts[peer].disk.lock().data;
            let report = PeerReport {
                addr: self.hosts[peer].addr.clone(),
                epoch: data.epoch.clone(),
                raft_id: data.raft_id,
                leader: self.handle(peer).and_then(|handle| handle.status().leader),
                last: data.last(),
                ..PeerReport::default()
            };
            match self.hosts[peer].process {
                _ if report.last.index == 0 => {}
                Process::Running(_) => responses.peers.push(report),
                Process::Forcing(..) => responses.rivals.push(report),
                Process::Down | Process::Joining(_) => {}
            }
        }
        responses
    }

    /// Returns the epochs forked from that of `host` in which it has a running member's address.
    fn reached_successors(&self, host: usize) -> Vec<u64> {
        let is_successor = |peer: usize| {
            let parent = |epoch: &u64| self.parent_epochs.get(epoch).copied();
            std::iter::successors(parent(&self.epoch(peer)), parent)
                .any(|epoch| epoch == self.epoch(host))
        };
        let has_entries = |peer: usize| self.hosts[peer].disk.lock().data.last().index > 0;
        let known = self.known_hosts(host).into_iter();
        known
            .filter(|&peer| self.member(peer).is_some() && has_entries(peer) && is_successor(peer))
            .map(|peer| self.epoch(peer))
            .collect()
    }

    fn choose_start_mode(
        &self,
        host: usize,
        request: Option<RecoveryRequest>,
        waited: Duration,
    ) -> std::result::Result<Choice, StartError> {
        let responses = &self.probe_all(host);
        let pending_join = self.hosts[host].rejoin_via.map(|peer| PendingJoin {
            addr: Some(self.hosts[peer].addr.clone()),
        });
        let data = &self.hosts[host].disk.lock().data;
        let log = LocalLog {
            epoch: data.epoch.id,
            raft_id: data.raft_id,
            last: data.last(),
            other_members: data
                .members_at_log_end()
                .members()
                .filter(|member| member.node_id != name(host))
                .count(),
            ..LocalLog::default()
        };

        start_mode::choose(&StartFacts {
            request,
            data: if data.hard_state.commit == 0 {
                RaftData::Empty
            } else {
                RaftData::Intact(log)
            },
            can_bootstrap: self.last_epoch == 0,
            pending_join: pending_join.as_ref(),
            responses,
            waited,
            election_timeout: self.timing(host).election_timeout(),
        })
    }

    /// Prepares the raft data for `mode`, and starts the member or its join.
    fn start_in_mode(&mut self, host: usize, mode: &StartMode) -> Result {
        let raft_id = self.next_id();
        let own_record = self.raft_member(host, raft_id);

        let disk = self.hosts[host].disk.clone();
        match mode {
            StartMode::Resume => {}
            StartMode::Bootstrap => {
                let data = &mut disk.lock().data;
                let (hard_state, entries) = initial_log(&[own_record]);
                data.write(&entries, &hard_state);
                self.last_epoch += 1;
                (data.raft_id, data.epoch) = (raft_id, Epoch::new(self.last_epoch));
            }
            StartMode::Force { .. } => {
                // The operator would end up with two recovered clusters, although this host could
                // have known of the first.
                if !self.reached_successors(host).is_empty() {
                    return Err(Violation::ForcedBesideSuccessor(name(host)));
                }

                // Commit the whole log, and entries that leave this host as the only member.
                let data = &mut disk.lock().data;
                let former_members: Vec<_> = data.members_at_log_end().members().cloned().collect();
                let (fork, mut hard_state) = (data.last(), data.hard_state.clone());
                let entries =
                    fork_entries(&own_record, &former_members, fork.index, hard_state.term);
                hard_state.commit = fork.index + entries.len() as u64;
                data.write(&entries, &hard_state);

                self.last_epoch += 1;
                self.parent_epochs.insert(self.last_epoch, data.epoch.id);
                data.epoch = data.epoch.fork(self.last_epoch, &former_members);
                (data.raft_id, data.lost) = (raft_id, Default::default());
            }
            StartMode::Join(via) => {
                let stored_raft_id = &mut disk.lock().data.raft_id;
                if *stored_raft_id == 0 {
                    *stored_raft_id = raft_id;
                }
                self.hosts[host].process = Process::Joining(Joiner {
                    raft_id: *stored_raft_id,
                    via: via.clone(),
                });
                return Ok(());
            }
        }

        self.launch(host)?;
        if *mode == StartMode::Resume {
            // A member that starts gets no time for an election.
            self.update_fence(host, false, FENCE_SECONDS);
        }
        Ok(())
    }

    /// Sends one `Join` request, and returns the membership changes that the leader plans for it.
    /// The leader starts only the first, as if the call were interrupted, so the joiner must repeat
    /// the request until the plan is empty.
    fn call_join(&mut self, host: usize, leader: usize, raft_id: u64, last_index: u64) -> JoinPlan {
        let fresh_id = self.next_id();
        let handle = self.handle(leader).unwrap();
        let joiner = self.raft_member(host, raft_id);
        let plan = plan_join(
            &handle.configuration(),
            &handle.status().members,
            joiner,
            last_index,
            fresh_id,
        );
        if let Some((kind, member)) = plan.changes.first().cloned() {
            self.request_conf_change(leader, kind, member);
        }
        plan
    }

    /// Makes one attempt to join. If the leader has admitted the host, it starts its member.
    fn join(&mut self, host: usize, joiner: Joiner) -> Result {
        let is_target = |peer: &usize| {
            let via = joiner.via.as_ref();
            via.is_none_or(|addr| *addr == self.hosts[*peer].addr)
        };
        let leader = self
            .reachable(host)
            .filter(is_target)
            .map(|peer| self.epoch(peer))
            .find_map(|epoch| self.leader_for(host, Some(epoch)));
        let Some(leader) = leader else {
            return Ok(());
        };

        let JoinPlan { raft_id, changes } = self.call_join(host, leader, joiner.raft_id, 0);
        // Try again later if changes remain, or if the response is lost.
        if !changes.is_empty() || self.rng.random_bool(self.loss_probability) {
            self.hosts[host].process = Process::Joining(Joiner { raft_id, ..joiner });
            return Ok(());
        }

        // The host is admitted, and begins with an empty log in the epoch of that leader.
        let epoch = self.member(leader).unwrap().directory.epoch().clone();
        self.discard(host, Discard::Erase)?;
        {
            let data = &mut self.hosts[host].disk.lock().data;
            (data.raft_id, data.epoch) = (raft_id, epoch);
        }
        if std::mem::take(&mut self.hosts[host].interrupt_join) {
            self.log(host, "crashed while joining");
            self.crash(host, Crash::ProcessExit);
            return Ok(());
        }

        // The empty log names no members, so their addresses come from the response.
        self.launch(host)?;
        for peer in self.handle(leader).unwrap().configuration().members() {
            self.member(host)
                .unwrap()
                .directory
                .record_address(peer.raft_id, &peer.addr);
        }
        Ok(())
    }

    /// Records that the host's flag acts, and checks that it has not acted before.
    fn use_flag(&mut self, host: usize) -> Result {
        let flag = self.hosts[host].flag.as_mut().unwrap();
        if std::mem::replace(&mut flag.has_acted, true) {
            return Err(Violation::FlagActedTwice(name(host)));
        }
        if self.disabled != Some(Mechanism::FlagMarker) {
            flag.is_marked = true;
        }
        Ok(())
    }

    /// Starts the raft member on the host's current data.
    fn launch(&mut self, host: usize) -> Result {
        let disk = self.hosts[host].disk.clone();
        let Data {
            raft_id,
            epoch,
            state,
            ..
        } = disk.lock().data.clone();
        let record = FenceRecord::decode(raft_id, self.hosts[host].fence.as_deref());
        let mut config = Config {
            raft_id,
            is_fenced: record.is_raised(),
            seed: self.rng.random(),
            reserve_bytes: 0,
            learner_timeout: Duration::from_secs(10),
            ..self.timing(host)
        };
        if self.disabled == Some(Mechanism::Resignation) {
            config.progress_timeouts = 1e6;
        }

        let applied = Applied {
            index: state.applied.index,
            membership: state.membership,
            retention: RETENTION,
        };
        let log = LogView::new(disk.clone(), applied.index, &applied.membership);
        let outbox = SimOutbox {
            disk: disk.clone(),
            ..SimOutbox::default()
        };
        let (node, applier) = Node::new(
            &config,
            log,
            disk,
            applied,
            Box::new(outbox.clone()),
            self.now(),
        )
        .map_err(|error| Violation::Failed(error.to_string()))?;

        self.hosts[host].process = Process::Running(Box::new(Member {
            handle: node.handle(),
            node,
            applier,
            outbox,
            fence: Fence::new(epoch.clone(), record),
            directory: PeerDirectory::new(epoch, raft_id, self.hosts[host].addr.clone()),
            seconds_beside_successor: 0,
            seconds_without_successor: 0,
            leader_commit: 0,
            leader_commit_step: 0,
            was_starved: false,
        }));
        Ok(())
    }

    /// Runs a manager's periodic tasks: peer probes, the fence and the address update.
    fn monitor(&mut self, host: usize) {
        let Some(member) = self.member(host) else {
            return;
        };
        let (status, hello) = (member.handle.status(), member.directory.hello().clone());
        let has_leader = status.leader.is_some();
        if !has_leader {
            self.probe_peers(host, &hello);
        }
        self.report_health_to(host);
        self.update_fence(host, has_leader, 1);

        if self.caught_up.contains(&hello.raft_id) {
            self.hosts[host].rejoin_via = None;
        }

        // A member that has moved updates its address by joining again.
        if status
            .members
            .iter()
            .any(|record| record.raft_id == hello.raft_id && record.addr != hello.addr)
            && let Some(leader) = self.leader_for(host, Some(hello.epoch))
        {
            self.call_join(host, leader, hello.raft_id, status.last);
        }
    }

    /// Gives a round of probes to a member's fence, and notes whether it ought to be raised. The
    /// round counts as `seconds`.
    fn update_fence(&mut self, host: usize, has_leader: bool, seconds: u64) {
        let (peers, successors) = (self.probe_all(host).peers, self.reached_successors(host));
        let Host { process, fence, .. } = &mut self.hosts[host];
        let Process::Running(member) = process else {
            return;
        };

        // Decide without the code under test whether the member is left behind. A successor beside
        // which it has had a leader does not count, because a side that serves goes on serving.
        let raft_id = member.handle.raft_id();
        let mut meetings = successors.iter().map(|epoch| (raft_id, *epoch));
        if has_leader {
            self.served_beside.extend(meetings.clone());
        }
        if meetings.all(|meeting| self.served_beside.contains(&meeting)) {
            member.seconds_beside_successor = 0;
            member.seconds_without_successor += 1;
        } else {
            member.seconds_beside_successor += seconds;
            member.seconds_without_successor = 0;
        }
        if member.seconds_beside_successor >= FENCE_SECONDS {
            self.left_behind.insert(raft_id);
        }

        // Run the real fence, and undo the part that the test has disabled.
        member.fence.observe(has_leader, &peers);
        let record = member.fence.record();
        let is_enforced = match self.disabled {
            Some(Mechanism::Fence) => false,
            Some(Mechanism::StoredFence) => {
                member.seconds_without_successor < UNSTORED_FENCE_SECONDS
            }
            _ => {
                *fence = Some(record.encode());
                true
            }
        };
        member.handle.set_fenced(is_enforced && record.is_raised());
    }

    /// Exchanges handshakes with the known peers, and with the peers that those report.
    fn probe_peers(&self, host: usize, hello: &Hello) {
        let probe = |peer| {
            let directory = &self.member(peer)?.directory;
            self.handshake(host, peer, hello).then(|| {
                self.handshake(peer, host, directory.hello());
                directory.addresses()
            })
        };

        let reported_addrs: Vec<_> = self
            .known_hosts(host)
            .into_iter()
            .filter_map(probe)
            .flatten()
            .collect();
        for peer in self.reachable(host) {
            if peer != host && reported_addrs.contains(&self.hosts[peer].addr) {
                probe(peer);
            }
        }
    }

    // The network

    /// Returns whether `to` accepts messages from `from`, and notifies a removed sender.
    fn handshake(&self, from: usize, to: usize, hello: &Hello) -> bool {
        let Some(receiver) = self.member(to) else {
            return false;
        };
        let mut hello = hello.clone();
        if self.disabled == Some(Mechanism::Handshake) {
            hello.addr.clear();
        }

        let result =
            receiver
                .directory
                .accept(&receiver.handle.configuration(), &hello, &name(from));
        if result == Err(Rejection::Removed)
            && let Some(sender) = self
                .handle(from)
                .filter(|sender| sender.raft_id() == hello.raft_id)
        {
            sender.report_removed();
        }
        result.is_ok()
    }

    /// Returns the host at a peer's address: the one in the raft configuration, or else the one
    /// from its handshake.
    fn route(&self, from: usize, raft_id: u64) -> Option<usize> {
        let sender = self.member(from)?;
        let host_at = |addr: &str| {
            self.reachable(from)
                .find(|peer| self.hosts[*peer].addr == addr)
        };
        let at_listed_addr = sender
            .handle
            .configuration()
            .member(raft_id)
            .and_then(|peer| host_at(&peer.addr));
        at_listed_addr.or_else(|| host_at(&sender.directory.announced_addr(raft_id)?))
    }

    /// Returns the host at a peer's address, if that peer runs there.
    fn route_to_running(&self, from: usize, raft_id: u64) -> Option<usize> {
        self.route(from, raft_id)
            .filter(|peer| self.handle(*peer).map(Handle::raft_id) == Some(raft_id))
    }

    /// Opens and closes a member's connections to the voters, as its transport would. Those of a
    /// follower make no difference.
    fn update_connections(&self, host: usize) {
        let Some(member) = self.member(host) else {
            return;
        };
        let leader = member.handle.shared.status.lock().leader;
        let is_follower = leader.is_some_and(|id| id != member.handle.raft_id());
        if is_follower || self.disabled == Some(Mechanism::FirstElectionRule) {
            return;
        }

        let mut peers = member.outbox.peers.lock();
        for raft_id in member.handle.configuration().voters() {
            let Some(peer) = self.route_to_running(host, raft_id) else {
                peers.remove(&raft_id);
                continue;
            };
            peers.entry(raft_id).or_insert_with(|| {
                let last = self.hosts[peer].disk.lock().data.last();
                member.handle.report(Request::Reconnected);
                Arc::new(Capabilities {
                    raft_tick_ms: self.timing(peer).tick.as_millis() as u64,
                    last_index: last.index,
                    last_term: last.term,
                    ..Capabilities::default()
                })
            });
        }
    }

    /// Tells a member of its peers' marks and of the voters that they cannot reach, as their
    /// acknowledgements would.
    fn report_health_to(&self, host: usize) {
        let member = self.member(host).unwrap();
        let members = member.handle.configuration();
        for (raft_id, capabilities) in member.outbox.peers.lock().iter_mut() {
            let Some(peer) = self.route_to_running(host, *raft_id) else {
                continue;
            };

            let mut health = RaftHealth {
                diverged: self.is_marked(peer),
                ..RaftHealth::default()
            };
            // Only a leader uses this list, which takes long to make.
            if member.handle.shared.status.lock().leader == Some(member.handle.raft_id()) {
                let unreachable = members
                    .voters()
                    .filter(|id| id != raft_id && self.route_to_running(peer, *id).is_none());
                health.unreachable_voters = unreachable.collect();
            }
            Arc::make_mut(capabilities).health = Some(health);
        }
    }

    /// Runs for `seconds` in which the fragments of a large entry hold up all messages of `leader`.
    pub(crate) fn send_fragments(&mut self, leader: usize, seconds: u64) -> Result {
        let member = self.member(leader).unwrap();
        let raft_id = member.handle.raft_id();
        let is_sending = member.outbox.is_sending_fragments.clone();
        *is_sending.lock() = true;
        self.hosts[leader].partition = 1;

        for _ in 0..seconds {
            for peer in (0..HOSTS).filter_map(|peer| self.handle(peer)) {
                peer.report(Request::FragmentArrived { raft_id });
            }
            self.run(SECOND)?;
        }

        *is_sending.lock() = false;
        self.hosts[leader].partition = 0;
        Ok(())
    }

    fn carries_large_messages(&self, from: usize, to: usize) -> bool {
        !self.hosts[from].loses_large_messages && !self.hosts[to].loses_large_messages
    }

    fn send(&mut self, from: usize, mut message: raftpb::Message) {
        let is_lost = self.rng.random_bool(self.loss_probability);
        let has_data = !message.entries.is_empty() || message.snapshot.is_some();
        let is_large =
            message.snapshot.is_some() || message.entries.iter().any(|entry| entry.data.is_some());
        let arrives = |to: &usize| {
            let is_ignored = has_data && self.hosts[*to].is_lagging;
            let is_too_large = is_large && !self.carries_large_messages(from, *to);
            !(is_lost || is_ignored || is_too_large)
        };

        // raft-rs sends a peer nothing more until it learns the outcome of a snapshot.
        let sender = self.member(from).unwrap();
        let Some(to) = self.route(from, message.to()).filter(arrives) else {
            if message.snapshot.is_some() {
                sender.handle.report(snapshot_sent(message.to(), false));
            }
            return;
        };

        // Like the transport, replace the placeholder of raft-rs with the current state.
        let snapshot = message.snapshot.as_mut().map(|snapshot| {
            let state = self.hosts[from].disk.lock().data.state.clone();
            snapshot.metadata = Some(raftpb::SnapshotMetadata {
                conf_state: Some(state.membership.conf_state.clone()),
                index: Some(state.applied.index),
                term: Some(state.applied.term),
            });
            state
        });

        let hello = sender.directory.hello().clone();
        let delivery_step = self.step + 1 + self.rng.random_range(0..=self.delay_steps_max);
        self.network.entry(delivery_step).or_default().push(Packet {
            from,
            to,
            hello,
            message,
            snapshot,
        });
    }

    fn deliver(
        &mut self,
        Packet {
            from,
            to,
            hello,
            message,
            snapshot,
        }: Packet,
    ) {
        let is_accepted =
            self.handshake(from, to, &hello) && self.handle(to).unwrap().raft_id() == message.to();
        if snapshot.is_some()
            && let Some(sender) = self.handle(from)
        {
            sender.report(snapshot_sent(message.to(), is_accepted));
        }
        if !is_accepted {
            return;
        }

        if snapshot.is_some() {
            self.log(to, format!("received a snapshot from {}", name(from)));
            self.hosts[to].disk.lock().received_snapshot = snapshot;
        }
        self.handle(to)
            .unwrap()
            .step(convert::message_from_wire(message).unwrap());
    }

    // Time

    /// Advances virtual time.
    pub(crate) fn run(&mut self, steps: u64) -> Result {
        for _ in 0..steps {
            self.step += 1;
            for packet in self.network.remove(&self.step).unwrap_or_default() {
                self.deliver(packet);
            }
            for host in 0..HOSTS {
                self.update_connections(host);
                self.step_member(host)?;
                match &self.hosts[host].process {
                    _ if !self.step.is_multiple_of(STEPS_PER_TICK) => {}
                    Process::Joining(joiner) => self.join(host, joiner.clone())?,
                    &Process::Forcing(request, since) => {
                        self.try_start(host, Some(request), self.step - since)?;
                    }
                    Process::Down | Process::Running(_) => {}
                }
                if self.step.is_multiple_of(SECOND) {
                    self.monitor(host);
                }
            }
        }
        Ok(())
    }

    /// Does the work of a member's two threads for one step.
    fn step_member(&mut self, host: usize) -> Result {
        if self.step < self.hosts[host].stalled_until {
            return Ok(());
        }
        let now = self.now();
        let was_marked = self.is_marked(host);
        let last_before = self.hosts[host].disk.last_index();
        let Process::Running(member) = &mut self.hosts[host].process else {
            return Ok(());
        };
        let Member {
            node,
            applier,
            handle,
            outbox,
            seconds_beside_successor,
            ..
        } = &mut **member;

        // Run one iteration of the raft loop, and then the applier, which may fall behind.
        let batch = handle
            .shared
            .inbox
            .poll(node.wake_on(), node.deadline(now) <= now);
        let result = batch.map(|batch| node.step(batch, now)).transpose();
        while !self.rng.random_bool(self.loss_probability)
            && applier.step().unwrap() == ApplyStep::Progressed
        {}

        // A member that was left behind may follow a leader, which lifts its fence. If it wins an
        // election first, it has founded a second cluster.
        let leader = handle.shared.status.lock().leader;
        if let Some(leader) = leader {
            *seconds_beside_successor = 0;
            if self.left_behind.remove(&handle.raft_id()) && leader == handle.raft_id() {
                return Err(Violation::ElectedBesideSuccessor(name(host)));
            }
        }

        let messages = std::mem::take(&mut *outbox.messages.lock());
        if was_marked {
            self.check_marked_member(host, last_before, &messages)?;
        }
        self.check_resignation(host, &messages)?;
        for message in messages {
            self.send(host, message);
        }
        self.check_applied(host)?;

        // React to the end of the member as its manager would.
        match result {
            Ok(_) => {}
            Err(Fatal::RestartRequired) => self.start_member(host, None)?,
            Err(Fatal::Removed) => {
                self.log(host, "removed");
                let is_rolled_back = self.handle(host).unwrap().status().is_rolled_back;
                self.crash(host, Crash::ProcessExit);

                // Data may be erased only if a quorum is known to hold it. After a rollback, the
                // group may lack some of it.
                let raft_id = self.hosts[host].disk.lock().data.raft_id;
                let is_expendable = self.hosts[host].demoted || !self.caught_up.contains(&raft_id);
                if is_expendable && !is_rolled_back {
                    self.discard(host, Discard::Erase)?;
                } else {
                    self.discard(host, Discard::Quarantine)?;
                }
                if !self.hosts[host].demoted {
                    self.start_member(host, None)?;
                }
            }
            Err(Fatal::Log(reason)) if reason == POWER_LOSS => {
                self.log(host, reason);
                self.hosts[host].disk.lock().fault = None;
                self.crash(host, Crash::PowerLoss);
            }
            Err(error) => return Err(Violation::Failed(error.to_string())),
        }
        Ok(())
    }

    // Invariants

    /// Checks that a marked member does nothing that depends on its state. It has just run one
    /// step and `sent` these messages. Before that step, its log ended at index `last_before`.
    fn check_marked_member(
        &self,
        host: usize,
        last_before: u64,
        sent: &[raftpb::Message],
    ) -> Result {
        let violation = |act| {
            Err(Violation::MarkedMemberServed {
                host: name(host),
                act,
            })
        };

        // The services, reads and writes all wait for this announcement.
        if self.leader_term(host).is_some() {
            return violation("announced its leadership");
        }

        // A term accepts proposals before it is announced, so this also notices an announcement
        // that would begin and end within one step.
        let proposal = Proposal {
            request_id: 0,
            data: 0u64.to_be_bytes().into(),
            term: self.hosts[host].disk.lock().data.hard_state.term,
        };
        if self.handle(host).unwrap().propose(proposal).is_ok() {
            return violation("accepted a write");
        }

        // The receiver would take over the wrong state.
        if sent.iter().any(|message| message.snapshot.is_some()) {
            return violation("sent a snapshot");
        }

        // It may pass on the entries that it had, and add the empty entry that opens its term.
        let mut entries = sent.iter().flat_map(|message| &message.entries);
        if entries.any(|entry| entry.index() > last_before && entry.data.is_some()) {
            return violation("proposed a write or a change of membership");
        }
        Ok(())
    }

    /// Checks that a leader resigns only after 1.5 election timeouts without a commit. The member
    /// has just run one step and `sent` these messages.
    fn check_resignation(&mut self, host: usize, sent: &[raftpb::Message]) -> Result {
        let Process::Running(member) = &mut self.hosts[host].process else {
            return Ok(());
        };
        let status = member.handle.shared.status.lock();
        if status.leader == Some(status.raft_id) && status.commit > member.leader_commit {
            member.leader_commit = status.commit;
            member.leader_commit_step = self.step;
        }

        // A marked or starved member must resign even if it commits.
        if status.health.diverged || member.was_starved {
            return Ok(());
        }

        // A resignation is announced with a pre-vote for an empty log.
        let has_resigned = sent.iter().any(|message| {
            message.r#type() == raftpb::MessageType::MsgPreVote && message.index() == 0
        });
        let since_commit = STEP * (self.step - member.leader_commit_step) as u32;
        if has_resigned && since_commit < member.handle.shared.election_timeout * 3 / 2 {
            return Err(Violation::ResignedWhileCommitting(name(host)));
        }
        Ok(())
    }

    /// Records the host's acknowledged writes and whether it has caught up. Checks that members of
    /// one epoch have the same state at each index.
    fn check_applied(&mut self, host: usize) -> Result {
        let disk = &mut *self.hosts[host].disk.lock();
        if disk.hashes.is_empty() {
            return Ok(());
        }
        let Data {
            raft_id,
            epoch,
            state,
            ..
        } = &disk.data;

        // From now on, the other checks demand that these writes survive.
        self.acked
            .extend(disk.acked.drain(..).map(|write| (write, epoch.id)));

        // A joiner that has applied its own admission is one on which the group may rely.
        if state
            .membership
            .members
            .iter()
            .any(|member| member.raft_id == *raft_id)
        {
            self.caught_up.insert(*raft_id);
        }

        // The first member to apply an index sets its hash. Epochs may differ, because a forced
        // recovery continues from one copy.
        for (index, hash) in disk.hashes.drain(..) {
            if *self.hashes.entry((epoch.id, index)).or_insert(hash) != hash {
                return Err(Violation::Diverged {
                    host: name(host),
                    index,
                });
            }
        }
        Ok(())
    }

    /// Takes away a host's raft data. Fails if that loses the last copy of an acknowledged write,
    /// unless an operator has discarded a copy of it.
    fn discard(&mut self, host: usize, discard: Discard) -> Result {
        let writes = std::mem::take(&mut self.hosts[host].disk.lock().data).writes();

        // A wipe excuses the loss of a write. So does the eviction of a quarantined copy, since
        // only the newest are promised.
        let copies = &mut self.hosts[host].quarantine;
        match discard {
            Discard::Wipe => self.discarded_writes.extend(&writes),
            Discard::Quarantine => copies.push(writes.clone()),
            Discard::Erase => {}
        }
        while copies.len() > COPIES_MAX {
            self.discarded_writes.extend(copies.remove(0));
        }

        // An operator can still recover a quarantined write. Any other must be in the raft data of
        // some host.
        let copies = self.hosts.iter().flat_map(|host| &host.quarantine);
        let without_other_copy = copies.fold(
            &writes - &self.discarded_writes,
            |without_other_copy, copy| &without_other_copy - copy,
        );
        self.check_writes_stored_on(&Vec::from_iter(0..HOSTS), &without_other_copy, host)
    }

    /// Checks that each of the acknowledged `writes` of `host` is on one of the `holders`.
    fn check_writes_stored_on(
        &self,
        holders: &[usize],
        writes: &BTreeSet<u64>,
        host: usize,
    ) -> Result {
        let stored_writes: BTreeSet<_> = holders
            .iter()
            .flat_map(|peer| self.hosts[*peer].disk.lock().data.writes())
            .collect();

        // A write that was never acknowledged may be lost.
        match writes
            .difference(&stored_writes)
            .find(|write| self.is_acked(**write))
        {
            Some(&write) => Err(Violation::LostWrite {
                host: name(host),
                write,
            }),
            None => Ok(()),
        }
    }

    fn is_healthy(&self, host: usize) -> bool {
        !self.hosts[host].is_lagging
            && !self.hosts[host].loses_large_messages
            && !self.is_marked(host)
    }

    /// Returns whether the group around `host` should be able to commit. That requires that no
    /// reachable peer has a higher commit index, so that the host's configuration is current, and
    /// that the host can reach a majority of the voters. Voters that never caught up do not count,
    /// and one that is fenced or marked, lags or loses large messages is as good as down.
    fn has_majority(&self, host: usize) -> bool {
        if !self.is_healthy(host) {
            return false;
        }
        let Some(handle) = self.handle(host).filter(|handle| !handle.is_fenced()) else {
            return false;
        };

        // A host that is behind may count voters that were removed. The peer that is ahead is
        // judged instead.
        let handle_in_epoch = |peer| {
            self.handle(peer)
                .filter(|_| self.epoch(peer) == self.epoch(host))
        };
        let commit = |handle: &Handle| handle.position().unwrap().commit;
        if self
            .reachable(host)
            .filter_map(handle_in_epoch)
            .any(|peer| commit(peer) > commit(handle))
        {
            return false;
        }

        // A host that has rejoined has another raft ID, and cannot vote for its former one.
        let is_up = |raft_id| {
            raft_id == handle.raft_id()
                || self
                    .route(host, raft_id)
                    .filter(|peer| self.is_healthy(*peer))
                    .and_then(handle_in_epoch)
                    .is_some_and(|peer| peer.raft_id() == raft_id && !peer.is_fenced())
        };

        // A joiner that never caught up must not cost the others their quorum, so it is no excuse.
        let members = handle.configuration();
        let voters = members.voters().filter(|id| self.caught_up.contains(id));
        members.is_voter(handle.raft_id()) && QuorumStatus::of(voters.map(is_up)).has_quorum()
    }

    /// Returns whether `host` is in a state that `docs/design/raft.md` lists as a limit. Its leader
    /// has not learned that the removal of a voter is committed. It therefore needs a voter that
    /// stores nothing, and stays in office because the others seem too few to replace it.
    fn leader_has_missed_removal(&self, host: usize) -> bool {
        let Some(handle) = self.handle(host) else {
            return false;
        };
        let leader = handle.status().leader.and_then(|id| self.route(host, id));
        let Some(leader) = leader.and_then(|leader| self.handle(leader)) else {
            return false;
        };

        let current = handle.configuration();
        let outdated = leader.configuration();
        let stores_nothing = |raft_id| {
            self.route(host, raft_id)
                .map(|peer| &self.hosts[peer])
                .is_some_and(|peer| peer.is_lagging || peer.loses_large_messages)
        };
        outdated.voters().any(|id| !current.is_voter(id)) && current.voters().any(stores_nothing)
    }

    /// Ends random message loss and disk faults, but not partitions, outages, lag or the loss of
    /// large messages. Checks that each healthy and connected majority then commits a write, on a
    /// leader that has all acknowledged writes of its epoch.
    pub(crate) fn check_liveness(&mut self) -> Result {
        (self.loss_probability, self.delay_steps_max) = (0.0, 0);
        for host in &self.hosts {
            host.disk.lock().fault = None;
        }

        // Test writes, each with the host that proposed it.
        let mut probes: Vec<(u64, usize)> = Vec::new();
        let mut live_epochs = BTreeSet::new();
        let deadline = self.step + LIVENESS_TIMEOUT;
        loop {
            // Write on every host, because a deposed leader may not know it yet.
            for leader in 0..HOSTS {
                probes.extend(self.write(leader).map(|write| (write, leader)));
            }
            self.run(SECOND / 2)?;

            // An acknowledged write proves that its leader is current. That leader must have the
            // earlier writes of its epoch, but a forced recovery may have given up those of others.
            for (probe, leader) in probes.drain(..).filter(|(probe, _)| self.is_acked(*probe)) {
                let epoch = self.acked[&probe];
                let earlier_writes = self
                    .acked
                    .range(..probe)
                    .filter(|(_, acked_in)| **acked_in == epoch);
                if self.leader_term(leader).is_some() {
                    self.check_writes_stored_on(
                        &[leader],
                        &earlier_writes.map(|(write, _)| *write).collect(),
                        leader,
                    )?;
                    live_epochs.insert(epoch);
                }
            }

            // Only an epoch with a healthy majority owes a commit.
            match (0..HOSTS)
                .find(|host| !live_epochs.contains(&self.epoch(*host)) && self.has_majority(*host))
            {
                None => return Ok(()),
                Some(host) if self.step >= deadline && self.leader_has_missed_removal(host) => {
                    return Ok(());
                }
                Some(host) if self.step >= deadline => {
                    return Err(Violation::NoProgress(name(host)));
                }
                Some(_) => {}
            }
        }
    }

    /// Describes each host that runs or has data, one per line.
    pub(crate) fn status(&self) -> String {
        let mut text = String::new();
        for (host, Host { disk, process, .. }) in self.hosts.iter().enumerate() {
            let data = &disk.lock().data;
            let role = match process {
                Process::Down if data.raft_id == 0 => continue,
                Process::Down => "down",
                Process::Joining(_) => "joining",
                Process::Forcing(..) => "forcing",
                Process::Running(_) if self.leader_term(host).is_some() => "leader",
                Process::Running(member) if member.handle.status().leader.is_some() => "follower",
                Process::Running(member) if member.handle.is_fenced() => "fenced",
                Process::Running(_) => "leaderless",
            };

            let membership = &data.state.membership;
            let describe = |member: &RaftMember| {
                let is_learner = membership.conf_state.learners.contains(&member.raft_id);
                format!(
                    "{}{}",
                    member.addr,
                    if is_learner { "(learner)" } else { "" }
                )
            };
            let mut members: Vec<_> = membership.members.iter().map(describe).collect();
            members.sort();

            let status = self.handle(host).map(Handle::status).unwrap_or_default();
            let fault = status
                .storage_error
                .or(status.log_repair)
                .map(|fault| format!(" ({fault})"));
            let copies = self.hosts[host].quarantine.iter();
            let quarantined: Vec<_> = copies
                .map(|writes| format!(" quarantined={}", writes.len()))
                .collect();

            text += &format!(
                "{} {role:<10} epoch={} writes={} members=[{}]{}{}\n",
                name(host),
                data.epoch.id,
                data.state.writes.len(),
                members.join(" "),
                quarantined.concat(),
                fault.unwrap_or_default(),
            );
        }
        text
    }
}

fn snapshot_sent(raft_id: u64, is_delivered: bool) -> Request {
    let status = if is_delivered {
        raft::SnapshotStatus::Finish
    } else {
        raft::SnapshotStatus::Failure
    };
    Request::SnapshotSent { raft_id, status }
}
