//! Native transactions over all primitives.
//!
//! An operation uses the same functions as the unary call of the same name, for both its plan and
//! its response, so it means the same in a transaction. Ids that the server generates for an
//! operation are derived from the transaction's request id and the operation's position, so a retry
//! gets the same ids.
//!
//! If a compare fails, the response names the first failed compare and the values that it saw.

use std::net::IpAddr;
use std::sync::Arc;

use tenure_machine::{
    Call, CallReply, Compare, CompareTarget, Condition, CounterWithin, FailedCompare, HeldAttempt,
    HeldLock, JobId, LoggedCall, NamespaceId, Op, OpReply, Receipt, RecordName, Relation,
    RequestId, RequireLock, Revision, ServerInput, SessionId, Span, SubTxn, Txn, TxnReply,
};
use tenure_runtime::Context;
use tenure_wire::tenure::v1;
use tenure_wire::tenure::v1::txn_op::Op as WireOp;
use tenure_wire::tenure::v1::txn_op_reply::Reply as WireReply;

use crate::{
    ApiError, Caller, PendingState, Plan, ResponseEncoder, Routes, calls, configs, invalid_field,
    kv, namespace, planned, record, request_id, session_id, sessions, to_error, wrong_reply_kind,
};

pub(crate) fn mount(router: &mut Routes<'_>, context: &Context) {
    planned(router, context, "/tenure.v1.Txns/Run", |context, caller, request| {
        plan(context, caller, &request)
    });
}

/// Converts a request to a state machine transaction, with the steps that build its response.
fn plan(context: &Context, caller: &Caller, request: &v1::TxnRunRequest) -> Result<Plan, ApiError> {
    let request_id = request_id(request.request.as_ref(), caller)?;
    let namespace = namespace(context, &request.namespace)?;
    let mut planner = Planner { context, caller: caller.address, namespace, request_id, count: 0 };
    let depth = context.settings.max_txn_ops;
    let mut txn = Txn { namespace: planner.namespace, request: request_id, ..Txn::default() };

    // A transaction has a field for required locks. Every other precondition becomes an operation
    // at the start of both branches.
    let mut required = Vec::new();
    for check in &request.requires {
        match planner.required(check)? {
            Condition::LockHeld(lock) => {
                txn.requires.push(RequireLock {
                    name: lock.name,
                    token: lock.token,
                    session: lock.session,
                });
            }
            other => required.push(Op::Require(Box::new(other))),
        }
    }

    let (sub, mut steps) =
        planner.lists(&request.compares, &request.then, &request.otherwise, depth)?;
    txn.compares = sub.compares;
    steps.required = required.len();
    txn.otherwise = required.iter().cloned().chain(sub.otherwise).collect();
    txn.then = required.into_iter().chain(sub.then).collect();

    // `Op::Explain`, which finds the failed compare, must be first in the branch. Preconditions can
    // only reject the transaction, so they may run after it.
    if steps.explains {
        txn.otherwise.swap(0, steps.required);
    }

    configs::planned(context, txn, ResponseEncoder::Txn(Box::new(steps)))
}

/// Converts a transaction request to state machine operations, and to the [`Step`]s that build
/// their responses.
struct Planner<'a> {
    context: &'a Context,
    caller: Option<IpAddr>,
    namespace: NamespaceId,
    request_id: Option<RequestId>,
    /// The number of operations planned so far.
    count: u64,
}

/// How to build the response for one operation.
enum Step {
    /// A precondition of the next operation. It produces no response.
    Required,
    /// An operation whose state machine reply is used as its response.
    Reply(PendingState),
    Txn(Box<Steps>),
    Once(Vec<Step>),
}

/// How to build the responses for a transaction's operations.
pub struct Steps {
    /// The number of precondition operations at the start of each branch. They produce no
    /// responses.
    required: usize,
    /// Whether the `otherwise` branch starts with `Op::Explain`, which finds the compare that
    /// failed.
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
    ) -> Result<(SubTxn, Steps), ApiError> {
        let compares: Vec<Compare> =
            compares.iter().map(|check| self.compare(check)).collect::<Result<_, _>>()?;
        let explains = !compares.is_empty();
        let (then, then_steps) = self.ops(then, depth)?;
        let (mut otherwise, otherwise_steps) = self.ops(otherwise, depth)?;
        if explains {
            otherwise.insert(0, Op::Explain);
        }
        let steps = Steps { required: 0, explains, then: then_steps, otherwise: otherwise_steps };
        Ok((SubTxn { compares, then, otherwise }, steps))
    }

    /// Plans the operations of one branch. Each has a step, which later converts its result.
    fn ops(
        &mut self,
        requested: &[v1::TxnOp],
        depth: usize,
    ) -> Result<(Vec<Op>, Vec<Step>), ApiError> {
        let mut steps = Vec::with_capacity(requested.len());
        let mut ops = Vec::with_capacity(requested.len());

        for wire_op in requested {
            self.count += 1;
            let wire_op =
                wire_op.op.as_ref().ok_or_else(|| invalid_field("op", "the operation is empty"))?;
            let (mut op, step) = self.op(wire_op, depth)?;

            // The conditions of an operation become separate operations that run just before it.
            let required = match (wire_op, &mut op) {
                (WireOp::Put(request), Op::Put(put)) => {
                    kv::requirements(&put.key, request.expect.as_ref(), &request.require_locks)?
                }
                (WireOp::Delete(request), Op::Delete(delete)) => kv::requirements(
                    &delete.span.start,
                    request.expect.as_ref(),
                    &request.require_locks,
                )?,
                (_, Op::Call(logged)) => kv::held_locks(&logged.call.take_required_locks())?,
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

    /// Plans one operation, and the step that later converts its result. `depth` is how many more
    /// levels of nesting are allowed.
    fn op(&mut self, requested: &WireOp, depth: usize) -> Result<(Op, Step), ApiError> {
        let deeper = || {
            depth
                .checked_sub(1)
                .ok_or_else(|| invalid_field("op", "transactions are nested too deeply"))
        };

        match requested {
            WireOp::Put(put) => {
                reject_txn_level_fields(&put.namespace, put.request.is_some())?;
                Ok((Op::Put(kv::put_op(self.namespace, put)?), Step::Reply(PendingState::Empty)))
            }
            WireOp::Delete(delete) => {
                reject_txn_level_fields(&delete.namespace, delete.request.is_some())?;
                let op = Op::Delete(kv::delete_op(self.namespace, delete)?);
                Ok((op, Step::Reply(PendingState::Empty)))
            }
            WireOp::Range(range) if range.stale => {
                Err(invalid_field("stale", "a transaction cannot read stale data"))
            }
            WireOp::Range(range) => {
                reject_txn_level_fields(&range.namespace, false)?;
                Ok((kv::range_step(self.namespace, range)?, Step::Reply(PendingState::Empty)))
            }
            WireOp::SessionCreate(create) => {
                reject_txn_level_fields(&create.namespace, create.request.is_some())?;
                let id = self.op_request_id()?;
                let op = sessions::create_op(self.context, id.as_ref(), create.clone())?;
                Ok((op, Step::Reply(PendingState::Empty)))
            }
            WireOp::SessionEnd(end) => {
                reject_txn_level_fields(&end.namespace, end.request.is_some())?;
                Ok((sessions::end_op(end)?, Step::Reply(PendingState::Empty)))
            }
            WireOp::Txn(body) => {
                let (sub, steps) =
                    self.lists(&body.compares, &body.then, &body.otherwise, deeper()?)?;
                Ok((Op::Txn(Box::new(sub)), Step::Txn(Box::new(steps))))
            }
            WireOp::Once(once) => self.once(once, deeper()?),
            // The operations of all other primitives go into the log as calls.
            call => {
                let (mut call, envelope) = Call::of_txn(call.clone()).map_err(|_| {
                    invalid_field("op", "this operation cannot be part of a transaction")
                })?;
                reject_txn_level_fields(&envelope.namespace, envelope.request.is_some())?;

                // The caller cannot retry such a call, so a wait gets a random name by which a
                // disconnect can cancel it.
                if self.request_id.is_none() {
                    call.without_request_id(None, sessions::id_for(None)?.0);
                }
                let id = self.op_request_id()?;
                let (op, pending_state) =
                    calls::txn_op(self.context, self.caller, self.namespace, call, id.as_ref())?;
                Ok((op, Step::Reply(pending_state)))
            }
        }
    }

    /// Plans a `once`: its operations become a nested transaction that only runs if the idempotency
    /// record is new.
    fn once(&mut self, once: &v1::TxnOnce, depth: usize) -> Result<(Op, Step), ApiError> {
        let request =
            once.record.as_ref().ok_or_else(|| invalid_field("once.record", "set the record"))?;
        reject_txn_level_fields(&request.namespace, request.request.is_some())?;
        let mut call = Call::IdempotencyOnce(request.clone());
        call.prepare().map_err(to_error)?;

        let Call::IdempotencyOnce(request) = &call else { return Err(wrong_reply_kind()) };
        let name = RecordName::new(&request.scope, &request.key);
        let absent = condition(Condition::NotDone(name), Relation::Equal);
        let (mut then, steps) = self.ops(&once.ops, depth)?;

        // Both branches start with the record's call, which learns what the compare has found.
        let record_op =
            |server_input| Op::Call(Box::new(LoggedCall { call: call.clone(), server_input }));
        then.insert(0, record_op(ServerInput::WasDone(false)));
        let otherwise = vec![record_op(ServerInput::WasDone(true))];

        let sub = SubTxn { compares: vec![absent], then, otherwise };
        Ok((Op::Txn(Box::new(sub)), Step::Once(steps)))
    }

    /// A request id for the current operation, from which its generated ids are derived. A retry of
    /// the transaction gets the same one.
    fn op_request_id(&self) -> Result<Option<RequestId>, ApiError> {
        let Some(id) = &self.request_id else { return Ok(None) };
        let session = sessions::id_for(Some(id))?;
        let half =
            |seq| sessions::id_for(Some(&RequestId::Session { session, seq, acked_below: 0 }));
        let high = half(2 * self.count)?;
        let low = half(2 * self.count + 1)?;
        Ok(Some(RequestId::Uuid((u128::from(high.0) << 64 | u128::from(low.0)).to_be_bytes())))
    }

    fn required(&self, check: &v1::Check) -> Result<Condition, ApiError> {
        if check.not {
            return Err(invalid_field(
                "requires.not",
                "a requirement cannot be negated: use `compares`",
            ));
        }
        match self.compare(check)?.target {
            CompareTarget::Condition(condition) => Ok(*condition),
            _ => Err(invalid_field("requires.key", "keys cannot be required: use `compares`")),
        }
    }

    /// Validates one check of a transaction, and converts it to a compare. Every fact that is not
    /// about keys becomes a [`Condition`], which `not` can negate.
    fn compare(&self, check: &v1::Check) -> Result<Compare, ApiError> {
        use v1::check::Fact;

        let fact = check
            .fact
            .as_ref()
            .ok_or_else(|| invalid_field("compares.fact", "a check needs a fact"))?;
        let predicate = match fact {
            Fact::Key(_) if check.not => {
                return Err(invalid_field(
                    "compares.not",
                    "a compare of keys has no `not`: use `relation`",
                ));
            }
            Fact::Key(key) => return kv::compare(self.namespace, key),
            Fact::SessionAlive(alive) => {
                let field = "compares.session_alive.session";
                let session = session_id(field, alive.session)?;
                if session == SessionId(0) {
                    return Err(invalid_field(field, "set the session"));
                }
                Condition::SessionAlive(session)
            }
            Fact::LockHeld(lock) if lock.name.is_empty() => {
                return Err(invalid_field(
                    "compares.lock_held.name",
                    "the name of a lock is empty",
                ));
            }
            Fact::LockHeld(lock) => {
                let session = session_id("compares.lock_held.session", lock.session)?;
                Condition::LockHeld(HeldLock {
                    name: lock.name.as_bytes().into(),
                    token: Revision(lock.token),
                    session,
                })
            }
            Fact::NotDone(record) => {
                Condition::NotDone(RecordName::sorted(&record.scope, &record.key))
            }
            Fact::AttemptValid(record) => {
                let name = RecordName::sorted(&record.scope, &record.key);
                Condition::AttemptValid(HeldAttempt { name, attempt: Revision(record.attempt) })
            }
            Fact::ReceiptValid(receipt) => {
                let id = JobId::parse(&receipt.id).ok_or_else(|| {
                    invalid_field("compares.receipt_valid.id", "this is not the id of a job")
                })?;
                Condition::ReceiptValid(Receipt { id, token: Revision(receipt.token) })
            }
            Fact::Counter(range) if range.name.is_empty() => {
                return Err(invalid_field("compares.counter.name", "set the name of the counter"));
            }
            Fact::Counter(range) => Condition::CounterWithin(CounterWithin {
                name: range.name.as_bytes().into(),
                min: range.min.unwrap_or(i64::MIN),
                max: range.max.unwrap_or(i64::MAX),
            }),
            Fact::Config(at) => Condition::ConfigAt(at.clone()),
            Fact::Schedule(at) => Condition::ScheduleAt(at.clone()),
            Fact::Registered(requested) => Condition::Registered(requested.clone()),
        };

        predicate.check().map_err(to_error)?;
        Ok(condition(predicate, if check.not { Relation::NotEqual } else { Relation::Equal }))
    }
}

fn condition(about: Condition, relation: Relation) -> Compare {
    // The span is a placeholder: a compare with a `Condition` target ignores it.
    let span = Span::one(tenure_machine::Key::from_bytes(b""));
    Compare { span, relation, target: CompareTarget::Condition(Box::new(about)) }
}

/// Refuses fields in an operation that only the whole transaction can have.
fn reject_txn_level_fields(namespace: &str, has_request: bool) -> Result<(), ApiError> {
    if namespace.is_empty() && !has_request {
        return Ok(());
    }
    Err(invalid_field("op", "`namespace` and `request` belong to the whole transaction"))
}

impl Steps {
    /// Builds the response. `remaining_ms` is the remaining time of a session that the transaction
    /// created.
    pub(crate) fn response(
        self,
        reply: TxnReply,
        remaining_ms: u64,
    ) -> Result<v1::TxnBodyReply, ApiError> {
        let TxnReply { succeeded, results } = reply;
        let mut results = results.into_iter();
        let failed = if !succeeded && self.explains {
            results.next().as_ref().map(failed).transpose()?
        } else {
            None
        };
        let steps = if succeeded { self.then } else { self.otherwise };
        let responses = op_responses(steps, results.skip(self.required), remaining_ms)?;
        Ok(v1::TxnBodyReply { succeeded, replies: responses, failed })
    }
}

fn op_responses(
    steps: Vec<Step>,
    mut results: impl Iterator<Item = OpReply>,
    remaining_ms: u64,
) -> Result<Vec<v1::TxnOpReply>, ApiError> {
    let mut responses = Vec::with_capacity(steps.len());
    for step in steps {
        let result = results.next().ok_or_else(wrong_reply_kind)?;
        if matches!(step, Step::Required) {
            continue;
        }
        let response = step.response(result, remaining_ms)?;
        responses.push(v1::TxnOpReply { reply: Some(response) });
    }
    Ok(responses)
}

impl Step {
    /// Converts the result of this step's operation to its part of the transaction's response.
    fn response(self, result: OpReply, remaining_ms: u64) -> Result<WireReply, ApiError> {
        match (self, result) {
            (Self::Reply(pending_state), OpReply::Call(reply)) => pending_state
                .complete(Arc::unwrap_or_clone(reply))
                .into_txn()
                .ok_or_else(wrong_reply_kind),
            (Self::Reply(_), OpReply::Put { prev }) => {
                Ok(WireReply::Put(kv::put_reply(None, prev.as_ref())))
            }
            (Self::Reply(_), OpReply::Delete { deleted, prev }) => {
                Ok(WireReply::Delete(kv::delete_reply(None, deleted, &prev)))
            }
            (Self::Reply(_), OpReply::Range(range)) => {
                Ok(WireReply::Range(kv::range_reply(&range)))
            }
            (Self::Reply(_), OpReply::SessionCreated { id, token, ttl_ms }) => {
                Ok(WireReply::SessionCreate(v1::SessionCreateReply {
                    header: None,
                    id: id.0,
                    token,
                    ttl_ms,
                    remaining_ms: remaining_ms.min(ttl_ms),
                }))
            }
            (Self::Reply(_), OpReply::SessionEnded) => {
                Ok(WireReply::SessionEnd(v1::SessionEndReply { header: None }))
            }
            (Self::Txn(steps), OpReply::Txn(reply)) => {
                steps.response(reply, remaining_ms).map(WireReply::Txn)
            }
            (Self::Once(steps), OpReply::Txn(reply)) => {
                // The first result is the idempotency record's. The client's operations follow, but
                // only ran if the record was new.
                let mut results = reply.results.into_iter();
                let Some(OpReply::Call(put)) = results.next() else {
                    return Err(wrong_reply_kind());
                };
                let CallReply::IdempotencyOnce(put) = Arc::unwrap_or_clone(put) else {
                    return Err(wrong_reply_kind());
                };

                let v1::IdempotencyOnceReply { already_done, record, unconfirmed, .. } = put;
                let steps = if reply.succeeded { steps } else { Vec::new() };
                let replies = op_responses(steps, results, remaining_ms)?;
                Ok(WireReply::Once(v1::TxnOnceReply { already_done, record, replies, unconfirmed }))
            }
            _ => Err(wrong_reply_kind()),
        }
    }
}

fn failed(reply: &OpReply) -> Result<v1::FailedCompare, ApiError> {
    let OpReply::Failed(failed) = reply else { return Err(wrong_reply_kind()) };
    let FailedCompare { index, reason, facts, record: found } = &**failed;
    Ok(v1::FailedCompare {
        index: *index,
        message: reason.to_string(),
        facts: facts.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect(),
        current: found.as_ref().map(record),
    })
}
