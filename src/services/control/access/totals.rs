//! Bounds on the objects of one stack together. Without them, many small requests could do what one
//! large request may not.

use ipnet::Ipv4Net;
use prost::Message as _;

use super::fields::KIB;
use crate::api::network;
use crate::api::types::service_spec::Mode;
use crate::storage::AnyObject;

/// The size at which a task's copy of one network is counted.
const ATTACHMENT_BYTES: usize = 512;

/// Something of which a stack may have only so much.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Total {
    Services,
    Tasks,
    TaskBytes,
    Ports,
    Networks,
    Addresses,
    Files,
    FileBytes,
}

impl Total {
    /// Returns the limit and its unit.
    pub(super) fn limit(self) -> (usize, &'static str) {
        match self {
            Total::Services => (500, "services"),
            Total::Tasks => (5000, "tasks"),
            Total::TaskBytes => (8 * KIB * KIB, "bytes of service and task specs"),
            Total::Ports => (1024, "published ports"),
            Total::Networks => (64, "networks"),
            Total::Addresses => (1 << 20, "IPv4 addresses of chosen subnets"),
            Total::Files => (2000, "secrets and configs"),
            Total::FileBytes => (32 * KIB * KIB, "bytes of secrets and configs"),
        }
    }
}

/// Returns what an object adds to the totals of its stack. A global service counts as one task.
pub(super) fn amounts(object: &AnyObject) -> Vec<(Total, i128)> {
    let file = |bytes: usize| vec![(Total::Files, 1), (Total::FileBytes, bytes as i128)];
    match object {
        AnyObject::Service(service) => {
            let spec = service.spec();
            let tasks = match &spec.mode {
                Some(Mode::Replicated(mode)) => i128::from(mode.replicas),
                Some(Mode::ReplicatedJob(job)) => i128::from(job.total_completions),
                _ => 1,
            };
            let bytes = spec.encoded_len() + network::attachments(spec).count() * ATTACHMENT_BYTES;
            vec![
                (Total::Services, 1),
                (Total::Tasks, tasks),
                (Total::TaskBytes, (tasks + 1) * bytes as i128),
                (Total::Ports, spec.endpoint().ports.len() as i128),
            ]
        }
        AnyObject::Network(network) => {
            let configs = network.spec().ipam().configs.iter();
            let subnets = configs.filter_map(|config| config.subnet.parse::<Ipv4Net>().ok());
            let sizes = subnets.map(|subnet| 1_i128 << (32 - subnet.prefix_len()));
            vec![(Total::Networks, 1), (Total::Addresses, sizes.sum())]
        }
        AnyObject::Secret(secret) => file(secret.spec().encoded_len()),
        AnyObject::Config(config) => file(config.spec().encoded_len()),
        _ => Vec::new(),
    }
}
