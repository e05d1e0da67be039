//! A set of integers that are added and removed in ranges, used for subnets and VXLAN IDs.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

/// The first and last value of each maximal run. Automatic subnets are adjacent, so thousands of
/// them form one run, which a search for a free one skips in one step.
#[derive(Debug, Default)]
pub(super) struct Ranges(BTreeMap<u128, u128>);

impl Ranges {
    pub(super) fn insert(&mut self, range: RangeInclusive<u128>) {
        let (mut first, mut last) = range.into_inner();
        while let Some(run) = self.last_run_in(first.saturating_sub(1), last.saturating_add(1)) {
            self.0.remove(&run.0);
            first = first.min(run.0);
            last = last.max(run.1);
        }
        self.0.insert(first, last);
    }

    pub(super) fn remove(&mut self, range: RangeInclusive<u128>) {
        let (first, last) = range.into_inner();
        while let Some(run) = self.last_run_in(first, last) {
            self.0.remove(&run.0);
            if run.0 < first {
                self.0.insert(run.0, first - 1);
            }
            if run.1 > last {
                self.0.insert(last + 1, run.1);
            }
        }
    }

    /// Returns the highest run that has a value from `first` to `last`.
    fn last_run_in(&self, first: u128, last: u128) -> Option<(u128, u128)> {
        let (&start, &end) = self.0.range(..=last).next_back()?;
        (end >= first).then_some((start, end))
    }
}

impl FromIterator<RangeInclusive<u128>> for Ranges {
    fn from_iter<I: IntoIterator<Item = RangeInclusive<u128>>>(ranges: I) -> Ranges {
        let mut set = Ranges::default();
        ranges.into_iter().for_each(|range| set.insert(range));
        set
    }
}

/// Returns the start of the lowest aligned block of `size` values in `within` that has no value in
/// any of `used`.
pub(super) fn lowest_free_block(
    within: RangeInclusive<u128>,
    size: u128,
    used: &[&Ranges],
) -> Option<u128> {
    let mut first = within.start().checked_next_multiple_of(size)?;
    loop {
        let last = first
            .checked_add(size - 1)
            .filter(|last| within.contains(last))?;
        let runs = used
            .iter()
            .filter_map(|ranges| ranges.last_run_in(first, last));
        let Some(end) = runs.map(|(_, end)| end).max() else {
            return Some(first);
        };
        first = end.checked_add(1)?.checked_next_multiple_of(size)?;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn runs_are_those_of_a_plain_set(
            edits in prop::collection::vec((any::<bool>(), 0..40_u128, 0..8_u128), 0..30),
        ) {
            let mut ranges = Ranges::default();
            let mut values = BTreeSet::new();
            for (is_insert, first, extra) in edits {
                let range = first..=first + extra;
                if is_insert {
                    values.extend(range.clone());
                    ranges.insert(range);
                } else {
                    values.retain(|value| !range.contains(value));
                    ranges.remove(range);
                }
            }

            let listed = ranges.0.iter().flat_map(|(first, last)| *first..=*last);
            prop_assert_eq!(Vec::from_iter(listed), Vec::from_iter(values.iter().copied()));
            prop_assert!(ranges.0.values().all(|last| !values.contains(&(last + 1))));
        }
    }
}
