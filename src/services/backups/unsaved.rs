//! The changes by clients that the newest backup lacks.
//!
//! The history defines what such a change is. It has a record for every deploy, scaling or removal,
//! but none for a task's report or for an update that changes nothing. Its records also outlast a
//! restart, so a deploy just before a reboot still gets its backup.

use std::collections::BTreeMap;

use crate::api::admin::HistoryRecord;
use crate::api::types::Service;
use crate::services::model::history::{Row, Verb};
use crate::services::model::workload::{Phase, Workload};
use crate::storage::EventBatch;

/// Time without a change after which a backup is due. A deploy consists of many requests.
const QUIET_SECS: u64 = 10;
/// Age of the oldest change at which a backup is due although changes continue.
const DELAY_SECS_MAX: u64 = 40;
/// Maximum number of distinct times that are kept. Later changes count as made at the last of them.
const TIMES_MAX: usize = 4096;

/// The times of the unsaved changes. The oldest alone would not do: if clients write while a backup
/// is made, the first of those writes becomes the oldest.
#[derive(Debug, Default)]
pub(super) struct Unsaved {
    /// The applied index of the newest backup.
    pub saved_index: u64,
    /// By Unix time, the highest [`HistoryRecord::index`] of that second. That is the log index
    /// *before* the change, so a backup at that index lacks the change.
    indexes: BTreeMap<i64, u64>,
}

impl Unsaved {
    /// Notes a change, unless the newest backup has it. Changes may come twice and in any order.
    pub(super) fn add(&mut self, change: &HistoryRecord) {
        // The record of an existing object is backdated, and comes with that of the actual change.
        if Verb::of(change) != Verb::Existing {
            self.add_at(change.index, change.time.unwrap_or_default().seconds);
        }
    }

    /// Notes the changes of one commit, which was applied at the Unix time `now`: its history
    /// records, and the rollouts that it ends.
    pub(super) fn add_batch(&mut self, batch: &EventBatch, now: i64) {
        for change in &batch.changes {
            if let Some((old, new)) = change.old::<Service>().zip(change.get::<Service>())
                && ends_rollout(old, new)
            {
                self.add_at(batch.index.saturating_sub(1), now);
            }
            if let Some(row) = change.records().1
                && let Some(Row::Change(_, record)) = Row::new(&row.id, row.record)
            {
                self.add(&record);
            }
        }
    }

    /// Notes a change that follows the log index `after`, at a Unix time.
    fn add_at(&mut self, after: u64, time: i64) {
        if after >= self.saved_index {
            let index = self.indexes.entry(time).or_default();
            *index = after.max(*index);
        }

        if self.indexes.len() > TIMES_MAX
            && let Some((_, dropped)) = self.indexes.pop_last()
            && let Some(last) = self.indexes.values_mut().next_back()
        {
            *last = dropped.max(*last);
        }
    }

    /// Forgets the changes that a backup with this applied index has.
    pub(super) fn mark_saved(&mut self, applied: u64) {
        self.saved_index = applied;
        self.indexes.retain(|_, index| *index >= applied);
    }

    /// Returns the Unix time of the oldest change.
    pub(super) fn since(&self) -> Option<i64> {
        self.indexes.keys().next().copied()
    }

    /// Returns whether the changes call for a backup at the Unix time `now`. Their times come from
    /// the leader's clock, and one that is far ahead must not put the backup off.
    pub(super) fn is_due(&self, now: i64) -> bool {
        let age = |time: Option<&i64>| time.map_or(0, |time| now.abs_diff(*time));
        let oldest = self.indexes.keys().next();
        let newest = self.indexes.keys().next_back();
        age(oldest) >= DELAY_SECS_MAX || age(newest) >= QUIET_SECS
    }
}

/// Returns true if a change of a service ends its rollout or its release command. That counts as a
/// client's change, because the backup after a deploy lacks the tasks of a rollout that takes longer.
fn ends_rollout(old: &Service, new: &Service) -> bool {
    let old = Workload::of(old);
    let new = Workload::of(new);
    let is_rolling = |phase| matches!(phase, Phase::Updating | Phase::RollingBack);
    let was_busy = is_rolling(old.phase) || old.awaits_command();
    was_busy && !is_rolling(new.phase) && !new.awaits_command()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a change whose index and Unix time are both `seconds`.
    fn change(seconds: i64) -> HistoryRecord {
        HistoryRecord {
            index: seconds as u64,
            time: Some(prost_types::Timestamp { seconds, nanos: 0 }),
            ..Default::default()
        }
    }

    #[test]
    fn backup_waits_for_a_pause_but_not_for_ever() {
        let mut unsaved = Unsaved::default();
        assert!(!unsaved.is_due(100));
        unsaved.add(&change(100));
        assert_eq!(
            [109, 110, 0].map(|now| unsaved.is_due(now)),
            [false, true, true]
        );
        let due_at = (101..200).find(|now| {
            unsaved.add(&change(*now));
            unsaved.is_due(*now)
        });
        assert_eq!(due_at, Some(140));
    }

    #[test]
    fn change_during_a_backup_becomes_the_oldest() {
        let mut unsaved = Unsaved::default();
        for time in [30, 10, 20] {
            unsaved.add(&change(time));
        }
        assert_eq!(unsaved.since(), Some(10));
        unsaved.mark_saved(20);
        // Retention rewrites old records.
        unsaved.add(&change(10));
        assert_eq!(unsaved.since(), Some(20));
        unsaved.mark_saved(31);
        assert_eq!(unsaved.since(), None);
    }

    #[test]
    fn bound_loses_neither_the_oldest_nor_the_newest_change() {
        let mut unsaved = Unsaved::default();
        (1..=10_000).for_each(|time| unsaved.add(&change(time)));
        assert_eq!(
            (unsaved.indexes.len(), unsaved.since()),
            (TIMES_MAX, Some(1))
        );
        unsaved.mark_saved(10_000);
        assert!(unsaved.is_due(10_000));
    }
}
