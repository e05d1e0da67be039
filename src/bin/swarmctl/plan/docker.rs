//! The run of `docker stack deploy` against the copy of a cluster.
//!
//! A mistake here would really deploy the stack. The CLI is therefore given the copy's socket with
//! `--host`, which overrides `DOCKER_HOST`, `DOCKER_CONTEXT` and the current context. Its other
//! arguments are rebuilt from parsed values, so none of them can name another daemon.
//!
//! The CLI keeps the user's directory, standard input, variables and registry logins, because they
//! decide what a stack file means.

use std::ffi::OsString;
use std::process::{Output, Stdio};

use anyhow::Context as _;
use clap::builder::BoolishValueParser;
use clap::{Arg, ArgAction};
use tokio::process::Command;

/// The variables that would make the CLI speak TLS to the copy's socket.
const TLS_VARIABLES: [&str; 3] = ["DOCKER_TLS", "DOCKER_TLS_VERIFY", "DOCKER_CERT_PATH"];

const CANNOT_RUN: &str = "cannot run `docker`, which a plan needs to read the stack file (install \
                          the Docker CLI, or add it to PATH)";

/// The arguments of `docker stack deploy`.
#[derive(clap::Args)]
#[command(mut_args = accept_boolean_value)]
pub struct DeployArgs {
    /// Name of the stack
    stack: String,
    /// Path to a stack file, or - for standard input. May be repeated
    #[arg(short, long, value_name = "FILE", required = true)]
    compose_file: Vec<OsString>,
    /// Remove the services that the stack file no longer has
    #[arg(long)]
    prune: bool,
    /// When to ask the registry for the digest of an image
    #[arg(long, value_name = "WHEN", value_parser = ["always", "changed", "never"])]
    resolve_image: Option<String>,
    /// Use the registry credentials of `docker login`
    #[arg(long)]
    with_registry_auth: bool,
    /// Ignored: a plan always covers the whole rollout
    #[arg(short = 'd', long = "detach", id = "detach")]
    _detach: bool,
    /// Ignored
    #[arg(short = 'q', long = "quiet", id = "quiet")]
    _quiet: bool,
}

/// Lets a switch be written as `--detach=false` too, as Docker does.
fn accept_boolean_value(arg: Arg) -> Arg {
    if !matches!(arg.get_action(), ArgAction::SetTrue) {
        return arg;
    }
    arg.action(ArgAction::Set)
        .value_parser(BoolishValueParser::new())
        .value_name("BOOL")
        .num_args(0..=1)
        .require_equals(true)
        .required(false)
        .default_value("false")
        .default_missing_value("true")
        .hide_possible_values(true)
}

/// The `docker` program on `PATH`.
pub struct DockerCli {
    /// Whether `stack deploy` has `--detach`, as it does since version 26. Older ones never wait.
    has_detach: bool,
}

impl DockerCli {
    /// Fails if there is no such program.
    pub async fn find() -> anyhow::Result<DockerCli> {
        // The CLI pings its daemon even to print a help text.
        let mut command = deploy_command("/dev/null");
        command.arg("--help").stdin(Stdio::null());
        let help = command.output().await.context(CANNOT_RUN)?;
        Ok(DockerCli {
            has_detach: String::from_utf8_lossy(&help.stdout).contains("--detach"),
        })
    }

    /// Deploys to the Docker API at the path `socket`, without waiting for tasks. Dropping the
    /// future kills the CLI.
    pub async fn deploy(&self, socket: &str, args: &DeployArgs) -> anyhow::Result<Output> {
        let mut command = deploy_command(socket);
        for file in &args.compose_file {
            let mut argument = OsString::from("--compose-file=");
            argument.push(file);
            command.arg(argument);
        }
        if args.prune {
            command.arg("--prune");
        }
        if let Some(when) = &args.resolve_image {
            command.arg(format!("--resolve-image={when}"));
        }
        if args.with_registry_auth {
            command.arg("--with-registry-auth");
        }
        if self.has_detach {
            command.arg("--detach=true");
        }

        command.arg("--").arg(&args.stack).stdin(Stdio::inherit());
        command.output().await.context(CANNOT_RUN)
    }
}

fn deploy_command(socket: &str) -> Command {
    let mut command = Command::new("docker");
    command.args(["--host", &format!("unix://{socket}"), "stack", "deploy"]);
    for variable in TLS_VARIABLES {
        command.env_remove(variable);
    }

    // Version 20.10 can be configured to deploy stacks to Kubernetes, whatever its host is.
    command.env("DOCKER_STACK_ORCHESTRATOR", "swarm");
    command.kill_on_drop(true);
    command
}
