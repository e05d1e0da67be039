//! `swarm-db recover`: chooses the manager to recover from after quorum loss.
//!
//! It compares the raft logs of the *survivors*, the managers whose directories still exist.

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};

use super::Outcome;
use crate::directory::Directory;
use crate::docker::is_docker_directory;
use crate::print::{self, Format};
use swarm_manager::cells;
use swarm_manager::cli::output::table;
use swarm_manager::cli::unlock::UnlockArgs;
use swarm_manager::identity::UnlockKey;
use swarm_manager::raft::{RecoveryPlan, is_incomplete};
use swarm_manager::storage::dir::state_dir::StateDir;
use swarm_manager::storage::inspect::Part;
use swarm_manager::storage::{is_quarantined_copy, quarantined_copies};

const COLUMNS: [&str; 6] = [
    "STATE DIRECTORY",
    "NODE ID",
    "LAST ENTRY",
    "TERM",
    "COMMITTED",
    "LOST ENTRIES",
];

const EXAMPLES: &str = "\
Examples:
  swarm-db recover --plan /mnt/a/swarmd /mnt/b/swarmd
  swarm-db recover --plan A B C --format json

This command is read-only. To recover, start a manager on the recommended directory:
  swarmd --state-dir DIR --force-new-cluster (and its usual flags)

Exit status: 0 if the directories could be compared, 1 if not.";

#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// State directories (or copies) of all surviving managers, which must be stopped
    #[arg(long, value_name = "DIR", num_args = 1.., required = true)]
    plan: Vec<PathBuf>,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    format: Format,
    #[command(flatten)]
    unlock: UnlockArgs,
}

pub fn run(args: &Args) -> anyhow::Result<Outcome> {
    let keys = args.unlock.read()?;
    let (mut conversions, mut survivors) = (Vec::new(), Vec::new());
    let mut paths = Vec::new();
    for (path, dir) in open_all(&args.plan, &keys)? {
        // An Engine's directory is read through a temporary conversion, which is deleted on drop.
        conversions.push(dir.docker);
        survivors.push(dir.inspection);
        paths.push(path);
    }
    // In the output, replace the path of each temporary conversion with that of its source.
    let with_source_paths = |mut text: String| {
        for (path, survivor) in paths.iter().zip(&survivors) {
            if is_docker_directory(path) {
                text = text.replace(
                    &*survivor.dir().path().to_string_lossy(),
                    &path.to_string_lossy(),
                );
            }
        }
        text
    };
    let mut plan = RecoveryPlan::of(&survivors)
        .map_err(|error| anyhow::anyhow!(with_source_paths(error.to_string())))?;
    for survivor in &mut plan.survivors {
        survivor.state_dir = with_source_paths(survivor.state_dir.clone());
    }
    print::result(args.format, &plan, |out| print_text(out, &plan))?;
    Ok(Outcome::Success)
}

/// Opens the given directories. For a manager that has no raft data or had not caught up, also opens
/// the newest complete copy of its cluster's state in its quarantine.
fn open_all(paths: &[PathBuf], keys: &[UnlockKey]) -> anyhow::Result<Vec<(PathBuf, Directory)>> {
    let given: Vec<PathBuf> = paths.iter().flat_map(fs::canonicalize).collect();
    let mut opened = Vec::new();
    for path in paths {
        if is_docker_directory(path) {
            opened.push((path.clone(), Directory::open(path, keys)?));
            continue;
        }
        let state_dir = StateDir::open_shared(path)?;
        let mut copies = quarantined_copies(&state_dir)?;
        copies.retain(|copy| StateDir::open_shared(copy).is_ok_and(|copy| copy.has_raft_data()));
        let mut cluster = None;
        if state_dir.has_raft_data() || copies.is_empty() {
            let dir = Directory::open(path, keys)?;
            let needs_copy = is_incomplete(&dir);
            cluster = cluster_id(&dir);
            opened.push((path.clone(), dir));
            if !needs_copy {
                continue;
            }
        }
        for copy in copies {
            if fs::canonicalize(&copy).is_ok_and(|copy| given.contains(&copy)) {
                break;
            }
            match Directory::open(&copy, keys) {
                Ok(dir) if is_incomplete(&dir) => {}
                Ok(dir)
                    if cluster
                        .as_ref()
                        .zip(cluster_id(&dir))
                        .is_some_and(|(own, other)| *own != other) => {}
                Ok(dir) => {
                    let is_usable = dir.report().startup.usable;
                    opened.push((copy, dir));
                    if is_usable {
                        break;
                    }
                }
                Err(error) => eprintln!("warning: cannot read {}: {error:#}", copy.display()),
            }
        }
    }
    Ok(opened)
}

fn cluster_id(dir: &Directory) -> Option<String> {
    match dir.report().log {
        Part::Read(log) => log.member.map(|member| member.cluster_id),
        Part::Unreadable(_) => None,
    }
}

fn print_text(out: &mut impl Write, plan: &RecoveryPlan) -> std::io::Result<()> {
    let rows = plan.survivors.iter().map(|survivor| {
        cells![
            survivor.state_dir,
            survivor.node_id,
            survivor.last,
            survivor.last_term,
            survivor.commit,
            survivor.loses
        ]
    });
    writeln!(out, "{}", table(&COLUMNS, rows))?;
    for survivor in &plan.survivors {
        if let Some(corruption) = &survivor.corruption {
            writeln!(out, "{}: {corruption}.", survivor.state_dir)?;
        }
    }
    for reason in &plan.unusable {
        writeln!(out, "Warning: {reason}.")?;
    }
    if !plan.unusable.is_empty() {
        writeln!(out, "Such a directory may hold later writes, so keep it.")?;
    }
    let (present, voters, needed) = (plan.present, plan.voters, plan.needed);
    if plan.has_quorum() {
        writeln!(
            out,
            "{present} of {voters} managers are available and quorum is {needed}: no \
             recovery is needed. Start them all with their usual flags."
        )?;
        if plan.survivors.iter().any(|dir| dir.corruption.is_some()) {
            writeln!(
                out,
                "A corrupt manager cannot send a snapshot. If another one does not catch up, stop \
                 them all and plan again without the corrupt one."
            )?;
        }
        return Ok(());
    }
    let chosen = &plan.survivors[plan.start_from];
    let dir = &chosen.state_dir;
    let command = if is_docker_directory(Path::new(dir)) {
        format!("swarm-db import-docker {dir} /var/lib/swarmd --takeover")
    } else {
        let accept = chosen
            .corruption
            .as_ref()
            .map_or("", |_| " --accept-corruption");
        let flags = format!("--force-new-cluster{accept} (and its usual flags)");
        if is_quarantined_copy(Path::new(dir)) {
            format!("cp -a {dir} NEW_DIR\n  swarmd --state-dir NEW_DIR {flags}")
        } else {
            format!("swarmd --state-dir {dir} {flags}")
        }
    };
    writeln!(
        out,
        "{present} of {voters} managers are available and quorum is {needed}. If the others are \
         permanently lost, start from {dir}:\n  {command}"
    )?;
    if chosen.loses > 0 {
        writeln!(
            out,
            "This loses {} entries that only a survivor with a corrupt database holds. `swarm-db \
             log` lists them; keep that directory until they are repeated.",
            chosen.loses
        )?;
    }
    let others = plan.survivors.iter();
    for other in others.filter(|other| other.loses > chosen.loses) {
        writeln!(
            out,
            "Choosing {} instead would lose {} entries.",
            other.state_dir, other.loses
        )?;
    }
    Ok(())
}
