//! `swarmctl events`: one line per committed change.
//!
//! Watch messages carry whole objects, including secret data and keys. Only names and states are
//! printed.

use std::fmt;
use std::io::{self, Write as _};

use swarm_manager::api::time;
use swarm_manager::api::types::object::Object;
use swarm_manager::api::types::watch_client::WatchClient;
use swarm_manager::api::types::watch_request::WatchEntry;
use swarm_manager::api::types::{Version, WatchActionKind, WatchRequest, watch_message};
use swarm_manager::cli::output::{Format, escape_json};
use swarm_manager::storage::StoreObject;

use crate::context::Context;

const TYPES: [&str; 7] = [
    "cluster", "config", "network", "node", "secret", "service", "task",
];
const ACTIONS: [(&str, WatchActionKind); 3] = [
    ("create", WatchActionKind::WatchActionCreate),
    ("update", WatchActionKind::WatchActionUpdate),
    ("remove", WatchActionKind::WatchActionRemove),
];

#[derive(clap::Args)]
pub struct Args {
    /// Show only type=TYPE or event=create|update|remove; repeatable
    #[arg(short, long, value_parser = parse_filter)]
    filter: Vec<Filter>,
    /// Start after the event with this version; versions are the same on all managers
    #[arg(long, value_name = "VERSION")]
    resume_from: Option<u64>,
}

#[derive(Clone)]
enum Filter {
    Type(&'static str),
    Action(WatchActionKind),
}

fn parse_filter(text: &str) -> Result<Filter, String> {
    let filter = match text.split_once('=') {
        Some(("type", value)) => TYPES
            .into_iter()
            .find(|kind| *kind == value)
            .map(Filter::Type),
        Some(("event", value)) => ACTIONS
            .iter()
            .find(|(name, _)| *name == value)
            .map(|(_, action)| Filter::Action(*action)),
        _ => None,
    };
    let types = TYPES.join("|");
    filter.ok_or_else(|| format!("expected type={types} or event=create|update|remove"))
}

/// Converts the filters to one watch entry per object type. Each action is one bit of a mask.
fn watch_entries(filters: Vec<Filter>) -> Vec<WatchEntry> {
    let mut types = Vec::new();
    let mut action_mask = 0;
    for filter in filters {
        match filter {
            Filter::Type(kind) => types.push(kind),
            Filter::Action(bit) => action_mask |= bit as i32,
        }
    }

    if types.is_empty() {
        types.extend(TYPES);
    }
    if action_mask == 0 {
        action_mask = ACTIONS.iter().map(|(_, bit)| *bit as i32).sum();
    }

    let entry = |kind: &str| WatchEntry {
        kind: kind.to_owned(),
        action: action_mask,
        filters: Vec::new(),
    };
    types.into_iter().map(entry).collect()
}

pub async fn run(context: &mut Context, args: Args) -> anyhow::Result<()> {
    let request = WatchRequest {
        entries: watch_entries(args.filter),
        resume_from: args.resume_from.map(|index| Version { index }),
        include_old_object: false,
    };
    let mut client = WatchClient::new(context.channel.clone());
    let mut messages = client.watch(request).await?.into_inner();

    while let Some(message) = messages.message().await? {
        let version = message.version.unwrap_or_default().index;
        let changes = message.events.into_iter();
        for event in changes.filter_map(|change| Event::new(version, change)) {
            let line = match context.format {
                Format::Json => escape_json(&serde_json::to_string(&event)?),
                Format::Table => event.to_string(),
            };
            match writeln!(io::stdout(), "{line}") {
                Err(error) if error.kind() == io::ErrorKind::BrokenPipe => return Ok(()),
                result => result?,
            }
        }
    }
    Ok(())
}

#[derive(Default, serde::Serialize)]
struct Event {
    version: u64,
    /// The time of the change. A removal is not timestamped, so the time of receipt is used.
    time: String,
    r#type: &'static str,
    action: &'static str,
    id: String,
    name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    state: Option<&'static str>,
}

impl Event {
    fn new(version: u64, change: watch_message::Event) -> Option<Event> {
        let (action, kind) = ACTIONS
            .into_iter()
            .find(|(_, kind)| *kind == change.action())?;

        let mut event = match &change.object?.object? {
            Object::Cluster(cluster) => Event::of(cluster, None),
            Object::Config(config) => Event::of(config, None),
            Object::Network(network) => Event::of(network, None),
            Object::Secret(secret) => Event::of(secret, None),
            Object::Node(node) => {
                Event::of(node, node.status.as_ref().map(|s| s.state().as_str_name()))
            }
            Object::Service(service) => {
                let status = service.update_status.as_ref();
                Event::of(service, status.map(|s| s.state().as_str_name()))
            }
            Object::Task(task) => {
                Event::of(task, task.status.as_ref().map(|s| s.state().as_str_name()))
            }
            Object::Extension(_) | Object::Resource(_) | Object::Volume(_) => return None,
        };

        // A removed object carries only the time of its last update.
        if kind == WatchActionKind::WatchActionRemove {
            event.time = time::rfc3339_secs(time::now().seconds);
        }
        Some(Event {
            version,
            action,
            ..event
        })
    }

    fn of<T: StoreObject>(object: &T, state: Option<&'static str>) -> Event {
        let updated_at = object.meta().and_then(|meta| meta.updated_at);
        Event {
            time: time::rfc3339_secs(updated_at.unwrap_or_default().seconds),
            r#type: T::TABLE.name(),
            id: object.id().to_owned(),
            name: object.name().unwrap_or_default().into_owned(),
            state,
            ..Default::default()
        }
    }
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Event {
            time, action, id, ..
        } = self;
        let kind = self.r#type;
        let name = self.name.escape_debug();
        write!(f, "{time} {kind} {action} {id} (name={name}")?;
        if let Some(state) = self.state {
            write!(f, ", state={state}")?;
        }
        write!(f, ", version={})", self.version)
    }
}
