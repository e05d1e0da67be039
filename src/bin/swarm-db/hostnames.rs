//! The hostnames by which tables refer to nodes. JSON and YAML output keeps the node IDs.

use std::collections::HashMap;
use std::ops::ControlFlow;

use swarm_manager::api::pair;
use swarm_manager::storage::inspect::Inspection;
use swarm_manager::storage::{AnyObject, Table};

/// The length of the ID prefix that tells nodes with the same hostname apart.
const ID_PREFIX_CHARS: usize = 6;

/// The hostnames of a directory's nodes, by node ID.
pub struct Hostnames(HashMap<String, String>);

impl Hostnames {
    /// Reads the hostnames. Nodes that are unreadable or have never registered are left out.
    pub fn read(inspection: &Inspection) -> Hostnames {
        let mut names = HashMap::new();
        let mut pairs = Vec::new();
        let _ = inspection.each_object(Table::Node, |object| {
            if let Ok(AnyObject::Node(node)) = object {
                if let Some(engine_id) = pair::engine_id(&node) {
                    pairs.push((node.id.clone(), engine_id.to_owned()));
                } else if !node.description().hostname.is_empty() {
                    names.insert(node.id.clone(), node.description().hostname.clone());
                }
            }
            ControlFlow::Continue(())
        });

        // A host that has left and joined again is two nodes with one hostname.
        let mut counts = HashMap::<String, usize>::new();
        for name in names.values() {
            *counts.entry(name.clone()).or_default() += 1;
        }
        for (id, name) in &mut names {
            if counts[name.as_str()] > 1 {
                *name = format!("{name} ({id:.ID_PREFIX_CHARS$})");
            }
        }

        // A pair goes by the name of its Engine.
        for (swarmd_id, engine_id) in pairs {
            if let Some(name) = names.get(&engine_id).cloned() {
                names.insert(swarmd_id, name);
            }
        }
        Hostnames(names)
    }

    pub fn get(&self, node_id: &str) -> Option<&str> {
        self.0.get(node_id).map(String::as_str)
    }

    /// Returns the hostname of the first node whose ID is a word of `text`.
    pub fn find_in(&self, text: &str) -> Option<&str> {
        text.split(is_separator).find_map(|word| self.get(word))
    }

    /// Replaces each node ID in `text` with the node's hostname.
    pub fn replace_ids(&self, text: &str) -> String {
        let mut replaced = String::new();
        for part in text.split_inclusive(is_separator) {
            let word = part.trim_end_matches(is_separator);
            replaced += self.get(word).unwrap_or(word);
            replaced += &part[word.len()..];
        }
        replaced
    }
}

fn is_separator(character: char) -> bool {
    !character.is_ascii_alphanumeric()
}
