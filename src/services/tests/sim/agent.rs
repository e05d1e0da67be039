//! The agent of a model host, which calls the dispatcher's RPCs as an Engine does.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tonic::Request;
use tonic::transport::Channel;

use super::SharedSite;
use super::disks::{CSI_NODE_PREFIX, DRIVERS};
use super::host::Host;
use super::oracle::addresses;
use crate::api::types::dispatcher_client::DispatcherClient;
use crate::api::types::dispatcher_server::Dispatcher as Rpc;
use crate::api::types::update_volume_status_request::VolumeStatusUpdate;
use crate::api::types::{
    AssignmentsRequest, EngineDescription, HeartbeatRequest, NodeCsiInfo, NodeDescription,
    Platform, PluginDescription, Resources, SessionMessage, SessionRequest,
    UpdateTaskStatusRequest, UpdateVolumeStatusRequest,
};
use crate::api::{generic, time};
use crate::identity::tls::connect::connect_manager;
use crate::identity::{Caller, SecurityConfig};
use crate::runtime::Backoff;
use crate::services::rpc::dispatcher::Dispatcher;

/// Time after which a manager closes the streams of a silent host.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(30);

const GPUS_MAX: i64 = 2;

/// The way from an agent to the managers.
pub(super) enum Route {
    /// Direct calls to the dispatcher of the current leader.
    Local(watch::Receiver<Dispatcher>),
    /// Mutual TLS to a manager at this address.
    Remote(Arc<SecurityConfig>, &'static str),
}

/// A gRPC service in this process, or a client of one in another.
#[derive(Clone)]
pub(super) enum Connection<Service, Client> {
    Local(Service),
    Remote(Client),
}

/// Calls a method over either kind of [`Connection`], and returns the response's message. `=> boxed`
/// gives both kinds of stream the same type.
macro_rules! call {
    ($connection:expr, $service:ident::$method:ident($request:expr) $(=> $convert:ident)?) => {
        match &$connection {
            Connection::Local(service) => {
                let response = $service::$method(service, $request).await;
                response.map(|it| it.into_inner()$(.$convert())?)
            }
            Connection::Remote(client) => {
                let response = Box::pin(client.clone().$method($request)).await;
                response.map(|it| it.into_inner()$(.$convert())?)
            }
        }
    };
}
pub(super) use call;

impl Route {
    async fn connect(&self) -> Option<Connection<Dispatcher, DispatcherClient<Channel>>> {
        match self {
            Route::Local(dispatcher) => Some(Connection::Local(dispatcher.borrow().clone())),
            Route::Remote(security, address) => {
                let channel = connect_manager(security, address).await.ok()?;
                Some(Connection::Remote(DispatcherClient::new(channel)))
            }
        }
    }
}

pub(super) struct Agent {
    node_id: String,
    site: SharedSite,
    route: Route,
    wake: Arc<Notify>,
    backoff: Backoff,
}

impl Agent {
    pub(super) fn new(node_id: &str, site: SharedSite, route: Route) -> Agent {
        let wake = site.lock().hosts()[node_id].wake_agent.clone();
        Agent {
            node_id: node_id.to_owned(),
            site,
            route,
            wake,
            backoff: Backoff::new(Duration::from_millis(100), Duration::from_secs(8)),
        }
    }

    pub(super) async fn run(mut self) {
        loop {
            self.wait_until_online().await;
            self.run_session().await;
            sleep(self.backoff.next_delay()).await;
        }
    }

    /// Runs one session until its first error.
    async fn run_session(&mut self) -> Option<!> {
        if !self.with_host(|host| host.reaches_manager) {
            return None;
        }

        // Register, and resume the last session if the leader still has it.
        let dispatcher = self.route.connect().await?;
        let outages = self.with_host(|host| host.outages);
        let request = self.request(self.with_host(|host| SessionRequest {
            description: Some(describe(host)),
            session_id: host.session_id.clone(),
        }));
        self.with_host(|host| host.registered_at = Some(Instant::now()));
        let mut messages = call!(dispatcher, Rpc::session(request) => boxed).ok()?;
        let session_id = self.receive(messages.next().await?.ok()?);
        // The request may have waited through an election.
        self.with_host(|host| host.registered_at = Some(Instant::now()));
        self.with_host(Host::begin_session);
        self.backoff.reset();

        let request = self.request(AssignmentsRequest {
            session_id: session_id.clone(),
        });
        let mut assignments = call!(dispatcher, Rpc::assignments(request) => boxed).ok()?;
        let mut heartbeat_at = Instant::now();
        while self.with_host(|host| host.outages) == outages {
            let session_id = session_id.clone();

            // Send all pending reports before waiting for anything.
            let updates = self.with_host(Host::take_reports);
            if !updates.is_empty() {
                let request = self.request(UpdateTaskStatusRequest {
                    session_id,
                    updates,
                });
                call!(dispatcher, Rpc::update_task_status(request)).ok()?;
                continue;
            }

            let ids = self.with_host(|host| std::mem::take(&mut host.mounts.reports));
            if !ids.is_empty() {
                let unpublished = true;
                let updates = ids
                    .into_iter()
                    .map(|id| VolumeStatusUpdate { id, unpublished });
                let request = self.request(UpdateVolumeStatusRequest {
                    session_id,
                    updates: updates.collect(),
                });
                call!(dispatcher, Rpc::update_volume_status(request)).ok()?;
                continue;
            }

            tokio::select! {
                biased;
                () = self.wake.notified() => {}
                message = messages.next() => drop(self.receive(message?.ok()?)),
                message = assignments.next() => {
                    let message = message?.ok()?;
                    self.with_host(|host| host.assign(message));
                }
                () = sleep_until(heartbeat_at) => {
                    let request = self.request(HeartbeatRequest { session_id });
                    let response = call!(dispatcher, Rpc::heartbeat(request)).ok()?;
                    self.with_host(|host| host.heartbeats.push(Instant::now()));
                    heartbeat_at = Instant::now() + time::to_std_or_zero(response.period.as_ref());
                }
            }
        }

        // The host has vanished without closing its streams.
        let _ = timeout(KEEPALIVE_TIMEOUT, self.wait_until_online()).await;
        None
    }

    /// Applies a message of the session, and returns the session's ID.
    fn receive(&self, message: SessionMessage) -> String {
        self.with_host(|host| {
            host.session_id.clone_from(&message.session_id);
            if let Some(node) = &message.node {
                host.addresses = addresses(&node.attachments);
            }
        });
        message.session_id
    }

    async fn wait_until_online(&self) {
        while !self.with_host(|host| host.is_online()) {
            self.wake.notified().await;
        }
    }

    fn with_host<R>(&self, f: impl FnOnce(&mut Host) -> R) -> R {
        let mut site = self.site.lock();
        f(site
            .hosts()
            .get_mut(&self.node_id)
            .expect("the host exists"))
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.extensions_mut().insert(Caller {
            node_id: self.node_id.clone(),
            organization: String::new(),
            role: None,
            remote_addr: Some(([10, 0, 0, 7], 40_000).into()),
            forwarded_by: None,
            local: false,
        });
        request
    }
}

fn describe(host: &Host) -> NodeDescription {
    let csi_info = DRIVERS.into_iter().filter_map(|driver| {
        Some(NodeCsiInfo {
            plugin_name: driver.to_owned(),
            node_id: format!("{CSI_NODE_PREFIX}{}", host.id),
            max_volumes_per_node: host.volumes_max?,
            accessible_topology: None,
        })
    });
    let gpus = 0..host.cpus.min(GPUS_MAX);

    NodeDescription {
        hostname: host.hostname.clone(),
        platform: Some(Platform {
            os: "linux".to_owned(),
            architecture: host.architecture.clone(),
        }),
        resources: Some(Resources {
            nano_cpus: host.cpus * 1_000_000_000,
            memory_bytes: host.cpus * 1_000_000_000,
            generic: gpus
                .flat_map(|number| generic::parse(&format!("gpu=g{number}")))
                .collect(),
        }),
        csi_info: csi_info.collect(),
        engine: Some(EngineDescription {
            plugins: vec![PluginDescription {
                r#type: "Network".to_owned(),
                name: "overlay".to_owned(),
            }],
            ..Default::default()
        }),
        ..Default::default()
    }
}
