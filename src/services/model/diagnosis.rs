//! The reasons why a task is apart from its data, and their remedies: the one definition that
//! doctor, `explain` and the status page share.

use super::remedy::{NodeRef, Remedy};
use super::volumes::decision::{Decision, Home};
use super::volumes::homes::{Homes, LeftData, MissedData};
use super::volumes::spec::Replica;
use crate::api::constraint::Constraint;
use crate::api::task::{self, PENDING};
use crate::api::types::node_status::State;
use crate::api::types::{Service, Task};

/// A problem of one task.
#[derive(Debug, Clone)]
pub(crate) struct Diagnosis {
    /// A predicate whose subject is the task, such as "waits for volume a on node b".
    pub text: String,
    pub remedies: Vec<Remedy>,
    /// Whether the problem often ends by itself within seconds.
    pub may_pass: bool,
}

impl Diagnosis {
    /// Returns true if it names no cause, and leaves that to `explain`. A wait for a cluster volume
    /// then takes its place.
    pub(crate) fn is_vague(&self) -> bool {
        matches!(self.remedies.first(), Some(Remedy::Explain { .. }))
    }

    /// Diagnoses an active task that its volumes keep pending, or on a down node.
    pub(crate) fn of_wait_for_data(
        homes: &Homes,
        service: &Service,
        task: &Task,
    ) -> Option<Diagnosis> {
        let node = homes.nodes().get(&task.node_id);
        if task::observed_state(task) != PENDING && !node.is_some_and(|node| task::is_down(node)) {
            return None;
        }
        let decision = homes.decide(task);
        let remedies = match &decision {
            Decision::Require(home) => return Some(wait_for_home(homes, service, home)),
            Decision::Conflict(several) => resolve_conflict(homes, service, several),
            Decision::AwaitHome { service, .. } => vec![Remedy::Explain {
                service: service.clone(),
            }],
            Decision::Anywhere { .. } | Decision::Prefer(_) | Decision::Pinned { .. } => {
                return None;
            }
        };
        Some(Diagnosis {
            text: decision.to_string(),
            remedies,
            may_pass: true,
        })
    }

    /// Diagnoses a scheduled job that is constrained to a node without the data that it mounts, as
    /// after the move of a database. Its runs succeed on an empty or outdated volume.
    pub(crate) fn of_missed_data(homes: &Homes, job: &Service) -> Option<Diagnosis> {
        task::schedule(job)?;
        let home = homes.missed_by_job(&Replica::of_service(job, 0)?)?;
        let remove = Remedy::RemoveConstraints {
            service: job.spec().annotations().name.clone(),
            constraints: unmet_constraints(homes, job, &home),
        };
        Some(Diagnosis::of_miss(&home, remove))
    }

    /// Diagnoses a service that reads a volume on another node than the one on which it is written.
    pub(crate) fn of_reader(homes: &Homes, service: &Service, missed: &MissedData) -> Diagnosis {
        let home = &missed.data;
        let remedy = if missed.is_followed && unmet_constraints(homes, service, home).is_empty() {
            Remedy::Restart {
                service: service.spec().annotations().name.clone(),
            }
        } else {
            pin(homes, service, home)
        };
        Diagnosis::of_miss(home, remedy)
    }

    fn of_miss(home: &Home, remedy: Remedy) -> Diagnosis {
        Diagnosis {
            text: format!("runs without the data of service {}: {home}", home.service),
            remedies: vec![remedy],
            may_pass: false,
        }
    }

    /// Diagnoses a task that runs without data that it had.
    pub(crate) fn of_left_data(homes: &Homes, service: &Service, left: &LeftData) -> Diagnosis {
        let home = &left.data;
        let mut text = format!("left the data of {home}");
        let mut remedies = match Outage::of(homes, home) {
            Some(outage) => {
                text += &format!(", and cannot return while that node is {}", outage.state);
                outage.remedies
            }
            // A constraint would take the other replicas away from their data.
            None if task::replicas(service) > 1 => {
                let current = homes.nodes().get(&left.node_id);
                Vec::from_iter(current.map(|node| copy(home, NodeRef::from(&**node))))
            }
            None => vec![pin(homes, service, home)],
        };
        remedies.push(release(home));
        Diagnosis {
            text,
            remedies,
            may_pass: false,
        }
    }
}

/// The reason why a home takes no task at all.
struct Outage {
    state: &'static str,
    remedies: Vec<Remedy>,
    may_pass: bool,
}

impl Outage {
    fn of(homes: &Homes, home: &Home) -> Option<Outage> {
        let node = node_of(home);
        let Some(stored) = homes.nodes().get(&home.node_id) else {
            return Some(Outage::of_lost(
                homes,
                home,
                "removed",
                Remedy::RestoreNode { node },
            ));
        };
        if task::is_down(stored) {
            return Some(Outage::of_lost(
                homes,
                home,
                "down",
                Remedy::StartNode { node },
            ));
        }
        let is_ready = stored.status().state() == State::Ready;
        let (state, remedy) = if task::is_drained(stored) {
            ("drained", Remedy::ActivateNode { node })
        } else if task::is_paused(stored) {
            ("paused", Remedy::ActivateNode { node })
        } else if !is_ready {
            ("unreachable", Remedy::StartNode { node })
        } else {
            return None;
        };
        Some(Outage {
            state,
            remedies: vec![remedy],
            may_pass: !is_ready,
        })
    }

    /// Describes a node that is down or removed. If its host seems to have joined again, the old
    /// node cannot come back, so the replacement is listed first.
    fn of_lost(homes: &Homes, home: &Home, state: &'static str, bring_back: Remedy) -> Outage {
        let successor = homes.successor_of(home);
        let replace = Remedy::ReplaceNode {
            old: node_of(home),
            new: successor.map(|node| NodeRef::from(&**node)),
        };
        let remedies = match successor {
            Some(_) => vec![replace, bring_back],
            None => vec![bring_back, replace],
        };
        Outage {
            state,
            remedies,
            may_pass: false,
        }
    }
}

fn wait_for_home(homes: &Homes, service: &Service, home: &Home) -> Diagnosis {
    let constraints = unmet_constraints(homes, service, home);
    let service = service.spec().annotations().name.clone();
    let mut diagnosis = match Outage::of(homes, home) {
        Some(outage) => Diagnosis {
            text: format!("waits for {home}, which is {}", outage.state),
            remedies: outage.remedies,
            may_pass: outage.may_pass,
        },
        None if !constraints.is_empty() => Diagnosis {
            text: format!("waits for {home}, which does not meet its constraints"),
            remedies: vec![Remedy::RemoveConstraints {
                service,
                constraints,
            }],
            may_pass: false,
        },
        None => Diagnosis {
            text: format!("waits for {home}, which cannot take it"),
            remedies: vec![Remedy::Explain { service }],
            may_pass: true,
        },
    };
    diagnosis.remedies.push(release(home));
    diagnosis
}

/// Returns the remedies for a task whose data is on several nodes. A job owns none of that data,
/// so it only has to choose.
fn resolve_conflict(homes: &Homes, service: &Service, several: &[Home]) -> Vec<Remedy> {
    let [first, second, ..] = several else {
        return Vec::new();
    };
    if task::is_job(service) {
        return vec![pin(homes, service, first), pin(homes, service, second)];
    }
    vec![copy(second, node_of(first)), release(second)]
}

fn unmet_constraints(homes: &Homes, service: &Service, home: &Home) -> Vec<String> {
    let Some(node) = homes.nodes().get(&home.node_id) else {
        return Vec::new();
    };
    let mut constraints = service.spec().task().placement().constraints.clone();
    constraints.retain(|text| Constraint::parse(text).is_ok_and(|parsed| !parsed.matches(node)));
    constraints
}

/// Says that a service stays where a pin has moved it although its constraints allow the earlier
/// home, and names the way back. The result is a predicate whose subject is the service.
pub(crate) fn describe_lasting_move(
    homes: &Homes,
    service: &Service,
    replica: &Replica,
) -> Option<String> {
    let earlier = homes.home_before_pin(replica)?;
    let Decision::Require(home) = homes.decide_for(replica) else {
        return None;
    };
    let is_in_doubt = task::replicas(service) == 1
        && !homes.excludes(replica, &home.node_id)
        && !homes.excludes(replica, &earlier.node_id);
    is_in_doubt.then(|| format!("will use {home}; {}", pin(homes, service, &earlier)))
}

fn pin(homes: &Homes, service: &Service, home: &Home) -> Remedy {
    Remedy::Pin {
        service: service.spec().annotations().name.clone(),
        node: node_of(home),
        unmet: unmet_constraints(homes, service, home),
    }
}

fn copy(home: &Home, to: NodeRef) -> Remedy {
    Remedy::CopyVolumes {
        volumes: home.volumes.clone(),
        from: node_of(home),
        to,
    }
}

fn release(home: &Home) -> Remedy {
    Remedy::ReleaseVolumes {
        volumes: home.volumes.clone(),
        node: node_of(home),
    }
}

fn node_of(home: &Home) -> NodeRef {
    NodeRef {
        id: home.node_id.clone(),
        name: home.hostname.clone(),
    }
}
