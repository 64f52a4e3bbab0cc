//! Snapshots: the whole state at one log index, written in slices while apply continues, and loaded
//! again.
//!
//! A machine that loads a snapshot behaves exactly as if it had applied all entries, and has the
//! same checksum. Equal states give equal blocks if the block sizes are equal. The loader refuses
//! blocks that are cut, reordered, repeated or altered, and never panics.
//!
//! A block has a format version, a section and a payload. The sections come in the order of
//! `Section::ALL`. Each takes as many blocks as it needs, or none if it is empty. The last block
//! has the number of blocks and a checksum over all others. The `replica` crate adds the framing on
//! disk, with its own checksums.

use crate::entry::codec;
use crate::entry::codec::Write as _;
use crate::entry::codec::{DecodeError, Reader};
use crate::entry::coded::Coded;
use crate::entry::command::Limit;
use crate::entry::record::Record;
use crate::entry::reply::Change;
use crate::release::NextChange;
use crate::state::{Machine, Position};
use crate::tables::all_keys::AllKeys;
use crate::tables::blocks::{BLOCK_FORMAT, RunningSnapshot, Section};
use crate::tables::counts::Delta;
use crate::tables::format0;
use crate::tables::history::{ChangeRing, Checksums, CompactionMarks};
use crate::tables::members::Members;
use crate::tables::requests::RequestKey;
use crate::tables::schema::LOCKS;
use crate::tables::snapmap::SnapTable;
use crate::tables::{locks, objects, requests, sessions, waits};
use crate::types::*;

impl Machine {
    /// Starts a snapshot of the current state. Entries can be applied between its slices. Only one
    /// snapshot can run at a time.
    pub fn snapshot_begin(&mut self) -> Position {
        assert!(self.snapshot.is_none(), "one snapshot at a time");

        // The large tables keep their present contents until the snapshot has written them.
        self.keys.pin(self.revision);
        for table in self.tables() {
            table.begin();
        }

        // The rest is small enough to copy now.
        self.snapshot = Some(RunningSnapshot {
            section: Section::Header,
            at: self.revision,
            cursor: None,
            header: self.header(),
            ring: self.ring.all().iter().cloned().collect(),
            ring_done: 0,
            marks: self.encode_marks(),
            members: self.members.section(),
            blocks: 0,
            sum: 0,
        });
        self.position
    }

    /// Encodes the compaction marks, and returns the section for their format. `NextMarks` stores
    /// each mark as its distance from the previous one.
    fn encode_marks(&self) -> (Section, Vec<u8>) {
        let has_deltas = NextChange::Format.is_in_force(self.cluster_version);
        let mut bytes = Vec::new();
        let mut base_stamp = 0;
        let mut base_revision = 0;

        for (stamp, revision) in self.marks.all() {
            bytes.varint(stamp.0 - base_stamp);
            bytes.varint(revision.0 - base_revision);
            if has_deltas {
                base_stamp = stamp.0;
                base_revision = revision.0;
            }
        }
        (if has_deltas { Section::NextMarks } else { Section::Marks }, bytes)
    }

    /// The next block, of about `max_bytes`. `None` when the snapshot is complete.
    pub fn snapshot_next(&mut self, max_bytes: usize) -> Option<Vec<u8>> {
        let mut running = self.snapshot.take()?;
        loop {
            let section = running.section;
            let mut block = vec![BLOCK_FORMAT, section as u8];
            let more = self.write_section(&mut running, &mut block, max_bytes);
            if !more {
                running.section = section.next();
            }
            if section == Section::End {
                // Leaves `self.snapshot` empty, so that the next call returns `None`.
                self.keys.unpin();
                return Some(block);
            }
            if block.len() > 2 {
                running.blocks += 1;
                running.sum = codec::fold(running.sum, &block);
                self.snapshot = Some(running);
                return Some(block);
            }
        }
    }

    /// Aborts a running snapshot.
    pub fn snapshot_abort(&mut self) {
        if self.snapshot.take().is_some() {
            self.keys.unpin();
            self.tables().into_iter().for_each(|table| table.abort());
        }
    }

    /// The tables that are written entry by entry.
    fn tables(&mut self) -> [&mut dyn SnapTable; 9] {
        [
            &mut self.sessions.table,
            &mut self.locks.held,
            &mut self.waits.table,
            &mut self.objects.table,
            &mut self.requests.one_shot,
            &mut self.requests.numbered,
            &mut self.requests.acked,
            &mut self.requests.series,
            &mut self.requests.in_series,
        ]
    }

    /// Encodes the state that is in no table. `SnapshotLoader::read_header` is its mirror image.
    fn header(&self) -> Vec<u8> {
        let mut b = Vec::new();
        b.varint(self.position.index.0);
        b.varint(self.position.term.0);
        b.varint(self.revision.0);
        b.varint(self.stamp.0);
        b.varint(self.wall.0);
        b.varint(self.leaderless_ms);

        b.varint(u64::from(self.cluster_version));
        b.extend_from_slice(&self.cluster.to_le_bytes());
        b.extend_from_slice(&self.issuer);
        b.extend_from_slice(&self.sums.now().to_le_bytes());

        b.varint(self.keys.compacted().0);
        b.signed(self.compact_floor);

        // The gap is how far restores have advanced the counters. It is zero without a restore.
        b.varint(self.gap);
        if self.gap > 0 {
            (self.restored_at, self.first_znode_sequence).write(&mut b);
        }
        self.recovery.write(&mut b);
        self.rollbacks.write(&mut b);

        b.varint(self.waits.next);
        b.varint(self.requests.next_order);
        b.varint(self.ring.floor().0);

        b.varint(self.limits.len() as u64);
        for (limit, value) in Limit::ALL.into_iter().zip(self.limits) {
            b.push(limit as u8);
            b.varint(value);
        }

        b.list(&self.keys.cuts(), |b, (namespace, compacted)| {
            b.varint(u64::from(namespace.0));
            b.varint(compacted.0);
        });
        Vec::from_iter(self.work_debts.clone()).write(&mut b);

        // Empty lists at the end are left out.
        if !self.backups.is_empty() || !self.outages.is_empty() {
            self.backups.write(&mut b);
        }
        if !self.outages.is_empty() {
            self.outages.write(&mut b);
        }
        b
    }

    /// Writes the next part of the current section. Returns true if it has more.
    fn write_section(
        &mut self,
        running: &mut RunningSnapshot,
        b: &mut Vec<u8>,
        max_bytes: usize,
    ) -> bool {
        match running.section {
            Section::Header => {
                b.append(&mut running.header);
                false
            }

            Section::Keys => {
                self.keys.snapshot_slice(&mut running.cursor, running.at, max_bytes, b)
            }
            Section::Sessions => self
                .sessions
                .table
                .write_slice(b, max_bytes, |b, _, session| sessions::write(b, session)),
            Section::Locks => self.locks.held.write_slice(b, max_bytes, locks::write),
            Section::Waiters => self.waits.table.write_slice(b, max_bytes, waits::write),
            Section::Objects => self.objects.table.write_slice(b, max_bytes, objects::write),

            Section::OneShot => self.requests.one_shot.write_slice(b, max_bytes, requests::write),
            Section::Numbered => self.requests.numbered.write_slice(b, max_bytes, requests::write),
            Section::Acked => self.requests.acked.write_slice(b, max_bytes, write_pair),
            Section::Series => self.requests.series.write_slice(b, max_bytes, write_pair),
            Section::InSeries => self.requests.in_series.write_slice(b, max_bytes, requests::write),

            Section::Ring => running.write_ring(b, max_bytes),
            // The compaction marks were encoded for only one of these two formats.
            Section::Marks | Section::NextMarks => {
                let (section, marks) = &mut running.marks;
                if running.section == *section {
                    b.append(marks);
                }
                false
            }

            Section::Members => {
                b.append(&mut running.members);
                false
            }
            Section::End => {
                b.varint(running.blocks);
                b.extend_from_slice(&running.sum.to_le_bytes());
                false
            }
        }
    }
}

impl RunningSnapshot {
    fn write_ring(&mut self, b: &mut Vec<u8>, max_bytes: usize) -> bool {
        let empty = b.len();
        for change in &self.ring[self.ring_done..] {
            // Write at least one change per block. Otherwise the snapshot would make no progress at
            // the smallest block size.
            if b.len() > empty && b.len() >= max_bytes {
                return true;
            }
            change.record.write(b);
            change.before.write(b);
            self.ring_done += 1;
        }
        false
    }
}

fn write_pair(b: &mut Vec<u8>, key: &impl Coded, value: &impl Coded) {
    key.write(b);
    value.write(b);
}

/// Builds a machine from the blocks of a snapshot.
pub struct SnapshotLoader {
    machine: Machine,
    section: Option<Section>,
    compacted: Revision,
    cuts: Vec<(NamespaceId, Revision)>,
    ring_floor: Revision,
    records: Vec<Record>,
    ring: Vec<Change>,
    marks: Vec<(LogTime, Revision)>,
    blocks: u64,
    sum: u64,
    is_format_0: bool,
}

impl Default for SnapshotLoader {
    fn default() -> Self {
        Self::new()
    }
}

impl SnapshotLoader {
    pub fn new() -> Self {
        let mut machine = Machine::new();
        machine.objects.indexes.records.begin_load();
        Self {
            machine,
            section: None,
            compacted: Revision(0),
            cuts: Vec::new(),
            ring_floor: Revision(0),
            records: Vec::new(),
            ring: Vec::new(),
            marks: Vec::new(),
            blocks: 0,
            sum: 0,
            is_format_0: false,
        }
    }

    /// Adds the next block.
    pub fn push(&mut self, block: &[u8]) -> Result<(), DecodeError> {
        let is_header = self.section.is_none();
        let result = self.read_block(block);
        if is_header && result.is_err() {
            let mut old = Self { is_format_0: true, ..Self::new() };
            if old.read_block(block).is_ok() {
                *self = old;
                return Ok(());
            }
        }
        result
    }

    /// Whether a build before release 0.1.0 has written the snapshot. Its state can be restored,
    /// but no log can be applied to it.
    pub fn is_format_0(&self) -> bool {
        self.is_format_0
    }

    fn read_block(&mut self, block: &[u8]) -> Result<(), DecodeError> {
        let mut r = if self.is_format_0 { Reader::of_format_0(block) } else { Reader::new(block) };
        let section = Section::read(&mut r)?;
        self.check_order(section)?;
        self.section = Some(section);
        if section == Section::End {
            return self.check_end(&mut r);
        }
        self.blocks += 1;
        self.sum = codec::fold(self.sum, block);
        if section == Section::Header {
            self.read_header(&mut r)?;
            return r.finish("a header");
        }
        while !r.is_empty() {
            self.read_entry(section, &mut r)?;
        }
        Ok(())
    }

    /// Returns the machine after the last block.
    pub fn finish(self) -> Result<Machine, DecodeError> {
        if self.section != Some(Section::End) {
            return Err(DecodeError::Truncated { subject: "a snapshot" });
        }
        let mut m = self.machine;
        m.keys = AllKeys::load(&self.records, self.compacted, &self.cuts)
            .ok_or(DecodeError::Malformed { subject: "the keys of a snapshot" })?;
        m.ring = ChangeRing::load(self.ring, self.ring_floor);
        m.busy_ring = ChangeRing::busy(m.revision.next());
        m.marks = CompactionMarks::load(self.marks);
        m.requests.finish_load();
        m.objects.indexes.records.finish_load();
        attach_keys(&mut m)?;
        check_links(&m)?;
        Ok(m)
    }

    fn check_order(&self, section: Section) -> Result<(), DecodeError> {
        let in_order = match self.section {
            None => section == Section::Header,
            Some(last) => {
                section.index() > last.index() || (section == last && !section.is_single())
            }
        };
        if in_order {
            Ok(())
        } else {
            Err(DecodeError::Malformed { subject: "the next block of this snapshot" })
        }
    }

    fn check_end(&self, r: &mut Reader<'_>) -> Result<(), DecodeError> {
        let blocks = r.varint("an end")?;
        let sum = r.u64_fixed("an end")?;
        r.finish("an end")?;
        if blocks != self.blocks || sum != self.sum {
            return Err(DecodeError::ChecksumDiffers { subject: "a snapshot" });
        }
        Ok(())
    }

    /// Reads what `Machine::header` has written, in the same order.
    fn read_header(&mut self, r: &mut Reader<'_>) -> Result<(), DecodeError> {
        const SUBJECT: &str = "a header";
        let m = &mut self.machine;
        m.position = Position { index: Index(r.varint(SUBJECT)?), term: Term(r.varint(SUBJECT)?) };
        m.revision = Revision(r.varint(SUBJECT)?);
        m.stamp = LogTime(r.varint(SUBJECT)?);
        m.wall = WallTime(r.varint(SUBJECT)?);
        m.leaderless_ms = r.varint(SUBJECT)?;

        let number = r.varint(SUBJECT)?;
        m.cluster_version = match u16::try_from(number) {
            Ok(version) if version <= m.supported_version => version,
            _ => return Err(DecodeError::UnknownNumber { subject: "cluster version", number }),
        };
        m.cluster = r.u64_fixed(SUBJECT)?;
        m.issuer = r.array(SUBJECT)?;
        m.sums = Checksums::new(m.position.index, r.u64_fixed(SUBJECT)?);

        self.compacted = Revision(r.varint(SUBJECT)?);
        m.compact_floor = r.signed(SUBJECT)?;

        // The gap is how far restores have advanced the counters. It is zero without a restore.
        m.gap = r.varint(SUBJECT)?;
        if m.gap > 0 {
            (m.restored_at, m.first_znode_sequence) = Coded::read(r, SUBJECT)?;
        }
        m.recovery = Coded::read(r, SUBJECT)?;
        m.rollbacks = Coded::read(r, SUBJECT)?;

        m.waits.next = r.varint(SUBJECT)?;
        m.requests.next_order = r.varint(SUBJECT)?;
        self.ring_floor = Revision(r.varint(SUBJECT)?);

        // A header lists all limits in order. That tells formats 0 and 1 apart, because the reader
        // of the wrong one is a number off here.
        let limits = r.varint(SUBJECT)?;
        ensure_valid(limits > 1, SUBJECT)?;
        for number in 1..=limits {
            let limit = Limit::read(r, "a limit")?;
            ensure_valid(limit as u64 == number, SUBJECT)?;
            m.limits[limit as usize - 1] = r.varint(SUBJECT)?;
        }

        self.cuts =
            r.list(SUBJECT, |r| Ok((NamespaceId(r.u32(SUBJECT)?), Revision(r.varint(SUBJECT)?))))?;
        m.work_debts = Vec::<(Box<str>, u64)>::read(r, SUBJECT)?.into_iter().collect();
        if !r.is_empty() {
            m.backups = Coded::read(r, SUBJECT)?;
            ensure_valid(!m.backups.is_empty() || !r.is_empty(), SUBJECT)?;
        }
        if !r.is_empty() {
            m.outages = Coded::read(r, SUBJECT)?;
            ensure_valid(!m.outages.is_empty(), SUBJECT)?;
        }

        if self.compacted > m.revision || self.cuts.iter().any(|(_, to)| *to > m.revision) {
            return Err(DecodeError::Malformed { subject: SUBJECT });
        }
        Ok(())
    }

    /// Reads the next entry of a section into its table. A session, lock, waiter or object that
    /// appears twice is an error.
    fn read_entry(&mut self, section: Section, r: &mut Reader<'_>) -> Result<(), DecodeError> {
        let m = &mut self.machine;
        match section {
            Section::Keys => self.records.push(Record::read(r, "a record")?),
            Section::Sessions => {
                let session = sessions::read(r)?;
                let id = session.attrs.create.id;
                ensure_valid(m.sessions.set(id, Some(session)).is_none(), "a session")?;
            }
            Section::Locks => {
                let (key, lock) = locks::read(r)?;
                ensure_valid(m.locks.set_lock(&key, Some(lock)).is_none(), "a lock")?;
            }
            Section::Waiters => {
                let (number, waiter) = waits::read(r)?;
                ensure_valid(number < m.waits.next, "a waiter")?;
                ensure_valid(m.waits.set(number, Some(waiter)).is_none(), "a waiter")?;
            }
            Section::Objects => {
                let (key, object) =
                    if self.is_format_0 { format0::object(r)? } else { objects::read(r)? };
                ensure_valid(m.objects.set(&key, Some(object)).is_none(), "an object")?;
            }

            Section::OneShot => {
                let (id, request) = requests::read(r)?;
                m.requests.set(RequestKey::OneShot(id), Some(request));
            }
            Section::Numbered => {
                let (id, request) = requests::read(r)?;
                m.requests.set(RequestKey::Numbered(id), Some(request));
            }
            Section::Acked => {
                let (session, below) = Coded::read(r, "an acknowledgement")?;
                m.requests.acked.insert(session, below);
            }
            Section::Series => {
                let (id, series) = Coded::read(r, "a series of requests")?;
                m.requests.add_series(id, series);
            }
            Section::InSeries => {
                let (id, request) = requests::read(r)?;
                m.requests.set(RequestKey::InSeries(id), Some(request));
            }

            Section::Ring => {
                let record = Record::read(r, "a record")?;
                let before = Option::read(r, "a change")?;
                self.ring.push(Change { record, before });
            }
            Section::Members => m.members = Members::load(r)?,
            Section::Marks => {
                self.marks.push((LogTime(r.varint("a mark")?), Revision(r.varint("a mark")?)))
            }
            Section::NextMarks => {
                // This format stores the distance from the previous mark.
                let (stamp, revision) = self.marks.last().copied().unwrap_or_default();
                let stamp = stamp.0.saturating_add(r.varint("a mark")?);
                let revision = revision.0.saturating_add(r.varint("a mark")?);
                self.marks.push((LogTime(stamp), Revision(revision)));
            }
            Section::Header | Section::End => {}
        }
        Ok(())
    }
}

fn ensure_valid(new: bool, subject: &'static str) -> Result<(), DecodeError> {
    if new { Ok(()) } else { Err(DecodeError::Malformed { subject }) }
}

/// Rebuilds the index of the keys that each session owns.
pub(crate) fn attach_keys(m: &mut Machine) -> Result<(), DecodeError> {
    for record in m.keys.all_live() {
        let meta = record.meta();
        if meta.mod_revision > m.revision {
            return Err(DecodeError::Malformed { subject: "a key of this snapshot" });
        }
        if meta.owner != SessionId(0) {
            ensure_valid(m.sessions.get(meta.owner).is_some(), "a key of a live session")?;
            m.sessions.attach(meta.owner, record.key());
            m.objects.indexes.recipe_locks.update_key(
                record.key(),
                meta.owner,
                meta.create_revision,
                Delta::Add,
            );
        }
    }
    m.objects.indexes.recipe_locks.settle(None);
    Ok(())
}

/// Checks the references between the tables.
fn check_links(m: &Machine) -> Result<(), DecodeError> {
    for (_, lock) in m.locks.held.iter() {
        ensure_valid(
            lock.holders().all(|holder| m.sessions.get(holder.session).is_some()),
            "a lock of a live session",
        )?;
    }

    for (_, waiter) in m.waits.table.iter() {
        let lock = waiter.single_queue().filter(|on| on.kind() == LOCKS);
        // A free lock only has waiters during a hold, or if one of them also waits for other locks.
        let is_blocked = m.holds_locks()
            || m.waits.any_multi_queue_waiter()
            || lock.is_none_or(|lock| m.locks.get(lock).is_some());
        let is_alive = waiter.session == SessionId(0) || m.sessions.get(waiter.session).is_some();
        ensure_valid(is_blocked && is_alive, "a waiter of a live session at a held lock")?;
    }

    let one_shot = m.requests.one_shot.iter().filter_map(|(_, r)| r.waiter());
    let numbered = m.requests.numbered.iter().filter_map(|(_, r)| r.waiter());
    let series = m.requests.in_series.iter().filter_map(|(_, r)| r.waiter());
    for number in one_shot.chain(numbered).chain(series) {
        ensure_valid(m.waits.get(number).is_some(), "a request of a waiter")?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::entry::command::*;
    use crate::entry::reply::ApplyOutput;

    /// Regression test: at the smallest block size, the header alone filled a block, so the change
    /// ring buffer wrote nothing and the snapshot never ended.
    #[test]
    fn snapshot_terminates_with_the_smallest_block_size() {
        let mut machine = Machine::new();
        let create = SessionCreate {
            id: SessionId(1),
            api: SessionApi::Native,
            ttl_ms: 1000,
            on_expire: OnExpire::Delete,
            name: "n".into(),
            metadata: Vec::new(),
            secret: None,
        };
        let txns = vec![Txn::of(Op::SessionCreate(create))];
        let batch = Batch { cluster_version: 1, stamp: LogTime(1), txns, ..Batch::default() };
        let at = Position { index: Index(1), term: Term(1) };
        machine.apply(at, batch, &mut ApplyOutput::default()).unwrap();
        machine.snapshot_begin();
        let mut loader = SnapshotLoader::new();
        for _ in 0..1000 {
            match machine.snapshot_next(1) {
                Some(block) => loader.push(&block).unwrap(),
                None => {
                    assert_eq!(loader.finish().unwrap().checksum(), machine.checksum());
                    return;
                }
            }
        }
        panic!("the snapshot does not end");
    }
}
