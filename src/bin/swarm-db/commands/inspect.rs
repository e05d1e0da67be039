//! `swarm-db inspect`: prints a directory's status, raft state and objects.

use std::io::{self, Write};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use super::objects::{COLUMNS, cells};
use crate::directory::Directory;
use crate::docker::Summary;
use crate::keys::Unlock;
use crate::print::{self, Document, Format, FormatArgument, List};
use swarm_manager::cli::output::{causes, table};
use swarm_manager::storage::Table;
use swarm_manager::storage::inspect::{DbReport, Inspection, LogReport, Part, Report, line};

#[derive(clap::Args)]
pub struct Arguments {
    /// State directory of a stopped node
    dir: PathBuf,
    #[command(flatten)]
    format: FormatArgument,
    /// Objects listed per table; 0 lists all
    #[arg(long, default_value_t = 100)]
    limit: usize,
    #[command(flatten)]
    unlock: Unlock,
}

/// Prints the report. Returns true if a manager can start from the directory.
pub fn run(arguments: &Arguments) -> anyhow::Result<bool> {
    let keys = arguments.unlock.read()?;
    let inspection = Directory::open(&arguments.dir, &keys)?;
    let mut report = inspection.report();
    if let Some(docker) = &inspection.docker {
        describe_source(&mut report, &arguments.dir, &docker.summary);
    } else if report.startup.usable
        && let Err(error) = crate::node_files::check(&inspection, &keys)
    {
        report.startup.usable = false;
        report.startup.text = causes(&error);
    }
    for warning in inspection.warnings() {
        report.startup.text += &format!("; warning: {warning}");
    }
    let limit = match arguments.limit {
        0 => usize::MAX,
        limit => limit,
    };
    print::to_stdout(|out| match arguments.format.format {
        Format::Table => print_text(out, &inspection, &report, limit),
        format => print_document(out, format, &inspection, &report, limit),
    })?;
    Ok(report.startup.usable)
}

/// Replaces or clears the fields that describe the temporary conversion of a Docker directory.
fn describe_source(report: &mut Report, dir: &Path, summary: &Summary) {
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

fn print_text(
    out: &mut impl Write,
    inspection: &Directory,
    report: &Report,
    limit: usize,
) -> anyhow::Result<()> {
    let mut facts = vec![("State directory", report.state_dir.clone())];
    facts.push(("Status", report.startup.text.clone()));
    match &report.log {
        Part::Read(log) => facts.extend(log_summary(log)),
        Part::Unreadable(reason) => facts.push(("Log", format!("unreadable: {reason}"))),
    }
    facts.extend(
        inspection
            .epoch()
            .map(|epoch| ("Epoch", format!("{epoch:x}"))),
    );
    match &report.database {
        Part::Read(db) => facts.extend(db_summary(db)),
        Part::Unreadable(reason) => facts.push(("Database", format!("unreadable: {reason}"))),
    }
    if let Some(docker) = &inspection.docker {
        facts.retain(|(name, _)| !matches!(*name, "Epoch" | "Database" | "Member since"));
        facts.insert(1, ("Format", "Docker Engine".into()));
        facts.extend(
            docker
                .summary
                .unknown_fields
                .iter()
                .map(|field| ("Unknown field", field.clone())),
        );
    }
    for (name, value) in facts {
        writeln!(out, "{name:<16} {value}")?;
    }
    let Part::Read(db) = &report.database else {
        return Ok(());
    };
    if !db.members.is_empty() {
        let rows = db.members.iter().map(|member| {
            vec![
                raft_id(member.raft_id),
                member.node_id.clone(),
                member.address.clone(),
                if member.voter { "voter" } else { "learner" }.into(),
            ]
        });
        let columns = ["RAFT ID", "NODE ID", "ADDRESS", "ROLE"];
        write!(out, "\nMembers\n{}", table(&columns, rows))?;
    }
    if !report.checkpoints.is_empty() {
        let rows = report.checkpoints.iter().map(|checkpoint| {
            vec![
                checkpoint.label.index.to_string(),
                checkpoint.label.term.to_string(),
                checkpoint.created.clone(),
                checkpoint.label.objects.values().sum::<u64>().to_string(),
                checkpoint.path.clone(),
            ]
        });
        let columns = ["CHECKPOINT", "TERM", "CREATED", "OBJECTS", "PATH"];
        write!(out, "\n{}", table(&columns, rows))?;
    }
    let counts: Vec<(Table, Result<u64, String>)> = Table::ALL
        .into_iter()
        .map(|kind| {
            (
                kind,
                inspection.count(kind).map_err(|error| error.to_string()),
            )
        })
        .collect();
    let rows = counts.iter().map(|(kind, count)| {
        let count = count.as_ref().map_or_else(String::clone, u64::to_string);
        vec![kind.name().to_owned(), count]
    });
    write!(out, "\n{}", table(&["TABLE", "OBJECTS"], rows))?;
    for (kind, count) in counts {
        if count != Ok(0) {
            print_table(out, inspection, kind, count.unwrap_or(0), limit)?;
        }
    }
    Ok(())
}

/// Prints the objects of a table.
fn print_table(
    out: &mut impl Write,
    inspection: &Inspection,
    kind: Table,
    count: u64,
    limit: usize,
) -> anyhow::Result<()> {
    writeln!(out, "\n{}", kind.name())?;
    let mut list = List::new(out, Format::Table, &COLUMNS)?;
    let (mut listed, mut printed, mut unreadable) = (0, Ok(()), Unreadable::default());
    let scan = inspection.each_object(kind, |object| {
        listed += 1;
        match object {
            Ok(object) => printed = list.add(&line(&object), cells),
            Err(error) => unreadable.add(error.to_string()),
        }
        continue_if(printed.is_ok() && listed < limit)
    });
    printed?;
    list.end()?;
    for reason in &unreadable.errors {
        writeln!(out, "unreadable: {reason}")?;
    }
    if unreadable.count > unreadable.errors.len() {
        writeln!(out, "unreadable: {} objects in total", unreadable.count)?;
    }
    if let Err(error) = scan {
        writeln!(out, "scan aborted: {error}")?;
    }
    match count.saturating_sub(listed as u64) {
        0 => Ok(()),
        more => Ok(writeln!(out, "and {more} more; --limit 0 lists all")?),
    }
}

/// A count of unreadable objects, with the first few errors.
#[derive(Default)]
struct Unreadable {
    count: usize,
    errors: Vec<String>,
}

/// Maximum number of read errors listed per table.
const LISTED_ERRORS_MAX: usize = 100;

impl Unreadable {
    fn add(&mut self, reason: String) {
        self.count += 1;
        if self.errors.len() < LISTED_ERRORS_MAX {
            self.errors.push(reason);
        }
    }
}

fn continue_if(more: bool) -> ControlFlow<()> {
    if more {
        ControlFlow::Continue(())
    } else {
        ControlFlow::Break(())
    }
}

fn log_summary(log: &LogReport) -> Vec<(&'static str, String)> {
    let mut facts = Vec::new();
    if let Some(member) = &log.member {
        facts.push((
            "Raft member",
            format!(
                "{} of node {}, {}",
                raft_id(member.raft_id),
                member.node_id,
                member.address,
            ),
        ));
        facts.push(("Member since", member.created.clone()));
        facts.push(("Cluster", member.cluster_id.clone()));
    }
    let vote = match log.vote {
        0 => "no vote".into(),
        id => format!("vote for {}", raft_id(id)),
    };
    facts.push(("Term", format!("{}, {vote}", log.term)));
    facts.push(("Committed", format!("at least {}", log.commit)));
    let range = if log.last < log.first {
        format!("empty (last index {})", log.last)
    } else {
        format!("entries {} to {}", log.first, log.last)
    };
    let (files, bytes) = (log.files, log.bytes);
    facts.push(("Log", format!("{range}, {files} files, {bytes} bytes")));
    facts
}

fn db_summary(db: &DbReport) -> Vec<(&'static str, String)> {
    let removed: Vec<String> = db.removed.iter().map(|id| raft_id(*id)).collect();
    let mut facts = vec![
        (
            "Applied",
            format!("{} (term {})", db.applied, db.applied_term),
        ),
        (
            "Database",
            format!(
                "{}, layout {}, created by release {}, {} bytes",
                db.path, db.layout, db.created_by, db.bytes
            ),
        ),
    ];
    if !removed.is_empty() {
        facts.push(("Removed members", removed.join(", ")));
    }
    facts
}

/// Formats a raft ID in hexadecimal, as manager logs do.
fn raft_id(id: u64) -> String {
    format!("{id:x}")
}

/// Streams the report as one JSON or YAML document, in constant memory.
fn print_document(
    out: &mut impl Write,
    format: Format,
    inspection: &Inspection,
    report: &Report,
    limit: usize,
) -> anyhow::Result<()> {
    let mut document = Document::new(out, format, false)?;
    document.field("summary", report)?;
    document.begin_map("tables")?;
    for kind in Table::ALL {
        document.begin_map(kind.name())?;
        document.begin_list("objects")?;
        let (mut listed, mut unreadable) = (0, Unreadable::default());
        let mut printed: io::Result<()> = Ok(());
        let scan = inspection.each_object(kind, |object| {
            listed += 1;
            match object {
                Ok(object) => printed = document.item(&line(&object)),
                Err(error) => unreadable.add(error.to_string()),
            }
            continue_if(printed.is_ok() && listed < limit)
        });
        printed?;
        document.end()?;
        let count = match scan.and_then(|()| inspection.count(kind)) {
            Ok(count) => count,
            Err(error) => {
                unreadable.add(error.to_string());
                0
            }
        };
        document.field("unreadable", &unreadable.errors)?;
        document.field("count", &count)?;
        document.end()?;
    }
    document.end()?;
    Ok(document.end()?)
}
