//! `HashKV`: returns the same hash as etcd for the same history.
//!
//! etcd hashes its table of versions, where the key is the revision and the value is a
//! `mvccpb.KeyValue`. At revision R, if everything up to C is compacted, the hash covers
//! - all versions after C and up to R, including deletions, and
//! - each version up to C that is still the newest of its key at R.
//!
//! So members with equal keys and equal `compact_revision` have equal hashes.
//!
//! After a compaction, etcd keeps the old hash of a revision, which still covers the older history.
//! Tenure only keeps the old hash if a client requested it before the compaction.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use prost::Message as _;
use tenure_machine::{Key, NamespaceId, Record, Rejection, Revision, Space, Span};
use tenure_runtime::call::Status;
use tenure_runtime::driver::handle::View;
use tenure_runtime::{Consistency, Context, lock};
use tenure_wire::etcd::etcdserverpb as pb;
use tenure_wire::etcd::mvccpb;

use crate::errors::{self, from_rejection};
use crate::{encode, failed};

/// How many bytes of history are read at a time while computing a hash.
const SLICE_BYTES: usize = 1 << 20;
/// How often to try hashing. An attempt fails if the history is compacted while it is being read.
const ATTEMPTS: usize = 3;
/// The number of hashes to keep, as in etcd.
const CACHE_SIZE: usize = 10;

/// The most recently returned hashes.
#[derive(Debug, Default)]
pub(crate) struct HashCache(Mutex<VecDeque<KvHash>>);

#[derive(Clone, Copy, Debug)]
struct KvHash {
    revision: i64,
    /// The compaction revision, or -1 before the first compaction, as in etcd.
    compacted: i64,
    sum: u32,
}

impl HashCache {
    fn find(&self, revision: i64) -> Option<KvHash> {
        let hashes = lock(&self.0);
        hashes.iter().find(|hash| hash.revision == revision).copied()
    }

    fn insert(&self, hash: KvHash) {
        let mut hashes = lock(&self.0);
        hashes.retain(|other| other.revision != hash.revision);
        if hashes.len() == CACHE_SIZE {
            hashes.pop_front();
        }
        hashes.push_back(hash);
    }
}

/// Hashes the history up to the requested revision, where 0 means the current one. Starts again if
/// a compaction interrupts it.
pub(crate) async fn hash_kv(
    context: Context,
    request: pb::HashKvRequest,
    cache: Arc<HashCache>,
) -> Result<pb::HashKvResponse, Status> {
    let requested = request.revision;
    for _ in 0..ATTEMPTS {
        let read = |view: &View<'_>| (view.machine.compacted(), view.machine.revision());
        let (compacted, current) = context.query(Consistency::Stale, read).await.map_err(failed)?;
        let to_response = |hash: KvHash| pb::HashKvResponse {
            header: Some(encode::header(&context.identity, current)),
            hash: hash.sum,
            compact_revision: hash.compacted,
            hash_revision: hash.revision,
        };

        // After a compaction, only the cache has the hash that etcd would return. Without a cached
        // hash, the revision of the compaction itself can still be hashed, but no earlier one.
        let is_compacted = requested > 0 && requested <= compacted.0 as i64;
        if let Some(hash) = cache.find(requested).filter(|_| is_compacted) {
            return Ok(to_response(hash));
        }
        if requested > 0 && requested < compacted.0 as i64 {
            return Err(errors::COMPACTED.into());
        }
        if requested > current.0 as i64 {
            return Err(errors::FUTURE_REVISION.into());
        }

        let revision = if requested == 0 { current.0 as i64 } else { requested };
        let Some(sum) = sum(&context, compacted, revision).await? else { continue };

        // etcd reports -1 if nothing has been compacted.
        let compacted = if compacted.0 == 0 { -1 } else { compacted.0 as i64 };
        let hash = KvHash { revision, compacted, sum };
        cache.insert(hash);
        return Ok(to_response(hash));
    }

    Err(errors::COMPACTED.into())
}

fn all_keys() -> Span {
    Span {
        start: Key::new(Space::Keys, NamespaceId::DEFAULT, b""),
        end: Some(Key::end_of(Space::Keys, NamespaceId::DEFAULT)),
    }
}

/// Computes the hash at `revision`. Returns `None` if the history was compacted meanwhile.
async fn sum(context: &Context, compacted: Revision, revision: i64) -> Result<Option<u32>, Status> {
    // etcd starts with the name of the bucket that holds its versions.
    let mut sum = crc32c::crc32c(b"key");
    // In etcd, a negative revision is before all changes.
    let Ok(revision) = u64::try_from(revision) else { return Ok(Some(sum)) };

    // Add the versions that survived the compaction, in revision order.
    if compacted.0 > 0 {
        let Some(mut live) = live_at(context, revision).await? else { return Ok(None) };
        if live.is_empty() {
            // If no keys exist at `revision`, etcd still hashes the versions that existed at the
            // compaction.
            let Some(kept) = live_at(context, compacted.0).await? else { return Ok(None) };
            live = kept;
        }
        live.retain(|record| record.mod_revision() <= compacted);
        live.sort_unstable_by_key(|record| (record.mod_revision(), record.meta().index));
        sum = live.iter().fold(sum, add);
    }

    // Add every change since the compaction, one slice at a time.
    let mut from = compacted.next();
    while from.0 <= revision {
        let read = move |view: &View<'_>| view.machine.changes(&all_keys(), from, SLICE_BYTES);
        let slice = match context.expensive_query(Consistency::Stale, read).await.map_err(failed)? {
            Ok(slice) => slice,
            Err(Rejection::Compacted { .. }) => return Ok(None),
            Err(rejection) => return Err(from_rejection(&rejection)),
        };
        let records = slice.changes.iter().map(|change| &change.record);
        sum = records.take_while(|record| record.mod_revision().0 <= revision).fold(sum, add);
        from = slice.next;
    }

    Ok(Some(sum))
}

/// The keys at a revision. Their records are shared with the state, not copied.
async fn live_at(context: &Context, revision: u64) -> Result<Option<Vec<Record>>, Status> {
    let mut slices =
        context.slices(all_keys(), revision as i64, Consistency::Stale).map_err(failed)?;
    let mut live = Vec::new();
    while let Some(slice) = slices.next().await {
        let slice = match slice {
            Ok(slice) => slice,
            Err(Rejection::Compacted { .. }) => return Ok(None),
            Err(rejection) => return Err(from_rejection(&rejection)),
        };
        live.extend(slice.records);
        if slice.is_last {
            return Ok(Some(live));
        }
    }
    Err(errors::STOPPED.into())
}

/// Adds a row of etcd's table to the checksum.
fn add(sum: u32, record: &Record) -> u32 {
    let (meta, _, value) = record.parts();
    let mut row = Vec::with_capacity(64 + record.name().len() + value.len());
    row.extend_from_slice(&meta.mod_revision.0.to_be_bytes());
    row.push(b'_');
    row.extend_from_slice(&u64::from(meta.index).to_be_bytes());
    let mut kv = mvccpb::KeyValue { key: record.name().to_vec().into(), ..Default::default() };
    if meta.tombstone {
        row.push(b't');
    } else {
        kv.create_revision = meta.create_revision.0 as i64;
        kv.mod_revision = meta.mod_revision.0 as i64;
        kv.version = meta.version as i64;
        kv.value = value.to_vec().into();
        kv.lease = meta.owner.0 as i64;
    }
    row.extend_from_slice(&kv.encode_to_vec());
    crc32c::crc32c_append(sum, &row)
}

#[cfg(test)]
mod tests {
    use tenure_machine::Meta;

    use super::*;

    /// The hash is from etcd 3.7.3 after one `put foo bar`.
    #[test]
    fn hash_of_one_put_matches_etcd() {
        let key = Key::new(Space::Keys, NamespaceId::DEFAULT, b"foo");
        let first = Revision(2);
        let meta =
            Meta { mod_revision: first, create_revision: first, version: 1, ..Meta::default() };
        let record = Record::new(key.as_bytes(), meta, b"", b"bar");
        assert_eq!(add(crc32c::crc32c(b"key"), &record), 3_305_255_506);
    }
}
