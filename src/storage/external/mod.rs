//! Access to paths outside the state directory: backup directories, passphrase files and Docker's
//! data root.
//!
//! Such a path may be on a share, and a call to a share whose server is gone may never return.
//! That must not block the manager, nor keep its process from ending. Two layers see to this:
//!
//! * [`workers`] make all calls on threads that their callers can leave behind.
//! * A thread cannot be left behind by its own process, so the calls that the kernel would not
//!   interrupt are passed on to a [`helper`] process. That applies only to paths on a [`share`].

pub(crate) mod file;
pub mod helper;
pub(crate) mod share;
pub mod workers;
