//! Cron expressions with a time zone. All times are in Unix seconds.

use croner::Cron;
use croner::parser::{CronParser, FixedTimeRule, Year};
use jiff::Timestamp;
use jiff::tz::{self, TimeZone, TimeZoneDatabase};

use crate::api::task;
use crate::api::types::Service;
use crate::api::validate::{Invalid, nearest};
use crate::services::model::workload::{Goal, Workload};

const ZONE_PREFIX: &str = "CRON_TZ=";

/// The schedule of a job that runs only on request.
pub(crate) const NEVER: &str = "never";

const TEXT_BYTES_MAX: usize = 512;

/// A time 30 years before the last year that the cron library searches. Dates and weekdays repeat
/// within 28 years, so a search from here finds any schedule that ever occurs. For an impossible
/// date, it gives up a hundred times sooner than a search from the present.
const LAST_CYCLE: i64 = (croner::YEAR_UPPER_LIMIT as i64 - 30 - 1970) * 31_556_952;

/// Returns the first time after `now` at which a service runs, if it is a scheduled job.
pub fn next_run(service: &Service, now: i64) -> Option<i64> {
    let schedule = Schedule::parse(task::schedule(service)?).ok()?;
    if Workload::of(service).goal == Goal::Stopped {
        return None;
    }
    schedule.next_after(now)
}

/// The times at which a job runs.
///
/// A fixed time of day occurs exactly once on a day with a daylight saving change. A skipped time
/// occurs when the gap ends, and a repeated time at its first occurrence. A schedule with `*` or a
/// step in its time fields keeps its interval instead.
#[derive(Debug)]
pub struct Schedule {
    /// The parsed cron expression, or `None` for a job that runs only on request.
    cron: Option<Cron>,
    zone: TimeZone,
}

impl Schedule {
    /// Parses an optional `CRON_TZ=ZONE`, which defaults to UTC, followed by five fields, six with
    /// leading seconds, a name such as `@daily`, or `never`.
    pub fn parse(text: &str) -> Result<Schedule, Invalid> {
        if text.len() > TEXT_BYTES_MAX {
            let reason = format!("the schedule is longer than {TEXT_BYTES_MAX} bytes");
            return Err(Invalid(reason));
        }

        let (zone, fields) = match text.trim_start().strip_prefix(ZONE_PREFIX) {
            Some(rest) => rest.split_once(char::is_whitespace).unwrap_or((rest, "")),
            None => ("UTC", text),
        };
        let zone = find_zone(tz::db(), zone).ok_or_else(|| unknown_zone(zone))?;
        if fields.trim().eq_ignore_ascii_case(NEVER) {
            return Ok(Schedule { cron: None, zone });
        }

        let parser = CronParser::builder()
            .year(Year::Disallowed)
            .fixed_time_rule(FixedTimeRule::NoWildcard)
            .build();
        let cron = parser.parse(fields).map_err(|error| {
            // A guess at an invalid field could make the job run far too often, so we make none.
            if let Some(corrected) = with_zone_prefix(&parser, fields) {
                return Invalid(format!("{text:?} is not a schedule; write {corrected:?}"));
            }
            Invalid(format!(
                "{text:?} is not a schedule ({}); write [{ZONE_PREFIX}ZONE] [SECOND] MINUTE HOUR \
                 DAY MONTH WEEKDAY, such as \"0 3 * * *\" for 03:00 each day",
                error.to_string().trim_end_matches('.'),
            ))
        })?;
        Ok(Schedule {
            cron: Some(cron),
            zone,
        })
    }

    pub(crate) fn is_never(&self) -> bool {
        self.cron.is_none()
    }

    /// Returns whether a valid schedule has a field for seconds.
    pub(crate) fn has_seconds(text: &str) -> bool {
        let words = text.split_whitespace();
        words.filter(|word| !word.starts_with(ZONE_PREFIX)).count() > 5
    }

    /// Validates a schedule, which must have a time after `now` unless it is `never`.
    pub(crate) fn check(text: &str, now: i64) -> Result<(), Invalid> {
        let schedule = Schedule::parse(text)?;
        if schedule.is_never() {
            return Ok(());
        }
        if schedule.next_after(LAST_CYCLE).is_none() || schedule.next_after(now).is_none() {
            return Err(Invalid(format!(
                "schedule {text:?} never occurs; check its date"
            )));
        }
        Ok(())
    }

    /// Returns the first scheduled time after `time`, if there is one.
    pub fn next_after(&self, time: i64) -> Option<i64> {
        let start = Timestamp::from_second(time).ok()?;
        let start = start.to_zoned_datetime(self.zone.clone());
        let next = self
            .cron
            .as_ref()?
            .find_next_occurrence(&start, false)
            .ok()?;
        Some(next.timestamp().as_second()).filter(|next| *next > time)
    }

    /// Returns the last occurrence in the range `(after, until]`. The cost is linear in the number
    /// of occurrences in that range.
    pub(crate) fn last_in(&self, after: i64, until: i64) -> Option<i64> {
        let times = std::iter::successors(self.next_after(after), |time| self.next_after(*time));
        times.take_while(|time| *time <= until).last()
    }
}

/// Looks up a zone in the host's database, which may be newer than ours, and then in the bundled one.
/// A job must run whichever manager leads, but Debian 13, for example, lacks `US/Eastern`.
fn find_zone(host: &TimeZoneDatabase, name: &str) -> Option<TimeZone> {
    let bundled = |_| TimeZoneDatabase::bundled().get(name);
    host.get(name).or_else(bundled).ok()
}

fn unknown_zone(name: &str) -> Invalid {
    let database = TimeZoneDatabase::bundled();
    let zones: Vec<String> = database.available().map(|zone| zone.to_string()).collect();
    let city = format!("/{name}");
    let zones = zones.iter().map(String::as_str);
    let zone = zones.clone().find(|zone| zone.ends_with(&city));
    let zone = zone.unwrap_or_else(|| nearest(name, zones));
    Invalid(format!("unknown time zone {name:?}; did you mean {zone}?"))
}

/// Corrects a schedule whose only fault is the way in which it names its zone, as with `TZ=`.
fn with_zone_prefix(parser: &CronParser, text: &str) -> Option<String> {
    let (first, fields) = text.trim().split_once(char::is_whitespace)?;
    let zone = first.rsplit('=').next()?;
    let is_valid = find_zone(tz::db(), zone).is_some() && parser.parse(fields).is_ok();
    is_valid.then(|| format!("{ZONE_PREFIX}{zone} {fields}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the first `count` times after `start`, as the UTC day and time.
    fn times(text: &str, start: &str, count: usize) -> Vec<String> {
        let schedule = Schedule::parse(text).unwrap();
        let mut time = start.parse::<Timestamp>().unwrap().as_second();
        let mut next = || {
            time = schedule.next_after(time).unwrap();
            crate::api::time::rfc3339_secs(time)[8..19].to_owned()
        };
        (0..count).map(|_| next()).collect()
    }

    #[test]
    fn fields_are_read_in_the_zone() {
        let start = "2025-01-10T12:00:00Z";
        assert_eq!(times("0 3 * * *", start, 1), ["11T03:00:00"]);
        assert_eq!(times("@daily", start, 1), ["11T00:00:00"]);
        let berlin = "CRON_TZ=Europe/Berlin 0 3 * * MON";
        assert_eq!(times(berlin, start, 1), ["13T02:00:00"]);
        assert!(Schedule::check("0 0 * 2 MON#5", 1_700_000_000).is_ok());
        let seconds = times("*/10 * * * * *", start, 2);
        assert_eq!(seconds, ["10T12:00:10", "10T12:00:20"]);
    }

    /// In 2025, Berlin skips 02:00 to 03:00 on March 30, and repeats that hour on October 26.
    #[test]
    fn fixed_time_occurs_once_when_the_offset_changes() {
        let (spring, autumn) = ("2025-03-29T23:45:00Z", "2025-10-25T23:45:00Z");
        let daily = "CRON_TZ=Europe/Berlin 30 2 * * *";
        assert_eq!(times(daily, spring, 2), ["30T01:00:00", "31T00:30:00"]);
        assert_eq!(times(daily, autumn, 2), ["26T00:30:00", "27T01:30:00"]);
        let twice = "CRON_TZ=Europe/Berlin 30 2,14 * * *";
        assert_eq!(times(twice, autumn, 2), ["26T00:30:00", "26T13:30:00"]);
        let hourly = "CRON_TZ=Europe/Berlin 30 * * * *";
        let expected = ["26T00:30:00", "26T01:30:00", "26T02:30:00"];
        assert_eq!(times(hourly, autumn, 3), expected);
        assert_eq!(times(hourly, spring, 2), ["30T00:30:00", "30T01:30:00"]);
    }

    #[test]
    fn zone_that_the_host_lacks_is_bundled() {
        let zone = find_zone(&TimeZoneDatabase::none(), "US/Eastern").unwrap();
        assert_eq!(zone.to_offset(Timestamp::UNIX_EPOCH).seconds(), -5 * 3600);
        let schedule = "CRON_TZ=US/Eastern 0 3 * * *";
        assert_eq!(times(schedule, "2025-01-10T12:00:00Z", 1), ["11T08:00:00"]);
    }

    #[test]
    fn errors_correct_only_what_is_certain() {
        let in_berlin = r#"write "CRON_TZ=Europe/Berlin 0 3 * * *""#;
        let example = r#"such as "0 3 * * *" for 03:00 each day"#;
        for (text, expected) in [
            ("TZ=Europe/Berlin 0 3 * * *", in_berlin),
            ("cron_tz=Europe/Berlin 0 3 * * *", in_berlin),
            ("Europe/Berlin 0 3 * * *", in_berlin),
            ("TZ=Nowhere 0 3 * * *", example),
            ("0 3 * *", example),
            ("0 25 * * MON", example),
            ("0 0 3 * * * 2030", example),
            ("", "is not a schedule"),
            ("CRON_TZ=UTC", "is not a schedule"),
            ("*/0 * * * *", "is not a schedule"),
            ("CRON_TZ=Europe/Berln @daily", "mean Europe/Berlin?"),
            ("CRON_TZ=Berlin @daily", "mean Europe/Berlin?"),
            ("CRON_TZ=../../etc/passwd @daily", "unknown time zone"),
            ("0 0 31 2 *", "never occurs"),
            // Each second of this hour is skipped, and takes a step of the search.
            ("CRON_TZ=Europe/Berlin * * 2 * 3 0L", "never occurs"),
            (&"1,".repeat(300), "longer than 512 bytes"),
        ] {
            let error = Schedule::check(text, 1_700_000_000).unwrap_err().0;
            assert!(error.contains(expected), "{text}: {error}");
        }
    }

    proptest::proptest! {
        #[test]
        fn no_input_panics(text in r"([-0-9*/,#?+LWé]{1,3} ){4,5}[-0-9*/,#?+LWé]{1,4}", now: i64) {
            let _ = Schedule::check(&text, now);
            let _ = Schedule::check(&text, 1_700_000_000);
        }
    }
}
