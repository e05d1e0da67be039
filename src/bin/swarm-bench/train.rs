//! `swarm-bench train`: the work from which `make dist TRAIN=yes` records a profile.
//!
//! It measures nothing. Each part takes about as large a share of the time as it deserves of the
//! compiler's attention.

use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use futures::{StreamExt as _, TryStreamExt as _};
use serde_json::json;
use tokio::net::UnixStream;

use crate::cluster::ClusterArgs;
use crate::requests::{Control, create_config, http_request, random_bytes};
use crate::services::{STACK_REPLICAS, Stack, enlarge_ingress, update_service};
use crate::testbed::Testbed;
use swarm_manager::api::ids::new_id;
use swarm_manager::api::types::*;

const TIMEOUT: Duration = Duration::from_secs(600);
const NODES: u64 = 50;
const STACKS: usize = 100;
const LARGE_SERVICE_TASKS: u64 = 10_000;
/// The numbers of concurrent callers, each with its number of writes.
const WRITES: [(usize, usize); 2] = [(1, 3_000), (64, 30_000)];

#[derive(clap::Args)]
pub struct TrainArgs {
    #[command(flatten)]
    cluster: ClusterArgs,
}

pub async fn run(TrainArgs { cluster: args }: TrainArgs) -> Result<()> {
    args.require_swarmd()?;
    let sockets = tempfile::tempdir()?;
    let socket = sockets.path().join("docker.sock");
    let mut first = args.clone();
    let flag = format!("--listen-docker-api={}", socket.display());
    first.flags.push(flag);

    let mut testbed = Testbed::start(&first, 1, TIMEOUT).await?;
    write(&testbed.control).await?;

    enlarge_ingress(&testbed.control).await?;
    testbed.add_nodes(NODES).await?;
    let stacks = deploy_and_update(&testbed).await?;
    for stack in &stacks {
        use_docker_api(&socket, stack).await?;
    }
    testbed.start_large_services(LARGE_SERVICE_TASKS).await?;
    list(testbed.control.clone()).await?;

    // The new managers get a snapshot.
    for number in 1..=2 {
        let joiner = testbed.cluster.start_joiner(&args, number).await?;
        testbed.cluster.managers.push(joiner);
    }
    testbed.connect_to_leader(3).await?;
    write(&testbed.control).await?;
    for stack in stacks {
        stack.remove(&testbed.control).await?;
    }

    // A manager that is killed writes no profile.
    for manager in &mut testbed.cluster.managers {
        manager.stop(TIMEOUT).await?;
    }
    Ok(())
}

async fn write(control: &Control) -> Result<()> {
    for (callers, count) in WRITES {
        let create = async |number: usize| {
            // Only every other config can be compressed.
            let mut data = random_bytes(64 << (number % 6));
            if number.is_multiple_of(2) {
                data.sort_unstable();
            }
            create_config(&mut control.clone(), data).await
        };
        let writes = futures::stream::iter(0..count).map(create);
        writes.buffer_unordered(callers).try_collect::<()>().await?;
    }
    Ok(())
}

async fn deploy_and_update(testbed: &Testbed) -> Result<Vec<Stack>> {
    let mut stacks = Vec::new();
    for _ in 0..STACKS {
        stacks.push(Stack::deploy(&testbed.control).await?);
    }
    let ids = Vec::from_iter(stacks.iter().flat_map(|it| it.service_ids.clone()));
    let replicas = STACKS as u64 * STACK_REPLICAS.iter().sum::<u64>();
    testbed.wait_running(&ids, replicas).await?;

    let force = |spec: &mut ServiceSpec| spec.task.get_or_insert_default().force_update += 1;
    for id in &ids {
        update_service(&testbed.control, id, force).await?;
    }
    testbed.wait_running(&ids, replicas).await?;
    Ok(stacks)
}

/// Sends the requests of a dashboard, of a proxy's poll for one stack, and of a short-lived service.
async fn use_docker_api(socket: &Path, stack: &Stack) -> Result<()> {
    let call = async |method: &str, path: &str, body: &str| {
        http_request(UnixStream::connect(socket).await?, method, path, body).await
    };

    for path in ["/services?status=true", "/nodes", "/secrets", "/swarm"] {
        call("GET", path, "").await?;
    }
    for id in &stack.service_ids {
        let filters = json!({ "service": { id: true } }).to_string();
        let filters = String::from_iter(form_urlencoded::byte_serialize(filters.as_bytes()));
        call("GET", &format!("/tasks?filters={filters}"), "").await?;
        call("GET", &format!("/services/{id}"), "").await?;
    }

    let name = new_id();
    let container = json!({ "Image": "sim", "Env": ["A=1", "B=2"] });
    let spec = json!({ "Name": name, "TaskTemplate": { "ContainerSpec": container } });
    call("POST", "/services/create", &spec.to_string()).await?;
    call("DELETE", &format!("/services/{name}"), "").await?;
    Ok(())
}

async fn list(mut control: Control) -> Result<()> {
    for _ in 0..10 {
        control.list_tasks(ListTasksRequest::default()).await?;
        control.list_nodes(ListNodesRequest::default()).await?;
        let services = ListServicesRequest::default();
        control.list_services(services).await?;
    }
    Ok(())
}
