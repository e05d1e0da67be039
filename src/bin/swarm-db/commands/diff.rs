//! `swarm-db diff`: compares the objects in two state directories.

use std::collections::BTreeSet;
use std::io::Write;
use std::path::PathBuf;

use serde::Serialize;
use serde_json::Value;

use super::{Outcome, continue_if};
use crate::directory::Directory;
use crate::print::{self, Document, Format, List};
use crate::records::summarize;
use crate::redact::object_json;
use swarm_manager::cells;
use swarm_manager::cli::output::table;
use swarm_manager::cli::passphrase::PassphraseArgs;
use swarm_manager::cli::unlock::{self, UnlockArgs};
use swarm_manager::storage::inspect::{DiffSummary, Difference, Inspection, diff};
use swarm_manager::storage::records::{RecordTable, table_name};
use swarm_manager::storage::{AnyObject, Table};

const COLUMNS: [&str; 5] = ["CHANGE", "TABLE", "ID", "NAME", "FIELDS"];
/// Maximum number of changed fields listed per table row.
const LISTED_FIELDS_MAX: usize = 4;

const EXAMPLES: &str = "\
Examples:
  swarm-db diff /var/lib/swarmd /mnt/restored
  swarm-db diff A B --format json
  swarm-db diff A B --unlock-key-file a.key --second-unlock-key-file b.key

Compares objects only, not the raft logs. Changed secrets are listed with their
values hidden.
Exit status: 0 if both hold the same objects, 3 if they differ, 2 if an object
cannot be read, 1 if a directory cannot be opened.";

#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// State directory of a stopped node, or a backup
    first: PathBuf,
    /// State directory or backup to compare with
    second: PathBuf,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    format: Format,
    #[command(flatten)]
    unlock: UnlockArgs,
    /// File containing the second node's unlock key, if it differs
    #[arg(long, value_name = "FILE")]
    second_unlock_key_file: Option<PathBuf>,
    #[command(flatten)]
    passphrase: PassphraseArgs,
    /// Print secrets, keys and tokens too
    #[arg(long)]
    show_secrets: bool,
}

/// One object that differs.
#[derive(Default, Serialize)]
struct DiffRow {
    /// `added`, `removed`, `changed` or `unreadable`.
    #[serde(rename = "what")]
    change: &'static str,
    table: &'static str,
    id: String,
    name: String,
    /// The differing fields of a changed object.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    fields: Vec<Field>,
    /// An explanation in place of `fields`, if the differing fields cannot be named.
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<String>,
}

#[derive(Serialize)]
struct Field {
    path: String,
    old: Value,
    new: Value,
}

pub fn run(args: &Args) -> anyhow::Result<Outcome> {
    let keys = args.unlock.read()?;
    let passphrase = args.passphrase.read()?;
    let first = Directory::open(&args.first, &keys, passphrase.as_ref())?;
    let second = match &args.second_unlock_key_file {
        Some(file) => Directory::open(&args.second, &unlock::read(file)?, passphrase.as_ref())?,
        None => Directory::open(&args.second, &keys, passphrase.as_ref())?,
    };
    first.warn_if_outdated();
    second.warn_if_outdated();

    // If the reader of the output goes away, the comparison stops and this value is returned. That
    // usually happens only to long output, which means that there were differences.
    let mut outcome = Outcome::Different;
    print::to_stdout(|out| {
        let summaries = match args.format {
            Format::Table => print_table(out, &first, &second, args)?,
            _ => print_document(out, &first, &second, args)?,
        };
        if summaries.iter().any(|summary| summary.unreadable > 0) {
            outcome = Outcome::Corrupt;
        } else if summaries.iter().all(DiffSummary::is_same) {
            outcome = Outcome::Success;
        }
        Ok(())
    })?;
    Ok(outcome)
}

/// Calls `add` with the output row of each difference.
fn for_each_difference(
    first: &Inspection,
    second: &Inspection,
    show_secrets: bool,
    mut add: impl FnMut(&DiffRow) -> std::io::Result<()>,
) -> anyhow::Result<Vec<DiffSummary>> {
    let mut result: anyhow::Result<()> = Ok(());
    let summaries = diff(first, second, |table, difference| {
        result = to_row(table, &difference, show_secrets).and_then(|row| Ok(add(&row)?));
        continue_if(result.is_ok())
    })?;
    result?;
    Ok(summaries)
}

fn print_table(
    out: &mut impl Write,
    first: &Inspection,
    second: &Inspection,
    args: &Args,
) -> anyhow::Result<Vec<DiffSummary>> {
    let mut list = List::new(&mut *out, Format::Table, &COLUMNS)?;
    let summaries =
        for_each_difference(first, second, args.show_secrets, |row| list.add(row, cells))?;
    list.end()?;

    let rows = summaries.iter().map(|summary| {
        cells![
            summary.table,
            summary.same,
            summary.added,
            summary.removed,
            summary.changed,
            summary.unreadable
        ]
    });
    let columns = ["TABLE", "SAME", "ADDED", "REMOVED", "CHANGED", "UNREADABLE"];
    write!(out, "\n{}", table(&columns, rows))?;
    Ok(summaries)
}

fn print_document(
    out: &mut impl Write,
    first: &Inspection,
    second: &Inspection,
    args: &Args,
) -> anyhow::Result<Vec<DiffSummary>> {
    let mut document = Document::map(out, args.format)?;
    document.begin_list("differences")?;
    let summaries =
        for_each_difference(first, second, args.show_secrets, |row| document.item(row))?;

    document.end()?;
    document.field("tables", &summaries)?;
    document.end()?;
    Ok(summaries)
}

fn cells(row: &DiffRow) -> Vec<String> {
    let paths = row.fields.iter().map(|field| field.path.clone());
    let paths = print::join_first(LISTED_FIELDS_MAX, paths);
    let fields = row.reason.as_ref().unwrap_or(&paths);

    // The ID of a record only repeats its name, or is a hash of it.
    let is_record = RecordTable::ALL
        .iter()
        .any(|table| table.name() == row.table);
    let id = if is_record { "-" } else { &row.id };
    cells![row.change, row.table, id, row.name, fields]
}

fn to_row(table: Table, difference: &Difference, show_secrets: bool) -> anyhow::Result<DiffRow> {
    let make_row = |change, object: &AnyObject| {
        let summary = summarize(object);
        DiffRow {
            change,
            table: table_name(object),
            id: summary.id,
            name: summary.name,
            ..DiffRow::default()
        }
    };

    Ok(match difference {
        Difference::Added(object) => make_row("added", object),
        Difference::Removed(object) => make_row("removed", object),
        Difference::Changed { old, new } => {
            let mut row = make_row("changed", new);
            row.fields = changed_fields(old, new, show_secrets)?;
            if row.fields.is_empty() {
                row.reason = Some("fields that this version does not know".into());
            }
            row
        }
        Difference::Unreadable { side, reason } => DiffRow {
            change: "unreadable",
            table: table.name(),
            reason: Some(format!("{side:?} directory: {reason}")),
            ..DiffRow::default()
        },
    })
}

/// Returns the differing fields. Secrets are always compared, but shown only with `show_secrets`.
fn changed_fields(
    old: &AnyObject,
    new: &AnyObject,
    show_secrets: bool,
) -> anyhow::Result<Vec<Field>> {
    let unredacted = [object_json(old, true)?, object_json(new, true)?];
    let shown = [
        object_json(old, show_secrets)?,
        object_json(new, show_secrets)?,
    ];

    let mut differences = Vec::new();
    compare(
        "",
        unredacted.each_ref(),
        shown.each_ref(),
        &mut differences,
    );

    // A table row names only the first few fields. Begin with the spec, which a client has changed,
    // and end with `meta`, which changes at every write.
    differences.sort_by_key(|field| match field.path.split('.').next() {
        Some("spec") => 0,
        Some("meta") => 2,
        _ => 1,
    });
    Ok(differences)
}

/// Collects the differences below the JSON `path`. They are found in `unredacted`, but reported
/// with the values from `shown`. Both arrays hold the old value, then the new one.
fn compare(path: &str, unredacted: [&Value; 2], shown: [&Value; 2], differences: &mut Vec<Field>) {
    if unredacted[0] == unredacted[1] {
        return;
    }

    // Stop at a value that is redacted as a whole, because its keys may be secret too.
    let ([Value::Object(old), Value::Object(new)], [Value::Object(_), Value::Object(_)]) =
        (unredacted, shown)
    else {
        differences.push(Field {
            path: path.to_owned(),
            old: shown[0].clone(),
            new: shown[1].clone(),
        });
        return;
    };

    for name in BTreeSet::from_iter(old.keys().chain(new.keys())) {
        let path = match path {
            "" => name.clone(),
            path => format!("{path}.{name}"),
        };
        let unredacted = unredacted.map(|object| &object[name]);
        let shown = shown.map(|object| &object[name]);
        compare(&path, unredacted, shown, differences);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn fields_are_named_and_secrets_are_not_shown() {
        let old = json!({"spec": {"data": "one", "labels": {"a": "1", "b": "2"}}, "id": "x"});
        let new = json!({"spec": {"data": "two", "labels": {"a": "1", "c": "3"}}, "id": "x"});
        let hide = |value: &Value| {
            let mut value = value.clone();
            value["spec"]["data"] = "<hidden>".into();
            value
        };
        let mut differences = Vec::new();
        let shown = (hide(&old), hide(&new));
        compare("", [&old, &new], [&shown.0, &shown.1], &mut differences);
        let paths: Vec<&str> = differences
            .iter()
            .map(|field| field.path.as_str())
            .collect();
        assert_eq!(paths, ["spec.data", "spec.labels.b", "spec.labels.c"]);
        assert_eq!(differences[0].old, "<hidden>");
        assert_eq!(differences[2].new, "3");
        assert_eq!(differences[2].old, Value::Null);
    }
}
