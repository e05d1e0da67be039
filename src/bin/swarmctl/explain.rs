//! `swarmctl task explain` and `service explain`.

use crate::cluster::restore::warn_if_paused;
use crate::context::Context;
use crate::resolve;
use swarm_manager::api::admin::{ExplainServiceRequest, ExplainTaskRequest};
use swarm_manager::api::time;
use swarm_manager::cli::explain;
use swarm_manager::cli::output::print_text_or_message;

pub async fn task(context: &mut Context, reference: &str) -> anyhow::Result<()> {
    let task_id = resolve::task(context, reference).await?.id;
    let request = ExplainTaskRequest { task_id };
    let response = context.orchestration.explain_task(request).await?;
    warn_if_paused(context).await;
    let explanation = response.into_inner().explanation.unwrap_or_default();
    let text = explain::task(&explanation, &time::now());
    print_text_or_message(context.format, &text, &explanation)
}

pub async fn service(context: &mut Context, reference: &str) -> anyhow::Result<()> {
    let service_id = resolve::service(context, reference).await?.id;
    let request = ExplainServiceRequest { service_id };
    let response = context.orchestration.explain_service(request).await?;
    warn_if_paused(context).await;
    let text = explain::service(response.get_ref(), &time::now());
    print_text_or_message(context.format, &text, response.get_ref())
}
