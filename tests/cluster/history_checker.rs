//! The judge of histories is judged: what it must accept, what it must refuse, and a plain search that agrees with it.

use crate::harness::history::{Ask, Call, Seen, Told};
use crate::harness::order::{Effect, effect, is_linearizable};
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use std::time::{Duration, Instant};

/// Calls as (asked, told, begin, end).
fn calls(steps: &[(Ask, Told, u64, u64)]) -> Vec<Call> {
    let call = |&(ask, told, begin_ns, end_ns): &(Ask, Told, u64, u64)| Call {
        ask,
        told,
        begin_ns,
        end_ns,
    };
    steps.iter().map(call).collect()
}

const CREATE: Ask = Ask::Create { value: 1 };
const FIRST: Seen = Seen { birth: 1, value: 1 };
const SECOND: Seen = Seen { birth: 1, value: 2 };
const CHANGE: Ask = Ask::Update {
    seen: FIRST,
    value: 2,
};

#[test]
fn the_checker_accepts_what_one_order_explains() {
    let good: &[&[(Ask, Told, u64, u64)]] = &[
        // One after the other.
        &[
            (CREATE, Told::Done, 0, 1),
            (CHANGE, Told::Done, 2, 3),
            (Ask::Read, Told::Found(Some(SECOND)), 4, 5),
            (Ask::Remove { birth: 1 }, Told::Done, 6, 7),
            (CREATE, Told::Done, 8, 9),
        ],
        // A read beside a write sees either.
        &[
            (CREATE, Told::Done, 0, 1),
            (CHANGE, Told::Done, 2, 9),
            (Ask::Read, Told::Found(Some(SECOND)), 3, 4),
            (Ask::Read, Told::Found(Some(SECOND)), 5, 6),
        ],
        // A write of unknown outcome that is seen much later, and one that is never seen.
        &[
            (CREATE, Told::Done, 0, 1),
            (CHANGE, Told::Unknown, 2, u64::MAX),
            (Ask::Read, Told::Found(Some(FIRST)), 3, 4),
            (Ask::Read, Told::Found(Some(SECOND)), 5, 6),
        ],
        &[
            (CREATE, Told::Done, 0, 1),
            (CHANGE, Told::Unknown, 2, u64::MAX),
            (Ask::Read, Told::Found(Some(FIRST)), 3, 4),
        ],
    ];
    for steps in good {
        assert!(is_linearizable(&calls(steps)), "{steps:?}");
    }
}

// A verdict comes soon however many outcomes are unknown: with twelve callers that lose their leader again and again
// there are many.
#[test]
fn unknown_outcomes_do_not_delay_the_verdict() {
    let mut steps = vec![(CREATE, Told::Done, 0, 1)];
    let mut seen = FIRST;
    for round in 0..20 {
        let at = round * 10 + 2;
        for caller in 0..6 {
            let value = 1_000 + round * 10 + caller;
            let update = Ask::Update { seen, value };
            steps.push((update, Told::Unknown, at + caller, u64::MAX));
        }
        // One of them has happened.
        seen.value = 1_000 + round * 10 + round % 6;
        steps.push((Ask::Read, Told::Found(Some(seen)), at + 8, at + 9));
    }
    let begin = Instant::now();
    assert!(is_linearizable(&calls(&steps)));
    seen.value = 1_000;
    steps.push((Ask::Read, Told::Found(Some(seen)), 1_000, 1_001));
    assert!(!is_linearizable(&calls(&steps)), "a value came back");
    assert!(
        begin.elapsed() < Duration::from_secs(5),
        "{:?}",
        begin.elapsed()
    );
}

#[test]
fn the_checker_finds_lies() {
    let gone = Told::Found(None);
    let bad: &[&[(Ask, Told, u64, u64)]] = &[
        // A lost acknowledged write.
        &[(CREATE, Told::Done, 0, 1), (Ask::Read, gone, 2, 3)],
        // A stale read.
        &[
            (CREATE, Told::Done, 0, 1),
            (CHANGE, Told::Done, 2, 3),
            (Ask::Read, Told::Found(Some(FIRST)), 4, 5),
        ],
        // Seen, then unseen.
        &[
            (CREATE, Told::Done, 0, 1),
            (CHANGE, Told::Unknown, 2, u64::MAX),
            (Ask::Read, Told::Found(Some(SECOND)), 3, 4),
            (Ask::Read, Told::Found(Some(FIRST)), 5, 6),
        ],
        // Seen before it was asked for.
        &[
            (CREATE, Told::Done, 0, 1),
            (Ask::Read, Told::Found(Some(SECOND)), 2, 3),
            (CHANGE, Told::Done, 4, 5),
        ],
        // Two changes of the same version.
        &[
            (CREATE, Told::Done, 0, 1),
            (CHANGE, Told::Done, 2, 5),
            (
                Ask::Update {
                    seen: FIRST,
                    value: 3,
                },
                Told::Done,
                3,
                6,
            ),
        ],
        // Refused although nothing stood against it.
        &[(CREATE, Told::Refused, 0, 1)],
        // Done, and yet refused as if it had been done before.
        &[
            (CREATE, Told::Done, 0, 1),
            (CHANGE, Told::Refused, 2, 3),
            (Ask::Read, Told::Found(Some(SECOND)), 4, 5),
        ],
        // Removed, and there again.
        &[
            (CREATE, Told::Done, 0, 1),
            (Ask::Remove { birth: 1 }, Told::Done, 2, 3),
            (Ask::Read, Told::Found(Some(FIRST)), 4, 5),
        ],
    ];
    for steps in bad {
        assert!(!is_linearizable(&calls(steps)), "{steps:?}");
    }
}

/// Tries every order of these calls: right by its plainness, and slow.
fn some_order_explains(calls: &[Call], object: Option<Seen>) -> bool {
    let known = calls.iter().filter(|call| call.told != Told::Unknown);
    let Some(horizon) = known.map(|call| call.end_ns).min() else {
        return true;
    };
    calls.iter().enumerate().any(|(at, call)| {
        let next = match effect(call, object) {
            Effect::Impossible => return false,
            Effect::Nothing => object,
            Effect::Change(next) => next,
        };
        let rest = || [&calls[..at], &calls[at + 1..]].concat();
        call.begin_ns <= horizon && some_order_explains(&rest(), next)
    })
}

/// A few calls that overlap, made by an object that keeps to one order; then some of the answers are lost or wrong.
fn some_calls(rng: &mut StdRng) -> Vec<Call> {
    let (mut object, mut calls) = (None, Vec::new());
    let mut states: Vec<Seen> = vec![Seen { birth: 0, value: 0 }];
    for at in 1..=rng.random_range(2..8_u64) {
        let seen = match object {
            Some(seen) if rng.random_bool(0.6) => seen,
            _ => states[rng.random_range(0..states.len())],
        };
        let ask = match rng.random_range(0..5) {
            0 => Ask::Create { value: at },
            1 | 2 => Ask::Update { seen, value: at },
            3 => Ask::Remove { birth: seen.birth },
            _ => Ask::Read,
        };
        let mut call = Call {
            ask,
            told: Told::Done,
            begin_ns: (at * 10).saturating_sub(rng.random_range(0..25)),
            end_ns: at * 10 + rng.random_range(0..25),
        };
        if ask == Ask::Read {
            call.told = Told::Found(object);
        } else if let Effect::Change(next) = effect(&call, object) {
            // One that is not answered has happened or not.
            if rng.random_bool(0.4) {
                (call.told, call.end_ns) = (Told::Unknown, u64::MAX);
            }
            if call.told == Told::Done || rng.random_bool(0.5) {
                object = next;
                states.extend(next);
            }
        } else {
            call.told = Told::Refused;
        }
        calls.push(call);
    }
    if rng.random_bool(0.3) {
        let at = rng.random_range(0..calls.len());
        calls[at].told = match calls[at].told {
            Told::Found(_) => Told::Found(states.last().copied()),
            Told::Done => Told::Refused,
            Told::Refused => Told::Done,
            Told::Unknown => Told::Unknown,
        };
    }
    calls
}

#[test]
fn the_checker_agrees_with_a_search_of_all_orders() {
    let (mut good, mut bad) = (0, 0);
    for seed in 0..10_000 {
        let calls = some_calls(&mut StdRng::seed_from_u64(seed));
        let explained = some_order_explains(&calls, None);
        assert_eq!(
            is_linearizable(&calls),
            explained,
            "seed {seed}: {calls:#?}"
        );
        *(if explained { &mut good } else { &mut bad }) += 1;
    }
    assert!(good > 1_000 && bad > 1_000, "{good} good, {bad} bad");
}

// Many callers at one object for a long time, a fifth of their answers lost: a verdict comes all the same.
#[test]
fn a_long_history_of_one_object_is_judged_soon() {
    const CALLERS: u64 = 16;
    let mut rng = StdRng::seed_from_u64(1);
    let (mut object, mut calls) = (FIRST, calls(&[(CREATE, Told::Done, 0, 1)]));
    for at in 1..20_000 {
        let mut call = Call {
            ask: Ask::Read,
            told: Told::Found(Some(object)),
            begin_ns: (at * 10_u64)
                .saturating_sub(rng.random_range(0..10 * CALLERS))
                .max(2),
            end_ns: at * 10 + rng.random_range(0..10 * CALLERS),
        };
        if rng.random_bool(0.5) {
            let value = at + 10;
            call.ask = Ask::Update {
                seen: object,
                value,
            };
            call.told = Told::Done;
            let lost = rng.random_bool(0.4);
            if lost {
                (call.told, call.end_ns) = (Told::Unknown, u64::MAX);
            }
            if !lost || rng.random_bool(0.5) {
                object.value = value;
            }
        }
        calls.push(call);
    }
    let begin = Instant::now();
    assert!(is_linearizable(&calls));
    let last = calls.last().expect("a call").begin_ns + 1_000;
    let stale = Told::Found(Some(FIRST));
    calls.push(Call {
        ask: Ask::Read,
        told: stale,
        begin_ns: last,
        end_ns: last + 1,
    });
    assert!(!is_linearizable(&calls));
    assert!(
        begin.elapsed() < Duration::from_secs(5),
        "{:?}",
        begin.elapsed()
    );
}
