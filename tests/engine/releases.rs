//! Bad revisions, expiring registry passwords and rotated secrets on a pair.

use std::process::Stdio;

use crate::harness::lan::Lan;
use crate::harness::machine::{Machine, Setup};
use crate::harness::process::Process;
use crate::harness::{assert_contains, engine_available, which};

/// Shell functions. Those about a service take its name.
const FUNCTIONS: &str = r#"
cd "$STATE/.."
APP=127.0.0.1:5000/app
quick="--stop-grace-period 0s --restart-delay 1s --update-monitor 1h --rollback-monitor 1ms"
inspect() { docker service inspect -f "$2" "$1"; }
state() { inspect "$1" '{{.UpdateStatus.State}}'; }
live() { docker ps -q -f "label=com.docker.swarm.service.name=$1"; }
run_in() { container=$(live "$1"); shift; docker exec "$container" "$@"; }
"#;

/// The registry's `htpasswd` lines for the passwords `first`, `second` and `third`.
const PASSWORDS: [&str; 3] = [
    "ada:$2b$04$lVE4OYKUIl0i79kJph/a8.KEgRri61WUozaVi4o//uGwz/FZ.rq.K",
    "ada:$2b$04$lVE4OYKUIl0i79kJph/a8.W7hleAX28EeNMrwj8OY22RSgH6LaztO",
    "ada:$2b$04$lVE4OYKUIl0i79kJph/a8.M4FWlxmo/r8DJMos36jmY34HhC4beaG",
];

struct Host(Machine);

impl Host {
    #[track_caller]
    fn sh(&self, script: &str) -> String {
        self.0.sh(&format!("{FUNCTIONS}{script}"))
    }

    #[track_caller]
    fn wait(&self, script: &str, expected: &str) {
        self.0
            .wait_output(&format!("{FUNCTIONS}{script}"), expected);
    }

    /// Starts a registry that accepts only one password. Its images outlast it.
    fn start_registry(&self, password: &str) -> Process {
        let program = which("docker-registry");
        let program = program.expect("docker-registry is missing; run `scripts/deps integration`");
        let config = self.sh(&format!(
            r#"echo '{password}' >htpasswd
            cat >registry.yml <<END
version: 0.1
storage: {{filesystem: {{rootdirectory: $PWD/registry}}}}
http: {{addr: ":5000"}}
auth: {{htpasswd: {{realm: test, path: $PWD/htpasswd}}}}
END
            echo $PWD/registry.yml"#
        ));
        let mut command = self.0.host.command(program);
        command.args(["serve", &config]);
        let registry = Process::spawn(command.stdout(Stdio::null()).stderr(Stdio::null()));
        let probe = "curl -so /dev/null -w '%{http_code}' http://127.0.0.1:5000/v2/";
        self.wait(probe, "401");
        registry
    }

    /// Makes the node pull the image of the service `app` again.
    fn drain_and_forget_images(&self) {
        self.sh("docker node update --availability drain $(docker node ls -q)");
        self.wait("live app", "");
        self.wait(
            "docker container prune -f >/dev/null
             docker images -q $APP | xargs -r docker rmi -f >/dev/null; docker images -q $APP",
            "",
        );
        self.sh("docker node update --availability active $(docker node ls -q)");
    }
}

#[test]
fn rollback_returns_to_what_worked() {
    if !engine_available() {
        return;
    }
    let lan = Lan::new();
    let mut host = Host(Machine::start(&lan, Setup::Pair));
    host.0
        .engine
        .reconfigure(r#"{"insecure-registries": ["192.0.2.1:5000"]}"#);
    host.sh("docker swarm init --advertise-addr 192.0.2.1");
    forced_update_of_a_bad_release_is_rolled_back(&host);
    secret_and_config_are_replaced_before_they_are_removed(&host);
    container_of_a_database_is_replaced_instead_of_restarted(&host);
    pulls_use_the_newest_password(&host);
    identical_update_answers_for_itself(&host);
    rollback_of_a_stack_spares_its_unchanged_services(&host);
    failed_job_ends_the_wait_with_its_reason(&host);
}

fn rollback_of_a_stack_spares_its_unchanged_services(host: &Host) {
    let release = "inspect shop_db {{.Spec.TaskTemplate.ContainerSpec.Env}}";
    host.sh(
        "docker service create -d --no-resolve-image --name shop_db --replicas 0 -e RELEASE=1 \
             -l com.docker.stack.namespace=shop $IMAGE
         for deploy in first second; do docker service update -d --env-add RELEASE=2 shop_db; done
         docker service rollback -d shop_db",
    );
    assert_eq!(host.sh(release), "[RELEASE=2]");
    let output = host.sh("swarmctl service rollback -d shop_db 2>&1");
    assert_contains(&output, "stays as it is");
    assert_eq!(host.sh(release), "[RELEASE=2]");
    host.sh("docker service rm shop_db");
}

fn identical_update_answers_for_itself(host: &Host) {
    let release = "run_in site sh -c 'echo $RELEASE'";
    host.sh("mkdir -p flags
         docker service create -d --no-resolve-image --name site $quick --update-monitor 1s \
             -e RELEASE=1 --mount type=bind,src=$PWD/flags,dst=/flags \
             $IMAGE sh -c 'until test -e /flags/crash; do sleep 0.2; done; exit 1'");
    host.wait(release, "1");
    host.sh("docker service update -d --env-add RELEASE=2 site");
    host.wait("state site", "completed");

    // An image updater compares the two specs to learn whether it has changed anything.
    let update = "docker service update -q --no-resolve-image --image $IMAGE site";
    host.sh(&format!("{update} -d"));
    let container = |spec: &str| {
        host.sh(&format!(
            "inspect site '{{{{with .{spec}.TaskTemplate.ContainerSpec}}}}{{{{.Image}}}} {{{{.Env}}}}{{{{end}}}}'"
        ))
    };
    assert_eq!(container("PreviousSpec"), container("Spec"));
    host.sh("docker service rollback -d site");
    host.wait(&format!("state site; {release}"), "rollback_completed\n1");

    // In a crash loop, the CLI is still waiting after two more tasks have failed.
    host.sh("docker service update -d --env-add RELEASE=3 --update-monitor 3s site");
    host.wait("state site", "completed");
    host.sh("touch flags/crash");
    let failed = "docker service ps --format '{{.CurrentState}}' site | grep -c Failed";
    host.wait(&format!("test $({failed}) -ge 1 && echo failed"), "failed");
    host.sh(&format!(
        "{update} & cli=$!
         until test $({failed}) -ge 3; do sleep 0.2; done
         kill -0 $cli && rm flags/crash && wait $cli"
    ));
    assert_eq!(host.sh(release), "3");
    host.sh("docker service rm site");
}

fn failed_job_ends_the_wait_with_its_reason(host: &Host) {
    host.0.assert_fails(
        "docker service create --detach=false --no-resolve-image --name import --mode replicated-job \
             --restart-max-attempts 1 --restart-delay 1ms $IMAGE sh -c 'exit 7'",
        "non-zero exit (7)",
    );
}

fn container_of_a_database_is_replaced_instead_of_restarted(host: &Host) {
    let flags = "--network host --update-monitor 1ms --mount src=data,dst=/data";
    host.0.create_service("store", flags);
    host.wait("live store | wc -l", "1");
    let old = host.sh("live store");
    let refusal = host.0.try_sh(&format!("docker restart {old}")).unwrap_err();
    for change in [
        format!("rename {old} mine"),
        format!("update --restart always {old}"),
    ] {
        host.0
            .assert_fails(&format!("docker {change}"), "belongs to service store");
    }
    host.sh(&format!("docker update --restart no {old}"));
    assert_eq!(host.sh("live store"), old);

    let remedy = refusal.split('`').nth(1).expect(&refusal);
    host.sh(&format!("{remedy} --detach"));
    host.wait(&format!("live store | grep -vc {old}"), "1");
    host.0.assert_fails(&format!("docker start {old}"), remedy);
    host.sh("docker run --rm --network host -v data:/data $IMAGE true; docker service rm store");
}

fn forced_update_of_a_bad_release_is_rolled_back(host: &Host) {
    // A bad revision neither becomes healthy nor fails until the file `fail` appears in it.
    host.sh(
        "docker service create -d --no-resolve-image --name web $quick -e RELEASE=good \
             --update-order start-first --update-failure-action rollback \
             --health-cmd 'test $RELEASE = good' --health-interval 1s --health-start-period 1h \
             $IMAGE sh -c 'until test -e /tmp/fail; do sleep 0.2; done; exit 1'",
    );
    host.wait("docker service ls --format {{.Replicas}}", "1/1");
    let good = host.sh("live web");
    host.sh("docker service update -d --env-add RELEASE=bad web");
    host.wait("live web | wc -l", "2");
    let replaced = host.sh("live web");
    host.sh("docker service update -d --force web");
    let forced = format!("live web | grep -vF '{replaced}'");
    host.wait(&format!("{forced} | wc -l"), "1");
    host.sh(&format!("docker exec -d $({forced}) touch /tmp/fail"));
    host.wait(
        "state web; live web",
        &format!("rollback_completed\n{good}"),
    );
    let env = host.sh("inspect web {{.Spec.TaskTemplate.ContainerSpec.Env}}");
    assert_eq!(env, "[RELEASE=good]");
    host.sh("docker service rm web");
}

/// Sends the requests of Terraform's `create_before_destroy`.
fn secret_and_config_are_replaced_before_they_are_removed(host: &Host) {
    let files = "run_in db cat /run/secrets/key /conf";
    host.sh(
        "echo key 1 | docker secret create key1 -; echo conf 1 | docker config create conf1 -
         docker service create -d --no-resolve-image --name db $quick \
             --secret src=key1,target=key --config src=conf1,target=/conf $IMAGE sleep 100000",
    );
    host.wait(files, "key 1\nconf 1");
    host.sh(
        "echo key 2 | docker secret create key2 -; echo conf 2 | docker config create conf2 -
         docker service update -d --secret-rm key1 --secret-add src=key2,target=key \
             --config-rm conf1 --config-add src=conf2,target=/conf db
         docker secret rm key1; docker config rm conf1",
    );
    let names = "docker secret ls --format {{.Name}}; docker config ls --format {{.Name}}";
    assert_eq!(host.sh(names), "key2\nconf2");
    host.wait(files, "key 2\nconf 2");
    let events = "docker events --since 1 --until 0s -f type=secret \
                  --format '{{.Action}} {{.Actor.Attributes.name}}'";
    host.wait(events, "create key1\ncreate key2\nremove key1");

    host.sh("docker service rollback -d db");
    host.wait(files, "key 1\nconf 1");
    host.sh("docker service rm db");
}

fn pulls_use_the_newest_password(host: &Host) {
    let release = "run_in app sh -c 'echo $RELEASE'";
    let registry = host.start_registry(PASSWORDS[0]);
    // The image is known only by the registry's name, so removing that removes it from the node.
    host.sh("docker login -u ada -p first 127.0.0.1:5000
         docker commit -c 'ENV RELEASE=1' $(docker create $IMAGE true) $APP:1; docker push $APP:1
         docker service create -d --with-registry-auth --no-resolve-image --name app $quick \
             --update-failure-action rollback $APP:1 sleep 100000");
    host.wait(release, "1");

    // A plan looks images up with the user's login, as the deploy would.
    let plan = r#"echo "{version: '3.8', services: {web: {image: '$APP:1'}}}" |
        swarmctl plan stack deploy -c - new"#;
    assert_contains(&host.sh(plan), "could not be looked up");
    let with_login = host.sh(&format!("{plan} --with-registry-auth"));
    assert!(!with_login.contains("looked up"), "{with_login}");

    drop(registry);
    let registry = host.start_registry(PASSWORDS[1]);
    host.sh("docker login -u ada -p second 127.0.0.1:5000
         docker service update -d --with-registry-auth --args false app");
    host.wait("state app", "rollback_completed");
    host.drain_and_forget_images();
    host.wait(release, "1");

    drop(registry);
    let _registry = host.start_registry(PASSWORDS[2]);
    host.drain_and_forget_images();
    host.wait(
        "swarmctl service explain app | grep -c 'registry credentials'",
        "1",
    );
    host.sh("echo third | swarmctl registry login 127.0.0.1:5000 -u ada --password-stdin");
    host.wait(release, "1");
    assert_contains(&host.sh("swarmctl registry ls"), "127.0.0.1:5000  ada");

    // Only the Engine knows that it may use plain HTTP for the second address. The manager knows
    // where that Engine is, whatever the client's environment says.
    let wrong_login = "echo wrong | DOCKER_HOST= swarmctl registry login -u eve --password-stdin";
    for address in ["127.0.0.1:5000", "192.0.2.1:5000"] {
        host.0
            .assert_fails(&format!("{wrong_login} {address}"), "401 Unauthorized");
    }
    assert!(!host.sh("swarmctl registry ls").contains("eve"));
    let unreachable = host.sh(&format!("{wrong_login} 127.0.0.1:5001 2>&1"));
    assert_contains(&unreachable, "stored, but could not be checked");

    // Neither kind of renewal restarts the task or is a revision.
    let container = host.sh("live app");
    host.sh(
        "echo third | swarmctl registry login 127.0.0.1:5000 -u ada --password-stdin
         docker login -u ada -p third 127.0.0.1:5000
         docker service update -d --with-registry-auth app",
    );
    assert_eq!(host.sh("live app"), container);
    assert_contains(&host.sh("swarmctl history app --limit 1"), "renew");

    host.sh("swarmctl registry logout 127.0.0.1:5000; docker service rm app");
    host.drain_and_forget_images();
    host.sh("swarmctl history restore service/app");
    host.wait(release, "1");
}
