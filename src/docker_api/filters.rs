//! The `filters` query parameter.

use std::collections::BTreeMap;

use regex::bytes::{Regex, RegexBuilder};
use serde_json::Value;

use super::error::{Error, Result};
use super::request::Call;
use crate::runtime::blocking;

/// Maximum number of regular expressions in one filter.
const REGEXES_MAX: usize = 128;
/// Maximum size of one compiled regular expression, and of its cache.
const REGEX_BYTES_MAX: usize = 32 << 10;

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

    /// Yields each key with its values.
    pub(crate) fn entries(&self) -> impl Iterator<Item = (&String, &Vec<String>)> {
        self.0.iter()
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

    /// Returns the value of the `dangling` filter, if it is set.
    pub(crate) fn dangling(&self) -> Result<Option<bool>> {
        match self.get("dangling").join(",").as_str() {
            "" => Ok(None),
            "true" | "1" => Ok(Some(true)),
            "false" | "0" => Ok(Some(false)),
            other => Err(Error::invalid(format!(
                "invalid filter: 'dangling'='{other}'"
            ))),
        }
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

/// The values of a filter that are unanchored regular expressions.
#[derive(Default)]
pub(crate) struct Patterns {
    /// The values without operators, and the invalid ones.
    literals: Vec<String>,
    regexes: Vec<Regex>,
}

impl Patterns {
    /// Compiles the values of `key`. Fails with status 400 if they are too many or too complex.
    pub(crate) async fn compile(filters: &Filters, key: &'static str) -> Result<Patterns> {
        let values = filters.get(key).to_vec();
        if values.is_empty() {
            return Ok(Patterns::default());
        }
        blocking(move || Patterns::new(values))
            .await
            .ok_or_else(|| {
                Error::invalid(format!(
                    "invalid filter '{key}': the limit is {REGEXES_MAX} regular expressions, which \
                 compile to {REGEX_BYTES_MAX} bytes each"
                ))
            })
    }

    fn new(values: Vec<String>) -> Option<Patterns> {
        let is_literal = |value: &String| {
            value
                .chars()
                .all(|c| c.is_alphanumeric() || "_-".contains(c))
        };
        let (mut literals, expressions): (Vec<_>, Vec<_>) =
            values.into_iter().partition(is_literal);
        if expressions.len() > REGEXES_MAX {
            return None;
        }

        let mut regexes = Vec::new();
        for expression in expressions {
            // As in Go, `\w` is ASCII. Its Unicode class is a thousand times as large.
            let compiled = RegexBuilder::new(&expression)
                .unicode(false)
                .size_limit(REGEX_BYTES_MAX)
                .dfa_size_limit(REGEX_BYTES_MAX)
                .build();
            match compiled {
                Ok(regex) => regexes.push(regex),
                Err(regex::Error::CompiledTooBig(_)) => return None,
                Err(_) => literals.push(expression),
            }
        }
        Some(Patterns { literals, regexes })
    }

    /// Returns whether there are no patterns, or one of them matches.
    pub(crate) fn matches(&self, text: &str) -> bool {
        (self.literals.is_empty() && self.regexes.is_empty())
            || self
                .literals
                .iter()
                .any(|literal| text.contains(literal.as_str()))
            || self
                .regexes
                .iter()
                .any(|regex| regex.is_match(text.as_bytes()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_are_bounded_in_number_and_size() {
        let compile = |pattern: &str, count| Patterns::new(vec![pattern.to_owned(); count]);
        let long_words = compile(r"\w{200}", 100).unwrap();
        assert!(long_words.matches(&"a".repeat(200)) && !long_words.matches("a"));
        assert!(compile("^app_.*t$", 1).unwrap().matches("app_net"));
        assert!(compile("p_n", 1000).unwrap().matches("app_net"));
        assert!(!compile("(", 1).unwrap().matches("app_net"));
        assert!(compile(r"(\w{200}){200}", 1).is_none());
        assert!(compile("a.", REGEXES_MAX + 1).is_none());
    }
}
