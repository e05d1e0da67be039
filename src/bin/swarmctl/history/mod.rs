//! `swarmctl history`: who changed what, and undo.

mod purge;

use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use clap::Subcommand;

use crate::context::{Context, RESPONSE_BYTES_MAX};
use swarm_manager::api::admin::history_client::HistoryClient;
use swarm_manager::api::admin::*;
use swarm_manager::cells;
use swarm_manager::cli::history::{DiffArgs, ListArgs, parse_point, read_offline, render_diff};
use swarm_manager::cli::output::{self, Format};
use swarm_manager::cli::passphrase::PassphraseArgs;
use swarm_manager::cli::source::Source;
use swarm_manager::cli::unlock::UnlockArgs;
use swarm_manager::note;
use swarm_manager::services::model::history::query;

type Client = HistoryClient<tonic::transport::Channel>;

#[derive(clap::Args)]
#[command(args_conflicts_with_subcommands = true)]
#[command(
    after_help = "Examples:\n  swarmctl history --stack shop --since 2h\n  swarmctl history shop_web"
)]
pub struct Args {
    #[command(flatten)]
    list: ListArgs,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Subcommand)]
enum Command {
    /// Compare two specs of an object; by default, show its last change
    #[command(after_help = "Example:\n  swarmctl history diff shop_web --from 2h")]
    Diff {
        /// NAME or KIND/NAME
        object: String,
        #[command(flatten)]
        points: DiffArgs,
    },
    /// Bring back a removed object or stack, or its earlier specs
    #[command(after_help = "Example:\n  swarmctl history restore --stack shop --dry-run")]
    Restore(RestoreArgs),
    /// Erase an object's past, such as a leaked value
    #[command(after_help = "Example:\n  swarmctl history purge secret/shop_password")]
    Purge {
        /// NAME or KIND/NAME
        object: String,
    },
}

#[derive(clap::Args)]
struct RestoreArgs {
    /// NAME or KIND/NAME of a service, secret, config or network
    #[arg(required_unless_present = "stack", conflicts_with_all = ["stack", "prune", "from"])]
    object: Option<String>,
    /// Restore this stack
    #[arg(long, value_name = "NAME")]
    stack: Option<String>,
    /// Go back to this index, or time such as 2026-01-31T14:00:00Z or 2h (default: undo the latest
    /// removal)
    #[arg(long, value_name = "INDEX|TIME", value_parser = parse_point)]
    at: Option<HistoryPoint>,
    /// Print the plan and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Remove the services that were added to the stack since
    #[arg(long)]
    prune: bool,
    /// Read the stack from this backup
    #[arg(long, value_name = "BACKUP")]
    from: Option<PathBuf>,
    #[command(flatten)]
    passphrase: PassphraseArgs,
    #[command(flatten)]
    unlock: UnlockArgs,
}

pub async fn run(context: &mut Context, args: Args) -> Result<()> {
    let format = context.format;
    let mut client =
        Client::new(context.channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX);

    let (text, json) = match args.command {
        None => {
            let response = client.list_history(args.list.request()).await?;
            args.list.render(&response.get_ref().records)?
        }
        Some(Command::Diff { object, points }) => {
            let response = client.get_history_diff(points.request(object)).await?;
            render_diff(response.get_ref(), |_, _| {})?
        }
        Some(Command::Restore(args)) => return restore(client, format, args).await,
        Some(Command::Purge { object }) => return purge::run(context, client, object).await,
    };

    match format {
        Format::Table => output::print_data(&text),
        Format::Json => output::print_json(&json),
    }
}

async fn restore(mut client: Client, format: Format, args: RestoreArgs) -> Result<()> {
    let mut request = RestoreHistoryRequest {
        object: args.object.unwrap_or_default(),
        stack: args.stack.unwrap_or_default(),
        at: args.at,
        from_backup: None,
        dry_run: true,
        prune: args.prune,
    };

    // A backup is read here, and only the selected records are sent to the leader.
    if let Some(path) = &args.from {
        let context = || format!("cannot restore from {}", path.display());
        let keys = args.unlock.read()?;
        let source = match args.passphrase.open_sealed(path).with_context(context)? {
            Some(backup) => Source::unseal(backup, &keys),
            None => Source::open(path, &keys, None),
        };
        let selection = read_offline(&source.with_context(context)?, |view| {
            Ok(match request.at {
                Some(_) => query::select(view, &request)?,
                None => query::select_current(view, &request.stack)?,
            })
        });
        request.from_backup = Some(selection.with_context(context)?);
    }

    // Always begin with a dry run, whose steps are printed before anything changes.
    let plan = client.restore_history(request.clone()).await?.into_inner();
    let rows = plan.steps.iter();
    let rows = rows.map(|step| cells![step.action, step.kind, step.name, step.note]);
    let text = output::table(&["ACTION", "KIND", "NAME", "NOTE"], rows);
    output::print_text_or_message(format, &text, &plan)?;

    // The real run can still meet obstacles, if the cluster has changed since.
    let is_unchanged = plan.steps.iter().all(|step| step.action == "keep");
    let mut obstacles = plan.obstacles;
    if obstacles.is_empty() && !args.dry_run {
        request.dry_run = false;
        let response = client.restore_history(request).await;
        let response = response.inspect_err(|_| note!("Repeat the command to continue."))?;
        obstacles = response.into_inner().obstacles;
    }

    for obstacle in &obstacles {
        note!("In the way: {obstacle}");
    }
    ensure!(obstacles.is_empty(), "cannot restore; nothing was changed");
    match (args.dry_run, is_unchanged) {
        (true, _) => note!("Dry run: nothing was changed."),
        (false, true) => note!("Nothing to change."),
        (false, false) => note!("Restored."),
    }
    Ok(())
}
