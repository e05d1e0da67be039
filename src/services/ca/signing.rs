//! The signing loop: issues the certificates that nodes have asked for.
//!
//! Level-triggered: it starts with all nodes that wait for a certificate and hears of later ones. What
//! cannot be signed at the moment (no key is known, an authority outside does not answer) waits for the next
//! tick or for another root; what can never be signed (an unreadable request) is marked as failed with the
//! reason. Before a certificate is stored the node is looked at again: if it has meanwhile sent another request
//! or changed its role, the certificate is dropped and the new request is signed instead.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures::future::BoxFuture;
use futures::{StreamExt as _, stream};
use tokio::time::Instant;

use super::signer::{SignError, Signer, SignerConfig};
use super::{Running, Shared, SignerState};
use crate::api::roles::Role;
use crate::api::types::issuance_status::State;
use crate::api::types::node_spec::Membership;
use crate::api::types::{Certificate, Cluster, IssuanceStatus, Node, NodeRole, RootCa as Stored};
use crate::identity::pki::issue::NodeNames;
use crate::identity::pki::root_ca::{RootCaError, RootCaParts};
use crate::identity::{CaPassphrases, Clock, RootCa};
use crate::services::leader::reconcile::{Now, Reconciler, item, read};
use crate::storage::{
    Action, AnyObject, By, EventBatch, Interest, ReadTx, Store, StoreError, Table, Tx,
};

pub const NAME: &str = "ca";

/// How often requests that could not be signed are tried again.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// Certificates signed in one piece of work: some milliseconds.
const SIGN_MAX: usize = 64;
/// The same for an authority outside of the cluster, which is asked for all of them at once.
const SIGN_EXTERNAL_MAX: usize = 16;

/// What the loop knows. Bounded by the number of nodes.
pub(super) struct SigningLoop {
    shared: Arc<Shared>,
    running: Arc<Running>,
    cluster_id: String,
    /// The cluster object's parts the signer was made from.
    made_from: Option<SignerConfig>,
    signer: Option<Arc<Signer>>,
    /// What the cluster object says, if no signer could be made from it. A passphrase or the clock may be set right.
    unusable: Option<SignerConfig>,
    /// Nodes that wait for a certificate.
    waiting: BTreeSet<String>,
    /// The node that was taken up last: others come first the next time, so that one which fails again and
    /// again holds nobody up.
    last: String,
    /// Nodes that have to wait for the next tick.
    postponed: BTreeSet<String>,
    retry_at: Option<Instant>,
    /// A moment in the past: work is due since then.
    created: Instant,
}

/// Nodes to sign for, and by whom.
pub(super) struct Work {
    nodes: BTreeSet<String>,
    signer: Arc<Signer>,
    clock: Clock,
    cluster_id: String,
}

/// Nodes that could not be signed for at the moment, and by whom.
pub(super) struct Postponed {
    nodes: BTreeSet<String>,
    /// Not one could be signed for: the others would fare the same.
    all: bool,
    signer: Arc<Signer>,
}

impl SigningLoop {
    pub(super) fn new(shared: Arc<Shared>, running: Arc<Running>) -> SigningLoop {
        SigningLoop {
            cluster_id: shared.cluster_id(),
            shared,
            running,
            made_from: None,
            signer: None,
            unusable: None,
            waiting: BTreeSet::new(),
            last: String::new(),
            postponed: BTreeSet::new(),
            retry_at: None,
            created: Instant::now(),
        }
    }

    /// Makes the signer anew if the cluster object's root, the authorities outside or the life of certificates
    /// have changed.
    fn follow(&mut self, cluster: &Cluster, now: Now) {
        let recipe = SignerConfig::of(cluster);
        self.unusable = None;
        if self.made_from.as_ref() != Some(&recipe) {
            self.make_signer(recipe, now);
        }
    }

    /// A root that cannot be used is reported and tried again with the next tick; the previous one, if any, stays.
    fn make_signer(&mut self, recipe: SignerConfig, now: Now) {
        match Signer::load(&recipe, &self.shared.security) {
            Ok(signer) => {
                let state = SignerState::Loaded;
                self.running.signer.store(Some(Arc::new(state)));
                self.signer = Some(Arc::new(signer));
                self.made_from = Some(recipe);
                self.waiting.append(&mut self.postponed);
            }
            Err(error) => {
                tracing::error!(%error, "the root CA in the cluster object cannot be used");
                if self.signer.is_none() {
                    let state = SignerState::Broken(error.to_string());
                    self.running.signer.store(Some(Arc::new(state)));
                }
                self.unusable = Some(recipe);
                self.retry_at.get_or_insert(now.instant + RETRY_INTERVAL);
            }
        }
    }

    /// The next nodes to sign for, no more than this.
    fn take(&mut self, count: usize) -> BTreeSet<String> {
        let after = (Bound::Excluded(&self.last), Bound::Unbounded::<&String>);
        let later = self.waiting.range::<String, _>(after);
        let in_turn = later.chain(self.waiting.range::<String, _>(..=&self.last));
        let taken: Vec<String> = in_turn.take(count).cloned().collect();
        for node in &taken {
            self.waiting.remove(node);
        }
        if let Some(last) = taken.last() {
            self.last.clone_from(last);
        }
        taken.into_iter().collect()
    }

    fn note(&mut self, node: &Node) {
        if needs_certificate(node) {
            self.postponed.remove(&node.id);
            self.waiting.insert(node.id.clone());
        }
    }
}

impl Reconciler for SigningLoop {
    type Work = Work;
    type Outcome = Postponed;
    const WAITS_OUTSIDE: bool = true;

    fn name(&self) -> &'static str {
        NAME
    }

    fn interests(&self) -> Vec<Interest> {
        vec![
            Interest::Table(Table::Node),
            Interest::Object(Table::Cluster, self.cluster_id.clone()),
        ]
    }

    fn load(&mut self, view: &ReadTx, now: Now) -> Result<(), StoreError> {
        self.waiting.clear();
        self.postponed.clear();
        if let Some(cluster) = view.get::<Cluster>(&self.cluster_id)? {
            self.follow(&cluster, now);
        }
        for node in view.find::<Node>(By::All)? {
            self.note(&node);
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
                    self.waiting.remove(&node.id);
                    self.postponed.remove(&node.id);
                }
                (AnyObject::Node(node), _) => self.note(node),
                _ => {}
            }
        }
    }

    fn next_due(&self) -> Option<Instant> {
        if self.signer.is_some() && !self.waiting.is_empty() {
            return Some(self.created);
        }
        self.retry_at
            .filter(|_| !self.postponed.is_empty() || self.unusable.is_some())
    }

    fn plan(&mut self, now: Now) -> Option<Work> {
        if self
            .retry_at
            .is_some_and(|retry_at| retry_at <= now.instant)
        {
            self.retry_at = None;
            self.waiting.append(&mut self.postponed);
            if let Some(recipe) = self.unusable.take() {
                self.make_signer(recipe, now);
            }
        }
        let signer = self.signer.clone()?;
        let nodes = self.take(match signer.is_external() {
            true => SIGN_EXTERNAL_MAX,
            false => SIGN_MAX,
        });
        if nodes.is_empty() {
            return None;
        }
        Some(Work {
            nodes,
            signer,
            clock: self.shared.clock().clone(),
            cluster_id: self.cluster_id.clone(),
        })
    }

    fn perform(store: Store, work: Work) -> BoxFuture<'static, Result<Postponed, StoreError>> {
        Box::pin(sign_all(store, work))
    }

    fn settle(&mut self, outcome: Postponed, now: Now) {
        let Postponed { nodes, all, signer } = outcome;
        let current = self
            .signer
            .as_ref()
            .is_some_and(|now| Arc::ptr_eq(now, &signer));
        if !current {
            // Another signer has come meanwhile, and may be able to.
            self.waiting.extend(nodes);
        } else if !nodes.is_empty() {
            self.postponed.extend(nodes);
            if all {
                self.postponed.append(&mut self.waiting);
            }
            self.retry_at.get_or_insert(now.instant + RETRY_INTERVAL);
        }
    }
}

/// Whether a certificate is to be made for a node.
fn needs_certificate(node: &Node) -> bool {
    let accepted = node
        .spec
        .as_ref()
        .is_some_and(|spec| spec.membership() == Membership::Accepted);
    let certificate = node.certificate.as_ref();
    let status = certificate.and_then(|certificate| certificate.status.as_ref());
    match status.map(IssuanceStatus::state) {
        Some(State::Renew) => true,
        Some(State::Pending) => accepted,
        _ => false,
    }
}

/// The signer that the cluster object describes. While a root is being replaced, the new key signs and
/// its certificate, signed by the old root, goes along with every certificate.
pub fn signer_of(
    root: &Stored,
    passphrases: &CaPassphrases,
    node_lifetime: Duration,
    now: SystemTime,
) -> Result<RootCa, RootCaError> {
    let (certificate, key, intermediates) = match &root.root_rotation {
        Some(next) => (
            next.cross_signed_ca_cert.as_slice(),
            next.ca_key.as_slice(),
            next.cross_signed_ca_cert.as_slice(),
        ),
        None => (root.ca_cert.as_slice(), root.ca_key.as_slice(), &[][..]),
    };
    let key = match key {
        [] => None,
        key => Some(passphrases.open(key)?),
    };
    let parts = RootCaParts {
        roots: &root.ca_cert,
        signing: key.as_ref().map(|key| (certificate, key.as_slice())),
        intermediates,
        node_lifetime,
    };
    RootCa::new(parts, now)
}

/// What came of one signature.
enum Signed {
    Done(Certificate),
    /// Cannot be done now.
    Later,
    /// The node's record makes no sense, or it wants nothing any more.
    Nothing,
}

async fn sign_all(store: Store, work: Work) -> Result<Postponed, StoreError> {
    let ids: Vec<String> = work.nodes.iter().cloned().collect();
    let nodes = read(&store, move |view| {
        ids.iter().map(|id| view.get::<Node>(id)).collect()
    });
    let nodes: Vec<Option<Arc<Node>>> = nodes.await?;
    let at_once = match work.signer.is_external() {
        true => SIGN_EXTERNAL_MAX,
        false => 1,
    };
    let signing = nodes.into_iter().flatten().map(|node| sign(node, &work));
    let mut signing = stream::iter(signing).buffered(at_once);
    let (mut postponed, mut done) = (BTreeSet::new(), 0);
    let mut batch = store.batch();
    while let Some((node, signed)) = signing.next().await {
        match (signed, &node.certificate) {
            (Signed::Done(made), Some(wanted)) => {
                done += 1;
                let change = |tx: &mut Tx| store_certificate(tx, &node.id, wanted, made);
                item(&mut batch, "store the certificate", &node.id, change).await?;
            }
            (Signed::Later, _) => {
                postponed.insert(node.id.clone());
            }
            _ => {}
        }
    }
    drop(signing);
    batch.commit().await?;
    Ok(Postponed {
        all: done == 0,
        nodes: postponed,
        signer: work.signer,
    })
}

/// Signs the request of one node.
async fn sign(node: Arc<Node>, work: &Work) -> (Arc<Node>, Signed) {
    let signed = match &node.certificate {
        Some(wanted) if needs_certificate(&node) => sign_request(wanted, work).await,
        _ => Signed::Nothing,
    };
    (node, signed)
}

async fn sign_request(wanted: &Certificate, work: &Work) -> Signed {
    let node_id = &wanted.cn;
    let role = match NodeRole::try_from(wanted.role) {
        Ok(NodeRole::Worker) => Role::Worker,
        Ok(NodeRole::Manager) => Role::Manager,
        Err(_) => {
            tracing::error!(node_id, role = wanted.role, "unknown role; not signing");
            return Signed::Nothing;
        }
    };
    let names = NodeNames {
        node_id,
        role,
        organization: &work.cluster_id,
    };
    let signing = work.signer.sign(wanted, names, work.clock.now());
    let (state, err, certificate) = match signing.await {
        Ok(certificate) => (State::Issued, String::new(), certificate),
        Err(SignError::Later(reason)) => {
            tracing::warn!(node_id, reason, "a certificate request has to wait");
            return Signed::Later;
        }
        Err(SignError::Refused(err)) => {
            tracing::warn!(node_id, reason = err, "a certificate request was refused");
            (State::Failed, err, Vec::new())
        }
    };
    Signed::Done(Certificate {
        status: Some(IssuanceStatus {
            state: state as i32,
            err,
        }),
        certificate,
        ..wanted.clone()
    })
}

/// Stores a result unless the node has moved on since it was signed for.
fn store_certificate(
    tx: &mut Tx,
    node_id: &str,
    wanted: &Certificate,
    made: Certificate,
) -> Result<(), StoreError> {
    let Some(stored) = tx.get::<Node>(node_id)? else {
        return Ok(());
    };
    if stored.certificate.as_ref() != Some(wanted) || !needs_certificate(&stored) {
        return Ok(());
    }
    let mut node = Node::clone(&stored);
    node.certificate = Some(made);
    tx.update(node)?;
    Ok(())
}
