//! Hands records over to a record store that lags, fails, loses writes, and is swapped. The state
//! that does so, the *subject*, must behave like a *reference* that keeps all records in memory.
//! The store's *marks* say up to which revision each of its buckets is complete.
//!
//! Both states get the same calls. The subject copies and drops its records after a few entries,
//! and may refuse a call for want of the store. Every other reply, list and search must be the
//! same.
//!
//! Lookups, batches and drops take effect late, and in any order. The store is a map. Half of its
//! buckets, or all, can return to an old copy. The cluster changes its term, is restored, and
//! returns to an old disk image. A key that changed in such a lost period is not used again, unless
//! the backup has it in a file.
//!
//! # Limits
//!
//! There is one log and no network: `tests/faults/store` has real members and a real database.

use std::collections::{BTreeMap, BTreeSet};

use tenure_machine::v1::idempotency_begin_reply::Result as BeginResult;
use tenure_machine::v1::idempotency_fail_request::How;
use tenure_machine::*;

use crate::random::Random;
use crate::state::{MapStore, State, message};
use crate::trace::{Counts, Trace};

const NS: NamespaceId = NamespaceId::DEFAULT;
const STEPS: usize = 1_500;
const MINUTE: u64 = 60_000;
/// A retention that outlasts the run.
const DAY: u64 = 86_400_000;

/// A planted break of one rule of `docs/design/records.md`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoreBug {
    /// Rule 1: a batch is written whatever the marks are.
    NoCompareAndSet,
    /// Rule 2: copying continues from `dropped`, although the store is behind it.
    SkipGap,
    /// Rule 3: records are dropped before the store has them.
    DropEarly,
    /// Rule 3: a deletion leaves the members without being copied.
    LoseDeletion,
    /// Rule 4: the row and the mark come from two snapshots.
    SeparateMark,
    /// Rule 5: a lookup counts however old its mark is.
    TrustOldMark,
    /// Rule 6: a claim does not lower the marks.
    KeepMarks,
    /// Rule 6: the old cluster still recognises the marks after a claim.
    NoFence,
    /// Expired rows are deleted before all extensions are copied.
    SweepEarly,
}

impl State {
    fn apply(&mut self, Moment { term, stamp }: Moment, txn: Option<Txn>) -> Option<Reply> {
        let batch = Batch { stamp: LogTime(stamp), txns: Vec::from_iter(txn), ..Batch::default() };
        self.apply_batch(term, &batch)
    }
}

/// A reply, without the details that the stub of an archived record lacks.
fn describe(result: &Result<TxnReply, Rejection>) -> String {
    match result {
        Err(Rejection::At { reason, .. }) => describe(&Err((**reason).clone())),
        Err(Rejection::Refused(error)) => {
            let facts =
                error.facts.iter().filter(|(name, _)| !["size", "sha256"].contains(&&**name));
            format!("{:?} {:?}", error.code, Vec::from_iter(facts))
        }
        other => format!("{other:?}"),
    }
}

/// The term and the log time of the next entry.
#[derive(Clone, Copy, Default)]
struct Moment {
    term: u64,
    stamp: u64,
}

impl std::fmt::Debug for Moment {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "({}, {})", self.term, self.stamp)
    }
}

/// What the caller of a key uses it for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum KeyUse {
    Job,
    Reservation,
    /// An idempotency record whose retention outlasts the run.
    LastingRecord,
    /// An idempotency record whose key may be kept for longer than its result.
    RetainedKey,
    Record,
}

impl KeyUse {
    fn of(key: u64) -> Self {
        match key % 5 {
            0 => Self::Job,
            1 => Self::Reservation,
            2 => Self::LastingRecord,
            3 => Self::RetainedKey,
            _ => Self::Record,
        }
    }
}

/// What the caller of one key has last received.
#[derive(Clone, Default)]
struct Caller {
    attempt: u64,
    job: (String, u64),
    hold: (u64, u64),
}

impl Caller {
    fn remember(&mut self, reply: &CallReply) {
        match reply {
            CallReply::IdempotencyBegin(begin) => {
                if let Some(BeginResult::Granted(grant)) = &begin.result {
                    self.attempt = grant.attempt;
                }
            }
            CallReply::JobReceive(received) => {
                if let Some(job) = received.jobs.last() {
                    self.job = (job.id.clone(), job.token);
                }
            }
            CallReply::Reserve(hold) => self.hold = (hold.id, hold.token),
            _ => {}
        }
    }
}

/// Something that is under way.
enum Delayed {
    Call(u64, Txn),
    Batch(StoreBatch),
    /// With the store that it was planned for.
    Drop(StoreOp, MapStore),
}

struct Backup {
    subject: State,
    reference: State,
    complete: MapStore,
    changed_keys: BTreeSet<u64>,
}

#[derive(Default)]
struct Simulation {
    random: Random,
    trace: Trace,
    counts: Counts,
    bug: Option<StoreBug>,
    window: u64,
    now: Moment,
    subject: State,
    reference: State,
    store: MapStore,
    replica: MapStore,
    /// A copy that has everything that was dropped, from which an operator repairs the store.
    complete: MapStore,
    backup: Option<Backup>,
    /// The cluster that the last restore has replaced, until the store is claimed.
    replaced: Option<State>,
    delayed: Vec<Delayed>,
    keys: BTreeMap<u64, Caller>,
    next_key: u64,
}

/// Runs one seed: takes random actions on both states, and attaches the store early in the run.
///
/// # Errors
/// The first difference between the two states.
pub fn run(seed: u64, verbose: bool, bug: Option<StoreBug>) -> Result<Counts, String> {
    let mut sim = Simulation {
        random: Random::new(seed),
        trace: Trace::new(verbose),
        bug,
        ..Simulation::default()
    };
    let attach_store_at = sim.random.index(200);
    let keys = sim.random.between(4, 20) as usize;
    sim.window = *sim.random.pick(&[0, 0, 2, 8]);

    // Only the subject gets tiny record files, so that it archives after a few entries.
    sim.apply_to_both(Op::Genesis {
        cluster: 1,
        issuer: [1; 16],
        cluster_version: CLUSTER_VERSION,
    });
    let records_per_file =
        Op::SetLimit { limit: Limit::RecordsPerFile, value: sim.random.between(1, 3) };
    sim.subject.apply(sim.now, Some(Txn::of(records_per_file)));

    for step in 0..STEPS {
        while sim.keys.len() < keys {
            sim.add_key();
        }
        if step == attach_store_at {
            // Attach the store to the reference too, although it never archives: having a store
            // changes a rule, since a redrive then restarts its key's retention.
            sim.apply_to_both(Op::Store(StoreOp::begin_writer(0, &Marks::new())));
        }
        sim.step()?;
    }

    sim.finish()?;
    Ok(sim.counts)
}

impl Simulation {
    fn event(&mut self, name: &'static str) {
        self.counts.add(name, 1);
        self.trace.log(|| {
            format!("{:?} at revision {}: {name}", self.now, self.subject.machine.revision())
        });
    }

    fn apply_to_both(&mut self, op: Op) {
        self.align();
        self.subject.apply(self.now, Some(Txn::of(op.clone())));
        self.reference.apply(self.now, Some(Txn::of(op)));
    }

    /// Handles all deadlines, and brings both states to one revision, so that their tokens agree.
    fn align(&mut self) {
        for state in [&mut self.subject, &mut self.reference] {
            state.apply(self.now, None);
            while state.machine.next_deadline(0).is_some_and(|at| at.0 <= self.now.stamp) {
                state.apply(self.now, None);
            }
        }
        let revision = self.subject.machine.revision().max(self.reference.machine.revision());
        for state in [&mut self.subject, &mut self.reference] {
            while state.machine.revision() < revision {
                state.apply(
                    self.now,
                    Some(Txn::of(message!(CounterAddRequest, name: "filler", delta: 1).into())),
                );
            }
        }
        // The filler may have caused a file to be written.
        if self.subject.machine.revision() != self.reference.machine.revision() {
            self.align();
        }
    }

    fn add_key(&mut self) {
        self.next_key += 1;
        self.keys.insert(self.next_key, Caller::default());
        self.apply_to_both(
            message!(PoolCreateRequest, name: self.next_key.to_string(), capacity: 1_000u64).into(),
        );
    }

    /// Takes one random action: normal work, a comparison of the two states, or a fault.
    fn step(&mut self) -> Result<(), String> {
        let key = *self.random.pick(&Vec::from_iter(self.keys.keys().copied()));
        match self.random.weighted(&[400, 150, 150, 60, 8, 25, 8, 6, 20, 5, 4, 2]) {
            // A client makes a call, which begins with a lookup in the store.
            0 => {
                let txn = self.new_txn(key);
                let is_retry = false;
                let call = self.look_up(key, txn, is_retry);
                return self.start(call);
            }
            // Any one of the delayed calls, batches and drops takes effect, so they are reordered.
            1 if !self.delayed.is_empty() => {
                let next = self.delayed.swap_remove(self.random.index(self.delayed.len()));
                return self.deliver(next);
            }
            // The leader copies records to the store, or drops those that it has copied.
            2 => return self.lead().map_or(Ok(()), |next| self.start(next)),
            // Both states must give the same answers.
            3 => return self.compare_reads(key),
            4 => return self.compare_lists(),
            // Up to 40 s pass, so that records expire.
            5 => {
                self.now.stamp += self.random.below(40_000);
                self.align();
            }

            // The store's replica catches up.
            6 => self.replica = self.store.clone(),
            // Half of the store's buckets, or all, fail over to the replica or to an empty
            // database.
            7 => {
                self.event("stores that lost writes");
                let older = if self.random.chance(1, 4) {
                    MapStore::default()
                } else {
                    self.replica.clone()
                };
                self.store.fail_over(older, *self.random.pick(&[0, BUCKETS / 2]));
            }
            // An operator repairs the store, if it needs that.
            8 => return self.repair(),

            // The cluster gets a new leader, which knows only what a snapshot contains.
            9 => {
                self.now.term += 1;
                self.subject = self.subject.copy_by_snapshot();
            }
            // The cluster is backed up, or returns to its last backup.
            10 => {
                self.backup = Some(Backup {
                    subject: self.subject.copy_by_snapshot(),
                    reference: self.reference.copy_by_snapshot(),
                    complete: self.complete.clone(),
                    changed_keys: BTreeSet::new(),
                });
            }
            11 => self.restore(),
            // Case 1, when nothing is delayed.
            _ => {}
        }
        Ok(())
    }

    fn start(&mut self, next: Delayed) -> Result<(), String> {
        if self.random.chance(4, 5) {
            return self.deliver(next);
        }
        self.delayed.push(next);
        Ok(())
    }

    fn deliver(&mut self, next: Delayed) -> Result<(), String> {
        match next {
            Delayed::Call(key, txn) if self.keys.contains_key(&key) => return self.call(key, txn),
            Delayed::Batch(batch)
                if self.store.accepts(&batch) || self.bug == Some(StoreBug::NoCompareAndSet) =>
            {
                self.event("batches");
                self.store.write(batch);
            }
            Delayed::Drop(op, store) => {
                if self.propose(op) {
                    self.event("drops");
                    self.complete = store;
                }
            }
            Delayed::Call(..) | Delayed::Batch(_) => {}
        }
        Ok(())
    }

    fn propose(&mut self, op: StoreOp) -> bool {
        self.trace.log(|| format!("{op:?}"));
        self.subject
            .apply(self.now, Some(Txn::of(Op::Store(op))))
            .is_some_and(|reply| reply.result.is_ok())
    }

    // ---- Callers ----

    /// Draws an operation that suits a key's use, with the tokens that its caller last received.
    ///
    /// Jobs, reservations and idempotency calls all keep records under their keys. Over time, the
    /// draws take each key through its whole life, and repeat requests whose record has moved to
    /// the store.
    fn new_op(&mut self, number: u64) -> Op {
        let key = &number.to_string();
        let key_use = KeyUse::of(number);
        let Caller { attempt, job: (job_id, job_token), hold: (hold_id, hold_token) } =
            self.keys[&number].clone();

        let random = &mut self.random;
        let retention_ms =
            *random.pick(&[MINUTE, MINUTE, MINUTE, 2 * MINUTE, 2 * MINUTE, 5 * MINUTE]);
        let retention_ms = if key_use == KeyUse::LastingRecord { DAY } else { retention_ms };
        // One request in five has different content, so that some repeats do not match.
        let content = u8::from(random.chance(1, 5));
        let fingerprint = v1::Fingerprint { algorithm: "a".into(), digest: vec![content].into() };
        let body = format!("{:0300}", random.u32());
        let replaceable = key_use != KeyUse::RetainedKey && random.coin();
        let result = message!(IdempotencyResult, body: body, replaceable: replaceable);

        match (key_use, random.below(10)) {
            // A job is mostly enqueued or received. It ends with an ack, or as a dead letter.
            (KeyUse::Job, ..3) => {
                let payload = content.to_string();
                let job =
                    message!(NewJob, key: key, payload: payload, key_retention_ms: retention_ms);
                message!(EnqueueRequest, queue: key, jobs: [job]).into()
            }
            (KeyUse::Job, 3..=5) => message!(ReceiveRequest, queues: [key.clone()]).into(),
            (KeyUse::Job, 6) => {
                let receipt = message!(JobReceipt, id: job_id, token: job_token);
                message!(AckRequest, receipts: [receipt]).into()
            }
            (KeyUse::Job, 7) => {
                message!(NackRequest, id: job_id, token: job_token, dead: true).into()
            }
            // Redrive the dead letters, or purge the waiting jobs. A redrive needs the store:
            // before that, the reference would keep the key beyond its retention.
            (KeyUse::Job, 8) if self.subject.machine.has_store() => {
                message!(RedriveRequest, queue: key).into()
            }
            (KeyUse::Job, _) => message!(PurgeRequest, queue: key, confirm: key).into(),

            // A reservation is mostly made or repeated, and otherwise confirmed or returned.
            (KeyUse::Reservation, ..6) => message!(
                ReserveRequest,
                pool: key, key: key, quantity: 1 + content, key_retention_ms: retention_ms
            )
            .into(),
            (KeyUse::Reservation, 6 | 7) => {
                message!(ReservationConfirmRequest, pool: key, id: hold_id, token: hold_token)
                    .into()
            }
            (KeyUse::Reservation, _) => {
                message!(PoolReturnRequest, name: key, key: key, quantity: 1u64).into()
            }

            // All other keys name idempotency records. Mostly, an attempt begins or completes.
            (_, ..3) => {
                // Only a `RetainedKey` outlives its result, and that result is never replaceable.
                // An expired replaceable result stays in memory but not on disk, so the states
                // would differ.
                let key_retention_ms =
                    if key_use == KeyUse::RetainedKey { *random.pick(&[0, 3 * MINUTE]) } else { 0 };
                let begin = message!(
                    IdempotencyBeginRequest,
                    key: key, fingerprint: fingerprint, retention_ms: retention_ms
                );
                v1::IdempotencyBeginRequest { key_retention_ms, ..begin }.into()
            }
            (_, 3..=5) => {
                message!(IdempotencyCompleteRequest, key: key, attempt: attempt, result: result)
                    .into()
            }
            // Begin and complete in one call.
            (_, 6 | 7) => message!(
                IdempotencyOnceRequest,
                key: key, fingerprint: fingerprint, result: result, retention_ms: retention_ms
            )
            .into(),
            // Free the key for another attempt, or delete its record.
            (_, 8) => {
                let how = random.pick(&[How::NothingRan(true), How::Retryable(true)]).clone();
                message!(IdempotencyFailRequest, key: key, attempt: attempt, how: how).into()
            }
            _ => message!(IdempotencyDeleteRequest, key: key).into(),
        }
    }

    /// Draws a transaction on a key. Most have one operation; some have two, or depend on the key's
    /// record not being done.
    fn new_txn(&mut self, key: u64) -> Txn {
        let mut then = vec![self.new_op(key)];

        let is_record = !matches!(KeyUse::of(key), KeyUse::Job | KeyUse::Reservation);
        let not_done = Box::new(Condition::NotDone(RecordName::new("", &key.to_string())));
        match self.random.below(16) {
            // A second operation must see what the first did to the record.
            0 if is_record => then.push(self.new_op(key)),
            // A condition needs the record too: as a requirement, or as a nested comparison.
            1 => then.insert(0, Op::Require(not_done)),
            2 => {
                let span = Span::one(Key::from_bytes(b""));
                let target = CompareTarget::Condition(not_done);
                let compares = vec![Compare { span, relation: Relation::Equal, target }];
                then = vec![Op::Txn(Box::new(SubTxn { compares, then, otherwise: Vec::new() }))];
            }
            _ => {}
        }

        Txn {
            then,
            request: self.random.coin().then(|| RequestId::Uuid(self.random.bytes())),
            ..Txn::default()
        }
    }

    /// The primary, a replica that lags, or nothing for a store that is down.
    fn pick_store(&mut self) -> MapStore {
        match self.random.below(10) {
            0 => MapStore::default(),
            1 => self.replica.clone(),
            _ => self.store.clone(),
        }
    }

    fn look_up(&mut self, key: u64, txn: Txn, is_retry: bool) -> Delayed {
        let names = self.subject.machine.names_to_look_up(&txn, is_retry).unwrap_or_default();
        let mut rows = self.pick_store().read(&StoreQuery::Slots(names.clone()));
        if self.bug == Some(StoreBug::SeparateMark) && !rows.marks.is_empty() {
            rows.marks = self.store.marks.clone();
        }
        Delayed::Call(key, Txn { lookups: rows.lookups(&names), ..txn })
    }

    /// Applies a transaction to both states, and compares their replies. If the subject first needs
    /// a newer lookup in the store, the call is retried later instead.
    fn call(&mut self, key: u64, mut txn: Txn) -> Result<(), String> {
        self.align();

        // This deliberate bug makes an outdated lookup seem recent enough.
        if self.bug == Some(StoreBug::TrustOldMark) {
            for lookup in &mut txn.lookups {
                lookup.mark = lookup.mark.max(self.subject.machine.dropped_to_store());
            }
        }

        let mut reply = self.subject.apply(self.now, Some(txn.clone())).ok_or("no reply")?;
        self.trace.log(|| {
            format!(
                "{:?} {:?} {:?}\n  -> {}",
                self.now,
                txn.then,
                txn.lookups,
                describe(&reply.result)
            )
        });
        if reply.result.as_ref().is_err_and(Rejection::needs_lookup) {
            self.event("calls without a valid lookup");
            let is_retry = true;
            let retry = self.look_up(key, txn, is_retry);
            self.delayed.push(retry);
            return Ok(());
        }

        let found_row = txn.lookups.iter().any(|lookup| lookup.slot.is_some());
        self.counts.add("calls that found a row", found_row.into());
        if let Some(backup) = &mut self.backup {
            backup.changed_keys.insert(key);
        }

        // The reference needs no lookups. Its reply supplies the tokens for the key's later calls.
        let expected = self
            .reference
            .apply(self.now, Some(Txn { lookups: Vec::new(), ..txn }))
            .ok_or("no reply")?;
        if let Ok(TxnReply { results, .. }) = &expected.result
            && let Some(OpReply::Call(call)) = results.last()
        {
            self.keys.entry(key).or_default().remember(call);
        }

        // The subject's reply only refers to archived results, so fetch them before comparing. Skip
        // the comparison if they cannot be read, or if a second operation may have deleted the
        // record that the first one replayed.
        let is_resolvable = reply.is_of_single_call() || reply.record_refs().is_empty();
        let Ok(records) = self.subject.records(reply.record_refs(), &self.store) else {
            return Ok(());
        };
        if !is_resolvable {
            return Ok(());
        }
        reply.resolve(&records, &self.subject.machine);
        self.compare(&describe(&reply.result), &describe(&expected.result))
    }

    fn compare<T: PartialEq + std::fmt::Debug>(
        &mut self,
        found: &T,
        expected: &T,
    ) -> Result<(), String> {
        self.counts.add("compared replies", 1);
        if found == expected {
            Ok(())
        } else {
            Err(format!("with the store: {found:?}\nwithout it: {expected:?}"))
        }
    }

    /// Checks that both states answer each kind of read for a key alike, unless the subject reports
    /// that the store is unavailable.
    fn compare_reads(&mut self, key: u64) -> Result<(), String> {
        self.align();
        let key = &key.to_string();
        let store = self.pick_store();

        for query in [
            Query::IdempotencyGet(message!(IdempotencyGetRequest, key: key)),
            Query::JobGet(message!(JobGetRequest, queue: key, key: key)),
            Query::Search(message!(SearchRequest, key: key)),
        ] {
            let [found, expected] = [&self.subject, &self.reference].map(|state| {
                let mut reply = state.read(&query, &store).map_err(|error| error.code);
                // The order of search results is not compared.
                if let Ok(QueryReply::Search(page)) = &mut reply {
                    page.jobs.sort_by_key(|job| job.id.clone());
                    page.reservations.sort_by_key(|reservation| reservation.token);
                }
                reply
            });
            if found != Err(RuleErrorCode::StoreUnavailable) {
                self.compare(&found, &expected)?;
            }
        }
        Ok(())
    }

    /// Checks that both states list the same records. Pages are short, and records move to the
    /// store between them.
    fn compare_lists(&mut self) -> Result<(), String> {
        self.align();
        let mut lists = [Vec::new(), Vec::new()];
        for (records, is_subject) in lists.iter_mut().zip([true, false]) {
            let mut list =
                message!(IdempotencyListRequest, all_scopes: self.random.coin(), limit: 2);
            loop {
                let state = if is_subject { &self.subject } else { &self.reference };
                let page = match state.read(&Query::IdempotencyList(list.clone()), &self.store) {
                    Ok(QueryReply::IdempotencyList(page)) => page,
                    // A list may fail while the store is unusable.
                    _ if self.subject.machine.check_store(&self.store.marks).is_err() => {
                        return Ok(());
                    }
                    other => return Err(format!("a list gets {other:?}")),
                };

                // Ignore keys that were given up after a restore, since the states may differ on
                // them.
                let is_in_use =
                    |key: &str| key.parse().is_ok_and(|key| self.keys.contains_key(&key));
                records.extend(page.records.into_iter().filter(|record| is_in_use(&record.key)));
                list.after = page.next;
                if list.after.is_empty() {
                    break;
                }

                if let Some(work) = self.lead() {
                    self.deliver(work)?;
                }
            }
            records.sort_by_key(|record| record.key.clone());
        }

        let [found, expected] = &lists;
        self.compare(found, expected)
    }

    // ---- The leader and the operator ----

    /// Plans the leader's next work: dropping records that the store has, or copying more to it.
    /// The run's deliberate bug, if any, distorts the plan.
    fn lead(&mut self) -> Option<Delayed> {
        let machine = &self.subject.machine;
        if !machine.has_store() {
            return None;
        }
        if self.bug == Some(StoreBug::SkipGap) {
            for mark in self.store.marks.values_mut() {
                mark.revision = mark.revision.max(machine.dropped_to_store());
            }
        }

        // If records can be dropped, do so only half of the time, so that copying can run ahead.
        if let Some(mut op) = machine.plan_drop(&self.store.marks, self.window)
            && self.random.coin()
        {
            if self.bug == Some(StoreBug::DropEarly)
                && let StoreOp::Drop { revision, .. } = &mut op
            {
                *revision = machine.revision();
            }
            return Some(Delayed::Drop(op, self.store.clone()));
        }

        // Without a plan, the leader must first register as the store's writer.
        let Some(mut plan) = machine.plan_copy(&self.store.marks).ok()? else {
            let op = StoreOp::begin_writer(self.random.u64(), &self.store.marks);
            self.propose(op);
            return None;
        };
        while let Some(file) = plan.next_file() {
            plan.add_file(&self.subject.files[&file]);
        }

        let mut batch = plan.into_batch();
        match self.bug {
            Some(StoreBug::LoseDeletion) => {
                batch.rows.retain(|_, write| !matches!(write, RowWrite::Delete))
            }
            Some(StoreBug::SweepEarly) => batch.expired_by = Some(machine.stamp()),
            _ => {}
        }
        Some(Delayed::Batch(batch))
    }

    /// Acts as an operator whose cluster cannot use its store. Restores the store from a complete
    /// copy if it lacks records. If that is not enough, claims it: makes this cluster its only
    /// user.
    fn repair(&mut self) -> Result<(), String> {
        self.align();
        if matches!(
            self.subject.machine.check_store(&self.store.marks),
            Err(StoreProblem::Empty | StoreProblem::Behind | StoreProblem::Overwritten)
        ) {
            self.event("restores of the store");
            self.store = self.complete.clone();
        }
        if self.subject.machine.check_store(&self.store.marks).is_ok() {
            return Ok(());
        }

        // A claim has two halves: new marks in the store, and then an entry in the log.
        self.event("claims");
        let epoch = self.random.u64();
        let accept_loss = false;
        let planned = self.subject.machine.plan_claim(&self.store.marks, epoch, accept_loss);
        let (mut batch, op) = planned.map_err(|problem| {
            format!("no copy of the store has the dropped records: {problem:?}")
        })?;

        // Write the new marks, which a deliberate bug may distort.
        for (old, new) in batch.marks.values_mut() {
            match (self.bug, old) {
                (Some(StoreBug::KeepMarks), Some(old)) => {
                    new.revision = old.revision.min(self.subject.machine.revision())
                }
                (Some(StoreBug::NoFence), Some(old)) => *new = old.clone(),
                _ => {}
            }
        }
        self.store.write(batch);

        // From now on, the cluster from before the last restore must be locked out.
        let replaced = self.replaced.take();
        if replaced.is_some_and(|old| old.machine.check_store(&self.store.marks).is_ok()) {
            return Err("the replaced cluster can still use the store".to_owned());
        }

        // The member may die between the two halves of a claim.
        if !self.random.chance(4, 5) {
            return Ok(());
        }
        let is_claimed = self.propose(op);
        if is_claimed {
            self.complete = self.store.clone();
        }
        Ok(())
    }

    /// Returns both states to the last backup, while the store keeps its newer rows. This happens
    /// by a proper restore, which skips revisions, or as if the members had started from old disk
    /// images.
    fn restore(&mut self) {
        let Some(mut backup) =
            self.backup.take().filter(|backup| backup.subject.machine.has_store())
        else {
            return;
        };
        let is_restore = self.random.coin();
        self.event(if is_restore { "restores of the cluster" } else { "old disk images" });

        if is_restore {
            let revision = Revision(self.subject.machine.revision().0 + (1 << 20));
            for state in [&mut backup.subject, &mut backup.reference] {
                state.machine.restore(revision, None).expect("the revision is new");
            }

            // Keep using a changed key if the backup has its record in a file, and that record
            // outlasts the run.
            let is_in_file = |record: &IdempotencyRecord| {
                let RecordState::Done(done) = &record.state else { return false };
                record.retention_ms == DAY
                    && RecordRef::of(Some(&done.result())).is_some_and(|at| at.file > 0)
            };
            let record = |key: &u64| {
                backup
                    .subject
                    .machine
                    .idempotency_record(NS, &RecordName::new("", &key.to_string()))
            };
            backup
                .changed_keys
                .retain(|key| !record(key).is_some_and(|record| is_in_file(&record)));
        }

        // Stop using the keys that changed since the backup. The store may remember those changes
        // while the reference does not, so their replies could differ.
        self.keys.retain(|key, _| !backup.changed_keys.contains(key));
        // The old cluster's batches still arrive, but its log is gone.
        self.delayed.retain(|work| matches!(work, Delayed::Batch(_)));

        self.replaced = Some(std::mem::replace(&mut self.subject, backup.subject));
        self.reference = backup.reference;
        self.complete = backup.complete;
        self.now.term += 1;
        self.align();
    }

    /// Repairs the store. Then every call must end, and everything must expire.
    fn finish(&mut self) -> Result<(), String> {
        for _ in 0..30 {
            self.repair()?;
            for work in std::mem::take(&mut self.delayed) {
                self.deliver(work)?;
            }
        }
        self.compare(&self.delayed.len(), &0)
            .map_err(|_| "calls still fail with a healthy store")?;

        self.compare_lists()?;
        for key in Vec::from_iter(self.keys.keys().copied()) {
            self.compare_reads(key)?;
        }

        // Let every retention pass, while the leader sweeps the store.
        for _ in 0..40 {
            self.now.stamp += 10 * DAY;
            self.align();
            if let Some(work) = self.lead() {
                self.deliver(work)?;
            }
        }
        match (self.store.rows.len(), self.subject.machine.stored_records()) {
            (0, (0, 0)) => Ok(()),
            remains => Err(format!("rows or their sums outlive all retentions: {remains:?}")),
        }
    }
}

#[cfg(test)]
mod lost_sales;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_claim_does_not_accept_the_database_of_a_disk_clone() {
        for seed in [1382, 1851] {
            run(seed, false, None).unwrap();
        }
    }

    #[test]
    #[ignore = "needs time"]
    fn a_planted_break_of_each_rule_is_caught() {
        use StoreBug::*;
        for bug in [
            NoCompareAndSet,
            SkipGap,
            DropEarly,
            LoseDeletion,
            SeparateMark,
            TrustOldMark,
            KeepMarks,
            NoFence,
            SweepEarly,
        ] {
            let (seed, error) =
                (0..500).find_map(|seed| Some((seed, run(seed, false, Some(bug)).err()?))).unzip();
            println!("{bug:?} at seed {seed:?}: {:.150}", error.unwrap_or_default());
            assert!(seed.is_some_and(|seed| run(seed, false, None).is_ok()), "{bug:?}");
        }
    }
}
