//! Transactions over all primitives: if all conditions are met, the first list of steps runs, and
//! otherwise the second. Requirements must be met in any case.
//!
//! A transaction is one commit, and is applied completely or not at all: if a requirement is not
//! met or a step is refused, nothing changes. Each step does the same as the call with its name. If
//! a condition is not met, the reply names it, with the current state.
//!
//! [`Step`] and [`Check`] have functions for the most common steps and conditions. All others are
//! created from their messages.
//!
//! Guards in this process do not notice a transaction. If a step completes an attempt or confirms a
//! hold, its guard finds out with its next call.

use std::ops::{Bound, RangeBounds};

use bytes::Bytes;
use tenure_wire::tenure::v1;
use tenure_wire::tenure::v1::check::Fact;
use tenure_wire::tenure::v1::txn_op::Op;

use crate::jobs::delivery::Delivery;
use crate::jobs::queue::NewJob;
use crate::once::idempotent::{Attempt, Idempotent, StoredResult};
use crate::once::key::check_once_key;
use crate::once::scope::parent_job;
use crate::primitives::kv::LockProof;
use crate::primitives::reservation::{Reservation, Reserve};
use crate::transport::client::Client;
use crate::transport::declare::{awaitable, setters};
use crate::transport::error::Error;

impl Client {
    /// Creates a transaction over all primitives.
    ///
    /// ```no_run
    /// # async fn example(client: tenure_client::Client) -> Result<(), tenure_client::Error> {
    /// use tenure_client::{Check, Step};
    /// let reply = client
    ///     .transaction()
    ///     .when(Check::key_at("seat/12", 0))
    ///     .then(Step::put("seat/12", "alice"))
    ///     .otherwise(Step::get("seat/12"))
    ///     .await?;
    /// println!("{}", if reply.succeeded { "booked" } else { "taken" });
    /// # Ok(()) }
    /// ```
    ///
    /// It can also check locks, run steps only once, and much more:
    ///
    /// ```no_run
    /// # async fn example(client: tenure_client::Client, guard: tenure_client::LockGuard)
    /// #     -> Result<(), tenure_client::Error> {
    /// use tenure_client::{Check, Step};
    /// let mails = client.idempotent("mails").note("job-900");
    /// let reply = client
    ///     .transaction()
    ///     .require(Check::lock_held(&guard))
    ///     .when(Check::not_done(&mails, "type=welcome,user=43"))
    ///     .then(Step::once(&mails, "type=welcome,user=42", [Step::put("mails/42", "queued")]))
    ///     .then(Step::put("jobs/900", "done"))
    ///     .await?;
    /// if let Some(failed) = reply.failed {
    ///     println!("condition {} is not met: {}", failed.index, failed.message);
    /// }
    /// # Ok(()) }
    /// ```
    #[must_use = "nothing happens before .await"]
    pub fn transaction(&self) -> Transaction<'_> {
        Transaction { client: self, request: v1::TxnRunRequest::default(), mistake: None }
    }
}

/// A condition of a transaction. A [`Fact`] can be used as one, too.
#[derive(Clone, Debug)]
pub struct Check {
    wire: v1::Check,
}

impl From<Fact> for Check {
    fn from(fact: Fact) -> Self {
        Self { wire: v1::Check { fact: Some(fact), not: false } }
    }
}

impl Check {
    /// Checks that the key has this version. Version 0 means that the key does not exist.
    #[must_use]
    pub fn key_at(key: impl Into<Bytes>, version: u64) -> Self {
        Self::key(key.into(), v1::compare::Fact::Version(version))
    }

    /// Checks that the key was last modified at this revision.
    #[must_use]
    pub fn key_unchanged(key: impl Into<Bytes>, mod_revision: u64) -> Self {
        Self::key(key.into(), v1::compare::Fact::ModRevision(mod_revision))
    }

    /// Checks that the key has this value.
    #[must_use]
    pub fn key_is(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        Self::key(key.into(), v1::compare::Fact::ValueBytes(value.into()))
    }

    fn key(key_bytes: Bytes, fact: v1::compare::Fact) -> Self {
        Fact::Key(v1::Compare { key_bytes, fact: Some(fact), ..Default::default() }).into()
    }

    /// Checks that the lock is held under this token.
    #[must_use]
    pub fn lock_held(auth_token: impl Into<LockProof>) -> Self {
        Fact::LockHeld(auth_token.into().into()).into()
    }

    /// Checks that the delivery is its job's newest one, and has not ended.
    #[must_use]
    pub fn receipt_valid(job: &Delivery) -> Self {
        Fact::ReceiptValid(v1::ReceiptRef { id: job.id().to_owned(), token: job.token() }).into()
    }

    /// Checks that the attempt is the newest one for its idempotency key, and has not ended.
    #[must_use]
    pub fn attempt_valid(attempt: &Attempt) -> Self {
        let held = v1::HeldAttempt {
            scope: attempt.scope().to_owned(),
            key: attempt.key().to_owned(),
            attempt: attempt.token(),
        };
        Fact::AttemptValid(held).into()
    }

    /// Checks that the counter is within these bounds. A missing counter counts as 0.
    ///
    /// ```
    /// # use tenure_client::Check;
    /// let is_left = Check::counter_within("seats", 1..);
    /// let few = Check::counter_within("failures", ..10);
    /// ```
    #[must_use]
    pub fn counter_within(counter: impl Into<String>, bounds: impl RangeBounds<i64>) -> Self {
        let min = match bounds.start_bound() {
            Bound::Included(min) => Some(*min),
            Bound::Excluded(below) => Some(below.saturating_add(1)),
            Bound::Unbounded => None,
        };
        let max = match bounds.end_bound() {
            Bound::Included(max) => Some(*max),
            Bound::Excluded(above) => Some(above.saturating_sub(1)),
            Bound::Unbounded => None,
        };
        Fact::Counter(v1::CounterRange { name: counter.into(), min, max }).into()
    }

    /// Checks that the work for an idempotency key is not done, not running, and has no attempt
    /// with an unknown outcome.
    #[must_use]
    pub fn not_done(records: &Idempotent, key: &str) -> Self {
        Fact::NotDone(v1::IdempotencyKey {
            scope: records.request.scope.clone(),
            key: key.to_owned(),
        })
        .into()
    }

    /// Negates the condition. Key conditions cannot be negated; use their
    /// [relation](v1::compare::Relation) instead.
    #[must_use]
    pub fn negated(mut self) -> Self {
        self.wire.not = !self.wire.not;
        self
    }
}

/// One step of a transaction. [`Client::reserve`] can be used as one, too, before it is awaited; it
/// does not wait here. An [`Op`] contains the request of any other call.
///
/// ```no_run
/// # async fn example(
/// #     client: tenure_client::Client,
/// #     job: tenure_client::Delivery,
/// #     attempt: tenure_client::Attempt,
/// #     leader: tenure_client::LockGuard,
/// # ) -> Result<(), tenure_client::Error> {
/// use tenure_client::{Check, Step, StoredResult, v1};
///
/// // Ends a job, stores the result for its caller, and writes an order: all in one commit, and
/// // only as the leader.
/// let reply = client
///     .transaction()
///     .require(Check::lock_held(&leader))
///     .when(Check::receipt_valid(&job))
///     .when(Check::attempt_valid(&attempt))
///     .then(Step::ack(&job))
///     .then(Step::complete(&attempt, &StoredResult::new("paid").status(201)))
///     .then(Step::put("orders/42", "paid"))
///     .then(Step::enqueue("mail", "order 42 is paid"))
///     .await?;
/// if let Some(failed) = reply.failed {
///     println!("condition {} is not met: {}", failed.index, failed.message);
/// }
///
/// // Reserves two seats, takes a ticket number and publishes a configuration, or does nothing.
/// let flags = v1::ConfigPublishRequest {
///     key: "flags".into(),
///     content: "sold: true".into(),
///     ..Default::default()
/// };
/// client
///     .transaction()
///     .when(Check::counter_within("sold", ..200))
///     .then(client.reserve("concert/row-1", 2))
///     .then(Step::next("tickets"))
///     .then(v1::txn_op::Op::ConfigPublish(flags))
///     .await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct Step {
    wire: Op,
    /// Why the transaction of this step is refused.
    mistake: Option<Error>,
}

impl From<Op> for Step {
    fn from(wire: Op) -> Self {
        Self { wire, mistake: None }
    }
}

impl From<Reserve<'_>> for Step {
    fn from(call: Reserve<'_>) -> Self {
        Op::Reserve(v1::ReserveRequest { wait: None, ..call.into_wire() }).into()
    }
}

impl Step {
    /// Writes a key.
    #[must_use]
    pub fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        Op::Put(v1::PutRequest {
            key_bytes: key.into(),
            value_bytes: value.into(),
            ..Default::default()
        })
        .into()
    }

    /// Deletes a key.
    #[must_use]
    pub fn delete(key: impl Into<Bytes>) -> Self {
        Op::Delete(v1::DeleteRequest { key_bytes: key.into(), ..Default::default() }).into()
    }

    /// Reads a key.
    #[must_use]
    pub fn get(key: impl Into<Bytes>) -> Self {
        let key: Bytes = key.into();
        // End the range at the next possible key, which is this key plus a zero byte.
        let end = [&key[..], &[0]].concat().into();
        Op::Range(v1::RangeRequest { key_bytes: key, end_bytes: end, ..Default::default() }).into()
    }

    /// Runs `steps` once per idempotency key. If the key has no record, the steps run and the
    /// record is stored in the same commit. Otherwise they are skipped, and the rest of the
    /// transaction still commits. The key must pass [`check_once_key`].
    #[must_use]
    pub fn once<S: Into<Self>>(
        records: &Idempotent,
        key: &str,
        steps: impl IntoIterator<Item = S>,
    ) -> Self {
        let mut mistake = None;
        let ops = steps.into_iter().map(|step| step.into().into_wire(&mut mistake)).collect();
        let record = Some(records.once(key, StoredResult::default()));
        Self { wire: Op::Once(v1::TxnOnce { record, ops }), mistake }
    }

    /// Adds to a counter.
    #[must_use]
    pub fn add(counter: impl Into<String>, delta: i64) -> Self {
        Op::CounterAdd(v1::CounterAddRequest {
            name: counter.into(),
            delta: Some(delta),
            ..Default::default()
        })
        .into()
    }

    /// Takes the next number of a sequence.
    #[must_use]
    pub fn next(sequence: impl Into<String>) -> Self {
        Op::SequenceNext(v1::SequenceNextRequest { name: sequence.into(), ..Default::default() })
            .into()
    }

    /// Adds a job to a queue.
    #[must_use]
    pub fn enqueue(queue: impl Into<String>, job: impl Into<NewJob>) -> Self {
        let job = job.into();
        let mistake = job.check_merge().err();

        let mut jobs = vec![job.into_wire()];
        crate::transport::trace::propagate(&mut jobs[0]);
        let request = v1::EnqueueRequest {
            queue: queue.into(),
            jobs,
            parent_job: parent_job(),
            ..Default::default()
        };
        Self { wire: Op::JobEnqueue(request), mistake }
    }

    /// Acknowledges a job. If the delivery is not the newest one, the whole transaction is refused.
    #[must_use]
    pub fn ack(job: &Delivery) -> Self {
        Self::ack_with(job, Bytes::new())
    }

    /// Acknowledges a job, and stores a result with its record.
    #[must_use]
    pub fn ack_with(job: &Delivery, result: impl Into<Bytes>) -> Self {
        Op::JobAck(job.acknowledgement(result.into())).into()
    }

    /// Ends an attempt with its result.
    #[must_use]
    pub fn complete(attempt: &Attempt, result: &StoredResult) -> Self {
        Op::IdempotencyComplete(attempt.completion(result)).into()
    }

    /// Confirms a reservation that is not [confirmed](Reservation::is_confirmed) yet. After the
    /// commit, drop its guard with [`Reservation::forget`].
    #[must_use]
    pub fn confirm(hold: &Reservation) -> Self {
        Op::ReservationConfirm(hold.confirmation()).into()
    }

    fn into_wire(self, first_mistake: &mut Option<Error>) -> v1::TxnOp {
        *first_mistake = first_mistake.take().or(self.mistake);
        v1::TxnOp { op: Some(self.wire) }
    }
}

/// A transaction; see [`Client::transaction`].
#[derive(Clone, Debug)]
pub struct Transaction<'a> {
    client: &'a Client,
    request: v1::TxnRunRequest,
    mistake: Option<Error>,
}

setters! { impl Transaction<'_>;
    /// Adds a requirement. If it is not met, the whole transaction is refused, and the error has
    /// the state of the object that was checked.
    fn require(it, check: impl Into<Check>) { it.request.requires.push(check.into().wire) }

    /// Adds a condition. The `then` list runs if all conditions are met, or if there are none.
    fn when(it, check: impl Into<Check>) { it.request.compares.push(check.into().wire) }

    /// Adds a step that runs if all conditions are met.
    fn then(it, step: impl Into<Step>) {
        it.request.then.push(step.into().into_wire(&mut it.mistake));
    }

    /// Adds a step that runs if a condition is not met.
    fn otherwise(it, step: impl Into<Step>) {
        it.request.otherwise.push(step.into().into_wire(&mut it.mistake));
    }
}

impl Transaction<'_> {
    async fn run(self) -> Result<v1::TxnRunReply, Error> {
        if let Some(mistake) = self.mistake {
            return Err(mistake);
        }
        for step in self.request.then.iter().chain(&self.request.otherwise) {
            if let Some(Op::Once(v1::TxnOnce { record: Some(record), .. })) = &step.op {
                check_once_key(&record.key)?;
            }
        }
        self.client.change(self.request).await
    }
}

awaitable!(Transaction<'a> => Result<v1::TxnRunReply, Error>);
