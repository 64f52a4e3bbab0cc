//! Creates the state of a new cluster from another server's keys, leases, users and roles, or from
//! ZooKeeper's znodes.
//!
//! Each key keeps its value, its versions and its revisions, and the next change gets the next
//! revision. Whatever is older than the compacted revision is left out. A lease gets its full time
//! again when the first leader serves.
//!
//! The other server's locks are ordinary keys, and are imported as such. Their tokens are unrelated
//! to Tenure's locks.

use std::collections::BTreeMap;

use crate::entry::command::{OnExpire, SessionApi, SessionCreate};
use crate::entry::record::{Meta, Record};
use crate::entry::reply::Rejection;
use crate::entry::tree::Znode;
use crate::release::supported_version;
use crate::rules::zookeeper::{builtin_znodes, expiry_of, parent_of};
use crate::snapshot::attach_keys;
use crate::state::{Machine, Position};
use crate::tables::all_keys::AllKeys;
use crate::tables::history::{ChangeRing, Checksums};
use crate::tables::schema::{Access, ObjectKey, Role, Stored, User};
use crate::tables::sessions::{Session, SessionAttrs};
use crate::types::*;

/// The contents of another server.
#[derive(Debug, Default)]
pub struct Import {
    /// Versions of keys, in any order.
    pub records: Vec<Record>,
    /// Every lease, with its time to live in ms.
    pub leases: BTreeMap<SessionId, u64>,
    /// The imported users and roles. `None` if the source server never had any users.
    pub access: Option<Access>,
    pub users: BTreeMap<String, User>,
    pub roles: BTreeMap<String, Role>,
    /// The znodes by path. Call [`Self::complete_tree`] after adding the last one.
    pub znodes: BTreeMap<Box<str>, Znode>,
    pub revision: Revision,
    /// The source server's compaction revision, or zero if it was never compacted.
    pub compacted: Revision,
    /// Where the new log begins.
    pub position: Position,
    /// The identity of the new cluster.
    pub cluster: u64,
    pub issuer: [u8; 16],
}

impl Import {
    /// Makes revisions below `to` unreadable, and removes versions that can no longer be read or
    /// watched. The rest is then in key order, with the versions of a key oldest first.
    pub fn compact(&mut self, to: Revision) {
        self.compacted = self.compacted.max(to);
        let compacted = self.compacted;
        self.records.sort_by(|a, b| (b.key(), b.order()).cmp(&(a.key(), a.order())));
        let mut next: Option<Record> = None;
        self.records.retain(|record| {
            let superseded = next.replace(record.clone()).filter(|next| next.key() == record.key());
            let is_seen = !record.is_tombstone()
                && superseded.is_none_or(|next| next.mod_revision() > compacted);
            is_seen || record.mod_revision() >= compacted
        });
        self.records.reverse();
    }

    /// Adds the built-in znodes, and counts the children of each znode.
    pub fn complete_tree(&mut self) {
        for (path, node) in builtin_znodes() {
            self.znodes.entry(path.into()).or_insert(node);
        }
        let mut children = BTreeMap::<Box<str>, u32>::new();
        for parent in self
            .znodes
            .keys()
            .filter(|path| ***path != *"/")
            .filter_map(|path| parent_of(path).ok())
        {
            *children.entry(parent.into()).or_default() += 1;
        }
        for (path, node) in &mut self.znodes {
            node.children = children.get(path).copied().unwrap_or_default();
            node.until = expiry_of(LogTime(0), node, node.children);
        }
    }

    /// The live keys, in order. Call [`Self::compact`] before.
    pub fn live(&self) -> impl Iterator<Item = &Record> {
        let indexes = 0..self.records.len();
        indexes.filter(move |&at| self.is_live(at)).map(move |at| &self.records[at])
    }

    fn is_live(&self, at: usize) -> bool {
        let record = &self.records[at];
        !record.is_tombstone()
            && self.records.get(at + 1).is_none_or(|next| next.key() != record.key())
    }

    /// Detaches keys from leases that do not exist, and returns the number of these keys. Call
    /// [`Self::compact`] before.
    pub fn release_orphans(&mut self) -> u64 {
        let mut released = 0;
        for at in 0..self.records.len() {
            let (meta, tail, value) = self.records[at].parts();
            if meta.owner != SessionId(0)
                && !self.leases.contains_key(&meta.owner)
                && self.is_live(at)
            {
                let meta = Meta { owner: SessionId(0), ..meta };
                self.records[at] = Record::new(self.records[at].key(), meta, tail, value);
                released += 1;
            }
        }
        released
    }
}

impl Machine {
    /// Builds a state from imported data. Fails if a live key refers to a lease that does not
    /// exist.
    pub fn import(mut import: Import) -> Result<Self, Rejection> {
        if import.cluster == 0 || import.position.index.0 == 0 || import.position.term.0 == 0 {
            return Err(Rejection::invalid("specify the cluster id and the log position"));
        }
        if import.compacted > import.revision || import.revision.0 >= 1 << 53 {
            return Err(Rejection::invalid(
                "the revision must be below 2^53, and not below the compacted one",
            ));
        }

        let mut m = Self::new();
        m.position = import.position;
        m.revision = import.revision;
        m.cluster_version = supported_version();
        m.cluster = import.cluster;
        m.issuer = import.issuer;
        if import.compacted.0 > 0 {
            m.compact_floor = import.compacted.0 as i64;
        }

        for (id, ttl_ms) in std::mem::take(&mut import.leases) {
            m.import_lease(id, ttl_ms)?;
        }
        m.import_objects(&mut import);

        import.compact(import.compacted);
        m.keys = AllKeys::load(&import.records, import.compacted, &[])
            .ok_or_else(|| Rejection::invalid("a key has two versions with the same revision"))?;

        // The history of native objects and the checksum begin with the new cluster.
        m.ring = ChangeRing::load(Vec::new(), m.revision.next());
        m.busy_ring = ChangeRing::busy(m.revision.next());
        m.sums = Checksums::new(m.position.index, 0);

        attach_keys(&mut m).map_err(|_| {
            Rejection::invalid("a key has a lease that does not exist, or a revision in the future")
        })?;
        Ok(m)
    }

    /// Creates the session for an etcd lease.
    fn import_lease(&mut self, id: SessionId, ttl_ms: u64) -> Result<(), Rejection> {
        if id == SessionId(0) {
            return Err(Rejection::invalid("a lease cannot have the id 0"));
        }

        let create = SessionCreate {
            id,
            api: SessionApi::Etcd,
            ttl_ms,
            on_expire: OnExpire::Delete,
            name: Box::default(),
            metadata: Vec::new(),
            secret: None,
        };
        let attrs = SessionAttrs {
            create,
            token: self.position.index.0,
            index: 0,
            created: LogTime(0),
            principal: Box::default(),
            namespace: NamespaceId::DEFAULT,
        };
        self.sessions.set(id, Some(Session::new(attrs)));
        Ok(())
    }

    /// Moves the users, roles and znodes of `import` into the state.
    fn import_objects(&mut self, import: &mut Import) {
        if let Some(access) = import.access.take() {
            self.put_global("", access);
        }
        for (name, user) in std::mem::take(&mut import.users) {
            self.put_global(&name, user);
        }
        for (name, role) in std::mem::take(&mut import.roles) {
            self.put_global(&name, role);
        }

        for (path, node) in std::mem::take(&mut import.znodes) {
            let key = ObjectKey::of::<Znode>(NamespaceId::DEFAULT, path.as_bytes());
            self.objects.set(&key, Some(node.into_object()));
        }
    }

    fn put_global<T: Stored>(&mut self, name: &str, object: T) {
        let key = ObjectKey::of::<T>(NamespaceId::SYSTEM, name.as_bytes());
        self.objects.set(&key, Some(object.into_object()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tables::schema::AccessMode;
    fn record(key: &str, revision: u64, version: u64, owner: u64) -> Record {
        let key = Key::new(Space::Keys, NamespaceId::DEFAULT, key.as_bytes());
        let meta = Meta {
            tombstone: version == 0,
            mod_revision: Revision(revision),
            index: 0,
            create_revision: Revision(if version == 0 { 0 } else { revision + 1 - version }),
            version,
            owner: SessionId(owner),
        };
        Record::new(key.as_bytes(), meta, b"", if version == 0 { b"" } else { b"v" })
    }

    fn user(role: &str) -> User {
        User { password: "$2a$".into(), no_password: false, roles: vec![role.into()], since: 0 }
    }

    fn import(records: Vec<Record>, compacted: u64) -> Result<Machine, Rejection> {
        Machine::import(Import {
            records,
            leases: BTreeMap::from([(SessionId(7), 60_000)]),
            access: Some(Access { mode: AccessMode::On, revision: 9, ..Access::default() }),
            users: BTreeMap::from([("ann".to_owned(), user("reader"))]),
            roles: BTreeMap::from([("reader".to_owned(), Role::default())]),
            znodes: BTreeMap::new(),
            revision: Revision(20),
            compacted: Revision(compacted),
            position: Position { index: Index(20), term: Term(1) },
            cluster: 1,
            issuer: [1; 16],
        })
    }

    #[test]
    fn history_leases_and_revisions_are_kept() {
        let records = vec![
            record("a", 3, 1, 0),
            record("a", 4, 2, 0),
            record("a", 9, 3, 7),
            record("b", 5, 1, 0),
            record("b", 6, 0, 0),
        ];
        let check = |compacted: u64, versions: u64| {
            let machine = import(records.clone(), compacted).unwrap();
            assert_eq!(
                (machine.revision(), machine.compacted()),
                (Revision(20), Revision(compacted))
            );
            assert_eq!(
                (machine.counts().keys, machine.counts().revisions_kept),
                (1, versions),
                "{compacted}"
            );
            assert_eq!(machine.session(SessionId(7)).unwrap().keys, 1);
            assert_eq!((machine.access_mode(), machine.access_revision()), (AccessMode::On, 9));
            assert_eq!((machine.user("ann"), machine.roles().count()), (Some(&user("reader")), 1));
        };
        check(0, 5);
        // The version of `a` at 4 can be read at revisions 4 to 8. Anything before 4 cannot.
        check(4, 4);
        // The deletion of `b` at 6 can still be watched.
        check(6, 3);
        check(7, 2);
        check(9, 1);
    }

    #[test]
    fn keys_with_a_missing_lease_are_detached() {
        let mut import = Import {
            records: vec![record("b", 4, 1, 8), record("a", 3, 1, 8)],
            ..Import::default()
        };
        import.records.push(record("b", 5, 2, 0));
        import.compact(Revision(0));
        assert_eq!((import.release_orphans(), import.release_orphans()), (1, 0));
        assert!(import.live().all(|record| record.meta().owner == SessionId(0)));
    }

    #[test]
    fn inconsistent_input_is_refused() {
        for records in [
            vec![record("a", 3, 1, 0), record("a", 3, 1, 0)],
            vec![record("a", 3, 1, 8)],
            vec![record("a", 21, 1, 0)],
        ] {
            assert!(import(records, 0).is_err());
        }
        assert!(import(Vec::new(), 21).is_err());
    }
}
