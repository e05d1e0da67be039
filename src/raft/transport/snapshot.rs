//! Sends the whole state to a member that the log cannot bring up to date.
//!
//! The library only says that a snapshot is due. What is sent is the newest state, read piece by piece while
//! it goes out; the place in the log that it stands for goes with each piece.
//!
//! Puts a raft message back together that arrives in chunks.
//!
//! Only snapshots are cut: each chunk is a whole message of its own that repeats the head and carries a
//! part of the snapshot's data. Memory is bounded per message; how many messages
//! are assembled at a time is the caller's to bound.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use prost::Message as _;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt as _};
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::server::MESSAGE_BYTES_MAX;
use super::{Shared, peer};
use crate::api::raftpb::{self, Message, MessageType};
use crate::api::types::StreamRaftMessageRequest;
use crate::api::types::raft_client::RaftClient;
use crate::identity::tls::connect::connect_manager;
use crate::storage::{Store, StoreError};

/// Pieces that have been read and not been taken by the network yet.
const PIECES_AHEAD: usize = 4;
/// Around a message in its request.
const WRAPPING_BYTES: usize = 16;
/// Longest wait for the network to take one piece.
const PIECE_TIMEOUT: Duration = Duration::from_secs(30);
/// Longest wait for the receiver's word, once everything was read: it syncs what it has received.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);
/// Pause after a failure, before the library may ask for the next attempt.
const FAILURE_PAUSE: Duration = Duration::from_secs(1);

/// Sends one snapshot and reports what became of it.
pub async fn send(shared: Arc<Shared>, raft_id: u64, addr: String, message: raftpb::Message) {
    let id = format!("{raft_id:x}");
    let Ok(_place) = shared.snapshots.clone().try_acquire_owned() else {
        tracing::debug!(raft_id = id, "too many snapshots are under way");
        tokio::time::sleep(FAILURE_PAUSE).await;
        return shared.snapshot_sent(raft_id, false);
    };
    tracing::info!(raft_id = id, "sending the whole state to a manager");
    let delivered = match deliver(&shared, &addr, message).await {
        Ok(bytes) => {
            tracing::info!(raft_id = id, bytes, "sent the whole state");
            true
        }
        Err(status) => {
            tracing::warn!(
                raft_id = id,
                error = status.message(),
                "the state was not sent"
            );
            tokio::time::sleep(FAILURE_PAUSE).await;
            false
        }
    };
    shared.snapshot_sent(raft_id, delivered);
}

async fn deliver(shared: &Shared, addr: &str, message: raftpb::Message) -> Result<usize, Status> {
    let channel = connect_manager(&shared.security, addr).await;
    let channel = channel.map_err(|error| Status::unavailable(error.to_string()))?;
    let outgoing = shared.store.outgoing_snapshot();
    let outgoing = outgoing.map_err(|error| Status::internal(error.to_string()))?;
    let metadata = outgoing.metadata();
    let (pieces, ready) = mpsc::channel::<Vec<u8>>(PIECES_AHEAD);
    let runtime = shared.runtime.clone();
    let complete = Arc::new(AtomicBool::new(false));
    let mut reading = tokio::task::spawn_blocking({
        let complete = complete.clone();
        let (member, to) = (shared.member.get().cloned(), message.to());
        move || {
            let mut bytes = 0;
            let written = outgoing.write(|piece| {
                bytes += piece.len();
                if let Some(member) = &member {
                    member.report_snapshot_progress(to, bytes as u64);
                }
                runtime
                    .block_on(pieces.send_timeout(piece, PIECE_TIMEOUT))
                    .is_ok()
            });
            // Before the queue ends with `pieces`.
            complete.store(matches!(written, Ok(true)), Ordering::Release);
            (written, bytes)
        }
    });
    let chunks = chunks(ready, message.clone(), metadata, complete);
    let mut client = RaftClient::new(channel.clone());
    let mut sent = std::pin::pin!(client.stream_raft_message(shared.directory.request(chunks)));
    let (early, (written, bytes)) = tokio::select! {
        answer = &mut sent => (Some(answer), read((&mut reading).await)?),
        result = &mut reading => (None, read(result)?),
    };
    let answer = match early {
        Some(answer) => answer,
        None => tokio::time::timeout(ANSWER_TIMEOUT, sent)
            .await
            .map_err(|_| Status::deadline_exceeded("the state was not confirmed"))?,
    };
    if let Err(status) = &answer
        && status.code() == Code::Unimplemented
    {
        return deliver_whole(shared, channel, message).await;
    }
    match written {
        Ok(true) => answer.map(|_| bytes),
        Ok(false) => match answer {
            Err(status) => Err(status),
            Ok(_) => Err(Status::cancelled("the network took no more")),
        },
        Err(error) => Err(Status::internal(error.to_string())),
    }
}

/// Sends the state as one message, to a member that knows no streams.
async fn deliver_whole(
    shared: &Shared,
    channel: Channel,
    message: raftpb::Message,
) -> Result<usize, Status> {
    let store = shared.store.clone();
    let reading = tokio::task::spawn_blocking(move || whole(&store, message));
    let message = reading
        .await
        .map_err(|_| Status::internal("reading the state was interrupted"))??;
    let bytes = message.encoded_len();
    let answer = tokio::time::timeout(ANSWER_TIMEOUT, peer::deliver(channel, message)).await;
    answer.map_err(|_| Status::deadline_exceeded("the state was not confirmed"))??;
    Ok(bytes)
}

/// The whole state in one message. Blocks on the disk.
fn whole(store: &Store, message: raftpb::Message) -> Result<raftpb::Message, Status> {
    let failed = |error: StoreError| Status::internal(error.to_string());
    let outgoing = store.outgoing_snapshot().map_err(failed)?;
    let mut data = Vec::new();
    let taken = outgoing.write(|piece| {
        data.extend_from_slice(&piece);
        data.len() <= MESSAGE_BYTES_MAX
    });
    let message = raftpb::Message {
        snapshot: Some(raftpb::Snapshot {
            data: Some(data),
            metadata: Some(outgoing.metadata()),
        }),
        ..message
    };
    // The request that carries it has a few bytes more.
    match taken.map_err(failed)? && message.encoded_len() + WRAPPING_BYTES <= MESSAGE_BYTES_MAX {
        true => Ok(message),
        false => Err(Status::failed_precondition(
            "the other manager takes a state of 4 MiB at most: it does not know StreamRaftMessage. \
             Bring it to a newer version",
        )),
    }
}

/// The pieces as they go over the wire. `complete` is looked at once there are no more of them.
fn chunks(
    pieces: mpsc::Receiver<Vec<u8>>,
    message: raftpb::Message,
    metadata: raftpb::SnapshotMetadata,
    complete: Arc<AtomicBool>,
) -> impl Stream<Item = StreamRaftMessageRequest> + Send {
    let spoiler = spoiler(&message);
    let end = std::iter::once_with(move || {
        let complete = complete.load(Ordering::Acquire);
        (!complete).then_some(spoiler)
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

fn read<T>(result: Result<T, tokio::task::JoinError>) -> Result<T, Status> {
    result.map_err(|_| Status::internal("reading the state was interrupted"))
}

/// Ends a stream that is not complete. The end of a stream is all that says "this was everything", so a
/// part of the state must never end in order: every receiver refuses a piece of another message.
fn spoiler(message: &raftpb::Message) -> StreamRaftMessageRequest {
    StreamRaftMessageRequest {
        message: Some(raftpb::Message {
            index: Some(!message.index()),
            snapshot: None,
            ..message.clone()
        }),
    }
}

/// Bytes of snapshot data that one message may carry here.
pub const ASSEMBLED_BYTES_MAX: usize = 64 * 1024 * 1024;

/// Why a chunk is refused. The first two texts are part of the wire contract.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ChunkError {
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
    #[error("Raft message is larger than {ASSEMBLED_BYTES_MAX} bytes")]
    TooLarge,
    #[error("stream without a Raft message")]
    Empty,
}

/// A message in the making.
#[derive(Default)]
pub struct Assembly {
    message: Option<Message>,
}

impl Assembly {
    /// Takes the next chunk.
    pub fn push(&mut self, chunk: Option<Message>) -> Result<(), ChunkError> {
        let Some(message) = &mut self.message else {
            self.message = Some(chunk.ok_or(ChunkError::NoMessage)?);
            return Ok(());
        };
        let chunk = next_chunk(message.index(), chunk)?;
        let snapshot = message.snapshot.as_mut().ok_or(ChunkError::NoSnapshot)?;
        let more = chunk.snapshot.ok_or(ChunkError::NoSnapshot)?;
        let data = snapshot.data.get_or_insert_default();
        let more = more.data.unwrap_or_default();
        if data.len() + more.len() > ASSEMBLED_BYTES_MAX {
            return Err(ChunkError::TooLarge);
        }
        data.extend(more);
        Ok(())
    }

    /// The message, once the stream has ended.
    pub fn finish(self) -> Result<Message, ChunkError> {
        self.message.ok_or(ChunkError::Empty)
    }
}

/// Checks a chunk that follows one of the message index `first`.
pub fn next_chunk(first: u64, chunk: Option<Message>) -> Result<Message, ChunkError> {
    let chunk = chunk.ok_or(ChunkError::NoMessage)?;
    let found = chunk.index();
    if found != first {
        return Err(ChunkError::Index { found, first });
    }
    match chunk.r#type == Some(MessageType::MsgSnap as i32) {
        true => Ok(chunk),
        false => Err(ChunkError::NotSnapshot),
    }
}

#[cfg(test)]
mod tests {
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::api::raftpb::Snapshot;
    use crate::api::roles::Role;
    use crate::api::types::{Annotations, Config, ConfigSpec};
    use crate::identity::testutil::TestCluster;
    use crate::raft::transport::testutil::Fellow;
    use crate::raft::transport::{Outbox as _, Transport};
    use crate::storage::Tx;
    use crate::storage::testutil::TestStore;

    /// What goes over the wire after one piece.
    async fn after_one_piece(is_complete: bool) -> Vec<raftpb::Message> {
        let complete = Arc::new(AtomicBool::new(false));
        let (pieces, ready) = mpsc::channel(PIECES_AHEAD);
        let message = raftpb::Message {
            r#type: Some(raftpb::MessageType::MsgSnap as i32),
            ..Default::default()
        };
        let stream = chunks(ready, message, Default::default(), complete.clone());
        pieces.send(vec![1]).await.unwrap();
        complete.store(is_complete, Ordering::Release);
        drop(pieces);
        let sent: Vec<_> = stream.collect().await;
        sent.into_iter().filter_map(|one| one.message).collect()
    }

    #[tokio::test]
    async fn a_part_of_the_state_never_ends_in_order() {
        assert_eq!(after_one_piece(true).await.len(), 1);
        let spoilt = after_one_piece(false).await;
        assert_eq!(spoilt.len(), 2);
        assert_ne!(spoilt[0].index(), spoilt[1].index(), "receivers refuse it");
        assert!(spoilt[1].snapshot.is_none());
    }

    async fn store_of(configs: usize) -> TestStore {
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

    fn data_of(store: &TestStore) -> Vec<u8> {
        let mut data = Vec::new();
        let outgoing = store.store().outgoing_snapshot().unwrap();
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
    async fn twelve_mebibytes_go_in_chunks_that_everybody_takes() {
        let store = store_of(28).await;
        let outgoing = store.store().outgoing_snapshot().unwrap();
        let (pieces, ready) = mpsc::channel(1000);
        assert!(
            outgoing
                .write(|piece| pieces.try_send(piece).is_ok())
                .unwrap()
        );
        drop(pieces);
        let complete = Arc::new(AtomicBool::new(true));
        let metadata = outgoing.metadata();
        let sent: Vec<_> = chunks(ready, snapshot(), metadata.clone(), complete)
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
        assert!(data == data_of(&store));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_member_without_streams_gets_one_message() {
        let cluster = TestCluster::new();
        let node = |id: &str| cluster.node(id, Role::Manager).security;
        let (messages, mut received) = mpsc::unbounded_channel();
        let old = Fellow {
            messages,
            knows: String::new(),
        };
        let stop = CancellationToken::new();
        let (addr, serving) = old.serve(node("two"), &stop).await;
        let small = store_of(2).await;
        let (transport, _attach) = Transport::new(Arc::default(), node("one"), small.store());
        let bytes = deliver(&transport.shared, &addr, snapshot()).await.unwrap();
        let message = received.recv().await.unwrap();
        assert_eq!(message.encoded_len(), bytes);
        assert!(message.snapshot.unwrap().data.unwrap() == data_of(&small));

        // Every other message as well, one call for each.
        let mut transport = transport;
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

        let large = store_of(10).await;
        let (transport, _attach) = Transport::new(Arc::default(), node("three"), large.store());
        let refused = deliver(&transport.shared, &addr, snapshot())
            .await
            .unwrap_err();
        assert_eq!(refused.code(), Code::FailedPrecondition, "{refused}");
        stop.cancel();
        serving.await.unwrap().unwrap();
    }

    fn chunk(kind: MessageType, index: u64, data: &[u8]) -> Option<Message> {
        Some(Message {
            r#type: Some(kind as i32),
            index: Some(index),
            snapshot: Some(Snapshot {
                data: Some(data.to_vec()),
                metadata: None,
            }),
            ..Default::default()
        })
    }

    #[test]
    fn chunks_are_joined() {
        let mut assembly = Assembly::default();
        for data in [b"ab", b"cd", b"ef"] {
            assembly.push(chunk(MessageType::MsgSnap, 3, data)).unwrap();
        }
        let message = assembly.finish().unwrap();
        assert_eq!(message, chunk(MessageType::MsgSnap, 3, b"abcdef").unwrap());
    }

    #[test]
    fn bad_chunks() {
        let snap = |index| chunk(MessageType::MsgSnap, index, b"x");
        let mut assembly = Assembly::default();
        assembly.push(snap(0)).unwrap();
        assert_eq!(
            assembly.push(snap(1)).unwrap_err().to_string(),
            "Raft message chunk with index 1 is different from the previously received raft message \
             index 0"
        );
        let app = || chunk(MessageType::MsgApp, 0, b"x");
        let mut assembly = Assembly::default();
        assembly.push(app()).unwrap();
        assert_eq!(
            assembly.push(app()).unwrap_err().to_string(),
            "Raft message chunk is not of type 7"
        );
        let mut bare = snap(0);
        if let Some(message) = &mut bare {
            message.snapshot = None;
        }
        let mut assembly = Assembly::default();
        assembly.push(bare).unwrap();
        assert_eq!(assembly.push(snap(0)), Err(ChunkError::NoSnapshot));
        assert_eq!(assembly.push(None), Err(ChunkError::NoMessage));
        assert_eq!(Assembly::default().finish(), Err(ChunkError::Empty));
    }

    #[test]
    fn assembly_is_bounded() {
        let piece = vec![0; ASSEMBLED_BYTES_MAX / 4];
        let mut assembly = Assembly::default();
        for _ in 0..4 {
            assembly
                .push(chunk(MessageType::MsgSnap, 0, &piece))
                .unwrap();
        }
        let more = assembly.push(chunk(MessageType::MsgSnap, 0, b"x"));
        assert_eq!(more, Err(ChunkError::TooLarge));
    }
}
