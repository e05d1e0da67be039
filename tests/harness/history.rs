//! A concurrent workload that records each operation, its result and its timing for the
//! linearizability checker. It creates, updates, removes and reads configs. A `name` is the number
//! in a config's name, and its value is stored in a label.

use super::swarmd::Swarmd;
use rand::Rng as _;
use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use swarm_manager::api::types::control_client::ControlClient;
use swarm_manager::api::types::{
    Annotations, Config, ConfigSpec, CreateConfigRequest, ListConfigsRequest, RemoveConfigRequest,
    UpdateConfigRequest, Version, list_configs_request,
};
use tonic::transport::Channel;
use tonic::{Code, Status};

/// Number of names in use at a time. Small, to force conflicts.
const ACTIVE_NAMES: u64 = 8;
/// After this many calls, a new name replaces the oldest one in use. This keeps each name's history
/// short.
const CALLS_PER_NAME: u64 = 40;
/// A call that times out has an unknown outcome.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay before reconnecting.
const RECONNECT_DELAY: Duration = Duration::from_millis(20);
const INCARNATION_LABEL: &str = "incarnation";
const VALUE_LABEL: &str = "value";

/// An object as a reader sees it. Values are unique over the whole run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Observed {
    /// The initial value, which distinguishes a recreated object from its predecessor.
    pub incarnation: u64,
    pub value: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Op {
    Create {
        value: u64,
    },
    /// Compare-and-swap.
    Update {
        seen: Observed,
        value: u64,
    },
    /// Removes this incarnation, whatever its value.
    Remove {
        incarnation: u64,
    },
    Read,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpResult {
    Done,
    /// Rejected because the object exists, is missing or has changed.
    Rejected,
    Found(Option<Observed>),
    /// An error or timeout. The operation may have taken effect, or may later.
    Unknown,
}

/// One call. Times are nanoseconds since the beginning of the run.
#[derive(Clone, Copy, Debug)]
pub struct Call {
    pub op: Op,
    pub outcome: OpResult,
    pub start_ns: u64,
    /// `u64::MAX` if the outcome is unknown.
    pub end_ns: u64,
}

/// All calls, by the number in the object's name.
pub type History = HashMap<u64, Vec<Call>>;

/// The settings, counters and history that the callers share.
struct Shared {
    started: Instant,
    prefix: String,
    call_limit: u64,
    /// Pause between the calls of one caller.
    interval: Duration,
    calls: AtomicU64,
    next_value: AtomicU64,
    history: Mutex<History>,
    stop: AtomicBool,
    /// Acknowledged writes per manager.
    acknowledged: Vec<AtomicUsize>,
}

/// A running workload.
pub struct Load {
    shared: Arc<Shared>,
    callers: Vec<tokio::task::JoinHandle<()>>,
    sockets: Vec<PathBuf>,
}

impl Load {
    /// Starts `per_manager` callers at each manager, which make `call_limit` calls in total.
    pub fn start(
        nodes: &[Swarmd],
        per_manager: usize,
        call_limit: usize,
        interval: Duration,
    ) -> Load {
        let sockets: Vec<PathBuf> = nodes.iter().map(Swarmd::socket).collect();
        let shared = Arc::new(Shared {
            started: Instant::now(),
            prefix: swarm_manager::api::ids::new_id(),
            call_limit: call_limit as u64,
            interval,
            calls: AtomicU64::new(0),
            next_value: AtomicU64::new(0),
            history: Mutex::default(),
            stop: AtomicBool::new(false),
            acknowledged: sockets.iter().map(|_| AtomicUsize::new(0)).collect(),
        });
        let mut callers = Vec::new();
        for (manager, socket) in sockets.iter().enumerate() {
            for _ in 0..per_manager {
                let caller = Caller::new(shared.clone(), manager, socket.clone());
                callers.push(tokio::spawn(caller.run()));
            }
        }
        Load {
            shared,
            callers,
            sockets,
        }
    }

    /// Returns true while any caller is running.
    pub fn is_running(&self) -> bool {
        self.callers.iter().any(|caller| !caller.is_finished())
    }

    /// Returns the number of writes acknowledged through one manager.
    pub fn acknowledged(&self, manager: usize) -> usize {
        self.shared.acknowledged[manager].load(Ordering::Relaxed)
    }

    /// Waits for the callers, then reads every name through every manager. Needs a quorum.
    pub async fn finish(mut self) -> History {
        for caller in std::mem::take(&mut self.callers) {
            caller.await.expect("join caller task");
        }
        let names: Vec<u64> = self.history().keys().copied().collect();
        for (manager, socket) in self.sockets.iter().enumerate() {
            let mut reader = Caller::new(self.shared.clone(), manager, socket.clone());
            for name in &names {
                let start = Instant::now();
                while reader.read(*name).await.is_none() {
                    assert!(
                        start.elapsed() < super::TIMEOUT,
                        "manager {manager} serves no reads"
                    );
                    tokio::time::sleep(RECONNECT_DELAY).await;
                }
            }
        }
        std::mem::take(&mut *self.history())
    }

    /// Stops the callers early.
    pub fn stop(&self) {
        self.shared.stop.store(true, Ordering::Relaxed);
    }

    fn history(&self) -> std::sync::MutexGuard<'_, History> {
        self.shared.history.lock().expect("lock history")
    }
}

/// One caller: one call at a time through one manager.
struct Caller {
    shared: Arc<Shared>,
    manager: usize,
    socket: PathBuf,
    control: Option<ControlClient<Channel>>,
    /// The last observed state of each name. Deliberately allowed to go stale.
    last_seen: HashMap<u64, Option<(Observed, IdAndVersion)>>,
}

#[derive(Clone)]
struct IdAndVersion {
    id: String,
    version: Option<Version>,
}

impl Caller {
    fn new(shared: Arc<Shared>, manager: usize, socket: PathBuf) -> Caller {
        Caller {
            shared,
            manager,
            socket,
            control: None,
            last_seen: HashMap::new(),
        }
    }

    async fn run(mut self) {
        while !self.shared.stop.load(Ordering::Relaxed) {
            if self.control.is_none() && !self.connect().await {
                tokio::time::sleep(RECONNECT_DELAY).await;
                continue;
            }
            let call = self.shared.calls.fetch_add(1, Ordering::Relaxed);
            if call >= self.shared.call_limit {
                return;
            }
            let name = call / CALLS_PER_NAME + rand::rng().random_range(0..ACTIVE_NAMES);
            self.last_seen.retain(|old, _| old + ACTIVE_NAMES > name);
            self.random_call(name).await;
            tokio::time::sleep(self.shared.interval).await;
        }
    }

    /// Tries once to connect, and returns whether it succeeded.
    async fn connect(&mut self) -> bool {
        let channel = swarm_manager::cli::connect::control_socket(&self.socket).await;
        self.control = channel.ok().map(ControlClient::new);
        self.control.is_some()
    }

    /// Updates (60%) or removes (10%) a config that was last seen present, or creates (80%) one
    /// that was last seen absent. Otherwise reads it.
    async fn random_call(&mut self, name: u64) {
        let roll = rand::rng().random_range(0..10);
        match self.last_seen.get(&name).cloned() {
            Some(Some((seen, target))) if roll < 6 => self.update(name, seen, target).await,
            Some(Some((seen, target))) if roll < 7 => {
                self.remove(name, seen.incarnation, target).await
            }
            Some(None) if roll < 8 => self.create(name).await,
            _ => {
                self.read(name).await;
            }
        }
    }

    async fn create(&mut self, name: u64) {
        let value = self.shared.next_value.fetch_add(1, Ordering::Relaxed);
        let seen = Observed {
            incarnation: value,
            value,
        };
        let request = CreateConfigRequest {
            spec: Some(self.spec(name, seen)),
        };
        let op = Op::Create { value };
        let response = self.write(name, op, async |control| {
            control.create_config(with_timeout(request)).await
        });
        if let Some(response) = response.await {
            self.remember(name, response.config);
        }
    }

    async fn update(&mut self, name: u64, seen: Observed, target: IdAndVersion) {
        let value = self.shared.next_value.fetch_add(1, Ordering::Relaxed);
        let incarnation = seen.incarnation;
        let request = UpdateConfigRequest {
            config_id: target.id,
            config_version: target.version,
            spec: Some(self.spec(name, Observed { incarnation, value })),
        };
        let op = Op::Update { seen, value };
        self.last_seen.remove(&name);
        let response = self.write(name, op, async |control| {
            control.update_config(with_timeout(request)).await
        });
        if let Some(response) = response.await {
            self.remember(name, response.config);
        }
    }

    async fn remove(&mut self, name: u64, incarnation: u64, target: IdAndVersion) {
        let request = RemoveConfigRequest {
            config_id: target.id,
        };
        self.last_seen.remove(&name);
        let op = Op::Remove { incarnation };
        let response = self.write(name, op, async |control| {
            control.remove_config(with_timeout(request)).await
        });
        response.await;
    }

    /// Reads an object by name. Returns `None` if the read failed, `Some(None)` if it is absent.
    async fn read(&mut self, name: u64) -> Option<Option<Observed>> {
        if self.control.is_none() && !self.connect().await {
            return None;
        }
        let request = ListConfigsRequest {
            filters: Some(list_configs_request::Filters {
                names: vec![self.name(name)],
                ..Default::default()
            }),
        };
        let start_ns = self.now_ns();
        let control = self.control.as_mut()?;
        match control.list_configs(with_timeout(request)).await {
            Ok(response) => {
                let mut configs = response.into_inner().configs;
                assert!(configs.len() < 2, "one name, two objects: {configs:?}");
                self.remember(name, configs.pop());
                let found = self.last_seen.get(&name).cloned().flatten();
                let found = found.map(|(seen, _)| seen);
                self.record(name, Op::Read, OpResult::Found(found), start_ns);
                Some(found)
            }
            // A failed read carries no information.
            Err(_) => {
                self.control = None;
                None
            }
        }
    }

    /// Sends a write and records its outcome. Returns the response if it succeeded.
    async fn write<T>(
        &mut self,
        name: u64,
        op: Op,
        send: impl AsyncFnOnce(&mut ControlClient<Channel>) -> Result<tonic::Response<T>, Status>,
    ) -> Option<T> {
        let start_ns = self.now_ns();
        let control = self.control.as_mut()?;
        let (outcome, response) = match send(control).await {
            Ok(response) => {
                self.shared.acknowledged[self.manager].fetch_add(1, Ordering::Relaxed);
                (OpResult::Done, Some(response.into_inner()))
            }
            Err(status) if is_rejection(&status) => (OpResult::Rejected, None),
            Err(_) => {
                self.control = None;
                (OpResult::Unknown, None)
            }
        };
        self.record(name, op, outcome, start_ns);
        response
    }

    fn record(&self, name: u64, op: Op, outcome: OpResult, start_ns: u64) {
        let call = Call {
            op,
            outcome,
            start_ns,
            end_ns: match outcome {
                OpResult::Unknown => u64::MAX,
                _ => self.now_ns(),
            },
        };
        let mut history = self.shared.history.lock().expect("lock history");
        history.entry(name).or_default().push(call);
    }

    fn remember(&mut self, name: u64, config: Option<Config>) {
        self.last_seen.insert(name, config.and_then(decode));
    }

    fn spec(&self, name: u64, seen: Observed) -> ConfigSpec {
        let labels = [
            (INCARNATION_LABEL, seen.incarnation),
            (VALUE_LABEL, seen.value),
        ];
        ConfigSpec {
            annotations: Some(Annotations {
                name: self.name(name),
                labels: labels
                    .map(|(key, value)| (key.to_owned(), value.to_string()))
                    .into(),
                ..Default::default()
            }),
            data: b"x".to_vec(),
            ..Default::default()
        }
    }

    fn name(&self, name: u64) -> String {
        format!("{}-{name}", self.shared.prefix)
    }

    fn now_ns(&self) -> u64 {
        self.shared.started.elapsed().as_nanos() as u64
    }
}

fn with_timeout<T>(request: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(request);
    request.set_timeout(CALL_TIMEOUT);
    request
}

/// Returns true if the write was rejected because the object exists, is missing or has changed.
fn is_rejection(status: &Status) -> bool {
    match status.code() {
        Code::NotFound | Code::AlreadyExists => true,
        _ => status.message().ends_with("update out of sequence"),
    }
}

fn decode(config: Config) -> Option<(Observed, IdAndVersion)> {
    let version = config.meta.and_then(|meta| meta.version);
    let labels = config.spec?.annotations?.labels;
    let number = |key: &str| labels.get(key)?.parse().ok();
    let seen = Observed {
        incarnation: number(INCARNATION_LABEL)?,
        value: number(VALUE_LABEL)?,
    };
    let id = config.id;
    Some((seen, IdAndVersion { id, version }))
}
