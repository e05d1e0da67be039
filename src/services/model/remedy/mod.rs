//! The remedies that doctor, `explain` and `swarmctl` print.
//!
//! They are values, so that tests can run them. A list has options of which the operator chooses
//! one, and each is printed on its own line. The first never gives up data, and those that do come
//! last.

mod managers;
mod names;
mod tasks;

use std::fmt;

use crate::api::admin::ServiceMove;
use crate::api::labels::AFFINITY_LABEL;
use crate::api::naming::{is_unprintable, node_display_name};
use crate::api::pair::stale_mount_command;
use crate::api::task::is_global;
use crate::api::types::{Node, Service, Task};
use crate::storage::dir::remedy::shell_word;
pub use managers::{ManagerRemedy, Quoted, Rejoin};
pub use names::NodeNames;
pub use tasks::TaskRemedy;

/// The reminder that follows a change of a service, which the next deploy would otherwise undo. A
/// constraint that comes back could then move the service to a node without its data.
pub(super) const IN_STACK_FILE: &str = ", and make the same change in its stack file";

/// Number of down workers up to which they are more likely to be rebooting than to be gone for good.
const REBOOTING_WORKERS_MAX: usize = 5;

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

/// A subcommand of `swarmctl service` that shows the cause of a failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum_macros::Display)]
#[strum(serialize_all = "lowercase")]
pub enum Report {
    Explain,
    Logs,
    Ps,
}

/// The way to try again after a failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Retry {
    Correct,
    Deploy,
    Restart,
    Run,
}

/// An action for the operator. Services are given by name, and an `id` is that of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Remedy {
    StartNode {
        node: NodeRef,
    },
    ActivateNode {
        node: NodeRef,
    },
    UnlockHost {
        node: NodeRef,
    },
    /// Drain a down node, so that the tasks which it may still be running are replaced.
    GiveUpTasks {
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
    /// Move a service to a node, removing the constraints that the node does not meet. The new
    /// constraint has the ID, because another node could take the name later.
    Pin {
        service: String,
        node: NodeRef,
        unmet: Vec<String>,
    },
    /// Move a service to the node to which the operator has copied its data. `None` stands for any of
    /// many nodes.
    UseCopy {
        service: String,
        node: Option<NodeRef>,
    },
    RemoveConstraints {
        service: String,
        constraints: Vec<String>,
    },
    /// Replace a service's tasks, so that they are placed again.
    Restart {
        service: String,
    },
    /// Copy local volumes to a task's node, because the task cannot move to the node with the data.
    CopyVolumes {
        volumes: Vec<String>,
        from: NodeRef,
        to: NodeRef,
    },
    /// Move a replica, such as `db.1`, and its data to a node of the operator's choice.
    Move {
        replica: String,
    },
    /// Move a replica with its own data to the `node` with the volume that it reads.
    MoveToInput {
        replica: String,
        node: NodeRef,
    },
    /// Go on with an interrupted move to `node`.
    FinishMove {
        replica: String,
        node: NodeRef,
    },
    /// Give up a move from `node`, and remove its partial copy.
    CancelMove {
        replica: String,
        node: NodeRef,
    },
    /// Make a service's tasks run only on the node that has their local volumes.
    Require {
        service: String,
    },
    Explain {
        service: String,
    },
    /// Give up the data of volumes on a node.
    ReleaseVolumes {
        volumes: Vec<String>,
        node: NodeRef,
    },
    /// Give up the output of a service, which may be running, so that it can go to its input.
    FollowInput {
        service: String,
        replicas: u64,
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
    /// Reuse a volume of a group that is still reserved for a replica of a removed service.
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
    },
    /// Tell the scheduler the zone of a node, which Engines do not report.
    LabelTopology {
        id: String,
        keys: Vec<String>,
    },
    /// Run a task where its disk is attached without the cluster's knowledge.
    FollowDisk,
    /// Unmount a disk by hand, so that its driver agrees to detach it.
    UnmountDisk,
    /// Free a cluster volume without the detach that its driver refuses.
    SkipDetach {
        volume: String,
        id: String,
    },
    /// Find out why a node does not start or stop a task, or let go of a cluster volume.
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
    Manager(ManagerRemedy),
    DemoteNode {
        id: String,
    },
    CancelDemotion {
        id: String,
    },
    /// Make a former manager one again, because only that manager can give its Engine a new key.
    ReplaceEngineKey {
        id: String,
    },
    RenewCertificate {
        id: String,
    },
    /// Restart an Engine that accepts no tasks.
    RestartEngine {
        id: String,
    },
    /// Make a container mount the Docker socket again, because its mount refers to an old socket.
    RemountSocket {
        container: String,
    },
    /// Give a new identity to the host at `addr`, whose disk is a copy of a node's.
    RejoinCopy {
        addr: String,
    },
    KeepCopy,
    /// Stop the host at `addr`, which a restore has replaced.
    StopOldHost {
        addr: String,
    },
    /// Resume orchestration, which is paused after the restore of a backup.
    Resume,
    RemovePlaceholders,
    /// Remove the down workers, of which `count` have an address in a network that is short of them.
    PruneNodes {
        count: usize,
    },
    FreeAddresses,
    EnlargeNetwork,
    FreeSubnets,
    /// Find out why a service's tasks fail, and try again.
    Investigate {
        service: String,
        with: Report,
        then: Retry,
    },
    RollBack {
        service: String,
    },
    /// Run a job, which also makes its schedule continue from the present.
    ResumeSchedule {
        service: String,
    },
    /// Retry a rollback that is stuck.
    Update {
        service: String,
    },
    /// Give a service the volume affinity `prefer`, with which it may start without its data.
    Prefer {
        service: String,
    },
    /// Give a service the volume affinity `prefer`, because every node has its directories.
    DeclareShared {
        service: String,
    },
    /// Give each replica of a database its own files.
    SeparateSlots {
        service: String,
    },
    /// End the use of one database's files by two services.
    RemoveEither {
        services: [String; 2],
    },
    /// Keep a database in a named volume instead of the anonymous one at `target`.
    NameVolume {
        target: String,
        is_global: bool,
    },
    /// Decide for each service with local volumes whether it may move to a node without its data.
    ChooseAffinity,
    /// Create a cluster volume again, with a valid access mode.
    RecreateVolume {
        volume: String,
    },
    Task(TaskRemedy),
    /// Give a node the label, as `KEY=VALUE`, that a constraint asks for.
    LabelNode {
        id: String,
        label: String,
    },
    /// Keep services off a node, to make room for a task that can run only there. A forced update
    /// would not do: it may place the new tasks on the same node.
    MoveAway {
        services: Vec<String>,
        node: NodeRef,
    },
}

impl Remedy {
    pub(crate) fn name_volume(service: &Service, target: &str) -> Remedy {
        Remedy::NameVolume {
            target: target.to_owned(),
            is_global: is_global(service),
        }
    }

    pub fn cancel_move(stored: &ServiceMove) -> Remedy {
        Remedy::CancelMove {
            replica: stored.name(),
            node: NodeRef {
                id: stored.source_id.clone(),
                name: stored.source_name.clone(),
            },
        }
    }

    /// Returns the two ways to end a move, beginning with the one that its command last took.
    pub(crate) fn end_move(stored: &ServiceMove) -> Vec<Remedy> {
        let finish = Remedy::FinishMove {
            replica: stored.name(),
            node: NodeRef {
                id: stored.target_id.clone(),
                name: stored.target_name.clone(),
            },
        };
        let mut remedies = vec![finish, Remedy::cancel_move(stored)];
        remedies.rotate_left(stored.is_cancelled.into());
        remedies
    }

    /// Returns the remedies for a network that is short of addresses, of which `down_workers` are
    /// held by workers that are down. A node keeps its addresses until it is removed, since it may
    /// still be running. Workers that an autoscaler has deleted can thus fill the ingress network.
    pub(crate) fn for_addresses(down_workers: usize) -> Vec<Remedy> {
        let mut remedies = vec![Remedy::FreeAddresses, Remedy::EnlargeNetwork];
        let prune = Remedy::PruneNodes {
            count: down_workers,
        };
        if down_workers > REBOOTING_WORKERS_MAX {
            remedies.insert(0, prune);
        } else if down_workers > 0 {
            remedies.push(prune);
        }
        remedies
    }

    /// Returns the remedy for two tasks whose databases have the same files. `new` is the later one.
    pub(crate) fn separate(new: &Task, old: &Task) -> Remedy {
        let services = [new, old].map(|task| task.service_annotations().name.clone());
        match services {
            [service, other] if service == other => Remedy::SeparateSlots { service },
            services => Remedy::RemoveEither { services },
        }
    }

    /// Returns the instruction as one line, with commands in backticks.
    pub fn text(&self, names: &NodeNames) -> String {
        let text = match self {
            Remedy::StartNode { node } => format!("start or reconnect node {}", node.name),
            Remedy::UnlockHost { node } => format!(
                "on node {}, start swarmd if it is stopped, and run `swarmctl unlock`",
                node.name
            ),
            Remedy::GiveUpTasks { node } => format!(
                "if the task's container on node {} has stopped, or may run twice, run `docker node \
                 update --availability drain {}`",
                node.name,
                names.word(&node.id)
            ),
            Remedy::ActivateNode { node } => {
                format!("run `swarmctl node activate {}`", names.word(&node.id))
            }
            Remedy::RestoreNode {
                node: NodeRef { id, name },
            } => {
                format!("run `swarmctl node restore {id}` and start node {name}")
            }
            Remedy::ReplaceNode {
                old,
                new: Some(new),
            } => format!(
                "if the new node {} has the disk of the old one, run `swarmctl node replace {} {}`",
                new.name,
                names.word(&old.id),
                names.word(&new.id)
            ),
            Remedy::ReplaceNode { old, new: None } => format!(
                "once another node has all volumes of node {}, run `swarmctl node replace {} NODE`",
                old.name,
                names.word(&old.id)
            ),
            Remedy::Pin {
                service,
                node: NodeRef { id, name },
                unmet,
            } => format!(
                "to use the data on node {name}, run `swarmctl service update \
                 {}--constraint-add node.id=={id} {service}`{}",
                removal_flags(unmet),
                if unmet.is_empty() { "" } else { IN_STACK_FILE }
            ),
            Remedy::UseCopy { service, node } => {
                let (name, constraint) = match node {
                    Some(NodeRef { id, name }) => (name.as_str(), format!("node.id=={id}")),
                    None => ("NODE", "node.hostname==NODE".to_owned()),
                };
                format!(
                    "if you have copied the current data to node {name}, run `swarmctl service \
                     update --constraint-add {constraint} {service}`"
                )
            }
            Remedy::RemoveConstraints {
                service,
                constraints,
            } => {
                let flags = removal_flags(constraints);
                format!("run `swarmctl service update {flags}{service}`{IN_STACK_FILE}")
            }
            Remedy::Restart { service } => {
                format!("run `swarmctl service update --force {service}`")
            }
            Remedy::CopyVolumes { volumes, from, to } => format!(
                "scale the service to 0, save what it has written on node {}, copy the data there \
                 from node {}, then run `swarmctl volume release --node {} {}`",
                to.name,
                from.name,
                names.word(&from.id),
                shell_words(volumes)
            ),
            Remedy::Move { replica } => {
                format!("to move it with its data, run `swarmctl service move {replica} NODE`")
            }
            Remedy::MoveToInput { replica, node } => format!(
                "to follow its input with its own data, run `swarmctl service move {replica} {}`",
                names.word(&node.id)
            ),
            Remedy::FinishMove { replica, node } => format!(
                "to finish the move to node {}, run `swarmctl service move {replica} {}`",
                node.name,
                names.word(&node.id)
            ),
            Remedy::CancelMove { replica, node } => format!(
                "to stay on node {} and remove the partial copy, run `swarmctl service move {replica} {}`",
                node.name,
                names.word(&node.id)
            ),
            Remedy::Require { service } => format!(
                "run `swarmctl service update --label-add {AFFINITY_LABEL}=require {service}`, and \
                 add that label to its stack file"
            ),
            Remedy::Explain { service } => {
                format!("remove the cause that `swarmctl service explain {service}` shows")
            }
            Remedy::ReleaseVolumes {
                volumes,
                node: NodeRef { id, name },
            } => format!(
                "to go on without the data on node {name}, which is then lost to the service, run \
                 `swarmctl volume release --node {} {}`",
                names.word(id),
                shell_words(volumes)
            ),
            Remedy::FollowInput {
                service,
                replicas,
                volumes,
                node: NodeRef { id, name },
            } => format!(
                "to follow its input without the data on node {name}, run `docker service scale \
                 {service}=0`, `swarmctl volume release --node {} {}` and `docker service scale \
                 {service}={replicas}`",
                names.word(id),
                shell_words(volumes)
            ),
            Remedy::CreateVolume { volume } => format!(
                "run `docker volume create --driver PLUGIN --type mount {}`, which a stack file \
                 does not do",
                shell_word(volume)
            ),
            Remedy::AddToGroup { group } => format!(
                "run `docker volume create --driver PLUGIN --type mount --group {} NAME` for each \
                 task that has no volume",
                shell_word(group)
            ),
            Remedy::TakeOverMember { volume, service } => format!(
                "to take over the data of the removed service {service}, use that service name, \
                 mount volume {volume} by name, or run `docker volume rm --force {}`, which keeps \
                 the disk, and create it as before",
                shell_word(volume)
            ),
            Remedy::ActivateVolume { volume } => format!(
                "run `docker volume update --availability active {}`",
                shell_word(volume)
            ),
            Remedy::MountReadOnly { volume } => {
                format!("add `readonly` to the mount of volume {volume}")
            }
            Remedy::RepairDriver { driver } => format!(
                "check plugin {driver} on the leader with `docker plugin ls` and `journalctl -u \
                 docker`; the call is retried"
            ),
            Remedy::LabelTopology { id, keys } => {
                let flags = keys
                    .iter()
                    .map(|key| format!("--label-add {}=VALUE ", shell_word(key)));
                format!(
                    "if the node cannot reach the disk, give it its topology with `docker node \
                     update {}{}`, and update the service with --force",
                    String::from_iter(flags),
                    names.word(id)
                )
            }
            Remedy::FollowDisk => String::from(
                "if the disk is attached to another node, as after the restore of a backup, \
                 constrain the service to that node until its task runs",
            ),
            Remedy::UnmountDisk => String::from(
                "if the old host still has the disk mounted, stop its containers and unmount the \
                 disk there, or reboot that host",
            ),
            Remedy::SkipDetach { volume, id } => format!(
                "if the storage service shows that the disk is not attached there, run `swarmctl \
                 volume release --node {} {}`",
                names.word(id),
                shell_word(volume)
            ),
            Remedy::ReadEngineLog { node } => format!(
                "if that lasts, find the cause in `journalctl -u docker` on node {}",
                node.name
            ),
            Remedy::StopFirst { service } => format!(
                "run `swarmctl service update --update-order stop-first --rollback-order \
                 stop-first {service}`{IN_STACK_FILE}"
            ),
            Remedy::StopRival { task, volume } => format!(
                "scale down or move the service of task {task}, or mount `group:NAME` instead of \
                 volume {volume} to give each task its own; a backup can dump over the network, or \
                 mount a volume with `--sharing onewriter` read-only"
            ),
            Remedy::RemoveNode {
                node: NodeRef { id, name },
            } => format!(
                "if node {name} is powered off for good, run `swarmctl node rm --force {}`",
                names.word(id)
            ),
            Remedy::ReleaseClusterVolume {
                volume,
                node: NodeRef { id, name },
            } => format!(
                "if node {name} can no longer write to the volume, run `swarmctl volume release \
                 --node {} {}`",
                names.word(id),
                shell_word(volume)
            ),
            Remedy::Manager(remedy) => remedy.to_string(),
            Remedy::DemoteNode { id } => format!(
                "if it is lost for good, run `swarmctl node demote {}`",
                names.word(id)
            ),
            Remedy::CancelDemotion { id } => format!(
                "cancel the demotion with `swarmctl node promote {}`",
                names.word(id)
            ),
            Remedy::ReplaceEngineKey { id } => format!(
                "start that host, and run `swarmctl unlock` there if it is locked; then run `docker \
                 node promote {0}`, and `docker node demote {0}` once it is ready",
                names.word(id)
            ),
            Remedy::RenewCertificate { id } => {
                format!("run `swarmctl node renew {}`", names.word(id))
            }
            Remedy::RestartEngine { id } => format!(
                "if that lasts, correct any endless template in the services of `docker node ps \
                 {id}`, then run `systemctl restart docker` there, which stops its containers"
            ),
            Remedy::RemountSocket { container } => {
                format!("run `{}` there", stale_mount_command(container))
            }
            Remedy::RejoinCopy { addr } => {
                format!("run `docker swarm leave` on the host at {addr}, and join it as a new node")
            }
            Remedy::Resume => String::from(
                "deploy your current stack files, then run `swarmctl cluster resume`, which shows \
                 what it will stop",
            ),
            Remedy::RemovePlaceholders => String::from(
                "save what you need of their logs and anonymous volumes, then run `swarmctl \
                 cluster remove-placeholders`",
            ),
            Remedy::StopOldHost { addr } => {
                format!("turn off the host at {addr}, and keep its disk, which may have newer data")
            }
            Remedy::KeepCopy => String::from(
                "to go on with its volumes instead, shut both hosts down, and after a minute \
                 start only that one",
            ),
            Remedy::PruneNodes { count } => format!(
                "down workers hold {count} of the addresses; if all down workers are gone for good, \
                 run `swarmctl node prune --down-for 0s`"
            ),
            Remedy::FreeAddresses => String::from(
                "free addresses with `swarmctl service scale`; each task, service and node uses \
                 one, and an update needs a spare one",
            ),
            Remedy::EnlargeNetwork => String::from(
                "move services to a larger network: `swarmctl network create --subnet 0.0.0.0/20 \
                 NAME`",
            ),
            Remedy::FreeSubnets => String::from(
                "remove unused networks with `swarmctl network rm`, or give new ones a `--subnet` \
                 outside the pool",
            ),
            Remedy::Investigate {
                service,
                with,
                then,
            } => {
                let then = match then {
                    Retry::Correct => "correct the service or roll it back".to_owned(),
                    Retry::Deploy => "deploy again".to_owned(),
                    Retry::Restart => format!("`swarmctl service update --force {service}`"),
                    Retry::Run => format!("`swarmctl service run {service}`"),
                };
                format!("find the cause with `swarmctl service {with} {service}`, then {then}")
            }
            Remedy::ResumeSchedule { service } => format!(
                "if the clock is right now, and the job may run again for those times, run \
                 `swarmctl service run {service}`"
            ),
            Remedy::RollBack { service } => format!("run `swarmctl service rollback {service}`"),
            Remedy::Update { service } => format!("run `swarmctl service update {service}`"),
            Remedy::Prefer { service } => format!(
                "for a proxy, a cache or shared storage, which may start on another node without \
                 the local data, run `swarmctl service update --label-add {AFFINITY_LABEL}=prefer \
                 {service}`{IN_STACK_FILE}"
            ),
            Remedy::DeclareShared { service } => format!(
                "if every node has that path on shared storage, run `swarmctl service update \
                 --label-add {AFFINITY_LABEL}=prefer {service}`{IN_STACK_FILE}"
            ),
            Remedy::SeparateSlots { service } => format!(
                "run `docker service scale {service}=1`; or add `-{{{{.Task.Slot}}}}` to the name of its \
                 volume or directory, after copying each replica's data to that name on its node"
            ),
            Remedy::RemoveEither {
                services: [first, second],
            } => format!(
                "if one of the services {first} and {second} is no server, mount the data there with \
                 :ro, or label it {AFFINITY_LABEL}=none; if {first} replaces {second}, run `docker \
                 service rm {second}`; otherwise give {first} its own volume or directory"
            ),
            Remedy::NameVolume { target, is_global } => format!(
                "save a dump of any data that it has, and mount a named volume at exactly that path, \
                 as in {}; if the data may be lost, add the label {AFFINITY_LABEL}={}",
                shell_word(&format!("data:{target}")),
                if *is_global { "none" } else { "prefer" }
            ),
            Remedy::ChooseAffinity => format!(
                "give a proxy, a cache or a service on shared storage the label \
                 `{AFFINITY_LABEL}=prefer`, so that it moves, and a database \
                 `{AFFINITY_LABEL}=require`"
            ),
            Remedy::RecreateVolume { volume } => format!(
                "stop its tasks, run `docker volume rm --force {}`, which keeps the disk, and \
                 create it again with `--scope single`",
                shell_word(volume)
            ),
            Remedy::Task(remedy) => remedy.to_string(),
            Remedy::LabelNode { id, label } => format!(
                "label a node, as with `swarmctl node update --label-add {} {}`, or change the \
                 constraint",
                shell_word(label),
                names.word(id)
            ),
            Remedy::MoveAway {
                services,
                node: NodeRef { id, name },
            } => {
                let update = format!("swarmctl service update --constraint-add 'node.id!={id}'");
                let commands: Vec<String> = services
                    .iter()
                    .map(|service| format!("{update} {service}"))
                    .collect();
                format!(
                    "to make room on node {name}, run `{}`; the constraint can be removed \
                     afterwards",
                    commands.join(" && ")
                )
            }
        };

        // A line break in a constraint must not forge another remedy.
        text.replace(is_unprintable, " ")
    }
}

impl From<ManagerRemedy> for Remedy {
    fn from(remedy: ManagerRemedy) -> Remedy {
        Remedy::Manager(remedy)
    }
}

/// The instruction, with node IDs in its commands.
impl fmt::Display for Remedy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text(&NodeNames::default()))
    }
}

/// Returns the command that removes a volume from its Engine, where the containers of ended tasks still
/// use it.
pub fn volume_removal(name: &str) -> String {
    volume_removal_steps(name).join("; ")
}

/// Returns the two commands of [`volume_removal`].
pub fn volume_removal_steps(name: &str) -> [String; 2] {
    let name = shell_word(name);
    [
        format!("docker ps -aqf volume={name} | xargs -r docker rm"),
        format!("docker volume rm {name}"),
    ]
}

fn shell_words(words: &[String]) -> String {
    let quoted: Vec<String> = words.iter().map(|word| shell_word(word)).collect();
    quoted.join(" ")
}

pub(super) fn removal_flags(constraints: &[String]) -> String {
    let flag = |constraint: &String| format!("--constraint-rm {} ", shell_word(constraint));
    constraints.iter().map(flag).collect()
}
