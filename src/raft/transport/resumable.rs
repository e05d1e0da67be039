//! Resumable snapshot transfer over `Peer.SendSnapshot`.
//!
//! The sender holds one view of the store and sends it in chunks, each as an idempotent call. After
//! a broken connection it reconnects and repeats the unacknowledged chunk. The receiver writes the
//! chunks to a new database, which it keeps open between calls. If either process restarts,
//! the transfer starts over. If only the last acknowledgement is lost, the sender reports a failure
//! and raft later learns that the peer has caught up.

use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::{Mutex, mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::Shared;
use crate::api::admin::SnapshotChunk;
use crate::api::admin::peer_client::PeerClient;
use crate::api::raftpb;
use crate::identity::tls::connect::connect_manager;
use crate::raft::handle::Handle;
use crate::raft::inbox::Request;
use crate::runtime::blocking;
use crate::storage::StoreError;
use crate::storage::snapshot::{Incoming, OutgoingSnapshot, SnapshotError, Transfer};

/// A chunk is sent once it has this size. It may overshoot by one object of up to 1.5 MiB, and
/// still fits into a gRPC message.
const CHUNK_BYTES: usize = 1024 * 1024;
/// The timeout for a call to a peer that raft messages do not reach. It allows for a link of
/// 1 Mbit/s, on which the chunk holds up those messages.
const LINK_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout for a call to a reachable peer. RocksDB syncs about 20 times when the first chunk
/// creates the database, and a follower may take 8 s for each sync.
const DISK_TIMEOUT: Duration = Duration::from_secs(300);
/// The interval at which a call without a response is checked, and reported to the raft member.
const OVERDUE_INTERVAL: Duration = Duration::from_secs(5);
/// The delay before reconnecting.
const RECONNECT_BACKOFF: Duration = Duration::from_millis(500);
/// How long the sender retries one chunk after its first failure.
const RESUME_TIMEOUT: Duration = Duration::from_secs(60);
/// The interval at which the receiver checks for an abandoned transfer.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(120);

/// Sends the current state as the snapshot of `message`, and returns its size.
pub(super) async fn send(
    shared: &Shared,
    addr: &str,
    mut message: raftpb::Message,
) -> Result<u64, Status> {
    let internal = |error: StoreError| Status::internal(error.to_string());
    let snapshot = OutgoingSnapshot::from_store(&shared.store).map_err(internal)?;
    let metadata = snapshot.metadata();
    let peer = message.to();
    let lists_peer =
        |conf: &raftpb::ConfState| conf.voters.contains(&peer) || conf.learners.contains(&peer);
    if !metadata.conf_state.as_ref().is_some_and(lists_peer) {
        // raft-rs would discard the snapshot after the whole transfer.
        return Err(Status::unavailable(
            "the peer's admission is not applied yet",
        ));
    }

    // Every chunk repeats the raft message and a random transfer ID, by which the receiver
    // recognizes the transfer after a reconnect.
    message.snapshot = Some(raftpb::Snapshot {
        data: None,
        metadata: Some(metadata),
    });
    let mut sender = Sender {
        shared,
        addr,
        peer,
        term: message.term(),
        client: None,
    };
    let mut chunk = SnapshotChunk {
        transfer_id: rand::random(),
        message: Some(message),
        ..Default::default()
    };

    // Read the next chunk from the store while the previous one is on the network.
    let (output, mut chunks) = mpsc::channel(1);
    let read_all = async {
        let send = move |chunk: Vec<u8>| output.blocking_send(chunk).is_ok();
        let read = blocking(move || snapshot.write_chunks_of(CHUNK_BYTES, send));
        read.await.map_err(internal)
    };
    let send_all = async {
        while let Some(data) = chunks.recv().await {
            chunk.data = data.into();
            sender.deliver(&chunk).await?;
            chunk.offset += chunk.data.len() as u64;
        }
        Ok(())
    };
    tokio::try_join!(read_all, send_all)?;

    // The last chunk goes out only after the whole store was read without error, since it makes the
    // receiver accept the snapshot. It is empty, so that no call waits for the receiver both to create
    // its database and to flush it.
    chunk.data.clear();
    chunk.last = true;
    sender.deliver(&chunk).await?;
    Ok(chunk.offset)
}

struct Sender<'a> {
    shared: &'a Shared,
    addr: &'a str,
    peer: u64,
    term: u64,
    client: Option<PeerClient<Channel>>,
}

impl Sender<'_> {
    /// Delivers one chunk. Reconnects and retries after a connection error, except for the first
    /// chunk, where there is no progress to preserve.
    async fn deliver(&mut self, chunk: &SnapshotChunk) -> Result<(), Status> {
        let (shared, peer, term) = (self.shared, self.peer, self.term);
        let raft_id = format!("{peer:x}");
        let offset = chunk.offset;
        let mut resume_deadline = None;

        loop {
            // Report each overdue and each delivered chunk, so that a long transfer is not mistaken
            // for a stalled learner.
            let member = leading_member(shared, peer, term)?;
            let on_overdue = || {
                leading_member(shared, peer, term)?;
                member.report(Request::SnapshotOverdue { raft_id: peer });
                Ok(member.is_reachable(peer))
            };
            let status = match await_response(self.call(chunk.clone()), on_overdue).await {
                Ok(()) => {
                    if resume_deadline.is_some() {
                        tracing::info!(raft_id, offset, "resumed snapshot transfer");
                    }
                    member.report(Request::SnapshotProgress {
                        raft_id: peer,
                        bytes: offset + chunk.data.len() as u64,
                    });
                    return Ok(());
                }
                Err(status) if offset > 0 && is_connection_error(&status) => status,
                Err(status) => return Err(status),
            };

            let deadline = *resume_deadline.get_or_insert_with(|| {
                let error = status.message();
                tracing::warn!(raft_id, offset, error, "snapshot transfer interrupted");
                Instant::now() + RESUME_TIMEOUT
            });
            if Instant::now() >= deadline {
                return Err(status);
            }
            sleep(RECONNECT_BACKOFF).await;
        }
    }

    /// Makes one call. The connection is kept only if it succeeds.
    async fn call(&mut self, chunk: SnapshotChunk) -> Result<(), Status> {
        let mut client = match self.client.take() {
            Some(client) => client,
            None => connect_manager(&self.shared.security, self.addr)
                .await
                .map(PeerClient::new)
                .map_err(|error| Status::unavailable(error.to_string()))?,
        };
        client
            .send_snapshot(self.shared.directory.request(chunk))
            .await?;
        self.client = Some(client);
        Ok(())
    }
}

/// Returns the local raft member, unless its transfer to `peer` in `term` has become pointless.
fn leading_member(shared: &Shared, peer: u64, term: u64) -> Result<&Handle, Status> {
    let member = shared.member.get().filter(|member| {
        member.is_running()
            && member.status().term == term
            && !member.configuration().is_removed(peer)
    });
    member.ok_or_else(|| Status::aborted("the term ended or the peer was removed"))
}

/// Waits for the response to a call. `on_overdue` runs at each [`OVERDUE_INTERVAL`], and returns
/// whether the peer is reachable, in which case the call is waiting for the peer's disk.
async fn await_response(
    call: impl Future<Output = Result<(), Status>>,
    on_overdue: impl Fn() -> Result<bool, Status>,
) -> Result<(), Status> {
    let started = Instant::now();
    let mut call = std::pin::pin!(call);
    loop {
        if let Ok(response) = timeout(OVERDUE_INTERVAL, &mut call).await {
            return response;
        }

        let is_reachable = on_overdue()?;
        let limit = if is_reachable {
            DISK_TIMEOUT
        } else {
            LINK_TIMEOUT
        };
        if started.elapsed() >= limit {
            return Err(Status::unavailable("timed out"));
        }
    }
}

/// Returns whether the code is one that tonic uses for a failed connection.
fn is_connection_error(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::Unavailable | Code::Unknown | Code::Cancelled | Code::Internal
    )
}

/// A partly received snapshot. Dropping it deletes its database.
pub(super) struct PartialSnapshot {
    transfer_id: u64,
    received: u64,
    /// An error if an acknowledged chunk could not be stored. The next chunk gets that error.
    transfer: Result<Transfer, SnapshotError>,
}

/// The transfer being received; a member accepts one at a time. The lock also guards its
/// database.
pub(super) type ReceiveSlot = Mutex<Option<PartialSnapshot>>;

/// Stores a chunk. The first chunk of a transfer replaces any other transfer.
///
/// Only the response to the last chunk waits for the disk. The others are stored while the next is on
/// the network, which then waits for the lock.
pub(super) async fn receive(
    slot: &Arc<ReceiveSlot>,
    incoming: Arc<Incoming>,
    chunk: SnapshotChunk,
) -> Result<(), Status> {
    let mut partial = slot.clone().lock_owned().await;
    if chunk.offset == 0 && !chunk.last {
        tokio::spawn(expire(Arc::downgrade(slot), chunk.transfer_id));
    }
    // The blocking task completes even if the call is cancelled, so the offset matches the data.
    let (acknowledge, acknowledged) = oneshot::channel();
    tokio::select! {
        biased;
        Ok(()) = acknowledged => Ok(()),
        result = blocking(move || store_chunk(&mut partial, &incoming, chunk, acknowledge)) => result,
    }
}

/// Appends a chunk to the partly received snapshot in `slot`. The snapshot is taken out of the slot
/// and put back only if more chunks are due, so an error discards that transfer. A valid chunk other
/// than the last is acknowledged before it is written.
fn store_chunk(
    slot: &mut Option<PartialSnapshot>,
    incoming: &Arc<Incoming>,
    chunk: SnapshotChunk,
    acknowledge: oneshot::Sender<()>,
) -> Result<(), Status> {
    let failed = |error: SnapshotError| Status::aborted(error.to_string());
    let transfer_id = chunk.transfer_id;

    let partial = match slot.take_if(|partial| partial.transfer_id == transfer_id) {
        Some(partial) if chunk.offset < partial.received && !chunk.last => {
            // The chunk is already stored, but the sender missed its acknowledgement.
            *slot = Some(partial);
            return Ok(());
        }
        Some(partial) if chunk.offset == partial.received => partial,
        // A new transfer replaces any unfinished one.
        None if chunk.offset == 0 => {
            *slot = None;
            let metadata = chunk.message.and_then(|message| message.snapshot?.metadata);
            PartialSnapshot {
                transfer_id,
                received: 0,
                transfer: incoming.begin(&metadata.unwrap_or_default()),
            }
        }
        _ => {
            return Err(Status::aborted(format!(
                "cannot resume the snapshot at offset {}",
                chunk.offset
            )));
        }
    };

    let mut transfer = partial.transfer.map_err(failed)?;
    if chunk.offset > 0 {
        fail::fail_point!("snapshot::later_chunk");
    }
    if chunk.last {
        transfer.push(chunk.data).map_err(failed)?;
        return finish(transfer, incoming).map_err(failed);
    }

    // The call may have been cancelled.
    let _ = acknowledge.send(());
    *slot = Some(PartialSnapshot {
        transfer_id,
        received: partial.received + chunk.data.len() as u64,
        transfer: transfer.push(chunk.data).map(|()| transfer),
    });
    Ok(())
}

/// Completes a transfer, on a blocking thread. Raft may ignore the snapshot or never hear of it, so
/// it is deleted unless it is installed within `EXPIRY_INTERVAL`.
pub(super) fn finish(transfer: Transfer, incoming: &Arc<Incoming>) -> Result<(), SnapshotError> {
    let last = transfer.position();
    transfer.finish()?;

    let incoming = Arc::downgrade(incoming);
    tokio::spawn(async move {
        sleep(EXPIRY_INTERVAL).await;
        if let Some(incoming) = incoming.upgrade()
            && let Err(error) = blocking(move || incoming.discard(last.index, last.term)).await
        {
            tracing::warn!(%error, "cannot delete an unused snapshot");
        }
    });
    Ok(())
}

/// Drops a transfer once no chunk has arrived for a whole `EXPIRY_INTERVAL`.
async fn expire(slot: Weak<ReceiveSlot>, transfer_id: u64) {
    let mut received = 0;
    loop {
        sleep(EXPIRY_INTERVAL).await;
        let Some(slot) = slot.upgrade() else { return };
        let mut slot = slot.lock().await;
        match slot
            .as_ref()
            .filter(|partial| partial.transfer_id == transfer_id)
        {
            Some(partial) if partial.received > received => received = partial.received,
            Some(_) => *slot = None,
            None => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::dir::state_dir::StateDir;
    use crate::storage::testutil::TestStore;

    #[tokio::test(start_paused = true)]
    async fn call_waits_for_a_slow_disk_but_not_for_a_lost_peer() {
        let term_ended = Err(Status::aborted("the term ended"));
        for (case, peer, response_secs, waited_secs) in [
            ("25 syncs of 8 s", Ok(true), 200, 200),
            ("frozen disk", Ok(true), 9000, 300),
            ("lost link", Ok(false), 9000, 30),
            ("new leader", term_ended, 9000, 5),
        ] {
            let started = Instant::now();
            let call = async {
                sleep(Duration::from_secs(response_secs)).await;
                Ok(())
            };
            let result = await_response(call, || peer.clone()).await;
            assert_eq!(started.elapsed().as_secs(), waited_secs, "{case}");
            assert_eq!(result.is_ok(), waited_secs == response_secs, "{case}");
        }
    }

    /// Returns a chunk of ten bytes, which repeats the format's version. The snapshot's index is
    /// the ID of its transfer.
    fn chunk(transfer_id: u64, offset: u64, last: bool) -> SnapshotChunk {
        let metadata = raftpb::SnapshotMetadata {
            index: Some(transfer_id),
            ..Default::default()
        };
        let message = raftpb::Message {
            snapshot: Some(raftpb::Snapshot {
                data: None,
                metadata: Some(metadata),
            }),
            ..Default::default()
        };
        SnapshotChunk {
            transfer_id,
            offset,
            last,
            data: [8, 0].repeat(5).into(),
            message: Some(message),
        }
    }

    #[tokio::test]
    async fn chunk_is_stored_only_at_the_end_of_its_own_transfer() {
        let (dir, store) = (tempfile::tempdir().unwrap(), TestStore::new());
        let incoming = Incoming::new(StateDir::open(dir.path()).unwrap().into(), store.store());
        let incoming = Arc::new(incoming);

        // Transfer 1 has stored 20 bytes. The last column is the transfer and its size afterwards.
        for (case, next, is_accepted, expected) in [
            ("next", chunk(1, 20, false), true, Some((1, 30))),
            ("repeated", chunk(1, 10, false), true, Some((1, 20))),
            ("gap", chunk(1, 30, false), false, None),
            ("early end", chunk(1, 10, true), false, None),
            ("other transfer", chunk(2, 20, true), false, Some((1, 20))),
            ("new transfer", chunk(2, 0, false), true, Some((2, 10))),
            ("end", chunk(1, 20, true), true, None),
        ] {
            let mut slot = None;
            for offset in [0, 10] {
                store_chunk(
                    &mut slot,
                    &incoming,
                    chunk(1, offset, false),
                    oneshot::channel().0,
                )
                .unwrap();
            }

            let result = store_chunk(&mut slot, &incoming, next, oneshot::channel().0);
            assert_eq!(result.is_ok(), is_accepted, "{case}");
            let stored = slot.map(|partial| (partial.transfer_id, partial.received));
            assert_eq!(stored, expected, "{case}");
            let is_installed = incoming.install(1, 0).unwrap().is_some();
            assert_eq!(is_installed, case == "end", "{case}");
        }
    }

    #[tokio::test]
    async fn chunk_that_cannot_be_stored_fails_the_next_call() {
        let (dir, store) = (tempfile::tempdir().unwrap(), TestStore::new());
        let incoming = Incoming::new(StateDir::open(dir.path()).unwrap().into(), store.store());
        let incoming = Arc::new(incoming);
        let slot = Arc::<ReceiveSlot>::default();

        let mut invalid = chunk(1, 0, false);
        invalid.data = [8, 1].repeat(5).into();
        receive(&slot, incoming.clone(), invalid).await.unwrap();

        let error = receive(&slot, incoming.clone(), chunk(1, 10, true)).await;
        let error = error.unwrap_err();
        assert!(error.message().contains("unknown version 1"), "{error}");
        assert!(incoming.install(1, 0).unwrap().is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn transfer_expires_only_after_an_interval_without_a_chunk() {
        let (dir, store) = (tempfile::tempdir().unwrap(), TestStore::new());
        let incoming = Incoming::new(StateDir::open(dir.path()).unwrap().into(), store.store());
        let incoming = Arc::new(incoming);
        let slot = Arc::<ReceiveSlot>::default();

        for offset in [0, 10, 20] {
            receive(&slot, incoming.clone(), chunk(1, offset, false))
                .await
                .unwrap();
            sleep(EXPIRY_INTERVAL + Duration::from_secs(1)).await;
            assert!(slot.lock().await.is_some());
        }

        sleep(EXPIRY_INTERVAL).await;
        assert!(slot.lock().await.is_none());

        // So does a complete snapshot that raft does not install.
        for (wait, is_kept) in [(EXPIRY_INTERVAL / 2, true), (EXPIRY_INTERVAL * 2, false)] {
            let whole = chunk(2, 0, true);
            receive(&slot, incoming.clone(), whole).await.unwrap();
            sleep(wait).await;
            assert_eq!(incoming.install(2, 0).unwrap().is_some(), is_kept);
        }
    }
}
