//! The judge of a simulation.
//!
//! It knows what operators have asked for and what happens on the hosts. It reads no volume record
//! and calls none of the managers' decisions, so that it cannot share their mistakes.

mod data;
mod facts;
mod overlap;
mod releases;
mod rollouts;

use super::{Hosts, Trace};
use crate::api::types::Task;
use crate::storage::{Interest, Store, Subscription};
pub(super) use data::Consent;
use data::Data;
use facts::Facts;
pub(super) use facts::{
    AFFINITY, has_platform, is_current, is_wanted, meets_constraints, replicas,
};
use releases::Releases;
use rollouts::Rollouts;

pub(super) struct Oracle {
    commits: Subscription,
    pub facts: Facts,
    pub releases: Releases,
    data: Data,
    rollouts: Rollouts,
}

impl Oracle {
    pub(super) fn new(store: &Store) -> Oracle {
        Oracle {
            commits: store.watch(&[Interest::All]),
            facts: Facts::default(),
            releases: Releases::default(),
            data: Data::default(),
            rollouts: Rollouts::default(),
        }
    }

    pub(super) fn judge_commits(&mut self, trace: &mut Trace) {
        while let Some(batch) = self.commits.try_recv().expect("receive commits") {
            self.facts.observe(&batch, trace);
            self.rollouts.judge(&batch, &self.facts, trace);
            self.releases.judge(&batch, &self.facts, trace);
        }
    }

    /// Judges a task whose process has just started, and then lets it write.
    pub(super) fn judge_start(&mut self, task: &Task, hosts: &mut Hosts, trace: &mut Trace) {
        self.data.judge_start(task, &self.facts, hosts, trace);
        overlap::judge_start(task, &self.facts, hosts, trace);
    }

    /// Notes that containers may have ended.
    pub(super) fn observe_hosts(&mut self, hosts: &mut Hosts) {
        self.data.let_survivors_write(&self.facts, hosts);
    }

    /// Judges the running containers, some time after the last request.
    pub(super) fn judge_steady_state(&mut self, hosts: &mut Hosts, trace: &mut Trace) {
        self.data.judge_steady_state(&self.facts, hosts, trace);
    }

    /// Notes that an operator has given up data.
    pub(super) fn consent(&mut self, consent: Consent) {
        self.data.consent(self.facts.now, consent);
    }
}
