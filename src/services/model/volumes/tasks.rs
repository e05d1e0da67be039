//! The checks and updates of recorded volume locations when a task starts, stops or fails.
//!
//! They run in the task's own transaction. If the node were recorded afterwards, a leader could
//! start a database and crash, and the next leader would not know where the data is. Within the
//! transaction the records are written first, so an observer that sees the task has seen them.

use std::borrow::Cow;
use std::sync::Arc;

use prost_types::Timestamp;

use super::class::{Affinity, Place};
use super::copy::{DataCopy, FirstTask, Role, Since, home_of};
use super::decision::{Decision, Facts, decide};
use super::spec::{Policy, Replica, Scale};
use super::{claims, moves, pin, stored};
use crate::api::admin::{AwaitedVolume, LocalVolume, RestoredNode, VolumeDevice, VolumePin};
use crate::api::naming::{is_directory, node_display_name};
use crate::api::task::{self, FAILED, ORPHANED, REJECTED, RUNNING, SHUTDOWN};
use crate::api::time;
use crate::api::types::{Node, Service, ServiceSpec, Task, TaskState, TaskStatus};
use crate::services::model::facts::TaskFacts;
use crate::services::model::workload::{Phase, monitor_period};
use crate::storage::records::hashed_id;
use crate::storage::{By, Source, StoreError, Tx};

/// Number of data locations at which a volume's record counts as full, so that a volume that every
/// service mounts does not outgrow a raft log entry. A full record accepts another service only for
/// a stateful replica, and only if it is the smallest record among that replica's volumes. It
/// accepts a one-off command only on a node that it does not list yet.
const CROWDED_COPIES: usize = 32;

/// Maximum number of replicas at which a task's own transaction looks for homes in volumes that it no
/// longer mounts. That reads all records of its service, so for a larger one only the scheduler does.
const FORMER_HOMES_REPLICAS_MAX: u64 = 64;

/// The beginning of an Engine's error for a container whose process it could not create.
const START_ERROR_PREFIX: &str = "starting container failed";

/// The tie between a task and its node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Binding {
    /// The task is not stateful.
    Free,
    /// The task is stateful, but a replacement may run elsewhere.
    Preferred,
    /// A replacement could run only on the same node.
    Required,
    /// The task must be replaced, because its data is no longer recorded on its node.
    Misplaced,
}

/// Returns true if an agent has been told to start the task, and neither side has ended it.
pub(crate) fn is_started(task: &Task) -> bool {
    task::is_placed(task)
        && task.desired_state >= RUNNING
        && task::is_runnable(task)
        && !task::is_terminal(task)
}

/// Returns how strongly a task's local volumes tie it to its node.
pub(crate) fn binding(source: &impl Source, task: &Task) -> Result<Binding, StoreError> {
    if TaskFacts::is_released(task) {
        return Ok(Binding::Misplaced);
    }
    if claims::is_kept_on_down_node(source, task)? {
        return Ok(Binding::Required);
    }

    // A job's task is not kept on a down node, because the services whose data it uses may move.
    let Some(slot) = Slot::read(source, task)?.filter(|slot| !slot.is_job()) else {
        return Ok(Binding::Free);
    };

    // A task that is on the wrong node is replaced only if it has not been told to start.
    let decision = slot.decide();
    let is_prepared = task.desired_state < RUNNING;
    if task::is_placed(task) && !decision.allows(&task.node_id) {
        return Ok(if is_prepared {
            Binding::Misplaced
        } else {
            Binding::Preferred
        });
    }

    if silent_home_of(source, &decision)?.is_some_and(|home| home.id == task.node_id) {
        return Ok(Binding::Required);
    }

    Ok(match decision {
        Decision::Require(_) | Decision::Conflict(_) => Binding::Required,
        Decision::Anywhere { .. } if !slot.replica.is_stateful(&slot.policy) => Binding::Free,
        // The task was told to start, and its node is about to be recorded as having its data.
        Decision::Anywhere { .. }
            if is_started(task) && slot.policy.affinity() == Affinity::Require =>
        {
            Binding::Required
        }
        _ => Binding::Preferred,
    })
}

/// Returns the node with an unscheduled task's data, if the task only prefers that node and the
/// node has not reported since a restore.
///
/// Such a node is often not lost. A worker cannot find a manager that was restored at another
/// address, and its database runs on. So even under `prefer`, the task waits until the node has
/// reported, or an operator has drained or removed it.
pub(crate) fn silent_home(
    source: &impl Source,
    task: &Task,
) -> Result<Option<Arc<Node>>, StoreError> {
    if !task.node_id.is_empty() {
        return Ok(None);
    }
    silent_home_of(source, &own_decision(source, task)?)
}

fn silent_home_of(
    source: &impl Source,
    decision: &Decision,
) -> Result<Option<Arc<Node>>, StoreError> {
    if let Decision::Prefer(homes) = decision
        && let Some(home) = homes.first()
        && let Some(restored) = source.get_record::<RestoredNode>(&home.node_id)?
        && !restored.has_reported
    {
        let node = source.get::<Node>(&home.node_id)?;
        return Ok(node.filter(|node| !task::is_drained(node)));
    }
    Ok(None)
}

/// Decides where a task may run by its own data, ignoring other services that share its volumes.
pub(super) fn own_decision(source: &impl Source, task: &Task) -> Result<Decision, StoreError> {
    Ok(Slot::read(source, task)?.map_or(Decision::ANYWHERE, |slot| slot.decide()))
}

/// The result of checking a change of a task against its volume records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    Proceed,
    /// The change would start the task without its data, or beside another database.
    Refuse,
}

/// Refuses a change that would start a task away from its data, or on the files of another database.
/// Otherwise, if the change starts the task or sets a started task to SHUTDOWN, records its node as the
/// location of its volumes.
pub(crate) fn before_edit(tx: &mut Tx, old: &Task, new: &Task) -> Result<Verdict, StoreError> {
    if !is_started(old) && is_started(new) {
        if !claims::rivals(&*tx, new)?.is_empty() || before_start(tx, new)? == Verdict::Refuse {
            return Ok(Verdict::Refuse);
        }
        claims::take(tx, new)?;
        return Ok(Verdict::Proceed);
    }

    // One update can both make a task stateful and stop it, by adding the affinity label and
    // changing the image. Record the node now, or the replacement would not know where the data is.
    if new.desired_state == SHUTDOWN {
        adopt(tx, old)?;
    }
    Ok(Verdict::Proceed)
}

fn before_start(tx: &mut Tx, task: &Task) -> Result<Verdict, StoreError> {
    if TaskFacts::is_released(task) || moves::blocking(&*tx, task, |_| Ok(true))?.is_some() {
        return Ok(Verdict::Refuse);
    }
    let Some(slot) = Slot::read(&*tx, task)? else {
        let is_ownerless = writer(task).is_some() && !tx.exists::<Service>(&task.service_id)?;
        return Ok(if is_ownerless {
            Verdict::Refuse
        } else {
            Verdict::Proceed
        });
    };

    let decision = slot.decide();
    if !decision.allows(&task.node_id) {
        return Ok(Verdict::Refuse);
    }

    for volume in &slot.volumes {
        if tx
            .get_record::<AwaitedVolume>((&task.node_id, &volume.name))?
            .is_some()
        {
            return Ok(Verdict::Refuse);
        }
    }

    let is_pinned = matches!(decision, Decision::Pinned { .. });
    slot.record(tx, task, Use::Start { is_pinned })?;
    Ok(Verdict::Proceed)
}

/// Records the node of a task that has already been told to start as the location of its data. Such
/// a task was started before a migration or an upgrade, or has just become stateful.
///
/// If the replica has a recorded location and runs tasks on two nodes, as in a start-first move,
/// the records stay as they are. Otherwise the two tasks would keep overwriting each other's node.
pub(super) fn adopt(tx: &mut Tx, task: &Task) -> Result<(), StoreError> {
    if !is_started(task) || TaskFacts::is_released(task) {
        return Ok(());
    }
    let Some(slot) = Slot::read(&*tx, task)? else {
        return Ok(());
    };
    if is_recorded(&slot.facts(), &task.node_id) {
        return Ok(());
    }

    let in_slot = tasks_in_slot(tx, &task.service_id, task.slot)?;
    let is_rival = |other: &Task| is_started(other) && other.node_id != task.node_id;
    if in_slot.iter().any(|other| is_rival(other)) && !slot.facts().homes().is_empty() {
        return Ok(());
    }

    match slot.record(tx, task, Use::Running) {
        // An undecodable record must not keep the task from stopping. This is safe, because the
        // same error keeps the replacement from starting.
        Err(StoreError::Undecodable(_)) => Ok(()),
        result => result,
    }
}

/// Returns true if the records need no change for a task that runs on the node. Some of the task's
/// volumes may be unrecorded, because an operator has released them or their records are full. But a
/// directory gets its home even beside a volume that an earlier version has recorded.
pub(super) fn is_recorded(facts: &Facts<'_>, node_id: &str) -> bool {
    let is_stateful = facts.replica.is_stateful(facts.policy);
    let is_current = |(volume, copies): &(&str, Cow<'_, [DataCopy]>)| match copies.first() {
        Some(copy) => {
            copy.node_id == node_id
                && copy.since != Since::Retired
                && !(copy.is_hint() && is_stateful)
        }
        None => !(is_stateful && is_directory(volume)),
    };

    let has_any = facts.copies.iter().any(|(_, copies)| !copies.is_empty());
    let needs_none = facts.replica.local_writable(facts.policy).next().is_none();
    (has_any || needs_none) && facts.copies.iter().all(is_current)
}

/// Updates the volume records for a task status that an agent has reported.
///
/// A task that was rejected before its start, or whose process could not be created, has written
/// nothing, so the data location that its start recorded is dropped. A task that has run may
/// confirm a move to its node. Any other failure proves nothing: a container that never becomes
/// healthy can still write.
pub(crate) fn before_report(
    tx: &mut Tx,
    task: &Task,
    report: &TaskStatus,
) -> Result<(), StoreError> {
    if report.state > RUNNING {
        claims::give_up(tx, task)?;
    }

    let state = task::observed_state(task);
    match report.state {
        REJECTED if state < TaskState::Starting as i32 => drop_home(tx, task),
        FAILED if state < RUNNING && report.err.starts_with(START_ERROR_PREFIX) => {
            drop_home(tx, task)
        }
        reported if state == RUNNING && reported > RUNNING => confirm_home(tx, task, report),
        _ => Ok(()),
    }
}

/// Confirms a move to another node if the task that ends there has outlasted the monitor period.
fn confirm_home(tx: &mut Tx, task: &Task, end: &TaskStatus) -> Result<(), StoreError> {
    let Some(replica) = writer(task) else {
        return Ok(());
    };
    let service = tx.get::<Service>(&task.service_id)?.unwrap_or_default();
    if let Some((start, end)) = task.status().timestamp.zip(end.timestamp)
        && time::elapsed(start, end) < monitor_period(&service)
    {
        return Ok(());
    }

    for name in replica.written() {
        let mut volume = stored::get(&*tx, name, task.slot)?;
        let mut copies = stored::copies_of(&volume, &replica.service);
        if let Some(copy) = copies.first_mut()
            && copy.role == Role::TentativeHome
            && copy.node_id == task.node_id
        {
            copy.role = Role::Home;
            stored::set_copies(&mut volume, &replica.service, copies);
            stored::put(tx, &volume)?;
        }
    }
    Ok(())
}

/// Undoes the record that a task's data is on its node, because the task never started there.
fn drop_home(tx: &mut Tx, task: &Task) -> Result<(), StoreError> {
    let Some(replica) = writer(task) else {
        return Ok(());
    };
    for name in replica.written() {
        let mut volume = stored::get(&*tx, name, task.slot)?;
        let mut copies = stored::copies_of(&volume, &replica.service);
        let is_own = |copy: &DataCopy| {
            copy.first_task
                .as_ref()
                .is_some_and(|first| first.id == task.id)
        };
        let Some(position) = copies.iter().position(is_own) else {
            continue;
        };

        // If the node had data before this task, keep it listed as the oldest copy.
        let mut copy = copies.remove(position);
        if copy
            .first_task
            .take()
            .is_some_and(|first| first.has_older_data)
        {
            copies.push(copy);
        }
        stored::set_copies(&mut volume, &replica.service, copies);
        stored::put(tx, &volume)?;
    }
    Ok(())
}

/// Marks a task for replacement if none of its volumes is recorded on its node any longer. The mark
/// also keeps the scheduler from recording that node again.
pub(crate) fn release_if_homeless(tx: &mut Tx, task: &Task) -> Result<(), StoreError> {
    let is_here = |(_, copy): &(&str, &DataCopy)| copy.node_id == task.node_id;
    if Slot::read(&*tx, task)?.is_some_and(|slot| !slot.facts().homes().iter().any(is_here)) {
        mark_released(tx, task)?;
    }
    Ok(())
}

/// Makes the slot of a database's task give up its node, where a lower slot has the same files. Its next
/// task goes to a node without those files, or waits for one.
///
/// A task that has neither started nor a home there stays, and waits for the files. A constraint may
/// have sent it there, and would send its replacement too.
pub(super) fn displace(tx: &mut Tx, task: &Task) -> Result<(), StoreError> {
    let Some(replica) = writer(task).filter(|_| task::is_runnable(task)) else {
        return Ok(());
    };

    let mut must_go = is_started(task);
    for name in replica
        .written()
        .filter(|it| !replica.per_slot.contains(it))
    {
        let mut volume = stored::get(&*tx, name, task.slot)?;
        let mut copies = stored::copies_of(&volume, &replica.service);
        copies.retain(|copy| copy.node_id != task.node_id);
        if stored::set_copies(&mut volume, &replica.service, copies) {
            stored::put(tx, &volume)?;
            must_go = true;
        }
    }

    let mut tasks = tasks_in_slot(tx, &task.service_id, task.slot)?;
    tasks.retain(|it| must_go && task::is_runnable(it) && it.node_id == task.node_id);
    tasks.iter().try_for_each(|task| mark_released(tx, task))
}

/// Has a task replaced without starting, wherever it is.
pub(crate) fn mark_released(tx: &mut Tx, task: &Task) -> Result<(), StoreError> {
    let mut task = task.clone();
    if TaskFacts::edit(&mut task, |facts| facts.is_released = true) {
        tx.update(task)?;
    }
    Ok(())
}

/// Returns true if the service's update is unfinished, so that a new spec may still undo the
/// update's move of a stateful task to another node.
pub(crate) fn may_undo_move(service: &Service) -> bool {
    Phase::of(service).is_unfinished_update()
}

/// Undoes an unfinished update's move to another node if the service's `next` spec drops the
/// constraint that caused it, whether by a rollback, a restore or a corrected deploy.
///
/// Suppose that an operator constrains a database to b but forgets to copy the data, and the task
/// crashes on the empty volume. The rollback must return it to its old node. But if a task has
/// outlasted the monitor period on b, it may have accepted writes there, and the database stays on
/// b.
pub(crate) fn before_new_spec(
    tx: &mut Tx,
    service: &Service,
    next: &ServiceSpec,
    now: Timestamp,
) -> Result<(), StoreError> {
    if !may_undo_move(service) {
        return Ok(());
    }
    let Some(pin) = pin::dropped_by(&*tx, service.spec(), next)? else {
        return Ok(());
    };
    tx.delete_record::<VolumePin>(&pin.service)?;

    let has_settled = |task: &Task| {
        task::observed_state(task) == RUNNING
            && task::time_in_state(task, now) > monitor_period(service)
    };
    for mut volume in stored::of_service(&*tx, &pin.service)? {
        let mut copies = stored::copies_of(&volume, &pin.service);
        let has_moved = matches!(copies.as_slice(), [new, old, ..]
            if new.role == Role::TentativeHome && new.node_id == pin.node_id && old.is_left_on_request());
        if !has_moved {
            continue;
        }

        // A task that has outlasted the monitor period on the new node makes the move final.
        let mut moved = tasks_in_slot(tx, &service.id, volume.slot)?;
        moved.retain(|task| task.node_id == pin.node_id);
        if moved.iter().any(|task| has_settled(task)) {
            continue;
        }

        // Record the data on the old node as current again, and replace the tasks on the new node.
        copies.swap(0, 1);
        copies[1].role = Role::LeftByPin;
        stored::set_copies(&mut volume, &pin.service, copies);
        stored::put(tx, &volume)?;
        for task in moved.iter().filter(|task| task::is_runnable(task)) {
            release_if_homeless(tx, task)?;
        }
    }
    Ok(())
}

/// Records a node as the confirmed location of a replica's data, although no task has started
/// there.
pub(crate) fn set_home(
    tx: &mut Tx,
    service: &Service,
    replica: &Replica,
    node_id: &str,
) -> Result<(), StoreError> {
    let policy = stored::policy(&*tx, service)?;
    let home = new_home(tx, replica, &policy, node_id)?;
    for name in replica.local_writable(&policy) {
        let mut volume = stored::get(&*tx, name, replica.slot)?;
        let mut copies = stored::copies_of(&volume, &replica.service);
        if let Some(left) = copies.first_mut() {
            left.role = Role::LeftByPin;
        }
        copies.insert(0, home.clone());
        stored::set_copies(&mut volume, &replica.service, copies);
        stored::put(tx, &volume)?;
    }

    // Replace any task that still seems to run on the old node. The scheduler would otherwise
    // record that node as the location of the data again.
    let mut tasks = tasks_in_slot(tx, &service.id, replica.slot)?;
    tasks.retain(|task| is_started(task) && task.node_id != node_id);
    tasks.iter().try_for_each(|task| mark_released(tx, task))
}

/// Builds the record that the replica's data is on this node, as of this transaction.
fn new_home(
    tx: &Tx,
    replica: &Replica,
    policy: &Policy,
    node_id: &str,
) -> Result<DataCopy, StoreError> {
    let node = tx.get::<Node>(node_id)?;
    Ok(DataCopy {
        service: replica.service.clone(),
        node_id: node_id.to_owned(),
        hostname: node.as_deref().map(node_display_name).unwrap_or_default(),
        stack: policy.stack.clone().unwrap_or_default(),
        is_one_off: policy.is_one_off,
        role: Role::Home,
        since: Since::Version(tx.stamp().version),
        first_task: None,
    })
}

fn tasks_in_slot(tx: &Tx, service_id: &str, slot: u64) -> Result<Vec<Arc<Task>>, StoreError> {
    let service_id = service_id.to_owned();
    tx.find(By::Slot { service_id, slot })
}

/// Returns a task's volumes, if it writes to at least one and is a replica or a job's task.
fn writer(task: &Task) -> Option<Replica> {
    Replica::of_task(task).filter(|replica| replica.written().next().is_some())
}

/// The occasion on which a task's node is recorded: the task is being told to start (`Start`), or
/// was told so earlier and has not ended (`Running`).
#[derive(Clone, Copy)]
enum Use {
    Start { is_pinned: bool },
    Running,
}

/// The stored volume locations and affinity settings of a replica that writes to local volumes.
struct Slot {
    replica: Replica,
    policy: Policy,
    volumes: Vec<LocalVolume>,
    /// The records of the volumes that the replica no longer mounts.
    former: Vec<LocalVolume>,
    pin: Option<VolumePin>,
}

impl Slot {
    /// Reads the records of a task's writable volumes. Returns `None` if the task has no such
    /// volumes, or if its service is gone, is global or has no volume affinity.
    fn read(source: &impl Source, task: &Task) -> Result<Option<Slot>, StoreError> {
        let Some(replica) = writer(task) else {
            return Ok(None);
        };
        let Some(service) = source.get::<Service>(&task.service_id)? else {
            return Ok(None);
        };
        let policy = stored::policy(source, &service)?;
        if !policy.is_recorded() {
            return Ok(None);
        }

        let mut volumes = Vec::new();
        for name in replica.recorded(&policy) {
            let volume = stored::get(source, name, task.slot)?;
            let has_home = || home_of(&stored::copies_of(&volume, &replica.service)).is_some();
            if replica.keeps(name, &policy) || has_home() {
                volumes.push(volume);
            }
        }
        if volumes.is_empty() {
            return Ok(None);
        }

        let mut slot = Slot {
            replica,
            policy,
            volumes,
            former: Vec::new(),
            pin: None,
        };

        if slot.facts().homes().is_empty()
            && slot.replica.is_stateful(&slot.policy)
            && task::replicas(&service) <= FORMER_HOMES_REPLICAS_MAX
        {
            let mut former = stored::of_service(source, &slot.replica.service)?;
            former.retain(|it| {
                it.slot == task.slot && slot.replica.written().all(|name| *name != it.name)
            });
            slot.former = former;
        }

        if !slot.replica.constraints.is_empty()
            && let Some(pin) = source.get_record::<VolumePin>(&slot.replica.service)?
            && let Some(node) = source.get::<Node>(&pin.node_id)?
            && pin::applies(&pin, &slot.replica, &node)
        {
            slot.pin = Some(pin);
        }
        Ok(Some(slot))
    }

    fn facts(&self) -> Facts<'_> {
        let service = &self.replica.service;
        let copies = self.volumes.iter().map(|volume| {
            let copies = stored::copies_of(volume, service);
            (volume.name.as_str(), Cow::Owned(copies))
        });
        let former = self.former.iter().filter_map(|volume| {
            let home = home_of(&stored::copies_of(volume, service))?.clone();
            Some((volume.name.as_str(), home))
        });
        Facts {
            former: former.collect(),
            replica: &self.replica,
            policy: &self.policy,
            copies: copies.collect(),
            pin: self.pin.as_ref(),
        }
    }

    fn is_job(&self) -> bool {
        self.policy.scale == Scale::Job
    }

    /// Decides where the task may run by its own data alone. The placement of a job and of a one-off
    /// dump depends on other services' data, so any node is allowed here.
    fn decide(&self) -> Decision {
        let is_dump = self.replica.is_reader() && !self.replica.read_only.is_empty();
        if self.is_job() || (self.policy.is_one_off && is_dump) {
            return Decision::ANYWHERE;
        }
        decide(&self.facts(), Vec::new)
    }

    /// Returns true if the task's node should bind the replica (a home), rather than only break
    /// ties in scheduling (a hint).
    fn gets_home(&self, tx: &Tx, task: &Task) -> Result<bool, StoreError> {
        if self.facts().homes().iter().any(|(_, copy)| !copy.is_hint()) {
            return Ok(true);
        }

        if !self.replica.is_stateful(&self.policy) {
            return Ok(false);
        }
        if self.replica.has_own_data(&self.policy) || self.policy.label.is_some() {
            return Ok(true);
        }

        // In a scale-down to one replica, only the surviving replica is tied to its node.
        let tasks = tx.find::<Task>(By::ServiceId(task.service_id.clone()))?;
        Ok(tasks
            .iter()
            .all(|other| other.slot == task.slot || !task::is_runnable(other)))
    }

    /// Records that the current data of the task's volumes is on the task's node.
    fn record(mut self, tx: &mut Tx, task: &Task, event: Use) -> Result<(), StoreError> {
        let mut new = new_home(tx, &self.replica, &self.policy, &task.node_id)?;
        if !self.gets_home(tx, task)? {
            new.role = Role::Hint;
        }

        // A stateful replica's node must be in at least one volume's record even if all are full,
        // so begin with the smallest record.
        self.volumes.sort_by_key(|volume| volume.copies.len());
        for (position, volume) in self.volumes.iter_mut().enumerate() {
            let copies = stored::copies_of(volume, &new.service);
            if copies.is_empty() {
                stored::trim_removed(&*tx, volume)?;
                let has_node = volume.copies.iter().any(|it| it.node_id == new.node_id);
                let is_optional = new.is_hint() || position > 0 || (new.is_one_off && has_node);
                if is_optional && volume.copies.len() >= CROWDED_COPIES {
                    continue;
                }
            }

            // If the task has left the node with the old plain volume, its new Engine creates the
            // volume with the spec's options. They usually describe shared storage, so that copy
            // is only a hint.
            let mut new = new.clone();
            let is_away = copies.first().is_some_and(|it| it.node_id != new.node_id);
            if is_away && !self.replica.keeps(&volume.name, &self.policy) {
                new.role = Role::Hint;
            }
            if volume.copies.iter().all(|it| it.node_id != new.node_id) {
                record_device(tx, &self.replica, &volume.name)?;
            }

            let spent = spent_first_task(tx, &copies, &new.node_id)?;
            let mut copies = with_current(copies, new.clone(), task, event);
            if spent.is_some() {
                copies[0].first_task = spent;
            }
            if stored::set_copies(volume, &new.service, copies) {
                stored::put(tx, volume)?;
            }
        }
        Ok(())
    }
}

/// Records the device with which an Engine creates a volume for this replica, and then keeps.
fn record_device(tx: &mut Tx, replica: &Replica, name: &str) -> Result<(), StoreError> {
    let Some((_, place, device)) = replica.devices.iter().find(|it| it.0 == name) else {
        return tx.delete_record::<VolumeDevice>(name);
    };
    let record = VolumeDevice {
        name: name.to_owned(),
        digest: hashed_id(device),
        is_local: *place == Place::Local,
    };
    tx.put_record(&record, name)
}

/// Returns the stored reference to the task that first used the volume on this node, if that task
/// can no longer report a failed start. The reference is then harmless, and keeping it saves a
/// write.
fn spent_first_task(
    tx: &Tx,
    copies: &[DataCopy],
    node_id: &str,
) -> Result<Option<FirstTask>, StoreError> {
    let current = copies.first().filter(|copy| copy.node_id == node_id);
    let Some(first) = current.and_then(|copy| copy.first_task.as_ref()) else {
        return Ok(None);
    };
    let first_task = tx.get::<Task>(&first.id)?;
    let is_spent =
        first_task.is_none_or(|task| (RUNNING..ORPHANED).contains(&task::observed_state(&task)));
    Ok(is_spent.then(|| first.clone()))
}

/// Returns a volume's list of data locations with the node of `new` first, as `task` now uses it
/// there.
fn with_current(
    mut copies: Vec<DataCopy>,
    mut new: DataCopy,
    task: &Task,
    event: Use,
) -> Vec<DataCopy> {
    let position = copies.iter().position(|copy| copy.node_id == new.node_id);
    match event {
        // The task starts on a node that does not have the volume's current data.
        Use::Start { is_pinned } if position != Some(0) => {
            new.first_task = Some(FirstTask {
                id: task.id.clone(),
                has_older_data: position.is_some(),
            });
            if is_pinned && !new.is_hint() {
                new.role = Role::TentativeHome;
            }
            if let Some(left) = copies.first_mut()
                && !(left.is_hint() && new.is_hint())
            {
                left.role = if is_pinned {
                    Role::LeftByPin
                } else {
                    Role::Left
                };
            }
        }
        // Another task may have written to the volume on this node, so the node must stay recorded
        // even if this task fails to start.
        _ => {
            let old = position.map(|at| &copies[at]);
            new.since = old.map_or(Since::Unknown, |old| old.since.max(Since::Unknown));
            if old.is_some_and(|old| old.role == Role::TentativeHome) {
                new.role = Role::TentativeHome;
            }
        }
    }

    copies.retain(|copy| !copy.is_hint());
    copies.insert(0, new);
    copies
}
