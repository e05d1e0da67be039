//! RPCs for `Resource` objects, which hold user data, and for `Extension` objects, each of which
//! declares a kind of resource.
//!
//! The manager stores its own records, such as join tokens, as resources of reserved kinds (see
//! [`records`]). These RPCs cannot change such records, nor read those of the history.

use std::sync::Arc;

use tonic::{Request, Response};

use super::list::filter::{NameFilters, labels_match};
use super::list::{Emit, Scan};
use super::{
    ControlError, ControlResult, ControlService, create_named, fetch, present, required,
    set_version,
};
use crate::api::types::*;
use crate::api::{ids, naming};
use crate::storage::{By, ReadTx, StoreError, StoreObject, Tx, records};

const NAMES_IN_ERROR_MAX: usize = 10;

impl ControlService {
    pub(super) async fn create_extension(
        &self,
        request: CreateExtensionRequest,
    ) -> ControlResult<Response<CreateExtensionResponse>> {
        let extension = Extension {
            id: ids::new_id(),
            meta: None,
            annotations: request.annotations,
            description: request.description,
        };
        let extension = Some(self.update(|tx| create(tx, extension)).await?);
        Ok(Response::new(CreateExtensionResponse { extension }))
    }

    pub(super) async fn get_extension(
        &self,
        request: GetExtensionRequest,
    ) -> ControlResult<Response<GetExtensionResponse>> {
        let respond = |extension| GetExtensionResponse { extension };
        self.read_object(&request.extension_id, respond).await
    }

    pub(super) async fn remove_extension(
        &self,
        request: RemoveExtensionRequest,
    ) -> ControlResult<Response<RemoveExtensionResponse>> {
        let check = |tx: &mut Tx, extension: &Extension| {
            let kind = name_of(extension);
            reject_reserved(&kind)?;
            let resources = tx.find::<Resource>(By::Kind(kind.clone()))?;
            if !resources.is_empty() {
                let listed = resources.iter().take(NAMES_IN_ERROR_MAX);
                let names: Vec<_> = listed.map(|resource| name_of(resource.as_ref())).collect();
                return Err(ControlError::invalid(format!(
                    "cannot remove extension {kind}: in use by {} resource(s), including {}",
                    resources.len(),
                    names.join(", ")
                )));
            }
            Ok(())
        };

        self.remove_object(request.extension_id, check).await?;
        Ok(Response::new(RemoveExtensionResponse {}))
    }

    pub(super) async fn create_resource(
        &self,
        request: CreateResourceRequest,
    ) -> ControlResult<Response<CreateResourceResponse>> {
        reject_reserved(required(&request.kind)?)?;
        let resource = Resource {
            id: ids::new_id(),
            meta: None,
            annotations: request.annotations,
            kind: request.kind,
            payload: request.payload,
        };
        let resource = Some(self.update(|tx| create(tx, resource)).await?);
        Ok(Response::new(CreateResourceResponse { resource }))
    }

    pub(super) async fn get_resource(
        &self,
        request: GetResourceRequest,
    ) -> ControlResult<Response<GetResourceResponse>> {
        if request.resource_id.starts_with(naming::HISTORY_ID_PREFIX) {
            return Err(ControlError::not_found("resource", request.resource_id));
        }
        let respond = |resource| GetResourceResponse { resource };
        self.read_object(&request.resource_id, respond).await
    }

    pub(super) async fn update_resource(
        &self,
        request: UpdateResourceRequest,
    ) -> ControlResult<Response<UpdateResourceResponse>> {
        required(&request.resource_id)?;
        let version = present(request.resource_version)?;

        let resource = self.update(move |tx| {
            let mut resource = fetch::<Resource>(tx, &request.resource_id)?;
            reject_reserved(&resource.kind)?;
            if let Some(annotations) = request.annotations {
                if annotations.name != name_of(&resource) {
                    return Err(ControlError::invalid("resources cannot be renamed"));
                }
                resource.annotations = Some(annotations);
            }
            resource.payload = request.payload.or(resource.payload);

            set_version(&mut resource, version);
            tx.update(resource).map_err(|error| match error {
                // SwarmKit uses InvalidArgument here and Unknown for all other objects.
                StoreError::SequenceConflict { .. } => ControlError::invalid(error.to_string()),
                error => error.into(),
            })
        });
        let resource = Some(Arc::unwrap_or_clone(resource.await?));
        Ok(Response::new(UpdateResourceResponse { resource }))
    }

    pub(super) async fn remove_resource(
        &self,
        request: RemoveResourceRequest,
    ) -> ControlResult<Response<RemoveResourceResponse>> {
        let check = |_: &mut Tx, resource: &Resource| reject_reserved(&resource.kind);
        self.remove_object(request.resource_id, check).await?;
        Ok(Response::new(RemoveResourceResponse {}))
    }
}

impl Scan for ListResourcesRequest {
    fn scan(
        _: &ControlService,
        tx: &ReadTx,
        request: Request<Self>,
        emit: Emit<Resource>,
    ) -> ControlResult<()> {
        let filters = request.into_inner().filters.unwrap_or_default();
        let names = NameFilters::new(&filters.names, &filters.name_prefixes, &filters.id_prefixes)?;
        let by = match names.union() {
            By::All if !filters.kind.is_empty() => By::Kind(filters.kind.clone()),
            by => by,
        };

        tx.try_each(by, |resource: Arc<Resource>| {
            // Reserved kinds are listed only when requested explicitly.
            let kind_matches = match filters.kind.as_str() {
                "" => !records::is_reserved(&resource.kind),
                kind => {
                    kind == resource.kind && !resource.id.starts_with(naming::HISTORY_ID_PREFIX)
                }
            };
            if kind_matches && labels_match(&filters.labels, &resource.annotations().labels) {
                emit(Arc::unwrap_or_clone(resource))?;
            }
            Ok(())
        })
    }
}

/// Validates and stores a new extension or resource.
fn create<T: StoreObject>(tx: &mut Tx, object: T) -> ControlResult<T> {
    let table = T::TABLE.name();
    let name = name_of(&object);
    if name.is_empty() {
        return Err(ControlError::invalid(format!(
            "{table} name must be provided"
        )));
    }
    // Resource names are unique across kinds, so a client could otherwise take the name that one
    // of the manager's own records needs.
    reject_reserved(&name)?;

    let any = T::into_any(Arc::new(object.clone()));
    let kind = any.kind().unwrap_or_default();
    match create_named(tx, object) {
        Err(ControlError::Store(StoreError::NoKind)) => Err(ControlError::invalid(format!(
            "Kind {kind} is not registered"
        ))),
        result => Ok(Arc::unwrap_or_clone(result?)),
    }
}

/// Rejects a reserved kind or name. Ignores case, as the store does.
fn reject_reserved(name: &str) -> ControlResult<()> {
    if records::is_reserved(&naming::lower(name)) {
        return Err(ControlError::PermissionDenied(format!(
            "{name} is reserved for the manager's own records"
        )));
    }
    Ok(())
}

fn name_of(object: &impl StoreObject) -> String {
    object.name().unwrap_or_default().into_owned()
}
