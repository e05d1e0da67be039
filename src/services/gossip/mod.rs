//! The gossip rendezvous, through which Docker Engines find each other.
//!
//! Engines exchange overlay endpoints by gossip, and enter the gossip cluster only through port
//! 7946 of the managers. Every manager therefore runs a minimal gossip member, the *rendezvous*,
//! which introduces Engines to each other but joins no overlay network.
//!
//! An Engine that finds the port taken runs without gossip. The rendezvous therefore holds the port
//! only while the cluster has Engines and none of them is on this host; a local Engine serves as
//! the rendezvous itself. See `docs/design/networking.md`.

mod swim;
#[cfg(test)]
mod tests;
pub(super) mod transport;
mod wire;

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use tokio::sync::watch;
use tracing::{info, warn};

use self::transport::{Directory, Transport};
use self::wire::Keyring;
use crate::api::naming::is_docker_engine;
use crate::api::types::{Cluster, Node, WeightedPeer, node_status};
use crate::storage::{Action, By, Interest, RecvError, Store, Table};

/// The TCP and UDP port on which Engines expect every gossip member.
pub(crate) const PORT: u16 = 7946;
/// Interval between attempts to bind the port or to read the nodes.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// The rendezvous of one manager. It runs on followers too.
pub(crate) struct Rendezvous {
    pub store: Store,
    pub cluster_id: String,
    pub managers: watch::Receiver<Vec<WeightedPeer>>,
    /// The address to bind.
    pub listen: IpAddr,
    /// The address that is announced to other members.
    pub advertise: IpAddr,
}

/// A node that is an Engine, or has not registered yet and may turn out to be one.
#[derive(Clone, Copy, PartialEq)]
struct Engine {
    ip: IpAddr,
    is_down: bool,
}

impl Engine {
    fn of(node: &Node) -> Option<Engine> {
        let status = node.status.as_ref()?;
        let is_down = status.state() == node_status::State::Down;
        let is_joining = node.description.is_none() && !is_down;
        let ip = status.addr.parse::<IpAddr>().ok()?.to_canonical();
        (is_joining || is_docker_engine(node)).then_some(Engine { ip, is_down })
    }
}

/// Engines by node ID.
type Engines = HashMap<String, Engine>;

impl Rendezvous {
    /// Runs until the store closes or the future is dropped.
    pub(crate) async fn run(self) {
        // Only a local Engine can reach a loopback address, and that Engine needs the port itself.
        if self.advertise.is_loopback() {
            return;
        }

        let (sender, engines) = watch::channel(Engines::new());
        tokio::select! {
            () = self.track_engines(sender) => {}
            _ = self.serve_while_needed(engines) => {}
        }
    }

    /// Keeps `engines` up to date with the store's nodes until the store closes.
    async fn track_engines(&self, engines: watch::Sender<Engines>) {
        loop {
            // Load all nodes, and subscribe to the changes from that same state on.
            let mut initial_engines = Engines::new();
            let (loaded, mut events) =
                self.store
                    .view_and_watch(&[Interest::Table(Table::Node)], |view| {
                        view.each::<Node>(By::All, |node| {
                            initial_engines
                                .extend(Engine::of(node).map(|engine| (node.id.clone(), engine)));
                        })
                    });
            if let Err(error) = loaded {
                warn!(%error, "cannot read nodes for gossip");
                tokio::time::sleep(RETRY_INTERVAL).await;
                continue;
            }
            engines.send_replace(initial_engines);

            // Apply the changes, and wake the receivers only if an Engine's entry differs. Reload
            // if events are lost.
            loop {
                let batch = match events.recv().await {
                    Ok(batch) => batch,
                    Err(RecvError::Lagged(_)) => break,
                    Err(RecvError::Closed) => return,
                };
                for change in &batch.changes {
                    let id = change.object.id();
                    let engine = match change.get::<Node>() {
                        Some(node) if change.action != Action::Remove => Engine::of(node),
                        _ => None,
                    };
                    engines.send_if_modified(|engines| match engine {
                        Some(engine) => engines.insert(id.to_owned(), engine) != Some(engine),
                        None => engines.remove(id).is_some(),
                    });
                }
            }
        }
    }

    /// Returns whether to hold the port. It is left free even for a local Engine that is down, so
    /// that the Engine can bind it after a restart.
    fn is_needed(&self, engines: &Engines) -> bool {
        let interfaces = if_addrs::get_if_addrs().unwrap_or_default();
        let mut local: Vec<IpAddr> = interfaces.iter().map(if_addrs::Interface::ip).collect();
        local.push(self.advertise);

        let is_local = |engine: &Engine| engine.ip.is_loopback() || local.contains(&engine.ip);
        !engines.is_empty() && !engines.values().any(is_local)
    }

    async fn serve_while_needed(
        &self,
        mut engines: watch::Receiver<Engines>,
    ) -> Result<(), watch::error::RecvError> {
        let directory = StoreDirectory {
            rendezvous: self,
            engines: engines.clone(),
        };

        loop {
            engines.wait_for(|engines| self.is_needed(engines)).await?;
            tokio::select! {
                () = self.serve(&directory) => {}
                _ = engines.wait_for(|engines| !self.is_needed(engines)) => {}
            }
            info!("gossip rendezvous stopped: this host has an Engine, or the cluster has none");
        }
    }

    async fn serve(&self, directory: &dyn Directory) {
        let mut listen = SocketAddr::new(self.listen, PORT);
        // Members are known by address, so IPv4 senders must not appear as mapped IPv6 addresses.
        if self.listen.is_unspecified() && self.advertise.is_ipv4() {
            listen.set_ip(std::net::Ipv4Addr::UNSPECIFIED.into());
        }

        let mut is_first_attempt = true;
        loop {
            match Transport::bind(listen, SocketAddr::new(self.advertise, PORT), directory).await {
                Ok(transport) => {
                    info!(%listen, "gossip rendezvous started");
                    transport.run().await;
                }
                Err(error) if is_first_attempt => warn!(%listen, %error, "cannot bind gossip port"),
                Err(_) => {}
            }
            is_first_attempt = false;
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }
}

/// The gossip keys and the expected members, taken from the store and the manager list.
struct StoreDirectory<'a> {
    rendezvous: &'a Rendezvous,
    engines: watch::Receiver<Engines>,
}

impl Directory for StoreDirectory<'_> {
    fn keys(&self) -> Keyring {
        let Rendezvous {
            store, cluster_id, ..
        } = self.rendezvous;
        let cluster = store.view(|view| view.get::<Cluster>(cluster_id));
        let cluster = cluster.ok().flatten().unwrap_or_default();
        Keyring::new(&cluster.network_bootstrap_keys)
    }

    fn seeds(&self) -> Vec<SocketAddr> {
        let managers = self.rendezvous.managers.borrow();
        let engines = self.engines.borrow();
        let manager_ips = managers
            .iter()
            .filter_map(|manager| Some(manager.peer().addr.parse::<SocketAddr>().ok()?.ip()));
        let live_engines = engines.values().filter(|engine| !engine.is_down);

        manager_ips
            .chain(live_engines.map(|engine| engine.ip))
            .filter(|ip| *ip != self.rendezvous.advertise)
            .map(|ip| SocketAddr::new(ip, PORT))
            .collect()
    }
}
