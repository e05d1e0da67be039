//! The summary of a state directory that `swarm-db inspect` prints.

use std::sync::Arc;

use serde::Serialize;

use crate::api::time::rfc3339_secs;
use crate::storage::StoreError;
use crate::storage::db::Db;
use crate::storage::dir::files::total_file_bytes;
use crate::storage::dir::state_dir::{StateDir, is_backup};
use crate::storage::log::scan;
use crate::storage::log::{Overlay, RaftLog};
use crate::storage::membership::GroupMember;
use crate::storage::open::ReadOnlyStores;
use crate::storage::tables::rows;

/// A summary of a state directory, excluding its objects.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Report {
    pub state_dir: String,
    pub startup: StartupStatus,
    pub log: Part<LogReport>,
    pub database: Part<DbReport>,
}

/// The predicted outcome of starting a manager on the directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct StartupStatus {
    pub usable: bool,
    /// A description of the state, or the startup error.
    pub text: String,
}

/// A part of the report, or its read error.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Part<T> {
    Read(T),
    Unreadable(String),
    /// The directory is not meant to have this part. A backup has no raft log.
    Absent,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct LogReport {
    /// `None` if the log belongs to no member yet.
    pub member: Option<MemberReport>,
    pub term: u64,
    /// Raft ID that got this member's vote in this term; 0 for none.
    pub vote: u64,
    /// The persisted commit index, a lower bound on the actual one.
    pub commit: u64,
    /// The indexes of the first and last entry. `last` is below `first` if the log is empty.
    pub first: u64,
    pub last: u64,
    pub last_term: u64,
    pub files: usize,
    pub bytes: u64,
    /// ID of the data key that sealed the newest entry; empty if there is no readable one.
    pub key_id: String,
}

/// The member that the log belongs to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct MemberReport {
    pub raft_id: u64,
    pub node_id: String,
    pub cluster_id: String,
    pub address: String,
    /// RFC 3339.
    pub created: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct DbReport {
    pub path: String,
    /// The version of the database's row and index format.
    pub layout: u32,
    /// The version that created the database.
    pub created_by: String,
    pub applied: u64,
    pub applied_term: u64,
    pub bytes: u64,
    pub members: Vec<GroupMember>,
    /// Raft IDs of removed members.
    pub removed: Vec<u64>,
}

pub(crate) fn build(dir: &StateDir, stores: &ReadOnlyStores) -> Report {
    Report {
        state_dir: dir.path().display().to_string(),
        startup: startup_status(stores),
        log: match &stores.log {
            Ok(log) => Part::Read(log_report(log)),
            Err(_) if is_backup(dir.path()) => Part::Absent,
            Err(error) => Part::Unreadable(error.to_string()),
        },
        database: match stores.db.as_ref().map(db_report) {
            Ok(Ok(report)) => Part::Read(report),
            Ok(Err(error)) => Part::Unreadable(error.to_string()),
            Err(error) => Part::Unreadable(error.to_string()),
        },
    }
}

fn startup_status(stores: &ReadOnlyStores) -> StartupStatus {
    let text = match (
        stores.status.as_ref().map(|applied| applied.index),
        &stores.log,
    ) {
        (Ok(_), Ok(log)) if log.identity().is_none() => {
            "empty: no manager has used this directory yet".into()
        }
        (Ok(index), Ok(log)) => match log.last_index().saturating_sub(index) {
            0 => format!("OK (applied index {index})"),
            unapplied => format!("OK (applied index {index}, {unapplied} unapplied log entries)"),
        },
        (Err(error), _) => error.to_string(),
        (Ok(index), Err(_)) => {
            format!("OK (a backup of entry {index}, which `swarm-db restore` accepts)")
        }
    };
    let usable = stores.status.is_ok();
    StartupStatus { usable, text }
}

fn log_report(log: &RaftLog<Overlay>) -> LogReport {
    let hard_state = log.hard_state();
    let key_id = log.last_entry_key_id();
    LogReport {
        member: log.identity().map(|identity| MemberReport {
            raft_id: identity.raft_id,
            node_id: identity.node_id.clone(),
            cluster_id: identity.cluster_id.clone(),
            address: identity.address.clone(),
            created: rfc3339_secs(identity.created_unix_s as i64),
        }),
        term: hard_state.term,
        vote: hard_state.vote,
        commit: hard_state.commit,
        first: log.first_index(),
        last: log.last_index(),
        last_term: log.last().term,
        files: scan::list_all(log.dir()).map_or(0, |files| files.len()),
        bytes: log.size_bytes(),
        key_id: key_id.map_or_else(String::new, |id| id.to_string()),
    }
}

fn db_report(db: &Arc<Db>) -> Result<DbReport, StoreError> {
    let applied = db.applied()?;
    let membership = rows::read_membership(&db.view())?;
    Ok(DbReport {
        path: db.path().display().to_string(),
        layout: db.schema().version,
        created_by: db.schema().created_by.clone(),
        applied: applied.index,
        applied_term: applied.term,
        bytes: total_file_bytes(db.path(), ""),
        members: GroupMember::list(&membership),
        removed: membership.removed,
    })
}
