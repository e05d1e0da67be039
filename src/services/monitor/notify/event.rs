//! The events that are sent, and their form in a message.
//!
//! A message leaves the cluster, so it has no more than the status page shows. It has no error of a
//! task, which may quote the task's environment.

use serde_json::{Value, json};

use crate::api::admin::Finding;
use crate::api::findings::format_remedies;
use crate::api::naming::is_unprintable;
use crate::api::time::rfc3339_secs;
use crate::api::types::Service;
use crate::services::model::rollout::records;
use crate::storage::{By, ReadTx, StoreError};

/// The number of characters to which an event's message and its fix are each truncated in `text`.
const TEXT_CHARS_MAX: usize = 350;

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Event {
    Appeared(Finding),
    Cleared(Finding),
    RolledBack(Rollback),
    Test,
}

/// The start of an automatic rollback.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Rollback {
    /// In Unix seconds.
    pub time: i64,
    /// The name of the service.
    pub service: String,
    /// The version of the spec that failed, and its image without a digest.
    pub version: u64,
    pub image: String,
}

impl Rollback {
    /// Returns the rollbacks from `since` on, in Unix seconds. The records of updates are read
    /// instead of the update status, which the next request replaces.
    pub(crate) fn read(view: &ReadTx, since: i64) -> Result<Vec<Rollback>, StoreError> {
        let mut rollbacks = Vec::new();
        for service in view.find::<Service>(By::All)? {
            if service.meta().updated_at.unwrap_or_default().seconds < since {
                continue;
            }

            for update in records::get(view, &service.id)?.updates {
                if update.outcome == records::ROLLED_BACK && update.ended_unix_seconds >= since {
                    let image = update.to_image.split('@').next().unwrap_or_default();
                    rollbacks.push(Rollback {
                        time: update.ended_unix_seconds,
                        service: service.spec().annotations().name.clone(),
                        version: update.to_version,
                        image: image.to_owned(),
                    });
                }
            }
        }
        Ok(rollbacks)
    }
}

/// An event as a receiver gets it.
#[derive(Default, serde::Serialize)]
struct Entry {
    event: &'static str,
    check: String,
    severity: String,
    subject: String,
    message: String,
    fix: String,
}

impl Entry {
    fn of(event: &Event) -> Entry {
        match event {
            Event::Appeared(finding) => Entry::of_finding("appeared", finding),
            Event::Cleared(finding) => Entry {
                fix: String::new(),
                ..Entry::of_finding("cleared", finding)
            },
            Event::RolledBack(Rollback { service, image, .. }) => Entry {
                event: "rollback",
                subject: service.clone(),
                message: format!(
                    "the update of service {service} with image {image} failed and is rolled back"
                ),
                fix: format!("find the cause with `swarmctl service updates {service}`"),
                ..Entry::default()
            },
            Event::Test => Entry {
                event: "test",
                message: "notifications work".to_owned(),
                ..Entry::default()
            },
        }
    }

    /// Blanks line breaks and escapes. A message may quote a client's text, such as a constraint,
    /// which could otherwise add a line that reads like another event. A fix has a line per remedy.
    fn printable(self) -> Entry {
        Entry {
            subject: self.subject.replace(is_unprintable, " "),
            message: self.message.replace(is_unprintable, " "),
            fix: self.fix.replace(|c| c != '\n' && is_unprintable(c), " "),
            ..self
        }
    }

    fn of_finding(event: &'static str, finding: &Finding) -> Entry {
        Entry {
            event,
            check: finding.check.clone(),
            severity: finding.severity.clone(),
            subject: finding.subject.clone(),
            message: finding.message.clone(),
            fix: finding.fix.clone(),
        }
    }
}

/// Returns the JSON document for events that `host` has seen at `time`, in Unix seconds.
pub(super) fn message(host: &str, time: i64, events: &[Event]) -> String {
    let time = rfc3339_secs(time);
    let mut text = format!("Swarm manager {host}, {time}");
    let mut entries = Vec::new();

    for event in events {
        let entry = Entry::of(event).printable();
        let heading = match event {
            Event::Appeared(finding) => {
                format!("{} {}", finding.severity.to_uppercase(), finding.check)
            }
            Event::Cleared(finding) => format!("CLEARED {}", finding.check),
            Event::RolledBack(_) | Event::Test => entry.event.to_uppercase(),
        };
        text += &format!("\n{heading}: {}", truncate(&entry.message));
        text += &format_remedies(truncate(&entry.fix).lines().map(str::to_owned));
        entries.push(entry);
    }

    let text = disarm_markup(&text);
    let document: Value = json!({ "text": text, "manager": host, "time": time, "events": entries });
    format!("{document}\n")
}

/// Replaces the characters with which a text could mention people or disguise a link in a chat.
///
/// A finding may quote a spec, so a client that may only deploy one stack could otherwise alert the
/// whole channel with a link of its own. Each chat has its own escapes, and a mail has none, so the
/// replacements are characters that look alike.
fn disarm_markup(text: &str) -> String {
    let mut plain = String::with_capacity(text.len());
    for (index, character) in text.char_indices() {
        let rest = &text[index + character.len_utf8()..];
        plain.push(match character {
            // Slack's `<!channel>` and `<URL|label>`, and HTML.
            '<' => '‹',
            // `@everyone` and `@name`, but not the digest of an image.
            '@' if !rest.starts_with("sha256:") => '＠',
            // Markdown's `[label](URL)`.
            ']' if rest.starts_with('(') => '］',
            // Markdown decodes an entity such as `&#64;` before it looks for mentions.
            '&' if rest.starts_with(|next: char| next == '#' || next.is_alphabetic()) => '＆',
            other => other,
        });
    }
    plain
}

/// Shortens a text. It is cut before a command, because a part of one may do something else.
fn truncate(text: &str) -> String {
    let mut short: String = text.chars().take(TEXT_CHARS_MAX).collect();
    if short.len() == text.len() {
        return short;
    }

    if short.matches('`').count() % 2 == 1 {
        short.truncate(short.rfind('`').unwrap_or_default());
    }
    short + "… (see `swarmctl doctor`)"
}
