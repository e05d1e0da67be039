//! Requests that several benchmarks send.

use std::time::Duration;

use anyhow::Context as _;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tonic::transport::Channel;

use crate::timing::retry;
use swarm_manager::api::ids::new_id;
use swarm_manager::api::types::control_client::ControlClient;
use swarm_manager::api::types::*;

pub type Control = ControlClient<Channel>;

/// Time allowed for a cluster to elect a leader and serve requests.
pub const LEADER_TIMEOUT: Duration = Duration::from_secs(120);

/// The size of the configs with which a store is filled.
pub const LARGE_CONFIG_BYTES: usize = 400_000;

/// Returns annotations that hold only a name.
pub fn named(name: impl Into<String>) -> Option<Annotations> {
    Some(Annotations {
        name: name.into(),
        ..Default::default()
    })
}

/// Fetches the join tokens, waiting until the first leader of a new cluster has created them.
pub async fn join_tokens(control: &Control) -> anyhow::Result<JoinTokens> {
    retry(LEADER_TIMEOUT, async || {
        let response = control
            .clone()
            .list_clusters(ListClustersRequest::default())
            .await?;
        let cluster = response.into_inner().clusters.pop();
        cluster
            .and_then(|cluster| cluster.root_ca?.join_tokens)
            .context("the cluster has no join tokens")
    })
    .await
}

/// Returns the raft status of every manager.
pub async fn manager_statuses(mut control: Control) -> anyhow::Result<Vec<ManagerStatus>> {
    let filters = Some(list_nodes_request::Filters {
        roles: vec![NodeRole::Manager as i32],
        ..Default::default()
    });
    let response = control.list_nodes(ListNodesRequest { filters }).await?;
    let nodes = response.into_inner().nodes.into_iter();
    Ok(nodes.filter_map(|node| node.manager_status).collect())
}

/// Creates a uniquely named config.
pub async fn create_config(control: &mut Control, data: Vec<u8>) -> tonic::Result<()> {
    let spec = Some(ConfigSpec {
        annotations: named(format!("bench-{}", new_id())),
        data,
        ..Default::default()
    });
    control.create_config(CreateConfigRequest { spec }).await?;
    Ok(())
}

/// Adds about `total_bytes` of incompressible configs to the store.
pub async fn fill_with_configs(control: &mut Control, total_bytes: u64) -> tonic::Result<()> {
    for _ in 0..total_bytes.div_ceil(LARGE_CONFIG_BYTES as u64) {
        create_config(control, random_bytes(LARGE_CONFIG_BYTES)).await?;
    }
    Ok(())
}

pub fn random_bytes(count: usize) -> Vec<u8> {
    let mut bytes = vec![0; count];
    rand::fill(&mut bytes[..]);
    bytes
}

/// Attempts one small write. Gives up quickly, since the write may have been forwarded to a dead
/// leader.
pub async fn probe_write(control: &mut Control) -> anyhow::Result<()> {
    let write = create_config(control, vec![b'x']);
    tokio::time::timeout(Duration::from_millis(500), write).await??;
    Ok(())
}

/// Sends an HTTP request on a new connection, and returns the successful response with its head.
pub async fn http_request(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    method: &str,
    path: &str,
    body: &str,
) -> anyhow::Result<String> {
    let request = format!(
        "{method} {path} HTTP/1.0\r\nHost: localhost\r\nContent-Type: application/json\r\n\
         Content-Length: {}\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(request.as_bytes()).await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;

    let status = response.split(' ').nth(1).unwrap_or_default();
    anyhow::ensure!(
        status.starts_with('2'),
        "{method} {path} failed: {response}"
    );
    Ok(response)
}
