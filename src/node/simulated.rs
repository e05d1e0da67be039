//! Many simulated nodes in one process, against managers that run elsewhere.
//!
//! Each node joins with a token and has its own certificate, connection and session, so the managers cannot
//! tell it from a machine; what it is told to run only takes time ([`crate::agent::exec::sim`]). Nothing is kept on
//! the disk: a node that ends here never comes back. Its certificate is not renewed, so a fleet is for hours,
//! not for months.

use std::path::Path;
use std::sync::Arc;

use futures::{StreamExt as _, TryStreamExt as _};
use tokio::sync::watch;

use super::remotes::NodeDialer;
use crate::agent::connect::Broker;
use crate::agent::exec::sim::{Capacity, Plan, SimExecutor};
use crate::agent::remotes::{Remote, SharedRemotes};
use crate::agent::{Agent, AgentError, AgentHandle, SimAgentConfig};
use crate::api::types::NodeTlsInfo;
use crate::api::types::node_spec::Availability;
use crate::identity::enroll::join::{self, JoinCredential, JoinError};
use crate::identity::enroll::token::TokenError;
use crate::identity::tls::SecurityError;
use crate::identity::tls::connect::Address;
use crate::identity::{Clock, JoinToken, Kek, KeyFile, RootCa, SecurityConfig};

/// Nodes that join at the same time. More only wait for the managers.
const JOINING_MAX: usize = 32;

/// What is started.
pub struct FleetConfig {
    pub count: usize,
    /// Host names are this and a number.
    pub name: String,
    /// A manager, `HOST[:PORT]`.
    pub join_addr: String,
    pub join_token: String,
    /// How the tasks behave.
    pub plan: Plan,
    pub capacity: Capacity,
}

/// Why the nodes did not start.
#[derive(Debug, thiserror::Error)]
pub enum FleetError {
    #[error(transparent)]
    Token(#[from] TokenError),
    #[error("simulated node {name} cannot join: {source}")]
    Join { name: String, source: JoinError },
    #[error("cannot get the root certificates of the cluster: {0}")]
    Root(JoinError),
    #[error("simulated node {name} cannot use its certificate: {source}")]
    Security { name: String, source: SecurityError },
    #[error("simulated node {name}: {source}")]
    Agent { name: String, source: AgentError },
}

/// Running simulated nodes.
pub struct Fleet {
    nodes: Vec<SimNode>,
}

struct SimNode {
    id: String,
    executor: Arc<SimExecutor>,
    agent: AgentHandle,
    tls_info: watch::Sender<Option<NodeTlsInfo>>,
}

impl Fleet {
    /// Joins all nodes and waits until each has a session. `progress` is told the number of those that have.
    pub async fn start(
        config: FleetConfig,
        mut progress: impl FnMut(usize),
    ) -> Result<Fleet, FleetError> {
        let token = JoinToken::parse(&config.join_token)?;
        let clock = Clock::system();
        let manager = Address::tcp(&config.join_addr);
        let root = join::download_root(&manager, Some(&token.digest), &clock)
            .await
            .map_err(FleetError::Root)?;
        let joining = Joining {
            config: &config,
            manager,
            root,
            clock,
        };
        let nodes = futures::stream::iter(0..config.count).map(|number| joining.join(number));
        let mut nodes = nodes.buffer_unordered(JOINING_MAX);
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

    /// Has every node give up its session and open another one, all at the same time.
    pub fn reconnect(&self) {
        for node in &self.nodes {
            node.executor.next_round();
            node.tls_info.send_modify(|_| {});
        }
    }

    /// Ends all sessions. The managers take the nodes as down after a while.
    pub async fn stop(self) {
        let stops = self.nodes.iter().map(|node| async {
            // One that has ended by itself is stopped too.
            let _ = node.agent.stop().await;
        });
        futures::future::join_all(stops).await;
    }
}

/// What nodes need for joining.
struct Joining<'a> {
    config: &'a FleetConfig,
    manager: Address,
    root: RootCa,
    clock: Clock,
}

impl Joining<'_> {
    async fn join(&self, number: usize) -> Result<SimNode, FleetError> {
        let name = format!("{}{number}", self.config.name);
        let security = self.identity(&name).await?;
        let executor = Arc::new(SimExecutor::new(
            self.config.plan.clone(),
            self.config.capacity,
        ));
        let remotes = SharedRemotes::new([Remote {
            node_id: String::new(),
            addr: self.config.join_addr.clone(),
        }]);
        let (tls_info, seen) = watch::channel(Some(security.current().tls_info()));
        let id = security.current().node_id().to_owned();
        let agent = Agent::start_simulated(SimAgentConfig {
            hostname: name.clone(),
            broker: Broker::remote_only(remotes, Arc::new(NodeDialer(security))),
            executor: executor.clone(),
            tls_info: seen,
        });
        let ready = agent.ready().await;
        ready.map_err(|source| FleetError::Agent { name, source })?;
        Ok(SimNode {
            id,
            executor,
            agent,
            tls_info,
        })
    }

    async fn identity(&self, name: &str) -> Result<Arc<SecurityConfig>, FleetError> {
        let applicant = JoinCredential::Token {
            token: self.config.join_token.clone(),
            availability: Availability::Active as i32,
        };
        let obtained =
            join::obtain_certificate(&self.manager, &self.root, &applicant, &self.clock).await;
        let obtained = obtained.map_err(|source| FleetError::Join {
            name: name.to_owned(),
            source,
        })?;
        // The files are never written: that happens when something is renewed.
        let dir = Path::new("");
        let key_file = Arc::new(KeyFile::new(dir, Kek::default()));
        let (root, clock) = (self.root.clone(), self.clock.clone());
        let security = SecurityConfig::new(dir, key_file, root, &obtained.pair, clock, false);
        let security = security.map_err(|source| FleetError::Security {
            name: name.to_owned(),
            source,
        })?;
        Ok(Arc::new(security))
    }
}
