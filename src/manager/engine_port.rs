//! Port 2377 on a migrated host.
//!
//! During a migration the Engine still has port 2377, so `swarmd` takes another one, and keeps it.
//! Panels such as CapRover and Dokploy always join new nodes through 2377, though. The manager
//! therefore answers there too for as long as its Engine is a worker. It frees the port when the
//! Engine is promoted, and the leader withholds that Engine's certificate until then.

use std::net::SocketAddr;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use super::ManagerConfig;
use crate::api::pair::{self, ENGINE_PORT, MIGRATION_PORT};
use crate::api::types::{Node, NodeRole};
use crate::runtime::Backoff;
use crate::services::server::{Listener, bind_remote};
use crate::storage::{Interest, Store, Table};

/// The delays between attempts to bind the port. An Engine takes some seconds to stop its manager.
const RETRY_MIN: Duration = Duration::from_millis(200);
const RETRY_MAX: Duration = Duration::from_secs(30);

/// The second listener of a migrated manager.
pub(super) struct EnginePort {
    addr: SocketAddr,
    store: Store,
    node_id: String,
}

impl EnginePort {
    /// Returns `None` unless the manager's settings are those of a migration. An operator who has
    /// chosen, say, port 5000 for a new cluster does not expect 2377 to be open.
    pub(super) fn new(config: &ManagerConfig, store: &Store) -> Option<EnginePort> {
        let mut addr = config.remote.local_addr()?;
        let is_migrated = addr.port() == MIGRATION_PORT
            || (config.allow_engine_managers && addr.port() != ENGINE_PORT);

        addr.set_port(ENGINE_PORT);
        is_migrated.then(|| EnginePort {
            addr,
            store: store.clone(),
            node_id: config.security.current().node_id().to_owned(),
        })
    }

    /// Runs `serve` whenever the Engine does not need the port, until `stop` is cancelled.
    pub(super) async fn run<F: Future<Output = ()>>(
        self,
        serve: impl Fn(Listener, CancellationToken) -> F,
        stop: CancellationToken,
    ) {
        while let Some(listener) = stop.run_until_cancelled(self.bind()).await {
            tracing::info!(addr = %self.addr, "listening on the Engine's former port");

            let release = stop.child_token();
            let promoted = async {
                stop.run_until_cancelled(self.wait_until(|| !self.is_engine_worker()))
                    .await;
                release.cancel();
            };
            tokio::join!(serve(listener, release.clone()), promoted);
        }
    }

    async fn bind(&self) -> Listener {
        let mut backoff = Backoff::new(RETRY_MIN, RETRY_MAX);
        let mut has_warned = false;
        loop {
            let delay = backoff.next_delay();
            self.wait_until(|| self.is_engine_worker()).await;
            match bind_remote(self.addr).await {
                Ok(listener) => return listener,
                Err(error) if delay >= RETRY_MAX && !has_warned => {
                    tracing::warn!(%error, "the Engine's former port is not free");
                    has_warned = true;
                }
                Err(_) => {}
            }

            tokio::time::sleep(delay).await;
        }
    }

    /// Waits until a `condition` on the stored nodes holds.
    async fn wait_until(&self, condition: impl Fn() -> bool) {
        let watch = || self.store.watch(&[Interest::Table(Table::Node)]);
        let mut changes = watch();
        while !condition() {
            if changes.recv().await.is_err() {
                tokio::time::sleep(RETRY_MIN).await;
                changes = watch();
            }
        }
    }

    /// Returns true if this manager's paired Engine is a worker. An Engine that still has a
    /// manager's certificate does not count, because it would need the port after a restart.
    fn is_engine_worker(&self) -> bool {
        let node = |id: &str| self.store.view(|view| view.get::<Node>(id)).ok().flatten();
        let engine = node(&self.node_id).and_then(|own| node(pair::engine_id(&own)?));
        engine.is_some_and(|engine| {
            pair::is_worker(&engine) && engine.certificate().role() == NodeRole::Worker
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::testutil::TestStore;
    use crate::storage::{StoreError, Tx};

    #[tokio::test]
    async fn port_is_left_to_an_engine_that_may_run_a_manager() {
        use NodeRole::{Manager, Worker};
        let store = TestStore::new();

        for (label, desired_role, certified_role, is_free) in [
            ("worker", Worker, Worker, true),
            ("promoted", Manager, Worker, false),
            ("demoted", Worker, Manager, false),
        ] {
            let [mut own, mut engine] =
                [label.to_owned(), format!("{label}-engine")].map(|id| Node {
                    id,
                    ..Node::default()
                });
            pair::link(&mut own, &mut engine);
            engine
                .spec
                .get_or_insert_default()
                .set_desired_role(desired_role);
            engine
                .certificate
                .get_or_insert_default()
                .set_role(certified_role);
            let create = move |tx: &mut Tx| -> Result<(), StoreError> {
                tx.create(own)?;
                tx.create(engine).map(drop)
            };
            store.update(create).await.unwrap();

            let port = EnginePort {
                addr: ([127, 0, 0, 1], ENGINE_PORT).into(),
                store: store.store(),
                node_id: label.to_owned(),
            };
            assert_eq!(port.is_engine_worker(), is_free, "{label}");
        }
    }
}
