//! Allocator benchmark over an unreplicated store: 100,000 tasks on one overlay and 1,000 nodes.
//!
//! Goals: a task event takes at most 1 ms, and a new leader restores all allocations within 2 s
//! without writing. For end-to-end convergence, see `swarm-bench orchestrate --work overlay`. A
//! numeric argument sets the number of tasks.

#[path = "../src/bin/swarmd/jemalloc.rs"]
mod jemalloc;

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

use swarm_manager::api::ids::new_id;
use swarm_manager::api::types::*;
use swarm_manager::services::controllers::allocator::AllocatorLoop;
use swarm_manager::services::leader::reconcile::{Now, Reconciler};
use swarm_manager::storage::crypto::seal::{Dek, DekRing};
use swarm_manager::storage::db::{Db, DbOptions};
use swarm_manager::storage::{Store, Subscription};

const TASKS_PER_NODE: usize = 100;

/// The allocator of one leadership term, driven step by step so that it can be timed.
struct Leader {
    store: Store,
    reconciler: AllocatorLoop,
    events: Subscription,
    /// Time spent observing and planning, which excludes the store.
    allocator_time: Duration,
    /// Store changes observed, including those that the allocator made.
    event_count: usize,
}

impl Leader {
    fn start(store: Store) -> Result<Leader> {
        let mut reconciler = AllocatorLoop::default();
        let events = store.watch(&reconciler.interests());
        store.view(|view| reconciler.load(view, Now::system()))?;
        Ok(Leader {
            store,
            reconciler,
            events,
            allocator_time: Duration::ZERO,
            event_count: 0,
        })
    }

    async fn run_until_idle(&mut self) -> Result<()> {
        loop {
            let (start, now) = (Instant::now(), Now::system());
            while let Some(batch) = self.events.try_recv()? {
                self.event_count += batch.changes.len();
                self.reconciler.observe(&batch, now);
            }
            let pass = self.reconciler.plan(now);
            self.allocator_time += start.elapsed();
            if let Some(pass) = pass {
                let result = AllocatorLoop::perform(self.store.clone(), pass).await?;
                self.reconciler.settle(result, now);
            } else if self
                .reconciler
                .next_due()
                .is_none_or(|due| due > now.instant)
            {
                return Ok(());
            }
        }
    }
}

fn network() -> Network {
    let mut spec = NetworkSpec::default();
    spec.annotations.get_or_insert_default().name = "overlay".into();
    spec.ipam.get_or_insert_default().configs.push(IpamConfig {
        subnet: "10.0.0.0/8".into(),
        ..Default::default()
    });
    Network {
        id: new_id(),
        spec: Some(spec),
        ..Default::default()
    }
}

fn task(network: &Network, node: &Node) -> Task {
    Task {
        id: new_id(),
        node_id: node.id.clone(),
        desired_state: TaskState::Running as i32,
        spec: Some(Shared::new(TaskSpec {
            runtime: Some(task_spec::Runtime::Container(ContainerSpec {
                image: "example/web:1".into(),
                env: (0..5).map(|i| format!("SETTING_{i}=value")).collect(),
                ..Default::default()
            })),
            networks: vec![NetworkAttachmentConfig {
                target: network.id.clone(),
                ..Default::default()
            }],
            ..Default::default()
        })),
        ..Default::default()
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let tasks: usize = std::env::args()
        .find_map(|arg| arg.parse().ok())
        .unwrap_or(100_000);
    let nodes = tasks.div_ceil(TASKS_PER_NODE);
    let dir = tempfile::tempdir()?;
    let keys = DekRing::single(Dek::from_bytes(&[7; 32]).context("invalid key")?);
    let db = Arc::new(Db::create(
        &dir.path().join("db"),
        &keys,
        &DbOptions::default(),
    )?);

    let store = Store::open(db.clone())?;
    let network = store.update(|tx| tx.create(network())).await?;
    let mut leader = Leader::start(store.clone())?;
    for _ in 0..nodes {
        let write = store.update(|tx| {
            let node = tx.create(Node {
                id: new_id(),
                ..Default::default()
            })?;
            (0..TASKS_PER_NODE).try_for_each(|_| tx.create(task(&network, &node)).map(drop))
        });
        write.await?;
        leader.run_until_idle().await?;
    }
    let allocated = store.view(|view| view.task_totals().observed(TaskState::Pending));
    ensure!(
        allocated >= tasks as u64,
        "only {allocated} tasks were allocated"
    );
    println!("{allocated} tasks on {nodes} nodes");
    println!(
        "time per event  {:.1?}",
        leader.allocator_time.div_f64(leader.event_count as f64)
    );
    drop((leader, store));

    // A reopened store has no decoded objects in its cache.
    let store = Store::open(db)?;
    let start = Instant::now();
    let mut leader = Leader::start(store)?;
    leader.run_until_idle().await?;
    println!(
        "restore         {:.1?}, {} writes",
        start.elapsed(),
        leader.event_count
    );
    ensure!(leader.event_count == 0, "restoring changed the store");
    Ok(())
}
