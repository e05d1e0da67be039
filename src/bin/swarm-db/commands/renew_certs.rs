//! `swarm-db renew-certs`: offline renewal of a manager's certificate.

use std::io::{self, Write as _};
use std::path::PathBuf;

use super::Outcome;
use swarm_manager::api::time;
use swarm_manager::cli::unlock::UnlockArgs;
use swarm_manager::identity::{CaPassphrases, Clock};
use swarm_manager::manager::offline_renewal::{InvalidEngineCertificate, renew_certificate};
use swarm_manager::node::daemon::engine_data_root;

#[derive(clap::Args)]
#[command(after_help = "\
Example:
  swarm-db renew-certs /var/lib/swarmd

Use this if a manager's certificate has expired, is missing or was issued with a
wrong clock. Check the clock, run the command on every manager, then start them
as usual. The root CA key is read from the manager's state; if it is encrypted,
set SWARM_ROOT_CA_PASSPHRASE as for swarmd.")]
pub struct Args {
    /// State directory of a stopped manager
    dir: PathBuf,
    #[command(flatten)]
    unlock: UnlockArgs,
}

/// Renews the certificate and prints its validity period.
pub fn run(args: &Args) -> anyhow::Result<Outcome> {
    crate::directory::reject_docker(&args.dir)?;
    let keys = args.unlock.read()?;
    let clock = Clock::system();
    let passphrases = CaPassphrases::from_env()?;
    let engine = InvalidEngineCertificate::find(&engine_data_root(&args.dir), &clock);
    let renewal = renew_certificate(&args.dir, engine, &keys, &passphrases, &clock)?;

    let format_time = time::rfc3339_secs;
    let before = match renewal.before {
        Some((from, to)) => format!(
            "The old one was valid from {} to {}",
            format_time(from),
            format_time(to)
        ),
        None => "The old one could not be read".to_owned(),
    };
    let _ = writeln!(
        io::stdout(),
        "Manager {} has a certificate that is valid from {} to {}.\n{before}; the current time is \
         {}. Start the manager as usual.",
        renewal.node_id,
        format_time(renewal.after.0),
        format_time(renewal.after.1),
        format_time(clock.unix_secs()),
    );
    if renewal.includes_engine {
        let _ = writeln!(
            io::stdout(),
            "Its Docker Engine has a new certificate too, and needs `systemctl restart docker`."
        );
    }
    Ok(Outcome::Success)
}
