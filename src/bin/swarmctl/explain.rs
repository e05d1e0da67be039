//! Why something does not run, and where it would: `task explain`, `service explain`, `service simulate`.

use prost::Message as _;

use crate::service::flags::SpecFlags;
use crate::{Context, resolve};
use swarm_manager::api::admin::{
    ExplainServiceRequest, ExplainTaskRequest, SimulateServiceRequest,
};
use swarm_manager::api::time;
use swarm_manager::api::types::ServiceSpec;
use swarm_manager::cli::explain;
use swarm_manager::cli::output::{Format, message_json, print_json, print_text};

/// What a service is called that is only tried, unless it is given a name.
const NAMELESS: &str = "simulated";

pub async fn task(context: &mut Context, desired: &str) -> anyhow::Result<()> {
    let task = resolve::task(context, desired).await?;
    let request = ExplainTaskRequest { task_id: task.id };
    let answer = context
        .orchestration
        .explain_task(request)
        .await?
        .into_inner();
    let told = answer.explanation.unwrap_or_default();
    let text = || explain::task(&told, &time::now());
    print(context, "TaskExplanation", &told, text)
}

pub async fn service(context: &mut Context, desired: &str) -> anyhow::Result<()> {
    let service = resolve::service(context, desired).await?;
    let request = ExplainServiceRequest {
        service_id: service.id,
    };
    let told = context
        .orchestration
        .explain_service(request)
        .await?
        .into_inner();
    let text = || explain::service(&told, &time::now());
    print(context, "ExplainServiceResponse", &told, text)
}

pub async fn simulate(context: &mut Context, flags: &SpecFlags) -> anyhow::Result<()> {
    let mut spec = ServiceSpec::default();
    flags.apply(context, &mut spec).await?;
    let name = &mut spec.annotations.get_or_insert_default().name;
    if name.is_empty() {
        NAMELESS.clone_into(name);
    }
    let request = SimulateServiceRequest {
        spec: spec.encode_to_vec(),
    };
    let told = context
        .orchestration
        .simulate_service(request)
        .await?
        .into_inner();
    print(context, "SimulateServiceResponse", &told, || {
        explain::simulation(&told)
    })
}

fn print<M: prost::Message>(
    context: &Context,
    message: &str,
    told: &M,
    text: impl Fn() -> String,
) -> anyhow::Result<()> {
    match context.format {
        Format::Table => print_text(&text())?,
        Format::Json => print_json(&message_json(&format!("swarmmanager.v1.{message}"), told)?)?,
    }
    Ok(())
}
