//! Runs recipes: the named blocks of shell commands in the documentation.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

/// Timeout per block. Some blocks start a cluster or wait for a failover.
const BLOCK_TIMEOUT: Duration = Duration::from_secs(180);
/// The comment that names the following block.
const NAME_MARKER: &str = "<!-- recipe: ";

/// Extracts a document's recipes as (name, commands), in order.
pub fn recipes(document: &str) -> Vec<(String, String)> {
    let marked = document.split(NAME_MARKER).skip(1);
    marked
        .map(|text| {
            let (name, rest) = text.split_once(" -->").expect("unterminated recipe marker");
            (name.to_owned(), first_block(rest))
        })
        .collect()
}

/// Extracts the commands of the first `bash` code block in Markdown text.
pub fn first_block(text: &str) -> String {
    let (_, rest) = text.split_once("```bash\n").expect("no bash block");
    let (commands, _) = rest.split_once("```").expect("unterminated bash block");
    commands.to_owned()
}

/// Checks that `printed` has the lines of the block after `<!-- output: NAME -->` in `document`.
///
/// Only a line's words count, in their order. IDs, times and the guides' hostnames all have a digit,
/// and so may differ.
pub fn check_output(document: &str, name: &str, printed: &str) -> Result<(), String> {
    let marker = format!("<!-- output: {name} -->");
    let (_, rest) = document.split_once(&marker).expect("no output marker");
    let (_, rest) = rest.split_once("```text\n").expect("no text block");
    let (shown, _) = rest.split_once("```").expect("unterminated text block");

    for line in shown.lines() {
        let is_printed = printed.lines().any(|candidate| {
            let mut found = words(candidate);
            words(line).all(|word| found.any(|it| it == word))
        });
        if !is_printed {
            return Err(format!("the guide shows {line:?}, but got:\n{printed}"));
        }
    }
    Ok(())
}

/// Returns the parts of a line that have a letter and no digit, without their punctuation.
fn words(line: &str) -> impl Iterator<Item = &str> {
    line.split_whitespace()
        .map(|part| part.trim_matches(|it: char| !it.is_alphanumeric()))
        .filter(|part| !part.is_empty() && !part.contains(|it: char| it.is_ascii_digit()))
}

/// A finished block's output, and a guard that kills its background processes on drop.
pub struct BackgroundJobs {
    process_group: rustix::process::Pid,
    pub output: String,
}

/// Runs commands in bash with our binaries on the path, asserting success. Background processes run
/// until the result is dropped.
pub fn run(commands: &str, dir: &Path, variables: &[(&str, String)]) -> BackgroundJobs {
    use std::os::unix::process::CommandExt as _;

    let programs = Path::new(env!("CARGO_BIN_EXE_swarmd"));
    let programs = programs
        .parent()
        .expect("swarmd is in a directory")
        .to_owned();
    let mut path: Vec<PathBuf> = vec![programs];
    let inherited = std::env::var_os("PATH").unwrap_or_default();
    path.extend(std::env::split_paths(&inherited));

    // Use a file, because background processes would hold a pipe open.
    let log = dir.join(format!("recipe-{}.log", swarm_manager::api::ids::new_id()));
    let file = std::fs::File::create(&log).expect("the log file is created");
    let mut child = super::isolation::command("bash")
        .args(["-e", "-o", "pipefail", "-c", commands])
        .current_dir(dir)
        // `cleanup::kill_processes_using` finds the background processes by this variable.
        .env("PWD", dir)
        .env(super::swarmd::DUMPABLE_VARIABLE, "1")
        .env("PATH", std::env::join_paths(path).expect("PATH is valid"))
        .envs(variables.iter().map(|(name, value)| (name, value)))
        .stdin(Stdio::null())
        .stdout(file.try_clone().expect("the file handle is cloned"))
        .stderr(file)
        .process_group(0)
        .spawn()
        .expect("bash runs");

    let process_group = rustix::process::Pid::from_child(&child);
    let mut jobs = BackgroundJobs {
        process_group,
        output: String::new(),
    };

    let text = || std::fs::read_to_string(&log).unwrap_or_default();
    let status = super::wait_for("the commands end", BLOCK_TIMEOUT, || {
        child
            .try_wait()
            .map_err(|error| error.to_string())?
            .ok_or_else(|| format!("{commands}\n{}", text()))
    });
    jobs.output = text();
    assert!(status.success(), "{commands}\n{}", jobs.output);
    jobs
}

impl Drop for BackgroundJobs {
    fn drop(&mut self) {
        let kill = rustix::process::Signal::KILL;
        // An error means that all of the processes have already exited.
        let _ = rustix::process::kill_process_group(self.process_group, kill);
    }
}
