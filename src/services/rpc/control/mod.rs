//! The Control API, through which clients read and change cluster objects.
//!
//! Each kind of object has its own module. A handler validates the request, runs one transaction or
//! view that checks existence, uniqueness and state, and then builds the response, redacting
//! secrets and adding raft status. Invalid input changes nothing; [`error`] maps errors to status
//! codes.
//!
//! Reads are linearizable on the leader and may be stale on a follower, as reported in
//! [`METADATA_READ`] and [`METADATA_APPLIED_INDEX`]. Writes succeed only on the leader. One that
//! has begun runs to completion even if the client disconnects.
//!
//! Requests are authorized before they reach this module, except for the limits in [`access`].

mod access;
mod attachment;
mod cluster;
mod config;
pub mod error;
mod history;
mod join_tokens;
mod list;
mod logins;
mod lookup;
mod network;
pub(crate) mod node;
mod resource;
mod restore;
mod rpc;
mod secret;
pub(crate) mod service;
mod task;
#[cfg(test)]
mod tests;
mod validate;
mod versions;
mod volume;

use std::sync::Arc;

use tokio::sync::Semaphore;
use tokio::task::JoinHandle;
use tonic::metadata::MetadataValue;
use tonic::service::Routes;
use tonic::{Request, Response, Status};

use crate::api::admin::history_server::HistoryServer;
use crate::api::admin::join_tokens_server::JoinTokensServer;
use crate::api::admin::nodes_server::NodesServer;
use crate::api::admin::registries_server::RegistriesServer;
use crate::api::admin::restore_server::RestoreServer;
use crate::api::admin::{Actor, HistoryRecord};
use crate::api::types::control_server::ControlServer;
use crate::api::types::{
    ListConfigsRequest, ListNetworksRequest, ListNodesRequest, ListSecretsRequest,
    ListServicesRequest, ListTasksRequest, NodeRole, Version,
};
use crate::identity::SecurityConfig;
use crate::identity::auth::actor;
use crate::runtime::blocking;
use crate::services::controllers::allocator::Allocator;
use crate::services::model::history::record;
use crate::services::model::volumes::shares::{Probe, THIS_HOST};
use crate::services::plugins::Plugins;
use crate::services::server::old_hosts::OldHosts;
use crate::storage::{By, ProposeError, ReadTx, Source, Store, StoreObject, Tx};

pub use crate::services::members::METADATA_READ;
use crate::services::members::{Group, ReadFrom, find_engine_manager};
pub(crate) use error::{ControlError, ControlResult};
pub(crate) use list::Scan;
pub(crate) use list::direct::DirectReader;
pub(super) use node::check_engine_promotion;
pub(crate) use node::gc::remove_stale_nodes;
pub(crate) use node::removed::{list_for_engines, removed_node_predicate};
pub(super) use secret::without_data;

/// Response metadata of reads: the raft log index that the response reflects.
pub const METADATA_APPLIED_INDEX: &str = "swarm-applied-index";
/// Request metadata whose presence skips safety checks: the quorum check and the database
/// verification of a demotion in `UpdateNode`, or the Engine version check of a root rotation in
/// `UpdateCluster`.
pub const METADATA_FORCE: &str = "swarm-force";
/// Request metadata of `ListConfigs` whose presence leaves the data out of the response.
pub const METADATA_OMIT_DATA: &str = "swarm-omit-data";
/// Request metadata of `UpdateSecret` and `UpdateConfig` whose presence allows new data for an
/// object outside a stack, and allows an old version to get its name back.
pub const METADATA_ROTATE: &str = "swarm-rotate";
/// Request metadata of `ListServiceStatuses` whose presence asks for the desired tasks as
/// `swarmctl service explain` counts them, instead of as SwarmKit does.
pub const METADATA_PROGRESS: &str = "swarm-progress";

/// Request metadata of `UpdateCluster` whose presence cancels a root rotation. In SwarmKit's API
/// the only way to cancel one is to submit the current root with its key, which clients lack.
pub const METADATA_ABORT_ROTATION: &str = "swarm-abort-root-rotation";

/// Settings of the Control API.
#[derive(Debug, Clone, Copy)]
pub struct ControlOptions {
    /// Maximum estimated size in memory of a List response that is not paged.
    pub list_bytes_max: usize,
    /// Maximum number of List requests that scan the store at once. Further requests wait.
    pub scans_max: usize,
    /// Whether Docker Engines may be promoted to managers.
    pub allow_engine_managers: bool,
    /// The function that finds which of a service's host directories are on network storage.
    pub share_probe: Probe,
}

impl Default for ControlOptions {
    /// Allows unpaged lists of about 100,000 typical tasks.
    fn default() -> Self {
        ControlOptions {
            list_bytes_max: 256 * 1_048_576,
            scans_max: 4,
            allow_engine_managers: false,
            share_probe: THIS_HOST,
        }
    }
}

/// The Control service of one manager. Cheap to clone.
#[derive(Clone)]
pub struct ControlService {
    store: Store,
    /// This manager's credentials, which also authenticate it to external CAs.
    security: Arc<SecurityConfig>,
    members: Arc<dyn Group>,
    options: ControlOptions,
    /// Held while a List request reads the store.
    scan_permits: Arc<Semaphore>,
    shares: access::Shares,
    /// Held for as long as a paged list is open, including while it waits for its client.
    paged_list_permits: Arc<Semaphore>,
    allocator: Allocator,
    plugins: Plugins,
    old_hosts: Arc<OldHosts>,
    /// Whether the store is a plan's copy; see [`ControlService::for_plan`].
    is_plan: bool,
    ports: service::ports::PortIndex,
    stacks: access::SharedIndex,
    /// The client of the request being served; see [`ControlService::acting_for`].
    actor: Arc<Actor>,
    /// Whether that request restores objects from the history.
    is_restoring: bool,
}

impl ControlService {
    pub fn new(
        store: Store,
        security: Arc<SecurityConfig>,
        members: Arc<dyn Group>,
        options: ControlOptions,
    ) -> ControlService {
        ControlService {
            allocator: Allocator::default(),
            plugins: Plugins::default(),
            old_hosts: Arc::default(),
            is_plan: false,
            scan_permits: Arc::new(Semaphore::new(options.scans_max)),
            paged_list_permits: Arc::new(Semaphore::new(list::PAGED_LISTS_MAX)),
            ports: service::ports::PortIndex::new(store.clone()),
            shares: access::Shares::default(),
            stacks: access::SharedIndex::default(),
            actor: Arc::default(),
            is_restoring: false,
            store,
            security,
            members,
            options,
        }
    }

    /// Sets the allocator that reports the address usage of networks.
    pub(crate) fn with_allocator(self, allocator: Allocator) -> ControlService {
        ControlService { allocator, ..self }
    }

    /// Omits the general advice on volume affinity, which would bury the warnings of a plan.
    pub(crate) fn for_plan(self) -> ControlService {
        ControlService {
            is_plan: true,
            ..self
        }
    }

    /// Sets the plugins among which the driver of a new secret must be.
    pub(crate) fn with_plugins(self, plugins: Plugins) -> ControlService {
        ControlService { plugins, ..self }
    }

    /// Sets the source that tells whether a host that a restore has replaced still runs.
    pub(crate) fn with_old_hosts(self, old_hosts: Arc<OldHosts>) -> ControlService {
        ControlService { old_hosts, ..self }
    }

    /// Returns the gRPC services. Requests have tonic's 4 MiB limit; responses have none.
    pub(crate) fn routes(&self) -> Routes {
        let routes = Routes::new(ControlServer::new(self.clone()))
            .add_service(HistoryServer::new(self.clone()))
            .add_service(JoinTokensServer::new(self.clone()))
            .add_service(NodesServer::new(self.clone()))
            .add_service(RestoreServer::new(self.clone()))
            .add_service(RegistriesServer::new(self.clone()));

        let routes = list::route::<ListConfigsRequest>(routes, self);
        let routes = list::route::<ListNetworksRequest>(routes, self);
        let routes = list::route::<ListNodesRequest>(routes, self);
        let routes = list::route::<ListSecretsRequest>(routes, self);
        let routes = list::route::<ListServicesRequest>(routes, self);
        list::route::<ListTasksRequest>(routes, self)
    }

    /// Returns a service whose transactions run in the name of the request's actor.
    fn acting_for<T>(&self, request: &Request<T>) -> Result<ControlService, Status> {
        let mut control = self.clone();
        control.actor = Arc::new(actor::of(request)?);
        if control.actor.scope.is_some() {
            let share = self.shares.of(&control.actor.listener);
            control.scan_permits = Arc::clone(&share.scan_permits);
        }
        Ok(control)
    }

    /// Returns the spec of a request, unless it is missing or exceeds a bound of the actor's role.
    async fn admit<S: access::Spec>(&self, spec: Option<S>) -> ControlResult<S> {
        let spec = present(spec)?;
        let Some(scope) = self.actor.scope.clone() else {
            return Ok(spec);
        };

        let store = self.store.clone();
        let checked = blocking(move || -> ControlResult<S> {
            scope.check_bounds(&spec)?;
            store.view(|view| spec.check_references(&scope, view))?;
            Ok(spec)
        });
        self.confirm_error(checked.await).await
    }

    /// Converts a handler's result, and logs the refusal of a request that is not a read. The
    /// listener of a limited role logs its refusals itself, at a limited rate.
    fn finish<R>(&self, method: &str, result: ControlResult<R>) -> Result<R, Status> {
        if let Err(error) = &result
            && self.actor.scope.is_none()
            && !method.starts_with("get_")
            && !method.starts_with("list_")
        {
            tracing::info!(
                target: "audit",
                method,
                user = self.actor.user,
                listener = self.actor.listener,
                node = self.actor.node_id,
                error = error.to_string(),
                "request refused"
            );
        }
        Ok(result?)
    }

    /// Serves a point read. Use [`ControlService::list`] for scans.
    async fn read<R>(
        &self,
        f: impl FnOnce(&ReadTx) -> ControlResult<R>,
    ) -> ControlResult<Response<R>> {
        let from = self.members.prepare_read().await?;
        let (applied, result) = self.store.view(|tx| (tx.applied(), f(tx)));
        read_response(result, applied, from)
    }

    /// Serves a Get RPC that returns an object unchanged. `respond` wraps it in the response.
    async fn read_object<T: StoreObject, R>(
        &self,
        id: &str,
        respond: impl FnOnce(Option<T>) -> R,
    ) -> ControlResult<Response<R>> {
        required(id)?;
        self.read(|tx| Ok(respond(Some(fetch(tx, id)?)))).await
    }

    /// Serves a read on the blocking pool, with bounded concurrency.
    async fn list<R: Send + 'static>(
        &self,
        f: impl FnOnce(&ReadTx) -> ControlResult<R> + Send + 'static,
    ) -> ControlResult<Response<R>> {
        // Confirm leadership first, so that no permit is held while waiting for the network.
        let from = self.members.prepare_read().await?;
        let (applied, result) = self.scan(f).await?;
        read_response(result, applied, from)
    }

    /// Reads what a write is going to change. Fails with `NotLeader` if that could be stale.
    async fn list_for_write<R: Send + 'static>(
        &self,
        f: impl FnOnce(&ReadTx) -> ControlResult<R> + Send + 'static,
    ) -> ControlResult<R> {
        self.confirm_leader().await?;
        let (_, result) = self.scan(f).await?;
        result
    }

    /// Runs `f` on the blocking pool. Returns the applied index of its view, and its result.
    async fn scan<R: Send + 'static>(
        &self,
        f: impl FnOnce(&ReadTx) -> R + Send + 'static,
    ) -> ControlResult<(u64, R)> {
        let interrupted = |_| ControlError::Internal("the list was interrupted".into());
        let permit = list::acquire(&self.scan_permits).await?;
        let store = self.store.clone();
        let task = crate::runtime::spawn_blocking(move || {
            let _permit = permit;
            store.view(|tx| (tx.applied(), f(tx)))
        });
        task.await.map_err(interrupted)
    }

    /// Runs a write to completion, even if the caller is cancelled, and
    /// [confirms its error](ControlService::confirm_error).
    // Not `async`, which would embed the large `write` in the future of every caller.
    fn write<R: Send + 'static>(
        &self,
        write: impl Future<Output = ControlResult<R>> + Send + 'static,
    ) -> impl Future<Output = ControlResult<R>> {
        self.await_write(tokio::spawn(write))
    }

    async fn await_write<R>(&self, task: JoinHandle<ControlResult<R>>) -> ControlResult<R> {
        let interrupted =
            |_| ControlError::Internal("the write was interrupted; its outcome is unknown".into());
        self.confirm_error(task.await.map_err(interrupted)?).await
    }

    /// Returns the result of a write. An error that depends on the stored state could be stale, so
    /// it is returned only after leadership is confirmed. On a follower the error becomes
    /// `NotLeader`, and the request can be retried on the leader.
    async fn confirm_error<R>(&self, result: ControlResult<R>) -> ControlResult<R> {
        if result.as_ref().is_err_and(ControlError::depends_on_state) {
            self.confirm_leader().await?;
        }
        result
    }

    /// Fails with `NotLeader` unless a quorum confirms that this manager leads.
    async fn confirm_leader(&self) -> ControlResult<()> {
        match self.members.prepare_read().await? {
            ReadFrom::Leader => Ok(()),
            ReadFrom::Local => Err(ProposeError::NotLeader.into()),
        }
    }

    /// Runs a write that consists of one transaction, which commits even if the caller is cancelled
    /// after it has run.
    async fn update<R: Send + 'static>(
        &self,
        f: impl FnOnce(&mut Tx) -> ControlResult<R> + Send + 'static,
    ) -> ControlResult<R> {
        if self.actor.scope.is_some() {
            // A limited role must hold the lock on the stack index until the commit, even if the
            // caller is cancelled, so its write needs a task of its own.
            let control = self.clone();
            return self.write(async move { control.transact(f).await }).await;
        }
        let result = Box::pin(self.transact(f)).await;
        self.confirm_error(result).await
    }

    /// Runs one transaction for a client. Every change that a client makes passes through here.
    /// Call it within [`ControlService::write`], or use [`ControlService::update`].
    async fn transact<R: Send>(
        &self,
        f: impl FnOnce(&mut Tx) -> ControlResult<R> + Send,
    ) -> ControlResult<R> {
        // The writes of a limited role are rate-limited, and run one at a time so that each is
        // authorized against the results of all earlier ones.
        let mut limits = None;
        if let Some(scope) = &self.actor.scope {
            let share = self.shares.of(&self.actor.listener);
            share.wait_for_pace().await?;
            let managers = self.members.members().unwrap_or_default();
            limits = Some((scope, share, self.stacks.lock(&self.store).await?, managers));
        }

        let run = |tx: &mut Tx| -> ControlResult<(R, bool)> {
            let result = f(tx)?;

            // Check the resulting changes rather than the request, so that all RPCs share the
            // rules.
            if let Some((scope, _, index, managers)) = &mut limits {
                access::authorize(scope, tx, index, managers)?;
            }
            let changes = tx.changed();
            validate::disk::check(tx, &changes)?;
            validate::managers::check(tx, &changes, &*self.members)?;

            // Write the records and the history in the same transaction as the changes that they
            // describe.
            access::record_volumes_with_options(tx, &changes)?;
            if self.is_recording(tx)? {
                record(tx, &self.author(), &changes)?;
            }

            if let Some((_, share, ..)) = &limits {
                share.charge(tx);
            }
            Ok((result, changes.is_empty()))
        };
        let (result, is_unchanged) = self.store.update(run).await?;

        // Without a commit, nothing has shown that the transaction saw the current state.
        if is_unchanged {
            self.confirm_leader().await?;
        }
        Ok(result)
    }

    /// Returns whether changes go into the history: only those of a client, and not while a Docker
    /// Engine is a manager, because it would hold every record in memory.
    fn is_recording(&self, tx: &Tx) -> ControlResult<bool> {
        let has_engine_manager = self.options.allow_engine_managers
            && find_engine_manager(&tx.find(By::Role(NodeRole::Manager))?).is_some();
        Ok(!self.actor.node_id.is_empty() && !has_engine_manager)
    }

    /// Returns the fields of a history record that describe the request being served.
    fn author(&self) -> HistoryRecord {
        HistoryRecord {
            actor: Some(Actor {
                scope: None,
                ..Actor::clone(&self.actor)
            }),
            by_restore: self.is_restoring,
            ..Default::default()
        }
    }

    /// Deletes an object, unless `before_delete`, which runs in the same transaction, fails.
    async fn remove_object<T: StoreObject>(
        &self,
        id: String,
        before_delete: impl FnOnce(&mut Tx, &T) -> ControlResult<()> + Send + 'static,
    ) -> ControlResult<()> {
        required(&id)?;
        let remove = move |tx: &mut Tx| {
            let object = fetch(tx, &id)?;
            before_delete(tx, &object)?;
            Ok(tx.delete::<T>(&id)?)
        };
        self.update(remove).await
    }
}

/// Marks the result of a read with its source. An error needs that as much as an answer does: a
/// deposed leader says `NotFound` of an object that its successor has created, and the proxy must
/// know to ask the successor.
fn read_response<R>(
    result: ControlResult<R>,
    applied_index: u64,
    from: ReadFrom,
) -> ControlResult<Response<R>> {
    match (result, from) {
        (Ok(message), _) => Ok(with_read_metadata(message, applied_index, from)),
        (Err(error), ReadFrom::Leader) => Err(error),
        (Err(error), ReadFrom::Local) => Err(ControlError::LocalRead(Box::new(error))),
    }
}

fn with_read_metadata<R>(message: R, applied_index: u64, from: ReadFrom) -> Response<R> {
    let mut response = Response::new(message);
    let metadata = response.metadata_mut();
    metadata.insert(METADATA_APPLIED_INDEX, applied_index.into());
    metadata.insert(METADATA_READ, MetadataValue::from_static(from.as_str()));
    response
}

/// Returns a string field of a request, or an error if it is empty.
pub(super) fn required(id: &str) -> ControlResult<&str> {
    if id.is_empty() {
        return Err(ControlError::Incomplete);
    }
    Ok(id)
}

/// Returns an optional field of a request, or an error if it is missing.
fn present<T>(field: Option<T>) -> ControlResult<T> {
    field.ok_or(ControlError::Incomplete)
}

/// Returns a copy of an object, or `NotFound`.
pub(super) fn fetch<T: StoreObject>(tx: &impl Source, id: &str) -> ControlResult<T> {
    let object = tx.get::<T>(id)?;
    let object = object.ok_or_else(|| ControlError::not_found(T::TABLE.name(), id))?;
    Ok(Arc::unwrap_or_clone(object))
}

/// Stores a new object, or returns `AlreadyExists` if its name is taken.
fn create_named<T: StoreObject>(tx: &mut Tx, object: T) -> ControlResult<Arc<T>> {
    let name = object.name().unwrap_or_default().into_owned();
    tx.create(object).map_err(|error| match error {
        crate::storage::StoreError::NameConflict => {
            ControlError::AlreadyExists(format!("{} {name} already exists", T::TABLE.name()))
        }
        error => error.into(),
    })
}

/// Sets the object's version to the client's, so that the store rejects a stale update.
fn set_version<T: StoreObject>(object: &mut T, version: Version) {
    object.meta_mut().get_or_insert_default().version = Some(version);
}

/// Converts a number to an enum value, or returns an error that names `field`.
fn known_enum<E: TryFrom<i32>>(field: &str, number: i32) -> ControlResult<E> {
    E::try_from(number)
        .map_err(|_| ControlError::InvalidArgument(format!("{field}: unknown value {number}")))
}
