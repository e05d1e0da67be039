//! The free space of a file system, in blocks and in inodes.
//!
//! A disk without a free inode is as full as one without a free block. Each rule about free space
//! covers both, because an inode counts as at most 1 MiB. For example, new objects are refused with
//! less than 96 MiB, and also with fewer than 96 inodes.
//!
//! The quota of a directory shows in these figures. That of a user shows only when a write fails;
//! see `FailureKind::NoSpace`.

use std::path::Path;
use std::sync::LazyLock;
use std::{fs, io};

const BYTES_PER_INODE: u64 = 1 << 20;
/// The most free blocks that ext4 keeps even from root; see `reserved_clusters` in the kernel's
/// Documentation/admin-guide/ext4.rst.
const EXT4_INTERNAL_BLOCKS: u64 = 4096;
/// The share of its blocks that ext4 reserves for root by default.
const EXT4_RESERVED_PERCENT: u64 = 5;

/// Root in a user namespace, as in an unprivileged LXC container, cannot use the reserved blocks.
static IS_HOST_ROOT: LazyLock<bool> = LazyLock::new(|| {
    let is_mapped = fs::read_to_string("/proc/self/uid_map")
        .is_ok_and(|map| map.split_whitespace().ne(["0", "0", "4294967295"]));
    rustix::process::geteuid().is_root() && !is_mapped
});

/// The blocks that a write may use. Only ext4 has blocks that are reserved for root.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Allowance {
    /// All that this process can get, so that a manager has room after a database has filled the
    /// disk.
    Privileged,
    /// Those that `df` shows. Root's writes use up these blocks first, so a scheduled backup that
    /// counted the others would leave none for a database that does not run as root.
    Unprivileged,
}

/// The free space of a file system under an [`Allowance`].
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct FreeSpace {
    pub bytes: u64,
    /// `None` if the file system has no known limit.
    pub inodes: Option<u64>,
    /// An estimate of the bytes that must be freed before `bytes` rises above zero.
    pub overdrawn_bytes: u64,
}

impl FreeSpace {
    /// Measures the file system of `path`. Blocks.
    pub(crate) fn of(path: &Path, allowance: Allowance) -> io::Result<FreeSpace> {
        let stats = rustix::fs::statvfs(path)?;
        let kind = rustix::fs::statfs(path)?.f_type;

        let mut blocks = stats.f_bavail;
        let mut overdrawn_blocks = 0;
        if *IS_HOST_ROOT && kind == libc::EXT4_SUPER_MAGIC {
            let root_blocks = stats.f_bfree.saturating_sub(EXT4_INTERNAL_BLOCKS);
            if allowance == Allowance::Privileged {
                blocks = blocks.max(root_blocks);
            } else if blocks == 0 {
                // The figures no longer reveal the size of the reserve, so assume the default.
                let reserved = stats.f_blocks / 100 * EXT4_RESERVED_PERCENT;
                overdrawn_blocks = reserved.saturating_sub(root_blocks);
            }
        }

        // Shares may report made-up numbers of inodes, which must not stop a backup.
        let counts_inodes = matches!(
            kind,
            libc::EXT4_SUPER_MAGIC | libc::XFS_SUPER_MAGIC | libc::TMPFS_MAGIC
        );
        Ok(FreeSpace {
            bytes: blocks.saturating_mul(stats.f_frsize),
            inodes: (counts_inodes && stats.f_files > 0).then_some(stats.f_favail),
            overdrawn_bytes: overdrawn_blocks.saturating_mul(stats.f_frsize),
        })
    }

    /// Returns the figure that the rules about free space use.
    pub(crate) fn usable_bytes(self) -> u64 {
        let inodes = self.inodes.unwrap_or(u64::MAX);
        self.bytes.min(inodes.saturating_mul(BYTES_PER_INODE))
    }

    /// Returns the resource that limits [`FreeSpace::usable_bytes`].
    pub(crate) fn unit(self) -> Unit {
        if self.usable_bytes() < self.bytes {
            Unit::Inodes
        } else {
            Unit::Mebibytes
        }
    }
}

/// The unit in which a message gives free space. Either one stands for 2^20 usable bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum_macros::Display)]
pub enum Unit {
    #[strum(to_string = "MiB")]
    Mebibytes,
    #[strum(to_string = "inodes")]
    Inodes,
}

impl Unit {
    /// Returns the remedy for a lack of this resource.
    pub(crate) fn remedy(self) -> &'static str {
        match self {
            Unit::Mebibytes => "free some space",
            Unit::Inodes => "delete unused files",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scarcer_resource_limits_the_usable_space() {
        for (inodes, usable_mib, unit) in [
            (None, 100, Unit::Mebibytes),
            (Some(500), 100, Unit::Mebibytes),
            (Some(5), 5, Unit::Inodes),
        ] {
            let free = FreeSpace {
                bytes: 100 << 20,
                inodes,
                overdrawn_bytes: 0,
            };
            assert_eq!((free.usable_bytes() >> 20, free.unit()), (usable_mib, unit));
        }
    }
}
