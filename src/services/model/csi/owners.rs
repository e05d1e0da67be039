//! The tie between a replica and its member of a group.
//!
//! The first replica that writes to a member through `group:NAME` is its *owner*, for as long as the
//! volume exists. Its later tasks get no other member, which would not have their data, and no other
//! replica gets a member that it cannot share. The owner is in the volume's record and is named by
//! its service's name, so it outlasts its tasks and its service. Jobs own nothing, and a mount that
//! names a volume disregards its owner.

use std::sync::Arc;

use super::claims::{self, Claim};
use super::stored;
use crate::api::admin::ClusterVolumeState;
use crate::api::types::{Service, Task, Volume, VolumeAttachment};
use crate::storage::{Query, Source, StoreError, Stored, Tx};

/// A member that a replica owns.
pub(crate) struct Member {
    pub volume: Arc<Volume>,
    /// The target at which the replica has last mounted it.
    pub target: String,
}

/// Returns the member that belongs to one of a task's `claims`. `owned` has all members of its
/// replica. A mount whose target has changed gets the member whose target is no longer in use.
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
    // The claims that have no member at their target get the unused members, in order.
    let position = claims
        .iter()
        .filter(|other| other.source == claim.source && at(&other.target).is_none())
        .position(|other| other.target == claim.target)?;
    let mut unused = owned
        .iter()
        .filter(|member| !is_mounted_at(&member.target, claim, claims));
    unused.nth(position).map(|it| Arc::clone(&it.volume))
}

/// Returns true if one of `claims` mounts the source of `claim` at `target`.
fn is_mounted_at(target: &str, claim: &Claim, claims: &[Claim]) -> bool {
    let mut others = claims.iter();
    others.any(|it| it.source == claim.source && it.target == target)
}

/// Returns the stored member that belongs to one of a task's `claims`.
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

/// Returns true if `owner` keeps a volume from a claim that has no member of its own.
pub(crate) fn is_taken(volume: &Volume, owner: &str, claim: &Claim) -> bool {
    !owner.is_empty() && claim.group().is_some() && claims::is_exclusive(volume, claim.is_writer)
}

/// Returns true if the stored owners let a task have the volumes that were chosen for it.
pub(crate) fn allow(
    source: &impl Source,
    task_id: &str,
    chosen: &[VolumeAttachment],
) -> Result<bool, StoreError> {
    let claims = stored_claims(source, task_id, chosen)?;
    for (claim, attachment) in claims.iter().zip(chosen) {
        if let Some(replica) = &claim.replica {
            // The replica would otherwise seem to own nothing, and get an empty member.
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

/// Records the replica of a task that is being assigned as the owner of its members.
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

/// Records the target of a claim by which the owner has moved its mount. Returns whether it did.
fn follow_target(record: &mut ClusterVolumeState, claim: &Claim, claims: &[Claim]) -> bool {
    let has_moved = claim.replica.as_ref() == Some(&record.owner)
        && !is_mounted_at(&record.owner_target, claim, claims);
    if has_moved {
        record.owner_target.clone_from(&claim.target);
    }
    has_moved
}

/// Returns the claims of a task. Does not read one without volumes.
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

/// Makes the replica of a claim that writes the owner, unless there is one. Returns whether it did.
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

/// Returns the mounts of a service that are tied to a volume: those that name it, and those of its
/// group if `owner` is one of the service's replicas.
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

/// Returns the slots in which a service that mounts a group owns a member.
pub(crate) fn slots(source: &impl Source, service: &Service) -> Result<Vec<u64>, StoreError> {
    let claims = claims::claims(service.spec().task());
    if claims.iter().all(|claim| claim.group().is_none()) {
        return Ok(Vec::new());
    }
    let prefix = format!("{}.", service.spec().annotations().name);
    let owned = source.find_records(Query::owner_prefix(&prefix))?;
    let slot = |owner: &str| owner.strip_prefix(&prefix)?.parse::<u64>().ok();
    let slots = owned.iter().filter_map(|it| slot(&it.record.owner));
    Ok(slots.collect())
}
