//! `swarm-db verify`: verifies every checksum and authentication tag.

use std::io::Write;
use std::path::Path;

use serde::Serialize;
use serde_json::Value;

use super::Outcome;
use super::index_report;
use crate::directory::{Directory, ReadArgs};
use crate::docker::{Corruption, Summary, is_docker_directory};
use crate::node_files;
use crate::print::{self, Format};
use swarm_manager::cells;
use swarm_manager::cli::output::{error_chain, table};
use swarm_manager::cli::source::Source;
use swarm_manager::cli::verdict;
use swarm_manager::identity::UnlockKey;
use swarm_manager::storage::dir::state_dir::is_backup;
use swarm_manager::storage::inspect::verify::{Part, PartSummary, Verification};

const EXAMPLES: &str = "\
Examples:
  swarm-db verify /var/lib/swarmd
  swarm-db verify /var/lib/swarmd --index --format json

Reads every file in full and shows progress on a terminal. A backup passes only
if `swarm-db restore` would accept it.
Exit status: 0 if intact, 2 if corrupt, 1 if the directory cannot be opened, or
if a KEK is set and does not open the root CA key.";

/// The remedy if the raft log and the database make up for each other's corrupt records.
const ADVICE_NO_DATA_LOST: &str =
    "no data is lost: start the manager as usual, and it drops the corrupt records";

#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    #[command(flatten)]
    read: ReadArgs,
    /// Also check the indexes against the objects, and that this version can decode all records
    #[arg(long)]
    index: bool,
}

#[derive(Serialize)]
struct Output<'a> {
    clean: bool,
    #[serde(flatten)]
    verification: &'a Verification,
    #[serde(skip_serializing_if = "Option::is_none")]
    index: Option<Value>,
}

pub fn run(args: &Args) -> anyhow::Result<Outcome> {
    let keys = args.read.unlock.read()?;
    let inspection = match open(&args.read, &keys) {
        Ok(inspection) => inspection,
        Err(error) => return report_open_error(&args.read, error),
    };

    inspection.warn_if_unreliable();
    let verification = match &inspection.docker {
        Some(docker) => docker_verification(&docker.summary),
        None => verify_files(&inspection, &args.read.dir, &keys)?,
    };
    // A corrupt table file can end the index check, which must not hide the faults found so far.
    let index = match args
        .index
        .then(|| index_report::check(&inspection))
        .transpose()
    {
        Err(_) if !verification.is_clean() => None,
        index => index?,
    };

    let index_is_clean = index.as_ref().is_none_or(|index| index.is_clean());
    let is_clean = verification.is_clean() && index_is_clean;
    if is_clean {
        inspection.source.check_kek()?;
    }

    let output = Output {
        clean: is_clean,
        verification: &verification,
        index: index.as_ref().map(index_report::json),
    };
    print::result(args.read.format, &output, |out| {
        print_text(out, &verification, &inspection, &args.read.dir)?;
        match &index {
            Some(index) => write!(out, "\n{}", index_report::text(index)),
            None => Ok(()),
        }
    })?;
    Ok(Outcome::from_intact(is_clean))
}

/// Opens the directory, unless a passphrase was given that does not protect it.
fn open(args: &ReadArgs, keys: &[UnlockKey]) -> anyhow::Result<Directory> {
    let path = &args.dir;
    if path.is_dir() && !is_backup(path) && !is_docker_directory(path) {
        args.passphrase.check_state_dir(path)?;
    } else if let Some(backup) = args.passphrase.open_sealed(path)? {
        return Source::unseal(backup, keys).map(Directory::from);
    }
    Directory::open(path, keys, None)
}

/// Reports corruption that kept the directory from opening as JSON or YAML, if one of those was
/// requested. Otherwise returns the error.
fn report_open_error(args: &ReadArgs, error: anyhow::Error) -> anyhow::Result<Outcome> {
    if args.format == Format::Table {
        return Err(error);
    }

    // Turn the error into a fault. It is either a refusal of our own data, or corruption in
    // Docker's files. Any other error is returned.
    let mut verification = Verification::default();
    if let Some(refusal) = verdict::describe_refusal(&error) {
        let part = if is_backup(&args.dir) {
            Part::BackupFiles
        } else {
            Part::Database
        };
        verification.add_fault(part, &args.dir, None, refusal);
    } else {
        let corruption: Corruption = error.downcast()?;
        let file = &corruption.file;
        let part = if file.extension() == Some("snap".as_ref()) {
            Part::Snapshots
        } else {
            Part::LogFiles
        };
        verification.add_fault(part, file, corruption.offset, corruption.reason);
    }

    let output = Output {
        clean: false,
        verification: &verification,
        index: None,
    };
    print::document(args.format, &output)?;
    Ok(Outcome::Corrupt)
}

/// Verifies the state directory or backup that was opened from `path`.
fn verify_files(
    inspection: &Directory,
    path: &Path,
    keys: &[UnlockKey],
) -> anyhow::Result<Verification> {
    let mut verification = inspection.source.verify(path, keys)?;
    if !is_backup(path)
        && let Err(error) = node_files::check(inspection, keys)
    {
        verification.add_fault(Part::NodeFiles, path, None, error_chain(&error));
    }
    Ok(verification)
}

/// Returns the report for an Engine's directory. `Directory::open` has already verified its data.
fn docker_verification(summary: &Summary) -> Verification {
    let mut verification = Verification::default();
    verification.parts.extend([
        PartSummary {
            part: Part::LogEntries,
            verified: summary.last_index - summary.snapshot_index,
            bytes: summary.log_bytes,
        },
        PartSummary {
            part: Part::Rows,
            verified: summary.objects.values().sum(),
            bytes: summary.object_bytes,
        },
    ]);
    verification.notes.clone_from(&summary.warnings);
    verification
}

fn print_text(
    out: &mut impl Write,
    report: &Verification,
    inspection: &Directory,
    path: &Path,
) -> std::io::Result<()> {
    let rows = report.parts.iter().map(|part| {
        let (name, unit) = part.part.name_and_unit();
        let faults = report.faults.iter().filter(|fault| fault.part == part.part);
        cells![
            name,
            format!("{} {unit}", part.verified),
            part.bytes,
            faults.count()
        ]
    });
    let columns = ["PART", "VERIFIED", "BYTES", "FAULTS"];
    write!(out, "{}", table(&columns, rows))?;

    for note in &report.notes {
        writeln!(out, "note: {note}")?;
    }
    for fault in &report.faults {
        match fault.offset {
            Some(offset) => writeln!(out, "{}, offset {offset}: {}", fault.file, fault.reason)?,
            None => writeln!(out, "{}: {}", fault.file, fault.reason)?,
        }
    }

    let unlisted = report.fault_count - report.faults.len() as u64;
    let faults = match (report.fault_count, unlisted) {
        (0, _) => return writeln!(out, "no corruption found"),
        (1, _) => "1 fault".to_owned(),
        (count, 0) => format!("{count} faults"),
        (count, _) => format!("{count} faults, {unlisted} of them not listed"),
    };

    // Give milder advice only if all faults are known to be in parts that lose no data.
    let are_all_in = |parts: &[Part]| {
        unlisted == 0
            && report
                .faults
                .iter()
                .all(|fault| parts.contains(&fault.part))
    };
    let repaired_by_a_start = [
        Part::LogFiles,
        Part::LogEntries,
        Part::WriteAheadLogs,
        Part::Manifest,
    ];
    if are_all_in(&[Part::NodeFiles]) {
        writeln!(out, "{faults}; the raft data is intact")
    } else if are_all_in(&repaired_by_a_start)
        && !is_backup(path)
        && inspection.report().startup.usable
    {
        writeln!(out, "{faults}; {ADVICE_NO_DATA_LOST}")
    } else {
        writeln!(out, "{faults}; {}", verdict::remedy(path))
    }
}
