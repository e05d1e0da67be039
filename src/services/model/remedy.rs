//! The remedies that doctor, `explain` and `swarmctl` print for problems with the users' data.
//!
//! They are values, so that tests can run them. In a list, the first never gives up data, and one
//! that does comes last. Commands name nodes by ID, because a node chooses its own hostname and
//! could inject shell syntax through it.

use std::fmt;

use crate::api::labels::AFFINITY_LABEL;
use crate::api::naming::node_display_name;
use crate::api::types::Node;
use crate::api::types::volume_publish_status::State as PublishState;
use crate::storage::dir::remedy::shell_word;

/// A deploy that brought a removed constraint back could be a pin to a node without the data.
const IN_STACK_FILE: &str = ", and make the same change in its stack file";

/// A node, which may have been removed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeRef {
    pub id: String,
    pub name: String,
}

impl From<&Node> for NodeRef {
    fn from(node: &Node) -> NodeRef {
        NodeRef {
            id: node.id.clone(),
            name: node_display_name(node),
        }
    }
}

/// An act of an operator. `Display` gives the instruction, with commands in backticks. Services are
/// given by name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Remedy {
    StartNode {
        node: NodeRef,
    },
    ActivateNode {
        node: NodeRef,
    },
    /// Undo the removal of a node, and start it.
    RestoreNode {
        node: NodeRef,
    },
    /// Declare that the volumes of `old` are on another node, which may not have joined yet.
    ReplaceNode {
        old: NodeRef,
        new: Option<NodeRef>,
    },
    /// Move a service to a node, removing the constraints that the node does not meet.
    Pin {
        service: String,
        node: NodeRef,
        unmet: Vec<String>,
    },
    RemoveConstraints {
        service: String,
        constraints: Vec<String>,
    },
    /// Replace a service's tasks, so that they are placed again.
    Restart {
        service: String,
    },
    /// Bring data to a task that cannot be moved to it.
    CopyVolumes {
        volumes: Vec<String>,
        from: NodeRef,
        to: NodeRef,
    },
    /// Give a service the volume affinity `require`.
    Require {
        service: String,
    },
    RequireByDefault,
    Explain {
        service: String,
    },
    /// Give up the data of volumes on a node.
    ReleaseVolumes {
        volumes: Vec<String>,
        node: NodeRef,
    },
    /// Create a cluster volume.
    CreateVolume {
        volume: String,
    },
    /// Create another cluster volume in a group.
    AddToGroup {
        group: String,
    },
    /// Use the member of a group that belongs to a removed service.
    TakeOverMember {
        volume: String,
        service: String,
    },
    ActivateVolume {
        volume: String,
    },
    MountReadOnly {
        volume: String,
    },
    /// Remove the cause for which calls to a CSI plugin fail or hang.
    RepairDriver {
        driver: String,
        /// The state of the publish status whose call has failed, if any.
        failed_in: Option<PublishState>,
    },
    /// Find out why a node does not let go of a cluster volume.
    ReadEngineLog {
        node: NodeRef,
    },
    /// Make a service stop a task before it starts the successor.
    StopFirst {
        service: String,
    },
    /// End another task's use of a cluster volume.
    StopRival {
        task: String,
        volume: String,
    },
    /// Declare that a node is off for good, which frees its cluster volumes.
    RemoveNode {
        node: NodeRef,
    },
    /// Detach a cluster volume from a node that has not let go of it.
    ReleaseClusterVolume {
        volume: String,
        node: NodeRef,
    },
}

/// Returns the advice for a driver that works, but refuses to attach or detach a disk.
fn refusal_advice(failed_in: Option<PublishState>) -> &'static str {
    match failed_in {
        Some(PublishState::PendingPublish) => {
            "; if the disk is attached to another node, as after the restore of a backup, \
             constrain the service to that node until its task runs"
        }
        Some(PublishState::PendingUnpublish) => {
            "; if the old host still has the disk mounted, stop its containers and unmount the \
             disk there, or reboot that host"
        }
        _ => "",
    }
}

impl fmt::Display for Remedy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Remedy::StartNode { node } => write!(f, "start or reconnect node {}", node.name),
            Remedy::ActivateNode { node } => write!(f, "run `swarmctl node activate {}`", node.id),
            Remedy::RestoreNode {
                node: NodeRef { id, name },
            } => {
                write!(f, "run `swarmctl node restore {id}` and start node {name}")
            }
            Remedy::ReplaceNode {
                old,
                new: Some(new),
            } => write!(
                f,
                "if the new node {} has the disk of the old one, run `swarmctl node replace {} {}`",
                new.name, old.id, new.id
            ),
            Remedy::ReplaceNode { old, new: None } => write!(
                f,
                "once another node has all volumes of node {}, run `swarmctl node replace {} NODE`",
                old.name, old.id
            ),
            Remedy::Pin {
                service,
                node: NodeRef { id, name },
                unmet,
            } => write!(
                f,
                "to use the data on node {name}, run `swarmctl service update \
                 {}--constraint-add node.id=={id} {service}`{}",
                removal_flags(unmet),
                if unmet.is_empty() { "" } else { IN_STACK_FILE }
            ),
            Remedy::RemoveConstraints {
                service,
                constraints,
            } => {
                let flags = removal_flags(constraints);
                write!(
                    f,
                    "run `swarmctl service update {flags}{service}`{IN_STACK_FILE}"
                )
            }
            Remedy::Restart { service } => {
                write!(f, "run `swarmctl service update --force {service}`")
            }
            Remedy::CopyVolumes { volumes, from, to } => write!(
                f,
                "scale the service to 0, save what it has written on node {}, copy the data there \
                 from node {}, then run `swarmctl volume release --node {} {}`",
                to.name,
                from.name,
                from.id,
                volumes.join(" ")
            ),
            Remedy::Require { service } => write!(
                f,
                "run `swarmctl service update --label-add {AFFINITY_LABEL}=require {service}`, and \
                 add that label to its stack file"
            ),
            Remedy::RequireByDefault => {
                write!(f, "run `swarmctl cluster update --volume-affinity require`")
            }
            Remedy::Explain { service } => {
                write!(
                    f,
                    "remove the cause that `swarmctl service explain {service}` shows"
                )
            }
            Remedy::ReleaseVolumes {
                volumes,
                node: NodeRef { id, name },
            } => write!(
                f,
                "to go on without the data on node {name}, which is then lost to the service, run \
                 `swarmctl volume release --node {id} {}`",
                volumes.join(" ")
            ),
            Remedy::CreateVolume { volume } => write!(
                f,
                "run `docker volume create --driver PLUGIN --type mount {}`, which a stack file \
                 does not do",
                shell_word(volume)
            ),
            Remedy::AddToGroup { group } => write!(
                f,
                "run `docker volume create --driver PLUGIN --type mount --group {} NAME` for each \
                 task that has no volume",
                shell_word(group)
            ),
            Remedy::TakeOverMember { volume, service } => write!(
                f,
                "to take over the data of the removed service {service}, use that service name, \
                 mount volume {volume} by name, or run `docker volume rm --force {}`, which keeps \
                 the disk, and create it as before",
                shell_word(volume)
            ),
            Remedy::ActivateVolume { volume } => write!(
                f,
                "run `docker volume update --availability active {}`",
                shell_word(volume)
            ),
            Remedy::MountReadOnly { volume } => {
                write!(f, "add `readonly` to the mount of volume {volume}")
            }
            Remedy::RepairDriver { driver, failed_in } => write!(
                f,
                "check plugin {driver} on the leader with `docker plugin ls` and `journalctl -u \
                 docker`{}; the call is retried",
                refusal_advice(*failed_in)
            ),
            Remedy::ReadEngineLog { node } => write!(
                f,
                "if that lasts, find the cause in `journalctl -u docker` on node {}",
                node.name
            ),
            Remedy::StopFirst { service } => write!(
                f,
                "run `swarmctl service update --update-order stop-first --rollback-order \
                 stop-first {service}`{IN_STACK_FILE}"
            ),
            Remedy::StopRival { task, volume } => write!(
                f,
                "scale down or move the service of task {task}, or mount `group:NAME` instead of \
                 volume {volume} to give each task its own; a backup can dump over the network, or \
                 mount a volume with `--sharing onewriter` read-only"
            ),
            Remedy::RemoveNode {
                node: NodeRef { id, name },
            } => write!(
                f,
                "if node {name} is powered off for good, run `swarmctl node rm --force {id}`"
            ),
            Remedy::ReleaseClusterVolume {
                volume,
                node: NodeRef { id, name },
            } => write!(
                f,
                "if node {name} can no longer write to the volume, run `swarmctl volume release \
                 --node {id} {}`",
                shell_word(volume)
            ),
        }
    }
}

/// Formats remedies of which the operator chooses one.
pub fn alternatives(remedies: &[Remedy]) -> String {
    Vec::from_iter(remedies.iter().map(Remedy::to_string)).join("; or ")
}

fn removal_flags(constraints: &[String]) -> String {
    let flag = |constraint: &String| format!("--constraint-rm {} ", shell_word(constraint));
    constraints.iter().map(flag).collect()
}
