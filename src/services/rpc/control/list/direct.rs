//! Reads that bypass gRPC, for clients in the leader's process. For a small response, HTTP/2 and
//! protobuf encoding cost more than the read itself.

use std::sync::Arc;

use futures::TryFutureExt as _;
use tonic::{Request, Response};

use super::{Scan, paged};
use crate::api::list::Pages;
use crate::services::model::{registries, restore};
use crate::services::rpc::control::{ControlService, METADATA_READ, ReadFrom};
use crate::services::server::proxy::LeaderLookup;
use crate::storage::{CatchUp, StoreError};

/// In-process access to the Control service, with the privileges of the control socket.
pub struct DirectReader {
    service: ControlService,
    /// `None` if the store belongs to no raft member.
    leader: Option<LeaderLookup>,
}

impl DirectReader {
    /// Creates a reader. The reader keeps the store open, so clients must hold it as a `Weak`, or
    /// they would keep a stopped manager's database open.
    pub(crate) fn new(service: ControlService, leader: LeaderLookup) -> Arc<DirectReader> {
        Arc::new(DirectReader {
            service,
            leader: Some(leader),
        })
    }

    /// Creates a reader for the copy on which a plan runs. It leaves all RPCs to the gRPC channel.
    pub(crate) fn without_raft(service: ControlService) -> Arc<DirectReader> {
        Arc::new(DirectReader {
            service,
            leader: None,
        })
    }

    /// Calls [`registries::login_for_lookup`] on this manager's copy of the store. There is no RPC
    /// for that, because no client may read a login.
    pub(crate) fn login_for_lookup(
        &self,
        image: &str,
        sent: &[u8],
    ) -> Result<Option<String>, StoreError> {
        self.service
            .store
            .view(|view| registries::login_for_lookup(view, image, sent))
    }

    /// Returns true if this manager's copy of the store has the cluster as paused after a restore.
    pub(crate) fn is_paused(&self) -> bool {
        self.service.store.view(restore::is_paused)
    }

    /// Returns the differences that snapshots have made to this manager's store since the last call.
    pub(crate) fn take_catch_up(&self) -> Option<CatchUp> {
        self.service.store.take_catch_up()
    }

    /// Starts a paged list. Returns `None` in the same cases as [`DirectReader::read`].
    pub(crate) async fn pages<R: Scan>(&self, request: Request<R>) -> Option<Pages<R::Object>> {
        let service = self.service.acting_for(&request).ok()?;
        self.read(|_| paged(service, request).err_into()).await
    }

    /// Returns the response of a read RPC if it succeeds and is linearizable. On `None` the
    /// caller must repeat the call on the control socket, which forwards it to the leader.
    pub(crate) async fn read<'a, T, F>(
        &'a self,
        rpc: impl FnOnce(&'a ControlService) -> F,
    ) -> Option<T>
    where
        F: Future<Output = tonic::Result<Response<T>>>,
    {
        if !self.leader.as_ref()?.is_leader() {
            return None;
        }
        let (metadata, message, _) = rpc(&self.service).await.ok()?.into_parts();
        (metadata.get(METADATA_READ)? == ReadFrom::Leader.as_str()).then_some(message)
    }
}
