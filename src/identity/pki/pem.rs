//! PEM with headers, compatible with Go's `encoding/pem`.
//!
//! The node key file stores the data keys (DEKs) and their metadata in PEM headers, which most
//! parsers reject or drop. Output is canonical: LF line endings, 64 columns and sorted headers.
//! Like Go's, the parser never fails: it skips leading text and corrupt blocks.

use data_encoding::BASE64;
use zeroize::Zeroizing;

const BASE64_LINE_LEN: usize = 64;

const BEGIN: &str = "-----BEGIN ";
const END: &str = "-----END ";
const DASHES: &str = "-----";

/// Label of a certificate.
pub(crate) const CERTIFICATE: &str = "CERTIFICATE";

/// The header that must come first.
const PROC_TYPE: &str = "Proc-Type";

/// A PEM block. The content may be a key, so it is zeroized on drop.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Block {
    /// The text between `BEGIN` and the dashes.
    pub label: String,
    /// Header names and values, in the order they were read.
    pub headers: Vec<(String, String)>,
    pub der: Zeroizing<Vec<u8>>,
}

impl Block {
    /// Creates a block without headers.
    pub fn new(label: &str, der: impl Into<Vec<u8>>) -> Block {
        Block {
            label: label.to_owned(),
            headers: Vec::new(),
            der: Zeroizing::new(der.into()),
        }
    }

    /// Returns the value of a header. Names are case-sensitive.
    pub fn header(&self, name: &str) -> Option<&str> {
        let (_, value) = self.headers.iter().find(|(key, _)| key == name)?;
        Some(value)
    }

    /// Encodes the block, with `Proc-Type` first and the other headers in byte order.
    pub fn encode(&self) -> Zeroizing<String> {
        // Reserve room for the headers, the base64, its line breaks and the delimiters, because a
        // reallocation would leave a copy that is not zeroized.
        let body_len = BASE64.encode_len(self.der.len());
        let header_len = |(name, value): &(String, String)| name.len() + value.len() + 3;
        let headers_len: usize = self.headers.iter().map(header_len).sum();
        let capacity = headers_len + body_len + body_len / BASE64_LINE_LEN + 256;
        let mut text = Zeroizing::new(String::with_capacity(capacity));

        text.push_str(&format!("{BEGIN}{}{DASHES}\n", self.label));
        if !self.headers.is_empty() {
            let mut headers: Vec<&(String, String)> = self.headers.iter().collect();
            headers.sort_by_key(|(name, _)| (name != PROC_TYPE, name.as_bytes()));
            for (name, value) in headers {
                text.extend([name, ": ", value, "\n"]);
            }
            text.push('\n');
        }

        let body = Zeroizing::new(BASE64.encode(&self.der));
        for line in body.as_bytes().chunks(BASE64_LINE_LEN) {
            text.extend(line.iter().copied().map(char::from));
            text.push('\n');
        }
        text.push_str(&format!("{END}{}{DASHES}\n", self.label));
        text
    }
}

/// Iterates over the blocks in `text`, skipping corrupt ones.
pub fn blocks(text: &[u8]) -> Blocks<'_> {
    Blocks { rest: text }
}

/// Returns the first valid block.
pub fn first(text: &[u8]) -> Option<Block> {
    blocks(text).next()
}

/// Re-encodes every block without headers. This lets CA bundles be compared regardless of their
/// formatting. Input without blocks yields an empty result.
pub fn normalize_bundle(text: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(text.len());
    for mut block in blocks(text) {
        block.headers.clear();
        out.extend_from_slice(block.encode().as_bytes());
    }
    out
}

/// Encodes DER certificates as a PEM bundle.
pub(crate) fn encode_certificates<'a>(ders: impl IntoIterator<Item = &'a [u8]>) -> Vec<u8> {
    let mut out = Vec::new();
    for der in ders {
        out.extend_from_slice(Block::new(CERTIFICATE, der).encode().as_bytes());
    }
    out
}

/// The iterator returned by [`blocks`].
pub struct Blocks<'a> {
    rest: &'a [u8],
}

impl Blocks<'_> {
    /// Returns the input that has not been consumed.
    pub(crate) fn rest(&self) -> &[u8] {
        self.rest
    }
}

impl Iterator for Blocks<'_> {
    type Item = Block;

    fn next(&mut self) -> Option<Block> {
        loop {
            let start = find_line_start(self.rest, BEGIN.as_bytes())?;
            let after_begin = &self.rest[start + BEGIN.len()..];
            match read_block(after_begin) {
                Some((block, rest)) => {
                    self.rest = rest;
                    return Some(block);
                }
                None => self.rest = after_begin,
            }
        }
    }
}

/// Parses a block after its `BEGIN ` marker and returns it with the remaining input. Returns `None`
/// if the block is corrupt.
fn read_block(text: &[u8]) -> Option<(Block, &[u8])> {
    let (line, mut rest) = split_line(text);
    let label = std::str::from_utf8(line).ok()?.trim_end();
    let label = label.strip_suffix(DASHES)?;

    // Headers end at the first line without a colon, which base64 never contains.
    let mut headers = Vec::new();
    loop {
        let (line, after) = split_line(rest);
        let Some(colon) = line.iter().position(|byte| *byte == b':') else {
            break;
        };
        let name = std::str::from_utf8(&line[..colon]).ok()?.trim();
        let value = std::str::from_utf8(&line[colon + 1..]).ok()?.trim();
        headers.push((name.to_owned(), value.to_owned()));
        rest = after;
    }

    let end = find_line_start(rest, END.as_bytes())?;
    let (end_line, after) = split_line(&rest[end + END.len()..]);
    let end_label = std::str::from_utf8(end_line).ok()?.trim_end();
    if end_label.strip_suffix(DASHES)? != label {
        return None;
    }

    // The body may be a private key, so its copies are erased after use.
    let mut body = Zeroizing::new(rest[..end].to_vec());
    body.retain(|byte| !byte.is_ascii_whitespace());
    let der = Zeroizing::new(BASE64.decode(&body).ok()?);
    let block = Block {
        label: label.to_owned(),
        headers,
        der,
    };
    Some((block, after))
}

fn split_line(text: &[u8]) -> (&[u8], &[u8]) {
    match text.iter().position(|byte| *byte == b'\n') {
        Some(at) => (&text[..at], &text[at + 1..]),
        None => (text, &[]),
    }
}

/// Returns the offset of the first line that starts with `prefix`.
fn find_line_start(text: &[u8], prefix: &[u8]) -> Option<usize> {
    let mut from = 0;
    loop {
        let window = text.get(from..)?;
        if window.starts_with(prefix) {
            return Some(from);
        }
        from += window.iter().position(|byte| *byte == b'\n')? + 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headers_are_ordered_and_lines_are_64_long() {
        let block = Block {
            label: "PRIVATE KEY".into(),
            headers: vec![
                ("raft-dek".into(), "x".repeat(100)),
                ("kek-version".into(), "0".into()),
                ("Proc-Type".into(), "4,ENCRYPTED".into()),
                ("DEK-Info".into(), "AES-256-CBC,00".into()),
            ],
            der: Zeroizing::new(vec![7; 60]),
        };
        let text = block.encode();
        let lines: Vec<&str> = text.split('\n').collect();
        assert_eq!(lines[0], "-----BEGIN PRIVATE KEY-----");
        assert_eq!(lines[1], "Proc-Type: 4,ENCRYPTED");
        assert_eq!(lines[2], "DEK-Info: AES-256-CBC,00");
        assert_eq!(lines[3], "kek-version: 0");
        assert!(lines[4].starts_with("raft-dek: xxx"));
        assert_eq!(lines[5], "");
        // The 60 bytes are 80 characters of base64.
        assert_eq!(lines[6].len(), 64);
        assert_eq!(lines[7].len(), 16);
        assert_eq!(lines[8], "-----END PRIVATE KEY-----");
        assert_eq!(lines[9..], [""]);

        let parsed = first(text.as_bytes()).unwrap();
        assert_eq!(parsed.der, block.der);
        assert_eq!(parsed.header("kek-version"), Some("0"));
        assert_eq!(parsed.header("KEK-version"), None);
        assert_eq!(parsed.headers.len(), 4);
    }

    #[test]
    fn garbage_and_corrupt_blocks_are_skipped() {
        let good = Block::new(CERTIFICATE, vec![1, 2, 3]).encode();
        let text = format!(
            "  \r\nhello\n-----BEGIN CERTIFICATE-----\nnot base64!\n-----END CERTIFICATE-----\n\
             -----BEGIN OPEN-----\nAAAA\n{}\n\n{}trailing",
            good.as_str(),
            good.replace('\n', "\r\n"),
        );
        let parsed: Vec<Block> = blocks(text.as_bytes()).collect();
        assert_eq!(parsed.len(), 2);
        assert!(parsed.iter().all(|block| block.der.as_slice() == [1, 2, 3]));
        let twice = format!("{}{}", good.as_str(), good.as_str());
        assert_eq!(normalize_bundle(text.as_bytes()), twice.as_bytes());
        for input_without_blocks in [
            "",
            "garbage",
            "-----BEGIN X-----",
            "-----BEGIN X\n-----END X-----\n",
            "-----BEGIN X-----\n-----END Y-----\n",
        ] {
            assert!(
                normalize_bundle(input_without_blocks.as_bytes()).is_empty(),
                "{input_without_blocks}"
            );
        }
    }

    #[test]
    fn empty_block_round_trips() {
        let block = Block::new("X", vec![]);
        assert_eq!(
            block.encode().as_str(),
            "-----BEGIN X-----\n-----END X-----\n"
        );
        assert_eq!(first(block.encode().as_bytes()), Some(block));
    }
}
