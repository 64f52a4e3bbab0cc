//! Serves reads on the driver's thread, so that a large one delays no other caller for long.
//!
//! A read that scans few keys is served at once. A read of many keys is queued
//! (`expensive_requests.rs`). A range with very many records, and a long read that is sent in
//! chunks, are read in slices between driver iterations, all at one revision.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use tenure_machine::{Key, Machine, Range, RangeReply, Record, Rejection, Revision, Span};
use tenure_replica::Member;
use tokio::sync::mpsc::error::TrySendError;

use crate::clock::now;
use crate::driver::disk_fs::FsDisk;
use crate::driver::expensive_requests::{EXPENSIVE_KEYS_MIN, ExpensiveReads};
use crate::driver::handle::{
    DriverReply, QueryFn, RangeResult, Read, ReadResult, RequestError, Slice, SliceRequest, View,
};
use crate::driver::identity::Identity;
use crate::driver::principal::Principal;
use crate::driver::response_queue::{ReplyTo, ResponseBatch};
use crate::limits::offload::drop_in_background;
use crate::watch::dispatcher::Dispatcher;

/// The number of records read in one slice (incremental step) of a long read.
const SLICE_RECORDS: usize = 1_000;
/// The maximum number of large range reads in progress concurrently.
const LONG_RANGES_MAX: usize = 8;
/// How many times a large range read may restart because its revision was compacted mid-read.
const RESTARTS_MAX: u32 = 3;

/// A request that reads the state.
pub(crate) enum ReadTask {
    Read(Read, ReplyTo),
    Query(QueryFn),
    /// A query whose cost depends on the request.
    ExpensiveQuery(QueryFn),
    Slices(SliceRequest),
}

impl ReadTask {
    /// True if the caller has stopped waiting. Queries check this themselves.
    fn is_abandoned(&self) -> bool {
        matches!(self, Self::Read(_, caller) if caller.is_closed())
    }

    pub(crate) fn fail(self, failure: &RequestError, responses: &mut ResponseBatch) {
        match self {
            Self::Read(_, caller) => responses.reply(caller, Err(failure.clone())),
            Self::Query(query) | Self::ExpensiveQuery(query) => query(Err(failure.clone())),
            // The channel closes without a final chunk, which signals to the reader that the server
            // is stopping.
            Self::Slices(_) => {}
        }
    }

    /// True if the read may be expensive, but its keys cannot be counted in advance.
    fn is_uncounted(&self) -> bool {
        matches!(self, Self::ExpensiveQuery(_) | Self::Read(Read::Custom(_), _))
    }

    /// Whose turn and time the read uses. Callers without a login are separated by the kind of
    /// their reads, or one of them would delay DNS for all. No user has such a name.
    fn account<'a>(&self, principal: &'a Principal) -> &'a str {
        match (principal, self) {
            (Principal::User(_), _) => principal.name(),
            (Principal::Member, _) => "\0member",
            (_, Self::Read(Read::Custom(read), _)) if read.is_bulk() => "\0bulk",
            (_, Self::Read(Read::Custom(_), _)) => "\0custom",
            (_, Self::Read(..)) => "\0keys",
            _ => "\0queries",
        }
    }

    /// How many keys the read scans; 0 if it is served incrementally, between driver iterations.
    fn keys(&self, machine: &Machine) -> u64 {
        match self {
            Self::Read(Read::Txn(txn), _) => machine.cost(txn).map_or(0, |cost| cost.keys),
            Self::Read(Read::Range(range), _) if !is_long(range) => machine.range_keys(range),
            _ => 0,
        }
    }
}

/// A streamed range read in progress, which is sent to its reader in chunks.
struct LongRead {
    request: SliceRequest,
    at: Revision,
    current: Revision,
    after: Option<Key>,
    /// A finished chunk that is waiting for capacity in the reader's channel.
    waiting: Option<Result<Slice, Rejection>>,
}

/// A range read over many records, collected incrementally and returned in one reply.
struct LongRange {
    range: Box<Range>,
    caller: ReplyTo,
    at: Revision,
    current: Revision,
    after: Option<Key>,
    records: Vec<Record>,
    /// How often the range was restarted because its revision was compacted.
    restarts: u32,
}

/// The parts of the driver that a read uses while it is served.
pub(crate) struct ReadContext<'a> {
    pub(crate) member: &'a Member<FsDisk>,
    pub(crate) identity: &'a Identity,
    pub(crate) responses: &'a mut ResponseBatch,
    pub(crate) dispatcher: &'a mut Dispatcher,
}

#[derive(Default)]
pub(crate) struct ReadScheduler {
    expensive: ExpensiveReads<(ReadTask, Principal)>,
    long_reads: VecDeque<LongRead>,
    long_ranges: VecDeque<LongRange>,
    /// Large range reads that are queued because too many are already in progress.
    next_ranges: VecDeque<LongRange>,
}

impl ReadScheduler {
    /// Serves a read. A read that scans many keys may be deferred to a later iteration.
    pub(crate) fn serve(
        &mut self,
        task: ReadTask,
        principal: Principal,
        state: &mut ReadContext<'_>,
    ) {
        let keys = task.keys(state.member.machine());
        if keys < EXPENSIVE_KEYS_MIN && !task.is_uncounted() {
            return self.serve_now(task, &principal, state);
        }
        let owner = principal.clone();
        if let Some((task, principal)) =
            self.expensive.add(task.account(&owner), (task, principal), keys)
        {
            self.serve_expensive(task, &principal, state);
        }
    }

    fn serve_expensive(
        &mut self,
        task: ReadTask,
        principal: &Principal,
        state: &mut ReadContext<'_>,
    ) {
        let started = Instant::now();
        let is_uncounted = task.is_uncounted();
        let account = task.account(principal);
        self.serve_now(task, principal, state);

        let now = Instant::now();
        if is_uncounted {
            self.expensive.charge_time(now - started);
        }
        self.expensive.charge_user(account, started, now);
    }

    /// The time until reads that are held back may run.
    pub(crate) fn next_release(&self) -> Option<Duration> {
        self.expensive.next_release()
    }

    /// Advances long reads by one slice, and serves queued expensive reads. Returns true if more
    /// work is ready.
    pub(crate) fn slices(&mut self, state: &mut ReadContext<'_>) -> bool {
        let mut is_busy = self.long_range_slice(state);
        is_busy |= self.long_read_slice(state.member.machine());
        self.expensive.next_iteration(Instant::now());
        while let Some((task, principal)) = self.expensive.next() {
            // A caller that abandoned its request has often retried it. Serving both copies might
            // keep the queue from ever draining.
            if !task.is_abandoned() {
                self.serve_expensive(task, &principal, state);
            }
        }
        is_busy || !self.expensive.is_empty()
    }

    /// Fails all pending reads, because the driver is ending.
    pub(crate) fn end(&mut self, responses: &mut ResponseBatch) {
        self.expensive
            .take_all()
            .for_each(|(task, _)| task.fail(&RequestError::Stopping, responses));
        for long in self.long_ranges.drain(..).chain(self.next_ranges.drain(..)) {
            responses.reply(long.caller, Err(RequestError::Stopping));
        }
    }

    /// Serves a read from the current state, which includes everything that was committed when the
    /// read barrier began.
    fn serve_now(&mut self, task: ReadTask, principal: &Principal, state: &mut ReadContext<'_>) {
        let ReadContext { member, identity, .. } = *state;
        let machine = member.machine();
        let revision = machine.revision();
        let principal_ref = principal.principal_ref_in(machine);
        let authorize =
            |span: &Span| machine.may_read_span(principal_ref, span).map_err(Rejection::from);
        let view = || View { machine, member, identity, now: now(), principal: principal_ref };

        match task {
            ReadTask::Read(read, caller) => {
                if let Some(span) = read.span()
                    && let Err(denied) = authorize(&span)
                {
                    let reply = DriverReply::Read(Err(denied), revision);
                    return state.responses.reply(caller, Ok(reply));
                }

                let result = match read {
                    Read::Range(range) if is_long(&range) => {
                        return self.start_long_range(range, caller, state);
                    }
                    Read::Range(range) => machine.range(&range).map(finished_range),
                    Read::Get(key) => Ok(ReadResult::Record(machine.get(&key).cloned())),
                    Read::Txn(txn) => machine.read_txn(&txn).map(ReadResult::Txn),
                    Read::Custom(mut read) => {
                        let ReplyTo::Stream(queue, _) = &caller else {
                            panic!("a custom read needs a response queue")
                        };
                        read.run(&view(), state.dispatcher.znode_watcher(queue, principal));
                        Ok(ReadResult::Custom(read))
                    }
                };
                state.responses.reply(caller, Ok(DriverReply::Read(result, revision)));
            }
            ReadTask::Query(query) | ReadTask::ExpensiveQuery(query) => query(Ok(&view())),
            ReadTask::Slices(request) => match authorize(&request.span) {
                Ok(()) => self.start_long_read(request, machine),
                // The channel is new, so it has capacity.
                Err(denied) => drop(request.pieces.try_send(Err(denied))),
            },
        }
    }

    /// Starts a range read that may return very many records. They are collected incrementally, at
    /// one revision.
    fn start_long_range(
        &mut self,
        range: Box<Range>,
        caller: ReplyTo,
        state: &mut ReadContext<'_>,
    ) {
        let machine = state.member.machine();
        let current = machine.revision();
        match pin(machine, &range.span, range.revision) {
            Ok(at) => {
                let long = LongRange {
                    range,
                    caller,
                    at,
                    current,
                    after: None,
                    records: Vec::new(),
                    restarts: 0,
                };
                // Most ranges turn out to be short, so the first slice is read at once.
                self.gather(long, state);
            }
            Err(rejection) => {
                state.responses.reply(caller, Ok(DriverReply::Read(Err(rejection), current)))
            }
        }
    }

    /// Reads a slice of one long range. Returns true if there are more to read.
    fn long_range_slice(&mut self, state: &mut ReadContext<'_>) -> bool {
        if let Some(long) = self.long_ranges.pop_front() {
            self.gather(long, state);
        }
        if self.long_ranges.len() < LONG_RANGES_MAX
            && let Some(mut next) = self.next_ranges.pop_front()
        {
            if next.range.revision <= 0 {
                next.at = state.member.machine().revision();
                next.current = next.at;
            }
            self.long_ranges.push_back(next);
        }
        !self.long_ranges.is_empty()
    }

    /// Reads the next slice of a long range, and replies after the last slice. All slices are read
    /// at the revision `long.at`, so writes between them do not show.
    fn gather(&mut self, mut long: LongRange, state: &mut ReadContext<'_>) {
        if long.caller.is_closed() {
            return drop_in_background(long.records);
        }

        // If compaction has overtaken the read, start again at the current revision.
        let machine = state.member.machine();
        if long.at < machine.compacted_for_key(&long.range.span.start) {
            let has_fixed_revision = long.range.revision > 0;
            if has_fixed_revision || long.restarts == RESTARTS_MAX {
                // Fall back to reading the range in a single pass, which compaction cannot
                // interrupt. If the caller requested a fixed revision, the read reports that it was
                // compacted.
                let reply = DriverReply::Read(
                    machine.range(&long.range).map(finished_range),
                    machine.revision(),
                );
                return state.responses.reply(long.caller, Ok(reply));
            }
            long.at = machine.revision();
            long.current = machine.revision();
            long.after = None;
            long.restarts += 1;
            long.records.clear();
        }

        let (mut records, resume) =
            machine.range_slice(&long.range.span, long.at, long.after.as_ref(), SLICE_RECORDS);
        if long.records.is_empty() {
            long.records = records;
        } else {
            long.records.append(&mut records);
        }

        // If more records are needed, continue in a later iteration.
        let max = long.range.fetch_max();
        if resume.is_some() && long.records.len() < max {
            if self.long_ranges.len() < LONG_RANGES_MAX {
                long.after = resume;
                self.long_ranges.push_back(long);
            } else {
                // Restart this range when other ranges have finished: many partial results would
                // take too much memory.
                long.after = None;
                long.records = Vec::new();
                self.next_ranges.push_back(long);
            }
            return;
        }

        Self::finish_long_range(long, resume, state);
    }

    /// Replies with the records of a long range. `resume` is set if the caller's limit has ended
    /// the read before the end of the range.
    fn finish_long_range(mut long: LongRange, resume: Option<Key>, state: &mut ReadContext<'_>) {
        let machine = state.member.machine();

        // The reply counts all keys in the range, even those beyond the limit.
        let count = match resume {
            None => Ok(long.records.len() as u64),
            Some(_) => {
                let all =
                    Range { revision: long.at.0 as i64, count_only: true, ..(*long.range).clone() };
                machine.range(&all).map(|all| all.count)
            }
        };

        // Sorting and filtering are left to the caller, so that they do not delay the driver.
        long.records.truncate(long.range.fetch_max());
        let result = count.map(|count| {
            if long.range.sorts_or_filters() {
                let reply = RangeReply { records: long.records, count, ..RangeReply::default() };
                ReadResult::Range(RangeResult { reply, unfinished: Some(long.range) })
            } else {
                finished_range(long.range.finish(long.records, count))
            }
        });
        state.responses.reply(long.caller, Ok(DriverReply::Read(result, long.current)));
    }

    fn start_long_read(&mut self, request: SliceRequest, machine: &Machine) {
        let current = machine.revision();
        match pin(machine, &request.span, request.revision) {
            Ok(at) => self.long_reads.push_back(LongRead {
                request,
                at,
                current,
                after: None,
                waiting: None,
            }),
            Err(rejection) => {
                // The channel is new, so it has capacity.
                let _ = request.pieces.try_send(Err(rejection));
            }
        }
    }

    /// Sends the next chunk of one long read. Returns true if more may be ready to send
    /// immediately.
    fn long_read_slice(&mut self, machine: &Machine) -> bool {
        // Skip readers whose channel is full: each wakes the driver after it has received a chunk.
        for _ in 0..self.long_reads.len() {
            if let Some(long) = self.long_reads.pop_front()
                && self.send_piece(long, machine)
            {
                return !self.long_reads.is_empty();
            }
        }
        false
    }

    /// Sends a reader its next chunk. Returns false if the reader's channel is full.
    fn send_piece(&mut self, mut long: LongRead, machine: &Machine) -> bool {
        // A chunk that did not fit into the channel last time goes first.
        let lowest = machine.compacted_for_key(&long.request.span.start);
        let piece = match long.waiting.take() {
            Some(piece) => piece,
            None if long.at < lowest => Err(Rejection::Compacted { lowest }),
            None => {
                let (records, resume) = machine.range_slice(
                    &long.request.span,
                    long.at,
                    long.after.as_ref(),
                    SLICE_RECORDS,
                );
                let is_last = resume.is_none();
                long.after = resume;
                Ok(Slice { records, current: long.current, is_last })
            }
        };

        // The read is queued again until its last chunk, or an error, has been sent.
        let is_over = piece.as_ref().map_or(true, |piece| piece.is_last);
        match long.request.pieces.try_send(piece) {
            Ok(()) if is_over => {}
            Ok(()) => self.long_reads.push_back(long),
            Err(TrySendError::Full(piece)) => {
                long.waiting = Some(piece);
                self.long_reads.push_back(long);
                return false;
            }
            // The reader has dropped its receiver.
            Err(TrySendError::Closed(_)) => {}
        }
        true
    }
}

fn finished_range(reply: RangeReply) -> ReadResult {
    ReadResult::Range(RangeResult { reply, unfinished: None })
}

/// True if the range may have to scan more records than fit into a slice.
fn is_long(range: &Range) -> bool {
    let max = range.last_max().unwrap_or_else(|| range.fetch_max());
    range.span.end.is_some() && !range.count_only && max > SLICE_RECORDS + 1
}

/// The revision to read at: the newest, or the requested one if it can still be read.
fn pin(machine: &Machine, span: &Span, revision: i64) -> Result<Revision, Rejection> {
    let current = machine.revision();
    if revision <= 0 {
        return Ok(current);
    }
    let at = Revision(revision as u64);
    if at > current {
        return Err(Rejection::FutureRevision { current });
    }
    let lowest = machine.compacted_for_key(&span.start);
    if at < lowest { Err(Rejection::Compacted { lowest }) } else { Ok(at) }
}

#[cfg(test)]
mod tests {
    use tenure_machine::{NamespaceId, Order, SortBy, Space};
    use tokio::sync::{mpsc, oneshot};

    use super::*;

    fn key(name: &[u8]) -> Key {
        Key::new(Space::Keys, NamespaceId::DEFAULT, name)
    }

    /// Stalled readers neither keep the driver awake nor delay other readers.
    #[test]
    fn long_reads_with_a_full_channel_are_skipped() {
        let mut reads = ReadScheduler::default();
        let machine = Machine::new();
        let mut readers = Vec::new();
        for _ in 0..3 {
            let (pieces, task) = mpsc::channel(1);
            let first = Slice { records: Vec::new(), current: Revision(1), is_last: false };
            assert!(pieces.try_send(Ok(first)).is_ok());
            let span = Span { start: key(b"a"), end: Some(key(b"z")) };
            reads.start_long_read(SliceRequest { span, revision: 0, pieces }, &machine);
            readers.push(task);
        }
        assert!(!reads.long_read_slice(&machine), "no reader has capacity");
        assert!(readers[2].try_recv().is_ok());
        reads.long_read_slice(&machine);
        assert!(matches!(readers[2].try_recv(), Ok(Ok(Slice { is_last: true, .. }))));
        assert!(!reads.long_read_slice(&machine) && reads.long_reads.len() == 2);
    }

    #[test]
    fn abandoned_reads_are_detected() {
        let (sender, caller) = oneshot::channel();
        let task = ReadTask::Read(Read::Get(key(b"k")), ReplyTo::Call { sender, _memory: None });
        assert!(!task.is_abandoned());
        drop(caller);
        assert!(task.is_abandoned());
    }

    #[test]
    fn ranges_that_scan_many_records_are_sliced() {
        let all = Range::of(Span { start: key(b""), end: Some(key(b"z")) });
        assert!(is_long(&all));
        assert!(is_long(&Range { limit: 5_000, ..all.clone() }));
        assert!(!is_long(&Range { limit: 10, ..all.clone() }));
        assert!(!is_long(&Range { count_only: true, ..all.clone() }));
        let descending = Range { order: Order::Descending, ..all.clone() };
        assert!(is_long(&descending));
        assert!(!is_long(&Range { limit: 1, ..descending.clone() }));
        assert!(is_long(&Range { limit: 1, sort_by: SortBy::Version, ..descending }));
        assert!(is_long(&Range { min_mod_revision: 3, limit: 1, ..all }));
        assert!(!is_long(&Range::of(Span::one(key(b"k")))));
    }
}
