//! `tests/cluster/api/access.rs` has the attacks that come through the Docker API.

use std::collections::BTreeSet;

use tonic::Request;

use super::*;
use crate::api::admin::Actor;
use crate::api::unknown::DESCRIPTORS;
use crate::services::control::tests::{Control, Fixture, status_text};

/// The fields that `deploy` may not set. With [`fields::ALLOWED`], this covers every spec field.
const FORBIDDEN: &str = "
    AppArmorOpts.mode ConfigReference.runtime ContainerSpec.capability_add
    Mount.bind_options NetworkAttachmentConfig.addresses
    NetworkAttachmentConfig.driver_attachment_opts NetworkSpec.ingress NetworkSpec.network
    Privileges.credential_spec SELinuxContext.disable SELinuxContext.level SELinuxContext.role
    SELinuxContext.type SELinuxContext.user SeccompOpts.mode SeccompOpts.profile SecretSpec.driver
    TaskSpec.attachment TaskSpec.generic TaskSpec.resource_references";

#[test]
fn every_spec_field_has_a_decision() {
    let roots = ["Service", "Network", "Secret", "Config"];
    let root = |name| DESCRIPTORS.get_message_by_name(&format!("docker.swarmkit.v1.{name}Spec"));
    let mut queue = Vec::from(roots.map(|name| root(name).unwrap()));
    let (mut allowed, mut forbidden) = (BTreeSet::new(), BTreeSet::new());
    while let Some(message) = queue.pop() {
        for field in message.fields() {
            let name = format!("{}.{}", message.name(), field.name());
            if !fields::is_allowed(message.name(), field.name()) {
                forbidden.insert(name);
            } else if allowed.insert(name) && !field.is_map() {
                queue.extend(field.kind().as_message().cloned());
            }
        }
    }
    let expected = FORBIDDEN.split_whitespace().map(str::to_owned);
    assert_eq!(forbidden, BTreeSet::from_iter(expected));
    let words = fields::ALLOWED.split_whitespace();
    let listed = words.filter(|word| !word.ends_with(':')).count();
    assert_eq!(allowed.len(), listed, "a listed field does not exist");
}

fn of_stack(stack: &str) -> Option<Annotations> {
    Some(Annotations {
        name: "app_settings".into(),
        labels: [(STACK_LABEL.to_owned(), stack.to_owned())].into(),
        ..Default::default()
    })
}

fn from_client<T>(stacks: &[&str], message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.extensions_mut().insert(Actor {
        scope: Some(Scope {
            stacks: stacks.iter().map(ToString::to_string).collect(),
            ..Default::default()
        }),
        ..Default::default()
    });
    request
}

/// The object may have changed hands since the Docker API looked at it.
#[tokio::test]
async fn transaction_checks_the_stored_and_the_new_label() {
    for (stacks, stored, new, is_allowed) in [
        (&["app"][..], "app", "app", true),
        (&["app"], "shop", "app", false),
        (&["app"], "app", "shop", false),
        (&["app", "shop"], "app", "shop", true),
        (&[], "app", "app", false),
    ] {
        let fixture = Fixture::new();
        let spec = |stack| ConfigSpec {
            annotations: of_stack(stack),
            data: b"x".to_vec(),
            ..Default::default()
        };
        let config = Config {
            id: "c".into(),
            spec: Some(spec(stored)),
            ..Default::default()
        };
        fixture.put([config]).await;
        let before = fixture.get::<Config>("c").unwrap();
        let update = UpdateConfigRequest {
            config_id: "c".into(),
            config_version: before.meta().version,
            spec: Some(spec(new)),
        };
        let result = Control::update_config(&fixture.control, from_client(stacks, update)).await;
        let status = status_text(&result);
        let expected = if is_allowed { "OK" } else { "PermissionDenied" };
        assert!(status.starts_with(expected), "{stored} {new}: {status}");
        assert_eq!(fixture.get::<Config>("c") != Some(before), is_allowed);

        let remove = RemoveConfigRequest {
            config_id: "c".into(),
        };
        let result = Control::remove_config(&fixture.control, from_client(stacks, remove)).await;
        assert_eq!(result.is_ok(), stacks.contains(&stored));
    }
}
