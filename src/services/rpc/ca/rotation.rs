//! Online rotation of the root CA.
//!
//! A rotation is recorded in the cluster object (see [`super::change`]). While it runs, the new key
//! signs. Each new certificate is bundled with the new root, cross-signed by the old one, so that
//! it verifies under both. This service asks nodes to renew in batches and tracks the issuer that
//! each reports. Once all nodes use the new root, the service drops the old root and regenerates
//! the join tokens, which embed the root's digest.
//!
//! All decisions derive from the store, so a new leader resumes the rotation. An offline node
//! delays completion but not other nodes. The completing transaction rechecks every node. The
//! service never starts a rotation itself, but warns when the root is about to expire.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::signer::{desired_root, without_tokens};
use super::tokens::delete_stale;
use crate::api::types::issuance_status::State;
use crate::api::types::{Cluster, JoinTokens, Node, RootCa as StoredRoot};
use crate::identity::pki::cert::{Certificate, Digest, sha256};
use crate::identity::{Clock, JoinToken, RootCa};
use crate::services::leader::reconcile::{Now, Reconciler, update_in_batches};
use crate::services::leader::{LeaderService, control_loop};
use crate::services::model::cluster::update_keeping_spec;
use crate::storage::{
    Action, AnyObject, By, EventBatch, Interest, ReadTx, Store, StoreError, Table, Tx,
};

const BATCH_INTERVAL: Duration = Duration::from_secs(3);
/// Maximum nodes per renewal batch.
const BATCH_MAX: usize = 30;

/// Remaining root lifetime below which the leader logs a warning.
const EXPIRY_WARNING_SECS: i64 = 90 * DAY_SECS;
const DAY_SECS: i64 = 24 * 3600;
const EXPIRY_WARNING_INTERVAL: Duration = Duration::from_secs(DAY_SECS as u64);

/// Returns the leader service that drives root rotations.
pub(crate) fn root_rotation(clock: Clock) -> Arc<dyn LeaderService> {
    control_loop(move |term| {
        RotationLoop::new(term.cluster_id.clone(), clock.clone(), BATCH_INTERVAL)
    })
}

/// A certificate issuer, identified by a digest of its raw subject and public key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Issuer(Digest);

impl Issuer {
    fn new(subject: &[u8], public_key: &[u8]) -> Issuer {
        let parts = [&sha256(subject)[..], &sha256(public_key)];
        Issuer(sha256(&parts.concat()))
    }

    /// Returns the issuer that nodes should have, or `None` if its certificate is invalid.
    pub(crate) fn desired(root: &StoredRoot) -> Option<Issuer> {
        let bundle = Certificate::parse_bundle(desired_root(root)).ok()?;
        let root = bundle.first()?;
        Some(Issuer::new(&root.subject, &root.public_key_info))
    }

    /// Returns the issuer that the node reports, if any.
    pub(crate) fn of(node: &Node) -> Option<Issuer> {
        let info = node.description().tls_info.as_ref()?;
        Some(Issuer::new(
            &info.cert_issuer_subject,
            &info.cert_issuer_public_key,
        ))
    }
}

/// The rotation-related state of a node.
#[derive(Clone, Copy)]
struct NodeState {
    /// `None` if the node has not reported the issuer of its certificate.
    issuer: Option<Issuer>,
    /// False while a renewal is already requested or in progress.
    can_renew: bool,
}

/// The rotation in progress.
struct Target {
    /// The stored root without its join tokens.
    root: StoredRoot,
    /// The new root, which every node must report as its issuer.
    issuer: Issuer,
}

/// The rotation reconciler. Its memory is proportional to the number of nodes.
pub(super) struct RotationLoop {
    cluster_id: String,
    clock: Clock,
    /// The time between two renewal batches.
    interval: Duration,
    target: Option<Target>,
    nodes: BTreeMap<String, NodeState>,
    /// Nodes that do not use the new root yet.
    pending: BTreeSet<String>,
    next_batch_at: Instant,
    /// Expiry of the current root, in Unix seconds.
    root_expiry: Option<i64>,
    next_warning_at: Instant,
}

/// The next step of a rotation.
pub(super) enum Work {
    /// Ask these nodes to renew their certificates.
    Renew(Vec<String>),
    /// All nodes use the new root: complete the rotation.
    Finish {
        cluster_id: String,
        root: Box<StoredRoot>,
        clock: Clock,
    },
}

impl RotationLoop {
    pub(super) fn new(cluster_id: String, clock: Clock, interval: Duration) -> RotationLoop {
        RotationLoop {
            cluster_id,
            clock,
            interval,
            target: None,
            nodes: BTreeMap::new(),
            pending: BTreeSet::new(),
            next_batch_at: Instant::now(),
            root_expiry: None,
            next_warning_at: Instant::now(),
        }
    }

    /// Applies a cluster update. If the stored root has changed other than in its join tokens,
    /// recomputes the pending nodes.
    fn observe_cluster(&mut self, cluster: &Cluster, now: Now) {
        let root = without_tokens(cluster.root_ca.as_ref());
        self.root_expiry = earliest_expiry(&root.ca_cert);

        if root.root_rotation.is_none() {
            if self.target.take().is_some() {
                tracing::info!("root CA rotation ended");
            }
            self.pending.clear();
            return;
        }

        if self.target.as_ref().map(|target| &target.root) == Some(&root) {
            return;
        }
        let Some(issuer) = Issuer::desired(&root) else {
            tracing::error!("cannot parse the new root CA; abort the rotation");
            self.target = None;
            return;
        };

        // The rotation has a new target. Every node with a certificate of another issuer must renew
        // it.
        self.pending = self
            .nodes
            .iter()
            .filter(|(_, node)| node.issuer != Some(issuer))
            .map(|(id, _)| id.clone())
            .collect();
        tracing::info!(
            nodes = self.nodes.len(),
            pending = self.pending.len(),
            "root CA rotation in progress"
        );
        self.target = Some(Target { root, issuer });
        self.next_batch_at = now.instant;
    }

    fn observe_node(&mut self, node: &Node, now: Now) {
        let state = NodeState {
            issuer: Issuer::of(node),
            can_renew: can_renew(node),
        };
        self.nodes.insert(node.id.clone(), state);

        match &self.target {
            Some(target) if state.issuer == Some(target.issuer) => {
                self.remove_pending(&node.id, now)
            }
            Some(_) => {
                self.pending.insert(node.id.clone());
            }
            None => {}
        }
    }

    /// Returns the days until the root expires, if that is soon and no rotation is running.
    pub(super) fn days_left_if_expiring(&self) -> Option<i64> {
        let remaining = self.root_expiry? - self.clock.unix_secs();
        (self.target.is_none() && remaining < EXPIRY_WARNING_SECS).then_some(remaining / DAY_SECS)
    }

    fn warn_if_expiring(&mut self, now: Now) {
        if now.instant < self.next_warning_at {
            return;
        }
        self.next_warning_at = now.instant + EXPIRY_WARNING_INTERVAL;

        if let Some(days) = self.days_left_if_expiring() {
            tracing::warn!(
                days,
                "root CA expires soon, invalidating all node certificates; run `swarmctl ca \
                 rotate`"
            );
        }
    }

    /// Stops waiting for a node. If it was the last one, schedules the completion immediately.
    fn remove_pending(&mut self, id: &str, now: Now) {
        if self.pending.remove(id) && self.pending.is_empty() {
            self.next_batch_at = now.instant;
        }
    }
}

impl Reconciler for RotationLoop {
    type Work = Work;
    type Outcome = ();
    const NAME: &'static str = "root-rotation";
    const WAITS_ON_NETWORK: bool = true;

    fn interests(&self) -> Vec<Interest> {
        vec![
            Interest::Table(Table::Node),
            Interest::Object(Table::Cluster, self.cluster_id.clone()),
        ]
    }

    fn load(&mut self, view: &ReadTx, now: Now) -> Result<(), StoreError> {
        self.target = None;
        self.nodes.clear();

        // Load the nodes first, because `observe_cluster` derives the pending ones from them.
        for node in view.find::<Node>(By::All)? {
            self.observe_node(&node, now);
        }
        if let Some(cluster) = view.get::<Cluster>(&self.cluster_id)? {
            self.observe_cluster(&cluster, now);
        }
        Ok(())
    }

    fn observe(&mut self, batch: &EventBatch, now: Now) {
        for change in &batch.changes {
            match (&change.object, change.action) {
                (AnyObject::Cluster(cluster), Action::Create | Action::Update) => {
                    self.observe_cluster(cluster, now);
                }
                (AnyObject::Node(node), Action::Remove) => {
                    self.nodes.remove(&node.id);
                    self.remove_pending(&node.id, now);
                }
                (AnyObject::Node(node), _) => self.observe_node(node, now),
                _ => {}
            }
        }
    }

    fn next_due(&self) -> Option<Instant> {
        if self.target.is_some() {
            return Some(self.next_batch_at.min(self.next_warning_at));
        }
        Some(self.next_warning_at)
    }

    fn plan(&mut self, now: Now) -> Option<Work> {
        self.warn_if_expiring(now);

        let target = self.target.as_ref()?;
        if now.instant < self.next_batch_at {
            return None;
        }
        self.next_batch_at = now.instant + self.interval;

        if self.pending.is_empty() {
            return Some(Work::Finish {
                cluster_id: self.cluster_id.clone(),
                root: Box::new(target.root.clone()),
                clock: self.clock.clone(),
            });
        }

        let batch: Vec<String> = self
            .pending
            .iter()
            .filter(|id| self.nodes.get(*id).is_some_and(|node| node.can_renew))
            .take(BATCH_MAX)
            .cloned()
            .collect();
        (!batch.is_empty()).then_some(Work::Renew(batch))
    }

    async fn perform(store: Store, work: Work) -> Result<(), StoreError> {
        match work {
            Work::Renew(nodes) => request_renewals(store, nodes).await,
            Work::Finish {
                cluster_id,
                root,
                clock,
            } => finish(store, cluster_id, *root, clock).await,
        }
    }
}

fn earliest_expiry(roots: &[u8]) -> Option<i64> {
    let roots = Certificate::parse_bundle(roots).ok()?;
    roots.iter().map(|root| root.not_after).min()
}

/// Returns false if the node is already renewing its certificate or has been asked to.
fn can_renew(node: &Node) -> bool {
    let state = node.certificate().status().state();
    !matches!(state, State::Renew | State::Pending | State::Rotate)
}

async fn request_renewals(store: Store, nodes: Vec<String>) -> Result<(), StoreError> {
    update_in_batches(
        &store,
        nodes,
        "request certificate renewal",
        |tx, id| match tx.get::<Node>(id)? {
            Some(node) => request_renewal(tx, &node),
            None => Ok(()),
        },
    )
    .await?;
    Ok(())
}

/// Asks a node to renew its certificate unless it is already renewing.
pub(crate) fn request_renewal(tx: &mut Tx, node: &Node) -> Result<(), StoreError> {
    if can_renew(node) {
        let mut node = node.clone();
        let certificate = node.certificate.get_or_insert_default();
        certificate.status.get_or_insert_default().state = State::Rotate as i32;
        tx.update(node)?;
    }
    Ok(())
}

/// Deletes the scoped join tokens ([`super::tokens`]) left over from roots before the current one,
/// then replaces the current root with the new one.
async fn finish(
    store: Store,
    cluster_id: String,
    root: StoredRoot,
    clock: Clock,
) -> Result<(), StoreError> {
    let Some(next) = &root.root_rotation else {
        return Ok(());
    };

    // A new root that has expired since the rotation began would lock out every node.
    let next = RootCa::from_roots(&next.ca_cert, clock.now()).map_err(|error| {
        tracing::error!(%error, "new root CA is unusable; rotate to another one or abort");
        StoreError::Rule("the new root CA is unusable")
    })?;

    delete_stale(&store, &root.ca_cert_hash).await?;
    store
        .update(|tx| finish_in_tx(tx, &cluster_id, &root, &next))
        .await
}

/// Completes the rotation if every node uses the new root and the stored root still equals `root`.
fn finish_in_tx(
    tx: &mut Tx,
    cluster_id: &str,
    root: &StoredRoot,
    new_root: &RootCa,
) -> Result<(), StoreError> {
    let (Some(stored), Some(next)) = (tx.get::<Cluster>(cluster_id)?, &root.root_rotation) else {
        return Ok(());
    };

    // Check again within the transaction: a node may have joined, or the rotation may have been
    // changed, since the caller looked.
    let desired = Issuer::desired(root);
    let nodes = tx.find::<Node>(By::All)?;
    let all_rotated = nodes.iter().all(|node| Issuer::of(node) == desired);
    if !all_rotated || without_tokens(stored.root_ca.as_ref()) != *root {
        return Ok(());
    }

    // Join tokens embed the root's digest, so they must change with it.
    let token = || match JoinToken::generate(new_root.digest(), stored.fips) {
        Ok(token) => Ok(token.as_str().to_owned()),
        Err(_) => Err(StoreError::Rule("cannot generate join tokens")),
    };
    let mut cluster = Cluster::clone(&stored);
    cluster.root_ca = Some(StoredRoot {
        ca_cert: next.ca_cert.clone(),
        ca_key: next.ca_key.clone(),
        ca_cert_hash: new_root.digest_text(),
        join_tokens: Some(JoinTokens {
            worker: token()?,
            manager: token()?,
        }),
        root_rotation: None,
        last_forced_rotation: root.last_forced_rotation,
    });
    update_keeping_spec(tx, cluster).map(drop)
}
