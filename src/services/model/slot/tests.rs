//! Table tests of [`next()`], on objects in memory.

use super::*;
use crate::api::admin::stored_rollout::RevisionState;
use crate::api::admin::{NodeDrain, StoredUpdates};
use crate::api::labels::{AFTER_LABEL, MAX_UNAVAILABLE_LABEL};
use crate::api::naming::STACK_LABEL;
use crate::api::stack;
use crate::api::types::node_spec::Availability;
use crate::api::types::restart_policy::RestartCondition;
use crate::api::types::service_spec::Mode;
use crate::api::types::update_config::UpdateOrder;
use crate::api::types::update_status::UpdateState;
use crate::api::types::{ReplicatedService, ServiceSpec, TaskStatus, node_status};
use crate::services::model::facts::{Order, StopKind, Trigger};
use crate::services::model::rollout::fallback::is_fallback;
use crate::services::model::tasks::failures::Failures;
use crate::services::model::tasks::lifecycle::IdSource;
use crate::services::testutil::objects::{node, parse_state, service};
use crate::storage::testutil::MemorySource;

const NOW: Timestamp = Timestamp {
    seconds: 1_000,
    nanos: 0,
};
static FACTORY: TaskFactory = TaskFactory {
    cluster: None,
    ids: IdSource(|| "new".to_owned()),
    now: NOW,
};

/// Returns the next step of a slot, as a text.
///
/// `tasks` lists the tasks `a`, `b` and so on. Each has its observed and desired state, and any of:
/// `old` for an outdated spec, `@NODE`, `delayed`, `deferred`, `settled`, and the trigger and order
/// with which it succeeds `a`. The nodes are named after their condition. A `peer` is in another
/// slot, and a `fresh` task has only just reached its state. A `restarted` task follows a failure.
/// A `last-good` task has the previous spec, and gives the service a [paused update](pause_update).
fn step(configure: fn(&mut ServiceSpec), request: Request, tasks: &str) -> String {
    let mut source = MemorySource::default();
    for id in ["ready", "down", "unknown", "drained", "draining"] {
        let mut node = node(id);
        if let Some(state) = node_status::State::from_str_name(&id.to_uppercase()) {
            node.status.get_or_insert_default().set_state(state);
        } else {
            node.spec
                .get_or_insert_default()
                .set_availability(Availability::Drain);
        }
        source.add(node);
    }
    let node_id = "draining".to_owned();
    source.add_record(
        &NodeDrain {
            node_id,
            ..NodeDrain::default()
        },
        "draining",
    );

    let mut service = service("web");
    configure(service.spec.get_or_insert_default());
    if tasks.contains("last-good") {
        pause_update(&mut source, &mut service);
    }
    let service = source.add(service);

    let readiness = Readiness::at(NOW);
    let mut input = Input::new(NOW, request);
    input.readiness = Some(&readiness);
    let key = SlotKey::of(&FACTORY.new_task(&service, 1, ""), &service);
    for ((id, age), text) in [("a", 3), ("b", 2), ("c", 1)]
        .into_iter()
        .zip(tasks.split_terminator(", "))
    {
        let mut task = FACTORY.new_task(&service, 1, "ready");
        task.id = id.to_owned();
        task.meta
            .get_or_insert_default()
            .created_at
            .insert(NOW)
            .seconds -= age;

        let mut delay = Duration::ZERO;
        for word in text.split(' ') {
            if let Some((observed, desired)) = word.split_once('/') {
                let state = parse_state(observed).unwrap();
                task.status = Some(TaskStatus {
                    state,
                    ..TaskStatus::default()
                });
                task.desired_state = parse_state(desired).unwrap();
            } else if let Some((trigger, order)) = word.split_once(':') {
                let trigger: Trigger = trigger.parse().unwrap();
                let order: Order = order.parse().unwrap();
                Succession::new("a", trigger, order).record(&mut task);
            } else {
                match word {
                    "old" => task.spec.get_or_insert_default().force_update = 1,
                    "last-good" => {
                        task.spec.clone_from(&service.previous_spec().task);
                        task.spec_version = service.previous_spec_version;
                    }
                    "restarted" => {
                        let failures = Failures::up_to_and_including(&task);
                        failures.record(&mut task);
                    }
                    "peer" => task.slot = 2,
                    "fresh" => task.status.get_or_insert_default().timestamp = Some(NOW),
                    "delayed" => delay = Duration::from_secs(5),
                    "deferred" => _ = TaskFacts::edit(&mut task, |facts| facts.is_deferred = true),
                    "settled" => input.settled_id = Some(id),
                    _ => task.node_id = word.strip_prefix('@').unwrap().to_owned(),
                }
            }
        }

        TaskFacts::edit(&mut task, |facts| facts.own_delay = Some(delay));
        source.add(task);
    }

    let slot = Slot::read(&source, &service, key).unwrap();
    match next(&source, &slot, &input).unwrap() {
        Step::Change(changes) => Vec::from_iter(changes.iter().map(describe_change)).join(", "),
        Step::Wait(waits) => Vec::from_iter(waits.iter().map(describe_wait)).join(", "),
    }
}

/// Gives the service an update that has paused before any task of the new spec was ready.
fn pause_update(source: &mut MemorySource, service: &mut Service) {
    service.previous_spec.clone_from(&service.spec);
    let previous = service.previous_spec.get_or_insert_default();
    previous.task.get_or_insert_default().force_update = 1;
    service.previous_spec_version.get_or_insert_default().index = 1;
    service.spec_version.get_or_insert_default().index = 2;
    let status = service.update_status.get_or_insert_default();
    status.set_state(UpdateState::Paused);

    let mut stored = StoredUpdates::default();
    let rollout = stored.rollout.get_or_insert_default();
    rollout.spec_version = 2;
    rollout.set_proof(RevisionState::Untried);
    source.add_record(&stored, service.id.as_str());
}

fn describe_new_task(task: &Task) -> String {
    if TaskFacts::is_deferred(task) {
        return "defer".to_owned();
    }
    let mut text = match (Succession::of(task), TaskFacts::own_delay(task)) {
        (Some(link), _) => format!("prepare {}:{}", link.trigger, link.order),
        (None, Some(delay)) => format!("prepare for {}s", delay.as_secs()),
        (None, None) => "create started".to_owned(),
    };
    if is_fallback(task) {
        text.push_str(" last-good");
    }
    if let Some(node_ids) = TaskFacts::preferred_nodes(task) {
        text.push_str(&format!(" preferring @{node_ids}"));
    }
    text
}

fn describe_change(change: &Change) -> String {
    match change {
        Change::Create(task) => describe_new_task(task),
        Change::Admit(task) => format!("admit {}", task.id),
        Change::Link(task, link) => format!("link {} {}", task.id, link.order),
        Change::Start(task) => format!("start {}", task.id),
        Change::Stop(task, reason, _) | Change::StopAsLast(task, reason) => {
            format!("stop {} {}", task.id, StopKind::from(reason))
        }
        Change::Remove(task, reason) => format!("remove {} {}", task.id, StopKind::from(reason)),
        Change::Suspend(task) => format!("suspend {}", task.id),
        other => format!("{other:?}"),
    }
}

fn describe_wait(waiting: &Waiting) -> String {
    let cause = match (&waiting.cause, &waiting.wake) {
        (Some(Cause::Predecessor { task, .. }), _) => task.id.clone(),
        (Some(Cause::Dependency(awaited)), _) => awaited.name.clone(),
        (Some(Cause::Budget(shortage)), _) => shortage.replica.clone(),
        (_, Wake::After(time)) => format!("{time:?}"),
        (Some(cause), _) => format!("{cause:?}"),
        (None, Wake::Settled) => "settling".to_owned(),
        (None, _) => "its node".to_owned(),
    };
    format!("{} awaits {cause}", waiting.task_id)
}

/// Checks each line of a table, which has the form `TASKS => STEP`.
#[track_caller]
fn check(configure: fn(&mut ServiceSpec), request: Request, table: &str) {
    for (tasks, expected) in table.trim().lines().map(|it| it.split_once("=>").unwrap()) {
        assert_eq!(
            step(configure, request, tasks.trim()),
            expected.trim(),
            "{tasks}"
        );
    }
}

fn plain(_: &mut ServiceSpec) {}

fn start_first(spec: &mut ServiceSpec) {
    spec.update
        .get_or_insert_default()
        .set_order(UpdateOrder::StartFirst);
}

#[test]
fn stopped_service_suspends_the_holders_of_its_slot() {
    let table = "
                                          =>
        running/running, ready/ready      => suspend a, suspend b
        failed/shutdown, failed/shutdown  => suspend b
        failed/shutdown, running/remove   =>";
    check(
        |it| stack::set_stopped(it, true),
        Request::Fill(&FACTORY),
        table,
    );
}

#[test]
fn vacant_slot_is_filled_once() {
    let table = "
                          => create started
        shutdown/shutdown => create started
        running/remove    => prepare for 0s
        running/running   =>";
    check(plain, Request::Fill(&FACTORY), table);
}

#[test]
fn task_starts_after_its_delay_and_its_predecessors() {
    let table = "
        failed/shutdown, ready/ready delayed       => b awaits 3s
        failed/shutdown, ready/ready               => start b
        running/shutdown, ready/ready              => b awaits a
        running/shutdown @down, ready/ready        => start b
        running/shutdown @down, pending/ready @    => b awaits a
        failed/shutdown, ready/ready @drained      => b awaits Restart
        failed/running                             => a awaits Restart";
    check(plain, Request::Continue, table);
}

/// Checks a table with the permission to restart tasks.
#[track_caller]
fn check_restart(configure: fn(&mut ServiceSpec), table: &str) {
    let history = RestartHistory::default();
    check(configure, Request::Restart(&FACTORY, &history), table);
}

#[test]
fn rule_4a_restart_by_policy() {
    let table = "
        running/running              =>
        running/running @unknown     =>
        failed/running               => stop a ended, UseAttempt, prepare for 5s
        rejected/ready delayed       => a awaits 2s
        ready/ready delayed @drained => stop a node-drained, prepare for 0s
        running/running @gone        => stop a node-removed, prepare for 5s
        failed/running old, preparing/ready update:stop-first => stop a ended
        running/running old, rejected/ready update:stop-first => stop b ended, prepare update:stop-first
        running/running old, pending/running @ => remove b surplus, prepare update:stop-first";
    check_restart(plain, table);

    let never = |spec: &mut ServiceSpec| {
        let policy = spec
            .task
            .get_or_insert_default()
            .restart
            .get_or_insert_default();
        policy.set_condition(RestartCondition::None);
    };
    check_restart(never, "failed/running => stop a ended");
}

#[test]
fn rule_4b_move_before_stopping() {
    let table = "
        running/running @draining  => prepare drain:stop-first
        starting/running @draining => stop a node-drained, prepare for 0s
        running/running @drained   => stop a node-drained, prepare for 0s
        running/running @draining, preparing/ready drain:stop-first => b awaits its node";
    check_restart(plain, table);
}

#[test]
fn rule_4c_give_up_a_failed_move() {
    // The first rejection may be the node's fault, so it is not yet a failure of the move.
    let table = "
        running/running @draining, failed/running drain:start-first => stop b ended, UseAttempt, prepare drain:stop-first, stop a node-drained
        running/running @draining, rejected/ready drain:stop-first  => stop b ended, prepare drain:stop-first";
    check_restart(plain, table);
}

#[test]
fn rule_4d_keep_the_last_good_spec() {
    // A `fresh` task has failed seconds after its creation, so its earlier failures still count.
    let table = "
        failed/running last-good fresh           => stop a ended, UseAttempt, prepare for 5s last-good
        failed/running last-good fresh restarted => stop a ended, UseAttempt, prepare for 5s last-good, prepare update:stop-first
        failed/running last-good, failed/shutdown => stop a ended, prepare for 5s";
    check_restart(plain, table);
}

#[test]
fn rule_4e_return_after_a_rejection() {
    let table = "
        failed/shutdown @unknown, rejected/running => stop b ended, UseAttempt, prepare for 5s preferring @unknown
        failed/shutdown @unknown, failed/running   => stop b ended, UseAttempt, prepare for 5s
        failed/shutdown, rejected/running          => stop b ended, UseAttempt, prepare for 5s";
    check_restart(plain, table);
}

#[test]
fn stop_first_waits_until_the_successor_is_ready() {
    let table = "
        running/running old, preparing/ready update:stop-first      => b awaits its node
        running/running old, ready/ready update:stop-first @unknown => b awaits its node
        running/running old, ready/ready update:stop-first          => stop a update
        running/running @draining, ready/ready drain:stop-first     => stop a node-drained
        running/running, ready/ready drain:stop-first               => stop b surplus
        running/running, pending/ready old update:stop-first @      => remove b update";
    check(plain, Request::Continue, table);
}

#[test]
fn start_first_waits_until_the_successor_has_settled_for_any_caller() {
    let table = "
        running/running old, pending/ready update:start-first @        => b awaits its node
        running/running old, assigned/ready update:start-first         => start b
        running/running old, running/running update:start-first        => b awaits settling
        running/running old, running/running update:start-first settled => stop a update
        running/running old, running/running settled @unknown          => b awaits its node
        running/running old, running/running settled @drained          => b awaits Restart";
    check(start_first, Request::Continue, table);
    check(start_first, Request::Update(&FACTORY), table);
}

#[test]
fn update_spares_one_serving_task() {
    let table = "
        running/running                          =>
        failed/shutdown                          =>
        failed/shutdown old                      => prepare for 0s
        running/running old                      => prepare update:stop-first
        preparing/running old                    => prepare for 0s, stop a update
        running/running old, running/running old => prepare update:stop-first, stop b update";
    check(plain, Request::Update(&FACTORY), table);
}

fn one_of_two(spec: &mut ServiceSpec) {
    spec.mode = Some(Mode::Replicated(ReplicatedService { replicas: 2 }));
    let labels = &mut spec.annotations.get_or_insert_default().labels;
    labels.insert(MAX_UNAVAILABLE_LABEL.to_owned(), "1".to_owned());
}

#[test]
fn budget_defers_a_successor_unless_the_other_replica_is_available() {
    let table = "
        running/running old, running/running peer           => prepare update:stop-first
        running/running old, running/running peer @draining => prepare update:stop-first
        running/running old, running/running peer @drained  => defer
        running/running old, running/running peer @unknown  => defer
        running/running old, running/running peer fresh     => defer
        running/running old, running/shutdown peer          => defer
        running/running old                                 => defer
        starting/running old                                => prepare for 0s, stop a update";
    check(one_of_two, Request::Update(&FACTORY), table);
}

#[test]
fn budget_holds_back_only_voluntary_stops() {
    let table = "
        running/running old, ready/ready update:stop-first          => a awaits web.2, b awaits web.2
        running/running, ready/ready rebalance:stop-first           => a awaits web.2, b awaits web.2
        running/running @draining, ready/ready drain:stop-first     => a awaits web.2, b awaits web.2
        running/running old, new/ready deferred update:stop-first @ => a awaits web.2, b awaits web.2
        running/running old, running/running settled fresh          => a awaits web.2, b awaits web.2
        running/running old, running/running settled                => stop a update
        running/running old, ready/ready update:stop-first, running/running peer => stop a update
        running/running @draining, failed/running drain:start-first => stop b ended, UseAttempt, defer
        running/running @drained => stop a node-drained, prepare for 0s
        running/running @gone    => stop a node-removed, prepare for 5s";
    let history = RestartHistory::default();
    check(one_of_two, Request::Restart(&FACTORY, &history), table);

    let table = "running/running old @down, new/ready deferred update:stop-first @ => admit b";
    check(one_of_two, Request::Continue, table);
    let table = "running/running old, pending/ready update:stop-first @ => remove b surplus";
    check(one_of_two, Request::Room("b"), table);
    let request = Request::Assigned {
        id: "b",
        is_in_place: false,
    };
    let table = "running/running @draining, assigned/ready drain:exclusive => stop b surplus";
    check(one_of_two, request, table);
}

#[test]
fn dependency_is_awaited_before_the_predecessor_stops() {
    let after_db = |spec: &mut ServiceSpec| {
        let labels = &mut spec.annotations.get_or_insert_default().labels;
        labels.insert(AFTER_LABEL.to_owned(), "db".to_owned());
        labels.insert(STACK_LABEL.to_owned(), "shop".to_owned());
    };
    let table = "
        running/running old, new/ready deferred update:stop-first @ => b awaits shop_db
        running/running old, ready/ready update:stop-first          => b awaits shop_db
        running/running @draining, ready/ready drain:stop-first     => stop a node-drained
        failed/shutdown old, new/ready deferred update:stop-first @ => admit b";
    check(after_db, Request::Continue, table);
}

#[test]
fn scheduler_gets_room_only_for_a_wanted_successor() {
    let table = "
        running/running old, pending/ready update:stop-first @ => stop a update, NoteEarlyStop
        running/running, pending/ready old update:stop-first @ => remove b update";
    check(plain, Request::Room("b"), table);

    let request = Request::Assigned {
        id: "b",
        is_in_place: true,
    };
    let table = "running/running old, assigned/ready update:start-first => link b stop-first, NoteEarlyStop";
    check(start_first, request, table);
}
