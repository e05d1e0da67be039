//! The programs through which a host's Engine and shell are reached.
//!
//! `docker system dial-stdio` connects its standard input and output to an Engine. It runs on the other
//! host through ssh, or here for any other address, so TLS and contexts work as they do for `docker`.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use percent_encoding::percent_decode_str;
use reqwest::Url;
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;

use swarm_manager::storage::dir::remedy::shell_word;

/// Time for one script. A `sync` may have to write a fifth of the host's memory.
const SCRIPT_TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Access {
    /// The Engine that `docker` uses by default, and this host's shell.
    Local,
    Ssh(Url),
    /// An option of `docker`, such as `--host=tcp://…`. There is no shell.
    Docker(String),
}

/// Whether ssh may ask the operator a question, as about a host key. A later login than the first may
/// not: a progress bar would hide the question, while the replicas are stopped.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Login {
    First,
    Later,
}

impl Access {
    /// Interprets the value of a flag: a URL as for `docker --host`, or the name of a context.
    pub async fn parse(text: &str) -> anyhow::Result<Access> {
        if text.contains("://") {
            return Access::of_url(text, format!("--host={text}"));
        }

        let mut command = Command::new("docker");
        command.args([
            "context",
            "inspect",
            "--format={{.Endpoints.docker.Host}}",
            "--",
            text,
        ]);
        let output = command.output().await.context("cannot run docker")?;
        ensure!(
            output.status.success(),
            "{text} is neither a URL such as ssh://USER@HOST, nor a context in `docker context ls`"
        );
        let url = String::from_utf8_lossy(&output.stdout);
        Access::of_url(url.trim(), format!("--context={text}"))
    }

    fn of_url(url: &str, option: String) -> anyhow::Result<Access> {
        if !url.starts_with("ssh://") {
            return Ok(Access::Docker(option));
        }
        let parsed = Url::parse(url).with_context(|| format!("invalid URL {url}"))?;
        ensure!(parsed.has_host(), "invalid URL {url}: it has no host");
        Ok(Access::Ssh(parsed))
    }

    /// Returns the command whose standard input and output are a connection to the Engine.
    pub fn dial(&self, login: Login) -> Command {
        let mut command = Command::new("docker");
        match self {
            Access::Local => &mut command,
            Access::Docker(option) => command.arg(option),
            Access::Ssh(url) => {
                let socket = match decode(url.path()).as_str() {
                    "" | "/" => String::new(),
                    path => shell_word(&format!("--host=unix://{path}")),
                };
                return ssh(url, login, &format!("docker {socket} system dial-stdio"));
            }
        }
        .args(["system", "dial-stdio"]);
        command
    }

    /// Runs a script on the host, and returns its output. Returns `None` if that is not possible, as with
    /// an ssh key that may only reach the Engine.
    pub async fn run(&self, script: &str) -> Option<String> {
        // The script goes to standard input, so that the user's login shell never parses it.
        let mut command = match self {
            Access::Local => Command::new("sh"),
            Access::Ssh(url) => ssh(url, Login::Later, "sh"),
            Access::Docker(_) => return None,
        };
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null());
        let mut child = command.kill_on_drop(true).spawn().ok()?;

        let run = async {
            child
                .stdin
                .take()?
                .write_all(script.as_bytes())
                .await
                .ok()?;
            child.wait_with_output().await.ok()
        };
        let output = tokio::time::timeout(SCRIPT_TIMEOUT, run).await.ok()??;
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        output.status.success().then_some(text)
    }
}

impl std::fmt::Display for Access {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Access::Local => f.write_str("this host's `docker`"),
            Access::Ssh(url) => write!(f, "{url}"),
            Access::Docker(option) => write!(f, "`docker {option}`"),
        }
    }
}

fn ssh(url: &Url, login: Login, remote_command: &str) -> Command {
    let mut command = Command::new("ssh");
    command.args([
        "-T",
        "-o",
        "ConnectTimeout=20",
        "-o",
        "ServerAliveInterval=10",
    ]);
    if login == Login::Later {
        command.arg("-oBatchMode=yes");
    }
    if !url.username().is_empty() {
        command.arg("-l").arg(decode(url.username()));
    }
    if let Some(port) = url.port() {
        command.arg("-p").arg(port.to_string());
    }
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    command.args(["--", host, remote_command]);
    command
}

fn decode(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn url_becomes_arguments_and_one_quoted_remote_command() {
        let access = Access::parse("ssh://ops@[fd00::2]:2222/run/a%20b;c.sock");
        let command = access.await.unwrap().dial(Login::First);
        let arguments = Vec::from_iter(command.as_std().get_args().skip(5));
        let remote = "docker '--host=unix:///run/a b;c.sock' system dial-stdio";
        assert_eq!(
            arguments,
            ["-l", "ops", "-p", "2222", "--", "fd00::2", remote]
        );
    }
}
