//! Release commands, as they appear in the objects of the API.
//!
//! A release command, such as a schema migration, must succeed before a service's new spec is
//! rolled out. It runs as a separate job that the service owns: the job of `web` is `web.release`.
//! This module has the names and labels that tie the two together.

use std::collections::BTreeMap;

use super::labels::{RELEASE_COMMAND_LABEL, RELEASE_OF_LABEL};
use super::naming::STACK_LABEL;
use super::types::{Annotations, IndexEntry, Service, ServiceSpec, Task};

/// The end of the name of an owned job. No client can create a service whose name has a dot.
const JOB_SUFFIX: &str = ".release";

/// The custom index of owned jobs by the name of their stack.
pub(crate) const STACK_INDEX: &str = RELEASE_OF_LABEL;

/// Returns the text of a spec's release command.
pub fn command(spec: &ServiceSpec) -> Option<&String> {
    spec.annotations().labels.get(RELEASE_COMMAND_LABEL)
}

/// Returns the name of the job that runs the release command of the service with this name.
pub fn job_name(owner: &str) -> String {
    format!("{owner}{JOB_SUFFIX}")
}

/// Returns the name of the owner, given the name of an owned job.
pub fn owner_name(job: &str) -> Option<&str> {
    job.strip_suffix(JOB_SUFFIX)
}

/// Returns the ID of the owner, given the annotations of an owned job or its task's copy of them.
pub fn owner_id(job: &Annotations) -> Option<&str> {
    owner_name(&job.name)?;
    job.labels.get(RELEASE_OF_LABEL).map(String::as_str)
}

/// Returns true for the job that runs another service's release command.
pub fn is_owned(service: &Service) -> bool {
    owner_id(service.spec().annotations()).is_some()
}

/// Returns true for a task that runs a release command.
pub fn is_attempt(task: &Task) -> bool {
    owner_id(task.service_annotations()).is_some()
}

/// Returns the annotations of the job of `owner`, given the labels that the job inherits.
pub(crate) fn job_annotations(
    owner: &Service,
    mut labels: BTreeMap<String, String>,
) -> Annotations {
    labels.insert(RELEASE_OF_LABEL.to_owned(), owner.id.clone());
    let index = labels.get(STACK_LABEL).map(|stack| IndexEntry {
        key: STACK_INDEX.to_owned(),
        val: stack.clone(),
    });
    Annotations {
        name: job_name(&owner.spec().annotations().name),
        labels,
        indices: index.into_iter().collect(),
    }
}

/// Returns true if the label filters of a list ask for owned jobs.
pub(crate) fn selects_owned(filters: &BTreeMap<String, String>) -> bool {
    filters.contains_key(RELEASE_OF_LABEL)
}
