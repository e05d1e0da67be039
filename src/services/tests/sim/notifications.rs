//! Notifications about a simulated cluster, whose leadership moves among three managers.

use std::time::Duration;

use prost_types::Timestamp;
use tokio::time::Instant;

use super::script::ScriptRunner;
use crate::api::findings::Severity;
use crate::services::leader::reconcile::Now;
use crate::services::monitor::diagnose_store;
use crate::services::monitor::notify::decide::{Decider, Observation, Role};
use crate::services::monitor::notify::event::{Event, Rollback};
use crate::services::monitor::notify::{POLL_INTERVAL, stored};
use crate::services::testutil::START_UNIX_SECS;

const MINUTE: Duration = Duration::from_secs(60);

struct Cluster {
    runner: ScriptRunner,
    started: Instant,
    deciders: Vec<Decider>,
    leader: usize,
}

impl Cluster {
    fn new() -> Cluster {
        let runner = ScriptRunner::new();
        let mut cluster = Cluster {
            started: runner.now(),
            runner,
            deciders: Vec::new(),
            leader: 0,
        };
        let now = cluster.now();
        cluster.deciders.resize_with(3, || Decider::new(now));
        cluster.run("cluster");
        cluster
    }

    fn now(&self) -> Now {
        let instant = self.runner.now();
        let seconds = START_UNIX_SECS + (instant - self.started).as_secs() as i64;
        let wall = Timestamp { seconds, nanos: 0 };
        Now { instant, wall }
    }

    fn run(&mut self, commands: &str) {
        self.runner.execute(commands).unwrap();
    }

    fn fail_over(&mut self) {
        self.run("fail-over 2s");
        self.leader = (self.leader + 1) % self.deciders.len();
    }

    /// Lets time pass, and returns what the managers send.
    fn listen(&mut self, duration: Duration) -> Vec<String> {
        let mut events = Vec::new();
        for _ in 0..duration.as_secs() / POLL_INTERVAL.as_secs() {
            self.run(&format!("wait {}s", POLL_INTERVAL.as_secs()));

            let (now, store) = (self.now(), &self.runner.sim.managers.store);
            let mut observation = Observation::new(Role::Follower);
            let problems = store.view(|view| diagnose_store(view, now.wall.seconds));
            observation.findings = problems.into_iter().map(|it| it.finding).collect();
            observation
                .findings
                .retain(|it| it.severity() > Severity::Note);
            observation.recorded = store.view(stored::read);

            // Every manager sees the findings, but only the leader reads the rollbacks.
            for (index, decider) in self.deciders.iter_mut().enumerate() {
                let mut observation = observation.clone();
                if index == self.leader {
                    let read = store.view(|view| Rollback::read(view, decider.rollbacks_since()));
                    (observation.role, observation.rollbacks) = (Role::Leader, read.unwrap());
                }
                events.extend(decider.step(observation, now));
            }

            let open = self.deciders[self.leader].open_findings();
            self.runner.runtime.block_on(stored::write(store, open));
        }

        let describe = |event| match event {
            Event::Appeared(finding) if finding.severity() == Severity::Critical => {
                format!("critical {} {}", finding.check, finding.subject)
            }
            Event::Appeared(finding) => format!("{} {}", finding.check, finding.subject),
            Event::Cleared(finding) => format!("cleared {} {}", finding.check, finding.subject),
            Event::RolledBack(rollback) => format!("rollback of {}", rollback.image),
            Event::Test => unreachable!(),
        };
        events.into_iter().map(describe).collect()
    }
}

#[test]
fn spec_that_no_node_can_prepare_is_sent_although_the_old_task_serves() {
    let mut cluster = Cluster::new();
    // Without restarts there is no crash loop that would raise the alarm instead.
    cluster.run("deploy web condition=none\nwait 30s\nupdate web image=missing");
    assert_eq!(cluster.listen(10 * MINUTE), ["update_blocked web"]);
    let problems = {
        let _clock = cluster.runner.runtime.enter();
        super::doctor::consult(&cluster.runner.sim, "web")
    };
    assert_eq!(problems[0].finding.task_error, "No such image");
    cluster.run("rollback web");
    assert_eq!(cluster.listen(10 * MINUTE), ["cleared update_blocked web"]);
}

#[test]
fn each_automatic_rollback_is_sent_and_no_other() {
    let mut cluster = Cluster::new();
    cluster.run("deploy web failure=rollback\nwait 30s\nupdate web image=second\nwait 30s");
    cluster.run("rollback web");
    assert!(cluster.listen(2 * MINUTE).is_empty());

    // The next deploy replaces the update status before any manager has looked.
    cluster.run("update web image=missing\nwait 30s\nupdate web image=unhealthy");
    let expected = ["rollback of missing", "rollback of unhealthy"];
    assert_eq!(cluster.listen(3 * MINUTE), expected);

    // The leader that rolled back is lost before it has sent anything.
    cluster.run("update web image=missing\nwait 10s");
    cluster.fail_over();
    assert_eq!(cluster.listen(3 * MINUTE), ["rollback of missing"]);
    cluster.fail_over();
    assert!(cluster.listen(MINUTE).is_empty());
}

#[test]
fn drain_reports_only_the_database_and_its_end_outlasts_a_reboot_of_the_leader() {
    let mut cluster = Cluster::new();
    cluster.run("pause n2\npause n3\ndeploy db volume=data");
    cluster.run("deploy proxy volume=certificates affinity=prefer\nwait 30s");
    cluster.run("activate n2\nactivate n3\ndrain n1");
    assert_eq!(cluster.listen(3 * MINUTE), ["volume_unavailable db"]);
    cluster.deciders[cluster.leader] = Decider::new(cluster.now());
    cluster.fail_over();
    cluster.run("activate n1");
    assert_eq!(
        cluster.listen(3 * MINUTE),
        ["cleared volume_unavailable db"]
    );
}

/// Returns a cluster whose database on n1 has been announced as waiting for that node's drain.
fn with_drained_database() -> Cluster {
    let mut cluster = Cluster::new();
    cluster.run("pause n2\npause n3\ndeploy db volume=data\nwait 30s");
    cluster.run("activate n2\nactivate n3\ndrain n1");
    assert_eq!(cluster.listen(MINUTE), ["volume_unavailable db"]);
    cluster
}

/// Lets time pass, and returns what the managers send about the database.
fn news_of_database(cluster: &mut Cluster, duration: Duration) -> Vec<String> {
    let mut events = cluster.listen(duration);
    events.retain(|event| event.ends_with(" db"));
    events
}

#[test]
fn planned_drain_does_not_hide_the_loss_of_the_next_host() {
    let mut cluster = with_drained_database();
    cluster.run("update db on=n2\nwait 20s\npower-off n2");
    cluster.fail_over();
    assert_eq!(
        news_of_database(&mut cluster, 2 * MINUTE),
        ["critical volume_unavailable db"]
    );

    // Draining a host that is already down plans nothing.
    cluster.run("drain n2");
    assert!(news_of_database(&mut cluster, 3 * MINUTE).is_empty());
}

#[test]
fn drained_host_may_reboot_but_not_stay_away() {
    let mut cluster = with_drained_database();
    cluster.run("power-off n1");
    assert!(cluster.listen(14 * MINUTE).is_empty());
    assert_eq!(
        cluster.listen(3 * MINUTE),
        ["critical volume_unavailable db"]
    );

    cluster.run("boot n1\nactivate n1");
    assert_eq!(
        cluster.listen(3 * MINUTE),
        ["cleared volume_unavailable db"]
    );
}

mod integration {
    use super::*;

    #[test]
    #[ignore = "heavy: make test-integration"]
    fn crash_loop_is_sent_once_across_leaders_and_cleared_once() {
        let mut cluster = Cluster::new();
        cluster.run("deploy web image=crashes");
        assert_eq!(cluster.listen(60 * MINUTE), ["crash_loop web"]);
        for _ in 0..4 {
            cluster.fail_over();
            assert!(cluster.listen(3 * MINUTE).is_empty());
        }
        cluster.run("update web image=fixed");
        assert_eq!(cluster.listen(10 * MINUTE), ["cleared crash_loop web"]);
    }
}
