//! Service logs of containers.

use crate::harness::engine::{Engine, IMAGE};
use crate::harness::lan::Lan;
use crate::harness::swarmd::Swarmd;
use crate::harness::{TIMEOUT, engine_available, scaled, wait_for};

mod counted {
    use super::*;

    #[test]
    fn container_logs_reach_the_client() {
        if !engine_available() {
            return;
        }
        let host = Lan::new().add_host();
        let (manager, engine) = (Swarmd::start_on(&host, &[]), Engine::start_on(&host));
        engine.join(&manager);
        let script = "seq 1000; exec sleep 100000";
        manager.ctl(&[
            "service",
            "create",
            "-d",
            "--name=web",
            "--stop-grace-period=1ms",
            "--update-monitor=1ms",
            IMAGE,
            "sh",
            "-c",
            script,
        ]);
        let lines = manager.ctl_lines(&["service", "logs", "--follow", "--raw", "web"]);
        (1..=1000).for_each(|n| assert_eq!(lines.next(), n.to_string()));
        // This changes nothing, but waits until the task is reported as running.
        manager.ctl(&["service", "scale", "web=1"]);
        // Repeat, to catch a stream that only sometimes ends before its last lines.
        for _ in 0..scaled(200) {
            assert_eq!(
                manager.ctl(&["service", "logs", "--tail=2", "--raw", "web"]),
                "999\n1000\n"
            );
        }

        // The Engine sends the logs of its four containers at once.
        for _ in 0..3 {
            manager.ctl(&["service", "update", "--force", "web"]);
        }
        let times = wait_for("each task has written its lines", TIMEOUT, || {
            let logs = manager.ctl(&["service", "logs", "--tail=2", "--raw", "-t", "web"]);
            let times = logs.lines().filter_map(|line| line.split(' ').next());
            let times = Vec::from_iter(times.map(|time| humantime::parse_rfc3339(time).unwrap()));
            (times.len() == 8).then_some(times).ok_or(logs)
        });
        assert!(times.is_sorted(), "{times:?}");
    }
}
