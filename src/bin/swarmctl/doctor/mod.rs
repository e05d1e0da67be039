//! The `swarmctl doctor` command.

pub mod bundle;
mod redact;

use std::io::IsTerminal as _;
use std::path::PathBuf;

use serde_json::{Value, json};
use tonic::transport::Channel;

use crate::context::Context;
use swarm_manager::api::admin::monitoring_client::MonitoringClient;
use swarm_manager::api::admin::{DiagnoseRequest, Finding, NotifyTestRequest};
use swarm_manager::api::findings::{Severity, format_remedies};
use swarm_manager::cli::output::{Format, print_json, sanitize};
use swarm_manager::cli::text::{Emphasis, Text};
use swarm_manager::note;

pub const HELP: &str = "\
Works on any manager, even without a quorum.

Exit codes:
  0  no findings, or only notes
  1  the manager could not be reached, or --notify-test failed
  4  warnings
  5  critical findings";

const EXIT_WARNING: i32 = 4;
const EXIT_CRITICAL: i32 = 5;

#[derive(clap::Args)]
pub struct Args {
    /// Write versions, settings, status, findings, metrics and recent logs to a new file, for a bug
    /// report. It holds no secret, token, key or environment value
    #[arg(long, value_name = "FILE", conflicts_with_all = ["notify_test", "quiet"])]
    pub bundle: Option<PathBuf>,
    /// Check nothing, but send a test notification from this manager
    #[arg(long)]
    notify_test: bool,
    /// Print only warnings and critical findings, for use in cron
    #[arg(short, long)]
    quiet: bool,
}

/// Prints the findings. If there are any, exits with the code of the most severe one.
pub async fn run(context: &Context, args: &Args) -> anyhow::Result<()> {
    if args.notify_test {
        let mut client = MonitoringClient::new(context.channel.clone());
        client.notify_test(NotifyTestRequest {}).await?;
        note!("Sent a test notification.");
        return Ok(());
    }

    let least = if args.quiet {
        Severity::Warning
    } else {
        Severity::Note
    };
    let findings = report(context.channel.clone(), context.format, least).await?;

    match findings.iter().map(Finding::severity).max() {
        Some(Severity::Critical) => std::process::exit(EXIT_CRITICAL),
        Some(Severity::Warning) => std::process::exit(EXIT_WARNING),
        Some(Severity::Note) | None => {}
    }
    if !args.quiet && std::io::stdout().is_terminal() {
        note!("No problems found.");
    }
    Ok(())
}

/// Prints the findings of the severity `least` or above, and returns them.
pub async fn report(
    channel: Channel,
    format: Format,
    least: Severity,
) -> anyhow::Result<Vec<Finding>> {
    let mut client = MonitoringClient::new(channel);
    let response = client
        .diagnose(DiagnoseRequest::default())
        .await?
        .into_inner();

    let mut findings = response.findings;
    findings.retain(|finding| finding.severity() >= least);
    if format == Format::Json {
        print_json(&Value::from_iter(findings.iter().map(to_json)))?;
    } else {
        to_text(&findings).print()?;
    }

    if least == Severity::Note {
        for name in &response.unchecked_managers {
            note!("Manager {} did not respond and was not checked.", name);
        }
    }
    Ok(findings)
}

/// Formats findings, with an empty line between them.
pub fn to_text(findings: &[Finding]) -> Text {
    let texts = findings.iter().map(finding_text);
    let joined = texts.reduce(|all, next| all + Text::plain("\n") + next);
    joined.unwrap_or_default()
}

fn finding_text(finding: &Finding) -> Text {
    let emphasis = match finding.severity() {
        Severity::Critical => Emphasis::Critical,
        Severity::Warning | Severity::Note => Emphasis::Warning,
    };

    let mut text = format!(" {}: {}", finding.check, sanitize(&finding.message));
    if !finding.task_error.is_empty() {
        text += &format!("\n  Error: {}", sanitize(&finding.task_error));
    }
    text += &format_remedies(finding.fix.lines().map(sanitize));
    text += "\n";

    Text::emphasized(&finding.severity.to_uppercase(), emphasis) + Text::plain(&text)
}

fn to_json(finding: &Finding) -> Value {
    json!({
        "check": finding.check,
        "severity": finding.severity,
        "subject": finding.subject,
        "message": finding.message,
        "task_error": finding.task_error,
        "fix": finding.fix,
    })
}
