//! Tests of the health checks, gauges and status page, on hand-built snapshots of a cluster's state
//! (`Facts`).

use std::collections::BTreeSet;
use std::sync::Arc;

use prost_types::Timestamp;

use super::facts::Facts;
use super::gauges::Gauges;
use super::workload::{NodeFacts, ServiceFacts, WorkloadFacts};
use super::{checks, page};
use crate::api::admin::{
    BackupSchedule, ConsistencyReport, Fault, MemberStateHash, MemberStatus, NetworkUsage,
    NotifyStatus, StatusResponse, Validity,
};
use crate::api::naming::STACK_LABEL;
use crate::api::time;
use crate::api::types::*;
use crate::services::model::tasks::failures::Failures;
use crate::services::server::proxy::NO_LEADER;
use crate::storage::Store;
use crate::storage::testutil::TestStore;

const DAY: i64 = 86_400;

/// Returns the facts of the leader of three managers, on day 10 of a 100-day certificate.
pub(super) fn healthy() -> Facts {
    let mut facts = Facts::default();
    facts.local.now = 10 * DAY;
    facts.local.disk_free_bytes = Some(1 << 30);
    facts.local.node_certificate = Some(Validity {
        not_before: 0,
        not_after: 100 * DAY,
    });
    let status = &mut facts.local.status;
    (status.is_leader, status.leader_raft_id, status.commit_index) = (true, 1, 10_000);
    status.members.extend((1..=3).map(|raft_id| MemberStatus {
        raft_id,
        node_id: format!("m{raft_id}"),
        name: format!("host{raft_id}"),
        addr: format!("10.0.0.{raft_id}:2377"),
        reachable: true,
        match_index: 10_000,
        ..Default::default()
    }));
    facts
}

/// Returns the findings after a change to a healthy cluster. Asserts that each suggests a command.
fn findings(change: impl FnOnce(&mut Facts)) -> String {
    let mut facts = healthy();
    change(&mut facts);
    let names = checks::evaluate(&facts).into_iter().map(|finding| {
        assert!(finding.fix.contains('`'), "no command: {finding:?}");
        format!("{} {}", finding.severity, finding.check)
    });
    names.collect::<Vec<_>>().join(", ")
}

#[tokio::test]
async fn manager_without_a_driver_in_use_is_named() {
    use crate::services::plugins::{PluginType, Plugins};

    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("disk.sock"), "").unwrap();
    let in_use = ["disk:latest", "nfs:latest"].map(|name| (name.into(), PluginType::CsiController));
    let plugins = Plugins::in_dir(dir.path().to_owned());
    let missing = super::drivers::missing(&plugins, &in_use.into()).await;
    assert_eq!(Vec::from_iter(missing.keys()), ["nfs:latest"]);
    let found = findings(|facts| facts.local.missing_plugins = missing);
    assert_eq!(found, "warning plugin_missing");
}

#[test]
fn election_is_not_a_lost_quorum() {
    // Arguments: seconds without a leader, and how many of the three managers are unreachable.
    let leaderless = |seconds, unreachable: usize| {
        findings(|facts| {
            let status = &mut facts.local.status;
            (
                status.is_leader,
                status.leader_raft_id,
                status.leaderless_seconds,
            ) = (false, 0, seconds);
            for member in &mut status.members[..unreachable] {
                member.reachable = false;
            }
        })
    };
    assert_eq!(leaderless(2, 1), "warning manager_unreachable");
    assert_eq!(leaderless(31, 0), "critical quorum_lost");
    assert!(leaderless(0, 2).starts_with("critical manager_cut_off"));
}

/// Returns the facts of the follower `m2`, which reaches both other managers.
fn healthy_peer() -> super::facts::Manager {
    let mut peer = healthy().local;
    (peer.status.is_leader, peer.status.node_id) = (false, "m2".into());
    peer
}

#[test]
fn broken_link_is_neither_a_lost_quorum_nor_a_stopped_manager() {
    // `m3` does not hear the leader, `m1`.
    let mut facts = healthy();
    let status = &mut facts.local.status;
    (status.is_leader, status.node_id) = (false, "m3".into());
    (status.leader_raft_id, status.leaderless_seconds) = (0, 45);
    status.members[0].reachable = false;
    let error = checks::explain_no_leader(status.clone());
    assert!(
        error.contains("cut off") && !error.contains("recover"),
        "{error}"
    );
    facts.peers.push(healthy_peer());
    let messages = checks::evaluate(&facts).into_iter().map(|it| it.message);
    assert_eq!(
        Vec::from_iter(messages),
        ["manager host3 cannot reach manager host1 at 10.0.0.1:2377, which is running"]
    );
}

#[test]
fn slow_disk_of_another_manager_is_named() {
    let mut peer = healthy_peer();
    peer.status.slow_disk = true;
    peer.status.slowest_recent_fsync_ms = 8000;
    let mut facts = healthy();
    facts.peers.push(peer);
    assert_eq!(
        checks::evaluate(&facts)[0].message,
        "the disk of manager host2 is slow: each fsync takes seconds, and the slowest took 8000 ms"
    );
}

#[test]
fn erasure_is_reported_once_it_has_been_pending_for_a_minute() {
    let found = |age: i64, uptime_seconds: u64, is_done: bool, awaited: &[&str]| {
        findings(|facts| {
            facts.local.status.uptime_seconds = uptime_seconds;
            facts.local.status.erasure = Some(crate::api::admin::Erasure {
                requested_unix_seconds: facts.local.now - age,
                is_done,
                awaited_services: awaited.iter().map(|name| name.to_string()).collect(),
                ..Default::default()
            });
        })
    };
    assert_eq!(found(60, 600, false, &[]), "warning manager_unhealthy");
    assert_eq!(found(60, 600, true, &["web"]), "warning manager_unhealthy");
    assert_eq!(found(60, 600, true, &[]), "");
    assert_eq!(found(59, 600, false, &["web"]), "");
    assert_eq!(found(DAY, 59, false, &[]), "");
}

#[test]
fn frequent_elections_are_reported_with_the_slowest_fsyncs() {
    assert_eq!(
        findings(|facts| facts.local.status.recent_elections = 4),
        ""
    );
    let (mut facts, mut peer) = (healthy(), healthy_peer());
    facts.local.status.node_id = "m1".into();
    facts.local.status.slowest_recent_fsync_ms = 3;
    peer.status.recent_elections = 14;
    peer.status.slowest_recent_fsync_ms = 13_000;
    facts.peers.push(peer);
    assert_eq!(
        checks::evaluate(&facts)[0].message,
        "the managers have elected 14 leaders in 15 minutes; the slowest fsync was 3 ms on host1, \
         13000 ms on host2"
    );
}

/// Returns the status of `m1` after both other managers have stopped.
pub(super) fn without_quorum() -> StatusResponse {
    let mut status = healthy().local.status;
    (status.is_leader, status.leader_raft_id) = (false, 0);
    for member in &mut status.members[1..] {
        (member.reachable, member.stopped) = (false, true);
    }
    status
}

#[test]
fn no_leader_error_names_the_missing_managers_and_one_remedy() {
    assert_eq!(
        checks::explain_no_leader(without_quorum())
            .strip_prefix(NO_LEADER)
            .unwrap(),
        " Cause: the managers have no quorum: 1 of 3 reachable, 2 needed; manager host2 at \
         10.0.0.2:2377 is unreachable; manager host3 at 10.0.0.3:2377 is unreachable. Fix: start \
         the missing managers; if they are lost for good, run `swarmctl cluster recover`"
    );
}

/// Returns the status of `m1`, which has run for `uptime_seconds` and has reached no other manager.
fn silent_peers(uptime_seconds: u64) -> StatusResponse {
    let mut status = without_quorum();
    (status.raft_id, status.node_id) = (1, "m1".into());
    status.uptime_seconds = uptime_seconds;
    for member in &mut status.members {
        member.stopped = false;
    }
    status
}

#[test]
fn recovery_is_advised_only_by_a_voter_that_has_waited_for_its_peers() {
    type Change = fn(&mut StatusResponse);
    const WAIT: &str = "warning manager_unhealthy";
    let cases: [(&str, u64, Change, &str); 7] = [
        ("just started", 0, |_| {}, WAIT),
        ("still silent", 11, |_| {}, WAIT),
        ("silent for good", 12, |_| {}, "critical manager_cut_off"),
        (
            "both refuse",
            0,
            |status| {
                status.members[1..]
                    .iter_mut()
                    .for_each(|it| it.stopped = true)
            },
            "critical quorum_lost",
        ),
        ("empty log", 600, |status| status.members.clear(), WAIT),
        ("catching up", 600, |status| status.raft_id = 4, WAIT),
        (
            "learner",
            600,
            |status| status.members[0].learner = true,
            WAIT,
        ),
    ];

    for (case, uptime_seconds, change, expected) in cases {
        let mut status = silent_peers(uptime_seconds);
        change(&mut status);
        let error = checks::explain_no_leader(status.clone());
        let found = findings(|facts| facts.local.status = status);
        if expected == WAIT {
            assert_eq!(found, WAIT, "{case}");
            assert!(
                !error.contains("recover") && !error.contains("reachable"),
                "{error}"
            );
        } else {
            assert!(found.starts_with(expected), "{case}: {found}");
            assert!(error.contains("cluster recover"), "{case}: {error}");
        }
    }
}

#[test]
fn manager_that_has_just_started_is_not_blamed_for_missing_contacts() {
    // `m2` has restarted. Each change is a contact that is missing, with the finding if that lasts.
    type Change = fn(&mut Facts);
    let cases: [(Change, &str); 4] = [
        (
            |facts| facts.peers[0].status.members[2].reachable = false,
            "warning manager_unreachable",
        ),
        (
            |facts| facts.local.status.members[1].reachable = false,
            "warning manager_unreachable",
        ),
        (
            |facts| {
                let member = &mut facts.local.status.members[1];
                (member.reachable, member.stopped) = (false, true);
            },
            "warning manager_unreachable",
        ),
        (
            |facts| facts.peers[0].host.pairing_error = "connection refused".into(),
            "critical pairing_failed",
        ),
    ];

    for (change, lasting) in cases {
        for (uptime_seconds, expected) in [(1, "warning manager_unhealthy"), (12, lasting)] {
            let found = findings(|facts| {
                let mut peer = healthy_peer();
                (peer.status.raft_id, peer.status.uptime_seconds) = (2, uptime_seconds);
                facts.peers.push(peer);
                change(facts);
            });
            assert_eq!(found, expected);
        }
    }
}

#[test]
fn forced_recovery_is_not_advised_while_the_quorum_may_return() {
    let advice = |change: fn(&mut StatusResponse)| {
        let mut status = without_quorum();
        change(&mut status);
        // Each finding has a command.
        findings(|facts| facts.local.status = status.clone());
        let findings = checks::evaluate_status(status.clone());
        let quorum_lost = findings.iter().find(|each| each.check == "quorum_lost");
        let fix = quorum_lost.unwrap().fix.clone();
        assert!(checks::explain_no_leader(status).ends_with(&fix), "{fix}");
        assert!(
            !format!("{findings:?}").contains("cluster recover"),
            "{findings:?}"
        );
        fix
    };
    assert!(advice(|status| status.members[2].set_fault(Fault::Locked)).contains("unlock"));
    assert!(advice(|status| status.members[2].set_fault(Fault::DiskFull)).contains("free space"));
    assert!(advice(|status| status.members[2].set_fault(Fault::Untrusted)).contains("10.0.0.3"));
    assert!(advice(|status| status.members[0].set_fault(Fault::Storage)).contains("repair"));
    assert!(advice(|status| status.untrusted_addrs.push("other:1".into())).contains("other:1"));
    assert!(advice(|status| status.split_brain.push(Default::default())).contains("rejoin"));
    // A quorum is reachable, but has not elected a leader for a minute.
    advice(|status| (status.members[2].reachable, status.leaderless_seconds) = (true, 60));
}

#[test]
fn of_the_fenced_managers_only_the_replaced_host_is_told_to_turn_off() {
    use crate::api::admin::{KeepReason, SplitBrainPeer};

    for (is_replaced, expected) in [(true, "turn off this host"), (false, "swarm-db rejoin")] {
        let mut facts = healthy();
        let mut peer = healthy_peer();
        for (manager, is_same_node) in [(&mut facts.local, is_replaced), (&mut peer, !is_replaced)]
        {
            manager.status.fenced = true;
            manager.status.split_brain.push(SplitBrainPeer {
                addr: "10.0.0.9:2377".into(),
                keep: true,
                keep_reason: KeepReason::Leader.into(),
                is_same_node,
                ..Default::default()
            });
        }
        facts.peers.push(peer);

        let fix = checks::evaluate(&facts).remove(0).fix;
        assert!(fix.contains(expected), "{fix}");
    }
}

#[test]
fn demotion_is_reported_while_it_would_cost_the_quorum() {
    let deferred = |seconds, is_third_reachable, leader| {
        let mut status = healthy().local.status;
        status.members[1].demotion_seconds = Some(seconds);
        (status.members[2].reachable, status.leader_raft_id) = (is_third_reachable, leader);
        let mut messages = checks::evaluate_status(status)
            .into_iter()
            .map(|each| each.message);
        messages.find(|message| message.starts_with("demotion of manager host2 is deferred"))
    };
    assert_eq!(deferred(0, true, 1), None);
    assert!(deferred(60, true, 1).unwrap().contains("catching up"));
    assert!(deferred(0, false, 1).unwrap().contains("2 are needed"));
    assert_eq!(deferred(0, false, 0), None);
}

#[test]
fn differing_ticks_and_diverged_managers_are_named() {
    let mut status = healthy().local.status;
    status.raft_id = 1;
    // The third manager has not been contacted.
    (
        status.members[0].raft_tick_ms,
        status.members[1].raft_tick_ms,
    ) = (100, 1000);
    let hashes = status.members.iter().map(|member| MemberStateHash {
        raft_id: member.raft_id,
        node_id: member.node_id.clone(),
        differs: member.raft_id == 2,
        ..Default::default()
    });
    status.consistency = Some(ConsistencyReport {
        index: 7,
        outcome: "different".into(),
        members: hashes.collect(),
        ..Default::default()
    });
    let messages = checks::evaluate_status(status)
        .into_iter()
        .map(|each| each.message);
    assert_eq!(
        Vec::from_iter(messages),
        [
            "the managers hold different data: the majority differs from host2",
            "raft ticks differ: 1000 ms on host2, 100 ms on host1"
        ]
    );
}

#[test]
fn marked_manager_is_reported_without_the_leader_that_checked_it() {
    let mut status = healthy().local.status;
    status.members[2].diverged = true;
    status.members[2].set_fault(Fault::Storage);
    assert_eq!(
        findings(|facts| facts.local.status = status.clone()),
        "critical state_diverged"
    );

    // The leader is lost, and the other two elect none.
    status.is_leader = false;
    status.leader_raft_id = 0;
    status.leaderless_seconds = 31;
    status.members[0].reachable = false;
    let found = checks::evaluate_status(status);
    assert_eq!(found[0].check, "quorum_lost");
    let recovery = "`swarmctl cluster recover` on the manager at 10.0.0.3:2377";
    assert!(found[0].fix.contains(recovery), "{found:?}");
    assert_eq!(found[1].check, "state_diverged");
    assert!(found[1].fix.starts_with("start or repair"), "{found:?}");
}

#[test]
fn remedy_for_a_diverged_manager_names_its_own_directory() {
    let mut facts = healthy();
    facts.local.status.state_dir = "/srv/leader".into();
    facts.local.status.members[1].diverged = true;
    let mut peer = healthy_peer();
    peer.status.state_dir = "/srv/diverged".into();
    facts.peers.push(peer);

    let fix = checks::evaluate(&facts).remove(0).fix;
    assert!(fix.contains("swarm-db rejoin /srv/diverged"), "{fix}");
}

#[test]
fn replication_problems_are_reported() {
    // A follower that is far behind, but catches up, needs no operator.
    assert_eq!(
        findings(|facts| facts.local.status.members[1].match_index = 1),
        ""
    );
    assert_eq!(
        findings(|facts| facts.local.status.members[1].stalled = true),
        "warning follower_lag"
    );
    let without_writes = findings(|facts| {
        facts.local.status.members[1].stalled = true;
        facts.local.status.members[2].reachable = false;
    });
    assert_eq!(
        without_writes,
        "critical follower_lag, warning manager_unreachable"
    );
    assert_eq!(
        findings(|facts| facts.local.status.split_brain.push(Default::default())),
        "critical split_brain"
    );
    let with_outcome = |result: &str| {
        let report = ConsistencyReport {
            outcome: result.to_owned(),
            ..Default::default()
        };
        findings(|facts| facts.local.status.consistency = Some(report))
    };
    assert_eq!(
        ["same", "no majority"].map(with_outcome),
        ["", "critical state_diverged"]
    );
    assert_eq!(
        findings(|facts| facts.store_error = Some("corrupt".into())),
        "critical manager_unhealthy"
    );
}

#[test]
fn certificate_is_reported_only_after_its_renewal_window() {
    // The certificate lasts 100 days. Less than 15 left is a warning, and less than 3 is critical.
    let on_day = |day| findings(|facts| facts.local.now = day * DAY);
    let (warning, critical) = (
        "warning certificate_expiring",
        "critical certificate_expiring",
    );
    assert_eq!(
        [80, 86, 98, 101].map(on_day),
        ["", warning, critical, critical]
    );
}

#[test]
fn backup_is_stale_after_two_intervals() {
    // Arguments: backup interval, time of the last backup, uptime. Today is day 10. An interval of
    // 0 means no schedule, and a time of 0 no backup yet.
    let findings_with = |interval: i64, last_unix_seconds, uptime: i64| {
        findings(|facts| {
            facts.local.status.uptime_seconds = uptime as u64;
            facts.local.status.backups = Some(BackupSchedule {
                interval_seconds: interval as u64,
                last_unix_seconds,
                ..Default::default()
            });
        })
    };
    assert_eq!(
        [
            findings_with(DAY, 8 * DAY, 0),
            findings_with(DAY, 0, DAY),
            findings_with(0, 1, 0)
        ],
        [""; 3]
    );
    assert_eq!(
        [
            findings_with(DAY, 7 * DAY, 0),
            findings_with(DAY, 0, 3 * DAY)
        ],
        ["warning backup_stale"; 2]
    );
}

#[test]
fn backup_is_stale_if_it_lacks_an_old_change() {
    let findings_after = |minutes: i64| {
        findings(|facts| {
            facts.local.status.backups = Some(BackupSchedule {
                interval_seconds: DAY as u64,
                last_unix_seconds: 9 * DAY,
                unsaved_since_unix_seconds: 10 * DAY - 60 * minutes,
                ..Default::default()
            });
        })
    };
    assert_eq!([29, 30].map(findings_after), ["", "warning backup_stale"]);
}

#[test]
fn manager_that_cannot_notify_is_reported() {
    // Arguments: the errors of this manager's receivers and of a peer's, if they have any.
    let findings_with = |local: Option<&[&str]>, peer: Option<&[&str]>| {
        let status = |errors: &[&str]| NotifyStatus {
            errors: errors.iter().map(|error| error.to_string()).collect(),
        };
        findings(|facts| {
            facts.local.notify = local.map(status);
            facts.peers.push(Default::default());
            facts.peers[0].notify = peer.map(status);
        })
    };
    let (works, fails) = (Some(&[][..]), Some(&["refused"][..]));
    assert_eq!(findings_with(None, None), "");
    assert_eq!(findings_with(works, works), "");
    assert_eq!(findings_with(works, fails), "warning notify_failed");
    assert_eq!(findings_with(None, works), "warning notify_failed");
}

#[test]
fn engine_manager_endangers_data() {
    let findings_with = |is_engine, is_stateful| {
        findings(|facts| {
            facts.local.status.members[1].engine = is_engine;
            let mut service = ServiceFacts::default();
            service.data.is_stateful = is_stateful;
            facts.workload = Arc::new(WorkloadFacts {
                services: [("db".to_owned(), service)].into(),
                ..Default::default()
            });
        })
    };
    assert_eq!(findings_with(false, true), "");
    assert_eq!(findings_with(true, false), "");
    assert_eq!(findings_with(true, true), "warning volume_unprotected");
}

#[test]
fn manager_that_would_start_a_stopped_service_is_reported() {
    for (is_engine, is_stopped, expected) in [
        (true, true, "warning labels_ignored"),
        (true, false, ""),
        (false, true, ""),
    ] {
        let found = findings(|facts| {
            facts.local.status.members[1].engine = is_engine;
            let mut db = ServiceFacts::default();
            let spec = Arc::make_mut(&mut db.service).spec.get_or_insert_default();
            spec.annotations.get_or_insert_default().name = "db".to_owned();
            crate::api::stack::set_stopped(spec, is_stopped);
            facts.workload = Arc::new(WorkloadFacts {
                services: [("db".to_owned(), db)].into(),
                ..Default::default()
            });
        });
        assert_eq!(found, expected, "Engine: {is_engine}");
    }
}

#[test]
fn missing_budget_is_reported() {
    use crate::api::labels::MAX_UNAVAILABLE_LABEL;
    use crate::api::types::{ReplicatedService, service_spec};
    let budget = (MAX_UNAVAILABLE_LABEL, "1");
    for (labels, expected) in [(vec![budget], ""), (vec![], "budget_missing")] {
        findings(|facts| {
            let mut db = ServiceFacts::default();
            db.data.is_stateful = true;
            let spec = Arc::make_mut(&mut db.service).spec.get_or_insert_default();
            spec.mode = Some(service_spec::Mode::Replicated(ReplicatedService {
                replicas: 3,
            }));
            let annotations = spec.annotations.get_or_insert_default();
            annotations.name = "etcd".to_owned();
            for &(label, value) in &labels {
                annotations
                    .labels
                    .insert(label.to_owned(), value.to_owned());
            }
            facts.workload = Arc::new(WorkloadFacts {
                services: [("etcd".to_owned(), db)].into(),
                ..Default::default()
            });
            let mut found = checks::diagnose(facts);
            found.retain(|it| it.message.ends_with("etcd"));
            assert_eq!(
                String::from_iter(found.into_iter().map(|it| it.check)),
                expected
            );
        });
    }
}

#[test]
fn nearly_full_network_is_reported() {
    let with_free = |free| {
        findings(|facts| {
            facts.local.networks.push(NetworkUsage {
                name: "app".into(),
                used: 256 - free,
                free,
            })
        })
    };
    // The warning starts below 10% free.
    assert_eq!([26, 25].map(with_free), ["", "warning addresses_low"]);
}

#[test]
fn failed_and_missed_runs_are_reported() {
    let change = |facts: &mut Facts| {
        let mut job = ServiceFacts::default();
        (job.schedule.failure, job.schedule.missed) = ("exit 1".to_owned(), DAY);
        facts.workload = Arc::new(WorkloadFacts {
            services: [("job".to_owned(), job)].into(),
            ..Default::default()
        });
    };
    assert_eq!(findings(change), "warning job_failed, warning job_missed");
    let mut facts = healthy();
    change(&mut facts);
    let text = Gauges::new(&facts).unwrap().encode().unwrap();
    for reason in ["failed", "missed"] {
        assert!(text.contains(&format!("_failing_jobs{{reason=\"{reason}\"}} 1")));
    }
}

#[test]
fn job_that_waits_for_a_clock_that_was_set_back_is_reported() {
    // Arguments: the last scheduled time that was served, and the next one. Today is day 10.
    let findings_with = |served, next_run| {
        findings(|facts| {
            let mut job = ServiceFacts::default();
            job.schedule.served = served;
            job.next_run = Some(next_run);
            facts.workload = Arc::new(WorkloadFacts {
                now: 10 * DAY,
                services: [("job".to_owned(), job)].into(),
                ..Default::default()
            });
        })
    };
    let in_an_hour = 10 * DAY + 3600;
    assert_eq!(findings_with(in_an_hour, in_an_hour), "warning job_waiting");
    assert_eq!(findings_with(in_an_hour, 11 * DAY), "");
    assert_eq!(findings_with(10 * DAY, 10 * DAY), "");
}

#[test]
fn findings_of_one_check_are_bounded() {
    let down = |id: u32| {
        (
            id.to_string(),
            NodeFacts {
                state: node_status::State::Down,
                ..Default::default()
            },
        )
    };
    let workload = Arc::new(WorkloadFacts {
        nodes: (0..1000).map(down).collect(),
        ..Default::default()
    });
    let findings = checks::evaluate(&Facts {
        workload,
        ..healthy()
    });
    // Twenty findings, and one that counts the rest.
    assert_eq!(findings.len(), 21);
    assert_eq!(findings[20].message, "980 more findings of this kind");
}

#[test]
fn findings_of_one_stack_do_not_displace_those_of_another() {
    let failed_job = |stack: &str, number: u32| {
        let name = format!("{stack}_{number}");
        let mut service = Service::default();
        service.spec.get_or_insert_default().annotations = Some(Annotations {
            name: name.clone(),
            labels: [(STACK_LABEL.to_owned(), stack.to_owned())].into(),
            ..Default::default()
        });
        let mut job = ServiceFacts {
            service: Arc::new(service),
            ..Default::default()
        };
        job.schedule.failure = "exit 1".to_owned();
        (name, job)
    };
    let crowd = (0..100).map(|number| failed_job("app", number));
    let workload = Arc::new(WorkloadFacts {
        services: crowd.chain([failed_job("shop", 0)]).collect(),
        ..Default::default()
    });
    let findings = checks::evaluate(&Facts {
        workload,
        ..healthy()
    });
    assert_eq!(findings[19].subject, "shop_0");
    assert_eq!(findings[20].message, "81 more findings of this kind");
}

/// Returns a store with a service of one replica.
async fn store_with_service() -> TestStore {
    let spec = ServiceSpec {
        annotations: Some(Annotations {
            name: "web".into(),
            ..Default::default()
        }),
        mode: Some(service_spec::Mode::Replicated(ReplicatedService {
            replicas: 1,
        })),
        ..Default::default()
    };
    let service = Service {
        id: "web".into(),
        spec: Some(spec),
        ..Default::default()
    };
    let store = TestStore::new();
    store.store().update(|tx| tx.create(service)).await.unwrap();
    store
}

/// Adds a task that entered `state` at `seconds`.
async fn add_task(store: &Store, state: TaskState, seconds: i64) -> Arc<Task> {
    let desired = if state == TaskState::Failed {
        TaskState::Shutdown
    } else {
        TaskState::Running
    };
    let task = Task {
        id: crate::api::ids::new_id(),
        service_id: "web".into(),
        service_annotations: Some(Shared::new(Annotations {
            name: "web".into(),
            ..Default::default()
        })),
        slot: 1,
        desired_state: desired.into(),
        status: Some(TaskStatus {
            state: state.into(),
            err: "invalid variable PASSWORD=hunter2".into(),
            applied_at: Some(Timestamp { seconds, nanos: 0 }),
            ..Default::default()
        }),
        ..Default::default()
    };
    store.update(|tx| tx.create(task)).await.unwrap()
}

fn facts_at(store: &Store, now: i64) -> Facts {
    Facts {
        workload: Arc::new(store.view(|view| WorkloadFacts::read(view, now)).unwrap()),
        ..healthy()
    }
}

#[tokio::test]
async fn task_that_its_node_does_not_start_is_reported() {
    let test_store = store_with_service().await;
    let (store, now) = (test_store.store(), time::now().seconds);
    let mut node = Node {
        id: "n1".into(),
        ..Default::default()
    };
    node.status
        .get_or_insert_default()
        .set_state(node_status::State::Ready);
    store.update(|tx| tx.create(node)).await.unwrap();
    let mut stored = add_task(&store, TaskState::New, now).await;
    let findings_after = |secs| findings(|facts| *facts = facts_at(&store, now + secs));
    for (state, patience, check, text) in [
        (
            TaskState::Assigned,
            120,
            "node_stuck",
            "n1 has not accepted",
        ),
        (
            TaskState::Preparing,
            300,
            "task_stuck",
            "preparing on node n1",
        ),
        (
            TaskState::Starting,
            300,
            "task_stuck",
            "starting on node n1",
        ),
    ] {
        let mut task = Task::clone(&stored);
        task.node_id = "n1".into();
        task.status.get_or_insert_default().set_state(state);
        stored = store.update(|tx| tx.update(task)).await.unwrap();
        assert_eq!(findings_after(patience - 1), "");
        assert_eq!(findings_after(patience), format!("warning {check}"));
        let message = checks::evaluate(&facts_at(&store, now + DAY))
            .remove(0)
            .message;
        assert!(
            message.contains(text) && !message.contains("hunter2"),
            "{message}"
        );
    }
}

#[tokio::test]
async fn crash_loop_starts_at_three_failures_and_ends_with_a_stable_task() {
    let test_store = store_with_service().await;
    let (store, now) = (test_store.store(), time::now().seconds + DAY);
    let findings_at = |time| findings(|facts| *facts = facts_at(&store, time));
    // A failed task without a replacement, until the next task is added.
    add_task(&store, TaskState::Failed, now).await;
    assert_eq!(findings_at(now), "warning restarts_exhausted");
    let mut stored = add_task(&store, TaskState::Running, now).await;
    for count in [2, 3] {
        // Fewer than three failures are recorded so far.
        assert_eq!(findings_at(now), "");
        let mut task = Task::clone(&stored);
        Failures {
            count,
            error: task.status().err.clone(),
        }
        .record(&mut task);
        stored = store.update(|tx| tx.update(task)).await.unwrap();
    }
    assert_eq!(
        // A task counts as stable once it has run for a minute.
        [now + 59, now + 60].map(findings_at),
        ["warning crash_loop", ""]
    );

    // The task's error may contain secrets: the finding has it, but the status page must not.
    let facts = facts_at(&store, now);
    assert!(checks::evaluate(&facts)[0].task_error.contains("hunter2"));
    let page = page::status(&facts, &page::TasksByNode::new()).to_string();
    assert!(
        page.contains("crash_loop") && !page.contains("hunter2"),
        "{page}"
    );
}

#[tokio::test]
async fn page_shows_a_service_without_a_task_as_down_and_a_job_with_its_runs() {
    let test_store = store_with_service().await;
    let store = test_store.store();
    let row = || page::status(&facts_at(&store, 100), &Default::default())["services"][0].take();
    add_task(&store, TaskState::Failed, 1).await;
    assert_eq!(row()["down"], true);
    let running = add_task(&store, TaskState::Running, 2).await;
    assert_eq!(row()["down"], false);
    assert!(row()["job"].is_null());

    let stored = store.view(|view| view.get::<Service>("web")).unwrap();
    let mut job = Arc::unwrap_or_clone(stored.unwrap());
    let spec = job.spec.get_or_insert_default();
    spec.mode = Some(service_spec::Mode::ReplicatedJob(ReplicatedJob {
        max_concurrent: 1,
        total_completions: 1,
    }));
    let labels = &mut spec.annotations.get_or_insert_default().labels;
    labels.insert("swarmmanager.schedule".into(), "@daily".into());
    let (seconds, nanos) = (7, 0);
    job.job_status.get_or_insert_default().last_execution = Some(Timestamp { seconds, nanos });
    store.update(|tx| tx.update(job)).await.unwrap();
    let deleted = store.update(|tx| tx.delete::<Task>(&running.id)).await;
    deleted.unwrap();
    let runs = serde_json::json!({ "last": 7, "failed": false, "next": DAY });
    assert_eq!((&row()["job"], &row()["down"]), (&runs, &false.into()));
}

#[tokio::test]
async fn page_shows_a_wait_for_a_cluster_volume() {
    let test_store = store_with_service().await;
    let store = test_store.store();
    let spec = TaskSpec {
        runtime: Some(task_spec::Runtime::Container(ContainerSpec {
            mounts: vec![Mount {
                r#type: mount::Type::Cluster.into(),
                source: "data".into(),
                ..Default::default()
            }],
            ..Default::default()
        })),
        ..Default::default()
    };
    let stored = store.view(|view| view.get::<Service>("web")).unwrap();
    let mut service = Arc::unwrap_or_clone(stored.unwrap());
    service.spec.get_or_insert_default().task = Some(Shared::new(spec.clone()));
    store.update(|tx| tx.update(service)).await.unwrap();
    let mut task = Task::clone(&*add_task(&store, TaskState::Pending, 1).await);
    task.spec = Some(Shared::new(spec));
    let created_at = task.meta().created_at.unwrap();
    store.update(|tx| tx.update(task)).await.unwrap();

    let facts = facts_at(&store, created_at.seconds);
    let row = page::status(&facts, &Default::default())["services"][0].take();
    let text = "waits for volume data (it does not exist)";
    let expected = serde_json::json!([{ "count": 1, "text": text, "style": "busy" }]);
    assert_eq!(row["waits"], expected);
}

#[tokio::test]
async fn page_expects_no_task_of_a_command_that_has_succeeded() {
    let test_store = store_with_service().await;
    let store = test_store.store();
    let once = TaskSpec {
        restart: Some(RestartPolicy {
            condition: restart_policy::RestartCondition::None.into(),
            ..Default::default()
        }),
        ..Default::default()
    };
    let stored = store.view(|view| view.get::<Service>("web")).unwrap();
    let mut service = Arc::unwrap_or_clone(stored.unwrap());
    service.spec.get_or_insert_default().task = Some(Shared::new(once.clone()));
    store.update(|tx| tx.update(service)).await.unwrap();
    let mut task = Task::clone(&*add_task(&store, TaskState::Complete, 1).await);
    task.spec = Some(Shared::new(once));
    task.desired_state = TaskState::Shutdown.into();
    store.update(|tx| tx.overwrite(task)).await.unwrap();

    let row = page::status(&facts_at(&store, 100), &Default::default())["services"][0].take();
    assert_eq!(row["desired"], 0);
    assert_eq!(row["down"], false);
}

#[tokio::test]
async fn page_counts_no_task_of_a_node_that_has_not_connected_since_a_restore() {
    use crate::api::admin::RestorePhase;
    use crate::services::model::restore::set_phase;

    let test_store = store_with_service().await;
    let store = test_store.store();
    let node = Node {
        id: "n1".into(),
        ..Default::default()
    };
    let mut node = Node::clone(&store.update(|tx| tx.create(node)).await.unwrap());
    let mut task = Task::clone(&*add_task(&store, TaskState::Running, 1).await);
    task.node_id = "n1".into();
    store.update(|tx| tx.overwrite(task)).await.unwrap();
    let shown = || {
        let page = page::status(&facts_at(&store, 100), &Default::default());
        format!(
            "{} {}",
            page["services"][0]["running"], page["nodes"][0]["awaited"]
        )
    };

    // After a mere change of leader, the node's state is unknown too.
    assert_eq!(shown(), "1 false");
    store
        .update(|tx| set_phase(tx, RestorePhase::Comparing))
        .await
        .unwrap();
    assert_eq!(shown(), "0 true");

    node.status
        .get_or_insert_default()
        .set_state(node_status::State::Ready);
    store.update(|tx| tx.update(node)).await.unwrap();
    assert_eq!(shown(), "1 false");
}

#[test]
fn page_is_stale_without_a_leader() {
    let mut facts = healthy();
    let status = |facts: &Facts| page::status(facts, &page::TasksByNode::new());
    assert_eq!(status(&facts)["stale"], false);
    (
        facts.local.status.is_leader,
        facts.local.status.leader_raft_id,
    ) = (false, 0);
    assert_eq!(status(&facts)["stale"], true);
}

#[tokio::test]
async fn failing_task_changes_exactly_two_gauges() {
    let test_store = store_with_service().await;
    let store = test_store.store();
    let scrape = || -> BTreeSet<String> {
        let text = Gauges::new(&facts_at(&store, 0)).unwrap().encode().unwrap();
        text.lines().map(str::to_owned).collect()
    };
    let mut task = Task::clone(&*add_task(&store, TaskState::Running, 0).await);
    let before = scrape();
    task.status.as_mut().unwrap().set_state(TaskState::Failed);
    store.update(|tx| tx.update(task)).await.unwrap();
    let expected = [
        "swarm_manager_tasks_total{state=\"failed\"} 1",
        "swarm_manager_tasks_total{state=\"running\"} 0",
    ];
    assert_eq!(Vec::from_iter(&scrape() - &before), expected);
    // There is one series per task state.
    assert_eq!(
        before
            .iter()
            .filter(|line| line.starts_with("swarm_manager_tasks_total"))
            .count(),
        14
    );
}

#[test]
fn task_with_a_stale_socket_is_replaced_not_restarted() {
    let mut facts = healthy();
    let task = format!("web.1.{}", crate::api::ids::new_id());
    facts.local.host.stale_mounts = vec![task, "a.b.c".into()];
    let found = checks::evaluate(&facts);
    assert_eq!(
        found[0].fix,
        "run `docker service update --force web` there"
    );
    assert_eq!(found[1].fix, "run `docker restart a.b.c` there");
}

#[test]
fn bypassed_protection_is_reported() {
    let found = findings(|facts| {
        facts.local.host.bypassed_plugins.push("opa".into());
        facts.local.status.autolock = true;
        let backups = facts.local.status.backups.get_or_insert_default();
        backups.unprotected = vec!["/backups/older".into(), "/backups/old".into()];
    });
    assert_eq!(found, "warning plugin_bypassed, warning backup_unprotected");
}

#[test]
fn manager_that_lacks_the_backup_settings_of_another_is_reported() {
    use crate::api::admin::BackupSchedule;

    let schedule = |has_passphrase, stays_on_host, leaves_host| BackupSchedule {
        interval_seconds: 86_400,
        has_passphrase,
        stays_on_host,
        leaves_host,
        ..Default::default()
    };
    let default = schedule(Some(false), true, false);
    let encrypted = schedule(Some(true), true, false);
    let as_in_the_guide = schedule(Some(true), false, true);
    let without_its_mount = schedule(Some(true), false, false);
    let of_version_0_10 = schedule(None, false, false);

    for (own, other, expected) in [
        (
            &default,
            &as_in_the_guide,
            "have no passphrase and stay on its host",
        ),
        (&default, &encrypted, "have no passphrase"),
        (&encrypted, &as_in_the_guide, "stay on its host"),
        (&default, &default, ""),
        (&as_in_the_guide, &as_in_the_guide, ""),
        (&encrypted, &without_its_mount, ""),
        (&as_in_the_guide, &of_version_0_10, ""),
    ] {
        let (mut facts, mut peer) = (healthy(), healthy_peer());
        facts.local.status.node_id = "m1".into();
        facts.local.status.backups = Some(own.clone());
        peer.status.backups = Some(other.clone());
        facts.peers.push(peer);

        let mut found = checks::evaluate(&facts);
        found.retain(|finding| finding.check == "backup_uneven");
        let messages = Vec::from_iter(found.into_iter().map(|finding| finding.message));
        let message = format!("the backups of manager host1 {expected}, unlike those of host2");
        assert_eq!(
            messages,
            Vec::from_iter((!expected.is_empty()).then_some(message))
        );
    }
}

#[test]
fn problems_of_a_host_are_reported() {
    let found = findings(|facts| {
        facts.local.host.pairing_error = "it is stopped".into();
        facts.local.host.stale_mounts.push("traefik".into());
        facts.local.status.backups.get_or_insert_default().outdated = true;
        facts.local.services_sharing_addresses.push("web".into());
    });
    assert_eq!(
        found,
        "critical pairing_failed, warning stale_socket, warning backup_stale, \
         warning address_conflict"
    );
}

#[test]
fn manager_whose_engine_is_down_is_not_to_be_removed() {
    let mut facts = healthy();
    let engine = NodeFacts {
        state: node_status::State::Down,
        swarmd_id: Some("m2".into()),
        ..Default::default()
    };
    facts.workload = Arc::new(WorkloadFacts {
        nodes: [("e2".to_owned(), engine)].into(),
        ..Default::default()
    });
    assert!(checks::evaluate(&facts)[0].fix.contains("start docker"));
    // A host that is down as a whole is one finding.
    facts.local.status.members[1].reachable = false;
    assert_eq!(checks::evaluate(&facts).len(), 1);
}

#[test]
fn manager_that_was_demoted_while_locked_is_told_to_replace_its_key() {
    let mut facts = healthy();
    let engine = NodeFacts {
        state: node_status::State::Down,
        swarmd_id: Some("m4".into()),
        is_shut_out: true,
        ..Default::default()
    };
    facts.workload = Arc::new(WorkloadFacts {
        nodes: [("e4".to_owned(), engine)].into(),
        ..Default::default()
    });
    let fix = checks::evaluate(&facts).remove(0).fix;
    assert!(
        fix.contains("node promote e4") && !fix.contains("node rm"),
        "{fix}"
    );
}

#[test]
fn former_manager_is_told_to_rejoin() {
    let mut facts = healthy();
    let engine = NodeFacts {
        state: node_status::State::Down,
        swarmd_id: Some("m4".into()),
        is_manager: true,
        ..Default::default()
    };
    facts.workload = Arc::new(WorkloadFacts {
        nodes: [("e4".to_owned(), engine)].into(),
        ..Default::default()
    });
    let fix = checks::evaluate(&facts).remove(0).fix;
    assert!(
        fix.contains("rejoin") && fix.contains("node rm --force e4"),
        "{fix}"
    );
    // A manager without a leader, such as a fenced one, can remove no node.
    facts.local.status.leader_raft_id = 0;
    assert_eq!(checks::evaluate(&facts), []);
}

mod integration {
    use super::*;

    #[tokio::test]
    #[ignore = "heavy: make test-integration"]
    async fn nodes_show_current_tasks_and_the_detail_puts_them_before_failures() {
        let test_store = store_with_service().await;
        let store = test_store.store();
        add_task(&store, TaskState::Failed, 1).await;
        assert!(store.view(page::count_tasks_by_node).unwrap().is_empty());
        for _ in 0..100 {
            add_task(&store, TaskState::Running, 2).await;
        }
        let detail = |id: &str| store.view(|view| page::service::detail(view, id)).unwrap();
        let web = detail("web");
        assert_eq!(web["tasks"][0]["state"], "running");
        assert_eq!(
            web["tasks"][50]["error"],
            "error hidden; see `docker service ps --no-trunc`"
        );
        assert_eq!(web["tasks"].as_array().unwrap().len(), 51);
        assert_eq!(web["total"], 101);
        assert!(detail("missing").is_null());
    }
}
