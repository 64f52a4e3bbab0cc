//! Runs work under an attempt, and stores its outcome.

use std::fmt;
use std::future::Future;
use std::panic::{AssertUnwindSafe, resume_unwind};
use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::FutureExt as _;
use tenure_wire::tenure::v1::{self, OnUnknown};

use super::attempt::{Attempt, UndoOnDrop};
use super::errors::{Failure, ResultKind, RunError};
use super::results::StoredResult;
use super::{BODY_BYTES_MAX, BeginOutcome, Idempotent, Replay, RunOutcome};
use crate::once::failure::{Declaration, Snooze, warn_of_doubt};
use crate::once::foreign_errors::{chain, describe};
use crate::once::key::check_once_key;
use crate::once::scope::{RunGuard, Scope};
use crate::transport::abandoned::finish_if_dropped;
use crate::transport::client::retry_until_response;
use crate::transport::error::{Code, Error};
use crate::transport::trace::Span;

const DECLARE_HINT: &str = "if this error proves that the work has failed, return an error type of \
    your own for that case, and declare it with `fails_with`";

impl Idempotent {
    /// Runs `work`, unless it is done: begins the key, keeps the attempt alive, and stores the
    /// result. If another attempt replaces this one, `work` is cancelled. After an error or a
    /// panic, the outcome is [unknown](Failure::of).
    ///
    /// The key is text, an integer, a UUID, or any other id that implements `Display`. Keys that
    /// were made by mistake are refused ([`check_once_key`]).
    ///
    /// The result is sent until a member has stored it, even if none can be reached for a long
    /// time. If the service refuses the result (see [`StoredResult`]), the work still counts as
    /// done: this call returns the result, and later callers get [`Code::ResultNotRetained`].
    ///
    /// # Errors
    /// The errors of [`Idempotent::begin`], and [`RunError::InFlight`] if another caller runs the
    /// work for longer than [`Idempotent::wait`]. [`RunError::Failed`] if the work has failed
    /// permanently, now or earlier.
    pub async fn run<F, Fut>(&self, key: impl fmt::Display, work: F) -> Result<RunOutcome, RunError>
    where
        F: FnOnce(Attempt) -> Fut,
        Fut: Future<Output = Result<StoredResult, Failure>>,
    {
        let key = key.to_string();
        let span = match key.rsplit_once('@').filter(|_| self.is_step()) {
            Some((step, _)) => Span::step(step, &key),
            None => Span::internal("once", "tenure.once.key", &key),
        };
        let ran = AtomicBool::new(false);
        let work = |attempt| {
            ran.store(true, Ordering::Relaxed);
            work(attempt)
        };

        let run = RunGuard::new();
        let outcome = span.around(self.begin_and_run(&key, &run, work)).await;
        // The caller would be cancelled at once if the run ended while its job's lease is in doubt.
        let _ = run.confirm_lease().await;

        span.set("tenure.once.ran", ran.into_inner());
        outcome.inspect_err(|error| {
            let kind = match error {
                _ if chain(error).any(|cause| cause.is::<Snooze>()) => return,
                RunError::Service(error) => error.kind_name(),
                _ => "_OTHER",
            };
            span.fail(kind, &describe(error));
        })
    }

    /// Gets an attempt, runs `work` in it, and reports how it ended. Returns the stored outcome
    /// instead if the key has one.
    async fn begin_and_run<F, Fut>(
        &self,
        key: &str,
        run: &RunGuard,
        work: F,
    ) -> Result<RunOutcome, RunError>
    where
        F: FnOnce(Attempt) -> Fut,
        Fut: Future<Output = Result<StoredResult, Failure>>,
    {
        check_once_key(key)?;
        self.declarations.iter().try_for_each(Declaration::check)?;
        run.check_not_cancelled()?;

        let attempt = match self.begin(key).await.map_err(RunError::of_begin)? {
            BeginOutcome::Granted(attempt) => attempt,
            BeginOutcome::InFlight(flight) => return Err(RunError::InFlight(flight)),
            BeginOutcome::Replay(Replay { result, failed: true, .. }) => {
                return Err(RunError::failed(result));
            }
            BeginOutcome::Replay(Replay { result, unconfirmed, .. }) => {
                return Ok(RunOutcome { result, replayed: true, unconfirmed });
            }
        };

        // Inside a job, the work begins only while the job's lease holds. Until then, the attempt
        // can be undone.
        let mut unused = UndoOnDrop(Some(attempt.clone()));
        run.confirm_lease().await?;
        unused.0 = None;

        // If an unknown outcome can be retried or settled, the work is cancelled when its job loses
        // the lease. Otherwise no other worker could repeat it, so it is protected from that.
        let may_repeat = self.request.on_unknown() == OnUnknown::Retry || self.request.has_settle;
        let scope = if may_repeat {
            Scope::repeatable_work(&self.client)
        } else {
            Scope::protected_work(&self.client)
        };

        // Run the work until it ends, another attempt replaces this one, or it is cancelled.
        let working =
            AssertUnwindSafe(scope.around(async { work(attempt.clone()).await })).catch_unwind();
        let ending = tokio::select! {
            biased;
            problem = attempt.superseded() => return Err(Error::Refused(Box::new(problem)).into()),
            outcome_or_panic = working => Ok(outcome_or_panic),
            reason = scope.cancelled() => Err(reason),
        };
        let outcome = match ending {
            Ok(Ok(outcome)) => outcome,
            Err(reason) => {
                attempt.abandon_in_background("the job's lease ran out while the work ran");
                return Err(Error::Lost(reason).into());
            }
            Ok(Err(panic)) => {
                log_unreported(key, attempt.abandon("the work panicked").await);
                resume_unwind(panic)
            }
        };

        // If the work has called a step, then whatever it made of the refusal is a guess.
        if let Err(ended) = scope.check() {
            log_unreported(
                key,
                retry_until_response(|| attempt.abandon("a step was called inside it")).await,
            );
            return Err(ended.into());
        }
        #[cfg(feature = "testing")]
        if self.is_step() {
            crate::once::planned_crash::crash_if_planned(&self.client, &attempt).boxed().await?;
        }

        // Store a final outcome, free the key for a retry, or mark the outcome as unknown.
        let follows_unknown = attempt.follows_unknown();
        let doubt = outcome.as_ref().err().and_then(Failure::doubt_in_repeat);
        match outcome.map_err(|failure| failure.judged(&self.declarations, follows_unknown)) {
            Ok(result) => self.store_outcome(attempt, result, ResultKind::Success).await,
            Err(Failure::Final(result)) => {
                let is_retried = self.request.on_unknown() == OnUnknown::Retry;
                if let Some(doubt) = doubt.filter(|_| self.is_step() && is_retried) {
                    let step = key.rsplit_once('@').map_or(key, |(name, _)| name);
                    warn_of_doubt(&self.request.scope, step, &result, doubt);
                }
                self.store_outcome(attempt, result, ResultKind::Failure).await
            }
            Err(Failure::Retryable(error)) => {
                log_unreported(key, retry_until_response(|| attempt.release()).await);
                Err(RunError::Work(error))
            }
            Err(Failure::Unknown(error)) => {
                let reason = describe(&*error);
                if self.is_step() {
                    tracing::warn!(key, reason, "the outcome of a step is unknown: {DECLARE_HINT}");
                }
                log_unreported(key, retry_until_response(|| attempt.abandon(&reason)).await);
                Err(RunError::Work(error))
            }
        }
    }

    pub(super) fn is_step(&self) -> bool {
        !self.request.job_id.is_empty()
    }

    /// Stores the result or the final failure of the work, and returns it to the first caller.
    async fn store_outcome(
        &self,
        attempt: Attempt,
        result: StoredResult,
        kind: ResultKind,
    ) -> Result<RunOutcome, RunError> {
        let key = attempt.key();
        if result.body.len() > BODY_BYTES_MAX {
            tracing::warn!(
                key,
                size = result.body.len(),
                "a result is too large to store: later callers get an error"
            );
        }

        // The work is done, so its result must arrive even if the caller is dropped.
        let delivering = {
            let attempt = attempt.clone();
            let result = result.clone();
            async move { retry_until_response(|| attempt.store(&result, kind)).await }
        };
        let delivery = finish_if_dropped(&self.client, delivering, |rest| rest.map(drop)).await;
        let is_retained = match delivery {
            // A restore or a deletion has removed the record, but no other attempt has replaced
            // this one. So its result is the only one, and the caller still gets it.
            Err(Error::Refused(problem))
                if problem.code == Code::Fenced && !problem.is_superseded() && !self.is_step() =>
            {
                tracing::warn!(
                    key,
                    "the work is done, but its record is gone: a later call would repeat it"
                );
                false
            }
            delivery => delivery?,
        };

        // If a step's result was not retained, later attempts of the job cannot see it. So this
        // attempt must not see it either, or they could take different branches.
        let is_withheld = self.is_step() && !is_retained;
        match kind {
            ResultKind::Failure if is_withheld => Err(RunError::failed(result.without_content())),
            ResultKind::Failure => Err(RunError::failed(result)),
            ResultKind::Success if is_withheld => Err(RunError::missing_value()),
            ResultKind::Success => Ok(RunOutcome { result, replayed: false, unconfirmed: false }),
        }
    }

    /// Stores a finished result, or returns the record that exists.
    ///
    /// ```no_run
    /// # async fn example(client: tenure_client::Client) -> Result<(), tenure_client::Error> {
    /// use tenure_client::StoredResult;
    /// let mails = client.idempotent("").note("job-900");
    /// let stored = mails.store("type=welcome,user=42", StoredResult::new("sent")).await?;
    /// if let (true, Some(first)) = (stored.already_done, stored.record) {
    ///     println!("done by {} {} ms ago", first.note, first.since_ms);
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// The errors of [`Idempotent::begin`] and [`check_once_key`], and [`Code::InFlight`] if an
    /// attempt is running.
    pub async fn store(
        &self,
        key: impl fmt::Display,
        result: StoredResult,
    ) -> Result<v1::IdempotencyOnceReply, Error> {
        let key = key.to_string();
        check_once_key(&key)?;
        self.client.change(self.once(&key, result)).await
    }
}

fn log_unreported(key: &str, reported: Result<(), Error>) {
    if let Err(error) = reported {
        tracing::debug!(%error, key, "could not report that the work has failed");
    }
}
