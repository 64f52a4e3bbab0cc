//! The memory budget, which limits the memory that callers make this member use besides the state:
//! incoming requests, outgoing responses, and the backlogs of watchers.
//!
//! The total stays below one limit. A connection may hold as much as is still free, and no more. So
//! a single greedy connection gets half of the limit, two get a third each, and some memory always
//! remains for the next one. (This is the dynamic threshold of Choudhury and Hahne, 1998, which
//! switches use for their buffers.) Watches leave some headroom for the requests and responses of
//! the same connection.
//!
//! Memory is released when its [`MemoryPermit`] is dropped, including when a call is cancelled.
//!
//! Small, short-lived allocations are not counted: charging every put would cost more than it
//! protects. Connections and calls have limits of their own.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;

use crate::limits::recv_backlog::RecvBacklog;
use crate::limits::send_backlog::SendBacklog;
use crate::metrics::{Counter, Exposition};

/// Allocations smaller than this are not charged to the memory budget.
pub const SMALL: usize = 16 << 10;

/// What the memory is used for, as the metrics name it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemoryUse {
    Request,
    Response,
    Watch,
}

impl MemoryUse {
    const ALL: [(Self, &'static str); 3] =
        [(Self::Request, "request"), (Self::Response, "response"), (Self::Watch, "watch")];
}

/// The memory budget that all connections of the process share.
#[derive(Debug)]
pub struct MemoryBudget {
    limit: usize,
    used: [AtomicUsize; MemoryUse::ALL.len()],
    refused: [Counter; MemoryUse::ALL.len()],
}

/// One connection's part of the memory budget.
#[derive(Debug)]
pub struct ConnectionBudget {
    global: Arc<MemoryBudget>,
    used: AtomicUsize,
    pub send_backlog: SendBacklog,
    pub recv_backlog: RecvBacklog,
}

/// Memory that is reserved for a connection until this is dropped.
#[derive(Debug)]
pub struct MemoryPermit {
    budget: Arc<ConnectionBudget>,
    usage: MemoryUse,
    bytes: usize,
}

/// The error when a connection cannot reserve any more memory at the moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the server already holds {by_connection} bytes for this connection and has no memory for \
     more: read the responses, or request less at a time"
)]
pub struct BudgetExceeded {
    pub(crate) by_connection: usize,
    pub limit: usize,
}

impl MemoryBudget {
    pub fn new(limit: usize) -> Arc<Self> {
        Arc::new(Self { limit, used: Default::default(), refused: Default::default() })
    }

    /// Creates the budget of a new connection.
    pub fn connection_budget(self: &Arc<Self>) -> Arc<ConnectionBudget> {
        Arc::new(ConnectionBudget {
            global: self.clone(),
            used: AtomicUsize::new(0),
            send_backlog: SendBacklog::default(),
            recv_backlog: RecvBacklog::default(),
        })
    }

    /// All memory that is reserved now.
    pub fn used(&self) -> usize {
        self.used.iter().map(|used| used.load(Ordering::Relaxed)).sum()
    }

    pub fn metrics(&self, out: &mut Exposition) {
        let help =
            "Limit of the memory used for clients besides the state (--memory-buffer-limit).";
        out.gauge("tenure_buffer_limit_bytes", help, &[], self.limit as f64);
        for (usage, name) in MemoryUse::ALL {
            let help = "Memory used for clients besides the state: requests, responses, and \
                backlogs of watchers.";
            let used = self.used[usage as usize].load(Ordering::Relaxed);
            out.gauge("tenure_buffer_bytes", help, &[("kind", name)], used as f64);
        }
        for (usage, name) in MemoryUse::ALL {
            let help = "Requests refused and streams ended because clients used too much memory.";
            let refused = self.refused[usage as usize].get();
            out.counter("tenure_buffer_refused_total", help, &[("kind", name)], refused as f64);
        }
    }
}

impl ConnectionBudget {
    /// A connection budget without a limit, for calls within this process.
    pub fn unlimited() -> Arc<Self> {
        MemoryBudget::new(usize::MAX).connection_budget()
    }

    /// True if more than half of the process's memory budget is in use.
    pub fn is_scarce(&self) -> bool {
        self.global.used() > self.global.limit / 2
    }

    pub fn reserve(
        self: &Arc<Self>,
        usage: MemoryUse,
        bytes: usize,
    ) -> Result<MemoryPermit, BudgetExceeded> {
        let mut permit = MemoryPermit { budget: self.clone(), usage, bytes: 0 };
        permit.resize(bytes)?;
        Ok(permit)
    }

    /// Reserves `bytes` for watch events, but only if three times as much is available, because
    /// sending the events needs additional memory. Without this headroom, streams could deadlock
    /// waiting for each other's memory.
    pub(crate) fn reserve_with_headroom(
        self: &Arc<Self>,
        bytes: usize,
    ) -> Result<MemoryPermit, BudgetExceeded> {
        let mut permit = self.reserve(MemoryUse::Watch, 3 * bytes)?;
        permit.resize(bytes)?;
        Ok(permit)
    }

    /// True if this many more bytes can be reserved now.
    pub(crate) fn has_capacity(&self, more: usize) -> bool {
        let free = self.global.limit.saturating_sub(self.global.used());
        self.used.load(Ordering::Relaxed).saturating_add(more) <= free.saturating_sub(more)
    }

    /// Charges `more` bytes until they are explicitly released, for callers that cannot keep a
    /// [`MemoryPermit`].
    pub(crate) fn charge(&self, usage: MemoryUse, more: usize) -> Result<(), BudgetExceeded> {
        let global = &self.global;
        // Two concurrent callers may exceed the limit a little, but neither is refused wrongly.
        // Watches can wait, so they leave headroom for requests and responses, which cannot.
        let headroom = if usage == MemoryUse::Watch { global.limit / 32 } else { 0 };
        if more > 0 && !self.has_capacity(more.saturating_add(headroom)) {
            global.refused[usage as usize].add(1);
            return Err(BudgetExceeded {
                by_connection: self.used.load(Ordering::Relaxed),
                limit: global.limit,
            });
        }
        self.used.fetch_add(more, Ordering::Relaxed);
        global.used[usage as usize].fetch_add(more, Ordering::Relaxed);
        Ok(())
    }

    pub(crate) fn release(&self, usage: MemoryUse, bytes: usize) {
        let own = self.used.fetch_sub(bytes, Ordering::Relaxed);
        let all = self.global.used[usage as usize].fetch_sub(bytes, Ordering::Relaxed);
        debug_assert!(
            bytes <= own.min(all),
            "{bytes} bytes for {usage:?} were released, but never charged"
        );
    }
}

impl MemoryPermit {
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Changes the reservation to `bytes`. On failure, the reservation is unchanged.
    pub fn resize(&mut self, bytes: usize) -> Result<(), BudgetExceeded> {
        match bytes.checked_sub(self.bytes) {
            Some(more) => self.budget.charge(self.usage, more)?,
            None => self.budget.release(self.usage, self.bytes - bytes),
        }
        self.bytes = bytes;
        Ok(())
    }

    /// Ties the reservation to `data`: it ends when the last clone of the result is dropped.
    pub fn attach(self, data: Bytes) -> Bytes {
        Bytes::from_owner(ReservedBytes { data, _permit: self })
    }
}

struct ReservedBytes {
    data: Bytes,
    _permit: MemoryPermit,
}

impl AsRef<[u8]> for ReservedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

tokio::task_local! {
    /// The memory permit for the current call's request message.
    static CALL_PERMIT: Arc<MemoryPermit>;
}

/// Runs a call with the memory permit for its request message. Code that hands the message off must
/// keep the permit (`call_permit`) with it, because the message may outlive a cancelled call.
pub fn with_call_permit<F: Future>(
    permit: MemoryPermit,
    call: F,
) -> impl Future<Output = F::Output> {
    CALL_PERMIT.scope(Arc::new(permit), call)
}

pub(crate) fn call_permit() -> Option<Arc<MemoryPermit>> {
    CALL_PERMIT.try_with(Arc::clone).ok()
}

impl Drop for MemoryPermit {
    fn drop(&mut self) {
        let _ = self.resize(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_connection_gets_half_and_leaves_capacity_for_others() {
        let account = MemoryBudget::new(1_000);
        let greedy = account.connection_budget();
        let modest = account.connection_budget();
        let mut held = Vec::new();
        while let Ok(more) = greedy.reserve(MemoryUse::Response, 10) {
            held.push(more);
        }
        assert_eq!(account.used(), 500);
        let mut other = modest.reserve(MemoryUse::Request, 200).unwrap();
        assert!(other.resize(300).is_err());
        assert_eq!((other.bytes(), account.used()), (200, 700));
        other.resize(50).unwrap();
        drop(held);
        assert_eq!(account.used(), 50);
        other.resize(500).unwrap();
        drop(other);
        assert_eq!(account.used(), 0);
    }

    #[test]
    fn a_stream_that_holds_changes_has_memory_to_send_them() {
        let account = MemoryBudget::new(64 << 20);
        let next = || {
            let share = account.connection_budget();
            let held = share.reserve_with_headroom(1 << 20).ok()?;
            Some((share, held))
        };
        let all: Vec<_> = std::iter::from_fn(next).collect();
        let (last, _) = all.last().unwrap();
        assert!(all.len() > 30 && last.reserve(MemoryUse::Watch, 2 << 20).is_ok(), "{}", all.len());
    }
}
