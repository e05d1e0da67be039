//! The `History` RPCs. [`crate::services::model::history`] stores and reads the records.

mod restore;

use tonic::{Request, Response, Status};

use super::versions::purge_hidden;
use super::{ControlResult, ControlService};
use crate::api::admin::history_server::History;
use crate::api::admin::*;
use crate::api::types::{Config, Secret};
use crate::services::controllers::retention;
use crate::services::keys::dek_rotation::request_erasure;
use crate::services::model::history::{self, Verb, query};
use crate::storage::{Table, Tx};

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

impl ControlService {
    async fn purge(&self, object: String) -> ControlResult<PurgeHistoryResponse> {
        let records = self
            .list_for_write(move |view| Ok(query::resolve(view, &object)?))
            .await?;
        let newest = records.into_iter().next().unwrap_or_default();
        let purge = HistoryRecord {
            verb: Verb::Purge.to_string(),
            kind: newest.kind.clone(),
            name: newest.name.clone(),
            stack: newest.stack.clone(),
            ..self.author()
        };

        // Also delete the removed versions that were kept for a rollback, since they hold the data.
        let mut still_exists = Verb::of(&newest) != Verb::Remove;
        let note = |tx: &mut Tx| {
            still_exists |= match Table::from_name(&newest.kind) {
                Some(Table::Secret) => purge_hidden::<Secret>(tx, &newest.name)?,
                Some(Table::Config) => purge_hidden::<Config>(tx, &newest.name)?,
                _ => false,
            };
            history::append(tx, purge)
        };
        let erased = retention::erase(&self.store, &newest.kind, &newest.name, note).await?;

        // This needs a transaction of its own, because the log entry of a deletion holds the object.
        self.store.update(request_erasure).await?;
        Ok(PurgeHistoryResponse {
            erased_records: erased as u64,
            still_exists,
        })
    }
}
