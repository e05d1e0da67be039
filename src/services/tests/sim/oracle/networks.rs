//! The rules of the allocator: everything has its addresses and ports, alone and only while needed.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;

use super::super::host::task_name;
use super::super::{Hosts, Rule, Trace, live_containers};
use super::backlog::{Backlog, PROMPTLY};
use super::facts::{COMMIT_TIME_MAX, Facts, has_ended, is_active, is_serving, is_wanted};
use super::order::are_dependencies_ready;
use crate::api::network::is_ingress_port;
use crate::api::release::is_owned;
use crate::api::types::node_spec::Availability;
use crate::api::types::port_config::PublishMode;
use crate::api::types::{
    EndpointSpec, NetworkAttachment, PortConfig, Service, Task, TaskSpec, TaskState,
};
use crate::services::controllers::allocator::Allocator;
use crate::services::model::facts::{Order, Succession};
use crate::services::model::filters::Requirements;
use crate::services::model::rollout::fallback::is_fallback;
use crate::services::testutil::is_held;

/// The addresses of a subnet that nothing can hold: the first, the last and the gateway.
const RESERVED_ADDRESSES: u64 = 3;

/// Returns the addresses by network ID.
pub(crate) fn addresses(attachments: &[NetworkAttachment]) -> BTreeMap<String, String> {
    each_address(attachments)
        .map(|(id, address)| (id.clone(), address.clone()))
        .collect()
}

fn each_address(attachments: &[NetworkAttachment]) -> impl Iterator<Item = (&String, &String)> {
    attachments.iter().flat_map(|it| {
        it.addresses
            .iter()
            .map(|address| (&it.network().id, address))
    })
}

fn holds_addresses(task: &Task) -> bool {
    is_active(task) || (is_wanted(task) && !has_ended(task))
}

/// Yields the network ID and the address of everything that holds one.
fn held_addresses(facts: &Facts) -> impl Iterator<Item = (&String, &String)> {
    let tasks = facts.tasks.values().filter(|task| holds_addresses(task));
    let vips = facts
        .services
        .values()
        .flat_map(|it| &it.endpoint().virtual_ips);
    vips.map(|vip| (&vip.network_id, &vip.addr))
        .chain(tasks.flat_map(|task| each_address(&task.networks)))
        .chain(
            facts
                .nodes
                .values()
                .flat_map(|node| each_address(&node.attachments)),
        )
}

fn ingress_ports(ports: &[PortConfig]) -> impl Iterator<Item = u32> {
    let ports = ports
        .iter()
        .filter(|it| it.publish_mode() == PublishMode::Ingress);
    ports.map(|port| port.published_port)
}

fn ingress_id(facts: &Facts) -> Option<&String> {
    facts
        .networks
        .values()
        .find(|it| it.spec().ingress)
        .map(|it| &it.id)
}

/// Returns the IDs of the networks in which a task or service needs an address.
fn needed_networks<'a>(
    task: &'a TaskSpec,
    endpoint: &EndpointSpec,
    facts: &'a Facts,
) -> BTreeSet<&'a String> {
    let ingress = ingress_ports(&endpoint.ports)
        .next()
        .and_then(|_| ingress_id(facts));
    task.networks
        .iter()
        .map(|it| &it.target)
        .chain(ingress)
        .collect()
}

/// Checks that no subnet, VXLAN ID, address or ingress port has two holders.
pub(super) fn judge_allocations(facts: &Facts, trace: &mut Trace) {
    let mut taken = BTreeSet::new();
    let mut take = |what: String| {
        if let Some(what) = taken.replace(what) {
            trace.violate(Rule::AllocatedOnce, what);
        }
    };

    for network in facts.networks.values() {
        for id in network.driver_state().options.values() {
            take(format!("VXLAN ID {id}"));
        }
        for config in &network.ipam().configs {
            take(format!("subnet {}", config.subnet));
            take(format!("{} in {}", config.gateway, network.id));
        }
    }

    for (network_id, address) in held_addresses(facts) {
        let address = address.split('/').next().unwrap_or_default();
        take(format!("{address} in {network_id}"));
    }

    for service in facts.services.values() {
        ingress_ports(&service.endpoint().ports).for_each(|port| take(format!("port {port}")));
        for port in ingress_ports(&service.spec().endpoint().ports).filter(|port| *port != 0) {
            take(format!("requested port {port}"));
        }
    }
}

/// Checks that a service keeps the virtual IPs and ports that it still needs: clients know them.
pub(super) fn judge_endpoint(old: &Service, new: &Service, trace: &mut Trace) {
    let (before, after) = (old.endpoint(), new.endpoint());
    let has_new_vip = before.virtual_ips.iter().any(|old| {
        after
            .virtual_ips
            .iter()
            .any(|new| new.network_id == old.network_id && new != old)
    });
    let has_new_port = after.spec().ports.iter().any(|asked| {
        let given = |ports: &[PortConfig]| {
            ports
                .iter()
                .find(|it| it.target_port == asked.target_port)
                .cloned()
        };
        before.spec().ports.contains(asked) && given(&before.ports) != given(&after.ports)
    });

    if has_new_vip || has_new_port || (old.endpoint.is_some() && new.endpoint.is_none()) {
        trace.violate(
            Rule::HasItsAddresses,
            format!("{before:?} became {after:?}"),
        );
    }
}

/// Checks that a task starts with its ports, and with a valid address in each of its networks.
pub(super) fn judge_start(task: &Task, facts: &Facts, trace: &mut Trace) {
    let addresses = addresses(&task.networks);
    let mut joined = BTreeSet::from_iter(addresses.keys());
    let mut needed = needed_networks(task.spec(), task.endpoint().spec(), facts);
    let mut has_ports = task.endpoint().ports.len() == task.endpoint().spec().ports.len();

    // A further update can take away the ports of a task that has the last good spec, and with them
    // its need for the ingress network.
    if is_fallback(task) && facts.revisions_of(task).len() > 1 {
        has_ports = true;
        joined.retain(|id| Some(*id) != ingress_id(facts));
        needed.retain(|id| Some(*id) != ingress_id(facts));
    }

    // A network that has been deleted meanwhile has no subnet to compare with.
    let is_usable = |(id, address): (&String, &String)| {
        let address: IpNet = address.parse().expect("an address with its prefix");
        let subnet = address.trunc().to_string();
        ![address.network(), address.broadcast()].contains(&address.addr())
            && facts
                .networks
                .get(id)
                .is_none_or(|it| it.ipam().configs[0].subnet == subnet)
    };

    if joined != needed || !addresses.iter().all(is_usable) || !has_ports {
        trace.violate(
            Rule::HasItsAddresses,
            format!("{} has {addresses:?}", task_name(task)),
        );
    }
}

/// Returns the virtual IPs at which a task's container answers, by network ID.
fn virtual_ips(task: &Task) -> BTreeMap<&String, &String> {
    let vips = task.endpoint().virtual_ips.iter();
    vips.filter(|vip| each_address(&task.networks).any(|(id, _)| *id == vip.network_id))
        .map(|vip| (&vip.network_id, &vip.addr))
        .collect()
}

fn has_port(ports: &[PortConfig], number: u32) -> bool {
    ports.iter().any(|it| it.published_port == number)
}

/// Checks that a new container has no address or automatic port of another service's container.
pub(super) fn judge_neighbors(task: &Task, facts: &Facts, hosts: &Hosts, trace: &mut Trace) {
    // A port that a client asks for by number is granted even while an old task has it, as on
    // Docker.
    let endpoints = |task: &Task| -> BTreeSet<String> {
        let addresses = each_address(&task.networks).chain(virtual_ips(task));
        let ports = ingress_ports(&task.endpoint().ports)
            .filter(|port| !has_port(&task.endpoint().spec().ports, *port));
        addresses
            .map(|(id, address)| format!("{address} in {id}"))
            .chain(ports.map(|port| format!("port {port}")))
            .collect()
    };

    // The addresses of a task that the managers have given up are free, even if it still runs. The
    // tasks of one service share its virtual IPs and ports.
    let own = endpoints(task);
    for other in live_containers(hosts).map(|it| &*it.task) {
        if other.service_id != task.service_id
            && facts.is_still_active(task)
            && facts.is_still_active(other)
            && let Some(what) = own.intersection(&endpoints(other)).next()
        {
            let detail = format!("{} and {} have {what}", task_name(task), task_name(other));
            trace.violate(Rule::AllocatedOnce, detail);
        }
    }
}

/// Returns true if a task publishes a port that its service has given up, and that one of these
/// `services` asks for.
fn has_lost_port<'a>(
    task: &Task,
    facts: &Facts,
    mut services: impl Iterator<Item = &'a Service>,
) -> bool {
    let asks = |service: &Service, port: u32| has_port(&service.spec().endpoint().ports, port);
    services.any(|other| {
        let mut ports = task.endpoint().ports.iter().map(|it| it.published_port);
        other.id != task.service_id
            && ports.any(|port| {
                asks(other, port) && facts.service_of(task).is_some_and(|own| !asks(own, port))
            })
    })
}

/// Like [`has_lost_port`] for all services. A spec that has only just been replaced or removed
/// counts too, because the leader may have decided before that.
pub(super) fn may_have_lost_port(task: &Task, facts: &Facts) -> bool {
    let mut services = Vec::new();
    for revisions in facts.revisions.values() {
        for (position, revision) in revisions.iter().enumerate() {
            let replaced_at = revisions.get(position + 1).map(|next| next.time);
            let ended_at = revision.removed.map(|(_, at)| at).or(replaced_at);
            if ended_at.is_none_or(|at| at.elapsed() < COMMIT_TIME_MAX) {
                services.push(&*revision.service);
            }
        }
    }
    has_lost_port(task, facts, services.into_iter())
}

/// Lists the containers that serve at another virtual IP than their service's, or that keep another
/// service's port while they wait for a stop-first successor.
fn survey_containers(facts: &Facts, hosts: &Hosts, backlog: &mut Backlog) {
    let tasks = live_containers(hosts).filter_map(|it| facts.tasks.get(&it.task.id));
    for task in tasks.filter(|it| is_serving(it)) {
        let Some(service) = facts.service_of(task) else {
            continue;
        };

        let own = virtual_ips(task);
        for vip in &service.endpoint().virtual_ips {
            if own.get(&vip.network_id).is_some_and(|it| **it != vip.addr) {
                let text = format!("{} does not answer at {}", task_name(task), vip.addr);
                backlog.add(Rule::HasItsAddresses, PROMPTLY, text);
            }
        }

        // With start-first, the old task keeps the port until its successor runs, as on Docker.
        // A fallback successor only moves the replica with its earlier spec. It is not part of the
        // update that gives up the port, so the old task does not stop early for it.
        let successor = facts.slot_of(task).iter().find(|new| {
            let link = Succession::of(new).filter(|it| it.order != Order::StartFirst);
            is_wanted(new)
                && !has_ended(new)
                && !is_fallback(new)
                && link.is_some_and(|it| it.predecessor_id == task.id)
        });
        let Some(successor) = successor else {
            continue;
        };

        // On a drained node, the old task stays while its successor has no node, so that the drain
        // can still move the replica with its old spec.
        let node = facts.nodes.get(&task.node_id);
        let is_drained = node.is_some_and(|it| it.spec().availability() == Availability::Drain);
        if is_drained && !is_active(successor) {
            continue;
        }

        // Two host-mode ports conflict only on a node where the other service could run.
        let others = facts.services.values().map(|it| &**it).filter(|other| {
            let requirements = Requirements::of_spec(other.spec().task());
            task.endpoint().ports.iter().all(is_ingress_port)
                || other.spec().endpoint().ports.iter().all(is_ingress_port)
                || node.is_some_and(|it| requirements.may_fit_on(it))
        });

        // The stop still waits for a disruption budget. A held spec neither gives up a port nor
        // takes one, because its service keeps the old endpoint.
        if !super::budgets::may_defer(task, facts, hosts)
            && !is_held(service)
            && has_lost_port(task, facts, others.filter(|it| !is_held(it)))
        {
            let text = format!("{} keeps the port of another service", task_name(task));
            backlog.add(Rule::AllocatedOnce, PROMPTLY, text);
        }
    }
}

/// Checks that a network which has just been deleted has no task on a node that is up.
pub(super) fn judge_deletion(id: &str, facts: &Facts, trace: &mut Trace) {
    if let Some(task) = user_of(id, facts) {
        trace.violate(
            Rule::KeepsWhatIsUsed,
            format!("{} has lost a network", task_name(task)),
        );
    }
}

/// Returns a task that keeps a network from being deleted. A task on a lost node does not, since
/// its end may never be reported.
fn user_of<'a>(network_id: &str, facts: &'a Facts) -> Option<&'a Task> {
    let nodes = facts.nodes.keys().filter(|id| !facts.is_lost(id));
    let mut tasks = nodes.flat_map(|id| facts.active_on(id));
    tasks.find(|task| each_address(&task.networks).any(|(id, _)| id == network_id))
}

pub(super) fn survey(facts: &Facts, hosts: &Hosts, allocator: &Allocator, backlog: &mut Backlog) {
    survey_containers(facts, hosts, backlog);

    // The allocator must count exactly the addresses that the stored objects hold.
    let mut nearly_full = BTreeSet::new();
    for (id, network) in facts
        .networks
        .iter()
        .filter(|(_, it)| !it.ipam().configs.is_empty())
    {
        let name = &network.spec().annotations().name;
        let tasks = facts.tasks.values().filter(|task| holds_addresses(task));
        let held = held_addresses(facts).chain(tasks.flat_map(|task| virtual_ips(task)));
        let held = BTreeSet::from_iter(held.filter(|(network, _)| *network == id)).len() as u64;
        for subnet in allocator.network_status(id).unwrap_or_default().subnets {
            // A task takes an address for itself, and may need one for whichever node it gets.
            if subnet.available <= facts.nodes.len() as u64 {
                nearly_full.insert(id);
            }

            let leaked = subnet.in_use.abs_diff(held + RESERVED_ADDRESSES);
            if leaked > 0 {
                backlog.add(
                    Rule::NoLeak,
                    PROMPTLY,
                    format!("{name} miscounts {leaked} addresses"),
                );
            }
        }

        if network.pending_delete && user_of(id, facts).is_none() {
            backlog.add(
                Rule::CleansUp,
                PROMPTLY,
                format!("network {name} is not deleted"),
            );
        }
    }

    // A node, service or task that needs a nearly full network may have to wait for an address.
    survey_nodes(facts, &nearly_full, backlog);
    survey_services(facts, hosts, &nearly_full, backlog);
}

/// Lists the nodes that are not on exactly the ingress network and the networks of their tasks.
fn survey_nodes(facts: &Facts, nearly_full: &BTreeSet<&String>, backlog: &mut Backlog) {
    let mut add = |text| backlog.add(Rule::HasItsAddresses, PROMPTLY, text);
    for (id, node) in &facts.nodes {
        let tasks = facts
            .tasks
            .values()
            .filter(|task| task.node_id == *id && holds_addresses(task));
        let used = tasks
            .flat_map(|task| each_address(&task.networks))
            .map(|(id, _)| id);

        // A task on a down node can outlast its network; see `user_of`.
        let used = used.filter(|id| facts.networks.contains_key(*id));
        let needed = BTreeSet::from_iter(used.chain(ingress_id(facts)));
        let joined = BTreeSet::from_iter(each_address(&node.attachments).map(|(id, _)| id));
        if joined != needed && needed.is_disjoint(nearly_full) {
            add(format!("{id} is not on exactly {needed:?}"));
        }
    }
}

/// Lists the services and tasks that lack an address or a port.
fn survey_services(
    facts: &Facts,
    hosts: &Hosts,
    nearly_full: &BTreeSet<&String>,
    backlog: &mut Backlog,
) {
    let mut add = |text| backlog.add(Rule::HasItsAddresses, PROMPTLY, text);
    for (name, service) in &facts.services {
        let (spec, endpoint) = (service.spec(), service.endpoint());

        // A service that needs a nearly full network is skipped, because its virtual IP and its
        // tasks may rightly be waiting for a free address.
        let needed = needed_networks(spec.task(), spec.endpoint(), facts);
        if !needed.is_disjoint(nearly_full) {
            continue;
        }

        // The service has a virtual IP in exactly the networks that it needs, and each port that it
        // asks for. Asking for port 0 leaves the number to the allocator.
        let networks = BTreeSet::from_iter(endpoint.virtual_ips.iter().map(|it| &it.network_id));
        let is_given = |asked: &PortConfig| {
            endpoint.ports.iter().any(|given| {
                given.target_port == asked.target_port
                    && given.published_port != 0
                    && [0, given.published_port].contains(&asked.published_port)
            })
        };
        let is_allocated = networks == needed
            && endpoint.ports.len() == spec.endpoint().ports.len()
            && spec.endpoint().ports.iter().all(is_given);

        // Two kinds of service have another endpoint than their spec suggests. While a new spec is
        // held for its release command, the old tasks serve on, so the service keeps their ports
        // and virtual IPs. The job that runs such a command uses DNS round robin, and so has no
        // virtual IPs.
        if !is_allocated && !is_held(service) && !is_owned(service) {
            add(format!("{name} has {endpoint:?}"));
        }

        // A wanted task must get its addresses, and so leave the state `New`. But the successor of
        // a running task is kept there until its service's dependencies are ready and the
        // disruption budget can spare the replica. Only tasks of the current spec are judged,
        // because the networks and dependencies that are checked here are those of that spec.
        for task in facts.tasks_of(service) {
            if is_wanted(task)
                && task.status().state() == TaskState::New
                && task.spec == spec.task
                && are_dependencies_ready(service, facts, hosts)
                && !super::budgets::may_defer(task, facts, hosts)
            {
                add(format!("{} is not allocated", task_name(task)));
            }
        }
    }
}
