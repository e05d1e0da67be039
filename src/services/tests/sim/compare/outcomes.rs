//! The results that a user has got from a run, as numbers of which less is better.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use strum_macros::Display;

use super::timeline::{Event, Kind, Timeline};

/// The commands that take a host away from its containers.
pub(super) const HOST_LOSSES: [&str; 5] =
    ["drain", "unplug", "power-off", "shut-down", "remove-node"];

/// Seconds by which either manager may reach its end state later than the other. Without them, being
/// a moment slower would look like ending with another revision.
const END_ALLOWANCE: f64 = 5.0;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Display)]
#[strum(serialize_all = "kebab-case")]
pub(super) enum Measure {
    /// Seconds in which fewer containers served than the service should have. A container does not
    /// serve while a service that it needs is down.
    BelowScale,
    /// The number of requests by which the service's containers are behind at the end, summed over
    /// its replicas. A missing replica is behind all requests.
    OldRelease,
    /// The number of the script's waits that have succeeded while a container of another revision
    /// than the requested one was running, so that `docker exec` could run a migration there.
    StaleExec,
    /// 1 if the service's update or rollback is still in progress at the end.
    UpdateHangs,
    /// Seconds in which a container shared a mount with another of its slot, or with another service.
    TwoWriters,
    /// 1 if a container of the service has started with a secret that had been removed.
    RemovedSecret,
    /// Seconds in which a serving container shared an address or ingress port with another service.
    SharedAddress,
    /// Seconds in which a drained host had a container of the service that it had not signalled. How
    /// long the program then takes to exit is not up to the manager. A drain by `swarmctl` counts from
    /// the end of that command, since the operator does not touch the host before.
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
    pub(super) fn is_time(self) -> bool {
        matches!(
            self,
            Measure::BelowScale | Measure::TwoWriters | Measure::SharedAddress | Measure::SlowDrain
        )
    }

    fn is_worse(self, value: f64, reference: f64) -> bool {
        let tolerance = if self.is_time() {
            f64::max(3.0, reference / 5.0)
        } else if self == Measure::Share {
            1.0
        } else {
            0.0
        };
        // Times are sums of tenths, whose rounding errors must not decide.
        value > reference + tolerance + 0.001
    }

    /// Returns how much a service may lose, with any manager, when a command takes its host away.
    fn cost_of(self, loss: &str) -> f64 {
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

/// Returns the revisions that requests have given a service, newest first.
fn requested_revisions<'a>(run: &'a Timeline, service: &str) -> Vec<&'a str> {
    let requests = run.events(Kind::Asked).filter(|it| it.subject == service);
    requests.rev().map(|it| it.details[0].as_str()).collect()
}

/// Returns the image of a revision.
pub(super) fn image_of(revision: &str) -> &str {
    revision.split('+').next().unwrap_or_default()
}

/// Returns the service without which a revision does not serve.
pub(super) fn need_of(revision: &str) -> Option<&str> {
    revision.split('+').find_map(|it| it.strip_prefix("needs:"))
}

/// A container that has a process.
#[derive(Clone)]
pub(super) struct Container<'a> {
    pub service: &'a str,
    /// Such as `web.1`.
    pub slot: &'a str,
    pub host: &'a str,
    pub revision: &'a str,
    addresses: &'a [String],
    pub is_up: bool,
    pub is_signalled: bool,
    /// Whether it is bound to crash. The moments for which a crash loop is up serve no user.
    is_doomed: bool,
}

impl<'a> Container<'a> {
    pub(super) fn new(start: &'a Event) -> Container<'a> {
        Container {
            service: service_of(start),
            slot: start.subject.split('#').next().unwrap_or_default(),
            host: &start.details[0],
            revision: &start.details[1],
            addresses: &start.details[2..],
            is_up: false,
            is_signalled: false,
            is_doomed: false,
        }
    }

    /// Returns the values of the revision's parts that have a prefix, such as `mount:`.
    pub(super) fn settings(&self, prefix: &str) -> BTreeSet<&'a str> {
        self.revision
            .split('+')
            .filter_map(|it| it.strip_prefix(prefix))
            .collect()
    }
}

/// A stretch of a run in which nothing happens.
pub(super) struct Period<'a> {
    /// In seconds since the story began.
    pub start: f64,
    pub state: State<'a>,
    /// The outcomes whose seconds are running.
    pub ongoing: BTreeSet<Outcome>,
}

/// A timeline, and the states through which the cluster has passed.
pub(super) struct Run<'a> {
    pub timeline: &'a Timeline,
    /// In order, and never empty. The last begins with the end of the story.
    pub periods: Vec<Period<'a>>,
}

impl<'a> Run<'a> {
    pub(super) fn new(timeline: &'a Timeline, hosts: &'a [String]) -> Run<'a> {
        let mut state = State {
            hosts,
            ..Default::default()
        };
        let mut periods = Vec::new();
        for events in timeline.0.chunk_by(|a, b| a.at == b.at) {
            for event in events {
                state.apply(event);
            }
            periods.push(Period {
                start: events[0].at,
                state: state.clone(),
                ongoing: state.ongoing(),
            });
        }
        Run { timeline, periods }
    }

    pub(super) fn end(&self) -> &Period<'a> {
        self.periods.last().expect("the story has ended")
    }

    pub(super) fn at(&self, time: f64) -> &Period<'a> {
        let begun = self.periods.partition_point(|it| it.start <= time);
        &self.periods[begun.saturating_sub(1)]
    }
}

/// The outcomes of one run.
pub(super) struct Outcomes<'a> {
    pub run: &'a Run<'a>,
    pub values: BTreeMap<Outcome, f64>,
    /// The end state as it was [`END_ALLOWANCE`] before the end.
    before_end: BTreeMap<Outcome, f64>,
}

impl<'a> Outcomes<'a> {
    /// Measures our run and one of Docker's, and returns them in this order.
    pub(super) fn of_both(ours: &'a Run<'a>, docker: &'a Run<'a>) -> [Outcomes<'a>; 2] {
        [
            Outcomes::of(ours, docker, docker.timeline),
            Outcomes::of(docker, ours, docker.timeline),
        ]
    }

    /// Measures a run. The requests in `docker` define which revisions are newer than others. A
    /// revision that they lack, because only Docker had rolled back before, has its age in `run`.
    fn of(run: &'a Run<'a>, other: &Run<'_>, docker: &Timeline) -> Outcomes<'a> {
        let end = run.end();
        let other_serving = other.end().state.serving().len();
        let mut values = end.state.end_state(run.timeline, docker, other_serving);
        values.extend(end.state.incidents.clone());
        for pair in run.periods.windows(2) {
            for outcome in &pair[0].ongoing {
                *values.entry(outcome.clone()).or_default() += pair[1].start - pair[0].start;
            }
        }
        let earlier = &run.at(end.start - END_ALLOWANCE).state;
        Outcomes {
            run,
            values,
            before_end: earlier.end_state(run.timeline, docker, other_serving),
        }
    }

    pub(super) fn get(&self, outcome: &Outcome) -> f64 {
        self.values.get(outcome).copied().unwrap_or(0.0)
    }

    /// Returns true if an outcome, less its `excused` part, is worse than in `other`. This decides
    /// both our losses and our wins, so that each allowance applies to both managers.
    pub(super) fn loses_to(&self, other: &Outcomes<'_>, outcome: &Outcome, excused: f64) -> bool {
        let allowed = excused + self.bad_luck(other, outcome) + self.longer_watch(other, outcome);
        let earlier = other.before_end.get(outcome).copied().unwrap_or(0.0);
        outcome
            .1
            .is_worse(self.get(outcome) - allowed, other.get(outcome).max(earlier))
    }

    /// Returns the cost of the commands that took a host from under a service in this run, but not
    /// in `other`. The managers break ties differently, so a fault that is aimed at one service hits
    /// others by chance.
    fn bad_luck(&self, other: &Outcomes<'_>, (service, measure): &Outcome) -> f64 {
        let pairs = self
            .run
            .end()
            .state
            .victims
            .iter()
            .zip(&other.run.end().state.victims);
        pairs
            .filter(|((_, own), (_, other))| own.contains(service) && !other.contains(service))
            .map(|((verb, _), _)| measure.cost_of(verb))
            .sum()
    }

    /// Returns the seconds by which this run was longer, if the outcome lasts to the end of both. A
    /// service that stays down with both managers is no worse off because one script waited longer.
    fn longer_watch(&self, other: &Outcomes<'_>, outcome: &Outcome) -> f64 {
        let own_end = self.run.end();
        let other_end = other.run.end();
        if own_end.ongoing.contains(outcome) && other_end.ongoing.contains(outcome) {
            f64::max(0.0, own_end.start - other_end.start)
        } else {
            0.0
        }
    }
}

/// The state of a cluster at one point of a timeline.
#[derive(Clone, Default)]
pub(super) struct State<'a> {
    hosts: &'a [String],
    drained: BTreeSet<&'a str>,
    paused: BTreeSet<&'a str>,
    is_swarmctl_waiting: bool,
    /// The hosts that are off or unplugged.
    offline: BTreeSet<&'a str>,
    removed: BTreeSet<&'a str>,
    discarded: BTreeSet<&'a str>,
    /// The pairs of a service and an image that have started, and those that now crash.
    started: BTreeSet<(&'a str, &'a str)>,
    broken: BTreeSet<(&'a str, &'a str)>,
    /// The details of each service's last [`Kind::Service`] event.
    services: BTreeMap<&'a str, &'a [String]>,
    /// The revision that each service was last given.
    pub requested: BTreeMap<&'a str, &'a str>,
    pub containers: BTreeMap<&'a str, Container<'a>>,
    /// The outcomes that count events.
    incidents: BTreeMap<Outcome, f64>,
    /// For each command that took hosts away, its verb and the services that it hit.
    victims: Vec<(String, BTreeSet<String>)>,
}

impl<'a> State<'a> {
    fn apply(&mut self, event: &'a Event) {
        let subject = event.subject.as_str();
        match event.kind {
            Kind::Command => {
                self.apply_command(subject, event.details.iter().map(String::as_str).collect())
            }
            Kind::Refused => {
                self.incidents
                    .insert((format!("line{subject}"), Measure::Refused), 1.0);
            }
            Kind::Service => {
                self.services.insert(subject, &event.details);
            }
            Kind::Start => {
                let mut container = Container::new(event);
                container.is_doomed = self.is_doomed(container.service, container.revision);
                self.started
                    .insert((container.service, image_of(container.revision)));
                if !container.settings("secret:").is_disjoint(&self.discarded) {
                    self.incidents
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
            Kind::Asked => {
                self.requested.insert(subject, &event.details[0]);
            }
            Kind::Exec => {
                let is_stale = self.containers.values().any(|it| {
                    it.service == subject && !it.is_signalled && !self.has_requested_revision(it)
                });
                if is_stale {
                    let outcome = (subject.to_owned(), Measure::StaleExec);
                    *self.incidents.entry(outcome).or_default() += 1.0;
                }
            }
            Kind::Swarmctl => self.is_swarmctl_waiting = subject == "begins",
            Kind::End => {}
        }
    }

    fn apply_command(&mut self, verb: &str, objects: BTreeSet<&'a str>) {
        if HOST_LOSSES.contains(&verb) {
            // What is still on a host that was taken away before is not there by chance.
            let victims = self
                .containers
                .values()
                .filter(|it| objects.contains(it.host) && self.is_usable(it.host));
            let mut victims = BTreeSet::from_iter(victims.map(|it| it.service.to_owned()));
            for container in self.containers.values() {
                if need_of(container.revision).is_some_and(|name| victims.contains(name)) {
                    victims.insert(container.service.to_owned());
                }
            }
            self.victims.push((verb.to_owned(), victims));
        }

        if ["drain", "pause", "activate"].contains(&verb) {
            self.drained.retain(|it| !objects.contains(it));
            self.paused.retain(|it| !objects.contains(it));
        }

        match verb {
            "drain" => self.drained.extend(objects),
            "pause" => self.paused.extend(objects),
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

    pub(super) fn takes_tasks(&self, host: &str) -> bool {
        self.is_usable(host) && !self.paused.contains(host)
    }

    /// Returns true if a new container of this revision is bound to fail.
    pub(super) fn is_doomed(&self, service: &str, revision: &str) -> bool {
        let image = image_of(revision);
        matches!(image, "crashes" | "unhealthy")
            || self
                .broken
                .iter()
                .any(|it| it.0 == service && it.1 == image)
    }

    pub(super) fn has_requested_revision(&self, container: &Container<'_>) -> bool {
        self.requested
            .get(container.service)
            .is_some_and(|it| *it == container.revision)
    }

    fn usable_hosts(&self) -> usize {
        self.hosts.iter().filter(|it| self.is_usable(it)).count()
    }

    pub(super) fn scale(&self, service: &str) -> usize {
        let Some(details) = self.services.get(service) else {
            return 0;
        };
        details[0].parse().unwrap_or_else(|_| self.usable_hosts())
    }

    fn is_healthy(&self, container: &Container<'_>) -> bool {
        container.is_up && !container.is_doomed && self.is_reachable(container.host)
    }

    pub(super) fn is_up(&self, service: &str) -> bool {
        self.containers
            .values()
            .any(|it| it.service == service && self.is_healthy(it))
    }

    pub(super) fn serving(&self) -> Vec<&Container<'a>> {
        let healthy = self.containers.values().filter(|it| self.is_healthy(it));
        healthy
            .filter(|it| need_of(it.revision).is_none_or(|name| self.is_up(name)))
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
            if self.drained.contains(own.host)
                && self.is_reachable(own.host)
                && !own.is_signalled
                && !self.is_swarmctl_waiting
            {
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

    /// Returns the outcomes of a story that ends here. `other_serving` is the number of containers
    /// that serve at the end of the other manager's run.
    fn end_state(
        &self,
        run: &Timeline,
        docker: &Timeline,
        other_serving: usize,
    ) -> BTreeMap<Outcome, f64> {
        let mut values = BTreeMap::<Outcome, f64>::new();
        let mut add = |subject: &str, measure: Measure, count: usize| {
            *values.entry((subject.to_owned(), measure)).or_default() += count as f64;
        };
        let serving = self.serving();

        // Score each replica by the age of its revision. A missing replica is worse than any.
        for (&service, details) in &self.services {
            let requests = [docker, run].map(|it| requested_revisions(it, service));
            let unknown = requests[0].len();
            let age = |revision: &str| {
                requests
                    .iter()
                    .find_map(|list| list.iter().position(|it| *it == revision))
            };
            let own = serving.iter().filter(|it| it.service == service);
            let mut ages = Vec::from_iter(own.map(|it| age(it.revision).unwrap_or(unknown)));
            // If more containers serve than should, the oldest revisions count.
            ages.sort_by_key(|age| Reverse(*age));
            ages.resize(self.scale(service), unknown + 1);
            add(service, Measure::OldRelease, ages.iter().sum());
            if ["updating", "rollback_started"].contains(&details[1].as_str()) {
                add(service, Measure::UpdateHangs, 1);
            }
        }

        // Count the containers that should be gone.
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

        // Measure how far the busiest host is above an even share. Containers that the other
        // manager does not run at all are not held against this one.
        let loads = self
            .hosts
            .iter()
            .map(|host| serving.iter().filter(|it| it.host == host.as_str()).count());
        let even_share = serving.len().div_ceil(self.usable_hosts().max(1));
        let excess = serving.len().saturating_sub(other_serving);
        add(
            "hosts",
            Measure::Share,
            loads.max().unwrap_or(0).saturating_sub(even_share + excess),
        );
        values
    }
}
