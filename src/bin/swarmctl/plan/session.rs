//! The call in which a manager makes one plan.

use std::path::Path;

use anyhow::{Context as _, bail, ensure};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use super::docker::{DeployArgs, DockerCli};
use crate::context::{Context, RESPONSE_BYTES_MAX};
use crate::progress::with_spinner;
use swarm_manager::api::admin::plan_action::Kind;
use swarm_manager::api::admin::plans_client::PlansClient;
use swarm_manager::api::admin::{
    PlanAction, PlanCommandExited, PlanDeploy, PlanFailure, PlanReport, PlanRequest, PlanResponse,
    PlanResult, plan_request, plan_response,
};
use swarm_manager::cli::output::sanitize;
use swarm_manager::note;

const UNEXPECTED: &str = "cannot make a plan: the manager's answer is incomplete or out of order";

/// The ends of the lines with which the CLI warns of a failed lookup. The report has the cause too.
const LOOKUP_WARNING: [&str; 4] = [
    "could not be accessed on a registry to record",
    "independently,",
    "different nodes running different",
    "versions of the image.",
];

/// Plans a drain or the loss of nodes.
pub async fn plan_for_nodes(context: &Context, kind: Kind) -> anyhow::Result<PlanReport> {
    let action = PlanAction {
        kind: Some(kind),
        show_values: false,
    };
    let mut session = Session::start(context, action).await?;
    session.result().await?.report.context(UNEXPECTED)
}

/// Plans a deploy, and passes the Docker CLI's warnings and errors on to standard error.
///
/// A deploy is many requests, so one that fails may have changed something before: it prunes a
/// service, say, and is then refused a port. The report shows those changes beside the refusal.
/// There is no report if the CLI fails before its first write, as it does for an invalid file.
pub async fn plan_deploy(
    context: &Context,
    args: &DeployArgs,
    show_values: bool,
) -> anyhow::Result<PlanReport> {
    let docker = DockerCli::find().await?;
    let action = PlanAction {
        kind: Some(Kind::Deploy(PlanDeploy {})),
        show_values,
    };
    let mut session = Session::start(context, action).await?;

    let first_step = with_spinner("Copying the cluster", session.receive()).await?;
    let plan_response::Step::DockerSocket(socket) = first_step else {
        bail!(UNEXPECTED);
    };
    // The control socket may have been forwarded by ssh, or mounted into a container.
    ensure!(
        Path::new(&socket).exists(),
        "cannot make a plan: the socket {} of the cluster's copy is not visible here; run the \
         command on the manager's host, outside any container",
        sanitize(&socket)
    );

    // Run the real Docker CLI against the copy.
    let output = tokio::select! {
        output = docker.deploy(&socket, args) => output?,
        // The manager says nothing meanwhile, unless it gives the plan up.
        step = session.receive() => {
            step?;
            bail!(UNEXPECTED);
        }
    };

    // Let the copy settle, and print the CLI's messages even if the plan then fails.
    session.report_command_exit().await;
    let result = with_spinner("Planning", session.result()).await;
    let stderr = String::from_utf8_lossy(&output.stderr);
    let report = result.as_ref().ok().and_then(|it| it.report.as_ref());
    for line in unreported_lines(&stderr, report) {
        note!("docker would print: {line}");
    }
    let result = result?;
    let mut report = result.report.context(UNEXPECTED)?;

    for PlanFailure { subject, error } in &result.failed_lookups {
        let warning = format!("image {subject} could not be looked up, and may not exist: {error}");
        report.warnings.push(warning);
    }
    if output.status.success() {
        // The CLI goes on after some refusals, such as that of a prune.
        for PlanFailure { subject, error } in &result.refused_requests {
            report
                .warnings
                .push(format!("{subject} is refused: {error}"));
        }
        return Ok(report);
    }

    // The CLI has failed. If it got as far as writing, its last line becomes the plan's refusal.
    let was_killed = output.status.code().is_none();
    let has_sent_writes = !report.services.is_empty()
        || !report.objects.is_empty()
        || !result.refused_requests.is_empty();
    ensure!(
        has_sent_writes && !was_killed,
        "`docker stack deploy` failed ({}); nothing was changed",
        output.status
    );

    let last_line = stderr.trim_end().lines().next_back();
    report.refusal = last_line.unwrap_or("docker gave no reason").to_owned();
    report.fails = true;
    // The CLI takes the services of a file in random order, and stops at the first refusal.
    let order = "docker sends the services in the same order";
    report.assumptions.push(order.to_owned());
    Ok(report)
}

/// Returns the CLI's warnings and errors, except for those that the report has too.
fn unreported_lines<'a>(stderr: &'a str, report: Option<&PlanReport>) -> Vec<&'a str> {
    let mut lines: Vec<&str> = stderr.lines().filter(|line| !line.is_empty()).collect();
    if let Some(report) = report {
        lines.retain(|line| !LOOKUP_WARNING.iter().any(|end| line.ends_with(end)));
        lines.retain(|line| !report.warnings.iter().any(|it| it.ends_with(line)));
    }
    lines
}

/// An open call. Dropping it ends the plan.
struct Session {
    requests: mpsc::Sender<PlanRequest>,
    responses: Streaming<PlanResponse>,
}

impl Session {
    async fn start(context: &Context, action: PlanAction) -> anyhow::Result<Session> {
        let (requests, queue) = mpsc::channel(1);
        let step = Some(plan_request::Step::Start(action));
        requests.send(PlanRequest { step }).await?;

        let mut client =
            PlansClient::new(context.channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX);
        let response = client.plan(ReceiverStream::new(queue)).await?;
        Ok(Session {
            requests,
            responses: response.into_inner(),
        })
    }

    async fn report_command_exit(&mut self) {
        let step = Some(plan_request::Step::CommandExited(PlanCommandExited {}));
        // If the call has ended, the next response says why.
        let _ = self.requests.send(PlanRequest { step }).await;
    }

    async fn receive(&mut self) -> anyhow::Result<plan_response::Step> {
        let response = self.responses.message().await?;
        response
            .and_then(|response| response.step)
            .context(UNEXPECTED)
    }

    async fn result(&mut self) -> anyhow::Result<PlanResult> {
        match self.receive().await? {
            plan_response::Step::Result(result) => Ok(result),
            plan_response::Step::DockerSocket(_) => bail!(UNEXPECTED),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cli_repeats_nothing_that_the_report_says() {
        let stderr = "\
Ignoring unsupported options: build

image shop:24 could not be accessed on a registry to record
its digest. Each node will access shop:24 independently,
possibly leading to different nodes running different
versions of the image.

service db was stopped
";
        let report = PlanReport {
            warnings: vec!["after this deploy: service db was stopped".into()],
            ..Default::default()
        };
        assert_eq!(
            unreported_lines(stderr, Some(&report)),
            ["Ignoring unsupported options: build"]
        );
        assert_eq!(unreported_lines(stderr, None).len(), 6);
    }
}
