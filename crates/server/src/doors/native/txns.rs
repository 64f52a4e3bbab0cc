//! Native transactions over all primitives.
//!
//! An operation uses the same functions as the single call of its name, both for its plan and for
//! its response, so it means the same in a transaction. Ids that the server generates for an
//! operation are derived from the request id of the transaction and the position of the operation.
//! So a retry gets the same ones.
//!
//! If a compare fails, the response names the first one, with the values that it was decided on.

use std::net::IpAddr;
use std::sync::Arc;

use tenure_machine::{
    Answer, Call, Compare, CompareTarget, Condition, CounterWithin, Failed, HeldAttempt, HeldLock, JobId, NamespaceId,
    Op, OpReply, Receipt, RecordName, Relation, RequestId, RequireLock, Revision, SessionId, Span, SubTxn, Txn,
    TxnReply,
};
use tenure_wire::tenure::v1;
use tenure_wire::tenure::v1::txn_answer::Answer as Wire;
use tenure_wire::tenure::v1::txn_op::Op as Asked;

use super::Routes;
use super::{
    Aside, Caller, Finish, Plan, Refused, calls, configs, kv, mixed_up, namespace, planned, record, refuse, request_id,
    session_id, sessions, to_error,
};
use crate::Context;

pub(crate) fn mount(router: &mut Routes<'_>, context: &Context) {
    planned(router, context, "/tenure.v1.Txns/Run", |context, caller, request| plan(context, caller, &request));
}

fn plan(context: &Context, caller: &Caller, request: &v1::TxnRunRequest) -> Result<Plan, Refused> {
    let request_id = request_id(request.request.as_ref(), caller)?;
    let namespace = namespace(context, &request.namespace)?;
    let mut planner = Planner { context, caller: caller.address, namespace, request_id, count: 0 };
    let depth = context.settings.max_txn_ops;
    let mut txn = Txn { namespace: planner.namespace, request: request_id, ..Txn::default() };
    let mut required = Vec::new();
    for check in &request.requires {
        match planner.required(check)? {
            Condition::LockHeld(lock) => {
                txn.requires.push(RequireLock { name: lock.name, token: lock.token, session: lock.session });
            }
            other => required.push(Op::Require(Box::new(other))),
        }
    }
    let (sub, mut steps) = planner.lists(&request.compares, &request.then, &request.otherwise, depth)?;
    txn.compares = sub.compares;
    steps.required = required.len();
    txn.otherwise = required.iter().cloned().chain(sub.otherwise).collect();
    txn.then = required.into_iter().chain(sub.then).collect();
    // `Op::Explain` must come first. The requirements only refuse, so they can run after it.
    if steps.explains {
        txn.otherwise.swap(0, steps.required);
    }
    configs::planned(context, txn, Finish::Txn(Box::new(steps)))
}

/// Turns a request into operations, and into the steps that make the responses.
struct Planner<'a> {
    context: &'a Context,
    caller: Option<IpAddr>,
    namespace: NamespaceId,
    request_id: Option<RequestId>,
    /// The number of operations planned so far.
    count: u64,
}

/// How to make the response of one operation.
enum Step {
    /// A requirement of the next operation, which has no response.
    Required,
    /// The reply of the state machine is the response.
    Reply(Aside),
    Txn(Box<Steps>),
    Once(Vec<Step>),
}

/// How to make the responses of a transaction.
pub(crate) struct Steps {
    /// The number of requirements that come first. They have no responses.
    required: usize,
    /// The second list starts with `Op::Explain`, which finds the compare that failed.
    explains: bool,
    then: Vec<Step>,
    otherwise: Vec<Step>,
}

impl Planner<'_> {
    fn lists(
        &mut self,
        compares: &[v1::Check],
        then: &[v1::TxnOp],
        otherwise: &[v1::TxnOp],
        depth: usize,
    ) -> Result<(SubTxn, Steps), Refused> {
        let compares: Vec<Compare> = compares.iter().map(|check| self.compare(check)).collect::<Result<_, _>>()?;
        let explains = !compares.is_empty();
        let (then, then_steps) = self.ops(then, depth)?;
        let (mut otherwise, otherwise_steps) = self.ops(otherwise, depth)?;
        if explains {
            otherwise.insert(0, Op::Explain);
        }
        let steps = Steps { required: 0, explains, then: then_steps, otherwise: otherwise_steps };
        Ok((SubTxn { compares, then, otherwise }, steps))
    }

    fn ops(&mut self, asked: &[v1::TxnOp], depth: usize) -> Result<(Vec<Op>, Vec<Step>), Refused> {
        let mut steps = Vec::with_capacity(asked.len());
        let mut ops = Vec::with_capacity(asked.len());
        for one in asked {
            self.count += 1;
            let one = one.op.as_ref().ok_or_else(|| refuse("op", "the operation is empty"))?;
            let (op, step) = self.op(one, depth)?;
            let required = match (one, &op) {
                (Asked::Put(it), Op::Put(put)) => kv::requirements(&put.key, it.expect.as_ref(), &it.require_locks)?,
                (Asked::Delete(it), Op::Delete(delete)) => {
                    kv::requirements(&delete.span.start, it.expect.as_ref(), &it.require_locks)?
                }
                _ => Vec::new(),
            };
            for condition in required {
                ops.push(Op::Require(Box::new(condition)));
                steps.push(Step::Required);
            }
            ops.push(op);
            steps.push(step);
        }
        Ok((ops, steps))
    }

    fn op(&mut self, asked: &Asked, depth: usize) -> Result<(Op, Step), Refused> {
        let deeper = || depth.checked_sub(1).ok_or_else(|| refuse("op", "transactions are nested too deeply"));
        match asked {
            Asked::Put(put) => {
                of_the_whole(&put.namespace, put.request.is_some())?;
                Ok((Op::Put(kv::put_op(self.namespace, put)?), Step::Reply(Aside::Nothing)))
            }
            Asked::Delete(delete) => {
                of_the_whole(&delete.namespace, delete.request.is_some())?;
                Ok((Op::Delete(kv::delete_op(self.namespace, delete)?), Step::Reply(Aside::Nothing)))
            }
            Asked::Range(range) if range.stale => Err(refuse("stale", "a transaction cannot read stale data")),
            Asked::Range(range) => {
                of_the_whole(&range.namespace, false)?;
                Ok((kv::range_step(self.namespace, range)?, Step::Reply(Aside::Nothing)))
            }
            Asked::SessionCreate(create) => {
                of_the_whole(&create.namespace, create.request.is_some())?;
                let op = sessions::create_op(self.context, self.drawn()?.as_ref(), create.clone())?;
                Ok((op, Step::Reply(Aside::Nothing)))
            }
            Asked::SessionEnd(end) => {
                of_the_whole(&end.namespace, end.request.is_some())?;
                Ok((sessions::end_op(end)?, Step::Reply(Aside::Nothing)))
            }
            Asked::Txn(body) => {
                let (sub, steps) = self.lists(&body.compares, &body.then, &body.otherwise, deeper()?)?;
                Ok((Op::Txn(Box::new(sub)), Step::Txn(Box::new(steps))))
            }
            Asked::Once(once) => self.once(once, deeper()?),
            call => {
                let cannot = |_| refuse("op", "this operation cannot be part of a transaction");
                let (mut call, frame) = Call::of_txn(call.clone()).map_err(cannot)?;
                of_the_whole(&frame.namespace, frame.request.is_some())?;
                if self.request_id.is_none() {
                    call.without_request_id(None, sessions::id_for(None)?.0);
                }
                let id = self.drawn()?;
                let (op, aside) = calls::checked(self.context, self.caller, self.namespace, call, id.as_ref())?;
                Ok((op, Step::Reply(aside)))
            }
        }
    }

    /// The operations of a `once` become a nested transaction that runs if the record is new.
    fn once(&mut self, once: &v1::TxnOnce, depth: usize) -> Result<(Op, Step), Refused> {
        let request = once.record.as_ref().ok_or_else(|| refuse("once.record", "set the record"))?;
        of_the_whole(&request.namespace, request.request.is_some())?;
        let mut call = Call::IdempotencyOnce(request.clone());
        call.prepare().map_err(to_error)?;
        let Call::IdempotencyOnce(request) = &call else { return Err(mixed_up()) };
        let name = RecordName::new(&request.scope, &request.key);
        let absent = condition(Condition::NotDone(name), Relation::Equal);
        let (mut then, steps) = self.ops(&once.ops, depth)?;
        let decided = |done| {
            let added = tenure_machine::Added::WasDone(done);
            Op::Call(Box::new(tenure_machine::Asked { call: call.clone(), added }))
        };
        then.insert(0, decided(false));
        let sub = SubTxn { compares: vec![absent], then, otherwise: vec![decided(true)] };
        Ok((Op::Txn(Box::new(sub)), Step::Once(steps)))
    }

    /// A request id for the current operation, from which its generated ids are derived. A retry of
    /// the transaction gets the same one.
    fn drawn(&self) -> Result<Option<RequestId>, Refused> {
        let Some(id) = &self.request_id else { return Ok(None) };
        let session = sessions::id_for(Some(id))?;
        let half = |seq| sessions::id_for(Some(&RequestId::Session { session, seq, acked_below: 0 }));
        let (high, low) = (half(2 * self.count)?, half(2 * self.count + 1)?);
        Ok(Some(RequestId::Uuid((u128::from(high.0) << 64 | u128::from(low.0)).to_be_bytes())))
    }

    fn required(&self, check: &v1::Check) -> Result<Condition, Refused> {
        if check.not {
            return Err(refuse("requires.not", "a requirement cannot be negated: use `compares`"));
        }
        match self.compare(check)?.target {
            CompareTarget::Condition(condition) => Ok(*condition),
            _ => Err(refuse("requires.key", "keys cannot be required: use `compares`")),
        }
    }

    fn compare(&self, check: &v1::Check) -> Result<Compare, Refused> {
        use v1::check::Fact;
        let about = match check.fact.as_ref().ok_or_else(|| refuse("compares.fact", "a check needs a fact"))? {
            Fact::Key(_) if check.not => {
                return Err(refuse("compares.not", "a compare of keys has no `not`: use `relation`"));
            }
            Fact::Key(key) => return kv::compare(self.namespace, key),
            Fact::SessionAlive(alive) => {
                Condition::SessionAlive(match session_id("compares.session_alive.session", alive.session)? {
                    SessionId(0) => return Err(refuse("compares.session_alive.session", "set the session")),
                    id => id,
                })
            }
            Fact::LockHeld(lock) if lock.name.is_empty() => {
                return Err(refuse("compares.lock_held.name", "the name of a lock is empty"));
            }
            Fact::LockHeld(lock) => {
                let session = session_id("compares.lock_held.session", lock.session)?;
                Condition::LockHeld(HeldLock {
                    name: lock.name.as_bytes().into(),
                    token: Revision(lock.token),
                    session,
                })
            }
            Fact::NotDone(of) => Condition::NotDone(RecordName::sorted(&of.scope, &of.key)),
            Fact::AttemptValid(of) => {
                let name = RecordName::sorted(&of.scope, &of.key);
                Condition::AttemptValid(HeldAttempt { name, attempt: Revision(of.attempt) })
            }
            Fact::ReceiptValid(of) => {
                let id = JobId::parse(&of.id);
                let id = id.ok_or_else(|| refuse("compares.receipt_valid.id", "this is not the id of a job"))?;
                Condition::ReceiptValid(Receipt { id, token: Revision(of.token) })
            }
            Fact::Counter(range) if range.name.is_empty() => {
                return Err(refuse("compares.counter.name", "set the name of the counter"));
            }
            Fact::Counter(range) => Condition::CounterWithin(CounterWithin {
                name: range.name.as_bytes().into(),
                min: range.min.unwrap_or(i64::MIN),
                max: range.max.unwrap_or(i64::MAX),
            }),
            Fact::Config(at) => Condition::ConfigAt(at.clone()),
            Fact::Schedule(at) => Condition::ScheduleAt(at.clone()),
            Fact::Registered(asked) => Condition::Registered(asked.clone()),
        };
        about.check().map_err(to_error)?;
        Ok(condition(about, if check.not { Relation::NotEqual } else { Relation::Equal }))
    }
}

fn condition(about: Condition, relation: Relation) -> Compare {
    // The span of such a compare is not used.
    let span = Span::one(tenure_machine::Key::from_bytes(b""));
    Compare { span, relation, target: CompareTarget::Condition(Box::new(about)) }
}

/// Refuses fields in an operation that only the whole transaction can have.
fn of_the_whole(namespace: &str, has_request: bool) -> Result<(), Refused> {
    if namespace.is_empty() && !has_request {
        return Ok(());
    }
    Err(refuse("op", "`namespace` and `request` belong to the whole transaction"))
}

impl Steps {
    /// `remaining_ms` is the remaining time of a session that the transaction created.
    pub(super) fn answer(self, reply: TxnReply, remaining_ms: u64) -> Result<v1::TxnBodyReply, Refused> {
        let TxnReply { succeeded, results } = reply;
        let mut results = results.into_iter();
        let failed = if !succeeded && self.explains { results.next().as_ref().map(failed).transpose()? } else { None };
        let steps = if succeeded { self.then } else { self.otherwise };
        let answers = answers(steps, results.skip(self.required), remaining_ms)?;
        Ok(v1::TxnBodyReply { succeeded, answers, failed })
    }
}

fn answers(
    steps: Vec<Step>,
    mut results: impl Iterator<Item = OpReply>,
    remaining_ms: u64,
) -> Result<Vec<v1::TxnAnswer>, Refused> {
    let mut answers = Vec::with_capacity(steps.len());
    for step in steps {
        let result = results.next().ok_or_else(mixed_up)?;
        if matches!(step, Step::Required) {
            continue;
        }
        let answer = step.answer(result, remaining_ms)?;
        answers.push(v1::TxnAnswer { answer: Some(answer) });
    }
    Ok(answers)
}

impl Step {
    fn answer(self, result: OpReply, remaining_ms: u64) -> Result<Wire, Refused> {
        match (self, result) {
            (Self::Reply(aside), OpReply::Call(answer)) => {
                aside.complete(Arc::unwrap_or_clone(answer)).into_txn().ok_or_else(mixed_up)
            }
            (Self::Reply(_), OpReply::Put { prev }) => Ok(Wire::Put(kv::put_reply(None, prev.as_ref()))),
            (Self::Reply(_), OpReply::Delete { deleted, prev }) => {
                Ok(Wire::Delete(kv::delete_reply(None, deleted, &prev)))
            }
            (Self::Reply(_), OpReply::Range(range)) => Ok(Wire::Range(kv::range_reply(&range))),
            (Self::Reply(_), OpReply::SessionCreated { id, token, ttl_ms }) => {
                let (header, remaining_ms) = (None, remaining_ms.min(ttl_ms));
                Ok(Wire::SessionCreate(v1::SessionCreateReply { header, id: id.0, token, ttl_ms, remaining_ms }))
            }
            (Self::Reply(_), OpReply::SessionEnded) => Ok(Wire::SessionEnd(v1::SessionEndReply { header: None })),
            (Self::Txn(steps), OpReply::Txn(reply)) => steps.answer(reply, remaining_ms).map(Wire::Txn),
            (Self::Once(steps), OpReply::Txn(reply)) => {
                let mut results = reply.results.into_iter();
                let Some(OpReply::Call(put)) = results.next() else { return Err(mixed_up()) };
                let Answer::IdempotencyOnce(put) = Arc::unwrap_or_clone(put) else { return Err(mixed_up()) };
                let v1::IdempotencyOnceReply { already_done, record, unconfirmed, .. } = put;
                let steps = if reply.succeeded { steps } else { Vec::new() };
                let answers = answers(steps, results, remaining_ms)?;
                Ok(Wire::Once(v1::TxnOnceReply { already_done, record, answers, unconfirmed }))
            }
            _ => Err(mixed_up()),
        }
    }
}

fn failed(reply: &OpReply) -> Result<v1::FailedCompare, Refused> {
    let OpReply::Failed(failed) = reply else { return Err(mixed_up()) };
    let Failed { index, why, facts, record: found } = &**failed;
    Ok(v1::FailedCompare {
        index: *index,
        message: why.to_string(),
        facts: facts.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect(),
        current: found.as_ref().map(record),
    })
}
