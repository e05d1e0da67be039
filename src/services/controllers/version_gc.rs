//! Deletion of the old versions of secrets and configs that are no longer used.
//!
//! A version is in use if it is referenced by a service's current or previous spec, by a task that
//! has not terminated, by a cluster volume, or by the [`FALLBACK_LABEL`] of its current version.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::api::labels::FALLBACK_LABEL;
use crate::api::task::{RUNNING, data_references, is_terminal};
use crate::api::types::{Config, Secret, Service, TaskSpec, Volume};
use crate::api::versions::{FORMER_NAME_INDEX, former_name};
use crate::services::leader::reconcile::{Now, Reconciler, read, update_in_batches};
use crate::services::model::history;
use crate::storage::{
    Action, AnyObject, By, Change, EventBatch, Interest, ReadTx, Store, StoreError, StoreObject,
    Table, Tx,
};

/// Time for which changes are collected before a pass.
const BATCH_INTERVAL: Duration = Duration::from_secs(1);

/// The control loop that deletes unused old versions of secrets and configs. Each round examines
/// all old versions.
#[derive(Default)]
pub(crate) struct VersionGc {
    due: Option<Instant>,
}

impl Reconciler for VersionGc {
    type Work = ();
    type Outcome = ();
    const NAME: &'static str = "version-gc";

    fn interests(&self) -> Vec<Interest> {
        [
            Table::Secret,
            Table::Config,
            Table::Service,
            Table::Task,
            Table::Volume,
        ]
        .map(Interest::Table)
        .to_vec()
    }

    fn load(&mut self, _view: &ReadTx, now: Now) -> Result<(), StoreError> {
        self.due = Some(now.instant);
        Ok(())
    }

    fn observe(&mut self, batch: &EventBatch, now: Now) {
        if self.due.is_none() && batch.changes.iter().any(may_release_version) {
            self.due = Some(now.instant + BATCH_INTERVAL);
        }
    }

    fn next_due(&self) -> Option<Instant> {
        self.due
    }

    fn plan(&mut self, now: Now) -> Option<()> {
        self.due.take_if(|due| *due <= now.instant).map(drop)
    }

    async fn perform(store: Store, (): ()) -> Result<(), StoreError> {
        let secrets = read(&store, find_unused::<Secret>).await?;
        let action = "delete an old version";
        update_in_batches(&store, secrets, action, |tx, id| {
            delete::<Secret>(tx, id, By::ReferencedSecret)
        })
        .await?;

        let configs = read(&store, find_unused::<Config>).await?;
        update_in_batches(&store, configs, action, |tx, id| {
            delete::<Config>(tx, id, By::ReferencedConfig)
        })
        .await?;
        Ok(())
    }
}

fn may_release_version(change: &Arc<Change>) -> bool {
    let task = match &change.object {
        AnyObject::Task(task) => task,
        AnyObject::Volume(_) => return change.action == Action::Remove,
        _ => return change.action != Action::Create,
    };
    (is_terminal(task) || change.action == Action::Remove)
        && data_references(task.spec()).count() > 0
}

/// Returns the IDs of the unused old versions. Reads tasks only if nothing else uses a version.
fn find_unused<T: StoreObject>(view: &ReadTx) -> Result<Vec<String>, StoreError> {
    let mut by_name: BTreeMap<String, Vec<String>> = BTreeMap::new();
    let old_versions = By::CustomPrefix {
        index: FORMER_NAME_INDEX.to_owned(),
        value: String::new(),
    };
    view.each::<T>(old_versions, |old| {
        if let Some(name) = old_version_name(&**old) {
            by_name
                .entry(name.clone())
                .or_default()
                .push(old.id().to_owned());
        }
    })?;

    // Keep the old version that a secret or config names as its fallback. The current version can
    // be large and have many old ones, so it is read only once.
    let mut unused = BTreeSet::new();
    for (name, ids) in by_name {
        let current = view.find::<T>(By::Name(name))?.pop().unwrap_or_default();
        let fallback = current
            .annotations()
            .and_then(|own| own.labels.get(FALLBACK_LABEL));
        unused.extend(ids.into_iter().filter(|id| fallback != Some(id)));
    }

    // Keep the versions that a service, a cluster volume or a live task still refers to.
    let keep_references = |unused: &mut BTreeSet<String>, spec: &TaskSpec| {
        for id in data_references(spec) {
            unused.remove(id);
        }
    };
    if !unused.is_empty() {
        view.each::<Service>(By::All, |service| {
            keep_references(&mut unused, service.spec().task());
            keep_references(&mut unused, service.previous_spec().task());
        })?;
        view.each::<Volume>(By::All, |volume| {
            for id in secrets_of(volume) {
                unused.remove(id);
            }
        })?;
    }

    if !unused.is_empty() {
        let is_live = |_: i32, observed: i32| observed <= RUNNING;
        view.each_task_in_states(is_live, |task| keep_references(&mut unused, task.spec()))?;
    }
    Ok(unused.into_iter().collect())
}

/// Returns the original name of a superseded secret or config, or `None` for a current one.
fn old_version_name<T: StoreObject>(object: &T) -> Option<&String> {
    former_name(&object.annotations()?.labels)
}

fn secrets_of(volume: &Volume) -> impl Iterator<Item = &str> {
    let secrets = volume.spec().secrets.iter();
    secrets.map(|listed| listed.secret.as_str())
}

/// Deletes an old version of a secret or config, unless it has become current again, or a service
/// or a cluster volume refers to it.
fn delete<T: StoreObject>(
    tx: &mut Tx,
    id: &str,
    referenced_by: fn(String) -> By,
) -> Result<(), StoreError> {
    let stored = tx.get::<T>(id)?;
    let old = stored.filter(|stored| old_version_name(&**stored).is_some());
    let lists_it = |volume: &Arc<Volume>| secrets_of(volume).any(|listed| listed == id);
    if let Some(old) = old
        && tx.count::<Service>(referenced_by(id.to_owned()))? == 0
        && !tx.find::<Volume>(By::All)?.iter().any(lists_it)
    {
        tracing::info!(kind = T::TABLE.name(), id, "deleting an unused version");
        tx.delete::<T>(id)?;
        history::retain(tx, &T::into_any(old))?;
    }
    Ok(())
}
