//! Detects outages, so that programs can show their users why nothing is happening.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use tokio::sync::watch;

/// How long an outage must last to be reported, so that a restart or an election goes unreported.
const REPORTED_AFTER: Duration = Duration::from_secs(1);

/// The callback of [`crate::ClientOptions::on_outage`]. It is called with the reason when an outage
/// begins, and with `None` when it is over.
pub(crate) type Listener = fn(Option<&str>);

/// The current outage, if there is one.
#[derive(Debug)]
pub(crate) struct Outage {
    listener: Option<Listener>,
    reported_after: Duration,
    current: Mutex<Option<OutageStart>>,
    /// The reason for the outage, from the first failure until the next response. Only set if there
    /// is no listener.
    reason: watch::Sender<Option<String>>,
}

#[derive(Debug)]
struct OutageStart {
    first: Instant,
    is_reported: bool,
}

impl Outage {
    pub(crate) fn new(listener: Option<Listener>) -> Self {
        Self {
            listener,
            reported_after: REPORTED_AFTER,
            current: Mutex::new(None),
            reason: watch::Sender::default(),
        }
    }

    /// Subscribes to the reason for the current outage. It is only set if the client has no
    /// listener.
    pub(crate) fn unreported(&self) -> watch::Receiver<Option<String>> {
        self.reason.subscribe()
    }

    /// Records that no endpoint responded to a request.
    pub(crate) fn record_failure(&self, reason: &str) {
        let Some(listener) = self.listener else {
            self.reason.send_replace(Some(reason.to_owned()));
            return;
        };
        let mut current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        let since = current
            .get_or_insert_with(|| OutageStart { first: Instant::now(), is_reported: false });
        if !since.is_reported && since.first.elapsed() >= self.reported_after {
            since.is_reported = true;
            listener(Some(reason));
        }
    }

    /// Records that an endpoint responded, which ends the outage.
    pub(crate) fn record_success(&self) {
        let Some(listener) = self.listener else {
            self.reason.send_if_modified(|reason| reason.take().is_some());
            return;
        };
        let ended = self.current.lock().unwrap_or_else(PoisonError::into_inner).take();
        if ended.is_some_and(|since| since.is_reported) {
            listener(None);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicUsize, Ordering};

    static BEGAN: AtomicUsize = AtomicUsize::new(0);
    static ENDED: AtomicUsize = AtomicUsize::new(0);

    #[test]
    fn the_start_and_end_of_an_outage_are_each_reported_once() {
        let mut outage = Outage::new(Some(|reason| {
            if reason.is_some() { &BEGAN } else { &ENDED }.fetch_add(1, Ordering::Relaxed);
        }));
        let reported = || (BEGAN.load(Ordering::Relaxed), ENDED.load(Ordering::Relaxed));
        outage.reported_after = Duration::from_secs(3_600);
        outage.record_failure("refused");
        outage.record_success();
        assert_eq!(reported(), (0, 0), "a short outage is not reported");
        outage.reported_after = Duration::ZERO;
        (0..3).for_each(|_| outage.record_failure("refused"));
        assert_eq!(reported(), (1, 0));
        outage.record_success();
        outage.record_success();
        assert_eq!(reported(), (1, 1));
    }
}
