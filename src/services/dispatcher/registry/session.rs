//! Session handles shared by the registry and the streams.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::SystemTime;

use tokio_util::sync::CancellationToken;

use crate::api::ids;
use crate::services::dispatcher::error::DispatcherError;

/// The reason a session ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EndReason {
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
    pub fn error(self) -> DispatcherError {
        match self {
            EndReason::Replaced => DispatcherError::SessionInvalid,
            EndReason::Expired | EndReason::Removed => DispatcherError::NotRegistered,
            EndReason::Stopped => DispatcherError::Stopped,
        }
    }
}

/// A node's session. The ID is a secret shared by the node and this leader.
pub struct LiveSession {
    pub node_id: Arc<str>,
    /// 25 random characters, kept only in memory.
    pub id: String,
    ended: CancellationToken,
    reason: OnceLock<EndReason>,
    streams: AtomicUsize,
}

impl LiveSession {
    pub fn new(node_id: Arc<str>) -> LiveSession {
        LiveSession {
            node_id,
            id: ids::new_id(),
            ended: CancellationToken::new(),
            reason: OnceLock::new(),
            streams: AtomicUsize::new(0),
        }
    }

    /// Ends the session. The first reason wins.
    pub fn end(&self, reason: EndReason) {
        let _ = self.reason.set(reason);
        self.ended.cancel();
    }

    pub async fn ended(&self) -> EndReason {
        self.ended.cancelled().await;
        // The reason is set before the token fires.
        self.reason.get().copied().unwrap_or(EndReason::Stopped)
    }

    pub fn has_streams(&self) -> bool {
        self.streams.load(Ordering::Relaxed) > 0
    }

    /// Reserves a stream. Fails if `streams_max` are already open.
    pub fn open_stream(
        self: &Arc<LiveSession>,
        streams_max: usize,
    ) -> Result<OpenStream, DispatcherError> {
        let open = self.streams.fetch_add(1, Ordering::Relaxed);
        // On failure, dropping this undoes the increment.
        let stream = OpenStream(Arc::clone(self));
        if open >= streams_max {
            return Err(DispatcherError::TooManyStreams {
                node_id: self.node_id.to_string(),
                open,
            });
        }
        Ok(stream)
    }
}

/// A stream reservation, released on drop.
pub struct OpenStream(Arc<LiveSession>);

impl std::ops::Deref for OpenStream {
    type Target = LiveSession;

    fn deref(&self) -> &LiveSession {
        &self.0
    }
}

impl Drop for OpenStream {
    fn drop(&mut self) {
        self.0.streams.fetch_sub(1, Ordering::Relaxed);
    }
}

/// One session in a node's history.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SessionRecord {
    pub started_at: SystemTime,
    /// The node's remote address, if known.
    pub peer: Option<String>,
    /// When and why the session ended.
    pub ended: Option<(SystemTime, EndReason)>,
}
