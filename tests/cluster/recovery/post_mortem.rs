//! The guide to post-mortems, on the files of a manager that has run a service.

use super::doc_recipes::{check_output, only_backup, run_recipe};
use crate::harness::assert_contains;
use crate::harness::swarmd::Swarmd;

#[test]
fn guide_answers_each_question() {
    let mut node = Swarmd::start(&["--executor=sim", "--hostname=alpha"]);
    let dir = node.dir.path().to_owned();
    let path = |name: &str| dir.join(name).display().to_string();
    let ctl = |line: &str| node.ctl(&Vec::from_iter(line.split(' ')));
    let back_up = |name: &str| {
        node.ctl(&["backup", "create", "--dir", &path(name)]);
        only_backup(&dir.join(name)).display().to_string()
    };

    // A variable changes between two backups, and a secret is removed.
    std::fs::write(path("removed"), "needle-value\n").unwrap();
    std::fs::write(path("unknown"), "never-stored").unwrap();
    node.ctl(&["secret", "create", "key", &path("removed")]);
    ctl("service create --name shop_db -e DB_HOST=needle-1 -e SAME=a --update-monitor 1ms db:1");
    let old = back_up("old");
    ctl("service update --env-add DB_HOST=needle-2 shop_db");
    ctl("secret rm key");
    let new = back_up("new");
    node.stop();

    let variables = [
        ("SERVICE", "shop_db".to_owned()),
        ("HOST", "alpha".to_owned()),
        ("OLD", old),
        ("NEW", new),
    ];
    let summary = run_recipe("post-mortem-summary", &node, &[]);
    assert_contains(&summary.output, "alpha, node ");
    check_output("post-mortem-summary", &summary.output).unwrap();

    let changes = &run_recipe("post-mortem-changes", &node, &variables).output;
    assert_contains(changes, "@alpha");
    check_output("post-mortem-changes", changes).unwrap();
    let changed = changes.lines().filter(|it| it.starts_with(['-', '+']));
    let changed = Vec::from_iter(changed.skip(2).map(|it| it.replace([' ', '"'], "")));
    let expected = ["--DB_HOST=<hidden>", "+-DB_HOST=<hidden,changed>"];
    assert_eq!(changed, expected, "{changes}");
    assert!(!changes.contains("needle"), "{changes}");

    let diff = run_recipe("post-mortem-diff", &node, &variables);
    assert_contains(&diff.output, "spec.task.container.env");

    // Both tasks are listed, and the newer one is printed.
    let tasks = &run_recipe("post-mortem-tasks", &node, &variables).output;
    assert_contains(tasks, "desired SHUTDOWN on alpha");
    assert_contains(tasks, "desired RUNNING on alpha");
    assert_contains(tasks, "\"desiredState\": \"RUNNING\"");

    let space = run_recipe("post-mortem-space", &node, &[]);
    assert_contains(&space.output, "IN THE LOG");

    for (file, is_found) in [("removed", true), ("unknown", false)] {
        let search = run_recipe("post-mortem-secret", &node, &[("VALUE", path(file))]);
        for place in ["tables:", "log:"] {
            let mut lines = search.output.lines();
            let count = lines.find_map(|line| line.strip_prefix(place)).unwrap();
            assert_eq!(count != "0", is_found, "{}", search.output);
        }
    }
}
