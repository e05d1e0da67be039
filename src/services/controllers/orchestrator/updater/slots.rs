//! The slots of one update, indexed by state, so that no decision has to visit all of them.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use tokio::time::Instant;

use super::slot::{Slot, State};
use crate::services::model::tasks::lifecycle::SlotKey;

/// A slot's state, and a number that orders the slots of that state by their arrival in it.
type Position = (State, u64);

/// The slots of one update. Only [`Slots::edit`] changes them, and derives all other fields.
#[derive(Debug, Default)]
pub(super) struct Slots {
    slots: HashMap<SlotKey, (Slot, Position)>,
    /// The slots up to the state `Monitored`. The update completes when none is left.
    unfinished: BTreeMap<Position, SlotKey>,
    arrivals: u64,
    /// The slots with a task that has yet to start or settle.
    waiting: BTreeSet<SlotKey>,
    tally: Tally,
}

/// Numbers of slots.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Tally {
    /// The slots that count towards the parallelism.
    pub counted: usize,
    pub failed: usize,
    /// The slots that have a verdict or will get one.
    pub judged: usize,
}

impl Tally {
    fn of(slot: &Slot, state: State) -> Tally {
        Tally {
            counted: state.counts().into(),
            failed: slot.has_failed().into(),
            judged: slot.is_judged().into(),
        }
    }

    fn replace(&mut self, old: Tally, new: Tally) {
        self.counted = self.counted + new.counted - old.counted;
        self.failed = self.failed + new.failed - old.failed;
        self.judged = self.judged + new.judged - old.judged;
    }
}

impl Slots {
    /// Records facts about a slot, and classifies it again. Returns its former and its new state.
    pub(super) fn edit(
        &mut self,
        key: &SlotKey,
        now: Instant,
        record: impl FnOnce(&mut Slot),
    ) -> (State, State) {
        let (slot, position) = match self.slots.get_mut(key) {
            Some(known) => known,
            None => {
                let untouched = (Slot::default(), (State::Untouched, 0));
                self.slots.entry(key.clone()).or_insert(untouched)
            }
        };
        let (before, was_waiting) = (position.0, slot.is_waiting());
        let old_tally = Tally::of(slot, before);

        slot.record_time(now);
        record(slot);
        let after = slot.classify();

        self.tally.replace(old_tally, Tally::of(slot, after));
        if slot.is_waiting() != was_waiting && !self.waiting.remove(key) {
            self.waiting.insert(key.clone());
        }
        if after != before {
            let indexed_key = self.unfinished.remove(position);
            self.arrivals += 1;
            *position = (after, self.arrivals);
            if after < State::Passed {
                let key = indexed_key.unwrap_or_else(|| key.clone());
                self.unfinished.insert(*position, key);
            }
        }
        (before, after)
    }

    pub(super) fn tally(&self) -> Tally {
        self.tally
    }

    /// Returns the slot that has been in `state` for the longest time.
    pub(super) fn first(&self, state: State) -> Option<&SlotKey> {
        let mut slots = self.unfinished.range((state, 0)..=(state, u64::MAX));
        slots.next().map(|(_, key)| key)
    }

    /// Returns the slot whose task settles next, and the time at which it does.
    pub(super) fn next_to_settle(&self) -> Option<(Instant, &SlotKey)> {
        match self.unfinished.first_key_value()? {
            ((State::Settling(until), _), key) => Some((*until, key)),
            _ => None,
        }
    }

    /// Returns when the last monitor period ends, or `None` if a slot has yet to begin its own.
    pub(super) fn monitor_end(&self, now: Instant) -> Option<Instant> {
        let mut states = self.unfinished.keys().map(|(state, _)| *state);
        match (states.clone().next(), states.next_back()) {
            (None, _) => Some(now),
            (Some(State::Monitored(_)), Some(State::Monitored(last))) => Some(last),
            _ => None,
        }
    }

    pub(super) fn waiting(&self) -> &BTreeSet<SlotKey> {
        &self.waiting
    }

    pub(super) fn get(&self, key: &SlotKey) -> Option<&Slot> {
        self.slots.get(key).map(|(slot, _)| slot)
    }

    /// Returns the keys of the slots that the update is not done with.
    pub(super) fn unfinished(&self) -> Vec<SlotKey> {
        self.unfinished.values().cloned().collect()
    }
}
