//! A concurrent workload that records each operation, its result and its timing for the
//! linearizability checker.
//!
//! Concurrent *callers* create, update, remove and read [registers](super::registers). Each has a
//! *key*, which is the number at the end of its name. Even keys are configs, and odd keys services.
//! Meanwhile, [watches](super::watches) record the changes that the managers report.

use super::registers::{Client, Endpoint, Failure, Kind, Register, Stored};
use super::swarmd::Swarmd;
use super::watches::{Watch, Watchers};
use rand::RngExt as _;
use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// Number of keys in use at a time. Small, to force conflicts.
const ACTIVE_KEYS: u64 = 8;
/// After this many calls, a new key replaces the oldest one in use. This keeps each key's history
/// short.
const CALLS_PER_KEY: u64 = 40;
/// A call that times out has an unknown outcome.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay before reconnecting.
const RECONNECT_DELAY: Duration = Duration::from_millis(20);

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
    /// Reads by name.
    Read,
    /// Reads by the ID of this incarnation.
    Get {
        incarnation: u64,
    },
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

/// Everything that the clients of a workload have seen.
pub struct History {
    /// All calls, by key.
    pub calls: HashMap<u64, Vec<Call>>,
    pub watches: Vec<Watch>,
}

/// The settings, counters and history that the callers share.
struct Shared {
    started: Instant,
    /// The start of every register's name, unique to this run.
    name_prefix: String,
    /// Pause between the calls of one caller.
    interval: Duration,
    calls_started: AtomicU64,
    next_value: AtomicU64,
    calls: Mutex<HashMap<u64, Vec<Call>>>,
    /// The keys and objects of the acknowledged creates, oldest first. A caller can thus ask its
    /// manager for an ID that another manager has issued.
    created: Mutex<Vec<(u64, Stored)>>,
    stop: AtomicBool,
    /// Acknowledged writes per manager.
    acknowledged: Vec<AtomicUsize>,
}

/// A running workload.
pub struct Load {
    shared: Arc<Shared>,
    callers: Vec<tokio::task::JoinHandle<()>>,
    watchers: Watchers,
    /// The endpoints of each manager, beginning with its control socket.
    endpoints: Vec<Vec<Endpoint>>,
}

impl Load {
    /// Starts `per_manager` callers at each manager, which run until [`Load::stop`].
    /// If a manager serves the Docker API, every second caller uses that.
    pub fn start(nodes: &[Swarmd], per_manager: usize, interval: Duration) -> Load {
        let endpoints: Vec<Vec<Endpoint>> = nodes.iter().map(Endpoint::all_of).collect();
        let shared = Arc::new(Shared {
            started: Instant::now(),
            name_prefix: swarm_manager::api::ids::new_id(),
            interval,
            calls_started: AtomicU64::new(0),
            next_value: AtomicU64::new(0),
            calls: Mutex::default(),
            created: Mutex::default(),
            stop: AtomicBool::new(false),
            acknowledged: nodes.iter().map(|_| AtomicUsize::new(0)).collect(),
        });
        let mut callers = Vec::new();
        for (manager, endpoints) in endpoints.iter().enumerate() {
            for endpoint in endpoints.iter().cycle().take(per_manager) {
                let caller = Caller::new(shared.clone(), manager, endpoint.clone());
                callers.push(tokio::spawn(caller.run()));
            }
        }
        Load {
            watchers: Watchers::start(nodes, shared.started),
            shared,
            callers,
            endpoints,
        }
    }

    /// Returns the number of calls that have begun.
    pub fn calls_started(&self) -> usize {
        self.shared.calls_started.load(Ordering::Relaxed) as usize
    }

    /// Returns the number of writes acknowledged through one manager.
    pub fn acknowledged(&self, manager: usize) -> usize {
        self.shared.acknowledged[manager].load(Ordering::Relaxed)
    }

    /// Returns the number of acknowledged creates.
    pub fn created(&self) -> usize {
        self.shared.created.lock().unwrap().len()
    }

    /// Connects a further caller to each endpoint of a manager. These make no calls of their own.
    pub async fn idle_callers(&self, manager: usize) -> Vec<Caller> {
        let mut callers = Vec::new();
        for endpoint in &self.endpoints[manager] {
            let mut caller = Caller::new(self.shared.clone(), manager, endpoint.clone());
            caller.timeout = super::TIMEOUT;
            caller.read(0).await;
            callers.push(caller);
        }
        callers
    }

    /// Waits for the callers, then reads every key through every manager. Needs a quorum.
    pub async fn finish(self) -> History {
        for caller in self.callers {
            caller.await.expect("join caller task");
        }
        let keys: Vec<u64> = self.shared.calls.lock().unwrap().keys().copied().collect();
        for (manager, endpoints) in self.endpoints.iter().enumerate() {
            let mut reader = Caller::new(self.shared.clone(), manager, endpoints[0].clone());
            for key in &keys {
                let start = Instant::now();
                while !reader.read(*key).await {
                    assert!(
                        start.elapsed() < super::TIMEOUT,
                        "manager {manager} serves no reads"
                    );
                    tokio::time::sleep(RECONNECT_DELAY).await;
                }
            }
        }
        let watches = self.watchers.finish().await;
        let calls = std::mem::take(&mut *self.shared.calls.lock().unwrap());
        History { calls, watches }
    }

    /// Stops the callers.
    pub fn stop(&self) {
        self.shared.stop.store(true, Ordering::Relaxed);
    }
}

/// One caller: one call at a time through one manager.
pub struct Caller {
    shared: Arc<Shared>,
    manager: usize,
    endpoint: Endpoint,
    /// `None` after a failure.
    client: Option<Client>,
    timeout: Duration,
    /// The last observed state of each key, `None` if the object was absent. Other callers make
    /// it stale, which produces the conflicts that the test needs.
    last_seen: HashMap<u64, Option<Stored>>,
}

impl Caller {
    fn new(shared: Arc<Shared>, manager: usize, endpoint: Endpoint) -> Caller {
        Caller {
            shared,
            manager,
            endpoint,
            client: None,
            timeout: CALL_TIMEOUT,
            last_seen: HashMap::new(),
        }
    }

    async fn run(mut self) {
        while !self.shared.stop.load(Ordering::Relaxed) {
            if self.connect().await.is_none() {
                tokio::time::sleep(RECONNECT_DELAY).await;
                continue;
            }
            let call = self.shared.calls_started.fetch_add(1, Ordering::Relaxed);
            let key = call / CALLS_PER_KEY + rand::rng().random_range(0..ACTIVE_KEYS);
            self.last_seen.retain(|old, _| old + ACTIVE_KEYS > key);
            self.random_call(key).await;
            tokio::time::sleep(self.shared.interval).await;
        }
    }

    /// Returns the client. Tries once to connect if there is none.
    async fn connect(&mut self) -> Option<Client> {
        if self.client.is_none() {
            self.client = self.endpoint.connect().await;
        }
        self.client.clone()
    }

    /// Updates (60%) or removes (10%) an object that was last seen present, or creates (80%) one
    /// that was last seen absent. Otherwise reads by ID or by name.
    async fn random_call(&mut self, key: u64) {
        let roll: u32 = rand::random_range(0..10);
        match (self.last_seen.get(&key).cloned(), roll) {
            (Some(Some(stored)), 0..6) => self.update(key, stored).await,
            (Some(Some(stored)), 6) => self.remove(key, stored).await,
            (Some(Some(stored)), 7) => self.get(key, stored).await,
            (Some(None), 0..8) => self.create(key).await,
            (_, 8) => self.get_recent(0).await,
            _ => {
                self.read(key).await;
            }
        }
    }

    async fn create(&mut self, key: u64) {
        let value = self.shared.next_value.fetch_add(1, Ordering::Relaxed);
        let create = |client: Client, register| client.create(register, value);
        self.last_seen.remove(&key);
        if let Some(id) = self
            .call(key, Op::Create { value }, create, |_| OpResult::Done)
            .await
        {
            let state = Observed {
                incarnation: value,
                value,
            };
            // The Docker API returns no version, and a read by ID needs none.
            let stored = Stored {
                state,
                id,
                version: 0,
            };
            self.shared.created.lock().unwrap().push((key, stored));
        }
    }

    async fn update(&mut self, key: u64, stored: Stored) {
        let value = self.shared.next_value.fetch_add(1, Ordering::Relaxed);
        let op = Op::Update {
            expected: stored.state,
            value,
        };
        let update = |client: Client, register| client.update(register, stored, value);
        self.last_seen.remove(&key);
        if let Some(Some(updated)) = self.call(key, op, update, |_| OpResult::Done).await {
            self.last_seen.insert(key, Some(updated));
        }
    }

    async fn remove(&mut self, key: u64, stored: Stored) {
        let op = Op::Remove {
            incarnation: stored.state.incarnation,
        };
        let remove = |client: Client, register| client.remove(register, stored.id);
        self.last_seen.remove(&key);
        self.call(key, op, remove, |_| OpResult::Done).await;
    }

    /// Reads an object by name, and returns whether the manager answered.
    async fn read(&mut self, key: u64) -> bool {
        let Some(found) = self.call(key, Op::Read, Client::find, read_outcome).await else {
            return false;
        };
        self.last_seen.insert(key, found);
        true
    }

    async fn get(&mut self, key: u64, stored: Stored) {
        let op = Op::Get {
            incarnation: stored.state.incarnation,
        };
        let get = |client: Client, register| client.get(register, stored.id);
        if let Some(found) = self.call(key, op, get, read_outcome).await {
            self.last_seen.insert(key, found);
        }
    }

    /// Reads by ID an object that any caller has created. An `age` of 0 selects the newest.
    pub async fn get_recent(&mut self, age: usize) {
        let recent = self
            .shared
            .created
            .lock()
            .unwrap()
            .iter()
            .nth_back(age)
            .cloned();
        if let Some((key, stored)) = recent {
            self.get(key, stored).await;
        }
    }

    /// Makes a call and records it. If it succeeds, `outcome_of` describes the response.
    async fn call<T, F: Future<Output = Result<T, Failure>>>(
        &mut self,
        key: u64,
        op: Op,
        send: impl FnOnce(Client, Register) -> F,
        outcome_of: fn(&T) -> OpResult,
    ) -> Option<T> {
        let client = self.connect().await?;
        let register = Register {
            kind: [Kind::Config, Kind::Service][key as usize % 2],
            name: format!("{}-{key}", self.shared.name_prefix),
        };

        let start_ns = self.now_ns();
        let result = tokio::time::timeout(self.timeout, send(client, register)).await;
        let result = result.unwrap_or(Err(Failure::Unknown));
        // A call without an answer may take effect at any later time, so it never ends.
        let (outcome, end_ns) = match &result {
            Ok(response) => (outcome_of(response), self.now_ns()),
            Err(Failure::NotFound | Failure::Conflict) => (OpResult::Rejected, self.now_ns()),
            Err(Failure::Unknown) => {
                self.client = None;
                (OpResult::Unknown, u64::MAX)
            }
        };

        if outcome == OpResult::Done {
            self.shared.acknowledged[self.manager].fetch_add(1, Ordering::Relaxed);
        }
        let call = Call {
            op,
            outcome,
            start_ns,
            end_ns,
        };
        let mut calls = self.shared.calls.lock().unwrap();
        calls.entry(key).or_default().push(call);
        result.ok()
    }

    fn now_ns(&self) -> u64 {
        self.shared.started.elapsed().as_nanos() as u64
    }
}

fn read_outcome(found: &Option<Stored>) -> OpResult {
    OpResult::Found(found.as_ref().map(|stored| stored.state))
}
