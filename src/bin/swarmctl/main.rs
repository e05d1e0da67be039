//! `swarmctl`: the command-line client of a manager's control socket.
// Rustdoc would parse NAME[:FILE] in help texts as a link.
#![allow(rustdoc::broken_intra_doc_links)]

mod cluster;
mod data;
mod doctor;
mod events;
mod explain;
mod migrate;
mod network;
mod node;
mod resolve;
mod service;
mod task;
mod view;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use tonic::transport::Channel;

use swarm_manager::api::admin::admin_client::AdminClient;
use swarm_manager::api::admin::join_tokens_client::JoinTokensClient;
use swarm_manager::api::admin::nodes_client::NodesClient;
use swarm_manager::api::admin::orchestration_client::OrchestrationClient;
use swarm_manager::api::admin::root_key_client::RootKeyClient;
use swarm_manager::api::admin::{StatusRequest, StatusResponse};
use swarm_manager::api::list::{self, ListRequest, Pages};
use swarm_manager::api::types::ca_client::CaClient;
use swarm_manager::api::types::control_client::ControlClient;
use swarm_manager::cli::connect::{self, DEFAULT_SOCKET};
use swarm_manager::cli::output::{self, Format};
use swarm_manager::cli::unlock::UnlockArgs;
use swarm_manager::services::control::error::{METADATA_VERSION_GIVEN, METADATA_VERSION_STORED};
use swarm_manager::services::server::proxy::NO_LEADER;

/// Maximum response size. Lists of a large cluster exceed gRPC's default.
const RESPONSE_BYTES_MAX: usize = 1 << 30;

const EXAMPLES: &str = "\
Examples:
  swarmctl service create --name web --replicas 3 host sleep 1000
  swarmctl service ls
  swarmctl service scale web=5
  swarmctl service update --env-add LOG=debug web
  swarmctl service ps web
  swarmctl task explain web.3
  swarmctl node drain worker-1 --wait
  swarmctl cluster tokens
  swarmctl backup create --dir /var/backups/swarmd
  swarmctl task ls --format json

Exit codes:
  0  success
  1  failed, or refused by the manager
  2  invalid usage
  3  the managers have no leader: more than half of them must be online";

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
    Doctor,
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
    /// Tasks: list, inspect, explain, remove
    #[command(subcommand)]
    Task(task::Command),
    /// Networks: create, list, inspect, remove
    #[command(subcommand)]
    Network(network::Command),
    /// Secrets: create, rotate, list, remove
    #[command(subcommand)]
    Secret(data::Command),
    /// Configs: create, rotate, list, remove
    #[command(subcommand)]
    Config(data::Command),
    /// Print changes to the cluster as they are committed
    #[command(after_help = "Example:\n  swarmctl events --filter type=service")]
    Events(events::Args),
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

/// The clients and output options shared by all commands.
pub struct Context {
    pub socket: PathBuf,
    pub channel: Channel,
    pub control: ControlClient<Channel>,
    pub admin: AdminClient<Channel>,
    pub ca: CaClient<Channel>,
    pub root_key: RootKeyClient<Channel>,
    pub orchestration: OrchestrationClient<Channel>,
    pub tokens: JoinTokensClient<Channel>,
    pub nodes: NodesClient<Channel>,
    pub format: Format,
    /// The value of `--format` if it is a template.
    pub template: Option<String>,
    pub no_resolve: bool,
}

impl Context {
    /// Returns the status of the manager that swarmctl is connected to.
    pub async fn status(&mut self) -> anyhow::Result<StatusResponse> {
        Ok(self.admin.status(StatusRequest {}).await?.into_inner())
    }

    /// Returns all objects of a list, which the manager sends in pages.
    pub async fn list<R: ListRequest>(&self, request: R) -> tonic::Result<Vec<R::Object>> {
        list::all(&self.channel, request).await
    }

    /// Sends a list request whose response the caller reads page by page.
    pub async fn pages<R: ListRequest>(
        &self,
        request: tonic::Request<R>,
    ) -> tonic::Result<Pages<R::Object>> {
        Ok(list::pages(&self.channel, request).await?.into_inner())
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let cli = parse().unwrap_or_else(|error| error.exit());
    match run(cli).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let text = error_line(&error);
            eprintln!("Error: {text}");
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
    let matches = command
        .try_get_matches_from_mut(std::env::args_os())
        .map_err(suggest_flag)?;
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
    error.insert(
        ContextKind::Suggested,
        ContextValue::StyledStrs(vec![tip.into()]),
    );
    error
}

async fn run(cli: Cli) -> anyhow::Result<()> {
    let format = if cli.format == "json" {
        Format::Json
    } else {
        Format::Table
    };
    if let Command::ManPages { dir } = &cli.command {
        return Ok(clap_mangen::generate_to(Cli::command(), dir)?);
    }
    if let Command::Completion { shell } = cli.command {
        return Ok(output::print_completion::<Cli>(shell, "swarmctl")?);
    }
    if let Command::Backup(command) = &cli.command
        && command.try_run_offline(format)?
    {
        return Ok(());
    }
    if let Command::Migrate(args) = &cli.command {
        return migrate::run(&cli.socket, format, args).await;
    }
    let channel = connect::control_socket(&cli.socket).await?;
    let mut context = Context {
        socket: cli.socket,
        channel: channel.clone(),
        control: ControlClient::new(channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX),
        ca: CaClient::new(channel.clone()),
        root_key: RootKeyClient::new(channel.clone()),
        orchestration: OrchestrationClient::new(channel.clone()),
        tokens: JoinTokensClient::new(channel.clone()),
        nodes: NodesClient::new(channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX),
        admin: AdminClient::new(channel),
        format,
        template: Some(cli.format).filter(|text| text.contains("{{")),
        no_resolve: cli.no_resolve,
    };
    match cli.command {
        Command::Cluster(command) => cluster::run(&mut context, command).await,
        Command::Doctor => doctor::run(&context).await,
        Command::Ca(command) => cluster::ca::run(&mut context, command).await,
        Command::Token(command) => cluster::token::run(&mut context, command).await,
        Command::Node(command) => node::run(&mut context, command).await,
        Command::Service(command) => service::run(&mut context, command).await,
        Command::Task(command) => task::run(&mut context, command).await,
        Command::Network(command) => network::run(&mut context, command).await,
        Command::Secret(command) => data::run(&mut context, data::Kind::Secret, command).await,
        Command::Config(command) => data::run(&mut context, data::Kind::Config, command).await,
        Command::Events(args) => events::run(&mut context, args).await,
        Command::Unlock(args) => cluster::unlock::unlock(&mut context, &args).await,
        Command::UnlockKey(args) => cluster::unlock::unlock_key(&mut context, &args).await,
        Command::Backup(command) => cluster::backup::run(&mut context, command).await,
        Command::Completion { .. } | Command::ManPages { .. } | Command::Migrate(_) => Ok(()),
    }
}

/// Formats an error as one line: the manager's message, or else the chain of causes.
fn error_line(error: &anyhow::Error) -> String {
    let status = error
        .chain()
        .find_map(|cause| cause.downcast_ref::<tonic::Status>());
    let text = match status {
        Some(status) if status.message().is_empty() => {
            format!("the manager returned {}", status.code())
        }
        Some(status) => status_text(status),
        None => output::error_chain(error),
    };
    text.replace(['\n', '\r'], " ")
}

/// Formats a status, adding both versions for a version conflict.
fn status_text(status: &tonic::Status) -> String {
    match conflicting_versions(status) {
        Some((sent, stored)) => format!(
            "{} (sent version {sent}, current version {stored}; retry)",
            status.message()
        ),
        None => status.message().to_string(),
    }
}

/// The backoff of a read-modify-write loop. It holds the number of version conflicts so far.
#[derive(Default)]
struct ConflictBackoff(u64);

impl ConflictBackoff {
    /// Each conflict means that another client's write succeeded, so this many
    /// concurrent updates of one object can all complete.
    const RETRIES_MAX: u64 = 100;

    /// Sleeps for a random time before the next attempt. Fails with `status` if it is not a version
    /// conflict, or if the retry limit is reached.
    async fn back_off(&mut self, status: tonic::Status) -> tonic::Result<()> {
        self.0 += 1;
        if self.0 > Self::RETRIES_MAX || conflicting_versions(&status).is_none() {
            return Err(status);
        }
        tokio::time::sleep(Duration::from_millis(rand::random_range(0..10 * self.0))).await;
        Ok(())
    }
}

/// Returns the sent and stored versions if the status is a version conflict.
fn conflicting_versions(status: &tonic::Status) -> Option<(&str, &str)> {
    let version = |key| status.metadata().get(key)?.to_str().ok();
    Some((
        version(METADATA_VERSION_GIVEN)?,
        version(METADATA_VERSION_STORED)?,
    ))
}
