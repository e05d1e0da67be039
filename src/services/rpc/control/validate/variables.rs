//! The refusal of secrets and node labels in [`variables`] that the dispatcher could not fill in.

use std::sync::Arc;

use crate::api::template::plain::{self, Reference};
use crate::api::types::task_spec::Runtime;
use crate::api::types::{Secret, Service, ServiceSpec};
use crate::services::model::variables::{self, FillError};
use crate::services::rpc::control::error::{ControlError, ControlResult};
use crate::storage::{By, Tx};

/// Applies [`check_places`], unless the `stored` spec fails it too. Docker and earlier versions
/// took such text literally, and it must stay possible to scale, redeploy and roll back their
/// services.
pub(crate) fn check_new_places(
    spec: &ServiceSpec,
    stored: Option<&ServiceSpec>,
) -> ControlResult<()> {
    if stored.is_some_and(|stored| check_places(stored).is_err()) {
        return Ok(());
    }
    check_places(spec)
}

/// Refuses a lookup anywhere but in the value of a variable.
///
/// Nothing expands a command or a label, so `--password '{{secret "db"}}'` would silently make that
/// text the password. But such fields may hold templates for other programs, and consul-template has
/// a function `secret` too. There, only the lookup of a secret that the service mounts is refused.
///
/// These fields need not be valid templates, so they get the [`plain`] scan. `lookups::occur_in`
/// finds nothing in a text that it cannot lex, and does not tell which secret an action names.
fn check_places(spec: &ServiceSpec) -> ControlResult<()> {
    let container = spec.task().container();
    let is_lookup = |reference: Reference<'_>| match reference {
        Reference::Secret(target) => variables::mounted(container, target).is_some(),
        other => other == Reference::NodeLookup,
    };
    let has_lookup = |text: &str| plain::references(text).flatten().any(is_lookup);

    for entry in &container.env {
        let name = entry.split('=').next().unwrap_or_default();
        if has_lookup(name) {
            return Err(misplaced(&format_args!("the name of variable {name:.100}")));
        }
    }

    for (field, texts) in [
        ("the command", container.command.as_slice()),
        ("the arguments", container.args.as_slice()),
        ("the health check", container.healthcheck().test.as_slice()),
        ("the extra hosts", container.hosts.as_slice()),
        ("the user", std::slice::from_ref(&container.user)),
        ("the directory", std::slice::from_ref(&container.dir)),
    ] {
        if texts.iter().any(|text| has_lookup(text)) {
            return Err(misplaced(&field));
        }
    }

    for (kind, entries) in [
        ("label", &spec.annotations().labels),
        ("container label", &container.labels),
        ("log option", &spec.task().log_driver().options),
    ] {
        if let Some((key, _)) = entries.iter().find(|(_, value)| has_lookup(value)) {
            return Err(misplaced(&format_args!("{kind} {key:.100}")));
        }
    }
    Ok(())
}

/// Returns the error for a lookup in `field`.
pub(super) fn misplaced(field: &dyn std::fmt::Display) -> ControlError {
    ControlError::invalid(format!(
        "ContainerSpec: invalid template in {field}: secrets, .Node.Labels and .Node.Addr work only \
         in the value of an environment variable"
    ))
}

/// Checks that a spec's variables can be filled in. Returns the bytes that this adds to a task.
pub(crate) fn check_values(tx: &Tx, spec: &ServiceSpec) -> ControlResult<usize> {
    variables::check(tx, spec).map_err(|error| refusal("ContainerSpec", error))
}

/// Checks that the services which use one of the `old` versions of a secret could switch to `new`.
/// Otherwise a deploy would store the new version, and only then fail at the service.
pub(crate) fn check_rotation(tx: &Tx, old: &[Arc<Secret>], new: &Secret) -> ControlResult<()> {
    let name = &new.spec().annotations().name;
    let selectors = old.iter().map(|old| By::ReferencedSecret(old.id.clone()));
    for service in tx.find::<Service>(By::Or(selectors.collect()))? {
        if !variables::has_lookups(service.spec().task()) {
            continue;
        }

        let mut spec = service.spec().clone();
        if let Some(Runtime::Container(container)) = &mut spec.task.get_or_insert_default().runtime
        {
            for reference in &mut container.secrets {
                if reference.secret_name == *name {
                    reference.secret_id.clone_from(&new.id);
                }
            }
        }

        if let Err(error) = variables::check(tx, &spec) {
            let user = &spec.annotations().name;
            let operation = format!("cannot change secret {name}, which service {user} uses");
            return Err(refusal(&operation, error));
        }
    }
    Ok(())
}

fn refusal(context: &str, error: FillError) -> ControlError {
    match error {
        FillError::Store(error) => error.into(),
        error => ControlError::invalid(format!("{context}: {error}")),
    }
}
