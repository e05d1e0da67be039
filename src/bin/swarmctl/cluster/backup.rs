//! `swarmctl backup`: create, list and verify backups.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use clap::Subcommand;
use tonic::transport::Channel;

use crate::context::Context;
use swarm_manager::api::admin::admin_client::AdminClient;
use swarm_manager::api::admin::create_backup_response::Event;
use swarm_manager::api::admin::{
    BackupInfo, BackupSchedule, CreateBackupRequest, ListBackupsRequest, ListBackupsResponse,
    StatusRequest,
};
use swarm_manager::api::time;
use swarm_manager::cells;
use swarm_manager::cli::output::{
    Format, print_data, print_message, print_text, print_text_or_message, sanitize, table,
};
use swarm_manager::cli::passphrase::{PassphraseArgs, warn_if_ca_passphrase_missing};
use swarm_manager::cli::progress::ByteProgress;
use swarm_manager::cli::source::{Source, check_without_key};
use swarm_manager::cli::units::age;
use swarm_manager::cli::verdict;
use swarm_manager::note;
use swarm_manager::raft::QuorumStatus;
use swarm_manager::services::rpc::admin::to_backup_info;
use swarm_manager::storage::backup::{self, Backup};
use swarm_manager::storage::dir::remedy::shell_word;

#[derive(Subcommand)]
pub enum Command {
    /// Back up the running manager and verify the backup
    ///
    /// The backup contains the cluster state, the node's identity and the keys that encrypt its
    /// data. It is written on the manager's host.
    #[command(after_help = "\
Examples:
  swarmctl backup create --dir /var/backups/swarmd
  swarmctl backup create --dir /mnt/offsite --passphrase-file /root/backup.pass

Restore it with `swarm-db restore`. With autolock, keep the current unlock key:
the backup needs it.")]
    Create {
        /// Directory of backups (default: the manager's --backup-dir)
        #[arg(long)]
        dir: Option<PathBuf>,
        #[command(flatten)]
        passphrase: PassphraseArgs,
    },
    /// List backups and the manager's schedule
    #[command(after_help = "\
Examples:
  swarmctl backup ls
  swarmctl backup ls --dir /mnt/offsite --format json

With --dir, no manager is contacted. A sealed backup needs its passphrase, a
locked one an unlock key, and a complete one neither.")]
    Ls {
        /// Directory of backups (default: the manager's --backup-dir)
        #[arg(long)]
        dir: Option<PathBuf>,
    },
    /// Verify that a backup can be restored, without contacting a manager
    #[command(
        after_help = "Example:\n  swarmctl backup verify /var/backups/swarmd/backup-abc-20260101T020000-000"
    )]
    Verify {
        /// Path of the backup
        path: PathBuf,
        #[command(flatten)]
        passphrase: PassphraseArgs,
    },
}

impl Command {
    /// Runs the command if it needs no manager, and returns whether it ran.
    pub fn try_run_offline(&self, format: Format) -> anyhow::Result<bool> {
        match self {
            Command::Ls { dir: Some(dir) } => list_offline(dir, format)?,
            Command::Verify { path, passphrase } => verify(path, passphrase)?,
            _ => return Ok(false),
        }
        Ok(true)
    }
}

pub async fn run(context: &mut Context, command: Command) -> anyhow::Result<()> {
    match command {
        Command::Create { dir, passphrase } => {
            create(context.admin.clone(), context.format, dir, &passphrase).await
        }
        Command::Ls { .. } => list(context).await,
        Command::Verify { path, passphrase } => verify(&path, &passphrase),
    }
}

/// Takes a backup and prints its path.
pub async fn create(
    mut admin: AdminClient<Channel>,
    format: Format,
    dir: Option<PathBuf>,
    passphrase: &PassphraseArgs,
) -> anyhow::Result<()> {
    // The manager writes the backup, and has another working directory.
    let directory = match dir {
        Some(dir) => {
            let dir = std::path::absolute(&dir)
                .with_context(|| format!("cannot use {}", dir.display()))?;
            let text = dir.to_str().map(str::to_owned);
            text.with_context(|| format!("{} is not valid UTF-8", dir.display()))?
        }
        None => String::new(),
    };
    let passphrase = passphrase.read()?;
    let request = CreateBackupRequest {
        directory,
        passphrase: passphrase.map_or_else(Vec::new, |p| p.as_bytes().to_vec()),
    };

    let status = admin.status(StatusRequest {}).await?.into_inner();
    // A lost leader stays in the status until the election timeout, so check the quorum too.
    let mut members = status.members.iter();
    let has_leader = members.any(|member| member.leader && member.reachable)
        && QuorumStatus::from(&status).has_quorum();
    if !has_leader && !status.locked {
        let since = time::now()
            .seconds
            .saturating_sub_unsigned(status.leaderless_seconds);
        note!(
            "Warning: this manager has had no leader since {}; the backup may lack later writes.",
            time::rfc3339_secs(since)
        );
    }

    let mut stream = admin.create_backup(request).await?.into_inner();
    let progress = ByteProgress::start();
    let info = loop {
        match stream.message().await?.and_then(|message| message.event) {
            Some(Event::Progress(update)) => {
                progress.show(&update.step, update.bytes_done, update.bytes_total);
            }
            Some(Event::Finished(info)) => break info,
            None => bail!("the manager stopped before the backup finished"),
        }
    };
    progress.finish();

    match format {
        Format::Table => print_data(&format!("{}\n", info.path))?,
        Format::Json => print_message(&info)?,
    }
    if info.locked {
        note!("Restoring this backup requires the current unlock key. Keep that key.");
    }
    Ok(())
}

/// A name has 52 characters, and the other columns fill a line of 80.
const COLUMNS: [&str; 4] = ["BACKUP", "AGE", "SIZE", "STATE"];

/// Formats the backups of a directory, with one table for each host and epoch.
fn list_text(response: &ListBackupsResponse, now_unix_s: i64) -> String {
    let mut groups: Vec<Vec<&BackupInfo>> = Vec::new();
    for info in &response.backups {
        let is_alike =
            |other: &&BackupInfo| (&other.host, &other.epoch) == (&info.host, &info.epoch);
        match groups.iter_mut().find(|group| group.iter().all(is_alike)) {
            Some(group) => group.push(info),
            None => groups.push(vec![info]),
        }
    }

    let directory = sanitize(&response.directory);
    let mut text = if groups.is_empty() {
        format!("No backups in {directory}\n")
    } else {
        format!("Backups in {directory}\n")
    };
    for group in groups {
        text.push('\n');
        // An unfinished or unusable backup has neither, and a very old one no host.
        if let Some(first) = group.first().filter(|first| !first.epoch.is_empty()) {
            let host = Some(&*first.host).filter(|host| !host.is_empty());
            let host = sanitize(host.unwrap_or("unknown"));
            text += &format!("Host {host}, epoch {}:\n", first.epoch);
        }
        text += &table(&COLUMNS, group.iter().map(|info| row(info, now_unix_s)));
    }

    for info in response.backups.iter().filter(|it| !it.reason.is_empty()) {
        text += &format!("\n{}\n", sanitize(&info.reason));
    }
    text
}

fn row(info: &BackupInfo, now_unix_s: i64) -> Vec<String> {
    let name = Path::new(&info.path).file_name().unwrap_or_default();
    let name = name.to_string_lossy();
    let state = if info.sealed {
        "sealed"
    } else if info.locked {
        "locked"
    } else {
        &info.state
    };
    cells![
        name.strip_suffix(".partial").unwrap_or(&name),
        short_age(now_unix_s.saturating_sub(info.created_unix_seconds)),
        short_size(info.bytes),
        state,
    ]
}

fn short_age(seconds: i64) -> String {
    match seconds.max(0) {
        seconds @ ..60 => format!("{seconds}s"),
        seconds @ 60..3_600 => format!("{}m", seconds / 60),
        seconds @ 3_600..172_800 => format!("{}h", seconds / 3_600),
        seconds => format!("{}d", seconds / 86_400),
    }
}

/// Formats a size in the unit that suits it. An unfinished or unusable backup has none.
fn short_size(bytes: u64) -> String {
    if bytes == 0 {
        return String::new();
    }

    let (mut size, mut unit) = (bytes as f64 / 1024.0, "KiB");
    for larger in ["MiB", "GiB", "TiB"] {
        if size >= 999.5 {
            (size, unit) = (size / 1024.0, larger);
        }
    }
    let decimals = usize::from(size < 9.95);
    format!("{size:.decimals$} {unit}")
}

async fn list(context: &mut Context) -> anyhow::Result<()> {
    let request = ListBackupsRequest::default();
    let response = context.admin.list_backups(request).await?.into_inner();
    print_list(context.format, &response)
}

fn print_list(format: Format, response: &ListBackupsResponse) -> anyhow::Result<()> {
    let mut text = list_text(response, time::now().seconds);
    if let Some(schedule) = &response.schedule {
        text += &format!("\nBackups: {}\n", schedule_text(schedule));
    }
    print_text_or_message(format, &text, response)
}

fn list_offline(dir: &Path, format: Format) -> anyhow::Result<()> {
    let dir = std::path::absolute(dir)?;
    if !dir.is_dir() {
        bail!("there is no directory {}", dir.display());
    }

    let backups: Vec<BackupInfo> = backup::list(&dir)?.iter().map(to_backup_info).collect();
    let response = ListBackupsResponse {
        directory: dir.display().to_string(),
        backups,
        schedule: None,
    };
    print_list(format, &response)
}

fn verify(path: &Path, passphrase: &PassphraseArgs) -> anyhow::Result<()> {
    match check(path, passphrase) {
        Ok(report) => print_text(&report),
        Err(error) => Err(verdict::describe_refusal(&error).map_or(error, anyhow::Error::msg)),
    }
}

/// Runs the checks of `swarm-db verify`, as far as they need no unlock key. Returns the report.
fn check(path: &Path, passphrase: &PassphraseArgs) -> anyhow::Result<String> {
    verdict::reject_archive(path)?;
    let backup = match passphrase.open_sealed(path)? {
        Some(backup) => backup,
        None => Backup::open(path, None)?,
    };
    warn_if_ca_passphrase_missing(&backup.manifest);

    let objects = backup.manifest.object_count();
    let report = format!(
        "verified: index {}, {objects} objects, {} files, {} bytes\n",
        backup.header.applied,
        backup.manifest.files.len(),
        backup.header.bytes
    );

    if backup.manifest.locked {
        check_without_key(&backup)?;
        let path = shell_word(&path.to_string_lossy());
        let flag = if backup.is_sealed() {
            " --passphrase-file FILE"
        } else {
            ""
        };
        return Ok(format!(
            "{report}The backup is locked, so its key and objects were not read. To check those \
             too, run `swarm-db verify {path} --unlock-key-file FILE{flag}`.\n"
        ));
    }

    let source = if backup.is_sealed() {
        Source::unseal(backup, &[])?
    } else {
        Source::open(path, &[], None)?
    };
    // The comparison with the manifest comes last, and tells best which file is to blame.
    if let Some(fault) = source.verify(path, &[])?.faults.last() {
        bail!("{}; {}", fault.reason, verdict::remedy(path));
    }
    source.check_kek()?;
    Ok(report)
}

/// Summarizes the backup schedule in one line.
pub fn schedule_text(schedule: &BackupSchedule) -> String {
    let last = match schedule.last_unix_seconds {
        0 => "none yet".to_owned(),
        at => format!("last {}", ago(at)),
    };

    let next = match (schedule.interval_seconds, schedule.running) {
        (_, true) => ", one is being written".to_owned(),
        (0, false) => ", on demand only".to_owned(),
        (_, false) if schedule.paused => ", none until the cluster resumes".to_owned(),
        (_, false) => {
            let now = time::now().seconds;
            let remaining = schedule.next_unix_seconds.saturating_sub(now);
            match u64::try_from(remaining).unwrap_or(0) {
                0 => ", next one due now".to_owned(),
                remaining => {
                    let remaining = std::time::Duration::from_secs(remaining);
                    format!(", next in {}", humantime::format_duration(remaining))
                }
            }
        }
    };

    let location = match schedule.directory.as_str() {
        "" => String::new(),
        directory => format!(" in {directory}"),
    };
    let error = match schedule.error.as_str() {
        "" => String::new(),
        error => format!("; FAILED {}: {error}", ago(schedule.error_unix_seconds)),
    };
    format!("{last}{next}{location}{error}")
}

fn ago(unix_seconds: i64) -> String {
    let stamp = |seconds| prost_types::Timestamp { seconds, nanos: 0 };
    age(Some(&stamp(unix_seconds)), &stamp(time::now().seconds))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_fits_a_terminal_of_80_columns() {
        const NOW: i64 = 1_800_000_000;
        let backup = |day: u8, age_s: i64, bytes, epoch: &str| BackupInfo {
            path: format!("/b/backup-{}-202701{day:02}T020000-000", "n".repeat(25)),
            state: "complete".into(),
            host: "host1".into(),
            epoch: epoch.into(),
            created_unix_seconds: NOW - age_s,
            bytes,
            ..Default::default()
        };
        let mut backups = vec![
            backup(1, 400 * 86_400, 21_000, "1f"),
            backup(2, 47 * 3_600, 1_023_900, "1f"),
            backup(3, 90, 700 << 20, "2e"),
            backup(4, 5, 0, ""),
        ];
        backups[1].locked = true;
        backups[2].sealed = true;
        backups[3].state = "partial".into();
        backups[3].path += ".partial";

        let response = ListBackupsResponse {
            directory: "/b".into(),
            backups,
            schedule: None,
        };
        let expected = "\
Backups in /b

Host host1, epoch 1f:
BACKUP                                                AGE   SIZE     STATE
backup-nnnnnnnnnnnnnnnnnnnnnnnnn-20270101T020000-000  400d  21 KiB   complete
backup-nnnnnnnnnnnnnnnnnnnnnnnnn-20270102T020000-000  47h   1.0 MiB  locked

Host host1, epoch 2e:
BACKUP                                                AGE  SIZE     STATE
backup-nnnnnnnnnnnnnnnnnnnnnnnnn-20270103T020000-000  1m   700 MiB  sealed

BACKUP                                                AGE  SIZE  STATE
backup-nnnnnnnnnnnnnnnnnnnnnnnnn-20270104T020000-000  5s         partial
";
        assert_eq!(list_text(&response, NOW), expected);
        assert!(expected.lines().all(|line| line.len() <= 80));
    }

    #[test]
    fn schedule_text_shows_the_last_failure() {
        let mut schedule = BackupSchedule {
            directory: "/b".into(),
            interval_seconds: 3600,
            next_unix_seconds: time::now().seconds + 1800,
            ..Default::default()
        };
        let text = schedule_text(&schedule);
        assert!(
            text.starts_with("none yet, next in ") && text.ends_with(" in /b"),
            "{text}"
        );
        schedule.error = "no space".into();
        schedule.error_unix_seconds = time::now().seconds;
        assert!(schedule_text(&schedule).contains("FAILED"), "{text}");
    }
}
