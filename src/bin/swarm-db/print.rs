//! Streaming table, JSON and YAML output.

use std::collections::BTreeMap;
use std::io::{self, BufWriter, StdoutLock, Write};

use serde::Serialize;

use swarm_manager::cli::layout::Stream;
use swarm_manager::cli::output::{escape_json, table};

/// Rows per table page. Each page has its own header and column widths.
const PAGE_ROWS: usize = 1000;

/// The output format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum)]
pub enum Format {
    /// Aligned columns.
    #[default]
    Table,
    /// One JSON document.
    Json,
    /// One YAML document.
    Yaml,
}

/// Buffered standard output.
pub type BufferedStdout = BufWriter<StdoutLock<'static>>;

/// Runs `print` on buffered standard output, ignoring a broken pipe.
pub fn to_stdout(
    print: impl FnOnce(&mut BufferedStdout) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let mut out = BufWriter::new(io::stdout().lock());
    let result = print(&mut out).and_then(|()| Ok(out.flush()?));
    match result {
        Err(error) if is_broken_pipe(&error) => {
            // Discard the buffer; dropping the writer would try to flush it again.
            drop(out.into_parts());
            Ok(())
        }
        Err(error) if error.is::<io::Error>() => Err(error.context("cannot print")),
        other => other,
    }
}

fn is_broken_pipe(error: &anyhow::Error) -> bool {
    error.chain().any(|cause| {
        cause
            .downcast_ref::<io::Error>()
            .is_some_and(|error| error.kind() == io::ErrorKind::BrokenPipe)
    })
}

/// Prints a command's result: calls `print_text` for [`Format::Table`], or else serializes `value`.
pub fn result(
    format: Format,
    value: &impl Serialize,
    print_text: impl FnOnce(&mut Vec<u8>) -> io::Result<()>,
) -> anyhow::Result<()> {
    match format {
        Format::Table => to_stdout(|out| Ok(paragraphs(out, print_text)?)),
        _ => document(format, value),
    }
}

/// Writes what `print` writes, fitted to the terminal.
pub fn paragraphs(
    out: &mut impl Write,
    print: impl FnOnce(&mut Vec<u8>) -> io::Result<()>,
) -> io::Result<()> {
    let mut text = Vec::new();
    print(&mut text)?;
    let fitted = Stream::Stdout.fit(&String::from_utf8_lossy(&text));
    out.write_all(fitted.as_bytes())
}

/// Prints one value as a complete document. Any format but YAML produces JSON.
pub fn document(format: Format, value: &impl Serialize) -> anyhow::Result<()> {
    let text = match format {
        Format::Yaml => yaml(value)?,
        Format::Json | Format::Table => escape_json(&serde_json::to_string_pretty(value)?) + "\n",
    };
    to_stdout(|out| Ok(out.write_all(text.as_bytes())?))
}

/// Joins the first `max` items with commas, and says how many more there are.
pub fn join_first(max: usize, items: impl ExactSizeIterator<Item = String>) -> String {
    let omitted = items.len().saturating_sub(max);
    let rest = (omitted > 0).then(|| format!("and {omitted} more"));
    items.take(max).chain(rest).collect::<Vec<_>>().join(", ")
}

fn yaml<T: Serialize>(value: &T) -> io::Result<String> {
    serde_saphyr::to_string(value).map_err(io::Error::other)
}

/// A JSON or YAML document written incrementally, in constant memory.
pub struct Document<W> {
    out: W,
    is_yaml: bool,
    open_levels: Vec<Level>,
}

#[derive(Clone, Copy)]
enum Collection {
    List,
    Map,
}

impl Collection {
    fn brackets(self) -> &'static str {
        match self {
            Collection::List => "[]",
            Collection::Map => "{}",
        }
    }
}

/// An open list or map.
struct Level {
    collection: Collection,
    is_empty: bool,
}

impl<W: Write> Document<W> {
    /// Starts a document whose root is a map. Any format but YAML produces JSON.
    pub fn map(out: W, format: Format) -> io::Result<Document<W>> {
        Document::new(out, format, Collection::Map)
    }

    fn new(out: W, format: Format, collection: Collection) -> io::Result<Document<W>> {
        let mut document = Document {
            out,
            is_yaml: format == Format::Yaml,
            open_levels: Vec::new(),
        };
        document.begin(None, collection)?;
        Ok(document)
    }

    /// Opens a list in the current map. `key` must not need quoting in YAML.
    pub fn begin_list(&mut self, key: &str) -> io::Result<()> {
        self.begin(Some(key), Collection::List)
    }

    /// Opens a map in the current map. `key` must not need quoting in YAML.
    pub fn begin_map(&mut self, key: &str) -> io::Result<()> {
        self.begin(Some(key), Collection::Map)
    }

    fn begin(&mut self, key: Option<&str>, collection: Collection) -> io::Result<()> {
        if let Some(key) = key {
            self.write_separator()?;
            let quoted = serde_json::to_string(key)?;
            if self.is_yaml {
                write!(self.out, "{}{key}:", self.indent())?
            } else {
                write!(self.out, "{quoted}:")?
            }
        }

        if !self.is_yaml {
            write!(self.out, "{}", &collection.brackets()[..1])?;
        }
        self.open_levels.push(Level {
            collection,
            is_empty: true,
        });
        Ok(())
    }

    /// Adds a value to the current map. `key` must not need quoting in YAML.
    pub fn field<T: Serialize>(&mut self, key: &str, value: &T) -> io::Result<()> {
        self.write_separator()?;
        if self.is_yaml {
            let text = yaml(&BTreeMap::from([(key, value)]))?;
            let indent = self.indent();
            return self.write_indented(&text, &indent, &indent);
        }

        let quoted = serde_json::to_string(key)?;
        write!(self.out, "{quoted}:")?;
        self.write_json(value)
    }

    /// Adds a value to the current list.
    pub fn item<T: Serialize>(&mut self, value: &T) -> io::Result<()> {
        self.write_separator()?;
        if self.is_yaml {
            let indent = self.indent();
            return self.write_indented(
                &yaml(value)?,
                &format!("{indent}- "),
                &format!("{indent}  "),
            );
        }
        self.write_json(value)
    }

    /// Closes the current list or map. Closing the root ends the document.
    pub fn end(&mut self) -> io::Result<()> {
        let Some(level) = self.open_levels.pop() else {
            return Ok(());
        };

        let is_root = self.open_levels.is_empty();
        let brackets = level.collection.brackets();
        match (self.is_yaml, level.is_empty) {
            (true, true) if is_root => writeln!(self.out, "{brackets}"),
            (true, true) => writeln!(self.out, " {brackets}"),
            (true, false) => Ok(()),
            (false, true) => write!(self.out, "{}", &brackets[1..]),
            (false, false) => write!(self.out, "\n{}", &brackets[1..]),
        }?;

        if is_root && !self.is_yaml {
            writeln!(self.out)?;
        }
        Ok(())
    }

    /// Writes the separator before the next element.
    fn write_separator(&mut self) -> io::Result<()> {
        let is_root = self.open_levels.len() == 1;
        let Some(level) = self.open_levels.last_mut() else {
            return Ok(());
        };

        let is_first = std::mem::replace(&mut level.is_empty, false);
        match (self.is_yaml, is_first) {
            (false, true) => writeln!(self.out),
            (false, false) => writeln!(self.out, ","),
            // End the line that holds the parent key.
            (true, true) if !is_root => writeln!(self.out),
            (true, _) => Ok(()),
        }
    }

    fn write_json<T: Serialize>(&mut self, value: &T) -> io::Result<()> {
        let json = escape_json(&serde_json::to_string(value)?);
        self.out.write_all(json.as_bytes())
    }

    fn indent(&self) -> String {
        "  ".repeat(self.open_levels.len().saturating_sub(1))
    }

    fn write_indented(&mut self, text: &str, first_prefix: &str, prefix: &str) -> io::Result<()> {
        for (number, line) in text.lines().enumerate() {
            match number {
                0 => writeln!(self.out, "{first_prefix}{line}")?,
                _ if line.is_empty() => writeln!(self.out)?,
                _ => writeln!(self.out, "{prefix}{line}")?,
            }
        }
        Ok(())
    }
}

/// A list writer for any format. Tables are aligned one page at a time.
pub struct List<'a, W: Write> {
    columns: &'a [&'a str],
    target: Target<'a, W>,
}

enum Target<'a, W: Write> {
    /// The output, and the rows that have not been printed yet.
    Table(&'a mut W, Vec<Vec<String>>),
    Document(Document<&'a mut W>),
}

impl<'a, W: Write> List<'a, W> {
    pub fn new(out: &'a mut W, format: Format, columns: &'a [&'a str]) -> io::Result<List<'a, W>> {
        let target = match format {
            Format::Table => Target::Table(out, Vec::new()),
            _ => Target::Document(Document::new(out, format, Collection::List)?),
        };
        Ok(List { columns, target })
    }

    /// Adds `value`: as the row that `cells` returns in a table, or serialized in other formats.
    pub fn add<T: Serialize>(
        &mut self,
        value: &T,
        cells: impl FnOnce(&T) -> Vec<String>,
    ) -> io::Result<()> {
        match &mut self.target {
            Target::Table(out, page) => {
                if page.len() == PAGE_ROWS {
                    write!(out, "{}", table(self.columns, page.drain(..)))?;
                }
                page.push(cells(value));
                Ok(())
            }
            Target::Document(document) => document.item(value),
        }
    }

    /// Finishes the list. An empty table still has its header.
    pub fn end(mut self) -> io::Result<()> {
        match &mut self.target {
            Target::Table(out, page) => write!(out, "{}", table(self.columns, page.drain(..))),
            Target::Document(document) => document.end(),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn render(format: Format) -> String {
        let mut out = Vec::new();
        let mut document = Document::new(&mut out, format, Collection::Map).unwrap();
        document
            .field("summary", &json!({"text": "a\nb", "count": 1}))
            .unwrap();
        document.begin_map("tables").unwrap();
        document.begin_list("none").unwrap();
        document.end().unwrap();
        document.begin_list("some").unwrap();
        document.item(&json!({"id": "1", "name": "yes"})).unwrap();
        document.item(&"text").unwrap();
        document.end().unwrap();
        document.end().unwrap();
        document.field("last", &Vec::<u8>::new()).unwrap();
        document.end().unwrap();
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn streamed_documents_are_well_formed() {
        let parsed: Value = serde_json::from_str(&render(Format::Json)).unwrap();
        assert_eq!(
            parsed,
            json!({
                "summary": {"text": "a\nb", "count": 1},
                "tables": {"none": [], "some": [{"id": "1", "name": "yes"}, "text"]},
                "last": [],
            })
        );
        let expected = "\
summary:
  count: 1
  text: |-
    a
    b
tables:
  none: []
  some:
    - id: \"1\"
      name: \"yes\"
    - text
last: []
";
        assert_eq!(render(Format::Yaml), expected);
    }

    #[test]
    fn no_format_passes_on_a_terminal_escape() {
        for format in [Format::Table, Format::Json, Format::Yaml] {
            for text in [
                "a\u{1b}[2J",
                "a\n\u{1b}[2J\nb",
                "a\u{9b}2J",
                "a\n\u{9b}2J\rb",
            ] {
                let mut out = Vec::new();
                let mut list = List::new(&mut out, format, &["A"]).unwrap();
                list.add(&text, |_| vec![text.to_owned()]).unwrap();
                list.end().unwrap();
                let out = String::from_utf8(out).unwrap();
                assert!(out.contains("2J"), "{out:?}");
                assert!(!out.contains(['\u{1b}', '\u{9b}', '\r']), "{out:?}");
            }
        }
    }

    #[test]
    fn empty_list_is_valid_in_every_format() {
        for (format, expected) in [
            (Format::Json, "[]\n"),
            (Format::Yaml, "[]\n"),
            (Format::Table, "A\n"),
        ] {
            let mut out = Vec::new();
            List::new(&mut out, format, &["A"]).unwrap().end().unwrap();
            assert_eq!(String::from_utf8(out).unwrap(), expected);
        }
    }

    #[test]
    fn broken_pipe_is_ignored() {
        let broken = || Err(io::Error::from(io::ErrorKind::BrokenPipe).into());
        assert!(to_stdout(|_| broken()).is_ok());
        let json = serde_json::Error::io(io::ErrorKind::BrokenPipe.into());
        assert!(to_stdout(|_| Err(io::Error::from(json).into())).is_ok());
        assert!(to_stdout(|_| Err(io::Error::other("disk").into())).is_err());
    }
}
