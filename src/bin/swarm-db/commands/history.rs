//! `swarm-db history`: the history of changes in a stopped manager or a backup.

use std::io::Write as _;

use super::Outcome;
use crate::directory::{ReadArgs, reject_docker};
use crate::print;
use crate::redact::redact_change;
use swarm_manager::cli::history::{DiffArgs, ListArgs, read_offline, render_diff};
use swarm_manager::services::model::history::query;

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
}

pub fn run(args: &Args) -> anyhow::Result<Outcome> {
    let read = &args.read;
    let request = args.list.request();
    reject_docker(&read.dir)?;

    let directory = read.open()?;
    let (text, json) = read_offline(&directory.source, |view| {
        if !args.diff {
            return args.list.render(&query::list(view, &request)?);
        }
        let request = args.points.request(request.object);

        // Always read a secret's data: the diff says whether it has changed, even if it is hidden.
        let with_secrets = true;
        render_diff(&query::diff(view, &request, with_secrets)?, |old, new| {
            if !args.show_secrets {
                redact_change(old, new);
            }
        })
    })?;

    // The lines of a diff must stay whole.
    match read.format {
        print::Format::Table => print::to_stdout(|out| Ok(out.write_all(text.as_bytes())?))?,
        format => print::document(format, &json)?,
    }
    Ok(Outcome::Success)
}
