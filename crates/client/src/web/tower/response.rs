//! Records a response while it is on its way to the client.
//!
//! A task reads the body to its end, even if the client disconnects, and passes each frame on at
//! once. Only the end waits until the response is stored, so a client that has the whole body gets
//! the same one when it retries.
//!
//! An outer layer may still fail to commit, and replace a success with an error. So a success is
//! only stored once the router or the server has used its body, or the client has disconnected.

use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use http::header::CONTENT_LENGTH;
use http::{HeaderMap, HeaderName, Response, StatusCode};
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt as _;
use http_body_util::combinators::UnsyncBoxBody;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::{sleep, timeout};
use tracing::Instrument as _;

use crate::once::idempotent::{Attempt, BODY_BYTES_MAX, BodySink, BoxError, StoredResult};
use crate::transport::client::retry_until_response;
use crate::transport::error::Problem;
use crate::web::http::{
    Claim, RequestFacts, StatusPolicy, Verdict, call_status, stored_headers, stored_trailers,
    take_outcome_header,
};

/// The longest time that an HTTP client is kept waiting while its response is stored.
const STORE_WAIT: Duration = Duration::from_secs(5);
/// How long to keep reading a response body after its client has disconnected.
const UNREAD_MAX: Duration = Duration::from_secs(3_600);
const SUPERSEDED: &str = "another attempt took over while this one was running";

pub(super) type BoxBody = UnsyncBoxBody<Bytes, BoxError>;

pub(super) fn boxed<B>(body: B) -> BoxBody
where
    B: Body<Data = Bytes> + Send + 'static,
    B::Error: Into<BoxError>,
{
    body.map_err(Into::into).boxed_unsync()
}

/// The body of a response of [`IdempotencyService`](super::IdempotencyService).
#[derive(Debug, Default)]
pub struct ResponseBody {
    body: BoxBody,
    /// Signalled if the body is dropped without being used; the first use drops the sender instead.
    /// Even reading the size counts as a use, because a server never polls an empty body.
    on_discard: Mutex<Option<oneshot::Sender<()>>>,
}

impl ResponseBody {
    pub(super) fn new(body: BoxBody, on_discard: Option<oneshot::Sender<()>>) -> Self {
        Self { body, on_discard: Mutex::new(on_discard) }
    }

    fn disarm(&self) -> Option<oneshot::Sender<()>> {
        self.on_discard.lock().unwrap_or_else(PoisonError::into_inner).take()
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        self.disarm();
        Pin::new(&mut self.body).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.disarm();
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.disarm();
        self.body.size_hint()
    }
}

impl Drop for ResponseBody {
    fn drop(&mut self) {
        if let Some(on_discard) = self.disarm() {
            let _ = on_discard.send(());
        }
    }
}

/// Records one request's response, and ends its idempotency attempt.
pub(super) struct Recorder {
    pub(super) status_policy: StatusPolicy,
    pub(super) not_stored_headers: Vec<HeaderName>,
    pub(super) attempt: Attempt,
    pub(super) request: RequestFacts,
    pub(super) claim: Claim,
}

/// How an attempt ends.
enum AttemptEnd {
    NothingRan,
    Released,
    Unknown(String),
    Stored(StoredResult),
}

/// A body that was read to its end.
#[derive(Default)]
struct RecordedBody {
    sink: BodySink,
    trailers: HeaderMap,
    /// The final frames, held back so that the client does not see the end before the response is
    /// stored.
    last: Vec<Frame<Bytes>>,
}

impl Recorder {
    /// Ends the attempt according to the service's response. If that is to be stored, a task copies
    /// its body on the way to the client.
    ///
    /// Returns the response to send, and a sender for [`ResponseBody::new`]. That fires if an outer
    /// layer discards a successful response, whose outcome then counts as unknown.
    pub(super) async fn record(
        self,
        response: Response<BoxBody>,
    ) -> (Response<BoxBody>, Option<oneshot::Sender<()>>) {
        let (mut parts, body) = response.into_parts();
        let stated = take_outcome_header(&mut parts.headers);
        let status = call_status(&parts.headers).unwrap_or(parts.status);
        let has_ended = self.end_unless_stored(stated, status, &parts.headers).await;
        if has_ended {
            return (Response::from_parts(parts, body), None);
        }

        let mut head = StoredResult {
            status: u32::from(parts.status.as_u16()),
            headers: stored_headers(&parts.headers, &self.not_stored_headers),
            // After a client error, a corrected request may reuse the idempotency key.
            replaceable: status.is_client_error(),
            ..StoredResult::default()
        };
        self.claim.mark(&mut head);

        let (on_discard, discarded) = oneshot::channel();
        // Discarding is harmless if the service has stated the outcome itself. So is replacing a
        // client error with an error page, because no commit depends on it.
        let on_discard = (stated.is_none() && !head.replaceable).then_some(on_discard);

        let (to_client, frames) = mpsc::unbounded_channel();
        let remaining = body.size_hint().exact();
        let length =
            remaining.or_else(|| parts.headers.get(CONTENT_LENGTH)?.to_str().ok()?.parse().ok());
        let recording = async move {
            // Relay the body to its end, unless the response or its attempt is replaced first.
            let not_discarded = async {
                let reason = "an outer layer replaced the successful response, perhaps because its \
                    commit failed";
                // A sender that is dropped without firing means that nothing was discarded.
                discarded.await.map_or(Ok(()), |()| Err(BoxError::from(reason)))
            };
            let content = tokio::select! {
                content = async {
                    tokio::try_join!(relay(body, length, &to_client), not_discarded)
                } => content,
                _ = self.attempt.superseded() => Err(SUPERSEDED.into()),
                () = to_client.closed().then(|()| sleep(UNREAD_MAX)) => {
                    Err("the response never ended".into())
                }
            };

            let last_frames = match content {
                Ok((content, ())) => self.store(head, content, stated, status).await,
                Err(error) => {
                    self.unknown(&error.to_string()).await;
                    Err(error)
                }
            };

            // Only now may the client see the end of the body, which `None` marks.
            let ending = match last_frames {
                Ok(frames) => {
                    frames.into_iter().map(|frame| Some(Ok(frame))).chain([None]).collect()
                }
                Err(error) => vec![Some(Err(error))],
            };
            for frame in ending {
                let _ = to_client.send((frame, None));
            }
        };
        tokio::spawn(recording.in_current_span());

        let body = boxed(RelayedBody { frames, remaining, is_over: false });
        (Response::from_parts(parts, body), on_discard)
    }

    /// Ends the attempt with a complete response, and returns the frames that are still to be sent.
    async fn store(
        &self,
        mut head: StoredResult,
        content: RecordedBody,
        stated: Option<Verdict>,
        status: StatusCode,
    ) -> Result<Vec<Frame<Bytes>>, BoxError> {
        // A gRPC call has its status in the trailers. The headers have had their say.
        let status = call_status(&content.trailers).unwrap_or(status);
        let StoredResult { body, not_retained, .. } = content.sink.finish();
        if self.end_unless_stored(stated, status, &HeaderMap::new()).await {
            return Ok(content.last);
        }
        head.headers.extend(stored_trailers(&content.trailers));
        let is_superseded =
            self.end(AttemptEnd::Stored(StoredResult { body, not_retained, ..head })).await;
        // If this attempt was replaced, fail the response body, so that the client retries and gets
        // the stored response.
        if is_superseded { Err(SUPERSEDED.into()) } else { Ok(content.last) }
    }

    /// Ends the attempt and returns true, unless this response is to be stored.
    async fn end_unless_stored(
        &self,
        stated: Option<Verdict>,
        status: StatusCode,
        headers: &HeaderMap,
    ) -> bool {
        match stated.unwrap_or_else(|| self.request.verdict(self.status_policy, status, headers)) {
            Verdict::Store => return false,
            Verdict::Ambiguous => self.unknown(&format!("status {}", status.as_u16())).await,
            // If the service released the key with a header, it may have done part of the work. If
            // only the status released it, assume that nothing was done.
            Verdict::Release => {
                self.end(if stated.is_some() {
                    AttemptEnd::Released
                } else {
                    AttemptEnd::NothingRan
                })
                .await;
            }
        }
        true
    }

    /// Ends the attempt with an unknown outcome.
    pub(super) async fn unknown(&self, reason: &str) {
        let scope = self.attempt.scope();
        let key = self.attempt.key();
        tracing::warn!(scope, key, reason, "the outcome of a request is unknown");
        self.end(AttemptEnd::Unknown(reason.to_owned())).await;
    }

    /// Ends the attempt, and returns true if another attempt has replaced it. The call is retried
    /// in the background until it succeeds. The HTTP client waits only briefly for that, and never
    /// gets an error, because an error would make it repeat the request.
    async fn end(&self, ending: AttemptEnd) -> bool {
        let attempt = self.attempt.clone();
        let storing = async move {
            let ended = match ending {
                AttemptEnd::NothingRan => retry_until_response(|| attempt.nothing_ran()).await,
                AttemptEnd::Released => retry_until_response(|| attempt.release()).await,
                AttemptEnd::Unknown(reason) => {
                    retry_until_response(|| attempt.abandon(&reason)).await
                }
                AttemptEnd::Stored(result) => {
                    attempt.deliver(&result, crate::ResultKind::Success).await
                }
            };
            if let Err(error) = &ended {
                tracing::warn!(%error, key = attempt.key(), "the end of an attempt was not stored");
            }
            ended.is_err_and(|error| error.problem().is_some_and(Problem::is_superseded))
        };
        matches!(timeout(STORE_WAIT, tokio::spawn(storing.in_current_span())).await, Ok(Ok(true)))
    }
}

/// The result of polling the body, with the permit for its buffer space.
type Message = (Option<Result<Frame<Bytes>, BoxError>>, Option<OwnedSemaphorePermit>);

/// Reads a body to its end, and sends all but its last frames to the client.
async fn relay(
    mut body: BoxBody,
    length: Option<u64>,
    to_client: &mpsc::UnboundedSender<Message>,
) -> Result<RecordedBody, BoxError> {
    // Any body that can be stored fits into the buffer, so a slow client does not delay retries.
    let buffer = Arc::new(Semaphore::new(BODY_BYTES_MAX));
    let mut content = RecordedBody::default();
    let mut size = 0;

    loop {
        let Ok(frame) = AssertUnwindSafe(body.frame()).catch_unwind().await else {
            return Err("the body of the response panicked".into());
        };
        let Some(frame) = frame.transpose()? else { return Ok(content) };

        let data = frame.data_ref().cloned().unwrap_or_default();
        content.sink.push(&data);
        content.trailers.extend(frame.trailers_ref().cloned().unwrap_or_default());
        size += data.len() as u64;

        // Hold back the end of the body until the response is stored.
        let is_last = frame.is_trailers() || length.is_some_and(|length| size >= length);
        if is_last {
            content.last.push(frame);
        } else {
            let cost = data.len().clamp(1, BODY_BYTES_MAX) as u32;
            let permit = buffer.clone().acquire_many_owned(cost).await;
            // If the client has disconnected, its retry gets the stored body.
            let _ = to_client.send((Some(Ok(frame)), permit.ok()));
        }
    }
}

/// A response body made of the frames that [`relay`] forwards.
struct RelayedBody {
    frames: mpsc::UnboundedReceiver<Message>,
    remaining: Option<u64>,
    is_over: bool,
}

impl Body for RelayedBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        if self.is_over {
            return Poll::Ready(None);
        }
        let frame = match ready!(self.frames.poll_recv(context)) {
            Some((frame, _)) => frame,
            None => Some(Err("the service is stopping".into())),
        };
        match &frame {
            Some(Ok(frame)) => {
                let size = frame.data_ref().map_or(0, Bytes::len) as u64;
                self.remaining = self.remaining.map(|remaining| remaining.saturating_sub(size));
            }
            _ => self.is_over = true,
        }
        Poll::Ready(frame)
    }

    fn size_hint(&self) -> SizeHint {
        self.remaining.map_or_else(SizeHint::default, SizeHint::with_exact)
    }
}
