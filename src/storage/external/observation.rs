//! The mount that holds a directory, after any automounter has had its chance.
//!
//! The mount table shows an idle automounted share only as a mark, without the type of its file
//! system. The share appears once a directory on it is opened.

use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

use super::mount_table::{self, Mount};
use super::share;

/// A directory, as the kernel shows it.
pub(crate) struct Observation {
    /// The path without links.
    pub resolved: PathBuf,
    pub mounts: Vec<Mount>,
    /// The ID of the mount in which the directory or its nearest parent could be opened.
    pub opened: Option<u64>,
}

impl Observation {
    /// Looks at `directory`, which need not exist. Blocks, and may hang.
    pub(crate) fn of(directory: &Path) -> Observation {
        let resolved = share::resolve(directory);

        // Opening the directory or its nearest parent makes an automounter act, and the open handle
        // keeps the mount from expiring until the table has been read. Any other error ends the
        // search, because each further attempt would make the automounter try again.
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let open = |path: &Path| rustix::fs::open(path, flags, Mode::empty());
        let attempt = resolved
            .ancestors()
            .map(open)
            .find(|it| !matches!(it, Err(Errno::NOENT)));
        let handle = attempt.and_then(Result::ok);

        Observation {
            opened: handle
                .as_ref()
                .and_then(|it| mount_table::mount_id(it.as_fd())),
            mounts: mount_table::read(),
            resolved,
        }
    }

    /// Returns the mount that holds the directory. The paths in the table are only the second
    /// choice, because the table also lists a mount that a later one above it hides.
    pub(crate) fn holder(&self) -> Option<&Mount> {
        let opened = self.mounts.iter().find(|it| Some(it.id) == self.opened);
        opened.or_else(|| mount_table::holder(&self.mounts, &self.resolved))
    }
}
