//! Session deadlines. Only the leader keeps them, and the state machine never sees them.
//!
//! # Renewals are not logged
//!
//! Renewals are too frequent to log. The leader keeps each deadline in memory and extends it with
//! every renewal. When a deadline has passed, the leader proposes an entry that ends the session. A
//! session never ends before its time to live has passed since the last accepted renewal, on the
//! leader's own clock.
//!
//! # A renewal while its session is ending
//!
//! A proposed expiry may or may not be committed. A renewal that arrives meanwhile waits for the
//! outcome.
//!
//! # A new leader
//!
//! A new leader has no deadlines, so it gives every session its full time to live. With that alone,
//! long sessions could outlive their deadline by hours. So the leader periodically writes their
//! remaining time to the log, as a checkpoint that a new leader starts from. A renewal invalidates
//! the checkpoint, so it succeeds only after an entry has cleared the checkpoint.
//!
//! Before a planned transfer, the leader also writes checkpoints for silent sessions. Otherwise a
//! rolling restart would renew the lease of a dead process once for each member. A checkpoint never
//! ends a session before its deadline, and time without a leader is added to it.
//!
//! # Dropped proposals
//!
//! The consensus library may drop a proposal when too much is uncommitted. So every proposal that
//! has not been applied is repeated every [`RETRY_MS`].
//!
//! # Limits
//!
//! A dead session may outlive its deadline: each unplanned leader change adds up to one full time
//! to live.

use crate::peer::RenewalReply;
use std::collections::{BTreeMap, BTreeSet};
use tenure_machine::{NEVER_EXPIRES_MS, Op, SessionEvent, SessionId, SessionToken, Term, Ticket};

/// How often a session's remaining time is checkpointed to the log. Sessions with a shorter TTL get
/// no checkpoints.
pub(crate) const CHECKPOINT_EVERY_MS: u64 = 300_000;

/// How long to wait for a proposed session expiry or TTL checkpoint to be applied before proposing
/// it again. Duplicates are harmless: an expiry names the session's incarnation, and renewals
/// succeed only after the checkpoint is cleared.
const RETRY_MS: u64 = 5_000;

/// The least time that a checkpoint before a transfer leaves, in which a late renewal can reach the
/// new leader. A native session that was renewed within this time needs no checkpoint.
const TRANSFER_MARGIN_MS: u64 = 500;
/// The maximum number of checkpoints before a transfer, which waits for them.
const TRANSFER_CHECKPOINTS_MAX: usize = 10_000;

/// The result of a renewal that waited for a log entry: the caller's ticket, the session, and the
/// reply.
pub(crate) type RenewalCompletion = (Ticket, SessionId, RenewalReply);

#[derive(Debug)]
struct Session {
    token: SessionToken,
    ttl_ms: u64,
    deadline: u64,
    /// When to check this session next: at its deadline at the latest, or when a proposal must be
    /// repeated.
    check_at: u64,
    checkpoint_at: u64,
    state: SessionState,
    /// Renewals that must wait for a log entry: a proposed expiry, or the removal of the session's
    /// TTL checkpoint.
    waiting: Vec<Ticket>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SessionState {
    Live,
    /// The log has a checkpoint of the session's remaining time, which a renewal must clear.
    Checkpointed,
    Clearing,
    Expiring,
}

#[derive(Debug, Default)]
pub(crate) struct SessionDeadlines {
    sessions: BTreeMap<SessionId, Session>,
    /// One item per session, ordered by next check time. Renewals do not update the queue; `due`
    /// reschedules a session when it checks it.
    queue: BTreeSet<(u64, SessionId)>,
}

impl SessionDeadlines {
    /// Starts tracking a session's deadline. A new leader calls this for every session, and later
    /// for each new one.
    pub(crate) fn start(
        &mut self,
        now: u64,
        id: SessionId,
        token: SessionToken,
        ttl_ms: u64,
        checkpoint: Option<u64>,
    ) {
        let remaining = checkpoint.map_or(ttl_ms, |c| c.min(ttl_ms));
        let deadline = now.saturating_add(remaining);
        let checkpoint_at = next_checkpoint(now, remaining);
        let check_at = deadline.min(checkpoint_at);
        let state =
            if checkpoint.is_some() { SessionState::Checkpointed } else { SessionState::Live };
        let session = Session {
            token,
            ttl_ms,
            deadline,
            check_at,
            checkpoint_at,
            state,
            waiting: Vec::new(),
        };
        if let Some(old) = self.sessions.insert(id, session) {
            self.queue.remove(&(old.check_at, id));
        }
        self.queue.insert((check_at, id));
    }

    /// Renews a session. A majority must have confirmed the leader since the renewal arrived.
    /// Returns `None` if the reply has to wait for a log entry.
    pub(crate) fn renew(
        &mut self,
        now: u64,
        id: SessionId,
        ticket: Ticket,
    ) -> Option<RenewalReply> {
        let Some(session) = self.sessions.get_mut(&id) else { return Some(RenewalReply::Ended) };
        if session.state == SessionState::Live {
            session.extend(now);
            return Some(RenewalReply::Renewed { token: session.token, ttl_ms: session.ttl_ms });
        }
        session.waiting.push(ticket);
        if session.state == SessionState::Checkpointed {
            // The next call of `due` proposes the entry that clears the session's checkpoint.
            session.state = SessionState::Clearing;
            self.check_again(id, now);
        }
        None
    }

    fn check_again(&mut self, id: SessionId, at: u64) {
        if let Some(session) = self.sessions.get_mut(&id) {
            self.queue.remove(&(session.check_at, id));
            self.queue.insert((at, id));
            session.check_at = at;
        }
    }

    /// Returns at most `max` session operations (expiries and TTL checkpoints) that the leader of
    /// this term should propose now. Sessions with a returned expiry are marked as expiring.
    ///
    /// A checkpoint logs a session's remaining time, so that a new leader can continue from it.
    pub(crate) fn due(&mut self, now: u64, term: Term, max: usize) -> Vec<Op> {
        let mut due = Vec::new();
        while due.len() < max {
            let Some(&(at, id)) = self.queue.first().filter(|&&(at, _)| at <= now) else { break };
            self.queue.remove(&(at, id));
            let Some(session) = self.sessions.get_mut(&id) else { continue };

            // Every session is queued again, even an expiring one: the proposal may be dropped.
            let token = session.token;
            let retry_at = now + RETRY_MS;
            session.check_at = if session.state == SessionState::Clearing {
                // A renewal is waiting for the checkpoint to be cleared, so do not expire the
                // session.
                due.push(Op::SessionCheckpoint { session: id, token, remaining_ms: None });
                retry_at
            } else if session.deadline <= now {
                session.state = SessionState::Expiring;
                due.push(Op::SessionExpire { session: id, token, term });
                retry_at
            } else {
                if session.checkpoint_at <= now {
                    session.checkpoint_at = now + CHECKPOINT_EVERY_MS;
                    // Mark the session as checkpointed now, not when the entry is applied, so that
                    // a renewal in between proposes an entry that clears the checkpoint.
                    session.state = SessionState::Checkpointed;
                    let remaining_ms = Some(session.deadline - now);
                    due.push(Op::SessionCheckpoint { session: id, token, remaining_ms });
                }
                session.deadline.min(session.checkpoint_at)
            };
            self.queue.insert((session.check_at, id));
        }

        assert_eq!(
            self.queue.len(),
            self.sessions.len(),
            "each session has one position in the queue"
        );
        due
    }

    /// Returns the checkpoints to propose before a planned transfer, for the sessions that are
    /// closest to their end.
    ///
    /// A native client gives its session up at the deadline, so it loses nothing by a checkpoint.
    /// Clients of other APIs may count on a new leader's full TTL, so their sessions need to have
    /// missed a renewal.
    pub(crate) fn before_transfer(
        &mut self,
        now: u64,
        is_native: impl Fn(SessionId) -> bool,
    ) -> Vec<Op> {
        let is_silent = |id: SessionId, session: &Session| {
            let is_live = matches!(session.state, SessionState::Live | SessionState::Checkpointed);
            let silent_ms = session.ttl_ms.saturating_sub(session.deadline.saturating_sub(now));
            let usual_ms = if is_native(id) { 0 } else { session.ttl_ms / 2 };
            is_live
                && session.ttl_ms < NEVER_EXPIRES_MS
                && silent_ms > usual_ms.max(TRANSFER_MARGIN_MS)
        };
        let mut silent: Vec<_> =
            self.sessions.iter_mut().filter(|(id, session)| is_silent(**id, session)).collect();
        silent.sort_by_key(|(_, session)| session.deadline);
        silent.truncate(TRANSFER_CHECKPOINTS_MAX);

        let checkpoint = |(id, session): (&SessionId, &mut Session)| {
            session.state = SessionState::Checkpointed;
            let remaining_ms = Some(session.deadline.saturating_sub(now).max(TRANSFER_MARGIN_MS));
            Op::SessionCheckpoint { session: *id, token: session.token, remaining_ms }
        };
        silent.into_iter().map(checkpoint).collect()
    }

    pub(crate) fn next(&self) -> Option<u64> {
        self.queue.first().map(|&(at, _)| at)
    }

    /// Handles a session change from an applied entry. Returns the renewals that can be completed
    /// now.
    pub(crate) fn handle_event(
        &mut self,
        now: u64,
        handle_event: &SessionEvent,
    ) -> Vec<RenewalCompletion> {
        match *handle_event {
            SessionEvent::Created { id, token, ttl_ms } => {
                self.start(now, id, token, ttl_ms, None);
                Vec::new()
            }
            SessionEvent::Ended { id, token } => self.ended(id, token),
            SessionEvent::ExpiryDropped { id, token } => {
                self.resumed(now, id, token, SessionState::Expiring)
            }
            SessionEvent::Checkpoint { id, token, remaining_ms: None } => {
                self.resumed(now, id, token, SessionState::Clearing)
            }
            SessionEvent::Checkpoint { id, token, remaining_ms: Some(_) } => {
                if let Some(session) = self.of(id, token)
                    && session.state == SessionState::Live
                {
                    session.state = SessionState::Checkpointed;
                }
                Vec::new()
            }
        }
    }

    fn of(&mut self, id: SessionId, token: SessionToken) -> Option<&mut Session> {
        self.sessions.get_mut(&id).filter(|session| session.token == token)
    }

    fn ended(&mut self, id: SessionId, token: SessionToken) -> Vec<RenewalCompletion> {
        if self.of(id, token).is_none() {
            return Vec::new();
        }
        let Some(session) = self.sessions.remove(&id) else { return Vec::new() };
        self.queue.remove(&(session.check_at, id));
        session.waiting.into_iter().map(|ticket| (ticket, id, RenewalReply::Ended)).collect()
    }

    /// Completes the waiting renewals successfully, after an expiry had no effect or a checkpoint
    /// was cleared.
    fn resumed(
        &mut self,
        now: u64,
        id: SessionId,
        token: SessionToken,
        from: SessionState,
    ) -> Vec<RenewalCompletion> {
        let Some(session) = self.of(id, token).filter(|session| session.state == from) else {
            return Vec::new();
        };
        session.state = SessionState::Live;
        session.extend(now);
        let reply = RenewalReply::Renewed { token, ttl_ms: session.ttl_ms };
        let completed = std::mem::take(&mut session.waiting)
            .into_iter()
            .map(|ticket| (ticket, id, reply))
            .collect();
        let at = session.deadline.min(session.checkpoint_at);
        self.check_again(id, at);
        completed
    }

    pub(crate) fn remaining_ms(&self, now: u64, id: SessionId) -> Option<u64> {
        self.sessions.get(&id).map(|session| session.deadline.saturating_sub(now))
    }

    /// Drops all deadlines when this member stops leading, and refuses the waiting renewals.
    pub(crate) fn clear(&mut self) -> Vec<RenewalCompletion> {
        self.queue.clear();
        let sessions = std::mem::take(&mut self.sessions).into_iter();
        let refused = |(id, session): (SessionId, Session)| {
            session.waiting.into_iter().map(move |ticket| (ticket, id, RenewalReply::Refused))
        };
        sessions.flat_map(refused).collect()
    }
}

impl Session {
    fn extend(&mut self, now: u64) {
        let deadline = now.saturating_add(self.ttl_ms);
        assert!(
            deadline >= self.deadline,
            "a renewal would move a deadline back from {} to {deadline}",
            self.deadline
        );
        self.deadline = deadline;
        self.checkpoint_at = next_checkpoint(now, self.ttl_ms);
    }
}

/// When a session's next checkpoint is due. Short sessions and sessions that never expire need
/// none.
fn next_checkpoint(now: u64, remaining_ms: u64) -> u64 {
    if remaining_ms > CHECKPOINT_EVERY_MS && remaining_ms < NEVER_EXPIRES_MS {
        now + CHECKPOINT_EVERY_MS
    } else {
        u64::MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const S: SessionId = SessionId(7);

    fn ticket(number: u64) -> Ticket {
        Ticket { number, ..Ticket::default() }
    }

    fn one(ttl_ms: u64) -> SessionDeadlines {
        let mut d = SessionDeadlines::default();
        d.handle_event(0, &SessionEvent::Created { id: S, token: 5, ttl_ms });
        d
    }

    fn renewed(ttl_ms: u64) -> RenewalReply {
        RenewalReply::Renewed { token: 5, ttl_ms }
    }

    const TERM: Term = Term(3);
    const EXPIRE: Op = Op::SessionExpire { session: S, token: 5, term: TERM };
    const CLEAR: Op = Op::SessionCheckpoint { session: S, token: 5, remaining_ms: None };

    #[test]
    fn a_transfer_checkpoints_silent_sessions_and_a_renewal_clears_that_first() {
        let left = |ms| [Op::SessionCheckpoint { session: S, token: 5, remaining_ms: Some(ms) }];
        assert_eq!(one(9_000).before_transfer(500, |_| true), []);
        assert_eq!(one(9_000).before_transfer(4_500, |_| false), []);
        assert_eq!(one(9_000).before_transfer(5_000, |_| false), left(4_000));
        assert_eq!(one(9_000).before_transfer(8_999, |_| true), left(500));
        assert_eq!(one(NEVER_EXPIRES_MS).before_transfer(9_000, |_| true), []);

        let mut d = one(9_000);
        assert_eq!(d.before_transfer(1_000, |_| true), left(8_000));

        assert_eq!(d.renew(1_001, S, ticket(1)), None);
        assert_eq!(d.before_transfer(1_002, |_| true), []);
        assert_eq!(d.due(1_002, TERM, 9), [CLEAR]);
    }

    #[test]
    fn a_renewal_moves_the_deadline_and_a_missed_one_ends_it() {
        let mut d = one(1000);
        assert_eq!(d.due(999, TERM, 9), []);
        assert_eq!(d.renew(999, S, ticket(1)), Some(renewed(1000)));
        assert_eq!(d.due(1998, TERM, 9), []);
        assert_eq!(d.remaining_ms(1998, S), Some(1));
        assert_eq!(d.due(1999, TERM, 9), [EXPIRE]);
        assert_eq!(d.due(6998, TERM, 9), [], "proposed once");
        assert_eq!(d.due(6999, TERM, 9), [EXPIRE], "and again if it was not applied");
        assert_eq!(d.renew(0, SessionId(8), ticket(1)), Some(RenewalReply::Ended));
    }

    #[test]
    fn a_renewal_waits_for_the_outcome_of_a_proposed_expiry() {
        let mut d = one(1000);
        assert_eq!(d.due(1000, TERM, 9), [EXPIRE]);
        assert_eq!(d.renew(1001, S, ticket(1)), None);
        let completed = d.handle_event(1002, &SessionEvent::Ended { id: S, token: 5 });
        assert_eq!(completed, [(ticket(1), S, RenewalReply::Ended)]);
        assert_eq!(d.renew(1003, S, ticket(2)), Some(RenewalReply::Ended));

        let mut d = one(1000);
        assert_eq!(d.due(1000, TERM, 9), [EXPIRE]);
        assert_eq!(d.renew(1001, S, ticket(1)), None);
        let completed = d.handle_event(1002, &SessionEvent::ExpiryDropped { id: S, token: 5 });
        assert_eq!(completed, [(ticket(1), S, renewed(1000))]);
        assert_eq!(d.due(2001, TERM, 9), []);
        assert_eq!(d.due(2002, TERM, 9), [EXPIRE]);
    }

    #[test]
    fn the_end_of_an_older_incarnation_does_not_touch_a_newer() {
        let mut d = one(1000);
        assert_eq!(
            d.handle_event(10, &SessionEvent::Created { id: S, token: 6, ttl_ms: 1000 }),
            []
        );
        assert_eq!(d.handle_event(11, &SessionEvent::Ended { id: S, token: 5 }), []);
        assert_eq!(d.due(1010, TERM, 9), [Op::SessionExpire { session: S, token: 6, term: TERM }]);
    }

    #[test]
    fn a_checkpoint_shortens_the_deadline_and_is_cleared_before_a_renewal_succeeds() {
        let mut d = SessionDeadlines::default();
        d.start(0, S, 5, 1_000_000, Some(400));
        assert_eq!(d.remaining_ms(0, S), Some(400));
        assert_eq!(d.renew(100, S, ticket(1)), None);
        assert_eq!(d.due(100, TERM, 9), [CLEAR]);
        assert_eq!(d.renew(100, S, ticket(2)), None);
        assert_eq!(d.due(5_099, TERM, 9), [], "not while a renewal waits for the clearing");
        assert_eq!(d.due(5_100, TERM, 9), [CLEAR], "which is proposed again");
        let completed = d
            .handle_event(5_200, &SessionEvent::Checkpoint { id: S, token: 5, remaining_ms: None });
        assert_eq!(completed, [1, 2].map(|number| (ticket(number), S, renewed(1_000_000))));
        assert_eq!(d.remaining_ms(5_200, S), Some(1_000_000));
        assert_eq!(d.renew(5_300, S, ticket(3)), Some(renewed(1_000_000)));
    }

    #[test]
    fn long_sessions_are_checkpointed_periodically() {
        let mut d = one(700_000);
        assert_eq!(d.due(299_999, TERM, 9), []);
        assert_eq!(
            d.due(300_000, TERM, 9),
            [Op::SessionCheckpoint { session: S, token: 5, remaining_ms: Some(400_000) }]
        );
        // If the renewal succeeded before the checkpoint is applied, a failover would cut the
        // renewed time short.
        assert_eq!(d.renew(300_000, S, ticket(1)), None);
        assert_eq!(d.due(600_000, TERM, 9), [CLEAR], "no checkpoint over a clearing");
    }

    #[test]
    fn due_work_is_bounded() {
        let mut d = SessionDeadlines::default();
        for id in 1..=10 {
            d.start(0, SessionId(id), id, 10, None);
        }
        assert_eq!(d.due(10, TERM, 4).len(), 4);
        assert_eq!(d.next(), Some(10));
        assert_eq!(d.due(10, TERM, 100).len(), 6);
        assert_eq!(d.next(), Some(10 + RETRY_MS));
    }
}
