//! Percent-encoding and shortening of request lines before the HTTP parser reads them.
//!
//! Go's server accepts a target such as `/containers/json?filters={"name":["web"]}`, and scripts
//! rely on that. hyper rejects it and has no hook, so the connection's bytes are rewritten. Only
//! enough framing is tracked to find the next request line: after a chunked body or a protocol
//! upgrade, the rest of the connection passes unchanged.
//!
//! dockerode repeats the body of a request in its query, where an Engine ignores it. hyper rejects
//! a target of over 64 KiB, so those parameters are dropped as they arrive, in constant memory.

use std::io;
use std::ops::ControlFlow;

use bytes::{Buf as _, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::codec::{Decoder, FramedRead};
use tokio_util::io::StreamReader;

/// Length at which an unfinished line is left to the HTTP parser, which rejects a longer target.
const LINE_BYTES_MAX: usize = 64 << 10;
const BODY_READ_BYTES: usize = 64 << 10;
/// A body length that no connection reaches.
const UNKNOWN_LENGTH: u64 = u64::MAX;

/// Length beyond which a request line that may repeat its body keeps only the [`PARAMETERS`].
const SHORT_LINE_BYTES_MAX: usize = 8 << 10;
/// The parameters of the routes that take an object as their body.
const PARAMETERS: [&str; 8] = [
    "name",
    "platform",
    "registryAuthFrom",
    "rollback",
    "rotateManagerToken",
    "rotateManagerUnlockKey",
    "rotateWorkerToken",
    "version",
];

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
    /// The start of a parameter in a query that is being shortened.
    Parameter,
    /// The rest of a parameter that is dropped.
    Dropped,
    Headers {
        body_bytes: u64,
    },
    Body {
        bytes_left: u64,
    },
}

impl Decoder for Position {
    type Item = Bytes;
    type Error = io::Error;

    /// Returns the next bytes for the HTTP parser: rewritten lines of a request head, or an
    /// unchanged part of a body.
    fn decode(&mut self, input: &mut BytesMut) -> io::Result<Option<Bytes>> {
        let mut head = Vec::new();
        loop {
            // Pass a body through, once the head before it has been returned.
            if let Position::Body { bytes_left } = *self {
                if !head.is_empty() || input.is_empty() {
                    input.reserve(BODY_READ_BYTES);
                    break;
                }
                let count = bytes_left.min(input.len() as u64);
                *self = Position::in_body(bytes_left - count);
                return Ok(Some(input.split_to(count as usize).freeze()));
            }

            // An overlong query is processed parameter by parameter, so that it need not be
            // buffered.
            if let Position::Parameter | Position::Dropped = *self {
                if self.shorten_query(input, &mut head).is_break() {
                    break;
                }
                continue;
            }
            if let Position::RequestLine = *self
                && let Some(start) = start_of_long_query(input)
            {
                escape(&input.split_to(start), &mut head);
                *self = Position::Parameter;
                continue;
            }

            // Copy any other line once it is complete. An overlong line is left to the HTTP parser.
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

    /// Copies a parameter to `out` or drops it, or a part of it. Breaks if it needs more input.
    fn shorten_query(&mut self, input: &mut BytesMut, out: &mut Vec<u8>) -> ControlFlow<()> {
        let end = input.iter().position(|byte| b"& \n".contains(byte));
        let is_kept = matches!(self, Position::Parameter)
            && is_known_parameter(&input[..end.unwrap_or(input.len())]);

        // The parameter is incomplete. Wait for the rest, unless it is already too long to buffer.
        let Some(end) = end else {
            if input.len() <= SHORT_LINE_BYTES_MAX {
                return ControlFlow::Break(());
            }
            if is_kept {
                // Pass the rest through. The HTTP parser limits the size of a request head.
                *self = Position::in_body(UNKNOWN_LENGTH);
            } else {
                input.clear();
                *self = Position::Dropped;
            }
            return ControlFlow::Continue(());
        };

        let parameter = input.split_to(end);
        if is_kept {
            escape(&parameter, out);
            out.push(b'&');
        }

        // Any separator but `&` ends the query.
        if input.starts_with(b"&") {
            input.advance(1);
            *self = Position::Parameter;
        } else {
            *self = Position::RequestLine;
        }
        ControlFlow::Continue(())
    }

    /// Appends a line of a request head to `out`, and advances past it.
    fn copy_line(&mut self, line: &[u8], out: &mut Vec<u8>) {
        let is_blank = line.trim_ascii().is_empty();
        let Position::Headers { body_bytes } = *self else {
            escape(line, out);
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

/// Returns the offset of the query if `input` begins with a long request line whose route takes an
/// object as its body. Other routes keep all parameters: without a filter, a prune would take more.
fn start_of_long_query(input: &[u8]) -> Option<usize> {
    let line = input.get(..=SHORT_LINE_BYTES_MAX)?;
    let end = line.iter().position(|byte| b"?\n".contains(byte))?;
    let path = line[..end].strip_prefix(b"POST ")?;
    let is_route = |suffix: &&str| path.ends_with(suffix.as_bytes());
    let takes_object = ["/create", "/update", "/exec"].iter().any(is_route);
    (takes_object && !is_route(&"/images/create") && !line.contains(&b'\n')).then_some(end + 1)
}

fn is_known_parameter(parameter: &[u8]) -> bool {
    let key = parameter.split(|byte| *byte == b'=').next();
    let key = percent_encoding::percent_decode(key.unwrap_or_default());
    PARAMETERS.iter().any(|name| key.clone().eq(name.bytes()))
}

/// Appends a part of a request line to `out`, with the bytes encoded that hyper rejects.
fn escape(text: &[u8], out: &mut Vec<u8>) {
    for &byte in text {
        match byte {
            b'"' | b'#' | b'<' | b'>' | b'`' | 0x80.. => {
                out.extend(percent_encoding::percent_encode_byte(byte).bytes())
            }
            _ => out.push(byte),
        }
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
                let output = rewrite(case.replace('^', "\""), capacity).await;
                assert_eq!(output, case.replace('^', "%22"));
            }
        }
    }

    /// In the cases, `*` stands for 200 KB of a value and `+` for as much of short parameters.
    #[tokio::test]
    async fn repeated_body_is_dropped_from_a_long_query() {
        let expand = |line: &str| {
            let line = line.replace('*', &"x".repeat(200_000));
            let line = line.replace('+', &"a=b&".repeat(50_000));
            format!("POST {line} HTTP/1.1\r\nContent-Length: 2\r\n\r\n{{}}")
        };
        for (line, expected) in [
            (
                "/v1.41/services/a/update?Name=a&TaskTemplate=*&version=7&+rollback=previous",
                "/v1.41/services/a/update?version=7&rollback=previous&",
            ),
            ("/configs/create?Data=*name=a", "/configs/create?"),
            ("/containers/create?name=a&*", "/containers/create?name=a&"),
            ("/services/create?Name=short", "/services/create?Name=short"),
            ("/containers/create?name=*", "/containers/create?name=*"),
            ("/images/create?changes=*", "/images/create?changes=*"),
            ("/volumes/prune?filters=*", "/volumes/prune?filters=*"),
        ] {
            for capacity in [1000, 1 << 20] {
                let output = rewrite(expand(line).repeat(2), capacity).await;
                assert!(
                    output == expand(expected).repeat(2),
                    "{line}: {output:.200}"
                );
            }
        }
    }

    /// Returns what a server reads if `input` arrives in pieces of at most `capacity` bytes.
    async fn rewrite(input: String, capacity: usize) -> String {
        let (mut client, server) = tokio::io::duplex(capacity);
        tokio::spawn(async move { client.write_all(input.as_bytes()).await });
        let mut output = String::new();
        let mut server = request_lines(server);
        server.read_to_string(&mut output).await.unwrap();
        output
    }
}
