//! Text with colours, for standard output.
//!
//! Two mistakes are possible with such text: printing an escape sequence that came from a spec or
//! an agent, and blanking our own. [`Text`] rules out both. Its constructors sanitize every string,
//! and only printing adds the styles. It has no `Display`, so it cannot pass through `format!` into a
//! function that would sanitize it again.

use std::ops::Add;

use super::layout::Stream;
use super::output::{print_verbatim, sanitize, sanitize_lines};

/// The reason to make a word stand out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Emphasis {
    Warning,
    Critical,
}

/// Sanitized pieces of text, each with its emphasis.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Text(Vec<(String, Option<Emphasis>)>);

impl Text {
    /// Returns `text` without control characters, apart from its line breaks and tabs.
    pub fn plain(text: &str) -> Text {
        Text(vec![(sanitize_lines(text).into_owned(), None)])
    }

    /// Returns `word` without any control character.
    pub fn emphasized(word: &str, emphasis: Emphasis) -> Text {
        Text(vec![(sanitize(word), Some(emphasis))])
    }

    /// Returns the text as it is written to a pipe.
    pub fn uncoloured(&self) -> String {
        self.0.iter().map(|(piece, _)| piece.as_str()).collect()
    }

    /// Writes the text to standard output, in colour if that is a terminal and `NO_COLOR` is not
    /// set. Ignores a broken pipe.
    #[expect(clippy::disallowed_types)]
    pub fn print(&self) -> anyhow::Result<()> {
        let mut output = String::new();
        for (piece, emphasis) in &self.0 {
            let style = match emphasis {
                None => console::Style::new(),
                Some(Emphasis::Warning) => console::Style::new().bold().yellow(),
                Some(Emphasis::Critical) => console::Style::new().bold().red(),
            };
            output += &style.apply_to(piece).to_string();
        }
        print_verbatim(&Stream::Stdout.fit(&output))
    }
}

impl Add for Text {
    type Output = Text;

    fn add(mut self, other: Text) -> Text {
        self.0.extend(other.0);
        self
    }
}
