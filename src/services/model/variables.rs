//! Environment variables that take a secret, or the labels or the address of their task's node.
//!
//! The store holds only the template, such as `URL=postgres://shop:{{secret "db"}}@db`. The
//! dispatcher fills in these [`lookups`] in the copy of a task that it sends to the node. The
//! Control service runs the same code when a spec is written, and refuses what would fail then.
//!
//! An Engine expands each variable again. If that fails, it quotes the whole variable in the task's
//! error, which clients can read. We therefore also expand the ordinary templates of such a variable,
//! and escape the result, so that nothing is left that could fail.

use std::collections::BTreeSet;

use crate::api::naming::task_name;
use crate::api::task::{ORPHANED, RUNNING, is_runnable, is_terminal, observed_state};
use crate::api::template::lookups::{self, Part};
use crate::api::template::{Context, Expander, TemplateError};
use crate::api::types::secret_reference::Target;
use crate::api::types::{
    ContainerSpec, Node, Secret, SecretReference, Service, ServiceSpec, Task, TaskSpec,
};
use crate::identity::auth::audit::warn_limited;
use crate::storage::{By, ReadTx, Source, StoreError};

/// Maximum size of `NAME=VALUE`. Linux starts no program with a longer one (`MAX_ARG_STRLEN`).
const VARIABLE_BYTES_MAX: usize = (128 << 10) - 1;

/// Maximum size of a task's filled variables together, as they are sent.
const FILLED_BYTES_MAX: usize = 512 << 10;

/// The reason why a variable cannot be filled in. It never has a part of a secret.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Fault {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("invalid {0}")]
    Template(#[from] TemplateError),
    #[error(
        "the service mounts no secret with the target {0:?}; if the secret has another target, \
         such as a path, write that whole target in the template, or else add the secret to the \
         service"
    )]
    NotMounted(String),
    #[error("secret {0} no longer exists")]
    Gone(String),
    #[error("secret {0} has a driver or is a template; read it from its file instead")]
    Computed(String),
    #[error("secret {0} has a NUL byte or is not UTF-8; encode it, or read it from its file")]
    Binary(String),
    #[error("a variable must have a name, and no NUL byte")]
    Malformed,
    #[error(
        "once filled in, a variable can have {} bytes, and all together {}; read a large secret \
         from its file",
        VARIABLE_BYTES_MAX,
        FILLED_BYTES_MAX
    )]
    TooLarge,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum FillError {
    #[error(transparent)]
    Store(StoreError),
    #[error("cannot fill in environment variable {0}: {1}")]
    Variable(String, Fault),
}

/// Splits an environment variable `NAME=VALUE`, if its value has a template that the manager must
/// fill in: a secret, or a node's label or address.
pub(crate) fn with_lookup(entry: &str) -> Option<(&str, &str)> {
    let variable = entry.split_once('=');
    variable.filter(|(_, value)| lookups::occur_in(value))
}

/// Returns true if the spec has a variable that the dispatcher must fill in.
pub(crate) fn has_lookups(spec: &TaskSpec) -> bool {
    first_lookup(spec).is_some()
}

/// Returns the name of the first environment variable that the dispatcher must fill in.
pub(crate) fn first_lookup(spec: &TaskSpec) -> Option<&str> {
    lookup_variables(spec).next().map(|(name, _)| name)
}

/// Returns the names of the services that have such a variable in their spec, their previous spec,
/// or a task that has not ended. Reads every live task.
pub(crate) fn lookup_users(view: &ReadTx) -> Result<BTreeSet<String>, StoreError> {
    let mut names = BTreeSet::new();
    view.each::<Service>(By::All, |service| {
        if has_lookups(service.spec().task()) || has_lookups(service.previous_spec().task()) {
            names.insert(service.spec().annotations().name.clone());
        }
    })?;

    let is_live = |_: i32, observed: i32| observed <= RUNNING;
    view.each_task_in_states(is_live, |task| {
        if has_lookups(task.spec()) {
            names.insert(task.service_annotations().name.clone());
        }
    })?;
    Ok(names)
}

/// Iterates over the name and value of each environment variable that the manager must fill in.
fn lookup_variables(spec: &TaskSpec) -> impl Iterator<Item = (&str, &str)> {
    spec.container()
        .env
        .iter()
        .filter_map(|entry| with_lookup(entry))
}

/// Splits a variable's value into literal text and template actions. Yields nothing if it is
/// invalid.
fn parts(value: &str) -> impl Iterator<Item = Part> {
    lookups::split(value).unwrap_or_default().into_iter()
}

/// Returns the targets of the secrets that end in a newline, and that a variable takes without
/// `trim`. `echo pw | docker secret create db -` makes such a secret, and the login then fails.
pub(crate) fn untrimmed_secrets(
    source: &impl Source,
    spec: &TaskSpec,
) -> Result<BTreeSet<String>, StoreError> {
    let mut targets = BTreeSet::new();
    for part in lookup_variables(spec).flat_map(|(_, value)| parts(value)) {
        if let Part::Secret(target) = part
            && let Some(reference) = mounted(spec.container(), &target)
            && let Some(secret) = source.get::<Secret>(&reference.secret_id)?
            && secret.spec().data.ends_with(b"\n")
        {
            targets.insert(target);
        }
    }
    Ok(targets)
}

/// Returns the secret that a container mounts under the name `target`.
pub(crate) fn mounted<'a>(
    container: &'a ContainerSpec,
    target: &str,
) -> Option<&'a SecretReference> {
    let mut secrets = container.secrets.iter();
    secrets.find(|secret| matches!(&secret.target, Some(Target::File(file)) if file.name == target))
}

/// Checks that a spec's variables can be filled in, for a node without labels. Returns the number
/// of bytes by which that makes each task larger.
pub(crate) fn check(source: &impl Source, spec: &ServiceSpec) -> Result<usize, FillError> {
    if !has_lookups(spec.task()) {
        return Ok(0);
    }
    let service = spec.annotations();
    let context = Context::placeholder(&service.name, service.labels.clone());
    let container = spec.task().container();
    let filled = fill(source, container, &context, &Node::default())?;
    let bytes = |env: &[String]| env.iter().map(String::len).sum::<usize>();
    Ok(bytes(&filled).saturating_sub(bytes(&container.env)))
}

/// Returns the bytes that filling in environment variables adds to each task, or 0 if a variable
/// cannot be filled in.
pub(crate) fn added_bytes(source: &impl Source, spec: &ServiceSpec) -> Result<usize, StoreError> {
    match check(source, spec) {
        Ok(bytes) => Ok(bytes),
        Err(FillError::Variable(..)) => Ok(0),
        Err(FillError::Store(error)) => Err(error),
    }
}

/// Returns the environment with which a task is sent to its node.
///
/// A task is sent even if it cannot be filled in, as when its secret has gone, because an Engine
/// deletes the container of a task that is withheld. A task that has yet to start then keeps its
/// templates, so that the Engine rejects it. Any other task gets empty values, as does each task
/// that has ended. A restarted Engine could neither read the logs nor remove the container of a
/// task whose templates it cannot expand.
pub(crate) fn environment(source: &impl Source, task: &Task) -> Result<Vec<String>, StoreError> {
    let container = task.spec().container();
    if !is_terminal(task) {
        let node = source.get::<Node>(&task.node_id)?.unwrap_or_default();
        match fill(source, container, &context_of(task, &node), &node) {
            Ok(env) => return Ok(env),
            Err(FillError::Store(error)) => return Err(error),
            Err(error) if is_runnable(task) => {
                warn_limited!(&task.service_id, task = task.id, %error, "sending a task unfilled");
            }
            // `docker stack rm` removes the secrets while their tasks are still stopping.
            Err(_) => {}
        }
    }

    let is_past_start = (RUNNING..ORPHANED).contains(&observed_state(task));
    if is_runnable(task) && !is_past_start {
        return Ok(container.env.clone());
    }

    let emptied = container.env.iter().map(|entry| match with_lookup(entry) {
        Some((name, _)) => format!("{name}="),
        None => entry.clone(),
    });
    Ok(emptied.collect())
}

/// Returns the values with which the node's Engine would expand a task's templates.
fn context_of(task: &Task, node: &Node) -> Context {
    let service = task.service_annotations();
    let description = node.description();
    let platform = description.platform.clone().unwrap_or_default();
    Context {
        service_id: task.service_id.clone(),
        service_name: service.name.clone(),
        service_labels: service.labels.clone(),
        node_id: task.node_id.clone(),
        node_hostname: description.hostname.clone(),
        node_os: platform.os,
        node_architecture: platform.architecture,
        task_id: task.id.clone(),
        task_name: task_name(task),
        task_slot: match task.slot {
            0 => task.node_id.clone(),
            slot => slot.to_string(),
        },
    }
}

/// Returns a container's environment with secrets and node properties filled in. The filled values
/// are escaped, so that the Engine does not expand them again.
fn fill(
    source: &impl Source,
    container: &ContainerSpec,
    context: &Context,
    node: &Node,
) -> Result<Vec<String>, FillError> {
    let mut filler = Filler {
        source,
        container,
        node,
        expander: Expander::new(context),
        filled_bytes: 0,
    };

    let mut env = Vec::with_capacity(container.env.len());
    for entry in &container.env {
        let Some((name, template)) = with_lookup(entry) else {
            env.push(entry.clone());
            continue;
        };
        match filler.variable(name, template) {
            Ok(filled) => env.push(filled),
            Err(Fault::Store(error)) => return Err(FillError::Store(error)),
            Err(fault) => return Err(FillError::Variable(format!("{name:.100}"), fault)),
        }
    }
    Ok(env)
}

/// The inputs for filling in the templates in one task's environment variables.
struct Filler<'a, S> {
    source: &'a S,
    container: &'a ContainerSpec,
    node: &'a Node,
    expander: Expander<'a>,
    /// The size of the variables that have been filled in so far.
    filled_bytes: usize,
}

impl<S: Source> Filler<'_, S> {
    /// Fills in one variable's template, and returns `NAME=VALUE` as it is sent to the node.
    fn variable(&mut self, name: &str, template: &str) -> Result<String, Fault> {
        let mut value = String::new();
        for part in lookups::split(template)? {
            value.push_str(&self.part(part)?);
            if name.len() + "=".len() + value.len() > VARIABLE_BYTES_MAX {
                return Err(Fault::TooLarge);
            }
        }
        let entry = format!("{name}={}", lookups::escape(&value));
        // Refuse a malformed variable here, or the container runtime would quote it, with any
        // secret, in its error.
        if name.is_empty() || entry.contains('\0') {
            return Err(Fault::Malformed);
        }
        self.filled_bytes += entry.len();
        if self.filled_bytes > FILLED_BYTES_MAX {
            return Err(Fault::TooLarge);
        }
        Ok(entry)
    }

    fn part(&mut self, part: Part) -> Result<String, Fault> {
        Ok(match part {
            Part::Text(text) => text,
            Part::ServiceField(action) | Part::Field(action) => {
                self.expander.expand(&action)?.unwrap_or_default()
            }
            Part::Secret(target) => self.secret(&target)?,
            Part::TrimmedSecret(target) => self.trimmed_secret(&target)?,
            Part::NodeLabel(key) => {
                let labels = &self.node.spec().annotations().labels;
                labels.get(&key).cloned().unwrap_or_default()
            }
            Part::NodeAddr => self.node.status().addr.clone(),
        })
    }

    /// Returns a secret without its surrounding white space.
    ///
    /// The dropped bytes count towards the size limit, which also bounds the dispatcher's work.
    /// Otherwise a spec could have it scan a large secret of spaces thousands of times per task.
    fn trimmed_secret(&mut self, target: &str) -> Result<String, Fault> {
        let data = self.secret(target)?;
        let trimmed = data.trim();
        self.filled_bytes += data.len() - trimmed.len();
        if self.filled_bytes > FILLED_BYTES_MAX {
            return Err(Fault::TooLarge);
        }
        Ok(trimmed.to_owned())
    }

    fn secret(&self, target: &str) -> Result<String, Fault> {
        let Some(reference) = mounted(self.container, target) else {
            return Err(Fault::NotMounted(format!("{target:.100}")));
        };
        let name = reference.secret_name.clone();
        let stored = self.source.get::<Secret>(&reference.secret_id)?;
        let Some(secret) = stored.filter(|secret| !secret.internal) else {
            return Err(Fault::Gone(name));
        };
        let spec = secret.spec();
        if spec.driver.is_some() || spec.templating.is_some() {
            return Err(Fault::Computed(name));
        }
        match std::str::from_utf8(&spec.data) {
            Ok(text) if !text.contains('\0') => Ok(text.to_owned()),
            _ => Err(Fault::Binary(name)),
        }
    }
}
