//! The spec of the job that runs a release command, which is derived from the service's spec.
//!
//! The command has the service's image, environment, secrets, mounts and networks. It has nothing
//! by which it could get the service's traffic: no ports, aliases or hostname, and none of the
//! labels that a proxy reads. It reserves nothing, because it must fit beside the old tasks.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::api::labels::{self, AFFINITY_LABEL, RUN_DEADLINE_LABEL};
use crate::api::naming::STACK_LABEL;
use crate::api::release::{command, job_annotations};
use crate::api::template::lookups::{self, Part};
use crate::api::template::{self, Context, Expander};
use crate::api::time;
use crate::api::types::endpoint_spec::ResolutionMode;
use crate::api::types::restart_policy::RestartCondition;
use crate::api::types::service_spec::Mode;
use crate::api::types::task_spec::Runtime;
use crate::api::types::{
    Annotations, ContainerSpec, EndpointSpec, HealthConfig, ReplicatedJob, RestartPolicy, Service,
    ServiceSpec, Shared, TaskSpec,
};

const ATTEMPTS: u64 = 3;
const ATTEMPT_DELAY: Duration = Duration::from_secs(10);
const DEFAULT_DEADLINE: Duration = Duration::from_secs(3600);

/// Splits a command into words as a shell would. An error is a phrase such as "is empty", to be
/// printed after "the command".
pub(crate) fn words(command: &str) -> Result<Vec<String>, &'static str> {
    let words = shlex::split(command).ok_or("has an unclosed quote or ends with a backslash")?;
    if command.contains('\0') {
        return Err("contains a NUL character");
    }
    if words.first().is_none_or(String::is_empty) {
        return Err("is empty");
    }
    Ok(words)
}

/// Returns the time limit for a service's release command, including retries, or `None` for no
/// limit.
pub(crate) fn deadline(owner: &Annotations) -> Option<Duration> {
    let limit = labels::duration(owner, RUN_DEADLINE_LABEL).unwrap_or(DEFAULT_DEADLINE);
    (!limit.is_zero()).then_some(limit)
}

/// Derives the spec of the job that runs a release command from the current spec of its service.
pub(crate) fn for_run(owner: &Service) -> ServiceSpec {
    let spec = owner.spec();
    let mut task = spec.task().clone();
    task.runtime = Some(Runtime::Container(container(owner)));
    task.restart = Some(RestartPolicy {
        condition: RestartCondition::OnFailure as i32,
        delay: Some(time::from_std(ATTEMPT_DELAY)),
        max_attempts: ATTEMPTS - 1,
        window: None,
    });

    // The command must fit beside the service's old tasks, and must not receive their traffic.
    if let Some(resources) = &mut task.resources {
        resources.reservations = None;
    }
    if task.networks.is_empty() {
        task.networks.clone_from(&spec.networks);
    }
    for attachment in &mut task.networks {
        attachment.aliases.clear();
        attachment.addresses.clear();
    }

    ServiceSpec {
        annotations: Some(annotations(owner)),
        task: Some(Shared::new(task)),
        mode: Some(Mode::ReplicatedJob(ReplicatedJob {
            max_concurrent: 1,
            total_completions: 1,
        })),
        // DNS round robin avoids allocating a virtual IP in each network.
        endpoint: Some(EndpointSpec {
            mode: ResolutionMode::Dnsrr as i32,
            ports: Vec::new(),
        }),
        ..ServiceSpec::default()
    }
}

/// Reduces the spec of a job whose run has ended to what its logs need. A job that clients do not
/// see must not keep them from removing a secret, a network or a volume.
pub(crate) fn retire(spec: &mut ServiceSpec) {
    let task = spec.task().clone();
    let container = ContainerSpec {
        image: task.container().image.clone(),
        tty: task.container().tty,
        ..ContainerSpec::default()
    };
    spec.task = Some(Shared::new(TaskSpec {
        runtime: Some(Runtime::Container(container)),
        log_driver: task.log_driver,
        // Keep the restart policy, so that garbage collection retains the task of every attempt,
        // whatever the task history limit.
        restart: task.restart,
        ..TaskSpec::default()
    }));
}

/// Returns the job's name and labels, and the index entry by which the jobs of a stack are found.
pub(crate) fn annotations(owner: &Service) -> Annotations {
    job_annotations(owner, inherited(&owner.spec().annotations().labels))
}

fn inherited(labels: &BTreeMap<String, String>) -> BTreeMap<String, String> {
    let mut labels = labels.clone();
    labels
        .retain(|key, _| [STACK_LABEL, AFFINITY_LABEL, RUN_DEADLINE_LABEL].contains(&key.as_str()));
    labels
}

fn container(owner: &Service) -> ContainerSpec {
    let mut container = owner.spec().task().container().clone();
    let args = command(owner.spec()).and_then(|text| words(text).ok());
    container.args = args.unwrap_or_default();
    container.labels = inherited(&container.labels);
    container.hostname.clear();
    // `NONE` also disables a health check that the image defines.
    container.healthcheck = Some(HealthConfig {
        test: vec!["NONE".to_owned()],
        ..HealthConfig::default()
    });
    expand_service(&mut container, owner);
    container
}

/// Fills in the templates that refer to the service. The node would take the job's values, and so
/// mount another volume for `{{.Service.Name}}-data`.
fn expand_service(container: &mut ContainerSpec, owner: &Service) {
    let context = Context {
        service_id: owner.id.clone(),
        service_name: owner.spec().annotations().name.clone(),
        service_labels: owner.spec().annotations().labels.clone(),
        node_id: "{{.Node.ID}}".into(),
        node_hostname: "{{.Node.Hostname}}".into(),
        node_os: "{{.Node.Platform.OS}}".into(),
        node_architecture: "{{.Node.Platform.Architecture}}".into(),
        task_id: "{{.Task.ID}}".into(),
        task_name: "{{.Task.Name}}".into(),
        task_slot: "{{.Task.Slot}}".into(),
    };

    let mut expander = Expander::new(&context);
    let Ok(()) = template::map_fields::<!>(container, |_, text| {
        Ok(with_service_fields(text, &mut expander).unwrap_or_else(|| text.to_owned()))
    });
}

/// Returns a template with the fields of the service expanded, or `None` to leave it as it is.
fn with_service_fields(text: &str, expander: &mut Expander<'_>) -> Option<String> {
    if !text.contains(".Service") {
        return None;
    }

    if lookups::occur_in(text) {
        let mut parts = lookups::split(text).ok()?;
        for part in &mut parts {
            if let Part::ServiceField(action) = part {
                *part = Part::Text(expander.expand(action).ok()??);
            }
        }
        return Some(parts.iter().map(Part::to_string).collect());
    }

    let expanded = expander.expand(text).ok()??;
    // The result is expanded again, so a label must not smuggle in an unchecked template.
    let is_harmless = template::plain::is_plain(&expanded) && !lookups::occur_in(&expanded);
    is_harmless.then_some(expanded)
}
