//! `swarmctl task explain`, `service explain` and `service simulate`.

use prost::Message as _;

use crate::{Context, resolve};
use swarm_manager::api::admin::{
    ExplainServiceRequest, ExplainTaskRequest, SimulateServiceRequest,
};
use swarm_manager::api::time;
use swarm_manager::api::types::ServiceSpec;
use swarm_manager::cli::explain;
use swarm_manager::cli::output::{Format, print_message, print_text};

pub async fn task(context: &mut Context, reference: &str) -> anyhow::Result<()> {
    let task = resolve::task(context, reference).await?;
    let request = ExplainTaskRequest { task_id: task.id };
    let response = context
        .orchestration
        .explain_task(request)
        .await?
        .into_inner();
    let result = response.explanation.unwrap_or_default();
    let render = || explain::task(&result, &time::now());
    print(context, "TaskExplanation", &result, render)
}

pub async fn service(context: &mut Context, reference: &str) -> anyhow::Result<()> {
    let service = resolve::service(context, reference).await?;
    let request = ExplainServiceRequest {
        service_id: service.id,
    };
    let result = context
        .orchestration
        .explain_service(request)
        .await?
        .into_inner();
    let render = || explain::service(&result, &time::now());
    print(context, "ExplainServiceResponse", &result, render)
}

pub async fn simulate(context: &mut Context, spec: &ServiceSpec) -> anyhow::Result<()> {
    let request = SimulateServiceRequest {
        spec: spec.encode_to_vec(),
    };
    let result = context
        .orchestration
        .simulate_service(request)
        .await?
        .into_inner();
    print(context, "SimulateServiceResponse", &result, || {
        explain::simulation(&result)
    })
}

fn print<M: prost::Message>(
    context: &Context,
    type_name: &str,
    result: &M,
    render: impl Fn() -> String,
) -> anyhow::Result<()> {
    match context.format {
        Format::Table => print_text(&render())?,
        Format::Json => print_message(&format!("swarmmanager.v1.{type_name}"), result)?,
    }
    Ok(())
}
