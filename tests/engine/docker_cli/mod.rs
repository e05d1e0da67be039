//! The stock Docker CLI against a pair: `swarmd` in front of its host's Engine.
//! Stacks that need several hosts are tested in `stacks.rs` instead.

mod differential;
mod grammar;

use crate::harness::engine::IMAGE;
use crate::harness::lan::Lan;
use crate::harness::machine::{Machine, Setup};
use crate::harness::{engine_available, repository_path};

const STACKS: &str = "tests/data/stacks";
/// The image that the stack files use.
const STACK_IMAGE: &str = "busy:1";

#[test]
fn stack_is_deployed_updated_and_removed() {
    if !engine_available() {
        return;
    }
    let pair = Machine::start(&Lan::new(), Setup::Pair);
    pair.sh("docker swarm init");
    pair.engine.docker(&["tag", IMAGE, STACK_IMAGE]);
    let stacks = repository_path(STACKS);
    let deploy = |file: &str, stack: &str| {
        pair.sh(&format!(
            "docker stack deploy --prune --resolve-image never -c '{stacks}/{file}.yml' {stack}"
        ))
    };
    let wait_replicas = |stack: &str, expected: &str| {
        let list = "docker stack services --format '{{.Name}} {{.Replicas}}'";
        pair.wait_output(&format!("{list} {stack} | sort | xargs"), expected);
    };

    deploy("full", "full");
    deploy("update-v1", "upd");
    wait_replicas("upd", "upd_api 1/1 upd_worker 1/1");

    // The service `full_web` is not checked: its mounts and encrypted network depend on the host's
    // setup.
    pair.wait_output(
        "docker service ls -f name=full_agent --format '{{.Replicas}}'",
        "1/1",
    );
    // Redeploying an unchanged stack must replace no task.
    let tasks = pair.sh("docker service ps -q full_agent");
    deploy("full", "full");
    deploy("update-v2", "upd");
    wait_replicas("upd", "upd_api 2/2 upd_cron 1/1");
    assert_eq!(pair.sh("docker service ps -q full_agent"), tasks);

    pair.sh(
        "docker service create --name job --mode replicated-job --no-resolve-image busy:1 \
             sh -c 'echo out; echo err >&2'",
    );
    for (redirect, expected) in [
        ("2>/dev/null", "host1 | out"),
        ("2>&1 >/dev/null", "host1 | err"),
    ] {
        let logs = format!("docker service logs job {redirect} | sed 's/.*@//' | xargs");
        pair.wait_output(&logs, expected);
    }

    pair.sh("docker service rm job; docker stack rm full upd");
    assert_eq!(
        pair.sh("docker service ls -q; docker secret ls -q; docker config ls -q"),
        ""
    );
}
