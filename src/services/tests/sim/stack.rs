//! The requests that stop and start a stack, and those for the secrets, configs and networks of the
//! stack `app`.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use tonic::{Result, Status};

use super::host::task_name;
use super::operator::{Operator, container_mut, request};
use super::{Model, Rule, Simulation, doctor, live_containers};
use crate::api::admin::GetProgressRequest;
use crate::api::admin::orchestration_server::Orchestration as _;
use crate::api::admin::service_progress::Phase;
use crate::api::findings::Severity;
use crate::api::naming::STACK_LABEL;
use crate::api::stack;
use crate::api::types::control_server::Control;
use crate::api::types::{
    Annotations, Config, ConfigReference, ConfigSpec, CreateConfigRequest, CreateNetworkRequest,
    CreateSecretRequest, FileTarget, IpamConfig, IpamOptions, Network, NetworkSpec,
    RemoveConfigRequest, RemoveNetworkRequest, RemoveSecretRequest, Secret, SecretReference,
    SecretSpec, Service, ServiceSpec, UpdateConfigRequest, UpdateSecretRequest, config_reference,
    secret_reference,
};
use crate::services::model::rollout::dependencies::stop_order;
use crate::services::testutil::is_stopped;
use crate::storage::{By, StoreObject};

/// The name of the only secret, which services share. Each service has a config of its own.
const SECRET_NAME: &str = "password";

/// Time after which the operator interrupts a stop, for example because a release command hangs.
const STOP_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Checks that doctor does not miss the tasks of a stopped service.
pub(super) fn check_alarms(sim: &Simulation) {
    for service in Operator(sim).services().iter().filter(|it| is_stopped(it)) {
        for problem in doctor::consult_on_tasks(sim, &service.spec().annotations().name) {
            if problem.finding.severity() > Severity::Note {
                sim.violate(Rule::StaysStopped, problem.finding.message);
            }
        }
    }
}

fn annotations(name: &str) -> Option<Annotations> {
    Some(Annotations {
        name: name.to_owned(),
        labels: [(STACK_LABEL.to_owned(), "app".to_owned())].into(),
        ..Default::default()
    })
}

fn file(name: &str) -> FileTarget {
    FileTarget {
        name: name.to_owned(),
        ..Default::default()
    }
}

impl Operator<'_> {
    pub(super) fn stack(self, name: &str) -> Vec<Service> {
        let services = self.services().into_iter().map(Arc::unwrap_or_clone);
        services
            .filter(|it| stack::name(it.spec()) == Some(name))
            .collect()
    }

    /// Stops a stack with the requests of `swarmctl stack stop`.
    pub(super) async fn stop_stack(self, name: &str) -> Result<()> {
        let (services, deadline) = (self.stack(name), Instant::now() + STOP_TIMEOUT);
        for group in stop_order(&services) {
            for service in &group {
                self.set_stopped(service, true).await?;
            }
            for service in group {
                self.await_stop(service, deadline).await?;
            }
        }
        Ok(())
    }

    pub(super) async fn start_stack(self, name: &str) -> Result<()> {
        for service in self.stack(name) {
            self.set_stopped(&service, false).await?;
        }
        Ok(())
    }

    pub(super) async fn set_stopped(self, service: &Service, stopped: bool) -> Result<()> {
        if is_stopped(service) == stopped {
            return Ok(());
        }
        let name = &service.spec().annotations().name;
        self.update(name, |spec| stack::set_stopped(spec, stopped))
            .await
    }

    /// Waits for the leader's verdict on a stop. If that is success, an operator may copy the
    /// service's files at once, so no container may be left.
    async fn await_stop(self, service: &Service, deadline: Instant) -> Result<()> {
        let explainer = self.0.managers.explainer();
        loop {
            let service_id = service.id.clone();
            let progress = explainer
                .get_progress(request(GetProgressRequest { service_id }))
                .await?;
            match progress.get_ref().phase() {
                Phase::Converged => break,
                Phase::Blocked => return Ok(()),
                _ if Instant::now() < deadline => sleep(POLL_INTERVAL).await,
                _ => return Err(Status::deadline_exceeded(progress.into_inner().obstacle)),
            }
        }
        let Model {
            hosts,
            oracle,
            trace,
            ..
        } = &mut *self.0.model.lock();
        for task in live_containers(hosts).map(|it| &*it.task) {
            let owner = oracle.facts.owner_of(task);
            if owner.is_some_and(|it| it.id == service.id) && !oracle.facts.is_abandoned(task) {
                trace.violate(Rule::StaysStopped, format!("{} runs on", task_name(task)));
            }
        }
        Ok(())
    }

    pub(super) fn find<T: StoreObject>(self, name: &str) -> Result<Arc<T>> {
        let found = self
            .0
            .managers
            .store
            .view(|view| view.find::<T>(By::Name(name.to_owned())));
        let found = found.expect("find the object").pop();
        found.ok_or_else(|| Status::not_found(format!("{name} not found")))
    }

    /// Gives a service's config new data, and the spec that version, as a stack deploy does.
    pub(super) async fn deploy_config(self, service: &mut ServiceSpec, data: &str) -> Result<()> {
        let control = &self.0.managers.control;
        let config_name = format!("{}_config", service.annotations().name);
        let spec = Some(ConfigSpec {
            annotations: annotations(&config_name),
            data: data.into(),
            templating: None,
        });
        if let Ok(old) = self.find::<Config>(&config_name) {
            let update = UpdateConfigRequest {
                config_id: old.id.clone(),
                config_version: old.meta.unwrap_or_default().version,
                spec,
            };
            Control::update_config(control, request(update)).await?;
        } else {
            Control::create_config(control, request(CreateConfigRequest { spec })).await?;
        }
        let config = self.find::<Config>(&config_name)?;
        assert_eq!(config.spec().data, data.as_bytes());
        container_mut(service).configs = vec![ConfigReference {
            config_id: config.id.clone(),
            config_name,
            target: Some(config_reference::Target::File(file("config"))),
        }];
        Ok(())
    }

    /// Like [`Operator::deploy_config`], for the secret.
    pub(super) async fn deploy_secret(self, service: &mut ServiceSpec, data: &str) -> Result<()> {
        let control = &self.0.managers.control;
        let spec = Some(SecretSpec {
            annotations: annotations(SECRET_NAME),
            data: data.into(),
            ..Default::default()
        });
        if let Ok(old) = self.find::<Secret>(SECRET_NAME) {
            let update = UpdateSecretRequest {
                secret_id: old.id.clone(),
                secret_version: old.meta.unwrap_or_default().version,
                spec,
            };
            Control::update_secret(control, request(update)).await?;
        } else {
            Control::create_secret(control, request(CreateSecretRequest { spec })).await?;
        }
        let secret = self.find::<Secret>(SECRET_NAME)?;
        assert_eq!(secret.spec().data, data.as_bytes());
        container_mut(service).secrets = vec![SecretReference {
            secret_id: secret.id.clone(),
            secret_name: SECRET_NAME.to_owned(),
            target: Some(secret_reference::Target::File(file("secret"))),
        }];
        Ok(())
    }

    pub(super) async fn create_network(self, name: &str, subnet: Option<&str>) -> Result<()> {
        let ipam = subnet.map(|subnet| IpamOptions {
            configs: vec![IpamConfig {
                subnet: subnet.to_owned(),
                ..Default::default()
            }],
            driver: None,
        });
        let spec = Some(NetworkSpec {
            annotations: annotations(name),
            ipam,
            ..Default::default()
        });
        let request = request(CreateNetworkRequest { spec });
        Control::create_network(&self.0.managers.control, request)
            .await
            .map(drop)
    }

    /// Removes the secret, config or network with this name.
    pub(super) async fn discard(self, name: &str) -> Result<()> {
        let control = &self.0.managers.control;
        if let Ok(secret) = self.find::<Secret>(name) {
            let secret_id = secret.id.clone();
            Control::remove_secret(control, request(RemoveSecretRequest { secret_id })).await?;
        } else if let Ok(config) = self.find::<Config>(name) {
            let config_id = config.id.clone();
            Control::remove_config(control, request(RemoveConfigRequest { config_id })).await?;
        } else {
            let removal = RemoveNetworkRequest {
                network_id: self.find::<Network>(name)?.id.clone(),
                name: String::new(),
            };
            Control::remove_network(control, request(removal)).await?;
        }
        Ok(())
    }
}
