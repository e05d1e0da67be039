//! A linearizability checker for the history of one object.
//!
//! It is a Wing-Gong search with Lowe's memoization. Four observations keep it fast:
//!
//! - A read or rejected write can be linearized as soon as it is valid, since it affects no other
//!   call.
//! - A call with an unknown outcome needs a position only if it takes effect.
//! - Values are unique, so a write that was acknowledged or observed is the only possible successor
//!   of the value it replaced.
//! - Unobserved writes with unknown outcomes are interchangeable, so only the earliest is tried.

use super::history::{Call, Observed, Op, OpResult};
use std::collections::{HashMap, HashSet};

/// The effect of linearizing a call at some point.
pub enum Effect {
    /// The call's result contradicts the state.
    Impossible,
    Nothing,
    Change(Option<Observed>),
}

pub fn effect(call: &Call, object: Option<Observed>) -> Effect {
    // The resulting state, or `None` if the call must be rejected.
    let change = match (call.op, object) {
        (Op::Create { value }, None) => Some(Some(Observed {
            birth: value,
            value,
        })),
        (Op::Update { seen, value }, Some(found)) if found == seen => Some(Some(Observed {
            birth: seen.birth,
            value,
        })),
        (Op::Remove { birth }, Some(found)) if found.birth == birth => Some(None),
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
    let (mut certain, mut made_of) = (HashSet::new(), HashMap::new());
    for call in calls {
        match (call.outcome, call.op) {
            (OpResult::Found(Some(seen)), _) => certain.extend([seen.birth, seen.value]),
            (OpResult::Done, Op::Create { value }) => certain.extend([value]),
            (OpResult::Done, Op::Remove { birth }) => certain.extend([birth]),
            (OpResult::Done, Op::Update { value, .. }) => certain.extend([value]),
            _ => {}
        }
        if let (OpResult::Done | OpResult::Unknown, Op::Update { seen, value }) =
            (call.outcome, call.op)
        {
            made_of.insert(value, seen);
        }
    }
    // Their predecessors must have been written too.
    let mut open: Vec<u64> = certain.iter().copied().collect();
    while let Some(value) = open.pop() {
        if let Some(seen) = made_of.get(&value) {
            let before = [seen.birth, seen.value].into_iter();
            open.extend(before.filter(|value| certain.insert(*value)));
        }
    }
    certain
}

/// The precondition of a write.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Precondition {
    Absent,
    This(Observed),
    Birth(u64),
}

fn precondition(call: &Call) -> Option<Precondition> {
    match call.op {
        Op::Create { .. } => Some(Precondition::Absent),
        Op::Update { seen, .. } => Some(Precondition::This(seen)),
        Op::Remove { birth } => Some(Precondition::Birth(birth)),
        Op::Read => None,
    }
}

/// The calls relevant to the search.
struct Calls {
    /// Calls with known outcomes, by start time.
    known: Vec<Call>,
    /// Writes with unknown outcomes.
    unknown: HashMap<Precondition, Vec<Call>>,
    /// The forced successor of each value, if any.
    next: HashMap<Observed, Op>,
}

impl Calls {
    fn new(calls: &[Call]) -> Calls {
        let mut calls = calls.to_vec();
        calls.sort_by_key(|call| call.begin_ns);
        let certain = committed_values(&calls);
        let (mut mentioned, mut removed) = (HashSet::new(), HashSet::new());
        let mut next = HashMap::new();
        for call in &calls {
            match call.op {
                Op::Update { seen, value } => {
                    mentioned.extend([seen.birth, seen.value]);
                    if call.outcome != OpResult::Rejected && certain.contains(&value) {
                        next.insert(seen, call.op);
                    }
                }
                Op::Remove { birth } => {
                    mentioned.insert(birth);
                    if call.outcome == OpResult::Done {
                        removed.insert(birth);
                    }
                }
                Op::Create { .. } | Op::Read => {}
            }
        }
        let (indeterminate, known): (Vec<Call>, Vec<Call>) = calls
            .into_iter()
            .partition(|call| call.outcome == OpResult::Unknown);
        let mut unknown: HashMap<Precondition, Vec<Call>> = HashMap::new();
        let mut seen_states = HashSet::new();
        for call in indeterminate {
            let Some(needs) = precondition(&call) else {
                continue;
            };
            let counts = match call.op {
                Op::Create { value } | Op::Update { value, .. } => {
                    let was_observed = certain.contains(&value) || mentioned.contains(&value);
                    was_observed || seen_states.insert(needs)
                }
                Op::Remove { birth } => !removed.contains(&birth) && seen_states.insert(needs),
                Op::Read => false,
            };
            if counts {
                unknown.entry(needs).or_default().push(call);
            }
        }
        Calls {
            known,
            unknown,
            next,
        }
    }

    /// Returns the writes with unknown outcomes that could apply to this state.
    fn indeterminate(&self, object: Option<Observed>) -> impl Iterator<Item = &Call> {
        let needs = match object {
            None => vec![Precondition::Absent],
            Some(seen) => vec![Precondition::This(seen), Precondition::Birth(seen.birth)],
        };
        let found = needs
            .into_iter()
            .filter_map(|needs| self.unknown.get(&needs));
        found.flatten()
    }

    /// Returns the state after a write, or `None` if it cannot be linearized here.
    fn change(&self, call: &Call, object: Option<Observed>) -> Option<Option<Observed>> {
        let next = object.and_then(|object| self.next.get(&object));
        match effect(call, object) {
            Effect::Change(after) if next.is_none_or(|next| *next == call.op) => Some(after),
            _ => None,
        }
    }
}

/// A partial linearization. It implies which other unknown writes took effect.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Order {
    object: Option<Observed>,
    /// All known calls before this index are linearized.
    first: usize,
    /// Linearized calls after `first`.
    ahead: Vec<usize>,
    /// Values of the unknown creates that took effect.
    created: Vec<u64>,
}

impl Order {
    /// Returns the candidate calls and their earliest end time, or `None` if all are linearized.
    fn open(&self, calls: &Calls) -> Option<(Vec<usize>, u64)> {
        let (mut open, mut horizon) = (Vec::new(), u64::MAX);
        for (at, call) in calls.known.iter().enumerate().skip(self.first) {
            if call.begin_ns > horizon {
                break;
            }
            if !self.ahead.contains(&at) {
                open.push(at);
                horizon = horizon.min(call.end_ns);
            }
        }
        (!open.is_empty()).then_some((open, horizon))
    }

    fn place(&mut self, at: usize) {
        let after = self.ahead.partition_point(|ahead| *ahead < at);
        self.ahead.insert(after, at);
        while self.ahead.first() == Some(&self.first) {
            self.ahead.remove(0);
            self.first += 1;
        }
    }

    /// Linearizes all valid calls without effect, then returns the remaining candidates.
    fn place_idle(&mut self, calls: &Calls) -> Option<(Vec<usize>, u64)> {
        loop {
            let (open, horizon) = self.open(calls)?;
            let fits =
                |at: &usize| matches!(effect(&calls.known[*at], self.object), Effect::Nothing);
            let idle: Vec<usize> = open.iter().copied().filter(fits).collect();
            if idle.is_empty() {
                return Some((open, horizon));
            }
            for at in idle {
                self.place(at);
            }
        }
    }

    /// Extends the order with an unknown write, if it is valid here.
    fn with_indeterminate(&self, calls: &Calls, call: &Call) -> Option<Order> {
        let mut next = self.clone();
        next.object = calls.change(call, self.object)?;
        if let Op::Create { value } = call.op {
            let at = self.created.binary_search(&value).err()?;
            next.created.insert(at, value);
        }
        Some(next)
    }

    fn with_known(&self, calls: &Calls, at: usize) -> Option<Order> {
        let mut next = self.clone();
        next.object = calls.change(&calls.known[at], self.object)?;
        next.place(at);
        Some(next)
    }
}

/// Checks the calls on one initially absent object. Written values must be unique.
pub fn is_linearizable(calls: &[Call]) -> bool {
    let calls = Calls::new(calls);
    let mut waiting = vec![Order {
        object: None,
        first: 0,
        ahead: Vec::new(),
        created: Vec::new(),
    }];
    let mut tried = HashSet::new();
    while let Some(mut order) = waiting.pop() {
        let Some((open, horizon)) = order.place_idle(&calls) else {
            return true;
        };
        let indeterminate = calls.indeterminate(order.object);
        let indeterminate = indeterminate.filter(|call| call.begin_ns <= horizon);
        let indeterminate = indeterminate.filter_map(|call| order.with_indeterminate(&calls, call));
        let known = open.iter().filter_map(|at| order.with_known(&calls, *at));
        // The stack is LIFO, so known calls are tried first.
        let next = indeterminate.chain(known);
        waiting.extend(next.filter(|next| tried.insert(next.clone())));
    }
    false
}
