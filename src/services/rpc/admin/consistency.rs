//! Periodic comparison of the managers' states, to detect corruption while good copies exist.
//!
//! The leader appends a *marker*, a log entry that makes every member hash its objects when it
//! applies that entry ([`crate::storage::inspect::state_hash`]), and then asks each for its hash.
//! The majority's hash is taken as correct. A member with another hash is marked as diverged, which
//! keeps it from serving until it has rejoined. A read error may pass, so it marks no member, but a
//! leader that has one transfers leadership. The result is logged and reported in `Admin.Status`.
//! The gRPC API calls a hash a *fingerprint*.
//!
//! The check never modifies objects or membership. Docker Engine managers do not support it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use tonic::{Request, Response, Status};

use crate::api::admin::consistency_client::ConsistencyClient;
use crate::api::admin::consistency_server::{Consistency, ConsistencyServer};
use crate::api::admin::{
    ConsistencyReport, MarkDivergedRequest, MarkDivergedResponse, MemberStateHash,
    StateHashRequest, StateHashResponse,
};
use crate::api::time;
use crate::identity::SecurityConfig;
use crate::identity::tls::connect::connect_manager;
use crate::raft::{MemberView, quorum};
use crate::services::members::Group;
use crate::services::rpc::dispatcher::settings::registration_time;
use crate::storage::Store;
use crate::storage::inspect::state_hash::{StateHash, StateHashes};

/// Delay before the first check of a leadership term, and before a retry. It avoids the busy start
/// of the term, yet soon reveals whether the previous leader's state is corrupt.
const INITIAL_DELAY: Duration = Duration::from_secs(60);
/// Interval between checks. Each reads every object, which takes seconds per million objects.
const INTERVAL: Duration = Duration::from_secs(3600);
const LOCAL_HASH_TIMEOUT: Duration = Duration::from_secs(300);
/// Timeout for another member, which hashes concurrently and may be busier.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(600);
/// Timeout for another member to store that it has diverged.
const MARK_TIMEOUT: Duration = Duration::from_secs(30);

const MARK_NOT_STORED: &str = "cannot store the divergence mark: the raft log accepts no writes";

/// A function that requests a member's state hash at a log index.
type RequestHash = dyn Fn(&MemberView, u64) -> BoxFuture<'static, MemberState> + Send + Sync;
/// A function that tells a member that it has diverged.
type RequestMark = dyn Fn(&MemberView) -> BoxFuture<'static, Result<(), Status>> + Send + Sync;

/// The state reported by one member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum MemberState {
    Hash(StateHash),
    /// The member cannot read its objects.
    Corrupt(String),
    /// The request for the member's hash failed.
    Unknown(String),
}

/// The result of comparing the members' states.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Comparison {
    /// All responding members agree.
    Same,
    /// A majority has this hash, but at least one member does not.
    Different(StateHash),
    /// Members disagree or are corrupt, and no hash has a majority.
    NoMajority,
}

impl Comparison {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Comparison::Same => "same",
            Comparison::Different(_) => "different",
            Comparison::NoMajority => "no majority",
        }
    }

    /// Compares the states of all members. A hash needs a majority of all, not just of those that
    /// responded.
    pub(crate) fn of<'a>(states: impl IntoIterator<Item = &'a MemberState>) -> Comparison {
        let mut members = 0;
        let mut any_corrupt = false;
        let mut counts = BTreeMap::<StateHash, usize>::new();
        for state in states {
            members += 1;
            match state {
                MemberState::Hash(hash) => *counts.entry(*hash).or_default() += 1,
                MemberState::Corrupt(_) => any_corrupt = true,
                MemberState::Unknown(_) => {}
            }
        }

        if counts.len() < 2 && !any_corrupt {
            return Comparison::Same;
        }
        let most_common = counts.into_iter().max_by_key(|(_, count)| *count);
        match most_common {
            Some((majority, count)) if count >= quorum(members) => Comparison::Different(majority),
            _ => Comparison::NoMajority,
        }
    }

    /// Returns whether `state` is known to differ from the majority.
    fn contradicts(self, state: &MemberState) -> bool {
        match (self, state) {
            (Comparison::Different(majority), MemberState::Hash(hash)) => *hash != majority,
            (Comparison::Different(_), MemberState::Corrupt(_)) => true,
            _ => false,
        }
    }
}

/// The leader service that runs the check, and the gRPC service that it calls. Cheap to clone.
#[derive(Clone)]
pub(crate) struct ConsistencyCheck {
    group: Arc<dyn Group>,
    request_hash: Arc<RequestHash>,
    request_mark: Arc<RequestMark>,
    local_hashes: StateHashes,
    report: Arc<Mutex<Option<ConsistencyReport>>>,
}

impl ConsistencyCheck {
    pub(crate) fn new(
        group: Arc<dyn Group>,
        security: Arc<SecurityConfig>,
        local_hashes: StateHashes,
    ) -> ConsistencyCheck {
        let mark_security = security.clone();
        ConsistencyCheck {
            group,
            request_mark: Arc::new(move |member| {
                Box::pin(request_mark(mark_security.clone(), member.clone()))
            }),
            request_hash: Arc::new(move |member, index| {
                Box::pin(request_hash(security.clone(), member.addr.clone(), index))
            }),
            local_hashes,
            report: Arc::default(),
        }
    }

    pub(crate) fn server(&self) -> ConsistencyServer<ConsistencyCheck> {
        ConsistencyServer::new(self.clone())
    }

    /// Returns the result of the last check that this manager has run since it started.
    pub(crate) fn report(&self) -> Option<ConsistencyReport> {
        self.report.lock().clone()
    }

    /// Runs one check. Returns the delay until the next one.
    async fn compare(&self, store: &Store) -> Result<Duration, String> {
        // A learner has copied the leader's state, or has none yet, so it must not tip the balance.
        let mut members = self.group.members().unwrap_or_default();
        members.retain(|member| !member.learner);
        if members.len() < 2 {
            return Ok(INTERVAL);
        }

        // The local hash comes first, because it reveals the marker's index.
        let index_before_marker = store.applied();
        store
            .propose_hash_marker()
            .map_err(|error| error.to_string())?;
        let local = self
            .local_hashes
            .after(index_before_marker, LOCAL_HASH_TIMEOUT)
            .await;
        let local = local.ok_or("timed out hashing the local state")?;

        // Collect every voter's hash of its state at that same index.
        let local = &local;
        let requests = members.iter().map(|member| async move {
            if member.raft_id != self.group.raft_id() {
                return (self.request_hash)(member, local.index).await;
            }
            match &local.hash {
                Ok(hash) => MemberState::Hash(*hash),
                Err(error) => MemberState::Corrupt(error.clone()),
            }
        });
        let states = join_all(requests).await;

        let comparison = Comparison::of(&states);
        let by_member: Vec<_> = members.iter().zip(&states).collect();
        let report = report(local.index, comparison, &by_member);
        log_report(comparison, &report);

        // Mark the other members before the alarm is raised, because an operator may react to it by
        // restarting this leader.
        let mut delay = INTERVAL;
        let mut own_fault = None;
        for (member, state) in by_member {
            if !comparison.contradicts(state) {
                continue;
            }
            if member.raft_id == self.group.raft_id() {
                own_fault = Some(state);
            } else if matches!(state, MemberState::Hash(_))
                && let Err(status) = (self.request_mark)(member).await
            {
                let error = status.message();
                tracing::warn!(node = member.node_id, error, "cannot mark diverged manager");
                delay = INITIAL_DELAY;
            }
        }
        *self.report.lock() = Some(report);

        // This comes last, because the end of leadership cancels the check.
        if let Some(state) = own_fault {
            self.give_up_leadership(state).await?;
            delay = INITIAL_DELAY;
        }
        Ok(delay)
    }

    /// Ends the leadership of this manager, whose `state` contradicts the majority.
    async fn give_up_leadership(&self, state: &MemberState) -> Result<(), String> {
        if let MemberState::Corrupt(error) = state {
            tracing::error!(error, "leader state is unreadable; transferring leadership");
            let result = self.group.transfer_leadership().await;
            return result.map_err(|error| format!("cannot transfer leadership: {error}"));
        }

        if self.group.mark_diverged().await {
            Ok(())
        } else {
            Err(MARK_NOT_STORED.to_owned())
        }
    }

    /// Compares the members periodically. Runs on the leader.
    pub(crate) async fn run_periodically(self, store: Store) {
        let mut delay = INITIAL_DELAY + registration_time(&store);
        loop {
            tokio::time::sleep(delay).await;
            delay = self.compare(&store).await.unwrap_or_else(|error| {
                tracing::warn!(error, "consistency check failed");
                INITIAL_DELAY
            });
        }
    }
}

fn report(
    index: u64,
    comparison: Comparison,
    by_member: &[(&MemberView, &MemberState)],
) -> ConsistencyReport {
    let members = by_member.iter().map(|(member, state)| {
        let (fingerprint, error) = match state {
            MemberState::Hash(hash) => (hash.to_string(), String::new()),
            MemberState::Corrupt(error) | MemberState::Unknown(error) => {
                (String::new(), error.clone())
            }
        };
        MemberStateHash {
            raft_id: member.raft_id,
            node_id: member.node_id.clone(),
            fingerprint,
            error,
            differs: comparison.contradicts(state),
        }
    });

    ConsistencyReport {
        index,
        unix_seconds: time::now().seconds,
        outcome: comparison.name().to_owned(),
        members: members.collect(),
    }
}

fn log_report(comparison: Comparison, report: &ConsistencyReport) {
    let index = report.index;
    let states = report.members.iter().map(|member| {
        let hash_or_error = if member.error.is_empty() {
            &member.fingerprint
        } else {
            &member.error
        };
        format!("{}: {hash_or_error}", member.node_id)
    });
    let states = states.collect::<Vec<_>>().join("; ");

    if comparison == Comparison::Same {
        tracing::info!(index, states, "consistency check passed");
    } else {
        tracing::error!(
            index,
            states,
            "manager states differ; run `swarmctl doctor`"
        );
    }
}

#[tonic::async_trait]
impl Consistency for ConsistencyCheck {
    async fn fingerprint(
        &self,
        request: Request<StateHashRequest>,
    ) -> Result<Response<StateHashResponse>, Status> {
        let index = request.into_inner().index;
        let local_hash = self.local_hashes.at(index, LOCAL_HASH_TIMEOUT).await;
        let local_hash = local_hash
            .ok_or_else(|| Status::not_found(format!("no state hash at index {index}")))?;
        let (canonical_hash, error) = match local_hash.hash {
            Ok(hash) => (hash.0.to_vec(), String::new()),
            Err(error) => (Vec::new(), error),
        };
        Ok(Response::new(StateHashResponse {
            canonical_hash,
            error,
        }))
    }

    async fn mark_diverged(
        &self,
        request: Request<MarkDivergedRequest>,
    ) -> Result<Response<MarkDivergedResponse>, Status> {
        if request.get_ref().raft_id != self.group.raft_id() {
            return Err(Status::not_found("this manager has another raft ID"));
        }
        if !self.group.mark_diverged().await {
            return Err(Status::unavailable(MARK_NOT_STORED));
        }
        Ok(Response::new(MarkDivergedResponse {}))
    }
}

/// Tells `member` that it has diverged, and waits until it has stored that.
async fn request_mark(security: Arc<SecurityConfig>, member: MemberView) -> Result<(), Status> {
    let call = async {
        let channel = connect_manager(&security, &member.addr)
            .await
            .map_err(|error| Status::unavailable(error.to_string()))?;
        let request = MarkDivergedRequest {
            raft_id: member.raft_id,
        };
        ConsistencyClient::new(channel).mark_diverged(request).await
    };

    match tokio::time::timeout(MARK_TIMEOUT, call).await {
        Ok(result) => result.map(drop),
        Err(_) => Err(Status::deadline_exceeded("request timed out")),
    }
}

/// Requests the state hash at `index` from the manager at `addr`.
async fn request_hash(security: Arc<SecurityConfig>, addr: String, index: u64) -> MemberState {
    let request = async {
        let channel = connect_manager(&security, &addr).await;
        let channel = channel.map_err(|error| error.to_string())?;
        let response = ConsistencyClient::new(channel)
            .fingerprint(StateHashRequest { index })
            .await;
        response
            .map(Response::into_inner)
            .map_err(|status| status.message().to_owned())
    };

    let response = tokio::time::timeout(RESPONSE_TIMEOUT, request).await;
    member_state(response.unwrap_or_else(|_| Err("request timed out".to_owned())))
}

fn member_state(result: Result<StateHashResponse, String>) -> MemberState {
    let response = match result {
        Ok(response) => response,
        Err(error) => return MemberState::Unknown(error),
    };
    match <[u8; 32]>::try_from(response.canonical_hash) {
        Ok(hash) => MemberState::Hash(StateHash(hash)),
        Err(_) if response.error.is_empty() => MemberState::Unknown("it sent no hash".to_owned()),
        Err(_) => MemberState::Corrupt(response.error),
    }
}

#[cfg(test)]
mod tests {
    use tokio_util::sync::CancellationToken;
    use tonic::service::Routes;

    use super::*;
    use crate::api::roles::Role;
    use crate::api::types::{Annotations, Service, ServiceSpec};
    use crate::identity::auth::authorize::Authorizer;
    use crate::identity::testutil::TestCluster;
    use crate::runtime::TaskSet;
    use crate::services::server::{bind_remote, serve};
    use crate::services::testutil::group::FakeGroup;
    use crate::storage::inspect::state_hash::tests::rename_service_in_db;
    use crate::storage::testutil::TestStore;
    use crate::storage::{CommittedEntry, Payload, StoreError};

    fn hash(number: u8) -> MemberState {
        MemberState::Hash(StateHash([number; 32]))
    }

    #[test]
    fn majority_of_all_members_decides() {
        let corrupt = || MemberState::Corrupt("bad row".into());
        let unknown = || MemberState::Unknown("away".into());
        let majority = Comparison::Different(StateHash([1; 32]));
        let cases = [
            (vec![hash(1), hash(1), hash(1)], Comparison::Same),
            (vec![hash(1), unknown(), unknown()], Comparison::Same),
            (vec![hash(2), hash(1), hash(1)], majority),
            (vec![hash(1), corrupt(), hash(1)], majority),
            (vec![hash(1), hash(2), hash(3)], Comparison::NoMajority),
            (vec![hash(1), hash(2)], Comparison::NoMajority),
            // One hash among three members is not a majority, even if no other hash is known.
            (vec![hash(1), corrupt(), unknown()], Comparison::NoMajority),
            (
                vec![corrupt(), unknown(), unknown()],
                Comparison::NoMajority,
            ),
            (
                vec![hash(1), hash(1), hash(2), unknown(), unknown()],
                Comparison::NoMajority,
            ),
        ];
        for (states, comparison) in cases {
            assert_eq!(Comparison::of(&states), comparison, "{states:?}");
        }
    }

    #[test]
    fn response_without_a_hash_or_an_error_proves_no_corruption() {
        let state = member_state(Ok(StateHashResponse::default()));
        assert!(matches!(state, MemberState::Unknown(_)), "{state:?}");
    }

    /// One manager's state.
    struct Replica {
        store: TestStore,
        local_hashes: StateHashes,
        tasks: TaskSet,
    }

    impl Replica {
        fn new(store: TestStore) -> Replica {
            let mut tasks = TaskSet::default();
            let local_hashes = StateHashes::start(&store, &mut tasks);
            Replica {
                store,
                local_hashes,
                tasks,
            }
        }
    }

    /// Three replicas. The first leads, and the others apply its log when queried.
    struct Replicas {
        replicas: Vec<Replica>,
        raft: Arc<FakeGroup>,
        /// The raft IDs of the followers that were told that they have diverged.
        marked: Arc<Mutex<Vec<u64>>>,
    }

    impl Replicas {
        async fn new() -> Arc<Replicas> {
            let others = (0..2).map(|_| TestStore::without_proposer());
            let stores = std::iter::once(TestStore::new()).chain(others);
            let group = Replicas {
                replicas: stores.map(Replica::new).collect(),
                raft: FakeGroup::of(&[true; 3]),
                marked: Arc::default(),
            };
            for id in ["a", "b"] {
                let service = Service {
                    id: id.into(),
                    spec: Some(ServiceSpec {
                        annotations: Some(Annotations {
                            name: id.into(),
                            ..Default::default()
                        }),
                        ..Default::default()
                    }),
                    ..Default::default()
                };
                let created = group.replicas[0]
                    .store
                    .update::<_, StoreError>(|tx| tx.create(service))
                    .await;
                created.unwrap();
            }
            group.replicate();
            Arc::new(group)
        }

        fn replicate(&self) {
            let committed = self.replicas[0].store.proposer().history();
            for replica in &self.replicas[1..] {
                let entries = committed.iter().map(|(index, data)| CommittedEntry {
                    index: *index,
                    term: 1,
                    payload: Payload::Request(data.clone().into()),
                });
                replica.store.apply(entries.collect()).unwrap();
            }
        }

        /// Returns a replica's check, which calls the other replicas' gRPC handlers directly.
        fn check(self: &Arc<Replicas>, replica: usize) -> ConsistencyCheck {
            let replicas = self.clone();
            let marked = self.marked.clone();
            ConsistencyCheck {
                group: self.raft.clone(),
                request_mark: Arc::new(move |member| {
                    marked.lock().push(member.raft_id);
                    Box::pin(async { Ok(()) })
                }),
                request_hash: Arc::new(move |member, index| {
                    replicas.replicate();
                    let server = replicas.check(member.raft_id as usize - 1);
                    Box::pin(async move {
                        let request = Request::new(StateHashRequest { index });
                        let result = server.fingerprint(request).await.map(Response::into_inner);
                        member_state(result.map_err(|status| status.to_string()))
                    })
                }),
                local_hashes: self.replicas[replica].local_hashes.clone(),
                report: Arc::default(),
            }
        }

        /// Runs one check. Returns whether the first replica kept its leadership, and the report.
        async fn compare(self: &Arc<Replicas>) -> (bool, ConsistencyReport) {
            let check = self.check(0);
            let delay = check.compare(&self.replicas[0].store).await.unwrap();
            // Here, only the end of leadership shortens the delay.
            let still_leader = delay == INTERVAL;
            (still_leader, check.report().unwrap())
        }

        async fn stop(self: Arc<Replicas>) {
            for replica in Arc::into_inner(self).unwrap().replicas {
                replica.tasks.shutdown().await;
            }
        }
    }

    fn diverged(report: &ConsistencyReport) -> Vec<&str> {
        let diverged = report.members.iter().filter(|member| member.differs);
        diverged.map(|member| member.node_id.as_str()).collect()
    }

    #[tokio::test]
    async fn diverged_leader_steps_down() {
        let group = Replicas::new().await;
        let (still_leader, report) = group.compare().await;
        assert_eq!((still_leader, report.outcome.as_str()), (true, "same"));
        assert!(report.members.iter().all(|member| member.error.is_empty()));

        rename_service_in_db(&group.replicas[0].store, "b", "altered");
        let (still_leader, report) = group.compare().await;
        assert_eq!(
            (still_leader, report.outcome.as_str()),
            (false, "different")
        );
        assert_eq!(diverged(&report), ["n1"]);
        assert_eq!(group.raft.operations(), ["mark diverged"]);

        // A second, different divergence leaves no majority.
        rename_service_in_db(&group.replicas[1].store, "b", "altered otherwise");
        let (still_leader, report) = group.compare().await;
        assert_eq!(
            (still_leader, report.outcome.as_str()),
            (true, "no majority")
        );
        let hashes = report.members.iter().map(|member| &member.fingerprint);
        assert_eq!(hashes.collect::<std::collections::BTreeSet<_>>().len(), 3);
        assert!(group.marked.lock().is_empty());
        group.stop().await;
    }

    #[tokio::test]
    async fn diverged_follower_is_reported() {
        let group = Replicas::new().await;
        let learner = MemberView {
            raft_id: 4,
            learner: true,
            ..MemberView::default()
        };
        group.raft.members.lock().as_mut().unwrap().push(learner);
        rename_service_in_db(&group.replicas[2].store, "a", "altered");
        let (still_leader, report) = group.compare().await;
        assert_eq!((still_leader, report.outcome.as_str()), (true, "different"));
        assert_eq!(diverged(&report), ["n3"]);
        assert_eq!(*group.marked.lock(), [3]);
        group.stop().await;
    }

    #[tokio::test]
    async fn errors_and_silence_mark_no_member() {
        let group = Replicas::new().await;
        for state in [
            MemberState::Corrupt("bad row".into()),
            MemberState::Unknown("away".into()),
        ] {
            let mut check = group.check(0);
            let request_hash = check.request_hash.clone();
            check.request_hash = Arc::new(move |member, index| {
                if member.raft_id != 3 {
                    return request_hash(member, index);
                }
                Box::pin(std::future::ready(state.clone()))
            });
            check.compare(&group.replicas[0].store).await.unwrap();
            assert!(group.marked.lock().is_empty());
        }
        group.stop().await;
    }

    #[tokio::test]
    async fn late_mark_spares_a_manager_that_has_rejoined() {
        let group = Replicas::new().await;
        let request = Request::new(MarkDivergedRequest { raft_id: 7 });
        group.check(0).mark_diverged(request).await.unwrap_err();
        assert!(group.raft.operations().is_empty());
        group.stop().await;
    }

    #[tokio::test]
    async fn only_managers_can_request_hash() {
        let group = Replicas::new().await;
        let check = group.check(0);
        check.compare(&group.replicas[0].store).await.unwrap();
        let index = check.report().unwrap().index;
        let local_hash = check.local_hashes.newest().unwrap().hash.unwrap();

        let cluster = TestCluster::new();
        let node = cluster.node("server", Role::Manager);
        let remote = bind_remote("127.0.0.1:0".parse().unwrap()).await.unwrap();
        let addr = remote.local_addr().unwrap().to_string();
        let stop = CancellationToken::new();
        let authorizer = Arc::new(Authorizer::new(node.security.clone(), |_: &str| Ok(false)));
        let routes = Routes::new(check.server());
        let serving = serve(
            remote,
            node.security.clone(),
            authorizer,
            None,
            routes,
            None,
            stop.clone(),
        );
        let serving = tokio::spawn(serving);
        let manager = cluster.node("manager", Role::Manager).security;
        let worker = cluster.node("worker", Role::Worker).security;
        assert_eq!(
            request_hash(manager.clone(), addr.clone(), index).await,
            MemberState::Hash(local_hash)
        );
        // A past index without a marker.
        let without_marker = request_hash(manager, addr.clone(), index - 1).await;
        assert!(
            matches!(without_marker, MemberState::Unknown(_)),
            "{without_marker:?}"
        );
        let denied = request_hash(worker, addr, index).await;
        assert!(matches!(denied, MemberState::Unknown(_)), "{denied:?}");
        stop.cancel();
        serving.await.unwrap();
    }
}
