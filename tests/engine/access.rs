//! The stock Docker CLI on the `view` and `deploy` listeners of a pair, by socket and by TLS.

use crate::harness::lan::Lan;
use crate::harness::machine::{Machine, Setup};
use crate::harness::{assert_contains, engine_available, pair};

/// Creates a CA and certificates in the current directory, as Docker's guide to TLS does.
const CERTIFICATES: &str = r#"
    new='openssl req -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256'
    $new -x509 -subj /CN=ca -keyout ca-key.pem -out ca.pem
    issue() {
        printf "$3" >extensions
        $new -subj "/CN=$1" -keyout "$2key.pem" | openssl x509 -req -CA ca.pem -CAkey ca-key.pem \
            -CAcreateserial -extfile extensions -out "$2cert.pem"
    }
    issue manager server- 'subjectAltName=IP:127.0.0.1\nextendedKeyUsage=serverAuth'
    issue pipeline '' extendedKeyUsage=clientAuth"#;

/// Prints a stack in which every sensitive value contains `MARKER`.
const STACK: &str = r#"echo "MARKER $VERSION" >settings; cat <<EOF
version: "3.8"
services:
  web:
    image: $IMAGE
    command: [sh, -c, "cat /settings; exec sleep 1000 # MARKER"]
    environment: {PASSWORD: MARKER, VERSION: "$VERSION"}
    configs: [settings]
    secrets: [password]
    volumes: ["data:/data"]
    networks: [default, public]
    stop_grace_period: 0s
    deploy: {update_config: {monitor: 100ms}, rollback_config: {monitor: 100ms}}
configs: {settings: {file: settings}}
secrets: {password: {file: settings}}
volumes: {data: {}}
networks: {public: {external: true}}
EOF"#;

const ADMIN: &str = "";
const VIEW: &str = "export DOCKER_HOST=unix://$PWD/view.sock";
const DEPLOY: &str = "export DOCKER_HOST=unix://$PWD/deploy.sock";
const TLS: &str = "export DOCKER_HOST=tcp://127.0.0.1:2376 DOCKER_TLS_VERIFY=1 DOCKER_CERT_PATH=.";

/// Returns a script that runs as `client`, in the directory of the sockets and certificates.
fn script(client: &str, commands: &str) -> String {
    format!("cd \"$STATE/..\"\n{client}\n{commands}")
}

fn start(lan: &Lan) -> Machine {
    let mut machine = Machine::start(lan, Setup::Pair);
    machine.sh(&script(ADMIN, CERTIFICATES));
    let swarmd = machine.swarmd();
    let dir = swarmd.dir.path().display().to_string();
    let deploy = "role=deploy,stack=app,network=public";
    let files = format!("cacert={dir}/ca.pem,cert={dir}/server-cert.pem,key={dir}/server-key.pem");
    let settings = [
        format!("{dir}/view.sock,role=view"),
        format!("{dir}/deploy.sock,{deploy}"),
        format!("tcp://127.0.0.1:2376,{deploy},{files}"),
        format!("tcp://127.0.0.1:2380,{files}"),
    ];
    let flags = settings.map(|setting| format!("--listen-docker-api={setting}"));
    swarmd.stop();
    swarmd.flags.extend(flags);
    pair::spawn(swarmd);
    machine.sh("docker swarm init --advertise-addr eth0; docker network create -d overlay public");
    machine
}

/// Deploys a version of the stack, and waits until it has logged that version's config.
fn deploy(machine: &Machine, client: &str, version: u32) {
    let deploy = "docker stack deploy --prune --resolve-image never -c stack.yml app";
    let commands = format!("VERSION={version}; {{ {STACK}\n}} >stack.yml; {deploy}");
    machine.sh(&script(client, &commands));
    wait_version(machine, client, version);
}

fn wait_version(machine: &Machine, client: &str, version: u32) {
    // The list of tasks explains a failure.
    let logs = "docker service logs --raw $(docker stack ps -q -f desired-state=running app) |
        grep . || docker stack ps --no-trunc app";
    machine.wait_output(&script(client, logs), &format!("MARKER {version}"));
}

fn run_pipeline(machine: &Machine, client: &str) {
    deploy(machine, client, 1);
    deploy(machine, client, 2);
    machine.sh(&script(client, "docker service rollback -d app_web"));
    wait_version(machine, client, 1);
    let services = "docker stack services --format '{{.Name}} {{.Replicas}}' app";
    machine.wait_output(&script(client, services), "app_web 1/1");
    for write in [
        "docker run --rm $IMAGE true",
        "docker network create app_local",
        "docker network rm docker_gwbridge",
        "docker network rm public",
    ] {
        machine.assert_fails(&script(client, write), "role deploy may not");
    }
    machine.sh(&script(client, "docker stack rm app"));
    let left = "for kind in service secret config network; do docker $kind ls -qf name=app_; done";
    machine.wait_output(left, "");
}

#[test]
fn pipeline_deploys_by_socket_and_by_tls() {
    if !engine_available() {
        return;
    }
    let lan = Lan::new();
    let machine = start(&lan);
    run_pipeline(&machine, DEPLOY);
    run_pipeline(&machine, TLS);
}

#[test]
fn http2_reaches_the_engine_only_through_a_socket_with_the_role_admin() {
    const REFUSAL: &str = "HTTP/1.1 505";

    if !engine_available() {
        return;
    }
    let lan = Lan::new();
    let mut machine = start(&lan);

    // The Docker socket is the proxy's. The manager's own socket is behind it.
    let engines_answer = pair::answer_to_http2(&machine.engine.socket());
    assert_ne!(engines_answer, REFUSAL);
    for socket in [machine.socket(), pair::api_socket(machine.swarmd())] {
        assert_eq!(pair::answer_to_http2(&socket), engines_answer, "{socket:?}");
    }

    for name in ["view.sock", "deploy.sock"] {
        let socket = machine.swarmd().dir.path().join(name);
        assert_eq!(pair::answer_to_http2(&socket), REFUSAL, "{name}");
    }

    // The first port has the role `deploy`, and the second `admin`.
    for port in [2376, 2380] {
        let client = format!(
            r"printf 'PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n' |
                openssl s_client -quiet -connect 127.0.0.1:{port} -cert cert.pem -key key.pem"
        );
        assert_contains(&machine.sh(&script(ADMIN, &client)), REFUSAL);
    }
}

#[test]
fn view_shows_no_marker_and_tls_needs_a_current_certificate() {
    if !engine_available() {
        return;
    }
    let lan = Lan::new();
    let machine = start(&lan);
    deploy(&machine, TLS, 1);
    machine.sh("swarmctl history --stack app | grep 'pipeline@.* tcp://127.0.0.1:2376 .*app_web'");
    machine.sh("docker exec $(docker ps -q) echo MARKER
         docker volume create -o type=cifs -o device=//a/b -o o=password=MARKER share");
    let read_all = "docker info; docker events --since 1 --until $(($(date +%s) + 1))
        docker ps --no-trunc; docker inspect $(docker ps -q) $(docker stack ps -q app)
        for kind in service config secret node network volume image; do
            docker $kind inspect $(docker $kind ls -q)
        done
        docker config inspect --pretty app_settings; docker swarm join-token manager";
    let (all, shown) = (machine.sh(read_all), machine.sh(&script(VIEW, read_all)));
    // The last is the config's data in base64.
    for secret in ["MARKER", "SWMTKN", "TUFSS0VS"] {
        assert_contains(&all, secret);
        let leak = shown.lines().find(|line| line.contains(secret));
        assert_eq!(leak, None);
    }
    for fact in ["\"PASSWORD=\"", "container start", "\"IPAddress\": \"10."] {
        assert_contains(&shown, fact);
    }
    for read in ["docker service logs app_web", "docker logs $(docker ps -q)"] {
        machine.assert_fails(&script(VIEW, read), "role view may not use GET");
    }

    let note = "docker service create -d --no-resolve-image --name proxy --replicas 0 \
            --mount type=bind,src=/var/run/docker.sock,dst=/s,ro $IMAGE >/dev/null
        swarmctl doctor | grep -c '^NOTE docker_socket: .*: proxy$'";
    machine.wait_output(note, "1");

    // The role `admin` can upgrade its connection, and close one direction of it.
    let exec = "echo in | docker -H tcp://127.0.0.1:2380 exec -i $(docker ps -q) cat";
    assert_eq!(machine.sh(&script(TLS, exec)), "in");
    let ping = |flags: &str| {
        let curl = format!("curl -fsS -k {flags}://127.0.0.1:2376/_ping");
        machine.try_sh(&script(ADMIN, &curl)).is_ok()
    };
    let old = "--cert old-cert.pem --key old-key.pem https";
    machine.sh(&script(
        ADMIN,
        "cp cert.pem old-cert.pem; cp key.pem old-key.pem",
    ));
    assert!(ping(old) && !ping("https") && !ping("http"));
    machine.sh(&script(ADMIN, "echo '-----BEGIN' >server-key.pem"));
    assert!(ping(old), "invalid files must not replace valid ones");
    machine.sh(&script(ADMIN, CERTIFICATES));
    assert!(!ping(old));
    machine.sh(&script(TLS, "docker node ls"));
}
