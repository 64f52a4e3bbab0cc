//! Keeps the locks of a backup from other clients while their holders may still trust them.
//!
//! A restore ends all sessions, but a holder only learns that when it reaches the new cluster. So
//! each hold first gets a minimum hold time, which then keeps its lock back like any other.

use crate::entry::reply::ApplyOutput;
use crate::state::Machine;
use crate::tables::locks::{HoldLocation, Lock, LockHold};

impl Machine {
    /// Makes each native lock outlast its session by that session's TTL and its own lock delay.
    /// Call this on a state that is about to be restored.
    pub fn keep_held_locks_back(&mut self) {
        let mut holds = Vec::new();
        for (key, lock) in self.locks.held.iter() {
            match lock {
                Lock::Plain(plain) => holds.push((key.clone(), HoldLocation::Plain, plain.hold())),
                Lock::Wide(wide) => {
                    let live = wide.holds.iter().filter(|(_, hold)| hold.is_live());
                    holds.extend(
                        live.map(|(at, hold)| (key.clone(), HoldLocation::Wide(*at), hold.clone())),
                    );
                }
            }
        }

        // The restore chooses its own revision, and drops all history.
        let revision = self.revision;
        self.system_commit(&mut ApplyOutput::default(), |commit| {
            for (key, found, hold) in holds {
                let ttl_ms = commit.session_attrs(hold.holder.session)?.create.ttl_ms;
                let age_ms = commit.m.stamp.0.saturating_sub(hold.holder.since.0);
                let min_hold_ms = hold.min_hold_ms.max(age_ms + ttl_ms + hold.delay_ms);

                let at = commit.widen(&key, found, &hold.holder);
                commit.set_lock_hold(&key, at, Some(LockHold { min_hold_ms, ..hold }));
            }
            Ok(())
        });
        self.revision = revision;
    }
}
