//! Authorization of the changes in a transaction, for a client that is limited to some stacks.
//!
//! An object belongs to the stack in its label. Names, volumes and ports have no label: a new name
//! must begin with `STACK_`, and none of the three may be taken from the service of another stack.

use std::collections::{BTreeMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;

use super::index::{self, Index};
use super::names::{self, Namespace, Pattern, stack_of};
use super::totals::{self, Tasks, Total};
use super::{fields, settings};
use crate::api::admin::Scope;
use crate::api::naming::{STACK_LABEL, lower};
use crate::api::types::*;
use crate::api::versions::is_hidden;
use crate::api::{network, pair};
use crate::raft::MemberView;
use crate::services::model::registries::{all_logins, login_registry};
use crate::services::rpc::control::error::{ControlError, ControlResult};
use crate::storage::{Action, AnyObject, By, Change, Table, Tx, records};

/// The beginning of the labels that Engines interpret.
const SYSTEM_LABELS: &str = "com.docker.swarm.";
/// The default ports of the Docker API, the managers, overlay traffic and gossip.
const DEFAULT_CLUSTER_PORTS: [u32; 6] = [2375, 2376, 2377, 2378, 4789, 7946];
const SLOT_TEMPLATE: &str = "{{.Task.Slot}}";
/// Maximum number of services that mount one volume; see [`Total::VolumeMounts`].
const VOLUME_USERS_MAX: usize = 64;
/// Maximum size of a stack's tasks, with each service at its largest so far.
const PEAK_BYTES_MAX: usize = 16 << 20;

/// Fails with `PermissionDenied` unless `scope` allows all the changes that `tx` has made.
pub(crate) fn authorize(
    scope: &Scope,
    tx: &Tx,
    index: &mut Index,
    managers: &[MemberView],
) -> ControlResult<()> {
    index.apply_events().map_err(|_| index::busy())?;

    let changes = tx.changed();
    let authorizer = Authorizer {
        scope,
        tx,
        changes: &changes,
        index,
        managers,
    };

    for change in &changes {
        authorizer.check_change(change)?;
    }
    authorizer.check_totals()
}

struct Authorizer<'a> {
    scope: &'a Scope,
    tx: &'a Tx,
    changes: &'a [Arc<Change>],
    /// The state before the changes.
    index: &'a Index,
    managers: &'a [MemberView],
}

impl Authorizer<'_> {
    /// Checks that a client which is limited to some stacks may make one change to the store.
    fn check_change(&self, change: &Change) -> ControlResult<()> {
        let object = &change.object;
        let table = object.table();
        let kind = table.name();
        let name = object.name().unwrap_or_default();
        if !matches!(
            table,
            Table::Service | Table::Network | Table::Secret | Table::Config
        ) {
            // The manager writes its own records about those objects in the same transaction.
            if records::is_internal(object) {
                return Ok(());
            }
            return Err(self.scope.deny(format!("{kind} {name}")));
        }

        // The object must belong to the client's stacks both before and after the change.
        for version in change.versions() {
            let annotations = version.annotations().ok_or(ControlError::Incomplete)?;
            self.scope.check_owner(kind, annotations)?;
        }

        // For any form of removal, ownership is enough.
        if change.action == Action::Remove
            || change.get::<Network>().is_some_and(|n| n.pending_delete)
            || is_hidden_version(object)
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

        // Finally, the spec may use only the settings that are allowed for its kind.
        let checked = match object {
            AnyObject::Service(service) => return self.check_service(service, change.old()),
            AnyObject::Network(network) => settings::check_network(network.spec()),
            AnyObject::Secret(secret) => fields::check_listed(secret.spec()),
            AnyObject::Config(config) => fields::check_listed(config.spec()),
            _ => Err(kind.to_owned()),
        };
        checked.map_err(|setting| self.scope.deny(setting))
    }

    fn check_service(&self, service: &Service, old: Option<&Arc<Service>>) -> ControlResult<()> {
        let spec = service.spec();
        let container = spec.task().container();
        settings::check_service(spec).map_err(|setting| self.scope.deny(setting))?;
        // Check the previous spec too, because an automatic rollback restores it without a request.
        settings::check_service(service.previous_spec()).map_err(|setting| {
            let remedy = "remove the service and deploy it again";
            self.scope
                .deny(format!("a service with {setting}; {remedy}"))
        })?;
        self.check_labels(&container.labels)?;

        // A task can read whatever it mounts, so its secrets and configs must belong to the
        // client's stacks.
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
        let old = old.cloned().unwrap_or_default();
        let shared_networks = self.check_networks(spec)?;
        self.check_dns_names(spec, &old, &shared_networks)?;
        self.check_volumes(spec, &old)?;
        self.check_ports(spec, &old)?;
        self.check_peak(service)?;
        self.check_stopping_tasks(spec)
    }

    /// Limits the growth of a service, counting the stack's other services at their peak sizes.
    /// Stopped tasks are retained with their old specs, so shrinking a service frees no space.
    fn check_peak(&self, service: &Service) -> ControlResult<()> {
        let Some(stack) = stack_of(service.spec().annotations()) else {
            return Ok(());
        };

        let mut peaks = self.index.peak_bytes(stack);
        let before = peaks.remove(&service.id).unwrap_or_default();
        let bytes = Tasks::filled(self.tx, service.spec())?.bytes();
        let sum = bytes + peaks.values().sum::<usize>();

        if bytes > before && sum > PEAK_BYTES_MAX {
            return Err(self.scope.deny(format!(
                "{sum} bytes of task specs in stack {stack}, with each service at its largest so \
                 far: the limit is {PEAK_BYTES_MAX}; remove a service that has shrunk, and deploy \
                 it again"
            )));
        }
        Ok(())
    }

    /// Fails while the stack has more stopping tasks than it may run. A client can replace tasks far
    /// faster than nodes stop them, so they would accumulate without bound.
    fn check_stopping_tasks(&self, spec: &ServiceSpec) -> ControlResult<()> {
        let Some(stack) = stack_of(spec.annotations()) else {
            return Ok(());
        };
        if Tasks::of(spec).count == 0 {
            return Ok(());
        }

        for (total, amount) in self.index.stopping_tasks(self.tx, stack) {
            let (limit, unit) = total.limit();
            if amount > limit {
                return Err(ControlError::Throttled(format!(
                    "stack {stack} has {amount} {unit} that have not stopped yet: the limit is \
                     {limit}; if they are on a node that is down, start or remove that node"
                )));
            }
        }
        Ok(())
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
        let own = self
            .scope
            .stacks
            .iter()
            .filter(|stack| is_in_namespace(name, stack));
        let Some(own_len) = own.map(String::len).max() else {
            let prefixes = self.scope.stacks.join("_ or ");
            return Err(deny(&format!("it must begin with {prefixes}_")));
        };

        let is_plain = |c: char| c.is_ascii_alphanumeric() || "_.-".contains(c);
        if !name.replace(SLOT_TEMPLATE, "").chars().all(is_plain) {
            return Err(deny(
                "it may contain only [a-zA-Z0-9_.-], {{.Service.Name}} and {{.Task.Slot}}",
            ));
        }

        // The name belongs to the stack with the longest matching prefix.
        let pattern = Pattern::parse(&lower(&name.replace(SLOT_TEMPLATE, "*")));
        let is_closer = |stack: Option<&String>| {
            self.is_outside(stack) && stack.is_some_and(|stack| stack.len() >= own_len)
        };
        match self
            .index
            .find_user(&Namespace::Stacks, &pattern, is_closer)
        {
            Some((Some(stack), _)) => Err(deny(&format!("it belongs to stack {stack}"))),
            _ => Ok(()),
        }
    }

    /// Checks the networks of a service, and returns the IDs of those outside the stacks.
    fn check_networks<'s>(&self, spec: &'s ServiceSpec) -> ControlResult<HashSet<&'s String>> {
        let mut shared = HashSet::new();
        for attachment in network::attachments(spec) {
            let network = self
                .tx
                .get::<Network>(&attachment.target)?
                .unwrap_or_default();
            let annotations = network.spec().annotations();

            if network::driver(&network) == "host" {
                return Err(self.scope.deny("the host's network".into()));
            }
            if !self.scope.networks.contains(&annotations.name) {
                self.scope.check_owner("network", annotations)?;
            }
            if !self.scope.owns(annotations) {
                shared.insert(&attachment.target);
            }
        }
        Ok(shared)
    }

    /// Checks the names under which the service answers on the `shared` networks.
    fn check_dns_names(
        &self,
        spec: &ServiceSpec,
        old: &Service,
        shared: &HashSet<&String>,
    ) -> ControlResult<()> {
        let current: HashSet<_> = names::dns_names(old.spec()).collect();
        let previous: HashSet<_> = names::dns_names(old.previous_spec()).collect();

        for entry @ (network_id, template) in names::dns_names(spec) {
            if !shared.contains(network_id) {
                continue;
            }

            // An alias must lie in the stack's namespace, unless the service already has it or had
            // it in its previous spec.
            let name = with_service_name(template, spec);
            let is_granted = name == spec.annotations().name
                || current.contains(&entry)
                || previous.contains(&entry);
            // A template can change its value with the service's labels.
            if name.contains("{{") || !is_granted {
                self.check_name("shared network's alias or hostname", &name)?;
            }

            // A newly added name must not capture the traffic of another stack's service.
            if !current.contains(&entry) {
                let what = format!("the name {name} on a shared network");
                let pattern = names::dns_pattern(template, spec);
                self.check_unused(&what, &Namespace::Dns(network_id.clone()), &pattern)?;
            }
        }
        Ok(())
    }

    fn check_volumes(&self, spec: &ServiceSpec, old: &Service) -> ControlResult<()> {
        let name_of = |mount: &Mount| with_service_name(&mount.source, spec);
        let current: HashSet<String> = names::volumes(old.spec()).map(name_of).collect();
        for name in names::volumes(spec).map(name_of) {
            self.check_name("volume", &name)?;
            let pattern = Pattern::parse(&name.replace(SLOT_TEMPLATE, "*"));

            if !current.contains(&name) {
                self.check_unused(&format!("volume {name}"), &Namespace::Volumes, &pattern)?;
                if self.index.count_users(&Namespace::Volumes, &pattern) >= VOLUME_USERS_MAX {
                    return Err(self.scope.deny(format!(
                        "volume {name} in another service: the limit is {VOLUME_USERS_MAX} services"
                    )));
                }
            }

            let with_options =
                self.index
                    .find_user(&Namespace::VolumesWithOptions, &pattern, |_| true);
            if with_options.is_some() {
                return Err(self.scope.deny(format!(
                    "volume {name}: it has been mounted with driver options, which a node may still \
                     apply; choose another name"
                )));
            }
        }
        Ok(())
    }

    /// Checks the published ports. The routing mesh takes a port from the hosts' own servers.
    fn check_ports(&self, spec: &ServiceSpec, old: &Service) -> ControlResult<()> {
        let current: HashSet<_> = fixed_ports(old.spec()).collect();
        let previous: HashSet<_> = fixed_ports(old.previous_spec()).collect();
        let added: Vec<_> = fixed_ports(spec)
            .filter(|port| !current.contains(port))
            .collect();
        if added.is_empty() {
            return Ok(());
        }

        let cluster_ports = self.cluster_ports()?;
        for port @ (protocol, number) in added {
            let what = format!("port {number}");
            let is_open = matches!(number, 80 | 443 | 1024..) && !cluster_ports.contains(&number);
            if !is_open && !previous.contains(&port) {
                return Err(self
                    .scope
                    .deny(format!("{what}: it is reserved for the hosts")));
            }
            self.check_unused(
                &what,
                &Namespace::Ports(protocol),
                &Pattern::Exact(number.to_string()),
            )?;
        }
        Ok(())
    }

    /// Returns the ports on which the nodes of this cluster reach each other, and those of the
    /// registries that it is logged in to.
    fn cluster_ports(&self) -> ControlResult<Vec<u32>> {
        let mut ports = Vec::from(DEFAULT_CLUSTER_PORTS);
        for cluster in self.tx.find::<Cluster>(By::All)? {
            ports.push(cluster.vxlanudp_port);
        }
        for login in self.tx.find::<Secret>(all_logins())? {
            ports.extend(login_registry(&login).into_iter().flat_map(registry_ports));
        }

        for manager in self.managers {
            let advertised = manager.addr.rsplit_once(':');
            ports.extend(advertised.and_then(|(_, port)| port.parse::<u32>().ok()));
            // Behind a port forwarding, a manager listens on another port than it advertises.
            if let Some(node) = self.tx.get::<Node>(&manager.node_id)?
                && let Some(engine_id) = pair::engine_id(&node)
                && let Some(engine) = self.tx.get::<Node>(engine_id)?
            {
                ports.extend(pair::local_addr(&engine).map(|addr| u32::from(addr.port())));
            }
        }
        Ok(ports)
    }

    /// Fails if a service outside the scope has taken a name, or would after a rollback.
    fn check_unused(&self, what: &str, namespace: &Namespace, name: &Pattern) -> ControlResult<()> {
        let Some((_, id)) = self
            .index
            .find_user(namespace, name, |stack| self.is_outside(stack))
        else {
            return Ok(());
        };
        let service = self.tx.get::<Service>(id)?;
        let user = service
            .as_ref()
            .map_or(id, |service| &service.spec().annotations().name);
        Err(self.scope.deny(format!("{what}: service {user} uses it")))
    }

    fn is_outside(&self, stack: Option<&String>) -> bool {
        stack.is_none_or(|stack| !self.scope.stacks.contains(stack))
    }

    /// Fails if the changes make a stack exceed a quota. A stack that is already over its quota may
    /// still make changes that add nothing to it.
    fn check_totals(&self) -> ControlResult<()> {
        let mut growth: BTreeMap<(&String, Total), i128> = BTreeMap::new();
        for (sign, object) in self.changes.iter().flat_map(|change| index::signed(change)) {
            let Some(stack) = object.annotations().and_then(stack_of) else {
                continue;
            };
            for (total, amount) in totals::amounts(object) {
                *growth.entry((stack, total)).or_default() += sign as i128 * amount;
            }
        }

        for ((stack, total), added) in growth {
            let (limit, unit) = total.limit();
            let sum = self.index.total(stack, total) + added;
            if added > 0 && sum > limit as i128 {
                return Err(self.scope.deny(format!(
                    "{sum} {unit} in stack {stack}: the limit is {limit}"
                )));
            }
        }
        Ok(())
    }
}

/// Returns true for a removed secret or config that stays for a rollback. Clients cannot set its
/// label.
fn is_hidden_version(object: &AnyObject) -> bool {
    let labels = object.annotations().map(|annotations| &annotations.labels);
    matches!(object.table(), Table::Secret | Table::Config) && labels.is_some_and(is_hidden)
}

/// Returns the ports at which a service could pose as a registry. Any name may lead to a node, and
/// an Engine sends the login of an insecure registry to any server that has the port.
///
/// A domain without a port, such as `docker.io`, is taken to have a certificate. Otherwise one login
/// would keep every client from publishing a web server.
fn registry_ports(registry: &str) -> Vec<u32> {
    let port = registry
        .rsplit_once(':')
        .and_then(|(_, port)| port.parse().ok());
    let is_address = registry.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
    match port {
        Some(port) => vec![port],
        None if is_address || registry == "localhost" => vec![80, 443],
        None => Vec::new(),
    }
}

fn is_in_namespace(name: &str, stack: &str) -> bool {
    let rest = name.strip_prefix(stack);
    rest.is_some_and(|rest| rest.starts_with('_'))
}

fn with_service_name(template: &str, spec: &ServiceSpec) -> String {
    template.replace("{{.Service.Name}}", &spec.annotations().name)
}

/// Yields the protocol and number of each published port that a spec chooses itself.
fn fixed_ports(spec: &ServiceSpec) -> impl Iterator<Item = (i32, u32)> {
    spec.endpoint()
        .ports
        .iter()
        .filter(|port| port.published_port != 0)
        .map(|port| (port.protocol, port.published_port))
}
