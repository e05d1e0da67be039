//! Which nodes are here: sessions, deadlines, registration counts.
//!
//! The registry is plain data. Time comes in as an argument, what has to be written or ended comes
//! out as a value, and it never waits or touches the store. It lives as long as one leadership.
//!
//! Every node has at most one entry and every entry at most one deadline, all of them in one
//! ordered set, so memory is bounded by the number of nodes and one timer serves all of them. A
//! deadline belongs to its entry: what replaces the entry's session replaces the deadline with it,
//! and no expiry can ever hit a newer session.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use tokio::time::Instant;

use super::duplicate_node;
use super::error::DispatcherError;
use super::session::{End, LiveSession};

/// Sessions of one node that are remembered for whoever has to find out why a node comes and goes.
pub const HISTORY_MAX: usize = 8;

/// Message of a node that has missed a beat.
pub const MESSAGE_LATE: &str = "heartbeat missed";

/// Message of a node that stopped beating.
pub const MESSAGE_SILENT: &str = "heartbeat failure";

/// Message of a node that did not come back after a change of leadership.
pub const MESSAGE_SILENT_UNKNOWN: &str = r#"heartbeat failure for node in "unknown" state"#;

/// What is known of a node.
enum Presence {
    /// Its first registration of this term is under way; there is no session to speak of.
    Arriving,
    /// It was in the store when the term began, and has not registered since.
    Unknown,
    Registered(Arc<LiveSession>),
    /// Its heartbeat expired, in this term or before.
    Down,
    /// It has been down so long that its tasks were given up.
    GivenUp,
}

struct Entry {
    presence: Presence,
    deadline: Option<Instant>,
    /// It has missed a beat, and that was told.
    late: bool,
    /// It was given more time since it was last heard.
    tolerated: bool,
    /// Number of the latest arrival that got a session.
    served: u64,
    attempts: u32,
    accepted_at: Option<Instant>,
    history: VecDeque<SessionRecord>,
}

/// One session in a node's history.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SessionRecord {
    pub started_at: SystemTime,
    /// Where the node called from, if that is known.
    pub peer: Option<String>,
    /// When and why it ended; `None` while it lasts.
    pub ended: Option<(SystemTime, End)>,
}

/// What is known of a node, for inspection. Session IDs are secrets and not part of it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeReport {
    pub registered: bool,
    /// When the node will be taken as down or, if it is, its tasks as orphaned; `None` if neither.
    pub deadline_in: Option<Duration>,
    /// Oldest first, the last eight.
    pub sessions: Vec<SessionRecord>,
}

/// A deadline that passed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Fired {
    /// The node was silent too long; it has to be written as down, with this message.
    Silent {
        node_id: Arc<str>,
        message: &'static str,
    },
    /// The node was down too long; its tasks have to be written as orphaned.
    DownTooLong { node_id: Arc<str> },
}

/// Limit on registrations: this many within this time; zero time: no limit.
#[derive(Debug, Clone, Copy)]
pub struct RateLimit {
    pub count: u32,
    pub period: Duration,
}

/// See the module's comment.
#[derive(Default)]
pub struct Registry {
    entries: HashMap<Arc<str>, Entry>,
    deadlines: BTreeSet<(Instant, Arc<str>)>,
    earlier: bool,
    /// Number of the last arrival of any node.
    arrivals: u64,
}

impl Registry {
    /// Takes a node of the store that is not down: it has to register before the deadline.
    pub fn add_unknown(&mut self, node_id: &str, deadline: Instant) {
        let node_id = self.entry_key(node_id);
        self.set_presence(&node_id, Presence::Unknown);
        self.set_deadline(&node_id, Some(deadline));
    }

    /// Takes a node that the store has as down: its tasks are given up at the deadline.
    pub fn add_down(&mut self, node_id: &str, deadline: Instant) {
        let node_id = self.entry_key(node_id);
        self.set_presence(&node_id, Presence::Down);
        self.set_deadline(&node_id, Some(deadline));
    }

    /// The address of another living process with the identity of a node that arrives from `host`.
    pub fn rival(&self, node_id: &str, host: &str) -> Option<String> {
        let entry = self.entries.get(node_id)?;
        match &entry.presence {
            Presence::Registered(session) if session.is_followed() => {}
            // Whoever was there has gone: a node that different managers see under different addresses.
            _ => return None,
        }
        let sessions: Vec<&SessionRecord> = entry.history.iter().collect();
        duplicate_node::rival(&sessions, host, crate::api::time::system())
    }

    /// The number of a node that arrives now. Who arrives later has a higher one.
    pub fn number_arrival(&mut self) -> u64 {
        self.arrivals += 1;
        self.arrivals
    }

    /// Lets an arrival have its session, unless a later one of the same node has got one already: the node has
    /// given up this attempt, and would lose the session that it goes by.
    pub fn serve(&mut self, node_id: &str, arrival: u64) -> Result<(), DispatcherError> {
        let key = self.entry_key(node_id);
        match self.entries.get_mut(&key) {
            Some(entry) if entry.served > arrival => Err(DispatcherError::SessionInvalid),
            Some(entry) => {
                entry.served = arrival;
                Ok(())
            }
            None => Ok(()),
        }
    }

    /// Counts an attempt to register and refuses it if there were too many. An accepted one is a
    /// sign of life: the node does not expire before `deadline`, and if it was down, its tasks are
    /// safe from now on.
    pub fn admit(
        &mut self,
        node_id: &str,
        now: Instant,
        limit: RateLimit,
        deadline: Instant,
    ) -> Result<(), DispatcherError> {
        let key = self.entry_key(node_id);
        if let Some(entry) = self.entries.get_mut(&key)
            && !limit.period.is_zero()
        {
            let quiet = entry
                .accepted_at
                .is_none_or(|accepted| now.duration_since(accepted) > limit.period);
            entry.attempts = if quiet {
                1
            } else {
                entry.attempts.saturating_add(1)
            };
            if entry.attempts > limit.count {
                return Err(DispatcherError::TooManyRegistrations(node_id.to_owned()));
            }
            entry.accepted_at = Some(now);
        }
        if let Some(entry) = self.entries.get_mut(&key) {
            // It is about to be written as ready.
            entry.late = false;
        }
        if self.is_down(node_id) {
            self.set_presence(&key, Presence::Arriving);
            self.set_deadline(&key, None);
        }
        self.postpone(&key, deadline);
        Ok(())
    }

    /// The current session of a node, if it is the named one.
    pub fn session(
        &self,
        node_id: &str,
        session_id: &str,
    ) -> Result<Arc<LiveSession>, DispatcherError> {
        match self.entries.get(node_id).map(|entry| &entry.presence) {
            Some(Presence::Registered(session)) if session.id == session_id => {
                Ok(Arc::clone(session))
            }
            Some(Presence::Registered(_) | Presence::Unknown) => {
                Err(DispatcherError::SessionInvalid)
            }
            Some(Presence::Arriving | Presence::Down | Presence::GivenUp) | None => {
                Err(DispatcherError::NotRegistered)
            }
        }
    }

    /// A sign of life within a session: the node expires at `deadline` unless another comes. Returns the node if
    /// it was told to be late.
    pub fn beat(
        &mut self,
        node_id: &str,
        session_id: &str,
        deadline: Instant,
    ) -> Result<Option<Arc<str>>, DispatcherError> {
        let session = self.session(node_id, session_id)?;
        self.set_deadline(&session.node_id, Some(deadline));
        let entry = self.entries.get_mut(&session.node_id);
        let was_late = entry.is_some_and(|entry| {
            entry.tolerated = false;
            std::mem::take(&mut entry.late)
        });
        Ok(was_late.then(|| Arc::clone(&session.node_id)))
    }

    /// The nodes with a session that would expire before `deadline`, and were not told to be late yet.
    pub fn late(&mut self, deadline: Instant) -> Vec<Arc<str>> {
        let mut late = Vec::new();
        for (_, node_id) in self.deadlines.range(..(deadline, Arc::from(""))) {
            if let Some(entry) = self.entries.get_mut(node_id)
                && matches!(entry.presence, Presence::Registered(_))
                && !entry.late
            {
                entry.late = true;
                late.push(Arc::clone(node_id));
            }
        }
        late
    }

    /// Starts a new session of a node and ends the one before. Also says whether the node was taken
    /// as late or down since it was admitted, in which case it must be written as ready once more.
    pub fn register(
        &mut self,
        node_id: &str,
        peer: Option<String>,
        deadline: Instant,
    ) -> (Arc<LiveSession>, bool) {
        let key = self.entry_key(node_id);
        let session = Arc::new(LiveSession::new(Arc::clone(&key)));
        let was_late = self.entries.get(&key).is_some_and(|entry| entry.late);
        let was_absent = was_late || self.is_down(node_id);
        self.end_session(&key, End::Replaced);
        self.set_presence(&key, Presence::Registered(Arc::clone(&session)));
        self.set_deadline(&key, Some(deadline));
        if let Some(entry) = self.entries.get_mut(&key) {
            if entry.history.len() == HISTORY_MAX {
                entry.history.pop_front();
            }
            entry.history.push_back(SessionRecord {
                started_at: crate::api::time::system(),
                peer,
                ended: None,
            });
        }
        (session, was_absent)
    }

    /// Gives nodes that would be down now as much more time as `patience` says, once in each silence. Returns those
    /// that got any; they are late.
    pub fn tolerate(&mut self, now: Instant, patience: impl Fn(&str) -> Duration) -> Vec<Arc<str>> {
        let due = self.deadlines.iter();
        let due = due.take_while(|(deadline, _)| *deadline <= now);
        let due: Vec<Arc<str>> = due.map(|(_, node_id)| Arc::clone(node_id)).collect();
        let mut tolerated = Vec::new();
        for node_id in due {
            let Some(entry) = self.entries.get_mut(&node_id) else {
                continue;
            };
            let is_silent = matches!(entry.presence, Presence::Registered(_) | Presence::Unknown);
            if !is_silent || entry.tolerated {
                continue;
            }
            let more = patience(&node_id);
            if !more.is_zero() {
                (entry.tolerated, entry.late) = (true, true);
                self.set_deadline(&node_id, Some(now + more));
                tolerated.push(node_id);
            }
        }
        tolerated
    }

    /// Handles every deadline up to `now`. A node that was silent is down from now on, and its
    /// tasks are given up `down_period` later.
    pub fn expire(&mut self, now: Instant, down_period: Duration) -> Vec<Fired> {
        let mut fired = Vec::new();
        while let Some((deadline, node_id)) = self.deadlines.first().cloned() {
            if deadline > now {
                break;
            }
            self.set_deadline(&node_id, None);
            let Some(entry) = self.entries.get(&node_id) else {
                continue;
            };
            let message = match entry.presence {
                Presence::Registered(_) => MESSAGE_SILENT,
                Presence::Unknown => MESSAGE_SILENT_UNKNOWN,
                Presence::Down => {
                    fired.push(Fired::DownTooLong { node_id });
                    continue;
                }
                Presence::Arriving | Presence::GivenUp => continue,
            };
            self.end_session(&node_id, End::Expired);
            self.set_presence(&node_id, Presence::Down);
            self.set_deadline(&node_id, Some(now + down_period));
            fired.push(Fired::Silent { node_id, message });
        }
        fired
    }

    /// Lets no node expire before `deadline`: for a manager that stood still itself, and cannot
    /// know who called meanwhile.
    pub fn forgive(&mut self, deadline: Instant) {
        let due: Vec<Arc<str>> = self
            .deadlines
            .range(..(deadline, Arc::from("")))
            .map(|(_, node_id)| Arc::clone(node_id))
            .collect();
        for node_id in due {
            self.postpone(&node_id, deadline);
        }
    }

    /// Whether the node is down and its tasks may be given up.
    pub fn is_down(&self, node_id: &str) -> bool {
        let presence = self.entries.get(node_id).map(|entry| &entry.presence);
        matches!(presence, Some(Presence::Down))
    }

    /// The tasks of a node that was down are written as orphaned.
    pub fn given_up(&mut self, node_id: &str) {
        if self.is_down(node_id) {
            let key = self.entry_key(node_id);
            self.set_presence(&key, Presence::GivenUp);
            self.set_deadline(&key, None);
        }
    }

    /// Forgets a node that was removed from the store, and ends its session.
    pub fn remove(&mut self, node_id: &str) {
        self.end_session(node_id, End::Removed);
        self.set_deadline(node_id, None);
        self.entries.remove(node_id);
    }

    /// Forgets all nodes but these.
    pub fn retain(&mut self, keep: impl Fn(&str) -> bool) {
        let gone: Vec<Arc<str>> = self
            .entries
            .keys()
            .filter(|node_id| !keep(node_id))
            .cloned()
            .collect();
        for node_id in gone {
            self.remove(&node_id);
        }
    }

    /// Ends every session because the dispatcher stops, and forgets everything.
    pub fn end_all(&mut self) {
        for entry in self.entries.values() {
            if let Presence::Registered(session) = &entry.presence {
                session.end(End::Stopped);
            }
        }
        self.entries.clear();
        self.deadlines.clear();
    }

    /// The next deadline of any node.
    pub fn next_deadline(&self) -> Option<Instant> {
        self.deadlines.first().map(|(deadline, _)| *deadline)
    }

    /// Whether the next deadline has become an earlier one since this was last asked.
    pub fn take_earlier(&mut self) -> bool {
        std::mem::take(&mut self.earlier)
    }

    /// Nodes with a session.
    pub fn registered_count(&self) -> usize {
        self.entries
            .values()
            .filter(|entry| matches!(entry.presence, Presence::Registered(_)))
            .count()
    }

    /// What is known of a node.
    pub fn report(&self, node_id: &str, now: Instant) -> Option<NodeReport> {
        let entry = self.entries.get(node_id)?;
        Some(NodeReport {
            registered: matches!(entry.presence, Presence::Registered(_)),
            deadline_in: entry
                .deadline
                .map(|deadline| deadline.saturating_duration_since(now)),
            sessions: entry.history.iter().cloned().collect(),
        })
    }

    /// The shared key of a node's entry, which is made if there is none.
    fn entry_key(&mut self, node_id: &str) -> Arc<str> {
        if let Some((key, _)) = self.entries.get_key_value(node_id) {
            return Arc::clone(key);
        }
        let key: Arc<str> = Arc::from(node_id);
        self.entries.insert(
            Arc::clone(&key),
            Entry {
                presence: Presence::Arriving,
                deadline: None,
                late: false,
                tolerated: false,
                served: 0,
                attempts: 0,
                accepted_at: None,
                history: VecDeque::new(),
            },
        );
        key
    }

    /// Changes what a node is. The count of registrations is kept while it is present; it starts
    /// anew for a node that went down.
    fn set_presence(&mut self, node_id: &str, presence: Presence) {
        if let Some(entry) = self.entries.get_mut(node_id) {
            if matches!(presence, Presence::Down) {
                entry.attempts = 0;
                entry.accepted_at = None;
            }
            entry.presence = presence;
            (entry.late, entry.tolerated) = (false, false);
        }
    }

    fn end_session(&mut self, node_id: &str, end: End) {
        let Some(entry) = self.entries.get_mut(node_id) else {
            return;
        };
        if let Presence::Registered(session) = &entry.presence {
            session.end(end);
            if let Some(record) = entry.history.back_mut() {
                record.ended = Some((crate::api::time::system(), end));
            }
        }
    }

    /// Moves an existing deadline to at least `deadline`.
    fn postpone(&mut self, node_id: &str, deadline: Instant) {
        let current = self.entries.get(node_id).and_then(|entry| entry.deadline);
        if current.is_some_and(|current| current < deadline) {
            self.set_deadline(node_id, Some(deadline));
        }
    }

    fn set_deadline(&mut self, node_id: &str, deadline: Option<Instant>) {
        let Some((key, _)) = self.entries.get_key_value(node_id) else {
            return;
        };
        let key = Arc::clone(key);
        let first = self.next_deadline();
        let Some(entry) = self.entries.get_mut(&key) else {
            return;
        };
        if let Some(old) = std::mem::replace(&mut entry.deadline, deadline) {
            self.deadlines.remove(&(old, Arc::clone(&key)));
        }
        if let Some(new) = deadline {
            self.deadlines.insert((new, key));
            self.earlier |= first.is_none_or(|first| new < first);
        }
    }
}

#[cfg(test)]
mod tests {
    //! Sessions, deadlines and counts, with time as an argument.

    use super::*;

    const LIMIT: RateLimit = RateLimit {
        count: 3,
        period: Duration::from_secs(8),
    };
    const NO_LIMIT: RateLimit = RateLimit {
        count: 3,
        period: Duration::ZERO,
    };
    const GRACE: Duration = Duration::from_secs(15);
    const DAY: Duration = Duration::from_secs(86_400);

    struct Clock(Instant);

    impl Clock {
        fn start() -> Clock {
            Clock(Instant::now())
        }

        fn advance(&mut self, seconds: u64) -> Instant {
            self.0 += Duration::from_secs(seconds);
            self.0
        }
    }

    /// Admits and registers, as a node does whose write succeeds at once.
    fn arrive(
        registry: &mut Registry,
        node_id: &str,
        now: Instant,
        limit: RateLimit,
    ) -> Result<Arc<LiveSession>, DispatcherError> {
        registry.admit(node_id, now, limit, now + GRACE)?;
        Ok(registry.register(node_id, None, now + GRACE).0)
    }

    fn text<T>(result: Result<T, DispatcherError>) -> String {
        result.map(|_| ()).unwrap_err().to_string()
    }

    fn silent(node_id: &str, message: &'static str) -> Fired {
        Fired::Silent {
            node_id: Arc::from(node_id),
            message,
        }
    }

    #[test]
    fn two_registrations_get_two_sessions_and_the_first_one_dies() {
        let mut registry = Registry::default();
        let now = Instant::now();
        let first = arrive(&mut registry, "n1", now, NO_LIMIT).unwrap();
        let second = arrive(&mut registry, "n1", now, NO_LIMIT).unwrap();
        assert!(!first.id.is_empty() && !second.id.is_empty() && first.id != second.id);
        assert_eq!(text(registry.session("n1", &first.id)), "session invalid");
        assert!(registry.session("n1", &second.id).is_ok());
        let report = registry.report("n1", now).unwrap();
        let ends: Vec<Option<End>> = report
            .sessions
            .iter()
            .map(|session| session.ended.map(|(_, end)| end))
            .collect();
        assert_eq!(ends, [Some(End::Replaced), None]);
    }

    #[test]
    fn the_fourth_registration_in_quick_succession_is_refused() {
        let mut registry = Registry::default();
        let mut clock = Clock::start();
        registry.add_unknown("n1", clock.0 + 2 * GRACE);
        for _ in 0..3 {
            arrive(&mut registry, "n1", clock.0, LIMIT).unwrap();
            clock.advance(1);
        }
        let refused = arrive(&mut registry, "n1", clock.0, LIMIT);
        assert_eq!(
            text(refused),
            "node n1 exceeded rate limit count of registrations"
        );
        // Seven seconds after the last accepted one; refused ones do not count as such.
        assert!(arrive(&mut registry, "n1", clock.advance(6), LIMIT).is_err());
        assert!(arrive(&mut registry, "n1", clock.advance(2), LIMIT).is_ok());
    }

    #[test]
    fn one_node_does_not_use_up_the_registrations_of_another() {
        let mut registry = Registry::default();
        let now = Instant::now();
        while arrive(&mut registry, "n1", now, LIMIT).is_ok() {}
        assert!(arrive(&mut registry, "n2", now, LIMIT).is_ok());
    }

    #[test]
    fn each_wrong_session_gets_its_own_answer() {
        let mut registry = Registry::default();
        let mut clock = Clock::start();
        assert_eq!(text(registry.session("n1", "x")), "node not registered");
        registry.add_unknown("n1", clock.0 + 2 * GRACE);
        for session_id in ["", "x"] {
            assert_eq!(text(registry.session("n1", session_id)), "session invalid");
        }
        let session = arrive(&mut registry, "n1", clock.0, LIMIT).unwrap();
        for session_id in ["", "x"] {
            let beat = registry.beat("n1", session_id, clock.0 + GRACE);
            assert_eq!(text(beat), "session invalid");
        }
        registry.expire(clock.advance(16), DAY);
        assert_eq!(
            text(registry.session("n1", &session.id)),
            "node not registered"
        );
    }

    #[tokio::test]
    async fn a_silent_node_expires_once_and_a_beat_puts_it_off() {
        let mut registry = Registry::default();
        let mut clock = Clock::start();
        let session = arrive(&mut registry, "n1", clock.0, LIMIT).unwrap();
        let now = clock.advance(10);
        registry.beat("n1", &session.id, now + GRACE).unwrap();
        assert_eq!(registry.expire(clock.advance(14), DAY), []);
        let fired = registry.expire(clock.advance(1), DAY);
        assert_eq!(fired, [silent("n1", "heartbeat failure")]);
        assert_eq!(session.ended().await, End::Expired);
        assert_eq!(registry.expire(clock.advance(100), DAY), []);
    }

    // 08-A7, the silent node
    #[test]
    fn a_node_that_does_not_come_back_after_a_change_of_leader_is_named_so() {
        let mut registry = Registry::default();
        let mut clock = Clock::start();
        registry.add_unknown("n1", clock.0 + 2 * GRACE);
        assert_eq!(registry.expire(clock.advance(29), DAY), []);
        let message = "heartbeat failure for node in \"unknown\" state";
        assert_eq!(
            registry.expire(clock.advance(1), DAY),
            [silent("n1", message)]
        );
    }

    #[test]
    fn a_node_that_stays_down_is_given_up_and_one_that_returns_is_not() {
        let mut registry = Registry::default();
        let mut clock = Clock::start();
        for node_id in ["n1", "n2"] {
            registry.add_down(node_id, clock.0 + DAY);
        }
        assert!(registry.is_down("n1"));
        registry
            .admit("n2", clock.0, LIMIT, clock.0 + GRACE)
            .unwrap();
        assert!(!registry.is_down("n2"), "safe as soon as it is admitted");
        let fired = registry.expire(clock.advance(86_400), DAY);
        let node_id: Arc<str> = Arc::from("n1");
        assert_eq!(fired, [Fired::DownTooLong { node_id }]);
        registry.given_up("n1");
        assert!(!registry.is_down("n1"));
        assert_eq!(registry.next_deadline(), None);
    }

    #[test]
    fn a_node_that_expires_while_its_registration_is_written_is_written_again() {
        let mut registry = Registry::default();
        let mut clock = Clock::start();
        arrive(&mut registry, "n1", clock.0, LIMIT).unwrap();
        registry
            .admit("n1", clock.0, LIMIT, clock.0 + GRACE)
            .unwrap();
        assert_eq!(registry.expire(clock.advance(20), DAY).len(), 1);
        let (_, was_down) = registry.register("n1", None, clock.0 + GRACE);
        assert!(was_down);
        let (_, was_down) = registry.register("n1", None, clock.0 + GRACE);
        assert!(!was_down);
    }

    #[test]
    fn a_node_that_is_late_while_its_registration_is_written_is_written_again() {
        let mut registry = Registry::default();
        let mut clock = Clock::start();
        arrive(&mut registry, "n1", clock.0, LIMIT).unwrap();
        assert_eq!(registry.late(clock.advance(10) + GRACE).len(), 1);
        // Being late before it was admitted is made up for by the registration itself.
        registry
            .admit("n1", clock.0, LIMIT, clock.0 + GRACE)
            .unwrap();
        let (_, was_absent) = registry.register("n1", None, clock.0 + GRACE);
        assert!(!was_absent);
        registry
            .admit("n1", clock.0, LIMIT, clock.0 + GRACE)
            .unwrap();
        assert_eq!(registry.late(clock.advance(10) + GRACE).len(), 1);
        let (_, was_absent) = registry.register("n1", None, clock.0 + GRACE);
        assert!(was_absent);
    }

    #[tokio::test]
    async fn a_removed_node_loses_its_session_and_its_deadline() {
        let mut registry = Registry::default();
        let now = Instant::now();
        let kept = arrive(&mut registry, "n1", now, LIMIT).unwrap();
        let gone = arrive(&mut registry, "n2", now, LIMIT).unwrap();
        let also_gone = arrive(&mut registry, "n3", now, LIMIT).unwrap();
        registry.remove("n2");
        registry.retain(|node_id| node_id == "n1");
        assert_eq!(gone.ended().await, End::Removed);
        assert_eq!(also_gone.ended().await, End::Removed);
        assert!(registry.session("n1", &kept.id).is_ok());
        assert_eq!(
            text(registry.session("n2", &gone.id)),
            "node not registered"
        );
        assert_eq!(registry.deadlines.len(), 1);
    }

    #[test]
    fn a_manager_that_stood_still_blames_nobody() {
        let mut registry = Registry::default();
        let mut clock = Clock::start();
        arrive(&mut registry, "n1", clock.0, LIMIT).unwrap();
        let now = clock.advance(3600);
        registry.forgive(now + GRACE);
        assert_eq!(registry.expire(now, DAY), []);
        assert_eq!(registry.expire(clock.advance(15), DAY).len(), 1);
    }

    #[test]
    fn deadlines_are_one_per_node_and_the_timer_hears_of_earlier_ones() {
        let mut registry = Registry::default();
        let now = Instant::now();
        registry.add_unknown("n1", now + GRACE);
        assert!(registry.take_earlier());
        registry.add_unknown("n2", now + 2 * GRACE);
        assert!(!registry.take_earlier());
        for second in 0..1000 {
            let session = arrive(&mut registry, "n2", now, NO_LIMIT).unwrap();
            let deadline = now + GRACE + Duration::from_secs(second);
            registry.beat("n2", &session.id, deadline).unwrap();
        }
        assert_eq!(registry.deadlines.len(), 2);
        registry.add_unknown("n3", now);
        assert!(registry.take_earlier());
        assert!(!registry.take_earlier());
    }

    #[test]
    fn only_the_last_sessions_are_remembered() {
        let mut registry = Registry::default();
        let now = Instant::now();
        for port in 0..20 {
            registry.register("n1", Some(format!("10.0.0.1:{port}")), now + GRACE);
        }
        let sessions = registry.report("n1", now).unwrap().sessions;
        assert_eq!(sessions.len(), HISTORY_MAX);
        assert_eq!(sessions[7].peer.as_deref(), Some("10.0.0.1:19"));
        assert_eq!(sessions[7].ended, None);
    }

    #[tokio::test]
    async fn stopping_ends_every_session() {
        let mut registry = Registry::default();
        let now = Instant::now();
        let session = arrive(&mut registry, "n1", now, LIMIT).unwrap();
        registry.end_all();
        assert_eq!(session.ended().await, End::Stopped);
        assert_eq!(registry.next_deadline(), None);
        assert_eq!(registry.registered_count(), 0);
    }
}
