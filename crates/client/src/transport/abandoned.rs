//! Requests whose caller may be dropped before the response: for locks, reservations, attempts and
//! jobs.
//!
//! A grant that goes unnoticed would keep other callers waiting until its lease expires. So if the
//! caller is dropped, its request continues in the background, and anything it was granted is
//! released.

use std::future::{Future, ready};
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::transport::client::{Client, retry_until_response};
use crate::transport::error::{Error, Outcome};

/// How long to keep trying to undo a grant. After that, the grant expires with its lease.
const UNDO_MAX: Duration = Duration::from_secs(30);

/// Limits how many calls of [`undo_persistently`] wait for the end of an outage.
static BACKLOG: Semaphore = Semaphore::const_new(10_000);

/// An in-flight request, and the callback that takes it over if the caller is dropped.
struct PendingRequest<T, G: FnOnce(BoxFuture<'static, T>)>(Option<(BoxFuture<'static, T>, G)>);

impl<T, G: FnOnce(BoxFuture<'static, T>)> Drop for PendingRequest<T, G> {
    fn drop(&mut self) {
        if let Some((request, on_drop)) = self.0.take() {
            on_drop(request);
        }
    }
}

/// Awaits a request. If the caller is dropped before the response arrives, the pending request is
/// passed to `finish`, which runs in the background.
pub fn finish_if_dropped<T, F>(
    client: &Client,
    request: impl Future<Output = T> + Send + 'static,
    finish: impl FnOnce(BoxFuture<'static, T>) -> F,
) -> impl Future<Output = T>
where
    F: Future<Output = ()> + Send + 'static,
{
    // An `async fn` would keep the memory of the unboxed request, too.
    let request: BoxFuture<'static, T> = Box::pin(request);
    async move {
        let mut pending = PendingRequest(Some((request, |rest| client.spawn(finish(rest)))));
        let (request, _) = pending.0.as_mut().expect("it was just created");
        let response = request.await;
        pending.0 = None;
        response
    }
}

/// Awaits a request that may grant something. If the caller is dropped before the response arrives,
/// or the response is lost, the request is passed to `on_lost`, which runs in the background.
pub(crate) fn undo_if_lost<T, F>(
    client: &Client,
    request: impl Future<Output = Result<T, Error>> + Send + 'static,
    on_lost: impl FnOnce(BoxFuture<'static, Result<T, Error>>) -> F + Clone,
) -> impl Future<Output = Result<T, Error>>
where
    T: Send + 'static,
    F: Future<Output = ()> + Send + 'static,
{
    let response = finish_if_dropped(client, request, on_lost.clone());
    async move {
        let result = response.await;
        if let Err(error) = &result
            && error.outcome() == Outcome::Unknown
        {
            client.spawn(on_lost(Box::pin(ready(Err(error.clone())))));
        }
        result
    }
}

/// Retries a call that undoes a grant, or that finds a grant whose response was lost, until it gets
/// a response or [`UNDO_MAX`] has passed.
pub(crate) async fn undo<T, Fut>(call: impl FnMut() -> Fut) -> Option<T>
where
    Fut: Future<Output = Result<T, Error>>,
{
    let undone = timeout(UNDO_MAX, retry_until_response(call)).await.ok()?;
    undone.inspect_err(|error| tracing::debug!(%error, "a grant was not undone")).ok()
}

/// Like [`undo`], but for as long as the process lives. It is for attempts: if one expires, a
/// person has to decide its outcome.
pub(crate) async fn undo_persistently<T, Fut>(call: impl FnMut() -> Fut) -> Option<T>
where
    Fut: Future<Output = Result<T, Error>>,
{
    let Ok(_slot) = BACKLOG.try_acquire() else {
        tracing::warn!(
            "too many attempts wait to be undone: one may need a decision, although nothing ran"
        );
        return undo(call).await;
    };
    retry_until_response(call)
        .await
        .inspect_err(|error| tracing::debug!(%error, "an attempt was not undone"))
        .ok()
}
