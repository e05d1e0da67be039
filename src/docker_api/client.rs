//! A client of the manager's Control service, with lookup of objects by ID, name or ID prefix.

use std::sync::{Arc, Weak};

use futures::{StreamExt as _, TryStreamExt as _};
use tonic::metadata::MetadataValue;
use tonic::service::interceptor::{InterceptedService, Interceptor};
use tonic::transport::Channel;
use tonic::{Code, Request};

use super::error::{Error, Result};
use super::redact::Redact;
use super::state::LocalNode;
use crate::api::admin::{Actor, Scope};
use crate::api::ids::{ID_PREFIX_LEN_MIN, is_valid_id};
use crate::api::list::{self, ListRequest as _, Pages};
use crate::api::pair;
use crate::api::types::control_client::ControlClient;
use crate::api::types::control_server::Control;
use crate::api::types::*;
use crate::identity::auth::actor;
use crate::services::rpc::control::{DirectReader, METADATA_READ, Scan};
use crate::services::server::proxy::READ_LOCAL;
use crate::storage::{StoreObject, Table};

/// A connection to the local manager, which forwards requests to the leader. The objects that its
/// lists and lookups return are redacted for the actor.
pub(crate) struct Client {
    channel: Channel,
    /// Serves reads without gRPC while the local manager is the leader.
    reader: Weak<DirectReader>,
    actor: Arc<Actor>,
}

/// An interceptor that names the actor, and makes the manager show a `swarmd` and the Engine on its
/// host as one node.
pub(crate) struct AddMetadata(Arc<Actor>);

impl Interceptor for AddMetadata {
    fn call(&mut self, mut request: Request<()>) -> tonic::Result<Request<()>> {
        actor::pass_on(&self.0, request.metadata_mut());
        Ok(pair::merged(request))
    }
}

/// Calls a read RPC, in-process if this manager is the leader.
macro_rules! read {
    ($client:ident.$rpc:ident($request:ident)) => {
        if let Some(reader) = $client.reader.upgrade()
            && let direct = $client.request($request.clone())
            && let Some(response) = reader.read(|service| Control::$rpc(service, direct)).await
        {
            Ok(response)
        } else {
            // Boxed, so that the common case does not move this large future around.
            Box::pin($client.control().$rpc($request))
                .await
                .map(tonic::Response::into_inner)
        }
    };
}

/// Defines the methods `$list` and `$one` for objects of `$type`. `$get` and `$list` are the RPCs,
/// `$one` and `$many` the fields of their responses.
macro_rules! list_and_lookup {
    ($type:ident, $one:ident, $get:ident($get_request:ident { $id:ident }),
     $many:ident, $list:ident($list_request:ident)) => {
        /// Returns the objects that match `request`.
        pub(crate) async fn $list(&self, request: $list_request) -> Result<Vec<$type>> {
            Ok(redacted(read!(self.$list(request))?.$many, &self.actor))
        }

        /// Finds an object by full ID, then by name, then by ID prefix. Fails with status 404 if
        /// there is no match and 400 if there are several. A node chooses its own name, so that
        /// does not take precedence over the ID prefix of another, which has a minimum length.
        #[allow(clippy::needless_update)]
        pub(crate) async fn $one(&self, reference: &str) -> Result<$type> {
            let mut matches = Vec::new();
            if is_valid_id(reference) {
                let request = $get_request {
                    $id: reference.into(),
                    ..Default::default()
                };
                match read!(self.$get(request)) {
                    Ok(response) => matches = redacted(Vec::from_iter(response.$one), &self.actor),
                    Err(status) if status.code() == Code::NotFound => {}
                    Err(status) => return Err(status.into()),
                }
            }

            let mut uncollected = 0;
            // An empty prefix would match every object.
            if matches.is_empty() && !reference.is_empty() {
                let by_name = $list_request::matching(vec![reference.into()], Vec::new());
                matches = self.$list(by_name).await?;
                let may_be_prefix = match $type::TABLE {
                    Table::Node => reference.len() >= ID_PREFIX_LEN_MIN,
                    _ => matches.is_empty(),
                };

                if may_be_prefix {
                    let by_prefix = $list_request::matching(Vec::new(), vec![reference.into()]);
                    matches.retain(|object| !object.id.starts_with(reference));
                    // A short prefix can match more objects than fit into memory.
                    let mut pages = self.pages(by_prefix).await?;
                    while let Some(page) = pages.try_next().await? {
                        matches.extend(page);
                        uncollected += matches.len().saturating_sub(1);
                        matches.truncate(1);
                    }
                }
            }

            let count = matches.len() + uncollected;
            single_match(matches.pop(), count, stringify!($one), reference)
        }
    };
}

impl Client {
    /// Returns a client of the node's manager that calls on behalf of `actor`, or status 503 if
    /// the node has no manager.
    pub(crate) fn new(node: &LocalNode, actor: Arc<Actor>) -> Result<Client> {
        Ok(Client {
            channel: node.state.channel()?,
            reader: node.reader.clone(),
            actor,
        })
    }

    /// Builds a read request, for a call in-process or by gRPC. Only a limited actor matters to it.
    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = pair::merged(Request::new(message));
        if self.scope().is_some() {
            actor::pass_on(&self.actor, request.metadata_mut());
            request.extensions_mut().insert(Actor::clone(&self.actor));
        }
        request
    }

    /// Returns the channel, for gRPC services other than Control.
    pub(crate) fn channel(&self) -> Channel {
        self.channel.clone()
    }

    /// Returns a Control client with no response size limit, because the manager enforces its own.
    pub(crate) fn control(&self) -> ControlClient<InterceptedService<Channel, AddMetadata>> {
        ControlClient::with_interceptor(self.channel(), AddMetadata(self.actor.clone()))
            .max_decoding_message_size(usize::MAX)
    }

    /// Returns the cluster object.
    pub(crate) async fn cluster(&self) -> Result<Cluster> {
        let response = self
            .control()
            .list_clusters(ListClustersRequest::default())
            .await?;
        let mut clusters = redacted(response.into_inner().clusters, &self.actor);
        let count = clusters.len();
        single_match(clusters.pop(), count, "swarm", "default")
    }

    /// Returns the credential for the lookup of an image's digest: the one that the client has `sent`,
    /// or else the cluster's login. It must not be stored in a spec, or be shown to the client.
    ///
    /// Only the roles that can deploy may look up digests, and their tasks get the login too.
    pub(crate) fn lookup_credential(&self, image: &str, sent: &str) -> Result<String> {
        let Some(reader) = self.reader.upgrade() else {
            return Ok(sent.to_owned());
        };
        let login = reader
            .login_for_lookup(image, sent.as_bytes())
            .map_err(|error| {
                Error::internal(format!("cannot read the login for image {image}: {error}"))
            })?;
        Ok(login.unwrap_or_else(|| sent.to_owned()))
    }

    /// Returns the limits of the actor, or `None` for the role `admin`.
    pub(crate) fn scope(&self) -> Option<&Scope> {
        self.actor.scope.as_ref()
    }

    /// Fails with status 403 if an object is outside the stacks to which the actor is limited.
    pub(crate) fn check_owner(&self, kind: &str, object: &Annotations) -> Result<()> {
        let Some(scope) = self.scope() else {
            return Ok(());
        };
        let checked = scope.check_owner(kind, object);
        checked.map_err(|error| Error::forbidden(error.to_string()))
    }

    /// Returns `object` if it passes [`Client::check_owner`]. The transaction of a write checks
    /// that too, but only after other checks, whose errors would tell whether a guess at a secret
    /// was right.
    pub(crate) fn owned<T: StoreObject>(&self, object: T) -> Result<T> {
        let annotations = object.annotations().cloned().unwrap_or_default();
        self.check_owner(T::TABLE.name(), &annotations)?;
        Ok(object)
    }

    /// Lists objects page by page, in-process if this manager is the leader.
    pub(super) async fn pages<R: Scan>(&self, request: R) -> Result<Pages<R::Object>>
    where
        R::Object: Redact,
    {
        let actor = self.actor.clone();
        let pages = self.unredacted_pages(request).await?;
        Ok(pages.map_ok(move |page| redacted(page, &actor)).boxed())
    }

    async fn unredacted_pages<R: Scan>(&self, request: R) -> Result<Pages<R::Object>> {
        if let Some(reader) = self.reader.upgrade()
            && let Some(pages) = reader.pages(self.request(request.clone())).await
        {
            return Ok(pages);
        }
        let pages = Box::pin(list::pages(&self.channel, self.request(request)));
        Ok(pages.await?.into_inner())
    }

    /// Returns the manager nodes, and the number of all nodes.
    pub(crate) async fn managers_and_node_count(&self) -> Result<(Vec<Node>, usize)> {
        let mut managers = Vec::new();
        let mut node_count = 0;
        let mut pages = self.pages(ListNodesRequest::default()).await?;
        while let Some(page) = pages.try_next().await? {
            node_count += page.len();
            managers.extend(
                page.into_iter()
                    .filter(|node| node.manager_status.is_some()),
            );
        }
        Ok((managers, node_count))
    }

    /// Lists the volumes in this manager's own copy of the store, which needs no quorum.
    pub(crate) async fn stale_volumes(&self) -> Result<Vec<Volume>> {
        let mut request = Request::new(ListVolumesRequest::default());
        let local = MetadataValue::from_static(READ_LOCAL);
        request.metadata_mut().insert(METADATA_READ, local);
        let response = self.control().list_volumes(request).await?;
        Ok(redacted(response.into_inner().volumes, &self.actor))
    }

    list_and_lookup! { Node, node, get_node(GetNodeRequest { node_id }),
    nodes, list_nodes(ListNodesRequest) }

    list_and_lookup! { Service, service, get_service(GetServiceRequest { service_id }),
    services, list_services(ListServicesRequest) }

    list_and_lookup! { Task, task, get_task(GetTaskRequest { task_id }),
    tasks, list_tasks(ListTasksRequest) }

    list_and_lookup! { Network, network, get_network(GetNetworkRequest { network_id }),
    networks, list_networks(ListNetworksRequest) }

    list_and_lookup! { Secret, secret, get_secret(GetSecretRequest { secret_id }),
    secrets, list_secrets(ListSecretsRequest) }

    list_and_lookup! { Config, config, get_config(GetConfigRequest { config_id }),
    configs, list_configs(ListConfigsRequest) }

    list_and_lookup! { Volume, volume, get_volume(GetVolumeRequest { volume_id }),
    volumes, list_volumes(ListVolumesRequest) }
}

fn redacted<T: Redact>(mut objects: Vec<T>, actor: &Actor) -> Vec<T> {
    if let Some(scope) = &actor.scope {
        objects.iter_mut().for_each(|object| object.redact(scope));
    }
    objects
}

/// Returns `found`, which is one of `count` matches, if it is the only one.
fn single_match<T>(found: Option<T>, count: usize, kind: &str, reference: &str) -> Result<T> {
    if count > 1 {
        return Err(Error::invalid(format!(
            "{kind} {reference} is ambiguous ({count} matches found)"
        )));
    }
    found.ok_or_else(|| Error::not_found(format!("{kind} {reference} not found")))
}
