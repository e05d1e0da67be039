//! Steps of the leader's wall clock. The hosts keep the right time.
//!
//! A step may cut short a period that is in progress, such as a restart delay or a monitor period,
//! and that can decide much later which revision a rollback returns to. After a step in a busy
//! cluster, the rules that depend on periods are therefore no longer checked. After a step in a
//! cluster at rest, every rule still holds, although all stored times are now wrong.

use std::time::Duration;

use prost_types::Timestamp;

use super::oracle::is_wanted;
use super::script::ScriptResult;
use super::{Model, Rule, Simulation};
use crate::api::types::{Meta, Task};
use crate::api::{task, time};
use crate::services::testutil::objects::parse_duration;
use crate::testutil::determinism::{clock_error_secs, set_clock_error};

/// Time without a write after which the monitor periods of the scripts have ended.
const REST_TIME: Duration = Duration::from_secs(15);

/// The rules that a period which ends early can break.
const TIMED_RULES: &[Rule] = &[
    Rule::CompletesOnce,
    Rule::CompletesWhenDone,
    Rule::FailsAsAsked,
    Rule::FallsBack,
    Rule::KeepsAttempts,
    Rule::KeepsPace,
    Rule::KeepsQuorum,
    Rule::MigratesOnce,
    Rule::PreparesFirst,
    Rule::RestartsAsAsked,
    Rule::RollsBackToWhatWorked,
    Rule::RunsWhenAsked,
    Rule::SettlesFirst,
    Rule::StartsInOrder,
    Rule::StopsForAReason,
];

/// Returns the time by the hosts' clocks.
pub(super) fn host_time() -> Timestamp {
    let mut now = time::now();
    now.seconds -= clock_error_secs();
    now
}

/// Sets the leader's clock. It is right if neither `ahead` nor `behind` gives a duration.
pub(super) fn set(sim: &Simulation, ahead: Option<&str>, behind: Option<&str>) -> ScriptResult<()> {
    let ahead_secs = parse_duration(ahead.unwrap_or("0s"))?.as_secs() as i64;
    let behind_secs = parse_duration(behind.unwrap_or("0s"))?.as_secs() as i64;
    let error_secs = ahead_secs - behind_secs;
    if error_secs == clock_error_secs() {
        return Ok(());
    }
    let mut model = sim.model.lock();
    if sim.managers.store.proposer().held_count() > 0 || !is_at_rest(&model) {
        model.trace.waived_rules = TIMED_RULES;
    }
    let facts = &mut model.oracle.facts;
    facts.clock_reached = facts.clock_reached.max(time::now().seconds);
    set_clock_error(error_secs);
    Ok(())
}

fn is_at_rest(model: &Model) -> bool {
    let facts = &model.oracle.facts;
    let is_old =
        |meta: &Meta| time::elapsed(meta.updated_at.unwrap_or_default(), time::now()) >= REST_TIME;
    let is_steady = |task: &Task| {
        if task::is_serving(task) {
            return task.job_iteration.is_none();
        }
        task::is_terminal(task) || (!is_wanted(task) && task::has_stopped(task))
    };
    // Before the first deploy, there is no period to cut short.
    if facts.services.is_empty() {
        return true;
    }
    facts
        .services
        .values()
        .all(|service| is_old(service.meta()))
        && facts.nodes.values().all(|node| is_old(node.meta()))
        && facts
            .tasks
            .values()
            .all(|task| is_old(task.meta()) && is_steady(task))
}
