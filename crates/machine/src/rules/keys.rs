//! Keys: etcd's Put, DeleteRange, Range and Compact in a transaction.

use crate::commit::Commit;
use crate::entry::command::{Delete, Put, Range};
use crate::entry::record::Record;
use crate::entry::reply::{OpReply, RangeReply, Rejection};
use crate::state::Machine;
use crate::tables::sessions::Session;
use crate::types::*;

impl Commit<'_> {
    pub(crate) fn put(&mut self, put: &Put) -> Result<OpReply, Rejection> {
        let key = put.key.as_bytes();
        if put.session != SessionId(0) && self.live_session(put.session).is_err() {
            return Err(Rejection::SessionNotFound { session: put.session });
        }
        let kept = if put.keep_value || put.keep_session {
            Some(self.m.keys.get(key).cloned().ok_or(Rejection::KeyNotFound)?)
        } else {
            None
        };
        let owner = match &kept {
            Some(old) if put.keep_session => old.meta().owner,
            _ => put.session,
        };
        let value = match &kept {
            Some(old) if put.keep_value => old.value(),
            _ => &put.value,
        };
        self.check_attach(owner, key)?;
        let before = self.put_key(key, value, b"", owner);
        Ok(OpReply::Put { prev: before.filter(|_| put.prev) })
    }

    /// Checks the limit on the resources of a native session before a key is attached. Leases have
    /// no limit, as in etcd.
    fn check_attach(&self, owner: SessionId, key: &[u8]) -> Result<(), Rejection> {
        let is_native =
            owner != SessionId(0) && self.m.sessions.get(owner).is_some_and(Session::is_native);
        if !is_native || self.m.keys.get(key).is_some_and(|r| r.meta().owner == owner) {
            return Ok(());
        }
        self.check_session_limit(owner, 1)
    }

    /// Reads a range. If no caller needs the result, only checks that it could be read.
    pub(crate) fn range(&self, range: &Range) -> Result<RangeReply, Rejection> {
        if self.needs_reply {
            return self.m.range_within(range, self.base, self.now());
        }
        self.m.check_range_within(range, self.base)?;
        self.m
            .keys
            .of(&range.span)
            .readable(range.revision, self.now())
            .map(|_| RangeReply::default())
    }

    pub(crate) fn delete(&mut self, delete: &Delete) -> OpReply {
        let live: Vec<Record> =
            self.meter.scan(self.m.keys.of(&delete.span).live(&delete.span)).cloned().collect();
        for record in &live {
            if self.meter.is_exceeded() {
                break;
            }
            self.delete_key(record.key());
        }
        let is_wanted = delete.prev && self.needs_reply;
        OpReply::Delete {
            deleted: live.len() as u64,
            prev: if is_wanted { live } else { Vec::new() },
        }
    }

    pub(crate) fn compact(&mut self, revision: i64) -> Result<OpReply, Rejection> {
        if revision <= self.m.compact_floor {
            return Err(Rejection::Compacted { lowest: self.m.keys.compacted() });
        }
        let to = Revision(u64::try_from(revision).unwrap_or(0));
        if to > self.base {
            return Err(Rejection::FutureRevision { current: self.base });
        }
        self.m.compact_floor = revision;
        self.m.keys.compact(to);
        self.m.marks.compact(to);
        self.m.ring.compact(to);
        Ok(OpReply::Compacted)
    }

    /// Compacts a single namespace: its history before the given revision becomes unreadable.
    pub(crate) fn cut_history(&mut self, namespace: NamespaceId, to: Revision) {
        // Never compact beyond the current revision.
        self.m.keys.cut(namespace, to.min(self.base));
    }
}

impl Machine {
    /// A range inside a transaction that began at `base`. `now` is the newest revision that it
    /// sees, which includes its own changes.
    pub(crate) fn range_within(
        &self,
        range: &Range,
        base: Revision,
        now: Revision,
    ) -> Result<RangeReply, Rejection> {
        self.check_range_within(range, base)?;
        self.keys.of(&range.span).range(range, now)
    }

    pub(crate) fn check_range_within(
        &self,
        range: &Range,
        base: Revision,
    ) -> Result<(), Rejection> {
        // As in etcd, a negative revision is an old revision here, although outside of transactions
        // it means "now".
        if range.revision < 0 && range.revision < self.compact_floor {
            return Err(Rejection::Compacted { lowest: self.compacted_for_key(&range.span.start) });
        }
        if u64::try_from(range.revision).is_ok_and(|r| r > base.0) {
            return Err(Rejection::FutureRevision { current: base });
        }
        Ok(())
    }
}
