//! `swarmctl volume`: the records of which nodes hold local volumes.

use crate::context::Context;
use crate::resolve::Names;
use swarm_manager::api::admin::{ListLocalVolumesRequest, ReleaseVolumeRequest};
use swarm_manager::cells;
use swarm_manager::cli::output::{print_line, print_text_or_message, table};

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

pub async fn run(context: &mut Context, command: Command) -> anyhow::Result<()> {
    if let Command::Release { volume } = command {
        let name = volume.clone();
        let request = ReleaseVolumeRequest { name };
        context.nodes.release_volume(request).await?;
        return print_line(volume);
    }
    let names = Names::load(context).await?;
    let response = context.nodes.list_local_volumes(ListLocalVolumesRequest {});
    let response = response.await?.into_inner();
    let rows = response.volumes.iter().flat_map(|volume| {
        volume.copies.iter().map(|copy| {
            let (node, left) = (names.node(&copy.node_id), copy.left_behind);
            let data = if left { "left behind" } else { "current" };
            cells![volume.name, copy.service, volume.slot, node, data]
        })
    });
    let text = table(&["NAME", "SERVICE", "SLOT", "NODE", "DATA"], rows);
    print_text_or_message(context.format, &text, &response)
}
