//! `swarm-db rearm`: re-enables a `swarmd` flag that acts only once, such as `--force-new-cluster`.

use std::path::PathBuf;

use super::Outcome;
use swarm_manager::storage::dir::safety::OneShotFlag;
use swarm_manager::storage::dir::state_dir::StateDir;

#[derive(clap::Args)]
pub struct Args {
    /// State directory of a stopped node
    state_dir: PathBuf,
    /// The swarmd flag to re-enable, without the leading --
    flag: OneShotFlag,
}

pub fn run(Args { state_dir, flag }: &Args) -> anyhow::Result<Outcome> {
    crate::directory::reject_docker(state_dir)?;
    // Check that the directory exists: `StateDir::open` would create a mistyped one.
    drop(StateDir::open_shared(state_dir)?);
    flag.rearm(&StateDir::open(state_dir)?)?;
    println!("{flag} takes effect the next time swarmd starts with it.");
    Ok(Outcome::Success)
}
