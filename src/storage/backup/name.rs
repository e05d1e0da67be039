//! Backup directory names, which encode the node ID and start time.

use std::fmt;

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::Offset;

use super::error::BackupError;

const PREFIX: &str = "backup-";
/// The name suffix of a backup in progress.
const PARTIAL_SUFFIX: &str = ".partial";
/// UTC, to the millisecond; the names of one node's backups sort by time.
const TIME_FORMAT: &str = "%Y%m%dT%H%M%S-%3f";
/// Longest node ID in a name.
const NODE_ID_BYTES_MAX: usize = 64;

/// The name of one backup, finished or not.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackupName {
    pub node_id: String,
    /// The start time, to the millisecond.
    pub started_at: Timestamp,
    /// True if the backup is unfinished.
    pub partial: bool,
}

impl BackupName {
    /// Creates the final name of a backup that starts at `now`.
    pub fn new(node_id: &str, now: Timestamp) -> Result<BackupName, BackupError> {
        if !is_valid_node_id(node_id) {
            let reason = format!("the node ID {node_id:?} is not valid in a file name");
            return Err(BackupError::Keys(reason));
        }
        Ok(BackupName {
            node_id: node_id.to_owned(),
            started_at: Timestamp::from_millisecond(now.as_millisecond()).unwrap_or(now),
            partial: false,
        })
    }

    /// Parses a directory name. Returns `None` if it is not a backup name.
    pub fn parse(name: &str) -> Option<BackupName> {
        let rest = name.strip_prefix(PREFIX)?;
        let partial = rest.ends_with(PARTIAL_SUFFIX);
        let rest = rest.strip_suffix(PARTIAL_SUFFIX).unwrap_or(rest);
        let (node_id, timestamp) = rest.split_once('-')?;
        let started_at = DateTime::strptime(TIME_FORMAT, timestamp).ok()?;
        let parsed = BackupName {
            node_id: node_id.to_owned(),
            started_at: Offset::UTC.to_timestamp(started_at).ok()?,
            partial,
        };
        // The parser also accepts other spellings of a time, and retention must not remove those.
        (is_valid_node_id(node_id) && parsed.to_string() == name).then_some(parsed)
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
        let timestamp = self.started_at.strftime(TIME_FORMAT);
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
        let now = Timestamp::from_nanosecond(1_700_000_000_123_456_789).unwrap();
        let name = BackupName::new("abc123", now).unwrap();
        assert_eq!(name.to_string(), "backup-abc123-20231114T221320-123");
        assert_eq!(BackupName::parse(&name.to_string()), Some(name.clone()));
        assert!(BackupName::parse("backup-abc123-20231114T221320-000").is_some());
        let partial = name.partial();
        assert_eq!(BackupName::parse(&partial.to_string()), Some(partial));
        for foreign in [
            "backup-abc123",
            "backup-abc123-20231114T221320-123.tmp",
            "backup-abc123-20231114T221320-1234",
            "backup-abc123-20231114T221320-12",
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
