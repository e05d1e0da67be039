//! The comparison of our outcomes with Docker's, and its exceptions.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use super::outcomes::{Container, HOST_LOSSES, Measure, Outcome, Outcomes, service_of};
use super::story::Story;
use super::timeline::{Event, Kind, Timeline};
use crate::services::model::tasks::lifecycle::SETTLING_TIME;

/// A way in which we are worse than Docker on purpose. `docs/compatibility.md` gives the reason.
struct Exception {
    name: &'static str,
    measures: &'static [Measure],
    applies: fn(service: &str, story: &Story, docker: &Timeline, ours: &Timeline) -> bool,
}

const EXCEPTIONS: &[Exception] = &[
    Exception {
        name: "waits-for-data",
        measures: &[
            Measure::BelowScale,
            Measure::OldRelease,
            Measure::UpdateHangs,
        ],
        applies: waits_for_data,
    },
    Exception {
        name: "full-subnet",
        measures: &[
            Measure::BelowScale,
            Measure::OldRelease,
            Measure::UpdateHangs,
        ],
        applies: lacks_address,
    },
    Exception {
        name: "returns-to-what-worked",
        measures: &[Measure::BelowScale, Measure::OldRelease],
        applies: skips_unproven_release,
    },
    Exception {
        name: "never-runs-twice",
        measures: &[Measure::BelowScale],
        applies: waits_for_stop,
    },
    Exception {
        name: "update-goes-ahead",
        measures: &[
            Measure::BelowScale,
            Measure::OldRelease,
            Measure::TwoWriters,
            Measure::Share,
        ],
        applies: gets_further,
    },
    Exception {
        name: "old-task-serves",
        measures: &[Measure::Refused, Measure::UpdateHangs],
        applies: |subject, _, docker, ours| {
            keeps_network(subject, ours)
                || (runs_to_end(subject, ours) && !runs_to_end(subject, docker))
        },
    },
    Exception {
        name: "skips-empty-update",
        measures: &[Measure::OldRelease],
        applies: rolls_back_past_empty_update,
    },
];

/// Returns true if the story has kept the service from its host, and only Docker has moved it away
/// from its data, or has tried to with an image that the other hosts lack. The second alone would
/// excuse too much, since Docker moves tasks in any update.
fn waits_for_data(service: &str, story: &Story, docker: &Timeline, ours: &Timeline) -> bool {
    let loses_host = |start: &Event| {
        let mut later = ours.events(Kind::Command).filter(|it| it.at > start.at);
        later.any(|command| {
            let names_host = command.details.contains(&start.details[0]);
            match command.subject.as_str() {
                // Only another host gets the new image.
                "build" => !names_host,
                verb => {
                    names_host
                        && (verb == "pause" || HOST_LOSSES.contains(&verb))
                        && !misses_return(service, command, ours)
                }
            }
        })
    };
    let mut starts = ours
        .events(Kind::Start)
        .filter(|it| service_of(it) == service);
    let is_excluded = has_setting(service, story, "not-on=");
    (is_excluded || starts.any(loses_host))
        && (moves_without_data(service, docker) > moves_without_data(service, ours)
            || fails_to_move(service, docker))
}

/// Returns true if a service with a volume has not started since its last host was lost.
fn fails_to_move(service: &str, run: &Timeline) -> bool {
    let last = run
        .events(Kind::Start)
        .rfind(|it| service_of(it) == service);
    last.is_some_and(|start| {
        let mut later = run.events(Kind::Command).filter(|it| it.at > start.at);
        Container::new(start)
            .settings("mount:")
            .iter()
            .any(|it| !it.starts_with('/'))
            && later.any(|it| {
                HOST_LOSSES.contains(&it.subject.as_str()) && it.details.contains(&start.details[0])
            })
    })
}

/// Returns true if an update has started more replicas than on Docker before the next event of the
/// story, for one of two reasons: only one host has the image, or Docker has left a start-first task
/// pending because it does not fit beside its predecessor.
fn gets_further(service: &str, story: &Story, docker: &Timeline, ours: &Timeline) -> bool {
    let has = |setting: &str| has_setting(service, story, setting);
    let lacks_room = has("start-first")
        && ["max-replicas", "host-port", "gigabytes"]
            .into_iter()
            .any(has);
    let progress = |run: &Timeline| {
        let updates = run
            .events(Kind::Asked)
            .filter(|it| it.subject == service)
            .skip(1);
        Vec::from_iter(updates.map(|update| {
            let release = &update.details[0];
            let is_built = run
                .events(Kind::Command)
                .any(|it| it.subject == "build" && release.starts_with(&it.details[0]));
            let later = run
                .0
                .iter()
                .skip_while(|it| !std::ptr::eq(*it, update))
                .skip(1);
            let starts = later
                .take_while(|it| !matches!(it.kind, Kind::Asked | Kind::Command | Kind::End))
                .filter(|it| {
                    it.kind == Kind::Start && service_of(it) == service && it.details[1] == *release
                });
            (
                is_built,
                BTreeSet::from_iter(starts.map(|it| Container::new(it).slot)).len(),
            )
        }))
    };
    let mut updates = progress(ours).into_iter().zip(progress(docker));
    updates.any(|((is_built, own), (_, other))| {
        own > other && (is_built || (lacks_room && other == 0))
    })
}

/// Returns true if the request on a line such as `line7` was to remove the network of a container
/// that was serving.
fn keeps_network(line: &str, ours: &Timeline) -> bool {
    ours.events(Kind::Refused).any(|refusal| {
        line == format!("line{}", refusal.subject)
            && refusal.details.join(" ").contains("is in use by task")
            && ours
                .events(Kind::Start)
                .any(|it| it.details[1].contains("+net:") && runs_at(it, refusal.at, ours))
    })
}

fn runs_to_end(service: &str, run: &Timeline) -> bool {
    run.events(Kind::Start)
        .any(|it| service_of(it) == service && runs_at(it, f64::INFINITY, run))
}

/// Returns true if an operator's rollback has left the release as it was only on Docker.
fn rolls_back_past_empty_update(
    service: &str,
    _: &Story,
    docker: &Timeline,
    ours: &Timeline,
) -> bool {
    let has_empty_rollback = |run: &Timeline| {
        let mut rollbacks = run
            .events(Kind::Command)
            .filter(|it| it.subject == "rollback");
        rollbacks.any(|rollback| {
            let requests = run.events(Kind::Asked).filter(|it| it.subject == service && it.at <= rollback.at);
            matches!(Vec::from_iter(requests)[..], [.., before, after] if before.details == after.details)
        })
    };
    has_empty_rollback(docker) && !has_empty_rollback(ours)
}

/// Returns true if the container with this start has neither been signalled nor ended at a time.
fn runs_at(start: &Event, time: f64, run: &Timeline) -> bool {
    let mut ends = run.events(Kind::Stop).chain(run.events(Kind::Exit));
    start.at <= time && ends.all(|it| it.subject != start.subject || it.at > time)
}

/// Returns true if any command of the story gives the service a setting that contains this text.
fn has_setting(service: &str, story: &Story, setting: &str) -> bool {
    let mut commands = story.0.iter();
    commands.any(|it| it.contains(&format!(" {service} ")) && it.contains(setting))
}

/// Returns true if other services leave no address in the network `tiny` for a missing replica of
/// this one, either at the end or 3 s after one of its requests.
fn lacks_address(service: &str, _: &Story, _: &Timeline, ours: &Timeline) -> bool {
    const ADDRESSES: usize = 5;
    let is_on_tiny = |release: &str| release.contains("net:tiny");
    let is_starved = |time: f64| {
        let (mut containers, mut releases, mut scale) = (BTreeMap::new(), BTreeMap::new(), 0);
        for event in ours.0.iter().filter(|it| it.at <= time) {
            let subject = event.subject.as_str();
            match event.kind {
                Kind::Start if is_on_tiny(&event.details[1]) => {
                    containers.insert(subject, Container::new(event));
                }
                Kind::Exit => _ = containers.remove(subject),
                Kind::Asked => _ = releases.insert(subject, is_on_tiny(&event.details[0])),
                Kind::Service if subject == service => {
                    scale = event.details[0].parse::<usize>().unwrap_or(0)
                }
                _ => {}
            }
        }
        let asking = releases.iter().filter(|it| *it.1).map(|it| *it.0);
        let services = BTreeSet::from_iter(asking.chain(containers.values().map(|it| it.service)));
        let hosts = BTreeSet::from_iter(containers.values().map(|it| it.host));
        services.len() > 1
            && services.contains(service)
            && containers
                .values()
                .filter(|it| it.service == service)
                .count()
                < scale
            && services.len() + containers.len() + hosts.len() >= ADDRESSES
    };
    let requests = ours.events(Kind::Asked).filter(|it| it.subject == service);
    let end = ours.events(Kind::End).map(|it| it.at);
    requests.map(|it| it.at + 3.0).chain(end).any(is_starved)
}

/// Returns true if the service was rolled back, and one of its updates had been superseded before it
/// served. Docker returns to that update, which is only by luck the better release.
fn skips_unproven_release(service: &str, _: &Story, _: &Timeline, ours: &Timeline) -> bool {
    let events = |kind| Vec::from_iter(ours.events(kind).filter(|it| service_of(it) == service));
    let [requests, states, starts, ups] =
        [Kind::Asked, Kind::Service, Kind::Start, Kind::Up].map(events);
    requests.windows(2).skip(1).any(|pair| {
        let (release, superseded_at) = (&pair[0].details[0], pair[1].at);
        let settled = ups.iter().filter(|up| {
            up.at + SETTLING_TIME.as_secs_f64() < superseded_at
                && starts
                    .iter()
                    .any(|it| it.subject == up.subject && it.details[1] == *release)
        });
        let rollback = states
            .iter()
            .find(|it| it.at >= superseded_at && it.details[1].starts_with("rollback"));
        rollback.is_some() && settled.count() == 0
    })
}

/// Returns true if Docker has more often started a replica while its last container was stopping,
/// although the replica has a mount or stops first.
fn waits_for_stop(service: &str, story: &Story, docker: &Timeline, ours: &Timeline) -> bool {
    let starts_first = has_setting(service, story, "start-first");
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
            let (a, b) = (Container::new(old), Container::new(new));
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
    overlaps(docker) > overlaps(ours)
}

/// Returns true if a lost host has come back, and the service has neither stayed nor started since.
fn misses_return(service: &str, loss: &Event, run: &Timeline) -> bool {
    let remedy = match loss.subject.as_str() {
        "drain" | "pause" => "activate",
        "unplug" => "plug-in",
        "power-off" | "shut-down" => "boot",
        _ => return false,
    };
    let mut later = run.events(Kind::Command).filter(|it| it.at > loss.at);
    let back = later.find(|it| it.subject == remedy && it.details == loss.details);
    let mut starts = run
        .events(Kind::Start)
        .filter(|it| service_of(it) == service);
    let has_stayed =
        |it: &Event| loss.details.contains(&it.details[0]) && runs_at(it, f64::INFINITY, run);
    back.is_some_and(|back| starts.all(|it| it.at < back.at && !has_stayed(it)))
}

/// Counts the service's starts on another host than the one on which their volume was last written.
fn moves_without_data(service: &str, run: &Timeline) -> usize {
    let mut homes = BTreeMap::new();
    let mut moves = 0;
    for container in run.events(Kind::Start).map(Container::new) {
        let slot_number = container.slot.rsplit('.').next();
        for volume in container.settings("mount:") {
            let home = homes.insert((volume, slot_number), container.host);
            let is_bind_mount = volume.starts_with('/');
            if container.service == service
                && !is_bind_mount
                && home.is_some_and(|it| it != container.host)
            {
                moves += 1;
            }
        }
    }
    moves
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Judgement {
    Worse,
    /// Worse, but an exception of this name applies.
    Excused(&'static str),
    /// Worse, but only by the cost of a lost host on which Docker did not have the service. The
    /// managers break ties differently, so a fault that is aimed at one service hits others by chance.
    Unlucky,
    Better,
}

/// An outcome in which our run differs from all of Docker's.
pub(super) struct Difference {
    pub judgement: Judgement,
    /// Such as `web:below-scale`.
    outcome: String,
    /// Our value and Docker's, for each of its runs.
    values: Vec<(f64, f64)>,
}

pub(super) struct Verdict(pub Vec<Difference>);

impl Verdict {
    pub(super) fn of(story: &Story, docker: &[Timeline], ours: &Timeline) -> Verdict {
        let hosts = story.host_names();
        let pairs = Vec::from_iter(
            docker
                .iter()
                .map(|run| Outcomes::of_both(ours, run, &hosts)),
        );
        let outcomes: BTreeSet<&Outcome> = pairs
            .iter()
            .flatten()
            .flat_map(|it| it.values.keys())
            .collect();
        let mut differences = Vec::new();
        for outcome in outcomes {
            let (subject, measure) = outcome;
            let values = Vec::from_iter(
                pairs
                    .iter()
                    .map(|[own, other]| (own.get(outcome), other.get(outcome))),
            );
            // Any service can make a host's share uneven.
            let subjects = match measure {
                Measure::Share => {
                    BTreeSet::from_iter(ours.events(Kind::Asked).map(|it| &it.subject))
                }
                _ => BTreeSet::from([subject]),
            };
            let excuses = |exception: &&Exception| {
                exception.measures.contains(measure)
                    && docker.iter().all(|run| {
                        subjects
                            .iter()
                            .any(|it| (exception.applies)(it, story, run, ours))
                    })
            };
            let is_bad_luck = |[own, other]: &[Outcomes; 2]| {
                !measure.is_worse(
                    own.get(outcome) - own.bad_luck(other, outcome),
                    other.get(outcome),
                )
            };
            let judgement = if values
                .iter()
                .all(|&(own, other)| measure.is_worse(other, own))
            {
                Judgement::Better
            } else if !values
                .iter()
                .all(|&(own, other)| measure.is_worse(own, other))
            {
                continue;
            } else if let Some(exception) = EXCEPTIONS.iter().find(excuses) {
                Judgement::Excused(exception.name)
            } else if pairs.iter().any(is_bad_luck) {
                Judgement::Unlucky
            } else {
                Judgement::Worse
            };
            differences.push(Difference {
                judgement,
                outcome: format!("{subject}:{measure}"),
                values,
            });
        }
        Verdict(differences)
    }

    /// Returns the outcomes that fail the story unless they are known.
    pub(super) fn failures(&self) -> BTreeSet<String> {
        let worse = self.0.iter().filter(|it| it.judgement == Judgement::Worse);
        worse.map(|it| it.outcome.clone()).collect()
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for Difference {
            judgement,
            outcome,
            values,
        } in &self.0
        {
            let (ours, docker): (Vec<f64>, Vec<f64>) = values.iter().copied().unzip();
            writeln!(
                f,
                "{judgement:?}: {outcome} is {:.1}, and with Docker {docker:.1?}",
                ours[0]
            )?;
        }
        Ok(())
    }
}

#[test]
fn each_kind_of_harm_fails_a_story() {
    let run = |events: &str| {
        let text = format!(
            "0 asked web v1+mount:d; 0 service web 1 -; 0 start web.1#1 n1 v1+mount:d :80; \
             0 up web.1#1; {events}; 60 end story"
        );
        Timeline::parse(&Story::parse(&text).0).unwrap()
    };
    let check = |docker: &[&str], ours: &str, expected: &[&str]| {
        let docker = Vec::from_iter(docker.iter().map(|it| run(it)));
        let verdict = Verdict::of(&Story::parse("cluster hosts=2"), &docker, &run(ours));
        assert_eq!(Vec::from_iter(verdict.failures()), expected, "{ours}");
    };
    let restart = |at: u32, host: &str| {
        format!("10 exit web.1#1; {at} start web.1#2 {host} v1+mount:d; {at} up web.1#2")
    };
    check(&[""], &restart(13, "n1"), &[]);
    check(&[""], &restart(14, "n1"), &["web:below-scale"]);
    check(&["", &restart(40, "n1")], &restart(46, "n1"), &[]);
    check(
        &[&restart(40, "n1")],
        &restart(47, "n1"),
        &["web:below-scale"],
    );
    check(&[""], "9 service web 1 updating", &["web:update-hangs"]);
    check(&[""], "9 start web.1#2 n1 v1+mount:d", &["web:two-writers"]);
    check(&[""], "9 > remove web", &["web:surplus"]);
    check(&[""], "9 refused 4 no", &["line4:refused"]);
    check(
        &[""],
        "9 > discard k; 9 start a.1#2 n1 v1+secret:k",
        &["a:removed-secret"],
    );
    check(
        &[""],
        "9 start a.1#2 n1 v1 :80; 9 up a.1#2",
        &["a:shared-address", "a:surplus", "web:shared-address"],
    );
    check(
        &["9 asked web v2; 9 exit web.1#1; 9 start web.1#2 n1 v2; 9 up web.1#2"],
        "9 asked web v2",
        &["web:old-release"],
    );
    check(
        &["9 > remove-node n1; 9 exit web.1#1"],
        "9 > remove-node n1",
        &["web:left-behind"],
    );

    // The exception needs a lost host, and does not excuse the service's other outcomes.
    let moved = restart(10, "n2");
    check(&[&moved], &restart(30, "n1"), &["web:below-scale"]);
    check(
        &[&format!("9 > drain n1; {moved}")],
        "9 > drain n1; 20 exit web.1#1",
        &["web:slow-drain"],
    );
    check(
        &[&format!("9 > drain n1; {moved}")],
        "9 > drain n1; 9 exit web.1#1; 20 > activate n1",
        &["web:below-scale", "web:old-release"],
    );
    // The drain has missed the service in Docker's run. That excuses one stop, and no more.
    check(&["5 > drain n2"], &format!("5 > drain n1; {moved}"), &[]);
    check(&["9 > drain n2"], "9 > drain n1", &["web:slow-drain"]);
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
