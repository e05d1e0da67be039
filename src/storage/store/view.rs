//! Read-only transactions, also called views.

use std::ops::ControlFlow;
use std::sync::Arc;

use super::overlay::Overlay;
use super::read::{Reader, State};
use super::source::Source;
use super::summary::RunningOnDownNodes;
use crate::api::task::is_down;
use crate::api::types::{Node, Task, TaskState};
use crate::storage::journal::Subject;
use crate::storage::records::Query;
use crate::storage::tables::counts::TaskCounts;
use crate::storage::tables::{By, StoreObject, Table, rows};
use crate::storage::{StoreError, metrics};

/// A consistent, immutable view of the store at one applied index.
#[derive(Clone)]
pub struct ReadTx {
    state: Arc<State>,
    /// Always empty, because a view shows only applied changes.
    overlay: Overlay,
}

impl Source for ReadTx {
    fn get<T: StoreObject>(&self, id: &str) -> Result<Option<Arc<T>>, StoreError> {
        ReadTx::get(self, id)
    }

    fn find<T: StoreObject>(&self, by: By) -> Result<Vec<Arc<T>>, StoreError> {
        ReadTx::find(self, by)
    }

    fn count<T: StoreObject>(&self, by: By) -> Result<usize, StoreError> {
        ReadTx::count::<T>(self, by)
    }

    fn any<T: StoreObject>(
        &self,
        by: By,
        test: impl FnMut(Arc<T>) -> Result<bool, StoreError>,
    ) -> Result<bool, StoreError> {
        self.reader().any(&by, test)
    }

    fn task_counts(&self, service_id: &str) -> TaskCounts {
        self.task_counts_of_service(service_id)
    }

    fn removed_service_ids(&self) -> impl Iterator<Item = &str> {
        self.state.summary.removed_service_ids()
    }
}

impl ReadTx {
    pub(super) fn new(state: Arc<State>) -> ReadTx {
        ReadTx {
            state,
            overlay: Overlay::default(),
        }
    }

    pub(in crate::storage) fn reader(&self) -> Reader<'_> {
        Reader {
            state: &self.state,
            overlays: [&self.overlay; 2],
        }
    }

    pub fn get<T: StoreObject>(&self, id: &str) -> Result<Option<Arc<T>>, StoreError> {
        metrics::time_occasionally(&metrics::LOOKUPS, || self.reader().get_as(id))
    }

    /// Returns the matching objects in index order, without duplicates.
    pub fn find<T: StoreObject>(&self, by: By) -> Result<Vec<Arc<T>>, StoreError> {
        self.reader().find(&by)
    }

    /// Streams the results of [`ReadTx::find`] to `f` without collecting them in memory.
    pub fn each<T: StoreObject>(
        &self,
        by: By,
        mut f: impl FnMut(&Arc<T>),
    ) -> Result<(), StoreError> {
        self.reader().each(&by, |object| f(&object))
    }

    /// Streams like [`ReadTx::each`] until `f` fails.
    pub(crate) fn try_each<T: StoreObject, E: From<StoreError>>(
        &self,
        by: By,
        f: impl FnMut(Arc<T>) -> Result<(), E>,
    ) -> Result<(), E> {
        self.reader().try_each(&by, f)
    }

    /// Streams like [`ReadTx::each`] until `f` breaks.
    pub(crate) fn each_until<T: StoreObject>(
        &self,
        by: By,
        mut f: impl FnMut(Arc<T>) -> ControlFlow<()>,
    ) -> Result<(), StoreError> {
        self.any::<T>(by, |object| Ok(f(object).is_break()))
            .map(drop)
    }

    /// Returns the IDs of the matching records, including those that cannot be decoded.
    pub(crate) fn record_ids<R>(&self, query: Query<R>) -> Result<Vec<String>, StoreError> {
        let ids = self.reader().ids(Table::Resource, &query.0)?;
        Ok(ids.iter().map(|id| id.to_string()).collect())
    }

    /// Returns an upper bound on the number of records in all tables, in constant time.
    pub(crate) fn record_count(&self) -> u64 {
        self.state.summary.count(Table::Resource)
    }

    /// Returns the IDs of the rows that have been written or deleted since the view at `applied`,
    /// or `None` if there were too many to remember.
    pub(crate) fn ids_changed_since(&self, subject: Subject, applied: u64) -> Option<Vec<String>> {
        let changed = self
            .state
            .journal
            .between(subject, applied, self.applied())?;
        let id = |row: &[u8]| rows::id_of(&row[1..]).ok().map(str::to_owned);
        changed.iter().map(|row| id(row)).collect()
    }

    /// Counts the tasks last reported running on a node that is down. The result is cached.
    pub(crate) fn running_on_down_nodes(&self) -> Result<&RunningOnDownNodes, StoreError> {
        let cached = &self.state.summary.running_on_down_nodes;
        if let Some(counts) = cached.get() {
            return Ok(counts);
        }

        let mut counts = RunningOnDownNodes::new();
        for node_id in self.down_node_ids()? {
            self.each::<Task>(By::NodeId(node_id.clone()), |task| {
                let iteration = task.job_iteration.map(|version| version.index);
                let is_running = task.status().state == TaskState::Running as i32;
                let key = (task.service_id.clone(), iteration);
                *counts.entry(key).or_default() += u64::from(is_running);
            })?;
        }
        Ok(cached.get_or_init(|| counts))
    }

    /// Returns the sorted IDs of the nodes that are down. The result is cached.
    pub(crate) fn down_node_ids(&self) -> Result<&[String], StoreError> {
        let cached = &self.state.summary.down_node_ids;
        if let Some(ids) = cached.get() {
            return Ok(ids);
        }

        let mut ids = Vec::new();
        self.each::<Node>(By::All, |node| {
            if is_down(node) {
                ids.push(node.id.clone());
            }
        })?;
        Ok(cached.get_or_init(|| ids))
    }

    /// Counts the matching objects. Constant time for [`By::All`].
    pub fn count<T: StoreObject>(&self, by: By) -> Result<usize, StoreError> {
        self.reader().count(T::TABLE, &by)
    }

    /// Calls `f`, in ID order, with each task whose desired and observed states satisfy `matches`.
    /// Reads only the services that have such tasks.
    pub(crate) fn each_task_in_states(
        &self,
        matches: impl Fn(i32, i32) -> bool,
        mut f: impl FnMut(&Arc<Task>),
    ) -> Result<(), StoreError> {
        self.reader().each_task_in_states(&matches, &mut |object| {
            if let Some(task) = Task::from_any(&object) {
                f(task);
            }
            Ok(())
        })
    }

    /// Returns a service's task counts by state.
    pub(crate) fn task_counts_of_service(&self, service_id: &str) -> TaskCounts {
        self.state.summary.task_counts_of_service(service_id)
    }

    /// Returns the service IDs that tasks refer to, including those of removed services.
    pub(crate) fn task_service_ids(&self) -> impl Iterator<Item = &str> {
        let counts = self.state.summary.task_counts_by_service();
        counts.map(|(id, _)| id)
    }

    /// Returns the node IDs that tasks refer to, including those of removed nodes. Reads no tasks.
    pub(crate) fn task_node_ids(&self) -> Result<Vec<String>, StoreError> {
        rows::task_node_ids(&self.state.view)
    }

    /// Returns the cluster's task counts by state.
    pub fn task_totals(&self) -> &TaskCounts {
        self.state.summary.task_totals()
    }

    /// Returns the applied index of this view.
    pub fn applied(&self) -> u64 {
        self.state.applied.index
    }
}
