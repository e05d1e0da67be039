//! One copy in memory of the large parts that the tasks of a service have in common.
//!
//! Each stored task has its own copy of its spec, its networks and its service's labels. If each decoded
//! task kept that copy, 2,000 replicas of a spec of 700 kB would take gigabytes. Equal parts are found
//! by their content, so it does not matter whether the service is cached, or has since been updated.

use std::sync::{Arc, LazyLock};

use super::object::AnyObject;
use crate::api::shared::Interner;
use crate::api::types::{Annotations, Network, Service, Task, TaskSpec};

/// The encoded size above which an object is *large*, and worth the cost of interning its parts.
pub(crate) const LARGE_OBJECT_BYTES: usize = 4096;

static SPECS: LazyLock<Interner<TaskSpec>> = LazyLock::new(Interner::default);
static ANNOTATIONS: LazyLock<Interner<Annotations>> = LazyLock::new(Interner::default);
static NETWORKS: LazyLock<Interner<Network>> = LazyLock::new(Interner::default);

/// Interns the parts of a task or service, if it is large.
pub(crate) fn intern(object: &mut AnyObject, encoded_bytes: usize) {
    match object {
        _ if encoded_bytes <= LARGE_OBJECT_BYTES => {}
        AnyObject::Task(task) => intern_task(Arc::make_mut(task)),
        AnyObject::Service(service) => intern_service(Arc::make_mut(service)),
        _ => {}
    }
}

/// Makes a task share those parts with all interned objects that have equal ones.
pub(crate) fn intern_task(task: &mut Task) {
    if let Some(spec) = &mut task.spec {
        SPECS.intern(spec);
    }
    if let Some(annotations) = &mut task.service_annotations {
        ANNOTATIONS.intern(annotations);
    }
    for attachment in &mut task.networks {
        if let Some(network) = &mut attachment.network {
            NETWORKS.intern(network);
        }
    }
}

/// Interns the specs from which a service's tasks are created.
fn intern_service(service: &mut Service) {
    let specs = service.spec.iter_mut().chain(&mut service.previous_spec);
    for task in specs.filter_map(|spec| spec.task.as_mut()) {
        SPECS.intern(task);
    }
}
