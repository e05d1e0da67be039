//! The requests for the secrets, configs and networks of the stack `app`.

use std::sync::Arc;

use tonic::{Result, Status};

use super::operator::{Operator, container_mut, request};
use crate::api::naming::STACK_LABEL;
use crate::api::types::control_server::Control;
use crate::api::types::{
    Annotations, Config, ConfigReference, ConfigSpec, CreateConfigRequest, CreateNetworkRequest,
    CreateSecretRequest, FileTarget, IpamConfig, IpamOptions, Network, NetworkSpec,
    RemoveConfigRequest, RemoveNetworkRequest, RemoveSecretRequest, Secret, SecretReference,
    SecretSpec, ServiceSpec, UpdateConfigRequest, UpdateSecretRequest, config_reference,
    secret_reference,
};
use crate::storage::{By, StoreObject};

/// The name of the only secret, which services share. Each service has a config of its own.
const SECRET_NAME: &str = "password";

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
