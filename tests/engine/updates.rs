//! Rolling updates of containers that a real Docker Engine runs.

use crate::harness::engine::{Engine, IMAGE};
use crate::harness::swarmd::Swarmd;
use crate::harness::{TIMEOUT, engine_available, wait_for};
use std::sync::atomic::{AtomicBool, Ordering};

const NEXT_IMAGE: &str = "busybox-test:2";

/// Returns the sorted images of the running containers.
fn images(engine: &Engine) -> Vec<String> {
    let text = engine.docker(&["ps", "--format", "{{.Image}}"]);
    let mut images: Vec<String> = text.lines().map(str::to_string).collect();
    images.sort();
    images
}

/// Returns the minimum and maximum number of running containers during `f`.
fn running_range_during(engine: &Engine, f: impl FnOnce()) -> (usize, usize) {
    let is_finished = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let watcher = scope.spawn(|| {
            let mut range = (usize::MAX, 0);
            while !is_finished.load(Ordering::Relaxed) {
                let count = engine.running_containers().len();
                range = (range.0.min(count), range.1.max(count));
            }
            range
        });
        // Stop the watcher even if `f` panics, or the scope would wait for it forever.
        let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(f));
        is_finished.store(true, Ordering::Relaxed);
        result.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        watcher.join().expect("the watcher does not panic")
    })
}

/// Waits until exactly two containers run, both from `IMAGE`.
fn wait_two_on_original_image(engine: &Engine) {
    wait_for("the old containers stop", TIMEOUT, || {
        let images = images(engine);
        if images == [IMAGE, IMAGE] {
            Ok(())
        } else {
            Err(format!("{images:?}"))
        }
    });
}

/// Runs an update that must fail and returns its standard error.
fn failing_update(manager: &Swarmd, flags: &[&str]) -> String {
    let mut args = vec!["service", "update", "web"];
    args.extend_from_slice(flags);
    let output = manager.ctl_output(&args);
    assert!(!output.status.success(), "{flags:?} succeeded");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[test]
fn rotated_secret_reaches_containers_and_a_bad_one_is_rolled_back() {
    if !engine_available() {
        return;
    }
    let manager = Swarmd::start(&[]);
    let engine = Engine::start();
    let token = manager.token("worker");
    engine.docker(&["swarm", "join", "--token", &token, &manager.remote()]);
    let run_secret_command = |verb: &str, value: &str| {
        let file = manager.dir.path().join("value");
        std::fs::write(&file, value).unwrap();
        crate::harness::stdout(manager.ctl_output(&["secret", verb, "pw", file.to_str().unwrap()]))
    };
    let mounted_value = || {
        engine.docker(&[
            "exec",
            &engine.wait_running(1, TIMEOUT)[0],
            "cat",
            "/run/secrets/pw",
        ])
    };
    run_secret_command("create", "good-1").unwrap();
    // With a health check, a task with a bad value never counts as running.
    let create = format!(
        "service create --name web --secret pw --update-monitor 1ms --stop-grace-period 0s \
         --restart-delay 0s --health-interval 200ms \
         --health-cmd 'grep good /run/secrets/pw' {IMAGE} sleep 100000"
    );
    let create = shlex::split(&create).unwrap();
    manager.ctl(&create.iter().map(String::as_str).collect::<Vec<_>>());
    run_secret_command("rotate", "good-2").unwrap();
    assert_eq!(mounted_value(), "good-2");
    let report = run_secret_command("rotate", "bad").unwrap_err();
    assert!(
        report.contains("stopped at service web") && report.contains("unhealthy"),
        "{report}"
    );
    // After a second failed rotation, the rollback must still find the last good value.
    run_secret_command("rotate", "bad-2").unwrap_err();
    manager.ctl(&["secret", "rotate", "--rollback", "pw"]);
    assert_eq!(mounted_value(), "good-2");
}

/// A rolling update replaces an Engine's containers in the configured order. If the image is
/// missing or the health check fails, the update takes the configured failure action. A paused
/// update can be rolled back by hand.
#[test]
fn containers_are_updated_and_rolled_back() {
    if !engine_available() {
        return;
    }

    // An Engine runs two replicas. `NEXT_IMAGE` is the same image under another name.
    let manager = Swarmd::start(&[]);
    let engine = Engine::start();
    engine.docker(&["tag", IMAGE, NEXT_IMAGE]);
    let token = manager.token("worker");
    engine.docker(&["swarm", "join", "--token", &token, &manager.remote()]);
    manager.ctl(&[
        "service",
        "create",
        "--name=web",
        "--replicas=2",
        "--stop-grace-period=1s",
        "--restart-delay=0s",
        "--update-monitor=1s",
        "--rollback-monitor=1s",
        IMAGE,
        "sleep",
        "100000",
    ]);

    // Updates the service and waits until the update has completed. `running_range_during` returns
    // the fewest and the most containers that ran at once meanwhile.
    let update = |flags: &[&str]| {
        let mut args = vec!["service", "update", "web"];
        args.extend_from_slice(flags);
        manager.ctl(&args);
    };

    // Stop-first, the default: of the two replicas, at most one is missing and none is extra.
    let (fewest, most) = running_range_during(&engine, || update(&["--image", NEXT_IMAGE]));
    assert!(fewest >= 1 && most == 2, "{fewest} to {most} ran");
    assert_eq!(images(&engine), [NEXT_IMAGE, NEXT_IMAGE]);

    // Start-first: the new container runs before the old one stops, so none is missing and at least
    // one is extra for a while.
    let (fewest, most) = running_range_during(&engine, || {
        update(&["--image", IMAGE, "--update-order=start-first"]);
    });
    assert!(fewest == 2 && most >= 3, "{fewest} to {most} ran");
    wait_two_on_original_image(&engine);

    // An image that cannot be pulled, since no registry listens on port 1, triggers a rollback. The
    // error of the command says so, and names the image or its registry.
    let before = engine.running_containers();
    let missing_image = "127.0.0.1:1/missing:1";
    let flags = ["--image", missing_image, "--update-failure-action=rollback"];
    let error = failing_update(&manager, &flags);
    assert!(
        error.contains("the update was rolled back") && error.contains("127.0.0.1:1/"),
        "{error}"
    );

    // The containers from before that update still run, and the service is listed as rolled back.
    wait_for("only the old containers run", TIMEOUT, || {
        let running = engine.running_containers();
        if running == before {
            Ok(())
        } else {
            Err(format!("{running:?} instead of {before:?}"))
        }
    });
    let services = manager.ctl_json(&["service", "ls"]);
    assert_eq!(services[0]["update"], "rolled back");

    // A task counts as running only once it is healthy. An update with a passing health check
    // completes, and one with a failing check is paused.
    update(&["--health-cmd=true", "--health-interval=1s"]);
    let failing_health_check = [
        "--health-cmd=exit 1",
        "--health-retries=1",
        "--update-failure-action=pause",
    ];
    let error = failing_update(&manager, &failing_health_check);
    assert!(
        error.contains("update paused") && error.contains("unhealthy"),
        "{error}"
    );

    // A manual rollback returns to the spec with the passing check, and both replicas run again.
    manager.ctl(&["service", "rollback", "web"]);
    wait_two_on_original_image(&engine);
}
