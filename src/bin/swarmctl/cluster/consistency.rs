//! The consistency line of `cluster status`.

use swarm_manager::api::admin::{ConsistencyReport, MemberStateHash};

/// Summarizes the last consistency check, in which the managers compare hashes of their stores at
/// one raft index.
pub fn text(report: &ConsistencyReport) -> String {
    let (members, index) = (report.members.len(), report.index);
    let has_hash = |member: &&MemberStateHash| !member.fingerprint.is_empty();
    let hash_count = report.members.iter().filter(has_hash).count();
    match report.outcome.as_str() {
        "same" => format!("consistent on {hash_count} of {members} managers at index {index}"),
        "different" => {
            let diverged = report.members.iter().filter(|member| member.differs);
            let diverged: Vec<_> = diverged.map(|member| member.node_id.as_str()).collect();
            format!(
                "DIVERGED on {} at index {index}: start it with --rejoin",
                diverged.join(", ")
            )
        }
        // No hash has a majority, so it is unknown which managers have diverged. List them all.
        outcome => {
            let hashes = report.members.iter().map(|member| {
                if member.error.is_empty() {
                    format!("{} {}", member.node_id, member.fingerprint)
                } else {
                    format!("{} ({})", member.node_id, member.error)
                }
            });
            let hashes = hashes.collect::<Vec<_>>().join(", ");
            format!("DIVERGED at index {index}, {outcome}: {hashes}")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a report from each member's hash (empty if unreachable) and whether it differs.
    fn report(outcome: &str, hashes: [(&str, bool); 3]) -> ConsistencyReport {
        let members = hashes
            .iter()
            .zip(1..)
            .map(|((hash, differs), id)| MemberStateHash {
                raft_id: id,
                node_id: format!("n{id}"),
                fingerprint: hash.to_string(),
                error: if hash.is_empty() { "unreachable" } else { "" }.into(),
                differs: *differs,
            });
        ConsistencyReport {
            index: 7,
            unix_seconds: 0,
            outcome: outcome.into(),
            members: members.collect(),
        }
    }

    #[test]
    fn diverged_managers_are_named() {
        let same = report("same", [("aa", false), ("aa", false), ("", false)]);
        assert_eq!(text(&same), "consistent on 2 of 3 managers at index 7");
        let different = report("different", [("aa", false), ("bb", true), ("aa", false)]);
        assert_eq!(
            text(&different),
            "DIVERGED on n2 at index 7: start it with --rejoin"
        );
        let no_majority = report("no majority", [("aa", false), ("bb", false), ("", false)]);
        assert_eq!(
            text(&no_majority),
            "DIVERGED at index 7, no majority: n1 aa, n2 bb, n3 (unreachable)"
        );
    }
}
