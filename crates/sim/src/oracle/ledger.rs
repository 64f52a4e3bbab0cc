//! Checks that every commit that was ever observed still exists, complete and at the same revision,
//! and was made by exactly one call.
//!
//! # What is checked
//!
//! - All members return the same records for a revision, byte for byte.
//! - A commit is everything that one call asked for, or the end of one session.
//! - The revisions and version of each record match those of a naive map.
//! - A single-member cluster has every acknowledged commit after each restart (`recovered`).
//!
//! Compacted revisions are not checked. Every value has the number of the call that wrote it
//! (`value`), and the world reports every call before it is sent (`called`).

use std::collections::{BTreeMap, BTreeSet};
use tenure_machine::{Change, Key, Op, Record, SessionId, Span, Txn};

/// A call that changes keys.
#[derive(Debug, Default)]
struct WriteCall {
    puts: Vec<Key>,
    deletes: Vec<Span>,
    /// Whether the call was refused, in which case it must never take effect.
    refused: bool,
    /// The revision of its commit, once known.
    revision: Option<u64>,
}

/// The value that a call writes. It begins with the number of the call.
pub fn value(call: u64, padding: usize) -> Box<[u8]> {
    let mut bytes = call.to_be_bytes().to_vec();
    bytes.extend(std::iter::repeat_n(b'.', padding));
    bytes.into()
}

/// The call that wrote a record.
pub fn writer(record: &Record) -> Option<u64> {
    let bytes = record.value().get(..8)?;
    bytes.try_into().ok().map(u64::from_be_bytes)
}

#[derive(Default)]
pub struct Ledger {
    commits: BTreeMap<u64, Vec<Record>>,
    state: BTreeMap<Key, Record>,
    writes: BTreeMap<u64, WriteCall>,
    newest: u64,
    /// The highest revision that was acknowledged to a client.
    acknowledged: u64,
}

impl Ledger {
    pub fn newest(&self) -> u64 {
        self.newest
    }

    pub fn acknowledged(&self) -> u64 {
        self.acknowledged
    }

    pub fn state(&self) -> &BTreeMap<Key, Record> {
        &self.state
    }

    /// Records a call that a client is about to send.
    pub fn called(&mut self, call: u64, txn: &Txn) {
        let mut write = WriteCall::default();
        for op in &txn.then {
            match op {
                Op::Put(put) => write.puts.push(put.key.clone()),
                Op::Delete(delete) => write.deletes.push(delete.span.clone()),
                _ => {}
            }
        }
        if !write.puts.is_empty() || !write.deletes.is_empty() {
            self.writes.insert(call, write);
        }
    }

    /// Records the key changes that a member emitted, in order. They must match any changes already
    /// recorded for the same revisions.
    pub fn observe(&mut self, changes: &[Change]) -> Result<(), String> {
        for commit in changes.chunk_by(|a, b| a.record.mod_revision() == b.record.mod_revision()) {
            let revision = commit[0].record.mod_revision().0;
            let records: Vec<Record> = commit.iter().map(|change| change.record.clone()).collect();
            if revision > self.newest {
                self.check_previous(commit)?;
                self.add(revision, records)?;
            } else if self.commits.get(&revision) != Some(&records) {
                let known = self.commits.get(&revision);
                return Err(format!(
                    "commit {revision} is {records:?} here and was {known:?} elsewhere"
                ));
            }
        }
        Ok(())
    }

    /// Checks the previous version in each change. No client commit changes a key twice, so that
    /// version must be in the state before the commit.
    fn check_previous(&self, commit: &[Change]) -> Result<(), String> {
        for Change { record, before } in commit.iter().filter(|change| change.before.is_some()) {
            let known = self.state.get(&Key::from_bytes(record.key()));
            if before.as_ref() != known {
                return Err(format!(
                    "{record:?} names {before:?} as the previous version, but it was {known:?}"
                ));
            }
        }
        Ok(())
    }

    /// The version of a key that this revision wrote.
    pub fn written(&self, key: &[u8], revision: u64) -> Option<&Record> {
        self.commits.get(&revision)?.iter().find(|record| record.key() == key)
    }

    /// Whether `record` was the newest version of its key at `revision`.
    pub fn was_current(&self, record: &Record, revision: u64) -> bool {
        let made = record.mod_revision().0;
        made <= revision
            && self.written(record.key(), made) == Some(record)
            && !self
                .commits
                .range(made + 1..revision + 1)
                .any(|(_, c)| c.iter().any(|r| r.key() == record.key()))
    }

    /// Checks a single-member cluster after recovery: its changes above revision `compacted`, and
    /// its current revision.
    pub fn recovered(
        &self,
        history: &[Change],
        compacted: u64,
        revision: u64,
    ) -> Result<(), String> {
        let seen = self.newest.max(self.acknowledged);
        if revision < seen {
            return Err(format!("revision {revision} after a recovery, {seen} had been seen"));
        }
        let mut reported = self.commits.range(compacted + 1..).flat_map(|(_, commit)| commit);
        let mut found = history.iter().map(|change| &change.record);
        loop {
            match (reported.next(), found.next()) {
                (None, None) => return Ok(()),
                (was, is) if was == is => {}
                (was, is) => {
                    return Err(format!(
                        "after a recovery there is {is:?}, but {was:?} had been reported"
                    ));
                }
            }
        }
    }

    fn add(&mut self, revision: u64, commit: Vec<Record>) -> Result<(), String> {
        let mut keys = BTreeSet::new();
        for record in &commit {
            self.check_numbers(record)?;
            if !keys.insert(record.key()) {
                return Err(format!("commit {revision} changes {record:?} twice"));
            }
        }
        self.check_author(revision, &commit)?;
        for record in &commit {
            let key = Key::from_bytes(record.key());
            if record.is_tombstone() {
                self.state.remove(&key);
            } else {
                self.state.insert(key, record.clone());
            }
        }
        self.newest = revision;
        self.commits.insert(revision, commit);
        Ok(())
    }

    fn check_numbers(&self, record: &Record) -> Result<(), String> {
        let meta = record.meta();
        let before = self.state.get(&Key::from_bytes(record.key())).map(Record::meta);
        let (created, version) =
            before.map_or((meta.mod_revision, 1), |b| (b.create_revision, b.version + 1));

        let right = if record.is_tombstone() {
            before.is_some() && meta.version == 0
        } else {
            meta.create_revision == created && meta.version == version
        };
        if right { Ok(()) } else { Err(format!("{record:?} has {meta:?} after {before:?}")) }
    }

    /// Checks that a commit is the complete work of one call, or the end of one session.
    fn check_author(&mut self, revision: u64, commit: &[Record]) -> Result<(), String> {
        // A session that ends with `release` rewrites its keys without their owner.
        if self.is_release(commit) {
            return Ok(());
        }

        // Every value names the call that wrote it. A commit without values only deletes.
        let Some(call) = commit.iter().find(|r| !r.is_tombstone()).and_then(writer) else {
            return self.check_deletion(revision, commit);
        };
        let Some(write) = self.writes.get(&call) else {
            return Err(format!("commit {revision} belongs to no call or session: {commit:?}"));
        };

        // A call takes effect at most once, and never if it was refused.
        if let Some(first) = write.revision {
            return Err(format!("call {call} was done at {first} and again at {revision}"));
        }
        if write.refused {
            return Err(format!("call {call} was refused and is done at {revision}"));
        }

        // The commit must put and delete exactly the keys that the call asked for.
        let wanted: BTreeSet<&[u8]> = write.puts.iter().map(Key::as_bytes).collect();
        let put: BTreeSet<&[u8]> =
            commit.iter().filter(|r| !r.is_tombstone()).map(Record::key).collect();
        if put != wanted || commit.iter().any(|r| !r.is_tombstone() && writer(r) != Some(call)) {
            return Err(format!("commit {revision} is not the whole of call {call}: {commit:?}"));
        }
        if tombstones(commit) != self.live_in(&write.deletes) {
            return Err(format!(
                "commit {revision} of call {call} deletes other keys than its spans held: \
                 {commit:?}"
            ));
        }

        self.writes.entry(call).and_modify(|write| write.revision = Some(revision));
        Ok(())
    }

    fn check_deletion(&self, revision: u64, commit: &[Record]) -> Result<(), String> {
        let deleted = tombstones(commit);
        let first = self.state.get(&Key::from_bytes(commit[0].key()));
        let session = first.map_or(SessionId(0), |record| record.meta().owner);
        let of_session =
            self.state.values().filter(|record| record.meta().owner == session).map(Record::key);
        if session != SessionId(0) && deleted == of_session.collect() {
            return Ok(());
        }
        let fits = |write: &WriteCall| {
            !write.refused
                && write.revision.is_none()
                && write.puts.is_empty()
                && self.live_in(&write.deletes) == deleted
        };
        if self.writes.values().any(fits) {
            return Ok(());
        }
        Err(format!(
            "commit {revision} deletes keys that no open call asked for as a whole: {commit:?}"
        ))
    }

    fn is_release(&self, commit: &[Record]) -> bool {
        commit.iter().all(|r| {
            let before = self.state.get(&Key::from_bytes(r.key()));
            let is_same = |b: &Record| b.value() == r.value() && b.meta().owner != r.meta().owner;
            !r.is_tombstone() && r.meta().owner == SessionId(0) && before.is_some_and(is_same)
        })
    }

    fn live_in(&self, spans: &[Span]) -> BTreeSet<&[u8]> {
        self.state
            .keys()
            .map(Key::as_bytes)
            .filter(|key| spans.iter().any(|span| span.contains(key)))
            .collect()
    }

    /// Records that a call was acknowledged at `revision`. `took_effect` is false if it changed
    /// nothing.
    pub fn acknowledge(
        &mut self,
        call: u64,
        revision: u64,
        took_effect: bool,
    ) -> Result<(), String> {
        self.acknowledged = self.acknowledged.max(revision);
        let Some(write) = self.writes.get_mut(&call) else { return Ok(()) };
        if !took_effect {
            write.refused = true;
            return match write.revision {
                Some(at) => {
                    Err(format!("call {call} says that it did nothing and is done at {at}"))
                }
                None => Ok(()),
            };
        }
        match (self.commits.get(&revision), write.revision) {
            (Some(_), Some(at)) if at == revision => Ok(()),
            (Some(_), None) if write.puts.is_empty() => {
                write.revision = Some(revision);
                Ok(())
            }
            (_, at) => {
                Err(format!("call {call} was acknowledged at {revision} and is done at {at:?}"))
            }
        }
    }

    /// Resolves an unknown outcome after a single-member cluster has recovered: a call that is not
    /// in the state now must never take effect. Delete-only calls are exempt, because deletions do
    /// not identify their call.
    pub fn seal(&mut self, call: u64) {
        if let Some(write) = self.writes.get_mut(&call).filter(|write| !write.puts.is_empty()) {
            write.refused |= write.revision.is_none();
        }
    }
}

fn tombstones(commit: &[Record]) -> BTreeSet<&[u8]> {
    commit.iter().filter(|r| r.is_tombstone()).map(Record::key).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenure_machine::{Meta, NamespaceId, Put, Revision, Space};

    #[test]
    fn half_a_commit_is_noticed() {
        let key = |name: &[u8]| Key::new(Space::Keys, NamespaceId::DEFAULT, name);
        let put = |name: &[u8]| {
            let key = key(name);
            let value = value(1, 0);
            let session = SessionId(0);
            Op::Put(Put {
                key,
                value,
                session,
                prev: false,
                keep_value: false,
                keep_session: false,
            })
        };
        let change = |name: &[u8], index| {
            let mod_revision = Revision(2);
            let create_revision = Revision(2);
            let meta = Meta { mod_revision, create_revision, index, version: 1, ..Meta::default() };
            Change {
                record: Record::new(key(name).as_bytes(), meta, b"", &value(1, 0)),
                before: None,
            }
        };
        let mut ledger = Ledger::default();
        ledger.called(1, &Txn { then: vec![put(b"a"), put(b"b")], ..Txn::default() });
        assert!(ledger.observe(&[change(b"a", 0)]).is_err());
        ledger.observe(&[change(b"a", 0), change(b"b", 1)]).unwrap();
        assert!(ledger.observe(&[change(b"a", 0)]).is_err(), "another member returns one key");
    }
}
