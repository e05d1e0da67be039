//! Encoding of node-local records such as the identity, hard state and membership.
//!
//! A record is a version byte followed by bincode. bincode is unmaintained, so it is pinned,
//! confined to this module and never used for replicated or wire data. Decoding never panics:
//! unknown versions, truncation, trailing bytes and oversized records are errors.

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::failure::FailureKind;

/// Allocation limit for decoding any record. See also [`Record::BYTES_MAX`].
const DECODE_BYTES_MAX: usize = 1 << 20;

/// A kind of local record.
pub trait Record: Serialize + DeserializeOwned {
    /// The record's name in error messages.
    const KIND: &'static str;
    /// The format version. Increment it whenever the fields change.
    const VERSION: u8;
    /// Largest encoded size in bytes, version byte included; at most 1 MiB.
    const BYTES_MAX: usize;
}

/// A record encoding or decoding error.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CodecError {
    #[error(
        "the {kind} record has version {found}, this program reads version {supported}; use the \
         version that wrote it"
    )]
    Version {
        kind: &'static str,
        found: u8,
        supported: u8,
    },
    #[error("{kind} record is too large: {bytes} bytes, limit {max}")]
    TooLarge {
        kind: &'static str,
        bytes: usize,
        max: usize,
    },
    #[error("corrupt {kind} record: {reason}")]
    Corrupt { kind: &'static str, reason: String },
}

impl CodecError {
    pub(crate) fn kind(&self) -> FailureKind {
        match self {
            CodecError::Version { .. } => FailureKind::Inaccessible,
            CodecError::TooLarge { .. } | CodecError::Corrupt { .. } => FailureKind::Corruption,
        }
    }
}

fn configuration() -> impl bincode::config::Config {
    bincode::config::standard().with_limit::<DECODE_BYTES_MAX>()
}

/// Encodes a record.
pub(crate) fn encode<R: Record>(record: &R) -> Result<Vec<u8>, CodecError> {
    let mut bytes = vec![R::VERSION];
    bincode::serde::encode_into_std_write(record, &mut bytes, configuration())
        .map_err(corrupt::<R>)?;
    check_size::<R>(bytes.len())?;
    Ok(bytes)
}

/// Decodes a record that [`encode`] wrote.
pub(crate) fn decode<R: Record>(bytes: &[u8]) -> Result<R, CodecError> {
    check_size::<R>(bytes.len())?;
    let (&version, body) = bytes.split_first().ok_or_else(|| corrupt::<R>("no data"))?;
    if version != R::VERSION {
        return Err(CodecError::Version {
            kind: R::KIND,
            found: version,
            supported: R::VERSION,
        });
    }

    let (record, decoded_bytes) =
        bincode::serde::decode_from_slice(body, configuration()).map_err(corrupt::<R>)?;
    match body.len() - decoded_bytes {
        0 => Ok(record),
        rest => Err(corrupt::<R>(format!("{rest} unexpected bytes at its end"))),
    }
}

fn corrupt<R: Record>(reason: impl ToString) -> CodecError {
    CodecError::Corrupt {
        kind: R::KIND,
        reason: reason.to_string(),
    }
}

fn check_size<R: Record>(bytes: usize) -> Result<(), CodecError> {
    let max = R::BYTES_MAX.min(DECODE_BYTES_MAX);
    if bytes > max {
        return Err(CodecError::TooLarge {
            kind: R::KIND,
            bytes,
            max,
        });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde::Deserialize;

    use super::*;

    #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
    struct Sample {
        term: u64,
        name: String,
        members: Vec<u64>,
    }

    impl Record for Sample {
        const KIND: &'static str = "sample";
        const VERSION: u8 = 3;
        const BYTES_MAX: usize = 4096;
    }

    fn sample() -> Sample {
        Sample {
            term: 7,
            name: "a".into(),
            members: vec![1, u64::MAX],
        }
    }

    #[test]
    fn unknown_version_trailing_bytes_and_size_are_errors() {
        let mut bytes = encode(&sample()).unwrap();
        assert_eq!(decode::<Sample>(&bytes).unwrap(), sample());

        bytes.push(0);
        assert!(matches!(
            decode::<Sample>(&bytes),
            Err(CodecError::Corrupt { reason, .. }) if reason.contains("unexpected bytes")
        ));
        bytes.pop();
        bytes[0] = 4;
        assert_eq!(
            decode::<Sample>(&bytes),
            Err(CodecError::Version {
                kind: "sample",
                found: 4,
                supported: 3
            })
        );
        assert!(decode::<Sample>(&[]).is_err());
        assert!(matches!(
            decode::<Sample>(&vec![3; 5000]),
            Err(CodecError::TooLarge { bytes: 5000, .. })
        ));
        let long = Sample {
            name: "x".repeat(5000),
            ..sample()
        };
        assert!(matches!(encode(&long), Err(CodecError::TooLarge { .. })));
    }

    /// A length prefix that claims gigabytes must fail before anything is allocated for it.
    #[test]
    fn claimed_length_is_bounded() {
        // Version 3, term 7, then a string of claimed length 2^60. In bincode, 253 announces a u64.
        let mut bytes = vec![3, 7, 253];
        bytes.extend_from_slice(&(1_u64 << 60).to_le_bytes());
        assert!(matches!(
            decode::<Sample>(&bytes),
            Err(CodecError::Corrupt { .. })
        ));
    }

    proptest! {
        #[test]
        fn garbage_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _ = decode::<Sample>(&bytes);
            let mut versioned = vec![3];
            versioned.extend_from_slice(&bytes);
            let _ = decode::<Sample>(&versioned);
        }
    }
}
