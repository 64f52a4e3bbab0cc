//! Serves reads on the driver's thread, so that a large one delays no other caller for long.
//!
//! A read that looks at few keys is served at once. A read of many keys waits for its turn
//! (`heavy.rs`). A range with very many records, and a long read that is sent in pieces, are read
//! in slices between the rounds of the driver, all at one revision.

use std::collections::VecDeque;

use tenure_machine::{Key, Machine, Range, RangeReply, Record, Rejection, Revision, Span};
use tenure_replica::Member;
use tokio::sync::mpsc::error::TrySendError;

use crate::clock::now;
use crate::core::caller::Who;
use crate::core::disk_fs::FsDisk;
use crate::core::dispatcher::Dispatcher;
use crate::core::handle::{Answer, Failure, Found, Query, Ranged, Read, Slice, SliceRequest, View};
use crate::core::heavy::{HeavyReads, LIGHT_KEYS};
use crate::core::identity::Identity;
use crate::core::line::{Caller, Mail};
use crate::limits::apart::throw_away;

/// Records gathered in one slice of a long read.
const SLICE_RECORDS: usize = 1_000;
/// Long ranges that are gathered at the same time.
const LONG_RANGES_MAX: usize = 8;
/// How often a range may start over because its revision was compacted while it was gathered.
const RESTARTS_MAX: u32 = 3;

/// Something that reads the state.
pub(crate) enum Reader {
    Read(Read, Caller),
    Query(Query),
    /// A query whose cost depends on the request.
    HeavyQuery(Query),
    Slices(SliceRequest),
}

impl Reader {
    /// True if the caller has stopped waiting. Queries check this themselves.
    fn has_left(&self) -> bool {
        matches!(self, Self::Read(_, caller) if caller.has_left())
    }

    pub(crate) fn fail(self, failure: &Failure, mail: &mut Mail) {
        match self {
            Self::Read(_, caller) => mail.answer(caller, Err(failure.clone())),
            Self::Query(query) | Self::HeavyQuery(query) => query(Err(failure.clone())),
            // The channel closes without a last piece, so the reader knows that the server is
            // stopping.
            Self::Slices(_) => {}
        }
    }

    /// How many keys it looks at; 0 if it is served in slices.
    fn keys(&self, machine: &Machine) -> u64 {
        match self {
            Self::Read(Read::Txn(txn), _) => machine.cost(txn).map_or(0, |cost| cost.keys),
            Self::Read(Read::Range(range), _) if !is_long(range) => machine.range_keys(range),
            _ => 0,
        }
    }
}

/// A long read in progress.
struct LongRead {
    request: SliceRequest,
    at: Revision,
    current: Revision,
    after: Option<Key>,
    /// A finished piece for which the reader has no room yet.
    waiting: Option<Result<Slice, Rejection>>,
}

/// A range over many records. It is gathered in slices and answered in one piece.
struct LongRange {
    range: Box<Range>,
    caller: Caller,
    at: Revision,
    current: Revision,
    after: Option<Key>,
    records: Vec<Record>,
    /// How often it started over because its revision was compacted.
    restarts: u32,
}

/// What reads can see while they are served.
pub(crate) struct State<'a> {
    pub(crate) member: &'a Member<FsDisk>,
    pub(crate) identity: &'a Identity,
    pub(crate) mail: &'a mut Mail,
    pub(crate) dispatcher: &'a mut Dispatcher,
}

#[derive(Default)]
pub(crate) struct Reads {
    heavy: HeavyReads<(Reader, Who)>,
    long_reads: VecDeque<LongRead>,
    long_ranges: VecDeque<LongRange>,
    /// Long ranges that wait because too many are being gathered.
    next_ranges: VecDeque<LongRange>,
}

impl Reads {
    /// Serves a read. If it looks at many keys, it may have to wait for a later round.
    pub(crate) fn serve(&mut self, reader: Reader, who: Who, state: &mut State<'_>) {
        let keys = reader.keys(state.member.machine());
        if keys < LIGHT_KEYS && !matches!(reader, Reader::HeavyQuery(_) | Reader::Read(Read::Custom(_), _)) {
            return self.serve_now(reader, &who, state);
        }
        let name = who.clone();
        if let Some((reader, who)) = self.heavy.add(name.name(), (reader, who), keys) {
            self.serve_now(reader, &who, state);
        }
    }

    /// Does the work that is split into slices. Returns true if there is more to do at once.
    pub(crate) fn slices(&mut self, state: &mut State<'_>) -> bool {
        let mut is_busy = self.long_range_slice(state);
        is_busy |= self.long_read_slice(state.member.machine());
        self.heavy.next_round();
        while let Some((reader, who)) = self.heavy.next() {
            // A caller that gave up has often sent its request again. Serving both might never end.
            if !reader.has_left() {
                self.serve_now(reader, &who, state);
            }
        }
        is_busy || !self.heavy.is_empty()
    }

    /// Answers everything that waits, because the driver ends.
    pub(crate) fn end(&mut self, mail: &mut Mail) {
        self.heavy.take_all().for_each(|(reader, _)| reader.fail(&Failure::Stopping, mail));
        for long in self.long_ranges.drain(..).chain(self.next_ranges.drain(..)) {
            mail.answer(long.caller, Err(Failure::Stopping));
        }
    }

    /// Serves a read from the current state, which has everything that was committed when its
    /// barrier began.
    fn serve_now(&mut self, reader: Reader, who: &Who, state: &mut State<'_>) {
        let (member, identity) = (state.member, state.identity);
        let machine = member.machine();
        let (revision, asker) = (machine.revision(), who.asker_in(machine));
        let may = |span: &Span| machine.may_read_span(asker, span).map_err(Rejection::from);
        let view = || View { machine, member, identity, now: now(), asker };
        match reader {
            Reader::Read(read, caller) => {
                if let Some(Err(denied)) = read.span().map(|span| may(&span)) {
                    return state.mail.answer(caller, Ok(Answer::Found(Err(denied), revision)));
                }
                let found = match read {
                    Read::Range(range) if is_long(&range) => return self.begin_long_range(range, caller, state),
                    Read::Range(range) => machine.range(&range).map(whole),
                    Read::Get(key) => Ok(Found::Record(machine.get(&key).cloned())),
                    Read::Txn(txn) => machine.read_txn(&txn).map(Found::Txn),
                    Read::Custom(mut read) => {
                        let Caller::Stream(line, _) = &caller else { panic!("a custom read needs a line") };
                        let begun = std::time::Instant::now();
                        read.run(&view(), state.dispatcher.node_watcher(line, who));
                        self.heavy.took(begun.elapsed());
                        Ok(Found::Custom(read))
                    }
                };
                state.mail.answer(caller, Ok(Answer::Found(found, revision)));
            }
            Reader::Query(query) => query(Ok(&view())),
            Reader::HeavyQuery(query) => {
                let begun = std::time::Instant::now();
                query(Ok(&view()));
                self.heavy.took(begun.elapsed());
            }
            Reader::Slices(request) => match may(&request.span) {
                Ok(()) => self.begin_long_read(request, machine),
                // The channel is new, so it has room.
                Err(denied) => drop(request.pieces.try_send(Err(denied))),
            },
        }
    }

    /// Starts a range that may return very many records: it is gathered in slices at one revision.
    fn begin_long_range(&mut self, range: Box<Range>, caller: Caller, state: &mut State<'_>) {
        let machine = state.member.machine();
        let current = machine.revision();
        match pin(machine, &range.span, range.revision) {
            Ok(at) => {
                let (after, records) = (None, Vec::new());
                // Most are short, so the first slice is read at once.
                self.gather(LongRange { range, caller, at, current, after, records, restarts: 0 }, state);
            }
            Err(rejection) => state.mail.answer(caller, Ok(Answer::Found(Err(rejection), current))),
        }
    }

    /// Reads a slice of one long range. Returns true if there are more to read.
    fn long_range_slice(&mut self, state: &mut State<'_>) -> bool {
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

    /// Reads the next slice of a long range, and answers the range after the last slice.
    fn gather(&mut self, mut long: LongRange, state: &mut State<'_>) {
        if long.caller.has_left() {
            return throw_away(long.records);
        }
        let machine = state.member.machine();
        if long.at < machine.compacted_beside(&long.range.span.start) {
            if long.range.revision > 0 || long.restarts == RESTARTS_MAX {
                // If a fixed revision was requested, this reports that it is gone. Otherwise it
                // reads the newest revision in one go, before that can be compacted too.
                let answer = Answer::Found(machine.range(&long.range).map(whole), machine.revision());
                return state.mail.answer(long.caller, Ok(answer));
            }
            (long.at, long.current) = (machine.revision(), machine.revision());
            (long.after, long.restarts) = (None, long.restarts + 1);
            long.records.clear();
        }
        let (mut records, resume) = machine.range_slice(&long.range.span, long.at, long.after.as_ref(), SLICE_RECORDS);
        if long.records.is_empty() {
            long.records = records;
        } else {
            long.records.append(&mut records);
        }
        let max = long.range.fetch_max();
        if resume.is_some() && long.records.len() < max {
            if self.long_ranges.len() < LONG_RANGES_MAX {
                long.after = resume;
                self.long_ranges.push_back(long);
            } else {
                // It starts over when others are done: many half-gathered lists would take too much
                // memory.
                (long.after, long.records) = (None, Vec::new());
                self.next_ranges.push_back(long);
            }
            return;
        }
        let count = match resume {
            None => Ok(long.records.len() as u64),
            Some(_) => {
                let all = Range { revision: long.at.0 as i64, count_only: true, ..(*long.range).clone() };
                machine.range(&all).map(|all| all.count)
            }
        };
        long.records.truncate(max);
        let found = count.map(|count| match long.range.sorts_or_filters() {
            true => {
                let reply = RangeReply { records: long.records, count, ..RangeReply::default() };
                Found::Range(Ranged { reply, unfinished: Some(long.range) })
            }
            false => whole(long.range.finish(long.records, count)),
        });
        state.mail.answer(long.caller, Ok(Answer::Found(found, long.current)));
    }

    fn begin_long_read(&mut self, request: SliceRequest, machine: &Machine) {
        let current = machine.revision();
        match pin(machine, &request.span, request.revision) {
            Ok(at) => self.long_reads.push_back(LongRead { request, at, current, after: None, waiting: None }),
            Err(rejection) => {
                // The channel is new, so it has room.
                let _ = request.pieces.try_send(Err(rejection));
            }
        }
    }

    /// Sends a piece of one long read. Returns true if there may be more to send at once.
    fn long_read_slice(&mut self, machine: &Machine) -> bool {
        // Skip readers without room: each wakes the driver when it has taken a piece.
        for _ in 0..self.long_reads.len() {
            if let Some(long) = self.long_reads.pop_front()
                && self.hand_piece(long, machine)
            {
                return !self.long_reads.is_empty();
            }
        }
        false
    }

    /// Sends a reader its next piece. Returns false if the reader has no room for it.
    fn hand_piece(&mut self, mut long: LongRead, machine: &Machine) -> bool {
        let lowest = machine.compacted_beside(&long.request.span.start);
        let piece = match long.waiting.take() {
            Some(piece) => piece,
            None if long.at < lowest => Err(Rejection::Compacted { lowest }),
            None => {
                let (records, resume) =
                    machine.range_slice(&long.request.span, long.at, long.after.as_ref(), SLICE_RECORDS);
                let is_last = resume.is_none();
                long.after = resume;
                Ok(Slice { records, current: long.current, is_last })
            }
        };
        let is_over = piece.as_ref().map_or(true, |piece| piece.is_last);
        match long.request.pieces.try_send(piece) {
            Ok(()) if is_over => {}
            Ok(()) => self.long_reads.push_back(long),
            Err(TrySendError::Full(piece)) => {
                long.waiting = Some(piece);
                self.long_reads.push_back(long);
                return false;
            }
            // The reader has gone.
            Err(TrySendError::Closed(_)) => {}
        }
        true
    }
}

fn whole(reply: RangeReply) -> Found {
    Found::Range(Ranged { reply, unfinished: None })
}

/// True if the range may have to look at more records than a slice has.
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
    let lowest = machine.compacted_beside(&span.start);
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

    /// Readers that take nothing neither keep the driver awake nor delay other readers.
    #[test]
    fn long_reads_without_room_are_passed_over() {
        let (mut reads, machine) = (Reads::default(), Machine::new());
        let mut readers = Vec::new();
        for _ in 0..3 {
            let (pieces, reader) = mpsc::channel(1);
            let first = Slice { records: Vec::new(), current: Revision(1), is_last: false };
            assert!(pieces.try_send(Ok(first)).is_ok());
            let span = Span { start: key(b"a"), end: Some(key(b"z")) };
            reads.begin_long_read(SliceRequest { span, revision: 0, pieces }, &machine);
            readers.push(reader);
        }
        assert!(!reads.long_read_slice(&machine), "no reader has room");
        assert!(readers[2].try_recv().is_ok());
        reads.long_read_slice(&machine);
        assert!(matches!(readers[2].try_recv(), Ok(Ok(Slice { is_last: true, .. }))));
        assert!(!reads.long_read_slice(&machine) && reads.long_reads.len() == 2);
    }

    #[test]
    fn reads_whose_callers_have_gone_are_noticed() {
        let (answer, caller) = oneshot::channel();
        let reader = Reader::Read(Read::Get(key(b"k")), Caller::Call { answer, _held: None });
        assert!(!reader.has_left());
        drop(caller);
        assert!(reader.has_left());
    }

    #[test]
    fn ranges_that_look_at_many_records_are_sliced() {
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
