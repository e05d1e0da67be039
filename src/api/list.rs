//! The client side of paged lists.
//!
//! SwarmKit's List RPCs return one message. With [`METADATA_PAGED`], a manager instead responds
//! with a stream of such messages, all from one view of the store. A Docker Engine ignores that
//! metadata and sends everything in one page.

use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use http::uri::PathAndQuery;
use prost::Message;
use tonic::client::Grpc;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};
use tonic_prost::ProstCodec;

use super::types::*;

/// Request metadata that asks for a paged response. Its value is ignored.
pub(crate) const METADATA_PAGED: &str = "swarm-paged";

/// Maximum size of a received page. It is large because a manager that does not page sends the
/// entire list as one.
const PAGE_BYTES_MAX: usize = 1 << 30;

/// The pages of a list. There is at least one, and an error means that the list is incomplete.
pub type Pages<T> = BoxStream<'static, Result<Vec<T>, Status>>;

/// The request of a List RPC. Clusters, resources and volumes always come in one page.
pub trait ListRequest: Message + Clone + Default + 'static {
    /// The gRPC method.
    const PATH: &'static str;
    /// The listed object.
    type Object: Message + 'static;
    /// The message of one page.
    type Response: Message + Default + 'static;

    /// Builds a request with these two filters. An empty one matches every object.
    fn matching(names: Vec<String>, id_prefixes: Vec<String>) -> Self;
    /// Builds the message of a page.
    fn response(objects: Vec<Self::Object>) -> Self::Response;
    /// Returns the objects of a page.
    fn objects(response: Self::Response) -> Vec<Self::Object>;
}

macro_rules! list_requests {
    ($($method:ident($request:ty) -> $response:ident { $field:ident: $object:ty })+) => {$(
        impl ListRequest for $request {
            const PATH: &'static str = concat!("/docker.swarmkit.v1.Control/", stringify!($method));
            type Object = $object;
            type Response = $response;

            fn matching(names: Vec<String>, id_prefixes: Vec<String>) -> Self {
                let mut request = Self::default();
                let filters = request.filters.get_or_insert_default();
                filters.names = names;
                filters.id_prefixes = id_prefixes;
                request
            }

            fn response($field: Vec<$object>) -> $response {
                $response { $field }
            }

            fn objects(response: $response) -> Vec<$object> {
                response.$field
            }
        }
    )+};
}

list_requests! {
    ListClusters(ListClustersRequest) -> ListClustersResponse { clusters: Cluster }
    ListConfigs(ListConfigsRequest) -> ListConfigsResponse { configs: Config }
    ListNetworks(ListNetworksRequest) -> ListNetworksResponse { networks: Network }
    ListNodes(ListNodesRequest) -> ListNodesResponse { nodes: Node }
    ListResources(ListResourcesRequest) -> ListResourcesResponse { resources: Resource }
    ListSecrets(ListSecretsRequest) -> ListSecretsResponse { secrets: Secret }
    ListServices(ListServicesRequest) -> ListServicesResponse { services: Service }
    ListTasks(ListTasksRequest) -> ListTasksResponse { tasks: Task }
    ListVolumes(ListVolumesRequest) -> ListVolumesResponse { volumes: Volume }
}

/// Starts a paged List RPC. The manager aborts it if no page is read for 30 seconds.
pub async fn pages<R: ListRequest>(
    channel: &Channel,
    mut request: Request<R>,
) -> Result<Response<Pages<R::Object>>, Status> {
    request.metadata_mut().insert(METADATA_PAGED, 1.into());
    let mut client = Grpc::new(channel.clone()).max_decoding_message_size(PAGE_BYTES_MAX);
    client
        .ready()
        .await
        .map_err(|error| Status::unavailable(error.to_string()))?;

    let path = PathAndQuery::from_static(R::PATH);
    let response = client
        .server_streaming(request, path, ProstCodec::<R, R::Response>::new())
        .await?;
    Ok(response.map(|messages| messages.map_ok(R::objects).boxed()))
}

/// Returns the objects of all pages.
pub async fn all<R: ListRequest>(channel: &Channel, request: R) -> Result<Vec<R::Object>, Status> {
    let pages = pages(channel, Request::new(request)).await?;
    pages.into_inner().try_concat().await
}
