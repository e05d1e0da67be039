//! Clients that watch the registers of a workload, and the check of what they received.
//!
//! A [`Watch`] spans many streams: after an error, its client resumes from the last version. It
//! ends only when a manager says that the next changes are gone. One client stays with each
//! manager, and one moves on to the next manager every few messages.

use super::history::{Call, Op, OpResult};
use super::registers::Stored;
use super::swarmd::Swarmd;
use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use swarm_manager::api::types::WatchActionKind::{
    WatchActionCreate, WatchActionRemove, WatchActionUpdate,
};
use swarm_manager::api::types::object::Object;
use swarm_manager::api::types::watch_client::WatchClient;
use swarm_manager::api::types::watch_request::WatchEntry;
use swarm_manager::api::types::{Version, WatchRequest, watch_message};
use swarm_manager::services::rpc::control::METADATA_APPLIED_INDEX;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};

const MESSAGES_PER_MOVE: usize = 10;
const RESUME_DELAY: Duration = Duration::from_millis(20);

/// The identity of a write, which its call and its event share.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Write {
    Value(u64),
    Removal { incarnation: u64 },
}

impl Write {
    fn of_call(call: &Call) -> Option<Write> {
        match call.op {
            Op::Create { value } | Op::Update { value, .. } => Some(Write::Value(value)),
            Op::Remove { incarnation } => Some(Write::Removal { incarnation }),
            Op::Read | Op::Get { .. } => None,
        }
    }

    fn of_event(event: watch_message::Event) -> Write {
        let action = event.action();
        let state = match event.object.unwrap().object.unwrap() {
            Object::Config(config) => Stored::of(config).state,
            Object::Service(service) => Stored::of(service).state,
            other => panic!("not a watched kind: {other:?}"),
        };
        match action {
            WatchActionRemove => Write::Removal {
                incarnation: state.incarnation,
            },
            _ => Write::Value(state.value),
        }
    }
}

/// A sequence of events in which no manager has reported a gap.
pub struct Watch {
    /// When the first stream was established, in nanoseconds since the beginning of the run.
    start_ns: u64,
    /// The version after which the next stream starts.
    version: u64,
    writes: Vec<Write>,
    /// The number of streams after the first.
    pub resumptions: usize,
}

impl Watch {
    /// Checks the events against all calls of the workload, and returns the number of events.
    ///
    /// No event comes from a rejected write. If one write was acknowledged before another began,
    /// and the watch has the second, then it has the first before it. That holds for all writes
    /// that began after the watch did, whatever their keys.
    pub fn check<'a>(&self, calls: impl Iterator<Item = &'a Call>) -> Result<usize, String> {
        let mut possible = HashSet::new();
        let mut acknowledged = HashMap::new();
        for call in calls.filter(|call| call.outcome != OpResult::Rejected) {
            let Some(write) = Write::of_call(call) else {
                continue;
            };
            possible.insert(write);
            if call.outcome == OpResult::Done && call.start_ns > self.start_ns {
                acknowledged.insert(write, call);
            }
        }

        // Check the events in their order, and strike off the writes that they deliver.
        let mut latest_start_ns = 0;
        for write in &self.writes {
            if !possible.contains(write) {
                return Err(format!("a watch delivered {write:?}, which was rejected"));
            }
            // Only the first event counts: the leader's own writes to a service repeat its value.
            if let Some(call) = acknowledged.remove(write) {
                if call.end_ns < latest_start_ns {
                    return Err(format!("a watch delivered {call:?} after a later write"));
                }
                latest_start_ns = latest_start_ns.max(call.start_ns);
            }
        }

        // A write that is left was skipped, unless it may have come after the last event.
        acknowledged.retain(|_, call| call.end_ns < latest_start_ns);
        if !acknowledged.is_empty() {
            return Err(format!("a watch skipped writes: {acknowledged:?}"));
        }
        Ok(self.writes.len())
    }
}

/// The running clients.
pub struct Watchers {
    tasks: JoinSet<Vec<Watch>>,
    stop: CancellationToken,
}

impl Watchers {
    /// Starts the clients. `started` is the beginning of the run.
    pub fn start(nodes: &[Swarmd], started: Instant) -> Watchers {
        let mut tasks = JoinSet::new();
        let stop = CancellationToken::new();
        for node in nodes {
            tasks.spawn(watch(
                vec![node.socket()],
                usize::MAX,
                started,
                stop.clone(),
            ));
        }
        let sockets = nodes.iter().map(Swarmd::socket).collect();
        tasks.spawn(watch(sockets, MESSAGES_PER_MOVE, started, stop.clone()));
        Watchers { tasks, stop }
    }

    pub async fn finish(self) -> Vec<Watch> {
        self.stop.cancel();
        self.tasks.join_all().await.into_iter().flatten().collect()
    }
}

/// Reads a stream from each of `sockets` in turn, until `stop` is cancelled.
async fn watch(
    sockets: Vec<PathBuf>,
    messages_per_stream: usize,
    started: Instant,
    stop: CancellationToken,
) -> Vec<Watch> {
    let mut watches = Vec::new();
    let mut current = None;
    for socket in sockets.iter().cycle() {
        let stream = read_stream(socket, &mut current, messages_per_stream, started);
        let Some(result) = stop.run_until_cancelled(stream).await else {
            break;
        };
        if result.is_err_and(|status| status.code() == Code::OutOfRange) {
            watches.extend(current.take());
        }
        tokio::time::sleep(RESUME_DELAY).await;
    }
    watches.extend(current);
    watches
}

/// Adds up to `messages_max` messages to the `current` watch, or to a new one if there is none.
async fn read_stream(
    socket: &Path,
    current: &mut Option<Watch>,
    messages_max: usize,
    started: Instant,
) -> Result<(), Status> {
    let channel = swarm_manager::cli::connect::control_socket(socket).await;
    let channel = channel.map_err(|error| Status::unavailable(error.to_string()))?;

    let entries = ["config", "service"].map(|kind| WatchEntry {
        kind: kind.to_owned(),
        action: WatchActionCreate as i32 | WatchActionUpdate as i32 | WatchActionRemove as i32,
        filters: Vec::new(),
    });
    let request = WatchRequest {
        entries: entries.into(),
        resume_from: current.as_ref().map(|watch| Version {
            index: watch.version,
        }),
        include_old_object: false,
    };
    let (metadata, mut messages, _) = WatchClient::new(channel).watch(request).await?.into_parts();

    if let Some(watch) = current {
        watch.resumptions += 1;
    }
    let start_version = metadata.get(METADATA_APPLIED_INDEX).unwrap();
    let watch = current.get_or_insert_with(|| Watch {
        start_ns: started.elapsed().as_nanos() as u64,
        version: start_version.to_str().unwrap().parse().unwrap(),
        writes: Vec::new(),
        resumptions: 0,
    });

    for _ in 0..messages_max {
        let message = messages
            .message()
            .await?
            .expect("a stream ends only with an error");
        // The first message is empty.
        if let Some(Version { index }) = message.version {
            assert!(
                index > watch.version,
                "version {index} follows {}",
                watch.version
            );
            watch.version = index;
        }
        watch
            .writes
            .extend(message.events.into_iter().map(Write::of_event));
    }
    Ok(())
}
