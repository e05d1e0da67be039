//! Runs the same CLI commands against a pair (`swarmd` in front of an Engine) and against an
//! Engine's own manager, through a recording proxy. Exit codes, HTTP error statuses and the shapes
//! of responses must agree.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use http_body_util::BodyExt;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use serde_json::Value;
use swarm_manager::docker_api::ApiVersion;
use tokio::net::{UnixListener, UnixStream};

use super::{STACK_IMAGE, STACKS};
use crate::harness::engine::{Engine, IMAGE};
use crate::harness::lan::Lan;
use crate::harness::machine::{Machine, Setup};
use crate::harness::{engine_available, isolation, pair};

/// Lines of `EXIT_CODE SHELL_COMMAND`, or `restart` to restart the server.
const COMMANDS: &str = include_str!("../../data/docker-api/commands.txt");
/// Regular expressions that match the intended differences.
const DIFFERENCES: &str = include_str!("../../data/docker-api/differences.txt");
/// Path suffixes of the JSON objects that have arbitrary keys. Their contents are not compared.
const FREE_FORM_MAPS: [&str; 4] = [".Labels", ".Options", ".Containers", ".Services"];

/// One line for each distinct route, status and response field seen from a server.
type Observations = Arc<Mutex<BTreeSet<String>>>;

fn content_lines(file: &str) -> impl Iterator<Item = &str> {
    file.lines()
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
}

/// Runs all commands against the server at `socket`. Returns the observations, plus a line for each
/// unexpected exit code.
fn observe(socket: &Path, mut restart: impl FnMut()) -> BTreeSet<String> {
    let observations = Observations::default();
    let scratch = tempfile::tempdir().unwrap();
    let proxy = scratch.path().join("proxy.sock");
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let listener = runtime.block_on(async { UnixListener::bind(&proxy).unwrap() });
    let (target, sink) = (socket.to_owned(), observations.clone());
    let router = Router::new().fallback(move |request: Request| forward(request, target, sink));
    runtime.spawn(axum::serve(listener, router).into_future());

    let mut failures = Vec::new();
    for line in content_lines(&COMMANDS.replace("\\\n", "")) {
        if line == "restart" {
            restart();
            continue;
        }
        let (expected_code, script) = line.split_once(' ').unwrap();
        let output = isolation::command("timeout")
            .args(["120", "sh", "-c", script])
            .env("DOCKER_HOST", format!("unix://{}", proxy.display()))
            .env("TMP", scratch.path())
            .current_dir(STACKS)
            .output()
            .unwrap();

        if output.status.code() != expected_code.parse().ok() {
            let stderr = String::from_utf8_lossy(&output.stderr);
            let stderr = stderr.trim().lines().last().unwrap_or_default();
            // The test reports only lines that differ between the two servers. Include the socket
            // path, so that this line is reported even if both fail in the same way.
            failures.push(format!(
                "{script}: {} at {socket:?}: {stderr}",
                output.status
            ));
        }
    }

    observations
        .lock()
        .iter()
        .cloned()
        .chain(failures)
        .collect()
}

/// Proxies a request to the socket `target`, and records the response's route, status and shape.
async fn forward(request: Request, target: PathBuf, observations: Observations) -> Response {
    let (_, path) = ApiVersion::split_path(request.uri().path());
    let is_stream = path == "/events" || path.ends_with("/logs");
    let route = format!("{} /{}", request.method(), path.split('/').nth(1).unwrap());

    let stream = TokioIo::new(UnixStream::connect(target).await.unwrap());
    let (mut sender, connection) = hyper::client::conn::http1::handshake(stream).await.unwrap();
    tokio::spawn(connection);
    let (mut head, body) = sender.send_request(request).await.unwrap().into_parts();
    head.headers.remove("transfer-encoding");
    let route = format!("{route} {} ", head.status.as_u16());
    observations.lock().insert(route.clone());
    let record = move |bytes: &[u8]| match serde_json::from_slice(bytes) {
        // Record the items of a list as if each had been returned on its own.
        Ok(Value::Array(items)) => items
            .iter()
            .for_each(|item| record_shape(item, &route, &observations)),
        Ok(value) => record_shape(&value, &route, &observations),
        Err(_) => {}
    };
    let body = if is_stream {
        Body::new(body.map_frame(move |frame| {
            frame.data_ref().into_iter().for_each(|data| record(data));
            frame
        }))
    } else {
        let bytes = body.collect().await.unwrap().to_bytes();
        record(&bytes);
        Body::from(bytes)
    };
    Response::from_parts(head, body)
}

/// Records the shape of a JSON document: the path and type of every value in it.
fn record_shape(value: &Value, path: &str, observations: &Observations) {
    let kind = match value {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(items) => {
            items
                .iter()
                .for_each(|item| record_shape(item, &format!("{path}[]"), observations));
            "array"
        }
        Value::Object(_) if FREE_FORM_MAPS.iter().any(|map| path.ends_with(map)) => "map",
        Value::Object(members) => {
            for (key, member) in members {
                record_shape(member, &format!("{path}.{key}"), observations);
            }
            "object"
        }
    };
    observations.lock().insert(format!("{path} {kind}"));
}

mod current_cli {
    use super::*;

    #[test]
    #[ignore = "needs a current docker CLI: make test-compat"]
    fn cli_sees_the_same_behaviour_as_on_an_engine() {
        if !engine_available() {
            return;
        }
        // Each host has its own LAN, so that both get the same name and address.
        let reference = std::thread::spawn(|| {
            let mut engine = Engine::start_on(&Lan::new().add_host());
            engine.docker(&["tag", IMAGE, STACK_IMAGE]);
            observe(&engine.socket(), || engine.restart())
        });
        let mut ours = Machine::start(&Lan::new(), Setup::Pair);
        ours.engine.docker(&["tag", IMAGE, STACK_IMAGE]);
        let actual = observe(&ours.socket(), || {
            ours.swarmd().stop();
            pair::spawn(ours.swarmd());
        });
        let expected = reference.join().unwrap();

        let intended_differences = regex::RegexSet::new(content_lines(DIFFERENCES)).unwrap();
        let side = |line| {
            if actual.contains(line) {
                "swarmd"
            } else {
                "engine"
            }
        };
        let differences = actual.symmetric_difference(&expected);
        let mut differences: Vec<_> = differences
            .map(|line| format!("{}: {line}", side(line)))
            .collect();
        differences.retain(|line| !intended_differences.is_match(line));
        assert!(differences.is_empty(), "{}", differences.join("\n"));
    }
}
