//! Filters of the List RPCs.
//!
//! The values of one filter are ORed. For nodes, tasks, services, networks, clusters and volumes,
//! different filters are ANDed; the first non-empty one chooses the store index to scan, and thus
//! the result order. For secrets, configs and `Resource` objects, the name, name prefix and ID
//! prefix filters are ORed, and names are case-insensitive.
//!
//! A *selector* is a [`By`]: the store query that finds the candidates for a filter.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use crate::api::naming::lower;
use crate::services::rpc::control::error::{ControlError, ControlResult};
use crate::storage::By;

/// Maximum number of values per filter. Each costs an index lookup, and each prefix also costs a
/// comparison per object.
pub(crate) const FILTER_VALUES_MAX: usize = 10_000;

/// The values of one filter. An empty filter matches everything.
pub(crate) struct Values<'a> {
    values: &'a [String],
    set: HashSet<&'a str>,
}

impl<'a> Values<'a> {
    pub(crate) fn new(values: &'a [String]) -> ControlResult<Values<'a>> {
        let count = values.len();
        if count > FILTER_VALUES_MAX {
            return Err(ControlError::invalid(format!(
                "a filter has {count} values; at most {FILTER_VALUES_MAX} are allowed"
            )));
        }
        Ok(Values {
            values,
            set: values.iter().map(String::as_str).collect(),
        })
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.values.is_empty()
    }

    /// Returns whether the filter is empty or contains `value`.
    pub(crate) fn matches(&self, value: &str) -> bool {
        self.is_empty() || self.set.contains(value)
    }

    /// Returns whether the filter is empty or contains a prefix of `value`.
    pub(crate) fn matches_prefix(&self, value: &str) -> bool {
        self.is_empty() || self.values.iter().any(|prefix| value.starts_with(prefix))
    }

    /// Returns a selector for objects that match any of the values, or `None` without values.
    pub(crate) fn selector(&self, by: impl Fn(String) -> By) -> Option<By> {
        let mut seen = HashSet::new();
        let distinct = self.values.iter().filter(|value| seen.insert(*value));
        any_of(distinct.cloned().map(by))
    }

    /// Returns a selector for name prefixes that finds no object twice, however they overlap.
    fn name_prefix_selector(&self) -> Option<By> {
        let prefixes = || self.values.iter().map(|prefix| lower(prefix));

        // In sorted order, a prefix comes just before the longer prefixes that it covers.
        let mut shortest: BTreeSet<String> = BTreeSet::new();
        for prefix in prefixes().collect::<BTreeSet<_>>() {
            if shortest
                .last()
                .is_none_or(|last| !prefix.starts_with(last.as_str()))
            {
                shortest.insert(prefix);
            }
        }

        any_of(
            prefixes()
                .filter(|prefix| shortest.remove(prefix))
                .map(By::NamePrefix),
        )
    }
}

/// Combines selectors with OR. Returns `None` if there are none.
pub(crate) fn any_of(alternatives: impl Iterator<Item = By>) -> Option<By> {
    let mut alternatives: Vec<By> = alternatives.collect();
    match alternatives.len() {
        0 => None,
        1 => alternatives.pop(),
        _ => Some(By::Or(alternatives)),
    }
}

/// Returns the first selector that is set, or one for all objects.
pub(crate) fn first_or_all(selectors: impl IntoIterator<Item = Option<By>>) -> By {
    selectors.into_iter().flatten().next().unwrap_or(By::All)
}

/// Returns whether the filter is empty or contains `value`. The filter may hold unknown numbers.
pub(crate) fn enum_matches(filter: &[i32], value: i32) -> bool {
    filter.is_empty() || filter.contains(&value)
}

/// Returns whether `actual` has every label of the filter. An empty filter value matches any value.
pub(crate) fn labels_match(
    filter: &BTreeMap<String, String>,
    actual: &BTreeMap<String, String>,
) -> bool {
    filter.iter().all(|(key, value)| {
        let actual_value = actual.get(key);
        actual_value.is_some_and(|actual_value| value.is_empty() || actual_value == value)
    })
}

/// The name, name prefix and ID prefix filters.
pub(crate) struct NameFilters<'a> {
    names: Values<'a>,
    name_prefixes: Values<'a>,
    id_prefixes: Values<'a>,
}

impl<'a> NameFilters<'a> {
    pub(crate) fn new(
        names: &'a [String],
        name_prefixes: &'a [String],
        id_prefixes: &'a [String],
    ) -> ControlResult<NameFilters<'a>> {
        Ok(NameFilters {
            names: Values::new(names)?,
            name_prefixes: Values::new(name_prefixes)?,
            id_prefixes: Values::new(id_prefixes)?,
        })
    }

    pub(crate) fn has_name_filter(&self) -> bool {
        !(self.names.is_empty() && self.name_prefixes.is_empty())
    }

    /// Returns whether all three filters match. Unlike a selector, this is case-sensitive.
    pub(crate) fn all_match(&self, id: &str, name: &str) -> bool {
        self.names.matches(name)
            && self.name_prefixes.matches_prefix(name)
            && self.id_prefixes.matches_prefix(id)
    }

    /// Returns the three selectors in the order in which [`first_or_all`] should prefer them.
    pub(crate) fn selectors(&self) -> [Option<By>; 3] {
        [
            self.names.selector(By::Name),
            self.name_prefixes.name_prefix_selector(),
            self.id_prefixes.selector(By::IdPrefix),
        ]
    }

    /// Returns a selector for the union of the filters, or for all objects if none is set.
    pub(crate) fn union(&self) -> By {
        any_of(self.selectors().into_iter().flatten()).unwrap_or(By::All)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_values_cost_one_lookup() {
        let values = ["web", "app_", "APP", "app", "web"].map(str::to_owned);
        let values = Values::new(&values).unwrap();
        let any = |by: fn(String) -> By, values: &[&str]| {
            any_of(values.iter().map(|value| by(value.to_string())))
        };
        assert_eq!(
            values.name_prefix_selector(),
            any(By::NamePrefix, &["web", "app"])
        );
        assert_eq!(
            values.selector(By::NodeId),
            any(By::NodeId, &["web", "app_", "APP", "app"])
        );
    }
}
