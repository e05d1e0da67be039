//! `swarmctl plan` on pairs. Each plan is compared with what the Engines then really do.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use crate::harness::engine::IMAGE;
use crate::harness::lan::Lan;
use crate::harness::machine::{Machine, Setup};
use crate::harness::{TIMEOUT, assert_contains, engine_available, output_text, wait_for};

const DEPLOY: &str = "stack deploy --prune --resolve-image never -c shop.yml shop";
const SERVICE_LABEL: &str = "com.docker.swarm.service.name";

/// Prints what a deploy, a drain or a lost node would change.
const OBJECTS: &str = "
    docker service inspect -f '{{json .Spec}}' $(docker service ls -q)
    docker stack ps -q -f desired-state=running shop | sort
    docker secret ls -q; docker network ls -q -f scope=swarm
    docker node ls --format '{{.Hostname}} {{.Status}} {{.Availability}}'";

#[test]
fn plans_are_harmless_and_come_true() {
    if !engine_available() {
        return;
    }
    let lan = Lan::new();
    let mut shop = Shop::start(&lan);
    first_deploy(&mut shop);
    no_setting_of_the_cli_reaches_the_cluster(&shop);
    bad_input_is_explained(&shop);
    changed_secret_and_start_first_with_a_host_port(&mut shop);
    release_command_and_full_subnet(&mut shop);
    refusal_after_the_prune(&mut shop);
    drain_without_a_plan_still_asks(&shop);
    drain(&shop);
    lost_node(&mut shop);
}

fn first_deploy(shop: &mut Shop) {
    let services = &mut shop.file["services"];
    services["web"] = service(2, "node.platform.os==linux");
    services["web"]["secrets"] = json!(["key"]);
    services["edge"] = service(1, "node.hostname==host1");
    services["edge"]["networks"] = json!(["default"]);
    services["edge"]["ports"] = json!([{ "target": 80, "published": 8080, "mode": "host" }]);
    services["edge"]["deploy"]["update_config"]["order"] = json!("start-first");
    services["db"] = service(1, "node.hostname==host2");
    services["db"]["volumes"] = json!(["data:/data"]);
    services["web"]["environment"]["KEY"] = json!(r#"{{secret "key"}}"#);
    shop.sh("echo first-password >key");
    let plan = shop.plan_and_deploy();
    // The CLI drops the warnings about a service that it creates.
    assert_contains(&plan["warnings"].to_string(), "newline");
    assert_eq!(plan["fails"], false, "{plan:#}");
    assert_eq!(entry(&plan, "web")["verb"], "PLAN_VERB_CREATE", "{plan:#}");
}

fn no_setting_of_the_cli_reaches_the_cluster(shop: &Shop) {
    let before = shop.sh(OBJECTS);
    shop.sh("docker context create real --docker host=$DOCKER_HOST");
    // The file comes from standard input, and takes a value from the environment.
    let plan = "RELEASE=hidden-value swarmctl plan stack deploy --detach=false \
                --with-registry-auth --resolve-image never -c - shop <shop.yml";
    for setting in [
        "export DOCKER_TLS_VERIFY=1 DOCKER_CERT_PATH=/missing",
        "unset DOCKER_HOST; export DOCKER_CONTEXT=real",
        "unset DOCKER_HOST; docker context use real",
        // The distribution's CLI, if there is one, is usually an older version.
        "mkdir bin; ln -s /usr/bin/docker bin; PATH=$PWD/bin:$PATH
         export DOCKER_STACK_ORCHESTRATOR=kubernetes",
    ] {
        let text = shop.sh(&format!("{setting}; {plan}"));
        assert_contains(&text, "0 to create, 3 to update, 0 to remove");
        assert!(!text.contains("hidden-value"), "{text}");
    }
    assert_contains(&shop.sh(&format!("{plan} --show-values")), "hidden-value");
    for flag in [
        "-H $DOCKER_HOST",
        "--context real",
        "-- --host=$DOCKER_HOST",
    ] {
        shop.assert_fails(&format!("{plan} {flag}"), "unexpected argument");
    }
    assert_eq!(shop.sh(OBJECTS), before);
}

fn bad_input_is_explained(shop: &Shop) {
    shop.assert_fails(
        "sed s/replicas/replikas/ shop.yml | swarmctl plan stack deploy -c - shop",
        "replikas is not allowed",
    );
    shop.assert_fails(
        &format!("env PATH=/missing $(command -v swarmctl) plan {DEPLOY}"),
        "install the Docker CLI",
    );
    let text = shop.sh(
        "sed \"s,$IMAGE,127.0.0.1:1/typo:2,\" shop.yml | swarmctl plan stack deploy -c - shop 2>&1",
    );
    assert_contains(&text, "127.0.0.1:1/typo:2 could not be looked up");
    assert!(!text.contains("its digest"), "{text}");
}

fn changed_secret_and_start_first_with_a_host_port(shop: &mut Shop) {
    shop.sh("echo second-password >key");
    shop.file["services"]["edge"]["environment"]["RELEASE"] = json!("2");
    let plan = shop.plan_and_deploy();
    assert!(!plan.to_string().contains("-password"), "{plan:#}");
    let web = entry(&plan, "web");
    assert_contains(&web["changes"].to_string(), "shop_key");
    assert_eq!(web["replaced"], 2, "{plan:#}");
    assert_eq!(web["fewestServing"], 1, "{plan:#}");
    // The old task has to give up the port first.
    assert_eq!(entry(&plan, "edge")["fewestServing"], 0, "{plan:#}");
    assert_eq!(plan["unchangedServices"], 1, "{plan:#}");
}

fn release_command_and_full_subnet(shop: &mut Shop) {
    let services = &mut shop.file["services"];
    services["web"]["environment"]["RELEASE"] = json!("2");
    services["web"]["deploy"]["labels"]["swarmmanager.release-command"] = json!("true");
    services["web"]["deploy"]["update_config"]["order"] = json!("start-first");
    services["crowd"] = service(5, "node.hostname==host1");
    services["crowd"]["networks"] = json!(["small"]);
    let plan = shop.plan_and_deploy();
    let web = entry(&plan, "web");
    assert_contains(&web["effects"].to_string(), "release command");
    assert_eq!(web["fewestServing"], 2, "{plan:#}");
    assert_contains(&entry(&plan, "crowd")["unplaced"].to_string(), "addresses");
    assert_eq!(plan["fails"], true, "{plan:#}");
}

fn refusal_after_the_prune(shop: &mut Shop) {
    let services = &mut shop.file["services"];
    services.as_object_mut().unwrap().remove("crowd");
    services["bad"] = service(1, "nonsense");
    shop.write_file();
    let plan = shop.plan(DEPLOY);
    assert_eq!(
        entry(&plan, "crowd")["verb"],
        "PLAN_VERB_REMOVE",
        "{plan:#}"
    );
    let refusal = plan["refusal"].as_str().unwrap();
    assert_contains(refusal, "shop_bad");
    let before = shop.observe();
    shop.assert_fails(&format!("docker {DEPLOY}"), refusal);
    shop.assert_comes_true(&plan, &before);
}

fn drain_without_a_plan_still_asks(shop: &Shop) {
    // Opening the pipe waits for the CLI of the first plan, which then waits for its stack file.
    let text = shop.sh("mkfifo pipe; swarmctl plan stack deploy -c pipe shop &
         exec 3>pipe
         echo n | script -qec 'swarmctl node drain host2' /dev/null || true
         exec 3>&-; wait");
    for part in [
        "another plan is running",
        "shop_db.1: ",
        "Drain the node?",
        "cancelled",
    ] {
        assert_contains(&text, part);
    }
}

fn drain(shop: &Shop) {
    let plan = shop.plan("node drain host1");
    assert_eq!(entry(&plan, "web")["moved"], 1, "{plan:#}");
    assert_eq!(
        entry(&plan, "edge")["unplaced"][0]["replicas"],
        1,
        "{plan:#}"
    );
    let before = shop.observe();
    shop.sh("swarmctl node drain --wait host1");
    shop.assert_comes_true(&plan, &before);
    shop.sh("swarmctl node activate host1");
    shop.hosts[0].wait_output(
        "docker service ls -f name=shop_edge --format {{.Replicas}}",
        "1/1",
    );
}

fn lost_node(shop: &mut Shop) {
    let each = shop.sh("swarmctl plan node lose 2>&1 || echo exit $?");
    for part in [
        "2/2 nodes tried",
        "The managers lose their quorum",
        "Without host2: 2 to move, 1 without a place",
        "exit 1",
    ] {
        assert_contains(&each, part);
    }
    let plan = shop.plan("node lose host2");
    assert_eq!(plan["quorum"]["isKept"], true, "{plan:#}");
    let mut before = shop.observe();
    let mut lost = shop.hosts.pop().unwrap();
    before.lost = containers(&lost);
    lost.power_off();
    shop.assert_comes_true(&plan, &before);
}

/// Returns a service for the stack file, which stops and updates without delay.
fn service(replicas: u64, constraint: &str) -> Value {
    json!({
        "image": IMAGE,
        "command": "sleep 100000",
        "environment": { "RELEASE": "${RELEASE:-1}" },
        "networks": ["host"],
        "stop_grace_period": "0s",
        "deploy": {
            "replicas": replicas,
            "endpoint_mode": "dnsrr",
            "placement": { "constraints": [constraint] },
            "restart_policy": { "delay": "0s" },
            "update_config": { "monitor": "1ms" },
        },
    })
}

/// Returns the part of a plan about the stack's service `name`.
#[track_caller]
fn entry<'a>(plan: &'a Value, name: &str) -> &'a Value {
    let mut services = plan["services"].as_array().unwrap().iter();
    let found = services.find(|service| service["name"] == format!("shop_{name}"));
    found.unwrap_or_else(|| panic!("the plan omits {name}: {plan:#}"))
}

/// The names of running containers, such as `shop_web.1.TASK`.
type Containers = BTreeSet<String>;

fn containers(host: &Machine) -> Containers {
    let names = host.sh("docker -H $ENGINE ps --format {{.Names}}");
    names.lines().map(str::to_owned).collect()
}

fn replicas_of(service: &str, containers: &Containers) -> Containers {
    let replicas = containers.iter().filter(|name| service_of(name) == service);
    replicas.cloned().collect()
}

/// Returns `shop_web` for `shop_web.1.TASK`.
fn service_of(container: &str) -> &str {
    container.rsplitn(3, '.').last().unwrap()
}

/// The Engines just before an action.
struct Before {
    /// The time in the form that `docker events` takes.
    time: String,
    running: Containers,
    /// The containers that end without an event, because their host loses power.
    lost: Containers,
}

/// A stack on the manager `host1` and the worker `host2`.
struct Shop {
    hosts: Vec<Machine>,
    /// The stack file. JSON is valid YAML.
    file: Value,
}

impl Shop {
    fn start(lan: &Lan) -> Shop {
        let manager = Machine::start(lan, Setup::Pair);
        manager.sh("docker swarm init --advertise-addr 192.0.2.1");
        let worker = Machine::start(lan, Setup::Engine);
        worker.join(&manager, "worker");
        manager.wait_output("docker node ls --format {{.Status}}", "Ready\nReady");
        let file = json!({
            "version": "3.8",
            "secrets": { "key": { "file": "key" } },
            "volumes": { "data": {} },
            "networks": {
                "host": { "external": true },
                "small": { "ipam": { "config": [{ "subnet": "10.77.0.0/29" }] } },
            },
        });
        Shop {
            hosts: vec![manager, worker],
            file,
        }
    }

    /// Gives a script on the manager a private directory.
    fn in_directory(script: &str) -> String {
        format!("cd $STATE/..; {script}")
    }

    #[track_caller]
    fn sh(&self, script: &str) -> String {
        self.hosts[0].sh(&Shop::in_directory(script))
    }

    #[track_caller]
    fn assert_fails(&self, script: &str, expected: &str) {
        self.hosts[0].assert_fails(&Shop::in_directory(script), expected);
    }

    fn write_file(&self) {
        self.sh(&format!("echo '{}' >shop.yml", self.file));
    }

    /// Returns a plan, and checks its exit code and that it has changed nothing.
    fn plan(&self, action: &str) -> Value {
        // Before the first deploy, some of the commands fail.
        let objects = format!("set +e; {OBJECTS}");
        let before = self.sh(&objects);
        let script = Shop::in_directory(&format!("swarmctl plan {action} --format json"));
        let output = self.hosts[0].command(&script).output().unwrap();
        let text = output_text(&output);
        let plan: Value = serde_json::from_slice(&output.stdout).expect(&text);
        let exit_code = i32::from(plan["fails"] == true);
        assert_eq!(output.status.code(), Some(exit_code), "{text}");
        assert_eq!(self.sh(&objects), before);
        plan
    }

    fn plan_and_deploy(&self) -> Value {
        self.write_file();
        let plan = self.plan(DEPLOY);
        let before = self.observe();
        self.sh(&format!("docker {DEPLOY}"));
        self.assert_comes_true(&plan, &before);
        plan
    }

    fn running(&self) -> Containers {
        self.hosts.iter().flat_map(containers).collect()
    }

    fn observe(&self) -> Before {
        Before {
            time: self.sh("date +%s.%N"),
            running: self.running(),
            lost: Containers::new(),
        }
    }

    /// Waits for the end state that the plan predicts, and then checks the way there.
    fn assert_comes_true(&self, plan: &Value, before: &Before) {
        let services = plan["services"].as_array().unwrap();
        wait_for(&format!("this comes true: {plan:#}"), TIMEOUT, || {
            let running = self.running();
            for planned in services {
                self.compare_end(planned, before, &running)?;
            }
            Ok(())
        });
        for planned in services {
            let name = planned["name"].as_str().unwrap();
            let fewest = self.fewest_running(name, before);
            assert_eq!(planned["fewestServing"], fewest, "{name} in {plan:#}");
        }
        for container in self.running().symmetric_difference(&before.running) {
            let is_planned = services
                .iter()
                .any(|it| it["name"] == service_of(container));
            assert!(is_planned, "{container} started or stopped: {plan:#}");
        }
    }

    /// Compares the plan for one service with its containers and tasks.
    fn compare_end(
        &self,
        planned: &Value,
        before: &Before,
        after: &Containers,
    ) -> Result<(), String> {
        let name = planned["name"].as_str().unwrap();
        let old = replicas_of(name, &before.running);
        let new = replicas_of(name, after);
        let replaced = old
            .difference(&new)
            .count()
            .min(new.difference(&old).count());

        for (field, actual) in [
            ("servingBefore", old.len()),
            ("servingAfter", new.len()),
            ("replaced", replaced),
        ] {
            if planned[field] != actual {
                return Err(format!("{field} of {name} is {actual}"));
            }
        }
        if planned["verb"] == "PLAN_VERB_REMOVE" {
            return Ok(());
        }

        let groups = planned["unplaced"].as_array().unwrap().iter();
        let unplaced: u64 = groups.map(|it| it["replicas"].as_u64().unwrap()).sum();
        let columns = "{{.DesiredState}}/{{.CurrentState}} {{.Name}}.{{.ID}}";
        let states = self.sh(&format!(
            "docker service ps --no-trunc --format '{columns}' {name} | sed /^Shutdown/d
             docker service inspect -f '{{{{json .UpdateStatus}}}}' {name}"
        ));

        let waiting = states.matches("/New").count() + states.matches("/Pending").count();
        if waiting as u64 != unplaced
            || states.matches("/Running").count() != new.len()
            || states.contains("\"updating\"")
        {
            return Err(format!("the tasks of {name} are {states}"));
        }
        Ok(())
    }

    /// Replays the Engines' events, and returns the fewest containers that the service has had.
    fn fewest_running(&self, service: &str, before: &Before) -> usize {
        let script = format!(
            "docker -H $ENGINE events --since {} --until $(date +%s.%N) -f event=start \
                 -f event=kill -f label={SERVICE_LABEL}={service} --format '{{{{json .}}}}'",
            before.time
        );
        let mut events = BTreeMap::new();
        for host in &self.hosts {
            for line in host.sh(&script).lines() {
                let event: Value = serde_json::from_str(line).unwrap();
                events.insert(event["timeNano"].as_u64().unwrap(), event);
            }
        }
        let mut running = replicas_of(service, &(&before.running - &before.lost));
        let mut fewest = running.len();
        for event in events.values() {
            let container = event["Actor"]["Attributes"]["name"].as_str().unwrap();
            if event["Action"] == "start" {
                running.insert(container.to_owned());
            } else {
                running.remove(container);
            }
            fewest = fewest.min(running.len());
        }
        fewest
    }
}
