//! The connections of one member. General pools lack the three rules that matter here.
//!
//! - A connection that works is kept. So no call fails while a password is being rotated, and the
//!   file and the database disagree.
//! - If a connection breaks, hangs or has become read-only, all idle ones are closed too. The same
//!   happens when a new connection reaches another server.
//! - Connecting continues after its caller has given up. A lookup only waits for a second, so a
//!   slow handshake would otherwise never finish.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use crate::connection::{Connection, Error};
use crate::settings::Settings;

/// Lookups, results, probes and copies need one connection each, and queries three. One more is
/// opened now and then to check the server.
const CONNECTIONS_MAX: usize = 7;
/// After a failover, the old server may still respond, although its name has moved on.
const SERVER_CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// If no new connection can be opened, how long a call waits for one that is in use.
const RETURN_WAIT: Duration = Duration::from_millis(500);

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
    checked_at: Instant,
}

impl Pool {
    pub(crate) fn new(settings: Settings) -> Arc<Self> {
        let state = PoolState {
            idle: VecDeque::new(),
            host: 0,
            server: String::new(),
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
            let last_host = checkout.pool.state().host;
            let connection = match checkout.pool.connect(last_host).await {
                Ok(connection) => connection,
                Err(error) => {
                    timeout(RETURN_WAIT, checkout.pool.next_idle()).await.map_err(|_| error)?
                }
            };
            checkout.connection = Some(connection);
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

    /// Finds out in the background which server the URL leads to now. A failure changes nothing.
    fn check_server_if_due(self: &Arc<Self>) {
        let mut state = self.state();
        if state.checked_at.elapsed() >= SERVER_CHECK_INTERVAL {
            state.checked_at = Instant::now();
            let pool = self.clone();
            tokio::spawn(async move {
                if let Ok(connection) = pool.connect(0).await {
                    // It replaces an idle one, so that the pool does not grow.
                    let mut state = pool.state();
                    if let Some(oldest) = state.idle.front_mut() {
                        *oldest = connection;
                    }
                }
            });
        }
    }

    /// Tries each host once, beginning with the index `first`.
    async fn connect(&self, first: usize) -> Result<Connection, Error> {
        let Settings { hosts, connect_timeout, .. } = &*self.settings;
        let mut failures = Vec::new();

        for host in (first..hosts.len()).chain(0..first) {
            let failure = match timeout(
                *connect_timeout,
                Connection::open(self.settings.clone(), host),
            )
            .await
            {
                Ok(Ok(connection)) => {
                    let mut state = self.state();
                    state.host = host;
                    state.server.clone_from(&connection.server);
                    return Ok(connection);
                }
                Ok(Err(error)) => error.to_string(),
                Err(_) => {
                    format!("it accepts no connection within {} s", connect_timeout.as_secs())
                }
            };
            failures.push(if hosts.len() == 1 {
                failure
            } else {
                format!("{failure} (at {})", hosts[host])
            });
        }
        Err(Error::Unusable(failures.join("; ")))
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
