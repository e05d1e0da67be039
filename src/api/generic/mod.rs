//! Generic resources: user-defined node resources, such as GPUs, that tasks can reserve.
//!
//! A *discrete* resource is a kind and an amount (`ssd=3`). A *named* resource is one *member* of a
//! kind (`gpu=UUID1`), and a node lists one entry per member. A node may advertise either form. A
//! task reserves an amount and is assigned that amount, or that many named members.
//!
//! The scheduler keeps a list of each node's available resources and uses these functions to move
//! entries to and from tasks, in list order.

use super::types::generic_resource::Resource;
use super::types::{DiscreteGenericResource, GenericResource, NamedGenericResource};
use super::validate::Invalid;

/// An error in reserving generic resources.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum GenericError {
    /// A reservation names a member instead of an amount.
    #[error(
        "a generic resource can only be reserved as an amount, not as a named member of a kind"
    )]
    NotDiscrete,
    /// The node has no available resource of the reserved kind.
    #[error("not enough resources available for task reservations: {kind}={value}")]
    NotEnough { kind: String, value: i64 },
}

pub fn discrete(kind: impl Into<String>, value: i64) -> GenericResource {
    let kind = kind.into();
    GenericResource {
        resource: Some(Resource::DiscreteResourceSpec(DiscreteGenericResource {
            kind,
            value,
        })),
    }
}

pub fn named(kind: impl Into<String>, value: impl Into<String>) -> GenericResource {
    let kind = kind.into();
    let value = value.into();
    GenericResource {
        resource: Some(Resource::NamedResourceSpec(NamedGenericResource {
            kind,
            value,
        })),
    }
}

/// Returns the kind of an entry, or an empty string if it is unset.
pub fn kind(entry: &GenericResource) -> &str {
    match &entry.resource {
        Some(Resource::DiscreteResourceSpec(discrete)) => &discrete.kind,
        Some(Resource::NamedResourceSpec(named)) => &named.kind,
        None => "",
    }
}

/// Validates a task's limits or reservations. Amounts must be non-negative, since a
/// negative reservation would add capacity to the node.
pub(crate) fn validate_task(entries: &[GenericResource]) -> Result<(), Invalid> {
    // Named entries are skipped: Docker accepts such a reservation, although no node satisfies it.
    for entry in entries.iter().filter(|entry| as_named(entry).is_none()) {
        let Some(requested) = as_discrete(entry) else {
            return Err(Invalid(format!("resources: {}", GenericError::NotDiscrete)));
        };
        if requested.value < 0 {
            let kind = &requested.kind;
            return Err(Invalid(format!(
                "resources: the amount of '{kind}' is negative"
            )));
        }
    }
    Ok(())
}

/// Returns true if the available resources satisfy the reservation.
pub(crate) fn has_enough(
    available: &[GenericResource],
    reservation: &GenericResource,
) -> Result<bool, GenericError> {
    let requested = as_discrete(reservation).ok_or(GenericError::NotDiscrete)?;
    let supply = amount(available, &requested.kind);
    Ok(supply.is_some_and(|supply| requested.value <= supply))
}

/// Returns the amount or member count of a kind, or `None` if it is absent.
pub fn amount(available: &[GenericResource], kind: &str) -> Option<i64> {
    let first = of_kind(available, kind).next()?;
    if let Some(supply) = as_discrete(first) {
        return Some(supply.value);
    }
    i64::try_from(of_kind(available, kind).filter_map(as_named).count()).ok()
}

/// Returns true if the node still advertises the `assigned` resource. The first entry of a kind
/// determines whether it is discrete or named.
pub(crate) fn has_resource(advertised: &[GenericResource], assigned: &GenericResource) -> bool {
    let Some(first) = of_kind(advertised, kind(assigned)).next() else {
        return false;
    };
    match as_discrete(assigned) {
        Some(assigned) => as_discrete(first).is_some_and(|supply| assigned.value <= supply.value),
        None => as_named(assigned).and(as_named(first)).is_some() && advertised.contains(assigned),
    }
}

/// Moves reserved resources from `available` to `assigned`. On error, neither changes.
///
/// Call [`has_enough`] first, because an oversized reservation is not an error: it gets nothing of
/// a discrete kind and all remaining members of a named one.
pub fn claim(
    available: &mut Vec<GenericResource>,
    assigned: &mut Vec<GenericResource>,
    reservations: &[GenericResource],
) -> Result<(), GenericError> {
    let mut remaining = available.clone();
    let mut claimed = Vec::new();
    for reservation in reservations {
        let requested = as_discrete(reservation).ok_or(GenericError::NotDiscrete)?;
        if of_kind(available, &requested.kind).next().is_none() {
            return Err(GenericError::NotEnough {
                kind: requested.kind.clone(),
                value: requested.value,
            });
        }

        let chosen = choose(&remaining, requested);
        consume(&mut remaining, &chosen);
        claimed.extend(chosen);
    }

    *available = remaining;
    assigned.extend(claimed);
    Ok(())
}

/// Selects the entries for one reservation. A discrete kind yields the requested amount or nothing.
/// A named kind yields the requested number of members, or all of them if it has fewer.
fn choose(
    available: &[GenericResource],
    requested: &DiscreteGenericResource,
) -> Vec<GenericResource> {
    let mut candidates = of_kind(available, &requested.kind).peekable();
    match candidates.peek().and_then(|first| as_discrete(first)) {
        Some(supply) if supply.value >= requested.value && requested.value != 0 => {
            vec![discrete(requested.kind.clone(), requested.value)]
        }
        Some(_) => Vec::new(),
        None => candidates
            .filter(|entry| as_named(entry).is_some())
            .take(usize::try_from(requested.value).unwrap_or(0))
            .cloned()
            .collect(),
    }
}

/// Removes a task's resources from `available`. Ignores those that `available` does not list.
pub(crate) fn consume(available: &mut Vec<GenericResource>, claimed: &[GenericResource]) {
    for entry in claimed {
        match &entry.resource {
            Some(Resource::DiscreteResourceSpec(claimed)) => {
                available.retain_mut(|supply| match &mut supply.resource {
                    Some(Resource::DiscreteResourceSpec(supply)) if supply.kind == claimed.kind => {
                        supply.value = supply.value.saturating_sub(claimed.value);
                        supply.value > 0
                    }
                    _ => true,
                });
            }
            Some(Resource::NamedResourceSpec(_)) => available.retain(|supply| supply != entry),
            None => {}
        }
    }
}

/// Parses `kind=value,kind=value`. An integer value is an amount, and any other a named member.
#[cfg(test)]
pub(crate) fn parse(text: &str) -> Vec<GenericResource> {
    let terms = text.split(',').map(|term| term.split_once('=').unwrap());
    terms
        .map(|(kind, value)| match value.parse() {
            Ok(amount) => discrete(kind, amount),
            Err(_) => named(kind, value),
        })
        .collect()
}

/// Formats assigned resources as `<PREFIX>_<KIND>=v1,v2` environment variables, one per kind, in
/// order of first occurrence.
#[cfg(test)]
pub(crate) fn environment(entries: &[GenericResource], prefix: &str) -> Vec<String> {
    let mut variables: Vec<(&str, Vec<String>)> = Vec::new();
    for entry in entries {
        let value = match &entry.resource {
            Some(Resource::DiscreteResourceSpec(discrete)) => discrete.value.to_string(),
            Some(Resource::NamedResourceSpec(named)) => named.value.clone(),
            None => continue,
        };
        match variables
            .iter_mut()
            .find(|(existing, _)| *existing == kind(entry))
        {
            Some((_, values)) => values.push(value),
            None => variables.push((kind(entry), vec![value])),
        }
    }
    variables
        .into_iter()
        .map(|(kind, values)| {
            let name = format!("{prefix}_{kind}").to_uppercase();
            format!("{name}={}", values.join(","))
        })
        .collect()
}

fn of_kind<'a>(
    entries: &'a [GenericResource],
    name: &'a str,
) -> impl Iterator<Item = &'a GenericResource> {
    entries.iter().filter(move |entry| kind(entry) == name)
}

fn as_discrete(entry: &GenericResource) -> Option<&DiscreteGenericResource> {
    match &entry.resource {
        Some(Resource::DiscreteResourceSpec(discrete)) => Some(discrete),
        _ => None,
    }
}

fn as_named(entry: &GenericResource) -> Option<&NamedGenericResource> {
    match &entry.resource {
        Some(Resource::NamedResourceSpec(named)) => Some(named),
        _ => None,
    }
}

#[cfg(test)]
mod tests;
