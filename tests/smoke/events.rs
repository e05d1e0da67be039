//! Watches, through `swarmctl events`.

use serde_json::Value;

use crate::harness::members::{leader_of, start_managers, wait_converged};
use crate::harness::scaled;
use crate::harness::swarmd::Swarmd;

mod counted {
    use super::*;

    #[test]
    fn events_survive_leader_changes_and_resume_on_any_manager() {
        let mut managers = start_managers(3);
        let file = managers[0].dir.path().join("secret");
        std::fs::write(&file, "value").unwrap();
        let mut version = "0".to_owned();
        for round in 0..1 + scaled(5) {
            wait_converged(&managers);
            let leader = leader_of(&managers);
            let create = |manager: &Swarmd, name: &str| {
                manager.ctl(&["secret", "create", name, file.to_str().unwrap()]);
            };
            // The first secret is created before the event stream opens, the second while it is
            // open.
            let names = ["replayed", "live"].map(|name| format!("{name}-{round}"));
            create(&managers[leader], &names[0]);
            let events = managers[(leader + 1) % 3].ctl_lines(&[
                "--format=json",
                "events",
                "-f",
                "type=secret",
                "--resume-from",
                &version,
            ]);
            let mut expect_create_event = |name: &str| {
                let event: Value = serde_json::from_str(&events.next()).unwrap();
                assert_eq!([&event["action"], &event["name"]], ["create", name]);
                version = event["version"].to_string();
            };
            expect_create_event(&names[0]);
            managers[leader].kill();
            managers[leader].start_and_wait_ready();
            create(&managers[leader], &names[1]);
            expect_create_event(&names[1]);
        }
    }
}
