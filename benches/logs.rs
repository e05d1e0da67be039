//! Throughput and memory use of the log broker.
//!
//! Publishes 100-byte lines through a real `swarmd` over its control socket, first one line per
//! message as Engines do, then in batches as `swarmd` agents do.
//! Goal: 50,000 lines/s in constant memory.

use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use swarm_manager::api::admin::StatusRequest;
use swarm_manager::api::admin::admin_client::AdminClient;
use swarm_manager::api::types::control_client::ControlClient;
use swarm_manager::api::types::log_broker_client::LogBrokerClient;
use swarm_manager::api::types::resource_allocator_client::ResourceAllocatorClient;
use swarm_manager::api::types::{
    AttachNetworkRequest, CreateNetworkRequest, ListenSubscriptionsRequest, LogContext, LogMessage,
    LogSelector, LogSubscriptionOptions, PublishLogsMessage,
};
use swarm_manager::cli::connect::control_socket;
use swarm_manager::services::logbroker::LogReader;
use tonic::transport::Channel;

const ROUNDS: usize = 3;
const ROUND_TIME: Duration = Duration::from_secs(3);

/// A `swarmd` process that is killed when dropped.
struct Manager(Child);

impl Manager {
    fn resident_memory(&self) -> Result<String> {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.0.id()))?;
        let resident = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
        Ok(resident.context("no VmRSS")?.trim().to_owned())
    }
}

impl Drop for Manager {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Creates the cheapest task on the manager's own node, an attachment, and returns its ID.
async fn create_task(channel: Channel) -> Result<String> {
    let mut network = CreateNetworkRequest::default();
    let spec = network.spec.get_or_insert_default();
    spec.annotations.get_or_insert_default().name = "logs".into();
    spec.attachable = true;
    ControlClient::new(channel.clone())
        .create_network(network)
        .await?;
    let mut attachment = AttachNetworkRequest::default();
    attachment.config.get_or_insert_default().target = "logs".into();
    let response = ResourceAllocatorClient::new(channel)
        .attach_network(attachment)
        .await?;
    Ok(response.into_inner().attachment_id)
}

/// Acts as the agent of the manager's own node, and publishes lines until the subscription ends.
async fn publish(channel: Channel, node_id: String, batch_lines: usize) -> Result<()> {
    let task_id = create_task(channel.clone()).await?;
    let mut broker = LogBrokerClient::new(channel);
    let mut requests = broker
        .listen_subscriptions(ListenSubscriptionsRequest {})
        .await?
        .into_inner();
    let line = LogMessage {
        context: Some(LogContext {
            node_id,
            service_id: String::new(),
            task_id,
        }),
        timestamp: Some(swarm_manager::api::time::now()),
        data: vec![b'x'; 100],
        ..Default::default()
    };
    let batch = PublishLogsMessage {
        subscription_id: requests.message().await?.context("no subscription")?.id,
        messages: vec![line; batch_lines],
        close: false,
    };
    broker.publish_logs(futures::stream::repeat(batch)).await?;
    Ok(())
}

async fn measure(batch_lines: usize) -> Result<()> {
    let dir = tempfile::tempdir()?;
    let socket = dir.path().join("control.sock");
    let log = dir.path().join("log");
    let manager = Command::new(env!("CARGO_BIN_EXE_swarmd"))
        .args(["--listen-addr=127.0.0.1:0", "--state-dir"])
        .arg(dir.path().join("state"))
        .arg("--listen-control-api")
        .arg(&socket)
        .stdout(Stdio::null())
        .stderr(std::fs::File::create(&log)?)
        .spawn()
        .map(Manager)?;
    while !std::fs::read_to_string(&log)?.contains("node is ready") {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let channel = control_socket(&socket).await?;
    let node_id = AdminClient::new(channel.clone())
        .status(StatusRequest::default())
        .await?
        .into_inner()
        .node_id;
    println!(
        "{batch_lines} line(s) per message, resident {} when idle",
        manager.resident_memory()?
    );
    tokio::spawn(publish(
        control_socket(&socket).await?,
        node_id.clone(),
        batch_lines,
    ));
    let selector = LogSelector {
        node_ids: vec![node_id],
        ..Default::default()
    };
    let options = LogSubscriptionOptions {
        follow: true,
        ..Default::default()
    };
    let mut reader = LogReader::new(channel, selector, options);
    for _ in 0..ROUNDS {
        let (started, mut lines) = (Instant::now(), 0);
        while started.elapsed() < ROUND_TIME {
            lines += reader.next().await?.context("the logs ended")?.len();
        }
        let rate = lines as f64 / started.elapsed().as_secs_f64();
        println!(
            "  {rate:>9.0} lines/s, resident {}",
            manager.resident_memory()?
        );
    }
    // Stop reading while the publisher continues, to show that the broker does not buffer it all.
    tokio::time::sleep(ROUND_TIME).await;
    println!(
        "     client stalled, resident {}",
        manager.resident_memory()?
    );
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    for batch_lines in [1, 128] {
        tokio::time::timeout(Duration::from_secs(60), measure(batch_lines)).await??;
    }
    Ok(())
}
