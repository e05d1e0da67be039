//! The classification of storage errors by their remedy.

use std::io;

use rustix::io::Errno;

/// The cause of a storage error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailureKind {
    /// The data is corrupt, incomplete or another cluster's. It has to be replaced.
    Corruption,
    /// The operation can succeed once disk space is freed: the blocks, the inodes or a quota have
    /// run out.
    NoSpace,
    /// The data may be intact: the error is due to permissions, a resource limit, another version's
    /// format or an unknown cause.
    Inaccessible,
}

/// The OS errors that are not [`FailureKind::Inaccessible`].
const OS_ERRORS: [(Errno, FailureKind); 6] = [
    (Errno::NOSPC, FailureKind::NoSpace),
    (Errno::DQUOT, FailureKind::NoSpace),
    (Errno::IO, FailureKind::Corruption),
    (Errno::NOENT, FailureKind::Corruption),
    // File systems report corrupt metadata with these two.
    (Errno::BADMSG, FailureKind::Corruption),
    (Errno::UCLEAN, FailureKind::Corruption),
];

impl FailureKind {
    pub(super) fn of_io(error: &io::Error) -> FailureKind {
        match error.kind() {
            io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof => FailureKind::Corruption,
            _ => FailureKind::of_matching_errno(|errno| Errno::from_io_error(error) == Some(errno)),
        }
    }

    /// Classifies the text of a RocksDB status, which starts with its code.
    pub(crate) fn of_rocksdb(status: &str) -> FailureKind {
        match status.split(':').next().unwrap_or_default() {
            "Corruption" | "Invalid argument" | "NotFound" | "Not implemented" => {
                FailureKind::Corruption
            }
            _ => FailureKind::of_matching_errno(|errno| status.contains(&strerror(errno))),
        }
    }

    pub(super) fn of_raft_engine(error: &raft_engine::Error) -> FailureKind {
        use raft_engine::Error::{Codec, Corruption, InvalidArgument, Io, Protobuf};
        match error {
            Io(error) => FailureKind::of_io(error),
            Codec(_) | Corruption(_) | InvalidArgument(_) | Protobuf(_) => FailureKind::Corruption,
            _ => FailureKind::Inaccessible,
        }
    }

    /// Returns the kind of the first of [`OS_ERRORS`] that `matches`, or else `Inaccessible`.
    fn of_matching_errno(matches: impl Fn(Errno) -> bool) -> FailureKind {
        let row = OS_ERRORS.into_iter().find(|(errno, _)| matches(*errno));
        row.map_or(FailureKind::Inaccessible, |(_, kind)| kind)
    }
}

/// Returns whether RocksDB accepts writes again by itself once there is space, given the text of a
/// [`FailureKind::NoSpace`] error. It does so after a failed flush, but not after a failed append to
/// its WAL (a `.log` file). It takes an exceeded quota for a broken disk.
pub(crate) fn rocksdb_resumes_after(error: &str) -> bool {
    let no_space = strerror(Errno::NOSPC);
    error.contains(&no_space) && !error.contains(&format!(".log: {no_space}"))
}

/// Returns the text of an OS error, which is all of it that RocksDB's C API exposes.
fn strerror(errno: Errno) -> String {
    let message = errno.to_string();
    message
        .split(" (os error")
        .next()
        .unwrap_or_default()
        .to_owned()
}
