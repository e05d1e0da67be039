//! `swarmctl service ls`.

use std::collections::BTreeMap;

use crate::context::{Context, request_with_flag};
use crate::resolve;
use crate::view::{self, ListArgs, ListRow};
use swarm_manager::api::network::is_ingress_port;
use swarm_manager::api::types::list_service_statuses_response::ServiceStatus;
use swarm_manager::api::types::service_spec::Mode;
use swarm_manager::api::types::update_status::UpdateState;
use swarm_manager::api::types::*;
use swarm_manager::api::{task, time};
use swarm_manager::cli::output::Row;
use swarm_manager::docker_api::mode_name;
use swarm_manager::note;
use swarm_manager::services::model::cron;
use swarm_manager::services::model::workload::{Goal, Workload, last_run};
use swarm_manager::services::rpc::control::METADATA_PROGRESS;

#[derive(serde::Serialize)]
struct ServiceRow<'a> {
    id: String,
    name: String,
    labels: BTreeMap<String, String>,
    mode: String,
    /// Numbers of running, desired and completed tasks.
    running: u64,
    desired: u64,
    completed: u64,
    /// Number of tasks that a job must complete.
    completions: u64,
    /// State of the last update.
    update: &'static str,
    image: String,
    ports: String,
    /// The times of a scheduled job, in RFC 3339 format. Empty if there is none.
    last_run: String,
    next_run: String,
    #[serde(skip)]
    args: &'a ListArgs,
}

impl Row for ServiceRow<'_> {
    const COLUMNS: &'static [&'static str] = &["ID", "NAME", "MODE", "REPLICAS", "IMAGE", "PORTS"];
    fn cells(&self) -> Vec<String> {
        let mut replicas = format!("{}/{}", self.running, self.desired);
        if self.mode.ends_with("job") {
            replicas += &format!(" ({}/{} completed)", self.completed, self.completions);
        }
        if self.update == "stopped" {
            replicas += " (stopped)";
        }
        for (which, time) in [("last", &self.last_run), ("next", &self.next_run)] {
            if !time.is_empty() {
                replicas += &format!(", {which} run {time}");
            }
        }

        vec![
            self.args.short_id(&self.id),
            self.name.clone(),
            self.mode.clone(),
            replicas,
            self.args.short_image(&self.image),
            self.ports.clone(),
        ]
    }
}

impl ListRow for ServiceRow<'_> {
    const FILTERS: &'static [(&'static str, &'static str)] =
        &[("label", "labels"), ("mode", "mode")];
    fn id(&self) -> &str {
        &self.id
    }
}

pub async fn run(context: &mut Context, args: &ListArgs) -> anyhow::Result<()> {
    let services = resolve::services(context).await?;
    let request = ListServiceStatusesRequest {
        services: services.iter().map(|service| service.id.clone()).collect(),
    };
    let request = request_with_flag(request, Some(METADATA_PROGRESS));
    let response = context.control.list_service_statuses(request).await?;
    let response = if args.quiet {
        response.into_inner()
    } else {
        super::print_warnings(response)
    };

    let with_statuses = services.into_iter().zip(response.statuses);
    let mut rows: Vec<_> = with_statuses
        .map(|(service, status)| row(service, &status, args))
        .collect();
    rows.sort_by(|a, b| a.name.cmp(&b.name));

    for ServiceRow { name, update, .. } in &rows {
        if update.ends_with("paused") && !args.quiet {
            note!(
                "Warning: the rollout of {name} is paused; see `swarmctl service updates {name}`"
            );
        }
    }
    args.print(context, rows)
}

fn row<'a>(service: Service, status: &ServiceStatus, args: &'a ListArgs) -> ServiceRow<'a> {
    let update = match service.update_status().state() {
        _ if Workload::of(&service).goal == Goal::Stopped => "stopped",
        _ if task::is_job(&service) => "",
        UpdateState::Unknown => "",
        UpdateState::Updating => "updating",
        UpdateState::Paused => "paused",
        UpdateState::Completed => "completed",
        UpdateState::RollbackStarted => "rolling back",
        UpdateState::RollbackPaused => "rollback paused",
        UpdateState::RollbackCompleted => "rolled back",
    };

    let last_run = task::schedule(&service).and(last_run(&service));
    let next_run = cron::next_run(&service, time::now().seconds);
    let mut spec = service.spec.unwrap_or_default();
    let annotations = spec.annotations.take().unwrap_or_default();
    let ports = service.endpoint.unwrap_or_default().ports;
    ServiceRow {
        id: service.id,
        name: annotations.name,
        labels: annotations.labels,
        mode: mode_name(&spec).replace('-', " "),
        running: status.running_tasks,
        desired: status.desired_tasks,
        completed: status.completed_tasks,
        completions: match spec.mode {
            Some(Mode::ReplicatedJob(job)) => job.total_completions,
            Some(Mode::GlobalJob(_)) => status.completed_tasks + status.desired_tasks,
            _ => 0,
        },
        update,
        image: spec.task().container().image.clone(),
        ports: view::ports(ports.iter().filter(|port| is_ingress_port(port))),
        last_run: last_run.map_or(String::new(), |at| time::rfc3339_secs(at.seconds)),
        next_run: next_run.map_or(String::new(), time::rfc3339_secs),
        args,
    }
}
