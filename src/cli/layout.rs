//! The fitting of text and tables to the width of a terminal.
//!
//! A terminal breaks a long line wherever it ends, even within a word or a column. We break it at a
//! space instead, and never within a command, which the operator must be able to paste. Output to a
//! pipe or a file is not fitted, so a script finds each message and each row on one line.

use std::sync::atomic::{AtomicBool, Ordering};

use comfy_table::{ContentArrangement, Table, presets};
use console::{Term, measure_text_width as width_of};

/// Number of spaces between two columns.
const COLUMN_GAP: u16 = 2;
/// Number of leading columns that identify a row, and so always stay in it.
const KEY_COLUMNS: usize = 2;
/// Maximum length of a label, such as `Warning:`, after which the lines of a paragraph are aligned.
const LABEL_CHARS_MAX: usize = 12;
/// The end of a line that a shell joins with the next one.
const CONTINUATION: &str = " \\";

static IS_ENABLED: AtomicBool = AtomicBool::new(false);

/// Makes this process fit its output. Only programs call this, so that no test's result depends on
/// the terminal in which the test runs.
pub fn enable() {
    IS_ENABLED.store(true, Ordering::Relaxed);
}

/// An output of this process.
#[derive(Debug, Clone, Copy)]
pub enum Stream {
    Stdout,
    Stderr,
}

impl Stream {
    /// Returns the number of columns, or `None` if the output is not to be fitted.
    pub fn width(self) -> Option<usize> {
        if !IS_ENABLED.load(Ordering::Relaxed) {
            return None;
        }
        let terminal = match self {
            Stream::Stdout => Term::stdout(),
            Stream::Stderr => Term::stderr(),
        };
        let (_rows, columns) = terminal.size_checked()?;
        Some(columns.into())
    }

    /// Breaks the lines of `text` that are too long for this output.
    pub fn fit(self, text: &str) -> String {
        self.width()
            .map_or_else(|| text.to_owned(), |width| wrap(text, width))
    }
}

/// Breaks the lines that are longer than `width`. A longer word, such as a token, stays whole.
fn wrap(text: &str, width: usize) -> String {
    let lines = text.split('\n').flat_map(|line| {
        if width_of(line) <= width {
            vec![line.to_owned()]
        } else {
            wrap_line(line, width)
        }
    });
    Vec::from_iter(lines).join("\n")
}

/// Breaks one line. A command in backticks moves to the next line as a whole. If it is too long for
/// that, it gets lines of its own, without the backticks.
fn wrap_line(line: &str, width: usize) -> Vec<String> {
    let (label, body) = split_label(line, width);
    let indent = " ".repeat(width_of(label));
    let mut paragraph = Paragraph::new(label, &indent, width);

    for word in split_words(body, &['`']) {
        let is_too_long = indent.len() + width_of(word) > width && word.contains(' ');
        let command = word.split_once('`').and_then(|(before, rest)| {
            let (command, after) = rest.split_once('`')?;
            Some((before, command, after))
        });

        match command {
            Some((before, command, after)) if is_too_long => {
                paragraph.add(before);
                paragraph.add_lines(wrap_command(command, &format!("{indent}  "), width));
                paragraph.add(after.trim_start_matches([',', ';', '.', ':']));
            }
            _ => paragraph.add(word),
        }
    }
    paragraph.finish()
}

/// Breaks a command with backslashes, so that a shell reads the same words.
fn wrap_command(command: &str, indent: &str, width: usize) -> Vec<String> {
    let width = width.saturating_sub(CONTINUATION.len());
    let mut paragraph = Paragraph::new(indent, &format!("{indent}  "), width);

    // A flag stays with its value.
    let mut words = split_words(command, &['\'', '"']).into_iter().peekable();
    while let Some(word) = words.next() {
        match words.next_if(|next| word.starts_with('-') && !next.starts_with('-')) {
            Some(value) => paragraph.add(&format!("{word} {value}")),
            None => paragraph.add(word),
        }
    }

    let mut lines = paragraph.finish();
    for line in lines.iter_mut().rev().skip(1) {
        line.push_str(CONTINUATION);
    }
    lines
}

/// Splits a line where its further lines are to be aligned: after a first column, a label such as
/// `Fix:`, a marker such as `1.`, or else its indentation.
fn split_label(line: &str, width: usize) -> (&str, &str) {
    let text = line.trim_start();
    let after_column = text.split_once("  ").map(|(_, rest)| rest.trim_start());
    let after_label = text.split_once(' ').and_then(|(word, rest)| {
        let is_label = word.ends_with(':') || !word.contains(char::is_alphabetic);
        (is_label && word.len() <= LABEL_CHARS_MAX).then_some(rest)
    });

    let bodies = [after_column, after_label, Some(text)];
    bodies
        .into_iter()
        .flatten()
        .filter_map(|body| Some((line.strip_suffix(body)?, body)))
        .find(|(label, _)| width_of(label) <= width / 3)
        .unwrap_or(("", text))
}

/// Splits `text` at the spaces that are neither escaped nor within a pair of one of the `quotes`.
fn split_words<'a>(text: &'a str, quotes: &[char]) -> Vec<&'a str> {
    let mut open_quote = None;
    let mut is_escaped = false;
    let words = text.split(|character| {
        if std::mem::take(&mut is_escaped) {
            return false;
        }
        match open_quote {
            Some(quote) if character == quote => open_quote = None,
            None | Some('"') if character == '\\' => is_escaped = true,
            None if quotes.contains(&character) => open_quote = Some(character),
            _ => {}
        }
        character == ' ' && open_quote.is_none()
    });
    words.filter(|word| !word.is_empty()).collect()
}

/// Lines that are being filled with words.
struct Paragraph {
    lines: Vec<String>,
    current: String,
    /// Whether `current` has more than its label or indentation.
    has_word: bool,
    indent: String,
    width: usize,
}

impl Paragraph {
    fn new(label: &str, indent: &str, width: usize) -> Paragraph {
        Paragraph {
            lines: Vec::new(),
            current: label.to_owned(),
            has_word: false,
            indent: indent.to_owned(),
            width,
        }
    }

    fn add(&mut self, word: &str) {
        if word.is_empty() {
            return;
        }

        if self.has_word && width_of(&self.current) + 1 + width_of(word) > self.width {
            self.end_line();
        }
        if self.has_word {
            self.current.push(' ');
        }
        self.current.push_str(word);
        self.has_word = true;
    }

    fn add_lines(&mut self, lines: Vec<String>) {
        self.end_line();
        self.lines.extend(lines);
    }

    fn end_line(&mut self) {
        let line = std::mem::replace(&mut self.current, self.indent.clone());
        if !line.trim().is_empty() {
            self.lines.push(line.trim_end().to_owned());
        }
        self.has_word = false;
    }

    fn finish(mut self) -> Vec<String> {
        self.end_line();
        self.lines
    }
}

/// Renders a borderless table with a trailing newline. No cell may have a line break.
///
/// If the table is wider than `width`, some columns are *folded*: each of their cells that is not
/// empty gets a line below its row. Nothing is cut off, since the end of an error matters most.
pub(super) fn table(titles: &[&str], rows: &[Vec<String>], width: Option<usize>) -> String {
    let width = width.unwrap_or(usize::MAX);
    let folded = choose_folded(titles, rows, width);
    let mut table = Table::new();
    table
        .load_style(presets::NOTHING)
        .set_content_arrangement(ContentArrangement::Disabled)
        .set_header(without(titles, &folded));
    for row in rows {
        table.add_row(without(row, &folded));
    }
    for column in table.column_iter_mut() {
        column.set_padding((0, COLUMN_GAP));
    }

    // The first line is the header, which has no cells to fold.
    let mut text = String::new();
    let mut cells_of_lines = std::iter::once(None).chain(rows.iter().map(Some));
    for line in table.lines() {
        text += line.trim_end();
        text.push('\n');

        let cells = cells_of_lines.next().flatten().into_iter().flatten();
        for (column, (title, cell)) in titles.iter().zip(cells).enumerate() {
            if folded.contains(&column) && !cell.is_empty() {
                text += &wrap(&format!("  {}: {cell}\n", title.to_lowercase()), width);
            }
        }
    }
    text
}

/// Returns the columns to fold so that the others fit: first the empty ones, then the widest.
fn choose_folded(titles: &[&str], rows: &[Vec<String>], width: usize) -> Vec<usize> {
    let mut total = 0;
    let mut candidates = Vec::new();
    for (column, title) in titles.iter().enumerate() {
        let cells = rows.iter().filter_map(|row| row.get(column));
        let widest_cell = cells.map(|cell| width_of(cell)).max().unwrap_or(0);
        let space = widest_cell.max(width_of(title)) + usize::from(COLUMN_GAP);
        total += space;
        if column >= KEY_COLUMNS {
            candidates.push((widest_cell == 0, space, column));
        }
    }
    candidates.sort_unstable();

    let mut folded = Vec::new();
    while total.saturating_sub(COLUMN_GAP.into()) > width
        && let Some((_, space, column)) = candidates.pop()
    {
        total -= space;
        folded.push(column);
    }
    folded
}

fn without(cells: &[impl ToString], folded: &[usize]) -> Vec<String> {
    let kept = cells.iter().enumerate();
    kept.filter(|(column, _)| !folded.contains(column))
        .map(|(_, cell)| cell.to_string())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_break_at_spaces_and_align_after_their_label() {
        for (text, expected) in [
            ("a short  line \n", "a short  line \n"),
            (
                "one two three four five six seven",
                "one two three four five six\nseven",
            ),
            (
                "  Fix: start the node, or run `node rm a`.\n",
                "  Fix: start the node, or run\n       `node rm a`.\n",
            ),
            (
                "Node:   one two three four five six",
                "Node:   one two three four\n        five six",
            ),
            (
                "Error: /a/path/that/is/longer/than/a/line is gone",
                "Error: /a/path/that/is/longer/than/a/line\n       is gone",
            ),
            (
                "\x1b[1mNOTE\x1b[0m colours take up no room",
                "\x1b[1mNOTE\x1b[0m colours take up no room",
            ),
        ] {
            assert_eq!(wrap(text, 30), expected);
        }
    }

    #[test]
    fn shell_reads_a_broken_command_as_the_whole_one() {
        let command =
            r#"printf '[%s]' --rm 'node.labels.a == b' 'it'\''s so' "x \" y" a\ b --add c d"#;
        let run = |script: &str| {
            let mut shell = assert_cmd::Command::new("sh");
            let output = shell.args(["-c", script]).assert().success();
            output.get_output().stdout.clone()
        };

        for width in (20..command.len()).step_by(5) {
            let text = wrap(&format!("  Fix: run `{command}`, and wait"), width);
            let lines = Vec::from_iter(text.lines());
            let [first, pasted @ .., last] = lines.as_slice() else {
                panic!("{text}");
            };
            assert_eq!([first.trim(), last.trim()], ["Fix: run", "and wait"]);
            assert!(pasted.len() > 1, "{text}");
            assert_eq!(run(&pasted.join("\n")), run(command), "{text}");
        }
    }

    #[test]
    fn wide_table_folds_its_empty_columns_and_then_its_widest() {
        let titles = ["ID", "NAME", "ERROR", "NODE", "PORTS"];
        let rows = [
            ["1", "web", "no suitable node was found", "a", ""],
            ["2", "db", "", "b", ""],
        ];
        let rows = rows.map(|row| Vec::from(row.map(String::from)));

        let whole = table(&titles, &rows, None);
        assert_eq!(table(&titles, &rows, Some(49)), whole);
        assert_eq!(
            table(&titles, &rows, Some(48)),
            whole.replace("  PORTS", "")
        );
        assert_eq!(
            table(&titles, &rows, Some(30)),
            "ID  NAME  NODE\n1   web   a\n  error: no suitable node was\n         found\n2   db    b\n"
        );
    }
}
