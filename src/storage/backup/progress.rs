//! Progress reporting and cancellation of backups and restores.

use std::ops::ControlFlow;

use super::error::BackupError;

/// A phase of a backup or restore.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum_macros::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum Step {
    /// Checkpointing the database and checking its files.
    Checkpoint,
    /// Writing files.
    Writing,
    /// Reading files and checking them.
    Verifying,
}

impl Step {
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// The progress of the current step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Progress {
    pub step: Step,
    pub bytes_done: u64,
    /// 0 if unknown.
    pub bytes_total: u64,
}

/// A callback invoked at least once per step, and once per MiB copied. It can cancel the operation.
pub type Observer<'a> = &'a mut dyn FnMut(Progress) -> ControlFlow<()>;

/// A byte counter that reports progress.
pub(crate) struct ProgressMeter<'a> {
    observe: Observer<'a>,
    progress: Progress,
}

impl<'a> ProgressMeter<'a> {
    pub(crate) fn new(observe: Observer<'a>, step: Step, bytes_total: u64) -> Self {
        let progress = Progress {
            step,
            bytes_done: 0,
            bytes_total,
        };
        ProgressMeter { observe, progress }
    }

    /// Reports `bytes` more bytes as done. Fails if the observer cancels the operation.
    pub(crate) fn advance(&mut self, bytes: usize) -> Result<(), BackupError> {
        crate::runtime::Progress::report();
        self.progress.bytes_done += bytes as u64;
        let flow = (self.observe)(self.progress);
        flow.continue_value().ok_or(BackupError::Cancelled)
    }
}
