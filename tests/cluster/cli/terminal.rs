//! The output of `swarmctl` on a terminal.

use crate::harness::members::start_joiner;
use crate::harness::swarmd::Swarmd;
use crate::harness::terminal::run_on_terminal;
use crate::harness::{TIMEOUT, assert_contains, bounded_command, wait_for};

/// Waits until `swarmctl` prints each of `expected` on a terminal, and returns that output.
fn wait_screen(node: &Swarmd, line: &str, variables: &[(&str, &str)], expected: &[&str]) -> String {
    wait_for(&format!("`{line}` prints {expected:?}"), TIMEOUT, || {
        let mut command = bounded_command(env!("CARGO_BIN_EXE_swarmctl"));
        command.arg("--socket").arg(node.socket());
        command.args(line.split(' '));

        let screen = run_on_terminal(command, variables);
        if expected.iter().all(|part| screen.contains(part)) {
            Ok(screen)
        } else {
            Err(format!("{screen:?}"))
        }
    })
}

#[test]
fn findings_have_our_colours_and_no_other_escapes() {
    const CRITICAL: &str = "\x1b[31m\x1b[1mCRITICAL\x1b[0m ";
    const QUOTED: &str = "x [32m 2Jforged";

    // Backups fail, because their directory is below a file. The error quotes its name.
    let file = tempfile::NamedTempFile::new().unwrap();
    let backups = file.path().join("x\x1b[32m\u{9b}2Jforged");
    let mut leader = Swarmd::start(&[]);
    let flags = ["--backup-dir", backups.to_str().unwrap()];
    let node = start_joiner(&leader, "manager", &flags);
    assert!(!node.ctl_output(&["backup", "create"]).status.success());
    leader.kill();

    for line in ["doctor", "cluster status"] {
        let coloured = wait_screen(&node, line, &[], &[CRITICAL, QUOTED]);
        let mut rest = coloured.replace(CRITICAL, "");
        for severity in ["WARNING", "NOTE"] {
            rest = rest.replace(&format!("\x1b[33m\x1b[1m{severity}\x1b[0m "), "");
        }
        for remnant in ["\x1b", "\u{9b}", "[1m", "[0m", "WARNING"] {
            assert!(!rest.contains(remnant), "{coloured:?}");
        }

        let plain = wait_screen(&node, line, &[("NO_COLOR", "1")], &["CRITICAL", QUOTED]);
        assert_contains(&format!("\n{plain}"), "\nCRITICAL ");
        assert!(!plain.contains(['\x1b', '\u{9b}']), "{plain:?}");
    }
}
