//! Lets a `tenure once` inside a job's script outlast an outage, as a step does.
//!
//! A worker stops its command when the job's lease runs out, because another worker may get the
//! job. But no other worker can begin the same `once`, and stopping it would leave its outcome to a
//! person. So that `once` keeps a connection to its worker open, and the worker ignores the job's
//! deadline meanwhile. The connection also ends if the `once` is killed.
//!
//! The socket is abstract, so it leaves no file behind. Only Linux has such sockets. Elsewhere, and
//! for another user's process, the deadline applies as usual.

use std::future::pending;
use std::sync::Arc;

use tenure_client::Delivery;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinSet;

/// The environment variable with the name of the worker's socket.
pub(crate) const VARIABLE: &str = "TENURE_JOB_SOCKET";

/// The worker's side, for one delivery.
pub(crate) struct Listener {
    pub(crate) name: String,
    socket: Option<UnixListener>,
}

impl Listener {
    pub(crate) fn bind(job: &Delivery) -> Self {
        let name = format!("tenure-{}-{}", job.effect_key(), job.token());
        let socket = UnixListener::bind(format!("\0{name}")).ok();
        Self { name, socket }
    }

    /// Protects the job while any connection is open. Never returns.
    pub(crate) async fn serve<T>(self, job: &Arc<Delivery>) -> T {
        let Some(socket) = self.socket else { return pending().await };
        let own_user = rustix::process::geteuid().as_raw();

        let mut connections = JoinSet::new();
        while let Ok((mut connection, _)) = socket.accept().await {
            while connections.try_join_next().is_some() {}
            if connection.peer_cred().is_ok_and(|peer| peer.uid() == own_user) {
                let job = job.clone();
                connections.spawn(async move { job.protect_during(connection.read_u8()).await });
            }
        }

        // Otherwise later callers would wait in the socket's backlog.
        drop(socket);
        pending().await
    }
}

/// Runs `once` under the protection of the worker that has started this process, if there is one.
pub(crate) async fn protected<T>(once: impl Future<Output = T>) -> T {
    let worker = match std::env::var(VARIABLE) {
        Ok(name) => UnixStream::connect(format!("\0{name}")).await.ok(),
        Err(_) => None,
    };

    let outcome = once.await;

    // The script must not continue before the worker knows whether it still has the job.
    if let Some(mut worker) = worker {
        let _ = worker.shutdown().await;
        let _ = worker.read_u8().await;
    }
    outcome
}
