//! Tests of the `Assignments` and `Tasks` streams.

use prost::Message as _;

use super::*;
use crate::api::types::assignment::Item;
use crate::api::types::assignment_change::AssignmentAction;
use crate::api::types::assignments_message::Type;
use crate::api::types::task_spec::Runtime;
use crate::api::types::{
    Annotations, Config, ConfigReference, ContainerSpec, Secret, SecretReference, Shared, TaskSpec,
    TasksMessage, TasksRequest,
};
use crate::services::testutil::scaled;

const ONE_NODE: &[(&str, NodeState)] = &[("n1", NodeState::Unknown)];

/// Returns `+id` for each update and `-id` for each removal.
pub(super) fn changes(message: &AssignmentsMessage) -> Vec<String> {
    let summarize = |change: &crate::api::types::AssignmentChange| {
        let sign = match change.action() {
            AssignmentAction::Update => '+',
            AssignmentAction::Remove => '-',
        };
        let id = match change.assignment.as_ref().unwrap().item.as_ref().unwrap() {
            Item::Task(task) => &task.id,
            Item::Secret(secret) => &secret.id,
            Item::Config(config) => &config.id,
            Item::Volume(volume) => &volume.id,
        };
        format!("{sign}{id}")
    };
    message.changes.iter().map(summarize).collect()
}

fn annotations(name: &str) -> Option<Annotations> {
    Some(Annotations {
        name: name.to_owned(),
        ..Default::default()
    })
}

pub(super) fn secret(id: &str) -> Secret {
    Secret {
        id: id.to_owned(),
        spec: Some(crate::api::types::SecretSpec {
            annotations: annotations(id),
            data: vec![7; 100],
            ..Default::default()
        }),
        ..Default::default()
    }
}

fn config(id: &str) -> Config {
    Config {
        id: id.to_owned(),
        spec: Some(crate::api::types::ConfigSpec {
            annotations: annotations(id),
            ..Default::default()
        }),
        ..Default::default()
    }
}

fn with_secret_and_config(mut task: Task) -> Task {
    let container = ContainerSpec {
        secrets: vec![SecretReference {
            secret_id: "secret".to_owned(),
            ..Default::default()
        }],
        configs: vec![ConfigReference {
            config_id: "config".to_owned(),
            ..Default::default()
        }],
        ..Default::default()
    };
    task.spec = Some(Shared::new(TaskSpec {
        runtime: Some(Runtime::Container(container)),
        ..Default::default()
    }));
    task
}

impl Harness {
    /// Registers `n1`, opens its assignment stream and returns the first message, the stream and
    /// the session ID.
    pub(super) async fn open_assignments(
        &self,
    ) -> (AssignmentsMessage, Feed<AssignmentsMessage>, String) {
        let (session_id, _) = self.register("n1").await;
        let mut feed = self.assignments("n1", &session_id).await.unwrap();
        let first = next(&mut feed).await;
        assert_eq!(first.r#type(), Type::Complete);
        (first, feed, session_id)
    }

    /// Sets a task's state to `ASSIGNED`.
    async fn assign(&self, id: &str) {
        self.change::<Task>(id, |task| {
            task.status.get_or_insert_default().state = TaskState::Assigned as i32;
        })
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn login_goes_only_with_live_tasks_of_its_registry() {
    let harness = Harness::leading(Settings::default(), ONE_NODE).await;
    let login = crate::services::model::registries::new_login("docker.io", "ada", "1");
    let login = harness.create(login).await;
    for (id, image, state) in [
        ("disguised", "docker.io/b.example/web", TaskState::Assigned),
        ("ended", "team/web", TaskState::Failed),
        ("other", "b.example/web", TaskState::Assigned),
        ("own", "team/web", TaskState::Assigned),
    ] {
        let mut task = task(id, "n1", state);
        let container = ContainerSpec {
            image: image.to_owned(),
            secrets: vec![SecretReference {
                secret_id: login.id.clone(),
                ..Default::default()
            }],
            ..Default::default()
        };
        task.spec.get_or_insert_default().runtime = Some(Runtime::Container(container));
        harness.create(task).await;
    }
    let (message, mut feed, _) = harness.open_assignments().await;
    assert_eq!(
        changes(&message),
        ["+disguised", "+ended", "+other", "+own"]
    );
    for change in message.changes {
        let Some(Item::Task(task)) = change.assignment.unwrap().item else {
            panic!("not a task");
        };
        let sent = &task.spec().container().pull_options().registry_auth;
        assert_eq!(sent.as_bytes() == login.spec().data, task.id == "own");
    }

    // An Engine interrupts the start of a task that it receives again.
    let renew = |login: &mut Secret| login.spec.get_or_insert_default().data = b"new".into();
    harness.change(&login.id, renew).await;
    let accept =
        |task: &mut Task| task.status.get_or_insert_default().state = TaskState::Accepted as i32;
    harness.change("own", accept).await;
    assert!(is_idle(&mut feed, seconds(1)).await);
}

#[tokio::test(start_paused = true)]
async fn empty_set_is_followed_by_changes() {
    let harness = Harness::leading(Settings::default(), ONE_NODE).await;
    harness.create(task("t1", "n1", TaskState::Pending)).await;
    harness.create(task("t2", "n2", TaskState::Running)).await;
    let (first, mut feed, _) = harness.open_assignments().await;
    assert_eq!(changes(&first), Vec::<String>::new());
    assert_eq!(
        (first.applies_to.as_str(), first.results_in.as_str()),
        ("", "1")
    );
    harness.assign("t1").await;
    let second = next(&mut feed).await;
    assert_eq!(second.r#type(), Type::Incremental);
    assert_eq!(
        (second.applies_to.as_str(), second.results_in.as_str()),
        ("1", "2")
    );
    assert_eq!(changes(&second), ["+t1"]);
}

#[tokio::test(start_paused = true)]
async fn only_a_stop_interrupts_the_preparation_of_a_task_with_a_network() {
    let harness = Harness::leading(Settings::default(), ONE_NODE).await;
    for (id, desired) in [
        ("attachment", TaskState::Accepted),
        ("started", TaskState::Ready),
        ("stopped", TaskState::Ready),
    ] {
        let mut task = task(id, "n1", TaskState::Assigned);
        task.desired_state = desired as i32;
        task.networks.push(Default::default());
        harness.create(task).await;
    }
    let (first, mut feed, _) = harness.open_assignments().await;
    assert_eq!(changes(&first), ["+attachment", "+started", "+stopped"]);
    let desire = |state: TaskState| move |task: &mut Task| task.desired_state = state as i32;
    let report = |state: TaskState| {
        move |task: &mut Task| task.status.get_or_insert_default().state = state as i32
    };

    harness.change("started", desire(TaskState::Running)).await;
    harness
        .change("started", report(TaskState::Preparing))
        .await;
    harness.change("stopped", desire(TaskState::Shutdown)).await;
    assert_eq!(changes(&next(&mut feed).await), ["+stopped"]);
    assert!(is_idle(&mut feed, seconds(1)).await);

    harness.change("started", report(TaskState::Ready)).await;
    assert_eq!(changes(&next(&mut feed).await), ["+started"]);

    // The task of a standalone container is not prepared until it is told to run.
    let start = desire(TaskState::Running);
    harness.change("attachment", start).await;
    assert_eq!(changes(&next(&mut feed).await), ["+attachment"]);
}

#[tokio::test(start_paused = true)]
async fn internal_labels_do_not_reach_a_node() {
    let harness = Harness::leading(Settings::default(), ONE_NODE).await;
    let mut restarted = task("t1", "n1", TaskState::Assigned);
    let failures = crate::services::model::tasks::failures::Failures {
        count: 1,
        error: "exec: secret command".into(),
    };
    failures.record(&mut restarted);
    harness.create(restarted).await;
    let (first, ..) = harness.open_assignments().await;
    assert_eq!(changes(&first), ["+t1"]);
    assert!(!format!("{first:?}").contains("swarmmanager."), "{first:?}");
}

#[tokio::test(start_paused = true)]
async fn large_set_reaches_an_old_engine_in_small_messages() {
    let harness = Harness::leading(Settings::default(), ONE_NODE).await;
    harness
        .change::<Node>("n1", |node| {
            let description = node.description.get_or_insert_default();
            description.engine.get_or_insert_default().engine_version = "18.06.1-ce".into();
        })
        .await;
    // Twelve configs of 900 kB, far more than fits in one message.
    let mut container = ContainerSpec::default();
    let mut expected = Vec::new();
    for config_id in (0..12).map(|number| format!("c{number:02}")) {
        let mut large = config(&config_id);
        large.spec.get_or_insert_default().data = vec![0; 900_000];
        harness.create(large).await;
        expected.push(format!("+{config_id}"));
        container.configs.push(ConfigReference {
            config_id,
            ..Default::default()
        });
    }
    for (id, state) in [
        ("running", TaskState::Running),
        ("new", TaskState::Assigned),
    ] {
        let mut task = task(id, "n1", state);
        task.spec.get_or_insert_default().runtime = Some(Runtime::Container(container.clone()));
        harness.create(task).await;
    }
    expected.push("+new".into());

    let (mut previous, mut feed, _) = harness.open_assignments().await;
    // The complete set must list the running task, or the Engine would delete its container.
    assert_eq!(changes(&previous), ["+running"]);
    let mut received = Vec::new();
    while received.len() < expected.len() {
        let message = next(&mut feed).await;
        // Old Engines keep gRPC's default limit of 4 MiB.
        assert!(message.encoded_len() < 4 << 20);
        assert_eq!(message.applies_to, previous.results_in);
        received.extend(changes(&message));
        previous = message;
    }
    assert_eq!(received, expected);
}

#[tokio::test(start_paused = true)]
async fn secrets_and_configs_are_sent_with_tasks() {
    let harness = Harness::leading(Settings::default(), ONE_NODE).await;
    harness.create(secret("secret")).await;
    harness.create(config("config")).await;
    harness
        .create(with_secret_and_config(task("t1", "n1", TaskState::Running)))
        .await;
    harness
        .create(with_secret_and_config(task("t2", "n1", TaskState::Pending)))
        .await;
    let (first, mut feed, _) = harness.open_assignments().await;
    assert_eq!(changes(&first), ["+secret", "+config", "+t1"]);
    let Some(Item::Secret(sent)) = first.changes[0].assignment.clone().unwrap().item else {
        panic!("a secret comes first");
    };
    assert_eq!(sent, *harness.get::<Secret>("secret"));

    harness.assign("t2").await;
    assert_eq!(changes(&next(&mut feed).await), ["+t2"]);
    for id in ["t1", "t2"] {
        harness.delete::<Task>(id).await;
    }
    assert_eq!(
        changes(&next(&mut feed).await),
        ["-secret", "-config", "-t1", "-t2"]
    );
}

#[tokio::test(start_paused = true)]
async fn irrelevant_changes_are_not_sent() {
    let harness = Harness::leading(Settings::default(), ONE_NODE).await;
    harness.create(secret("secret")).await;
    harness.create(config("config")).await;
    harness
        .create(with_secret_and_config(task("t1", "n1", TaskState::Running)))
        .await;
    harness.create(task("t2", "n1", TaskState::Running)).await;
    let (_, mut feed, _) = harness.open_assignments().await;
    harness
        .change::<Secret>("secret", |secret| {
            secret.spec.get_or_insert_default().data = b"new".to_vec();
        })
        .await;
    harness.delete::<Config>("config").await;
    harness
        .change::<Task>("t2", |task| {
            task.status.get_or_insert_default().state = TaskState::Failed as i32;
        })
        .await;
    // Create events and unassigned tasks are ignored.
    harness.create(task("t3", "n1", TaskState::Assigned)).await;
    harness.create(task("t4", "", TaskState::Pending)).await;
    assert!(is_idle(&mut feed, millis(250)).await);
}

#[tokio::test(start_paused = true)]
async fn task_created_and_deleted_in_one_batch_is_removed() {
    let harness = Harness::leading(Settings::default(), ONE_NODE).await;
    let (_, mut feed, _) = harness.open_assignments().await;
    for id in ["t1", "t2"] {
        harness.create(task(id, "n1", TaskState::Assigned)).await;
        // The stream ignores creates, so an update has to add the task.
        harness.assign(id).await;
        harness.delete::<Task>(id).await;
    }
    assert_eq!(changes(&next(&mut feed).await), ["-t1", "-t2"]);
    assert!(is_idle(&mut feed, seconds(1)).await);
}

#[tokio::test(start_paused = true)]
async fn burst_is_split_into_chained_messages() {
    let harness = Harness::leading(Settings::default(), ONE_NODE).await;
    let ids: Vec<String> = (0..1000).map(|number| format!("t{number:04}")).collect();
    let created = harness.store.update(|tx| {
        ids.iter()
            .try_for_each(|id| tx.create(task(id, "n1", TaskState::Pending)).map(drop))
    });
    created
        .await
        .unwrap_or_else(|error: StoreError| panic!("{error}"));
    let (first, mut feed, _) = harness.open_assignments().await;
    let assigned = harness.store.update(|tx| {
        ids.iter().try_for_each(|id| {
            let mut task = Task::clone(&*tx.get::<Task>(id)?.unwrap());
            task.status.get_or_insert_default().state = TaskState::Assigned as i32;
            tx.update(task).map(drop)
        })
    });
    assigned
        .await
        .unwrap_or_else(|error: StoreError| panic!("{error}"));

    let mut sequence = first.results_in;
    let mut received = Vec::new();
    let mut messages = 0;
    while received.len() < ids.len() {
        let message = next(&mut feed).await;
        // 100 is `ASSIGNMENT_EVENTS_MAX`.
        assert!(message.changes.len() <= 100);
        assert_eq!(message.applies_to, sequence);
        sequence = message.results_in.clone();
        received.extend(changes(&message));
        messages += 1;
    }
    assert!(messages >= 10);
    let expected: Vec<String> = ids.iter().map(|id| format!("+{id}")).collect();
    assert_eq!(received, expected);

    let start = Instant::now();
    harness.assign("t0500").await;
    assert_eq!(changes(&next(&mut feed).await), ["+t0500"]);
    assert!(start.elapsed() <= millis(200));
}

#[tokio::test(start_paused = true)]
async fn slow_agent_catches_up_without_gap() {
    let harness = Harness::leading(Settings::default(), ONE_NODE).await;
    let created = harness.store.update(|tx| {
        for id in ["gone", "kept", "last"] {
            tx.create(task(id, "n1", TaskState::Running))?;
        }
        Ok(())
    });
    created
        .await
        .unwrap_or_else(|error: StoreError| panic!("{error}"));
    let (first, mut feed, _) = harness.open_assignments().await;

    // Fill the stream's queue with one message per round.
    for round in 0..5 {
        harness
            .change::<Task>("kept", |task| task.slot = 10 + round)
            .await;
        tokio::time::sleep(millis(200)).await;
    }
    // Overflow the store subscription, which holds 10,000 changes.
    for round in 0..11 {
        let flood = harness.store.update(|tx| {
            for step in 0..1000 {
                let mut task = Task::clone(&*tx.get::<Task>("kept")?.unwrap());
                task.slot = 1000 * (round + 1) + step;
                tx.update(task)?;
            }
            Ok(())
        });
        flood
            .await
            .unwrap_or_else(|error: StoreError| panic!("{error}"));
    }
    harness.delete::<Task>("gone").await;
    harness.change::<Task>("last", |task| task.slot = 99).await;

    let mut sequence = first.results_in;
    let mut received = Vec::new();
    while !received.contains(&"+last".to_owned()) {
        let message = next(&mut feed).await;
        assert_eq!(
            (message.r#type(), &message.applies_to),
            (Type::Incremental, &sequence)
        );
        sequence = message.results_in.clone();
        received.extend(changes(&message));
    }
    assert!(received.contains(&"-gone".to_owned()));
    assert!(is_idle(&mut feed, seconds(1)).await);
}

#[tokio::test(start_paused = true)]
async fn legacy_stream_sends_full_list() {
    let harness = Harness::leading(Settings::default(), ONE_NODE).await;
    harness.create(task("t1", "n1", TaskState::Running)).await;
    harness.create(task("t2", "n1", TaskState::Pending)).await;
    let (session_id, _session) = harness.register("n1").await;
    let request = TasksRequest { session_id };
    let response = harness
        .dispatcher
        .tasks(request_from("n1", request))
        .await
        .unwrap();
    let mut feed = response.into_inner();
    let ids = |message: TasksMessage| -> Vec<String> {
        message.tasks.into_iter().map(|task| task.id).collect()
    };
    assert_eq!(ids(next(&mut feed).await), ["t1"]);
    harness.assign("t2").await;
    harness.create(task("t3", "n1", TaskState::Assigned)).await;
    assert_eq!(ids(next(&mut feed).await), ["t1", "t2", "t3"]);
    // States that the agent itself reports are not sent back to it.
    for state in [TaskState::Accepted, TaskState::Running, TaskState::Failed] {
        harness
            .change::<Task>("t2", |task| {
                task.status.get_or_insert_default().state = state as i32;
            })
            .await;
    }
    assert!(is_idle(&mut feed, seconds(1)).await);
    harness.delete::<Task>("t1").await;
    assert_eq!(ids(next(&mut feed).await), ["t2", "t3"]);
}

/// Serves a secret plugin named `vault` that returns each request as the secret's value.
fn serve_secret_plugin(dir: &std::path::Path, error: &'static str, task_specific: bool) {
    let respond = move |request: String| async move {
        let value = data_encoding::BASE64.encode(request.as_bytes());
        serde_json::json!({ "Value": value, "Err": error, "DoNotReuse": task_specific }).to_string()
    };
    let routes =
        axum::Router::new().route("/SecretProvider.GetSecret", axum::routing::post(respond));
    let listener = tokio::net::UnixListener::bind(dir.join("vault.sock")).unwrap();
    tokio::spawn(axum::serve(listener, routes).into_future());
}

#[tokio::test]
async fn driver_secrets_are_fetched_shared_and_released() {
    // The plugin's error, whether it returns a separate value per task, the expected first message,
    // and the expected message after `t1` is deleted.
    for (error, task_specific, assigned, released) in [
        ("", false, "+secret +t1 +t2", "-t1"),
        ("", true, "+secret.t1 +secret.t2 +t1 +t2", "-secret.t1 -t1"),
        ("denied", false, "+t1 +t2", "-t1"),
    ] {
        let dir = tempfile::tempdir().unwrap();
        serve_secret_plugin(dir.path(), error, task_specific);
        let mut settings = without_rate_limit();
        settings.plugins = crate::services::plugins::Plugins::in_dir(dir.path().into());
        let harness = Harness::leading(settings, ONE_NODE).await;
        let mut stored = secret("secret");
        stored
            .spec
            .as_mut()
            .unwrap()
            .driver
            .get_or_insert_default()
            .name = "vault".into();
        harness.create(stored).await;
        for id in ["t1", "t2"] {
            harness
                .create(with_secret_and_config(task(id, "n1", TaskState::Assigned)))
                .await;
        }
        let (session_id, _session) = harness.register("n1").await;
        let mut stream = harness.assignments("n1", &session_id).await.unwrap();
        let message = next(&mut stream).await;
        assert_eq!(changes(&message).join(" "), assigned);
        if let Some(Item::Secret(sent)) = message.changes[0].assignment.clone().unwrap().item {
            assert_eq!(sent.internal, task_specific);
            let request: serde_json::Value =
                serde_json::from_slice(&sent.spec.unwrap().data).unwrap();
            assert_eq!(
                ["SecretName", "TaskID", "NodeID"].map(|key| &request[key]),
                ["secret", "t1", "n1"]
            );
        }
        harness.delete::<Task>("t1").await;
        assert_eq!(changes(&next(&mut stream).await).join(" "), released);
    }
}

mod counted {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn node_with_long_history_receives_its_live_task() {
        let harness = Harness::leading(Settings::default(), ONE_NODE).await;
        for number in 0..scaled(10_000) {
            let mut failed = task(&format!("failed{number}"), "n1", TaskState::Failed);
            failed.set_desired_state(TaskState::Shutdown);
            harness.create(failed).await;
        }
        harness.create(task("live", "n1", TaskState::Running)).await;
        let (first, ..) = harness.open_assignments().await;
        assert!(changes(&first).contains(&"+live".to_owned()));
    }
}
