//! Snapshot sending, and SwarmKit's chunked `StreamRaftMessage` format.
//!
//! raft-rs only signals that a snapshot is due; the current state is read while it is sent. Docker
//! Engines have no [`resumable`] transfer, and get a stream in which each chunk repeats the message
//! header.
//!
//! The store writes a snapshot in *pieces* of bytes. A *chunk* is the request that carries one.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use raft::SnapshotStatus;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt as _};
use tonic::{Code, Status};

use super::{Shared, resumable};
use crate::api::raftpb::{self, Message, MessageType};
use crate::api::types::StreamRaftMessageRequest;
use crate::api::types::raft_client::RaftClient;
use crate::identity::tls::connect::connect_manager;
use crate::raft::inbox::Request;
use crate::raft::metrics::{SNAPSHOT_BYTES, SNAPSHOT_SEND_LATENCY};
use crate::runtime::blocking;
use crate::storage::metrics::observe;
use crate::storage::snapshot::OutgoingSnapshot;

/// Pieces of snapshot data that are read ahead of the network. Each becomes one chunk.
const PIECES_AHEAD: usize = 4;
/// The timeout for sending one piece.
const PIECE_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout for the response, which follows the receiver's last flush.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// The delay before a failure is reported, after which raft-rs tries again.
const FAILURE_BACKOFF: Duration = Duration::from_secs(1);

/// Sends one snapshot and reports the outcome to the local raft member.
pub(crate) async fn send(
    shared: Arc<Shared>,
    raft_id: u64,
    addr: String,
    message: raftpb::Message,
) {
    let id = format!("{raft_id:x}");
    tracing::info!(raft_id = id, "sending snapshot");

    let start = std::time::Instant::now();
    let status = match deliver(&shared, &addr, message).await {
        Ok(bytes) => {
            tracing::info!(raft_id = id, bytes, "sent snapshot");
            observe(&SNAPSHOT_SEND_LATENCY, start.elapsed());
            if let Some(counter) = &*SNAPSHOT_BYTES {
                counter.inc_by(bytes);
            }
            SnapshotStatus::Finish
        }
        Err(status) => {
            let error = status.message();
            tracing::warn!(raft_id = id, error, "cannot send snapshot");
            tokio::time::sleep(FAILURE_BACKOFF).await;
            SnapshotStatus::Failure
        }
    };

    shared.report(Request::SnapshotSent { raft_id, status });
}

/// Sends the snapshot in the best way that the peer supports, and returns its size.
async fn deliver(shared: &Shared, addr: &str, message: raftpb::Message) -> Result<u64, Status> {
    let permit = shared.snapshot_permits.try_acquire();
    let _permit = permit.map_err(|_| Status::resource_exhausted("too many snapshots in flight"))?;

    match resumable::send(shared, addr, message.clone()).await {
        Err(status) if status.code() == Code::Unimplemented => {
            deliver_chunked(shared, addr, message).await
        }
        result => result,
    }
}

/// Sends the snapshot over `StreamRaftMessage`. Returns its size.
async fn deliver_chunked(
    shared: &Shared,
    addr: &str,
    message: raftpb::Message,
) -> Result<u64, Status> {
    let channel = connect_manager(&shared.security, addr).await;
    let channel = channel.map_err(|error| Status::unavailable(error.to_string()))?;
    let outgoing = OutgoingSnapshot::from_store(&shared.store);
    let outgoing = outgoing.map_err(|error| Status::internal(error.to_string()))?;
    let metadata = outgoing.metadata();

    // A blocking thread reads the store, a few pieces ahead of the network.
    let (pieces, piece_rx) = mpsc::channel::<Vec<u8>>(PIECES_AHEAD);
    let runtime = shared.runtime.clone();
    let complete = Arc::new(AtomicBool::new(false));
    let reading = blocking({
        let complete = complete.clone();
        move || {
            let mut bytes = 0;
            let wrote_all = outgoing.write(|piece| {
                bytes += piece.len() as u64;
                runtime
                    .block_on(pieces.send_timeout(piece, PIECE_TIMEOUT))
                    .is_ok()
            });
            // Set this before dropping `pieces` ends the stream.
            complete.store(matches!(wrote_all, Ok(true)), Ordering::Release);
            (wrote_all, bytes)
        }
    });

    // The receiver may respond before the end of the stream, to reject it.
    let chunks = chunks(piece_rx, message, metadata, complete);
    let mut client = RaftClient::new(channel);
    let mut sent = std::pin::pin!(client.stream_raft_message(shared.directory.request(chunks)));
    tokio::pin!(reading);
    let (early_response, (wrote_all, bytes)) = tokio::select! {
        response = &mut sent => (Some(response), (&mut reading).await),
        result = &mut reading => (None, result),
    };
    let response = match early_response {
        Some(response) => response,
        None => tokio::time::timeout(RESPONSE_TIMEOUT, sent)
            .await
            .map_err(|_| Status::deadline_exceeded("snapshot was not acknowledged"))?,
    };

    // A response means success only if the whole snapshot was sent.
    match wrote_all {
        Ok(true) => response.map(|_| bytes),
        Ok(false) => response.and(Err(Status::cancelled("snapshot stream stalled"))),
        Err(error) => Err(Status::internal(error.to_string())),
    }
}

/// Wraps pieces in stream requests. Ends with an `abort_chunk` unless `complete` is set by then.
fn chunks(
    pieces: mpsc::Receiver<Vec<u8>>,
    message: raftpb::Message,
    metadata: raftpb::SnapshotMetadata,
    complete: Arc<AtomicBool>,
) -> impl Stream<Item = StreamRaftMessageRequest> + Send {
    let abort_chunk = abort_chunk(&message);
    let end = std::iter::once_with(move || {
        let complete = complete.load(Ordering::Acquire);
        (!complete).then_some(abort_chunk)
    });
    ReceiverStream::new(pieces)
        .map(move |piece| StreamRaftMessageRequest {
            message: Some(raftpb::Message {
                snapshot: Some(raftpb::Snapshot {
                    data: Some(piece),
                    metadata: Some(metadata.clone()),
                }),
                ..message.clone()
            }),
        })
        .chain(tokio_stream::iter(end.flatten()))
}

/// Returns a chunk that every receiver rejects, because its index differs. The end of the stream is
/// the only completion marker, so an incomplete snapshot must not end cleanly.
fn abort_chunk(message: &raftpb::Message) -> StreamRaftMessageRequest {
    StreamRaftMessageRequest {
        message: Some(raftpb::Message {
            index: Some(!message.index()),
            snapshot: None,
            ..message.clone()
        }),
    }
}

/// An invalid chunk. The first two texts are SwarmKit's.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ChunkError {
    #[error(
        "Raft message chunk with index {found} is different from the previously received raft \
         message index {first}"
    )]
    Index { found: u64, first: u64 },
    #[error("Raft message chunk is not of type {}", MessageType::MsgSnap as i32)]
    NotSnapshot,
    #[error("Raft message chunk without a message")]
    NoMessage,
    #[error("Raft message chunk without a snapshot")]
    NoSnapshot,
}

impl From<ChunkError> for Status {
    fn from(error: ChunkError) -> Status {
        Status::invalid_argument(error.to_string())
    }
}

/// Checks that a chunk continues a snapshot message whose first chunk had the index `first`.
pub(crate) fn validate_next_chunk(
    first: u64,
    chunk: Option<Message>,
) -> Result<Message, ChunkError> {
    let chunk = chunk.ok_or(ChunkError::NoMessage)?;
    let found = chunk.index();
    if found != first {
        return Err(ChunkError::Index { found, first });
    }
    if chunk.r#type == Some(MessageType::MsgSnap as i32) {
        Ok(chunk)
    } else {
        Err(ChunkError::NotSnapshot)
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::api::roles::MESSAGE_BYTES_MAX;
    use crate::api::roles::Role;
    use crate::api::types::{Annotations, Config, ConfigSpec};
    use crate::identity::testutil::TestCluster;
    use crate::raft::transport::testutil::FakePeer;
    use crate::raft::transport::{Outbox as _, Transport};
    use crate::storage::testutil::TestStore;
    use crate::storage::{StoreError, Tx};

    /// Returns the stream for a snapshot of one piece.
    async fn chunks_for_one_piece(is_complete: bool) -> Vec<raftpb::Message> {
        let complete = Arc::new(AtomicBool::new(false));
        let (pieces, piece_rx) = mpsc::channel(PIECES_AHEAD);
        let message = raftpb::Message {
            r#type: Some(raftpb::MessageType::MsgSnap as i32),
            ..Default::default()
        };
        let stream = chunks(piece_rx, message, Default::default(), complete.clone());
        pieces.send(vec![1]).await.unwrap();
        complete.store(is_complete, Ordering::Release);
        drop(pieces);
        let sent: Vec<_> = stream.collect().await;
        sent.into_iter().filter_map(|one| one.message).collect()
    }

    #[tokio::test]
    async fn incomplete_snapshot_never_ends_cleanly() {
        assert_eq!(chunks_for_one_piece(true).await.len(), 1);
        let aborted = chunks_for_one_piece(false).await;
        assert_eq!(aborted.len(), 2);
        assert_ne!(
            aborted[0].index(),
            aborted[1].index(),
            "receivers refuse it"
        );
        assert!(aborted[1].snapshot.is_none());
    }

    /// Returns a store with this many configs of 450 kB each.
    async fn store_with_configs(configs: usize) -> TestStore {
        let store = TestStore::new();
        for at in 0..configs {
            let create = move |tx: &mut Tx| -> Result<(), StoreError> {
                tx.create(Config {
                    id: format!("c{at:03}"),
                    spec: Some(ConfigSpec {
                        annotations: Some(Annotations {
                            name: format!("name{at}"),
                            ..Default::default()
                        }),
                        data: vec![at as u8; 450_000],
                        ..Default::default()
                    }),
                    ..Default::default()
                })?;
                Ok(())
            };
            store.update(create).await.unwrap();
        }
        store
    }

    fn snapshot_data(store: &TestStore) -> Vec<u8> {
        let mut data = Vec::new();
        let outgoing = OutgoingSnapshot::from_store(store).unwrap();
        let take = |piece: Vec<u8>| {
            data.extend(piece);
            true
        };
        assert!(outgoing.write(take).unwrap());
        data
    }

    fn snapshot() -> raftpb::Message {
        raftpb::Message {
            r#type: Some(raftpb::MessageType::MsgSnap as i32),
            from: Some(1),
            to: Some(2),
            index: Some(7),
            ..Default::default()
        }
    }

    #[tokio::test]
    async fn chunks_fit_the_message_limit() {
        // Just over 12 MiB, or three times the message limit.
        let store = store_with_configs(28).await;
        let outgoing = OutgoingSnapshot::from_store(&store).unwrap();
        let (pieces, piece_rx) = mpsc::channel(1000);
        assert!(
            outgoing
                .write(|piece| pieces.try_send(piece).is_ok())
                .unwrap()
        );
        drop(pieces);
        let complete = Arc::new(AtomicBool::new(true));
        let metadata = outgoing.metadata();
        let sent: Vec<_> = chunks(piece_rx, snapshot(), metadata.clone(), complete)
            .collect()
            .await;
        assert!(sent.len() >= 3, "{} chunks", sent.len());
        let mut data = Vec::new();
        for chunk in sent {
            assert!(chunk.encoded_len() <= MESSAGE_BYTES_MAX);
            let mut message = chunk.message.unwrap();
            let piece = message.snapshot.take().unwrap();
            assert_eq!(piece.metadata, Some(metadata.clone()));
            assert_eq!(message, snapshot(), "everything else is repeated");
            data.extend(piece.data.unwrap());
        }
        assert!(data.len() > 12 << 20);
        assert!(data == snapshot_data(&store));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn engine_gets_one_call_per_message() {
        let cluster = TestCluster::new();
        let node = |id: &str| cluster.node(id, Role::Manager).security;
        let (messages, mut received) = mpsc::unbounded_channel();
        let unary_peer = FakePeer {
            messages,
            resolved_addr: String::new(),
        };
        let stop = CancellationToken::new();
        let (addr, serving) = unary_peer.serve(node("two"), &stop).await;
        let store = TestStore::new();
        let (mut transport, _attach) =
            Transport::new(Arc::default(), node("one"), store.store(), None);
        transport.connect(2, &addr);
        let heartbeat = |commit| raftpb::Message {
            r#type: Some(raftpb::MessageType::MsgHeartbeat as i32),
            commit: Some(commit),
            snapshot: None,
            ..snapshot()
        };
        for commit in 1..=3 {
            transport.send(vec![heartbeat(commit)]);
            assert_eq!(received.recv().await.unwrap(), heartbeat(commit));
        }

        stop.cancel();
        serving.await.unwrap();
    }
}
