//! Streams the etcd-compatible parts of a snapshot, block by block, for callers that lack the
//! memory to load a second state.
//!
//! It returns every stored version of etcd's keys, every session, and every user and role. A
//! damaged block is refused, but the caller must compare the checksums of the blocks.

use std::sync::Arc;

use crate::entry::codec::{DecodeError, Reader};
use crate::entry::command::{OnExpire, SessionApi};
use crate::entry::record::Record;
use crate::state::Position;
use crate::tables::blocks::Section;
use crate::tables::schema::{Access, Object, Role, User};
use crate::tables::{objects, sessions};
use crate::types::*;

/// One item in a snapshot block.
#[derive(Debug)]
pub enum SnapshotItem {
    /// The snapshot's header. Always the first item.
    State {
        position: Position,
        revision: Revision,
        compacted: Revision,
        wall: WallTime,
        cluster: u64,
        /// Zero unless the cluster was restored from a backup.
        restored_at: Revision,
    },
    /// A version of a key. `at` is the offset of its bytes in the block.
    Key {
        at: usize,
        record: Record,
    },
    Session {
        id: SessionId,
        api: SessionApi,
        ttl_ms: u64,
        on_expire: OnExpire,
    },
    /// The access control settings. Appears at most once, and only if users were ever changed.
    Access(Arc<Access>),
    User(String, Arc<User>),
    Role(String, Arc<Role>),
}

impl SnapshotItem {
    /// Calls `visit` for each item in a block.
    pub fn for_each(block: &[u8], mut visit: impl FnMut(Self)) -> Result<(), DecodeError> {
        let mut r = Reader::new(block);
        match Section::read(&mut r)? {
            Section::Header => visit(Self::read_state(&mut r)?),

            // etcd's API only sees the default namespace.
            Section::Keys => {
                let prefix = Key::new(Space::Keys, NamespaceId::DEFAULT, b"");
                while !r.is_empty() {
                    let bytes = r.bytes("a record")?;
                    let record = Record::from_bytes(bytes)
                        .ok_or(DecodeError::Malformed { subject: "a record" })?;
                    if record.key().starts_with(prefix.as_bytes()) {
                        let at = block.len() - r.remaining() - bytes.len();
                        visit(Self::Key { at, record });
                    }
                }
            }

            Section::Sessions => {
                while !r.is_empty() {
                    let session = sessions::read(&mut r)?;
                    let create = &session.attrs.create;
                    visit(Self::Session {
                        id: create.id,
                        api: create.api,
                        ttl_ms: create.ttl_ms,
                        on_expire: create.on_expire,
                    });
                }
            }

            Section::Objects => {
                while !r.is_empty() {
                    let (key, object) = objects::read(&mut r)?;
                    let name = || String::from_utf8_lossy(key.name()).into_owned();
                    match object {
                        Object::Access(access) => visit(Self::Access(access)),
                        Object::User(user) => visit(Self::User(name(), user)),
                        Object::Role(role) => visit(Self::Role(name(), role)),
                        _ => {}
                    }
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Reads the beginning of what `Machine::header` has written.
    fn read_state(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        const SUBJECT: &str = "a header";
        let position =
            Position { index: Index(r.varint(SUBJECT)?), term: Term(r.varint(SUBJECT)?) };
        let revision = Revision(r.varint(SUBJECT)?);
        let [_stamp, wall, _leaderless_ms, _version] = [(); 4].map(|()| r.varint(SUBJECT));
        let wall = WallTime(wall?);

        let cluster = r.u64_fixed(SUBJECT)?;
        let _issuer_and_checksum = r.take(16 + 8, SUBJECT)?;
        let compacted = Revision(r.varint(SUBJECT)?);
        let _compact_floor = r.signed(SUBJECT)?;

        // Only a restored cluster has a gap.
        let gap = r.varint(SUBJECT)?;
        let restored_at = Revision(if gap > 0 { r.varint(SUBJECT)? } else { 0 });
        Ok(Self::State { position, revision, compacted, wall, cluster, restored_at })
    }
}
