//! What one node has been told to run, and the changes that bring it up to date.
//!
//! An [`AssignmentSet`] belongs to one stream. It is fed the tasks of the node as they change and
//! collects the changes the agent must hear of, keyed by object, so that of several changes to one
//! object only the last is sent. Secrets and configs travel with the tasks that use them: they are
//! sent with the first user and taken back with the last.
//!
//! It keeps a fingerprint of each task and not the task, so it stays small for a node that has run
//! thousands, and it can be fed the whole set again at any time to find out what it missed.
//!
//! Driver secrets get their values just before a message is sent. Volumes are not sent.
//!
//! The stream of assignments: everything a node has to run, then what changes.
//!
//! The first message is complete and taken from one consistent view, and every later one continues
//! the one before without a gap: agents that see a gap open the stream again and again. Whoever
//! falls behind the store is compared with a new view, and the difference is sent as one more
//! message of the same chain.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use prost::Message as _;
use ring::digest::{SHA256, digest};

use super::active::ActiveTerm;
use super::batching::Batching;
use super::counters::add;
use super::driver_secrets::DriverSecrets;
use super::error::DispatcherError;
use super::feed::{Feed, Outbox, feed};
use super::session::OpenStream;
use super::writes::observed;
use crate::api::types::assignment::Item;
use crate::api::types::assignment_change::AssignmentAction;
use crate::api::types::assignments_message::Type as MessageType;
use crate::api::types::task_spec::Runtime;
use crate::api::types::{
    Assignment, AssignmentChange, AssignmentsMessage, Config, ResourceType, Secret, Task, TaskState,
};
use crate::storage::{
    Action, By, Change, EventBatch, Interest, ReadTx, RecvError, Store, StoreError, Subscription,
};

/// Where secrets and configs come from.
pub trait Payloads {
    /// The secret, or `None` if there is none of that ID.
    fn secret(&self, id: &str) -> Result<Option<Arc<Secret>>, StoreError>;
    /// The config, or `None` if there is none of that ID.
    fn config(&self, id: &str) -> Result<Option<Arc<Config>>, StoreError>;
}

/// Kinds of objects in a message, in the order in which agents apply them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Kind {
    Secret,
    Config,
    Task,
}

/// An object that a message can speak of.
type Key = (Kind, Arc<str>);

enum Pending {
    Task(Arc<Task>),
    Secret(Arc<Secret>),
    Config(Arc<Config>),
    Remove,
}

/// Identifies a task's content apart from `meta` and `status`.
pub type Fingerprint = [u8; 16];

/// A task the agent knows of.
struct Known {
    fingerprint: Fingerprint,
    dependencies: BTreeSet<Key>,
}

/// See the module's comment.
#[derive(Default)]
pub struct AssignmentSet {
    tasks: HashMap<Arc<str>, Known>,
    /// The tasks that use a secret or config.
    users: HashMap<Key, HashSet<Arc<str>>>,
    pending: BTreeMap<Key, Pending>,
    /// Number of the last message.
    sequence: u64,
}

impl AssignmentSet {
    /// Takes note of a task of this node as it is now. Says whether the agent must hear of it.
    pub fn update(
        &mut self,
        task: &Arc<Task>,
        payloads: &impl Payloads,
    ) -> Result<bool, StoreError> {
        let state = observed(task);
        if state < TaskState::Assigned as i32 {
            return Ok(false);
        }
        let fingerprint = fingerprint(task);
        let live = state <= TaskState::Running as i32;
        let Some((id, mut known)) = self.tasks.remove_entry(task.id.as_str()) else {
            return self.add(task, fingerprint, live, payloads).map(|()| true);
        };
        let same = known.fingerprint == fingerprint;
        let resend = !same || state == TaskState::Assigned as i32;
        if resend {
            let pending = Pending::Task(Arc::clone(task));
            self.pending.insert((Kind::Task, Arc::clone(&id)), pending);
        }
        let mut unused = BTreeSet::new();
        if !same {
            let dependencies = dependencies(task);
            unused = known
                .dependencies
                .difference(&dependencies)
                .cloned()
                .collect();
            known = Known {
                fingerprint,
                dependencies,
            };
        }
        if live && !same {
            self.acquire(&id, &known.dependencies, payloads)?;
        }
        let mut released = self.release(&id, &unused);
        if !live {
            released |= self.release(&id, &known.dependencies);
        }
        self.tasks.insert(id, known);
        Ok(resend || released)
    }

    /// Takes note that a task is gone. Says whether the agent must hear of it.
    pub fn remove(&mut self, task_id: &str) -> bool {
        let Some((id, known)) = self.tasks.remove_entry(task_id) else {
            return false;
        };
        self.release(&id, &known.dependencies);
        self.pending.insert((Kind::Task, id), Pending::Remove);
        true
    }

    /// Brings the set up to date with all tasks of the node, after changes were missed. Says
    /// whether the agent must hear of anything.
    pub fn resynchronise(
        &mut self,
        tasks: &[Arc<Task>],
        payloads: &impl Payloads,
    ) -> Result<bool, StoreError> {
        let present: HashSet<&str> = tasks.iter().map(|task| task.id.as_str()).collect();
        let known = self.tasks.keys();
        let gone: Vec<Arc<str>> = known
            .filter(|id| !present.contains(&***id))
            .cloned()
            .collect();
        let mut relevant = false;
        for id in gone {
            relevant |= self.remove(&id);
        }
        for task in tasks {
            relevant |= self.update(task, payloads)?;
        }
        Ok(relevant)
    }

    /// The message with everything collected since the last one. The first message of a set is
    /// complete, every other one continues the one before.
    pub fn take_message(&mut self) -> AssignmentsMessage {
        let (kind, applies_to) = match self.sequence {
            0 => (MessageType::Complete, String::new()),
            previous => (MessageType::Incremental, previous.to_string()),
        };
        self.sequence += 1;
        AssignmentsMessage {
            r#type: kind as i32,
            applies_to,
            results_in: self.sequence.to_string(),
            changes: std::mem::take(&mut self.pending)
                .into_iter()
                .map(|(key, pending)| change(key, pending))
                .collect(),
        }
    }

    fn add(
        &mut self,
        task: &Arc<Task>,
        fingerprint: Fingerprint,
        live: bool,
        payloads: &impl Payloads,
    ) -> Result<(), StoreError> {
        let id: Arc<str> = Arc::from(task.id.as_str());
        let dependencies = dependencies(task);
        if live {
            self.acquire(&id, &dependencies, payloads)?;
        }
        let pending = Pending::Task(Arc::clone(task));
        self.pending.insert((Kind::Task, Arc::clone(&id)), pending);
        let known = Known {
            fingerprint,
            dependencies,
        };
        self.tasks.insert(id, known);
        Ok(())
    }

    /// Makes a task a user of its dependencies, and sends those that nobody used before.
    fn acquire(
        &mut self,
        task_id: &Arc<str>,
        dependencies: &BTreeSet<Key>,
        payloads: &impl Payloads,
    ) -> Result<(), StoreError> {
        for key in dependencies {
            let first = !self.users.contains_key(key);
            if first && let Some(pending) = fetch(key, payloads)? {
                self.pending.insert(key.clone(), pending);
            }
            let users = self.users.entry(key.clone()).or_default();
            users.insert(Arc::clone(task_id));
        }
        Ok(())
    }

    /// Ends the use of a task's dependencies, and takes back those that nobody uses any more, also
    /// those that were never sent. Says whether there were any.
    ///
    /// A task that is found dead when the stream begins never used anything; its dependencies are
    /// still taken back at its next change, because an agent may hold them from before.
    fn release(&mut self, task_id: &Arc<str>, dependencies: &BTreeSet<Key>) -> bool {
        let mut released = false;
        for key in dependencies {
            if let Some(users) = self.users.get_mut(key) {
                users.remove(task_id);
                if !users.is_empty() {
                    continue;
                }
                self.users.remove(key);
            }
            self.pending.insert(key.clone(), Pending::Remove);
            released = true;
        }
        released
    }
}

fn fetch(key: &Key, payloads: &impl Payloads) -> Result<Option<Pending>, StoreError> {
    let (kind, id) = key;
    Ok(match kind {
        Kind::Secret => payloads.secret(id)?.map(Pending::Secret),
        Kind::Config => payloads.config(id)?.map(Pending::Config),
        Kind::Task => None,
    })
}

/// Secrets and configs that a task uses.
fn dependencies(task: &Task) -> BTreeSet<Key> {
    let mut found = BTreeSet::new();
    let Some(spec) = &task.spec else {
        return found;
    };
    for reference in &spec.resource_references {
        let kind = match reference.resource_type() {
            ResourceType::Secret => Kind::Secret,
            ResourceType::Config => Kind::Config,
            ResourceType::Task | ResourceType::Volume => continue,
        };
        found.insert((kind, Arc::from(reference.resource_id.as_str())));
    }
    if let Some(Runtime::Container(container)) = &spec.runtime {
        let secrets = container
            .secrets
            .iter()
            .map(|secret| (Kind::Secret, &secret.secret_id));
        let configs = container
            .configs
            .iter()
            .map(|config| (Kind::Config, &config.config_id));
        found.extend(
            secrets
                .chain(configs)
                .map(|(kind, id)| (kind, Arc::from(id.as_str()))),
        );
    }
    found
}

/// A task's content apart from what changes without concern to the agent.
pub fn fingerprint(task: &Task) -> Fingerprint {
    let content = Task {
        meta: None,
        status: None,
        ..task.clone()
    };
    let mut fingerprint = Fingerprint::default();
    let digest = digest(&SHA256, &content.encode_to_vec());
    let (head, _) = digest.as_ref().split_at(fingerprint.len());
    fingerprint.copy_from_slice(head);
    fingerprint
}

fn change(key: Key, pending: Pending) -> AssignmentChange {
    let (kind, id) = key;
    let id = id.to_string();
    let (item, action) = match pending {
        Pending::Task(task) => (
            Item::Task(Arc::unwrap_or_clone(task)),
            AssignmentAction::Update,
        ),
        Pending::Secret(secret) => (
            Item::Secret(Arc::unwrap_or_clone(secret)),
            AssignmentAction::Update,
        ),
        Pending::Config(config) => (
            Item::Config(Arc::unwrap_or_clone(config)),
            AssignmentAction::Update,
        ),
        Pending::Remove => (bare(kind, id), AssignmentAction::Remove),
    };
    AssignmentChange {
        assignment: Some(Assignment { item: Some(item) }),
        action: action as i32,
    }
}

/// An object of which only the ID is told.
fn bare(kind: Kind, id: String) -> Item {
    match kind {
        Kind::Secret => Item::Secret(Secret {
            id,
            ..Default::default()
        }),
        Kind::Config => Item::Config(Config {
            id,
            ..Default::default()
        }),
        Kind::Task => Item::Task(Task {
            id,
            ..Default::default()
        }),
    }
}

/// Starts the stream of assignments of a session.
pub fn start(
    active: &Arc<ActiveTerm>,
    session: OpenStream,
) -> Result<Feed<AssignmentsMessage>, DispatcherError> {
    let (set, events) = view_and_watch(&active.store, &session.node_id, |tx, tasks| {
        let mut set = AssignmentSet::default();
        for task in tasks {
            set.update(&task, tx)?;
        }
        Ok(set)
    });
    let stream = AssignmentStream {
        set: set?,
        driver_secrets: DriverSecrets::default(),
        events,
        batching: Batching::new(active.settings.assignment_events_max),
        node_id: Arc::clone(&session.node_id),
        active: Arc::clone(active),
    };
    let (outbox, feed) = feed();
    active.tracker.spawn(run(session, stream, outbox));
    Ok(feed)
}

async fn run(
    session: OpenStream,
    mut stream: AssignmentStream,
    outbox: Outbox<AssignmentsMessage>,
) {
    let refusal = tokio::select! {
        biased;
        () = outbox.closed() => return,
        end = session.ended() => end.refusal(),
        refusal = stream.follow(&outbox) => refusal,
    };
    outbox.end(refusal);
}

struct AssignmentStream {
    active: Arc<ActiveTerm>,
    node_id: Arc<str>,
    set: AssignmentSet,
    driver_secrets: DriverSecrets,
    /// Changes of the node's tasks.
    events: Subscription,
    batching: Batching,
}

impl AssignmentStream {
    /// Sends the complete set and then the changes. Ends when it cannot go on.
    async fn follow(&mut self, outbox: &Outbox<AssignmentsMessage>) -> DispatcherError {
        self.send(outbox).await;
        loop {
            let handled = tokio::select! {
                biased;
                () = self.batching.due() => {
                    self.send(outbox).await;
                    Ok(())
                }
                batch = self.events.recv() => self.handle(batch, outbox).await,
            };
            if let Err(refusal) = handled {
                return refusal;
            }
        }
    }

    async fn handle(
        &mut self,
        batch: Result<EventBatch, RecvError>,
        outbox: &Outbox<AssignmentsMessage>,
    ) -> Result<(), DispatcherError> {
        let batch = match batch {
            Ok(batch) => batch,
            Err(RecvError::Lagged(_)) => return self.catch_up(outbox).await,
            Err(RecvError::Closed) => return Err(DispatcherError::Stopped),
        };
        for change in &batch.changes {
            if self.note(change)? && self.batching.count(&self.active.pace) {
                self.send(outbox).await;
            }
        }
        Ok(())
    }

    /// Takes one change into the set. Says whether the agent must hear of it.
    fn note(&mut self, change: &Change) -> Result<bool, DispatcherError> {
        let Some(task) = change.get::<Task>() else {
            return Ok(false);
        };
        let here = task.node_id.as_str() == &*self.node_id;
        match change.action {
            // Tasks are never created as assigned.
            Action::Create => Ok(false),
            Action::Update if here => Ok(self.set.update(task, &self.active.store)?),
            Action::Update | Action::Remove => Ok(self.set.remove(&task.id)),
        }
    }

    /// Sends what was missed, as one message.
    async fn catch_up(
        &mut self,
        outbox: &Outbox<AssignmentsMessage>,
    ) -> Result<(), DispatcherError> {
        let set = &mut self.set;
        let (relevant, events) = view_and_watch(&self.active.store, &self.node_id, |tx, tasks| {
            set.resynchronise(&tasks, tx)
        });
        self.events = events;
        if relevant? {
            self.send(outbox).await;
        }
        Ok(())
    }

    async fn send(&mut self, outbox: &Outbox<AssignmentsMessage>) {
        self.batching.sent();
        let mut message = self.set.take_message();
        let drivers = &self.active.settings.secret_drivers;
        let in_use = |secret_id: &str| self.set.users.get(&(Kind::Secret, secret_id.into()));
        // Boxed, so that thousands of idle streams do not each hold space for a plugin call.
        Box::pin(
            self.driver_secrets
                .resolve(&mut message.changes, in_use, drivers),
        )
        .await;
        add(&self.active.counters.assignment_messages, 1);
        add(
            &self.active.counters.assignment_changes,
            message.changes.len(),
        );
        // A reader that left ends the stream elsewhere.
        outbox.send(message).await;
    }
}

/// Works on all tasks of a node. The subscription continues where the view ends.
fn view_and_watch<R>(
    store: &Store,
    node_id: &str,
    work: impl FnOnce(&ReadTx, Vec<Arc<Task>>) -> Result<R, StoreError>,
) -> (Result<R, StoreError>, Subscription) {
    let interests = [Interest::TaskNode(node_id.to_owned())];
    store.view_and_watch(&interests, |tx| {
        let tasks = tx.find::<Task>(By::NodeId(node_id.to_owned()))?;
        work(tx, tasks)
    })
}

impl Payloads for ReadTx {
    fn secret(&self, id: &str) -> Result<Option<Arc<Secret>>, StoreError> {
        self.get(id)
    }

    fn config(&self, id: &str) -> Result<Option<Arc<Config>>, StoreError> {
        self.get(id)
    }
}

/// Looks into the newest state, for the few changes that need it.
impl Payloads for Store {
    fn secret(&self, id: &str) -> Result<Option<Arc<Secret>>, StoreError> {
        self.view(|tx| tx.get(id))
    }

    fn config(&self, id: &str) -> Result<Option<Arc<Config>>, StoreError> {
        self.view(|tx| tx.get(id))
    }
}

#[cfg(test)]
mod tests {
    //! Which changes an agent is told, for every state of a task and every use of a secret or config.

    use super::*;
    use crate::api::types::{
        ConfigReference, ContainerSpec, Meta, ResourceReference, SecretReference, SecretSpec,
        TaskSpec, TaskStatus, Version,
    };

    /// All states, in order.
    const STATES: [TaskState; 14] = [
        TaskState::New,
        TaskState::Pending,
        TaskState::Assigned,
        TaskState::Accepted,
        TaskState::Preparing,
        TaskState::Ready,
        TaskState::Starting,
        TaskState::Running,
        TaskState::Complete,
        TaskState::Shutdown,
        TaskState::Failed,
        TaskState::Rejected,
        TaskState::Remove,
        TaskState::Orphaned,
    ];

    /// Holds every secret and config whose ID does not say that it is missing.
    struct Shelf;

    impl Payloads for Shelf {
        fn secret(&self, id: &str) -> Result<Option<Arc<Secret>>, StoreError> {
            let spec = SecretSpec {
                data: b"payload".to_vec(),
                ..Default::default()
            };
            let secret = Secret {
                id: id.to_owned(),
                spec: Some(spec),
                ..Default::default()
            };
            Ok((!id.starts_with("missing")).then(|| Arc::new(secret)))
        }

        fn config(&self, id: &str) -> Result<Option<Arc<Config>>, StoreError> {
            let config = Config {
                id: id.to_owned(),
                ..Default::default()
            };
            Ok((!id.starts_with("missing")).then(|| Arc::new(config)))
        }
    }

    /// How a task names its secrets and configs.
    #[derive(Clone, Copy)]
    enum Naming {
        Container,
        References,
        Both,
    }

    fn task(
        id: &str,
        state: TaskState,
        naming: Naming,
        secrets: &[&str],
        configs: &[&str],
    ) -> Task {
        let mut spec = TaskSpec::default();
        let mut container = ContainerSpec::default();
        if !matches!(naming, Naming::References) {
            container.secrets = secrets
                .iter()
                .map(|id| SecretReference {
                    secret_id: (*id).to_owned(),
                    ..Default::default()
                })
                .collect();
            container.configs = configs
                .iter()
                .map(|id| ConfigReference {
                    config_id: (*id).to_owned(),
                    ..Default::default()
                })
                .collect();
        }
        if !matches!(naming, Naming::Container) {
            let reference = |kind: ResourceType, id: &&str| ResourceReference {
                resource_id: (*id).to_owned(),
                resource_type: kind as i32,
            };
            let secrets = secrets.iter().map(|id| reference(ResourceType::Secret, id));
            let configs = configs.iter().map(|id| reference(ResourceType::Config, id));
            spec.resource_references = secrets.chain(configs).collect();
            spec.resource_references
                .push(reference(ResourceType::Volume, &"volume"));
        }
        spec.runtime = Some(Runtime::Container(container));
        Task {
            id: id.to_owned(),
            node_id: "n1".to_owned(),
            spec: Some(spec),
            status: Some(TaskStatus {
                state: state as i32,
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    fn plain(id: &str, state: TaskState) -> Task {
        task(id, state, Naming::Container, &[], &[])
    }

    /// The same task later: another version and state.
    fn later(task: &Task, state: TaskState) -> Task {
        let mut task = task.clone();
        task.meta = Some(Meta {
            version: Some(Version { index: 77 }),
            ..Default::default()
        });
        task.status.get_or_insert_default().state = state as i32;
        task
    }

    fn feed(set: &mut AssignmentSet, task: &Task) -> bool {
        set.update(&Arc::new(task.clone()), &Shelf).unwrap()
    }

    /// A message in short: `+secret s1`, `-task t1`. Checks that removals carry only an ID.
    fn told(set: &mut AssignmentSet) -> Vec<String> {
        let message = set.take_message();
        message.changes.iter().map(short).collect()
    }

    fn short(change: &AssignmentChange) -> String {
        let item = change.assignment.as_ref().unwrap().item.as_ref().unwrap();
        let sign = match change.action() {
            AssignmentAction::Update => '+',
            AssignmentAction::Remove => '-',
        };
        let (kind, id, bare) = match item {
            Item::Task(task) => ("task", &task.id, task.spec.is_none()),
            Item::Secret(secret) => ("secret", &secret.id, secret.spec.is_none()),
            Item::Config(config) => ("config", &config.id, config.spec.is_none()),
            Item::Volume(volume) => ("volume", &volume.id, false),
        };
        assert!(
            sign == '+' || bare,
            "a removed {kind} carries more than its ID"
        );
        format!("{sign}{kind} {id}")
    }

    fn live(state: TaskState) -> bool {
        (TaskState::Assigned..=TaskState::Running).contains(&state)
    }

    #[test]
    fn messages_are_chained_by_number_and_the_first_is_complete() {
        let mut set = AssignmentSet::default();
        let first = set.take_message();
        assert_eq!(first.r#type(), MessageType::Complete);
        assert_eq!(
            (first.applies_to.as_str(), first.results_in.as_str()),
            ("", "1")
        );
        assert!(first.changes.is_empty());
        for (applies_to, results_in) in [("1", "2"), ("2", "3")] {
            let next = set.take_message();
            assert_eq!(next.r#type(), MessageType::Incremental);
            assert_eq!(
                (next.applies_to.as_str(), next.results_in.as_str()),
                (applies_to, results_in)
            );
        }
    }

    #[test]
    fn every_state_with_own_and_shared_dependencies() {
        for naming in [Naming::Container, Naming::References, Naming::Both] {
            let mut set = AssignmentSet::default();
            let tasks: Vec<Task> = STATES
                .iter()
                .map(|state| {
                    let number = *state as i32;
                    let (own_secret, own_config) = (format!("s{number}"), format!("c{number}"));
                    let secrets = [own_secret.as_str(), "shared"];
                    let configs = [own_config.as_str(), "shared"];
                    task(&format!("t{number}"), *state, naming, &secrets, &configs)
                })
                .collect();

            // The first message: every task from ASSIGNED on, dependencies of the live ones only.
            tasks.iter().for_each(|task| {
                feed(&mut set, task);
            });
            let mut expected = Vec::new();
            for state in STATES
                .into_iter()
                .filter(|state| *state >= TaskState::Assigned)
            {
                expected.push(format!("+task t{}", state as i32));
                if live(state) {
                    expected.push(format!("+secret s{}", state as i32));
                    expected.push(format!("+config c{}", state as i32));
                }
            }
            expected.extend(["+secret shared".to_owned(), "+config shared".to_owned()]);
            expected.sort();
            let mut first = told(&mut set);
            first.sort();
            assert_eq!(first, expected);

            // Nothing but version and status changes: assigned ones are repeated, and what dead ones
            // alone use is taken back although it was never sent.
            for task in &tasks {
                let state = TaskState::try_from(observed(task)).unwrap();
                let relevant = feed(&mut set, &later(task, state));
                assert_eq!(
                    relevant,
                    state == TaskState::Assigned || state > TaskState::Running
                );
            }
            let mut expected = vec![format!("+task t{}", TaskState::Assigned as i32)];
            for state in STATES
                .into_iter()
                .filter(|state| *state > TaskState::Running)
            {
                expected.push(format!("-secret s{}", state as i32));
                expected.push(format!("-config c{}", state as i32));
            }
            expected.sort();
            let mut second = told(&mut set);
            second.sort();
            assert_eq!(second, expected);

            // All are deleted: everything the agent knows of goes, and what it might know of.
            for task in &tasks {
                let known = observed(task) >= TaskState::Assigned as i32;
                assert_eq!(set.remove(&task.id), known);
            }
            let mut expected = Vec::new();
            for state in STATES
                .into_iter()
                .filter(|state| *state >= TaskState::Assigned)
            {
                for kind in ["task t", "secret s", "config c"] {
                    expected.push(format!("-{kind}{}", state as i32));
                }
            }
            expected.extend(["-secret shared".to_owned(), "-config shared".to_owned()]);
            expected.sort();
            let mut third = told(&mut set);
            third.sort();
            assert_eq!(third, expected);
        }
    }

    #[test]
    fn kinds_come_in_the_order_in_which_agents_apply_them() {
        let mut set = AssignmentSet::default();
        feed(
            &mut set,
            &task(
                "b",
                TaskState::Running,
                Naming::Both,
                &["s2", "s1"],
                &["c1"],
            ),
        );
        feed(&mut set, &plain("a", TaskState::Running));
        let expected = [
            "+secret s1",
            "+secret s2",
            "+config c1",
            "+task a",
            "+task b",
        ];
        assert_eq!(told(&mut set), expected);
    }

    #[test]
    fn a_task_whose_secret_and_config_are_missing_is_sent_without_them() {
        let mut set = AssignmentSet::default();
        let broken = task(
            "t1",
            TaskState::Assigned,
            Naming::Both,
            &["missing-s"],
            &["missing-c"],
        );
        feed(&mut set, &broken);
        assert_eq!(told(&mut set), ["+task t1"]);
        set.remove("t1");
        assert_eq!(
            told(&mut set),
            ["-secret missing-s", "-config missing-c", "-task t1"]
        );
    }

    // 08-A18, the status change
    #[test]
    fn progress_of_a_known_task_is_no_news() {
        let mut set = AssignmentSet::default();
        let assigned = task("t1", TaskState::Assigned, Naming::Container, &["s1"], &[]);
        feed(&mut set, &assigned);
        told(&mut set);
        for state in STATES.into_iter().filter(|state| live(*state)).skip(1) {
            assert!(!feed(&mut set, &later(&assigned, state)), "{state:?}");
        }
        // The end of a task is no change of the task, but its secret goes.
        assert!(feed(&mut set, &later(&assigned, TaskState::Failed)));
        assert_eq!(told(&mut set), ["-secret s1"]);
    }

    #[test]
    fn a_dead_task_without_dependencies_is_no_news() {
        let mut set = AssignmentSet::default();
        let running = plain("t1", TaskState::Running);
        feed(&mut set, &running);
        told(&mut set);
        assert!(!feed(&mut set, &later(&running, TaskState::Failed)));
    }

    #[test]
    fn a_changed_desired_state_is_sent() {
        let mut set = AssignmentSet::default();
        let running = task("t1", TaskState::Running, Naming::Container, &["s1"], &[]);
        feed(&mut set, &running);
        told(&mut set);
        let mut stopping = later(&running, TaskState::Running);
        stopping.desired_state = TaskState::Shutdown as i32;
        assert!(feed(&mut set, &stopping));
        assert_eq!(told(&mut set), ["+task t1"]);
        // Another change that also ends it takes the secret back in the same message.
        let mut removed = later(&stopping, TaskState::Shutdown);
        removed.desired_state = TaskState::Remove as i32;
        assert!(feed(&mut set, &removed));
        assert_eq!(told(&mut set), ["-secret s1", "+task t1"]);
    }

    #[test]
    fn a_shared_secret_is_sent_once_and_taken_back_with_its_last_user() {
        let mut set = AssignmentSet::default();
        let first = task("t1", TaskState::Assigned, Naming::Container, &["s1"], &[]);
        let second = task("t2", TaskState::Assigned, Naming::References, &["s1"], &[]);
        feed(&mut set, &first);
        assert_eq!(told(&mut set), ["+secret s1", "+task t1"]);
        feed(&mut set, &second);
        assert_eq!(told(&mut set), ["+task t2"]);
        assert!(!feed(&mut set, &later(&first, TaskState::Failed)));
        set.remove("t1");
        assert_eq!(told(&mut set), ["-task t1"]);
        set.remove("t2");
        assert_eq!(told(&mut set), ["-secret s1", "-task t2"]);
    }

    #[test]
    fn a_secret_that_changes_hands_within_one_message_stays() {
        let mut set = AssignmentSet::default();
        feed(
            &mut set,
            &task("t1", TaskState::Running, Naming::Container, &["s1"], &[]),
        );
        told(&mut set);
        set.remove("t1");
        feed(
            &mut set,
            &task("t2", TaskState::Assigned, Naming::Container, &["s1"], &[]),
        );
        assert_eq!(told(&mut set), ["+secret s1", "-task t1", "+task t2"]);
    }

    // 08-A19, what the message holds
    #[test]
    fn only_the_last_change_of_an_object_is_told() {
        let mut set = AssignmentSet::default();
        told(&mut set);
        for id in ["t1", "t2"] {
            let assigned = plain(id, TaskState::Assigned);
            assert!(feed(&mut set, &assigned));
            assert!(feed(&mut set, &later(&assigned, TaskState::Assigned)));
            assert!(set.remove(id));
            assert!(!set.remove(id));
        }
        assert_eq!(told(&mut set), ["-task t1", "-task t2"]);
    }

    #[test]
    fn whoever_missed_changes_is_told_the_difference() {
        let mut set = AssignmentSet::default();
        let kept = plain("kept", TaskState::Running);
        let changed = plain("changed", TaskState::Running);
        let gone = task("gone", TaskState::Running, Naming::Both, &["s1"], &[]);
        for task in [&kept, &changed, &gone] {
            feed(&mut set, task);
        }
        told(&mut set);

        let mut stopping = changed.clone();
        stopping.desired_state = TaskState::Shutdown as i32;
        let now: Vec<Arc<Task>> = [
            later(&kept, TaskState::Running),
            stopping,
            plain("new", TaskState::Assigned),
            plain("early", TaskState::Pending),
        ]
        .into_iter()
        .map(Arc::new)
        .collect();
        assert!(set.resynchronise(&now, &Shelf).unwrap());
        let expected = ["-secret s1", "+task changed", "-task gone", "+task new"];
        assert_eq!(told(&mut set), expected);
        let settled: Vec<Arc<Task>> = now.iter().take(2).cloned().collect();
        set.remove("new");
        told(&mut set);
        assert!(!set.resynchronise(&settled, &Shelf).unwrap());
    }
}
