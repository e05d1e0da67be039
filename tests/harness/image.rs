//! A tiny container image made of the host's static busybox.

use super::which;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

/// Creates a root file system with busybox.
pub fn write_root(root: &Path) {
    let bin = root.join("bin");
    std::fs::create_dir_all(&bin).expect("create the bin directory");
    std::fs::create_dir_all(root.join("tmp")).expect("create the tmp directory");
    std::fs::copy(which("busybox").expect("find busybox"), bin.join("busybox"))
        .expect("busybox is copied");
    let list = Command::new("busybox").arg("--list").output();
    let applets = super::stdout(list.expect("busybox starts")).expect("list the applets");
    for applet in applets.lines().filter(|applet| *applet != "busybox") {
        symlink("busybox", bin.join(applet)).expect("the applet is linked");
    }
}

/// Writes `image.tar` into `dir`.
pub fn write_tar(dir: &Path) -> std::path::PathBuf {
    let root = dir.join("image-root");
    write_root(&root);
    let tar = dir.join("image.tar");
    let status = Command::new("tar")
        .args(["-C"])
        .arg(&root)
        .arg("-cf")
        .arg(&tar)
        .arg(".")
        .status()
        .expect("tar runs");
    assert!(status.success(), "tar failed");
    tar
}
