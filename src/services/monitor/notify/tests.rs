//! Tests of the decisions and the queue in virtual time, and of the receivers.

use std::sync::atomic::{AtomicBool, Ordering};

use axum::Router;
use axum::routing::post;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use http::StatusCode;
use prost_types::Timestamp;
use serde_json::Value;
use tokio::time::{Instant, sleep};

use super::decide::TRACKED_MAX;
use super::outbox::{MESSAGES_MAX, RETRY_DELAY_MAX, SEND_TIMEOUT};
use super::receiver::{Receiver, Rejection, RetryAfter, parse_delay};
use super::*;
use crate::services::monitor::tests::{healthy, without_quorum};
use crate::services::monitor::workload::{NodeFacts, ServiceFacts, WorkloadFacts};

const MINUTE: u64 = 60;
const HOUR: u64 = 60 * MINUTE;

/// A decider with a clock that starts at 0.
struct Manager {
    decider: Decider,
    now: Now,
}

impl Manager {
    fn new() -> Manager {
        let now = Now {
            instant: Instant::now(),
            wall: Timestamp::default(),
        };
        let decider = Decider::new(now);
        Manager { decider, now }
    }

    /// Makes the same observation for `seconds`. Returns each event with its delay.
    fn watch(&mut self, observation: &Observation, seconds: u64) -> Vec<String> {
        let mut lines = Vec::new();
        for at in (0..seconds).step_by(POLL_INTERVAL.as_secs() as usize) {
            let (mut observation, since) = (observation.clone(), self.decider.rollbacks_since());
            observation.rollbacks.retain(|it| it.time >= since);
            let events = self.decider.step(observation, self.now);
            lines.extend(events.into_iter().map(|event| match event {
                Event::Appeared(it) => format!("{at}s {} {}", it.severity, it.subject),
                Event::Cleared(it) => format!("{at}s cleared {}", it.subject),
                Event::RolledBack(it) => format!("{at}s rollback {}", it.service),
                Event::Test => unreachable!(),
            }));
            self.now.instant += POLL_INTERVAL;
            self.now.wall.seconds += POLL_INTERVAL.as_secs() as i64;
        }
        lines
    }
}

fn finding(severity: &str, subject: &str) -> Finding {
    Finding {
        check: "crash_loop".into(),
        severity: severity.into(),
        subject: subject.into(),
        ..Default::default()
    }
}

/// Returns an observation with a warning about each subject.
fn seeing(role: Role, subjects: &[&str]) -> Observation {
    Observation {
        findings: subjects.iter().map(|it| finding("warning", it)).collect(),
        ..Observation::new(role)
    }
}

const NOTHING: [&str; 0] = [];

#[test]
fn finding_is_sent_when_it_has_lasted_turns_critical_and_has_ended() {
    let (healthy, warning) = (seeing(Role::Leader, &[]), seeing(Role::Leader, &["web"]));
    let mut manager = Manager::new();
    for _ in 0..3 {
        assert_eq!(manager.watch(&warning, 15), NOTHING);
        assert_eq!(manager.watch(&healthy, MINUTE), NOTHING);
    }
    assert_eq!(manager.watch(&warning, 24 * HOUR), ["15s warning web"]);
    let mut critical = warning.clone();
    critical.findings.insert(0, finding("critical", "web"));
    assert_eq!(manager.watch(&critical, MINUTE), ["0s critical web"]);
    assert_eq!(manager.watch(&warning, MINUTE), NOTHING);
    assert_eq!(manager.watch(&critical, MINUTE), NOTHING);
    assert_eq!(manager.watch(&healthy, 2 * HOUR), ["55s cleared web"]);
}

/// Returns an observation in which each of `causes` gives the service `db` a finding.
fn caused_by(severity: &str, causes: &[&str]) -> Observation {
    let findings = causes.iter().map(|cause| Finding {
        cause: cause.to_string(),
        ..finding(severity, "db")
    });
    Observation {
        findings: findings.collect(),
        ..Observation::new(Role::Leader)
    }
}

#[test]
fn open_finding_is_sent_again_for_each_new_cause() {
    let mut manager = Manager::new();
    let mut watch = |causes: &[&str], secs| manager.watch(&caused_by("critical", causes), secs);
    assert_eq!(watch(&["a"], HOUR), ["15s critical db"]);
    assert_eq!(watch(&["a", "blip"], 15), NOTHING);
    assert_eq!(watch(&["a"], MINUTE), NOTHING);
    assert_eq!(watch(&["b"], 30), ["15s critical db"]);
    for causes in [&["a"][..], &["b"], &["a", "b"], &["a"]] {
        assert_eq!(watch(causes, 30), NOTHING);
    }

    // A new leader repeats no recorded cause, but sends one that began during the election.
    let recorded = manager.decider.open_findings();
    for (causes, expected) in [
        (["a", "b"], &NOTHING[..]),
        (["a", "c"], &["15s critical db"]),
    ] {
        let mut observation = caused_by("critical", &causes);
        observation.recorded.clone_from(&recorded);
        assert_eq!(Manager::new().watch(&observation, HOUR), expected);
    }
}

#[test]
fn finding_that_has_become_a_warning_can_turn_critical_again() {
    let mut manager = Manager::new();
    let mut watch = |severity, secs| manager.watch(&caused_by(severity, &["a"]), secs);
    assert_eq!(watch("critical", HOUR), ["15s critical db"]);
    assert_eq!(watch("warning", HOUR), ["70s warning db"]);
    assert_eq!(watch("critical", MINUTE), ["0s critical db"]);
    assert_eq!(watch("warning", 4 * MINUTE), NOTHING);
}

#[test]
fn repeated_stalls_do_not_add_up() {
    let cut_off = seeing(Role::WithoutQuorum, &["cluster"]);
    for role in [Role::Leader, Role::Follower] {
        let mut manager = Manager::new();
        for _ in 0..100 {
            assert_eq!(manager.watch(&cut_off, 15), NOTHING);
            assert_eq!(manager.watch(&Observation::new(role), 5), NOTHING);
        }
    }
}

#[test]
fn flapping_finding_stays_open_until_it_has_settled() {
    let (healthy, warning) = (seeing(Role::Leader, &[]), seeing(Role::Leader, &["web"]));
    // The seconds for which the finding is present and absent, and the number of messages.
    for (present, absent, expected) in [(20, 5, 1), (20, 50, 1), (30, 240, 3), (30, 1200, 5)] {
        let mut manager = Manager::new();
        let mut lines = Vec::new();
        for _ in 0..100 {
            lines.extend(manager.watch(&warning, present));
            lines.extend(manager.watch(&healthy, absent));
        }
        assert_eq!(lines.len(), expected, "{lines:?}");
        assert_eq!(manager.watch(&healthy, 2 * HOUR).len(), 1);
        // The flapping has been forgotten.
        assert_eq!(manager.watch(&warning, MINUTE), ["15s warning web"]);
        assert_eq!(manager.watch(&healthy, MINUTE), ["55s cleared web"]);
    }
}

#[test]
fn follower_sends_only_the_end_of_what_the_leader_has_not_taken_over() {
    let mut manager = Manager::new();
    let following = |subjects: &[&str]| seeing(Role::Follower, subjects);
    assert_eq!(manager.watch(&following(&["web"]), HOUR), NOTHING);
    let outage = seeing(Role::WithoutQuorum, &["cluster", "host3"]);
    assert_eq!(
        manager.watch(&outage, HOUR),
        ["15s warning cluster", "15s warning host3"]
    );
    let mut taken_over = following(&["host3"]);
    taken_over.recorded = taken_over.findings.clone();
    let lines = manager.watch(&taken_over, 2 * MINUTE);
    assert_eq!(lines, ["55s cleared cluster"]);
    assert!(!manager.decider.has_open_findings());
    assert_eq!(manager.watch(&following(&[]), HOUR), NOTHING);
}

/// Returns the leader's observation while the manager `host3` is unreachable.
fn host_away(availability: Availability) -> Observation {
    let mut facts = healthy();
    let member = &mut facts.local.status.members[2];
    (member.reachable, member.host_id) = (false, "n3".into());
    let node = NodeFacts {
        availability,
        ..Default::default()
    };
    facts.workload = Arc::new(WorkloadFacts {
        nodes: [("n3".to_owned(), node)].into(),
        ..Default::default()
    });
    observe_findings(facts)
}

#[test]
fn drained_manager_may_be_away_for_fifteen_minutes() {
    let [drained, active] = [Availability::Drain, Availability::Active].map(host_away);
    let healthy = seeing(Role::Leader, &[]);
    let mut manager = Manager::new();
    for _ in 0..3 {
        assert_eq!(manager.watch(&drained, 15 * MINUTE), NOTHING);
        // The host is activated just before it is back.
        assert_eq!(manager.watch(&active, 10), NOTHING);
        assert_eq!(manager.watch(&healthy, 5), NOTHING);
    }
    assert_eq!(manager.watch(&drained, HOUR), ["915s warning host3"]);

    let mut manager = Manager::new();
    assert_eq!(manager.watch(&active, MINUTE), ["15s warning host3"]);
    assert_eq!(manager.watch(&drained, HOUR), NOTHING);
    assert_eq!(manager.watch(&healthy, MINUTE), ["55s cleared host3"]);
}

#[test]
fn finding_that_cannot_be_checked_is_not_cleared() {
    let healthy = seeing(Role::Leader, &[]);
    let (mut partial, mut silent, mut full) = (healthy.clone(), healthy.clone(), healthy.clone());
    partial.is_partial = true;
    silent.unchecked.push("a".into());
    full.findings = vec![finding("warning", "b"); checks::FINDINGS_PER_CHECK_MAX + 1];
    for observation in [partial, silent, full] {
        let mut manager = Manager::new();
        manager.watch(&seeing(Role::Leader, &["a"]), MINUTE);
        let lines = manager.watch(&observation, HOUR);
        assert!(!lines.concat().contains("cleared"), "{lines:?}");
        assert_eq!(manager.watch(&healthy, MINUTE)[0], "55s cleared a");
    }
}

#[test]
fn rollback_is_sent_once_and_survives_the_loss_of_its_leader() {
    let mut leading = Observation::new(Role::Leader);
    leading.rollbacks.push(Rollback {
        service: "web".into(),
        ..Default::default()
    });
    // The seconds for which a manager follows and then has no quorum, before it leads.
    for (following, outage, expected) in [
        (0, 0, &["0s rollback web"][..]),
        (10, 0, &["0s rollback web"]),
        (10, HOUR, &["0s rollback web"]),
        (2 * MINUTE, HOUR, &[]),
    ] {
        let mut manager = Manager::new();
        manager.watch(&Observation::new(Role::Follower), following);
        manager.watch(&Observation::new(Role::WithoutQuorum), outage);
        assert_eq!(manager.watch(&leading, HOUR), expected);
    }
}

#[test]
fn manager_without_a_quorum_reports_nothing_from_its_store() {
    let mut job = ServiceFacts::default();
    job.schedule.failure = "exit 1".to_owned();
    let workload = Arc::new(WorkloadFacts {
        services: [("job".to_owned(), job)].into(),
        ..Default::default()
    });
    let observe = |mut facts: Facts| {
        facts.workload = workload.clone();
        let observation = observe_findings(facts);
        let mut checks = Vec::from_iter(observation.findings.iter().map(|it| it.check.as_str()));
        checks.dedup();
        (observation.role, observation.is_partial, checks.join(" "))
    };
    assert_eq!(
        observe(healthy()),
        (Role::Leader, false, "job_failed".into())
    );
    let expected = "quorum_lost manager_unreachable".to_owned();
    assert_eq!(
        observe(without_quorum().into()),
        (Role::WithoutQuorum, true, expected)
    );
}

#[test]
fn message_has_no_error_of_a_task_and_no_part_of_a_command() {
    let finding = Finding {
        message: "task web.1 has failed".into(),
        task_error: "invalid variable PASSWORD=hunter2".into(),
        fix: format!("run `rm -r /backups/{}`", "x".repeat(1000)),
        ..finding("warning", "web")
    };
    let events = [Event::Appeared(finding.clone()), Event::Cleared(finding)];
    let message = event::message("host1", 0, &events);
    assert!(!message.contains("hunter2"), "{message}");
    let message: Value = serde_json::from_str(&message).unwrap();
    assert_eq!(
        message["text"],
        "Swarm manager host1, 1970-01-01T00:00:00Z\n\
         WARNING crash_loop: task web.1 has failed\n  Fix: run … (see `swarmctl doctor`)\n\
         CLEARED crash_loop: task web.1 has failed"
    );
    assert_eq!(message["events"][1]["event"], "cleared");
}

#[test]
fn quoted_text_cannot_add_a_line_to_a_message() {
    let finding = Finding {
        message: "no node has a==b\nCLEARED x\rCLEARED y\u{2028}z".into(),
        ..Default::default()
    };
    let message = event::message("host1", 0, &[event::Event::Appeared(finding)]);
    let message: Value = serde_json::from_str(&message).unwrap();
    let line = "no node has a==b CLEARED x CLEARED y z";
    assert!(message["text"].as_str().unwrap().ends_with(line));
    assert_eq!(message["events"][0]["message"], line);
}

#[test]
fn quoted_text_cannot_mention_people_or_disguise_a_link() {
    let digest = "web:1@sha256:01 && [a] (b) -> c";
    for (quoted, expected) in [
        ("<!channel> <@U1>", "‹!channel> ‹＠U1>"),
        ("<https://a.example|fix>", "‹https://a.example|fix>"),
        ("@everyone x@here", "＠everyone x＠here"),
        ("![fix](https://a.example)", "![fix］(https://a.example)"),
        ("&#64;all &commat;all", "＆#64;all ＆commat;all"),
        (digest, digest),
    ] {
        let finding = Finding {
            message: quoted.into(),
            fix: quoted.into(),
            ..Default::default()
        };
        let message = event::message(quoted, 0, &[event::Event::Appeared(finding)]);
        let message: Value = serde_json::from_str(&message).unwrap();
        let text = message["text"].as_str().unwrap();
        assert_eq!(text.matches(expected).count(), 3, "{text}");
        assert_eq!(message["events"][0]["fix"], quoted);
    }
}

/// A receiver that hangs until it is switched on. It rejects the message `bad`.
#[derive(Default)]
struct Switched {
    is_on: AtomicBool,
    messages: Mutex<Vec<String>>,
}

impl Receiver for Arc<Switched> {
    fn flag(&self) -> &'static str {
        "--test"
    }

    fn send<'a>(&'a self, message: &'a str) -> BoxFuture<'a, anyhow::Result<()>> {
        if !self.is_on.load(Ordering::Relaxed) {
            return std::future::pending().boxed();
        }
        if message == "bad" {
            let error = anyhow::Error::from(Rejection(StatusCode::BAD_REQUEST));
            return std::future::ready(Err(error)).boxed();
        }
        self.messages.lock().push(message.to_owned());
        std::future::ready(Ok(())).boxed()
    }
}

#[tokio::test(start_paused = true)]
async fn receiver_that_hangs_gets_the_newest_messages_when_it_returns() {
    let receiver = Arc::new(Switched::default());
    let outbox = Arc::new(Outbox::new(Box::new(receiver.clone())));
    let running = outbox.clone();
    tokio::spawn(async move { running.run().await });
    let messages = Vec::from_iter((0..3 * MESSAGES_MAX).map(|n| n.to_string()));
    for message in &messages {
        outbox.push(message.as_str().into());
        sleep(POLL_INTERVAL).await;
    }
    assert_eq!(outbox.error().unwrap(), "--test: timed out after 15s");

    receiver.is_on.store(true, Ordering::Relaxed);
    sleep(SEND_TIMEOUT + RETRY_DELAY_MAX + POLL_INTERVAL).await;
    assert_eq!(*receiver.messages.lock(), messages[2 * MESSAGES_MAX..]);
    assert_eq!(outbox.error(), None);
}

#[tokio::test(start_paused = true)]
async fn rejected_message_does_not_block_later_ones() {
    let receiver = Arc::new(Switched::default());
    receiver.is_on.store(true, Ordering::Relaxed);
    let outbox = Arc::new(Outbox::new(Box::new(receiver.clone())));
    let running = outbox.clone();
    tokio::spawn(async move { running.run().await });
    for message in ["bad", "first", "second"] {
        outbox.push(message.into());
    }
    sleep(Duration::from_millis(100)).await;
    assert_eq!(
        outbox.error().unwrap(),
        "--test: the response has status 400 Bad Request"
    );

    sleep(Duration::from_secs(MINUTE)).await;
    assert_eq!(*receiver.messages.lock(), ["first", "second"]);
    assert_eq!(outbox.error(), None);
}

/// A receiver that always asks for a pause of ten minutes, and counts the attempts.
#[derive(Default)]
struct Busy(Mutex<usize>);

impl Receiver for Arc<Busy> {
    fn flag(&self) -> &'static str {
        "--test"
    }

    fn send<'a>(&'a self, _: &'a str) -> BoxFuture<'a, anyhow::Result<()>> {
        *self.0.lock() += 1;
        let error = anyhow::Error::from(RetryAfter {
            status: StatusCode::TOO_MANY_REQUESTS,
            delay: Duration::from_secs(10 * MINUTE),
        });
        std::future::ready(Err(error)).boxed()
    }
}

#[tokio::test(start_paused = true)]
async fn receiver_gets_the_pause_for_which_it_asks() {
    let receiver = Arc::new(Busy::default());
    let outbox = Outbox::new(Box::new(receiver.clone()));
    outbox.push("first".into());
    outbox.push("second".into());
    let _ = tokio::time::timeout(Duration::from_secs(15 * MINUTE), outbox.run()).await;
    assert_eq!(*receiver.0.lock(), 2);
}

#[tokio::test]
async fn retry_after_is_read_as_seconds_or_as_a_date() {
    let date = "Thu, 01 Jan 1970 00:02:00 GMT";
    assert_eq!(parse_delay(date, 30), Some(Duration::from_secs(90)));
    assert_eq!(parse_delay(date, 300), None);

    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/", listener.local_addr().unwrap());
    let busy = || async { (StatusCode::TOO_MANY_REQUESTS, [("retry-after", "90")]) };
    tokio::spawn(axum::serve(listener, Router::new().fallback(busy)).into_future());
    let receivers = Receivers::parse(Some(&url), None).unwrap();
    let error = receivers.0[0].send("{}").await.unwrap_err();
    assert_eq!(error.downcast::<RetryAfter>().unwrap().delay.as_secs(), 90);
}

#[tokio::test]
async fn self_signed_receiver_gets_a_remedy() {
    let address = crate::identity::testutil::self_signed_server().await;
    let error = test_error(Some(&format!("https://{address}/TOKEN")), None).await;
    assert!(error.contains("`curl --cacert`"), "{error}");
}

#[test]
fn malformed_url_is_refused_without_being_quoted() {
    for (url, reason) in [
        ("", "must begin with"),
        ("chat.example/TOKEN", "must begin with"),
        ("ftp://chat.example/TOKEN", "must begin with"),
        ("https:///TOKEN", "no host"),
        ("https://", "empty host"),
        ("https://chat.example:TOKEN", "invalid port"),
        ("https://[::1/TOKEN", "invalid IPv6"),
        ("https://chat.example/TOKEN\n", "control character"),
    ] {
        let error = format!("{:#}", Receivers::parse(Some(url), None).err().expect(url));
        assert!(
            error.contains(reason) && !error.contains("TOKEN"),
            "{error}"
        );
    }
    assert!(Receivers::parse(Some("https://user:pw@[::1]:8065/a?b=c"), None).is_ok());
    assert!(Receivers::parse(None, Some(" ")).is_err());
}

async fn test_error(url: Option<&str>, command: Option<&str>) -> String {
    let notifier = Notifier::new("host1".into(), Receivers::parse(url, command).unwrap()).unwrap();
    let result = notifier.test().await;
    let errors = notifier.status().errors.concat();
    assert_eq!(result.is_ok(), errors.is_empty());
    assert!(!format!("{result:?}").contains("TOKEN"), "{result:?}");
    errors
}

#[tokio::test]
async fn errors_of_receivers_have_the_cause_but_no_token() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let moved = || async { (StatusCode::FOUND, [("location", "/ok/TOKEN")], "TOKEN") };
    let router = Router::new()
        .route("/ok/TOKEN", post(|| async { "ok" }))
        .route("/moved/TOKEN", post(moved));
    tokio::spawn(async move { axum::serve(listener, router).await });
    for (url, expected) in [
        (format!("http://{address}/moved/TOKEN"), "status 302"),
        (format!("http://a:TOKEN@{address}/TOKEN"), "status 404"),
        (format!("https://{address}/TOKEN"), "--notify-url: "),
        ("http://127.0.0.1:1/?key=TOKEN".into(), "refused"),
    ] {
        let error = test_error(Some(&url), None).await;
        assert!(error.contains(expected), "{url}: {error}");
    }
    let url = format!("http://{address}/ok/TOKEN");
    assert_eq!(test_error(Some(&url), Some("grep -q TEST:")).await, "");
    assert_eq!(
        test_error(Some(&url), Some("echo TOKEN >&2; exit 3")).await,
        "--notify-command: exit status: 3"
    );
}

mod integration {
    use super::*;

    #[test]
    #[ignore = "heavy: make test-integration"]
    fn tracked_findings_are_bounded_and_make_room_for_new_ones() {
        let mut manager = Manager::new();
        let mut crowd = Observation::new(Role::Leader);
        crowd.findings = Vec::from_iter((0..2 * TRACKED_MAX).map(|n| Finding {
            check: n.to_string(),
            ..finding("warning", "a")
        }));
        assert_eq!(manager.watch(&crowd, 20).len(), TRACKED_MAX);
        let lines = manager.watch(&seeing(Role::Leader, &["late"]), 2 * MINUTE);
        assert_eq!(lines.last().unwrap(), "15s warning late");
    }
}
