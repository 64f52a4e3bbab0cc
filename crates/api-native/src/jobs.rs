//! Waits for the end of a job. Only this member knows of the wait, so nothing is written to the
//! log.

use std::time::Duration;

use tenure_machine::{NamespaceId, Revision, Span};
use tenure_runtime::driver::handle::{RequestError, with_query_context};
use tenure_runtime::driver::principal::Principal;
use tenure_runtime::driver::response_queue::{ResponseReceiver, StreamItem};
use tenure_runtime::tasks::quorum_loss::Interruption;
use tenure_runtime::watch::dispatcher::WatchRequest;
use tenure_runtime::{Consistency, Context};
use tenure_wire::tenure::v1;

use crate::ApiError;
use crate::errors::{self, CallKind};
use crate::sessions::query;

/// Waits until the requested job has ended, for at most the request's `wait_ms`. It does not wait
/// for a request that the read will refuse.
///
/// A job that is cancelled before its first delivery frees its key. If that has happened, the
/// request is changed to name the job by its id.
pub(crate) async fn wait_for_end(
    context: &Context,
    namespace: NamespaceId,
    request: &mut v1::JobGetRequest,
) -> Result<(), ApiError> {
    let find_unfinished = |consistency| {
        let request = request.clone();
        query(context, consistency, move |view| {
            with_query_context(view, namespace, |state| state.unfinished_job(&request))
        })
    };
    let Some(id) = find_unfinished(Consistency::stale_if(request.stale)).await? else {
        return Ok(());
    };
    let _slot = context.acquire_stream_permit(None).map_err(errors::no_stream_permit)?;

    // The end of a job has no history. So look at the job again once the watch has started, and
    // start a new watch if that one falls behind.
    let ended = async {
        loop {
            let mut receiver =
                start_watch(context, id.span(namespace)).await.map_err(read_error)?;
            if find_unfinished(Consistency::stale_if(true)).await? != Some(id) {
                return Ok::<_, ApiError>(());
            }
            if matches!(next_item(&mut receiver).await, StreamItem::Change(..)) {
                return Ok(());
            }
        }
    };

    let mut interruption = Interruption::of(context);
    tokio::select! {
        outcome = ended => outcome?,
        failure = interruption.wait() => return Err(read_error(failure)),
        // A timeout is not an error: the caller then gets the unfinished job.
        () = tokio::time::sleep(Duration::from_millis(request.wait_ms)) => return Ok(()),
    }

    if !request.key.is_empty() {
        let has_freed_key = query(context, Consistency::stale_if(true), move |view| {
            view.machine.has_freed_key(namespace, id)
        });
        if has_freed_key.await? {
            *request = v1::JobGetRequest { id: id.to_string(), ..Default::default() };
        }
    }
    Ok(())
}

/// Returns once the watch receives all further changes.
async fn start_watch(context: &Context, span: Span) -> Result<ResponseReceiver, RequestError> {
    let mut receiver = ResponseReceiver::new(None);
    let request = WatchRequest {
        queue: receiver.queue().clone(),
        tag: 0,
        span,
        // The watch only ends the wait. Each read checks the caller's permissions.
        principal: Principal::Member,
        from: Revision(0),
        reads_history: false,
        wants_progress: false,
        budget: None,
    };
    context.watch(vec![request]).await?;

    next_item(&mut receiver).await;
    Ok(receiver)
}

async fn next_item(receiver: &mut ResponseReceiver) -> StreamItem {
    loop {
        if let Some((_, item)) = receiver.try_next() {
            return item;
        }
        receiver.ready().await;
    }
}

fn read_error(failure: RequestError) -> ApiError {
    Box::new(errors::from_request_error(&failure, CallKind::Read))
}
