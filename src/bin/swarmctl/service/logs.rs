//! `swarmctl service logs`.

use std::collections::HashMap;
use std::io::{self, Write as _};
use std::time::SystemTime;

use prost_types::Timestamp;
use swarm_manager::api::naming::short_task_name;
use swarm_manager::api::task::{is_placed, is_runnable};
use swarm_manager::api::time;
use swarm_manager::api::types::{
    LogContext, LogMessage, LogSelector, LogStream, LogSubscriptionOptions,
};
use swarm_manager::cli::output::{Format, escape_json};
use swarm_manager::note;
use swarm_manager::services::rpc::logbroker::LogReader;

use crate::context::Context;
use crate::resolve;

#[derive(clap::Args)]
pub struct Args {
    /// Service, task ID, or slot such as web.3
    #[arg(value_name = "SERVICE|TASK")]
    target: String,
    /// Keep printing new lines, across leader changes
    #[arg(short, long)]
    follow: bool,
    /// Number of lines to show from the end of each task's log
    #[arg(short = 'n', long, default_value = "all", value_parser = parse_tail)]
    tail: i64,
    /// Show lines newer than a time (2026-01-02T13:23:37Z) or an age (42m)
    #[arg(long, value_parser = parse_since)]
    since: Option<Timestamp>,
    /// Show timestamps
    #[arg(short, long)]
    timestamps: bool,
    /// Omit the task and node before each line
    #[arg(long)]
    raw: bool,
}

/// Parses a line count into SwarmKit's encoding: `-(N + 1)` for the last N lines, 0 for all.
fn parse_tail(text: &str) -> Result<i64, &'static str> {
    match text.parse::<u32>() {
        Ok(lines) => Ok(-1 - i64::from(lines)),
        Err(_) if text == "all" => Ok(0),
        Err(_) => Err("expected a number of lines or \"all\""),
    }
}

fn parse_since(text: &str) -> Result<Timestamp, &'static str> {
    let since = match humantime::parse_duration(text) {
        Ok(age) => SystemTime::now().checked_sub(age).map(time::from_system),
        Err(_) => text.parse().ok(),
    };
    since.ok_or("expected an RFC 3339 time or a duration such as 42m")
}

pub async fn run(context: &mut Context, args: Args) -> anyhow::Result<()> {
    // The target is a service, or else a task. If it is neither, report the error for the service.
    let mut selector = LogSelector::default();
    match resolve::service(context, &args.target).await {
        Ok(service) => {
            let tasks = resolve::service_tasks(context, &service.id).await?;
            let unscheduled = tasks
                .iter()
                .filter(|task| is_runnable(task) && !is_placed(task))
                .count();
            if unscheduled > 0 {
                note!("Note: {unscheduled} of the tasks are not scheduled and have no logs.");
            }
            selector.service_ids.push(service.id);
        }
        Err(service_error) => {
            let task = resolve::task(context, &args.target).await;
            selector.task_ids.push(task.map_err(|_| service_error)?.id);
        }
    }

    let options = LogSubscriptionOptions {
        streams: vec![LogStream::Stdout.into(), LogStream::Stderr.into()],
        follow: args.follow,
        tail: args.tail,
        since: args.since,
    };
    let mut reader = LogReader::new(context.channel.clone(), selector, options);

    // A line's prefix needs lookups, so cache it per task.
    let mut prefixes: HashMap<String, String> = HashMap::new();
    while let Some(messages) = reader.next().await? {
        for mut message in messages {
            let source = message.context.take().unwrap_or_default();
            if !prefixes.contains_key(&source.task_id) {
                prefixes.insert(source.task_id.clone(), line_prefix(context, &source).await);
            }

            let result = match context.format {
                Format::Json => print_json_line(&source, &message),
                Format::Table => print_text_line(&args, &prefixes[&source.task_id], &message),
            };
            match result {
                Err(error) if error.kind() == io::ErrorKind::BrokenPipe => return Ok(()),
                result => result?,
            }
        }
    }
    Ok(())
}

/// Returns `TASK@NODE`, with IDs instead of names if a lookup fails or is disabled.
async fn line_prefix(context: &mut Context, source: &LogContext) -> String {
    let mut task = source.task_id.clone();
    let mut node = source.node_id.clone();
    if !context.no_resolve {
        if let Ok(found) = resolve::task(context, &task).await {
            task = format!("{}.{task:.12}", short_task_name(&found));
        }
        if let Ok(found) = resolve::node(context, &node).await {
            node = resolve::node_name(&found);
        }
    }
    format!("{task}@{node}")
}

fn print_text_line(args: &Args, line_prefix: &str, message: &LogMessage) -> io::Result<()> {
    let mut line = Vec::new();
    if args.timestamps {
        let timestamp = message.timestamp.unwrap_or_default();
        write!(line, "{} ", time::rfc3339_nano(&timestamp))?;
    }
    if !args.raw {
        write!(line, "{line_prefix} | ")?;
    }
    line.extend(&message.data);
    if !args.raw && !line.ends_with(b"\n") {
        line.push(b'\n');
    }

    match message.stream() {
        LogStream::Stderr => io::stderr().write_all(&line),
        _ => io::stdout().write_all(&line),
    }
}

fn print_json_line(source: &LogContext, message: &LogMessage) -> io::Result<()> {
    let line = serde_json::json!({
        "time": message.timestamp.as_ref().map(time::rfc3339_nano),
        "service_id": source.service_id,
        "task_id": source.task_id,
        "node_id": source.node_id,
        "stream": if message.stream() == LogStream::Stderr { "stderr" } else { "stdout" },
        "data": String::from_utf8_lossy(&message.data),
    });
    writeln!(io::stdout(), "{}", escape_json(&line.to_string()))
}
