//! `swarm-db renew-certs`: a stopped manager gets another certificate without any other manager.

use std::io::{self, Write as _};
use std::path::PathBuf;

use swarm_manager::api::time;
use swarm_manager::cli::unlock::UnlockArgs;
use swarm_manager::identity::{CaPassphrases, Clock};
use swarm_manager::manager::expired::recertify;

#[derive(clap::Args)]
#[command(
    after_help = "Example:\n  swarm-db renew-certs /var/lib/swarmd\n\nFor managers that were off for longer than their certificates last, or whose certificates were made when a clock\nwas wrong, or are lost. First make sure that the clock is right. Run it on every manager, then start them as usual. The key of the\nroot CA comes from the manager's own state; if it is under a passphrase, the same variables are needed as for\n`swarmd` (SWARM_ROOT_CA_PASSPHRASE)."
)]
pub struct Arguments {
    /// State directory of a stopped manager
    dir: PathBuf,
    #[command(flatten)]
    unlock: UnlockArgs,
}

/// Prints the life of the new certificate.
pub fn run(arguments: &Arguments) -> anyhow::Result<bool> {
    let (keys, clock) = (arguments.unlock.read()?, Clock::system());
    let passphrases = CaPassphrases::from_env()?;
    let done = recertify(&arguments.dir, &keys, &passphrases, &clock)?;
    let at = time::rfc3339_secs;
    let before = match done.before {
        Some((from, to)) => format!("The old one was valid from {} to {}", at(from), at(to)),
        None => "The old one could not be read".to_owned(),
    };
    let _ = writeln!(
        io::stdout(),
        "Manager {} has a certificate that is valid from {} to {}.\n{before}; the clock here shows {}. Start the manager \
         as usual.",
        done.node_id,
        at(done.after.0),
        at(done.after.1),
        at(clock.unix_secs()),
    );
    Ok(true)
}
