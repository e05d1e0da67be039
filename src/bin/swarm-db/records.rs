//! The managers' own records, which are stored inside resources and nodes.

use serde::Serialize;

use swarm_manager::api::admin::{ClusterVolumeState, LocalVolume, VolumePin};
use swarm_manager::api::pair;
use swarm_manager::api::time::rfc3339_secs;
use swarm_manager::api::types::Resource;
use swarm_manager::services::model::history::Row;
use swarm_manager::services::model::history::query::{actor_text, object_of};
use swarm_manager::services::model::records::read;
use swarm_manager::storage::inspect::{ObjectLine, line};
use swarm_manager::storage::{AnyObject, Table};

/// Maximum number of nodes in the summary of a volume.
const LISTED_MAX: usize = 2;

/// A kind of record that is listed like a table.
#[derive(Clone, Copy, PartialEq, Serialize, strum_macros::IntoStaticStr)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum RecordKind {
    ClusterVolume,
    History,
    LocalVolume,
    Pair,
}

impl RecordKind {
    pub const ALL: [RecordKind; 4] = [
        RecordKind::ClusterVolume,
        RecordKind::History,
        RecordKind::LocalVolume,
        RecordKind::Pair,
    ];

    pub fn name(self) -> &'static str {
        self.into()
    }

    /// Returns the table of the objects that hold such records.
    pub fn table(self) -> Table {
        match self {
            RecordKind::ClusterVolume | RecordKind::History | RecordKind::LocalVolume => {
                Table::Resource
            }
            RecordKind::Pair => Table::Node,
        }
    }
}

/// Summarizes the record that an object holds, if any. The summary has no secrets. A pair is
/// represented by its Engine's node.
pub fn summarize(object: &AnyObject) -> Option<(RecordKind, ObjectLine)> {
    match object {
        AnyObject::Resource(resource) if object.is_history() => {
            Some((RecordKind::History, history_line(resource)?))
        }
        AnyObject::Resource(resource) => {
            if let Some(state) = read::<ClusterVolumeState>(resource) {
                let line = ObjectLine {
                    name: resource.id.clone(),
                    detail: attachments_text(&state),
                    ..line(object)
                };
                return Some((RecordKind::ClusterVolume, line));
            }
            if let Some(pin) = read::<VolumePin>(resource) {
                let line = ObjectLine {
                    name: format!("constraints/{}", pin.service),
                    detail: match pin.node_id.as_str() {
                        "" => "not pinned".to_owned(),
                        node_id => format!("pinned to {node_id}"),
                    },
                    ..line(object)
                };
                return Some((RecordKind::LocalVolume, line));
            }
            let volume: LocalVolume = read(resource)?;
            let line = ObjectLine {
                name: format!("{}/{}", volume.name, volume.slot),
                detail: copies_text(&volume),
                ..line(object)
            };
            Some((RecordKind::LocalVolume, line))
        }
        AnyObject::Node(engine) => {
            let line = ObjectLine {
                detail: format!("swarmd {}", pair::swarmd_id(engine)?),
                ..line(object)
            };
            Some((RecordKind::Pair, line))
        }
        _ => None,
    }
}

fn history_line(resource: &Resource) -> Option<ObjectLine> {
    let row = Row::decode(resource)?;
    let (subject, detail) = match &row {
        Row::Change(_, change) => {
            let mut detail = change.verb.clone();
            if change.actor.is_some() {
                detail += &format!(" by {}", actor_text(change));
            }
            if !change.summary.is_empty() {
                detail += &format!(": {}", change.summary);
            }
            (format!("{}/{}", change.kind, change.name), detail)
        }
        Row::Data(data) => {
            let deleted = line(&object_of(data)?);
            let subject = format!("data/{}/{}", data.kind, deleted.name);
            (subject, format!("{} retained", deleted.detail))
        }
        Row::Horizon(horizon) => {
            let subject = match horizon.stack.as_str() {
                "" => "horizon".to_owned(),
                stack => format!("horizon/{stack}"),
            };
            (subject, "earlier changes have expired".to_owned())
        }
    };
    let record = row.record();
    Some(ObjectLine {
        id: resource.id.clone(),
        name: format!("{subject}@{}", record.index),
        detail,
        version: record.index,
        updated: rfc3339_secs(record.time.unwrap_or_default().seconds),
    })
}

fn attachments_text(state: &ClusterVolumeState) -> String {
    if !state.error.is_empty() {
        return "the last call failed".to_owned();
    }
    let nodes = state.csi_node_ids.iter();
    let nodes = nodes.map(|(node_id, csi_id)| format!("on {node_id} as {csi_id}"));
    crate::print::join_first(LISTED_MAX, nodes)
}

fn copies_text(volume: &LocalVolume) -> String {
    let copies = volume.copies.iter().map(|copy| {
        let place = if copy.left_behind { "left on" } else { "on" };
        format!("{} {place} {}", copy.service, copy.node_id)
    });
    crate::print::join_first(LISTED_MAX, copies)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use prost::Message as _;
    use swarm_manager::api::admin::VolumeCopy;
    use swarm_manager::api::types::Node;

    use super::*;
    use crate::redact::object_json;

    fn resource(id: &str, kind: &str, message: &str, value: Vec<u8>) -> AnyObject {
        let type_url = format!("type.googleapis.com/swarmmanager.v1.{message}");
        AnyObject::Resource(Arc::new(Resource {
            id: id.into(),
            kind: format!("swarmmanager.{kind}"),
            payload: Some(prost_types::Any { type_url, value }),
            ..Default::default()
        }))
    }

    fn summary(object: &AnyObject) -> Option<String> {
        let (kind, line) = summarize(object)?;
        Some(format!("{} {}: {}", kind.name(), line.name, line.detail))
    }

    #[test]
    fn volume_record_is_decoded() {
        let copy = |node_id: &str| VolumeCopy {
            service: "db".into(),
            node_id: node_id.into(),
            ..Default::default()
        };
        let mut volume = LocalVolume {
            name: "data".into(),
            slot: 1,
            ..Default::default()
        };
        volume.copies.extend([copy("n2"), copy("n1")]);
        volume.copies[1].left_behind = true;
        let object = resource("v", "local-volume", "LocalVolume", volume.encode_to_vec());
        assert_eq!(
            summary(&object).unwrap(),
            "local-volume data/1: db on n2, db left on n1"
        );
        let json = object_json(&object, false).unwrap();
        assert_eq!(json["payload"]["copies"][0]["nodeId"], "n2");
    }

    #[test]
    fn pair_is_decoded_and_listed_once() {
        let [mut swarmd, mut engine] = ["s", "e"].map(|id| Node {
            id: id.into(),
            ..Default::default()
        });
        engine.description.get_or_insert_default().hostname = "host".into();
        pair::link(&mut swarmd, &mut engine);
        let [swarmd, engine] = [swarmd, engine].map(|node| AnyObject::Node(Arc::new(node)));
        assert_eq!(summary(&swarmd), None);
        assert_eq!(summary(&engine).unwrap(), "pair host: swarmd s");
        let json = object_json(&engine, false).unwrap();
        assert_eq!(
            json["pair"],
            serde_json::json!({"swarmd": "s", "role": "WORKER"})
        );
    }

    #[test]
    fn payload_that_cannot_be_decoded_is_hidden() {
        for object in [
            resource("r", "later", "Later", b"needle".to_vec()),
            resource(
                "history/d/h/s",
                "history",
                "HistoryRecord",
                b"needle".to_vec(),
            ),
        ] {
            assert_eq!(summary(&object), None);
            let value = |show| object_json(&object, show).unwrap()["payload"]["value"].take();
            assert_eq!(value(false), "<hidden>");
            assert_eq!(value(true), "bmVlZGxl");
        }
    }
}
