//! Parsers for flag values of the form `KEY=VALUE`.

use std::collections::BTreeMap;

/// Parses `KEY[=VALUE]`. A missing value is empty.
pub fn parse(text: &str) -> anyhow::Result<(String, String)> {
    let (key, value) = text.split_once('=').unwrap_or((text, ""));
    anyhow::ensure!(!key.is_empty(), "{text:?} has no key: expected KEY=VALUE");
    Ok((key.to_owned(), value.to_owned()))
}

pub fn parse_all(texts: &[String]) -> anyhow::Result<BTreeMap<String, String>> {
    texts.iter().map(|text| parse(text)).collect()
}
