//! Monitoring: `swarmctl doctor`, notifications, the Prometheus gauges and the status page.
//!
//! All four are views of the same `Facts`, a summary of the cluster's state. `checks` is the only
//! place that decides what is wrong, also for `cluster status` and the no-leader error. It returns
//! each problem as a *finding*. Facts are collected on request and need no quorum, so monitoring
//! costs nothing while unused and works during an outage.
//!
//! - `facts`, `workload`: the state of the managers and a summary of the store, respectively.
//! - `data`, `drivers`: the parts of that summary about the data of tasks, and about plugins.
//! - `checks`: the pure function from facts to findings.
//! - `kinds`: the table of all kinds of findings.
//! - `gauges`, `page`, `http`: the output formats and their servers.
//! - `notify`: messages about findings. Only with a receiver are facts collected periodically.

mod cache;
mod checks;
mod data;
mod drivers;
mod facts;
mod gauges;
pub(crate) mod http;
mod kinds;
pub mod notify;
mod page;
#[cfg(test)]
mod reference;
#[cfg(test)]
mod tests;
mod workload;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use super::plugins::Plugins;
use crate::api::admin::monitoring_client::MonitoringClient;
use crate::api::admin::monitoring_server::{Monitoring, MonitoringServer};
use crate::api::admin::{
    DescribeRequest, DiagnoseRequest, DiagnoseResponse, HostFacts, ManagerErasure, ManagerFacts,
    NetworkUsage, NotifyTestRequest, NotifyTestResponse, StatusResponse, Validity,
};
use crate::api::types::Network;
use crate::api::{network, time};
use crate::identity::SecurityConfig;
use crate::identity::tls::connect::{claimed_subject, connect_manager};
use crate::raft::contact;
use crate::services::controllers::allocator::Allocator;
use crate::services::model::cluster::default_cluster;
use crate::services::rpc::admin::AdminService;
use crate::services::rpc::ca::signer::find_key_fault;
use crate::services::rpc::dispatcher::Dispatcher;
use crate::services::server::old_hosts::OldHosts;
use crate::storage::dir::space::{Allowance, FreeSpace};
use crate::storage::{By, StoreError};
use cache::Cache;
pub use checks::evaluate_status;
#[cfg(test)]
pub(crate) use checks::{Problem, diagnose_store};
pub(crate) use checks::{evaluate_workload, explain_no_leader};
use facts::Facts;
use notify::Notifier;
#[cfg(test)]
pub(crate) use page::service::detail as page_detail;
use workload::WorkloadFacts;

/// The longest that an unresponsive manager delays a diagnosis. It allows for a new connection on
/// a link that loses packets.
const PEER_TIMEOUT: Duration = Duration::from_secs(4);
/// The longest that the lookup of plugins delays a manager's facts.
const PLUGINS_TIMEOUT: Duration = Duration::from_millis(700);
/// The interval at which a diagnosis checks again while a manager is starting.
const START_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The components of a running manager that facts are read from.
pub(crate) struct FactSources {
    pub admin: AdminService,
    pub security: Arc<SecurityConfig>,
    pub allocator: Allocator,
    pub dispatcher: Dispatcher,
    pub old_hosts: Arc<OldHosts>,
    pub plugins: Plugins,
}

/// The collector of facts, and the `Monitoring` gRPC service.
pub(crate) struct Collector {
    state: State,
    notifier: Option<Arc<Notifier>>,
    /// Set by the node, which owns the pairing.
    pub host: Arc<Mutex<HostFacts>>,
    /// The connections on which the other managers last answered, by address. Notifications ask
    /// every few seconds, and a TLS handshake each time would cost more traffic than the answer.
    peer_channels: Mutex<BTreeMap<String, Channel>>,
    /// The error of each monitoring port that cannot be bound, by the name of its setting.
    listen_errors: Mutex<BTreeMap<String, String>>,
    manager_facts: Cache<ManagerFacts>,
    missing_plugins: Cache<BTreeMap<String, String>>,
    workload: Cache<Result<Arc<WorkloadFacts>, StoreError>>,
    tasks_by_node: Cache<Arc<page::TasksByNode>>,
    /// The ID and the detail document of the service that was requested last.
    service_detail: Cache<(String, Result<String, StoreError>)>,
}

enum State {
    Running(Arc<FactSources>),
    /// The manager waits for its unlock key, so only its status is known.
    Locked {
        status: Box<StatusResponse>,
        /// The addresses of the managers, as this node last knew them.
        peers: Vec<String>,
    },
}

impl Collector {
    pub(crate) fn running(sources: FactSources, notifier: Option<Arc<Notifier>>) -> Arc<Collector> {
        Collector::new(State::Running(Arc::new(sources)), notifier)
    }

    /// Creates the collector of a manager that waits for its unlock key.
    pub(crate) fn locked(
        status: StatusResponse,
        peers: Vec<String>,
        notifier: Option<Arc<Notifier>>,
    ) -> Arc<Collector> {
        let status = Box::new(status);
        Collector::new(State::Locked { status, peers }, notifier)
    }

    fn new(state: State, notifier: Option<Arc<Notifier>>) -> Arc<Collector> {
        Arc::new(Collector {
            state,
            notifier,
            host: Arc::default(),
            peer_channels: Mutex::default(),
            listen_errors: Mutex::default(),
            manager_facts: Cache::new(),
            missing_plugins: Cache::new(),
            workload: Cache::new(),
            tasks_by_node: Cache::new(),
            service_detail: Cache::new(),
        })
    }

    pub(crate) fn server(self: &Arc<Self>) -> MonitoringServer<Collector> {
        MonitoringServer::from_arc(self.clone())
    }

    /// Sends notifications until the future is dropped, if there is a receiver.
    pub(crate) async fn notify(self: Arc<Self>) {
        if let Some(notifier) = &self.notifier {
            notifier.run(&self).await;
        }
    }

    fn sources(&self) -> Option<Arc<FactSources>> {
        match &self.state {
            State::Running(sources) => Some(sources.clone()),
            State::Locked { .. } => None,
        }
    }

    /// Returns true if this manager is locked, and another one of its cluster completes a handshake.
    async fn has_unlocked_peer(&self) -> bool {
        let State::Locked { status, peers } = &self.state else {
            return false;
        };
        for addr in peers {
            if let Ok(Ok(peer)) = tokio::time::timeout(PEER_TIMEOUT, claimed_subject(addr)).await
                && peer.organization == status.cluster_id
            {
                return true;
            }
        }
        false
    }

    async fn manager_facts(&self) -> ManagerFacts {
        let facts = match &self.state {
            State::Running(sources) => {
                let shared = sources.clone();
                let mut facts = self.manager_facts.get(move || shared.describe()).await;

                // Looking up plugins calls the Engine, which may hang.
                let shared = sources.clone();
                let missing = self.missing_plugins.get(move || shared.missing_plugins());
                let missing = tokio::time::timeout(PLUGINS_TIMEOUT, missing).await;
                facts.missing_plugins = missing.unwrap_or_default();
                facts.host = Some(self.host.lock().clone());
                facts
            }
            State::Locked { status, .. } => ManagerFacts {
                status: Some(StatusResponse::clone(status)),
                unix_seconds: time::now().seconds,
                ..Default::default()
            },
        };

        let notify = self.notifier.as_deref().map(Notifier::status);
        let listen_errors = self.listen_errors.lock().clone();
        ManagerFacts {
            notify,
            listen_errors,
            ..facts
        }
    }

    /// Collects the facts that need no other manager.
    async fn local_facts(&self) -> Facts {
        let mut facts = Facts {
            local: self.manager_facts().await.into(),
            ..Default::default()
        };
        if let Some(sources) = self.sources() {
            let store = sources.admin.store.clone();
            let read = move || store.view(|view| WorkloadFacts::read(view, time::now().seconds));
            match self.workload.get(move || read().map(Arc::new)).await {
                Ok(workload) => facts.workload = workload,
                Err(error) => facts.store_error = Some(error.to_string()),
            }
        }
        facts
    }

    /// Collects the local facts and those of all reachable managers.
    async fn cluster_facts(&self) -> Facts {
        let mut facts = self.local_facts().await;
        if let Some(sources) = self.sources() {
            let status = &facts.local.status;
            let peers = status
                .members
                .iter()
                .filter(|member| member.reachable && member.raft_id != status.raft_id);
            let addrs: Vec<String> = peers.map(|peer| peer.addr.clone()).collect();

            let mut channels = std::mem::take(&mut *self.peer_channels.lock());
            let requests: Vec<_> = addrs
                .iter()
                .map(|addr| sources.describe_peer(addr, channels.remove(addr)))
                .collect();
            let responses = join_all(requests).await;

            for (addr, response) in addrs.into_iter().zip(responses) {
                if let Some((peer, channel)) = response {
                    facts.peers.push(peer.into());
                    self.peer_channels.lock().insert(addr, channel);
                }
            }
        }
        facts
    }

    /// Like [`Collector::cluster_facts`], but waits while a manager is starting. The wait has a
    /// limit of its own, because managers may start one after another.
    async fn settled_facts(&self) -> Facts {
        let deadline = Instant::now() + contact::START_PERIOD;
        loop {
            let is_last_attempt = Instant::now() >= deadline;
            let facts = self.cluster_facts().await;
            if is_last_attempt || !facts.managers().any(|manager| facts.is_starting(manager)) {
                return facts;
            }
            tokio::time::sleep(START_POLL_INTERVAL).await;
        }
    }

    /// Returns this manager's metrics in the text format of Prometheus.
    async fn metrics(&self) -> prometheus::Result<String> {
        let gauges = gauges::Gauges::new(&self.local_facts().await)?;
        if let Some(sources) = self.sources() {
            gauges.add_dispatcher(&sources.dispatcher)?;
            gauges.add_caches(&sources.admin.store)?;
        }

        let mut text = gauges.encode()?;
        prometheus::TextEncoder::new().encode_utf8(&prometheus::gather(), &mut text)?;
        Ok(text)
    }

    /// Counts the tasks per node. The result is empty if the manager is locked or the read fails.
    async fn tasks_by_node(&self) -> Arc<page::TasksByNode> {
        let Some(sources) = self.sources() else {
            return Arc::default();
        };
        self.tasks_by_node
            .get(move || {
                let tasks = sources.admin.store.view(page::count_tasks_by_node);
                let tasks = tasks.inspect_err(|error| tracing::warn!(%error, "cannot count tasks"));
                Arc::new(tasks.unwrap_or_default())
            })
            .await
    }
}

impl FactSources {
    /// Returns this manager's facts. Blocks on disk I/O.
    fn describe(&self) -> ManagerFacts {
        let credentials = self.security.current();
        let (not_before, not_after) = credentials.validity();
        let roots = credentials.root().roots().certificates();
        let root = roots.iter().max_by_key(|root| root.not_after);
        // A read error is ignored here, because the workload scan reports it.
        let networks = self.admin.store.view(|view| view.find::<Network>(By::All));
        let networks = networks.iter().flatten();
        let free = FreeSpace::of(&self.admin.state_dir, Allowance::Unprivileged).ok();

        ManagerFacts {
            status: Some(self.admin.local_status()),
            unix_seconds: time::now().seconds,
            disk_free_bytes: free.map(|free| free.bytes),
            disk_free_inodes: free.and_then(|free| free.inodes),
            node_certificate: Some(Validity {
                not_before,
                not_after,
            }),
            root_certificate: root.map(|root| Validity {
                not_before: root.not_before,
                not_after: root.not_after,
            }),
            networks: networks
                .filter_map(|network| self.ipv4_usage(network))
                .collect(),
            lacks_root_passphrase: self.lacks_root_passphrase(),
            root_key_fault: self.root_key_fault().unwrap_or_default(),
            host: None,
            old_hosts: self.old_hosts.callers(),
            missing_plugins: BTreeMap::new(),
            notify: None,
            listen_errors: BTreeMap::new(),
            services_sharing_addresses: self
                .allocator
                .services_sharing_addresses(&self.admin.store),
        }
    }

    /// Returns true if this manager cannot decrypt the key with which it would sign certificates as
    /// the leader. Only the passphrase files count, because a restart loses those in memory.
    fn lacks_root_passphrase(&self) -> bool {
        // A read error is ignored here, because the workload scan reports it.
        let Ok(Some(cluster)) = self.admin.store.view(default_cluster) else {
            return false;
        };

        let root = cluster.root_ca();
        let signing_key = match &root.root_rotation {
            Some(rotation) => &rotation.ca_key,
            None => &root.ca_key,
        };
        let passphrases = self.security.ca_passphrases().at_next_start();
        passphrases.open(signing_key).is_err()
    }

    fn root_key_fault(&self) -> Option<String> {
        let cluster = self.admin.store.view(default_cluster).ok()??;
        find_key_fault(cluster.root_ca(), &self.security)
    }

    /// Looks up the drivers in use. Blocks on disk I/O and on the Engine.
    fn missing_plugins(&self) -> BTreeMap<String, String> {
        // A read error is ignored here, because the workload scan reports it.
        let in_use = self.admin.store.view(drivers::in_use).unwrap_or_default();
        tokio::runtime::Handle::current().block_on(drivers::missing(&self.plugins, &in_use))
    }

    fn ipv4_usage(&self, network: &Network) -> Option<NetworkUsage> {
        let mut subnets = self.allocator.network_status(&network.id)?.subnets;
        subnets.retain(|status| !status.subnet.contains(':'));
        (!subnets.is_empty()).then(|| NetworkUsage {
            name: network::name(network).to_owned(),
            used: subnets.iter().map(|subnet| subnet.in_use).sum(),
            free: subnets.iter().map(|subnet| subnet.available).sum(),
        })
    }

    /// Returns a manager's facts, and the connection on which it answered: `known` if that still
    /// works, or else a new one.
    async fn describe_peer(
        &self,
        addr: &str,
        known: Option<Channel>,
    ) -> Option<(ManagerFacts, Channel)> {
        let describe = |channel: Channel| async move {
            let mut client = MonitoringClient::new(channel.clone());
            let response = client.describe(DescribeRequest {}).await.ok()?;
            Some((response.into_inner(), channel))
        };

        let request = async {
            if let Some(channel) = known
                && let Some(response) = describe(channel).await
            {
                return Some(response);
            }
            let channel = connect_manager(&self.security, addr).await.ok()?;
            describe(channel).await
        };
        tokio::time::timeout(PEER_TIMEOUT, request).await.ok()?
    }
}

#[tonic::async_trait]
impl Monitoring for Collector {
    async fn describe(
        &self,
        _: Request<DescribeRequest>,
    ) -> Result<Response<ManagerFacts>, Status> {
        Ok(Response::new(self.manager_facts().await))
    }

    async fn diagnose(
        &self,
        request: Request<DiagnoseRequest>,
    ) -> Result<Response<DiagnoseResponse>, Status> {
        let mut metrics = String::new();
        if request.get_ref().with_metrics {
            metrics = self
                .metrics()
                .await
                .unwrap_or_else(|error| format!("# {error}"));
        }

        let facts = self.settled_facts().await;
        let unchecked = facts
            .raft_status()
            .members
            .iter()
            // A Docker Engine has no such service.
            .filter(|member| !member.engine)
            .filter(|member| member.reachable && facts.manager(&member.node_id).is_none());
        let erasures = facts.raft_status().members.iter().map(|member| {
            let manager = facts.manager(&member.node_id);
            ManagerErasure {
                name: member.name.clone(),
                erasure: manager.and_then(|manager| manager.status.erasure.clone()),
            }
        });
        Ok(Response::new(DiagnoseResponse {
            metrics,
            erasures: erasures.collect(),
            findings: checks::diagnose(&facts),
            unchecked_managers: unchecked.map(|member| member.name.clone()).collect(),
        }))
    }

    async fn notify_test(
        &self,
        _: Request<NotifyTestRequest>,
    ) -> Result<Response<NotifyTestResponse>, Status> {
        let notifier = self.notifier.as_ref().ok_or_else(|| {
            Status::failed_precondition(
                "cannot send a notification: this manager has no receiver; set notify-url or \
                 notify-command in /etc/swarmd/swarmd.toml, then run `systemctl reload swarmd`",
            )
        })?;
        notifier.test().await?;
        Ok(Response::new(NotifyTestResponse {}))
    }
}
