//! The part of `node.json` that describes the Engine of a pair.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// The saved state of this host's pairing.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(from = "StoredRecord", into = "StoredRecord")]
pub(crate) struct PairRecord {
    /// The Engine of the last pairing that was completed.
    pub paired: Option<Paired>,
    /// The Engine's data root. Pairing names it when it is missing, a restore looks for volumes in
    /// it, and `swarm-db renew-certs` finds the Engine's certificate there. It is saved even if the
    /// pairing then fails, since the cause may be that certificate.
    pub data_root: Option<PathBuf>,
    /// Set from just before the Engine joins until the pair is recorded. The Engine joins with
    /// availability `pause`; after a crash, this tells that apart from a pause by an operator.
    pub is_joining: bool,
}

/// The identity of a paired Engine.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Paired {
    pub node_id: String,
    /// The ID of the Engine's installation, which outlives its swarm state. `None` in the state of
    /// an early version.
    pub daemon_id: Option<String>,
    /// Whether the data root has the mark of `node_id`; see `docker_api::proxy::data_root`.
    /// Versions before 0.8 made no mark.
    pub is_marked: bool,
}

impl PairRecord {
    /// Returns the node ID of the paired Engine.
    pub(crate) fn node_id(&self) -> Option<&str> {
        Some(&self.paired.as_ref()?.node_id)
    }

    /// Returns whether the paired Engine is the node `node_id`.
    pub(crate) fn is_node(&self, node_id: &str) -> bool {
        self.node_id() == Some(node_id)
    }

    /// Returns whether the paired Engine is known to be the installation `daemon_id`.
    pub(crate) fn is_daemon(&self, daemon_id: &str) -> bool {
        let paired = self.paired.as_ref();
        paired.is_some_and(|paired| paired.is_daemon(daemon_id))
    }
}

impl Paired {
    /// Returns whether this Engine is known to be the installation `daemon_id`.
    pub(crate) fn is_daemon(&self, daemon_id: &str) -> bool {
        self.daemon_id.as_deref() == Some(daemon_id)
    }
}

/// The keys of a [`PairRecord`] in `node.json`, which other versions read too.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct StoredRecord {
    engine_id: Option<String>,
    /// Empty if unknown.
    engine_daemon_id: String,
    engine_data_root: Option<PathBuf>,
    is_data_root_marked: bool,
    engine_joining: bool,
}

impl From<StoredRecord> for PairRecord {
    fn from(stored: StoredRecord) -> PairRecord {
        let paired = stored.engine_id.map(|node_id| Paired {
            node_id,
            daemon_id: Some(stored.engine_daemon_id).filter(|id| !id.is_empty()),
            is_marked: stored.is_data_root_marked,
        });
        PairRecord {
            paired,
            data_root: stored.engine_data_root,
            is_joining: stored.engine_joining,
        }
    }
}

impl From<PairRecord> for StoredRecord {
    fn from(record: PairRecord) -> StoredRecord {
        let mut stored = StoredRecord {
            engine_data_root: record.data_root,
            engine_joining: record.is_joining,
            ..StoredRecord::default()
        };
        if let Some(paired) = record.paired {
            stored.engine_id = Some(paired.node_id);
            stored.engine_daemon_id = paired.daemon_id.unwrap_or_default();
            stored.is_data_root_marked = paired.is_marked;
        }
        stored
    }
}
