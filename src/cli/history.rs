//! The parts of `swarmctl history` and `swarm-db history` that are the same.

use serde_json::Value;
use similar::TextDiff;

use super::output::{message_json, object_json, sanitize, table};
use super::source::Source;
use crate::api::admin::*;
use crate::api::time;
use crate::note;
use crate::services::model::history::query::{self, actor_text};
use crate::storage::AnyObject;
use crate::storage::store::ReadTx;

const COLUMNS: [&str; 7] = [
    "INDEX", "TIME", "ACTOR", "VIA", "CHANGE", "OBJECT", "DETAIL",
];

/// The selection of changes to list.
#[derive(clap::Args)]
pub struct ListArgs {
    /// NAME or KIND/NAME, where KIND is service, secret, config, network, node, cluster, token or
    /// volume
    object: Option<String>,
    /// Only the objects of this stack
    #[arg(long, value_name = "NAME")]
    stack: Option<String>,
    /// Only changes after this time, such as 2026-01-31T14:00:00Z or 2h (ago), or after this index
    #[arg(long, value_name = "TIME", value_parser = parse_point)]
    since: Option<HistoryPoint>,
    /// Number of changes to show, counted from the newest
    #[arg(long, default_value_t = 100)]
    limit: u32,
}

impl ListArgs {
    pub fn request(&self) -> ListHistoryRequest {
        ListHistoryRequest {
            object: self.object.clone().unwrap_or_default(),
            stack: self.stack.clone().unwrap_or_default(),
            since: self.since,
            limit: self.limit,
        }
    }

    /// Renders the listed records, oldest first, as a table and as JSON. Notes on standard error if
    /// they reach the limit, or if an object has none.
    pub fn render(&self, records: &[HistoryRecord]) -> anyhow::Result<(String, Value)> {
        if records.len() == self.limit as usize {
            note!("Showing the newest {} changes; see --limit.", self.limit);
        } else if records.is_empty() && self.object.is_some() && self.stack.is_none() {
            note!("No changes of such an object; for a stack, use --stack.");
        }

        let records = records.iter().rev();
        let json = records
            .clone()
            .map(message_json)
            .collect::<anyhow::Result<_>>()?;
        Ok((table(&COLUMNS, records.map(cells)), Value::Array(json)))
    }
}

/// The two points to compare.
#[derive(clap::Args)]
pub struct DiffArgs {
    /// Index or time of the old spec (default: before the last change up to --to)
    #[arg(long, value_name = "INDEX|TIME", value_parser = parse_point)]
    from: Option<HistoryPoint>,
    /// Index or time of the new spec (default: now)
    #[arg(long, value_name = "INDEX|TIME", value_parser = parse_point)]
    to: Option<HistoryPoint>,
}

impl DiffArgs {
    pub fn request(&self, object: String) -> GetHistoryDiffRequest {
        GetHistoryDiffRequest {
            object,
            from: self.from,
            to: self.to,
        }
    }
}

/// Parses an index, an RFC 3339 time (UTC if it has no offset), or a duration before now.
pub fn parse_point(text: &str) -> Result<HistoryPoint, String> {
    if let Ok(index) = text.parse() {
        return Ok(HistoryPoint { index, time: None });
    }

    let ago = || time::system_now().checked_sub(humantime::parse_duration(text).ok()?);
    let time = ago().map(time::from_system).or_else(|| text.parse().ok());
    if time.is_none() {
        return Err("expected an index, a time like 2026-01-31T14:00:00Z or an age like 2h".into());
    }
    Ok(HistoryPoint { index: 0, time })
}

/// Returns a record's row in a table with [`COLUMNS`].
fn cells(record: &HistoryRecord) -> Vec<String> {
    let listener = match &record.actor {
        Some(actor) if !actor.listener.is_empty() => actor.listener.as_str(),
        _ => "-",
    };
    let restore = if record.by_restore { "by restore" } else { "" };
    vec![
        record.index.to_string(),
        time::rfc3339_secs(record.time.unwrap_or_default().seconds),
        actor_text(record),
        listener.to_owned(),
        record.verb.clone(),
        format!("{}/{}", record.kind, record.name),
        format!("{} {restore}", record.summary).trim().to_owned(),
    ]
}

/// Renders two states as a unified diff of their specs in YAML, and as JSON that holds the diff.
/// `redact` may edit the old and the new spec, each of which is null if there is no object.
pub fn render_diff(
    states: &GetHistoryDiffResponse,
    redact: impl FnOnce(&mut Value, &mut Value),
) -> anyhow::Result<(String, Value)> {
    let (old_header, mut old) = header_and_spec(states.from.as_ref())?;
    let (new_header, mut new) = header_and_spec(states.to.as_ref())?;
    redact(&mut old, &mut new);

    let yaml = |spec: &Value| match spec {
        Value::Null => Ok(String::new()),
        spec => serde_saphyr::to_string(spec),
    };
    let old = yaml(&old)?;
    let new = yaml(&new)?;

    // The timeout bounds the work on large specs, at the cost of a longer diff.
    let diff = TextDiff::configure()
        .timeout(std::time::Duration::from_secs(5))
        .diff_lines(&old, &new);
    let hunks = diff.unified_diff().to_string();

    let headers = [format!("--- {old_header}"), format!("+++ {new_header}")];
    let lines = headers.iter().map(String::as_str).chain(hunks.lines());
    let text: String = lines.map(|line| sanitize(line) + "\n").collect();
    Ok((text.clone(), serde_json::json!({ "diff": text })))
}

/// Returns the header of one side of a diff, and its spec.
fn header_and_spec(record: Option<&HistoryRecord>) -> anyhow::Result<(String, Value)> {
    let Some(record) = record else {
        return Ok(("(none)".to_owned(), Value::Null));
    };
    let header = cells(record).join(" ").trim_end().to_owned();
    let Some(object) = query::object_of(record) else {
        return Ok((header, Value::Null));
    };

    let mut spec = object_json(&object)?["spec"].take();
    // A list of lines makes the diff show which of them changed.
    if let AnyObject::Config(config) = &object
        && let Ok(text) = std::str::from_utf8(&config.spec().data)
    {
        spec["data"] = text.lines().collect();
    }
    Ok((header, spec))
}

/// Runs `read` on the state in a backup or in the directory of a stopped manager.
pub fn read_offline<R>(
    source: &Source,
    read: impl FnOnce(&ReadTx) -> anyhow::Result<R>,
) -> anyhow::Result<R> {
    let inspection = &source.inspection;
    if let Some(warning) = inspection.describe_lag() {
        note!("warning: {warning}");
    }

    let store = inspection.store()?;
    store.view(read)
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;
    use crate::api::types::{Config, ConfigSpec};

    #[test]
    fn points_are_indexes_times_or_durations() {
        let seconds = |text| parse_point(text).unwrap().time.unwrap().seconds;
        assert_eq!(parse_point("42").unwrap().index, 42);
        assert_eq!(seconds("1970-01-01T02:00:00+01:00"), 3600);
        assert_eq!(seconds("1970-01-01 02:00:00"), 7200);
        assert!(seconds("1h") < time::now().seconds - 3500);
        assert!(parse_point("yesterday").is_err());
    }

    #[test]
    fn diff_shows_the_changed_lines_of_a_config_without_control_characters() {
        let state = |data: &str| {
            let spec = Some(ConfigSpec {
                data: data.into(),
                ..Default::default()
            });
            let config = Config {
                spec,
                ..Default::default()
            };
            Some(HistoryRecord {
                kind: "config".into(),
                name: "\u{1b}[2J".into(),
                object: config.encode_to_vec(),
                ..Default::default()
            })
        };
        let (from, to) = (state("same\nold\n"), state("same\nnew\n"));
        let (text, _) = render_diff(&GetHistoryDiffResponse { from, to }, |_, _| {}).unwrap();
        let changed = text
            .lines()
            .skip(2)
            .filter(|line| line.starts_with(['+', '-']));
        let changed = Vec::from_iter(changed.map(|line| line.replace(' ', "")));
        assert_eq!(changed, ["--old", "+-new"], "{text}");
        assert!(!text.contains('\u{1b}'));
    }
}
