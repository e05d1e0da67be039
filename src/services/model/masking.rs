//! The masking of confidential values in an error that a plugin has written.

use std::collections::HashSet;

/// Returns the values of the entries that have the form `NAME=VALUE`.
pub(crate) fn values_of(entries: &[String]) -> impl Iterator<Item = &str> {
    let pairs = entries.iter().filter_map(|entry| entry.split_once('='));
    pairs.map(|(_, value)| value)
}

/// Hides each word of `error` that occurs in one of `values`. Words are compared instead of whole
/// values, because an error may quote a part or escape characters.
pub(crate) fn mask<'a>(error: &str, values: impl Iterator<Item = &'a str>) -> String {
    /// The letters and digits that an escape adds to the next word: none, `\n`, `\x00` or `\u0000`.
    const ESCAPE_LENGTHS: [usize; 4] = [0, 1, 3, 5];

    let is_separator = |c: char| !c.is_alphanumeric();
    let mut hidden: HashSet<&str> = values.flat_map(|value| value.split(is_separator)).collect();
    hidden.remove("");

    let pieces = error.split_inclusive(is_separator).map(|piece| {
        let word = piece.trim_end_matches(is_separator);
        let mut forms = ESCAPE_LENGTHS
            .iter()
            .filter_map(|length| word.get(*length..));
        if forms.any(|form| hidden.contains(form)) {
            piece.replacen(word, "•••", 1)
        } else {
            piece.to_owned()
        }
    });
    pieces.collect()
}

#[cfg(test)]
mod tests {
    use super::{mask, values_of};

    #[test]
    fn values_are_masked_also_in_part_or_escaped() {
        let env = [
            "URL=pg://app:hunter2@db",
            "KEY=first\nsecond\0third",
            "EMPTY=",
            "UNSET",
        ];
        let env = env.map(String::from);
        for (error, expected) in [
            ("task: non-zero exit (1)", "task: non-zero exit (1)"),
            ("bad URL=pg://app:hunter2@db", "bad URL=•••://•••:•••@•••"),
            ("password \"hunter2\" is wrong", "password \"•••\" is wrong"),
            (
                r"invalid KEY=first\nsecond\x00third",
                r"invalid KEY=•••\•••\•••",
            ),
            ("überlänge → é", "überlänge → é"),
        ] {
            assert_eq!(mask(error, values_of(&env)), expected);
        }
    }
}
