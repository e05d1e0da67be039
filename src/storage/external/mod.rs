//! Access to paths outside the state directory: backup directories, passphrase files, volumes and
//! Docker's data root.
//!
//! Such a path may be on a share, and a call to a share whose server is gone may never return.
//! That must not block the manager, nor keep its process from ending. Two layers see to this:
//!
//! * [`workers`] make all calls on threads that their callers can leave behind.
//! * A process cannot exit while one of its threads is in a call that the kernel does not
//!   interrupt. For paths on a [`share`], a [`helper`] process therefore makes those calls.

pub(crate) mod file;
pub mod helper;
pub(crate) mod mount_table;
pub(crate) mod network;
pub(crate) mod observation;
pub(crate) mod share;
pub mod text;
pub mod workers;

pub use mount_table::is_network_type;
