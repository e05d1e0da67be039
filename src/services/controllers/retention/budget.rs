//! The division of the history's size limit among stacks.
//!
//! When the history is full, the largest stacks are trimmed to a common size (max-min fairness). A
//! stack within its equal share thus loses nothing, however much the others write. Objects without
//! a stack count as one stack.
//!
//! A stack first loses the data of deleted secrets and configs, then old specs, and then change
//! records, oldest first. However, data and specs can each keep a quarter of the stack's allowance.
//! Records accumulate for as long as their object exists, and would otherwise crowd out what is
//! needed to undo the latest change.

use std::collections::BTreeMap;

/// The number of buckets, each a range of raft indexes, in which the history's size is summed.
const RANGES: u64 = 65_536;

/// One value for each category of the change history: deleted data, old specs and change records.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(super) struct ByContent<T> {
    /// The data of deleted secrets and configs.
    pub data: T,
    /// The specs that no longer describe an existing object.
    pub specs: T,
    /// The rest of the history: who changed what, and the current specs.
    pub records: T,
}

#[derive(Clone, Copy)]
pub(super) enum Content {
    Data,
    Spec,
    Record,
}

/// For each stack and kind of content, the raft index below which history is deleted.
#[derive(Clone, Default)]
pub(super) struct Cutoffs(BTreeMap<String, ByContent<u64>>);

impl Cutoffs {
    pub(super) fn of(&self, stack: &str) -> ByContent<u64> {
        self.0.get(stack).copied().unwrap_or_default()
    }
}

/// A histogram of the history's size in bytes, by the exclusive end of a range of raft indexes.
#[derive(Default)]
struct Sizes(BTreeMap<u64, u64>);

impl Sizes {
    fn total(&self) -> u64 {
        self.0.values().sum()
    }

    /// Returns the raft index below which content must be deleted so that at most `bytes_max`
    /// remain.
    fn cutoff(&self, bytes_max: u64) -> u64 {
        let mut total = 0;
        for (end, bytes) in self.0.iter().rev() {
            total += bytes;
            if total > bytes_max {
                return *end;
            }
        }
        0
    }
}

/// The size of the change history, by stack, category (data, specs or records) and age.
pub(super) struct Usage {
    range_width: u64,
    bytes: u64,
    stacks: BTreeMap<String, ByContent<Sizes>>,
}

impl Usage {
    pub(super) fn new(applied_index: u64) -> Usage {
        Usage {
            range_width: applied_index / RANGES + 1,
            bytes: 0,
            stacks: BTreeMap::new(),
        }
    }

    /// Returns the size of all that has been added.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn add(&mut self, stack: &str, content: Content, index: u64, bytes: u64) {
        let stack = self.stacks.entry(stack.to_owned()).or_default();
        let sizes = match content {
            Content::Data => &mut stack.data,
            Content::Spec => &mut stack.specs,
            Content::Record => &mut stack.records,
        };

        let range_end = (index - index % self.range_width).saturating_add(self.range_width);
        *sizes.0.entry(range_end).or_default() += bytes;
        self.bytes += bytes;
    }

    /// Raises the raft indexes below which history is deleted, so that at most `limit` bytes
    /// remain. Returns `None` if the history already fits.
    pub(super) fn cutoffs(&self, limit: u64, current: &Cutoffs) -> Option<Cutoffs> {
        let total = |sizes: &ByContent<Sizes>| {
            sizes.data.total() + sizes.specs.total() + sizes.records.total()
        };
        let allowance = allowance(self.stacks.values().map(total).collect(), limit)?;

        let mut raised = current.clone();
        for (stack, sizes) in &self.stacks {
            let held = ByContent {
                data: sizes.data.total(),
                specs: sizes.specs.total(),
                records: sizes.records.total(),
            };
            let kept = divide(allowance, held);

            let cutoff = raised.0.entry(stack.clone()).or_default();
            cutoff.data = cutoff.data.max(sizes.data.cutoff(kept.data));
            cutoff.specs = cutoff.specs.max(sizes.specs.cutoff(kept.specs));
            cutoff.records = cutoff.records.max(sizes.records.cutoff(kept.records));
        }
        Some(raised)
    }
}

/// Given the size of each stack's history, returns the cap per stack that brings their sum within
/// `limit`, or `None` if it already is.
fn allowance(mut totals: Vec<u64>, limit: u64) -> Option<u64> {
    totals.sort_unstable();
    let mut free = limit;
    for (position, total) in totals.iter().enumerate() {
        let share = free / (totals.len() - position) as u64;
        if *total > share {
            return Some(share);
        }
        free -= total;
    }
    None
}

/// Divides the bytes of history that a stack may keep, given those that it now holds. Change
/// records are served first, then old specs, then the data of deleted secrets and configs. Up to a
/// quarter is reserved for each of the last two.
fn divide(allowance: u64, held: ByContent<u64>) -> ByContent<u64> {
    let data_min = held.data.min(allowance / 4);
    let specs_min = held.specs.min(allowance / 4);

    let records = held.records.min(allowance - data_min - specs_min);
    let specs = held.specs.min(allowance - data_min - records);
    let data = held.data.min(allowance - records - specs);
    ByContent {
        data,
        specs,
        records,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn data_goes_before_specs_and_specs_before_records() {
        let sizes = |[data, specs, records]: [u64; 3]| ByContent {
            data,
            specs,
            records,
        };
        for (held, kept) in [
            ([10, 80, 10], [10, 80, 10]),
            ([500, 40, 20], [40, 40, 20]),
            ([500, 500, 20], [25, 55, 20]),
            ([0, 500, 70], [0, 30, 70]),
            ([5, 5, 500], [5, 5, 90]),
            ([500, 500, 500], [25, 25, 50]),
        ] {
            assert_eq!(divide(100, sizes(held)), sizes(kept));
        }
    }

    proptest! {
        #[test]
        fn limit_is_met_and_no_stack_within_its_share_loses_anything(
            rows in prop::collection::vec((0..4usize, 0..3usize, 0..200_000u64, 1..1000u64), 0..60),
            limit in 0..30_000u64,
        ) {
            let mut usage = Usage::new(200_000);
            for &(stack, content, index, bytes) in &rows {
                let content = [Content::Data, Content::Spec, Content::Record][content];
                usage.add(&stack.to_string(), content, index, bytes);
            }
            let cutoffs = usage.cutoffs(limit, &Cutoffs::default()).unwrap_or_default();
            let (mut held, mut kept) = ([0u64; 4], [0u64; 4]);
            for &(stack, content, index, bytes) in &rows {
                let cutoff = cutoffs.of(&stack.to_string());
                held[stack] += bytes;
                if index >= [cutoff.data, cutoff.specs, cutoff.records][content] {
                    kept[stack] += bytes;
                }
            }
            prop_assert!(kept.iter().sum::<u64>() <= limit);
            prop_assert_eq!(held == kept, held.iter().sum::<u64>() <= limit);
            for (held, kept) in held.into_iter().zip(kept) {
                prop_assert!(held > limit / 4 || held == kept);
            }
        }
    }
}
