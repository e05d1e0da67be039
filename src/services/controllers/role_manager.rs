//! Reconciliation of node roles with their desired roles, and of raft membership with nodes.
//!
//! A node has a *desired* role in its spec and an *observed* role (`Node::role`), which its
//! certificate follows. Promotion sets the observed role; the node then renews its certificate and
//! joins the raft group itself. Demotion removes the raft member first and then sets the role. A
//! member is also removed if its node object is gone, or if it is a worker that joined with a
//! certificate from before its demotion.
//!
//! Unless an operator forces it, a member is removed only if a quorum of the remaining members is
//! reachable, healthy and caught up, and has verified its data. In that case the leader does not
//! remove itself, but transfers leadership first. A role is written only if it is still desired.
//! Blocked changes are retried with backoff up to [`RETRY_DELAY_MAX`]. Certificates are issued
//! elsewhere.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use tracing::{info, warn};

use crate::api::pair;
use crate::api::types::{Node, NodeRole};
use crate::raft::RaftError;
use crate::runtime::Backoff;
use crate::services::leader::reconcile::{Now, Reconciler};
use crate::services::leader::{LeaderService, control_loop};
use crate::services::members::{self, Group};
use crate::services::model::engine_key::{self, Replacement};
use crate::storage::{
    Action, By, EventBatch, Interest, ReadTx, RecvError, Store, StoreError, Table, Tx,
};

/// Maximum delay between retries of a blocked change.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(5);
/// Initial retry delay. It is short because a removal is often blocked only briefly, until the
/// leader learns which members are reachable after a join or a failure.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(500);
/// Maximum nodes per pass, so that new changes are picked up promptly.
const NODES_PER_PASS_MAX: usize = 64;

/// Returns the leader service that promotes and demotes nodes.
pub(crate) fn role_manager(group: Arc<dyn Group>) -> Arc<dyn LeaderService> {
    control_loop(move |term| RoleReconciler {
        group: group.clone(),
        term_start: term.store.applied(),
        queue: BTreeMap::new(),
        backoffs: BTreeMap::new(),
        rekeyed: Arc::default(),
    })
}

/// The role reconciler. Its memory is proportional to the number of nodes and members.
struct RoleReconciler {
    group: Arc<dyn Group>,
    /// The applied index at the start of the leadership term, before the dispatcher has started.
    term_start: u64,
    /// Time of the next attempt, by node ID.
    queue: BTreeMap<String, Instant>,
    /// Retry backoff of blocked nodes.
    backoffs: BTreeMap<String, Backoff>,
    /// The nodes whose Engine has got a new key during their current demotion.
    rekeyed: Arc<Mutex<BTreeSet<String>>>,
}

/// The IDs of the nodes to reconcile in one pass.
struct Pass {
    group: Arc<dyn Group>,
    term_start: u64,
    nodes: Vec<String>,
    rekeyed: Arc<Mutex<BTreeSet<String>>>,
}

impl Pass {
    /// With autolock on, makes the Docker Engine on a demoted manager's host replace its key, once
    /// per demotion.
    async fn replace_engine_key(
        &self,
        store: &Store,
        node: &Node,
    ) -> Result<Replacement, StoreError> {
        if self.rekeyed.lock().contains(&node.id) {
            return Ok(Replacement::Done);
        }

        let is_reachable = || {
            let members = self.group.members().unwrap_or_default();
            members::of_node(&members, &node.id).is_some_and(|member| member.reachable)
        };
        if is_reachable() {
            engine_key::wait_for_session(store, node, self.term_start).await?;
        }

        let outcome = engine_key::replace(store, node, is_reachable()).await?;
        if outcome == Replacement::Done {
            self.rekeyed.lock().insert(node.id.clone());
        }
        Ok(outcome)
    }
}

impl Reconciler for RoleReconciler {
    type Work = Pass;
    /// The IDs of the nodes to retry.
    type Outcome = Vec<String>;
    const NAME: &'static str = "role-manager";
    const WAITS_ON_NETWORK: bool = true;

    fn interests(&self) -> Vec<Interest> {
        vec![Interest::Table(Table::Node)]
    }

    fn load(&mut self, view: &ReadTx, now: Now) -> Result<(), StoreError> {
        self.queue.clear();
        self.rekeyed.lock().clear();

        for node in view.find::<Node>(By::All)? {
            if pending_role(&node).is_some() {
                self.queue.insert(node.id.clone(), now.instant);
            }
        }

        // A raft member whose node is deleted or is a worker must be removed from the group.
        for member in self.group.members().unwrap_or_default() {
            let node = view.get::<Node>(&member.node_id)?;
            if node.is_none_or(|node| desired_role(&node) == Some(NodeRole::Worker)) {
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

            let is_worker_member = desired_role(node) == Some(NodeRole::Worker)
                && members.iter().any(|member| member.node_id == node.id);
            if change.action == Action::Remove || pending_role(node).is_some() || is_worker_member {
                self.queue.entry(node.id.clone()).or_insert(now.instant);
            } else {
                self.queue.remove(&node.id);
                self.rekeyed.lock().remove(&node.id);
            }
        }
    }

    fn next_due(&self) -> Option<Instant> {
        self.queue.values().min().copied()
    }

    fn plan(&mut self, now: Now) -> Option<Pass> {
        let nodes: Vec<String> = self
            .queue
            .iter()
            .filter(|(_, due)| **due <= now.instant)
            .take(NODES_PER_PASS_MAX)
            .map(|(id, _)| id.clone())
            .collect();
        if nodes.is_empty() {
            return None;
        }

        for id in &nodes {
            self.queue.remove(id);
        }
        Some(Pass {
            group: self.group.clone(),
            term_start: self.term_start,
            nodes,
            rekeyed: self.rekeyed.clone(),
        })
    }

    async fn perform(store: Store, mut pass: Pass) -> Result<Vec<String>, StoreError> {
        let mut retry = Vec::new();
        for id in std::mem::take(&mut pass.nodes) {
            let node = store.view(|view| view.get::<Node>(&id))?;
            let node = node.as_deref();
            // A deleted node's raft member is removed, as in a demotion.
            let Some(role) = node.map_or(Some(NodeRole::Worker), desired_role) else {
                continue;
            };

            // With autolock on, the host's Docker Engine must replace its key before the demotion.
            if let Some(node) = node.filter(|node| pending_role(node) == Some(NodeRole::Worker))
                && pass.replace_engine_key(&store, node).await? == Replacement::Pending
                && !pass.group.is_demotion_forced(&id)
            {
                warn!(
                    node_id = id,
                    "demotion deferred: the host's Engine has no new key yet"
                );
                retry.push(id);
                continue;
            }

            // A worker erases its raft data, so it must leave the group before its role changes.
            if role == NodeRole::Worker && !prepare_demotion(&store, &*pass.group, &id, node).await
            {
                retry.push(id);
                continue;
            }

            if node.is_some() {
                set_role(&store, &id, role).await?;
            }
            pass.group.set_force_demotion(&id, false);
        }
        Ok(retry)
    }

    fn settle(&mut self, retry: Vec<String>, now: Now) {
        let queue = &self.queue;
        self.backoffs
            .retain(|id, _| retry.contains(id) || queue.contains_key(id));

        for id in retry {
            let backoff = self.backoffs.entry(id.clone());
            let backoff = backoff.or_insert_with(|| Backoff::new(RETRY_DELAY_MIN, RETRY_DELAY_MAX));
            self.queue.insert(id, now.instant + backoff.next_delay());
        }
    }
}

fn desired_role(node: &Node) -> Option<NodeRole> {
    NodeRole::try_from(node.spec().desired_role).ok()
}

/// Returns the desired role if it differs from the observed one.
fn pending_role(node: &Node) -> Option<NodeRole> {
    desired_role(node).filter(|desired| *desired as i32 != node.role)
}

/// Sets the observed role if it is still desired.
async fn set_role(store: &Store, node_id: &str, role: NodeRole) -> Result<(), StoreError> {
    let is_written = store
        .update(|tx: &mut Tx| -> Result<bool, StoreError> {
            let node = tx.get::<Node>(node_id)?;
            let Some(node) = node.filter(|node| pending_role(node) == Some(role)) else {
                return Ok(false);
            };

            let mut node = Arc::unwrap_or_clone(node);
            node.role = role as i32;

            // If a Docker Engine is paired with this node, the Engine's node object has a copy of
            // the role, which `link` refreshes.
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

    if is_written {
        info!(node_id, role = role.as_str_name(), "node role changed");
    }
    Ok(())
}

/// Removes a node's raft members, and returns whether it may now become a worker and erase its raft
/// data. After a disk loss, a node may be a member under both an old and a new raft ID.
async fn prepare_demotion(
    store: &Store,
    group: &dyn Group,
    node_id: &str,
    node: Option<&Node>,
) -> bool {
    let Some(members) = group.members() else {
        return false;
    };

    let is_forced = group.is_demotion_forced(node_id);
    let is_member = members::of_node(&members, node_id).is_some();
    if !is_member && !is_forced && node.and_then(pending_role).is_some() {
        // Removing a member normally verifies the remaining managers' data. This node is not a
        // member, as after a forced recovery, but may hold the last intact copy, so verify here.
        let verified = group.verify().await;
        return verified
            .inspect_err(|error| warn!(node_id, %error, "demotion deferred"))
            .is_ok();
    }

    for member in members.iter().filter(|member| member.node_id == node_id) {
        let raft_id = format!("{:x}", member.raft_id);
        if !is_forced && let Err(shortage) = members::check_removal(&members, member.raft_id) {
            warn!(
                raft_id,
                reachable = shortage.reachable,
                needed = shortage.needed,
                "demotion deferred: the remaining managers would have no quorum"
            );
            return false;
        }

        let result = tokio::select! {
            biased;
            // The checks take long enough for an operator to cancel the demotion.
            () = wait_for_cancellation(store, node_id) => {
                info!(node_id, "demotion interrupted");
                return false;
            }
            result = group.remove_member(member.raft_id) => result,
        };

        match result {
            Ok(()) => info!(raft_id, "removed raft member"),
            Err(RaftError::IdRemoved | RaftError::IdNotFound) => {}
            // The next leader will finish the demotion.
            Err(RaftError::LostLeadership) => return false,
            Err(error) => {
                warn!(raft_id, %error, "demotion deferred");
                return false;
            }
        }
    }
    true
}

/// Waits until an operator cancels the node's demotion, or until the node cannot be read.
async fn wait_for_cancellation(store: &Store, node_id: &str) {
    let interests = [Interest::Object(Table::Node, node_id.to_owned())];
    let is_demoted = |node: Arc<Node>| desired_role(&node) == Some(NodeRole::Worker);
    loop {
        let (node, mut events) = store.view_and_watch(&interests, |view| view.get(node_id));
        if !node.is_ok_and(|node| node.is_none_or(is_demoted))
            || matches!(events.recv().await, Err(RecvError::Closed))
        {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::api::types::NodeSpec;
    use crate::services::leader::{Ready, Term};
    use crate::services::testutil::group::FakeGroup;
    use crate::storage::testutil::TestStore;

    const MANAGER: i32 = NodeRole::Manager as i32;
    const WORKER: i32 = NodeRole::Worker as i32;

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

    struct Fixture {
        store: TestStore,
        group: Arc<FakeGroup>,
        cancel: CancellationToken,
    }

    impl Fixture {
        /// Starts a role manager. Each node is given as its ID, desired role and observed role.
        async fn new(group: Arc<FakeGroup>, nodes: &[(&str, i32, i32)]) -> Fixture {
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
            let manager = role_manager(group.clone());
            tokio::spawn(manager.run(term, Ready(ready), &mut Default::default()));
            loaded.await.unwrap();
            Fixture {
                store,
                group,
                cancel,
            }
        }

        fn role(&self, id: &str) -> i32 {
            let node = self.store.view(|view| view.get::<Node>(id)).unwrap();
            node.unwrap().role
        }

        async fn set_desired_role(&self, id: &str, desired: i32) {
            let id = id.to_owned();
            let update = move |tx: &mut Tx| -> Result<(), StoreError> {
                let mut node = Arc::unwrap_or_clone(tx.get::<Node>(&id)?.unwrap());
                node.spec.get_or_insert_default().desired_role = desired;
                tx.update(node)?;
                Ok(())
            };
            self.store.update(update).await.unwrap();
        }

        async fn wait_for_role(&self, id: &str, role: i32) {
            let mut events = self.store.watch(&[Interest::Table(Table::Node)]);
            while self.role(id) != role {
                events.recv().await.unwrap();
            }
        }

        /// Waits until exactly these operations have been recorded.
        async fn wait_for_operations(&self, expected: &[&str]) {
            while self.group.operations() != expected {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        }
    }

    #[tokio::test]
    async fn observed_role_follows_desired_role() {
        let group = FakeGroup::of(&[true, true, true]);
        let nodes = [
            ("n1", MANAGER, MANAGER),
            ("n2", MANAGER, MANAGER),
            ("n3", MANAGER, MANAGER),
            ("n4", WORKER, WORKER),
            ("n5", MANAGER, WORKER),
        ];
        let fixture = Fixture::new(group, &nodes).await;
        // A promotion requested before the role manager started.
        fixture.wait_for_role("n5", MANAGER).await;
        // Promotion does not change the group.
        fixture.set_desired_role("n4", MANAGER).await;
        fixture.wait_for_role("n4", MANAGER).await;
        assert!(fixture.group.operations().is_empty());
        // Demotion removes the member first.
        fixture.set_desired_role("n3", WORKER).await;
        fixture.wait_for_role("n3", WORKER).await;
        assert_eq!(fixture.group.operations(), ["remove 3"]);
        // Demoting a non-member changes only the role.
        fixture.set_desired_role("n4", WORKER).await;
        fixture.wait_for_role("n4", WORKER).await;
        assert_eq!(fixture.group.operations(), ["remove 3"]);
        fixture.cancel.cancel();
    }

    #[tokio::test(start_paused = true)]
    async fn demotion_waits_for_quorum() {
        let nodes = [
            ("n1", MANAGER, MANAGER),
            ("n2", WORKER, MANAGER),
            ("n3", MANAGER, MANAGER),
        ];
        // `n3` is unreachable, so removing `n2` would leave only one of two members reachable.
        let fixture = Fixture::new(FakeGroup::of(&[true, true, false]), &nodes).await;
        tokio::time::sleep(RETRY_DELAY_MAX * 3).await;
        assert_eq!(fixture.role("n2"), MANAGER);
        assert!(fixture.group.operations().is_empty());
        fixture.group.put_member(3, "", true);
        let start = Instant::now();
        fixture.wait_for_role("n2", WORKER).await;
        assert!(start.elapsed() <= RETRY_DELAY_MAX + Duration::from_secs(1));
        assert_eq!(fixture.group.operations(), ["remove 2"]);
    }

    #[tokio::test(start_paused = true)]
    async fn corrupt_leader_demotes_a_former_member_only_by_force() {
        let group = FakeGroup::of(&[true]);
        *group.verification.lock().await = Err(RaftError::Unverified("bad".into()));
        let nodes = [("n1", MANAGER, MANAGER), ("n2", WORKER, MANAGER)];
        let fixture = Fixture::new(group, &nodes).await;
        tokio::time::sleep(RETRY_DELAY_MAX * 3).await;
        assert_eq!(fixture.role("n2"), MANAGER);

        fixture.group.set_force_demotion("n2", true);
        tokio::time::sleep(RETRY_DELAY_MAX * 3).await;
        assert_eq!(fixture.role("n2"), WORKER);
        assert!(!fixture.group.is_demotion_forced("n2"));
    }

    #[tokio::test(start_paused = true)]
    async fn demotion_can_be_cancelled_during_the_verification() {
        let nodes = [("n1", MANAGER, MANAGER), ("n2", MANAGER, MANAGER)];
        let fixture = Fixture::new(FakeGroup::of(&[true, true]), &nodes).await;
        let verification = fixture.group.verification.lock().await;
        fixture.set_desired_role("n2", WORKER).await;
        tokio::time::sleep(RETRY_DELAY_MAX).await;
        fixture.set_desired_role("n2", MANAGER).await;
        drop(verification);
        tokio::time::sleep(RETRY_DELAY_MAX * 3).await;
        assert!(fixture.group.operations().is_empty());
        assert_eq!(fixture.role("n2"), MANAGER);
    }

    #[tokio::test]
    async fn last_manager_is_not_demoted() {
        let fixture = Fixture::new(FakeGroup::of(&[true]), &[("n1", WORKER, MANAGER)]).await;
        // These writes only give the reconciler time to act on the demotion.
        fixture.set_desired_role("n1", MANAGER).await;
        fixture.set_desired_role("n1", WORKER).await;
        assert!(fixture.group.operations().is_empty());
        assert_eq!(fixture.role("n1"), MANAGER);
    }

    #[tokio::test]
    async fn members_without_node_are_removed() {
        let nodes = [("n1", MANAGER, MANAGER), ("n2", MANAGER, MANAGER)];
        let fixture = Fixture::new(FakeGroup::of(&[true, true, true]), &nodes).await;
        fixture.wait_for_operations(&["remove 3"]).await;
        let delete = |tx: &mut Tx| tx.delete::<Node>("n2");
        fixture
            .store
            .update(delete)
            .await
            .map_err(|error: StoreError| error)
            .unwrap();
        fixture.wait_for_operations(&["remove 3", "remove 2"]).await;
    }

    // If a node is stopped just after its demotion, it still has a manager certificate but no raft
    // data, so it joins the group again when it restarts. It then becomes a worker, and would
    // remain an unreachable member forever unless the leader removed it again.
    #[tokio::test]
    async fn worker_in_raft_group_is_removed() {
        let nodes = [
            ("n1", MANAGER, MANAGER),
            ("n2", WORKER, WORKER),
            ("n3", WORKER, WORKER),
        ];
        let fixture = Fixture::new(FakeGroup::of(&[true, true]), &nodes).await;
        fixture.wait_for_operations(&["remove 2"]).await;
        // The same while the role manager runs. The no-op update of `n3` stands for the node's
        // registration, which follows its join.
        fixture.group.put_member(3, "", true);
        fixture.set_desired_role("n3", WORKER).await;
        fixture.wait_for_operations(&["remove 2", "remove 3"]).await;
        assert_eq!(fixture.role("n3"), WORKER);
        fixture.cancel.cancel();
    }

    #[tokio::test]
    async fn role_is_written_only_if_still_desired() {
        let store = TestStore::new();
        let create = |tx: &mut Tx| tx.create(node("n1", WORKER, WORKER));
        store
            .update(create)
            .await
            .map_err(|error: StoreError| error)
            .unwrap();
        let before = store.view(|view| view.get::<Node>("n1")).unwrap().unwrap();
        set_role(&store.store(), "n1", NodeRole::Manager)
            .await
            .unwrap();
        let after = store.view(|view| view.get::<Node>("n1")).unwrap().unwrap();
        assert_eq!(before, after);
    }
}
