//! Dispatch of the `Control` gRPC methods to their handlers.

use tonic::{Request, Response, Status};

use super::ControlService;
use crate::api::types::*;

/// Implements each method by calling the handler of the same name. A handler receives only the
/// request message; those after `@with_metadata` receive the whole `Request`. The methods after
/// `@lists` have no handler of their own and call [`super::list::unpaged`].
macro_rules! control_service {
    (
        $($method:ident($request:ty) -> $response:ty;)+
        @with_metadata $($meta:ident($meta_request:ty) -> $meta_response:ty;)+
        @lists $($list:ident($list_request:ty) -> $list_response:ty;)+
    ) => {
        #[tonic::async_trait]
        impl control_server::Control for ControlService {
            $(async fn $method(
                &self,
                request: Request<$request>,
            ) -> Result<Response<$response>, Status> {
                let control = self.acting_for(&request)?;
                let result = ControlService::$method(&control, request.into_inner()).await;
                control.finish(stringify!($method), result)
            })+
            $(async fn $list(
                &self,
                request: Request<$list_request>,
            ) -> Result<Response<$list_response>, Status> {
                let control = self.acting_for(&request)?;
                Ok(super::list::unpaged(&control, request).await?)
            })+
            $(async fn $meta(
                &self,
                request: Request<$meta_request>,
            ) -> Result<Response<$meta_response>, Status> {
                let control = self.acting_for(&request)?;
                let result = ControlService::$meta(&control, request).await;
                control.finish(stringify!($meta), result)
            })+
        }
    };
}

control_service! {
    remove_task(RemoveTaskRequest) -> RemoveTaskResponse;
    create_service(CreateServiceRequest) -> CreateServiceResponse;
    update_service(UpdateServiceRequest) -> UpdateServiceResponse;
    remove_service(RemoveServiceRequest) -> RemoveServiceResponse;
    get_network(GetNetworkRequest) -> GetNetworkResponse;
    create_network(CreateNetworkRequest) -> CreateNetworkResponse;
    remove_network(RemoveNetworkRequest) -> RemoveNetworkResponse;
    get_cluster(GetClusterRequest) -> GetClusterResponse;
    get_secret(GetSecretRequest) -> GetSecretResponse;
    create_secret(CreateSecretRequest) -> CreateSecretResponse;
    remove_secret(RemoveSecretRequest) -> RemoveSecretResponse;
    get_config(GetConfigRequest) -> GetConfigResponse;
    create_config(CreateConfigRequest) -> CreateConfigResponse;
    remove_config(RemoveConfigRequest) -> RemoveConfigResponse;
    get_extension(GetExtensionRequest) -> GetExtensionResponse;
    create_extension(CreateExtensionRequest) -> CreateExtensionResponse;
    remove_extension(RemoveExtensionRequest) -> RemoveExtensionResponse;
    get_resource(GetResourceRequest) -> GetResourceResponse;
    update_resource(UpdateResourceRequest) -> UpdateResourceResponse;
    create_resource(CreateResourceRequest) -> CreateResourceResponse;
    remove_resource(RemoveResourceRequest) -> RemoveResourceResponse;
    create_volume(CreateVolumeRequest) -> CreateVolumeResponse;
    get_volume(GetVolumeRequest) -> GetVolumeResponse;
    update_volume(UpdateVolumeRequest) -> UpdateVolumeResponse;
    remove_volume(RemoveVolumeRequest) -> RemoveVolumeResponse;
    @with_metadata
    get_task(GetTaskRequest) -> GetTaskResponse;
    get_service(GetServiceRequest) -> GetServiceResponse;
    list_service_statuses(ListServiceStatusesRequest) -> ListServiceStatusesResponse;
    get_node(GetNodeRequest) -> GetNodeResponse;
    update_node(UpdateNodeRequest) -> UpdateNodeResponse;
    remove_node(RemoveNodeRequest) -> RemoveNodeResponse;
    update_secret(UpdateSecretRequest) -> UpdateSecretResponse;
    update_config(UpdateConfigRequest) -> UpdateConfigResponse;
    update_cluster(UpdateClusterRequest) -> UpdateClusterResponse;
    @lists
    list_clusters(ListClustersRequest) -> ListClustersResponse;
    list_configs(ListConfigsRequest) -> ListConfigsResponse;
    list_networks(ListNetworksRequest) -> ListNetworksResponse;
    list_nodes(ListNodesRequest) -> ListNodesResponse;
    list_resources(ListResourcesRequest) -> ListResourcesResponse;
    list_secrets(ListSecretsRequest) -> ListSecretsResponse;
    list_services(ListServicesRequest) -> ListServicesResponse;
    list_tasks(ListTasksRequest) -> ListTasksResponse;
    list_volumes(ListVolumesRequest) -> ListVolumesResponse;
}
