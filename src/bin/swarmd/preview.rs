//! `swarmd --force-new-cluster --dry-run`: what would be done.

use crate::args::{KeyFlags, NodeFlags};
use swarm_manager::manager::recovery;

/// Lines of members that are printed; a raft group has a handful.
const MEMBERS_MAX: usize = 100;

pub fn print(flags: &NodeFlags, keys: &KeyFlags) -> anyhow::Result<()> {
    let keys = keys.read()?;
    let preview = recovery::preview(&flags.state_dir, flags.discard_uncommitted, &keys)?;
    println!("This is a dry run: nothing is changed.\n");
    if preview.done {
        println!(
            "--force-new-cluster was done already, so that this flag would do nothing: start once \
             without it before it is needed again. Without that it would be as follows.\n"
        );
    }
    let own = &preview.plan.own;
    println!(
        "Node {} (raft ID {:x}) would be the only manager of its cluster.",
        own.node_id, own.raft_id
    );
    match preview.lost.len() {
        0 => println!("No other manager would be struck off."),
        count => println!("{count} managers would be struck off:"),
    }
    for (member, hostname) in preview.lost.iter().take(MEMBERS_MAX) {
        let or_unknown = |text: &str| match text.is_empty() {
            true => "(unknown)".to_owned(),
            false => text.to_owned(),
        };
        println!(
            "  node {}  raft ID {:x}  address {}  host {}",
            or_unknown(&member.node_id),
            member.raft_id,
            or_unknown(&member.addr),
            or_unknown(hostname.as_deref().unwrap_or_default()),
        );
    }
    println!(
        "The log reaches to entry {}; up to entry {} it is applied.",
        preview.last, preview.applied
    );
    match (preview.plan.forced.uncertain, flags.discard_uncommitted) {
        (0, _) => println!("The outcome of every entry is known."),
        (count, false) => println!(
            "The outcome of the last {count} entries is not known: they may have been acknowledged, and \
             are kept. --discard-uncommitted drops them."
        ),
        (count, true) => println!(
            "The outcome of the last {count} entries is not known: they may have been acknowledged, and \
             are dropped."
        ),
    }
    if preview.plan.forced.already {
        println!("There is nothing to do.");
    }
    println!(
        "\nThe others must stay off until it is done; started then, they learn of it, move their old data aside \
         and join anew. To do it, start without --dry-run."
    );
    Ok(())
}
