//! `swarmctl registry`: the cluster's logins to image registries.

use std::path::Path;

use anyhow::{Context as _, Result, bail};
use clap::Subcommand;
use tonic::transport::Channel;

use super::kind::read_input;
use crate::context::Context;
use swarm_manager::api::admin::monitoring_client::MonitoringClient;
use swarm_manager::api::admin::registries_client::RegistriesClient;
use swarm_manager::api::admin::{
    CreateLoginRequest, DescribeRequest, ListLoginsRequest, RegistryLogin, RemoveLoginRequest,
};
use swarm_manager::api::image_ref::parse_domain;
use swarm_manager::api::time::rfc3339_secs;
use swarm_manager::cli::output::{Row, print_rows, print_text_or_message, sanitize};
use swarm_manager::docker_api::{LoginCheck, Upstream, check_login};
use swarm_manager::note;
use swarm_manager::storage::external::text;

#[derive(Subcommand)]
pub enum Command {
    /// Store or renew the credentials with which nodes pull images from a registry
    ///
    /// No task restarts. Credentials that the registry rejects are not stored.
    #[command(after_help = "\
Example:
  swarmctl registry login registry.example.com --username ci \\
    --password-stdin <token.txt")]
    Login {
        /// HOST or HOST:PORT, as in the name of an image; docker.io for Docker Hub
        host: String,
        /// User name at the registry
        #[arg(short, long)]
        username: String,
        /// Read the password or token from standard input
        #[arg(long, required = true)]
        password_stdin: bool,
    },
    /// Remove the credentials for a registry
    Logout {
        /// HOST or HOST:PORT
        host: String,
    },
    /// List the registries and user names
    #[command(visible_alias = "list")]
    Ls,
}

pub async fn run(context: &mut Context, command: Command) -> Result<()> {
    let mut client = RegistriesClient::new(context.channel.clone());
    let response = match command {
        Command::Login { host, username, .. } => {
            let input = read_input(Path::new("-"))?;
            let input = text::decode(&input).context("cannot read the password")?;
            let request = CreateLoginRequest {
                host,
                username,
                password: input.trim_end_matches('\n').to_owned(),
            };

            // Try the login first. It is stored unchecked only if the registry is out of service,
            // or if no login would be lost.
            let CreateLoginRequest {
                host,
                username,
                password,
            } = &request;
            let check = check_login(host, username, password, &local_engine(context).await).await;
            match &check {
                LoginCheck::Rejected(error) => {
                    let cause = sanitize(&error.message);
                    bail!("cannot log in to {host}: {cause}; check the user name and password");
                }
                LoginCheck::Untrusted(error) if has_login(&mut client, host).await? => bail!(
                    "cannot log in to {host}: {}; copy the certificate of its CA to \
                     /etc/docker/certs.d/{host}/ca.crt for this host's Engine or, to replace the \
                     login unchecked, first run `swarmctl registry logout {host}`",
                    sanitize(&error.message)
                ),
                _ => {}
            }

            let response = client.create_login(request).await?;
            if let LoginCheck::Unknown(error) | LoginCheck::Untrusted(error) = check {
                let cause = sanitize(&error.message);
                note!("Warning: the login is stored, but could not be checked: {cause}");
            }
            response
        }
        Command::Logout { host } => client.remove_login(RemoveLoginRequest { host }).await?,
        Command::Ls => {
            let response = client.list_logins(ListLoginsRequest {}).await?;
            let logins = response.into_inner().logins.into_iter();
            let rows: Vec<LoginRow> = logins.map(LoginRow::from).collect();
            return print_rows(context.format, &rows);
        }
    };

    let login = response.into_inner();
    print_text_or_message(context.format, &format!("{}\n", login.host), &login)
}

async fn has_login(client: &mut RegistriesClient<Channel>, host: &str) -> Result<bool> {
    let logins = client.list_logins(ListLoginsRequest {}).await?;
    let domain = parse_domain(host);
    let mut hosts = logins
        .into_inner()
        .logins
        .into_iter()
        .map(|login| login.host);
    Ok(hosts.any(|stored| parse_domain(&stored) == domain))
}

/// Returns the manager's paired Engine or, without one, the Engine that the `docker` CLI uses.
async fn local_engine(context: &Context) -> Upstream {
    let mut client = MonitoringClient::new(context.channel.clone());
    let facts = client.describe(DescribeRequest {}).await.ok();
    if let Some(socket) = facts.and_then(|facts| facts.into_inner().host?.engine_socket) {
        return Upstream::engine(socket.into());
    }

    let host = std::env::var("DOCKER_HOST").unwrap_or_default();
    let socket = host
        .strip_prefix("unix://")
        .unwrap_or("/var/run/docker.sock");
    Upstream::engine(socket.into())
}

#[derive(serde::Serialize)]
struct LoginRow {
    host: String,
    username: String,
    updated: String,
}

impl From<RegistryLogin> for LoginRow {
    fn from(login: RegistryLogin) -> LoginRow {
        LoginRow {
            host: login.host,
            username: login.username,
            updated: rfc3339_secs(login.updated_at.unwrap_or_default().seconds),
        }
    }
}

impl Row for LoginRow {
    const COLUMNS: &'static [&'static str] = &["HOST", "USERNAME", "UPDATED"];
    fn cells(&self) -> Vec<String> {
        vec![
            self.host.clone(),
            self.username.clone(),
            self.updated.clone(),
        ]
    }
}
