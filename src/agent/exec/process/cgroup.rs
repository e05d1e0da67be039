//! Memory, CPU and PID limits through cgroups.
//!
//! Each task with limits gets the cgroup `swarmd/<task ID>`, in the v2 hierarchy or else in each v1
//! controller. Without permission or controllers, creation fails and the caller decides whether to
//! run the task unconstrained.

use std::path::{Path, PathBuf};
use std::{fs, io};

use rustix::process::{Pid, Signal};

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

    /// Returns the cgroup v2 settings as (controller, file, value).
    fn v2_settings(&self) -> Vec<(&'static str, &'static str, String)> {
        let mut settings = Vec::new();
        if self.memory_bytes > 0 {
            settings.push(("memory", "memory.max", self.memory_bytes.to_string()));
        }
        if self.nano_cpus > 0 {
            let value = format!("{} {CPU_PERIOD_US}", self.cpu_quota_us());
            settings.push(("cpu", "cpu.max", value));
        }
        if self.pids > 0 {
            settings.push(("pids", "pids.max", self.pids.to_string()));
        }
        settings
    }

    /// Returns the cgroup v1 settings as (controller, file, value).
    fn v1_settings(&self) -> Vec<(&'static str, &'static str, String)> {
        let mut settings = Vec::new();
        if self.memory_bytes > 0 {
            let value = self.memory_bytes.to_string();
            settings.push(("memory", "memory.limit_in_bytes", value));
        }
        if self.nano_cpus > 0 {
            settings.push(("cpu", "cpu.cfs_period_us", CPU_PERIOD_US.to_string()));
            settings.push(("cpu", "cpu.cfs_quota_us", self.cpu_quota_us().to_string()));
        }
        if self.pids > 0 {
            settings.push(("pids", "pids.max", self.pids.to_string()));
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
    let mut created = Vec::new();
    let result = if root.join("cgroup.controllers").exists() {
        create_v2(root, task_id, limits, &mut created)
    } else {
        create_v1(root, task_id, limits, &mut created)
    };
    match result {
        Ok(()) => Ok(created),
        Err(error) => {
            created.iter().for_each(|dir| remove(dir));
            Err(error)
        }
    }
}

fn create_v2(
    root: &Path,
    task_id: &str,
    limits: &Limits,
    created: &mut Vec<PathBuf>,
) -> io::Result<()> {
    let parent = root.join(PARENT);
    create_dir(&parent)?;
    let settings = limits.v2_settings();
    for (controller, ..) in &settings {
        let enable = format!("+{controller}");
        write(&root.join("cgroup.subtree_control"), &enable)?;
        write(&parent.join("cgroup.subtree_control"), &enable)?;
    }
    let dir = parent.join(task_id);
    create_dir(&dir)?;
    created.push(dir.clone());
    settings
        .iter()
        .try_for_each(|(_, file, value)| write(&dir.join(file), value))
}

fn create_v1(
    root: &Path,
    task_id: &str,
    limits: &Limits,
    created: &mut Vec<PathBuf>,
) -> io::Result<()> {
    for (controller, file, value) in limits.v1_settings() {
        let hierarchy = root.join(controller);
        if !hierarchy.join("cgroup.procs").exists() {
            return Err(io::Error::new(
                io::ErrorKind::NotFound,
                format!("no {controller} controller in {}", root.display()),
            ));
        }
        let parent = hierarchy.join(PARENT);
        create_dir(&parent)?;
        let dir = parent.join(task_id);
        create_dir(&dir)?;
        if !created.contains(&dir) {
            created.push(dir.clone());
        }
        write(&dir.join(file), &value)?;
    }
    Ok(())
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
        let procs = fs::read_to_string(dir.join("cgroup.procs")).unwrap_or_default();
        let pids: Vec<Pid> = procs
            .split_whitespace()
            .filter_map(|pid| Pid::from_raw(pid.parse().ok()?))
            .collect();
        if pids.is_empty() {
            return;
        }
        for pid in pids {
            // The process may have exited already.
            let _ = rustix::process::kill_process(pid, Signal::KILL);
        }
    }
}

/// Removes an empty cgroup.
pub(crate) fn remove(dir: &Path) {
    if let Err(error) = fs::remove_dir(dir)
        && error.kind() != io::ErrorKind::NotFound
    {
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
        let created = create_in(root.path(), "t", &LIMITS).unwrap();
        assert_eq!(created, [root.path().join("swarmd/t")]);
        let read = |file: &str| fs::read_to_string(created[0].join(file)).unwrap();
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
        let created = create_in(root.path(), "t", &LIMITS).unwrap();
        assert_eq!(
            created,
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
