//! Faults during a move. After each, the service runs on whole data, or is stopped with a remedy.

use std::process::{Child, Stdio};

use super::{Site, available, commands_in};
use crate::harness::{TIMEOUT, assert_contains, stdout, wait_for};

const DIRECTORY: &str = "--mount type=bind,src=/srv/files,dst=/files";

/// Changes the first `CANARY` that passes.
const DAMAGE: &str =
    r#"perl -e '$| = 1; while (sysread STDIN, $_, 1 << 20) { $hit ||= s/CANARY/CANARX/; print }'"#;

/// A move that waits at a failpoint.
struct Held<'a> {
    site: &'a Site,
    command: Child,
}

impl Site {
    fn hold(&self, point: &str, target: &str) -> Held<'_> {
        let file = self.shared("hold");
        let reached = file.with_added_extension("reached");
        std::fs::write(&file, "").unwrap();
        let _ = std::fs::remove_file(&reached);

        let mut command = self.manager().command(&format!(
            "echo $$ >{}; SWARM_TEST_HOLD_AT=move::{point}:{} exec swarmctl service move -y app {target}",
            self.shared("pid").display(),
            file.display()
        ));
        let command = command
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        wait_for(point, TIMEOUT, || {
            std::fs::metadata(&reached).map_err(|it| it.to_string())
        });
        Held {
            site: self,
            command,
        }
    }

    /// Runs a move that is killed at a failpoint, such as `piece:50` for the fiftieth piece of data.
    fn kill_at(&self, point: &str, target: &str) {
        let script = format!(
            "SWARM_TEST_KILL_AT=move::{point} swarmctl service move -y app {target} || echo $?"
        );
        assert_eq!(self.sh(&script), "137", "{point}");
    }

    /// Runs the commands of an error: those for the target's files there, and ours on the manager.
    fn follow(&self, error: &str, target: &str) {
        assert!(!commands_in(error).is_empty(), "{error}");
        for command in commands_in(error) {
            if command.starts_with("swarmctl") {
                self.sh(&format!("echo y | {command}"));
            } else {
                self.on(target).sh(command);
            }
        }
    }
}

impl Held<'_> {
    fn release(self) -> Result<String, String> {
        std::fs::remove_file(self.site.shared("hold")).unwrap();
        stdout(self.command.wait_with_output().unwrap())
    }
}

#[test]
fn killed_command_goes_on_or_is_cancelled() {
    if !available() {
        return;
    }
    let site = Site::start(1);
    site.on("host1").sh("mkdir /srv/files");
    site.start_app(DIRECTORY);

    // Each run takes over from the one before, and gets a step further.
    for point in [
        "begun:1",
        "stopped:1",
        "piece:50",
        "piece:200",
        "copied:1",
        "compared:1",
    ] {
        site.kill_at(point, "host2");
        site.wait_until_on("app", "");
    }
    let explanation = site.sh("swarmctl service explain app");
    assert_contains(
        &explanation,
        "waits until the data of app.1 has moved from node host1 to node host2",
    );
    site.manager().assert_fails(
        "swarmctl cluster check-downgrade",
        "partial copy of app.1 on node host2",
    );

    // A cancellation starts the service at once, although the directory is left to the operator.
    let error = site
        .manager()
        .try_sh("swarmctl service move -y app host1")
        .unwrap_err();
    site.assert_app_is_whole_on("host1");
    assert_eq!(site.on("host2").sh("docker volume ls -q"), "");
    site.follow(&error, "host2");
    site.assert_nothing_is_left();

    site.kill_at("piece:50", "host2");
    site.kill_at("committed:1", "host2");
    assert_contains(
        &site.sh("swarmctl service move -y app host2"),
        "on host2 already",
    );
    site.assert_app_is_whole_on("host2");
    site.assert_nothing_is_left();
}

#[test]
fn failed_copy_starts_the_service_where_it_was() {
    if !available() {
        return;
    }
    let site = Site::start(1);
    site.on("host1").sh("mkdir /srv/files");
    site.start_app(DIRECTORY);
    let assert_undone = |error: String, cause: &str| {
        assert_contains(&error, cause);
        assert_contains(&error, "it starts again on node host1");
        site.assert_app_is_whole_on("host1");
        site.follow(&error, "host2");
        site.on("host2").sh("rm -rf /srv/files.old");
        site.assert_nothing_is_left();
    };

    // A byte changes on its way from the source, and then on its way to the target.
    for pipe in [
        format!("/usr/bin/ssh \"$@\" | {DAMAGE}"),
        format!("{DAMAGE} | /usr/bin/ssh \"$@\""),
    ] {
        std::fs::write(site.shared("ssh"), format!("#!/bin/sh\n{pipe}\n")).unwrap();
        let shared = site.shared.path().display();
        let script = format!(
            "chmod +x {shared}/ssh; PATH={shared}:$PATH swarmctl service move -y app host2"
        );
        assert_undone(
            site.manager().try_sh(&script).unwrap_err(),
            "differs from the original at ./blob",
        );
    }

    let held = site.hold("stopped", "host2");
    site.on("host2").sh("mount -o remount,size=1m /srv");
    assert_undone(held.release().unwrap_err(), "no space left on device");
    site.on("host2").sh("mount -o remount,size=64m /srv");

    let held = site.hold("copied", "host2");
    site.sh(&format!(
        "kill -INT $(cat {})",
        site.shared("pid").display()
    ));
    assert_undone(held.release().unwrap_err(), "interrupted");

    // A writer that appears during the copy is found, even if it has written nothing yet.
    let held = site.hold("copied", "host2");
    site.on("host1").sh(
        "docker run -d --net none --stop-timeout 0 --name late -v data:/data $IMAGE sleep 1000",
    );
    assert_contains(
        &held.release().unwrap_err(),
        "container late on node host1 can write to volume data",
    );
    site.assert_app_is_whole_on("host1");
}

#[test]
fn other_orders_during_the_copy_start_nothing() {
    if !available() {
        return;
    }
    let site = Site::start(2);
    site.start_app("");

    let held = site.hold("piece", "host2");
    site.manager().assert_fails(
        "swarmctl volume release data",
        "it is being moved to node host2",
    );
    site.sh("docker service update -d --env-add NEW=1 app
             docker service create -d --no-resolve-image --name dump --mount src=data,dst=/data,ro $IMAGE sleep 1000");
    site.change_leader();
    site.manager().wait_contains(
        "docker service ps --no-trunc dump",
        "waits until the data of app.1 has moved",
    );
    assert_eq!(site.hosts_of("app") + &site.hosts_of("dump"), "");
    held.release().unwrap();
    site.assert_app_is_whole_on("host2");
    site.wait_until_on("dump", "host2");
    assert_eq!(
        site.on("host2")
            .sh("docker exec $(docker ps -qf name=app) sh -c 'echo $NEW'"),
        "1"
    );

    // A second command takes the move over. The first then neither commits nor cleans up.
    for (point, target) in [("stopped", "host1"), ("compared", "host2")] {
        let first = site.hold(point, target);
        site.sh(&format!("swarmctl service move -y app {target}"));
        match first.release() {
            Ok(output) => assert!(
                point == "compared" && output.starts_with("Moved"),
                "{output}"
            ),
            Err(error) => assert_contains(&error, "another command has taken the move over"),
        }
        site.assert_app_is_whole_on(target);
    }
    site.assert_nothing_is_left();

    // A deploy that adds a volume would leave that behind.
    let held = site.hold("copied", "host1");
    site.sh("docker service update -d --mount-add src=more,dst=/more app");
    assert_contains(
        &held.release().unwrap_err(),
        "have changed since the command began",
    );
    site.assert_app_is_whole_on("host2");
    site.assert_nothing_is_left();
}

#[test]
fn cut_link_leaves_a_remedy_that_works_once_it_is_back() {
    if !available() {
        return;
    }
    let site = Site::start(1);
    site.start_app("");

    let held = site.hold("piece", "host2");
    site.on("host2").host.unplug();
    let error = held.release().unwrap_err();
    assert_contains(&error, "node host2 keeps a partial copy");
    site.assert_app_is_whole_on("host1");

    site.on("host2").host.plug_in();
    site.follow(&error, "host2");
    assert_eq!(site.on("host2").sh("docker volume ls -q"), "");
    site.assert_nothing_is_left();
}

mod slow {
    use super::*;

    const DOCTOR: &str = "swarmctl doctor --quiet || true";

    /// Returns the first two remedies of the finding that has these words.
    fn wait_remedies(site: &Site, words: &str) -> Vec<String> {
        wait_for("doctor names the move", 2 * TIMEOUT, || {
            let findings = site.sh(DOCTOR);
            // A node that is still down gets other remedies.
            let finding = findings
                .split_once(words)
                .filter(|_| !findings.contains("node_down"));
            let (_, finding) = finding.ok_or(findings.clone())?;
            let commands = commands_in(finding).into_iter().take(2);
            Ok(commands.map(str::to_owned).collect())
        })
    }

    #[test]
    #[ignore = "slow: make test-slow"]
    fn doctor_names_a_move_that_was_left() {
        if !available() {
            return;
        }
        let site = Site::start(1);
        site.start_app("");
        let [to_host1, to_host2] = [1, 2].map(|it| format!("swarmctl service move app.1 host{it}"));

        site.kill_at("piece:50", "host2");
        let remedies = wait_remedies(&site, "was interrupted");
        assert_eq!(remedies, [to_host2.as_str(), to_host1.as_str()]);
        site.sh(&format!("echo y | {}", remedies[0]));
        site.assert_app_is_whole_on("host2");
        assert!(!site.sh(DOCTOR).contains("volume_unavailable"));

        // The way back is cancelled by a cut link, so its partial copy stays.
        let held = site.hold("piece", "host1");
        site.on("host1").host.unplug();
        held.release().unwrap_err();
        site.on("host1").host.plug_in();
        let remedies = wait_remedies(&site, "was cancelled");
        assert_eq!(remedies, [to_host2, to_host1]);
        site.sh(&format!("echo y | {}", remedies[0]));
        site.assert_app_is_whole_on("host2");
        site.assert_nothing_is_left();
        assert!(!site.sh(DOCTOR).contains("volume_unavailable"));
    }
}
