//! List responses: one message of limited size, or any number of pages ([`crate::api::list`]).
//!
//! Scans run on the blocking pool, a few at a time, so they do not delay heartbeats. A paged scan
//! pauses while its client is not reading, and holds only its store view and a few pages.

pub(super) mod direct;
pub(super) mod filter;
pub(super) mod stacks;

use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::service::Routes;
use tonic::{Request, Response};

use super::{ControlError, ControlResult, ControlService, with_read_metadata};
use crate::api::list::{ListRequest, METADATA_PAGED, Pages};
use crate::services::server::streaming;
use crate::storage::{ReadTx, StoreError, StoreObject};

/// Maximum number of open paged lists, each of which holds a thread. Further requests wait,
/// unless their result fits into one page.
pub(super) const PAGED_LISTS_MAX: usize = 64;
/// The estimated memory size at which a page is full. A page can exceed this by one object.
const PAGE_BYTES: usize = 1 << 20;
/// The same for a limited role, which can store objects that take ten times their estimate.
const LIMITED_PAGE_BYTES: usize = 128 << 10;
/// Time limit for a client to accept a page, and for a request to get a paged-list permit.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// The callback that receives a scan's objects. If it returns an error, the scan stops.
pub(crate) type Emit<'a, T> = &'a mut dyn FnMut(T) -> ControlResult<()>;

/// The server side of a [`ListRequest`].
pub(crate) trait Scan: ListRequest<Object: StoreObject> {
    /// Emits the objects that match `request`.
    fn scan(
        control: &ControlService,
        tx: &ReadTx,
        request: Request<Self>,
        emit: Emit<Self::Object>,
    ) -> ControlResult<()>;
}

/// Adds the List RPC of `R` to `routes`. It responds with pages to clients that request them.
pub(super) fn route<R: Scan>(routes: Routes, control: &ControlService) -> Routes {
    let handler = |control: ControlService, request: Request<R>| async move {
        let control = control.acting_for(&request)?;
        if request.metadata().contains_key(METADATA_PAGED) {
            let response = paged(control, request).await?;
            Ok(response.map(|pages| pages.map_ok(R::response).boxed()))
        } else {
            let response = unpaged(&control, request).await?;
            Ok(response.map(|message| stream::iter([Ok(message)]).boxed()))
        }
    };
    streaming::route(routes, R::PATH, control.clone(), handler)
}

/// Returns a list as one message, or `ResourceExhausted` if it is too large.
pub(super) async fn unpaged<R: Scan>(
    control: &ControlService,
    request: Request<R>,
) -> ControlResult<Response<R::Response>> {
    let service = control.clone();
    let bytes_max = control.options.list_bytes_max;
    let collect = move |tx: &ReadTx| {
        let mut objects = Vec::new();
        let mut bytes = 0;
        R::scan(&service, tx, request, &mut |object| {
            bytes += estimated_bytes(&object);
            if bytes > bytes_max {
                return Err(ControlError::ResourceExhausted(format!(
                    "the list is larger than {bytes_max} bytes; use a filter to request fewer \
                     objects, or list them with swarmctl or the Docker API"
                )));
            }
            objects.push(object);
            Ok(())
        })?;
        Ok(R::response(objects))
    };
    control.list(collect).await
}

/// Starts a scan and returns its pages.
pub(super) async fn paged<R: Scan>(
    control: ControlService,
    request: Request<R>,
) -> ControlResult<Response<Pages<R::Object>>> {
    let page_bytes = match control.actor.scope {
        Some(_) => LIMITED_PAGE_BYTES,
        None => PAGE_BYTES,
    };
    if control.paged_list_permits.available_permits() == 0 {
        // A list that fits into one page needs no paged-list permit, so try that before waiting.
        let mut one_page = control.clone();
        one_page.options.list_bytes_max = page_bytes;
        let mut copy = Request::new(request.get_ref().clone());
        copy.metadata_mut().clone_from(request.metadata());
        if let Ok(response) = unpaged(&one_page, copy).await {
            return Ok(response.map(|page| stream::iter([Ok(R::objects(page))]).boxed()));
        }
    }

    // Take two permits: one bounds the open lists, each of which pins a view of the store, and the
    // other bounds the scans that run at once.
    let list_permit =
        tokio::time::timeout(STALL_TIMEOUT, acquire(&control.paged_list_permits)).await;
    let list_permit = list_permit
        .map_err(|_| ControlError::ResourceExhausted("too many large lists are open".into()))??;
    let read_from = control.members.prepare_read().await?;
    let mut scan_permit = Some(acquire(&control.scan_permits).await?);
    let tx = control.store.view(ReadTx::clone);
    let applied_index = tx.applied();

    // Scan on a blocking thread. The channel holds one page, so the client sets the pace.
    let (sender, full_pages) = mpsc::channel(1);
    let scan = tokio::task::spawn_blocking(move || -> ControlResult<_> {
        let _list_permit = list_permit;
        let mut page = Vec::new();
        let mut bytes = 0;
        R::scan(&control, &tx, request, &mut |object| {
            if bytes >= page_bytes {
                // Send without the scan permit, so that a slow client cannot block other scans.
                drop(scan_permit.take());
                let sending = send_and_reacquire(&control, &sender, std::mem::take(&mut page));
                scan_permit = Some(Handle::current().block_on(sending)?);
                bytes = 0;
            }
            bytes += estimated_bytes(&object);
            page.push(object);
            Ok(())
        })?;
        Ok(page)
    });

    // The last page is the scan's result, so a list cannot end early without an error.
    let last_page = async {
        let interrupted = |_| ControlError::Internal("the list was interrupted".into());
        Ok(scan.await.map_err(interrupted)??)
    };
    let pages = ReceiverStream::new(full_pages)
        .map(Ok)
        .chain(stream::once(last_page));
    Ok(with_read_metadata(pages.boxed(), applied_index, read_from))
}

/// Sends a page and returns a new scan permit, with which the scan can continue.
async fn send_and_reacquire<T>(
    control: &ControlService,
    sender: &mpsc::Sender<T>,
    page: T,
) -> ControlResult<OwnedSemaphorePermit> {
    // This watch gets no events, but ends when the database is closed or replaced. The scan must
    // then stop, because its view keeps the database open.
    let mut store_events = control.store.watch(&[]);
    let resume = async {
        sender
            .send_timeout(page, STALL_TIMEOUT)
            .await
            .map_err(|_| {
                ControlError::ResourceExhausted(format!(
                    "cannot finish the list: the client read nothing for {STALL_TIMEOUT:?}"
                ))
            })?;
        acquire(&control.scan_permits).await
    };

    tokio::select! {
        biased;
        _ = store_events.recv() => Err(StoreError::Closed.into()),
        permit = resume => permit,
    }
}

pub(super) async fn acquire(permits: &Arc<Semaphore>) -> ControlResult<OwnedSemaphorePermit> {
    let permit = permits.clone().acquire_owned().await;
    permit.map_err(|_| ControlError::Internal("the manager is stopping".into()))
}

/// Estimates the memory of a decoded object, in bytes.
fn estimated_bytes<T: StoreObject>(object: &T) -> usize {
    T::BASE_BYTES + object.encoded_len()
}
