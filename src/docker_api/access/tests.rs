//! The decisions of the roles `view` and `deploy` about every route and every field of a response.

use std::collections::BTreeSet;

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use axum::routing::get;
use futures::{StreamExt as _, stream};
use prost_reflect::{DynamicMessage, Kind, MapKey, MessageDescriptor};
use regex::Regex;
use serde_json::{Value, json};
use tower::ServiceExt as _;

use super::{engine, load};
use crate::api::admin::Scope;
use crate::api::types::{Cluster, Config, Secret, Service, Task, TaskState};
use crate::api::unknown::DESCRIPTORS;
use crate::docker_api::models::{Swarm, ToJson};
use crate::docker_api::proxy::decode;
use crate::docker_api::redact::Redact;
use crate::docker_api::{Error, Result, access};
use crate::identity::origin::Origin;
use crate::services::model::facts::TaskFacts;

const METHODS: [&str; 8] = [
    "GET", "HEAD", "POST", "PUT", "DELETE", "PATCH", "OPTIONS", "get",
];

fn data_lines(name: &str) -> Vec<String> {
    let path = format!("tests/data/docker-api/{name}");
    let text = std::fs::read_to_string(path).unwrap();
    let lines = text
        .lines()
        .filter(|l| !l.is_empty() && !l.starts_with('#'));
    lines.map(str::to_owned).collect()
}

/// Returns each route of the Docker API as the least role that may use it, its method and its path.
fn routes() -> Vec<[String; 3]> {
    let mut routes = Vec::new();
    for line in data_lines("roles.txt") {
        let words: Vec<&str> = line.split_whitespace().collect();
        let route = |path: &&str| [words[0], words[1], *path].map(str::to_owned);
        routes.extend(words[2..].iter().map(route));
    }
    routes
}

fn scope(role: &str) -> Scope {
    Scope {
        stacks: Vec::from_iter((role == "deploy").then(|| "app".to_owned())),
        ..Default::default()
    }
}

/// Sends a request through a restricted listener to a handler that describes what it receives.
async fn echo(role: &str, method: &str, uri: &str) -> Result<Value> {
    let handler = |request: Request| async move {
        let origin = request.extensions().get::<Origin>().unwrap();
        assert!(origin.actor.scope.is_some() && !origin.may_delegate);
        assert!(request.headers().is_empty());
        json!({ "Name": request.uri().to_string(), "Action": "echo" }).to_string()
    };
    let request = Request::builder().method(method).uri(uri);
    let request = request.header("upgrade", "tcp").header("swarm-user", "x");
    let router = access::restrict(Router::new().fallback(handler), scope(role));
    let Ok(response) = router.oneshot(request.body(Body::empty()).unwrap()).await;
    decode(response).await
}

#[tokio::test]
async fn every_route_and_method_has_the_listed_decision_in_every_spelling() {
    let routes = routes();
    let matches = |pattern: &str, path: &str| {
        let mut pairs = pattern.split('/').zip(path.split('/'));
        pattern.split('/').count() == path.split('/').count()
            && pairs.all(|(expected, segment)| expected == "*" || expected == segment)
    };
    let paths = BTreeSet::from_iter(routes.iter().map(|[_, _, path]| path.replace('*', "x")));
    for path in &paths {
        let encoded: String = path.bytes().skip(1).map(|b| format!("%{b:02x}")).collect();
        let spellings = [
            (path.clone(), path.clone()),
            (format!("/{encoded}?size=1&all=1"), format!("{path}?all=1")),
            (format!("/v1.41{path}"), format!("/v1.41{path}")),
            (
                format!("http://host/v+01.99{path}"),
                format!("/v1.99{path}"),
            ),
            (format!("/%761%2e41{path}"), format!("/v1.41{path}")),
        ];
        for (method, role) in METHODS
            .into_iter()
            .flat_map(|m| [(m, "view"), (m, "deploy")])
        {
            let is_allowed = routes.iter().any(|[least, listed, pattern]| {
                (least == role || least == "view") && listed == method && matches(pattern, path)
            });
            for (uri, canonical) in &spellings {
                let context = format!("{role} {method} {uri}");
                match echo(role, method, uri).await {
                    Ok(_) if method == "HEAD" => assert!(is_allowed, "{context}"),
                    Ok(seen) => assert!(is_allowed && seen["Name"] == *canonical, "{context}"),
                    Err(error) => {
                        assert!(!is_allowed && error.status == 403, "{context}: {error}");
                        let expected = format!("role {role} may not use {method} {path}");
                        assert!(method == "HEAD" || error.message == expected, "{error}");
                    }
                }
            }
        }
    }
}

#[tokio::test]
async fn disguised_paths_are_forbidden() {
    for uri in [
        "//containers/json",
        "/Containers/json",
        "/info/../containers/x/export",
        "/containers/x%2Fexport%3F/json",
        "/containers/x/export%3F/json",
        "/v1.41.%2Fexec%2Fx/info",
        "/v1.41/v1.41/info",
        "/services/x%2Flogs",
        "/swarm/",
    ] {
        let error = echo("view", "GET", uri).await.unwrap_err();
        assert_eq!(error.status, 403, "{uri}");
    }
    let seen = echo("view", "GET", "/services/x%252Flogs").await.unwrap();
    assert_eq!(seen["Name"], "/services/x%252Flogs");
}

#[test]
fn every_route_of_the_manager_is_listed() {
    let (source, routes) = (include_str!("../routes/mod.rs"), routes());
    let arm = Regex::new(r#"\("([A-Z]+)", \[("[^\]|]*)\]"#).unwrap();
    assert!(arm.find_iter(source).count() > 35);
    for captures in arm.captures_iter(source) {
        let segments = captures[2].split(", ").map(|segment| {
            let literal = segment.strip_prefix('"');
            format!("/{}", literal.map_or("*", |s| s.trim_end_matches('"')))
        });
        let (method, path) = (&captures[1], segments.collect::<String>());
        let is_listed = routes.iter().any(|[_, m, p]| m == method && *p == path);
        assert!(is_listed, "add {method} {path} to roles.txt");
    }
}

/// Returns a message in which every text is `K=<PATH>`, with the path of its field.
fn filled(descriptor: MessageDescriptor, path: &str) -> DynamicMessage {
    use prost_reflect::Value as Field;
    let mut message = DynamicMessage::new(descriptor.clone());
    // In reverse, so that the first field of a `oneof` wins.
    for field in Vec::from_iter(descriptor.fields()).into_iter().rev() {
        let path = format!("{path}.{}", field.name());
        let text = format!("K=<{path}>");
        let value = match field.kind() {
            Kind::Message(entry) if field.is_map() => {
                if entry.map_entry_value_field().kind() != Kind::String {
                    continue;
                }
                Field::Map([(MapKey::String("key".into()), Field::String(text))].into())
            }
            Kind::Message(inner) => Field::Message(filled(inner, &path)),
            Kind::String => Field::String(text),
            Kind::Bytes => Field::Bytes(text.into()),
            _ => continue,
        };
        if field.is_list() {
            message.set_field(&field, Field::List(vec![value]));
        } else {
            message.set_field(&field, value);
        }
    }
    message
}

fn marked<T: prost::Message + Default>(name: &str) -> T {
    let descriptor = DESCRIPTORS.get_message_by_name(&format!("docker.swarmkit.v1.{name}"));
    filled(descriptor.unwrap(), name).transcode_to().unwrap()
}

fn redacted<T: Redact>(mut object: T) -> T {
    object.redact(&scope("deploy"));
    object
}

#[test]
fn only_the_listed_texts_of_other_stacks_are_shown() {
    let mut task: Task = marked("Task");
    task.status.as_mut().unwrap().state = TaskState::Failed as i32;
    let config = redacted(marked::<Config>("Config"));
    assert!(config.spec().data.is_empty());
    let json = [
        redacted(marked::<Service>("Service")).to_json(),
        redacted(marked::<Secret>("Secret")).to_json(),
        Swarm(redacted(marked::<Cluster>("Cluster"))).to_json(),
        redacted(task).to_json(),
        config.to_json(),
    ];
    let json = String::from_utf8(json.concat()).unwrap();
    let json = json.replace("Service.previous_spec", "Service.spec");
    let json = json.replace("Service.spec.task", "Task.spec");
    let marker = Regex::new("K=<([^>]*)>").unwrap();
    let shown = BTreeSet::from_iter(marker.captures_iter(&json).map(|c| c[1].to_owned()));
    let listed = BTreeSet::from_iter(data_lines("shown-fields.txt"));
    let differences = Vec::from_iter(shown.symmetric_difference(&listed));
    assert!(
        differences.is_empty(),
        "redact these fields, or update shown-fields.txt: {differences:#?}"
    );
}

#[test]
fn failed_pull_of_engine_29_is_shown_as_that_of_earlier_engines() {
    for error in [
        "pull access denied for a, repository does not exist",
        "manifest for a:typo not found: manifest unknown",
        "no matching manifest for linux/arm64 in the manifest list entries",
        "unauthorized: authentication required",
        r#"Get "https://r.test/v2/": dial tcp 192.0.2.1:443: connect: connection refused"#,
        r#"Head "https://r.test/v2/a/manifests/1": no basic auth credentials"#,
        r#"failed to resolve reference "r.test/a:1": r.test/a:1: not found"#,
        "error from registry: authentication required",
    ] {
        let mut task = Task::default();
        let status = task.status.get_or_insert_default();
        (status.state, status.err) = (TaskState::Rejected as i32, error.into());
        assert_eq!(redacted(task).status().err, "No such image", "{error}");
    }
}

#[test]
fn errors_that_may_quote_a_spec_are_hidden() {
    for (state, error, shown) in [
        (TaskState::Pending, "no suitable node", "no suitable node"),
        (TaskState::Rejected, "No such image: a", "No such image"),
        (
            TaskState::Failed,
            r#"starting container failed: Get "https://logs.test": EOF"#,
            "error hidden from this role",
        ),
        (TaskState::Running, "left the data", "left the data"),
        (
            TaskState::Rejected,
            "bad A=b",
            "error hidden from this role",
        ),
        (
            TaskState::Failed,
            "task: non-zero exit (1): A=b",
            "task: non-zero exit (1)",
        ),
    ] {
        let mut task = Task::default();
        TaskFacts::edit(&mut task, |facts| facts.note = Some("left the data".into()));
        let status = task.status.get_or_insert_default();
        (status.state, status.err) = (state as i32, error.into());
        assert_eq!(redacted(task).status().err, shown);
    }
    let mut service = Service::default();
    service.update_status.get_or_insert_default().message = "update paused; bad A=b".into();
    let spec = service.spec.get_or_insert_default();
    let labels = &mut spec.annotations.get_or_insert_default().labels;
    labels.insert(
        crate::api::labels::RELEASE_COMMAND_LABEL.into(),
        "migrate A=b".into(),
    );
    let shown = redacted(service);
    assert_eq!(shown.update_status().message, "update paused");
    assert!(!format!("{shown:?}").contains("A=b"));
}

#[tokio::test]
async fn filters_are_bounded_on_every_route() {
    for route in ["/networks", "/containers/json", "/tasks", "/events"] {
        for (value, count, is_allowed) in [
            ("web", 256, true),
            ("web", 257, false),
            ("^web.*", 8, true),
            ("^web.*", 9, false),
            (r"\w{200}", 1, false),
            (r"\pL", 1, false),
            ("x".repeat(513).as_str(), 1, false),
        ] {
            let filters = json!({ "name": vec![value; count] }).to_string();
            let filters: String = form_urlencoded::byte_serialize(filters.as_bytes()).collect();
            match echo("view", "GET", &format!("{route}?filters={filters}")).await {
                Ok(_) => assert!(is_allowed, "{route} {value} {count}"),
                Err(error) => assert!(
                    !is_allowed && error.message.starts_with("filter 'name'"),
                    "{error}"
                ),
            }
        }
    }
}

/// Returns a `deploy` listener that answers every request with a JSON string of `bytes` bytes, and
/// has endless events.
fn listener(bytes: usize) -> Router {
    let handler = move || async move { json!("x".repeat(bytes)).to_string() };
    let event = || Ok::<_, Error>("{\"Action\":\"start\"}\n");
    let events = move || async move { Body::from_stream(stream::repeat_with(event)) };
    let router = Router::new().route("/events", get(events));
    access::restrict(router.fallback(handler), scope("deploy"))
}

async fn send(listener: &Router, method: &str, uri: &str, body: String) -> Response {
    let request = Request::builder().method(method).uri(uri);
    let Ok(response) = listener
        .clone()
        .oneshot(request.body(Body::from(body)).unwrap())
        .await;
    response
}

#[tokio::test(start_paused = true)]
async fn unread_responses_keep_their_places_until_they_time_out() {
    let listener = listener(100_000);
    let get = |uri: &'static str| send(&listener, "GET", uri, String::new());
    let read = |response: Response| axum::body::to_bytes(response.into_body(), usize::MAX);
    let mut unread = Vec::new();
    let limits = [
        ("/tasks/x/logs", 8),
        ("/tasks", 4),
        ("/volumes", 2),
        ("/events", 32),
    ];
    for (uri, places) in limits {
        for _ in 0..places {
            unread.push(get(uri).await);
        }
        assert!(unread.iter().all(|response| response.status() == 200));
        assert_eq!(get(uri).await.status(), 429, "{uri}");
    }
    tokio::time::sleep(load::RESPONSE_TIMEOUT).await;
    assert_eq!(read(get("/tasks").await).await.unwrap().len(), 100_002);
    assert!(read(unread.remove(8)).await.is_err());
    assert_eq!(get("/events").await.status(), 200);
    assert_eq!(get("/tasks/x/logs").await.status(), 429);
    drop(unread);
    assert_eq!(get("/tasks/x/logs").await.status(), 200);
}

#[tokio::test(start_paused = true)]
async fn slow_reader_of_events_is_disconnected() {
    let response = send(&listener(0), "GET", "/events", String::new()).await;
    let mut events = response.into_body().into_data_stream();
    for _ in 0..10 {
        tokio::time::sleep(load::RESPONSE_TIMEOUT / 4).await;
        if events.next().await.unwrap().is_err() {
            return;
        }
    }
    panic!("the stream is still open");
}

#[tokio::test(start_paused = true)]
async fn abandoned_log_streams_are_paced() {
    let (listener, started) = (listener(0), tokio::time::Instant::now());
    for _ in 0..100 {
        send(&listener, "GET", "/tasks/x/logs", String::new()).await;
    }
    assert_eq!(started.elapsed().as_secs(), 9);
}

#[tokio::test]
async fn oversized_response_of_an_engine_is_not_decoded() {
    let listener = listener(access::ENGINE_BYTES_MAX);
    let response = send(&listener, "GET", "/containers/json", String::new()).await;
    assert_eq!(response.status(), 503);
}

#[tokio::test(start_paused = true)]
async fn writes_are_bounded_in_size_and_rate() {
    let listener = listener(0);
    let post = |body: String| send(&listener, "POST", "/configs/create", body);
    for body in [" ".repeat(2 << 20), "[{}".repeat(5000), "0,".repeat(40_000)] {
        assert_eq!(post(body).await.status(), 400);
    }
    let started = tokio::time::Instant::now();
    for _ in 0..10 {
        let text = format!(r#""\"{}""#, "{,".repeat(1 << 19));
        assert_eq!(post(text).await.status(), 200);
    }
    assert_eq!(started.elapsed().as_secs(), 4);
}

#[test]
fn containers_show_no_commands_values_or_internal_labels() {
    let labels = json!({ "a": "b", "swarmmanager.last-error": "exec: x" });
    let config = json!({ "Labels": labels, "Env": ["A=b"], "Cmd": ["x"] });
    let mut containers = json!([{ "Command": "x", "Labels": labels, "Config": config }]);
    engine::ENGINE_FIELDS.apply(&mut containers);
    let config = json!({ "Labels": { "a": "b" }, "Env": ["A="] });
    assert_eq!(
        containers,
        json!([{ "Labels": { "a": "b" }, "Config": config }])
    );
}
