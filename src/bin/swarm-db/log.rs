//! `swarm-db log`: the entries of the raft log, and what they would do or did.

use std::ops::ControlFlow;
use std::path::PathBuf;

use anyhow::Context as _;
use serde::Serialize;
use serde_json::Value;

use crate::keys::Unlock;
use crate::print::{self, FormatArgument, List};
use crate::redact::object_json;
use swarm_manager::storage::inspect::{EntryLine, MemberChange};

const COLUMNS: [&str; 6] = ["INDEX", "TERM", "KIND", "BYTES", "COMMITTED", "WHAT"];
/// Changes that a line of the table names.
const NAMED_MAX: usize = 3;

const EXAMPLES: &str = "\
Examples:
  swarm-db log /var/lib/swarmd
  swarm-db log /var/lib/swarmd --from 1200 --to 1300
  swarm-db log /var/lib/swarmd --from 1234 --limit 1 --objects --format yaml

Entries that are not known to be committed may be committed all the same: the commit index is written
lazily. Exit status: 0, 2 if an entry cannot be read, 1 if the log cannot be opened.";

#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Arguments {
    /// State directory of a stopped node
    dir: PathBuf,
    /// First entry to print
    #[arg(long, default_value_t = 0)]
    from: u64,
    /// Last entry to print
    #[arg(long, default_value_t = u64::MAX, hide_default_value = true)]
    to: u64,
    /// Entries printed at most; 0 prints all
    #[arg(long, default_value_t = 0)]
    limit: u64,
    /// Print the objects themselves too, in JSON or YAML; secrets stay hidden
    #[arg(long)]
    objects: bool,
    /// With --objects: print secrets, keys and tokens too
    #[arg(long, requires = "objects")]
    show_secrets: bool,
    #[command(flatten)]
    format: FormatArgument,
    #[command(flatten)]
    unlock: Unlock,
}

/// An entry with its objects.
#[derive(Serialize)]
struct Full<'a> {
    #[serde(flatten)]
    line: &'a EntryLine,
    /// One per action; null where none can be decoded.
    #[serde(skip_serializing_if = "Option::is_none")]
    objects: Option<Vec<Value>>,
}

/// Prints; true if every entry could be read.
pub fn run(arguments: &Arguments) -> anyhow::Result<bool> {
    let inspection = arguments.unlock.open(&arguments.dir)?;
    let held = inspection.entry_range().context("the log cannot be read")?;
    if arguments.from > 0 && arguments.from < *held.start() {
        eprintln!(
            "the log begins with entry {}: what lies before is in the database only",
            held.start()
        );
    }
    let (mut readable, mut printed) = (true, 0u64);
    print::to_stdout(|out| {
        let mut list = List::new(out, arguments.format.format, &COLUMNS)?;
        let mut failed: anyhow::Result<()> = Ok(());
        inspection.each_entry(arguments.from..=arguments.to, |line| {
            readable &= line.unreadable.is_none();
            failed = full(&line, arguments)
                .and_then(|full| Ok(list.add(&full, |full| cells(full.line))?));
            printed += 1;
            match failed.is_ok() && printed != arguments.limit {
                true => ControlFlow::Continue(()),
                false => ControlFlow::Break(()),
            }
        })?;
        failed?;
        Ok(list.end()?)
    })?;
    // The engine ends a damaged log in front of the damage, which then looks like its end.
    if let Some(damage) = inspection.log_damage()? {
        eprintln!("what follows is missing: {damage}");
        readable = false;
    }
    Ok(readable)
}

fn full<'a>(line: &'a EntryLine, arguments: &Arguments) -> anyhow::Result<Full<'a>> {
    let objects = match arguments.objects {
        false => None,
        true => {
            let objects = line.actions.iter().map(|action| match &action.object {
                Some(object) => object_json(object, arguments.show_secrets),
                None => Ok(Value::Null),
            });
            Some(objects.collect::<anyhow::Result<_>>()?)
        }
    };
    Ok(Full { line, objects })
}

fn cells(line: &EntryLine) -> Vec<String> {
    let committed = match (line.applied, line.committed) {
        (true, _) => "applied",
        (false, true) => "yes",
        (false, false) => "not known",
    };
    vec![
        line.index.to_string(),
        line.term.to_string(),
        line.kind.name().to_owned(),
        line.bytes.to_string(),
        committed.to_owned(),
        what(line),
    ]
}

/// What an entry does, in a few words.
fn what(line: &EntryLine) -> String {
    if let Some(reason) = &line.unreadable {
        return format!("unreadable: {reason}");
    }
    if let Some(change) = &line.change {
        return change_text(change);
    }
    let named = line.actions.iter().take(NAMED_MAX);
    let mut words: Vec<String> = named
        .map(|action| format!("{} {} {}", action.action, action.table, action.id))
        .collect();
    if let Some(more) = line
        .actions
        .len()
        .checked_sub(NAMED_MAX)
        .filter(|more| *more > 0)
    {
        words.push(format!("and {more} more"));
    }
    words.join(", ")
}

fn change_text(change: &MemberChange) -> String {
    let text = format!(
        "{} member {:x} {} {}",
        change.change.replace('_', " "),
        change.raft_id,
        change.node_id,
        change.address
    );
    text.trim_end().to_owned()
}
