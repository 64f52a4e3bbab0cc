//! Counts the memory that callers make this member use besides the state: requests that arrive,
//! answers on their way, and the backlogs of watchers.
//!
//! All of it together stays below one limit. A connection may hold as much as is still free, and no
//! more. So a single greedy connection gets half of the limit, two get a third each, and there is
//! always room for the next one. (This is the dynamic threshold of Choudhury and Hahne, 1998, which
//! switches use for their buffers.) Watches leave some room for the requests and answers of the
//! same connection.
//!
//! Memory is given back when its [`Held`] is dropped, even if that happens because a call is
//! dropped.
//!
//! Small things that exist for a moment are not counted: an entry for every put would cost more
//! than it protects. Connections and calls have limits of their own.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::limits::unread::Unread;
use crate::limits::untaken::Untaken;
use crate::metrics::{Counter, Exposition};

/// Less than this is not worth an entry in the account.
pub(crate) const SMALL: usize = 16 << 10;

/// What the memory is used for, as the metrics name it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum What {
    Request,
    Answer,
    Watch,
}

impl What {
    const ALL: [(Self, &'static str); 3] =
        [(Self::Request, "request"), (Self::Answer, "answer"), (Self::Watch, "watch")];
}

/// The account of the process.
#[derive(Debug)]
pub(crate) struct Account {
    limit: usize,
    held: [AtomicUsize; What::ALL.len()],
    refused: [Counter; What::ALL.len()],
}

/// The part of one connection in the account.
#[derive(Debug)]
pub(crate) struct Share {
    account: Arc<Account>,
    held: AtomicUsize,
    pub(crate) unread: Unread,
    pub(crate) untaken: Untaken,
}

/// Memory that is reserved for a connection until this is dropped.
#[derive(Debug)]
pub(crate) struct Held {
    share: Arc<Share>,
    what: What,
    bytes: usize,
}

/// No more memory can be reserved for this connection now.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the server already holds {by_connection} bytes for this connection and has no room for more: read the responses, or request less at a time"
)]
pub struct Spent {
    pub(crate) by_connection: usize,
    pub(crate) limit: usize,
}

impl Account {
    pub(crate) fn new(limit: usize) -> Arc<Self> {
        Arc::new(Self { limit, held: Default::default(), refused: Default::default() })
    }

    /// The part of a new connection.
    pub(crate) fn share(self: &Arc<Self>) -> Arc<Share> {
        Arc::new(Share {
            account: self.clone(),
            held: AtomicUsize::new(0),
            unread: Unread::default(),
            untaken: Untaken::default(),
        })
    }

    /// All memory that is reserved now.
    pub(crate) fn held(&self) -> usize {
        self.held.iter().map(|held| held.load(Ordering::Relaxed)).sum()
    }

    pub(crate) fn metrics(&self, out: &mut Exposition) {
        let help = "Limit of the memory used for clients besides the state (--memory-buffer-limit).";
        out.gauge("tenure_buffer_limit_bytes", help, &[], self.limit as f64);
        for (what, name) in What::ALL {
            let help = "Memory used for clients besides the state: requests, answers, and backlogs of watchers.";
            let held = self.held[what as usize].load(Ordering::Relaxed);
            out.gauge("tenure_buffer_bytes", help, &[("what", name)], held as f64);
        }
        for (what, name) in What::ALL {
            let help = "Requests refused and streams ended because clients used too much memory.";
            let refused = self.refused[what as usize].get();
            out.counter("tenure_buffer_refused_total", help, &[("what", name)], refused as f64);
        }
    }
}

impl Share {
    /// A part of an account without a limit, for calls within this process.
    pub(crate) fn of_nobody() -> Arc<Self> {
        Account::new(usize::MAX).share()
    }

    /// True if more than half of the account is in use.
    pub(crate) fn is_scarce(&self) -> bool {
        self.account.held() > self.account.limit / 2
    }

    pub(crate) fn hold(self: &Arc<Self>, what: What, bytes: usize) -> Result<Held, Spent> {
        let mut held = Held { share: self.clone(), what, bytes: 0 };
        held.resize(bytes)?;
        Ok(held)
    }

    /// Reserves `bytes`, but only if three times as much is free: sending them needs the rest.
    /// Otherwise all streams that have something to send could wait for each other.
    pub(crate) fn hold_in_hand(self: &Arc<Self>, bytes: usize) -> Result<Held, Spent> {
        let mut held = self.hold(What::Watch, 3 * bytes)?;
        held.resize(bytes)?;
        Ok(held)
    }

    /// True if this many more bytes can be reserved now.
    pub(crate) fn has_room(&self, more: usize) -> bool {
        let free = self.account.limit.saturating_sub(self.account.held());
        self.held.load(Ordering::Relaxed).saturating_add(more) <= free.saturating_sub(more)
    }

    /// Counts `more` bytes until they are given back, for callers that cannot keep a [`Held`].
    pub(crate) fn take(&self, what: What, more: usize) -> Result<(), Spent> {
        let account = &self.account;
        // Two callers at the same moment may exceed the limit a little, but neither is refused
        // wrongly. Watches can wait, so they leave room for requests and answers, which cannot.
        let spared = if what == What::Watch { account.limit / 32 } else { 0 };
        if more > 0 && !self.has_room(more.saturating_add(spared)) {
            account.refused[what as usize].add(1);
            return Err(Spent { by_connection: self.held.load(Ordering::Relaxed), limit: account.limit });
        }
        self.held.fetch_add(more, Ordering::Relaxed);
        account.held[what as usize].fetch_add(more, Ordering::Relaxed);
        Ok(())
    }

    pub(crate) fn give_back(&self, what: What, bytes: usize) {
        self.held.fetch_sub(bytes, Ordering::Relaxed);
        self.account.held[what as usize].fetch_sub(bytes, Ordering::Relaxed);
    }
}

impl Held {
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Changes the reservation to `bytes`. If that is refused, it stays as it was.
    pub(crate) fn resize(&mut self, bytes: usize) -> Result<(), Spent> {
        match bytes.checked_sub(self.bytes) {
            Some(more) => self.share.take(self.what, more)?,
            None => self.share.give_back(self.what, self.bytes - bytes),
        }
        self.bytes = bytes;
        Ok(())
    }
}

tokio::task_local! {
    /// The reservation for the message of the current call.
    static OF_CALL: Arc<Held>;
}

/// Runs a call with the reservation for its message. Code that passes the message on must get the
/// reservation with [`of_call`] and keep both together, because the caller may go away earlier.
pub(crate) fn with_call<F: Future>(held: Held, call: F) -> impl Future<Output = F::Output> {
    OF_CALL.scope(Arc::new(held), call)
}

pub(crate) fn of_call() -> Option<Arc<Held>> {
    OF_CALL.try_with(Arc::clone).ok()
}

impl Drop for Held {
    fn drop(&mut self) {
        let _ = self.resize(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_connection_gets_half_and_others_find_room() {
        let account = Account::new(1_000);
        let (greedy, modest) = (account.share(), account.share());
        let mut held = Vec::new();
        while let Ok(more) = greedy.hold(What::Answer, 10) {
            held.push(more);
        }
        assert_eq!(account.held(), 500);
        let mut other = modest.hold(What::Request, 200).unwrap();
        assert!(other.resize(300).is_err());
        assert_eq!((other.bytes(), account.held()), (200, 700));
        other.resize(50).unwrap();
        drop(held);
        assert_eq!(account.held(), 50);
        other.resize(500).unwrap();
        drop(other);
        assert_eq!(account.held(), 0);
    }

    #[test]
    fn who_has_something_in_hand_finds_room_to_tell_it() {
        let account = Account::new(64 << 20);
        let next = || {
            let share = account.share();
            let held = share.hold_in_hand(1 << 20).ok()?;
            Some((share, held))
        };
        let all: Vec<_> = std::iter::from_fn(next).collect();
        let (last, _) = all.last().unwrap();
        assert!(all.len() > 30 && last.hold(What::Watch, 2 << 20).is_ok(), "{}", all.len());
    }
}
