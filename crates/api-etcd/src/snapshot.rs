//! `Maintenance.Snapshot`: exports the keys, leases, users and roles of this member as a database
//! file of etcd.
//!
//! The file captures the state at one point in time, while writes continue. It has all versions
//! that are still in the history, with their revisions, so a watch can resume on an etcd that was
//! started from the file. A session that owns keys becomes a lease. Everything that etcd does not
//! have is omitted: native objects and their permissions, remembered requests, and all namespaces
//! except the default one.
//!
//! The first page of the file holds the page count, and keys are sorted by revision. So this module
//! first writes a Tenure snapshot file, and scans it once to find the position and size of each
//! record. Then it reads record by record. Only the positions are kept in memory, and they are
//! charged to the caller's memory budget.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;

use bytes::{Bytes, BytesMut};
use prost::Message as _;
use sha2::{Digest as _, Sha256};
use tenure_bolt::Writer;
use tenure_bolt::etcd::{self, Lease, Metadata, RevisionId};
use tenure_http::pages::ETCD_CLUSTER_VERSION;
use tenure_machine::{
    AccessMode, Kind, NamespaceId, OnExpire, Permission, Record, Role, SessionApi, SessionId,
    SnapshotItem, User,
};
use tenure_runtime::backup::ReadOnlyDisk;
use tenure_runtime::call::{Code, Incoming, Outgoing, Status, frame_message};
use tenure_runtime::limits::memory_budget::MemoryUse;
use tenure_runtime::protobuf::varint_len;
use tenure_runtime::snapshot::{run_blocking, take_snapshot, unreadable};
use tenure_runtime::{Consistency, Context};
use tenure_wire::etcd::authpb;
use tenure_wire::etcd::etcdserverpb as pb;
use tenure_wire::etcd::mvccpb::KeyValue;

/// The size of each message of the snapshot stream, as in etcd.
const MESSAGE_BYTES: usize = 32 << 10;
/// How many bytes of the file are generated at a time.
const CHUNK_BYTES: usize = 256 << 10;

/// Streams the state as an etcd database file, followed by its SHA-256, as etcd does.
pub(crate) async fn send(
    context: Context,
    mut incoming: Incoming,
    outgoing: Outgoing,
) -> Result<(), Status> {
    let Some(message) = incoming.next().await else { return Ok(()) };
    crate::decode::<pb::SnapshotRequest>(message?)?;

    // The export keeps an index entry in memory for each version of a key.
    let versions =
        |view: &tenure_runtime::driver::handle::View<'_>| view.machine.counts().revisions_kept;
    let versions = context.query(Consistency::Stale, versions).await.map_err(crate::failed)?;
    // Reserve memory for extra key versions, because writes continue until the snapshot is taken.
    let bytes = (versions as usize + 1024) * size_of::<RecordIndexEntry>();
    let _permit = outgoing.budget().reserve(MemoryUse::Response, bytes).map_err(|_| {
        let reason = format!(
            "a snapshot needs {bytes} bytes to sort its keys: raise --memory-buffer-limit, \
                or try again"
        );
        Status::new(Code::ResourceExhausted, reason)
    })?;

    let (_, file, _) = take_snapshot(&context, crate::failed).await?;
    let mut export = run_blocking(move || EtcdExport::open(file)).await.map_err(unreadable)?;

    let mut remaining = export.bytes;
    let mut sum = Sha256::new();
    while remaining > 0 {
        // The export and the hash move to a blocking thread, and come back with each chunk.
        let chunk;
        (export, sum, chunk) = run_blocking(move || {
            let chunk = export.chunk()?;
            sum.update(&chunk);
            Ok((export, sum, Bytes::from(chunk)))
        })
        .await
        .map_err(unreadable)?;

        for at in (0..chunk.len()).step_by(MESSAGE_BYTES) {
            let blob = chunk.slice(at..chunk.len().min(at + MESSAGE_BYTES));
            remaining = remaining.saturating_sub(blob.len() as u64);
            send_blob(&outgoing, remaining, blob).await?;
        }
    }

    send_blob(&outgoing, 0, Bytes::copy_from_slice(&sum.finalize())).await
}

async fn send_blob(outgoing: &Outgoing, remaining_bytes: u64, blob: Bytes) -> Result<(), Status> {
    let mut framed = BytesMut::new();
    let version = ETCD_CLUSTER_VERSION.to_owned();
    frame_message(
        &pb::SnapshotResponse { header: None, remaining_bytes, blob, version },
        &mut framed,
    );
    outgoing.send_chunk(framed.freeze()).await
}

/// The position of a key version in Tenure's snapshot file, and its size in the exported etcd file.
struct RecordIndexEntry {
    at: VersionId,
    offset: u64,
    record_bytes: u32,
    /// The size of the `KeyValue` without its lease.
    value_bytes: u32,
    owner: SessionId,
}

/// Identifies a version: its revision, its index within the revision, and whether it is a deletion.
type VersionId = (u64, u32, bool);

/// An etcd database file that is generated chunk by chunk.
struct EtcdExport {
    bytes: u64,
    file: File,
    entries: Vec<RecordIndexEntry>,
    next: usize,
    metadata: Metadata,
    /// Sessions whose keys outlive them. They do not become leases, because an expiring lease
    /// deletes its keys.
    releasing: BTreeSet<SessionId>,
    writer: Writer<Vec<u8>>,
}

impl EtcdExport {
    /// Prepares the export of a Tenure snapshot file, and writes the part before the keys.
    fn open(file: File) -> io::Result<Self> {
        // Scan the snapshot for the positions of its keys, and for its leases, users and roles.
        let mut scan = SnapshotScan::default();
        let blocks = |offset: u64, block: &[u8]| {
            let each = SnapshotItem::for_each(block, |part| scan.add(offset, part));
            each.map_err(|error| error.to_string())
        };
        let source = &mut ReadOnlyDisk::File(file.try_clone()?);
        tenure_replica::read_blocks(source, "the snapshot", blocks).map_err(io::Error::other)?;
        let (entries, metadata, releasing) = scan.finish();

        // The first page states the size of the database, so measure it in a dry run.
        let mut size = Writer::measuring();
        etcd::write_before_keys(&mut size, &metadata.access)?;
        for entry in &entries {
            // A key that outlives its session gets no lease, because etcd would delete it.
            let lease = if releasing.contains(&entry.owner) { SessionId(0) } else { entry.owner };
            let lease_bytes = if lease.0 == 0 { 0 } else { 1 + varint_len(lease.0) };
            size.sized(&entry.name(), entry.value_bytes as usize + lease_bytes)?;
        }
        etcd::write_after_keys(&mut size, &metadata)?;
        let bytes = size.finish()?;

        let mut writer = Writer::new(Vec::new(), bytes)?;
        etcd::write_before_keys(&mut writer, &metadata.access)?;
        Ok(Self { bytes, file, entries, next: 0, metadata, releasing, writer })
    }

    /// The next chunk of the file, or an empty chunk at the end.
    fn chunk(&mut self) -> io::Result<Vec<u8>> {
        while self.next <= self.entries.len() && self.output().len() < CHUNK_BYTES {
            match self.entries.get(self.next) {
                Some(entry) => {
                    let value = self.value(entry)?;
                    self.writer.item(&entry.name(), &value)?;
                }
                None => {
                    etcd::write_after_keys(&mut self.writer, &self.metadata)?;
                    self.writer.finish()?;
                }
            }
            self.next += 1;
        }
        Ok(std::mem::take(self.output()))
    }

    fn output(&mut self) -> &mut Vec<u8> {
        self.writer.out().expect("it writes")
    }

    fn value(&self, entry: &RecordIndexEntry) -> io::Result<Vec<u8>> {
        if entry.record_bytes == 0 {
            return Ok(Vec::new());
        }
        let mut bytes = vec![0; entry.record_bytes as usize];
        self.file.read_exact_at(&mut bytes, entry.offset)?;
        let record = Record::from_bytes(&bytes).filter(|record| version_id(record) == entry.at);
        let record =
            record.ok_or_else(|| io::Error::other("a record has changed since it was checked"))?;
        let owner = if self.releasing.contains(&entry.owner) { SessionId(0) } else { entry.owner };
        Ok(KeyValue { lease: owner.0 as i64, ..key_value(&record) }.encode_to_vec())
    }
}

impl RecordIndexEntry {
    fn name(&self) -> Vec<u8> {
        let (revision, index, is_deletion) = self.at;
        etcd::change_key(RevisionId { revision, sub: index.into() }, is_deletion)
    }
}

fn version_id(record: &Record) -> VersionId {
    let meta = record.meta();
    (meta.mod_revision.0, meta.index, meta.tombstone)
}

/// A record as `KeyValue`, without its lease. For a deletion, etcd only keeps the key.
fn key_value(record: &Record) -> KeyValue {
    let (meta, _, value) = record.parts();
    let key = Bytes::copy_from_slice(record.name());
    if meta.tombstone {
        return KeyValue { key, ..KeyValue::default() };
    }
    KeyValue {
        key,
        create_revision: meta.create_revision.0 as i64,
        mod_revision: meta.mod_revision.0 as i64,
        version: meta.version as i64,
        value: Bytes::copy_from_slice(value),
        lease: 0,
    }
}

fn user_for_etcd(name: String, user: &User) -> authpb::User {
    authpb::User {
        name: name.into(),
        password: Bytes::copy_from_slice(user.password.as_bytes()),
        roles: user.roles.iter().map(ToString::to_string).collect(),
        options: Some(authpb::UserAddOptions { no_password: user.no_password }),
    }
}

/// Converts a role. Only its permissions for keys in the default namespace are kept, because etcd
/// has no other kind.
fn role_for_etcd(name: String, role: &Role) -> authpb::Role {
    let of_keys =
        |right: &&Permission| right.kind == Kind::Keys && right.namespace == NamespaceId::DEFAULT;
    let mut key_permission: Vec<_> =
        role.permissions.iter().filter(of_keys).filter_map(crate::auth::permission).collect();

    // etcd requires the permissions to be sorted.
    key_permission.sort_by(|a, b| (&a.key, &a.range_end).cmp(&(&b.key, &b.range_end)));
    authpb::Role { name: name.into(), key_permission }
}

/// The data collected while scanning the snapshot file.
#[derive(Default)]
struct SnapshotScan {
    entries: Vec<RecordIndexEntry>,
    metadata: Metadata,
    revision: u64,
    owners: BTreeSet<SessionId>,
    releasing: BTreeSet<SessionId>,
}

impl SnapshotScan {
    /// Notes what the export needs from one item of the snapshot block at `offset`.
    fn add(&mut self, offset: u64, part: SnapshotItem) {
        match part {
            SnapshotItem::State { position, revision, compacted, cluster, .. } => {
                self.metadata.cluster = Some(cluster);
                self.metadata.index = position.index.0;
                self.metadata.term = position.term.0;
                self.metadata.compacted = Some(compacted.0).filter(|revision| *revision > 0);
                self.revision = revision.0;
            }
            // Keep only the position and size. The record is read again when it is exported.
            SnapshotItem::Key { at, record } => {
                let owner = record.meta().owner;
                self.owners.insert(owner);
                self.entries.push(RecordIndexEntry {
                    at: version_id(&record),
                    offset: offset + at as u64,
                    record_bytes: record.as_bytes().len() as u32,
                    value_bytes: key_value(&record).encoded_len() as u32,
                    owner,
                });
            }
            SnapshotItem::Access(access) => {
                self.metadata.access.enabled = access.mode == AccessMode::On;
                self.metadata.access.revision = access.revision;
            }
            SnapshotItem::User(name, user) => {
                self.metadata.access.users.push(user_for_etcd(name, &user))
            }
            SnapshotItem::Role(name, role) => {
                self.metadata.access.roles.push(role_for_etcd(name, &role))
            }
            // etcd has no lease whose keys outlive it.
            SnapshotItem::Session { id, on_expire: OnExpire::Release, .. } => {
                self.releasing.insert(id);
            }
            SnapshotItem::Session { id, api, ttl_ms, .. } => {
                // The session of another API only becomes a lease if it owns keys.
                if api == SessionApi::Etcd || self.owners.contains(&id) {
                    let ttl = ttl_ms.div_ceil(1000).max(1) as i64;
                    self.metadata.leases.push(Lease { id: id.0 as i64, ttl, remaining_ttl: 0 });
                }
            }
        }
    }

    fn finish(mut self) -> (Vec<RecordIndexEntry>, Metadata, BTreeSet<SessionId>) {
        self.entries.sort_unstable_by_key(|entry| entry.at);
        // etcd takes its current revision from its newest key change. Tenure's revision may be
        // higher, because changes of native objects advance it too. If so, export a deletion of a
        // nonexistent key at that revision.
        if self.revision > self.entries.last().map_or(1, |entry| entry.at.0) {
            let at = (self.revision, 0, true);
            self.entries.push(RecordIndexEntry {
                at,
                offset: 0,
                record_bytes: 0,
                value_bytes: 0,
                owner: SessionId(0),
            });
        }
        (self.entries, self.metadata, self.releasing)
    }
}
