//! Failures of a manager or its host, with the default timing. The tasks of a dead host move
//! soon, and those of healthy nodes stay.

use std::time::{Duration, SystemTime};

use crate::harness::lan::Lan;
use crate::harness::machine::{Machine, Setup};
use crate::harness::{TIMEOUT, engine_available, pair, scaled, wait_for};

const MANAGERS: usize = 3;
/// The number of faults per test in `make soak`, in which each role meets each of two faults.
const ROUNDS: usize = 6;
const REPLICAS: &str = "docker service ls -f name=agent --format {{.Replicas}}";
pub(crate) const NOT_READY: &str =
    "docker node ls --format '{{.Hostname}} {{.Status}} {{.ManagerStatus}}' |
    awk '$2 != \"Ready\" || $3 == \"Unreachable\"'";

/// The duration of a fault. It outlasts an election, and the ordinary deadline of a node.
const FAULT_TIME: Duration = Duration::from_secs(21);

/// Starts three managers and `workers` plain Engines. The machine at index 0 is `host1`.
fn start_swarm(setup: Setup, workers: usize, init_flags: &str) -> Vec<Machine> {
    let lan = Lan::new();
    let mut machines = vec![Machine::start(&lan, setup)];
    machines[0].sh(&format!(
        "docker swarm init --advertise-addr 192.0.2.1 {init_flags}"
    ));
    let managers = std::iter::repeat_n((setup, "manager"), MANAGERS - 1);
    for (setup, role) in managers.chain(std::iter::repeat_n((Setup::Engine, "worker"), workers)) {
        let machine = Machine::start(&lan, setup);
        machine.join(&machines[0], role);
        machines.push(machine);
    }
    machines[0].wait_output(NOT_READY, "");
    machines
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum Role {
    Leader,
    Follower,
}

/// Returns the index of a manager with this role.
fn find(machines: &[Machine], role: Role) -> usize {
    let script =
        "docker node ls --format '{{.ManagerStatus}} {{.Hostname}}' | sed -n 's/Leader host//p'";
    let number = wait_for("there is a leader", TIMEOUT, || {
        let number = machines[0].try_sh(script)?;
        number.parse::<usize>().map_err(|_| number)
    });
    match role {
        Role::Leader => number - 1,
        Role::Follower => number % MANAGERS,
    }
}

/// The way in which a host dies.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Death {
    /// A power cut, which closes no connection.
    Silent,
    /// All processes are killed, and the kernel still answers.
    Refusing,
}

/// Lets a manager's host die. Returns the times until the next write, and until all its tasks run on
/// the other hosts.
pub(crate) fn time_to_recover(machines: &mut [Machine], role: Role, death: Death) -> [Duration; 2] {
    let create = "docker service create -d --no-resolve-image --name agent --replicas 6";
    machines[0].sh(&format!("{create} $IMAGE sleep 100000"));
    machines[0].wait_output(REPLICAS, "6/6");
    let index = find(machines, role);
    machines.swap(0, index);
    let (victim, machines) = machines.split_first_mut().unwrap();
    assert_eq!(victim.engine.running_containers().len(), 2);

    let failed_at = SystemTime::now();
    let _kernel = match death {
        Death::Silent => {
            victim.power_off();
            None
        }
        Death::Refusing => Some(victim.host.kill_processes()),
    };
    // An attempt that was forwarded to the dead leader must not delay the next one for long.
    machines[0].sh("until date | timeout 1 docker config create $(date +%N) -; do sleep 0.1; done");
    let written = failed_at.elapsed().unwrap();
    wait_for("the tasks run elsewhere", 2 * TIMEOUT, || {
        let counts = machines
            .iter()
            .map(|machine| machine.engine.running_containers().len());
        let count: usize = counts.sum();
        (count == 6).then_some(()).ok_or(count.to_string())
    });
    // The containers' own times do not depend on the interval of polling.
    let script = "docker inspect -f {{.State.StartedAt}} $(docker ps -q) | sort | tail -1";
    let times = machines
        .iter()
        .map(|machine| humantime::parse_rfc3339(&machine.sh(script)).unwrap());
    [
        written,
        times.max().unwrap().duration_since(failed_at).unwrap(),
    ]
}

/// A fault of one manager. Except with `Partitioned`, the Engine of its host stays healthy.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Fault {
    Frozen,
    Killed,
    /// The other hosts cannot reach the manager's port, so its host seems silent.
    Filtered,
    /// The host is cut off from all others.
    Partitioned,
}

const FILTER: &str = "INPUT -i eth0 -p tcp --dport 2377 -j DROP";

impl Fault {
    fn inject(self, machine: &mut Machine) {
        match self {
            Fault::Frozen => machine.swarmd().freeze(),
            Fault::Killed => machine.swarmd().kill(),
            Fault::Filtered | Fault::Partitioned => self.edit_firewall(machine, "-I"),
        }
    }

    fn heal(self, machine: &mut Machine) {
        match self {
            Fault::Frozen => machine.swarmd().thaw(),
            Fault::Killed => pair::spawn(machine.swarmd()),
            Fault::Filtered | Fault::Partitioned => self.edit_firewall(machine, "-D"),
        }
    }

    fn edit_firewall(self, machine: &Machine, action: &str) {
        let rules: &[&str] = match self {
            Fault::Filtered => &[FILTER],
            _ => &["INPUT -i eth0 -j DROP", "OUTPUT -o eth0 -j DROP"],
        };
        for rule in rules {
            machine.sh(&format!("iptables -w {action} {rule}"));
        }
    }
}

/// Waits until a script succeeds, which it may not during an election. Returns its output.
fn query(machine: &Machine, script: &str) -> String {
    wait_for(script, TIMEOUT, || machine.try_sh(script))
}

/// Injects `faults` in turn, in two of three rounds into the leader. Asserts that no healthy node is
/// marked down, which would end its task of a global service.
fn check_healthy_nodes(faults: &[Fault], init_flags: &str) {
    if !engine_available() {
        return;
    }
    let mut machines = start_swarm(Setup::Pair, 1, init_flags);
    let is_locked = !init_flags.is_empty();
    let unlock_key = is_locked.then(|| machines[0].sh("docker swarm unlock-key -q"));
    machines[0].create_service("agent", "--mode global");
    let tasks = "docker service ps -f desired-state=running --format '{{.Node}} {{.ID}}' agent";
    let roles = [Role::Leader, Role::Follower, Role::Leader]
        .into_iter()
        .cycle();
    for (round, (&fault, role)) in (1..=scaled(ROUNDS)).zip(faults.iter().cycle().zip(roles)) {
        machines[0].wait_output(REPLICAS, "4/4");
        let before = query(&machines[0], tasks);
        let victim = find(&machines, role);
        let (name, witness) = (machines[victim].host.name.clone(), (victim + 1) % MANAGERS);

        fault.inject(&mut machines[victim]);
        std::thread::sleep(FAULT_TIME);
        // No deadline is pending once every Engine that can has registered again.
        let is_cut_off = fault == Fault::Partitioned || is_locked;
        let ready = "docker node ls --format '{{.Hostname}} {{.Status}}' | grep -c Ready";
        machines[witness].wait_output(ready, if is_cut_off { "3" } else { "4" });
        if fault == Fault::Partitioned {
            let state = format!("docker node inspect {name} -f {{{{.Status.State}}}}");
            machines[witness].wait_output(&state, "down");
        }
        fault.heal(&mut machines[victim]);
        if let Some(key) = unlock_key.as_ref().filter(|_| fault == Fault::Killed) {
            query(
                &machines[victim],
                &format!("echo {key} | docker swarm unlock"),
            );
        }
        machines[witness].wait_output(&format!("docker node ls >/dev/null; {NOT_READY}"), "");

        let after = query(&machines[witness], tasks);
        for task in before.lines() {
            let is_healthy = fault != Fault::Partitioned || !task.starts_with(&name);
            let context = format!("round {round}, {fault:?} {role:?} {name}");
            assert_eq!(
                after.contains(task),
                is_healthy,
                "{context}: {task} in\n{after}"
            );
        }
        println!("round {round}: {fault:?} {role:?} {name}");
    }
}

mod bench {
    use super::*;

    fn measure(setup: Setup, roles: &[Role], death: Death) {
        if !engine_available() {
            return;
        }
        for role in roles.repeat(scaled(3)) {
            let [written, running] = time_to_recover(&mut start_swarm(setup, 0, ""), role, death);
            println!("{role:?} {death:?}: a write after {written:.1?}, tasks after {running:.1?}");
        }
    }

    #[test]
    #[ignore = "a benchmark: make bench-compare"]
    fn silent_host_with_swarmd() {
        measure(Setup::Pair, &[Role::Leader, Role::Follower], Death::Silent);
    }

    #[test]
    #[ignore = "a benchmark: make bench-compare"]
    fn silent_host_with_engine_managers() {
        measure(
            Setup::Engine,
            &[Role::Leader, Role::Follower],
            Death::Silent,
        );
    }

    #[test]
    #[ignore = "a benchmark: make bench-compare"]
    fn refusing_host_with_swarmd() {
        measure(Setup::Pair, &[Role::Leader], Death::Refusing);
    }

    #[test]
    #[ignore = "a benchmark: make bench-compare"]
    fn refusing_host_with_engine_managers() {
        measure(Setup::Engine, &[Role::Leader], Death::Refusing);
    }
}

mod counted {
    use super::*;

    #[test]
    fn healthy_nodes_outlast_a_frozen_manager() {
        check_healthy_nodes(&[Fault::Frozen], "");
    }
}

mod slow {
    use super::*;

    mod counted {
        use super::*;

        #[test]
        #[ignore = "slow: make soak"]
        fn healthy_nodes_outlast_a_killed_manager() {
            check_healthy_nodes(&[Fault::Killed], "");
        }

        #[test]
        #[ignore = "slow: make soak"]
        fn healthy_nodes_outlast_a_partitioned_host() {
            check_healthy_nodes(&[Fault::Partitioned], "");
        }

        #[test]
        #[ignore = "slow: make soak"]
        fn healthy_nodes_outlast_a_filtered_manager() {
            check_healthy_nodes(&[Fault::Filtered], "");
        }

        #[test]
        #[ignore = "slow: make soak"]
        fn healthy_nodes_outlast_a_failed_manager_with_autolock() {
            check_healthy_nodes(&[Fault::Killed, Fault::Frozen], "--autolock");
        }
    }
}
