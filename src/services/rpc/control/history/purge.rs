//! The purge of an object's past: its history, and every other copy of an earlier spec or value.
//!
//! A purge may need several transactions. Each one requests an [`erasure`], so the managers erase
//! whatever has been deleted, even if the leader fails halfway. Repeating a purge is always safe,
//! and also erases if no record is left.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::api::admin::{HistoryRecord, PurgeHistoryResponse};
use crate::api::naming::lower;
use crate::api::types::{Config, Secret, Service, Task};
use crate::api::{release, task};
use crate::services::model::facts::TaskFacts;
use crate::services::model::history::row::Part;
use crate::services::model::history::{self, Verb, erasure, id_prefix, query};
use crate::services::model::release::job_of;
use crate::services::model::rollout::outdated::differs_on_any_node;
use crate::services::model::rollout::stored::delete_task;
use crate::services::model::tasks::lifecycle::SlotKey;
use crate::services::model::workload::{Phase, Workload, is_stale_iteration};
use crate::services::rpc::control::versions::purge_old_versions;
use crate::services::rpc::control::{ControlResult, ControlService};
use crate::storage::{Batch, By, Query, ReadTx, Source as _, Store, StoreError, Table, Tx};

impl ControlService {
    pub(super) async fn purge(&self, object: String) -> ControlResult<PurgeHistoryResponse> {
        let past = self.list_for_write(move |view| Past::read(view, &object));
        let (past, store, author) = (past.await?, self.store.clone(), self.author());
        self.write(async move { Ok(past.delete(&store, author).await?) })
            .await
    }
}

/// All that the store has of an object's past.
#[derive(Default)]
struct Past {
    name: String,
    /// The object's table. Without a history, a bare name may belong to any of several.
    tables: Vec<Table>,
    newest: Option<HistoryRecord>,
    /// The IDs of the history's records, in the order of their deletion. The newest record is the
    /// last, so that a repeated purge finds the same object.
    row_ids: Vec<String>,
    still_exists: bool,
    /// The names of the removed services whose tasks remain, by ID.
    removed_services: BTreeMap<String, String>,
    /// The service and its release job, if they can do without their earlier specs.
    settled_services: Vec<Arc<Service>>,
    /// The release job of a command that only an earlier spec had.
    former_job: Option<Arc<Service>>,
    old_task_ids: Vec<String>,
    uses_earlier_spec: bool,
}

impl Past {
    fn read(view: &ReadTx, object: &str) -> ControlResult<Past> {
        let newest = query::find(view, object)?.into_iter().next();
        let (mut kinds, name) = query::parse(object);
        if let Some(newest) = &newest {
            kinds.retain(|kind| *kind == newest.kind);
        }

        let mut row_ids = Vec::new();
        for kind in &kinds {
            let prefix = id_prefix(view, Part::Changes, kind, name)?;
            row_ids.extend(view.record_ids(Query::history(prefix))?);
        }
        row_ids.reverse();

        let mut past = Past {
            name: newest.as_ref().map_or(name, |it| &it.name).to_owned(),
            tables: kinds.into_iter().filter_map(Table::from_name).collect(),
            still_exists: newest
                .as_ref()
                .is_some_and(|it| Verb::of(it) != Verb::Remove),
            newest,
            row_ids,
            ..Past::default()
        };
        for table in past.tables.clone() {
            let by_name = By::Name(past.name.clone());
            match table {
                Table::Secret => past.still_exists |= view.count::<Secret>(by_name)? > 0,
                Table::Config => past.still_exists |= view.count::<Config>(by_name)? > 0,
                Table::Service => {
                    past.removed_services = removed_services(view, &past.name)?;
                    if let Some(service) = view.find::<Service>(by_name)?.pop() {
                        past.add_earlier_specs(view, service)?;
                    }
                }
                _ => {}
            }
        }
        Ok(past)
    }

    /// Adds the previous spec and the old tasks of a service that exists.
    fn add_earlier_specs(&mut self, view: &ReadTx, owner: Arc<Service>) -> Result<(), StoreError> {
        self.still_exists = true;
        let mut job = job_of(view, &owner)?;
        let former_job = job.take_if(|_| release::command(owner.spec()).is_none());
        for service in std::iter::once(owner).chain(job) {
            let tasks = view.find::<Task>(By::ServiceId(service.id.clone()))?;
            let Some(ids) = dispensable_task_ids(&service, &tasks) else {
                self.uses_earlier_spec = true;
                return Ok(());
            };
            // A running task may keep an old label, which is no reason to keep anything else.
            let dispensable = BTreeSet::from_iter(&ids);
            let mut kept = tasks.iter().filter(|it| !dispensable.contains(&it.id));
            self.uses_earlier_spec |= kept.any(|it| has_earlier_spec(&service, it));
            self.old_task_ids.extend(ids);
            self.settled_services.push(service);
        }

        // A command that still runs must end first.
        if let Some(job) = former_job {
            let tasks = view.find::<Task>(By::ServiceId(job.id.clone()))?;
            if tasks.iter().all(|task| task::has_stopped(task)) {
                self.former_job = Some(job);
            } else {
                self.uses_earlier_spec = true;
            }
        }
        Ok(())
    }

    async fn delete(
        self,
        store: &Store,
        author: HistoryRecord,
    ) -> Result<PurgeHistoryResponse, StoreError> {
        let mut row_ids = store.view(|view| self.data_row_ids(view))?;
        row_ids.extend_from_slice(&self.row_ids);

        let mut batch = store.batch();
        let mut response = batch.update(|tx| self.begin(tx, &author)).await?;
        for id in &self.old_task_ids {
            let delete = |tx: &mut Tx| {
                if let Some(task) = tx.get::<Task>(id)? {
                    delete_task(tx, &task)?;
                }
                erasure::request(tx)
            };
            batch.update(delete).await?;
        }
        delete_rows(batch, &row_ids).await?;

        // An old version may have been moved into the history just before the first transaction.
        let late_ids = store.view(|view| self.data_row_ids(view))?;
        delete_rows(store.batch(), &late_ids).await?;
        response.erased_records = (row_ids.len() + late_ids.len()) as u64;

        let duty = store.view(erasure::Duty::read)?;
        response.erasure_version = duty.map_or(0, |duty| duty.version);
        Ok(response)
    }

    /// Returns the IDs of the history's copies of a secret's or config's data.
    fn data_row_ids(&self, view: &ReadTx) -> Result<Vec<String>, StoreError> {
        let mut ids = Vec::new();
        for table in &self.tables {
            let prefix = id_prefix(view, Part::Data, table.name(), &self.name)?;
            ids.extend(view.record_ids(Query::history(prefix))?);
        }
        Ok(ids)
    }

    /// Records the purge, and deletes the specs and values that were kept for a rollback.
    fn begin(
        &self,
        tx: &mut Tx,
        author: &HistoryRecord,
    ) -> Result<PurgeHistoryResponse, StoreError> {
        let mut response = PurgeHistoryResponse {
            still_exists: self.still_exists,
            uses_earlier_spec: self.uses_earlier_spec,
            ..PurgeHistoryResponse::default()
        };

        if self.tables.contains(&Table::Secret) {
            response.still_exists |= purge_old_versions::<Secret>(tx, &self.name)?;
        }
        if self.tables.contains(&Table::Config) {
            response.still_exists |= purge_old_versions::<Config>(tx, &self.name)?;
        }
        for settled in &self.settled_services {
            response.uses_earlier_spec |= !drop_previous_spec(tx, settled)?;
        }

        let mut removed = self.removed_services.clone();
        if let Some(job) = self
            .former_job
            .as_ref()
            .filter(|_| !response.uses_earlier_spec)
        {
            if tx.exists::<Service>(&job.id)? {
                tx.delete::<Service>(&job.id)?;
            }
            removed.insert(job.id.clone(), job.spec().annotations().name.clone());
        }
        response.removed_services = removed.values().cloned().collect();

        if let Some(newest) = &self.newest {
            let purge = HistoryRecord {
                verb: Verb::Purge.to_string(),
                kind: newest.kind.clone(),
                name: newest.name.clone(),
                stack: newest.stack.clone(),
                ..author.clone()
            };
            history::append(tx, purge)?;
        }
        erasure::request_with_tasks(tx, removed)?;
        Ok(response)
    }
}

/// Adds the deletion of rows of the history to `batch`, and commits it.
async fn delete_rows(mut batch: Batch, ids: &[String]) -> Result<(), StoreError> {
    for id in ids {
        let delete = |tx: &mut Tx| {
            tx.delete_record::<HistoryRecord>(id)?;
            erasure::request(tx)
        };
        batch.update(delete).await?;
    }
    batch.commit().await
}

/// Finds the removed services that had the name `name`, or ran its release command, and that still
/// have tasks. Returns their names by ID.
fn removed_services(view: &ReadTx, name: &str) -> Result<BTreeMap<String, String>, StoreError> {
    let mut names = BTreeMap::new();
    for id in view.removed_service_ids() {
        view.any::<Task>(By::ServiceId(id.to_owned()), |task| {
            let own = &task.service_annotations().name;
            let owner = release::owner_name(own).filter(|_| release::is_attempt(&task));
            if [Some(own.as_str()), owner]
                .into_iter()
                .flatten()
                .any(|it| lower(it) == lower(name))
            {
                names.insert(id.to_owned(), own.clone());
            }
            Ok(true)
        })?;
    }
    Ok(names)
}

/// Returns the IDs of the stopped tasks from earlier specs of `service`. Returns `None` while such a
/// spec is still needed: an update may yet fall back on it, a task runs with it, or a task with it
/// is the last of its slot and so decides whether that replica restarts.
fn dispensable_task_ids(service: &Service, tasks: &[Arc<Task>]) -> Option<Vec<String>> {
    let is_updating =
        Phase::of(service).is_unfinished_update() || Workload::of(service).hold.is_some();
    if is_updating && service.previous_spec.is_some() {
        return None;
    }

    let mut newest_by_slot = BTreeMap::new();
    for task in tasks {
        let newest = newest_by_slot
            .entry(SlotKey::of(task, service))
            .or_insert(None);
        *newest = task::creation_key(task).max(*newest);
    }

    let mut ids = Vec::new();
    for task in tasks.iter().filter(|it| has_earlier_spec(service, it)) {
        // An orphaned task may still run, if its node comes back.
        let has_ended = task::has_stopped(task)
            && !task::is_runnable(task)
            && task::observed_state(task) != task::ORPHANED;
        let is_replaced = task::creation_key(task) < newest_by_slot[&SlotKey::of(task, service)];
        let has_left_node = task::is_global(service)
            && task::observed_state(task) == task::SHUTDOWN
            && !TaskFacts::is_suspended(task);
        let is_unwanted = task.desired_state == task::REMOVE || is_replaced || has_left_node;
        let is_past_run = is_stale_iteration(task, service) && task::is_terminal(task);
        if has_ended && is_unwanted || is_past_run {
            ids.push(task.id.clone());
        } else if differs_on_any_node(service, task) {
            return None;
        }
    }
    Some(ids)
}

/// Returns whether `task` holds something that `service` no longer does. A change of the service's
/// labels replaces no task, but each task has a copy of those that it was created with.
fn has_earlier_spec(service: &Service, task: &Task) -> bool {
    let current = &service.spec().annotations().labels;
    let mut copied = task.service_annotations().labels.iter();
    differs_on_any_node(service, task) || copied.any(|(key, value)| current.get(key) != Some(value))
}

/// Drops the rollback target of a service. Returns false if the service has been updated since it
/// was read as `settled`.
fn drop_previous_spec(tx: &mut Tx, settled: &Service) -> Result<bool, StoreError> {
    let service = tx.get::<Service>(&settled.id)?;
    let Some(service) = service.filter(|it| it.spec_version == settled.spec_version) else {
        return Ok(false);
    };

    if service.previous_spec.is_some() {
        tx.update(Service {
            previous_spec: None,
            previous_spec_version: None,
            ..Service::clone(&service)
        })?;
    }
    Ok(true)
}
