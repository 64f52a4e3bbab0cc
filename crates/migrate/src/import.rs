//! Creates the data directory of a new member from the state of an etcd, or from the znodes of a
//! ZooKeeper.
//!
//! - Keys, values, versions, revisions, history, leases, users with their passwords, and roles stay
//!   the same, and the next change gets the next revision.
//! - Lease timers start only when the new member starts serving, each with its full TTL.
//! - A truncated or modified file is rejected, because its hash is wrong.
//! - The result is read back and compared with the source. No member starts with an incomplete
//!   directory.
//!
//! Files without a hash, such as a copy of `member/snap/db`, may lack the newest changes, which are
//! only in that etcd member's log.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use prost::Message as _;
// Uses `ring` because clients wait for these checksums during the cutover, and `sha2` is slower
// without SHA instructions.
use ring::digest::{Context, SHA256};
use tenure_bolt::Reader;
use tenure_bolt::etcd::{self, RevisionId};
use tenure_machine::{
    Access, AccessMode, Import, Index, Key, Kind, Machine, MemberId, Meta, NamespaceId, Permission,
    Position, Range, Record, Revision, Role, SessionId, SnapshotLoader, Space, Span, Term, User,
    Verb, Znode,
};
use tenure_replica::{BackupError, RestoreOptions, create_from_import, read_blocks};
use tenure_wire::etcd::authpb;
use tenure_wire::etcd::mvccpb::{Event, KeyValue, event::EventType};

use tenure_runtime::backup::{self, RestoreError};
use tenure_runtime::driver::disk_fs::FsDisk;
use tenure_runtime::member_id;

/// etcd appends a SHA-256 hash to the pages of a snapshot, whose total size is a multiple of
/// `PAGE_MULTIPLE`.
const HASH_BYTES: u64 = 32;
const PAGE_MULTIPLE: u64 = 512;

#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    #[error("{} cannot be read: {error}", .path.display())]
    Unreadable { path: PathBuf, error: io::Error },
    #[error("{} has no hash at its end: it is incomplete, or it is a copy from a data directory \
        instead of a snapshot", .0.display())]
    NoHash(PathBuf),
    #[error("{} is damaged: its SHA-256 is not the one at its end", .0.display())]
    WrongHash(PathBuf),
    #[error("{}: {error}", .path.display())]
    Damaged { path: PathBuf, error: tenure_bolt::Error },
    #[error("the source sent invalid data: {0}")]
    InvalidData(String),
    #[error("the data in {} differs from the source: {read} there, {written} here", .directory.display())]
    Differs { directory: PathBuf, read: Checksum, written: Checksum },
    #[error(transparent)]
    Directory(#[from] RestoreError),
}

/// The number of keys or znodes, and a SHA-256 over their contents and metadata.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Checksum {
    pub keys: u64,
    pub sha256: [u8; 32],
}

impl std::fmt::Display for Checksum {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} keys, sha256 {}", self.keys, hex::encode(self.sha256))
    }
}

/// Computes a [`Checksum`] of keys, which must be added in order.
pub struct ChecksumBuilder(u64, Context);

impl Default for ChecksumBuilder {
    fn default() -> Self {
        Self(0, Context::new(&SHA256))
    }
}

impl ChecksumBuilder {
    pub fn add(&mut self, key: &KeyValue) {
        self.0 += 1;
        self.1.update(&key.encode_length_delimited_to_vec());
    }

    fn add_node(&mut self, path: &str, node: &Znode) {
        self.0 += 1;
        self.1.update(path.as_bytes());
        self.1.update(&node.to_bytes());
    }

    pub fn finish(self) -> Checksum {
        Checksum {
            keys: self.0,
            sha256: self.1.finish().as_ref().try_into().expect("a SHA-256 has 32 bytes"),
        }
    }
}

/// The state that has been imported so far.
#[derive(Default)]
pub struct ImportedState {
    state: Import,
    /// The newest change: its revision, and its position within the revision.
    newest: RevisionId,
    /// The users and roles that were skipped because Tenure does not allow their names.
    pub skipped: Vec<String>,
    /// The number of keys whose lease does not exist. Such keys never expire, as in etcd.
    pub orphans: u64,
    /// How many members the source had. Zero if that is unknown.
    pub source_members: usize,
}

/// The identity of the new cluster and its first member, and the imported data's checksum.
#[derive(Debug)]
pub struct NewCluster {
    pub member: MemberId,
    pub cluster: u64,
    pub issuer: [u8; 16],
    pub sum: Checksum,
}

/// Checks the hash at the end of an etcd snapshot, and returns the length of the data before it.
pub fn check(file: &mut File, path: &Path) -> Result<u64, ImportError> {
    let unreadable = |error| ImportError::Unreadable { path: path.to_owned(), error };
    let length = file.metadata().map_err(unreadable)?.len();
    if length % PAGE_MULTIPLE != HASH_BYTES {
        return Err(ImportError::NoHash(path.to_owned()));
    }
    let length = length - HASH_BYTES;
    match hash_matches(file, length).map_err(unreadable)? {
        true => Ok(length),
        false => Err(ImportError::WrongHash(path.to_owned())),
    }
}

/// The Tenure cluster that has written a file in etcd's format. `None` for any other file.
pub fn cluster_of(path: &Path) -> Option<u64> {
    let file = File::open(path).ok()?;
    let length = file.metadata().ok()?.len();
    etcd::read_cluster(&mut Reader::open(file, length).ok()?).ok()?
}

/// Reads an etcd snapshot. `path` is used in error messages. If `unhashed` is set, a missing or
/// wrong hash is accepted.
pub fn read(mut file: File, path: &Path, unhashed: bool) -> Result<ImportedState, ImportError> {
    let length = match check(&mut file, path) {
        // Without a valid hash, use the whole file. Any data after the pages is ignored.
        Err(ImportError::NoHash(_) | ImportError::WrongHash(_)) if unhashed => file
            .metadata()
            .map_err(|error| ImportError::Unreadable { path: path.to_owned(), error })?
            .len(),
        checked => checked?,
    };

    let damaged = |error| ImportError::Damaged { path: path.to_owned(), error };
    let mut database = Reader::open(file, length).map_err(damaged)?;
    let mut imported = ImportedState::default();
    let metadata =
        etcd::read(&mut database, |at, is_deletion, key| imported.add(at, is_deletion, &key))
            .map_err(damaged)?;

    let state = &mut imported.state;
    for lease in metadata.leases {
        let ttl_ms = (lease.ttl.max(1) as u64).saturating_mul(1000);
        state.leases.insert(SessionId(lease.id as u64), ttl_ms);
    }

    // A compaction may have removed the newest changes, if they were deletions.
    let compacted = metadata.compacted.unwrap_or(0);
    state.revision = state.revision.max(Revision(compacted.max(1)));
    // Keep the Raft index increasing too, because clients may compare it with indexes from etcd.
    let index = Index(metadata.index.max(state.revision.0));
    state.position = Position { index, term: Term(metadata.term.max(1)) };
    state.compact(Revision(compacted));
    imported.take_access(metadata.access);

    let count = |_: &[u8], _: &[u8]| {
        imported.source_members += 1;
        Ok(())
    };
    database.for_each(b"members", count).map_err(damaged)?;
    Ok(imported)
}

/// Validates the name of a user or a role. The error is the escaped name.
fn name_of(name: &[u8]) -> Result<String, String> {
    match std::str::from_utf8(name) {
        Ok(text) if (1..=255).contains(&text.len()) && !text.contains(char::is_control) => {
            Ok(text.to_owned())
        }
        _ => Err(name.escape_ascii().to_string()),
    }
}

fn user_of(user: &authpb::User) -> User {
    let mut roles: Vec<Box<str>> = user.roles.iter().map(|role| role.as_str().into()).collect();
    roles.sort();
    User {
        password: String::from_utf8_lossy(&user.password).into(),
        no_password: user.options.is_some_and(|options| options.no_password),
        roles,
        since: 0,
    }
}

fn role_of(role: &authpb::Role) -> Role {
    let right = |permission: &authpb::Permission| {
        use authpb::permission::Type;
        let verbs = match Type::try_from(permission.perm_type) {
            Ok(Type::Read) => Verb::Read as u8,
            Ok(Type::Write) => Verb::Write as u8,
            Ok(Type::Readwrite) => Verb::Read as u8 | Verb::Write as u8,
            // An unknown permission type from a later etcd release grants nothing.
            Err(_) => 0,
        };
        Permission {
            namespace: NamespaceId::DEFAULT,
            kind: Kind::Keys,
            key: permission.key[..].into(),
            range_end: permission.range_end[..].into(),
            verbs,
        }
    };
    Role { permissions: role.key_permission.iter().map(right).collect() }
}

fn hash_matches(file: &mut File, length: u64) -> io::Result<bool> {
    file.seek(SeekFrom::Start(0))?;
    let mut sum = Context::new(&SHA256);
    let mut chunk = vec![0; 1 << 20];
    let mut left = length;
    while left > 0 {
        let wanted = left.min(chunk.len() as u64) as usize;
        file.read_exact(&mut chunk[..wanted])?;
        sum.update(&chunk[..wanted]);
        left -= wanted as u64;
    }
    let mut hash = [0; HASH_BYTES as usize];
    file.read_exact(&mut hash)?;
    Ok(hash == sum.finish().as_ref())
}

impl ImportedState {
    /// Imports the znodes of a ZooKeeper, by path. A zxid becomes a revision.
    pub fn of_nodes(nodes: BTreeMap<Box<str>, Znode>, zxid: u64) -> Self {
        let revision = Revision(zxid.max(1));
        let position = Position { index: Index(revision.0), term: Term(1) };
        let mut state = Import { znodes: nodes, revision, position, ..Import::default() };
        state.complete_tree();
        Self { state, ..Self::default() }
    }

    fn take_access(&mut self, access: etcd::Access) {
        if access.revision == 0 && access.users.is_empty() {
            return;
        }
        let mode = if access.enabled { AccessMode::On } else { AccessMode::Off };
        self.state.access =
            Some(Access { mode, revision: access.revision.max(1), ..Access::default() });
        for user in &access.users {
            match name_of(&user.name) {
                Ok(name) => drop(self.state.users.insert(name, user_of(user))),
                Err(name) => self.skipped.push(format!("user {name}")),
            }
        }
        for role in &access.roles {
            match name_of(&role.name) {
                Ok(name) => drop(self.state.roles.insert(name, role_of(role))),
                Err(name) => self.skipped.push(format!("role {name}")),
            }
        }
    }

    pub fn users(&self) -> usize {
        self.state.users.len()
    }

    /// The auth revision, which increases with each change of users or roles. It starts at 1, as in
    /// etcd.
    pub fn access_revision(&self) -> u64 {
        self.state.access.as_ref().map_or(1, |access| access.revision)
    }

    pub fn revision(&self) -> u64 {
        self.state.revision.0
    }

    pub fn compacted(&self) -> u64 {
        self.state.compacted.0
    }

    pub fn leases(&self) -> usize {
        self.state.leases.len()
    }

    /// The number of versions of all keys in the history.
    pub fn versions(&self) -> usize {
        self.state.records.len()
    }

    /// Adds the changes of a watch, which must come in order and without a gap.
    pub fn follow(&mut self, events: &[Event]) -> Result<(), ImportError> {
        for event in events {
            let key = event
                .kv
                .as_ref()
                .ok_or_else(|| ImportError::InvalidData("a change without its key".to_owned()))?;
            let revision = key.mod_revision as u64;
            let index = if revision == self.newest.revision { self.newest.sub + 1 } else { 0 };
            let is_deletion = event.r#type == EventType::Delete as i32;
            self.add(RevisionId { revision, sub: index }, is_deletion, key)
                .map_err(ImportError::InvalidData)?;
        }
        Ok(())
    }

    /// Replaces the leases. Their times to live are in seconds.
    pub fn set_leases(&mut self, leases: impl IntoIterator<Item = (i64, i64)>) {
        let in_ms = |(id, ttl): (i64, i64)| {
            (SessionId(id as u64), (ttl.max(1) as u64).saturating_mul(1000))
        };
        self.state.leases = leases.into_iter().map(in_ms).collect();
    }

    /// Compacts the imported history up to the revision that the source etcd has compacted.
    pub fn compact(&mut self, to: u64) {
        self.state.compact(Revision(to));
    }

    /// Adds one change of a key from etcd's history. Changes must arrive in order.
    fn add(&mut self, at: RevisionId, is_deletion: bool, key: &KeyValue) -> Result<(), String> {
        if at <= self.newest {
            return Err(format!(
                "revision {} comes after revision {}",
                at.revision, self.newest.revision
            ));
        }
        self.newest = at;
        self.state.revision = Revision(at.revision);

        // `etcdutl snapshot restore --bump-revision` leaves an empty key.
        if key.key.is_empty() {
            return Ok(());
        }

        let number =
            |n: i64| u64::try_from(n).map_err(|_| "a key has a negative revision".to_owned());
        let index =
            u32::try_from(at.sub).map_err(|_| "a revision has too many changes".to_owned())?;
        let mut meta = Meta {
            tombstone: is_deletion,
            mod_revision: Revision(at.revision),
            index,
            ..Meta::default()
        };
        if !is_deletion {
            meta.create_revision = Revision(number(key.create_revision)?);
            meta.version = number(key.version)?;
            meta.owner = SessionId(key.lease as u64);
        }

        let name = Key::new(Space::Keys, NamespaceId::DEFAULT, &key.key);
        let value: &[u8] = if is_deletion { b"" } else { &key.value };
        self.state.records.push(Record::new(name.as_bytes(), meta, b"", value));
        Ok(())
    }

    /// Sorts the records and detaches keys from missing leases. Call this before [`Self::sum`].
    pub fn finalize(&mut self) {
        self.state.compact(Revision(0));
        self.orphans = self.state.release_orphans();
    }

    /// The checksum of the current keys and znodes.
    pub fn sum(&self) -> Checksum {
        sum(self.state.live(), self.state.znodes.iter().map(|(path, node)| (&**path, node)))
    }

    /// A key in the form in which it is imported: without its lease, if that lease does not exist.
    pub fn as_imported(&self, mut key: KeyValue) -> KeyValue {
        if !self.state.leases.contains_key(&SessionId(key.lease as u64)) {
            key.lease = 0;
        }
        key
    }

    /// The state of a new cluster, with new ids. Call [`Self::finalize`] first.
    pub fn into_machine(mut self) -> Result<Machine, ImportError> {
        (self.state.cluster, self.state.issuer) = (backup::cluster_id()?, backup::random()?);
        self.state.position.index = self.state.position.index.max(Index(self.state.revision.0));
        Machine::import(self.state).map_err(|error| ImportError::InvalidData(error.to_string()))
    }

    /// Creates the data directory for the first member of a new cluster. Call [`Self::finalize`]
    /// first.
    pub fn create_cluster(
        self,
        data_dir: &Path,
        name: &str,
        cluster_token: &str,
    ) -> Result<NewCluster, ImportError> {
        backup::check_empty(data_dir)?;
        let read = self.sum();
        let storage = backup::random()?;

        let mut machine = self.into_machine()?;
        let cluster = machine.cluster();
        let issuer = machine.issuer();
        let index = machine.position().index.0;
        let member = member_id(name, cluster_token);
        let restore = RestoreOptions {
            voters: 1,
            awaits_resume: false,
            member,
            name: name.to_owned(),
            cluster_token: cluster_token.to_owned(),
            revision: machine.revision(),
            identity: None,
            storage,
        };

        let mut directory = FsDisk::open(data_dir, true).map_err(RestoreError::from)?;
        create_from_import(&mut directory, &mut machine, &restore).map_err(RestoreError::Backup)?;
        directory.make_private();

        // Read the result back, and compare it with the source. Free the state first, so that it is
        // not in memory twice.
        drop(machine);
        let loaded = load(&mut directory, &format!("snapshot-{index:016x}"));
        let written = sum_of(&loaded.map_err(RestoreError::Backup)?);
        if written != read {
            return Err(ImportError::Differs { directory: data_dir.to_owned(), read, written });
        }
        Ok(NewCluster { member, cluster, issuer, sum: written })
    }
}

/// Reads a snapshot back. Unlike [`backup::read`], this spends no time on a hash of the file.
fn load(directory: &mut FsDisk, file: &str) -> Result<Machine, BackupError> {
    let mut loader = SnapshotLoader::new();
    read_blocks(directory, file, |_, block| loader.push(block).map_err(|error| error.to_string()))?;
    loader.finish().map_err(|error| BackupError::Damaged {
        file: file.to_owned(),
        offset: 0,
        reason: error.to_string(),
    })
}

fn sum_of(machine: &Machine) -> Checksum {
    let span = Span {
        // Keys are never empty, so this is the smallest key.
        start: Key::new(Space::Keys, NamespaceId::DEFAULT, &[0]),
        end: Some(Key::end_of(Space::Keys, NamespaceId::DEFAULT)),
    };
    let all = machine.range(&Range::of(span)).map(|reply| reply.records).unwrap_or_default();
    let root = machine.znode("/", &[], 0).ok().map(|node| ("/", &**node));
    sum(all.iter(), root.into_iter().chain(machine.znodes_below("/")))
}

fn sum<'r>(
    records: impl Iterator<Item = &'r Record>,
    nodes: impl Iterator<Item = (&'r str, &'r Znode)>,
) -> Checksum {
    let mut sum = ChecksumBuilder::default();
    for record in records {
        let (meta, _, value) = record.parts();
        sum.add(&KeyValue {
            key: Bytes::copy_from_slice(record.name()),
            create_revision: meta.create_revision.0 as i64,
            mod_revision: meta.mod_revision.0 as i64,
            version: meta.version as i64,
            value: Bytes::copy_from_slice(value),
            lease: meta.owner.0 as i64,
        });
    }
    nodes.for_each(|(path, node)| sum.add_node(path, node));
    sum.finish()
}
