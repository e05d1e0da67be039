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
//! the templates for which it cannot. [`lookups`] are our addition to the language.

mod eval;
mod lex;
pub(crate) mod lookups;
mod parse;
pub(crate) mod plain;

use std::fmt::Display;

use super::types::ContainerSpec;

pub(crate) use eval::{Context, Expander};
pub use lex::TemplateError;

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
