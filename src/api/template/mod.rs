//! Templates in container specs, such as `{{.Service.Name}}-{{.Task.Slot}}`.
//!
//! The language is Go's `text/template` plus a `join` function. A missing map key is an error.
//! Managers validate a spec by expanding it with placeholders; Engines expand it for each task.
//! [`Expander`] expands a string and [`map_fields`] rewrites a container spec's templated fields.
//!
//! Templates are untrusted input, and an Engine evaluates them without limits. So all control flow
//! is followed here, with limits on nesting depth, output size and total work. Of some values, such
//! as the result of `printf`, only an upper bound on the size is computed. Expansion then returns
//! `Ok(None)`, and a manager accepts the template.
//!
//! The cost for a real task can still differ from that for the placeholders. [`plain`] recognizes
//! the templates for which it cannot.

mod eval;
mod lex;
mod parse;
pub(crate) mod plain;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;

use super::types::ContainerSpec;

/// Maximum nesting depth of blocks and parentheses.
const NESTING_MAX: usize = 64;

/// Maximum number of variables in scope. Lookup is linear.
const VARIABLES_MAX: usize = 256;

/// Work budget per expander, in bytes: each byte produced costs one, and each evaluation step costs
/// [`STEP_WORK`]. Far more than any real spec needs, yet well under a second of CPU time.
const WORK_MAX: usize = 32 * 1_048_576;

/// Fixed cost of evaluating a syntax tree node or argument.
const STEP_WORK: usize = 64;

/// Maximum size of one expansion. A larger spec field would not fit in a raft log entry.
const EXPANDED_BYTES_MAX: usize = 1_048_576;

/// A template syntax or evaluation error.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("template: {0}")]
pub struct TemplateError(pub(crate) String);

/// The values available to a template.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Context {
    pub service_id: String,
    pub service_name: String,
    pub service_labels: BTreeMap<String, String>,
    pub node_id: String,
    pub node_hostname: String,
    pub node_os: String,
    pub node_architecture: String,
    pub task_id: String,
    /// Name of the task (see [`super::naming::task_name`]).
    pub task_name: String,
    /// Slot as a decimal number, or the node's ID for a task without a slot.
    pub task_slot: String,
}

impl Context {
    /// Creates a context for validation: the service's name and labels, and placeholders otherwise.
    pub(crate) fn placeholder(
        service_name: impl Into<String>,
        service_labels: BTreeMap<String, String>,
    ) -> Context {
        Context {
            service_id: "serviceid".into(),
            service_name: service_name.into(),
            service_labels,
            node_id: "nodeid".into(),
            node_hostname: "nodeHostname".into(),
            node_os: "os".into(),
            node_architecture: "architecture".into(),
            task_id: String::new(),
            task_name: "taskname".into(),
            task_slot: "1".into(),
        }
    }
}

/// A template expander with a fixed context and work budget.
pub(crate) struct Expander<'a> {
    context: &'a Context,
    /// The context's service labels, shared so that evaluation does not copy them.
    labels: Arc<BTreeMap<String, String>>,
    /// The size of `labels` when printed.
    label_bytes: usize,
    /// The unspent part of [`WORK_MAX`].
    work_left: usize,
}

impl<'a> Expander<'a> {
    pub(crate) fn new(context: &'a Context) -> Expander<'a> {
        let labels = context.service_labels.iter();
        Expander {
            context,
            label_bytes: labels.map(|(key, value)| key.len() + value.len() + 2).sum(),
            labels: Arc::new(context.service_labels.clone()),
            work_left: WORK_MAX,
        }
    }

    /// Expands a template. Returns `None` if it is within the limits, but its output is unknown.
    pub(crate) fn expand(&mut self, text: &str) -> Result<Option<String>, TemplateError> {
        if !text.contains(lex::LEFT_DELIMITER) {
            return Ok(Some(text.to_owned()));
        }
        let template = parse::parse(text, &[])?;
        eval::run(&template, self, None)
    }
}

/// Expands a `--format` template for a JSON document, with the Docker CLI's functions `json`,
/// `join`, `lower` and `upper`. A missing key is false and prints as `<no value>`.
pub fn render(text: &str, document: &serde_json::Value) -> Result<String, TemplateError> {
    let template = parse::parse(text, &["json", "lower", "upper"])?;
    let context = Context::default();
    eval::run(&template, &mut Expander::new(&context), Some(document))?
        .ok_or_else(|| TemplateError("unsupported construct; use the docker CLI".into()))
}

/// Replaces each templated field of a container spec with the result of `f`: environment values,
/// the hostname, mount sources and targets, and volume label and driver option values. Map keys and
/// environment variable names are not templated. `f` receives a description of the field, for error
/// messages, and the field's text.
pub(crate) fn map_fields<E>(
    spec: &mut ContainerSpec,
    mut f: impl FnMut(&dyn Display, &str) -> Result<String, E>,
) -> Result<(), E> {
    for entry in &mut spec.env {
        if let Some((name, value)) = entry.split_once('=') {
            let value = f(&format_args!("environment variable {name}"), value)?;
            *entry = format!("{name}={value}");
        }
    }
    for mount in &mut spec.mounts {
        mount.source = f(&"a mount source", &mount.source)?;
        mount.target = f(&"a mount target", &mount.target)?;
        if let Some(options) = &mut mount.volume_options {
            for value in options.labels.values_mut() {
                *value = f(&"a volume label", value)?;
            }
            let driver = options.driver_config.iter_mut();
            for value in driver.flat_map(|driver| driver.options.values_mut()) {
                *value = f(&"a volume option", value)?;
            }
        }
    }
    spec.hostname = f(&"the hostname", &spec.hostname)?;
    Ok(())
}

#[cfg(test)]
mod tests;
