//! Decides whether and when a call is sent again.

use std::any::Any;
use std::future::Future;
use std::time::Duration;

use bytes::Bytes;
use tenure_wire::tenure::v1;
use tokio::time::{Instant, sleep, timeout_at};

use super::{Client, RETRY_MAX, is_unavailable};
use crate::transport::clock::BootTime;
use crate::transport::context;
use crate::transport::error::{Code, Error, Outcome, Problem};
use crate::transport::pipeline::{Call, CallResponse, SendError};
use crate::transport::requests::jitter;

/// Pause before the first retry. It doubles up to [`BACKOFF_MAX`].
const BACKOFF_MIN: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_millis(500);

impl Client {
    /// Retries `attempt` while no member can serve it. It gets the time by which it must end.
    pub(super) async fn while_unavailable<T, Fut>(
        &self,
        mut until: Instant,
        attempt: impl Fn(Instant) -> Fut,
    ) -> Result<T, Error>
    where
        Fut: Future<Output = Result<T, Error>>,
    {
        let began = Instant::now();
        let mut pause = BACKOFF_MIN;
        loop {
            let sent_at = Instant::now();
            let error = match attempt(until).await {
                Err(error) if is_unavailable(&error) => error,
                done => return done,
            };
            // If only the record store is down, the cluster itself has no outage.
            if error.code() != Some(Code::StoreUnavailable) {
                self.record_outage(&error.reason());
            }

            // Work that has begun waits out an outage, so each failure moves its deadline. Other
            // calls may give up early (`fail_fast`), unless the member is merely slow.
            let was_refused = error.code().is_some();
            let give_up_at = if let Some(remaining) = self.outage_wait_left(began) {
                until = Instant::now() + remaining.min(pause + self.timeout());
                until
            } else if !was_refused && self.is_slow(sent_at) {
                until
            } else {
                self.give_up_at(began, until, was_refused)
            };
            if Instant::now() + pause >= give_up_at {
                return Err(error);
            }

            sleep(pause).await;
            pause = (pause * 2).min(BACKOFF_MAX);
        }
    }

    /// Makes a call over the shared connection (the pipeline), and retries it until it gets a final
    /// response or its time is up. Every try has the same request id, so a change is applied once.
    /// `tries` remembers whether one may have arrived, which decides the kind of error.
    pub(super) async fn call(
        &self,
        plan: CallPlan,
        path: &'static str,
        body: Bytes,
    ) -> Result<Bytes, Error> {
        if plan.changes
            && let Some(context) = context::current()
        {
            context.check_change(path, &body)?;
        }

        let call = Call { path, body, waits: plan.try_timeout.is_none() };
        let mut tries = RetryState::new(plan);
        tries.until += self.await_dns().await;
        self.log_in(tries.until).await?;
        if Instant::now() >= tries.until {
            // The login has waited out an outage, so the call gets its full time again.
            tries =
                RetryState::new(CallPlan { until: Instant::now() + tries.time_allowed(), ..plan });
        }

        loop {
            let sent_at = Instant::now();
            let epoch = self.inner.pipeline.epoch();
            let outcome = timeout_at(tries.begin_try(), self.send(call.clone())).await;
            let is_slow = !matches!(outcome, Ok(Ok(_))) && self.is_slow(sent_at);

            match outcome {
                Ok(Ok(CallResponse { result: Ok(message), .. })) => {
                    self.record_response();
                    return Ok(message);
                }
                Ok(Ok(CallResponse { result: Err(error), link })) => {
                    let problem = Problem::from(error);
                    if !tries.should_retry_refusal(&problem) {
                        self.record_response();
                        if let Some(context) = context::current() {
                            context.note_refusal(&problem);
                        }
                        return Err(tries.refused(problem));
                    }

                    // A wait with a known end, as after a start, is no reason to fail fast.
                    if problem.number("remaining_ms").is_some() {
                        self.record_response();
                    }

                    // Another member may reach the store or the leader, so try all before pausing.
                    if problem.code == Code::StoreUnavailable {
                        if let Some(response) =
                            Box::pin(self.try_beside_pipeline(&call, &mut tries)).await
                        {
                            self.record_response();
                            return response;
                        }
                    } else {
                        self.inner.pipeline.disconnect(link);
                        if tries.may_try_another(self.inner.members.len()) {
                            continue;
                        }
                    }

                    // Respect the pause that the server asks for.
                    if !self.should_fail_fast() {
                        tries.pause = tries.pause.max(problem.retry_after.unwrap_or_default());
                    }
                }
                Ok(Err(SendError::NotSent(reason))) => tries.reason = reason,
                Ok(Err(SendError::Refused(problem))) => return Err(tries.refused(*problem)),
                Ok(Err(SendError::Broken(reason))) => tries.lost(reason),
                // This try has timed out. If there was no connection all along, it cannot have been
                // sent. Otherwise its outcome is unknown, and the connection may be dead.
                Err(_) => {
                    if self.inner.pipeline.was_disconnected_since(epoch) {
                        tries.not_sent(&self.connect_timeout_reason());
                    } else {
                        self.inner.pipeline.suspect(sent_at);
                        tries.lost("no response in time".to_owned());
                    }
                    tries.timeouts += 1;
                    if tries.may_try_another(self.inner.members.len()) {
                        continue;
                    }
                }
            }

            // Pause before the next try, if there is time for one. A refusal because of the record
            // store is not an outage of the cluster.
            if tries.store_refusal.is_none() {
                self.record_outage(&tries.reason);
            }
            if !self.has_time_to_retry(&mut tries, is_slow) {
                return Err(tries.failed());
            }
            sleep(tries.next_pause()).await;
            // The process may have been frozen during the pause, until the server forgot the
            // request id or the caller lost its lock.
            let is_still_allowed = context::current().is_none_or(|work| work.may_resend(path));
            if !tries.may_resend(BootTime::now()) || !is_still_allowed {
                return Err(tries.failed());
            }
        }
    }

    fn outage_wait_left(&self, failing_since: Instant) -> Option<Duration> {
        context::current()?.outage_wait_left(self, failing_since)
    }

    /// Whether another try fits after the next pause. Inside begun work, this moves the deadline.
    fn has_time_to_retry(&self, tries: &mut RetryState, is_slow: bool) -> bool {
        let failing_since = *tries.failing_since.get_or_insert_with(Instant::now);
        let outage_wait = self.outage_wait_left(failing_since);
        if let Some(left) = outage_wait {
            tries.extend(left);
        }

        // If the change may have been applied, retry until the deadline, because only a response
        // reveals the outcome.
        let may_fail_fast = !tries.is_unclear() && !is_slow && outage_wait.is_none();
        let give_up_at = if may_fail_fast {
            self.give_up_at(tries.began, tries.until, tries.refusals > 0)
        } else {
            tries.until
        };

        // Do not start a try with too little time left: if it timed out, a known outcome would
        // become unknown.
        let least = if tries.is_unclear() { Duration::ZERO } else { self.timeout() / 10 };
        let next = Instant::now() + tries.pause;
        next < give_up_at && next + least < tries.until && tries.may_resend(BootTime::now())
    }
}

/// Retries a call until it gets a definite response, however long the members are unavailable. The
/// call must be safe to repeat.
pub async fn retry_until_response<T, F, Fut>(mut call: F) -> Result<T, Error>
where
    F: FnMut() -> Fut,
    Fut: Future<Output = Result<T, Error>>,
{
    let mut pause = BACKOFF_MIN;
    loop {
        match call().await {
            Err(error) if error.retryable() => {
                let requested =
                    error.problem().and_then(|problem| problem.retry_after).unwrap_or_default();
                tracing::debug!(%error, "retrying");
                sleep(pause.max(requested)).await;
                pause = (pause * 2).min(BACKOFF_MAX);
            }
            reply => return reply,
        }
    }
}

/// How long the server may hold back its response to a request.
pub(super) fn requested_wait(request: &dyn Any) -> Duration {
    use v1::lock_acquire_many_request::Wait as ManyWait;
    use v1::lock_acquire_request::Wait as LockWait;
    use v1::reserve_request::Wait as ReserveWait;

    /// The server's limit for a read that waits.
    const POLL_MAX_MS: u64 = 20_000;

    let ms = if let Some(get) = request.downcast_ref::<v1::ServiceGetRequest>() {
        get.wait_ms.min(POLL_MAX_MS)
    } else if let Some(poll) = request.downcast_ref::<v1::WatchPollRequest>() {
        poll.wait_ms.map_or(POLL_MAX_MS, |ms| ms.min(POLL_MAX_MS))
    } else if let Some(get) = request.downcast_ref::<v1::JobGetRequest>() {
        get.wait_ms.min(u32::MAX.into())
    } else if let Some(receive) = request.downcast_ref::<v1::ReceiveRequest>() {
        receive.wait_ms
    } else if let Some(begin) = request.downcast_ref::<v1::IdempotencyBeginRequest>() {
        begin.wait_ms
    } else if let Some(acquire) = request.downcast_ref::<v1::LockAcquireRequest>() {
        match acquire.wait {
            Some(LockWait::WaitMs(ms)) => ms,
            Some(LockWait::Forever(true)) => u64::MAX,
            _ => 0,
        }
    } else if let Some(acquire) = request.downcast_ref::<v1::LockAcquireManyRequest>() {
        match acquire.wait {
            Some(ManyWait::WaitMs(ms)) => ms,
            Some(ManyWait::Forever(true)) => u64::MAX,
            _ => 0,
        }
    } else if let Some(reserve) = request.downcast_ref::<v1::ReserveRequest>() {
        match reserve.wait {
            Some(ReserveWait::WaitMs(ms)) => ms,
            Some(ReserveWait::Forever(true)) => u64::MAX,
            _ => 0,
        }
    } else {
        0
    };
    Duration::from_millis(ms)
}

/// A third of the timeout, so that one unresponsive member cannot use up the whole timeout.
pub(super) fn third(timeout: Duration) -> Duration {
    (timeout / 3).max(Duration::from_millis(300))
}

/// The deadline and retry settings of one call.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CallPlan {
    /// The name of the call, for errors.
    pub(crate) name: &'static str,
    /// Whether the call changes state. If a change gets no response, its outcome is unknown.
    pub(crate) changes: bool,
    pub(crate) until: Instant,
    /// The timeout for one attempt. `None` if one attempt may use all of the call's time.
    pub(crate) try_timeout: Option<Duration>,
    /// Whether to stop retrying once an attempt may have reached a server. The caller then has to
    /// find out the outcome.
    pub(crate) sent_once: bool,
}

/// The outcomes of one call's attempts so far.
pub(super) struct RetryState {
    pub(super) plan: CallPlan,
    began: Instant,
    /// The current deadline, which begins as the plan's.
    pub(super) until: Instant,
    /// When the first failed try was sent, or when it failed if the call may block.
    failing_since: Option<Instant>,
    /// When the latest try was sent.
    tried_at: BootTime,
    /// When the first try that may have been applied was sent. It got no response, or its outcome
    /// is unknown.
    first_lost: Option<BootTime>,
    /// How many attempts a server refused because it has no majority or no record store.
    refusals: usize,
    store_refusal: Option<Box<Problem>>,
    /// How many attempts timed out.
    timeouts: usize,
    reason: String,
    pause: Duration,
    has_logged_wait: bool,
}

impl RetryState {
    pub(super) fn new(plan: CallPlan) -> Self {
        let began = Instant::now();
        Self {
            plan,
            began,
            until: plan.until,
            failing_since: plan.try_timeout.map(|_| began),
            tried_at: BootTime::now(),
            first_lost: None,
            refusals: 0,
            store_refusal: None,
            timeouts: 0,
            reason: String::new(),
            pause: BACKOFF_MIN,
            has_logged_wait: false,
        }
    }

    /// The client's timeout, plus any wait that the call has asked for.
    fn time_allowed(&self) -> Duration {
        self.plan.until - self.began
    }

    /// Returns the time at which the new try times out.
    pub(super) fn begin_try(&mut self) -> Instant {
        self.tried_at = BootTime::now();
        self.plan.try_timeout.map_or(self.until, |limit| self.until.min(Instant::now() + limit))
    }

    pub(super) fn lost(&mut self, reason: String) {
        self.first_lost.get_or_insert(self.tried_at);
        self.reason = reason;
    }

    /// Whether a change may have been applied.
    fn is_unclear(&self) -> bool {
        self.plan.changes && self.first_lost.is_some()
    }

    /// Whether the server would still recognise another try as a repeat.
    pub(super) fn may_resend(&self, now: BootTime) -> bool {
        let Some(first_lost) = self.first_lost else { return true };
        // The server remembers a blocked call for as long as it waits.
        let is_waiting = self.plan.try_timeout.is_none() && Instant::now() < self.plan.until;
        let is_remembered = is_waiting || now.since(first_lost) < RETRY_MAX;
        !self.plan.sent_once && (is_remembered || !self.plan.changes)
    }

    /// Gives the next try its full time, but no more than the begun work has `left`.
    pub(super) fn extend(&mut self, left: Duration) {
        let now = Instant::now();
        self.until = now + left.min(self.pause + self.time_allowed());
        if self.plan.try_timeout.is_none() {
            // The wait that the caller has asked for is never cut short.
            self.until = self.until.max(self.plan.until);
        }

        if now >= self.plan.until && !self.has_logged_wait {
            self.has_logged_wait = true;
            tracing::warn!(
                call = self.plan.name,
                reason = self.reason,
                "begun work waits for the end of an outage"
            );
        }
    }

    /// Records an attempt that was never sent. Keeps any earlier failure reason, which is more
    /// useful because it names the members.
    fn not_sent(&mut self, reason: &str) {
        if self.reason.is_empty() {
            reason.clone_into(&mut self.reason);
        }
    }

    /// Whether to try another member without pausing. Every member gets one attempt before the call
    /// may fail fast.
    fn may_try_another(&self, members: usize) -> bool {
        let is_over = !self.may_resend(BootTime::now()) || Instant::now() >= self.until;
        self.refusals + self.timeouts < members && !is_over
    }

    /// Whether to retry after a refusal that is only temporary.
    pub(super) fn should_retry_refusal(&mut self, problem: &Problem) -> bool {
        match problem.code {
            Code::NoQuorum => {}
            Code::StoreUnavailable => self.store_refusal = Some(Box::new(problem.clone())),
            _ => return false,
        }

        self.refusals += 1;
        if problem.outcome == Outcome::Unknown {
            self.first_lost.get_or_insert(self.tried_at);
        }
        self.reason = problem.message.clone();
        true
    }

    /// Builds the error for an attempt that the server refused. If an earlier attempt with the same
    /// id had been applied, the server would have returned its remembered response. So the refusal
    /// proves that no attempt was applied, unless the server may have forgotten that response.
    pub(super) fn refused(&self, mut problem: Problem) -> Error {
        if self.is_unclear() && hides_earlier_tries(problem.code) {
            problem.outcome = Outcome::Unknown;
        }
        Error::Refused(Box::new(problem))
    }

    fn failed(self) -> Error {
        let request = self.plan.name;
        if let Some(problem) = &self.store_refusal {
            self.refused(Problem::clone(problem))
        } else if self.is_unclear() {
            Error::Unknown { request, reason: self.reason }
        } else if self.refusals > 0 {
            Error::NotApplied { request, reason: self.reason }
        } else {
            Error::Unavailable { reason: self.reason }
        }
    }

    fn next_pause(&mut self) -> Duration {
        let pause = self.pause;
        self.pause = (pause * 2).min(BACKOFF_MAX);
        // Shorten the pause by up to a quarter, so that callers that failed together do not retry
        // together.
        pause - pause / 4 * u32::from(jitter()) / 255
    }
}

/// Whether a refusal with this code leaves the outcome of earlier attempts unknown. A server may
/// send these codes without looking up the request id, or after it has forgotten the id.
pub(crate) fn hides_earlier_tries(code: Code) -> bool {
    matches!(
        code,
        Code::SessionExpired
            | Code::RateLimited
            | Code::Quota
            | Code::StoreUnavailable
            | Code::Unauthenticated
            | Code::Denied
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tries(changes: bool) -> RetryState {
        let plan = CallPlan {
            name: "put",
            changes,
            until: Instant::now(),
            try_timeout: None,
            sent_once: false,
        };
        RetryState::new(plan)
    }

    #[test]
    fn only_a_change_that_may_have_been_applied_ends_with_its_request_id() {
        let later = BootTime::now().plus(RETRY_MAX * 2);
        let mut change = tries(true);
        assert!(
            change.should_retry_refusal(&Problem {
                code: Code::StoreUnavailable,
                ..Problem::default()
            })
        );
        assert!(change.may_resend(later));

        change.lost("broken".into());
        assert!(change.may_resend(change.tried_at));
        assert!(!change.may_resend(later));
        assert_eq!(change.failed().outcome(), Outcome::Unknown);

        let mut read = tries(false);
        read.lost("broken".into());
        assert!(read.may_resend(later));
    }

    #[test]
    fn only_a_change_without_a_response_has_an_unknown_outcome() {
        let mut change = tries(true);
        assert!(matches!(tries(true).failed(), Error::Unavailable { .. }));
        change.lost("broken".into());
        assert!(matches!(change.failed(), Error::Unknown { request: "put", .. }));
        let mut read = tries(false);
        read.lost("broken".into());
        assert!(matches!(read.failed(), Error::Unavailable { .. }));
    }

    #[test]
    fn no_quorum_is_retried_and_reported_as_not_applied_or_unknown() {
        let mut clear = tries(true);
        assert!(
            clear.should_retry_refusal(&Problem { code: Code::NoQuorum, ..Problem::default() })
        );
        assert!(matches!(clear.failed(), Error::NotApplied { .. }));
        let mut unclear = tries(true);
        unclear.should_retry_refusal(&Problem {
            code: Code::NoQuorum,
            outcome: Outcome::Unknown,
            ..Problem::default()
        });
        assert!(matches!(unclear.failed(), Error::Unknown { .. }));
        assert!(
            !tries(true).should_retry_refusal(&Problem { code: Code::Held, ..Problem::default() })
        );
    }

    #[test]
    fn a_refusal_covers_lost_tries_unless_the_server_forgot_them() {
        let mut change = tries(true);
        change.lost("broken".into());
        let fenced = change.refused(Problem { code: Code::Fenced, ..Problem::default() });
        assert_eq!(fenced.outcome(), Outcome::NotApplied);
        for code in [Code::SessionExpired, Code::RateLimited, Code::Quota, Code::StoreUnavailable] {
            let unclear = change.refused(Problem { code, ..Problem::default() });
            assert_eq!(unclear.outcome(), Outcome::Unknown, "{code}");
            let first = tries(true).refused(Problem { code, ..Problem::default() });
            assert_eq!(first.outcome(), Outcome::NotApplied, "{code}");
        }
    }
}
