//! Validation of an Engine's keys, snapshot and raft log (etcd's WAL) against each other.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use zeroize::Zeroizing;

use super::files::{self, Corruption, RaftFiles};
use super::snapshot::{self, Snapshot};
use super::wal::{Scan, Wal};
use swarm_manager::identity::pki::cert::Certificate;
use swarm_manager::identity::{CertAndKey, Kek, KeyFile, NodeKey, UnlockKey};
use swarm_manager::storage::backup::mirror;
use swarm_manager::storage::log::{Identity, LogPosition};

/// The action to take if the raft log is corrupt.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum OnCorruption {
    Fail,
    /// Use the entries before the first corrupt record.
    Truncate,
}

/// The swarm directory of a stopped Engine manager.
pub struct Source {
    pub identity: Identity,
    pub cert_and_key: CertAndKey,
    /// The unlock key, if autolock is on.
    pub kek: Kek,
    pub(super) path: PathBuf,
    pub(super) snapshot: Option<Snapshot>,
    pub(super) wal: Wal,
    pub(super) scan: Scan,
    pub(super) warnings: Vec<String>,
}

impl Source {
    /// Opens the directory and verifies all checksums. Invalid raft data is a [`Corruption`].
    pub fn open(
        path: &Path,
        keys: &[UnlockKey],
        on_corruption: OnCorruption,
    ) -> anyhow::Result<Source> {
        if !files::has_log(path)
            && let Some(backup) = mirror::find(path)?
        {
            bail!(
                "{} belongs to an Engine that was paired with swarmd, and the cluster is in the \
                 backup {}; read that, or restore it with `swarm-db restore`",
                path.display(),
                backup.path.display()
            );
        }

        let certificates = path.join("certificates");
        let NodeKey { kek, deks, .. } = read_node_key(&certificates, keys)?;
        let cert_and_key = KeyFile::new(&certificates, kek.clone()).peek()?;
        let chain = Certificate::parse_bundle(&cert_and_key.certificate_pem)?;
        let subject = chain
            .first()
            .context("no node certificate")?
            .node_subject()?;

        let segments = RaftFiles::list(path, "wal", &deks)?;
        ensure!(
            !segments.files.is_empty(),
            "there is no raft log in {}; use the directory of a manager",
            segments.dir.display()
        );
        let log_dir = segments.dir.clone();
        let wal = Wal::open(segments)?;

        // Load the newest intact snapshot, and scan the log from there.
        let mut corrupt_snapshots = Vec::new();
        let snapshots = RaftFiles::list(path, "snap", &deks)?;
        let snapshot = snapshot::load(&snapshots, &mut corrupt_snapshots)?;
        let start = snapshot.as_ref().map(|snapshot| LogPosition {
            index: snapshot.metadata.index(),
            term: snapshot.metadata.term(),
        });
        let mut scan = wal.scan(start.unwrap_or_default())?;

        // A corrupt or missing snapshot can be skipped by replaying the entries that it covered.
        // That fails if they were compacted, or were encrypted with a key that has been replaced.
        let first_entry = scan.entries.first().map(|entry| wal.entry(entry));
        let can_replay_log = matches!(first_entry, Some(Ok(_)))
            && (scan.corruption.is_none() || on_corruption == OnCorruption::Truncate);
        if !corrupt_snapshots.is_empty() && !can_replay_log {
            bail!(corrupt_snapshots.remove(0));
        }

        // A snapshot is missing if the log mentions a newer one than was loaded. Fail if the
        // entries that it covered cannot be decrypted.
        let LogPosition { index, term } = scan.last_snapshot;
        if index > scan.start.index && matches!(first_entry, Some(Err(_))) {
            let file = snapshots.dir.join(format!("{term:016x}-{index:016x}.snap"));
            bail!(Corruption::new(&file, "the file is missing"));
        }

        let warnings = accept_damage(&mut scan, &corrupt_snapshots, on_corruption)?;

        // The log and the certificate must come from the same manager.
        let owner = scan.owner.take().unwrap_or_default();
        if owner.raft_id == 0 || owner.node_id != subject.node_id {
            let reason = format!(
                "the log belongs to node {:?}, the certificate to node {:?}",
                owner.node_id, subject.node_id
            );
            bail!(Corruption::new(&log_dir, reason));
        }
        ensure!(
            scan.hard_state().commit > 0,
            Corruption::new(&log_dir, "no committed entries")
        );

        let cluster_id = &subject.organization;
        let identity = Identity::new(owner.raft_id, &owner.node_id, cluster_id, &owner.addr);
        Ok(Source {
            identity,
            cert_and_key,
            kek,
            path: path.to_owned(),
            snapshot,
            wal,
            scan,
            warnings,
        })
    }
}

/// Reads the node's key file, which holds the keys that decrypt the log and the snapshots.
fn read_node_key(certificates: &Path, keys: &[UnlockKey]) -> anyhow::Result<NodeKey> {
    let key_path = KeyFile::new(certificates, Kek::default()).key_path();
    let content = Zeroizing::new(files::read(&key_path)?);
    let name = key_path.display().to_string();
    let key = NodeKey::parse(&content, &name, "when the Engine stopped", keys)?;
    Ok(key)
}

/// Returns warnings about the damage that was skipped, or fails if it cannot be accepted.
fn accept_damage(
    scan: &mut Scan,
    corrupt_snapshots: &[Corruption],
    on_corruption: OnCorruption,
) -> anyhow::Result<Vec<String>> {
    let warnings = corrupt_snapshots
        .iter()
        .map(|Corruption { file, reason, .. }| {
            format!("skipped the corrupt snapshot {}: {reason}", file.display())
        });
    let mut warnings: Vec<String> = warnings.chain(scan.warning.take()).collect();

    // Corruption in the log is fatal, unless the caller accepts losing the entries after it.
    if let Some(corruption) = scan.corruption.take() {
        ensure!(
            on_corruption == OnCorruption::Truncate && scan.owner.is_some(),
            corruption
        );
        let last = scan.last().index;
        let file = corruption.file.display();
        warnings.push(format!(
            "writes after index {last} are lost: {file}: {}",
            corruption.reason
        ));
    }
    Ok(warnings)
}
