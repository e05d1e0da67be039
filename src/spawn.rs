//! Spawning of child processes. All children of `swarmd` must be started through this module.
//!
//! raft-engine opens its files without close-on-exec, so a child could keep the raft log open, and
//! its disk space in use, after the manager has exited. Every descriptor above 2 is therefore
//! marked close-on-exec after the fork.

use std::ffi::OsString;
use std::io;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{LazyLock, OnceLock};

use rustix::fs::{Mode, OFlags};
use rustix::process::{DumpableBehavior, Pid, Resource, Rlimit, Signal, kill_process_group};
use uzers::os::unix::UserExt as _;

/// The original `RLIMIT_NOFILE`, if it has been raised.
static ORIGINAL_NOFILE_LIMIT: OnceLock<Rlimit> = OnceLock::new();

/// Raises the soft limit on open files to the hard limit. A manager needs a connection per node,
/// and the usual limit is 1024. Children get the original limit.
pub fn raise_open_files_limit() {
    let original = rustix::process::getrlimit(Resource::Nofile);
    let raised = Rlimit {
        current: original.maximum,
        maximum: original.maximum,
    };
    match rustix::process::setrlimit(Resource::Nofile, raised) {
        Ok(()) => {
            ORIGINAL_NOFILE_LIMIT.get_or_init(|| original);
        }
        Err(error) => eprintln!("Warning: cannot raise the limit on open files: {error}"),
    }
}

/// Keeps a crash from writing the keys in this process's memory to the disk.
pub fn disable_core_dumps() {
    // Tests read a node's sockets and system calls in `/proc`. If the node is not dumpable, that
    // takes CAP_SYS_PTRACE, which root lacks in a container.
    let is_observed = cfg!(debug_assertions)
        && std::env::var_os("SWARM_TEST_DUMPABLE").is_some_and(|value| value == "1");

    let mut limit = rustix::process::getrlimit(Resource::Core);
    limit.current = Some(0);
    let mut result = rustix::process::setrlimit(Resource::Core, limit);

    // A crash reporter in `kernel.core_pattern` may ignore the limit, so also mark the process as
    // not dumpable. Only root does so: any other user would lose access to `/proc/self`.
    if rustix::process::geteuid().is_root() && !is_observed {
        result = rustix::process::set_dumpable_behavior(DumpableBehavior::NotDumpable);
    }
    if let Err(error) = result {
        eprintln!("Warning: cannot disable core dumps: {error}");
    }
}

/// Returns a command with an empty environment, no standard input and its own process group.
pub(crate) fn command(program: &str) -> Command {
    let mut command = Command::new(program);
    command.env_clear().stdin(Stdio::null()).process_group(0);

    let nofile_limit = ORIGINAL_NOFILE_LIMIT.get().copied();
    let setup = move || {
        close_on_exec_above_stdio()?;
        reset_oom_score();
        if let Some(limit) = nofile_limit {
            rustix::process::setrlimit(Resource::Nofile, limit)?;
        }
        Ok(())
    };
    // SAFETY: the closure runs in the child between fork and exec, where only async-signal-safe
    // calls are allowed. It only makes system calls; it neither allocates nor takes a lock.
    unsafe {
        command.pre_exec(setup);
    }
    command
}

/// Returns a command that runs a hidden subcommand of `swarmd`. It uses the program that runs now,
/// even if an upgrade has replaced or removed its file.
pub(crate) fn own_program(subcommand: &str) -> Command {
    let mut command = command("/proc/self/exe");
    command.arg0("swarmd").arg(subcommand);
    command
}

/// Has the kernel kill the child when the thread that starts it ends. That is in force before the
/// start returns, so the child cannot be given work and then miss the end of its parent.
pub(crate) fn kill_with_parent_thread(command: &mut Command) {
    let setup = || -> io::Result<()> {
        rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?;
        Ok(())
    };
    // SAFETY: the closure makes one system call, which is async-signal-safe.
    unsafe {
        command.pre_exec(setup);
    }
}

/// Returns a command that runs an operator's script, with the environment of this process.
pub(crate) fn shell(script: &str) -> tokio::process::Command {
    let mut shell = command("/bin/sh");
    shell
        .args(["-c", script])
        .envs(default_home())
        .envs(environment());
    shell.into()
}

/// Returns `HOME` as the user database has it, for a script whose environment lacks it. systemd sets
/// none for a system service, so `"$HOME/offsite"` would be `/offsite`.
pub(crate) fn default_home() -> Option<(&'static str, &'static Path)> {
    static HOME: LazyLock<Option<PathBuf>> = LazyLock::new(|| {
        let user = uzers::get_user_by_uid(uzers::get_effective_uid())?;
        Some(user.home_dir().to_owned())
    });
    HOME.as_deref().map(|home| ("HOME", home))
}

/// Returns the environment of this process without our own variables, which hold join tokens, unlock
/// keys and passphrases.
pub(crate) fn environment() -> impl Iterator<Item = (OsString, OsString)> {
    std::env::vars_os().filter(|(name, _)| !name.as_encoded_bytes().starts_with(b"SWARM_"))
}

/// A child that is killed on drop, with the processes that it has started.
pub(crate) struct ProcessGroup(pub tokio::process::Child);

impl ProcessGroup {
    /// Starts `command` from the blocking pool, because forking a large process takes a while.
    pub(crate) async fn spawn(mut command: tokio::process::Command) -> io::Result<ProcessGroup> {
        crate::runtime::blocking(move || command.spawn().map(ProcessGroup)).await
    }
}

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        // There is no ID once the child has been waited for.
        let pid = self.0.id().and_then(|id| Pid::from_raw(id.cast_signed()));
        if let Some(pid) = pid {
            let _ = kill_process_group(pid, Signal::KILL);
        }
    }
}

/// Gives up the protection from the OOM killer that the systemd unit grants the manager. If a
/// `backup-command` took all memory, the kernel would otherwise kill a database in its place.
fn reset_oom_score() {
    if let Ok(file) = rustix::fs::open(c"/proc/self/oom_score_adj", OFlags::WRONLY, Mode::empty()) {
        // The kernel may refuse only to lower a score, and then there is no protection to give up.
        let _ = rustix::io::write(file, b"0");
    }
}

fn close_on_exec_above_stdio() -> io::Result<()> {
    let last = libc::c_uint::MAX;
    let flags = libc::CLOSE_RANGE_CLOEXEC;
    // The glibc that releases are linked against has no wrapper for this call.
    // SAFETY: the call takes no pointers; it only sets flags of descriptors.
    if unsafe { libc::syscall(libc::SYS_close_range, 3, last, flags) } == 0 {
        return Ok(());
    }
    let error = io::Error::last_os_error();
    if !matches!(error.raw_os_error(), Some(libc::ENOSYS | libc::EINVAL)) {
        return Err(error);
    }

    // Kernels before 5.11 lack `CLOSE_RANGE_CLOEXEC`.
    let limit = rustix::process::getrlimit(Resource::Nofile).current;
    // If the limit is unset or huge, stop at the kernel's default maximum (`fs.nr_open`).
    let fd_limit = libc::c_int::try_from(limit.unwrap_or(u64::MAX)).unwrap_or(1 << 20);
    for descriptor in 3..fd_limit {
        // SAFETY: the call takes no pointers. Unused descriptors fail harmlessly with EBADF.
        unsafe {
            libc::fcntl(descriptor, libc::F_SETFD, libc::FD_CLOEXEC);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell(script: &str) -> String {
        let output = command("/bin/sh").args(["-c", script]).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    #[test]
    fn children_get_original_open_files_limit() {
        let before = shell("ulimit -Sn");
        raise_open_files_limit();
        let own = rustix::process::getrlimit(Resource::Nofile);
        assert_eq!(own.current, own.maximum);
        assert_eq!(shell("ulimit -Sn"), before);
    }

    #[test]
    fn descriptors_are_not_inherited() {
        let dir = tempfile::tempdir().unwrap();
        // Open without close-on-exec, as raft-engine does.
        let flags = OFlags::CREATE | OFlags::RDWR;
        let _file = rustix::fs::open(dir.path().join("raftlog"), flags, Mode::RUSR).unwrap();
        let listing = shell("ls -l /proc/self/fd/");
        assert!(!listing.contains("raftlog"), "{listing}");
    }

    #[test]
    fn oom_score_is_not_inherited() {
        const FILE: &str = "/proc/self/oom_score_adj";
        if crate::testutil::child::passed_in_own_process() {
            return;
        }

        // A negative score needs a privilege, and in some containers so does 0.
        let expected = match std::fs::write(FILE, "0") {
            Ok(()) => "0\n",
            Err(_) => "1000\n",
        };
        std::fs::write(FILE, "1000").unwrap();
        assert_eq!(shell(&format!("cat {FILE}")), expected);
    }

    #[test]
    fn script_has_a_home_although_the_manager_has_none() {
        if crate::testutil::child::passed_in_own_process() {
            return;
        }
        // SAFETY: this process runs no other test, so no thread reads the environment.
        unsafe { std::env::remove_var("HOME") };

        let output = super::shell(r#"echo "$HOME""#).into_std().output().unwrap();
        let expected = shell(r#"getent passwd "$(id -u)" | cut -d: -f6"#);
        assert_eq!(String::from_utf8_lossy(&output.stdout), expected);
    }

    #[test]
    fn environment_is_not_inherited() {
        assert_eq!(shell("echo ${CARGO_PKG_NAME-unset}"), "unset\n");
    }
}
