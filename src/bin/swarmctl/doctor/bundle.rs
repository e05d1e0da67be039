//! `swarmctl doctor --bundle`: one text file with the facts that a bug report needs.
//!
//! A bundle is most needed when little works. Its sections are therefore collected independently,
//! and a section that fails holds its error. The file is plain text, so that the operator can read
//! all of it before publishing it.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::json;
use tokio::net::UnixStream;
use tokio::process::Command;

use super::redact;
use crate::context::RESPONSE_BYTES_MAX;
use crate::errors::error_line;
use swarm_manager::api::admin::monitoring_client::MonitoringClient;
use swarm_manager::api::admin::orchestration_client::OrchestrationClient;
use swarm_manager::api::admin::{DescribeRequest, DiagnoseRequest, ExplainUpdatesRequest};
use swarm_manager::api::time;
use swarm_manager::api::types::ListClustersRequest;
use swarm_manager::api::types::control_client::ControlClient;
use swarm_manager::cli::connect::control_socket;
use swarm_manager::cli::explain;
use swarm_manager::cli::output::message_json;
use swarm_manager::note;
use swarm_manager::storage::external::text;

const SECTION_TIMEOUT: Duration = Duration::from_secs(15);
const JOURNAL: &str = "journalctl -u swarmd -u swarmd-proxy -n 5000 -o cat --no-pager";

/// Writes the bundle of the manager at `socket`. Fails only if `path` exists or cannot be written.
pub async fn write(socket: &Path, path: &Path) -> Result<()> {
    let failure = || format!("cannot write the bundle {}", path.display());
    let file = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path);
    let mut file = file.with_context(failure)?;

    // A section that fails reports its error in the bundle, which is needed most when the manager
    // is unwell.
    let sections = tokio::join!(
        section("Versions", versions()),
        section("Docker", output_of("docker version")),
        section("Flags", flags(socket)),
        section("Settings", async { settings() }),
        section("Cluster settings", cluster_settings(socket)),
        section("Status", status(socket)),
        section("Unfinished updates", unfinished_updates(socket)),
        section("Findings and metrics", diagnosis(socket)),
        section("Log", async { Ok(redact::log(&output_of(JOURNAL).await?)) }),
    );
    let text = redact::tokens(&<[String; 9]>::from(sections).join("\n"))?;

    // A partial file, as on a full disk, would be in the way of the next attempt.
    file.write_all(text.as_bytes())
        .inspect_err(|_| drop(std::fs::remove_file(path)))
        .with_context(failure)?;

    note!(
        "Wrote {}. It names hosts, addresses and services; read it before you share it.",
        path.display()
    );
    Ok(())
}

async fn section(title: &str, collect: impl Future<Output = Result<String>>) -> String {
    let result = tokio::time::timeout(SECTION_TIMEOUT, collect).await;
    let body = result.context("timed out").flatten();
    let body = body.unwrap_or_else(|error| format!("Not available: {}", error_line(&error)));
    format!("== {title}\n{}\n", body.trim_end())
}

/// Runs a program with arguments, all separated by spaces, and returns its standard output.
async fn output_of(line: &str) -> Result<String> {
    let mut words = line.split(' ');
    let mut command = Command::new(words.next().unwrap_or_default());
    let output = command.args(words).kill_on_drop(true).output().await;
    let output = output.with_context(|| format!("cannot run `{line}`"))?;
    ensure!(!output.stdout.is_empty(), "`{line}` printed nothing");
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

async fn versions() -> Result<String> {
    let release = fs::read_to_string("/etc/os-release").unwrap_or_default();
    let system = release
        .lines()
        .find_map(|line| line.strip_prefix("PRETTY_NAME="));
    let system = system.unwrap_or_default().trim_matches('"');

    let version = env!("CARGO_PKG_VERSION");
    let kernel = output_of("uname -srm").await?;
    Ok(format!("swarmctl {version}\n{system}\n{kernel}"))
}

/// Returns the flags of the process that serves `socket`.
async fn flags(socket: &Path) -> Result<String> {
    let pid = UnixStream::connect(socket).await?.peer_cred()?.pid();
    let pid = pid.context("the manager's process is unknown")?;
    let command_line = fs::read_to_string(format!("/proc/{pid}/cmdline"))?;
    Ok(redact::flags(&command_line))
}

fn settings() -> Result<String> {
    let path = std::env::var("SWARMD_CONFIG").unwrap_or("/etc/swarmd/swarmd.toml".into());
    let text = text::read(path.as_ref()).with_context(|| format!("cannot read {path}"))?;
    redact::settings(&text).with_context(|| format!("{path} is not valid TOML"))
}

/// Returns the parts of the cluster's spec that hold only numbers and switches. Needs a leader.
async fn cluster_settings(socket: &Path) -> Result<String> {
    let mut client = ControlClient::new(control_socket(socket).await?);
    let response = client.list_clusters(ListClustersRequest::default()).await?;
    let cluster = response.into_inner().clusters.pop().unwrap_or_default();

    let spec = message_json(cluster.spec())?;
    let parts = ["orchestration", "raft", "dispatcher", "encryptionConfig"];
    Ok(parts
        .map(|part| json!({ part: spec[part] }).to_string())
        .join("\n"))
}

async fn status(socket: &Path) -> Result<String> {
    let mut client = MonitoringClient::new(control_socket(socket).await?);
    let facts = client.describe(DescribeRequest {}).await?.into_inner();
    Ok(format!("{:#}", message_json(&facts)?))
}

/// Returns the explanation of each unfinished update, which the leader has redacted.
async fn unfinished_updates(socket: &Path) -> Result<String> {
    let client = OrchestrationClient::new(control_socket(socket).await?);
    let mut client = client.max_decoding_message_size(RESPONSE_BYTES_MAX);
    let response = client.explain_updates(ExplainUpdatesRequest {}).await?;
    let response = response.into_inner();
    if response.services.is_empty() {
        return Ok("None".to_owned());
    }

    let now = time::now();
    let mut text = String::new();
    for service in &response.services {
        text += &explain::service(service, &now);
        text.push('\n');
    }
    if response.omitted > 0 {
        text += &format!("{} older updates are unfinished too.", response.omitted);
    }
    Ok(text)
}

async fn diagnosis(socket: &Path) -> Result<String> {
    let client = MonitoringClient::new(control_socket(socket).await?);
    let mut client = client.max_decoding_message_size(RESPONSE_BYTES_MAX);
    let request = DiagnoseRequest { with_metrics: true };
    let mut response = client.diagnose(request).await?.into_inner();

    response.findings.iter_mut().for_each(redact::finding);
    let metrics = std::mem::take(&mut response.metrics);
    Ok(format!("{:#}\n{metrics}", message_json(&response)?))
}
