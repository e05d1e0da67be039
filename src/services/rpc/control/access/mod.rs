//! Authorization of the writes of a client that is limited to some stacks; see
//! `docs/access.md`.
//!
//! A write passes two checks. [`cost`] bounds the spec of the request, before any other work and
//! outside the writer lock. [`changes`] then judges what the transaction has changed, so it does not
//! matter which request caused that, or how it named the objects. [`share`] paces the writes.

mod changes;
mod cost;
mod fields;
mod index;
mod names;
mod settings;
mod share;
#[cfg(test)]
mod tests;
mod totals;

pub(super) use changes::authorize;
pub(super) use cost::Spec;
pub(super) use index::SharedIndex;
pub(super) use names::record_volumes_with_options;
pub(super) use share::Shares;

use super::error::{ControlError, ControlResult};
use crate::api::admin::Scope;
use crate::api::naming::STACK_LABEL;
use crate::api::types::Annotations;

impl Scope {
    /// Returns the name of the role.
    pub(crate) fn role(&self) -> &'static str {
        if self.stacks.is_empty() {
            "view"
        } else {
            "deploy"
        }
    }

    /// Returns whether an object has the label of one of the stacks.
    pub(crate) fn owns(&self, object: &Annotations) -> bool {
        let stack = object.labels.get(STACK_LABEL);
        stack.is_some_and(|stack| self.stacks.contains(stack))
    }

    /// Fails with `PermissionDenied` unless an object has the label of one of the stacks.
    pub(crate) fn check_owner(&self, kind: &str, object: &Annotations) -> ControlResult<()> {
        if self.owns(object) {
            return Ok(());
        }
        let name = &object.name;
        let stacks = self.stacks.join(" or ");
        Err(self.deny(format!(
            "{kind} {name}: its label {STACK_LABEL} is not {stacks}"
        )))
    }

    /// Fails with `PermissionDenied` if a field or template of `spec` exceeds its bound.
    pub(crate) fn check_bounds(&self, spec: &impl Spec) -> ControlResult<()> {
        cost::check(spec).map_err(|excess| self.deny(excess))
    }

    fn deny(&self, what: String) -> ControlError {
        ControlError::PermissionDenied(format!("role {} may not use {what}", self.role()))
    }
}
