//! `swarmctl migrate`: moves a running swarm from Docker Engine managers to `swarmd`, and back.
//!
//! No progress is stored. Each iteration reads the cluster, derives the remaining steps and works
//! on the first, so the command can be interrupted and repeated on any manager.
//!
//! The subcommands change only the cluster ([`steps`]). Without one, the command also changes this
//! host ([`plan`], [`switch`]), which must run the package under systemd. Both run the loop in
//! [`sequence`].

mod checks;
mod client;
mod drivers;
mod host;
mod plan;
mod sequence;
mod steps;
mod switch;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use clap::Subcommand;
use swarm_manager::cli::output::{Format, eprint_text, print_json, print_line, print_text};
use swarm_manager::cli::passphrase::PassphraseArgs;
use swarm_manager::note;

use crate::cluster::backup;
use crate::errors::error_line;
use checks::{Finding, Severity};
use client::Client;
use plan::{Action, Remaining};
use sequence::{BACKUP, Extent, Target};
use steps::{Direction, RiskPolicy, State, Step};

/// The delay before each attempt at a step. It also gives the nodes time to receive the list of
/// managers that the previous step has changed.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The time after which a step reports what it is waiting for.
const REPORT_WAIT_AFTER: Duration = Duration::from_secs(5);
/// The default time limit of a step.
const STEP_TIMEOUT: &str = "2m";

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
        eprint_text(&format!("{finding}\n"));
    }
    ensure_unblocked(&findings, RiskPolicy::new(args.force))?;
    if let Some(step @ Step::StartSwarmd(_)) = steps.first()
        && !args.force
    {
        bail!("cannot migrate yet: {step} (see docs/migration.md)");
    }

    let extent = if args.step { Extent::One } else { Extent::All };
    let ending = sequence::drive(&ClusterOnly { migration, args }, direction, extent).await?;
    match ending.next_action {
        Some(action) => print_line(format!("Next step: {action}.")),
        None => print_line(format!("Done: {}.", direction.goal())),
    }
}

/// The target of `migrate run` and `migrate revert`, which leave the host to the operator.
struct ClusterOnly<'a> {
    migration: Migration<'a>,
    args: &'a RunArgs,
}

impl Target for ClusterOnly<'_> {
    type View = (Client, State);

    async fn observe(&self) -> anyhow::Result<(Self::View, Remaining)> {
        let read = async || self.migration.read_state().await;
        let (client, state) = poll(*self.args.timeout, read).await?;
        let steps = self
            .migration
            .steps(&state, RiskPolicy::new(self.args.force));
        let remaining = Remaining {
            actions: steps.into_iter().map(Action::Cluster).collect(),
            can_back_up: state.local_swarmd_is_manager(),
        };
        Ok(((client, state), remaining))
    }

    async fn back_up(&self, (client, state): &Self::View) -> anyhow::Result<()> {
        let dir = self.args.backup_dir.clone();
        ensure!(
            dir.is_some() || state.has_backup_dir(),
            "cannot take a backup: pass --backup-dir"
        );
        print_line(format!("==> {BACKUP}"))?;
        backup::create(client.admin(), Format::Table, dir, &self.args.passphrase).await
    }

    async fn perform(&self, _: &Self::View, action: &Action) -> anyhow::Result<()> {
        let Action::Cluster(step) = action else {
            bail!("cannot {action}: run `swarmctl migrate` without a subcommand");
        };
        print_line(format!("==> {action}"))?;
        let risks = RiskPolicy::new(self.args.force);
        self.migration
            .complete_step(step, risks, *self.args.timeout)
            .await
    }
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

/// The result of one look at a change that takes time.
enum Attempt<T> {
    Done(T),
    /// The change will not come, so waiting is useless.
    Fail(anyhow::Error),
    /// The change has not come yet, for this reason.
    Wait(String),
}

/// Repeats `attempt` until it succeeds. Reports its errors as the reasons for the wait.
async fn poll<T>(
    timeout: Duration,
    mut attempt: impl AsyncFnMut() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    wait_for(timeout, async || attempt().await.map(Attempt::Done)).await
}

/// Repeats `attempt` until it is done or has failed. An error, such as that of a manager which is
/// restarting, counts as [`Attempt::Wait`].
async fn wait_for<T>(
    timeout: Duration,
    mut attempt: impl AsyncFnMut() -> anyhow::Result<Attempt<T>>,
) -> anyhow::Result<T> {
    let started = Instant::now();
    let mut last_reason = String::new();
    loop {
        let result = tokio::time::timeout(timeout, attempt()).await;
        let reason = match result.context("the manager does not respond") {
            Ok(Ok(Attempt::Done(value))) => return Ok(value),
            Ok(Ok(Attempt::Fail(error))) => return Err(error),
            Ok(Ok(Attempt::Wait(reason))) => reason,
            Ok(Err(error)) | Err(error) => error_line(&error),
        };

        ensure!(
            started.elapsed() < timeout,
            "timed out: {reason}; repeat the command to continue"
        );
        if started.elapsed() > REPORT_WAIT_AFTER && reason != last_reason {
            note!("waiting: {reason}");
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

    /// Returns the remaining steps. With `--force`, the manual `StartSwarmd` steps are skipped.
    fn steps(&self, state: &State, risks: RiskPolicy) -> Vec<Step> {
        let mut steps = state.steps(self.direction);
        if risks == RiskPolicy::Accept {
            steps.retain(|step| !matches!(step, Step::StartSwarmd(_)));
        }
        steps
    }

    /// Repeats `step` for as long as it is the first of the remaining steps.
    async fn complete_step(
        &self,
        step: &Step,
        risks: RiskPolicy,
        timeout: Duration,
    ) -> anyhow::Result<()> {
        tokio::time::sleep(POLL_INTERVAL).await;
        wait_for(timeout, async || {
            let (client, state) = self.read_state().await?;
            match self.steps(&state, risks).first() {
                Some(first) if first == step => {
                    state.ensure_managers_healthy()?;
                    state.ensure_connected(risks)?;
                    client.perform(step, &state).await?;
                    Ok(Attempt::Wait(step.delay_reason().to_owned()))
                }
                Some(_) => Ok(Attempt::Done(())),
                // All steps are done. Check that the last one has not disconnected a node.
                None => state.ensure_connected(risks).map(Attempt::Done),
            }
        })
        .await
    }
}
