//! The rule that gives a replica the same volume of a group every time.
//!
//! A mount of `group:disks` accepts any volume of that group; these volumes are its *members*. A
//! database, however, needs the member that has its data. The first replica that mounts a member
//! for writing therefore becomes the member's *owner*, for as long as the volume exists. If `db.1`
//! has written to `disk-a`, then every later task of `db.1` waits for `disk-a`, even if `disk-b` is
//! free. `db.2` cannot get `disk-a` even while `db.1` is down, unless the volume's access mode
//! allows both to use it at once.
//!
//! The volume's record has the owner as a name, such as `db.1`. A service that is removed and
//! deployed again thus finds its data. A job never becomes an owner. A mount that names `disk-a`
//! directly ignores the owner, because the operator has asked for that very volume.

use std::sync::Arc;

use super::claims::{self, Claim};
use super::stored;
use crate::api::admin::ClusterVolumeState;
use crate::api::types::{Service, Task, Volume, VolumeAttachment};
use crate::storage::{Query, Source, StoreError, Stored, Tx};

/// A volume of a group that is reserved for one replica, because it has that replica's data.
pub(crate) struct Member {
    pub volume: Arc<Volume>,
    /// The path in the container at which the replica last mounted the volume.
    pub target: String,
}

/// Returns the volume that a replica already owns for the mount `claim`, if any. `claims` are all
/// cluster mounts of the task, and `owned` are all volumes that its replica owns.
///
/// A replica can mount one group twice, so the path tells the volumes apart. Suppose that `db.1`
/// has `disk-a` at `/data` and `disk-b` at `/wal`, and an update renames `/wal` to `/log`. Then
/// `/data` keeps `disk-a`, and `/log` gets `disk-b`, whose old path no mount uses any more.
pub(crate) fn select(
    claim: &Claim,
    claims: &[Claim],
    mut owned: Vec<Member>,
) -> Option<Arc<Volume>> {
    let group = claim.group()?;
    owned.retain(|member| member.volume.spec().group == group);
    owned.sort_by(|a, b| a.volume.id.cmp(&b.volume.id));

    let at = |target: &str| owned.iter().find(|member| member.target == target);
    if let Some(member) = at(&claim.target) {
        return Some(Arc::clone(&member.volume));
    }

    // The first mount with a new path gets the first volume whose path is gone, and so on.
    let position = claims
        .iter()
        .filter(|other| other.source == claim.source && at(&other.target).is_none())
        .position(|other| other.target == claim.target)?;
    let mut unused = owned
        .iter()
        .filter(|member| !is_mounted_at(&member.target, claim, claims));
    unused
        .nth(position)
        .map(|member| Arc::clone(&member.volume))
}

/// Returns true if one of `claims` mounts the source of `claim` at `target`.
fn is_mounted_at(target: &str, claim: &Claim, claims: &[Claim]) -> bool {
    claims
        .iter()
        .any(|other| other.source == claim.source && other.target == target)
}

/// Looks up in the store which volume of a group the replica already owns for the mount `claim`.
pub(crate) fn own_member(
    source: &impl Source,
    claim: &Claim,
    claims: &[Claim],
) -> Result<Option<Arc<Volume>>, StoreError> {
    let Some(replica) = &claim.replica else {
        return Ok(None);
    };

    let mut owned = Vec::new();
    for Stored { id, record, .. } in source.find_records(Query::owned_by(replica))? {
        if let Some(volume) = source.get::<Volume>(&id)? {
            let target = record.owner_target;
            owned.push(Member { volume, target });
        }
    }
    Ok(select(claim, claims, owned))
}

/// Returns true if a volume is reserved for `owner`, so that the mount `claim` cannot have it.
/// `owner` is empty if the volume has none. Call this only if [`select`] found no volume for the
/// mount.
///
/// For example, `db.1` owns `disk-a`, which allows one writer. The volume is taken for `db.2`,
/// which would write too, but not for a service that mounts the group read-only.
pub(crate) fn is_taken(volume: &Volume, owner: &str, claim: &Claim) -> bool {
    !owner.is_empty() && claim.group().is_some() && claims::is_exclusive(volume, claim.is_writer)
}

/// Returns true if a task may have the volumes in `chosen`, which has one entry for each cluster
/// mount. A mount for which the replica owns a volume must get that volume. Any other mount must
/// get a volume that is not [taken](is_taken).
pub(crate) fn allow(
    source: &impl Source,
    task_id: &str,
    chosen: &[VolumeAttachment],
) -> Result<bool, StoreError> {
    let claims = stored_claims(source, task_id, chosen)?;
    for (claim, attachment) in claims.iter().zip(chosen) {
        if let Some(replica) = &claim.replica {
            // With an unreadable record, the replica would seem to own nothing, and would start on
            // an empty volume.
            source.require_decodable(Query::owned_by(replica))?;
        }

        let is_allowed = if let Some(own) = own_member(source, claim, &claims)? {
            own.id == attachment.id
        } else {
            let owner = stored::get(source, &attachment.id)?.owner;
            let volume = source.get::<Volume>(&attachment.id)?;
            volume.is_some_and(|volume| !is_taken(&volume, &owner, claim))
        };
        if !is_allowed {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Makes a task's replica the owner of the group members in `chosen` that the task will write to,
/// unless they have an owner. Call this in the transaction that assigns the task to a node.
pub(crate) fn assign(
    tx: &mut Tx,
    task_id: &str,
    chosen: &[VolumeAttachment],
) -> Result<(), StoreError> {
    let claims = stored_claims(&*tx, task_id, chosen)?;
    for (claim, attachment) in claims.iter().zip(chosen) {
        let mut record = stored::get(&*tx, &attachment.id)?;
        if follow_target(&mut record, claim, &claims) || take_ownership(&mut record, claim) {
            tx.put_record(&record, &attachment.id)?;
        }
    }
    Ok(())
}

/// Updates the path in the record if the owner now mounts the volume elsewhere, as after a change
/// from `/wal` to `/log`. Returns true if the record has changed.
fn follow_target(record: &mut ClusterVolumeState, claim: &Claim, claims: &[Claim]) -> bool {
    let has_moved = claim.replica.as_ref() == Some(&record.owner)
        && !is_mounted_at(&record.owner_target, claim, claims);
    if has_moved {
        record.owner_target.clone_from(&claim.target);
    }
    has_moved
}

/// Returns the cluster mounts of a stored task. Most tasks have none, so the task is read only if a
/// volume was chosen for it.
fn stored_claims(
    source: &impl Source,
    task_id: &str,
    chosen: &[VolumeAttachment],
) -> Result<Vec<Claim>, StoreError> {
    if chosen.is_empty() {
        return Ok(Vec::new());
    }
    let task = source.get::<Task>(task_id)?;
    Ok(task.map(|task| claims::of_task(&task)).unwrap_or_default())
}

/// Makes the replica of `claim` the volume's owner, if the mount is writable and the volume has no
/// owner yet. Returns true if the record has changed.
pub(crate) fn take_ownership(record: &mut ClusterVolumeState, claim: &Claim) -> bool {
    match &claim.replica {
        Some(replica) if claim.is_writer && record.owner.is_empty() => {
            record.owner.clone_from(replica);
            record.owner_target.clone_from(&claim.target);
            true
        }
        _ => false,
    }
}

/// Returns the name of an owner's service. An owner is `SERVICE.SLOT`, or `SERVICE.NODE_ID`.
pub(crate) fn service_of(owner: &str) -> Option<&str> {
    owner.rsplit_once('.').map(|(service, _)| service)
}

/// Returns the mounts of a service that need this very volume. A mount of `disk-a` always needs
/// `disk-a`. A mount of its group needs it only if `owner` is one of the service's replicas.
pub(crate) fn tied_claims(service: &Service, volume: &Volume, owner: &str) -> Vec<Claim> {
    let name = &service.spec().annotations().name;
    let is_owner = service_of(owner) == Some(name.as_str());
    let spec = volume.spec();
    let mut claims = claims::claims(service.spec().task());
    claims.retain(|claim| match claim.group() {
        Some(group) => is_owner && group == spec.group,
        None => claim.source.eq_ignore_ascii_case(&spec.annotations().name),
    });
    claims
}

/// Returns the slots whose replicas own a volume, such as 1 and 3 for the owners `db.1` and `db.3`.
/// Returns none if the service no longer mounts a group.
pub(crate) fn slots(source: &impl Source, service: &Service) -> Result<Vec<u64>, StoreError> {
    let claims = claims::claims(service.spec().task());
    if claims.iter().all(|claim| claim.group().is_none()) {
        return Ok(Vec::new());
    }

    let prefix = format!("{}.", service.spec().annotations().name);
    let owned = source.find_records(Query::owner_prefix(&prefix))?;
    let slot = |owner: &str| owner.strip_prefix(&prefix)?.parse::<u64>().ok();
    let slots = owned.iter().filter_map(|stored| slot(&stored.record.owner));
    Ok(slots.collect())
}
