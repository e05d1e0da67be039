//! The volumes that tie a task to a node, and the label that says how strongly.

use crate::api::labels::AFFINITY_LABEL;
use crate::api::task::is_replicated;
use crate::api::template::{Context, Expander};
use crate::api::types::mount::Type as MountType;
use crate::api::types::{Annotations, Cluster, Service, Task, TaskSpec};

/// Maximum number of volumes that are tracked per task.
const VOLUMES_PER_TASK_MAX: usize = 16;

/// A volume's name is the name of a directory on its node.
const NAME_BYTES_MAX: usize = 255;

/// The strength of the tie between a task and the node that holds its volumes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, strum_macros::EnumString)]
#[strum(serialize_all = "lowercase")]
pub(crate) enum Affinity {
    /// Return to the node if it is eligible; otherwise move, and report the data left behind.
    #[default]
    Prefer,
    /// Wait for the node.
    Require,
    /// Ignore volumes, as SwarmKit does.
    None,
}

impl Affinity {
    /// Returns the value of [`AFFINITY_LABEL`], if it is set and valid.
    pub(crate) fn of(annotations: &Annotations) -> Option<Affinity> {
        annotations.labels.get(AFFINITY_LABEL)?.parse().ok()
    }
}

/// Returns true if the service's tasks return to the nodes that hold their volumes.
pub fn has_affinity(service: &Service, cluster: &Cluster) -> bool {
    let default = Affinity::of(cluster.spec().annotations());
    Affinity::of(service.spec().annotations()).or(default) != Some(Affinity::None)
        && is_replicated(service)
        && local_sources(service.spec().task()).next().is_some()
}

/// Returns the names of a replica's writable local volumes, with templates expanded. A name that
/// depends on the node or on the task's ID is left out, because a replacement would not use it.
pub fn local_volumes(task: &Task) -> Vec<String> {
    let mut sources = local_sources(task.spec()).peekable();
    if task.slot == 0 || task.job_iteration.is_some() || sources.peek().is_none() {
        return Vec::new();
    }
    // No volume can have this character in its name.
    let varying = || "?".to_owned();
    let context = Context {
        service_id: task.service_id.clone(),
        service_name: task.service_annotations().name.clone(),
        service_labels: task.service_annotations().labels.clone(),
        task_slot: task.slot.to_string(),
        task_id: varying(),
        task_name: varying(),
        node_id: varying(),
        node_hostname: varying(),
        node_os: varying(),
        node_architecture: varying(),
    };
    let mut expander = Expander::new(&context);
    let names = sources.filter_map(|source| expander.expand(source).ok().flatten());
    names.filter(|name| is_valid_name(name)).collect()
}

/// Yields the sources of the writable, named volumes of the `local` driver. A volume with driver
/// options does not count, because it is usually a network file system.
fn local_sources(spec: &TaskSpec) -> impl Iterator<Item = &str> {
    let mounts = spec.container().mounts.iter().filter(|mount| {
        let driver = mount.volume_options().driver_config();
        mount.r#type == MountType::Volume as i32
            && !mount.readonly
            && !mount.source.is_empty()
            && matches!(driver.name.as_str(), "" | "local")
            && driver.options.is_empty()
    });
    let sources = mounts.map(|mount| mount.source.as_str());
    sources.take(VOLUMES_PER_TASK_MAX)
}

/// Returns true if an Engine could create the volume. Such a name is safe in a shell command.
fn is_valid_name(name: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "_.-".contains(c);
    (1..=NAME_BYTES_MAX).contains(&name.len()) && name.chars().all(is_allowed)
}

#[cfg(test)]
mod tests {
    use super::*;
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
        let too_long = "a".repeat(256);
        for source in [
            "",
            "a{{.Task.ID}}",
            "a{{.Task.Name}}",
            "a{{.Node.Hostname}}",
            "{{",
            "a;reboot",
            too_long.as_str(),
        ] {
            assert!(names(source).is_empty(), "{source}");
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
