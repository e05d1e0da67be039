//! Fuzz targets for the paths, parameters and bodies of requests.

use axum::body::Body;
use http::{Method, Uri};
use serde_json::Value;

use super::filters::Filters;
use super::models::{Input, ToJson as _, merge_cluster_spec};
use super::*;
use crate::api::types::{ClusterSpec, ConfigSpec, NetworkSpec, NodeSpec, SecretSpec, ServiceSpec};

/// Returns the requests of the golden scripts, each as `METHOD PATH [BODY]`.
fn scripted_requests() -> Vec<String> {
    let mut requests = Vec::new();
    for script in std::fs::read_dir("tests/data/docker-api/scripts").unwrap() {
        let text = std::fs::read_to_string(script.unwrap().path()).unwrap();
        let lines = text.lines().filter_map(|line| line.strip_prefix("> "));
        requests.extend(lines.map(|line| line.replace("$VERSION", "1")));
    }
    requests
}

#[test]
fn fuzz_docker_json() {
    let requests = scripted_requests();
    let bodies = requests
        .iter()
        .filter_map(|line| line.splitn(3, ' ').nth(2));
    let mut seeds: Vec<Vec<u8>> = bodies.map(Vec::from).collect();
    // Names every field.
    seeds.push(std::fs::read("tests/data/docker-api/schemas.json").unwrap());
    crate::testutil::fuzz::run("docker_json", seeds, |bytes| {
        let _ = Filters::parse(&String::from_utf8_lossy(bytes));
        let Ok(body) = serde_json::from_slice::<Value>(bytes) else {
            return;
        };
        for version in [ApiVersion::MIN, ApiVersion::MAX] {
            let input = || Input::new(&body, version);
            let _ = merge_cluster_spec(&mut ClusterSpec::default(), input());
            let _ = input().decode::<NetworkSpec>();
            let _ = models::new_volume_availability(input());
            let responses = [
                models::new_volume_spec(input()).map(|spec| spec.to_json()),
                input().decode::<ServiceSpec>().map(|spec| spec.to_json()),
                input().decode::<NodeSpec>().map(|spec| spec.to_json()),
                input().decode::<SecretSpec>().map(|spec| spec.to_json()),
                input().decode::<ConfigSpec>().map(|spec| spec.to_json()),
            ];
            for response in responses.into_iter().flatten() {
                serde_json::from_slice::<Value>(&response).unwrap();
            }
        }
    });
}

/// Sends requests to a node that is not in a swarm, and whose daemon accepts no commands.
#[test]
fn fuzz_docker_request() {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_all().start_paused(true).build().unwrap();
    let node = watch::Sender::new(LocalNode::default());
    let api = runtime.block_on(async { Api::new(node.subscribe(), Lifecycle::channel().0) });
    let seeds = scripted_requests().into_iter().map(String::into_bytes);
    crate::testutil::fuzz::run("docker_request", seeds.collect(), move |bytes| {
        let _keeps_channel_open = &node;
        let line = String::from_utf8_lossy(bytes);
        let mut parts = line.splitn(3, ' ');
        let mut part = || parts.next().unwrap_or_default();
        let (method, uri) = (
            part().parse::<Method>(),
            part().replace('"', "%22").parse::<Uri>(),
        );
        let (Ok(method), Ok(uri)) = (method, uri) else {
            return;
        };
        // This route would contact the registry that the input names.
        if request::decode_path(&uri).1.contains("distribution") {
            return;
        }
        proxy::table::Route::of(&method, &uri);
        let request = http::Request::builder().method(method).uri(uri);
        let request = request.header("content-type", "application/json");
        runtime.block_on(api.handle(request.body(Body::from(part().to_owned())).unwrap()));
    });
}
