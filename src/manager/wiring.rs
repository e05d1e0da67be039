//! The services of a manager: their construction, start order and listeners.

use std::sync::Arc;
use std::time::Instant;

use ipnet::IpNet;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;

use super::config::ManagerConfig;
use super::plan::PlanService;
use super::recovery::monitor::has_leader;
use super::startup::StartedMember;
use crate::api::types::resource_allocator_server::ResourceAllocatorServer;
use crate::api::types::{Peer, WeightedPeer};
use crate::raft::membership::Members;
use crate::raft::transport::handshake::{self, Capabilities};
use crate::raft::transport::server::{PeerService, RaftRpc, SecureDialBack};
use crate::raft::{Handle, Leadership};
use crate::runtime::TaskSet;
use crate::services::backups::{BackupParts, Backups};
use crate::services::controllers::allocator::{Allocator, NetworkRemover};
use crate::services::controllers::csi;
use crate::services::controllers::network_keys;
use crate::services::controllers::orchestrator::drain_timer::DrainTimer;
use crate::services::controllers::orchestrator::enforcer::Enforcer;
use crate::services::controllers::orchestrator::enforcer::volumes::VolumeEnforcer;
use crate::services::controllers::orchestrator::global::GlobalOrchestrator;
use crate::services::controllers::orchestrator::jobs::JobOrchestrator;
use crate::services::controllers::orchestrator::jobs::schedule::{JobTimer, Schedules};
use crate::services::controllers::orchestrator::reaper::Reaper;
use crate::services::controllers::orchestrator::replicated::ReplicatedOrchestrator;
use crate::services::controllers::orphans::sweep_orphans;
use crate::services::controllers::restore::{self, after_restore};
use crate::services::controllers::retention;
use crate::services::controllers::role_manager::role_manager;
use crate::services::controllers::scheduler::{SchedulerLoop, SchedulerView};
use crate::services::controllers::version_gc::VersionGc;
use crate::services::gossip::Rendezvous;
use crate::services::keys::autolock::Autolock;
use crate::services::keys::dek_rotation::DekRotator;
use crate::services::keys::root_key::RootKeyService;
use crate::services::leader::scan::scanning_loop;
use crate::services::leader::{LeaderService, background, control_loop};
use crate::services::members::{Group, local_subnets};
use crate::services::monitor::{Collector, FactSources, explain_no_leader};
use crate::services::plugins::Plugins;
use crate::services::rpc::admin::AdminService;
use crate::services::rpc::admin::consistency::ConsistencyCheck;
use crate::services::rpc::admin::diagnostics::Diagnostics;
use crate::services::rpc::ca::CaService;
use crate::services::rpc::ca::rotation::root_rotation;
use crate::services::rpc::control::{ControlOptions, ControlService, remove_stale_nodes};
use crate::services::rpc::dispatcher::MANAGER_WEIGHT;
use crate::services::rpc::dispatcher::{ColdStart, Dispatcher, Settings};
use crate::services::rpc::explain::Explainer;
use crate::services::rpc::logbroker::LogServices;
use crate::services::rpc::migration::MigrationService;
use crate::services::rpc::watch::WatchService;
use crate::services::server::MESSAGE_BYTES_MAX;
use crate::services::server::health::{HealthService, Liveness};
use crate::services::server::old_hosts::OldHosts;
use crate::services::server::proxy::LeaderLookup;
use crate::storage::inspect::state_hash::StateHashes;

/// The services of one manager.
pub(super) struct Services {
    /// Also holds the store and the services whose state it reports.
    pub admin: AdminService,
    allocator: Allocator,
    ca: CaService,
    pub collector: Arc<Collector>,
    pub control: ControlService,
    dispatcher: Dispatcher,
    logs: LogServices,
    pub old_hosts: Arc<OldHosts>,
    raft: RaftRpc,
    migration: MigrationService,
    member: Handle,
    plans: PlanService,
    plugins: Plugins,
    root_rotation: Arc<dyn LeaderService>,
    scheduler: SchedulerView,
    explainer: Explainer,
}

impl Services {
    /// Creates the services, and starts those that run regardless of leadership. They stop with
    /// `tasks`.
    pub(super) fn start(
        config: &ManagerConfig,
        started: &StartedMember,
        tasks: &mut TaskSet,
    ) -> Services {
        let StartedMember { member, store, .. } = started;
        let security = &config.security;

        let managers = watch_managers(config, member, tasks);
        if config.gossip {
            let rendezvous = Rendezvous {
                store: store.clone(),
                cluster_id: security.current().cluster_id().to_owned(),
                managers: managers.clone(),
                listen: config.remote.local_addr().unwrap_or(config.advertise).ip(),
                advertise: config.advertise.ip(),
            };
            tasks.spawn_abortable("gossip", rendezvous.run());
        }

        // Create the parts that several services share.
        let admin = start_admin(config, started, tasks);
        let scheduler = SchedulerView::default();
        let allocator = Allocator::default();
        let dispatcher = start_dispatcher(config, started, managers, tasks);

        let options = ControlOptions {
            allow_engine_managers: config.allow_engine_managers,
            ..ControlOptions::default()
        };
        let group = Arc::new(member.clone());
        let old_hosts = Arc::new(OldHosts::new(
            admin.node_id.clone(),
            started.directory.clone(),
        ));

        Services {
            collector: Collector::running(
                FactSources {
                    old_hosts: old_hosts.clone(),
                    admin: admin.clone(),
                    security: security.clone(),
                    allocator: allocator.clone(),
                    dispatcher: dispatcher.clone(),
                    plugins: config.plugins.clone(),
                },
                config.notifier.clone(),
            ),
            admin,
            ca: CaService::new(store.clone(), security.clone()),
            control: ControlService::new(store.clone(), security.clone(), group, options)
                .with_allocator(allocator.clone())
                .with_old_hosts(old_hosts.clone())
                .with_plugins(config.plugins.clone()),
            allocator,
            dispatcher: dispatcher.clone(),
            logs: LogServices::default(),
            old_hosts,
            migration: MigrationService {
                dispatcher,
                member: member.clone(),
                store: store.clone(),
                security: security.clone(),
                allow_engine_managers: config.allow_engine_managers,
                role_change: Arc::default(),
            },
            raft: RaftRpc::new(
                member.clone(),
                Arc::new(SecureDialBack(security.clone())),
                started.incoming.clone(),
                started.directory.clone(),
                config.allow_engine_managers,
            ),
            member: member.clone(),
            plans: PlanService::start(config, member, store, tasks),
            plugins: config.plugins.clone(),
            root_rotation: root_rotation(security.clock().clone()),
            explainer: Explainer::new(store.clone(), scheduler.clone()),
            scheduler,
        }
    }

    pub(super) fn leader_services(&self) -> Vec<Arc<dyn LeaderService>> {
        let consistency = self.admin.consistency.clone();
        leader_services(LeaderParts {
            allocator: self.allocator.clone(),
            ca: self.ca.clone(),
            consistency: background("consistency", move |term| {
                consistency.clone().run_periodically(term.store)
            }),
            dispatcher: self.dispatcher.clone(),
            group: Arc::new(self.member.clone()),
            logs: self.logs.clone(),
            migration: Arc::new(self.migration.clone()),
            plugins: Arc::new(self.plugins.clone()),
            root_rotation: self.root_rotation.clone(),
            scheduler: self.scheduler.clone(),
        })
    }

    /// Returns the routes of the remote port. `stop` closes the raft peer and Watch streams.
    pub(super) fn remote_routes(&self, health: &HealthService, stop: &CancellationToken) -> Routes {
        let node_id = self.admin.node_id.clone();
        let member = self.member.clone();

        let peer = PeerService::new(
            move || capabilities(&node_id, &member),
            Some(self.raft.clone()),
            stop.clone(),
        );
        self.migration
            .add_mixed_group_checks(self.shared_routes(health, stop))
            .add_service(peer.server())
            .add_service(self.admin.backups_server())
            .add_service(self.admin.consistency.server())
            .add_service(self.raft.raft_server())
            .add_service(self.raft.membership_server(Arc::new(self.control.clone())))
    }

    /// Returns the routes of the control socket.
    pub(super) fn control_routes(
        &self,
        health: &HealthService,
        stop: &CancellationToken,
    ) -> Routes {
        self.shared_routes(health, stop)
            .add_service(self.admin.server())
            .add_service(self.migration.server())
            .add_service(self.plans.server())
    }

    fn shared_routes(&self, health: &HealthService, stop: &CancellationToken) -> Routes {
        let routes = self
            .control
            .routes()
            .add_service(health.server())
            .add_service(self.ca.ca_server())
            .add_service(self.ca.node_ca_server())
            .add_service(self.admin.root_key.server())
            .add_service(self.explainer.server())
            .add_service(self.collector.server())
            .add_service(WatchService::new(self.admin.store.clone(), stop.clone()).server())
            .add_service(
                ResourceAllocatorServer::new(self.control.clone())
                    .max_decoding_message_size(MESSAGE_BYTES_MAX),
            );
        self.dispatcher.add_routes(self.logs.add_routes(routes))
    }
}

/// The components from which the leader services are built. The cluster simulation substitutes its
/// own components, so it runs the same services as a real manager.
pub(crate) struct LeaderParts {
    pub allocator: Allocator,
    pub ca: CaService,
    pub consistency: Arc<dyn LeaderService>,
    pub dispatcher: Dispatcher,
    pub group: Arc<dyn Group>,
    pub logs: LogServices,
    pub migration: Arc<dyn LeaderService>,
    pub plugins: Arc<dyn csi::controller::Connector>,
    pub root_rotation: Arc<dyn LeaderService>,
    pub scheduler: SchedulerView,
}

/// Returns the leader services in start order. They stop in reverse. The dispatcher and the
/// volume enforcer start only after the others have loaded, so that they do not compete for CPU.
pub(crate) fn leader_services(parts: LeaderParts) -> Vec<Arc<dyn LeaderService>> {
    let group = parts.group.clone();
    let security: Vec<Arc<dyn LeaderService>> = vec![
        parts.migration,
        after_restore(background("key-manager", network_keys::rotate_periodically)),
        Arc::new(parts.ca),
        parts.root_rotation,
    ];

    let controllers = task_controllers(
        parts.allocator,
        parts.scheduler,
        parts.plugins,
        Schedules::Fire,
    );

    let others: Vec<Arc<dyn LeaderService>> = vec![
        background("history", |term| retention::sweep_periodically(term.store)),
        after_restore(background("node-gc", move |term| {
            remove_stale_nodes(term.store, group.clone())
        })),
        control_loop(|_| VersionGc::default()),
        background("restore", restore::run),
        role_manager(parts.group),
        parts.consistency,
        Arc::new(parts.logs),
        Arc::new(parts.dispatcher),
    ];

    [security, controllers, others, late_task_controllers()].concat()
}

/// Returns the leader services that decide which tasks run where. A plan runs these on its copy of
/// the cluster, so they may reach nothing but the store and `plugins`.
pub(crate) fn task_controllers(
    allocator: Allocator,
    scheduler: SchedulerView,
    plugins: Arc<dyn csi::controller::Connector>,
    schedules: Schedules,
) -> Vec<Arc<dyn LeaderService>> {
    vec![
        allocator.leader_service(),
        control_loop(|_| NetworkRemover::default()),
        after_restore(scanning_loop(move |_| {
            SchedulerLoop::with_view(scheduler.clone())
        })),
        after_restore(csi::service::leader_service(plugins)),
        background("orphan-sweep", |term| sweep_orphans(term.store)),
        after_restore(scanning_loop(|_| Enforcer::default())),
        after_restore(scanning_loop(|_| Reaper::default())),
        after_restore(scanning_loop(|_| ReplicatedOrchestrator::default())),
        after_restore(control_loop(|_| JobOrchestrator::default())),
        after_restore(control_loop(|_| GlobalOrchestrator::default())),
        after_restore(control_loop(move |_| JobTimer::new(schedules))),
        after_restore(control_loop(|_| DrainTimer::default())),
    ]
}

/// Returns the remaining [`task_controllers`], which start after the dispatcher.
pub(crate) fn late_task_controllers() -> Vec<Arc<dyn LeaderService>> {
    vec![after_restore(control_loop(|_| VolumeEnforcer::default()))]
}

/// Returns the state that this manager reports to other managers in the peer handshake.
fn capabilities(node_id: &str, member: &Handle) -> Capabilities {
    let status = member.status();
    let local =
        handshake::local_capabilities(node_id, member.raft_id(), status.last, member.tick());
    let leader = if has_leader(&status) {
        status.leader
    } else {
        None
    };

    Capabilities {
        leader: leader.unwrap_or_default(),
        last_term: status.last_term,
        host_subnets: local_subnets().iter().map(IpNet::to_string).collect(),
        ..local
    }
}

/// Creates the dispatcher. After a cold start, also spawns the task that starts its grace period.
fn start_dispatcher(
    config: &ManagerConfig,
    started: &StartedMember,
    managers: watch::Receiver<Vec<WeightedPeer>>,
    tasks: &mut TaskSet,
) -> Dispatcher {
    let settings = Settings {
        plugins: config.plugins.clone(),
        cold_start: started.cold_start.clone().unwrap_or_default(),
        group: Some(Arc::new(started.member.clone())),
        ..Settings::default()
    };

    if started.cold_start.is_some() {
        let election = record_first_election(started.member.clone(), settings.cold_start.clone());
        tasks.spawn_abortable("cold start", election);
    }
    Dispatcher::new(settings, managers)
}

/// Starts the services that the `Admin` service reports on, and returns that service.
fn start_admin(
    config: &ManagerConfig,
    started: &StartedMember,
    tasks: &mut TaskSet,
) -> AdminService {
    let StartedMember { member, store, .. } = started;
    let security = &config.security;
    let credentials = security.current();

    // Every manager rotates its own keys, whether or not it leads.
    let key_file = security.key_file();
    let dek_rotator = DekRotator::start(key_file.clone(), store.clone(), member.clone(), tasks);
    let autolock = Autolock {
        store: store.clone(),
        security: security.clone(),
        dek_rotator: dek_rotator.clone(),
        renewal: config.renew.clone(),
    };
    tasks.spawn_abortable("autolock", autolock.run());

    let backup_parts = BackupParts {
        options: config.backups.clone(),
        epoch: started.directory.epoch().id,
        state_dir: config.state_dir.view(),
        cluster_id: credentials.cluster_id().to_owned(),
        node_id: credentials.node_id().to_owned(),
        address: config.advertise.to_string(),
        security: security.clone(),
    };

    let diagnostics = Diagnostics {
        started: Instant::now(),
        member: member.clone(),
        store: store.clone(),
        peers: started.directory.clone(),
        allow_engine_managers: config.allow_engine_managers,
        state_dir: config.state_dir.path().to_owned(),
    };

    let group = Arc::new(member.clone());
    let state_hashes = StateHashes::start(store, tasks);
    AdminService {
        node_id: credentials.node_id().to_owned(),
        cluster_id: credentials.cluster_id().to_owned(),
        state_dir: config.state_dir.path().to_owned(),
        store: store.clone(),
        dek_rotator,
        backups: Backups::start(backup_parts, store.clone(), member.clone(), tasks),
        root_key: RootKeyService::new(store.clone(), security.clone()),
        consistency: ConsistencyCheck::new(group.clone(), security.clone(), state_hashes),
        liveness: Liveness::start(member.clone(), store.clone(), tasks),
        diagnostics: diagnostics.clone(),
        leader_lookup: LeaderLookup::new(group, config.election_timeout(), move || {
            explain_no_leader(diagnostics.status())
        }),
    }
}

/// Watches the manager list that is sent to agents: all raft members, with this one at its current
/// address. The list is empty until the first raft entry is applied.
fn watch_managers(
    config: &ManagerConfig,
    member: &Handle,
    tasks: &mut TaskSet,
) -> watch::Receiver<Vec<WeightedPeer>> {
    let own_id = member.raft_id();
    let own_addr = config.advertise.to_string();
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

/// Waits for the first election after a cold start, then starts the grace period in which nodes may
/// boot before they are marked down.
async fn record_first_election(member: Handle, cold_start: ColdStart) {
    let mut leadership = member.leadership();
    let is_elected = |state: &Leadership| !matches!(state, Leadership::Follower { leader: None });
    if leadership.wait_for(is_elected).await.is_ok() {
        cold_start.begin(tokio::time::Instant::now(), member.status().last);
    }
}
