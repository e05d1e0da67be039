//! `swarm-db export` and `swarm-db decrypt`: what a directory holds, in clear text and in the peer's formats.
//!
//! Nothing is written over, nothing is written into the directory that is looked at, and what is not
//! complete never has the name that was asked for.

use std::fs::{self, File};
use std::io::{self, BufWriter, Write};
use std::ops::ControlFlow;
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use prost::Message as _;
use serde::Serialize;

use crate::keys::Unlock;
use crate::print::{self, Format, FormatArgument};
use swarm_manager::raft::convert::entry_to_wire;
use swarm_manager::storage::files::{parent_of, sync_directory};
use swarm_manager::storage::inspect::Inspection;

/// Names in a decrypted directory.
const SNAPSHOT: &str = "snapshot.pb";
const ENTRIES: &str = "entries.pb";
/// Only the owner may read what is in clear text.
const FILE_MODE: u32 = 0o600;
const DIR_MODE: u32 = 0o700;

const WARNING: &str =
    "warning: the output is clear text: it holds the keys, tokens and secrets of the cluster";

const EXPORT_EXAMPLES: &str = "\
Example:
  swarm-db export /var/lib/swarmd state.pb

The file holds one message docker.swarmkit.v1.Snapshot, as managers send it to each other. It is CLEAR TEXT.
Exit status: 0, 1 if anything cannot be read or written; then there is no file.";

const DECRYPT_EXAMPLES: &str = "\
Example:
  swarm-db decrypt /var/lib/swarmd plain/

Writes snapshot.pb, one message docker.swarmkit.v1.Snapshot with the state at the applied entry, and
entries.pb, every entry of the log as a message raftpb.Entry, each behind its length as a varint. Both are
CLEAR TEXT. Exit status: 0, 2 if entries of the log could not be read and are left out, 1 if anything else
cannot be read or written; then there is no directory.";

#[derive(clap::Args)]
#[command(after_help = EXPORT_EXAMPLES)]
pub struct Export {
    /// State directory of a stopped node
    dir: PathBuf,
    /// File to write; must not exist
    file: PathBuf,
    #[command(flatten)]
    format: FormatArgument,
    #[command(flatten)]
    unlock: Unlock,
}

#[derive(clap::Args)]
#[command(after_help = DECRYPT_EXAMPLES)]
pub struct Decrypt {
    /// State directory of a stopped node
    dir: PathBuf,
    /// Directory to create; must not exist
    out: PathBuf,
    #[command(flatten)]
    format: FormatArgument,
    #[command(flatten)]
    unlock: Unlock,
}

/// What was written.
#[derive(Serialize)]
struct Written {
    path: String,
    bytes: u64,
    /// The last entry whose effect the state holds.
    applied: u64,
    applied_term: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    log: Option<WrittenLog>,
}

#[derive(Serialize)]
struct WrittenLog {
    first: u64,
    last: u64,
    entries: u64,
    /// Entries behind this one may be committed or not.
    known_committed: u64,
    left_out: u64,
}

/// Writes the state into a file.
pub fn export(arguments: &Export) -> anyhow::Result<bool> {
    refuse(&arguments.dir, &arguments.file)?;
    let inspection = arguments.unlock.open(&arguments.dir)?;
    eprintln!("{WARNING}");
    let path = &arguments.file;
    let failed = || format!("cannot write {}", path.display());
    let mut file = tempfile::NamedTempFile::new_in(parent_of(path)).with_context(failed)?;
    let written = write_snapshot(&inspection, file.as_file_mut(), path)?;
    file.persist_noclobber(path).with_context(failed)?;
    sync_directory(parent_of(path)).with_context(failed)?;
    report(&written, arguments.format.format)?;
    Ok(true)
}

/// Writes state and log into a directory; false if entries are left out.
pub fn decrypt(arguments: &Decrypt) -> anyhow::Result<bool> {
    refuse(&arguments.dir, &arguments.out)?;
    let inspection = arguments.unlock.open(&arguments.dir)?;
    eprintln!("{WARNING}");
    let out = &arguments.out;
    let failed = || format!("cannot write {}", out.display());
    let parent = parent_of(out);
    // Removed if anything fails.
    let staged = tempfile::Builder::new()
        .prefix(".tmp-swarm-db-")
        .permissions(fs::Permissions::from_mode(DIR_MODE))
        .tempdir_in(parent)
        .with_context(failed)?;
    let mut file = create(&staged.path().join(SNAPSHOT)).with_context(failed)?;
    let mut written = write_snapshot(&inspection, &mut file, out)?;
    let file = create(&staged.path().join(ENTRIES)).with_context(failed)?;
    let log = write_entries(&inspection, file, written.applied)?;
    sync_directory(staged.path()).with_context(failed)?;
    // An empty directory may have appeared in the meantime; anything else refuses the rename.
    fs::rename(staged.path(), out).with_context(failed)?;
    // It has gone from where it was.
    drop(staged.keep());
    sync_directory(parent).with_context(failed)?;
    let complete = log.left_out == 0;
    written.log = Some(log);
    report(&written, arguments.format.format)?;
    Ok(complete)
}

/// Refuses to write over anything, or into the directory that is looked at.
fn refuse(dir: &Path, to: &Path) -> anyhow::Result<()> {
    if fs::symlink_metadata(to).is_ok() {
        bail!("{} exists already; choose another name", to.display());
    }
    let parent = parent_of(to);
    let found = fs::canonicalize(parent)
        .with_context(|| format!("there is no directory {}", parent.display()))?;
    if fs::canonicalize(dir).is_ok_and(|dir| found.starts_with(dir)) {
        bail!(
            "{} lies in the state directory, which is not changed; choose another place",
            to.display()
        );
    }
    Ok(())
}

fn create(path: &Path) -> io::Result<File> {
    File::options()
        .write(true)
        .create_new(true)
        .mode(FILE_MODE)
        .open(path)
}

/// Writes the state and syncs the file.
fn write_snapshot(
    inspection: &Inspection,
    file: &mut File,
    path: &Path,
) -> anyhow::Result<Written> {
    let snapshot = inspection
        .snapshot()
        .context("the database cannot be read")?;
    let metadata = snapshot.metadata();
    let mut out = BufWriter::new(&mut *file);
    let (mut failed, mut bytes) = (Ok(()), 0);
    snapshot
        .write(|piece| {
            bytes += piece.len() as u64;
            failed = out.write_all(&piece);
            failed.is_ok()
        })
        .context("the state cannot be read")?;
    failed
        .and_then(|()| out.flush())
        .and_then(|()| out.get_ref().sync_all())
        .with_context(|| format!("cannot write {}", path.display()))?;
    Ok(Written {
        path: path.display().to_string(),
        bytes,
        applied: metadata.index(),
        applied_term: metadata.term(),
        log: None,
    })
}

/// Writes the entries of the log, each behind its length. One that cannot be read is named and left out.
fn write_entries(inspection: &Inspection, file: File, applied: u64) -> anyhow::Result<WrittenLog> {
    let range = inspection.entry_range().context("the log cannot be read")?;
    let mut log = WrittenLog {
        first: *range.start(),
        last: *range.end(),
        entries: 0,
        known_committed: inspection.commit_index()?.max(applied),
        left_out: 0,
    };
    let mut out = BufWriter::new(file);
    let mut failed: io::Result<()> = Ok(());
    inspection.each_raw_entry(|entry| {
        match entry {
            Ok(entry) => {
                log.entries += 1;
                failed = out.write_all(&entry_to_wire(entry).encode_length_delimited_to_vec());
            }
            Err(error) => {
                log.left_out += 1;
                eprintln!("left out: {error}");
            }
        }
        match failed {
            Ok(()) => ControlFlow::Continue(()),
            Err(_) => ControlFlow::Break(()),
        }
    })?;
    failed
        .and_then(|()| out.flush())
        .and_then(|()| out.get_ref().sync_all())
        .context("cannot write the entries")?;
    if let Some(damage) = inspection.log_damage()? {
        eprintln!("what follows is missing: {damage}");
        log.left_out += 1;
    }
    Ok(log)
}

fn report(written: &Written, format: Format) -> anyhow::Result<()> {
    print::to_stdout(|out| match format {
        Format::Table => {
            writeln!(
                out,
                "{}: the state at entry {} (term {}), {} bytes",
                written.path, written.applied, written.applied_term, written.bytes
            )?;
            if let Some(log) = &written.log {
                writeln!(
                    out,
                    "and {} entries of the log, {} to {}, known to be committed up to {}",
                    log.entries, log.first, log.last, log.known_committed
                )?;
            }
            Ok(())
        }
        format => Ok(print::value(out, format, written)?),
    })
}
