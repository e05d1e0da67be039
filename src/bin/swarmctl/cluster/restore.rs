//! `swarmctl cluster resume`, `remove-placeholders` and `check-downgrade`, and `volume accept`.

use std::time::Duration;

use anyhow::{bail, ensure};
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::Channel;

use crate::context::{Context, RESPONSE_BYTES_MAX};
use crate::prompt::ask;
use swarm_manager::api::PREVIOUS_VERSION;
use swarm_manager::api::admin::restore_client::RestoreClient;
use swarm_manager::api::admin::*;
use swarm_manager::cli::output::{
    eprint_text, print_line, print_text, print_text_or_message, sanitize,
};
use swarm_manager::cli::restore::{
    ContainerNames, awaited_volumes, containers, describe, silent_nodes,
};
use swarm_manager::docker_api::Upstream;
use swarm_manager::note;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A node is down after 30 s, and one that connects just before that needs 10 s to report.
const REPORTS_WAIT_MAX: Duration = Duration::from_secs(45);
/// The leader waits for placeholders for less than two minutes.
const STOPPING_WAIT_MAX: Duration = Duration::from_secs(150);
/// A host looks at an accepted volume within a second, unless its Engine is restarting.
const CHECK_WAIT_MAX: Duration = Duration::from_secs(45);
const ENGINE_TIMEOUT: Duration = Duration::from_secs(5);

const IS_PAUSED: &str = "The cluster is paused: no container starts or stops.\n";
const ADVICE: &str = "\
Before you resume it:
  1. Deploy your current stack files, so that no service returns to an older version.
  2. Constrain each database that is new or has moved, even a stopped one, to the node with its \
data. The cluster does not know that node; see `docker ps -a` and `docker volume ls` there.
";
const EFFECT: &str =
    "Resuming stops the containers that the backup lacks, and keeps their logs and volumes.\n";
const STAYS_PAUSED: &str = "The cluster stays paused until you run `swarmctl cluster resume`.";

#[derive(clap::Args)]
pub struct Args {
    /// Do not ask
    #[arg(short, long)]
    pub yes: bool,
    /// Only show what would be affected
    #[arg(long, conflicts_with = "yes")]
    pub dry_run: bool,
}

impl Args {
    /// Returns whether to go ahead, and asks unless a flag has answered that.
    fn confirm(&self, question: &str) -> anyhow::Result<bool> {
        Ok(self.yes || (!self.dry_run && ask(question)?))
    }
}

/// Waits briefly for the nodes, prints how they differ from the restored state, and resumes.
pub async fn resume(context: &Context, args: &Args) -> anyhow::Result<()> {
    let mut report = fetch(context).await?;
    if report.is_preliminary {
        note!("Waiting for the nodes to report their containers...");
        report = poll(context, REPORTS_WAIT_MAX, |report| report.is_preliminary).await?;
    }

    if report.phase().is_paused() {
        // With --yes, it is too late for any step that must come first.
        let advice = if args.yes { "" } else { ADVICE };
        let text = describe(&report, &local_containers().await) + IS_PAUSED + advice + EFFECT;
        print_text_or_message(context.format, &text, &report)?;
        if !args.confirm("Resume now?")? {
            note!("{STAYS_PAUSED}");
            return Ok(());
        }

        // Only an operator who has seen the warning about the old host may override it.
        let ignores_old_host = !args.yes && report.old_host_addr.is_some();
        client(context)
            .resume_cluster(ResumeClusterRequest { ignores_old_host })
            .await?;
        if !report.nodes.is_empty() {
            note!(
                "Waiting up to two minutes for silent nodes, and for unknown containers to stop..."
            );
        }
    }

    // Wait for the restore to end, even if an earlier command has resumed the cluster.
    let is_restoring = |report: &RestoreReport| report.phase() != RestorePhase::Running;
    let report = poll(context, STOPPING_WAIT_MAX, is_restoring).await?;
    ensure!(
        !is_restoring(&report),
        "the cluster has not resumed in time; run `swarmctl doctor`"
    );

    // List what still needs the operator.
    let mut text = format!("The cluster is running.\n{}", silent_nodes(&report));
    text += &awaited_volumes(&report);
    for node in &report.nodes {
        if node
            .state
            .as_ref()
            .is_some_and(|state| state.running_count() > 0)
        {
            let name = &node.name;
            text += &format!("Node {name} starts no task until its unknown containers stop.\n");
        }
    }
    if report.placeholders().next().is_some() {
        text += "The containers that the backup lacks stay until you run `swarmctl cluster \
                 remove-placeholders`.\n";
    }
    print_text_or_message(context.format, &text, &report)
}

pub async fn remove_placeholders(context: &Context, args: &Args) -> anyhow::Result<()> {
    let list = containers(&fetch(context).await?, &local_containers().await);
    if list.is_empty() {
        return print_line("There are no placeholders.");
    }

    print_text(&list)?;
    if args.confirm("Delete the stopped ones, with their logs and anonymous volumes?")? {
        let request = RemovePlaceholdersRequest {};
        let response = client(context).remove_placeholders(request).await?;
        print_line(format!("Removed: {}", response.get_ref().removed))?;
    }
    Ok(())
}

/// Ends the wait for volumes. Fails if their host then finds no data in one of them.
pub async fn accept_volumes(
    context: &Context,
    mut request: AcceptVolumesRequest,
) -> anyhow::Result<()> {
    // A shell completes the path of a directory with a slash.
    for name in request.names.iter_mut().filter(|name| name.len() > 1) {
        name.truncate(name.trim_end_matches('/').len());
    }
    let names = request.names.clone();
    client(context).accept_volumes(request).await?;

    // A volume that is no longer awaited has been accepted.
    let report = await_check(context, &names).await?;
    for name in &names {
        if report
            .awaited_volumes
            .iter()
            .all(|volume| volume.name != *name)
        {
            print_line(name)?;
        }
    }

    eprint_text(&awaited_volumes(&report));
    ensure!(
        report.awaited_volumes.is_empty(),
        "cannot accept a volume without data"
    );
    if report.phase().is_paused() {
        note!("{STAYS_PAUSED}");
    }
    Ok(())
}

/// Waits until a host has looked at these volumes. Returns a report with those that it found missing.
pub async fn await_check(context: &Context, names: &[String]) -> anyhow::Result<RestoreReport> {
    let is_due = |volume: &AwaitedVolume| {
        names.contains(&volume.name) && volume.state() != awaited_volume::State::Missing
    };
    let is_pending = |report: &RestoreReport| report.awaited_volumes.iter().any(is_due);
    let mut report = poll(context, CHECK_WAIT_MAX, is_pending).await?;
    ensure!(
        !is_pending(&report),
        "the host has not checked the volumes yet; it does once swarmd and Docker run there as a \
         manager"
    );

    report
        .awaited_volumes
        .retain(|volume| names.contains(&volume.name));
    Ok(report)
}

pub async fn check_downgrade(context: &Context) -> anyhow::Result<()> {
    let request = CheckDowngradeRequest {};
    let response = client(context).check_downgrade(request).await?.into_inner();

    // An operator may turn back in the middle of an upgrade. A leader of the previous version would
    // then check a downgrade to the version before that.
    ensure!(
        response.release == PREVIOUS_VERSION,
        "cannot check a downgrade to {PREVIOUS_VERSION}: the leader runs another version than this \
         swarmctl, so nothing was checked; run `systemctl restart swarmd` on the leader until a \
         manager of this version leads, and try again"
    );

    let version = &response.release;
    if response.obstacles.is_empty() {
        let text = format!("Version {version} can run this cluster.\n");
        return print_text_or_message(context.format, &text, &response);
    }
    let text: String = response
        .obstacles
        .iter()
        .map(|obstacle| sanitize(obstacle) + "\n")
        .collect();
    print_text_or_message(context.format, &text, &response)?;
    bail!("version {version} would not honour all of this cluster's state")
}

/// Warns if the cluster is paused, which the explanation of a single service or task does not say.
pub async fn warn_if_paused(context: &Context) {
    if fetch(context)
        .await
        .is_ok_and(|report| report.phase().is_paused())
    {
        note!("{STAYS_PAUSED}");
    }
}

/// Fails during a restore, when the stored tasks do not show which containers run. A leader that
/// gives no report, such as a Docker Engine, counts as running.
pub async fn ensure_running(context: &Context) -> anyhow::Result<()> {
    ensure!(
        fetch(context).await.unwrap_or_default().phase() == RestorePhase::Running,
        "the change is stored, but the containers run on, because the cluster is paused after a \
         restore; run `swarmctl cluster resume`"
    );
    Ok(())
}

fn client(context: &Context) -> RestoreClient<Channel> {
    RestoreClient::new(context.channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX)
}

pub async fn fetch(context: &Context) -> anyhow::Result<RestoreReport> {
    let request = GetRestoreReportRequest {};
    let response = client(context).get_restore_report(request).await?;
    Ok(response.into_inner())
}

/// Returns the first report that is not pending, or the last one within `limit`.
async fn poll(
    context: &Context,
    limit: Duration,
    is_pending: impl Fn(&RestoreReport) -> bool,
) -> anyhow::Result<RestoreReport> {
    let deadline = Instant::now() + limit;
    loop {
        let report = fetch(context).await?;
        if !is_pending(&report) || Instant::now() >= deadline {
            return Ok(report);
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Asks this host's Engine, if any, for the service and image of each container. Agents report
/// neither.
async fn local_containers() -> ContainerNames {
    let host = std::env::var("DOCKER_HOST").unwrap_or_default();
    let socket = host
        .strip_prefix("unix://")
        .unwrap_or("/var/run/docker.sock");
    let engine = Upstream::engine(socket.into());
    let Ok(Ok(list)) = timeout(ENGINE_TIMEOUT, engine.get("/containers/json?all=1")).await else {
        return ContainerNames::new();
    };

    let named = list
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(|container| {
            let service = container["Labels"]["com.docker.swarm.service.name"].as_str()?;
            let names = (service.to_owned(), container["Image"].as_str()?.to_owned());
            Some((container["Id"].as_str()?.to_owned(), names))
        });
    named.collect()
}
