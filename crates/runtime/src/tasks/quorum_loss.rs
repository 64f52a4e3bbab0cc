//! Ends streams and blocking calls when this member loses quorum. Also ends streams at shutdown.
//!
//! A partitioned member learns of no changes, so its clients would wait forever. After three
//! election timeouts without a leader, their streams and waits end with an error, and they can
//! continue at another member. As in etcd, an etcd stream ends only if its client asked for that
//! (`hasleader`).
//!
//! Streams end even if the driver is stuck. A wait ends with an unknown outcome, because the
//! cluster may have completed it in the meantime. A retry with the same request id keeps its
//! position in the queue.

use std::time::Duration;

use tenure_replica::{AdmissionError, Status};
use tokio::sync::watch;

use crate::Context;
use crate::driver::handle::{Handle, RequestError};
use crate::driver::identity::LastContact;

/// How many consecutive checks must find no leader before streams are closed. Reopening streams
/// costs more than waiting for an election.
const MISSED_CHECKS_MAX: u32 = 3;

/// Whether this member can serve streams.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ServiceState {
    #[default]
    Normal,
    /// The majority is lost. Holds the last contact with the cluster before the loss.
    WithoutMajority(LastContact),
    /// The server is stopping.
    Ending,
}

/// Notifies one stream when it has to end.
pub struct Interruption(watch::Receiver<ServiceState>);

impl Interruption {
    pub fn of(handle: &Handle) -> Self {
        // Check now whether the quorum is restored, because the next periodic check may be up to an
        // election timeout away.
        let contact = handle.identity.contact();
        handle.service.send_if_modified(|service| {
            let is_back = matches!(service, ServiceState::WithoutMajority(last) if contact > *last);
            if is_back {
                *service = ServiceState::Normal;
            }
            is_back
        });
        Self(handle.service.subscribe())
    }

    /// Returns when the majority is lost or the server stops, or at once if that has happened.
    pub async fn wait(&mut self) -> RequestError {
        match self.0.wait_for(|service| *service != ServiceState::Normal).await.as_deref() {
            Ok(ServiceState::WithoutMajority(_)) => RequestError::Refused(AdmissionError::NoQuorum),
            _ => RequestError::Stopping,
        }
    }

    /// Returns when the server stops.
    pub async fn wait_for_shutdown(&mut self) {
        // An error means that the server has already stopped.
        drop(self.0.wait_for(|service| *service == ServiceState::Ending).await);
    }
}

/// True if this member knows a leader that a majority follows.
pub fn has_majority(status: &Status) -> bool {
    status.leader.is_some() && status.has_quorum_contact
}

/// Checks regularly whether there is a leader, until the server ends.
pub async fn watch_leader(context: Context) {
    let mut missed = 0;
    loop {
        tokio::time::sleep(Duration::from_millis(context.settings.election_ms)).await;
        let contact = context.identity.contact();
        missed = if context.has_leader() { 0 } else { missed + 1 };
        let now = if missed >= MISSED_CHECKS_MAX {
            ServiceState::WithoutMajority(contact)
        } else {
            ServiceState::Normal
        };
        let has_changed = context.service.send_if_modified(|service| {
            *service != ServiceState::Ending && std::mem::replace(service, now) != now
        });
        if has_changed && now != ServiceState::Normal {
            tracing::warn!(
                "this member has lost the majority: its open watches and waits end, and clients \
                 must use another member"
            );
            context.handle.fail_pending_writes().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tenure_machine::LogTime;

    use super::*;
    use crate::clock::now;

    #[test]
    fn a_stream_is_served_as_soon_as_the_majority_is_back() {
        let (handle, _queue) = Handle::without_driver(1);
        let is_ended = || Interruption::of(&handle).wait().now_or_never().is_some();
        handle.service.send_replace(ServiceState::WithoutMajority(handle.identity.contact()));
        assert!(is_ended());
        handle.identity.advance(1, 1, LogTime(0), Some(now()));
        assert!(!is_ended());
    }
}
