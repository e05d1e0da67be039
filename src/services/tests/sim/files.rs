//! The files on the hosts and on the file servers, and the way from a mount to them.
//!
//! Every host has the same layout:
//!
//! | Path | Is |
//! |---|---|
//! | `/mnt/nas` | a mount of the server `nas`, which the leader has too |
//! | `/data` | a link to `/srv` |
//! | `/var/lib/docker/volumes/NAME/_data` | a link to `/volumes/NAME`, which holds the volume NAME |
//! | any other | on the host's own disk |
//!
//! An Engine creates a volume with the options of the first container that mounts it, and ignores
//! all later options. It gives each container a new volume for a mount without a name.

use std::collections::BTreeMap;
use std::fmt::{self, Display};
use std::path::{Path, PathBuf};

use super::host::SLOT_TEMPLATE;
use super::programs::Program;
use crate::api::types::{Mount, Task, mount};

pub(super) const SHARE_MOUNT_POINT: &str = "/mnt/nas";

/// Returns those of the paths that the leader has on a share.
pub(super) fn select_shared(mut paths: Vec<String>) -> Vec<String> {
    paths.retain(|path| Path::new(path).starts_with(SHARE_MOUNT_POINT));
    paths
}

/// Returns true if a mount has a name, and leads to the host's own disk.
pub(super) fn is_local(mount: &Mount) -> bool {
    let root = mount_root(mount, &options(mount), &Task::default(), "");
    matches!(root.disk, Disk::Host(_))
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Disk {
    /// By node ID.
    Host(String),
    /// By address.
    Server(String),
    /// A volume without a name, by the ID of its task.
    Anonymous(String),
}

/// A directory on a disk.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Place {
    pub disk: Disk,
    pub path: PathBuf,
}

impl Place {
    fn join(mut self, path: impl AsRef<Path>) -> Place {
        self.path = self.path.join(path).components().collect();
        self
    }

    fn follow_links(self) -> Place {
        let Disk::Host(_) = self.disk else {
            return self;
        };
        let below = |parent: &str| self.path.strip_prefix(parent).ok();

        let path = if let Some(rest) = below("/data") {
            Path::new("/srv").join(rest)
        } else if let Some(rest) = below("/var/lib/docker/volumes") {
            let names = rest.iter().filter(|name| *name != "_data");
            Path::new("/volumes").join(PathBuf::from_iter(names))
        } else {
            self.path.clone()
        };
        Place { path, ..self }
    }
}

impl Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.disk {
            Disk::Host(name) | Disk::Server(name) => write!(f, "{name}:{}", self.path.display()),
            Disk::Anonymous(_) => write!(f, "a volume without a name"),
        }
    }
}

/// The record that a process appends to its directory when it starts.
#[derive(Clone)]
pub(super) struct Row {
    pub writer: Task,
    /// The last commit before the write.
    pub written: u64,
    /// The directory to which it was written. A copy keeps this.
    pub origin: Place,
}

/// The options of a volume.
type Options = BTreeMap<String, String>;

#[derive(Default)]
pub(super) struct Files {
    /// The volumes of the Engines, by node ID and name.
    volumes: BTreeMap<(String, String), Options>,
    /// The directories that have rows. Those of a destroyed host stay, to show what was lost.
    pub directories: BTreeMap<Place, Vec<Row>>,
}

impl Files {
    /// Creates the volumes of a task's container that its Engine lacks.
    pub(super) fn create_volumes(&mut self, task: &Task) {
        let mounts = task.spec().container().mounts.iter();
        for mount in mounts.filter(|it| it.r#type() == mount::Type::Volume) {
            let key = (task.node_id.clone(), source(mount, task));
            self.volumes.entry(key).or_insert_with(|| options(mount));
        }
    }

    /// Returns the directory that a task's program would use on a node, unless no mount holds it.
    pub(super) fn locate(&self, task: &Task, node_id: &str) -> Option<Place> {
        let (mount, rest) = data_mount(task)?;
        let existing = self.volumes.get(&(node_id.to_owned(), source(mount, task)));
        let options = existing.cloned().unwrap_or_else(|| options(mount));
        let root = mount_root(mount, &options, task, node_id);
        Some(root.join(rest).follow_links())
    }

    pub(super) fn rows_in(&self, place: &Place) -> &[Row] {
        self.directories.get(place).map_or(&[], Vec::as_slice)
    }

    /// Yields every row, and every copy of one.
    pub(super) fn rows(&self) -> impl Iterator<Item = &Row> {
        self.directories.values().flatten()
    }

    pub(super) fn append(&mut self, row: Row) {
        let rows = self.directories.entry(row.origin.clone()).or_default();
        rows.push(row);
    }

    /// Replaces the directory that `task`'s spec names on its node with a copy of `from`.
    pub(super) fn copy(&mut self, from: &Place, task: &Task) {
        if let Some(to) = spelled_directory(task, &task.node_id) {
            let rows = self.rows_in(from).to_vec();
            self.directories.insert(to.follow_links(), rows);
        }
    }
}

/// Returns the directory that a task's spec names on a node, for a reader who knows no links and no
/// earlier options.
pub(super) fn spelled_directory(task: &Task, node_id: &str) -> Option<Place> {
    let (_, rest) = data_mount(task)?;
    Some(spelled_mount(task, node_id)?.join(rest))
}

/// Like [`spelled_directory`], for the top of the mount that holds that directory.
pub(super) fn spelled_mount(task: &Task, node_id: &str) -> Option<Place> {
    let (mount, _) = data_mount(task)?;
    Some(mount_root(mount, &options(mount), task, node_id))
}

/// Returns the innermost mount that holds the directory of a task's program, and the path within it.
fn data_mount(task: &Task) -> Option<(&Mount, PathBuf)> {
    let container = task.spec().container();
    let directory = Program::of(container)?.directory(container, task.slot);
    let holders = container.mounts.iter().filter_map(|mount| {
        let rest = directory.strip_prefix(&mount.target).ok()?;
        Some((mount, rest.to_owned()))
    });
    holders.min_by_key(|(_, rest)| rest.components().count())
}

fn source(mount: &Mount, task: &Task) -> String {
    mount.source.replace(SLOT_TEMPLATE, &task.slot.to_string())
}

fn options(mount: &Mount) -> Options {
    let drivers = mount.volume_options.iter().flat_map(|it| &it.driver_config);
    drivers.flat_map(|it| it.options.clone()).collect()
}

/// Returns the directory that appears at a mount's target, if its volume has these options.
fn mount_root(mount: &Mount, options: &Options, task: &Task, node_id: &str) -> Place {
    let on = |disk: Disk, path: &str| {
        let root = Place {
            disk,
            path: "/".into(),
        };
        root.join(path)
    };
    let on_host = |path: &str| match Path::new(path).strip_prefix(SHARE_MOUNT_POINT) {
        Ok(rest) => on(Disk::Server("nas".to_owned()), "/").join(rest),
        Err(_) => on(Disk::Host(node_id.to_owned()), path),
    };

    let source = source(mount, task);
    let flags = options.get("o").map_or("", String::as_str);
    let address = flags.split(',').find_map(|it| it.strip_prefix("addr="));
    let device = options.get("device").map(|it| it.trim_start_matches(':'));
    let root = match (address, device) {
        _ if mount.r#type() == mount::Type::Bind => on_host(&source),
        _ if source.is_empty() => on(Disk::Anonymous(task.id.clone()), "/"),
        (Some(address), Some(export)) => on(Disk::Server(address.to_owned()), export),
        (None, Some(path)) => on_host(path),
        (_, None) => on_host(&format!("/volumes/{source}")),
    };
    root.join(mount.volume_options.as_ref().map_or("", |it| &it.subpath))
}
