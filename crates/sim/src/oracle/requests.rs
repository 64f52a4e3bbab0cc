//! Checks that a request id always gets the same reply.

use std::collections::BTreeMap;
use tenure_machine::{OpReply, Rejection, Reply, RequestId, TxnReply};

#[derive(Default)]
pub struct RequestOracle {
    replies: BTreeMap<RequestId, Reply>,
    pub replayed: u64,
}

impl RequestOracle {
    /// From now on, a request under this id is a new one.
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
        // If two callers ask at once, the one whose request ran may get its reply second.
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

/// Removes the acknowledgement of earlier requests, which is not part of an id.
fn without_ack(id: RequestId) -> RequestId {
    let acked_below = 0;
    match id {
        RequestId::Session { session, seq, .. } => RequestId::Session { session, seq, acked_below },
        RequestId::Series { series, seq, .. } => RequestId::Series { series, seq, acked_below },
        RequestId::Uuid(_) => id,
    }
}

/// Answers that do not reveal the request's own outcome: the table is full, or its entry has ended
/// with the session.
fn hides_outcome(result: &Result<TxnReply, Rejection>) -> bool {
    match result {
        Err(Rejection::RateLimited { .. } | Rejection::SessionExpired { .. } | Rejection::Mismatch) => true,
        Err(reason) => reason.is_outcome_unknown(),
        Ok(_) => false,
    }
}

fn same(first: &Result<TxnReply, Rejection>, again: &Result<TxnReply, Rejection>) -> bool {
    let is_not_retained =
        |r: &Result<TxnReply, Rejection>| matches!(r, Ok(t) if t.results == [OpReply::ResultNotRetained]);
    first == again || (is_not_retained(again) && first.is_ok())
}
