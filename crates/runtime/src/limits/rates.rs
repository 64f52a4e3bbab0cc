//! Limits how many requests per second a namespace may send to this member.
//!
//! A namespace may send a second's worth of requests at once, so short bursts are fine. The only
//! state for each namespace is the time up to which it has used its allowance.

use std::collections::HashMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use tenure_machine::NamespaceId;

use crate::lock;

const BURST: Duration = Duration::from_secs(1);
/// When more namespaces than this are tracked, the idle ones are removed.
const TRACKED_MAX: usize = 1_000;

#[derive(Debug, Default)]
pub(crate) struct RateLimiter(Mutex<HashMap<NamespaceId, Instant>>);

impl RateLimiter {
    /// Counts a request. If it exceeds the rate, the error is how long to wait.
    pub(crate) fn take(
        &self,
        namespace: NamespaceId,
        per_second: u64,
        now: Instant,
    ) -> Result<(), Duration> {
        let mut used = lock(&self.0);
        if used.len() > TRACKED_MAX {
            used.retain(|_, until| *until > now);
        }
        let until = used.entry(namespace).or_insert(now);
        let next = (*until).max(now) + BURST / u32::try_from(per_second).unwrap_or(u32::MAX).max(1);
        match next.saturating_duration_since(now + BURST) {
            Duration::ZERO => {
                *until = next;
                Ok(())
            }
            early => Err(early),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_one_second_burst_is_allowed_and_then_the_rate() {
        let rates = RateLimiter::default();
        let start = Instant::now();
        let taken = |namespace, at_ms: u64, tries: u32| {
            let now = start + Duration::from_millis(at_ms);
            (0..tries).filter(|_| rates.take(NamespaceId(namespace), 100, now).is_ok()).count()
        };
        assert_eq!(taken(1, 0, 500), 100);
        assert_eq!(rates.take(NamespaceId(1), 100, start), Err(Duration::from_millis(10)));
        assert_eq!(taken(2, 0, 500), 100, "each has its own");
        assert_eq!(taken(1, 50, 500), 5);
        assert_eq!(taken(1, 10_000, 500), 100, "unused requests are not saved");
    }
}
