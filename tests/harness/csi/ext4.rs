//! Disks with a real file system. Each mount has its own loop device, and so its own cache, as the
//! mounts of an iSCSI disk on two hosts have.

use std::path::{Path, PathBuf};
use std::process::Command;

use super::super::stdout;

/// A mounted disk image. Dropping it unmounts the image and frees the loop device.
pub struct Mount(PathBuf);

impl Mount {
    /// Mounts `image` at `dir`, after formatting it if it does not exist.
    pub fn new(image: &Path, dir: &Path) -> Mount {
        // `mount -o loop` would share one device between the mounts of an image.
        let script = r#"[ -e "$1" ] || mkfs.ext4 -q "$1" 16M
            mkdir -p "$2"
            device=$(losetup --find --show "$1")
            trap 'losetup --detach $device' EXIT
            mount $device "$2""#;
        let mut command = Command::new("sh");
        command.args(["-ec", script, "sh"]).args([image, dir]);
        stdout(command.output().expect("sh starts")).expect("the disk is mounted");
        Mount(dir.to_owned())
    }

    pub fn dir(&self) -> &Path {
        &self.0
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}
