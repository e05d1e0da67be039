//! The tutorial in `docs/getting-started.md`, from its first deploy on, with a pair and a worker.

mod slow {
    use crate::harness::lan::Lan;
    use crate::harness::machine::{Machine, Setup};
    use crate::harness::{assert_contains, cleanup, newest_engine_available, postgres};

    const TUTORIAL: &str = include_str!("../../docs/getting-started.md");

    /// The command of our stand-in for the official image.
    const SERVER: &str = "[ -e /data/pg ] || initdb --no-sync --auth trust /data/pg; \
        echo host all all all trust >/data/pg/pg_hba.conf; \
        exec postgres -D /data/pg -k /data -h 0.0.0.0";

    /// Adapts the stack to that image, and to a kernel without IPVS, which virtual IPs need.
    fn adapt(stack: &str) -> String {
        stack
            .replace("/var/lib/postgresql/data", "/data")
            .replace("deploy:\n", "deploy:\n      endpoint_mode: dnsrr\n")
    }

    /// Applies a diff in which each removed line is followed by its replacement.
    fn patch(mut stack: String, diff: &str) -> String {
        for pair in Vec::from_iter(diff.lines().map(|line| &line[1..])).chunks(2) {
            assert_contains(&stack, pair[0]);
            stack = stack.replace(pair[0], pair[1]);
        }
        stack
    }

    #[test]
    #[ignore = "slow: make test-slow"]
    fn commands_of_the_tutorial_work() {
        if !newest_engine_available() || !postgres::available() {
            return;
        }
        let dir = cleanup::directory_on_disk();
        let tar = postgres::write_tar(dir.path());
        let lan = Lan::new();
        let [manager, worker] = [Setup::Pair, Setup::Engine].map(|setup| {
            let machine = Machine::start(&lan, setup);
            machine.sh(&format!(
                "docker import -c 'USER postgres' -c 'CMD {SERVER}' {} postgres:17",
                tar.display()
            ));
            machine
        });
        manager.sh("docker swarm init");
        worker.join(&manager, "worker");

        let (_, steps) = TUTORIAL.split_once("## 3. Deploy a stack").unwrap();
        let mut stack = String::new();
        for block in steps.split("```").skip(1).step_by(2) {
            match block.split_once('\n').unwrap() {
                ("yaml", text) => stack = adapt(text),
                ("diff", text) => stack = patch(stack, text),
                (language, _) => assert_eq!(language, "console"),
            }
            std::fs::write(dir.path().join("shop.yml"), &stack).unwrap();
            for step in block.split("manager$ ").skip(1) {
                let (command, output) = step.split_once('\n').unwrap();
                let script = format!("cd {}; {command}", dir.path().display());
                // Each line of the application's log begins with its version.
                if let Some((version, _)) = output.split_once('|') {
                    manager.wait_output(&format!("{script} | cut -d'|' -f1 | uniq"), version);
                } else {
                    println!("$ {command}\n{}", manager.sh(&script));
                }
            }
        }
    }
}
