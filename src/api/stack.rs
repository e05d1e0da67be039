//! The labels that order and stop the services of a stack.

use super::labels::{AFTER_LABEL, STOPPED_LABEL};
use super::naming::STACK_LABEL;
use super::types::ServiceSpec;

/// Maximum number of names in [`AFTER_LABEL`].
pub(crate) const DEPENDENCIES_MAX: usize = 16;

/// Returns the name of the service's stack.
pub fn name(spec: &ServiceSpec) -> Option<&str> {
    let name = spec.annotations().labels.get(STACK_LABEL)?;
    Some(name.as_str()).filter(|name| !name.is_empty())
}

pub(crate) fn has_dependencies(spec: &ServiceSpec) -> bool {
    spec.annotations().labels.contains_key(AFTER_LABEL)
}

/// Returns the names in [`AFTER_LABEL`] as they are written.
pub(crate) fn dependency_names(spec: &ServiceSpec) -> impl Iterator<Item = &str> {
    let list = spec.annotations().labels.get(AFTER_LABEL);
    list.into_iter()
        .flat_map(|list| list.split(',').map(str::trim))
}

/// Returns the two names that each dependency may have, in order of precedence. In the stack
/// `shop`, `db` stands for `shop_db`, or else for a service `db` with that stack's label.
pub fn dependency_candidates(spec: &ServiceSpec) -> Vec<[String; 2]> {
    let Some(stack) = name(spec) else {
        return Vec::new();
    };
    let names = dependency_names(spec).take(DEPENDENCIES_MAX);
    names
        .map(|name| [format!("{stack}_{name}"), name.to_owned()])
        .collect()
}

pub fn is_stopped(spec: &ServiceSpec) -> bool {
    let value = spec.annotations().labels.get(STOPPED_LABEL);
    value.is_some_and(|value| value == "true")
}

pub fn set_stopped(spec: &mut ServiceSpec, is_stopped: bool) {
    if is_stopped {
        let labels = &mut spec.annotations.get_or_insert_default().labels;
        labels.insert(STOPPED_LABEL.to_owned(), true.to_string());
    } else if let Some(annotations) = &mut spec.annotations {
        annotations.labels.remove(STOPPED_LABEL);
    }
}
