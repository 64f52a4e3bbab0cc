//! Texts that become part of the state.
//!
//! The size of the state decides which writes fit, and its contents are checksummed. So members
//! whose builds word a stored text differently would diverge, and a new build could not replay an
//! old log. A rule can store a text in two ways:
//!
//! - As one of the constants below. They are frozen, like the numbers of an encoding.
//! - As an error message with a [fixed size](padded), outside of the checksum. Such messages can be
//!   reworded freely. The names and values of their facts are part of the API, and cannot.

use crate::entry::reply::{OpReply, Rejection, Reply, TickOutcome};

macro_rules! frozen {
    ($($name:ident = $text:literal;)*) => {
        $(pub(crate) const $name: &str = $text;)*
        #[cfg(test)]
        const FROZEN: &[&str] = &[$($name),*];
    };
}

frozen! {
    NOT_CHECKED = "not checked yet";
    NO_HEARTBEAT = "no heartbeat came in time";
    SESSION_ENDED = "its session ended";
    AGENT_ALIVE = "Agent alive and reachable";
    AGENT_UNREACHABLE = "Agent not live or unreachable";
    AGENT_AWAY = "the agent that runs this check is away";
    MEMBER_AWAY = "the member that runs this check is away";
    AGENT_SESSION = "agent of ";
    SERF_CHECK_NAME = "Serf Health Status";
    NODE_MAINTENANCE_NAME = "Node Maintenance Mode";
    SERVICE_MAINTENANCE_NAME = "Service Maintenance Mode";
    CHECK_REASON = "check `";
    TTL_EXPIRED = "TTL expired";
    TTL_EXPIRED_AFTER = "TTL expired (last output before timeout follows): ";
    RESULT_DROPPED = "its result was not kept";
    JOB_CANCELLED = "cancelled";
    JOB_INTERRUPTED = "cancelled while it ran";
    JOB_REJECTED = "rejected by its worker";
    ATTEMPTS_SPENT = "all attempts were spent";
    VISIBILITY_OVER = "its visibility was over";
    JOB_EXPIRED = "its time to live has ended";
    STALE_RECEIPT = "this receipt is stale: its delivery has ended";
    BEFORE_REASON = ": ";
    RESIZED_TO = " to ";
    PERMITS = " permits";
    PREDICTABLE_KEY = "the key is short or regular: use a random one, such as a uuid";
    NO_REASON = "no reason given";
    JOB_UNCONFIRMED = "it may have finished: check before you retry it";
    ATTEMPT_RESTORED = "the cluster was restored from a backup";
    EARLIER_ATTEMPT_DIED = "an earlier attempt died or lost contact";
    VALUE_UNREAD = "its handler returned without reading a value that it had waited for";
    HANDLER_MISTAKE = "its handler needs a fix, so it gets no cleanup and can be retried";
    REDRIVEN_TOO_LATE = "the record of its `once` may have expired before it could run again";
    SUCCEEDED_TOO_LATE = "it succeeded too late to stop its cleanup: check the effects of both";
    CLEANUP_STOPPED = "its job has succeeded after all: check before you retry it";
    STEP_DELETED = "its record was deleted";
    RAN_WITHOUT_STEPS = "its job failed or crashed before any step, and may have done this work";
    MARKED_DONE = "an operator has marked it as done";
    ANY_REQUEST = "any";
}

/// The stored size of a message, besides the values that it quotes.
pub(crate) const MESSAGE_BYTES: usize = 256;

/// Cuts a message to `size` bytes, or fills it with spaces.
pub(crate) fn padded(message: &str, size: usize) -> Box<str> {
    let kept = &message[..message.floor_char_boundary(size)];
    [kept, &" ".repeat(size - kept.len())].concat().into()
}

/// Rewrites a message, given its stored size.
type Rewrite = fn(&str, usize) -> Box<str>;

impl Reply {
    /// Encodes the reply with a size that does not depend on the wording of its messages.
    pub(crate) fn encode_padded(&self, bytes: &mut Vec<u8>) {
        match &self.result {
            Ok(reply) if !has_message(&reply.results) => self.encode(bytes),
            _ => self.clone().rewritten(padded).encode(bytes),
        }
    }

    /// The reply without the texts that a later release may reword.
    #[must_use]
    pub fn without_messages(self) -> Self {
        self.rewritten(|_, _| Box::default())
    }

    pub(crate) fn without_padding(self) -> Self {
        self.rewritten(|message, _| message.trim_end_matches(' ').into())
    }

    fn rewritten(mut self, rewrite: Rewrite) -> Self {
        match &mut self.result {
            Ok(reply) => rewrite_results(&mut reply.results, rewrite),
            Err(rejection) => rewrite_rejection(rejection, rewrite),
        }
        self
    }
}

fn has_message(results: &[OpReply]) -> bool {
    results.iter().any(|result| match result {
        OpReply::Txn(inner) => has_message(&inner.results),
        other => matches!(other, OpReply::Failed(_) | OpReply::Ticked(_)),
    })
}

fn rewrite_results(results: &mut [OpReply], rewrite: Rewrite) {
    for result in results {
        match result {
            OpReply::Txn(inner) => rewrite_results(&mut inner.results, rewrite),
            OpReply::Failed(failed) => {
                rewrite_error(&mut failed.reason, &mut failed.facts, rewrite)
            }
            OpReply::Ticked(TickOutcome::Refused(reason)) => {
                rewrite_error(reason, &mut [], rewrite)
            }
            _ => {}
        }
    }
}

fn rewrite_rejection(rejection: &mut Rejection, rewrite: Rewrite) {
    match rejection {
        Rejection::At { reason, .. } => rewrite_rejection(reason, rewrite),
        Rejection::Refused(error) => rewrite_error(&mut error.reason, &mut error.facts, rewrite),
        Rejection::Invalid { reason } => rewrite_error(reason, &mut [], rewrite),
        _ => {}
    }
}

fn rewrite_error(message: &mut Box<str>, facts: &mut [(Box<str>, Box<str>)], rewrite: Rewrite) {
    let mut quoted = 0;
    for (name, value) in facts {
        // A Consul transaction lists the message of each failed operation under its index.
        if name.parse::<usize>().is_ok() {
            *value = rewrite(value, MESSAGE_BYTES);
        } else {
            quoted += value.len();
        }
    }
    *message = rewrite(message, MESSAGE_BYTES + quoted);
}

#[cfg(test)]
mod tests {
    use sha2::{Digest, Sha256};

    use super::*;

    #[test]
    fn stored_texts_never_change() {
        let digest = hex::encode(Sha256::digest(FROZEN.join("\n")));
        assert_eq!(
            &digest[..16],
            "3fdfe21c27682cf7",
            "add a new text, and use it from a new cluster version"
        );
    }
}
