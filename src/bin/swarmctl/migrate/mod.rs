//! `swarmctl migrate`: moves a running swarm from Docker Engine managers to `swarmd`, and back.
//!
//! No progress is stored. Each iteration reads the cluster, derives the remaining steps and works
//! on the first, so the command can be interrupted and repeated on any manager.
//!
//! The subcommands change only the cluster ([`steps`]). Without one, the command also changes this
//! host ([`plan`], [`switch`]), which must run the package under systemd.

mod checks;
mod client;
mod drivers;
mod host;
mod plan;
mod steps;
mod switch;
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
/// The default time limit of a step.
const STEP_TIMEOUT: &str = "2m";
/// Maximum leadership transfers per run, so that runs on two hosts cannot compete forever.
const TRANSFERS_MAX: u32 = 2;

#[derive(clap::Args)]
#[command(args_conflicts_with_subcommands = true, after_help = switch::HELP)]
pub struct Args {
    /// Control socket of this host's Docker Engine, used while swarmd is not a manager
    #[arg(
        long,
        global = true,
        value_name = "PATH",
        default_value = "/var/run/docker/swarm/control.sock"
    )]
    engine_control_socket: PathBuf,
    #[command(flatten)]
    switch: switch::SwitchArgs,
    #[command(subcommand)]
    command: Option<Command>,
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
    /// Directory for the backups (default: the manager's --backup-dir)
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
    #[arg(long, default_value = STEP_TIMEOUT)]
    timeout: humantime::Duration,
}

pub async fn run(socket: &Path, format: Format, args: &Args) -> anyhow::Result<()> {
    // A Docker that cannot be paired, such as a snap, may have its control socket elsewhere. Then
    // there is no plan in which to show that blocker.
    if !socket.exists()
        && !args.engine_control_socket.exists()
        && !args.switch.revert
        && let Some(obstacle) = host::pairing_obstacle().await
    {
        bail!(obstacle);
    }

    let Some(command) = &args.command else {
        return switch::run(socket, &args.engine_control_socket, &args.switch).await;
    };

    let direction = match command {
        Command::Plan { revert: false } | Command::Run(_) => Direction::ToSwarmd,
        Command::Plan { revert: true } | Command::Revert(_) => Direction::ToEngines,
    };
    let migration = Migration {
        socket,
        engine_socket: &args.engine_control_socket,
        direction,
    };

    // The remaining steps follow from the cluster's state, so an interrupted migration resumes
    // where it stopped.
    let (client, state) = migration.read_state().await?;
    let steps = state.steps(direction);
    let mut findings = Vec::new();
    if !steps.is_empty() {
        let inventory = client.inventory(direction).await?;
        // `migrate --revert` changes this setting itself, so the plan for it must not fail.
        let severity = match command {
            Command::Plan { revert: true } => Severity::Note,
            _ => Severity::Blocker,
        };
        findings.extend(checks::check_engines_allowed(&state, severity));
        findings.extend(checks::check(direction, &state, &inventory));
    }

    // `plan` ends here.
    let (Command::Run(args) | Command::Revert(args)) = command else {
        print_plan(format, direction, &steps, &findings)?;
        return ensure_unblocked(&findings, RiskPolicy::Reject);
    };

    for finding in &findings {
        eprintln!("{finding}");
    }
    ensure_unblocked(&findings, RiskPolicy::new(args.force))?;
    if let Some(step @ Step::StartSwarmd(_)) = steps.first()
        && !args.force
    {
        bail!("cannot migrate yet: {step} (see docs/reference/migration.md)");
    }

    // Only a `swarmd` manager can take the backup. One that is being demoted does not count,
    // because it could stop midway.
    if !steps.is_empty() && state.local_swarmd_is_manager() {
        ensure!(
            args.backup_dir.is_some() || state.has_backup_dir(),
            "cannot take a backup: pass --backup-dir"
        );
        back_up(&client, args).await?;
    }
    migration.run_steps(args).await
}

async fn back_up(client: &Client, args: &RunArgs) -> anyhow::Result<()> {
    print_text("==> take a backup\n")?;
    let dir = args.backup_dir.clone();
    backup::create(client.admin(), Format::Table, dir, &args.passphrase).await
}

fn print_plan(
    format: Format,
    direction: Direction,
    steps: &[impl ToString],
    findings: &[Finding],
) -> anyhow::Result<()> {
    let steps: Vec<String> = steps.iter().map(ToString::to_string).collect();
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

/// Repeats `attempt` until it succeeds. Reports its errors as the reasons for the wait.
async fn poll<T>(
    timeout: Duration,
    mut attempt: impl AsyncFnMut() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let started = Instant::now();
    let mut last_reason = String::new();
    loop {
        let result = tokio::time::timeout(timeout, attempt()).await;
        let reason = match result.context("the manager does not respond") {
            Ok(Ok(value)) => return Ok(value),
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
        tokio::time::sleep(POLL_INTERVAL).await;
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
        let risks = RiskPolicy::new(args.force);
        let timeout = *args.timeout;

        let mut current = None;
        let mut transfers = 0;
        while let Some(next) = self.complete_step(current.as_ref(), risks, timeout).await? {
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

        // The first backup has the Engines as managers, so take another of the migrated cluster.
        if self.direction == Direction::ToSwarmd && current.is_some() {
            back_up(&self.read_state().await?.0, args).await?;
        }
        print_text(&format!("Done: {}.\n", self.direction.goal()))
    }

    /// Repeats `step` until it is done. Returns the step that follows it, or `None` if the
    /// migration is complete. If `step` is `None`, performs nothing and returns the first step.
    async fn complete_step(
        &self,
        step: Option<&Step>,
        risks: RiskPolicy,
        timeout: Duration,
    ) -> anyhow::Result<Option<Step>> {
        tokio::time::sleep(POLL_INTERVAL).await;
        poll(timeout, async || {
            let next = self.perform_if_next(step, risks).await?;
            match step {
                Some(step) if next.as_ref() == Some(step) => bail!(step.delay_reason()),
                _ => Ok(next),
            }
        })
        .await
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
