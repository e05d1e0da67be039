//! The role manager: makes the observed role of nodes follow the desired one, and the raft group the nodes.
//!
//! Promotion: the observed role becomes *manager*, the node gets a manager certificate and joins the raft
//! group by itself. Demotion: the node is first taken out of the raft group, then its observed role becomes
//! *worker*. A member whose node object is gone is taken out too, and so is a worker that has
//! come into the group with a certificate from before its demotion.
//!
//! Guarantees: a member is removed only while enough others are reachable, unless somebody insists; the leader hands leadership over
//! before it is removed; a role is written only if wish and role are still what the decision was made on.
//! What cannot be done now is tried again, soon at first and then every [`RETRY_INTERVAL`], for as long as it is wanted.
//!
//! Never does: revoke or issue certificates. They follow the observed role.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use tokio::time::Instant;

use super::reconcile::{Now, Reconciler, drive};
use super::{LeaderService, Ready, Term};
use crate::api::pair;
use crate::api::types::{Node, NodeRole};
use crate::raft::RaftError;
use crate::services::control::{self, Member};
use crate::storage::{
    Action, By, EventBatch, Interest, ProposeError, ReadTx, Store, StoreError, Table, Tx,
};

const NAME: &str = "role-manager";
/// Pause before something that could not be done is tried again.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// The same the first time; doubles up to the longest pause. A member that has just joined, or whose death is not
/// noticed yet, is ready a moment later.
const FIRST_RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Longest wait for one removal to be committed.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(5);
/// Nodes per pass, so that a pass stays short and new wishes are heard.
const NODES_PER_PASS_MAX: usize = 64;

/// What the role manager does to the raft group.
pub trait GroupControl: Send + Sync + 'static {
    /// This manager's raft ID.
    fn raft_id(&self) -> u64;
    /// All members; `None` if this node is not (or no longer) one.
    fn members(&self) -> Option<Vec<Member>>;
    /// Whether somebody insists on the removal of a member, quorum or not.
    fn is_insisted(&self, raft_id: u64) -> bool;
    /// Removes a member; done when the change is applied here.
    fn remove(&self, raft_id: u64) -> BoxFuture<'static, Result<(), RaftError>>;
    /// Hands leadership to another member; done when another leader is known.
    fn transfer(&self) -> BoxFuture<'static, Result<(), RaftError>>;
}

/// The leader service.
pub struct RoleManager {
    group: Arc<dyn GroupControl>,
}

impl RoleManager {
    pub fn new(group: Arc<dyn GroupControl>) -> RoleManager {
        RoleManager { group }
    }
}

impl LeaderService for RoleManager {
    fn name(&self) -> &'static str {
        NAME
    }

    fn run(&self, term: Term, ready: Ready) -> BoxFuture<'static, anyhow::Result<()>> {
        drive(term, ready, Roles::new(self.group.clone())).boxed()
    }
}

/// The nodes that are not yet what they should be. Bounded by the nodes and the members.
struct Roles {
    group: Arc<dyn GroupControl>,
    /// When each is looked at next.
    queue: BTreeMap<String, Instant>,
    /// The last pause of those that were tried in vain.
    pauses: BTreeMap<String, Duration>,
}

impl Roles {
    fn new(group: Arc<dyn GroupControl>) -> Roles {
        Roles {
            group,
            queue: BTreeMap::new(),
            pauses: BTreeMap::new(),
        }
    }
}

/// One pass over some nodes.
struct Pass {
    group: Arc<dyn GroupControl>,
    nodes: Vec<String>,
}

impl Reconciler for Roles {
    type Work = Pass;
    /// The nodes that have to be looked at again.
    type Outcome = Vec<String>;
    const WAITS_OUTSIDE: bool = true;

    fn name(&self) -> &'static str {
        NAME
    }

    fn interests(&self) -> Vec<Interest> {
        vec![Interest::Table(Table::Node)]
    }

    fn load(&mut self, view: &ReadTx, now: Now) -> Result<(), StoreError> {
        self.queue.clear();
        for node in view.find::<Node>(By::All)? {
            if wish(&node).is_some() {
                self.queue.insert(node.id.clone(), now.instant);
            }
        }
        for member in self.group.members().unwrap_or_default() {
            let node = view.get::<Node>(&member.node_id)?;
            if node.is_none_or(|node| desired(&node) == Some(NodeRole::Worker)) {
                self.queue.insert(member.node_id, now.instant);
            }
        }
        Ok(())
    }

    fn observe(&mut self, batch: &EventBatch, now: Now) {
        let members = self.group.members().unwrap_or_default();
        for change in &batch.changes {
            let Some(node) = change.get::<Node>() else {
                continue;
            };
            let is_out_of_place = desired(node) == Some(NodeRole::Worker)
                && members.iter().any(|member| member.node_id == node.id);
            if change.action == Action::Remove || wish(node).is_some() || is_out_of_place {
                self.queue.entry(node.id.clone()).or_insert(now.instant);
            } else {
                self.queue.remove(&node.id);
            }
        }
    }

    fn next_due(&self) -> Option<Instant> {
        self.queue.values().min().copied()
    }

    fn plan(&mut self, now: Now) -> Option<Pass> {
        let due = self.queue.iter().filter(|(_, due)| **due <= now.instant);
        let nodes: Vec<String> = due
            .map(|(id, _)| id.clone())
            .take(NODES_PER_PASS_MAX)
            .collect();
        if nodes.is_empty() {
            return None;
        }
        for id in &nodes {
            self.queue.remove(id);
        }
        Some(Pass {
            group: self.group.clone(),
            nodes,
        })
    }

    fn perform(store: Store, pass: Pass) -> BoxFuture<'static, Result<Vec<String>, StoreError>> {
        async move {
            let mut later = Vec::new();
            for id in pass.nodes {
                if !reconcile(&store, &pass.group, &id).await? {
                    later.push(id);
                }
            }
            Ok(later)
        }
        .boxed()
    }

    fn settle(&mut self, later: Vec<String>, now: Now) {
        let waiting = &self.queue;
        self.pauses
            .retain(|id, _| later.contains(id) || waiting.contains_key(id));
        for id in later {
            let pause = match self.pauses.get(&id) {
                Some(pause) => (*pause * 2).min(RETRY_INTERVAL),
                None => FIRST_RETRY_INTERVAL,
            };
            self.queue.insert(id.clone(), now.instant + pause);
            self.pauses.insert(id, pause);
        }
    }
}

/// The role that a node should have.
fn desired(node: &Node) -> Option<NodeRole> {
    let desired = node.spec.as_ref().map_or(0, |spec| spec.desired_role);
    NodeRole::try_from(desired).ok()
}

/// The role that a node should get, if it has another one.
fn wish(node: &Node) -> Option<NodeRole> {
    desired(node).filter(|desired| *desired as i32 != node.role)
}

/// Does what is to be done about one node now; says whether that is all.
async fn reconcile(
    store: &Store,
    group: &Arc<dyn GroupControl>,
    node_id: &str,
) -> Result<bool, StoreError> {
    let node = store.view(|view| view.get::<Node>(node_id))?;
    let desired = match &node {
        Some(node) => desired(node),
        None => Some(NodeRole::Worker),
    };
    match desired {
        None => return Ok(true),
        // Membership is not touched: the node joins by itself once it has its certificate.
        Some(NodeRole::Manager) => return set_role(store, node_id, NodeRole::Manager).await,
        Some(NodeRole::Worker) => {}
    }
    let Some(members) = group.members() else {
        return Ok(false);
    };
    // After a lost disk a node may be there under an old and a new raft ID.
    let of_node = members.iter().filter(|member| member.node_id == node_id);
    for raft_id in of_node
        .map(|member| member.raft_id)
        .collect::<BTreeSet<_>>()
    {
        if !take_out(group, &members, raft_id).await {
            return Ok(false);
        }
    }
    match node {
        Some(_) => set_role(store, node_id, NodeRole::Worker).await,
        None => Ok(true),
    }
}

/// Writes the role if it is still wished for.
async fn set_role(store: &Store, node_id: &str, role: NodeRole) -> Result<bool, StoreError> {
    let written = store
        .update(|tx: &mut Tx| -> Result<bool, StoreError> {
            let Some(node) = tx.get::<Node>(node_id)? else {
                return Ok(false);
            };
            if wish(&node) != Some(role) {
                return Ok(false);
            }
            let mut node = Arc::unwrap_or_clone(node);
            node.role = role as i32;
            if let Some(id) = pair::engine_id(&node)
                && let Some(engine) = tx.get::<Node>(id)?
            {
                let mut engine = Arc::unwrap_or_clone(engine);
                pair::link(&mut node, &mut engine);
                tx.update(engine)?;
            }
            tx.update(node)?;
            Ok(true)
        })
        .await?;
    if written {
        tracing::info!(
            node_id,
            role = role.as_str_name(),
            "the node has another role"
        );
    }
    Ok(true)
}

/// Takes a member out of the raft group; says whether it is out.
async fn take_out(group: &Arc<dyn GroupControl>, members: &[Member], raft_id: u64) -> bool {
    let id = format!("{raft_id:x}");
    if !group.is_insisted(raft_id)
        && let Err(shortage) = control::check_removal(members, raft_id)
    {
        tracing::warn!(
            raft_id = id,
            reachable = shortage.reachable,
            needed = shortage.needed,
            "a manager is to be demoted, but the others would have no quorum without it; trying \
             again when more of them are reachable"
        );
        return false;
    }
    if raft_id == group.raft_id() {
        // The term ends in the middle of this, so it must not end with the term.
        let transfer = tokio::spawn(group.transfer());
        match transfer.await {
            Ok(Ok(())) => {
                tracing::info!("handed leadership over; the next leader takes this manager out");
                return false;
            }
            Ok(Err(error)) => {
                tracing::warn!(%error, "leadership could not be handed over; leaving as the leader");
            }
            Err(error) => {
                tracing::error!(%error, "handing leadership over ended badly");
                return false;
            }
        }
    }
    match tokio::time::timeout(REMOVAL_TIMEOUT, group.remove(raft_id)).await {
        Ok(Ok(())) => {
            tracing::info!(raft_id = id, "took a manager out of the raft group");
            true
        }
        Ok(Err(RaftError::IdRemoved | RaftError::IdNotFound)) => true,
        Ok(Err(error)) => {
            tracing::warn!(raft_id = id, %error, "a manager could not be taken out of the raft group");
            false
        }
        Err(_) => {
            tracing::warn!(
                raft_id = id,
                error = %ProposeError::Busy,
                "taking a manager out of the raft group takes too long"
            );
            false
        }
    }
}

#[cfg(test)]
mod tests {
    //! Stories of promotions and demotions against a group that is what the test says.

    use parking_lot::Mutex;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::api::types::NodeSpec;
    use crate::storage::testutil::TestStore;

    const MANAGER: i32 = NodeRole::Manager as i32;
    const WORKER: i32 = NodeRole::Worker as i32;

    /// Members by raft ID, and what was done to them.
    #[derive(Default)]
    struct FakeGroup {
        members: Mutex<Vec<Member>>,
        done: Mutex<Vec<String>>,
        transfer_fails: bool,
    }

    impl FakeGroup {
        /// Nodes `n1`, `n2`, … with raft IDs 1, 2, …; `n1` leads.
        fn new(reachable: &[bool]) -> FakeGroup {
            let members = reachable.iter().zip(1..).map(|(reachable, id)| Member {
                raft_id: id,
                node_id: format!("n{id}"),
                addr: String::new(),
                leader: id == 1,
                learner: false,
                reachable: *reachable,
            });
            FakeGroup {
                members: Mutex::new(members.collect()),
                ..FakeGroup::default()
            }
        }

        fn done(&self) -> Vec<String> {
            self.done.lock().clone()
        }
    }

    struct Shared(Arc<FakeGroup>);

    impl GroupControl for Shared {
        fn raft_id(&self) -> u64 {
            1
        }

        fn members(&self) -> Option<Vec<Member>> {
            Some(self.0.members.lock().clone())
        }

        fn is_insisted(&self, _raft_id: u64) -> bool {
            false
        }

        fn remove(&self, raft_id: u64) -> BoxFuture<'static, Result<(), RaftError>> {
            let group = self.0.clone();
            async move {
                group.done.lock().push(format!("remove {raft_id}"));
                group
                    .members
                    .lock()
                    .retain(|member| member.raft_id != raft_id);
                Ok(())
            }
            .boxed()
        }

        fn transfer(&self) -> BoxFuture<'static, Result<(), RaftError>> {
            let group = self.0.clone();
            async move {
                group.done.lock().push("transfer".to_owned());
                match group.transfer_fails {
                    true => Err(RaftError::NoClusterLeader),
                    false => Ok(()),
                }
            }
            .boxed()
        }
    }

    fn node(id: &str, desired: i32, role: i32) -> Node {
        Node {
            id: id.to_owned(),
            spec: Some(NodeSpec {
                desired_role: desired,
                ..Default::default()
            }),
            role,
            ..Default::default()
        }
    }

    struct World {
        store: TestStore,
        group: Arc<FakeGroup>,
        cancel: CancellationToken,
    }

    impl World {
        async fn new(group: FakeGroup, nodes: &[(&str, i32, i32)]) -> World {
            let store = TestStore::new();
            for (id, desired, role) in nodes {
                let node = node(id, *desired, *role);
                let created = store.update(move |tx: &mut Tx| tx.create(node)).await;
                created.map_err(|error: StoreError| error).unwrap();
            }
            let cancel = CancellationToken::new();
            let term = Term {
                raft_term: 2,
                store: store.store(),
                cluster_id: "cluster".into(),
                node_id: "n1".into(),
                cancel: cancel.clone(),
            };
            let (ready, loaded) = tokio::sync::oneshot::channel();
            let group = Arc::new(group);
            let manager = RoleManager::new(Arc::new(Shared(group.clone())));
            tokio::spawn(manager.run(term, Ready(ready)));
            loaded.await.unwrap();
            World {
                store,
                group,
                cancel,
            }
        }

        fn role(&self, id: &str) -> i32 {
            let node = self.store.view(|view| view.get::<Node>(id)).unwrap();
            node.unwrap().role
        }

        async fn wish(&self, id: &str, desired: i32) {
            let id = id.to_owned();
            let update = move |tx: &mut Tx| -> Result<(), StoreError> {
                let mut node = Arc::unwrap_or_clone(tx.get::<Node>(&id)?.unwrap());
                node.spec.get_or_insert_default().desired_role = desired;
                tx.update(node)?;
                Ok(())
            };
            self.store.update(update).await.unwrap();
        }

        async fn wait_role(&self, id: &str, role: i32) {
            let mut events = self.store.watch(&[Interest::Table(Table::Node)]);
            while self.role(id) != role {
                events.recv().await.unwrap();
            }
        }

        /// Waits until this was done to the group.
        async fn wait_done(&self, what: &[&str]) {
            while self.group.done() != what {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        }
    }

    // 03-A29, the leader's part.
    #[tokio::test]
    async fn roles_follow_wishes() {
        let group = FakeGroup::new(&[true, true, true]);
        let nodes = [
            ("n1", MANAGER, MANAGER),
            ("n2", MANAGER, MANAGER),
            ("n3", MANAGER, MANAGER),
            ("n4", WORKER, WORKER),
            ("n5", MANAGER, WORKER),
        ];
        let world = World::new(group, &nodes).await;
        // What was wished for before the term.
        world.wait_role("n5", MANAGER).await;
        // A promotion: the group is not touched.
        world.wish("n4", MANAGER).await;
        world.wait_role("n4", MANAGER).await;
        assert!(world.group.done().is_empty());
        // A demotion: out of the group first.
        world.wish("n3", WORKER).await;
        world.wait_role("n3", WORKER).await;
        assert_eq!(world.group.done(), ["remove 3"]);
        // Not a member any more, or not yet: only the role.
        world.wish("n4", WORKER).await;
        world.wait_role("n4", WORKER).await;
        assert_eq!(world.group.done(), ["remove 3"]);
        world.cancel.cancel();
    }

    #[tokio::test(start_paused = true)]
    async fn a_demotion_waits_for_a_quorum() {
        let nodes = [
            ("n1", MANAGER, MANAGER),
            ("n2", WORKER, MANAGER),
            ("n3", MANAGER, MANAGER),
        ];
        let world = World::new(FakeGroup::new(&[true, true, false]), &nodes).await;
        tokio::time::sleep(RETRY_INTERVAL * 3).await;
        assert_eq!(world.role("n2"), MANAGER);
        assert!(world.group.done().is_empty());
        world.group.members.lock()[2].reachable = true;
        let begin = Instant::now();
        world.wait_role("n2", WORKER).await;
        assert!(begin.elapsed() <= RETRY_INTERVAL + Duration::from_secs(1));
        assert_eq!(world.group.done(), ["remove 2"]);
    }

    #[tokio::test]
    async fn the_leader_hands_over_before_it_goes() {
        let nodes = [("n1", WORKER, MANAGER), ("n2", MANAGER, MANAGER)];
        let world = World::new(FakeGroup::new(&[true, true]), &nodes).await;
        world.wait_done(&["transfer"]).await;
        assert_eq!(world.role("n1"), MANAGER, "the next leader does the rest");

        let group = FakeGroup {
            transfer_fails: true,
            ..FakeGroup::new(&[true, true])
        };
        let world = World::new(group, &nodes).await;
        world.wait_role("n1", WORKER).await;
        assert_eq!(world.group.done(), ["transfer", "remove 1"]);
    }

    #[tokio::test]
    async fn the_only_manager_stays() {
        let world = World::new(FakeGroup::new(&[true]), &[("n1", WORKER, MANAGER)]).await;
        // Something later is done, so the wish was looked at.
        world.wish("n1", MANAGER).await;
        world.wish("n1", WORKER).await;
        assert!(world.group.done().is_empty());
        assert_eq!(world.role("n1"), MANAGER);
    }

    #[tokio::test]
    async fn members_without_a_node_are_taken_out() {
        let nodes = [("n1", MANAGER, MANAGER), ("n2", MANAGER, MANAGER)];
        let world = World::new(FakeGroup::new(&[true, true, true]), &nodes).await;
        world.wait_done(&["remove 3"]).await;
        let delete = |tx: &mut Tx| tx.delete::<Node>("n2");
        world
            .store
            .update(delete)
            .await
            .map_err(|error: StoreError| error)
            .unwrap();
        world.wait_done(&["remove 3", "remove 2"]).await;
    }

    // A node that was stopped right after its demotion has no raft data, but still a manager's certificate: it joins anew.
    // Then it becomes a worker, and would be a member for ever that never answers.
    #[tokio::test]
    async fn a_worker_that_has_joined_the_group_is_taken_out() {
        let nodes = [
            ("n1", MANAGER, MANAGER),
            ("n2", WORKER, WORKER),
            ("n3", WORKER, WORKER),
        ];
        let world = World::new(FakeGroup::new(&[true, true]), &nodes).await;
        world.wait_done(&["remove 2"]).await;
        // While this manager leads: the node registers right after it has joined.
        let joined = Member {
            raft_id: 3,
            node_id: "n3".into(),
            addr: String::new(),
            leader: false,
            learner: false,
            reachable: true,
        };
        world.group.members.lock().push(joined);
        world.wish("n3", WORKER).await;
        world.wait_done(&["remove 2", "remove 3"]).await;
        assert_eq!(world.role("n3"), WORKER);
        world.cancel.cancel();
    }

    #[tokio::test]
    async fn a_role_is_written_only_if_it_is_still_wished_for() {
        let store = TestStore::new();
        let create = |tx: &mut Tx| tx.create(node("n1", WORKER, WORKER));
        store
            .update(create)
            .await
            .map_err(|error: StoreError| error)
            .unwrap();
        let before = store.view(|view| view.get::<Node>("n1")).unwrap().unwrap();
        assert!(
            set_role(&store.store(), "n1", NodeRole::Manager)
                .await
                .unwrap()
        );
        let after = store.view(|view| view.get::<Node>("n1")).unwrap().unwrap();
        assert_eq!(before, after);
    }
}
