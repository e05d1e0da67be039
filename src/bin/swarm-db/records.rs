//! One-line summaries of records and pairs.

use swarm_manager::api::admin::*;
use swarm_manager::api::pair;
use swarm_manager::api::time::rfc3339_secs as time;
use swarm_manager::api::types::Node;
use swarm_manager::services::model::history::Row;
use swarm_manager::services::model::history::query::{actor_text, object_of};
use swarm_manager::storage::inspect::{ObjectLine, line};
use swarm_manager::storage::{AnyObject, Record, RecordTable, StoreObject as _, Stored, Table};

/// Maximum number of nodes in the summary of a volume.
const LISTED_MAX: usize = 2;

/// The table in which all records are encoded.
pub const RAW_TABLE: Table = Table::Resource;

/// Summarizes an object or a record. The summary has no secrets, and no error that may quote a
/// secret.
pub fn summarize(object: &AnyObject) -> ObjectLine {
    let mut line = line(object);
    if let Some(table) = RecordTable::of(object) {
        line.name.clone_from(&line.id);
        line.detail = describe(table, object, &mut line).unwrap_or("cannot be decoded".into());
    }
    line
}

/// Summarizes the pair to which the node of an Engine belongs.
pub fn pair_line(object: &AnyObject) -> Option<ObjectLine> {
    let mut line = line(object);
    line.detail = format!("swarmd {}", pair::swarmd_id(Node::from_any(object)?)?);
    Some(line)
}

fn read<R: Record>(object: &AnyObject) -> Option<R> {
    Some(Stored::of(object)?.record)
}

/// Returns the detail of a record's `line`, and names the line if the record's ID is a hash.
fn describe(table: RecordTable, row: &AnyObject, line: &mut ObjectLine) -> Option<String> {
    use RecordTable as T;
    Some(match table {
        T::AwaitedVolume => {
            let volume: AwaitedVolume = read(row)?;
            line.name.clone_from(&volume.name);
            format!("{:?} on {}", volume.state(), volume.node_id).to_lowercase()
        }
        T::CaHistory => format!("{} rotated tokens", read::<CaHistory>(row)?.tokens.len()),
        T::ClusterVersions => {
            let ClusterVersions { first, last } = read::<ClusterVersions>(row)?;
            format!("{first} to {last}")
        }
        T::ClusterVolume => attachments_text(&read(row)?),
        T::CredentialVersion => read::<CredentialVersion>(row)?.registry,
        T::DatabaseClaim => {
            let claim: DatabaseClaim = read(row)?;
            claim.files.trim_start().clone_into(&mut line.name);
            format!("held by {}", claim.task_ids.join(", "))
        }
        T::VolumeDevice => {
            let device: VolumeDevice = read(row)?;
            line.name = device.name;
            device.digest
        }
        T::EngineHost => format!("daemon {}", read::<EngineHost>(row)?.daemon_id),
        T::Drain => "since ".to_owned() + &time(read::<NodeDrain>(row)?.started_unix_seconds),
        T::DrainStatus => read::<DrainStatus>(row)?
            .state()
            .as_str_name()
            .to_lowercase(),
        T::History => describe_history(Row::new(row.id(), read(row)?)?, line)?,
        T::JoinToken => read::<StoredJoinToken>(row)?.token?.role,
        T::LocalVolume => {
            let volume: LocalVolume = read(row)?;
            line.name = format!("{}/{}", volume.name, volume.slot);
            copies_text(&volume)
        }
        T::Move => {
            let stored: ServiceMove = read(row)?;
            line.name = stored.name();
            let state = if stored.is_cancelled {
                ", cancelled"
            } else {
                ""
            };
            format!("{} to {}{state}", stored.source_name, stored.target_name)
        }
        T::NetworkKeys => format!("{} exposed", read::<NetworkKeyRotation>(row)?.exposed_keys),
        T::OpenFindings => format!("{} open", read::<OpenFindings>(row)?.findings.len()),
        T::RemovedNode => read::<StoredRemovedNode>(row)?.info?.name,
        T::ReplacedKeys => read::<ReplacedKeys>(row)?.node_id,
        T::Restore => format!("{:?}", read::<StoredRestore>(row)?.phase()).to_lowercase(),
        T::RestoredNode => format!(
            "{} placeholders",
            read::<RestoredNode>(row)?.placeholders.len()
        ),
        T::RootKey => read::<RootKeyReencryption>(row).map(|_| String::new())?,
        T::Schedule => read::<ScheduleState>(row)?.schedule,
        T::SharedDirectories => {
            let shared: SharedDirectories = read(row)?;
            line.name = shared.service;
            shared.paths.join(", ")
        }
        T::Updates => format!("{} ended", read::<StoredUpdates>(row)?.updates.len()),
        T::VolumePin => {
            let pin: VolumePin = read(row)?;
            line.name = pin.service;
            match pin.node_id.as_str() {
                "" => "not pinned".to_owned(),
                node_id => format!("pinned to {node_id}"),
            }
        }
        T::VolumesWithOptions => read::<VolumesWithOptions>(row)?.names.join(", "),
    })
}

fn describe_history(row: Row, summary: &mut ObjectLine) -> Option<String> {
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
    summary.name = format!("{subject}@{}", record.index);
    summary.version = record.index;
    summary.updated = time(record.time.unwrap_or_default().seconds);
    Some(detail)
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
    use swarm_manager::api::types::Resource;

    use super::*;
    use crate::redact::{object_json, raw_json};

    fn resource(id: &str, kind: &str, message: &str, value: Vec<u8>) -> AnyObject {
        let type_url = format!("type.googleapis.com/swarmmanager.v1.{message}");
        AnyObject::Resource(Arc::new(Resource {
            id: id.into(),
            kind: format!("swarmmanager.{kind}"),
            payload: Some(prost_types::Any { type_url, value }),
            ..Default::default()
        }))
    }

    fn text(line: ObjectLine) -> String {
        format!("{}: {}", line.name, line.detail)
    }

    #[test]
    fn hashes_of_tokens_are_hidden_in_both_forms() {
        let token = StoredJoinToken {
            secret_sha256: b"needle".to_vec(),
            ..Default::default()
        };
        let object = resource("t", "join-token", "StoredJoinToken", token.encode_to_vec());
        let hash = |show| object_json(&object, show).unwrap()["payload"]["secretSha256"].take();
        assert_eq!([hash(false), hash(true)], ["<hidden>", "bmVlZGxl"]);
        assert_eq!(
            raw_json(&object, false).unwrap()["payload"]["value"],
            "<hidden>"
        );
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
        assert_eq!(text(summarize(&object)), "data/1: db on n2, db left on n1");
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
        assert_eq!(pair_line(&swarmd), None);
        assert_eq!(text(pair_line(&engine).unwrap()), "host: swarmd s");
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
            assert!(!text(summarize(&object)).contains("needle"));
            let value = |show| object_json(&object, show).unwrap()["payload"]["value"].take();
            assert_eq!(value(false), "<hidden>");
            assert_eq!(value(true), "bmVlZGxl");
        }
    }
}
