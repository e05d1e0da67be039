//! A linearizability checker for the history of one object.
//!
//! The checker searches for a sequential order of the calls that respects real time and explains
//! every result (the Wing-Gong algorithm, with Lowe's memoization). To *place* or *linearize* a
//! call is to append it to that order. A call is *determinate* if its outcome is known, and
//! *indeterminate* otherwise, as after a timeout. An *incarnation* is one life of the object, from
//! a create to a removal, and is named by the created value. Four facts keep the search fast:
//!
//! - A read or rejected write can be placed as soon as its result matches the object's state,
//!   since it affects no other call.
//! - An indeterminate call is placed only if it takes effect.
//! - Values are unique, so each is replaced at most once. If an update was acknowledged or
//!   observed, no other write is tried on the state that it expected.
//! - Indeterminate writes that have the same precondition, and whose values no caller observed, are
//!   interchangeable. Only the earliest is tried.

use super::history::{Call, Observed, Op, OpResult};
use std::collections::{HashMap, HashSet};

/// The effect of linearizing a call in a given state of the object.
pub enum Effect {
    /// The call's result contradicts the state.
    Impossible,
    /// The call's result matches the state, and the call leaves it unchanged.
    Nothing,
    /// The call changes the state to this one, where `None` means absent.
    Change(Option<Observed>),
}

/// Returns the effect of linearizing `call` in the state `object`, where `None` means absent.
pub fn effect(call: &Call, object: Option<Observed>) -> Effect {
    if let (Op::Get { incarnation }, OpResult::Found(observed)) = (call.op, call.outcome) {
        // An ID finds only its own incarnation.
        if observed == object.filter(|current| current.incarnation == incarnation) {
            return Effect::Nothing;
        }
        return Effect::Impossible;
    }

    // `Some(new state)` for a write whose precondition holds. `None` for any other call.
    let change = match (call.op, object) {
        (Op::Create { value }, None) => Some(Some(Observed {
            incarnation: value,
            value,
        })),
        (Op::Update { expected, value }, Some(current)) if current == expected => {
            Some(Some(Observed {
                incarnation: expected.incarnation,
                value,
            }))
        }
        (Op::Remove { incarnation }, Some(current)) if current.incarnation == incarnation => {
            Some(None)
        }
        _ => None,
    };

    match (call.outcome, change) {
        (OpResult::Done | OpResult::Unknown, Some(next)) => Effect::Change(next),
        (OpResult::Rejected, None) => Effect::Nothing,
        (OpResult::Found(observed), _) if observed == object => Effect::Nothing,
        _ => Effect::Impossible,
    }
}

/// Returns the values whose writes must have taken effect.
fn committed_values(calls: &[Call]) -> HashSet<u64> {
    let (mut committed, mut predecessors) = (HashSet::new(), HashMap::new());
    for call in calls {
        match (call.outcome, call.op) {
            (OpResult::Found(Some(state)), _) => committed.extend([state.incarnation, state.value]),
            (OpResult::Done, Op::Create { value }) => committed.extend([value]),
            (OpResult::Done, Op::Remove { incarnation }) => committed.extend([incarnation]),
            (OpResult::Done, Op::Update { value, .. }) => committed.extend([value]),
            _ => {}
        }
        if let (OpResult::Done | OpResult::Unknown, Op::Update { expected, value }) =
            (call.outcome, call.op)
        {
            predecessors.insert(value, expected);
        }
    }
    // If an update took effect, so did the write of the state that it replaced.
    let mut stack: Vec<u64> = committed.iter().copied().collect();
    while let Some(value) = stack.pop() {
        if let Some(expected) = predecessors.get(&value) {
            let before = [expected.incarnation, expected.value].into_iter();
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
        Op::Update { expected, .. } => Some(Precondition::Equals(expected)),
        Op::Remove { incarnation } => Some(Precondition::Incarnation(incarnation)),
        Op::Read | Op::Get { .. } => None,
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

        // Collect what the history reveals about each value.
        let committed = committed_values(&calls);
        let (mut values_in_preconditions, mut removed_incarnations) =
            (HashSet::new(), HashSet::new());
        let mut replaced_by = HashMap::new();
        for call in &calls {
            match call.op {
                Op::Update { expected, value } => {
                    values_in_preconditions.extend([expected.incarnation, expected.value]);
                    if call.outcome != OpResult::Rejected && committed.contains(&value) {
                        replaced_by.insert(expected, call.op);
                    }
                }
                Op::Remove { incarnation } => {
                    values_in_preconditions.insert(incarnation);
                    if call.outcome == OpResult::Done {
                        removed_incarnations.insert(incarnation);
                    }
                }
                Op::Get { incarnation } => {
                    values_in_preconditions.insert(incarnation);
                }
                Op::Create { .. } | Op::Read => {}
            }
        }

        let (indeterminate, determinate): (Vec<Call>, Vec<Call>) = calls
            .into_iter()
            .partition(|call| call.outcome == OpResult::Unknown);
        // Each write of unknown outcome multiplies the search. Those that no call has observed are
        // interchangeable, so the earliest one for each precondition is enough.
        let mut indeterminate_writes: HashMap<Precondition, Vec<Call>> = HashMap::new();
        let mut preconditions_with_unobserved_write = HashSet::new();
        for call in indeterminate {
            let Some(required) = precondition(&call) else {
                continue;
            };
            let is_relevant = match call.op {
                Op::Create { value } | Op::Update { value, .. } => {
                    let was_observed =
                        committed.contains(&value) || values_in_preconditions.contains(&value);
                    was_observed || preconditions_with_unobserved_write.insert(required)
                }
                Op::Remove { incarnation } => {
                    !removed_incarnations.contains(&incarnation)
                        && preconditions_with_unobserved_write.insert(required)
                }
                Op::Read | Op::Get { .. } => false,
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
            Some(state) => vec![
                Precondition::Equals(state),
                Precondition::Incarnation(state.incarnation),
            ],
        };
        let writes = required
            .into_iter()
            .filter_map(|required| self.indeterminate_writes.get(&required));
        writes.flatten()
    }

    /// Returns `Some(new state)` if the write `call` can be placed in the state `object`. The new
    /// state is `None` after a removal.
    fn state_after(&self, call: &Call, object: Option<Observed>) -> Option<Option<Observed>> {
        let known_successor = object.and_then(|object| self.replaced_by.get(&object));
        match effect(call, object) {
            Effect::Change(after) if known_successor.is_none_or(|op| *op == call.op) => Some(after),
            _ => None,
        }
    }
}

/// A partial linearization: the calls placed so far, and the resulting state of the object.
///
/// No write may be placed twice, so the indeterminate creates that took effect are recorded.
/// Updates and removals need no record, because the state that they require never returns.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Order {
    object: Option<Observed>,
    /// All calls before this index of `Calls::determinate` are placed.
    first_unplaced: usize,
    /// The sorted indexes of the placed calls after `first_unplaced`.
    placed_later: Vec<usize>,
    /// Values of the indeterminate creates that took effect.
    created: Vec<u64>,
}

impl Order {
    /// Returns the indexes of the determinate calls that real time allows to come next, and the
    /// earliest end time among them. Returns `None` if all determinate calls are placed.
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

    /// Places all reads and rejected writes that are valid here, then returns the result of
    /// [`Order::candidates`].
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
