//! The unlock key of a locked node, as the tools are given it: as text, in a file, on standard input, or from a
//! command that fetches it.

use crate::agent::exec::process::spawn::Spawn;
use crate::identity::UnlockKey;
use crate::identity::files;
use anyhow::{Context as _, bail};
use rustix::process::{Pid, Signal};
use std::convert::Infallible;
use std::ffi::OsStr;
use std::io::Read as _;
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::mpsc;
use std::time::Duration;
use zeroize::Zeroizing;

/// Holds the unlock key when none is given.
const VARIABLE: &str = "SWARM_UNLOCK_KEY";
/// Longest text on standard input, or that a command prints.
const INPUT_BYTES_MAX: u64 = 4096;
/// Longest run of a command that fetches the key.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);

/// Where the unlock key is.
#[derive(clap::Args)]
pub struct UnlockArgs {
    /// Unlock key of a locked node; every process of the machine can read it, so a file is better (default:
    /// $SWARM_UNLOCK_KEY)
    #[arg(long, value_parser = secret)]
    unlock_key: Option<Zeroizing<String>>,
    /// File with the unlock key of a locked node; - is standard input. It may hold several keys, one per
    /// line: the one that fits is used
    #[arg(long, value_name = "FILE", conflicts_with = "unlock_key")]
    unlock_key_file: Option<PathBuf>,
}

/// Any text will do here: a refusal by the parser would print it.
fn secret(text: &str) -> Result<Zeroizing<String>, Infallible> {
    Ok(Zeroizing::new(text.to_owned()))
}

impl UnlockArgs {
    /// The keys, if any were given.
    pub fn read(&self) -> anyhow::Result<Vec<UnlockKey>> {
        match (&self.unlock_key, &self.unlock_key_file) {
            (Some(text), _) => Ok(UnlockKey::parse_all(text)?),
            (None, Some(path)) => read(path),
            (None, None) => from_environment(),
        }
    }
}

fn from_environment() -> anyhow::Result<Vec<UnlockKey>> {
    let Some(value) = std::env::var_os(VARIABLE).filter(|value| !value.is_empty()) else {
        return Ok(Vec::new());
    };
    let text = Zeroizing::new(value.into_vec());
    UnlockKey::parse_all(&String::from_utf8_lossy(&text))
        .with_context(|| format!("cannot use ${VARIABLE}"))
}

/// The keys in a file; `-` is standard input.
pub fn read(path: &Path) -> anyhow::Result<Vec<UnlockKey>> {
    let context = || format!("cannot read the unlock key from {}", path.display());
    let text = match path.as_os_str() == "-" {
        true => {
            let mut text = Zeroizing::new(Vec::new());
            let mut input = std::io::stdin().take(INPUT_BYTES_MAX);
            input.read_to_end(&mut text).with_context(context)?;
            text
        }
        false => files::read_secret(path).with_context(context)?,
    };
    UnlockKey::parse_all(&String::from_utf8_lossy(&text)).with_context(context)
}

/// Has a shell command print the unlock key, and reads it.
pub fn run(command: &str) -> anyhow::Result<Vec<UnlockKey>> {
    run_within(command, COMMAND_TIMEOUT)
}

fn run_within(command: &str, time: Duration) -> anyhow::Result<Vec<UnlockKey>> {
    let what = "--unlock-key-command";
    let mut child = Spawn {
        args: vec!["-c".into(), command.into()],
        env: std::env::vars_os()
            .filter(|(name, _)| !is_secret(name))
            .collect(),
        stdout: Stdio::piped(),
        stderr: Stdio::inherit(),
        ..Spawn::new("/bin/sh")
    }
    .start()
    .with_context(|| format!("cannot run {what}"))?;
    let group = Pid::from_child(&child);
    let output = child.stdout.take().context("no output to read")?;
    let (sender, ended) = mpsc::channel();
    std::thread::spawn(move || {
        let mut text = Zeroizing::new(Vec::new());
        let read = output.take(INPUT_BYTES_MAX).read_to_end(&mut text);
        // Nobody waits any more if it came too late.
        let _ = sender.send((read.map(|_| text), child.wait()));
    });
    let Ok((text, status)) = ended.recv_timeout(time) else {
        let _ = rustix::process::kill_process_group(group, Signal::KILL);
        bail!("{what} did not end within {} s", time.as_secs());
    };
    let status = status?;
    anyhow::ensure!(status.success(), "{what} failed: {status}");
    let text = text.with_context(|| format!("cannot read what {what} prints"))?;
    UnlockKey::parse_all(&String::from_utf8_lossy(&text)).with_context(|| what.to_owned())
}

/// Whether a variable of this process is not for the programs that it starts.
fn is_secret(name: &OsStr) -> bool {
    name.as_encoded_bytes().starts_with(b"SWARM_")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_prints_the_key() {
        let key = UnlockKey::generate().unwrap();
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("key");
        std::fs::write(&file, format!("{}\n", key.text().as_str())).unwrap();
        assert_eq!(read(&file).unwrap(), vec![key.clone()]);
        let print = format!("cat {}", file.display());
        assert_eq!(run(&print).unwrap(), vec![key.clone()]);
        for (command, expected) in [
            ("false", "--unlock-key-command failed"),
            ("echo SWMKEY-needle", "invalid key string"),
            ("true", "there is no unlock key"),
        ] {
            let error = format!("{:#}", run(command).unwrap_err());
            assert!(error.contains(expected), "{error}");
            assert!(!error.contains("needle"), "{error}");
        }
    }

    #[test]
    fn a_command_that_does_not_end_is_given_up() {
        for command in ["sleep 600", "exec >&-; sleep 600"] {
            let error = run_within(command, Duration::from_secs(1)).unwrap_err();
            assert!(error.to_string().contains("did not end"), "{error}");
        }
    }
}
