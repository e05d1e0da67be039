//! Spawning of child processes. All children of `swarmd` must be started through this module.
//!
//! raft-engine opens its files without close-on-exec, so a child could keep the raft log open, and
//! its disk space in use, after the manager has exited. Every descriptor above 2 is therefore
//! marked close-on-exec after the fork. A child also gets its own process group, an explicit
//! environment and the umask 022.

use std::ffi::OsString;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::OnceLock;

use rustix::process::{Gid, Resource, Rlimit, Uid};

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

/// The way in which a child is shielded from signals meant for its parent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DetachMode {
    /// A new process group.
    Group,
    /// A new session, which terminal signals do not reach.
    Session,
}

/// The user and groups of a child.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct UserIds {
    pub uid: u32,
    pub gid: u32,
    /// The complete list of supplementary groups.
    pub groups: Vec<u32>,
}

/// The supported ulimits, by their Docker names.
const RESOURCES: [(&str, Resource); 15] = [
    ("core", Resource::Core),
    ("cpu", Resource::Cpu),
    ("data", Resource::Data),
    ("fsize", Resource::Fsize),
    ("locks", Resource::Locks),
    ("memlock", Resource::Memlock),
    ("msgqueue", Resource::Msgqueue),
    ("nice", Resource::Nice),
    ("nofile", Resource::Nofile),
    ("nproc", Resource::Nproc),
    ("rss", Resource::Rss),
    ("rtprio", Resource::Rtprio),
    ("rttime", Resource::Rttime),
    ("sigpending", Resource::Sigpending),
    ("stack", Resource::Stack),
];

/// One resource limit; `None` means unlimited.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct ResourceLimit {
    /// A name accepted by [`ResourceLimit::is_supported`].
    pub resource: String,
    pub soft: Option<u64>,
    pub hard: Option<u64>,
}

impl ResourceLimit {
    pub(crate) fn is_supported(resource: &str) -> bool {
        RESOURCES.iter().any(|(name, _)| *name == resource)
    }

    fn to_rlimit(&self) -> io::Result<(Resource, Rlimit)> {
        let entry = RESOURCES.iter().find(|(name, _)| *name == self.resource);
        let (_, resource) = entry.ok_or_else(|| {
            io::Error::new(
                io::ErrorKind::InvalidInput,
                format!("unknown resource {:?}", self.resource),
            )
        })?;
        let value = Rlimit {
            current: self.soft,
            maximum: self.hard,
        };
        Ok((*resource, value))
    }
}

/// A program to start.
#[derive(Debug)]
pub struct Spawn {
    /// Looked up in the `PATH` of `env` if it has no slash.
    pub program: OsString,
    pub arg0: Option<OsString>,
    pub args: Vec<OsString>,
    /// The complete environment.
    pub env: Vec<(OsString, OsString)>,
    pub dir: Option<PathBuf>,
    pub stdin: Stdio,
    pub stdout: Stdio,
    pub stderr: Stdio,
    pub detach: DetachMode,
    /// `None` keeps the current user and groups.
    pub ids: Option<UserIds>,
    pub limits: Vec<ResourceLimit>,
    /// `cgroup.procs` files, open for writing, of the control groups to join.
    pub cgroups: Vec<OwnedFd>,
    /// Whether the child is killed when the thread that started it ends.
    pub die_with_parent: bool,
}

impl Spawn {
    /// Creates a command with no arguments, an empty environment and null stdio.
    pub fn new(program: impl Into<OsString>) -> Spawn {
        Spawn {
            program: program.into(),
            arg0: None,
            args: Vec::new(),
            env: Vec::new(),
            dir: None,
            stdin: Stdio::null(),
            stdout: Stdio::null(),
            stderr: Stdio::null(),
            detach: DetachMode::Group,
            ids: None,
            limits: Vec::new(),
            cgroups: Vec::new(),
            die_with_parent: false,
        }
    }

    pub(crate) fn with_args_and_env(
        program: &str,
        args: &[String],
        env: &[(String, String)],
    ) -> Spawn {
        let env = env.iter().map(|(name, value)| (name.into(), value.into()));
        Spawn {
            args: args.iter().map(Into::into).collect(),
            env: env.collect(),
            ..Spawn::new(program)
        }
    }

    /// Starts the program. An error means that it was never executed.
    pub fn start(self) -> io::Result<Child> {
        let mut command = Command::new(&self.program);
        command.args(&self.args).env_clear().envs(self.env);
        command.stdin(self.stdin);
        command.stdout(self.stdout);
        command.stderr(self.stderr);
        if let Some(name) = &self.arg0 {
            command.arg0(name);
        }
        if let Some(dir) = &self.dir {
            command.current_dir(dir);
        }
        let original = ORIGINAL_NOFILE_LIMIT.get();
        let mut limits = Vec::from_iter(original.map(|limit| (Resource::Nofile, *limit)));
        for limit in &self.limits {
            limits.push(limit.to_rlimit()?);
        }
        let setup = ChildSetup {
            detach: self.detach,
            ids: self.ids.map(RawUserIds::from),
            limits,
            cgroups: self.cgroups,
            parent: self.die_with_parent.then(rustix::process::getpid),
        };
        // SAFETY: the closure runs in the child between fork and exec, where only async-signal-safe
        // calls are allowed. `ChildSetup::apply` only makes system calls on data prepared before
        // the fork; it neither allocates nor takes a lock.
        unsafe {
            command.pre_exec(move || setup.apply());
        }
        command.spawn()
    }
}

/// [`UserIds`] converted before the fork, because the child must not allocate.
struct RawUserIds {
    uid: Uid,
    gid: Gid,
    groups: Vec<Gid>,
}

impl From<UserIds> for RawUserIds {
    fn from(ids: UserIds) -> RawUserIds {
        RawUserIds {
            uid: Uid::from_raw(ids.uid),
            gid: Gid::from_raw(ids.gid),
            groups: ids.groups.into_iter().map(Gid::from_raw).collect(),
        }
    }
}

/// The setup that a child performs between fork and exec.
struct ChildSetup {
    detach: DetachMode,
    ids: Option<RawUserIds>,
    limits: Vec<(Resource, Rlimit)>,
    cgroups: Vec<OwnedFd>,
    /// The parent's PID, if the child should die with it.
    parent: Option<rustix::process::Pid>,
}

impl ChildSetup {
    fn apply(&self) -> io::Result<()> {
        match self.detach {
            DetachMode::Group => rustix::process::setpgid(None, None)?,
            DetachMode::Session => {
                rustix::process::setsid()?;
            }
        }
        rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o022));
        for cgroup in &self.cgroups {
            // "0" stands for the process that writes it.
            rustix::io::write(cgroup, b"0")?;
        }
        close_on_exec_above_stdio()?;
        for (resource, limit) in &self.limits {
            rustix::process::setrlimit(*resource, *limit)?;
        }
        if let Some(ids) = &self.ids {
            rustix::thread::set_thread_groups(&ids.groups)?;
            rustix::thread::set_thread_res_gid(ids.gid, ids.gid, ids.gid)?;
            rustix::thread::set_thread_res_uid(ids.uid, ids.uid, ids.uid)?;
            if (rustix::process::geteuid(), rustix::process::getegid()) != (ids.uid, ids.gid) {
                return Err(io::Error::from_raw_os_error(libc::EPERM));
            }
        }
        // A change of user clears the parent-death signal, so this comes last.
        if let Some(parent) = self.parent {
            rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))?;
            // The parent may have died before the signal was set.
            if rustix::process::getppid() != Some(parent) {
                return Err(io::Error::from_raw_os_error(libc::ECHILD));
            }
        }
        Ok(())
    }
}

fn close_on_exec_above_stdio() -> io::Result<()> {
    let flags = libc::CLOSE_RANGE_CLOEXEC as libc::c_int;
    // SAFETY: the call takes no pointers; it only sets flags of descriptors.
    if unsafe { libc::close_range(3, libc::c_uint::MAX, flags) } == 0 {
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
    use std::io::Read as _;

    use super::*;

    #[test]
    fn children_get_original_open_files_limit() {
        let before = output(shell("ulimit -Sn"));
        raise_open_files_limit();
        let own = rustix::process::getrlimit(Resource::Nofile);
        assert_eq!(own.current, own.maximum);
        assert_eq!(output(shell("ulimit -Sn")), before);
    }

    fn survives_exec(descriptor: &OwnedFd) -> bool {
        !rustix::io::fcntl_getfd(descriptor)
            .unwrap()
            .contains(rustix::io::FdFlags::CLOEXEC)
    }

    fn shell(script: &str) -> Spawn {
        Spawn {
            args: vec!["-c".into(), script.into()],
            env: vec![("PATH".into(), "/usr/bin:/bin".into())],
            stdout: Stdio::piped(),
            ..Spawn::new("sh")
        }
    }

    fn output(spawn: Spawn) -> String {
        let mut child = spawn.start().unwrap();
        let mut text = String::new();
        child
            .stdout
            .take()
            .unwrap()
            .read_to_string(&mut text)
            .unwrap();
        assert!(child.wait().unwrap().success());
        text
    }

    #[test]
    fn descriptors_are_not_inherited() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        // Open without close-on-exec, as raft-engine does.
        let file = rustix::fs::open(
            &path,
            rustix::fs::OFlags::CREATE | rustix::fs::OFlags::RDWR,
            rustix::fs::Mode::RUSR,
        )
        .unwrap();
        assert!(survives_exec(&file));
        let listing = output(shell("ls -l /proc/self/fd/"));
        assert!(!listing.contains("log"), "{listing}");
        assert!(survives_exec(&file), "our own flag is left alone");
    }

    #[test]
    fn environment_and_limits_are_exactly_those_given() {
        let mut spawn = shell("env; ulimit -n; umask");
        spawn.env.push(("GREETING".into(), "hello".into()));
        spawn.limits = vec![ResourceLimit {
            resource: "nofile".to_owned(),
            soft: Some(64),
            hard: Some(64),
        }];
        let text = output(spawn);
        let mut lines: Vec<&str> = text
            .lines()
            .filter(|line| !line.starts_with("PWD="))
            .collect();
        lines.retain(|line| !line.starts_with("_=") && !line.starts_with("SHLVL="));
        assert_eq!(
            lines,
            ["GREETING=hello", "PATH=/usr/bin:/bin", "64", "0022"],
            "{text}"
        );
    }

    #[test]
    fn child_gets_own_group_or_session() {
        // Fields 5 and 6 of stat: process group and session.
        let script = "read -r pid name state parent group session rest < /proc/self/stat; echo $pid $group $session";
        let fields = |detach| {
            let text = output(Spawn {
                detach,
                ..shell(script)
            });
            let fields: Vec<i32> = text
                .split_whitespace()
                .map(|field| field.parse().unwrap())
                .collect();
            (fields[0], fields[1], fields[2])
        };
        // Read our session from /proc like the script. It is 0 if outside this PID namespace.
        let own = std::fs::read_to_string("/proc/self/stat").unwrap();
        let (_, own) = own.rsplit_once(')').unwrap();
        let own_session = own.split_whitespace().nth(3).unwrap().parse().unwrap();
        let (pid, group, session) = fields(DetachMode::Group);
        assert_eq!((group, session), (pid, own_session));
        let (pid, group, session) = fields(DetachMode::Session);
        assert_eq!((group, session), (pid, pid));
    }

    #[test]
    fn missing_program_is_an_error() {
        let error = Spawn::new("/no/such/program").start().unwrap_err();
        assert_eq!(error.raw_os_error(), Some(libc::ENOENT));
    }
}
