//! The fields of a service that an update keeps, because the client's API version lacks them.
//!
//! An update replaces the whole spec. To scale a service, CLI 20.10 reads the spec, drops the fields
//! that it does not know, and sends the rest back. That must neither lift `NoNewPrivileges` nor mount
//! a whole volume in place of its `Subpath`.
//!
//! This covers the fields from API 1.40 on. Docker reads the earlier ones at every version, so a
//! script that names an old version can set them, and must be able to clear them.
//!
//! No version tells a duration of zero from an absent one. Docker's manager stores the zero and we do
//! not, so an update keeps it. Otherwise the first deploy after a migration would replace the tasks.

use std::collections::BTreeMap;

use prost_types::Duration;

use crate::api::types::privileges::credential_spec::Source;
use crate::api::types::service_spec::Mode;
use crate::api::types::task_spec::Runtime;
use crate::api::types::*;
use crate::docker_api::request::ApiVersion;

/// Copies the fields that a request of this `version` cannot express from the `stored` spec.
pub(crate) fn keep_inexpressible_fields(
    spec: &mut ServiceSpec,
    stored: &ServiceSpec,
    version: ApiVersion,
) {
    // No version of the API has these two.
    if let Some(annotations) = &mut spec.annotations {
        annotations
            .indices
            .clone_from(&stored.annotations().indices);
    }
    let task = spec.task.get_or_insert_default();
    task.resource_references
        .clone_from(&stored.task().resource_references);

    Update { version }.task(task, stored.task());

    for (new, old) in [
        (&mut spec.update, stored.update()),
        (&mut spec.rollback, stored.rollback()),
    ] {
        if let Some(new) = new {
            keep_zero(&mut new.delay, old.delay);
        }
    }

    // A request without a mode that its version knows is read as one replica.
    let is_job = matches!(
        stored.mode,
        Some(Mode::ReplicatedJob(_) | Mode::GlobalJob(_))
    );
    let has_default_mode = spec.mode == Some(Mode::Replicated(ReplicatedService { replicas: 1 }));
    if is_job && has_default_mode && !version.at_least(41) {
        spec.mode = stored.mode;
    }
}

/// An update by a client of one API version. Each method completes a `new` message from the `old`.
struct Update {
    version: ApiVersion,
}

impl Update {
    fn task(&self, new: &mut TaskSpec, old: &TaskSpec) {
        if let Some(Runtime::Container(container)) = &mut new.runtime {
            self.container(container, old.container());
        }
        edit(&mut new.placement, |new| {
            self.keep(40, &mut new.max_replicas, &old.placement().max_replicas);
        });

        edit(&mut new.resources, |new| {
            let old = old.resources();
            self.keep(52, &mut new.memory_swappiness, &old.memory_swappiness);
            // A swap limit is valid only together with a memory limit.
            if new.limits().memory_bytes > 0 {
                self.keep(52, &mut new.swap_bytes, &old.swap_bytes);
            }
        });
    }

    fn container(&self, new: &mut ContainerSpec, old: &ContainerSpec) {
        self.keep(40, &mut new.sysctls, &old.sysctls);
        self.keep(41, &mut new.capability_add, &old.capability_add);
        self.keep(41, &mut new.capability_drop, &old.capability_drop);
        self.keep(41, &mut new.pids_limit, &old.pids_limit);
        self.keep(41, &mut new.ulimits, &old.ulimits);
        self.keep(46, &mut new.oom_score_adj, &old.oom_score_adj);
        edit(&mut new.privileges, |new| {
            self.privileges(new, old.privileges())
        });

        // A health check that the client has removed takes its intervals along.
        if let Some(new) = &mut new.healthcheck {
            let old = old.healthcheck();
            self.keep(44, &mut new.start_interval, &old.start_interval);

            keep_zero(&mut new.interval, old.interval);
            keep_zero(&mut new.timeout, old.timeout);
            keep_zero(&mut new.start_period, old.start_period);
            keep_zero(&mut new.start_interval, old.start_interval);
        }

        // A config with the target `Runtime` holds the credential spec, so it stays if that does.
        let credential_spec = new.privileges().credential_spec();
        if !self.version.at_least(40) && matches!(credential_spec.source, Some(Source::Config(_))) {
            let for_runtime = old.configs.iter().filter(|config| {
                matches!(config.target, Some(config_reference::Target::Runtime(_)))
            });
            new.configs.extend(for_runtime.cloned());
        }

        // Clients reorder mounts. A mount of another source is a new one, and inherits nothing.
        let old_mounts: BTreeMap<&String, &Mount> = old
            .mounts
            .iter()
            .map(|mount| (&mount.target, mount))
            .collect();
        for new in &mut new.mounts {
            if let Some(&old) = old_mounts.get(&new.target)
                && old.r#type == new.r#type
                && old.source == new.source
            {
                self.mount(new, old);
            }
        }
    }

    fn privileges(&self, new: &mut Privileges, old: &Privileges) {
        if matches!(old.credential_spec().source, Some(Source::Config(_))) {
            self.keep(40, &mut new.credential_spec, &old.credential_spec);
        }
        self.keep(44, &mut new.seccomp, &old.seccomp);
        self.keep(44, &mut new.apparmor, &old.apparmor);
        self.keep(44, &mut new.no_new_privileges, &old.no_new_privileges);
    }

    fn mount(&self, new: &mut Mount, old: &Mount) {
        let becomes_writable = old.readonly && !new.readonly;
        edit(&mut new.bind_options, |new| {
            let old = old.bind_options();
            self.keep(40, &mut new.nonrecursive, &old.nonrecursive);
            self.keep(42, &mut new.createmountpoint, &old.createmountpoint);
            if !becomes_writable {
                self.keep(44, &mut new.readonlynonrecursive, &old.readonlynonrecursive);
                self.keep(
                    44,
                    &mut new.readonlyforcerecursive,
                    &old.readonlyforcerecursive,
                );
            }
        });

        edit(&mut new.volume_options, |new| {
            self.keep(45, &mut new.subpath, &old.volume_options().subpath);
        });
        edit(&mut new.tmpfs_options, |new| {
            self.keep(46, &mut new.options, &old.tmpfs_options().options);
        });
    }

    /// Keeps a field that came with API `1.minor`, if the request is older and has not set it.
    fn keep<T: Clone + Default + PartialEq>(&self, minor: u32, new: &mut T, old: &T) {
        if !self.version.at_least(minor) && *new == T::default() {
            new.clone_from(old);
        }
    }
}

/// Keeps a stored duration of zero, if the request has none.
fn keep_zero(new: &mut Option<Duration>, old: Option<Duration>) {
    *new = new.or(old.filter(|old| *old == Duration::default()));
}

/// Changes an optional message. An absent one stays absent unless it gets a value, because even an
/// empty message would change the spec.
fn edit<T: Default + PartialEq>(message: &mut Option<T>, change: impl FnOnce(&mut T)) {
    let was_absent = message.is_none();
    change(message.get_or_insert_default());
    if was_absent && *message == Some(T::default()) {
        *message = None;
    }
}
