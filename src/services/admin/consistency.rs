//! Compares the states of all managers, so that damage shows while there are good copies of what it hit.
//!
//! From time to time the leader marks the log and asks every member for the fingerprint of its objects right
//! after the mark (`storage::fingerprint`). What the majority of the group holds is the truth, whoever leads: a
//! leader that holds something else hands leadership over, because it would answer and decide from a wrong
//! state. The last report stands in `Admin.Status`, and what is wrong in the log, with the way out.
//!
//! Never does: change an object, or take a member out. Docker Engines know no fingerprints and are left out.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use tokio::sync::watch;
use tonic::{Request, Response, Status};

use crate::api::admin::consistency_client::ConsistencyClient;
use crate::api::admin::consistency_server::{Consistency, ConsistencyServer};
use crate::api::admin::{
    ConsistencyReport, FingerprintRequest, FingerprintResponse, MemberFingerprint,
};
use crate::api::time;
use crate::identity::SecurityConfig;
use crate::identity::tls::connect::connect_manager;
use crate::raft::{RaftError, quorum};
use crate::services::control::Member;
use crate::services::leader::{LeaderService, Ready, Term};
use crate::services::server::metrics::Metrics;
use crate::storage::Store;
use crate::storage::inspect::state_hash::{Fingerprints, StateHash};

/// From the beginning of a term to its first comparison: a new leader has other things to do, but one that took over
/// from a damaged one should soon say so.
const FIRST_AFTER: Duration = Duration::from_secs(60);
/// From one comparison to the next. Each reads all objects of every manager, some seconds for a million.
const INTERVAL: Duration = Duration::from_secs(3600);
/// How long a member may take to read its objects.
const READ_TIMEOUT: Duration = Duration::from_secs(300);
/// How long another member is waited for: it reads at the same time, and may be busier.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(600);

/// The raft group as this service needs it.
pub trait Peers: Send + Sync + 'static {
    /// This manager's raft ID.
    fn raft_id(&self) -> u64;
    /// All members; `None` if this node is not (or no longer) one.
    fn members(&self) -> Option<Vec<Member>>;
    /// Asks another member for its fingerprint after the entry `index`.
    fn ask(&self, member: &Member, index: u64) -> BoxFuture<'static, Answer>;
    /// Hands leadership to another member; done when another leader is known.
    fn transfer(&self) -> BoxFuture<'static, Result<(), RaftError>>;
}

/// What is known of one member's state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    Holds(StateHash),
    /// Its objects cannot be read.
    Damaged(String),
    /// It did not answer; nothing is known.
    Silent(String),
}

/// What comes of the answers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// All that answered hold the same.
    Same,
    /// The majority holds this, and somebody else does not.
    Different(StateHash),
    /// They differ, and no majority holds the same.
    NoMajority,
}

impl Verdict {
    pub fn name(self) -> &'static str {
        match self {
            Verdict::Same => "same",
            Verdict::Different(_) => "different",
            Verdict::NoMajority => "no majority",
        }
    }

    /// Judges the answers of all members.
    pub fn of<'a>(answers: impl IntoIterator<Item = &'a Answer>) -> Verdict {
        let (mut members, mut damaged) = (0, false);
        let mut holders = BTreeMap::<StateHash, usize>::new();
        for answer in answers {
            members += 1;
            match answer {
                Answer::Holds(fingerprint) => *holders.entry(*fingerprint).or_default() += 1,
                Answer::Damaged(_) => damaged = true,
                Answer::Silent(_) => {}
            }
        }
        if holders.len() + usize::from(damaged) < 2 {
            return match damaged {
                true => Verdict::NoMajority,
                false => Verdict::Same,
            };
        }
        let held = holders.into_iter().max_by_key(|(_, count)| *count);
        match held {
            Some((truth, count)) if count >= quorum(members) => Verdict::Different(truth),
            _ => Verdict::NoMajority,
        }
    }

    /// Whether this is known to be another state than that of the majority.
    fn contradicts(self, answer: &Answer) -> bool {
        match (self, answer) {
            (Verdict::Different(truth), Answer::Holds(held)) => *held != truth,
            (Verdict::Different(_), Answer::Damaged(_)) => true,
            _ => false,
        }
    }
}

/// The leader service, and every manager's answer to it. Cheap to clone.
#[derive(Clone)]
pub struct ConsistencyCheck {
    group: Arc<dyn Peers>,
    own: Fingerprints,
    report: Arc<watch::Sender<Option<ConsistencyReport>>>,
}

impl ConsistencyCheck {
    pub fn new(group: Arc<dyn Peers>, own: Fingerprints) -> ConsistencyCheck {
        ConsistencyCheck {
            group,
            own,
            report: Arc::new(watch::Sender::new(None)),
        }
    }

    pub fn server(&self) -> ConsistencyServer<ConsistencyCheck> {
        ConsistencyServer::new(self.clone())
    }

    /// The last comparison of this process.
    pub fn report(&self) -> Option<ConsistencyReport> {
        self.report.borrow().clone()
    }

    /// Compares once and says what is wrong. False if leadership went to another member because of it.
    async fn compare(&self, store: &Store) -> Result<bool, String> {
        let members = self.group.members().unwrap_or_default();
        if members.len() < 2 {
            return Ok(true);
        }
        let before = store.applied();
        store.mark().map_err(|error| error.to_string())?;
        let own = self.own.after(before, READ_TIMEOUT).await;
        let own = own.ok_or("this manager could not read its own state in time")?;
        let found = &own;
        let asked = members.iter().map(|member| async move {
            if member.raft_id != self.group.raft_id() {
                return self.group.ask(member, found.index).await;
            }
            match &found.fingerprint {
                Ok(fingerprint) => Answer::Holds(*fingerprint),
                Err(error) => Answer::Damaged(error.clone()),
            }
        });
        let answers = join_all(asked).await;
        let verdict = Verdict::of(&answers);
        let told: Vec<_> = members.iter().zip(&answers).collect();
        let report = report(own.index, verdict, &told);
        tell(verdict, &report);
        show(verdict != Verdict::Same);
        self.report.send_replace(Some(report));
        let is_wrong = told.iter().any(|(member, answer)| {
            member.raft_id == self.group.raft_id() && verdict.contradicts(answer)
        });
        if !is_wrong {
            return Ok(true);
        }
        tracing::error!(
            "this leader holds another state than the majority; leadership goes to another manager"
        );
        match self.group.transfer().await {
            Ok(()) => Ok(false),
            Err(error) => Err(format!("leadership could not be handed over: {error}")),
        }
    }

    async fn keep_comparing(self, term: Term) {
        let mut pause = FIRST_AFTER;
        let cancel = term.cancel.clone();
        let comparing = async {
            loop {
                tokio::time::sleep(pause).await;
                pause = match self.compare(&term.store).await {
                    Ok(true) => INTERVAL,
                    Ok(false) => FIRST_AFTER,
                    Err(error) => {
                        tracing::warn!(error, "the states of the managers were not compared");
                        FIRST_AFTER
                    }
                };
            }
        };
        cancel.run_until_cancelled(comparing).await;
        // The next leader knows.
        show(false);
    }
}

impl LeaderService for ConsistencyCheck {
    fn name(&self) -> &'static str {
        "consistency"
    }

    fn run(&self, term: Term, ready: Ready) -> BoxFuture<'static, anyhow::Result<()>> {
        let check = self.clone();
        Box::pin(async move {
            ready.loaded();
            check.keep_comparing(term).await;
            Ok(())
        })
    }
}

fn report(index: u64, verdict: Verdict, told: &[(&Member, &Answer)]) -> ConsistencyReport {
    let members = told.iter().map(|(member, answer)| {
        let (fingerprint, error) = match answer {
            Answer::Holds(fingerprint) => (fingerprint.to_string(), String::new()),
            Answer::Damaged(error) | Answer::Silent(error) => (String::new(), error.clone()),
        };
        MemberFingerprint {
            raft_id: member.raft_id,
            node_id: member.node_id.clone(),
            fingerprint,
            error,
            differs: verdict.contradicts(answer),
        }
    });
    ConsistencyReport {
        index,
        unix_seconds: time::now().seconds,
        verdict: verdict.name().to_owned(),
        members: members.collect(),
    }
}

/// Shows on the metrics page whether states differ.
fn show(differ: bool) {
    if let Ok(metrics) = Metrics::of_process() {
        metrics.states_differ.set(differ.into());
    }
}

/// Writes the outcome into the log.
fn tell(verdict: Verdict, report: &ConsistencyReport) {
    let index = report.index;
    let states = report.members.iter().map(|member| {
        let held = match member.error.is_empty() {
            true => &member.fingerprint,
            false => &member.error,
        };
        format!("{}: {held}", member.node_id)
    });
    let states = states.collect::<Vec<_>>().join("; ");
    match verdict {
        Verdict::Same => tracing::info!(
            index,
            states,
            "the managers that answered hold the same state"
        ),
        Verdict::Different(_) => {
            let wrong = report.members.iter().filter(|member| member.differs);
            let wrong: Vec<_> = wrong.map(|member| member.node_id.as_str()).collect();
            tracing::error!(
                index,
                states,
                managers = wrong.join(", "),
                "these managers hold another state than the majority: stop them one after another and start \
                 them with --rejoin, which gets them a fresh copy"
            );
        }
        Verdict::NoMajority => tracing::error!(
            index,
            states,
            "the managers hold different states, and no majority the same: make a backup of each, compare \
             them with `swarm-db diff`, and restore the right one"
        ),
    }
}

#[tonic::async_trait]
impl Consistency for ConsistencyCheck {
    async fn fingerprint(
        &self,
        request: Request<FingerprintRequest>,
    ) -> Result<Response<FingerprintResponse>, Status> {
        let index = request.into_inner().index;
        let found = self.own.at(index, READ_TIMEOUT).await;
        let found = found.ok_or_else(|| {
            Status::not_found(format!("the state after entry {index} was not read here"))
        })?;
        Ok(Response::new(match found.fingerprint {
            Ok(fingerprint) => FingerprintResponse {
                fingerprint: fingerprint.0.to_vec(),
                error: String::new(),
            },
            Err(error) => FingerprintResponse {
                fingerprint: Vec::new(),
                error,
            },
        }))
    }
}

/// Asks the manager at an address.
pub async fn ask(security: Arc<SecurityConfig>, addr: String, index: u64) -> Answer {
    let asking = async {
        let channel = connect_manager(&security, &addr).await;
        let channel = channel.map_err(|error| error.to_string())?;
        let answer = ConsistencyClient::new(channel)
            .fingerprint(FingerprintRequest { index })
            .await;
        answer
            .map(Response::into_inner)
            .map_err(|status| status.message().to_owned())
    };
    let answer = tokio::time::timeout(ANSWER_TIMEOUT, asking).await;
    answer_of(answer.unwrap_or_else(|_| Err("it did not answer in time".to_owned())))
}

fn answer_of(told: Result<FingerprintResponse, String>) -> Answer {
    let answer = match told {
        Ok(answer) => answer,
        Err(error) => return Answer::Silent(error),
    };
    match <[u8; 32]>::try_from(answer.fingerprint) {
        Ok(fingerprint) => Answer::Holds(StateHash(fingerprint)),
        Err(_) if answer.error.is_empty() => Answer::Silent("its answer says nothing".to_owned()),
        Err(_) => Answer::Damaged(answer.error),
    }
}

#[cfg(test)]
mod tests {
    //! Three managers with stores of their own that apply one log, and what the leader makes of it.

    use parking_lot::Mutex;
    use tokio_util::sync::CancellationToken;
    use tonic::service::Routes;

    use super::*;
    use crate::api::roles::Role;
    use crate::api::types::{Annotations, Service, ServiceSpec};
    use crate::identity::auth::authorize::Authorizer;
    use crate::identity::testutil::TestCluster;
    use crate::services::server::{bind_remote, serve};
    use crate::storage::inspect::state_hash::FingerprintTaker;
    use crate::storage::inspect::state_hash::tests::overwrite;
    use crate::storage::testutil::TestStore;
    use crate::storage::{CommittedEntry, Payload, StoreError};

    fn holds(number: u8) -> Answer {
        Answer::Holds(StateHash([number; 32]))
    }

    #[test]
    fn the_majority_of_all_members_is_the_truth() {
        let damaged = || Answer::Damaged("bad row".into());
        let silent = || Answer::Silent("away".into());
        let truth = Verdict::Different(StateHash([1; 32]));
        let cases = [
            (vec![holds(1), holds(1), holds(1)], Verdict::Same),
            (vec![holds(1), silent(), silent()], Verdict::Same),
            (vec![holds(2), holds(1), holds(1)], truth),
            (vec![holds(1), damaged(), holds(1)], truth),
            (vec![holds(1), holds(2), holds(3)], Verdict::NoMajority),
            (vec![holds(1), holds(2)], Verdict::NoMajority),
            // One of three is no majority, even if nobody contradicts it.
            (vec![holds(1), damaged(), silent()], Verdict::NoMajority),
            (vec![damaged(), silent(), silent()], Verdict::NoMajority),
            (
                vec![holds(1), holds(1), holds(2), silent(), silent()],
                Verdict::NoMajority,
            ),
        ];
        for (answers, verdict) in cases {
            assert_eq!(Verdict::of(&answers), verdict, "{answers:?}");
        }
    }

    /// One manager's state.
    struct Replica {
        store: TestStore,
        own: Fingerprints,
        taker: FingerprintTaker,
    }

    impl Replica {
        fn new(store: TestStore) -> Replica {
            let (own, taker) = Fingerprints::start(&store);
            Replica { store, own, taker }
        }
    }

    /// The first replica leads; what it commits the others apply when they are asked.
    struct Group {
        replicas: Vec<Replica>,
        transfers: Mutex<u32>,
    }

    impl Group {
        async fn new() -> Arc<Group> {
            let others = (0..2).map(|_| TestStore::without_proposer());
            let stores = std::iter::once(TestStore::new()).chain(others);
            let group = Group {
                replicas: stores.map(Replica::new).collect(),
                transfers: Mutex::new(0),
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
            group.follow();
            Arc::new(group)
        }

        fn follow(&self) {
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

        async fn compare(self: &Arc<Group>) -> (bool, ConsistencyReport) {
            let check =
                ConsistencyCheck::new(Arc::new(Shared(self.clone())), self.replicas[0].own.clone());
            let leads = check.compare(&self.replicas[0].store).await.unwrap();
            (leads, check.report().unwrap())
        }

        async fn stop(self: Arc<Group>) {
            for replica in Arc::into_inner(self).unwrap().replicas {
                replica.taker.stop().await;
            }
        }
    }

    struct Shared(Arc<Group>);

    impl Peers for Shared {
        fn raft_id(&self) -> u64 {
            1
        }

        fn members(&self) -> Option<Vec<Member>> {
            let members = (1..=3).map(|id| Member {
                raft_id: id,
                node_id: format!("n{id}"),
                addr: String::new(),
                leader: id == 1,
                learner: false,
                reachable: true,
            });
            Some(members.collect())
        }

        /// As over the network, but for the network.
        fn ask(&self, member: &Member, index: u64) -> BoxFuture<'static, Answer> {
            self.0.follow();
            let own = self.0.replicas[member.raft_id as usize - 1].own.clone();
            let answering = ConsistencyCheck::new(Arc::new(Shared(self.0.clone())), own);
            Box::pin(async move {
                let request = Request::new(FingerprintRequest { index });
                let told = answering.fingerprint(request).await;
                answer_of(
                    told.map(Response::into_inner)
                        .map_err(|status| status.to_string()),
                )
            })
        }

        fn transfer(&self) -> BoxFuture<'static, Result<(), RaftError>> {
            *self.0.transfers.lock() += 1;
            Box::pin(std::future::ready(Ok(())))
        }
    }

    fn wrong(report: &ConsistencyReport) -> Vec<&str> {
        let wrong = report.members.iter().filter(|member| member.differs);
        wrong.map(|member| member.node_id.as_str()).collect()
    }

    #[tokio::test]
    async fn a_leader_in_the_minority_steps_down() {
        let group = Group::new().await;
        let (leads, report) = group.compare().await;
        assert_eq!((leads, report.verdict.as_str()), (true, "same"));
        assert!(report.members.iter().all(|member| member.error.is_empty()));

        overwrite(&group.replicas[0].store, "b", "altered");
        let (leads, report) = group.compare().await;
        assert_eq!((leads, report.verdict.as_str()), (false, "different"));
        assert_eq!(wrong(&report), ["n1"]);
        assert_eq!(*group.transfers.lock(), 1);

        // A second one that was altered in another way: nobody knows the truth any more.
        overwrite(&group.replicas[1].store, "b", "altered otherwise");
        let (leads, report) = group.compare().await;
        assert_eq!((leads, report.verdict.as_str()), (true, "no majority"));
        let held = report.members.iter().map(|member| &member.fingerprint);
        assert_eq!(held.collect::<std::collections::BTreeSet<_>>().len(), 3);
        group.stop().await;
    }

    #[tokio::test]
    async fn a_follower_in_the_minority_is_named_and_the_leader_stays() {
        let group = Group::new().await;
        overwrite(&group.replicas[2].store, "a", "altered");
        let (leads, report) = group.compare().await;
        assert_eq!((leads, report.verdict.as_str()), (true, "different"));
        assert_eq!(wrong(&report), ["n3"]);
        group.stop().await;
    }

    /// Over a real connection: a manager is told, a worker is not.
    #[tokio::test]
    async fn only_managers_are_told_what_a_manager_holds() {
        let group = Group::new().await;
        let check = ConsistencyCheck::new(
            Arc::new(Shared(group.clone())),
            group.replicas[0].own.clone(),
        );
        check.compare(&group.replicas[0].store).await.unwrap();
        let index = check.report().unwrap().index;
        let found = check.own.newest().unwrap().fingerprint.unwrap();

        let cluster = TestCluster::new();
        let node = cluster.node("answers", Role::Manager);
        let remote = bind_remote("127.0.0.1:0".parse().unwrap()).await.unwrap();
        let addr = remote.local_addr().unwrap().to_string();
        let stop = CancellationToken::new();
        let authorizer = Arc::new(Authorizer::new(node.security.clone(), |_: &str| false));
        let routes = Routes::new(check.server());
        let serving = serve(
            remote,
            node.security.clone(),
            authorizer,
            None,
            routes,
            stop.clone(),
        );
        let serving = tokio::spawn(serving);
        let manager = cluster.node("asks", Role::Manager).security;
        let worker = cluster.node("works", Role::Worker).security;
        assert_eq!(
            ask(manager.clone(), addr.clone(), index).await,
            Answer::Holds(found)
        );
        // It is past, and was never marked.
        let unmarked = ask(manager, addr.clone(), index - 1).await;
        assert!(matches!(unmarked, Answer::Silent(_)), "{unmarked:?}");
        let refused = ask(worker, addr, index).await;
        assert!(matches!(refused, Answer::Silent(_)), "{refused:?}");
        stop.cancel();
        serving.await.unwrap().unwrap();
    }
}
