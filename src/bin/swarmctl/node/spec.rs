//! Updates of a node's spec.

use crate::context::{Context, request_with_flag};
use crate::errors::retry_conflicts;
use crate::resolve;
use swarm_manager::api::pair;
use swarm_manager::api::types::node_spec::Availability;
use swarm_manager::api::types::{NodeSpec, UpdateNodeRequest};
use swarm_manager::cli::output::print_line;

/// Sets the node's availability and prints its ID.
pub async fn set_availability(
    context: &mut Context,
    reference: &str,
    target: Availability,
) -> anyhow::Result<()> {
    update_and_print(context, reference, |spec| spec.set_availability(target)).await
}

/// Calls [`update_spec`] without a flag and prints the node's ID.
pub async fn update_and_print(
    context: &mut Context,
    reference: &str,
    edit: impl Fn(&mut NodeSpec),
) -> anyhow::Result<()> {
    let id = update_spec(context, reference, /* flag */ None, edit).await?;
    print_line(id)
}

/// Applies `edit` to the node's spec, retrying on version conflicts, and returns the node's ID.
/// With a `flag` for the request's metadata, even an unchanged spec is sent.
pub async fn update_spec(
    context: &mut Context,
    reference: &str,
    flag: Option<&'static str>,
    edit: impl Fn(&mut NodeSpec),
) -> anyhow::Result<String> {
    retry_conflicts(async || {
        let node = resolve::node(context, reference).await?;
        let mut spec = node.spec.clone().unwrap_or_default();
        edit(&mut spec);
        if Some(&spec) == node.spec.as_ref() && flag.is_none() {
            return Ok(node.id);
        }

        let update = UpdateNodeRequest {
            node_id: node.id.clone(),
            node_version: node.meta().version,
            spec: Some(spec),
        };
        let request = request_with_flag(update, flag);
        context.control.update_node(pair::merged(request)).await?;
        Ok(node.id)
    })
    .await
}
