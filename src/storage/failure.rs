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

#[cfg(test)]
mod tests {
    use super::*;
    use FailureKind::{Corruption, Inaccessible, NoSpace};

    /// Only corrupt data is replaced, so no passing fault may count as corruption.
    #[test]
    fn os_error_has_the_same_kind_from_every_source() {
        for (errno, expected) in [
            (Errno::NOSPC, NoSpace),
            (Errno::DQUOT, NoSpace),
            (Errno::IO, Corruption),
            (Errno::NOENT, Corruption),
            (Errno::BADMSG, Corruption),
            (Errno::UCLEAN, Corruption),
            (Errno::ACCESS, Inaccessible),
            (Errno::MFILE, Inaccessible),
            (Errno::ROFS, Inaccessible),
        ] {
            let status = format!("IO error: While reading: 000009.sst: {}", strerror(errno));
            let kinds = [
                FailureKind::of_io(&errno.into()),
                FailureKind::of_rocksdb(&status),
                FailureKind::of_raft_engine(&raft_engine::Error::Io(errno.into())),
            ];
            assert_eq!(kinds, [expected; 3], "{errno}");
        }
    }

    #[test]
    fn only_errors_about_the_data_count_as_corruption() {
        for (status, expected) in [
            ("Corruption: block checksum mismatch", Corruption),
            ("Invalid argument: Column family not found", Corruption),
            ("NotFound: ", Corruption),
            ("Not implemented: unsupported compression", Corruption),
            ("Resource busy: ", Inaccessible),
        ] {
            assert_eq!(FailureKind::of_rocksdb(status), expected, "{status}");
        }

        for (error, expected) in [
            (raft_engine::Error::Corruption("".into()), Corruption),
            (raft_engine::Error::InvalidArgument("".into()), Corruption),
            (raft_engine::Error::Full, Inaccessible),
        ] {
            assert_eq!(FailureKind::of_raft_engine(&error), expected, "{error}");
        }
    }

    #[test]
    fn rocksdb_resumes_only_after_a_flush_has_found_the_disk_full() {
        for (file, errno, resumes) in [
            ("000009.sst", Errno::NOSPC, true),
            ("000009.log", Errno::NOSPC, false),
            ("000009.sst", Errno::DQUOT, false),
        ] {
            let error = format!("IO error: While appending: {file}: {}", strerror(errno));
            assert_eq!(rocksdb_resumes_after(&error), resumes, "{error}");
        }
    }
}
