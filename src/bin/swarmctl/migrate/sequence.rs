//! The loop of a migration, which `swarmctl migrate` and its subcommands share.
//!
//! Each round observes the cluster, asks [`next`] what to do, and does it. The loop remembers only
//! what this run has done, so a run that was interrupted needs nothing but to be started again.
//!
//! A run takes a backup before its first change to the cluster's managers. A run that has moved the
//! cluster to `swarmd` takes another at its end, because the first has the Engines as managers.

use anyhow::bail;

use super::plan::{Action, Remaining};
use super::steps::Direction;

/// The name of a backup in the plan and in the output.
pub const BACKUP: &str = "take a backup";
/// The most times that a run performs one action. An action that keeps coming back is being undone,
/// as when runs on two hosts compete for the leadership.
const REPEATS_MAX: usize = 2;

/// A piece of work in a run.
#[derive(Clone, Debug, PartialEq)]
enum Work {
    BackUp,
    Perform(Action),
}

impl Work {
    fn changes_managers(&self) -> bool {
        matches!(self, Work::Perform(Action::Cluster(_)))
    }
}

/// The next move of a run.
enum Next {
    Do(Work),
    /// The action is due again, although the run has performed it [`REPEATS_MAX`] times.
    Stuck(Action),
    Done,
}

/// Decides the next move of a run that has `performed` this work so far.
fn next(remaining: &Remaining, direction: Direction, performed: &[Work]) -> Next {
    let Some(action) = remaining.actions.first() else {
        let mut since_backup = performed.iter().rev().take_while(|it| **it != Work::BackUp);
        if direction == Direction::ToSwarmd && since_backup.any(Work::changes_managers) {
            return Next::Do(Work::BackUp);
        }
        return Next::Done;
    };

    let work = Work::Perform(action.clone());
    if performed.iter().filter(|it| **it == work).count() >= REPEATS_MAX {
        return Next::Stuck(action.clone());
    }

    let has_begun = performed
        .iter()
        .any(|it| *it == Work::BackUp || it.changes_managers());
    if work.changes_managers() && !has_begun && remaining.can_back_up {
        return Next::Do(Work::BackUp);
    }
    Next::Do(work)
}

/// Returns the lines of the plan: the work of a run in which each action has its expected effect.
pub fn describe(mut remaining: Remaining, direction: Direction) -> Vec<String> {
    let mut performed = Vec::new();
    while let Next::Do(work) = next(&remaining, direction, &performed) {
        if let Work::Perform(action) = &work {
            remaining.actions.remove(0);
            remaining.can_back_up |= *action == Action::Join;
        }
        performed.push(work);
    }

    let lines = performed.iter().map(|work| match work {
        Work::BackUp => BACKUP.to_owned(),
        Work::Perform(action) => action.to_string(),
    });
    lines.collect()
}

/// The cluster, and perhaps the host, that a run changes.
pub trait Target {
    /// The state that was observed, with the connection to it.
    type View;

    async fn observe(&self) -> anyhow::Result<(Self::View, Remaining)>;

    async fn back_up(&self, view: &Self::View) -> anyhow::Result<()>;

    /// Performs the action, and waits until it has taken effect.
    async fn perform(&self, view: &Self::View, action: &Action) -> anyhow::Result<()>;
}

/// The number of actions that a run performs.
#[derive(Clone, Copy, PartialEq)]
pub enum Extent {
    All,
    One,
}

/// The end of a run.
pub struct Ending<View> {
    /// The last observation.
    pub view: View,
    /// The action before which [`Extent::One`] has stopped the run.
    pub next_action: Option<Action>,
}

/// Works on `target` until nothing remains, or `extent` is reached.
pub async fn drive<T: Target>(
    target: &T,
    direction: Direction,
    extent: Extent,
) -> anyhow::Result<Ending<T::View>> {
    let mut performed = Vec::new();
    loop {
        let (view, remaining) = target.observe().await?;
        let work = match next(&remaining, direction, &performed) {
            Next::Do(work) => work,
            Next::Done => {
                return Ok(Ending {
                    view,
                    next_action: None,
                });
            }
            Next::Stuck(action) => bail!(
                "cannot {action}: the change does not last; run the command on only one manager \
                 at a time"
            ),
        };

        let has_acted = performed.iter().any(|it| *it != Work::BackUp);
        match &work {
            Work::BackUp => target.back_up(&view).await?,
            Work::Perform(action) if extent == Extent::One && has_acted => {
                let next_action = Some(action.clone());
                return Ok(Ending { view, next_action });
            }
            Work::Perform(action) => target.perform(&view, action).await?,
        }
        performed.push(work);
    }
}

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};

    use anyhow::ensure;
    use futures::FutureExt as _;
    use swarm_manager::api::types::{Node, NodeRole};

    use super::*;
    use crate::migrate::plan::{Membership, Observation};
    use crate::migrate::steps::Direction::{ToEngines, ToSwarmd};
    use crate::migrate::steps::Step;
    use crate::migrate::tests::{demote, mixed_group, node, observe};

    /// A model of two hosts, seen from that of `e1` and `s1`, with the real rules for the plan.
    struct Model {
        direction: Direction,
        state: RefCell<Observation>,
        /// The work of the current run.
        lines: RefCell<Vec<String>>,
        /// The number of lines after which a run is interrupted.
        lines_max: Cell<usize>,
        /// Whether another host takes the leadership back at once.
        has_rival: bool,
    }

    impl Model {
        /// Returns the state before the run that changes the cluster.
        fn new(direction: Direction) -> Model {
            let mut state = observe(mixed_group());
            state.socket_users.services.clear();
            let cluster = &mut state.cluster;
            match direction {
                ToSwarmd => {
                    cluster.nodes.retain(|node| node.id != "s1");
                    cluster.local_status = None;
                }
                ToEngines => {
                    demote(node(cluster, "e1"));
                    demote(node(cluster, "e2"));
                }
            }
            Model {
                direction,
                state: state.into(),
                lines: RefCell::default(),
                lines_max: usize::MAX.into(),
                has_rival: false,
            }
        }

        fn plan(&self) -> Vec<String> {
            let remaining = self.state.borrow().remaining(self.direction);
            describe(remaining, self.direction)
        }

        /// Returns the work of one run, and the action before which it has stopped.
        fn run(&self, extent: Extent) -> (Vec<String>, anyhow::Result<Option<Action>>) {
            let ending = drive(self, self.direction, extent).now_or_never().unwrap();
            (self.lines.take(), ending.map(|it| it.next_action))
        }

        fn record(&self, line: String) -> anyhow::Result<()> {
            let mut lines = self.lines.borrow_mut();
            lines.push(line);
            ensure!(lines.len() < self.lines_max.get(), "interrupted");
            Ok(())
        }

        fn apply(&self, action: &Action) {
            let Observation { host, cluster, .. } = &mut *self.state.borrow_mut();
            let mut joined = mixed_group();
            let engines = cluster.nodes.iter_mut().filter(|it| it.id.starts_with('e'));
            let set_certificate = |engine: &mut Node, role| {
                engine.certificate.get_or_insert_default().set_role(role);
            };

            match action {
                Action::Join => {
                    cluster.nodes.push(node(&mut joined, "s1").clone());
                    cluster.local_status = joined.local_status;
                    cluster.local_status.as_mut().unwrap().is_leader = false;
                }
                Action::Cluster(Step::TakeLeadership) => {
                    cluster.local_status.as_mut().unwrap().is_leader = !self.has_rival;
                }
                Action::Cluster(Step::DemoteEngines(_)) => engines.for_each(|engine| {
                    demote(engine);
                    set_certificate(engine, NodeRole::Manager);
                }),
                Action::Cluster(Step::AwaitDemotions) => {
                    engines.for_each(|engine| set_certificate(engine, NodeRole::Worker));
                }
                Action::Cluster(Step::PromoteEngines(_)) => {
                    engines.for_each(|engine| engine.set_role(NodeRole::Manager));
                }
                Action::Cluster(Step::AwaitPromotions) => {
                    engines.for_each(|engine| *engine = node(&mut joined, &engine.id).clone());
                }
                Action::Cluster(Step::DemoteSwarmd { id, .. }) => demote(node(cluster, id)),
                Action::Leave => host.swarmd = Some(Membership::Inactive),
                Action::Unpair => (host.is_paired, host.has_setting) = (false, false),
                Action::RemoveNode { id, .. } => cluster.nodes.retain(|node| node.id != *id),
                action => panic!("the model has no reason to {action}"),
            }
        }
    }

    impl Target for Model {
        type View = ();

        async fn observe(&self) -> anyhow::Result<((), Remaining)> {
            Ok(((), self.state.borrow().remaining(self.direction)))
        }

        async fn back_up(&self, (): &()) -> anyhow::Result<()> {
            assert!(self.state.borrow().cluster.local_swarmd_is_manager());
            self.record(BACKUP.to_owned())
        }

        async fn perform(&self, (): &(), action: &Action) -> anyhow::Result<()> {
            // Each run must have a way back before it changes the managers.
            if matches!(action, Action::Cluster(_)) {
                assert!(self.lines.borrow().iter().any(|line| line == BACKUP));
            }
            self.apply(action);
            self.record(action.to_string())
        }
    }

    fn without_backups(mut lines: Vec<String>) -> Vec<String> {
        lines.retain(|line| line != BACKUP);
        lines
    }

    #[test]
    fn last_host_backs_up_before_and_after_it_changes_the_cluster() {
        assert_eq!(
            Model::new(ToSwarmd).run(Extent::All).0,
            [
                "start swarmd on the Docker socket, and join the swarm",
                "take a backup",
                "move leadership to the swarmd on this host",
                "demote the Engine on e1, e2",
                "wait for the Engines to renew their certificates",
                "take a backup",
            ]
        );
    }

    #[test]
    fn run_that_was_interrupted_anywhere_continues_as_its_plan_says() {
        for direction in [ToSwarmd, ToEngines] {
            let whole = Model::new(direction).plan();
            assert!(whole.len() > 5, "{whole:?}");

            for count in 1..=whole.len() {
                let model = Model::new(direction);
                model.lines_max.set(count);
                let (first, result) = model.run(Extent::All);
                assert!(result.is_err());
                assert_eq!(first, whole[..count]);

                model.lines_max.set(usize::MAX);
                let plan = model.plan();
                let (second, result) = model.run(Extent::All);
                assert_eq!(result.unwrap(), None);
                assert_eq!(second, plan);

                // No action is lost or repeated, and a third run has nothing to do.
                let both = [first, second].concat();
                assert_eq!(without_backups(both), without_backups(whole.clone()));
                assert_eq!(model.run(Extent::All).0, [""; 0]);
            }
        }
    }

    #[test]
    fn plan_promises_no_backup_that_this_host_cannot_take() {
        let mut state = observe(mixed_group());
        demote(node(&mut state.cluster, "s1"));
        let plan = describe(state.remaining(ToEngines), ToEngines);
        assert_eq!(plan[0], "demote s2");
        assert_eq!(plan, without_backups(plan.clone()));
    }

    #[test]
    fn single_step_has_its_backup_and_names_the_next() {
        let (lines, next_action) = Model::new(ToEngines).run(Extent::One);
        assert_eq!(lines, [BACKUP, "promote the Engine on e1, e2"]);
        assert_eq!(
            next_action.unwrap(),
            Some(Action::Cluster(Step::AwaitPromotions))
        );
    }

    #[test]
    fn run_ends_if_its_change_is_undone() {
        let model = Model {
            has_rival: true,
            ..Model::new(ToSwarmd)
        };
        let error = model.run(Extent::All).1.unwrap_err().to_string();
        assert!(error.starts_with("cannot move leadership"), "{error}");
    }
}
