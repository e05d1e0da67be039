//! Undoing `docker stack rm` on three pairs, and their notifications.

use crate::harness::lan::Lan;
use crate::harness::machine::{Machine, Setup};
use crate::harness::{assert_contains, engine_available};

const DEPLOY: &str = r#"
cd "$STATE/.."
echo needle-value > key; echo setting > conf
cat > stack.yml <<END
version: "3.8"
services:
  web:
    image: $IMAGE
    command: sleep 100000
    stop_grace_period: 0s
    environment: [A=1]
    secrets: [key]
    configs: [conf]
    deploy: {placement: {constraints: [node.hostname==host2]}}
secrets: {key: {file: key}}
configs: {conf: {file: conf}}
END
docker stack deploy --resolve-image never -c stack.yml shop"#;

/// Prints the specs of the stack, without the IDs that a restore changes.
const SPECS: &str = "(docker service inspect shop_web -f '{{json .Spec}}'
    docker secret inspect shop_key -f '{{json .Spec}}'
    docker config inspect shop_conf -f '{{json .Spec}}'
    docker network inspect shop_default -f '{{.Driver}} {{json .Labels}}'
    ) | sed -E 's/\"[0-9a-z]{25}\"/ID/g'";
const SECRET: &str = "docker exec $(docker ps -q) cat /run/secrets/key";

/// The history of changes is replicated, so it survives the loss of the leader. It names the user
/// who removed a stack, and can restore that stack. A later rollback is notified exactly once, even
/// if the quorum is then lost.
#[test]
fn removed_stack_names_its_user_and_comes_back_after_a_failover() {
    if !engine_available() {
        return;
    }

    // Three managers, on host1 to host3, send their notifications to one file.
    let lan = Lan::new();
    let inbox = tempfile::NamedTempFile::new().unwrap();
    let inbox = inbox.path().display().to_string();
    let [mut leader, second, mut third] = [(); 3].map(|()| {
        let mut machine = Machine::prepare(&lan, Setup::Pair);
        let receiver = format!("--notify-command=cat >> {inbox}");
        machine.swarmd().flags.push(receiver);
        machine.start_pair();
        machine
    });
    leader.sh("docker swarm init");
    second.join(&leader, "manager");
    third.join(&leader, "manager");
    leader.wait_output("swarmctl cluster status | grep -c '3 of 3 reachable'", "1");

    // Deploy the stack `shop`: the service `web` with one task on host2, the config `conf`, the
    // secret `key` with the value "needle-value", and a default network. `SECRET` reads the secret
    // in the container, and `SPECS` prints the specs of all four objects.
    second.sh(DEPLOY);
    second.wait_output(SECRET, "needle-value");
    let specs = second.sh(SPECS);

    // Remove the stack through host3's Docker socket, which the `chmod`s open to the Unix user
    // `nobody`. The request has a forged `Swarm-User` header, in which the proxy in front of
    // `swarmd` names the real user. Then lose the leader, and wait until host2 lists the stack's
    // network as gone.
    let socket = third.socket().display().to_string();
    third.sh(&format!(
        r#"cd "$STATE/.."; chmod 755 .; chmod 666 {socket}
        mkdir -m 755 cli; echo '{{"HttpHeaders": {{"Swarm-User": "forged"}}}}' > cli/config.json
        setpriv --reuid nobody --regid nogroup --clear-groups docker --config cli stack rm shop"#
    ));
    leader.power_off();
    second.wait_output(
        "docker network ls -q -f name=shop_default -f scope=swarm",
        "",
    );

    // The history names the real user and host for each object. `awk` prints the user, the listener
    // (`docker` for the Docker socket) and the object of each removal. The stack's container stops.
    let removals =
        "swarmctl history --stack shop | awk '$5 == \"remove\" {print $3, $4, $6}' | sort";
    let objects = [
        "config/shop_conf",
        "network/shop_default",
        "secret/shop_key",
        "service/shop_web",
    ];
    let expected = objects.map(|object| format!("nobody@host3 docker {object}"));
    second.wait_output(removals, &expected.join("\n"));
    second.wait_output("docker ps -q", "");

    // A restore brings back the same specs, and the secret's value.
    let plan = third.sh("swarmctl history restore --stack shop");
    assert_contains(&plan, "create  secret   shop_key");
    second.wait_output(SECRET, "needle-value");
    assert_eq!(second.sh(SPECS), specs);

    // An update to a missing entrypoint is rolled back, which sends one notification.
    second.sh(
        "docker service update -d --update-failure-action rollback --entrypoint /missing shop_web",
    );
    let rollbacks = format!("grep -c 'ROLLBACK: the update of service shop_web' {inbox}");
    second.wait_output(&rollbacks, "1");

    // Turn off host3 too. host2 is left without a quorum, and notifies that it is cut off. By then
    // it has not repeated the notification about the rollback.
    third.power_off();
    let sender = format!("grep 'CRITICAL manager_cut_off' {inbox} | tail -1 | jq -r .manager");
    second.wait_output(&sender, "host2");
    assert_eq!(second.sh(&rollbacks), "1");
}
