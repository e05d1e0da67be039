//! The states in which a request might read a whole table, and the requests that are timed there.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::{StreamExt as _, TryStreamExt as _};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use crate::requests::create_config;
use crate::services::{
    bare_container, create_network, create_service, overlay_spec, remove_service, service_spec,
};
use crate::subject::{Cost, Subject};
use crate::timing::retry;
use swarm_manager::api::admin::history_client::HistoryClient;
use swarm_manager::api::admin::monitoring_client::MonitoringClient;
use swarm_manager::api::admin::nodes_client::NodesClient;
use swarm_manager::api::admin::{DiagnoseRequest, ListHistoryRequest, ReleaseVolumeRequest};
use swarm_manager::api::types::*;

const TIMEOUT: Duration = Duration::from_secs(300);
/// After this time, the error of a task that waits gives the cause in detail.
const LONG_WAIT: Duration = Duration::from_secs(31);
/// The time in which a manager deals with the tasks of a node that has gone down.
const REPLACEMENT_TIME: Duration = Duration::from_secs(10);
/// The number of concurrent requests that fill a cluster. The measured ones are sequential.
const CALLERS: usize = 32;
const DATABASES: usize = 20;
const VOLUMES_PER_SERVICE: usize = 10;

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub enum Case {
    FullHost,
    FullNodes,
    RemoveDatabaseHost,
    NetworksAmongServices,
    OldVolumes,
    ReleaseVolumes,
    RemoveNodes,
    CreateNetworks,
    ManyServices,
    LongHistory,
}

/// The way in which a cost may grow with the size of its case.
#[derive(Clone, Copy)]
pub enum Growth {
    Constant,
    Linear,
}

impl Case {
    pub fn size(self) -> usize {
        match self {
            Case::FullHost | Case::FullNodes => 200,
            Case::RemoveDatabaseHost => 1_000,
            Case::OldVolumes => 30_000,
            Case::ReleaseVolumes => 1_000,
            Case::RemoveNodes => 3_000,
            Case::CreateNetworks | Case::ManyServices | Case::NetworksAmongServices => 2_000,
            Case::LongHistory => 40_000,
        }
    }

    pub fn growth(self) -> Growth {
        match self {
            Case::OldVolumes
            | Case::ManyServices
            | Case::NetworksAmongServices
            | Case::LongHistory => Growth::Constant,
            _ => Growth::Linear,
        }
    }

    pub fn runs_on_docker(self) -> bool {
        !matches!(
            self,
            Case::OldVolumes | Case::ReleaseVolumes | Case::LongHistory
        )
    }

    pub async fn run(self, subject: &Subject, size: usize) -> Result<Vec<Cost>> {
        Ok(match self {
            Case::FullHost => vec![full_nodes(subject, size, 1, 1).await?],
            Case::FullNodes => vec![full_nodes(subject, size, 10, size).await?],
            Case::RemoveDatabaseHost => vec![remove_database_host(subject, size).await?],
            Case::NetworksAmongServices => vec![networks_among_services(subject, size).await?],
            Case::OldVolumes => old_volumes(subject, size).await?,
            Case::ReleaseVolumes => vec![release_volumes(subject, size).await?],
            Case::RemoveNodes => vec![remove_nodes(subject, size).await?],
            Case::CreateNetworks => vec![create_networks(subject, size).await?],
            Case::ManyServices => many_services(subject, size).await?,
            Case::LongHistory => vec![long_history(subject, size).await?],
        })
    }
}

/// Lists all tasks, while `count` services fill all `nodes` and as many wait for them.
async fn full_nodes(subject: &Subject, count: usize, replicas: u64, nodes: usize) -> Result<Cost> {
    let fleet = subject.add_nodes(nodes).await?;
    let node = get_node(subject, fleet.node_ids()).await?;
    let tasks_per_node = count * replicas as usize / nodes;
    let share = node.description().resources().memory_bytes / tasks_per_node as i64;
    let reserving = |_| {
        let mut spec = service_spec(replicas, bare_container(), None);
        let task = spec.task.get_or_insert_default();
        let resources = task.resources.get_or_insert_default();
        resources.reservations.get_or_insert_default().memory_bytes = share;
        spec
    };

    start_services(subject, count, reserving).await?;
    let waiting = create_services(subject, count, reserving).await?;
    tokio::time::sleep(LONG_WAIT).await;
    ensure!(running_tasks(subject, &waiting).await? == 0, "not full");

    let work = format!("/tasks, while {count} services of {replicas} wait for {nodes} full nodes");
    let list = async || subject.get("/tasks").await;
    subject.average_cost(work, list).await
}

/// Removes the only node, which is down and has the data of `count` services.
async fn remove_database_host(subject: &Subject, count: usize) -> Result<Cost> {
    let fleet = subject.add_nodes(1).await?;
    start_services(subject, count, |number| with_volumes(number..number + 1)).await?;
    let id = get_node(subject, fleet.node_ids()).await?.id;
    fleet.stop().await;
    wait_until_down(subject, 1).await?;
    tokio::time::sleep(REPLACEMENT_TIME).await;

    let args = ["node", "rm", &id];
    let work = format!("docker node rm, with {count} databases");
    subject.cost(work, subject.run_docker(&args)).await
}

async fn networks_among_services(subject: &Subject, count: usize) -> Result<Cost> {
    const NETWORKS: usize = 20;
    let _fleet = subject.add_nodes(count / 10).await?;
    start_services(subject, count, |_| service_spec(1, bare_container(), None)).await?;

    let cost = create_networks(subject, NETWORKS).await?;
    let work = format!("{}, among {count} services", cost.work);
    Ok(Cost { work, ..cost })
}

/// Polls as Traefik does, and diagnoses the cluster, while databases wait for their drained host.
async fn old_volumes(subject: &Subject, count: usize) -> Result<Vec<Cost>> {
    let fleet = subject.add_nodes(1).await?;
    leave_volumes(subject, count).await?;
    let database = |number| with_volumes(count + number..count + number + 1);
    let databases = start_services(subject, DATABASES, database).await?;

    let mut node = get_node(subject, fleet.node_ids()).await?;
    let spec = node.spec.get_or_insert_default();
    spec.set_availability(node_spec::Availability::Drain);
    let request = UpdateNodeRequest {
        node_version: node.meta().version,
        node_id: node.id,
        spec: node.spec,
    };
    subject.control.clone().update_node(request).await?;
    tokio::time::sleep(LONG_WAIT).await;
    ensure!(running_tasks(subject, &databases).await? == 0, "no drain");

    let poll = async || {
        for id in &databases {
            let filters = format!(r#"{{"service":{{"{id}":true}}}}"#);
            let filters = utf8_percent_encode(&filters, NON_ALPHANUMERIC);
            subject.get(&format!("/tasks?filters={filters}")).await?;
        }
        Ok(())
    };
    let mut monitor = MonitoringClient::new(subject.channel().await?);
    let doctor = async || Ok(monitor.diagnose(DiagnoseRequest::default()).await?);
    let metrics = async || subject.manager().metric("swarm").await;
    let page = async || subject.get_status_page().await;
    let mut released = 0..count;
    let release = async || {
        let name = volume_name(released.next().context("no volume is left")?);
        subject.run_client(&["volume", "release", &name]).await
    };

    let work = |name| format!("{name}, with {count} old volumes");
    Ok(vec![
        subject.average_cost(work("A poll"), poll).await?,
        subject.average_cost(work("Doctor"), doctor).await?,
        subject.average_cost(work("Metrics"), metrics).await?,
        subject.average_cost(work("The page"), page).await?,
        subject.average_cost(work("A release"), release).await?,
    ])
}

async fn release_volumes(subject: &Subject, count: usize) -> Result<Cost> {
    let _fleet = subject.add_nodes(1).await?;
    leave_volumes(subject, count).await?;

    let mut nodes = NodesClient::new(subject.channel().await?);
    let release = async {
        for number in 0..count {
            let request = ReleaseVolumeRequest {
                name: volume_name(number),
                ..Default::default()
            };
            let released = nodes.release_volume(request).await?.into_inner().released;
            ensure!(!released.is_empty(), "volume {number} had no record");
        }
        Ok(())
    };
    let work = format!("Releasing {count} volumes");
    subject.cost(work, release).await
}

/// Removes nodes that are all down, so that nobody reads the changes to the cluster object.
async fn remove_nodes(subject: &Subject, count: usize) -> Result<Cost> {
    let fleet = subject.add_nodes(count).await?;
    let ids: Vec<String> = fleet.node_ids().map(str::to_owned).collect();
    fleet.stop().await;

    // Only in a large cluster would the nodes' timeouts otherwise fall into the measurement.
    wait_until_down(subject, count).await?;

    let remove = async {
        for node_id in ids {
            let force = true;
            let request = RemoveNodeRequest { node_id, force };
            subject.control.clone().remove_node(request).await?;
        }
        Ok(())
    };
    subject
        .cost(format!("Removing {count} nodes"), remove)
        .await
}

async fn create_networks(subject: &Subject, count: usize) -> Result<Cost> {
    let create = async {
        for _ in 0..count {
            create_network(&subject.control, overlay_spec(None)).await?;
        }
        Ok(())
    };
    let work = format!("Creating {count} networks");
    subject.cost(work, create).await
}

/// Removes configs, and lists the tasks of one service with the manager's own client.
async fn many_services(subject: &Subject, count: usize) -> Result<Vec<Cost>> {
    const CONFIGS: u32 = 500;
    let _fleet = subject.add_nodes(10).await?;
    let bare = |_| service_spec(1, bare_container(), None);
    let services = start_services(subject, count, bare).await?;

    let mut control = subject.control.clone();
    create_configs(subject, CONFIGS as usize).await?;
    let listed = control.list_configs(ListConfigsRequest::default()).await?;
    let remove = async {
        for Config { id, .. } in listed.into_inner().configs {
            let request = RemoveConfigRequest { config_id: id };
            control.remove_config(request).await?;
        }
        Ok(())
    };
    let list = async || subject.run_client(&["service", "ps", &services[0]]).await;

    let work = |name| format!("{name}, among {count} services");
    let removals = subject.cost(work("Removing a config"), remove).await?;
    let listing = subject.average_cost(work("service ps"), list).await?;
    Ok(vec![removals.divided_by(CONFIGS), listing])
}

async fn long_history(subject: &Subject, count: usize) -> Result<Cost> {
    create_configs(subject, count).await?;

    let mut history = HistoryClient::new(subject.channel().await?);
    let list = async || {
        let request = ListHistoryRequest {
            limit: 100,
            ..Default::default()
        };
        let records = history.list_history(request).await?.into_inner().records;
        ensure!(records.len() == 100, "only {} records", records.len());
        Ok(())
    };
    let work = format!("The newest 100 of {count} history records");
    subject.average_cost(work, list).await
}

fn volume_name(number: usize) -> String {
    format!("data{number}")
}

/// Returns a service with one replica that writes to the volumes with these numbers.
fn with_volumes(numbers: std::ops::Range<usize>) -> ServiceSpec {
    let mount = |number| Mount {
        r#type: mount::Type::Volume.into(),
        source: volume_name(number),
        target: format!("/data/{number}"),
        ..Default::default()
    };
    let container = ContainerSpec {
        mounts: numbers.map(mount).collect(),
        ..bare_container()
    };
    service_spec(1, container, None)
}

/// Leaves the records of `count` volumes behind, by running their services and removing them.
async fn leave_volumes(subject: &Subject, count: usize) -> Result<()> {
    let spec = |number| {
        let first = number * VOLUMES_PER_SERVICE;
        with_volumes(first..first + VOLUMES_PER_SERVICE)
    };
    for id in start_services(subject, count / VOLUMES_PER_SERVICE, spec).await? {
        remove_service(&subject.control, id).await?;
    }

    retry(TIMEOUT, async || {
        let tasks = subject.manager().object_count("task").await?;
        ensure!(tasks == 0, "{tasks} tasks remain");
        Ok(())
    })
    .await
}

async fn create_configs(subject: &Subject, count: usize) -> Result<()> {
    let create = async |_| create_config(&mut subject.control.clone(), vec![b'x']).await;
    let requests = futures::stream::iter(0..count).map(create);
    Ok(requests.buffer_unordered(CALLERS).try_collect().await?)
}

/// Creates a service for each number below `count`, and returns their IDs.
async fn create_services(
    subject: &Subject,
    count: usize,
    spec: impl Fn(usize) -> ServiceSpec,
) -> Result<Vec<String>> {
    let create = |number| create_service(&subject.control, spec(number));
    let requests = futures::stream::iter(0..count).map(create);
    requests.buffer_unordered(CALLERS).try_collect().await
}

/// Like [`create_services`], and waits until each service runs all its tasks.
async fn start_services(
    subject: &Subject,
    count: usize,
    spec: impl Fn(usize) -> ServiceSpec,
) -> Result<Vec<String>> {
    let replicas = |number| match spec(number).mode {
        Some(service_spec::Mode::Replicated(mode)) => mode.replicas,
        _ => 0,
    };
    let tasks: u64 = (0..count).map(replicas).sum();
    let ids = create_services(subject, count, spec).await?;
    retry(TIMEOUT, async || {
        let running = running_tasks(subject, &ids).await?;
        ensure!(running == tasks, "{running} of {tasks} tasks run");
        Ok(())
    })
    .await?;
    Ok(ids)
}

async fn running_tasks(subject: &Subject, service_ids: &[String]) -> Result<u64> {
    let services = service_ids.to_vec();
    let mut control = subject.control.clone();
    let response = control.list_service_statuses(ListServiceStatusesRequest { services });
    let statuses = response.await?.into_inner().statuses;
    Ok(statuses.iter().map(|status| status.running_tasks).sum())
}

async fn wait_until_down(subject: &Subject, count: usize) -> Result<()> {
    retry(TIMEOUT, async || {
        let request = ListNodesRequest::default();
        let listed = subject.control.clone().list_nodes(request).await?;
        let nodes = listed.into_inner().nodes;
        let is_down = |node: &&Node| node.status().state() == node_status::State::Down;
        let down = nodes.iter().filter(is_down).count();
        ensure!(down >= count, "{down} of {count} nodes are down");
        Ok(())
    })
    .await
}

/// Returns the first of these nodes, once it is ready.
async fn get_node(subject: &Subject, mut ids: impl Iterator<Item = &str>) -> Result<Node> {
    let node_id = ids.next().context("no node has joined")?.to_owned();
    let request = GetNodeRequest { node_id };
    retry(TIMEOUT, async || {
        let response = subject.control.clone().get_node(request.clone()).await?;
        let is_ready = |node: &Node| node.status().state() == node_status::State::Ready;
        let node = response.into_inner().node.filter(is_ready);
        node.context("the node is not ready")
    })
    .await
}
