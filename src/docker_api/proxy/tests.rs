//! The merged routes, between a real Control service and a fake Engine.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::Router;
use axum::extract::Request;
use axum::response::{IntoResponse as _, Response};
use data_encoding::BASE64URL;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::net::UnixListener;
use tokio::sync::watch;
use tonic::service::InterceptorLayer;
use tower::ServiceExt as _;

use super::{AUTH_HEADER, Upstream, decode, standalone, upstream};
use crate::api::admin::Scope;
use crate::api::image_ref::ImageRef;
use crate::api::roles::Role;
use crate::api::types::{Volume, VolumePublishStatus};
use crate::cli::connect::control_socket;
use crate::docker_api::lifecycle::Lifecycle;
use crate::docker_api::request::Call;
use crate::docker_api::routes::response::{created, json, no_content};
use crate::docker_api::{Api, Error, LocalNode, NodeState, plan};
use crate::identity::testutil::TestCluster;
use crate::services::model::registries;
use crate::services::rpc::control::{ControlOptions, ControlService, DirectReader, METADATA_READ};
use crate::services::testutil::group::FakeGroup;
use crate::storage::testutil::TestStore;
use crate::storage::{By, StoreError, Tx};

/// The body that `docker volume create -d disk --type mount NAME` sends.
fn cluster_volume(name: &str) -> Value {
    json!({ "Name": name, "Driver": "disk", "ClusterVolumeSpec": {
        "AccessMode": { "Scope": "single", "Sharing": "none", "MountVolume": {} },
        "AccessibilityRequirements": {},
        "CapacityRange": { "RequiredBytes": 0, "LimitBytes": 0 },
        "Availability": "active",
    }})
}

/// Serves the volume routes of an Engine that is a worker. It ignores filters. A digest lookup
/// returns the credential that it came with.
async fn fake_engine(names: Arc<Mutex<BTreeSet<String>>>, request: Request) -> Response {
    let call = Call::read(request).await.unwrap();
    if call.path.starts_with("/distribution/") {
        return json(&json!(call.header(AUTH_HEADER)));
    }

    let name = call.path.trim_start_matches("/volumes");
    let name = name.trim_start_matches('/');
    let volume = |name: &str| json!({ "Name": name, "Scope": "local" });
    let mut names = names.lock();
    match call.method.as_str() {
        "GET" if name.is_empty() => {
            let volumes = Value::from_iter(names.iter().map(|name| volume(name)));
            json(&json!({ "Volumes": volumes, "Warnings": null }))
        }
        "GET" if names.contains(name) => json(&volume(name)),
        "POST" => {
            let name = call.json().unwrap()["Name"].as_str().unwrap().to_owned();
            names.insert(name.clone());
            created(&volume(&name))
        }
        "DELETE" if names.remove(name) || call.flag("force") => no_content(),
        _ => Error::not_found(format!("get {name}: no such volume")).into_response(),
    }
}

struct Pair {
    store: TestStore,
    has_quorum: Arc<AtomicBool>,
    api: Api,
    engine: PathBuf,
    router: Router,
    _node: watch::Sender<LocalNode>,
    _reader: Arc<DirectReader>,
    dir: TempDir,
}

impl Pair {
    async fn start() -> Pair {
        let (dir, store, group) = (TempDir::new().unwrap(), TestStore::new(), FakeGroup::new(1));
        let security = TestCluster::new().node("manager", Role::Manager).security;
        let options = ControlOptions::default();
        let control = ControlService::new(store.store(), security, group, options);
        let reader = DirectReader::without_raft(control.clone());
        let [manager, engine] = ["manager", "engine"].map(|name| dir.path().join(name));

        let listener = UnixListener::bind(&manager).unwrap();
        let incoming = futures::stream::poll_fn(move |cx| {
            let accepted = listener.poll_accept(cx);
            accepted.map(|result| Some(result.map(|(stream, _)| stream)))
        });
        let has_quorum = Arc::new(AtomicBool::new(true));
        let quorum = Arc::clone(&has_quorum);
        // Like a manager's listener, which serves only stale reads without a leader.
        let require_leader = move |request: tonic::Request<()>| {
            if quorum.load(Ordering::Relaxed) || request.metadata().contains_key(METADATA_READ) {
                Ok(request)
            } else {
                Err(tonic::Status::unavailable("no leader"))
            }
        };
        let server = tonic::transport::Server::builder()
            .layer(InterceptorLayer::new(require_leader))
            .add_routes(control.routes());
        tokio::spawn(server.serve_with_incoming(incoming));

        let names = Arc::default();
        let routes =
            Router::new().fallback(move |request| fake_engine(Arc::clone(&names), request));
        tokio::spawn(axum::serve(UnixListener::bind(&engine).unwrap(), routes).into_future());

        let node = watch::Sender::new(LocalNode {
            state: NodeState::Manager(control_socket(&manager).await.unwrap()),
            reader: Arc::downgrade(&reader),
            ..Default::default()
        });
        let api = Api::new(node.subscribe(), Lifecycle::channel().0);
        let upstream = Upstream::engine(engine.clone());
        Pair {
            router: api.clone().router(Some(upstream), None),
            store,
            has_quorum,
            api,
            engine,
            _node: node,
            _reader: reader,
            dir,
        }
    }

    /// Sends `METHOD URI`, and returns the status with the body or the error's message.
    async fn send(&self, line: &str, body: Value) -> (u16, Value) {
        let (method, uri) = line.split_once(' ').unwrap();
        let (uri, body) = (uri.replace('"', "%22"), body.to_string());
        let request = upstream::request(method.parse().unwrap(), &uri, body.into());
        let Ok(response) = self.router.clone().oneshot(request.unwrap()).await;
        let status = response.status().as_u16();
        let body = decode(response).await;
        (status, body.unwrap_or_else(|error| error.message.into()))
    }

    async fn call(&self, line: &str) -> (u16, Value) {
        self.send(line, Value::Null).await
    }

    async fn create(&self, body: Value) -> Value {
        let (status, volume) = self.send("POST /volumes/create", body).await;
        assert_eq!(status, 201, "{volume}");
        volume
    }

    /// Lists the volumes as `NAME:SCOPE`.
    async fn list(&self, uri: &str) -> String {
        let (_, list) = self.call(&format!("GET {uri}")).await;
        let volumes = list["Volumes"].as_array().unwrap().iter();
        let texts = volumes.map(|volume| format!("{}:{}", volume["Name"], volume["Scope"]));
        Vec::from_iter(texts).join(" ").replace('"', "")
    }

    async fn attach(&self, name: &str) {
        let attach = |tx: &mut Tx| -> Result<_, StoreError> {
            let mut volume = Volume::clone(&tx.find(By::Name(name.into()))?[0]);
            volume.publish_status.push(VolumePublishStatus {
                node_id: "n1".into(),
                publish_context: [("token".into(), "needle".into())].into(),
                ..Default::default()
            });
            tx.update(volume)
        };
        self.store.update(attach).await.unwrap();
    }
}

#[tokio::test]
async fn cluster_volume_has_dockers_form() {
    let pair = Pair::start().await;
    let mut volume = pair.create(cluster_volume("v")).await;
    let (cluster, created_at) = (volume["ClusterVolume"].take(), volume["CreatedAt"].take());
    assert_eq!(cluster["Spec"], cluster_volume("v")["ClusterVolumeSpec"]);
    assert!(created_at.as_str().unwrap().ends_with(" +0000 UTC"));
    assert_eq!(
        (cluster.get("Info"), cluster.get("PublishStatus")),
        (None, None)
    );
    let expected = json!({
        "ClusterVolume": null, "CreatedAt": null, "Driver": "disk", "Labels": null,
        "Mountpoint": "", "Name": "v", "Options": null, "Scope": "global",
    });
    assert_eq!(volume, expected);

    let id = cluster["ID"].as_str().unwrap();
    for reference in ["v", id, &id[..2]] {
        let (_, found) = pair.call(&format!("GET /volumes/{reference}")).await;
        assert_eq!(found["ClusterVolume"], cluster);
    }
    let missing = pair.call("GET /volumes/absent").await;
    assert_eq!(missing, (404, json!("volume absent not found")));
    assert_eq!(pair.call("GET /v1.41/volumes/v").await.0, 404);
    assert_eq!(pair.list("/v1.41/volumes").await, "");
}

#[tokio::test]
async fn invalid_spec_is_refused() {
    let pair = Pair::start().await;
    pair.create(cluster_volume("taken")).await;
    let mode = |field: &str| format!("/ClusterVolumeSpec/AccessMode{field}");
    let both = json!({ "MountVolume": {}, "BlockVolume": {} });
    for (field, value, status, text) in [
        ("/Name".into(), json!("taken"), 409, "already exists"),
        (
            "/Name".into(),
            json!(""),
            400,
            "meta: name must be provided",
        ),
        ("/Driver".into(), json!("local"), 400, "--driver"),
        (mode(""), json!(null), 400, "AccessMode must not be nil"),
        (mode(""), both, 400, "either MountVolume or BlockVolume"),
        (mode("/Scope"), json!("many"), 400, "invalid Scope"),
        (mode("/Sharing"), json!("some"), 400, "invalid Sharing"),
        (
            mode("/Scope"),
            json!("multi"),
            400,
            "multi with sharing none",
        ),
    ] {
        let mut body = cluster_volume("v");
        *body.pointer_mut(&field).unwrap() = value;
        let (actual, message) = pair.send("POST /volumes/create", body).await;
        assert_eq!(actual, status, "{message}");
        assert!(message.as_str().unwrap().contains(text), "{message}");
    }
}

#[tokio::test]
async fn update_by_name_takes_only_the_availability() {
    let pair = Pair::start().await;
    // The first object of a test store has version 0, which JSON omits.
    pair.create(cluster_volume("first")).await;
    let created = pair.create(cluster_volume("v")).await;
    let version = &created["ClusterVolume"]["Version"]["Index"];
    let line = format!("PUT /volumes/v?version={version}");
    let body = json!({ "Spec": { "Group": "other", "Availability": "drain" } });
    assert_eq!(pair.send(&line, body.clone()).await.0, 200);
    let (_, volume) = pair.call("GET /volumes/v").await;
    let spec = &volume["ClusterVolume"]["Spec"];
    assert_eq!(
        (&spec["Availability"], &spec["Group"]),
        (&json!("drain"), &Value::Null)
    );
    let stale = json!("rpc error: code = Unknown desc = update out of sequence");
    assert_eq!(pair.send(&line, body).await, (500, stale));
}

#[tokio::test]
async fn filters_apply_to_cluster_volumes() {
    let pair = Pair::start().await;
    let mut labelled = cluster_volume("free");
    labelled["Labels"] = json!({ "a": "b" });
    pair.create(labelled).await;
    pair.create(cluster_volume("used")).await;
    pair.attach("used").await;
    for (filters, expected) in [
        (r#"{"dangling":["true"]}"#, "free:global"),
        (r#"{"dangling":["false"]}"#, "used:global"),
        (r#"{"label":["a=b"]}"#, "free:global"),
        (r#"{"name":["se"],"driver":["disk:latest"]}"#, "used:global"),
        (r#"{"driver":["local"]}"#, ""),
    ] {
        let listed = pair.list(&format!("/volumes?filters={filters}")).await;
        assert_eq!(listed, expected, "{filters}");
    }
}

#[tokio::test]
async fn local_volume_comes_first_and_force_removes_both() {
    let pair = Pair::start().await;
    let cluster = pair.create(cluster_volume("v")).await;
    pair.attach("v").await;
    pair.create(json!({ "Name": "v" })).await;
    assert_eq!(pair.list("/volumes").await, "v:local v:global");
    assert_eq!(pair.call("GET /volumes/v").await.1["Scope"], "local");
    assert_eq!(pair.call("DELETE /volumes/v").await.0, 204);
    let in_use = json!("rpc error: code = FailedPrecondition desc = volume is still in use");
    assert_eq!(pair.call("DELETE /volumes/v").await, (400, in_use));

    let prefix = &cluster["ClusterVolume"]["ID"].as_str().unwrap()[..2];
    let by_chance = format!("DELETE /volumes/{prefix}?force=1");
    assert_eq!(pair.call(&by_chance).await.0, 204);
    assert_eq!(pair.list("/volumes").await, "v:global");

    pair.create(json!({ "Name": "v" })).await;
    assert_eq!(pair.call("DELETE /volumes/v?force=1").await.0, 204);
    assert_eq!(pair.list("/volumes").await, "");
    assert_eq!(pair.call("DELETE /volumes/v").await.0, 404);
}

async fn assert_only_local_volumes_work(pair: &Pair) {
    assert_eq!(pair.call("GET /volumes/a").await.0, 404);
    pair.create(json!({ "Name": "a" })).await;
    assert_eq!(pair.list("/volumes").await, "a:local");
    let warnings = pair.call("GET /volumes").await.1["Warnings"].to_string();
    assert!(
        warnings.contains("cannot list cluster volumes"),
        "{warnings}"
    );
    for line in ["DELETE /volumes/a", "DELETE /volumes/a?force=1"] {
        assert_eq!(pair.call(line).await.0, 204);
    }
}

#[tokio::test]
async fn local_volumes_work_without_a_leader_or_a_manager() {
    let mut pair = Pair::start().await;
    pair.create(cluster_volume("v")).await;
    pair.has_quorum.store(false, Ordering::Relaxed);
    assert_only_local_volumes_work(&pair).await;
    assert_eq!(pair.call("DELETE /volumes/v?force=1").await.0, 503);

    pair.router = standalone::router(pair.engine.clone(), pair.dir.path().join("absent"));
    assert_only_local_volumes_work(&pair).await;
    let create = pair.send("POST /volumes/create", cluster_volume("v"));
    assert_eq!(create.await.0, 503);
}

#[tokio::test]
async fn limited_role_sees_no_options_flags_or_contexts() {
    let mut pair = Pair::start().await;
    let mut body = cluster_volume("v");
    body["DriverOpts"] = json!({ "password": "needle" });
    body["ClusterVolumeSpec"]["AccessMode"]["MountVolume"] = json!({ "MountFlags": ["needle"] });
    pair.create(body).await;
    pair.attach("v").await;
    let (_, whole) = pair.call("GET /volumes/v").await;
    assert_eq!(whole.to_string().matches("needle").count(), 3);

    let engine = Some(Upstream::engine(pair.engine.clone()));
    pair.router = pair.api.clone().router(engine, Some(Scope::default()));
    for line in ["GET /volumes", "GET /volumes/v"] {
        let shown = pair.call(line).await.1.to_string();
        assert!(shown.contains("pending-publish"), "{shown}");
        assert!(!shown.contains("needle"), "{shown}");
    }
    assert_eq!(pair.call("DELETE /volumes/v").await.0, 403);
}

#[tokio::test]
async fn digest_lookup_without_credentials_uses_the_login_for_that_registry() {
    let mut pair = Pair::start().await;
    let secret = registries::new_login("example.com", "ci", "hunter2");
    let login = String::from_utf8(secret.spec().data.clone()).unwrap();
    pair.store
        .update(|tx: &mut Tx| tx.create(secret))
        .await
        .unwrap();
    let secret = registries::new_login("docker.io", "ci", "hunter3");
    let default_login = String::from_utf8(secret.spec().data.clone()).unwrap();
    pair.store
        .update(|tx: &mut Tx| tx.create(secret))
        .await
        .unwrap();

    // The requests take the way of a packaged host: through the proxy, and then the manager.
    let socket = pair.dir.path().join("api");
    let listener = UnixListener::bind(&socket).unwrap();
    tokio::spawn(axum::serve(listener, pair.router.clone()).into_future());
    let proxy = standalone::router(pair.engine.clone(), socket);

    let own = BASE64URL.encode(br#"{"username":"ada","password":"own"}"#);
    let anonymous = BASE64URL.encode(br#"{"serveraddress":"example.com"}"#);
    for (image, sent, expected) in [
        ("example.com/shop:latest", "", login.as_str()),
        ("example.com/shop", anonymous.as_str(), login.as_str()),
        ("example.com/shop", own.as_str(), own.as_str()),
        ("example.com:5000/shop", "", ""),
        ("example.com/../example.org/shop", "", ""),
        ("shop", "", default_login.as_str()),
        ("docker.io/example.com/shop", "", ""),
    ] {
        let request = http::Request::get(format!("/v1.41/distribution/{image}/json"))
            .header(AUTH_HEADER, sent)
            .body(axum::body::Body::empty());
        let Ok(response) = proxy.clone().oneshot(request.unwrap()).await;
        assert_eq!(decode(response).await.unwrap(), expected, "{image} {sent}");
    }

    let lookup = "GET /distribution/example.com/shop/json";
    let engine = Some(Upstream::engine(pair.engine.clone()));
    pair.router = pair.api.clone().router(engine, Some(Scope::default()));
    assert_eq!(pair.call(lookup).await.0, 403);

    pair.router = standalone::router(pair.engine.clone(), pair.dir.path().join("absent"));
    assert_eq!(pair.call(lookup).await, (200, json!("")));
}

#[tokio::test(start_paused = true)]
async fn locked_host_answers_promptly_for_an_engine_that_waits_for_its_manager() {
    let dir = TempDir::new().unwrap();
    let socket = dir.path().join("engine");
    let _silent_engine = UnixListener::bind(&socket).unwrap();
    let node = watch::Sender::new(LocalNode {
        state: NodeState::Locked,
        ..Default::default()
    });
    let api = Api::new(node.subscribe(), Lifecycle::channel().0);
    let router = api.router(Some(Upstream::engine(socket)), None);
    let get = async |uri: &str| {
        let request = upstream::request(http::Method::GET, uri, "".into()).unwrap();
        router.clone().oneshot(request).await.unwrap()
    };
    let start = tokio::time::Instant::now();
    assert_eq!(get("/_ping").await.headers()["swarm"], "locked");
    let info = decode(get("/info").await).await.unwrap();
    assert!(start.elapsed() < Duration::from_millis(500));
    assert!(info["DockerRootDir"].as_str().unwrap().starts_with('/'));
}

/// Deploys `image` with a digest, and then once more as the CLI does after its lookup has failed.
/// Returns true if the service still has its digest and platforms.
async fn keeps_digest_after_failed_lookup(pair: &Pair, image: &str) -> bool {
    let pinned = json!({
        "ContainerSpec": { "Image": format!("{image}@sha256:{}", "2".repeat(64)) },
        "Placement": { "Platforms": [{ "OS": "linux" }] },
    });
    let spec = json!({ "Name": "shop", "TaskTemplate": pinned });
    let (status, created) = pair.send("POST /services/create", spec).await;
    assert_eq!(status, 201, "{created}");
    let (_, before) = pair.call("GET /services/shop").await;

    let (status, _) = pair.call(&format!("GET /distribution/{image}/json")).await;
    assert!(status >= 400);
    let version = before["Version"]["Index"].as_u64().unwrap_or_default();
    let update = format!("POST /services/shop/update?version={version}");
    let template = json!({ "ContainerSpec": { "Image": image } });
    let spec = json!({ "Name": "shop", "Labels": { "new": "1" }, "TaskTemplate": template });
    let (status, response) = pair.send(&update, spec).await;
    assert_eq!(status, 200, "{response}");

    let (_, after) = pair.call("GET /services/shop").await;
    pair.call("DELETE /services/shop").await;
    assert_eq!(after["Spec"]["Labels"]["new"], "1");
    let is_kept = after["Spec"]["TaskTemplate"] == before["Spec"]["TaskTemplate"];
    let warnings = response["Warnings"].to_string();
    assert_eq!(warnings.contains("keeps sha256:222"), is_kept, "{warnings}");
    is_kept
}

#[tokio::test]
async fn update_keeps_its_digest_after_any_failed_lookup_by_the_engine() {
    let mut pair = Pair::start().await;
    for (number, (status, message)) in [
        (
            500,
            "received unexpected HTTP status: 503 Service Unavailable",
        ),
        (429, "error from registry: slow down"),
        (500, "x509: certificate has expired or is not yet valid"),
        (500, "error parsing HTTP 404 response body"),
        (404, "manifest unknown: manifest unknown"),
        (401, "unauthorized"),
        (403, "denied"),
    ]
    .into_iter()
    .enumerate()
    {
        let error = Error::new(http::StatusCode::from_u16(status).unwrap(), message);
        let engine = Router::new().fallback(move || std::future::ready(error.clone()));
        let socket = pair.dir.path().join(format!("engine{number}"));
        tokio::spawn(axum::serve(UnixListener::bind(&socket).unwrap(), engine).into_future());
        pair.router = pair
            .api
            .clone()
            .router(Some(Upstream::engine(socket)), None);

        let image = format!("shop{number}:latest");
        assert!(
            keeps_digest_after_failed_lookup(&pair, &image).await,
            "{message}"
        );
    }
}

#[tokio::test]
async fn update_keeps_its_digest_after_any_failed_lookup_by_the_manager() {
    let mut pair = Pair::start().await;
    pair.router = pair.api.clone().router(None, None);
    for status in [503, 429, 404, 401] {
        let status = http::StatusCode::from_u16(status).unwrap();
        let registry = Router::new().fallback(move || std::future::ready(status));
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let image = format!("{}/shop:latest", listener.local_addr().unwrap());
        tokio::spawn(axum::serve(listener, registry).into_future());

        let kept = keeps_digest_after_failed_lookup(&pair, &image).await;
        assert!(kept, "{status}");
    }
}

#[tokio::test]
async fn plan_counts_an_image_as_missing_only_if_registry_and_engine_lack_it() {
    let mut pair = Pair::start().await;
    let engine = Router::new().fallback(|request: Request| {
        std::future::ready(match request.uri().path() {
            "/images/shop:built/json" => Ok(json(&json!({}))),
            "/images/shop:typo/json" | "/images/shop:private/json" => {
                Err(Error::not_found("No such image"))
            }
            "/distribution/shop:private/json" => Err(Error::forbidden("denied")),
            _ => Err(Error::not_found("manifest unknown: manifest unknown")),
        })
    });
    let socket = pair.dir.path().join("images");
    tokio::spawn(axum::serve(UnixListener::bind(&socket).unwrap(), engine).into_future());
    let engine = Some(Upstream::engine(socket));
    let (router, log) = plan::restrict(pair.api.clone().router(engine.clone(), None), engine);
    pair.router = router;

    for tag in ["built", "private", "typo"] {
        pair.call(&format!("GET /distribution/shop:{tag}/json"))
            .await;
    }

    let log = log.lock();
    assert_eq!(log.failed_lookups.len(), 3);
    assert_eq!(log.missing_images, [ImageRef::parse("shop:typo").unwrap()]);
}

#[tokio::test]
async fn plan_sends_only_the_reads_of_a_deploy_to_the_engine() {
    let mut pair = Pair::start().await;
    let received = Arc::new(Mutex::new(Vec::new()));
    let log = Arc::clone(&received);
    let engine = Router::new().fallback(move |request: Request| {
        let line = format!("{} {}", request.method(), request.uri());
        log.lock().push(line);
        std::future::ready(Error::not_found("unknown to the Engine"))
    });
    let socket = pair.dir.path().join("recorder");
    tokio::spawn(axum::serve(UnixListener::bind(&socket).unwrap(), engine).into_future());
    let engine = Upstream::engine(socket).read_only_for_plan();
    let router = pair.api.clone().router(Some(engine.clone()), None);
    let (router, failures) = plan::restrict(router, Some(engine));
    pair.router = router;

    let writes = [
        "POST /networks/create",
        "POST /networks/prune",
        "POST /networks/a/connect",
        "POST /containers/create",
        "POST /swarm/update",
        "DELETE /nodes/a",
    ];
    for line in writes.into_iter().chain(["GET /containers/a/attach/ws"]) {
        let body = json!({ "Name": "local", "Driver": "bridge" });
        let (status, message) = pair.send(line, body).await;
        assert_eq!(status, 403, "{line}: {message}");
    }
    let lookup = "GET /v1.41/distribution/example.com/shop:42/json";
    assert_eq!(pair.call(lookup).await.0, 404);

    assert_eq!(*received.lock(), [lookup]);
    let failures = failures.lock();
    assert!(
        failures.refused_writes[0]
            .error
            .contains("use the driver overlay")
    );
    let refused = failures
        .refused_writes
        .iter()
        .map(|write| write.subject.as_str());
    assert_eq!(Vec::from_iter(refused), writes);
    assert_eq!(failures.failed_lookups[0].subject, "example.com/shop:42");
    assert_eq!(failures.failed_lookups[0].error, "unknown to the Engine");
}
