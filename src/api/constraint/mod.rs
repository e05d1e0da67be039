//! Placement constraints: `key==value` and `key!=value` expressions over node attributes.
//!
//! The Control API rejects expressions that do not parse; the scheduler and the constraint enforcer
//! match them against nodes. Values are compared case-insensitively and without wildcards;
//! `node.ip` also accepts a CIDR block. A missing attribute is the empty string, so `==` fails and
//! `!=` holds. An unknown key never matches with either operator.
//!
//! Matching does not allocate.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;

use super::types::{Node, NodeRole, TaskSpec};
use super::validate::nearest;

/// A constraint parse error. The messages match SwarmKit's.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConstraintError {
    #[error("constraint expected one operator from ==, !=")]
    Operator,
    /// The key does not match `[A-Za-z_][A-Za-z0-9_.-]+`.
    #[error("key '{0}' is invalid")]
    Key(String),
    /// The value is empty or contains a disallowed character.
    #[error("value '{0}' is invalid")]
    Value(String),
}

/// One parsed constraint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Constraint {
    key: Key,
    /// True for `!=`.
    negated: bool,
    value: String,
}

/// The node attribute that a constraint tests.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Key {
    Id,
    Hostname,
    /// The subnet to test the node's address against. `None`, for an invalid value, matches no node
    /// with either operator.
    Address(Option<IpNet>),
    Role,
    Os,
    Architecture,
    NodeLabel(String),
    EngineLabel(String),
    /// Never satisfied.
    Unknown,
}

const NODE_LABEL_PREFIX: &str = "node.labels.";
const ENGINE_LABEL_PREFIX: &str = "engine.labels.";

/// Parses a list of expressions, stopping at the first error.
pub(crate) fn parse_all<S: AsRef<str>>(
    expressions: &[S],
) -> Result<Vec<Constraint>, ConstraintError> {
    expressions
        .iter()
        .map(|expression| Constraint::parse(expression.as_ref()))
        .collect()
}

/// Returns the constraints of a spec, or none if any fails to parse. The Control API has normally
/// rejected such specs already.
pub(crate) fn from_spec(spec: Option<&TaskSpec>) -> Vec<Constraint> {
    let constraints = spec.and_then(|spec| parse_all(&spec.placement().constraints).ok());
    constraints.unwrap_or_default()
}

pub(crate) fn matches_all(constraints: &[Constraint], node: &Node) -> bool {
    constraints
        .iter()
        .all(|constraint| constraint.matches(node))
}

/// Returns a warning that names the nearest valid key if the key of `expression` is unknown.
pub(crate) fn unknown_key_warning(expression: &str) -> Option<String> {
    if Constraint::parse(expression).ok()?.key != Key::Unknown {
        return None;
    }

    // Truncated because the edit distance takes quadratic time.
    let key = format!("{:.100}", expression.split(['=', '!']).next()?.trim());
    // The part that would be the label name, such as `zone` in `node.label.zone`.
    let label = key.splitn(3, '.').last()?;

    let attributes = [
        "id",
        "hostname",
        "ip",
        "role",
        "platform.os",
        "platform.arch",
    ];
    let attributes = attributes.map(|name| format!("node.{name}"));
    let labels = [NODE_LABEL_PREFIX, ENGINE_LABEL_PREFIX].map(|prefix| format!("{prefix}{label}"));
    let nearest = nearest(&key, attributes.iter().chain(&labels).map(String::as_str));
    Some(format!(
        "unknown constraint key {key} matches no node; did you mean {nearest}?"
    ))
}

impl Constraint {
    /// Parses an expression, splitting at the first `==` or, failing that, the first `!=`.
    /// Whitespace around the key and value is ignored.
    pub fn parse(expression: &str) -> Result<Constraint, ConstraintError> {
        let negated = !expression.contains("==");
        let operands = expression.split_once(if negated { "!=" } else { "==" });
        let (key, value) = operands.ok_or(ConstraintError::Operator)?;
        let key = key.trim();
        let value = value.trim();

        if !is_well_formed_key(key) {
            return Err(ConstraintError::Key(key.to_owned()));
        }
        if value.is_empty() || !value.bytes().all(is_value_byte) {
            return Err(ConstraintError::Value(value.to_owned()));
        }

        Ok(Constraint {
            key: Key::parse(key, value),
            negated,
            value: value.to_owned(),
        })
    }

    /// Returns true if the constraint asks for one node by its ID or hostname.
    pub(crate) fn names_node(&self) -> bool {
        !self.negated && matches!(self.key, Key::Id | Key::Hostname)
    }

    pub fn matches(&self, node: &Node) -> bool {
        let description = node.description();
        let label_equals = |labels: &BTreeMap<String, String>, key: &str| {
            self.equals(labels.get(key).map_or("", String::as_str))
        };

        let equal = match &self.key {
            Key::Unknown | Key::Address(None) => return false,
            Key::Id => self.equals(&node.id),
            Key::Hostname => self.equals(&description.hostname),
            Key::Role => NodeRole::try_from(super::pair::effective_role(node))
                .is_ok_and(|role| self.equals(role.as_str_name())),
            Key::Os => self.equals(&description.platform().os),
            Key::Architecture => self.equals(&description.platform().architecture),
            Key::NodeLabel(key) => label_equals(&node.spec().annotations().labels, key),
            Key::EngineLabel(key) => label_equals(&description.engine().labels, key),
            Key::Address(Some(network)) => {
                let address = node.status().addr.parse::<IpAddr>();
                address.is_ok_and(|address| network.contains(&address.to_canonical()))
            }
        };
        equal != self.negated
    }

    fn equals(&self, actual: &str) -> bool {
        equals_ignoring_case(&self.value, actual)
    }
}

impl Key {
    fn parse(key: &str, value: &str) -> Key {
        if let Some(label) = label_after_prefix(key, NODE_LABEL_PREFIX) {
            return Key::NodeLabel(label.to_owned());
        }
        if let Some(label) = label_after_prefix(key, ENGINE_LABEL_PREFIX) {
            return Key::EngineLabel(label.to_owned());
        }
        match key.to_ascii_lowercase().as_str() {
            "node.id" => Key::Id,
            "node.hostname" => Key::Hostname,
            "node.ip" => Key::Address(parse_subnet(value)),
            "node.role" => Key::Role,
            "node.platform.os" => Key::Os,
            "node.platform.arch" => Key::Architecture,
            _ => Key::Unknown,
        }
    }
}

/// Parses a CIDR block, or a single address as the subnet that contains only it.
fn parse_subnet(value: &str) -> Option<IpNet> {
    match value.parse::<IpAddr>() {
        Ok(address) => Some(address.to_canonical().into()),
        Err(_) => value.parse().ok().map(canonical_network),
    }
}

/// Converts an IPv4-mapped network (`::ffff:10.0.0.0/104`) to IPv4.
fn canonical_network(network: IpNet) -> IpNet {
    let IpNet::V6(v6) = network else {
        return network;
    };
    let (Some(address), Some(prefix_len)) = (
        v6.addr().to_ipv4_mapped(),
        v6.prefix_len().checked_sub(128 - 32),
    ) else {
        return network;
    };
    IpNet::new(address.into(), prefix_len).unwrap_or(network)
}

/// Strips a prefix case-insensitively. Returns `None` if it is absent or nothing follows it.
pub(crate) fn label_after_prefix<'a>(key: &'a str, prefix: &str) -> Option<&'a str> {
    let (head, tail) = key.split_at_checked(prefix.len())?;
    (head.eq_ignore_ascii_case(prefix) && !tail.is_empty()).then_some(tail)
}

fn is_well_formed_key(key: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    key.len() >= 2
        && key.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_')
        && key.chars().all(is_allowed)
}

fn is_value_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric()
        || byte.is_ascii_whitespace()
        || b":-_.*()?+[]\\^$|/".contains(&byte)
}

/// Compares two strings using Unicode simple case folding.
fn equals_ignoring_case(left: &str, right: &str) -> bool {
    left.chars().map(fold).eq(right.chars().map(fold))
}

/// Case-folds a character. Going through upper case handles letters with two lower-case forms, such
/// as the long s.
fn fold(c: char) -> char {
    if c.is_ascii() {
        return c.to_ascii_lowercase();
    }
    let upper = single_char_or(c, c.to_uppercase());
    single_char_or(upper, upper.to_lowercase())
}

/// Returns the result of a case mapping if it is one character, or else `original`.
fn single_char_or(original: char, mut mapped: impl Iterator<Item = char>) -> char {
    match (mapped.next(), mapped.next()) {
        (Some(only), None) => only,
        _ => original,
    }
}

#[cfg(test)]
mod tests;
