//! Shares the slots for running probes among users.
//!
//! A probe of a port that never responds holds its slot until its timeout, so a queue in order of
//! arrival would let one user stop all checks. As in `watch_slots.rs`, a user gets a slot only
//! while it holds fewer than are free: one greedy user gets half of them, and two get a third each.
//! Other probes wait, and a slot that becomes free goes to the user who holds the fewest.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex};

use tokio::sync::oneshot;

use crate::lock;

pub(crate) struct ProbeSlots(Mutex<SlotQueue>);

#[derive(Default)]
struct SlotQueue {
    free: usize,
    arrivals: u64,
    shares: HashMap<Arc<str>, UserSlots>,
    /// The users with waiting probes, by [`UserSlots::position`].
    waiting_users: BTreeMap<(usize, u64), Arc<str>>,
}

/// The slots that one user holds, and its waiting probes by their order of arrival.
#[derive(Default)]
struct UserSlots {
    held: usize,
    waiting: BTreeMap<u64, oneshot::Sender<()>>,
}

/// A slot for one probe. Dropping it frees the slot.
pub(crate) struct ProbeSlot {
    slots: Arc<ProbeSlots>,
    user: Arc<str>,
    arrival: u64,
}

impl ProbeSlots {
    pub(crate) fn new(limit: usize) -> Arc<Self> {
        Arc::new(Self(Mutex::new(SlotQueue { free: limit, ..SlotQueue::default() })))
    }

    /// Waits for a slot. Dropping the future leaves the queue.
    pub(crate) async fn acquire(self: &Arc<Self>, user: &Arc<str>) -> ProbeSlot {
        let (grant, granted) = oneshot::channel();
        let slot = {
            let mut queue = lock(&self.0);
            queue.arrivals += 1;
            let arrival = queue.arrivals;
            queue.change(user, |share| share.waiting.insert(arrival, grant));
            queue.grant();
            ProbeSlot { slots: self.clone(), user: user.clone(), arrival }
        };
        // The sender is dropped when the slot is granted.
        let _ = granted.await;
        slot
    }
}

impl Drop for ProbeSlot {
    fn drop(&mut self) {
        let mut queue = lock(&self.slots.0);
        let freed = queue.change(&self.user, |share| {
            let freed = usize::from(share.waiting.remove(&self.arrival).is_none());
            share.held -= freed;
            freed
        });
        queue.free += freed;
        queue.grant();
    }
}

impl UserSlots {
    /// Orders waiting users: first by the slots that they hold, then by their oldest probe.
    fn position(&self) -> Option<(usize, u64)> {
        self.waiting.first_key_value().map(|(arrival, _)| (self.held, *arrival))
    }
}

impl SlotQueue {
    /// Changes a user's share, and keeps `waiting_users` in order.
    fn change<T>(&mut self, user: &Arc<str>, change: impl FnOnce(&mut UserSlots) -> T) -> T {
        let share = self.shares.entry(user.clone()).or_default();
        if let Some(position) = share.position() {
            self.waiting_users.remove(&position);
        }
        let result = change(share);
        if let Some(position) = share.position() {
            self.waiting_users.insert(position, user.clone());
        } else if share.held == 0 {
            self.shares.remove(user);
        }
        result
    }

    fn grant(&mut self) {
        while let Some((&(held, _), user)) = self.waiting_users.first_key_value()
            && held < self.free
        {
            self.change(&user.clone(), |share| {
                share.waiting.pop_first();
                share.held += 1;
            });
            self.free -= 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn greedy_users_leave_slots_for_others_and_a_free_slot_goes_to_the_smallest_share() {
        let slots = ProbeSlots::new(8);
        let [eve, bob, ann, joe, kim] = ["eve", "bob", "ann", "joe", "kim"].map(Arc::<str>::from);
        let all =
            |user| std::iter::from_fn(|| slots.acquire(user).now_or_never()).collect::<Vec<_>>();
        let mut held = [&eve, &bob, &ann, &joe].map(all);
        assert_eq!(held.each_ref().map(Vec::len), [4, 2, 1, 1]);
        let mut earlier = slots.acquire(&eve).boxed();
        let mut later = slots.acquire(&kim).boxed();
        assert!((&mut earlier).now_or_never().is_none() && (&mut later).now_or_never().is_none());
        held[0].pop();
        assert!((&mut earlier).now_or_never().is_none());
        assert!(later.now_or_never().is_some());
        // A probe that is cancelled after its grant frees the slot too.
        drop((held, earlier));
        let queue = lock(&slots.0);
        assert_eq!((queue.free, queue.shares.len(), queue.waiting_users.len()), (8, 0, 0));
    }
}
