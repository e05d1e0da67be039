//! The cluster, host and time that a directory comes from, with which `inspect` opens.

use serde::Serialize;

use crate::directory::Directory;
use crate::hostnames::Hostnames;
use swarm_manager::api::time;
use swarm_manager::identity::enroll::start::read_subject;
use swarm_manager::manager::recovery::last_write;
use swarm_manager::storage::backup::Backup;
use swarm_manager::storage::inspect::{LogReport, Part, Report};

/// The number of entries at the end of the log that are searched for a timestamp.
const SEARCHED_ENTRIES: u64 = 64;

/// The origin of a state directory or backup. Times are in RFC 3339. Damage can make any part
/// unknown.
#[derive(Default, Serialize)]
pub struct Origin {
    cluster_id: Option<String>,
    node_id: Option<String>,
    host: Option<String>,
    /// Set for a backup, and for a restored backup that was never started.
    backed_up: Option<String>,
    last_write: Option<String>,
}

impl Origin {
    pub fn read(directory: &Directory, report: &Report, hostnames: &Hostnames) -> Origin {
        let path = directory.dir().path();
        let mut origin = Origin::default();

        // Take the identity from the best source that is readable: a backup's header, the log, or
        // the certificate.
        let plain = Backup::open(path, None).ok();
        if let Some(backup) = directory.source.sealed_backup().or(plain.as_ref()) {
            origin.cluster_id = Some(backup.header.cluster_id.clone());
            origin.node_id = Some(backup.header.node_id.clone());
            origin.host = backup
                .origin
                .as_ref()
                .map(|origin| origin.host.clone())
                .filter(|host| !host.is_empty());
            origin.backed_up = Some(time::rfc3339_secs(backup.header.created_unix_s));
        } else if let Part::Read(LogReport {
            member: Some(member),
            ..
        }) = &report.log
        {
            origin.cluster_id = Some(member.cluster_id.clone());
            origin.node_id = Some(member.node_id.clone());
            origin.backed_up = directory.is_backup().then(|| member.created.clone());
        } else if let Some(subject) = read_subject(path) {
            origin.cluster_id = Some(subject.organization);
            origin.node_id = Some(subject.node_id);
        }

        // Prefer the node's own hostname: a backup of a copied directory can be made on any host.
        if let Some(host) = origin.node_id.as_deref().and_then(|id| hostnames.get(id)) {
            origin.host = Some(host.to_owned());
        }
        if origin.backed_up.is_none() {
            origin.last_write = time_of_last_write(directory, report);
        }
        origin
    }

    /// Returns the names and values of the lines that describe the origin.
    pub fn fields(&self) -> Vec<(&'static str, String)> {
        let text = |value: &Option<String>| value.as_deref().unwrap_or("unknown").to_owned();
        let time = match &self.backed_up {
            Some(time) => ("Backed up", time.clone()),
            None => ("Last write", text(&self.last_write)),
        };
        vec![
            ("Cluster", text(&self.cluster_id)),
            (
                "Host",
                format!("{}, node {}", text(&self.host), text(&self.node_id)),
            ),
            time,
        ]
    }
}

/// Returns the time of the last write. The log is the better source, because copying a directory
/// can change the times of its files. But a corrupt log may have lost its last entries.
fn time_of_last_write(directory: &Directory, report: &Report) -> Option<String> {
    if let Part::Read(log) = &report.log
        && matches!(directory.log_corruption(), Ok(None))
        && let Ok(entries) = directory.entries(log.last.saturating_sub(SEARCHED_ENTRIES)..=log.last)
        && let Some(time) = entries.filter_map(|entry| entry.time).max()
    {
        return Some(time);
    }

    // The files of a Docker Engine's directory have just been converted.
    if directory.docker.is_some() {
        return None;
    }
    let modified = last_write(directory.dir())?;
    Some(time::rfc3339_secs(time::from_system(modified).seconds))
}
