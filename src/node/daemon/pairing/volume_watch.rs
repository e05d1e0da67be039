//! Reports to the leader about the volumes of the paired Engine.

use futures::StreamExt as _;
use serde_json::Value;
use tonic::transport::Channel;

use crate::api::admin::ForgetVolumeRequest;
use crate::api::admin::nodes_client::NodesClient;
use crate::docker_api::proxy::{Upstream, event_lines};
use crate::node::control::RPC_TIMEOUT;
use crate::node::daemon::mounts::text;
use crate::node::daemon::pair_record::Paired;
use crate::node::daemon::settings::Settings;
use crate::node::daemon::volumes::{VolumeChecker, is_anonymous};
use crate::storage::dir::state_dir::StateDir;

/// The stream of the Engine's events with the type `volume` and the action `destroy`.
const VOLUME_REMOVALS_URI: &str =
    "/events?filters=%7B%22type%22:%5B%22volume%22%5D,%22event%22:%5B%22destroy%22%5D%7D";

/// Tells `manager` of each volume that is removed, until the Engine exits. Returns at once if
/// the Engine is unreachable.
pub(super) async fn report_removals(
    engine: &Upstream,
    state_dir: &StateDir,
    manager: Option<Channel>,
) {
    let Ok(response) = engine.stream(VOLUME_REMOVALS_URI).await else {
        return;
    };
    let mut events = event_lines(response.into_body());
    while let Some(Ok(line)) = events.next().await {
        let event: Value = serde_json::from_str(&line).unwrap_or_default();
        let name = text(&event["Actor"]["ID"]);
        if let Some(manager) = &manager
            && !is_anonymous(name)
            && let Err(error) = forget_volume(state_dir, manager.clone(), name).await
        {
            tracing::warn!(name, %error, "cannot report removed volume");
        }
    }
}

/// Checks the volumes that the leader awaits on this host. Never returns.
pub(super) async fn check_awaited(
    engine: &Upstream,
    state_dir: &StateDir,
    manager: Option<Channel>,
) -> ! {
    if let Some(manager) = manager
        && let Ok(settings) = Settings::load(state_dir)
        && let Some(Paired { node_id, .. }) = settings.pair.paired
        && let Some(data_root) = settings.pair.data_root
    {
        let checker = VolumeChecker {
            engine: engine.clone(),
            manager,
            node_id,
            data_root,
            is_new_host: false,
        };
        checker.run().await
    }
    std::future::pending().await
}

async fn forget_volume(state_dir: &StateDir, manager: Channel, name: &str) -> anyhow::Result<()> {
    let record = Settings::load(state_dir)?.pair;
    let mut request = tonic::Request::new(ForgetVolumeRequest {
        name: name.to_owned(),
        node_id: record.node_id().unwrap_or_default().to_owned(),
    });
    request.set_timeout(RPC_TIMEOUT);
    NodesClient::new(manager).forget_volume(request).await?;
    Ok(())
}
