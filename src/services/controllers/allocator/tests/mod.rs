//! Allocator tests over a real store, in virtual time. [`testutil`] describes their commands.

mod testutil;

use std::sync::Arc;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use self::testutil::Harness;
use super::state::PAUSE_MAX;
use super::{AUDIT_DELAY, Allocator};
use crate::api::types::{Network, Node, Task, TaskState};
use crate::services::leader::reconcile::Reconciler as _;
use crate::services::leader::{Term, run_term};
use crate::services::testutil::scaled;
use crate::storage::{Action, AnyObject, Change, EventBatch};

/// Runs the golden scripts. Set `UPDATE_GOLDENFILES=1` to regenerate their output.
#[test]
fn golden_scripts() {
    let directory = "src/services/controllers/allocator/tests/scripts";
    crate::testutil::golden::for_each_script(directory, |path| {
        goldenscript::run(&mut Harness::new(), path)
    });
}

/// Returns a random command. It draws on few objects, addresses and ports, to cause conflicts.
/// Network IDs are never reused, so every 40 steps the oldest network is removed and one is added.
fn random_command(rng: &mut StdRng, step: usize) -> String {
    let last_removed = step / 40;
    if step.is_multiple_of(40) {
        return format!(
            "network net{}; rm network net{last_removed}",
            last_removed + 2
        );
    }

    let mut pick = |count: usize| rng.random_range(0..count);
    let (service, node) = (format!("s{}", pick(4)), format!("n{}", pick(3)));
    let task = format!("{service}.{}", pick(5));
    let networks = format!(
        "net=net{} net=net{}",
        last_removed + 2,
        last_removed + 1 + pick(2)
    );

    match pick(16) {
        0 => format!("service {service} {networks} port={}/80", 8000 + pick(2)),
        1 => format!(
            "service {service} {networks} port=0/80 port={}/81",
            30000 + pick(4)
        ),
        2 => format!("service {service} {networks} dnsrr"),
        3 => format!("service {service} {networks}"),
        4 => format!("rm service {service}"),
        5 | 6 => format!("node {node}"),
        7 => format!("rm node {node}"),
        8 => format!("state {task} FAILED"),
        9 => format!("stop {task}"),
        10..=12 => format!("assign {task} {node}"),
        _ => format!("rm task {task}; task {task}"),
    }
}

#[test]
fn dynamic_ports_run_out_per_protocol() {
    let mut harness = Harness::new();
    // Fill the dynamic range, 30000 to 32767.
    let ports = "port=0/80 ".repeat(2768);
    harness.run(&format!("network ingress ingress; service all {ports}"));
    let changes = harness.run("service tcp port=0/80; task tcp.1; service udp port=0/80/udp");
    assert!(
        changes.contains("0 of 2768 dynamic tcp ports free"),
        "{changes}"
    );
    assert!(changes.contains("30000:80/Udp"), "{changes}");
    assert!(
        harness
            .run("rm service all")
            .contains("task tcp.1: PENDING")
    );
}

#[test]
fn audit_repairs_a_leak() {
    let mut harness = Harness::new();
    harness.run("network a subnet=10.0.0.0/30; task first net=a");
    let leaked = AnyObject::Task(Arc::new(harness.get::<Task>("first").unwrap()));
    harness.run("rm task first");
    // A fake event makes the allocator hold an address that is free in the store.
    let change = Change {
        action: Action::Create,
        object: leaked,
        old: None,
    };
    let batch = EventBatch {
        index: 0,
        changes: vec![Arc::new(change)],
    };
    harness.allocator.observe(&batch, harness.now);
    // The leak lasts until the audit, which compares the allocator's state with the store.
    assert!(harness.execute("usage a").contains("available=0"));

    harness.now.instant += AUDIT_DELAY;
    assert!(
        harness
            .run("task second net=a")
            .contains("PENDING a=10.0.0.2/30")
    );
}

#[test]
fn late_write_of_a_failed_pass_is_not_allocated_twice() {
    let mut harness = Harness::new();
    harness.run("network a");
    harness.execute("task late net=a");
    // This pass is treated as failed, which causes a reload, but its write commits later.
    let failed = harness.plan().unwrap();
    harness.execute("task early net=a");
    harness.reload();
    let next = harness.plan().unwrap();
    harness.perform(failed);
    harness.perform(next);
    // Both passes chose 10.0.0.2. `late` keeps it, so `early` must get the next address.
    let changes = harness.run_until_idle();
    assert!(
        changes.contains("task early: PENDING a=10.0.0.3/24"),
        "{changes}"
    );
}

#[test]
fn corrupt_records_do_not_block_other_allocations() {
    let mut harness = Harness::new();
    harness.run("network a subnet=10.0.0.0/30; network b; task original net=a");
    // The /30 has one address for tasks. `duplicate` holds it too, so `x` must wait for both.
    let mut task = harness.get::<Task>("original").unwrap();
    task.id = "duplicate".into();
    harness.put(task.clone());
    task.id = "garbled".into();
    task.networks[0].addresses = vec!["?".into()];
    harness.put(task);
    let mut network = harness.get::<Network>("b").unwrap();
    network.ipam.as_mut().unwrap().configs[0].subnet = "?".into();
    harness.put(network);

    let changes = harness.run("restart; rm task original; network c; task x net=a; task y net=c");
    assert!(
        changes.contains("task x: NEW") && changes.contains("task y: PENDING"),
        "{changes}"
    );
    assert!(
        harness
            .run("rm task duplicate")
            .contains("task x: PENDING a=10.0.0.2/30")
    );
}

#[test]
fn standalone_container_starts_after_its_node_is_attached() {
    let mut harness = Harness::new();
    harness.run("network a subnet=10.0.0.0/24 range=10.0.0.0/30; node n");
    // The virtual IPs use up the range, which leaves no address for the node.
    harness.run("service s1 net=a; service s2 net=a; task t net=a ip=10.0.0.9");
    let task = |harness: &Harness| harness.get::<Task>("t").unwrap();
    harness.put(Task {
        node_id: "n".into(),
        desired_state: TaskState::Accepted as i32,
        ..task(&harness)
    });
    harness.run("state t ACCEPTED; restart");
    assert_eq!(task(&harness).desired_state(), TaskState::Accepted);
    harness.run("rm service s1");
    assert_eq!(task(&harness).desired_state(), TaskState::Running);
}

/// Runs the real event loop, which must observe a plan's writes before it plans again.
#[test]
fn leader_service_does_not_overcommit_a_network() {
    let mut harness = Harness::new();
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_time().start_paused(true).build().unwrap();
    let term = Term {
        raft_term: 1,
        store: harness.store.store(),
        cluster_id: String::new(),
        node_id: String::new(),
        cancel: Default::default(),
    };
    let allocator = Allocator::default().leader_service();
    runtime.spawn(async move { run_term(&term, &[allocator]).await });
    for round in 1..=20 {
        // This requests any /30, which has one address for the two tasks.
        harness.execute(&format!("network n{round} subnet=0.0.0.0/30"));
        harness.execute(&format!(
            "task a{round} net=n{round}; task b{round} net=n{round}"
        ));
        // Virtual time advances only when the allocator is idle.
        runtime.block_on(async { tokio::time::sleep(Duration::from_secs(1)).await });
        let allocated = harness
            .store
            .view(|view| view.task_totals().observed(TaskState::Pending));
        assert_eq!(allocated, round);
    }
}

#[test]
fn oversized_task_reports_an_error() {
    let mut harness = Harness::new();
    // A task embeds a copy of each of its networks, and these two exceed the raft entry limit.
    for id in ["a", "b"] {
        harness.execute(&format!("network {id}"));
        let mut network = harness.get::<Network>(id).unwrap();
        let annotations = network
            .spec
            .get_or_insert_default()
            .annotations
            .get_or_insert_default();
        annotations
            .labels
            .insert("padding".into(), "x".repeat(800_000));
        harness.put(network);
    }
    assert!(
        harness
            .run("task t net=a net=b")
            .contains("task t: NEW task is too large")
    );
}

#[test]
fn node_with_many_attachments_gets_new_ones_in_batches() {
    let mut harness = Harness::new();
    let attachments = |harness: &Harness| harness.get::<Node>("m").unwrap().attachments.len();
    harness.execute("node m");
    for n in 0..103 {
        harness.execute(&format!("network n{n}; task t{n} net=n{n}"));
    }
    harness.run_until_idle();
    // There is no pause while the node is small.
    for n in 0..=100 {
        harness.execute(&format!("assign t{n} m"));
        let pass = harness.plan().unwrap();
        harness.perform(pass);
    }
    for n in [101, 102] {
        harness.execute(&format!("assign t{n} m"));
        assert!(harness.plan().is_none());
    }
    // A new task does not wait for the node.
    harness.execute("task other net=n0");
    let pass = harness.plan().unwrap();
    harness.perform(pass);
    assert_eq!(attachments(&harness), 101);
    harness.now.instant += PAUSE_MAX;
    let pass = harness.plan().unwrap();
    harness.perform(pass);
    assert_eq!(attachments(&harness), 103);
}

#[test]
fn tasks_leave_addresses_for_nodes_whose_writes_are_paused() {
    let mut harness = Harness::new();
    // The network has five addresses. Three tasks get one, and two are held back for the nodes.
    harness.execute("node m; node a; network small subnet=10.9.0.0/29");
    for n in 0..4 {
        harness.execute(&format!("task s{n} net=small"));
    }
    for n in 0..=100 {
        harness.execute(&format!("network n{n}; task t{n} net=n{n}"));
    }
    harness.run_until_idle();
    for n in 0..100 {
        harness.execute(&format!("assign t{n} m"));
    }
    harness.run_until_idle();
    // This write starts a pause.
    harness.execute("assign t100 m");
    let pass = harness.plan().unwrap();
    harness.perform(pass);

    harness.execute("assign s0 m; assign s1 a; assign s2 a");
    while let Some(pass) = harness.plan() {
        harness.perform(pass);
    }
    let attachments =
        |harness: &Harness| ["m", "a"].map(|id| harness.get::<Node>(id).unwrap().attachments.len());
    assert_eq!(attachments(&harness), [101, 0]);
    harness.run_until_idle();
    assert_eq!(attachments(&harness), [102, 1]);
    assert!(harness.get::<Task>("s3").unwrap().networks.is_empty());
}

mod counted {
    use super::*;

    /// Races object changes and leader changes against planned writes. The harness checks for leaks
    /// and duplicates. If the allocator failed to wake a waiting object, a new leader would
    /// allocate that object, so a `restart` of an idle allocator must allocate nothing.
    #[test]
    fn random_interleavings_preserve_invariants() {
        let mut rng = StdRng::seed_from_u64(1);
        let mut harness = Harness::new();
        harness.run("cluster 29 10.0.0.0/24; restart; network ingress ingress subnet=10.9.0.0/28");
        for step in 0..scaled(10_000) {
            let pass = harness.plan();
            harness.execute(&random_command(&mut rng, step));
            if rng.random_bool(0.02) {
                harness.execute("restart");
            } else if let Some(pass) = pass {
                harness.perform(pass);
            }
            if step.is_multiple_of(25) {
                harness.run_until_idle();
                // Only the errors of unallocated (`NEW`) tasks may change.
                let changes = harness.run("restart");
                assert!(
                    changes.lines().all(|line| line.contains("NEW")),
                    "step {step}:\n{changes}"
                );
            }
        }
    }

    #[test]
    fn leader_change_writes_nothing() {
        let mut harness = Harness::new();
        harness.execute("network ingress ingress; node n0; node n1");
        for i in 0..scaled(200) {
            let endpoint = ["", "dnsrr", "port=0/80 port=90/90/host port=0/81"][i % 3];
            let network = format!("net{}", i / 4);
            // With descending IDs, a new leader loads the unallocated objects first. It must not
            // give them addresses or ports that the objects loaded later already hold.
            let s = format!("s{}", 999 - i);
            harness.run(&format!(
                "network {network}; service {s} net={network} {endpoint}; task {s}.1; task {s}.2; \
                 restart"
            ));
            harness.run(&format!("assign {s}.1 n{}", i % 2));
            let applied = harness.store.applied();
            harness.run("restart");
            assert_eq!(harness.store.applied(), applied);
        }
    }

    #[test]
    fn redeploying_a_stack_leaks_nothing() {
        let mut harness = Harness::new();
        harness.run("network ingress ingress subnet=10.9.0.0/29; node n");
        let initial_usage = harness.execute("usage ingress");
        for i in 0..scaled(2000) {
            let deploy = format!("network net{i}; service web net=net{i} port=0/80; task web.1");
            assert!(harness.run(&deploy).contains("PENDING"));
            harness.run(&format!("assign web.1 n; service web net=net{i}"));
            harness.run(&format!("rm service web; rm network net{i}"));
            harness.run("rm task web.1");
            assert_eq!(harness.execute("usage ingress"), initial_usage);
        }
    }
}
