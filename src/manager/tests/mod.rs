//! Tests of a single manager, on real files and without an agent.

mod fake_peer;
mod join;
mod offline_renewal;
mod plans;
mod probes;
mod recovery;
mod restore;
mod startup;
mod terms;
mod verify;

use std::sync::Arc;
use std::time::{Duration, Instant};

use raft::eraftpb::{Entry, HardState};
use tempfile::TempDir;

use super::startup::StartedMember;
use super::{Manager, ManagerConfig, ManagerError};
use crate::api::types::node_spec::Availability;
use crate::api::types::{Cluster, Node, RaftMember};
use crate::identity::enroll::start::{StartOptions, load_or_create};
use crate::identity::testutil::TestCluster;
use crate::identity::{CaPassphrases, RootCa, SecurityConfig};
use crate::raft::RecoveryRequest;
use crate::raft::membership::bootstrap::initial_log;
use crate::raft::membership::epoch::Epoch;
use crate::services::server::{Listener, bind_remote};
use crate::storage::dir::state_dir::StateDir;
use crate::storage::log::Identity;
use crate::storage::{By, RaftStoreOptions, RaftStores, Store, StoreError, Tx};
use crate::testutil::child::passed_in_own_process;

/// The limit of each wait. Only a failing test reaches it.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The raft ID and the epoch of a log that a test writes.
const OWN_ID: u64 = 7;
const EPOCH: u64 = 9;

/// Runs a test that starts a manager. It needs a process of its own, because a manager aborts its
/// process if a failing test removes its files.
fn in_own_process(test: impl Future<Output = ()>) {
    if passed_in_own_process() {
        return;
    }
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    let runtime = builder.worker_threads(2).enable_all().build().unwrap();
    runtime.block_on(Box::pin(test));
}

async fn wait_until(description: &str, is_reached: impl Fn() -> bool) {
    let start = Instant::now();
    while !is_reached() {
        assert!(start.elapsed() < TIMEOUT, "timed out: {description}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

async fn listen() -> Listener {
    bind_remote("127.0.0.1:0".parse().unwrap()).await.unwrap()
}

/// The identity, state directory and port of a manager, which outlast its restarts.
struct Host {
    dir: Arc<StateDir>,
    security: Arc<SecurityConfig>,
    remote: Listener,
    temp: TempDir,
}

impl Host {
    /// Creates the identity of a new cluster's first manager, but no raft data.
    async fn new() -> Host {
        let temp = TempDir::new().unwrap();
        let dir = StateDir::open(temp.path().join("state")).unwrap();
        let options = StartOptions::new(dir.path());
        Host {
            dir: Arc::new(dir),
            security: Box::pin(load_or_create(&options)).await.unwrap(),
            remote: listen().await,
            temp,
        }
    }

    /// Creates a cluster, and stops its manager.
    async fn with_cluster() -> Host {
        let host = Host::new().await;
        stop(host.lead().await).await;
        host
    }

    /// Sets the passphrases of the root CA key for the next start.
    async fn set_passphrases(&mut self, current: &str, previous: &str) {
        let passphrases = CaPassphrases::new(current.as_bytes(), previous.as_bytes());
        let mut options = StartOptions::new(self.dir.path());
        options.ca_passphrases = Arc::new(passphrases);
        self.security = Box::pin(load_or_create(&options)).await.unwrap();
    }

    /// Returns the CA of the host's cluster.
    fn authority(&self) -> TestCluster {
        let credentials = self.security.current();
        TestCluster {
            root: RootCa::clone(credentials.root()),
            id: credentials.cluster_id().to_owned(),
        }
    }

    fn addr(&self) -> String {
        self.remote.local_addr().unwrap().to_string()
    }

    /// Returns the host's entry in a member list.
    fn member(&self, raft_id: u64) -> RaftMember {
        RaftMember {
            raft_id,
            node_id: self.security.current().node_id().to_owned(),
            addr: self.addr(),
            status: None,
        }
    }

    /// Writes the log of a group whose voters are this host and `others`.
    fn write_group(&self, others: &[RaftMember]) {
        let (hard_state, entries) = initial_log(&[&[self.member(OWN_ID)], others].concat());
        self.write_log(&hard_state, &entries);
    }

    /// Writes the first log of member [`OWN_ID`] in [`EPOCH`].
    fn write_log(&self, hard_state: &HardState, entries: &[Entry]) {
        let own = self.security.current();
        let identity = Identity::new(OWN_ID, own.node_id(), own.cluster_id(), &self.addr());
        let mut stores = self.open_stores();
        stores.log.claim(identity, hard_state, entries).unwrap();
        stores.log.set_epoch(&Epoch::new(EPOCH)).unwrap();
    }

    fn config(&self) -> ManagerConfig {
        ManagerConfig {
            state_dir: self.dir.clone(),
            security: self.security.clone(),
            remote: self.remote.duplicate().unwrap(),
            advertise: self.remote.local_addr().unwrap(),
            control_socket: self.temp.path().join("control.sock"),
            control_group: None,
            metrics: None,
            ui: None,
            raft_tick: Duration::from_secs(1),
            raft_runtime: None,
            heartbeat_ticks: 1,
            election_ticks: 10,
            availability: Availability::Active,
            network: Default::default(),
            can_bootstrap: true,
            managers: Vec::new(),
            backups: Default::default(),
            notifier: None,
            plugins: Default::default(),
            plans: None,
            autolock: false,
            allow_engine_managers: false,
            gossip: false,
            renew: Default::default(),
            stop: Default::default(),
        }
    }

    async fn start(&self, request: Option<RecoveryRequest>) -> Result<Manager, ManagerError> {
        Box::pin(Manager::start(self.config(), request)).await
    }

    /// Starts the manager, and waits until it leads a cluster that has its initial objects.
    async fn lead(&self) -> Manager {
        let manager = self.start(None).await.unwrap();
        let leadership = manager.member().leadership();
        wait_until("the manager leads", || leadership.borrow().term().is_some()).await;
        wait_until("the cluster has a node", || {
            let nodes = manager.store().view(|view| view.find::<Node>(By::All));
            !nodes.unwrap().is_empty()
        })
        .await;
        manager
    }

    /// Opens the raft data of the stopped manager.
    fn open_stores(&self) -> RaftStores {
        let ring = self.security.key_file().data_keys().unwrap();
        RaftStores::open(&self.dir, &ring, &RaftStoreOptions::default()).unwrap()
    }
}

/// Stops a manager, and waits until its background work has released the database.
async fn stop(manager: Manager) {
    let db = Arc::downgrade(&manager.store().db());
    manager.stop().await.unwrap();
    wait_until("the database is released", || db.strong_count() == 0).await;
}

/// Like [`stop`], for a member without services.
async fn stop_member(started: StartedMember) {
    let db = Arc::downgrade(&started.store.db());
    started.member.stop().await.unwrap();
    started.store.close();
    drop(started);
    wait_until("the database is released", || db.strong_count() == 0).await;
}

fn stored_cluster(store: &Store) -> Arc<Cluster> {
    let clusters = store.view(|view| view.find::<Cluster>(By::All));
    clusters.unwrap().pop().unwrap()
}

async fn update_cluster(store: &Store, change: impl FnOnce(&mut Cluster) + Send) {
    let update = move |tx: &mut Tx| -> Result<(), StoreError> {
        let mut cluster = Cluster::clone(&tx.find::<Cluster>(By::All)?[0]);
        change(&mut cluster);
        tx.update(cluster).map(drop)
    };
    store.update(update).await.unwrap();
}

#[test]
fn stop_warns_only_if_it_costs_the_quorum() {
    use crate::raft::{MemberView, Status};

    // A member is this manager (`m`), reachable (`r`), silent (`?`) or stopped (`-`).
    for (case, members, uptime_secs, warns) in [
        ("one of three", "mrr", 60, false),
        ("one of two", "mr", 60, true),
        ("another is stopped", "mr-", 0, true),
        ("another is silent", "mr?", 60, true),
        ("just started", "m??", 0, false),
        ("lost before", "m--", 60, false),
        ("demoted", "??", 60, false),
        ("the only one", "m", 60, false),
    ] {
        let member = |(kind, raft_id)| MemberView {
            raft_id: if kind == 'm' { 9 } else { raft_id },
            reachable: matches!(kind, 'm' | 'r'),
            stopped: kind == '-',
            ..Default::default()
        };
        let status = Status {
            raft_id: 9,
            members: members.chars().zip(1..).map(member).collect(),
            ..Default::default()
        };
        let uptime = std::time::Duration::from_secs(uptime_secs);
        let remaining = super::quorum_lost_by_stop(&status, uptime);
        assert_eq!(remaining.is_some(), warns, "{case}");
    }
}
