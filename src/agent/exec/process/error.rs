//! Constructors for task errors whose text starts with `process executor:`.

use std::fmt::Display;
use std::io;

use super::record::is_resource_exhaustion;
use crate::agent::exec::TaskError;

pub(super) fn fatal(reason: impl Display) -> TaskError {
    TaskError::Fatal(format!("process executor: {reason}"))
}

pub(super) fn temporary(reason: impl Display) -> TaskError {
    TaskError::Temporary(format!("process executor: {reason}"))
}

/// Returns a function that turns an I/O error during `action` into a task error. Resource
/// exhaustion and interruptions are temporary, and all other errors are fatal.
pub(super) fn io_error(action: &str) -> impl Fn(io::Error) -> TaskError {
    move |error| {
        let reason = format!("cannot {action}: {error}");
        match error.kind() {
            _ if is_resource_exhaustion(&error) => temporary(reason),
            io::ErrorKind::StorageFull
            | io::ErrorKind::QuotaExceeded
            | io::ErrorKind::OutOfMemory
            | io::ErrorKind::ResourceBusy
            | io::ErrorKind::Interrupted
            | io::ErrorKind::WouldBlock
            | io::ErrorKind::TimedOut => temporary(reason),
            _ => fatal(reason),
        }
    }
}
