//! Changes: how a message gets to its rule.
//!
//! # The path of a change
//!
//! 1. The server decodes the message ([`Call::read`]), and takes out what all calls share: the
//!    namespace and the request id.
//! 2. Before the log, [`Rule::normalize`] brings the request into its one form, and [`Rule::check`]
//!    refuses what is wrong in any state.
//! 3. Each member applies the call: it checks again, then runs [`Rule::run`]. The reply is
//!    remembered under the request id, and the server adds its header.
//!
//! # A new field in a later release
//!
//! An older member would skip a field that it does not know, and its state would differ. So it
//! refuses the entry and stops. A release that writes a new field therefore raises the behaviour
//! version first, as for any other change of a rule.

use tenure_wire::Method;
use tenure_wire::tenure::v1;

use crate::commit::Commit;
use crate::entry::calls::{Answer, Call, list_of_changes};
use crate::entry::command::{Added, Asked, Op, Txn};
use crate::entry::refusal::Refusal;
use crate::entry::reply::{OpReply, Rejection};
use crate::entry::request_id::RequestId;
use crate::rules::access::checks::{Caller, check_right};
use crate::state::Machine;
use crate::tables::keys::Cost;
use crate::tables::waits::Waiter;
use crate::types::*;

/// A message that asks for a change, with its rule.
pub(crate) trait Rule: Method {
    /// It only ends or keeps what exists, so it must work even when there is hardly any room.
    const SETTLES: bool = false;

    /// The behaviour version from which all members know the call.
    const SINCE: u16 = 1;

    /// Brings the request into the form that the log carries, before [`Self::check`]. Whatever can
    /// be written in several ways gets one form, so that a retry is the same request. The result
    /// must depend on the message alone.
    fn normalize(&mut self) -> Result<(), Refusal> {
        Ok(())
    }

    /// Refuses what is wrong in any state.
    fn check(&self) -> Result<(), Refusal> {
        Ok(())
    }

    /// An upper bound of the bytes that it adds to the state; zero for calls that only free
    /// something.
    fn growth(&self) -> u64 {
        if Self::SETTLES { 0 } else { 512 + 2 * self.encoded_len() as u64 }
    }

    /// Whether, in the current state, it would only return a stored reply. That takes no room, so
    /// it must work even when memory is full.
    fn adds_nothing(&self, _: &Machine, _: NamespaceId) -> bool {
        self.growth() == 0
    }

    /// Whether the reply may come later than the commit itself.
    fn may_wait(&self) -> bool {
        false
    }

    /// Adapts a call without a request id, which cannot be retried for its reply. The wait must
    /// then end with the deadline of the call, and needs a name by which it can be cancelled.
    /// `left_ms` is the time until the deadline.
    fn without_request_id(&mut self, _left_ms: Option<u64>, _drawn: u64) {}

    /// What to do if the caller disconnects before it is answered.
    fn on_disconnect(&self) -> Option<Call> {
        None
    }

    /// The reply to a waiter that has timed out. `None`: TIMEOUT_WAITING.
    fn timeout_answer(&self, _: &Machine, _: &Waiter) -> Option<Result<Self::Reply, Rejection>> {
        None
    }

    /// An upper bound of what it reads and returns, for the budget of a transaction.
    fn cost(&self, _: &Machine, _: NamespaceId) -> Cost {
        Cost { keys: 10, bytes: 8 << 10 }
    }

    /// The rule.
    fn run(&self, commit: &mut Commit<'_>) -> Result<Self::Reply, Rejection>;
}

// These are separate functions for each call. Otherwise the compiler inlines all rules into the
// function that chooses among them, and takes minutes for it.

#[inline(never)]
fn prepare<R: Rule>(call: &mut R) -> Result<(), Refusal> {
    call.normalize()?;
    call.check()
}

#[inline(never)]
fn check<R: Rule>(call: &R) -> Result<(), Refusal> {
    call.check()
}

#[inline(never)]
fn run<R: Rule>(call: &R, commit: &mut Commit<'_>) -> Result<R::Reply, Rejection> {
    call.run(commit)
}

macro_rules! connect_rules {
    (
        in_transactions { $($one:tt)* }
        alone { $($other:tt)* }
    ) => {
        connect_rules!(@all $($one)* $($other)*);
    };
    (@all $($name:ident($request:ident) = $number:literal: $($right:ident)*;)*) => {
        impl Call {
            /// Brings the request into the form that the log carries, and refuses what is wrong in
            /// any state.
            pub fn prepare(&mut self) -> Result<(), Refusal> {
                match self { $(Self::$name(it) => prepare(it),)* }
            }

            fn check(&self) -> Result<(), Refusal> {
                match self { $(Self::$name(it) => check(it),)* }
            }

            /// See `Rule::without_request_id`.
            pub fn without_request_id(&mut self, left_ms: Option<u64>, drawn: u64) {
                match self { $(Self::$name(it) => it.without_request_id(left_ms, drawn),)* }
            }

            /// Refuses callers who lack the right.
            pub(crate) fn check_rights(&self, caller: &Caller<'_>) -> Result<(), Refusal> {
                match self { $(Self::$name(_it) => check_right!(caller, _it, $($right)*),)* }
            }

            pub fn only_settles(&self) -> bool {
                match self { $(Self::$name(_) => <v1::$request as Rule>::SETTLES,)* }
            }

            fn since(&self) -> u16 {
                match self { $(Self::$name(_) => <v1::$request as Rule>::SINCE,)* }
            }

            fn path(&self) -> &'static str {
                match self { $(Self::$name(_) => <v1::$request as Method>::PATH,)* }
            }

            pub(crate) fn growth(&self) -> u64 {
                match self { $(Self::$name(it) => it.growth(),)* }
            }

            pub(crate) fn adds_nothing(&self, machine: &Machine, namespace: NamespaceId) -> bool {
                match self { $(Self::$name(it) => it.adds_nothing(machine, namespace),)* }
            }

            pub fn may_wait(&self) -> bool {
                match self { $(Self::$name(it) => it.may_wait(),)* }
            }

            fn on_disconnect(&self) -> Option<Self> {
                match self { $(Self::$name(it) => it.on_disconnect(),)* }
            }

            pub(crate) fn timeout_answer(&self, machine: &Machine, waiter: &Waiter) -> Option<Result<Answer, Rejection>> {
                match self { $(Self::$name(it) => it.timeout_answer(machine, waiter).map(|it| it.map(Answer::$name)),)* }
            }

            pub(crate) fn cost(&self, machine: &Machine, namespace: NamespaceId) -> Cost {
                match self { $(Self::$name(it) => it.cost(machine, namespace),)* }
            }

            fn run(&self, commit: &mut Commit<'_>) -> Result<Answer, Rejection> {
                match self { $(Self::$name(it) => run(it, commit).map(Answer::$name),)* }
            }
        }
    };
}

list_of_changes!(connect_rules);

impl Commit<'_> {
    pub(crate) fn call(&mut self, asked: &Asked) -> Result<OpReply, Rejection> {
        asked.call.check()?;
        self.added = asked.added;
        let answer = asked.call.run(self);
        answer.map(Into::into).inspect_err(|rejection| self.m.tallies.refused(asked.call.token_of(), rejection))
    }
}

impl Call {
    /// What its tokens belong to, for the metric of stale tokens.
    fn token_of(&self) -> &'static str {
        match self.path().split('/').nth(1) {
            Some("tenure.v1.Locks") => "lock",
            Some("tenure.v1.Queues") => "job",
            Some("tenure.v1.Idempotency") => "attempt",
            Some("tenure.v1.Reservations") => "reservation",
            Some("tenure.v1.Services") => "instance",
            _ => "other",
        }
    }

    /// A request id for a wait whose caller gave none. The session may outlive the caller and have
    /// other waits for the same thing, so this id says which wait to cancel.
    pub fn drawn_id(&self, drawn: u64) -> Option<RequestId> {
        let may_outlive = match self {
            Self::LockAcquire(it) => it.session != 0,
            Self::LockAcquireMany(it) => it.session != 0,
            Self::Reserve(_) => true,
            _ => false,
        };
        may_outlive.then(|| RequestId::drawn(drawn))
    }
}

impl Txn {
    /// The behaviour version that a member needs to read it. It must not be proposed below that, or
    /// older members would stop at the entry.
    pub fn behaviour_needed(&self) -> u16 {
        behaviour_needed(&self.then).max(behaviour_needed(&self.otherwise))
    }

    /// Whether the reply may come later than the commit itself.
    pub fn may_wait(&self) -> bool {
        // An operation that may wait is always the only one.
        match &self.then[..] {
            [Op::Call(asked)] => asked.call.may_wait(),
            _ => false,
        }
    }

    /// What to do if the caller disconnects before it is answered. `None`: nothing, because it does
    /// not wait, or because it may retry under its request id.
    pub fn leave(&self) -> Option<Self> {
        let [Op::Call(asked)] = &self.then[..] else { return None };
        let leave = match self.request {
            None => asked.on_disconnect()?,
            Some(id) if id.is_drawn() => asked.cancel_wait(id)?,
            Some(_) => return None,
        };
        Some(Self { namespace: self.namespace, principal: self.principal.clone(), ..Self::of(leave) })
    }
}

fn behaviour_needed(ops: &[Op]) -> u16 {
    let needs = ops.iter().map(|op| match op {
        Op::Call(asked) => asked.call.since(),
        Op::Txn(sub) => behaviour_needed(&sub.then).max(behaviour_needed(&sub.otherwise)),
        _ => 0,
    });
    needs.max().unwrap_or(0)
}

impl Asked {
    /// The operation that cancels the wait with this request id.
    fn cancel_wait(&self, id: RequestId) -> Option<Op> {
        let id = Some(v1::RequestMeta::from(id));
        let cancel = |name: &str, session| v1::LockCancelRequest {
            name: name.to_owned(),
            session,
            acquire: id.clone(),
            ..Default::default()
        };
        Some(match &self.call {
            Call::LockAcquire(it) => cancel(&it.name, it.session).into(),
            // It is one wait in the queues of all locks.
            Call::LockAcquireMany(it) => cancel(&it.locks.first()?.name, it.session).into(),
            Call::Reserve(it) => {
                let pool = it.pool.clone();
                v1::ReservationGiveUpRequest { pool, reserve: id, ..Default::default() }.into()
            }
            _ => return None,
        })
    }

    /// What to do if the caller disconnects before it is answered.
    fn on_disconnect(&self) -> Option<Op> {
        match self.added {
            // The call would have created this session for itself, and no one else knows it.
            Added::Session(session) => Some(Op::SessionEnd { session, token: None }),
            _ => self.call.on_disconnect().map(Into::into),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::entry::request_id::uuid;

    #[test]
    fn a_wait_without_an_id_is_taken_back_alone() {
        let call = Call::LockAcquire(v1::LockAcquireRequest { name: "l".into(), session: 7, ..Default::default() });
        let request = call.drawn_id(5);
        let acquire = request.map(v1::RequestMeta::from);
        let cancel = v1::LockCancelRequest { name: "l".into(), session: 7, acquire, ..Default::default() };
        let txn = Txn { request, ..Txn::of(call.into()) };
        assert_eq!(txn.leave().map(|leave| leave.then), Some(vec![cancel.into()]));
        // With its own request id, the caller may retry to get the reply.
        let own = Txn { request: uuid("00112233445566778899aabbccddeeff").ok(), ..txn };
        assert_eq!(own.leave(), None);
    }
}
