//! The stored [`LocalVolume`] records, and the edits that are made to them.

use ring::digest::{SHA256, digest};

use crate::api::admin::{LocalVolume, VolumeCopy};
use crate::api::ids::{ID_LEN, to_base36};
use crate::api::types::Resource;
use crate::services::leader::reconcile::update_in_batches;
use crate::services::records::{self, Record};
use crate::storage::{By, ReadTx, Store, StoreError, Tx};

/// Maximum number of copies in a record. Those of the services that came last are left out.
const COPIES_MAX: usize = 32;

impl Record for LocalVolume {
    const KIND: &'static str = "swarmmanager.local-volume";
    const TYPE_URL: &'static str = "type.googleapis.com/swarmmanager.v1.LocalVolume";
    const DESCRIPTION: &'static str = "nodes that hold the data of local volumes";
}

/// A volume's name and a replica's slot, which identify a record.
pub(crate) type VolumeSlot = (String, u64);

/// A change to the copies of a record. A record without copies is deleted.
#[derive(Debug, Clone)]
pub(crate) enum Edit {
    /// Make this the current copy of its service.
    Use(VolumeCopy),
    /// Give the copies of the node with the first ID to the node with the second.
    ReplaceNode(String, String),
    RemoveNode(String),
    Release,
}

impl Edit {
    /// Returns the edited copies, in the order that [`LocalVolume`] defines.
    pub(super) fn apply(&self, mut copies: Vec<VolumeCopy>) -> Vec<VolumeCopy> {
        match self {
            Edit::Use(new) => {
                let current = copies.iter().position(|copy| copy.service == new.service);
                copies.insert(current.unwrap_or(copies.len()), new.clone());
            }
            Edit::ReplaceNode(old, new) => {
                let on_old = copies.iter_mut().filter(|copy| copy.node_id == *old);
                on_old.for_each(|copy| copy.node_id.clone_from(new));
            }
            Edit::RemoveNode(id) => copies.retain(|copy| copy.node_id != *id),
            Edit::Release => copies.clear(),
        }
        let mut distinct: Vec<VolumeCopy> = Vec::new();
        for mut copy in copies {
            let mut newer = distinct
                .iter()
                .filter(|other| other.service == copy.service);
            copy.left_behind = newer.clone().next().is_some();
            if !newer.any(|other| other.node_id == copy.node_id) && distinct.len() < COPIES_MAX {
                distinct.push(copy);
            }
        }
        distinct
    }
}

/// An edit of one record.
#[derive(Debug)]
pub(crate) struct Write(pub VolumeSlot, pub Edit);

/// The volume's name, which identifies a failed write in the log.
impl AsRef<str> for Write {
    fn as_ref(&self) -> &str {
        &self.0.0
    }
}

/// Commits edits in batches. Each applies to the record as it is stored at that time.
pub(crate) async fn write(store: &Store, writes: Vec<Write>) -> Result<(), StoreError> {
    let results = update_in_batches(store, writes, "record a volume", write_one).await;
    results.map(drop)
}

/// Applies one edit.
pub(crate) fn write_one(tx: &mut Tx, Write((name, slot), edit): &Write) -> Result<(), StoreError> {
    // Hashed, because the store ignores the case of names, and Engines do not.
    let hash = digest(&SHA256, format!("{name}/{slot}").as_bytes());
    let id = to_base36(hash.as_ref(), ID_LEN);
    let stored = tx.get::<Resource>(&id)?;
    let stored = stored.and_then(|resource| records::read::<LocalVolume>(&resource));
    let old_copies = stored.unwrap_or_default().copies;
    match edit.apply(old_copies.clone()) {
        copies if copies == old_copies => Ok(()),
        copies if copies.is_empty() => records::delete::<LocalVolume>(tx, &id),
        copies => {
            let (name, slot) = (name.clone(), *slot);
            records::put(tx, &id, &LocalVolume { name, slot, copies })
        }
    }
}

/// Returns the records for which `matches` is true, sorted by name and slot.
pub(crate) fn list(
    view: &ReadTx,
    matches: impl Fn(&LocalVolume) -> bool,
) -> Result<Vec<LocalVolume>, StoreError> {
    let mut volumes = Vec::new();
    view.each::<Resource>(By::Kind(LocalVolume::KIND.to_owned()), |resource| {
        volumes.extend(records::read::<LocalVolume>(resource).filter(&matches));
    })?;
    volumes.sort_by(|a, b| (&a.name, a.slot).cmp(&(&b.name, b.slot)));
    Ok(volumes)
}
