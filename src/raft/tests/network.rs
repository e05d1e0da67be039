//! An in-memory network between threaded members, which can drop, delay and reorder messages. It
//! carries them as bytes, and carries no snapshots.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::time::Instant;

use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::api::raftpb;
use crate::raft::convert;
use crate::raft::transport::handshake::Capabilities;

/// The injected network faults.
#[derive(Default)]
pub(crate) struct Faults {
    /// Members that can neither send nor receive.
    pub isolated: BTreeSet<u64>,
    /// Directed `(from, to)` links that drop everything.
    pub cut_links: BTreeSet<(u64, u64)>,
    pub loss_percent: u32,
    /// The maximum random delay, which reorders messages. Without a delay, a message is in its
    /// recipient's inbox when the send returns.
    pub delay_max: Duration,
}

impl Faults {
    fn allows(&self, from: u64, to: u64) -> bool {
        !self.isolated.contains(&from)
            && !self.isolated.contains(&to)
            && !self.cut_links.contains(&(from, to))
    }
}

/// A message in transit: delivery time, sequence number, recipient's raft ID and encoded message.
/// `Reverse` makes a max-heap return the earliest first.
type InTransit = Reverse<(Instant, u64, u64, Vec<u8>)>;

/// The network that all members share.
#[derive(Clone)]
pub(crate) struct Network {
    /// The running members and their state machines, by raft ID.
    pub members: Arc<Mutex<BTreeMap<u64, (Handle, RecordingMachine)>>>,
    pub faults: Arc<Mutex<Faults>>,
    /// The members that report a disk fault.
    pub faulty_disks: Arc<Mutex<BTreeSet<u64>>>,
    reports_reachability: bool,
    rng: Arc<Mutex<StdRng>>,
    /// The channel to the delivery thread: delivery time, recipient's raft ID and encoded message.
    wire: crossbeam_channel::Sender<(Instant, u64, Vec<u8>)>,
}

impl Network {
    pub(crate) fn new(seed: u64) -> Network {
        let (wire, outgoing) = crossbeam_channel::unbounded();
        let net = Network {
            members: Arc::default(),
            faults: Arc::default(),
            faulty_disks: Arc::default(),
            reports_reachability: false,
            rng: Arc::new(Mutex::new(StdRng::seed_from_u64(seed))),
            wire,
        };
        let members = net.members.clone();
        std::thread::spawn(move || deliver_messages(&outgoing, &members));
        net
    }

    /// Lets the members know which peers are stopped or isolated. Otherwise they notice only silence.
    pub(crate) fn reporting_reachability(mut self) -> Network {
        self.reports_reachability = true;
        self
    }

    pub(crate) fn heal(&self) {
        *self.faults.lock() = Faults::default();
    }

    /// Returns a member that reports itself as leader, its raft term and its state machine.
    pub(crate) fn leader(&self) -> Option<(Handle, u64, RecordingMachine)> {
        let members = self.members.lock();
        members.values().find_map(|(member, machine)| {
            let term = member.leadership().borrow().term()?;
            Some((member.clone(), term, machine.clone()))
        })
    }
}

/// Delivers messages when they are due, until all senders are dropped.
fn deliver_messages(
    outgoing: &crossbeam_channel::Receiver<(Instant, u64, Vec<u8>)>,
    members: &Mutex<BTreeMap<u64, (Handle, RecordingMachine)>>,
) {
    let mut in_flight: BinaryHeap<InTransit> = BinaryHeap::new();
    let mut sequence = 0;
    loop {
        let idle_deadline = Instant::now() + Duration::from_secs(1);
        let deliver_at = in_flight
            .peek()
            .map_or(idle_deadline, |Reverse((deliver_at, ..))| *deliver_at);
        match outgoing.recv_deadline(deliver_at) {
            Ok((deliver_at, to, bytes)) => {
                sequence += 1;
                in_flight.push(Reverse((deliver_at, sequence, to, bytes)));
            }
            Err(crossbeam_channel::RecvTimeoutError::Timeout) => {}
            Err(crossbeam_channel::RecvTimeoutError::Disconnected) => return,
        }

        while in_flight
            .peek()
            .is_some_and(|Reverse((deliver_at, ..))| *deliver_at <= Instant::now())
        {
            let Some(Reverse((_, _, to, bytes))) = in_flight.pop() else {
                break;
            };
            deliver(members, to, &bytes);
        }
    }
}

/// Gives an encoded message to the member `to`, if it is running.
fn deliver(members: &Mutex<BTreeMap<u64, (Handle, RecordingMachine)>>, to: u64, bytes: &[u8]) {
    let receiver = members.lock().get(&to).map(|(member, _)| member.clone());
    let message: raftpb::Message = prost::Message::decode(bytes).unwrap();
    if let Some(receiver) = receiver {
        receiver.step(convert::message_from_wire(message).unwrap());
    }
}

impl Outbox for Network {
    fn send(&mut self, messages: Vec<raftpb::Message>) {
        // Held throughout, so that no undelayed message is delivered after a test has cut its link.
        let faults = self.faults.lock();
        let mut rng = self.rng.lock();
        for message in messages {
            let is_lost = rng.random_range(0..100) < faults.loss_percent;
            if is_lost || !faults.allows(message.from(), message.to()) {
                continue;
            }

            let delay = faults.delay_max.mul_f64(rng.random_range(0.0..=1.0));
            let bytes = prost::Message::encode_to_vec(&message);
            if delay.is_zero() {
                deliver(&self.members, message.to(), &bytes);
            } else {
                let _ = self
                    .wire
                    .send((Instant::now() + delay, message.to(), bytes));
            }
        }
    }

    fn is_reachable(&self, raft_id: u64) -> Option<bool> {
        self.reports_reachability.then(|| {
            let is_running = self.members.lock().contains_key(&raft_id);
            is_running && !self.faults.lock().isolated.contains(&raft_id)
        })
    }

    fn capabilities(&self, raft_id: u64) -> Option<Arc<Capabilities>> {
        self.faulty_disks.lock().contains(&raft_id).then(|| {
            Arc::new(Capabilities {
                fault: "database is corrupt".into(),
                ..Default::default()
            })
        })
    }
}
