//! Changed configs and secrets and scheduled jobs, with the example stack of `docs/stacks.md`.

use std::collections::BTreeMap;

use tempfile::TempDir;

use crate::harness::lan::Lan;
use crate::harness::machine::{Machine, Setup};
use crate::harness::members::status;
use crate::harness::{
    TIMEOUT, assert_contains, engine_available, mounts, repository_path, scaled, wait_for,
};

/// Shell functions for the stack `shop`. Most take the name of a service in the stack file.
const FUNCTIONS: &str = r#"
deploy() { docker stack deploy --resolve-image never -c stack.yml shop >/dev/null; }
live() { docker service ps -q --no-trunc -f desired-state=running "shop_$1"; }
container() { docker ps -ql -f "label=com.docker.swarm.task.id=$(live "$1")"; }
page() { docker exec "$(container web)" cat /www/index.html; }
password() { docker exec "$(container db)" cat /run/secrets/password; }
state() { docker service inspect -f '{{.UpdateStatus.State}}' "shop_$1"; }
versions() { docker config ls -q | wc -l; docker secret ls -q | wc -l; }
"#;

/// A swarm of managers, of which the first runs the tasks, and a copy of the example.
struct Shop {
    machines: Vec<Machine>,
    files: TempDir,
}

impl Shop {
    /// Returns `None` if Engine tests cannot run, or if the CLI does not know jobs in stack files.
    fn start(managers: usize) -> Option<Shop> {
        let shop = engine_available().then(|| Shop::without_stack(managers))?;
        let major = shop.sh("docker version -f {{.Client.Version}} | cut -d. -f1");
        if major.parse::<u32>().unwrap() < 23 {
            mounts::skip("needs docker CLI 23; run scripts/compat/newer-engine");
            return None;
        }
        Some(shop)
    }

    fn without_stack(managers: usize) -> Shop {
        let lan = Lan::new();
        let machines = (0..managers).map(|_| Machine::start(&lan, Setup::Pair));
        let shop = Shop {
            machines: machines.collect(),
            files: TempDir::new().unwrap(),
        };
        let example = repository_path("examples/shop");
        shop.sh(&format!(
            "cp '{example}'/* .
             docker swarm init --advertise-addr 192.0.2.1; docker tag $IMAGE busybox"
        ));
        for machine in &shop.machines[1..] {
            machine.join(&shop.machines[0], "manager");
            shop.sh(&format!(
                "docker node update --availability drain {}",
                machine.host.name
            ));
        }
        shop
    }

    fn script(&self, script: &str) -> String {
        format!("cd '{}'{FUNCTIONS}{script}", self.files.path().display())
    }

    #[track_caller]
    fn sh(&self, script: &str) -> String {
        self.machines[0].sh(&self.script(script))
    }

    #[track_caller]
    fn wait(&self, script: &str, expected: &str) {
        self.machines[0].wait_output(&self.script(script), expected);
    }

    /// Repeats a script until it succeeds, as after a change of leader.
    fn retry(&self, script: &str) -> String {
        let script = self.script(script);
        wait_for(&script, TIMEOUT, || self.machines[0].try_sh(&script))
    }

    /// Kills the leader and starts it again.
    fn kill_leader(&mut self) {
        let leader = wait_for("a manager leads", TIMEOUT, || {
            let mut machines = self.machines.iter_mut();
            let leader = machines.position(|machine| status(machine.swarmd())["isLeader"] == true);
            leader.ok_or_else(|| "no leader".to_owned())
        });
        let swarmd = self.machines[leader].swarmd();
        swarmd.kill();
        swarmd.start_and_wait_ready();
    }
}

#[test]
fn scheduled_job_runs_on_request_and_its_failure_is_reported() {
    if !engine_available() {
        return;
    }
    let shop = Shop::without_stack(1);
    // The CLI does not wait for a run that is hours away.
    shop.sh(
        "docker service create -q --no-resolve-image --name shop_report --mode replicated-job \
             --label swarmmanager.schedule=@yearly busybox echo report written",
    );
    let list = shop.sh("swarmctl service ls");
    assert!(
        list.contains("next run") && !list.contains("last run"),
        "{list}"
    );
    assert_eq!(shop.sh("docker service ps -q shop_report"), "");

    shop.sh("swarmctl service run shop_report; docker service update -q --force shop_report");
    let logs = "docker service logs --raw shop_report";
    shop.wait(logs, "report written\nreport written");
    assert_contains(&shop.sh("swarmctl service ls"), "last run");

    shop.sh("docker service update -d --args false --restart-condition none shop_report");
    shop.machines[0].assert_fails("swarmctl service run shop_report", "non-zero exit");
    shop.wait("swarmctl doctor | grep -c 'job shop_report failed'", "1");
    let force = "docker service update -q --force shop_report";
    shop.machines[0].assert_fails(force, "the last run failed");
    // The failure is not that of a later deploy.
    shop.sh("docker service update -q --label-add swarmmanager.schedule=never shop_report");
}

mod counted {
    use super::*;

    #[test]
    fn changed_files_reach_only_their_users_and_leave_no_versions_behind() {
        if !engine_available() {
            return;
        }
        let shop = Shop::without_stack(1);
        // Before version 23, the CLI does not know jobs in stack files.
        shop.sh("sed -i '/^  report:/,/^configs:/{/^configs:/!d}' stack.yml; deploy");
        shop.wait("page; password", "Welcome\nchange-me");
        shop.wait(
            "docker service logs --raw shop_web.release",
            "schema migrated",
        );
        shop.sh(
            "docker service create -d --no-resolve-image --name other --config shop_page \
                 --stop-grace-period 0s busybox sleep 100000",
        );
        let other = "docker exec $(docker ps -q -f name=^other) cat /shop_page";
        shop.wait(other, "Welcome");

        let db = shop.sh("live db");
        shop.sh("echo Welcome back >index.html; deploy");
        shop.wait("page; state web", "Welcome back\ncompleted");
        assert_eq!(shop.sh("live db"), db);
        let web = shop.sh("live web");
        shop.sh("echo s3cret >password.txt; deploy");
        shop.wait("password", "s3cret");
        assert_eq!(shop.sh("live web"), web);

        // A service outside the stack keeps the old version, even in a new task.
        shop.sh("docker service update -q --force --update-monitor 1ms other");
        assert_eq!(shop.sh(other), "Welcome");
        shop.sh("docker service rm other");

        shop.sh("echo broken >index.html; deploy");
        shop.wait("state web; page", "rollback_completed\nWelcome back");

        let rounds = scaled(20).max(3);
        for round in 1..=rounds {
            // The updater's own writes can make a deploy fail, as with Docker.
            shop.retry(&format!(
                "echo Welcome {round} >index.html; echo {round} >password.txt; deploy"
            ));
        }
        shop.wait("page; password", &format!("Welcome {rounds}\n{rounds}"));
        shop.wait("versions", "2\n2");

        shop.sh("swarmctl cluster update --immutable-stack-data true");
        shop.machines[0].assert_fails(
            &shop.script("echo Welcome >index.html; deploy"),
            "only updates to Labels are allowed",
        );
        assert_eq!(shop.sh("docker stack rm shop >/dev/null; versions"), "0\n0");
    }
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow: make test-slow"]
    fn leader_that_dies_in_a_deploy_loses_no_version() {
        let Some(mut shop) = Shop::start(3) else {
            return;
        };
        shop.sh("deploy");
        shop.wait("page", "Welcome");
        let config_id = "docker config inspect -f {{.ID}} shop_page";
        let old_id = shop.sh(config_id);
        // The first half of a deploy: the new data is stored, but no service has been updated.
        shop.sh("echo Welcome back >index.html
                 sed '/^  web:/,/^configs:/{/^configs:/!d}; s/^services:/services: {}/' stack.yml |
                     docker stack deploy -c - shop");
        shop.kill_leader();
        let content =
            |id: &str| format!("docker config inspect -f '{{{{printf \"%s\" .Spec.Data}}}}' {id}");
        shop.wait(&content(&old_id), "Welcome");
        shop.wait(&content("shop_page"), "Welcome back");

        // The leader also dies at an arbitrary point of a deploy.
        let script = shop.script("echo Welcome again >index.html; deploy 2>/dev/null");
        let mut deploy = shop.machines[0].command(&script).spawn().unwrap();
        wait_for("the config has changed", TIMEOUT, || {
            let text = shop.machines[0].try_sh(&content("shop_page"))?;
            (text == "Welcome again").then_some(()).ok_or(text)
        });
        shop.kill_leader();
        deploy.wait().unwrap();
        shop.wait(&content(&old_id), "Welcome");
        shop.wait(&content("shop_page"), "Welcome again");
        shop.retry("deploy");
        shop.wait("page", "Welcome again");
        assert_eq!(shop.sh("docker service ps -q shop_report"), "");
    }

    #[test]
    #[ignore = "slow: make test-slow"]
    fn job_serves_no_time_twice_through_leader_kills_and_deploys() {
        let Some(mut shop) = Shop::start(3) else {
            return;
        };
        shop.sh(
            "sed -i '/^  web:/,/^  report:/{/^  report:/!d}; s|CRON_TZ[^\"]*|*/10 * * * * *|' stack.yml
                 swarmctl cluster update --task-history-limit -1; deploy",
        );
        // The time that each run has served, by its number.
        let mut served = BTreeMap::new();
        let last_run = "docker service inspect shop_report -f \
                      '{{.JobStatus.JobIteration.Index}} {{.JobStatus.LastExecution.Unix}}'";
        for round in 1..=10 {
            wait_for("the next run starts", TIMEOUT, || {
                let text = shop.machines[0].try_sh(last_run)?;
                let (run, time) = text.split_once(' ').unwrap();
                let (run, time): (usize, i64) = (run.parse().unwrap(), time.parse().unwrap());
                let is_new = run > 0 && served.insert(run, time).is_none();
                is_new.then_some(()).ok_or(text)
            });
            shop.kill_leader();
            shop.retry(&format!(
                "sed -i 's/report written[0-9]*/report written{round}/' stack.yml; deploy"
            ));
        }
        // Between any two observed runs, the schedule has a time for each run.
        let served = Vec::from_iter(served);
        for (&(run, time), &(later_run, later_time)) in served.iter().zip(&served[1..]) {
            let times = (later_time - time) / 10;
            assert!(
                time % 10 == 0 && times >= (later_run - run) as i64,
                "{served:?}"
            );
        }
        shop.retry("sed -i 's|\\*/10 \\* \\* \\* \\* \\*|@yearly|' stack.yml; deploy");
        shop.wait("state report", "completed");
        let runs: usize = shop
            .sh(last_run)
            .split(' ')
            .next()
            .unwrap()
            .parse()
            .unwrap();
        // Every run has completed exactly one task.
        let completed = shop.sh(
            "docker inspect -f '{{.Status.State}} {{.JobIteration.Index}}' \
                                 $(docker service ps -q shop_report) | grep complete | sort -nk2",
        );
        let expected = Vec::from_iter((1..=runs).map(|run| format!("complete {run}")));
        assert_eq!(completed, expected.join("\n"));
    }
}
