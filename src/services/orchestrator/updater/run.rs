//! One update of one service, as a state machine over virtual time.
//!
//! It hands out slots to be worked on, never more than the policy allows at once, hears how their new
//! tasks fare, and decides how the update ends. It knows no store: what a slot needs is found out by the
//! transaction that does it.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use tracing::{info, warn};

use super::metrics::{self, Counted};
use super::policy::{self, Policy};
use super::slot::Progress;
use super::status::StatusChange;
use super::survey::Survey;
use crate::api::types::update_config::FailureAction;
use crate::api::types::{Service, Task};
use crate::services::orchestrator::history::has_ended_by_itself;
use crate::services::orchestrator::task::{self, FAILED, RUNNING, SlotKey};

/// After this time without progress, and once more each time it has passed again, the log says what the
/// update waits for.
const STALL: Duration = Duration::from_secs(60);

/// What is new about a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TaskEvent {
    pub observed: i32,
    pub desired: i32,
    /// It was not stopped, nor was its node taken from it.
    pub ended_by_itself: bool,
    pub deleted: bool,
}

impl TaskEvent {
    pub fn of(task: &Task, deleted: bool) -> TaskEvent {
        TaskEvent {
            observed: task::observed(task),
            desired: task.desired_state,
            ended_by_itself: has_ended_by_itself(task),
            deleted,
        }
    }

    /// Whether an update may care.
    pub fn matters(&self) -> bool {
        self.deleted || self.observed >= RUNNING || self.desired > RUNNING
    }

    /// Whether the task has ended because the manager wanted it, or lost its node, which is no failure.
    fn was_stopped(&self) -> bool {
        self.observed > RUNNING && !self.ended_by_itself
    }
}

/// Work that a run hands out.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Job {
    Status(StatusChange),
    Slot(SlotKey),
    /// A slot whose task no node takes.
    Unplaced(SlotKey),
    /// A slot whose new task has ended beside the old one, and may have been restarted.
    Followed(SlotKey),
}

/// One update under way.
#[derive(Debug)]
pub struct Run {
    /// The service as it was when the run began.
    pub service: Arc<Service>,
    pub policy: Policy,
    /// Slots that were to be replaced at the beginning.
    total: usize,
    /// Another leader has begun it: whoever created a new task that does not run yet, it is the update's.
    taken_over: bool,
    /// The service does not say yet that it is being updated.
    unannounced: bool,
    /// Whether the end is to be written down: not if the service had completed its update before and only
    /// something left over was cleared away.
    reports: bool,
    /// Slots whose turn has not come.
    waiting: VecDeque<SlotKey>,
    /// Slots whose task no node takes. There is nothing to lose there, so they are not counted as under way.
    unplaced: VecDeque<SlotKey>,
    /// Slots under way that need another look.
    again: VecDeque<SlotKey>,
    /// What somebody is working on.
    handed_out: Vec<Job>,
    /// Slots under way whose new task does not run yet, by that task.
    awaited: BTreeMap<String, SlotKey>,
    /// New tasks that may run some day, when a node takes them. Whenever one does, it may have got the place of
    /// one that is awaited; then as many run as before, and that one is left to itself instead.
    adrift: HashMap<String, SlotKey>,
    /// New tasks that have ended beside the old ones, until it is decided whether they are restarted.
    ended: HashMap<String, SlotKey>,
    /// Slots where that is decided.
    followed: VecDeque<SlotKey>,
    /// Ends of the pauses after slots, in order.
    pauses: VecDeque<Instant>,
    watch: Watch,
    /// When the watch after the last slot ends.
    quiet_until: Option<Instant>,
    /// How the run ends; it does nothing else any more.
    verdict: Option<StatusChange>,
    over: bool,
    progressed: Instant,
    complained: Instant,
    /// Counted among the updates that do not get on.
    stalled: Option<Counted>,
    _running: Counted,
}

/// The tasks that a run has created, as long as their failure counts.
#[derive(Debug, Default)]
struct Watch {
    /// Since when each of them runs.
    tasks: HashMap<String, Option<Instant>>,
    /// Those that run, in the order in which they began to.
    running: VecDeque<(Instant, String)>,
    failures: usize,
}

impl Run {
    /// A run over what a survey has found; `None` if there is nothing to do. One that is `taken_over` was begun by
    /// somebody else: then all slots were to be replaced, as far as one can tell, and the new tasks that
    /// have failed since count.
    pub fn begin(survey: Survey, taken_over: bool, now: Instant) -> Option<Run> {
        let under_way = policy::is_under_way(&survey.service);
        if policy::is_paused(&survey.service) || (survey.is_clean() && !under_way) {
            return None;
        }
        let service = survey.service;
        let to_do = survey.dirty.len() + survey.unplaced.len() + survey.settling.len();
        let policy = Policy::of(&service, to_do);
        info!(service = service.id, slots = to_do, "updating");
        let mut run = Run {
            total: if taken_over { survey.slots } else { to_do },
            taken_over,
            unannounced: service.update_status.is_none(),
            reports: service.update_status.is_none() || under_way,
            waiting: survey.dirty.into(),
            unplaced: survey.unplaced.into(),
            again: VecDeque::new(),
            handed_out: Vec::new(),
            awaited: BTreeMap::new(),
            adrift: HashMap::new(),
            ended: HashMap::new(),
            followed: VecDeque::new(),
            pauses: VecDeque::new(),
            watch: Watch::default(),
            quiet_until: None,
            verdict: None,
            over: false,
            progressed: now,
            complained: now,
            stalled: None,
            _running: Counted::new(&metrics::RUNNING),
            service,
            policy,
        };
        for (task_id, slot) in survey.settling {
            run.watch_over(&task_id);
            run.awaited.insert(task_id, slot);
        }
        if taken_over {
            run.adrift.extend(survey.adrift);
        }
        if to_do == 0 && run.adrift.is_empty() {
            run.quiet_until = Some(now);
        }
        for task_id in survey.failed {
            if taken_over && run.verdict.is_none() {
                run.watch_over(&task_id);
                let news = TaskEvent {
                    observed: FAILED,
                    desired: RUNNING,
                    ended_by_itself: true,
                    deleted: false,
                };
                run.observe(&task_id, news, now);
            }
        }
        Some(run)
    }

    /// A task's failure counts from now on, if failures matter at all.
    fn watch_over(&mut self, task_id: &str) {
        if self.policy.on_failure != FailureAction::Continue {
            self.watch.tasks.insert(task_id.to_owned(), None);
        }
    }

    /// Whether a survey shows the very service that this run is updating.
    pub fn is_for(&self, service: &Service) -> bool {
        self.service.spec == service.spec
    }

    /// The user has sent the same spec once more, which has taken away the status.
    pub fn announce_again(&mut self) {
        self.unannounced = true;
        self.reports = true;
    }

    /// Slots to be replaced that were found since, such as those of nodes that were paused. A run that writes its
    /// end down need not care: the service is looked at again then.
    pub fn take_in(&mut self, mut found: Vec<SlotKey>) {
        if self.reports {
            return;
        }
        let known = self.awaited.values().chain(self.adrift.values());
        let known = known.chain(self.ended.values()).chain(&self.followed);
        let known = known.chain(&self.again).chain(&self.unplaced);
        let known: HashSet<&SlotKey> = known.chain(&self.waiting).collect();
        found.retain(|slot| !known.contains(slot));
        if !found.is_empty() {
            self.quiet_until = None;
            self.waiting.extend(found);
        }
    }

    pub fn is_over(&self) -> bool {
        self.over
    }

    /// Ends the run without a word: the service has changed or gone.
    pub fn supersede(&mut self) {
        self.over = true;
    }

    /// When there is something to do, as far as is known now.
    pub fn next_due(&self, now: Instant) -> Option<Instant> {
        if !self.handed_out.is_empty() {
            return None;
        }
        let at_once = self.verdict.is_some()
            || self.unannounced
            || !self.again.is_empty()
            || !self.unplaced.is_empty()
            || !self.followed.is_empty()
            || (!self.waiting.is_empty() && self.workers_free() > 0)
            || (self.is_worked_off() && self.quiet_until.is_none());
        if at_once {
            return Some(now);
        }
        let pause = self.pauses.front().copied();
        let stall = self.waits().then(|| self.complained + STALL);
        pause.into_iter().chain(self.quiet_until).chain(stall).min()
    }

    /// Takes work that is due, at most `jobs_max` pieces.
    pub fn take(&mut self, jobs_max: usize, now: Instant) -> Vec<Job> {
        self.pass_time(now);
        if let Some(verdict) = &self.verdict {
            return vec![Job::Status(verdict.clone())];
        }
        let mut jobs = Vec::new();
        if self.unannounced {
            jobs.push(Job::Status(StatusChange::Begin));
        }
        while jobs.len() < jobs_max {
            let job = if let Some(slot) = self.again.pop_front() {
                Job::Slot(slot)
            } else if let Some(slot) = self.unplaced.pop_front() {
                Job::Unplaced(slot)
            } else if let Some(slot) = self.followed.pop_front() {
                Job::Followed(slot)
            } else if self.workers_free() > 0
                && let Some(slot) = self.waiting.pop_front()
            {
                Job::Slot(slot)
            } else {
                break;
            };
            self.handed_out.push(job.clone());
            jobs.push(job);
        }
        jobs
    }

    /// Hears that the service's status was written, or did not have to be.
    pub fn status_written(&mut self, change: &StatusChange) {
        if *change == StatusChange::Begin {
            self.unannounced = false;
        } else {
            self.over = true;
        }
    }

    /// Hears what became of a slot that was handed out.
    pub fn job_done(&mut self, job: Job, progress: Option<&Progress>, now: Instant) {
        let (slot, is_under_way) = match job {
            Job::Slot(slot) => (slot, true),
            Job::Unplaced(slot) | Job::Followed(slot) => (slot, false),
            Job::Status(_) => return,
        };
        match progress {
            Some(Progress::Awaits {
                task_id, created, ..
            }) => {
                if *created || self.taken_over {
                    self.watch_over(task_id);
                }
                if is_under_way {
                    self.awaited.insert(task_id.clone(), slot);
                } else {
                    self.adrift.insert(task_id.clone(), slot);
                }
                return;
            }
            Some(Progress::Ended { task_id }) => self.leave(task_id, slot, false),
            Some(Progress::Done) | None => {}
        }
        if is_under_way {
            self.finish_slot(now);
        }
    }

    /// Everything that was handed out has been heard of.
    pub fn all_returned(&mut self) {
        self.handed_out = Vec::new();
    }

    /// What became of the work that was handed out is unknown: look again.
    pub fn forget_outcome(&mut self) {
        for job in std::mem::take(&mut self.handed_out) {
            match job {
                Job::Slot(slot) => self.again.push_back(slot),
                Job::Unplaced(slot) => self.unplaced.push_back(slot),
                Job::Followed(slot) => self.followed.push_back(slot),
                Job::Status(_) => {}
            }
        }
    }

    /// Tasks that this run has an eye on.
    pub fn task_ids(&self) -> Vec<String> {
        let watched = self.watch.tasks.keys();
        let waited_for = self.awaited.keys().chain(self.adrift.keys());
        let waited_for = waited_for.chain(self.ended.keys());
        let mut ids: Vec<String> = watched.chain(waited_for).cloned().collect();
        ids.sort();
        ids.dedup();
        ids
    }

    /// Hears of a task of the service.
    pub fn observe(&mut self, task_id: &str, news: TaskEvent, now: Instant) {
        if self.verdict.is_some() {
            return;
        }
        let failed = self.watch.observe(task_id, news, self.policy.monitor, now);
        if failed && self.watch.failures as f32 / self.total as f32 > self.policy.failures_max_ratio
        {
            self.fail(task_id);
            return;
        }
        let ended = !news.deleted && !news.was_stopped() && news.observed > RUNNING;
        let runs = !news.deleted && news.observed == RUNNING;
        let replaced = news.deleted || news.desired > RUNNING;
        if !(ended || runs || replaced) {
            return;
        }
        if replaced && let Some(slot) = self.ended.remove(task_id) {
            self.followed.push_back(slot);
            return;
        }
        let Some(slot) = self.awaited.remove(task_id) else {
            let Some(slot) = self.adrift.remove(task_id) else {
                return;
            };
            self.note_progress(now);
            if ended {
                self.leave(task_id, slot, replaced);
            } else {
                self.note_adrift(slot, runs, now);
            }
            return;
        };
        if ended {
            self.leave(task_id, slot, replaced);
            self.finish_slot(now);
        } else if runs && !self.policy.start_first {
            self.finish_slot(now);
        } else {
            // Its predecessor can go now, or another task has taken its place.
            self.again.push_back(slot);
        }
    }

    /// A new task has ended while the old one may run on. The next one that comes up is to take over; a run that writes
    /// its end down need not care: the service is looked at again then.
    fn leave(&mut self, task_id: &str, slot: SlotKey, replaced: bool) {
        if !self.policy.start_first || self.reports {
            return;
        }
        if replaced {
            self.followed.push_back(slot);
        } else {
            self.ended.insert(task_id.to_owned(), slot);
        }
    }

    /// A task that was left to itself runs, or has made room for another one.
    fn note_adrift(&mut self, slot: SlotKey, runs: bool, now: Instant) {
        if runs {
            if !self.waiting.is_empty()
                && let Some((task_id, slot)) = self.awaited.pop_first()
            {
                self.adrift.insert(task_id, slot);
                self.finish_slot(now);
            }
            if self.policy.start_first {
                self.again.push_back(slot);
            }
        } else {
            self.unplaced.push_back(slot);
        }
    }

    fn fail(&mut self, task_id: &str) {
        let task_id = task_id.to_owned();
        let rolling_back = policy::is_rolling_back(&self.service);
        info!(
            service = self.service.id,
            failures = self.watch.failures,
            slots = self.total,
            "too many new tasks have failed"
        );
        self.verdict = Some(match self.policy.on_failure {
            FailureAction::Rollback if rolling_back => StatusChange::PauseRollback { task_id },
            FailureAction::Rollback => StatusChange::RollBack { task_id },
            FailureAction::Pause | FailureAction::Continue => StatusChange::Pause { task_id },
        });
    }

    fn finish_slot(&mut self, now: Instant) {
        self.note_progress(now);
        if !self.policy.delay.is_zero() {
            // A pause beyond what the clock can show never ends, as was asked for.
            self.pauses.extend(now.checked_add(self.policy.delay));
        }
    }

    fn note_progress(&mut self, now: Instant) {
        self.progressed = now;
        self.complained = now;
        self.stalled = None;
    }

    /// Whether there are new tasks that do not run yet.
    fn waits(&self) -> bool {
        !(self.awaited.is_empty() && self.adrift.is_empty() && self.ended.is_empty())
    }

    fn workers_free(&self) -> usize {
        let busy =
            self.handed_out.len() + self.again.len() + self.awaited.len() + self.pauses.len();
        self.policy.parallelism.saturating_sub(busy)
    }

    /// Whether no slot is left or under way.
    fn is_worked_off(&self) -> bool {
        self.waiting.is_empty()
            && self.unplaced.is_empty()
            && self.followed.is_empty()
            && self.again.is_empty()
            && self.handed_out.is_empty()
            && !self.waits()
            && self.pauses.is_empty()
    }

    fn pass_time(&mut self, now: Instant) {
        while self.pauses.front().is_some_and(|end| *end <= now) {
            self.pauses.pop_front();
        }
        self.watch.forget_old(self.policy.monitor, now);
        if self.waits() && now >= self.complained + STALL {
            self.complain(now);
        }
        if self.verdict.is_some() || !self.is_worked_off() {
            return;
        }
        let monitor = self.policy.monitor;
        let until = *self
            .quiet_until
            .get_or_insert_with(|| now.checked_add(monitor).unwrap_or(now));
        if until > now {
            return;
        }
        if self.reports {
            self.verdict = Some(StatusChange::Complete);
        } else {
            self.over = true;
        }
    }

    fn complain(&mut self, now: Instant) {
        self.complained = now;
        self.stalled
            .get_or_insert_with(|| Counted::new(&metrics::STALLED));
        let task = self.awaited.keys().next().or(self.adrift.keys().min());
        warn!(
            service = self.service.id,
            task = task.map_or("", |id| id),
            waiting_s = now.duration_since(self.progressed).as_secs(),
            tasks = self.awaited.len() + self.adrift.len(),
            "an update waits for new tasks to run"
        );
    }
}

impl Watch {
    /// Notes what is new about a task. `true` if it has failed, and that counts.
    fn observe(&mut self, task_id: &str, news: TaskEvent, monitor: Duration, now: Instant) -> bool {
        let Some(since) = self.tasks.get_mut(task_id) else {
            return false;
        };
        if news.deleted || news.was_stopped() {
            self.tasks.remove(task_id);
            return false;
        }
        if news.observed == RUNNING && since.is_none() {
            *since = Some(now);
            self.running.push_back((now, task_id.to_owned()));
        }
        if news.observed <= RUNNING {
            return false;
        }
        let counts = since.is_none_or(|since| now.duration_since(since) <= monitor);
        self.tasks.remove(task_id);
        self.failures += usize::from(counts);
        counts
    }

    /// Forgets tasks that have run for so long that their failure no longer counts.
    fn forget_old(&mut self, monitor: Duration, now: Instant) {
        while let Some((since, task_id)) = self.running.front() {
            if now.duration_since(*since) <= monitor {
                break;
            }
            self.tasks.remove(task_id);
            self.running.pop_front();
        }
    }
}
