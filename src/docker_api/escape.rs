//! Percent-encoding of request lines before the HTTP parser reads them.
//!
//! Go's server accepts a target such as `/containers/json?filters={"name":["web"]}`, and scripts
//! rely on that. hyper rejects it and has no hook, so the connection's bytes are rewritten. Only
//! enough framing is tracked to find the next request line: after a chunked body or a protocol
//! upgrade, the rest of the connection passes unchanged.

use std::io;

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::codec::{Decoder, FramedRead};
use tokio_util::io::StreamReader;

/// Length at which an unfinished line is left to the HTTP parser, which rejects a longer target.
const LINE_BYTES_MAX: usize = 64 << 10;
const BODY_READ_BYTES: usize = 64 << 10;
/// A body length that no connection reaches.
const UNKNOWN_LENGTH: u64 = u64::MAX;

/// Wraps a server's connection.
pub(crate) fn request_lines(stream: impl AsyncRead + AsyncWrite) -> impl AsyncRead + AsyncWrite {
    let (reader, writer) = tokio::io::split(stream);
    let escaped = FramedRead::new(reader, Position::RequestLine);
    tokio::io::join(StreamReader::new(escaped), writer)
}

/// The part of a request that the next byte belongs to.
#[derive(Clone, Copy)]
enum Position {
    RequestLine,
    Headers { body_bytes: u64 },
    Body { bytes_left: u64 },
}

impl Decoder for Position {
    type Item = Bytes;
    type Error = io::Error;

    fn decode(&mut self, input: &mut BytesMut) -> io::Result<Option<Bytes>> {
        let mut head = Vec::new();
        loop {
            if let Position::Body { bytes_left } = *self {
                if !head.is_empty() || input.is_empty() {
                    input.reserve(BODY_READ_BYTES);
                    break;
                }
                let count = bytes_left.min(input.len() as u64);
                *self = Position::in_body(bytes_left - count);
                return Ok(Some(input.split_to(count as usize).freeze()));
            }
            match input.iter().position(|byte| *byte == b'\n') {
                Some(end) => self.copy_line(&input.split_to(end + 1), &mut head),
                None if input.len() > LINE_BYTES_MAX => *self = Position::in_body(UNKNOWN_LENGTH),
                None => break,
            }
        }
        Ok((!head.is_empty()).then(|| head.into()))
    }
}

impl Position {
    fn in_body(bytes_left: u64) -> Position {
        match bytes_left {
            0 => Position::RequestLine,
            _ => Position::Body { bytes_left },
        }
    }

    /// Appends a line of a request head to `out`, and advances past it.
    fn copy_line(&mut self, line: &[u8], out: &mut Vec<u8>) {
        let is_blank = line.trim_ascii().is_empty();
        let Position::Headers { body_bytes } = *self else {
            for &byte in line {
                match byte {
                    b'"' | b'#' | b'<' | b'>' | b'`' | 0x80.. => {
                        out.extend(percent_encoding::percent_encode_byte(byte).bytes())
                    }
                    _ => out.push(byte),
                }
            }
            if !is_blank {
                *self = Position::Headers { body_bytes: 0 };
            }
            return;
        };
        out.extend(line);
        let header = String::from_utf8_lossy(line).to_ascii_lowercase();
        let length = match header.split_once(':') {
            Some(("content-length", length)) => length.trim().parse().unwrap_or(UNKNOWN_LENGTH),
            Some(("transfer-encoding" | "upgrade", _)) => UNKNOWN_LENGTH,
            _ => 0,
        };
        let body_bytes = body_bytes.max(length);
        *self = if is_blank {
            Position::in_body(body_bytes)
        } else {
            Position::Headers { body_bytes }
        };
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    /// In the cases, `^` stands for a quote that must be escaped.
    #[tokio::test]
    async fn only_request_lines_change_however_the_bytes_arrive() {
        for case in [
            "GET /a?f={^n^:[^w^]} HTTP/1.1\r\nX: \"\r\n\r\n\r\nGET /^ HTTP/1.1\r\n\r\n",
            "POST /^ HTTP/1.1\r\nContent-LENGTH: 6\r\n\r\n\"\n\n\"\n\"GET /^ HTTP/1.1\n\n",
            "POST /^ HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n3\r\n\"\n\n\r\n\"",
            "POST /^ HTTP/1.1\r\nUpgrade: tcp\r\nContent-Length: 0\r\n\r\nGET /\" HTTP/1.1\n",
        ] {
            for capacity in [1, 7, 1024] {
                let (mut client, server) = tokio::io::duplex(capacity);
                let input = case.replace('^', "\"");
                tokio::spawn(async move { client.write_all(input.as_bytes()).await });
                let mut output = String::new();
                let mut server = request_lines(server);
                server.read_to_string(&mut output).await.unwrap();
                assert_eq!(output, case.replace('^', "%22"));
            }
        }
    }
}
