//! The [`Actor`] of a gRPC request, and its propagation from the accepting manager to the leader.
//!
//! The Docker API passes an actor to the control socket in metadata, and a follower passes the
//! actor to the leader in the same way. This metadata is trusted only from a local client that may
//! delegate, and from a manager that calls under its own identity. The actor's node ID always comes
//! from the authenticated caller, never from the metadata.

use prost::Message as _;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Request, Status};

use super::authorize::Caller;
use crate::api::admin::Actor;
use crate::api::types::NodeRole;
use crate::identity::tls::connect::Connection;

const METADATA_ACTOR: &str = "swarm-actor-bin";

/// Returns the actor of an authorized request. An in-process call may carry it as an extension.
/// Fails with `INVALID_ARGUMENT` if a trusted hop sent malformed metadata.
pub(crate) fn of<T>(request: &Request<T>) -> Result<Actor, Status> {
    let extensions = request.extensions();
    let (Some(connection), Some(caller)) =
        (extensions.get::<Connection>(), extensions.get::<Caller>())
    else {
        return Ok(extensions.get::<Actor>().cloned().unwrap_or_default());
    };

    let remote = || Actor {
        listener: "remote".to_owned(),
        ..Default::default()
    };
    let actor = if connection.local {
        of_local(connection, request.metadata())?
    } else if caller.role == Some(NodeRole::Manager) && caller.forwarded_by.is_none() {
        read(request.metadata())?.unwrap_or_else(remote)
    } else {
        remote()
    };

    Ok(Actor {
        node_id: caller.node_id.clone(),
        ..actor
    })
}

/// Returns the actor of a request on the control socket, without a node ID.
pub(crate) fn of_local(connection: &Connection, metadata: &MetadataMap) -> Result<Actor, Status> {
    let Some(origin) = &connection.origin else {
        return Ok(Actor::default());
    };

    if origin.may_delegate
        && let Some(actor) = read(metadata)?
    {
        return Ok(actor);
    }
    Ok(origin.actor.clone())
}

/// Names the actor on whose behalf a request is sent, replacing any that the metadata names.
pub(crate) fn pass_on(actor: &Actor, metadata: &mut MetadataMap) {
    let value = MetadataValue::from_bytes(&actor.encode_to_vec());
    metadata.insert_bin(METADATA_ACTOR, value);
}

fn read(metadata: &MetadataMap) -> Result<Option<Actor>, Status> {
    let Some(value) = metadata.get_bin(METADATA_ACTOR) else {
        return Ok(None);
    };

    let bytes = value.to_bytes().ok();
    let actor = bytes.and_then(|bytes| Actor::decode(bytes).ok());
    let malformed = || Status::invalid_argument(format!("malformed metadata {METADATA_ACTOR}"));
    actor.map(Some).ok_or_else(malformed)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::identity::origin::Origin;

    fn actor(user: &str, listener: &str, node_id: &str) -> Actor {
        let mut actor = Actor::default();
        (actor.user, actor.listener) = (user.into(), listener.into());
        actor.node_id = node_id.into();
        actor
    }

    #[test]
    fn only_trusted_hops_name_the_actor() {
        let local = |may_delegate| Connection {
            origin: Some(Arc::new(Origin {
                actor: actor("peer", "control", ""),
                may_delegate,
            })),
            ..Connection::local(CancellationToken::new())
        };
        let remote = || Connection {
            local: false,
            ..Connection::local(CancellationToken::new())
        };
        let (manager, worker) = (NodeRole::Manager, NodeRole::Worker);
        for (connection, role, forwarded_by, user, listener) in [
            (local(true), manager, None, "claimed", "docker"),
            (local(false), manager, None, "peer", "control"),
            (remote(), manager, None, "claimed", "docker"),
            (remote(), manager, Some("follower"), "", "remote"),
            (remote(), worker, None, "", "remote"),
        ] {
            let mut request = Request::new(());
            pass_on(&actor("claimed", "docker", "other"), request.metadata_mut());
            request.extensions_mut().insert(connection);
            request.extensions_mut().insert(Caller {
                node_id: "caller".into(),
                role: Some(role),
                forwarded_by: forwarded_by.map(str::to_owned),
                ..Default::default()
            });
            assert_eq!(of(&request).unwrap(), actor(user, listener, "caller"));
        }
    }

    #[test]
    fn malformed_actor_is_refused_only_from_a_client_that_may_delegate() {
        let mut metadata = MetadataMap::new();
        metadata.insert_bin(METADATA_ACTOR, MetadataValue::from_bytes(&[0xff]));
        let peer = actor("peer", "control", "");

        for (may_delegate, expected) in [
            (Some(true), Err(tonic::Code::InvalidArgument)),
            (Some(false), Ok(peer.clone())),
            (None, Ok(Actor::default())),
        ] {
            let mut connection = Connection::local(CancellationToken::new());
            connection.origin = may_delegate.map(|may_delegate| {
                let actor = peer.clone();
                Arc::new(Origin {
                    actor,
                    may_delegate,
                })
            });
            let result = of_local(&connection, &metadata).map_err(|status| status.code());
            assert_eq!(result, expected, "{may_delegate:?}");
        }
    }
}
