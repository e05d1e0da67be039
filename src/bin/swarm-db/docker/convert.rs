//! Conversion of an Engine's raft data: install the snapshot, append and apply the log, then reopen
//! the result and compare every object with the source.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, ensure};
use raft::eraftpb::{EntryType, HardState};
use serde::Serialize;
use tempfile::TempDir;

use super::digest::Digests;
use super::files::Corruption;
use super::snapshot::Snapshot;
use super::source::Source;
use super::wal::EntryLocation;
use swarm_manager::api::unknown::UnknownFields;
use swarm_manager::cli::progress::ByteProgress;
use swarm_manager::identity::{Dek, DekHeaders};
use swarm_manager::raft::{ForcePlan, replay};
use swarm_manager::services::controllers::allocator::services_sharing_addresses;
use swarm_manager::storage::crypto::seal::DekRing;
use swarm_manager::storage::dir::safety::PendingPause;
use swarm_manager::storage::dir::state_dir::StateDir;
use swarm_manager::storage::inspect::Inspection;
use swarm_manager::storage::log::RaftLog;
use swarm_manager::storage::snapshot::{Incoming, SnapshotError};
use swarm_manager::storage::{RaftStoreOptions, RaftStores, Store};

/// Bytes of snapshot or log that are written at a time.
const BATCH_BYTES: usize = 1 << 20;
const OBJECT_CACHE_BYTES: usize = 16 << 20;

/// The raft member that a conversion produces.
#[derive(Clone, Copy)]
pub enum Mode {
    /// The same member, with its term, vote and uncommitted entries.
    InPlace,
    /// The only member of a new raft group, optionally at a new address. Entries after the commit
    /// index are applied too, because they may have been acknowledged.
    Takeover(Option<SocketAddr>),
}

/// The result of a conversion. Log indexes and log sizes refer to the source.
#[derive(Debug, Serialize)]
pub struct Summary {
    pub cluster_id: String,
    pub node_id: String,
    /// The address of each manager of the source, by node ID.
    pub managers: BTreeMap<String, String>,
    /// 0 without a snapshot.
    pub snapshot_index: u64,
    pub commit_index: u64,
    pub last_index: u64,
    pub log_files: usize,
    pub log_bytes: u64,
    /// The number of objects by table.
    pub objects: BTreeMap<&'static str, u64>,
    pub object_bytes: u64,
    /// Protobuf fields from a newer Engine, which `swarmd` drops when it updates their object.
    pub unknown_fields: Vec<String>,
    pub warnings: Vec<String>,
}

/// A conversion in a temporary directory. Its key exists only in memory, so a killed process leaves
/// nothing readable.
pub struct TempConversion {
    pub summary: Summary,
    _dir: TempDir,
}

impl TempConversion {
    /// Converts `source`. The `Inspection` is valid until the `TempConversion` is dropped.
    pub fn create(source: &mut Source, mode: Mode) -> anyhow::Result<(Inspection, TempConversion)> {
        let dir =
            TempDir::with_prefix("swarm-db-").context("cannot create a directory in $TMPDIR")?;
        let keys = DekHeaders {
            current: Some(Dek::generate()?),
            ..DekHeaders::default()
        };
        let (inspection, summary) = convert(source, dir.path(), &keys.ring()?, mode)?;
        Ok((inspection, TempConversion { summary, _dir: dir }))
    }
}

/// Durably writes the raft data of `source` to the state directory `target`, and verifies it. Call
/// it only once per source, because it frees the source's snapshot to save memory.
pub fn convert(
    source: &mut Source,
    target: &Path,
    ring: &DekRing,
    mode: Mode,
) -> anyhow::Result<(Inspection, Summary)> {
    let entries = source.scan.entries.iter();
    let mut converter = Converter {
        log_bytes: entries.map(|entry| entry.frame.len() as u64).sum(),
        copied_bytes: 0,
        expected: Digests::default(),
        progress: ByteProgress::start(),
    };
    let plan = match converter.write(source, target, ring, mode) {
        Err(error) if error.is::<Corruption>() => return Err(error),
        result => result
            .with_context(|| format!("cannot convert the raft data into {}", target.display()))?,
    };

    // Reopen the result, and check that a manager would start on it.
    let dir = StateDir::open_shared(target)?;
    let inspection = Inspection::open(dir, ring, &RaftStoreOptions::default())?;
    let status = inspection.report().startup;
    ensure!(status.usable, Corruption::new(&source.path, status.text));

    // Read every object back from the disk, and compare it with the source.
    let mut actual = Digests::default();
    let mut unknown_fields = UnknownFields::default();
    let total_bytes = converter.expected.bytes();
    let mut object_bytes = 0;
    let mut result = Ok(());
    inspection.snapshot()?.write(|chunk| {
        object_bytes += chunk.len() as u64;
        converter
            .progress
            .show("verifying", object_bytes.min(total_bytes), total_bytes);
        unknown_fields.scan("Snapshot", &chunk);
        result = actual.add_snapshot(chunk.into());
        result.is_ok()
    })?;
    converter.progress.finish();

    result
        .and_then(|()| converter.expected.check_equal(&actual))
        .map_err(|error| Corruption::new(&source.path, error))?;

    let summary = Summary {
        cluster_id: plan.identity.cluster_id,
        node_id: plan.identity.node_id,
        managers: plan
            .members
            .into_iter()
            .map(|member| (member.node_id, member.addr))
            .collect(),
        snapshot_index: source.scan.start.index,
        commit_index: source.scan.hard_state().commit,
        last_index: source.scan.last().index,
        log_files: source.wal.segment_count(),
        log_bytes: converter.log_bytes,
        objects: actual.counts(),
        object_bytes,
        unknown_fields: unknown_fields.report(),
        warnings: source.warnings.clone(),
    };
    Ok((inspection, summary))
}

/// The state of a conversion in progress.
struct Converter {
    /// The size of the source's entries, of which `copied_bytes` have been written.
    log_bytes: u64,
    copied_bytes: u64,
    /// Hashes of the objects that the target must hold, computed from the source.
    expected: Digests,
    progress: ByteProgress,
}

impl Converter {
    /// Writes the raft data to `target`. Returns the plan that `--force-new-cluster` would follow.
    /// Only a takeover executes it, but both modes need its list of the members as of the end of
    /// the source's log.
    fn write(
        &mut self,
        source: &mut Source,
        target: &Path,
        ring: &DekRing,
        mode: Mode,
    ) -> anyhow::Result<ForcePlan> {
        let dir = Arc::new(StateDir::open(target)?);
        let RaftStores { db, mut log, .. } =
            RaftStores::open(&dir, ring, &RaftStoreOptions::default())?;
        let store = Store::open_with_cache(db, OBJECT_CACHE_BYTES)?;
        log.claim(source.identity.clone(), &HardState::default(), &[])?;

        // Install the snapshot as a follower would, and start the log after it.
        if let Some(snapshot) = source.snapshot.take() {
            self.install_snapshot(snapshot, &Incoming::new(dir.clone(), store.clone()))?;
            log.reset(source.scan.start)?;
            store.finish_install()?;
        }

        // A member of a running group must not apply uncommitted entries, which its leader may
        // replace.
        let scan = &source.scan;
        let hard_state = scan.hard_state();
        let (applied, unapplied) = scan.entries.split_at(match mode {
            Mode::InPlace => usize::try_from(hard_state.commit - scan.start.index)?,
            Mode::Takeover(_) => scan.entries.len(),
        });
        self.append(source, applied, &mut log, Some(&store))?;
        self.append(source, unapplied, &mut log, None)?;
        log.append(&[], Some(&hard_state))?;

        let plan = ForcePlan::new(&log, &store.membership(), store.applied())?;
        // The source's WAL header has the member's original address. Use its latest one instead.
        let identity = &mut source.identity;
        let mut members = plan.members.iter();
        if let Some(member) = members.find(|member| member.raft_id == identity.raft_id) {
            identity.address.clone_from(&member.addr);
            log.set_identity(identity.clone())?;
        }

        if let Mode::Takeover(addr) = mode {
            let addr = addr.map_or(identity.address.clone(), |addr| addr.to_string());
            // A takeover is an offline `--force-new-cluster`.
            PendingPause::default().write(&dir)?;
            plan.execute(&mut log, &addr, /* detached */ false)?;
            replay(&log, &store)?;
        }

        for name in store.view(services_sharing_addresses)? {
            source.warnings.push(format!(
                "a task of service {name} shares its address with another task; to replace it, \
                 run `docker service update --force {name}`"
            ));
        }

        store.flush()?;
        store.close();
        log.close()?;
        Ok(plan)
    }

    fn install_snapshot(&mut self, snapshot: Snapshot, incoming: &Incoming) -> anyhow::Result<()> {
        let Snapshot {
            path,
            metadata,
            data,
        } = snapshot;

        let snapshot_error = |error| match error {
            SnapshotError::Corrupt(reason) => Corruption::new(&path, reason).into(),
            error => anyhow::Error::from(error),
        };

        // Receive the data as if a leader had sent it.
        let mut transfer = incoming.begin(&metadata)?;
        for (number, chunk) in data.chunks(BATCH_BYTES).enumerate() {
            let done = (number * BATCH_BYTES) as u64;
            self.progress.show("snapshot", done, data.len() as u64);
            transfer
                .push(data.slice_ref(chunk))
                .map_err(snapshot_error)?;
        }
        transfer.finish().map_err(snapshot_error)?;

        // Record the source's objects, against which the result is verified later.
        self.expected
            .add_snapshot(data)
            .map_err(|error| Corruption::new(&path, error))?;

        let installed = incoming.install(metadata.index(), metadata.term())?;
        ensure!(
            installed.is_some(),
            "cannot install the snapshot {}; check the disk, and repeat the command",
            path.display()
        );
        Ok(())
    }

    /// Appends entries to `log`, and applies them to `store` if one is given.
    fn append(
        &mut self,
        source: &Source,
        entries: &[EntryLocation],
        log: &mut RaftLog,
        store: Option<&Store>,
    ) -> anyhow::Result<()> {
        let mut entries = entries.iter().peekable();
        while entries.peek().is_some() {
            let mut batch = Vec::new();
            let mut bytes = 0;
            while let Some(location) = entries.next_if(|_| bytes < BATCH_BYTES) {
                bytes += location.frame.len();
                batch.push(source.wal.entry(location)?);
            }
            log.append(&batch, None)?;

            // With a store, apply each batch twice: to the expected digests, and to the store that
            // is later compared with them.
            if let Some(store) = store {
                batch.retain(|entry| entry.entry_type == EntryType::EntryNormal);
                for entry in batch {
                    self.expected.apply(entry.data).map_err(|error| {
                        Corruption::new(&source.path, format!("entry {}: {error}", entry.index))
                    })?;
                }
                replay(log, store)?;
            }

            self.copied_bytes += bytes as u64;
            self.progress.show("log", self.copied_bytes, self.log_bytes);
        }
        Ok(())
    }
}
