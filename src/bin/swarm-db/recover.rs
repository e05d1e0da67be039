//! `swarm-db recover`: which of several survivors a lost cluster is made anew from.

use std::io::Write;
use std::path::PathBuf;

use crate::keys::{self, Unlock};
use crate::print::{self, Format, FormatArgument};
use swarm_manager::cli::output::table;
use swarm_manager::raft::RecoveryPlan;

const COLUMNS: [&str; 6] = [
    "STATE DIRECTORY",
    "NODE ID",
    "LAST ENTRY",
    "TERM",
    "COMMITTED",
    "LOSES",
];

const EXAMPLES: &str = "\
Examples:
  swarm-db recover --plan /mnt/a/swarmd /mnt/b/swarmd
  swarm-db recover --plan A B C --format json

Nothing is changed. The recovery itself is done by the manager, on the directory that is named here:
  swarmd --state-dir DIR --force-new-cluster (and its usual flags)

Exit status: 0 if the directories could be compared, 1 if not.";

#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Arguments {
    /// State directories of all managers that are left, stopped; copies will do
    #[arg(long, value_name = "DIR", num_args = 1.., required = true)]
    plan: Vec<PathBuf>,
    #[command(flatten)]
    format: FormatArgument,
    #[command(flatten)]
    unlock: Unlock,
}

pub fn run(arguments: &Arguments) -> anyhow::Result<bool> {
    let keys = arguments.unlock.read()?;
    let survivors = arguments.plan.iter().map(|dir| keys::open(dir, &keys));
    let survivors = survivors.collect::<anyhow::Result<Vec<_>>>()?;
    let plan = RecoveryPlan::of(&survivors)?;
    print::to_stdout(|out| match arguments.format.format {
        Format::Table => print_text(out, &plan),
        format => Ok(print::value(out, format, &plan)?),
    })?;
    Ok(true)
}

fn print_text(out: &mut impl Write, plan: &RecoveryPlan) -> anyhow::Result<()> {
    let rows = plan.survivors.iter().map(|one| {
        vec![
            one.state_dir.clone(),
            one.node_id.clone(),
            one.last.to_string(),
            one.last_term.to_string(),
            one.commit.to_string(),
            one.loses.to_string(),
        ]
    });
    writeln!(out, "{}", table(&COLUMNS, rows))?;
    let RecoveryPlan {
        voters,
        present,
        needed,
        ..
    } = plan;
    if plan.has_quorum() {
        writeln!(
            out,
            "{present} of {voters} managers are here, {needed} are needed: nothing has to be recovered. Start all \
             of them with their usual flags, and nothing is lost."
        )?;
        return Ok(());
    }
    let best = &plan.survivors[plan.start_from];
    writeln!(
        out,
        "{present} of {voters} managers are here, {needed} are needed. If the others are lost for good, start from \
         {dir}:\n  swarmd --state-dir {dir} --force-new-cluster (and its usual flags)",
        dir = best.state_dir
    )?;
    for other in plan.survivors.iter().filter(|other| other.loses > 0) {
        writeln!(
            out,
            "Choosing {} instead would lose {} entries.",
            other.state_dir, other.loses
        )?;
    }
    Ok(())
}
