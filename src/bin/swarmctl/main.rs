//! `swarmctl`: the command-line client of a manager's control socket.
// Rustdoc would parse NAME[:FILE] in help texts as a link.
#![allow(rustdoc::broken_intra_doc_links)]

mod cluster;
mod context;
#[cfg(feature = "failpoints")]
#[path = "../swarmd/crash.rs"]
mod crash;
mod data;
mod doctor;
mod errors;
mod events;
mod explain;
mod history;
#[path = "../swarmd/jemalloc.rs"]
mod jemalloc;
mod key_value;
mod migrate;
mod network;
mod node;
mod plan;
mod progress;
mod prompt;
#[cfg(test)]
#[path = "../../testutil/reference/commands.rs"]
mod reference;
mod resolve;
mod service;
mod stack;
mod task;
mod view;
mod volume;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::error::{ContextKind, ErrorKind};
use clap::{CommandFactory as _, FromArgMatches as _, Parser, Subcommand};

use context::Context;
use swarm_manager::cli::connect::DEFAULT_SOCKET;
use swarm_manager::cli::layout;
use swarm_manager::cli::mistakes::{self, Redirect};
use swarm_manager::cli::output::{self, Format};
use swarm_manager::cli::unlock::UnlockArgs;
use swarm_manager::note;
use swarm_manager::services::server::proxy::NO_LEADER;

const EXAMPLES: &str = "\
Examples:
  swarmctl service create --name web --replicas 3 nginx:1.27
  swarmctl service ls
  swarmctl service scale web=5
  swarmctl service update --env-add LOG=debug web
  swarmctl service ps web
  swarmctl task explain web.3
  swarmctl plan stack deploy -c shop.yml shop
  swarmctl node drain worker-1 --wait
  swarmctl cluster tokens
  swarmctl backup create --dir /var/backups/swarmd
  swarmctl task ls --format json

Exit codes:
  0  success
  1  failed, or refused by the manager
  2  invalid usage
  3  the managers have no leader: more than half of them must be online";

const REDIRECTS: &[Redirect] = &[
    (
        &["restore", "backup restore", "cluster restore"],
        "to restore a backup, stop swarmd and see `swarm-db restore --help`; to undo a change, see \
         `swarmctl history restore --help`",
    ),
    (
        &["backup rm", "backup remove", "backup delete"],
        "delete the backup's directory with `rm -r`; `swarmctl backup ls` shows where it is",
    ),
    (
        &["move", "volume move"],
        "a volume moves with its service; see `swarmctl service move --help`",
    ),
    (
        &["deploy", "stack deploy", "stack up"],
        "run `docker stack deploy -c FILE STACK`; `swarmctl plan stack deploy -c FILE STACK` shows \
         what that would do",
    ),
    (
        &["stack ls", "stack ps", "stack rm", "stack services"],
        "the docker CLI has that command; see `docker stack --help`",
    ),
    (
        &["init", "cluster init", "join", "cluster join", "node join"],
        "run `docker swarm init` on the first host, and `docker swarm join` on the others",
    ),
    (
        &["leave", "cluster leave", "node leave"],
        "run `docker swarm leave` on that host",
    ),
];

/// Exit code of a command that needs a leader when there is none.
const EXIT_NO_LEADER: u8 = 3;

#[derive(Parser)]
#[command(name = "swarmctl", version, about = "Manage a Swarm cluster", after_help = EXAMPLES)]
#[command(args_override_self = true)]
struct Cli {
    /// Control socket of a manager
    #[arg(short, long, global = true, env = "SWARM_SOCKET", default_value = DEFAULT_SOCKET)]
    socket: PathBuf,
    /// Show IDs instead of looking up names
    #[arg(long, global = true)]
    no_resolve: bool,
    /// `table`, `json` or, for ls, ps and inspect, a Go template such as '{{.ID}}'
    #[arg(long, global = true, default_value = "table")]
    format: String,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// The cluster: state, settings, join tokens
    #[command(subcommand)]
    Cluster(cluster::Command),
    /// Check the cluster for problems and print how to fix them
    #[command(after_help = doctor::HELP)]
    Doctor(doctor::Args),
    /// Root CA: show, rotate
    #[command(subcommand)]
    Ca(cluster::ca::Command),
    /// Join tokens with an expiry, a use limit and node labels
    #[command(subcommand)]
    Token(cluster::token::Command),
    /// Nodes: list, drain, label, remove
    #[command(subcommand)]
    Node(node::Command),
    /// Services: create, update, roll back, scale, list, remove
    #[command(subcommand, visible_alias = "svc")]
    Service(service::Command),
    /// Stacks: stop, start
    #[command(subcommand)]
    Stack(stack::Command),
    /// Show what a deploy, a drain or a lost node would do, and change nothing
    #[command(subcommand, after_help = plan::HELP)]
    Plan(plan::Command),
    /// Tasks: list, inspect, explain, remove
    #[command(subcommand)]
    Task(task::Command),
    /// Networks: create, list, inspect, remove
    #[command(subcommand)]
    Network(network::Command),
    /// Local and cluster volumes: list and release the nodes that hold them
    #[command(subcommand)]
    Volume(volume::Command),
    /// Secrets: create, rotate, list, remove
    #[command(subcommand)]
    Secret(data::Command),
    /// Configs: create, rotate, list, remove
    #[command(subcommand)]
    Config(data::Command),
    /// Credentials for image registries: login, logout, list
    #[command(subcommand)]
    Registry(data::registry::Command),
    /// Print changes to the cluster as they are committed
    #[command(after_help = "Example:\n  swarmctl events --filter type=service")]
    Events(events::Args),
    /// Who changed what: list, diff, restore, purge
    History(history::Args),
    /// Unlock a locked manager
    #[command(
        after_help = "Examples:\n  swarmctl unlock\n  swarmctl unlock --unlock-key-file /run/secrets/swarm.key"
    )]
    Unlock(UnlockArgs),
    /// Show or rotate the unlock key
    #[command(after_help = "Example:\n  swarmctl unlock-key --rotate")]
    UnlockKey(cluster::unlock::UnlockKeyArgs),
    /// Backups: create, list, verify
    #[command(subcommand)]
    Backup(cluster::backup::Command),
    /// Move a running swarm from Docker Engine managers to swarmd, or back
    Migrate(migrate::Args),
    /// Print a completion script for a shell
    #[command(
        after_help = "Example:\n  swarmctl completion bash > /etc/bash_completion.d/swarmctl"
    )]
    Completion { shell: clap_complete::Shell },
    /// Write the man pages into a directory
    #[command(hide = true)]
    ManPages { dir: PathBuf },
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    swarm_manager::spawn::disable_core_dumps();
    #[cfg(feature = "failpoints")]
    crash::arm_failpoints();
    layout::enable();
    let cli = parse().unwrap_or_else(|error| error.exit());
    match run(cli).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let text = errors::error_line(&error);
            note!("Error: {text}");
            if text.starts_with(NO_LEADER) {
                ExitCode::from(EXIT_NO_LEADER)
            } else {
                ExitCode::FAILURE
            }
        }
    }
}

fn parse() -> Result<Cli, clap::Error> {
    let mut command = Cli::command();
    let args = Vec::from_iter(std::env::args_os());
    let matches = command
        .try_get_matches_from_mut(&args)
        .map_err(suggest_flag)
        .map_err(|error| mistakes::redirect(error, &Cli::command(), &args, REDIRECTS))?;
    let cli = Cli::from_arg_matches(&matches)?;

    let takes_template = matches.subcommand().is_some_and(|(object, matches)| {
        ["service", "task", "node", "network", "secret", "config"].contains(&object)
            && matches!(matches.subcommand_name(), Some("ls" | "ps" | "inspect"))
    });
    match cli.format.as_str() {
        "table" | "json" => Ok(cli),
        template if takes_template && template.contains("{{") => Ok(cli),
        other => Err(command.error(
            ErrorKind::InvalidValue,
            format!("invalid --format {other:?} for this command: try table or json"),
        )),
    }
}

/// Improves clap's tip for an unknown flag that `docker run` or `service create` would accept. For
/// example, `service update --env` gets `--env-add`, where clap would suggest `--env-rm`.
fn suggest_flag(mut error: clap::Error) -> clap::Error {
    let (ErrorKind::UnknownArgument, Some(flag)) =
        (error.kind(), error.get(ContextKind::InvalidArg))
    else {
        return error;
    };

    let flag = flag.to_string();
    let long_name = match flag.as_str() {
        "-e" => "env",
        "-l" => "label",
        "-p" | "--ports" => "publish",
        "-v" | "--volume" | "--tmpfs" => "mount",
        other => other.trim_start_matches('-'),
    };

    // Look for a matching flag in the subcommand that was given.
    let root = Cli::command();
    let command = std::env::args_os().fold(&root, |command, word| {
        command.find_subcommand(word).unwrap_or(command)
    });
    let mut flags = command.get_arguments().filter_map(clap::Arg::get_long);
    let tip = if let Some(name) = flags.find(|name| name.trim_end_matches("-add") == long_name) {
        error.remove(ContextKind::SuggestedArg);
        format!("use --{name}")
    } else if matches!(command.get_name(), "create" | "update") {
        "for Docker flags that --help does not list, use the docker CLI".to_owned()
    } else {
        return error;
    };

    error.remove(ContextKind::Usage);
    mistakes::with_tip(error, &tip)
}

async fn run(cli: Cli) -> anyhow::Result<()> {
    let format = if cli.format == "json" {
        Format::Json
    } else {
        Format::Table
    };

    // These commands do not need a `swarmd` manager.
    match &cli.command {
        Command::ManPages { dir } => return Ok(clap_mangen::generate_to(Cli::command(), dir)?),
        Command::Completion { shell } => {
            return output::print_completion::<Cli>(*shell, "swarmctl");
        }
        Command::Backup(command) if command.try_run_offline(format)? => return Ok(()),
        Command::Cluster(cluster::Command::Recover(args)) => {
            return cluster::recover::run(&cli.socket, args).await;
        }
        Command::Cluster(cluster::Command::CheckStop) => {
            return cluster::check_stop::run(&cli.socket).await;
        }
        Command::Doctor(doctor::Args {
            bundle: Some(path), ..
        }) => return doctor::bundle::write(&cli.socket, path).await,
        Command::Migrate(args) => return migrate::run(&cli.socket, format, args).await,
        _ => {}
    }

    let template = Some(cli.format).filter(|text| text.contains("{{"));
    let context = &mut Context::connect(cli.socket, format, template, cli.no_resolve).await?;
    match cli.command {
        Command::Cluster(command) => cluster::run(context, command).await,
        Command::Doctor(args) => doctor::run(context, &args).await,
        Command::Ca(command) => cluster::ca::run(context, command).await,
        Command::Token(command) => cluster::token::run(context, command).await,
        Command::Node(command) => node::run(context, command).await,
        Command::Service(command) => service::run(context, command).await,
        Command::Stack(command) => stack::run(context, command).await,
        Command::Plan(command) => plan::run(context, command).await,
        Command::Task(command) => task::run(context, command).await,
        Command::Network(command) => network::run(context, command).await,
        Command::Volume(command) => volume::run(context, command).await,
        Command::Secret(command) => data::run(context, data::Kind::Secret, command).await,
        Command::Config(command) => data::run(context, data::Kind::Config, command).await,
        Command::Registry(command) => data::registry::run(context, command).await,
        Command::Events(args) => events::run(context, args).await,
        Command::History(args) => history::run(context, args).await,
        Command::Unlock(args) => cluster::unlock::unlock(context, &args).await,
        Command::UnlockKey(args) => cluster::unlock::unlock_key(context, &args).await,
        Command::Backup(command) => cluster::backup::run(context, command).await,
        Command::Completion { .. } | Command::ManPages { .. } | Command::Migrate(_) => Ok(()),
    }
}

#[test]
fn reference_is_current() {
    reference::check(|_| false);
}
