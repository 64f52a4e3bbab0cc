//! The client's own thread, which keeps leases while the program's runtime cannot.
//!
//! Tasks on the program's runtime renew all leases. But one blocking call can stop them, even
//! beside idle threads, because the blocked thread may be the one that serves Tokio's timers and
//! sockets. So this thread watches each lease, and renews it whenever a renewal is overdue. It also
//! finishes the releases that a runtime drops when it shuts down.
//!
//! A connection belongs to a runtime, so calls on this thread use a second one: see
//! `Client::for_this_thread`. A program that never blocks rarely opens it.
//!
//! One thread serves all clients of a process, and runs no code of the program. It reads the real
//! clock, so `tokio::time::pause` does not affect it.

use std::cell::Cell;
use std::future::Future;
use std::sync::{Arc, LazyLock, Weak};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tokio::runtime::{Builder, Handle};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::transport::client::{Client, retry_until_response};
use crate::transport::clock::BootTime;
use crate::transport::error::Error;

/// How often the thread takes new leases. Most have ended by then, and so cost no task.
const INTAKE_INTERVAL: Duration = Duration::from_millis(50);
/// Timers stop while the machine is suspended, so a wait reads the clock at least this often.
const CLOCK_INTERVAL: Duration = Duration::from_secs(1);
/// The shortest timeout of a renewal, which may have to connect first.
const TRY_TIMEOUT_MIN: Duration = Duration::from_millis(300);
/// How long a runtime's shutdown waits for one release.
const SHUTDOWN_WAIT: Duration = Duration::from_secs(2);

/// A lease that the thread can renew.
pub(crate) trait Renewable: Send + Sync + 'static {
    fn client(&self) -> &Client;

    /// When the last successful renewal was sent, and the TTL. `None` if the lease must now be left
    /// to expire.
    fn last_renewal(&self) -> Option<(BootTime, Duration)>;

    /// Tries to renew the lease. Returns false if the server has refused that for good.
    fn renew(&self) -> BoxFuture<'_, bool>;
}

/// A lease, and the owner for whose lifetime it is kept.
struct Watched {
    lease: Weak<dyn Renewable>,
    owner: Weak<()>,
}

struct RenewalThread {
    runtime: Handle,
    new_leases: mpsc::UnboundedSender<Watched>,
}

static THREAD: LazyLock<RenewalThread> = LazyLock::new(RenewalThread::start);

thread_local! {
    static IS_RENEWAL_THREAD: Cell<bool> = const { Cell::new(false) };
}

impl RenewalThread {
    fn start() -> Self {
        let runtime = Builder::new_current_thread().enable_all().build();
        let runtime = runtime.expect("the process can create a runtime");
        let handle = runtime.handle().clone();
        let (new_leases, intake) = mpsc::unbounded_channel();

        let thread = std::thread::Builder::new().name("tenure-renewals".to_owned());
        let started = thread.spawn(move || {
            IS_RENEWAL_THREAD.set(true);
            runtime.block_on(take_leases(intake));
        });
        started.expect("the process can start a thread");

        Self { runtime: handle, new_leases }
    }
}

/// Whether the caller runs on this thread.
pub(crate) fn is_current() -> bool {
    // A thread that is ending has no locals any more.
    IS_RENEWAL_THREAD.try_with(Cell::get).unwrap_or(false)
}

/// Runs a task on this thread. It must not block.
pub(crate) fn spawn(task: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
    THREAD.runtime.spawn(task)
}

// ---- Renewals ----

/// Keeps a lease from expiring, for as long as both it and `owner` exist.
pub(crate) fn watch(lease: &Arc<impl Renewable>, owner: &Arc<()>) {
    if !lease.client().uses_renewal_thread() {
        return;
    }

    let watched = Watched { lease: Arc::downgrade(lease) as _, owner: Arc::downgrade(owner) };
    // The thread never ends, so this cannot fail.
    let _ = THREAD.new_leases.send(watched);
}

/// Runs the task that renews a lease on the caller's runtime, and watches the lease until that
/// task ends.
pub(crate) fn spawn_keep_alive(
    lease: &Arc<impl Renewable>,
    keep_alive: impl Future<Output = ()> + Send + 'static,
) -> AbortOnDropHandle<()> {
    let owner = Arc::new(());
    watch(lease, &owner);
    AbortOnDropHandle::new(tokio::spawn(keep_alive.map(move |()| drop(owner))))
}

async fn take_leases(mut intake: mpsc::UnboundedReceiver<Watched>) {
    let mut batch = Vec::new();
    while intake.recv_many(&mut batch, usize::MAX).await > 0 {
        for watched in batch.drain(..).filter(Watched::is_alive) {
            tokio::spawn(watched.keep());
        }
        sleep(INTAKE_INTERVAL).await;
    }
}

impl Watched {
    fn is_alive(&self) -> bool {
        self.owner.strong_count() > 0 && self.lease.strong_count() > 0
    }

    async fn keep(self) {
        while let Some(pause) = self.renew_if_overdue().await {
            sleep(pause.min(CLOCK_INTERVAL)).await;
        }
    }

    /// Returns how long to wait before the next look, or `None` if the lease is over.
    async fn renew_if_overdue(&self) -> Option<Duration> {
        let lease = self.lease.upgrade().filter(|_| self.is_alive())?;
        let (renewed_at, ttl) = lease.last_renewal()?;

        // The program's own task renews after a third of the TTL.
        let until_overdue = renewed_at.plus(ttl * 2 / 5).since(BootTime::now());
        if !until_overdue.is_zero() {
            return Some(until_overdue);
        }

        // A new task wakes an idle thread, which then takes over the timers and sockets.
        lease.client().spawn(async {});

        let sent = Instant::now();
        match timeout((ttl / 6).max(TRY_TIMEOUT_MIN), lease.renew()).await {
            Ok(true) => {}
            Ok(false) => return None,
            Err(_) => lease.client().suspect(sent),
        }
        Some(ttl / 15)
    }
}

// ---- Releases ----

/// Gives up a lease in the background, by calling `release` until a server responds. If the runtime
/// shuts down first, as it does at the end of `main`, the shutdown waits for one more call.
pub(crate) fn release_in_background<F, Fut>(client: &Client, release: F)
where
    F: Fn() -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Result<(), Error>> + Send + 'static,
{
    let release = Box::new(move || release().boxed());
    let pending = BackgroundRelease { client: client.clone(), release, is_finished: false };
    client.spawn(pending.run());
}

struct BackgroundRelease {
    client: Client,
    release: Box<dyn Fn() -> BoxFuture<'static, Result<(), Error>> + Send + Sync>,
    is_finished: bool,
}

impl BackgroundRelease {
    async fn run(mut self) {
        if let Err(error) = retry_until_response(&self.release).await {
            tracing::debug!(%error, "a lease was not given up");
        }
        self.is_finished = true;
    }
}

impl Drop for BackgroundRelease {
    fn drop(&mut self) {
        let can_help = self.client.uses_renewal_thread() && !self.client.has_failed_at_shutdown();
        if self.is_finished || !can_help {
            return;
        }

        let (sender, receiver) = std::sync::mpsc::channel();
        let releasing = (self.release)();
        spawn(async move {
            let result = timeout(SHUTDOWN_WAIT, releasing).await;
            let has_response = result.is_ok_and(|result| !result.is_err_and(|it| it.retryable()));
            let _ = sender.send(has_response);
        });

        // In an outage, only the first release delays the shutdown. The TTL ends the others.
        if !is_current() && receiver.recv() != Ok(true) {
            self.client.record_failure_at_shutdown();
        }
    }
}
