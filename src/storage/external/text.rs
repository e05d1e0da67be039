//! The text files that users write: settings, passphrases, tokens, keys and certificates.
//!
//! Editors and shells save the same text in several ways. Notepad may add a byte order mark and ends
//! lines with CRLF, and PowerShell's `>` writes UTF-16. None of that is visible to the user, so none
//! of it may change the result.

use std::path::Path;
use std::{fs, io};

use zeroize::Zeroizing;

/// Returns the text of `bytes`, with LF as the line ending.
pub fn decode(bytes: &[u8]) -> io::Result<Zeroizing<String>> {
    let (text, _, is_malformed) = encoding_rs::UTF_8.decode(bytes);
    let text = Zeroizing::new(text.into_owned());
    if is_malformed || text.contains('\0') {
        let message =
            "it is not text in UTF-8, or in UTF-16 with a byte order mark; save it as UTF-8";
        return Err(io::Error::new(io::ErrorKind::InvalidData, message));
    }

    let text = Zeroizing::new(text.replace("\r\n", "\n"));
    Ok(Zeroizing::new(text.replace('\r', "\n")))
}

/// Reads and decodes a file. The caller must name the file in an error. Blocks.
pub fn read(path: &Path) -> io::Result<Zeroizing<String>> {
    decode(&Zeroizing::new(fs::read(path)?))
}

/// The passphrases that the content of a file or a variable stands for.
#[derive(Clone, Default)]
pub(crate) struct Spellings {
    /// The text without trailing white space. Content that is not text, such as random bytes, loses
    /// only one line ending. New data is encrypted with this.
    pub tidy: Zeroizing<Vec<u8>>,
    /// The different bytes with which versions before 0.10 may have encrypted data.
    pub earlier: Vec<Zeroizing<Vec<u8>>>,
}

impl Spellings {
    pub(crate) fn new(content: &[u8]) -> Spellings {
        let raw = strip_line_ending(content);
        let tidy = Zeroizing::new(match decode(content) {
            Ok(text) => text.trim_end().as_bytes().to_vec(),
            Err(_) => raw.to_vec(),
        });

        // With `swarmctl backup create`, both the client and the manager stripped a line ending.
        let mut earlier = vec![raw, strip_line_ending(raw)];
        earlier.dedup();
        earlier.retain(|bytes| !bytes.is_empty() && *bytes != tidy.as_slice());
        let earlier = earlier.iter().map(|bytes| Zeroizing::new(bytes.to_vec()));
        Spellings {
            earlier: earlier.collect(),
            tidy,
        }
    }

    /// Like [`Spellings::new`], for the KEK's variable, which versions before 0.10 took with its
    /// line ending.
    pub(crate) fn of_variable(value: &[u8]) -> Spellings {
        let mut spellings = Spellings::new(value);
        if strip_line_ending(value) != value {
            spellings.earlier.push(Zeroizing::new(value.to_vec()));
        }
        spellings
    }

    /// Iterates over the spellings that are not empty, beginning with the tidy one.
    pub(crate) fn all(&self) -> impl Iterator<Item = &[u8]> {
        let all = [&self.tidy].into_iter().chain(&self.earlier);
        all.map(|bytes| bytes.as_slice())
            .filter(|bytes| !bytes.is_empty())
    }
}

fn strip_line_ending(bytes: &[u8]) -> &[u8] {
    let bytes = bytes.strip_suffix(b"\n").unwrap_or(bytes);
    bytes.strip_suffix(b"\r").unwrap_or(bytes)
}

#[cfg(test)]
pub(crate) mod testutil {
    /// Returns `text`, whose lines end with LF, as editors and shells may save it.
    pub(crate) fn as_saved(text: &str) -> [Vec<u8>; 6] {
        let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
        [
            text.into(),
            format!("\u{feff}{text}").into(),
            text.replace('\n', "\r\n").into(),
            text.replace('\n', "\r").into(),
            windows.encode_utf16().flat_map(u16::to_le_bytes).collect(),
            windows.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::testutil::as_saved;
    use super::*;

    #[test]
    fn every_encoding_gives_the_same_text() {
        let text = "größe = 1\n\n  b \n";
        for bytes in as_saved(text) {
            assert_eq!(*decode(&bytes).unwrap(), text, "{bytes:?}");
        }
    }

    #[test]
    fn unknown_encoding_is_refused() {
        for bytes in [&b"gr\xf6\xdfe"[..], b"a\0b\0"] {
            let error = decode(bytes).unwrap_err().to_string();
            assert!(error.ends_with("save it as UTF-8"), "{error}");
        }
    }

    #[test]
    fn passphrase_is_the_text_without_trailing_white_space() {
        for ending in ["", "\n", "\n\n", " \n", "\t", "\u{a0}\n \n"] {
            for bytes in as_saved(&format!(" schön  lang{ending}")) {
                let spellings = Spellings::new(&bytes);
                assert_eq!(*spellings.tidy, " schön  lang".as_bytes(), "{bytes:?}");
                assert!(spellings.all().any(|it| it == strip_line_ending(&bytes)));
            }
        }
        assert_eq!(*Spellings::new(b"\xff\r\n\x01 \n").tidy, b"\xff\r\n\x01 ");
        assert_eq!(Spellings::new(b"clean\n").all().count(), 1);
    }

    #[test]
    fn one_line_ending_is_tidy_only_in_a_file() {
        for (content, count) in [("a \n", 2), ("a\r\n", 1), ("\u{feff}a", 2)] {
            assert_eq!(Spellings::new(content.as_bytes()).all().count(), count);
        }
        let variable = Spellings::of_variable(b"a\n");
        assert_eq!(Vec::from_iter(variable.all()), [&b"a"[..], b"a\n"]);
    }
}
