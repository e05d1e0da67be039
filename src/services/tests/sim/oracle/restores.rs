//! The rules of a restore: it brings back all that ran, and changes nothing else.

use std::time::Duration;

use tokio::time::Instant;

use super::super::operator::container_mut;
use super::super::{Rule, Trace};
use super::facts::{COMMIT_TIME_MAX, Facts, Index, Revision, file_ids, is_automatic_rollback};
use super::revisions::settings;
use crate::api::admin::RestoreHistoryRequest;
use crate::api::naming::STACK_LABEL;
use crate::api::release::owner_name;
use crate::api::types::ServiceSpec;

/// The longest time between two removals that are undone together.
const REMOVAL_GAP_MAX: Duration = Duration::from_secs(300);

/// A restore that has been answered.
pub(crate) struct Restore {
    pub request: RestoreHistoryRequest,
    /// The last commit before the request.
    pub before: Index,
    /// The time to return to, or `None` to undo a removal.
    pub at: Option<Instant>,
    pub was_refused: bool,
}

impl Restore {
    pub(crate) fn judge(&self, facts: &Facts, trace: &mut Trace) {
        // The job of a release command is not in the history, and is neither restored nor pruned.
        for (name, revisions) in &facts.revisions {
            if owner_name(name).is_none()
                && let Some(mistake) = self.find_mistake(revisions, facts)
            {
                trace.violate(Rule::RestoresWhatRan, format!("{name} {mistake}"));
            }
        }
    }

    /// Judges the effect on one service name.
    fn find_mistake(&self, revisions: &[Revision], facts: &Facts) -> Option<&'static str> {
        let (earlier, later) =
            revisions.split_at(revisions.partition_point(|it| it.from <= self.before));
        let last = earlier.last()?;
        // An automatic rollback is the leader's own write, and not the restore's.
        let written = later.iter().find(|it| !is_automatic_rollback(&it.service));
        let was_pruned = last.removed.is_some_and(|(index, _)| index > self.before);
        let candidates = self.candidates(earlier, facts.last_pruning);
        let is_due = self.is_due(candidates, facts);

        // A refusal and a dry run change nothing, and no restore touches a service outside its
        // scope.
        if self.was_refused || self.request.dry_run || !earlier.iter().any(|it| self.selects(it)) {
            let is_refused_wrongly =
                self.was_refused && is_due && self.has_no_obstacle(candidates, last, facts);
            let mistake = is_refused_wrongly.then_some("was refused");
            return (written.is_some() || was_pruned)
                .then_some("was changed")
                .or(mistake);
        }

        // With `prune`, a restore removes exactly the services that did not exist at that time.
        if was_pruned {
            return (is_due || !self.request.prune).then_some("was removed");
        }
        if self.request.prune && candidates.is_empty() && revisions.last()?.removed.is_none() {
            return Some("was not pruned");
        }

        // Any other service must now have a spec that it had then.
        let ran = |actual: &Revision| {
            candidates
                .iter()
                .any(|it| contents(it, facts) == contents(actual, facts))
        };

        // A service that the restore has not written is not judged if the leader has rolled it back
        // meanwhile.
        match written {
            Some(written) => (!ran(written)).then_some("has a spec that did not run"),
            None => (is_due && later.is_empty() && (last.removed.is_some() || !ran(last)))
                .then_some("was left out"),
        }
    }

    fn selects(&self, revision: &Revision) -> bool {
        let annotations = revision.service.spec().annotations();
        annotations.name == self.request.object
            || annotations.labels.get(STACK_LABEL) == Some(&self.request.stack)
    }

    /// Returns the revisions to which the restore may return. A change is recorded with the time of
    /// its request, which is a little before its commit.
    fn candidates<'a>(&self, earlier: &'a [Revision], last_pruning: Index) -> &'a [Revision] {
        let Some(at) = self.at else {
            // If a restore has pruned the service, an earlier removal is undone instead.
            let last = earlier.len() - 1;
            let may_be_pruned = earlier[last]
                .removed
                .is_some_and(|(index, _)| index <= last_pruning);
            let first = earlier
                .iter()
                .position(|it| may_be_pruned && it.removed.is_some());
            return &earlier[first.unwrap_or(last)..];
        };
        let position = |time: Instant| earlier.partition_point(|it| it.time <= time);
        &earlier[position(at - COMMIT_TIME_MAX).saturating_sub(1)..position(at + COMMIT_TIME_MAX)]
    }

    /// Returns true if the restore certainly covers a service.
    fn is_due(&self, candidates: &[Revision], facts: &Facts) -> bool {
        let Some(first) = candidates
            .first()
            .filter(|_| candidates.iter().all(|it| self.selects(it)))
        else {
            return false;
        };

        if let Some(at) = self.at {
            let mut removals = candidates.iter().filter_map(|it| it.removed);
            return first.time < at && removals.all(|(_, time)| time > at + COMMIT_TIME_MAX);
        }

        // Only the last of a stack's removals are undone, and none that a restore has made.
        first.removed.is_some_and(|(index, time)| {
            let is_last = facts
                .edits
                .range(index..)
                .next()
                .is_none_or(|at| *at > self.before)
                && time.elapsed() < REMOVAL_GAP_MAX;
            facts.last_pruning < index
                && index <= self.before
                && (self.request.stack.is_empty() || is_last)
        })
    }

    /// Returns true if nothing can stand in the way: neither data nor a port of a stack that has just
    /// been removed, nor anything that a single service refers to.
    fn has_no_obstacle(&self, candidates: &[Revision], last: &Revision, facts: &Facts) -> bool {
        if !self.request.stack.is_empty() {
            let is_free = |it: &Revision| {
                let spec = it.service.spec();
                spec.task().container().mounts.is_empty()
                    && spec
                        .endpoint()
                        .ports
                        .iter()
                        .all(|port| port.published_port == 0)
            };

            // A restore does not overwrite a service outside its stack. So it may be refused if a
            // name has been used both inside and outside the stack.
            let is_stable = |all: &Vec<Revision>| {
                all.iter()
                    .all(|it| is_free(it) && self.selects(it) == self.selects(&all[0]))
            };

            // Only the undoing of a removal is judged. A stack's return to an earlier time is
            // rightly refused if the history no longer has all records and specs of that time. The
            // oracle does not track those, so it accepts any refusal. The tests in
            // `rpc/control/tests/history.rs` check both outcomes.
            return self.at.is_none() && facts.revisions.values().all(is_stable);
        }

        // A single service is restored by updating the one that has its name now. If that has
        // another ID, it was created anew and may have another mode, which no update can change.
        // The oracle does not compare the modes, although another ID alone is no obstacle. If it is
        // in another stack, the restore refuses to overwrite it.
        //
        // A port may have been taken since, and a network, secret or config removed. For mounts,
        // the oracle is merely cautious: the restore only notes the data that it leaves behind.
        candidates.iter().all(|it| {
            let (spec, task) = (it.service.spec(), it.service.spec().task());
            it.service.id == last.service.id
                && spec.annotations().labels.get(STACK_LABEL)
                    == last.service.spec().annotations().labels.get(STACK_LABEL)
                && spec.endpoint.is_none()
                && task.networks.is_empty()
                && task.container().mounts.is_empty()
                && file_ids(task).next().is_none()
        })
    }
}

/// Returns the settings of a revision, with data and names in place of the IDs that it refers to.
fn contents(revision: &Revision, facts: &Facts) -> ServiceSpec {
    let mut spec = settings(revision.service.spec());
    let task = spec.task.get_or_insert_default();
    // This counter only forces an update, and is not a setting that a restore must bring back.
    task.force_update = 0;
    for network in &mut task.networks {
        network.target = facts.network_names[&network.target].clone();
    }
    let container = container_mut(&mut spec);
    let secrets = container.secrets.iter_mut().map(|it| &mut it.secret_id);
    for id in secrets.chain(container.configs.iter_mut().map(|it| &mut it.config_id)) {
        *id = String::from_utf8_lossy(&facts.file_data[id]).into();
    }
    spec
}
