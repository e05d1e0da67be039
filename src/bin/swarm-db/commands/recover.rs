//! `swarm-db rejoin` and `swarm-db salvage`.

use std::path::PathBuf;

use anyhow::Context as _;

use super::Outcome;
use crate::directory::reject_docker;
use swarm_manager::cli::output::print_line;
use swarm_manager::cli::unlock::UnlockArgs;
use swarm_manager::identity::CaPassphrases;
use swarm_manager::node::offline;
use swarm_manager::storage::dir::remedy::Remedy;

#[derive(clap::Args)]
#[command(after_help = "\
The data is moved to the quarantine directory. The next start joins and receives the cluster's data,
which needs a quorum of the other managers. `swarm-db salvage` brings the old data back.")]
pub struct RejoinArgs {
    /// State directory of a stopped manager
    dir: PathBuf,
    /// Manager to join through, as HOST or HOST:PORT (default: any that this manager knows)
    #[arg(long)]
    join_addr: Option<String>,
}

#[derive(clap::Args)]
#[command(after_help = "\
Use this only if no other manager is left. The result starts like a restored backup, and the
original is kept in the quarantine directory. A node that has given up its data is rebuilt from its
newest quarantined copy.")]
pub struct SalvageArgs {
    /// State directory of a stopped node
    dir: PathBuf,
    #[command(flatten)]
    unlock: UnlockArgs,
}

pub fn rejoin(args: &RejoinArgs) -> anyhow::Result<Outcome> {
    reject_docker(&args.dir)?;
    let rejoin = offline::rejoin(&args.dir, args.join_addr.as_deref()).context("cannot rejoin")?;
    if let Some(copy) = rejoin.copy {
        print_line(format!("The raft data was moved to {}.", copy.display()))?;
    }
    print_line(format!(
        "Start swarmd as usual. It joins through {}, which needs a quorum without this manager.",
        rejoin.managers.join(" or ")
    ))?;
    Ok(Outcome::Success)
}

pub fn salvage(args: &SalvageArgs) -> anyhow::Result<Outcome> {
    reject_docker(&args.dir)?;
    let (keys, passphrases) = (args.unlock.read()?, CaPassphrases::from_env()?);
    let salvage = offline::salvage(&args.dir, &keys, &passphrases).context("cannot salvage")?;
    print_line(format!(
        "{}\n{}\nThe original is kept in {}.\nRun `swarm-db rejoin` on each former manager before \
         it starts: without the raft log, it may not be fenced.\nNext, {}.",
        salvage.report,
        salvage.preview,
        salvage.original.display(),
        Remedy::StartRestored.advice(&args.dir)
    ))?;
    Ok(Outcome::Success)
}
