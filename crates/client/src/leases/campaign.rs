//! Campaigns: one call that runs work whenever this process leads.
//!
//! A campaign waits for a lock under a new session, and runs the work for one *term*. After a loss,
//! it drops the work, waits until every [`Term`] is gone, gives the lock up, and joins the end of
//! the queue. So two terms never overlap within a process.
//!
//! Work that blocks its thread cannot be dropped. If it still runs 30 s after a loss, the process
//! ends, because it may be acting beside the new leader.

use std::fmt;
use std::future::Future;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::FusedFuture;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::leases::lease::LostReason;
use crate::leases::lock::{LockGuard, LockLoss, StepDown};
use crate::transport::client::Client;
use crate::transport::declare::setters;
use crate::transport::error::{Code, Error};
use crate::transport::{context, renewal_thread};

/// How long work may continue after a loss.
const STUCK_AFTER: Duration = Duration::from_secs(30);
/// That time is counted in steps, so that a freeze of the process counts as only one.
const STUCK_STEPS: u32 = 300;
/// How long a stop waits for a server to confirm the release.
const STOP_WAIT: Duration = Duration::from_secs(2);
/// How long the log may delay the end of a process.
const LOG_WAIT: Duration = Duration::from_secs(1);
/// The pause after a failed try to campaign. It doubles up to [`RETRY_PAUSE_MAX`].
const RETRY_PAUSE_MIN: Duration = Duration::from_millis(50);
const RETRY_PAUSE_MAX: Duration = Duration::from_millis(500);
/// The first pause after a term that an outage has ended. It doubles up to the TTL.
const TERM_PAUSE_MIN: Duration = Duration::from_millis(250);

tokio::task_local! {
    /// The elections whose work is running in this task.
    static LEADING: Vec<String>;
}

/// A candidate in an election; see [`Client::candidate`].
#[derive(Clone)]
pub struct Candidate {
    client: Client,
    name: String,
    value: Bytes,
    ttl: Option<Duration>,
    lock_delay: Duration,
    priority: i32,
    on_stuck: Option<Arc<dyn Fn() + Send + Sync>>,
}

impl fmt::Debug for Candidate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Candidate").field("name", &self.name).finish_non_exhaustive()
    }
}

/// The time for which this process leads. The next term begins only after all clones are dropped,
/// so move one into each task or thread that the work starts.
#[derive(Clone, Debug)]
pub struct Term {
    // The campaign takes the guard back when the last receiver is gone, so it is dropped first.
    guard: Arc<LockGuard>,
    is_over: watch::Receiver<bool>,
}

impl Term {
    /// The fencing token. Pass it to the resource with each write.
    #[must_use]
    pub fn token(&self) -> u64 {
        self.guard.token()
    }

    /// Checks that the work may continue. Reads the clock.
    ///
    /// # Errors
    /// [`Error::Lost`] after a loss, a stop, or the end of the work.
    pub fn check(&self) -> Result<(), Error> {
        self.guard.check()?;

        let is_over = *self.is_over.borrow() || self.is_over.has_changed().is_err();
        if is_over { Err(Error::Lost(LostReason::Closed)) } else { Ok(()) }
    }

    /// Waits for a loss, a stop, or the end of the work.
    pub async fn ended(&self) {
        let mut is_over = self.is_over.clone();
        tokio::select! {
            _ = self.guard.lost() => {}
            _ = is_over.wait_for(|is_over| *is_over) => {}
        }
    }

    /// The lock, for example to [publish](LockGuard::publish) another value, or to give a spawned
    /// task its [fence](LockGuard::fence). It is still held during a stop, so end loops by
    /// [`Term::check`] or [`Term::ended`].
    pub fn lock(&self) -> &LockGuard {
        &self.guard
    }
}

impl Client {
    /// Prepares to run work whenever this process leads the election `name`.
    ///
    /// ```no_run
    /// # async fn example(client: tenure_client::Client) -> Result<(), tenure_client::Error> {
    /// use std::time::Duration;
    /// let stop = async { _ = tokio::signal::ctrl_c().await };
    /// let plan = async |term: tenure_client::Term| {
    ///     while term.check().is_ok() {
    ///         client.put("plan", "mine").await?; // refused once another process leads
    ///         tokio::time::sleep(Duration::from_secs(1)).await;
    ///     }
    ///     Ok::<(), tenure_client::Error>(())
    /// };
    /// client.candidate("planner").value("10.0.0.7:8080").run_as_leader(stop, plan).await?;
    /// # Ok(()) }
    /// ```
    #[must_use = "nothing happens before run_as_leader"]
    pub fn candidate(&self, name: impl Into<String>) -> Candidate {
        Candidate {
            client: self.clone(),
            name: name.into(),
            value: Bytes::new(),
            ttl: None,
            lock_delay: Duration::ZERO,
            priority: 0,
            on_stuck: None,
        }
    }
}

setters! { impl Candidate;
    /// Publishes a value while this process leads, such as its address. At most 64 KiB.
    fn value(it, value: impl Into<Bytes>) { it.value = value.into() }

    /// How long after the last renewal the leadership expires: 15 s by default.
    fn ttl(it, ttl: Duration) { it.ttl = Some(ttl) }

    /// After a loss, keeps all candidates waiting for this time, at most a minute. For resources
    /// that do not check tokens.
    fn lock_delay(it, delay: Duration) { it.lock_delay = delay }

    /// Candidates with a higher priority lead first. Default: 0.
    fn priority(it, priority: i32) { it.priority = priority }

    /// Calls `handler` on a new thread, instead of ending the process, if the work is still running
    /// 30 s after a loss. The campaign keeps waiting for the work.
    fn on_stuck(it, handler: impl Fn() + Send + Sync + 'static) {
        it.on_stuck = Some(Arc::new(handler));
    }
}

/// What the tries to campaign have shown so far.
#[derive(Default)]
struct Progress {
    /// Whether a server has accepted a campaign, which proves that the request itself is right.
    was_accepted: bool,
    /// The kind of the error that was logged last, until a campaign is accepted again.
    logged_error: Option<&'static str>,
}

enum TermEnd<R> {
    /// The work's result ends the campaign.
    Finished(R),
    /// The lock was lost, or the program has stopped the campaign.
    Interrupted,
    /// The work has failed in an outage.
    Outage,
}

impl Candidate {
    /// Runs `work` whenever this process leads. At a loss, the work is dropped at its next
    /// `.await`, and the call campaigns again. It outlasts outages.
    ///
    /// The work's writes of keys have the lock's [fence](LockGuard::fence).
    ///
    /// Returns `None` after `stop` has completed, which drops the work too. If the work ends by
    /// itself, the call steps down and returns its result, unless the lock turns out to be lost.
    ///
    /// An error ends only the term if the work's last call has failed in an
    /// [outage](Client::is_outage), or if no server confirms the step-down while the lease lasts.
    /// The next campaign then begins after 250 ms, and that pause doubles up to the TTL.
    ///
    /// **If the work is still running 30 s after a loss, the process ends** with exit code 1,
    /// unless [`Candidate::on_stuck`] is set. Work counts as running while a [`Term`] exists.
    ///
    /// # Errors
    /// The work's own error. Until a server has accepted the first campaign, also an invalid
    /// request, a missing namespace, and a refused login or permission.
    ///
    /// # Panics
    /// If the work panics. A client of a `TestServer` also panics instead of ending the process.
    pub async fn run_as_leader<T, E, Fut>(
        self,
        stop: impl Future<Output = ()>,
        mut work: impl FnMut(Term) -> Fut,
    ) -> Result<Option<T>, E>
    where
        Fut: Future<Output = Result<T, E>>,
        E: From<Error> + fmt::Display,
    {
        let leading = self.elections_of_work()?;
        let mut stop = pin!(stop.fuse());
        let mut progress = Progress::default();
        let mut pause = Duration::ZERO;

        while !stop.is_terminated() {
            let guard = tokio::select! {
                biased;
                () = &mut stop => break,
                guard = self.win_after(pause, &mut progress).boxed() => guard?,
            };

            let (began, ttl) = (Instant::now(), guard.session().ttl());
            let work = |term| LEADING.scope(leading.clone(), work(term));
            pause = match self.run_term(guard, stop.as_mut(), work).await {
                TermEnd::Finished(result) => return result.map(Some),
                TermEnd::Interrupted => Duration::ZERO,
                TermEnd::Outage => pause_after_outage(pause, began.elapsed(), ttl),
            };
        }
        Ok(None)
    }

    /// The elections that the work leads. Fails where a campaign would wait for ever.
    fn elections_of_work(&self) -> Result<Vec<String>, Error> {
        if context::current().is_some() {
            let reason = "a campaign has no end, so it cannot run inside a job, a step or `once`: \
                take a lock there instead";
            return Err(Error::Invalid(reason.to_owned()));
        }

        let election = format!("{}/{}", self.client.namespace(), self.name);
        let mut leading = LEADING.try_with(Vec::clone).unwrap_or_default();
        if leading.contains(&election) {
            let reason = format!("the leader of `{}` would wait for itself", self.name);
            return Err(Error::Invalid(reason));
        }

        leading.push(election);
        Ok(leading)
    }

    // Campaigning.

    /// Waits for `delay`, and then campaigns until this process leads.
    async fn win_after(
        &self,
        delay: Duration,
        progress: &mut Progress,
    ) -> Result<LockGuard, Error> {
        sleep(delay).await;

        let mut pause = RETRY_PAUSE_MIN;
        loop {
            let error = match self.try_to_win(progress).await {
                Ok(guard) => return Ok(guard),
                Err(error) if !progress.was_accepted && is_mistake(&error) => return Err(error),
                Err(error) => error,
            };

            // All errors of an outage count as one.
            let kind = if self.client.is_outage(&error) { "outage" } else { error.kind_name() };
            if progress.logged_error.replace(kind) != Some(kind) {
                tracing::warn!(election = self.name, %error, "cannot campaign, and keeps trying");
            }

            sleep(pause).await;
            pause = (pause * 2).min(RETRY_PAUSE_MAX);
        }
    }

    /// Waits for the lock under a new session. A failure drops that session, which ends it.
    async fn try_to_win(&self, progress: &mut Progress) -> Result<LockGuard, Error> {
        let session = self.client.session();
        let session = match self.ttl {
            Some(ttl) => session.ttl(ttl).await?,
            None => session.await?,
        };
        let acquire = session
            .lock(&self.name)
            .campaign()
            .value(self.value.clone())
            .lock_delay(self.lock_delay)
            .priority(self.priority);

        // A wait gets no response, so only a try without one shows that the request is accepted.
        let guard = match acquire.clone().await {
            Ok(guard) => Some(guard),
            Err(error) if error.code() == Some(Code::Held) => None,
            Err(error) => return Err(error),
        };
        progress.was_accepted = true;
        if progress.logged_error.take().is_some() {
            tracing::info!(election = self.name, "can campaign again");
        }

        if let Some(guard) = guard {
            return Ok(guard);
        }

        let is_standby = &session.core().is_standby;
        is_standby.store(true, Ordering::Relaxed);
        let guard = acquire.wait_for_ever().await;
        is_standby.store(false, Ordering::Relaxed);
        guard
    }

    // Leading.

    /// Runs the work for one term.
    async fn run_term<T, E: fmt::Display, Fut: Future<Output = Result<T, E>>>(
        &self,
        guard: LockGuard,
        mut stop: Pin<&mut impl FusedFuture<Output = ()>>,
        work: impl FnOnce(Term) -> Fut,
    ) -> TermEnd<Result<T, E>> {
        let guard = Arc::new(guard);
        let is_over = watch::Sender::new(false);
        let term = Term { guard: guard.clone(), is_over: is_over.subscribe() };
        let watchdog = self.clone().act_if_stuck(guard.loss());
        let watchdog = AbortOnDropHandle::new(renewal_thread::spawn(watchdog));

        let result = {
            let mut work = pin!(guard.fence().scope(work(term)));
            let result = tokio::select! {
                biased;
                _ = guard.lost() => None,
                () = &mut stop => None,
                result = &mut work => Some(result),
            };
            is_over.send_replace(true);
            result
        };
        let has_met_outage = guard.loss().last_call.has_met_outage();
        self.wait_for_clones(&is_over).await;
        drop(watchdog);
        if !matches!(result, Some(Ok(_))) {
            guard.loss().note_failed_work();
        }

        let guard = Arc::into_inner(guard).expect("no term is left");
        let step_down = self.step_down(guard, stop).await;

        // If no server confirms the step-down, that outage may be why the work has failed.
        let is_outage = has_met_outage || matches!(step_down, StepDown::Unconfirmed);
        match (result, step_down) {
            (Some(Err(error)), _) if is_outage => {
                let message = "the work has failed in an outage, so only its term ends";
                tracing::warn!(election = self.name, %error, "{message}");
                TermEnd::Outage
            }
            (Some(Err(error)), StepDown::WasLost) => {
                tracing::warn!(election = self.name, %error, "the work of a lost term has failed");
                TermEnd::Interrupted
            }
            (None, _) | (_, StepDown::WasLost) => TermEnd::Interrupted,
            (Some(result), _) => TermEnd::Finished(result),
        }
    }

    /// Waits until the tasks and threads of the work have dropped their terms.
    async fn wait_for_clones(&self, is_over: &watch::Sender<bool>) {
        let dropped = async {
            if timeout(STUCK_AFTER, is_over.closed()).await.is_err() {
                tracing::warn!(
                    election = self.name,
                    "a term is over, but the campaign waits until all its clones are dropped"
                );
                is_over.closed().await;
            }
        };

        let Some(is_stuck) = self.client.stuck_work_in_test() else { return dropped.await };
        is_stuck.run_until_cancelled(dropped).await;
        assert!(!is_stuck.is_cancelled(), "{}", self.stuck_message());
    }

    /// Gives the lock up. In an outage, a stop leaves that to the background.
    async fn step_down(
        &self,
        guard: LockGuard,
        stop: Pin<&mut impl FusedFuture<Output = ()>>,
    ) -> StepDown {
        let out_of_time = async {
            if !stop.is_terminated() {
                stop.await;
            }
            sleep(STOP_WAIT).await;
        };

        tokio::select! {
            step_down = guard.step_down().boxed() => step_down,
            () = out_of_time => StepDown::Unconfirmed,
        }
    }

    /// Ends the process 30 s after a loss. The end of the work aborts this task.
    async fn act_if_stuck(self, loss: Arc<LockLoss>) {
        loss.wait().await;
        for _ in 0..STUCK_STEPS {
            sleep(STUCK_AFTER / STUCK_STEPS).await;
        }

        // The log and the handler are code of the program, so each may block.
        let message = self.stuck_message();
        let ends_process = self.on_stuck.is_none() && self.client.stuck_work_in_test().is_none();
        let logging = tokio::task::spawn_blocking(move || {
            // The program may have no subscriber for the log.
            if ends_process {
                let line = format!("tenure: {message}, so this process ends\n");
                let _ = std::io::Write::write_all(&mut std::io::stderr(), line.as_bytes());
            }
            tracing::error!("{message}");
        });
        let _ = timeout(LOG_WAIT, logging).await;

        if let Some(handler) = self.on_stuck {
            std::thread::spawn(move || handler());
        } else if let Some(is_stuck) = self.client.stuck_work_in_test() {
            is_stuck.cancel();
        } else {
            std::process::exit(1);
        }
    }

    fn stuck_message(&self) -> String {
        format!(
            "the work of `{}` is still running {} s after its leadership was lost. It blocks its \
             thread, or keeps a `Term`",
            self.name,
            STUCK_AFTER.as_secs()
        )
    }
}

/// Keeps a leader whose calls fail from taking the lock again and again.
fn pause_after_outage(previous: Duration, term: Duration, ttl: Duration) -> Duration {
    if term >= ttl { TERM_PAUSE_MIN } else { (previous * 2).max(TERM_PAUSE_MIN).min(ttl) }
}

/// Whether the program or its settings are wrong, so that waiting would not help.
fn is_mistake(error: &Error) -> bool {
    let is_refused_for_good = matches!(
        error.code(),
        Some(
            Code::Invalid | Code::TooLarge | Code::NotFound | Code::Unauthenticated | Code::Denied
        )
    );
    is_refused_for_good || matches!(error, Error::Invalid(_))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pause_after_an_outage_doubles_up_to_the_ttl_until_a_term_lasts() {
        let ttl = Duration::from_millis(1_500);
        let mut pause = Duration::ZERO;

        let pauses = [10, 10, 10, 10, 10, 1_500].map(|term_ms| {
            pause = pause_after_outage(pause, Duration::from_millis(term_ms), ttl);
            pause.as_millis()
        });

        assert_eq!(pauses, [250, 500, 1_000, 1_500, 1_500, 250]);
    }
}
