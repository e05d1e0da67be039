//! What managers that run this product tell each other of themselves.
//!
//! A Docker Engine does not know the question; that is how it is told apart.
//!
//! Asking another manager whether its raft member serves: before a newcomer is admitted, before a candidate
//! gets a vote, and when nothing else has been said for a while.

use std::sync::OnceLock;
use std::time::Duration;

use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::api::admin::CapabilitiesRequest;
use crate::api::admin::peer_client::PeerClient;
use crate::api::types::HealthCheckRequest;
use crate::api::types::health_check_response::ServingStatus;
use crate::api::types::health_client::HealthClient;

pub use crate::api::admin::CapabilitiesResponse as Capabilities;

/// What this program understands. It rises with whatever managers may only do once all of them understand it.
pub const FEATURE_LEVEL: u32 = 2;
/// What every manager of this product understands.
pub const FEATURE_LEVEL_MIN: u32 = 1;

/// A release: its version, and the feature level that it understands.
pub struct Release {
    pub version: String,
    pub feature_level: u32,
}

/// This program's.
pub fn release() -> Release {
    #[cfg(feature = "failpoints")]
    if let Some(other) = posed_as() {
        return other;
    }
    Release {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        feature_level: FEATURE_LEVEL,
    }
}

/// In builds for crash tests only: `version:level` in the environment has a manager pose as another release.
#[cfg(feature = "failpoints")]
fn posed_as() -> Option<Release> {
    let text = std::env::var("SWARM_TEST_RELEASE").ok()?;
    let (version, level) = text.rsplit_once(':')?;
    Some(Release {
        version: version.to_owned(),
        feature_level: level.parse().ok()?,
    })
}

/// Tells this process from every other one: two of them with copies of one state directory bear the same names.
pub fn instance() -> u64 {
    static INSTANCE: OnceLock<u64> = OnceLock::new();
    *INSTANCE.get_or_init(rand::random)
}

/// What a manager of this program says of itself, apart from its leader. `raft_id` is 0 as long as it has no raft data.
pub fn own(node_id: &str, raft_id: u64, last_index: u64, tick: Duration) -> Capabilities {
    let release = release();
    Capabilities {
        feature_level: release.feature_level,
        raft_tick_ms: u64::try_from(tick.as_millis()).unwrap_or(u64::MAX),
        version: release.version,
        node_id: node_id.to_owned(),
        raft_id,
        last_index,
        instance: instance(),
        leader: 0,
    }
}

/// Asks the manager at the other end; nothing from one that is not ours.
pub async fn ask(channel: Channel) -> Result<Option<Capabilities>, Status> {
    match PeerClient::new(channel)
        .capabilities(CapabilitiesRequest {})
        .await
    {
        Ok(answer) => Ok(Some(answer.into_inner())),
        Err(status) if status.code() == Code::Unimplemented => Ok(None),
        Err(status) => Err(status),
    }
}

/// Name of the raft member in the health service.
pub const HEALTH_SERVICE: &str = "Raft";
/// What is wrong when it does not serve.
pub const NOT_SERVING: &str = "its raft member does not serve";

/// Whether the raft member of the manager at the other end serves.
pub async fn serves(channel: Channel) -> Result<bool, Status> {
    let request = HealthCheckRequest {
        service: HEALTH_SERVICE.to_owned(),
    };
    let answer = HealthClient::new(channel).check(request).await?;
    Ok(answer.into_inner().status() == ServingStatus::Serving)
}
