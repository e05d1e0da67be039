//! Tests of the linearizability checker, including a comparison with brute-force search.

use crate::harness::assert_within;
use crate::harness::checker::{Effect, effect, is_linearizable};
use crate::harness::history::{Call, Observed, Op, OpResult};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use std::time::{Duration, Instant};

/// Builds calls from `(op, outcome, start_ns, end_ns)` tuples.
fn calls(steps: &[(Op, OpResult, u64, u64)]) -> Vec<Call> {
    let call = |&(op, outcome, start_ns, end_ns): &(Op, OpResult, u64, u64)| Call {
        op,
        outcome,
        start_ns,
        end_ns,
    };
    steps.iter().map(call).collect()
}

const CREATE: Op = Op::Create { value: 1 };
const CREATED: Observed = Observed {
    incarnation: 1,
    value: 1,
};
const UPDATED: Observed = Observed {
    incarnation: 1,
    value: 2,
};
const UPDATE: Op = Op::Update {
    expected: CREATED,
    value: 2,
};

#[test]
fn accepts_linearizable_histories() {
    let linearizable: &[&[(Op, OpResult, u64, u64)]] = &[
        // Sequential calls.
        &[
            (CREATE, OpResult::Done, 0, 1),
            (UPDATE, OpResult::Done, 2, 3),
            (Op::Read, OpResult::Found(Some(UPDATED)), 4, 5),
            (Op::Remove { incarnation: 1 }, OpResult::Done, 6, 7),
            (CREATE, OpResult::Done, 8, 9),
        ],
        // A read concurrent with a write may already see the new value.
        &[
            (CREATE, OpResult::Done, 0, 1),
            (UPDATE, OpResult::Done, 2, 9),
            (Op::Read, OpResult::Found(Some(UPDATED)), 3, 4),
            (Op::Read, OpResult::Found(Some(UPDATED)), 5, 6),
        ],
        // A write with an unknown outcome may take effect late (this case) or never (the next).
        &[
            (CREATE, OpResult::Done, 0, 1),
            (UPDATE, OpResult::Unknown, 2, u64::MAX),
            (Op::Read, OpResult::Found(Some(CREATED)), 3, 4),
            (Op::Read, OpResult::Found(Some(UPDATED)), 5, 6),
        ],
        &[
            (CREATE, OpResult::Done, 0, 1),
            (UPDATE, OpResult::Unknown, 2, u64::MAX),
            (Op::Read, OpResult::Found(Some(CREATED)), 3, 4),
        ],
    ];
    for steps in linearizable {
        assert!(is_linearizable(&calls(steps)), "{steps:?}");
    }
}

/// In each of 20 rounds, six concurrent updates time out and exactly one of them takes effect.
#[test]
fn unknown_outcomes_do_not_slow_the_check() {
    let mut steps = vec![(CREATE, OpResult::Done, 0, 1)];
    let mut state = CREATED;
    for round in 0..20 {
        let start_ns = round * 10 + 2;
        for caller in 0..6 {
            // Every write has a value of its own.
            let value = 1_000 + round * 10 + caller;
            let update = Op::Update {
                expected: state,
                value,
            };
            steps.push((update, OpResult::Unknown, start_ns + caller, u64::MAX));
        }
        // One of the writes took effect.
        state.value = 1_000 + round * 10 + round % 6;
        steps.push((
            Op::Read,
            OpResult::Found(Some(state)),
            start_ns + 8,
            start_ns + 9,
        ));
    }
    let started = Instant::now();
    assert!(is_linearizable(&calls(&steps)));
    // After all rounds, read the value of the first round again.
    state.value = 1_000;
    steps.push((Op::Read, OpResult::Found(Some(state)), 1_000, 1_001));
    assert!(!is_linearizable(&calls(&steps)), "accepted a stale read");
    assert_within(started.elapsed(), Duration::from_secs(5));
}

/// The checker must reject each of these histories, which show one kind of anomaly each in the
/// calls on a single object. An incarnation is one lifetime of that object, from its creation to
/// its removal.
#[test]
fn rejects_non_linearizable_histories() {
    // `CREATE` begins incarnation 1 in the state `CREATED`. `UPDATE` is a compare-and-swap from
    // `CREATED` to `UPDATED`. `rival_update` expects the same state, but writes another value.
    let absent = OpResult::Found(None);
    let rival_update = Op::Update {
        expected: CREATED,
        value: 3,
    };

    // Each call has an operation, its result, and the times of its start and end. A call with an
    // unknown result never ends.
    let non_linearizable: &[&[(Op, OpResult, u64, u64)]] = &[
        // An acknowledged write is lost.
        &[(CREATE, OpResult::Done, 0, 1), (Op::Read, absent, 2, 3)],
        // A read by ID misses an object that was created before the read began.
        &[
            (CREATE, OpResult::Done, 0, 1),
            (Op::Get { incarnation: 1 }, absent, 2, 3),
        ],
        // A read returns a value that was overwritten before the read began.
        &[
            (CREATE, OpResult::Done, 0, 1),
            (UPDATE, OpResult::Done, 2, 3),
            (Op::Read, OpResult::Found(Some(CREATED)), 4, 5),
        ],
        // A value is observed and then disappears.
        &[
            (CREATE, OpResult::Done, 0, 1),
            (UPDATE, OpResult::Unknown, 2, u64::MAX),
            (Op::Read, OpResult::Found(Some(UPDATED)), 3, 4),
            (Op::Read, OpResult::Found(Some(CREATED)), 5, 6),
        ],
        // A value is observed before its write began.
        &[
            (CREATE, OpResult::Done, 0, 1),
            (Op::Read, OpResult::Found(Some(UPDATED)), 2, 3),
            (UPDATE, OpResult::Done, 4, 5),
        ],
        // Two updates of the same version succeed.
        &[
            (CREATE, OpResult::Done, 0, 1),
            (UPDATE, OpResult::Done, 2, 5),
            (rival_update, OpResult::Done, 3, 6),
        ],
        // A creation is rejected although the object does not exist.
        &[(CREATE, OpResult::Rejected, 0, 1)],
        // A write takes effect although it was reported as rejected.
        &[
            (CREATE, OpResult::Done, 0, 1),
            (UPDATE, OpResult::Rejected, 2, 3),
            (Op::Read, OpResult::Found(Some(UPDATED)), 4, 5),
        ],
        // A removed object reappears.
        &[
            (CREATE, OpResult::Done, 0, 1),
            (Op::Remove { incarnation: 1 }, OpResult::Done, 2, 3),
            (Op::Read, OpResult::Found(Some(CREATED)), 4, 5),
        ],
    ];
    for steps in non_linearizable {
        assert!(!is_linearizable(&calls(steps)), "{steps:?}");
    }
}

/// The brute-force reference: tries every order of the calls.
fn is_linearizable_by_brute_force(calls: &[Call], object: Option<Observed>) -> bool {
    let determinate = calls
        .iter()
        .filter(|call| call.outcome != OpResult::Unknown);
    let Some(earliest_end) = determinate.map(|call| call.end_ns).min() else {
        return true;
    };
    calls.iter().enumerate().any(|(index, call)| {
        let next = match effect(call, object) {
            Effect::Impossible => return false,
            Effect::Nothing => object,
            Effect::Change(next) => next,
        };
        let rest = || [&calls[..index], &calls[index + 1..]].concat();
        call.start_ns <= earliest_end && is_linearizable_by_brute_force(&rest(), next)
    })
}

/// Generates overlapping calls on a linearizable object, then loses or falsifies some results.
fn random_history(rng: &mut StdRng) -> Vec<Call> {
    let mut object: Option<Observed> = None;
    let mut calls = Vec::new();
    let mut states: Vec<Observed> = vec![Observed {
        incarnation: 0,
        value: 0,
    }];

    // Call N writes the value N, and starts and ends within 25 ns of the time 10 * N.
    for index in 1..=rng.random_range(2..8_u64) {
        let state = match object {
            Some(state) if rng.random_bool(0.6) => state,
            _ => states[rng.random_range(0..states.len())],
        };
        let op = match rng.random_range(0..6) {
            0 => Op::Create { value: index },
            1 | 2 => Op::Update {
                expected: state,
                value: index,
            },
            3 => Op::Remove {
                incarnation: state.incarnation,
            },
            4 => Op::Get {
                incarnation: state.incarnation,
            },
            _ => Op::Read,
        };

        let mut call = Call {
            op,
            outcome: OpResult::Done,
            start_ns: (index * 10).saturating_sub(rng.random_range(0..25)),
            end_ns: index * 10 + rng.random_range(0..25),
        };
        if op == Op::Read {
            call.outcome = OpResult::Found(object);
        } else if let Op::Get { incarnation } = op {
            let found = object.filter(|current| current.incarnation == incarnation);
            call.outcome = OpResult::Found(found);
        } else if let Effect::Change(next) = effect(&call, object) {
            // An unanswered call may or may not have taken effect.
            if rng.random_bool(0.4) {
                (call.outcome, call.end_ns) = (OpResult::Unknown, u64::MAX);
            }
            if call.outcome == OpResult::Done || rng.random_bool(0.5) {
                object = next;
                states.extend(next);
            }
        } else {
            call.outcome = OpResult::Rejected;
        }
        calls.push(call);
    }

    // In 30% of the histories, try to falsify one result.
    if rng.random_bool(0.3) {
        let index = rng.random_range(0..calls.len());
        calls[index].outcome = match calls[index].outcome {
            OpResult::Found(_) => OpResult::Found(states.last().copied()),
            OpResult::Done => OpResult::Rejected,
            OpResult::Rejected => OpResult::Done,
            OpResult::Unknown => OpResult::Unknown,
        };
    }
    calls
}

#[test]
fn agrees_with_brute_force_search() {
    let (mut accepted, mut rejected) = (0, 0);
    for seed in 0..10_000 {
        let calls = random_history(&mut StdRng::seed_from_u64(seed));
        let expected = is_linearizable_by_brute_force(&calls, None);
        assert_eq!(is_linearizable(&calls), expected, "seed {seed}: {calls:#?}");
        if expected {
            accepted += 1;
        } else {
            rejected += 1;
        }
    }
    // Both results must be common, or the comparison proves little.
    assert!(
        accepted > 1_000 && rejected > 1_000,
        "{accepted} accepted, {rejected} rejected"
    );
}

/// Many callers share one object. Half the calls are updates, 40% of which get no response.
#[test]
fn long_history_is_checked_quickly() {
    const CALLERS: u64 = 16;
    let mut rng = StdRng::seed_from_u64(1);
    let (mut object, mut calls) = (CREATED, calls(&[(CREATE, OpResult::Done, 0, 1)]));
    for index in 1..20_000 {
        let mut call = Call {
            op: Op::Read,
            outcome: OpResult::Found(Some(object)),
            // Calls are 10 ns apart, so about `CALLERS` of them overlap. All follow the creation.
            start_ns: (index * 10_u64)
                .saturating_sub(rng.random_range(0..10 * CALLERS))
                .max(2),
            end_ns: index * 10 + rng.random_range(0..10 * CALLERS),
        };
        if rng.random_bool(0.5) {
            let value = index + 10;
            call.op = Op::Update {
                expected: object,
                value,
            };
            call.outcome = OpResult::Done;
            let is_response_lost = rng.random_bool(0.4);
            if is_response_lost {
                (call.outcome, call.end_ns) = (OpResult::Unknown, u64::MAX);
            }
            if !is_response_lost || rng.random_bool(0.5) {
                object.value = value;
            }
        }
        calls.push(call);
    }
    let started = Instant::now();
    assert!(is_linearizable(&calls));
    let after_all_ns = calls.last().expect("the history is not empty").start_ns + 1_000;
    let stale = OpResult::Found(Some(CREATED));
    calls.push(Call {
        op: Op::Read,
        outcome: stale,
        start_ns: after_all_ns,
        end_ns: after_all_ns + 1,
    });
    assert!(!is_linearizable(&calls));
    assert_within(started.elapsed(), Duration::from_secs(5));
}
