//! Locks: exclusive, shared or with permits, one or several at once. Each grant has a fencing
//! token.
//!
//! A [`LockGuard`] exists only for a grant that the service has confirmed. If a caller stops
//! waiting, because its future is dropped or its time is up, it leaves the queue. If the grant came
//! first, the lock is released.
//!
//! A guard does not prove that the lock is still held: call [`LockGuard::check`], and let the
//! resource check the token.

use std::fmt;
use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tenure_wire::tenure::v1;
use tenure_wire::tenure::v1::lock_acquire_request::Wait;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::leases::hints::Hints;
use crate::leases::lease::{LeaseState, LostReason};
use crate::leases::session::{OwnedLocks, Session, SessionCore, SessionUse};
use crate::leases::tracked_lock::TrackedLock;
use crate::transport::abandoned::undo_if_lost;
use crate::transport::client::{Client, retry_until_response};
use crate::transport::clock::{BootTime, millis};
use crate::transport::declare::{awaitable, setters};
use crate::transport::error::{Code, Error, Outcome};
use crate::transport::outage::LastCall;
use crate::transport::renewal_thread::release_in_background;
use crate::transport::requests::{RequestId, random_name};
use crate::transport::trace::Span;

/// Pause between attempts to release a lock, or to cancel a wait that was not found.
const RETRY_DELAY: Duration = Duration::from_millis(300);

impl Session {
    /// Acquires a lock. Without [`Acquire::wait`], a lock that is held is refused at once, and the
    /// error names its holder.
    ///
    /// ```no_run
    /// # async fn example(session: tenure_client::Session) -> Result<(), tenure_client::Error> {
    /// use std::time::Duration;
    /// let guard = session.lock("orders/sync").wait(Duration::from_secs(30)).await?;
    /// for batch in 0..10 {
    ///     guard.check()?; // fails if this process was frozen past its deadline
    ///     println!("batch {batch} under token {}", guard.token());
    /// }
    /// guard.release().await
    /// # }
    /// ```
    #[must_use = "the lock is acquired by .await"]
    pub fn lock(&self, name: impl Into<String>) -> Acquire<'_> {
        Acquire {
            session: self,
            names: vec![name.into()],
            many: false,
            around_steps: false,
            request: v1::LockAcquireRequest::default(),
        }
    }

    /// Acquires several locks together, or none of them. While it waits, it holds none, so the
    /// order of the names cannot cause a deadlock.
    ///
    /// ```no_run
    /// # async fn example(session: tenure_client::Session) -> Result<(), tenure_client::Error> {
    /// use std::time::Duration;
    /// let accounts = ["accounts/1", "accounts/2"];
    /// let both = session.acquire_many(accounts).wait(Duration::from_secs(10)).await?;
    /// println!("both are held under token {}", both.token());
    /// both.release().await
    /// # }
    /// ```
    #[must_use = "the locks are acquired by .await"]
    pub fn acquire_many<N: Into<String>>(&self, names: impl IntoIterator<Item = N>) -> Acquire<'_> {
        let names = names.into_iter().map(Into::into).collect();
        let request = v1::LockAcquireRequest::default();
        Acquire { session: self, names, many: true, around_steps: false, request }
    }
}

/// A call that acquires locks; see [`Session::lock`].
#[derive(Clone, Debug)]
pub struct Acquire<'a> {
    session: &'a Session,
    names: Vec<String>,
    many: bool,
    around_steps: bool,
    /// The full request. The builder methods set the common fields.
    pub request: v1::LockAcquireRequest,
}

setters! { impl Acquire<'_>;
    /// Waits in the lock's queue for at most `wait`.
    fn wait(it, wait: Duration) { it.request.wait = Some(Wait::WaitMs(millis(wait))) }

    /// Waits in the queue until the session ends.
    fn wait_for_ever(it) { it.request.wait = Some(Wait::Forever(true)) }

    /// The owner's name, for display and for deadlock detection. By default, each guard is its own
    /// owner, so that two tasks under one session exclude each other.
    fn owner(it, owner: impl Into<String>) { it.request.owner_id = owner.into() }

    /// Shares the lock with other readers. New readers wait if a writer is waiting.
    ///
    /// A resource must not remember the token of a reader as the newest one, because other readers
    /// have older tokens.
    fn shared(it) { it.request.mode = v1::LockMode::Shared.into() }

    /// Takes `count` of the `of` permits of the lock. The first caller sets `of`, and other numbers
    /// are refused with [`Code::Mismatch`]. [`LockGuard::slots`] returns which permits it got.
    ///
    /// ```no_run
    /// # async fn example(session: tenure_client::Session) -> Result<(), tenure_client::Error> {
    /// let permit = session.lock("gpu").permits(1, 4).wait_for_ever().await?;
    /// println!("using card {} under token {}", permit.slots()[0], permit.token());
    /// permit.release().await
    /// # }
    /// ```
    fn permits(it, count: u32, of: u32) {
        it.request.mode = v1::LockMode::Permits.into();
        it.request.permits = count;
        it.request.of = of;
    }

    /// Callers with a higher priority get the lock first. Default: 0.
    fn priority(it, priority: i32) { it.request.priority = priority }

    /// If the lock is lost instead of released, only the same owner can get it again during this
    /// time, at most a minute. For resources that do not check tokens.
    fn lock_delay(it, delay: Duration) { it.request.lock_delay_ms = millis(delay) }

    /// Keeps the lock unavailable to others for this long after the grant, even if it is released
    /// sooner.
    fn min_hold(it, least: Duration) { it.request.min_hold_ms = millis(least) }

    /// Which wait fails if this one would cause a deadlock.
    fn on_deadlock(it, policy: v1::OnDeadlock) { it.request.on_deadlock = policy.into() }

    /// Publishes a value while the lock is held, such as the address of a leader. At most 64 KiB.
    /// Others read it with [`Client::lock_info`] or watch it.
    fn value(it, value: impl Into<Bytes>) { it.request.value_bytes = value.into() }

    /// Marks the lock as an election, so that the dashboard shows its waiters as standbys.
    /// [`Self::lead`] and [`Client::candidate`] do this by themselves.
    fn campaign(it) { it.request.campaign = true }

    /// Lets a job's handler call [steps](crate::Delivery::step) under this lock. That is otherwise
    /// refused for an exclusive lock, because an error or a crash releases it between two steps.
    fn around_steps(it) { it.around_steps = true }
}

impl<'a> Acquire<'a> {
    /// Runs `work` as the only leader: acquires the lock, runs the work, and releases the lock. The
    /// next leader starts only after the work has ended. This is for programs that exit at a loss.
    /// To lead again afterwards, use [`Client::candidate`].
    ///
    /// If the lock is lost, the work is dropped at its next `.await`, so it needs to reach one
    /// often, or call [`LockGuard::check`]. Its writes of keys have the lock's
    /// [fence](LockGuard::fence). Pass [`LockGuard::token`] to the other systems that it writes to.
    ///
    /// ```no_run
    /// # async fn example(session: tenure_client::Session) -> Result<(), tenure_client::Error> {
    /// let campaign = session.lock("scheduler").value("10.0.0.3:8080").wait_for_ever();
    /// campaign
    ///     .lead(|leader| async move {
    ///         println!("leading under token {}", leader.token());
    ///         leader.should_yield().await; // returns when a waiter has a higher priority
    ///     })
    ///     .await
    /// # }
    /// ```
    ///
    /// # Errors
    /// The errors of acquiring the lock, and [`Error::Lost`] if it was lost before the work ended.
    pub async fn lead<T, F, W>(self, work: F) -> Result<T, Error>
    where
        F: FnOnce(Arc<LockGuard>) -> W,
        W: Future<Output = T>,
    {
        let guard = Arc::new(self.campaign().await?);
        let done = {
            let work = guard.fence().scope(work(Arc::clone(&guard)));
            tokio::select! {
                biased;
                reason = guard.lost() => return Err(Error::Lost(reason)),
                done = work => done,
            }
        };
        // If a task that `work` spawned still holds the guard, the lock is released when that task
        // ends.
        if let Some(guard) = Arc::into_inner(guard) {
            match guard.release().await {
                Err(error) if error.retryable() => {
                    tracing::debug!(%error, "the lock is released in the background")
                }
                released => released?,
            }
        }
        Ok(done)
    }

    async fn run(self) -> Result<LockGuard, Error> {
        let span = Span::internal("lock", "tenure.lock.name", &self.names.join(", "));
        let guard =
            self.wait_for_grant().await.inspect_err(|error| span.fail(error.kind_name(), error))?;
        span.set("tenure.token", guard.token().cast_signed());
        Ok(guard)
    }

    /// Requests the locks, and waits until they are granted or the session is lost.
    async fn wait_for_grant(self) -> Result<LockGuard, Error> {
        let Self { session, names, many, around_steps, mut request } = self;
        session.check()?;

        let client = session.client();
        let id = if request.wait.is_some() { client.wait_id()? } else { client.request_id()? };
        if request.owner_id.is_empty() {
            // Generate a unique owner name. Lock events show it for days after the session has
            // ended, so include the host and the process id.
            let uname = rustix::system::uname();
            let host = uname.nodename().to_string_lossy();
            request.owner_id = format!("{host}/{}/{}", std::process::id(), random_name()?);
        }
        request.name = names.first().cloned().unwrap_or_default();
        request.session = session.id();
        request.request = Some(id.meta());

        // If the caller never gets the response, leave the queue, or release what was granted.
        let core = Arc::clone(session.core());
        let waiter =
            Arc::new(Waiter { _use: SessionUse::of(&core), core, names, request, _id: id });
        let waiting = Arc::clone(&waiter);
        let acquiring = async move {
            tokio::select! {
                acquired = acquire(&waiting, many) => acquired,
                reason = waiting.core.lost() => Err(Error::Lost(reason)),
            }
        };
        let grant = undo_if_lost(client, acquiring, |acquiring| {
            cancel_or_release(waiter.clone(), acquiring)
        })
        .await?;

        let guard = LockGuard::new(session, &waiter, grant, around_steps);
        // Check the new guard, because this process may have been frozen for longer than the lease.
        guard.check()?;
        Ok(guard)
    }
}

awaitable!(Acquire<'a> => Result<LockGuard, Error>);

/// A caller that waits for locks.
struct Waiter {
    core: Arc<SessionCore>,
    names: Vec<String>,
    /// The request for the first lock. The remaining locks use the same settings.
    request: v1::LockAcquireRequest,
    /// The request id, held until the last retry so that the server keeps remembering its response.
    _id: RequestId,
    _use: SessionUse,
}

/// Acquires one lock, or all of them together.
async fn acquire(waiter: &Waiter, many: bool) -> Result<v1::LockAcquireReply, Error> {
    use v1::lock_acquire_many_request::Wait as WaitForAll;
    let client = &waiter.core.client;
    let one = waiter.request.clone();
    let plan = match one.wait {
        // The service ends the wait. The client adds its usual timeout for the response.
        Some(Wait::WaitMs(ms)) => {
            client.waiting_plan::<v1::LockAcquireRequest>(Duration::from_millis(ms))
        }
        Some(Wait::Forever(_)) => client.waiting_plan::<v1::LockAcquireRequest>(Duration::MAX),
        None => client.plan::<v1::LockAcquireRequest>(),
    };
    if !many {
        return client.change_raw(plan, one).await;
    }

    // Several locks have their own call, so convert the request, and then the reply.
    let v1::LockAcquireRequest { mode, permits, of, .. } = one;
    let request = v1::LockAcquireManyRequest {
        locks: waiter
            .names
            .iter()
            .map(|name| v1::LockItem { name: name.clone(), mode, permits, of })
            .collect(),
        session: one.session,
        owner_id: one.owner_id,
        wait: one.wait.map(|wait| match wait {
            Wait::WaitMs(ms) => WaitForAll::WaitMs(ms),
            Wait::Forever(forever) => WaitForAll::Forever(forever),
        }),
        priority: one.priority,
        lock_delay_ms: one.lock_delay_ms,
        min_hold_ms: one.min_hold_ms,
        on_deadlock: one.on_deadlock,
        request: one.request,
        ..Default::default()
    };

    let reply = client.change_raw(plan, request).await?;
    Ok(v1::LockAcquireReply {
        token: reply.token,
        session: reply.session,
        waited_ms: reply.waited_ms,
        slots: reply.locks.into_iter().flat_map(|lock| lock.slots).collect(),
        depth: 1,
        ..Default::default()
    })
}

/// Cancels a wait. If the grant came first, releases the locks.
async fn cancel_or_release(
    waiter: Arc<Waiter>,
    acquiring: BoxFuture<'static, Result<v1::LockAcquireReply, Error>>,
) {
    let mut cancelled = pin!(cancel(&waiter));
    let granted = tokio::select! {
        granted = &mut cancelled => granted,
        acquired = acquiring => match acquired {
            Ok(grant) => Some(grant.token),
            Err(error) if error.outcome() == Outcome::NotApplied => None,
            Err(_) => cancelled.await,
        },
    };
    if let Some(token) = granted {
        PendingRelease::of(&waiter, token).finish(&waiter.core).await;
    }
}

/// Cancels a wait, with retries until the session ends. Returns the token if the grant came first.
async fn cancel(waiter: &Waiter) -> Option<u64> {
    let cancelling = async {
        match retry_until_response(|| cancel_once(waiter)).await {
            // The cancellation may have overtaken the acquire request, so try once more.
            Err(error) if error.code() == Some(Code::NotFound) => {
                sleep(RETRY_DELAY).await;
                retry_until_response(|| cancel_once(waiter)).await
            }
            cancelled => cancelled,
        }
    };
    tokio::select! {
        cancelled = cancelling => cancelled.ok().flatten(),
        _ = waiter.core.lost() => None,
    }
}

async fn cancel_once(waiter: &Waiter) -> Result<Option<u64>, Error> {
    let acquire = &waiter.request;
    let request = v1::LockCancelWaitRequest {
        name: acquire.name.clone(),
        session: acquire.session,
        acquire: acquire.request.clone(),
        owner_id: acquire.owner_id.clone(),
        ..Default::default()
    };
    Ok(match waiter.core.client.change(request).await?.result {
        Some(v1::lock_cancel_wait_reply::Result::Granted(grant)) => Some(grant.token),
        _ => None,
    })
}

/// A release of one or several locks, which may be partly done.
#[derive(Default)]
struct PendingRelease {
    /// The owner name, which distinguishes grants that one commit made to the same session. Empty
    /// for an exclusive lock, which the token alone identifies.
    owner: String,
    token: u64,
    /// The locks that are not released yet. Each keeps one request id across retries: an owner may
    /// hold a lock several times under one token, so a release must not count twice if its response
    /// is lost.
    remaining: Vec<(String, Option<RequestId>)>,
}

impl PendingRelease {
    fn of(waiter: &Waiter, token: u64) -> Self {
        let is_exclusive = waiter.request.mode() == v1::LockMode::Exclusive;
        let owner = if is_exclusive { String::new() } else { waiter.request.owner_id.clone() };
        Self {
            owner,
            token,
            remaining: waiter.names.iter().map(|name| (name.clone(), None)).collect(),
        }
    }

    /// Tries to release each name once, and returns the first error.
    async fn try_release(&mut self, core: &SessionCore) -> Result<(), Error> {
        let mut result = Ok(());
        let mut at = 0;
        while let Some((name, id)) = self.remaining.get_mut(at) {
            let releasing = async {
                let id = match id {
                    Some(id) => id,
                    None => id.insert(core.client.request_id()?),
                };
                let request = v1::LockReleaseRequest {
                    name: name.clone(),
                    session: core.id,
                    token: self.token,
                    owner_id: self.owner.clone(),
                    ..Default::default()
                };
                core.client
                    .change_as(id, core.client.plan::<v1::LockReleaseRequest>(), request)
                    .await
                    .map(drop)
            };
            let outcome = releasing.await;

            // A name stays in the list if its release is worth retrying.
            match &outcome {
                Err(error) if error.retryable() => {
                    // A refusal means that no attempt took effect. Retrying with the same request
                    // id would only get the same refusal.
                    let is_refusal = matches!(
                        error,
                        Error::Refused(problem) if problem.outcome == Outcome::NotApplied
                    );
                    if is_refusal {
                        *id = None;
                    }
                    at += 1;
                }
                // The lock is released, or was no longer held.
                _ => drop(self.remaining.remove(at)),
            }
            result = result.and(outcome);
        }
        result
    }

    /// Retries until all names are released, or the session has ended.
    async fn finish(mut self, core: &SessionCore) {
        loop {
            if let Err(error) = self.try_release(core).await {
                let name = self.remaining.first().map_or("", |(name, _)| name);
                tracing::debug!(
                    lock = name,
                    token = self.token,
                    %error,
                    "could not release a lock yet"
                );
            }
            if self.remaining.is_empty() {
                return;
            }
            tokio::select! {
                () = sleep(RETRY_DELAY) => {}
                _ = core.lost() => return,
            }
        }
    }
}

/// A granted lock.
///
/// If a guard is dropped, the lock is released in the background, with retries. A runtime that
/// shuts down waits up to 2 s for that. If no server can be reached, the lock stays held until the
/// session ends. Use [`LockGuard::release`] to be certain.
#[must_use = "the lock is released as soon as its guard is dropped"]
pub struct LockGuard {
    session: Session,
    grant: v1::LockAcquireReply,
    release: PendingRelease,
    loss: Arc<LockLoss>,
    _use: SessionUse,
    /// The tasks that watch each lock until the guard is dropped.
    watchers: JoinSet<()>,
    _held_in_context: Option<Arc<TrackedLock>>,
}

/// Whether a grant is lost. Unlike its guard, this does not keep the lock.
pub(crate) struct LockLoss {
    core: Arc<SessionCore>,
    names: Vec<String>,
    token: u64,
    /// Becomes true when a watch or a refused release shows that one of the locks is gone.
    is_revoked: watch::Sender<bool>,
    /// Once this process releases the locks, their absence proves nothing.
    is_releasing: AtomicBool,
    /// Becomes true when the server has released all of the locks for this process.
    is_released: watch::Sender<bool>,
    /// The work of its term has failed, or was dropped.
    has_work_failed: AtomicBool,
    has_warned: AtomicBool,
    /// How the last call of the lock's work has ended.
    pub(crate) last_call: LastCall,
}

impl LockLoss {
    fn check(&self) -> Result<(), LostReason> {
        self.core.check()?;

        let is_taken =
            *self.is_revoked.borrow() || self.is_unlisted(&self.core.owned_locks.borrow());
        if is_taken { Err(LostReason::TakenAway) } else { Ok(()) }
    }

    fn is_unlisted(&self, owned: &OwnedLocks) -> bool {
        !self.is_releasing.load(Ordering::SeqCst)
            && self.names.iter().any(|name| owned.lacks(name, self.token))
    }

    pub(crate) async fn wait(&self) -> LostReason {
        let mut is_revoked = self.is_revoked.subscribe();
        let mut owned = self.core.owned_locks.subscribe();
        tokio::select! {
            biased;
            reason = self.core.lost() => reason,
            Ok(_) = owned.wait_for(|owned| self.is_unlisted(owned)) => LostReason::TakenAway,
            Ok(_) = is_revoked.wait_for(|is_revoked| *is_revoked) => LostReason::TakenAway,
        }
    }

    pub(crate) fn client(&self) -> &Client {
        &self.core.client
    }

    pub(crate) fn proofs(&self) -> impl Iterator<Item = v1::RequireLock> {
        let (token, session) = (self.token, self.core.id);
        self.names.iter().map(move |name| v1::RequireLock { name: name.clone(), token, session })
    }

    /// Whether the release is over, has shown no loss, and did not follow a failure of the work.
    pub(crate) fn is_released(&self) -> bool {
        let has_failed = self.has_work_failed.load(Ordering::SeqCst);
        *self.is_released.borrow() && !*self.is_revoked.borrow() && !has_failed
    }

    pub(crate) fn note_failed_work(&self) {
        self.has_work_failed.store(true, Ordering::SeqCst);
    }

    /// Like `check`, but once a release has begun in time, only its response proves a loss.
    pub(crate) fn check_for_write(&self) -> Result<(), LostReason> {
        let checked = self.check();
        if self.has_work_failed.load(Ordering::SeqCst) {
            return checked.and(Err(LostReason::Closed));
        }

        let is_undecided = self.is_releasing.load(Ordering::SeqCst) && !*self.is_revoked.borrow();
        if is_undecided { Ok(()) } else { checked }
    }

    /// Waits for the response to a release, if one has begun.
    pub(crate) async fn release_outcome(&self) {
        if !self.is_releasing.load(Ordering::SeqCst) {
            return;
        }

        let mut is_released = self.is_released.subscribe();
        tokio::select! {
            _ = is_released.wait_for(|is_released| *is_released) => {}
            _ = self.wait() => {}
        }
    }

    /// Records the result of a try to release the locks.
    fn note_release(&self, result: &Result<(), Error>) {
        if result.is_ok() {
            self.is_released.send_replace(true);
        } else if let Some(reason) = result.as_ref().err().and_then(loss_shown_by) {
            self.is_revoked.send_replace(true);
            self.warn(&reason);
        }
    }

    /// Logs the loss once, unless the program has ended the session itself.
    fn warn(&self, reason: &LostReason) {
        if *reason != LostReason::Closed && !self.has_warned.swap(true, Ordering::Relaxed) {
            let names = self.names.join("`, `");
            tracing::warn!("lost the lock `{names}` (token {}): {reason}", self.token);
        }
    }

    /// Watches one of the locks until the grant is lost.
    async fn watch(self: Arc<Self>, name: String) {
        let client = &self.core.client;
        let taken_away = async {
            let mut hints = Hints::of(client, "lock", &*name);
            loop {
                hints.next().await;
                if !is_held(client, &name, self.token, self.core.id).await {
                    self.is_revoked.send_replace(true);
                    return LostReason::TakenAway;
                }
            }
        };

        let reason = tokio::select! {
            reason = self.wait() => reason,
            reason = taken_away => reason,
        };
        self.warn(&reason);
    }
}

/// What a leader has learnt by giving up its lock.
pub(crate) enum StepDown {
    Released,
    WasLost,
    /// The lease was valid by this process's clock, but no server has confirmed the release.
    Unconfirmed,
}

impl fmt::Debug for LockGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LockGuard")
            .field("name", &self.name())
            .field("token", &self.token())
            .field("session", &self.session)
            .finish()
    }
}

impl LockGuard {
    fn new(
        session: &Session,
        waiter: &Waiter,
        grant: v1::LockAcquireReply,
        around_steps: bool,
    ) -> Self {
        let loss = Arc::new(LockLoss {
            core: Arc::clone(session.core()),
            names: waiter.names.clone(),
            is_releasing: AtomicBool::new(false),
            token: grant.token,
            is_revoked: watch::Sender::new(false),
            is_released: watch::Sender::new(false),
            has_work_failed: AtomicBool::new(false),
            has_warned: AtomicBool::new(false),
            last_call: LastCall::default(),
        });

        let mut watchers = JoinSet::new();
        for name in &waiter.names {
            watchers.spawn(loss.clone().watch(name.clone()));
        }

        Self {
            session: session.clone(),
            release: PendingRelease::of(waiter, grant.token),
            grant,
            loss,
            _use: SessionUse::of(session.core()),
            watchers,
            _held_in_context: TrackedLock::new(session, &waiter.request, around_steps),
        }
    }

    pub(crate) fn loss(&self) -> Arc<LockLoss> {
        self.loss.clone()
    }

    /// The name of the lock.
    #[must_use]
    pub fn name(&self) -> &str {
        self.names().first().map_or("", String::as_str)
    }

    /// All names, if several locks were acquired together.
    #[must_use]
    pub fn names(&self) -> &[String] {
        &self.loss.names
    }

    /// The numbers of the held permits, starting at 0. For fencing, each permit is a separate
    /// resource: `name/slot`.
    #[must_use]
    pub fn slots(&self) -> &[u32] {
        &self.grant.slots
    }

    /// The reentrancy depth: how many guards the owner had when this one was created, including
    /// this one.
    #[must_use]
    pub fn depth(&self) -> u32 {
        self.grant.depth
    }

    /// The fencing token. It is larger than the token of every earlier grant of this lock. Pass it
    /// to the resource with each write.
    #[must_use]
    pub fn token(&self) -> u64 {
        self.grant.token
    }

    /// The session that holds the lock.
    #[must_use]
    pub fn session(&self) -> &Session {
        &self.session
    }

    /// How long the caller waited, as measured by the service.
    #[must_use]
    pub fn waited(&self) -> Duration {
        Duration::from_millis(self.grant.waited_ms)
    }

    /// The time by which this process must stop using the lock. Each session renewal extends it.
    #[must_use]
    pub fn deadline(&self) -> BootTime {
        self.session.deadline()
    }

    /// Checks that this process still holds the lock. Reads the clock, so call it before each
    /// important step.
    ///
    /// # Errors
    /// [`Error::Lost`] if the session is lost or the lock was taken away by force.
    pub fn check(&self) -> Result<(), Error> {
        self.loss.check().map_err(Error::Lost)
    }

    /// Returns the state of the lock. Reads the clock.
    #[must_use]
    pub fn state(&self) -> LeaseState {
        if self.check().is_err() { LeaseState::Lost } else { self.session.state() }
    }

    /// Waits until the session is lost or the lock is taken away by force, and returns the reason.
    pub async fn lost(&self) -> LostReason {
        self.loss.wait().await
    }

    /// Replaces the published value. Returns whether a waiter has a higher priority.
    ///
    /// # Errors
    /// [`Error::Lost`] if the session is lost, [`Code::Fenced`] if the lock has a new holder.
    pub async fn publish(&self, value: impl Into<Bytes>) -> Result<bool, Error> {
        self.check()?;
        let request = v1::LockPublishRequest {
            name: self.name().to_owned(),
            session: self.session.id(),
            token: self.token(),
            value_bytes: value.into(),
            ..Default::default()
        };
        Ok(self.session.client().change(request).await?.should_yield)
    }

    /// Waits until a waiter has a higher priority than this holder. Session renewals report whether
    /// there is one.
    pub async fn should_yield(&self) {
        self.session.core().should_yield(self.name()).await;
    }

    /// Releases the lock. The next waiter gets it in the same commit. If this call fails or is
    /// dropped, retries continue in the background.
    ///
    /// # Errors
    /// [`Error::Lost`] if the session is lost, [`Code::Fenced`] if the lock has a new holder. In
    /// both cases, there may have been another owner before this call.
    pub async fn release(mut self) -> Result<(), Error> {
        self.check()?;
        self.try_release().await
    }

    /// Releases the lock, with retries for as long as its lease lasts.
    pub(crate) async fn step_down(mut self) -> StepDown {
        if self.check().is_err() {
            return StepDown::WasLost;
        }

        let loss = self.loss();
        let releasing = async {
            loop {
                match self.try_release().await {
                    Ok(()) => return StepDown::Released,
                    Err(error) if loss_shown_by(&error).is_some() => return StepDown::WasLost,
                    Err(error) if error.retryable() => sleep(RETRY_DELAY).await,
                    Err(_) => return StepDown::Unconfirmed,
                }
            }
        };
        tokio::select! {
            biased;
            step_down = releasing => step_down,
            reason = loss.core.lost() => match reason {
                LostReason::EndedByServer => StepDown::WasLost,
                _ => StepDown::Unconfirmed,
            },
        }
    }

    async fn try_release(&mut self) -> Result<(), Error> {
        // The watchers would take this release for an operator's.
        self.watchers.abort_all();
        self.loss.is_releasing.store(true, Ordering::SeqCst);

        let result = self.release.try_release(self.session.core()).await;
        self.loss.note_release(&result);
        result
    }
}

impl Drop for LockGuard {
    fn drop(&mut self) {
        if self.release.remaining.is_empty() {
            return;
        }
        // A lost lock is not released, because that would skip its lock delay.
        if let Err(reason) = self.loss.check() {
            return self.loss.warn(&reason);
        }

        self.loss.is_releasing.store(true, Ordering::SeqCst);
        let dropped = Arc::new(DroppedLock {
            loss: self.loss(),
            release: tokio::sync::Mutex::new(std::mem::take(&mut self.release)),
            _use: SessionUse::of(self.session.core()),
            session: self.session.clone(),
        });
        release_in_background(self.session.client(), move || dropped.clone().try_release());
    }
}

/// A lock that is being released in the background. It keeps its session alive until then.
struct DroppedLock {
    loss: Arc<LockLoss>,
    release: tokio::sync::Mutex<PendingRelease>,
    _use: SessionUse,
    session: Session,
}

impl DroppedLock {
    async fn try_release(self: Arc<Self>) -> Result<(), Error> {
        self.session.check()?;

        let mut release = self.release.lock().await;
        let result = tokio::select! {
            result = release.try_release(self.session.core()) => result,
            reason = self.session.lost() => return Err(Error::Lost(reason)),
        };
        self.loss.note_release(&result);

        // One of several locks may have been refused for good, while another needs a retry.
        match result {
            Err(error) if !release.remaining.is_empty() => {
                Err(Error::Unavailable { reason: error.to_string() })
            }
            result => result,
        }
    }
}

/// The loss that the refusal of a release or a fenced write proves, if any.
pub(crate) fn loss_shown_by(error: &Error) -> Option<LostReason> {
    match error.code().filter(|_| error.outcome() == Outcome::NotApplied)? {
        Code::Fenced => Some(LostReason::TakenAway),
        Code::SessionExpired | Code::NotFound => Some(LostReason::EndedByServer),
        _ => None,
    }
}

/// Whether the grant still holds the lock. True if the service does not respond.
async fn is_held(client: &Client, name: &str, token: u64, session: u64) -> bool {
    let is_ours = |holder: &v1::LockHolder| {
        (holder.token, holder.session) == (token, session) && holder.depth > 0
    };
    match client.lock_info(name).await {
        // If there are very many holders, the reply contains only the first ones.
        Ok(info) => {
            info.holders.iter().any(is_ours) || info.holder_count > info.holders.len() as u64
        }
        Err(Error::Refused(problem)) => problem.code != Code::NotFound,
        Err(_) => true,
    }
}

impl Client {
    /// Returns a lock's holders, with the values that they publish, and its waiters. A holder with
    /// `delay_remaining_ms` has lost the lock, which stays blocked only by that holder's lock
    /// delay.
    ///
    /// ```no_run
    /// # async fn example(client: tenure_client::Client) -> Result<(), tenure_client::Error> {
    /// match client.lock_info("scheduler").await?.holders.first() {
    ///     Some(leader) => println!("{} leads, as session {}", leader.value, leader.session),
    ///     None => println!("no leader yet"),
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// If no member responds.
    pub async fn lock_info(&self, name: impl Into<String>) -> Result<v1::Lock, Error> {
        let request = v1::LockGetRequest { name: name.into(), ..Default::default() };
        Ok(self.read(request).await?.lock.unwrap_or_default())
    }
}
