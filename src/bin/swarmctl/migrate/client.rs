//! The connection to this host's manager: `swarmd` if its control socket is open, else the Engine.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use swarm_manager::api::admin::admin_client::AdminClient;
use swarm_manager::api::admin::migration_client::MigrationClient;
use swarm_manager::api::admin::nodes_client::NodesClient;
use swarm_manager::api::admin::registries_client::RegistriesClient;
use swarm_manager::api::admin::{
    DemoteEnginesRequest, FindUnknownFieldsRequest, ListLocalVolumesRequest, ListLoginsRequest,
    ListRemovedNodesRequest, ListRevertObstaclesRequest, PromoteEnginesRequest,
    RequestLeadershipRequest, RevertObstacle, StatusRequest,
};
use swarm_manager::api::labels::AFFINITY_LABEL;
use swarm_manager::api::naming::short_task_name;
use swarm_manager::api::naming::{is_desired_manager, node_name};
use swarm_manager::api::task::{has_stopped, is_job, is_placed, is_runnable};
use swarm_manager::api::types::control_client::ControlClient;
use swarm_manager::api::types::node_spec::Availability;
use swarm_manager::api::types::{
    Cluster, ListClustersRequest, ListNetworksRequest, ListNodesRequest, ListSecretsRequest,
    ListServicesRequest, ListTasksRequest, ListVolumesRequest, Node, NodeRole, RemoveNodeRequest,
    Service, ServiceSpec, UpdateClusterRequest, UpdateNodeRequest, UpdateServiceRequest,
};
use swarm_manager::api::unknown::UnknownFields;
use swarm_manager::cli::connect::{control_socket, engine_control_socket};
use swarm_manager::docker_api::engine_config::{EngineConfig, flag_values};
use swarm_manager::services::model::volumes::class::DataUse;
use swarm_manager::services::model::volumes::spec::{Policy, is_stateful, names_node};
use swarm_manager::services::model::volumes::{claims, shares};
use tonic::transport::Channel;
use tonic::{Code, Request};

use super::checks::{Inventory, mounts_socket};
use super::drivers::DriverUse;
use super::host::pairing_obstacle;
use super::plan::{PIN_LABEL, SocketUsers};
use super::steps::{Direction, State, Step};
use crate::context::RESPONSE_BYTES_MAX;
use crate::resolve::service_filter;

/// Any list response of the Control API, with its objects still encoded.
#[derive(prost::Message)]
struct EncodedList {
    #[prost(bytes = "vec", repeated, tag = "1")]
    objects: Vec<Vec<u8>>,
}

pub struct Client {
    channel: Channel,
    is_swarmd: bool,
    engine_socket: PathBuf,
}

impl Client {
    pub async fn connect(swarmd_socket: &Path, engine_socket: &Path) -> anyhow::Result<Client> {
        if let Ok(channel) = control_socket(swarmd_socket).await {
            return Ok(Client {
                channel,
                is_swarmd: true,
                engine_socket: engine_socket.to_owned(),
            });
        }
        Client::connect_engine(engine_socket)
            .await
            .with_context(|| {
                format!(
                    "cannot reach swarmd at {} or a Docker Engine manager; run this as root on a \
                 manager",
                    swarmd_socket.display()
                )
            })
    }

    pub async fn connect_engine(engine_socket: &Path) -> anyhow::Result<Client> {
        Ok(Client {
            channel: engine_control_socket(engine_socket).await?,
            is_swarmd: false,
            engine_socket: engine_socket.to_owned(),
        })
    }

    pub fn channel(&self) -> Channel {
        self.channel.clone()
    }

    pub fn admin(&self) -> AdminClient<Channel> {
        AdminClient::new(self.channel.clone())
    }

    fn control(&self) -> ControlClient<Channel> {
        ControlClient::new(self.channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX)
    }

    fn migration(&self) -> anyhow::Result<MigrationClient<Channel>> {
        ensure!(self.is_swarmd, "no swarmd manager is running on this host");
        Ok(MigrationClient::new(self.channel.clone()))
    }

    pub async fn state(&self) -> anyhow::Result<State> {
        let request = ListNodesRequest::default();
        let mut nodes = self.control().list_nodes(request).await?.into_inner().nodes;
        nodes.sort_by_cached_key(node_name);
        let local_status = if self.is_swarmd {
            Some(self.admin().status(StatusRequest {}).await?.into_inner())
        } else {
            None
        };
        Ok(State {
            nodes,
            local_status,
        })
    }

    pub async fn cluster(&self) -> anyhow::Result<Cluster> {
        let request = ListClustersRequest::default();
        let mut response = self.control().list_clusters(request).await?.into_inner();
        Ok(response.clusters.pop().unwrap_or_default())
    }

    pub async fn socket_users(&self) -> anyhow::Result<SocketUsers> {
        let mut control = self.control();
        let request = ListServicesRequest::default();
        let mut services = control.list_services(request).await?.into_inner().services;
        // A job ends by itself, and an update would run it again.
        services.retain(|service| mounts_socket(service) && !is_job(service));
        if services.is_empty() {
            return Ok(SocketUsers::default());
        }

        let ids = services.iter().map(|service| service.id.clone());
        let request = ListTasksRequest {
            filters: Some(service_filter(ids)),
        };
        let tasks = control.list_tasks(request).await?.into_inner().tasks;

        let cluster = self.cluster().await?;
        let unpinned = services.iter().filter(|service| {
            let policy = Policy::new(service.spec(), &cluster, /* shared_paths */ Vec::new());
            is_stateful(service, &policy) && !names_node(service.spec().task())
        });
        Ok(SocketUsers {
            unpinned_ids: unpinned.map(|service| service.id.clone()).collect(),
            services,
            tasks,
        })
    }

    /// Starts a rolling update that replaces all tasks of a service. With `pin`, the service is
    /// constrained to the node with that ID until [`Client::unpin`].
    pub async fn force_update(&self, service: &Service, pin: Option<&str>) -> anyhow::Result<()> {
        let mut spec = service.spec().clone();
        let task = spec.task.get_or_insert_default();
        task.force_update = task.force_update.wrapping_add(1);
        if let Some(node_id) = pin {
            let constraints = &mut task.placement.get_or_insert_default().constraints;
            constraints.push(format!("node.id=={node_id}"));
            let labels = &mut spec.annotations.get_or_insert_default().labels;
            labels.insert(PIN_LABEL.to_owned(), node_id.to_owned());
        }
        self.update_service(service, spec).await
    }

    pub async fn unpin(&self, service: &Service) -> anyhow::Result<()> {
        let mut spec = service.spec().clone();
        let labels = &mut spec.annotations.get_or_insert_default().labels;
        let pin = format!("node.id=={}", labels.remove(PIN_LABEL).unwrap_or_default());
        let placement = spec
            .task
            .get_or_insert_default()
            .placement
            .get_or_insert_default();
        placement
            .constraints
            .retain(|constraint| *constraint != pin);
        self.update_service(service, spec).await
    }

    async fn update_service(&self, service: &Service, spec: ServiceSpec) -> anyhow::Result<()> {
        let request = UpdateServiceRequest {
            service_id: service.id.clone(),
            service_version: service.meta().version,
            spec: Some(spec),
            ..Default::default()
        };
        self.control().update_service(request).await?;
        Ok(())
    }

    /// Sets the cluster's volume affinity. An Engine leader stores the label without acting on it.
    pub async fn set_affinity(&self, affinity: &str) -> anyhow::Result<()> {
        let cluster = self.cluster().await?;
        let mut spec = cluster.spec().clone();
        let labels = &mut spec.annotations.get_or_insert_default().labels;
        labels.insert(AFFINITY_LABEL.to_owned(), affinity.to_owned());
        let request = UpdateClusterRequest {
            cluster_version: cluster.meta().version,
            cluster_id: cluster.id,
            spec: Some(spec),
            rotation: Some(Default::default()),
        };
        self.control().update_cluster(request).await?;
        Ok(())
    }

    /// Removes a node, even if it is not marked as down. The leader refuses that for a raft member.
    pub async fn remove_node(&self, id: &str) -> anyhow::Result<()> {
        let request = RemoveNodeRequest {
            node_id: id.to_owned(),
            force: true,
        };
        self.control().remove_node(request).await?;
        Ok(())
    }

    pub async fn inventory(&self, direction: Direction) -> anyhow::Result<Inventory> {
        let mut control = self.control();
        let services = control
            .list_services(ListServicesRequest::default())
            .await?;
        let networks = control
            .list_networks(ListNetworksRequest::default())
            .await?;
        let secrets = control.list_secrets(ListSecretsRequest::default()).await?;
        let volumes = match control.list_volumes(ListVolumesRequest::default()).await {
            // Engines before version 23 have no CSI volumes.
            Err(status) if status.code() == Code::Unimplemented => Vec::new(),
            response => response?.into_inner().volumes,
        };

        let mut inventory = Inventory {
            cluster: self.cluster().await?,
            services: services.into_inner().services,
            networks: networks.into_inner().networks,
            driver_uses: DriverUse::list(&volumes, &secrets.into_inner().secrets),
            volumes,
            tcp_listeners: self.tcp_listeners().await?,
            ..Inventory::default()
        };

        for service in &inventory.services {
            let paths = shares::find(service.spec(), shares::THIS_HOST).await;
            inventory.shared_paths.insert(service.id.clone(), paths);
        }

        match direction {
            Direction::ToSwarmd => {
                inventory.located = self.located_services(&inventory).await?;
                inventory.crowded = self.crowded_tasks(&inventory).await?;
                inventory.unknown_fields = self.unknown_fields().await?;
                if !self.is_swarmd {
                    inventory.pairing_obstacle = pairing_obstacle().await;
                }
            }
            Direction::ToEngines => {
                inventory.removed_nodes = self.removed_nodes().await?;
                inventory.logins = self.logins().await?;
                inventory.revert_obstacles = self.revert_obstacles().await?;
            }
        }
        Ok(inventory)
    }

    /// Returns the names of the tasks that run a database on the same files as another one.
    async fn crowded_tasks(&self, inventory: &Inventory) -> anyhow::Result<Vec<String>> {
        let databases = inventory
            .services
            .iter()
            .filter(|it| DataUse::of(it.spec()).is_database());
        let policies =
            BTreeMap::from_iter(databases.map(|it| (it.id.clone(), inventory.policy(it))));
        if policies.is_empty() {
            return Ok(Vec::new());
        }

        let request = ListTasksRequest {
            filters: Some(service_filter(policies.keys().cloned())),
        };
        let tasks = self.control().list_tasks(request).await?.into_inner().tasks;
        let tasks = tasks.into_iter().filter_map(|task| {
            let policy = policies.get(&task.service_id)?.clone();
            Some((task.into(), policy))
        });
        let crowded = claims::running_together(tasks).into_iter().flatten();
        Ok(crowded.map(|task| short_task_name(&task)).collect())
    }

    /// Returns the names of the services that need a home and have a task on a node, from which they
    /// will get it. If a `swarmd` leads, those that have a home already are included.
    async fn located_services(&self, inventory: &Inventory) -> anyhow::Result<BTreeSet<String>> {
        let mut located = BTreeSet::new();
        let services = inventory.services.iter();
        let needy = services.filter(|service| inventory.needs_home(service));
        let filters = service_filter(needy.map(|service| service.id.clone()));
        if filters.service_ids.is_empty() {
            return Ok(located);
        }

        let request = ListTasksRequest {
            filters: Some(filters),
        };
        for task in self.control().list_tasks(request).await?.into_inner().tasks {
            if is_placed(&task) && is_runnable(&task) && !has_stopped(&task) {
                located.insert(task.service_annotations().name.clone());
            }
        }

        let mut nodes =
            NodesClient::new(self.channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX);
        let volumes = match nodes
            .list_local_volumes(ListLocalVolumesRequest::default())
            .await
        {
            Err(status) if status.code() == Code::Unimplemented => Vec::new(),
            response => response?.into_inner().volumes,
        };
        let copies = volumes.into_iter().flat_map(|volume| volume.copies);
        located.extend(copies.map(|copy| copy.service));
        Ok(located)
    }

    /// Lists the TCP listeners in the flags and the `daemon.json` of this host's Engine, which its
    /// API does not report. There are none if that Engine does not run.
    async fn tcp_listeners(&self) -> anyhow::Result<Vec<String>> {
        let config = EngineConfig::load(self.engine_socket.as_ref()).await?;
        let listeners = config.map(|config| listener_settings(&config.flags, &config.file));
        Ok(listeners.unwrap_or_default())
    }

    /// Lists the IDs of removed nodes, or returns `None` if an Engine serves the request or leads.
    async fn removed_nodes(&self) -> anyhow::Result<Option<Vec<String>>> {
        let mut client =
            NodesClient::new(self.channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX);
        let nodes = match client.list_removed_nodes(ListRemovedNodesRequest {}).await {
            Err(status) if status.code() == Code::Unimplemented => return Ok(None),
            response => response?.into_inner().nodes,
        };
        Ok(Some(nodes.into_iter().map(|node| node.node_id).collect()))
    }

    /// Lists the registries to which the cluster is logged in; none if an Engine leads.
    async fn logins(&self) -> anyhow::Result<Vec<String>> {
        let mut client = RegistriesClient::new(self.channel.clone());
        let logins = match client.list_logins(ListLoginsRequest {}).await {
            Err(status) if status.code() == Code::Unimplemented => Vec::new(),
            response => response?.into_inner().logins,
        };
        Ok(logins.into_iter().map(|login| login.host).collect())
    }

    /// Lists the reasons why this host's `swarmd` would refuse to promote the Engines. There are
    /// none if only the Engine is a manager here, because it has been promoted already.
    async fn revert_obstacles(&self) -> anyhow::Result<Vec<RevertObstacle>> {
        if !self.is_swarmd {
            return Ok(Vec::new());
        }

        let mut client = self
            .migration()?
            .max_decoding_message_size(RESPONSE_BYTES_MAX);
        let request = ListRevertObstaclesRequest {};
        let response = client.list_revert_obstacles(request).await?;
        Ok(response.into_inner().obstacles)
    }

    /// Lists the protobuf fields in the cluster's objects that `swarmd` does not know. A `swarmd`
    /// scans its own store. An Engine's objects are scanned here, still encoded, because decoding
    /// would drop the unknown fields.
    async fn unknown_fields(&self) -> anyhow::Result<Vec<String>> {
        if self.is_swarmd {
            let request = FindUnknownFieldsRequest {};
            let response = self.migration()?.find_unknown_fields(request).await?;
            return Ok(response.into_inner().fields);
        }

        let mut grpc = tonic::client::Grpc::new(self.channel.clone())
            .max_decoding_message_size(RESPONSE_BYTES_MAX);
        let mut unknown = UnknownFields::default();
        for kind in [
            "Cluster", "Node", "Network", "Service", "Task", "Secret", "Config", "Volume",
        ] {
            let path = format!("/docker.swarmkit.v1.Control/List{kind}s").parse()?;
            let codec = tonic_prost::ProstCodec::<(), EncodedList>::default();
            grpc.ready().await?;
            let objects = match grpc.unary(Request::new(()), path, codec).await {
                Err(status) if status.code() == Code::Unimplemented => Vec::new(),
                response => response?.into_inner().objects,
            };
            for object in objects {
                unknown.scan(kind, &object);
            }
        }
        Ok(unknown.report())
    }

    /// Requests the change that `step` needs, if any. Repeating it is harmless.
    pub async fn perform(&self, step: &Step, state: &State) -> anyhow::Result<()> {
        match step {
            Step::TakeLeadership => {
                let request = RequestLeadershipRequest {};
                self.migration()?.request_leadership(request).await?;
            }
            Step::DemoteEngines(_) => {
                let request = DemoteEnginesRequest {};
                self.migration()?.demote_engines(request).await?;
            }
            Step::PromoteEngines(_) => {
                let request = PromoteEnginesRequest {};
                self.migration()?.promote_engines(request).await?;
            }
            Step::DemoteSwarmd { id, .. } => {
                let node = state.node(id);
                if let Some(node) = node.filter(|node| is_desired_manager(node)) {
                    self.demote_and_drain(node.clone()).await?;
                }
            }
            Step::StartSwarmd(_)
            | Step::AwaitPairs
            | Step::AwaitDemotions
            | Step::AwaitPromotions => {}
        }
        Ok(())
    }

    async fn demote_and_drain(&self, node: Node) -> anyhow::Result<()> {
        let mut spec = node.spec.unwrap_or_default();
        spec.set_desired_role(NodeRole::Worker);
        spec.set_availability(Availability::Drain);
        let request = UpdateNodeRequest {
            node_id: node.id,
            node_version: node.meta.and_then(|meta| meta.version),
            spec: Some(spec),
        };
        self.control().update_node(request).await?;
        Ok(())
    }
}

/// Returns the values of `--listen-docker-api` that replace the TCP listeners of an Engine with this
/// command line and `daemon.json`.
pub(super) fn listener_settings(flags: &str, config: &serde_json::Value) -> Vec<String> {
    let defaults = [("cacert", "ca"), ("cert", "cert"), ("key", "key")];
    let files = defaults.map(|(option, default)| {
        let given = flag_values(flags, &format!("--tls{option}")).last();
        match given.or(config[format!("tls{option}")].as_str()) {
            Some(path) => format!("{option}={path}"),
            None => format!("{option}=/root/.docker/{default}.pem"),
        }
    });

    let hosts = config["hosts"].as_array().into_iter().flatten();
    let hosts = hosts.filter_map(serde_json::Value::as_str);
    let hosts = hosts.chain(flag_values(flags, "-H").chain(flag_values(flags, "--host")));

    // An address without a scheme is TCP too.
    let addresses = hosts.map(|host| host.trim_start_matches("tcp://"));
    let settings = addresses.filter(|a| !a.contains("://")).map(|address| {
        let has_port = address.contains(':') && !address.ends_with(']');
        let port = if has_port { "" } else { ":2376" };
        format!("tcp://{address}{port},{}", files.join(","))
    });
    settings.collect()
}
