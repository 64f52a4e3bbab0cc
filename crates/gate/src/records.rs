//! Detects that the idempotency records in Tenure were deleted or replaced while the gate was
//! running.
//!
//! If they were emptied or restored from a backup, keys are missing, and their requests could run
//! again. So the gate refuses all requests with a key until it is restarted.
//!
//! # How it works
//!
//! The token of an attempt is a revision, which grows with each change. A new cluster starts at 1
//! again. A restored one starts at 2^20 times the number of seconds since 2020, which normal
//! operation never reaches. So a token that is too low or too high for its time shows that the
//! records were replaced.
//!
//! # Limits
//!
//! The gate only detects this after it has seen a first token.

use std::sync::{Mutex, PoisonError};

use tenure_client::BootTime;

/// An upper bound on the number of revisions that a cluster can create per second.
const REVISIONS_PER_SECOND: u64 = 1 << 20;
/// The tolerance for clock skew between machines.
const SLACK_SECONDS: u64 = 60;

/// The token of the newest idempotency attempt that this gate was granted, and when it was seen.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NewestToken {
    token: u64,
    at: BootTime,
}

#[derive(Debug, Default)]
pub(crate) struct TokenTracker {
    newest: Mutex<Option<NewestToken>>,
}

impl TokenTracker {
    /// The newest token seen so far. Read it before requesting an attempt, and pass it to
    /// `observe`.
    pub(crate) fn newest(&self) -> Option<NewestToken> {
        *self.newest.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// True if the idempotency records were deleted or replaced. This never becomes false again.
    pub(crate) fn are_replaced(&self) -> bool {
        self.newest().is_some_and(|newest| newest.token == u64::MAX)
    }

    /// Remembers a token that was just granted. Returns false if it is too low or too high to
    /// follow `before`, which means that the idempotency records were replaced.
    pub(crate) fn observe(&self, before: Option<NewestToken>, token: u64, now: BootTime) -> bool {
        let fits = before.is_none_or(|before| {
            let seconds = now.since(before.at).as_secs() + SLACK_SECONDS;
            let highest = before.token.saturating_add(seconds.saturating_mul(REVISIONS_PER_SECOND));
            before.token < token && token <= highest
        });
        let seen = NewestToken { token: if fits { token } else { u64::MAX }, at: now };
        let mut newest = self.newest.lock().unwrap_or_else(PoisonError::into_inner);
        if newest.is_none_or(|newest| newest.token < seen.token) {
            *newest = Some(seen);
        }
        fits
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn replaced_records_are_detected() {
        let at = |seconds| BootTime::from_boot(Duration::from_secs(seconds));
        let known = || {
            let known = TokenTracker::default();
            assert!(known.observe(None, 500, at(0)));
            assert!(known.observe(known.newest(), 501, at(1)));
            known
        };
        let same = known();
        // The responses to concurrent requests may arrive in any order.
        let before = same.newest();
        assert!(same.observe(before, 503, at(2)) && same.observe(before, 502, at(2)));
        assert!(same.observe(same.newest(), 50_000_000, at(3)));
        assert!(!same.are_replaced());
        for other in [2, 501, 1 << 47] {
            let known = known();
            assert!(!known.observe(known.newest(), other, at(3_600)), "{other}");
            assert!(known.are_replaced() && !known.observe(known.newest(), 600, at(3_601)), "it stays so");
        }
    }
}
