//! `swarmctl cluster`: state, settings, join tokens.

pub(super) mod backup;
pub(super) mod ca;
pub(super) mod check_stop;
pub(super) mod recover;
pub(super) mod restore;
pub(super) mod token;
pub(super) mod unlock;

use std::collections::BTreeMap;
use std::time::Duration;

use clap::Subcommand;
use serde_json::{Value, json};

use crate::context::Context;
use crate::errors::retry_conflicts;
use crate::resolve::{self, cluster_name};
use crate::{doctor, key_value};
use swarm_manager::api::admin::{MemberStatus, RotateDataKeyRequest, StatusResponse};
use swarm_manager::api::labels::{
    AFFINITY_LABEL, DOWN_NODE_RETENTION_LABEL, DRAIN_DEADLINE_LABEL, FAILED_TASK_RETENTION_LABEL,
    HISTORY_BYTES_LABEL, HISTORY_RETENTION_LABEL, HISTORY_SECRET_RETENTION_LABEL,
    HISTORY_SPECS_LABEL, IMMUTABLE_STACK_DATA_LABEL, MAX_REPLICAS_LABEL,
};
use swarm_manager::api::types::*;
use swarm_manager::cells;
use swarm_manager::cli::output::{
    self, Format, Row, print_json, print_line, print_message, print_rows, print_text,
};
use swarm_manager::cli::text::Text;
use swarm_manager::cli::units::{format_duration, parse_duration};
use swarm_manager::raft::{QuorumStatus, contact, failure_tolerance};
use swarm_manager::services::monitor::evaluate_status;
use token::TokenRole;

#[derive(Subcommand)]
pub enum Command {
    /// Show the leader, members, raft log and store, as seen by this manager
    Status,
    /// List clusters (there is one, `default`)
    Ls {
        /// Print only IDs
        #[arg(short, long)]
        quiet: bool,
    },
    /// Show one cluster
    Inspect {
        #[arg(default_value = "default")]
        cluster: String,
    },
    /// Show the join tokens and how to use them
    Tokens,
    /// Recover from a lost quorum by making this the only manager
    ///
    /// Writes that only the other managers hold are lost. If several managers survive, first
    /// compare the output of --dry-run on each. After a restore or a salvage, the command also runs
    /// `cluster resume`.
    Recover(recover::Args),
    /// End the pause after a restore
    ///
    /// Shows how the nodes' containers differ from the backup, and asks. Then stops the containers
    /// that the backup lacks, and starts those that are missing. Deploy your current stack files
    /// first.
    Resume(restore::Args),
    /// After a restore, delete stopped containers not in the backup, and their anonymous volumes
    RemovePlaceholders(restore::Args),
    /// List the features in use that the previous minor version lacks; fail if there are any
    CheckDowngrade,
    /// Fail if the cluster has no quorum without this manager
    #[command(hide = true)]
    CheckStop,
    /// Rotate the key that encrypts this manager's data at rest
    ///
    /// The manager keeps serving; `cluster status` shows the progress. Each manager has its own
    /// key.
    RotateDataKey,
    /// Re-encrypt the root CA key with the leader's passphrase
    ///
    /// Every new leader does this automatically. The passphrase is $SWARM_ROOT_CA_PASSPHRASE of
    /// `swarmd`, or is reread from the file named by $SWARM_ROOT_CA_PASSPHRASE_FILE.
    RotateKek,
    /// Change settings
    #[command(
        after_help = "Examples:\n  swarmctl cluster update --task-history-limit 10\n  swarmctl cluster update --rotate-join-token worker\n  swarmctl cluster update --autolock=true"
    )]
    Update(Box<UpdateArgs>),
}

#[derive(clap::Args)]
pub struct UpdateArgs {
    #[arg(default_value = "default")]
    cluster: String,
    /// Finished tasks kept per slot (-1 keeps all)
    #[arg(long, allow_negative_numbers = true)]
    task_history_limit: Option<i64>,
    /// Maximum replica count or job concurrency of a service (default 100000)
    #[arg(long)]
    max_replicas: Option<u64>,
    /// Refuse a stack deploy that changes a secret or config, as Docker does (default false)
    #[arg(long, value_name = "BOOL")]
    immutable_stack_data: Option<bool>,
    /// How long to keep failed tasks of slots removed by scaling down (default 5m)
    #[arg(long, value_parser = humantime::parse_duration)]
    failed_task_retention: Option<Duration>,
    /// How long `node drain` keeps tasks whose replacements are not ready (default 2m)
    #[arg(long, value_parser = humantime::parse_duration)]
    drain_deadline: Option<Duration>,
    /// Remove workers that have no tasks and have been down this long, such as 720h (0s disables)
    #[arg(long, value_parser = humantime::parse_duration)]
    down_node_retention: Option<Duration>,
    /// Volume affinity of the services that have no such label (default: require)
    #[arg(long, value_parser = ["prefer", "require", "none"])]
    volume_affinity: Option<String>,
    /// Specs that the history keeps per object (default 50)
    #[arg(long)]
    history_specs: Option<u64>,
    /// Size of the history, which the stacks share (default 128m)
    #[arg(long, value_parser = swarm_manager::cli::units::parse_bytes)]
    history_size: Option<i64>,
    /// How long removed objects stay in the history (default 720h)
    #[arg(long, value_parser = humantime::parse_duration)]
    history_retention: Option<Duration>,
    /// How long a removed secret can be restored (default 24h; 0s disables)
    #[arg(long, value_parser = humantime::parse_duration)]
    history_secret_retention: Option<Duration>,
    /// Validity period of node certificates, such as 2160h
    #[arg(long, value_parser = parse_duration)]
    cert_expiry: Option<prost_types::Duration>,
    /// Heartbeat period of the nodes
    #[arg(long, value_parser = parse_duration)]
    dispatcher_heartbeat: Option<prost_types::Duration>,
    /// Compact the raft log after this many raft entries
    #[arg(long)]
    snapshot_interval: Option<u64>,
    /// Default log driver of tasks
    #[arg(long)]
    log_driver: Option<String>,
    /// Options of the default log driver, KEY=VALUE
    #[arg(long)]
    log_opt: Vec<String>,
    /// Replace a join token: the old one stops working at once
    #[arg(long, value_enum)]
    rotate_join_token: Option<TokenRole>,
    /// Require an unlock key whenever a manager starts, and print that key
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    autolock: Option<bool>,
    /// Replace the unlock key
    #[arg(long)]
    rotate_unlock_key: bool,
}

#[derive(serde::Serialize)]
struct ClusterRow {
    id: String,
    name: String,
    task_history: i64,
    heartbeat_period: String,
    certificate_expiry: String,
}

impl Row for ClusterRow {
    const COLUMNS: &'static [&'static str] =
        &["ID", "NAME", "TASK HISTORY", "HEARTBEAT", "CERT EXPIRY"];
    fn cells(&self) -> Vec<String> {
        cells![
            self.id,
            self.name,
            self.task_history,
            self.heartbeat_period,
            self.certificate_expiry
        ]
    }
}

pub async fn run(context: &mut Context, command: Command) -> anyhow::Result<()> {
    match command {
        Command::Status => status(context).await,
        Command::Ls { quiet } => list(context, quiet).await,
        Command::Inspect { cluster } => inspect(context, &cluster).await,
        Command::Tokens => print_tokens(context).await,
        Command::CheckStop => check_stop::run(&context.socket).await,
        Command::Recover(args) => recover::run(&context.socket, &args).await,
        Command::Resume(args) => restore::resume(context, &args).await,
        Command::RemovePlaceholders(args) => restore::remove_placeholders(context, &args).await,
        Command::CheckDowngrade => restore::check_downgrade(context).await,
        Command::RotateDataKey => rotate_data_key(context).await,
        Command::RotateKek => unlock::rotate_kek(context).await,
        Command::Update(args) => retry_conflicts(async || update(context, &args).await).await,
    }
}

async fn rotate_data_key(context: &mut Context) -> anyhow::Result<()> {
    let request = RotateDataKeyRequest {};
    context.admin.rotate_data_key(request).await?;
    print_text("Data key rotation started; see `swarmctl cluster status` for progress.\n")
}

/// Summarizes the current or last rotation of the key that encrypts this manager's data at rest.
fn data_key_text(status: &StatusResponse) -> Option<String> {
    let rotation = status.data_key_rotation.as_ref()?;
    let rows = format!("{} rows scanned", rotation.rows_seen);
    let corrupt = match rotation.corrupt {
        0 => String::new(),
        count => format!(", {count} corrupt: {}", rotation.corrupt_objects.join("; ")),
    };

    match rotation.phase.as_str() {
        "idle" => None,
        "done" => Some(format!("rotated to {}{corrupt}", rotation.key_id)),
        phase => Some(format!(
            "rotating to {} ({phase}, {rows}){corrupt}",
            rotation.key_id
        )),
    }
}

async fn status(context: &mut Context) -> anyhow::Result<()> {
    let status = context.status().await?;
    match context.format {
        Format::Table => status_report(&status).print(),
        Format::Json => print_message(&status),
    }
}

/// Describes the manager and its group, and then what is wrong with them.
fn status_report(status: &StatusResponse) -> Text {
    let summary = Text::plain(&status_summary(status));
    let findings = evaluate_status(status.clone());
    if findings.is_empty() {
        return summary;
    }
    summary + Text::plain("\n") + doctor::to_text(&findings)
}

fn status_summary(status: &StatusResponse) -> String {
    if status.locked {
        return format!(
            "Manager {} of cluster {}\n",
            status.node_id, status.cluster_id
        );
    }

    let leader = status
        .members
        .iter()
        .find(|member| member.raft_id == status.leader_raft_id && status.leader_raft_id != 0);
    let mut fields = basic_fields(status, leader);
    fields.extend(optional_fields(status));

    let mut text = String::new();
    for (name, value) in fields {
        let value = output::sanitize(&value);
        text.push_str(&format!("{:<11} {value}\n", format!("{name}:")));
    }
    text.push('\n');

    let columns = ["ID", "HOSTNAME", "ADDRESS", "VERSION", "STATUS", "LAG"];
    let members = status.members.iter();
    text += &output::table(&columns, members.map(|member| member_cells(status, member)));
    if leader.is_some() && !status.is_leader {
        text.push_str("\nThe lag is known to the leader only.\n");
    }
    text
}

/// Returns the names and values of the fields that every status has.
fn basic_fields(
    status: &StatusResponse,
    leader: Option<&MemberStatus>,
) -> Vec<(&'static str, String)> {
    let leader_text = match leader {
        _ if status.is_leader => "this node".into(),
        Some(leader) if leader.node_id == status.node_id => "this node, not ready yet".into(),
        Some(leader) => format!("{} at {}", leader.name, leader.addr),
        None => "none".into(),
    };

    let raft_log = format!(
        "{} to {}, committed {}, applied {}",
        status.first_index, status.last_index, status.commit_index, status.applied_index
    );
    let uptime = humantime::format_duration(Duration::from_secs(status.uptime_seconds));
    let objects = status.object_counts.iter().filter(|(_, count)| **count > 0);
    let objects = objects.map(|(table, count)| format!("{table} {count}"));

    vec![
        ("Cluster", status.cluster_id.clone()),
        ("Node", status.host_id.clone()),
        ("Version", status.version.clone()),
        ("Leader", leader_text),
        ("Managers", managers_text(status)),
        ("Epoch", format!("{:x}", status.epoch)),
        ("Raft term", status.term.to_string()),
        ("Raft log", raft_log),
        ("Uptime", uptime.to_string()),
        ("Objects", objects.collect::<Vec<_>>().join(", ")),
    ]
}

/// Returns the names and values of the fields that appear only when they apply.
fn optional_fields(status: &StatusResponse) -> Vec<(&'static str, String)> {
    let mut fields = Vec::new();
    if status.paused {
        let text = "paused, so no container starts or stops until `swarmctl cluster resume`";
        fields.push(("Restore", text.to_owned()));
    }
    if status.members.iter().any(|member| member.engine) {
        let text = "Docker Engines are managers, so failover takes 10 to 20 s and some features \
                    are off; see `swarmctl migrate plan`";
        fields.push(("Migration", text.to_owned()));
    }
    fields.extend(version_mismatch_text(status).map(|text| ("Upgrade", text)));
    for member in status.members.iter().filter(|member| member.learner) {
        fields.push(("Learner", learner_text(status, member)));
    }
    fields.extend(data_key_text(status).map(|text| ("Data key", text)));
    if let Some(state) = &status.root_key
        && (state.passphrase || state.protection != "plain")
    {
        fields.push(("CA key", unlock::root_key_protection(state).to_owned()));
    }

    if let Some(report) = &status.consistency {
        let outcome = &report.outcome;
        let index = report.index;
        let members = &report.members;
        let hashes = members.iter().filter(|each| !each.fingerprint.is_empty());
        let compared = format!("{} of {} managers compared", hashes.count(), members.len());
        fields.push((
            "Consistency",
            format!("{outcome} at index {index}, {compared}"),
        ));
    }
    if let Some(schedule) = &status.backups
        && (!schedule.directory.is_empty() || !schedule.error.is_empty())
    {
        fields.push(("Backups", backup::schedule_text(schedule)));
    }
    fields
}

/// Describes the quorum, and how many more failures it would survive.
fn managers_text(status: &StatusResponse) -> String {
    if contact::is_joining(status) {
        return "unknown until this manager has joined".to_owned();
    }
    if contact::is_starting(status) {
        return "unknown until this manager has heard from the others".to_owned();
    }

    let quorum = QuorumStatus::from(status);
    match failure_tolerance(status) {
        ..0 => format!("{quorum}; too few are healthy"),
        0 => format!("{quorum}; no further manager may fail"),
        count => format!("{quorum}; {count} may fail"),
    }
}

/// Lists each version with the members that run it. Returns `None` if all known versions agree.
fn version_mismatch_text(status: &StatusResponse) -> Option<String> {
    let mut nodes_by_version: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for member in status.members.iter().filter(|m| !m.version.is_empty()) {
        let nodes = nodes_by_version.entry(&member.version).or_default();
        nodes.push(&member.name);
    }

    let versions = nodes_by_version
        .iter()
        .map(|(version, nodes)| format!("{version} on {}", nodes.join(", ")));
    let versions = versions.collect::<Vec<_>>().join("; ");
    (nodes_by_version.len() > 1).then(|| format!("in progress: {versions}"))
}

fn learner_text(status: &StatusResponse, member: &MemberStatus) -> String {
    let progress = match member.catch_up {
        Some(progress) if progress.out_of_space => "out of disk space".to_owned(),
        _ if !member.reachable => "unreachable".to_owned(),
        Some(progress) if progress.installing => "installing a snapshot".to_owned(),
        Some(progress) if progress.snapshot_bytes > 0 => format!(
            "received {} MiB of a snapshot",
            progress.snapshot_bytes >> 20
        ),
        Some(progress) => format!(
            "applied {} of {} entries",
            progress.applied_index, status.commit_index
        ),
        None => "catching up".to_owned(),
    };

    format!(
        "{} at {} does not vote yet: {progress}",
        member.name, member.addr
    )
}

fn member_cells(status: &StatusResponse, member: &MemberStatus) -> Vec<String> {
    let state = match (member.reachable, member.leader) {
        (true, true) => "Leader",
        (true, false) => "Reachable",
        (false, _) if contact::is_awaited(status, member) => "Unknown",
        (false, _) => "Unreachable",
    };

    // Only the leader tracks replication progress.
    let lag = if status.is_leader {
        let entries = status.last_index.saturating_sub(member.match_index);
        entries.to_string()
    } else {
        "-".to_owned()
    };

    cells![
        format!("{:.12}", member.host_id),
        member.name,
        member.addr,
        match member.version.as_str() {
            "" if member.engine => "Docker",
            "" => "unknown",
            version => version,
        },
        state,
        lag,
    ]
}

async fn list(context: &mut Context, quiet: bool) -> anyhow::Result<()> {
    let clusters = resolve::clusters(context).await?;
    if quiet {
        return clusters
            .iter()
            .try_for_each(|cluster| print_line(&cluster.id));
    }
    let rows: Vec<ClusterRow> = clusters.iter().map(row).collect();
    print_rows(context.format, &rows)
}

fn row(cluster: &Cluster) -> ClusterRow {
    let spec = cluster.spec();
    ClusterRow {
        id: cluster.id.clone(),
        name: cluster_name(cluster).to_string(),
        task_history: spec.orchestration().task_history_retention_limit,
        heartbeat_period: format_duration(spec.dispatcher().heartbeat_period.as_ref()),
        certificate_expiry: format_duration(spec.ca_config().node_cert_expiry.as_ref()),
    }
}

async fn inspect(context: &mut Context, reference: &str) -> anyhow::Result<()> {
    let cluster = resolve::cluster(context, reference).await?;
    print_message(&cluster)
}

async fn print_tokens(context: &mut Context) -> anyhow::Result<()> {
    let cluster = resolve::default_cluster(context).await?;
    let tokens = cluster.root_ca().join_tokens();
    if context.format == Format::Json {
        return print_json(&add_tokens(json!({}), tokens));
    }

    let status = context.status().await?;
    let address = status
        .members
        .iter()
        .find(|member| member.node_id == status.node_id)
        .map_or("MANAGER:2377", |member| member.addr.as_str());
    output::print_data(&format!(
        "Worker:   {}\nManager:  {}\n\nA Docker Engine joins as a worker with:\n  docker swarm join --token {} {address}\n",
        tokens.worker, tokens.manager, tokens.worker
    ))
}

/// Adds the join tokens to a JSON object.
fn add_tokens(mut object: Value, tokens: &JoinTokens) -> Value {
    object["worker"] = json!(tokens.worker);
    object["manager"] = json!(tokens.manager);
    object
}

fn text(value: Option<impl ToString>) -> Option<String> {
    value.map(|value| value.to_string())
}

async fn update(context: &mut Context, args: &UpdateArgs) -> anyhow::Result<()> {
    let cluster = resolve::cluster(context, &args.cluster).await?;
    let mut spec = cluster.spec.clone().unwrap_or_default();

    // SwarmKit's spec has no fields for these settings, so they are stored as labels.
    let duration = |value: Option<Duration>| text(value.map(humantime::format_duration));
    let secret_retention = duration(args.history_secret_retention);
    let failed_task_retention = duration(args.failed_task_retention);
    for (label, value) in [
        (FAILED_TASK_RETENTION_LABEL, failed_task_retention),
        (
            DOWN_NODE_RETENTION_LABEL,
            duration(args.down_node_retention),
        ),
        (DRAIN_DEADLINE_LABEL, duration(args.drain_deadline)),
        (HISTORY_RETENTION_LABEL, duration(args.history_retention)),
        (HISTORY_SECRET_RETENTION_LABEL, secret_retention),
        (HISTORY_SPECS_LABEL, text(args.history_specs)),
        (HISTORY_BYTES_LABEL, text(args.history_size)),
        (MAX_REPLICAS_LABEL, text(args.max_replicas)),
        (AFFINITY_LABEL, args.volume_affinity.clone()),
        (IMMUTABLE_STACK_DATA_LABEL, text(args.immutable_stack_data)),
    ] {
        if let Some(value) = value {
            let labels = &mut spec.annotations.get_or_insert_default().labels;
            labels.insert(label.to_owned(), value);
        }
    }

    if let Some(limit) = args.task_history_limit {
        spec.orchestration
            .get_or_insert_default()
            .task_history_retention_limit = limit;
    }
    if let Some(expiry) = args.cert_expiry {
        spec.ca_config.get_or_insert_default().node_cert_expiry = Some(expiry);
    }
    if let Some(period) = args.dispatcher_heartbeat {
        spec.dispatcher.get_or_insert_default().heartbeat_period = Some(period);
    }
    if let Some(interval) = args.snapshot_interval {
        spec.raft.get_or_insert_default().snapshot_interval = interval;
    }
    if args.log_driver.is_some() || !args.log_opt.is_empty() {
        let task_defaults = spec.task_defaults.get_or_insert_default();
        let driver = task_defaults.log_driver.get_or_insert_default();
        if let Some(name) = &args.log_driver {
            driver.name.clone_from(name);
        }
        driver.options.extend(key_value::parse_all(&args.log_opt)?);
    }
    if let Some(lock) = args.autolock {
        spec.encryption_config
            .get_or_insert_default()
            .auto_lock_managers = lock;
    }

    // Skip the write if it would change nothing.
    let rotation = KeyRotation {
        worker_join_token: args.rotate_join_token == Some(TokenRole::Worker),
        manager_join_token: args.rotate_join_token == Some(TokenRole::Manager),
        manager_unlock_key: args.rotate_unlock_key,
    };
    let rotates_a_key = args.rotate_join_token.is_some() || args.rotate_unlock_key;
    if Some(&spec) == cluster.spec.as_ref() && !rotates_a_key {
        return print_line(&cluster.id);
    }

    let request = UpdateClusterRequest {
        cluster_id: cluster.id.clone(),
        cluster_version: cluster.meta().version,
        spec: Some(spec),
        rotation: Some(rotation),
    };
    let response = context.control.update_cluster(request).await?;
    let updated = response.into_inner().cluster.unwrap_or_default();
    print_update(context, args, &updated).await
}

/// Prints the credentials that an update has changed, or else the cluster's ID.
async fn print_update(
    context: &mut Context,
    args: &UpdateArgs,
    cluster: &Cluster,
) -> anyhow::Result<()> {
    let has_new_key = args.autolock.is_some() || args.rotate_unlock_key;
    if has_new_key {
        // Print the unlock key before any other request can fail. An operator who never saw it
        // could not restart a manager.
        let key = unlock::fetch_key(context).await?;
        if args.rotate_join_token.is_some() && context.format == Format::Json {
            let tokens = cluster.root_ca().join_tokens();
            return print_json(&add_tokens(unlock::key_json(key), tokens));
        }
        unlock::print_key(context.format, key)?;
        match args.autolock {
            Some(true) => unlock::warn_of_unprotected_backups(context).await,
            Some(false) => unlock::warn_of_locked_backups(context).await,
            None => {}
        }
    }

    if args.rotate_join_token.is_some() {
        print_tokens(context).await?;
    } else if !has_new_key {
        print_line(&cluster.id)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the status as seen by `n1`, with one member per element of `reachable`. `leader` is
    /// a raft ID, counted from 1.
    fn status(reachable: &[bool], leader: Option<u64>) -> StatusResponse {
        let member = |(index, reachable): (usize, &bool)| MemberStatus {
            raft_id: index as u64 + 1,
            node_id: format!("swarmd{}", index + 1),
            host_id: format!("engine{}", index + 1),
            name: format!("n{}", index + 1),
            addr: format!("10.0.0.{}:2377", index + 1),
            leader: leader == Some(index as u64 + 1),
            reachable: *reachable,
            match_index: 90 + index as u64,
            ..Default::default()
        };
        StatusResponse {
            node_id: "swarmd1".into(),
            host_id: "engine1".into(),
            is_leader: leader == Some(1),
            leader_raft_id: leader.unwrap_or_default(),
            last_index: 92,
            members: reachable.iter().enumerate().map(member).collect(),
            ..Default::default()
        }
    }

    fn status_text(status: &StatusResponse) -> String {
        status_report(status).uncoloured()
    }

    #[test]
    fn leader_shows_replication_progress() {
        let text = status_text(&status(&[true, true, false], Some(1)));
        assert!(text.contains("this node"), "{text}");
        assert!(!text.contains("swarmd1"), "{text}");
        assert!(text.contains("2 of 3 reachable, 2 needed"), "{text}");
        let line = text.lines().find(|line| line.contains("n1 ")).unwrap();
        // The lag is that of the match index, 90, behind the last index, 92.
        let cells = Vec::from_iter(line.split_whitespace());
        assert_eq!(
            cells,
            ["engine1", "n1", "10.0.0.1:2377", "unknown", "Leader", "2"]
        );
        let follower = status_text(&status(&[true, true], Some(2)));
        assert!(follower.contains("n2 at 10.0.0.2:2377"), "{follower}");
        assert!(follower.contains("known to the leader only"), "{follower}");
    }

    #[test]
    fn differing_versions_are_reported() {
        let mut status = status(&[true, true, false], Some(1));
        for member in &mut status.members {
            member.version = "0.2.0".into();
        }
        let text = status_text(&status);
        assert!(!text.contains("Upgrade"), "{text}");
        assert_eq!(text.matches("0.2.0").count(), 3, "{text}");
        // Members that have not responded are ignored.
        status.members[2].version.clear();
        let no_contact = status_text(&status);
        assert!(no_contact.contains("unknown"), "{no_contact}");
        assert!(!no_contact.contains("Upgrade"), "{no_contact}");
        status.members[1].version = "0.1.0".into();
        let text = status_text(&status);
        let line = "Upgrade:    in progress: 0.1.0 on n2; 0.2.0 on n1\n";
        assert!(text.contains(line), "{text}");
    }

    #[test]
    fn starting_manager_counts_silent_peers_neither_way() {
        let mut status = status(&[true, false, false], None);
        status.raft_id = 1;
        let text = status_text(&status);
        assert!(text.contains("is starting"), "{text}");
        for part in ["reachable", "too few", " no ", "CRITICAL", "recover"] {
            assert!(!text.contains(part), "{part}: {text}");
        }
    }

    #[test]
    fn lost_quorum_lists_missing_members_and_remedies() {
        let text = status_text(&status(&[true, false, false], None));
        for part in [
            "1 of 3 reachable, 2 needed",
            "this manager reaches no leader",
            "at 10.0.0.2:2377 is unreachable",
            "cluster recover",
        ] {
            assert!(text.contains(part), "{part}: {text}");
        }
        let electing = status_text(&status(&[true, true, true], None));
        assert!(!electing.contains("cluster recover"), "{electing}");
        let one_unreachable = status_text(&status(&[true, true, false], None));
        assert!(
            !one_unreachable.contains("cluster recover"),
            "{one_unreachable}"
        );
    }
}
