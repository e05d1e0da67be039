//! A linearizability checker for the history of one object.
//!
//! It is a Wing-Gong search with Lowe's memoization. Four observations keep it fast:
//!
//! - A read or rejected write can be linearized as soon as it is valid, since it affects no other
//!   call.
//! - A call with an unknown outcome (*indeterminate*) is linearized only if it takes effect.
//! - Values are unique, so a write that was acknowledged or observed is the only possible successor
//!   of the value it replaced.
//! - Unobserved writes with unknown outcomes are interchangeable, so only the earliest is tried.

use super::history::{Call, Observed, Op, OpResult};
use std::collections::{HashMap, HashSet};

/// The effect of linearizing a call in a given state of the object.
pub enum Effect {
    /// The call's result contradicts the state.
    Impossible,
    Nothing,
    Change(Option<Observed>),
}

/// Returns the effect of linearizing `call` in the state `object`, where `None` means absent.
pub fn effect(call: &Call, object: Option<Observed>) -> Effect {
    // The resulting state, or `None` if the call must be rejected.
    let change = match (call.op, object) {
        (Op::Create { value }, None) => Some(Some(Observed {
            incarnation: value,
            value,
        })),
        (Op::Update { seen, value }, Some(found)) if found == seen => Some(Some(Observed {
            incarnation: seen.incarnation,
            value,
        })),
        (Op::Remove { incarnation }, Some(found)) if found.incarnation == incarnation => Some(None),
        _ => None,
    };
    match (call.outcome, change) {
        (OpResult::Done | OpResult::Unknown, Some(next)) => Effect::Change(next),
        (OpResult::Rejected, None) => Effect::Nothing,
        (OpResult::Found(found), _) if found == object => Effect::Nothing,
        _ => Effect::Impossible,
    }
}

/// Returns the values whose writes must have taken effect.
fn committed_values(calls: &[Call]) -> HashSet<u64> {
    let (mut committed, mut predecessors) = (HashSet::new(), HashMap::new());
    for call in calls {
        match (call.outcome, call.op) {
            (OpResult::Found(Some(seen)), _) => committed.extend([seen.incarnation, seen.value]),
            (OpResult::Done, Op::Create { value }) => committed.extend([value]),
            (OpResult::Done, Op::Remove { incarnation }) => committed.extend([incarnation]),
            (OpResult::Done, Op::Update { value, .. }) => committed.extend([value]),
            _ => {}
        }
        if let (OpResult::Done | OpResult::Unknown, Op::Update { seen, value }) =
            (call.outcome, call.op)
        {
            predecessors.insert(value, seen);
        }
    }
    // Their predecessors must have been written too.
    let mut stack: Vec<u64> = committed.iter().copied().collect();
    while let Some(value) = stack.pop() {
        if let Some(seen) = predecessors.get(&value) {
            let before = [seen.incarnation, seen.value].into_iter();
            stack.extend(before.filter(|value| committed.insert(*value)));
        }
    }
    committed
}

/// The precondition of a write.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Precondition {
    Absent,
    Equals(Observed),
    Incarnation(u64),
}

fn precondition(call: &Call) -> Option<Precondition> {
    match call.op {
        Op::Create { .. } => Some(Precondition::Absent),
        Op::Update { seen, .. } => Some(Precondition::Equals(seen)),
        Op::Remove { incarnation } => Some(Precondition::Incarnation(incarnation)),
        Op::Read => None,
    }
}

/// The calls relevant to the search.
struct Calls {
    /// Calls with known outcomes, by start time.
    determinate: Vec<Call>,
    /// Writes with unknown outcomes.
    indeterminate_writes: HashMap<Precondition, Vec<Call>>,
    /// For each state, the update that is known to have replaced it.
    replaced_by: HashMap<Observed, Op>,
}

impl Calls {
    fn new(calls: &[Call]) -> Calls {
        let mut calls = calls.to_vec();
        calls.sort_by_key(|call| call.start_ns);
        let committed = committed_values(&calls);
        let (mut mentioned, mut removed) = (HashSet::new(), HashSet::new());
        let mut replaced_by = HashMap::new();
        for call in &calls {
            match call.op {
                Op::Update { seen, value } => {
                    mentioned.extend([seen.incarnation, seen.value]);
                    if call.outcome != OpResult::Rejected && committed.contains(&value) {
                        replaced_by.insert(seen, call.op);
                    }
                }
                Op::Remove { incarnation } => {
                    mentioned.insert(incarnation);
                    if call.outcome == OpResult::Done {
                        removed.insert(incarnation);
                    }
                }
                Op::Create { .. } | Op::Read => {}
            }
        }
        let (indeterminate, determinate): (Vec<Call>, Vec<Call>) = calls
            .into_iter()
            .partition(|call| call.outcome == OpResult::Unknown);
        let mut indeterminate_writes: HashMap<Precondition, Vec<Call>> = HashMap::new();
        let mut preconditions_with_unobserved_write = HashSet::new();
        for call in indeterminate {
            let Some(required) = precondition(&call) else {
                continue;
            };
            let is_relevant = match call.op {
                Op::Create { value } | Op::Update { value, .. } => {
                    let was_observed = committed.contains(&value) || mentioned.contains(&value);
                    was_observed || preconditions_with_unobserved_write.insert(required)
                }
                Op::Remove { incarnation } => {
                    !removed.contains(&incarnation)
                        && preconditions_with_unobserved_write.insert(required)
                }
                Op::Read => false,
            };
            if is_relevant {
                indeterminate_writes.entry(required).or_default().push(call);
            }
        }
        Calls {
            determinate,
            indeterminate_writes,
            replaced_by,
        }
    }

    /// Returns the writes with unknown outcomes that could apply to this state.
    fn applicable_indeterminate(&self, object: Option<Observed>) -> impl Iterator<Item = &Call> {
        let required = match object {
            None => vec![Precondition::Absent],
            Some(seen) => vec![
                Precondition::Equals(seen),
                Precondition::Incarnation(seen.incarnation),
            ],
        };
        let found = required
            .into_iter()
            .filter_map(|required| self.indeterminate_writes.get(&required));
        found.flatten()
    }

    /// Returns the state after a write, or `None` if it cannot be linearized here.
    fn state_after(&self, call: &Call, object: Option<Observed>) -> Option<Option<Observed>> {
        let next = object.and_then(|object| self.replaced_by.get(&object));
        match effect(call, object) {
            Effect::Change(after) if next.is_none_or(|next| *next == call.op) => Some(after),
            _ => None,
        }
    }
}

/// A partial linearization. Of the writes with unknown outcomes, it tracks only creates. An update
/// or removal cannot apply twice, because the state that it requires never returns.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Order {
    object: Option<Observed>,
    /// All determinate calls before this index are linearized.
    first_unplaced: usize,
    /// Linearized calls after `first_unplaced`.
    placed_later: Vec<usize>,
    /// Values of the indeterminate creates that took effect.
    created: Vec<u64>,
}

impl Order {
    /// Returns the calls that may come next and their earliest end time, or `None` if all are
    /// linearized.
    fn candidates(&self, calls: &Calls) -> Option<(Vec<usize>, u64)> {
        let (mut candidates, mut earliest_end) = (Vec::new(), u64::MAX);
        for (index, call) in calls
            .determinate
            .iter()
            .enumerate()
            .skip(self.first_unplaced)
        {
            if call.start_ns > earliest_end {
                break;
            }
            if !self.placed_later.contains(&index) {
                candidates.push(index);
                earliest_end = earliest_end.min(call.end_ns);
            }
        }
        (!candidates.is_empty()).then_some((candidates, earliest_end))
    }

    fn place(&mut self, index: usize) {
        let after = self
            .placed_later
            .partition_point(|placed_later| *placed_later < index);
        self.placed_later.insert(after, index);
        while self.placed_later.first() == Some(&self.first_unplaced) {
            self.placed_later.remove(0);
            self.first_unplaced += 1;
        }
    }

    /// Linearizes all reads and rejected writes that are valid here, then returns `candidates`.
    fn place_read_only(&mut self, calls: &Calls) -> Option<(Vec<usize>, u64)> {
        loop {
            let (candidates, earliest_end) = self.candidates(calls)?;
            let fits = |index: &usize| {
                matches!(
                    effect(&calls.determinate[*index], self.object),
                    Effect::Nothing
                )
            };
            let read_only: Vec<usize> = candidates.iter().copied().filter(fits).collect();
            if read_only.is_empty() {
                return Some((candidates, earliest_end));
            }
            for index in read_only {
                self.place(index);
            }
        }
    }

    /// Extends the order with an indeterminate write, if it is valid here.
    fn with_indeterminate(&self, calls: &Calls, call: &Call) -> Option<Order> {
        let mut next = self.clone();
        next.object = calls.state_after(call, self.object)?;
        if let Op::Create { value } = call.op {
            let index = self.created.binary_search(&value).err()?;
            next.created.insert(index, value);
        }
        Some(next)
    }

    fn with_determinate(&self, calls: &Calls, index: usize) -> Option<Order> {
        let mut next = self.clone();
        next.object = calls.state_after(&calls.determinate[index], self.object)?;
        next.place(index);
        Some(next)
    }
}

/// Checks the calls on one initially absent object. Written values must be unique.
pub fn is_linearizable(calls: &[Call]) -> bool {
    let calls = Calls::new(calls);
    let mut stack = vec![Order {
        object: None,
        first_unplaced: 0,
        placed_later: Vec::new(),
        created: Vec::new(),
    }];
    let mut visited = HashSet::new();
    while let Some(mut order) = stack.pop() {
        let Some((candidates, earliest_end)) = order.place_read_only(&calls) else {
            return true;
        };
        let indeterminate = calls.applicable_indeterminate(order.object);
        let indeterminate = indeterminate.filter(|call| call.start_ns <= earliest_end);
        let indeterminate = indeterminate.filter_map(|call| order.with_indeterminate(&calls, call));
        let determinate = candidates
            .iter()
            .filter_map(|index| order.with_determinate(&calls, *index));
        // The stack is LIFO, so determinate calls are tried first.
        let next = indeterminate.chain(determinate);
        stack.extend(next.filter(|next| visited.insert(next.clone())));
    }
    false
}
