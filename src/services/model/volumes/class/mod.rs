//! The classification of a service's data. No other code reads a mount's path or options, or the
//! affinity label.
//!
//! Each mount has one [`Place`], and **what we do not recognize is local data.** A spec alone cannot
//! show that a directory is on a share, so [`Policy`](super::spec::Policy) adds that fact.

pub(crate) mod names;
mod paths;
mod servers;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::path::Path;
use std::ptr;

use crate::api::labels::AFFINITY_LABEL;
use crate::api::types::mount::Type as MountType;
use crate::api::types::restart_policy::RestartCondition;
use crate::api::types::service_spec::Mode;
use crate::api::types::update_config::UpdateOrder;
use crate::api::types::{Annotations, Cluster, ContainerSpec, Mount, ServiceSpec, Task, TaskSpec};
use crate::storage::external::mount_table::is_network_type;
use names::{EACH_TASK, Scope, Source, depends_on_node};
pub(super) use paths::enclosing;
use servers::DataDirectory;
pub(crate) use servers::image_name;

/// The strength of the tie between a task and the node that holds its volumes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, strum_macros::EnumString)]
#[strum(serialize_all = "lowercase")]
pub enum Affinity {
    /// Run on the node with the data if it is eligible; otherwise move, and report the data left
    /// behind.
    Prefer,
    /// Run only on the node with the data, and stay pending while that node is unavailable. This
    /// applies to a cluster that stores no setting.
    #[default]
    Require,
    /// Schedule tasks without regard to their local volumes, as SwarmKit does.
    None,
}

impl Affinity {
    /// Returns the cluster's default volume affinity, if one is set.
    pub fn of_cluster(cluster: &Cluster) -> Option<Affinity> {
        Affinity::of_labels(&cluster.spec().annotations().labels)
    }

    /// Returns the volume affinity that a service label sets, or else that of a container label.
    pub fn labelled(spec: &ServiceSpec) -> Option<Affinity> {
        Affinity::of(spec.annotations(), spec.task())
    }

    /// Returns true if a label lets the service run without its data, as a proxy or a cache may.
    pub(crate) fn is_waived(spec: &ServiceSpec) -> bool {
        Affinity::labelled(spec).is_some_and(|label| label != Affinity::Require)
    }

    fn of(service: &Annotations, spec: &TaskSpec) -> Option<Affinity> {
        Affinity::of_labels(&service.labels)
            .or_else(|| Affinity::of_labels(&spec.container().labels))
    }

    fn of_labels(labels: &BTreeMap<String, String>) -> Option<Affinity> {
        labels.get(AFFINITY_LABEL)?.parse().ok()
    }
}

/// The place where a mount keeps its files.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Place {
    /// A disk of one node.
    Local,
    /// A network file system, which every node can mount.
    Shared,
    /// A cluster volume, or the volume of a plugin. Its driver brings it to the task's node.
    Managed,
    /// The host's own files, or settings. The label `require` makes them count as local.
    NoData,
}

/// A mount whose files outlive its container, which those of a tmpfs and a socket do not.
#[derive(Clone, Copy)]
pub(crate) struct DataMount<'a> {
    pub mount: &'a Mount,
    pub source: Source<'a>,
    pub place: Place,
}

impl<'a> DataMount<'a> {
    pub(crate) fn of(mount: &'a Mount) -> Option<DataMount<'a>> {
        let option = |name| option(mount, name);
        let is_bound = option("o")
            .split(',')
            .any(|it| matches!(it, "bind" | "rbind"));
        let volume = Source::Volume(&mount.source);
        let (source, place) = match mount.r#type() {
            MountType::Tmpfs | MountType::Npipe => return None,
            MountType::Cluster => (volume, Place::Managed),
            MountType::Bind => directory(&mount.source, &mount.target)?,
            MountType::Volume if driver_name(mount) != "local" => (volume, Place::Managed),
            MountType::Volume if is_bound => directory(option("device"), &mount.target)?,
            MountType::Volume if option("type") == "tmpfs" => return None,
            MountType::Volume if is_network_type(option("type")) => (volume, Place::Shared),
            MountType::Volume => (volume, Place::Local),
        };
        Some(DataMount {
            mount,
            source,
            place,
        })
    }

    /// Returns true if the container can store data there that a later task would find.
    pub(crate) fn is_written(&self) -> bool {
        !self.mount.readonly && self.place != Place::NoData && !self.source.text().is_empty()
    }

    fn writes_host_files(&self) -> bool {
        !self.mount.readonly && self.place == Place::NoData
    }

    /// Returns true for an anonymous volume that the Engine creates anew for each task.
    pub(crate) fn is_emptied(&self) -> bool {
        self.source == Source::Volume("") && device_of(self.mount).is_empty()
    }

    /// Returns the name of a volume with `o: bind`, whose source is a directory.
    pub(crate) fn bound_as(&self) -> Option<Source<'a>> {
        let is_bound =
            self.mount.r#type() == MountType::Volume && matches!(self.source, Source::Directory(_));
        is_bound.then_some(Source::Volume(&self.mount.source))
    }

    pub(crate) fn is_cluster_volume(&self) -> bool {
        self.mount.r#type() == MountType::Cluster
    }

    /// Returns true if each slot has its own volume or directory.
    pub(crate) fn is_per_slot(&self) -> bool {
        self.source.text().contains(".Slot")
    }
}

/// Returns true for a path such as `/`, `/var/lib/docker` or `/var/log`, whose files are the host's own.
pub fn holds_host_files(path: &Path) -> bool {
    paths::holds_no_data(&paths::clean(path), Path::new("/"))
}

fn directory<'a>(path: &'a str, target: &str) -> Option<(Source<'a>, Place)> {
    let cleaned = paths::clean(path);
    let place = if paths::holds_no_data(&cleaned, &paths::clean(target)) {
        Place::NoData
    } else {
        Place::Local
    };
    (!paths::is_socket(&cleaned)).then_some((Source::Directory(path), place))
}

fn driver_name(mount: &Mount) -> &str {
    match mount.volume_options().driver_config().name.as_str() {
        "" => "local",
        name => name,
    }
}

fn option<'a>(mount: &'a Mount, name: &str) -> &'a str {
    let options = &mount.volume_options().driver_config().options;
    options.get(name).map_or("", String::as_str)
}

/// Returns the server and the path that a volume's options name, as in `nas:/export`.
fn export_of(mount: &Mount) -> String {
    let mut flags = option(mount, "o").split(',');
    let address = flags.find_map(|flag| flag.strip_prefix("addr="));
    let device = option(mount, "device");
    let address = address.filter(|_| device.starts_with(':'));
    format!("{}{device}", address.unwrap_or_default())
}

/// Returns the settings that say which files an Engine shows in a volume: its driver, type, device and
/// address. The text is empty for a plain volume. Options such as `timeo` and passwords are left out.
pub(crate) fn device_of(mount: &Mount) -> String {
    let (driver, kind) = (driver_name(mount), option(mount, "type"));
    let export = paths::clean(export_of(mount));
    if driver == "local" && kind.is_empty() && export.as_os_str().is_empty() {
        return String::new();
    }
    let address = option(mount, "o")
        .split(',')
        .find(|it| it.starts_with("addr="));
    format!(
        "{driver} {kind} {} {}",
        export.display(),
        address.unwrap_or_default()
    )
}

/// The number of a replica's tasks that may write to its data at the same time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Writers {
    /// One, because the program is a database server.
    OneServer,
    /// One, because the service has the label `require`.
    OneByLabel,
    Many,
}

/// A rollout that starts a task before it stops the old one.
#[derive(Debug, Clone, Copy, strum_macros::Display)]
pub(crate) enum Overlap {
    #[strum(to_string = "updates start-first")]
    Update,
    #[strum(to_string = "rolls back start-first")]
    Rollback,
}

impl Overlap {
    /// Returns whether updates, or else rollbacks, start a new task before they stop the old one.
    pub(crate) fn of(spec: &ServiceSpec) -> Option<Overlap> {
        let overlap = match (spec.update().order(), spec.rollback().order()) {
            (UpdateOrder::StartFirst, _) => Overlap::Update,
            (_, UpdateOrder::StartFirst) => Overlap::Rollback,
            _ => return None,
        };
        (DataUse::of(spec).writers() == Writers::Many).then_some(overlap)
    }
}

/// The data directory of a well-known server, in one slot.
#[derive(Debug, Clone)]
pub(crate) struct Database {
    /// The recorded name of the volume or host directory that holds it.
    pub volume: String,
    pub place: Place,
    /// A text that is equal for databases that have the same files if they run on one node. It is
    /// `None` if each task has a directory of its own, as a RabbitMQ without a hostname has.
    pub files: Option<String>,
    /// The same for databases on different nodes, if their files turn out to be on a share.
    pub shared_files: Option<String>,
}

/// The data that the tasks of one spec use.
pub struct DataUse<'a> {
    container: &'a ContainerSpec,
    label: Option<Affinity>,
    /// Whether the tasks run to an end, as those of a job or a one-off command do.
    is_command: bool,
    is_scaled_out: bool,
    pub(crate) mounts: Vec<DataMount<'a>>,
}

impl<'a> DataUse<'a> {
    pub fn of(spec: &'a ServiceSpec) -> DataUse<'a> {
        let is_job = matches!(spec.mode, Some(Mode::ReplicatedJob(_) | Mode::GlobalJob(_)));
        let replicas = match spec.mode {
            Some(Mode::Replicated(mode)) => Some(mode.replicas),
            _ => None,
        };
        let mut data = DataUse::new(spec.annotations(), spec.task());
        data.is_command = is_job || (replicas.is_some() && data.is_command);
        data.is_scaled_out = replicas > Some(1);
        data
    }

    /// Classifies the data of a task, with the label that its service had at its creation.
    pub(crate) fn of_task(task: &'a Task) -> DataUse<'a> {
        let mut data = DataUse::new(task.service_annotations(), task.spec());
        data.is_command = task.job_iteration.is_some() || (task.slot != 0 && data.is_command);
        data
    }

    pub(crate) fn new(service: &Annotations, spec: &'a TaskSpec) -> DataUse<'a> {
        let container = spec.container();
        let label = Affinity::of(service, spec);
        let restart = spec.restart.as_ref();
        let never_restarts = restart.is_some_and(|it| it.condition() == RestartCondition::None);

        // A database is data wherever it is, as below `/run/media`.
        let mut mounts: Vec<DataMount> =
            container.mounts.iter().filter_map(DataMount::of).collect();
        if mounts.iter().any(DataMount::writes_host_files)
            && let Some(directory) = servers::data_directory(container)
            && let Some(data) = mounts
                .iter_mut()
                .find(|it| ptr::eq(it.mount, directory.mount))
            && data.writes_host_files()
        {
            data.place = Place::Local;
        }

        DataUse {
            container,
            label,
            is_command: never_restarts && label.is_none(),
            is_scaled_out: false,
            mounts,
        }
    }

    /// Returns true for a job, and for a *one-off command* such as one run of a pipeline: a replicated
    /// service with the restart condition `none` and no affinity label.
    pub(crate) fn is_command(&self) -> bool {
        self.is_command
    }

    /// Returns true if the label `none` asks for Docker's behaviour.
    pub(crate) fn is_unguarded(&self) -> bool {
        self.label == Some(Affinity::None)
    }

    /// Iterates over the mounts in which the container [stores data](DataMount::is_written).
    pub(crate) fn written(&self) -> impl Iterator<Item = &DataMount<'a>> {
        self.mounts.iter().filter(|mount| mount.is_written())
    }

    /// Returns the data directory of a server, with the writable mount that holds it.
    fn data_directory(&self) -> Option<(DataDirectory<'a>, DataMount<'a>)> {
        self.mounts.iter().find(|it| !it.mount.readonly)?;
        let directory = servers::data_directory(self.container)?;
        let mount = self
            .mounts
            .iter()
            .find(|it| ptr::eq(it.mount, directory.mount))?;
        (!mount.mount.readonly).then_some((directory, *mount))
    }

    /// Returns true if a server's data directory is in a mount that outlives the task.
    pub(super) fn has_data_directory(&self) -> bool {
        self.data_directory()
            .is_some_and(|(_, mount)| !mount.is_emptied())
    }

    /// Returns true if the tasks keep a database in a mount, and no label allows a second one there.
    pub fn is_database(&self) -> bool {
        !self.is_command && !self.is_unguarded() && self.has_data_directory()
    }

    /// Returns the target of the anonymous volume that holds the tasks' database, if one does and no
    /// label says that the data does not matter. Each new task gets an empty one.
    pub fn anonymous_database(&self) -> Option<&'a str> {
        let (directory, mount) = self.data_directory()?;
        let is_guarded = !self.is_command && self.label.is_none_or(|it| it == Affinity::Require);
        let target = mount.is_emptied().then_some(mount.mount.target.as_str());
        directory.hidden_by.or(target).filter(|_| is_guarded)
    }

    /// Returns the files of a replica's database. Whether its service counts as a database also depends
    /// on the label, which can change while a task runs, so that is left to the caller.
    pub(super) fn database(&self, scope: Scope<'_>) -> Option<Database> {
        let (directory, data) = self.data_directory()?;
        if data.is_cluster_volume() {
            return None;
        }

        let subpath = &data.mount.volume_options().subpath;
        let rest = format!("{subpath}/{}", directory.rest.display());
        let texts = [data.source.text(), &rest, &export_of(data.mount)];
        let [source, rest, export] = scope.expand(&texts).try_into().ok()?;
        let export = export.filter(|_| data.place == Place::Shared);
        let volume = data.source.name(source?).or_else(|| export.clone())?;

        // A backup tool may mount a server's live data directory. So an unknown image has its files in
        // common only with itself.
        let files_in = |base: &str| {
            let rest = rest.as_ref().filter(|rest| !rest.contains(EACH_TASK))?;
            let path = paths::clean(format!("{base}/{rest}"));
            let path =
                servers::without_version(paths::within_volume(&path).map_or(path, paths::clean));
            let image = directory.unknown_image.unwrap_or_default();
            Some(format!("{image} {}", path.display()))
        };
        let base = match data.source {
            Source::Volume(_) => export.as_deref(),
            Source::Directory(_) => Some(volume.as_str()),
        };
        Some(Database {
            place: data.place,
            files: files_in(&volume),
            shared_files: base.and_then(files_in).filter(|it| !depends_on_node(it)),
            volume,
        })
    }

    /// Returns how many tasks of a slot may write at once. With one, the old task stops first whatever
    /// the update order says, as when a stack shares `order: start-first` through a YAML anchor.
    ///
    /// A server whose data directory we cannot find stops first too, since a file of settings may name
    /// that directory. For any other program, start-first is an order: it keeps a site with an uploads
    /// folder up during a release.
    pub(crate) fn writers(&self) -> Writers {
        let may_be_server = || {
            let is_server =
                servers::has_server_image(self.container) || self.data_directory().is_some();
            let is_own = |mount: &DataMount| !self.is_scaled_out || mount.is_per_slot();
            is_server && self.written().any(is_own)
        };
        match self.label {
            _ if self.is_database() => Writers::OneServer,
            None | Some(Affinity::Require) if may_be_server() => Writers::OneServer,
            Some(Affinity::Require) => Writers::OneByLabel,
            None | Some(Affinity::Prefer | Affinity::None) => Writers::Many,
        }
    }

    /// Returns true if version 0.10 honours the home of one of the mounts. That version ignores volumes
    /// with options, names that depend on the node, and the paths in or at `/etc` other than Dokploy's.
    pub(crate) fn has_home_in_previous_version(&self) -> bool {
        let is_in_etc = |path: &str| paths::clean(path).starts_with("/etc");
        let mut local = self.written().filter(|it| it.place == Place::Local);
        local.any(|it| {
            let is_known = match it.source {
                Source::Volume(_) => it.mount.volume_options().driver_config().options.is_empty(),
                Source::Directory(path) => {
                    DataMount::of(it.mount).is_some_and(|it| it.place == Place::Local)
                        && !is_in_etc(&it.mount.target)
                        && (!is_in_etc(path) || path.starts_with("/etc/dokploy"))
                }
            };
            is_known && !it.source.text().contains(".Node")
        })
    }

    /// Returns true if an update to `new` takes a volume or a host directory away from these tasks. A
    /// stop-first update then stops the old task at once. A bind mount that only changes its host path
    /// is exempt, so that a mistyped path causes no outage. So is a cluster volume, whose writers the
    /// scheduler limits.
    pub(crate) fn gives_up_data(&self, new: &DataUse<'_>) -> bool {
        let mut own = self.written().filter(|it| !it.is_cluster_volume());
        own.any(|own| {
            let is_bind = own.mount.r#type() == MountType::Bind;
            !new.written().any(|it| {
                it.mount.source == own.mount.source
                    || (is_bind && Path::new(&it.mount.target) == Path::new(&own.mount.target))
            })
        })
    }

    /// Returns true if these tasks and their successors mount a named volume that perhaps only one host
    /// can hold. Creating the successor's container on another node could then take the disk away from
    /// the running task.
    ///
    /// Even a volume without options may have been created by hand on such a disk. We rule that out
    /// only if it is on a share, or if it is not the volume of one replica.
    pub(crate) fn has_exclusive_volume(&self, new: &DataUse<'_>, is_single: bool) -> bool {
        new.mounts.iter().any(|it| {
            it.mount.r#type() == MountType::Volume
                && !it.mount.source.is_empty()
                && it.place != Place::Shared
                && (is_single || it.is_per_slot())
                && self
                    .mounts
                    .iter()
                    .any(|old| old.mount.source == it.mount.source)
        })
    }
}

/// Returns true if the task can store data that a successor on its node would share. While that node
/// exists, such a task is neither orphaned nor deleted until it has stopped: an agent does not report on
/// a task that is no longer assigned to it.
///
/// Every cluster mount counts, since an Engine ignores its `readonly`.
pub(crate) fn writes_to_mount(task: &Task) -> bool {
    let data = DataUse::of_task(task);
    let is_declared =
        |it: &DataMount| data.label == Some(Affinity::Require) && it.writes_host_files();
    let mut mounts = data.mounts.iter();
    mounts.any(|it| it.is_written() || it.is_cluster_volume() || is_declared(it))
}
