//! Slow disks, poor links and long shutdowns, with the default timing. A stall of up to 8 s fails no
//! request, elects no leader, restarts no task and sends no notification.

use std::process::Command;
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use tempfile::NamedTempFile;

use crate::harness::lan::{Host, Lan};
use crate::harness::machine::{Machine, Setup};
use crate::harness::mounts::StallingDisk;
use crate::harness::{assert_contains, engine_available, loop_device_available, stdout};
use crate::host_failure::{Death, NOT_READY, Role, time_to_recover};

const SECOND: Duration = Duration::from_secs(1);
const LONGEST_STALL: Duration = Duration::from_secs(8);
/// The time between two stalls, in which the managers reconnect and check for findings once.
const BREAK: Duration = Duration::from_secs(8);
const WRITE: &str = "date | docker config create $(date +%s%N) -";
/// `docker info` succeeds even if it cannot read the cluster.
const INFO: &str = "docker info -f {{.Swarm.Managers}} | grep -x 3";
const TERM: &str = "swarmctl --format json cluster status | jq -e .term";
const TASKS: &str = "docker service ps --format '{{.ID}} {{.DesiredState}}' web | sort";

/// Three managers, of which the first leads.
struct Site {
    /// The disks with the raft data. They are unmounted before the machines' directories go.
    disks: Vec<StallingDisk>,
    machines: Vec<Machine>,
    lan: Lan,
    notifications: NamedTempFile,
}

impl Site {
    fn start(setup: Setup) -> Option<Site> {
        if !engine_available() || !loop_device_available() {
            return None;
        }

        let mut site = Site {
            disks: Vec::new(),
            machines: Vec::new(),
            lan: Lan::new(),
            notifications: NamedTempFile::new().unwrap(),
        };
        let receiver = format!(
            "--notify-command=cat >> {}",
            site.notifications.path().display()
        );

        for _ in 0..3 {
            let mut machine = Machine::prepare(&site.lan, setup);
            let mut state_dir = machine.engine.swarm_dir();
            if let Setup::Pair = setup {
                machine.swarmd().flags.push(receiver.clone());
                state_dir = machine.swarmd().state_dir();
            }
            site.disks.push(StallingDisk::mount(&state_dir));
            machine.start_pair();
            site.machines.push(machine);
        }

        let (leader, followers) = site.machines.split_first()?;
        leader.sh("docker swarm init --advertise-addr 192.0.2.1");
        for follower in followers {
            follower.join(leader, "manager");
        }
        leader.wait_output("docker node ls | grep -c 'Ready.*Reachable'", "2");
        Some(site)
    }

    fn hosts(&self) -> [&Host; 3] {
        [0, 1, 2].map(|index| &self.machines[index].host)
    }

    /// Runs one task on each of `count` hosts, and returns the output of [`TASKS`].
    fn start_tasks(&self, count: usize) -> String {
        let leader = &self.machines[0];
        leader.create_service("web", &format!("--replicas {count}"));
        leader.wait_output(
            "docker service ps web | grep -c 'Running *Running'",
            &count.to_string(),
        );
        leader.sh(TASKS)
    }

    fn notifications(&self) -> String {
        std::fs::read_to_string(self.notifications.path()).unwrap()
    }

    /// Sends two requests a second to the machines in `targets` while `fault` runs. Returns the start
    /// time and the error of each that failed.
    fn failures_during(
        &self,
        targets: &[usize],
        fault: impl FnOnce() + Send,
    ) -> Vec<(Duration, String)> {
        let start = Instant::now();
        let turns = [WRITE, "docker service ls", INFO].into_iter().cycle();
        let turns = turns.flat_map(|script| targets.iter().map(move |index| (*index, script)));
        scope(|scope| {
            let fault = scope.spawn(fault);
            let mut requests = Vec::new();
            for (index, script) in turns.take_while(|_| !fault.is_finished()) {
                let (command, at) = (self.machines[index].command(script), start.elapsed());
                let describe =
                    move |error: String| (at, format!("host{}: {script}: {error}", index + 1));
                requests.push(scope.spawn(move || run(command).err().map(describe)));
                sleep(SECOND / 2);
            }
            requests
                .into_iter()
                .filter_map(|request| request.join().unwrap())
                .collect()
        })
    }

    /// Asserts that `fault` has no effect but delay, for the clients of the machines in `targets`.
    #[track_caller]
    fn assert_harmless(&self, targets: &[usize], fault: impl FnOnce() + Send) {
        let leader = &self.machines[0];
        let before = [TERM, TASKS].map(|script| leader.sh(script));
        assert_eq!(self.failures_during(targets, fault), []);
        leader.wait_output(NOT_READY, "");
        assert_eq!([TERM, TASKS].map(|script| leader.sh(script)), before);
        assert_eq!(self.notifications(), "");
    }
}

fn run(mut command: Command) -> Result<String, String> {
    stdout(command.output().unwrap())
}

/// Calls `action` on all `items` at once.
fn together<T: Sync>(items: &[T], action: impl Fn(&T) + Sync) {
    let action = &action;
    scope(|scope| {
        for item in items {
            scope.spawn(move || action(item));
        }
    });
}

#[test]
fn stalls_are_harmless_but_the_tasks_of_a_dead_host_move() {
    let Some(mut site) = Site::start(Setup::Pair) else {
        return;
    };
    site.start_tasks(3);
    let deploy = site.machines[1].command(
        r#"{ echo 'version: "3.8"'; echo services:
          for n in $(seq 10); do echo "  s$n: {image: '$IMAGE', deploy: {replicas: 0}}"; done
        } | docker stack deploy --resolve-image never -c - shop"#,
    );
    let (disk, follower) = (&site.disks[0], site.hosts()[2]);
    site.assert_harmless(&[0, 1], || {
        scope(|scope| {
            scope.spawn(|| disk.stall(4 * SECOND));
            assert_contains(&run(deploy).unwrap(), "shop_s10");
        });
        follower.drop_link(4 * SECOND);
        for _ in 0..2 {
            sleep(BREAK);
            follower.drop_link(LONGEST_STALL);
        }
    });

    site.machines[0].sh("docker service rm web");
    for machine in &site.machines {
        machine.wait_output("docker ps -q", "");
    }
    time_to_recover(&mut site.machines, Role::Leader, Death::Silent);
}

mod slow {
    use super::*;
    use crate::harness::{DAY_SECS, pair};

    #[test]
    #[ignore = "slow: make test-slow"]
    fn stalls_of_all_disks_links_and_machines_are_harmless() {
        let Some(site) = Site::start(Setup::Pair) else {
            return;
        };
        site.start_tasks(3);
        let (disks, hosts) = (&site.disks, site.hosts());
        site.assert_harmless(&[0, 1, 2], || {
            for disk in disks {
                disk.stall(LONGEST_STALL);
            }
            sleep(BREAK);
            together(disks, |disk| disk.stall(LONGEST_STALL));
        });
        site.assert_harmless(&[0, 1, 2], || {
            for time in [2 * SECOND, LONGEST_STALL, 5 * SECOND, LONGEST_STALL] {
                together(&hosts, |host| host.drop_link(time));
                sleep(BREAK);
            }
        });
        site.assert_harmless(&[1, 2], || hosts[0].pause(LONGEST_STALL));

        // TCP's doubled delays would miss this break. Older kernels cannot limit them.
        if std::fs::exists("/proc/sys/net/ipv4/tcp_rto_max_ms").unwrap() {
            site.assert_harmless(&[1], || {
                for _ in 0..2 {
                    sleep(BREAK / 2);
                    hosts[1].drop_link(LONGEST_STALL);
                }
            });
        }

        // An Engine repeats its request after 5 s, while the first one waits for the disk.
        let worker = Machine::start(&site.lan, Setup::Engine);
        let token = site.machines[0].sh("docker swarm join-token -q worker");
        scope(|scope| {
            scope.spawn(|| disks[0].stall(LONGEST_STALL));
            worker.sh(&format!(
                "sleep 1; docker swarm join --token {token} 192.0.2.1"
            ));
        });
        assert_eq!(site.machines[0].sh("docker node ls -q | wc -l"), "4");

        // This entry takes over 3 s to reach a follower.
        hosts.iter().for_each(|host| host.limit_link("1mbit"));
        let large =
            site.machines[0].command("head -c 400000 /dev/urandom | docker config create large -");
        site.assert_harmless(&[0, 1, 2], || drop(run(large).unwrap()));
    }

    #[test]
    #[ignore = "slow: make test-slow"]
    fn large_entry_crosses_a_thin_link_without_an_election() {
        let Some(site) = Site::start(Setup::Pair) else {
            return;
        };
        let leader = &site.machines[0];
        let term = leader.sh(TERM);

        // The entry takes 20 s, longer than the election timeout and the wait before a resignation.
        for follower in &site.hosts()[1..] {
            follower.limit_link("200kbit");
        }
        let _ = leader.try_sh("head -c 490000 /dev/urandom | docker config create large -");
        leader.wait_output("docker config ls --format {{.Name}}", "large");
        assert_eq!(leader.sh(TERM), term);
    }

    #[test]
    #[ignore = "slow: make test-slow"]
    fn longer_pause_of_the_leader_or_all_links_restarts_no_task() {
        let Some(site) = Site::start(Setup::Pair) else {
            return;
        };
        let (tasks, hosts) = (site.start_tasks(3), site.hosts());
        let assert_tasks_stay = || {
            site.machines[1].wait_output(&format!("{WRITE} >/dev/null; {NOT_READY}"), "");
            assert_eq!(site.machines[1].sh(TASKS), tasks);
        };
        hosts[0].pause(20 * SECOND);
        assert_tasks_stay();
        together(&hosts, |host| host.drop_link(18 * SECOND));
        assert_tasks_stay();
    }

    #[test]
    #[ignore = "slow: make test-slow"]
    fn broken_link_to_one_follower_is_reported_as_such() {
        let Some(site) = Site::start(Setup::Pair) else {
            return;
        };
        site.machines[2].sh("iptables -w -I INPUT -s 192.0.2.1 -j DROP");
        // The fault outlasts the wait for an election, and the next check of the pair.
        assert_eq!(site.failures_during(&[0, 1], || sleep(65 * SECOND)), []);
        for machine in &site.machines {
            let findings = machine.sh("swarmctl doctor || true");
            assert_contains(&findings, "cannot reach manager");
            assert!(!findings.contains("CRITICAL"), "{findings}");
        }
        let notifications = site.notifications();
        assert_contains(&notifications, "cannot reach manager");
        assert!(!notifications.contains("CRITICAL"), "{notifications}");
    }

    #[test]
    #[ignore = "slow: make test-slow"]
    fn worker_that_is_slow_to_find_the_survivor_keeps_its_tasks() {
        let Some(mut site) = Site::start(Setup::Pair) else {
            return;
        };
        let worker = Machine::start(&site.lan, Setup::Engine);
        worker.join(&site.machines[0], "worker");
        site.start_tasks(4);
        let on_worker = "docker service ps -q -f node=host4 -f desired-state=running web";
        let task = site.machines[0].sh(on_worker);
        assert_eq!(task.lines().count(), 1);
        worker.host.unplug();
        site.machines[1..].iter_mut().for_each(Machine::power_off);
        let survivor = &site.machines[0];
        let output = survivor.sh("swarmctl cluster recover");
        assert_contains(&output, "host host2\n");
        assert_contains(&output, "may need a minute to become Ready");
        survivor.wait_output("docker node inspect host2 -f {{.Status.State}}", "down");
        // An Engine tries the managers that it knows at random, and so can miss the survivor for
        // more than a minute. Here its next attempt succeeds, whichever address it picks.
        worker.sh("iptables -w -t nat -I OUTPUT -p tcp --dport 2377 -j DNAT --to 192.0.2.1");
        worker.host.plug_in();
        survivor.wait_output("docker node inspect host4 -f {{.Status.State}}", "ready");
        assert_contains(&survivor.sh(on_worker), &task);
    }

    #[test]
    #[ignore = "slow: make test-slow"]
    fn engine_with_an_invalid_certificate_is_renewed_and_keeps_its_id() {
        if !engine_available() {
            return;
        }
        let mut machine = Machine::start(&Lan::new(), Setup::Pair);
        machine.sh("docker swarm init");
        let engine = "docker -H $ENGINE info -f '{{.Swarm.NodeID}} {{.Swarm.LocalNodeState}}'";
        let before = machine.sh(engine);

        // The Engine's clock cannot be set, so give it a certificate from 100 days ahead. The
        // manager keeps its own.
        machine.swarmd().stop();
        machine.swarmd().set_clock(100 * DAY_SECS);
        let output = machine.sh(
            "cd $STATE/..; cp -a state/certificates saved
            SWARM_TEST_CLOCK_FILE=clock swarm-db renew-certs state; cp -a saved/* state/certificates",
        );
        assert_contains(&output, "systemctl restart docker");
        machine.engine.restart();
        pair::spawn(machine.swarmd());
        machine.wait_output(
            "swarmctl doctor | grep -c 'pairing_failed.*certificate'",
            "1",
        );
        let advice = "grep -o -m1 'systemctl stop[^`]*'";
        let remedy = machine.sh(&format!("swarmctl doctor | {advice}"));
        assert_eq!(machine.sh(&format!("docker info 2>&1 | {advice}")), remedy);

        for command in remedy.split(" && ") {
            match command {
                "systemctl stop swarmd" => assert!(machine.swarmd().stop().0.success()),
                "systemctl start swarmd" => pair::spawn(machine.swarmd()),
                "systemctl restart docker" => machine.engine.restart(),
                _ => drop(machine.sh(command)),
            }
        }
        machine.wait_output(engine, &before);
        machine.wait_output("swarmctl doctor | grep pairing_failed | wc -l", "0");
    }
}

mod bench {
    use super::*;
    use crate::harness::process::cpu_time;
    use crate::harness::scaled;

    const SETUPS: [(&str, Setup); 2] = [("swarmd", Setup::Pair), ("Engine", Setup::Engine)];

    #[test]
    #[ignore = "a benchmark: make bench-compare"]
    fn disk_of_the_leader_hangs() {
        for (name, setup) in SETUPS.repeat(scaled(3)) {
            let Some(site) = Site::start(setup) else {
                return;
            };
            let disk = &site.disks[0];
            let failures = site.failures_during(&[0, 1, 2], || disk.stall(45 * SECOND));
            let (count, last) = (failures.len(), failures.last());
            println!("{name}: {count} of 90 requests failed; the last one began at {last:.1?}");
        }
    }

    /// Returns the bytes that a host has sent and received, and the CPU time of its daemons.
    fn usage(machine: &Machine) -> (f64, Duration) {
        let bytes = machine.sh("awk '/eth0:/ { print $2 + $10 }' /proc/net/dev");
        let pids = machine.sh("pgrep --ns $$ --nslist net -x 'swarmd|dockerd|containerd'");
        let times = pids.lines().map(|pid| cpu_time(pid.parse().unwrap()));
        (bytes.parse().unwrap(), times.sum())
    }

    #[test]
    #[ignore = "a benchmark: make bench-compare"]
    fn idle_traffic_and_cpu() {
        const MINUTE: Duration = Duration::from_secs(60);
        for (name, setup) in SETUPS {
            let Some(site) = Site::start(setup) else {
                return;
            };
            let machines = &site.machines;
            for number in 0..30 {
                machines[0].create_service(&format!("s{number}"), "");
            }
            machines[0].wait_output("docker service ls | grep -c 1/1", "30");
            sleep(MINUTE / 4);
            let before = Vec::from_iter(machines.iter().map(usage));
            sleep(MINUTE);
            for (machine, (bytes_before, cpu_before)) in machines.iter().zip(before) {
                let (bytes, cpu) = usage(machine);
                let daily_mb = (bytes - bytes_before) * 24.0 * 60.0 / 1e6;
                let percent = (cpu - cpu_before).div_duration_f64(MINUTE) * 100.0;
                let host = &machine.host.name;
                println!("{name}, {host}: {daily_mb:.0} MB per day, {percent:.2}% of a core");
            }
        }
    }
}
