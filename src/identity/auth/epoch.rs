//! The recovery epoch in request metadata.
//!
//! An *epoch* is one raft history of a cluster, named by a random ID. `--force-new-cluster` starts
//! a new epoch, and managers of the old one may still be running. Certificates cannot tell the two
//! groups apart, because both use the same CA. A node with raft data therefore names its epoch when
//! it calls the CA or the dispatcher, or forwards a request. Otherwise a manager of another epoch
//! could change the node's role, root CA or unlock key.

use http::HeaderMap;
use tonic::{Request, Status};

/// The metadata key of an epoch ID, in decimal.
pub(crate) const METADATA_EPOCH: &str = "swarm-epoch";

/// Wraps `message` in a request that only managers of `epoch` serve. With `None`, any manager does.
pub(crate) fn request<T>(message: T, epoch: Option<u64>) -> Request<T> {
    let mut request = Request::new(message);
    if let Some(epoch) = epoch {
        request.metadata_mut().insert(METADATA_EPOCH, epoch.into());
    }
    request
}

/// Fails if `headers` name an epoch other than `own_epoch`.
pub(crate) fn check(headers: &HeaderMap, own_epoch: u64) -> Result<(), Status> {
    match headers.get(METADATA_EPOCH) {
        Some(epoch) if *epoch != own_epoch.to_string() => Err(Status::unavailable(
            "the manager is on another side of a forced recovery",
        )),
        _ => Ok(()),
    }
}
