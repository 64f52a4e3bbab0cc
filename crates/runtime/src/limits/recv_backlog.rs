//! Tracks each connection's receive backlog: request data that has arrived but that its streams
//! have not read yet. `h2` buffers this data, up to the flow control windows.
//!
//! Only streams are tracked, because a unary call discards any data after its message.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use h2::{FlowControl, RecvStream};

use crate::limits::memory_budget::ConnectionBudget;
use crate::lock;

/// The unread request data on the streams of one connection.
#[derive(Debug, Default)]
pub struct RecvBacklog {
    streams: Mutex<TrackedStreams>,
    count: AtomicUsize,
}

#[derive(Debug, Default)]
struct TrackedStreams {
    open: HashMap<u64, FlowControl>,
    next: u64,
}

impl RecvBacklog {
    /// Starts to track the unread data of a stream.
    pub fn add(budget: &Arc<ConnectionBudget>, body: &mut RecvStream) -> RecvBacklogGuard {
        let mut streams = lock(&budget.recv_backlog.streams);
        streams.next += 1;
        let number = streams.next;
        streams.open.insert(number, body.flow_control().clone());
        budget.recv_backlog.count.fetch_add(1, Ordering::Relaxed);
        RecvBacklogGuard { budget: budget.clone(), number }
    }

    /// The number of tracked streams on this connection.
    pub fn streams(&self) -> usize {
        self.count.load(Ordering::Relaxed)
    }

    /// The total unread bytes. Queries every stream, so do not call this often.
    pub fn bytes(&self) -> usize {
        lock(&self.streams).open.values().map(FlowControl::used_capacity).sum()
    }
}

/// Keeps a stream in the receive backlog until it is dropped.
pub struct RecvBacklogGuard {
    budget: Arc<ConnectionBudget>,
    number: u64,
}

impl Drop for RecvBacklogGuard {
    fn drop(&mut self) {
        let backlog = &self.budget.recv_backlog;
        backlog.count.fetch_sub(1, Ordering::Relaxed);
        // Drop the flow control handle now: `h2` keeps a stream for as long as anything refers to
        // it.
        let stream = lock(&backlog.streams).open.remove(&self.number);
        drop(stream);
    }
}
