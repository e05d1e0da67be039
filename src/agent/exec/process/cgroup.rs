//! Memory, CPU and PID limits through cgroups.
//!
//! Each task with limits gets the cgroup `swarmd/<task ID>`. With cgroup v1, it gets one under each
//! controller that it needs (`memory`, `cpu`, `pids`). If the agent lacks permission or a
//! controller is missing, creation fails and the caller decides whether to run the task unlimited.

use std::path::{Path, PathBuf};
use std::{fs, io};

use rustix::process::{Pid, Signal};

use crate::storage::dir::files;

const ROOT: &str = "/sys/fs/cgroup";
/// The parent cgroup of all tasks.
const PARENT: &str = "swarmd";
/// CFS period: the kernel's default of 100 ms.
const CPU_PERIOD_US: i64 = 100_000;
/// The kernel's minimum CFS quota.
const CPU_QUOTA_MIN_US: i64 = 1_000;
/// Maximum rounds of killing processes one by one, where the kernel lacks `cgroup.kill`. Each round
/// catches the processes forked during the previous one.
const KILL_ROUNDS: usize = 100;

#[derive(Clone, Copy)]
enum Version {
    V1,
    V2,
}

/// The resource limits of a task. 0 means unlimited.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Limits {
    pub(crate) memory_bytes: i64,
    pub(crate) nano_cpus: i64,
    pub(crate) pids: i64,
}

impl Limits {
    pub(crate) fn any_set(&self) -> bool {
        *self != Limits::default()
    }

    /// Returns the control files to write and their values. Each name starts with its controller.
    fn settings(&self, version: Version) -> Vec<(&'static str, String)> {
        let mut settings = Vec::new();
        if self.memory_bytes > 0 {
            let file = match version {
                Version::V1 => "memory.limit_in_bytes",
                Version::V2 => "memory.max",
            };
            settings.push((file, self.memory_bytes.to_string()));
        }
        if self.nano_cpus > 0 {
            let quota = self.cpu_quota_us();
            match version {
                Version::V1 => {
                    settings.push(("cpu.cfs_period_us", CPU_PERIOD_US.to_string()));
                    settings.push(("cpu.cfs_quota_us", quota.to_string()));
                }
                Version::V2 => settings.push(("cpu.max", format!("{quota} {CPU_PERIOD_US}"))),
            }
        }
        if self.pids > 0 {
            settings.push(("pids.max", self.pids.to_string()));
        }
        settings
    }

    fn cpu_quota_us(&self) -> i64 {
        let quota = i128::from(self.nano_cpus) * i128::from(CPU_PERIOD_US) / 1_000_000_000;
        i64::try_from(quota)
            .unwrap_or(i64::MAX)
            .max(CPU_QUOTA_MIN_US)
    }
}

/// Creates a task's cgroups and returns their directories. Cleans up on error.
pub(crate) fn create(task_id: &str, limits: &Limits) -> io::Result<Vec<PathBuf>> {
    create_in(Path::new(ROOT), task_id, limits)
}

fn create_in(root: &Path, task_id: &str, limits: &Limits) -> io::Result<Vec<PathBuf>> {
    let is_v2 = root.join("cgroup.controllers").exists();
    let version = if is_v2 { Version::V2 } else { Version::V1 };
    let mut created_dirs = Vec::new();
    let settings = limits.settings(version);
    let result = settings.iter().try_for_each(|(file, value)| {
        let controller = file.split('.').next().unwrap_or_default();
        let dir = create_parent(root, version, controller)?.join(task_id);
        if !created_dirs.contains(&dir) {
            create_dir(&dir)?;
            created_dirs.push(dir.clone());
        }
        write(&dir.join(file), value)
    });
    result.inspect_err(|_| created_dirs.iter().for_each(|dir| remove(dir)))?;
    Ok(created_dirs)
}

/// Creates and returns the parent of the task cgroups that use `controller`.
fn create_parent(root: &Path, version: Version, controller: &str) -> io::Result<PathBuf> {
    match version {
        Version::V1 => {
            let hierarchy = root.join(controller);
            if !hierarchy.join("cgroup.procs").exists() {
                let text = format!("no {controller} controller in {}", root.display());
                return Err(io::Error::new(io::ErrorKind::NotFound, text));
            }
            let parent = hierarchy.join(PARENT);
            create_dir(&parent)?;
            Ok(parent)
        }
        Version::V2 => {
            let parent = root.join(PARENT);
            create_dir(&parent)?;
            let enable = format!("+{controller}");
            write(&root.join("cgroup.subtree_control"), &enable)?;
            write(&parent.join("cgroup.subtree_control"), &enable)?;
            Ok(parent)
        }
    }
}

/// Returns the existing cgroups of a task.
pub(crate) fn task_cgroups(task_id: &str) -> Vec<PathBuf> {
    let root = Path::new(ROOT);
    // "" stands for the v2 hierarchy, which has no directory per controller.
    ["", "memory", "cpu", "pids"]
        .iter()
        .map(|controller| root.join(controller).join(PARENT).join(task_id))
        .filter(|dir| dir.exists())
        .collect()
}

/// Opens `cgroup.procs` for writing, so that a child can join the cgroup.
pub(crate) fn open_procs(dir: &Path) -> io::Result<std::os::fd::OwnedFd> {
    let procs = dir.join("cgroup.procs");
    Ok(fs::OpenOptions::new().write(true).open(procs)?.into())
}

/// Kills every process in a cgroup.
pub(crate) fn kill_all(dir: &Path) {
    if fs::write(dir.join("cgroup.kill"), "1").is_ok() {
        return;
    }
    for _ in 0..KILL_ROUNDS {
        let pids = read_pids(&dir.join("cgroup.procs"));
        if pids.is_empty() {
            return;
        }
        for pid in pids {
            // The process may have exited already.
            let _ = rustix::process::kill_process(pid, Signal::KILL);
        }
    }
}

/// Reads a kernel file that lists PIDs. An unreadable file counts as empty.
pub(crate) fn read_pids(path: &Path) -> Vec<Pid> {
    let list = fs::read_to_string(path).unwrap_or_default();
    list.split_whitespace()
        .filter_map(|pid| Pid::from_raw(pid.parse().ok()?))
        .collect()
}

/// Removes an empty cgroup.
pub(crate) fn remove(dir: &Path) {
    if let Err(error) = files::if_exists(fs::remove_dir(dir)) {
        tracing::debug!(dir = %dir.display(), %error, "failed to remove cgroup");
    }
}

fn create_dir(dir: &Path) -> io::Result<()> {
    match fs::create_dir(dir) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(with_path(dir, error)),
        _ => Ok(()),
    }
}

fn write(file: &Path, value: &str) -> io::Result<()> {
    // Do not create the file: its absence means that the limit is unsupported.
    fs::OpenOptions::new()
        .write(true)
        .open(file)
        .and_then(|mut file| io::Write::write_all(&mut file, value.as_bytes()))
        .map_err(|error| with_path(file, error))
}

fn with_path(path: &Path, error: io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: Limits = Limits {
        memory_bytes: 64 << 20,
        nano_cpus: 1_500_000_000,
        pids: 10,
    };

    /// Creates a control file, as the kernel would in a real hierarchy.
    fn touch(path: &Path) {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, "").unwrap();
    }

    #[test]
    fn v2_limits_share_one_cgroup() {
        let root = tempfile::tempdir().unwrap();
        for file in [
            "cgroup.controllers",
            "cgroup.subtree_control",
            "swarmd/cgroup.subtree_control",
            "swarmd/t/memory.max",
            "swarmd/t/cpu.max",
            "swarmd/t/pids.max",
        ] {
            touch(&root.path().join(file));
        }
        let created_dirs = create_in(root.path(), "t", &LIMITS).unwrap();
        assert_eq!(created_dirs, [root.path().join("swarmd/t")]);
        let read = |file: &str| fs::read_to_string(created_dirs[0].join(file)).unwrap();
        assert_eq!(read("memory.max"), "67108864");
        assert_eq!(read("cpu.max"), "150000 100000");
        assert_eq!(read("pids.max"), "10");
    }

    #[test]
    fn v1_limits_get_one_cgroup_per_controller() {
        let root = tempfile::tempdir().unwrap();
        for file in [
            "memory/cgroup.procs",
            "cpu/cgroup.procs",
            "pids/cgroup.procs",
            "memory/swarmd/t/memory.limit_in_bytes",
            "cpu/swarmd/t/cpu.cfs_period_us",
            "cpu/swarmd/t/cpu.cfs_quota_us",
            "pids/swarmd/t/pids.max",
        ] {
            touch(&root.path().join(file));
        }
        let created_dirs = create_in(root.path(), "t", &LIMITS).unwrap();
        assert_eq!(
            created_dirs,
            ["memory", "cpu", "pids"].map(|name| root.path().join(name).join("swarmd/t"))
        );
        let read = |file: &str| fs::read_to_string(root.path().join(file)).unwrap();
        assert_eq!(read("cpu/swarmd/t/cpu.cfs_quota_us"), "150000");
    }

    #[test]
    fn errors_name_missing_controller_or_file() {
        let root = tempfile::tempdir().unwrap();
        let error = create_in(root.path(), "t", &LIMITS)
            .unwrap_err()
            .to_string();
        assert!(error.contains("no memory controller"), "{error}");
        touch(&root.path().join("cgroup.controllers"));
        let error = create_in(root.path(), "t", &LIMITS)
            .unwrap_err()
            .to_string();
        assert!(error.contains("cgroup.subtree_control"), "{error}");
    }

    #[test]
    fn cpu_quota_is_raised_to_kernel_minimum() {
        let limits = Limits {
            nano_cpus: 1_000_000,
            ..Default::default()
        };
        assert_eq!(limits.cpu_quota_us(), CPU_QUOTA_MIN_US);
        assert!(limits.any_set() && !Limits::default().any_set());
    }
}
