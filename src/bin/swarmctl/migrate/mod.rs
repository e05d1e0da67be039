//! `swarmctl migrate`: moves a running swarm from Docker Engine managers to `swarmd`, and back.
//!
//! No progress is stored. Each iteration reads the cluster, derives the remaining steps and works
//! on the first, so the command can be interrupted and repeated on any manager.

mod checks;
mod client;
mod drivers;
mod steps;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use clap::Subcommand;
use swarm_manager::cli::output::{Format, print_json, print_line, print_text};
use swarm_manager::cli::passphrase::PassphraseArgs;

use crate::cluster::backup;
use crate::errors::error_line;
use checks::{Finding, Severity};
use client::Client;
use steps::{Direction, RiskPolicy, State, Step};

/// The delay before each attempt at a step. It also gives the nodes time to receive the list of
/// managers that the previous step has changed.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The time after which a step reports what it is waiting for.
const REPORT_WAIT_AFTER: Duration = Duration::from_secs(5);
/// Maximum leadership transfers per run, so that runs on two hosts cannot compete forever.
const TRANSFERS_MAX: u32 = 2;

#[derive(clap::Args)]
pub struct Args {
    /// Control socket of this host's Docker Engine, used while swarmd is not a manager
    #[arg(
        long,
        global = true,
        value_name = "PATH",
        default_value = "/var/run/docker/swarm/control.sock"
    )]
    engine_control_socket: PathBuf,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// List the remaining steps and the blockers, without changing anything
    #[command(after_help = "Example:\n  swarmctl migrate plan")]
    Plan {
        /// Plan the migration back to Docker Engine managers
        #[arg(long)]
        revert: bool,
    },
    /// Replace the Docker Engine managers with the swarmd managers on their hosts
    #[command(after_help = "Example:\n  swarmctl migrate run --backup-dir /var/backups/swarmd")]
    Run(RunArgs),
    /// Replace the swarmd managers with their paired Docker Engines
    #[command(after_help = "Example:\n  swarmctl migrate revert --backup-dir /var/backups/swarmd")]
    Revert(RunArgs),
}

#[derive(clap::Args)]
struct RunArgs {
    /// Directory for the backup that is taken first (default: the manager's --backup-dir)
    #[arg(long, value_name = "DIR")]
    backup_dir: Option<PathBuf>,
    #[command(flatten)]
    passphrase: PassphraseArgs,
    /// Stop after one step
    #[arg(long)]
    step: bool,
    /// Proceed despite the listed risks, disconnected workers, and Engines whose host has no swarmd
    #[arg(long)]
    force: bool,
    /// Time limit for each step
    #[arg(long, default_value = "2m")]
    timeout: humantime::Duration,
}

impl RunArgs {
    fn risk_policy(&self) -> RiskPolicy {
        if self.force {
            RiskPolicy::Accept
        } else {
            RiskPolicy::Reject
        }
    }
}

pub async fn run(socket: &Path, format: Format, args: &Args) -> anyhow::Result<()> {
    let direction = match args.command {
        Command::Plan { revert: false } | Command::Run(_) => Direction::ToSwarmd,
        Command::Plan { revert: true } | Command::Revert(_) => Direction::ToEngines,
    };
    let migration = Migration {
        socket,
        engine_socket: &args.engine_control_socket,
        direction,
    };
    let (client, state) = migration.read_state().await?;
    let steps = state.steps(direction);
    let findings = if steps.is_empty() {
        Vec::new()
    } else {
        checks::check(direction, &state, &client.inventory(direction).await?)
    };
    let (Command::Run(args) | Command::Revert(args)) = &args.command else {
        print_plan(format, direction, &steps, &findings)?;
        return ensure_unblocked(&findings, RiskPolicy::Reject);
    };
    for finding in &findings {
        eprintln!("{finding}");
    }
    ensure_unblocked(&findings, args.risk_policy())?;
    if let Some(step @ Step::StartSwarmd(_)) = steps.first()
        && !args.force
    {
        bail!("cannot migrate yet: {step} (see docs/migration.md)");
    }
    // Only a `swarmd` manager can take the backup. One that is being demoted does not count,
    // because it could stop midway.
    if !steps.is_empty() && state.local_swarmd_is_manager() {
        let schedule = state.local_status.and_then(|status| status.backups);
        let has_default_dir = schedule.is_some_and(|schedule| !schedule.directory.is_empty());
        ensure!(
            args.backup_dir.is_some() || has_default_dir,
            "cannot take a backup: pass --backup-dir"
        );
        print_text("==> take a backup\n")?;
        let dir = args.backup_dir.clone();
        backup::create(client.admin(), Format::Table, dir, &args.passphrase).await?;
    }
    migration.run_steps(args).await
}

fn print_plan(
    format: Format,
    direction: Direction,
    steps: &[Step],
    findings: &[Finding],
) -> anyhow::Result<()> {
    let steps: Vec<String> = steps.iter().map(Step::to_string).collect();
    if format == Format::Json {
        return print_json(&serde_json::json!({ "steps": steps, "findings": findings }));
    }
    if steps.is_empty() {
        return print_text(&format!("Nothing to do: {}.\n", direction.goal()));
    }
    print_text("Steps:\n")?;
    for (number, step) in (1..).zip(steps) {
        print_text(&format!("{number:>3}. {step}\n"))?;
    }
    findings.iter().try_for_each(print_line)
}

fn ensure_unblocked(findings: &[Finding], risks: RiskPolicy) -> anyhow::Result<()> {
    match findings.iter().map(|finding| finding.severity).max() {
        Some(Severity::Blocker) => bail!("cannot migrate: resolve the blockers first"),
        Some(Severity::Risk) if risks == RiskPolicy::Reject => {
            bail!("cannot migrate: resolve the risks, or accept them with --force")
        }
        _ => Ok(()),
    }
}

struct Migration<'a> {
    socket: &'a Path,
    engine_socket: &'a Path,
    direction: Direction,
}

impl Migration<'_> {
    /// Reads the cluster over a new connection, because `swarmd` or the Engine on this host may
    /// have become or ceased to be a manager.
    async fn read_state(&self) -> anyhow::Result<(Client, State)> {
        let client = Client::connect(self.socket, self.engine_socket).await?;
        let state = client.state().await?;
        Ok((client, state))
    }

    /// Performs the remaining steps, or only the first with `--step`.
    async fn run_steps(&self, args: &RunArgs) -> anyhow::Result<()> {
        let (mut current, mut transfers) = (None, 0);
        while let Some(next) = self.complete_step(current.as_ref(), args).await? {
            if args.step && current.is_some() {
                return print_text(&format!("Next step: {next}.\n"));
            }
            transfers += u32::from(next == Step::TakeLeadership);
            ensure!(
                transfers <= TRANSFERS_MAX,
                "cannot keep leadership on this host; run the command on only one manager at a time"
            );
            print_text(&format!("==> {next}\n"))?;
            current = Some(next);
        }
        print_text(&format!("Done: {}.\n", self.direction.goal()))
    }

    /// Repeats `step` until it is done. Returns the step that follows it, or `None` if the
    /// migration is complete. If `step` is `None`, performs nothing and returns the first step.
    async fn complete_step(
        &self,
        step: Option<&Step>,
        args: &RunArgs,
    ) -> anyhow::Result<Option<Step>> {
        let (started, timeout) = (Instant::now(), *args.timeout);
        let mut last_reason = String::new();
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let attempt =
                tokio::time::timeout(timeout, self.perform_if_next(step, args.risk_policy())).await;
            let reason = match attempt.context("the manager does not respond") {
                Ok(Ok(next)) if next.as_ref() != step || next.is_none() => return Ok(next),
                Ok(Ok(_)) => step.map_or("", Step::delay_reason).to_owned(),
                Ok(Err(error)) | Err(error) => error_line(&error),
            };
            ensure!(
                started.elapsed() < timeout,
                "timed out: {reason}; repeat the command to continue"
            );
            if started.elapsed() > REPORT_WAIT_AFTER && reason != last_reason {
                eprintln!("waiting: {reason}");
                last_reason = reason;
            }
        }
    }

    /// Returns the first remaining step. If that is still `expected`, also performs it. With
    /// `--force`, the manual `StartSwarmd` steps are skipped.
    async fn perform_if_next(
        &self,
        expected: Option<&Step>,
        risks: RiskPolicy,
    ) -> anyhow::Result<Option<Step>> {
        let (client, state) = self.read_state().await?;
        let mut steps = state.steps(self.direction).into_iter();
        let next = steps
            .find(|step| !(risks == RiskPolicy::Accept && matches!(step, Step::StartSwarmd(_))));
        if let Some(step) = expected
            && next.as_ref() == expected
        {
            state.ensure_managers_healthy()?;
            state.ensure_connected(risks)?;
            client.perform(step, &state).await?;
        } else if expected.is_some() && next.is_none() {
            // All steps are done. Check that the last one has not disconnected a node.
            state.ensure_connected(risks)?;
        }
        Ok(next)
    }
}
