//! Authorization of the writes of a client that is limited to some stacks; see `docs/access.md`.
//!
//! The changes of a transaction are judged after it has made them, so it does not matter which
//! request caused them, or how it named the objects. An object belongs to the stack in its label.
//! Names, volumes and ports have no label: a new name must begin with `STACK_`, and none of the
//! three may be taken from the service of another stack.

mod fields;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;

use super::error::{ControlError, ControlResult};
use crate::api::admin::Scope;
use crate::api::naming::{STACK_LABEL, lower};
use crate::api::network;
use crate::api::types::*;
use crate::services::records::is_reserved;
use crate::storage::{Action, AnyObject, By, Change, Table, Tx};

/// The beginning of the labels that Engines interpret.
const SYSTEM_LABELS: &str = "com.docker.swarm.";
/// The ports of the Docker API, the managers, overlay traffic and gossip.
const CLUSTER_PORTS: [u32; 6] = [2375, 2376, 2377, 2378, 4789, 7946];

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
        let (name, stacks) = (&object.name, self.stacks.join(" or "));
        Err(self.deny(format!(
            "{kind} {name}: its label {STACK_LABEL} is not {stacks}"
        )))
    }

    fn deny(&self, what: String) -> ControlError {
        ControlError::PermissionDenied(format!("role {} may not use {what}", self.role()))
    }
}

/// Fails with `PermissionDenied` unless `scope` allows all the changes that `tx` has made.
pub(super) fn authorize(scope: &Scope, tx: &Tx) -> ControlResult<()> {
    let changes = tx.changed();
    let mut others = tx.find::<Service>(By::All)?;
    others.retain(|service| !scope.owns(service.spec().annotations()));
    let authorizer = Authorizer {
        scope,
        tx,
        changes: &changes,
        others,
    };
    changes.iter().try_for_each(|c| authorizer.check_change(c))
}

struct Authorizer<'a> {
    scope: &'a Scope,
    tx: &'a Tx,
    changes: &'a [Arc<Change>],
    /// The services outside the scope.
    others: Vec<Arc<Service>>,
}

impl Authorizer<'_> {
    fn check_change(&self, change: &Change) -> ControlResult<()> {
        let (object, table) = (&change.object, change.object.table());
        let (kind, name) = (table.name(), object.name().unwrap_or_default());
        match table {
            Table::Service | Table::Network | Table::Secret | Table::Config => {}
            // The manager's own records about those objects.
            Table::Resource | Table::Extension if is_reserved(object.kind().unwrap_or(&*name)) => {
                return Ok(());
            }
            _ => return Err(self.scope.deny(format!("{kind} {name}"))),
        }
        for version in change.versions() {
            let annotations = version.annotations().ok_or(ControlError::Incomplete)?;
            self.scope.check_owner(kind, annotations)?;
        }
        if change.action == Action::Remove
            || change.get::<Network>().is_some_and(|n| n.pending_delete)
        {
            return Ok(());
        }
        // A new version of a secret or config inherits its name, whatever that is.
        let mut replaced = self.changes.iter().filter_map(|change| change.old.as_ref());
        if change.action == Action::Create
            && !replaced.any(|old| old.table() == table && old.name() == object.name())
        {
            self.check_name(&format!("{kind} name"), &name)?;
        }
        if let Some(annotations) = object.annotations() {
            self.check_labels(&annotations.labels)?;
        }
        let checked = match object {
            AnyObject::Service(service) => return self.check_service(service, change.old()),
            AnyObject::Network(network) => fields::check_network(network.spec()),
            AnyObject::Secret(secret) => fields::check(secret.spec()),
            AnyObject::Config(config) => fields::check(config.spec()),
            _ => Err(kind.to_owned()),
        };
        checked.map_err(|setting| self.scope.deny(setting))
    }

    fn check_service(&self, service: &Service, old: Option<&Arc<Service>>) -> ControlResult<()> {
        let (spec, container) = (service.spec(), service.spec().task().container());
        fields::check_service(spec).map_err(|setting| self.scope.deny(setting))?;
        // A failed update restores the previous spec without asking.
        fields::check_service(service.previous_spec()).map_err(|setting| {
            let remedy = "remove the service and deploy it again";
            self.scope
                .deny(format!("a service with {setting}; {remedy}"))
        })?;
        self.check_labels(&container.labels)?;
        for reference in &container.secrets {
            let secret = self.tx.get::<Secret>(&reference.secret_id)?;
            let secret = secret.unwrap_or_default();
            self.scope
                .check_owner("secret", secret.spec().annotations())?;
        }
        for reference in &container.configs {
            let config = self.tx.get::<Config>(&reference.config_id)?;
            let config = config.unwrap_or_default();
            self.scope
                .check_owner("config", config.spec().annotations())?;
        }
        for mount in &container.mounts {
            self.check_labels(&mount.volume_options().labels)?;
        }
        // The service keeps the ports and names that it has, even if only `admin` could add them.
        let stored: Vec<&ServiceSpec> = old.into_iter().flat_map(|old| specs(old)).collect();
        self.check_networks(spec, &stored)?;
        self.check_volumes(spec, stored.first().copied())?;
        self.check_ports(spec, &stored)
    }

    fn check_labels(&self, labels: &BTreeMap<String, String>) -> ControlResult<()> {
        for (key, value) in labels {
            let is_other_stack = key == STACK_LABEL && !self.scope.stacks.contains(value);
            if is_other_stack || key.starts_with(SYSTEM_LABELS) {
                return Err(self.scope.deny(format!("the label {key}={value}")));
            }
        }
        Ok(())
    }

    /// Checks that a name lies in the namespace of one of the stacks. `app_db_data` lies in that of
    /// `app` only as long as no stack is called `app_db`.
    fn check_name(&self, what: &str, name: &str) -> ControlResult<()> {
        let deny = |reason: &str| self.scope.deny(format!("the {what} {name}: {reason}"));
        let stacks = self.scope.stacks.iter();
        let own = stacks.filter(|stack| is_in_namespace(name, stack));
        let Some(own_len) = own.map(String::len).max() else {
            let prefixes = self.scope.stacks.join("_ or ");
            return Err(deny(&format!("it must begin with {prefixes}_")));
        };
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "_.-".contains(c);
        if !name.replace("{{.Task.Slot}}", "").chars().all(is_plain) {
            return Err(deny(
                "it may contain only [a-zA-Z0-9_.-], {{.Service.Name}} and {{.Task.Slot}}",
            ));
        }
        for other in &self.others {
            if let Some(stack) = other.spec().annotations().labels.get(STACK_LABEL)
                && stack.len() >= own_len
                && may_equal(&lower(name), &format!("{}_{{{{", lower(stack)))
            {
                return Err(deny(&format!("it belongs to stack {stack}")));
            }
        }
        Ok(())
    }

    /// Checks the networks, and the names under which the service answers on the shared ones.
    fn check_networks(&self, spec: &ServiceSpec, stored: &[&ServiceSpec]) -> ControlResult<()> {
        for attachment in network::attachments(spec) {
            let target = &attachment.target;
            let network = self.tx.get::<Network>(target)?.unwrap_or_default();
            let annotations = network.spec().annotations();
            if network::driver(&network) == "host" {
                return Err(self.scope.deny("the host's network".into()));
            }
            if !self.scope.networks.contains(&annotations.name) {
                self.scope.check_owner("network", annotations)?;
            }
            if self.scope.owns(annotations) {
                continue;
            }
            for name in dns_names(spec, target) {
                let has_name = |old: &&ServiceSpec| dns_names(old, target).contains(&name);
                if name.contains("{{") || !stored.iter().any(has_name) {
                    self.check_name("shared network's alias or hostname", &name)?;
                }
            }
        }
        Ok(())
    }

    fn check_volumes(&self, spec: &ServiceSpec, old: Option<&ServiceSpec>) -> ControlResult<()> {
        for name in volumes(spec) {
            self.check_name("volume", &name)?;
            let mounts = |spec: &ServiceSpec| volumes(spec).any(|other| may_equal(&name, &other));
            if !old.is_some_and(|old| volumes(old).any(|v| v == name)) {
                self.check_unused(&format!("volume {name}"), mounts)?;
            }
        }
        Ok(())
    }

    /// Checks the published ports. The routing mesh takes a port from the hosts' own servers.
    /// `stored` is the service's spec until now, followed by the previous one.
    fn check_ports(&self, spec: &ServiceSpec, stored: &[&ServiceSpec]) -> ControlResult<()> {
        for port in &spec.endpoint().ports {
            let number = port.published_port;
            let publishes = |spec: &ServiceSpec| {
                let mut ports = spec.endpoint().ports.iter();
                ports.any(|other| (other.protocol, other.published_port) == (port.protocol, number))
            };
            if number == 0 || stored.first().is_some_and(|old| publishes(old)) {
                continue;
            }
            let is_open = matches!(number, 80 | 443 | 1024..) && !CLUSTER_PORTS.contains(&number);
            if !is_open && !stored.iter().any(|old| publishes(old)) {
                let reason = "it is reserved for the hosts";
                return Err(self.scope.deny(format!("port {number}: {reason}")));
            }
            self.check_unused(&format!("port {number}"), publishes)?;
        }
        Ok(())
    }

    /// Fails if a service outside the scope `uses` something, or would after a rollback.
    fn check_unused(&self, what: &str, uses: impl Fn(&ServiceSpec) -> bool) -> ControlResult<()> {
        let mut others = self.others.iter();
        let Some(user) = others.find(|other| specs(other).any(&uses)) else {
            return Ok(());
        };
        let user = &user.spec().annotations().name;
        Err(self.scope.deny(format!("{what}: service {user} uses it")))
    }
}

fn specs(service: &Service) -> impl Iterator<Item = &ServiceSpec> {
    service.spec.iter().chain(&service.previous_spec)
}

fn is_in_namespace(name: &str, stack: &str) -> bool {
    let rest = name.strip_prefix(stack);
    rest.is_some_and(|rest| rest.starts_with('_'))
}

fn with_service_name(template: &str, spec: &ServiceSpec) -> String {
    template.replace("{{.Service.Name}}", &spec.annotations().name)
}

/// Returns the names of the volumes that a service mounts, which may be templates.
fn volumes(spec: &ServiceSpec) -> impl Iterator<Item = String> {
    let mounts = spec.task().container().mounts.iter();
    let named = mounts.filter(|m| m.r#type() == mount::Type::Volume && !m.source.is_empty());
    named.map(move |mount| with_service_name(&mount.source, spec))
}

/// Returns the names besides its own that an Engine resolves to a service on a network.
fn dns_names(spec: &ServiceSpec, network_id: &str) -> Vec<String> {
    let hostname = with_service_name(&spec.task().container().hostname, spec);
    let attachments = network::attachments(spec).filter(|a| a.target == network_id);
    let names = attachments.flat_map(|a| a.aliases.iter().chain([&hostname]));
    names.filter(|name| !name.is_empty()).cloned().collect()
}

/// Returns whether two names can be equal, if a template may expand to anything that begins with
/// the text before it. A name that begins with a template is taken to differ from all others.
fn may_equal(a: &str, b: &str) -> bool {
    let covers = |template: &str, name: &str| {
        let parts = template.split_once("{{");
        parts.is_some_and(|(start, _)| !start.is_empty() && name.starts_with(start))
    };
    a == b || covers(a, b) || covers(b, a)
}
