//! Simulated nodes for load tests, many in one process.
//!
//! Each node has its own certificate, connection and session, so managers treat it as a real one.
//! Its tasks are simulated by [`Executor::Sim`]. Nothing is stored on disk and certificates are not
//! renewed, so a fleet is short-lived.

use std::net::Ipv4Addr;
use std::sync::Arc;

use anyhow::Context as _;
use backon::{ConstantBuilder, Retryable as _};
use futures::{StreamExt as _, TryStreamExt as _};
use tokio::sync::watch;

use super::remotes::{NodeDialer, NodeManagers};
use crate::agent::connect::Broker;
use crate::agent::exec::Executor;
use crate::agent::remotes::{Remote, SharedRemotes};
use crate::agent::{Agent, AgentConfig};
use crate::api::types::node_spec::Availability;
use crate::api::types::{NodeCsiInfo, NodeDescription};
use crate::identity::enroll::join::{self, JoinCredential};
use crate::identity::tls::connect::Address;
use crate::identity::{Clock, JoinToken, RootCa, SecurityConfig};

/// The CSI driver that the nodes report. They make no calls to it, and never release a volume.
pub const CSI_DRIVER: &str = "swarm-bench";

const FIRST_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 1, 0, 1);
/// The number of concurrent joins; more would only queue at the managers.
const MAX_CONCURRENT_JOINS: usize = 32;
/// Retries of a failed join, one per second. A node that gives up aborts the whole fleet, so the
/// retries must outlast an election.
const JOIN_RETRY: ConstantBuilder = ConstantBuilder::new().with_max_times(10);

pub struct FleetConfig {
    pub count: usize,
    /// The hostname prefix. Each node appends its number.
    pub name: String,
    /// A manager, `HOST[:PORT]`.
    pub join_addr: String,
    pub join_token: String,
}

/// Running simulated nodes.
pub struct Fleet {
    nodes: Vec<SimNode>,
}

struct SimNode {
    id: String,
    agent: Agent,
}

impl Fleet {
    /// Joins all nodes and waits for their sessions. Calls `progress` with the number of ready
    /// nodes.
    pub async fn start(
        config: FleetConfig,
        mut progress: impl FnMut(usize),
    ) -> anyhow::Result<Fleet> {
        let token = JoinToken::parse(&config.join_token)?;
        let clock = Clock::system();
        let manager = Address::tcp(&config.join_addr);
        let root = join::download_root(&manager, Some(&token.digest), &clock)
            .await
            .context("cannot get the root certificates of the cluster")?;

        let context = JoinContext {
            config: &config,
            first_node_remotes: SharedRemotes::new([Remote::at(config.join_addr.clone())]),
            root,
            clock,
        };

        let nodes = futures::stream::iter(0..config.count).map(|number| context.join(number));
        let mut nodes = nodes.buffer_unordered(MAX_CONCURRENT_JOINS);
        let mut fleet = Fleet {
            nodes: Vec::with_capacity(config.count),
        };
        while let Some(node) = nodes.try_next().await? {
            fleet.nodes.push(node);
            progress(fleet.nodes.len());
        }
        Ok(fleet)
    }

    pub fn node_ids(&self) -> impl Iterator<Item = &str> {
        self.nodes.iter().map(|node| node.id.as_str())
    }

    /// Closes all sessions. The managers mark the nodes down after the heartbeat timeout.
    pub async fn stop(self) {
        // An agent that has already failed counts as stopped.
        futures::future::join_all(self.nodes.iter().map(|node| node.agent.stop())).await;
    }
}

/// The state shared by all joins.
struct JoinContext<'a> {
    config: &'a FleetConfig,
    /// The managers that the first node knows. Its session keeps the list current, so that later
    /// nodes can join after the manager at the join address has failed.
    first_node_remotes: SharedRemotes,
    root: RootCa,
    clock: Clock,
}

impl JoinContext<'_> {
    async fn join(&self, number: usize) -> anyhow::Result<SimNode> {
        let name = format!("{}{number}", self.config.name);
        let failure = || format!("simulated node {name} cannot join");
        let security = self.identity().await.with_context(failure)?;

        // Each node has its own manager list, and so must detect a failed manager by itself.
        let remotes = if number == 0 {
            self.first_node_remotes.clone()
        } else {
            SharedRemotes::new(self.first_node_remotes.list())
        };
        let (_, description) = watch::channel(NodeDescription {
            hostname: name.clone(),
            tls_info: Some(security.current().tls_info()),
            csi_info: vec![NodeCsiInfo {
                plugin_name: CSI_DRIVER.to_owned(),
                node_id: name.clone(),
                ..Default::default()
            }],
            ..Executor::Sim.describe()
        });
        let id = security.current().node_id().to_owned();

        // Give each node its own source address, because managers limit handshakes per address.
        let source = Ipv4Addr::from_bits(FIRST_ADDRESS.to_bits() + u32::try_from(number)?);
        let dialer = NodeDialer {
            security,
            loopback_source: Some(source),
        };
        let agent = Agent::start(AgentConfig {
            state_file: None,
            broker: Broker::remote_only(remotes, Arc::new(dialer)),
            executor: Executor::Sim,
            description,
            fail_if_untrusted: false,
        });

        agent.ready().await.with_context(failure)?;
        Ok(SimNode { id, agent })
    }

    async fn identity(&self) -> anyhow::Result<Arc<SecurityConfig>> {
        let managers = NodeManagers::remote_only(self.first_node_remotes.clone());
        let credential = JoinCredential::Token {
            token: self.config.join_token.clone(),
            availability: Availability::Active as i32,
        };
        let obtained =
            (|| join::obtain_certificate(&managers, &self.root, &credential, &self.clock))
                .retry(JOIN_RETRY)
                .when(|error| !error.is_permanent())
                .await?;
        let security = SecurityConfig::in_memory(self.root.clone(), &obtained.cert_and_key)?;
        Ok(Arc::new(security))
    }
}
