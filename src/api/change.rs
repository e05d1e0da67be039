//! The kind of change that an update makes to a service. The rollback target, the history and the
//! runs of jobs all depend on it.

use super::stack;
use super::types::container_spec::PullOptions;
use super::types::service_spec::Mode;
use super::types::task_spec::Runtime;
use super::types::{ServiceSpec, TaskSpec};

/// The kind of a service update. If several apply, the last of those variants is used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, strum_macros::Display)]
#[strum(serialize_all = "lowercase")]
pub enum ChangeKind {
    None,
    /// The registry credentials change.
    Credentials,
    /// The service is stopped or started.
    Stop,
    /// The force counter changes, as with `--force`.
    Restart,
    /// The replica count changes.
    Scale,
    /// Any other difference.
    Revision,
}

impl ChangeKind {
    /// Classifies the change from `old` to `new`.
    pub fn of(old: &ServiceSpec, new: &ServiceSpec) -> ChangeKind {
        let credentials = |spec| &TaskSpec::container(spec).pull_options().registry_auth;
        if old == new {
            ChangeKind::None
        } else if revision(old) != revision(new) {
            ChangeKind::Revision
        } else if old.mode != new.mode {
            ChangeKind::Scale
        } else if old.task().force_update != new.task().force_update {
            ChangeKind::Restart
        } else if stack::is_stopped(old) != stack::is_stopped(new) {
            ChangeKind::Stop
        } else if credentials(old.task()) != credentials(new.task()) {
            ChangeKind::Credentials
        } else {
            ChangeKind::None
        }
    }

    /// Returns true if the service still has the same settings, so that no task is outdated.
    pub fn keeps_settings(self) -> bool {
        self <= ChangeKind::Stop
    }
}

/// Returns a spec without its replica count, force counter, stopped state and registry credentials.
/// Two specs that still differ are different revisions.
pub(crate) fn revision(spec: &ServiceSpec) -> ServiceSpec {
    let mut spec = spec.clone();
    rescale(&mut spec, 0, 0);
    stack::set_stopped(&mut spec, false);
    normalize(spec.task.get_or_insert_default());
    spec
}

/// Removes the differences between task specs that need no new task: the registry credentials and
/// the order of the mounts.
pub(crate) fn normalize(spec: &mut TaskSpec) {
    set_pull_options(spec, None);
    sort_mounts(spec);
}

/// Sorts the mounts by their targets, which are unique. Their order means nothing to an Engine, and
/// `docker service update` sorts them whereas `docker stack deploy` does not.
pub(crate) fn sort_mounts(spec: &mut TaskSpec) {
    if let Some(Runtime::Container(container)) = &mut spec.runtime {
        container.mounts.sort_by(|a, b| a.target.cmp(&b.target));
    }
}

/// Returns true if two specs have the same mounts, in any order.
pub(crate) fn has_same_mounts(a: &TaskSpec, b: &TaskSpec) -> bool {
    let mut a = a.clone();
    let mut b = b.clone();
    sort_mounts(&mut a);
    sort_mounts(&mut b);
    a.container().mounts == b.container().mounts
}

/// Sets the fields that scaling and `--force` change.
pub(crate) fn rescale(spec: &mut ServiceSpec, replicas: u64, force_update: u64) {
    if let Some(Mode::Replicated(mode)) = &mut spec.mode {
        mode.replicas = replicas;
    }
    spec.task.get_or_insert_default().force_update = force_update;
}

/// Sets the registry credentials of a container's spec.
pub(crate) fn set_pull_options(spec: &mut TaskSpec, options: Option<PullOptions>) {
    if let Some(Runtime::Container(container)) = &mut spec.runtime {
        container.pull_options = options;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::types::{ContainerSpec, Mount};

    fn spec(image: &str, replicas: u64, force_update: u64, auth: Option<&str>) -> ServiceSpec {
        let container = ContainerSpec {
            image: image.into(),
            pull_options: auth.map(|auth| PullOptions {
                registry_auth: auth.into(),
            }),
            ..Default::default()
        };
        let mut spec = ServiceSpec {
            mode: Some(Mode::Replicated(Default::default())),
            ..Default::default()
        };
        spec.task.get_or_insert_default().runtime = Some(Runtime::Container(container));
        rescale(&mut spec, replicas, force_update);
        spec
    }

    #[test]
    fn order_of_mounts_is_no_change() {
        let with_mounts = |targets: [&str; 2]| {
            let mounts = targets.map(|target| Mount {
                target: target.to_owned(),
                ..Default::default()
            });
            let container = ContainerSpec {
                mounts: mounts.into(),
                ..Default::default()
            };
            let mut spec = ServiceSpec::default();
            spec.task.get_or_insert_default().runtime = Some(Runtime::Container(container));
            spec
        };
        let old = with_mounts(["/z", "/a"]);
        for (targets, kind) in [
            (["/a", "/z"], ChangeKind::None),
            (["/a", "/b"], ChangeKind::Revision),
        ] {
            let new = with_mounts(targets);
            assert_eq!(ChangeKind::of(&old, &new), kind);
            assert_eq!(
                has_same_mounts(old.task(), new.task()),
                kind.keeps_settings()
            );
        }
    }

    #[test]
    fn greatest_part_decides_the_kind() {
        let old = spec("web:1", 1, 0, None);
        for (new, kind) in [
            (spec("web:1", 1, 0, None), ChangeKind::None),
            (spec("web:1", 1, 0, Some("")), ChangeKind::None),
            (spec("web:1", 1, 0, Some("a")), ChangeKind::Credentials),
            (spec("web:1", 1, 1, Some("a")), ChangeKind::Restart),
            (spec("web:1", 2, 1, Some("a")), ChangeKind::Scale),
            (spec("web:2", 2, 1, Some("a")), ChangeKind::Revision),
        ] {
            assert_eq!(ChangeKind::of(&old, &new), kind);
            assert_eq!(ChangeKind::of(&new, &old), kind);
        }
    }
}
