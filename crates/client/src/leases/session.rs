//! Sessions, which prove that this process is alive. A task renews them.
//!
//! [`crate::lease`] computes the deadline of a session. [`Session::check`] reads the clock, so a
//! process that was frozen past its deadline notices it at its first check, before any timer runs.
//! [`Session::lost`] completes even if no server can be reached. A lost session is never renewed
//! again. If another process ends the session, this one notices it within a second (`hints.rs`).
//!
//! A session that is dropped is ended in the background, so that waiters continue sooner. So is a
//! lost session, once its last lock is released: after an outage, the server would keep it for
//! another TTL. It is never ended earlier, because the work under its locks may still be running.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tenure_wire::tenure::v1;
use tenure_wire::tenure::v1::owned::Kind;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::leases::hints::Hints;
use crate::leases::lease::{Lease, LeaseState, LeaseTiming, LostReason};
use crate::transport::client::{Client, retry_until_response, wrong_response_type};
use crate::transport::clock::{BootTime, millis};
use crate::transport::context;
use crate::transport::declare::{awaitable, setters};
use crate::transport::error::{Code, Error};
use crate::transport::renewal_thread::{Renewable, release_in_background, spawn_keep_alive};
use crate::transport::requests::jitter;

/// The longest sleep between checks of the deadline. Timers stop while the machine is suspended, so
/// this limits how late the session notices an expiry after resuming.
const SLEEP_MAX: Duration = Duration::from_secs(1);

/// The server's limit for the name of a session.
const NAME_BYTES_MAX: usize = 255;

/// A call that creates a session; see [`Client::session`].
#[derive(Clone, Debug)]
pub struct CreateSession<'a> {
    client: &'a Client,
    /// The full request. The builder methods set the common fields.
    pub request: v1::SessionCreateRequest,
    margin: Option<Duration>,
}

impl Client {
    /// Creates a session and keeps it alive until its last clone, and the last guard under it, is
    /// dropped.
    ///
    /// ```no_run
    /// # async fn example(client: tenure_client::Client) -> Result<(), tenure_client::Error> {
    /// let ttl = std::time::Duration::from_secs(10);
    /// let session = client.session().ttl(ttl).name("worker 7").await?;
    /// // This key is deleted when the session ends.
    /// client.put("workers/7", "10.0.0.7:80").session(session.id()).await?;
    /// # Ok(()) }
    /// ```
    #[must_use = "no session is created before .await"]
    pub fn session(&self) -> CreateSession<'_> {
        CreateSession { client: self, request: describe_process(), margin: None }
    }
}

/// A request for a session that names this program, its host and its process id, so that errors and
/// the dashboard can say who holds a lock.
fn describe_process() -> v1::SessionCreateRequest {
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let path = std::path::PathBuf::from(std::env::args_os().next().unwrap_or_default());
    let program = path.file_name().unwrap_or_default().to_string_lossy();

    let mut name = format!("{program} on {host}");
    name.truncate(name.floor_char_boundary(NAME_BYTES_MAX));
    let metadata = [("host".to_owned(), host), ("pid".to_owned(), std::process::id().to_string())];
    v1::SessionCreateRequest { name, metadata: metadata.into(), ..Default::default() }
}

setters! { impl CreateSession<'_>;
    /// How long after the last renewal the service ends the session: 15 s by default. The service
    /// may grant a longer TTL.
    fn ttl(it, ttl: Duration) { it.request.ttl_ms = Some(millis(ttl)) }

    /// How long before its TTL expires the session counts as lost: by default a tenth of the TTL,
    /// but at least 200 ms. At most half of the TTL.
    fn margin(it, margin: Duration) { it.margin = Some(margin) }

    /// A display name. Default: the program and its host, as in "pricing on web-1".
    fn name(it, name: impl Into<String>) { it.request.name = name.into() }

    /// Metadata that is shown with the locks of the session, such as a trace id. `host` and `pid`
    /// are set by default.
    fn metadata(it, key: impl Into<String>, value: impl Into<String>) {
        it.request.metadata.insert(key.into(), value.into());
    }
}

impl CreateSession<'_> {
    async fn run(self) -> Result<Session, Error> {
        let Self { client, request, margin } = self;
        client.await_dns().await;

        // Read the clock before the first attempt. A retry may get the remembered response, and the
        // TTL has been running since the first attempt.
        let mut first_sent = BootTime::now();
        let mut reply = client.change(request.clone()).await?;

        // If the call has waited out an outage, the session may look expired already. It holds
        // nothing yet, so a new one can replace it.
        if context::current().is_some()
            && millis(BootTime::now().since(first_sent)) > reply.ttl_ms / 2
        {
            first_sent = BootTime::now();
            reply = client.change(request).await?;
        }

        let timing = LeaseTiming::of(Duration::from_millis(reply.ttl_ms));
        let timing = margin.map_or(timing, |margin| timing.with_margin(margin));
        Session::start(client.clone(), reply.id, reply.token, Lease::granted(timing, first_sent))
    }
}

awaitable!(CreateSession<'a> => Result<Session, Error>);

/// A session of this process. All clones are the same session. When the last clone and the last
/// guard under it are dropped, the session is ended in the background, so that waiters need not
/// wait for the TTL.
#[derive(Clone)]
pub struct Session {
    owner: Arc<SessionOwner>,
}

/// Shared only by the clones of a [`Session`], so it is dropped when the session is no longer used.
struct SessionOwner {
    core: Arc<SessionCore>,
    _keep_alive_task: AbortOnDropHandle<()>,
}

/// The state that the clones and the background task share.
pub(crate) struct SessionCore {
    pub(crate) client: Client,
    pub(crate) id: u64,
    token: u64,
    lease: Mutex<Lease>,
    state: watch::Sender<LeaseState>,
    /// Notified when the server reports a change to the session. Triggers an immediate renewal, to
    /// check that the session is still alive.
    renew_now: Notify,
    /// The locks for which a waiter has a higher priority than this session, as of the last
    /// renewal.
    yields: watch::Sender<Vec<String>>,
    /// The locks that the server has last listed for this session.
    pub(crate) owned_locks: watch::Sender<OwnedLocks>,
    /// Set while a campaign only waits. If its runtime is blocked, it must not win.
    pub(crate) is_standby: AtomicBool,
    /// The number of [`SessionUse`]s.
    uses: AtomicUsize,
    /// False once the program has ended the session itself, or has left it to its TTL.
    ends_automatically: AtomicBool,
}

/// All locks of a session, by name and token, at one revision.
#[derive(Default)]
pub(crate) struct OwnedLocks {
    revision: u64,
    locks: BTreeSet<(u64, String)>,
}

impl OwnedLocks {
    /// Whether a grant has ended. Its token is the revision at which it began.
    pub(crate) fn lacks(&self, name: &str, token: u64) -> bool {
        (1..=self.revision).contains(&token) && !self.locks.contains(&(token, name.to_owned()))
    }
}

/// A lock or a wait under a session, until it is released or cancelled.
pub(crate) struct SessionUse(Arc<SessionCore>);

impl SessionUse {
    pub(crate) fn of(core: &Arc<SessionCore>) -> Self {
        core.uses.fetch_add(1, Ordering::SeqCst);
        Self(core.clone())
    }
}

impl Drop for SessionUse {
    fn drop(&mut self) {
        let core = &self.0;
        let is_last = core.uses.fetch_sub(1, Ordering::SeqCst) == 1;
        let has_run_out = || matches!(core.check(), Err(LostReason::DeadlinePassed { .. }));

        if is_last && has_run_out() && core.ends_automatically.load(Ordering::Relaxed) {
            core.client.spawn(core.clone().end_unless_it_owns_more());
        }
    }
}

impl fmt::Debug for Session {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Session")
            .field("id", &self.id())
            .field("token", &self.token())
            .field("state", &self.state())
            .finish()
    }
}

impl Session {
    fn start(client: Client, id: u64, token: u64, lease: Lease) -> Result<Self, Error> {
        let core = Arc::new(SessionCore {
            client,
            id,
            token,
            lease: Mutex::new(lease),
            state: watch::Sender::new(LeaseState::Safe),
            renew_now: Notify::new(),
            yields: watch::Sender::default(),
            owned_locks: watch::Sender::default(),
            is_standby: AtomicBool::new(false),
            uses: AtomicUsize::new(0),
            ends_automatically: AtomicBool::new(true),
        });
        let _keep_alive_task = spawn_keep_alive(&core, keep_alive(Arc::clone(&core)));
        let session = Self { owner: Arc::new(SessionOwner { core, _keep_alive_task }) };

        // If the response took longer than the TTL, the session is already over.
        session.check().map(|()| session.clone())
    }

    /// The session's id.
    #[must_use]
    pub fn id(&self) -> u64 {
        self.core().id
    }

    /// The session's token, which distinguishes it from other sessions that have had the same id.
    #[must_use]
    pub fn token(&self) -> u64 {
        self.core().token
    }

    /// The client that created the session.
    #[must_use]
    pub fn client(&self) -> &Client {
        &self.core().client
    }

    /// The TTL that the service has granted.
    #[must_use]
    pub fn ttl(&self) -> Duration {
        self.core().lease().timing().ttl()
    }

    /// The time by which this process must stop everything that relies on the session. Each renewal
    /// extends it.
    #[must_use]
    pub fn deadline(&self) -> BootTime {
        self.core().lease().deadline()
    }

    /// Checks that the session is still valid. Reads the clock.
    ///
    /// # Errors
    /// [`Error::Lost`] if the session is lost. It stays lost.
    pub fn check(&self) -> Result<(), Error> {
        self.core().check().map_err(Error::Lost)
    }

    /// Returns the state of the session. Reads the clock.
    #[must_use]
    pub fn state(&self) -> LeaseState {
        self.core().update_state(BootTime::now())
    }

    /// Reports each change of the state. The last one is [`LeaseState::Lost`].
    #[must_use]
    pub fn states(&self) -> watch::Receiver<LeaseState> {
        self.core().state.subscribe()
    }

    /// Waits until the session is lost, and returns why. Use it in `tokio::select!`, next to the
    /// work that must stop then.
    pub async fn lost(&self) -> LostReason {
        self.core().lost().await
    }

    /// Ends the session. Its locks are granted to the next waiters at once. Succeeds even if the
    /// session has already ended.
    ///
    /// # Errors
    /// If the outcome is unknown. The client then keeps trying in the background.
    pub async fn end(self) -> Result<(), Error> {
        let core = self.core();
        core.ends_automatically.store(false, Ordering::Relaxed);
        core.end(LostReason::Closed);

        match core.end_at_service().await {
            Err(error) if error.code() == Some(Code::SessionExpired) => Ok(()),
            Err(error) if error.retryable() => {
                core.end_in_background();
                Err(error)
            }
            result => result,
        }
    }

    /// When the last clone is dropped, stops the renewals, but lets the session live until its TTL
    /// ends.
    pub fn leave_on_drop(&self) {
        self.core().ends_automatically.store(false, Ordering::Relaxed);
    }

    pub(crate) fn core(&self) -> &Arc<SessionCore> {
        &self.owner.core
    }
}

impl Drop for SessionOwner {
    fn drop(&mut self) {
        self.core.end(LostReason::Closed);
        if self.core.ends_automatically.swap(false, Ordering::Relaxed) {
            self.core.end_in_background();
        }
    }
}

impl SessionCore {
    // The mutex is safe to use after a panic, because no change is left half-done.
    fn lease(&self) -> MutexGuard<'_, Lease> {
        self.lease.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Computes the state at `now`, and publishes it.
    fn update_state(&self, now: BootTime) -> LeaseState {
        let mut lease = self.lease();
        let state = lease.state(now);
        // Publish the state under the mutex, so that two threads cannot publish their states in the
        // wrong order.
        if self.state.send_if_modified(|known| std::mem::replace(known, state) != state) {
            tracing::debug!(
                session = self.id,
                %state,
                lost = ?lease.lost(),
                "the state of a session has changed"
            );
        }
        state
    }

    async fn end_at_service(&self) -> Result<(), Error> {
        let request =
            v1::SessionEndRequest { id: self.id, token: Some(self.token), ..Default::default() };
        self.client.change(request).await.map(drop)
    }

    fn end_in_background(self: &Arc<Self>) {
        let core = self.clone();
        release_in_background(&self.client, move || {
            let core = core.clone();
            async move { core.end_at_service().await }
        });
    }

    /// Ends a lost session whose locks are released. Keys, holds and instances are not released one
    /// by one, so work may rely on them until the program drops the session.
    async fn end_unless_it_owns_more(self: Arc<Self>) {
        let reply = retry_until_response(|| self.read_owned()).await;
        let Some(session) = reply.ok().and_then(|reply| reply.session) else { return };

        let is_lock = |owned: &v1::Owned| matches!(owned.kind(), Kind::Lock | Kind::LockWait);
        let is_complete = session.owned.len() as u64 >= session.owned_count;
        let has_only_locks = is_complete && session.owned.iter().all(is_lock);
        if has_only_locks && self.ends_automatically.swap(false, Ordering::Relaxed) {
            self.end_in_background();
        }
    }

    async fn read_owned(&self) -> Result<v1::SessionGetReply, Error> {
        let request = v1::SessionGetRequest { id: self.id, owned: true, ..Default::default() };
        self.client.for_this_thread().read_quietly(request).await
    }

    /// Finds out whether an operator has taken a lock away. Unlike a watch, this needs no
    /// permission to read the lock.
    async fn update_owned_locks(&self) {
        if self.uses.load(Ordering::SeqCst) == 0 || self.is_standby.load(Ordering::Relaxed) {
            return;
        }
        let Ok(reply) = self.read_owned().await else { return };
        let Some((header, session)) = reply.header.zip(reply.session) else { return };

        // A long list is cut off, but keys come last.
        let is_complete = session.owned.len() as u64 >= session.owned_count
            || session.owned.iter().any(|owned| owned.kind() == Kind::Key);
        if !is_complete || session.token != self.token {
            return;
        }

        let locks = session.owned.into_iter().filter(|owned| owned.kind() == Kind::Lock);
        let locks = locks.map(|lock| (lock.token, lock.name)).collect();
        self.owned_locks.send_if_modified(|known| {
            let is_newer = header.revision > known.revision;
            if is_newer {
                *known = OwnedLocks { revision: header.revision, locks };
            }
            is_newer
        });
    }

    /// Why the session is lost, if it is. Reads the clock.
    pub(crate) fn check(&self) -> Result<(), LostReason> {
        match self.update_state(BootTime::now()) {
            LeaseState::Lost => Err(self.reason()),
            LeaseState::Safe | LeaseState::AtRisk => Ok(()),
        }
    }

    pub(crate) fn end(&self, reason: LostReason) {
        self.lease().end(reason);
        self.update_state(BootTime::now());
    }

    fn renewed(&self, first_sent: BootTime, renewal: v1::SessionRenewal) {
        let now = BootTime::now();
        self.lease().renewed(first_sent, Duration::from_millis(renewal.ttl_ms), now);
        self.yields.send_replace(renewal.should_yield);
        self.update_state(now);
    }

    fn reason(&self) -> LostReason {
        self.lease().lost().cloned().unwrap_or(LostReason::Closed)
    }

    /// Waits until a renewal reports that a waiter for this lock has a higher priority.
    pub(crate) async fn should_yield(&self, lock: &str) {
        let mut yields = self.yields.subscribe();
        // The sender is a field of self, so the channel cannot close here.
        let _ = yields.wait_for(|yields| yields.iter().any(|name| name == lock)).await;
    }

    pub(crate) async fn lost(&self) -> LostReason {
        let mut states = self.state.subscribe();
        // The sender is a field of self, so the channel cannot close here.
        let _ = states.wait_for(|state| *state == LeaseState::Lost).await;
        self.reason()
    }
}

impl Renewable for SessionCore {
    fn client(&self) -> &Client {
        &self.client
    }

    fn last_renewal(&self) -> Option<(BootTime, Duration)> {
        self.check().ok()?;
        let lease = self.lease();
        Some((lease.renewed_at(), lease.timing().ttl()))
    }

    fn renew(&self) -> BoxFuture<'_, bool> {
        async {
            if self.is_standby.load(Ordering::Relaxed) {
                return true;
            }

            let sent = BootTime::now();
            match renew_once(self).await {
                Ok(renewal) => {
                    self.renewed(sent, renewal);
                    self.update_owned_locks().await;
                }
                Err(error) if has_ended(&error) => self.end(LostReason::EndedByServer),
                Err(_) => {}
            }
            self.check().is_ok()
        }
        .boxed()
    }
}

/// Whether a renewal was refused because the session no longer exists.
fn has_ended(error: &Error) -> bool {
    matches!(error.code(), Some(Code::SessionExpired | Code::NotFound))
}

/// Keeps a session alive until it is lost.
async fn keep_alive(core: Arc<SessionCore>) {
    tokio::select! {
        () = watch_time(&core) => {}
        () = renew_forever(&core) => {}
        () = listen(&core) => {}
        () = poll_owned_locks(&core) => {}
    }
}

async fn poll_owned_locks(core: &SessionCore) {
    loop {
        let interval = core.lease().timing().renew_every(jitter());
        sleep(interval).await;
        core.update_owned_locks().await;
    }
}

/// Renews the session whenever the service reports that it has changed.
async fn listen(core: &SessionCore) {
    let mut hints = Hints::of(&core.client, "session", core.id.to_string());
    loop {
        hints.next().await;
        core.renew_now.notify_one();
    }
}

/// Publishes the state changes that the passage of time causes. Ends when the session is lost.
async fn watch_time(core: &SessionCore) {
    loop {
        let now = BootTime::now();
        if core.update_state(now) == LeaseState::Lost {
            return;
        }
        let next = core.lease().next_change(now).map_or(Duration::ZERO, |next| next.since(now));
        sleep(next.min(SLEEP_MAX)).await;
    }
}

/// Renews the session whenever that is due, until the server reports that it has ended.
async fn renew_forever(core: &SessionCore) {
    const RETRY_PAUSE_MIN: Duration = Duration::from_millis(20);
    const RETRY_PAUSE_MAX: Duration = Duration::from_millis(500);

    let mut spread = jitter();
    loop {
        // Wait until a renewal is due or requested. Sleep in short stretches, because timers do not
        // count the time that the machine is suspended.
        let (renewed_at, timing) = {
            let lease = core.lease();
            (lease.renewed_at(), lease.timing())
        };
        let due = renewed_at.plus(timing.renew_every(spread)).since(BootTime::now());
        if !due.is_zero() {
            tokio::select! {
                () = sleep(due.min(SLEEP_MAX)) => continue,
                () = core.renew_now.notified() => {}
            }
        }

        let sent = BootTime::now();
        let sent_at = Instant::now();
        match timeout(timing.try_timeout(), renew_once(core)).await {
            Ok(Ok(renewal)) => {
                core.renewed(sent, renewal);
                spread = jitter();
            }
            Ok(Err(error)) if has_ended(&error) => return core.end(LostReason::EndedByServer),
            // Retry even if the login was refused: it may work again before the session expires.
            Ok(Err(error)) => {
                tracing::debug!(session = core.id, %error, "renewal failed");
                sleep((timing.ttl() / 30).clamp(RETRY_PAUSE_MIN, RETRY_PAUSE_MAX)).await;
            }
            Err(_) => {
                tracing::debug!(session = core.id, "a renewal got no response");
                core.client.suspect(sent_at);
            }
        }
    }
}

async fn renew_once(core: &SessionCore) -> Result<v1::SessionRenewal, Error> {
    let sessions = vec![v1::SessionRef { id: core.id, token: Some(core.token) }];
    let reply =
        core.client.send_once(v1::SessionRenewRequest { sessions, ..Default::default() }).await?;
    match reply.renewals.into_iter().next() {
        Some(v1::SessionRenewal { error: Some(error), .. }) => {
            Err(Error::Refused(Box::new(error.into())))
        }
        Some(renewal) if renewal.ttl_ms > 0 => Ok(renewal),
        _ => Err(wrong_response_type("renew session")),
    }
}
