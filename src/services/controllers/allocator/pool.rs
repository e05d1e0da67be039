//! A pool of integers, used for addresses and ports.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

/// A multiset of used values. It finds the next free value in O(log n).
///
/// Consecutive used values are stored as one *run*, so memory depends on fragmentation and not on
/// the size of the range. A value that was inserted twice stays in use until it is removed twice.
#[derive(Debug)]
pub(super) struct Pool {
    /// The values that `next_free` may return. Others can still be inserted.
    range: RangeInclusive<u128>,
    /// First and last value of each maximal run of used values.
    runs: BTreeMap<u128, u128>,
    /// The number of extra references to each value that was inserted more than once.
    duplicates: BTreeMap<u128, usize>,
    /// The number of distinct used values, in total and within `range`.
    used: u128,
    used_in_range: u128,
    /// The value at which `next_free` resumes its search.
    cursor: u128,
}

/// Compares only the used values, because a pool rebuilt from the store has a different cursor.
impl PartialEq for Pool {
    fn eq(&self, other: &Pool) -> bool {
        self.runs == other.runs && self.duplicates == other.duplicates
    }
}

impl Pool {
    pub(crate) fn new(range: RangeInclusive<u128>) -> Pool {
        Pool {
            cursor: *range.start(),
            range,
            runs: BTreeMap::new(),
            duplicates: BTreeMap::new(),
            used: 0,
            used_in_range: 0,
        }
    }

    /// Returns the number of distinct values in use.
    pub(crate) fn used(&self) -> u128 {
        self.used
    }

    /// Returns the number of values in the range.
    pub(crate) fn size(&self) -> u128 {
        (self.range.end() - self.range.start()).saturating_add(1)
    }

    /// Returns the number of free values in the range.
    pub(crate) fn free(&self) -> u128 {
        self.size() - self.used_in_range
    }

    pub(crate) fn contains(&self, value: u128) -> bool {
        self.run_of(value).is_some()
    }

    pub(crate) fn is_duplicate(&self, value: u128) -> bool {
        self.duplicates.contains_key(&value)
    }

    pub(crate) fn insert(&mut self, value: u128) {
        if self.contains(value) {
            *self.duplicates.entry(value).or_default() += 1;
            return;
        }

        // Merge the value with the adjacent runs.
        let before = value.checked_sub(1).and_then(|below| self.run_of(below));
        let after = value
            .checked_add(1)
            .and_then(|above| self.runs.remove(&above));
        let first = before.map_or(value, |(first, _)| first);
        self.runs.insert(first, after.unwrap_or(value));

        self.used += 1;
        self.used_in_range += u128::from(self.range.contains(&value));
    }

    /// Drops one reference to a value. Does nothing if the value is free.
    pub(crate) fn remove(&mut self, value: u128) {
        if let Some(count) = self.duplicates.remove(&value) {
            if count > 1 {
                self.duplicates.insert(value, count - 1);
            }
            return;
        }

        // Split the value's run into the parts below and above it.
        let Some((first, last)) = self.run_of(value) else {
            return;
        };
        self.runs.remove(&first);
        if first < value {
            self.runs.insert(first, value - 1);
        }
        if value < last {
            self.runs.insert(value + 1, last);
        }

        self.used -= 1;
        self.used_in_range -= u128::from(self.range.contains(&value));
    }

    /// Returns the first free value after the previously returned one, wrapping around, without
    /// inserting it. Cycling through the range delays reuse, so stale ARP and DNS entries expire.
    pub(crate) fn next_free(&mut self) -> Option<u128> {
        let starts = [self.cursor, *self.range.start()];
        let value = starts.into_iter().find_map(|start| {
            let value = match self.run_of(start) {
                Some((_, last)) => last.checked_add(1)?,
                None => start,
            };
            self.range.contains(&value).then_some(value)
        })?;
        self.cursor = value.wrapping_add(1);
        Some(value)
    }

    /// Returns the first and last value of the run that contains `value`.
    fn run_of(&self, value: u128) -> Option<(u128, u128)> {
        let (&first, &last) = self.runs.range(..=value).next_back()?;
        (value <= last).then_some((first, last))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn matches_reference_counts(
            // Both ends of `u128`, to provoke overflows.
            base in prop_oneof![Just(0), Just(u128::MAX - 11)],
            // (operation, value), where operation 0 inserts, 1 removes and 2 calls `next_free`.
            steps in prop::collection::vec((0..3, 0..12_usize), 0..200),
        ) {
            let mut pool = Pool::new(base + 2..=base + 11);
            // The model: reference counts of 12 values, of which the last 10 are in range.
            let (mut counts, mut cursor) = ([0_u32; 12], 2);
            for (operation, i) in steps {
                match operation {
                    0 => {
                        pool.insert(base + i as u128);
                        counts[i] += 1;
                    }
                    1 => {
                        pool.remove(base + i as u128);
                        counts[i] = counts[i].saturating_sub(1);
                    }
                    _ => {
                        let expected = (cursor..12).chain(2..12).find(|&i| counts[i] == 0);
                        prop_assert_eq!(pool.next_free(), expected.map(|i| base + i as u128));
                        cursor = expected.map_or(cursor, |i| i + 1);
                    }
                }
                let free = |from| counts.iter().skip(from).filter(|&&n| n == 0).count() as u128;
                prop_assert_eq!((pool.used(), pool.free()), (12 - free(0), free(2)));
            }
        }
    }
}
