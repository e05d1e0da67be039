//! Session handles shared by the registry and the streams.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use tokio::sync::{SetOnce, watch};

use super::inventory::Collector;
use crate::api::ids;
use crate::services::rpc::dispatcher::error::DispatcherError;

/// The reason a session ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EndReason {
    /// The node registered again, or must do so.
    Replaced,
    /// The heartbeat timed out.
    Expired,
    /// The node was removed from the cluster.
    Removed,
    /// Leadership ended or the manager is stopping.
    Stopped,
}

impl EndReason {
    /// Returns the error for the session's calls and streams.
    pub(crate) fn error(self) -> DispatcherError {
        match self {
            EndReason::Replaced => DispatcherError::SessionInvalid,
            EndReason::Expired | EndReason::Removed => DispatcherError::NotRegistered,
            EndReason::Stopped => DispatcherError::Stopped,
        }
    }
}

/// A node's session. The ID is a secret shared by the node and this leader.
pub(crate) struct LiveSession {
    pub node_id: Arc<str>,
    /// 25 random characters, kept only in memory.
    pub id: String,
    /// The IDs of the volumes that the node has unpublished, and has yet to unstage.
    pub unpublished: watch::Sender<BTreeSet<String>>,
    /// Collects the node's tasks after a restore. `None` if no restore concerned the node when it
    /// last connected.
    pub collector: Mutex<Option<Collector>>,
    ended: SetOnce<EndReason>,
    open_streams: AtomicUsize,
}

impl LiveSession {
    pub(crate) fn new(node_id: Arc<str>) -> LiveSession {
        LiveSession {
            node_id,
            id: ids::new_id(),
            unpublished: watch::Sender::default(),
            collector: Mutex::default(),
            ended: SetOnce::new(),
            open_streams: AtomicUsize::new(0),
        }
    }

    /// Ends the session. The first reason wins.
    pub(crate) fn end(&self, reason: EndReason) {
        let _ = self.ended.set(reason);
    }

    pub(crate) async fn ended(&self) -> EndReason {
        *self.ended.wait().await
    }

    pub(crate) fn has_streams(&self) -> bool {
        self.open_streams.load(Ordering::Relaxed) > 0
    }

    /// Counts a stream as open until the result is dropped.
    pub(crate) fn open_stream(self: &Arc<LiveSession>) -> OpenStream {
        self.open_streams.fetch_add(1, Ordering::Relaxed);
        OpenStream(Arc::clone(self))
    }
}

/// An open stream of a session.
pub(crate) struct OpenStream(Arc<LiveSession>);

impl std::ops::Deref for OpenStream {
    type Target = LiveSession;

    fn deref(&self) -> &LiveSession {
        &self.0
    }
}

impl Drop for OpenStream {
    fn drop(&mut self) {
        self.0.open_streams.fetch_sub(1, Ordering::Relaxed);
    }
}
