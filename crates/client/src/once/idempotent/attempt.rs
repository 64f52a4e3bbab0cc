//! An attempt: its heartbeats, and the ways in which it ends.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tenure_wire::tenure::v1::{self, OnUnknown};
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

use super::TTL_MIN;
use super::errors::ResultKind;
use super::results::StoredResult;
use crate::leases::lease::{LeaseTiming, LostReason};
use crate::once::scope::Abandonment;
use crate::transport::abandoned::{undo, undo_persistently};
use crate::transport::client::{Client, retry_until_response};
use crate::transport::clock::{BootTime, millis};
use crate::transport::error::{Code, Error, Problem};
use crate::transport::renewal_thread::Renewable;

/// How much of the reason for an unknown outcome the server stores.
const REASON_BYTES_MAX: usize = 256;

/// The right to do the work for an idempotency key, until the attempt ends or is replaced. All
/// clones are the same attempt.
#[derive(Clone, Debug)]
pub struct Attempt {
    pub(super) inner: Arc<AttemptInner>,
    /// Sends heartbeats until the last clone is dropped. `None` if the attempt was begun elsewhere.
    pub(super) heartbeat_task: Option<Arc<AbortOnDropHandle<()>>>,
}

/// An attempt whose work has not begun.
pub(super) struct UndoOnDrop(pub(super) Option<Attempt>);

impl Drop for UndoOnDrop {
    fn drop(&mut self) {
        let Some(attempt) = self.0.take() else { return };
        attempt
            .inner
            .client
            .clone()
            .spawn(async move { _ = undo_persistently(|| attempt.nothing_ran()).await });
    }
}

/// What this process knows about an attempt.
#[derive(Debug)]
pub(super) struct AttemptInner {
    pub(super) client: Client,
    pub(super) scope: String,
    pub(super) key: String,
    pub(super) token: u64,
    pub(super) number: u32,
    pub(super) effect_key: String,
    pub(super) follows_unknown: bool,
    pub(super) since_restore: Option<Duration>,
    pub(super) state: watch::Sender<AttemptState>,
    pub(super) abandonment: Abandonment,
}

#[derive(Debug, Default)]
pub(super) struct AttemptState {
    /// Set when a heartbeat was refused because the attempt is over.
    pub(super) fenced: Option<Problem>,
    /// Whether another attempt may start once the lease has expired.
    pub(super) may_repeat: bool,
    /// When the last successful heartbeat was sent, and the lease that it got.
    pub(super) last_heartbeat: Option<(BootTime, Duration)>,
}

impl Attempt {
    /// The attempt's fencing token. It is larger for each later attempt at any key, so that other
    /// systems can refuse old attempts.
    #[must_use]
    pub fn token(&self) -> u64 {
        self.inner.token
    }

    /// The attempt's number, starting at 1.
    #[must_use]
    pub fn number(&self) -> u32 {
        self.inner.number
    }

    /// The idempotency key to pass to external systems, so that they can detect a second attempt.
    /// It is the same for every attempt with this scope, key and fingerprint, until the record is
    /// deleted. Empty for an attempt that was begun elsewhere.
    #[must_use]
    pub fn effect_key(&self) -> &str {
        &self.inner.effect_key
    }

    /// Whether an earlier attempt has an unknown outcome, which neither `settle` nor a person has
    /// decided. An error of this attempt may then be about the repeat alone.
    #[must_use]
    pub fn follows_unknown(&self) -> bool {
        self.inner.follows_unknown
    }

    /// If the work may have run before a restore, the time from that restore to the grant.
    #[must_use]
    pub fn since_restore(&self) -> Option<Duration> {
        self.inner.since_restore
    }

    /// The scope of the key.
    #[must_use]
    pub fn scope(&self) -> &str {
        &self.inner.scope
    }

    /// The key.
    #[must_use]
    pub fn key(&self) -> &str {
        &self.inner.key
    }

    /// Waits until a heartbeat is refused because the attempt is over, and returns the refusal. The
    /// caller must then stop the work: another attempt may be running.
    pub async fn fenced(&self) -> Problem {
        let mut state = self.inner.state.subscribe();
        loop {
            if let Some(problem) = &state.borrow_and_update().fenced {
                return problem.clone();
            }
            // The sender lives as long as `self`, so this cannot fail.
            let _ = state.changed().await;
        }
    }

    /// Like [`Attempt::fenced`], but only if the attempt is [superseded](Problem::is_superseded).
    pub async fn superseded(&self) -> Problem {
        let problem = self.fenced().await;
        if problem.is_superseded() { problem } else { std::future::pending().await }
    }

    /// The time by which this process must stop the work, because another attempt may begin. Each
    /// heartbeat extends it. `None` if no attempt follows automatically ([`OnUnknown::Ask`] and
    /// [`OnUnknown::Skip`]): then the work may continue even if heartbeats fail.
    #[must_use]
    pub fn deadline(&self) -> Option<BootTime> {
        let state = self.inner.state.borrow();
        state
            .last_heartbeat
            .filter(|_| state.may_repeat)
            .map(|(sent, ttl)| sent.plus(LeaseTiming::of(ttl).usable()))
    }

    /// Checks that the attempt is still valid, by the last heartbeat and the clock of this machine.
    /// Call this before each effect on another system.
    ///
    /// # Errors
    /// [`Code::Fenced`], and [`Error::Lost`] after the [deadline](Attempt::deadline), or if a
    /// worker has abandoned the handler that began the attempt.
    pub fn check(&self) -> Result<(), Error> {
        self.inner.abandonment.check()?;
        if let Some(problem) = &self.inner.state.borrow().fenced {
            return Err(Error::Refused(Box::new(problem.clone())));
        }
        let now = BootTime::now();
        match self.deadline() {
            Some(deadline) if now >= deadline => {
                Err(Error::Lost(LostReason::DeadlinePassed { after: now.since(deadline) }))
            }
            _ => Ok(()),
        }
    }

    /// Extends the lease now, and optionally changes its TTL or the [`OnUnknown`] policy. Regular
    /// heartbeats are sent automatically.
    ///
    /// # Errors
    /// [`Code::Fenced`], [`Code::Invalid`].
    pub async fn heartbeat(
        &self,
        ttl: Option<Duration>,
        on_unknown: Option<OnUnknown>,
    ) -> Result<Duration, Error> {
        self.inner.heartbeat(ttl, on_unknown).await
    }

    /// Ends the attempt with its result.
    ///
    /// # Errors
    /// [`Code::Fenced`] if another attempt has replaced this one; only that attempt's result is
    /// stored. After [`Error::Unknown`], call this again.
    pub async fn complete(&self, result: &StoredResult) -> Result<(), Error> {
        self.inner.client.change(self.completion(result)).await.map(drop)
    }

    pub(crate) fn completion(&self, result: &StoredResult) -> v1::IdempotencyCompleteRequest {
        let (scope, key, attempt) = self.inner.names();
        v1::IdempotencyCompleteRequest {
            scope,
            key,
            attempt,
            result: Some(result.wire()),
            ..Default::default()
        }
    }

    /// Ends the attempt with its result, which is either a success or a permanent failure. If the
    /// service refuses the result, only its size and digest are stored, so that the work does not
    /// run again.
    ///
    /// # Errors
    /// [`Code::Fenced`]: a person has decided about this attempt, or another one has replaced it.
    /// After a [retryable](Error::retryable) error, call this again.
    pub async fn finish(&self, result: &StoredResult, kind: ResultKind) -> Result<(), Error> {
        self.store(result, kind).await.map(drop)
    }

    /// Like [`Attempt::finish`], and returns whether the body was retained.
    pub(super) async fn store(
        &self,
        result: &StoredResult,
        kind: ResultKind,
    ) -> Result<bool, Error> {
        match self.finish_as(result, kind).await {
            Err(Error::Refused(problem)) if problem.code != Code::Fenced && !problem.retryable => {
                tracing::warn!(
                    %problem,
                    key = self.key(),
                    "could not store a result: it will not be replayed"
                );
                self.finish_as(&result.without_content(), kind).await
            }
            finished => finished,
        }
    }

    /// Like [`Attempt::finish`], but retries until a member responds.
    ///
    /// # Errors
    /// [`Code::Fenced`].
    pub async fn deliver(&self, result: &StoredResult, kind: ResultKind) -> Result<(), Error> {
        retry_until_response(|| self.finish(result, kind)).await
    }

    async fn finish_as(&self, result: &StoredResult, kind: ResultKind) -> Result<bool, Error> {
        let not_retained = if kind == ResultKind::Failure {
            let how = v1::idempotency_fail_request::How::Final(result.wire());
            self.end(how, "").await?.not_retained
        } else {
            self.inner.client.change(self.completion(result)).await?.not_retained
        };
        Ok(!not_retained)
    }

    /// Ends the attempt. The work may be tried again at once.
    ///
    /// # Errors
    /// The errors of [`Attempt::complete`].
    pub async fn release(&self) -> Result<(), Error> {
        self.end(v1::idempotency_fail_request::How::Retryable(true), "").await.map(drop)
    }

    /// Undoes the attempt, because nothing ran. A new key is then free for any other request.
    ///
    /// # Errors
    /// The errors of [`Attempt::complete`].
    pub async fn nothing_ran(&self) -> Result<(), Error> {
        self.end(v1::idempotency_fail_request::How::NothingRan(true), "").await.map(drop)
    }

    async fn end(
        &self,
        how: v1::idempotency_fail_request::How,
        reason: &str,
    ) -> Result<v1::IdempotencyFailReply, Error> {
        let (scope, key, attempt) = self.inner.names();
        let reason = reason[..reason.floor_char_boundary(REASON_BYTES_MAX)].to_owned();
        let request = v1::IdempotencyFailRequest {
            scope,
            key,
            attempt,
            how: Some(how),
            reason,
            ..Default::default()
        };
        self.inner.client.change(request).await
    }

    /// Ends the attempt with an unknown outcome, and stores `reason`.
    /// [`Idempotent::on_unknown`](crate::Idempotent::on_unknown) decides what the
    /// next caller gets. If the result becomes known later, the attempt can still be
    /// [completed](Attempt::complete), unless another one has replaced it.
    ///
    /// # Errors
    /// The errors of [`Attempt::complete`].
    pub async fn abandon(&self, reason: &str) -> Result<(), Error> {
        self.stop_heartbeats();
        self.end(v1::idempotency_fail_request::How::Unknown(true), reason).await.map(drop)
    }

    pub(super) fn abandon_in_background(self, reason: &'static str) {
        let client = self.inner.client.clone();
        client.spawn(async move { _ = undo(|| self.abandon(reason)).await });
    }

    pub(crate) fn stop_heartbeats(&self) {
        if let Some(heartbeat_task) = &self.heartbeat_task {
            heartbeat_task.abort();
        }
    }
}

impl AttemptInner {
    fn names(&self) -> (String, String, u64) {
        (self.scope.clone(), self.key.clone(), self.token)
    }

    pub(super) async fn heartbeat(
        &self,
        ttl: Option<Duration>,
        on_unknown: Option<OnUnknown>,
    ) -> Result<Duration, Error> {
        let (scope, key, attempt) = self.names();
        let request = v1::IdempotencyHeartbeatRequest {
            scope,
            key,
            attempt,
            attempt_ttl_ms: ttl.map(millis),
            on_unknown: on_unknown.map(i32::from),
            ..Default::default()
        };
        let sent = BootTime::now();
        let reply = self.client.change(request).await?;
        let ttl = Duration::from_millis(reply.attempt_ttl_ms);
        self.state.send_modify(|state| {
            state.last_heartbeat = Some((sent, ttl));
            state.may_repeat =
                on_unknown.map_or(state.may_repeat, |on_unknown| on_unknown == OnUnknown::Retry);
        });
        Ok(ttl)
    }
}

impl Renewable for AttemptInner {
    fn client(&self) -> &Client {
        &self.client
    }

    fn last_renewal(&self) -> Option<(BootTime, Duration)> {
        let (sent, ttl) = self.state.borrow().last_heartbeat?;
        (!self.abandonment.is_due()).then_some((sent, ttl.max(TTL_MIN)))
    }

    fn renew(&self) -> BoxFuture<'_, bool> {
        let is_current = |result: Result<Duration, Error>| {
            !result.is_err_and(|error| error.code() == Some(Code::Fenced))
        };
        self.heartbeat(None, None).map(is_current).boxed()
    }
}

/// Sends three heartbeats per lease until the attempt is over. Failed heartbeats are retried,
/// because even a late heartbeat is accepted unless another attempt has replaced this one.
pub(super) async fn keep_alive(inner: Arc<AttemptInner>, mut ttl: Duration) {
    loop {
        sleep(ttl.max(TTL_MIN) / 3).await;
        if inner.abandonment.check().is_err() {
            return;
        }
        match inner.heartbeat(None, None).boxed().await {
            Ok(granted) => ttl = granted,
            Err(Error::Refused(problem)) if problem.code == Code::Fenced => {
                inner.state.send_modify(|state| state.fenced = Some(*problem));
                return;
            }
            Err(error) => tracing::debug!(%error, key = inner.key, "a heartbeat got no response"),
        }
    }
}
