//! The removal of confidential values from a bundle.
//!
//! No pattern recognizes a password, so these functions list what may stay. A new setting is left
//! out until it is listed here, and so is a new field in the log of a module that handles specs. The
//! message of an event always stays, so it must not quote a value.

use regex::Regex;
use serde_json::Value;
use toml::de::{DeTable, DeValue};

use swarm_manager::api::admin::Finding;

const OMITTED: &str = "(omitted)";

/// The prefixes of the settings whose values are shown. The others include tokens, and URLs and
/// commands that may contain one.
const PUBLIC_SETTINGS: [&str; 15] = [
    "advertise-",
    "availability",
    "backup-dir",
    "backup-interval",
    "backup-keep",
    "election-tick",
    "executor",
    "gossip",
    "heartbeat-tick",
    "join-addr",
    "listen-",
    "log-level",
    "pair-engine",
    "raft-tick",
    "state-dir",
];

/// The modules whose events are shown in full, because they handle no specs or errors of tasks.
const PUBLIC_MODULES: [&str; 5] = ["manager", "node", "raft", "raft_engine", "storage"];

/// The fields that are shown of other events. An `error`, for example, may quote a variable.
const PUBLIC_FIELDS: [&str; 21] = [
    "addr",
    "capacity",
    "count",
    "from",
    "index",
    "kind",
    "manager",
    "method",
    "name",
    "network",
    "node",
    "node_id",
    "object",
    "path",
    "role",
    "service",
    "slots",
    "state",
    "suppressed",
    "task",
    "used",
];

/// Removes the errors of tasks and CSI drivers, which may quote a variable or a volume's options.
pub fn finding(finding: &mut Finding) {
    finding.task_error.clear();
    if ["volume_failed", "volume_unavailable"].contains(&finding.check.as_str()) {
        finding.message = OMITTED.to_owned();
    }
}

/// Masks join tokens and unlock keys, such as one that was given in the place of an address.
pub fn tokens(text: &str) -> Result<String, regex::Error> {
    let token = Regex::new("SWM(TKN|KEY)-[0-9A-Za-z+/-]+")?;
    Ok(token.replace_all(text, OMITTED).into_owned())
}

fn setting_value<'a>(name: &str, value: &'a str) -> &'a str {
    let is_public = PUBLIC_SETTINGS
        .iter()
        .any(|prefix| name.starts_with(prefix));
    if is_public { value } else { OMITTED }
}

/// Lists the settings of a configuration file, without its comments. Returns `None` if the file is
/// invalid, because the parser's error would quote it.
pub fn settings(file: &str) -> Option<String> {
    let table = DeTable::parse(file).ok()?;
    let lines = table.get_ref().iter().map(|(key, value)| {
        let name = key.get_ref();
        format!(
            "{name} = {}\n",
            setting_value(name, &toml_text(value.get_ref()))
        )
    });
    Some(lines.collect())
}

fn toml_text(value: &DeValue) -> String {
    match value {
        DeValue::String(text) => text.to_string(),
        DeValue::Integer(number) => number.to_string(),
        DeValue::Array(items) => {
            let texts: Vec<String> = items.iter().map(|item| toml_text(item.get_ref())).collect();
            texts.join(" ")
        }
        _ => OMITTED.to_owned(),
    }
}

/// Lists the flags of a command line whose words each end with a null byte.
pub fn flags(command_line: &str) -> String {
    let mut text = String::from("swarmd");
    let mut name = "";
    for word in command_line.split_terminator('\0').skip(1) {
        let mut value = Some(word);
        if let Some(flag) = word.strip_prefix("--") {
            let mut parts = flag.splitn(2, '=');
            name = parts.next().unwrap_or_default();
            value = parts.next();
            text += &format!("\n  --{name}");
        }

        // A flag's name applies to one value only, so any further word is omitted.
        if let Some(value) = value {
            text += &format!(" {}", setting_value(std::mem::take(&mut name), value));
        }
    }
    text
}

/// Returns the events of `swarmd` from the level `info` up, the leader's decisions, the places of
/// panics, and the exits that systemd has noted. Other lines, such as the output of a backup
/// command, are dropped.
pub fn log(journal: &str) -> String {
    let lines = journal.lines().filter_map(|line| {
        let is_panic = line.starts_with("thread '") && line.contains(" panicked at ");
        if is_panic || line.starts_with("swarmd.service: Main process exited") {
            return Some(line.to_owned());
        }
        event(json_event_text(line).as_deref().unwrap_or(line))
    });
    lines.collect::<Vec<_>>().join("\n")
}

/// Redacts a line of the form `TIME LEVEL TARGET: MESSAGE FIELD=VALUE...`. A value may contain
/// anything, so the line ends at the first field that is not public.
fn event(line: &str) -> Option<String> {
    let mut words = line.split_whitespace();
    let time = words.next()?;
    let level = words.next()?;
    let target = words.next()?;
    time.parse::<jiff::Timestamp>().ok()?;

    // The leader's decisions hold only names and IDs.
    if target == "decision:" {
        return Some(line.to_owned());
    }

    let is_ours = ["swarm", "raft", "audit:"]
        .iter()
        .any(|prefix| target.starts_with(prefix));
    if !is_ours || !["INFO", "WARN", "ERROR"].contains(&level) {
        return None;
    }

    let (module, _) = target
        .trim_start_matches("swarm_manager::")
        .split_once(':')?;
    let mut text = format!("{time} {level} {target}");
    for word in words {
        if let Some((field, _)) = word.split_once('=')
            && !PUBLIC_MODULES.contains(&module)
            && !PUBLIC_FIELDS.contains(&field)
        {
            return Some(format!("{text} {field}={OMITTED}"));
        }
        text.extend([" ", word]);
    }
    Some(text)
}

/// Converts a line of `--log-json` to the form that [`event`] takes.
fn json_event_text(line: &str) -> Option<String> {
    let event: Value = serde_json::from_str(line).ok()?;
    let [time, level, target] = ["timestamp", "level", "target"].map(|key| event[key].as_str());
    let mut fields = event["fields"].as_object()?.clone();
    let message = fields.remove("message")?;

    let mut text = format!("{} {} {}: {}", time?, level?, target?, message.as_str()?);
    text.extend(
        fields
            .iter()
            .map(|(name, value)| format!(" {name}={value}")),
    );
    Some(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_of_an_update_keep_everything_but_their_errors() {
        let line =
            |event: &str| format!("2027-01-03T01:00:00Z WARN swarm_manager::services: {event}");
        for (public, confidential) in [
            (
                r#"update status changed service="s1" name="web" state="paused""#,
                None,
            ),
            (
                r#"network is running out of addresses network="back" used=4 capacity=5"#,
                None,
            ),
            (
                r#"update failed service="s1" name="web" task="t1" node="n1""#,
                Some("cause"),
            ),
            (
                r#"allocation failed suppressed=0 object=Task("t1")"#,
                Some("error"),
            ),
        ] {
            // An error may quote anything, even what looks like a public field.
            let (mut logged, mut expected) = (line(public), line(public));
            if let Some(field) = confidential {
                logged += &format!(" {field}=needle name=needle");
                expected += &format!(" {field}=(omitted)");
            }
            assert_eq!(log(&logged), expected);
        }
    }
}
