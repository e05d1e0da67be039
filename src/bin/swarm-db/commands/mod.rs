//! The subcommands.

pub mod backup;
pub mod diff;
pub mod export;
pub mod history;
pub mod import;
mod index_report;
pub mod inspect;
pub mod log;
pub mod objects;
pub mod recover;
pub mod renew_certs;
pub mod restore;
pub mod stats;
pub mod verify;

use std::ops::ControlFlow;

fn continue_if(condition: bool) -> ControlFlow<()> {
    if condition {
        ControlFlow::Continue(())
    } else {
        ControlFlow::Break(())
    }
}

/// The result of a command that ran to completion. The discriminant is the exit status.
#[derive(Clone, Copy)]
pub enum Outcome {
    Success = 0,
    /// Some data is corrupt or unreadable.
    Corrupt = 2,
    /// The compared directories differ.
    Different = 3,
}

impl Outcome {
    pub fn from_intact(is_intact: bool) -> Outcome {
        if is_intact {
            Outcome::Success
        } else {
            Outcome::Corrupt
        }
    }
}
