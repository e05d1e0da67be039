//! The division of a large raft message into fragments.
//!
//! A stream delivers its messages in order, so an entry that needs half a minute on a thin link
//! also holds up every heartbeat behind it. Each fragment is acknowledged like a message. Both ends
//! can thus tell a slow link from a dead one, and neither gives up the other.

use prost::Message as _;
use tonic::Status;

use crate::api::admin::PeerMessage;
use crate::api::raftpb;
use crate::api::roles::MESSAGE_BYTES_MAX;

/// The size of a fragment, which crosses a link of 64 kbit/s in half of the shortest send timeout.
const FRAGMENT_BYTES: usize = 8 * 1024;

/// Returns the items of a stream that carry `message`. A small message stays whole.
pub(super) fn split(message: raftpb::Message) -> Vec<PeerMessage> {
    if message.encoded_len() <= FRAGMENT_BYTES {
        return vec![PeerMessage {
            message: Some(message),
            ..PeerMessage::default()
        }];
    }

    let mut fragments = Vec::new();
    for bytes in message.encode_to_vec().chunks(FRAGMENT_BYTES) {
        fragments.push(PeerMessage {
            fragment: bytes.to_vec(),
            ..PeerMessage::default()
        });
    }
    if let Some(last) = fragments.last_mut() {
        last.is_last_fragment = true;
    }
    fragments
}

/// The fragments of the message that is arriving on a stream.
#[derive(Default)]
pub(super) struct Assembler {
    bytes: Vec<u8>,
}

impl Assembler {
    /// Returns whether a message has arrived in part.
    pub(super) fn is_incomplete(&self) -> bool {
        !self.bytes.is_empty()
    }

    /// Takes the next item of the stream, and returns the message that it completes, if any.
    pub(super) fn push(&mut self, item: PeerMessage) -> Result<Option<raftpb::Message>, Status> {
        if item.fragment.is_empty() {
            return Ok(item.message);
        }
        if self.bytes.len() + item.fragment.len() > MESSAGE_BYTES_MAX {
            return Err(Status::out_of_range("raft message is too large"));
        }

        self.bytes.extend_from_slice(&item.fragment);
        if !item.is_last_fragment {
            return Ok(None);
        }

        let bytes = std::mem::take(&mut self.bytes);
        match raftpb::Message::decode(bytes.as_slice()) {
            Ok(message) => Ok(Some(message)),
            Err(error) => Err(Status::invalid_argument(error.to_string())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn append(bytes: usize) -> raftpb::Message {
        let entry = raftpb::Entry {
            data: Some(vec![7; bytes]),
            ..Default::default()
        };
        raftpb::Message {
            entries: vec![entry],
            ..Default::default()
        }
    }

    #[test]
    fn messages_of_any_size_arrive_once_and_unchanged() {
        let mut assembler = Assembler::default();

        // The encoding adds 6 bytes, so the second message fills its last fragment exactly.
        for (bytes, count) in [(100_000, 13), (2 * FRAGMENT_BYTES - 6, 2), (10, 1)] {
            let mut items = split(append(bytes));
            assert_eq!(items.len(), count);

            let last = items.pop().unwrap();
            for item in items {
                assert_eq!(assembler.push(item).unwrap(), None);
                assert!(assembler.is_incomplete());
            }
            assert_eq!(assembler.push(last).unwrap(), Some(append(bytes)));
            assert!(!assembler.is_incomplete());
        }
    }

    #[test]
    fn fragments_do_not_evade_the_size_limit() {
        let mut assembler = Assembler::default();
        let mut items = split(append(MESSAGE_BYTES_MAX)).into_iter();
        assert!(items.any(|item| assembler.push(item).is_err()));
    }

    #[test]
    fn message_with_a_missing_fragment_is_rejected() {
        let mut items = split(append(2 * FRAGMENT_BYTES));
        items.remove(1);

        let mut assembler = Assembler::default();
        assert_eq!(assembler.push(items.remove(0)).unwrap(), None);
        let error = assembler.push(items.remove(0)).unwrap_err();
        assert_eq!(error.code(), tonic::Code::InvalidArgument);
    }
}
