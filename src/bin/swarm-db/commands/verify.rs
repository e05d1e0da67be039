//! `swarm-db verify`: verifies every checksum and authentication tag.

use std::io::Write;

use indicatif::{ProgressBar, ProgressStyle};
use serde::Serialize;
use serde_json::Value;

use super::Outcome;
use super::index_report;
use crate::directory::{Directory, ReadArgs};
use crate::docker::{Corruption, Summary};
use crate::print::{self, Format};
use swarm_manager::cells;
use swarm_manager::cli::output::{error_chain, table};
use swarm_manager::storage::OpenError;
use swarm_manager::storage::dir::remedy::Remedy;
use swarm_manager::storage::inspect::verify::{Fault, Part, PartSummary, Verification};

const EXAMPLES: &str = "\
Examples:
  swarm-db verify /var/lib/swarmd
  swarm-db verify /var/lib/swarmd --index --format json

Reads every file in full and shows progress on a terminal.
Exit status: 0 if intact, 2 if corrupt, 1 if the directory cannot be opened.";

/// The remedy if only log entries that the database already holds are corrupt.
const ADVICE_NO_DATA_LOST: &str = "the corrupt log entries are already applied and no data is lost: start \
     the manager as usual, and it drops them";

#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    #[command(flatten)]
    read: ReadArgs,
    /// Also check the indexes against the objects, and that this release can decode all records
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
    let inspection = match args.read.open_with(&keys) {
        Ok(inspection) => inspection,
        Err(error) if matches!(error.downcast_ref(), Some(OpenError::Refused { .. })) => {
            eprintln!("Error: {}", error_chain(&error));
            return Ok(Outcome::Corrupt);
        }
        Err(error) if args.read.format == Format::Table => return Err(error),
        // For an Engine's directory, `open` itself finds corruption. Report it as JSON or YAML.
        Err(error) => {
            let corruption: Corruption = error.downcast()?;
            let file = &corruption.file;
            let mut verification = Verification::default();
            let part = if file.extension() == Some("snap".as_ref()) {
                Part::Snapshots
            } else {
                Part::LogFiles
            };
            verification.add_fault(part, file, corruption.offset, corruption.reason);
            let output = Output {
                clean: false,
                verification: &verification,
                index: None,
            };
            print::document(args.read.format, &output)?;
            return Ok(Outcome::Corrupt);
        }
    };
    let style = ProgressStyle::with_template("{msg:20} {bytes} of {total_bytes}")?;
    let bar = ProgressBar::new(0).with_style(style);
    let mut verification = match &inspection.docker {
        Some(docker) => docker_verification(&docker.summary),
        None => inspection.verify(&mut |part, done_bytes, total_bytes| {
            bar.set_message(part.name_and_unit().0);
            bar.set_length(total_bytes);
            bar.set_position(done_bytes);
        })?,
    };
    bar.finish_and_clear();
    if inspection.docker.is_none()
        && let Err(error) = crate::node_files::check(&inspection, &keys)
    {
        verification.add_fault(Part::NodeFiles, &args.read.dir, None, error_chain(&error));
    }
    let check = || index_report::check(&inspection);
    let index = args.index.then(check).transpose()?;
    let index_is_clean = index.as_ref().is_none_or(|index| index.is_clean());
    let is_clean = verification.is_clean() && index_is_clean;
    let output = Output {
        clean: is_clean,
        verification: &verification,
        index: index.as_ref().map(index_report::json),
    };
    print::result(args.read.format, &output, |out| {
        print_text(out, &verification, &inspection)?;
        match &index {
            Some(index) => write!(out, "\n{}", index_report::text(index)),
            None => Ok(()),
        }
    })?;
    Ok(Outcome::from_intact(is_clean))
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
    let dir = inspection.dir().path();
    let (rejoin, salvage) = (
        Remedy::Rejoin(None).advice(dir),
        Remedy::Salvage.advice(dir),
    );
    let advice = format!("{rejoin}; or, {salvage}");
    let listed = report.faults.len() as u64;
    let is_in_log = |fault: &Fault| matches!(fault.part, Part::LogFiles | Part::LogEntries);
    match (report.fault_count, report.fault_count - listed) {
        (0, _) => writeln!(out, "no corruption found")?,
        (1, 0) if report.faults[0].part == Part::NodeFiles => {
            writeln!(out, "1 fault; the raft data is intact")?
        }
        (faults, 0)
            if report.faults.iter().all(is_in_log) && inspection.report().startup.usable =>
        {
            writeln!(out, "{faults} faults; {ADVICE_NO_DATA_LOST}")?
        }
        (faults, 0) => writeln!(out, "{faults} faults; {advice}")?,
        (faults, more) => writeln!(out, "{faults} faults, {more} of them not listed; {advice}")?,
    }
    Ok(())
}
