//! Settle functions, which look up an unknown outcome.

use std::fmt;
use std::future::Future;
use std::sync::Arc;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;

use super::attempt::{Attempt, UndoOnDrop};
use super::errors::{BoxError, ResultKind};
use super::{Decision, Idempotent, UNDECIDED_DELAY, UnknownOutcome};
use crate::once::foreign_errors::describe;
use crate::once::scope::around_settle;
use crate::transport::abandoned::undo;
use crate::transport::error::{Code, Error, Problem};

/// The [reason](UnknownOutcome::reason) for work that may have run before a restore.
const RESTORED: &str = "the cluster was restored from a backup";

/// The verdict of a [`settle`](Idempotent::settle) function. `None` or an error decides nothing.
pub type Settlement = Result<Option<Decision>, BoxError>;

#[derive(Clone)]
pub(crate) struct SettleHook(
    pub(crate) Arc<dyn Fn(UnknownOutcome) -> BoxFuture<'static, Settlement> + Send + Sync>,
);

impl SettleHook {
    pub(crate) fn new<Fut>(settle: impl Fn(UnknownOutcome) -> Fut + Send + Sync + 'static) -> Self
    where
        Fut: Future<Output = Settlement> + Send + 'static,
    {
        Self(Arc::new(move |unknown| around_settle(settle(unknown)).boxed()))
    }
}

impl fmt::Debug for SettleHook {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SettleHook")
    }
}

impl Idempotent {
    /// Sets a function that finds out whether an earlier attempt did its work, for example by
    /// asking the provider. It is called instead of failing with [`Code::NeedsReconcile`], at most
    /// once for each call. It needs [`OnUnknown::Ask`](crate::OnUnknown::Ask).
    ///
    /// A request that has timed out may still be under way. So only return [`Decision::Release`]
    /// once the attempt is too old for that.
    ///
    /// For a day after a restore, it is also asked before new work, which the backup may have lost.
    /// The age then counts from the restore. While it is [undecided](Problem::is_undecided), the
    /// call fails with [`Code::InFlight`]. In a job, only a step then waits without using an
    /// attempt.
    ///
    /// ```no_run
    /// # async fn find_charge(_: &str) -> std::io::Result<Option<String>> { Ok(None) }
    /// # fn example(client: tenure_client::Client) {
    /// use tenure_client::{Decision, StoredResult};
    ///
    /// let charges = client.idempotent("charges").settle(|unknown| async move {
    ///     Ok(match find_charge(&unknown.effect_key).await? {
    ///         Some(receipt) => Some(Decision::Complete(StoredResult::new(receipt))),
    ///         None => (unknown.age.as_secs() > 300).then_some(Decision::Release),
    ///     })
    /// });
    /// # }
    /// ```
    #[must_use]
    pub fn settle<Fut>(self, settle: impl Fn(UnknownOutcome) -> Fut + Send + Sync + 'static) -> Self
    where
        Fut: Future<Output = Settlement> + Send + 'static,
    {
        Self { settle: Some(SettleHook::new(settle)), ..self }.has_settle(true)
    }

    /// Declares that the caller passes each attempt to [`Idempotent::settle_grant`].
    #[doc(hidden)]
    #[must_use]
    pub fn has_settle(mut self, has_settle: bool) -> Self {
        self.request.has_settle = has_settle;
        self
    }

    /// Asks `settle` about a new attempt whose work may have run before a restore. Returns the
    /// attempt if the work is to be done, and `None` if the key now has a result. Otherwise the
    /// attempt is undone, even if this future is dropped.
    ///
    /// # Errors
    /// [`Code::InFlight`] if nothing was decided.
    #[doc(hidden)]
    pub async fn settle_grant<Fut>(
        &self,
        attempt: Attempt,
        settle: impl FnOnce(UnknownOutcome) -> Fut,
    ) -> Result<Option<Attempt>, Error>
    where
        Fut: Future<Output = Settlement>,
    {
        let Some(age) = attempt.since_restore() else { return Ok(Some(attempt)) };
        let key = attempt.key();
        let mut unused = UndoOnDrop(Some(attempt.clone()));

        let unknown = UnknownOutcome {
            key: key.to_owned(),
            effect_key: attempt.effect_key().to_owned(),
            attempt: attempt.token(),
            attempt_no: attempt.number(),
            reason: RESTORED.to_owned(),
            age,
        };
        let settling = async {
            let decision = settle(unknown).await?;
            match &decision {
                Some(Decision::Complete(result)) => {
                    attempt.finish(result, ResultKind::Success).await?
                }
                Some(Decision::Fail(result)) => attempt.finish(result, ResultKind::Failure).await?,
                // The work has not run, so this attempt will do it. Check its lease first: if that
                // has expired meanwhile, another caller may have done the work.
                Some(Decision::Release) => {
                    attempt.heartbeat(None, None).await.and(attempt.check())?
                }
                None => {}
            }
            Settlement::Ok(decision)
        };

        match settling.await {
            Ok(Some(decision)) => {
                // Taking the attempt out of its guard keeps it from being undone.
                let attempt = unused.0.take();
                return Ok(if decision == Decision::Release { attempt } else { None });
            }
            Ok(None) => {}
            Err(error) => tracing::warn!(
                key,
                error = describe(&*error),
                "`settle` has not decided whether work ran before the restore"
            ),
        }

        // Nothing was decided, so undo the attempt. If that fails, dropping `unused` tries again.
        if undo(|| attempt.nothing_ran()).await.is_some() {
            unused.0 = None;
        }
        let message = format!(
            "`{key}` may have run before the cluster was restored, and settle has not decided yet: \
             try again later"
        );
        let problem = Problem {
            code: Code::InFlight,
            message,
            retryable: true,
            retry_after: Some(UNDECIDED_DELAY),
            ..Problem::default()
        };
        Err(problem.undecided())
    }

    /// Asks `settle` about the attempt that a [`Code::NeedsReconcile`] names, and stores its
    /// decision. Returns whether that attempt is now decided, or `None` after an error.
    #[doc(hidden)]
    pub async fn try_settle<Fut>(
        &self,
        key: &str,
        refusal: &Error,
        settle: impl FnOnce(UnknownOutcome) -> Fut,
    ) -> Option<bool>
    where
        Fut: Future<Output = Settlement>,
    {
        let attempt = refusal.problem()?.number("attempt")?;
        let settling = async {
            let record = self.get(key).await?;
            let is_unknown = ["needs-reconcile", "abandoned"].contains(&&*record.state);
            if record.attempt != attempt || !is_unknown {
                // Another caller has decided it meanwhile.
                return Ok(true);
            }

            let Some(decision) = settle(record.into()).await? else { return Ok(false) };
            let Err(error) = self.reconcile(key, attempt, decision).await else { return Ok(true) };
            match error.code() {
                // The record has changed meanwhile, so this attempt no longer needs a decision.
                Some(Code::Conflict | Code::Fenced | Code::NotFound | Code::InFlight) => Ok(true),
                _ => Err(BoxError::from(error)),
            }
        };

        match settling.await {
            Ok(is_decided) => Some(is_decided),
            Err(error) => {
                tracing::warn!(
                    key,
                    error = describe(&*error),
                    "`settle` has not decided an unknown outcome"
                );
                None
            }
        }
    }
}
