//! The output of `swarmd --force-new-cluster --dry-run`.

use std::time::Duration;

use crate::args::{KeyFlags, NodeFlags};
use swarm_manager::manager::recovery;
use swarm_manager::storage::dir::safety::OneShotFlag;

pub fn print(flags: &NodeFlags, keys: &KeyFlags) -> anyhow::Result<()> {
    let preview = recovery::preview(&flags.state_dir, flags.discard_uncommitted, &keys.read()?)?;
    if let Some(error) = preview.corruption.filter(|_| !flags.accept_corruption) {
        return Err(error.into());
    }
    println!("Dry run: nothing is changed.\n");
    if preview.already_used {
        let rearm = OneShotFlag::ForceNewCluster.rearm_command(&flags.state_dir);
        println!("--force-new-cluster was already used or refused; run `{rearm}` first.\n");
    }
    println!(
        "Node {} would be the only manager of its cluster.",
        preview.plan.identity.node_id
    );
    println!("Managers to remove: {}", preview.members_to_remove.len());
    for (member, hostname) in &preview.members_to_remove {
        println!(
            "  node {}  raft ID {:x}  address {}  host {}",
            member.node_id,
            member.raft_id,
            member.addr,
            hostname.as_deref().unwrap_or("unknown")
        );
    }
    let objects: Vec<_> = preview
        .objects
        .iter()
        .filter(|(_, count)| *count > 0)
        .map(|(table, count)| format!("{} {count}", table.name()))
        .collect();
    println!("Objects: {}", objects.join(", "));
    println!(
        "Last index: {} (applied {})",
        preview.last_index, preview.applied
    );
    if let Some(age) = preview.last_write.and_then(|time| time.elapsed().ok()) {
        let age = humantime::format_duration(Duration::from_secs(age.as_secs()));
        println!("Last entry: about {age} ago");
    }
    if preview.plan.uncertain_entries > 0 {
        let outcome = if flags.discard_uncommitted {
            "are dropped"
        } else {
            "are kept; --discard-uncommitted drops them"
        };
        println!(
            "Entries of unknown outcome: {}. They may have been acknowledged, and {outcome}.",
            preview.plan.uncertain_entries
        );
    }
    println!(
        "\nTo recover, keep the other managers stopped and start without --dry-run. They rejoin \
         when they are started afterwards, unless their logs have later entries."
    );
    Ok(())
}
