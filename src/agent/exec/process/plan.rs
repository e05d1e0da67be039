//! Translation of a task spec into a launch plan, without I/O.
//!
//! Unsupported features are rejected here, with an error that names them. Whether resource limits
//! can be enforced depends on the host and is decided during preparation.

use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use super::cgroup::Limits;
use super::error::fatal;
use super::health::HealthCheck;
use super::record::HostPort;
use super::spawn::ResourceLimit;
use crate::agent::exec::TaskError;
use crate::api::template::{self, Context, Expander};
use crate::api::types::container_spec::Ulimit;
use crate::api::types::port_config::PublishMode;
use crate::api::types::task_spec::Runtime;
use crate::api::types::{
    ContainerSpec, FileTarget, NodeDescription, Task, config_reference, secret_reference,
};
use crate::api::{naming, time};

/// The image name that selects a host process.
pub(super) const HOST_IMAGE: &str = "host";
/// Default time between the stop signal and `SIGKILL`.
const DEFAULT_STOP_GRACE: Duration = Duration::from_secs(10);

/// The handling of features that the executor cannot provide. `swarmd` uses the default.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Strictness {
    /// Reject a task whose limits cannot be enforced, instead of warning.
    pub strict_limits: bool,
    /// Ignore tmpfs mounts with a warning, instead of rejecting the task.
    pub lenient_mounts: bool,
}

/// The kind of object that a file is made from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum_macros::Display)]
#[strum(serialize_all = "lowercase")]
pub(crate) enum FileKind {
    Secret,
    Config,
}

/// A file made from a secret or config.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FilePlan {
    pub(crate) kind: FileKind,
    /// The ID of the secret or config.
    pub(crate) id: String,
    /// The name in the spec, by which templates refer to the file.
    pub(crate) target: String,
    /// Path relative to the task's `secrets` or `configs` directory.
    pub(crate) path: PathBuf,
    pub(crate) uid: Option<u32>,
    pub(crate) gid: Option<u32>,
    pub(crate) mode: u32,
}

/// The validated launch parameters of a task.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Plan {
    pub(crate) argv: Vec<String>,
    /// The spec's expanded environment, without the variables that the executor adds.
    pub(crate) env: Vec<(String, String)>,
    /// The working directory, if the spec sets one.
    pub(crate) dir: Option<PathBuf>,
    /// The spec's environment as written, for templates in secrets and configs.
    pub(crate) unexpanded_env: Vec<String>,
    /// User and groups as in the spec. Names are resolved when the task starts.
    pub(crate) user: String,
    pub(crate) groups: Vec<String>,
    pub(crate) ulimits: Vec<ResourceLimit>,
    pub(crate) cgroup_limits: Limits,
    pub(crate) stop_signal: i32,
    /// Time between the stop signal and `SIGKILL`.
    pub(crate) grace: Duration,
    pub(crate) health: Option<HealthCheck>,
    pub(crate) files: Vec<FilePlan>,
    pub(crate) ports: Vec<HostPort>,
    /// Warnings about options that are ignored.
    pub(crate) warnings: Vec<String>,
    /// The values that templates can refer to.
    pub(crate) context: Context,
}

/// Builds the plan for a task, or explains why it cannot run here.
pub(crate) fn plan(
    task: &Task,
    node: &NodeDescription,
    strictness: Strictness,
) -> Result<Plan, TaskError> {
    let Some(Runtime::Container(container)) = task.spec().runtime.as_ref() else {
        return Err(fatal("only container specs can run on this node"));
    };
    if !naming::is_host_image(&container.image) {
        return Err(fatal(format!(
            "image {:?} needs a container engine; this node runs only host processes (image \
             \"{HOST_IMAGE}\")",
            container.image
        )));
    }
    let context = template_context(task, node);
    let unexpanded_env = container.env.clone();
    let container = expand_templates(container, &context)?;
    let argv: Vec<String> = [&container.command[..], &container.args[..]].concat();
    if argv.is_empty() {
        return Err(TaskError::fatal("process: no command"));
    }
    reject_unsupported(task, &container)?;
    let warnings = check_ignored_options(task, &container, strictness)?;
    let limits = task.spec().resources().limits();
    let ulimits = container.ulimits.iter().map(resource_limit);
    Ok(Plan {
        argv,
        env: environment(&container),
        unexpanded_env,
        dir: working_dir(&container)?,
        user: container.user.clone(),
        groups: container.groups.clone(),
        ulimits: ulimits.collect::<Result<_, _>>()?,
        cgroup_limits: Limits {
            memory_bytes: limits.memory_bytes.max(0),
            nano_cpus: limits.nano_cpus.max(0),
            pids: container.pids_limit.max(0),
        },
        stop_signal: stop_signal(&container.stop_signal)?,
        grace: match &container.stop_grace_period {
            None => DEFAULT_STOP_GRACE,
            grace => time::to_std_or_zero(grace.as_ref()),
        },
        health: HealthCheck::of(container.healthcheck.as_ref()).map_err(fatal)?,
        files: file_plans(&container)?,
        ports: ports(task)?,
        warnings,
        context,
    })
}

fn template_context(task: &Task, node: &NodeDescription) -> Context {
    let service = task.service_annotations.clone().unwrap_or_default();
    let platform = node.platform.clone().unwrap_or_default();
    Context {
        service_id: task.service_id.clone(),
        service_name: service.name,
        service_labels: service.labels,
        node_id: task.node_id.clone(),
        node_hostname: node.hostname.clone(),
        node_os: platform.os,
        node_architecture: platform.architecture,
        task_id: task.id.clone(),
        task_name: naming::task_name(task),
        // A task of a global service has no slot. Docker uses the node ID in its place.
        task_slot: match task.slot {
            0 => task.node_id.clone(),
            slot => slot.to_string(),
        },
    }
}

fn expand_templates(
    container: &ContainerSpec,
    context: &Context,
) -> Result<ContainerSpec, TaskError> {
    let mut container = container.clone();
    let mut expander = Expander::new(context);
    template::map_fields(&mut container, |_, text| match expander.expand(text) {
        Ok(Some(text)) => Ok(text),
        Ok(None) => Err(fatal(format!("template {text:?} uses unsupported syntax"))),
        Err(error) => Err(fatal(error)),
    })?;
    Ok(container)
}

/// Rejects unsupported options. They affect isolation or exposure and must not be ignored.
fn reject_unsupported(task: &Task, container: &ContainerSpec) -> Result<(), TaskError> {
    let dns = container.dns_config.as_ref();
    let unsupported = [
        ("a terminal", container.tty),
        ("an open standard input", container.open_stdin),
        ("a read-only root file system", container.read_only),
        ("privileges", container.privileges.is_some()),
        ("capabilities", !container.capability_add.is_empty()),
        ("capabilities", !container.capability_drop.is_empty()),
        ("sysctls", !container.sysctls.is_empty()),
        ("a hosts file", !container.hosts.is_empty()),
        (
            "a DNS configuration",
            dns.is_some_and(|dns| *dns != Default::default()),
        ),
        ("a custom host name", !container.hostname.is_empty()),
        ("an init process", container.init.unwrap_or(false)),
        ("isolation", container.isolation != 0),
        ("an OOM score", container.oom_score_adj != 0),
        ("cluster volumes", !task.volumes.is_empty()),
    ];
    if let Some((field, _)) = unsupported.iter().find(|(_, requested)| *requested) {
        return Err(fatal(format!("host processes do not support {field}")));
    }
    let mut networks = task.networks.iter().map(|attachment| attachment.network());
    if networks.any(|network| network.spec().annotations().name != "host") {
        return Err(fatal("networks other than \"host\" are not supported"));
    }
    Ok(())
}

/// Returns warnings for tmpfs mounts and swap limits, which are ignored, or rejects them, as
/// `strictness` demands. Always rejects other mounts.
fn check_ignored_options(
    task: &Task,
    container: &ContainerSpec,
    strictness: Strictness,
) -> Result<Vec<String>, TaskError> {
    use crate::api::types::mount::Type;
    let mut warnings = Vec::new();
    for mount in &container.mounts {
        let is_tmpfs = mount.r#type == Type::Tmpfs as i32;
        if !(is_tmpfs && strictness.lenient_mounts) {
            return Err(fatal("mounts are not supported"));
        }
        warnings.push("a tmpfs mount is ignored".to_owned());
    }
    let resources = task.spec().resources();
    if resources.swap_bytes.is_some() || resources.memory_swappiness.is_some() {
        let reason = "swap limits are not enforced";
        if strictness.strict_limits {
            return Err(fatal(reason));
        }
        warnings.push(reason.to_owned());
    }
    Ok(warnings)
}

/// Parses the spec's environment. Skips entries without `=`, by which Docker unsets a variable.
fn environment(container: &ContainerSpec) -> Vec<(String, String)> {
    container
        .env
        .iter()
        .filter_map(|entry| entry.split_once('='))
        .filter(|(name, _)| !name.is_empty())
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .collect()
}

fn working_dir(container: &ContainerSpec) -> Result<Option<PathBuf>, TaskError> {
    match container.dir.as_str() {
        "" => Ok(None),
        dir if dir.starts_with('/') => Ok(Some(PathBuf::from(dir))),
        dir => Err(fatal(format!(
            "the working directory {dir:?} is not an absolute path"
        ))),
    }
}

/// Converts a ulimit, in which a negative value means unlimited.
fn resource_limit(ulimit: &Ulimit) -> Result<ResourceLimit, TaskError> {
    if !ResourceLimit::is_supported(&ulimit.name) {
        return Err(fatal(format!("unknown ulimit {:?}", ulimit.name)));
    }
    Ok(ResourceLimit {
        resource: ulimit.name.clone(),
        soft: u64::try_from(ulimit.soft).ok(),
        hard: u64::try_from(ulimit.hard).ok(),
    })
}

/// The accepted stop signals.
const SIGNALS: [(&str, i32); 14] = [
    ("HUP", libc::SIGHUP),
    ("INT", libc::SIGINT),
    ("QUIT", libc::SIGQUIT),
    ("ABRT", libc::SIGABRT),
    ("KILL", libc::SIGKILL),
    ("USR1", libc::SIGUSR1),
    ("USR2", libc::SIGUSR2),
    ("ALRM", libc::SIGALRM),
    ("TERM", libc::SIGTERM),
    ("CONT", libc::SIGCONT),
    ("STOP", libc::SIGSTOP),
    ("TSTP", libc::SIGTSTP),
    ("WINCH", libc::SIGWINCH),
    ("PWR", libc::SIGPWR),
];

/// Parses a signal name (`SIG` is optional) or number. Defaults to `SIGTERM`.
fn stop_signal(text: &str) -> Result<i32, TaskError> {
    if text.is_empty() {
        return Ok(libc::SIGTERM);
    }
    let name = text.to_ascii_uppercase();
    let name = name.strip_prefix("SIG").unwrap_or(&name);
    SIGNALS
        .iter()
        .find(|(candidate, number)| *candidate == name || number.to_string() == text)
        .map(|(_, number)| *number)
        .ok_or_else(|| fatal(format!("unknown stop signal {text:?}")))
}

/// Plans the secret and config files. Skips configs that are meant for the container runtime.
fn file_plans(container: &ContainerSpec) -> Result<Vec<FilePlan>, TaskError> {
    let mut files = Vec::new();
    for secret in &container.secrets {
        if let Some(secret_reference::Target::File(target)) = &secret.target {
            files.push(file_plan(FileKind::Secret, &secret.secret_id, target)?);
        }
    }
    for config in &container.configs {
        if let Some(config_reference::Target::File(target)) = &config.target {
            files.push(file_plan(FileKind::Config, &config.config_id, target)?);
        }
    }
    Ok(files)
}

fn file_plan(kind: FileKind, id: &str, target: &FileTarget) -> Result<FilePlan, TaskError> {
    let number = |field: &str, text: &str| match text {
        "" => Ok(None),
        text => text.parse::<u32>().map(Some).map_err(|_| {
            fatal(format!(
                "{field} {text:?} of file {:?} is not a number",
                target.name
            ))
        }),
    };
    Ok(FilePlan {
        kind,
        id: id.to_owned(),
        target: target.name.clone(),
        path: relative_path(&target.name)?,
        uid: number("owner", &target.uid)?,
        gid: number("group", &target.gid)?,
        mode: target.mode & 0o777,
    })
}

/// Converts a file's target name to a path within the task's `secrets` or `configs` directory.
/// Absolute paths become relative, and `..` is rejected.
fn relative_path(target: &str) -> Result<PathBuf, TaskError> {
    let mut path = PathBuf::new();
    for component in Path::new(target).components() {
        match component {
            Component::Normal(name) => path.push(name),
            Component::RootDir | Component::CurDir => {}
            Component::ParentDir | Component::Prefix(_) => {
                return Err(fatal(format!("file name {target:?} escapes its directory")));
            }
        }
    }
    if path.as_os_str().is_empty() {
        return Err(fatal(format!("{target:?} is not a file name")));
    }
    Ok(path)
}

/// Returns the task's published ports: the allocated ones, or else those in its spec.
fn ports(task: &Task) -> Result<Vec<HostPort>, TaskError> {
    let ports = match task.endpoint().ports.as_slice() {
        [] => task.endpoint().spec().ports.as_slice(),
        allocated => allocated,
    };
    ports
        .iter()
        .map(|port| {
            if port.publish_mode != PublishMode::Host as i32 {
                return Err(fatal(
                    "ports published in ingress mode are not supported; use mode=host",
                ));
            }
            Ok(HostPort {
                target: port.target_port,
                published: port.published_port,
                protocol: port.protocol,
            })
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::types::mount::Type as MountType;
    use crate::api::types::port_config::Protocol;
    use crate::api::types::{
        Annotations, Endpoint, Mount, Network, NetworkAttachment, NetworkAttachmentSpec,
        NetworkSpec, Platform, PortConfig, SecretReference, TaskSpec,
    };

    fn container() -> ContainerSpec {
        ContainerSpec {
            image: "host".to_owned(),
            command: vec!["/bin/true".to_owned()],
            ..Default::default()
        }
    }

    fn task(spec: ContainerSpec) -> Task {
        Task {
            id: "taskID".to_owned(),
            service_id: "serviceID".to_owned(),
            node_id: "nodeID".to_owned(),
            slot: 10,
            service_annotations: Some(Annotations {
                name: "serviceName".to_owned(),
                labels: [("b", "2"), ("a", "1")]
                    .map(|(name, value)| (name.to_owned(), value.to_owned()))
                    .into(),
                ..Default::default()
            }),
            spec: Some(TaskSpec {
                runtime: Some(Runtime::Container(spec)),
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    fn node() -> NodeDescription {
        NodeDescription {
            hostname: "box".to_owned(),
            platform: Some(Platform {
                architecture: "x86_64".to_owned(),
                os: "linux".to_owned(),
            }),
            ..Default::default()
        }
    }

    fn plan_of(spec: ContainerSpec) -> Result<Plan, TaskError> {
        plan(&task(spec), &node(), Strictness::default())
    }

    fn plan_error(spec: ContainerSpec) -> String {
        plan_of(spec).unwrap_err().to_string()
    }

    #[test]
    fn host_image_may_have_the_default_tag() {
        for (image, is_accepted) in [("host:latest", true), ("host:1", false)] {
            let mut spec = container();
            spec.image = image.to_owned();
            assert_eq!(
                plan(&task(spec), &node(), Strictness::default()).is_ok(),
                is_accepted
            );
        }
    }

    #[test]
    fn only_host_image_is_accepted() {
        for image in ["nginx", "host:1", "HOST", ""] {
            let mut spec = container();
            spec.image = image.to_owned();
            let text = plan_error(spec);
            assert!(
                text.contains("needs a container engine") && text.contains(image),
                "{text}"
            );
        }
        assert_eq!(plan_of(container()).unwrap().argv, ["/bin/true"]);
    }

    #[test]
    fn argv_is_command_plus_args() {
        let mut spec = container();
        spec.args = vec!["a".to_owned(), "b".to_owned()];
        assert_eq!(plan_of(spec.clone()).unwrap().argv, ["/bin/true", "a", "b"]);
        spec.command.clear();
        assert_eq!(plan_of(spec.clone()).unwrap().argv, ["a", "b"]);
        spec.args.clear();
        assert_eq!(plan_error(spec), "process: no command");
        // A network attachment task is rejected too, because it has no container spec.
        let mut attachment = task(container());
        attachment.spec = Some(TaskSpec {
            runtime: Some(Runtime::Attachment(NetworkAttachmentSpec::default())),
            ..Default::default()
        });
        assert!(plan(&attachment, &node(), Strictness::default()).is_err());
    }

    #[test]
    fn templates_expand_in_values_only() {
        let mut spec = container();
        spec.env = [
            "TASK_NAME={{.Task.Name}}",
            "NODE={{.Node.Hostname}} {{.Node.Platform.OS}}/{{.Node.Platform.Architecture}}",
            "LABELS={{range $k, $v := .Service.Labels}}{{$k}}={{$v}},{{end}}",
            "{{.NotExpanded}}=foo",
            "NOVALUE",
        ]
        .map(str::to_owned)
        .to_vec();
        let plan = plan_of(spec.clone()).unwrap();
        let env: Vec<String> = plan
            .env
            .iter()
            .map(|(name, value)| format!("{name}={value}"))
            .collect();
        assert_eq!(
            env,
            [
                "TASK_NAME=serviceName.10.taskID",
                "NODE=box linux/x86_64",
                "LABELS=a=1,b=2,",
                "{{.NotExpanded}}=foo"
            ]
        );
        assert_eq!(plan.unexpanded_env, spec.env);

        // A global task's slot is its node ID.
        let mut global = task(container());
        global.slot = 0;
        let plan = super::plan(&global, &node(), Strictness::default()).unwrap();
        assert_eq!(plan.context.task_slot, "nodeID");
        for bad in [
            "{{.Nothing.here}}",
            "{{",
            "{{printf \"%q\" 1}}",
            "{{.Service.Labels.x}}",
        ] {
            spec.env = vec![format!("X={bad}")];
            assert!(plan_of(spec.clone()).is_err(), "{bad}");
        }
    }

    #[test]
    fn unsupported_options_are_rejected() {
        type Change = fn(&mut ContainerSpec);
        let cases: [(&str, Change); 6] = [
            ("a terminal", |spec| spec.tty = true),
            ("read-only", |spec| spec.read_only = true),
            ("capabilities", |spec| {
                spec.capability_drop = vec!["ALL".to_owned()]
            }),
            ("host name", |spec| spec.hostname = "x".to_owned()),
            ("sysctls", |spec| {
                spec.sysctls.insert("a".to_owned(), "b".to_owned());
            }),
            ("mounts", |spec| spec.mounts = vec![Mount::default()]),
        ];
        for (word, change) in cases {
            let mut spec = container();
            change(&mut spec);
            let text = plan_error(spec);
            assert!(text.contains(word), "{word}: {text}");
        }
    }

    #[test]
    fn tmpfs_mounts_may_be_ignored() {
        let mut spec = container();
        spec.mounts = vec![Mount {
            r#type: MountType::Tmpfs as i32,
            target: "/cache".to_owned(),
            ..Default::default()
        }];
        assert!(plan_of(spec.clone()).is_err());
        let lenient = Strictness {
            lenient_mounts: true,
            ..Default::default()
        };
        let plan = plan(&task(spec.clone()), &node(), lenient).unwrap();
        assert_eq!(plan.warnings, ["a tmpfs mount is ignored"]);
        spec.mounts[0].r#type = MountType::Bind as i32;
        assert!(super::plan(&task(spec), &node(), lenient).is_err());
    }

    #[test]
    fn only_host_network_and_host_ports_are_accepted() {
        let with_network = |name: &str| {
            let mut task = task(container());
            task.networks = vec![NetworkAttachment {
                network: Some(Network {
                    spec: Some(NetworkSpec {
                        annotations: Some(Annotations {
                            name: name.to_owned(),
                            ..Default::default()
                        }),
                        ..Default::default()
                    }),
                    ..Default::default()
                }),
                ..Default::default()
            }];
            plan(&task, &node(), Strictness::default())
        };
        assert!(with_network("host").is_ok());
        assert!(with_network("overlay").is_err());

        let with_mode = |publish_mode| {
            let mut task = task(container());
            task.endpoint = Some(Endpoint {
                ports: vec![PortConfig {
                    target_port: 80,
                    published_port: 8080,
                    publish_mode,
                    ..Default::default()
                }],
                ..Default::default()
            });
            plan(&task, &node(), Strictness::default())
        };
        let port = HostPort {
            target: 80,
            published: 8080,
            protocol: Protocol::Tcp as i32,
        };
        assert_eq!(with_mode(PublishMode::Host as i32).unwrap().ports, [port]);
        let text = with_mode(PublishMode::Ingress as i32)
            .unwrap_err()
            .to_string();
        assert!(text.contains("ingress"), "{text}");
    }

    #[test]
    fn stop_signal_grace_period_and_limits_are_parsed() {
        for (text, number) in [
            ("", 15),
            ("SIGUSR1", 10),
            ("int", 2),
            ("9", 9),
            ("Term", 15),
        ] {
            assert_eq!(stop_signal(text), Ok(number), "{text}");
        }
        // SEGV is a real signal, but not one of the accepted `SIGNALS`.
        for text in ["SIGNOPE", "0", "99", "-1", "SEGV"] {
            assert!(stop_signal(text).is_err(), "{text}");
        }
        let mut spec = container();
        assert_eq!(plan_of(spec.clone()).unwrap().grace, DEFAULT_STOP_GRACE);
        spec.stop_grace_period = Some(prost_types::Duration {
            seconds: 0,
            nanos: 0,
        });
        assert_eq!(plan_of(spec.clone()).unwrap().grace, Duration::ZERO);
        // -1 means unlimited, here and in `pids_limit`.
        let ulimit = |name: &str| Ulimit {
            name: name.to_owned(),
            soft: 10,
            hard: -1,
        };
        spec.ulimits = vec![ulimit("nofile")];
        spec.pids_limit = -1;
        let plan = plan_of(spec.clone()).unwrap();
        assert_eq!(
            plan.ulimits,
            [ResourceLimit {
                resource: "nofile".to_owned(),
                soft: Some(10),
                hard: None
            }]
        );
        assert_eq!(plan.cgroup_limits, Limits::default());
        spec.ulimits = vec![ulimit("bogus")];
        assert!(plan_error(spec).contains("bogus"));
    }

    #[test]
    fn file_targets_cannot_escape_directory() {
        for (target, path) in [
            ("a", Some("a")),
            ("a/b", Some("a/b")),
            ("/etc/x", Some("etc/x")),
            ("./a//b", Some("a/b")),
            ("../x", None),
            ("a/../../x", None),
            ("", None),
            ("/", None),
        ] {
            assert_eq!(
                relative_path(target).ok(),
                path.map(PathBuf::from),
                "{target}"
            );
        }
        let mut spec = container();
        // The owner must be a numeric ID.
        spec.secrets = vec![SecretReference {
            secret_id: "s".to_owned(),
            target: Some(secret_reference::Target::File(FileTarget {
                name: "x".to_owned(),
                uid: "bob".to_owned(),
                ..Default::default()
            })),
            ..Default::default()
        }];
        assert!(plan_error(spec).contains("bob"));
    }
}
