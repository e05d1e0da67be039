//! `swarmctl volume`: the records of which nodes hold local volumes.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::bail;

use crate::context::Context;
use crate::resolve::Names;
use swarm_manager::api::admin::{
    ListLocalVolumesRequest, ListLocalVolumesResponse, LocalVolume, ReleaseVolumeRequest,
    VolumeCopy,
};
use swarm_manager::cells;
use swarm_manager::cli::output::{print_line, print_text_or_message, table};

#[derive(clap::Subcommand)]
pub enum Command {
    /// List the nodes on which replicas have used local volumes
    Ls,
    /// Give up the data of volumes, so that waiting tasks start elsewhere without it
    ///
    /// Also clears the warning about data that was left behind. A copy that a task uses on a node
    /// that is not down is kept. No data is deleted.
    #[command(after_help = "Example:\n  swarmctl volume release shop_data --node worker-1")]
    Release {
        #[arg(required = true)]
        volumes: Vec<String>,
        /// Give up only the data on this node, which may have been removed
        #[arg(long)]
        node: Option<String>,
    },
}

pub async fn run(context: &mut Context, command: Command) -> anyhow::Result<()> {
    match command {
        Command::Ls => list(context).await,
        Command::Release { volumes, node } => release(context, volumes, node).await,
    }
}

async fn records(context: &mut Context) -> anyhow::Result<ListLocalVolumesResponse> {
    let response = context.nodes.list_local_volumes(ListLocalVolumesRequest {});
    Ok(response.await?.into_inner())
}

async fn list(context: &mut Context) -> anyhow::Result<()> {
    let names = Names::load(context).await?;
    let response = records(context).await?;
    let rows = response.volumes.iter().flat_map(|volume| {
        volume.copies.iter().map(|copy| {
            let data = if copy.left_behind {
                "left behind"
            } else if copy.is_hint {
                "not bound"
            } else {
                "current"
            };
            cells![
                volume.name,
                copy.service,
                volume.slot,
                node_name(&names, copy),
                data
            ]
        })
    });
    let text = table(&["NAME", "SERVICE", "SLOT", "NODE", "DATA"], rows);
    print_text_or_message(context.format, &text, &response)
}

async fn release(
    context: &mut Context,
    volumes: Vec<String>,
    node: Option<String>,
) -> anyhow::Result<()> {
    let names = Names::load(context).await?;
    let node_id = match node {
        Some(reference) => match Vec::from_iter(holders(context, &reference).await?).as_slice() {
            [id] => id.clone(),
            [] => bail!("no volume is recorded on node {reference}; see `swarmctl volume ls`"),
            ids => bail!(
                "several nodes are named {reference}; use an ID: {}",
                ids.join(", ")
            ),
        },
        None => String::new(),
    };
    let before = records(context).await?.volumes;
    let is_recorded = |name: &String| before.iter().any(|volume| volume.name == *name);
    if let Some(name) = volumes.iter().find(|name| !is_recorded(name)) {
        bail!("record of volume {name} not found; see `swarmctl volume ls`");
    }
    for name in volumes {
        let request = ReleaseVolumeRequest {
            name: name.clone(),
            node_id: node_id.clone(),
        };
        let response = context.nodes.release_volume(request).await?.into_inner();
        for volume in &response.released {
            for copy in &volume.copies {
                let effect = effect_of_release(&names, &before, volume, copy);
                let (node, service, slot) = (node_name(&names, copy), &copy.service, volume.slot);
                eprintln!(
                    "Gave up the data of volume {name} on node {node}: {service}.{slot} {effect}."
                );
            }
        }
        print_line(name)?;
    }
    Ok(())
}

/// Says what a task does without `copy`, one of the copies in `released`. `before` has all records
/// from before the release.
fn effect_of_release(
    names: &Names,
    before: &[LocalVolume],
    released: &LocalVolume,
    copy: &VolumeCopy,
) -> String {
    if copy.left_behind {
        return "will not return to it".to_owned();
    }
    let older = before
        .iter()
        .filter(|volume| volume.name == released.name && volume.slot == released.slot)
        .flat_map(|volume| &volume.copies)
        .find(|other| other.service == copy.service && !released.copies.contains(other));
    match older.map(|older| node_name(names, older)) {
        Some(node) => format!("returns to its older data on node {node}"),
        None => "may now start without it".to_owned(),
    }
}

/// Returns the names of the volumes that have their home on a node, by the name of their service
/// and their slot.
pub async fn homes_on(
    context: &mut Context,
    node_id: &str,
) -> anyhow::Result<BTreeMap<(String, u64), Vec<String>>> {
    let response = match context
        .nodes
        .list_local_volumes(ListLocalVolumesRequest {})
        .await
    {
        // An Engine leads, which keeps no homes.
        Err(status) if status.code() == tonic::Code::Unimplemented => return Ok(BTreeMap::new()),
        response => response?.into_inner(),
    };
    let mut homes: BTreeMap<_, Vec<String>> = BTreeMap::new();
    for volume in response.volumes {
        for copy in volume.copies {
            if copy.node_id == node_id && !copy.is_hint && !copy.left_behind {
                let names = homes.entry((copy.service, volume.slot)).or_default();
                names.push(volume.name.clone());
            }
        }
    }
    Ok(homes)
}

/// Returns the IDs of the nodes, existing or removed, that hold volumes and have this ID or name.
pub async fn holders(context: &mut Context, reference: &str) -> anyhow::Result<BTreeSet<String>> {
    let names = Names::load(context).await?;
    let volumes = records(context).await?.volumes.into_iter();
    let copies = volumes.flat_map(|volume| volume.copies);
    let named = copies.filter(|copy| {
        copy.node_id == reference
            || copy.hostname == reference
            || names.node(&copy.node_id) == reference
    });
    Ok(named.map(|copy| copy.node_id).collect())
}

/// Returns the name of a copy's node, or the name that it had before it was removed.
fn node_name(names: &Names, copy: &VolumeCopy) -> String {
    let name = names.node(&copy.node_id);
    if name == copy.node_id && !copy.hostname.is_empty() && copy.hostname != name {
        return format!("{} (removed)", copy.hostname);
    }
    name
}
