//! Asks for an attempt, and waits for that of another caller.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tenure_wire::tenure::v1::idempotency_begin_reply::Result as Begin;
use tenure_wire::tenure::v1::{self, OnUnknown};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::attempt::{Attempt, AttemptInner, AttemptState, keep_alive};
use super::settling::SettleHook;
use super::{BeginOutcome, Idempotent, TTL_MIN};
use crate::once::scope::{Abandonment, parent_job};
use crate::transport::abandoned::{undo, undo_if_lost, undo_persistently};
use crate::transport::client::CallPlan;
use crate::transport::clock::{BootTime, millis};
use crate::transport::error::{Code, Error, Outcome, Problem};
use crate::transport::renewal_thread::spawn_keep_alive;
use crate::transport::requests::{RequestId, random_name};

/// Pause before waiting again if the response to the previous wait was lost.
const RETRY_DELAY: Duration = Duration::from_millis(300);

impl Idempotent {
    /// Requests an attempt to do the work for an idempotency key. If the attempt is granted,
    /// heartbeats keep it alive.
    ///
    /// # Errors
    /// [`Code::Mismatch`], [`Code::NeedsReconcile`], [`Code::ResultNotRetained`], [`Code::Quota`],
    /// [`Code::Invalid`].
    pub async fn begin(&self, key: &str) -> Result<BeginOutcome, Error> {
        Abandonment::current().check()?;

        let mut settle = self.settle.as_ref();
        if settle.is_some() && self.request.on_unknown() != OnUnknown::Ask {
            return Err(Error::Invalid(
                "`settle` is only called if `on_unknown` is `Ask`".to_owned(),
            ));
        }

        // A middleware would take the server's refusal for a mistake in its caller's key.
        let retries = self.request.on_unknown() == OnUnknown::Retry;
        if self.request.retry_for_ms.is_some_and(|ms| ms < 1_000 || !retries) {
            return Err(Error::Invalid(
                "a retry period needs the policy `retry`, and must be at least a second".to_owned(),
            ));
        }

        loop {
            match (self.try_begin(key).await, settle.take()) {
                // An earlier attempt has an unknown outcome. Ask `settle` once, and begin again.
                (Err(error), Some(SettleHook(settle)))
                    if error.code() == Some(Code::NeedsReconcile) =>
                {
                    let is_decided =
                        self.try_settle(key, &error, |unknown| settle(unknown)).boxed().await;
                    if is_decided != Some(true) {
                        return Err(error.problem().cloned().map_or(error, Problem::undecided));
                    }
                }
                // The work may have run before a restore. If `settle` finds its result, the next
                // round replays it.
                (Ok(BeginOutcome::Granted(attempt)), _) if attempt.since_restore().is_some() => {
                    let Some(SettleHook(settle)) = &self.settle else {
                        return Ok(BeginOutcome::Granted(attempt));
                    };
                    if let Some(attempt) =
                        self.settle_grant(attempt, |unknown| settle(unknown)).boxed().await?
                    {
                        return Ok(BeginOutcome::Granted(attempt));
                    }
                }
                (outcome, _) => return outcome,
            }
        }
    }

    /// Here and below, the futures of rare branches are boxed. Otherwise each call would allocate
    /// and copy their memory, which is tens of kilobytes.
    async fn try_begin(&self, key: &str) -> Result<BeginOutcome, Error> {
        let enclosing_job = Some(parent_job()).filter(|id| !id.is_empty() && !self.is_step());
        let parent_job = enclosing_job.unwrap_or_else(|| self.request.parent_job.clone());
        let begin =
            v1::IdempotencyBeginRequest { key: key.to_owned(), parent_job, ..self.request.clone() };
        if begin.wait_ms == 0 {
            self.begin_at_once(begin).await
        } else {
            self.begin_or_wait(begin).boxed().await
        }
    }

    /// Requests an attempt without waiting for a running one. The call has a request id, so a retry
    /// recovers a lost response.
    async fn begin_at_once(
        &self,
        mut begin: v1::IdempotencyBeginRequest,
    ) -> Result<BeginOutcome, Error> {
        let records = self.clone();
        let id = Arc::new(self.client.request_id()?);
        begin.waiter = id.name();
        let cancel = self.canceller(&begin);
        let send = move || {
            let records = records.clone();
            let id = id.clone();
            let begin = begin.clone();
            async move { records.send(begin, Some(&id)).await }
        };
        let beginning = send();

        // If the caller never gets the response, find out whether an attempt was granted, and undo
        // it.
        let undo_begin = |beginning: BoxFuture<'static, Result<BeginOutcome, Error>>| async move {
            let outcome = match beginning.await {
                Err(error) if error.outcome() == Outcome::Unknown => undo_persistently(send).await,
                Ok(granted @ BeginOutcome::Granted(_)) => Some(granted),
                _ => return,
            };
            match outcome {
                // Heartbeats continue until the attempt is undone.
                Some(BeginOutcome::Granted(attempt)) => {
                    _ = undo_persistently(|| attempt.nothing_ran()).await
                }
                // After a long outage, the server has forgotten the request id. It can still cancel
                // the attempt by the name in `begin.waiter`.
                _ => cancel().await,
            }
        };
        undo_if_lost(&self.client, beginning, undo_begin).await
    }

    /// Requests an attempt, and waits if another is running. The wait has a name, by which it can
    /// be cancelled. The call has no request id, so the service also cancels the wait when the
    /// connection closes: a process that is killed while waiting gets no attempt. If a response is
    /// lost, a new wait starts.
    async fn begin_or_wait(
        &self,
        mut begin: v1::IdempotencyBeginRequest,
    ) -> Result<BeginOutcome, Error> {
        let end = Instant::now() + Duration::from_millis(begin.wait_ms);
        loop {
            begin.waiter = random_name()?;
            begin.wait_ms = millis(end.saturating_duration_since(Instant::now()));
            let cancel = self.canceller(&begin);

            let records = self.clone();
            let request = begin.clone();
            let beginning = async move { records.send(request, None).await };
            match undo_if_lost(&self.client, beginning, |_| cancel()).await {
                Err(error) if error.outcome() == Outcome::Unknown && Instant::now() < end => {
                    tracing::debug!(%error, key = begin.key, "a wait was lost; another one begins");
                    sleep(RETRY_DELAY).await;
                }
                outcome => return outcome,
            }
        }
    }

    /// Returns a function that ends the wait of `begin`, or undoes the attempt that it was granted.
    fn canceller(
        &self,
        begin: &v1::IdempotencyBeginRequest,
    ) -> impl FnOnce() -> BoxFuture<'static, ()> + Clone + use<> {
        let client = self.client.clone();
        let scope = begin.scope.clone();
        let key = begin.key.clone();
        let waiter = begin.waiter.clone();
        let returning = client.returning();

        move || {
            Box::pin(async move {
                let _returning = returning;
                let cancel =
                    v1::IdempotencyCancelWaitRequest { scope, key, waiter, ..Default::default() };
                undo_persistently(|| {
                    client.change_raw(
                        client.plan::<v1::IdempotencyCancelWaitRequest>(),
                        cancel.clone(),
                    )
                })
                .await;
            })
        }
    }

    /// Sends `begin`, and starts the attempt if it is granted. Without a request id, a retry would
    /// be a new request, so it is sent only once.
    async fn send(
        &self,
        begin: v1::IdempotencyBeginRequest,
        id: Option<&RequestId>,
    ) -> Result<BeginOutcome, Error> {
        let key = begin.key.clone();
        let sent = BootTime::now();
        let wait = Duration::from_millis(begin.wait_ms);
        let plan = self.client.waiting_plan::<v1::IdempotencyBeginRequest>(wait);
        let reply = match id {
            Some(id) => {
                self.client
                    .change_as(id, self.client.plan::<v1::IdempotencyBeginRequest>(), begin)
                    .await?
            }
            None => self.client.change_raw(CallPlan { sent_once: true, ..plan }, begin).await?,
        };

        match reply.result {
            Some(Begin::Granted(granted)) => {
                Ok(BeginOutcome::Granted(self.granted(&key, sent, granted).await?))
            }
            Some(Begin::InFlight(flight)) => Ok(BeginOutcome::InFlight(flight.into())),
            Some(Begin::Replay(replay)) => Ok(BeginOutcome::Replay(replay.into())),
            None => Err(Error::Protocol("the response has no result".to_owned())),
        }
    }

    async fn granted(
        &self,
        key: &str,
        sent: BootTime,
        granted: v1::IdempotencyGranted,
    ) -> Result<Attempt, Error> {
        let token = granted.attempt;
        let started = self.start(key, sent, granted).await;
        if started.is_err() {
            let attempt = self.attempt(key, token);
            if undo(|| attempt.nothing_ran()).boxed().await.is_none() {
                self.client
                    .spawn(async move { _ = undo_persistently(|| attempt.nothing_ran()).await });
            }
        }
        started
    }

    /// Turns the server's grant into an [`Attempt`], and starts its heartbeats. `sent` is when the
    /// request was sent: the lease cannot have begun earlier.
    async fn start(
        &self,
        key: &str,
        sent: BootTime,
        granted: v1::IdempotencyGranted,
    ) -> Result<Attempt, Error> {
        let may_repeat = self.request.on_unknown() == OnUnknown::Retry;
        let ttl = Duration::from_millis(granted.attempt_ttl_ms);
        let inner = Arc::new(AttemptInner {
            number: granted.attempt_no,
            effect_key: granted.effect_key,
            follows_unknown: granted.after_unknown,
            since_restore: granted
                .may_have_run
                .then(|| Duration::from_millis(granted.since_restore_ms)),
            state: watch::Sender::new(AttemptState {
                may_repeat,
                last_heartbeat: Some((sent, ttl)),
                fenced: None,
            }),
            ..self.inner(key, granted.attempt)
        });

        let heartbeat_task = Arc::new(spawn_keep_alive(&inner, keep_alive(inner.clone(), ttl)));
        let attempt = Attempt { inner, heartbeat_task: Some(heartbeat_task) };

        // The lease began when the attempt was granted, at an unknown time during the wait. Send a
        // heartbeat to get an exact deadline. A grant that arrives late may even have been
        // replaced.
        let may_have_waited = self.request.wait_ms > 0;
        let is_late = || BootTime::now().since(sent) > ttl.max(TTL_MIN) / 2;
        if (may_repeat && may_have_waited) || is_late() {
            attempt.heartbeat(None, None).boxed().await?;
        }
        Ok(attempt)
    }

    /// Returns an attempt that was granted elsewhere, by its token. This does not keep it alive.
    #[must_use]
    pub fn attempt(&self, key: &str, token: u64) -> Attempt {
        Attempt { inner: Arc::new(self.inner(key, token)), heartbeat_task: None }
    }

    pub(super) fn inner(&self, key: &str, token: u64) -> AttemptInner {
        AttemptInner {
            client: self.client.clone(),
            scope: self.request.scope.clone(),
            key: key.to_owned(),
            token,
            number: 0,
            effect_key: String::new(),
            follows_unknown: false,
            since_restore: None,
            state: watch::Sender::default(),
            abandonment: Abandonment::current(),
        }
    }
}
