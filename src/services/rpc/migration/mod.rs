//! The manager's side of a migration from and to Docker Engine managers.
//!
//! An Engine leader does not know that a `swarmd` and the Engine on its host form a [`pair`], and
//! would evict the `node.role == manager` tasks of a paired Engine that is a worker. All Engines
//! therefore change roles in one transaction: they are demoted after the last has left the raft
//! group, and promoted before the first joins it. If a demotion is interrupted, the Engines
//! that were removed are still managers and rejoin by themselves.

mod join_order;
mod obstacles;
mod requests;

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Mutex, MutexGuard};
use tonic::service::Routes;
use tonic::{Request, Response, Status};

use super::ca::signer::find_key_fault;
use super::control::{ControlResult, check_engine_promotion, list_for_engines};
use super::dispatcher::Dispatcher;
use crate::api::admin::migration_server::{Migration, MigrationServer};
use crate::api::admin::*;
use crate::api::naming::{is_docker_engine, node_name};
use crate::api::pair;
use crate::api::release;
use crate::api::types::node_spec::Availability;
use crate::api::types::{Node, NodeRole, Service, node_status};
use crate::api::unknown::UnknownFields;
use crate::identity::SecurityConfig;
use crate::identity::tls::connect::connect_manager;
use crate::raft::Handle;
use crate::runtime::blocking;
use crate::services::controllers::retention;
use crate::services::leader::reconcile::{read, update_in_batches};
use crate::services::leader::scan::SharedScan;
use crate::services::leader::{LeaderService, Ready, Serving, Term};
use crate::services::members::find_engine_manager;
use crate::services::model::cluster::default_cluster;
use crate::services::model::engine_key::{self, Replacement};
use crate::services::model::volumes::awaited;
use crate::services::model::workload::Workload;
use crate::services::server::store_status;
use crate::storage::snapshot::OutgoingSnapshot;
use crate::storage::{By, Store, StoreError, Tx};

/// Maximum wait for a removed Engine to stop its manager. It must be short: after 16 s as a manager
/// outside the group, an Engine starts to renew its certificate, and after 32 s it rejoins.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The time for agents to reconnect. An Engine takes up to 8 s to stop its manager, and then waits
/// up to 8 s for each address that it tries, which can exceed the heartbeat timeout.
const RECONNECT_GRACE: Duration = Duration::from_secs(90);
/// Maximum number of names in an error message.
const NAMES_MAX: usize = 10;

/// The `Migration` gRPC service. It is also a leader service: if any manager is an Engine, it logs
/// the stored protobuf fields that this version does not know, before an update can drop them.
#[derive(Clone)]
pub(crate) struct MigrationService {
    pub dispatcher: Dispatcher,
    /// This manager's raft member.
    pub member: Handle,
    pub store: Store,
    pub security: Arc<SecurityConfig>,
    pub allow_engine_managers: bool,
    /// Held while Engines are demoted or promoted.
    pub role_change: Arc<Mutex<()>>,
}

impl MigrationService {
    pub(crate) fn server(&self) -> MigrationServer<MigrationService> {
        MigrationServer::new(self.clone())
    }

    /// Adds the request checks that a raft group with both `swarmd` and Engine managers needs, if
    /// Engine managers are allowed.
    pub(crate) fn add_mixed_group_checks(&self, routes: Routes) -> Routes {
        if !self.allow_engine_managers {
            return routes;
        }
        let routes = requests::reject_unknown_fields(routes);
        join_order::delay_certificates(routes, self.store.clone(), self.member.clone())
    }

    async fn unknown_fields(&self) -> Result<Vec<String>, StoreError> {
        let store = self.store.clone();
        blocking(move || {
            let mut unknown = UnknownFields::default();
            OutgoingSnapshot::from_store(&store)?.write(|chunk| {
                unknown.scan("Snapshot", &chunk);
                true // Continue with the next chunk.
            })?;
            Ok(unknown.report())
        })
        .await
    }

    fn nodes_with_role(&self, role: NodeRole) -> Result<Vec<Arc<Node>>, Status> {
        let nodes = self.store.view(|tx| tx.find(By::Role(role)));
        nodes.map_err(store_status)
    }

    /// Fails if this manager could issue no certificate, as the Engines that it replaces can.
    fn require_signer(&self) -> Result<(), Status> {
        let cluster = self.store.view(default_cluster).map_err(store_status)?;
        match cluster.and_then(|cluster| find_key_fault(cluster.root_ca(), &self.security)) {
            Some(fault) => Err(Status::failed_precondition(format!(
                "swarmd cannot sign with the root CA key: {fault}; run `swarmctl migrate --revert` \
                 and `docker swarm ca --rotate`, and migrate again"
            ))),
            None => Ok(()),
        }
    }

    /// Locks out other role changes, or fails if one is in progress.
    fn begin_role_change(&self) -> Result<MutexGuard<'_, ()>, Status> {
        self.role_change.try_lock().map_err(|_| {
            Status::unavailable("an earlier request is still changing the Engines' roles")
        })
    }

    /// Moves workers' sessions off the Engine managers. Fails if any has yet to reach a `swarmd`,
    /// because the demotion could cut that worker off.
    fn move_worker_sessions(&self, engine_ids: &[String]) -> Result<(), Status> {
        let mut unmoved = self.nodes_with_role(NodeRole::Worker)?;
        unmoved.retain(|node| {
            node.description.is_some()
                && node.status().state() != node_status::State::Down
                && !self
                    .dispatcher
                    .move_session_off(&node.id, engine_ids, RECONNECT_GRACE)
        });
        if unmoved.is_empty() {
            return Ok(());
        }
        unmoved.truncate(NAMES_MAX);
        let names: Vec<_> = unmoved.iter().map(|node| node_name(node)).collect();
        Err(Status::unavailable(format!(
            "workers have not connected to a swarmd ({}); check that they can reach its port",
            names.join(", ")
        )))
    }

    /// Removes the Engine managers from the raft group one at a time, then makes them all workers.
    async fn demote(self) -> Result<(), Status> {
        let _guard = self.begin_role_change()?;
        self.require_signer()?;
        let managers = self.nodes_with_role(NodeRole::Manager)?;
        let engines = managers.iter().filter(|node| is_docker_engine(node));
        let engine_ids: Vec<String> = engines.map(|node| node.id.clone()).collect();
        self.move_worker_sessions(&engine_ids)?;

        // Reread the membership before each removal. One round per Engine bounds the loop even if
        // an Engine rejoins.
        let next_engine_member = || {
            let members = self.member.configuration();
            let mut members = members.members();
            members
                .find(|member| engine_ids.contains(&member.node_id))
                .cloned()
        };
        for _ in &engine_ids {
            let Some(member) = next_engine_member() else {
                break;
            };
            self.dispatcher.expect_reconnects(RECONNECT_GRACE);
            if let Err(error) = self.member.remove_member(member.raft_id).await {
                let id = &member.node_id;
                return Err(Status::unavailable(format!(
                    "cannot remove manager {id}: {error}"
                )));
            }

            // Wait until the Engine has stopped its manager. If it is demoted before that, it keeps
            // its raft data.
            let stopped = async {
                while connect_manager(&self.security, &member.addr).await.is_ok() {
                    tokio::time::sleep(STOP_POLL_INTERVAL).await;
                }
            };
            let _ = tokio::time::timeout(STOP_TIMEOUT, stopped).await;
        }

        if let Some(member) = next_engine_member() {
            return Err(Status::aborted(format!(
                "manager {} has rejoined",
                member.node_id
            )));
        }

        // No Engine is a member any more, so change all their roles at once.
        let demote = |tx: &mut Tx| {
            engine_ids
                .iter()
                .try_for_each(|id| set_role(tx, id, NodeRole::Worker))
        };
        self.store.update(demote).await.map_err(store_status)?;
        self.dispatcher.expect_reconnects(RECONNECT_GRACE);
        tracing::info!(
            count = engine_ids.len(),
            "demoted the Docker Engine managers"
        );
        Ok(())
    }

    /// Has the paired Engines replace their keys, with which a copy of an autolocked disk could get a
    /// manager's certificate after the promotion.
    async fn replace_engine_keys(&self) -> Result<(), Status> {
        const IS_REACHABLE: bool = true;
        let managers = self.nodes_with_role(NodeRole::Manager)?;
        let mut replacements = Vec::new();
        for manager in &managers {
            replacements.push(engine_key::replace(&self.store, manager, IS_REACHABLE));
        }
        let outcomes = futures::future::join_all(replacements).await;
        for (manager, outcome) in managers.iter().zip(outcomes) {
            if outcome.map_err(store_status)? != Replacement::Done {
                return Err(Status::unavailable(format!(
                    "the Engine of {} has not replaced its key; check that the host is up and unlocked",
                    node_name(manager)
                )));
            }
        }
        Ok(())
    }

    /// Fails if the store has state that an Engine leader would not honour.
    async fn check_no_obstacles(&self) -> Result<(), Status> {
        let found = read(&self.store, obstacles::list).await;
        match found.map_err(store_status)?.first() {
            Some(obstacle) => Err(obstacles::refusal(obstacle)),
            None => Ok(()),
        }
    }

    /// Returns the volumes that a restored host has yet to show, and that no service mounts.
    async fn unused_volumes(&self) -> Result<Vec<AwaitedVolume>, Status> {
        let volumes = read(&self.store, awaited::list_with_users).await;
        let mut volumes = volumes.map_err(store_status)?;
        volumes.retain(|volume| volume.service.is_empty());
        Ok(volumes)
    }

    /// Ends the wait for volumes that no service mounts. Engines would keep the records, and after a
    /// later migration those would hold up a service that has been deployed in between.
    async fn forget_volumes(&self, volumes: &[AwaitedVolume]) -> Result<(), Status> {
        for volume in volumes {
            self.store
                .update(|tx: &mut Tx| awaited::end(tx, &volume.node_id, &volume.name))
                .await
                .map_err(store_status)?;
        }
        Ok(())
    }

    /// Removes the finished jobs of release commands, which Engines would list and prune like any
    /// other.
    async fn remove_owned_jobs(&self) -> Result<(), Status> {
        let services = read(&self.store, |view| view.find::<Service>(By::All)).await;
        let mut services = services.map_err(store_status)?;
        services.retain(|service| release::is_owned(service));

        // Check each job in the transaction, since a deploy may have restarted it.
        let ids: Vec<String> = services.iter().map(|job| job.id.clone()).collect();
        let removed = update_in_batches(&self.store, ids, "remove a job", |tx, id: &String| {
            let job = tx.get::<Service>(id)?;
            if job.is_some_and(|job| !Workload::of(&job).goal.has_tasks()) {
                tx.delete::<Service>(id)?;
            }
            Ok(())
        });
        removed.await.map(drop).map_err(store_status)
    }

    /// Prepares the cluster for an Engine leader, and promotes the Engines.
    fn promote(&self, tx: &mut Tx) -> ControlResult<()> {
        list_for_engines(tx)?;
        drain_and_promote(tx, self.allow_engine_managers)?;

        // Extend the heartbeat timeout now, not after the commit, because the transaction may
        // commit even if this call is cancelled or fails. If it does not commit, the only effect is
        // that failed nodes are marked down later.
        self.dispatcher.expect_reconnects(RECONNECT_GRACE);
        Ok(())
    }
}

/// Drains each `swarmd` that is a manager or paired, and promotes the Engines of the managers.
fn drain_and_promote(tx: &mut Tx, allow_engine_managers: bool) -> ControlResult<()> {
    for node in tx.find::<Node>(By::All)? {
        let is_manager = node.role() == NodeRole::Manager;
        if is_docker_engine(&node) || !(is_manager || pair::engine_id(&node).is_some()) {
            continue;
        }
        if is_manager
            && let Some(id) = pair::engine_id(&node)
            && let Some(engine) = tx.get::<Node>(id)?
        {
            check_engine_promotion(tx, &engine, allow_engine_managers)?;
            set_role(tx, id, NodeRole::Manager)?;
        }

        // Unless drained, the `swarmd` node would be assigned containers by an Engine leader.
        let mut node = Arc::unwrap_or_clone(node);
        node.spec
            .get_or_insert_default()
            .set_availability(Availability::Drain);
        tx.update(node)?;
    }
    Ok(())
}

/// Sets both the desired and the observed role, which the role manager would do node by node.
fn set_role(tx: &mut Tx, id: &str, role: NodeRole) -> Result<(), StoreError> {
    let mut node = Arc::unwrap_or_clone(tx.get::<Node>(id)?.ok_or(StoreError::NotExist)?);
    // Refresh the Engine's copy of its swarmd's role, which an Engine leader does not update.
    if let Some(id) = pair::swarmd_id(&node)
        && let Some(swarmd) = tx.get::<Node>(id)?
    {
        pair::link(&mut Arc::unwrap_or_clone(swarmd), &mut node);
    }
    node.set_role(role);
    node.spec.get_or_insert_default().set_desired_role(role);
    tx.update(node).map(drop)
}

#[tonic::async_trait]
impl Migration for MigrationService {
    async fn find_unknown_fields(
        &self,
        _request: Request<FindUnknownFieldsRequest>,
    ) -> Result<Response<FindUnknownFieldsResponse>, Status> {
        let fields = self.unknown_fields().await.map_err(store_status)?;
        Ok(Response::new(FindUnknownFieldsResponse { fields }))
    }

    async fn request_leadership(
        &self,
        _request: Request<RequestLeadershipRequest>,
    ) -> Result<Response<RequestLeadershipResponse>, Status> {
        self.require_signer()?;
        self.member.request_leadership();
        Ok(Response::new(RequestLeadershipResponse {}))
    }

    async fn demote_engines(
        &self,
        _request: Request<DemoteEnginesRequest>,
    ) -> Result<Response<DemoteEnginesResponse>, Status> {
        // Spawned so that it completes if the client disconnects.
        let demotion = tokio::spawn(self.clone().demote());
        demotion
            .await
            .map_err(|_| Status::aborted("the demotion was interrupted"))??;
        Ok(Response::new(DemoteEnginesResponse {}))
    }

    async fn list_revert_obstacles(
        &self,
        _request: Request<ListRevertObstaclesRequest>,
    ) -> Result<Response<ListRevertObstaclesResponse>, Status> {
        let found = read(&self.store, obstacles::list).await;
        let obstacles = found.map_err(store_status)?;
        Ok(Response::new(ListRevertObstaclesResponse { obstacles }))
    }

    async fn promote_engines(
        &self,
        _request: Request<PromoteEnginesRequest>,
    ) -> Result<Response<PromoteEnginesResponse>, Status> {
        let _guard = self.begin_role_change()?;
        // An Engine would hold the history in memory. Nothing is dropped if `promote` must refuse.
        if self.allow_engine_managers {
            self.check_no_obstacles().await?;
            self.remove_owned_jobs().await?;
            self.replace_engine_keys().await?;
            retention::erase_all(&self.store)
                .await
                .map_err(store_status)?;
        }

        // A service may have been deployed during the steps above. The waits end only after the
        // promotion, so that a revert which fails leaves the volumes protected.
        let unused_volumes = self.unused_volumes().await?;
        self.check_no_obstacles().await?;
        self.store.update(|tx: &mut Tx| self.promote(tx)).await?;
        self.forget_volumes(&unused_volumes).await?;
        tracing::info!("promoted the paired Docker Engines");
        Ok(Response::new(PromoteEnginesResponse {}))
    }
}

impl LeaderService for MigrationService {
    fn name(&self) -> &'static str {
        "migration"
    }

    fn run(&self, term: Term, ready: Ready, _: &mut SharedScan) -> Serving {
        let service = self.clone();
        Box::pin(async move {
            let managers = term.store.view(|tx| tx.find(By::Role(NodeRole::Manager)))?;
            if find_engine_manager(&managers).is_some()
                && let Some(fields) = term
                    .cancel
                    .run_until_cancelled(service.unknown_fields())
                    .await
            {
                for field in fields? {
                    tracing::warn!(field, "updates will drop a field of a newer Docker Engine");
                }
            }
            ready.loaded();
            term.cancel.cancelled().await;
            Ok(())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::testutil::TestStore;

    #[tokio::test]
    async fn revert_drains_the_swarmd_of_a_demoted_pair_and_leaves_its_engine_a_worker() {
        let worker = |id: &str, version: &str| {
            let mut node = Node {
                id: id.into(),
                ..Node::default()
            };
            let description = node.description.get_or_insert_default();
            description.hostname = id.into();
            description.engine.get_or_insert_default().engine_version = version.into();
            node
        };
        let (mut swarmd, mut engine) = (worker("paired", "swarmd/1"), worker("engine", "28.0"));
        pair::link(&mut swarmd, &mut engine);

        let store = TestStore::new();
        let revert = |tx: &mut Tx| {
            for node in [swarmd, engine, worker("single", "swarmd/1")] {
                tx.create(node)?;
            }
            drain_and_promote(tx, true)
        };
        store.update(revert).await.unwrap();

        for (id, expected) in [
            ("paired", Availability::Drain),
            ("engine", Availability::Active),
            ("single", Availability::Active),
        ] {
            let node = store.view(|view| view.get::<Node>(id)).unwrap().unwrap();
            assert_eq!(node.spec().availability(), expected, "{id}");
            assert_eq!(node.role(), NodeRole::Worker, "{id}");
        }
    }
}
