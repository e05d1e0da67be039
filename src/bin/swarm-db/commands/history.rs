//! `swarm-db history`: the history of changes in a stopped manager or a backup.

use std::io::Write as _;

use super::Outcome;
use crate::directory::{ReadArgs, reject_docker};
use crate::print::{self, Format};
use crate::redact::redact;
use swarm_manager::api::admin::GetHistoryDiffRequest;
use swarm_manager::cli::history::{DiffArgs, ListArgs, diff_text, read_offline};
use swarm_manager::cli::output::{self, print_rows};
use swarm_manager::cli::passphrase::PassphraseArgs;
use swarm_manager::services::history::query;

#[derive(clap::Args)]
#[command(after_help = "\
Examples:
  swarm-db history /var/lib/swarmd --stack shop
  swarm-db history /var/lib/swarmd shop_web --diff --from 1200")]
#[command(mut_arg("from", |arg| arg.requires("diff")), mut_arg("to", |arg| arg.requires("diff")))]
pub struct Args {
    #[command(flatten)]
    read: ReadArgs,
    #[command(flatten)]
    list: ListArgs,
    /// Compare two specs of the object instead
    #[arg(long, requires = "object")]
    diff: bool,
    #[command(flatten)]
    points: DiffArgs,
    /// Print environment values and the data of secrets and configs too
    #[arg(long, requires = "diff")]
    show_secrets: bool,
    #[command(flatten)]
    passphrase: PassphraseArgs,
}

pub fn run(args: &Args) -> anyhow::Result<Outcome> {
    let ReadArgs {
        dir,
        format,
        unlock,
    } = &args.read;
    reject_docker(dir)?;
    read_offline(dir, unlock, &args.passphrase, |view| {
        if !args.diff {
            let rows = args.list.rows(query::list(view, &args.list.request())?);
            return match format {
                Format::Table => print_rows(output::Format::Table, &rows),
                _ => print::document(*format, &rows),
            };
        }
        let request = GetHistoryDiffRequest {
            object: args.list.request().object,
            from: args.points.from,
            to: args.points.to,
        };
        let text = diff_text(&query::diff(view, &request, args.show_secrets)?, |spec| {
            if !args.show_secrets {
                redact(spec, true);
            }
        })?;
        let document = serde_json::json!({ "diff": text });
        print::result(*format, &document, |out| out.write_all(text.as_bytes()))
    })?;
    Ok(Outcome::Success)
}
