//! `swarm-db stats`: disk usage by table, column family and file kind.

use std::io::Write;
use std::path::Path;

use super::Outcome;
use crate::directory::ReadArgs;
use crate::print;
use swarm_manager::cells;
use swarm_manager::cli::output::table;
use swarm_manager::note;
use swarm_manager::storage::dir::state_dir::is_backup;
use swarm_manager::storage::inspect::Stats;

#[derive(clap::Args)]
#[command(after_help = "\
Exit status: 0 on success, 1 if the directory cannot be opened, 2 if a row
cannot be read.")]
pub struct Args {
    #[command(flatten)]
    read: ReadArgs,
}

/// Prints the statistics. Succeeds if all rows were readable.
pub fn run(args: &Args) -> anyhow::Result<Outcome> {
    crate::directory::reject_docker(&args.read.dir)?;
    let inspection = args.read.open()?;
    if let Err(error) = inspection.check_database_open() {
        note!("cannot read the database: {error}");
    }

    let stats = inspection.stats()?;
    print::result(args.read.format, &stats, |out| {
        print_text(out, &stats, &args.read.dir)
    })?;
    let is_intact = stats.unreadable_rows == 0 && inspection.check_database_open().is_ok();
    Ok(Outcome::from_intact(is_intact))
}

fn print_text(out: &mut impl Write, stats: &Stats, dir: &Path) -> std::io::Result<()> {
    let rows = stats.tables.iter().map(|table| {
        cells![
            table.table,
            table.rows,
            table.live_bytes,
            table.sealed_bytes,
            table.largest_bytes
        ]
    });
    let columns = ["TABLE", "ROWS", "LIVE BYTES", "SEALED BYTES", "LARGEST"];
    writeln!(out, "{}", table(&columns, rows))?;

    let rows = stats.families.iter().map(|family| {
        cells![
            family.family,
            family.entries,
            family.live_bytes,
            family.table_files,
            family.table_file_bytes
        ]
    });
    let columns = ["FAMILY", "ENTRIES", "LIVE BYTES", "FILES", "FILE BYTES"];
    writeln!(out, "{}", table(&columns, rows))?;

    let rows = stats
        .files
        .iter()
        .map(|files| cells![files.kind, files.files, files.bytes]);
    writeln!(out, "{}", table(&["KIND", "FILES", "BYTES"], rows))?;

    let rows = stats
        .largest
        .iter()
        .map(|object| cells![object.table, object.id, object.bytes]);
    writeln!(out, "{}", table(&["LARGEST", "ID", "BYTES"], rows))?;

    match &stats.log {
        Some(log) => {
            let rows = log
                .changes
                .iter()
                .map(|table| cells![table.table, table.changes, table.bytes]);
            writeln!(out, "{}", table(&["IN THE LOG", "CHANGES", "BYTES"], rows))?;
            writeln!(
                out,
                "log: entries {} to {}, {} bytes in {} bytes of files",
                log.first, log.last, log.entry_bytes, log.file_bytes
            )?;
        }
        None if is_backup(dir) => writeln!(out, "log: none (a backup needs no log)")?,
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
