//! `swarmd dev` with the machine's own Engine.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt as _;

use crate::harness::lan::Lan;
use crate::harness::machine::{Machine, Setup};
use crate::harness::process::Process;
use crate::harness::{
    TIMEOUT, assert_contains, cleanup, newest_engine_available, repository_path, swarmd, wait_for,
};

#[test]
fn printed_commands_run_a_stack_in_containers() {
    if !newest_engine_available() {
        return;
    }
    let machine = Machine::start(&Lan::new(), Setup::Engine);
    machine.sh("docker tag $IMAGE busybox");

    // The space in this path must be quoted in the commands.
    let dir = cleanup::directory();
    let state_dir = dir.path().join("my state");
    let output = dir.path().join("output");
    let mut command = machine.host.command(swarmd::program());
    command.args(["dev", "--state-dir"]).arg(&state_dir);
    let _manager = Process::spawn(command.stdout(File::create(&output).unwrap()));
    let welcome = wait_for("swarmd prints its commands", TIMEOUT, || {
        let text = fs::read_to_string(&output).unwrap();
        if text.contains("Ctrl-C") {
            Ok(text)
        } else {
            Err(text)
        }
    });
    assert!(state_dir.join("docker.sock").exists());
    assert_eq!(state_dir.metadata().unwrap().mode() & 0o777, 0o700);

    let commands: Vec<&str> = welcome
        .lines()
        .filter_map(|line| line.strip_prefix("  "))
        .collect();
    let [join, plan, deploy, list, leave, run_process] = commands[..] else {
        panic!("unexpected commands in: {welcome}");
    };

    // After `make demo`, our programs are not on PATH.
    let example = repository_path("examples/shop");
    let as_user = |command: &str| {
        format!("cd '{example}'; PATH=$(dirname $(command -v docker)):/usr/bin; {command}")
    };
    machine.sh(&as_user(join));
    assert_contains(&machine.sh(&as_user(plan)), "3 to create");
    machine.sh(&as_user(deploy));
    machine.wait_output(
        "docker exec $(docker ps -q -f name=^app_db) wget -qO- tasks.web | grep -c Welcome",
        "1",
    );
    assert_contains(&machine.sh(&as_user(list)), "app_web.1");

    machine.sh(&as_user(leave));
    machine.wait_output("docker info -f {{.Swarm.LocalNodeState}}", "inactive");
    machine.wait_output("docker ps -q", "");

    // This command succeeds only once its task runs.
    machine.sh(&as_user(run_process));
}
