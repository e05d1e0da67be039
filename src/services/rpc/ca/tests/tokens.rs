//! Scoped join tokens, which have an expiry, a use limit and node labels, from their creation by an
//! operator to their use by joining nodes.

use std::collections::BTreeMap;

use super::rotation::RotationStepper;
use super::*;
use crate::api::admin::join_tokens_server::JoinTokens as _;
use crate::api::admin::*;
use crate::api::types::control_server::Control;
use crate::api::types::{KeyRotation, Resource, RootRotation, UpdateClusterRequest};
use crate::services::rpc::control::{ControlOptions, ControlService};
use crate::services::testutil::group::FakeGroup;
use crate::storage::{By, Source as _};

struct Fixture {
    ca: CaFixture,
    control: ControlService,
}

/// Creates a control service on the CA's store.
pub(super) fn control(ca: &CaFixture) -> ControlService {
    ControlService::new(
        ca.store.store(),
        ca.manager.security.clone(),
        FakeGroup::new(1),
        ControlOptions::default(),
    )
}

/// Returns a request for a worker token that is valid for 60 seconds and two uses.
fn token_request() -> CreateJoinTokenRequest {
    CreateJoinTokenRequest {
        role: "worker".into(),
        lifetime_seconds: 60,
        uses_max: 2,
        labels: BTreeMap::new(),
    }
}

impl Fixture {
    async fn new() -> Fixture {
        let ca = CaFixture::running().await;
        let control = control(&ca);
        Fixture { ca, control }
    }

    async fn try_create(
        &self,
        token_request: CreateJoinTokenRequest,
    ) -> Result<CreateJoinTokenResponse, Status> {
        let created = self
            .control
            .create_join_token(Request::new(token_request))
            .await?;
        Ok(created.into_inner())
    }

    /// Creates a token and returns its ID and text.
    async fn create(&self, token_request: CreateJoinTokenRequest) -> (String, String) {
        let created = self.try_create(token_request).await.unwrap();
        (created.token.unwrap().id, created.text)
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
        let response = self.control.revoke_join_token(request).await?;
        Ok(response.into_inner().token.unwrap())
    }

    /// Joins a node and returns its ID or the error message.
    async fn join(&self, token: &str) -> Result<String, String> {
        match self.ca.issue(anonymous(), &new_csr(), token).await {
            Ok(response) => Ok(response.node_id),
            Err(status) => {
                assert_eq!(status.code(), Code::InvalidArgument, "{status:?}");
                Err(status.message().to_owned())
            }
        }
    }

    fn set_clock_offset(&self, seconds: i64) {
        self.ca.manager.security.clock().set_offset(seconds);
    }
}

const INVALID_TOKEN: &str = "A valid join token is necessary to join this cluster";

#[tokio::test]
async fn token_enforces_use_limit_and_expiry() {
    let fixture = Fixture::new().await;
    let labels: BTreeMap<String, String> = [("zone".to_owned(), "a".to_owned())].into();
    let (id, text) = fixture
        .create(CreateJoinTokenRequest {
            labels: labels.clone(),
            ..token_request()
        })
        .await;
    assert!(text.starts_with("SWMTKN-1-"), "{text}");
    let mut joined = Vec::new();
    for _ in 0..2 {
        joined.push(fixture.join(&text).await.unwrap());
    }
    for id in &joined {
        let node = fixture.ca.node(id);
        assert_eq!(node.role(), NodeRole::Worker);
        let spec = node.spec.clone().unwrap();
        // `CaFixture::issue` requests this availability.
        assert_eq!(spec.availability(), Availability::Drain);
        assert_eq!(spec.annotations.unwrap().labels, labels);
    }
    let error = fixture.join(&text).await.unwrap_err();
    assert!(error.contains("is used up"), "{error}");
    fixture.set_clock_offset(61);
    let error = fixture.join(&text).await.unwrap_err();
    // "20" is the start of the year.
    assert!(error.contains("expired at 20"), "{error}");

    let list = fixture.list().await;
    assert_eq!(list.len(), 1);
    let token = &list[0];
    assert_eq!(
        (&token.id, token.state.as_str(), token.uses),
        (&id, "expired", 2)
    );
    let recorded: Vec<_> = token.joined.iter().map(|node| &node.node_id).collect();
    assert_eq!(recorded, joined.iter().collect::<Vec<_>>());

    // The secret is not stored.
    let secret = text.rsplit('-').next().unwrap().as_bytes();
    let stored = fixture.ca.store.view(|view| view.get::<Resource>(&id));
    let stored = prost::Message::encode_to_vec(&*stored.unwrap().unwrap());
    assert!(!stored.windows(secret.len()).any(|part| part == secret));
}

#[tokio::test]
async fn concurrent_joins_respect_use_limit() {
    let fixture = Fixture::new().await;
    let (_, text) = fixture
        .create(CreateJoinTokenRequest {
            role: "manager".into(),
            uses_max: 5,
            ..token_request()
        })
        .await;
    let joins = (0..20).map(|_| fixture.join(&text));
    let joined: Vec<_> = futures::future::join_all(joins).await;
    let joined: Vec<_> = joined.into_iter().flatten().collect();
    assert_eq!(joined.len(), 5);
    assert!(
        joined
            .iter()
            .all(|id| fixture.ca.node(id).role() == NodeRole::Manager)
    );
    // The 15 rejections do not count towards the caller's rate limit, so a sixth node can join.
    assert!(fixture.join(WORKER_TOKEN).await.is_ok());
    assert_eq!(fixture.ca.store.len(Table::Node), 6);
}

#[tokio::test]
async fn repeated_request_gets_the_same_node_and_uses_the_token_once() {
    let fixture = Fixture::new().await;
    let single_use = CreateJoinTokenRequest {
        uses_max: 1,
        ..token_request()
    };
    let (_, text) = fixture.create(single_use).await;
    let (ca, csr) = (&fixture.ca, new_csr());
    let issue = || ca.issue(anonymous(), &csr, &text);
    let (first, second) = tokio::try_join!(issue(), issue()).unwrap();
    assert_eq!(first.node_id, second.node_id);
    ca.wait_for_certificate(&first.node_id, &csr).await;

    // Neither the CSR nor the token is enough by itself.
    ca.issue(anonymous(), &csr, "guess").await.unwrap_err();
    let error = fixture.join(&text).await.unwrap_err();
    assert!(error.contains("is used up"), "{error}");

    fixture.set_clock_offset(61);
    let error = issue().await.unwrap_err();
    assert!(error.message().contains("expired"), "{error}");
}

#[tokio::test]
async fn revoked_token_is_rejected() {
    let fixture = Fixture::new().await;
    let (id, first) = fixture.create(token_request()).await;
    let (_, second) = fixture.create(token_request()).await;
    let member = fixture.join(&first).await.unwrap();
    // A token can be revoked by its ID or by its text.
    assert_eq!(fixture.revoke(&id).await.unwrap().state, "revoked");
    assert_eq!(fixture.revoke(&second).await.unwrap().state, "revoked");
    for text in [&first, &second] {
        let error = fixture.join(text).await.unwrap_err();
        // "20" is the start of the year.
        assert!(error.contains("was revoked at 20"), "{error}");
    }
    assert_eq!(fixture.ca.node(&member).id, member, "joined nodes remain");
    let unknown = fixture.revoke("nothing").await.unwrap_err();
    assert_eq!(
        (unknown.code(), unknown.message()),
        (Code::NotFound, "join token nothing not found")
    );
    assert!(fixture.join(MANAGER_TOKEN).await.is_ok());
}

// Rotating back to the old root does not revive the tokens.
#[tokio::test]
async fn root_rotation_invalidates_tokens() {
    let fixture = Fixture::new().await;
    let (_, text) = fixture.create(token_request()).await;
    let first = fixture.ca.stored_root();
    fixture.ca.start_rotation().await;
    assert!(
        fixture.join(&text).await.is_ok(),
        "valid during the rotation"
    );
    // Remove the node that just joined, or the rotation would wait for it to renew.
    let node = fixture.ca.store.view(|view| view.find::<Node>(By::All));
    let node = node.unwrap()[0].id.clone();
    let removal = fixture.ca.store.update(|tx| tx.delete::<Node>(&node));
    removal.await.unwrap();
    assert!(RotationStepper::new(&fixture.ca).step().await);
    assert_ne!(fixture.ca.stored_root().ca_cert_hash, first.ca_cert_hash);
    let error = fixture.join(&text).await.unwrap_err();
    assert!(
        error.contains("invalidated by a root CA rotation"),
        "{error}"
    );
    assert_eq!(fixture.list().await[0].state, "revoked");

    let old_root = RootRotation {
        ca_cert: first.ca_cert.clone(),
        ca_key: first.ca_key.clone(),
        ..Default::default()
    };
    let rotate_back = |cluster: &mut Cluster| root_mut(cluster).root_rotation = Some(old_root);
    fixture.ca.change_cluster(rotate_back).await;
    assert!(RotationStepper::new(&fixture.ca).step().await);
    assert_eq!(fixture.ca.stored_root().ca_cert_hash, first.ca_cert_hash);
    assert_eq!(fixture.join(&text).await.unwrap_err(), INVALID_TOKEN);
    assert!(fixture.list().await.is_empty());
}

#[tokio::test]
async fn invalid_token_requests_are_rejected() {
    let fixture = Fixture::new().await;
    let label = |key: &str, value: String| [(key.to_owned(), value)].into();
    for (token_request, text) in [
        (
            CreateJoinTokenRequest {
                role: "leader".into(),
                ..token_request()
            },
            "neither worker nor manager",
        ),
        (
            CreateJoinTokenRequest {
                lifetime_seconds: 0,
                ..token_request()
            },
            "between one second and 365 days",
        ),
        (
            CreateJoinTokenRequest {
                lifetime_seconds: u64::MAX,
                ..token_request()
            },
            "between one second and 365 days",
        ),
        (
            CreateJoinTokenRequest {
                labels: label("", String::new()),
                ..token_request()
            },
            "key must not be empty",
        ),
        (
            CreateJoinTokenRequest {
                labels: label("a", "x".repeat(5000)),
                ..token_request()
            },
            "4096 bytes",
        ),
    ] {
        let error = fixture.try_create(token_request).await.unwrap_err();
        assert_eq!(error.code(), Code::InvalidArgument);
        assert!(error.message().contains(text), "{error:?}");
    }
    assert_eq!(fixture.ca.store.len(Table::Resource), 0);
}

#[tokio::test]
async fn token_count_is_limited() {
    let fixture = Fixture::new().await;
    let (first, _) = fixture.create(token_request()).await;
    let stored = fixture
        .ca
        .store
        .view(|view| view.get_record::<StoredJoinToken>(&first));
    let stored = stored.unwrap().unwrap();
    let fill = |tx: &mut crate::storage::Tx| {
        // Together with the first token, these reach the limit of 1,000.
        for number in 1..1000 {
            let mut copy = stored.clone();
            copy.token.get_or_insert_default().id = format!("t{number}");
            tx.put_record(&copy, &copy.token.as_ref().unwrap().id)?;
        }
        Ok::<_, StoreError>(())
    };
    fixture.ca.store.update(fill).await.unwrap();
    let error = fixture.try_create(token_request()).await.unwrap_err();
    assert_eq!(error.code(), Code::ResourceExhausted);
    // A revoked token is deleted to make room for a new one.
    fixture.revoke("t7").await.unwrap();
    fixture.create(token_request()).await;
    assert_eq!(fixture.ca.store.len(Table::Resource), 1000);
    assert_eq!(
        fixture.revoke("t7").await.unwrap_err().code(),
        Code::NotFound
    );
}

#[tokio::test]
async fn expired_tokens_are_listed_for_a_week() {
    let fixture = Fixture::new().await;
    let (first, _) = fixture.create(token_request()).await;
    const WEEK: i64 = 7 * 86_400;
    // The token expires after 60 seconds. Creating another one purges long-expired tokens.
    for (offset_secs, is_kept) in [(WEEK - 60, true), (WEEK + 61, false)] {
        fixture.set_clock_offset(offset_secs);
        fixture.create(token_request()).await;
        let listed = fixture.list().await.iter().any(|token| token.id == first);
        assert_eq!(listed, is_kept, "{offset_secs}");
    }
}

#[tokio::test]
async fn invalid_payload_is_ignored() {
    let fixture = Fixture::new().await;
    let (id, text) = fixture.create(token_request()).await;
    let corrupt = |tx: &mut crate::storage::Tx| tx.put_record(&StoredJoinToken::default(), &id);
    fixture.ca.store.update(corrupt).await.unwrap();
    assert_eq!(fixture.join(&text).await.unwrap_err(), INVALID_TOKEN);
    assert!(fixture.list().await.is_empty());
    // Creating a token deletes the record with the invalid payload.
    fixture.create(token_request()).await;
    assert_eq!(fixture.ca.store.len(Table::Resource), 1);
}

#[tokio::test]
async fn cluster_token_rotation_takes_effect_atomically() {
    let fixture = Fixture::new().await;
    let mut old = WORKER_TOKEN.to_owned();
    for round in 0..100 {
        let id = fixture.ca.cluster.id.clone();
        let cluster = fixture.ca.store.view(|view| view.get::<Cluster>(&id));
        let cluster = cluster.unwrap().unwrap();
        let update = UpdateClusterRequest {
            cluster_id: id,
            cluster_version: cluster.meta().version,
            spec: cluster.spec.clone(),
            rotation: Some(KeyRotation {
                worker_join_token: true,
                ..Default::default()
            }),
        };
        let updated = Control::update_cluster(&fixture.control, Request::new(update)).await;
        let updated = updated.unwrap().into_inner().cluster.unwrap();
        let tokens = updated.root_ca.unwrap().join_tokens.unwrap();
        assert_eq!(tokens.manager, MANAGER_TOKEN);
        // Use a new address each round to avoid the rate limit.
        let caller = || anonymous_at(&format!("192.0.2.{round}:5000"));
        let csr = new_csr();
        let joined = fixture.ca.issue(caller(), &csr, &tokens.worker).await;
        assert!(joined.is_ok(), "round {round}");
        let error = fixture.ca.issue(caller(), &csr, &old).await;
        let error = error.unwrap_err();
        let (before, rest) = error.message().split_once(" at ").unwrap();
        let (replaced_at, remedy) = rest.split_once("; ").unwrap();
        assert_eq!(before, format!("{INVALID_TOKEN}: this one was replaced"));
        humantime::parse_rfc3339(replaced_at).unwrap();
        assert_eq!(remedy, "see `swarmctl cluster tokens`");
        old = tokens.worker;
    }
}
