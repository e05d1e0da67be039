//! The rule that a database has its files to itself.
//!
//! The transaction that tells a database's task to start also stores its *claim* on those files. A
//! task starts only once each holder of such a claim has been reported stopped, whatever the holder's
//! service, slot or image. No order of renames, updates and rollbacks can thus lead to two servers.
//!
//! The files are on one node or on a share, so a database's task is not told to start before it has
//! a node. Each claim is stored for that node, and on a share also for all nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::class::{Affinity, DataUse};
use super::spec::{Policy, Replica};
use super::stored;
use crate::api::admin::DatabaseClaim;
use crate::api::types::{Node, Service, Task};
use crate::api::{pair, task};
use crate::runtime::blocking;
use crate::storage::{By, Query, ReadTx, Source, Store, StoreError, Tx};

const CLAIMS_PER_TRANSACTION: usize = 64;

/// The identity of some files, and the ID of their node. That is empty for a share.
type Key = (String, String);

/// Returns the keys of the claims that a task holds while it runs on its node.
fn keys(replica: &Replica, policy: &Policy, node_id: &str) -> Vec<Key> {
    let local = replica
        .local_files(policy)
        .map(|files| (files.clone(), node_id.to_owned()));
    let shared = replica
        .shared_files(policy)
        .map(|files| (files.clone(), String::new()));
    local.into_iter().chain(shared).collect()
}

/// Returns a task's volumes and its service's settings, if it is the task of a database.
fn read(source: &impl Source, task: &Task) -> Result<Option<(Replica, Policy)>, StoreError> {
    let replica = Replica::of_any_task(task).filter(|it| it.any_database().is_some());
    let Some(replica) = replica.filter(|_| task.job_iteration.is_none()) else {
        return Ok(None);
    };
    let service = source.get::<Service>(&task.service_id)?.unwrap_or_default();
    Ok(Some((replica, stored::policy(source, &service)?)))
}

/// Returns the holders of a claim that have not been reported stopped.
fn holders(source: &impl Source, claim: &DatabaseClaim) -> Result<Vec<Arc<Task>>, StoreError> {
    let mut holders = Vec::new();
    for id in &claim.task_ids {
        holders.extend(source.get::<Task>(id)?.filter(|it| !task::has_stopped(it)));
    }
    Ok(holders)
}

/// Returns true if the task must have its files to itself.
pub(crate) fn is_exclusive(source: &impl Source, task: &Task) -> Result<bool, StoreError> {
    Ok(read(source, task)?.is_some_and(|(replica, policy)| {
        replica.database(&policy).is_some() && !keys(&replica, &policy, "").is_empty()
    }))
}

/// Returns true if a task that was told to start keeps its slot while its node is down, because its
/// database is on a share. That node may have lost only the managers, and still be writing.
pub(crate) fn is_kept_on_down_node(source: &impl Source, task: &Task) -> Result<bool, StoreError> {
    if task.desired_state < task::RUNNING || !task::is_placed(task) {
        return Ok(false);
    }
    let is_kept = read(source, task)?.is_some_and(|(replica, policy)| {
        replica.database(&policy).is_some()
            && replica.shared_files(&policy).is_some()
            && policy.affinity() == Affinity::Require
    });
    Ok(is_kept
        && source
            .get::<Node>(&task.node_id)?
            .is_some_and(|it| !is_given_up(&it)))
}

/// Returns true if the operator has said that a node's tasks may be replaced without a report, or the
/// node's host has joined again without its containers.
fn is_given_up(node: &Node) -> bool {
    task::is_down(node) && (task::is_drained(node) || pair::is_retired(node))
}

/// Returns the tasks that may be running a database on the files of `task`, which has a node.
pub(crate) fn rivals(source: &impl Source, task: &Task) -> Result<Vec<Arc<Task>>, StoreError> {
    let mut rivals: Vec<Arc<Task>> = Vec::new();
    let Some((replica, policy)) = read(source, task)?.filter(|_| task::is_placed(task)) else {
        return Ok(rivals);
    };
    if replica.database(&policy).is_none() {
        return Ok(rivals);
    }

    for (files, node_id) in keys(&replica, &policy, &task.node_id) {
        let claim = source.record_or_default::<DatabaseClaim>((&files, &node_id))?;
        for holder in holders(source, &claim)? {
            if holder.id != task.id
                && !rivals.contains(&holder)
                && excludes(source, &holder, task, &policy)?
            {
                rivals.push(holder);
            }
        }
    }
    Ok(rivals)
}

/// Returns true if the `holder` of a claim keeps `task`, whose service has `policy`, from starting.
fn excludes(
    source: &impl Source,
    holder: &Task,
    task: &Task,
    policy: &Policy,
) -> Result<bool, StoreError> {
    let service = source.get::<Service>(&holder.service_id)?;
    let data = match &service {
        Some(service) => DataUse::of(service.spec()),
        None => DataUse::of_task(holder),
    };
    if data.is_command() || data.is_unguarded() {
        return Ok(false);
    }

    // A database on a share may follow one that cannot be asked, if the operator has said so.
    let Some(node) = source.get::<Node>(&holder.node_id)? else {
        return Ok(false);
    };
    let fails_over = task::is_down(&node)
        && policy.affinity() != Affinity::Require
        && !pair::is_locked_out(&node);
    Ok(holder.node_id == task.node_id || !(is_given_up(&node) || fails_over))
}

/// Stores the claims of a task that is being told to start, and has no [`rivals`]. A database thereby
/// takes over from the earlier holders, so that a lost node which is activated again holds up nothing.
pub(super) fn take(tx: &mut Tx, task: &Task) -> Result<(), StoreError> {
    let Some((replica, policy)) = read(&*tx, task)? else {
        return Ok(());
    };
    for (files, node_id) in keys(&replica, &policy, &task.node_id) {
        let mut task_ids = vec![task.id.clone()];
        let claim = tx.record_or_default::<DatabaseClaim>((&files, &node_id))?;
        for holder in holders(&*tx, &claim)? {
            let node = tx.get::<Node>(&holder.node_id)?;
            if node.is_some_and(|it| !is_given_up(&it)) {
                task_ids.push(holder.id.clone());
            }
        }
        put(tx, (files, node_id), task_ids)?;
    }
    Ok(())
}

/// Drops the claims of a task whose node has reported its end.
pub(super) fn give_up(tx: &mut Tx, task: &Task) -> Result<(), StoreError> {
    let replica = Replica::of_any_task(task);
    let Some(database) = replica.as_ref().and_then(Replica::any_database) else {
        return Ok(());
    };
    for (files, node_id) in [
        (&database.files, &*task.node_id),
        (&database.shared_files, ""),
    ] {
        if let Some(files) = files
            && let Some(mut claim) = tx.get_record::<DatabaseClaim>((files, node_id))?
            && claim.task_ids.contains(&task.id)
        {
            claim.task_ids.retain(|id| *id != task.id);
            put(tx, (claim.files, claim.node_id), claim.task_ids)?;
        }
    }
    Ok(())
}

fn put(tx: &mut Tx, (files, node_id): Key, task_ids: Vec<String>) -> Result<(), StoreError> {
    let claim = DatabaseClaim {
        files,
        node_id,
        task_ids,
    };
    let key = (claim.files.as_str(), claim.node_id.as_str());
    if claim.task_ids.is_empty() {
        return tx.delete_record::<DatabaseClaim>(key);
    }
    tx.put_record(&claim, key)
}

/// Brings the claims up to date with the tasks. A leader does that before its controllers start,
/// because Docker's managers and version 0.10 start tasks without a claim.
pub(crate) async fn record_all(store: &Store) -> Result<(), StoreError> {
    let reader = store.clone();
    let changes = blocking(move || reader.view(outdated)).await?;
    for chunk in changes.chunks(CLAIMS_PER_TRANSACTION) {
        let write = |tx: &mut Tx| {
            let mut claims = chunk.iter().cloned();
            claims.try_for_each(|(key, task_ids)| put(tx, key, task_ids))
        };
        store.update(write).await?;
    }
    Ok(())
}

/// Returns the claims that differ from the stored ones, each with its holders.
fn outdated(view: &ReadTx) -> Result<Vec<(Key, Vec<String>)>, StoreError> {
    // Read the tasks only of the services that may have run a database.
    let mut service_ids: Vec<String> = view.removed_service_ids().map(str::to_owned).collect();
    view.each::<Service>(By::All, |service| {
        let mut specs = service.spec.iter().chain(&service.previous_spec);
        if specs.any(|spec| DataUse::of(spec).has_data_directory()) {
            service_ids.push(service.id.clone());
        }
    })?;

    let mut wanted: BTreeMap<Key, BTreeSet<String>> = BTreeMap::new();
    for service_id in service_ids {
        let mut started = view.find::<Task>(By::ServiceId(service_id))?;
        started.retain(|task| task.desired_state >= task::RUNNING && task::is_placed(task));
        let mut newest: BTreeMap<u64, Option<i128>> = BTreeMap::new();
        for task in started
            .iter()
            .filter(|task| task::is_runnable(task) || task::has_failed(task))
        {
            let key = newest.entry(task.slot).or_default();
            *key = task::creation_key(task).max(*key);
        }

        for task in started.iter().filter(|task| !task::has_stopped(task)) {
            // A database that has failed over long ago must not wait for its lost node again.
            let is_replaced = !task::is_runnable(task)
                && newest.get(&task.slot) > Some(&task::creation_key(task));
            let is_lost =
                |node: Arc<Node>| is_given_up(&node) || (is_replaced && task::is_down(&node));
            if let Some((replica, policy)) = read(view, task)?
                && !view.get::<Node>(&task.node_id)?.is_none_or(is_lost)
            {
                for key in keys(&replica, &policy, &task.node_id) {
                    wanted.entry(key).or_default().insert(task.id.clone());
                }
            }
        }
    }

    // A stored holder stays until it has stopped, even if the search above has missed it.
    let mut changes = Vec::new();
    for stored in view.find_records(Query::<DatabaseClaim>::all())? {
        let claim = stored.record;
        let key = (claim.files.clone(), claim.node_id.clone());
        let mut ids = wanted.remove(&key).unwrap_or_default();
        ids.extend(holders(view, &claim)?.iter().map(|it| it.id.clone()));
        if ids != BTreeSet::from_iter(claim.task_ids) {
            changes.push((key, Vec::from_iter(ids)));
        }
    }
    for (key, ids) in wanted {
        changes.push((key, Vec::from_iter(ids)));
    }
    Ok(changes)
}

/// Returns the groups of running tasks that have a database on the same files, each oldest first. Each
/// task comes with its service's settings. Such tasks were started without a claim, and are not stopped.
pub fn running_together(
    tasks: impl IntoIterator<Item = (Arc<Task>, Policy)>,
) -> Vec<Vec<Arc<Task>>> {
    let mut by_files: BTreeMap<Key, BTreeMap<_, Arc<Task>>> = BTreeMap::new();
    for (task, policy) in tasks.into_iter().filter(|(task, _)| task::is_serving(task)) {
        let replica = Replica::of_any_task(&task).filter(|it| it.database(&policy).is_some());
        // The last key covers the most nodes.
        if let Some(key) = replica.and_then(|it| keys(&it, &policy, &task.node_id).pop()) {
            let order = (task::creation_key(&task), task.id.clone());
            by_files.entry(key).or_default().insert(order, task);
        }
    }
    let groups = by_files.into_values().filter(|group| group.len() > 1);
    groups.map(|group| group.into_values().collect()).collect()
}

/// Returns [`running_together`] for the stored tasks.
pub(crate) fn contested(view: &ReadTx) -> Result<Vec<Vec<Arc<Task>>>, StoreError> {
    let mut tasks = Vec::new();
    for stored in view.find_records(Query::<DatabaseClaim>::contested())? {
        for task in holders(view, &stored.record)? {
            tasks.extend(read(view, &task)?.map(|(_, policy)| (task, policy)));
        }
    }
    Ok(running_together(tasks))
}
