//! The volumes that tie a replica to a node, and the settings that say how strongly.

use std::path::Path;

use super::class::names::{NAME_BYTES_MAX, Scope, Source, WORK_MAX};
use super::class::{Affinity, DataMount, DataUse, Database, Place, device_of};
use crate::api::constraint::Constraint;
use crate::api::naming::{STACK_LABEL, is_directory};
use crate::api::task;
use crate::api::template::{Context, Expander};
use crate::api::types::service_spec::Mode;
use crate::api::types::{Cluster, ContainerSpec, Service, ServiceSpec, Task, TaskSpec};

/// Maximum number of volumes that are tracked per task. Writable ones come first.
pub(super) const VOLUMES_PER_TASK_MAX: usize = 16;

#[cfg(test)]
thread_local! {
    /// The number of replicas whose volume names this thread has expanded.
    pub(super) static EXPANDED_REPLICAS: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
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
    /// Whether the service is a [job or a one-off command](DataUse::is_command).
    is_command: bool,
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
        let is_command = DataUse::of(spec).is_command();

        Policy {
            scale,
            label: Affinity::labelled(spec),
            cluster_default: Affinity::of_cluster(cluster),
            stack: stack.cloned(),
            is_command,
            is_one_off: is_command && matches!(scale, Scale::Replicas(_)),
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
        self.label == Some(Affinity::Require) || !self.is_on_share(volume)
    }

    pub(super) fn is_on_share(&self, volume: &str) -> bool {
        let mut shared = self.shared_paths.iter();
        shared.any(|path| Path::new(volume).starts_with(path))
    }

    /// Returns true if the paths above and below `volume` count as the same data.
    pub(super) fn follows_nested(&self, volume: &str) -> bool {
        is_directory(volume) && (self.stack.is_some() || self.scale == Scale::Job)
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

/// The volumes that the task of one slot mounts, with templates expanded. A host directory is listed
/// under its path.
#[derive(Debug, Clone, Default)]
pub(crate) struct Replica {
    /// The service's name. Unlike the ID, it stays the same if the service is removed and
    /// redeployed.
    pub service: String,
    pub slot: u64,
    /// The writable and the read-only mounts whose place is [local](Place::Local).
    pub writable: Vec<String>,
    pub read_only: Vec<String>,
    /// The other writable mounts, which only the label `require` makes local.
    others: Vec<String>,
    /// The writable volumes whose names depend on the slot.
    pub per_slot: Vec<String>,
    /// The writable volumes that have a [device](device_of), by name.
    pub(super) devices: Vec<(String, Place, String)>,
    database: Option<Database>,
    pub constraints: Vec<String>,
}

impl Replica {
    /// Returns the volumes that a task mounts, or `None` if it has none or belongs to a global
    /// service that is not a job.
    pub(crate) fn of_task(task: &Task) -> Option<Replica> {
        if task.slot == 0 && task.job_iteration.is_none() {
            return None;
        }
        Replica::of_any_task(task)
    }

    /// Returns the volumes that a task mounts, if any, even if its service is global.
    pub(crate) fn of_any_task(task: &Task) -> Option<Replica> {
        Replica::new(Scope::of_task(task), task.spec())
    }

    /// Returns the volumes that replica number `slot` mounts under the service's current spec.
    pub(crate) fn of_service(service: &Service, slot: u64) -> Option<Replica> {
        Replica::of_spec(&service.id, service.spec(), slot)
    }

    /// Returns the volumes that replica number `slot` mounts under `spec`. A replicated service has
    /// no replica 0, although a removed job of the same name may have left a record for it.
    pub(crate) fn of_spec(service_id: &str, spec: &ServiceSpec, slot: u64) -> Option<Replica> {
        if slot == 0 && matches!(spec.mode, Some(Mode::Replicated(_))) {
            return None;
        }
        let scope = Scope {
            service_id,
            service: spec.annotations(),
            slot: Some(slot),
        };
        Replica::new(scope, spec.task())
    }

    fn new(scope: Scope<'_>, spec: &TaskSpec) -> Option<Replica> {
        let data = DataUse::new(scope.service, spec);
        let mounts = tracked_mounts(&data.mounts);
        if mounts.is_empty() {
            return None;
        }
        #[cfg(test)]
        EXPANDED_REPLICAS.set(EXPANDED_REPLICAS.get() + 1);

        // Expand the volume names for the next replica number too. A name that differs there
        // belongs to a per-replica volume.
        let sources: Vec<Source<'_>> = mounts.iter().map(|it| it.source).collect();
        let slot = scope.slot.map(|slot| slot.wrapping_add(1));
        let names = scope.names(&sources).into_iter();
        let names = names.zip(Scope { slot, ..scope }.names(&sources));

        let mut replica = Replica {
            service: scope.service.name.clone(),
            slot: scope.slot.unwrap_or_default(),
            database: data.database(scope),
            constraints: spec.placement().constraints.clone(),
            ..Replica::default()
        };
        for (data, (name, next)) in mounts.iter().zip(names) {
            let is_new = |name: &String| replica.mounted().all(|it| it != name);
            let Some(name) = name.filter(is_new) else {
                continue;
            };
            if data.mount.readonly {
                replica.read_only.push(name);
                continue;
            }

            if next.as_ref() != Some(&name) {
                replica.per_slot.push(name.clone());
            }
            let device = device_of(data.mount);
            if !device.is_empty() && !is_directory(&name) {
                replica.devices.push((name.clone(), data.place, device));
            }
            match data.place {
                Place::Local => replica.writable.push(name),
                Place::Shared | Place::Managed | Place::NoData => replica.others.push(name),
            }
        }

        let has_volumes = replica.mounted().next().is_some();
        (has_volumes || replica.database.is_some()).then_some(replica)
    }

    /// Iterates over the local mounts. Only these make one service follow another.
    pub(crate) fn volumes(&self) -> impl Iterator<Item = &String> {
        self.writable.iter().chain(&self.read_only)
    }

    pub(crate) fn writes(&self, volume: &str) -> bool {
        self.writable.iter().any(|name| name == volume)
    }

    /// Iterates over all mounts that can have a record.
    pub(crate) fn mounted(&self) -> impl Iterator<Item = &String> {
        self.volumes().chain(&self.others)
    }

    /// Iterates over all writable mounts, whatever their place.
    pub(crate) fn written(&self) -> impl Iterator<Item = &String> {
        self.writable.iter().chain(&self.others)
    }

    /// Iterates over the writable mounts that count as local under a policy.
    pub(crate) fn local_writable<'a>(
        &'a self,
        policy: &'a Policy,
    ) -> impl Iterator<Item = &'a String> {
        self.written().filter(|name| self.keeps(name, policy))
    }

    /// Returns true if `volume` is among the [`local_writable`](Self::local_writable) mounts.
    pub(crate) fn keeps(&self, volume: &str, policy: &Policy) -> bool {
        if policy.label == Some(Affinity::Require) {
            return self.written().any(|name| name == volume);
        }
        self.writes(volume) && policy.is_local(volume)
    }

    /// Iterates over the writable mounts whose records decide where the replica runs.
    ///
    /// That includes a volume that is not local, if it has a home: a rollback may have added the options
    /// of a share to a plain volume, and the Engine there still uses the local data.
    pub(super) fn recorded<'a>(&'a self, policy: &'a Policy) -> impl Iterator<Item = &'a String> {
        let written = self.written();
        written.filter(|name| !is_directory(name) || self.keeps(name, policy))
    }

    /// Returns the replica's database, unless its service is a command or has the label `none`.
    pub(crate) fn database(&self, policy: &Policy) -> Option<&Database> {
        let counts = !policy.is_command && policy.label != Some(Affinity::None);
        self.database.as_ref().filter(|_| counts)
    }

    /// Returns the replica's database, whatever its service's label is now.
    pub(super) fn any_database(&self) -> Option<&Database> {
        self.database.as_ref()
    }

    /// Returns the identity of the replica's database on one node, unless the scheduler or a plugin limits
    /// the users of its volume.
    pub(crate) fn local_files(&self, policy: &Policy) -> Option<&String> {
        let database = self.database.as_ref()?;
        let is_ours = database.place != Place::Managed || policy.label == Some(Affinity::Require);
        database.files.as_ref().filter(|_| is_ours)
    }

    /// Returns the identity of the replica's database on all nodes, if it is on a share.
    pub(crate) fn shared_files(&self, policy: &Policy) -> Option<&String> {
        let database = self.database.as_ref()?;
        let is_shared = database.place == Place::Shared || policy.is_on_share(&database.volume);
        database.shared_files.as_ref().filter(|_| is_shared)
    }

    /// Returns true if the replica has a database in a named local volume, which is no share even if
    /// we fail to recognize one.
    pub(crate) fn has_database_volume(&self, policy: &Policy) -> bool {
        let database = self.database(policy);
        database.is_some_and(|it| it.place == Place::Local && !is_directory(&it.volume))
    }

    /// Returns true if the service has several replicas, whose databases would have the same files on
    /// one node.
    pub(crate) fn shares_database_among_slots(&self, policy: &Policy) -> bool {
        let database = self
            .database(policy)
            .filter(|it| !self.per_slot.contains(&it.volume));
        database.is_some() && matches!(policy.scale, Scale::Replicas(2..))
    }

    /// Returns true if the replica's data is its own at any scale: it has a local database, or a local
    /// volume whose name depends on the slot.
    pub(crate) fn has_own_data(&self, policy: &Policy) -> bool {
        let database = self.database(policy).map(|it| &it.volume);
        let mut names = self.per_slot.iter().chain(database);
        names.any(|name| self.keeps(name, policy))
    }

    /// Returns true if the replica is there to read another service's data. It may also write to host
    /// directories, as a backup container does.
    pub(crate) fn is_reader(&self) -> bool {
        let has_named = |names: &[String]| names.iter().any(|name| !is_directory(name));
        self.writable.is_empty() || (has_named(&self.read_only) && !has_named(&self.writable))
    }

    /// Returns true if the replica should be tied to the node with its data. That tie then remains
    /// however the service is scaled.
    ///
    /// A sole replica may be a database that we do not know. Several replicas that all mount `cache`
    /// are likely interchangeable, so they are tied to their nodes only if a label asks for that.
    pub(crate) fn is_stateful(&self, policy: &Policy) -> bool {
        policy.is_recorded()
            && self.local_writable(policy).next().is_some()
            && (policy.is_single() || self.has_own_data(policy) || policy.label.is_some())
    }

    /// Returns true if a constraint names a node by its ID or hostname.
    pub(crate) fn names_node(&self) -> bool {
        any_names_node(&self.constraints)
    }
}

/// Returns the mounts that can tie a task to a node, writable and local ones first.
pub(super) fn tracked_mounts<'a>(mounts: &[DataMount<'a>]) -> Vec<DataMount<'a>> {
    let mut mounts = mounts.to_vec();
    mounts.retain(|it| !it.is_cluster_volume() && (it.place == Place::Local || !it.mount.readonly));
    mounts.sort_by_key(|it| {
        let is_directory = matches!(it.source, Source::Directory(_));
        (it.place, it.mount.readonly, is_directory)
    });
    mounts.truncate(VOLUMES_PER_TASK_MAX);
    mounts
}

/// Returns true if expanding the templates in the names of the tracked volumes exceeds the work limit.
pub(crate) fn has_costly_names(container: &ContainerSpec, context: &Context) -> bool {
    let mounts = Vec::from_iter(container.mounts.iter().filter_map(DataMount::of));
    let mut local = tracked_mounts(&mounts);
    local.retain(|it| it.place == Place::Local);

    let mut expander = Expander::new(context).with_budget(WORK_MAX);
    let has_failed = local
        .iter()
        .any(|it| expander.expand(it.source.text()).is_err());
    has_failed && expander.is_exhausted()
}

/// Returns true if the service's spec makes its tasks stateful.
pub fn is_stateful(service: &Service, policy: &Policy) -> bool {
    Replica::of_service(service, 1).is_some_and(|replica| replica.is_stateful(policy))
}

/// Returns true if only a recorded home can bring the service's tasks to their data.
pub fn needs_home(service: &Service, policy: &Policy) -> bool {
    !Affinity::is_waived(service.spec())
        && !policy.is_one_off
        && is_stateful(service, policy)
        && !names_node(service.spec().task())
}

/// Returns true if the service [needs a home](needs_home), and no label says whether its tasks may
/// leave their data. A database that waits for its volume needs no label.
pub(crate) fn follows_default(service: &Service, policy: &Policy) -> bool {
    let is_settled = |replica: Replica| {
        policy.affinity() == Affinity::Require && replica.has_database_volume(policy)
    };
    policy.label.is_none()
        && needs_home(service, policy)
        && !Replica::of_service(service, 1).is_some_and(is_settled)
}

/// Returns true if the service waits for the node with its data only because that is the default.
pub fn waits_by_default(service: &Service, policy: &Policy) -> bool {
    policy.affinity() == Affinity::Require && follows_default(service, policy)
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::types::mount::Type as MountType;
    use crate::api::types::task_spec::Runtime;
    use crate::api::types::{ContainerSpec, Mount, Version};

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
        assert_eq!(names("a-{{.Node.Hostname}}"), ["a-*"]);
        let too_long = "a".repeat(256);
        for source in [
            "",
            "a{{.Task.ID}}",
            "a{{.Task.Name}}",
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
        for path in ["/srv/db", "/srv/db/", "//srv/./db", "/tmp/../srv/db"] {
            assert_eq!(names(path, "/data"), ["/srv/db"]);
        }
        assert_eq!(names("/srv/{{.Task.Slot}}", "/data"), ["/srv/3"]);
        assert_eq!(names("/srv/{{.Service.Name}}", "/data"), ["/srv/db"]);
        for (source, target) in [
            ("/srv/{{.Task.ID}}", "/data"),
            ("relative", "/data"),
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
