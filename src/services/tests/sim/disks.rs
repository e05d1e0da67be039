//! A model of a disk service, with the CSI controllers of two drivers.
//!
//! The driver `disk` attaches, and `share` does not. Neither protects a disk: a call that a strict
//! driver would refuse breaks a [`Rule`] instead. A call runs to its end even if its caller is gone,
//! and other calls for that disk are refused meanwhile.
//!
//! | Fault | Behaviour of each call |
//! |---|---|
//! | `fail` | is refused |
//! | `hang` | has no effect, and is never answered |
//! | `lose` | takes effect, but its answer is an error |
//! | `slow` | takes some seconds |
//! | `late` | takes effect after the caller has given up |

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use strum_macros::{Display, EnumString};
use tokio::time::sleep;

use super::host::{service_name, task_name};
use super::{Hosts, Model, Rule, SharedModel, Trace, live_containers};
use crate::api::csi;
use crate::api::csi::volume_capability::access_mode::Mode;
use crate::api::types::volume_access_mode::{Scope, Sharing};
use crate::api::types::{Task, VolumeAttachment};
use crate::services::controllers::csi::controller::{
    CallError, Capabilities, Connector, Controller,
};

pub(super) const ATTACHING_DRIVER: &str = "disk:latest";
pub(super) const DRIVERS: [&str; 2] = [ATTACHING_DRIVER, "share:latest"];

/// The prefix that turns a node's ID into the one that the drivers have for it.
pub(super) const CSI_NODE_PREFIX: &str = "csi-";

const CALL_TIME: Duration = Duration::from_millis(100);
const SLOW_CALL_TIME: Duration = Duration::from_secs(5);
const LATE_CALL_TIME: Duration = Duration::from_secs(70);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Display, EnumString)]
#[strum(serialize_all = "lowercase")]
pub(super) enum Call {
    Connect,
    Create,
    Attach,
    Detach,
    Delete,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, EnumString)]
#[strum(serialize_all = "lowercase")]
pub(super) enum Fault {
    None,
    Fail,
    Hang,
    Lose,
    Slow,
    Late,
}

struct Disk {
    is_single_node: bool,
    /// By node ID, whether an operator has since said that the node is off.
    attached: BTreeMap<String, bool>,
}

/// The disks, by the name of their volume, which is also their ID.
#[derive(Default)]
pub(super) struct Disks {
    disks: BTreeMap<String, Disk>,
    pub faults: BTreeMap<Call, Fault>,
    /// The disk of each replica that has mounted a group, by service name, slot and target.
    members: BTreeMap<(String, u64, String), String>,
    /// The disks with a call in progress.
    busy: BTreeSet<String>,
    /// The disks whose volumes were removed by force, or freed without a detach. No rule holds for them.
    pub abandoned: BTreeSet<String>,
    /// The IDs of the tasks on nodes that an operator has said are off.
    pub given_up_tasks: BTreeSet<String>,
    /// The calls that have taken effect, and the Engines' node calls, since they were last printed.
    pub calls: Vec<String>,
}

impl Disks {
    pub(super) fn is_attached(&self, disk: &str, node_id: &str) -> bool {
        let disk = self.disks.get(disk);
        disk.is_some_and(|disk| disk.attached.contains_key(node_id))
    }

    /// Returns true if the disk is attached to the node, and must stay so while it is in use there.
    pub(super) fn is_protected(&self, name: &str, node_id: &str) -> bool {
        let disk = self.disks.get(name);
        !self.abandoned.contains(name)
            && disk.is_some_and(|disk| disk.attached.get(node_id) == Some(&false))
    }

    /// Notes the disk on which a replica starts. Returns its earlier one, if that still exists.
    fn change_member(&mut self, task: &Task, target: &str, disk: &str) -> Option<String> {
        let key = (service_name(task).to_owned(), task.slot, target.to_owned());
        let old = self.members.insert(key, disk.to_owned())?;
        let exists = self.disks.contains_key(&old) && !self.abandoned.contains(&old);
        (exists && old != disk).then_some(old)
    }

    pub(super) fn log(&mut self, call: String, trace: &mut Trace) {
        trace.log(format_args!("disks: {call}"));
        self.calls.push(call);
    }

    /// Returns the names of the disks that still exist, although no volume was removed by force.
    pub(super) fn leaked(&self) -> Vec<&String> {
        let names = self.disks.keys();
        names
            .filter(|name| !self.abandoned.contains(*name))
            .collect()
    }

    /// Lists each disk with the nodes to which it is attached.
    pub(super) fn show(&self) -> String {
        let mut text = String::new();
        for (name, disk) in &self.disks {
            let nodes = Vec::from_iter(disk.attached.keys());
            writeln!(text, "{name} {nodes:?}").unwrap();
        }
        text
    }
}

impl Model {
    /// Notes an operator's word that a node is off, for one volume or for all.
    pub(super) fn give_up_node(&mut self, node_id: &str, volume: Option<&str>) {
        for (name, disk) in &mut self.disks.disks {
            if volume.is_none_or(|volume| volume == name)
                && let Some(is_given_up) = disk.attached.get_mut(node_id)
            {
                *is_given_up = true;
            }
        }
        let stored = self.oracle.facts.tasks.values();
        let running = live_containers(&self.hosts).map(|container| &container.task);
        let on_node = stored.chain(running).filter(|task| task.node_id == node_id);
        let task_ids = on_node.map(|task| task.id.clone());
        self.disks.given_up_tasks.extend(task_ids);
    }

    fn create_disk(&mut self, request: &csi::CreateVolumeRequest) -> csi::Volume {
        let modes = request.volume_capabilities.iter();
        let is_single_node = modes.filter_map(|it| it.access_mode).any(|access| {
            [Mode::SingleNodeWriter, Mode::SingleNodeReaderOnly].contains(&access.mode())
        });
        let disk = Disk {
            is_single_node,
            attached: BTreeMap::new(),
        };
        self.disks.disks.entry(request.name.clone()).or_insert(disk);
        let topology = request.accessibility_requirements.clone();
        csi::Volume {
            volume_id: request.name.clone(),
            accessible_topology: topology.unwrap_or_default().requisite,
            ..Default::default()
        }
    }

    fn attach_disk(&mut self, name: &str, node_id: &str) {
        let is_abandoned = self.disks.abandoned.contains(name);
        let Some(disk) = self.disks.disks.get_mut(name) else {
            if !is_abandoned {
                let detail = format!("{name} is attached, but does not exist");
                self.trace.violate(Rule::CallsInOrder, detail);
            }
            return;
        };
        disk.attached.entry(node_id.to_owned()).or_insert(false);
        if disk.is_single_node && disk.attached.len() > 1 && !is_abandoned {
            let detail = format!("{name} is attached to {:?}", disk.attached.keys());
            self.trace.violate(Rule::AttachedOnce, detail);
        }
    }

    fn detach_disk(&mut self, name: &str, node_id: &str) {
        let was_mounted = self.host(node_id).mounts.lose(name);
        if was_mounted && self.disks.is_protected(name, node_id) {
            let detail = format!("{name} is detached while {node_id} has it mounted");
            self.trace.violate(Rule::CallsInOrder, detail);
        }
        if let Some(disk) = self.disks.disks.get_mut(name) {
            disk.attached.remove(node_id);
        }
    }

    fn delete_disk(&mut self, name: &str) {
        // A later disk of this name is another one, but has the same ID in the model.
        for host in self.hosts.values_mut() {
            host.mounts.forget_staged(name);
        }
        let disk = self.disks.disks.remove(name);
        if disk.is_some_and(|it| !it.attached.is_empty()) && !self.disks.abandoned.contains(name) {
            let detail = format!("{name} is deleted while it is attached");
            self.trace.violate(Rule::CallsInOrder, detail);
        }
    }
}

/// Checks that a task whose process has just started has its own volumes, and shares them only as
/// they allow.
pub(super) fn judge_start(task: &Task, disks: &mut Disks, hosts: &Hosts, trace: &mut Trace) {
    let writes_to = |task: &Task, attachment: &VolumeAttachment| {
        let mut mounts = task.spec().container().mounts.iter();
        mounts.any(|mount| mount.target == attachment.target && !mount.readonly)
    };

    for own in &task.volumes {
        let Some(volume) = hosts[&task.node_id].mounts.published(&own.id) else {
            continue;
        };

        // A replica's data is on the member of the group that it has used before.
        let is_replica = task.slot > 0 && task.job_iteration.is_none();
        if is_replica
            && own.source.starts_with("group:")
            && let Some(old) = disks.change_member(task, &own.target, &volume.volume_id)
        {
            let detail = format!("{} starts without {old}", task_name(task));
            trace.violate(Rule::KeepsMember, detail);
        }

        let access = volume.access_mode.clone().unwrap_or_default();
        let is_single_node = access.scope() == Scope::SingleNode;
        let excludes = |other: &Task, theirs: &VolumeAttachment| match access.sharing() {
            _ if is_single_node && other.node_id != task.node_id => true,
            Sharing::None => true,
            Sharing::OneWriter => writes_to(task, own) && writes_to(other, theirs),
            Sharing::ReadOnly | Sharing::All => false,
        };

        // The managers may hand on the volume of a task that they have given up, although it runs.
        for other in live_containers(hosts).map(|container| &*container.task) {
            let is_given_up = |task: &Task| disks.given_up_tasks.contains(&task.id);
            let mut shared = other.volumes.iter().filter(|theirs| theirs.id == own.id);
            if other.id != task.id
                && !is_given_up(task)
                && !is_given_up(other)
                && shared.any(|theirs| excludes(other, theirs))
            {
                let (name, other) = (task_name(task), task_name(other));
                let detail = format!("{name} shares {} with {other}", volume.volume_id);
                trace.violate(Rule::SharesAsAllowed, detail);
            }
        }
    }
}

/// The plugins on the managers' hosts.
pub(super) struct Plugins(pub SharedModel);

impl Connector for Plugins {
    fn connect(&self, driver: &str) -> BoxFuture<'static, Result<Arc<dyn Controller>, CallError>> {
        let fault = self.0.lock().disks.faults.get(&Call::Connect).copied();
        let is_installed = DRIVERS.contains(&driver);
        let controller: Arc<dyn Controller> = Arc::new(Driver {
            model: self.0.clone(),
            attaches: driver == ATTACHING_DRIVER,
        });
        Box::pin(async move {
            match fault.unwrap_or(Fault::None) {
                Fault::None if is_installed => Ok(controller),
                Fault::Hang => std::future::pending().await,
                _ => Err(CallError::Unreachable("plugin is not enabled".to_owned())),
            }
        })
    }
}

struct Driver {
    model: SharedModel,
    attaches: bool,
}

impl Driver {
    /// Runs a call for a disk and, unless it is empty, a node.
    async fn call<R: Send + 'static>(
        &self,
        call: Call,
        disk: String,
        csi_node_id: String,
        effect: impl FnOnce(&mut Model, &str, &str) -> R + Send + 'static,
    ) -> Result<R, CallError> {
        let fault = self.model.lock().disks.faults.get(&call).copied();
        let duration = match fault.unwrap_or(Fault::None) {
            Fault::Fail => return Err(CallError::Refused("out of order".to_owned())),
            Fault::Hang => return std::future::pending().await,
            Fault::Slow => SLOW_CALL_TIME,
            Fault::Late => LATE_CALL_TIME,
            Fault::None | Fault::Lose => CALL_TIME,
        };

        if !self.model.lock().disks.busy.insert(disk.clone()) {
            return Err(CallError::Uncertain("a call is in progress".to_owned()));
        }

        // The call takes effect in a task of its own, so it goes on if its caller gives up or dies.
        let model = self.model.clone();
        let running = tokio::spawn(async move {
            sleep(duration).await;
            let model = &mut *model.lock();
            let node_id = csi_node_id.strip_prefix(CSI_NODE_PREFIX);
            let has_node = matches!(call, Call::Attach | Call::Detach);
            assert_eq!(node_id.is_some(), has_node, "the node of {call} {disk}");
            let node_id = node_id.unwrap_or_default();
            let text = format!("{call} {disk} {node_id}").trim().to_owned();
            model.disks.log(text, &mut model.trace);
            model.disks.busy.remove(&disk);
            effect(model, &disk, node_id)
        });

        match running.await {
            Ok(result) if fault != Some(Fault::Lose) => Ok(result),
            Ok(_) => Err(CallError::Uncertain("connection reset".to_owned())),
            Err(panic) => {
                self.model.lock().trace.violate(Rule::NoCrash, &panic);
                Err(CallError::Uncertain(panic.to_string()))
            }
        }
    }
}

impl Controller for Driver {
    fn capabilities(&self) -> Capabilities {
        Capabilities {
            creates: true,
            attaches: self.attaches,
        }
    }

    fn create(
        &self,
        request: csi::CreateVolumeRequest,
    ) -> BoxFuture<'_, Result<csi::Volume, CallError>> {
        let name = request.name.clone();
        let create = move |model: &mut Model, _: &str, _: &str| model.create_disk(&request);
        self.call(Call::Create, name, String::new(), create).boxed()
    }

    fn attach(
        &self,
        request: csi::ControllerPublishVolumeRequest,
    ) -> BoxFuture<'_, Result<BTreeMap<String, String>, CallError>> {
        let attach = |model: &mut Model, disk: &str, node_id: &str| {
            model.attach_disk(disk, node_id);
            BTreeMap::from([("node".to_owned(), node_id.to_owned())])
        };
        Box::pin(self.call(Call::Attach, request.volume_id, request.node_id, attach))
    }

    fn detach(
        &self,
        request: csi::ControllerUnpublishVolumeRequest,
    ) -> BoxFuture<'_, Result<(), CallError>> {
        let (disk, node_id) = (request.volume_id, request.node_id);
        Box::pin(self.call(Call::Detach, disk, node_id, Model::detach_disk))
    }

    fn delete(&self, request: csi::DeleteVolumeRequest) -> BoxFuture<'_, Result<(), CallError>> {
        let delete = |model: &mut Model, disk: &str, _: &str| model.delete_disk(disk);
        Box::pin(self.call(Call::Delete, request.volume_id, String::new(), delete))
    }
}
