//! The CSI calls that a volume needs: their requests, and the store writes before and after each.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::controller::{CallError, Capabilities, Controller};
use super::transitions::Stored;
use crate::api::csi;
use crate::api::csi::volume_capability::access_mode::Mode;
use crate::api::naming::node_display_name;
use crate::api::types::volume_access_mode::{AccessType, Scope, Sharing};
use crate::api::types::volume_publish_status::State;
use crate::api::types::{Node, Topology, Volume, VolumeInfo, VolumeSpec};
use crate::services::model::csi::state;
use crate::services::model::masking::{mask, values_of};
use crate::services::model::node_limits::truncate_error;
use crate::storage::{StoreError, Tx};

/// An operation on a volume that needs a call to the CSI plugin.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Call {
    Create,
    /// Attach to the node with this ID.
    Attach(String),
    Detach(String),
    Delete,
}

/// Returns the calls that a volume needs now. They may be made in any order.
pub(super) fn needed(Stored { volume, record }: &Stored) -> Vec<Call> {
    // If an earlier create had an unknown outcome, repeat it even for a volume that is being
    // deleted. The call is idempotent, and is the only way to learn the ID of the disk to delete.
    if !state::is_created(volume) {
        let is_wanted = !volume.pending_delete || record.may_exist;
        return if is_wanted {
            vec![Call::Create]
        } else {
            Vec::new()
        };
    }

    let statuses = &volume.publish_status;
    if statuses.is_empty() {
        return if volume.pending_delete {
            vec![Call::Delete]
        } else {
            Vec::new()
        };
    }

    let nodes_in = |state| {
        let matching = statuses
            .iter()
            .filter(move |status| status.state() == state);
        matching.map(|status| status.node_id.clone())
    };

    // SwarmKit may have left several publish statuses on a single-node volume. Attach it to at most
    // one node, and only once no other node has it.
    let attaches_max = if !state::is_single_node(volume) {
        statuses.len()
    } else if nodes_in(State::PendingPublish).count() == statuses.len() {
        1
    } else {
        0
    };

    let detaches = nodes_in(State::PendingUnpublish).map(Call::Detach);
    let attaches = nodes_in(State::PendingPublish).map(Call::Attach);
    detaches.chain(attaches.take(attaches_max)).collect()
}

/// The result of a successful call to a CSI plugin.
pub(super) enum Done {
    Created(VolumeInfo),
    /// The publish context, which the node needs to mount the volume.
    Attached(BTreeMap<String, String>),
    Other,
}

/// A plugin call that has been recorded in the store, and may now be made.
pub(super) struct Intent {
    call: Call,
    capabilities: Capabilities,
    /// The volume's state before the call was recorded.
    before: Stored,
    secrets: BTreeMap<String, String>,
    is_node_removed: bool,
}

/// Records the intent to make a call, unless the call is no longer needed. The write also acts as a
/// fence: a deposed leader cannot commit it, and so never calls the plugin.
pub(super) fn begin(
    tx: &mut Tx,
    volume_id: &str,
    call: &Call,
    capabilities: Capabilities,
) -> Result<Option<Intent>, StoreError> {
    let before = Stored::read(&*tx, volume_id)?;
    let Some(before) = before.filter(|stored| needed(stored).contains(call)) else {
        return Ok(None);
    };

    let mut record = before.record.clone();
    record.calls = record.calls.saturating_add(1);
    record.may_exist |= *call == Call::Create;
    tx.put_record(&record, volume_id)?;

    Ok(Some(Intent {
        call: call.clone(),
        capabilities,
        secrets: secrets(tx, before.volume.spec())?,
        is_node_removed: match call.node_id() {
            Some(id) => !tx.exists::<Node>(id)?,
            None => false,
        },
        before,
    }))
}

/// Returns the values of a volume's secrets. Skips missing secrets, because SwarmKit lets a client
/// remove a secret that a volume uses.
fn secrets(tx: &Tx, spec: &VolumeSpec) -> Result<BTreeMap<String, String>, StoreError> {
    let mut values = BTreeMap::new();
    for reference in &spec.secrets {
        if let Some(secret) = state::current_secret(tx, &reference.secret)? {
            let value = String::from_utf8_lossy(&secret.spec().data);
            values.insert(reference.key.clone(), value.into_owned());
        }
    }
    Ok(values)
}

impl Intent {
    /// Sends the request to the CSI plugin. Succeeds without a call if the plugin lacks the
    /// capability.
    pub(super) async fn perform(&self, controller: &dyn Controller) -> Result<Done, CallError> {
        let Capabilities { creates, attaches } = self.capabilities;
        let spec = self.before.volume.spec();
        let info = self.before.volume.volume_info();
        let volume_id = info.volume_id.clone();
        let secrets = self.secrets.clone();

        match &self.call {
            Call::Create if creates => {
                let created = controller.create(create_request(spec, secrets)).await?;
                volume_info(created).map(Done::Created)
            }
            Call::Create => Ok(Done::Created(VolumeInfo {
                volume_id: spec.annotations().name.clone(),
                ..VolumeInfo::default()
            })),

            Call::Attach(node) if attaches => {
                let request = csi::ControllerPublishVolumeRequest {
                    volume_id,
                    node_id: self.csi_node_id(node)?,
                    volume_capability: Some(capability(spec)),
                    secrets,
                    volume_context: info.volume_context.clone(),
                };
                controller.attach(request).await.map(Done::Attached)
            }
            Call::Attach(_) => Ok(Done::Attached(BTreeMap::new())),

            // SwarmKit kept CSI node IDs only in memory, so a removed node's ID may be lost for
            // good.
            Call::Detach(node) if self.is_node_removed && self.csi_node_id(node).is_err() => {
                let volume = &spec.annotations().name;
                tracing::warn!(volume, node, "skipping the detach from an unknown node");
                Ok(Done::Other)
            }
            Call::Detach(node) if attaches => {
                let request = csi::ControllerUnpublishVolumeRequest {
                    volume_id,
                    node_id: self.csi_node_id(node)?,
                    secrets,
                };
                controller.detach(request).await.map(|()| Done::Other)
            }

            Call::Delete if creates => {
                let request = csi::DeleteVolumeRequest { volume_id, secrets };
                controller.delete(request).await.map(|()| Done::Other)
            }
            Call::Detach(_) | Call::Delete => Ok(Done::Other),
        }
    }

    /// Hides the parts of the request that may hold credentials, where an error quotes them. The
    /// error is logged, and shown to every role and on the status page.
    fn mask(&self, error: &CallError) -> String {
        let spec = self.before.volume.spec();
        let info = self.before.volume.volume_info();
        let flags = match &spec.access_mode().access_type {
            Some(AccessType::Mount(mount)) => mount.mount_flags.as_slice(),
            _ => &[],
        };

        let maps = [&self.secrets, &spec.driver().options, &info.volume_context];
        let values = maps
            .into_iter()
            .flat_map(BTreeMap::values)
            .map(String::as_str)
            .chain(values_of(flags));
        mask(&error.to_string(), values)
    }

    /// Returns the ID by which the plugin knows a node. A missing ID is an error, because CSI
    /// treats an empty ID as a request to detach from every node.
    fn csi_node_id(&self, node_id: &str) -> Result<String, CallError> {
        let Stored { volume, record } = &self.before;
        record.csi_node_ids.get(node_id).cloned().ok_or_else(|| {
            let driver = &volume.spec().driver().name;
            let message = format!("the node does not report plugin {driver:?}; enable it there");
            CallError::Refused(message)
        })
    }
}

fn create_request(
    spec: &VolumeSpec,
    secrets: BTreeMap<String, String>,
) -> csi::CreateVolumeRequest {
    let range = csi::CapacityRange {
        required_bytes: spec.capacity_range().required_bytes,
        limit_bytes: spec.capacity_range().limit_bytes,
    };

    let convert = |topologies: &[Topology]| -> Vec<csi::Topology> {
        topologies
            .iter()
            .filter(|topology| !topology.segments.is_empty())
            .map(|topology| csi::Topology {
                segments: topology.segments.clone(),
            })
            .collect()
    };
    let topology = csi::TopologyRequirement {
        requisite: convert(&spec.accessibility_requirements().requisite),
        preferred: convert(&spec.accessibility_requirements().preferred),
    };

    csi::CreateVolumeRequest {
        name: spec.annotations().name.clone(),
        capacity_range: unless_empty(range),
        volume_capabilities: vec![capability(spec)],
        parameters: spec.driver().options.clone(),
        secrets,
        accessibility_requirements: unless_empty(topology),
    }
}

/// Drops an empty message, which the Docker CLI sends and CSI forbids.
fn unless_empty<T: Default + PartialEq>(message: T) -> Option<T> {
    (message != T::default()).then_some(message)
}

fn capability(spec: &VolumeSpec) -> csi::VolumeCapability {
    use csi::volume_capability as capability;

    let access = spec.access_mode();
    let mode = match (access.scope(), access.sharing()) {
        (Scope::SingleNode, Sharing::ReadOnly) => Mode::SingleNodeReaderOnly,
        (Scope::SingleNode, _) => Mode::SingleNodeWriter,
        (Scope::MultiNode, Sharing::ReadOnly) => Mode::MultiNodeReaderOnly,
        (Scope::MultiNode, Sharing::OneWriter) => Mode::MultiNodeSingleWriter,
        (Scope::MultiNode, Sharing::All) => Mode::MultiNodeMultiWriter,
        // CSI has no mode for a multi-node volume that is not shared. Only SwarmKit accepts one.
        (Scope::MultiNode, Sharing::None) => Mode::Unknown,
    };

    let access_type = access.access_type.as_ref().map(|kind| match kind {
        AccessType::Block(_) => capability::AccessType::Block(capability::BlockVolume {}),
        AccessType::Mount(mount) => capability::AccessType::Mount(capability::MountVolume {
            fs_type: mount.fs_type.clone(),
            mount_flags: mount.mount_flags.clone(),
        }),
    });

    csi::VolumeCapability {
        access_type,
        access_mode: Some(capability::AccessMode { mode: mode.into() }),
    }
}

fn volume_info(created: csi::Volume) -> Result<VolumeInfo, CallError> {
    if created.volume_id.is_empty() {
        let message = "the plugin returned no volume ID";
        return Err(CallError::Uncertain(message.to_owned()));
    }

    let accessible_topology = created
        .accessible_topology
        .into_iter()
        .map(|topology| Topology {
            segments: topology.segments,
        })
        .collect();
    Ok(VolumeInfo {
        capacity_bytes: created.capacity_bytes,
        volume_context: created.volume_context,
        volume_id: created.volume_id,
        accessible_topology,
    })
}

impl Call {
    fn node_id(&self) -> Option<&str> {
        match self {
            Call::Attach(id) | Call::Detach(id) => Some(id),
            Call::Create | Call::Delete => None,
        }
    }

    /// Stores the result of a successful call.
    pub(super) fn complete(&self, tx: &mut Tx, id: &str, done: Done) -> Result<(), StoreError> {
        let Some(old) = Stored::read(&*tx, id)? else {
            return Ok(());
        };

        let mut new = old.clone();
        new.record.error.clear();
        match (self, done) {
            (Call::Delete, _) => return state::delete(tx, id),
            (_, Done::Created(info)) => {
                new.volume.volume_info = Some(info);
                new.record.is_always_unstaged = true;
            }
            (Call::Attach(node_id), Done::Attached(context)) => {
                // If a detach was requested during the call, `enter` keeps that later state.
                if let Some(status) = state::status_mut(&mut new.volume, node_id) {
                    status.publish_context = context;
                    state::enter(status, State::Published);
                }
            }
            (Call::Detach(node_id), _) => {
                state::end_detach(&mut new.volume, &mut new.record, node_id)
            }
            _ => {}
        }
        new.write(tx, &old)
    }

    /// Stores the error of a call, and returns its text. `intent` is `None` if the call was never
    /// made because the driver was unreachable.
    pub(super) fn fail(
        &self,
        tx: &mut Tx,
        id: &str,
        error: &CallError,
        intent: Option<&Intent>,
    ) -> Result<Option<String>, StoreError> {
        let Some(old) = Stored::read(&*tx, id)? else {
            return Ok(None);
        };

        let cause = intent.map_or_else(|| error.to_string(), |intent| intent.mask(error));
        let mut message = format!("cannot {}: {cause}", self.describe(tx, &old.volume)?);
        truncate_error(&mut message);
        if *self == Call::Create && old.volume.pending_delete {
            message += "; its removal needs the ID of a disk that may exist, unless you run \
                        `docker volume rm --force`";
        }

        // A call that definitely failed has created no disk, so undo what `begin` assumed.
        let mut new = old.clone();
        if let Some(intent) = intent
            && !matches!(error, CallError::Uncertain(_))
        {
            new.record.may_exist = intent.before.record.may_exist;
        }

        // If the call will be retried, store its error on the node's attachment, or else on the
        // volume.
        new.record.error.clear();
        if needed(&old).contains(self) {
            match self.node_id() {
                Some(node_id) => {
                    if let Some(status) = state::status_mut(&mut new.volume, node_id) {
                        status.message.clone_from(&message);
                    }
                }
                None => new.record.error.clone_from(&message),
            }
        }

        new.write(tx, &old)?;
        Ok(Some(message))
    }

    fn describe(&self, tx: &Tx, volume: &Volume) -> Result<String, StoreError> {
        let name = &volume.spec().annotations().name;
        let node_name = |id: &str| {
            let node: Option<Arc<Node>> = tx.get(id)?;
            Ok::<_, StoreError>(node.map_or_else(|| id.to_owned(), |node| node_display_name(&node)))
        };
        Ok(match self {
            Call::Create => format!("create volume {name}"),
            Call::Attach(id) => format!("attach volume {name} to node {}", node_name(id)?),
            Call::Detach(id) => format!("detach volume {name} from node {}", node_name(id)?),
            Call::Delete => format!("delete volume {name}"),
        })
    }
}
