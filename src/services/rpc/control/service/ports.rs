//! Detection of conflicts between published ports.
//!
//! An ingress port is bound on every node, so it conflicts with ports of either mode. Two host-mode
//! ports conflict only on the same node, which the scheduler prevents.
//!
//! To avoid scanning all services on every write, an index lists the services that *may* use each
//! port, and the transaction checks only those. The index allows false positives but no false
//! negatives: a write adds its ports to the index (a [`PortClaim`]) before its transaction starts,
//! and holds the claim until the store has sent the write's event. The index then learns the ports
//! from that event. Of two concurrent writes, the second therefore always sees the first.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use parking_lot::Mutex;

use crate::api::network::{find_port_conflict, is_ingress_port, published_ports};
use crate::api::types::{PortConfig, Service};
use crate::services::rpc::control::error::{ControlError, ControlResult};
use crate::storage::{By, Change, Interest, Store, StoreError, Subscription, Table, Tx};

/// A published port: protocol, number, and whether it is an ingress port.
type PortKey = (i32, u32, bool);

/// An index from ports to the services that may use them. Cheap to clone.
#[derive(Clone)]
pub(crate) struct PortIndex {
    store: Store,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    /// `None` until first use, and again after the subscription has lost events.
    stored: Option<StoredPorts>,
    /// For each port, the IDs of the services that are being written with it.
    pending: HashMap<PortKey, Vec<Arc<str>>>,
}

/// Ports of stored services.
struct StoredPorts {
    /// For each port, the IDs of the services that use it.
    owners: HashMap<PortKey, BTreeSet<Arc<str>>>,
    events: Subscription,
}

/// A guard that keeps the ports of an in-flight service write in the index.
pub(crate) struct PortClaim {
    index: PortIndex,
    service_id: Arc<str>,
    ports: Vec<PortConfig>,
}

impl PortIndex {
    pub(crate) fn new(store: Store) -> PortIndex {
        PortIndex {
            store,
            state: Arc::default(),
        }
    }

    /// Adds the ports of a service that is about to be written, until the claim is dropped. May
    /// read all services from disk.
    pub(crate) fn claim(&self, service_id: &str, ports: &[PortConfig]) -> ControlResult<PortClaim> {
        let mut ports = ports.to_vec();
        ports.retain(|port| port.published_port != 0);
        let service_id: Arc<str> = service_id.into();

        if !ports.is_empty() {
            let mut state = self.state.lock();
            state.refresh_stored(&self.store)?;
            for port in &ports {
                let owners = state.pending.entry(key(port)).or_default();
                owners.push(service_id.clone());
            }
        }

        Ok(PortClaim {
            index: self.clone(),
            service_id,
            ports,
        })
    }

    /// Applies queued events, so that they do not accumulate. Does not wait for the lock, because
    /// its holder may be loading all services.
    pub(crate) fn apply_events(&self) {
        if let Some(mut state) = self.state.try_lock() {
            state.apply_events();
        }
    }
}

impl State {
    /// Applies queued events, or discards the stored ports if events were lost.
    fn apply_events(&mut self) {
        self.stored.take_if(|stored| stored.apply_events().is_err());
    }

    /// Brings the ports of stored services up to date, loading them if needed, and returns them.
    fn refresh_stored(&mut self, store: &Store) -> Result<&StoredPorts, StoreError> {
        self.apply_events();
        match &mut self.stored {
            Some(stored) => Ok(stored),
            empty => Ok(empty.insert(StoredPorts::load(store)?)),
        }
    }
}

impl StoredPorts {
    fn load(store: &Store) -> Result<StoredPorts, StoreError> {
        let interests = [Interest::Table(Table::Service)];
        let (services, events) = store.view_and_watch(&interests, |tx| tx.find::<Service>(By::All));
        let mut stored = StoredPorts {
            owners: HashMap::new(),
            events,
        };
        for service in services? {
            stored.insert(&service);
        }
        Ok(stored)
    }

    fn apply_events(&mut self) -> Result<(), crate::storage::RecvError> {
        while let Some(batch) = self.events.try_recv()? {
            batch.changes.iter().for_each(|change| self.apply(change));
        }
        Ok(())
    }

    fn apply(&mut self, change: &Change) {
        if let Some(old) = change.old::<Service>() {
            self.remove(old);
        }
        let Some(service) = change.get::<Service>() else {
            return;
        };
        if change.action == crate::storage::Action::Remove {
            self.remove(service);
        } else {
            self.insert(service);
        }
    }

    fn insert(&mut self, service: &Service) {
        let owner: Arc<str> = service.id.as_str().into();
        for key in published_ports(service).map(key) {
            self.owners.entry(key).or_default().insert(owner.clone());
        }
    }

    fn remove(&mut self, service: &Service) {
        for key in published_ports(service).map(key) {
            if let Some(owners) = self.owners.get_mut(&key) {
                owners.remove(service.id.as_str());
                if owners.is_empty() {
                    self.owners.remove(&key);
                }
            }
        }
    }
}

impl PortClaim {
    /// Fails if another service in this transaction's view uses one of the ports.
    pub(crate) fn check(&self, tx: &Tx) -> ControlResult<()> {
        self.conflicts(tx)?.into_iter().try_for_each(Err)
    }

    /// Returns an error for each use of one of the ports by another service.
    pub(crate) fn conflicts(&self, tx: &Tx) -> ControlResult<Vec<ControlError>> {
        let mut errors = Vec::new();
        for candidate in self.candidates()? {
            let Some(candidate) = tx.get::<Service>(&candidate)? else {
                continue;
            };
            let ports = self.ports.chunks(1);
            let conflicts = ports.filter_map(|port| find_port_conflict(port, &candidate));
            errors.extend(conflicts.map(|port| in_use_error(port, &candidate)));
        }
        Ok(errors)
    }

    /// Returns the services that may use one of the ports. This covers every earlier write, because
    /// a write keeps its claim until the store has published the write's event.
    fn candidates(&self) -> Result<BTreeSet<Arc<str>>, StoreError> {
        let mut candidates = BTreeSet::new();
        if self.ports.is_empty() {
            return Ok(candidates);
        }

        let mut state = self.index.state.lock();
        for key in self.ports.iter().flat_map(conflicting_keys) {
            candidates.extend(state.pending.get(&key).into_iter().flatten().cloned());
        }

        let stored = state.refresh_stored(&self.index.store)?;
        for key in self.ports.iter().flat_map(conflicting_keys) {
            candidates.extend(stored.owners.get(&key).into_iter().flatten().cloned());
        }
        candidates.remove(&self.service_id);
        Ok(candidates)
    }
}

impl Drop for PortClaim {
    fn drop(&mut self) {
        if self.ports.is_empty() {
            return;
        }

        let mut state = self.index.state.lock();
        for port in &self.ports {
            let key = key(port);
            if let Some(owners) = state.pending.get_mut(&key) {
                if let Some(index) = owners.iter().position(|owner| *owner == self.service_id) {
                    owners.swap_remove(index);
                }
                if owners.is_empty() {
                    state.pending.remove(&key);
                }
            }
        }
    }
}

fn key(port: &PortConfig) -> PortKey {
    (port.protocol, port.published_port, is_ingress_port(port))
}

/// Returns the keys of the ports that conflict with `port`.
fn conflicting_keys(port: &PortConfig) -> impl Iterator<Item = PortKey> + use<> {
    let (protocol, number, is_ingress) = key(port);
    let host = is_ingress.then_some((protocol, number, false));
    [(protocol, number, true)].into_iter().chain(host)
}

fn in_use_error(port: &PortConfig, service: &Service) -> ControlError {
    ControlError::InvalidArgument(format!(
        "port '{}' is already in use by service '{}' ({}) as {} port",
        port.published_port,
        service.spec().annotations().name.as_str(),
        service.id,
        if is_ingress_port(port) {
            "an ingress"
        } else {
            "a host-published"
        },
    ))
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::Duration;

    use super::*;
    use crate::storage::testutil::TestStore;

    // Requests without ports run on async threads, so they must not wait for the index to load.
    #[test]
    fn claim_without_ports_does_not_block() {
        let store = TestStore::new();
        let index = PortIndex::new(store.store());
        let index_lock = index.state.lock();
        let (done, done_receiver) = mpsc::channel();
        let other = index.clone();
        let caller = std::thread::spawn(move || {
            other.apply_events();
            drop(other.claim("s", &[]));
            let _ = done.send(());
        });
        let result = done_receiver.recv_timeout(Duration::from_secs(10));
        drop(index_lock);
        caller.join().unwrap();
        assert_eq!(result, Ok(()));
    }
}
