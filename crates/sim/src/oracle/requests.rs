//! Checks that a request id always gets the same reply.

use std::collections::BTreeMap;
use tenure_machine::{OpReply, Rejection, Reply, RequestId, TxnReply};

#[derive(Default)]
pub struct RequestOracle {
    replies: BTreeMap<RequestId, Reply>,
    pub replayed: u64,
}

impl RequestOracle {
    /// Forgets a request id, so that its next use is treated as a new request.
    pub fn forget(&mut self, id: RequestId) {
        self.replies.remove(&without_ack(id));
    }

    pub fn completed(&mut self, id: RequestId, reply: &Reply) -> Result<(), String> {
        if hides_outcome(&reply.result) {
            return Ok(());
        }
        let id = without_ack(id);
        self.replayed += u64::from(reply.replayed);
        let Some(first) = self.replies.get(&id) else {
            self.replies.insert(id, reply.clone());
            return Ok(());
        };
        // If two callers send the same request at once, the replayed reply may arrive before the
        // original.
        let is_first = first.replayed && first.revision == reply.revision;
        if !reply.replayed && !is_first {
            return Err(format!("request {id:?} got the reply {first:?} and ran again: {reply:?}"));
        }
        if first.revision != reply.revision || !same(&first.result, &reply.result) {
            return Err(format!("request {id:?} got the reply {first:?} and then {reply:?}"));
        }
        Ok(())
    }
}

/// Clears `acked_below`, which acknowledges earlier requests and is not part of the request's
/// identity.
fn without_ack(id: RequestId) -> RequestId {
    let acked_below = 0;
    match id {
        RequestId::Session { session, seq, .. } => RequestId::Session { session, seq, acked_below },
        RequestId::Series { series, seq, .. } => RequestId::Series { series, seq, acked_below },
        RequestId::Uuid(_) => id,
    }
}

/// Whether a reply leaves the original request's outcome unknown, for example because the
/// deduplication table is full or the session has ended.
fn hides_outcome(result: &Result<TxnReply, Rejection>) -> bool {
    match result {
        Err(
            Rejection::RateLimited { .. } | Rejection::SessionExpired { .. } | Rejection::Mismatch,
        ) => true,
        Err(reason) => reason.is_outcome_unknown(),
        Ok(_) => false,
    }
}

fn same(first: &Result<TxnReply, Rejection>, again: &Result<TxnReply, Rejection>) -> bool {
    let is_not_retained = |result: &Result<TxnReply, Rejection>| {
        result.as_ref().is_ok_and(|reply| reply.results == [OpReply::ResultNotRetained])
    };
    first == again || (is_not_retained(again) && first.is_ok())
}
