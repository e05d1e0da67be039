//! Replacing the root of a cluster, node by node, while everything goes on.
//!
//! A rotation is part of the cluster object. While there is one, the next root's key signs, and a certificate by
//! which the old root vouches for the next one goes along with every certificate. This service tells the nodes,
//! some at a time, to renew theirs, and watches who their issuers are; when the last one has gone over, the next
//! root becomes the root, and the join tokens, which name it, are made anew.
//!
//! Guarantees: everything is decided from what is stored, so another leader goes on where this one was; a node
//! that is away holds up the end, and nobody else; the end is checked against all nodes in the transaction that
//! makes it, so none is left behind. Never does: touch a node that has gone over already, or begin a rotation. It
//! reminds of one when the root is about to expire, which no certificate of the cluster would outlive.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::time::Instant;

use super::signer::{wanted_root, without_tokens};
use super::tokens::forget_outlived;
use crate::api::types::issuance_status::State;
use crate::api::types::{Cluster, IssuanceStatus, JoinTokens, Node, RootCa as Stored};
use crate::identity::enroll::token::{Digest, sha256};
use crate::identity::pki::cert::Certificate as Parsed;
use crate::identity::{Clock, JoinToken, RootCa, SecurityConfig};
use crate::services::leader::reconcile::{Now, Reconciler, drive, each_in_batches};
use crate::services::leader::{LeaderService, Ready, Term};
use crate::storage::{
    Action, AnyObject, By, EventBatch, Interest, ReadTx, Store, StoreError, Table, Tx,
};

/// Between two looks at the nodes that have not gone over.
const INTERVAL: Duration = Duration::from_secs(3);
/// Nodes that are told to renew their certificates at a time.
const TOLD_MAX: usize = 30;

/// Life left to the root below which operators are reminded to replace it: time to do it at leisure.
const REMINDER_SECS: i64 = 90 * DAY_SECS;
const DAY_SECS: i64 = 24 * 3600;
/// Between two reminders.
const REMINDER_INTERVAL: Duration = Duration::from_secs(DAY_SECS as u64);

/// The service of a leader that carries rotations out.
pub struct RootRotation(pub Arc<SecurityConfig>);

impl LeaderService for RootRotation {
    fn name(&self) -> &'static str {
        "root-rotation"
    }

    fn run(&self, term: Term, ready: Ready) -> BoxFuture<'static, anyhow::Result<()>> {
        let machine = Rotation::new(term.cluster_id.clone(), self.0.clock().clone(), INTERVAL);
        Box::pin(drive(term, ready, machine))
    }
}

/// Who issued a certificate: a digest of the issuer's name and public key, byte for byte.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Issuer(Digest);

impl Issuer {
    fn new(subject: &[u8], public_key: &[u8]) -> Issuer {
        let parts = [&sha256(subject)[..], &sha256(public_key)];
        Issuer(sha256(&parts.concat()))
    }

    /// The root from which nodes are to have their certificates; `None` if it cannot be read.
    pub fn wanted(root: &Stored) -> Option<Issuer> {
        let bundle = Parsed::parse_bundle(wanted_root(root)).ok()?;
        let root = bundle.first()?;
        Some(Issuer::new(&root.subject, &root.public_key_info))
    }

    /// Who issued a node's certificate, as the node says. `None` if it has not said anything.
    pub fn of(node: &Node) -> Option<Issuer> {
        let info = node.description.as_ref()?.tls_info.as_ref()?;
        let (subject, key) = (&info.cert_issuer_subject, &info.cert_issuer_public_key);
        Some(Issuer::new(subject, key))
    }
}

/// What matters of a node.
#[derive(Clone, Copy)]
struct Seen {
    issuer: Option<Issuer>,
    may_be_told: bool,
}

/// The rotation under way.
struct Target {
    /// Join tokens aside.
    root: Stored,
    issuer: Issuer,
}

/// What the service knows. Bounded by the number of nodes.
pub(super) struct Rotation {
    cluster_id: String,
    clock: Clock,
    interval: Duration,
    target: Option<Target>,
    nodes: BTreeMap<String, Seen>,
    /// Nodes that have not gone over.
    left: BTreeSet<String>,
    next_look: Instant,
    /// End of the present root, in seconds since 1970.
    expires: Option<i64>,
    next_reminder: Instant,
}

/// What one look at the nodes leads to.
pub(super) enum Work {
    /// These are to renew their certificates.
    Tell(Vec<String>),
    /// All have gone over: the rotation with this root ends.
    Finish {
        cluster_id: String,
        root: Box<Stored>,
        clock: Clock,
    },
}

impl Rotation {
    pub(super) fn new(cluster_id: String, clock: Clock, interval: Duration) -> Rotation {
        Rotation {
            cluster_id,
            clock,
            interval,
            target: None,
            nodes: BTreeMap::new(),
            left: BTreeSet::new(),
            next_look: Instant::now(),
            expires: None,
            next_reminder: Instant::now(),
        }
    }

    /// Follows the cluster object: any change of the root, tokens aside, is another rotation.
    fn follow(&mut self, cluster: &Cluster, now: Now) {
        let root = without_tokens(cluster.root_ca.as_ref());
        self.expires = expiry_of(&root.ca_cert);
        if root.root_rotation.is_none() {
            if self.target.take().is_some() {
                tracing::info!("the rotation of the root CA has ended");
            }
            self.left.clear();
            return;
        }
        if self
            .target
            .as_ref()
            .is_some_and(|target| target.root == root)
        {
            return;
        }
        let Some(issuer) = Issuer::wanted(&root) else {
            tracing::error!(
                "the next root CA in the cluster object cannot be read; abort the rotation"
            );
            self.target = None;
            return;
        };
        let nodes = self.nodes.iter();
        let left = nodes.filter(|(_, node)| node.issuer != Some(issuer));
        self.left = left.map(|(id, _)| id.clone()).collect();
        tracing::info!(
            nodes = self.nodes.len(),
            left = self.left.len(),
            "the root CA is being replaced"
        );
        self.target = Some(Target { root, issuer });
        self.next_look = now.instant;
    }

    fn note(&mut self, node: &Node, now: Now) {
        let seen = Seen {
            issuer: Issuer::of(node),
            may_be_told: may_be_told(node),
        };
        self.nodes.insert(node.id.clone(), seen);
        match &self.target {
            Some(target) if seen.issuer == Some(target.issuer) => self.went_over(&node.id, now),
            Some(_) => {
                self.left.insert(node.id.clone());
            }
            None => {}
        }
    }

    /// Days that are left to a root which should be replaced, and is not being replaced.
    pub(super) fn days_left(&self) -> Option<i64> {
        let left = self.expires? - self.clock.unix_secs();
        (self.target.is_none() && left < REMINDER_SECS).then_some(left / DAY_SECS)
    }

    fn remind(&mut self, now: Now) {
        if now.instant < self.next_reminder {
            return;
        }
        self.next_reminder = now.instant + REMINDER_INTERVAL;
        if let Some(days) = self.days_left() {
            tracing::warn!(
                days,
                "the root CA is about to expire, and with it every certificate of the cluster; replace it with \
                 `swarmctl ca rotate`"
            );
        }
    }

    /// After the last one there is nothing to wait for.
    fn went_over(&mut self, id: &str, now: Now) {
        if self.left.remove(id) && self.left.is_empty() {
            self.next_look = now.instant;
        }
    }
}

impl Reconciler for Rotation {
    type Work = Work;
    type Outcome = ();
    const WAITS_OUTSIDE: bool = true;

    fn name(&self) -> &'static str {
        "root-rotation"
    }

    fn interests(&self) -> Vec<Interest> {
        vec![
            Interest::Table(Table::Node),
            Interest::Object(Table::Cluster, self.cluster_id.clone()),
        ]
    }

    fn load(&mut self, view: &ReadTx, now: Now) -> Result<(), StoreError> {
        self.target = None;
        self.nodes.clear();
        for node in view.find::<Node>(By::All)? {
            self.note(&node, now);
        }
        if let Some(cluster) = view.get::<Cluster>(&self.cluster_id)? {
            self.follow(&cluster, now);
        }
        Ok(())
    }

    fn observe(&mut self, batch: &EventBatch, now: Now) {
        for change in &batch.changes {
            match (&change.object, change.action) {
                (AnyObject::Cluster(cluster), Action::Create | Action::Update) => {
                    self.follow(cluster, now);
                }
                (AnyObject::Node(node), Action::Remove) => {
                    self.nodes.remove(&node.id);
                    self.went_over(&node.id, now);
                }
                (AnyObject::Node(node), _) => self.note(node, now),
                _ => {}
            }
        }
    }

    fn next_due(&self) -> Option<Instant> {
        let looks = self.target.as_ref().map(|_| self.next_look);
        looks.into_iter().chain([self.next_reminder]).min()
    }

    fn plan(&mut self, now: Now) -> Option<Work> {
        self.remind(now);
        let target = self.target.as_ref()?;
        if now.instant < self.next_look {
            return None;
        }
        self.next_look = now.instant + self.interval;
        if self.left.is_empty() {
            return Some(Work::Finish {
                cluster_id: self.cluster_id.clone(),
                root: Box::new(target.root.clone()),
                clock: self.clock.clone(),
            });
        }
        let may_be_told = |id: &&String| self.nodes.get(*id).is_some_and(|node| node.may_be_told);
        let told = self.left.iter().filter(may_be_told).take(TOLD_MAX);
        let told: Vec<String> = told.cloned().collect();
        (!told.is_empty()).then_some(Work::Tell(told))
    }

    fn perform(store: Store, work: Work) -> BoxFuture<'static, Result<(), StoreError>> {
        Box::pin(async move {
            match work {
                Work::Tell(nodes) => tell(store, nodes).await,
                Work::Finish {
                    cluster_id,
                    root,
                    clock,
                } => finish(store, cluster_id, *root, clock).await,
            }
        })
    }

    fn settle(&mut self, _outcome: (), _now: Now) {}
}

/// When the first certificate of a bundle to end does so.
fn expiry_of(roots: &[u8]) -> Option<i64> {
    let roots = Parsed::parse_bundle(roots).ok()?;
    roots.iter().map(|root| root.not_after).min()
}

/// Whether a node is neither renewing its certificate nor told to.
fn may_be_told(node: &Node) -> bool {
    let certificate = node.certificate.as_ref();
    let status = certificate.and_then(|certificate| certificate.status.as_ref());
    !matches!(
        status.map(IssuanceStatus::state),
        Some(State::Renew | State::Pending | State::Rotate)
    )
}

async fn tell(store: Store, nodes: Vec<String>) -> Result<(), StoreError> {
    let asked = each_in_batches(&store, nodes, "ask for another certificate", |tx, id| {
        ask_for_certificate(tx, id)
    });
    asked.await.map(drop)
}

/// Has a node renew its certificate, unless it is about to. Says whether there is such a node.
pub fn ask_for_certificate(tx: &mut Tx, node_id: &str) -> Result<bool, StoreError> {
    let Some(stored) = tx.get::<Node>(node_id)? else {
        return Ok(false);
    };
    if may_be_told(&stored) {
        let mut node = Node::clone(&stored);
        let certificate = node.certificate.get_or_insert_default();
        certificate.status.get_or_insert_default().state = State::Rotate as i32;
        tx.update(node)?;
    }
    Ok(true)
}

/// Makes the next root the root.
async fn finish(
    store: Store,
    cluster_id: String,
    root: Stored,
    clock: Clock,
) -> Result<(), StoreError> {
    let Some(next) = &root.root_rotation else {
        return Ok(());
    };
    // One that has expired meanwhile would lock everybody out.
    let next = RootCa::trusting(&next.ca_cert, clock.now()).map_err(|error| {
        tracing::error!(%error, "the next root CA cannot be used; rotate to another one or abort");
        StoreError::Rule("the next root CA cannot be used")
    })?;
    forget_outlived(&store, &root.ca_cert_hash).await?;
    let finishing = |tx: &mut Tx| finish_now(tx, &cluster_id, &root, &next);
    store.update(finishing).await
}

/// Does it if the rotation is still the same and every node has gone over.
fn finish_now(
    tx: &mut Tx,
    cluster_id: &str,
    root: &Stored,
    trusted: &RootCa,
) -> Result<(), StoreError> {
    let (Some(stored), Some(next)) = (tx.get::<Cluster>(cluster_id)?, &root.root_rotation) else {
        return Ok(());
    };
    let wanted = Issuer::wanted(root);
    if without_tokens(stored.root_ca.as_ref()) != *root
        || tx
            .find::<Node>(By::All)?
            .iter()
            .any(|node| Issuer::of(node) != wanted)
    {
        return Ok(());
    }
    let token = || match JoinToken::generate(trusted.digest(), stored.fips) {
        Ok(token) => Ok(token.as_str().to_owned()),
        Err(_) => Err(StoreError::Rule("no join tokens could be drawn")),
    };
    let mut cluster = Cluster::clone(&stored);
    cluster.root_ca = Some(Stored {
        ca_cert: next.ca_cert.clone(),
        ca_key: next.ca_key.clone(),
        ca_cert_hash: trusted.digest_text(),
        join_tokens: Some(JoinTokens {
            worker: token()?,
            manager: token()?,
        }),
        root_rotation: None,
        last_forced_rotation: root.last_forced_rotation,
    });
    tx.update(cluster).map(drop)
}
