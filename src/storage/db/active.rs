//! Numbered database directories and the `ACTIVE` file that selects one of them.

use std::path::PathBuf;
use std::{fs, io};

use crate::storage::dir::files::if_exists;
use crate::storage::dir::state_dir::{self, FILE_MODE, StateDir, StateDirError};

/// The first database's number. Installing a snapshot creates a database with the next number.
pub(crate) const FIRST_NUMBER: u64 = 1;

/// Returns the directory of the database with this number.
pub(crate) fn database_path(dir: &StateDir, number: u64) -> PathBuf {
    dir.raft_db().join(number.to_string())
}

/// Durably selects the active database.
pub(crate) fn set_active(dir: &StateDir, number: u64) -> Result<(), StateDirError> {
    state_dir::write_atomic(
        &dir.raft_active(),
        active_text(number).as_bytes(),
        FILE_MODE,
    )
}

/// Returns the contents of `ACTIVE` for a database number.
pub(crate) fn active_text(number: u64) -> String {
    format!("{number}\n")
}

/// Reads the active database's number. Returns `None` if `ACTIVE` is missing, and an
/// `InvalidData` error if it is malformed.
pub(crate) fn read_active(dir: &StateDir) -> io::Result<Option<u64>> {
    let Some(text) = if_exists(fs::read_to_string(dir.raft_active()))? else {
        return Ok(None);
    };
    let number = text.trim_end().parse().map(Some);
    number.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}
