//! The decision of what to send: a pure state machine from observations to events.
//!
//! A finding is identified by its check and subject. It is *open* from its announcement until its
//! end has been sent. Meanwhile it is sent again if its cause or severity changes, so that the warning
//! about a planned drain does not hide the loss of the next host.
//!
//! The leader records the open findings, and a new leader takes them over. A new leader also repeats
//! the rollbacks of the last [`HANDOVER`], which the old one may not have sent.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

use super::event::{Event, Rollback};
use crate::api::admin::Finding;
use crate::services::leader::reconcile::Now;
use crate::services::model::wait::MAINTENANCE_MAX;
use crate::services::monitor::checks::FINDINGS_PER_CHECK_MAX;

/// Time for which a finding must last without a break. A stall, an election or the restart of a
/// manager takes less, and three stalls in a minute do not add up.
const ANNOUNCE_AFTER: Duration = Duration::from_secs(15);
/// Time for which an open finding must be absent. It grows by [`CLEAR_FACTOR`] each time that the
/// finding returns, up to [`CLEAR_AFTER_MAX`].
const CLEAR_AFTER: Duration = Duration::from_secs(60);
const CLEAR_FACTOR: u32 = 5;
const CLEAR_AFTER_MAX: Duration = Duration::from_secs(25 * 60);
/// Time of absence after which a finding no longer counts as returning.
const FORGET_AFTER: Duration = Duration::from_secs(3600);
/// Age from which a rollback is assumed to have been sent by the leader of that time.
const HANDOVER: Duration = Duration::from_secs(60);
/// Maximum findings that are tracked. At that number, findings that are no longer present are dropped
/// without a message: a stack that keeps renaming its services must not silence the other stacks.
pub(super) const TRACKED_MAX: usize = 4096;

/// A manager's state in the raft group, which decides what that manager sends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    Leader,
    /// Sends only the end of its own open findings.
    Follower,
    /// Sends findings, because no leader may be left to do so.
    WithoutQuorum,
}

/// One manager's view of the cluster at one time.
#[derive(Debug, Clone)]
pub(crate) struct Observation {
    pub role: Role,
    /// The current findings, critical ones first.
    pub findings: Vec<Finding>,
    /// Further findings, which the maintenance of a host or this manager's join explains.
    pub in_maintenance: Vec<Finding>,
    /// The open findings, as a leader has last recorded them.
    pub recorded: Vec<Finding>,
    /// The names of the managers that did not respond, and whose findings are thus missing.
    pub unchecked: Vec<String>,
    /// Whether any finding may be missing, for lack of a leader or a readable store.
    pub is_partial: bool,
    /// The rollbacks from [`Decider::rollbacks_since`] on. Only the leader reads them.
    pub rollbacks: Vec<Rollback>,
}

impl Observation {
    /// Returns an observation of a cluster without problems.
    pub(crate) fn new(role: Role) -> Observation {
        Observation {
            role,
            findings: Vec::new(),
            in_maintenance: Vec::new(),
            recorded: Vec::new(),
            unchecked: Vec::new(),
            is_partial: false,
            rollbacks: Vec::new(),
        }
    }

    /// Returns whether a finding may exist although it is not listed.
    fn may_hide(&self, finding: &Finding) -> bool {
        let of_same_check = self
            .findings
            .iter()
            .filter(|other| other.check == finding.check);
        self.is_partial
            || self.unchecked.contains(&finding.subject)
            || of_same_check.count() > FINDINGS_PER_CHECK_MAX
    }
}

/// The state that debounces the messages about one finding.
struct Tracked {
    /// The first of the observations that have had news of it without a break.
    news_since: Option<Instant>,
    last_seen: Instant,
    /// The finding as it was last announced, while it is open.
    open: Option<Finding>,
    /// The announced causes that have not ended, each with the time at which it was last seen.
    announced: Vec<(Finding, Instant)>,
    clear_after: Duration,
}

impl Tracked {
    fn new(now: Instant) -> Tracked {
        Tracked {
            news_since: None,
            last_seen: now,
            open: None,
            announced: Vec::new(),
            clear_after: CLEAR_AFTER,
        }
    }

    /// Notes that the finding is `present`, once for each of its causes. Returns what is to be sent.
    ///
    /// A higher severity is sent at once, and a new cause when it has lasted. A lower severity is a
    /// partial end, so it waits as long as an end does.
    fn see(&mut self, present: &[&Finding], now: Instant) -> Vec<Event> {
        self.last_seen = now;
        let news = self.news(present, now);
        let Some(severity) = news.first().map(Finding::severity) else {
            self.news_since = None;
            return Vec::new();
        };

        let change = self.open.as_ref().map(|it| severity.cmp(&it.severity()));
        let news_since = *self.news_since.get_or_insert(now);
        if change != Some(Ordering::Greater) && now - news_since < ANNOUNCE_AFTER {
            return Vec::new();
        }
        if change == Some(Ordering::Less) {
            self.slow_down();
        }

        self.news_since = None;
        self.open = news.last().cloned();
        self.announced.retain(|(it, _)| it.severity() == severity);
        self.announced
            .extend(news.iter().map(|it| (it.clone(), now)));
        news.into_iter().map(Event::Appeared).collect()
    }

    /// Forgets the causes that have ended. Returns the `present` ones that have not been announced,
    /// unless a more severe one exists.
    fn news(&mut self, present: &[&Finding], now: Instant) -> Vec<Finding> {
        let is_same = |a: &Finding, b: &Finding| a.cause == b.cause && a.severity == b.severity;
        let severity = present.iter().map(|it| it.severity()).max();

        // A more severe cause is remembered until the fall has been sent, since its return is no news.
        let mut is_outranked = false;
        self.announced.retain_mut(|(announced, last_seen)| {
            if present.iter().any(|it| is_same(it, announced)) {
                *last_seen = now;
            }
            let has_ended = now - *last_seen >= self.clear_after;
            let is_more_severe = Some(announced.severity()) > severity;
            is_outranked |= is_more_severe && !has_ended;
            is_more_severe || !has_ended
        });
        if is_outranked {
            return Vec::new();
        }

        let mut news: Vec<Finding> = Vec::new();
        for &finding in present {
            let is_known = self.announced.iter().any(|(it, _)| is_same(it, finding))
                || news.iter().any(|it| is_same(it, finding));
            if Some(finding.severity()) == severity && !is_known {
                news.push(finding.clone());
            }
        }
        news
    }

    /// Ends an open finding that has been absent for long enough.
    fn clear(&mut self, now: Instant) -> Option<Event> {
        if now - self.last_seen < self.clear_after {
            return None;
        }
        let finding = self.open.take()?;
        self.announced.clear();
        self.slow_down();
        Some(Event::Cleared(finding))
    }

    /// Makes the next end wait longer, so that a finding which comes and goes is sent less often.
    fn slow_down(&mut self) {
        self.clear_after = CLEAR_AFTER_MAX.min(self.clear_after * CLEAR_FACTOR);
    }
}

/// One manager's memory of what it has seen and sent.
pub(crate) struct Decider {
    /// By check and subject.
    tracked: BTreeMap<(String, String), Tracked>,
    /// The time since which each finding has been explained by maintenance.
    in_maintenance_since: BTreeMap<(String, String), Instant>,
    last_role: Role,
    /// In Unix seconds. Earlier rollbacks have been sent, by this manager or another.
    rollbacks_since: i64,
    /// The rollbacks from `rollbacks_since` on that this manager has sent.
    sent_rollbacks: BTreeSet<Rollback>,
}

impl Decider {
    pub(crate) fn new(now: Now) -> Decider {
        Decider {
            tracked: BTreeMap::new(),
            in_maintenance_since: BTreeMap::new(),
            last_role: Role::Follower,
            rollbacks_since: handover_start(now),
            sent_rollbacks: BTreeSet::new(),
        }
    }

    /// Returns true if this manager has announced a finding, and has yet to send its end.
    pub(super) fn has_open_findings(&self) -> bool {
        self.tracked.values().any(|tracked| tracked.open.is_some())
    }

    /// Returns the open findings, each once for every announced cause.
    pub(crate) fn open_findings(&self) -> Vec<Finding> {
        let mut findings = Vec::new();
        for tracked in self.tracked.values() {
            if tracked.announced.is_empty() {
                findings.extend(tracked.open.clone());
            }
            findings.extend(tracked.announced.iter().map(|(finding, _)| finding.clone()));
        }
        findings
    }

    /// Returns the time of the earliest rollback that may have to be sent, in Unix seconds.
    pub(crate) fn rollbacks_since(&self) -> i64 {
        self.rollbacks_since
    }

    /// Returns the events to send.
    pub(crate) fn step(&mut self, mut observation: Observation, now: Now) -> Vec<Event> {
        if observation.role == Role::Leader && self.last_role != Role::Leader {
            self.take_over(&observation.recorded, now.instant);
        }
        self.last_role = observation.role;

        let unexcused = self.unexcused(&observation.in_maintenance, now.instant);
        observation.findings.extend(unexcused);

        let mut events = Vec::new();
        if observation.role == Role::Follower {
            self.follow(&observation, now.instant);
        } else {
            events = self.announce(&observation, now.instant);
        }
        events.extend(self.clear(&observation, now.instant));

        if observation.role != Role::WithoutQuorum {
            events.extend(self.new_rollbacks(observation.rollbacks, now));
        }
        events
    }

    fn take_over(&mut self, recorded: &[Finding], now: Instant) {
        for finding in recorded {
            let tracked = self
                .tracked
                .entry(key(finding))
                .or_insert_with(|| Tracked::new(now));
            tracked.open.get_or_insert_with(|| finding.clone());
            tracked
                .announced
                .retain(|(it, _)| it.cause != finding.cause);
            tracked.announced.push((finding.clone(), now));
            tracked.last_seen = now;
        }
    }

    /// Returns the findings that count despite maintenance: those that have lasted too long, and
    /// those that are open. Draining a host that is down must not send the end of its finding.
    fn unexcused(&mut self, findings: &[Finding], now: Instant) -> Vec<Finding> {
        let before = std::mem::take(&mut self.in_maintenance_since);
        let mut unexcused = Vec::new();
        for finding in findings {
            let key = key(finding);
            let since = before.get(&key).copied().unwrap_or(now);
            let is_open = self
                .tracked
                .get(&key)
                .is_some_and(|tracked| tracked.open.is_some());
            if is_open || now - since >= MAINTENANCE_MAX {
                unexcused.push(finding.clone());
            }
            self.in_maintenance_since.insert(key, since);
        }
        unexcused
    }

    fn announce(&mut self, observation: &Observation, now: Instant) -> Vec<Event> {
        if self.tracked.len() >= TRACKED_MAX {
            let listed = BTreeSet::from_iter(observation.findings.iter().map(key));
            self.tracked.retain(|key, _| listed.contains(key));
        }

        let mut causes: BTreeMap<_, Vec<&Finding>> = BTreeMap::new();
        for finding in &observation.findings {
            causes.entry(key(finding)).or_default().push(finding);
        }

        // The events keep the order of the findings.
        let mut events = Vec::new();
        for key in observation.findings.iter().map(key) {
            let Some(present) = causes.remove(&key) else {
                continue;
            };
            if self.tracked.len() < TRACKED_MAX || self.tracked.contains_key(&key) {
                let tracked = self.tracked.entry(key).or_insert_with(|| Tracked::new(now));
                events.extend(tracked.see(&present, now));
            }
        }
        events
    }

    /// Updates the open findings of a follower, which announced them while it led or had no quorum.
    /// The follower forgets a finding once the leader has recorded it, since the leader then sends
    /// its end.
    fn follow(&mut self, observation: &Observation, now: Instant) {
        for finding in &observation.recorded {
            self.tracked.remove(&key(finding));
        }

        for key in observation.findings.iter().map(key) {
            if let Some(tracked) = self.tracked.get_mut(&key) {
                tracked.last_seen = now;
            }
        }
    }

    fn clear(&mut self, observation: &Observation, now: Instant) -> Vec<Event> {
        let mut events = Vec::new();
        for tracked in self.tracked.values_mut() {
            if tracked.last_seen < now {
                tracked.news_since = None;
            }

            // A finding that could not be checked has not ended.
            let open = tracked.open.as_ref();
            if open.is_some_and(|finding| observation.may_hide(finding)) {
                tracked.last_seen = now;
            }
            events.extend(tracked.clear(now));
        }

        self.tracked
            .retain(|_, tracked| tracked.open.is_some() || now - tracked.last_seen < FORGET_AFTER);
        events
    }

    fn new_rollbacks(&mut self, mut rollbacks: Vec<Rollback>, now: Now) -> Vec<Event> {
        rollbacks.retain(|rollback| self.sent_rollbacks.insert(rollback.clone()));
        let since = handover_start(now);
        self.rollbacks_since = since;
        self.sent_rollbacks.retain(|sent| sent.time >= since);
        rollbacks.into_iter().map(Event::RolledBack).collect()
    }
}

fn key(finding: &Finding) -> (String, String) {
    (finding.check.clone(), finding.subject.clone())
}

fn handover_start(now: Now) -> i64 {
    now.wall.seconds.saturating_sub_unsigned(HANDOVER.as_secs())
}
