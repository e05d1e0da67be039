//! The reach of a container on its node, and of a copy of an autolocked manager's disk.

mod slow {
    use crate::harness::engine_available;
    use crate::harness::lan::Lan;
    use crate::harness::machine::{Machine, Setup};

    /// Sends a VXLAN packet for the network `private` from the container `sender` to its own node.
    /// It holds a UDP broadcast, which a receiver counts.
    const INJECT: &str = r#"
        option='{{index .Options "com.docker.network.driver.overlay.vxlanid_list"}}'
        id=$(docker network inspect private -f "$option")
        id=$(printf '\\%03o' 0 $((id / 256)) $((id % 256)))
        packet="$STATE/../packet"
        printf "\10\0\0\0$id\0\377\377\377\377\377\377\2\0\0\0\0\1\10\0" >$packet
        printf '\105\0\0\40\0\0\0\0\100\21\172\315\0\0\0\1\377\377\377\377\0\11\0\11\0\14\0\0ping' >>$packet
        nsenter -n -t $(docker inspect -f {{.State.Pid}} $(docker ps -qf name=sender)) \
            bash -c "cat $packet >/dev/udp/$(docker info -f {{.Swarm.NodeAddr}})/4789""#;
    const RECEIVED: &str = "docker exec $(docker ps -qf name=receiver) cat /proc/net/snmp |
        awk 'NR == 2 {print $4}'";

    #[test]
    #[ignore = "slow: make test-slow"]
    fn firewall_rule_of_the_guide_keeps_containers_out_of_other_overlays() {
        if !engine_available() {
            return;
        }
        let lan = Lan::new();
        let machine = Machine::start(&lan, Setup::Pair);
        machine.sh(
            "docker swarm init; docker network create -d overlay --internal private
            docker network create -d overlay other",
        );
        machine.create_service("receiver", "--network private");
        machine.create_service("sender", "--network other");
        machine.wait_output("docker ps -q | wc -l", "2");
        let before: u64 = machine.sh(RECEIVED).parse().unwrap();
        let one_more = (before + 1).to_string();
        machine.sh(INJECT);
        machine.wait_output(RECEIVED, &one_more);

        let guide = include_str!("../../docs/requirements.md").lines();
        for rule in guide.filter(|line| line.starts_with("iptables ")) {
            machine.sh(rule);
        }
        machine.sh(INJECT);
        machine.wait_output(
            "iptables -t raw -nvL | awk '/4789/ {n += $1} END {print n}'",
            "1",
        );
        assert_eq!(machine.sh(RECEIVED), one_more);
    }

    #[test]
    #[ignore = "slow: make test-slow"]
    fn demotion_replaces_the_key_of_a_live_engine_and_refuses_that_of_an_absent_one() {
        if !engine_available() {
            return;
        }
        let lan = Lan::new();
        let [mut first, second, mut third] = [1, 2, 3].map(|_| Machine::start(&lan, Setup::Pair));
        first.sh("docker swarm init --autolock; echo hunter2 | docker secret create password -");
        second.join(&first, "manager");
        third.join(&first, "manager");
        let managers = "docker node ls --format {{.ManagerStatus}} | grep -c 'Leader\\|Reachable'";
        first.wait_output(managers, "3");
        third.power_off();
        first.wait_output(managers, "2");
        for (host, workers) in [("host3", "1"), ("host2", "2")] {
            first.sh(&format!("docker node demote {host}"));
            first.wait_output("docker node ls -qf role=worker | wc -l", workers);
        }
        first.create_service("agent", "--mode global --secret password");
        second.wait_output(
            "docker exec $(docker ps -q) cat /run/secrets/password",
            "hunter2",
        );

        // The thief's `swarmd` stays locked, but the Engine starts.
        third.boot_at(third.host.ip);
        first
            .swarmd()
            .wait_line("reason=\"this key was on the disk");
        assert_eq!(third.sh("docker ps -aq"), "");
    }
}
