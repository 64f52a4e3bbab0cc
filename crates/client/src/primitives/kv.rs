//! Keys: read, write, delete and list them.
//!
//! Each call is a builder that runs when it is awaited. Reads are linearizable, unless `stale` is
//! set. A change with [`LockProof`]s happens only if all of these locks are held under these
//! tokens. The check and the change are one step. In the work of a lock, its
//! [`Fence`](crate::Fence) adds the proof.

use std::time::Duration;

use bytes::Bytes;
use tenure_wire::tenure::v1;
use tenure_wire::tenure::v1::expect::Fact;
use tokio::time::sleep;

use crate::leases::campaign::Term;
use crate::leases::lock::LockGuard;
use crate::once::scope::note_keyless_call;
use crate::transport::client::Client;
use crate::transport::declare::{awaitable, mirror, setters};
use crate::transport::error::{Code, Error, not_found_as_none};
use crate::transport::record::Record;
use crate::transport::requests::jitter;

/// The maximum number of attempts that [`Client::update`] makes.
const UPDATE_TRIES: u64 = 40;

/// Attached to a change to prove that the caller holds a lock. Create it from a [`LockGuard`], or
/// from a name and a token. Shared locks and permits also need the session, which a guard contains.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LockProof {
    /// The name of the lock.
    pub name: String,
    /// The fencing token of the grant.
    pub token: u64,
    /// The session that holds the lock, or 0 if unknown.
    pub session: u64,
}

impl From<&LockGuard> for LockProof {
    fn from(guard: &LockGuard) -> Self {
        Self { name: guard.name().to_owned(), token: guard.token(), session: guard.session().id() }
    }
}

impl From<&Term> for LockProof {
    fn from(term: &Term) -> Self {
        term.lock().into()
    }
}

impl<N: Into<String>> From<(N, u64)> for LockProof {
    fn from((name, token): (N, u64)) -> Self {
        Self { name: name.into(), token, session: 0 }
    }
}

impl<N: Into<String>> From<(N, u64, u64)> for LockProof {
    fn from((name, token, session): (N, u64, u64)) -> Self {
        Self { name: name.into(), token, session }
    }
}

impl From<LockProof> for v1::RequireLock {
    fn from(auth_token: LockProof) -> Self {
        Self { name: auth_token.name, token: auth_token.token, session: auth_token.session }
    }
}

fn revision(header: Option<&v1::Header>) -> u64 {
    header.map_or(0, |header| header.revision)
}

fn replayed(header: Option<&v1::Header>) -> bool {
    header.is_some_and(|header| header.replayed)
}

fn expect(fact: Fact) -> Option<v1::Expect> {
    Some(v1::Expect { fact: Some(fact) })
}

impl Client {
    /// Reads one key. Returns `None` if it does not exist.
    #[must_use = "nothing is read before .await"]
    pub fn get(&self, key: impl Into<Bytes>) -> Get<'_> {
        let request = v1::GetRequest { key_bytes: key.into(), ..Default::default() };
        Get { client: self, request }
    }

    /// Writes one key.
    #[must_use = "nothing is written before .await"]
    pub fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Put<'_> {
        let request = v1::PutRequest {
            key_bytes: key.into(),
            value_bytes: value.into(),
            ..Default::default()
        };
        Put { client: self, request }
    }

    /// Deletes one key, or a range with [`Delete::prefix`] or [`Delete::until`]. Deleting nothing
    /// succeeds.
    #[must_use = "nothing is deleted before .await"]
    pub fn delete(&self, key: impl Into<Bytes>) -> Delete<'_> {
        let request = v1::DeleteRequest { key_bytes: key.into(), ..Default::default() };
        Delete { client: self, request }
    }

    /// Changes a key depending on its current value. `change` gets the record, or `None` if the key
    /// does not exist. It returns the new value, or `None` to leave the key unchanged. If another
    /// caller was faster, it is called again with the new record, so it must have no side effects.
    /// Returns the `mod_revision` of the key, or 0 if it does not exist.
    ///
    /// ```no_run
    /// # async fn example(client: tenure_client::Client) -> Result<(), tenure_client::Error> {
    /// let written = client
    ///     .update("visits", |record| {
    ///         let visits: u64 = record.and_then(|r| r.value_str()?.parse().ok()).unwrap_or(0);
    ///         Some((visits + 1).to_string().into())
    ///     })
    ///     .await?;
    /// println!("written at revision {written}");
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// The errors of [`Client::put`]. [`Code::Conflict`] if other callers were faster forty times:
    /// then take a lock first. After [`Error::Unknown`], the write may have happened.
    pub async fn update(
        &self,
        key: impl Into<Bytes>,
        mut change: impl FnMut(Option<&Record>) -> Option<Bytes>,
    ) -> Result<u64, Error> {
        note_keyless_call("an `update`");

        let key = key.into();
        let mut current = self.get(key.clone()).await?;

        for tries in 1.. {
            let Some(value) = change(current.as_ref()) else { break };
            let put = self.put(key.clone(), value);
            let put = match &current {
                Some(record) => put.expect_mod_revision(record.mod_revision),
                None => put.expect_absent(),
            };

            match put.await {
                Err(Error::Refused(problem))
                    if problem.code == Code::Conflict && tries < UPDATE_TRIES =>
                {
                    current = problem.current;
                }
                done => return done.map(|reply| reply.revision),
            }

            // A random pause of up to 10 ms per try so far spreads out the competing callers.
            sleep(Duration::from_millis(tries * u64::from(jitter()) / 25)).await;
        }
        Ok(current.map_or(0, |record| record.mod_revision))
    }

    /// Lists keys in their order, beginning with this one.
    #[must_use = "nothing is read before .await"]
    pub fn range(&self, from: impl Into<Bytes>) -> Range<'_> {
        let request = v1::RangeRequest { key_bytes: from.into(), ..Default::default() };
        Range { client: self, request }
    }
}

/// A read of one key; see [`Client::get`].
#[derive(Clone, Debug)]
pub struct Get<'a> {
    client: &'a Client,
    request: v1::GetRequest,
}

setters! { impl Get<'_>;
    /// Reads the key as it was at this revision.
    fn at(it, revision: u64) { it.request.revision = Some(revision) }

    /// Allows a stale read from any member, which may lag behind the leader.
    fn stale(it) { it.request.stale = true }
}

impl Get<'_> {
    async fn run(self) -> Result<Option<Record>, Error> {
        not_found_as_none(
            self.client.read_keys(self.request).await.map(|reply| reply.record.map(Record::from)),
        )
    }
}

awaitable!(Get<'a> => Result<Option<Record>, Error>);

/// A write of one key; see [`Client::put`].
#[derive(Clone, Debug)]
pub struct Put<'a> {
    client: &'a Client,
    request: v1::PutRequest,
}

mirror! {
    /// The response to a write.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct PutReply from reply: v1::PutReply {
        /// The revision of the commit, which is the key's new `mod_revision`.
        pub revision: u64 = revision(reply.header.as_ref()),
        /// The previous record, if it was requested and the key existed.
        pub prev: Option<Record>,
        /// Whether this is the remembered response to an earlier attempt of this call, whose
        /// response was lost.
        pub replayed: bool = replayed(reply.header.as_ref()),
    }
}

setters! { impl Put<'_>;
    /// Deletes the key when this session ends.
    fn session(it, session: u64) { it.request.session = session }

    /// Writes only if this lock is held under this token. Otherwise, the call is refused with
    /// [`Code::Fenced`](crate::Code::Fenced).
    fn require_lock(it, proof: impl Into<LockProof>) {
        it.request.require_locks.push(proof.into().into())
    }

    /// Writes only if the key does not exist. Otherwise, the call is refused with
    /// [`Code::Conflict`](crate::Code::Conflict) and the current record.
    fn expect_absent(it) { it.request.expect = expect(Fact::Absent(true)) }

    /// Writes only if the key has this version.
    fn expect_version(it, version: u64) { it.request.expect = expect(Fact::Version(version)) }

    /// Writes only if the last change of the key has this revision.
    fn expect_mod_revision(it, revision: u64) {
        it.request.expect = expect(Fact::ModRevision(revision))
    }

    /// Writes only if the key has this value.
    fn expect_value(it, value: impl Into<Bytes>) {
        it.request.expect = expect(Fact::ValueBytes(value.into()))
    }

    /// Returns the previous record.
    fn prev(it) { it.request.prev = true }
}

impl Put<'_> {
    async fn run(self) -> Result<PutReply, Error> {
        self.client.change(self.request).await.map(PutReply::from)
    }
}

awaitable!(Put<'a> => Result<PutReply, Error>);

/// A deletion; see [`Client::delete`].
#[derive(Clone, Debug)]
pub struct Delete<'a> {
    client: &'a Client,
    request: v1::DeleteRequest,
}

mirror! {
    /// The response to a deletion.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct DeleteReply from reply: v1::DeleteReply {
        /// The revision of the commit, or the current one if nothing was deleted.
        pub revision: u64 = revision(reply.header.as_ref()),
        /// The number of deleted keys.
        pub deleted: u64,
        /// The deleted records, if they were requested.
        pub prev: Vec<Record>,
        /// Whether this is the remembered response to an earlier attempt of this call, whose
        /// response was lost.
        pub replayed: bool = replayed(reply.header.as_ref()),
    }
}

setters! { impl Delete<'_>;
    /// Deletes all keys that begin with the given one, which may be empty.
    fn prefix(it) { it.request.prefix = true }

    /// Deletes the keys from the given key up to, but not including, `end`.
    fn until(it, end: impl Into<Bytes>) { it.request.end_bytes = end.into() }

    /// Deletes only if this lock is held under this token. Otherwise, the call is refused with
    /// [`Code::Fenced`](crate::Code::Fenced).
    fn require_lock(it, proof: impl Into<LockProof>) {
        it.request.require_locks.push(proof.into().into())
    }

    /// Deletes only if the key has this version. Not for ranges.
    fn expect_version(it, version: u64) { it.request.expect = expect(Fact::Version(version)) }

    /// Deletes only if the last change of the key has this revision. Not for ranges.
    fn expect_mod_revision(it, revision: u64) {
        it.request.expect = expect(Fact::ModRevision(revision))
    }

    /// Returns the deleted records.
    fn prev(it) { it.request.prev = true }
}

impl Delete<'_> {
    async fn run(self) -> Result<DeleteReply, Error> {
        self.client.change(self.request).await.map(DeleteReply::from)
    }
}

awaitable!(Delete<'a> => Result<DeleteReply, Error>);

/// A list of keys; see [`Client::range`].
#[derive(Clone, Debug)]
pub struct Range<'a> {
    client: &'a Client,
    /// The full request. The builder methods set the common fields.
    pub request: v1::RangeRequest,
}

mirror! {
    /// One page of keys.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct RangeReply from reply: v1::RangeReply {
        /// The newest revision that this read includes. To miss no change, watch from the next one.
        pub revision: u64 = revision(reply.header.as_ref()),
        /// The keys, in order.
        pub records: Vec<Record>,
        /// The number of keys in the whole range.
        pub count: u64,
        /// The start of the next page. Empty if this is the last one.
        pub next: Bytes,
        /// For a [`stale`](Range::stale) read, an upper bound on the age of the data, not counting
        /// network delay. `None` if unknown, because the member has not reached any peer since it
        /// started. Zero for other reads.
        pub age: Option<Duration> =
            Some(reply.header.map_or(0, |header| header.stale_ms)).filter(|ms| *ms != u64::MAX),
    }
}

setters! { impl Range<'_>;
    /// Lists all keys that begin with the given one.
    fn prefix(it) { it.request.prefix = true }

    /// Lists the keys from the given key up to, but not including, `end`.
    fn until(it, end: impl Into<Bytes>) { it.request.end_bytes = end.into() }

    /// The maximum number of keys per page. Default: 1,000.
    fn limit(it, limit: u32) { it.request.limit = Some(limit) }

    /// Reads the keys as they were at this revision.
    fn at(it, revision: u64) { it.request.revision = Some(revision) }

    /// Omits the values.
    fn keys_only(it) { it.request.keys_only = true }

    /// Returns only the number of keys.
    fn count_only(it) { it.request.count_only = true }

    /// Allows a stale read from any member, which may lag behind the leader.
    fn stale(it) { it.request.stale = true }

    /// Continues after an earlier page. Pass that page's `next`.
    fn resume(it, next: Bytes) { it.request.resume = next }
}

impl Range<'_> {
    /// Reads all pages at the same revision: the requested one, or that of the first page.
    ///
    /// # Errors
    /// The errors of a single page, and [`Code::Compacted`](crate::Code::Compacted) if the revision
    /// is compacted before the last page was read. Without [`Range::at`], it tries five times.
    pub async fn all(self) -> Result<RangeReply, Error> {
        let mut retries = if self.request.revision.is_some() { 0 } else { 4 };
        loop {
            match self.read_pages().await {
                Err(error) if retries > 0 && error.code() == Some(Code::Compacted) => retries -= 1,
                read => return read,
            }
        }
    }

    async fn read_pages(&self) -> Result<RangeReply, Error> {
        let mut whole = self.clone().run().await?;
        // The header has the current revision, even for reads of an older one.
        let at = self.request.revision.unwrap_or(whole.revision);
        while !whole.next.is_empty() {
            let page = self.clone().at(at).resume(whole.next).run().await?;
            whole.records.extend(page.records);
            whole.next = page.next;
        }
        Ok(whole)
    }

    async fn run(self) -> Result<RangeReply, Error> {
        self.client.read_keys(self.request).await.map(RangeReply::from)
    }
}

awaitable!(Range<'a> => Result<RangeReply, Error>);
