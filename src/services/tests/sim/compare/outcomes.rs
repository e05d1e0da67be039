//! The results that a user has got from a run, as numbers of which less is better.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use strum_macros::Display;

use super::timeline::{Event, Kind, Timeline};

/// The commands that take a host away from its containers.
pub(super) const HOST_LOSSES: [&str; 5] =
    ["drain", "unplug", "power-off", "shut-down", "remove-node"];

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Display)]
#[strum(serialize_all = "kebab-case")]
pub(super) enum Measure {
    /// Seconds in which fewer containers served than the service should have.
    BelowScale,
    /// The number of requests by which the service's containers are behind at the end, summed over
    /// its replicas. A missing replica is behind all requests.
    OldRelease,
    /// 1 if the service's update or rollback is still in progress at the end.
    UpdateHangs,
    /// Seconds in which a container shared a mount with another of its slot, or with another service.
    TwoWriters,
    /// 1 if a container of the service has started with a secret that had been removed.
    RemovedSecret,
    /// Seconds in which a serving container shared an address or ingress port with another service.
    SharedAddress,
    /// Seconds in which a drained host had a container of the service that it had not signalled. How
    /// long the program then takes to exit is not up to the manager.
    SlowDrain,
    /// The service's containers on removed hosts at the end.
    LeftBehind,
    /// The service's containers that serve at the end beyond its scale, or after its removal.
    Surplus,
    /// Of the subject `hosts`: the containers that the fullest host has above an even share. Those
    /// that serve in excess of the other run do not count, or losing replicas would be the better result.
    Share,
    /// Of a subject such as `line7`: 1 if that request has failed.
    Refused,
}

impl Measure {
    pub(super) fn is_worse(self, value: f64, reference: f64) -> bool {
        let tolerance = match self {
            Measure::BelowScale
            | Measure::TwoWriters
            | Measure::SharedAddress
            | Measure::SlowDrain => f64::max(3.0, reference / 5.0),
            Measure::Share => 1.0,
            _ => 0.0,
        };
        // Times are sums of tenths, whose rounding errors must not decide.
        value > reference + tolerance + 0.001
    }

    /// Returns how much a service may lose, with any manager, when a command takes its host away.
    pub(super) fn cost_of(self, loss: &str) -> f64 {
        match (self, loss) {
            // The Engine's delays.
            (Measure::SlowDrain, "drain") => 3.0,
            // The grace period and the successor's health check.
            (Measure::BelowScale, "drain") => 7.0,
            // Three heartbeats, the restart delay and the successor's health check.
            (Measure::BelowScale, _) => 23.0,
            _ => 0.0,
        }
    }
}

/// A subject, which is mostly a service, and one of its measures.
pub(super) type Outcome = (String, Measure);

/// Returns the service of the container that is an event's subject.
pub(super) fn service_of(event: &Event) -> &str {
    event.subject.split('.').next().unwrap_or_default()
}

/// Returns the releases that requests have given a service, newest first.
fn requested_releases<'a>(run: &'a Timeline, service: &str) -> Vec<&'a str> {
    let requests = run.events(Kind::Asked).filter(|it| it.subject == service);
    requests.rev().map(|it| it.details[0].as_str()).collect()
}

/// A container that has a process.
pub(super) struct Container<'a> {
    pub service: &'a str,
    /// Such as `web.1`.
    pub slot: &'a str,
    pub host: &'a str,
    release: &'a str,
    addresses: &'a [String],
    is_up: bool,
    is_signalled: bool,
    /// Whether it is bound to crash. The moments for which a crash loop is up serve no user.
    is_doomed: bool,
}

impl<'a> Container<'a> {
    pub(super) fn new(start: &'a Event) -> Container<'a> {
        Container {
            service: service_of(start),
            slot: start.subject.split('#').next().unwrap_or_default(),
            host: &start.details[0],
            release: &start.details[1],
            addresses: &start.details[2..],
            is_up: false,
            is_signalled: false,
            is_doomed: false,
        }
    }

    fn image(&self) -> &'a str {
        self.release.split('+').next().unwrap_or_default()
    }

    /// Returns the values of the release's parts that have a prefix, such as `mount:`.
    pub(super) fn settings(&self, prefix: &str) -> BTreeSet<&'a str> {
        self.release
            .split('+')
            .filter_map(|it| it.strip_prefix(prefix))
            .collect()
    }
}

/// The outcomes of one run.
#[derive(Default)]
pub(super) struct Outcomes {
    pub values: BTreeMap<Outcome, f64>,
    /// For each command that took hosts away, its verb and the services that had a container on them.
    victims: Vec<(String, BTreeSet<String>)>,
    /// The number of containers that serve at the end.
    serving: usize,
}

impl Outcomes {
    /// Measures our run and one of Docker's, and returns them in this order.
    pub(super) fn of_both(ours: &Timeline, docker: &Timeline, hosts: &[String]) -> [Outcomes; 2] {
        let mut both = [ours, docker].map(|run| Outcomes::of(run, docker, hosts));
        let fewest = both[0].serving.min(both[1].serving);
        for it in &mut both {
            let share = it
                .values
                .entry(("hosts".to_owned(), Measure::Share))
                .or_default();
            *share = f64::max(0.0, *share - (it.serving - fewest) as f64);
        }
        both
    }

    /// Measures a run. The requests in `docker` define which releases are newer than others. A
    /// release that they lack, because only Docker had rolled back before, has its age in `run`.
    fn of(run: &Timeline, docker: &Timeline, hosts: &[String]) -> Outcomes {
        let mut replay = Replay {
            hosts,
            ..Default::default()
        };
        let end = run
            .events(Kind::End)
            .next()
            .expect("the story has ended")
            .at;
        let mut now = 0.0;
        for event in &run.0 {
            let at = event.at.min(end);
            if at > now {
                for outcome in replay.ongoing() {
                    *replay.outcomes.values.entry(outcome).or_default() += at - now;
                }
                now = at;
            }
            replay.apply(event);
        }
        let at_end = replay.end_state(run, docker);
        replay.outcomes.values.extend(at_end);
        replay.outcomes.serving = replay.serving().len();
        replay.outcomes
    }

    pub(super) fn get(&self, outcome: &Outcome) -> f64 {
        self.values.get(outcome).copied().unwrap_or(0.0)
    }

    /// Returns the cost of the commands that took a host from under a service in this run, but not
    /// in `other`.
    pub(super) fn bad_luck(&self, other: &Outcomes, (service, measure): &Outcome) -> f64 {
        let pairs = self.victims.iter().zip(&other.victims);
        pairs
            .filter(|((_, own), (_, other))| own.contains(service) && !other.contains(service))
            .map(|((verb, _), _)| measure.cost_of(verb))
            .sum()
    }
}

/// The state of a cluster at one point of a timeline.
#[derive(Default)]
struct Replay<'a> {
    hosts: &'a [String],
    drained: BTreeSet<&'a str>,
    /// The hosts that are off or unplugged.
    offline: BTreeSet<&'a str>,
    removed: BTreeSet<&'a str>,
    discarded: BTreeSet<&'a str>,
    /// The pairs of a service and an image that have started, and those that now crash.
    started: BTreeSet<(&'a str, &'a str)>,
    broken: BTreeSet<(&'a str, &'a str)>,
    /// The details of each service's last [`Kind::Service`] event.
    services: BTreeMap<&'a str, &'a [String]>,
    containers: BTreeMap<&'a str, Container<'a>>,
    outcomes: Outcomes,
}

impl<'a> Replay<'a> {
    fn apply(&mut self, event: &'a Event) {
        let subject = event.subject.as_str();
        match event.kind {
            Kind::Command => {
                self.apply_command(subject, event.details.iter().map(String::as_str).collect())
            }
            Kind::Refused => {
                self.outcomes
                    .values
                    .insert((format!("line{subject}"), Measure::Refused), 1.0);
            }
            Kind::Service => {
                self.services.insert(subject, &event.details);
            }
            Kind::Start => {
                let mut container = Container::new(event);
                let release = (container.service, container.image());
                container.is_doomed =
                    container.image() == "crashes" || self.broken.contains(&release);
                self.started.insert(release);
                if !container.settings("secret:").is_disjoint(&self.discarded) {
                    self.outcomes
                        .values
                        .insert((container.service.to_owned(), Measure::RemovedSecret), 1.0);
                }
                self.containers.insert(subject, container);
            }
            Kind::Up | Kind::Stop => {
                let container = self.containers.get_mut(subject).expect("it has started");
                container.is_up = event.kind == Kind::Up;
                container.is_signalled |= event.kind == Kind::Stop;
            }
            Kind::Exit => {
                self.containers.remove(subject);
            }
            Kind::Asked | Kind::End => {}
        }
    }

    fn apply_command(&mut self, verb: &str, objects: BTreeSet<&'a str>) {
        if HOST_LOSSES.contains(&verb) {
            // What is still on a host that was taken away before is not there by chance.
            let victims = self
                .containers
                .values()
                .filter(|it| objects.contains(it.host) && self.is_usable(it.host));
            let victims = victims.map(|it| it.service.to_owned()).collect();
            self.outcomes.victims.push((verb.to_owned(), victims));
        }
        match verb {
            "drain" => self.drained.extend(objects),
            "activate" | "pause" => self.drained.retain(|it| !objects.contains(it)),
            "unplug" | "power-off" | "shut-down" => self.offline.extend(objects),
            "plug-in" | "boot" => self.offline.retain(|it| !objects.contains(it)),
            "remove-node" => self.removed.extend(objects),
            "discard" => self.discarded.extend(objects),
            // The operator has asked for the old secret.
            "rollback" => self.discarded.clear(),
            "remove" => {
                self.services.retain(|it, _| !objects.contains(it));
                // A new deploy creates its secret again.
                self.discarded.clear();
            }
            "break" => self
                .broken
                .extend(self.started.iter().filter(|it| objects.contains(it.0))),
            _ => {}
        }
    }

    fn is_reachable(&self, host: &str) -> bool {
        !self.offline.contains(host) && !self.removed.contains(host)
    }

    fn is_usable(&self, host: &str) -> bool {
        self.is_reachable(host) && !self.drained.contains(host)
    }

    fn usable_hosts(&self) -> usize {
        self.hosts.iter().filter(|it| self.is_usable(it)).count()
    }

    fn scale(&self, service: &str) -> usize {
        let Some(details) = self.services.get(service) else {
            return 0;
        };
        details[0].parse().unwrap_or_else(|_| self.usable_hosts())
    }

    fn serving(&self) -> Vec<&Container<'a>> {
        let containers = self.containers.values();
        containers
            .filter(|it| it.is_up && !it.is_doomed && self.is_reachable(it.host))
            .collect()
    }

    /// Returns the outcomes whose seconds are running.
    fn ongoing(&self) -> BTreeSet<Outcome> {
        let mut ongoing = BTreeSet::new();
        let mut add =
            |service: &str, measure: Measure| ongoing.extend([(service.to_owned(), measure)]);
        let serving = self.serving();
        for &service in self.services.keys() {
            if serving.iter().filter(|it| it.service == service).count() < self.scale(service) {
                add(service, Measure::BelowScale);
            }
        }
        for own in &serving {
            let others = serving.iter().filter(|it| it.service != own.service);
            if others
                .flat_map(|it| it.addresses)
                .any(|it| own.addresses.contains(it))
            {
                add(own.service, Measure::SharedAddress);
            }
        }
        for own in self.containers.values() {
            if self.drained.contains(own.host) && self.is_reachable(own.host) && !own.is_signalled {
                add(own.service, Measure::SlowDrain);
            }
            // The replicas of one service share a mount on purpose. Global tasks all have slot 0.
            let is_rival = |other: &&Container<'_>| {
                let is_same_slot =
                    other.slot == own.slot && (other.host == own.host || !own.slot.ends_with(".0"));
                (is_same_slot || other.service != own.service)
                    && !own
                        .settings("mount:")
                        .is_disjoint(&other.settings("mount:"))
            };
            if self.containers.values().filter(is_rival).count() > 1 {
                add(own.service, Measure::TwoWriters);
            }
        }
        ongoing
    }

    fn end_state(&self, run: &Timeline, docker: &Timeline) -> BTreeMap<Outcome, f64> {
        let mut values = BTreeMap::<Outcome, f64>::new();
        let mut add = |subject: &str, measure: Measure, count: usize| {
            *values.entry((subject.to_owned(), measure)).or_default() += count as f64;
        };
        let serving = self.serving();
        for (&service, details) in &self.services {
            let requests = [docker, run].map(|it| requested_releases(it, service));
            let unknown = requests[0].len();
            let age = |release: &str| {
                requests
                    .iter()
                    .find_map(|list| list.iter().position(|it| *it == release))
            };
            let own = serving.iter().filter(|it| it.service == service);
            let mut ages = Vec::from_iter(own.map(|it| age(it.release).unwrap_or(unknown)));
            // If more containers serve than should, the oldest releases count.
            ages.sort_by_key(|age| Reverse(*age));
            ages.resize(self.scale(service), unknown + 1);
            add(service, Measure::OldRelease, ages.iter().sum());
            if ["updating", "rollback_started"].contains(&details[1].as_str()) {
                add(service, Measure::UpdateHangs, 1);
            }
        }
        for service in BTreeSet::from_iter(serving.iter().map(|it| it.service)) {
            let count = serving.iter().filter(|it| it.service == service).count();
            add(
                service,
                Measure::Surplus,
                count.saturating_sub(self.scale(service)),
            );
        }
        for container in self
            .containers
            .values()
            .filter(|it| self.removed.contains(it.host))
        {
            add(container.service, Measure::LeftBehind, 1);
        }
        let loads = self
            .hosts
            .iter()
            .map(|host| serving.iter().filter(|it| it.host == host.as_str()).count());
        let even_share = serving.len().div_ceil(self.usable_hosts().max(1));
        add(
            "hosts",
            Measure::Share,
            loads.max().unwrap_or(0).saturating_sub(even_share),
        );
        values
    }
}
