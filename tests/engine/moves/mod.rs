//! `swarmctl service move` between real Engines, through real ssh servers.

mod bench;
mod faults;
mod postgres;
mod refusals;
mod shapes;

use std::path::PathBuf;

use tempfile::TempDir;

use crate::harness::lan::Lan;
use crate::harness::machine::{Machine, Setup};
use crate::harness::process::Process;
use crate::harness::{TIMEOUT, cleanup, engine_available, sshd, wait_for};

/// A program that appends rows to `/data`, and then acknowledges them in `/shared`. It reports a start on
/// files other than those that the test has seeded.
const APP: &str = r#"
if [ -e /shared/sums ]; then md5sum -sc /shared/sums || hostname >>/shared/damaged; fi
trap exit TERM
while :; do
    row=$(cat /proc/sys/kernel/random/uuid)
    echo $row >>/data/rows
    echo $row >>/shared/acknowledged
    sleep 0.1
done"#;

/// Fills each mount of the application with 4 MB, which end in a word that a test can damage on its way.
const SEED: &str = r#"
for dir in /data /files; do
    if [ -d $dir ]; then { head -c 4000000 /dev/urandom; echo CANARY; } >$dir/blob; md5sum $dir/blob; fi
done >/shared/sums"#;

fn available() -> bool {
    engine_available() && sshd::available()
}

/// Managers and two workers, each with its own `/srv` and an ssh server.
struct Site {
    servers: Vec<Process>,
    /// The workers are `host1` and `host2`, and the managers follow.
    machines: Vec<Machine>,
    lan: Lan,
    /// A directory below `/tmp` that all machines see, and that a move therefore does not copy.
    shared: TempDir,
    home: TempDir,
}

impl Site {
    fn start(managers: usize) -> Site {
        Site::start_with(managers, || ())
    }

    /// Calls `after_first` once `host1` runs, so that the other machines can get another Engine.
    fn start_with(managers: usize, after_first: impl FnOnce()) -> Site {
        let (lan, home) = (Lan::with_private_mounts(), cleanup::directory());
        let mut machines = vec![Machine::start(&lan, Setup::Engine)];
        after_first();
        machines.push(Machine::start(&lan, Setup::Engine));
        machines.extend((0..managers).map(|_| Machine::start(&lan, Setup::Pair)));

        machines[2].sh("docker swarm init --task-history-limit 2");
        for (index, machine) in machines.iter().enumerate() {
            machine.sh("mkdir -p /srv; mount -t tmpfs -o size=64m,mode=755 tmpfs /srv");
            match index {
                0 | 1 => machine.join(&machines[2], "worker"),
                2 => {}
                _ => machine.join(&machines[2], "manager"),
            }
        }
        machines[2].wait_output(
            "docker node ls | grep -c 'Ready *Active'",
            &machines.len().to_string(),
        );

        let shared = tempfile::tempdir_in("/tmp").unwrap();
        std::fs::write(shared.path().join("app"), APP).unwrap();
        Site {
            servers: machines
                .iter()
                .map(|it| sshd::start(it, home.path()))
                .collect(),
            machines,
            lan,
            shared,
            home,
        }
    }

    fn on(&self, hostname: &str) -> &Machine {
        let found = self.machines.iter().find(|it| it.host.name == hostname);
        found.expect(hostname)
    }

    fn manager(&self) -> &Machine {
        &self.machines[2]
    }

    #[track_caller]
    fn sh(&self, script: &str) -> String {
        self.manager().sh(script)
    }

    fn shared(&self, name: &str) -> PathBuf {
        self.shared.path().join(name)
    }

    /// Runs a script while `host1` is the only node that takes tasks.
    fn with_only_host1(&self, script: &str) {
        let others =
            Vec::from_iter(self.machines[1..].iter().map(|it| it.host.name.as_str())).join(" ");
        let set = |state| {
            format!(
                "for node in {others}; do docker node update --availability {state} $node; done"
            )
        };
        self.sh(&format!("{}\n{script}\n{}", set("pause"), set("active")));
    }

    /// Starts the service `app` on `host1`, with the volume `data` and further `flags`.
    fn start_app(&self, flags: &str) {
        self.with_only_host1(&format!(
            "docker service create -q --no-resolve-image --name app --restart-delay 0s --update-monitor 1ms \
             --mount src=data,dst=/data --mount type=bind,src={},dst=/shared {flags} $IMAGE sh /shared/app",
            self.shared.path().display()
        ));
        std::fs::write(self.shared("seed"), SEED).unwrap();
        self.on("host1")
            .sh("docker exec $(docker ps -qf name=app.1) sh /shared/seed");
    }

    /// Makes the second manager the leader.
    fn change_leader(&self) {
        let managers = "docker node ls --format '{{.ManagerStatus}}' | xargs";
        for (verb, expected) in [("demote", "Leader"), ("promote", "Reachable Leader")] {
            self.on("host4").sh(&format!("docker node {verb} host3"));
            self.on("host4").wait_output(managers, expected);
            let is_manager = (verb == "promote").to_string();
            self.manager()
                .wait_output("docker info -f {{.Swarm.ControlAvailable}}", &is_manager);
        }
        self.manager()
            .wait_output("docker node ls | grep -c 'Ready *Active'", "4");
    }

    /// Returns the names of the nodes on which a service has a running container, separated by spaces.
    fn hosts_of(&self, service: &str) -> String {
        let runs = |it: &&Machine| {
            !it.sh(&format!("docker ps -qf name=^{service}[.]"))
                .is_empty()
        };
        Vec::from_iter(
            self.machines
                .iter()
                .filter(runs)
                .map(|it| it.host.name.as_str()),
        )
        .join(" ")
    }

    #[track_caller]
    fn wait_until_on(&self, service: &str, expected: &str) {
        wait_for(&format!("{service} runs on {expected:?}"), TIMEOUT, || {
            if self.hosts_of(service) == expected {
                return Ok(());
            }
            Err(self
                .manager()
                .try_sh(&format!("docker service ps --no-trunc {service}"))?)
        });
    }

    /// Asserts that `app` runs on a node, has every acknowledged row, and has never started on other files.
    #[track_caller]
    fn assert_app_is_whole_on(&self, hostname: &str) {
        self.wait_until_on("app", hostname);
        let read = |name| std::fs::read_to_string(self.shared(name)).unwrap_or_default();
        let before = read("acknowledged").len();
        let acknowledged = wait_for("the application writes", TIMEOUT, || {
            Some(read("acknowledged"))
                .filter(|it| it.len() > before)
                .ok_or("no new row".to_owned())
        });

        let rows = self
            .on(hostname)
            .sh("docker exec $(docker ps -qf name=^app[.]) cat /data/rows");
        let lost = Vec::from_iter(acknowledged.lines().filter(|row| !rows.contains(row)));
        assert!(lost.is_empty(), "acknowledged rows are lost: {lost:?}");
        assert_eq!(read("damaged"), "");
    }

    /// Asserts that no move is stored, and that no Engine has a container or an image of one.
    #[track_caller]
    fn assert_nothing_is_left(&self) {
        assert!(
            !self
                .sh("swarmctl cluster check-downgrade 2>&1 || true")
                .contains("partial copy")
        );
        for machine in &self.machines {
            let left =
                machine.sh("docker ps -aqf name=swarmctl-move; docker images -q swarmctl-move");
            assert_eq!(left, "", "{}", machine.host.name);
        }
    }
}

/// Returns the commands that a message has in backticks.
fn commands_in(message: &str) -> Vec<&str> {
    message.split('`').skip(1).step_by(2).collect()
}
