//! The signing loop, which issues pending node certificates.
//!
//! After a transient failure (no key, or an unreachable external CA) a request is *deferred*: it is
//! retried on a timer or when the signer changes. After a permanent failure (a malformed CSR) it is
//! marked as failed. A certificate is discarded if the node's request, which includes its role,
//! changed while it was being signed.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use tokio::time::Instant;

use super::signer::{SignError, Signer, SignerConfig};
use super::{CaService, SigningTerm};
use crate::api::roles::Role;
use crate::api::types::issuance_status::State;
use crate::api::types::node_spec::Membership;
use crate::api::types::{Certificate, Cluster, IssuanceStatus, Node, NodeRole};
use crate::identity::Clock;
use crate::identity::auth::audit::warn_limited;
use crate::identity::pki::issue::NodeNames;
use crate::services::leader::reconcile::{Now, Reconciler, read, update_item};
use crate::storage::{
    Action, AnyObject, By, EventBatch, Interest, ReadTx, Store, StoreError, Table, Tx,
};

pub(crate) const NAME: &str = "ca";

/// Delay before retrying after a transient failure.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// Batch size for signing with the local root CA key. A batch takes a few milliseconds.
const LOCAL_BATCH_MAX: usize = 64;
/// Batch size and concurrency for an external CA.
const EXTERNAL_BATCH_MAX: usize = 16;

/// The signing reconciler. Its memory is proportional to the number of nodes.
pub(super) struct SigningLoop {
    service: CaService,
    term: Arc<SigningTerm>,
    cluster_id: String,
    /// The configuration of `signer`.
    config: Option<SignerConfig>,
    signer: Option<Arc<Signer>>,
    /// A configuration that failed to load. It is retried in case a passphrase or clock is fixed.
    failed_config: Option<SignerConfig>,
    /// Nodes whose request can be signed now.
    queued: BTreeSet<String>,
    /// The last node ID dequeued. The next batch starts after it, so that a repeatedly failing node
    /// cannot starve the others.
    cursor: String,
    /// Nodes deferred until `retry_at`.
    deferred: BTreeSet<String>,
    retry_at: Option<Instant>,
    /// The deadline that `next_due` returns when there is work to do at once.
    past_instant: Instant,
}

/// A batch of nodes to sign for.
pub(super) struct Work {
    nodes: BTreeSet<String>,
    signer: Arc<Signer>,
    clock: Clock,
    cluster_id: String,
}

/// The outcome of signing a batch.
pub(super) struct BatchOutcome {
    /// The nodes whose request failed transiently.
    deferred: BTreeSet<String>,
    /// Whether no request of the batch completed. If some were deferred, the signer is probably
    /// unavailable, so all queued requests are deferred too.
    all_failed: bool,
    /// The signer that was used.
    signer: Arc<Signer>,
}

impl SigningLoop {
    pub(super) fn new(service: CaService, term: Arc<SigningTerm>) -> SigningLoop {
        SigningLoop {
            cluster_id: service.cluster_id(),
            service,
            term,
            config: None,
            signer: None,
            failed_config: None,
            queued: BTreeSet::new(),
            cursor: String::new(),
            deferred: BTreeSet::new(),
            retry_at: None,
            past_instant: Instant::now(),
        }
    }

    /// Reloads the signer if its configuration has changed.
    fn observe_cluster(&mut self, cluster: &Cluster, now: Now) {
        let config = SignerConfig::of(cluster);
        self.failed_config = None;
        if self.config.as_ref() != Some(&config) {
            self.load_signer(config, now);
        }
    }

    /// Loads the signer. On failure, keeps the previous one and schedules a retry.
    fn load_signer(&mut self, config: SignerConfig, now: Now) {
        match Signer::load(&config, &self.service.security) {
            Ok(signer) => {
                *self.term.signer_status.lock() = Some(Ok(()));
                self.signer = Some(Arc::new(signer));
                self.config = Some(config);
                self.queued.append(&mut self.deferred);
            }
            Err(error) => {
                tracing::error!(%error, "failed to load root CA from the cluster object");
                if self.signer.is_none() {
                    *self.term.signer_status.lock() = Some(Err(error.to_string()));
                }
                self.failed_config = Some(config);
                self.retry_at.get_or_insert(now.instant + RETRY_INTERVAL);
            }
        }
    }

    /// Dequeues up to `count` nodes in round-robin order.
    fn dequeue(&mut self, count: usize) -> BTreeSet<String> {
        let after = (Bound::Excluded(&self.cursor), Bound::Unbounded::<&String>);
        let after_cursor = self.queued.range::<String, _>(after);
        let ordered = after_cursor.chain(self.queued.range::<String, _>(..=&self.cursor));
        let batch: Vec<String> = ordered.take(count).cloned().collect();

        for node in &batch {
            self.queued.remove(node);
        }
        if let Some(cursor) = batch.last() {
            self.cursor.clone_from(cursor);
        }
        batch.into_iter().collect()
    }

    fn enqueue_if_requested(&mut self, node: &Node) {
        if needs_certificate(node) {
            self.deferred.remove(&node.id);
            self.queued.insert(node.id.clone());
        }
    }
}

impl Reconciler for SigningLoop {
    type Work = Work;
    type Outcome = BatchOutcome;
    const NAME: &'static str = NAME;
    const WAITS_ON_NETWORK: bool = true;

    fn interests(&self) -> Vec<Interest> {
        vec![
            Interest::Table(Table::Node),
            Interest::Object(Table::Cluster, self.cluster_id.clone()),
        ]
    }

    fn load(&mut self, view: &ReadTx, now: Now) -> Result<(), StoreError> {
        self.queued.clear();
        self.deferred.clear();

        if let Some(cluster) = view.get::<Cluster>(&self.cluster_id)? {
            self.observe_cluster(&cluster, now);
        }
        for node in view.find::<Node>(By::All)? {
            self.enqueue_if_requested(&node);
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
                    self.queued.remove(&node.id);
                    self.deferred.remove(&node.id);
                }
                (AnyObject::Node(node), _) => self.enqueue_if_requested(node),
                _ => {}
            }
        }
    }

    fn next_due(&self) -> Option<Instant> {
        if self.signer.is_some() && !self.queued.is_empty() {
            return Some(self.past_instant);
        }
        if self.deferred.is_empty() && self.failed_config.is_none() {
            return None;
        }
        self.retry_at
    }

    fn plan(&mut self, now: Now) -> Option<Work> {
        if self.retry_at.take_if(|at| *at <= now.instant).is_some() {
            self.queued.append(&mut self.deferred);
            if let Some(config) = self.failed_config.take() {
                self.load_signer(config, now);
            }
        }

        let signer = self.signer.clone()?;
        let nodes = self.dequeue(if signer.is_external() {
            EXTERNAL_BATCH_MAX
        } else {
            LOCAL_BATCH_MAX
        });
        (!nodes.is_empty()).then(|| Work {
            nodes,
            signer,
            clock: self.service.security.clock().clone(),
            cluster_id: self.cluster_id.clone(),
        })
    }

    async fn perform(store: Store, work: Work) -> Result<BatchOutcome, StoreError> {
        sign_all(store, work).await
    }

    fn settle(&mut self, outcome: BatchOutcome, now: Now) {
        let nodes = outcome.deferred;
        let current = self.signer.as_ref();
        if !current.is_some_and(|current| Arc::ptr_eq(current, &outcome.signer)) {
            // The signer has been replaced, so retry immediately.
            self.queued.extend(nodes);
        } else if !nodes.is_empty() {
            self.deferred.extend(nodes);
            if outcome.all_failed {
                self.deferred.append(&mut self.queued);
            }
            self.retry_at.get_or_insert(now.instant + RETRY_INTERVAL);
        }
    }
}

fn needs_certificate(node: &Node) -> bool {
    match node.certificate().status().state() {
        State::Renew => true,
        State::Pending => node.spec().membership() == Membership::Accepted,
        _ => false,
    }
}

/// The outcome of one request.
enum SignOutcome {
    /// Issued or permanently failed, as its status says.
    Done(Certificate),
    /// A transient failure: the request is retried later.
    Deferred,
    /// The request has an unknown role.
    Skipped,
}

/// Signs the pending requests of a batch of nodes, and stores the results.
async fn sign_all(store: Store, work: Work) -> Result<BatchOutcome, StoreError> {
    // Reread the nodes, which may have been removed or served since they were queued.
    let ids = work.nodes.clone();
    let nodes: Vec<Option<Arc<Node>>> = read(&store, move |view| {
        ids.iter().map(|id| view.get::<Node>(id)).collect()
    })
    .await?;
    let mut nodes: Vec<_> = nodes.into_iter().flatten().collect();
    nodes.retain(|node| needs_certificate(node));

    // Only calls to an external CA wait for the network, and so gain from concurrency.
    let concurrency = if work.signer.is_external() {
        EXTERNAL_BATCH_MAX
    } else {
        1
    };
    let signing = nodes.into_iter().map(|node| sign(node, &work));
    let mut signing = stream::iter(signing).buffered(concurrency);

    // Store each final result. Requests that failed transiently go back to the caller for a retry.
    let mut deferred = BTreeSet::new();
    let mut completed = 0;
    let mut batch = store.batch();
    while let Some((node, outcome)) = signing.next().await {
        match outcome {
            SignOutcome::Done(result) => {
                completed += 1;
                update_item(&mut batch, "store the certificate", &node.id, |tx| {
                    store_certificate(tx, &node, result.clone())
                })
                .await?;
            }
            SignOutcome::Deferred => {
                deferred.insert(node.id.clone());
            }
            SignOutcome::Skipped => {}
        }
    }

    drop(signing);
    batch.commit().await?;
    Ok(BatchOutcome {
        all_failed: completed == 0,
        deferred,
        signer: work.signer,
    })
}

async fn sign(node: Arc<Node>, work: &Work) -> (Arc<Node>, SignOutcome) {
    let outcome = sign_request(node.certificate(), work).await;
    (node, outcome)
}

async fn sign_request(request: &Certificate, work: &Work) -> SignOutcome {
    let node_id = &request.cn;
    let role = match NodeRole::try_from(request.role) {
        Ok(NodeRole::Worker) => Role::Worker,
        Ok(NodeRole::Manager) => Role::Manager,
        Err(_) => {
            tracing::error!(node_id, role = request.role, "unknown role; not signing");
            return SignOutcome::Skipped;
        }
    };

    let names = NodeNames {
        node_id,
        role,
        organization: &work.cluster_id,
    };

    // A rejection is stored, so that the node learns of it. A transient failure leaves the request
    // pending.
    let signed = work.signer.sign(request, names, work.clock.now()).await;
    let (state, err, certificate) = match signed {
        Ok(certificate) => (State::Issued, String::new(), certificate),
        Err(SignError::Transient(reason)) => {
            warn_limited!(node_id, node_id, reason, "certificate request deferred");
            return SignOutcome::Deferred;
        }
        Err(SignError::Rejected(reason)) => {
            warn_limited!(node_id, node_id, reason, "certificate request rejected");
            (State::Failed, reason, Vec::new())
        }
    };

    SignOutcome::Done(Certificate {
        status: Some(IssuanceStatus {
            state: state as i32,
            err,
        }),
        certificate,
        ..request.clone()
    })
}

/// Stores the result unless the request has changed since `node` was read.
fn store_certificate(tx: &mut Tx, node: &Node, result: Certificate) -> Result<(), StoreError> {
    if let Some(stored) = tx.get::<Node>(&node.id)?
        && stored.certificate == node.certificate
        && needs_certificate(&stored)
    {
        let mut node = Node::clone(&stored);
        node.certificate = Some(result);
        tx.update(node)?;
    }
    Ok(())
}
