//! The choice of what a manager's pairing does to its Engine, as a pure function of the saved
//! [`PairRecord`], the Engine's state and the answers of the managers.
//!
//! # When an Engine leaves its swarm
//!
//! A leave deletes the containers of the Engine's tasks, and empties its swarm directory. Pairing
//! therefore asks for one in a single case: a backup has been restored on a new host, and Docker's
//! directory was copied there too. The Engine then has the key or the address of the old host, and
//! can only get new ones by joining again. All of the following must hold:
//!
//! - The Engine is a worker, has the recorded node ID, and has not just joined.
//! - It has another daemon ID than the recorded one, or advertises the address of another host.
//! - It has no container of a task, not even a stopped one.
//! - The leader has issued a *replacement token*, with which the Engine gets the same node ID again.
//!   The leader does that only for its own host, between a restore and the node's first assignments.
//! - The root CA key is not known to be locked, which would keep the Engine from joining again.
//!
//! The only other leave is the operator's. When the `swarmd` node leaves the cluster, or a failed
//! `docker swarm init` or `join` is undone, `Pairing::leave` takes the node's own Engine along, unless
//! that is a manager. Neither leave is forced, so a manager that is still starting refuses it too.
//!
//! # When an Engine joins
//!
//! An Engine that was paired and is now in no swarm joins again only if it still has its data.
//! Suppose that a server boots without Docker's disk. If the Engine joined as a new node, a database
//! could start there on an empty volume and take writes. So the pairing fails instead, and the node
//! stays down until the disk is back. An Engine that has its data but a new daemon ID waits too: it
//! may run on a clone, and must not take the tasks of the original. A restore is the exception to
//! both rules, because a new host is expected to differ, and a paused cluster starts no task.
//!
//! # Outcomes
//!
//! The first row that matches applies. The test `every_combination_follows_the_table` has the same
//! table with all its columns.
//!
//! | Engine | Condition | Decision |
//! |---|---|---|
//! | Manager | | Keep |
//! | Locked | It was paired before, and Engines may be managers | Unlock |
//! | Locked | | Keep |
//! | Worker | It is another node, has just joined, or shows no sign of a copy | Keep |
//! | Worker | Its containers cannot be listed | Refuse |
//! | Worker | It has containers of tasks, or the leader has no token for it | Keep |
//! | Worker | The leader does not answer, and the daemon ID is the recorded one | Keep |
//! | Worker | The leader does not answer, or the root CA key is locked | Refuse |
//! | Worker | | Leave, and join as the restored node |
//! | Inactive | It was paired before and fails [`check_data_root`], without a token or a pause | Refuse |
//! | Inactive | The root CA key is locked, or the leader does not answer | Refuse |
//! | Inactive | The leader has issued a token | Join as the restored node |
//! | Inactive | | Join as a new node |

use crate::node::daemon::pair_record::{PairRecord, Paired};

/// The result of a request or of a read from the disk, with the error as text.
pub(super) type Answer<T> = Result<T, String>;

/// A fact that costs a request or a read, and is gathered only if the decision depends on it.
#[derive(Debug, Clone, Default)]
pub(super) enum Fact<T> {
    #[default]
    Unasked,
    Asked(T),
}

impl<T> Fact<T> {
    /// Returns the fact, or else the question that yields it.
    fn or_ask(&self, question: Question) -> Result<&T, Question> {
        match self {
            Fact::Unasked => Err(question),
            Fact::Asked(value) => Ok(value),
        }
    }
}

/// A [`Fact`] that [`choose`] needs next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Question {
    TaskContainers,
    DataRoot,
    /// This request is also a write: with the token, the leader revokes the keys that the node has
    /// had so far. It must not be made for an Engine that would stay regardless of the answer.
    ReplacementToken,
    ManagerStatus,
}

/// The Engine's place in a swarm, which need not be this cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum EngineState {
    /// The Engine is in no swarm.
    Inactive,
    /// The Engine is a manager that waits for its unlock key. It reports no node ID meanwhile.
    Locked,
    /// The Engine is a worker, or its swarm node is starting or has failed. In the last two cases
    /// the ID may be empty.
    Worker {
        node_id: String,
    },
    Manager,
}

/// The state of this host's Engine.
#[derive(Debug, Clone)]
pub(super) struct EngineFacts {
    pub state: EngineState,
    pub daemon_id: String,
    /// Whether the Engine advertises an address that seems to belong to another host.
    pub has_foreign_address: bool,
    /// Whether `swarmd` runs with `--allow-engine-managers`.
    pub may_be_manager: bool,
    /// Whether the Engine has a container of a task, running or not.
    pub has_task_containers: Fact<Answer<bool>>,
    pub data_root: Fact<DataRootFacts>,
}

/// The contents of the Engine's data root, whose disk may fail or hang.
#[derive(Debug, Clone)]
pub(super) struct DataRootFacts {
    /// Whether an Engine that started on this data root now would be in a swarm.
    pub has_swarm_state: Answer<bool>,
    /// Whether the data root has the mark of the recorded node.
    pub has_mark: Answer<bool>,
}

/// The answers of the managers.
#[derive(Debug, Clone, Default)]
pub(super) struct LeaderFacts {
    /// The leader's replacement token, or `None` if this host has not just restored a backup.
    pub replacement_token: Fact<Answer<Option<String>>>,
    /// The status of the local manager, or `None` if that does not answer.
    pub status: Fact<Option<ManagerStatus>>,
}

/// The part of the local manager's status that pairing depends on.
#[derive(Debug, Clone, Copy)]
pub(super) struct ManagerStatus {
    /// Whether the cluster is paused after a restore.
    pub is_paused: bool,
    /// Whether this manager leads, but cannot decrypt the root CA key.
    pub is_ca_key_locked: bool,
}

/// The action on the Engine, before the leader is asked to record the pair.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Decision {
    /// Leave the Engine as it is.
    Keep,
    /// Give the Engine the cluster's unlock key.
    Unlock,
    /// Join with the cluster's worker token, which gives the Engine a new node ID.
    JoinAsNewNode,
    /// Remove any key that was copied from the old host, and join with this replacement token.
    JoinAsRestoredNode(String),
    /// Leave the swarm, and join with this replacement token.
    LeaveAndJoin(String),
    /// Change nothing, and fail this attempt to pair.
    Refuse(Refusal),
}

/// The reason why an attempt to pair fails.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Refusal {
    /// The data root was mounted after the Engine had started on the empty mount point.
    DataRootLate,
    /// The Engine has started without the data root that it was paired with.
    DataRootMissing,
    /// The data root has the mark, but the Engine has another daemon ID, as on a cloned host.
    DaemonChanged,
    /// The mark cannot be read, because of this error.
    DataRootUnreadable(String),
    /// The Engine would wait for its certificate until it timed out.
    CaKeyLocked,
    /// A request to the Engine or the leader has failed with this error.
    RequestFailed(String),
}

/// Decides what to do with the Engine.
///
/// Returns a [`Question`] if that depends on a fact which has not been asked for. The caller then
/// gathers that fact, and calls again. No question is returned twice, and none for a healthy pair,
/// which is checked every 30 seconds.
pub(super) fn choose(
    record: &PairRecord,
    engine: &EngineFacts,
    leader: &LeaderFacts,
) -> Result<Decision, Question> {
    match &engine.state {
        EngineState::Manager => Ok(Decision::Keep),
        // An Engine can become locked when it is promoted: it dials the address that it once joined
        // through, and if no manager is there, it restarts its swarm node and forgets the unlock key.
        EngineState::Locked if engine.may_be_manager && record.paired.is_some() => {
            Ok(Decision::Unlock)
        }
        EngineState::Locked => Ok(Decision::Keep),
        EngineState::Worker { node_id } => choose_for_worker(record, node_id, engine, leader),
        EngineState::Inactive => choose_for_inactive(record, engine, leader),
    }
}

/// Decides whether an Engine that is the worker `node_id` has to leave and join again.
fn choose_for_worker(
    record: &PairRecord,
    node_id: &str,
    engine: &EngineFacts,
    leader: &LeaderFacts,
) -> Result<Decision, Question> {
    // Another node was joined by hand, or belongs to another swarm. The leader can tell which.
    if !record.is_node(node_id) || record.is_joining {
        return Ok(Decision::Keep);
    }

    let is_same_daemon = record.is_daemon(&engine.daemon_id);
    if is_same_daemon && !engine.has_foreign_address {
        return Ok(Decision::Keep);
    }

    // The Engine seems to run on a copy of another host's directory.
    match engine
        .has_task_containers
        .or_ask(Question::TaskContainers)?
    {
        Ok(false) => {}
        Ok(true) => return Ok(Decision::Keep),
        Err(error) => return Ok(Decision::Refuse(Refusal::RequestFailed(error.clone()))),
    }

    // If the leader does not answer, an Engine that was paired here before keeps its membership.
    // For an unknown Engine the attempt must fail: a completed pairing would record that Engine as
    // known, and it would never be made to rejoin.
    let token = match leader
        .replacement_token
        .or_ask(Question::ReplacementToken)?
    {
        Ok(Some(token)) => token,
        Ok(None) => return Ok(Decision::Keep),
        Err(_) if is_same_daemon => return Ok(Decision::Keep),
        Err(error) => return Ok(Decision::Refuse(Refusal::RequestFailed(error.clone()))),
    };

    let status = leader.status.or_ask(Question::ManagerStatus)?;
    if status.is_some_and(|status| status.is_ca_key_locked) {
        return Ok(Decision::Refuse(Refusal::CaKeyLocked));
    }
    Ok(Decision::LeaveAndJoin(token.clone()))
}

/// Decides whether an Engine that is in no swarm may join, and as which node.
fn choose_for_inactive(
    record: &PairRecord,
    engine: &EngineFacts,
    leader: &LeaderFacts,
) -> Result<Decision, Question> {
    let token = leader
        .replacement_token
        .or_ask(Question::ReplacementToken)?;
    let status = leader.status.or_ask(Question::ManagerStatus)?;

    // Only a restore expects the Engine to have a new data root. A backup from the middle of a
    // migration has no pair, and so gets a pause but no token.
    let is_restore = matches!(token, Ok(Some(_))) || status.is_some_and(|status| status.is_paused);
    if !is_restore && let Some(paired) = &record.paired {
        let data_root = engine.data_root.or_ask(Question::DataRoot)?;
        if let Err(refusal) = check_data_root(paired, &engine.daemon_id, data_root) {
            return Ok(Decision::Refuse(refusal));
        }
    }

    // A manager that has not given its status gets the benefit of the doubt. If it is down, the
    // join itself reports that.
    if status.is_some_and(|status| status.is_ca_key_locked) {
        return Ok(Decision::Refuse(Refusal::CaKeyLocked));
    }

    // Without the leader's answer, a restored host could lose its node ID, and with it its homes.
    Ok(match token {
        Ok(Some(token)) => Decision::JoinAsRestoredNode(token.clone()),
        Ok(None) => Decision::JoinAsNewNode,
        Err(error) => Decision::Refuse(Refusal::RequestFailed(error.clone())),
    })
}

/// Fails if an Engine that is in no swarm has not started on the data of the last pairing. The pair
/// of a `swarmd` worker has no other rule, since it cannot ask for a token or a pause.
pub(super) fn check_data_root(
    paired: &Paired,
    daemon_id: &str,
    data_root: &DataRootFacts,
) -> Result<(), Refusal> {
    // A disk that was mounted late has the mark, but the Engine knows none of its volumes. If the
    // swarm state cannot be read, the daemon ID and the mark decide.
    if data_root.has_swarm_state == Ok(true) {
        return Err(Refusal::DataRootLate);
    }
    check_identity(paired, daemon_id, &data_root.has_mark)
}

/// Fails unless the Engine is that of the last pairing, on the same data root. It may have lost its
/// swarm state. If no mark was recorded, only the daemon ID can be compared.
pub(super) fn check_identity(
    paired: &Paired,
    daemon_id: &str,
    has_mark: &Answer<bool>,
) -> Result<(), Refusal> {
    // Current Engines keep their daemon ID in the data root, so a missing disk changes it too. The
    // mark only tells which of the two has happened.
    if !paired.is_daemon(daemon_id) {
        return Err(match has_mark {
            Ok(true) => Refusal::DaemonChanged,
            Ok(false) | Err(_) => Refusal::DataRootMissing,
        });
    }
    if !paired.is_marked {
        return Ok(());
    }

    match has_mark {
        Ok(true) => Ok(()),
        Ok(false) => Err(Refusal::DataRootMissing),
        Err(error) => Err(Refusal::DataRootUnreadable(error.clone())),
    }
}

#[cfg(test)]
mod tests {
    use Known::{No, Unknown, Yes};
    use State::{Inactive, Locked, Manager, OtherWorker, OwnWorker};

    use super::*;

    const TOKEN: &str = "replacement token";

    /// A fact that may be unknown, because a request or a read has failed.
    #[derive(Debug, Clone, Copy, PartialEq)]
    enum Known {
        Yes,
        No,
        Unknown,
    }

    impl Known {
        fn answer(self, error: &str) -> Answer<bool> {
            match self {
                Yes => Ok(true),
                No => Ok(false),
                Unknown => Err(error.to_owned()),
            }
        }
    }

    /// An [`EngineState`]. `OwnWorker` has the node ID that is recorded, if any is.
    #[derive(Debug, Clone, Copy, PartialEq)]
    enum State {
        Inactive,
        Locked,
        OwnWorker,
        OtherWorker,
        Manager,
    }

    /// One combination of all the facts, whether or not the decision asks for them.
    #[derive(Debug, Clone, Copy)]
    struct Case {
        state: State,
        was_paired: bool,
        was_marked: bool,
        is_joining: bool,
        /// `Unknown` if no daemon ID was recorded.
        same_daemon: Known,
        foreign_address: bool,
        may_be_manager: bool,
        containers: Known,
        swarm_state: Known,
        mark: Known,
        token: Known,
        /// This and `ca_locked` are `Unknown` together, if the manager gives no status.
        paused: Known,
        ca_locked: Known,
    }

    /// Calls `check` with every case, its decision, and the questions that were asked on the way.
    fn for_every_case(mut check: impl FnMut(&Case, &Decision, &[Question])) {
        const BOOLS: [bool; 2] = [false, true];
        const KNOWNS: [Known; 3] = [Yes, No, Unknown];
        const STATES: [State; 5] = [Inactive, Locked, OwnWorker, OtherWorker, Manager];
        const STATUSES: [(Known, Known); 5] = [
            (No, No),
            (No, Yes),
            (Yes, No),
            (Yes, Yes),
            (Unknown, Unknown),
        ];

        /// Removes the lowest digit from `number`, and returns the value that this digit selects.
        fn pick<T: Copy>(number: &mut usize, values: &[T]) -> T {
            let value = values[*number % values.len()];
            *number /= values.len();
            value
        }

        // Count with one digit for each fact, until a number has a digit left over.
        for mut number in 0.. {
            let digits = &mut number;
            let (paused, ca_locked) = pick(digits, &STATUSES);
            let case = Case {
                state: pick(digits, &STATES),
                was_paired: pick(digits, &BOOLS),
                was_marked: pick(digits, &BOOLS),
                is_joining: pick(digits, &BOOLS),
                same_daemon: pick(digits, &KNOWNS),
                foreign_address: pick(digits, &BOOLS),
                may_be_manager: pick(digits, &BOOLS),
                containers: pick(digits, &KNOWNS),
                swarm_state: pick(digits, &KNOWNS),
                mark: pick(digits, &KNOWNS),
                token: pick(digits, &KNOWNS),
                paused,
                ca_locked,
            };
            if number > 0 {
                return;
            }

            let (decision, questions) = case.decide();
            check(&case, &decision, &questions);
        }
    }

    impl Case {
        fn record(&self) -> PairRecord {
            let paired = Paired {
                node_id: "own".into(),
                daemon_id: match self.same_daemon {
                    Yes => Some("daemon".into()),
                    No => Some("former daemon".into()),
                    Unknown => None,
                },
                is_marked: self.was_marked,
            };
            PairRecord {
                paired: self.was_paired.then_some(paired),
                data_root: None,
                is_joining: self.is_joining,
            }
        }

        fn engine(&self) -> EngineFacts {
            let worker = |id: &str| EngineState::Worker { node_id: id.into() };
            EngineFacts {
                state: match self.state {
                    Inactive => EngineState::Inactive,
                    Locked => EngineState::Locked,
                    OwnWorker => worker("own"),
                    OtherWorker => worker("other"),
                    Manager => EngineState::Manager,
                },
                daemon_id: "daemon".into(),
                has_foreign_address: self.foreign_address,
                may_be_manager: self.may_be_manager,
                has_task_containers: Fact::Unasked,
                data_root: Fact::Unasked,
            }
        }

        /// Answers the questions of [`choose`] until it decides.
        fn decide(&self) -> (Decision, Vec<Question>) {
            let record = self.record();
            let mut engine = self.engine();
            let mut leader = LeaderFacts::default();

            let mut questions = Vec::new();
            loop {
                let question = match choose(&record, &engine, &leader) {
                    Ok(decision) => return (decision, questions),
                    Err(question) => question,
                };
                assert!(
                    !questions.contains(&question),
                    "{question:?} again: {self:?}"
                );
                questions.push(question);

                match question {
                    Question::TaskContainers => {
                        engine.has_task_containers = Fact::Asked(self.containers.answer("engine"));
                    }
                    Question::DataRoot => {
                        engine.data_root = Fact::Asked(DataRootFacts {
                            has_swarm_state: self.swarm_state.answer("swarm directory"),
                            has_mark: self.mark.answer("mark"),
                        });
                    }
                    Question::ReplacementToken => {
                        let is_issued = self.token.answer("leader");
                        let token = is_issued.map(|is_issued| is_issued.then(|| TOKEN.into()));
                        leader.replacement_token = Fact::Asked(token);
                    }
                    Question::ManagerStatus => {
                        let status = ManagerStatus {
                            is_paused: self.paused == Yes,
                            is_ca_key_locked: self.ca_locked == Yes,
                        };
                        leader.status = Fact::Asked((self.paused != Unknown).then_some(status));
                    }
                }
            }
        }
    }

    fn joins(decision: &Decision) -> bool {
        matches!(
            decision,
            Decision::JoinAsNewNode | Decision::JoinAsRestoredNode(_) | Decision::LeaveAndJoin(_)
        )
    }

    /// The outcome of each case. The first row that matches applies.
    #[rustfmt::skip]
    fn table(case: &Case) -> Decision {
        use Decision::*;
        use Refusal::*;

        let is_checked = case.was_paired && case.token != Yes && case.paused != Yes;
        match *case {
            Case { state: Manager | OtherWorker, .. } => Keep,

            Case { state: Locked, was_paired: true, may_be_manager: true, .. } => Unlock,
            Case { state: Locked, .. } => Keep,

            Case { state: OwnWorker, was_paired: false, .. } => Keep,
            Case { state: OwnWorker, is_joining: true, .. } => Keep,
            Case { state: OwnWorker, same_daemon: Yes, foreign_address: false, .. } => Keep,
            Case { state: OwnWorker, containers: Unknown, .. } => Refuse(RequestFailed("engine".into())),
            Case { state: OwnWorker, containers: Yes, .. } => Keep,
            Case { state: OwnWorker, token: No, .. } => Keep,
            Case { state: OwnWorker, token: Unknown, same_daemon: Yes, .. } => Keep,
            Case { state: OwnWorker, token: Unknown, .. } => Refuse(RequestFailed("leader".into())),
            Case { state: OwnWorker, ca_locked: Yes, .. } => Refuse(CaKeyLocked),
            Case { state: OwnWorker, .. } => LeaveAndJoin(TOKEN.into()),

            // Only inactive Engines remain.
            Case { swarm_state: Yes, .. } if is_checked => Refuse(DataRootLate),
            Case { same_daemon: No | Unknown, mark: Yes, .. } if is_checked => Refuse(DaemonChanged),
            Case { same_daemon: No | Unknown, .. } if is_checked => Refuse(DataRootMissing),
            Case { was_marked: true, mark: No, .. } if is_checked => Refuse(DataRootMissing),
            Case { was_marked: true, mark: Unknown, .. } if is_checked => Refuse(DataRootUnreadable("mark".into())),
            Case { ca_locked: Yes, .. } => Refuse(CaKeyLocked),
            Case { token: Unknown, .. } => Refuse(RequestFailed("leader".into())),
            Case { token: Yes, .. } => JoinAsRestoredNode(TOKEN.into()),
            Case { token: No, .. } => JoinAsNewNode,
        }
    }

    #[test]
    fn every_combination_follows_the_table() {
        let mut count = 0;
        for_every_case(|case, decision, _| {
            assert_eq!(*decision, table(case), "{case:?}");
            count += 1;
        });
        assert_eq!(count, 194_400);
    }

    #[test]
    fn engine_without_its_mark_or_daemon_id_joins_only_in_a_restore() {
        for_every_case(|case, decision, _| {
            let lacks_mark = case.was_marked && case.mark != Yes;
            if case.was_paired && (lacks_mark || case.same_daemon != Yes) && joins(decision) {
                assert!(case.token == Yes || case.paused == Yes, "{case:?}");
            }
        });
    }

    /// That includes an Engine without a recorded mark, for which the daemon ID decides.
    #[test]
    fn engine_that_is_new_or_has_lost_only_its_swarm_state_joins() {
        for_every_case(|case, decision, _| {
            let has_mark = case.mark == Yes || !case.was_marked;
            let has_data = case.same_daemon == Yes && has_mark && case.swarm_state == No;
            let can_join = case.state == Inactive && case.token == No && case.ca_locked != Yes;
            if can_join && (has_data || !case.was_paired) {
                assert_eq!(*decision, Decision::JoinAsNewNode, "{case:?}");
            }
        });
    }

    #[test]
    fn data_root_that_has_the_mark_is_never_called_missing() {
        for_every_case(|case, decision, _| {
            if *decision == Decision::Refuse(Refusal::DataRootMissing) {
                assert_ne!(case.mark, Yes, "{case:?}");
            }
        });
    }

    #[test]
    fn only_a_paired_worker_without_task_containers_leaves_and_only_with_a_token() {
        for_every_case(|case, decision, _| {
            if let Decision::LeaveAndJoin(token) = decision {
                assert!(case.token == Yes && token == TOKEN, "{case:?}");
                assert!(case.state == OwnWorker && case.was_paired, "{case:?}");
                assert_eq!(case.containers, No, "{case:?}");
                // Otherwise an Engine would leave again after each join.
                assert!(!case.is_joining, "{case:?}");
            }
        });
    }

    #[test]
    fn restored_host_joins_as_the_same_node_whatever_its_disk_holds() {
        for_every_case(|case, decision, _| {
            if *decision == Decision::JoinAsNewNode {
                assert_eq!(case.token, No, "{case:?}");
            }
            if case.state == Inactive && case.token == Yes && case.ca_locked != Yes {
                let expected = Decision::JoinAsRestoredNode(TOKEN.into());
                assert_eq!(*decision, expected, "{case:?}");
            }
        });
    }

    #[test]
    fn no_engine_joins_or_leaves_while_it_could_get_no_certificate() {
        for_every_case(|case, decision, _| {
            assert!(case.ca_locked != Yes || !joins(decision), "{case:?}");
        });
    }

    /// The request for a token revokes the key of the paired Engine.
    #[test]
    fn no_token_is_requested_for_an_engine_that_has_to_stay() {
        for_every_case(|case, _, questions| {
            if questions.contains(&Question::ReplacementToken) && case.state != Inactive {
                assert!(case.state == OwnWorker && case.containers == No, "{case:?}");
            }
        });
    }

    /// The second kind of Engine was joined by hand, or belongs to another swarm.
    #[test]
    fn healthy_pair_and_unknown_member_are_kept_without_a_request() {
        for_every_case(|case, decision, questions| {
            let is_healthy =
                case.state == OwnWorker && case.same_daemon == Yes && !case.foreign_address;
            if is_healthy || matches!(case.state, OtherWorker | Manager) {
                assert_eq!(*decision, Decision::Keep, "{case:?}");
                assert_eq!(questions, [], "{case:?}");
            }
        });
    }
}
