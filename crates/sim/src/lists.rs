//! Applies random entries to the machine and to the naive model, and compares every reply and the
//! whole state.
//!
//! A list of entries is generated from a seed. The generator reads the model's state, so that
//! tokens and sessions are mostly valid. Some lists have small limits, and some consist mostly of
//! membership changes.
//!
//! The entries are encoded and decoded, and compaction runs in slices of random size. Occasionally
//! the machine is replaced by one loaded from its snapshot, which was taken while more entries were
//! applied. A failing list is shrunk before it is reported.

use crate::model::{ExpectedResults, Model};
use crate::oracle::state;
use crate::random::Random;
use crate::trace::Counts;
use std::mem::discriminant;
use tenure_machine::*;

const NS: NamespaceId = NamespaceId::DEFAULT;

/// A limit that detects an endless snapshot. The small test state never needs this many blocks,
/// even at one byte each.
const BLOCKS_MAX: usize = 20_000;

pub type Entry = (Position, Batch);

/// Generates random log entries, using a model that has applied the earlier ones.
struct EntryGenerator {
    random: Random,
    model: Model,
    at: Position,
    stamp: LogTime,
    ticket: u64,
    /// Earlier requests with a request id, kept to be retried.
    earlier_requests: Vec<Txn>,
    next_uuid: u8,
    /// How many of every sixteen transactions are membership changes.
    member_weight: u64,
}

/// The entries of one seed, for tests without a model.
pub fn log(seed: u64, len: usize) -> Vec<Entry> {
    let mut generator = EntryGenerator::new(Random::new(seed));
    let mut log: Vec<_> =
        generator.small_limits().into_iter().map(|limit| generator.entry(vec![limit])).collect();
    for _ in 0..len {
        let txns = generator.txns();
        log.push(generator.entry(txns));
    }
    log.into_iter().map(|(at, batch, _)| (at, batch)).collect()
}

struct ListRun {
    generator: EntryGenerator,
    machine: Machine,
    done: Vec<Entry>,
    counts: Counts,
    /// Whether to print the entries.
    verbose: bool,
}

/// Runs one list of entries. The error describes how the machine differed from the model.
pub fn run(seed: u64, verbose: bool) -> Result<Counts, String> {
    let mut random = Random::new(seed);
    let entries = random.between(20, 120);
    let generator = EntryGenerator::new(random);
    let counts = Counts::default();
    let mut list =
        ListRun { generator, machine: Machine::new(), done: Vec::new(), counts, verbose };

    match list.play(entries) {
        Ok(()) => Ok(list.counts),
        // Replaying the entries alone may not reproduce a snapshot or compaction bug; then report
        // the original error.
        Err(reason) => Err(match shrink(list.done) {
            Some((log, same)) => format!("{same}\nafter {log:#?}"),
            None => reason,
        }),
    }
}

/// Shrinks a failing list, and returns it with its error. Returns `None` if the failure does not
/// reproduce.
fn shrink(mut log: Vec<Entry>) -> Option<(Vec<Entry>, String)> {
    let mut reason = compare_all(&log).err()?;
    for n in (0..log.len()).rev() {
        for txn in (0..log[n].1.txns.len()).rev() {
            let mut shorter = log.clone();
            shorter[n].1.txns.remove(txn);
            if let Err(still) = compare_all(&shorter) {
                log = shorter;
                reason = still;
            }
        }
    }
    log.retain(|(_, batch)| !batch.txns.is_empty());
    Some((log, reason))
}

fn compare_all(log: &[Entry]) -> Result<(), String> {
    let mut machine = Machine::new();
    let mut model = Model::default();
    for (at, batch) in log {
        compare_entry(&mut machine, *at, batch, &model.apply(*at, batch))?;
        compare_state(&machine, &model)?;
    }
    Ok(())
}

/// Applies one entry, and compares the results of the machine with those of the model.
fn compare_entry(
    machine: &mut Machine,
    at: Position,
    batch: &Batch,
    wanted: &ExpectedResults,
) -> Result<(), String> {
    let bytes = batch.encode();
    let decoded =
        Batch::decode(&bytes).map_err(|e| format!("{batch:?} cannot be decoded: {e:?}"))?;
    compare("an entry that is read back", &decoded, batch)?;

    let mut out = ApplyOutput::default();
    machine.apply_encoded(at, &bytes, &mut out).map_err(|f| f.to_string())?;
    check_order(&out.changes)?;

    // The model predicts only the changes of plain keys.
    let keys: Vec<Record> = out
        .changes
        .iter()
        .map(|c| c.record.clone())
        .filter(|r| r.key()[0] == Space::Keys as u8)
        .collect();
    compare(&format!("{batch:?}\nthe changes"), &keys, &wanted.keys)?;

    // The same callers must get the same replies, and each reply must survive encoding.
    let tickets =
        |replies: &[(Ticket, Reply)]| replies.iter().map(|(ticket, _)| *ticket).collect::<Vec<_>>();
    compare(
        &format!("{batch:?}\nthe tickets that get a reply"),
        &tickets(&out.replies),
        &tickets(&wanted.replies),
    )?;
    for ((ticket, got), (_, wanted)) in out.replies.iter().zip(&wanted.replies) {
        if !equal(wanted, got) {
            let txn = ticket
                .number
                .checked_sub(batch.origin.first)
                .and_then(|n| batch.txns.get(n as usize));
            return Err(format!("{txn:?}\ngot      {got:?}\nwanted   {wanted:?}"));
        }

        let mut bytes = Vec::new();
        got.encode(&mut bytes);
        if Reply::decode(&bytes).as_ref() != Ok(got) {
            return Err(format!("{got:?} is not read back"));
        }
    }
    Ok(())
}

/// Checks that changes are in the order of revision and index, without gaps in a revision.
fn check_order(changes: &[Change]) -> Result<(), String> {
    let mut before = None;
    for (revision, index) in
        changes.iter().map(|c| (c.record.meta().mod_revision, c.record.meta().index))
    {
        let fits = match before {
            Some((same, last)) if same == revision => index == last + 1,
            Some((earlier, _)) => earlier < revision && index == 0,
            None => index == 0,
        };
        if !fits {
            return Err(format!("change {index} of revision {revision} comes after {before:?}"));
        }
        before = Some((revision, index));
    }
    Ok(())
}

/// Compares the keys, revisions, sessions, locks and members of the machine and the model.
fn compare_state(machine: &Machine, model: &Model) -> Result<(), String> {
    let all =
        Span { start: Key::new(Space::Keys, NS, b""), end: Some(Key::end_of(Space::Keys, NS)) };
    let (live, _) = machine.range_slice(&all, machine.revision(), None, usize::MAX);
    compare("keys", &live, &model.live())?;
    compare("the revision", &machine.revision().0, &model.revision())?;
    compare("the compacted revision", &machine.compacted().0, &model.compacted())?;

    let sessions: Vec<_> =
        machine.sessions(SessionId(0), usize::MAX).iter().map(|s| (s.id, s.token)).collect();
    compare("sessions", &sessions, &model.sessions())?;

    let locks: Vec<_> = machine
        .locks(NS, b"", None, usize::MAX)
        .into_iter()
        .filter_map(|lock| {
            let waiters = lock.waiters.iter().map(|waiter| waiter.session).collect();
            Some((lock.name.to_vec(), lock.holder?, waiters))
        })
        .collect();
    compare("locks", &locks, &model.locks())?;

    compare("members", &machine.members().cloned().collect::<Vec<_>>().as_slice(), &model.members())
}

impl ListRun {
    fn play(&mut self, entries: u64) -> Result<(), String> {
        for limit in self.generator.small_limits() {
            self.entry(vec![limit])?;
        }
        for _ in 0..entries {
            let txns = self.generator.txns();
            self.entry(txns)?;
            if self.generator.random.coin() {
                let budget = self.generator.random.between(1, 50) as usize;
                self.machine.maintain(budget);
            }
            if self.generator.random.chance(1, 4) {
                compare_state(&self.machine, &self.generator.model)?;
            }
            if self.generator.random.chance(1, 25) {
                self.reload()?;
            }
        }
        compare_state(&self.machine, &self.generator.model)
    }

    /// Applies the transactions as one entry to the model and the machine, and compares the
    /// results.
    fn entry(&mut self, txns: Vec<Txn>) -> Result<(), String> {
        let (at, batch, expected) = self.generator.entry(txns);
        if self.verbose {
            println!("{batch:?}");
        }
        self.done.push((at, batch.clone()));

        // Count the rare outcomes, to show that the lists reach them.
        self.counts.add("transactions", batch.txns.len() as u64);
        for (ticket, reply) in &expected.replies {
            // A reply to a ticket from an earlier entry ends a wait for a lock.
            let waited = ticket.number < batch.origin.first;
            self.counts.add("replayed", reply.replayed.into());
            match &reply.result {
                Ok(TxnReply { results, .. }) if matches!(results[..], [OpReply::Member(_)]) => {
                    self.counts.add("members", 1)
                }
                Ok(_) => self.counts.add("granted later", waited.into()),
                Err(Rejection::Quota { .. } | Rejection::RateLimited { .. }) => {
                    self.counts.add("limited", 1)
                }
                Err(_) => {}
            }
        }

        compare_entry(&mut self.machine, at, &batch, &expected)
    }

    /// Takes a snapshot while more entries are applied, loads it, and applies the same entries to
    /// the loaded machine.
    fn reload(&mut self) -> Result<(), String> {
        let pinned = self.machine.snapshot_begin();
        let expected = state::dump(&self.machine);

        let mut loader = SnapshotLoader::new();
        let first_later_entry = self.done.len();
        let mut blocks = 0;
        while let Some(block) =
            self.machine.snapshot_next(self.generator.random.between(1, 2000) as usize)
        {
            blocks += 1;
            if blocks > BLOCKS_MAX {
                return Err(format!(
                    "the snapshot of {pinned:?} does not end: block of {} bytes",
                    block.len()
                ));
            }
            loader.push(&block).map_err(|e| format!("a snapshot block is refused: {e:?}"))?;
            if self.generator.random.chance(1, 3) {
                let txns = self.generator.txns();
                self.entry(txns)?;
            }
        }

        // The snapshot must hold the state at its start, whatever was applied meanwhile.
        let mut loaded = loader.finish().map_err(|e| format!("a snapshot is refused: {e:?}"))?;
        compare("the position of the snapshot", &loaded.position(), &pinned)?;
        compare("the state of the snapshot", &state::dump(&loaded), &expected)?;

        let mut out = ApplyOutput::default();
        for (at, batch) in &self.done[first_later_entry..] {
            loaded.apply(*at, batch.clone(), &mut out).map_err(|f| f.to_string())?;
        }
        compare(
            "the state after the snapshot",
            &state::dump(&loaded),
            &state::dump(&self.machine),
        )?;

        self.machine = loaded;
        self.counts.add("snapshots", 1);
        Ok(())
    }
}

impl EntryGenerator {
    fn new(mut random: Random) -> Self {
        Self {
            member_weight: *random.pick(&[0, 1, 12]),
            random,
            model: Model::default(),
            at: Position { index: Index(0), term: Term(1) },
            stamp: LogTime(0),
            ticket: 0,
            earlier_requests: Vec::new(),
            next_uuid: 0,
        }
    }

    /// In half of the runs, returns transactions that lower the limits enough for the run to reach
    /// them.
    fn small_limits(&mut self) -> Vec<Txn> {
        let limits = [
            (Limit::LockWaiters, 3),
            (Limit::SessionResources, 4),
            (Limit::SessionRequests, 3),
            (Limit::OneShotRequests, 3),
            (Limit::RingChanges, 20),
        ];
        let few = self.random.coin();
        limits
            .into_iter()
            .filter(|_| few)
            .map(|(limit, value)| Txn::of(Op::SetLimit { limit, value }))
            .collect()
    }

    fn txns(&mut self) -> Vec<Txn> {
        (0..self.random.below(6)).map(|_| self.txn()).collect()
    }

    /// Builds the next entry from these transactions, and returns it with the model's expected
    /// results.
    fn entry(&mut self, txns: Vec<Txn>) -> (Position, Batch, ExpectedResults) {
        self.at.index.0 += self.random.between(1, 2);
        self.at.term.0 += u64::from(self.random.chance(1, 40));
        let step = match self.random.below(20) {
            0 => self.random.below(700_000),
            1..=6 => self.random.below(2_000),
            _ => self.random.below(50),
        };
        self.stamp = self.stamp.plus(step);
        let origin = Origin { member: MemberId(1), boot: 9, first: self.ticket };
        self.ticket += txns.len() as u64;
        let batch = Batch {
            cluster_version: CLUSTER_VERSION,
            stamp: self.stamp,
            origin,
            txns,
            ..Batch::default()
        };
        let expected = self.model.apply(self.at, &batch);
        (self.at, batch, expected)
    }

    /// Draws the next transaction: a retry, a membership change, or a new request.
    fn txn(&mut self) -> Txn {
        if !self.earlier_requests.is_empty() && self.random.chance(1, 10) {
            let mut retry = self.random.pick(&self.earlier_requests).clone();
            // Sometimes reuse the request id for different content.
            if self.random.chance(1, 8) {
                retry.requires.push(self.requirement());
            }
            return retry;
        }
        if self.random.chance(self.member_weight, 16) {
            return self.member_txn();
        }

        // A new request reads or writes keys, uses a lock or a session, or compacts the history.
        let mut txn = match self.random.weighted(&[6, 3, 6, 2, 6, 3, 1, 2]) {
            0 => self.kv_txn(),
            1 => Txn::of(self.range()),
            2 => Txn::of(self.acquire()),
            3 => Txn::of(Op::SessionCreate(self.create())),
            4 => Txn::of(self.release()),
            5 => Txn::of(self.session_end()),
            // The revision may be negative or in the future, to cover the rejections too.
            6 => Txn::of(Op::Compact {
                revision: self.random.below(self.model.revision() + 4) as i64 - 1,
            }),
            _ => self.mixed(),
        };
        if self.random.chance(1, 6) {
            txn.requires.push(self.requirement());
        }

        // Give some transactions a request id, and keep them for later retries.
        if self.random.chance(1, 3) {
            txn.request = Some(self.request_id());
            if self.earlier_requests.len() < 40 {
                self.earlier_requests.push(txn.clone());
            }
        }
        txn
    }

    fn request_id(&mut self) -> RequestId {
        let seq = self.random.between(1, 12);
        let acked_below = if self.random.chance(1, 3) { self.random.below(seq + 2) } else { 0 };
        match self.random.below(4) {
            0 => RequestId::Session { session: self.session_id(), seq, acked_below },
            1 => RequestId::Series { series: self.random.between(1, 3), seq, acked_below },
            _ => {
                self.next_uuid = self.next_uuid.wrapping_add(1);
                RequestId::Uuid([self.next_uuid; 16])
            }
        }
    }

    fn key(&mut self) -> Key {
        Key::new(Space::Keys, NS, &[b'a' + self.random.below(7) as u8])
    }

    fn span(&mut self) -> Span {
        let start = self.key();
        match self.random.below(5) {
            0 => Span { start, end: Some(Key::end_of(Space::Keys, NS)) },
            1 | 2 => Span { start, end: Some(self.key()) },
            _ => Span::one(start),
        }
    }

    fn session_id(&mut self) -> SessionId {
        SessionId(self.random.between(1, 5))
    }

    fn lock_name(&mut self) -> String {
        char::from(b'x' + self.random.below(3) as u8).into()
    }

    fn token(&mut self) -> Revision {
        let name = self.lock_name();
        let held = self.model.holder(name.as_bytes()).map(|h| h.token);
        held.filter(|_| self.random.chance(5, 6)).unwrap_or(Revision(self.random.below(20)))
    }

    fn requirement(&mut self) -> RequireLock {
        RequireLock {
            name: self.lock_name().into_bytes().into(),
            token: self.token(),
            session: SessionId(0),
        }
    }

    fn put(&mut self, of: u8) -> Put {
        let session = if self.random.chance(1, 4) { self.session_id() } else { SessionId(0) };
        let value = vec![b'0' + of % 10; self.random.below(6) as usize].into();
        Put {
            key: self.key(),
            value,
            session,
            prev: self.random.coin(),
            keep_value: self.random.chance(1, 10),
            keep_session: self.random.chance(1, 10),
        }
    }

    /// Draws a range read with a random combination of options.
    fn range(&mut self) -> Op {
        let mut range = Range::of(self.span());

        // Revisions are mostly unset (zero), and sometimes lie in the future.
        let bound = |random: &mut Random| {
            if random.chance(1, 8) { random.below(self.model.revision() + 2) as i64 } else { 0 }
        };
        range.revision = if self.random.chance(1, 3) {
            self.random.below(self.model.revision() + 3) as i64
        } else {
            0
        };
        range.min_mod_revision = bound(&mut self.random);
        range.max_mod_revision = bound(&mut self.random);
        range.min_create_revision = bound(&mut self.random);
        range.max_create_revision = bound(&mut self.random);

        range.limit = self.random.below(5) as i64;
        range.order =
            *self.random.pick(&[Order::None, Order::None, Order::Ascending, Order::Descending]);
        range.sort_by = *self.random.pick(&[
            SortBy::Key,
            SortBy::Version,
            SortBy::CreateRevision,
            SortBy::ModRevision,
            SortBy::Value,
        ]);
        range.keys_only = self.random.chance(1, 6);
        range.count_only = self.random.chance(1, 6);
        Op::Range(range)
    }

    fn compare(&mut self) -> Compare {
        let n = self.random.below(8) as i64;
        Compare {
            span: self.span(),
            relation: *self.random.pick(&[
                Relation::Equal,
                Relation::NotEqual,
                Relation::Greater,
                Relation::Less,
            ]),
            target: match self.random.below(5) {
                0 => CompareTarget::Version(n),
                1 => CompareTarget::CreateRevision(n * 3),
                2 => CompareTarget::ModRevision(n * 5),
                3 => CompareTarget::Lease(n),
                _ => CompareTarget::Value(vec![b'0' + n as u8; 2].into()),
            },
        }
    }

    /// Puts, deletes, ranges and nested transactions that do not overlap, as etcd requires.
    fn kv_txn(&mut self) -> Txn {
        let mut txn = Txn::default();
        if self.random.coin() {
            txn.compares = (0..self.random.between(1, 2)).map(|_| self.compare()).collect();
        }
        txn.then = self.kv_ops(&mut Vec::new(), 2);
        txn.otherwise = self.kv_ops(&mut Vec::new(), 2);
        txn
    }

    /// Draws up to three operations on keys, with transactions nested up to `depth` levels. Skips
    /// writes that overlap `used_spans`, since a transaction may write each key only once.
    fn kv_ops(&mut self, used_spans: &mut Vec<Span>, depth: u64) -> Vec<Op> {
        let mut ops = Vec::new();
        for _ in 0..self.random.below(4) {
            match self.random.below(8) {
                // Half of the operations are puts. Their position determines the digit in their
                // value.
                0..=3 => {
                    let put = self.put(ops.len() as u8);
                    if !used_spans.iter().any(|s| s.contains(put.key.as_bytes())) {
                        used_spans.push(Span::one(put.key.clone()));
                        ops.push(Op::Put(put));
                    }
                }
                // A quarter delete a span of keys.
                4 | 5 => {
                    let span = self.span();
                    if !used_spans.iter().any(|s| overlap(s, &span)) {
                        used_spans.push(span.clone());
                        ops.push(Op::Delete(Delete { span, prev: self.random.coin() }));
                    }
                }
                // The rest are nested transactions, while the depth allows, and range reads.
                6 if depth > 0 => {
                    let compares =
                        if self.random.coin() { vec![self.compare()] } else { Vec::new() };
                    let then = self.kv_ops(used_spans, depth - 1);
                    let otherwise = self.kv_ops(used_spans, depth - 1);
                    ops.push(Op::Txn(Box::new(SubTxn { compares, then, otherwise })));
                }
                _ => ops.push(self.range()),
            }
        }
        ops
    }

    fn create(&mut self) -> SessionCreate {
        let id = self.session_id();
        SessionCreate {
            id,
            api: if self.random.coin() { SessionApi::Native } else { SessionApi::Etcd },
            ttl_ms: self.random.between(1, 100) * 100,
            on_expire: if self.random.coin() { OnExpire::Delete } else { OnExpire::Release },
            name: "worker".into(),
            metadata: vec![("host".into(), "a".into())],
            secret: (id.0 == 2).then_some([2; 16]),
        }
    }

    fn session_end(&mut self) -> Op {
        let session = self.session_id();
        let live =
            self.model.sessions().iter().find(|(id, _)| *id == session).map(|(_, token)| *token);
        let token = live.filter(|_| self.random.chance(4, 5)).unwrap_or(3);
        if self.random.coin() {
            return Op::SessionEnd { session, token: self.random.coin().then_some(token) };
        }
        let term = if self.random.chance(5, 6) { self.at.term } else { Term(self.at.term.0 + 1) };
        Op::SessionExpire { session, token, term }
    }

    /// Draws a lock acquire, which sometimes creates its own session.
    fn acquire(&mut self) -> Op {
        let new_session = self.random.chance(1, 5).then(|| self.create());
        let name = if self.random.chance(2, 3) { "x".to_owned() } else { self.lock_name() };
        let wait = match self.random.below(5) {
            // Only lock `x` has waiters, so that waits never form a cycle, which the model does not
            // detect. The cluster simulations cover deadlocks.
            _ if name != "x" => Wait::None,
            // For `x`, cover all three kinds of wait, mostly with a deadline.
            0 => Wait::None,
            1 => Wait::Forever,
            _ => Wait::Ms(self.random.below(3_000)),
        };

        // Session 0 asks for a new session, whose id the server supplies beside the request.
        let request = v1::LockAcquireRequest {
            name,
            session: if new_session.is_some() { 0 } else { self.session_id().0 },
            ttl_ms: new_session.as_ref().map_or(0, |create| create.ttl_ms),
            owner_id: if self.random.chance(1, 3) {
                format!("o{}", self.random.below(3))
            } else {
                String::new()
            },
            wait: wait.into(),
            ..Default::default()
        };
        Op::Call(Box::new(LoggedCall {
            call: Call::LockAcquire(request),
            server_input: new_session
                .map_or(ServerInput::Nothing, |create| ServerInput::Session(create.id)),
        }))
    }

    fn release(&mut self) -> Op {
        let name = self.lock_name();
        if self.random.chance(1, 5) {
            let session = self.session_id().0;
            let own = self.earlier_requests.iter().filter_map(|t| t.request).next();
            let acquire = own.filter(|_| self.random.coin()).map(Into::into);
            return v1::LockCancelWaitRequest { name, session, acquire, ..Default::default() }
                .into();
        }
        let (session, token) = match self.model.holder(name.as_bytes()) {
            Some(holder) if self.random.chance(4, 5) => (holder.session, holder.token),
            _ => (self.session_id(), self.token()),
        };
        v1::LockReleaseRequest { name, session: session.0, token: token.0, ..Default::default() }
            .into()
    }

    /// Draws a transaction with a put and up to three lock or session operations, to test how they
    /// interact within one commit.
    fn mixed(&mut self) -> Txn {
        let mut txn = Txn { then: vec![Op::Put(self.put(3))], ..Txn::default() };
        for _ in 0..self.random.between(1, 3) {
            let op = match self.random.below(4) {
                0 => self.release(),
                1 => self.acquire(),
                2 => self.session_end(),
                _ => Op::SessionCreate(self.create()),
            };
            txn.then.push(op);
        }

        // Add an operation that may make the transaction invalid.
        match self.random.below(12) {
            // A put or a delete may hit the first put's key, which must not be written twice.
            0 | 1 => txn.then.push(Op::Put(self.put(4))),
            2 => {
                let span = Span { start: self.key(), end: Some(self.key()) };
                txn.then.push(Op::Delete(Delete { span, prev: false }));
            }
            // A compaction or a membership change must be alone in its transaction.
            3 => txn.then.push(Op::Compact { revision: 1 }),
            4 => txn.then.push(self.member_op()),
            _ => {}
        }
        txn
    }

    fn member_txn(&mut self) -> Txn {
        let request = self.random.chance(1, 3).then(|| self.request_id());
        Txn { request, ..Txn::of(self.member_op()) }
    }

    /// Draws a membership operation. Ids, names and addresses are few and may be zero or empty, so
    /// that many operations conflict or are invalid.
    fn member_op(&mut self) -> Op {
        let word = |n: u64| if n == 0 { Box::default() } else { format!("w{n}").into() };
        let id = MemberId(self.random.between(1, 5));
        let peer = word(self.random.below(6));

        match self.random.weighted(&[6, 2, 2, 1, 4, 1, 1]) {
            // An operator adds a member, sometimes as a replacement, or changes an existing one.
            0 => Op::MemberAdd {
                id: MemberId(self.random.below(6)),
                name: word(self.random.below(6)),
                peer,
                role: if self.random.coin() { MemberRole::Learner } else { MemberRole::Voter },
                replaces: self.random.chance(1, 3).then_some(id),
                join: [1; 32],
            },
            1 => Op::MemberPromote { id },
            2 => Op::remove_member(id),
            3 => Op::MemberUpdate { id, peer },
            // A member registers after a start. Its storage id, boot count and version vary, so
            // that it may seem to have a foreign directory, an old copy or an old release.
            4 => Op::MemberRegister {
                id,
                storage: [self.random.below(3) as u8; 16],
                boots: self.random.between(1, 3),
                peer,
                reached_at: "i:1".into(),
                clients: vec!["c".into()],
                ports: vec![1],
                cluster_version: self.random.below(3) as u16,
                release: "r".into(),
            },
            // The cluster records a member's progress in the log, or raises its own version.
            5 => Op::MemberSeen { id, index: Index(self.random.below(9)) },
            _ => Op::RaiseVersion { to: CLUSTER_VERSION },
        }
    }
}

fn overlap(a: &Span, b: &Span) -> bool {
    (b'a'..=b'z')
        .map(|c| Key::new(Space::Keys, NS, &[c]))
        .any(|k| a.contains(k.as_bytes()) && b.contains(k.as_bytes()))
}

fn compare<T: PartialEq + std::fmt::Debug>(label: &str, got: &T, wanted: &T) -> Result<(), String> {
    if got == wanted { Ok(()) } else { Err(format!("{label}:\ngot    {got:?}\nwanted {wanted:?}")) }
}

/// Compares two replies. Ignores the failed operation's index, and the rejection messages and
/// numbers that the model does not reproduce.
fn equal(wanted: &Reply, got: &Reply) -> bool {
    let (Err(want), Err(reason)) = (&wanted.result, &got.result) else { return wanted == got };

    let reason = reason.cause();
    let is_same = match want {
        want if want.is_outcome_unknown() => reason.is_outcome_unknown(),
        Rejection::Invalid { .. }
        | Rejection::Quota { .. }
        | Rejection::RateLimited { .. }
        | Rejection::NotFound { .. }
        | Rejection::MemberExists { .. } => discriminant(want) == discriminant(reason),
        want => want == reason && wanted.replayed == got.replayed,
    };
    is_same && wanted.revision == got.revision
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_machine_agrees_with_the_naive_model() {
        let mut all = Counts::default();
        for seed in 0..300 {
            all.merge(&run(seed, false).unwrap_or_else(|reason| panic!("list {seed}: {reason}")));
        }
        // Check that the generated lists actually reach the cases that they are meant to cover.
        assert!(all.sum("transactions") > 10_000 && all.sum("members") > 1_000, "{all:?}");
        assert!(
            ["granted later", "replayed", "limited", "snapshots"]
                .iter()
                .all(|name| all.sum(name) > 100),
            "{all:?}"
        );
    }
}
