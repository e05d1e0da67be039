//! Numbers that stand for node IDs wherever only their order counts.
//!
//! Nodes are ranked again with every task that is placed. To compare two numbers takes no look at the IDs, which lie
//! all over the memory.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;

/// Distance between two neighbours where there is room.
const STEP: u64 = 1 << 32;

/// A number for each ID: the lower the ID, the lower the number.
#[derive(Debug, Default, Clone)]
pub struct Order {
    numbers: BTreeMap<Arc<str>, u64>,
}

impl Order {
    /// The number of a new ID; `None` if none is left between its neighbours. Then all have to be given new ones.
    pub fn insert(&mut self, id: &Arc<str>) -> Option<u64> {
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

    pub fn remove(&mut self, id: &str) {
        self.numbers.remove(id);
    }

    /// Gives all IDs new numbers, with room between them.
    pub fn renumber(&mut self) -> impl Iterator<Item = (&Arc<str>, u64)> {
        let numbers = self.numbers.iter_mut().zip(1..);
        numbers.map(|((id, number), place)| {
            *number = place * STEP;
            (id, *number)
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn numbers_follow_the_ids(ids in proptest::collection::vec("[a-c]{1,70}", 1..200)) {
            let mut order = Order::default();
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

    #[test]
    fn there_is_no_room_for_ever() {
        let mut order = Order::default();
        let (first, last) = ("a".into(), "b".into());
        assert!(order.insert(&first).is_some());
        assert!(order.insert(&last).is_some());
        let mut id = "a".to_owned();
        let renumbered = (0..100).filter(|_| {
            id.push('a');
            // Each stands between the one before and the last.
            let full = order.insert(&id.as_str().into()).is_none();
            if full {
                order.renumber().for_each(drop);
            }
            full
        });
        assert!((2..6).contains(&renumbered.count()));
    }
}
