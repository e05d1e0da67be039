//! The Docker Engine API in front of real managers. Tests that use the Docker CLI are in
//! `tests/engine/docker_cli`.

use std::error::Error;

use axum::body::Body;
use futures::TryStreamExt as _;
use http::{Request, Response};
use http_body_util::BodyExt;
use regex::Regex;
use serde_json::{Value, json};
use swarm_manager::api::list;
use swarm_manager::api::types::{self, ListServicesRequest, task_spec};
use swarm_manager::docker_api::lifecycle::Lifecycle;
use swarm_manager::docker_api::{Api, LocalNode, NodeState};
use tokio::runtime::Runtime;
use tokio::sync::watch;

use crate::harness::group::Group;
use crate::harness::swarmd::Swarmd;
use crate::harness::{TIMEOUT, wait_for};

const MANAGER_FLAGS: &[&str] = &["--hostname", "node1"];

/// A blocking client of an API handler that is connected to one manager.
struct Client {
    api: Api,
    /// The `X-Registry-Auth` header of every request.
    registry_auth: &'static str,
    runtime: Runtime,
    /// Keeps open the channel through which the handler watches the node's state.
    _node: watch::Sender<LocalNode>,
}

impl Client {
    fn new(manager: &Swarmd) -> Client {
        let runtime = Runtime::new().unwrap();
        let state = NodeState::Manager(runtime.block_on(manager.channel()));
        let (_node, receiver) = watch::channel(LocalNode {
            state,
            ..Default::default()
        });
        let api = runtime.block_on(async { Api::new(receiver, Lifecycle::channel().0) });
        Client {
            api,
            registry_auth: "",
            runtime,
            _node,
        }
    }

    /// Sends `METHOD PATH [BODY]` and returns the response with its body unread.
    fn send_streaming(&self, line: &str) -> Response<Body> {
        let mut parts = line.splitn(3, ' ');
        let request = Request::builder()
            .method(parts.next().unwrap())
            .uri(parts.next().unwrap().replace('"', "%22"))
            .header("content-type", "application/json")
            .header("x-registry-auth", self.registry_auth)
            .body(Body::from(parts.next().unwrap_or_default().to_owned()));
        self.runtime.block_on(self.api.handle(request.unwrap()))
    }

    /// Sends `METHOD PATH [BODY]` and returns the response's status and body. In an update,
    /// `$VERSION` stands for the object's current version.
    fn send(&self, line: &str) -> (u16, Value) {
        if line.contains("$VERSION") {
            let (object, _) = line.split_once("/update").unwrap();
            return wait_for(
                "an update that does not race with the allocator",
                TIMEOUT,
                || {
                    let version =
                        self.send_ok(&object.replace("POST", "GET"))["Version"]["Index"].take();
                    let (status, body) = self.send(&line.replace("$VERSION", &version.to_string()));
                    let text = body.to_string();
                    if text.contains("out of sequence") {
                        Err(text)
                    } else {
                        Ok((status, body))
                    }
                },
            );
        }
        let (head, body) = self.send_streaming(line).into_parts();
        let bytes = self.runtime.block_on(body.collect()).unwrap().to_bytes();
        let body = match head.headers.get("content-type") {
            Some(kind) if kind == "application/json" => serde_json::from_slice(&bytes).unwrap(),
            _ => json!(String::from_utf8_lossy(&bytes)),
        };
        (head.status.as_u16(), body)
    }

    fn send_ok(&self, line: &str) -> Value {
        let (status, body) = self.send(line);
        assert!(status < 300, "{line}: {body}");
        body
    }

    /// Returns the next event of a `GET /events` response, or `None` at its end.
    fn next_event(&self, stream: &mut Body) -> Option<Value> {
        let next = async { tokio::time::timeout(TIMEOUT, stream.frame()).await };
        let frame = self
            .runtime
            .block_on(next)
            .expect("an event arrives in time")?
            .unwrap();
        Some(serde_json::from_slice(frame.data_ref().unwrap()).unwrap())
    }

    /// Waits until the handler receives the manager's events, by creating and deleting a config
    /// until an event shows up.
    fn wait_until_recording_events(&self) {
        wait_for("a recorded event", TIMEOUT, || {
            self.send_ok(r#"POST /configs/create {"Name":"probe","Data":"eA=="}"#);
            self.send_ok("DELETE /configs/probe");
            self.next_event(&mut self.past_events("{}"))
                .ok_or_else(String::new)
        });
    }

    /// Requests the events up to now. `filters` is the JSON value of the query parameter.
    fn past_events(&self, filters: &str) -> Body {
        let now = swarm_manager::api::time::now();
        let until = format!("{}.{:09}", now.seconds, now.nanos);
        self.send_streaming(&format!("GET /events?until={until}&filters={filters}"))
            .into_body()
    }
}

/// Runs `METHOD PATH [BODY] [| POINTER]`. The JSON pointer selects a part of the response, or of
/// each element of a list. `$TASK` stands for a minimal task template. IDs are printed as `<id>`.
impl goldenscript::Runner for Client {
    type Command = goldenscript::Command;

    fn run(
        &mut self,
        command: &goldenscript::Command,
        _: &goldenscript::Context,
    ) -> Result<String, Box<dyn Error>> {
        let line = command.name.replace(
            "$TASK",
            r#""TaskTemplate":{"ContainerSpec":{"Image":"a:1"}}"#,
        );
        let (request, pointer) = line.split_once(" | ").unwrap_or((&line, ""));
        let (status, body) = self.send(request);
        let select = |value: &Value| value.pointer(pointer).unwrap_or(&Value::Null).to_string();
        let text = if let Some(items) = body.as_array() {
            let mut items: Vec<_> = items.iter().map(select).collect();
            items.sort();
            format!("[{}]", items.join(","))
        } else {
            body["message"]
                .as_str()
                .map_or_else(|| select(&body), String::from)
        };
        Ok(format!(
            "{status} {}",
            Regex::new("[0-9a-z]{25}")?.replace_all(&text, "<id>")
        ))
    }
}

#[test]
fn database_on_a_down_node_is_pending_and_has_no_address() {
    let manager = Swarmd::start(&[]);
    let ctl = |line: &str| manager.ctl(&Vec::from_iter(line.split(' ')));
    ctl("cluster update --dispatcher-heartbeat 1s");
    ctl("network create back");
    ctl("service create -d --name db --network back --mount source=data,target=/data redis:8");
    let mut worker = crate::harness::members::start_joiner(&manager, "worker", &["--executor=sim"]);

    let client = Client::new(&manager);
    let wait_state = |state: &str| {
        wait_for(&format!("the task is {state}"), TIMEOUT, || {
            let tasks = client.send_ok(r#"GET /tasks?filters={"desired-state":["running"]}"#);
            match tasks.as_array().unwrap().as_slice() {
                [task] if task["Status"]["State"] == state => Ok(task.clone()),
                _ => Err(tasks.to_string()),
            }
        })
    };
    let running = wait_state("running");
    assert!(running["NetworksAttachments"][0]["Addresses"][0].is_string());

    worker.kill();
    let pending = wait_state("pending");
    assert_eq!(pending["ID"], running["ID"]);
    assert_eq!(pending["NetworksAttachments"], Value::Null);
    let error = pending["Status"]["Err"].as_str().unwrap();
    assert!(
        error.starts_with("waits for volume data on node"),
        "{error}"
    );
}

#[test]
fn responses_match_golden_scripts() {
    crate::golden::for_each_script("tests/data/docker-api/scripts", |path| {
        let manager = Swarmd::start(MANAGER_FLAGS);
        let mut client = Client::new(&manager);
        wait_for("the node to register", TIMEOUT, || {
            match client.send("GET /nodes/node1") {
                (200, _) => Ok(()),
                (_, body) => Err(body.to_string()),
            }
        });
        goldenscript::run(&mut client, path)
    });
}

fn service(image: &str, replicas: u32) -> Value {
    json!({
        "Name": "web",
        "Mode": { "Replicated": { "Replicas": replicas } },
        "TaskTemplate": { "ContainerSpec": { "Image": image } },
    })
}

#[test]
fn registry_credentials_survive_updates_and_are_never_returned() {
    let manager = Swarmd::start(MANAGER_FLAGS);
    let mut client = Client::new(&manager);
    // The `X-Registry-Auth` header, the route, and the credentials that are stored afterwards.
    let update = "web/update?version=$VERSION";
    let from_previous = "web/update?version=$VERSION&registryAuthFrom=previous-spec";
    for (header, route, image, expected) in [
        ("auth-1", "create", "a:1", "auth-1"),
        ("", update, "a:2", "auth-1"),
        ("auth-2", update, "other.example/a:3", "auth-2"),
        ("", from_previous, "a:2", "auth-1"),
    ] {
        client.registry_auth = header;
        client.send_ok(&format!("POST /services/{route} {}", service(image, 0)));
        let list = async {
            manager
                .control()
                .await
                .list_services(ListServicesRequest::default())
                .await
        };
        let stored = client
            .runtime
            .block_on(list)
            .unwrap()
            .into_inner()
            .services
            .remove(0);
        let Some(task_spec::Runtime::Container(container)) =
            stored.spec.unwrap().task().runtime.clone()
        else {
            panic!("not a container service");
        };
        assert_eq!(container.pull_options.unwrap().registry_auth, expected);
        for list in ["GET /services", "GET /tasks"] {
            assert!(!client.send_ok(list).to_string().contains("auth-"));
        }
    }
}

#[test]
fn update_keeps_fields_that_its_api_version_lacks() {
    let manager = Swarmd::start(MANAGER_FLAGS);
    let client = Client::new(&manager);
    let spec = |image: &str| types::ServiceSpec {
        annotations: Some(types::Annotations {
            name: "web".into(),
            indices: vec![types::IndexEntry {
                key: "k".into(),
                val: "v".into(),
            }],
            ..Default::default()
        }),
        task: Some(types::Shared::new(types::TaskSpec {
            runtime: Some(task_spec::Runtime::Container(types::ContainerSpec {
                image: image.into(),
                ..Default::default()
            })),
            resources: Some(types::ResourceRequirements {
                limits: Some(types::Resources {
                    memory_bytes: 1 << 30,
                    ..Default::default()
                }),
                reservations: None,
                swap_bytes: Some(1 << 30),
                memory_swappiness: Some(10),
            }),
            resource_references: vec![types::ResourceReference {
                resource_id: "r".into(),
                resource_type: 1,
            }],
            ..Default::default()
        })),
        mode: Some(types::service_spec::Mode::Replicated(Default::default())),
        ..Default::default()
    };
    let mut control = client.runtime.block_on(manager.control());
    let create = control.create_service(types::CreateServiceRequest {
        spec: Some(spec("a:1")),
    });
    client.runtime.block_on(create).unwrap();
    let edited = client.send_ok("GET /services/web")["Spec"]
        .to_string()
        .replace("a:1", "a:2");
    client.send_ok(&format!(
        "POST /v1.51/services/web/update?version=$VERSION {edited}"
    ));
    let list = client
        .runtime
        .block_on(control.list_services(ListServicesRequest::default()));
    assert_eq!(list.unwrap().get_ref().services[0].spec, Some(spec("a:2")));
}

#[test]
fn streamed_list_contains_every_object() {
    let manager = Swarmd::start(MANAGER_FLAGS);
    let client = Client::new(&manager);
    client.send_ok(&format!("POST /services/create {}", service("a:1", 200)));
    wait_for("200 tasks", TIMEOUT, || {
        match client.send_ok("GET /tasks").as_array().unwrap().len() {
            200 => Ok(()),
            count => Err(count.to_string()),
        }
    });
}

#[test]
fn follower_serves_writes_and_events_and_reports_quorum_loss() {
    let runtime = Runtime::new().unwrap();
    let mut group = runtime.block_on(Group::start(2));
    let leader = runtime.block_on(group.wait_leader());
    let client = Client::new(&group.nodes[1 - leader]);
    client.wait_until_recording_events();

    let filters = r#"{"type":["service"]}"#;
    let mut live_events = client
        .send_streaming(&format!("GET /events?filters={filters}"))
        .into_body();
    client.send_ok(&format!("POST /services/create {}", service("a:1", 0)));
    client.send_ok(&format!(
        "POST /services/web/update?version=$VERSION {}",
        service("a:2", 1)
    ));
    client.send_ok("DELETE /services/web");
    let mut events = vec![client.next_event(&mut live_events).unwrap()];
    while events.last().unwrap()["Action"] != "remove" {
        events.push(client.next_event(&mut live_events).unwrap());
    }
    assert_eq!(events[0]["Action"], "create");
    let change = json!({
        "name": "web", "image.old": "a:1", "image.new": "a:2",
        "replicas.old": "0", "replicas.new": "1",
    });
    assert!(
        events
            .iter()
            .any(|event| event["Actor"]["Attributes"] == change),
        "{events:?}"
    );
    let mut past_events = client.past_events(filters);
    assert_eq!(
        Vec::from_iter(std::iter::from_fn(|| client.next_event(&mut past_events))),
        events
    );

    assert_eq!(client.send_ok("GET /info")["Swarm"]["Managers"], 2);
    group.nodes[leader].kill();
    wait_for("the no-leader error", TIMEOUT, || {
        let (status, body) = client.send(&format!("POST /services/create {}", service("a:1", 0)));
        let text = format!("{status} {body}");
        if text.contains("The swarm does not have a leader") {
            Ok(())
        } else {
            Err(text)
        }
    });
    assert_ne!(client.send_ok("GET /info")["Swarm"]["Error"], "");
}

#[test]
fn past_events_survive_a_crash() {
    let mut manager = Swarmd::start(MANAGER_FLAGS);
    let client = Client::new(&manager);
    client.send_ok(&format!("POST /services/create {}", service("a:1", 0)));
    client.send_ok(&format!(
        "POST /services/web/update?version=$VERSION {}",
        service("a:1", 2)
    ));
    client.send_ok("DELETE /services/web");
    for kind in ["secrets", "configs", "networks"] {
        let field = if kind == "networks" {
            r#""Driver":"overlay""#
        } else {
            r#""Data":"eA==""#
        };
        client.send_ok(&format!(r#"POST /{kind}/create {{"Name":"web",{field}}}"#));
        client.send_ok(&format!("DELETE /{kind}/web"));
    }
    let drain = r#"{"Name":"web","Role":"manager","Availability":"drain"}"#;
    let id = client.send_ok("GET /nodes")[0]["ID"].take();
    client.send_ok(&format!(
        "POST /nodes/{}/update?version=$VERSION {drain}",
        id.as_str().unwrap()
    ));
    manager.kill();
    manager.start_and_wait_ready();

    let client = Client::new(&manager);
    // `since` is a Unix time, so 1 selects all recorded events.
    let mut events = client.send_streaming("GET /events?since=1").into_body();
    // The allocator and the dispatcher add further events in between.
    for (kind, action, key, value) in [
        ("service", "create", "name", "web"),
        ("service", "update", "replicas.new", "2"),
        ("service", "remove", "name", "web"),
        ("secret", "create", "name", "web"),
        ("secret", "remove", "name", "web"),
        ("config", "create", "name", "web"),
        ("config", "remove", "name", "web"),
        ("network", "create", "name", "web"),
        ("network", "remove", "name", "web"),
        ("node", "update", "availability.old", "active"),
    ] {
        let is_expected = |event: Value| {
            event["Type"] == kind
                && event["Action"] == action
                && event["Actor"]["Attributes"][key] == value
        };
        while !is_expected(client.next_event(&mut events).unwrap()) {}
    }
}

#[test]
fn event_stream_continues_across_a_manager_restart() {
    let mut manager = Swarmd::start(MANAGER_FLAGS);
    let client = Client::new(&manager);
    client.wait_until_recording_events();
    let mut live_events = client
        .send_streaming(r#"GET /events?filters={"type":["secret"]}"#)
        .into_body();
    for name in ["before", "after"] {
        let writer = Client::new(&manager);
        writer.send_ok(&format!(
            r#"POST /secrets/create {{"Name":"{name}","Data":"eA=="}}"#
        ));
        assert_eq!(
            client.next_event(&mut live_events).unwrap()["Actor"]["Attributes"]["name"],
            name
        );
        manager.kill();
        manager.start_and_wait_ready();
    }
}

/// Serves an image registry with token authentication. The repository named `token` gets an endless
/// token response, and the repository `manifest` an endless manifest.
async fn registry(request: Request<Body>) -> Response<Body> {
    let header = |name| {
        request
            .headers()
            .get(name)
            .map_or("", |value| value.to_str().unwrap())
    };
    let challenge = format!(
        r#"Bearer realm="http://{}/auth",service="s""#,
        header("host")
    );
    let chunks = futures::stream::repeat_with(|| std::io::Result::Ok(vec![b' '; 1 << 16]));
    let uri = request.uri().to_string();
    let (status, body) = match (request.uri().path(), header("authorization")) {
        ("/auth", _) if uri.contains("repository%3Atoken") => (200, Body::from_stream(chunks)),
        // "YTpi" is "a:b" in base64.
        ("/auth", "Basic YTpi") if uri.contains("service=s") => (200, r#"{"token":"t"}"#.into()),
        ("/v2/manifest/manifests/latest", "Bearer t") => (200, Body::from_stream(chunks)),
        (path, "Bearer t") if path.starts_with("/v2/app/") => {
            (200, r#"{"manifests":[{"platform":{"os":"linux"}}]}"#.into())
        }
        (_, "Bearer t") => (404, Body::empty()),
        _ => (401, Body::empty()),
    };
    let response = Response::builder()
        .status(status)
        .header("www-authenticate", challenge);
    response.body(body).unwrap()
}

#[test]
fn digest_lookup_authenticates_and_rejects_forged_or_endless_responses() {
    let manager = Swarmd::start(MANAGER_FLAGS);
    let mut client = Client::new(&manager);
    let listener = client
        .runtime
        .block_on(tokio::net::TcpListener::bind("127.0.0.1:0"))
        .unwrap();
    let addr = listener.local_addr().unwrap();
    client
        .runtime
        .spawn(axum::serve(listener, axum::Router::new().fallback(registry)).into_future());
    // Base64 of {"username":"a","password":"b"}.
    let login = "eyJ1c2VybmFtZSI6ImEiLCJwYXNzd29yZCI6ImIifQ==";
    let image_with_wrong_digest = format!("app@sha256:{}", "0".repeat(64));
    for (auth, image, status, text) in [
        (login, "app", 200, r#""Platforms":[{"os":"linux"}]"#),
        ("", "app", 401, "Unauthorized"),
        (login, "missing", 404, "Not Found"),
        (
            login,
            &image_with_wrong_digest,
            500,
            "returned a manifest with digest",
        ),
        (login, "token", 500, "length limit exceeded"),
        (login, "manifest", 500, "length limit exceeded"),
    ] {
        client.registry_auth = auth;
        let (actual, body) = client.send(&format!("GET /distribution/{addr}/{image}/json"));
        assert!(
            actual == status && body.to_string().contains(text),
            "{image}: {actual} {body}"
        );
    }
}

#[test]
fn large_list_is_paged_on_leader_and_follower() {
    let runtime = Runtime::new().unwrap();
    let group = runtime.block_on(Group::start(2));
    let leader = runtime.block_on(group.wait_leader());
    // "eHh4" is the base64 of three bytes.
    let (client, data) = (Client::new(&group.nodes[leader]), "eHh4".repeat(200_000));
    for number in 0..5 {
        let config = json!({ "Name": format!("c{number}"), "Data": data });
        wait_for("the config exists", TIMEOUT, || {
            match client.send(&format!("POST /configs/create {config}")) {
                (201 | 409, _) => Ok(()),
                (_, error) => Err(error.to_string()),
            }
        });
    }
    for node in &group.nodes {
        let page_lengths: Vec<usize> = wait_for("a complete list", TIMEOUT, || {
            let result = runtime.block_on(async {
                let request = tonic::Request::new(types::ListConfigsRequest::default());
                let pages = list::pages(&node.channel().await, request)
                    .await?
                    .into_inner();
                pages.map_ok(|page| page.len()).try_collect().await
            });
            result.map_err(|status| status.to_string())
        });
        // Each config has 600 kB, and a page ends once it reaches 1 MiB.
        assert_eq!(page_lengths, [2, 2, 1]);
        let configs = Client::new(node).send_ok("GET /configs");
        let intact = configs
            .as_array()
            .unwrap()
            .iter()
            .filter(|config| config["Spec"]["Data"] == data);
        assert_eq!(intact.count(), 5);
    }
}

#[test]
fn hostname_does_not_win_over_the_id_prefix_of_another_node() {
    let manager = Swarmd::start(MANAGER_FLAGS);
    let client = Client::new(&manager);
    let id = crate::harness::members::id_of(&manager);
    let prefix = &id[..12];
    assert_eq!(client.send_ok(&format!("GET /nodes/{prefix}"))["ID"], id);
    // A shorter prefix names no node, so a hostname cannot take its place.
    assert_eq!(client.send(&format!("GET /nodes/{}", &id[..3])).0, 404);
    let _worker =
        crate::harness::members::start_joiner(&manager, "worker", &["--hostname", prefix]);
    wait_for("the prefix is ambiguous", TIMEOUT, || {
        match client.send(&format!("GET /nodes/{prefix}")) {
            (400, body) if body.to_string().contains("is ambiguous") => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    let output = manager.ctl_output(&["node", "promote", prefix]);
    assert!(crate::harness::failure_stderr(&output).contains("is ambiguous"));
    assert_eq!(client.send_ok(&format!("GET /nodes/{id}"))["ID"], id);
}
