//! Backup directory names, which encode the node ID and start time.

use std::fmt;

use time::format_description::BorrowedFormatItem;
use time::macros::format_description;
use time::{OffsetDateTime, PrimitiveDateTime};

use super::error::BackupError;

const PREFIX: &str = "backup-";
/// The name suffix of a backup in progress.
const PARTIAL_SUFFIX: &str = ".partial";
/// UTC, to the millisecond; the names of one node's backups sort by time.
const TIME_FORMAT: &[BorrowedFormatItem<'_>] =
    format_description!("[year][month][day]T[hour][minute][second]-[subsecond digits:3]");
/// Longest node ID in a name.
const NODE_ID_BYTES_MAX: usize = 64;

/// The name of one backup, finished or not.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackupName {
    pub node_id: String,
    /// The start time, to the millisecond.
    pub started_at: OffsetDateTime,
    /// True if the backup is unfinished.
    pub partial: bool,
}

impl BackupName {
    /// Creates the final name of a backup that starts at `now`.
    pub fn new(node_id: &str, now: OffsetDateTime) -> Result<BackupName, BackupError> {
        if !is_valid_node_id(node_id) {
            let reason = format!("the node ID {node_id:?} is not valid in a file name");
            return Err(BackupError::Keys(reason));
        }
        Ok(BackupName {
            node_id: node_id.to_owned(),
            started_at: now.replace_millisecond(now.millisecond()).unwrap_or(now),
            partial: false,
        })
    }

    /// Parses a directory name. Returns `None` if it is not a backup name.
    pub fn parse(name: &str) -> Option<BackupName> {
        let rest = name.strip_prefix(PREFIX)?;
        let partial = rest.ends_with(PARTIAL_SUFFIX);
        let rest = rest.strip_suffix(PARTIAL_SUFFIX).unwrap_or(rest);
        let (node_id, timestamp) = rest.split_once('-')?;
        let started_at = PrimitiveDateTime::parse(timestamp, TIME_FORMAT).ok()?;
        is_valid_node_id(node_id).then(|| BackupName {
            node_id: node_id.to_owned(),
            started_at: started_at.assume_utc(),
            partial,
        })
    }

    /// Returns the name used while the backup is being written.
    pub(crate) fn partial(&self) -> BackupName {
        BackupName {
            partial: true,
            ..self.clone()
        }
    }
}

impl fmt::Display for BackupName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let timestamp = self.started_at.format(TIME_FORMAT);
        let timestamp = timestamp.map_err(|_| fmt::Error)?;
        let suffix = if self.partial { PARTIAL_SUFFIX } else { "" };
        write!(f, "{PREFIX}{}-{timestamp}{suffix}", self.node_id)
    }
}

fn is_valid_node_id(text: &str) -> bool {
    (1..=NODE_ID_BYTES_MAX).contains(&text.len())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_round_trip_and_foreign_names_are_rejected() {
        let now = OffsetDateTime::from_unix_timestamp_nanos(1_700_000_000_123_456_789).unwrap();
        let name = BackupName::new("abc123", now).unwrap();
        assert_eq!(name.to_string(), "backup-abc123-20231114T221320-123");
        assert_eq!(BackupName::parse(&name.to_string()), Some(name.clone()));
        let partial = name.partial();
        assert_eq!(BackupName::parse(&partial.to_string()), Some(partial));
        for foreign in [
            "backup-abc123",
            "backup-abc123-20231114T221320-123.tmp",
            "backup--20231114T221320-123",
            "backup-a/c-20231114T221320-123",
            "my-backup-abc123-20231114T221320-123",
            "backup-abc123-20231314T221320-123", // Month 13.
        ] {
            assert_eq!(BackupName::parse(foreign), None, "{foreign}");
        }
        assert!(BackupName::new("../x", now).is_err());
    }
}
