//! Counts the responses that callers have not read yet, for each connection.
//!
//! `h2` gets at most about [`GIVEN_MAX`] bytes of a connection's answers that the socket has not
//! taken; the rest waits with its call. The lists of records behind long responses may take
//! [`TURNS_BYTES`] for each connection. A further range waits for its turn without its list, and is
//! read again then. A small response costs two additions here, no lock and no allocation.
//!
//! A single task gives and writes all answers of a connection.

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::sync::Semaphore;

use crate::limits::account::{Held, SMALL, Share, Spent, What};
use crate::lock;

/// The most that `h2` may hold for one connection.
const GIVEN_MAX: usize = 2 << 20;
/// This much of it needs no entry in the account.
const GIVEN_FREE: usize = 128 << 10;
/// What `h2` needs for a stream whose response waits, as measured.
const STREAM_BYTES: usize = 2 << 10;

/// The limit of wakers for streams that wait for room: several times the number of streams.
const WAITING_MAX: usize = 1 << 16;

/// The limit for all lists of records of one connection.
const TURNS_BYTES: usize = 32 << 20;
/// They are counted in units of this size.
const TURN_UNIT: usize = 4 << 10;
/// A list that found no room is tried again after this time.
const ROOM_AGAIN: Duration = Duration::from_millis(100);
/// A range that has not had its turn after this time is refused.
const TURN_WAIT: Duration = Duration::from_secs(30);

/// The unread responses of one connection.
#[derive(Debug)]
pub(crate) struct Unread {
    /// Bytes that `h2` got and the socket has not taken.
    given: AtomicUsize,
    /// Whether the account has an entry for them.
    is_held: AtomicBool,
    /// Whether everything was sent at some moment since the last check.
    was_none: AtomicBool,
    /// Whether anything was sent since the last check.
    has_moved: AtomicBool,
    /// Whether the socket takes no data at the moment.
    is_blocked: AtomicBool,
    /// Counts the pieces of answers for which callers have made room.
    taken: AtomicU64,
    waiting: Mutex<Vec<std::task::Waker>>,
    is_awaited: AtomicBool,
    turns: Semaphore,
}

impl Default for Unread {
    fn default() -> Self {
        Self {
            given: AtomicUsize::new(0),
            is_held: AtomicBool::new(false),
            was_none: AtomicBool::new(false),
            has_moved: AtomicBool::new(false),
            is_blocked: AtomicBool::new(false),
            taken: AtomicU64::new(0),
            waiting: Mutex::default(),
            is_awaited: AtomicBool::new(false),
            turns: Semaphore::new(TURNS_BYTES / TURN_UNIT),
        }
    }
}

impl Unread {
    pub(crate) fn set_blocked(&self, is_blocked: bool) {
        if self.is_blocked.load(Ordering::Relaxed) != is_blocked {
            self.is_blocked.store(is_blocked, Ordering::Relaxed);
        }
    }

    pub(crate) fn is_blocked(&self) -> bool {
        self.is_blocked.load(Ordering::Relaxed)
    }

    /// True if `h2` has answers that it cannot send.
    pub(crate) fn is_any(&self) -> bool {
        self.given.load(Ordering::Relaxed) > 0
    }

    /// True if everything was sent at some moment since the last call.
    pub(crate) fn was_none(&self) -> bool {
        self.was_none.swap(false, Ordering::Relaxed)
    }

    /// True if anything was sent since the last call.
    pub(crate) fn has_moved(&self) -> bool {
        self.has_moved.swap(false, Ordering::Relaxed)
    }

    /// Increases with each piece of a response for which a caller has made room.
    pub(crate) fn taken(&self) -> u64 {
        self.taken.load(Ordering::Relaxed)
    }

    pub(crate) fn note_taken(&self) {
        self.taken.fetch_add(1, Ordering::Relaxed);
    }

    /// Ready when `h2` may be given the next piece of a long response.
    pub(crate) fn poll_room(&self, cx: &Context<'_>) -> Poll<()> {
        if self.given.load(Ordering::Relaxed) < GIVEN_MAX {
            return Poll::Ready(());
        }
        let mut waiting = lock(&self.waiting);
        // A stream that was woken for another reason adds another waker. If there are too many, all
        // streams are woken and start again.
        let before = if waiting.len() < WAITING_MAX { Vec::new() } else { std::mem::take(&mut *waiting) };
        waiting.push(cx.waker().clone());
        drop(waiting);
        self.is_awaited.store(true, Ordering::Relaxed);
        before.into_iter().for_each(std::task::Waker::wake);
        Poll::Pending
    }

    fn wake_all(&self) {
        self.is_awaited.store(false, Ordering::Relaxed);
        let waiting = std::mem::take(&mut *lock(&self.waiting));
        waiting.into_iter().for_each(std::task::Waker::wake);
    }
}

/// Bytes that `h2` holds until this is dropped.
#[derive(Debug)]
pub(crate) struct Given {
    share: Arc<Share>,
    bytes: usize,
}

impl Given {
    pub(crate) fn new(share: Arc<Share>, len: usize) -> Self {
        let bytes = len + STREAM_BYTES;
        share.unread.given.fetch_add(bytes, Ordering::Relaxed);
        Self { share, bytes }
    }
}

impl Drop for Given {
    fn drop(&mut self) {
        let unread = &self.share.unread;
        let left = unread.given.fetch_sub(self.bytes, Ordering::Relaxed) - self.bytes;
        unread.has_moved.store(true, Ordering::Relaxed);
        if left == 0 {
            unread.was_none.store(true, Ordering::Relaxed);
            if unread.is_held.load(Ordering::Relaxed) && unread.is_held.swap(false, Ordering::Relaxed) {
                self.share.give_back(What::Answer, GIVEN_MAX);
            }
        }
        if left < GIVEN_MAX / 2 && unread.is_awaited.load(Ordering::Relaxed) {
            unread.wake_all();
        }
    }
}

impl Share {
    /// True if `h2` may get a response whole, without asking whether the caller has room for it.
    pub(crate) fn takes_whole(&self, len: usize) -> bool {
        let given = self.unread.given.load(Ordering::Relaxed) + len + STREAM_BYTES;
        len <= SMALL && (given <= GIVEN_FREE || (given <= GIVEN_MAX && self.may_give_more()))
    }

    fn may_give_more(&self) -> bool {
        if self.unread.is_held.load(Ordering::Relaxed) {
            return true;
        }
        let is_held = self.take(What::Answer, GIVEN_MAX).is_ok();
        self.unread.is_held.store(is_held, Ordering::Relaxed);
        is_held
    }

    /// The turn of a long response that keeps this many bytes, unless it has to wait.
    pub(crate) fn try_turn(self: &Arc<Self>, bytes: usize) -> Option<Turn> {
        if !self.has_room(bytes) {
            return None;
        }
        let units = units(bytes);
        self.unread.turns.try_acquire_many(units).ok()?.forget();
        // If this is dropped, it gives the units back.
        let units = TurnUnits { share: self.clone(), units };
        Some(Turn { held: self.hold(What::Answer, bytes).ok()?, _units: units })
    }

    /// Waits for the turn of a long response, and until there is room for it. The responses of one
    /// connection get their turns in order.
    pub(crate) async fn turn(self: &Arc<Self>, bytes: usize) -> Result<Turn, NoTurn> {
        let units = units(bytes);
        let turn = async {
            // The semaphore is never closed.
            if let Ok(permit) = self.unread.turns.acquire_many(units).await {
                permit.forget();
            }
            let units = TurnUnits { share: self.clone(), units };
            while !self.has_room(bytes) {
                tokio::time::sleep(ROOM_AGAIN).await;
            }
            Ok(Turn { held: self.hold(What::Answer, bytes)?, _units: units })
        };
        tokio::time::timeout(TURN_WAIT, turn).await.unwrap_or(Err(NoTurn::TooLate))
    }
}

/// A single response may be larger than the limit.
fn units(bytes: usize) -> u32 {
    (bytes.min(TURNS_BYTES).div_ceil(TURN_UNIT)) as u32
}

/// A long response did not get its turn.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NoTurn {
    #[error("too many long responses were not read, on this connection or by others: read them, or try again")]
    TooLate,
    #[error(transparent)]
    Spent(#[from] Spent),
}

/// Allows a list of records to stay in memory until its caller has read it.
#[derive(Debug)]
pub(crate) struct Turn {
    pub(crate) held: Held,
    _units: TurnUnits,
}

#[derive(Debug)]
struct TurnUnits {
    share: Arc<Share>,
    units: u32,
}

impl Drop for TurnUnits {
    fn drop(&mut self) {
        self.share.unread.turns.add_permits(self.units as usize);
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;
    use crate::limits::account::Account;

    #[test]
    fn small_answers_are_given_until_nobody_reads_them() {
        let account = Account::new(64 << 20);
        let share = account.share();
        let mut given = Vec::new();
        while share.takes_whole(1_000) {
            given.push(Given::new(share.clone(), 1_000));
        }
        assert!((GIVEN_MAX / 2..=GIVEN_MAX).contains(&(given.len() * (1_000 + STREAM_BYTES))), "{}", given.len());
        assert_eq!(account.held(), GIVEN_MAX);
        let big = Given::new(share.clone(), GIVEN_MAX);
        let cx = Context::from_waker(Waker::noop());
        assert!(share.unread.poll_room(&cx).is_pending() && !share.unread.was_none());
        drop((big, given));
        assert!(share.unread.poll_room(&cx).is_ready());
        assert!(share.unread.was_none() && !share.unread.is_any());
        assert_eq!(account.held(), 0);
        assert!(!share.takes_whole(SMALL + 1));
    }

    #[tokio::test]
    async fn long_answers_take_turns() {
        let share = Account::new(usize::MAX).share();
        let first = share.try_turn(TURNS_BYTES * 2).expect("a single one has its turn, however large");
        assert!(share.try_turn(1).is_none());
        let other = share.clone();
        let waits = tokio::spawn(async move { other.turn(1).await.is_ok() });
        drop(first);
        assert!(waits.await.unwrap());
        assert!(share.try_turn(TURNS_BYTES).is_some());
    }
}
