//! Shares a limited number of slots for open watches and long polls among callers.
//!
//! A caller gets a slot only while it holds fewer than are free. So a single greedy caller gets
//! half of them, two get a third each, and a slot always remains for the next caller.
//! `memory_budget.rs` shares memory among connections in the same way.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use crate::lock;

/// The owner of watch slots: a user across all its connections, or a single connection if callers
/// need not log in.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum SlotOwner {
    User(Box<str>),
    Connection(Option<SocketAddr>),
}

#[derive(Debug)]
pub(crate) struct WatchSlots {
    limit: usize,
    in_use: Mutex<SlotCounts>,
}

#[derive(Debug, Default)]
struct SlotCounts {
    all: usize,
    by_owner: HashMap<SlotOwner, usize>,
}

/// A slot for one watch stream or long poll. Dropping it frees the slot.
#[derive(Debug)]
pub(crate) struct WatchSlot {
    slots: Arc<WatchSlots>,
    owner: SlotOwner,
}

/// The caller cannot get another watch slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WatchLimitExceeded {
    pub limit: usize,
    /// The number of slots that the caller holds.
    pub own: usize,
}

impl WatchSlots {
    pub(crate) fn new(limit: usize) -> Arc<Self> {
        Arc::new(Self { limit, in_use: Mutex::default() })
    }

    pub(crate) fn in_use(&self) -> usize {
        lock(&self.in_use).all
    }

    pub(crate) fn acquire(
        self: &Arc<Self>,
        owner: SlotOwner,
    ) -> Result<WatchSlot, WatchLimitExceeded> {
        let mut in_use = lock(&self.in_use);
        let own = in_use.by_owner.get(&owner).copied().unwrap_or(0);
        if own >= self.limit.saturating_sub(in_use.all) {
            return Err(WatchLimitExceeded { limit: self.limit, own });
        }
        in_use.all += 1;
        in_use.by_owner.insert(owner.clone(), own + 1);
        drop(in_use);
        Ok(WatchSlot { slots: self.clone(), owner })
    }
}

impl Drop for WatchSlot {
    fn drop(&mut self) {
        let mut in_use = lock(&self.slots.in_use);
        in_use.all -= 1;
        if let Some(own) = in_use.by_owner.get_mut(&self.owner) {
            *own -= 1;
            if *own == 0 {
                in_use.by_owner.remove(&self.owner);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_caller_gets_half_and_leaves_slots_for_others() {
        let slots = WatchSlots::new(10);
        let user = |name: &str| SlotOwner::User(name.into());
        let all = |name| std::iter::from_fn(|| slots.acquire(user(name)).ok()).collect::<Vec<_>>();
        let greedy = all("greedy");
        let modest = all("modest");
        assert_eq!((greedy.len(), modest.len()), (5, 3));
        assert_eq!(
            slots.acquire(user("greedy")).unwrap_err(),
            WatchLimitExceeded { limit: 10, own: 5 }
        );
        let _last = [slots.acquire(user("a")).unwrap(), slots.acquire(user("b")).unwrap()];
        assert_eq!(slots.acquire(user("c")).unwrap_err(), WatchLimitExceeded { limit: 10, own: 0 });
        drop(greedy);
        assert_eq!(slots.in_use(), 5);
        slots.acquire(user("greedy")).unwrap();
    }
}
