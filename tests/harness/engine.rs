//! A real Docker Engine with its own data, runtime directory and socket.

use super::isolation::is_isolated;
use super::lan::{Host, command_on};
use super::swarmd::Swarmd;
use super::{TIMEOUT, bounded_command, image, wait_for, which};
use std::cell::RefCell;
use std::ffi::OsString;
use std::path::PathBuf;
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;
use tempfile::TempDir;

/// Name of the image that [`Engine::start`] imports.
pub const IMAGE: &str = "busybox-test:1";

/// Environment variable naming a directory with the programs of another Engine version.
const ENGINE_DIR_VARIABLE: &str = "SWARM_TEST_ENGINE_DIR";

thread_local! {
    /// The same, for a test that needs a particular version.
    static SELECTED_DIR: RefCell<Option<PathBuf>> = const { RefCell::new(None) };
}

/// Returns the directory into which `scripts/deps` unpacks programs.
pub(super) fn cache_dir() -> PathBuf {
    let default = || {
        std::env::home_dir()
            .unwrap_or_default()
            .join(".cache/swarm/compat")
    };
    std::env::var_os("SWARM_COMPAT_CACHE").map_or_else(default, PathBuf::from)
}

/// Makes this thread use the Engine of Debian sid. Returns false if `scripts/deps` has not
/// downloaded it.
pub(super) fn select_newest() -> bool {
    let dir = cache_dir().join("engine-sid/usr/bin");
    let exists = dir.join("dockerd").exists();
    SELECTED_DIR.set(Some(dir));
    exists
}

fn release_dir() -> Option<PathBuf> {
    let selected = SELECTED_DIR.with_borrow(Clone::clone);
    selected.or_else(|| std::env::var_os(ENGINE_DIR_VARIABLE).map(PathBuf::from))
}

/// Returns the `PATH` on which an Engine finds the containerd of its own version.
fn search_path() -> OsString {
    let inherited = std::env::var_os("PATH").unwrap_or_default();
    let dirs = release_dir().into_iter();
    std::env::join_paths(dirs.chain(std::env::split_paths(&inherited))).expect("valid paths")
}

pub fn program(name: &str) -> PathBuf {
    match release_dir() {
        Some(dir) => dir.join(name),
        None => which(name).expect("an installed Docker Engine"),
    }
}

/// A `dockerd` process. Dropping it removes its containers and stops it.
pub struct Engine {
    dir: TempDir,
    child: Option<Child>,
    /// The test host that the Engine runs on. `None` is the test's own network namespace.
    host: Option<Host>,
}

impl Engine {
    /// Starts an Engine and imports the test image.
    pub fn start() -> Engine {
        Engine::launch(None)
    }

    /// Starts an Engine on a test host and imports the test image.
    pub fn start_on(host: &Host) -> Engine {
        Engine::launch(Some(host.clone()))
    }

    fn launch(host: Option<Host>) -> Engine {
        let dir = TempDir::with_prefix("engine-test-").expect("create a temporary directory");
        let mut engine = Engine {
            dir,
            child: None,
            host,
        };
        engine.reconfigure("{}");
        let tar = image::write_tar(engine.dir.path());
        let tar = tar.to_string_lossy().into_owned();
        engine.docker(&["import", &tar, IMAGE]);
        engine
    }

    fn spawn(&mut self) {
        assert!(
            self.host.is_some() || is_isolated(),
            "the Engine would change this machine's firewall"
        );

        let config = self.dir.path().join("daemon.json");
        let log = std::fs::File::create(self.dir.path().join("log")).expect("create the log");
        let child = command_on(self.host.as_ref(), program("dockerd"))
            .arg("--config-file")
            .arg(config)
            .arg("--data-root")
            .arg(self.dir.path().join("data"))
            .arg("--exec-root")
            .arg(self.dir.path().join("exec"))
            .arg("--pidfile")
            .arg(self.dir.path().join("pid"))
            .arg("-H")
            .arg(self.socket_url())
            .arg("--storage-driver=vfs")
            .env("PATH", search_path())
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .expect("dockerd starts");
        self.child = Some(child);

        wait_for("the Docker Engine answers", TIMEOUT, || {
            let output = self.docker_output(&["version"]);
            if output.status.success() {
                Ok(())
            } else {
                Err(format!(
                    "{}\n{}",
                    String::from_utf8_lossy(&output.stderr),
                    self.log_tail()
                ))
            }
        });
    }

    /// Restarts the Engine with this `daemon.json`.
    pub fn reconfigure(&mut self, config: &str) {
        std::fs::write(self.dir.path().join("daemon.json"), config).expect("write daemon.json");
        self.restart();
    }

    /// Stops the Engine gracefully and starts it again.
    pub fn restart(&mut self) {
        self.stop();
        self.spawn();
    }

    /// Starts the Engine on `host`, after its previous host has lost power.
    pub fn boot_on(&mut self, host: &Host) {
        self.stop();
        // On a real host, these are on a tmpfs.
        self.unmount_all();
        std::fs::remove_dir_all(self.dir.path().join("exec"))
            .expect("remove the runtime directory");
        std::fs::remove_file(self.dir.path().join("pid")).expect("remove the PID file");
        self.host = Some(host.clone());
        self.spawn();
    }

    /// Unmounts what the Engine has left behind, such as network namespaces.
    fn unmount_all(&self) {
        let _ = Command::new("sh")
            .arg("-c")
            .arg("grep -F \"$1\" /proc/self/mounts | cut -d' ' -f2 | sort -r | xargs -r umount -l")
            .arg("sh")
            .arg(self.dir.path())
            .status();
    }

    pub fn stop(&mut self) {
        if let Some(mut child) = self.child.take() {
            let pid = rustix::process::Pid::from_child(&child);
            let _ = rustix::process::kill_process(pid, rustix::process::Signal::TERM);
            let deadline = std::time::Instant::now() + Duration::from_secs(20);
            while matches!(child.try_wait(), Ok(None)) && std::time::Instant::now() < deadline {
                std::thread::sleep(Duration::from_millis(50));
            }
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    fn socket_url(&self) -> String {
        format!("unix://{}", self.socket().display())
    }

    /// Returns the path of the Engine's API socket.
    pub fn socket(&self) -> PathBuf {
        self.dir.path().join("docker.sock")
    }

    /// Joins the manager's cluster as a worker and returns the node ID.
    pub fn join(&self, manager: &Swarmd) -> String {
        let token = manager.token("worker");
        self.docker(&["swarm", "join", "--token", &token, &manager.remote()]);
        self.docker(&["info", "--format", "{{.Swarm.NodeID}}"])
    }

    pub fn swarm_dir(&self) -> PathBuf {
        self.dir.path().join("data/swarm")
    }

    /// Returns the SwarmKit control socket, which exists while the Engine is a manager.
    pub fn control_socket(&self) -> PathBuf {
        self.dir.path().join("exec/swarm/control.sock")
    }

    pub fn docker_output(&self, args: &[&str]) -> Output {
        bounded_command(program("docker"))
            .arg("-H")
            .arg(self.socket_url())
            .args(args)
            .output()
            .expect("docker runs")
    }

    /// Runs `docker`, which must succeed, and returns its trimmed standard output.
    pub fn docker(&self, args: &[&str]) -> String {
        let output = self.docker_output(args);
        assert!(
            output.status.success(),
            "docker {args:?}: {}{}\n{}",
            String::from_utf8_lossy(&output.stdout),
            String::from_utf8_lossy(&output.stderr),
            self.log_tail()
        );
        String::from_utf8_lossy(&output.stdout).trim().to_string()
    }

    /// Joins a cluster, listening on `own_addr` so that several Engines can share a host. Returns
    /// the node ID.
    pub fn join_from(&self, own_addr: &str, token: &str, manager_addr: &str) -> String {
        let addr_flags = ["--advertise-addr", own_addr, "--listen-addr", own_addr];
        let join = ["swarm", "join", "--token", token, manager_addr];
        self.docker(&[&join[..2], &addr_flags, &join[2..]].concat());
        self.docker(&["info", "--format", "{{.Swarm.NodeID}}"])
    }

    /// Returns the sorted IDs of the running containers.
    pub fn running_containers(&self) -> Vec<String> {
        let text = self.docker(&["ps", "-q", "--no-trunc"]);
        let mut ids: Vec<String> = text.lines().map(str::to_string).collect();
        ids.sort();
        ids
    }

    /// Waits until exactly `count` containers run and returns their IDs.
    pub fn wait_running(&self, count: usize, timeout: Duration) -> Vec<String> {
        wait_for(&format!("{count} containers run"), timeout, || {
            let ids = self.running_containers();
            if ids.len() == count {
                Ok(ids)
            } else {
                Err(format!("{} run\n{}", ids.len(), self.log_tail()))
            }
        })
    }

    pub fn log(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("log")).unwrap_or_default()
    }

    pub fn log_tail(&self) -> String {
        let text = self.log();
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(25)..].join("\n")
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("last lines of the Docker Engine:\n{}", self.log_tail());
        }
        let ids = self.docker_output(&["ps", "-aq"]);
        let ids = String::from_utf8_lossy(&ids.stdout).into_owned();
        if !ids.is_empty() {
            let mut args = vec!["rm", "-f"];
            args.extend(ids.lines());
            self.docker_output(&args);
        }
        self.stop();
        self.unmount_all();
    }
}
