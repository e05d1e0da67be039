//! A command interpreter that drives the allocator and prints the allocations that changed.
//!
//! ```text
//! cluster SUBNET_SIZE POOL...
//! network ID [ingress] [driver=] [ipam=] [vxlan=] [subnet= [range=] [gateway=] [reserved=]]...
//! service ID [dnsrr] [net= [alias=]]... [legacy] [port=PUBLISHED/TARGET[/udp][/host]]...
//! task SERVICE.SLOT | task ID [net= [ip=]]...
//! node ID | assign TASK NODE | state TASK STATE | stop TASK
//! rm KIND ID
//! restart | advance SECONDS | usage NETWORK
//! ```
//!
//! `legacy` moves the preceding networks from the task template to the service spec. `restart`
//! replaces the allocator, as a leader change does. `stop` only sets the desired state.
//!
//! In goldenscript files, the allocator runs at the end of each block.

use std::collections::{BTreeMap, HashSet};
use std::error::Error;
use std::time::Duration;

use tokio::runtime::Runtime;

use crate::api::network::{self, VXLAN_IDS_OPTION};
use crate::api::types::*;
use crate::services::controllers::allocator::ledger::{Claim, claims};
use crate::services::controllers::allocator::state::State;
use crate::services::controllers::allocator::{AllocatorLoop, Pass};
use crate::services::leader::reconcile::{Now, Reconciler};
use crate::storage::testutil::TestStore;
use crate::storage::{AnyObject, By, StoreObject, Subscription};

/// A command's arguments as keys and values. A bare word is a key with an empty value.
type Args<'a> = [(&'a str, &'a str)];

pub(crate) struct Harness {
    pub store: TestStore,
    pub allocator: AllocatorLoop,
    pub now: Now,
    events: Subscription,
    runtime: Runtime,
    /// The last printed allocation of each object.
    printed: BTreeMap<String, String>,
}

impl goldenscript::Runner for Harness {
    type Command = goldenscript::Command;

    fn run(
        &mut self,
        command: &goldenscript::Command,
        _: &goldenscript::Context,
    ) -> Result<String, Box<dyn Error>> {
        let args = command.args.iter().map(|arg| match arg {
            goldenscript::Argument::KeyValue(key, value) => (key.as_str(), value.as_str()),
            goldenscript::Argument::Positional(word) => (word.as_str(), ""),
            _ => panic!("unknown kind of argument: {arg}"),
        });
        let args = Vec::from_iter(args);

        // Random commands may name an object that is gone. In a stored script, that is a mistake.
        let exists = match (command.name.as_str(), &args[..]) {
            ("assign" | "state" | "stop", [(id, _), ..]) | ("rm", [("task", _), (id, _)]) => {
                self.get::<Task>(id).is_some()
            }
            ("usage", [(id, _)]) | ("rm", [("network", _), (id, _)]) => {
                self.get::<Network>(id).is_some()
            }
            ("rm", [("service", _), (id, _)]) => self.get::<Service>(id).is_some(),
            ("rm", [("node", _), (id, _)]) => self.get::<Node>(id).is_some(),
            _ => true,
        };
        if !exists {
            return Err("no such object".into());
        }
        Ok(self.command(&command.name, &args))
    }

    fn end_block(&mut self, _: &goldenscript::Block) -> Result<String, Box<dyn Error>> {
        Ok(self.run_until_idle())
    }
}

impl Harness {
    pub(crate) fn new() -> Harness {
        let (store, allocator) = (TestStore::new(), AllocatorLoop::default());
        Harness {
            events: store.watch(&allocator.interests()),
            store,
            allocator,
            now: Now::system(),
            runtime: tokio::runtime::Builder::new_current_thread()
                .build()
                .unwrap(),
            printed: BTreeMap::new(),
        }
    }

    /// Executes semicolon-separated commands, runs the allocator and returns what changed.
    pub(crate) fn run(&mut self, commands: &str) -> String {
        self.execute(commands);
        self.run_until_idle()
    }

    /// Executes semicolon-separated commands without running the allocator.
    pub(crate) fn execute(&mut self, commands: &str) -> String {
        let outputs = commands.split(';').map(|command| {
            let words = command.split_whitespace();
            let args: Vec<_> = words
                .map(|word| word.split_once('=').unwrap_or((word, "")))
                .collect();
            self.command(args[0].0, &args[1..])
        });
        outputs.collect()
    }

    /// Reloads the allocator from the store without replacing it, and discards the pending events.
    pub(crate) fn reload(&mut self) {
        self.events = self.store.watch(&self.allocator.interests());
        self.store
            .view(|view| self.allocator.load(view, self.now))
            .unwrap();
    }

    /// Delivers the pending events to the allocator and plans a pass, if one is due.
    pub(crate) fn plan(&mut self) -> Option<Pass> {
        self.observe();
        self.allocator
            .next_due()
            .filter(|due| *due <= self.now.instant)?;
        self.allocator.plan(self.now)
    }

    pub(crate) fn perform(&mut self, pass: Pass) {
        let result = self
            .runtime
            .block_on(AllocatorLoop::perform(self.store.store(), pass));
        self.observe();
        self.allocator.settle(result.unwrap(), self.now);
    }

    /// Runs the allocator until it is idle, checks its invariants and returns what changed.
    pub(crate) fn run_until_idle(&mut self) -> String {
        let is_idle = (0..100).any(|_| {
            if let Some(pass) = self.plan() {
                self.perform(pass);
            }
            let due = self.allocator.work_due;
            self.now.instant = due.unwrap_or(self.now.instant).max(self.now.instant);
            due.is_none()
        });
        assert!(is_idle, "the allocator does not converge");

        // The allocator's memory must equal what a new leader would load.
        let rebuilt = self
            .store
            .view(|view| State::load(view, self.now.instant))
            .unwrap();
        assert_eq!(self.allocator.state.lock().ledger(), rebuilt.ledger());

        let tables = [
            self.all::<Network>(),
            self.all::<Service>(),
            self.all::<Task>(),
            self.all::<Node>(),
        ];

        let mut previous = std::mem::take(&mut self.printed);
        let (mut output, mut taken) = (String::new(), HashSet::new());
        for object in tables.iter().flatten() {
            for resource in exclusive_resources(object) {
                assert!(
                    taken.insert(resource.clone()),
                    "{resource} is allocated twice"
                );
            }
            let name = format!("{} {}", object.table().name(), object.id());
            let text = self.describe(object).join(" ");
            if previous.remove(&name).unwrap_or_default() != text {
                output += &format!("{name}: {}\n", if text.is_empty() { "none" } else { &text });
            }
            self.printed.insert(name, text);
        }
        output.extend(previous.into_keys().map(|name| name + ": deleted\n"));
        output
    }

    pub(crate) fn get<T: StoreObject>(&self, id: &str) -> Option<T> {
        self.store
            .view(|view| view.get::<T>(id))
            .unwrap()
            .as_deref()
            .cloned()
    }

    pub(crate) fn put<T: StoreObject>(&self, object: T) {
        let write = self.store.update(|tx| match tx.get::<T>(object.id())? {
            Some(_) => tx.overwrite(object),
            None => tx.create(object),
        });
        self.runtime.block_on(write).unwrap();
    }

    fn edit<T: StoreObject>(&self, id: &str, edit: impl FnOnce(&mut T)) {
        if let Some(mut object) = self.get(id) {
            edit(&mut object);
            self.put(object);
        }
    }

    fn delete<T: StoreObject>(&self, id: &str) {
        if self.get::<T>(id).is_some() {
            self.runtime
                .block_on(self.store.update(|tx| tx.delete::<T>(id)))
                .unwrap();
        }
    }

    fn all<T: StoreObject>(&self) -> Vec<AnyObject> {
        let objects = self.store.view(|view| view.find::<T>(By::All)).unwrap();
        objects.into_iter().map(T::into_any).collect()
    }

    fn observe(&mut self) {
        while let Some(batch) = self.events.try_recv().unwrap() {
            self.allocator.observe(&batch, self.now);
        }
    }

    fn command(&mut self, name: &str, args: &Args) -> String {
        let words: Vec<&str> = args.iter().map(|arg| arg.0).collect();
        match (name, &words[..]) {
            ("cluster", [size, pools @ ..]) => self.put(Cluster {
                id: "cluster".into(),
                subnet_size: size.parse().unwrap(),
                default_address_pool: pools.iter().map(ToString::to_string).collect(),
                ..Cluster::default()
            }),
            ("network", &[id, ..]) => self.put(Network {
                id: id.into(),
                spec: Some(network_spec(id, &args[1..])),
                ..self.get(id).unwrap_or_default()
            }),
            ("service", &[id, ..]) => self.put(Service {
                id: id.into(),
                spec: Some(service_spec(id, &args[1..])),
                ..self.get(id).unwrap_or_default()
            }),
            ("node", &[id]) => self.put(Node {
                id: id.into(),
                ..self.get(id).unwrap_or_default()
            }),
            ("task", &[id, ..]) => {
                let (service_id, _) = id.split_once('.').unwrap_or_default();
                let spec = self
                    .get::<Service>(service_id)
                    .and_then(|service| service.spec);
                self.put(Task {
                    id: id.into(),
                    service_id: service_id.into(),
                    spec: spec.unwrap_or_else(|| service_spec(id, &args[1..])).task,
                    desired_state: TaskState::Running as i32,
                    ..Task::default()
                });
            }
            ("assign", &[id, node]) => self.edit(id, |task: &mut Task| {
                let is_runnable = task.desired_state() == TaskState::Running;
                let status = task.status.get_or_insert_default();
                if is_runnable && status.state() == TaskState::Pending {
                    status.set_state(TaskState::Assigned);
                    task.node_id = node.into();
                }
            }),
            ("state", [id, state]) => self.edit(id, |task: &mut Task| {
                task.status
                    .get_or_insert_default()
                    .set_state(TaskState::from_str_name(state).unwrap());
            }),
            ("stop", [id]) => {
                self.edit(id, |t: &mut Task| t.set_desired_state(TaskState::Shutdown))
            }
            ("rm", ["network", id]) => self.delete::<Network>(id),
            ("rm", ["service", id]) => self.delete::<Service>(id),
            ("rm", ["task", id]) => self.delete::<Task>(id),
            ("rm", ["node", id]) => self.delete::<Node>(id),
            ("advance", [secs]) => self.now.instant += Duration::from_secs(secs.parse().unwrap()),
            ("restart", []) => {
                self.allocator = AllocatorLoop::default();
                self.reload();
            }
            ("usage", [id]) => {
                let subnets = self
                    .allocator
                    .state
                    .lock()
                    .network_status(id)
                    .subnets
                    .into_iter();
                let lines = subnets
                    .map(|s| format!("{} in_use={} available={}", s.subnet, s.in_use, s.available));
                return lines.collect::<Vec<_>>().join("\n");
            }
            _ => panic!("invalid command {name} {args:?}"),
        }
        String::new()
    }

    fn describe(&self, object: &AnyObject) -> Vec<String> {
        let mut words = Vec::new();
        match object {
            AnyObject::Network(network) => {
                words.push(
                    self.allocator
                        .state
                        .lock()
                        .network_status(&network.id)
                        .error,
                );
                if let (Some(driver), Some(ipam)) = (&network.driver_state, &network.ipam) {
                    words.push(driver.name.clone());
                    words.extend(
                        ipam.configs
                            .iter()
                            .map(|c| format!("{} gateway={}", c.subnet, c.gateway)),
                    );
                    words.extend(
                        driver
                            .options
                            .get(VXLAN_IDS_OPTION)
                            .map(|ids| format!("vxlan={ids}")),
                    );
                }
            }
            AnyObject::Service(service) => {
                let endpoint = service.endpoint.clone().unwrap_or_default();
                words.extend(
                    endpoint
                        .virtual_ips
                        .iter()
                        .map(|vip| format!("{}={}", vip.network_id, vip.addr)),
                );
                words.extend(endpoint.ports.iter().map(describe_port));
            }
            AnyObject::Task(task) => {
                let status = task.status.clone().unwrap_or_default();
                words.extend([status.state().as_str_name().to_owned(), status.err]);
                words.extend(task.networks.iter().map(describe_attachment));
                words.extend(
                    task.endpoint
                        .iter()
                        .flat_map(|e| &e.ports)
                        .map(describe_port),
                );
            }
            AnyObject::Node(node) => words.extend(node.attachments.iter().map(describe_attachment)),
            _ => {}
        }
        words.retain(|word| !word.is_empty());
        words
    }
}

/// Returns the addresses and ports of `object` that no other object may hold.
fn exclusive_resources(object: &AnyObject) -> impl Iterator<Item = String> {
    claims(object).into_iter().filter_map(|claim| match claim {
        Claim::Address {
            network_id,
            address,
            ..
        } => Some(format!("{network_id} {address}")),
        Claim::Port { port, owner } => owner.map(|_| format!("{port:?}")),
        Claim::NodeAttachment { .. } | Claim::Share { .. } => None,
    })
}

fn describe_port(port: &PortConfig) -> String {
    let mode = if network::is_ingress_port(port) {
        ""
    } else {
        "/host"
    };
    format!(
        "{}:{}/{:?}{mode}",
        port.published_port,
        port.target_port,
        port.protocol()
    )
}

fn describe_attachment(attachment: &NetworkAttachment) -> String {
    let network = attachment.network.as_ref().unwrap();
    assert!(
        network::is_allocated(network),
        "would crash an Engine: {network:?}"
    );
    let values = [&attachment.addresses[..], &attachment.aliases[..]].concat();
    format!("{}={}", network.id, values.join(","))
}

fn annotations(name: &str) -> Option<Annotations> {
    Some(Annotations {
        name: name.into(),
        ..Annotations::default()
    })
}

fn network_spec(name: &str, args: &Args) -> NetworkSpec {
    let (mut driver, mut ipam, mut ingress) = (Driver::default(), IpamOptions::default(), false);
    for &(key, value) in args {
        let value = value.to_owned();
        match (key, ipam.configs.last_mut()) {
            ("ingress", _) => ingress = true,
            ("driver", _) => driver.name = value,
            ("vxlan", _) => driver.options = [(VXLAN_IDS_OPTION.into(), value)].into(),
            ("ipam", _) => ipam.driver.get_or_insert_default().name = value,
            ("subnet", _) => ipam.configs.push(IpamConfig {
                subnet: value,
                ..IpamConfig::default()
            }),
            ("range", Some(config)) => config.range = value,
            ("gateway", Some(config)) => config.gateway = value,
            ("reserved", Some(config)) => config.reserved = [("host".into(), value)].into(),
            _ => panic!("invalid argument {key}"),
        }
    }
    NetworkSpec {
        annotations: annotations(name),
        driver_config: Some(driver),
        ipam: Some(ipam),
        ingress,
        ..NetworkSpec::default()
    }
}

fn service_spec(name: &str, args: &Args) -> ServiceSpec {
    let mut spec = ServiceSpec {
        annotations: annotations(name),
        ..ServiceSpec::default()
    };
    let mut networks: Vec<NetworkAttachmentConfig> = Vec::new();

    for &(key, value) in args {
        match (key, networks.last_mut()) {
            ("net", _) => networks.push(NetworkAttachmentConfig {
                target: value.into(),
                ..Default::default()
            }),
            ("alias", Some(network)) => network.aliases.push(value.into()),
            ("ip", Some(network)) => network.addresses.push(value.into()),
            ("legacy", _) => spec.networks = std::mem::take(&mut networks),
            ("dnsrr", _) => spec
                .endpoint
                .get_or_insert_default()
                .set_mode(endpoint_spec::ResolutionMode::Dnsrr),
            ("port", _) => {
                let parts: Vec<&str> = value.split('/').collect();
                spec.endpoint
                    .get_or_insert_default()
                    .ports
                    .push(PortConfig {
                        name: String::new(),
                        published_port: parts[0].parse().unwrap(),
                        target_port: parts[1].parse().unwrap(),
                        // UDP and host mode are both 1 in their enums.
                        protocol: parts.contains(&"udp").into(),
                        publish_mode: parts.contains(&"host").into(),
                    });
            }
            _ => panic!("invalid argument {key}"),
        }
    }

    spec.task.get_or_insert_default().networks = networks;
    spec
}
