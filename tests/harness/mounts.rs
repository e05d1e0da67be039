//! Read-only directories, and small or stalling disks for single tests. Without mount privileges a
//! test is skipped, or fails in CI.

use std::fs::{File, Permissions};
use std::io::Write as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output};
use std::time::Duration;

use rustix::fs::FallocateFlags;
use rustix::io::Errno;
use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};

/// Reports a skipped test, or fails if all tests are required.
pub fn skip(reason: &str) {
    assert!(
        std::env::var_os("SWARM_TEST_REQUIRE_ALL").is_none(),
        "this test has to run here, but cannot: {reason}"
    );
    report_skipped(reason);
}

/// Lists the current test as skipped in whole or in part, even if all tests are required.
pub fn report_skipped(reason: &str) {
    let thread = std::thread::current();
    let test = thread.name().unwrap_or_default();
    // `cargo test` would hide the output of `eprintln!`, but not a direct write.
    let line = format!("SKIPPED {test}: {reason}\n");
    std::io::stderr()
        .write_all(line.as_bytes())
        .expect("report the skip");
    // nextest hides all output of passing tests, so `scripts/test` prints this file.
    if let Some(path) = std::env::var_os("SWARM_TEST_SKIP_LOG") {
        let mut log = File::options()
            .append(true)
            .open(path)
            .expect("open the skip log");
        log.write_all(format!("  {test}: {reason}\n").as_bytes())
            .expect("write the skip log");
    }
}

/// Runs `command` with `dir` mounted read-only in a private namespace. Returns `None` without
/// privileges.
pub fn run_with_read_only_dir(dir: &Path, command: &[&str]) -> Option<Output> {
    const EXIT_MOUNT_FAILED: i32 = 99;
    const EXIT_WRITABLE: i32 = 98;
    let script = "dir=\"$1\"; shift
        mount --bind \"$dir\" \"$dir\" && mount -o remount,ro,bind \"$dir\" || exit 99
        touch \"$dir/x\" 2>/dev/null && exit 98
        exec \"$@\"";
    let output = Command::new("unshare")
        .args(["--mount", "sh", "-c", script, "sh"])
        .arg(dir)
        .args(command)
        .env_remove("SWARM_UNLOCK_KEY")
        .output();

    let lacks_privileges = |output: &Output| {
        output.status.code() == Some(EXIT_MOUNT_FAILED)
            || String::from_utf8_lossy(&output.stderr).contains("unshare")
    };
    match output {
        Ok(output) if !lacks_privileges(&output) => {
            assert_ne!(
                output.status.code(),
                Some(EXIT_WRITABLE),
                "the directory is still writable"
            );
            Some(output)
        }
        _ => {
            skip("needs root with CAP_SYS_ADMIN to mount a directory read-only");
            None
        }
    }
}

/// A small file system: a tmpfs, or ext4 on a loop device.
pub struct SmallDisk(PathBuf);

impl SmallDisk {
    /// Resizes the file system so that about `free_bytes` bytes are free. Faster than filling it.
    pub fn resize_leaving_free(&self, free_bytes: u64) {
        let stat = rustix::fs::statvfs(&self.0).unwrap();
        let size = (stat.f_blocks - stat.f_bfree) * stat.f_frsize + free_bytes;
        let mut mount = Command::new("mount");
        mount
            .args(["-o", &format!("remount,size={size}")])
            .arg(&self.0);
        assert!(mount.status().unwrap().success());
    }

    /// Mounts a tmpfs of `size`, such as `96m`. Returns `None` without privileges.
    pub fn mount(path: &Path, size: &str) -> Option<SmallDisk> {
        std::fs::create_dir_all(path).expect("create the mount point");
        let options = format!("size={size},mode=0700");
        let mounted = Command::new("mount")
            .args(["-t", "tmpfs", "-o", &options, "tmpfs"])
            .arg(path)
            .status();
        if mounted.is_ok_and(|status| status.success()) {
            Some(SmallDisk(path.to_owned()))
        } else {
            skip("needs root with CAP_SYS_ADMIN to mount a small disk");
            None
        }
    }

    /// Mounts ext4 of `size`, such as `4G`, with the default reserve of 5% for root. Its image is a
    /// sparse file without a name. Returns `None` without privileges.
    pub fn mount_ext4(path: &Path, size: &str) -> Option<SmallDisk> {
        let script = r#"mkdir -p "$0"; truncate -s "$1" "$0.img"
            mkfs.ext4 -q -b 4096 -N 4096 -J size=4 "$0.img"; mount -o loop "$0.img" "$0"
            rm -r "$0.img" "$0/lost+found"; chmod 700 "$0""#;
        let mounted = Command::new("sh")
            .args(["-ec", script])
            .arg(path)
            .arg(size)
            .status();
        if !mounted.is_ok_and(|status| status.success()) {
            skip("needs root with CAP_SYS_ADMIN and a loop device to mount ext4");
            return None;
        }
        Some(SmallDisk(path.to_owned()))
    }

    /// Takes every block that the user `uid` can get.
    pub fn fill_as(&self, uid: u32) {
        let filler = open_filler(&self.0);
        filler
            .set_permissions(Permissions::from_mode(0o666))
            .expect("share the filler");
        // On ext4, an allocation that fails keeps the blocks that it got.
        let mut command = Command::new("fallocate");
        command
            .args(["-l", "100G", "/dev/stdin"])
            .env("LC_ALL", "C");
        let output = command.stdin(filler).uid(uid).gid(uid).output();
        let error = output.expect("fallocate starts").stderr;
        let error = String::from_utf8_lossy(&error);
        assert!(error.contains("No space left"), "{error}");
    }

    /// Frees `bytes` of the space that was filled.
    pub fn free(&self, bytes: u64) {
        let filler = open_filler(&self.0);
        let size = filler.metadata().expect("stat the filler").len();
        filler.set_len(size - bytes).expect("shrink the filler");
        filler.sync_all().expect("sync the filler");
    }

    /// Fills the disk, leaving `free_bytes` bytes.
    pub fn fill_leaving(&self, free_bytes: u64) {
        fill(&self.0, free_bytes);
    }

    /// Frees the space that [`SmallDisk::fill_leaving`] took.
    pub fn remove_filler(&self) {
        std::fs::remove_file(self.0.join(FILLER)).expect("remove the filler");
    }
}

/// The name of the file that takes up a disk's free space.
const FILLER: &str = "filler";

fn open_filler(disk: &Path) -> File {
    let file = File::options()
        .create(true)
        .append(true)
        .open(disk.join(FILLER));
    file.expect("open the filler")
}

/// Grows a filler file until `free_bytes` bytes remain on the file system mounted at `disk`.
pub fn fill(disk: &Path, free_bytes: u64) {
    let file = open_filler(disk);
    // Other processes write and delete meanwhile, so the free space is measured before each step.
    // A step that fails is undone as a whole; small ones make progress beside any writer.
    const STEP_BYTES: u64 = 4 << 20;
    for _ in 0..100_000 {
        let stat = rustix::fs::statvfs(disk).expect("stat the file system");
        let excess = (stat.f_bavail * stat.f_frsize).saturating_sub(free_bytes);
        if excess == 0 {
            return;
        }
        let end = file.metadata().expect("stat the filler").len();
        let step = excess.min(STEP_BYTES).next_multiple_of(stat.f_frsize);
        match rustix::fs::fallocate(&file, FallocateFlags::empty(), end, step) {
            Ok(()) | Err(Errno::NOSPC | Errno::INTR) => {}
            Err(error) => panic!("grow the filler: {error}"),
        }
    }
    panic!("{} does not fill up", disk.display());
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

/// The ways in which a directory of the host can fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// Empty, like a mount point without its disk.
    Absent,
    ReadOnly,
    Full,
    /// Every call waits, as on a share whose server is down.
    Hung,
}

/// A faulty file system that covers a directory until it is dropped.
pub struct FaultyMount {
    path: PathBuf,
    /// The server's end of a FUSE file system. Its requests are never read.
    fuse: Option<File>,
}

impl FaultyMount {
    /// Returns `None` without privileges.
    pub fn cover(path: &Path, fault: Fault) -> Option<FaultyMount> {
        let (kind, options) = match fault {
            Fault::Absent => ("tmpfs", "size=2g"),
            Fault::ReadOnly => ("tmpfs", "size=2g,ro"),
            Fault::Full => ("tmpfs", "size=4k"),
            Fault::Hung => ("fuse", "fd=0,rootmode=40000,user_id=0,group_id=0"),
        };
        let mut mount = Command::new("mount");
        mount.args(["--internal-only", "--no-mtab", "--no-canonicalize"]);
        mount.args(["-t", kind, "-o", options, "faulty"]).arg(path);

        let mut fuse = None;
        if fault == Fault::Hung
            && let Ok(device) = File::options().read(true).write(true).open("/dev/fuse")
        {
            mount.stdin(device.try_clone().expect("share the device"));
            fuse = Some(device);
        }
        if !mount.status().is_ok_and(|status| status.success()) {
            skip("needs root with CAP_SYS_ADMIN and /dev/fuse to mount a faulty file system");
            return None;
        }

        if fault == Fault::Full {
            fill(path, 0);
        }
        let path = path.to_owned();
        Some(FaultyMount { path, fuse })
    }
}

impl Drop for FaultyMount {
    fn drop(&mut self) {
        let _ = Command::new("umount")
            .args(["--lazy", "--internal-only", "--no-canonicalize"])
            .arg(&self.path)
            .status();

        // Closing the device fails the calls that wait. If the mount were still there, a manager
        // could record it as its share, and would then refuse the local disk below it.
        drop(self.fuse.take());
    }
}

/// A FUSE file system that shows another directory, and whose process can be stopped.
pub struct FuseShare {
    path: PathBuf,
    server: Child,
}

impl FuseShare {
    /// Creates both directories, and mounts `source` at `path`. Returns `None` without privileges.
    pub fn mount(source: &Path, path: &Path) -> Option<FuseShare> {
        for directory in [source, path] {
            std::fs::create_dir_all(directory).expect("create the directory");
        }
        let device = || std::fs::metadata(path).expect("stat the share").dev();
        let local_device = device();

        let server = Command::new("bindfs")
            .arg("-f")
            .args([source, path])
            .spawn();
        if let Ok(mut server) = server {
            while server.try_wait().expect("poll bindfs").is_none() {
                if device() != local_device {
                    let path = path.to_owned();
                    return Some(FuseShare { path, server });
                }
                std::thread::sleep(Duration::from_millis(10));
            }
        }
        skip("needs bindfs, and root with CAP_SYS_ADMIN and /dev/fuse to mount a share");
        None
    }

    /// Stops the process, so that every call waits.
    pub fn freeze(&self) {
        let pid = Pid::from_child(&self.server);
        kill_process(pid, Signal::STOP).expect("stop bindfs");
        waitpid(Some(pid), WaitOptions::UNTRACED).expect("wait until bindfs has stopped");
    }

    pub fn thaw(&self) {
        kill_process(Pid::from_child(&self.server), Signal::CONT).expect("continue bindfs");
    }
}

impl Drop for FuseShare {
    fn drop(&mut self) {
        // The end of the process fails the calls that wait.
        let _ = self.server.kill();
        let _ = self.server.wait();
        let _ = Command::new("umount")
            .arg("--lazy")
            .arg(&self.path)
            .status();
    }
}

/// A file system on a loop device, whose writes can be made to hang. Needs root.
pub struct StallingDisk(PathBuf);

impl StallingDisk {
    /// Mounts an empty file system at `path`. Its image is a sparse file without a name.
    pub fn mount(path: &Path) -> StallingDisk {
        let disk = StallingDisk(path.to_owned());
        disk.run(
            r#"mkdir -p "$0"; truncate -s 2G "$0.img"
            mkfs.ext4 -q -O ^has_journal -N 4096 "$0.img"; mount -o loop "$0.img" "$0"
            rm -r "$0.img" "$0/lost+found"; chmod 700 "$0""#,
        );
        disk
    }

    /// Blocks all writes for `time`.
    pub fn stall(&self, time: Duration) {
        let seconds = time.as_secs_f64();
        self.run(&format!(
            r#"fsfreeze -f "$0"; sleep {seconds}; fsfreeze -u "$0""#
        ));
    }

    /// Runs a script in a process group of its own, so that it thaws the disk even if the test is
    /// killed. A process that writes to a frozen file system cannot be killed.
    fn run(&self, script: &str) {
        let mut shell = Command::new("sh");
        shell.args(["-ec", script]).arg(&self.0).process_group(0);
        assert!(shell.status().expect("sh starts").success(), "{script}");
    }
}

impl Drop for StallingDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}
