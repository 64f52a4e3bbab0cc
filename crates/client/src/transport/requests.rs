//! Request ids. The server remembers its response under each id, so it can respond to a retry
//! without repeating the change.
//!
//! A client numbers its changes in series. No id is used for two requests. Each request contains
//! `acked_below`: the server may forget the responses to all requests with lower numbers. So
//! `acked_below` never passes a request whose response may still be needed. An old open request
//! does not block later ones: they use a new series. Requests that may wait have their own series,
//! so a wait of some hours makes the server remember at most [`WAITS_SPAN`] later responses.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, PoisonError};

use tenure_wire::tenure::v1;

use crate::transport::error::Error;

/// The maximum gap between the sequence numbers of the oldest and the newest open request in one
/// series. It matches the server's default limit.
pub(crate) const OPEN_MAX: usize = 1_000;

/// The maximum gap between the sequence numbers of the oldest and the newest open request in a
/// series of blocking requests. The server remembers all responses after the oldest open request,
/// so each long wait costs it up to this many responses.
pub(crate) const WAITS_SPAN: usize = 64;

/// The sequence numbers of one request id series: the next number, and those of the open requests.
#[derive(Debug)]
struct SeqWindow {
    next: u64,
    open: BTreeSet<u64>,
    span: u64,
}

impl SeqWindow {
    fn new(span: usize) -> Self {
        Self { next: 1, open: BTreeSet::new(), span: span as u64 }
    }

    /// Allocates the next sequence number. Returns `None` if it would be too far ahead of the
    /// oldest open request.
    fn begin(&mut self) -> Option<u64> {
        if self.next - self.acked_below() >= self.span {
            return None;
        }
        let seq = self.next;
        self.next += 1;
        self.open.insert(seq);
        Some(seq)
    }

    /// Closes a request, because its response has arrived, or because no caller needs it and it
    /// will never be sent again.
    fn done(&mut self, seq: u64) {
        self.open.remove(&seq);
    }

    /// The sequence number below which all requests are closed.
    fn acked_below(&self) -> u64 {
        self.open.first().copied().unwrap_or(self.next)
    }
}

/// Creates a client's request ids. With each change, the client reports which responses it has
/// received, so that the server can forget them. Responses to random ids would be remembered for
/// ten minutes.
#[derive(Debug)]
pub(crate) struct RequestIds {
    span: usize,
    current: Mutex<Option<Arc<Series>>>,
}

#[derive(Debug)]
struct Series {
    id: u64,
    sequence: Mutex<SeqWindow>,
}

impl Series {
    fn sequence<T>(&self, act: impl FnOnce(&mut SeqWindow) -> T) -> T {
        act(&mut self.sequence.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

impl RequestIds {
    pub(crate) fn new(span: usize) -> Self {
        Self { span, current: Mutex::new(None) }
    }

    pub(crate) fn next(&self) -> Result<RequestId, Error> {
        let mut current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(series) = &*current
            && let Some(seq) = series.sequence(SeqWindow::begin)
        {
            return Ok(RequestId { series: series.clone(), seq });
        }
        let mut sequence = SeqWindow::new(self.span);
        let seq = sequence.begin().unwrap_or(1);
        let series = Arc::new(Series { id: random()?, sequence: Mutex::new(sequence) });
        *current = Some(series.clone());
        Ok(RequestId { series, seq })
    }
}

/// The request id of a change. Drop it after the last attempt, so that the server may forget the
/// response.
#[derive(Debug)]
pub(crate) struct RequestId {
    series: Arc<Series>,
    seq: u64,
}

impl RequestId {
    /// A name that no other request has.
    pub(crate) fn name(&self) -> String {
        format!("{:x}-{:x}", self.series.id, self.seq)
    }

    pub(crate) fn meta(&self) -> v1::RequestMeta {
        let acked_below = self.series.sequence(|sequence| sequence.acked_below());
        let series = v1::SeriesSeq { series: self.series.id, seq: self.seq, acked_below };
        v1::RequestMeta { id: Some(v1::request_meta::Id::Series(series)) }
    }
}

impl Drop for RequestId {
    fn drop(&mut self) {
        self.series.sequence(|sequence| sequence.done(self.seq));
    }
}

fn random() -> Result<u64, Error> {
    getrandom::u64()
        .map_err(|error| Error::Invalid(format!("no randomness for a request id: {error}")))
}

/// A unique name: 32 random hexadecimal digits.
pub(crate) fn random_name() -> Result<String, Error> {
    Ok(format!("{:016x}{:016x}", random()?, random()?))
}

/// One random byte, to spread clients over time. Returns 0 if the system has no randomness, which
/// is harmless.
pub(crate) fn jitter() -> u8 {
    getrandom::u32().map_or(0, |random| random as u8)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn acked_below_never_passes_an_open_request() {
        let mut sequence = SeqWindow::new(OPEN_MAX);
        let [a, b, c] = [(); 3].map(|()| sequence.begin().unwrap());
        assert_eq!((a, b, c), (1, 2, 3));
        sequence.done(b);
        assert_eq!(sequence.acked_below(), a);
        sequence.done(a);
        assert_eq!(sequence.acked_below(), c);
        sequence.done(c);
        assert_eq!(sequence.acked_below(), 4);
    }

    #[test]
    fn one_old_open_request_bounds_the_later_ones() {
        let mut sequence = SeqWindow::new(OPEN_MAX);
        let first = sequence.begin().unwrap();
        for _ in 1..OPEN_MAX {
            let seq = sequence.begin().unwrap();
            sequence.done(seq);
        }
        assert_eq!(sequence.begin(), None);
        sequence.done(first);
        assert!(sequence.begin().is_some());
    }

    #[test]
    fn an_old_request_does_not_hold_up_those_of_the_next_series() {
        use v1::request_meta::Id;
        let position = |id: &RequestId| match id.meta().id {
            Some(Id::Series(at)) => (at.series, at.seq, at.acked_below),
            other => panic!("{other:?}"),
        };
        let ids = RequestIds::new(OPEN_MAX);
        let waits = ids.next().unwrap();
        let (first, ..) = position(&waits);
        for seq in 2..=OPEN_MAX as u64 {
            assert_eq!(position(&ids.next().unwrap()), (first, seq, 1));
        }
        let next = ids.next().unwrap();
        assert_eq!((position(&next).1, position(&next).2), (1, 1));
        assert_ne!(position(&next).0, first);
        assert_eq!(position(&waits), (first, 1, 1));
    }
}
