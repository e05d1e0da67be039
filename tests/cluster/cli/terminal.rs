//! The output of the programs on a terminal of 80 columns.

use std::error::Error;
use std::path::Path;

use regex::Regex;

use crate::api::monitoring;
use crate::harness::members::start_joiner;
use crate::harness::swarmd::Swarmd;
use crate::harness::terminal::run_on_terminal;
use crate::harness::{TIMEOUT, assert_contains, bounded_command, repository_path, wait_for};

const COLUMNS: usize = 80;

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

/// The terminal of an operator on the manager `host1`, whose workers are `host2` and `host3`.
struct Operator {
    manager: Swarmd,
    _workers: [Swarmd; 2],
}

impl Operator {
    fn new() -> Operator {
        let manager = monitoring::start(&["--hostname=host1"]);
        let workers = ["--hostname=host2", "--hostname=host3"]
            .map(|name| start_joiner(&manager, "worker", &["--executor=sim", name]));
        Operator {
            manager,
            _workers: workers,
        }
    }
}

/// Runs a line in a shell, and returns the screen. Fails if the terminal would have to break a line.
impl goldenscript::Runner for Operator {
    type Command = goldenscript::Command;

    fn run(
        &mut self,
        command: &goldenscript::Command,
        _: &goldenscript::Context,
    ) -> Result<String, Box<dyn Error>> {
        let programs = Path::new(env!("CARGO_BIN_EXE_swarmctl")).with_file_name("");
        let path = format!("{}:{}", programs.display(), std::env::var("PATH")?);
        let mut shell = bounded_command("sh");
        shell.args(["-c", &command.name]).env("PATH", path);
        shell.env("SWARM_SOCKET", self.manager.socket());
        shell.current_dir(self.manager.dir.path());
        let output = run_on_terminal(shell, &[("SWARMD_CONFIG", "/dev/null")]);

        let drawn = Regex::new(r"\x1b\[[0-9;]*[A-Za-z]")?.replace_all(&output, "");
        for line in drawn.split(['\n', '\r']) {
            assert!(fits(line), "{line}");
        }
        Ok(without_variations(&output))
    }
}

/// Returns false if a terminal would break a line that the program could have broken at a space.
fn fits(line: &str) -> bool {
    // A progress bar ends each of its lines by filling it with spaces.
    if line.starts_with(['█', '░']) {
        let mut ends = line.chars().skip(COLUMNS - 1).step_by(COLUMNS);
        return ends.all(|end| end == ' ');
    }

    // A path may be too long by itself, and follow a label.
    let words = Vec::from_iter(line.split_whitespace());
    let is_path = matches!(words[..], [_, path] if path.starts_with('/'));
    line.trim_end().chars().count() <= COLUMNS || words.len() == 1 || is_path
}

/// Hides what differs between runs, and what a spinner has erased. An ID keeps its length.
fn without_variations(screen: &str) -> String {
    let version = regex::escape(env!("CARGO_PKG_VERSION"));
    let replacements = [
        (r".*\x1b\[2K", ""),
        (r"\x1b", "␛"),
        (r"\b[0-9a-z]{25}\b", "xxxxxxxxxxxxxxxxxxxxxxxxx"),
        (r"(?m)^[0-9a-z]{12}  ", "xxxxxxxxxxxx  "),
        (r"127\.0\.0\.1:\d{5}", "127.0.0.1:xxxxx"),
        (r"\d+ (second|minute)s? ago", "a while ago"),
        (r"(?m)^(Epoch|Raft \w+|Uptime|Objects):( +).*", "$1:$2…"),
        (r"(?m)(Leader +)\d+$", "${1}0"),
        (&version, "x.xx.x"),
    ];
    let mut screen = screen.to_owned();
    for (pattern, replacement) in replacements {
        let pattern = Regex::new(pattern).unwrap();
        screen = pattern.replace_all(&screen, replacement).into_owned();
    }
    screen
}

#[test]
fn screens_match_golden_scripts() {
    crate::golden::for_each_script("tests/data/screens", |path| {
        goldenscript::run(&mut Operator::new(), path)
    });
}

/// clap would break a longer line without a backslash, also within an example.
#[test]
fn notes_of_the_help_fit_the_terminal() {
    for program in ["swarmctl", "swarmd", "swarm-db"] {
        let path = repository_path(&format!("docs/reference/{program}.md"));
        let page = std::fs::read_to_string(path).unwrap();
        let blocks = Vec::from_iter(page.split("```").skip(1).step_by(2));
        assert!(blocks.iter().any(|block| block.contains("Examples:")));

        for line in blocks.into_iter().flat_map(str::lines) {
            let fits = line.chars().count() <= COLUMNS;
            assert!(fits || line.starts_with("Usage:"), "{program}: {line}");
        }
    }
}

#[test]
fn man_pages_do_not_depend_on_the_terminal() {
    let [on_terminal, on_pipe] = [true, false].map(|is_terminal| {
        let directory = tempfile::tempdir().unwrap();
        let mut command = bounded_command(env!("CARGO_BIN_EXE_swarmctl"));
        command.arg("man-pages").arg(directory.path());
        if is_terminal {
            run_on_terminal(command, &[]);
        } else {
            command.env("COLUMNS", "40").output().unwrap();
        }
        std::fs::read_to_string(directory.path().join("swarmctl-service-create.1")).unwrap()
    });
    assert_eq!(on_terminal, on_pipe);
}

#[test]
fn forced_recovery_beside_a_running_manager_names_the_command_for_that() {
    let node = Swarmd::start(&[]);
    for (flag, expected) in [
        (None, "run `swarmctl cluster recover` instead"),
        (Some("--dry-run"), "`swarmctl cluster recover --dry-run`"),
    ] {
        let mut second = node.command();
        let output = second.arg("--force-new-cluster").args(flag).output();
        assert_contains(&crate::harness::failure_stderr(&output.unwrap()), expected);
    }
}
