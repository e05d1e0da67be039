//! Task errors that name this executor.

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

/// Returns a classifier of I/O errors. Resource exhaustion and interruptions are temporary.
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
