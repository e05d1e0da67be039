//! `swarm-db`: offline inspection, backup and recovery of a stopped node's state directory.
//!
//! The logic is in `storage::inspect` and `storage::backup`, and in [`docker`] for the directories
//! of Docker Engines. Only `rejoin`, `salvage` and `renew-certs` modify a state directory.

mod commands;
#[cfg(feature = "failpoints")]
#[path = "../swarmd/crash.rs"]
mod crash;
mod directory;
mod docker;
mod hostnames;
#[path = "../swarmd/jemalloc.rs"]
mod jemalloc;
mod node_files;
mod origin;
mod print;
mod records;
mod redact;
#[cfg(test)]
#[path = "../../testutil/reference/commands.rs"]
mod reference;
mod resolve;
mod restore_source;

use std::process::ExitCode;

use clap::error::ErrorKind;
use clap::{CommandFactory as _, Parser, Subcommand};

use commands::{
    Outcome, backup, diff, export, history, import, inspect, log, objects, recover, renew_certs,
    restore, stats, verify,
};
use swarm_manager::cli::layout;
use swarm_manager::cli::mistakes::{self, Redirect};
use swarm_manager::cli::output::{error_chain, print_completion};
use swarm_manager::cli::verdict;
use swarm_manager::note;

const EXAMPLES: &str = "\
Examples:
  swarm-db inspect /var/lib/swarmd
  swarm-db inspect /var/lib/swarmd --limit 0 --format json
  swarm-db verify /var/lib/swarmd --index
  swarm-db ls /var/lib/swarmd service --prefix web
  swarm-db get /var/lib/swarmd service web --format yaml
  swarm-db history /var/lib/swarmd --stack shop
  swarm-db log /var/lib/swarmd --from 1200 --limit 20
  swarm-db backup /var/lib/swarmd /var/backups/swarmd
  swarm-db restore /var/backups/swarmd/backup-abc-20260101T020000-000 \\
    /var/lib/swarmd
  swarm-db rejoin /var/lib/swarmd --join-addr 10.0.0.5
  swarm-db salvage /var/lib/swarmd
  swarm-db import-docker /var/lib/docker/swarm /var/lib/swarmd --takeover \\
    --dry-run
  swarm-db renew-certs /var/lib/swarmd
  swarm-db stats /var/lib/swarmd
  swarm-db diff /var/lib/swarmd /mnt/restored
  swarm-db export /var/lib/swarmd state.pb
  swarm-db completion bash

Exit status:
  0  success
  1  invalid arguments, or the directory cannot be opened
  2  corrupt or unreadable data (inspect: a manager could not write, or a
     restore would fail)
  3  the directories differ (diff)

A backup can be used in place of a state directory, but has no raft log. An
encrypted one needs --passphrase-file, and is decrypted in $TMPDIR.

A copy of /var/lib/docker/swarm can be read too. It is converted in $TMPDIR,
which needs 100 MiB plus three times the size of the data.

Otherwise, reading needs a few KiB in $TMPDIR; if that disk is full, set
TMPDIR=/dev/shm.";

#[derive(Parser)]
#[command(name = "swarm-db", version, after_help = EXAMPLES)]
#[command(about = "Inspect, back up and restore a stopped node's state")]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Summarize the directory and report whether a manager can start from it
    Inspect(inspect::Args),
    /// Verify the checksums and authentication tags of every file
    Verify(verify::Args),
    /// List the objects in a table, or the records of one kind
    Ls(objects::ListArgs),
    /// Print one object or record, with secrets hidden
    Get(objects::GetArgs),
    /// List the changes that clients have made, or compare two specs
    History(history::Args),
    /// List raft log entries
    Log(log::Args),
    /// Back up a stopped node
    Backup(backup::Args),
    /// Restore a backup to a new state directory
    Restore(restore::Args),
    /// Create a state directory from a Docker Engine's swarm directory
    ImportDocker(import::Args),
    /// Give up a manager's raft data, so that its next start joins again
    Rejoin(recover::RejoinArgs),
    /// Recover the readable parts of corrupt or quarantined state, or of a damaged backup
    Salvage(recover::SalvageArgs),
    /// Renew a stopped manager's certificate offline
    RenewCerts(renew_certs::Args),
    /// Show disk usage
    Stats(stats::Args),
    /// Compare the objects in two directories
    Diff(diff::Args),
    /// Export the state as an unencrypted SwarmKit snapshot
    Export(export::Args),
    /// Print a completion script for a shell
    Completion { shell: clap_complete::Shell },
    /// Write the man pages into a directory
    #[command(hide = true)]
    ManPages { dir: std::path::PathBuf },
}

const RESTORE_TIP: &str = "with the package, run `swarm-db restore BACKUP /var/lib/swarmd`; a backup \
     is a directory, so unpack an archive with `tar` first";
const REDIRECTS: &[Redirect] = &[(
    &["status"],
    "run `swarm-db inspect DIR` for a stopped node, or `swarmctl cluster status`",
)];

fn main() -> ExitCode {
    swarm_manager::spawn::disable_core_dumps();
    // RocksDB and raft-engine create files with the default mode; keep them private.
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o077));
    #[cfg(feature = "failpoints")]
    crash::arm_failpoints();

    layout::enable();
    let cli = match parse() {
        Ok(cli) => cli,
        // clap would exit with 2, which a script would take for corruption.
        Err(error) => {
            let _ = error.print();
            return ExitCode::from(u8::from(error.use_stderr()));
        }
    };

    let outcome = match cli.command {
        Command::Inspect(args) => inspect::run(&args),
        Command::Verify(args) => verify::run(&args),
        Command::Ls(args) => objects::list(&args),
        Command::Get(args) => objects::get(&args),
        Command::History(args) => history::run(&args),
        Command::Log(args) => log::run(&args),
        Command::Backup(args) => backup::run(&args),
        Command::Restore(args) => restore::run(&args),
        Command::ImportDocker(args) => import::run(&args),
        Command::Rejoin(args) => recover::rejoin(&args),
        Command::Salvage(args) => recover::salvage(&args),
        Command::RenewCerts(args) => renew_certs::run(&args),
        Command::Stats(args) => stats::run(&args),
        Command::Diff(args) => diff::run(&args),
        Command::Export(args) => export::run(&args),
        Command::ManPages { dir } => clap_mangen::generate_to(Cli::command(), dir)
            .map(|()| Outcome::Success)
            .map_err(anyhow::Error::from),
        Command::Completion { shell } => {
            print_completion::<Cli>(shell, "swarm-db").map(|()| Outcome::Success)
        }
    };

    let exit_code = outcome.map(|outcome| ExitCode::from(outcome as u8));
    exit_code.unwrap_or_else(|error| {
        let refusal = verdict::describe_refusal(&error);
        note!(
            "Error: {}",
            refusal.as_ref().unwrap_or(&error_chain(&error))
        );
        if refusal.is_some() || error.is::<docker::Corruption>() {
            ExitCode::from(Outcome::Corrupt as u8)
        } else {
            ExitCode::FAILURE
        }
    })
}

fn parse() -> Result<Cli, clap::Error> {
    let args = Vec::from_iter(std::env::args_os());
    Cli::try_parse_from(&args).map_err(|error| {
        let is_restore = args.get(1).is_some_and(|word| word == "restore");
        if is_restore && error.kind() == ErrorKind::MissingRequiredArgument {
            return mistakes::with_tip(error, RESTORE_TIP);
        }
        mistakes::redirect(error, &Cli::command(), &args, REDIRECTS)
    })
}

#[test]
fn reference_is_current() {
    reference::check(|_| false);
}
