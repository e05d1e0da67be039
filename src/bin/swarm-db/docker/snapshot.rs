//! A reader for etcd's snapshot files, which are named `TERM-INDEX.snap`.

use std::path::PathBuf;

use anyhow::ensure;
use bytes::Bytes;
use prost::Message as _;

use super::files::{self, Corruption, RaftFiles, check_index_or_term};
use swarm_manager::api::{raftpb, snappb};

/// A decrypted snapshot. One authentication tag covers all of it, so it cannot be streamed.
pub(super) struct Snapshot {
    pub path: PathBuf,
    pub metadata: raftpb::SnapshotMetadata,
    /// An encoded `docker.swarmkit.v1.Snapshot`.
    pub data: Bytes,
}

/// Loads the newest intact snapshot, and adds newer, corrupt ones to `skipped`. A snapshot that
/// passes its checksum but cannot be decrypted is an error.
pub(super) fn load(
    dir: &RaftFiles,
    skipped: &mut Vec<Corruption>,
) -> anyhow::Result<Option<Snapshot>> {
    for (_, _, path) in dir.files.iter().rev() {
        match decode(files::read(path)?) {
            Ok((metadata, data)) => {
                let data = dir
                    .decrypt(data)
                    .map_err(|error| Corruption::new(path, error))?;
                return Ok(Some(Snapshot {
                    path: path.clone(),
                    metadata,
                    data: data.into(),
                }));
            }
            Err(error) => skipped.push(Corruption::new(path, error)),
        }
    }
    Ok(None)
}

/// Verifies the checksum, and returns the metadata and the encrypted data.
fn decode(content: Vec<u8>) -> anyhow::Result<(raftpb::SnapshotMetadata, Vec<u8>)> {
    let file = snappb::Snapshot::decode(Bytes::from(content))?;
    ensure!(
        file.crc() == crc32c::crc32c(file.data()),
        "checksum mismatch"
    );

    let snapshot = raftpb::Snapshot::decode(Bytes::from(file.data.unwrap_or_default()))?;
    let metadata = snapshot.metadata.unwrap_or_default();
    check_index_or_term(metadata.term())?;
    ensure!(
        check_index_or_term(metadata.index())? > 0,
        "the snapshot is empty"
    );
    Ok((metadata, snapshot.data.unwrap_or_default()))
}
