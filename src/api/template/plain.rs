//! *Plain* templates, whose actions only print a field, a lookup or a constant.
//!
//! Such a template has no control flow, so the size of its output follows from its text. The scan
//! takes linear time and allocates nothing, because a config can have a megabyte.

/// The short fields of a task's context, and then those of a log tag's.
const FIELDS: &[&str] = &[
    ".Service.ID",
    ".Service.Name",
    ".Node.ID",
    ".Node.Hostname",
    ".Node.Platform.Architecture",
    ".Node.Platform.OS",
    ".Task.ID",
    ".Task.Name",
    ".Task.Slot",
    ".ID",
    ".FullID",
    ".Name",
    ".ImageID",
    ".ImageFullID",
    ".ImageName",
    ".DaemonName",
    ".Hostname",
];

/// The value that an action prints.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Reference<'a> {
    /// A quoted string, or nothing for a comment.
    Constant,
    /// An ID or a name.
    Field,
    /// A label or the address of the task's node.
    NodeLookup,
    ServiceLabel(&'a str),
    ContainerLabel(&'a str),
    Env(&'a str),
    /// The data of the secret with this target.
    Secret(&'a str),
    /// The data of the config with this target.
    Config(&'a str),
}

/// Yields the reference of each action, or `None` for one that is not plain.
pub(crate) fn references(mut text: &str) -> impl Iterator<Item = Option<Reference<'_>>> {
    std::iter::from_fn(move || {
        let (_, opened) = std::mem::take(&mut text).split_once("{{")?;
        let Some((action, rest)) = opened.split_once("}}") else {
            return Some(None);
        };
        text = rest;
        Some(parse(action))
    })
}

pub(crate) fn is_plain(text: &str) -> bool {
    references(text).all(|reference| reference.is_some())
}

/// Parses an action. One with `}}` in a string or comment arrives cut short, and is not plain.
fn parse(action: &str) -> Option<Reference<'_>> {
    let action = action.strip_prefix("- ").unwrap_or(action);
    let action = action.strip_suffix(" -").unwrap_or(action).trim_ascii();
    if let Some(comment) = action.strip_prefix("/*") {
        return comment.ends_with("*/").then_some(Reference::Constant);
    }

    // Trimming makes a secret no larger, so it counts as a reference to that secret.
    if let Some((command, filter)) = action.rsplit_once('|')
        && filter.trim_ascii() == "trim"
    {
        let reference = parse_command(command.trim_ascii())?;
        return matches!(reference, Reference::Secret(_)).then_some(reference);
    }
    parse_command(action)
}

/// Parses an action that has no pipe.
fn parse_command(action: &str) -> Option<Reference<'_>> {
    let is_word = |key: &str| key.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
    if let Some(key) = action.strip_prefix(".Service.Labels.") {
        return is_word(key).then_some(Reference::ServiceLabel(key));
    }
    if action == ".Node.Addr" || action.strip_prefix(".Node.Labels.").is_some_and(is_word) {
        return Some(Reference::NodeLookup);
    }
    let Some(quote) = action.find(['"', '`']) else {
        return FIELDS.contains(&action).then_some(Reference::Field);
    };

    let (function, argument) = action.split_at(quote);
    let argument = unquote(argument)?;
    let mut words = function.split_ascii_whitespace();
    match (words.next(), words.next(), words.next()) {
        (None, ..) => Some(Reference::Constant),
        (Some("env"), None, _) => Some(Reference::Env(argument)),
        (Some("secret"), None, _) => Some(Reference::Secret(argument)),
        (Some("config"), None, _) => Some(Reference::Config(argument)),
        (Some("index"), Some(".Service.Labels"), None) => Some(Reference::ServiceLabel(argument)),
        (Some("index"), Some(".Node.Labels"), None) => Some(Reference::NodeLookup),
        (Some("index"), Some(".ContainerLabels"), None) => {
            Some(Reference::ContainerLabel(argument))
        }
        _ => None,
    }
}

/// Returns the content of a single string literal in printable ASCII, without escapes.
fn unquote(literal: &str) -> Option<&str> {
    let quote = literal.chars().next()?;
    let content = literal.strip_prefix(quote)?.strip_suffix(quote)?;
    let is_verbatim = |c: char| matches!(c, ' '..='~') && c != quote && c != '\\';
    content.chars().all(is_verbatim).then_some(content)
}
