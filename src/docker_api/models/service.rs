//! The JSON form of services and task templates. [`super::json`] explains the macros.

use super::json::*;
use crate::api::types::list_service_statuses_response::ServiceStatus;
use crate::api::types::placement_preference::Preference;
use crate::api::types::service_spec::Mode;
use crate::api::types::task_spec::Runtime;
use crate::api::types::*;
use crate::docker_api::error::{Error, Result};
use crate::docker_api::request::ApiVersion;

pub(crate) const UPDATE_STATE: Enum = Enum::new(&[
    "",
    "updating",
    "paused",
    "completed",
    "rollback_started",
    "rollback_paused",
    "rollback_completed",
]);
const PROTOCOL: Enum = Enum::new(&["tcp", "udp", "sctp"]);
const PUBLISH_MODE: Enum = Enum::new(&["ingress", "host"]);
const RESOLUTION_MODE: Enum =
    Enum::new(&["vip", "dnsrr"]).or_error(r#"invalid resolution mode: "{}""#);
const FAILURE_ACTION: Enum =
    Enum::new(&["pause", "continue", "rollback"]).or_error("unrecognized update failure action {}");
const ORDER: Enum =
    Enum::new(&["stop-first", "start-first"]).or_error("unrecognized update order {}");
const RESTART_CONDITION: Enum = Enum::new(&["none", "on-failure", "any"])
    .if_empty(Some(restart_policy::RestartCondition::Any as i32))
    .or_error(r#"invalid RestartCondition: "{}""#);

/// A service in a response.
pub(crate) struct ServiceView {
    service: Service,
    status: Option<ServiceStatus>,
}

impl ServiceView {
    /// Prepares `service` for a client of the given version, with its task counts if requested.
    pub(crate) fn new(
        mut service: Service,
        status: Option<ServiceStatus>,
        version: ApiVersion,
    ) -> Self {
        // Before API 1.25, networks were listed in the service spec, not in the task template.
        if !version.at_least(25) {
            for spec in service.spec.iter_mut().chain(&mut service.previous_spec) {
                if let Some(task) = spec.task.as_ref().filter(|task| !task.networks.is_empty()) {
                    spec.networks = task.networks.clone();
                }
            }
        }
        ServiceView { service, status }
    }
}

impl Fields for ServiceView {
    fn write_fields(&self, w: &mut Writer) {
        self.service.write_fields(w);
        w.optional("ServiceStatus", &self.status);
    }
}

output!(Service {
    "ID" => id,
    "" => meta: Inline,
    "Spec" => spec: OrDefault,
    "PreviousSpec" => previous_spec,
    "UpdateStatus" => update_status,
    "JobStatus" => job_status,
    "Endpoint" => endpoint: OrDefault,
});

output!(Endpoint { "Ports" => ports, "VirtualIPs" => virtual_ips } write |this, w| {
    w.object("Spec", |w| this.spec.iter().for_each(|spec| spec.write_fields(w)));
});

output!(endpoint::VirtualIp { "NetworkID" => network_id, "Addr" => addr: Prefix });

output!(ServiceStatus {
    "RunningTasks" => running_tasks: Always,
    "DesiredTasks" => desired_tasks: Always,
    "CompletedTasks" => completed_tasks: Always,
});

output!(UpdateStatus {
    "State" => state: UPDATE_STATE,
    "StartedAt" => started_at,
    "CompletedAt" => completed_at,
    "Message" => message,
});

output!(JobStatus {
    "JobIteration" => job_iteration: OrDefault,
    "LastExecution" => last_execution: OrDefault,
});

model!(ServiceSpec {
    "" => annotations: Inline,
    "UpdateConfig" => update,
    "RollbackConfig" => rollback,
    "Networks" => networks,
    "EndpointSpec" => endpoint,
} write |this, w| {
    w.object("TaskTemplate", |w| {
        Inline.write(w, "", &this.task);
        // Docker writes out the default runtime for services, but omits it for tasks.
        if container_of(this.task.as_deref()).is_some() {
            w.always("Runtime", &"container");
        }
    });
    w.object("Mode", |w| match &this.mode {
        Some(Mode::Replicated(mode)) => w.always("Replicated", mode),
        Some(Mode::Global(mode)) => w.always("Global", mode),
        Some(Mode::ReplicatedJob(mode)) => w.always("ReplicatedJob", mode),
        Some(Mode::GlobalJob(mode)) => w.always("GlobalJob", mode),
        None => {}
    });
} read |this, input| {
    this.task = Some(Shared::new(input.field("TaskTemplate").decode()?));
    this.mode = Some(read_mode(input.field("Mode").object()?)?);
});

fn read_mode(input: Input) -> Result<Mode> {
    // Jobs were added in API 1.41.
    let jobs = input.since(41);
    let modes = [
        input.field("Replicated").decode_variant(Mode::Replicated)?,
        input.field("Global").decode_variant(Mode::Global)?,
        jobs.field("ReplicatedJob")
            .decode_variant(Mode::ReplicatedJob)?,
        jobs.field("GlobalJob").decode_variant(Mode::GlobalJob)?,
    ];
    let mut modes = modes.into_iter().flatten();
    match (modes.next(), modes.next()) {
        (mode, None) => Ok(mode.unwrap_or(Mode::Replicated(ReplicatedService { replicas: 1 }))),
        _ => Err(Error::invalid("must specify only one service mode")),
    }
}

model!(GlobalService {});
model!(GlobalJob {});

model!(ReplicatedService { "Replicas" => replicas: Always } read |this, input| {
    if !input.field("Replicas").is_set() {
        this.replicas = 1;
    }
});

model!(ReplicatedJob {
    "MaxConcurrent" => max_concurrent: Always,
    "TotalCompletions" => total_completions: Always,
} read |this, input| {
    if !input.field("MaxConcurrent").is_set() {
        this.max_concurrent = 1;
    }
    if !input.field("TotalCompletions").is_set() {
        this.total_completions = this.max_concurrent;
    }
});

model!(UpdateConfig {
    "Parallelism" => parallelism: Always,
    "Delay" => delay: NonZero,
    "FailureAction" => failure_action: FAILURE_ACTION,
    "Monitor" => monitor: NonZero,
    "MaxFailureRatio" => max_failure_ratio: Always,
    "Order" => order: ORDER,
});

model!(EndpointSpec { "Mode" => mode: RESOLUTION_MODE, "Ports" => ports });

model!(PortConfig {
    "Name" => name,
    "Protocol" => protocol: PROTOCOL,
    "TargetPort" => target_port,
    "PublishedPort" => published_port,
    "PublishMode" => publish_mode: PUBLISH_MODE,
});

model!(TaskSpec {
    "RestartPolicy" => restart,
    "Placement" => placement,
    "Networks" => networks,
    "LogDriver" => log_driver,
    "ForceUpdate" => force_update: Always,
} write |this, w| {
    match &this.runtime {
        Some(Runtime::Container(container)) => w.always("ContainerSpec", container),
        Some(Runtime::Attachment(attachment)) => {
            w.always("NetworkAttachmentSpec", attachment);
            w.always("Runtime", &"attachment");
        }
        Some(Runtime::Generic(generic)) => w.always("Runtime", &generic.kind),
        None => {}
    }
    write_resources(this, w);
} read |this, input| {
    let mut container = read_container(input)?;
    let resources = input.field("Resources").object()?;
    if resources.is_set() {
        container.pids_limit = resources.field("Limits").field("Pids").since(41).decode()?;
        this.resources = Some(ResourceRequirements {
            limits: resources.field("Limits").decode()?,
            reservations: resources.field("Reservations").decode()?,
            swap_bytes: resources.field("SwapBytes").since(52).decode()?,
            memory_swappiness: resources.field("MemorySwappiness").since(52).decode()?,
        });
    }
    if this.resources().swap_bytes.is_some() && this.resources().limits().memory_bytes == 0 {
        return Err(Error::invalid("memory swap provided, but no memory-limit was set"));
    }
    this.runtime = Some(Runtime::Container(container));
});

fn read_container(task: Input) -> Result<ContainerSpec> {
    let mismatch = || Error::invalid("mismatched Runtime and *Spec fields");
    match task.field("Runtime").decode::<String>()?.as_str() {
        "" | "container" => task
            .field("ContainerSpec")
            .decode::<Option<_>>()?
            .ok_or_else(mismatch),
        "plugin" if task.field("PluginSpec").is_set() => Err(Error::internal(
            r#"runtime type "plugin" only supported in experimental"#,
        )),
        "plugin" => Err(mismatch()),
        _ => Err(Error::invalid("unsupported runtime")),
    }
}

/// Writes the resources, including the PID limit that SwarmKit keeps in the container spec.
fn write_resources(task: &TaskSpec, w: &mut Writer) {
    let pids = task.container().pids_limit;
    if task.resources.is_none() && pids == 0 {
        return;
    }
    let resources = task.resources();
    w.object("Resources", |w| {
        if resources.limits.is_some() || pids != 0 {
            w.object("Limits", |w| {
                Inline.write(w, "", &resources.limits);
                w.optional("Pids", &pids);
            });
        }
        w.optional("Reservations", &resources.reservations);
        w.optional("SwapBytes", &resources.swap_bytes);
        w.optional("MemorySwappiness", &resources.memory_swappiness);
    });
}

output!(NetworkAttachmentSpec { "ContainerID" => container_id: Always });

model!(RestartPolicy {
    "Condition" => condition: RESTART_CONDITION,
    "Delay" => delay,
    "MaxAttempts" => max_attempts: Always,
    "Window" => window,
});

model!(Placement {
    "Constraints" => constraints,
    "Preferences" => preferences,
    "MaxReplicas" => max_replicas [since 40],
    "Platforms" => platforms,
} read |this, _input| {
    this.preferences.retain(|entry| entry.preference.is_some());
});

model!(PlacementPreference {} write |this, w| {
    if let Some(Preference::Spread(spread)) = &this.preference {
        w.always("Spread", spread);
    }
} read |this, input| {
    this.preference = input.field("Spread").decode_variant(Preference::Spread)?;
});

model!(SpreadOver { "SpreadDescriptor" => spread_descriptor: Always });

model!(NetworkAttachmentConfig {
    "Target" => target,
    "Aliases" => aliases,
    "DriverOpts" => driver_attachment_opts,
});

/// Returns the container spec of a task that runs a container.
pub(crate) fn container_of(task: Option<&TaskSpec>) -> Option<&ContainerSpec> {
    match &task?.runtime {
        Some(Runtime::Container(container)) => Some(container),
        _ => None,
    }
}

/// Returns the name of a task's runtime in the `runtime` filter.
pub(crate) fn runtime_name(task: Option<&TaskSpec>) -> &str {
    match task.and_then(|task| task.runtime.as_ref()) {
        Some(Runtime::Container(_)) | None => "container",
        Some(Runtime::Attachment(_)) => "attachment",
        Some(Runtime::Generic(generic)) => &generic.kind,
    }
}

/// Returns the name of a service's mode in the `mode` filter.
pub fn mode_name(spec: &ServiceSpec) -> &'static str {
    match spec.mode {
        Some(Mode::Replicated(_)) | None => "replicated",
        Some(Mode::Global(_)) => "global",
        Some(Mode::ReplicatedJob(_)) => "replicated-job",
        Some(Mode::GlobalJob(_)) => "global-job",
    }
}
