//! `swarm-db stats`: disk usage by table, column family and file kind.

use std::io::Write;
use std::path::PathBuf;

use super::Outcome;
use crate::directory::Directory;
use crate::print::{self, Format, FormatArgument};
use swarm_manager::cli::output::table;
use swarm_manager::cli::unlock::UnlockArgs;
use swarm_manager::storage::inspect::Stats;

#[derive(clap::Args)]
#[command(
    after_help = "Exit status: 0 on success, 1 if the directory cannot be opened, 2 if a row \
                  cannot be read."
)]
pub struct Args {
    /// State directory of a stopped node
    dir: PathBuf,
    #[command(flatten)]
    format: FormatArgument,
    #[command(flatten)]
    unlock: UnlockArgs,
}

/// Prints the statistics. Succeeds if all rows were readable.
pub fn run(args: &Args) -> anyhow::Result<Outcome> {
    crate::directory::reject_docker(&args.dir)?;
    let inspection = Directory::open(&args.dir, &args.unlock.read()?)?;
    if let Err(error) = inspection.check_database_open() {
        eprintln!("cannot read the database: {error}");
    }
    let stats = inspection.stats()?;
    print::to_stdout(|out| match args.format.format {
        Format::Table => Ok(print_text(out, &stats)?),
        format => Ok(print::value(out, format, &stats)?),
    })?;
    let is_intact = stats.unreadable_rows == 0 && inspection.check_database_open().is_ok();
    Ok(Outcome::from_intact(is_intact))
}

fn print_text(out: &mut impl Write, stats: &Stats) -> std::io::Result<()> {
    let rows = stats.tables.iter().map(|table| {
        vec![
            table.table.to_owned(),
            table.rows.to_string(),
            table.live_bytes.to_string(),
            table.sealed_bytes.to_string(),
            table.largest_bytes.to_string(),
        ]
    });
    let columns = ["TABLE", "ROWS", "LIVE BYTES", "SEALED BYTES", "LARGEST"];
    writeln!(out, "{}", table(&columns, rows))?;
    let rows = stats.families.iter().map(|family| {
        vec![
            family.family.to_owned(),
            family.entries.to_string(),
            family.live_bytes.to_string(),
            family.table_files.to_string(),
            family.table_file_bytes.to_string(),
        ]
    });
    let columns = ["FAMILY", "ENTRIES", "LIVE BYTES", "FILES", "FILE BYTES"];
    writeln!(out, "{}", table(&columns, rows))?;
    let rows = stats.files.iter().map(|files| {
        vec![
            files.kind.to_owned(),
            files.files.to_string(),
            files.bytes.to_string(),
        ]
    });
    writeln!(out, "{}", table(&["KIND", "FILES", "BYTES"], rows))?;
    let rows = stats.largest.iter().map(|object| {
        vec![
            object.table.to_owned(),
            object.id.clone(),
            object.bytes.to_string(),
        ]
    });
    writeln!(out, "{}", table(&["LARGEST", "ID", "BYTES"], rows))?;
    match &stats.log {
        Some(log) => {
            let rows = log.changes.iter().map(|table| {
                vec![
                    table.table.to_owned(),
                    table.changes.to_string(),
                    table.bytes.to_string(),
                ]
            });
            writeln!(out, "{}", table(&["IN THE LOG", "CHANGES", "BYTES"], rows))?;
            writeln!(
                out,
                "log: entries {} to {}, {} bytes in {} bytes of files",
                log.first, log.last, log.entry_bytes, log.file_bytes
            )?;
        }
        None => writeln!(out, "log: cannot be read")?,
    }
    let reclaimable = &stats.reclaimable;
    writeln!(
        out,
        "reclaimable: {} bytes by compaction, {} by log purge, {} at the next start",
        reclaimable.table_file_bytes, reclaimable.log_file_bytes, reclaimable.leftover_bytes
    )?;
    match stats.unreadable_rows {
        0 => Ok(()),
        rows => writeln!(out, "{rows} rows cannot be read; see `swarm-db verify`"),
    }
}
