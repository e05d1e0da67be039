//! The record of one run of a story.
//!
//! Outcomes are computed from timelines, so their definitions can change without a new recording.

use std::fmt::{self, Write as _};

use strum_macros::{Display, EnumString};

/// A kind of event. The comments give its subject, and then its details.
///
/// A container has a name such as `web.1#4`: its service, its slot and a serial number. A revision
/// lists the settings that a container has, such as `v2+secret:a+net:front+port:8080`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Display, EnumString)]
#[strum(serialize_all = "lowercase")]
pub(super) enum Kind {
    /// The verb of a command that has been carried out; its objects, with hosts in place of roles.
    #[strum(serialize = ">")]
    Command,
    /// The line of the story whose request has failed; the error.
    Refused,
    /// A service; the revision that a request has given it.
    Asked,
    /// A service; its replicas or `global`, and the state of its update.
    Service,
    /// A container whose process has started; its host, revision, addresses and ingress ports.
    Start,
    /// A container that has become healthy.
    Up,
    /// A container that has been told to stop.
    Stop,
    /// A container whose process has ended.
    Exit,
    /// A service in whose containers the script runs a command, after a wait that has succeeded.
    Exec,
    /// The word `begins` or `ends`, around the wait of `swarmctl node drain`.
    Swarmctl,
    /// The word `story`.
    End,
}

#[derive(Debug, Clone)]
pub(super) struct Event {
    /// Seconds since the story began.
    pub at: f64,
    pub kind: Kind,
    pub subject: String,
    pub details: Vec<String>,
}

impl Event {
    pub(super) fn parse(line: &str) -> Option<Event> {
        let mut words = line.split_whitespace();
        Some(Event {
            at: words.next()?.parse().ok()?,
            kind: words.next()?.parse().ok()?,
            subject: words.next()?.to_owned(),
            details: words.map(str::to_owned).collect(),
        })
    }
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.1} {} {}", self.at, self.kind, self.subject)?;
        self.details.iter().try_for_each(|it| write!(f, " {it}"))
    }
}

#[derive(Debug, Clone, Default)]
pub(super) struct Timeline(pub Vec<Event>);

impl Timeline {
    /// Returns `None` if a line is malformed, or the end of the story is missing.
    pub(super) fn parse(lines: &[String]) -> Option<Timeline> {
        let events = lines.iter().map(|line| Event::parse(line));
        let timeline = Timeline(events.collect::<Option<_>>()?);
        timeline.events(Kind::End).next()?;
        Some(timeline)
    }

    pub(super) fn events(&self, kind: Kind) -> impl DoubleEndedIterator<Item = &Event> {
        self.0.iter().filter(move |event| event.kind == kind)
    }
}

impl fmt::Display for Timeline {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|event| writeln!(f, "{event}"))
    }
}

/// Prints two timelines in columns. Events share a row only if they are in the same second.
pub(super) fn side_by_side(docker: &Timeline, ours: &Timeline) -> String {
    let widths = docker.0.iter().map(|it| it.to_string().len());
    let width = widths.max().unwrap_or(0);
    let mut text = format!("{:width$} | swarmd\n", "Docker");
    let mut columns = [docker, ours].map(|it| it.0.iter().peekable());
    loop {
        let next = columns
            .iter_mut()
            .filter_map(|it| Some(it.peek()?.at as u64));
        let Some(second) = next.min() else {
            return text;
        };
        let [left, right] = columns.each_mut().map(|column| {
            let event = column.next_if(|it| it.at as u64 == second);
            event.map(Event::to_string).unwrap_or_default()
        });
        writeln!(text, "{left:width$} | {right}").unwrap();
    }
}
