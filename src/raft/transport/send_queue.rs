//! Messages that wait for one member, joined where the later one continues the earlier one.
//!
//! A call costs about the same whatever it carries. While one is under way, what gathers behind it becomes one
//! message: entries that follow each other, a commit index that overtakes another, an acknowledgement of more.
//! The receiver sees what it would see if the messages had come one after the other at once.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::api::raftpb::{Message, MessageType};

/// Messages that may wait for one member.
const QUEUE_MAX: usize = 4096;
/// How long the news that entries are committed waits for entries to travel with: a caller that writes again
/// has done so by then, and nobody waits for a member that is so much behind.
const NEWS_WAIT: Duration = Duration::from_millis(2);

/// Bytes of entries up to which messages are joined: what is longer does not gain from it. Far below the
/// longest message that a member takes.
const JOINED_BYTES_MAX: usize = 512 * 1024;

/// The queue of one member: filled by the raft thread, emptied by whoever sends.
#[derive(Default)]
pub struct Queue {
    waiting: Mutex<Waiting>,
    arrived: Notify,
}

impl Queue {
    /// Queues a message; false if there is no room.
    pub fn push(&self, message: Message) -> bool {
        {
            let mut waiting = self.waiting.lock();
            if waiting.messages.len() >= QUEUE_MAX {
                return false;
            }
            waiting.push(message);
        }
        self.arrived.notify_one();
        true
    }

    /// Waits for the next message to send. Nothing is lost if this is given up.
    pub async fn next(&self) -> Message {
        let mut news_until = None;
        loop {
            {
                let mut waiting = self.waiting.lock();
                match waiting.is_only_news() {
                    true => {
                        let until = *news_until.get_or_insert_with(|| Instant::now() + NEWS_WAIT);
                        news_until = (Instant::now() < until).then_some(until);
                    }
                    false => news_until = None,
                }
                if news_until.is_none()
                    && let Some(message) = waiting.pop()
                {
                    return message;
                }
            }
            match news_until {
                Some(until) => {
                    let _ = tokio::time::timeout_at(until, self.arrived.notified()).await;
                }
                None => self.arrived.notified().await,
            }
        }
    }

    pub fn clear(&self) {
        self.waiting.lock().messages.clear();
    }
}

/// The messages of one queue, in their order.
#[derive(Default)]
struct Waiting {
    messages: VecDeque<Message>,
    /// Bytes of the entries of the last one.
    last_bytes: usize,
}

impl Waiting {
    fn push(&mut self, message: Message) {
        let bytes = message.entries.iter().map(entry_bytes).sum();
        if let Some(last) = self.messages.back_mut()
            && self.last_bytes + bytes <= JOINED_BYTES_MAX
        {
            if continues(last, &message) {
                last.entries.extend(message.entries);
                last.commit = last.commit.max(message.commit);
                self.last_bytes += bytes;
                return;
            }
            if acknowledges_more(last, &message) {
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

    /// Whether nothing waits but the news that entries are committed, which the receiver already has.
    fn is_only_news(&self) -> bool {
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

/// Whether both are from one term and say nothing beside what their kind is for.
fn is_plain_pair(one: &Message, other: &Message, kind: MessageType) -> bool {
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

/// Whether the entries of `next` begin where those of `last` end.
fn continues(last: &Message, next: &Message) -> bool {
    let (index, term) = match last.entries.last() {
        Some(entry) => (entry.index, entry.term),
        None => (last.index, last.log_term),
    };
    is_plain_pair(last, next, MessageType::MsgApp) && (index, term) == (next.index, next.log_term)
}

/// Whether `next` says that everything is there that `last` speaks of, and perhaps more.
fn acknowledges_more(last: &Message, next: &Message) -> bool {
    is_plain_pair(last, next, MessageType::MsgAppResp)
        && last.index <= next.index
        && last.commit <= next.commit
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::raftpb::Entry;

    /// Entries `from..=to` of term 3 after the entry before, with a commit index.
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

    fn joined(messages: impl IntoIterator<Item = Message>) -> Vec<Message> {
        let mut waiting = Waiting::default();
        for message in messages {
            waiting.push(message);
        }
        std::iter::from_fn(|| waiting.pop()).collect()
    }

    #[test]
    fn entries_that_follow_each_other_become_one_message() {
        // Entries, the news that some are committed, more entries, news.
        let found = joined([
            append(5, 6, 3),
            append(7, 6, 5),
            append(7, 9, 5),
            append(10, 9, 8),
        ]);
        assert_eq!(found, [append(5, 9, 8)]);
        // A commit index never goes back.
        assert_eq!(
            joined([append(5, 6, 4), append(7, 7, 2)]),
            [append(5, 7, 4)]
        );
    }

    #[test]
    fn what_does_not_follow_stays_apart() {
        let gap = [append(5, 6, 3), append(8, 9, 3)];
        assert_eq!(joined(gap.clone()), gap);
        let again = [append(5, 6, 3), append(5, 6, 3)];
        assert_eq!(joined(again.clone()), again);
        let mut other_term = append(7, 7, 3);
        other_term.term = Some(4);
        let terms = [append(5, 6, 3), other_term];
        assert_eq!(joined(terms.clone()), terms);
        let mut other_log = append(7, 7, 3);
        other_log.log_term = Some(2);
        let logs = [append(5, 6, 3), other_log];
        assert_eq!(joined(logs.clone()), logs);
        let mut heartbeat = append(7, 6, 3);
        heartbeat.r#type = Some(MessageType::MsgHeartbeat as i32);
        let kinds = [append(5, 6, 3), heartbeat, append(7, 7, 3)];
        assert_eq!(joined(kinds.clone()), kinds);
    }

    #[test]
    fn an_acknowledgement_of_more_replaces_the_one_before() {
        assert_eq!(
            joined([response(5, false), response(5, false), response(9, false)]),
            [response(9, false)]
        );
        for apart in [
            [response(9, false), response(5, false)],
            [response(5, false), response(9, true)],
            [response(5, true), response(9, false)],
        ] {
            assert_eq!(joined(apart.clone()), apart);
        }
    }

    #[test]
    fn joined_messages_stay_short() {
        let long = |index| {
            let mut message = append(index, index, 1);
            message.entries[0].data = Some(vec![1; JOINED_BYTES_MAX / 2 - 100]);
            message
        };
        let found = joined((1..=5).map(long));
        let lengths: Vec<usize> = found.iter().map(|message| message.entries.len()).collect();
        assert_eq!(lengths, [2, 2, 1]);
    }

    // The news that entries are committed waits a moment for entries; everything else goes at once.
    #[tokio::test(start_paused = true)]
    async fn news_waits_for_company() {
        let queue = Queue::default();
        let begin = Instant::now();
        for message in [append(5, 5, 3), response(5, false)] {
            assert!(queue.push(message.clone()));
            assert_eq!(queue.next().await, message);
            assert_eq!(begin.elapsed(), Duration::ZERO);
        }
        assert!(queue.push(append(6, 5, 4)));
        assert_eq!(queue.next().await, append(6, 5, 4));
        assert!(begin.elapsed() >= NEWS_WAIT);

        let begin = Instant::now();
        assert!(queue.push(append(6, 5, 5)));
        let (message, _) = tokio::join!(queue.next(), async {
            tokio::time::sleep(NEWS_WAIT / 2).await;
            queue.push(append(6, 7, 5))
        });
        assert_eq!(message, append(6, 7, 5));
        assert!(begin.elapsed() < NEWS_WAIT);
    }

    #[test]
    fn the_queue_is_bounded() {
        let queue = Queue::default();
        let room = (0..=QUEUE_MAX).position(|_| !queue.push(response(5, true)));
        assert_eq!(room, Some(QUEUE_MAX));
        queue.clear();
        assert!(queue.push(response(5, true)));
    }

    #[test]
    fn news_is_told_from_entries() {
        let mut waiting = Waiting::default();
        assert!(!waiting.is_only_news());
        waiting.push(append(5, 4, 3));
        assert!(waiting.is_only_news());
        waiting.push(append(5, 5, 3));
        assert!(!waiting.is_only_news());
    }
}
