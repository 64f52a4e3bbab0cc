//! Rebuilds a state from a chain: loads a base, and applies the log after it.
//!
//! After each entry, the checksum must equal the cluster's. So a replay that succeeds
//! proves that the objects are intact, and that this release applies them as the cluster did.
//!
//! The base and the record files that the log produces go into one unnamed temporary file.

use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use bytes::Bytes;
use futures_util::{Stream, StreamExt as _};
use prost::Message as _;
use tenure_machine::{ApplyOutput, Batch, Call, Index, Machine, MemberId, Op, Position, Term};
use tenure_replica::{
    Backup, BackupError, RecordSource, backup_part, count_lost_results, record_file,
};
use tenure_runtime::backup::ReadOnlyDisk;
use tenure_wire::tenure::v1::{LogEntry, SnapshotFollowReply};

use crate::Error;
use crate::chain::{Base, Chain, Clocks, Segment, Until, part_name, segments};
use crate::object_storage::Store;

/// How many objects are read at a time.
const PREFETCH: usize = 8;
/// How many old versions are removed from memory after each entry.
const MAINTAIN_BUDGET: usize = 10_000;

/// What a replay reports while it runs.
pub enum Event<'a> {
    /// This many bytes of a base, or entries of the log, are done.
    Progress { unit: &'static str, done: u64, total: u64 },
    /// Something is damaged, but other objects make up for it.
    Warning(&'a str),
}

/// Replays the chains of a store.
pub struct Replayer<'a> {
    pub store: &'a Store,
    /// Where the temporary file goes. It becomes as large as the base and the new results.
    pub temp_dir: &'a Path,
    pub on_event: &'a dyn Fn(Event<'_>),
}

/// A state with its record files.
pub struct Replayed {
    pub machine: Machine,
    file: File,
    len: u64,
    /// The offset and the length of each record file in `file`.
    record_files: BTreeMap<u64, (u64, usize)>,
}

/// The requests in the log after the point to which it is restored.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct LaterWork {
    pub finished_records: u64,
    pub added_jobs: u64,
    pub finished_jobs: u64,
}

/// What a replay does if a part of a base is damaged or missing.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OnDamage {
    Fail,
    /// It does without that part, which is only possible if the part is a file of results.
    DropResults,
}

fn temp_failed(error: std::io::Error) -> Error {
    Error::Unavailable(format!("cannot use the temporary file: {error}"))
}

impl Replayed {
    /// The record files, and the number of records whose results they lack.
    ///
    /// # Errors
    /// If the temporary file cannot be read.
    pub fn records(&self) -> Result<(RecordSource, usize), Error> {
        let file = self.file.try_clone().map_err(temp_failed)?;
        let extents = self.record_files.clone();
        let mut source: RecordSource = Box::new(move |id| {
            let (offset, len) = extents.get(&id).copied().unwrap_or_default();
            let mut bytes = vec![0; len];
            file.read_exact_at(&mut bytes, offset).map(|()| bytes)
        });

        let lost = count_lost_results(&self.machine, &mut source).map_err(temp_failed)?;
        Ok((source, lost))
    }

    fn apply(&mut self, entry: &LogEntry, output: &mut ApplyOutput) -> Result<(), Error> {
        let at = Position { index: Index(entry.index), term: Term(entry.term) };
        if entry.skipped {
            self.machine.skip_by_operator(at);
        } else if entry.data.is_empty() {
            self.machine.skip(at);
        } else {
            let applied = self.machine.apply_encoded(at, &entry.data, output);
            applied.map_err(|fault| {
                Error::OtherResult(format!("this release cannot apply the log: {fault}"))
            })?;
            for (id, records) in output.archived.drain(..) {
                let bytes = record_file::encode_archived(&records);
                self.file.write_all_at(&bytes, self.len).map_err(temp_failed)?;
                self.record_files.insert(id, (self.len, bytes.len()));
                self.len += bytes.len() as u64;
            }
            self.machine.maintain(MAINTAIN_BUDGET);
        }
        Ok(())
    }

    /// Fails unless the state has the checksum that the cluster had after `entry`.
    fn check(&self, entry: &LogEntry) -> Result<(), Error> {
        match entry.checksum {
            Some(expected) if expected != self.machine.checksum() => {
                Err(Error::OtherResult(format!(
                    "after entry {} (revision {}), release {} has another state than the cluster \
                     had",
                    entry.index,
                    self.machine.revision(),
                    tenure_machine::release()
                )))
            }
            _ => Ok(()),
        }
    }

    /// A digest of the whole state. Unlike the checksum, it covers the bytes in memory.
    fn digest(&mut self) -> u32 {
        self.machine.snapshot_begin();
        let blocks = std::iter::from_fn(|| self.machine.snapshot_next(1 << 20));
        blocks.fold(0, |crc, block| crc32c::crc32c_append(crc, &block))
    }
}

pub(crate) fn decode_segment(name: &str, content: Bytes) -> Result<SnapshotFollowReply, Error> {
    let decoded = SnapshotFollowReply::decode(content);
    decoded.map_err(|error| Error::Damaged(format!("{name} cannot be read: {error}")))
}

/// What a replay remembers from one entry of the log to the next.
struct LogCursor {
    output: ApplyOutput,
    /// The indexes and digests of the newest applied entries, for segments that overlap.
    applied: VecDeque<(u64, u32)>,
    /// The time of the last state that has passed its check.
    proven_ms: u64,
}

impl LogCursor {
    fn new(state: &Replayed) -> Self {
        // No member has this id, so no replies are computed for callers.
        let output = ApplyOutput { callers: Some((MemberId(0), 0)), ..ApplyOutput::default() };
        Self { output, applied: VecDeque::new(), proven_ms: state.machine.wall().0.0 }
    }

    fn forget_before(&mut self, first: u64) {
        self.applied.drain(..self.applied.partition_point(|(index, _)| *index < first));
    }

    /// Applies an entry if it is new, and compares the state with the cluster's checksum. Segments
    /// may overlap, so an entry may come again, and must then equal its first copy.
    fn replay(&mut self, entry: &LogEntry, state: &mut Replayed) -> Result<(), Error> {
        let position = state.machine.position().index.0;
        let digest = digest_of(entry);
        let first_copy = self.applied.binary_search_by_key(&entry.index, |(index, _)| *index);
        let result = if first_copy.is_ok_and(|at| self.applied[at] != (entry.index, digest)) {
            Err(Error::Damaged(format!("the log has two different entries {}", entry.index)))
        } else if entry.index < position {
            Ok(())
        } else if entry.index == position {
            state.check(entry)
        } else {
            self.applied.push_back((entry.index, digest));
            state.apply(entry, &mut self.output).and_then(|()| state.check(entry))
        };

        // After damage, report up to which time a restore works. That time must exclude this entry,
        // even if the one before has the same.
        if let Err(Error::Damaged(reason)) = result {
            let time_ms =
                Batch::time_of(&entry.data).map_or(u64::MAX, |time| time.0.saturating_sub(1));
            return Err(Error::Incomplete { reason, until_ms: self.proven_ms.min(time_ms) });
        }
        result?;

        self.proven_ms = state.machine.wall().0.0;
        Ok(())
    }
}

impl Replayer<'_> {
    /// Rebuilds the state at `until`. If a base is damaged, it begins with an older one.
    ///
    /// # Errors
    /// [`Error::Incomplete`] if the log has a gap or damage before that point.
    pub async fn restore(&self, chain: &Chain, until: Until) -> Result<Replayed, Error> {
        self.rebuild(chain, until, OnDamage::Fail).await
    }

    /// Like [`Self::restore`], but does without damaged files of results. Their keys stay used, and
    /// [`Replayed::records`] counts them.
    ///
    /// # Errors
    /// If anything else is damaged, the store fails, or the key is wrong.
    pub async fn salvage(&self, chain: &Chain, until: Until) -> Result<Replayed, Error> {
        self.rebuild(chain, until, OnDamage::DropResults).await
    }

    /// Rebuilds the state at `until` from the newest base that is old enough and intact.
    async fn rebuild(
        &self,
        chain: &Chain,
        until: Until,
        on_damage: OnDamage,
    ) -> Result<Replayed, Error> {
        // Stop at the first base that is too new, because a later one may only seem old enough if
        // its clock was behind. A time in the future is itself wrong, so it does not stop the
        // search.
        let clocks = Clocks::with_log_at(chain.last_time_ms);
        let count = chain
            .bases
            .iter()
            .take_while(|base| until.includes(base) || clocks.is_future(base.time_ms))
            .count();

        let mut damage = "no base is old enough".to_owned();
        for base in chain.bases[..count].iter().rev().filter(|base| until.includes(base)) {
            let mut state = match self.load(chain, base, on_damage).await {
                Err(Error::Damaged(reason)) => {
                    (self.on_event)(Event::Warning(&format!(
                        "{reason}; looking for an older base"
                    )));
                    damage = reason;
                    continue;
                }
                loaded => loaded?,
            };
            self.advance(chain, &mut state, until).await?;

            // Only applying an entry shows how many revisions it takes. If the last one went too
            // far, start again and stop before it.
            if let Until::Revision(revision) = until
                && state.machine.revision().0 > revision
            {
                let before = Until::Index(state.machine.position().index.0 - 1);
                drop(state);
                return Box::pin(self.rebuild(chain, before, on_damage)).await;
            }

            return Ok(state);
        }
        Err(Error::Damaged(damage))
    }

    /// Restores each of the newest `count` bases, replays the log up to the next base, and compares
    /// the two states. Returns the state at the end of the log. Only one is in memory at a time.
    ///
    /// # Errors
    /// If anything on that way is damaged or differs.
    pub async fn verify(&self, chain: &Chain, count: usize) -> Result<Replayed, Error> {
        let mut bases = chain.bases[chain.bases.len().saturating_sub(count)..].iter().peekable();
        let mut replayed_digest = None;
        // A hole between two bases is reported last, once the newest state has proved restorable.
        let mut hole = None;

        while let Some(base) = bases.next() {
            let mut state = self.load(chain, base, OnDamage::Fail).await?;
            if replayed_digest.is_some_and(|digest| digest != state.digest()) {
                let name = base.name(&chain.name);
                return Err(Error::Damaged(format!(
                    "{name} differs from the state to which the log leads"
                )));
            }

            let Some(next) = bases.peek() else {
                self.advance(chain, &mut state, Until::End).await?;
                return hole.map_or(Ok(state), Err);
            };
            replayed_digest = match self.advance(chain, &mut state, Until::Index(next.index)).await
            {
                Err(Error::Incomplete { reason, .. }) => {
                    hole = Some(Error::Damaged(format!(
                        "the newest state can be restored, but not the revisions between {} and \
                         {}: {reason}",
                        state.machine.revision(),
                        next.revision
                    )));
                    None
                }
                Err(error) => return Err(error),
                Ok(()) => Some(state.digest()),
            };
        }
        Err(Error::Damaged(format!("{} has no base", chain.name)))
    }

    /// Counts the requests that a restore to the entry `index` would lose, as far as the logs can
    /// be read.
    ///
    /// # Errors
    /// If the store fails.
    pub async fn later_work(&self, chains: &[Chain], index: u64) -> Result<LaterWork, Error> {
        let mut work = LaterWork::default();
        // The chains of one history may overlap, but another history has its own indexes.
        let mut last_counted_by_history = BTreeMap::new();

        for chain in chains {
            let last_counted = last_counted_by_history.entry(chain.restored_at()).or_insert(index);
            let log = segments(self.store, &chain.name, *last_counted).await?;
            let mut objects = std::pin::pin!(self.read_segments(chain, log));
            while let Some((_, entries)) = objects.next().await {
                let entries = match entries {
                    Err(Error::Damaged(_)) => continue,
                    entries => entries?,
                };

                for entry in &entries {
                    if let Ok(batch) = Batch::decode(&entry.data)
                        && entry.index > *last_counted
                        && !entry.skipped
                    {
                        for txn in &batch.txns {
                            work.count(&txn.then);
                        }
                    }
                    *last_counted = entry.index.max(*last_counted);
                }
            }
        }
        Ok(work)
    }

    /// Downloads the parts of a base into a temporary file, and reads the state from it.
    async fn load(
        &self,
        chain: &Chain,
        base: &Base,
        on_damage: OnDamage,
    ) -> Result<Replayed, Error> {
        let name = base.name(&chain.name);
        let file = tempfile::tempfile_in(self.temp_dir).map_err(temp_failed)?;
        let ids = base.parts(self.store, &chain.name).await?;

        // With `DropResults`, a damaged part after the first is left out, assuming that it is a
        // file of stored results. If it held state instead, the checksums fail below. The last part
        // only marks the end, so it can be rebuilt.
        let mut len = 0;
        let mut parts =
            std::pin::pin!(self.fetch(ids.iter().map(|id| part_name(&chain.name, id))).enumerate());
        while let Some((number, part)) = parts.next().await {
            let may_drop = on_damage == OnDamage::DropResults && number > 0;
            let is_end_marker = number + 1 == ids.len();
            let part = match part {
                Err(Error::Damaged(_)) if may_drop && is_end_marker => backup_part(0, &[]).into(),
                Err(Error::Damaged(_)) if may_drop => continue,
                part => part?,
            };

            file.write_all_at(&part, len).map_err(temp_failed)?;
            len += part.len() as u64;
            (self.on_event)(Event::Progress {
                unit: "bytes of the base",
                done: len,
                total: base.bytes,
            });
        }

        let mut disk = ReadOnlyDisk::File(file.try_clone().map_err(temp_failed)?);
        let Backup { machine, record_files, is_format_0, .. } = Backup::read(&mut disk, &name)
            .map_err(|error| match error {
                BackupError::Unreadable { error, .. } => temp_failed(error),
                error @ BackupError::OtherFormat { .. } => Error::Setting(error.to_string()),
                error => Error::Damaged(error.to_string()),
            })?;
        if is_format_0 {
            return Err(Error::Format0);
        }
        Ok(Replayed { machine, file, len, record_files: record_files.unwrap_or_default() })
    }

    /// Applies the chain's log to `state`, up to `until`. An entry may take several revisions, so a
    /// target revision may be overshot. If the log is damaged before the target, the error says up
    /// to which time a restore would succeed.
    async fn advance(
        &self,
        chain: &Chain,
        state: &mut Replayed,
        until: Until,
    ) -> Result<(), Error> {
        let start = state.machine.position().index.0;
        let end = if let Until::Index(index) = until { index } else { chain.last_index };
        let mut wanted = segments(self.store, &chain.name, start).await?;
        wanted.retain(|segment| segment.first <= end);
        let mut objects = std::pin::pin!(self.read_segments(chain, wanted));

        // Entries from a clock that was far ahead must not end the replay early.
        let clocks = Clocks::with_log_at(chain.last_time_ms);
        let is_reached = |machine: &Machine| match until {
            Until::Time(ms) => machine.wall().0.0 >= ms && !clocks.is_future(machine.wall().0.0),
            Until::Revision(revision) => machine.revision().0 >= revision,
            Until::End | Until::Index(_) => false,
        };
        let is_beyond_target = |entry: &LogEntry, machine: &Machine| match until {
            Until::Time(ms) => Batch::time_of(&entry.data)
                .is_some_and(|time| time.0 > ms && !clocks.is_future(time.0)),
            _ => is_reached(machine),
        };

        let mut cursor = LogCursor::new(state);
        let mut damage = None;
        while let Some((segment, entries)) = objects.next().await {
            let next_index = state.machine.position().index.0 + 1;
            if segment.first > next_index {
                damage.get_or_insert(format!(
                    "entries {next_index} to {} of the log are missing",
                    segment.first - 1
                ));
                break;
            }

            // Skip a damaged segment: another writer may have stored the same entries.
            let entries = match entries {
                Err(Error::Damaged(reason)) => {
                    damage = Some(reason);
                    continue;
                }
                entries => entries?,
            };

            cursor.forget_before(segment.first);
            for entry in entries.iter().take_while(|entry| entry.index <= end) {
                let is_new = entry.index > state.machine.position().index.0;
                if is_new && is_beyond_target(entry, &state.machine) {
                    return Ok(());
                }
                cursor.replay(entry, state)?;
            }

            let done = state.machine.position().index.0 - start;
            let total = end.saturating_sub(start);
            (self.on_event)(Event::Progress { unit: "entries of the log", done, total });
        }

        // Damage is an error only if it has kept the replay from its target.
        let position = state.machine.position().index.0;
        if position >= end {
            if let Some(reason) = &damage {
                (self.on_event)(Event::Warning(reason));
            }
            return Ok(());
        }
        if is_reached(&state.machine) {
            return Ok(());
        }
        let reason = damage
            .unwrap_or_else(|| format!("entries {} to {end} of the log are missing", position + 1));
        Err(Error::Incomplete { reason, until_ms: cursor.proven_ms })
    }

    /// Fetches and decodes segments in order. Each must have exactly the entries that its name
    /// says.
    fn read_segments(
        &self,
        chain: &Chain,
        segments: Vec<Segment>,
    ) -> impl Stream<Item = (Segment, Result<Vec<LogEntry>, Error>)> {
        let name = |segment: &Segment| segment.name(&chain.name);
        let decode = move |segment: &Segment, content| {
            let entries = decode_segment(&name(segment), content)?.entries;
            if !entries.iter().map(|entry| entry.index).eq(segment.first..=segment.last) {
                let reason = format!("{} has other entries than its name says", name(segment));
                return Err(Error::Damaged(reason));
            }
            Ok(entries)
        };

        let contents = self.fetch(segments.clone().into_iter().map(move |segment| name(&segment)));
        futures_util::stream::iter(segments).zip(contents).map(move |(segment, content)| {
            (segment, content.and_then(|content| decode(&segment, content)))
        })
    }

    /// Reads objects in order. Other threads fetch the next ones while the caller computes.
    fn fetch(
        &self,
        names: impl Iterator<Item = String>,
    ) -> impl Stream<Item = Result<Bytes, Error>> {
        let get = |name: String| {
            let store = self.store.clone();
            tokio::spawn(async move { store.get(&name).await })
        };
        let fetched = futures_util::stream::iter(names).map(get).buffered(PREFETCH);
        fetched
            .map(|joined| joined.unwrap_or_else(|error| Err(Error::Unavailable(error.to_string()))))
    }
}

/// A digest of what identifies an entry. Whether a member still knew its checksum does not.
pub(crate) fn digest_of(entry: &LogEntry) -> u32 {
    let head = [entry.index, entry.term, u64::from(entry.skipped)].map(u64::to_le_bytes).concat();
    crc32c::crc32c_append(crc32c::crc32c(&head), &entry.data)
}

impl LaterWork {
    fn count(&mut self, ops: &[Op]) {
        for op in ops {
            match op {
                Op::Txn(nested) => self.count(&nested.then),
                Op::Call(logged) => match &logged.call {
                    Call::IdempotencyComplete(_) | Call::IdempotencyOnce(_) => {
                        self.finished_records += 1
                    }
                    Call::JobEnqueue(call) => self.added_jobs += call.jobs.len() as u64,
                    Call::JobAck(call) => self.finished_jobs += call.receipts.len() as u64,
                    _ => {}
                },
                _ => {}
            }
        }
    }
}
