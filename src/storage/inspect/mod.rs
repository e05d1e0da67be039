//! Offline inspection and integrity checks, used by `swarm-db`.
//!
//! An [`Inspection`] opens the database and the raft log read-only. If one part is corrupt, the
//! others remain available, and unreadable rows are always reported rather than skipped. Listings
//! contain only IDs, names and states, never secrets.
//!
//! There are three levels of checking: [`verify`] covers checksums and authentication tags,
//! [`check`] compares indexes with objects, and [`state_hash`] compares replicas with each other.

pub mod check;
mod diff;
mod entries;
mod lookup;
pub(crate) mod state_hash;
mod stats;
#[cfg(test)]
mod tests;
pub mod verify;

use std::fs;
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::sync::Arc;

use serde::Serialize;

use super::backup::checkpoints::{self, CheckpointMetadata};
use super::crypto::seal::DekRing;
use super::db::Db;
use super::log::scan::{self, Queue};
use super::log::{LogPosition, Overlay, RESTORED_MARKER, RaftLog};
use super::recovery::{self, OpenError, RaftStoreOptions, ReadOnlyStores};
use super::snapshot;
use super::snapshot::OutgoingSnapshot;
use super::state_dir::StateDir;
use super::tables::rows;
use super::{AnyObject, StoreError, Table};
use crate::api::time::rfc3339_secs;
use crate::api::types::{NodeRole, TaskState};

pub use super::membership::GroupMember;
pub use super::tables::diff::{Difference, Side, Summary as DiffSummary};
pub use diff::diff;
pub use entries::{EntryLine, MemberChange};
pub use lookup::{check_lookup, index_by_name};
pub use stats::Stats;

/// A state directory opened read-only.
pub struct Inspection {
    dir: StateDir,
    stores: ReadOnlyStores,
}

/// A summary of a state directory, excluding its objects.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Report {
    pub state_dir: String,
    pub startup: StartupStatus,
    pub log: Part<LogReport>,
    pub database: Part<DbReport>,
    /// Retained checkpoints, oldest first.
    pub checkpoints: Vec<CheckpointReport>,
}

/// A retained checkpoint. Its path can be inspected like a state directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct CheckpointReport {
    pub path: String,
    /// RFC 3339.
    pub created: String,
    #[serde(flatten)]
    pub label: CheckpointMetadata,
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
    pub first: u64,
    pub last: u64,
    pub last_term: u64,
    pub files: usize,
    pub bytes: u64,
    /// ID of the data key that sealed the newest entry.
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
    /// The schema version.
    pub layout: u32,
    /// Release that created it.
    pub created_by: String,
    pub applied: u64,
    pub applied_term: u64,
    pub bytes: u64,
    pub members: Vec<GroupMember>,
    /// Raft IDs of removed members.
    pub removed: Vec<u64>,
}

/// An object in a listing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ObjectLine {
    pub id: String,
    /// Empty if it has none.
    pub name: String,
    /// A short description of its state.
    pub detail: String,
    /// The version for optimistic concurrency control.
    pub version: u64,
    /// RFC 3339; empty if unknown.
    pub updated: String,
}

impl Inspection {
    /// Opens the raft data of a directory that no node is using.
    pub fn open(
        dir: StateDir,
        ring: &DekRing,
        options: &RaftStoreOptions,
    ) -> Result<Inspection, OpenError> {
        let stores = ReadOnlyStores::open(&dir, ring, options)?;
        Ok(Inspection { dir, stores })
    }

    pub fn report(&self) -> Report {
        Report {
            state_dir: self.dir.path().display().to_string(),
            startup: self.startup(),
            log: report_part(&self.stores.log, |log| Ok(self.log_report(log))),
            database: report_part(&self.stores.db, |db| self.db_report(db)),
            checkpoints: self.checkpoints(),
        }
    }

    /// Returns the raft log's first index, or 1 if the log is unreadable.
    pub fn first_index(&self) -> u64 {
        self.stores.log.as_ref().map_or(1, RaftLog::first_index)
    }

    pub(crate) fn term_at(&self, index: u64) -> Option<u64> {
        self.stores.log.as_ref().ok()?.term(index).ok()
    }

    /// Returns whether this is a backup, a checkpoint, or a restored backup that was never started.
    pub fn is_backup(&self) -> bool {
        super::recovery::missing_log_reason(&self.dir).is_some()
            || self
                .stores
                .log
                .as_ref()
                .is_ok_and(|log| matches!(log.marker(RESTORED_MARKER), Ok(Some(_))))
    }

    /// Returns problems that do not prevent a start. Reads the whole raft log.
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        if snapshot::space_needed_to_install(&self.dir) > 0 {
            warnings.push(
                "snapshot install pending: the next start replaces the state shown here".to_owned(),
            );
        }
        if let (Ok(log), Ok(_)) = (&self.stores.log, &self.stores.status)
            && let Err((index, _)) = log.verify(log.first_index())
        {
            warnings.push(format!(
                "log entry {index} is corrupt, but already applied; see `swarm-db verify`"
            ));
        }
        warnings
    }

    /// Returns the ID of the recovery epoch (see `storage::safety`), if the log is readable.
    pub fn epoch(&self) -> Option<u64> {
        Some(self.stores.log.as_ref().ok()?.epoch().ok()?.id)
    }

    fn checkpoints(&self) -> Vec<CheckpointReport> {
        // `Report::startup` already reports an unreadable directory.
        let listed = checkpoints::list(&self.dir).unwrap_or_default();
        let reports = listed.into_iter().map(|(path, label)| CheckpointReport {
            path: path.display().to_string(),
            created: rfc3339_secs(i64::try_from(label.created_unix_s).unwrap_or_default()),
            label,
        });
        reports.collect()
    }

    fn startup(&self) -> StartupStatus {
        let text = match (&self.stores.status, &self.stores.log) {
            (Ok(_), Ok(log)) if log.identity().is_none() => {
                "empty: no manager has used this directory yet".into()
            }
            (Ok(LogPosition { index, .. }), Ok(log)) => {
                match log.last_index().saturating_sub(*index) {
                    0 => format!("OK (applied index {index})"),
                    unapplied => {
                        format!("OK (applied index {index}, {unapplied} unapplied log entries)")
                    }
                }
            }
            (Err(error), _) | (_, Err(error)) => error.to_string(),
        };
        let usable = self.stores.status.is_ok();
        StartupStatus { usable, text }
    }

    fn log_report(&self, log: &RaftLog<Overlay>) -> LogReport {
        let state = log.hard_state();
        let LogPosition { index, term } = log.last();
        let files = [Queue::Append, Queue::Rewrite].map(|queue| scan::list(log.dir(), queue));
        LogReport {
            member: log.identity().map(|identity| MemberReport {
                raft_id: identity.raft_id,
                node_id: identity.node_id.clone(),
                cluster_id: identity.cluster_id.clone(),
                address: identity.address.clone(),
                created: rfc3339_secs(identity.created_unix_s as i64),
            }),
            term: state.term,
            vote: state.vote,
            commit: state.commit,
            first: log.first_index(),
            last: index,
            last_term: term,
            files: files.iter().flatten().map(Vec::len).sum(),
            bytes: log.size_bytes(),
            key_id: log
                .last_entry_key_id()
                .map_or_else(String::new, |id| id.to_string()),
        }
    }

    fn db_report(&self, db: &Arc<Db>) -> Result<DbReport, String> {
        let text = |error: StoreError| error.to_string();
        let applied = db.applied().map_err(|error| error.to_string())?;
        let membership = rows::read_membership(&db.view()).map_err(text)?;
        Ok(DbReport {
            path: db.path().display().to_string(),
            layout: db.schema().version,
            created_by: db.schema().created_by.clone(),
            applied: applied.index,
            applied_term: applied.term,
            bytes: super::files::total_file_bytes(db.path(), ""),
            members: GroupMember::list(&membership),
            removed: membership.removed,
        })
    }

    pub fn dir(&self) -> &StateDir {
        &self.dir
    }

    pub(super) fn opened_database(&self) -> Option<&Arc<Db>> {
        self.stores.db.as_ref().ok()
    }

    /// Lists databases that were replaced or left by an interrupted snapshot install.
    pub(super) fn unused_databases(&self) -> Vec<PathBuf> {
        let active = recovery::active_database(&self.dir).ok().flatten();
        let entries = fs::read_dir(self.dir.raft_db()).into_iter().flatten();
        let paths = entries.flatten().map(|entry| entry.path());
        let mut unused: Vec<PathBuf> = paths
            .filter(|path| path.is_dir() && Some(path) != active.as_ref())
            .collect();
        unused.sort();
        unused
    }

    /// Describes the first corruption in the raft log's files, if any.
    pub fn log_corruption(&self) -> Result<Option<String>, OpenError> {
        let applied = self
            .stores
            .status
            .as_ref()
            .map_or(0, |applied| applied.index);
        let corruption = recovery::scan_log(&self.dir, applied)?.corruption;
        Ok(corruption.map(|corruption| corruption.to_string()))
    }

    pub fn check_database_open(&self) -> Result<(), StoreError> {
        self.require_database().map(drop)
    }

    fn require_database(&self) -> Result<&Arc<Db>, StoreError> {
        let db = self.stores.db.as_ref();
        db.map_err(|error| StoreError::corrupt(error.to_string()))
    }

    /// Returns a snapshot for export in SwarmKit's format.
    pub fn snapshot(&self) -> Result<OutgoingSnapshot, StoreError> {
        OutgoingSnapshot::from_database(self.require_database()?)
    }

    /// Streams a table's objects, or their read errors, to `f` in ID order. Returns an error if the
    /// scan itself fails, but yields nothing if the database could not be opened.
    pub fn each_object(
        &self,
        table: Table,
        mut f: impl FnMut(Result<AnyObject, StoreError>) -> ControlFlow<()>,
    ) -> Result<(), StoreError> {
        let Ok(db) = &self.stores.db else {
            return Ok(());
        };
        let view = db.view();
        let mut cursor = rows::scan(&view, table);
        while let Some((key, sealed)) = cursor.next_row()? {
            let object = rows::open_object(db, key, sealed);
            if f(object).is_break() {
                break;
            }
        }
        Ok(())
    }

    /// Checks the indexes against the rows.
    pub fn check(&self) -> Result<check::Report, StoreError> {
        check::check(&self.require_database()?.view())
    }

    /// Counts a table's rows, including unreadable ones. Returns 0 if the database did not open.
    pub fn count(&self, table: Table) -> Result<u64, StoreError> {
        let Ok(db) = &self.stores.db else {
            return Ok(0);
        };
        let view = db.view();
        let mut cursor = rows::scan(&view, table);
        let mut count = 0;
        while cursor.next_row()?.is_some() {
            count += 1;
        }
        Ok(count)
    }
}

/// Summarizes an object for a listing.
pub fn line(object: &AnyObject) -> ObjectLine {
    let meta = object.meta().copied().unwrap_or_default();
    let updated = meta.updated_at.map(|time| rfc3339_secs(time.seconds));
    ObjectLine {
        id: object.id().to_owned(),
        name: object.name().unwrap_or_default().into_owned(),
        detail: detail(object),
        version: meta.version.unwrap_or_default().index,
        updated: updated.unwrap_or_default(),
    }
}

/// Describes an object's state in a few words.
fn detail(object: &AnyObject) -> String {
    match object {
        AnyObject::Node(node) => {
            let role = NodeRole::try_from(node.role).map_or("unknown", |role| role.as_str_name());
            let status = node.status.as_ref();
            let state = status.map_or("unknown", |status| status.state().as_str_name());
            let address = status.map_or("", |status| status.addr.as_str());
            format!("{role} {state} {address}").trim_end().to_owned()
        }
        AnyObject::Task(task) => {
            let observed = task.status().state;
            let name =
                |state| TaskState::try_from(state).map_or("unknown", |state| state.as_str_name());
            let node = match task.node_id.as_str() {
                "" => String::new(),
                id => format!(" on {id}"),
            };
            format!(
                "{}, desired {}{node}",
                name(observed),
                name(task.desired_state)
            )
        }
        AnyObject::Service(service) => {
            let mode = service.spec().mode.as_ref();
            mode.map_or_else(String::new, service_mode)
        }
        AnyObject::Secret(secret) => format!("{} bytes", secret.spec().data.len()),
        AnyObject::Config(config) => format!("{} bytes", config.spec().data.len()),
        AnyObject::Resource(resource) => resource.kind.clone(),
        AnyObject::Network(network) => network.driver_state().name.clone(),
        AnyObject::Cluster(_) | AnyObject::Extension(_) | AnyObject::Volume(_) => String::new(),
    }
}

fn service_mode(mode: &crate::api::types::service_spec::Mode) -> String {
    use crate::api::types::service_spec::Mode;
    match mode {
        Mode::Replicated(replicated) => format!("replicated {}", replicated.replicas),
        Mode::Global(_) => "global".into(),
        Mode::ReplicatedJob(job) => format!("replicated job {}", job.total_completions),
        Mode::GlobalJob(_) => "global job".into(),
    }
}

fn report_part<T, R>(
    opened: &Result<T, OpenError>,
    report: impl FnOnce(&T) -> Result<R, String>,
) -> Part<R> {
    match opened
        .as_ref()
        .map_err(ToString::to_string)
        .and_then(report)
    {
        Ok(report) => Part::Read(report),
        Err(reason) => Part::Unreadable(reason),
    }
}
