//! Replacements for the wall clock, random IDs and the blocking pool on the thread of a simulation.

use std::cell::RefCell;
use std::time::{Duration, SystemTime};

use rand::rngs::SmallRng;
use rand::{RngCore as _, SeedableRng as _};
use tokio::time::Instant;

thread_local! {
    static STATE: RefCell<Option<State>> = const { RefCell::new(None) };
}

struct State {
    started: Instant,
    /// The wall-clock time at `started`.
    origin: SystemTime,
    ids: SmallRng,
}

/// A guard that keeps the replacements in effect on this thread.
pub(crate) struct Determinism(());

impl Determinism {
    /// Sets the wall clock to `origin`, and makes it follow the clock of the current runtime.
    pub(crate) fn enable(origin: SystemTime) -> Determinism {
        STATE.set(Some(State {
            started: Instant::now(),
            origin,
            ids: SmallRng::seed_from_u64(0),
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
        Some(state.origin + state.started.elapsed())
    })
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
