//! `make demo`.

#[expect(dead_code, reason = "the test replaces `main`")]
#[path = "../../src/bin/demo.rs"]
mod program;

use crate::harness::{cleanup, free_port};
use std::path::Path;

#[tokio::test]
async fn demo_runs_to_its_end() {
    // The demo's commands write their progress to its stderr, which only a parent can capture.
    if crate::child::passed_in_own_process() {
        return;
    }

    let programs = Path::new(env!("CARGO_BIN_EXE_swarmd")).parent().unwrap();
    let mut demo = program::Demo::new(programs, cleanup::directory());
    let ports = std::array::from_fn(|_| free_port());
    let report = program::story(&mut demo, ports).await.unwrap();
    assert!(report.contains(" history "), "{report}");
    assert!(!report.contains("swarmmanager.history"), "{report}");
    for line in report.lines() {
        assert!(line.chars().count() <= 120, "{line}");
    }
}
