//! Keeps the record files that the state refers to, and reads them for replies.
//!
//! # Durability
//!
//! Applying the log produces each file, and a replay produces it again. So no reply waits for a
//! file to be written. But a snapshot replaces that part of the log, and therefore waits: this
//! member finishes its own snapshot, or installs that of a peer, only when it has synced the files.
//!
//! # Repair
//!
//! A file that is missing or lacks records is merged with the copies of the peers, one after the
//! other, until it is complete. Callers wait for that briefly. A record counts as lost only when
//! every other voter has responded without it. While a voter is away, callers get an error that
//! they can retry.
//!
//! # Space
//!
//! A file is removed when the state no longer refers to it, and rewritten when more than half of it
//! is dead. Older snapshots do not hold it back, because the log leads from them to this state.
//! Only a running backup does.

use super::Member;
use super::record_store::{Fetch, PendingRead};
use crate::config::Sabotage;
use crate::disk::Disk;
use crate::effects::{AdmissionError, Alarm, Completion};
use crate::job::Job;
use crate::peer::{Lane, PeerMessage};
use crate::record_file::{FILE_BYTES_MAX, RecordJob, RecordJobOutput};
use std::sync::Arc;
use tenure_machine::{FinishedRecord, MemberId, NameHash, Reply, Ticket, Txn};

/// How many files are fetched at a time, and how long a peer may take for one.
const FETCHES_MAX: usize = 4;
const FETCH_MS: u64 = 3_000;
/// How many files may wait to be read for peers.
const SENDS_MAX: usize = 4 * FETCHES_MAX;
/// The total size of the records that replies may wait for.
const READ_BYTES_MAX: u64 = 256 << 20;
/// How long a caller waits for a repair.
const REPAIR_WAIT_MS: u64 = 2_000;
/// How often repairs that found no peer are tried again.
const RETRY_MS: u64 = 2_000;
/// After this time, peers that lacked a record are asked again.
const ASK_AGAIN_MS: u64 = 600_000;
/// How many changed files one poll examines, and how many of their jobs may be queued.
const CLEANUPS_MAX: usize = 8;

impl<D: Disk> Member<D> {
    // Reads.

    /// Starts to read one record of a file, or all. The ticket completes with `Records`, or with
    /// `Refused` if too many reads are pending.
    pub fn read_records(&mut self, file: u64, only: Option<NameHash>) -> Ticket {
        let number = self.reads.next_number();
        self.start_record_read(number, None, vec![(file, only)]);
        self.outbox.ticket(number)
    }

    /// Keeps all records on disk, even dead ones, until the result is dropped.
    pub fn pin_record_files(&self) -> Arc<()> {
        self.records.pin.clone()
    }

    /// The ids of the record files that this member has or should have.
    pub fn record_file_ids(&self) -> std::collections::BTreeSet<u64> {
        self.machine.record_files().map(|(id, _)| id).chain(self.records.stored.keys().copied()).collect()
    }

    /// Holds back the replies that refer to archived records.
    pub(super) fn resolve_replies(&mut self) {
        for (number, reply) in self.outbox.take_replies_if(|reply| !reply.record_refs().is_empty()) {
            let wanted = reply.record_refs().iter().map(|it| (it.file, Some(it.name))).collect();
            self.start_record_read(number, Some(reply), wanted);
        }
    }

    fn start_record_read(&mut self, number: u64, reply: Option<Reply>, wanted: Vec<(u64, Option<NameHash>)>) {
        let bytes =
            wanted.iter().filter_map(|&(file, only)| Some(self.machine.record_file(file)?.bytes_of(&only?))).sum();
        let store = &mut self.records;
        if store.reading.len() + store.blocked.len() >= self.config.max_queued || store.read_bytes > READ_BYTES_MAX {
            return self.outbox.complete(number, refusal(reply.as_ref(), AdmissionError::Overloaded));
        }
        store.read_bytes += bytes;
        self.continue_record_read(number, PendingRead { reply, wanted, bytes, ..PendingRead::default() });
    }

    fn continue_record_read(&mut self, ticket: u64, mut read: PendingRead) {
        let Some(&(file, only)) = read.wanted.last() else { return self.finish_record_read(ticket, read) };
        let unwritten = self.records.unwritten.get(&file).cloned();
        read.merges = self.records.merges;
        self.records.reading.insert(ticket, read);
        self.records.jobs.push(Job::Records { file, job: RecordJob::Read { ticket, only, unwritten } });
    }

    /// Handles the result of a read job. It is `None` after an IO error, which proves no loss.
    fn record_read_done(&mut self, ticket: u64, result: Option<Vec<FinishedRecord>>) {
        let mut read = self.records.reading.remove(&ticket).expect("a read stays until its job is done");
        let &(file, only) = read.wanted.last().expect("the job was for it");
        let is_readable = result.is_some();
        read.partial = result.unwrap_or_default();
        let lacking = self.machine.record_file(file).filter(|it| it.count_missing(&read.partial, only) > 0);
        if let Some(index) = lacking {
            // The file may be a copy from another cluster.
            read.partial.retain(|record| index.live_part(record).is_some());
            self.records.add_repair(file, index);
            if self.source_of(file).is_some() {
                self.records.hurry(file);
                read.deadline.get_or_insert(self.clock.elapsed + REPAIR_WAIT_MS);
                self.records.blocked.insert(ticket, read);
                return;
            }
            if read.merges != self.records.merges {
                // A repair may have added the record after the job ran.
                return self.continue_record_read(ticket, read);
            }
            if !self.have_all_voters_responded(file) {
                return self.finish_record_read(ticket, read);
            }
        }
        if !is_readable {
            return self.finish_record_read(ticket, read);
        }
        read.wanted.pop();
        read.found.append(&mut read.partial);
        self.continue_record_read(ticket, read);
    }

    fn finish_record_read(&mut self, number: u64, read: PendingRead) {
        self.records.read_bytes -= read.bytes;
        let is_final = read.wanted.is_empty();
        let completion = match read.reply {
            None => Completion::Records { records: [read.found, read.partial].concat(), is_final },
            Some(mut reply) if is_final => {
                reply.resolve(&read.found, &self.machine);
                Completion::Done(reply)
            }
            Some(reply) => refusal(Some(&reply), AdmissionError::ResultUnavailable),
        };
        self.outbox.complete(number, completion);
    }

    // Repairs.

    fn may_supply_records(&self, peer: MemberId) -> bool {
        // A member that joins knows only the leader.
        self.raft.is_configured(peer) || self.raft.leader() == Some(peer)
    }

    /// The next peer to ask for a file. The leader comes first, because others may be behind.
    fn source_of(&self, file: u64) -> Option<MemberId> {
        let repair = self.records.repairs.get(&file)?;
        let is_useful = |peer: &MemberId| self.may_supply_records(*peer) && !repair.merged.contains(peer);
        let mut peers: Vec<MemberId> = self.links.connected.keys().copied().filter(is_useful).collect();
        peers.sort_by_key(|peer| self.raft.leader() != Some(*peer));
        peers.get(repair.failures.checked_rem(peers.len())?).copied()
    }

    fn have_all_voters_responded(&self, file: u64) -> bool {
        let conf = self.raft.conf();
        let mut voters = conf.voters.iter().chain(&conf.voters_outgoing).copied().map(MemberId);
        voters.all(|voter| voter == self.config.member || self.records.repairs[&file].merged.contains(&voter))
    }

    fn fetch_record_files(&mut self) {
        let (now, store) = (self.clock.elapsed, &mut self.records);
        let is_late = |_: &u64, fetch: &mut Fetch| matches!(fetch, Fetch::Requested { at } if now >= *at + FETCH_MS);
        for (file, _) in store.fetches.extract_if(.., is_late) {
            store.repairs.entry(file).and_modify(|repair| repair.failures += 1);
            store.queue.push_back(file);
        }
        if store.queue.is_empty() && now >= store.retry_at {
            store.retry_at = now + RETRY_MS;
            store.queue.extend(store.repairs.keys());
            store.repairs.values_mut().filter(|it| now >= it.merged_at + ASK_AGAIN_MS).for_each(|it| it.merged.clear());
        }
        while self.records.fetches.len() < FETCHES_MAX
            && !self.disk_full()
            && let Some(file) = self.records.queue.pop_front()
        {
            if self.records.fetches.contains_key(&file) {
                continue;
            }
            let own = self.config.member;
            if let Some(peer) = self.source_of(file) {
                self.records.fetches.insert(file, Fetch::Requested { at: now });
                self.outbox.enqueue(peer, Lane::Messages, &PeerMessage::GetRecordFile { file });
            } else if self.records.repairs.get(&file).is_some_and(|repair| !repair.merged.contains(&own)) {
                // A read error may have passed, or an operator may have put a copy back.
                self.merge_record_file(own, file, &[]);
            }
        }
    }

    /// Handles a peer's request. A member that is yet to write the file stays silent, because an
    /// empty response means that the records are lost.
    pub(super) fn send_record_file(&mut self, to: MemberId, file: u64) {
        let store = &mut self.records;
        let is_settled = !store.unwritten.contains_key(&file) && file <= self.machine.revision().0;
        if self.raft.is_configured(to) && is_settled && store.sends < SENDS_MAX {
            store.sends += 1;
            store.jobs.push(Job::Records { file, job: RecordJob::Send { to } });
        }
    }

    /// Handles a peer's response, even a late one.
    pub(super) fn merge_record_file(&mut self, from: MemberId, file: u64, bytes: &[u8]) {
        let is_valid = self.may_supply_records(from) && bytes.len() <= FILE_BYTES_MAX;
        let store = &mut self.records;
        if let Some(repair) = store.repairs.get(&file).filter(|_| is_valid && store.fetches.len() < SENDS_MAX)
            && store.fetches.insert(file, Fetch::Merging) != Some(Fetch::Merging)
        {
            let job = RecordJob::Merge { from, bytes: bytes.to_vec(), index: repair.index.clone() };
            store.jobs.push(Job::Records { file, job });
        }
    }

    fn merge_done(&mut self, from: MemberId, file: u64, merged: &RecordJobOutput) {
        let store = &mut self.records;
        store.merges += 1;
        if merged.len > 0 {
            store.set_stored(file, merged.len);
        }
        if let Some(repair) = store.repairs.get_mut(&file) {
            repair.merged.insert(from);
            repair.merged_at = self.clock.elapsed;
            if self.machine.record_file(file).unwrap_or(&repair.index).count_missing(&merged.records, None) == 0 {
                store.repairs.remove(&file);
                // Later files are not damaged: they belong to a snapshot that is being fetched.
                if from != self.config.member && file <= self.machine.revision().0 {
                    let (file, peer) = (crate::record_file::name(file), self.name_of(from));
                    self.report_repair(format!("{file} was damaged or missing, and is repaired from member {peer}"));
                }
            } else {
                store.hurry(file);
            }
        }
        let is_for_file = |_: &u64, read: &mut PendingRead| read.wanted.last().is_some_and(|it| it.0 == file);
        for (ticket, read) in self.records.blocked.extract_if(.., is_for_file).collect::<Vec<_>>() {
            self.continue_record_read(ticket, read);
        }
    }

    // Jobs.

    /// Issues the jobs that are due. `may_write` is false for a while after a job has failed.
    /// Returns whether more work is due at once.
    pub(super) fn maintain_record_files(&mut self, may_write: bool, jobs: &mut Vec<Job>) -> bool {
        let now = self.clock.elapsed;
        let is_late = |_: &u64, read: &mut PendingRead| read.deadline <= Some(now);
        for (ticket, read) in self.records.blocked.extract_if(.., is_late).collect::<Vec<_>>() {
            self.finish_record_read(ticket, read);
        }
        self.fetch_record_files();
        let store = &mut self.records;
        if may_write {
            store.write(self.config.sabotage != Some(Sabotage::SkipRecordSync));
        }
        // A fetched snapshot is committed, and its files may need the space of the dead ones.
        let newer = self.fetch.loaded_state().filter(|state| state.revision() > self.machine.revision());
        let has_more = may_write && store.clean_up(newer.unwrap_or(&self.machine), CLEANUPS_MAX);
        jobs.append(&mut store.jobs);
        has_more
    }

    /// Handles a finished job. `output` is `None` if it has failed. Returns the job's name for an
    /// alarm, unless a repair reports the failure.
    pub(super) fn record_file_job_done(
        &mut self,
        file: u64,
        job: RecordJob,
        output: Option<RecordJobOutput>,
    ) -> Option<&'static str> {
        let store = &mut self.records;
        match job {
            RecordJob::Read { ticket, .. } => {
                self.record_read_done(ticket, output.map(|it| it.records));
                return None;
            }
            RecordJob::Send { to } => {
                store.sends -= 1;
                match output {
                    Some(it) => {
                        self.outbox.enqueue(to, Lane::Bulk, &PeerMessage::RecordFile { file, bytes: &it.bytes })
                    }
                    None => {
                        self.outbox.enqueue(to, Lane::Messages, &PeerMessage::RecordFileUnreadable { file });
                        store.add_repair(file, self.machine.record_file(file)?);
                    }
                }
                return None;
            }
            RecordJob::Merge { from, .. } => {
                store.fetches.remove(&file);
                match output {
                    Some(merged) => self.merge_done(from, file, &merged),
                    None => {
                        store.repairs.get_mut(&file)?.failures += 1;
                        // A failed job delays all others, which one unreadable file must not do.
                        if file <= self.machine.revision().0 {
                            return None;
                        }
                    }
                }
            }
            RecordJob::Write { .. } => store.write_done(file, output.map(|it| it.len)),
            RecordJob::Compact { index } => store.compaction_done(file, &index, output),
            RecordJob::Remove => store.removal_done(file, output.is_some()),
        }
        Some("writing a record file")
    }

    // Space.

    /// With less free space than this, new records are refused. The rest is for other data, for the
    /// next snapshot, and for the log until then.
    pub(super) fn record_reserve(&self) -> u64 {
        if self.machine.archived_records() == 0 {
            return 0;
        }
        self.config.disk_reserve_bytes.saturating_add(self.machine.memory().used).saturating_mul(2)
    }

    /// Refuses a new record if its result might not reach the disk.
    pub(super) fn admit_records(&self, txn: &Txn) -> Result<(), AdmissionError> {
        let refusal = if self.space.free() < self.record_reserve() {
            AdmissionError::DiskFullForRecords
        } else if self.records.has_backlog() {
            AdmissionError::Overloaded
        } else {
            return Ok(());
        };
        if self.machine.adds_record(txn) { Err(refusal) } else { Ok(()) }
    }

    pub(super) fn record_alarm(&self) -> Option<Alarm> {
        // Later files belong to a snapshot that is being fetched.
        let mut files = self.records.repairs.range(..=self.machine.revision().0);
        let (first, repair) = files.next()?;
        Some(Alarm::ResultsMissing {
            file: crate::record_file::name(*first),
            others: files.count(),
            error: repair.error.clone(),
        })
    }
}

/// Ends a read without its records. A transaction with several operations may have made changes.
fn refusal(reply: Option<&Reply>, error: AdmissionError) -> Completion {
    if reply.is_none_or(Reply::is_of_single_call) { Completion::Refused(error) } else { Completion::Unknown }
}
