//! The calls that wait for the record store: transactions for their lookups, and replies for their
//! results. Each kind has one read in flight, and the calls that arrive meanwhile share the next.
//! All other calls pass them.
//!
//! A transaction whose lookup has failed is still proposed. It may be a retry with a remembered
//! reply, or the leader may have its key in memory. `StoreClient::admit` has the exceptions.

use std::collections::VecDeque;

use tenure_machine::{
    Call, FinishedRecord, NameHash, Op, Reply, RuleError, StoreQuery, StoreRows, Txn,
};

use crate::driver::event_loop::DriverEvent;
use crate::driver::handle::Handle;
use crate::driver::response_queue::ReplyTo;

/// How many calls of each kind may wait.
const WAITING_MAX: usize = 16_384;

pub(super) type StoreResponse = Result<StoreRows, String>;

/// A transaction on its way to the log.
pub(super) struct PendingWrite {
    pub(super) txn: Txn,
    pub(super) caller: ReplyTo,
    /// How often it has been proposed. `None` if it can never need a lookup.
    pub(super) tries: Option<u8>,
    /// Why its lookup has failed.
    pub(super) error: Option<RuleError>,
}

impl PendingWrite {
    fn call(&self) -> Option<&Call> {
        if let [Op::Call(logged)] = &self.txn.then[..] { Some(&logged.call) } else { None }
    }

    /// Whether it cancels a call that may still wait for its lookup, and so must stay behind it.
    pub(super) fn is_cancellation(&self) -> bool {
        matches!(self.call(), Some(Call::IdempotencyCancelWait(_) | Call::ReservationCancelWait(_)))
    }

    /// Whether it would grant an attempt or a hold to a caller that has left.
    pub(super) fn is_abandoned(&self) -> bool {
        matches!(self.call(), Some(Call::IdempotencyBegin(_) | Call::Reserve(_)))
            && self.caller.is_closed()
    }
}

/// A reply, and the records that the member has read for it from its own files.
pub(super) struct PendingReply {
    pub(super) reply: Reply,
    pub(super) records: Vec<FinishedRecord>,
    pub(super) caller: ReplyTo,
}

/// Calls in the order of their arrival, each with the names that it waits for.
pub(super) struct StoreQueue<T> {
    waiting: VecDeque<(T, Vec<NameHash>)>,
    /// How many of them the running read is for.
    running: usize,
    /// A read ends with the call that takes it to this many names.
    names_max: usize,
    query: fn(Vec<NameHash>) -> StoreQuery,
    event: fn(StoreResponse) -> DriverEvent,
}

impl<T> StoreQueue<T> {
    pub(super) fn of_lookups() -> Self {
        Self {
            waiting: VecDeque::new(),
            running: 0,
            names_max: 512,
            query: StoreQuery::Slots,
            event: DriverEvent::LookedUp,
        }
    }

    pub(super) fn of_results() -> Self {
        Self {
            names_max: 32,
            query: StoreQuery::Records,
            event: DriverEvent::ResultsRead,
            ..Self::of_lookups()
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    pub(super) fn is_full(&self) -> bool {
        self.waiting.len() >= WAITING_MAX
    }

    pub(super) fn push(&mut self, call: T, names: Vec<NameHash>) {
        self.waiting.push_back((call, names));
    }

    /// Starts the next read, unless one is running. If the store is known to be down, returns the
    /// event that fails all waiting calls instead.
    pub(super) fn start(&mut self, handle: &Handle) -> Option<DriverEvent> {
        if self.running > 0 || self.waiting.is_empty() {
            return None;
        }
        let runtime = match handle.store.runtime() {
            Ok(runtime) => runtime,
            Err(cause) => {
                self.running = self.waiting.len();
                return Some((self.event)(Err(cause)));
            }
        };

        // One query serves the oldest waiting calls, until it has enough names.
        let mut names = Vec::new();
        while names.len() < self.names_max
            && let Some((_, more)) = self.waiting.get(self.running)
        {
            names.extend(more);
            self.running += 1;
        }

        let handle = handle.clone();
        let query = (self.query)(names);
        let event = self.event;
        runtime.spawn(async move {
            let response = handle.store.look_up(&query).await;
            handle.send_waiting(event(response)).await
        });
        None
    }

    /// Takes the calls of the read that has ended.
    pub(super) fn finish(&mut self) -> Vec<(T, Vec<NameHash>)> {
        self.waiting.drain(..std::mem::take(&mut self.running)).collect()
    }

    pub(super) fn take_all(&mut self) -> impl Iterator<Item = T> {
        self.running = 0;
        self.waiting.drain(..).map(|(call, _)| call)
    }
}
