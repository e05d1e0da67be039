//! Throughput and memory use of the log broker.
//!
//! Publishes 100-byte lines through a real `swarmd` over its control socket, first one line per
//! message as Engines do, then in batches as `swarmd` agents do.
//! Goal: 50,000 lines/s in constant memory.

#[path = "../tests/harness/mod.rs"]
mod harness;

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
use swarm_manager::services::rpc::logbroker::LogReader;
use tonic::transport::Channel;

use harness::process::memory_mb;
use harness::swarmd::Swarmd;

const ROUNDS: usize = 3;
const ROUND_TIME: Duration = Duration::from_secs(3);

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
    let manager = Swarmd::start(&[]);
    let resident = || format!("{:.1} MB", memory_mb(manager.pid(), "VmRSS"));
    let channel = manager.channel().await;
    let node_id = AdminClient::new(channel.clone())
        .status(StatusRequest::default())
        .await?
        .into_inner()
        .node_id;
    println!(
        "{batch_lines} line(s) per message, resident {} when idle",
        resident()
    );
    tokio::spawn(publish(
        manager.channel().await,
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
        println!("  {rate:>9.0} lines/s, resident {}", resident());
    }
    // Stop reading while the publisher continues, to show that the broker does not buffer it all.
    tokio::time::sleep(ROUND_TIME).await;
    println!("     client stalled, resident {}", resident());
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    for batch_lines in [1, 128] {
        tokio::time::timeout(Duration::from_secs(60), measure(batch_lines)).await??;
    }
    Ok(())
}
