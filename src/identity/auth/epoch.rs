//! The recovery epoch in request metadata.
//!
//! Both sides of a forced recovery trust the same certificates. A node with raft data therefore
//! names its epoch when it calls the CA or the dispatcher, or forwards a request. Otherwise the
//! other side could change its role, root CA or unlock key.

use http::HeaderMap;
use tonic::{Request, Status};

/// The metadata key of an epoch ID, in decimal.
pub const METADATA_EPOCH: &str = "swarm-epoch";

/// Wraps `message` in a request that only managers of `epoch` serve, or any manager if it is `None`.
pub fn request<T>(message: T, epoch: Option<u64>) -> Request<T> {
    let mut request = Request::new(message);
    if let Some(epoch) = epoch {
        request.metadata_mut().insert(METADATA_EPOCH, epoch.into());
    }
    request
}

/// Fails if `headers` name an epoch other than `own`.
pub fn check(headers: &HeaderMap, own: u64) -> Result<(), Status> {
    match headers.get(METADATA_EPOCH) {
        Some(epoch) if *epoch != own.to_string() => Err(Status::unavailable(
            "the manager is on another side of a forced recovery",
        )),
        _ => Ok(()),
    }
}
