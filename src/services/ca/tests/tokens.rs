//! Join tokens as people handle them and as nodes use them: the calls of an operator and those of joining nodes,
//! over one store.

use std::collections::BTreeMap;

use super::rotation::Steps;
use super::*;
use crate::api::admin::join_tokens_server::JoinTokens as _;
use crate::api::admin::*;
use crate::api::types::control_server::Control;
use crate::api::types::{KeyRotation, Resource, RootRotation, UpdateClusterRequest};
use crate::services::ca::tokens::{KIND, payload, read, resource};
use crate::services::control::{
    ControlOptions, ControlService, Member as RaftMember, MembershipView, ReadFrom,
};
use crate::storage::{By, ProposeError};

/// A raft group that is led from here.
struct Leading;

impl MembershipView for Leading {
    fn members(&self) -> Option<Vec<RaftMember>> {
        Some(Vec::new())
    }

    fn read_authority(&self) -> BoxFuture<'_, Result<ReadFrom, ProposeError>> {
        Box::pin(async { Ok(ReadFrom::Leader) })
    }

    fn insist_on_removal(&self, _raft_id: u64, _insist: bool) {}
}

struct Bed {
    authority: Authority,
    control: ControlService,
}

/// The calls of an operator, at the manager that signs.
pub(super) fn control(authority: &Authority) -> ControlService {
    ControlService::new(
        authority.store.store(),
        authority._node.security.clone(),
        Arc::new(Leading),
        ControlOptions::default(),
    )
}

fn wish() -> CreateJoinTokenRequest {
    CreateJoinTokenRequest {
        role: "worker".into(),
        lifetime_seconds: 60,
        uses_max: 2,
        labels: BTreeMap::new(),
    }
}

impl Bed {
    async fn new() -> Bed {
        let authority = Authority::running().await;
        let control = control(&authority);
        Bed { authority, control }
    }

    async fn try_create(
        &self,
        wish: CreateJoinTokenRequest,
    ) -> Result<CreateJoinTokenResponse, Status> {
        let made = self.control.create_join_token(Request::new(wish)).await?;
        Ok(made.into_inner())
    }

    /// A new token: its ID and its text.
    async fn create(&self, wish: CreateJoinTokenRequest) -> (String, String) {
        let made = self.try_create(wish).await.unwrap();
        (made.token.unwrap().id, made.text)
    }

    async fn list(&self) -> Vec<JoinToken> {
        let request = Request::new(ListJoinTokensRequest {});
        let list = self.control.list_join_tokens(request).await.unwrap();
        list.into_inner().tokens
    }

    async fn revoke(&self, token: &str) -> Result<JoinToken, Status> {
        let request = Request::new(RevokeJoinTokenRequest {
            token: token.to_owned(),
        });
        let answer = self.control.revoke_join_token(request).await?;
        Ok(answer.into_inner().token.unwrap())
    }

    /// The ID of a node that joins, or why it may not.
    async fn join(&self, token: &str) -> Result<String, String> {
        match self.authority.issue(stranger(), &request(), token).await {
            Ok(answer) => Ok(answer.node_id),
            Err(status) => {
                assert_eq!(status.code(), Code::InvalidArgument, "{status:?}");
                Err(status.message().to_owned())
            }
        }
    }

    fn later(&self, seconds: i64) {
        self.authority._node.security.clock().set_offset(seconds);
    }
}

const WRONG: &str = "A valid join token is necessary to join this cluster";

#[tokio::test]
async fn a_token_for_two_nodes_and_a_minute() {
    let bed = Bed::new().await;
    let labels: BTreeMap<String, String> = [("zone".to_owned(), "a".to_owned())].into();
    let (id, text) = bed
        .create(CreateJoinTokenRequest {
            labels: labels.clone(),
            ..wish()
        })
        .await;
    assert!(text.starts_with("SWMTKN-1-"), "{text}");
    let mut joined = Vec::new();
    for _ in 0..2 {
        joined.push(bed.join(&text).await.unwrap());
    }
    for id in &joined {
        let node = bed.authority.node(id);
        assert_eq!(node.role(), NodeRole::Worker);
        let spec = node.spec.clone().unwrap();
        assert_eq!(spec.availability(), Availability::Drain);
        assert_eq!(spec.annotations.unwrap().labels, labels);
    }
    let refused = bed.join(&text).await.unwrap_err();
    assert!(refused.contains("is used up"), "{refused}");
    bed.later(61);
    let refused = bed.join(&text).await.unwrap_err();
    assert!(refused.contains("expired at 20"), "{refused}");

    let list = bed.list().await;
    assert_eq!(list.len(), 1);
    let token = &list[0];
    assert_eq!(
        (&token.id, token.state.as_str(), token.uses),
        (&id, "expired", 2)
    );
    let seen: Vec<_> = token.joined.iter().map(|node| &node.node_id).collect();
    assert_eq!(seen, joined.iter().collect::<Vec<_>>());

    // The secret is kept nowhere.
    let secret = text.rsplit('-').next().unwrap().as_bytes();
    let stored = bed.authority.store.view(|view| view.get::<Resource>(&id));
    let stored = prost::Message::encode_to_vec(&*stored.unwrap().unwrap());
    assert!(!stored.windows(secret.len()).any(|part| part == secret));
}

#[tokio::test]
async fn nodes_that_come_at_once_share_the_uses() {
    let bed = Bed::new().await;
    let (_, text) = bed
        .create(CreateJoinTokenRequest {
            role: "manager".into(),
            uses_max: 5,
            ..wish()
        })
        .await;
    let joins = (0..20).map(|_| bed.join(&text));
    let joined: Vec<_> = futures::future::join_all(joins).await;
    let joined: Vec<_> = joined.into_iter().flatten().collect();
    assert_eq!(joined.len(), 5);
    assert!(
        joined
            .iter()
            .all(|id| bed.authority.node(id).role() == NodeRole::Manager)
    );
    // Whoever comes too late does not guess, and locks out nobody else of this address.
    assert!(bed.join(WORKER_TOKEN).await.is_ok());
    assert_eq!(bed.authority.store.len(Table::Node), 6);
}

#[tokio::test]
async fn a_token_is_revoked() {
    let bed = Bed::new().await;
    let (id, first) = bed.create(wish()).await;
    let (_, second) = bed.create(wish()).await;
    let member = bed.join(&first).await.unwrap();
    assert_eq!(bed.revoke(&id).await.unwrap().state, "revoked");
    assert_eq!(bed.revoke(&second).await.unwrap().state, "revoked");
    for text in [&first, &second] {
        let refused = bed.join(text).await.unwrap_err();
        assert!(refused.contains("was revoked at 20"), "{refused}");
    }
    assert_eq!(bed.authority.node(&member).id, member, "it stays");
    let unknown = bed.revoke("nothing").await.unwrap_err();
    assert_eq!(
        (unknown.code(), unknown.message()),
        (Code::NotFound, "join token nothing not found")
    );
    assert!(bed.join(MANAGER_TOKEN).await.is_ok());
}

// With the root that their text names, tokens end; they do not come back with it.
#[tokio::test]
async fn tokens_end_with_their_root() {
    let bed = Bed::new().await;
    let (_, text) = bed.create(wish()).await;
    let first = bed.authority.stored_root();
    bed.authority.rotate().await;
    // There is no node that would have to go over.
    assert!(bed.join(&text).await.is_ok(), "still in force");
    let node = bed.authority.store.view(|view| view.find::<Node>(By::All));
    let node = node.unwrap()[0].id.clone();
    let removal = bed.authority.store.update(|tx| tx.delete::<Node>(&node));
    removal.await.unwrap();
    assert!(Steps::new(&bed.authority).step().await);
    assert_ne!(bed.authority.stored_root().ca_cert_hash, first.ca_cert_hash);
    let refused = bed.join(&text).await.unwrap_err();
    assert!(refused.contains("ended with the root CA"), "{refused}");
    assert_eq!(bed.list().await[0].state, "revoked");

    let back = RootRotation {
        ca_cert: first.ca_cert.clone(),
        ca_key: first.ca_key.clone(),
        ..Default::default()
    };
    let again = |cluster: &mut Cluster| root(cluster).root_rotation = Some(back);
    bed.authority.change_cluster(again).await;
    assert!(Steps::new(&bed.authority).step().await);
    assert_eq!(bed.authority.stored_root().ca_cert_hash, first.ca_cert_hash);
    assert_eq!(bed.join(&text).await.unwrap_err(), WRONG);
    assert!(bed.list().await.is_empty());
}

#[tokio::test]
async fn wishes_that_cannot_be_granted() {
    let bed = Bed::new().await;
    let label = |key: &str, value: String| [(key.to_owned(), value)].into();
    for (wish, text) in [
        (
            CreateJoinTokenRequest {
                role: "leader".into(),
                ..wish()
            },
            "neither worker nor manager",
        ),
        (
            CreateJoinTokenRequest {
                lifetime_seconds: 0,
                ..wish()
            },
            "between one second and 365 days",
        ),
        (
            CreateJoinTokenRequest {
                lifetime_seconds: u64::MAX,
                ..wish()
            },
            "between one second and 365 days",
        ),
        (
            CreateJoinTokenRequest {
                labels: label("", String::new()),
                ..wish()
            },
            "one has no name",
        ),
        (
            CreateJoinTokenRequest {
                labels: label("a", "x".repeat(5000)),
                ..wish()
            },
            "4096 bytes",
        ),
    ] {
        let refused = bed.try_create(wish).await.unwrap_err();
        assert_eq!(refused.code(), Code::InvalidArgument);
        assert!(refused.message().contains(text), "{refused:?}");
    }
    assert_eq!(bed.authority.store.len(Table::Resource), 0);
}

#[tokio::test]
async fn a_thousand_tokens_are_enough() {
    let bed = Bed::new().await;
    let (first, _) = bed.create(wish()).await;
    let stored = bed
        .authority
        .store
        .view(|view| view.get::<Resource>(&first));
    let stored = read(&stored.unwrap().unwrap()).unwrap();
    let fill = |tx: &mut crate::storage::Tx| {
        for number in 1..1000 {
            let mut copy = stored.clone();
            copy.token.get_or_insert_default().id = format!("t{number}");
            tx.create(resource(&copy))?;
        }
        Ok::<_, StoreError>(())
    };
    bed.authority.store.update(fill).await.unwrap();
    let refused = bed.try_create(wish()).await.unwrap_err();
    assert_eq!(refused.code(), Code::ResourceExhausted);
    // One that has ended makes room.
    bed.revoke("t7").await.unwrap();
    bed.create(wish()).await;
    assert_eq!(bed.authority.store.len(Table::Resource), 1000);
    assert_eq!(bed.revoke("t7").await.unwrap_err().code(), Code::NotFound);
}

#[tokio::test]
async fn ended_tokens_are_listed_for_a_week() {
    let bed = Bed::new().await;
    let (first, _) = bed.create(wish()).await;
    const WEEK: i64 = 7 * 86_400;
    for (after, kept) in [(WEEK - 60, true), (WEEK + 61, false)] {
        bed.later(after);
        bed.create(wish()).await;
        let listed = bed.list().await.iter().any(|token| token.id == first);
        assert_eq!(listed, kept, "{after}");
    }
}

/// What others may have put there lets nobody in and stops nobody.
#[tokio::test]
async fn a_foreign_payload_is_no_token() {
    let bed = Bed::new().await;
    let (id, text) = bed.create(wish()).await;
    let spoil = |tx: &mut crate::storage::Tx| {
        let stored = tx.get::<Resource>(&id)?.unwrap();
        let mut resource = Resource::clone(&stored);
        resource.payload = payload(&StoredJoinToken::default());
        assert_eq!(resource.kind, KIND);
        tx.update(resource).map(drop)
    };
    bed.authority.store.update(spoil).await.unwrap();
    assert_eq!(bed.join(&text).await.unwrap_err(), WRONG);
    assert!(bed.list().await.is_empty());
    bed.create(wish()).await;
    assert_eq!(bed.authority.store.len(Table::Resource), 1);
}

#[tokio::test]
async fn a_replaced_token_stops_and_the_new_one_works_at_once() {
    let bed = Bed::new().await;
    let mut old = WORKER_TOKEN.to_owned();
    for round in 0..100 {
        let id = bed.authority.cluster.id.clone();
        let cluster = bed.authority.store.view(|view| view.get::<Cluster>(&id));
        let cluster = cluster.unwrap().unwrap();
        let update = UpdateClusterRequest {
            cluster_id: id,
            cluster_version: cluster.meta.as_ref().and_then(|meta| meta.version),
            spec: cluster.spec.clone(),
            rotation: Some(KeyRotation {
                worker_join_token: true,
                ..Default::default()
            }),
        };
        let updated = Control::update_cluster(&bed.control, Request::new(update)).await;
        let updated = updated.unwrap().into_inner().cluster.unwrap();
        let tokens = updated.root_ca.unwrap().join_tokens.unwrap();
        assert_eq!(tokens.manager, MANAGER_TOKEN);
        // Each from an address of its own: ten wrong tokens are the limit.
        let caller = || stranger_at(&format!("192.0.2.{round}:5000"));
        let csr = request();
        let joined = bed.authority.issue(caller(), &csr, &tokens.worker).await;
        assert!(joined.is_ok(), "round {round}");
        let refused = bed.authority.issue(caller(), &csr, &old).await;
        assert_eq!(refused.unwrap_err().message(), WRONG, "round {round}");
        old = tokens.worker;
    }
}
