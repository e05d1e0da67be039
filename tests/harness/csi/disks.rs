//! The state of the test driver's storage service, and the order of calls that it accepts.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use super::ext4::Mount;
use super::messages::*;

/// The access modes of a disk that one node at a time may have, and all valid modes.
const SINGLE_NODE_MODES: [i32; 2] = [1, 2];
const MODES: std::ops::RangeInclusive<i32> = 1..=5;

/// The result of a call, or the rule that it breaks.
pub type Checked<T> = Result<T, &'static str>;

fn require(condition: bool, violation: &'static str) -> Checked<()> {
    condition.then_some(()).ok_or(violation)
}

/// Returns a volume context or a publish context, which later calls must repeat.
fn context(value: &str) -> BTreeMap<String, String> {
    BTreeMap::from([("for".to_owned(), value.to_owned())])
}

/// Returns the driver's ID of a volume. It differs from the name, so that a mix-up shows.
pub fn disk_id(name: &str) -> String {
    format!("disk-{name}")
}

#[derive(Default)]
struct Attachment {
    staging_path: Option<String>,
    is_published: bool,
    /// Set if the node has connected to the disk by itself.
    mount: Option<Mount>,
}

struct Disk {
    capability: VolumeCapability,
    /// The secrets of the creation, which every later call must have.
    secrets: BTreeMap<String, String>,
    /// By node ID.
    attachments: BTreeMap<String, Attachment>,
}

impl Disk {
    fn mode(&self) -> i32 {
        let mode = self.capability.access_mode.as_ref();
        mode.map_or(0, |mode| mode.value)
    }
}

/// The disks, by ID. Every call may be repeated.
#[derive(Default)]
pub struct Disks {
    disks: BTreeMap<String, Disk>,
    /// The nodes from which a disk may be detached while it is mounted.
    abandoned_nodes: BTreeSet<String>,
}

impl Disks {
    pub fn ids(&self) -> Vec<String> {
        self.disks.keys().cloned().collect()
    }

    pub fn attachment_count(&self) -> usize {
        self.disks.values().map(|disk| disk.attachments.len()).sum()
    }

    pub fn abandon(&mut self, node: &str) {
        self.abandoned_nodes.insert(node.to_owned());
    }

    pub fn create(&mut self, request: CreateRequest) -> Checked<CreateResponse> {
        let capability = request.capabilities.into_iter().next();
        let disk = Disk {
            capability: capability.ok_or("no capability")?,
            secrets: request.secrets,
            attachments: BTreeMap::new(),
        };
        require(MODES.contains(&disk.mode()), "unknown access mode")?;
        let id = disk_id(&request.name);
        self.disks.entry(id.clone()).or_insert(disk);
        let context = context(&id);
        Ok(CreateResponse {
            volume: Some(Volume { id, context }),
        })
    }

    pub fn delete(&mut self, request: DeleteRequest) -> Checked<()> {
        if let Some(disk) = self.disks.get(&request.volume_id) {
            require(request.secrets == disk.secrets, "wrong secrets")?;
            require(disk.attachments.is_empty(), "still attached")?;
        }
        self.disks.remove(&request.volume_id);
        Ok(())
    }

    pub fn attach(&mut self, request: AttachRequest) -> Checked<AttachResponse> {
        let (id, node) = (request.volume_id, request.node_id);
        let disk = self.disks.get_mut(&id).ok_or("no such disk")?;
        require(!node.is_empty(), "no node ID")?;
        require(request.secrets == disk.secrets, "wrong secrets")?;
        require(request.volume_context == context(&id), "wrong context")?;
        let capability = request.capability.ok_or("no capability")?;
        require(capability == disk.capability, "other capability")?;
        if SINGLE_NODE_MODES.contains(&disk.mode()) {
            let mut nodes = disk.attachments.keys();
            require(nodes.all(|other| *other == node), "attached elsewhere")?;
        }
        let publish_context = context(&node);
        disk.attachments.entry(node).or_default();
        Ok(AttachResponse { publish_context })
    }

    pub fn detach(&mut self, request: DetachRequest) -> Checked<()> {
        let node = &request.node_id;
        require(!node.is_empty(), "no node ID")?;
        let disk = self.disks.get_mut(&request.volume_id);
        let disk = disk.ok_or("no such disk")?;
        require(request.secrets == disk.secrets, "wrong secrets")?;
        if let Some(attachment) = disk.attachments.get(node)
            && !self.abandoned_nodes.contains(node)
        {
            require(attachment.staging_path.is_none(), "still staged")?;
        }
        disk.attachments.remove(node);
        Ok(())
    }

    pub fn stage(&mut self, node: &str, request: StageRequest) -> Checked<()> {
        let disk = self.disks.get_mut(&request.volume_id);
        let disk = disk.ok_or("no such disk")?;
        require(request.secrets == disk.secrets, "wrong secrets")?;
        require(request.publish_context == context(node), "wrong context")?;
        let attachment = disk.attachments.get_mut(node).ok_or("not attached")?;
        attachment.staging_path = Some(request.staging_path);
        Ok(())
    }

    /// Stages a disk that is an image in `dir`. Like an iSCSI target, it admits any node at any time.
    pub fn connect(&mut self, node: &str, request: StageRequest, dir: &Path) -> Checked<()> {
        let disk = self.disks.get_mut(&request.volume_id);
        let attachments = &mut disk.ok_or("no such disk")?.attachments;
        let attachment = attachments.entry(node.to_owned()).or_default();
        let image = dir.join(&request.volume_id);
        let mount = || Mount::new(&image, &image.with_extension(node));
        attachment.mount.get_or_insert_with(mount);
        attachment.staging_path = Some(request.staging_path);
        Ok(())
    }

    /// Returns the directory at which the node has mounted the disk, if that is an image.
    pub fn publish(&mut self, node: &str, id: &str) -> Checked<Option<PathBuf>> {
        let attachment = self.attachment(node, id).ok_or("not attached")?;
        require(attachment.staging_path.is_some(), "not staged")?;
        attachment.is_published = true;
        Ok(attachment.mount.as_ref().map(|it| it.dir().to_owned()))
    }

    pub fn unpublish(&mut self, node: &str, id: &str) {
        if let Some(attachment) = self.attachment(node, id) {
            attachment.is_published = false;
        }
    }

    pub fn unstage(&mut self, node: &str, request: UnmountRequest) -> Checked<()> {
        let Some(attachment) = self.attachment(node, &request.volume_id) else {
            return Ok(());
        };
        require(!attachment.is_published, "still published")?;
        if let Some(path) = &attachment.staging_path {
            require(*path == request.path, "staged at another path")?;
        }
        attachment.staging_path = None;
        if attachment.mount.is_some()
            && let Some(disk) = self.disks.get_mut(&request.volume_id)
        {
            disk.attachments.remove(node);
        }
        Ok(())
    }

    fn attachment(&mut self, node: &str, id: &str) -> Option<&mut Attachment> {
        self.disks.get_mut(id)?.attachments.get_mut(node)
    }
}
