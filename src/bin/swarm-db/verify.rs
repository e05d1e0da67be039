//! `swarm-db verify`: every checksum and seal in every file.

use std::io::Write;
use std::path::PathBuf;

use indicatif::{ProgressBar, ProgressStyle};
use serde::Serialize;
use serde_json::Value;

use crate::check;
use crate::keys::Unlock;
use crate::print::{self, Format, FormatArgument};
use swarm_manager::cli::output::{causes, table};
use swarm_manager::storage::OpenError;
use swarm_manager::storage::inspect::verify::{Fault, Part, Progress, Verification};

const EXAMPLES: &str = "\
Examples:
  swarm-db verify /var/lib/swarmd
  swarm-db verify /var/lib/swarmd --index --format json

Reads everything, so it takes as long as the disk does; on a terminal it shows how far it is.
Exit status: 0 if nothing is wrong, 2 if something is, 1 if the directory cannot be opened.";

/// What to do about damage.
const ADVICE: &str = "what to do: keep a copy of the directory; a member of a group gets a fresh copy of everything with \
     `swarmd --rejoin`; a manager that is alone restores a backup, or starts with `--accept-log-loss` if \
     only the log is damaged";

#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Arguments {
    /// State directory of a stopped node
    dir: PathBuf,
    /// Recount the indexes from the objects too, as `swarm-db check` does
    #[arg(long)]
    index: bool,
    #[command(flatten)]
    format: FormatArgument,
    #[command(flatten)]
    unlock: Unlock,
}

#[derive(Serialize)]
struct Output<'a> {
    clean: bool,
    #[serde(flatten)]
    verification: &'a Verification,
    #[serde(skip_serializing_if = "Option::is_none")]
    index: Option<Value>,
}

/// Prints; true if nothing is wrong.
pub fn run(arguments: &Arguments) -> anyhow::Result<bool> {
    let keys = arguments.unlock.read()?;
    let inspection = match crate::keys::open(&arguments.dir, &keys) {
        Ok(inspection) => inspection,
        Err(error) if matches!(error.downcast_ref(), Some(OpenError::Refused { .. })) => {
            eprintln!("Error: {}", causes(&error));
            return Ok(false);
        }
        Err(error) => return Err(error),
    };
    let bar = Bar::new();
    let mut verification = inspection.verify(&mut |progress| bar.show(progress))?;
    bar.0.finish_and_clear();
    if let Err(error) = crate::node_files::check(&inspection, &keys) {
        verification.fault_count += 1;
        verification.faults.push(Fault {
            part: Part::NodeFiles,
            file: arguments.dir.display().to_string(),
            offset: None,
            reason: causes(&error),
        });
    }
    let index = match arguments.index {
        true => Some(inspection.check()?),
        false => None,
    };
    let index_is_clean = index.as_ref().is_none_or(|index| index.is_clean());
    let clean = verification.is_clean() && index_is_clean;
    print::to_stdout(|out| match arguments.format.format {
        Format::Table => {
            print_text(out, &verification)?;
            if let Some(index) = &index {
                write!(out, "\n{}", check::text(index))?;
            }
            Ok(())
        }
        format => {
            let output = Output {
                clean,
                verification: &verification,
                index: index.as_ref().map(check::json),
            };
            Ok(print::value(out, format, &output)?)
        }
    })?;
    Ok(clean)
}

/// Shows how far it is, on a terminal only.
struct Bar(ProgressBar);

impl Bar {
    fn new() -> Bar {
        let bar = ProgressBar::new(0);
        if let Ok(style) = ProgressStyle::with_template("{msg:20} {bytes} of {total_bytes}") {
            bar.set_style(style);
        }
        Bar(bar)
    }

    fn show(&self, progress: Progress) {
        self.0.set_message(progress.part.names().0);
        self.0.set_length(progress.total_bytes);
        self.0.set_position(progress.done_bytes);
    }
}

fn print_text(out: &mut impl Write, found: &Verification) -> anyhow::Result<()> {
    let rows = found.parts.iter().map(|part| {
        let (name, unit) = part.part.names();
        let faults = found.faults.iter().filter(|fault| fault.part == part.part);
        vec![
            name.to_owned(),
            format!("{} {unit}", part.whole),
            part.bytes.to_string(),
            faults.count().to_string(),
        ]
    });
    let columns = ["PART", "WHOLE", "BYTES", "FAULTS"];
    write!(out, "{}", table(&columns, rows))?;
    for note in &found.notes {
        writeln!(out, "note: {note}")?;
    }
    for fault in &found.faults {
        match fault.offset {
            Some(offset) => {
                writeln!(out, "{}, offset {offset}: {}", fault.file, fault.reason)?;
            }
            None => writeln!(out, "{}: {}", fault.file, fault.reason)?,
        }
    }
    let named = found.faults.len() as u64;
    match (found.fault_count, found.fault_count - named) {
        (0, _) => writeln!(out, "everything is whole")?,
        (1, 0) if found.faults[0].part == Part::NodeFiles => {
            writeln!(out, "1 fault; the raft data is intact")?
        }
        (faults, 0) => writeln!(out, "{faults} faults; {ADVICE}")?,
        (faults, more) => writeln!(out, "{faults} faults, {more} of them not listed; {ADVICE}")?,
    }
    Ok(())
}
