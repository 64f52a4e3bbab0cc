//! The size, deadline and session of a znode. `entry/tree.rs` declares its fields.

use super::{ACL_ENTRY_BYTES, Tracked, ZNODE_BYTES};
use crate::entry::codec;
use crate::entry::tree::Znode;
use crate::types::*;

impl Tracked for Znode {
    fn bytes(&self) -> u64 {
        let acl: u64 = self
            .acl
            .iter()
            .map(|entry| ACL_ENTRY_BYTES + (entry.scheme.len() + entry.id.len()) as u64)
            .sum();
        ZNODE_BYTES + acl + self.data.as_ref().map_or(0, |data| 16 + data.len()) as u64
    }

    fn deadline(&self) -> Option<LogTime> {
        (self.until.0 > 0).then_some(self.until)
    }

    fn session(&self) -> Option<SessionId> {
        self.session()
    }

    /// Hashes only the numeric fields that later state transitions depend on. The other fields are
    /// copied from the log entry, so they cannot diverge between members.
    fn digest(&self) -> Option<u64> {
        let data = self.data.as_ref().map_or(0, |data| 1 + data.len() as u64);
        let counts =
            [self.version, self.acl_version, self.creations].map(|count| count as u32 as u64);
        let words = [
            self.created.0,
            self.changed.0,
            self.children_changed.0,
            self.owner,
            self.until.0,
            data,
        ];
        let children = u64::from(self.children);
        Some(words.into_iter().chain(counts).fold(children, codec::mix))
    }
}
