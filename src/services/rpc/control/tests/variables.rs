//! Secrets and node labels in environment variables: what is refused, and what a node receives.

use super::*;
use crate::api::labels::RELEASE_COMMAND_LABEL;
use crate::api::naming::STACK_LABEL;
use crate::api::template::{Context, Expander};
use crate::api::warnings;
use crate::raft::transport::admission;
use crate::services::model::variables;

const PASSWORD: &str = r#"PASSWORD={{secret "db"}}"#;
const TRIMMED: &str = r#"PASSWORD={{secret "db" | trim}}"#;

/// Returns a secret of the stack `app`, whose ID is its name.
pub(crate) fn stack_secret(name: &str, data: &[u8]) -> Secret {
    Secret {
        id: name.into(),
        spec: Some(SecretSpec {
            annotations: labelled(name, &[(STACK_LABEL, "app")]),
            data: data.to_vec(),
            ..Default::default()
        }),
        ..Default::default()
    }
}

/// Returns a service of the stack `app` that has one variable, and mounts `secret` as `db`.
pub(crate) fn with_variable(name: &str, secret: &str, variable: &str) -> ServiceSpec {
    let mut spec = replicated_spec(name);
    spec.annotations = labelled(name, &[(STACK_LABEL, "app")]);
    let container = container_mut(&mut spec);
    container.env.push(variable.into());
    container.secrets.push(SecretReference {
        secret_id: secret.into(),
        secret_name: secret.into(),
        target: Some(secret_reference::Target::File(FileTarget {
            name: "db".into(),
            ..Default::default()
        })),
    });
    spec
}

fn task_of(spec: &ServiceSpec, state: TaskState) -> Task {
    Task {
        spec: spec.task.clone(),
        service_annotations: spec.annotations.clone().map(Shared::new),
        slot: 2,
        ..task("t1", "s1", "n1", state)
    }
}

/// Returns a task's first variable as the dispatcher sends it.
fn sent(env: &Fixture, task: &Task) -> String {
    let entries = env.store.view(|view| variables::environment(view, task));
    entries.unwrap().remove(0)
}

/// Returns the first variable of a new task, after its Engine has expanded it again.
fn received(env: &Fixture, spec: &ServiceSpec) -> String {
    let entry = sent(env, &task_of(spec, TaskState::Assigned));
    let context = Context::default();
    Expander::new(&context).expand(&entry).unwrap().unwrap()
}

#[tokio::test]
async fn values_arrive_intact() {
    let env = Fixture::new();
    let data = "{ \"'`\\n\r\n{{.Task.ID}} {{{ -}} é\n{";
    env.put([stack_secret("odd", data.as_bytes())]).await;
    let mut host = node("n1", NodeRole::Worker, node_status::State::Ready);
    let labels = [("rack", "r1"), ("a.b", r#"{{secret "db"}}"#)];
    host.spec.get_or_insert_default().annotations = labelled("", &labels);
    host.status.get_or_insert_default().addr = "10.0.0.7".into();
    host.description.get_or_insert_default().hostname = "one".into();
    env.put([host]).await;
    let twice = format!("A=a={data}{data}2");
    let cases = [
        (
            r#"A=a= {{- secret "db"}}{{ secret `db` }}{{.Task.Slot}}"#,
            twice.as_str(),
        ),
        (
            "A={{.Node.Labels.rack}}/{{.Node.Labels.none}}/{{.Node.Addr}}",
            "A=r1//10.0.0.7",
        ),
        (r#"A={{index .Node.Labels "a.b"}}"#, r#"A={{secret "db"}}"#),
        (
            r#"A={{"{{"}}secret "db"}}{{/* .Node.Addr */}}"#,
            r#"A={{secret "db"}}"#,
        ),
        (
            "A={{.Node.Labels.rack}} {{.Node.Hostname}} {{.Task.Name}}",
            "A=r1 one web4.2.t1",
        ),
    ];
    for (number, (variable, expected)) in cases.into_iter().enumerate() {
        let spec = with_variable(&format!("web{number}"), "odd", variable);
        let service = env.create(spec).await;
        assert_eq!(received(&env, service.spec()), expected);
    }
}

#[tokio::test]
async fn secret_with_an_absolute_target_is_named_by_its_path() {
    let env = Fixture::new();
    env.put([stack_secret("db", b"hunter2")]).await;
    let mut spec = with_variable("web", "db", PASSWORD);
    let file = FileTarget {
        name: "/etc/db".into(),
        ..Default::default()
    };
    container_mut(&mut spec).secrets[0].target = Some(secret_reference::Target::File(file));
    let status = env.try_create(spec.clone()).await;
    assert!(status.contains("write that whole target"), "{status}");

    container_mut(&mut spec).env = strings(&[r#"PASSWORD={{secret "/etc/db"}}"#]);
    let service = env.create(spec).await;
    assert_eq!(received(&env, service.spec()), "PASSWORD=hunter2");
}

#[tokio::test]
async fn release_command_gets_the_values_of_its_owner() {
    let env = Fixture::new();
    env.put([stack_secret("good", b"hunter2\n")]).await;
    let variable =
        r#"A={{.Service.Name}}:{{secret "db"|trim}}@{{.Service.Labels.a}}"{{.Task.Slot}}"#;
    let mut spec = with_variable("web", "good", variable);
    let labels = [(RELEASE_COMMAND_LABEL, "migrate"), ("a", "{{\n")];
    spec.annotations = labelled("web", &labels);
    let job = env.put_owned_job(&env.create(spec).await).await;
    assert_eq!(received(&env, job.spec()), "A=web:hunter2@{{\n\"2");
}

#[tokio::test]
async fn task_without_its_secret_cannot_start_and_ended_task_gets_none() {
    let env = Fixture::new();
    env.put([stack_secret("good", b"hunter2")]).await;
    for (secret, state, expected) in [
        ("good", TaskState::Running, "PASSWORD=hunter2"),
        ("good", TaskState::Failed, "PASSWORD="),
        ("good", TaskState::Orphaned, PASSWORD),
        ("gone", TaskState::Assigned, PASSWORD),
        ("gone", TaskState::Ready, PASSWORD),
        ("gone", TaskState::Running, "PASSWORD="),
    ] {
        let task = task_of(&with_variable("web", secret, PASSWORD), state);
        assert_eq!(sent(&env, &task), expected, "{secret} {state:?}");
    }
}

/// Returns a cluster whose secrets are named after what is wrong with them. "large" has 70,000
/// bytes, and "blank" has 60,000 spaces.
async fn with_unsuitable_secrets() -> Fixture {
    let env = Fixture::new();
    let mut templated = stack_secret("templated", b"hunter2");
    templated.spec.get_or_insert_default().templating = Some(Driver::default());
    let mut external = stack_secret("external", b"");
    external.spec.get_or_insert_default().driver = Some(Driver::default());
    env.put([
        stack_secret("good", b"hunter2"),
        stack_secret("nul", b"hunter2\0"),
        stack_secret("binary", b"hunter2\xff"),
        stack_secret("large", &b"hunter2".repeat(10_000)),
        stack_secret("blank", &b" ".repeat(60_000)),
        templated,
        external,
    ])
    .await;
    env
}

/// Checks that a service which mounts `secret` as "db" cannot have the variable `KEY=value`. The
/// error must name the variable and the `cause`, and never quote the secret.
async fn assert_value_refused(env: &Fixture, secret: &str, value: &str, cause: &str) {
    let spec = with_variable("web", secret, &format!("KEY={value}"));
    let status = env.try_create(spec).await;
    for part in ["InvalidArgument", "variable KEY", cause] {
        assert!(status.contains(part), "{secret} {value}: {status}");
    }
    assert!(!status.contains("hunter2"), "{status}");
}

#[tokio::test]
async fn bad_variable_is_refused_by_its_name() {
    let env = with_unsuitable_secrets().await;

    // Each row has the secret that is mounted as "db", a variable's value, and a part of the error.
    for (secret, value, cause) in [
        // A secret is looked up by its target, not by its name.
        ("good", r#"{{secret "good"}}"#, "mounts no secret"),
        // A value must be text.
        ("nul", r#"{{secret "db"}}"#, "NUL"),
        ("good", r#"{{secret "db"}}{{"\x00"}}"#, "NUL"),
        ("binary", r#"{{secret "db"}}"#, "UTF-8"),
        // Two copies exceed the 128 KiB that Linux allows for one variable.
        ("large", r#"{{secret "db"}}{{secret "db"}}"#, "131071 bytes"),
        // The stored data of these secrets is not their value.
        ("templated", r#"{{secret "db"}}"#, "is a template"),
        ("external", r#"{{secret "db"}}"#, "has a driver"),
        // A task has no such field.
        ("good", r#"{{secret "db"}}{{.Task.X}}"#, "field X"),
    ] {
        assert_value_refused(&env, secret, value, cause).await;
    }
}

/// A value with a secret, or with the node's address or labels, can only have plain substitutions.
#[tokio::test]
async fn variable_that_computes_with_a_lookup_is_refused() {
    let env = with_unsuitable_secrets().await;
    for value in [
        // The only function is a single `trim` of a secret.
        r#"{{secret "db" | urlquery}}"#,
        r#"{{secret "db" | trim | trim}}"#,
        r#"{{secret "db" | trim "x"}}"#,
        "{{.Node.Addr | trim}}",
        r#"{{len (secret "db")}}"#,
        // There are no assignments, conditions or definitions.
        r#"{{$a := secret "db"}}"#,
        r#"{{secret "db"}}{{if .Task.ID}}{{.X}}{{end}}"#,
        "{{if .Task.ID}}{{.Node.Addr}}{{end}}",
        r#"{{define "a"}}{{secret "db"}}{{end}}"#,
        // A substitution is one label, not all of them.
        "{{.Node.Labels}}",
    ] {
        assert_value_refused(&env, "good", value, "plain").await;
    }
}

#[tokio::test]
async fn variable_without_a_name_is_refused() {
    let env = with_unsuitable_secrets().await;
    let nameless = with_variable("web", "good", r#"={{secret "db"}}"#);
    let status = env.try_create(nameless).await;
    assert!(status.contains("must have a name"), "{status}");
}

#[tokio::test]
async fn size_limits_count_all_lookups_variables_and_replicas() {
    let env = with_unsuitable_secrets().await;

    // A task's variables can have 512 KiB together. Nine lookups of 60,000 bytes exceed that,
    // although they are trimmed to nothing.
    let trimmed = r#"{{secret "db" | trim}}"#.repeat(9);
    assert_value_refused(&env, "blank", &trimmed, "all together").await;

    // So do eight variables of 70,000 bytes.
    let mut many = with_variable("web", "large", PASSWORD);
    container_mut(&mut many).env = strings(&[PASSWORD; 8]);
    let status = env.try_create(many).await;
    assert!(status.contains("all together"), "{status}");

    // One such variable is too much if each of 50,000 replicas gets a copy.
    let mut scaled = with_variable("web", "large", PASSWORD);
    let replicas = 50_000;
    scaled.mode = Some(service_spec::Mode::Replicated(ReplicatedService {
        replicas,
    }));
    let status = env.try_create(scaled).await;
    assert!(status.contains("bytes of task specs"), "{status}");
}

#[tokio::test]
async fn lookup_outside_a_value_is_refused() {
    type Edit = fn(&mut ContainerSpec, String);
    let env = Fixture::new();
    env.put([stack_secret("good", b"hunter2")]).await;
    let places: [(&str, Edit); 4] = [
        ("the hostname", |spec, text| spec.hostname = text),
        ("the arguments", |spec, text| spec.args.push(text)),
        ("the name of variable", |spec, text| spec.env.push(text)),
        ("container label a", |spec, text| {
            spec.labels.insert("a".into(), text);
        }),
    ];
    for (place, edit) in places {
        for text in [
            r#"{{secret "db"}}"#,
            r#"{{secret "db" | trim}}"#,
            "{{.Node.Labels.a}}",
            "{{.Node.Addr}}",
        ] {
            let mut spec = with_variable("web", "good", PASSWORD);
            edit(container_mut(&mut spec), text.to_owned());
            let status = env.try_create(spec).await;
            assert!(status.contains(place), "{text} in {place}: {status}");
        }
    }
    let mut spec = with_variable("consul-template", "good", PASSWORD);
    container_mut(&mut spec).args = strings(&[r#"{{secret "kv/db"}} {{.Node.Address}}"#]);
    assert_eq!(env.try_create(spec).await, "OK");
}

#[tokio::test]
async fn rotation_to_a_secret_that_no_variable_can_hold_changes_nothing() {
    let env = Fixture::new();
    env.put([stack_secret("key", b"one"), stack_secret("file", b"one")])
        .await;
    env.create(with_variable("web", "key", PASSWORD)).await;
    env.create(with_variable("db", "file", "A={{.Node.Addr}}"))
        .await;
    let refusal = "service web uses: cannot fill in environment variable PASSWORD";
    for (name, data, expected, versions) in [
        ("key", "\0", refusal, 2),
        ("key", "two", "OK", 3),
        // The service still has the first version.
        ("key", "\0", refusal, 3),
        ("file", "\0", "OK", 4),
    ] {
        let found = env
            .store
            .view(|tx| tx.find::<Secret>(By::Name(name.into())));
        let current = found.unwrap().remove(0);
        let request = Request::new(UpdateSecretRequest {
            secret_id: current.id.clone(),
            secret_version: version_of(&current.meta),
            spec: stack_secret(name, data.as_bytes()).spec,
        });
        let status = status_text(&Control::update_secret(&env.control, request).await);
        assert!(status.contains(expected), "{name} {data:?}: {status}");
        assert_eq!(env.all::<Secret>().len(), versions);
    }
}

#[tokio::test]
async fn lookups_and_engine_managers_exclude_each_other() {
    let env = Fixture::new();
    env.put([stack_secret("good", b"hunter2")]).await;
    let engine_may_join = || admission::Nodes::obstacle_to_engine(&env.control).is_none();
    assert!(engine_may_join());

    for (is_engine, expected) in [(true, "is a Docker Engine"), (false, "OK")] {
        let mut peer = member(2, "n2", true);
        peer.engine = is_engine;
        *env.group.members.lock() = Some(vec![member(1, "n1", true), peer]);
        let status = env.try_create(with_variable("web", "good", PASSWORD)).await;
        assert!(status.contains(expected), "{status}");
    }
    assert!(!engine_may_join());
}

#[tokio::test]
async fn service_that_has_a_lookup_in_its_arguments_already_can_be_updated() {
    let env = Fixture::new();
    for (name, stored_text, is_accepted) in [("old", "{{.Node.Addr}}", true), ("new", "a", false)] {
        let mut spec = replicated_spec(name);
        container_mut(&mut spec).args = strings(&[stored_text]);
        let service = Service {
            id: name.into(),
            spec: Some(spec.clone()),
            ..Default::default()
        };
        env.put([service]).await;
        container_mut(&mut spec).args = strings(&["{{.Node.Addr}}", "--verbose"]);
        let request = Request::new(UpdateServiceRequest {
            service_id: name.into(),
            service_version: env.get::<Service>(name).unwrap().meta().version,
            spec: Some(spec),
            ..Default::default()
        });
        let status = status_text(&Control::update_service(&env.control, request).await);
        assert_eq!(status == "OK", is_accepted, "{name}: {status}");
    }
}

#[tokio::test]
async fn final_newline_is_trimmed_on_request_and_otherwise_gets_a_warning() {
    let env = Fixture::new();
    env.put([
        stack_secret("echo", b" hunter 2\r\n"),
        stack_secret("printf", b"hunter2"),
    ])
    .await;

    for (name, secret, variable, expected, warns) in [
        ("trimmed", "echo", TRIMMED, "PASSWORD=hunter 2", false),
        ("exact", "echo", PASSWORD, "PASSWORD= hunter 2\r\n", true),
        ("clean", "printf", PASSWORD, "PASSWORD=hunter2", false),
    ] {
        let spec = with_variable(name, secret, variable);
        assert_eq!(received(&env, &spec), expected);

        let request = Request::new(CreateServiceRequest { spec: Some(spec) });
        let response = Control::create_service(&env.control, request).await;
        let text = warnings::read(response.unwrap().metadata()).concat();
        assert_eq!(text.contains(r#"{{secret "db" | trim}}"#), warns, "{text}");
        assert!(!text.contains("hunter"), "{text}");
    }
}
