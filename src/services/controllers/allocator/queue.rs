//! The allocator's work queue, and the objects that wait for an address, port or other object.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;

/// An object to allocate, by ID. Earlier variants have higher priority.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Key {
    Network(String),
    /// A new task that replaces a task which has just ended. The old task may have been stopped to
    /// free an address for it, so it is allocated before any other object can take that address.
    Takeover(String),
    Node(String),
    Service(String),
    /// The task that attaches a standalone container (one outside any service) to a network. It is
    /// started once its node has an address in that network.
    StandaloneStart(String),
    Task(String),
    /// A task that is being replaced, and may still publish a port that another service requests.
    Predecessor(String),
}

/// A condition that an object waits for.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Wait {
    /// The object waits for any free address in the network with this ID.
    Capacity(String),
    /// The task waits for a free address in this network, beyond those that are held back for
    /// nodes.
    TaskCapacity(String),
    /// The object waits for this IP address to be released.
    Address(IpAddr),
    /// The object waits for any published port to be released.
    Ports,
    /// The task waits for a change to the ports that any service has or asks for.
    PortRequests,
    /// The retry timer for freeing the ports that old tasks still publish.
    PortRetry,
    /// The object waits for any network to be allocated or removed, or to fail with a new error.
    Networks,
    /// The task waits for a change to the network attachments of the node with this ID.
    Node(String),
    /// The task waits for a change to any node.
    Nodes,
    /// The end of the delay that rate-limits writes of node objects.
    NodePause,
    /// The task waits for a change to the allocation of the service with this ID.
    Service(String),
}

/// A priority queue without duplicates. Each key is either ready or waiting.
#[derive(Debug, Default)]
pub(super) struct Queue {
    ready: BTreeSet<Key>,
    waiters: BTreeMap<Wait, BTreeSet<Key>>,
    /// The conditions of each waiting key: the inverse of `waiters`.
    waits: HashMap<Key, Vec<Wait>>,
}

impl Queue {
    pub(crate) fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    pub(crate) fn push(&mut self, key: Key) {
        self.remove(&key);
        self.ready.insert(key);
    }

    pub(crate) fn pop(&mut self) -> Option<Key> {
        self.ready.pop_first()
    }

    pub(crate) fn remove(&mut self, key: &Key) {
        self.ready.remove(key);
        for wait in self.waits.remove(key).unwrap_or_default() {
            if let Some(waiters) = self.waiters.get_mut(&wait) {
                waiters.remove(key);
                if waiters.is_empty() {
                    self.waiters.remove(&wait);
                }
            }
        }
    }

    /// Makes a key wait. A key with several conditions is woken by any of them.
    pub(crate) fn park(&mut self, key: Key, wait: Wait) {
        self.waits
            .entry(key.clone())
            .or_default()
            .push(wait.clone());
        self.waiters.entry(wait).or_default().insert(key);
    }

    /// Returns the conditions that have waiters, in order.
    pub(crate) fn conditions(&self) -> impl Iterator<Item = &Wait> {
        self.waiters.keys()
    }

    pub(crate) fn waiter_count(&self, wait: &Wait) -> usize {
        self.waiters.get(wait).map_or(0, BTreeSet::len)
    }

    pub(crate) fn wake(&mut self, wait: &Wait) {
        self.wake_first(wait, usize::MAX);
    }

    /// Wakes the `count` waiters with the highest priority.
    pub(crate) fn wake_first(&mut self, wait: &Wait, count: usize) {
        let waiters = self.waiters.get(wait).into_iter().flatten();
        let woken: Vec<Key> = waiters.take(count).cloned().collect();
        for key in woken {
            self.push(key);
        }
    }
}
