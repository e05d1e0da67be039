//! Single-use pairing tokens, which link a worker to its Docker Engine; see `ca::pairing`.

use super::*;
use crate::api::pair;

/// Exchanges a join token for a pairing token. Returns `None` if the CA refuses.
async fn exchange(ca: &CaFixture, caller: Caller, token: &str) -> Option<String> {
    let mut request = Request::new(IssueNodeCertificateRequest {
        token: token.into(),
        ..Default::default()
    });
    request.extensions_mut().insert(caller);
    request
        .metadata_mut()
        .insert(METADATA_ENGINE_TOKEN, 1.into());
    let response = ca.service.issue_node_certificate(request).await.ok()?;
    Some(
        response
            .metadata()
            .get(METADATA_ENGINE_TOKEN)?
            .to_str()
            .ok()?
            .into(),
    )
}

#[tokio::test]
async fn pairing_token_pairs_one_new_worker_and_needs_a_valid_join_token() {
    let ca = CaFixture::running().await;
    let generate = || crate::identity::JoinToken::generate(ca.cluster.root.digest(), false);
    let [token, wrong_token] =
        [generate(), generate()].map(|token| token.unwrap().as_str().to_owned());
    let set_token = |cluster: &mut Cluster| {
        let root = cluster.root_ca.as_mut().unwrap();
        root.join_tokens.as_mut().unwrap().worker = token.clone();
    };
    ca.change_cluster(set_token).await;
    let (worker_id, _) = ca.join(&token).await;
    let (manager_id, _) = ca.join(MANAGER_TOKEN).await;
    let worker = node_caller(&worker_id, NodeRole::Worker);
    // Joins as an Engine would. Returns the ID of the `swarmd` node that the new node is paired
    // with, "unpaired" if there is none, or `None` if the join is rejected.
    let partner_after_join = async |token: &str| {
        let joined = ca.issue(anonymous(), &new_csr(), token).await.ok()?;
        Some(
            pair::swarmd_id(&ca.node(&joined.node_id))
                .unwrap_or("unpaired")
                .to_owned(),
        )
    };

    assert_eq!(exchange(&ca, anonymous(), &token).await, None);
    // A wrong join token is also exchanged. It is rejected only when the pairing token is used.
    let pairing_token = exchange(&ca, worker.clone(), &wrong_token).await.unwrap();
    assert_eq!(partner_after_join(&pairing_token).await, None);

    // The join token creates no pair. The pairing token does, but only once.
    let pairing_token = exchange(&ca, worker.clone(), &token).await.unwrap();
    assert_eq!(partner_after_join(&token).await.unwrap(), "unpaired");
    assert_eq!(partner_after_join(&pairing_token).await.unwrap(), worker_id);
    assert_eq!(partner_after_join(&pairing_token).await, None);

    // Neither a worker that is already paired nor a manager gets a partner.
    for ineligible in [worker, node_caller(&manager_id, NodeRole::Manager)] {
        let pairing_token = exchange(&ca, ineligible, &token).await.unwrap();
        assert_eq!(
            partner_after_join(&pairing_token).await.unwrap(),
            "unpaired"
        );
    }
}
