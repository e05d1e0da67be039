//! Routine work on a healthy cluster, which must raise no false alarm; see [`Alarms`].

use crate::harness::alarms::{Alarms, Work};
use crate::harness::engine_available;
use crate::harness::lan::Lan;
use crate::harness::machine::{Machine, Setup};
use crate::harness::members::status;
use crate::harness::{TIMEOUT, wait_for};

/// Three pairs, with scheduled backups as on a packaged host.
struct Cluster {
    alarms: Alarms,
    machines: [Machine; 3],
    /// Set while autolock is on.
    unlock_key: Option<String>,
}

impl Cluster {
    /// Creates a cluster with autolock. Its third manager joins as a worker.
    fn start(lan: &Lan) -> Cluster {
        let alarms = Alarms::default();
        let machines = [(); 3].map(|()| {
            let mut machine = Machine::prepare(lan, Setup::Pair);
            let swarmd = machine.swarmd();
            let backups = swarmd.dir.path().join("backups");
            swarmd
                .flags
                .push(format!("--backup-dir={}", backups.display()));
            swarmd.flags.push("--backup-interval=1h".into());
            alarms.watch(swarmd);
            machine.start_pair();
            machine
        });

        let [first, second, third] = &machines;
        first.sh("docker swarm init --autolock");
        first.create_service("agent", "--mode global");
        second.join(first, "manager");
        third.join(first, "worker");
        first.wait_output("docker node promote host3 >/dev/null", "");

        let unlock_key = Some(first.sh("docker swarm unlock-key -q"));
        wait_settled(&machines);
        Cluster {
            alarms,
            machines,
            unlock_key,
        }
    }

    /// Returns the position of the leader in `machines`.
    fn leader(&mut self) -> usize {
        wait_for("a manager leads", TIMEOUT, || {
            let mut statuses = self.machines.iter_mut().map(|it| status(it.swarmd()));
            let leader = statuses.position(|status| status["isLeader"] == true);
            leader.ok_or_else(String::new)
        })
    }

    /// Restarts `swarmd`, and asks for its status at once, as the guides do.
    fn reload(&mut self, index: usize) {
        let name = self.machines[index].host.name.clone();
        self.alarms.during(Work::Restart(name), || {
            let swarmd = self.machines[index].swarmd();
            swarmd.stop();

            // On a real host, systemd hands the unlock key to the next process.
            let flags = swarmd.flags.clone();
            let key = self.unlock_key.iter();
            swarmd
                .flags
                .extend(key.map(|key| format!("--unlock-key={key}")));
            swarmd.spawn();
            swarmd.flags = flags;

            self.alarms.read_output(&swarmd.ctl(&["cluster", "status"]));
            wait_settled(&self.machines);
        });
    }

    /// Reboots a host. Its Engine starts after `swarmd`.
    fn reboot(&mut self, index: usize) {
        let name = self.machines[index].host.name.clone();
        let work = match self.unlock_key {
            Some(_) => Work::LockedReboot(name),
            None => Work::Reboot(name),
        };
        self.alarms.during(work, || {
            let machine = &mut self.machines[index];
            machine.swarmd().stop();
            machine.power_off();
            self.alarms.read_output(&machine.engine.log());

            machine.host = machine.host.boot_at(machine.host.ip);
            machine.start_pair();
            if let Some(key) = &self.unlock_key {
                machine.swarmd().wait_line("node is locked");
                machine.sh(&format!("swarmctl unlock --unlock-key {key}"));
            }
            self.alarms
                .read_output(&machine.swarmd().ctl(&["cluster", "status"]));
            machine.engine.boot_on(&machine.host);
            wait_settled(&self.machines);
        });
    }

    fn demote_and_promote(&mut self, index: usize) {
        let name = self.machines[index].host.name.clone();
        let other = (index + 1) % 3;

        self.alarms.during(Work::Demotion, || {
            self.machines[other].sh(&format!("swarmctl node demote --wait {name}"));
            self.machines[index].swarmd().wait_line("demoted to worker");
            self.machines[other].sh(&format!("swarmctl node promote --wait {name}"));
            wait_settled(&self.machines);
        });
    }

    /// Runs a script on the first manager. Each manager then replaces its outdated backup.
    fn rotate(&mut self, script: &str) {
        self.alarms.during(Work::Rotation, || {
            self.machines[0].sh(script);
            wait_for("the backups have the new keys", TIMEOUT, || {
                for machine in &self.machines {
                    machine.try_sh("swarmctl backup create")?;
                }
                self.machines[0].try_sh("swarmctl doctor --quiet")
            });
            wait_settled(&self.machines);
        });

        let key = self.machines[0].try_sh("docker swarm unlock-key -q");
        self.unlock_key = key.ok().filter(|key| key.starts_with("SWMKEY"));
    }
}

/// Waits until all hosts are managers and run their task, and doctor finds nothing on any of them.
fn wait_settled(machines: &[Machine; 3]) {
    let nodes = "docker node ls --format {{.Status}}:{{.ManagerStatus}} | sort | xargs";
    machines[0].wait_output(nodes, "Ready:Leader Ready:Reachable Ready:Reachable");
    for machine in machines {
        machine.wait_output("docker ps -q | wc -l; swarmctl doctor --quiet", "1");
    }
}

#[test]
fn routine_work_raises_no_false_alarm() {
    if !engine_available() {
        return;
    }
    let mut cluster = Cluster::start(&Lan::new());

    // Each kind of work is done to the leader in one round, and to a follower in the other.
    let leader = cluster.leader();
    cluster.reload(leader);
    let follower = (cluster.leader() + 1) % 3;
    cluster.reboot(follower);
    let leader = cluster.leader();
    cluster.demote_and_promote(leader);
    cluster.rotate(
        "docker swarm unlock-key --rotate
         swarmctl cluster rotate-data-key
         swarmctl ca rotate",
    );

    cluster.rotate("docker swarm update --autolock=false");
    assert_eq!(cluster.unlock_key, None);

    let follower = (cluster.leader() + 1) % 3;
    cluster.reload(follower);
    let leader = cluster.leader();
    cluster.reboot(leader);
    let follower = (cluster.leader() + 1) % 3;
    cluster.demote_and_promote(follower);
    cluster.rotate(
        "docker swarm join-token --rotate manager
         swarmctl cluster rotate-data-key
         swarmctl ca rotate",
    );

    for machine in &cluster.machines {
        cluster.alarms.read_output(&machine.engine.log());
    }
    cluster.alarms.assert_all_true();
}

/// Behind a gateway that forwards a port, a host cannot reach the address that it advertises.
#[test]
fn init_that_advertises_another_port_raises_no_false_alarm() {
    if !engine_available() {
        return;
    }
    let mut machine = Machine::start(&Lan::new(), Setup::Pair);
    let alarms = Alarms::default();
    alarms.watch(machine.swarmd());

    machine.sh("docker swarm init --advertise-addr 192.0.2.1:12377 --listen-addr 0.0.0.0:2377");
    machine.create_service("web", "");
    machine.wait_output("docker ps -q | wc -l", "1");

    let log = machine.swarmd().read_log().join("\n");
    assert!(!log.contains("former manager address"), "{log}");
    alarms.assert_all_true();
}
