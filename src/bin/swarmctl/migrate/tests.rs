//! Tests of the steps and findings of interrupted or unusual migrations. A *revert* is a migration
//! from `swarmd` back to Engines.

use swarm_manager::api::admin::{MemberStatus, RevertObstacle, StatusResponse};
use swarm_manager::api::labels::AFFINITY_LABEL;
use swarm_manager::api::naming::ENGINE_VERSION;
use swarm_manager::api::pair;
use swarm_manager::api::types::raft_member_status::Reachability;
use swarm_manager::api::types::*;
use swarm_manager::services::plugins::PluginType;

use super::checks::{Inventory, check};
use super::drivers::DriverUse;
use super::ensure_unblocked;
use super::plan::{Action, HostState, Membership, Observation, SocketUsers};
use super::steps::Direction::{self, ToEngines, ToSwarmd};
use super::steps::{RiskPolicy, State, Step};

fn manager(name: &str, version: &str, addr: &str) -> Node {
    let mut node = Node {
        id: name.into(),
        role: NodeRole::Manager.into(),
        ..Node::default()
    };
    node.spec.get_or_insert_default().desired_role = node.role;
    node.status
        .get_or_insert_default()
        .set_state(node_status::State::Ready);
    let description = node.description.get_or_insert_default();
    description.hostname = name.into();
    description.engine.get_or_insert_default().engine_version = version.into();
    let status = node.manager_status.get_or_insert_default();
    status.addr = addr.into();
    status.set_reachability(Reachability::Reachable);
    node
}

/// Returns four managers as seen by the leader `s1`: the Engines `e1` and `e2`, paired with the
/// `swarmd` nodes `s1` and `s2`.
pub(super) fn mixed_group() -> State {
    let nodes = (1..=2).flat_map(|host| {
        let mut engine = manager(&format!("e{host}"), "26.1", &format!("10.0.0.{host}:2377"));
        let mut swarmd = manager(
            &format!("s{host}"),
            ENGINE_VERSION,
            &format!("10.0.0.{host}:2378"),
        );
        pair::link(&mut swarmd, &mut engine);
        [engine, swarmd]
    });
    State {
        nodes: nodes.collect(),
        local_status: Some(StatusResponse {
            node_id: "s1".into(),
            is_leader: true,
            ..Default::default()
        }),
    }
}

pub(super) fn node<'a>(state: &'a mut State, id: &str) -> &'a mut Node {
    state.nodes.iter_mut().find(|node| node.id == id).unwrap()
}

pub(super) fn demote(node: &mut Node) {
    node.set_role(NodeRole::Worker);
    node.spec.get_or_insert_default().desired_role = node.role;
    node.manager_status = None;
}

/// Returns a service that publishes the port on which the `swarmd` managers listen.
fn service_on_port_2378() -> Service {
    let mut service = Service::default();
    let spec = service.spec.get_or_insert_default();
    spec.annotations.get_or_insert_default().name = "web".into();
    service.endpoint.get_or_insert_default().ports = vec![PortConfig {
        published_port: 2378,
        ..Default::default()
    }];
    service
}

fn next_step(state: &State, direction: Direction) -> String {
    state.steps(direction)[0].to_string()
}

/// Returns the first line of each finding.
fn finding_summaries(direction: Direction, state: &State, inventory: &Inventory) -> Vec<String> {
    let findings = check(direction, state, inventory).into_iter();
    findings
        .map(|finding| finding.to_string().lines().take(1).collect())
        .collect()
}

#[test]
fn engines_are_demoted_only_when_all_are_paired() {
    let mut state = mixed_group();
    // e1 has the manager role but is not a raft member.
    node(&mut state, "e1").manager_status = None;
    assert_eq!(next_step(&state, ToSwarmd), "demote the Engine on e1, e2");
    pair::unlink(node(&mut state, "e2"));
    assert_eq!(state.steps(ToSwarmd)[0], Step::AwaitPairs);
    state.local_status = None;
    assert_eq!(state.steps(ToSwarmd)[0], Step::TakeLeadership);
    demote(node(&mut state, "s2"));
    assert_eq!(next_step(&state, ToSwarmd), "start a swarmd manager on e2");
}

#[test]
fn swarmd_is_demoted_only_when_all_engines_have_joined() {
    let mut state = mixed_group();
    assert_eq!(next_step(&state, ToEngines), "demote s2");
    node(&mut state, "e1").manager_status = None;
    assert_eq!(state.steps(ToEngines)[0], Step::AwaitPromotions);
    demote(node(&mut state, "e2"));
    assert_eq!(next_step(&state, ToEngines), "promote the Engine on e2");
}

#[test]
fn steps_wait_for_lagging_members() {
    let mut state = mixed_group();
    state.ensure_managers_healthy().unwrap();
    // Add a member that has acknowledged no entries.
    state
        .local_status
        .as_mut()
        .unwrap()
        .members
        .push(MemberStatus::default());
    assert!(state.ensure_managers_healthy().is_err());
}

#[test]
fn steps_wait_for_disconnected_nodes() {
    let mut state = mixed_group();
    state.ensure_connected(RiskPolicy::Reject).unwrap();
    node(&mut state, "e2").status = None;
    assert!(state.ensure_connected(RiskPolicy::Accept).is_err());

    demote(node(&mut state, "e2"));
    for status in [node_status::State::Unknown, node_status::State::Down] {
        node(&mut state, "e2")
            .status
            .get_or_insert_default()
            .set_state(status);
        assert!(state.ensure_connected(RiskPolicy::Reject).is_err());
        state.ensure_connected(RiskPolicy::Accept).unwrap();
    }
}

#[test]
fn force_accepts_risks_but_not_blockers() {
    let mut state = mixed_group();
    let mut inventory = Inventory {
        unknown_fields: vec!["field 99".into()],
        ..Default::default()
    };
    let findings = check(ToSwarmd, &state, &inventory);
    assert!(ensure_unblocked(&findings, RiskPolicy::Reject).is_err());
    assert!(ensure_unblocked(&findings, RiskPolicy::Accept).is_ok());

    inventory.services.push(service_on_port_2378());
    (inventory.cluster.id, inventory.cluster.fips) = ("c".into(), true);
    node(&mut state, "e2").manager_status = Some(ManagerStatus::default());
    assert!(ensure_unblocked(&check(ToSwarmd, &state, &inventory), RiskPolicy::Accept).is_err());
    assert_eq!(
        finding_summaries(ToSwarmd, &state, &inventory),
        [
            "Blocker: unreachable managers reduce the quorum margin: e2",
            "Blocker: FIPS mode is mandatory in cluster: c",
            "Blocker: services publish the port of a swarmd: web",
            "Risk: swarmd would drop fields of a newer Engine: field 99",
            "Note: every node must be able to reach: 10.0.0.1:2378, 10.0.0.2:2378",
        ]
    );
}

#[test]
fn root_that_swarmd_cannot_sign_with_is_a_blocker() {
    let dir = tempfile::tempdir().unwrap();
    for (curve, is_blocked) in [("P-256", false), ("P-521", true)] {
        let line = format!(
            "req -x509 -nodes -subj /CN=ca -keyout key -newkey ec -pkeyopt ec_paramgen_curve:{curve}"
        );
        let mut openssl = std::process::Command::new("openssl");
        let output = openssl.args(line.split(' ')).current_dir(&dir).output();
        let mut inventory = Inventory::default();
        inventory.cluster.root_ca.get_or_insert_default().ca_cert = output.unwrap().stdout;

        let findings = finding_summaries(ToSwarmd, &mixed_group(), &inventory);
        let blocker = "Blocker: swarmd cannot sign with the root CA";
        assert_eq!(findings[0].starts_with(blocker), is_blocked, "{findings:?}");
    }
}

#[test]
fn revert_needs_engines_with_a_free_port() {
    let (mut state, mut inventory) = (mixed_group(), Inventory::default());
    inventory.removed_nodes = Some(Vec::new());
    // Give s1 the address of e1, with port 2377.
    node(&mut state, "s1").manager_status = node(&mut state, "e1").manager_status.clone();
    demote(node(&mut state, "e1"));
    assert_eq!(
        finding_summaries(ToEngines, &state, &inventory),
        [
            "Risk: swarmd occupies port 2377, which its Engine will need: s1",
            "Note: Docker keeps no history of changes, so it will be dropped from cluster: "
        ]
    );
    state.nodes.retain(|node| node.id.starts_with('s'));
    assert_eq!(
        finding_summaries(ToEngines, &state, &inventory),
        ["Blocker: fewer managers would remain: 0 instead of 2"]
    );
}

/// Returns a service with a local volume.
fn database(name: &str, replicas: u64) -> Service {
    let mut service = Service::default();
    let spec = service.spec.get_or_insert_default();
    spec.annotations.get_or_insert_default().name = name.into();
    spec.mode = Some(service_spec::Mode::Replicated(ReplicatedService {
        replicas,
    }));
    spec.task.get_or_insert_default().runtime =
        Some(task_spec::Runtime::Container(ContainerSpec {
            mounts: vec![Mount {
                r#type: mount::Type::Volume.into(),
                source: "data".into(),
                ..Default::default()
            }],
            ..Default::default()
        }));
    service
}

#[test]
fn migration_stops_if_no_manager_could_find_the_data_of_a_service() {
    let edited = |name: &str, edit: &dyn Fn(&mut ServiceSpec)| {
        let mut service = database(name, 0);
        edit(service.spec.get_or_insert_default());
        service
    };
    let services = vec![
        database("running", 1),
        database("idle", 0),
        database("pending", 1),
        edited("pinned", &|spec| {
            let task = spec.task.get_or_insert_default();
            task.placement.get_or_insert_default().constraints = vec!["node.hostname==e1".into()];
        }),
        edited("labelled", &|spec| {
            let labels = &mut spec.annotations.get_or_insert_default().labels;
            labels.insert(AFFINITY_LABEL.into(), "none".into());
        }),
        edited("strict", &|spec| {
            let labels = &mut spec.annotations.get_or_insert_default().labels;
            labels.insert(AFFINITY_LABEL.into(), "require".into());
        }),
        edited("one-off", &|spec| {
            let restart = spec
                .task
                .get_or_insert_default()
                .restart
                .insert(Default::default());
            restart.set_condition(restart_policy::RestartCondition::None);
        }),
    ];
    let inventory = Inventory {
        services,
        located: ["running".to_owned()].into(),
        ..Default::default()
    };
    let about_data = |state: &State| {
        let mut summaries = finding_summaries(ToSwarmd, state, &inventory);
        summaries.retain(|summary| summary.contains(" data "));
        summaries
    };

    let mut state = mixed_group();
    assert_eq!(
        about_data(&state),
        [
            "Blocker: no task shows which node has the data of services: idle, pending, strict",
            "Note: services will wait for the node with their data while it is down or drained: \
             running, pending"
        ]
    );

    // On one host, the data cannot be anywhere else.
    state.nodes.retain(|node| node.id.ends_with('1'));
    assert_eq!(about_data(&state), [""; 0]);
}

#[test]
fn revert_names_services_that_rely_on_volume_affinity() {
    let inventory = Inventory {
        services: vec![database("web", 0)],
        removed_nodes: Some(Vec::new()),
        ..Default::default()
    };
    let report = finding_summaries(ToEngines, &mixed_group(), &inventory).concat();
    assert!(
        report.contains("local volumes in services: web"),
        "{report}"
    );
}

#[test]
fn revert_finds_engines_whose_join_address_would_not_respond() {
    let (e1, e2, s2) = ("10.0.0.1:2377", "10.0.0.2:2377", "10.0.0.2:2378");
    let former_manager = "10.0.0.9:2377";
    // The join addresses of e1 and e2, and the Engines that could not join raft once promoted.
    for (join_addrs, expected) in [
        ([None, Some(e1)], vec![]),
        ([Some(e2), Some(s2)], vec![]),
        ([Some(e1), None], vec!["e1"]),
        ([None, Some("unknown")], vec!["e2"]),
        ([Some(e2), Some(e1)], vec!["e1", "e2"]),
        ([Some(former_manager), Some(e1)], vec!["e1", "e2"]),
    ] {
        let (mut state, mut engines) = (mixed_group(), vec!["e1", "e2"]);
        for (id, addr) in engines.iter().zip(join_addrs) {
            demote(node(&mut state, id));
            pair::set_addresses(node(&mut state, id), addr, None);
        }
        let report = finding_summaries(ToEngines, &state, &Inventory::default()).concat();
        engines.retain(|id| report.contains(id));
        assert_eq!(engines, expected, "{join_addrs:?}");
    }
}

#[test]
fn port_and_quorum_margin_are_checked_before_any_swarmd_joins() {
    let (mut state, mut inventory) = (mixed_group(), Inventory::default());
    state.nodes.retain(|node| node.id == "e1");
    inventory.services.push(service_on_port_2378());
    assert_eq!(
        finding_summaries(ToSwarmd, &state, &inventory),
        [
            "Blocker: services publish the port of a swarmd: web",
            "Note: there is no quorum margin, because the only managers are: e1",
        ]
    );
}

#[test]
fn active_swarmd_worker_blocks_a_revert_unless_it_is_paired() {
    let mut state = mixed_group();
    demote(node(&mut state, "s2"));
    demote(node(&mut state, "e2"));
    let is_blocked = |state: &State| {
        let findings = finding_summaries(ToEngines, state, &Inventory::default());
        findings.iter().any(|it| it.contains("on swarmd workers"))
    };
    // Only the promotion of an Engine drains the pair.
    assert!(is_blocked(&state));

    demote(node(&mut state, "e1"));
    assert!(!is_blocked(&state));

    pair::unlink(node(&mut state, "s2"));
    assert!(is_blocked(&state));
}

#[test]
fn revert_finds_revocations_that_engines_would_ignore() {
    let mut inventory = Inventory {
        removed_nodes: Some(vec!["unlisted".into()]),
        ..Default::default()
    };
    // Engines know only the revocations in the cluster object, which the revert fills up.
    assert!(finding_summaries(ToEngines, &mixed_group(), &inventory).is_empty());

    for id in (0..swarm_manager::api::LISTED_REVOCATIONS_MAX).map(|number| number.to_string()) {
        let blacklist = &mut inventory.cluster.blacklisted_certificates;
        blacklist.insert(id.clone(), BlacklistedCertificate::default());
        inventory.removed_nodes.get_or_insert_default().push(id);
    }
    assert_eq!(
        finding_summaries(ToEngines, &mixed_group(), &inventory),
        ["Risk: Engines would accept the certificates of removed nodes: unlisted"]
    );

    inventory.cluster.id = "c1".into();
    inventory.removed_nodes = None;
    assert_eq!(
        finding_summaries(ToEngines, &mixed_group(), &inventory),
        ["Note: revoked certificates were not checked in cluster: c1"]
    );
}

#[test]
fn revert_prints_the_obstacles_of_the_manager_and_waits_only_for_temporary_ones() {
    let obstacle = |problem: &str, is_temporary| RevertObstacle {
        problem: problem.into(),
        objects: vec!["a".into(), "b".into()],
        is_temporary,
        ..Default::default()
    };
    let inventory = Inventory {
        revert_obstacles: vec![
            obstacle("late nodes", true),
            obstacle("placeholders", false),
        ],
        removed_nodes: Some(Vec::new()),
        ..Default::default()
    };
    assert_eq!(
        finding_summaries(ToEngines, &mixed_group(), &inventory),
        ["Blocker: placeholders: a, b", "Note: late nodes: a, b"]
    );
}

/// Before a cluster is handed back to Docker Engines as its managers, the operator is told which
/// services rely on a feature that Engines lack.
#[test]
fn revert_names_the_stack_settings_that_engines_would_ignore() {
    // Returns a service with one label. Only the presence of the label matters, not its value.
    let service = |name: &str, label: &str, mode, container| {
        let mut service = Service::default();
        let spec = service.spec.get_or_insert_default();
        let annotations = spec.annotations.get_or_insert_default();
        annotations.name = name.into();
        annotations.labels.insert(label.into(), "1".into());
        spec.mode = Some(mode);
        spec.task.get_or_insert_default().runtime = Some(task_spec::Runtime::Container(container));
        service
    };

    // This container has a secret and a local volume, which Engines treat differently. The secret
    // matters only in a stack and the volume only in a replicated service, so both give a finding
    // for `db`, and neither for the job `report`.
    let mut container = ContainerSpec::default();
    container.secrets.push(SecretReference::default());
    container.mounts.push(Mount {
        r#type: mount::Type::Volume.into(),
        source: "data".into(),
        ..Default::default()
    });
    let job = service_spec::Mode::GlobalJob(GlobalJob {});
    let replicated = service_spec::Mode::Replicated(ReplicatedService { replicas: 1 });

    // `web` has a release command, `api` has dependencies, `etcd` has a disruption budget, `report`
    // has a schedule, and `db` belongs to a stack. The cluster also has a registry login. The removed
    // nodes are listed as none, since `None` would add a note that they were not checked.
    let inventory = Inventory {
        services: vec![
            service(
                "web",
                "swarmmanager.release-command",
                replicated,
                ContainerSpec::default(),
            ),
            service(
                "api",
                "swarmmanager.after",
                replicated,
                ContainerSpec::default(),
            ),
            service(
                "etcd",
                "swarmmanager.max-unavailable",
                replicated,
                ContainerSpec::default(),
            ),
            service("report", "swarmmanager.schedule", job, container.clone()),
            service("db", "com.docker.stack.namespace", replicated, container),
        ],
        logins: vec!["registry.example".into()],
        removed_nodes: Some(Vec::new()),
        ..Default::default()
    };

    // Every feature gets a finding, and the most severe come first. The managers of `mixed_group`
    // are two Engines and two `swarmd` nodes, and cause no finding themselves.
    assert_eq!(
        finding_summaries(ToEngines, &mixed_group(), &inventory),
        [
            "Risk: Engines would ignore the logins to registries: registry.example",
            "Risk: Engines would ignore the label swarmmanager.max-unavailable of services: etcd",
            "Risk: Engines would ignore the schedules of jobs: report",
            "Note: Engines would not run the release commands of services: web",
            "Note: Engines would not wait for the dependencies of services: api",
            "Note: Engines cannot change the secrets and configs of stack services: db",
            "Note: Engines would not return tasks to their local volumes in services: db",
        ]
    );
}

#[test]
fn authorization_plugins_and_tcp_listeners_are_risks() {
    let mut state = mixed_group();
    let description = node(&mut state, "e2").description.get_or_insert_default();
    description
        .engine
        .get_or_insert_default()
        .plugins
        .push(PluginDescription {
            r#type: "Authorization".into(),
            name: "opa".into(),
        });
    let inventory = Inventory {
        tcp_listeners: vec!["tcp://0.0.0.0:2376".into()],
        ..Default::default()
    };
    assert_eq!(
        finding_summaries(ToSwarmd, &state, &inventory)[..2],
        [
            "Risk: authorization plugins would not be asked about swarm commands on: e2",
            "Risk: this host's Engine would stop serving swarm commands at: tcp://0.0.0.0:2376",
        ]
    );
}

fn named(name: &str) -> Option<Annotations> {
    Some(Annotations {
        name: name.into(),
        ..Default::default()
    })
}

fn driver(name: &str) -> Option<Driver> {
    Some(Driver {
        name: name.into(),
        ..Default::default()
    })
}

#[test]
fn drivers_that_swarmd_would_not_call_are_blockers() {
    let mut state = mixed_group();
    for (id, r#type, name) in [
        ("e1", "csicontroller", "disk:latest"),
        ("e2", "csicontroller", "disk:latest"),
        ("e1", "secretprovider", "vault:latest"),
        ("e2", "Volume", "vault:latest"),
    ] {
        let description = node(&mut state, id).description.get_or_insert_default();
        let plugins = &mut description.engine.get_or_insert_default().plugins;
        let (r#type, name) = (r#type.into(), name.into());
        plugins.push(PluginDescription { r#type, name });
    }
    let network = |name, network_driver, ipam_driver| Network {
        spec: Some(NetworkSpec {
            annotations: named(name),
            driver_config: driver(network_driver),
            ipam: Some(IpamOptions {
                driver: driver(ipam_driver),
                ..Default::default()
            }),
            ..Default::default()
        }),
        ..Default::default()
    };
    let driver_use = |object: &str, driver: &str, kind| DriverUse {
        object: object.into(),
        driver: driver.into(),
        kind,
    };
    let inventory = Inventory {
        networks: vec![
            network("plain", "overlay", "default"),
            // Each Engine calls the IPAM driver of a node-local network.
            network("lan", "macvlan", "dhcp"),
            network("mesh", "weave", ""),
            network("pooled", "overlay", "infoblox"),
        ],
        driver_uses: vec![
            driver_use("volume data", "disk", PluginType::CsiController),
            driver_use("volume old", "disk:1", PluginType::CsiController),
            driver_use("secret key", "vault", PluginType::SecretProvider),
        ],
        ..Default::default()
    };
    assert_eq!(
        finding_summaries(ToSwarmd, &state, &inventory)[..2],
        [
            "Blocker: swarmd does not call the network and IPAM plugins of networks: \
             mesh (weave), pooled (infoblox)",
            "Blocker: swarmd would not find the drivers of: \
             volume old (disk:1 on e1, e2), secret key (vault on e2)",
        ]
    );
}

#[test]
fn plans_name_the_cluster_volumes_that_engines_endanger() {
    use volume_publish_status::State::{PendingNodeUnpublish, Published};
    let volume = |name, driver_name, state: volume_publish_status::State| Volume {
        spec: Some(VolumeSpec {
            annotations: named(name),
            driver: driver(driver_name),
            ..Default::default()
        }),
        publish_status: vec![VolumePublishStatus {
            state: state.into(),
            ..Default::default()
        }],
        ..Default::default()
    };
    let inventory = Inventory {
        volumes: vec![
            volume("a", "disk:latest", Published),
            volume("b", "disk", Published),
            volume("c", "disk:latest", PendingNodeUnpublish),
        ],
        removed_nodes: Some(Vec::new()),
        ..Default::default()
    };
    assert_eq!(
        finding_summaries(ToEngines, &mixed_group(), &inventory),
        [
            "Risk: Engines never attach volumes whose driver is named without its tag: b",
            "Risk: Engines may never finish attaching or detaching volumes: c",
            "Note: Engines can give an unshared volume to two nodes, and skip attaching volumes: \
             a, b, c",
        ]
    );
    let note = "Note: Docker may have left stale mounts of volumes: a, b, c".to_owned();
    assert!(finding_summaries(ToSwarmd, &mixed_group(), &inventory).contains(&note));
}

#[test]
fn engine_listeners_become_valid_settings() {
    let flags = "dockerd -H fd:// -Htcp://0.0.0.0:2400 --host=[::1] --tlsverify --tlscacert /ca ";
    let config = serde_json::json!({ "hosts": ["unix:///s", "tcp://"], "tlskey": "/key" });
    let settings = super::client::listener_settings(&flags.replace(' ', "\0"), &config);
    let files = "cacert=/ca,cert=/root/.docker/cert.pem,key=/key";
    let expected = [":2376", "0.0.0.0:2400", "[::1]:2376"].map(|a| format!("tcp://{a},{files}"));
    assert_eq!(settings, expected);
    for setting in settings {
        let parsed = setting.parse::<swarm_manager::docker_api::ListenerSetting>();
        assert_eq!(parsed.unwrap().scope, None);
    }
}

/// Returns the view from the paired host of `e1`, with a service that mounts the Docker socket.
pub(super) fn observe(cluster: State) -> Observation {
    Observation {
        host: HostState {
            engine_id: "e1".into(),
            is_paired: true,
            has_setting: true,
            swarmd: Some(Membership::Active),
            ..Default::default()
        },
        cluster,
        socket_users: SocketUsers {
            services: vec![Service::default()],
            ..Default::default()
        },
    }
}

fn created_at(seconds: i64) -> Option<Meta> {
    Some(Meta {
        created_at: Some(prost_types::Timestamp { seconds, nanos: 0 }),
        ..Default::default()
    })
}

fn running_task(id: &str, node_id: &str, created: i64) -> Task {
    let mut task = Task {
        id: id.into(),
        node_id: node_id.into(),
        meta: created_at(created),
        ..Default::default()
    };
    let status = task.status.get_or_insert_default();
    status.set_state(TaskState::Running);
    task
}

#[test]
fn only_the_last_host_changes_the_cluster() {
    let mut seen = observe(mixed_group());
    let s2 = node(&mut seen.cluster, "s2").clone();
    seen.cluster.nodes.retain(|node| node.id.starts_with('e'));
    seen.cluster.local_status = None;
    let plan = seen.plan(ToSwarmd);
    assert_eq!(plan.actions, [Action::Join]);
    assert_eq!(plan.awaited_hosts, ["e2"]);

    seen.cluster.nodes.push(s2);
    let plan = seen.plan(ToSwarmd);
    assert_eq!(
        plan.actions,
        [
            Action::Join,
            Action::Cluster(Step::TakeLeadership),
            Action::RestartServices,
            Action::Cluster(Step::DemoteEngines(vec!["e1".into(), "e2".into()])),
            Action::Cluster(Step::AwaitDemotions),
        ]
    );
    assert!(plan.awaited_hosts.is_empty());
}

#[test]
fn host_that_has_joined_waits_for_the_others() {
    let mut seen = observe(mixed_group());
    seen.cluster.nodes.retain(|node| node.id != "s2");
    let plan = seen.plan(ToSwarmd);
    assert_eq!(plan.actions, []);
    assert_eq!(plan.awaited_hosts, ["e2"]);
}

#[test]
fn only_tasks_from_before_the_pairing_are_replaced() {
    let mut seen = observe(mixed_group());
    node(&mut seen.cluster, "s1").meta = created_at(10);
    node(&mut seen.cluster, "s2").meta = created_at(20);
    seen.socket_users.tasks = vec![
        running_task("new", "e1", 15),
        running_task("elsewhere", "worker", 5),
        running_task("old", "e2", 15),
    ];
    assert_eq!(seen.stale_tasks(ToSwarmd), [&seen.socket_users.tasks[2]]);
    assert_eq!(seen.plan(ToSwarmd).actions[0], Action::RestartServices);

    let status = seen.socket_users.tasks[2].status.get_or_insert_default();
    status.set_state(TaskState::Shutdown);
    let actions = seen.plan(ToSwarmd).actions;
    assert!(!actions.contains(&Action::RestartServices));
}

#[test]
fn revert_waits_until_every_swarmd_allows_engines() {
    let mut seen = observe(mixed_group());
    let member = |host| MemberStatus {
        node_id: format!("s{host}"),
        host_id: format!("e{host}"),
        reachable: true,
        ..Default::default()
    };
    seen.cluster.local_status.as_mut().unwrap().members = vec![member(1), member(2)];
    let plan = seen.plan(ToEngines);
    assert_eq!(plan.actions, [Action::AllowEngines]);
    assert_eq!(plan.awaited_hosts, ["e2"]);

    seen.cluster.local_status.as_mut().unwrap().members[1].allows_engine_managers = true;
    let actions = seen.plan(ToEngines).actions;
    assert_eq!(actions[0], Action::AllowEngines);
    assert_eq!(actions[1].to_string(), "demote s2");
}

#[test]
fn revert_of_a_host_continues_after_each_action() {
    let mut seen = observe(mixed_group());
    assert!(seen.has_local_member());
    for id in ["s1", "s2"] {
        demote(node(&mut seen.cluster, id));
    }
    assert!(!seen.has_local_member());
    // An Engine leader has erased the record.
    let swarmd = node(&mut seen.cluster, "s1");
    pair::unlink(swarmd);
    swarmd.description.as_mut().unwrap().hostname = "e1-swarmd".into();
    seen.socket_users.tasks = vec![running_task("t1", "e1", 0), running_task("t2", "e2", 0)];
    let next = |seen: &Observation| seen.plan(ToEngines).actions.into_iter().next();

    assert_eq!(next(&seen), Some(Action::Leave));
    seen.host.swarmd = Some(Membership::Inactive);
    assert_eq!(next(&seen), Some(Action::Unpair));
    (seen.host.swarmd, seen.host.is_paired) = (None, false);
    seen.host.stale_containers = vec!["proxy.1.t1".into()];
    assert_eq!(next(&seen), Some(Action::Unpair));
    seen.host.has_setting = false;
    assert_eq!(
        next(&seen).unwrap().to_string(),
        "remove the node e1-swarmd"
    );
    seen.cluster.nodes.retain(|node| node.id != "s1");
    assert_eq!(next(&seen), Some(Action::RestartServices));
    seen.host.stale_containers.clear();
    assert_eq!(next(&seen), None);
    assert_eq!(Vec::from_iter(seen.paired_hosts().map(|it| &it.id)), ["e2"]);
}

#[test]
fn revert_replaces_no_task_that_an_engine_could_start_without_its_data() {
    let mut seen = observe(mixed_group());
    seen.socket_users.tasks = vec![running_task("t1", "e1", 0)];
    seen.socket_users.tasks[0].service_id = "portainer".into();
    seen.host.stale_containers = vec!["portainer.1.t1".into()];
    assert_eq!(seen.stale_tasks(ToEngines).len(), 1);
    seen.socket_users.unpinned_ids = vec!["portainer".into()];
    // A pin holds a single replica on its node.
    for (replicas, restarted) in [(1, 1), (2, 0)] {
        let mut service = Service {
            id: "portainer".into(),
            ..Default::default()
        };
        let mode = service_spec::Mode::Replicated(ReplicatedService { replicas });
        service.spec.get_or_insert_default().mode = Some(mode);
        seen.socket_users.services = vec![service];
        assert_eq!(seen.stale_tasks(ToEngines).len(), restarted);
    }
    seen.cluster.nodes.retain(|node| node.id != "e2");
    assert_eq!(seen.stale_tasks(ToEngines).len(), 1);
}

#[test]
fn revert_first_ends_a_join_that_keeps_failing() {
    let mut seen = observe(mixed_group());
    seen.host.swarmd_id = Some("s1".into());
    seen.host.swarmd = Some(Membership::Failed("refused".into()));
    assert_eq!(seen.unjoined_node(), None);
    assert_ne!(seen.plan(ToEngines).actions[0], Action::Leave);

    let swarmd = node(&mut seen.cluster, "s1");
    (swarmd.description, swarmd.manager_status) = (None, None);
    assert!(!seen.has_local_member());
    assert_eq!(seen.plan(ToEngines).actions[0], Action::Leave);
}

#[test]
fn next_swarmd_takes_the_port_of_the_others() {
    let (mut state, mut inventory) = (mixed_group(), Inventory::default());
    state.nodes.retain(|node| node.id != "s2");
    let status = node(&mut state, "s1").manager_status.as_mut().unwrap();
    status.addr = "10.0.0.1:2400".into();
    assert_eq!(inventory.swarmd_port(&state), 2400);
    state.nodes.retain(|node| node.id != "s1");
    assert_eq!(inventory.swarmd_port(&state), 2378);

    inventory.services.push(service_on_port_2378());
    assert!(ensure_unblocked(&check(ToSwarmd, &state, &inventory), RiskPolicy::Accept).is_err());
    inventory.requested_port = Some(2379);
    assert!(ensure_unblocked(&check(ToSwarmd, &state, &inventory), RiskPolicy::Reject).is_ok());
}
