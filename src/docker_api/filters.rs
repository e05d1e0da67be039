//! The `filters` query parameter.

use std::collections::BTreeMap;

use serde_json::Value;

use super::error::{Error, Result};
use super::request::Call;

/// Filter values by key. The values of a key are alternatives, except that all labels must match.
#[derive(Default)]
pub(crate) struct Filters(BTreeMap<String, Vec<String>>);

impl Filters {
    /// Parses the filters of a request and rejects keys that are not in `allowed`.
    pub(crate) fn of(call: &Call, allowed: &[&str]) -> Result<Filters> {
        let filters = Filters::parse(call.param("filters"))?;
        let mut keys = filters.0.keys();
        match keys.find(|key| !allowed.contains(&key.as_str())) {
            Some(key) => Err(Error::invalid(format!("invalid filter '{key}'"))),
            None => Ok(filters),
        }
    }

    /// Parses either encoding: `{"name":{"web":true}}` or `{"name":["web"]}`.
    pub(crate) fn parse(text: &str) -> Result<Filters> {
        let mut filters = Filters::default();
        if matches!(text, "" | "null") {
            return Ok(filters);
        }
        let invalid = || Error::invalid("invalid filter");
        let Ok(Value::Object(members)) = serde_json::from_str(text) else {
            return Err(invalid());
        };
        for (key, values) in members {
            let values = match values {
                Value::Null => Vec::new(),
                Value::Object(set) => set.into_iter().map(|(value, _)| value).collect(),
                list => serde_json::from_value(list).map_err(|_| invalid())?,
            };
            filters.0.insert(key, values);
        }
        Ok(filters)
    }

    pub(crate) fn get(&self, key: &str) -> &[String] {
        self.0.get(key).map_or(&[], Vec::as_slice)
    }

    /// Returns whether the key is unset or has a value that satisfies `predicate`.
    pub(crate) fn unset_or_any(&self, key: &str, predicate: impl Fn(&str) -> bool) -> bool {
        let values = self.get(key);
        values.is_empty() || values.iter().any(|value| predicate(value))
    }

    /// Returns whether the key is unset or lists `actual`.
    pub(crate) fn allows(&self, key: &str, actual: &str) -> bool {
        self.unset_or_any(key, |value| value == actual)
    }

    /// Returns whether objects of the given runtime are listed. By default only containers are.
    pub(crate) fn allows_runtime(&self, runtime: &str) -> bool {
        if self.get("runtime").is_empty() {
            runtime == "container"
        } else {
            self.allows("runtime", runtime)
        }
    }

    /// Returns whether `labels` satisfies every `name` or `name=value` filter under `key`.
    pub(crate) fn labels_match(&self, key: &str, labels: &BTreeMap<String, String>) -> bool {
        self.get(key)
            .iter()
            .all(|requested| match requested.split_once('=') {
                Some((name, value)) => labels.get(name).is_some_and(|actual| actual == value),
                None => labels.contains_key(requested),
            })
    }

    /// Returns the `label` filters for the Control API, where an empty value matches any value.
    pub(crate) fn labels(&self) -> BTreeMap<String, String> {
        let pairs = self
            .get("label")
            .iter()
            .map(|s| s.split_once('=').unwrap_or((s, "")));
        pairs
            .map(|(name, value)| (name.into(), value.into()))
            .collect()
    }

    /// Converts the values of a key to enum numbers.
    pub(crate) fn enum_numbers(
        &self,
        key: &str,
        parse: fn(&str) -> Option<i32>,
    ) -> Result<Vec<i32>> {
        let invalid = |value| Error::internal(format!("Invalid {key} filter: '{value}'"));
        self.get(key)
            .iter()
            .map(|value| parse(value).ok_or_else(|| invalid(value)))
            .collect()
    }
}
