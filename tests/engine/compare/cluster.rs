//! Comparison cases for nodes and the cluster object. Each [`Case`] is one call that must have the
//! same result on an Engine's manager and on ours.

use super::calls::{Case, LastObjects, MISSING_ID, case};
use super::specs::*;
use swarm_manager::api::types::*;

pub fn cases() -> Vec<Case> {
    let mut cases = nodes();
    cases.extend(cluster());
    cases
}

/// Returns a case that applies `change` to the spec of the cluster's only node.
fn update_node(name: &'static str, change: fn(&mut NodeSpec)) -> Case {
    case(name, move |objects| {
        let mut spec = objects.node.spec.clone().unwrap_or_default();
        change(&mut spec);
        UpdateNodeRequest {
            node_id: objects.node.id.clone(),
            node_version: objects.node.meta.unwrap_or_default().version,
            spec: Some(spec),
        }
    })
    .retry_conflicts()
}

fn nodes() -> Vec<Case> {
    let get = |name, id: fn(&LastObjects) -> String| {
        case(name, move |objects| GetNodeRequest {
            node_id: id(objects),
        })
    };
    let list = |name, filters: fn() -> list_nodes_request::Filters| {
        case(name, move |_| ListNodesRequest {
            filters: Some(filters()),
        })
    };
    let remove = |name, id: fn(&LastObjects) -> String| {
        case(name, move |objects| RemoveNodeRequest {
            node_id: id(objects),
            force: false,
        })
    };
    let force_remove = |name, id: fn(&LastObjects) -> String| {
        case(name, move |objects| RemoveNodeRequest {
            node_id: id(objects),
            force: true,
        })
    };
    vec![
        get("get node without ID", |_| String::new()).expect_error("invalid argument"),
        get("get node that is missing", |_| MISSING_ID.to_owned()).expect_error("not found"),
        get("get node", |objects| objects.node.id.clone()),
        list("list workers", || list_nodes_request::Filters {
            roles: vec![NodeRole::Worker as i32],
            ..Default::default()
        }),
        list("list managers and workers", || {
            list_nodes_request::Filters {
                roles: vec![NodeRole::Manager as i32, NodeRole::Worker as i32],
                memberships: vec![node_spec::Membership::Accepted as i32],
                ..Default::default()
            }
        }),
        list("list nodes by a node label", || {
            list_nodes_request::Filters {
                node_labels: [("zone".to_owned(), String::new())].into(),
                ..Default::default()
            }
        }),
        update_node("label a node", |spec| {
            spec.annotations = labelled("", "zone", "a");
        }),
        list("list nodes by that node label", || {
            list_nodes_request::Filters {
                node_labels: [("zone".to_owned(), String::new())].into(),
                ..Default::default()
            }
        }),
        list("list nodes by an engine label", || {
            list_nodes_request::Filters {
                labels: [("zone".to_owned(), String::new())].into(),
                ..Default::default()
            }
        }),
        update_node("drain the node", |spec| {
            spec.availability = node_spec::Availability::Drain as i32;
        }),
        update_node("activate the node", |spec| {
            spec.availability = node_spec::Availability::Active as i32;
        }),
        update_node("demote the last manager", |spec| {
            spec.desired_role = NodeRole::Worker as i32;
        })
        .expect_error("attempting to demote the last manager of the swarm"),
        case("update node with a stale version", |objects| {
            UpdateNodeRequest {
                node_id: objects.node.id.clone(),
                node_version: Some(Version { index: 1 }),
                spec: objects.node.spec.clone(),
            }
        })
        .expect_error("update out of sequence"),
        case("update node without spec", |objects| UpdateNodeRequest {
            node_id: objects.node.id.clone(),
            node_version: Some(Version { index: 1 }),
            spec: None,
        })
        .expect_error("invalid argument"),
        case("update node that is missing", |objects| UpdateNodeRequest {
            node_id: MISSING_ID.to_owned(),
            node_version: Some(Version { index: 1 }),
            spec: objects.node.spec.clone(),
        })
        .expect_error("not found"),
        remove("remove node without ID", |_| String::new()).expect_error("invalid argument"),
        force_remove("remove node that is missing", |_| MISSING_ID.to_owned())
            .expect_error("not found"),
        remove("remove the manager", |objects| objects.node.id.clone())
            .expect_error("must be demoted to worker before removal"),
        force_remove("force-remove the manager", |objects| {
            objects.node.id.clone()
        })
        .expect_error("must be demoted to worker before removal"),
        update_node("unknown availability", |spec| spec.availability = 99),
        update_node("a known availability again", |spec| {
            spec.availability = node_spec::Availability::Active as i32;
        }),
    ]
}

fn update_cluster(name: &'static str, change: fn(&mut ClusterSpec)) -> Case {
    update_with_rotation(name, KeyRotation::default(), change)
}

/// Returns a case that applies `change` to the cluster's spec and requests a key `rotation`.
fn update_with_rotation(
    name: &'static str,
    rotation: KeyRotation,
    change: fn(&mut ClusterSpec),
) -> Case {
    case(name, move |objects| {
        let mut spec = objects.cluster.spec.clone().unwrap_or_default();
        change(&mut spec);
        UpdateClusterRequest {
            cluster_id: objects.cluster.id.clone(),
            cluster_version: objects.cluster.meta.unwrap_or_default().version,
            spec: Some(spec),
            rotation: Some(rotation),
        }
    })
    .retry_conflicts()
}

fn cluster() -> Vec<Case> {
    let get = |name, id: fn(&LastObjects) -> String| {
        case(name, move |objects| GetClusterRequest {
            cluster_id: id(objects),
        })
    };
    vec![
        get("get cluster without ID", |_| String::new()).expect_error("invalid argument"),
        get("get cluster that is missing", |_| MISSING_ID.to_owned()).expect_error("not found"),
        get("get cluster", |objects| objects.cluster.id.clone()),
        case("list clusters by another name", |_| ListClustersRequest {
            filters: Some(list_clusters_request::Filters {
                names: vec!["other".to_owned()],
                ..Default::default()
            }),
        }),
        case("update cluster without version", |objects| {
            UpdateClusterRequest {
                cluster_id: objects.cluster.id.clone(),
                spec: objects.cluster.spec.clone(),
                ..Default::default()
            }
        })
        .expect_error("invalid argument"),
        case("update cluster without spec", |objects| {
            UpdateClusterRequest {
                cluster_id: objects.cluster.id.clone(),
                cluster_version: Some(Version { index: 1 }),
                ..Default::default()
            }
        })
        .expect_error("invalid argument"),
        case("update cluster that is missing", |objects| {
            UpdateClusterRequest {
                cluster_id: MISSING_ID.to_owned(),
                cluster_version: Some(Version { index: 1 }),
                spec: objects.cluster.spec.clone(),
                rotation: None,
            }
        })
        .expect_error("not found"),
        case("update cluster with a stale version", |objects| {
            UpdateClusterRequest {
                cluster_id: objects.cluster.id.clone(),
                cluster_version: Some(Version { index: 1 }),
                spec: objects.cluster.spec.clone(),
                rotation: None,
            }
        })
        .expect_error("update out of sequence"),
        update_cluster("node certificates for 59 minutes", |spec| {
            spec.ca_config.get_or_insert_default().node_cert_expiry = seconds(59 * 60);
        }),
        update_cluster("node certificates for 1 hour", |spec| {
            spec.ca_config.get_or_insert_default().node_cert_expiry = seconds(3600);
        }),
        update_cluster("negative heartbeat period", |spec| {
            spec.dispatcher.get_or_insert_default().heartbeat_period = seconds(-1);
        }),
        update_cluster("malformed heartbeat period", |spec| {
            spec.dispatcher.get_or_insert_default().heartbeat_period = malformed_duration();
        }),
        update_cluster("rename the cluster", |spec| {
            spec.annotations = annotations("other");
        }),
        update_cluster("acceptance policy with md5", set_md5_acceptance_policy),
        update_cluster("election tick 1, heartbeat tick 10", |spec| {
            let raft = spec.raft.get_or_insert_default();
            (raft.heartbeat_tick, raft.election_tick) = (10, 1);
        }),
        update_cluster("valid ticks again", |spec| {
            let raft = spec.raft.get_or_insert_default();
            (raft.heartbeat_tick, raft.election_tick) = (1, 10);
        }),
        update_cluster("task history of 7", |spec| {
            let orchestration = spec.orchestration.get_or_insert_default();
            orchestration.task_history_retention_limit = 7;
        }),
        update_with_rotation(
            "rotate the worker token",
            KeyRotation {
                worker_join_token: true,
                ..Default::default()
            },
            |_| {},
        ),
        update_with_rotation(
            "rotate the manager token",
            KeyRotation {
                manager_join_token: true,
                ..Default::default()
            },
            |_| {},
        ),
        update_with_rotation(
            "rotate the unlock key while autolock is off",
            KeyRotation {
                manager_unlock_key: true,
                ..Default::default()
            },
            |_| {},
        ),
        update_cluster("a signing key without its certificate", |spec| {
            spec.ca_config.get_or_insert_default().signing_ca_key = b"key".to_vec();
        })
        .expect_error("the signing CA cert must also be provided"),
        update_cluster("an invalid signing certificate", |spec| {
            let config = spec.ca_config.get_or_insert_default();
            config.signing_ca_cert = b"certificate".to_vec();
            config.signing_ca_key = b"key".to_vec();
        }),
    ]
}

#[allow(deprecated)] // Old clients may still send it.
fn set_md5_acceptance_policy(spec: &mut ClusterSpec) {
    use acceptance_policy::{RoleAdmissionPolicy, role_admission_policy::Secret};
    let policy = RoleAdmissionPolicy {
        role: NodeRole::Worker as i32,
        autoaccept: true,
        secret: Some(Secret {
            data: b"data".to_vec(),
            alg: "md5".to_owned(),
        }),
    };
    spec.acceptance_policy = Some(AcceptancePolicy {
        policies: vec![policy],
    });
}
