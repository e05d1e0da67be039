//! The volumes that tie a task to a node, and the label that says how strongly.

use std::collections::BTreeMap;
use std::path::Path;

use super::directories::{self, host_path, is_data_directory};
use super::servers;
use crate::api::constraint::Constraint;
use crate::api::labels::AFFINITY_LABEL;
use crate::api::naming::{STACK_LABEL, is_directory};
use crate::api::task;
use crate::api::template::{Context, Expander};
use crate::api::types::mount::Type as MountType;
use crate::api::types::restart_policy::RestartCondition;
use crate::api::types::service_spec::Mode;
use crate::api::types::update_config::UpdateOrder;
use crate::api::types::{
    Annotations, Cluster, ContainerSpec, Mount, Service, ServiceSpec, Task, TaskSpec,
};

/// Maximum number of volumes that are tracked per task. Writable ones come first.
pub(super) const VOLUMES_PER_TASK_MAX: usize = 16;

/// Maximum length of a volume's name, which becomes the name of a directory on its node.
const NAME_BYTES_MAX: usize = 255;

/// The work budget for the templates in a task's volume names: about a thousand steps. The leader
/// expands those names for every task, so their budget is far below that of other templates.
const NAMES_WORK_MAX: usize = 64 * 1024;

#[cfg(test)]
thread_local! {
    /// The number of replicas whose volume names this thread has expanded.
    pub(super) static EXPANDED_REPLICAS: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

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
        Affinity::of_labels(&spec.annotations().labels)
            .or_else(|| Affinity::of_labels(&spec.task().container().labels))
    }

    /// Returns true if a label lets the service run without its data, as a proxy or a cache may.
    pub(crate) fn is_waived(spec: &ServiceSpec) -> bool {
        Affinity::labelled(spec).is_some_and(|label| label != Affinity::Require)
    }

    fn of_labels(labels: &BTreeMap<String, String>) -> Option<Affinity> {
        labels.get(AFFINITY_LABEL)?.parse().ok()
    }
}

/// The mode of a service, as far as it matters for volumes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scale {
    Replicas(u64),
    /// A replicated job.
    Job,
    /// A global service or job, whose tasks never change nodes.
    Global,
}

/// The settings of a service that apply to all of its tasks, whichever spec they have.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Policy {
    pub(crate) scale: Scale,
    pub(crate) label: Option<Affinity>,
    pub(crate) cluster_default: Option<Affinity>,
    pub(crate) stack: Option<String>,
    /// Whether the service is a *one-off command*, such as one run of a pipeline: a replicated
    /// service with the restart condition `none` and no affinity label.
    pub(crate) is_one_off: bool,
    /// The service's directories that are on network storage.
    pub(crate) shared_paths: Vec<String>,
}

impl Policy {
    pub fn new(spec: &ServiceSpec, cluster: &Cluster, shared_paths: Vec<String>) -> Policy {
        let stack = spec.annotations().labels.get(STACK_LABEL);
        let stack = stack.filter(|name| (1..=NAME_BYTES_MAX).contains(&name.len()));
        let scale = match &spec.mode {
            Some(Mode::Replicated(mode)) => Scale::Replicas(mode.replicas),
            Some(Mode::ReplicatedJob(_)) => Scale::Job,
            _ => Scale::Global,
        };
        let label = Affinity::labelled(spec);
        let restart = spec.task().restart.as_ref();
        let never_restarts =
            restart.is_some_and(|it| it.condition == RestartCondition::None as i32);

        Policy {
            scale,
            label,
            cluster_default: Affinity::of_cluster(cluster),
            stack: stack.cloned(),
            is_one_off: never_restarts && label.is_none() && matches!(scale, Scale::Replicas(_)),
            shared_paths,
        }
    }

    /// Returns the policy that would apply if a replicated service were scaled to one replica.
    pub fn with_one_replica(mut self) -> Policy {
        if let Scale::Replicas(count) = &mut self.scale {
            *count = 1;
        }
        self
    }

    /// Returns false for a directory that every node has. The label `require` overrides that.
    pub(crate) fn is_local(&self, volume: &str) -> bool {
        let mut shared = self.shared_paths.iter();
        self.label == Some(Affinity::Require)
            || !shared.any(|path| Path::new(volume).starts_with(path))
    }

    pub(crate) fn affinity(&self) -> Affinity {
        self.label.or(self.cluster_default).unwrap_or_default()
    }

    /// Returns true if the nodes on which the service writes to volumes are recorded.
    pub(crate) fn is_recorded(&self) -> bool {
        self.scale != Scale::Global && self.affinity() != Affinity::None
    }

    pub(crate) fn is_single(&self) -> bool {
        self.scale == Scale::Replicas(1)
    }
}

/// The local volumes that the task of one slot mounts, with templates expanded. A host directory is
/// listed under its path.
#[derive(Debug, Clone)]
pub(crate) struct Replica {
    /// The service's name. Unlike the ID, it stays the same if the service is removed and
    /// redeployed.
    pub service: String,
    pub slot: u64,
    pub writable: Vec<String>,
    pub read_only: Vec<String>,
    /// The writable volumes whose names depend on the slot.
    per_slot: Vec<String>,
    /// The writable volumes that have a driver or options. The API refuses to add those to a volume
    /// with a home, but an earlier version or a rollback may have done so. The Engine there still
    /// uses the local data, so the task keeps that home.
    pub with_options: Vec<String>,
    /// Whether the replica is a well-known [database server](servers).
    is_server: bool,
    pub constraints: Vec<String>,
}

impl Replica {
    /// Returns the local volumes that a task mounts, or `None` if it has none or belongs to a
    /// global service that is not a job.
    pub(crate) fn of_task(task: &Task) -> Option<Replica> {
        if task.slot == 0 && task.job_iteration.is_none() {
            return None;
        }
        Replica::of_any_task(task)
    }

    /// Returns the local volumes that a task mounts, if any, even if its service is global.
    pub(crate) fn of_any_task(task: &Task) -> Option<Replica> {
        Replica::new(
            &task.service_id,
            task.service_annotations(),
            task.spec(),
            task.slot,
        )
    }

    /// Returns the local volumes that replica number `slot` mounts under the service's current
    /// spec.
    pub(crate) fn of_service(service: &Service, slot: u64) -> Option<Replica> {
        Replica::of_spec(&service.id, service.spec(), slot)
    }

    /// Returns the local volumes that replica number `slot` mounts under `spec`. A replicated
    /// service has no replica 0, although a removed job of the same name may have left a record for
    /// it.
    pub(crate) fn of_spec(service_id: &str, spec: &ServiceSpec, slot: u64) -> Option<Replica> {
        if slot == 0 && matches!(spec.mode, Some(Mode::Replicated(_))) {
            return None;
        }
        Replica::new(service_id, spec.annotations(), spec.task(), slot)
    }

    fn new(service_id: &str, service: &Annotations, spec: &TaskSpec, slot: u64) -> Option<Replica> {
        let mounts = tracked_mounts(spec.container());
        let mut configured = configured_mounts(spec);
        configured.retain(|mount| !mount.readonly);
        if mounts.is_empty() && configured.is_empty() {
            return None;
        }
        #[cfg(test)]
        EXPANDED_REPLICAS.set(EXPANDED_REPLICAS.get() + 1);

        // Expand the volume names for the next replica number too. A name that differs there
        // belongs to a per-replica volume.
        let sources: Vec<Source<'_>> = mounts.iter().map(|mount| Source::of(mount)).collect();
        let names = expand(&sources, service_id, service, slot);
        let names_of_next_slot = expand(&sources, service_id, service, slot.wrapping_add(1));
        let with_options = expand(&Source::names(&configured), service_id, service, slot);

        let mut replica = Replica {
            service: service.name.clone(),
            slot,
            writable: Vec::new(),
            read_only: Vec::new(),
            per_slot: Vec::new(),
            with_options: with_options.into_iter().flatten().collect(),
            is_server: servers::is_server(spec.container()),
            constraints: spec.placement().constraints.clone(),
        };
        for ((mount, name), next) in mounts.iter().zip(names).zip(names_of_next_slot) {
            let Some(name) = name.filter(|name| replica.volumes().all(|seen| seen != name)) else {
                continue;
            };
            if mount.readonly {
                replica.read_only.push(name);
                continue;
            }
            if next.as_ref() != Some(&name) {
                replica.per_slot.push(name.clone());
            }
            replica.writable.push(name);
        }

        // A volume that is also mounted without its options counts as a local one.
        let writable = &replica.writable;
        replica.with_options.retain(|name| !writable.contains(name));

        let has_volumes = replica.volumes().next().is_some() || !replica.with_options.is_empty();
        has_volumes.then_some(replica)
    }

    pub(crate) fn volumes(&self) -> impl Iterator<Item = &String> {
        self.writable.iter().chain(&self.read_only)
    }

    pub(crate) fn writes(&self, volume: &str) -> bool {
        self.writable.iter().any(|name| name == volume)
    }

    /// Iterates over the writable volumes, without the directories that every node has.
    pub(crate) fn local_writable<'a>(
        &'a self,
        policy: &'a Policy,
    ) -> impl Iterator<Item = &'a String> {
        self.writable.iter().filter(|name| policy.is_local(name))
    }

    /// Returns true if the replica writes to a local volume whose name depends on the slot.
    pub(crate) fn has_slot_volume(&self, policy: &Policy) -> bool {
        self.per_slot.iter().any(|name| policy.is_local(name))
    }

    /// Returns true if the replica is there to read another service's data.
    pub(crate) fn is_reader(&self) -> bool {
        self.writable.is_empty() || self.writes_only_output()
    }

    /// Returns true if the replica reads a named volume and writes only to host directories, as a
    /// backup container does. A database server that reads its certificates so is no such replica.
    fn writes_only_output(&self) -> bool {
        let has_named = |names: &[String]| names.iter().any(|name| !is_directory(name));
        has_named(&self.read_only) && !has_named(&self.writable) && !self.is_server
    }

    /// Returns true if the replica runs where the volume that it reads is written, even if its
    /// directories have their home elsewhere. It would otherwise archive an empty or outdated volume.
    pub(crate) fn follows_input(&self, policy: &Policy) -> bool {
        self.writes_only_output() && self.with_options.is_empty() && policy.label.is_none()
    }

    /// Returns true if the replica should be tied to the node with its data. That tie then remains
    /// however the service is scaled.
    ///
    /// A sole replica is likely a database, and so is a replica that mounts `data-{{.Task.Slot}}`.
    /// Several replicas that all mount `cache` are likely interchangeable, so they are tied to
    /// their nodes only if a label asks for that.
    pub(crate) fn is_stateful(&self, policy: &Policy) -> bool {
        policy.is_recorded()
            && self.local_writable(policy).next().is_some()
            && (policy.is_single() || self.has_slot_volume(policy) || policy.label.is_some())
    }

    /// Returns true if a constraint names a node by its ID or hostname.
    pub(crate) fn names_node(&self) -> bool {
        any_names_node(&self.constraints)
    }
}

/// Returns true if the service's spec makes its tasks stateful.
pub fn is_stateful(service: &Service, policy: &Policy) -> bool {
    Replica::of_service(service, 1).is_some_and(|replica| replica.is_stateful(policy))
}

/// Returns true if the service is stateful and no one-off command, and neither a label nor a
/// constraint says whether its tasks may leave their data.
pub(crate) fn follows_default(service: &Service, policy: &Policy) -> bool {
    policy.label.is_none() && needs_home(service, policy)
}

/// Returns true if only a recorded home can bring the service's tasks to their data.
pub fn needs_home(service: &Service, policy: &Policy) -> bool {
    !Affinity::is_waived(service.spec())
        && !policy.is_one_off
        && is_stateful(service, policy)
        && !names_node(service.spec().task())
}

/// Returns true if the service waits for the node with its data only because that is the default.
pub fn waits_by_default(service: &Service, policy: &Policy) -> bool {
    policy.affinity() == Affinity::Require && follows_default(service, policy)
}

/// Returns true for a well-known [database server](servers) of which each task has data of its own.
pub(crate) fn is_database(spec: &ServiceSpec) -> bool {
    let container = spec.task().container();
    if !servers::is_server(container) || Affinity::is_waived(spec) {
        return false;
    }

    let mut sources = container.mounts.iter().map(Source::of);
    !matches!(spec.mode, Some(Mode::Replicated(mode)) if mode.replicas > 1)
        || sources.any(|source| source.text().contains(".Slot"))
}

/// Returns true if an old task must stop before its successor starts, whatever the update order,
/// because the two would write to the same data.
pub(crate) fn allows_one_writer(spec: &ServiceSpec) -> bool {
    Affinity::labelled(spec) == Some(Affinity::Require) || is_database(spec)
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
        if allows_one_writer(spec) {
            return None;
        }
        match (spec.update().order(), spec.rollback().order()) {
            (UpdateOrder::StartFirst, _) => Some(Overlap::Update),
            (_, UpdateOrder::StartFirst) => Some(Overlap::Rollback),
            _ => None,
        }
    }
}

/// Returns true for a replicated service that writes to local volumes, and whose placement
/// considers which nodes hold them, if only to break ties.
pub fn has_affinity(service: &Service, policy: &Policy) -> bool {
    let has_data = |replica: Replica| replica.local_writable(policy).next().is_some();
    task::is_replicated(service)
        && policy.is_recorded()
        && Replica::of_service(service, 1).is_some_and(has_data)
}

/// Returns true if a constraint names a node by its ID or hostname.
pub fn names_node(spec: &TaskSpec) -> bool {
    any_names_node(&spec.placement().constraints)
}

fn any_names_node(constraints: &[String]) -> bool {
    let mut parsed = constraints.iter().flat_map(|text| Constraint::parse(text));
    parsed.any(|constraint| constraint.names_node())
}

/// Returns the names of the writable local volumes of a replicated service's task.
pub fn local_volumes(task: &Task) -> Vec<String> {
    if task.job_iteration.is_some() {
        return Vec::new();
    }
    Replica::of_task(task)
        .map(|replica| replica.writable)
        .unwrap_or_default()
}

/// Returns true if two tasks, of services in any mode, write to a local volume of the same name.
pub(crate) fn write_to_same_volume(a: &Task, b: &Task) -> bool {
    let replicas = Replica::of_any_task(a).zip(Replica::of_any_task(b));
    replicas.is_some_and(|(a, b)| a.writable.iter().any(|name| b.writes(name)))
}

/// Returns true if a task and its successor mount a named volume that perhaps only one host can
/// hold. Creating the successor's container on another node could then take the disk away from the
/// running task.
///
/// Even a volume without options may have been created by hand on such a disk. We rule that out
/// only if several replicas mount the volume, or if its options name NFS or CIFS.
pub(crate) fn has_exclusive_volume(service: &Service, old: &Task, new: &Task) -> bool {
    let is_remote = |mount: &Mount| {
        let kind = mount.volume_options().driver_config().options.get("type");
        kind.is_some_and(|kind| matches!(kind.as_str(), "nfs" | "nfs4" | "cifs" | "smb3"))
    };
    let old_mounts = &old.spec().container().mounts;
    new.spec().container().mounts.iter().any(|mount| {
        mount.r#type == MountType::Volume as i32
            && !mount.source.is_empty()
            && !is_remote(mount)
            && (task::replicas(service) == 1 || mount.source.contains(".Slot"))
            && old_mounts.iter().any(|old| old.source == mount.source)
    })
}

/// Iterates over the mounts that [hold data](task::holds_data).
pub(crate) fn data_mounts(spec: &TaskSpec) -> impl Iterator<Item = &Mount> {
    spec.container()
        .mounts
        .iter()
        .filter(|mount| task::holds_data(mount))
}

/// Returns true if the template `old` writes to a volume or a host directory that `new` does not
/// write to. A stop-first update then stops the old task at once. A bind mount that only changes
/// its host path is exempt, so that a mistyped path causes no outage. So is a cluster volume, whose
/// writers the scheduler limits.
pub(crate) fn gives_up_data(old: &TaskSpec, new: &TaskSpec) -> bool {
    data_mounts(old).any(|own| match own.r#type() {
        MountType::Volume => data_mounts(new).all(|mount| mount.source != own.source),
        MountType::Bind => {
            data_mounts(new).all(|mount| mount.source != own.source && mount.target != own.target)
        }
        _ => false,
    })
}

/// Returns the mounts that can tie a task to a node, writable ones first.
pub(super) fn tracked_mounts(container: &ContainerSpec) -> Vec<&Mount> {
    let mut mounts: Vec<&Mount> = container
        .mounts
        .iter()
        .filter(|mount| is_local_volume(mount) || is_data_directory(mount))
        .collect();
    mounts.sort_by_key(|mount| (mount.readonly, !is_local_volume(mount)));
    mounts.truncate(VOLUMES_PER_TASK_MAX);
    mounts
}

/// Returns each mount that can tie a service's first replica to a node, with its recorded name.
pub(crate) fn named_mounts(service: &Service) -> Vec<(String, &Mount)> {
    let spec = service.spec();
    let mounts = tracked_mounts(spec.task().container());
    let sources: Vec<Source<'_>> = mounts.iter().map(|mount| Source::of(mount)).collect();
    let names = expand(&sources, &service.id, spec.annotations(), 1);
    let pairs = names.into_iter().zip(mounts);
    pairs
        .filter_map(|(name, mount)| Some((name?, mount)))
        .collect()
}

pub(super) fn named_volumes(spec: &TaskSpec) -> impl Iterator<Item = &Mount> {
    let mounts = spec.container().mounts.iter();
    mounts.filter(|mount| mount.r#type() == MountType::Volume && !mount.source.is_empty())
}

/// Returns the mounts of named volumes that have options, or another driver than `local`.
pub(super) fn configured_mounts(spec: &TaskSpec) -> Vec<&Mount> {
    named_volumes(spec)
        .filter(|mount| !is_local_volume(mount))
        .take(VOLUMES_PER_TASK_MAX)
        .collect()
}

/// Returns true if expanding the templates in the names of the local volumes exceeds the work
/// limit.
pub(crate) fn has_costly_names(container: &ContainerSpec, context: &Context) -> bool {
    let mut expander = Expander::new(context).with_budget(NAMES_WORK_MAX);
    let mounts = tracked_mounts(container);
    let has_failed = mounts
        .iter()
        .any(|mount| expander.expand(Source::of(mount).text()).is_err());
    has_failed && expander.is_exhausted()
}

/// The place of a mount's data, as a spec gives it. It may have templates.
#[derive(Clone, Copy)]
pub(super) enum Source<'a> {
    Volume(&'a str),
    Directory(&'a str),
}

impl<'a> Source<'a> {
    pub(super) fn of(mount: &'a Mount) -> Source<'a> {
        host_path(mount).map_or(Source::Volume(&mount.source), Source::Directory)
    }

    /// Returns the names of volumes, even of those that only show a host directory.
    pub(super) fn names(mounts: &[&'a Mount]) -> Vec<Source<'a>> {
        let names = mounts.iter().map(|mount| Source::Volume(&mount.source));
        names.collect()
    }

    fn text(self) -> &'a str {
        match self {
            Source::Volume(text) | Source::Directory(text) => text,
        }
    }

    /// Returns the recorded name for this source's `expanded` text, if an Engine could mount that.
    fn name(self, expanded: String) -> Option<String> {
        match self {
            Source::Volume(_) => is_valid_name(&expanded).then_some(expanded),
            Source::Directory(_) => directories::name_of(&expanded),
        }
    }
}

/// Returns the name under which each source is recorded. A name that depends on the node or on the
/// task's ID is `None`, because a replacement would not use it. So is a name beyond
/// [`NAMES_WORK_MAX`], which Docker or an earlier version may have stored.
pub(super) fn expand(
    sources: &[Source<'_>],
    service_id: &str,
    service: &Annotations,
    slot: u64,
) -> Vec<Option<String>> {
    // Fast path: plain names and `{{.Task.Slot}}` need no template parser.
    let task_slot = slot.to_string();
    let substitute = |source: &Source<'_>| {
        let text = source.text().replace("{{.Task.Slot}}", &task_slot);
        (!text.contains('{')).then(|| source.name(text))
    };
    if let Some(names) = sources.iter().map(substitute).collect() {
        return names;
    }

    // Expand the values that vary between tasks to NUL, so that a name which uses them is invalid.
    let varying = || "\0".to_owned();
    let context = Context {
        service_id: service_id.to_owned(),
        service_name: service.name.clone(),
        service_labels: service.labels.clone(),
        task_slot,
        task_id: varying(),
        task_name: varying(),
        node_id: varying(),
        node_hostname: varying(),
        node_os: varying(),
        node_architecture: varying(),
    };

    let mut expander = Expander::new(&context).with_budget(NAMES_WORK_MAX);
    let name = |source: &Source<'_>| source.name(expander.expand(source.text()).ok().flatten()?);
    sources.iter().map(name).collect()
}

/// Returns true for a named volume of the `local` driver. A volume with driver options does not
/// count, because it is usually a network file system.
pub(crate) fn is_local_volume(mount: &Mount) -> bool {
    let driver = mount.volume_options().driver_config();
    mount.r#type == MountType::Volume as i32
        && !mount.source.is_empty()
        && matches!(driver.name.as_str(), "" | "local")
        && driver.options.is_empty()
}

/// Returns true if an Engine could create the volume. Such a name is safe in a shell command.
fn is_valid_name(name: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "_.-".contains(c);
    (1..=NAME_BYTES_MAX).contains(&name.len()) && name.chars().all(is_allowed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::types::Version;
    use crate::api::types::task_spec::Runtime;

    /// Returns replica 3 of the service `db`, which mounts one volume.
    fn task(source: &str, change: impl FnOnce(&mut Mount)) -> Task {
        let mut mount = Mount {
            r#type: MountType::Volume as i32,
            source: source.to_owned(),
            ..Default::default()
        };
        change(&mut mount);
        let mut task = Task {
            slot: 3,
            ..Default::default()
        };
        task.service_annotations.get_or_insert_default().name = "db".into();
        task.spec.get_or_insert_default().runtime = Some(Runtime::Container(ContainerSpec {
            mounts: vec![mount],
            ..Default::default()
        }));
        task
    }

    #[test]
    fn only_names_that_a_replacement_would_use_count() {
        let names = |source: &str| local_volumes(&task(source, |_| {}));
        assert_eq!(names("App_data.1"), ["App_data.1"]);
        assert_eq!(names("{{.Service.Name}}-{{.Task.Slot}}"), ["db-3"]);
        assert_eq!(names("a{{.Task.Slot}}-{{.Task.Slot}}"), ["a3-3"]);
        assert_eq!(names("a{{ .Task.Slot }}"), ["a3"]);
        let too_long = "a".repeat(256);
        for source in [
            "",
            "a{{.Task.ID}}",
            "a{{.Task.Name}}",
            "a{{.Node.Hostname}}",
            "{{",
            "{{{.Task.Slot}}}",
            "a{{.Task.Slot}}{{.Task.ID}}",
            "a;reboot",
            too_long.as_str(),
        ] {
            assert!(names(source).is_empty(), "{source}");
        }
    }

    #[test]
    fn host_directory_counts_under_its_path() {
        let names = |source: &str, target: &str| {
            local_volumes(&task(source, |mount| {
                mount.set_type(MountType::Bind);
                mount.target = target.to_owned();
            }))
        };
        assert_eq!(names("/srv/db/", "/data"), ["/srv/db"]);
        assert_eq!(names("/srv/{{.Task.Slot}}", "/data"), ["/srv/3"]);
        assert_eq!(names("/srv/{{.Service.Name}}", "/data"), ["/srv/db"]);
        for (source, target) in [
            ("/srv/{{.Node.Hostname}}", "/data"),
            ("/srv/nginx.conf", "/etc/nginx/nginx.conf"),
            ("/var/run/docker.sock", "/docker"),
        ] {
            assert!(names(source, target).is_empty(), "{source}");
        }
    }

    #[test]
    fn stored_name_is_expanded_only_within_the_budget() {
        let names = |source: &str| local_volumes(&task(source, |_| {}));
        assert_eq!(names("{{range 100}}{{$x := 1}}{{end}}data"), ["data"]);
        let costly = "{{range 100000}}{{$x := 1}}{{end}}data";
        // Validation sees only the first slot.
        let in_third_slot = [r#"{{if eq .Task.Slot "3"}}"#, costly, "{{end}}a"].concat();
        let long = ["{{if false}}", &"{{1}}".repeat(20_000), "{{end}}a"].concat();
        for source in [costly, &in_third_slot, &long] {
            assert!(names(source).is_empty(), "{source:.80}");
        }
    }

    #[test]
    fn only_writable_local_volumes_of_replicas_count() {
        let with_driver = |name: &str, option: Option<&str>| {
            task("data", |mount| {
                let options = mount.volume_options.get_or_insert_default();
                let driver = options.driver_config.get_or_insert_default();
                driver.name = name.to_owned();
                let option = option.map(|value| ("type".to_owned(), value.to_owned()));
                driver.options.extend(option);
            })
        };
        assert_eq!(local_volumes(&with_driver("local", None)), ["data"]);
        let (mut global, mut job) = (task("data", |_| {}), task("data", |_| {}));
        global.slot = 0;
        job.job_iteration = Some(Version::default());
        for other in [
            with_driver("local", Some("nfs")),
            with_driver("ceph", None),
            task("data", |mount| mount.readonly = true),
            task("data", |mount| mount.r#type = MountType::Bind as i32),
            global,
            job,
        ] {
            assert!(local_volumes(&other).is_empty(), "{other:?}");
        }
    }
}
