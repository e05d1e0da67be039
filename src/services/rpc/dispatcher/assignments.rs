//! The `Assignments` stream: a node's tasks, secrets, configs and volumes, and their changes.
//!
//! The first message is the *complete set*, from one store view. Later messages form a chain
//! without gaps, since agents reopen the stream when they see a gap. If the store subscription
//! lags, the stream compares its state with a new view and sends the difference as the next
//! message.
//!
//! An [`AssignmentSet`] tracks what one stream has sent. It stores fingerprints instead of tasks
//! and keeps only the latest pending change per object. A task's *dependencies* are its secrets and
//! configs. Each is sent with the first task that uses it and removed with the last. The values of
//! secrets that come from a driver plugin are fetched just before sending.
//!
//! A [cluster volume](volumes) is sent, with its secrets, once it is published on the node. A task
//! is held back until its volumes have been sent or it is told to stop, because an Engine waits for
//! missing volumes in a busy loop.
//! Changes to a task wait while [its networks are prepared](AssignmentSet::withheld_until).
//!
//! A task is sent with the newest registry credential, and with its [`variables`] filled in.
//! Neither is part of its fingerprint, so a renewal or a changed node label sends nothing.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use prost::encoding::{DecodeContext, decode_key, skip_field};
use prost::{DecodeError, Message as _};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use twox_hash::XxHash3_64;

use super::active::ActiveTerm;
use super::batching::BatchTimer;
use super::driver_secrets::{DriverSecrets, item_of};
use super::error::DispatcherError;
use super::feed::{Feed, FeedSender, feed};
use super::registry::session::OpenStream;
use super::settings::ASSIGNMENT_EVENTS_MAX;
use super::volumes::{self, Step, UNSTAGE_SUFFIX};
use crate::api::admin::{RestorePhase, RestoredNode};
use crate::api::presence;
use crate::api::task::{READY, is_completed_job_task, is_runnable, is_terminal};
use crate::api::types::assignment::Item;
use crate::api::types::assignment_change::AssignmentAction;
use crate::api::types::assignments_message::Type as MessageType;
use crate::api::types::task_spec::Runtime;
use crate::api::types::{
    Assignment, AssignmentChange, AssignmentsMessage, Config, Node, ResourceType, Secret, Task,
    TaskState, Volume, VolumeAssignment,
};
use crate::identity::auth::audit::warn_limited;
use crate::services::model::csi::state::{can_unmount_released, current_secret, status};
use crate::services::model::facts::without_internal_labels;
use crate::services::model::registries;
use crate::services::model::restore::{self, Gate};
use crate::services::model::tasks::preparation;
use crate::services::model::variables;
use crate::services::model::volumes::awaited;
use crate::storage::{
    Action, By, Change, EventBatch, Interest, LARGE_OBJECT_BYTES, ReadTx, RecordTable, RecvError,
    Source as _, Store, StoreError, Subscription, intern_task,
};

/// A source of secrets, configs and registry credentials.
pub(crate) trait DependencySource {
    /// Returns the credential that replaces the one in the task's spec, if any.
    fn credential(&self, task: &Task) -> Result<Option<String>, StoreError>;
    /// Returns the task's environment with its templates, such as `{{secret "db"}}`, expanded.
    fn environment(&self, task: &Task) -> Result<Vec<String>, StoreError>;
    fn secret(&self, id: &str) -> Result<Option<Arc<Secret>>, StoreError>;
    fn config(&self, id: &str) -> Result<Option<Arc<Config>>, StoreError>;
}

/// Object kinds, in the order in which agents apply them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Kind {
    Secret,
    Config,
    Volume,
    Task,
}

/// The kind and ID of an object.
type Key = (Kind, Arc<str>);

/// An update or removal of one object that has not been sent yet.
enum PendingChange {
    Task(Arc<Task>),
    /// A small task beyond [`DECODED_CHANGES_MAX`].
    EncodedTask(Vec<u8>),
    Secret(Arc<Secret>),
    Config(Arc<Config>),
    Volume(Step, Box<VolumeAssignment>),
    Remove,
}

/// A hash of a task without `meta` and `status`.
pub(crate) type Fingerprint = u64;

/// Maximum encoded size of the stopped tasks in a complete set. An Engine keeps a task's container
/// and logs only while the task is assigned, so recently stopped tasks are sent too. All stopped
/// tasks together could exceed the 4 MiB that older Engines accept.
const STOPPED_TASKS_BYTES_MAX: usize = 1 << 20;

/// Number of pending changes beyond which tasks wait in encoded form. Many can pile up while
/// messages are rate-limited, and a decoded task takes several times the memory.
const DECODED_CHANGES_MAX: usize = 16;

/// Size at which a message is split. Engines before 20.10 may accept only 4 MiB.
const MESSAGE_BYTES_MAX: usize = 3 << 20;

/// Time after a task's assignment within which its node gets addresses in the task's networks.
const ATTACHMENT_TIME: Duration = Duration::from_secs(3);

/// A task that has been sent to the agent.
#[derive(Default)]
struct SentTask {
    fingerprint: Fingerprint,
    /// The time at which the agent was first told to prepare the task.
    prepares_since: Option<Instant>,
    dependencies: BTreeSet<Key>,
}

/// A volume that has been sent to the agent.
struct SentVolume {
    step: Step,
    assignment: VolumeAssignment,
}

impl SentVolume {
    fn dependencies(&self) -> BTreeSet<Key> {
        let secrets = self.assignment.secrets.iter();
        let keys = secrets.map(|secret| (Kind::Secret, secret.secret.as_str().into()));
        keys.collect()
    }

    fn change(&self) -> PendingChange {
        PendingChange::Volume(self.step, Box::new(self.assignment.clone()))
    }
}

/// The objects sent on one stream, and the changes still to send.
#[derive(Default)]
pub(crate) struct AssignmentSet {
    tasks: HashMap<Arc<str>, SentTask>,
    volumes: BTreeMap<Arc<str>, SentVolume>,
    /// The tasks that wait for their volumes, by ID.
    held: BTreeMap<String, Arc<Task>>,
    /// The tasks whose changes are delayed while their node attaches to their networks, by ID, each
    /// with the end of the delay.
    withheld: BTreeMap<String, (Instant, Arc<Task>)>,
    /// For each secret or config, the IDs of the tasks and volumes that use it.
    users: HashMap<Key, HashSet<Arc<str>>>,
    pending: BTreeMap<Key, PendingChange>,
    /// Sequence number of the last message.
    sequence: u64,
    gate: Gate,
    /// The names of the node's local volumes whose data is still [missing](awaited) after a
    /// restore. Tasks that mount them are not sent. No new task is scheduled onto such a volume,
    /// but the backup may already have had one on this node.
    awaited_volumes: BTreeSet<String>,
}

impl AssignmentSet {
    /// Records the current version of a task, unless it has not reached `ASSIGNED`. Returns whether
    /// a change was queued. Its volumes must be recorded first.
    pub(crate) fn update(
        &mut self,
        task: &Arc<Task>,
        source: &impl DependencySource,
    ) -> Result<bool, StoreError> {
        let state = task.status().state;
        if state < TaskState::Assigned as i32 || awaited::would_mount(task, &self.awaited_volumes) {
            return Ok(false);
        }

        if self.must_hold(task) {
            self.held.insert(task.id.clone(), Arc::clone(task));
            return Ok(false);
        }
        self.held.remove(&task.id);

        if let Some(end) = self.withheld_until(task) {
            self.withheld
                .insert(task.id.clone(), (end, Arc::clone(task)));
            return Ok(false);
        }
        self.withheld.remove(&task.id);

        self.queue_task(task, source)
    }

    /// Queues a task if the agent needs this version of it, and adds or removes the task's secrets
    /// and configs. Returns whether anything was queued.
    fn queue_task(
        &mut self,
        task: &Arc<Task>,
        source: &impl DependencySource,
    ) -> Result<bool, StoreError> {
        let state = task.status().state;
        let mut shown = without_internal_labels(preparation::for_agent(task.clone()));
        let mut encoded = shown.encode_to_vec();
        let fingerprint = fingerprint(&encoded);
        let needs_dependencies = state <= TaskState::Running as i32;

        // Compare the task with what the agent last received. The entry is taken out of the map
        // while it is edited, and put back at the end.
        let (id, sent) = self.tasks.remove_entry(task.id.as_str()).unzip();
        let id = id.unwrap_or_else(|| task.id.as_str().into());
        let is_new = sent.is_none();
        let mut sent = sent.unwrap_or_default();
        let changed = is_new || sent.fingerprint != fingerprint;

        // Agents do not need status changes, which they reported themselves. `ASSIGNED` is the
        // exception: the scheduler sets it.
        let resend = changed || state == TaskState::Assigned as i32;
        if resend {
            if complete_agent_copy(&mut shown, task, needs_dependencies, source)? {
                encoded = shown.encode_to_vec();
                if encoded.len() > LARGE_OBJECT_BYTES {
                    intern_task(Arc::make_mut(&mut shown));
                }
            }

            // The first message is sent at once, so its tasks need not be kept in compact form. A
            // large task shares its spec, which the encoded form would copy.
            let stays_decoded = self.sequence == 0
                || self.pending.len() < DECODED_CHANGES_MAX
                || encoded.len() > LARGE_OBJECT_BYTES;
            let pending = if stays_decoded {
                PendingChange::Task(shown)
            } else {
                PendingChange::EncodedTask(encoded)
            };
            self.pending.insert((Kind::Task, Arc::clone(&id)), pending);
        }

        // Send the secrets and configs that the task now uses, and withdraw those that it has
        // dropped.
        if changed {
            sent.fingerprint = fingerprint;
            if task.desired_state >= READY {
                sent.prepares_since.get_or_insert_with(Instant::now);
            }
            let previous = std::mem::replace(&mut sent.dependencies, dependencies(task));
            self.release(&id, &(&previous - &sent.dependencies));
            if needs_dependencies {
                self.acquire(&id, &sent.dependencies, source)?;
            }
        }

        // A terminated task no longer needs its secrets and configs on the node.
        let released = !needs_dependencies && !is_new && self.release(&id, &sent.dependencies);
        self.tasks.insert(id, sent);
        Ok(resend || released)
    }

    /// Returns true if the agent does not know the task yet, and lacks one of its volumes.
    fn must_hold(&self, task: &Task) -> bool {
        let is_published = |id: &str| {
            let sent = self.volumes.get(id);
            sent.is_some_and(|sent| sent.step == Step::Publish)
        };
        !task.volumes.iter().all(|volume| is_published(&volume.id))
            && task.status().state == TaskState::Assigned as i32
            && is_runnable(task)
            && !self.tasks.contains_key(task.id.as_str())
    }

    /// Returns the time until which the agent may be waiting for its node's addresses in the task's
    /// networks, or `None` if it is not waiting.
    ///
    /// Any change to the task interrupts that wait, and an Engine then rejects the task with "node
    /// is missing network attachments". So only a stop is sent at once. The delay is bounded,
    /// because a start must not wait for the whole image pull: the only manager may have been
    /// drained for a reboot, and be gone by then.
    fn withheld_until(&self, task: &Task) -> Option<Instant> {
        if task.status().state >= READY || task.networks.is_empty() || !is_runnable(task) {
            return None;
        }

        let (id, sent) = self.tasks.get_key_value(task.id.as_str())?;
        let is_queued = self.pending.contains_key(&(Kind::Task, Arc::clone(id)));
        let end = sent.prepares_since? + ATTACHMENT_TIME;
        (!is_queued && Instant::now() < end).then_some(end)
    }

    /// Records the current version of a volume, and queues the tasks that have waited for it.
    /// Returns whether a change was queued.
    fn update_volume(
        &mut self,
        volume: &Volume,
        node: &Node,
        view: &ReadTx,
    ) -> Result<bool, StoreError> {
        let can_unmount = can_unmount_released(view, &volume.id, &node.id)?;
        let Some((step, mut assignment)) = volumes::assignment(volume, node, can_unmount) else {
            return Ok(self.forget_volume(&volume.id));
        };

        // The volume's secrets may have been rotated, so refer to their current versions.
        for listed in &mut assignment.secrets {
            if let Some(current) = current_secret(view, &listed.secret)? {
                listed.secret.clone_from(&current.id);
            }
        }

        // Skip a change that the agent already has. A removal that is under way must not start
        // over.
        let id: Arc<str> = volume.id.as_str().into();
        let is_current = self.volumes.get(&id).is_some_and(|sent| match step {
            Step::Publish => {
                sent.step == step
                    && sent.assignment.publish_context == assignment.publish_context
                    && sent.assignment.secrets == assignment.secrets
            }
            Step::Unpublish | Step::Unstage => sent.step != Step::Publish,
        });
        if is_current {
            return Ok(false);
        }

        // Queue the volume with its secrets, and withdraw the secrets that only its previous
        // version used.
        let sent = SentVolume { step, assignment };
        let dependencies = sent.dependencies();
        self.acquire(&id, &dependencies, view)?;
        self.pending
            .insert((Kind::Volume, Arc::clone(&id)), sent.change());
        if let Some(previous) = self.volumes.insert(Arc::clone(&id), sent) {
            self.release(&id, &(&previous.dependencies() - &dependencies));
        }

        // This may be the last volume for which a task was held back.
        let ready = self.held.values().filter(|task| !self.must_hold(task));
        for task in ready.cloned().collect::<Vec<_>>() {
            self.update(&task, view)?;
        }
        Ok(true)
    }

    /// Stops tracking a volume, without telling the agent to remove it. Returns whether the removal
    /// of a secret was queued.
    fn forget_volume(&mut self, id: &str) -> bool {
        let Some((id, sent)) = self.volumes.remove_entry(id) else {
            return false;
        };
        self.pending.remove(&(Kind::Volume, Arc::clone(&id)));
        self.release(&id, &sent.dependencies())
    }

    /// Queues the message that makes the agent unstage a volume, provided that the message to
    /// unpublish it has been sent. Returns whether it was queued.
    fn unstage_volume(&mut self, id: &str) -> bool {
        let key = (Kind::Volume, Arc::from(id));
        match self.volumes.get_mut(id) {
            Some(sent) if sent.step == Step::Unpublish && !self.pending.contains_key(&key) => {
                sent.step = Step::Unstage;
                self.pending.insert(key, sent.change());
                true
            }
            _ => false,
        }
    }

    /// Returns true if the next message tells the agent to unpublish this volume.
    fn will_unpublish(&self, id: &str) -> bool {
        let pending = self.pending.get(&(Kind::Volume, Arc::from(id)));
        matches!(pending, Some(PendingChange::Volume(Step::Unpublish, _)))
    }

    /// Replaces the set's volumes with those of the node in `view`, and queues the differences.
    fn resync_volumes(&mut self, view: &ReadTx, node_id: &str) -> Result<(), StoreError> {
        // The caller resyncs the tasks next, which holds back again those that lack a volume.
        self.held.clear();

        let mut missing: BTreeSet<Arc<str>> = self.volumes.keys().cloned().collect();
        view.try_each(By::All, |volume: Arc<Volume>| {
            if status(&volume, node_id).is_some()
                && let Some(node) = view.get::<Node>(node_id)?
            {
                missing.remove(volume.id.as_str());
                self.update_volume(&volume, &node, view)?;
            }
            Ok::<(), StoreError>(())
        })?;

        for id in missing {
            self.forget_volume(&id);
        }
        Ok(())
    }

    /// Records the removal of a task. Returns whether a change was queued.
    pub(crate) fn remove(&mut self, task_id: &str) -> bool {
        self.held.remove(task_id);
        self.withheld.remove(task_id);
        let Some((id, sent)) = self.tasks.remove_entry(task_id) else {
            return false;
        };

        self.release(&id, &sent.dependencies);
        self.pending.insert((Kind::Task, id), PendingChange::Remove);
        true
    }

    /// Replaces the set's tasks with `tasks`, and queues the differences.
    pub(crate) fn resync(
        &mut self,
        tasks: &[Arc<Task>],
        source: &impl DependencySource,
    ) -> Result<(), StoreError> {
        let present: HashSet<&str> = tasks.iter().map(|task| task.id.as_str()).collect();
        let removed_ids = self.tasks.keys().filter(|id| !present.contains(&***id));
        for id in removed_ids.cloned().collect::<Vec<_>>() {
            self.remove(&id);
        }

        for task in tasks {
            self.update(task, source)?;
        }
        Ok(())
    }

    /// Drains the pending changes into a message: `COMPLETE` the first time, then `INCREMENTAL`.
    pub(crate) fn take_message(&mut self) -> Result<AssignmentsMessage, DecodeError> {
        let (kind, applies_to) = match self.sequence {
            0 => (MessageType::Complete, String::new()),
            previous => (MessageType::Incremental, previous.to_string()),
        };
        self.sequence += 1;

        let mut changes = Vec::with_capacity(self.pending.len());
        for (key, pending) in std::mem::take(&mut self.pending) {
            changes.push(to_wire_change(key, pending)?);
        }
        changes.iter_mut().for_each(presence::fill_assignment);

        Ok(AssignmentsMessage {
            r#type: kind as i32,
            applies_to,
            results_in: self.sequence.to_string(),
            changes,
        })
    }

    /// Adds a task or volume as a user of its dependencies, and queues those that had no user.
    fn acquire(
        &mut self,
        user_id: &Arc<str>,
        dependencies: &BTreeSet<Key>,
        source: &impl DependencySource,
    ) -> Result<(), StoreError> {
        for key in dependencies {
            let is_first_user = !self.users.contains_key(key);
            if is_first_user && let Some(pending) = read_dependency(key, source)? {
                self.pending.insert(key.clone(), pending);
            }
            let users = self.users.entry(key.clone()).or_default();
            users.insert(Arc::clone(user_id));
        }
        Ok(())
    }

    /// Removes a task or volume as a user of its dependencies, and queues the removal of unused
    /// ones. Returns whether a removal was queued.
    ///
    /// A removal is queued even for a dependency that was never sent on this stream, because the
    /// agent may still hold it from an earlier stream.
    fn release(&mut self, user_id: &Arc<str>, dependencies: &BTreeSet<Key>) -> bool {
        let mut released = false;
        for key in dependencies {
            if let Some(users) = self.users.get_mut(key) {
                users.remove(user_id);
                if !users.is_empty() {
                    continue;
                }
                self.users.remove(key);
            }
            self.pending.insert(key.clone(), PendingChange::Remove);
            released = true;
        }
        released
    }
}

/// Fills the registry login and the looked-up variables, which are not stored in `task`, into the
/// copy that the agent gets. Returns whether the copy may have changed.
fn complete_agent_copy(
    shown: &mut Arc<Task>,
    task: &Arc<Task>,
    needs_dependencies: bool,
    source: &impl DependencySource,
) -> Result<bool, StoreError> {
    let mut changed = false;
    if needs_dependencies && let Some(credential) = source.credential(task)? {
        let shown = Arc::make_mut(shown);
        registries::set_credential(shown.spec.get_or_insert_default(), &credential);
        changed = true;
    }

    if variables::has_lookups(task.spec()) {
        let shown = Arc::make_mut(shown);
        let spec = shown.spec.get_or_insert_default();
        if let Some(Runtime::Container(container)) = &mut spec.runtime {
            container.env = source.environment(task)?;
        }
        changed = true;
    }
    Ok(changed)
}

fn read_dependency(
    key: &Key,
    source: &impl DependencySource,
) -> Result<Option<PendingChange>, StoreError> {
    let (kind, id) = key;
    Ok(match kind {
        Kind::Secret => {
            let secret = source.secret(id)?.filter(|secret| !secret.internal);
            secret.map(PendingChange::Secret)
        }
        Kind::Config => source.config(id)?.map(PendingChange::Config),
        Kind::Volume | Kind::Task => None,
    })
}

/// Returns the secrets and configs that a task references.
fn dependencies(task: &Task) -> BTreeSet<Key> {
    let mut keys = BTreeSet::new();
    let spec = task.spec();
    for reference in &spec.resource_references {
        let kind = match reference.resource_type() {
            ResourceType::Secret => Kind::Secret,
            ResourceType::Config => Kind::Config,
            ResourceType::Task | ResourceType::Volume => continue,
        };
        keys.insert((kind, Arc::from(reference.resource_id.as_str())));
    }

    for secret in &spec.container().secrets {
        keys.insert((Kind::Secret, secret.secret_id.as_str().into()));
    }
    for config in &spec.container().configs {
        keys.insert((Kind::Config, config.config_id.as_str().into()));
    }
    keys
}

/// Hashes all top-level fields of an encoded task except `meta` and `status`.
pub(crate) fn fingerprint(encoded_task: &[u8]) -> Fingerprint {
    const META_FIELD: u32 = 2;
    const STATUS_FIELD: u32 = 9;

    let mut content = Vec::with_capacity(encoded_task.len());
    let mut rest = encoded_task;
    while let field_start @ [_, ..] = rest
        && let Ok((field, wire_type)) = decode_key(&mut rest)
        && skip_field(wire_type, field, &mut rest, DecodeContext::default()).is_ok()
    {
        if field != META_FIELD && field != STATUS_FIELD {
            content.extend(&field_start[..field_start.len() - rest.len()]);
        }
    }
    XxHash3_64::oneshot(&content)
}

fn to_wire_change(
    (kind, id): Key,
    pending: PendingChange,
) -> Result<AssignmentChange, DecodeError> {
    let action = match pending {
        PendingChange::Remove | PendingChange::Volume(Step::Unpublish | Step::Unstage, _) => {
            AssignmentAction::Remove
        }
        _ => AssignmentAction::Update,
    };

    let item = match pending {
        PendingChange::Task(task) => Item::Task(Arc::unwrap_or_clone(task)),
        PendingChange::EncodedTask(encoded) => Item::Task(Task::decode(encoded.as_slice())?),
        PendingChange::Secret(secret) => Item::Secret(Arc::unwrap_or_clone(secret)),
        PendingChange::Config(config) => Item::Config(Arc::unwrap_or_clone(config)),
        PendingChange::Volume(step, mut assignment) => {
            if step == Step::Unstage {
                assignment.id.push_str(UNSTAGE_SUFFIX);
            }
            Item::Volume(*assignment)
        }
        PendingChange::Remove => id_only_item(kind, id.to_string()),
    };

    Ok(AssignmentChange {
        assignment: Some(Assignment { item: Some(item) }),
        action: action as i32,
    })
}

fn id_only_item(kind: Kind, id: String) -> Item {
    match kind {
        Kind::Secret => Item::Secret(Secret {
            id,
            ..Default::default()
        }),
        Kind::Config => Item::Config(Config {
            id,
            ..Default::default()
        }),
        // A volume is removed by a `PendingChange::Volume`.
        Kind::Volume | Kind::Task => Item::Task(Task {
            id,
            ..Default::default()
        }),
    }
}

/// Starts an assignment stream for a session.
pub(crate) async fn start(
    active: &Arc<ActiveTerm>,
    session: OpenStream,
) -> Result<Feed<AssignmentsMessage>, DispatcherError> {
    let (set, events) = load(active, &session.node_id, AssignmentSet::default()).await?;
    let mut stream = AssignmentStream {
        set,
        driver_secrets: DriverSecrets::default(),
        events,
        batch_timer: BatchTimer::new(ASSIGNMENT_EVENTS_MAX),
        node_id: Arc::clone(&session.node_id),
        unpublished: session.unpublished.clone(),
        active: Arc::clone(active),
    };

    let (feed_sender, feed) = feed();
    active.tracker.spawn(async move {
        let error = tokio::select! {
            biased;
            () = feed_sender.closed() => return,
            reason = session.ended() => reason.error(),
            Err(error) = stream.send_updates(&feed_sender) => error,
        };
        feed_sender.end(error);
    });
    Ok(feed)
}

struct AssignmentStream {
    active: Arc<ActiveTerm>,
    node_id: Arc<str>,
    set: AssignmentSet,
    driver_secrets: DriverSecrets,
    /// The session's volumes that are to be unstaged.
    unpublished: watch::Sender<BTreeSet<String>>,
    /// Changes to the node's tasks and volumes.
    events: Subscription,
    batch_timer: BatchTimer,
}

impl AssignmentStream {
    /// Sends the complete set and then changes, until an error occurs.
    async fn send_updates(
        &mut self,
        feed_sender: &FeedSender<AssignmentsMessage>,
    ) -> Result<!, DispatcherError> {
        let mut unpublished = self.unpublished.subscribe();
        if self.set.gate != Gate::Closed {
            self.send(feed_sender).await?;
        }

        loop {
            let due = self.set.withheld.values().map(|(end, _)| *end).min();
            tokio::select! {
                biased;
                () = self.batch_timer.wait_until_due() => self.send(feed_sender).await?,
                batch = self.events.recv() => self.handle_events(batch, feed_sender).await?,
                Ok(()) = unpublished.changed() => self.unstage_volumes(),
                () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {
                    self.retry_withheld()?;
                }
            }
        }
    }

    fn retry_withheld(&mut self) -> Result<(), StoreError> {
        for (_, task) in std::mem::take(&mut self.set.withheld).into_values() {
            if self.set.update(&task, &self.active.store)? {
                self.batch_timer.record_event(&self.active.pacer);
            }
        }
        Ok(())
    }

    fn unstage_volumes(&mut self) {
        for id in self.unpublished.borrow().iter() {
            if self.set.unstage_volume(id) {
                self.batch_timer.record_event(&self.active.pacer);
            }
        }
    }

    async fn handle_events(
        &mut self,
        batch: Result<EventBatch, RecvError>,
        feed_sender: &FeedSender<AssignmentsMessage>,
    ) -> Result<(), DispatcherError> {
        // Restores are rare, so handle any change during one by reloading, not incrementally.
        let is_ordinary = |batch: &EventBatch| {
            self.set.gate == Gate::Open
                && batch
                    .changes
                    .iter()
                    .all(|change| RecordTable::of(&change.object).is_none())
        };

        match batch {
            Ok(batch) if is_ordinary(&batch) => {
                for change in &batch.changes {
                    if self.apply_change(change)?
                        && self.batch_timer.record_event(&self.active.pacer)
                    {
                        self.send(feed_sender).await?;
                    }
                }
            }
            Ok(_) | Err(RecvError::Lagged(_)) => {
                // Give up this stream's place in the queue of the shared rate limiter (`Pacer`), so
                // that other streams do not wait behind it while it reloads.
                self.batch_timer.reset();

                let set = std::mem::take(&mut self.set);
                (self.set, self.events) = load(&self.active, &self.node_id, set).await?;
                let is_first = self.set.sequence == 0 && self.set.gate != Gate::Closed;
                if is_first || !self.set.pending.is_empty() {
                    self.send(feed_sender).await?;
                }
            }
            Err(RecvError::Closed) => return Err(DispatcherError::Stopped),
        }
        Ok(())
    }

    /// Applies a change to the set. Returns whether it is relevant to the agent.
    fn apply_change(&mut self, change: &Change) -> Result<bool, DispatcherError> {
        if let Some(volume) = change.get::<Volume>() {
            let view = self.active.store.view(ReadTx::clone);
            return Ok(match view.get::<Node>(&self.node_id)? {
                Some(node) if change.action != Action::Remove => {
                    self.set.update_volume(volume, &node, &view)?
                }
                _ => self.set.forget_volume(&volume.id),
            });
        }

        let Some(task) = change.get::<Task>() else {
            return Ok(false);
        };
        let is_on_node = task.node_id.as_str() == &*self.node_id;
        match change.action {
            // A new task is not yet in state `ASSIGNED`, even if it already names a node.
            Action::Create => Ok(false),
            Action::Update if is_on_node => {
                let is_queued = self.set.update(task, &self.active.store)?;
                Ok(self.unmount_released(task)? || is_queued)
            }
            Action::Update | Action::Remove => Ok(self.set.remove(&task.id)),
        }
    }

    /// Tells the agent to unmount the volumes that an operator has released from this node, now
    /// that the task which used them has stopped. Returns whether anything was queued.
    fn unmount_released(&mut self, task: &Task) -> Result<bool, StoreError> {
        if task.volumes.is_empty() || !is_terminal(task) {
            return Ok(false);
        }

        let view = self.active.store.view(ReadTx::clone);
        let mut is_queued = false;
        for used in &task.volumes {
            if can_unmount_released(&view, &used.id, &self.node_id)?
                && let Some(volume) = view.get::<Volume>(&used.id)?
                && let Some(node) = view.get::<Node>(&self.node_id)?
            {
                is_queued |= self.set.update_volume(&volume, &node, &view)?;
            }
        }
        Ok(is_queued)
    }

    /// Sends the pending changes, in several messages if they are too large for one.
    async fn send(
        &mut self,
        feed_sender: &FeedSender<AssignmentsMessage>,
    ) -> Result<(), DispatcherError> {
        self.batch_timer.reset();

        // Discard earlier confirmations for the volumes that this message unpublishes. Unstaging
        // must wait for the agent's answer to this message.
        self.unpublished.send_if_modified(|ids| {
            ids.retain(|id| !self.set.will_unpublish(id));
            false
        });

        let mut message = self.set.take_message()?;

        // Fetch the values of secrets that come from plugins.
        let plugins = &self.active.settings.plugins;
        let users_of = |secret_id: &str| self.set.users.get(&(Kind::Secret, secret_id.into()));
        // Box the future, so that thousands of idle streams do not each hold memory for a plugin
        // call.
        Box::pin(
            self.driver_secrets
                .resolve(&mut message.changes, users_of, plugins),
        )
        .await;

        // Send what fits into one message, and the rest in incremental messages after it.
        let mut deferred = if message.r#type() == MessageType::Complete {
            self.shrink_complete_set(&mut message)
        } else {
            split_off_excess(&mut message.changes)
        };
        loop {
            let counters = &self.active.counters;
            counters.assignment_bytes.add(message.encoded_len());
            // A dropped receiver is not an error here: `start` detects it and ends the stream.
            if !feed_sender.send(message).await || deferred.is_empty() {
                return Ok(());
            }

            message = self.set.take_message()?;
            message.changes = deferred;
            deferred = split_off_excess(&mut message.changes);
        }
    }

    /// Shrinks a complete set if it is too large for the node's Engine (before 20.10). Keeps only
    /// the tasks that the node has accepted, and returns the other changes, to be sent next.
    ///
    /// An agent drops every secret, config and task that a complete set lacks, which can fail a
    /// task that is just starting. The set is therefore never split for newer agents, which accept
    /// messages of 2 GiB.
    fn shrink_complete_set(&self, message: &mut AssignmentsMessage) -> Vec<AssignmentChange> {
        let bytes = message.encoded_len();
        if bytes > MESSAGE_BYTES_MAX
            && let Ok(Some(node)) = self.active.store.view(|tx| tx.get::<Node>(&self.node_id))
            && let Some(("17" | "18" | "19", _)) =
                node.description().engine().engine_version.split_once('.')
        {
            let node = node.id.as_str();
            warn_limited!(node, node, bytes, "splitting assignments for an old Engine");

            let can_wait = |change: &mut AssignmentChange| match item_of(change) {
                Some(Item::Task(task)) => task.status().state == TaskState::Assigned as i32,
                _ => true,
            };
            return message.changes.extract_if(.., can_wait).collect();
        }
        Vec::new()
    }
}

/// Removes and returns the changes beyond [`MESSAGE_BYTES_MAX`], leaving at least one. Secrets and
/// configs come first, so no task arrives before its dependencies.
fn split_off_excess(changes: &mut Vec<AssignmentChange>) -> Vec<AssignmentChange> {
    let mut bytes = 0;
    let excess = changes.iter().position(|change| {
        bytes += change.encoded_len();
        bytes > MESSAGE_BYTES_MAX
    });
    excess.map_or_else(Vec::new, |index| changes.split_off(index.max(1)))
}

/// Brings `set` up to date with the store, and subscribes to subsequent changes. Reads on the
/// blocking pool, so that heartbeats are served while all nodes reconnect.
async fn load(
    active: &ActiveTerm,
    node_id: &str,
    set: AssignmentSet,
) -> Result<(AssignmentSet, Subscription), DispatcherError> {
    let tracked = active.tracker.token();
    let store = active.store.clone();
    let node_id = node_id.to_owned();
    let load = active.assignment_loads.run(move || {
        let _tracked = tracked;
        load_blocking(&store, node_id, set)
    });

    let loaded = active.cancel.run_until_cancelled(load).await;
    loaded.unwrap_or(Err(DispatcherError::Stopped))
}

/// Brings `set` up to date with the store, and subscribes to the changes from that point on.
fn load_blocking(
    store: &Store,
    node_id: String,
    mut set: AssignmentSet,
) -> Result<(AssignmentSet, Subscription), DispatcherError> {
    // A restore begins only before a manager serves, so its records need to be watched only if they
    // already exist.
    let mut interests = vec![
        Interest::TaskNode(node_id.clone()),
        Interest::VolumeNode(node_id.clone()),
    ];
    if store.view(|view| restore::concerns(view, &node_id))? {
        interests.push(Interest::Records(RecordTable::Restore));
        interests.push(Interest::record::<RestoredNode>(&node_id));
    }

    if !store
        .view(|view| awaited::names_on(view, &node_id))?
        .is_empty()
    {
        interests.push(Interest::Records(RecordTable::AwaitedVolume));
    }

    // After a restore, the node may be allowed no assignments yet, or only those that stop tasks.
    let (tx, events) = store.view_and_watch(&interests, ReadTx::clone);
    set.awaited_volumes = awaited::names_on(&tx, &node_id)?;
    let restored = tx.get_record::<RestoredNode>(&node_id)?;
    let phase = restore::phase(&tx)?;
    set.gate = Gate::of(phase, restored.as_ref());
    if set.gate == Gate::Closed {
        return Ok((set, events));
    }

    // Volumes come first, because a task is held back until its volumes have been sent.
    if phase == RestorePhase::Running {
        set.resync_volumes(&tx, &node_id)?;
    }
    let mut tasks = tasks_to_assign(&tx, node_id, &set)?;
    if set.gate == Gate::StopsOnly {
        tasks = without_starts(tasks);
    }

    // Containers that the backup does not know are sent as tasks that must stop. If they were left
    // out, the Engine would delete them without reporting when they have stopped.
    let placeholders = restored.iter().flat_map(RestoredNode::placeholder_tasks);
    tasks.extend(placeholders.map(Arc::new));
    set.resync(&tasks, &tx)?;
    Ok((set, events))
}

/// Leaves out the tasks that the node has yet to accept, and keeps the others from starting.
fn without_starts(mut tasks: Vec<Arc<Task>>) -> Vec<Arc<Task>> {
    tasks.retain(|task| !is_runnable(task) || task.status().state > TaskState::Assigned as i32);
    for task in tasks.iter_mut().filter(|task| restore::may_start(task)) {
        Arc::make_mut(task).desired_state = READY;
    }
    tasks
}

/// Returns true if the agent has nothing left to do for a task.
fn has_stopped_for_good(task: &Task) -> bool {
    is_completed_job_task(task) || (is_terminal(task) && !is_runnable(task))
}

/// Returns a node's tasks, omitting the oldest stopped ones beyond [`STOPPED_TASKS_BYTES_MAX`].
/// Tasks in `sent` are never omitted, since the agent would delete their containers and logs.
fn tasks_to_assign(
    tx: &ReadTx,
    node_id: String,
    sent: &AssignmentSet,
) -> Result<Vec<Arc<Task>>, StoreError> {
    let mut tasks = Vec::new();
    let mut stopped_by_age = BTreeMap::new();
    let mut stopped_bytes = 0;
    tx.each::<Task>(By::NodeId(node_id), |task| {
        if !has_stopped_for_good(task) {
            tasks.push(Arc::clone(task));
            return;
        }

        // Evict during the scan, so that the stopped tasks are not all in memory at once. Those
        // that the agent already has are kept.
        stopped_bytes += task.encoded_len();
        stopped_by_age.insert(
            (task.meta().version().index, task.id.clone()),
            Arc::clone(task),
        );
        while stopped_bytes > STOPPED_TASKS_BYTES_MAX
            && let Some((_, oldest)) = stopped_by_age.pop_first()
        {
            stopped_bytes -= oldest.encoded_len();
            if sent.tasks.contains_key(oldest.id.as_str()) {
                tasks.push(oldest);
            }
        }
    })?;

    tasks.extend(stopped_by_age.into_values());
    Ok(tasks)
}

impl DependencySource for ReadTx {
    fn credential(&self, task: &Task) -> Result<Option<String>, StoreError> {
        registries::credential_for(self, task)
    }

    fn environment(&self, task: &Task) -> Result<Vec<String>, StoreError> {
        variables::environment(self, task)
    }

    fn secret(&self, id: &str) -> Result<Option<Arc<Secret>>, StoreError> {
        self.get(id)
    }

    fn config(&self, id: &str) -> Result<Option<Arc<Config>>, StoreError> {
        self.get(id)
    }
}

/// Opens a new view per lookup, since most changes need none.
impl DependencySource for Store {
    fn credential(&self, task: &Task) -> Result<Option<String>, StoreError> {
        self.view(|view| view.credential(task))
    }

    fn environment(&self, task: &Task) -> Result<Vec<String>, StoreError> {
        self.view(|view| view.environment(task))
    }

    fn secret(&self, id: &str) -> Result<Option<Arc<Secret>>, StoreError> {
        self.view(|tx| tx.get(id))
    }

    fn config(&self, id: &str) -> Result<Option<Arc<Config>>, StoreError> {
        self.view(|tx| tx.get(id))
    }
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::api::types::{
        ConfigReference, ContainerSpec, Meta, ResourceReference, SecretReference, SecretSpec,
        Shared, TaskSpec, TaskStatus, Version,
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

    /// A source that has a secret and a config for every ID that does not start with `missing`.
    struct FakeSource;

    impl DependencySource for FakeSource {
        fn credential(&self, _: &Task) -> Result<Option<String>, StoreError> {
            Ok(None)
        }

        fn environment(&self, _: &Task) -> Result<Vec<String>, StoreError> {
            unreachable!("a task without lookups reads nothing for its variables")
        }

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

    /// Where a task lists its secrets and configs: in the container spec, in `resource_references`,
    /// or in both.
    #[derive(Clone, Copy)]
    enum ReferenceStyle {
        Container,
        References,
        Both,
    }

    fn task(
        id: &str,
        state: TaskState,
        style: ReferenceStyle,
        secrets: &[&str],
        configs: &[&str],
    ) -> Task {
        let mut spec = TaskSpec::default();
        let mut container = ContainerSpec::default();
        if !matches!(style, ReferenceStyle::References) {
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

        if !matches!(style, ReferenceStyle::Container) {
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
            spec: Some(Shared::new(spec)),
            status: Some(TaskStatus {
                state: state as i32,
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    fn plain_task(id: &str, state: TaskState) -> Task {
        task(id, state, ReferenceStyle::Container, &[], &[])
    }

    /// Returns the task with a new version and state.
    fn with_state(task: &Task, state: TaskState) -> Task {
        let mut task = task.clone();
        task.meta = Some(Meta {
            version: Some(Version { index: 77 }),
            ..Default::default()
        });
        task.status.get_or_insert_default().state = state as i32;
        task
    }

    fn update(set: &mut AssignmentSet, task: &Task) -> bool {
        set.update(&Arc::new(task.clone()), &FakeSource).unwrap()
    }

    /// Summarises the next message as `+secret s1`, `-task t1`. Removals must carry only an ID.
    fn take_changes(set: &mut AssignmentSet) -> Vec<String> {
        let message = set.take_message().unwrap();
        message.changes.iter().map(summarize).collect()
    }

    fn summarize(change: &AssignmentChange) -> String {
        let item = change.assignment.as_ref().unwrap().item.as_ref().unwrap();
        let sign = match change.action() {
            AssignmentAction::Update => '+',
            AssignmentAction::Remove => '-',
        };
        let (kind, id, has_only_id) = match item {
            Item::Task(task) => ("task", &task.id, task.spec().runtime.is_none()),
            Item::Secret(secret) => ("secret", &secret.id, secret.spec().data.is_empty()),
            Item::Config(config) => ("config", &config.id, config.spec().data.is_empty()),
            Item::Volume(volume) => ("volume", &volume.id, false),
        };
        assert!(
            sign == '+' || has_only_id,
            "a removed {kind} carries more than its ID"
        );
        format!("{sign}{kind} {id}")
    }

    /// Returns whether a task in `state` needs its secrets and configs.
    fn is_live(state: TaskState) -> bool {
        (TaskState::Assigned..=TaskState::Running).contains(&state)
    }

    #[test]
    fn undecodable_task_is_an_error() {
        let mut set = AssignmentSet::default();
        set.pending.insert(
            (Kind::Task, "t1".into()),
            PendingChange::EncodedTask(vec![0xff]),
        );
        assert!(set.take_message().is_err());
    }

    #[test]
    fn messages_are_chained_and_first_is_complete() {
        let mut set = AssignmentSet::default();
        let first = set.take_message().unwrap();
        assert_eq!(first.r#type(), MessageType::Complete);
        assert_eq!(
            (first.applies_to.as_str(), first.results_in.as_str()),
            ("", "1")
        );
        assert!(first.changes.is_empty());
        for (applies_to, results_in) in [("1", "2"), ("2", "3")] {
            let next = set.take_message().unwrap();
            assert_eq!(next.r#type(), MessageType::Incremental);
            assert_eq!(
                (next.applies_to.as_str(), next.results_in.as_str()),
                (applies_to, results_in)
            );
        }
    }

    /// Returns the change `prefix`, such as "+task t", for each state that passes `filter`. An
    /// object's ID ends in the name of its task's state.
    fn for_states(prefix: &str, filter: fn(TaskState) -> bool) -> Vec<String> {
        let states = STATES.into_iter().filter(|state| filter(*state));
        states.map(|state| format!("{prefix}{state:?}")).collect()
    }

    /// Checks that the next message has exactly the changes of these groups, in any order.
    #[track_caller]
    fn assert_changes(set: &mut AssignmentSet, groups: &[Vec<String>]) {
        let (mut changes, mut expected) = (take_changes(set), groups.concat());
        changes.sort();
        expected.sort();
        assert_eq!(changes, expected);
    }

    /// A node holds a secret or config only while one of its tasks needs it.
    #[test]
    fn dependencies_are_sent_and_removed_according_to_task_state() {
        let is_assigned = |state: TaskState| state >= TaskState::Assigned;
        let has_ended = |state: TaskState| state > TaskState::Running;

        for style in [
            ReferenceStyle::Container,
            ReferenceStyle::References,
            ReferenceStyle::Both,
        ] {
            // There is a task in each state, with a secret and a config of its own and shared ones.
            let mut set = AssignmentSet::default();
            let tasks = STATES.map(|state| {
                let (own_secret, own_config) = (format!("s{state:?}"), format!("c{state:?}"));
                let secrets = [own_secret.as_str(), "shared"];
                let configs = [own_config.as_str(), "shared"];
                task(&format!("t{state:?}"), state, style, &secrets, &configs)
            });

            // At first, the node gets all tasks from ASSIGNED on, and the dependencies of the live
            // ones. A change begins with "+" for an update, and with "-" for a removal.
            for task in &tasks {
                update(&mut set, task);
            }
            let expected = [
                for_states("+task t", is_assigned),
                for_states("+secret s", is_live),
                for_states("+config c", is_live),
                vec!["+secret shared".into(), "+config shared".into()],
            ];
            assert_changes(&mut set, &expected);

            // Now each task is written again with only a new status. The agent has reported every
            // state itself but ASSIGNED, so only that task is resent. Ended tasks lose their own
            // dependencies.
            for (task, state) in tasks.iter().zip(STATES) {
                let is_queued = update(&mut set, &with_state(task, state));
                assert_eq!(is_queued, state == TaskState::Assigned || has_ended(state));
            }
            let expected = [
                vec!["+task tAssigned".into()],
                for_states("-secret s", has_ended),
                for_states("-config c", has_ended),
            ];
            assert_changes(&mut set, &expected);

            // Once the tasks are deleted, the agent is told to remove all that it could hold.
            for (task, state) in tasks.iter().zip(STATES) {
                assert_eq!(set.remove(&task.id), is_assigned(state));
            }
            let expected = [
                for_states("-task t", is_assigned),
                for_states("-secret s", is_assigned),
                for_states("-config c", is_assigned),
                vec!["-secret shared".into(), "-config shared".into()],
            ];
            assert_changes(&mut set, &expected);
        }
    }

    #[test]
    fn changes_are_ordered_by_kind() {
        let mut set = AssignmentSet::default();
        update(
            &mut set,
            &task(
                "b",
                TaskState::Running,
                ReferenceStyle::Both,
                &["s2", "s1"],
                &["c1"],
            ),
        );
        update(&mut set, &plain_task("a", TaskState::Running));
        let expected = [
            "+secret s1",
            "+secret s2",
            "+config c1",
            "+task a",
            "+task b",
        ];
        assert_eq!(take_changes(&mut set), expected);
    }

    #[test]
    fn task_is_sent_without_missing_dependencies() {
        let mut set = AssignmentSet::default();
        let broken = task(
            "t1",
            TaskState::Assigned,
            ReferenceStyle::Both,
            &["missing-s"],
            &["missing-c"],
        );
        update(&mut set, &broken);
        assert_eq!(take_changes(&mut set), ["+task t1"]);
        set.remove("t1");
        assert_eq!(
            take_changes(&mut set),
            ["-secret missing-s", "-config missing-c", "-task t1"]
        );
    }

    #[test]
    fn status_change_does_not_resend_task() {
        let mut set = AssignmentSet::default();
        let assigned = task(
            "t1",
            TaskState::Assigned,
            ReferenceStyle::Container,
            &["s1"],
            &[],
        );
        update(&mut set, &assigned);
        take_changes(&mut set);
        for state in STATES.into_iter().filter(|state| is_live(*state)).skip(1) {
            assert!(
                !update(&mut set, &with_state(&assigned, state)),
                "{state:?}"
            );
        }
        // A terminal task is not resent, but its secret is removed.
        assert!(update(&mut set, &with_state(&assigned, TaskState::Failed)));
        assert_eq!(take_changes(&mut set), ["-secret s1"]);
    }

    #[test]
    fn failure_of_task_without_dependencies_queues_no_change() {
        let mut set = AssignmentSet::default();
        let running = plain_task("t1", TaskState::Running);
        update(&mut set, &running);
        take_changes(&mut set);
        assert!(!update(&mut set, &with_state(&running, TaskState::Failed)));
    }

    #[test]
    fn desired_state_change_is_sent() {
        let mut set = AssignmentSet::default();
        let running = task(
            "t1",
            TaskState::Running,
            ReferenceStyle::Container,
            &["s1"],
            &[],
        );
        update(&mut set, &running);
        take_changes(&mut set);
        let mut stopping = with_state(&running, TaskState::Running);
        stopping.desired_state = TaskState::Shutdown as i32;
        assert!(update(&mut set, &stopping));
        assert_eq!(take_changes(&mut set), ["+task t1"]);
        // An update that also ends the task removes the secret in the same message.
        let mut removed = with_state(&stopping, TaskState::Shutdown);
        removed.desired_state = TaskState::Remove as i32;
        assert!(update(&mut set, &removed));
        assert_eq!(take_changes(&mut set), ["-secret s1", "+task t1"]);
    }

    #[test]
    fn shared_secret_is_sent_once_and_removed_with_last_user() {
        let mut set = AssignmentSet::default();
        let first = task(
            "t1",
            TaskState::Assigned,
            ReferenceStyle::Container,
            &["s1"],
            &[],
        );
        let second = task(
            "t2",
            TaskState::Assigned,
            ReferenceStyle::References,
            &["s1"],
            &[],
        );
        update(&mut set, &first);
        assert_eq!(take_changes(&mut set), ["+secret s1", "+task t1"]);
        update(&mut set, &second);
        assert_eq!(take_changes(&mut set), ["+task t2"]);
        assert!(!update(&mut set, &with_state(&first, TaskState::Failed)));
        set.remove("t1");
        assert_eq!(take_changes(&mut set), ["-task t1"]);
        set.remove("t2");
        assert_eq!(take_changes(&mut set), ["-secret s1", "-task t2"]);
    }

    #[test]
    fn secret_released_and_acquired_in_one_message_is_kept() {
        let mut set = AssignmentSet::default();
        update(
            &mut set,
            &task(
                "t1",
                TaskState::Running,
                ReferenceStyle::Container,
                &["s1"],
                &[],
            ),
        );
        take_changes(&mut set);
        set.remove("t1");
        update(
            &mut set,
            &task(
                "t2",
                TaskState::Assigned,
                ReferenceStyle::Container,
                &["s1"],
                &[],
            ),
        );
        assert_eq!(
            take_changes(&mut set),
            ["+secret s1", "-task t1", "+task t2"]
        );
    }

    #[test]
    fn only_latest_change_is_sent() {
        let mut set = AssignmentSet::default();
        take_changes(&mut set);
        for id in ["t1", "t2"] {
            let assigned = plain_task(id, TaskState::Assigned);
            assert!(update(&mut set, &assigned));
            assert!(update(
                &mut set,
                &with_state(&assigned, TaskState::Assigned)
            ));
            assert!(set.remove(id));
            assert!(!set.remove(id));
        }
        assert_eq!(take_changes(&mut set), ["-task t1", "-task t2"]);
    }

    #[test]
    fn resync_sends_difference() {
        let mut set = AssignmentSet::default();
        let unchanged = plain_task("unchanged", TaskState::Running);
        let changed = plain_task("changed", TaskState::Running);
        let gone = task(
            "gone",
            TaskState::Running,
            ReferenceStyle::Both,
            &["s1"],
            &[],
        );
        for task in [&unchanged, &changed, &gone] {
            update(&mut set, task);
        }
        take_changes(&mut set);

        let mut stopping = changed.clone();
        stopping.desired_state = TaskState::Shutdown as i32;
        let current: Vec<Arc<Task>> = [
            with_state(&unchanged, TaskState::Running),
            stopping,
            plain_task("new", TaskState::Assigned),
            plain_task("early", TaskState::Pending),
        ]
        .into_iter()
        .map(Arc::new)
        .collect();
        set.resync(&current, &FakeSource).unwrap();
        let expected = ["-secret s1", "+task changed", "-task gone", "+task new"];
        assert_eq!(take_changes(&mut set), expected);
        // A resync without differences queues nothing. Leave out "new": it is `ASSIGNED`, and such
        // tasks are always resent.
        let without_new: Vec<Arc<Task>> = current.iter().take(2).cloned().collect();
        set.remove("new");
        take_changes(&mut set);
        set.resync(&without_new, &FakeSource).unwrap();
        assert!(take_changes(&mut set).is_empty());
    }

    #[tokio::test]
    async fn oldest_stopped_tasks_are_omitted_unless_already_sent() {
        let store = crate::storage::testutil::TestStore::new();
        for (id, desired, observed) in [
            ("running", TaskState::Running, TaskState::Running),
            ("stopping", TaskState::Shutdown, TaskState::Running),
            ("old-job", TaskState::Complete, TaskState::Complete),
            ("old-failure", TaskState::Shutdown, TaskState::Failed),
            ("job", TaskState::Complete, TaskState::Complete),
            ("failure", TaskState::Shutdown, TaskState::Failed),
        ] {
            let task = Task {
                id: id.into(),
                node_id: "n1".into(),
                job_iteration: id.ends_with("job").then(Version::default),
                desired_state: desired as i32,
                status: Some(TaskStatus {
                    state: observed as i32,
                    // Only two stopped tasks fit within the limit.
                    message: "x".repeat(STOPPED_TASKS_BYTES_MAX / 3),
                    ..Default::default()
                }),
                ..Default::default()
            };
            store.update(|tx| tx.create(task)).await.unwrap();
        }
        let assigned = |sent: &AssignmentSet| {
            let tasks = store.view(|tx| tasks_to_assign(tx, "n1".into(), sent));
            let mut ids = Vec::from_iter(tasks.unwrap().iter().map(|task| task.id.clone()));
            ids.sort();
            ids
        };
        let mut set = AssignmentSet::default();
        assert_eq!(assigned(&set), ["failure", "job", "running", "stopping"]);

        let sent = Arc::new(plain_task("old-job", TaskState::Running));
        set.update(&sent, &FakeSource).unwrap();
        assert_eq!(
            assigned(&set),
            ["failure", "job", "old-job", "running", "stopping"]
        );
    }
}
