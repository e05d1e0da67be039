//! The sessions, deadlines and registration counts of all nodes during one leadership term.
//!
//! The registry does no I/O: callers pass in the deadlines and store the changes that it reports.
//! Each node has at most one deadline, and one timer serves them all. Replacing a session replaces
//! its deadline, so an old deadline cannot expire a new session.
//!
//! A node registers in two steps: [`Registry::admit`] before it is stored as ready, and
//! [`Registry::register`] afterwards. A node that misses a heartbeat is *late*, which is stored as
//! `DISCONNECTED`. At its deadline it may be granted one *extra grace period*. Then it is *down*,
//! and its next deadline is the time at which its tasks are orphaned.
//!
//! An Engine is *locked out* while it keeps calling with an old session ID, and autolock refuses it.
//! It goes down like any node, but with a message that says that its containers are still running.

pub(crate) mod duplicate_node;
pub(crate) mod inventory;
pub(crate) mod session;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use prost_types::Timestamp;
use tokio::time::Instant;

use self::duplicate_node::{Claims, Duplicate, Verdict};
use self::session::{EndReason, LiveSession};
use super::deadline::Reason;
use super::error::DispatcherError;
use super::settings::{GRACE_PERIODS, RATE_LIMIT_COUNT};
use crate::api::pair::DownReason;

/// Status message after a missed heartbeat.
pub(crate) const MESSAGE_LATE: &str = "heartbeat missed";

/// Status message after a heartbeat timeout.
pub(crate) const MESSAGE_TIMEOUT: &str = "heartbeat failure";

/// Status message of a node that did not register after a leadership change.
pub(crate) const MESSAGE_TIMEOUT_UNKNOWN: &str = r#"heartbeat failure for node in "unknown" state"#;

/// A node's connection state, as seen by this leader.
#[derive(Default)]
enum Presence {
    /// A registration is in progress, and there is no session yet.
    #[default]
    Registering,
    /// Expected to register: loaded from the store, or disconnected by this leader.
    Unknown,
    Registered(Arc<LiveSession>),
    /// The heartbeat expired in this or an earlier leadership term.
    Down,
    /// Down for so long that its tasks were orphaned.
    Orphaned,
}

/// The state of one node.
#[derive(Default)]
struct Entry {
    node_id: Arc<str>,
    presence: Presence,
    deadline: Option<Instant>,
    /// Whether the node has been marked late since its last heartbeat.
    is_late: bool,
    /// Whether the extra grace period has been granted since the last heartbeat.
    grace_granted: bool,
    /// Whether the node has been refused a session since its last heartbeat.
    was_turned_away: bool,
    /// Sequence number of this node's latest `Session` call that was granted a session.
    latest_request: u64,
    /// The node ID of the follower through which the node last registered, if any.
    forwarder: Option<String>,
    /// When the node last opened or resumed a session.
    connected_at: Option<Instant>,
    /// Registrations that count towards the rate limit.
    recent_registrations: u32,
    last_admitted_at: Option<Instant>,
    /// When the node last registered without an earlier session, as a new agent does.
    agent_started_at: Option<Timestamp>,
    claims: Claims,
}

impl Entry {
    fn session(&self) -> Option<&LiveSession> {
        match &self.presence {
            Presence::Registered(session) => Some(session),
            _ => None,
        }
    }

    fn is_connected(&self) -> bool {
        self.session().is_some_and(LiveSession::has_streams)
    }

    fn is_down(&self) -> bool {
        matches!(self.presence, Presence::Down)
    }

    fn set_presence(&mut self, presence: Presence) {
        self.presence = presence;
        self.is_late = false;
        self.grace_granted = false;
        self.was_turned_away = false;
    }

    fn end_session(&mut self, reason: EndReason) {
        if let Some(session) = self.session() {
            session.end(reason);
        }
    }
}

fn ensure_entry<'a>(entries: &'a mut HashMap<Arc<str>, Entry>, node_id: &str) -> &'a mut Entry {
    entries
        .entry(node_id.into())
        .or_insert_with_key(|node_id| Entry {
            node_id: Arc::clone(node_id),
            ..Entry::default()
        })
}

/// An index of the entries by deadline.
#[derive(Default)]
struct Deadlines {
    queue: BTreeSet<(Instant, Arc<str>)>,
    /// Whether the first deadline has moved earlier, so that the caller's timer must be reset.
    moved_earlier: bool,
}

impl Deadlines {
    fn set(&mut self, entry: &mut Entry, deadline: Option<Instant>) {
        let first = self.queue.first().map(|(first, _)| *first);
        if let Some(old) = std::mem::replace(&mut entry.deadline, deadline) {
            self.queue.remove(&(old, Arc::clone(&entry.node_id)));
        }
        if let Some(new) = deadline {
            self.queue.insert((new, Arc::clone(&entry.node_id)));
            self.moved_earlier |= first.is_none_or(|first| new < first);
        }
    }

    /// Moves an existing deadline to at least `deadline`.
    fn postpone(&mut self, entry: &mut Entry, deadline: Instant) {
        if entry.deadline.is_some_and(|current| current < deadline) {
            self.set(entry, Some(deadline));
        }
    }

    /// Returns the nodes whose deadline is `limit` or earlier.
    fn nodes_due_by(&self, limit: Instant) -> Vec<Arc<str>> {
        let entries = self.queue.iter().take_while(|(at, _)| *at <= limit);
        entries.map(|(_, node_id)| Arc::clone(node_id)).collect()
    }
}

/// An expired deadline.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Expiry {
    /// The node must be marked down with this message.
    HeartbeatTimeout {
        node_id: Arc<str>,
        message: &'static str,
    },
    /// The node's tasks must be orphaned.
    DownTooLong { node_id: Arc<str> },
}

/// The session state of all nodes.
#[derive(Default)]
pub(crate) struct Registry {
    entries: HashMap<Arc<str>, Entry>,
    deadlines: Deadlines,
    /// The Engines that are locked out, each with the time by which it must call again.
    lockouts: BTreeMap<Arc<str>, Instant>,
    /// Sequence number of the latest `Session` call of any node.
    last_request_number: u64,
}

impl Registry {
    /// Adds a node that must register before `deadline`.
    pub(crate) fn add_unknown(&mut self, node_id: &str, deadline: Instant) {
        let entry = ensure_entry(&mut self.entries, node_id);
        entry.set_presence(Presence::Unknown);
        self.deadlines.set(entry, Some(deadline));
    }

    /// Adds a down node whose tasks are orphaned at `deadline`.
    pub(crate) fn add_down(&mut self, node_id: &str, deadline: Instant) {
        let entry = ensure_entry(&mut self.entries, node_id);
        entry.end_session(EndReason::Expired);
        entry.set_presence(Presence::Down);
        self.deadlines.set(entry, Some(deadline));
        self.lockouts.remove(node_id);
    }

    /// Records that an Engine is locked out until `deadline`. Returns true if the node is already
    /// down, and its status must now be changed to say so.
    pub(crate) fn lock_out(&mut self, node_id: &str, deadline: Instant) -> bool {
        self.lockouts.insert(node_id.into(), deadline).is_none() && self.is_marked_down(node_id)
    }

    /// Forgets the locked-out Engines that have stopped calling, as after a reboot. Returns those
    /// that are down, whose status must no longer say that their containers are running.
    pub(crate) fn end_lockouts(&mut self, now: Instant) -> Vec<Arc<str>> {
        let ended = self.lockouts.extract_if(.., |_, deadline| *deadline <= now);
        let mut node_ids: Vec<Arc<str>> = ended.map(|(node_id, _)| node_id).collect();
        node_ids.retain(|node_id| self.is_marked_down(node_id));
        node_ids
    }

    fn is_marked_down(&self, node_id: &str) -> bool {
        let entry = self.entries.get(node_id);
        entry.is_some_and(|entry| matches!(entry.presence, Presence::Down | Presence::Orphaned))
    }

    /// Decides whether a caller at `host` may have a new session.
    pub(crate) fn judge_caller(&mut self, node_id: &str, host: &str, now: Instant) -> Verdict {
        let is_live = !self.is_missing(node_id);
        match self.entries.get_mut(node_id) {
            Some(entry) => entry.claims.judge(host, is_live, now),
            None => Verdict::Admit,
        }
    }

    /// Records that the node is known to be at `host`, whichever host has its session.
    pub(crate) fn confirm_original(&mut self, node_id: &str, host: &str) {
        if let Some(entry) = self.entries.get_mut(node_id) {
            entry.claims.confirm_original(host);
        }
    }

    pub(crate) fn duplicate(&self, node_id: &str) -> Option<Duplicate> {
        self.entries.get(node_id)?.claims.duplicate().cloned()
    }

    /// Records that an earlier leader has found a second host with this node's identity.
    pub(crate) fn add_duplicate(&mut self, node_id: &str, duplicate: Duplicate, now: Instant) {
        let entry = ensure_entry(&mut self.entries, node_id);
        entry.claims.set_duplicate(duplicate, now);
    }

    /// Forgets a second host with this node's identity if it has stopped calling. Returns whether
    /// it did.
    pub(crate) fn forget_silent_copy(&mut self, node_id: &str, now: Instant) -> bool {
        let entry = self.entries.get_mut(node_id);
        entry.is_some_and(|entry| entry.claims.forget_silent_rival(now))
    }

    /// Assigns a sequence number to a `Session` call, for [`Registry::record_request_if_latest`].
    pub(crate) fn next_request_number(&mut self) -> u64 {
        self.last_request_number += 1;
        self.last_request_number
    }

    /// Records that the `Session` call numbered `request` is about to receive a session. Fails if a
    /// later call of the node already has one: the node has then abandoned this call, and
    /// completing it would end the session in use.
    pub(crate) fn record_request_if_latest(
        &mut self,
        node_id: &str,
        request: u64,
    ) -> Result<(), DispatcherError> {
        let entry = ensure_entry(&mut self.entries, node_id);
        if entry.latest_request > request {
            return Err(DispatcherError::SessionInvalid);
        }
        entry.latest_request = request;
        Ok(())
    }

    /// Applies the rate limit to a registration. If it is accepted, the node does not expire before
    /// `deadline` and any pending orphaning is cancelled.
    pub(crate) fn admit(
        &mut self,
        node_id: &str,
        now: Instant,
        rate_limit_period: Duration,
        deadline: Instant,
    ) -> Result<(), DispatcherError> {
        let entry = ensure_entry(&mut self.entries, node_id);

        // The count resets only after a whole period without an accepted registration.
        let is_recent = |at| now - at <= rate_limit_period;
        if !rate_limit_period.is_zero() {
            if !entry.last_admitted_at.is_some_and(is_recent) {
                entry.recent_registrations = 0;
            }
            if entry.recent_registrations >= RATE_LIMIT_COUNT {
                return Err(DispatcherError::TooManyRegistrations(node_id.to_owned()));
            }
            entry.recent_registrations += 1;
            entry.last_admitted_at = Some(now);
        }

        // The registration will mark the node ready.
        entry.is_late = false;
        if entry.is_down() {
            entry.set_presence(Presence::Registering);
            self.deadlines.set(entry, None);
        }
        self.deadlines.postpone(entry, deadline);
        Ok(())
    }

    /// Returns the node's current session if its ID matches.
    pub(crate) fn session(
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
            Some(Presence::Registering | Presence::Down | Presence::Orphaned) | None => {
                Err(DispatcherError::NotRegistered)
            }
        }
    }

    /// Records a heartbeat and moves the expiry to `deadline`. Returns the node ID if the node had
    /// been marked late.
    pub(crate) fn heartbeat(
        &mut self,
        node_id: &str,
        session_id: &str,
        deadline: Instant,
    ) -> Result<Option<Arc<str>>, DispatcherError> {
        self.session(node_id, session_id)?;
        let entry = self
            .entries
            .get_mut(node_id)
            .ok_or(DispatcherError::NotRegistered)?;

        self.deadlines.set(entry, Some(deadline));
        self.lockouts.remove(node_id);
        entry.claims.record_heartbeat();
        entry.grace_granted = false;
        entry.was_turned_away = false;
        Ok(std::mem::take(&mut entry.is_late).then(|| Arc::clone(&entry.node_id)))
    }

    /// Marks registered nodes that expire by `deadline` as late. Returns the newly marked ones.
    pub(crate) fn mark_late(&mut self, deadline: Instant) -> Vec<Arc<str>> {
        let mut newly_late = Vec::new();
        for node_id in self.deadlines.nodes_due_by(deadline) {
            let entry = ensure_entry(&mut self.entries, &node_id);
            if entry.session().is_some() && !entry.is_late {
                entry.is_late = true;
                newly_late.push(node_id);
            }
        }
        newly_late
    }

    /// Replaces the node's session. Also returns whether the node became late or down after it was
    /// admitted, in which case it must be marked ready again.
    pub(crate) fn register(
        &mut self,
        node_id: &str,
        host: Option<String>,
        deadline: Instant,
    ) -> (Arc<LiveSession>, bool) {
        let entry = ensure_entry(&mut self.entries, node_id);
        let session = Arc::new(LiveSession::new(Arc::clone(&entry.node_id)));
        let was_late_or_down = entry.is_late || entry.is_down();

        entry.end_session(EndReason::Replaced);
        entry.set_presence(Presence::Registered(Arc::clone(&session)));
        self.deadlines.set(entry, Some(deadline));
        self.lockouts.remove(node_id);
        entry.claims.record_session(host);
        (session, was_late_or_down)
    }

    pub(crate) fn record_agent_start(&mut self, node_id: &str, now: Timestamp) {
        if let Some(entry) = self.entries.get_mut(node_id) {
            entry.agent_started_at = Some(now);
        }
    }

    /// Returns when the node's agent started, if that was in this leadership term.
    pub(crate) fn agent_started_at(&self, node_id: &str) -> Option<Timestamp> {
        self.entries.get(node_id)?.agent_started_at
    }

    /// Records that a live node was refused a session, which earns it a grace period. The node is
    /// waiting for the manager on its host, or for its earlier session to end.
    pub(crate) fn turn_away(&mut self, node_id: &str) {
        if let Some(entry) = self.entries.get_mut(node_id) {
            entry.was_turned_away = true;
        }
    }

    pub(crate) fn was_turned_away(&self, node_id: &str) -> bool {
        self.entries
            .get(node_id)
            .is_some_and(|entry| entry.was_turned_away)
    }

    /// Records that a node has opened or resumed a session, and through which follower.
    pub(crate) fn record_connection(
        &mut self,
        node_id: &str,
        forwarder: Option<String>,
        now: Instant,
    ) {
        if let Some(entry) = self.entries.get_mut(node_id) {
            entry.forwarder = forwarder;
            entry.connected_at = Some(now);
        }
    }

    /// Returns the node ID of the follower that forwarded a node's latest `Session` call.
    pub(crate) fn forwarding_manager(&self, node_id: &str) -> Option<&String> {
        self.entries.get(node_id)?.forwarder.as_ref()
    }

    /// Returns whether the follower that forwards a node's calls appears to have failed: the
    /// follower has missed a heartbeat, has no open stream, or had to connect again within the
    /// last [`GRACE_PERIODS`].
    pub(crate) fn has_lost_forwarder(&self, node_id: &str, now: Instant, period: Duration) -> bool {
        let Some(forwarder) = self
            .forwarding_manager(node_id)
            .and_then(|id| self.entries.get(id.as_str()))
        else {
            return false;
        };

        let reconnected = forwarder
            .last_admitted_at
            .max(forwarder.connected_at)
            .is_some_and(|at| now < at + period * GRACE_PERIODS);

        // The follower may not be marked late yet when the first of its nodes expires. With jitter,
        // a failed follower then has at most 1.5 periods until its own deadline, and a live one at
        // least 1.8.
        let has_missed_heartbeat = forwarder
            .deadline
            .is_some_and(|deadline| deadline < now + period * 8 / 5);
        self.is_missing(&forwarder.node_id) || has_missed_heartbeat || reconnected
    }

    /// Returns whether a node is late or has no open stream.
    pub(crate) fn is_missing(&self, node_id: &str) -> bool {
        let entry = self.entries.get(node_id);
        entry.is_some_and(|entry| entry.is_late || !entry.is_connected())
    }

    /// Returns whether a node is in its extra grace period.
    pub(crate) fn is_overdue(&self, node_id: &str) -> bool {
        let entry = self.entries.get(node_id);
        entry.is_some_and(|entry| entry.grace_granted && entry.is_late)
    }

    /// Returns whether a node is expected to register with this leader, and has not tried to.
    pub(crate) fn is_absent(&self, node_id: &str) -> bool {
        self.entries.get(node_id).is_some_and(|entry| {
            let has_called = entry.last_admitted_at.is_some() || entry.latest_request != 0;
            matches!(entry.presence, Presence::Unknown) && !has_called
        })
    }

    /// Makes a node expire at `now`, without an extra grace period.
    pub(crate) fn end_grace(&mut self, node_id: &str, now: Instant) {
        if let Some(entry) = self.entries.get_mut(node_id) {
            entry.grace_granted = true;
            self.deadlines.set(entry, Some(now));
        }
    }

    /// Postpones each deadline that has passed to the node's `extended` one, at most once between
    /// two heartbeats. Marks these nodes as late and returns them, except those that may be
    /// booting.
    pub(super) fn grant_extra_grace(
        &mut self,
        now: Instant,
        extended: impl Fn(&Registry, &str) -> (Instant, Reason),
    ) -> Vec<Arc<str>> {
        let mut postponed_nodes = Vec::new();
        for node_id in self.deadlines.nodes_due_by(now) {
            let entry = ensure_entry(&mut self.entries, &node_id);
            let awaits_heartbeat =
                matches!(entry.presence, Presence::Registered(_) | Presence::Unknown);
            if !awaits_heartbeat || entry.grace_granted {
                continue;
            }

            let (deadline, reason) = extended(self, &node_id);
            if deadline <= now {
                continue;
            }

            let entry = ensure_entry(&mut self.entries, &node_id);
            self.deadlines.set(entry, Some(deadline));
            if reason != Reason::ColdStart {
                entry.grace_granted = true;
                entry.is_late = true;
                postponed_nodes.push(node_id);
            }
        }
        postponed_nodes
    }

    /// Processes all deadlines up to `now`. The tasks of an expired node are due for orphaning
    /// `orphan_after` later.
    pub(crate) fn expire(&mut self, now: Instant, orphan_after: Duration) -> Vec<Expiry> {
        let mut expiries = Vec::new();
        for node_id in self.deadlines.nodes_due_by(now) {
            let entry = ensure_entry(&mut self.entries, &node_id);
            self.deadlines.set(entry, None);

            let message = match entry.presence {
                Presence::Registered(_) | Presence::Unknown
                    if self.lockouts.contains_key(&node_id) =>
                {
                    DownReason::LockedOut.encode()
                }
                Presence::Registered(_) => MESSAGE_TIMEOUT,
                Presence::Unknown => MESSAGE_TIMEOUT_UNKNOWN,
                Presence::Down => {
                    expiries.push(Expiry::DownTooLong { node_id });
                    continue;
                }
                Presence::Registering | Presence::Orphaned => continue,
            };

            entry.end_session(EndReason::Expired);
            entry.set_presence(Presence::Down);
            // Going down resets the rate limit.
            entry.last_admitted_at = None;
            self.deadlines.set(entry, Some(now + orphan_after));
            expiries.push(Expiry::HeartbeatTimeout { node_id, message });
        }
        expiries
    }

    /// Moves every deadline to at least `deadline`, for example after this manager was stalled.
    pub(crate) fn extend_deadlines(&mut self, deadline: Instant) {
        for entry in self.entries.values_mut() {
            self.deadlines.postpone(entry, deadline);
        }
        for next_call in self.lockouts.values_mut() {
            *next_call = deadline.max(*next_call);
        }
    }

    /// Postpones the deadline of a node that is alive but has to try again, unless it is down.
    pub(crate) fn extend_deadline(&mut self, node_id: &str, deadline: Instant) {
        if let Some(entry) = self.entries.get_mut(node_id)
            && !entry.is_down()
        {
            self.deadlines.postpone(entry, deadline);
        }
    }

    /// Returns whether the node is down and its tasks are not yet orphaned.
    pub(crate) fn is_down(&self, node_id: &str) -> bool {
        self.entries.get(node_id).is_some_and(Entry::is_down)
    }

    /// Records that a down node's tasks have been orphaned.
    pub(crate) fn mark_orphaned(&mut self, node_id: &str) {
        if self.is_down(node_id) {
            let entry = ensure_entry(&mut self.entries, node_id);
            entry.set_presence(Presence::Orphaned);
            self.deadlines.set(entry, None);
        }
    }

    /// Returns whether a node has a session with an open stream.
    pub(crate) fn is_connected(&self, node_id: &str) -> bool {
        self.entries.get(node_id).is_some_and(Entry::is_connected)
    }

    /// Ends a node's session and resets its rate limit, so that it can register again at once. The
    /// node does not expire before `deadline`.
    pub(crate) fn disconnect(&mut self, node_id: &str, deadline: Instant) {
        let entry = ensure_entry(&mut self.entries, node_id);
        self.deadlines.postpone(entry, deadline);
        entry.end_session(EndReason::Replaced);
        entry.set_presence(Presence::Unknown);
        entry.last_admitted_at = None;
    }

    /// Removes a node and ends its session.
    pub(crate) fn remove(&mut self, node_id: &str) {
        self.lockouts.remove(node_id);
        if let Some(mut entry) = self.entries.remove(node_id) {
            entry.end_session(EndReason::Removed);
            self.deadlines.set(&mut entry, None);
        }
    }

    /// Removes the nodes for which `keep` returns false.
    pub(crate) fn retain(&mut self, keep: impl Fn(&str) -> bool) {
        let removed = self.entries.keys().filter(|node_id| !keep(node_id));
        for node_id in removed.cloned().collect::<Vec<_>>() {
            self.remove(&node_id);
        }
    }

    /// Ends all sessions and clears the registry.
    pub(crate) fn end_all(&mut self) {
        // End the sessions in a fixed order, so that a simulation can be replayed.
        let sorted: BTreeMap<_, _> = self.entries.drain().collect();
        for mut entry in sorted.into_values() {
            entry.end_session(EndReason::Stopped);
        }
        self.deadlines.queue.clear();
        self.lockouts.clear();
    }

    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.deadlines.queue.first().map(|(deadline, _)| *deadline)
    }

    /// Returns whether the next deadline has moved earlier since the last call.
    pub(crate) fn take_deadline_moved_earlier(&mut self) -> bool {
        std::mem::take(&mut self.deadlines.moved_earlier)
    }

    /// Returns the number of nodes with a session.
    pub(crate) fn registered_count(&self) -> usize {
        self.entries.values().filter_map(Entry::session).count()
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// A node's session state, for inspection. Omits session IDs, which are secret.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub(crate) struct NodeReport {
        pub registered: bool,
        /// Time until the node is marked down or, if it is down, until its tasks are orphaned.
        pub deadline_in: Option<Duration>,
    }

    impl Registry {
        /// Returns a node's session state.
        pub(crate) fn report(&self, node_id: &str, now: Instant) -> Option<NodeReport> {
            let entry = self.entries.get(node_id)?;
            Some(NodeReport {
                registered: matches!(entry.presence, Presence::Registered(_)),
                deadline_in: entry
                    .deadline
                    .map(|deadline| deadline.saturating_duration_since(now)),
            })
        }
    }

    /// Rate limit periods.
    const LIMIT: Duration = Duration::from_secs(8);
    const NO_LIMIT: Duration = Duration::ZERO;
    /// Time from a heartbeat to the node's deadline.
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

    /// Admits and registers a node.
    fn register(
        registry: &mut Registry,
        node_id: &str,
        now: Instant,
        limit: Duration,
    ) -> Result<Arc<LiveSession>, DispatcherError> {
        registry.admit(node_id, now, limit, now + GRACE)?;
        Ok(registry.register(node_id, None, now + GRACE).0)
    }

    fn error_text<T>(result: Result<T, DispatcherError>) -> String {
        result.map(|_| ()).unwrap_err().to_string()
    }

    fn timeout(node_id: &str, message: &'static str) -> Expiry {
        Expiry::HeartbeatTimeout {
            node_id: Arc::from(node_id),
            message,
        }
    }

    #[test]
    fn registration_replaces_session() {
        let mut registry = Registry::default();
        let now = Instant::now();
        let first = register(&mut registry, "n1", now, NO_LIMIT).unwrap();
        let second = register(&mut registry, "n1", now, NO_LIMIT).unwrap();
        assert!(!first.id.is_empty() && !second.id.is_empty() && first.id != second.id);
        assert_eq!(
            error_text(registry.session("n1", &first.id)),
            "session invalid"
        );
        assert!(registry.session("n1", &second.id).is_ok());
    }

    #[test]
    fn fourth_rapid_registration_is_rejected() {
        let mut registry = Registry::default();
        let mut clock = Clock::start();
        registry.add_unknown("n1", clock.0 + 2 * GRACE);
        for _ in 0..3 {
            register(&mut registry, "n1", clock.0, LIMIT).unwrap();
            clock.advance(1);
        }
        let rejected = register(&mut registry, "n1", clock.0, LIMIT);
        assert_eq!(
            error_text(rejected),
            "node n1 exceeded rate limit count of registrations"
        );
        // Seven seconds after the last accepted registration. Rejections do not extend the period.
        assert!(register(&mut registry, "n1", clock.advance(6), LIMIT).is_err());
        assert!(register(&mut registry, "n1", clock.advance(2), LIMIT).is_ok());
    }

    #[test]
    fn rate_limit_is_per_node() {
        let mut registry = Registry::default();
        let now = Instant::now();
        while register(&mut registry, "n1", now, LIMIT).is_ok() {}
        assert!(register(&mut registry, "n2", now, LIMIT).is_ok());
    }

    #[test]
    fn session_error_depends_on_presence() {
        let mut registry = Registry::default();
        let mut clock = Clock::start();
        assert_eq!(
            error_text(registry.session("n1", "x")),
            "node not registered"
        );
        registry.add_unknown("n1", clock.0 + 2 * GRACE);
        for session_id in ["", "x"] {
            assert_eq!(
                error_text(registry.session("n1", session_id)),
                "session invalid"
            );
        }
        let session = register(&mut registry, "n1", clock.0, LIMIT).unwrap();
        for session_id in ["", "x"] {
            let heartbeat = registry.heartbeat("n1", session_id, clock.0 + GRACE);
            assert_eq!(error_text(heartbeat), "session invalid");
        }
        registry.expire(clock.advance(16), DAY);
        assert_eq!(
            error_text(registry.session("n1", &session.id)),
            "node not registered"
        );
    }

    #[tokio::test]
    async fn node_expires_once_after_last_heartbeat() {
        let mut registry = Registry::default();
        let mut clock = Clock::start();
        let session = register(&mut registry, "n1", clock.0, LIMIT).unwrap();
        let now = clock.advance(10);
        registry.heartbeat("n1", &session.id, now + GRACE).unwrap();
        assert_eq!(registry.expire(clock.advance(14), DAY), []);
        let expiries = registry.expire(clock.advance(1), DAY);
        assert_eq!(expiries, [timeout("n1", "heartbeat failure")]);
        assert_eq!(session.ended().await, EndReason::Expired);
        assert_eq!(registry.expire(clock.advance(100), DAY), []);
    }

    #[test]
    fn unknown_node_expires_with_distinct_message() {
        let mut registry = Registry::default();
        let mut clock = Clock::start();
        registry.add_unknown("n1", clock.0 + 2 * GRACE);
        // The deadline is 30 s away.
        assert_eq!(registry.expire(clock.advance(29), DAY), []);
        let message = "heartbeat failure for node in \"unknown\" state";
        assert_eq!(
            registry.expire(clock.advance(1), DAY),
            [timeout("n1", message)]
        );
    }

    #[test]
    fn down_node_is_orphaned_unless_it_returns() {
        let mut registry = Registry::default();
        let mut clock = Clock::start();
        for node_id in ["n1", "n2"] {
            registry.add_down(node_id, clock.0 + DAY);
        }
        assert!(registry.is_down("n1"));
        registry
            .admit("n2", clock.0, LIMIT, clock.0 + GRACE)
            .unwrap();
        assert!(!registry.is_down("n2"), "admission must cancel orphaning");
        let expiries = registry.expire(clock.advance(86_400), DAY);
        let node_id: Arc<str> = Arc::from("n1");
        assert_eq!(expiries, [Expiry::DownTooLong { node_id }]);
        registry.mark_orphaned("n1");
        assert!(!registry.is_down("n1"));
        assert_eq!(registry.next_deadline(), None);
    }

    #[test]
    fn node_that_expires_while_registering_must_be_marked_ready_again() {
        let mut registry = Registry::default();
        let mut clock = Clock::start();
        register(&mut registry, "n1", clock.0, LIMIT).unwrap();
        registry
            .admit("n1", clock.0, LIMIT, clock.0 + GRACE)
            .unwrap();
        assert_eq!(registry.expire(clock.advance(20), DAY).len(), 1);
        let (_, was_late_or_down) = registry.register("n1", None, clock.0 + GRACE);
        assert!(was_late_or_down);
        let (_, was_late_or_down) = registry.register("n1", None, clock.0 + GRACE);
        assert!(!was_late_or_down);
    }

    #[test]
    fn node_that_becomes_late_while_registering_must_be_marked_ready_again() {
        let mut registry = Registry::default();
        let mut clock = Clock::start();
        register(&mut registry, "n1", clock.0, LIMIT).unwrap();
        assert_eq!(registry.mark_late(clock.advance(10) + GRACE).len(), 1);
        // A heartbeat missed before admission does not count: registering marks the node ready.
        registry
            .admit("n1", clock.0, LIMIT, clock.0 + GRACE)
            .unwrap();
        let (_, was_late_or_down) = registry.register("n1", None, clock.0 + GRACE);
        assert!(!was_late_or_down);
        registry
            .admit("n1", clock.0, LIMIT, clock.0 + GRACE)
            .unwrap();
        assert_eq!(registry.mark_late(clock.advance(10) + GRACE).len(), 1);
        let (_, was_late_or_down) = registry.register("n1", None, clock.0 + GRACE);
        assert!(was_late_or_down);
    }

    #[tokio::test]
    async fn removal_ends_session_and_deadline() {
        let mut registry = Registry::default();
        let now = Instant::now();
        let retained = register(&mut registry, "n1", now, LIMIT).unwrap();
        let removed = register(&mut registry, "n2", now, LIMIT).unwrap();
        let not_retained = register(&mut registry, "n3", now, LIMIT).unwrap();
        registry.remove("n2");
        registry.retain(|node_id| node_id == "n1");
        assert_eq!(removed.ended().await, EndReason::Removed);
        assert_eq!(not_retained.ended().await, EndReason::Removed);
        assert!(registry.session("n1", &retained.id).is_ok());
        assert_eq!(
            error_text(registry.session("n2", &removed.id)),
            "node not registered"
        );
        assert_eq!(registry.deadlines.queue.len(), 1);
    }

    #[test]
    fn extended_deadlines_prevent_expiry() {
        let mut registry = Registry::default();
        let mut clock = Clock::start();
        register(&mut registry, "n1", clock.0, LIMIT).unwrap();
        let now = clock.advance(3600);
        registry.extend_deadlines(now + GRACE);
        assert_eq!(registry.expire(now, DAY), []);
        assert_eq!(registry.expire(clock.advance(15), DAY).len(), 1);
    }

    #[test]
    fn keeps_one_deadline_per_node_and_signals_earlier_ones() {
        let mut registry = Registry::default();
        let now = Instant::now();
        registry.add_unknown("n1", now + GRACE);
        assert!(registry.take_deadline_moved_earlier());
        registry.add_unknown("n2", now + 2 * GRACE);
        assert!(!registry.take_deadline_moved_earlier());
        for second in 0..1000 {
            let session = register(&mut registry, "n2", now, NO_LIMIT).unwrap();
            let deadline = now + GRACE + Duration::from_secs(second);
            registry.heartbeat("n2", &session.id, deadline).unwrap();
        }
        assert_eq!(registry.deadlines.queue.len(), 2);
        registry.add_unknown("n3", now);
        assert!(registry.take_deadline_moved_earlier());
        assert!(!registry.take_deadline_moved_earlier());
    }

    #[tokio::test]
    async fn stopping_ends_every_session() {
        let mut registry = Registry::default();
        let now = Instant::now();
        let session = register(&mut registry, "n1", now, LIMIT).unwrap();
        registry.end_all();
        assert_eq!(session.ended().await, EndReason::Stopped);
        assert_eq!(registry.next_deadline(), None);
        assert_eq!(registry.registered_count(), 0);
    }
}
