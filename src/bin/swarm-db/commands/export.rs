//! `swarm-db export` and `swarm-db decrypt`: plaintext dumps in SwarmKit's formats.
//!
//! Output is staged under a temporary name and renamed once complete. It never overwrites a file or
//! goes inside the state directory.

use std::fs::{self, File};
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use prost::Message as _;
use serde::Serialize;

use super::{Outcome, continue_if};
use crate::directory::ReadArgs;
use crate::print::{self, Format};
use swarm_manager::raft::convert::entry_to_wire;
use swarm_manager::storage::dir::files::{parent_of, sync_directory};
use swarm_manager::storage::inspect::Inspection;

/// File names in the output of `decrypt`.
const SNAPSHOT_FILE: &str = "snapshot.pb";
const ENTRIES_FILE: &str = "entries.pb";
/// Plaintext output is accessible to the owner only.
const FILE_MODE: u32 = 0o600;
const DIR_MODE: u32 = 0o700;

const PLAINTEXT_WARNING: &str =
    "warning: the output is clear text: it holds the keys, tokens and secrets of the cluster";

const EXPORT_EXAMPLES: &str = "\
Example:
  swarm-db export /var/lib/swarmd state.pb

Writes one UNENCRYPTED docker.swarmkit.v1.Snapshot message.
Exit status: 0 on success, 1 on a read or write error (no file is created).";

const DECRYPT_EXAMPLES: &str = "\
Example:
  swarm-db decrypt /var/lib/swarmd plain/

Writes two UNENCRYPTED files:
  snapshot.pb  a docker.swarmkit.v1.Snapshot message with the state at the applied index
  entries.pb   the raft log as varint-length-prefixed raftpb.Entry messages

Exit status: 0 on success, 2 if unreadable log entries were omitted, 1 on any other error
(no directory is created).";

#[derive(clap::Args)]
#[command(after_help = EXPORT_EXAMPLES)]
pub struct ExportArgs {
    #[command(flatten)]
    read: ReadArgs,
    /// File to write; must not exist
    file: PathBuf,
}

#[derive(clap::Args)]
#[command(after_help = DECRYPT_EXAMPLES)]
pub struct DecryptArgs {
    #[command(flatten)]
    read: ReadArgs,
    /// Directory to create; must not exist
    out: PathBuf,
}

#[derive(Serialize)]
struct ExportSummary {
    path: String,
    bytes: u64,
    /// The applied index of the snapshot.
    applied: u64,
    applied_term: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    log: Option<LogSummary>,
}

#[derive(Serialize)]
struct LogSummary {
    first: u64,
    last: u64,
    entries: u64,
    /// Entries after this index may or may not be committed.
    known_committed: u64,
    /// Unreadable entries, plus one if corruption has cut off the end of the log.
    omitted: u64,
}

/// Writes a snapshot to a file.
pub fn export(args: &ExportArgs) -> anyhow::Result<Outcome> {
    validate_output_path(&args.read.dir, &args.file)?;
    let inspection = args.read.open()?;
    eprintln!("{PLAINTEXT_WARNING}");
    let path = &args.file;
    let context = || format!("cannot write {}", path.display());
    let mut file = tempfile::NamedTempFile::new_in(parent_of(path)).with_context(context)?;
    let summary = write_snapshot(&inspection, file.as_file_mut(), path)?;
    file.persist_noclobber(path).with_context(context)?;
    sync_directory(parent_of(path)).with_context(context)?;
    print_summary(&summary, args.read.format)?;
    Ok(Outcome::Success)
}

/// Writes a snapshot and the raft log to a directory. Reports corruption if entries were omitted.
pub fn decrypt(args: &DecryptArgs) -> anyhow::Result<Outcome> {
    validate_output_path(&args.read.dir, &args.out)?;
    let inspection = args.read.open()?;
    eprintln!("{PLAINTEXT_WARNING}");
    let out = &args.out;
    let context = || format!("cannot write {}", out.display());
    let parent = parent_of(out);
    // Removed if anything fails.
    let staging_dir = tempfile::Builder::new()
        .prefix(".tmp-swarm-db-")
        .permissions(fs::Permissions::from_mode(DIR_MODE))
        .tempdir_in(parent)
        .with_context(context)?;
    let mut file =
        create_private_file(&staging_dir.path().join(SNAPSHOT_FILE)).with_context(context)?;
    let mut summary = write_snapshot(&inspection, &mut file, out)?;
    let file = create_private_file(&staging_dir.path().join(ENTRIES_FILE)).with_context(context)?;
    let log = write_entries(&inspection, file, summary.applied)?;
    sync_directory(staging_dir.path()).with_context(context)?;
    // If the target appeared meanwhile, this fails unless it is an empty directory.
    fs::rename(staging_dir.path(), out).with_context(context)?;
    // The directory was renamed, so disable its cleanup.
    drop(staging_dir.keep());
    sync_directory(parent).with_context(context)?;
    let is_complete = log.omitted == 0;
    summary.log = Some(log);
    print_summary(&summary, args.read.format)?;
    Ok(Outcome::from_intact(is_complete))
}

/// Rejects an output path that exists or is inside the state directory.
fn validate_output_path(dir: &Path, output: &Path) -> anyhow::Result<()> {
    if fs::symlink_metadata(output).is_ok() {
        bail!("{} already exists; choose another name", output.display());
    }
    let parent = parent_of(output);
    let canonical_parent = fs::canonicalize(parent)
        .with_context(|| format!("cannot open directory {}", parent.display()))?;
    if fs::canonicalize(dir).is_ok_and(|dir| canonical_parent.starts_with(dir)) {
        bail!(
            "{} is inside the state directory; choose another location",
            output.display()
        );
    }
    Ok(())
}

fn create_private_file(path: &Path) -> io::Result<File> {
    File::options()
        .write(true)
        .create_new(true)
        .mode(FILE_MODE)
        .open(path)
}

/// Writes the snapshot to `file` and syncs it. `path` is used only in messages.
fn write_snapshot(
    inspection: &Inspection,
    file: &mut File,
    path: &Path,
) -> anyhow::Result<ExportSummary> {
    let snapshot = inspection.snapshot().context("cannot read the database")?;
    let metadata = snapshot.metadata();
    let mut out = BufWriter::new(&mut *file);
    let (mut result, mut bytes) = (Ok(()), 0);
    snapshot
        .write(|chunk| {
            bytes += chunk.len() as u64;
            result = out.write_all(&chunk);
            result.is_ok()
        })
        .context("cannot read the snapshot")?;
    result
        .and_then(|()| out.flush())
        .and_then(|()| out.get_ref().sync_all())
        .with_context(|| format!("cannot write {}", path.display()))?;
    Ok(ExportSummary {
        path: path.display().to_string(),
        bytes,
        applied: metadata.index(),
        applied_term: metadata.term(),
        log: None,
    })
}

/// Writes length-prefixed log entries. Unreadable entries are reported and skipped.
fn write_entries(inspection: &Inspection, file: File, applied: u64) -> anyhow::Result<LogSummary> {
    let range = inspection
        .entry_range()
        .context("cannot read the raft log")?;
    let mut log = LogSummary {
        first: *range.start(),
        last: *range.end(),
        entries: 0,
        known_committed: inspection.commit_index()?.max(applied),
        omitted: 0,
    };
    let mut out = BufWriter::new(file);
    let mut result: io::Result<()> = Ok(());
    inspection.each_raw_entry(|entry| {
        match entry {
            Ok(entry) => {
                log.entries += 1;
                result = out.write_all(&entry_to_wire(entry).encode_length_delimited_to_vec());
            }
            Err(error) => {
                log.omitted += 1;
                eprintln!("skipped: {error}");
            }
        }
        continue_if(result.is_ok())
    })?;
    result
        .and_then(|()| out.flush())
        .and_then(|()| out.get_ref().sync_all())
        .context("cannot write the entries")?;
    if let Some(corruption) = inspection.log_corruption()? {
        eprintln!("later entries are missing: {corruption}");
        log.omitted += 1;
    }
    Ok(log)
}

fn print_summary(summary: &ExportSummary, format: Format) -> anyhow::Result<()> {
    print::result(format, summary, |out| {
        writeln!(
            out,
            "{}: snapshot at index {} (term {}), {} bytes",
            summary.path, summary.applied, summary.applied_term, summary.bytes
        )?;
        if let Some(log) = &summary.log {
            writeln!(
                out,
                "{} log entries ({} to {}), committed at least to index {}",
                log.entries, log.first, log.last, log.known_committed
            )?;
        }
        Ok(())
    })
}
