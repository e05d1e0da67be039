//! `swarmctl secret` and `swarmctl config`: named data for tasks.

mod kind;
pub(super) mod registry;
mod rotate;

use std::path::PathBuf;

use anyhow::ensure;
use clap::Subcommand;

use crate::context::Context;
use crate::key_value;
use crate::resolve;
use crate::view::{InspectArgs, ListArgs};
use kind::{Entry, read_input};
use swarm_manager::cli::output::print_line;

pub use kind::Kind;

#[derive(Subcommand)]
pub enum Command {
    /// Create a secret or config from a file or standard input
    #[command(after_help = "Examples:
  printf s3cret | swarmctl secret create db-password -
  swarmctl config create nginx.conf ./nginx.conf")]
    Create {
        name: String,
        /// File with the data, or - for standard input
        #[arg(default_value = "-")]
        file: PathBuf,
        /// Label to set
        #[arg(short, long, value_name = "KEY=VALUE", value_parser = key_value::parse)]
        label: Vec<(String, String)>,
        /// Fetch a secret's value from this plugin instead of storing it
        #[arg(short, long, conflicts_with = "file")]
        driver: Option<String>,
        /// Expand the data as a template for each task
        #[arg(long, value_parser = ["golang"])]
        template_driver: Option<String>,
    },
    /// Create a new version and switch the services to it
    ///
    /// The new version gets the name, and the old one is deleted once nothing uses it. Services are
    /// updated one after another, each with its own update settings. The first failure stops the
    /// rotation. Jobs without a schedule are skipped, because an update would run them again.
    #[command(after_help = "Examples:
  swarmctl secret rotate db-password ./new-password
  swarmctl config rotate --rollback nginx.conf")]
    Rotate(rotate::Args),
    /// List secrets or configs
    #[command(alias = "list")]
    Ls(ListArgs),
    /// Show details, but never a secret's data
    Inspect(InspectArgs),
    /// Remove secrets or configs that no service uses
    #[command(visible_alias = "remove")]
    Rm {
        #[arg(required = true)]
        names: Vec<String>,
    },
}

pub async fn run(context: &mut Context, kind: Kind, command: Command) -> anyhow::Result<()> {
    match command {
        Command::Create {
            name,
            file,
            label,
            driver,
            template_driver,
        } => {
            ensure!(
                kind == Kind::Secret || driver.is_none(),
                "--driver applies only to secrets"
            );

            let data = if driver.is_some() {
                Vec::new()
            } else {
                read_input(&file)?
            };
            let entry = Entry {
                name,
                labels: label.into_iter().collect(),
                driver,
                template_driver,
                ..Default::default()
            };
            print_line(kind.create(context, &entry, data).await?)?;
        }
        Command::Rotate(args) => rotate::run(context, kind, args).await?,
        Command::Ls(args) => {
            let mut entries = kind.list(context).await?;
            entries.sort_by(|a, b| a.name.cmp(&b.name));
            match kind {
                Kind::Secret => {
                    args.print(context, entries.into_iter().map(kind::SecretRow).collect())?
                }
                Kind::Config => args.print(context, entries)?,
            }
        }
        Command::Inspect(args) => {
            let mut documents = Vec::new();
            for reference in &args.references {
                if kind == Kind::Secret {
                    let secret = resolve::secret(context, reference).await?;
                    documents.push(args.document(&secret, &secret)?);
                    continue;
                }

                let config = resolve::config(context, reference).await?;
                let mut document = args.document(&config, &config)?;
                if args.pretty
                    && let Some(spec) = config.spec
                {
                    document["Spec"]["Data"] = String::from_utf8_lossy(&spec.data).into();
                }
                documents.push(document);
            }
            args.print(context, &documents)?;
        }
        Command::Rm { names } => {
            for name in names {
                print_line(kind.remove(context, &name).await?)?;
            }
        }
    }
    Ok(())
}
