//! Tests of each filter and its explanation.

use super::*;
use crate::api::types::port_config::PublishMode;
use crate::api::types::{
    ContainerSpec, Driver, Endpoint, Mount, PlacementPreference, PluginDescription, PortConfig,
    Shared, SpreadOver, mount,
};
use crate::services::testutil::objects;

fn task_with_container(container: ContainerSpec) -> Task {
    Task {
        spec: Some(Shared::new(TaskSpec {
            runtime: Some(Runtime::Container(container)),
            ..TaskSpec::default()
        })),
        ..Task::default()
    }
}

fn task_with_placement(placement: Placement) -> Task {
    Task {
        spec: Some(Shared::new(TaskSpec {
            placement: Some(placement),
            ..TaskSpec::default()
        })),
        ..Task::default()
    }
}

fn node_with_plugins(plugins: &[(&str, &str)]) -> Node {
    let mut node = objects::node("n");
    let engine = node
        .description
        .get_or_insert_default()
        .engine
        .get_or_insert_default();
    engine.plugins = plugins
        .iter()
        .map(|(kind, name)| PluginDescription {
            r#type: (*kind).to_owned(),
            name: (*name).to_owned(),
        })
        .collect();
    node
}

fn rejecting_filter(task: &Task, node: &Node) -> Option<Filter> {
    Requirements::of(task).static_rejection(node)
}

#[test]
fn container_attaches_on_a_drained_or_paused_node() {
    let mut attachment = Task::default();
    attachment.spec.get_or_insert_default().runtime = Some(Runtime::Attachment(Default::default()));
    for availability in [Availability::Drain, Availability::Pause] {
        let mut node = objects::node("n");
        let spec = node.spec.get_or_insert_default();
        spec.set_availability(availability);
        assert_eq!(rejecting_filter(&attachment, &node), None);
        let task = task_with_container(ContainerSpec::default());
        assert_eq!(rejecting_filter(&task, &node), Some(Filter::Ready));
    }
}

#[test]
fn platform_filter_accepts_architecture_aliases_and_empty_fields() {
    let platform = |os: &str, architecture: &str| Platform {
        architecture: architecture.to_owned(),
        os: os.to_owned(),
    };
    let needs = |os, architecture| {
        task_with_placement(Placement {
            platforms: vec![platform(os, architecture)],
            ..Placement::default()
        })
    };
    let node_with = |os, architecture| {
        let mut node = objects::node("n");
        node.description.get_or_insert_default().platform = Some(platform(os, architecture));
        node
    };
    let cases = [
        (needs("linux", "amd64"), node_with("linux", "x86_64"), None),
        (needs("linux", "x86_64"), node_with("linux", "amd64"), None),
        (needs("linux", "aarch64"), node_with("linux", "arm64"), None),
        (needs("linux", "386"), node_with("linux", "i686"), None),
        (needs("linux", "arm"), node_with("linux", "armv7l"), None),
        (needs("linux", ""), node_with("linux", "s390x"), None),
        (needs("", ""), node_with("linux", "s390x"), None),
        (
            needs("windows", "amd64"),
            node_with("linux", "amd64"),
            Some(Filter::Platform),
        ),
        (
            needs("linux", "arm"),
            node_with("linux", "arm64"),
            Some(Filter::Platform),
        ),
        // This node reports no platform.
        (needs("", ""), objects::node("n"), Some(Filter::Platform)),
        (Task::default(), objects::node("n"), None),
    ];
    for (number, (task, node, expected)) in cases.iter().enumerate() {
        assert_eq!(rejecting_filter(task, node), *expected, "case {number}");
    }
}

#[test]
fn executor_must_match_the_image() {
    let image = |image: &str| {
        task_with_container(ContainerSpec {
            image: image.to_owned(),
            ..ContainerSpec::default()
        })
    };
    let process_node = node_with_plugins(&[("Executor", "process")]);
    let container_node = node_with_plugins(&[("Volume", "local")]);
    // The image `host`, with no tag other than `latest`, asks for a process instead of a container.
    assert_eq!(rejecting_filter(&image("host"), &process_node), None);
    assert_eq!(rejecting_filter(&image("host:latest"), &process_node), None);
    assert_eq!(
        rejecting_filter(&image("host:1"), &process_node),
        Some(Filter::Executor)
    );
    assert_eq!(
        rejecting_filter(&image("nginx"), &process_node),
        Some(Filter::Executor)
    );
    assert_eq!(rejecting_filter(&image("nginx"), &container_node), None);
    assert_eq!(
        rejecting_filter(&image("host"), &container_node),
        Some(Filter::Executor)
    );
    assert_eq!(
        rejecting_filter(&Task::default(), &process_node),
        Some(Filter::Executor)
    );
}

#[test]
fn plugin_filter_requires_named_volume_and_log_drivers() {
    let volume = |kind: mount::Type, driver: &str| {
        task_with_container(ContainerSpec {
            mounts: vec![Mount {
                r#type: kind as i32,
                volume_options: Some(mount::VolumeOptions {
                    driver_config: Some(Driver {
                        name: driver.to_owned(),
                        ..Driver::default()
                    }),
                    ..mount::VolumeOptions::default()
                }),
                ..Mount::default()
            }],
            ..ContainerSpec::default()
        })
    };
    let log_driver_task = |name: &str| Task {
        spec: Some(Shared::new(TaskSpec {
            log_driver: Some(Driver {
                name: name.to_owned(),
                ..Driver::default()
            }),
            ..TaskSpec::default()
        })),
        ..Task::default()
    };
    let nodes = [
        node_with_plugins(&[("Volume", "vol:latest"), ("Log", "syslog")]),
        node_with_plugins(&[("Log", "vol")]),
        node_with_plugins(&[]),
    ];
    let missing = Some(Filter::Plugin);
    // A task, and the filter that rejects it on each of `nodes`.
    let cases = [
        (volume(mount::Type::Bind, "vol"), [None, None, None]),
        (volume(mount::Type::Volume, "local"), [None, None, None]),
        (volume(mount::Type::Volume, "vol"), [None, missing, missing]),
        (log_driver_task("none"), [None, None, None]),
        (log_driver_task(""), [None, None, None]),
        // A node that lists no log plugins is assumed to have them all.
        (log_driver_task("syslog"), [None, missing, None]),
    ];
    for (number, (task, expected)) in cases.iter().enumerate() {
        let actual = [0, 1, 2].map(|node| rejecting_filter(task, &nodes[node]));
        assert_eq!(actual, *expected, "case {number}");
    }
    let mut undescribed = objects::node("n");
    undescribed.description = None;
    assert_eq!(
        rejecting_filter(&volume(mount::Type::Volume, "vol"), &undescribed),
        Some(Filter::Executor)
    );
}

#[test]
fn used_host_port_and_replica_limit_reject_a_node() {
    let port = |protocol: i32, mode: PublishMode, published_port: u32| PortConfig {
        protocol,
        published_port,
        publish_mode: mode as i32,
        ..PortConfig::default()
    };
    let task = |ports: Vec<PortConfig>| Task {
        endpoint: Some(Endpoint {
            ports,
            ..Endpoint::default()
        }),
        ..Task::default()
    };
    // Protocol 0 is TCP, and 1 is UDP.
    let port_holder = task(vec![port(0, PublishMode::Host, 58)]);
    let mut nodes = Nodes::default();
    let index = nodes.set_node(&Arc::new(objects::node("n")));
    let usage = crate::services::model::filters::nodes::TaskUsage::of("web".into(), &port_holder);
    nodes.add_task(index, &"port_holder".into(), &usage, &[]);
    let evaluate = |task: &Task, service_tasks: u32| {
        let (node, info) = nodes.node_and_info(index).expect("the node exists");
        Requirements::of(task).rejected_by(node, info, service_tasks)
    };
    assert_eq!(evaluate(&port_holder, 0), Some(Filter::HostPort));
    assert_eq!(
        evaluate(&task(vec![port(1, PublishMode::Host, 58)]), 0),
        None
    );
    assert_eq!(
        evaluate(&task(vec![port(0, PublishMode::Ingress, 58)]), 0),
        None
    );
    assert_eq!(
        evaluate(&task(vec![port(0, PublishMode::Host, 0)]), 0),
        None
    );

    let limited = task_with_placement(Placement {
        max_replicas: 2,
        ..Placement::default()
    });
    assert_eq!(evaluate(&limited, 1), None);
    assert_eq!(evaluate(&limited, 2), Some(Filter::MaxReplicas));
}

#[test]
fn invalid_constraint_disables_all_constraints() {
    let with_constraints = |constraints: &[&str]| {
        task_with_placement(Placement {
            constraints: constraints.iter().map(|text| (*text).to_owned()).collect(),
            ..Placement::default()
        })
    };
    let node = objects::node("n");
    assert_eq!(
        rejecting_filter(&with_constraints(&["node.id == n"]), &node),
        None
    );
    assert_eq!(
        rejecting_filter(&with_constraints(&["node.id != n"]), &node),
        Some(Filter::Constraint)
    );
    assert_eq!(
        rejecting_filter(&with_constraints(&["node.id != n", "nonsense"]), &node),
        None
    );
}

#[test]
fn spread_labels_are_validated_deduplicated_and_limited() {
    let preference = |descriptor: &str| PlacementPreference {
        preference: Some(Preference::Spread(SpreadOver {
            spread_descriptor: descriptor.to_owned(),
        })),
    };
    let descriptors = [
        "NODE.Labels.Zone",
        "engine.labels.rack",
        "node.labels.",
        "node.hostname",
        "node.labels.Zone",
    ];
    let mut placement = Placement {
        preferences: descriptors.map(preference).to_vec(),
        ..Placement::default()
    };
    placement.preferences.push(PlacementPreference::default());
    let expected = [
        SpreadLabel::Node("Zone".to_owned()),
        SpreadLabel::Engine("rack".to_owned()),
    ];
    assert_eq!(
        Requirements::of(&task_with_placement(placement)).spread,
        expected
    );
    let excessive: Vec<String> = (0..10_000).map(|n| format!("node.labels.{n}")).collect();
    let placement = Placement {
        preferences: excessive.iter().map(|text| preference(text)).collect(),
        ..Placement::default()
    };
    assert_eq!(
        Requirements::of(&task_with_placement(placement))
            .spread
            .len(),
        SPREAD_LEVELS_MAX
    );
}

#[test]
fn explanation_lists_the_most_frequent_filter_first() {
    let text = |filters: &[Filter]| {
        let mut filter_counts = FilterCounts::default();
        filters.iter().for_each(|filter| filter_counts.add(*filter));
        filter_counts.to_string()
    };
    use Filter::*;
    assert_eq!(text(&[]), "");
    assert_eq!(
        text(&[Resource, Ready, Ready]),
        "2 nodes not available for new tasks; insufficient resources on 1 node"
    );
    assert_eq!(
        text(&[Platform, Constraint, Plugin, Plugin, HostPort, HostPort]),
        "missing plugin on 2 nodes; host-mode port already in use on 2 nodes; \
         scheduling constraints not satisfied on 1 node; unsupported platform on 1 node"
    );
    assert_eq!(
        text(&[MaxReplicas, MaxReplicas, Executor, Ready]),
        "max replicas per node limit exceed; 1 node not available for new tasks; \
         needs another executor on 1 node"
    );
    assert_eq!(
        text(&[Executor, Executor]),
        "needs another executor on 2 nodes"
    );
    let mut filter_counts = FilterCounts::default();
    filter_counts.add(Ready);
    filter_counts.remove(Ready);
    filter_counts.remove(Ready);
    assert_eq!(filter_counts, FilterCounts::default());
}
