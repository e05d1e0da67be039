//! Unlock key input: from a flag, the environment, a file, standard input or a command.

use crate::identity::UnlockKey;
use crate::identity::files;
use crate::spawn;
use crate::storage::external::text;
use anyhow::{Context as _, bail};
use rustix::process::{Pid, Signal};
use std::ffi::OsStr;
use std::io::Read as _;
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::mpsc;
use std::time::Duration;
use zeroize::Zeroizing;

/// Environment variable used when no flag is given.
const UNLOCK_KEY_VARIABLE: &str = "SWARM_UNLOCK_KEY";
/// Maximum input read from standard input or a command.
const INPUT_BYTES_MAX: u64 = 4096;
/// Timeout for `--unlock-key-command`.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);

/// Unlock key options.
#[derive(clap::Args)]
pub struct UnlockArgs {
    /// Unlock key of a locked node. Visible to other processes; prefer --unlock-key-file (default:
    /// $SWARM_UNLOCK_KEY)
    #[arg(long, value_parser = accept_unvalidated)]
    unlock_key: Option<Zeroizing<String>>,
    /// File containing the unlock key, or - for standard input. With several keys, one per line,
    /// the matching one is used
    #[arg(long, value_name = "FILE", conflicts_with = "unlock_key")]
    unlock_key_file: Option<PathBuf>,
}

/// Accepts any value, because clap would echo a rejected key in its error.
fn accept_unvalidated(text: &str) -> Result<Zeroizing<String>, !> {
    Ok(Zeroizing::new(text.to_owned()))
}

impl UnlockArgs {
    /// Reads the keys, if any were provided. Call only once: they may come from standard input.
    pub fn read(&self) -> anyhow::Result<Vec<UnlockKey>> {
        match (&self.unlock_key, &self.unlock_key_file) {
            (Some(text), _) => parse(text.as_bytes()),
            (None, Some(path)) => read(path),
            (None, None) => from_environment(),
        }
    }
}

fn from_environment() -> anyhow::Result<Vec<UnlockKey>> {
    let Some(value) = std::env::var_os(UNLOCK_KEY_VARIABLE).filter(|value| !value.is_empty())
    else {
        return Ok(Vec::new());
    };
    let text = Zeroizing::new(value.into_vec());
    parse(&text).with_context(|| format!("cannot use ${UNLOCK_KEY_VARIABLE}"))
}

fn parse(content: &[u8]) -> anyhow::Result<Vec<UnlockKey>> {
    Ok(UnlockKey::parse_all(&text::decode(content)?)?)
}

/// Reads keys from a file, or from standard input if the path is `-`.
pub fn read(path: &Path) -> anyhow::Result<Vec<UnlockKey>> {
    let context = || format!("cannot read the unlock key from {}", path.display());
    let text = if path.as_os_str() == "-" {
        let mut text = Zeroizing::new(Vec::new());
        let mut input = std::io::stdin().take(INPUT_BYTES_MAX);
        input.read_to_end(&mut text).with_context(context)?;
        text::decode(&text)
    } else {
        text::decode(&files::read_secret(path).with_context(context)?)
    };
    UnlockKey::parse_all(&text.with_context(context)?).with_context(context)
}

/// Runs a shell command and parses its output as unlock keys.
pub fn from_command(command: &str) -> anyhow::Result<Vec<UnlockKey>> {
    run_with_timeout(command, COMMAND_TIMEOUT)
}

fn run_with_timeout(command: &str, timeout: Duration) -> anyhow::Result<Vec<UnlockKey>> {
    let flag = "--unlock-key-command";
    let mut child = spawn::command("/bin/sh")
        .args(["-c", command])
        .envs(spawn::default_home())
        .envs(std::env::vars_os().filter(|(name, _)| !may_hold_secret(name)))
        .stdout(Stdio::piped())
        .spawn()
        .with_context(|| format!("cannot run {flag}"))?;
    let process_group = Pid::from_child(&child);
    let output = child.stdout.take().context("no output to read")?;

    // Reading and waiting have no timeout of their own, so they run on another thread.
    let (sender, receiver) = mpsc::channel();
    std::thread::spawn(move || {
        let mut text = Zeroizing::new(Vec::new());
        let result = output.take(INPUT_BYTES_MAX).read_to_end(&mut text);
        // The receiver is gone after a timeout.
        let _ = sender.send((result.map(|_| text), child.wait()));
    });
    let Ok((text, status)) = receiver.recv_timeout(timeout) else {
        let _ = rustix::process::kill_process_group(process_group, Signal::KILL);
        bail!("{flag} timed out after {} s", timeout.as_secs());
    };

    let status = status?;
    anyhow::ensure!(status.success(), "{flag} failed: {status}");
    let text = text.with_context(|| format!("cannot read the output of {flag}"))?;
    parse(&text).with_context(|| flag.to_owned())
}

/// Returns true for our own variables, such as `SWARM_JOIN_TOKEN`, which the command must not see.
fn may_hold_secret(name: &OsStr) -> bool {
    name.as_encoded_bytes().starts_with(b"SWARM_")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_is_read_from_file_or_command() {
        let key = UnlockKey::generate().unwrap();
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("key");
        let print_key = format!("cat {}", file.display());
        for content in text::testutil::as_saved(&format!("{} \n\n", key.text().as_str())) {
            std::fs::write(&file, content).unwrap();
            assert_eq!(read(&file).unwrap(), vec![key.clone()]);
            assert_eq!(from_command(&print_key).unwrap(), vec![key.clone()]);
        }
        for (command, expected) in [
            ("false", "--unlock-key-command failed"),
            ("echo SWMKEY-needle", "invalid key string"),
            ("true", "no unlock key given"),
        ] {
            let error = format!("{:#}", from_command(command).unwrap_err());
            assert!(error.contains(expected), "{error}");
            // The error must not echo the rejected key.
            assert!(!error.contains("needle"), "{error}");
        }
    }

    #[test]
    fn hanging_command_times_out() {
        // The second command closes its standard output before it hangs.
        for command in ["sleep 600", "exec >&-; sleep 600"] {
            let error = run_with_timeout(command, Duration::from_secs(1)).unwrap_err();
            assert!(error.to_string().contains("timed out"), "{error}");
        }
    }
}
