//! The connections of one member. General pools lack the four rules that matter here.
//!
//! - A connection that works is kept. So no call fails while a password is being rotated, and the
//!   file and the database disagree.
//! - If a connection breaks, hangs or has become read-only, all idle ones are closed too. The same
//!   happens when a new connection reaches another server.
//! - Of several hosts, the current one is only left when it fails, and never for an older
//!   timeline. That is an old primary that has booted again, and will be discarded.
//! - Connecting continues after its caller has given up. A lookup only waits for a second, so a
//!   slow handshake would otherwise never finish.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use crate::connection::{Connection, Error, Timeline};
use crate::settings::Settings;

/// Lookups, results, probes and copies need one connection each, and queries three. One more is
/// opened now and then to check the server.
const CONNECTIONS_MAX: usize = 7;
/// After a failover, the old server may still respond, although its name has moved on.
const SERVER_CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// If no new connection can be opened, how long a call waits for one that is in use.
const RETURN_WAIT: Duration = Duration::from_millis(500);
/// How long the first connection waits for other hosts, which may have a newer timeline.
const RIVAL_WAIT: Duration = Duration::from_millis(500);

pub(crate) struct Pool {
    settings: Arc<Settings>,
    slots: Arc<Semaphore>,
    state: Mutex<PoolState>,
    returned: Notify,
}

struct PoolState {
    /// They are used in turn, so the member's probes keep a firewall from forgetting any.
    idle: VecDeque<Connection>,
    /// The index of the host, and the server, that the newest connection has reached.
    host: usize,
    server: String,
    timeline: Option<Timeline>,
    checked_at: Instant,
}

impl PoolState {
    fn move_to(&mut self, host: usize, connection: &Connection) {
        self.host = host;
        self.server.clone_from(&connection.server);
        self.timeline = connection.timeline;
    }
}

impl Pool {
    pub(crate) fn new(settings: Settings) -> Arc<Self> {
        let state = PoolState {
            idle: VecDeque::new(),
            host: 0,
            server: String::new(),
            timeline: None,
            checked_at: Instant::now(),
        };
        let slots = Arc::new(Semaphore::new(CONNECTIONS_MAX));
        Arc::new(Self {
            settings: Arc::new(settings),
            slots,
            state: Mutex::new(state),
            returned: Notify::new(),
        })
    }

    pub(crate) fn location(&self) -> String {
        self.settings.location()
    }

    fn state(&self) -> MutexGuard<'_, PoolState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits for a connection. The caller must limit the time.
    pub(crate) async fn checkout(self: &Arc<Self>) -> Result<Checkout, Error> {
        let slot = self.slots.clone().acquire_owned().await.expect("the semaphore is never closed");
        let mut checkout = Checkout {
            pool: self.clone(),
            connection: self.take_idle(),
            trusts_others: true,
            _slot: slot,
        };
        if checkout.connection.is_some() {
            self.check_server_if_due();
            return Ok(checkout);
        }

        let connecting = tokio::spawn(async move {
            checkout.connection = Some(checkout.pool.connect_or_reuse().await?);
            Ok(checkout)
        });
        connecting.await.map_err(|stopped| Error::Unusable(stopped.to_string()))?
    }

    async fn next_idle(&self) -> Connection {
        loop {
            if let Some(connection) = self.take_idle() {
                return connection;
            }
            self.returned.notified().await;
        }
    }

    fn take_idle(&self) -> Option<Connection> {
        let PoolState { idle, server, .. } = &mut *self.state();
        idle.retain(|connection| !connection.is_closed() && connection.server == *server);
        idle.pop_front()
    }

    /// Finds out in the background which server the current host is now. A failure changes nothing.
    fn check_server_if_due(self: &Arc<Self>) {
        let mut state = self.state();
        if state.checked_at.elapsed() >= SERVER_CHECK_INTERVAL {
            state.checked_at = Instant::now();
            let host = state.host;
            let pool = self.clone();
            tokio::spawn(async move {
                if let Ok(connection) = pool.connect(host).await {
                    // It replaces an idle one, so that the pool does not grow.
                    let mut state = pool.state();
                    if let Some(oldest) = state.idle.front_mut() {
                        *oldest = connection;
                    }
                }
            });
        }
    }

    /// Tries the current host, then the connections that are in use, and then each other host.
    async fn connect_or_reuse(self: &Arc<Self>) -> Result<Connection, Error> {
        let current = self.state().host;
        let mut failures = match self.connect(current).await {
            Ok(connection) => return Ok(connection),
            Err(failure) => vec![failure],
        };

        // The server may work, and only refuse new connections.
        let has_other_calls = self.slots.available_permits() + 1 < CONNECTIONS_MAX;
        let patience = if has_other_calls { RETURN_WAIT } else { Duration::ZERO };
        if let Ok(connection) = timeout(patience, self.next_idle()).await {
            return Ok(connection);
        }

        for host in (current + 1..self.settings.hosts.len()).chain(0..current) {
            match self.connect(host).await {
                Ok(connection) => return Ok(connection),
                Err(failure) => failures.push(failure),
            }
        }
        Err(Error::Unusable(failures.join("; ")))
    }

    /// Connects to the host with this index, and makes it the current one.
    async fn connect(self: &Arc<Self>, host: usize) -> Result<Connection, String> {
        let hosts = &self.settings.hosts;
        let locate = |failure| match hosts.len() {
            1 => failure,
            _ => format!("{failure} (at {})", hosts[host]),
        };

        let connection = self.open(host).await.map_err(locate)?;
        let is_first = self.state().server.is_empty();
        if is_first {
            self.look_for_newer_primary(host, connection.timeline).await;
        }

        let mut state = self.state();
        if host != state.host && Timeline::supersedes(state.timeline, connection.timeline) {
            let failure = "it was the primary before a failover: to go back to it, stop the newer \
                primary, and restart the members";
            return Err(locate(failure.to_owned()));
        }
        state.move_to(host, &connection);
        Ok(connection)
    }

    /// Moves to any host after `host` that supersedes `timeline`. A host that is slow to respond is
    /// checked in the background.
    async fn look_for_newer_primary(self: &Arc<Self>, host: usize, timeline: Option<Timeline>) {
        let check = |other| {
            let pool = self.clone();
            tokio::spawn(async move {
                let Ok(rival) = pool.open(other).await else { return };
                let mut state = pool.state();
                if Timeline::supersedes(rival.timeline, state.timeline.or(timeline)) {
                    state.move_to(other, &rival);
                }
            })
        };

        let checks = (host + 1..self.settings.hosts.len()).map(check);
        let _ = timeout(RIVAL_WAIT, join_all(checks)).await;
    }

    async fn open(&self, host: usize) -> Result<Connection, String> {
        let limit = self.settings.connect_timeout;
        match timeout(limit, Connection::open(self.settings.clone(), host)).await {
            Ok(opened) => opened.map_err(|error| error.to_string()),
            Err(_) => Err(format!("it accepts no connection within {} s", limit.as_secs())),
        }
    }
}

/// The use of a connection for one call.
pub(crate) struct Checkout {
    pool: Arc<Pool>,
    connection: Option<Connection>,
    /// False during a call, because one that is dropped has usually timed out.
    trusts_others: bool,
    _slot: OwnedSemaphorePermit,
}

impl Checkout {
    pub(crate) fn begin(&mut self) -> &mut Connection {
        self.trusts_others = false;
        self.connection.as_mut().expect("a checkout is handed out with a connection")
    }

    pub(crate) fn finish<T>(mut self, result: Result<T, Error>) -> Result<T, Error> {
        self.trusts_others = !result.as_ref().is_err_and(Error::affects_other_connections);
        if result.is_err() {
            // It may be inside a transaction.
            self.connection = None;
        }
        result
    }
}

impl Drop for Checkout {
    fn drop(&mut self) {
        let mut state = self.pool.state();
        if self.trusts_others {
            state.idle.extend(self.connection.take());
            self.pool.returned.notify_one();
        } else {
            state.idle.clear();
        }
    }
}
