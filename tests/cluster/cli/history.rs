//! `swarmctl history` and `swarm-db history`, with backups.

use std::process::Command;

use crate::harness::swarmd::Swarmd;
use crate::harness::{TIMEOUT, assert_contains, output_text, stdout, wait_for};

const VALUE: &str = "needle-value";
const VALUE_BASE64: &str = "bmVlZGxlLXZhbHVl";

/// Returns a function that runs a script in the node's directory and returns all of its output.
fn shell(node: &Swarmd) -> impl Fn(&str) -> Result<String, String> + use<> {
    let (dir, socket) = (node.dir.path().to_owned(), node.socket());
    let (ctl, db) = (
        env!("CARGO_BIN_EXE_swarmctl"),
        env!("CARGO_BIN_EXE_swarm-db"),
    );
    move |script| {
        let prelude = format!("ctl() {{ {ctl} \"$@\"; }}; db() {{ {db} \"$@\"; }}; exec 2>&1");
        let mut command = Command::new("sh");
        command.args(["-ec", &format!("{prelude}; {script}")]);
        let output = command
            .current_dir(&dir)
            .env("SWARM_SOCKET", &socket)
            .output()
            .unwrap();
        let text = output_text(&output);
        stdout(output).map_err(|_| text)
    }
}

/// `swarmctl history restore` undoes updates from the cluster's own history, and a removal from a
/// backup. The history keeps a removed secret's value until `history purge` deletes it. Only
/// `--show-secrets` prints that value: no other output of `swarmctl` or `swarm-db` has it, nor does
/// the log.
#[test]
fn stack_is_restored_from_a_time_and_from_a_backup_without_showing_its_secret() {
    let mut node = Swarmd::start(&["--executor=sim"]);
    // In these scripts, `ctl` is `swarmctl` and `db` is `swarm-db`. A script runs in the node's
    // directory, stops at its first failure, and returns its stdout and stderr.
    let try_sh = shell(&node);
    let sh = |script: &str| try_sh(script).expect(script);

    // Create the stack `shop`, with the secret `key` and the service `web`. Note the time in the
    // file `between`, and then change a variable and the scale.
    sh(&format!(
        "stack=com.docker.stack.namespace=shop; echo 'a long passphrase' > passphrase
        printf {VALUE} | ctl secret create --label $stack key -
        ctl service create -d --name web --label $stack --secret key -e A=first web:1
        date -u +%FT%T.%NZ > between
        ctl service update -d --env-add A=second web
        ctl service scale -d web=3"
    ));

    // The diff has a removed and an added line for each of the two changes, below its two header
    // lines. The variable is an item of a YAML list, hence the `-` after the `+`.
    let diff = sh("ctl history diff web --from $(cat between)");
    let changed = diff
        .lines()
        .skip(2)
        .filter(|line| line.starts_with(['+', '-']));
    let changed = Vec::from_iter(changed.map(|line| line.replace(' ', "")));
    assert_eq!(changed.len(), 4, "{diff}");
    assert!(changed.contains(&"+-A=second".to_owned()), "{diff}");

    // A restore to the noted time brings back the first value of the variable.
    sh("ctl history restore --stack shop --at $(cat between)");
    let spec = sh("ctl service inspect web --format '{{.Spec.TaskTemplate.ContainerSpec.Env}}'");
    assert_contains(&spec, "A=first");

    // The history lists the restore as one more update. It also says who created the service: this
    // test's user, through the control socket.
    let changes = node.ctl_json(&["history", "service/web"]);
    let rows = changes.as_array().unwrap();
    let verbs = Vec::from_iter(rows.iter().map(|row| row["verb"].clone()));
    assert_eq!(verbs, ["create", "update", "scale", "update"]);
    let creator = &rows[0]["actor"];
    assert_eq!(creator["user"], sh("id -un"));
    assert_eq!(creator["listener"], "control");

    // Remove the stack between two backups: `sealed`, which is encrypted, and `removed`. A second
    // removal is refused, which the check of the log at the end relies on.
    sh(
        "ctl backup create --dir $PWD/sealed --passphrase-file passphrase
        ctl service rm web; ctl secret rm key
        ctl backup create --dir $PWD/removed",
    );
    assert!(try_sh("ctl service rm web; ctl secret rm key").is_err());

    // Only `--show-secrets` reveals the value that the history has kept. The history's records are
    // resources of the kind `swarmmanager.history`, so that text proves that the loop printed them.
    let shown = sh(
        "ctl history; ctl history --format json; ctl history diff key
        ctl history restore --stack shop --dry-run
        db history removed/backup-*; db history removed/backup-* key --diff
        for id in $(db ls removed/backup-* resource | awk '/^history/ {print $1}'); do
            db get removed/backup-* resource $id
        done",
    );
    assert_contains(&shown, "swarmmanager.history");
    assert!(
        !shown.contains(VALUE) && !shown.contains(VALUE_BASE64),
        "{shown}"
    );
    assert_contains(
        &sh("db history removed/backup-* key --diff --show-secrets"),
        VALUE_BASE64,
    );

    // `swarm-db` decodes the history's records, such as that of the removed secret's data
    // (`data/secret/key@INDEX`), but hides the values of secrets and variables.
    let records = sh("db inspect --limit 0 removed/backup-*
        for name in $(db ls removed/backup-* history | awk 'NR > 1 {print $1}'); do
            db get removed/backup-* history $name
        done");
    for decoded in [
        "data/secret/key@",
        "12 bytes retained", // The length of `VALUE`.
        "replicas 1 to 3",
        "\"A=<hidden>\"",
        "\"data\": \"<hidden>\"",
    ] {
        assert_contains(&records, decoded);
    }
    for secret in [VALUE, VALUE_BASE64, "A=first"] {
        assert!(!records.contains(secret), "{records}");
    }

    // A purge deletes the secret's data, which has an ID under `history/d/`. The history can then
    // no longer restore the stack, because `web` needs that secret.
    sh("ctl history purge key; ctl backup create --dir $PWD/purged");
    assert!(!sh("db ls purged/backup-* resource").contains("history/d/"));
    let purged = sh("db diff removed/backup-* purged/backup-* | tr -s ' '");
    assert_contains(&purged, "removed history - data/secret/key@");
    let refusal = try_sh("ctl history restore --stack shop").unwrap_err();
    assert_contains(&refusal, "In the way: service web: secret key not found");

    // If a passphrase is given, an unencrypted backup is refused.
    let unencrypted = "--from removed/backup-* --passphrase-file passphrase";
    let refusal = try_sh(&format!("ctl history restore --stack shop {unencrypted}")).unwrap_err();
    assert_contains(&refusal, "is not an encrypted backup");

    // The encrypted backup predates the removal and the purge, so it still restores the stack.
    // Creating another secret `key` fails, which shows that the secret is back.
    sh("ctl history restore --stack shop --from sealed/backup-* --passphrase-file passphrase");
    assert_contains(&sh("ctl service inspect web"), "A=first");
    assert!(try_sh("printf x | ctl secret create key -").is_err());

    // `swarm-db` finds the secret's value, and the record of the restore, in the stopped manager.
    node.stop();
    let state = node.state_dir().display().to_string();
    assert_contains(
        &sh(&format!("db get {state} secret key --show-secrets")),
        VALUE_BASE64,
    );
    assert_contains(
        &sh(&format!("db history {state} --stack shop")),
        "by restore",
    );

    // The log has the refused requests, but never the value.
    let log = node.read_log().join("\n");
    assert_contains(&log, "request refused");
    assert!(!log.contains(VALUE) && !log.contains(VALUE_BASE64));
}

#[test]
fn automatic_rollback_is_recorded_without_an_actor() {
    let node = Swarmd::start(&["--executor=sim"]);
    let try_sh = shell(&node);
    try_sh(
        "ctl service create --name web --update-failure-action rollback --update-monitor 1s web:1
        ctl service update -d --image web:2 --container-label-add sim.fail.start=1 web",
    )
    .unwrap();
    let rollback = wait_for("the rollback is recorded", TIMEOUT, || {
        try_sh("ctl history web | grep rollback")
    });
    let cells = Vec::from_iter(rollback.split_whitespace().skip(2));
    assert_eq!(
        cells.join(" "),
        "- - rollback service/web image web:1, container labels"
    );
}

#[test]
fn limits_are_set_and_tokens_are_recorded_without_their_text() {
    let node = Swarmd::start(&[]);
    let try_sh = shell(&node);
    let sh = |script: &str| try_sh(script).expect(script);
    sh(
        "ctl cluster update --history-specs 7 --history-size 2m --history-retention 3h \
        --history-secret-retention 0s",
    );
    let cluster = node.ctl_json(&["cluster", "inspect"]);
    let labels = &cluster["spec"]["annotations"]["labels"];
    let values = ["specs", "bytes", "retention", "secret-retention"]
        .map(|name| labels[format!("swarmmanager.history-{name}")].clone());
    assert_eq!(values, ["7", "2097152", "3h", "0s"]);

    let purge = sh("printf x | ctl secret create key -; ctl history purge key");
    assert_contains(&purge, "Warning: the object still exists");
    let refusal = try_sh("ctl secret rm key; ctl history restore key").unwrap_err();
    assert_contains(&refusal, "secret key: its value is not kept");

    let token = node.ctl(&["token", "create"]);
    node.ctl(&["token", "revoke", token.trim()]);
    let changes = sh("ctl history | awk '$6 ~ /^token/ {printf \"%s %s;\", $5, $7}'");
    assert_eq!(changes, "create ;update revoked;");
    let secret = token.trim().rsplit('-').next().unwrap();
    assert!(!sh("ctl history --format json").contains(secret));
}
