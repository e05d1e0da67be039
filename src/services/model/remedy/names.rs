//! The words by which printed commands refer to nodes.

use std::collections::{BTreeSet, HashMap};

use crate::api::ids::ID_PREFIX_LEN_MIN;
use crate::api::naming::{lower, node_display_name, node_name};
use crate::api::pair;
use crate::api::types::Node;

/// The names that identify exactly one node, by node ID.
///
/// A name is easier to read than an ID, but two nodes can share it, as after a host has joined
/// again. Commands then use the ID. A node also chooses its own hostname, so only the plain words
/// that [`node_display_name`] accepts reach a command.
#[derive(Debug, Clone, Default)]
pub struct NodeNames(HashMap<String, String>);

impl NodeNames {
    /// Finds the unique names of `nodes`. `removed` has the names of the removed nodes that still
    /// hold data, which the commands about volumes accept too.
    pub(crate) fn new<'a>(nodes: &[&Node], removed: impl Iterator<Item = &'a str>) -> NodeNames {
        let mut uses: HashMap<String, usize> = removed.map(|name| (lower(name), 1)).collect();
        let mut ids = BTreeSet::new();
        for node in nodes {
            ids.extend(pair::swarmd_id(node).into_iter().chain([node.id.as_str()]));
            let names = [lower(&node.description().hostname), lower(&node_name(node))];
            for name in BTreeSet::from(names) {
                *uses.entry(name).or_default() += 1;
            }
        }

        // Commands also accept a prefix of an ID, so a name that begins some node's ID is ambiguous.
        let is_unique = |name: &str| {
            let next_id = ids.range(name..).next();
            let is_id_prefix =
                name.len() >= ID_PREFIX_LEN_MIN && next_id.is_some_and(|id| id.starts_with(name));
            uses.get(&lower(name)) == Some(&1) && !is_id_prefix
        };
        let names = nodes
            .iter()
            .map(|node| (node.id.clone(), node_display_name(node)));
        NodeNames(names.filter(|(_, name)| is_unique(name)).collect())
    }

    /// Returns the node's name if it is unique, or else its ID.
    pub(crate) fn word<'a>(&'a self, id: &'a str) -> &'a str {
        self.0.get(id).map_or(id, String::as_str)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_plain_name_of_one_node_replaces_its_id() {
        let hostnames = ["db", "web", "WEB", "$(reboot)", "rejoined", "0123456789abc"];
        let nodes = Vec::from_iter(hostnames.iter().enumerate().map(|(number, hostname)| {
            let mut node = Node {
                id: format!("0123456789abcd{number}"),
                ..Node::default()
            };
            node.description.get_or_insert_default().hostname = hostname.to_string();
            node
        }));
        let names = NodeNames::new(&Vec::from_iter(&nodes), ["rejoined"].into_iter());
        assert_eq!(names.word(&nodes[0].id), "db");
        for node in &nodes[1..] {
            assert_eq!(names.word(&node.id), node.id);
        }
    }
}
