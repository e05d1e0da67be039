//! `swarmctl volume`: the records of which nodes hold local volumes.

use crate::context::Context;
use crate::resolve::Names;
use swarm_manager::api::admin::{ListLocalVolumesRequest, ReleaseVolumeRequest};
use swarm_manager::cells;
use swarm_manager::cli::output::{Row, print_line, print_rows};

#[derive(clap::Subcommand)]
pub enum Command {
    /// List the nodes on which replicas have used local volumes
    Ls,
    /// Forget where a volume is, so that waiting tasks start elsewhere without its data
    ///
    /// Also clears the warning about data that was left behind. Running tasks keep their records,
    /// and no data is deleted.
    #[command(after_help = "Example:\n  swarmctl volume release shop_data")]
    Release { volume: String },
}

#[derive(serde::Serialize)]
struct VolumeRow {
    name: String,
    service: String,
    slot: u64,
    node: String,
    node_id: String,
    /// `current` or `left behind`.
    data: &'static str,
}

impl Row for VolumeRow {
    const COLUMNS: &'static [&'static str] = &["NAME", "SERVICE", "SLOT", "NODE", "DATA"];
    fn cells(&self) -> Vec<String> {
        cells![self.name, self.service, self.slot, self.node, self.data]
    }
}

pub async fn run(context: &mut Context, command: Command) -> anyhow::Result<()> {
    if let Command::Release { volume } = command {
        let name = volume.clone();
        let request = ReleaseVolumeRequest { name };
        context.nodes.release_volume(request).await?;
        return print_line(volume);
    }
    let names = Names::load(context).await?;
    let response = context.nodes.list_local_volumes(ListLocalVolumesRequest {});
    let mut rows = Vec::new();
    for volume in response.await?.into_inner().volumes {
        rows.extend(volume.copies.into_iter().map(|copy| VolumeRow {
            name: volume.name.clone(),
            service: copy.service,
            slot: volume.slot,
            node: names.node(&copy.node_id),
            node_id: copy.node_id,
            data: if copy.left_behind {
                "left behind"
            } else {
                "current"
            },
        }));
    }
    print_rows(context.format, &rows)
}
