//! Advice that a route logs once, when a request first shows that it may need a setting.

use std::sync::Once;

use crate::once::idempotent::Replay;
use crate::web::owner::Claim;

/// The advice that one route has given.
#[derive(Debug)]
pub struct Hints {
    guest: Once,
    replay: Once,
}

impl Default for Hints {
    fn default() -> Self {
        Self { guest: Once::new(), replay: Once::new() }
    }
}

impl Hints {
    /// Call this for each request with a key.
    pub fn on_request(&self, claim: &Claim, key: &str) {
        if claim.is_guest() {
            self.guest.call_once(|| {
                tracing::warn!(
                    key,
                    "a guest's key is not a UUID of version 4 or 7, so its retry will get 409 \
                     instead of the response. If such keys are random, describe them in \
                     `random_keys`"
                );
            });
        }
    }

    /// Call this for each replay. `remedy` says how a response can free its key.
    pub fn on_replay(&self, replay: &Replay, remedy: &str) {
        let status = replay.result.status;
        if (300..500).contains(&status) {
            self.replay.call_once(|| {
                tracing::warn!(
                    request = replay.note.split(' ').take(2).collect::<Vec<_>>().join(" "),
                    "a stored {status} is replayed. If that response means that nothing was done, \
                     as after an expired form or login, {remedy}"
                );
            });
        }
    }
}
