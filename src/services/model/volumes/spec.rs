//! The volumes that tie a task to a node, and the label that says how strongly.

use std::collections::BTreeMap;

use crate::api::constraint::Constraint;
use crate::api::labels::AFFINITY_LABEL;
use crate::api::naming::STACK_LABEL;
use crate::api::task;
use crate::api::template::{Context, Expander};
use crate::api::types::mount::Type as MountType;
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
    /// behind. This applies to a cluster that stores no setting.
    #[default]
    Prefer,
    /// Run only on the node with the data, and stay pending while that node is unavailable.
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

    /// Returns the affinity that applies to a service.
    pub fn effective(spec: &ServiceSpec, cluster: &Cluster) -> Affinity {
        Policy::new(spec, cluster).affinity()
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
pub(crate) struct Policy {
    pub scale: Scale,
    pub label: Option<Affinity>,
    pub cluster_default: Option<Affinity>,
    pub stack: Option<String>,
}

impl Policy {
    pub(crate) fn new(spec: &ServiceSpec, cluster: &Cluster) -> Policy {
        let stack = spec.annotations().labels.get(STACK_LABEL);
        let stack = stack.filter(|name| (1..=NAME_BYTES_MAX).contains(&name.len()));
        Policy {
            scale: match &spec.mode {
                Some(Mode::Replicated(mode)) => Scale::Replicas(mode.replicas),
                Some(Mode::ReplicatedJob(_)) => Scale::Job,
                _ => Scale::Global,
            },
            label: Affinity::labelled(spec),
            cluster_default: Affinity::of_cluster(cluster),
            stack: stack.cloned(),
        }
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

/// The local volumes that the task of one slot mounts, with templates expanded.
#[derive(Debug, Clone)]
pub(crate) struct Replica {
    /// The service's name. Unlike the ID, it stays the same if the service is removed and
    /// redeployed.
    pub service: String,
    pub slot: u64,
    pub writable: Vec<String>,
    pub read_only: Vec<String>,
    /// Whether the name of a writable volume depends on the slot.
    pub has_slot_volume: bool,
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
        if mounts.is_empty() {
            return None;
        }
        #[cfg(test)]
        EXPANDED_REPLICAS.set(EXPANDED_REPLICAS.get() + 1);

        // Expand the volume names for the next replica number too. A name that differs there
        // belongs to a per-replica volume.
        let names = expand(&mounts, service_id, service, slot);
        let names_of_next_slot = expand(&mounts, service_id, service, slot.wrapping_add(1));

        let mut replica = Replica {
            service: service.name.clone(),
            slot,
            writable: Vec::new(),
            read_only: Vec::new(),
            has_slot_volume: false,
            constraints: spec.placement().constraints.clone(),
        };
        for ((mount, name), next) in mounts.iter().zip(names).zip(names_of_next_slot) {
            let Some(name) = name.filter(|name| replica.volumes().all(|seen| seen != name)) else {
                continue;
            };
            if mount.readonly {
                replica.read_only.push(name);
            } else {
                replica.has_slot_volume |= next.as_ref() != Some(&name);
                replica.writable.push(name);
            }
        }

        let has_volumes = replica.volumes().next().is_some();
        has_volumes.then_some(replica)
    }

    pub(crate) fn volumes(&self) -> impl Iterator<Item = &String> {
        self.writable.iter().chain(&self.read_only)
    }

    pub(crate) fn writes(&self, volume: &str) -> bool {
        self.writable.iter().any(|name| name == volume)
    }

    /// Returns true if the replica should be tied to the node with its data. That tie then remains
    /// however the service is scaled.
    ///
    /// A sole replica is likely a database, and so is a replica that mounts `data-{{.Task.Slot}}`.
    /// Several replicas that all mount `cache` are likely interchangeable, so they are tied to
    /// their nodes only if a label asks for that.
    pub(crate) fn is_stateful(&self, policy: &Policy) -> bool {
        policy.is_recorded()
            && !self.writable.is_empty()
            && (policy.is_single() || self.has_slot_volume || policy.label.is_some())
    }

    /// Returns true if a constraint names a node by its ID or hostname.
    pub(crate) fn names_node(&self) -> bool {
        any_names_node(&self.constraints)
    }
}

/// Returns true if the service's spec makes its tasks stateful.
pub fn is_stateful(service: &Service, cluster: &Cluster) -> bool {
    let replica = Replica::of_service(service, 1);
    replica.is_some_and(|replica| replica.is_stateful(&Policy::new(service.spec(), cluster)))
}

/// Returns true if the service is stateful, and no label, constraint or default of the cluster says
/// whether its tasks may leave their data.
pub fn lacks_setting(service: &Service, cluster: &Cluster) -> bool {
    Affinity::of_cluster(cluster).is_none() && follows_default(service, cluster)
}

/// Returns true if the service is stateful, and neither a label nor a constraint says whether its
/// tasks may leave their data.
pub(crate) fn follows_default(service: &Service, cluster: &Cluster) -> bool {
    Affinity::labelled(service.spec()).is_none()
        && is_stateful(service, cluster)
        && !names_node(service.spec().task())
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
        // With the label `swarmmanager.volume-affinity=require`, an old task always stops before
        // its replacement starts.
        if Affinity::labelled(spec) == Some(Affinity::Require) {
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
pub fn has_affinity(service: &Service, cluster: &Cluster) -> bool {
    task::is_replicated(service)
        && Affinity::effective(service.spec(), cluster) != Affinity::None
        && Replica::of_service(service, 1).is_some_and(|replica| !replica.writable.is_empty())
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

/// Returns the path on the host that a mount shows: the source of a bind mount, or the device of a
/// local volume with the option `o: bind`.
pub(crate) fn host_path(mount: &Mount) -> Option<&str> {
    if mount.r#type() == MountType::Bind {
        return Some(&mount.source);
    }

    let driver = mount.volume_options().driver_config();
    let mut flags = driver.options.get("o")?.split(',');
    let is_bound = matches!(driver.name.as_str(), "" | "local")
        && flags.any(|flag| matches!(flag, "bind" | "rbind"));
    let device = driver.options.get("device")?;
    is_bound.then_some(device)
}

/// Iterates over the [host paths](host_path) in which a task keeps data.
pub(crate) fn data_paths(spec: &TaskSpec) -> impl Iterator<Item = &str> {
    data_mounts(spec).filter_map(host_path)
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

/// Returns the mounts of local volumes that can tie a task to a node, writable ones first.
fn tracked_mounts(container: &ContainerSpec) -> Vec<&Mount> {
    let mut mounts: Vec<&Mount> = container
        .mounts
        .iter()
        .filter(|mount| is_local_volume(mount))
        .collect();
    mounts.sort_by_key(|mount| mount.readonly);
    mounts.truncate(VOLUMES_PER_TASK_MAX);
    mounts
}

/// Returns true if expanding the templates in the names of the local volumes exceeds the work
/// limit.
pub(crate) fn has_costly_names(container: &ContainerSpec, context: &Context) -> bool {
    let mut expander = Expander::new(context).with_budget(NAMES_WORK_MAX);
    let mounts = tracked_mounts(container);
    let has_failed = mounts
        .iter()
        .any(|mount| expander.expand(&mount.source).is_err());
    has_failed && expander.is_exhausted()
}

/// Returns the name of each mount's volume. A name that depends on the node or on the task's ID is
/// `None`, because a replacement would not use it. So is a name beyond [`NAMES_WORK_MAX`], which
/// Docker or an earlier version may have stored.
pub(super) fn expand(
    mounts: &[&Mount],
    service_id: &str,
    service: &Annotations,
    slot: u64,
) -> Vec<Option<String>> {
    let sources = mounts.iter().map(|mount| &mount.source);

    // Fast path: plain names and `{{.Task.Slot}}` need no template parser. Any other template
    // leaves braces in the name, which makes it invalid and leads to the slow path.
    let task_slot = slot.to_string();
    let substituted: Vec<Option<String>> = sources
        .clone()
        .map(|source| {
            if is_valid_name(source) {
                return Some(source.clone());
            }
            let name = source.replace("{{.Task.Slot}}", &task_slot);
            Some(name).filter(|name| is_valid_name(name))
        })
        .collect();
    if substituted.iter().all(Option::is_some) {
        return substituted;
    }

    // Expand the values that vary between tasks to `?`, so that a name which uses them is invalid.
    let varying = || "?".to_owned();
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
    let names = sources.map(|source| expander.expand(source).ok().flatten());
    names
        .map(|name| name.filter(|name| is_valid_name(name)))
        .collect()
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
