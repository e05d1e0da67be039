//! Name and duration validation shared by several object kinds.

use prost_types::Duration;

use super::time::{self, DURATION_SECONDS_MAX};

/// A validation error. The message names the offending field.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Invalid(pub String);

impl Invalid {
    pub fn new(reason: impl Into<String>) -> Invalid {
        Invalid(reason.into())
    }
}

/// Maximum DNS label length. Service and network names are resolved through DNS.
const DNS_NAME_BYTES_MAX: usize = 63;

/// Longest name of a secret or config, in bytes.
const SECRET_NAME_BYTES_MAX: usize = 64;

const DURATION_NANOS_MAX: i32 = 999_999_999;

/// Validates a service or network name: alphanumeric, with inner `-` and `_`.
pub(crate) fn dns_name(name: &str) -> Result<(), Invalid> {
    if name.is_empty() {
        return Err(Invalid::new("meta: name must be provided"));
    }
    if !is_alphanumeric_with_inner(name, b"-_") {
        return Err(Invalid::new("name must be valid as a DNS name component"));
    }
    if name.len() > DNS_NAME_BYTES_MAX {
        return Err(Invalid::new("name must be 63 characters or fewer"));
    }
    Ok(())
}

/// Validates a secret or config name: alphanumeric, with inner `-`, `_` and `.`.
pub(crate) fn secret_name(name: &str) -> Result<(), Invalid> {
    if name.is_empty() {
        return Err(Invalid::new("name must be provided"));
    }
    if name.len() > SECRET_NAME_BYTES_MAX || !is_alphanumeric_with_inner(name, b"-_.") {
        return Err(Invalid::new(
            "invalid name, only 64 [a-zA-Z0-9-_.] characters allowed, \
             and the start and end character must be [a-zA-Z0-9]",
        ));
    }
    Ok(())
}

/// Validates a duration and returns its nanoseconds. It must be within 292 years and its seconds
/// and nanoseconds must have the same sign. `field` is used in the error message.
pub(crate) fn duration_nanos(field: &str, duration: &Duration) -> Result<i128, Invalid> {
    let in_range = (-DURATION_SECONDS_MAX..=DURATION_SECONDS_MAX).contains(&duration.seconds)
        && (-DURATION_NANOS_MAX..=DURATION_NANOS_MAX).contains(&duration.nanos);
    let same_sign = duration.seconds == 0
        || duration.nanos == 0
        || (duration.seconds < 0) == (duration.nanos < 0);
    if !in_range || !same_sign {
        return Err(Invalid(format!(
            "{field}: {} s {} ns is not a valid duration",
            duration.seconds, duration.nanos
        )));
    }
    Ok(time::duration_nanos(duration))
}

/// Returns the candidate with the least edit distance from the first 100 characters of `text`.
pub(crate) fn nearest<'a>(text: &str, candidates: impl Iterator<Item = &'a str>) -> &'a str {
    let text = format!("{text:.100}").to_lowercase();
    let distance = |candidate: &&str| strsim::levenshtein(&text, &candidate.to_lowercase());
    candidates.min_by_key(distance).unwrap_or_default()
}

/// Validates a non-negative duration and returns its nanoseconds, or 0 if it is absent.
pub(crate) fn non_negative_duration(
    field: &str,
    duration: Option<&Duration>,
) -> Result<i128, Invalid> {
    let nanos = duration.map_or(Ok(0), |duration| duration_nanos(field, duration))?;
    if nanos < 0 {
        return Err(Invalid(format!("{field} cannot be negative")));
    }
    Ok(nanos)
}

/// Returns true if `text` is alphanumeric, allowing `separators` except at either end.
fn is_alphanumeric_with_inner(text: &str, separators: &[u8]) -> bool {
    let is_alphanumeric = |b: Option<&u8>| b.is_some_and(u8::is_ascii_alphanumeric);
    let bytes = text.as_bytes();
    is_alphanumeric(bytes.first())
        && is_alphanumeric(bytes.last())
        && bytes
            .iter()
            .all(|b| b.is_ascii_alphanumeric() || separators.contains(b))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dns_name_allows_inner_dashes_and_underscores() {
        for good in [
            "name",
            "n-me",
            "n_me",
            "n-m-e",
            "n--d",
            "9",
            "A",
            &"a".repeat(63),
        ] {
            assert_eq!(dns_name(good), Ok(()), "{good}");
        }
        assert_eq!(
            dns_name(""),
            Err(Invalid::new("meta: name must be provided"))
        );
        for bad in [
            "_nam", ".nam", "-nam", "nam-", "nam_", "n/me", "n&me", "////", "n.me", "nam\n", "nàme",
        ] {
            let error = dns_name(bad).unwrap_err();
            assert_eq!(
                error.0, "name must be valid as a DNS name component",
                "{bad:?}"
            );
        }
        let error = dns_name(&"a".repeat(64)).unwrap_err();
        assert_eq!(error.0, "name must be 63 characters or fewer");
    }

    #[test]
    fn secret_name_also_allows_inner_dots() {
        for good in [
            "0",
            "a",
            "A",
            "name-with--dashes",
            "name.with..dots",
            "name_with__underscores",
            "name.with-all_special",
            "02624name035with1699numbers015125",
            &"a".repeat(64),
        ] {
            assert_eq!(secret_name(good), Ok(()), "{good}");
        }
        assert_eq!(secret_name(""), Err(Invalid::new("name must be provided")));
        for bad in [
            ".",
            "-",
            "_",
            ".name",
            "name.",
            "-name",
            "name-",
            "_name",
            "name_",
            "/",
            "a/b",
            "..",
            "../name",
            "na!me",
            "na me",
            "name\n",
            "\nname",
            "na@me",
            "na:me",
            "na;me",
            "ünïcode",
            &"a".repeat(65),
        ] {
            assert!(secret_name(bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn malformed_and_negative_durations_are_rejected() {
        let duration = |seconds, nanos| Duration { seconds, nanos };
        assert_eq!(duration_nanos("delay", &duration(1, 5)), Ok(1_000_000_005));
        assert_eq!(
            duration_nanos("delay", &duration(-1, -5)),
            Ok(-1_000_000_005)
        );
        assert_eq!(duration_nanos("delay", &duration(0, -5)), Ok(-5));
        for malformed in [
            duration(1, -5),
            duration(-1, 5),
            duration(0, 1_000_000_000),
            duration(0, i32::MIN),
            duration(DURATION_SECONDS_MAX + 1, 0),
            duration(i64::MIN, 0),
        ] {
            let error = duration_nanos("delay", &malformed).unwrap_err();
            assert!(error.0.starts_with("delay: "), "{error}");
        }
        assert_eq!(non_negative_duration("delay", None), Ok(0));
        assert_eq!(
            non_negative_duration("delay", Some(&duration(0, -1))),
            Err(Invalid::new("delay cannot be negative"))
        );
    }
}
