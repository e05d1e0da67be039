//! Secrets and node labels in environment variables, on a pair with a worker.
//!
//! The stack and its scripts are in `tests/data/variables`. Every secret contains [`MARKER`].

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;

use crate::harness::lan::Lan;
use crate::harness::machine::{Machine, Setup};
use crate::harness::{assert_contains, cleanup, engine_available, pair, postgres};

const MARKER: &str = "hunter2";
const PASSWORD: &str = r#"hunter2 "it's" {{.Task.ID}} \n {{"#;

const DEPLOY: &str =
    "docker -H unix://$PWD/deploy.sock stack deploy --resolve-image never -c stack.yml shop";
const WEB_CONTAINER: &str = "docker ps -q -f label=com.docker.swarm.service.name=shop_web";

/// A template such as `PGPASSWORD={{secret "db"}}` puts a secret into an environment variable.
///
/// The test first uses such templates. PostgreSQL logins prove that the value arrives intact, also
/// after a change of a node label, a restart of the manager, and a change and rollback of a secret.
/// It then searches the API's responses and the logs of all those steps, and none may show a
/// secret. Last, it checks the effect of templates on a downgrade and a revert.
#[test]
fn client_logs_in_with_a_password_that_no_answer_shows() {
    if !engine_available() || !postgres::available() {
        return;
    }

    // A shared directory holds the secrets' files and the PostgreSQL image. There are two secrets:
    // the database's password, and `key`, which has a version followed by characters that are hard
    // to quote. Both contain `PASSWORD`, and so `MARKER`, the word that the test searches for at
    // the end.
    let shared = cleanup::directory_on_disk();
    std::fs::set_permissions(&shared, Permissions::from_mode(0o777)).unwrap();
    let write = |name: &str, data: &str| std::fs::write(shared.path().join(name), data).unwrap();
    let write_key = |version: &str| write("key", &format!("{version}\n{PASSWORD}\r\n\t`é}}}}\n"));
    let dir = shared.path().display();
    let tar = postgres::write_tar(shared.path());

    // Start a manager with extra Docker sockets for the roles `view` and `deploy`, and a worker.
    let lan = Lan::new();
    let mut manager = Machine::prepare(&lan, Setup::Pair);
    manager.swarmd().flags.extend([
        format!("--listen-docker-api={dir}/view.sock,role=view"),
        format!("--listen-docker-api={dir}/deploy.sock,role=deploy,stack=shop"),
    ]);
    manager.start_pair();
    let worker = Machine::start(&lan, Setup::Engine);
    manager.sh("docker swarm init");
    worker.join(&manager, "worker");
    for machine in [&manager, &worker] {
        machine.sh(&format!("docker import {} postgres-test:1", tar.display()));
    }

    // The stack file and the scripts come from tests/data/variables. The stack `shop` has the
    // database `db` on the manager and the client `web` on the worker. The database gets its
    // password from a template too. A client gets both secrets in variables, logs in, and logs the
    // key's version, its node's label `rack` and that node's address. `wait_login` waits until that
    // is a service's newest line.
    let data = std::fs::canonicalize("tests/data/variables").unwrap();
    manager.sh(&format!("cp {}/* {dir}", data.display()));
    let in_dir = |script: &str| format!("cd {dir}; {script}");
    let worker_id = worker.sh("docker info -f {{.Swarm.NodeID}}");
    let set_rack = |rack: &str| format!("docker node update --label-add rack={rack} {worker_id}");
    let wait_login = |manager: &Machine, service: &str, version: &str, rack: &str| {
        let script = in_dir(&format!("sh -e last-login {service}"));
        let expected = format!("{version} in {rack} at {}", worker.host.ip);
        manager.wait_output(&script, &expected);
    };

    // Deploy the stack through the `deploy` socket, wait until its database is healthy, and create
    // the job `report`, another client. `web`, its release command (which runs before each rollout)
    // and the job all log in.
    write("password", PASSWORD);
    write_key("v1");
    manager.sh(&set_rack("r1"));
    manager.sh(&in_dir(DEPLOY));
    manager.wait_output("docker ps -q -f health=healthy | wc -l", "1");
    manager.sh(&in_dir("sh -e create-job"));
    for service in ["shop_web.release", "shop_web", "report"] {
        wait_login(&manager, service, "v1", "r1");
    }

    // Change the node's label and restart the manager, which then sends the running task to the
    // worker again. Keep the log of the first run for the search at the end.
    let container = worker.sh(WEB_CONTAINER);
    manager.sh(&set_rack("r2"));
    manager.swarmd().stop();
    let mut logs = manager.swarmd().read_log().join("\n");
    pair::spawn(manager.swarmd());

    // Run the job again, retrying until the manager serves. Its new task gets the new label, but
    // `web` keeps its container and its only task.
    manager.wait_output("docker service update -d --force report", "report");
    wait_login(&manager, "report", "v1", "r2");
    assert_eq!(worker.sh(WEB_CONTAINER), container);
    assert_eq!(manager.sh("docker service ps -q shop_web | wc -l"), "1");

    // A secret with a NUL byte is refused, because a variable cannot hold one.
    write_key("\0");
    let refusal = manager.try_sh(&in_dir(DEPLOY)).unwrap_err();
    assert_contains(&refusal, "environment variable KEY");

    // A valid change of the secret rolls out.
    write_key("v2");
    manager.sh(&in_dir(DEPLOY));
    wait_login(&manager, "shop_web", "v2", "r2");

    // A rollback restores the first version. Before that, wait until the container with `v1` is
    // gone. If it were still running, the rollback could keep it, and there would be no new login.
    worker.wait_output(&format!("docker ps -q -f id={container}"), "");
    manager.sh("docker service rollback -d shop_web");
    wait_login(&manager, "shop_web", "v1", "r2");

    // `read-everything` queries the API in every role, and prints the service logs, the history, a
    // diagnostics bundle and a plan. The responses show the template, but neither they nor any log
    // has a secret.
    let answers = manager.sh(&in_dir("sh -e read-everything 2>&1"));
    assert_contains(&answers, "PGPASSWORD={{secret");
    logs += &manager.swarmd().read_log().join("\n");
    for text in [answers, refusal, logs, worker.engine.log()] {
        assert_eq!(text.lines().find(|line| line.contains(MARKER)), None);
    }

    // The previous version of swarmd knows these templates, so it "can run" this cluster. Docker's
    // own manager does not, so a revert to it is refused, naming the three services that use them.
    assert_contains(&manager.sh("swarmctl cluster check-downgrade"), "can run");
    manager.assert_fails(
        "swarmctl migrate plan --revert",
        "report, shop_db, shop_web",
    );
}
