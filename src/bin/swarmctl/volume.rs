//! `swarmctl volume`: the nodes that hold local and cluster volumes.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::bail;

use crate::cluster::restore::accept_volumes;
use crate::context::Context;
use crate::resolve::Names;
use swarm_manager::api::admin::{
    AcceptVolumesRequest, ClusterVolumeSummary, ListLocalVolumesRequest, ListLocalVolumesResponse,
    LocalVolume, ReleaseVolumeRequest, VolumeCopy,
};
use swarm_manager::api::naming::describe_volumes;
use swarm_manager::cells;
use swarm_manager::cli::output::{print_line, print_text_or_message, table};
use swarm_manager::note;

const CLUSTER_COLUMNS: [&str; 6] = [
    "CLUSTER VOLUME",
    "DRIVER",
    "AVAILABILITY",
    "NODE",
    "STATE",
    "ERROR",
];

#[derive(clap::Subcommand)]
pub enum Command {
    /// List the nodes on which replicas have used local volumes or host directories, and the cluster volumes
    Ls,
    /// Let tasks use a volume or directory that was absent or empty on a restored or replaced host
    ///
    /// Run this once the volume's files have been copied completely. The host checks that
    /// the volume is no longer empty, and the tasks that wait for it then start.
    #[command(after_help = "Example:\n  swarmctl volume accept shop_data")]
    Accept {
        /// Names of volumes, or paths of host directories
        #[arg(required = true)]
        volumes: Vec<String>,
        /// Start the tasks even without the data
        #[arg(long)]
        allow_empty: bool,
    },
    /// Stop waiting for the node that has a volume, so that tasks start elsewhere
    ///
    /// For a local volume, the tasks then start without their data, and doctor stops warning of
    /// data that was left behind. No data is deleted. A node that is up and uses the volume is
    /// skipped.
    ///
    /// A cluster volume is detached from nodes that are down. With --node, it is also detached from
    /// a node that fails to unmount it. Make sure that the node is off: if it still writes, the
    /// data gets corrupted. The command also ends the retries of a detach that keeps failing.
    #[command(after_help = "Example:\n  swarmctl volume release shop_data --node worker-1")]
    Release {
        /// Names of volumes, or paths of host directories
        #[arg(required = true)]
        volumes: Vec<String>,
        /// Release only from this node, which may have been removed
        #[arg(long)]
        node: Option<String>,
    },
}

pub async fn run(context: &mut Context, command: Command) -> anyhow::Result<()> {
    match command {
        Command::Ls => list(context).await,
        Command::Accept {
            volumes: names,
            allow_empty,
        } => accept_volumes(context, AcceptVolumesRequest { names, allow_empty }).await,
        Command::Release { volumes, node } => release(context, volumes, node).await,
    }
}

/// Returns the records of at least the volumes with these `names`, or else of all.
async fn records(
    context: &mut Context,
    names: Vec<String>,
) -> anyhow::Result<ListLocalVolumesResponse> {
    let response = context
        .nodes
        .list_local_volumes(ListLocalVolumesRequest { names });
    Ok(response.await?.into_inner())
}

async fn list(context: &mut Context) -> anyhow::Result<()> {
    let names = Names::load(context).await?;
    let response = records(context, Vec::new()).await?;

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

    // Print a table for each kind of volume that exists, or an empty one if there are none.
    let mut tables = Vec::new();
    if !response.volumes.is_empty() || response.cluster_volumes.is_empty() {
        tables.push(table(&["NAME", "SERVICE", "SLOT", "NODE", "DATA"], rows));
    }
    if !response.cluster_volumes.is_empty() {
        let volumes = response.cluster_volumes.iter();
        let rows = volumes.flat_map(|volume| cluster_rows(&names, volume));
        tables.push(table(&CLUSTER_COLUMNS, rows));
    }
    print_text_or_message(context.format, &tables.join("\n"), &response)
}

/// Returns a row for each node that has the volume, or one without a node.
fn cluster_rows(names: &Names, volume: &ClusterVolumeSummary) -> Vec<Vec<String>> {
    let row = |node: &str, state: &str, error: &str| {
        cells![
            volume.name,
            volume.driver,
            volume.availability,
            node,
            state,
            error
        ]
    };

    if volume.attachments.is_empty() {
        return vec![row("-", &volume.state, &volume.error)];
    }
    let attachments = volume.attachments.iter();
    attachments
        .map(|attachment| {
            let node = names.node(&attachment.node_id);
            row(&node, &attachment.state, &attachment.error)
        })
        .collect()
}

async fn release(
    context: &mut Context,
    mut volumes: Vec<String>,
    node: Option<String>,
) -> anyhow::Result<()> {
    // A shell completes the path of a directory with a slash.
    for name in &mut volumes {
        name.truncate(name.trim_end_matches('/').len());
    }

    let names = Names::load(context).await?;
    let listed = records(context, volumes.clone()).await?;

    // Check all names first, so that a typo releases nothing.
    let before = &listed.volumes;
    let is_recorded = |name: &String| {
        before.iter().any(|volume| volume.name == *name)
            || listed.volumes_with_device.contains(name)
            || listed
                .cluster_volumes
                .iter()
                .any(|volume| volume.name == *name)
    };
    if let Some(name) = volumes.iter().find(|name| !is_recorded(name)) {
        bail!("record of volume {name} not found; see `swarmctl volume ls`");
    }
    let node_id = match node {
        Some(reference) => find_holder(&names, &listed, &reference)?,
        None => String::new(),
    };

    for name in volumes {
        let request = ReleaseVolumeRequest {
            name: name.clone(),
            node_id: node_id.clone(),
        };
        let response = context.nodes.release_volume(request).await?.into_inner();

        for volume in &response.released {
            for copy in &volume.copies {
                let effect = effect_of_release(&names, before, volume, copy);
                let node = node_name(&names, copy);
                let service = &copy.service;
                let slot = volume.slot;
                let data = describe_volumes(&[&name]);
                note!("Gave up the data of {data} on node {node}: {service}.{slot} {effect}.");
            }
        }
        for node in response.detached_node_ids.iter().map(|id| names.node(id)) {
            note!("Detaching volume {name} from node {node}, without waiting for that node.");
        }
        for node in response.skipped_node_ids.iter().map(|id| names.node(id)) {
            note!(
                "Gave up detaching volume {name} from node {node}. If the storage service still \
                 shows the disk there, detach it by hand."
            );
        }
        print_line(name)?;
    }
    Ok(())
}

/// Returns the ID of the one node that has this ID or name, and a local or cluster volume.
fn find_holder(
    names: &Names,
    listed: &ListLocalVolumesResponse,
    reference: &str,
) -> anyhow::Result<String> {
    let mut ids = local_holders(names, &listed.volumes, reference);
    let attachments = listed
        .cluster_volumes
        .iter()
        .flat_map(|volume| &volume.attachments);
    let attached = attachments.map(|attachment| attachment.node_id.clone());
    ids.extend(attached.filter(|id| id == reference || names.node(id) == reference));

    let ids: Vec<String> = ids.into_iter().collect();
    match ids.as_slice() {
        [id] => Ok(id.clone()),
        [] => bail!("no such volume is recorded on node {reference}; see `swarmctl volume ls`"),
        ids => bail!(
            "several nodes are named {reference}; use an ID: {}",
            ids.join(", ")
        ),
    }
}

/// Says what a task does without `copy`, one of the copies in `released`. `before` has the records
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
        .list_local_volumes(ListLocalVolumesRequest::default())
        .await
    {
        // The leader is a Docker Engine, which does not record where volumes are.
        Err(status) if status.code() == tonic::Code::Unimplemented => return Ok(BTreeMap::new()),
        response => response?.into_inner(),
    };

    let mut homes: BTreeMap<_, Vec<String>> = BTreeMap::new();
    for volume in response.volumes {
        for copy in volume.copies {
            if copy.node_id == node_id && copy.is_home() {
                let names = homes.entry((copy.service, volume.slot)).or_default();
                names.push(volume.name.clone());
            }
        }
    }
    Ok(homes)
}

/// Returns the IDs of the nodes, existing or removed, that hold local volumes and have this ID or
/// name.
pub async fn holders(context: &mut Context, reference: &str) -> anyhow::Result<BTreeSet<String>> {
    let names = Names::load(context).await?;
    let volumes = records(context, Vec::new()).await?.volumes;
    Ok(local_holders(&names, &volumes, reference))
}

fn local_holders(names: &Names, volumes: &[LocalVolume], reference: &str) -> BTreeSet<String> {
    let copies = volumes.iter().flat_map(|volume| &volume.copies);
    let named = copies.filter(|copy| {
        copy.node_id == reference
            || copy.hostname == reference
            || names.node(&copy.node_id) == reference
    });
    named.map(|copy| copy.node_id.clone()).collect()
}

/// Returns the name of a copy's node, or the name that it had before it was removed.
fn node_name(names: &Names, copy: &VolumeCopy) -> String {
    let name = names.node(&copy.node_id);
    if name == copy.node_id && !copy.hostname.is_empty() && copy.hostname != name {
        return format!("{} (removed)", copy.hostname);
    }
    name
}
