//! `swarmctl node drain`: asks the leader to drain a node, and prints the status of that drain.
//!
//! The leader decides whether the drain may begin, and when it is done. Interrupting the command
//! does not interrupt a drain that has begun.

use std::io::IsTerminal as _;
use std::time::Duration;

use anyhow::{bail, ensure};
use tokio::time::{Instant, sleep};
use tonic::{Code, Status};

use super::spec::update_spec;
use crate::cluster::restore::ensure_running;
use crate::context::Context;
use crate::errors::{RETRY_TIMEOUT, error_line, retry_transient};
use crate::progress::Progress;
use crate::prompt::ask;
use crate::{plan, resolve};
use swarm_manager::api::admin::drain_status::State;
use swarm_manager::api::admin::drained_replica::Fate;
use swarm_manager::api::admin::{
    DrainNodeRequest, DrainNodeResponse, DrainStatus, DrainedReplica, GetDrainRequest,
};
use swarm_manager::api::naming::node_display_name;
use swarm_manager::api::task::{has_stopped, is_down, is_drained};
use swarm_manager::api::types::node_spec::Availability;
use swarm_manager::api::types::{NodeSpec, Task};
use swarm_manager::cli::output::{print_line, sanitize};
use swarm_manager::note;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Time between two requests for a drain that cannot begin yet.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

#[derive(clap::Args)]
pub struct DrainArgs {
    node: String,
    /// Skip the plan and the confirmation, even if tasks that cannot move will stop
    #[arg(short, long)]
    yes: bool,
    /// Wait until the node is empty and other nodes have started the replacements. Implied if a
    /// service on the node has the label swarmmanager.max-unavailable
    #[arg(short, long)]
    wait: bool,
    /// Stop each replica only once its replacement runs, whatever the service's update order. A
    /// replica with its own volume still stops first. Fails if a replica cannot move. Implies
    /// --wait
    #[arg(long)]
    start_first: bool,
    /// Drain despite these obstacles: a swarmmanager.max-unavailable limit, a replica that needs a
    /// down or drained node, or a replica that cannot move with --start-first
    #[arg(long)]
    force: bool,
    /// Give up waiting after this time; a drain that has begun goes on
    #[arg(long, default_value = "180s", value_parser = humantime::parse_duration)]
    timeout: Duration,
}

pub async fn run(context: &mut Context, args: DrainArgs) -> anyhow::Result<()> {
    let node = resolve::node(context, &args.node).await?;
    let mut drain = Drain {
        context,
        name: sanitize(&node_display_name(&node)),
        node_id: node.id,
        args,
        started: Instant::now(),
    };

    let may_be_undone = match drain.begin().await {
        Ok(response) => response.may_be_undone,
        Err(error) if has_code(&error, Code::Unimplemented) => {
            drain.begin_under_engine().await?;
            false
        }
        Err(error) => return Err(error),
    };
    print_line(&drain.node_id)?;

    // If the leader may still undo the drain, a script must not go on to reboot the host.
    if drain.args.wait || drain.args.start_first || may_be_undone {
        ensure_running(drain.context).await?;
        drain.wait().await?;
    }
    Ok(())
}

/// One run of the command.
struct Drain<'a> {
    context: &'a mut Context,
    args: DrainArgs,
    node_id: String,
    /// The node's name for messages.
    name: String,
    /// The time from which `--timeout` counts.
    started: Instant,
}

impl Drain<'_> {
    fn must_ask(&self) -> bool {
        !self.args.yes && std::io::stdin().is_terminal() && std::io::stderr().is_terminal()
    }

    /// Begins the drain and prints its expected effects. At a terminal, it first shows the plan,
    /// and asks unless both the plan and the leader expect every replica to move.
    ///
    /// The plan only informs the operator. The leader refuses a harmful drain without it.
    async fn begin(&mut self) -> anyhow::Result<DrainNodeResponse> {
        let must_ask = self.must_ask();
        let response = self.request(/* dry_run */ must_ask).await?;
        for note in &response.notes {
            note!("{note}");
        }
        for warning in &response.warnings {
            note!("Warning: {warning}");
        }

        let replicas = response.status.iter().flat_map(|status| &status.replicas);
        let staying: Vec<_> = replicas
            .filter(|replica| replica.fate() == Fate::Staying)
            .collect();
        if !must_ask {
            self.print_staying(&staying);
            return Ok(response);
        }

        // The request above was only a dry run. Ask for confirmation if the plan fails or cannot be
        // made, or if a replica cannot move.
        match plan::preview_drain(self.context, self.to_request(/* dry_run */ false)).await {
            Ok(report) => {
                if report.fails {
                    confirm()?;
                } else if !staying.is_empty() {
                    self.print_staying(&staying);
                    confirm()?;
                }
            }
            Err(error) => {
                let cause = error_line(&error);
                note!("Warning: there is no plan for this drain: {cause}");
                self.print_staying(&staying);
                confirm()?;
            }
        }

        // The time that the operator took to answer does not count towards the timeout.
        self.started = Instant::now();
        self.request(/* dry_run */ false).await
    }

    fn print_staying(&self, staying: &[&DrainedReplica]) {
        if staying.is_empty() {
            return;
        }
        note!(
            "These tasks cannot leave node {}, and will be down:",
            self.name
        );
        for replica in staying {
            note!("  {}: {}", replica.name, replica.cause);
        }
    }

    fn to_request(&self, dry_run: bool) -> DrainNodeRequest {
        DrainNodeRequest {
            node_id: self.node_id.clone(),
            start_first: self.args.start_first,
            force: self.args.force,
            dry_run,
        }
    }

    /// Sends the request, and repeats it for as long as the leader's refusal recommends.
    async fn request(&mut self, dry_run: bool) -> anyhow::Result<DrainNodeResponse> {
        let request = self.to_request(dry_run);
        let mut shown = String::new();
        loop {
            let response = self.context.nodes.drain_node(request.clone()).await?;
            let Some(refusal) = &response.get_ref().refusal else {
                return Ok(response.into_inner());
            };

            let reason = refusal.reason.clone();
            let patience = Duration::from_secs(refusal.retry_seconds).min(self.args.timeout);
            if self.started.elapsed() >= patience {
                bail!("{reason}; {}", refusal.remedy);
            }

            if reason != shown {
                note!("{reason}");
                shown = reason;
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Drains the node as `docker node update` does, for a Docker Engine that leads during a
    /// migration.
    async fn begin_under_engine(&mut self) -> anyhow::Result<()> {
        const LIMIT: &str = "the leader is a Docker Engine, and stops all of the \
            node's tasks at once";
        ensure!(
            !self.args.start_first || self.args.force,
            "cannot drain node {} with --start-first: {LIMIT}; add --force to accept the outage",
            self.name
        );

        note!("Warning: {LIMIT}. Check `docker service ls` afterwards.");
        if self.must_ask() {
            confirm()?;
            self.started = Instant::now();
        }

        let edit = |spec: &mut NodeSpec| spec.set_availability(Availability::Drain);
        update_spec(self.context, &self.node_id, /* flag */ None, edit).await?;
        Ok(())
    }

    /// Shows the drain's progress until it is done, has failed, or the timeout has passed.
    async fn wait(&mut self) -> anyhow::Result<()> {
        let mut progress = Progress::new("moved");
        let status = loop {
            let status = retry_transient(RETRY_TIMEOUT, async || self.status().await).await?;

            let count = |fate| {
                status
                    .replicas
                    .iter()
                    .filter(|it| it.fate() == fate)
                    .count()
            };
            let movable = status.replicas.len() - count(Fate::Staying);
            let is_running = status.state() == State::Running;
            let detail = if is_running {
                status.message.as_str()
            } else {
                ""
            };
            progress.show(count(Fate::Moved) as u64, movable as u64, detail);

            if !is_running || self.started.elapsed() >= self.args.timeout {
                break status;
            }
            sleep(POLL_INTERVAL).await;
        };
        progress.finish();

        let name = &self.name;
        let message = sanitize(&status.message);
        ensure!(
            status.state() != State::Running,
            "the drain of node {name} has not finished after {} s, and goes on: {message}; repeat \
             the command to keep waiting",
            self.args.timeout.as_secs()
        );
        ensure!(
            !status.is_undone,
            "node {name} was not drained, and has its earlier availability again: {message}"
        );

        for line in status.replicas.iter().filter_map(describe_outcome) {
            note!("{line}");
        }
        ensure!(
            status.state() == State::Done,
            "node {name} is drained, but {message}"
        );
        Ok(())
    }

    /// Returns the leader's status of the drain. Without one, the drain is done when the node is
    /// empty: a Docker Engine keeps no status, and may gain or lose the leadership at any time.
    async fn status(&mut self) -> anyhow::Result<DrainStatus> {
        let node_id = self.node_id.clone();
        match self
            .context
            .nodes
            .get_drain(GetDrainRequest { node_id })
            .await
        {
            Ok(status) => return Ok(status.into_inner()),
            Err(error) if matches!(error.code(), Code::Unimplemented | Code::NotFound) => {}
            Err(error) => return Err(error.into()),
        }

        // The leader has no status, so derive one from the node's tasks.
        let name = &self.name;
        let node = resolve::node(self.context, &self.node_id).await?;
        ensure!(
            is_drained(&node),
            "node {name} is no longer drained: the leader or another client has called the drain off"
        );

        let is_left = |task: &Task| !task.service_id.is_empty() && !has_stopped(task);
        let filter = resolve::node_filter(&self.node_id);
        let left = resolve::tasks_where(self.context, filter, is_left).await?;
        let mut status = DrainStatus::default();
        if left.is_empty() {
            status.set_state(State::Done);
        } else {
            ensure!(!is_down(&node), "node {name} went down before it was empty");
            status.message = format!("tasks still on the node: {}", left.len());
        }
        Ok(status)
    }
}

/// Describes a replica that does not serve at the end of a drain. Only a rejection is a warning: a
/// successor that is still starting and a database that stays are part of every patch day.
fn describe_outcome(replica: &DrainedReplica) -> Option<String> {
    let DrainedReplica { name, cause, .. } = replica;
    if cause.is_empty() {
        return None;
    }
    Some(match replica.fate() {
        Fate::Moved => format!("{name} has moved: {cause}"),
        Fate::Moving | Fate::Staying => format!("{name} is not running: {cause}"),
        Fate::Rejected => format!("Warning: {name} is not running: {cause}"),
    })
}

/// Fails unless the operator agrees to the drain.
fn confirm() -> anyhow::Result<()> {
    ensure!(ask("Drain the node?")?, "cancelled; nothing was changed");
    Ok(())
}

fn has_code(error: &anyhow::Error, code: Code) -> bool {
    error.downcast_ref().map(Status::code) == Some(code)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_rejected_replica_gets_a_warning() {
        for (fate, cause, expected) in [
            (Fate::Moved, "", None),
            (Fate::Moved, "starting", Some("web.2 has moved: starting")),
            (
                Fate::Staying,
                "no node",
                Some("web.2 is not running: no node"),
            ),
            (
                Fate::Rejected,
                "no image",
                Some("Warning: web.2 is not running: no image"),
            ),
        ] {
            let replica = DrainedReplica {
                name: "web.2".to_owned(),
                fate: fate.into(),
                cause: cause.to_owned(),
                ..Default::default()
            };
            assert_eq!(describe_outcome(&replica).as_deref(), expected);
        }
    }
}
