//! The shim: a per-task supervisor process that outlives the agent.
//!
//! The shim is this executable, started with a hidden argument in its own session. It logs the
//! task's output, stops the task on request and records its exit status, so the agent can crash or
//! be upgraded without affecting the task or losing an exit code.
//!
//! - A task is started at most once, however many shims are launched for it.
//! - The task's main process dies if the shim is killed. When the main process exits, the shim
//!   kills all processes that descend from it.
//! - Writing the exit record is retried until it succeeds or the task is removed.
//!
//! The agent sends the launch request once, over a private socket on stdin. Afterwards it uses
//! signals (`SIGTERM` to stop gracefully, `SIGUSR1` to kill) and the files in the task's control
//! directory (see `record`).

use std::fs::File;
use std::io::{self, Read, Write as _};
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::{Child, ExitCode, Stdio};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use parking_lot::Mutex;
use rustix::process::{Pid, Signal};
use serde::{Deserialize, Serialize};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::Instant;

use super::cgroup;
use super::log::{LogConfig, LogWriter};
use super::record::{
    ControlDir, ExitRecord, FailedStep, HostPort, ProcessHandle, ProcessId, ShimRecord,
};
use super::spawn::{DetachMode, ResourceLimit, Spawn, UserIds};
use crate::api::types::LogStream;
use crate::storage::crypto::seal::Dek;

/// First argument that makes the executable a shim.
pub const SHIM_ARGUMENT: &str = "__shim";

/// Maximum request size. A task spec is at most a few MiB.
const REQUEST_BYTES_MAX: u32 = 16 << 20;
/// Timeout for reading the request, which the agent sends immediately.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Time allowed for draining output after exit. A surviving descendant may hold the pipes open.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
const KILL_DESCENDANTS_TIMEOUT: Duration = Duration::from_secs(5);
const KILL_ROUND_DELAY: Duration = Duration::from_millis(2);
const EXIT_RECORD_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Read buffer size, equal to the default pipe capacity.
const READ_BYTES: usize = 64 << 10;
/// The size at which the task's log rotates.
const LOG_FILE_BYTES_MAX: u64 = 10 << 20;
const LOG_FILES_MAX: u64 = 3;

/// The agent's request to a shim.
#[derive(Serialize, Deserialize)]
pub(crate) struct LaunchRequest {
    pub(crate) task_id: String,
    /// The task's control directory.
    pub(crate) control: PathBuf,
    pub(crate) argv: Vec<String>,
    pub(crate) env: Vec<(String, String)>,
    /// The working directory.
    pub(crate) dir: PathBuf,
    /// `None` keeps the shim's user and groups.
    pub(crate) ids: Option<UserIds>,
    pub(crate) limits: Vec<ResourceLimit>,
    /// Directories of the cgroups to join.
    pub(crate) cgroups: Vec<PathBuf>,
    pub(crate) stop_signal: i32,
    /// Time between `stop_signal` and `SIGKILL`.
    pub(crate) grace: Duration,
    pub(crate) ports: Vec<HostPort>,
    /// The key that encrypts the task's log.
    pub(crate) log_key: Vec<u8>,
}

/// The shim's response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum LaunchResponse {
    /// The process is running.
    Started,
    /// Another shim owns or has run this task.
    AlreadyClaimed,
    /// The task was stopped before it started.
    Cancelled,
    /// The start failed at this step with this errno.
    Failed(FailedStep, i32),
    /// The shim's own setup failed.
    SetupFailed(String),
}

/// Runs the shim. `main` calls this if the first argument is [`SHIM_ARGUMENT`].
pub fn shim_main() -> ExitCode {
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        // There is no stderr. The agent sees failures in the response or the control directory.
        Err(_) => ExitCode::FAILURE,
    }
}

fn run() -> io::Result<()> {
    let mut socket = take_socket()?;
    std::env::set_current_dir("/")?;
    let request = read_request(&mut socket)?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(async {
        let shim = Shim::start(request);
        respond(
            socket,
            shim.as_ref().err().unwrap_or(&LaunchResponse::Started),
        );
        match shim {
            Ok(shim) => shim.supervise().await,
            Err(_) => Ok(()),
        }
    })
}

/// Takes the socket from stdin and points stdin at `/dev/null`.
fn take_socket() -> io::Result<UnixStream> {
    let socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    let null = File::open("/dev/null")?;
    rustix::stdio::dup2_stdin(&null)?;
    socket.set_read_timeout(Some(REQUEST_TIMEOUT))?;
    Ok(socket)
}

fn read_request(socket: &mut UnixStream) -> io::Result<LaunchRequest> {
    let mut length = [0; 4];
    socket.read_exact(&mut length)?;
    let length = u32::from_le_bytes(length);
    if length > REQUEST_BYTES_MAX {
        return Err(io::Error::other("launch request is too large"));
    }
    let mut bytes = vec![0; length as usize];
    socket.read_exact(&mut bytes)?;
    Ok(serde_json::from_slice(&bytes)?)
}

/// Encodes a request as JSON with a length prefix, which reveals truncation.
pub(crate) fn encode_request(request: &LaunchRequest) -> io::Result<Vec<u8>> {
    let body = serde_json::to_vec(request)?;
    match u32::try_from(body.len()) {
        Ok(length) if length <= REQUEST_BYTES_MAX => {
            Ok([&length.to_le_bytes()[..], body.as_slice()].concat())
        }
        _ => Err(io::Error::other(format!(
            "task arguments and environment are {} bytes, at most {REQUEST_BYTES_MAX} are allowed",
            body.len()
        ))),
    }
}

fn respond(mut socket: UnixStream, response: &LaunchResponse) {
    if let Ok(text) = serde_json::to_vec(response) {
        // If the agent is gone, it finds the result in the control directory after its restart.
        let _ = socket.write_all(&text);
    }
}

/// A shim with a running process.
struct Shim {
    control: ControlDir,
    /// Held for the shim's lifetime.
    _lock: File,
    child: Child,
    /// The PID of `child`, which is also the ID of the task's process group.
    program: Pid,
    /// Disconnects once all output has been logged.
    output_done: mpsc::Receiver<()>,
    cgroups: Vec<PathBuf>,
    stop_signal: Signal,
    grace: Duration,
    signals: Signals,
}

struct Signals {
    stop: tokio::signal::unix::Signal,
    kill: tokio::signal::unix::Signal,
    child: tokio::signal::unix::Signal,
    /// Registered only so that these signals do not terminate the shim.
    _ignored: [tokio::signal::unix::Signal; 2],
}

impl Signals {
    fn listen() -> io::Result<Signals> {
        Ok(Signals {
            stop: signal(SignalKind::terminate())?,
            kill: signal(SignalKind::user_defined1())?,
            child: signal(SignalKind::child())?,
            _ignored: [
                signal(SignalKind::hangup())?,
                signal(SignalKind::interrupt())?,
            ],
        })
    }
}

fn setup_error(action: &str) -> impl Fn(io::Error) -> LaunchResponse {
    move |error| LaunchResponse::SetupFailed(format!("cannot {action}: {error}"))
}

impl Shim {
    /// Claims the task, by taking its lock and writing the shim record, and starts its process.
    fn start(request: LaunchRequest) -> Result<Shim, LaunchResponse> {
        let signals = Signals::listen().map_err(setup_error("listen for signals"))?;
        let control = ControlDir(request.control.clone());
        let lock = control.lock().map_err(setup_error("lock the task"))?;
        let lock = lock.ok_or(LaunchResponse::AlreadyClaimed)?;
        if control.is_cancelled() {
            return Err(LaunchResponse::Cancelled);
        }
        let earlier_record = control
            .read_shim()
            .map_err(setup_error("read the shim record"))?;
        if earlier_record.is_some() {
            return Err(LaunchResponse::AlreadyClaimed);
        }
        let mut record = ShimRecord {
            shim: ProcessId::of(std::process::id() as i32)
                .map_err(setup_error("identify the shim process"))?,
            program: None,
            ports: request.ports.clone(),
        };
        control
            .preallocate_exit()
            .map_err(setup_error("preallocate the exit record"))?;
        control
            .write_shim(&record)
            .map_err(setup_error("write the shim record"))?;
        // The task now counts as started, so an exit record must be written.
        let (child, output_done) = match start_program(&request) {
            Ok(program) => program,
            Err((step, error)) => {
                let errno = error.raw_os_error().unwrap_or(libc::EIO);
                record_exit(&control, &ExitRecord::not_started(step, errno));
                return Err(LaunchResponse::Failed(step, errno));
            }
        };
        record.program = ProcessId::of(child.id() as i32).ok();
        // If this write fails, the agent merely does not learn the program's PID.
        let _ = control.write_shim(&record);
        Ok(Shim {
            control,
            _lock: lock,
            program: Pid::from_child(&child),
            child,
            output_done,
            cgroups: request.cgroups,
            stop_signal: Signal::from_named_raw(request.stop_signal).unwrap_or(Signal::TERM),
            grace: request.grace,
            signals,
        })
    }

    /// Handles signals until the process exits, then records its status.
    async fn supervise(mut self) -> io::Result<()> {
        let exited = ProcessHandle::of_child(&self.child)?.exited();
        tokio::pin!(exited);
        let mut kill_deadline: Option<Instant> = None;
        loop {
            tokio::select! {
                biased;
                result = &mut exited => { result?; break }
                _ = self.signals.child.recv() => self.reap_adopted(),
                _ = self.signals.kill.recv() => self.signal(Signal::KILL),
                _ = self.signals.stop.recv() => {
                    self.signal(self.stop_signal);
                    kill_deadline.get_or_insert(Instant::now() + self.grace);
                }
                () = crate::runtime::sleep_until(kill_deadline) => {
                    self.signal(Signal::KILL);
                    kill_deadline = None;
                }
            }
        }
        // Kill the rest of the process group before reaping the main process. Once that is reaped,
        // its PID, which is also the group's ID, could be reused.
        self.signal(Signal::KILL);
        let status = self.child.wait()?;
        self.kill_descendants();
        // On timeout, give up on the output: the exit record matters more.
        let _ = self.output_done.recv_timeout(DRAIN_TIMEOUT);
        record_exit(&self.control, &ExitRecord::of(status));
        Ok(())
    }

    /// Signals the task's process group.
    fn signal(&self, signal: Signal) {
        // The group may have just exited.
        let _ = rustix::process::kill_process_group(self.program, signal);
    }

    /// Reaps orphaned descendants, which are reparented to the shim.
    fn reap_adopted(&self) {
        for pid in children() {
            if pid != self.program {
                let _ = rustix::process::waitpid(Some(pid), rustix::process::WaitOptions::NOHANG);
            }
        }
    }

    fn kill_descendants(&self) {
        let deadline = std::time::Instant::now() + KILL_DESCENDANTS_TIMEOUT;
        for cgroup in &self.cgroups {
            cgroup::kill_all(cgroup);
        }
        loop {
            let remaining = children();
            if remaining.is_empty() || std::time::Instant::now() > deadline {
                return;
            }
            for pid in remaining {
                let _ = rustix::process::kill_process(pid, Signal::KILL);
                // Its children are reparented to the shim and killed in the next round.
                let _ = rustix::process::waitpid(Some(pid), rustix::process::WaitOptions::NOHANG);
            }
            std::thread::sleep(KILL_ROUND_DELAY);
        }
    }
}

/// Lists the shim's child processes.
fn children() -> Vec<Pid> {
    let Ok(threads) = std::fs::read_dir("/proc/self/task") else {
        return Vec::new();
    };
    threads
        .flatten()
        .flat_map(|thread| cgroup::read_pids(&thread.path().join("children")))
        .collect()
}

/// A process, and a channel that disconnects once all of its output has been logged.
type RunningProgram = (Child, mpsc::Receiver<()>);

fn start_program(request: &LaunchRequest) -> Result<RunningProgram, (FailedStep, io::Error)> {
    let log = open_log(request).map_err(|error| (FailedStep::Log, error))?;
    let cgroups = request
        .cgroups
        .iter()
        .map(|dir| cgroup::open_procs(dir))
        .collect::<io::Result<Vec<OwnedFd>>>()
        .map_err(|error| (FailedStep::Cgroup, error))?;
    let program_error = |error| (FailedStep::Program, error);
    // Adopt orphaned descendants, so that they can be killed later.
    rustix::process::set_child_subreaper(Some(rustix::process::getpid()))
        .map_err(|error| program_error(error.into()))?;
    let (name, args) = request
        .argv
        .split_first()
        .ok_or_else(|| program_error(io::Error::from_raw_os_error(libc::ENOENT)))?;
    let mut child = Spawn {
        dir: Some(request.dir.clone()),
        stdout: Stdio::piped(),
        stderr: Stdio::piped(),
        detach: DetachMode::Group,
        ids: request.ids.clone(),
        limits: request.limits.clone(),
        cgroups,
        die_with_parent: true,
        ..Spawn::with_args_and_env(name, args, &request.env)
    }
    .start()
    .map_err(program_error)?;
    let (done, output_done) = mpsc::channel();
    if let Some(stdout) = child.stdout.take() {
        copy_to_log(stdout, LogStream::Stdout, log.clone(), done.clone());
    }
    if let Some(stderr) = child.stderr.take() {
        copy_to_log(stderr, LogStream::Stderr, log, done);
    }
    Ok((child, output_done))
}

fn open_log(request: &LaunchRequest) -> io::Result<Arc<Mutex<LogWriter>>> {
    let config = LogConfig {
        dir: ControlDir(request.control.clone()).log_dir(),
        task_id: request.task_id.clone(),
        file_bytes_max: LOG_FILE_BYTES_MAX,
        files_max: LOG_FILES_MAX,
    };
    let key = Dek::from_bytes(&request.log_key).map_err(io::Error::other)?;
    Ok(Arc::new(Mutex::new(LogWriter::open(config, key)?)))
}

/// Copies one output stream to the log on its own thread. Keeps reading if log writes fail.
fn copy_to_log(
    mut source: impl Read + Send + 'static,
    stream: LogStream,
    log: Arc<Mutex<LogWriter>>,
    done: mpsc::Sender<()>,
) {
    std::thread::spawn(move || {
        let mut buffer = vec![0; READ_BYTES];
        loop {
            match source.read(&mut buffer) {
                Ok(0) => break,
                Ok(bytes) => log.lock().write(stream, &buffer[..bytes]),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(_) => break,
            }
        }
        log.lock().close_stream(stream);
        drop(done);
    });
}

/// Writes the exit record, retrying until it succeeds or the task is removed.
fn record_exit(control: &ControlDir, record: &ExitRecord) {
    while control.write_exit(record).is_err() && control.0.exists() {
        std::thread::sleep(EXIT_RECORD_RETRY_DELAY);
    }
}
