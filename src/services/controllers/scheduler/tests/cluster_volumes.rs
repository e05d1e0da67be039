//! Tests of the choice of cluster volumes within one pass, before anything is committed.

use super::*;
use crate::api::types::task_spec::Runtime;
use crate::api::types::volume_access_mode::{Scope, Sharing};
use crate::api::types::volume_spec::VolumeAvailability;
use crate::api::types::{
    Annotations, ContainerSpec, Driver, Mount, NodeCsiInfo, Topology, Volume, VolumeAccessMode,
    VolumeInfo, VolumeSpec, mount,
};

fn zone(name: &str) -> Topology {
    let segments = [("zone".to_owned(), name.to_owned())].into();
    Topology { segments }
}

fn node_with_driver(id: &str, labels: &[(&str, &str)], topology: Option<Topology>) -> Node {
    let mut node = node(id, 1, labels);
    node.description.get_or_insert_default().csi_info = vec![NodeCsiInfo {
        plugin_name: "disk:latest".to_owned(),
        node_id: id.to_owned(),
        max_volumes_per_node: 0,
        accessible_topology: topology,
    }];
    node
}

fn volume(scope: Scope, sharing: Sharing) -> Volume {
    Volume {
        id: "v".to_owned(),
        spec: Some(VolumeSpec {
            annotations: Some(Annotations {
                name: "data".to_owned(),
                ..Default::default()
            }),
            driver: Some(Driver {
                name: "disk".to_owned(),
                ..Default::default()
            }),
            access_mode: Some(VolumeAccessMode {
                scope: scope as i32,
                sharing: sharing as i32,
                access_type: None,
            }),
            ..Default::default()
        }),
        volume_info: Some(VolumeInfo {
            volume_id: "disk-1".to_owned(),
            ..Default::default()
        }),
        ..Default::default()
    }
}

/// Returns a task of a service of its own, which mounts `data` once for each of `readonly`.
fn user(id: &str, readonly: &[bool]) -> Task {
    let mounts = readonly.iter().enumerate().map(|(at, readonly)| Mount {
        r#type: mount::Type::Cluster as i32,
        source: "data".to_owned(),
        target: format!("/{at}"),
        readonly: *readonly,
        ..Default::default()
    });
    let mut task = task(id, id, 0, &[]);
    task.spec.get_or_insert_default().runtime = Some(Runtime::Container(ContainerSpec {
        mounts: mounts.collect(),
        ..Default::default()
    }));
    task
}

/// Runs a pass, and returns its placements as `task@node`.
fn place(nodes: Vec<Node>, volume: Volume, tasks: Vec<Task>) -> String {
    let mut state = state(nodes, tasks);
    state.nodes.reservations.observe_volume(&Arc::new(volume));
    let (placed, _) = summarize(&state.pass(Instant::now()).0);
    let placed = placed.iter().map(|(task, node)| format!("{task}@{node}"));
    Vec::from_iter(placed).join(" ")
}

#[test]
fn access_mode_limits_the_tasks_and_their_nodes() {
    use Scope::{MultiNode, SingleNode};
    for (scope, sharing, expected) in [
        (SingleNode, Sharing::None, "w1@n1"),
        (SingleNode, Sharing::ReadOnly, "r1@n1 r2@n1"),
        (SingleNode, Sharing::OneWriter, "w1@n1 r1@n1 r2@n1"),
        (SingleNode, Sharing::All, "w1@n1 w2@n1 r1@n1 r2@n1"),
        (MultiNode, Sharing::None, "w1@n1"),
        (MultiNode, Sharing::ReadOnly, "r1@n1 r2@n2"),
        (MultiNode, Sharing::OneWriter, "w1@n1 r1@n2 r2@n1"),
        (MultiNode, Sharing::All, "w1@n1 w2@n2 r1@n1 r2@n2"),
    ] {
        let nodes = ["n1", "n2"].map(|id| node_with_driver(id, &[], None));
        let tasks = ["w1", "w2", "r1", "r2"].map(|id| user(id, &[id.starts_with('r')]));
        let placed = place(nodes.into(), volume(scope, sharing), tasks.into());
        assert_eq!(placed, expected, "{scope:?} {sharing:?}");
    }
}

#[test]
fn volume_that_was_created_paused_is_used_once_it_is_active() {
    let nodes = vec![node_with_driver("n1", &[], None)];
    let mut state = state(nodes, vec![user("t", &[false])]);
    for (availability, expected) in [
        (VolumeAvailability::Pause, 0),
        (VolumeAvailability::Active, 1),
    ] {
        let mut volume = volume(Scope::SingleNode, Sharing::None);
        let spec = volume.spec.get_or_insert_default();
        spec.set_availability(availability);
        state.nodes.reservations.observe_volume(&Arc::new(volume));
        let (placed, _) = summarize(&state.pass(Instant::now()).0);
        assert_eq!(placed.len(), expected, "{availability:?}");
    }
}

#[test]
fn earlier_mounts_of_a_task_count_as_users() {
    for (readonly, expected) in [([false, true], "t@n1"), ([false, false], "")] {
        let nodes = vec![node_with_driver("n1", &[], None)];
        let volume = volume(Scope::SingleNode, Sharing::OneWriter);
        assert_eq!(place(nodes, volume, vec![user("t", &readonly)]), expected);
    }
}

#[test]
fn node_needs_the_driver_and_no_other_zone() {
    let (in_a, in_b) = (&[("zone", "a")], &[("zone", "b")]);
    for (node, fits) in [
        (node("n1", 1, in_a), false),
        (node_with_driver("n1", &[], None), true),
        (node_with_driver("n1", in_a, None), true),
        (node_with_driver("n1", in_b, None), false),
        (node_with_driver("n1", in_b, Some(zone("a"))), true),
        (node_with_driver("n1", in_a, Some(zone("b"))), false),
    ] {
        let mut volume = volume(Scope::SingleNode, Sharing::None);
        let info = volume.volume_info.get_or_insert_default();
        info.accessible_topology = vec![zone("c"), zone("a")];
        let placed = place(vec![node.clone()], volume, vec![user("t", &[false])]);
        assert_eq!(!placed.is_empty(), fits, "{node:?}");
    }
}
