//! A concurrent workload that records each operation, its result and its timing for the
//! linearizability checker.
//!
//! Concurrent *callers* create, update, remove and read configs. Each config acts as a register:
//! its *key* is the number at the end of its name, and its *value* is a number in one of its
//! labels.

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

/// Number of keys in use at a time. Small, to force conflicts.
const ACTIVE_KEYS: u64 = 8;
/// After this many calls, a new key replaces the oldest one in use. This keeps each key's history
/// short.
const CALLS_PER_KEY: u64 = 40;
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
    /// Writes `value` if the object is still in the state `expected` (compare-and-swap).
    Update {
        expected: Observed,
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
    /// The write was acknowledged.
    Done,
    /// Rejected because the object exists, is missing or has changed.
    Rejected,
    /// The result of a read: `None` if the object was absent.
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

/// All calls, by key.
pub type History = HashMap<u64, Vec<Call>>;

/// The settings, counters and history that the callers share.
struct Shared {
    started: Instant,
    /// The start of every config name, unique to this run.
    name_prefix: String,
    call_limit: u64,
    /// Pause between the calls of one caller.
    interval: Duration,
    calls_started: AtomicU64,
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
            name_prefix: swarm_manager::api::ids::new_id(),
            call_limit: call_limit as u64,
            interval,
            calls_started: AtomicU64::new(0),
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

    /// Waits for the callers, then reads every key through every manager. Needs a quorum.
    pub async fn finish(mut self) -> History {
        for caller in std::mem::take(&mut self.callers) {
            caller.await.expect("join caller task");
        }
        let keys: Vec<u64> = self.history().keys().copied().collect();
        for (manager, socket) in self.sockets.iter().enumerate() {
            let mut reader = Caller::new(self.shared.clone(), manager, socket.clone());
            for key in &keys {
                let start = Instant::now();
                while reader.read(*key).await.is_none() {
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
    /// The last observed state of each key, `None` if the config was absent. Other callers make
    /// it stale, which produces the conflicts that the test needs.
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
            let call = self.shared.calls_started.fetch_add(1, Ordering::Relaxed);
            if call >= self.shared.call_limit {
                return;
            }
            let key = call / CALLS_PER_KEY + rand::rng().random_range(0..ACTIVE_KEYS);
            self.last_seen.retain(|old, _| old + ACTIVE_KEYS > key);
            self.random_call(key).await;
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
    async fn random_call(&mut self, key: u64) {
        let roll = rand::rng().random_range(0..10);
        match self.last_seen.get(&key).cloned() {
            Some(Some((state, target))) if roll < 6 => self.update(key, state, target).await,
            Some(Some((state, target))) if roll < 7 => {
                self.remove(key, state.incarnation, target).await
            }
            Some(None) if roll < 8 => self.create(key).await,
            _ => {
                self.read(key).await;
            }
        }
    }

    async fn create(&mut self, key: u64) {
        let value = self.shared.next_value.fetch_add(1, Ordering::Relaxed);
        let state = Observed {
            incarnation: value,
            value,
        };
        let request = CreateConfigRequest {
            spec: Some(self.spec(key, state)),
        };
        let op = Op::Create { value };
        let response = self.write(key, op, async |control| {
            control.create_config(with_timeout(request)).await
        });
        if let Some(response) = response.await {
            self.remember(key, response.config);
        }
    }

    async fn update(&mut self, key: u64, expected: Observed, target: IdAndVersion) {
        let value = self.shared.next_value.fetch_add(1, Ordering::Relaxed);
        let incarnation = expected.incarnation;
        let request = UpdateConfigRequest {
            config_id: target.id,
            config_version: target.version,
            spec: Some(self.spec(key, Observed { incarnation, value })),
        };
        let op = Op::Update { expected, value };
        self.last_seen.remove(&key);
        let response = self.write(key, op, async |control| {
            control.update_config(with_timeout(request)).await
        });
        if let Some(response) = response.await {
            self.remember(key, response.config);
        }
    }

    async fn remove(&mut self, key: u64, incarnation: u64, target: IdAndVersion) {
        let request = RemoveConfigRequest {
            config_id: target.id,
        };
        self.last_seen.remove(&key);
        let op = Op::Remove { incarnation };
        let response = self.write(key, op, async |control| {
            control.remove_config(with_timeout(request)).await
        });
        response.await;
    }

    /// Reads a config. Returns `None` if the read failed, `Some(None)` if it is absent.
    async fn read(&mut self, key: u64) -> Option<Option<Observed>> {
        if self.control.is_none() && !self.connect().await {
            return None;
        }
        let request = ListConfigsRequest {
            filters: Some(list_configs_request::Filters {
                names: vec![self.config_name(key)],
                ..Default::default()
            }),
        };
        let start_ns = self.now_ns();
        let control = self.control.as_mut()?;
        match control.list_configs(with_timeout(request)).await {
            Ok(response) => {
                let mut configs = response.into_inner().configs;
                assert!(configs.len() < 2, "one name, two objects: {configs:?}");
                self.remember(key, configs.pop());
                let observed = self.last_seen.get(&key).cloned().flatten();
                let observed = observed.map(|(state, _)| state);
                self.record(key, Op::Read, OpResult::Found(observed), start_ns);
                Some(observed)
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
        key: u64,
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
        self.record(key, op, outcome, start_ns);
        response
    }

    fn record(&self, key: u64, op: Op, outcome: OpResult, start_ns: u64) {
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
        history.entry(key).or_default().push(call);
    }

    fn remember(&mut self, key: u64, config: Option<Config>) {
        self.last_seen.insert(key, config.and_then(decode));
    }

    fn spec(&self, key: u64, state: Observed) -> ConfigSpec {
        let labels = [
            (INCARNATION_LABEL, state.incarnation),
            (VALUE_LABEL, state.value),
        ];
        ConfigSpec {
            annotations: Some(Annotations {
                name: self.config_name(key),
                labels: labels
                    .map(|(label, value)| (label.to_owned(), value.to_string()))
                    .into(),
                ..Default::default()
            }),
            data: b"x".to_vec(),
            ..Default::default()
        }
    }

    fn config_name(&self, key: u64) -> String {
        format!("{}-{key}", self.shared.name_prefix)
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
    let number = |label: &str| labels.get(label)?.parse().ok();
    let state = Observed {
        incarnation: number(INCARNATION_LABEL)?,
        value: number(VALUE_LABEL)?,
    };
    let id = config.id;
    Some((state, IdAndVersion { id, version }))
}
