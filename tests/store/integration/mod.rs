//! The tests that mount a file system, and therefore need root.

mod full;
