//! The `History` RPCs. [`crate::services::model::history`] stores and reads the records.

mod purge;
mod restore;

use tonic::{Request, Response, Status};

use super::ControlService;
use crate::api::admin::history_server::History;
use crate::api::admin::*;
use crate::services::model::history::query;

#[tonic::async_trait]
impl History for ControlService {
    async fn list_history(
        &self,
        request: Request<ListHistoryRequest>,
    ) -> Result<Response<ListHistoryResponse>, Status> {
        let response = self.list(move |view| {
            let records = query::list(view, request.get_ref())?;
            Ok(ListHistoryResponse { records })
        });
        Ok(response.await?)
    }

    async fn get_history_diff(
        &self,
        request: Request<GetHistoryDiffRequest>,
    ) -> Result<Response<GetHistoryDiffResponse>, Status> {
        const SHOW_SECRETS: bool = false;
        let diff = self.list(move |view| Ok(query::diff(view, request.get_ref(), SHOW_SECRETS)?));
        Ok(diff.await?)
    }

    async fn restore_history(
        &self,
        request: Request<RestoreHistoryRequest>,
    ) -> Result<Response<RestoreHistoryResponse>, Status> {
        let control = ControlService {
            is_restoring: true,
            ..self.acting_for(&request)?
        };
        let result = control.restore(request.into_inner()).await;
        control.finish("restore_history", result).map(Response::new)
    }

    async fn purge_history(
        &self,
        request: Request<PurgeHistoryRequest>,
    ) -> Result<Response<PurgeHistoryResponse>, Status> {
        let control = self.acting_for(&request)?;
        let result = control.purge(request.into_inner().object).await;
        control.finish("purge_history", result).map(Response::new)
    }
}
