//! Test objects and their script syntax, such as `node n1 drain cpus=4 label.zone=a`.

use std::error::Error;
use std::time::Duration;

use goldenscript::ArgumentConsumer;

use crate::api::defaults::update_config;
use crate::api::labels::AFFINITY_LABEL;
use crate::api::naming::STACK_LABEL;
use crate::api::pair::DownReason;
use crate::api::task;
use crate::api::types::container_spec::PullOptions;
use crate::api::types::mount::{Type as MountType, VolumeOptions};
use crate::api::types::node_spec::Availability;
use crate::api::types::port_config::{Protocol, PublishMode};
use crate::api::types::restart_policy::RestartCondition;
use crate::api::types::service_spec::Mode;
use crate::api::types::task_spec::Runtime;
use crate::api::types::update_config::{FailureAction, UpdateOrder};
use crate::api::types::{
    Annotations, ContainerSpec, Driver, EndpointSpec, EngineDescription, GlobalJob, GlobalService,
    Mount, NetworkAttachmentConfig, Node, NodeDescription, NodeRole, NodeSpec, NodeStatus,
    Placement, PlacementPreference, Platform, PluginDescription, PortConfig, ReplicatedJob,
    ReplicatedService, ResourceRequirements, Resources, RestartPolicy, Service, ServiceSpec,
    Shared, SpreadOver, TaskSpec, TaskState, UpdateConfig, Version, node_status,
    placement_preference,
};
use crate::api::{generic, time};
use crate::services::testutil::arguments::{take_settings, take_words};

type ScriptResult<T> = Result<T, Box<dyn Error>>;

/// Parses a duration such as `1m`, `5s` or `250ms`.
pub(crate) fn parse_duration(text: &str) -> ScriptResult<Duration> {
    Ok(humantime::parse_duration(text)?)
}

pub(crate) fn parse_state(text: &str) -> ScriptResult<i32> {
    let state = TaskState::from_str_name(&text.to_uppercase());
    Ok(state.ok_or_else(|| format!("unknown task state: {text}"))? as i32)
}

/// Applies script arguments to a node. A bare word sets its availability or state.
pub(crate) fn configure_node(node: &mut Node, args: &mut ArgumentConsumer<'_>) -> ScriptResult<()> {
    for word in take_words(args) {
        let availability = match word {
            "active" => Availability::Active,
            "pause" => Availability::Pause,
            "drain" => Availability::Drain,
            other => {
                let status = node.status.get_or_insert_default();
                if other == "locked" {
                    DownReason::LockedOut
                        .encode()
                        .clone_into(&mut status.message);
                } else if status.message == DownReason::LockedOut.encode() {
                    status.message.clear();
                }
                status.state = match other {
                    "ready" => node_status::State::Ready,
                    "down" | "locked" => node_status::State::Down,
                    "unknown" => node_status::State::Unknown,
                    "disconnected" => node_status::State::Disconnected,
                    _ => return Err(format!("unknown node state: {other}").into()),
                } as i32;
                continue;
            }
        };
        node.spec.get_or_insert_default().availability = availability as i32;
    }
    for (key, value) in take_settings(args) {
        set_node_key(node, key, value)?;
    }
    Ok(())
}

fn set_node_key(node: &mut Node, key: &str, value: &str) -> ScriptResult<()> {
    let description = node.description.get_or_insert_default();
    let resources = description.resources.get_or_insert_default();
    let engine = description.engine.get_or_insert_default();

    match key {
        "hostname" => description.hostname = value.to_owned(),
        "cpus" => resources.nano_cpus = value.parse::<i64>()? * 1_000_000_000,
        "memory" => resources.memory_bytes = value.parse()?,
        "generic" => resources.generic = generic::parse(value),
        "role" => {
            node.role = match value {
                "manager" => NodeRole::Manager,
                "worker" => NodeRole::Worker,
                _ => return Err(format!("unknown role: {value}").into()),
            } as i32;
        }
        "platform" => description.platform = Some(parse_platform(value)?),
        "plugin" => {
            let (kind, name) = value.split_once('/').ok_or("plugin=TYPE/NAME")?;
            engine.plugins.push(PluginDescription {
                r#type: kind.to_owned(),
                name: name.to_owned(),
            });
        }
        key => {
            let label = key
                .strip_prefix("label.")
                .ok_or_else(|| format!("unknown key: {key}"))?;
            let spec = node.spec.get_or_insert_default();
            let annotations = spec.annotations.get_or_insert_default();
            annotations
                .labels
                .insert(label.to_owned(), value.to_owned());
        }
    }
    Ok(())
}

/// Creates a ready node.
pub(crate) fn node(id: &str) -> Node {
    Node {
        id: id.to_owned(),
        role: NodeRole::Worker as i32,
        spec: Some(NodeSpec::default()),
        description: Some(NodeDescription {
            hostname: id.to_owned(),
            resources: Some(Resources::default()),
            engine: Some(EngineDescription::default()),
            ..NodeDescription::default()
        }),
        status: Some(NodeStatus {
            state: node_status::State::Ready as i32,
            ..NodeStatus::default()
        }),
        ..Node::default()
    }
}

/// Creates a service with one replica, whose container image is named "image".
pub(crate) fn service(id: &str) -> Service {
    Service {
        id: id.to_owned(),
        spec: Some(ServiceSpec {
            annotations: Some(Annotations {
                name: id.to_owned(),
                ..Annotations::default()
            }),
            task: Some(Shared::new(TaskSpec {
                runtime: Some(Runtime::Container(ContainerSpec {
                    image: "image".to_owned(),
                    ..ContainerSpec::default()
                })),
                ..TaskSpec::default()
            })),
            mode: Some(Mode::Replicated(ReplicatedService { replicas: 1 })),
            ..ServiceSpec::default()
        }),
        ..Service::default()
    }
}

/// Applies script arguments to a service.
pub(crate) fn configure_service(
    service: &mut Service,
    args: &mut ArgumentConsumer<'_>,
) -> ScriptResult<()> {
    for (key, value) in take_settings(args) {
        set_service_key(service, key, value)?;
    }
    Ok(())
}

pub(crate) fn set_service_key(service: &mut Service, key: &str, value: &str) -> ScriptResult<()> {
    if key == "version" {
        service.spec_version = Some(Version {
            index: value.parse()?,
        });
        return Ok(());
    }

    let spec = service.spec.get_or_insert_default();
    let task = spec.task.get_or_insert_default();
    match key {
        "mode" => {
            spec.mode = Some(parse_mode(value)?);
            if task::is_job(service) {
                service.job_status.get_or_insert_default();
            }
        }
        "iteration" => {
            let job = service.job_status.get_or_insert_default();
            job.job_iteration = Some(Version {
                index: value.parse()?,
            });
        }
        "replicas" => {
            spec.mode = Some(Mode::Replicated(ReplicatedService {
                replicas: value.parse()?,
            }));
        }
        "image" => {
            task.runtime = Some(Runtime::Container(ContainerSpec {
                image: value.to_owned(),
                ..ContainerSpec::default()
            }));
        }
        "condition" => {
            restart_policy_mut(task).condition = match value {
                "none" => RestartCondition::None,
                "on-failure" => RestartCondition::OnFailure,
                "any" => RestartCondition::Any,
                _ => return Err(format!("unknown restart condition: {value}").into()),
            } as i32;
        }
        "delay" => restart_policy_mut(task).delay = Some(time::from_std(parse_duration(value)?)),
        "attempts" => restart_policy_mut(task).max_attempts = value.parse()?,
        "window" => restart_policy_mut(task).window = Some(time::from_std(parse_duration(value)?)),
        // Sets a service label with an empty value.
        "label" => {
            let annotations = spec.annotations.get_or_insert_default();
            annotations.labels.insert(value.to_owned(), String::new());
        }
        "stopped" => crate::api::stack::set_stopped(spec, value == "true"),
        "port" if value == "none" => spec.endpoint = None,
        "port" => {
            let (mode, port) = value.split_once(':').ok_or("port=MODE:NUMBER[/udp]")?;
            let (port, protocol) = match port.strip_suffix("/udp") {
                Some(port) => (port, Protocol::Udp),
                None => (port, Protocol::Tcp),
            };
            spec.endpoint
                .get_or_insert_with(EndpointSpec::default)
                .ports
                .push(PortConfig {
                    protocol: protocol as i32,
                    target_port: port.parse()?,
                    published_port: port.parse()?,
                    publish_mode: match mode {
                        "host" => PublishMode::Host,
                        "ingress" => PublishMode::Ingress,
                        _ => return Err(format!("unknown publish mode: {mode}").into()),
                    } as i32,
                    ..PortConfig::default()
                });
        }
        "network" => task.networks.push(NetworkAttachmentConfig {
            target: value.to_owned(),
            ..NetworkAttachmentConfig::default()
        }),
        "auth" => {
            if let Some(Runtime::Container(container)) = &mut task.runtime {
                container.pull_options = Some(PullOptions {
                    registry_auth: value.to_owned(),
                });
            }
        }
        "affinity" => {
            let labels = &mut spec.annotations.get_or_insert_default().labels;
            labels.insert(AFFINITY_LABEL.to_owned(), value.to_owned());
        }
        "stack" => {
            let labels = &mut spec.annotations.get_or_insert_default().labels;
            labels.insert(STACK_LABEL.to_owned(), value.to_owned());
        }
        "container-affinity" => {
            if let Some(Runtime::Container(container)) = &mut task.runtime {
                container
                    .labels
                    .insert(AFFINITY_LABEL.to_owned(), value.to_owned());
            }
        }
        "unmount" => {
            if let Some(Runtime::Container(container)) = &mut task.runtime {
                container.mounts.retain(|mount| mount.source != value);
            }
        }
        key @ ("volume" | "reads") => {
            if let Some(Runtime::Container(container)) = &mut task.runtime {
                let (name, target) = value.split_once(":/").unwrap_or((value, value));
                container.mounts.push(Mount {
                    r#type: MountType::Volume as i32,
                    source: name.to_owned(),
                    target: format!("/{}", target.replace(['{', '}'], "")),
                    readonly: key == "reads",
                    ..Mount::default()
                });
            }
        }
        key @ ("bind" | "reads-bind" | "bound-volume" | "nfs") => {
            if let Some(Runtime::Container(container)) = &mut task.runtime {
                container.mounts.push(directory_mount(key, value));
            }
        }
        "env" => {
            if let Some(Runtime::Container(container)) = &mut task.runtime {
                container.env.push(format!("VARIABLE={value}"));
            }
        }
        // Unlike `image`, this keeps the rest of the container.
        key @ ("new-image" | "hostname" | "set" | "subpath" | "option") => {
            if let Some(Runtime::Container(container)) = &mut task.runtime {
                set_container_key(container, key, value)?;
            }
        }
        "arg" => {
            if let Some(Runtime::Container(container)) = &mut task.runtime {
                container.args.push(value.to_owned());
            }
        }
        "force" => task.force_update = value.parse()?,
        key => match key.split_once('.') {
            Some(("update", key)) => {
                set_update_key(spec.update.get_or_insert_with(update_config), key, value)?;
            }
            Some(("rollback", key)) => {
                set_update_key(spec.rollback.get_or_insert_with(update_config), key, value)?;
            }
            _ => set_requirement_key(task, key, value)?,
        },
    }
    Ok(())
}

/// Sets the image, the hostname, a variable, or the subpath or a driver option of the last mount.
fn set_container_key(container: &mut ContainerSpec, key: &str, value: &str) -> ScriptResult<()> {
    match key {
        "new-image" => container.image = value.to_owned(),
        "hostname" => container.hostname = value.to_owned(),
        "set" => container.env.push(value.to_owned()),
        _ => {
            let mount = container.mounts.last_mut().ok_or("there is no mount")?;
            let volume = mount.volume_options.get_or_insert_default();
            if key == "subpath" {
                volume.subpath = value.to_owned();
            } else {
                let (name, value) = value.split_once('=').ok_or("option=NAME=VALUE")?;
                let options = &mut volume.driver_config.get_or_insert_default().options;
                options.insert(name.to_owned(), value.to_owned());
            }
        }
    }
    Ok(())
}

fn set_update_key(config: &mut UpdateConfig, key: &str, value: &str) -> ScriptResult<()> {
    match key {
        "parallelism" => config.parallelism = value.parse()?,
        "delay" => config.delay = Some(time::from_std(parse_duration(value)?)),
        "monitor" => config.monitor = Some(time::from_std(parse_duration(value)?)),
        "ratio" => config.max_failure_ratio = value.parse()?,
        "failure" => config.set_failure_action(match value {
            "continue" => FailureAction::Continue,
            "rollback" => FailureAction::Rollback,
            "pause" => FailureAction::Pause,
            _ => return Err(format!("unknown failure action: {value}").into()),
        }),
        "order" => config.set_order(match value {
            "start-first" => UpdateOrder::StartFirst,
            "stop-first" => UpdateOrder::StopFirst,
            _ => return Err(format!("unknown order: {value}").into()),
        }),
        _ => return Err(format!("unknown update key: {key}").into()),
    }
    Ok(())
}

/// Parses `global`, `global-job`, or `10/30` for a job of 30 completions, 10 at a time.
fn parse_mode(text: &str) -> ScriptResult<Mode> {
    Ok(match text {
        "global" => Mode::Global(GlobalService {}),
        "global-job" => Mode::GlobalJob(GlobalJob {}),
        _ => {
            let (max_concurrent, total) = text.split_once('/').ok_or("mode=CONCURRENT/TOTAL")?;
            Mode::ReplicatedJob(ReplicatedJob {
                max_concurrent: max_concurrent.parse()?,
                total_completions: total.parse()?,
            })
        }
    })
}

fn restart_policy_mut(task: &mut TaskSpec) -> &mut RestartPolicy {
    task.restart.get_or_insert_with(|| RestartPolicy {
        condition: RestartCondition::Any as i32,
        ..RestartPolicy::default()
    })
}

/// Applies an argument that limits the eligible nodes: placement, reservation or plugin driver.
fn set_requirement_key(task: &mut TaskSpec, key: &str, value: &str) -> ScriptResult<()> {
    let placement = task.placement.get_or_insert_with(Placement::default);
    let resources = task
        .resources
        .get_or_insert_with(ResourceRequirements::default);
    let reserved = resources.reservations.get_or_insert_default();

    match key {
        "cpus" => reserved.nano_cpus = value.parse::<i64>()? * 1_000_000_000,
        "memory" => reserved.memory_bytes = value.parse()?,
        "generic" => reserved.generic = generic::parse(value),
        "log" => {
            task.log_driver = Some(Driver {
                name: value.to_owned(),
                ..Driver::default()
            });
        }
        "mount" => {
            let (kind, driver) = value.split_once('/').ok_or("mount=TYPE/DRIVER")?;
            add_mount(task, kind, driver)?;
        }
        "constraint" if value == "none" => placement.constraints.clear(),
        "constraint" => placement.constraints.push(value.to_owned()),
        "platform" => placement.platforms.push(parse_platform(value)?),
        "max-replicas" => placement.max_replicas = value.parse()?,
        "spread" => {
            let spread_descriptor = value.to_owned();
            placement.preferences.push(PlacementPreference {
                preference: Some(placement_preference::Preference::Spread(SpreadOver {
                    spread_descriptor,
                })),
            });
        }
        _ => return Err(format!("unknown key: {key}").into()),
    }
    Ok(())
}

/// Returns a mount of the directory `/NAME` at the same path, or for `NAME:TARGET` at that target. Its
/// `kind` is `bind`, `reads-bind`, `bound-volume` for a volume with `o: bind`, or `nfs`.
fn directory_mount(kind: &str, value: &str) -> Mount {
    let (name, target) = value.split_once(":/").unwrap_or((value, value));
    let path = format!("/{name}");
    let mut mount = Mount {
        r#type: MountType::Bind as i32,
        source: path.clone(),
        target: format!("/{target}"),
        readonly: kind == "reads-bind",
        ..Mount::default()
    };
    if kind.ends_with("bind") {
        return mount;
    }

    mount.set_type(MountType::Volume);
    mount.source = name.to_owned();
    let (fs_type, flags, device) = match kind {
        "nfs" => ("nfs", "addr=nas", format!(":{path}")),
        _ => ("none", "bind", path),
    };
    let volume = mount.volume_options.get_or_insert_default();
    let options = &mut volume.driver_config.get_or_insert_default().options;
    options.insert("o".to_owned(), flags.to_owned());
    options.insert("type".to_owned(), fs_type.to_owned());
    options.insert("device".to_owned(), device);
    mount
}

/// Adds a mount of the given kind and volume driver.
fn add_mount(task: &mut TaskSpec, kind: &str, driver: &str) -> ScriptResult<()> {
    let Some(Runtime::Container(container)) = &mut task.runtime else {
        return Err("a mount without a container".into());
    };
    let kind = match kind {
        "bind" => MountType::Bind,
        "volume" => MountType::Volume,
        _ => return Err(format!("unknown mount type: {kind}").into()),
    };
    container.mounts.push(Mount {
        r#type: kind as i32,
        volume_options: (!driver.is_empty()).then(|| VolumeOptions {
            driver_config: Some(Driver {
                name: driver.to_owned(),
                ..Driver::default()
            }),
            ..VolumeOptions::default()
        }),
        ..Mount::default()
    });
    Ok(())
}

/// Parses a platform such as `linux/amd64`.
fn parse_platform(text: &str) -> ScriptResult<Platform> {
    let (os, architecture) = text.split_once('/').ok_or("platform=OS/ARCHITECTURE")?;
    Ok(Platform {
        architecture: architecture.to_owned(),
        os: os.to_owned(),
    })
}
