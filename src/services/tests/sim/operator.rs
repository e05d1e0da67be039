//! The requests that an operator sends to the Control service.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use tonic::{Request, Result, Status};

use super::managers::MANAGER_ID;
use super::oracle::{Consent, Restore};
use super::{Model, REACTION_TIME, Rule, Simulation};
use crate::api::admin::history_server::History;
use crate::api::admin::nodes_server::Nodes;
use crate::api::admin::orchestration_server::Orchestration;
use crate::api::admin::{
    Actor, HistoryPoint, RebalanceRequest, ReleaseVolumeRequest, RestoreHistoryRequest,
    RestoreNodeRequest, TransferVolumesRequest,
};
use crate::api::release::is_owned;
use crate::api::time;
use crate::api::types::container_spec::PullOptions;
use crate::api::types::control_server::Control;
use crate::api::types::node_spec::Availability;
use crate::api::types::node_status::State;
use crate::api::types::service_spec::Mode;
use crate::api::types::task_spec::Runtime;
use crate::api::types::update_service_request::Rollback;
use crate::api::types::{
    Cluster, ClusterSpec, ContainerSpec, CreateServiceRequest, Node, NodeRole, NodeSpec,
    RemoveNodeRequest, RemoveServiceRequest, RemoveTaskRequest, Service, ServiceSpec,
    UpdateNodeRequest, UpdateServiceRequest,
};
use crate::storage::{StoreError, Tx};

/// Number of attempts at an update, which fails if the leader changes the object at the same time.
const ATTEMPTS: usize = 5;

/// Time for which an image updater consults the registry between its read and its update.
const LOOKUP_TIME: Duration = Duration::from_secs(2);

pub(super) fn request<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.extensions_mut().insert(Actor {
        node_id: MANAGER_ID.to_owned(),
        ..Default::default()
    });
    request
}

pub(super) fn container_mut(spec: &mut ServiceSpec) -> &mut ContainerSpec {
    match &mut spec.task.get_or_insert_default().runtime {
        Some(Runtime::Container(container)) => container,
        other => panic!("not a container: {other:?}"),
    }
}

/// A client of a simulated cluster.
#[derive(Clone, Copy)]
pub(super) struct Operator<'a>(pub &'a Simulation);

impl Operator<'_> {
    pub(super) fn service(self, name: &str) -> Result<Arc<Service>> {
        let service = self.0.model.lock().oracle.facts.services.get(name).cloned();
        service.ok_or_else(|| Status::not_found(format!("service {name} not found")))
    }

    /// Returns the services that a client can list.
    pub(super) fn services(self) -> Vec<Arc<Service>> {
        self.0
            .model
            .lock()
            .oracle
            .facts
            .services
            .values()
            .filter(|service| !is_owned(service))
            .cloned()
            .collect()
    }

    pub(super) fn node(self, id: &str) -> Result<Arc<Node>> {
        let node = self.0.model.lock().oracle.facts.nodes.get(id).cloned();
        node.ok_or_else(|| Status::not_found(format!("node {id} not found")))
    }

    pub(super) async fn retry(self, attempt: impl AsyncFn() -> Result<()>) -> Result<()> {
        for _ in 1..ATTEMPTS {
            match attempt().await {
                Err(status) if status.message().contains("out of sequence") => {}
                result => return result,
            }
            let commit_time = *self.0.managers.commit_time.borrow();
            tokio::time::sleep(commit_time).await;
        }
        attempt().await
    }

    pub(super) async fn create(self, spec: ServiceSpec) -> Result<()> {
        let request = request(CreateServiceRequest { spec: Some(spec) });
        Control::create_service(&self.0.managers.control, request)
            .await
            .map(drop)
    }

    pub(super) async fn update(self, name: &str, change: impl Fn(&mut ServiceSpec)) -> Result<()> {
        self.update_service(name, Rollback::None, &change).await
    }

    pub(super) async fn force_update(self, name: &str) -> Result<()> {
        self.update(name, |spec| {
            spec.task.get_or_insert_default().force_update += 1
        })
        .await
    }

    /// Stores a new registry credential, as `docker service update --with-registry-auth` does.
    pub(super) async fn renew_credential(self, name: &str) -> Result<()> {
        let registry_auth = format!("token-{}", self.0.managers.store.applied());
        let options = PullOptions { registry_auth };
        self.update(name, |spec| {
            container_mut(spec).pull_options = Some(options.clone())
        })
        .await
    }

    /// Sets the image as an image updater does: with the version that it read some time before.
    pub(super) async fn auto_update(self, name: &str, image: Option<&str>) -> Result<()> {
        let service = self.service(name)?;
        tokio::time::sleep(LOOKUP_TIME).await;
        let mut spec = service.spec().clone();
        if let Some(image) = image {
            container_mut(&mut spec).image = image.to_owned();
        }
        self.send_update(&service, spec, Rollback::None).await
    }

    /// Sends a spec that was read before another client's update, which must be refused.
    pub(super) async fn overwrite(self, name: &str) -> Result<()> {
        let service = self.service(name)?;
        self.force_update(name).await?;
        self.send_update(&service, service.spec().clone(), Rollback::None)
            .await?;
        self.0.violate(
            Rule::KeepsRequests,
            format!("an update of {name} was overwritten"),
        );
        Ok(())
    }

    /// Sends requests that would leave a service or a node in a state that nothing can handle.
    pub(super) async fn misuse(self, name: &str) -> Result<()> {
        let expect_refusal = |what: &str, answer: Result<()>| {
            if answer.is_ok() {
                self.0
                    .violate(Rule::KeepsRequests, format!("{what} was accepted"));
            }
        };

        let service = self.service(name)?;
        expect_refusal("a name in use", self.create(service.spec().clone()).await);

        let change_mode = |spec: &mut ServiceSpec| {
            spec.mode = Some(match spec.mode {
                Some(Mode::Global(_)) => Mode::Replicated(Default::default()),
                _ => Mode::Global(Default::default()),
            });
        };
        expect_refusal("another mode", self.update(name, change_mode).await);

        if !service.spec().task().container().secrets.is_empty() {
            let mut spec = service.spec().clone();
            container_mut(&mut spec).secrets[0].secret_id = "missing".to_owned();
            expect_refusal(
                "a missing secret",
                self.send_update(&service, spec, Rollback::None).await,
            );
        }

        // Try the removal only if the node is certain to stay ready during the request.
        let node = self.node("n1")?;
        let has_session = self.0.model.lock().host("n1").has_session();
        if has_session
            && node.status().state() == State::Ready
            && self.0.managers.elected_at.elapsed() > REACTION_TIME
        {
            let removal = request(RemoveNodeRequest {
                node_id: node.id.clone(),
                force: false,
            });
            let answer = Control::remove_node(&self.0.managers.control, removal).await;
            expect_refusal("the removal of a ready node", answer.map(drop));
        }
        Ok(())
    }

    /// Sends a spec with the version of `read`.
    async fn send_update(
        self,
        read: &Service,
        spec: ServiceSpec,
        rollback: Rollback,
    ) -> Result<()> {
        let request = request(UpdateServiceRequest {
            service_id: read.id.clone(),
            service_version: read.meta().version,
            spec: Some(spec.clone()),
            rollback: rollback as i32,
        });
        let response = Control::update_service(&self.0.managers.control, request).await?;
        let stored = response.into_inner().service.unwrap_or_default();
        if rollback == Rollback::None && *stored.spec() != spec {
            self.0.violate(
                Rule::KeepsRequests,
                format!("{spec:?} became {:?}", stored.spec()),
            );
        }
        Ok(())
    }

    pub(super) async fn roll_back(self, name: &str) -> Result<()> {
        self.update_service(name, Rollback::Previous, &|_| {}).await
    }

    async fn update_service(
        self,
        name: &str,
        rollback: Rollback,
        change: &dyn Fn(&mut ServiceSpec),
    ) -> Result<()> {
        let attempt = async || -> Result<()> {
            let service = self.service(name)?;
            let mut spec = service.spec().clone();
            change(&mut spec);
            self.send_update(&service, spec, rollback).await
        };
        self.retry(attempt).await
    }

    pub(super) async fn remove(self, name: &str) -> Result<()> {
        let service_id = self.service(name)?.id.clone();
        let request = request(RemoveServiceRequest { service_id });
        Control::remove_service(&self.0.managers.control, request)
            .await
            .map(drop)
    }

    pub(super) async fn remove_task(self, task_id: String) -> Result<()> {
        self.0
            .model
            .lock()
            .oracle
            .facts
            .deleted_tasks
            .insert(task_id.clone());
        let request = request(RemoveTaskRequest { task_id });
        Control::remove_task(&self.0.managers.control, request)
            .await
            .map(drop)
    }

    pub(super) async fn rebalance(self) -> Result<()> {
        let request = request(RebalanceRequest {
            parallelism_max: 2,
            ..Default::default()
        });
        self.0.model.lock().oracle.facts.last_rebalance = self.0.managers.store.applied();
        Orchestration::rebalance(&self.0.managers.explainer(), request)
            .await
            .map(drop)
    }

    /// Restores the state of some time `ago`, or else undoes a removal.
    pub(super) async fn restore(
        self,
        mut what: RestoreHistoryRequest,
        ago: Option<Duration>,
    ) -> Result<()> {
        what.at = ago.map(|ago| HistoryPoint {
            index: 0,
            time: Some(time::from_system(time::system_now() - ago)),
        });

        let (before, at) = (
            self.0.managers.store.applied(),
            ago.map(|ago| Instant::now() - ago),
        );
        let answer =
            History::restore_history(&self.0.managers.control, request(what.clone())).await;
        let answer = answer.map(|response| response.into_inner().obstacles.pop());

        let Model { oracle, trace, .. } = &mut *self.0.model.lock();
        let restore = Restore {
            request: what,
            before,
            at,
            was_refused: !matches!(answer, Ok(None)),
        };
        // A restore that loses its leader may be done in part.
        if self.0.managers.has_leader() {
            restore.judge(&oracle.facts, trace);
        }
        if restore.request.prune {
            oracle.facts.last_pruning = oracle.facts.now;
        }

        match answer? {
            Some(obstacle) => Err(Status::failed_precondition(obstacle)),
            None => Ok(()),
        }
    }

    /// Sets the role that constraints see. The simulation has no raft group for a manager to join.
    pub(super) async fn set_role(self, id: &str, role: NodeRole) -> Result<()> {
        let set = |tx: &mut Tx| -> Result<(), StoreError> {
            if let Some(node) = tx.get::<Node>(id)? {
                let mut node = Node::clone(&node);
                node.set_role(role);
                tx.update(node)?;
            }
            Ok(())
        };
        let written = self.0.managers.store.update(set).await;
        written.map_err(|error| Status::unavailable(error.to_string()))
    }

    /// Updates a node as `docker node update` does.
    pub(super) async fn update_node(self, id: &str, change: impl Fn(&mut NodeSpec)) -> Result<()> {
        let attempt = async || -> Result<()> {
            let node = self.node(id)?;
            let mut spec = node.spec().clone();
            change(&mut spec);
            if spec.availability() == Availability::Drain {
                let begins = node.spec().availability() != Availability::Drain;
                let preparing = &mut self.0.model.lock().oracle.facts.preparing_drains;
                if begins || spec == *node.spec() {
                    preparing.remove(id);
                }
            }
            let request = request(UpdateNodeRequest {
                node_id: id.to_owned(),
                node_version: node.meta.unwrap_or_default().version,
                spec: Some(spec),
            });
            Control::update_node(&self.0.managers.control, request)
                .await
                .map(drop)
        };
        self.retry(attempt).await
    }

    pub(super) async fn remove_node(self, id: &str) -> Result<()> {
        self.0.model.lock().oracle.facts.preparing_drains.remove(id);
        let request = request(RemoveNodeRequest {
            node_id: id.to_owned(),
            force: true,
        });
        Control::remove_node(&self.0.managers.control, request).await?;
        self.0.model.lock().give_up_node(id, None);
        Ok(())
    }

    pub(super) async fn restore_node(self, id: &str) -> Result<()> {
        let request = request(RestoreNodeRequest {
            node_id: id.to_owned(),
        });
        Nodes::restore_node(&self.0.managers.control, request)
            .await
            .map(drop)
    }

    /// Gives the volumes of `old` to `new`, and removes `old`.
    pub(super) async fn replace_node(self, old: &str, new: &str) -> Result<()> {
        let request = request(TransferVolumesRequest {
            from_node_id: old.to_owned(),
            to_node_id: new.to_owned(),
        });
        Nodes::transfer_volumes(&self.0.managers.control, request).await?;
        self.0.model.lock().oracle.consent(Consent::Replace {
            old: old.to_owned(),
            new: new.to_owned(),
        });
        if self.node(old).is_ok() {
            self.remove_node(old).await?;
        }
        Ok(())
    }

    pub(super) async fn release(self, volume: &str, node_id: Option<&str>) -> Result<()> {
        let request = request(ReleaseVolumeRequest {
            name: volume.to_owned(),
            node_id: node_id.unwrap_or_default().to_owned(),
        });
        let response = Nodes::release_volume(&self.0.managers.control, request).await?;
        if !response.get_ref().skipped_node_ids.is_empty() {
            self.0
                .model
                .lock()
                .disks
                .abandoned
                .insert(volume.to_owned());
        }
        if let Some(node_id) = node_id {
            self.0.model.lock().give_up_node(node_id, Some(volume));
        }
        self.0.model.lock().oracle.consent(Consent::Release {
            volume: volume.to_owned(),
            node_id: node_id.map(str::to_owned),
        });
        Ok(())
    }

    /// Changes the cluster's settings in the store, since the managers have no CA to validate.
    pub(super) async fn configure_cluster(self, change: impl FnOnce(&mut ClusterSpec) + Send) {
        let id = &self.0.managers.cluster_id;
        let updated = self.0.managers.store.update(|tx: &mut Tx| {
            let mut cluster = Arc::unwrap_or_clone(tx.get::<Cluster>(id)?.unwrap_or_default());
            change(cluster.spec.get_or_insert_default());
            tx.update(cluster)
        });
        updated.await.expect("update the cluster");
    }
}
