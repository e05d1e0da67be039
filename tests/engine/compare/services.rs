//! Comparison cases for reading, updating, rolling back and removing services, and for their tasks.
//! Each [`Case`] is one call that must have the same result on an Engine's manager and on ours.
//! They use services that earlier cases created, such as `e5` and `c5` in `create_service.rs`.

use super::calls::{Case, LastObjects, MISSING_ID, case};
use super::specs::*;
use swarm_manager::api::types::port_config::Protocol::Tcp;
use swarm_manager::api::types::port_config::PublishMode::Host;
use swarm_manager::api::types::service_spec::Mode;
use swarm_manager::api::types::update_service_request::Rollback;
use swarm_manager::api::types::*;

pub fn cases() -> Vec<Case> {
    let mut cases = Vec::new();
    cases.extend(reading());
    cases.extend(updating());
    cases.extend(rolling_back());
    cases.extend(tasks());
    cases.extend(removing());
    cases
}

fn get(name: &'static str, id: impl Fn(&LastObjects) -> String + 'static) -> Case {
    case(name, move |objects| GetServiceRequest {
        service_id: id(objects),
        insert_defaults: false,
    })
}

fn list(
    name: &'static str,
    filters: impl Fn(&LastObjects) -> list_services_request::Filters + 'static,
) -> Case {
    case(name, move |objects| ListServicesRequest {
        filters: Some(filters(objects)),
    })
}

fn strings(values: &[&str]) -> Vec<String> {
    values.iter().map(|value| value.to_string()).collect()
}

fn reading() -> Vec<Case> {
    vec![
        get("get service without ID", |_| String::new()).expect_error("invalid argument"),
        get("get service that is missing", |_| MISSING_ID.to_owned()).expect_error("not found"),
        get("get service by name", |_| "web".to_owned()).expect_error("not found"),
        get("get service", |objects| objects.service("web").id),
        case("get service with defaults", |objects| GetServiceRequest {
            service_id: objects.service("web").id,
            insert_defaults: true,
        }),
        list("list services by name", |_| {
            list_services_request::Filters {
                names: strings(&["web", "s8", "ghost"]),
                ..Default::default()
            }
        }),
        list("list services by name in upper case", |_| {
            list_services_request::Filters {
                names: strings(&["WEB"]),
                ..Default::default()
            }
        }),
        list("list services by name prefix", |_| {
            list_services_request::Filters {
                name_prefixes: strings(&["we", "jo"]),
                ..Default::default()
            }
        }),
        list("list services by ID prefix", |objects| {
            list_services_request::Filters {
                id_prefixes: vec![objects.service("web").id[..12].to_owned()],
                ..Default::default()
            }
        }),
        list("list services by runtime", |_| {
            list_services_request::Filters {
                runtimes: strings(&["custom"]),
                ..Default::default()
            }
        }),
        list("list services by label", |_| {
            list_services_request::Filters {
                labels: [("color".to_owned(), "blue".to_owned())].into(),
                names: strings(&["web", "t1", "t5"]),
                ..Default::default()
            }
        }),
        list("list services by a label that none has", |_| {
            list_services_request::Filters {
                labels: [("color".to_owned(), "red".to_owned())].into(),
                ..Default::default()
            }
        }),
        case("statuses", |objects| ListServiceStatusesRequest {
            services: vec![
                objects.service("web").id,
                objects.service("job").id,
                MISSING_ID.to_owned(),
                objects.service("web").id,
            ],
        }),
        case("statuses of nothing", |_| {
            ListServiceStatusesRequest::default()
        }),
    ]
}

/// Returns a case that applies `change` to the last seen spec of `service`.
fn update(
    name: &'static str,
    service: &'static str,
    change: impl Fn(&mut ServiceSpec) + 'static,
) -> Case {
    case(name, move |objects| {
        let service = objects.service(service);
        let mut spec = service.spec.unwrap_or_default();
        change(&mut spec);
        UpdateServiceRequest {
            service_id: service.id,
            service_version: service.meta.unwrap_or_default().version,
            spec: Some(spec),
            rollback: Rollback::None as i32,
        }
    })
    .retry_conflicts()
}

/// Like `update`, but sends an outdated version.
fn stale_update(
    name: &'static str,
    service: &'static str,
    change: impl Fn(&mut ServiceSpec) + 'static,
) -> Case {
    case(name, move |objects| {
        let service = objects.service(service);
        let mut spec = service.spec.unwrap_or_default();
        change(&mut spec);
        UpdateServiceRequest {
            service_id: service.id,
            service_version: Some(Version { index: 1 }),
            spec: Some(spec),
            rollback: Rollback::None as i32,
        }
    })
}

fn rename(spec: &mut ServiceSpec) {
    spec.annotations = annotations("renamed");
}

fn updating() -> Vec<Case> {
    vec![
        case("update service without ID", |objects| {
            UpdateServiceRequest {
                spec: objects.service("web").spec,
                service_version: Some(Version::default()),
                ..Default::default()
            }
        })
        .expect_error("invalid argument"),
        case("update service without version", |objects| {
            UpdateServiceRequest {
                service_id: objects.service("web").id,
                spec: objects.service("web").spec,
                ..Default::default()
            }
        })
        .expect_error("invalid argument"),
        case("update service without spec", |objects| {
            UpdateServiceRequest {
                service_id: objects.service("web").id,
                service_version: Some(Version { index: 1 }),
                ..Default::default()
            }
        })
        .expect_error("invalid argument"),
        case("update service that is missing", |objects| {
            UpdateServiceRequest {
                service_id: MISSING_ID.to_owned(),
                service_version: Some(Version { index: 1 }),
                spec: objects.service("web").spec,
                rollback: Rollback::None as i32,
            }
        })
        .expect_error("not found"),
        stale_update("update service with a stale version", "web", |_| {})
            .expect_error("update out of sequence"),
        stale_update("rename service with a stale version", "web", rename)
            .expect_error("renaming services is not supported"),
        update("rename service", "web", rename).expect_error("renaming services is not supported"),
        update("change the mode of a service", "web", |spec| {
            spec.mode = Some(Mode::Global(GlobalService {}));
        })
        .expect_error("service mode change is not allowed"),
        update("update service to an invalid spec", "web", |spec| {
            spec.mode = None
        }),
        // `ServiceSpec.networks` is deprecated in favor of `TaskSpec.networks`.
        update("change only the old list of networks", "web", |spec| {
            spec.networks = vec![NetworkAttachmentConfig {
                target: MISSING_ID.to_owned(),
                ..Default::default()
            }];
        })
        .expect_error("networks must be migrated to TaskSpec before being changed"),
        update("update service to use a missing secret", "web", |spec| {
            let references = vec![secret_reference(MISSING_ID, "ghost", Some("f"))];
            spec.task = with_secrets("web", references).task;
        })
        .expect_error("secret not found: ghost"),
        update("change the endpoint to a taken port", "web", |spec| {
            spec.endpoint = with_ports("web", vec![port(8082, Host, Tcp)]).endpoint;
        })
        .expect_error("port '8082' is already in use by service 'e5'"),
        update("update service e5, which keeps its port", "e5", |spec| {
            spec.annotations = labelled("e5", "kept", "yes");
        }),
        update("update job", "job", |spec| {
            spec.annotations = labelled("job", "round", "2");
        }),
        update("change the task template", "c5", |spec| {
            let task = spec.task.get_or_insert_default();
            task.force_update += 1;
        }),
        update("change the endpoint", "e10", |spec| {
            spec.endpoint = with_ports("e10", vec![port(8090, Host, Tcp)]).endpoint;
        }),
    ]
}

fn roll_back(name: &'static str, service: &'static str) -> Case {
    case(name, move |objects| {
        let service = objects.service(service);
        UpdateServiceRequest {
            service_id: service.id,
            service_version: service.meta.unwrap_or_default().version,
            spec: service.spec,
            rollback: Rollback::Previous as i32,
        }
    })
    .retry_conflicts()
}

fn rolling_back() -> Vec<Case> {
    vec![
        roll_back("roll back without a previous spec", "web")
            .expect_error("does not have a previous spec"),
        update("add a label", "web", |spec| {
            spec.annotations = labelled("web", "version", "2");
        }),
        roll_back("roll back", "web"),
        case("roll back without spec", |objects| UpdateServiceRequest {
            service_id: objects.service("web").id,
            service_version: Some(Version { index: 1 }),
            spec: None,
            rollback: Rollback::Previous as i32,
        })
        .expect_error("invalid argument"),
    ]
}

/// Returns the task cases. The tasks fit on no node, so they stay pending under both the Engine and
/// `swarmd`. `until` takes a summary with each task's `service.slot`, state and desired state.
fn tasks() -> Vec<Case> {
    let service_filter = |objects: &LastObjects| list_tasks_request::Filters {
        service_ids: vec![objects.service("nowhere").id],
        ..Default::default()
    };
    let list_tasks = move |name, change: fn(&mut list_tasks_request::Filters)| {
        case(name, move |objects| {
            let mut filters = service_filter(objects);
            change(&mut filters);
            ListTasksRequest {
                filters: Some(filters),
            }
        })
    };
    vec![
        case("service that fits nowhere", |_| CreateServiceRequest {
            spec: Some(ServiceSpec {
                mode: replicated(2),
                ..with_constraint("nowhere", "node.labels.nowhere == yes")
            }),
        }),
        list_tasks("tasks of a service", |_| {})
            .until("nowhere.1 Pending Running; nowhere.2 Pending Running"),
        list_tasks("tasks by desired state", |filters| {
            filters.desired_states = vec![TaskState::Running as i32];
        }),
        list_tasks("tasks by another desired state", |filters| {
            filters.desired_states = vec![TaskState::Shutdown as i32];
        }),
        list_tasks("tasks that are up to date", |filters| {
            filters.up_to_date = true;
        }),
        list_tasks("tasks by runtime", |filters| {
            filters.runtimes = vec!["container".to_owned()];
        }),
        list_tasks("tasks by another runtime", |filters| {
            filters.runtimes = vec!["attachment".to_owned()];
        }),
        list_tasks("tasks of a node", |filters| {
            filters.node_ids = vec![MISSING_ID.to_owned()];
        }),
        list_tasks("tasks by name prefix", |filters| {
            filters.name_prefixes = vec!["nowhere.1".to_owned()];
        }),
        case("statuses of a pending service", |objects| {
            ListServiceStatusesRequest {
                services: vec![objects.service("nowhere").id],
            }
        }),
        case("get task without ID", |_| GetTaskRequest::default()).expect_error("invalid argument"),
        case("get task that is missing", |_| GetTaskRequest {
            task_id: MISSING_ID.to_owned(),
        })
        .expect_error("not found"),
        case("get task", |objects| GetTaskRequest {
            task_id: objects.tasks.first().cloned().unwrap_or_default().id,
        }),
        case("remove task without ID", |_| RemoveTaskRequest::default())
            .expect_error("invalid argument"),
        case("remove task that is missing", |_| RemoveTaskRequest {
            task_id: MISSING_ID.to_owned(),
        })
        .expect_error("not found"),
        case("remove task", |objects| RemoveTaskRequest {
            task_id: objects.tasks.first().cloned().unwrap_or_default().id,
        }),
        list_tasks("the removed task is replaced", |_| {})
            .until("nowhere.1 Pending Running; nowhere.2 Pending Running"),
        update("scale up", "nowhere", |spec| spec.mode = replicated(3)),
        list_tasks("tasks after scaling up", |_| {}).until(
            "nowhere.1 Pending Running; nowhere.2 Pending Running; nowhere.3 Pending Running",
        ),
    ]
}

fn remove(name: &'static str, id: impl Fn(&LastObjects) -> String + 'static) -> Case {
    case(name, move |objects| RemoveServiceRequest {
        service_id: id(objects),
    })
}

fn removing() -> Vec<Case> {
    vec![
        remove("remove service without ID", |_| String::new()).expect_error("invalid argument"),
        remove("remove service that is missing", |_| MISSING_ID.to_owned())
            .expect_error("not found"),
        remove("remove service", |objects| objects.service("nowhere").id),
        remove("remove service again", |objects| {
            objects.service("nowhere").id
        })
        .expect_error("not found"),
        case("tasks of a removed service", |objects| ListTasksRequest {
            filters: Some(list_tasks_request::Filters {
                service_ids: vec![objects.service("nowhere").id],
                ..Default::default()
            }),
        })
        // No task remains.
        .until(""),
        case("service under a freed name", |_| CreateServiceRequest {
            spec: Some(service("nowhere")),
        }),
        remove("remove e5", |objects| objects.service("e5").id),
        case("service with a freed port", |_| CreateServiceRequest {
            spec: Some(with_ports("freed", vec![port(8082, Host, Tcp)])),
        }),
    ]
}
