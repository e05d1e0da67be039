//! Integers that sort like node IDs.
//!
//! Nodes are re-ranked after every placement, and comparing integers avoids the cache misses of
//! comparing strings.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;

/// Initial gap between the integers of neighboring node IDs, which leaves room for later IDs.
const STEP: u64 = 1 << 32;

/// An order-preserving map from IDs to integers.
#[derive(Debug, Default, Clone)]
pub(crate) struct IdOrder {
    numbers: BTreeMap<Arc<str>, u64>,
}

impl IdOrder {
    /// Adds an ID and returns its number. If no unused number is left between its neighbors, it
    /// still adds the ID but returns `None`, and the caller must call `renumber`.
    pub(crate) fn insert(&mut self, id: &Arc<str>) -> Option<u64> {
        let mut below = self.numbers.range::<str, _>((Unbounded, Excluded(&**id)));
        let below = below.next_back().map_or(0, |(_, number)| *number);
        let mut above = self.numbers.range::<str, _>((Excluded(&**id), Unbounded));
        let number = match above.next() {
            Some((_, above)) => below + (above - below) / 2,
            None => below.saturating_add(STEP),
        };
        self.numbers.insert(Arc::clone(id), number);
        (number != below).then_some(number)
    }

    pub(crate) fn remove(&mut self, id: &str) {
        self.numbers.remove(id);
    }

    /// Gives all IDs new, evenly spaced integers in the same order, and yields each ID with its
    /// integer.
    pub(crate) fn renumber(&mut self) -> impl Iterator<Item = (&Arc<str>, u64)> {
        let numbers = self.numbers.iter_mut().zip(1..);
        numbers.map(|((id, number), position)| {
            *number = position * STEP;
            (id, *number)
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    mod integration {
        use super::*;

        proptest! {
            #[test]
            #[ignore = "heavy: make test-integration"]
            fn numbers_follow_the_ids(ids in proptest::collection::vec("[a-c]{1,70}", 1..200)) {
                let mut order = IdOrder::default();
                for id in ids {
                    let id: Arc<str> = id.into();
                    if order.numbers.contains_key(&id) {
                        continue;
                    }
                    if order.insert(&id).is_none() {
                        order.renumber().for_each(drop);
                    }
                    prop_assert!(order.numbers.values().is_sorted_by(|a, b| a < b));
                }
            }
        }
    }

    #[test]
    fn exhausted_gap_requires_renumbering() {
        let mut order = IdOrder::default();
        let (first, last) = ("a".into(), "b".into());
        assert!(order.insert(&first).is_some());
        assert!(order.insert(&last).is_some());
        let mut id = "a".to_owned();
        let renumbered = (0..100).filter(|_| {
            id.push('a');
            // Each ID sorts between the previous one and "b".
            let gap_exhausted = order.insert(&id.as_str().into()).is_none();
            if gap_exhausted {
                order.renumber().for_each(drop);
            }
            gap_exhausted
        });
        // Each insert halves a gap of 2^32, so 100 inserts exhaust it about three times.
        assert!((2..6).contains(&renumbered.count()));
    }
}
