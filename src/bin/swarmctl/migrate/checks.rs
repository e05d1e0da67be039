//! The conditions that prevent a migration, or that the operator should know about.
//!
//! An *Engine* is a Docker Engine (`dockerd`). It is *paired* with the `swarmd` on its host.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{SocketAddr, ToSocketAddrs as _};

use serde::Serialize;
use swarm_manager::api::LISTED_REVOCATIONS_MAX;
use swarm_manager::api::admin::RevertObstacle;
use swarm_manager::api::labels::{AFFINITY_LABEL, AFTER_LABEL};
use swarm_manager::api::naming::{STACK_LABEL, is_host_image, node_name};
use swarm_manager::api::network;
use swarm_manager::api::pair::{self, ENGINE_PORT};
use swarm_manager::api::release;
use swarm_manager::api::task::{data_references, is_down, is_replicated, schedule};
use swarm_manager::api::types::node_spec::Availability;
use swarm_manager::api::types::port_config::Protocol;
use swarm_manager::api::types::volume_access_mode::Scope;
use swarm_manager::api::types::volume_publish_status::State as PublishState;
use swarm_manager::api::types::{Cluster, Network, Node, Service, Volume};
use swarm_manager::identity::pki::cert::Certificate;
use swarm_manager::services::model::budget;
use swarm_manager::services::model::csi::full_name;
use swarm_manager::services::model::volumes::class::DataUse;
use swarm_manager::services::model::volumes::spec::{
    Policy, has_affinity, needs_home, waits_by_default,
};

use super::drivers::DriverUse;
use super::steps::{Direction, State, is_manager, is_swarmd, is_unreachable, raft_addr};

const NAMES_SHOWN_MAX: usize = 50;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    Note,
    /// Blocks the migration unless it is forced.
    Risk,
    /// Always blocks the migration.
    Blocker,
}

/// A problem, and the names of the objects that have it.
#[derive(Serialize)]
pub struct Finding {
    pub severity: Severity,
    problem: String,
    objects: Vec<String>,
    remedy: String,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (shown, rest) = self
            .objects
            .split_at(self.objects.len().min(NAMES_SHOWN_MAX));
        let severity = self.severity;
        let problem = &self.problem;
        let names = shown.join(", ");
        write!(f, "{severity:?}: {problem}: {}", names.escape_debug())?;
        if !rest.is_empty() {
            write!(f, " and {} more", rest.len())?;
        }
        write!(f, "\n    {}", self.remedy)
    }
}

/// The objects that are checked once, before the first step.
#[derive(Default)]
pub struct Inventory {
    /// The registries to which the cluster is logged in.
    pub logins: Vec<String>,
    pub cluster: Cluster,
    pub services: Vec<Service>,
    /// The directories of each service that this host has on network storage, by service ID.
    pub shared_paths: BTreeMap<String, Vec<String>>,
    /// The names of the services whose data has a known node, from a task or from a record.
    pub located: BTreeSet<String>,
    /// The tasks that run a database on the same files as another one.
    pub crowded: Vec<String>,
    /// The manager's reasons to refuse a revert.
    pub revert_obstacles: Vec<RevertObstacle>,
    pub networks: Vec<Network>,
    /// The cluster volumes.
    pub volumes: Vec<Volume>,
    pub driver_uses: Vec<DriverUse>,
    /// Descriptions of the stored protobuf fields that `swarmd` does not know.
    pub unknown_fields: Vec<String>,
    /// The TCP listeners of this host's Engine, as values of `--listen-docker-api`.
    pub tcp_listeners: Vec<String>,
    /// The IDs of all nodes whose certificates `swarmd` rejects; `None` if they were not listed.
    pub removed_nodes: Option<Vec<String>>,
    /// The value of `--port`.
    pub requested_port: Option<u16>,
    /// The address for this host's `swarmd`, with the error, if it cannot listen there.
    pub taken_addr: Option<String>,
    /// The addresses of managers to which this host cannot connect, with the errors.
    pub closed_addrs: Vec<String>,
    /// The error with which the pairing of this host would fail.
    pub pairing_obstacle: Option<String>,
}

impl Inventory {
    /// Returns the port for the next `swarmd`: by default, that of the others.
    pub fn swarmd_port(&self, state: &State) -> u16 {
        let existing = state.swarmd_managers().find_map(raft_addr);
        let port = self.requested_port.or(existing.map(|addr| addr.port()));
        port.unwrap_or(pair::MIGRATION_PORT)
    }

    /// Returns true if the service needs a home now, or as soon as it is scaled to one replica.
    pub fn needs_home(&self, service: &Service) -> bool {
        let policy = self.policy(service).with_one_replica();
        is_replicated(service) && needs_home(service, &policy)
    }

    pub fn policy(&self, service: &Service) -> Policy {
        let shared = self.shared_paths.get(&service.id);
        let shared = shared.cloned().unwrap_or_default();
        Policy::new(service.spec(), &self.cluster, shared)
    }

    fn service_names(&self, matches: impl Fn(&Service) -> bool) -> Vec<String> {
        let services = self.services.iter().filter(|service| matches(service));
        services
            .map(|service| service.spec().annotations().name.clone())
            .collect()
    }

    fn volume_names(&self, matches: impl Fn(&Volume) -> bool) -> Vec<String> {
        let volumes = self.volumes.iter().filter(|volume| matches(volume));
        volumes
            .map(|volume| volume.spec().annotations().name.clone())
            .collect()
    }
}

#[derive(Default)]
struct Findings(Vec<Finding>);

impl Findings {
    /// Adds a finding unless `objects` is empty.
    fn add(
        &mut self,
        severity: Severity,
        problem: &str,
        objects: impl IntoIterator<Item = String>,
        remedy: &str,
    ) {
        let objects = Vec::from_iter(objects);
        if !objects.is_empty() {
            self.0.push(Finding {
                severity,
                problem: problem.to_owned(),
                objects,
                remedy: remedy.to_owned(),
            });
        }
    }
}

/// Returns the findings, most severe first.
pub fn check(direction: Direction, state: &State, inventory: &Inventory) -> Vec<Finding> {
    let mut findings = Findings::default();
    findings.add(
        Severity::Blocker,
        "unreachable managers reduce the quorum margin",
        node_names(state, is_unreachable),
        "Start or demote them.",
    );
    findings.add(
        Severity::Risk,
        "nodes that are down cannot learn the new manager addresses",
        node_names(state, is_down),
        "Start or remove them, or they will have to leave and join again.",
    );

    let rotation = inventory.cluster.root_ca().root_rotation.as_ref();
    findings.add(
        Severity::Blocker,
        "a root CA rotation is in progress in cluster",
        rotation.map(|_| inventory.cluster.id.clone()),
        "Wait for it to finish.",
    );

    findings.add(
        Severity::Note,
        "services mount the Docker socket",
        inventory.service_names(mounts_socket),
        "Their tasks on managers must restart after the socket has moved.",
    );

    match direction {
        Direction::ToSwarmd => check_to_swarmd(&mut findings, state, inventory),
        Direction::ToEngines => check_to_engines(&mut findings, state, inventory),
    }

    findings
        .0
        .sort_by_key(|finding| std::cmp::Reverse(finding.severity));
    findings.0
}

/// Returns the finding that `swarmctl migrate --revert` resolves by itself, and `check` omits.
pub fn check_engines_allowed(state: &State, severity: Severity) -> Vec<Finding> {
    let mut findings = Findings::default();
    let members = state.members_rejecting_engines();
    findings.add(
        severity,
        "swarmd does not allow Engine managers",
        members.map(|member| member.addr.clone()),
        "`swarmctl migrate --revert` restarts it with --allow-engine-managers. Before a subcommand, \
         do that yourself.",
    );
    findings.0
}

/// Checks that `swarmd` can issue certificates. An Engine shows only the root's certificate, which
/// tells the kind of its key. `swarmd` loads the key itself before it takes over.
fn check_root_ca(findings: &mut Findings, cluster: &Cluster) {
    let roots = Certificate::parse_bundle(&cluster.root_ca().ca_cert).unwrap_or_default();
    let is_external = !cluster.spec().ca_config().external_cas.is_empty();
    let signer = roots.first().filter(|_| !is_external);
    let error = signer.and_then(|root| root.check_signing_key().err());
    findings.add(
        Severity::Blocker,
        "swarmd cannot sign with the root CA",
        error.map(|error| error.to_string()),
        "Run `docker swarm ca --rotate`, which makes a root with a P-256 key.",
    );
}

fn check_to_swarmd(findings: &mut Findings, state: &State, inventory: &Inventory) {
    check_root_ca(findings, &inventory.cluster);

    if let Some(obstacle) = &inventory.pairing_obstacle {
        let host = ["this host".to_owned()];
        findings.add(
            Severity::Blocker,
            "the pairing would fail on",
            host,
            obstacle,
        );
    }

    // Each `add` reports a finding only if its list of subjects is not empty.
    findings.add(
        Severity::Blocker,
        "swarmd cannot listen on",
        inventory.taken_addr.clone(),
        "Stop the program that has this port, or choose another with --port.",
    );
    findings.add(
        Severity::Blocker,
        "this host cannot connect to the manager at",
        inventory.closed_addrs.clone(),
        "Open this TCP port to all nodes, including the manager's own host.",
    );

    findings.add(
        Severity::Blocker,
        "FIPS mode is mandatory in cluster",
        inventory.cluster.fips.then(|| inventory.cluster.id.clone()),
        "swarmd has no FIPS mode, so this cluster cannot migrate.",
    );
    findings.add(
        Severity::Blocker,
        "swarmd does not call the network and IPAM plugins of networks",
        inventory.networks.iter().filter_map(|network| {
            let driver = network::plugin_driver(network)?;
            Some(format!("{} ({driver})", network::name(network)))
        }),
        "Move their services to networks with built-in drivers, and remove them.",
    );

    let uses = inventory.driver_uses.iter();
    findings.add(
        Severity::Blocker,
        "swarmd would not find the drivers of",
        uses.filter_map(|each| each.missing(state)),
        "Install and enable each plugin there, or remove the object. An Engine reports a new \
         plugin within 20 s.",
    );

    findings.add(
        Severity::Risk,
        "swarmd would drop fields of a newer Engine",
        inventory.unknown_fields.clone(),
        "Upgrade swarmd, or stop using these settings.",
    );

    findings.add(
        Severity::Risk,
        "authorization plugins would not be asked about swarm commands on",
        node_names(state, |node| {
            let mut plugins = node.description().engine().plugins.iter();
            is_manager(node) && plugins.any(|plugin| plugin.r#type == "Authorization")
        }),
        "Anyone who can use the Docker socket there could then create any service.",
    );
    findings.add(
        Severity::Risk,
        "this host's Engine would stop serving swarm commands at",
        inventory.tcp_listeners.clone(),
        "Remove each listener from the Engine, and add it as printed to `listen-docker-api` in \
         /etc/swarmd/swarmd.toml. Its clients need certificates. Run this check on every manager.",
    );

    check_homes(findings, state, inventory);
    findings.add(
        Severity::Note,
        "Docker may have left stale mounts of volumes",
        inventory.volume_names(|volume| volume.spec().access_mode().scope() == Scope::SingleNode),
        "If one has ever moved between nodes, follow \"Volumes from Docker\" in \
         docs/volumes.md before it moves again.",
    );

    let managers = node_names(state, is_manager);
    let encryption = inventory.cluster.spec().encryption_config();
    if encryption.auto_lock_managers && managers.len() == 1 {
        findings.add(
            Severity::Risk,
            "with autolock, Docker could not recover from the loss of the swarmd beside the only \
             manager",
            managers.clone(),
            "Run `docker swarm update --autolock=false`, and turn it on again after the migration.",
        );
    }
    if managers.len() < 3 {
        findings.add(
            Severity::Note,
            "there is no quorum margin, because the only managers are",
            managers,
            "Writes stop while any manager is down, including a swarmd that has just joined.",
        );
    }

    // Check the ports of the `swarmd` managers that have joined, and of the next one.
    let addrs: BTreeSet<_> = state.swarmd_managers().filter_map(raft_addr).collect();
    findings.add(
        Severity::Blocker,
        "services publish the port of a swarmd",
        inventory.service_names(|service| {
            let next = inventory.swarmd_port(state);
            let mut ports = addrs.iter().map(SocketAddr::port).chain([next]);
            ports.any(|port| publishes_port(service, port))
        }),
        "Move the services to another port, or choose one for swarmd with --port.",
    );
    findings.add(
        Severity::Note,
        "every node must be able to reach",
        addrs.iter().map(ToString::to_string),
        "Open these TCP ports. No Engine is demoted until every worker has connected to one.",
    );
}

/// Names the services that will be held back or stay with their data, and those whose data no manager
/// could find.
fn check_homes(findings: &mut Findings, state: &State, inventory: &Inventory) {
    findings.add(
        Severity::Risk,
        "tasks run databases on the same files, and only one will start there again",
        inventory.crowded.iter().cloned(),
        &format!(
            "Remove one of the services, or copy each replica's data to a volume with \
             {{{{.Task.Slot}}}} in its name. The label {AFFINITY_LABEL}=none allows them to go on, \
             at the risk of corrupting the data."
        ),
    );
    findings.add(
        Severity::Note,
        "the next deploy will be refused of services whose database is in a volume without a name",
        inventory.service_names(|it| DataUse::of(it.spec()).anonymous_database().is_some()),
        &format!(
            "Each deploy empties such a database. Save a dump, and give the volume a name. If the \
             data may be lost, add the label {AFFINITY_LABEL}=prefer, or none for a global service."
        ),
    );
    if state.nodes.iter().filter(|node| !is_swarmd(node)).count() < 2 {
        return;
    }

    findings.add(
        Severity::Blocker,
        "no task shows which node has the data of services",
        inventory.service_names(|service| {
            let name = &service.spec().annotations().name;
            inventory.needs_home(service) && !inventory.located.contains(name)
        }),
        &format!(
            "They could start empty later. Name that node with `docker service update -d \
             --constraint-add node.hostname==NODE SERVICE`. If the data does not matter, use \
             `--label-add {AFFINITY_LABEL}=none` instead."
        ),
    );
    findings.add(
        Severity::Note,
        "services will wait for the node with their data while it is down or drained",
        inventory.service_names(|service| waits_by_default(service, &inventory.policy(service))),
        &format!(
            "That protects a database. Give a proxy or a cache, which should rather move, the label \
             {AFFINITY_LABEL}=prefer, also in its stack file."
        ),
    );
}

fn check_to_engines(findings: &mut Findings, state: &State, inventory: &Inventory) {
    for obstacle in &inventory.revert_obstacles {
        // The step that promotes the Engines is repeated until a temporary obstacle has ended.
        let severity = if obstacle.is_temporary {
            Severity::Note
        } else {
            Severity::Blocker
        };
        let objects = obstacle.objects.iter().cloned();
        findings.add(severity, &obstacle.problem, objects, &obstacle.remedy);
    }

    check_engines_can_join(findings, state, inventory);
    check_revocations(findings, inventory);
    check_lost_features(findings, state, inventory);
}

/// Checks that enough Engines can become managers, and notes that their promotion drops the history.
fn check_engines_can_join(findings: &mut Findings, state: &State, inventory: &Inventory) {
    let engine_count = state
        .engine_managers()
        .chain(state.paired_worker_engines())
        .count();
    let swarmd_count = state.swarmd_managers().count();
    findings.add(
        if engine_count == 0 {
            Severity::Blocker
        } else {
            Severity::Risk
        },
        "fewer managers would remain",
        (engine_count < swarmd_count).then(|| format!("{engine_count} instead of {swarmd_count}")),
        "Pair each swarmd manager with an Engine, or promote other Engines after the revert.",
    );

    let is_history_dropped = state.paired_worker_engines().next().is_some();
    findings.add(
        Severity::Note,
        "Docker keeps no history of changes, so it will be dropped from cluster",
        is_history_dropped.then(|| inventory.cluster.id.clone()),
        "The backup that is taken first keeps it; read it with `swarm-db history BACKUP`.",
    );

    let will_be_promoted = |id: &str| state.paired_worker_engines().any(|engine| engine.id == id);
    findings.add(
        Severity::Risk,
        "swarmd occupies port 2377, which its Engine will need",
        node_names(state, |node| {
            pair::engine_id(node).is_some_and(will_be_promoted)
                && raft_addr(node).is_some_and(|addr| addr.port() == ENGINE_PORT)
        }),
        "On one manager at a time, move swarmd to another port and then restart dockerd.",
    );
    findings.add(
        Severity::Risk,
        "Engines may be cut off, because no manager is known at their join address",
        stranded_engines(state),
        "Restart dockerd on these hosts, or redirect the address (see docs/migration.md).",
    );
    findings.add(
        Severity::Blocker,
        "services publish port 2377",
        inventory.service_names(|service| publishes_port(service, ENGINE_PORT)),
        "Move them to another port.",
    );
}

/// Checks that an Engine leader would refuse the revoked certificates.
fn check_revocations(findings: &mut Findings, inventory: &Inventory) {
    // Only a `swarmd` leader can list removed nodes. An Engine usually leads when an interrupted
    // revert is resumed, so this is only a note; as a risk it would block the resumption.
    let are_revocations_unchecked = inventory.removed_nodes.is_none();
    findings.add(
        Severity::Note,
        "revoked certificates were not checked in cluster",
        are_revocations_unchecked.then(|| inventory.cluster.id.clone()),
        "Only a swarmd leader lists them. If over 10,000 nodes were removed, rotate the root CA.",
    );

    // The leader copies revocations into the cluster object when it promotes the Engines, so only an
    // excess is at risk.
    let removed = inventory.removed_nodes.iter();
    let removed = removed
        .filter(|ids| ids.len() > LISTED_REVOCATIONS_MAX)
        .flatten();
    let blacklisted = &inventory.cluster.blacklisted_certificates;
    findings.add(
        Severity::Risk,
        "Engines would accept the certificates of removed nodes",
        removed.filter(|id| !blacklisted.contains_key(*id)).cloned(),
        "Rotate the root CA, then pass --force.",
    );
}

/// Finds the objects that rely on a feature which Docker's manager lacks.
fn check_lost_features(findings: &mut Findings, state: &State, inventory: &Inventory) {
    // Each `add` reports a finding only if its list of subjects is not empty.
    findings.add(
        Severity::Risk,
        "Engines would not serve the socket in /run/swarmd-view to services",
        inventory.service_names(|service| {
            let mut mounts = service.spec().task().container().mounts.iter();
            mounts.any(|mount| mount.source.contains("/run/swarmd-view"))
        }),
        "Have them mount /run/docker.sock instead.",
    );

    findings.add(
        Severity::Risk,
        "Engines would ignore the logins to registries",
        inventory.logins.iter().cloned(),
        "Update their services with --with-registry-auth, then run `swarmctl registry logout HOST`.",
    );

    findings.add(
        Severity::Note,
        "Engines would not run the release commands of services",
        inventory.service_names(|service| release::command(service.spec()).is_some()),
        "Run them yourself before each deploy. The revert removes their jobs and logs.",
    );
    findings.add(
        Severity::Note,
        "Engines would not wait for the dependencies of services",
        inventory.service_names(|it| it.spec().annotations().labels.contains_key(AFTER_LABEL)),
        "Their tasks must retry, or be restarted, until the dependencies are ready.",
    );

    findings.add(
        Severity::Risk,
        "Engines would ignore the label swarmmanager.max-unavailable of services",
        inventory.service_names(|service| budget::limit(service).is_some()),
        "Remove the label, and check that all replicas run before each deploy or drain.",
    );
    findings.add(
        Severity::Risk,
        "Engines would ignore the schedules of jobs",
        inventory.service_names(|service| schedule(service).is_some()),
        "Remove them. Engines run a job once if it has never run, and then on every deploy.",
    );

    findings.add(
        Severity::Note,
        "Engines cannot change the secrets and configs of stack services",
        inventory.service_names(|service| {
            let labels = &service.spec().annotations().labels;
            labels.contains_key(STACK_LABEL) && data_references(service.spec().task()).count() > 0
        }),
        "Deploy their stacks now, as Engines reject old versions. New data then needs a new name.",
    );

    findings.add(
        Severity::Note,
        "Engines would not return tasks to their local volumes in services",
        inventory.service_names(|service| has_affinity(service, &inventory.policy(service))),
        "Constrain them to the nodes that `swarmctl volume ls` shows.",
    );

    findings.add(
        Severity::Risk,
        "Engines never attach volumes whose driver is named without its tag",
        inventory.volume_names(|volume| {
            let driver = &volume.spec().driver().name;
            full_name(driver) != *driver
        }),
        "Stop their services and run `docker volume rm --force`, which keeps the disk. Then create \
         each with the same name and options, and the tag :latest.",
    );
    findings.add(
        Severity::Risk,
        "Engines may never finish attaching or detaching volumes",
        inventory.volume_names(|volume| {
            let mut statuses = volume.publish_status.iter();
            statuses.any(|status| status.state() != PublishState::Published)
        }),
        "Wait for them. `swarmctl volume ls` shows their state.",
    );
    findings.add(
        Severity::Note,
        "Engines can give an unshared volume to two nodes, and skip attaching volumes",
        inventory.volume_names(|_| true),
        "See docs/compatibility.md.",
    );

    findings.add(
        Severity::Blocker,
        "Engines cannot schedule process tasks",
        inventory.service_names(|service| is_host_image(&service.spec().task().container().image)),
        "Remove these services.",
    );

    // The `swarmd` of a pair is hidden from the operator, so the leader drains it when it
    // promotes the Engines.
    let drains_pairs = state.paired_worker_engines().next().is_some();
    findings.add(
        Severity::Blocker,
        "Engines would schedule containers on swarmd workers",
        node_names(state, |node| {
            is_swarmd(node)
                && !is_manager(node)
                && !(drains_pairs && pair::engine_id(node).is_some())
                && node.spec().availability() == Availability::Active
        }),
        "Drain them.",
    );
}

/// Returns the Engines that could not join the raft group once promoted, each as "name (address)".
/// A promoted Engine that has a [`pair::join_addr`] dials only that address, which must therefore
/// belong to a current manager or to another Engine that can join first.
fn stranded_engines(state: &State) -> Vec<String> {
    let mut manager_addrs: Vec<_> = state.nodes.iter().filter_map(raft_addr).collect();
    let resolve = |addr: &str| Vec::from_iter(addr.to_socket_addrs().into_iter().flatten());
    let mut engines: Vec<_> = state
        .paired_worker_engines()
        .map(|engine| (engine, pair::join_addr(engine).map(resolve)))
        .collect();

    // Repeatedly remove an Engine that can join, which makes its own address usable for the others.
    while let Some(position) = engines.iter().position(|(_, join_addrs)| {
        join_addrs
            .as_ref()
            .is_none_or(|addrs| addrs.iter().any(|addr| manager_addrs.contains(addr)))
    }) {
        let (engine, _) = engines.remove(position);
        let host = state.paired_swarmd(engine).and_then(raft_addr);
        manager_addrs.extend(host.map(|host| SocketAddr::new(host.ip(), ENGINE_PORT)));
    }

    let describe = |(engine, _)| {
        let addr = pair::join_addr(engine)?;
        Some(format!("{} ({addr})", node_name(engine)))
    };
    engines.into_iter().filter_map(describe).collect()
}

fn node_names(state: &State, matches: impl Fn(&Node) -> bool) -> Vec<String> {
    let nodes = state.nodes.iter().filter(|node| matches(node));
    nodes.map(node_name).collect()
}

pub fn mounts_socket(service: &Service) -> bool {
    let mut mounts = service.spec().task().container().mounts.iter();
    mounts.any(|mount| mount.source.ends_with("/docker.sock"))
}

fn publishes_port(service: &Service, port: u16) -> bool {
    let mut ports = service.endpoint.iter().flat_map(|endpoint| &endpoint.ports);
    ports.any(|config| {
        config.protocol() == Protocol::Tcp && config.published_port == u32::from(port)
    })
}
