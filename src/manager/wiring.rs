//! The services of a manager: their construction, start order and listeners.

use std::sync::Arc;
use std::time::Instant;

use ipnet::IpNet;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;

use super::config::ManagerConfig;
use super::recovery::monitor::has_leader;
use crate::api::types::resource_allocator_server::ResourceAllocatorServer;
use crate::api::types::{Node, Peer, WeightedPeer};
use crate::raft::Handle;
use crate::raft::membership::Members;
use crate::raft::transport::handshake::{self, Capabilities, PeerDirectory};
use crate::raft::transport::server::{PeerService, RaftRpc, SecureDialBack};
use crate::runtime::TaskSet;
use crate::services::admin::backups::{BackupParts, Backups};
use crate::services::admin::consistency::ConsistencyCheck;
use crate::services::admin::diagnostics::Diagnostics;
use crate::services::admin::{AdminParts, AdminService};
use crate::services::allocator::{Allocator, NetworkRemover, local_subnets};
use crate::services::ca::CaService;
use crate::services::ca::rotation::root_rotation;
use crate::services::control::{ControlOptions, ControlService, NodeGc, OrphanSweep, VersionGc};
use crate::services::dispatcher::MANAGER_WEIGHT;
use crate::services::dispatcher::{Dispatcher, Settings};
use crate::services::explain::Explainer;
use crate::services::gossip::Rendezvous;
use crate::services::history;
use crate::services::keys::dek_rotation::DekRotator;
use crate::services::keys::kek_rotation::Autolock;
use crate::services::keys::network::KeyManager;
use crate::services::keys::root_key::RootKeyService;
use crate::services::leader::LeaderService;
use crate::services::leader::reconcile::control_loop;
use crate::services::leader::role_manager::role_manager;
use crate::services::logbroker::LogServices;
use crate::services::migration::MigrationService;
use crate::services::monitor::{Collector, FactSources, explain_no_leader};
use crate::services::orchestrator::enforcer::Enforcer;
use crate::services::orchestrator::global::GlobalOrchestrator;
use crate::services::orchestrator::jobs::JobOrchestrator;
use crate::services::orchestrator::jobs::schedule::JobTimer;
use crate::services::orchestrator::reaper::Reaper;
use crate::services::orchestrator::replicated::ReplicatedOrchestrator;
use crate::services::scheduler::{SchedulerLoop, SchedulerView};
use crate::services::server::MESSAGE_BYTES_MAX;
use crate::services::server::health::{HealthService, Liveness};
use crate::services::server::proxy::LeaderLookup;
use crate::services::watch::WatchService;
use crate::storage::Store;
use crate::storage::inspect::state_hash::StateHashes;
use crate::storage::snapshot::Incoming;

/// The services of one manager.
pub(crate) struct Services {
    admin: AdminService,
    allocator: Allocator,
    ca: CaService,
    collector: Arc<Collector>,
    consistency: ConsistencyCheck,
    control: ControlService,
    dispatcher: Dispatcher,
    logs: LogServices,
    store: Store,
    raft: RaftRpc,
    migration: MigrationService,
    node_id: String,
    member: Handle,
    root_rotation: Arc<dyn LeaderService>,
    root_key: RootKeyService,
    scheduler: SchedulerView,
    explainer: Explainer,
}

/// The services that run on every manager, regardless of leadership.
pub(crate) struct LocalServices {
    dek_rotator: DekRotator,
    backups: Backups,
    state_hashes: StateHashes,
    pub liveness: Liveness,
    diagnostics: Diagnostics,
    pub lookup: LeaderLookup,
}

impl LocalServices {
    /// Starts the services, which stop with `tasks`.
    pub(crate) fn start(
        config: &ManagerConfig,
        member: &Handle,
        store: &Store,
        directory: &Arc<PeerDirectory>,
        tasks: &mut TaskSet,
    ) -> LocalServices {
        let (credentials, key_file) = (config.security.current(), config.security.key_file());
        let dek_rotator = DekRotator::start(key_file.clone(), store.clone(), member.clone(), tasks);
        let autolock = Autolock {
            store: store.clone(),
            security: config.security.clone(),
            dek_rotator: dek_rotator.clone(),
            renewal: config.renew.clone(),
        };
        tasks.spawn_abortable("autolock", autolock.run());
        let backup_parts = BackupParts {
            options: config.backups.clone(),
            epoch: directory.epoch().id,
            state_dir: config.state_dir.clone(),
            cluster_id: credentials.cluster_id().to_owned(),
            node_id: credentials.node_id().to_owned(),
            address: config.advertise.to_string(),
            security: config.security.clone(),
            store: store.clone(),
            member: member.clone(),
        };
        let diagnostics = Diagnostics {
            member: member.clone(),
            store: store.clone(),
            peers: directory.clone(),
            allow_engine_managers: config.allow_engine_managers,
            state_dir: config.state_dir.path().to_owned(),
        };
        LocalServices {
            dek_rotator,
            backups: Backups::start(backup_parts, tasks),
            state_hashes: StateHashes::start(store, tasks),
            liveness: Liveness::start(member.clone(), store.clone(), tasks),
            lookup: LeaderLookup::new(Arc::new(member.clone()), config.raft_tick, {
                let diagnostics = diagnostics.clone();
                move || explain_no_leader(diagnostics.status())
            }),
            diagnostics,
        }
    }
}

impl Services {
    /// Creates the services. `started` is the process's start time, `managers` the list from
    /// `watch_managers`, and `incoming` the receiver of raft snapshots.
    pub(crate) fn new(
        config: &ManagerConfig,
        member: &Handle,
        store: &Store,
        local: &LocalServices,
        started: Instant,
        managers: watch::Receiver<Vec<WeightedPeer>>,
        incoming: Arc<Incoming>,
    ) -> Services {
        let credentials = config.security.current();
        let group = Arc::new(member.clone());
        let root_key = RootKeyService::new(store.clone(), config.security.clone());
        let scheduler = SchedulerView::default();
        let allocator = Allocator::default();
        let consistency = ConsistencyCheck::new(
            group.clone(),
            config.security.clone(),
            local.state_hashes.clone(),
        );
        let admin = AdminService::new(AdminParts {
            node_id: credentials.node_id().to_owned(),
            cluster_id: credentials.cluster_id().to_owned(),
            started,
            state_dir: config.state_dir.path().to_owned(),
            store: store.clone(),
            dek_rotator: local.dek_rotator.clone(),
            backups: local.backups.clone(),
            root_key: root_key.clone(),
            consistency: consistency.clone(),
            liveness: local.liveness.clone(),
            diagnostics: local.diagnostics.clone(),
            leader_lookup: local.lookup.clone(),
        });
        let dispatcher = Dispatcher::new(Settings::default(), managers);
        Services {
            collector: Collector::running(FactSources {
                admin: admin.parts(),
                security: config.security.clone(),
                allocator: allocator.clone(),
                dispatcher: dispatcher.clone(),
            }),
            admin,
            consistency,
            ca: CaService::new(store.clone(), config.security.clone()),
            control: ControlService::new(
                store.clone(),
                config.security.clone(),
                group,
                ControlOptions {
                    allow_engine_managers: config.allow_engine_managers,
                    ..ControlOptions::default()
                },
            )
            .with_allocator(allocator.clone()),
            allocator,
            dispatcher: dispatcher.clone(),
            logs: LogServices::default(),
            store: store.clone(),
            migration: MigrationService {
                dispatcher,
                member: member.clone(),
                store: store.clone(),
                security: config.security.clone(),
                allow_engine_managers: config.allow_engine_managers,
                role_change: Arc::default(),
            },
            raft: RaftRpc::new(
                member.clone(),
                Arc::new(SecureDialBack(config.security.clone())),
                incoming,
                local.diagnostics.peers.clone(),
                config.allow_engine_managers,
            ),
            node_id: credentials.node_id().to_owned(),
            member: member.clone(),
            root_rotation: root_rotation(config.security.clock().clone()),
            root_key,
            explainer: Explainer::new(store.clone(), scheduler.clone()),
            scheduler,
        }
    }

    /// Returns the leader services in start order. They stop in reverse. The dispatcher and the
    /// enforcer wait until the others have loaded, which leaves the processors to those.
    pub(crate) fn leader_services(&self) -> Vec<Arc<dyn LeaderService>> {
        let scheduler = self.scheduler.clone();
        vec![
            Arc::new(self.migration.clone()),
            Arc::new(KeyManager),
            Arc::new(self.ca.clone()),
            self.root_rotation.clone(),
            self.allocator.leader_service(),
            control_loop(|_| NetworkRemover::default()),
            control_loop(move |_| SchedulerLoop::with_view(scheduler.clone())),
            Arc::new(OrphanSweep),
            Arc::new(history::Retention),
            Arc::new(NodeGc(Arc::new(self.member.clone()))),
            control_loop(|_| Reaper::default()),
            control_loop(|_| ReplicatedOrchestrator::default()),
            control_loop(|_| JobOrchestrator::default()),
            control_loop(|_| GlobalOrchestrator::default()),
            control_loop(|_| JobTimer::default()),
            control_loop(|_| VersionGc::default()),
            role_manager(Arc::new(self.member.clone())),
            Arc::new(self.consistency.clone()),
            Arc::new(self.logs.clone()),
            Arc::new(self.dispatcher.clone()),
            control_loop(|term| Enforcer::new(&term.node_id)),
        ]
    }

    pub(super) fn collector(&self) -> Arc<Collector> {
        self.collector.clone()
    }

    /// Returns the service that protects the root CA key.
    pub(crate) fn root_key(&self) -> RootKeyService {
        self.root_key.clone()
    }

    /// Returns the routes of the remote port. `stop` closes the raft peer and Watch streams.
    pub(crate) fn remote_routes(&self, health: &HealthService, stop: &CancellationToken) -> Routes {
        let (node_id, member) = (self.node_id.clone(), self.member.clone());
        let capabilities = move || {
            let status = member.status();
            let own = handshake::local_capabilities(
                &node_id,
                member.raft_id(),
                status.last,
                member.tick(),
            );
            Capabilities {
                leader: status
                    .leader
                    .filter(|_| has_leader(&status))
                    .unwrap_or_default(),
                last_term: status.last_term,
                host_subnets: local_subnets().iter().map(IpNet::to_string).collect(),
                ..own
            }
        };
        let peer = PeerService::new(capabilities, Some(self.raft.clone()), stop.clone());
        self.migration
            .add_mixed_group_checks(self.shared_routes(health, stop))
            .add_service(peer.server())
            .add_service(self.consistency.server())
            .add_service(self.raft.raft_server())
            .add_service(
                self.raft
                    .membership_server(Arc::new(node_exists(&self.store))),
            )
    }

    pub(crate) fn control(&self) -> ControlService {
        self.control.clone()
    }

    /// Returns the routes of the control socket.
    pub(crate) fn control_routes(
        &self,
        health: &HealthService,
        stop: &CancellationToken,
    ) -> Routes {
        self.shared_routes(health, stop)
            .add_service(self.admin.server())
            .add_service(self.migration.server())
    }

    fn shared_routes(&self, health: &HealthService, stop: &CancellationToken) -> Routes {
        let routes = self
            .control
            .routes()
            .add_service(health.server())
            .add_service(self.ca.ca_server())
            .add_service(self.ca.node_ca_server())
            .add_service(self.root_key.server())
            .add_service(self.explainer.server())
            .add_service(self.collector.server())
            .add_service(WatchService::new(self.store.clone(), stop.clone()).server())
            .add_service(
                ResourceAllocatorServer::new(self.control.clone())
                    .max_decoding_message_size(MESSAGE_BYTES_MAX),
            );
        self.dispatcher.add_routes(self.logs.add_routes(routes))
    }
}

/// Returns the gossip member through which Docker Engines find each other. It listens on the same
/// IP address as the remote port.
pub(super) fn rendezvous(
    config: &ManagerConfig,
    store: &Store,
    managers: watch::Receiver<Vec<WeightedPeer>>,
) -> Rendezvous {
    Rendezvous {
        store: store.clone(),
        cluster_id: config.security.current().cluster_id().to_owned(),
        managers,
        listen: config.remote.local_addr().unwrap_or(config.advertise).ip(),
        advertise: config.advertise.ip(),
    }
}

/// Returns a predicate that tests whether a node exists. It returns true on a read error.
pub(super) fn node_exists(store: &Store) -> impl Fn(&str) -> bool + Send + Sync + 'static {
    let store = store.clone();
    move |node_id| {
        let node = store.view(|tx| tx.get::<Node>(node_id));
        !matches!(node, Ok(None))
    }
}

/// Watches the manager list that is sent to agents: all raft members, with this one at its current
/// address. The list is empty until the first raft entry is applied.
pub(super) fn watch_managers(
    config: &ManagerConfig,
    member: &Handle,
    tasks: &mut TaskSet,
) -> watch::Receiver<Vec<WeightedPeer>> {
    let (own_id, own_addr) = (member.raft_id(), config.advertise.to_string());
    let to_peers = move |members: &Members| -> Vec<WeightedPeer> {
        let peers = members.members().map(|member| WeightedPeer {
            peer: Some(Peer {
                node_id: member.node_id.clone(),
                addr: if member.raft_id == own_id {
                    own_addr.clone()
                } else {
                    member.addr.clone()
                },
            }),
            weight: MANAGER_WEIGHT,
        });
        peers.collect()
    };
    let mut configuration = member.watch_configuration();
    let (list, receiver) = watch::channel(to_peers(&configuration.borrow_and_update()));
    tasks.spawn_abortable("manager list", async move {
        while configuration.changed().await.is_ok() {
            list.send_replace(to_peers(&configuration.borrow_and_update()));
        }
    });
    receiver
}
