//! Table and JSON output, and notes on standard error.
//!
//! Much of the output quotes what other people wrote, such as a constraint or a task's error. Such
//! text must neither control the operator's terminal nor pass for a line of ours, so every function
//! here but [`print_verbatim`] blanks or escapes control characters. Colours therefore need
//! a [`Text`](super::text::Text).
//!
//! Messages and tables are [fitted](super::layout) to a terminal. Data, such as JSON or a key, is not.

use super::layout::{self, Stream};
use crate::api;
use crate::storage::AnyObject;
use clap::CommandFactory;
use clap_complete::Shell;
use prost::Name;
use prost_reflect::{DynamicMessage, SerializeOptions};
use std::borrow::Cow;
use std::fmt::Display;
use std::io::{self, Write};

/// The output format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum)]
pub enum Format {
    /// Aligned columns.
    #[default]
    Table,
    /// One JSON document.
    Json,
}

/// A list item that can be printed as a table row or as JSON.
pub trait Row: serde::Serialize {
    /// Column titles, upper case.
    const COLUMNS: &'static [&'static str];
    /// Returns one cell per column.
    fn cells(&self) -> Vec<String>;
}

/// Builds the cells of a table row from values that implement `Display`.
#[macro_export]
macro_rules! cells {
    ($($value:expr),+ $(,)?) => {
        vec![$(ToString::to_string(&$value)),+]
    };
}

/// Prints one line on standard error. Takes the arguments of `format!`.
#[macro_export]
macro_rules! note {
    ($($argument:tt)+) => {
        $crate::cli::output::print_note(&format!($($argument)+))
    };
}

/// Implements [`note!`](crate::note).
pub fn print_note(line: &str) {
    eprint_text(&(sanitize(line) + "\n"));
}

/// Like [`print_text`], on standard error.
pub fn eprint_text(text: &str) {
    eprint!("{}", Stream::Stderr.fit(&sanitize_lines(text)));
}

/// Prints rows in the given format. Ignores a broken pipe.
pub fn print_rows<R: Row>(format: Format, rows: &[R]) -> anyhow::Result<()> {
    match format {
        Format::Table => print_text(&table(R::COLUMNS, rows.iter().map(Row::cells))),
        Format::Json => print_json(&rows),
    }
}

/// Renders a borderless table for standard output, with a trailing newline.
pub fn table(columns: &[&str], rows: impl Iterator<Item = Vec<String>>) -> String {
    layout::table(columns, &sanitize_rows(rows), Stream::Stdout.width())
}

/// Like [`table`], for columns that the user has chosen, and that thus all stay in their rows.
pub fn custom_table(columns: &[&str], rows: impl Iterator<Item = Vec<String>>) -> String {
    layout::table(columns, &sanitize_rows(rows), /* width */ None)
}

fn sanitize_rows(rows: impl Iterator<Item = Vec<String>>) -> Vec<Vec<String>> {
    rows.map(|row| row.iter().map(|cell| sanitize(cell)).collect())
        .collect()
}

/// Replaces control characters, which could inject terminal escapes or break a table row.
pub fn sanitize(text: &str) -> String {
    text.replace(api::naming::is_unprintable, " ")
}

/// Like [`sanitize`], for a text whose line breaks and tabs are its own. A text without other control
/// characters is not copied, because it may be a key.
pub fn sanitize_lines(text: &str) -> Cow<'_, str> {
    let is_escape = |c: char| api::naming::is_unprintable(c) && !matches!(c, '\n' | '\t');
    if !text.contains(is_escape) {
        return Cow::Borrowed(text);
    }
    Cow::Owned(text.replace("\r\n", "\n").replace(is_escape, " "))
}

/// Escapes the control characters that JSON allows in a string, such as the one-character form of
/// `ESC [`. The document keeps its value.
pub fn escape_json(json: &str) -> String {
    let mut escaped = String::with_capacity(json.len());
    for character in json.chars() {
        if character > '~' && api::naming::is_unprintable(character) {
            escaped += &format!("\\u{:04x}", u32::from(character));
        } else {
            escaped.push(character);
        }
    }
    escaped
}

/// Formats an error chain on one line, omitting causes that an outer message already includes.
pub fn error_chain(error: &anyhow::Error) -> String {
    let mut line = String::new();
    for cause in error.chain() {
        let cause = sanitize(&cause.to_string());
        if line.contains(&cause) {
            continue;
        }
        if !line.is_empty() {
            line.push_str(": ");
        }
        line.push_str(&cause);
    }
    line
}

/// Prints a serialisable value as indented JSON.
pub fn print_json<T: serde::Serialize>(value: &T) -> anyhow::Result<()> {
    print_data(&(escape_json(&serde_json::to_string_pretty(value)?) + "\n"))
}

/// Prints a protobuf message as indented JSON; see [`message_json`].
pub fn print_message(message: &impl Name) -> anyhow::Result<()> {
    print_json(&message_json(message)?)
}

/// Prints `text` for [`Format::Table`], or else `message` as [`print_message`] does.
pub fn print_text_or_message(
    format: Format,
    text: &str,
    message: &impl Name,
) -> anyhow::Result<()> {
    match format {
        Format::Table => print_text(text),
        Format::Json => print_message(message),
    }
}

/// Like [`print_text`], with a trailing newline.
pub fn print_line(line: impl Display) -> anyhow::Result<()> {
    print_text(&format!("{line}\n"))
}

/// Writes lines to standard output, without terminal escapes. Ignores a broken pipe.
pub fn print_text(text: &str) -> anyhow::Result<()> {
    print_verbatim(&Stream::Stdout.fit(&sanitize_lines(text)))
}

/// Like [`print_text`], for lines that must stay whole, such as a document, a path or a key.
pub fn print_data(text: &str) -> anyhow::Result<()> {
    print_verbatim(&sanitize_lines(text))
}

/// Like [`print_data`], for a value that the user has asked for as it is stored.
pub fn print_verbatim(text: &str) -> anyhow::Result<()> {
    let mut out = io::stdout().lock();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        result => Ok(result?),
    }
}

/// Prints the shell completion script for `program`.
pub fn print_completion<C: CommandFactory>(shell: Shell, program: &str) -> anyhow::Result<()> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut C::command(), program, &mut script);
    print_data(&String::from_utf8_lossy(&script))
}

/// Converts a protobuf message to canonical JSON: camel-case fields, enum names, base64 bytes and
/// RFC 3339 times. As an exception, 64-bit integers are numbers rather than strings.
pub fn message_json<M: Name>(message: &M) -> anyhow::Result<serde_json::Value> {
    dynamic_json(&to_dynamic(message)?)
}

/// Like [`message_json`], but includes the fields that are 0, false or empty. It is for reports in
/// which such a value matters, as when no replica serves.
pub fn message_json_with_defaults<M: Name>(message: &M) -> anyhow::Result<serde_json::Value> {
    let options = SerializeOptions::new()
        .stringify_64_bit_integers(false)
        .skip_default_fields(false);
    Ok(to_dynamic(message)?.serialize_with_options(serde_json::value::Serializer, &options)?)
}

fn to_dynamic<M: Name>(message: &M) -> anyhow::Result<DynamicMessage> {
    let descriptor = api::unknown::DESCRIPTORS
        .get_message_by_name(&M::full_name())
        .ok_or_else(|| anyhow::anyhow!("unknown protobuf message {}", M::NAME))?;
    let dynamic = DynamicMessage::decode(descriptor, message.encode_to_vec().as_slice())?;
    Ok(dynamic)
}

/// Converts a message of any type as [`message_json`] does.
pub fn dynamic_json(dynamic: &DynamicMessage) -> anyhow::Result<serde_json::Value> {
    let options = SerializeOptions::new().stringify_64_bit_integers(false);
    Ok(dynamic.serialize_with_options(serde_json::value::Serializer, &options)?)
}

/// Converts a stored object as [`message_json`] does.
pub fn object_json(object: &AnyObject) -> anyhow::Result<serde_json::Value> {
    match object {
        AnyObject::Node(object) => message_json(&**object),
        AnyObject::Service(object) => message_json(&**object),
        AnyObject::Task(object) => message_json(&**object),
        AnyObject::Network(object) => message_json(&**object),
        AnyObject::Cluster(object) => message_json(&**object),
        AnyObject::Secret(object) => message_json(&**object),
        AnyObject::Config(object) => message_json(&**object),
        AnyObject::Resource(object) => message_json(&**object),
        AnyObject::Extension(object) => message_json(&**object),
        AnyObject::Volume(object) => message_json(&**object),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::types::{Annotations, Service, ServiceSpec};

    #[test]
    fn table_aligns_columns_and_replaces_control_characters() {
        let text = table(
            &["ID", "NAME"],
            [
                vec!["a".to_string(), "long name\u{1b}[31m".to_string()],
                vec!["abcdef".to_string(), "x\ny".to_string()],
            ]
            .into_iter(),
        );
        assert_eq!(text, "ID      NAME\na       long name [31m\nabcdef  x y\n");
    }

    #[test]
    fn text_keeps_only_its_line_breaks_and_tabs() {
        let text = "a\tb\r\nc\rd\u{1b}[2J\u{9b}2J\u{202e}\n";
        assert_eq!(sanitize_lines(text), "a\tb\nc d [2J 2J \n");
    }

    #[test]
    fn escaped_json_has_the_same_value() {
        let value = serde_json::json!(["\u{1b}\u{7f}\u{9b}\u{202e}é"]);
        let json = escape_json(&value.to_string());
        assert_eq!(json, r#"["\u001b\u007f\u009b\u202eé"]"#);
        assert_eq!(json.parse::<serde_json::Value>().unwrap(), value);
    }

    #[test]
    fn causes_are_deduplicated() {
        #[derive(Debug, thiserror::Error)]
        #[error("cannot start: {0}")]
        struct Repeating(#[from] io::Error);
        let error = anyhow::Error::from(Repeating(io::Error::other("disk\ngone")));
        assert_eq!(error_chain(&error), "cannot start: disk gone");
        let error = anyhow::Error::from(io::Error::other("disk gone")).context("cannot start");
        assert_eq!(error_chain(&error.context("")), "cannot start: disk gone");
    }

    #[test]
    fn messages_become_canonical_json() {
        let service = Service {
            id: "s1".into(),
            spec: Some(ServiceSpec {
                annotations: Some(Annotations {
                    name: "web".into(),
                    ..Default::default()
                }),
                ..Default::default()
            }),
            ..Default::default()
        };
        let json = message_json(&service).unwrap();
        assert_eq!(json["spec"]["annotations"]["name"], "web");
    }
}
