//! `swarm-db export`: a plaintext dump in SwarmKit's snapshot format.
//!
//! Output is staged under a temporary name and renamed once complete. It never overwrites a file or
//! goes inside the state directory.

use std::fs::{self, File};
use std::io::{BufWriter, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use serde::Serialize;

use super::Outcome;
use crate::directory::ReadArgs;
use crate::print;
use swarm_manager::note;
use swarm_manager::storage::dir::files::{parent_of, sync_directory};
use swarm_manager::storage::inspect::Inspection;

const PLAINTEXT_WARNING: &str =
    "warning: the output is clear text: it holds the keys, tokens and secrets of the cluster";

const EXAMPLES: &str = "\
Example:
  swarm-db export /var/lib/swarmd state.pb

Writes one UNENCRYPTED docker.swarmkit.v1.Snapshot message.
Exit status: 0 on success, 1 on a read or write error (no file is created).";

#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    #[command(flatten)]
    read: ReadArgs,
    /// File to write; must not exist
    file: PathBuf,
}

#[derive(Serialize)]
struct ExportSummary {
    path: String,
    bytes: u64,
    /// The applied index of the snapshot.
    applied: u64,
    applied_term: u64,
}

/// Writes a snapshot to a file.
pub fn run(args: &Args) -> anyhow::Result<Outcome> {
    validate_output_path(&args.read.dir, &args.file)?;
    let inspection = args.read.open()?;
    inspection.warn_if_outdated();
    note!("{PLAINTEXT_WARNING}");

    let path = &args.file;
    let context = || format!("cannot write {}", path.display());
    let mut file = tempfile::NamedTempFile::new_in(parent_of(path)).with_context(context)?;
    let summary = write_snapshot(&inspection, file.as_file_mut(), path)?;
    file.persist_noclobber(path).with_context(context)?;
    sync_directory(parent_of(path)).with_context(context)?;

    print::result(args.read.format, &summary, |out| {
        writeln!(
            out,
            "{}: snapshot at index {} (term {}), {} bytes",
            summary.path, summary.applied, summary.applied_term, summary.bytes
        )
    })?;
    Ok(Outcome::Success)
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

/// Writes the snapshot to `file` and syncs it. `path` is used only in messages.
fn write_snapshot(
    inspection: &Inspection,
    file: &mut File,
    path: &Path,
) -> anyhow::Result<ExportSummary> {
    let snapshot = inspection.snapshot().context("cannot read the database")?;
    let metadata = snapshot.metadata();

    // The callback can only say whether to go on, so a write error is kept in `result`.
    let mut out = BufWriter::new(&mut *file);
    let mut result = Ok(());
    let mut bytes = 0;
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
    })
}
