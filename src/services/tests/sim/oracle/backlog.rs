//! The work that the leader has yet to do.
//!
//! Many rules say that something must happen soon: a down node loses its tasks, a host gets a
//! secret. The oracle lists what is undone every few seconds. An item that stays on the list for
//! longer than its allowance breaks its rule. Each leader starts with an empty list.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use super::super::{Rule, Trace};

/// The allowance for work that waits for nothing but commits.
pub(super) const PROMPTLY: Duration = Duration::from_secs(8);

#[derive(Default)]
pub(crate) struct Backlog {
    /// The items of the last survey, each with the time at which it was first listed.
    items: BTreeMap<String, Instant>,
    /// The items of the survey in progress.
    found: Vec<(Rule, Duration, String)>,
}

impl Backlog {
    /// Lists an item. Its text identifies it, and so must not change while the work is undone.
    pub(super) fn add(&mut self, rule: Rule, allowance: Duration, text: String) {
        self.found.push((rule, allowance, text));
    }

    pub(super) fn end_survey(&mut self, trace: &mut Trace) {
        let earlier = std::mem::take(&mut self.items);
        for (rule, allowance, text) in self.found.drain(..) {
            let since = earlier.get(&text).copied().unwrap_or_else(Instant::now);
            if since.elapsed() > allowance {
                trace.violate(rule, format!("{text}, for over {allowance:?}"));
            }
            self.items.insert(text, since);
        }
    }

    pub(crate) fn has_item_from(&self, time: Instant) -> bool {
        self.items.values().any(|since| *since <= time)
    }
}
