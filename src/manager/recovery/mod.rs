//! Support for forced recovery: the dry run, the fence and split-brain detection.

pub(super) mod monitor;
pub(super) mod stored_fence;

use std::fmt;
use std::time::{Duration, SystemTime};

use raft_engine::env::FileSystem;

use super::error::ManagerError;
use crate::api::pair;
use crate::api::types::{Node, RaftMember};
use crate::raft::ForcePlan;
use crate::storage::crypto::seal::DekRing;
use crate::storage::dir::remedy::Remedy;
use crate::storage::dir::state_dir::StateDir;
use crate::storage::log::{RESTORED_MARKER, RaftLog, WatermarkFile, files_modified_at};
use crate::storage::open::{RaftStoreOptions, ReadOnlyStores};
use crate::storage::{Store, Table};

/// A description of the data that a forced recovery keeps, by which an operator chooses a survivor.
#[derive(Debug)]
pub struct Preview {
    pub(super) plan: ForcePlan,
    /// The ID under which clients list this manager.
    node_id: String,
    epoch: u64,
    /// The address of the recovered manager that has fenced this one.
    fenced_by: Option<String>,
    /// All members but this manager, with their hosts.
    members_to_remove: Vec<(RaftMember, Host)>,
    /// The approximate time of the last entry.
    last_write: Option<SystemTime>,
    /// The number of objects in each table at the applied index.
    objects: [(Table, u64); Table::ALL.len()],
}

/// A manager as `docker node ls` shows it, where a pair has the ID and the name of its Engine.
#[derive(Debug)]
struct Host {
    node_id: String,
    hostname: Option<String>,
}

impl Host {
    fn of(store: &Store, manager_id: &str) -> Host {
        let get = |id: &str| store.view(|tx| tx.get::<Node>(id)).ok().flatten();
        let manager = get(manager_id);
        let engine = manager.as_deref().and_then(pair::engine_id).and_then(get);
        match engine.or(manager) {
            Some(node) => Host {
                node_id: node.id.clone(),
                hostname: node
                    .description
                    .as_ref()
                    .map(|description| description.hostname.clone()),
            },
            None => Host {
                node_id: manager_id.to_owned(),
                hostname: None,
            },
        }
    }
}

impl Preview {
    /// Plans a forced recovery without changing the directory. Does blocking I/O, and may fail
    /// spuriously while a manager writes.
    pub(crate) fn read(dir: &StateDir, ring: &DekRing) -> Result<Preview, ManagerError> {
        let read = || -> Result<_, ManagerError> {
            let stores = ReadOnlyStores::open(dir, ring, &RaftStoreOptions::default())?;
            stores.status?;
            Preview::new(dir, &stores.log?, &Store::open(stores.db?)?)
        };
        read().map_err(|error| advise_salvage(error, dir))
    }

    /// Plans a forced recovery. Fails if the data is corrupt or incomplete.
    pub(super) fn new<F: FileSystem>(
        dir: &StateDir,
        log: &RaftLog<F>,
        store: &Store,
    ) -> Result<Preview, ManagerError> {
        let check = || -> Result<_, ManagerError> {
            store.db().verify_tables()?;
            let plan = ForcePlan::new(log, &store.membership(), store.applied())?;
            plan.check_complete()?;
            Ok(plan)
        };
        let plan = check().map_err(|error| advise_salvage(error, dir))?;

        let members = plan.members.iter();
        let others = members.filter(|member| member.node_id != plan.identity.node_id);

        // The files of a restored backup are new, but its identity has the time of the backup.
        let last_write = if log.marker(RESTORED_MARKER)?.is_some() {
            SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(plan.identity.created_unix_s))
        } else if WatermarkFile::read(&dir.raft_watermark())
            .is_ok_and(|it| it.last.index < log.last_index())
        {
            files_modified_at(dir)
        } else {
            last_write(dir)
        };

        let fence = stored_fence::read(dir, plan.identity.raft_id);
        Ok(Preview {
            node_id: Host::of(store, &plan.identity.node_id).node_id,
            fenced_by: fence.successor().map(|successor| successor.addr.clone()),
            epoch: log.epoch()?.id,
            members_to_remove: others
                .map(|member| (member.clone(), Host::of(store, &member.node_id)))
                .collect(),
            last_write,
            objects: Table::ALL.map(|table| (table, store.len(table))),
            plan,
        })
    }
}

impl fmt::Display for Preview {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let last = &self.plan.last;
        writeln!(f, "Node {}, epoch {:x}", self.node_id, self.epoch)?;
        write!(f, "Last entry: term {}, index {}", last.term, last.index)?;
        if let Some(age) = self.last_write.and_then(|time| time.elapsed().ok()) {
            let age = humantime::format_duration(Duration::from_secs(age.as_secs()));
            write!(f, ", written about {age} ago")?;
        }
        writeln!(f)?;

        if let Some(addr) = &self.fenced_by {
            writeln!(
                f,
                "Warning: the cluster was already recovered at {addr}. Its writes are not in this \
                 data, and its managers must rejoin before they start again."
            )?;
        }
        if self.plan.is_diverged {
            writeln!(
                f,
                "Warning: this manager's data differed from that of the majority. A recovery keeps \
                 the difference, which may undo a deploy, so check the services afterwards."
            )?;
        }

        if let count @ 1.. = self.plan.uncertain_entries {
            writeln!(f, "Entries of unknown outcome, which are kept: {count}")?;
        }
        let objects = self.objects.iter().filter(|(_, count)| *count > 0);
        let objects = objects.map(|(table, count)| format!("{} {count}", table.name()));
        writeln!(f, "Objects: {}", objects.collect::<Vec<_>>().join(", "))?;

        if self.members_to_remove.is_empty() {
            return Ok(());
        }
        writeln!(f, "Managers to remove: {}", self.members_to_remove.len())?;
        for (member, Host { node_id, hostname }) in &self.members_to_remove {
            let host = hostname.as_deref().unwrap_or("unknown");
            let addr = &member.addr;
            writeln!(f, "  node {node_id}  address {addr}  host {host}")?;
        }
        writeln!(
            f,
            "Of the managers in one epoch, recover the one with the highest term, and among those \
             the highest index.\nAfterwards, `swarmctl cluster status` shows how to rejoin on each \
             former manager that returns. An Engine chooses at random among the managers that it \
             knew, including lost ones, so any node, also this one, may need a minute to become \
             Ready. Its containers keep running."
        )
    }
}

fn advise_salvage(error: ManagerError, dir: &StateDir) -> ManagerError {
    if error.is_corruption() {
        return error.advise(Remedy::Salvage, dir.path());
    }
    error
}

/// Returns the modification time of the watermark, which follows the end of the raft log.
pub fn last_write(dir: &StateDir) -> Option<SystemTime> {
    dir.raft_watermark().metadata().ok()?.modified().ok()
}

/// Returns whether a stored fence keeps the member `raft_id` out of elections.
pub fn is_fenced(dir: &StateDir, raft_id: u64) -> bool {
    stored_fence::read(dir, raft_id).is_raised()
}
