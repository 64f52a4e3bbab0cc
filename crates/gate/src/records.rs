//! Detects that the idempotency records in Tenure were rolled back while the gate was running.
//!
//! A single member that starts from an old copy of its directory lacks keys, and their requests
//! could run again. The token of an attempt is a revision, so it shows this by falling. The gate
//! then refuses all requests with a key, until it is restarted or an operator restores a backup.
//!
//! A restore is the operator's decision to continue, and keeps the effect keys. It moves the
//! revision far ahead. The client itself refuses a cluster with another id.
//!
//! # Limits
//!
//! The gate only detects this after it has seen a first token.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// A restore skips more revisions than this, unless it follows another one within about an hour.
const RESTORE_GAP: u64 = 1 << 32;

#[derive(Debug, Default)]
pub(crate) struct TokenTracker {
    newest: AtomicU64,
    /// After a rollback, the lowest token that can come from a restore.
    lowest_accepted: AtomicU64,
}

impl TokenTracker {
    /// The newest token seen so far. Read it before requesting an attempt, and pass it to
    /// `observe`.
    pub(crate) fn newest(&self) -> u64 {
        self.newest.load(Relaxed)
    }

    pub(crate) fn are_replaced(&self) -> bool {
        self.newest() < self.lowest_accepted.load(Relaxed)
    }

    /// Remembers a token that was just granted. Returns false if its records were rolled back.
    pub(crate) fn observe(&self, before: u64, token: u64) -> bool {
        if token <= before {
            self.lowest_accepted.fetch_max(before.saturating_add(RESTORE_GAP), Relaxed);
        }
        self.newest.fetch_max(token, Relaxed);
        token >= self.lowest_accepted.load(Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rollback_stops_the_gate_until_a_restore() {
        let tokens = TokenTracker::default();
        let observe = |token| tokens.observe(tokens.newest(), token);
        assert!(observe(500));
        // The responses to concurrent requests may arrive in any order.
        assert!(tokens.observe(500, 503) && tokens.observe(500, 502) && !tokens.are_replaced());
        assert!(!observe(503) && !observe(600) && tokens.are_replaced());
        assert!(observe(1 << 47) && !tokens.are_replaced());
    }
}
