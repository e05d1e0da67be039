//! Service logs of containers.

use crate::harness::engine::{Engine, IMAGE};
use crate::harness::lan::Lan;
use crate::harness::swarmd::Swarmd;
use crate::harness::{engine_available, scaled};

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
    }
}
