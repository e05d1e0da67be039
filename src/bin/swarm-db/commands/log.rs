//! `swarm-db log`: lists raft log entries and their changes.

use anyhow::Context as _;
use serde::Serialize;
use serde_json::Value;

use super::Outcome;
use crate::directory::ReadArgs;
use crate::print::{self, List};
use crate::records;
use crate::redact::object_json;
use swarm_manager::cells;
use swarm_manager::note;
use swarm_manager::storage::inspect::{EntryLine, MemberChange};

const COLUMNS: [&str; 7] = [
    "INDEX",
    "TERM",
    "KIND",
    "BYTES",
    "COMMITTED",
    "TIME",
    "CHANGES",
];
/// Maximum number of changes listed per table row.
const LISTED_CHANGES_MAX: usize = 3;

const EXAMPLES: &str = "\
Examples:
  swarm-db log /var/lib/swarmd
  swarm-db log /var/lib/swarmd --from 1200 --to 1300
  swarm-db log /var/lib/swarmd --from 1234 --limit 1 --objects --format yaml

The commit index is persisted lazily, so entries marked unknown may be
committed.
Exit status: 0 on success, 2 if an entry cannot be read, 1 if the log cannot be
opened.";

#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    #[command(flatten)]
    read: ReadArgs,
    /// Index of the first entry to print
    #[arg(long, default_value_t = 0)]
    from: u64,
    /// Index of the last entry to print
    #[arg(long, default_value_t = u64::MAX, hide_default_value = true)]
    to: u64,
    /// Maximum number of entries to print; 0 prints all
    #[arg(long, default_value_t = 0)]
    limit: usize,
    /// Include the objects in JSON or YAML output, with secrets hidden
    #[arg(long)]
    objects: bool,
    /// With --objects: print secrets, keys and tokens too
    #[arg(long, requires = "objects")]
    show_secrets: bool,
}

/// An entry with its objects.
#[derive(Serialize)]
struct EntryOutput<'a> {
    #[serde(flatten)]
    line: &'a EntryLine,
    /// The object of each action; null if it cannot be decoded.
    #[serde(skip_serializing_if = "Option::is_none")]
    objects: Option<Vec<Value>>,
}

/// Prints the entries. The outcome is `Corrupt` if any is unreadable or missing.
pub fn run(args: &Args) -> anyhow::Result<Outcome> {
    let inspection = args.read.open()?;
    let range = inspection
        .entry_range()
        .context("cannot read the raft log")?;
    if args.from > 0 && args.from < *range.start() {
        note!(
            "the log starts at index {}; earlier entries have been compacted",
            range.start()
        );
    }

    let limit = if args.limit == 0 {
        usize::MAX
    } else {
        args.limit
    };
    let mut all_readable = true;
    print::to_stdout(|out| {
        let mut list = List::new(out, args.read.format, &COLUMNS)?;
        for line in inspection.entries(args.from..=args.to)?.take(limit) {
            all_readable &= line.unreadable.is_none();
            list.add(&entry_output(&line, args)?, |output| cells(output.line))?;
        }
        Ok(list.end()?)
    })?;

    // raft-engine silently truncates a log at corruption, so check for that separately.
    if let Some(corruption) = inspection.log_corruption()? {
        note!("later entries are missing: {corruption}");
        all_readable = false;
    }
    Ok(Outcome::from_intact(all_readable))
}

fn entry_output<'a>(line: &'a EntryLine, args: &Args) -> anyhow::Result<EntryOutput<'a>> {
    let objects = if args.objects {
        let objects = line.actions.iter().map(|action| match &action.object {
            Some(object) => object_json(object, args.show_secrets),
            None => Ok(Value::Null),
        });
        Some(objects.collect::<anyhow::Result<_>>()?)
    } else {
        None
    };
    Ok(EntryOutput { line, objects })
}

fn cells(line: &EntryLine) -> Vec<String> {
    let committed = match (line.applied, line.committed) {
        (true, _) => "applied",
        (false, true) => "yes",
        (false, false) => "unknown",
    };
    cells![
        line.index,
        line.term,
        line.kind.name(),
        line.bytes,
        committed,
        line.time.as_deref().unwrap_or("-"),
        summarize(line)
    ]
}

fn summarize(line: &EntryLine) -> String {
    if let Some(reason) = &line.unreadable {
        return format!("unreadable: {reason}");
    }
    if let Some(change) = &line.change {
        return member_change_text(change);
    }
    let changes = line.actions.iter().map(|action| {
        let name = match action.object.as_ref().map(records::summarize) {
            Some(summary) if !summary.name.is_empty() => summary.name,
            _ => action.id.clone(),
        };
        format!("{} {} {name}", action.action, action.table)
    });
    print::join_first(LISTED_CHANGES_MAX, changes)
}

fn member_change_text(change: &MemberChange) -> String {
    let text = format!(
        "{} member {:x} {} {}",
        change.change.replace('_', " "),
        change.raft_id,
        change.node_id,
        change.address
    );
    text.trim_end().to_owned()
}
