//! Dispatches each write call to its rule.
//!
//! # The path of a change
//!
//! 1. The server decodes the message ([`Call::read`]), and takes out what all calls share: the
//!    namespace and the request id.
//! 2. Before the call is proposed, [`Rule::normalize`] converts the request to its canonical form,
//!    and [`Rule::check`] refuses requests that are invalid in any state.
//! 3. Each member applies the call: it checks again, then runs [`Rule::run`]. The reply is
//!    remembered under the request id, and the server adds its header.
//!
//! # A new field in a later release
//!
//! An older member would skip a field that it does not know, and its state would differ. So it
//! refuses the entry and stops. Until the cluster version is raised, a member therefore refuses a
//! request with the field ([`Rule::since`]), or clears it if the old rules have no use for it.

use tenure_wire::Method;
use tenure_wire::tenure::v1;

use crate::commit::Commit;
use crate::entry::calls::{Call, CallReply, list_of_changes};
use crate::entry::command::{LoggedCall, Op, ServerInput, Txn};
use crate::entry::reply::{OpReply, Rejection};
use crate::entry::request_id::RequestId;
use crate::entry::rule_error::RuleError;
use crate::release::CLUSTER_VERSION;
use crate::rules::access::checks::{Caller, check_permission};
use crate::state::Machine;
use crate::tables::keys::Cost;
use crate::tables::waits::Waiter;
use crate::types::*;

/// The rule of a write call, implemented for its request message.
pub(crate) trait Rule: Method {
    /// Whether the call only finishes or renews existing work, and so must be accepted even when
    /// memory or quota is nearly exhausted.
    const ONLY_FINALIZES: bool = false;

    /// The cluster version that the request needs.
    fn since(&self) -> u16 {
        1
    }

    /// Clears the fields that only steer features which a cluster of this version lacks.
    fn clear_newer_fields(&mut self, _cluster_version: u16) {}

    /// Converts the request to the canonical form that the log carries, so that a retry has the
    /// same digest. Runs before [`Self::check`]. The result must depend on the message alone.
    fn normalize(&mut self) -> Result<(), RuleError> {
        Ok(())
    }

    /// Refuses a request that is invalid in any state.
    fn check(&self) -> Result<(), RuleError> {
        Ok(())
    }

    /// Whether the reply may come later than the commit itself.
    fn may_wait(&self) -> bool {
        false
    }

    /// Adapts a call without a request id, whose caller cannot retry to get the reply. Its wait
    /// must end at the call's deadline, and needs a name by which it can be cancelled.
    /// `remaining_ms` is the time until the deadline.
    fn without_request_id(&mut self, _remaining_ms: Option<u64>, _random: u64) {}

    /// The call to propose if the caller disconnects before it gets the reply.
    fn on_disconnect(&self) -> Option<Call> {
        None
    }

    /// The reply to a waiter that has timed out. `None` selects the default `TIMEOUT_WAITING`
    /// error.
    fn timeout_reply(&self, _: &Machine, _: &Waiter) -> Option<Result<Self::Reply, Rejection>> {
        None
    }

    /// An upper bound of the keys that the call reads and the bytes that it returns, for the budget
    /// of a transaction.
    fn cost(&self, _: &Machine, _: NamespaceId) -> Cost {
        Cost { keys: 10, bytes: 8 << 10 }
    }

    /// Applies the call to the state and returns its reply.
    fn run(&self, commit: &mut Commit<'_>) -> Result<Self::Reply, Rejection>;
}

// The following wrappers keep each rule in a separate function. Without them the compiler inlines
// all rules into the dispatching function, which takes minutes.

#[inline(never)]
fn prepare<R: Rule>(call: &mut R) -> Result<(), RuleError> {
    call.normalize()?;
    call.check()
}

#[inline(never)]
fn check<R: Rule>(call: &R) -> Result<(), RuleError> {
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
            /// Converts the request to its canonical form, and refuses it if it is invalid in any
            /// state.
            pub fn prepare(&mut self) -> Result<(), RuleError> {
                match self { $(Self::$name(it) => prepare(it),)* }
            }

            fn check(&self) -> Result<(), RuleError> {
                match self { $(Self::$name(it) => check(it),)* }
            }

            /// See `Rule::without_request_id`.
            pub fn without_request_id(&mut self, remaining_ms: Option<u64>, drawn: u64) {
                match self { $(Self::$name(it) => it.without_request_id(remaining_ms, drawn),)* }
            }

            /// Refuses callers that lack the permission for this call.
            pub(crate) fn check_permissions(&self, caller: &Caller<'_>) -> Result<(), RuleError> {
                match self { $(Self::$name(_it) => check_permission!(caller, _it, $($right)*),)* }
            }

            pub fn only_finalizes(&self) -> bool {
                match self { $(Self::$name(_) => <v1::$request as Rule>::ONLY_FINALIZES,)* }
            }

            fn since(&self) -> u16 {
                match self { $(Self::$name(it) => it.since(),)* }
            }

            fn clear_newer_fields(&mut self, cluster_version: u16) {
                match self { $(Self::$name(it) => it.clear_newer_fields(cluster_version),)* }
            }

            fn path(&self) -> &'static str {
                match self { $(Self::$name(_) => <v1::$request as Method>::PATH,)* }
            }

            pub fn may_wait(&self) -> bool {
                match self { $(Self::$name(it) => it.may_wait(),)* }
            }

            fn on_disconnect(&self) -> Option<Self> {
                match self { $(Self::$name(it) => it.on_disconnect(),)* }
            }

            pub(crate) fn timeout_reply(
                &self,
                machine: &Machine,
                waiter: &Waiter,
            ) -> Option<Result<CallReply, Rejection>> {
                match self {
                    $(Self::$name(call) => {
                        Some(call.timeout_reply(machine, waiter)?.map(CallReply::$name))
                    })*
                }
            }

            pub(crate) fn cost(&self, machine: &Machine, namespace: NamespaceId) -> Cost {
                match self { $(Self::$name(it) => it.cost(machine, namespace),)* }
            }

            fn run(&self, commit: &mut Commit<'_>) -> Result<CallReply, Rejection> {
                match self { $(Self::$name(it) => run(it, commit).map(CallReply::$name),)* }
            }
        }
    };
}

list_of_changes!(connect_rules);

impl Commit<'_> {
    pub(crate) fn call(&mut self, logged: &LoggedCall) -> Result<OpReply, Rejection> {
        logged.call.check()?;
        self.server_input = logged.server_input;
        let reply = logged.call.run(self);
        let reply = reply.map_err(|rejection| self.m.rejection_of(&logged.call, rejection));
        reply.map(Into::into).inspect_err(|rejection| {
            self.m.metrics.record_rejection(logged.call.token_kind(), rejection)
        })
    }
}

impl Call {
    /// The kind of object that the call's tokens belong to, as a label for the metric of stale
    /// tokens.
    fn token_kind(&self) -> &'static str {
        match self.path().split('/').nth(1) {
            Some("tenure.v1.Locks") => "lock",
            Some("tenure.v1.Queues") => "job",
            Some("tenure.v1.Idempotency") => "attempt",
            Some("tenure.v1.Reservations") => "reservation",
            Some("tenure.v1.Services") => "instance",
            _ => "other",
        }
    }

    /// A request id for a wait whose caller sent none. The session may outlive the caller and have
    /// other waits for the same lock or pool, so this id identifies the wait to cancel.
    pub fn generated_id(&self, random: u64) -> Option<RequestId> {
        let may_outlive = match self {
            Self::LockAcquire(it) => it.session != 0,
            Self::LockAcquireMany(it) => it.session != 0,
            Self::Reserve(_) => true,
            _ => false,
        };
        may_outlive.then(|| RequestId::generated(random))
    }
}

impl Txn {
    /// The cluster version that a member needs to read the transaction. Proposing it before the
    /// cluster has reached that version would stop older members.
    pub fn version_needed(&self) -> u16 {
        version_needed(&self.then).max(version_needed(&self.otherwise))
    }

    /// Lets a newer client work with a cluster that is still at an older version.
    pub fn adapt_to(&mut self, cluster_version: u16) {
        if cluster_version < CLUSTER_VERSION {
            clear_newer_fields(&mut self.then, cluster_version);
            clear_newer_fields(&mut self.otherwise, cluster_version);
        }
    }

    /// Whether the reply may come later than the commit itself.
    pub fn may_wait(&self) -> bool {
        // An operation that may wait is always the only one.
        match &self.then[..] {
            [Op::Call(logged)] => logged.call.may_wait(),
            _ => false,
        }
    }

    /// The transaction to propose if the caller disconnects before it gets the reply. `None` if the
    /// call does not wait, or if the caller may retry with its request id.
    pub fn disconnect_txn(&self) -> Option<Self> {
        let [Op::Call(logged)] = &self.then[..] else { return None };
        let op = match self.request {
            None => logged.on_disconnect()?,
            Some(id) if id.is_generated() => logged.cancel_wait(id)?,
            Some(_) => return None,
        };
        Some(Self { namespace: self.namespace, principal: self.principal.clone(), ..Self::of(op) })
    }
}

fn version_needed(ops: &[Op]) -> u16 {
    let needs = ops.iter().map(|op| match op {
        Op::Call(logged) => logged.call.since(),
        Op::Txn(sub) => version_needed(&sub.then).max(version_needed(&sub.otherwise)),
        _ => 0,
    });
    needs.max().unwrap_or(0)
}

fn clear_newer_fields(ops: &mut [Op], cluster_version: u16) {
    for op in ops {
        match op {
            Op::Call(logged) => logged.call.clear_newer_fields(cluster_version),
            Op::Txn(sub) => {
                clear_newer_fields(&mut sub.then, cluster_version);
                clear_newer_fields(&mut sub.otherwise, cluster_version);
            }
            _ => {}
        }
    }
}

impl LoggedCall {
    /// The operation that cancels the wait with this request id.
    fn cancel_wait(&self, id: RequestId) -> Option<Op> {
        let id = Some(v1::RequestMeta::from(id));
        let cancel = |name: &str, session| v1::LockCancelWaitRequest {
            name: name.to_owned(),
            session,
            acquire: id.clone(),
            ..Default::default()
        };
        Some(match &self.call {
            Call::LockAcquire(it) => cancel(&it.name, it.session).into(),
            // The wait is in the queues of all requested locks, so cancelling it for the first lock
            // is enough.
            Call::LockAcquireMany(it) => cancel(&it.locks.first()?.name, it.session).into(),
            Call::Reserve(it) => {
                let pool = it.pool.clone();
                v1::ReservationCancelWaitRequest { pool, reserve: id, ..Default::default() }.into()
            }
            _ => return None,
        })
    }

    /// The operation to propose if the caller disconnects before it gets the reply.
    fn on_disconnect(&self) -> Option<Op> {
        match self.server_input {
            // End the session that the call created implicitly: no other client knows its id.
            ServerInput::Session(session) => Some(Op::SessionEnd { session, token: None }),
            _ => self.call.on_disconnect().map(Into::into),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::entry::request_id::uuid;

    #[test]
    fn disconnect_cancels_only_the_wait_without_a_request_id() {
        let call = Call::LockAcquire(v1::LockAcquireRequest {
            name: "l".into(),
            session: 7,
            ..Default::default()
        });
        let request = call.generated_id(5);
        let acquire = request.map(v1::RequestMeta::from);
        let cancel = v1::LockCancelWaitRequest {
            name: "l".into(),
            session: 7,
            acquire,
            ..Default::default()
        };
        let txn = Txn { request, ..Txn::of(call.into()) };
        assert_eq!(txn.disconnect_txn().map(|leave| leave.then), Some(vec![cancel.into()]));
        // A caller that supplied a request id may retry to get the reply, so a disconnect cancels
        // nothing.
        let own = Txn { request: uuid("00112233445566778899aabbccddeeff").ok(), ..txn };
        assert_eq!(own.disconnect_txn(), None);
    }
}
