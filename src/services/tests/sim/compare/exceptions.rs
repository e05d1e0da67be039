//! The ways in which we are worse than Docker on purpose.
//!
//! An exception is a test of its reason at one moment of our run. It excuses only the seconds in
//! which that reason holds, and an end state only if it holds at the end. For example, a database that
//! is down while its host reboots waits for its data. One that is still down a minute later does not.

use std::collections::{BTreeMap, BTreeSet};

use super::outcomes::{
    Container, HOST_LOSSES, Measure, Outcome, Outcomes, Run, State, image_of, need_of, service_of,
};
use super::story::Story;
use super::timeline::{Event, Kind, Timeline};
use crate::services::model::tasks::lifecycle::SETTLING_TIME;

/// The resolution of a timeline, in seconds.
const TICK: f64 = 0.1;
/// Seconds that an agent may take to reconnect once its host is back. It backs off for up to 8 s.
const RECONNECT_TIME: f64 = 8.0;

/// A row of the table in `docs/compatibility.md`, which gives the reason.
struct Exception {
    name: &'static str,
    measures: &'static [Measure],
    holds: fn(Moment<'_>) -> bool,
}

const EXCEPTIONS: &[Exception] = &[
    Exception {
        name: "waits-for-data",
        measures: &[
            Measure::BelowScale,
            Measure::OldRelease,
            Measure::UpdateHangs,
        ],
        holds: waits_for_data,
    },
    Exception {
        name: "full-subnet",
        measures: &[
            Measure::BelowScale,
            Measure::OldRelease,
            Measure::UpdateHangs,
        ],
        holds: lacks_address,
    },
    Exception {
        name: "returns-to-what-worked",
        measures: &[Measure::BelowScale, Measure::OldRelease],
        holds: skips_unconfirmed_revision,
    },
    Exception {
        name: "never-runs-twice",
        measures: &[Measure::BelowScale],
        holds: waits_for_stop,
    },
    Exception {
        name: "update-goes-ahead",
        measures: &[Measure::BelowScale, Measure::OldRelease, Measure::Share],
        holds: gets_further,
    },
    Exception {
        name: "old-task-serves",
        measures: &[Measure::Refused, Measure::UpdateHangs],
        holds: keeps_old_task,
    },
    Exception {
        name: "skips-empty-update",
        measures: &[Measure::OldRelease],
        holds: rolls_back_past_empty_update,
    },
];

/// The part of an outcome for which an exception holds.
#[derive(Default)]
pub(super) struct Excuse {
    /// In the unit of the outcome's measure.
    pub amount: f64,
    pub exceptions: BTreeSet<&'static str>,
}

impl Excuse {
    pub(super) fn of(
        outcome: &Outcome,
        story: &Story,
        ours: &Outcomes<'_>,
        docker: &Outcomes<'_>,
    ) -> Excuse {
        let end = ours.run.end().start;
        let mut excuse = Excuse::default();
        let mut examine = |at: f64, amount: f64| {
            let moment = Moment {
                subject: &outcome.0,
                measure: outcome.1,
                at,
                story,
                ours: ours.run,
                docker: docker.run,
            };
            if let Some(name) = moment.exception() {
                excuse.amount += amount;
                excuse.exceptions.insert(name);
            }
        };

        // An exception excuses a time only for the ticks in which its reason holds.
        if outcome.1.is_time() {
            for tick in 0..(end / TICK).round() as u32 {
                let at = (f64::from(tick) + 0.5) * TICK;
                if ours.run.at(at).ongoing.contains(outcome) {
                    examine(at, TICK);
                }
            }
        } else {
            examine(end, ours.get(outcome));
        }
        excuse
    }
}

/// One outcome at one time of our run.
#[derive(Clone, Copy)]
struct Moment<'a> {
    /// A service, except for [`Measure::Share`] and [`Measure::Refused`].
    subject: &'a str,
    measure: Measure,
    at: f64,
    story: &'a Story,
    ours: &'a Run<'a>,
    docker: &'a Run<'a>,
}

impl<'a> Moment<'a> {
    /// Returns the name of an exception that holds.
    fn exception(self) -> Option<&'static str> {
        let state = self.state();
        let mut causes = vec![self];
        if self.measure == Measure::Share {
            // Any service can make a host's share uneven.
            causes.extend(
                state
                    .requested
                    .keys()
                    .map(|&subject| Moment { subject, ..self }),
            );
        } else if let Some(&revision) = state.requested.get(self.subject)
            && let Some(needed) = need_of(revision)
            && !state.is_up(needed)
        {
            // A web server is down for the same reason as its database.
            causes.push(Moment {
                subject: needed,
                ..self
            });
        }
        let mut exceptions = EXCEPTIONS
            .iter()
            .filter(|it| it.measures.contains(&self.measure));
        let exception = exceptions.find(|it| causes.iter().any(|cause| (it.holds)(*cause)))?;
        Some(exception.name)
    }

    fn state(self) -> &'a State<'a> {
        &self.ours.at(self.at).state
    }

    fn has_container(self, matches: impl Fn(&Container<'_>) -> bool) -> bool {
        self.state()
            .containers
            .values()
            .any(|it| it.service == self.subject && matches(it))
    }

    /// Returns true if any command of the story gives the service a setting that contains this text.
    fn has_setting(self, setting: &str) -> bool {
        let mut commands = self.story.0.iter();
        commands.any(|it| it.split(' ').nth(1) == Some(self.subject) && it.contains(setting))
    }

    /// Returns the events of the service or its containers, in the whole of a run.
    fn events(self, run: &Run<'a>, kind: Kind) -> Vec<&'a Event> {
        let timeline: &'a Timeline = run.timeline;
        timeline
            .events(kind)
            .filter(|it| service_of(it) == self.subject)
            .collect()
    }
}

/// Returns true if a replica is kept from the host of its volume, and only Docker has moved it away
/// from its data, or has tried to with an image that the other hosts lack.
fn waits_for_data(moment: Moment<'_>) -> bool {
    // A slot's home is the last host on which it has started with a volume.
    let mut homes = BTreeMap::new();
    for start in moment.events(moment.ours, Kind::Start) {
        let container = Container::new(start);
        let has_volume = !container.settings("mount:").is_empty();
        if start.at <= moment.at && has_volume {
            homes.insert(container.slot, container.host);
        }
    }

    let state = moment.state();
    let is_away = |home: &str| {
        let mut recent = moment.ours.periods.windows(2).filter(|pair| {
            pair[0].start <= moment.at && pair[1].start > moment.at - RECONNECT_TIME
        });
        recent.any(|pair| !pair[0].state.takes_tasks(home))
    };
    let lacks_image = |home: &str| {
        let revision = state.requested.get(moment.subject);
        let builder = revision.and_then(|it| builder_of(it, moment.ours.timeline));
        builder.is_some_and(|host| host != home)
    };

    let is_kept = homes.into_iter().any(|(slot, home)| {
        if moment.measure == Measure::BelowScale {
            state.serving().iter().all(|it| it.slot != slot) && is_away(home)
        } else {
            // The old task may still serve, but its update cannot run on that host.
            is_away(home) || lacks_image(home) || moment.has_setting("not-on=")
        }
    });

    let moves = |run: &Run<'_>| moves_without_data(moment.subject, run.timeline);
    is_kept
        && (moves(moment.docker) > moves(moment.ours)
            || fails_to_move(moment.subject, moment.docker.timeline))
}

/// Returns the host that has built the image of a revision, which no other host then has.
fn builder_of<'a>(revision: &str, run: &'a Timeline) -> Option<&'a str> {
    let build = run
        .events(Kind::Command)
        .find(|it| it.subject == "build" && it.details[0] == image_of(revision))?;
    Some(build.details[1].as_str())
}

/// Counts the service's starts on another host than the one on which their volume was last written.
fn moves_without_data(service: &str, run: &Timeline) -> usize {
    let mut homes = BTreeMap::new();
    let mut moves = 0;
    for container in run.events(Kind::Start).map(Container::new) {
        let slot_number = container.slot.rsplit('.').next();
        for volume in container.settings("mount:") {
            let home = homes.insert((volume, slot_number), container.host);
            if container.service == service && home.is_some_and(|it| it != container.host) {
                moves += 1;
            }
        }
    }
    moves
}

/// Returns true if a service with a volume has not started since its last host was lost.
fn fails_to_move(service: &str, run: &Timeline) -> bool {
    let last = run
        .events(Kind::Start)
        .rfind(|it| service_of(it) == service);
    last.is_some_and(|start| {
        let mut later = run.events(Kind::Command).filter(|it| it.at > start.at);
        !Container::new(start).settings("mount:").is_empty()
            && later.any(|it| {
                HOST_LOSSES.contains(&it.subject.as_str()) && it.details.contains(&start.details[0])
            })
    })
}

/// Returns true if other services leave no address in the network `tiny` for a missing replica.
fn lacks_address(moment: Moment<'_>) -> bool {
    const ADDRESSES: usize = 5;
    const TINY: &str = "net:tiny";
    let state = moment.state();
    let containers = Vec::from_iter(
        state
            .containers
            .values()
            .filter(|it| it.revision.contains(TINY)),
    );
    let asking = state
        .requested
        .iter()
        .filter(|it| it.1.contains(TINY))
        .map(|it| *it.0);
    let services = BTreeSet::from_iter(asking.chain(containers.iter().map(|it| it.service)));
    let hosts = BTreeSet::from_iter(containers.iter().map(|it| it.host));
    let replicas = containers
        .iter()
        .filter(|it| it.service == moment.subject)
        .count();
    services.len() > 1
        && services.contains(moment.subject)
        && replicas < state.scale(moment.subject)
        && services.len() + containers.len() + hosts.len() >= ADDRESSES
}

/// Returns true from a rollback until the next request, if an update had been superseded before it
/// served. Docker returns to that update, which is only by luck the better revision.
fn skips_unconfirmed_revision(moment: Moment<'_>) -> bool {
    let [requests, states, starts, ups] = [Kind::Asked, Kind::Service, Kind::Start, Kind::Up]
        .map(|kind| moment.events(moment.ours, kind));
    let Some(last_request) = requests.iter().rfind(|it| it.at <= moment.at) else {
        return false;
    };
    let is_rolled_back = states.iter().any(|it| {
        (last_request.at..=moment.at).contains(&it.at) && it.details[1].starts_with("rollback")
    });
    if !is_rolled_back {
        return false;
    }
    let docker_starts = moment.events(moment.docker, Kind::Start);
    requests.windows(2).skip(1).any(|pair| {
        let revision = &pair[0].details[0];
        let superseded_at = pair[1].at;
        let has_served = ups.iter().any(|up| {
            up.at + SETTLING_TIME.as_secs_f64() < superseded_at
                && starts
                    .iter()
                    .any(|it| it.subject == up.subject && it.details[1] == *revision)
        });
        superseded_at <= moment.at
            && !has_served
            && docker_starts.iter().any(|it| it.details[1] == *revision)
    })
}

/// Returns true while a container is stopping, if Docker has more often started a replica beside its
/// stopping container, although the replica has a mount or stops first.
fn waits_for_stop(moment: Moment<'_>) -> bool {
    if !moment.has_container(|it| it.is_signalled) {
        return false;
    }

    let service = moment.subject;
    let starts_first = moment.has_setting("start-first");
    let overlaps = |run: &Timeline| {
        let starts = Vec::from_iter(
            run.events(Kind::Start)
                .filter(|it| service_of(it) == service),
        );
        let overlap = |old: &Event, new: &Event| {
            let time = |kind| {
                run.events(kind)
                    .find(|it| it.subject == old.subject)
                    .map(|it| it.at)
            };
            let a = Container::new(old);
            let b = Container::new(new);
            a.slot == b.slot
                && (a.host == b.host || !a.slot.ends_with(".0"))
                && (!starts_first || !a.settings("mount:").is_empty())
                && old.at < new.at
                // An Engine signals a container up to 3 s after it was told to.
                && time(Kind::Stop).is_some_and(|at| at < new.at + 3.0)
                && time(Kind::Exit).is_some_and(|at| at > new.at)
        };

        starts
            .iter()
            .filter(|new| starts.iter().any(|old| overlap(old, new)))
            .count()
    };

    overlaps(moment.docker.timeline) > overlaps(moment.ours.timeline)
}

/// Returns true if the outcome follows from an update that has started more replicas than on Docker.
///
/// If only one host has the image, that holds for as long as the service asks for it. If Docker has
/// left a start-first task pending for lack of room, it holds while containers stop and start, or the
/// new revision fails, and only until the service has once served as requested.
fn gets_further(moment: Moment<'_>) -> bool {
    let service = moment.subject;
    let Some(&requested) = moment.state().requested.get(service) else {
        return false;
    };

    let replaces_in_place = moment.measure != Measure::Share
        && moment.has_setting("start-first")
        && ["max-replicas", "host-port", "gigabytes"]
            .into_iter()
            .any(|it| moment.has_setting(it))
        && (moment.has_container(|it| !it.is_up) || moment.state().is_doomed(service, requested));

    let has_converged_since = |time: f64| {
        let mut periods = moment
            .ours
            .periods
            .iter()
            .filter(|it| (time..=moment.at).contains(&it.start));
        periods.any(|period| {
            let mut serving = period.state.serving();
            serving.retain(|it| it.service == service && period.state.has_requested_revision(it));
            serving.len() >= period.state.scale(service)
        })
    };

    // Compare the two runs update by update. The first request only created the service.
    let our_requests = moment.events(moment.ours, Kind::Asked).into_iter();
    let mut updates = our_requests
        .zip(moment.events(moment.docker, Kind::Asked))
        .skip(1);
    updates.any(|(update, docker_update)| {
        let on_docker = replicas_started(docker_update, moment.docker.timeline);
        if update.at > moment.at || replicas_started(update, moment.ours.timeline) <= on_docker {
            return false;
        }
        let is_on_one_host = image_of(&update.details[0]) == image_of(requested)
            && builder_of(requested, moment.ours.timeline).is_some();
        is_on_one_host || (replaces_in_place && on_docker == 0 && !has_converged_since(update.at))
    })
}

/// Counts the replicas that a request has started before the story did anything else to its service.
fn replicas_started(request: &Event, run: &Timeline) -> usize {
    let mut slots = BTreeSet::new();
    for event in run.0.iter().filter(|it| it.at > request.at) {
        let is_own = service_of(event) == request.subject;
        match event.kind {
            Kind::Asked if is_own => break,
            Kind::Command if !event.subject.starts_with("await") => break,
            Kind::Start if is_own && event.details[1] == request.details[0] => {
                slots.insert(Container::new(event).slot);
            }
            _ => {}
        }
    }
    slots.len()
}

/// Returns true if a container serves although its service has a newer spec, which has not started.
fn keeps_old_task(moment: Moment<'_>) -> bool {
    if moment.measure == Measure::Refused {
        return moment.ours.timeline.events(Kind::Refused).any(|refusal| {
            let state = &moment.ours.at(refusal.at).state;
            moment.subject == format!("line{}", refusal.subject)
                && refusal.details.join(" ").contains("is in use by task")
                && state
                    .serving()
                    .iter()
                    .any(|it| it.revision.contains("+net:") && !state.has_requested_revision(it))
        });
    }
    // Docker's update has ended only because it stopped the service, and was then scaled.
    let states = moment.events(moment.docker, Kind::Service);
    let was_scaled = states
        .windows(2)
        .any(|pair| pair[0].details[0] != pair[1].details[0]);
    was_scaled
        && moment.state().is_up(moment.subject)
        && !moment.docker.end().state.is_up(moment.subject)
}

/// Returns true if the last request for a service outside a stack was a rollback, which has left the
/// revision as it was only on Docker.
fn rolls_back_past_empty_update(moment: Moment<'_>) -> bool {
    let [on_docker, with_us] = [moment.docker, moment.ours].map(|run| {
        let requests = moment.events(run, Kind::Asked);
        let [.., before, last] = requests[..] else {
            return false;
        };
        before.details == last.details
            && run.timeline.events(Kind::Command).any(|it| {
                it.subject == "rollback" && it.details[0] == moment.subject && it.at >= last.at
            })
    });
    on_docker && !with_us && !moment.has_setting("stack=")
}

#[test]
fn exceptions_are_documented() {
    let page = std::fs::read_to_string("docs/compatibility.md").unwrap();
    let (_, section) = page
        .split_once("| Exception |")
        .expect("the table of exceptions");
    let rows = section
        .lines()
        .skip(2)
        .take_while(|line| line.starts_with('|'));
    let documented = Vec::from_iter(rows.filter_map(|row| row.split('`').nth(1)));
    assert_eq!(
        documented,
        Vec::from_iter(EXCEPTIONS.iter().map(|it| it.name))
    );
}
