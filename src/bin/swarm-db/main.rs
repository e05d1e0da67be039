//! `swarm-db`: looks into the state directory of a stopped node, without the daemon.
//!
//! Argument parsing and printing only. Nothing is changed in the directory that is looked at, except by `renew-certs`.

mod backup;
mod check;
mod diff;
mod export;
mod inspect;
mod keys;
mod log;
mod node_files;
mod objects;
mod print;
mod recover;
mod redact;
mod renew_certs;
mod restore;
mod stats;
mod verify;

use std::process::ExitCode;

use clap::{Parser, Subcommand};

use swarm_manager::cli::output::{causes, print_completion};

const EXAMPLES: &str = "\
Examples:
  swarm-db inspect /var/lib/swarmd
  swarm-db inspect /var/lib/swarmd --limit 0 --format json
  swarm-db check /var/lib/swarmd
  swarm-db verify /var/lib/swarmd --index
  swarm-db ls /var/lib/swarmd service --prefix web
  swarm-db get /var/lib/swarmd service web --format yaml
  swarm-db log /var/lib/swarmd --from 1200 --limit 20
  swarm-db backup /var/lib/swarmd /var/backups/swarmd
  swarm-db restore /var/backups/swarmd/backup-abc-20260101T020000-000 /var/lib/swarmd
  swarm-db recover --plan /mnt/a/swarmd /mnt/b/swarmd
  swarm-db renew-certs /var/lib/swarmd
  swarm-db stats /var/lib/swarmd
  swarm-db diff /var/lib/swarmd /mnt/restored
  swarm-db export /var/lib/swarmd state.pb
  swarm-db decrypt /var/lib/swarmd plain/
  swarm-db completion bash

Exit status: 0 if a manager would start (check, verify: if nothing is wrong), 2 if it would refuse (check,
verify: if something is wrong; ls, log, stats, decrypt: if a part cannot be read), 1 if the directory cannot
be opened. diff: 0 if both are the same, 3 if they differ, 2 if a part cannot be read.

An unsealed backup, or a checkpoint below raft/checkpoints (also of a node that runs), may stand in the place
of a state directory, but has no log. Verbs that look need a few KiB
in $TMPDIR; if that disk is full, set TMPDIR=/dev/shm.";

#[derive(Parser)]
#[command(name = "swarm-db", version, about = "Looks into the state directory of a stopped node", after_help = EXAMPLES)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// What the directory holds, and whether a manager would start on it
    Inspect(inspect::Arguments),
    /// Recounts all indexes from the objects and reports every difference
    Check(check::Arguments),
    /// Reads every file and compares it with its checksums and seals
    Verify(verify::Arguments),
    /// Lists the objects of one table
    Ls(objects::Lister),
    /// Prints one object in full; secrets stay hidden
    Get(objects::Get),
    /// Lists the entries of the raft log
    Log(log::Arguments),
    /// Backs up a stopped node
    Backup(backup::Arguments),
    /// Makes a state directory out of a backup
    Restore(restore::Arguments),
    /// Compares the survivors of a lost majority: which one to start from
    Recover(recover::Arguments),
    /// Gives a stopped manager another certificate, without any other manager
    RenewCerts(renew_certs::Arguments),
    /// Shows where the space goes
    Stats(stats::Arguments),
    /// Shows which objects differ between two directories
    Diff(diff::Arguments),
    /// Writes the whole state into a file, in clear text, in the format that managers send each other
    Export(export::Export),
    /// Writes the state and the entries of the log into a directory, in clear text
    Decrypt(export::Decrypt),
    /// Print a completion script for a shell
    Completion { shell: clap_complete::Shell },
}

fn main() -> ExitCode {
    let outcome = match Cli::parse().command {
        Command::Inspect(arguments) => inspect::run(&arguments),
        Command::Check(arguments) => check::run(&arguments),
        Command::Verify(arguments) => verify::run(&arguments),
        Command::Ls(arguments) => objects::list(&arguments),
        Command::Get(arguments) => objects::get(&arguments),
        Command::Log(arguments) => log::run(&arguments),
        Command::Backup(arguments) => backup::run(&arguments),
        Command::Restore(arguments) => restore::run(&arguments),
        Command::Recover(arguments) => recover::run(&arguments),
        Command::RenewCerts(arguments) => renew_certs::run(&arguments),
        Command::Stats(arguments) => stats::run(&arguments),
        Command::Diff(arguments) => return exit_code(diff::run(&arguments)),
        Command::Export(arguments) => export::export(&arguments),
        Command::Decrypt(arguments) => export::decrypt(&arguments),
        Command::Completion { shell } => print_completion::<Cli>(shell, "swarm-db")
            .map(|()| true)
            .map_err(anyhow::Error::from),
    };
    exit_code(outcome.map(|whole| match whole {
        true => ExitCode::SUCCESS,
        false => ExitCode::from(2),
    }))
}

fn exit_code(outcome: anyhow::Result<ExitCode>) -> ExitCode {
    outcome.unwrap_or_else(|error| {
        eprintln!("Error: {}", causes(&error));
        ExitCode::FAILURE
    })
}
