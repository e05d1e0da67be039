//! `swarm-db inspect`: prints a directory's status, raft state and objects.

use std::io::{self, Write};
use std::ops::ControlFlow;
use std::path::Path;

use super::objects::Kind;
use super::{Outcome, continue_if};
use crate::directory::{Directory, ReadArgs};
use crate::docker::Summary;
use crate::hostnames::Hostnames;
use crate::node_files;
use crate::origin::Origin;
use crate::print::{self, Document, Format, List};
use swarm_manager::cells;
use swarm_manager::cli::output::{error_chain, sanitize, table};
use swarm_manager::cli::verdict;
use swarm_manager::identity::UnlockKey;
use swarm_manager::manager::recovery::is_fenced;
use swarm_manager::raft::is_diverged;
use swarm_manager::storage::dir::remedy::Remedy;
use swarm_manager::storage::dir::state_dir::is_backup;
use swarm_manager::storage::inspect::{
    DbReport, Inspection, LogReport, ObjectLine, Part, Report, StartupStatus,
};
use swarm_manager::storage::records::table_name;
use swarm_manager::storage::{AnyObject, StoreError, Table};

/// The number of table sizes on one line of the summary.
const COUNTS_PER_LINE: usize = 6;

#[derive(clap::Args)]
pub struct Args {
    #[command(flatten)]
    read: ReadArgs,
    /// Objects listed per table; 0 lists all, and records such as the history too
    #[arg(long, default_value_t = 100)]
    limit: usize,
}

/// Prints the report. Succeeds if a manager would start on the directory and accept writes, or the
/// backup can be restored.
pub fn run(args: &Args) -> anyhow::Result<Outcome> {
    let keys = args.read.unlock.read()?;
    let mut inspection = args.read.open_with(&keys)?;
    inspection.source.inspection.verify_database();

    // Judge the original first. A repaired copy then takes its place, to list the objects.
    let status = status(&inspection, &args.read.dir, &keys);
    let damage = inspection.source.inspection.read_past_damage();
    let mut report = inspection.report();
    report.startup = status;

    // A Docker directory or a sealed backup was read through a temporary copy. Describe the
    // original instead.
    if let Some(docker) = &inspection.docker {
        describe_docker_source(&mut report, &args.read.dir, &docker.summary);
    }
    if inspection.source.sealed_backup().is_some() {
        report.state_dir = args.read.dir.display().to_string();
        if let Part::Read(db) = &mut report.database {
            db.path = args.read.dir.join("raft/db").display().to_string();
        }
    }

    inspection.warn_if_unreliable();
    for warning in damage.into_iter().chain(inspection.warnings()) {
        report.startup.text += &format!("; warning: {warning}");
    }

    let hostnames = Hostnames::read(&inspection);
    let origin = Origin::read(&inspection, &report, &hostnames);
    print::to_stdout(|out| match args.read.format {
        Format::Table => {
            print::paragraphs(out, |out| print_summary(out, &inspection, &origin, &report))?;
            print_tables(out, &inspection, &report, &hostnames, args.limit)
        }
        format => print_document(out, format, &inspection, &origin, &report, args.limit),
    })?;
    Ok(Outcome::from_intact(report.startup.usable))
}

/// Predicts the outcome of starting or restoring the directory that was opened from `path`.
fn status(inspection: &Directory, path: &Path, keys: &[UnlockKey]) -> StartupStatus {
    let Report {
        mut startup, log, ..
    } = inspection.report();
    if inspection.docker.is_some() {
        return startup;
    }

    // Report the first obstacle: in a backup's files, in the raft data, or in the node's own files.
    let unusable = |error: anyhow::Error| StartupStatus {
        usable: false,
        text: verdict::describe_refusal(&error).unwrap_or_else(|| error_chain(&error)),
    };
    if is_backup(path)
        && let Err(error) = inspection.source.check_backup(keys)
    {
        return unusable(error);
    }
    if !startup.usable {
        if inspection.is_corrupt() {
            startup.text += &format!("; {}", verdict::remedy(path));
        }
        return startup;
    }
    if !is_backup(path)
        && let Err(error) = node_files::check(inspection, keys)
    {
        return unusable(error);
    }

    // Even with intact data, a manager may need the operator before it accepts writes.
    let Part::Read(LogReport {
        member: Some(member),
        ..
    }) = log
    else {
        return startup;
    };
    if inspection.is_backup() {
        // This is the expected state after a restore, so it is no failure.
        let next = Remedy::StartRestored.advice(path);
        startup.text = format!("restored, but not recovered yet; {next}");
        return startup;
    }

    let rejoin = Remedy::Rejoin(None).advice(path);
    let text = if let Err(error) = inspection.check_space() {
        format!("intact, but a manager cannot start on this disk: {error}")
    } else if is_diverged(inspection) {
        format!("readable, but differs from the other managers' data; {rejoin}")
    } else if is_fenced(inspection.dir(), member.raft_id) {
        format!("intact, but fenced, because the cluster was recovered without it; {rejoin}")
    } else {
        return startup;
    };
    StartupStatus {
        usable: false,
        text,
    }
}

/// Makes the report describe an Engine's directory instead of the temporary copy in our format.
fn describe_docker_source(report: &mut Report, dir: &Path, summary: &Summary) {
    report.state_dir = dir.display().to_string();
    if let Part::Read(log) = &mut report.log {
        (log.files, log.bytes) = (summary.log_files, summary.log_bytes);
        log.key_id.clear();
        if let Some(member) = &mut log.member {
            member.created.clear();
        }
    }
    if let Part::Read(db) = &mut report.database {
        db.path.clear();
        (db.layout, db.bytes) = (0, summary.object_bytes);
        db.created_by = "Docker Engine".into();
    }
}

fn print_summary(
    out: &mut impl Write,
    inspection: &Directory,
    origin: &Origin,
    report: &Report,
) -> io::Result<()> {
    let mut fields = origin.fields();
    fields.push(("Status", report.startup.text.clone()));
    fields.push(("Directory", report.state_dir.clone()));

    match &report.log {
        Part::Read(log) => fields.extend(log_summary(log)),
        Part::Absent => fields.push(("Log", "none (a backup needs no log)".into())),
        Part::Unreadable(reason) => fields.push(("Log", format!("unreadable: {reason}"))),
    }
    if let Some(epoch) = inspection.epoch() {
        fields.push(("Epoch", format!("{epoch:x}")));
    }
    match &report.database {
        Part::Read(db) => fields.extend(db_summary(db, &report.state_dir)),
        Part::Absent => {}
        Part::Unreadable(reason) => fields.push(("Database", format!("unreadable: {reason}"))),
    }

    // The epoch and the database belong to the temporary conversion, not to Docker's directory.
    if let Some(docker) = &inspection.docker {
        fields.retain(|(name, _)| !matches!(*name, "Epoch" | "Database"));
        fields.push(("Format", "Docker Engine".into()));
        for field in &docker.summary.unknown_fields {
            fields.push(("Unknown field", field.clone()));
        }
    }

    for (name, value) in fields {
        print_field(out, name, &value)?;
    }
    Ok(())
}

fn print_field(out: &mut impl Write, name: &str, value: &str) -> io::Result<()> {
    writeln!(out, "{name:<16} {}", sanitize(value))
}

/// Prints the number of rows in each table, the raft members and the objects.
fn print_tables(
    out: &mut impl Write,
    inspection: &Inspection,
    report: &Report,
    hostnames: &Hostnames,
    limit: usize,
) -> anyhow::Result<()> {
    let Part::Read(db) = &report.database else {
        return Ok(());
    };

    // A count is `None` if the scan has failed. The listing of that table then gives the error.
    let counts: Vec<(Kind, Option<u64>)> = Kind::all()
        .map(|kind| (kind, count_objects(inspection, kind).ok()))
        .filter(|(_, count)| *count != Some(0))
        .collect();
    let texts: Vec<String> = counts
        .iter()
        .map(|(kind, count)| match count {
            Some(count) => format!("{} {count}", kind.name()),
            None => format!("{} unreadable", kind.name()),
        })
        .collect();
    for (number, line) in texts.chunks(COUNTS_PER_LINE).enumerate() {
        let name = if number == 0 { "Tables" } else { "" };
        print::paragraphs(out, |out| print_field(out, name, &line.join(", ")))?;
    }

    if !db.members.is_empty() {
        let rows = db.members.iter().map(|member| {
            cells![
                format_raft_id(member.raft_id),
                hostnames.replace_ids(&member.node_id),
                member.address,
                if member.voter { "voter" } else { "learner" }
            ]
        });
        write!(
            out,
            "\n{}",
            table(&["RAFT MEMBER", "NODE", "ADDRESS", "ROLE"], rows)
        )?;
    }

    // To fit a small cluster on one screen, leave out the records, and the cluster object, which
    // the summary has named.
    for (kind, count) in counts {
        let is_essential = matches!(kind, Kind::Objects(table) if table != Table::Cluster);
        if is_essential || limit == 0 || count.is_none() {
            print_objects(out, inspection, hostnames, kind, count.unwrap_or(0), limit)?;
        }
    }
    Ok(())
}

fn print_objects(
    out: &mut impl Write,
    inspection: &Inspection,
    hostnames: &Hostnames,
    kind: Kind,
    count: u64,
    limit: usize,
) -> anyhow::Result<()> {
    // The first column's heading names the table.
    let heading = kind.name().to_uppercase();
    let mut columns: Vec<&str> = kind.columns().to_vec();
    columns[0] = &heading;

    writeln!(out)?;
    let mut list = List::new(out, Format::Table, &columns)?;
    let listing = list_objects(inspection, kind, limit, |line| {
        list.add(&abbreviate(kind, line, hostnames), |line| {
            kind.cells(line, hostnames)
        })
    })?;
    list.end()?;

    for reason in &listing.errors {
        writeln!(out, "unreadable: {reason}")?;
    }
    if listing.unreadable > listing.errors.len() {
        writeln!(out, "unreadable: {} objects in total", listing.unreadable)?;
    }
    if let Some(error) = listing.scan_error {
        writeln!(out, "scan aborted: {error}")?;
    }

    match count.saturating_sub(listing.visited as u64) {
        0 => Ok(()),
        more => Ok(writeln!(out, "and {more} more; --limit 0 lists all")?),
    }
}

/// Leaves out the parts of a name that other columns show, such as the ID in the name of a task.
fn abbreviate(kind: Kind, line: &ObjectLine, hostnames: &Hostnames) -> ObjectLine {
    let mut line = line.clone();
    if kind == Kind::Objects(Table::Task)
        && let Some(name) = line.name.strip_suffix(&format!(".{}", line.id))
    {
        // The name of a global service's task has a node ID in place of the slot.
        line.name = hostnames.replace_ids(name);
    }
    line
}

/// Returns the summary or the read error of a row, if the row is listed under `kind`.
///
/// Records are stored as `Resource` objects, but are listed only under their own kind. An
/// unreadable row has no known kind of record, so it is listed under the table that stores it.
fn line_under(
    kind: Kind,
    row: Result<AnyObject, StoreError>,
) -> Option<Result<ObjectLine, StoreError>> {
    match (kind, row) {
        (Kind::Objects(table), Ok(object)) if table_name(&object) != table.name() => None,
        (_, Ok(object)) => kind.line(&object).map(Ok),
        (Kind::Objects(_), Err(error)) => Some(Err(error)),
        (_, Err(_)) => None,
    }
}

/// Counts the rows that are listed under `kind`.
fn count_objects(inspection: &Inspection, kind: Kind) -> Result<u64, StoreError> {
    if let Kind::Objects(table) = kind
        && !table.encodes_records()
    {
        return inspection.count(table);
    }

    let mut count = 0;
    kind.scan(inspection, |row| {
        count += u64::from(line_under(kind, row).is_some());
        ControlFlow::Continue(())
    })?;
    Ok(count)
}

/// The result of [`list_objects`].
#[derive(Default)]
struct Listing {
    /// The number of objects scanned, including the `unreadable` ones.
    visited: usize,
    unreadable: usize,
    /// The errors of the first few unreadable objects.
    errors: Vec<String>,
    scan_error: Option<StoreError>,
}

/// Maximum number of read errors listed per table.
const LISTED_ERRORS_MAX: usize = 100;

/// Calls `print` with each readable object among the first `limit` of a kind. 0 means no limit.
fn list_objects(
    inspection: &Inspection,
    kind: Kind,
    limit: usize,
    mut print: impl FnMut(&ObjectLine) -> io::Result<()>,
) -> io::Result<Listing> {
    let mut listing = Listing::default();
    let mut print_result = Ok(());
    let scan_result = kind.scan(inspection, |object| {
        let Some(line) = line_under(kind, object) else {
            return ControlFlow::Continue(());
        };
        listing.visited += 1;
        match line {
            Ok(line) => print_result = print(&line),
            Err(error) => {
                listing.unreadable += 1;
                listing.errors.push(error.to_string());
                listing.errors.truncate(LISTED_ERRORS_MAX);
            }
        }
        continue_if(print_result.is_ok() && (limit == 0 || listing.visited < limit))
    });

    listing.scan_error = scan_result.err();
    print_result.map(|()| listing)
}

fn log_summary(log: &LogReport) -> Vec<(&'static str, String)> {
    let mut fields = Vec::new();
    if let Some(member) = &log.member {
        let mut text = format!("{} at {}", format_raft_id(member.raft_id), member.address);
        if !member.created.is_empty() {
            text += &format!(", since {}", member.created);
        }
        fields.push(("Raft member", text));
    }

    let vote = match log.vote {
        0 => "no vote".into(),
        id => format!("vote for {}", format_raft_id(id)),
    };
    fields.push(("Term", format!("{}, {vote}", log.term)));

    let range = if log.last < log.first {
        format!("empty (last index {})", log.last)
    } else {
        format!("entries {} to {}", log.first, log.last)
    };
    let LogReport {
        files,
        bytes,
        commit,
        ..
    } = log;
    fields.push((
        "Log",
        format!("{range}, {files} files, {bytes} bytes, committed at least {commit}"),
    ));
    fields
}

fn db_summary(db: &DbReport, state_dir: &str) -> Vec<(&'static str, String)> {
    let removed: Vec<String> = db.removed.iter().map(|id| format_raft_id(*id)).collect();
    let applied = format!("{} (term {})", db.applied, db.applied_term);
    let path = Path::new(&db.path);
    let path = path.strip_prefix(state_dir).unwrap_or(path).display();
    let database = format!(
        "{path}, layout {}, created by version {}, {} bytes",
        db.layout, db.created_by, db.bytes
    );
    let mut fields = vec![("Applied", applied), ("Database", database)];
    if !removed.is_empty() {
        fields.push(("Removed members", removed.join(", ")));
    }
    fields
}

/// Formats a raft ID in hexadecimal, as manager logs do.
fn format_raft_id(id: u64) -> String {
    format!("{id:x}")
}

/// Streams the report and the objects as one JSON or YAML map, in constant memory.
fn print_document(
    out: &mut impl Write,
    format: Format,
    inspection: &Inspection,
    origin: &Origin,
    report: &Report,
    limit: usize,
) -> anyhow::Result<()> {
    let mut document = Document::map(out, format)?;
    document.field("origin", origin)?;
    document.field("summary", report)?;

    document.begin_map("tables")?;
    for kind in Kind::all() {
        document.begin_map(kind.name())?;
        document.begin_list("objects")?;
        let mut listing = list_objects(inspection, kind, limit, |line| document.item(line))?;
        document.end()?;

        // A failed scan also fails the count, with the same error.
        let count = count_objects(inspection, kind);
        listing
            .errors
            .extend(count.as_ref().err().map(ToString::to_string));
        document.field("unreadable", &listing.errors)?;
        document.field("count", &count.unwrap_or(0))?;
        document.end()?;
    }

    document.end()?;
    Ok(document.end()?)
}
