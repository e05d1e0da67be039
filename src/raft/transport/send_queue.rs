//! A per-peer send queue that coalesces messages.
//!
//! Sending costs about the same for any small message, so consecutive appends are merged and a
//! later acknowledgement replaces an earlier one. The effect on the receiver is unchanged.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::api::raftpb::{Message, MessageType};

/// The capacity of a queue, in messages.
const QUEUE_MAX: usize = 4096;
/// How long an append that carries only a commit index waits to be merged with new entries. A
/// client that writes sequentially usually sends its next request within this time.
const COMMIT_DELAY: Duration = Duration::from_millis(2);

/// The limit for a merged message, well below the gRPC limit. Larger messages gain nothing.
const MERGED_BYTES_MAX: usize = 512 * 1024;

/// The queue between the raft thread and the tokio task that sends to one peer.
#[derive(Default)]
pub(crate) struct Queue {
    pending: Mutex<Pending>,
    arrived: Notify,
}

impl Queue {
    /// Queues a message, or returns false if the queue is full.
    pub(crate) fn push(&self, message: Message) -> bool {
        {
            let mut pending = self.pending.lock();
            if pending.messages.len() >= QUEUE_MAX {
                return false;
            }
            pending.push(message);
        }
        self.arrived.notify_one();
        true
    }

    /// Waits for the next message. Holds back a commit-only append for up to `COMMIT_DELAY`, unless
    /// another message is queued behind it. Cancel-safe.
    pub(crate) async fn next(&self) -> Message {
        let mut deadline = None;
        loop {
            {
                let mut pending = self.pending.lock();
                if pending.is_commit_only() {
                    let until = deadline.unwrap_or_else(|| Instant::now() + COMMIT_DELAY);
                    deadline = (Instant::now() < until).then_some(until);
                } else {
                    deadline = None;
                }
                if deadline.is_none()
                    && let Some(message) = pending.pop()
                {
                    return message;
                }
            }

            match deadline {
                Some(until) => {
                    let _ = tokio::time::timeout_at(until, self.arrived.notified()).await;
                }
                None => self.arrived.notified().await,
            }
        }
    }

    pub(crate) fn clear(&self) {
        self.pending.lock().messages.clear();
    }
}

/// The queued messages, oldest first.
#[derive(Default)]
struct Pending {
    messages: VecDeque<Message>,
    /// The size of the last message's entries.
    last_bytes: usize,
}

impl Pending {
    fn push(&mut self, message: Message) {
        let bytes = message.entries.iter().map(entry_bytes).sum();
        if let Some(last) = self.messages.back_mut()
            && self.last_bytes + bytes <= MERGED_BYTES_MAX
        {
            if is_consecutive_append(last, &message) {
                last.entries.extend(message.entries);
                last.commit = last.commit.max(message.commit);
                self.last_bytes += bytes;
                return;
            }
            if is_superseding_ack(last, &message) {
                *last = message;
                return;
            }
        }

        self.last_bytes = bytes;
        self.messages.push_back(message);
    }

    fn pop(&mut self) -> Option<Message> {
        self.messages.pop_front()
    }

    /// Returns whether the only message is an append without entries.
    fn is_commit_only(&self) -> bool {
        match (self.messages.len(), self.messages.front()) {
            (1, Some(only)) => is_kind(only, MessageType::MsgApp) && only.entries.is_empty(),
            _ => false,
        }
    }
}

fn entry_bytes(entry: &crate::api::raftpb::Entry) -> usize {
    prost::Message::encoded_len(entry)
}

fn is_kind(message: &Message, kind: MessageType) -> bool {
    message.r#type == Some(kind as i32)
}

/// Returns whether both messages have the given type, the same sender, recipient and term, and no
/// rejection or optional payload.
fn are_mergeable(one: &Message, other: &Message, kind: MessageType) -> bool {
    let is_plain = |message: &Message| {
        is_kind(message, kind)
            && message.snapshot.is_none()
            && message.reject != Some(true)
            && message.context.is_none()
            && message.responses.is_empty()
    };
    is_plain(one)
        && is_plain(other)
        && (one.from, one.to, one.term) == (other.from, other.to, other.term)
}

/// Returns whether the entries of `next` directly follow those of `last`.
fn is_consecutive_append(last: &Message, next: &Message) -> bool {
    let (index, term) = match last.entries.last() {
        Some(entry) => (entry.index, entry.term),
        None => (last.index, last.log_term),
    };
    are_mergeable(last, next, MessageType::MsgApp) && (index, term) == (next.index, next.log_term)
}

/// Returns whether the acknowledgement `next` implies `last`.
fn is_superseding_ack(last: &Message, next: &Message) -> bool {
    are_mergeable(last, next, MessageType::MsgAppResp)
        && last.index <= next.index
        && last.commit <= next.commit
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::raftpb::Entry;

    /// Returns an append of entries `from..=to` in term 3. With `to < from` it is commit-only.
    fn append(from: u64, to: u64, commit: u64) -> Message {
        let entry = |index| Entry {
            term: Some(3),
            index: Some(index),
            data: Some(vec![7; 10]),
            ..Default::default()
        };
        Message {
            r#type: Some(MessageType::MsgApp as i32),
            from: Some(1),
            to: Some(2),
            term: Some(3),
            log_term: Some(3),
            index: Some(from - 1),
            entries: (from..=to).map(entry).collect(),
            commit: Some(commit),
            reject: Some(false),
            ..Default::default()
        }
    }

    /// Returns an acknowledgement of `index`, or a rejection if `reject` is true.
    fn response(index: u64, reject: bool) -> Message {
        Message {
            r#type: Some(MessageType::MsgAppResp as i32),
            from: Some(2),
            to: Some(1),
            term: Some(3),
            index: Some(index),
            commit: Some(index),
            reject: Some(reject),
            ..Default::default()
        }
    }

    fn merged(messages: impl IntoIterator<Item = Message>) -> Vec<Message> {
        let mut pending = Pending::default();
        for message in messages {
            pending.push(message);
        }
        std::iter::from_fn(|| pending.pop()).collect()
    }

    #[test]
    fn consecutive_appends_are_merged() {
        // Appends alternate with commit-only messages.
        let messages = merged([
            append(5, 6, 3),
            append(7, 6, 5),
            append(7, 9, 5),
            append(10, 9, 8),
        ]);
        assert_eq!(messages, [append(5, 9, 8)]);
        // A commit index never goes back.
        assert_eq!(
            merged([append(5, 6, 4), append(7, 7, 2)]),
            [append(5, 7, 4)]
        );
    }

    #[test]
    fn unrelated_messages_are_not_merged() {
        let gap = [append(5, 6, 3), append(8, 9, 3)];
        assert_eq!(merged(gap.clone()), gap);
        let duplicates = [append(5, 6, 3), append(5, 6, 3)];
        assert_eq!(merged(duplicates.clone()), duplicates);
        let mut other_term = append(7, 7, 3);
        other_term.term = Some(4);
        let different_terms = [append(5, 6, 3), other_term];
        assert_eq!(merged(different_terms.clone()), different_terms);
        let mut other_log = append(7, 7, 3);
        other_log.log_term = Some(2);
        let conflicting_logs = [append(5, 6, 3), other_log];
        assert_eq!(merged(conflicting_logs.clone()), conflicting_logs);
        let mut heartbeat = append(7, 6, 3);
        heartbeat.r#type = Some(MessageType::MsgHeartbeat as i32);
        let heartbeat_in_between = [append(5, 6, 3), heartbeat, append(7, 7, 3)];
        assert_eq!(merged(heartbeat_in_between.clone()), heartbeat_in_between);
    }

    #[test]
    fn later_ack_replaces_earlier_ack() {
        assert_eq!(
            merged([response(5, false), response(5, false), response(9, false)]),
            [response(9, false)]
        );
        for pair in [
            [response(9, false), response(5, false)],
            [response(5, false), response(9, true)],
            [response(5, true), response(9, false)],
        ] {
            assert_eq!(merged(pair.clone()), pair);
        }
    }

    #[test]
    fn merged_size_is_bounded() {
        let long = |index| {
            let mut message = append(index, index, 1);
            message.entries[0].data = Some(vec![1; MERGED_BYTES_MAX / 2 - 100]);
            message
        };
        let messages = merged((1..=5).map(long));
        let lengths: Vec<usize> = messages
            .iter()
            .map(|message| message.entries.len())
            .collect();
        assert_eq!(lengths, [2, 2, 1]);
    }

    #[tokio::test(start_paused = true)]
    async fn only_commit_updates_are_delayed() {
        let queue = Queue::default();
        let begin = Instant::now();
        for message in [append(5, 5, 3), response(5, false)] {
            assert!(queue.push(message.clone()));
            assert_eq!(queue.next().await, message);
            assert_eq!(begin.elapsed(), Duration::ZERO);
        }
        assert!(queue.push(append(6, 5, 4)));
        assert_eq!(queue.next().await, append(6, 5, 4));
        assert!(begin.elapsed() >= COMMIT_DELAY);

        let begin = Instant::now();
        assert!(queue.push(append(6, 5, 5)));
        let (message, _) = tokio::join!(queue.next(), async {
            tokio::time::sleep(COMMIT_DELAY / 2).await;
            queue.push(append(6, 7, 5))
        });
        assert_eq!(message, append(6, 7, 5));
        assert!(begin.elapsed() < COMMIT_DELAY);
    }

    #[test]
    fn queue_is_bounded() {
        let queue = Queue::default();
        // Rejections are never merged, so each one takes a place in the queue.
        let capacity = (0..=QUEUE_MAX).position(|_| !queue.push(response(5, true)));
        assert_eq!(capacity, Some(QUEUE_MAX));
        queue.clear();
        assert!(queue.push(response(5, true)));
    }

    #[test]
    fn commit_only_append_is_detected() {
        let mut pending = Pending::default();
        assert!(!pending.is_commit_only());
        pending.push(append(5, 4, 3));
        assert!(pending.is_commit_only());
        pending.push(append(5, 5, 3));
        assert!(!pending.is_commit_only());
    }
}
