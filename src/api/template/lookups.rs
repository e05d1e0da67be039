//! *Lookups*: the templates that only a manager can fill in, such as `{{secret "db"}}`.
//!
//! They are allowed in the value of an environment variable. The leader expands such a value for
//! every task that it sends, so the value may have no control flow, and no calls except for `trim`
//! after a secret. It is a sequence of [`Part`]s.

use std::fmt;

use super::lex::{self, LEFT_DELIMITER, Piece, TemplateError, Token};
use super::parse::{self, Node, Operand, Term};

/// A part of a variable's value. It is displayed as a template that gives the same part again.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Part {
    Text(String),
    /// An ordinary action that prints a field or label of the service, such as `{{.Service.Name}}`.
    ServiceField(String),
    /// An ordinary action that prints any other field, such as `{{.Task.Slot}}`.
    Field(String),
    /// The data of the secret that is mounted under this target name.
    Secret(String),
    /// The same without surrounding white space: `{{secret "db" | trim}}`.
    TrimmedSecret(String),
    /// The label with this key of the task's node.
    NodeLabel(String),
    NodeAddr,
}

impl fmt::Display for Part {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Part::Text(text) => write!(f, "{{{{{}}}}}", quote(text)),
            Part::ServiceField(action) | Part::Field(action) => f.write_str(action),
            Part::Secret(target) => write!(f, "{{{{secret {}}}}}", quote(target)),
            Part::TrimmedSecret(target) => write!(f, "{{{{secret {} | trim}}}}", quote(target)),
            Part::NodeLabel(key) => write!(f, "{{{{index .Node.Labels {}}}}}", quote(key)),
            Part::NodeAddr => f.write_str("{{.Node.Addr}}"),
        }
    }
}

/// Returns a string literal. Templates have all the escapes that `serde_json` writes.
fn quote(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

/// Returns a template that expands to exactly `text`.
pub(crate) fn escape(text: &str) -> String {
    text.replace(LEFT_DELIMITER, r#"{{"{{"}}"#)
}

/// Returns true if any action of a template has a lookup, even where none is allowed.
pub(crate) fn occur_in(text: &str) -> bool {
    // Every variable of every task comes here, and hardly any needs the lexer.
    let keywords = ["secret", ".Node.Labels", ".Node.Addr"];
    if !text.contains(LEFT_DELIMITER) || !keywords.iter().any(|word| text.contains(word)) {
        return false;
    }
    let pieces = lex::split(text).unwrap_or_default();
    pieces.iter().any(|piece| match piece {
        Piece::Text(_) => false,
        Piece::Action(tokens) => (0..tokens.len()).any(|at| starts_with_lookup(&tokens[at..])),
    })
}

fn starts_with_lookup(tokens: &[Token]) -> bool {
    match tokens {
        [Token::Word(function), ..] => function == "secret",
        [Token::Field(object), Token::Field(field), ..] => {
            object == "Node" && (field == "Labels" || field == "Addr")
        }
        _ => false,
    }
}

/// Splits a value into its parts. Fails if an action does more than print a single value.
pub(crate) fn split(text: &str) -> Result<Vec<Part>, TemplateError> {
    let template = parse::parse(text, &["secret", "trim"])?;
    let parts: Option<Vec<Part>> = template.nodes.iter().map(part_of).collect();
    match parts {
        Some(parts) if template.definitions.is_empty() => Ok(parts),
        _ => Err(TemplateError(
            "a value with a secret or with the node's labels or address can only have plain \
             substitutions, such as {{secret \"db\"}}, {{secret \"db\" | trim}}, \
             {{.Node.Labels.rack}} and {{.Task.Slot}}"
                .into(),
        )),
    }
}

fn part_of(node: &Node) -> Option<Part> {
    let commands = match node {
        Node::Text(text) => return Some(Part::Text(text.clone())),
        Node::Action(pipeline) if pipeline.variables.is_empty() => &pipeline.commands,
        _ => return None,
    };

    match commands.as_slice() {
        [command] => part_of_command(command),
        [command, filter] => match (part_of_command(command)?, filter.as_slice()) {
            (Part::Secret(target), [function]) if is_function(function, "trim") => {
                Some(Part::TrimmedSecret(target))
            }
            _ => None,
        },
        _ => None,
    }
}

fn part_of_command(command: &[Operand]) -> Option<Part> {
    match command {
        [value] => match constant(value) {
            Some(text) => Some(Part::Text(text)),
            None => field(&path(value)?),
        },
        [function, target] if is_function(function, "secret") => constant(target).map(Part::Secret),
        [function, map, key] if is_function(function, "index") => {
            let key = constant(key)?;
            match path(map)?.as_slice() {
                ["Node", "Labels"] => Some(Part::NodeLabel(key)),
                ["Service", "Labels"] => {
                    let action = format!("{{{{index .Service.Labels {}}}}}", quote(&key));
                    Some(Part::ServiceField(action))
                }
                _ => None,
            }
        }
        _ => None,
    }
}

fn field(path: &[&str]) -> Option<Part> {
    let action = format!("{{{{.{}}}}}", path.join("."));
    match path {
        ["Node", "Labels", key] => Some(Part::NodeLabel((*key).to_owned())),
        ["Node", "Addr"] => Some(Part::NodeAddr),
        // These are structs and maps.
        [] | [_] | [_, "Labels" | "Platform"] => None,
        ["Service", ..] => Some(Part::ServiceField(action)),
        _ => Some(Part::Field(action)),
    }
}

/// Returns `["Task", "Slot"]` for the operand `.Task.Slot`.
fn path(operand: &Operand) -> Option<Vec<&str>> {
    (operand.term == Term::Dot).then(|| operand.fields.iter().map(String::as_str).collect())
}

fn constant(operand: &Operand) -> Option<String> {
    match &operand.term {
        Term::Str(text) => Some(text.clone()),
        _ => None,
    }
}

fn is_function(operand: &Operand, name: &str) -> bool {
    operand.fields.is_empty() && matches!(&operand.term, Term::Function(called) if called == name)
}
