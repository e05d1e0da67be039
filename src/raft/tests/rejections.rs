//! The response of raft-rs to the rejection of an entry that the follower has acknowledged. See
//! "Libraries" in `docs/design/raft.md`.

use raft::eraftpb::{Entry, Message, MessageType};
use raft::storage::MemStorage;
use raft::{Config, NO_LIMIT, ProgressState, Raft};

const FOLLOWER: u64 = 2;

fn member(id: u64) -> Raft<MemStorage> {
    let config = Config {
        max_size_per_msg: NO_LIMIT,
        ..Config::new(id)
    };
    let storage = MemStorage::new_with_conf_state((vec![1, FOLLOWER], vec![]));
    let logger = slog::Logger::root(slog::Discard, slog::o!());
    Raft::new(&config, storage, &logger).unwrap()
}

/// Appends an entry, sends a heartbeat, and delivers ten rounds of messages.
fn write(leader: &mut Raft<MemStorage>, follower: &mut Raft<MemStorage>) {
    assert!(leader.append_entry(&mut [Entry::default()]));
    leader.bcast_append();
    leader.bcast_heartbeat();
    for _ in 0..10 {
        for message in std::mem::take(&mut leader.msgs) {
            follower.step(message).unwrap();
        }
        for message in std::mem::take(&mut follower.msgs) {
            leader.step(message).unwrap();
        }
    }
}

/// Returns a leader, and a follower that has acknowledged all of its 11 entries.
fn leader_and_follower() -> (Raft<MemStorage>, Raft<MemStorage>) {
    let (mut leader, mut follower) = (member(1), member(FOLLOWER));
    leader.become_candidate();
    leader.become_leader();
    (0..10).for_each(|_| write(&mut leader, &mut follower));
    assert_eq!(progress(&leader), (11, ProgressState::Replicate));
    (leader, follower)
}

fn progress(leader: &Raft<MemStorage>) -> (u64, ProgressState) {
    let progress = leader.prs().get(FOLLOWER).unwrap();
    (progress.matched, progress.state)
}

#[test]
fn stale_rejection_only_delays_replication() {
    let (mut leader, mut follower) = leader_and_follower();
    // A broken connection has this effect.
    leader.mut_prs().get_mut(FOLLOWER).unwrap().become_probe();
    let stale = Message {
        msg_type: MessageType::MsgAppendResponse,
        from: FOLLOWER,
        term: leader.term,
        index: 11,
        reject: true,
        reject_hint: 1,
        ..Message::default()
    };
    leader.step(stale).unwrap();
    assert_eq!(progress(&leader), (11, ProgressState::Probe));
    write(&mut leader, &mut follower);
    assert_eq!(progress(&leader), (12, ProgressState::Replicate));
}

#[test]
fn rolled_back_follower_is_sent_its_entries_again() {
    let (mut leader, _) = leader_and_follower();
    let mut follower = member(FOLLOWER);
    // The first rejection is taken for a stale one.
    (0..2).for_each(|_| write(&mut leader, &mut follower));
    assert_eq!(follower.raft_log.last_index(), 13);
}
