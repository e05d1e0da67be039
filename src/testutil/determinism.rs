//! Replacements for the wall clock, random IDs and the blocking pool on the thread of a simulation.

use std::cell::RefCell;
use std::time::{Duration, SystemTime};

use rand::rngs::SmallRng;
use rand::{Rng as _, SeedableRng as _};
use tokio::time::Instant;

thread_local! {
    static STATE: RefCell<Option<State>> = const { RefCell::new(None) };
}

struct State {
    started: Instant,
    /// The wall-clock time at `started`.
    origin: SystemTime,
    /// The seconds by which the wall clock is wrong, which are negative if it is behind.
    error_secs: i64,
    ids: SmallRng,
}

/// A guard that keeps the replacements in effect on this thread.
pub(crate) struct Determinism(());

impl Determinism {
    /// Sets the wall clock to `origin`, and makes it follow the clock of the current runtime.
    pub(crate) fn enable(origin: SystemTime) -> Determinism {
        Determinism::with_seed(origin, 0)
    }

    /// Like [`Determinism::enable`], with another sequence of IDs for each seed.
    pub(crate) fn with_seed(origin: SystemTime, seed: u64) -> Determinism {
        STATE.set(Some(State {
            started: Instant::now(),
            origin,
            error_secs: 0,
            ids: SmallRng::seed_from_u64(seed),
        }));
        Determinism(())
    }
}

impl Drop for Determinism {
    fn drop(&mut self) {
        STATE.set(None);
    }
}

pub(crate) fn is_enabled() -> bool {
    STATE.with_borrow(Option::is_some)
}

pub(crate) fn wall_clock() -> Option<SystemTime> {
    STATE.with_borrow(|state| {
        let state = state.as_ref()?;
        let right = state.origin + state.started.elapsed();
        let error = Duration::from_secs(state.error_secs.unsigned_abs());
        if state.error_secs < 0 {
            Some(right - error)
        } else {
            Some(right + error)
        }
    })
}

/// Returns the seconds by which the wall clock is ahead.
pub(crate) fn clock_error_secs() -> i64 {
    STATE.with_borrow(|state| state.as_ref().map_or(0, |state| state.error_secs))
}

/// Steps the wall clock, so that it is ahead of the right time by so many seconds.
pub(crate) fn set_clock_error(seconds: i64) {
    STATE.with_borrow_mut(|state| {
        state.as_mut().expect("a simulation runs").error_secs = seconds;
    });
}

/// Overwrites the random bytes of a new ID. Also advances the wall clock, so that objects which
/// are created in one virtual instant differ in age, as they do in real time.
pub(crate) fn replace_id(bytes: &mut [u8]) {
    STATE.with_borrow_mut(|state| {
        if let Some(state) = state {
            state.ids.fill_bytes(bytes);
            state.origin += Duration::from_nanos(1);
        }
    });
}
