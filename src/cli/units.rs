//! Parsing and formatting of sizes, CPU counts and durations.

use std::time::Duration;

use crate::api::time;

/// Parses a size such as `64m`, `1.5GiB` or `1048576`. The suffixes k, m, g and t are powers of
/// 1024, with or without a trailing `b` or `ib`.
pub fn parse_bytes(text: &str) -> Result<i64, String> {
    let lower = text.trim().to_ascii_lowercase();
    let digits_end = lower
        .find(|c: char| !c.is_ascii_digit() && c != '.')
        .unwrap_or(lower.len());
    let (number, suffix) = lower.split_at(digits_end);

    let unit_bits = match suffix.trim().trim_end_matches('b').trim_end_matches('i') {
        "" => 0,
        "k" => 10,
        "m" => 20,
        "g" => 30,
        "t" => 40,
        _ => {
            return Err(format!(
                "invalid size {text:?}: expected a suffix of k, m, g or t, such as 64m"
            ));
        }
    };

    let number: f64 = number
        .parse()
        .map_err(|_| format!("invalid size {text:?}: expected a value such as 64m or 1.5g"))?;
    let bytes = number * (1u64 << unit_bits) as f64;
    if bytes > i64::MAX as f64 {
        return Err(format!("size {text:?} is too large"));
    }
    Ok(bytes as i64)
}

/// Parses a CPU count with up to nine decimals, such as `0.5`, into nano-CPUs.
pub fn parse_cpus(text: &str) -> Result<i64, String> {
    let invalid =
        || format!("invalid CPU count {text:?}: expected a number with up to nine decimals");
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let is_digits = |part: &str| part.chars().all(|c| c.is_ascii_digit());
    if fraction.len() > 9 || !is_digits(whole) || !is_digits(fraction) || matches!(text, "" | ".") {
        return Err(invalid());
    }

    // The digits of the whole part, followed by exactly nine decimals, are the number of nano-CPUs.
    format!("{whole}{fraction:0<9}")
        .parse()
        .map_err(|_| invalid())
}

/// Parses a duration such as `500ms`, `1m30s` or `2160h`.
pub fn parse_duration(text: &str) -> Result<prost_types::Duration, String> {
    let duration = if text == "0" {
        Duration::ZERO
    } else {
        humantime::parse_duration(text).map_err(|error| {
            format!("invalid duration {text:?} ({error}): expected e.g. 10s or 1m30s")
        })?
    };
    Ok(time::from_std(duration))
}

/// Formats the approximate age of a timestamp, such as `2 hours ago`.
pub fn age(timestamp: Option<&prost_types::Timestamp>, now: &prost_types::Timestamp) -> String {
    let Some(timestamp) = timestamp else {
        return String::new();
    };

    let seconds = now.seconds.saturating_sub(timestamp.seconds).max(0);
    let (count, unit) = match seconds {
        0..60 => (seconds, "second"),
        60..3_600 => (seconds / 60, "minute"),
        3_600..172_800 => (seconds / 3_600, "hour"), // Up to two days.
        _ => (seconds / 86_400, "day"),
    };
    let plural = if count == 1 { "" } else { "s" };
    format!("{count} {unit}{plural} ago")
}

/// Formats a duration such as `1m 30s`. Returns an empty string for `None`.
pub fn format_duration(duration: Option<&prost_types::Duration>) -> String {
    const DAY_SECS: u64 = 24 * 3600;
    let Some(duration) = duration else {
        return String::new();
    };

    // With months, 90 days would be "2months 29days 2h 52m 48s".
    let duration = time::to_std_or_zero(Some(duration));
    let days = duration.as_secs() / DAY_SECS;
    if days > 1 && duration == Duration::from_secs(days * DAY_SECS) {
        return format!("{days}days");
    }
    humantime::format_duration(duration).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_use_binary_suffixes() {
        assert_eq!(parse_bytes("64m"), Ok(64 << 20));
        assert_eq!(parse_bytes("1.5GiB"), Ok(3 << 29));
        assert_eq!(parse_bytes("4096"), Ok(4096));
        assert_eq!(parse_bytes("10kb"), Ok(10 << 10));
        for invalid in ["", "m", "ten", "5x", "1.2.3m", "9999999999t"] {
            assert!(parse_bytes(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn cpu_counts_are_exact_to_nine_decimals() {
        assert_eq!(parse_cpus("0.5"), Ok(500_000_000));
        assert_eq!(parse_cpus(".25"), Ok(250_000_000));
        assert_eq!(parse_cpus("2"), Ok(2_000_000_000));
        assert_eq!(parse_cpus("0.000000001"), Ok(1));
        for invalid in ["", ".", "-1", "0.0000000001", "half", "99999999999"] {
            assert!(parse_cpus(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn durations_are_parsed_and_formatted() {
        assert_eq!(parse_duration("1m30s").map(|d| d.seconds), Ok(90));
        assert_eq!(parse_duration("0").map(|d| d.seconds), Ok(0));
        assert!(parse_duration("soon").is_err());
        let expiry = parse_duration("2160h").unwrap();
        assert_eq!(format_duration(Some(&expiry)), "90days");
        assert_eq!(parse_duration("90days"), Ok(expiry));
        assert_eq!(
            format_duration(Some(&prost_types::Duration {
                seconds: 90,
                nanos: 0
            })),
            "1m 30s"
        );
    }

    #[test]
    fn age_uses_one_unit_and_is_never_negative() {
        let at = |seconds| prost_types::Timestamp { seconds, nanos: 0 };
        assert_eq!(age(Some(&at(99)), &at(100)), "1 second ago");
        assert_eq!(age(Some(&at(0)), &at(7_200)), "2 hours ago");
        assert_eq!(age(Some(&at(200)), &at(100)), "0 seconds ago");
        assert_eq!(age(None, &at(100)), "");
    }
}
