//! Detects at once that a session has ended, or that a lock was taken away.
//!
//! A session finds out both by itself, but only after up to a third of its TTL. So the client
//! watches its sessions and locks, except very short ones. Each change is only a hint to read the
//! current state.
//!
//! A client watches only a limited number of sessions and locks ([`Client::watch_permit`]).

use std::time::Duration;

use tokio::sync::SemaphorePermit;
use tokio::time::{Instant, sleep, timeout_at};

use crate::transport::client::Client;
use crate::transport::error::Code;
use crate::transport::object_watch::ObjectWatch;

/// Sessions and locks that end within this time are not watched.
const WATCH_DELAY: Duration = Duration::from_millis(300);
/// Changes within this interval cause only one read of the state.
const DEBOUNCE: Duration = Duration::from_millis(150);
/// Pause between attempts to open the watch.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// The pause between attempts if this client has no permission to watch. The client works without
/// the watch, and each attempt adds a refusal to the logs.
const DENIED_RETRY_DELAY: Duration = Duration::from_secs(600);

/// Reports when to read the state of a session or lock again.
pub(crate) struct Hints<'a> {
    client: &'a Client,
    kind: &'static str,
    name: String,
    permit: Option<SemaphorePermit<'a>>,
    changes: Option<ObjectWatch>,
}

impl<'a> Hints<'a> {
    pub(crate) fn of(client: &'a Client, kind: &'static str, name: impl Into<String>) -> Self {
        Self { client, kind, name: name.into(), permit: None, changes: None }
    }

    /// Waits until the state should be read again: after a change, or after opening a new watch,
    /// which may have missed changes.
    pub(crate) async fn next(&mut self) {
        if self.permit.is_none() {
            sleep(WATCH_DELAY).await;
            self.permit = self.client.watch_permit().await;
        }
        loop {
            if let Some(changes) = &mut self.changes {
                if let Some(Ok(_)) = changes.next().await {
                    let until = Instant::now() + DEBOUNCE;
                    while let Ok(Some(Ok(_))) = timeout_at(until, changes.next()).await {}
                    return;
                }
                self.changes = None;
                sleep(RETRY_DELAY).await;
            }
            match self.client.watch_objects(self.kind).name(self.name.as_str()).await {
                Ok(changes) => {
                    self.changes = Some(changes);
                    return;
                }
                Err(error) if error.code() == Some(Code::Denied) => sleep(DENIED_RETRY_DELAY).await,
                Err(_) => sleep(RETRY_DELAY).await,
            }
        }
    }
}
