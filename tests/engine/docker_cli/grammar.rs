//! The same command line must produce the same spec and output in `swarmctl` as in the docker CLI.
//! Each of the two programs talks to a manager of its own.

use serde_json::Value;

use crate::harness::engine_available;
use crate::harness::pair::{api_socket, shell, wait_output};
use crate::harness::swarmd::Swarmd;

/// Lines of `KIND VERB FLAGS`. `$ID` stands for the service or node that a line refers to.
const COMMANDS: &str = include_str!("../../data/service-commands.txt");

/// A CLI program and the manager that it drives.
struct Client {
    manager: Swarmd,
    program: &'static str,
    /// The ID and name of each network, secret and config.
    names: Vec<(String, &'static str)>,
}

impl Client {
    fn start(program: &'static str) -> Client {
        let mut manager = Swarmd::prepare(&[]);
        let listen = format!("--listen-docker-api={}", api_socket(&manager).display());
        manager.flags.push(listen);
        manager.start_and_wait_ready();
        wait_output(&manager, "docker node ls --format {{.Status}}", "Ready");

        let write = |name, text| std::fs::write(manager.dir.path().join(name), text).unwrap();
        write("env", "# comment\n\nFROM_FILE=a b\nUNSET\n");
        // The credentials are `user:pass` in base64.
        write(
            "config.json",
            r#"{"auths": {"registry.example": {"auth": "dXNlcjpwYXNz"}}}"#,
        );

        let mut client = Client {
            manager,
            program,
            names: Vec::new(),
        };
        for (command, names) in [
            ("network create -d overlay NAME", ["front", "back"]),
            ("secret create NAME - <env", ["one", "two"]),
            ("config create NAME env", ["one", "two"]),
        ] {
            for name in names {
                let id = client.run(&command.replace("NAME", name));
                client.names.push((id, name));
            }
        }
        client
    }

    fn run(&self, command: &str) -> String {
        self.run_with(self.program, command)
    }

    fn run_with(&self, program: &str, command: &str) -> String {
        let script = format!(
            "cd '{}'; export DOCKER_CONFIG=. SWARM_SOCKET='{}'; '{program}' {command}",
            self.manager.dir.path().display(),
            self.manager.socket().display(),
        );
        // Retry version conflicts with the manager's own status writes; the docker CLI never does.
        let mut results = (0..20).map(|_| shell(&api_socket(&self.manager), &script));
        let is_conflict = |error: &String| error.contains("out of sequence");
        results
            .find(|result| !result.as_ref().is_err_and(is_conflict))
            .expect(&script)
            .expect(&script)
    }

    /// Runs a line of [`COMMANDS`] and returns the resulting spec, with defaults filled in.
    fn apply(&self, line: &str, service: &str) -> Value {
        let (kind, rest) = line.split_once(' ').unwrap();
        let (verb, flags) = rest.split_once(' ').unwrap();
        let (object, extra_flags) = match (kind, verb) {
            ("node", _) => (self.manager.ctl(&["node", "ls", "-q"]), String::new()),
            (_, "create") => (
                service.into(),
                format!("-d --no-resolve-image --name {service}"),
            ),
            _ if flags.starts_with("--rollback ") => (service.into(), "-d".into()),
            _ => (service.into(), "-d --no-resolve-image".into()),
        };
        let object = object.trim();
        self.run(&format!(
            "{kind} {verb} {extra_flags} {}",
            flags.replace("$ID", object)
        ));
        let mut spec = self
            .manager
            .ctl(&[kind, "inspect", "-f", "{{json .Spec}}", object]);
        for (id, name) in &self.names {
            spec = spec.replace(id, name);
        }
        let mut spec = serde_json::from_str(&spec).unwrap();
        normalize(&mut spec);
        spec
    }

    /// Returns the username, password and server address in the service's registry credentials.
    fn stored_registry_auth(&self, service: &str) -> [Value; 3] {
        let template = "{{.spec.task.container.pullOptions.registryAuth}}";
        let encoded = self
            .manager
            .ctl(&["service", "inspect", "--raw", "-f", template, service]);
        let decoded = data_encoding::BASE64URL
            .decode(encoded.trim().as_bytes())
            .unwrap();
        let auth: Value = serde_json::from_slice(&decoded).unwrap();
        ["username", "password", "serveraddress"].map(|key| auth[key].clone())
    }
}

/// Sorts the lists whose order has no meaning, and drops empty objects. `Global` and `GlobalJob`
/// are kept, because their presence selects the service mode.
fn normalize(value: &mut Value) {
    let Value::Object(members) = value else {
        return;
    };
    members.retain(|key, member| {
        normalize(member);
        if let Value::Array(list) = member
            && !["Command", "Args", "Test", "Preferences"].contains(&key.as_str())
        {
            list.sort_by_key(Value::to_string);
        }
        key.starts_with("Global") || member.as_object().is_none_or(|object| !object.is_empty())
    });
}

/// `swarmctl` can replace the docker CLI: the same command line stores the same spec, and prints
/// the same columns. The two can also be mixed on one service without restarting its tasks.
#[test]
fn swarmctl_and_docker_produce_equal_specs_and_columns() {
    if !engine_available() {
        return;
    }

    // Each CLI gets a manager of its own, with the networks, secrets and configs that `COMMANDS`
    // uses.
    let [ours, docker] = [env!("CARGO_BIN_EXE_swarmctl"), "docker"].map(Client::start);

    // Each line of `COMMANDS` (tests/data/service-commands.txt) must store the same spec through
    // both CLIs. `apply` runs a line and returns that spec, without differences of IDs or list
    // order. The services are named after their line (s00 is the first), and an update applies to
    // the one that was created last.
    let (mut service, mut differences) = (String::new(), String::new());
    let lines = COMMANDS
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with('#'));
    for (number, line) in lines.enumerate() {
        if line.starts_with("service create") {
            service = format!("s{number:02}");
        }
        let (actual, expected) = (ours.apply(line, &service), docker.apply(line, &service));
        if actual != expected {
            differences += &format!("{line}\n  swarmctl: {actual}\n  docker:   {expected}\n");
        }

        // Docker's form of the spec omits the registry credentials, so compare them separately.
        if line.contains("--with-registry-auth") {
            assert_eq!(
                ours.stored_registry_auth(&service),
                docker.stored_registry_auth(&service)
            );
        }
    }
    assert!(differences.is_empty(), "{differences}");

    // An update by the other CLI must keep the task template and endpoint, or tasks would restart.
    for (client, other) in [(&ours, docker.program), (&docker, ours.program)] {
        let template = "{{.spec.task}} {{.spec.endpoint}}";
        let stored_spec = || {
            client
                .manager
                .ctl(&["service", "inspect", "--raw", "-f", template, "mixed"])
        };
        client.run("service create -d --no-resolve-image --name mixed --replicas 0 app");
        let before = stored_spec();
        client.run_with(other, "service update -d --label-add a=b mixed");
        assert_eq!(stored_spec(), before, "updated by {other}");
    }

    // Lists, filters and templates print the same words about the objects that `COMMANDS` has left.
    // `sed 1!d` keeps only the header line. Empty output fails, since it would prove nothing.
    for command in [
        "service ls | sed 1!d",
        "service ps s00 | sed 1!d",
        "node ls | sed 1!d",
        "node ps | sed 1!d",
        "secret ls | sed 1!d",
        "config ls | sed 1!d",
        r"service ls --format 'table {{.Name}}\t{{.Mode}}\t{{.Image}}'",
        "service ls -f label=a=1 -f label=b -f name=s0 -f name=x --format {{.Name}}",
        "node ls -f role=manager --format '{{.Self}} {{.Availability}} {{lower .ManagerStatus}}'",
        "node inspect self -f '{{range $k, $v := .Spec.Labels}}{{$k}}={{$v}} {{end}}'",
        r#"service inspect s00 -f '{{with .Spec.TaskTemplate.ContainerSpec}}{{.Args}}
            {{len .Env}} {{join .Command ","}} {{index .Args 1 | json}}{{end}}'"#,
    ] {
        let [actual, expected] = [&ours, &docker].map(|client| client.run(command));
        assert!(
            !actual.is_empty() && actual.split_whitespace().eq(expected.split_whitespace()),
            "{command}:\n{actual}\n{expected}"
        );
    }
}
