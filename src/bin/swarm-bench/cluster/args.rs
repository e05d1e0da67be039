//! The flags that select and configure the managers of a temporary cluster.

use std::path::PathBuf;

use anyhow::Context as _;

use super::engine;

/// The options of a temporary cluster.
#[derive(Clone, clap::Args)]
pub struct ClusterArgs {
    /// Path to swarmd [default: next to this program]
    #[arg(long)]
    pub swarmd: Option<PathBuf>,
    /// Use Docker Engines as managers (needs root, and dockerd and docker on PATH)
    #[arg(long, conflicts_with = "swarmd")]
    pub engine: bool,
    /// Directory for the temporary state and for measuring the disk
    #[arg(long, default_value = ".")]
    pub dir: PathBuf,
    /// Extra flags for every manager, after `--`
    #[arg(last = true)]
    pub flags: Vec<String>,
}

impl ClusterArgs {
    /// With `--engine`, restarts this program in private network and mount namespaces. Call it
    /// before any other work, which the restart would repeat.
    pub fn isolate_if_engine(&self) -> anyhow::Result<()> {
        if self.engine {
            engine::enter_private_network()?;
        }
        Ok(())
    }

    /// Returns the path of a program of the same build as `swarmd`.
    pub fn program(&self, name: &str) -> anyhow::Result<PathBuf> {
        match &self.swarmd {
            Some(swarmd) => Ok(swarmd.with_file_name(name)),
            None => sibling_program(name),
        }
    }

    /// Rejects `--engine`, for benchmarks that depend on features of `swarmd`.
    pub fn require_swarmd(&self) -> anyhow::Result<()> {
        anyhow::ensure!(!self.engine, "this benchmark does not support --engine");
        Ok(())
    }
}

/// Returns the path of a program that is installed next to this one.
pub fn sibling_program(name: &str) -> anyhow::Result<PathBuf> {
    let this_program = std::env::current_exe().context("cannot locate this executable")?;
    Ok(this_program.with_file_name(name))
}
