//! The services that the benchmarks deploy: bare replicated ones, and realistic stacks.

use std::time::Duration;

use anyhow::Context as _;

use crate::requests::{Control, named};
use crate::timing::retry;
use swarm_manager::api::ids::new_id;
use swarm_manager::api::naming::STACK_LABEL;
use swarm_manager::api::time;
use swarm_manager::api::types::service_spec::Mode;
use swarm_manager::api::types::task_spec::Runtime;
use swarm_manager::api::types::*;

/// The replica count of each service in a [`Stack`].
pub const STACK_REPLICAS: [u64; 10] = [2, 3, 1, 1, 2, 4, 1, 3, 2, 6];
const SECRETS_PER_STACK: usize = 2;
/// Time to keep retrying after a version conflict, or while a network is still in use.
const CONFLICT_TIMEOUT: Duration = Duration::from_secs(120);

/// Returns a uniquely named service whose updates replace all tasks at once.
pub fn service_spec(
    replicas: u64,
    container: ContainerSpec,
    network_id: Option<&str>,
) -> ServiceSpec {
    let attachment = network_id.map(|id| NetworkAttachmentConfig {
        target: id.to_owned(),
        ..Default::default()
    });
    ServiceSpec {
        annotations: named(new_id()),
        task: Some(Shared::new(TaskSpec {
            runtime: Some(Runtime::Container(container)),
            networks: attachment.into_iter().collect(),
            ..Default::default()
        })),
        mode: Some(Mode::Replicated(ReplicatedService { replicas })),
        update: Some(UpdateConfig {
            // The default monitor period would add seconds of idle time to every update.
            monitor: Some(time::from_std(Duration::from_millis(1))),
            ..Default::default()
        }),
        ..Default::default()
    }
}

pub fn bare_container() -> ContainerSpec {
    ContainerSpec {
        image: "sim".to_owned(),
        ..Default::default()
    }
}

/// Creates a service and returns its ID.
pub async fn create_service(control: &Control, spec: ServiceSpec) -> anyhow::Result<String> {
    let request = CreateServiceRequest { spec: Some(spec) };
    let response = control.clone().create_service(request).await;
    let response = response.context("cannot create a service")?;
    Ok(response.into_inner().service.unwrap_or_default().id)
}

pub async fn get_service(control: &Control, id: &str) -> anyhow::Result<Service> {
    let request = GetServiceRequest {
        service_id: id.to_owned(),
        ..Default::default()
    };
    let response = control.clone().get_service(request).await?;
    Ok(response.into_inner().service.unwrap_or_default())
}

/// Changes a service's spec, retrying if the manager updates the service concurrently.
pub async fn update_service(
    control: &Control,
    id: &str,
    change: impl Fn(&mut ServiceSpec),
) -> anyhow::Result<()> {
    retry(CONFLICT_TIMEOUT, async || {
        let mut service = get_service(control, id).await?;
        change(service.spec.get_or_insert_default());
        let request = UpdateServiceRequest {
            service_version: service.meta().version,
            service_id: service.id,
            spec: service.spec,
            ..Default::default()
        };
        control.clone().update_service(request).await?;
        Ok(())
    })
    .await
}

pub async fn remove_service(control: &Control, service_id: String) -> anyhow::Result<()> {
    let request = RemoveServiceRequest { service_id };
    control.clone().remove_service(request).await?;
    Ok(())
}

/// Returns a uniquely named overlay network. Without a subnet, the manager chooses a /24.
pub fn overlay_spec(subnet: Option<&str>) -> NetworkSpec {
    NetworkSpec {
        annotations: named(new_id()),
        ipam: subnet.map(|subnet| IpamOptions {
            configs: vec![IpamConfig {
                subnet: subnet.to_owned(),
                ..Default::default()
            }],
            ..Default::default()
        }),
        ..Default::default()
    }
}

/// Creates a network and returns its ID.
pub async fn create_network(control: &Control, spec: NetworkSpec) -> anyhow::Result<String> {
    let request = CreateNetworkRequest { spec: Some(spec) };
    let response = control.clone().create_network(request).await;
    let response = response.context("cannot create a network")?;
    Ok(response.into_inner().network.unwrap_or_default().id)
}

/// Removes a network, waiting until no task uses it.
async fn remove_network(control: &Control, network_id: String) -> anyhow::Result<()> {
    let request = RemoveNetworkRequest {
        network_id,
        ..Default::default()
    };
    retry(CONFLICT_TIMEOUT, async || {
        Ok(control.clone().remove_network(request.clone()).await?)
    })
    .await?;
    Ok(())
}

/// Replaces the ingress network with a /16. The default /24 is too small, because every node and
/// every task with a published port takes an address.
pub async fn enlarge_ingress(control: &Control) -> anyhow::Result<()> {
    // A new cluster answers before its leader has created the network.
    let ingress = retry(CONFLICT_TIMEOUT, async || {
        let request = ListNetworksRequest::default();
        let response = control.clone().list_networks(request).await?;
        let mut networks = response.into_inner().networks.into_iter();
        let ingress = networks.find(|network| network.spec().ingress);
        ingress.context("the cluster has no ingress network")
    });
    remove_network(control, ingress.await?.id).await?;

    let spec = NetworkSpec {
        ingress: true,
        ..overlay_spec(Some("10.255.0.0/16"))
    };
    create_network(control, spec).await.map(drop)
}

/// A typical application: ten small services that share an overlay network and two secrets. The
/// first service publishes a port.
pub struct Stack {
    pub service_ids: Vec<String>,
    network_id: String,
    secrets: Vec<SecretReference>,
}

impl Stack {
    /// Creates the objects one at a time, as `docker stack deploy` does.
    pub async fn deploy(control: &Control) -> anyhow::Result<Stack> {
        let network_id = create_network(control, overlay_spec(None)).await?;
        let mut secrets = Vec::new();
        for _ in 0..SECRETS_PER_STACK {
            secrets.push(create_secret(control, named(new_id())).await?);
        }

        let container = ContainerSpec {
            image: format!(
                "registry.example.com/team/app:1.2.3@sha256:{}",
                "5a".repeat(32)
            ),
            env: (0..6)
                .map(|number| format!("SETTING_{number}={}", new_id()))
                .collect(),
            secrets: secrets.clone(),
            ..Default::default()
        };
        let mut service_ids = Vec::new();
        for replicas in STACK_REPLICAS {
            let mut spec = service_spec(replicas, container.clone(), Some(&network_id));
            if service_ids.is_empty() {
                let port = PortConfig {
                    target_port: 80,
                    ..Default::default()
                };
                spec.endpoint.get_or_insert_default().ports.push(port);
            }
            service_ids.push(create_service(control, spec).await?);
        }

        Ok(Stack {
            service_ids,
            network_id,
            secrets,
        })
    }

    /// Creates a smaller stack, like the preview of a branch: a web server with a published port,
    /// and a database. Its objects carry the label of a new, unique stack.
    pub async fn deploy_preview(control: &Control, has_volume: bool) -> anyhow::Result<Stack> {
        let stack = new_id();
        let in_stack = |name: &str| {
            Some(Annotations {
                name: format!("{stack}_{name}"),
                labels: [(STACK_LABEL.to_owned(), stack.clone())].into(),
                ..Default::default()
            })
        };
        let network = NetworkSpec {
            annotations: in_stack("default"),
            ..overlay_spec(None)
        };
        let network_id = create_network(control, network).await?;
        let secrets = vec![create_secret(control, in_stack("password")).await?];
        let mut container = ContainerSpec {
            image: format!("registry.example.com/team/app:{stack}"),
            secrets: secrets.clone(),
            ..Default::default()
        };

        let mut web = service_spec(1, container.clone(), Some(&network_id));
        web.annotations = in_stack("web");
        let port = PortConfig {
            target_port: 80,
            ..Default::default()
        };
        web.endpoint.get_or_insert_default().ports.push(port);

        if has_volume {
            container.mounts.push(Mount {
                r#type: mount::Type::Volume as i32,
                source: format!("{stack}_data"),
                target: "/data".to_owned(),
                ..Default::default()
            });
        }
        let mut db = service_spec(1, container, Some(&network_id));
        db.annotations = in_stack("db");

        let service_ids = vec![
            create_service(control, web).await?,
            create_service(control, db).await?,
        ];
        Ok(Stack {
            service_ids,
            network_id,
            secrets,
        })
    }

    pub async fn remove(self, control: &Control) -> anyhow::Result<()> {
        for service_id in self.service_ids {
            remove_service(control, service_id).await?;
        }
        for SecretReference { secret_id, .. } in self.secrets {
            let request = RemoveSecretRequest { secret_id };
            control.clone().remove_secret(request).await?;
        }
        remove_network(control, self.network_id).await
    }
}

/// Creates a 1 KiB secret and returns a reference that mounts it.
async fn create_secret(
    control: &Control,
    annotations: Option<Annotations>,
) -> anyhow::Result<SecretReference> {
    let name = annotations.clone().unwrap_or_default().name;
    let spec = Some(SecretSpec {
        annotations,
        data: rand::random_iter().take(1024).collect(),
        ..Default::default()
    });
    let request = CreateSecretRequest { spec };
    let response = control.clone().create_secret(request).await?;

    Ok(SecretReference {
        secret_id: response.into_inner().secret.unwrap_or_default().id,
        secret_name: name.clone(),
        target: Some(secret_reference::Target::File(FileTarget {
            name,
            uid: "0".to_owned(),
            gid: "0".to_owned(),
            mode: 0o444,
        })),
    })
}
