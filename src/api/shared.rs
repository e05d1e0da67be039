//! Sub-messages that many objects have in common.

use std::collections::HashMap;
use std::fmt;
use std::ops::{Deref, DerefMut};
use std::sync::{Arc, OnceLock, Weak};

use parking_lot::Mutex;
use prost::bytes::{Buf, BufMut};
use prost::encoding::{DecodeContext, WireType};
use prost::{DecodeError, Message};
use twox_hash::XxHash3_64;

/// A copy-on-write message, which is encoded only once for all its clones.
///
/// Each task embeds its service's task spec and its networks, and is cloned and encoded whenever
/// its state changes. The build script therefore gives those fields this type. It reads, compares
/// and encodes as a `T`. Mutable access copies the message if it has other owners.
#[derive(Clone, Default)]
pub struct Shared<T>(Arc<Inner<T>>);

#[derive(Clone, Default)]
struct Inner<T> {
    message: T,
    encoded: OnceLock<Vec<u8>>,
}

impl<T: Message + Clone> Shared<T> {
    pub fn new(message: T) -> Shared<T> {
        let encoded = OnceLock::new();
        Shared(Arc::new(Inner { message, encoded }))
    }

    /// Returns the encoded message, or `None` if no other owner could reuse it.
    fn encoded(&self) -> Option<&Vec<u8>> {
        let Inner { message, encoded } = &*self.0;
        (Arc::strong_count(&self.0) > 1).then(|| encoded.get_or_init(|| message.encode_to_vec()))
    }
}

impl<T> Deref for Shared<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0.message
    }
}

impl<T: Clone> DerefMut for Shared<T> {
    fn deref_mut(&mut self) -> &mut T {
        let inner = Arc::make_mut(&mut self.0);
        inner.encoded.take();
        &mut inner.message
    }
}

impl<T: PartialEq> PartialEq for Shared<T> {
    fn eq(&self, other: &Shared<T>) -> bool {
        Arc::ptr_eq(&self.0, &other.0) || **self == **other
    }
}

impl<T: fmt::Debug> fmt::Debug for Shared<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        T::fmt(self, f)
    }
}

impl<T: Message + Clone> Message for Shared<T> {
    fn encode_raw(&self, buffer: &mut impl BufMut) {
        match self.encoded() {
            Some(encoded) => buffer.put_slice(encoded),
            None => T::encode_raw(self, buffer),
        }
    }

    fn encoded_len(&self) -> usize {
        self.encoded()
            .map_or_else(|| T::encoded_len(self), Vec::len)
    }

    fn merge_field(
        &mut self,
        tag: u32,
        wire_type: WireType,
        buffer: &mut impl Buf,
        context: DecodeContext,
    ) -> Result<(), DecodeError> {
        T::merge_field(self, tag, wire_type, buffer, context)
    }

    fn clear(&mut self) {
        T::clear(self);
    }
}

/// The messages that are in use, by the hash of their encoding. It keeps none of them alive.
#[derive(Default)]
pub(crate) struct Interner<T>(Mutex<HashMap<u64, Weak<Inner<T>>>>);

impl<T: Message + Clone + PartialEq> Interner<T> {
    /// Replaces `message` with an equal one that is in use, or else offers it to later callers.
    pub(crate) fn intern(&self, message: &mut Shared<T>) {
        let hash = match message.encoded() {
            Some(encoded) => XxHash3_64::oneshot(encoded),
            None => XxHash3_64::oneshot(&message.encode_to_vec()),
        };

        let mut messages = self.0.lock();
        let Some(known) = messages.get(&hash).and_then(Weak::upgrade) else {
            // Leave as much room as is used, so that these scans take constant time on average.
            if messages.len() == messages.capacity() {
                messages.retain(|_, known| known.strong_count() > 0);
                let live = messages.len();
                messages.reserve(live);
            }
            messages.insert(hash, Arc::downgrade(&message.0));
            return;
        };
        drop(messages);

        let known = Shared(known);
        if known == *message {
            *message = known;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interner_shares_equal_messages_and_keeps_none_alive() {
        let interner = Interner::default();
        let intern = |value: u32| {
            let mut message = Shared::new(value);
            interner.intern(&mut message);
            message
        };
        let (mut first, second) = (intern(1), intern(1));
        assert!(Arc::ptr_eq(&first.0, &second.0));

        // The last owner of an interned message may change it.
        drop(second);
        *first = 2;
        assert_eq!(*intern(1), 1);

        for value in 0..1000 {
            assert_eq!(*intern(value), value);
        }
        assert!(interner.0.lock().len() < 100);
    }

    #[test]
    fn a_change_reaches_neither_a_clone_nor_a_stale_encoding() {
        let mut edited = Shared::new(1u32);
        let original = edited.clone();
        assert_eq!(edited.encode_to_vec(), 1u32.encode_to_vec());
        // The first change makes a copy, and the second is made in place.
        for value in [300u32, 2] {
            *edited = value;
            let clone = edited.clone();
            assert_eq!(clone.encoded_len(), value.encoded_len());
            assert_eq!(clone.encode_to_vec(), value.encode_to_vec());
        }
        assert_eq!(original.encode_to_vec(), 1u32.encode_to_vec());
    }
}
