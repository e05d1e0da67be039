//! The rules that no process starts without its files, and no server beside another on the same.
//!
//! They are judged from the [files](super::super::files) alone, whatever the services, volumes and
//! paths are called. Every process appends a row to its directory when it starts. A start is *empty*
//! if the same container would have found a newer row of its slot on another host, or if a server
//! leaves its rows in a volume without a name. So a service that is given a new, empty volume has
//! not started empty: no host has rows there.
//!
//! # Tolerances
//!
//! An empty start is accepted after one of these orders, if it came after the task that wrote the row:
//!
//! 1. The label `prefer` or `none`.
//! 2. A constraint that names the new host, or the undoing of such a move before it has completed.
//! 3. `volume release` or `node replace` for the host that has the row, or a newer one of its service.
//! 4. Several replicas with one volume name and no label, unless the program is a server.
//!
//! The managers cannot see the files, so some rows are not expected to be found:
//!
//! 5. Behind a link or in a copy, only the service's own newest row is. A copy must come from the
//!    disk of the same host.
//! 6. Another service's rows are only for a replica that has none of its own, and was created after
//!    they were written. Across stacks, that service must have been removed, must have mounted the
//!    same path or volume, and its node must still exist. The rows of the replica's stack come first.
//! 7. A job must find only the rows of a process that has run since before the job's task.
//!
//! A second server in one directory is accepted in these cases:
//!
//! 8. One of the two has had the label `none`.
//! 9. The first one's node was removed, or was both down and drained. With `prefer`, down is enough.
//! 10. The two belong to different services, and only a link makes their directories the same.

use std::collections::BTreeMap;

use super::super::files::{Disk, Files, Place, Row, spelled_directory, spelled_mount};
use super::super::host::{SLOT_TEMPLATE, service_name, task_name};
use super::super::programs::Program;
use super::super::{Hosts, Rule, Trace, live_containers};
use super::data::Consent;
use super::facts::{Facts, Index, Revision, meets_constraints, replicas};
use crate::api::naming::STACK_LABEL;
use crate::api::types::Task;
use crate::api::types::node_spec::Availability;

/// The orders that are not part of a spec.
#[derive(Default)]
pub(super) struct Orders {
    /// When the data on a node was last given up, by node ID. `None` stands for all nodes.
    released: BTreeMap<Option<String>, Index>,
    /// When each node was last both down and drained.
    written_off: BTreeMap<String, Index>,
}

impl Orders {
    pub(super) fn observe_consent(&mut self, consent: &Consent, facts: &Facts) {
        let node_id = match consent {
            Consent::Release { node_id, .. } => node_id.clone(),
            Consent::Replace { old, .. } => Some(old.clone()),
        };
        self.released.insert(node_id, facts.now);
    }

    pub(super) fn observe_nodes(&mut self, facts: &Facts) {
        for (id, node) in &facts.nodes {
            if facts.is_lost(id) && node.spec().availability() == Availability::Drain {
                self.written_off.insert(id.clone(), facts.now);
            }
        }
    }
}

/// A process that has just started.
pub(super) struct Start<'a> {
    pub task: &'a Task,
    pub facts: &'a Facts,
    pub orders: &'a Orders,
    pub hosts: &'a Hosts,
    pub files: &'a Files,
}

impl Start<'_> {
    /// Judges the start, and returns the row that the process writes.
    pub(super) fn judge(&self, trace: &mut Trace) -> Option<Row> {
        let program = Program::of(self.task.spec().container())?;
        let place = self.files.locate(self.task, &self.task.node_id)?;
        let name = format!("{} on {}", task_name(self.task), self.task.node_id);

        let missed = match program {
            Program::Backup => self.row_missed_by_job(&place),
            _ => self.missed_row(program, &place),
        };
        if let Some(row) = missed {
            let (writer, origin) = (task_name(&row.writer), &row.origin);
            let detail = format!("{name} starts in {place}, but {writer} wrote to {origin}");
            trace.violate(Rule::FindsItsFiles, detail);
        }

        if program.is_server()
            && let Some(rival) = self.rival(&place)
        {
            let (rival, node_id) = (task_name(rival), &rival.node_id);
            let detail = format!("{name} starts in {place}, where {rival} on {node_id} runs");
            trace.violate(Rule::OneServer, detail);
        }

        (program != Program::Backup).then(|| Row {
            writer: self.task.clone(),
            written: self.facts.now,
            origin: place,
        })
    }

    /// Returns a row that the process should have found in `here`.
    fn missed_row(&self, program: Program, here: &Place) -> Option<&Row> {
        let (task, facts) = (self.task, self.facts);
        let age = |row: &&Row| facts.created(&row.writer);

        if let Disk::Anonymous(_) = here.disk {
            let row = self.own_rows().max_by_key(age)?;
            let is_lost = program.is_server() && matches!(row.origin.disk, Disk::Anonymous(_));
            return (is_lost && !self.is_ordered(program, row)).then_some(row);
        }

        let rows_here = self.files.rows_in(here).iter();
        let found = rows_here.filter(|row| row.writer.slot == task.slot);
        let has_row_of_stack = found.clone().any(|row| stack(&row.writer) == stack(task));
        let found = found.map(|row| age(&row)).max();
        self.hosts.keys().find_map(|node_id| {
            let there = self.files.locate(task, node_id)?;
            let row = self.files.rows_in(&there).iter().max_by_key(age)?;
            let is_missed = row.writer.slot == task.slot
                && (!has_row_of_stack || stack(&row.writer) == stack(task))
                && Some(age(&row)) > found
                && age(&row) < facts.created(task);
            (is_missed && self.is_expected(row, &there) && !self.is_ordered(program, row))
                .then_some(row)
        })
    }

    /// Yields the rows that a service of this name has written in this slot.
    fn own_rows(&self) -> impl Iterator<Item = &Row> {
        self.files.rows().filter(|row| {
            service_name(&row.writer) == service_name(self.task)
                && row.writer.slot == self.task.slot
        })
    }

    /// Returns true if the specs are enough to lead the task to a row in `there`. See the tolerances
    /// 5 and 6.
    fn is_expected(&self, row: &Row, there: &Place) -> bool {
        let (task, writer, facts) = (self.task, &row.writer, self.facts);
        let node_id = &writer.node_id;
        let is_spelled_alike = row.origin == *there
            && spelled_directory(task, node_id) == spelled_directory(writer, node_id);

        if service_name(task) == service_name(writer) {
            let mut own_rows = self.own_rows();
            let is_newest = own_rows.all(|it| facts.created(&it.writer) <= facts.created(writer));
            let is_traceable = row.origin == *there || row.origin.disk == there.disk;
            return is_spelled_alike || (is_newest && is_traceable);
        }

        let last = facts.revisions_of(writer).last();
        let removed = last.and_then(|it| it.removed);
        let has_taken_over = removed.is_some_and(|(at, _)| at < facts.created(task))
            && spelled_mount(task, node_id) == spelled_mount(writer, node_id)
            && facts.removed.get(node_id) < Some(&facts.created(writer));
        is_spelled_alike
            && self.own_rows().next().is_none()
            && row.written < facts.created(task)
            && (stack(task) == stack(writer) || has_taken_over)
    }

    /// Returns true if an operator has allowed the task to start without a row. See the tolerances
    /// 1 to 4.
    fn is_ordered(&self, program: Program, row: &Row) -> bool {
        let (facts, since) = (self.facts, self.facts.created(&row.writer));
        let node = facts.nodes.get(&self.task.node_id);
        let allows_move = |it: &Revision| {
            let mut mounts = it.service.spec().task().container().mounts.iter();
            let is_interchangeable = replicas(&it.service) > Some(1)
                && !program.is_server()
                && it.affinity().is_none()
                && !mounts.any(|it| !it.readonly && it.source.contains(SLOT_TEMPLATE));
            let is_sent_here =
                it.names_host() && node.is_none_or(|node| meets_constraints(node, &it.service));
            let is_taken_back = it.undoes_pin && it.from >= since;
            !it.requires_data() || is_sent_here || is_taken_back || is_interchangeable
        };

        let newer = self
            .own_rows()
            .filter(|it| facts.created(&it.writer) > since);
        let holders = newer.chain([row]).map(|it| Some(it.writer.node_id.clone()));
        let is_released =
            |holder: Option<String>| self.orders.released.get(&holder) >= Some(&since);
        self.revisions_since(&row.writer).any(allows_move) || holders.chain([None]).any(is_released)
    }

    /// Returns the row of a running process that a job would have found below its directory on that
    /// process's host, but does not find below `here`.
    fn row_missed_by_job(&self, here: &Place) -> Option<&Row> {
        let is_below = |row: &Row, place: &Place| {
            row.origin.disk == place.disk && row.origin.path.starts_with(&place.path)
        };
        let is_visible = |row: &&Row| {
            let node_id = &row.writer.node_id;
            let there = self.files.locate(self.task, node_id);
            let spelled = spelled_directory(self.task, node_id);
            let written = spelled_directory(&row.writer, node_id);
            there.is_some_and(|there| is_below(row, &there))
                && Option::zip(written, spelled).is_some_and(|(a, b)| a.path.starts_with(b.path))
        };
        let is_due = |row: &Row| {
            let program = Program::of(row.writer.spec().container());
            row.written < self.facts.created(self.task)
                && self.facts.revisions_of(&row.writer).len() == 1
                && self.facts.service_of(&row.writer).is_some()
                && program.is_some_and(|program| !self.is_ordered(program, row))
        };

        // If several processes have such files, those of any one will do.
        let runs = |row: &&Row| live_containers(self.hosts).any(|it| it.task.id == row.writer.id);
        if self
            .files
            .rows()
            .any(|row| is_below(row, here) && runs(&row))
        {
            return None;
        }
        let mut rows = self.files.rows().filter(runs).filter(is_visible);
        rows.find(|row| is_due(row))
    }

    /// Returns another server that runs in `here` without an order.
    fn rival(&self, here: &Place) -> Option<&Task> {
        let mut others = live_containers(self.hosts).map(|it| &*it.task);
        others.find(|other| {
            other.id != self.task.id
                && Program::of(other.spec().container()).is_some_and(Program::is_server)
                && self.files.locate(other, &other.node_id).as_ref() == Some(here)
                && !self.may_run_beside(other)
        })
    }

    /// See the tolerances 8 to 10.
    fn may_run_beside(&self, other: &Task) -> bool {
        let (task, facts) = (self.task, self.facts);

        // A host that was cut off may start the older task last.
        let older = std::cmp::min_by_key(task, other, |it| facts.life(it).assigned);
        let (node_id, since) = (&older.node_id, facts.created(older));
        let has_label = |label: &str| {
            let revisions = [task, other].map(|it| facts.revisions(service_name(it), since));
            let mut revisions = revisions.into_iter().flatten();
            revisions.any(|it| it.affinity() == Some(label))
        };
        let has_left = task.node_id != other.node_id
            && (self.orders.written_off.get(node_id) >= Some(&since)
                || (has_label("prefer") && facts.was_lost(node_id, since)));

        let is_linked = service_name(task) != service_name(other)
            && spelled_directory(task, node_id) != spelled_directory(other, node_id);
        has_label("none") || has_left || facts.removed.get(node_id) > Some(&since) || is_linked
    }

    /// Yields the specs that the services of the task and of `earlier` have had since that one.
    fn revisions_since(&self, earlier: &Task) -> impl Iterator<Item = &Revision> {
        let since = self.facts.created(earlier);
        let revisions =
            [self.task, earlier].map(|it| self.facts.revisions(service_name(it), since));
        revisions.into_iter().flatten()
    }
}

fn stack(task: &Task) -> Option<&String> {
    task.service_annotations().labels.get(STACK_LABEL)
}
