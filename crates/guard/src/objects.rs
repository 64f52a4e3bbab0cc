//! Objects in S3 and compatible stores that refuse the write of a stale worker.
//!
//! A worker may be frozen for a minute, lose its lock, wake up and write. No lock service can stop
//! this write: the object has to refuse it. So the first line of a guarded object has the highest
//! fencing token that has written it, and lower tokens are refused.
//!
//! ```
//! use std::sync::Arc;
//! use tenure_guard::files::Token;
//! use tenure_guard::objects::GuardedStore;
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let s3 = Arc::new(object_store::memory::InMemory::new());
//! let token = Token::new(34); // the number in TENURE_TOKEN
//! let store = GuardedStore::new(s3);
//! // From here on, no older worker can write.
//! let mut report = store.open("reports/nightly", token).await?;
//! let last = report.read().await?;
//! report.write([&last[..], b"one line more\n"].concat()).await?;
//! assert!(store.open("reports/nightly", Token::new(33)).await.is_err());
//! # Ok(())
//! # }
//! ```
//!
//! # How it works
//!
//! The first line is `tenure-fence 34 - 17`: the token, its issuer or `-`, and a number that grows
//! with each write. The content follows. Each write names the version that it replaces (`If-Match`
//! with the ETag), and the store refuses the write if the object has changed. The line is part of
//! the content, because an S3 ETag does not depend on metadata. Its last number makes every version
//! different, so that no ETag is used twice.
//!
//! The store may also refuse a write that has succeeded: if its response was lost, the client sends
//! the write again. Or it refuses a write because of a concurrent delete. So after every error the
//! object is read. If it has the new content, the write has succeeded. If nothing has changed, the
//! write is sent again.
//!
//! Some stores ignore these conditions or implement them incorrectly. So the first
//! [`GuardedStore::open`] tests them with the object `tenure-probe` in the same directory, and
//! fails if they do not work.
//!
//! The S3 client of `object_store` needs its feature `aws`, which uses `aws-lc-rs` for TLS. To use
//! `ring` instead, choose the features `aws-base`, `reqwest` and `ring`, give `reqwest` the feature
//! `rustls-no-provider`, and install the provider of `rustls::crypto::ring` at the start.
//!
//! # Limits
//!
//! - All readers must skip the first line. [`GuardedStore::read`] does this.
//! - Programs that write without this guard are not stopped. Deleting an object also deletes its
//!   fence, so write an empty content instead.
//! - One token may write several times. This guard does not order the writes of one worker.
//! - An older worker that writes all the time can prevent a new one from opening the object.
//! - Each write sends the whole object. Put large data into an object with a new name, and store
//!   that name in a guarded object.

use std::fmt;
use std::str::FromStr;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use futures_util::future::join_all;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt as _, PutMode, PutPayload, UpdateVersion};

use crate::files::{InvalidToken, Rejection, Token};

/// The prefix of a guarded object's first line, which holds its fencing token.
const MARK: &str = "tenure-fence ";
/// The object for testing the store, in the directory of the first opened object. It is never
/// deleted.
const PROBE: &str = "tenure-probe";
/// The number of concurrent writes used to test a store's conditional writes. Only one may succeed.
const PROBE_WRITERS: u64 = 8;
/// How often to retry a write that was refused although nothing has changed. S3 refuses writes with
/// status 409 during a delete or another write.
const CONFLICT_RETRIES: u32 = 10;

/// An object that was not read or written, and why.
#[derive(Debug, thiserror::Error)]
#[error("{path}: {problem}")]
pub struct Error {
    /// The object's path.
    pub path: Path,
    /// The cause of the failure.
    pub problem: ObjectProblem,
}

impl Error {
    /// True if a newer token has written. The worker has lost its lock and must stop.
    pub fn is_stale(&self) -> bool {
        matches!(self.problem, ObjectProblem::Refused(Rejection::Stale { .. }))
    }
}

/// Why a guarded object could not be read or written.
#[derive(Debug, thiserror::Error)]
pub enum ObjectProblem {
    /// The token may not write here. Nothing was written.
    #[error(transparent)]
    Refused(#[from] Rejection),
    /// The object's first line has no fencing token.
    #[error(
        "its first line has no fencing token: call `adopt` to guard it, when all its readers can \
         skip that line"
    )]
    NotGuarded,
    /// The object was deleted after this worker had opened it.
    #[error(
        "it was deleted together with its highest token: take the lock again, and open it with the \
         new token"
    )]
    Deleted,
    /// The store does not support reliable conditional writes.
    #[error("this store cannot guard objects: {0}")]
    CannotGuard(&'static str),
    /// The store failed. The write may still take effect, until another write succeeds.
    #[error(transparent)]
    Store(#[from] object_store::Error),
}

/// A store with guarded objects. Clones share the result of the test for conditional writes.
#[derive(Clone, Debug)]
pub struct GuardedStore {
    store: Arc<dyn ObjectStore>,
    /// The form of ETags that this store accepts. Set when the store has passed the test.
    tested: Arc<OnceLock<Etags>>,
}

/// Some stores send ETags in quotes, but do not accept them with quotes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Etags {
    Quoted,
    Bare,
}

/// An object that this worker may write, until a newer worker opens it.
#[derive(Debug)]
pub struct GuardedObject {
    store: GuardedStore,
    etags: Etags,
    path: Path,
    token: Token,
    /// The version that the next write replaces.
    known: ObjectVersion,
}

/// A version of an object. Both fields are `None` if the object does not exist.
#[derive(Clone, Debug, Default)]
struct ObjectVersion {
    version: Option<UpdateVersion>,
    fence: Option<FenceLine>,
}

/// The first line of a guarded object: the highest fencing token and a write counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct FenceLine {
    highest: Token,
    /// The number of writes, so that no two versions are equal.
    writes: u64,
}

/// What to do with an object that has no fence, or a fence from another issuer.
#[derive(Clone, Copy, PartialEq)]
enum Foreign {
    Refuse,
    Adopt,
}

impl GuardedStore {
    /// Creates a guard for the objects in this store. It sends nothing before the first object is
    /// opened.
    pub fn new(store: Arc<dyn ObjectStore>) -> Self {
        Self { store, tested: Arc::default() }
    }

    /// Opens an object for this worker, and refuses all older tokens from now on. Creates the
    /// object if it does not exist.
    pub async fn open(&self, path: impl Into<Path>, token: Token) -> Result<GuardedObject, Error> {
        let path = path.into();
        self.open_as(&path, token, Foreign::Refuse).await.map_err(|problem| Error { path, problem })
    }

    /// Like [`open`](Self::open), for an object without a guard, or with a token from another
    /// issuer.
    ///
    /// The content stays, but gets a new first line that all readers must skip. Make sure that no
    /// worker still writes the object without a token, or with a token from the old issuer.
    pub async fn adopt(&self, path: impl Into<Path>, token: Token) -> Result<GuardedObject, Error> {
        let path = path.into();
        self.open_as(&path, token, Foreign::Adopt).await.map_err(|problem| Error { path, problem })
    }

    /// The content of an object, for readers without a token. It is empty if the object does not
    /// exist.
    pub async fn read(&self, path: impl Into<Path>) -> Result<Bytes, Error> {
        let path = path.into();
        match self.get_version(&path).await {
            Ok((_, content)) => Ok(content),
            Err(problem) => Err(Error { path, problem: problem.into() }),
        }
    }

    /// Opens an object, and raises its fence (the highest token that has written it) to `token`.
    /// `foreign` says what to do with an object that has no fence, or one from another issuer.
    async fn open_as(
        &self,
        path: &Path,
        token: Token,
        foreign: Foreign,
    ) -> Result<GuardedObject, ObjectProblem> {
        // The store is tested on first use.
        let etags = match self.tested.get() {
            Some(etags) => *etags,
            None => {
                let probe = path.parent().unwrap_or_default().join(PROBE);
                let etags = self.test_conditions(&probe).await?;
                *self.tested.get_or_init(|| etags)
            }
        };

        // Refuse a stale token. An object with a version but no fence was written without a guard.
        let (known, mut content) = self.get_version(path).await?;
        match known.fence.map(|fence| token.check(fence.highest)) {
            Some(Err(Rejection::OtherIssuer { .. })) if foreign == Foreign::Adopt => {}
            Some(checked) => checked?,
            None if known.version.is_some() && foreign == Foreign::Refuse => {
                return Err(ObjectProblem::NotGuarded);
            }
            None => {}
        }

        // Write the content back under this token. If another write comes first, repeat with its
        // content.
        let mut object =
            GuardedObject { store: self.clone(), etags, path: path.clone(), token, known };
        while object.known.fence.is_none_or(|fence| fence.highest != token) {
            match object.put(&content).await {
                Ok(None) => {}
                Ok(Some(newer)) => content = newer,
                // The object was deleted after it was read here. Continue as if it had never
                // existed.
                Err(ObjectProblem::Deleted) => {
                    object.known = ObjectVersion::default();
                    content = Bytes::new();
                }
                Err(problem) => return Err(problem),
            }
        }
        Ok(object)
    }

    /// Reads the object's current version and its content, without the first line that holds the
    /// token.
    async fn get_version(
        &self,
        path: &Path,
    ) -> Result<(ObjectVersion, Bytes), object_store::Error> {
        let found = match self.store.get(path).await {
            Err(object_store::Error::NotFound { .. }) => return Ok(Default::default()),
            found => found?,
        };
        let version =
            UpdateVersion { e_tag: found.meta.e_tag.clone(), version: found.meta.version.clone() };
        let mut content = found.bytes().await?;
        let end = content.iter().position(|byte| *byte == b'\n').unwrap_or(0);
        let fence = std::str::from_utf8(&content[..end]).ok().and_then(|line| line.parse().ok());
        if fence.is_some() {
            content = content.slice(end + 1..);
        }
        Ok((ObjectVersion { version: Some(version), fence }, content))
    }

    /// Replaces the object only if it still has the version `known`.
    async fn replace(
        &self,
        path: &Path,
        known: &ObjectVersion,
        etags: Etags,
        fence: FenceLine,
        content: Bytes,
    ) -> Result<UpdateVersion, object_store::Error> {
        let mode = match known.version.clone() {
            Some(UpdateVersion { e_tag, version }) => PutMode::Update(UpdateVersion {
                e_tag: e_tag.map(|tag| etags.format(&tag)),
                version,
            }),
            None => PutMode::Create,
        };
        let payload = PutPayload::from_iter([Bytes::from(format!("{fence}\n")), content]);
        Ok(self.store.put_opts(path, payload, mode.into()).await?.into())
    }

    /// Tests that this store refuses conflicting writes, and accepts others, by racing writes to
    /// the object `probe`. Returns whether the store wants its ETags with or without quotes.
    async fn test_conditions(&self, probe: &Path) -> Result<Etags, ObjectProblem> {
        let mut etags = Etags::Quoted;
        let mut refusals = 0;
        loop {
            let (known, _) = self.get_version(probe).await?;
            let is_new = known.version.is_none();
            let has_winner = self.race_probe_writes(probe, &known, etags).await?;

            // The test is passed once an existing object was replaced with this form of ETags.
            let (now, content) = self.get_version(probe).await?;
            let is_changed = now.fence != known.fence;
            // Another process may have tested the store concurrently, and written the probe object
            // first. The probe's content shows which form of ETags that process used.
            let is_replaced =
                has_winner || (is_changed && content.starts_with(format!("{etags:?}").as_bytes()));
            if !is_new && is_replaced {
                break;
            }

            // If the store keeps refusing all writes, it may want its ETags without quotes.
            refusals = if is_changed { 0 } else { refusals + 1 };
            match etags {
                _ if refusals < CONFLICT_RETRIES => {}
                _ if is_new => {
                    return Err(ObjectProblem::CannotGuard(
                        "it refuses `If-None-Match` for a new object",
                    ));
                }
                Etags::Quoted => {
                    etags = Etags::Bare;
                    refusals = 0;
                }
                Etags::Bare => {
                    return Err(ObjectProblem::CannotGuard(
                        "it refuses the right ETag in `If-Match`",
                    ));
                }
            }
        }

        // The probe object exists now, so a create-only write must be refused.
        if self.write_probe(probe, &ObjectVersion::default(), etags, 0).await? {
            return Err(ObjectProblem::CannotGuard("it ignores `If-None-Match`"));
        }
        Ok(etags)
    }

    /// Sends concurrent writes that all replace the version `known`, or all create the object.
    /// Returns whether one of them has succeeded, and fails if several have.
    async fn race_probe_writes(
        &self,
        probe: &Path,
        known: &ObjectVersion,
        etags: Etags,
    ) -> Result<bool, ObjectProblem> {
        let writes = (0..PROBE_WRITERS).map(|rival| self.write_probe(probe, known, etags, rival));
        let mut winners = 0;
        for has_won in join_all(writes).await {
            winners += u64::from(has_won?);
        }

        match winners {
            0 => Ok(false),
            1 => Ok(true),
            _ if known.version.is_none() => {
                Err(ObjectProblem::CannotGuard("it ignores `If-None-Match`"))
            }
            _ => Err(ObjectProblem::CannotGuard(
                "several writes with one ETag in `If-Match` succeed",
            )),
        }
    }

    /// Returns true if the probe was written, and false if the write was refused.
    async fn write_probe(
        &self,
        probe: &Path,
        known: &ObjectVersion,
        etags: Etags,
        rival: u64,
    ) -> Result<bool, ObjectProblem> {
        let fence = FenceLine { highest: Token::new(0), writes: known.next() };
        let content = format!("{etags:?}, rival {rival}\n");
        match self.replace(probe, known, etags, fence, content.into()).await {
            Ok(_) => Ok(true),
            Err(error) if is_refusal(&error) => Ok(false),
            Err(
                object_store::Error::NotImplemented { .. }
                | object_store::Error::NotSupported { .. },
            ) => Err(ObjectProblem::CannotGuard("it has no conditional writes")),
            Err(error) => Err(error.into()),
        }
    }
}

impl GuardedObject {
    /// Reads the content. It is empty if there was no write yet.
    pub async fn read(&mut self) -> Result<Bytes, Error> {
        let read = async {
            let (now, content) = self.store.get_version(&self.path).await?;
            self.check(&now)?;
            self.known = now;
            Ok(content)
        };
        read.await.map_err(|problem| Error { path: self.path.clone(), problem })
    }

    /// Replaces the whole content, unless a newer token has written.
    pub async fn write(&mut self, content: impl Into<Bytes>) -> Result<(), Error> {
        let content = content.into();
        loop {
            match self.put(&content).await {
                Ok(None) => return Ok(()),
                // Another write with the same token came first. That is allowed, so try again.
                Ok(Some(_)) => {}
                Err(problem) => return Err(Error { path: self.path.clone(), problem }),
            }
        }
    }

    /// Checks that this worker may replace the current version.
    fn check(&self, now: &ObjectVersion) -> Result<(), ObjectProblem> {
        match now.fence {
            Some(fence) => Ok(self.token.check(fence.highest)?),
            None if now.version.is_some() => Err(ObjectProblem::NotGuarded),
            None => Err(ObjectProblem::Deleted),
        }
    }

    /// Writes the content with a conditional put. If another write with an accepted token came
    /// first, returns the content of that write.
    async fn put(&mut self, content: &Bytes) -> Result<Option<Bytes>, ObjectProblem> {
        let fence = FenceLine { highest: self.token, writes: self.known.next() };
        let mut refusals = 0;
        loop {
            let write =
                self.store.replace(&self.path, &self.known, self.etags, fence, content.clone());
            let error = match write.await {
                Ok(version) => {
                    self.known = ObjectVersion { version: Some(version), fence: Some(fence) };
                    return Ok(None);
                }
                Err(error) => error,
            };

            // The write may have succeeded although its response was lost. So read the object
            // first.
            let Ok((current, current_content)) = self.store.get_version(&self.path).await else {
                return Err(error.into());
            };
            let is_changed = current.fence != self.known.fence
                || current.version.is_some() != self.known.version.is_some();
            if is_changed {
                self.check(&current)?;
                let is_this_write = current.fence == Some(fence) && current_content == content;
                self.known = current;
                return Ok(if is_this_write { None } else { Some(current_content) });
            }

            // Nothing has changed, so a refused write may succeed when it is sent again.
            refusals += 1;
            if !is_refusal(&error) || refusals == CONFLICT_RETRIES {
                return Err(error.into());
            }
        }
    }
}

/// True if the store rejected a conditional write because its precondition failed.
fn is_refusal(error: &object_store::Error) -> bool {
    matches!(
        error,
        object_store::Error::Precondition { .. } | object_store::Error::AlreadyExists { .. }
    )
}

impl ObjectVersion {
    /// The write counter for the object's next version.
    fn next(&self) -> u64 {
        self.fence.map_or(0, |fence| fence.writes) + 1
    }
}

impl Etags {
    /// Formats an ETag as the store expects it. Strips the weak prefix (`W/`), which some stores
    /// send but do not accept.
    fn format(self, etag: &str) -> String {
        let bare = etag.trim_start_matches("W/").trim_matches('"');
        match self {
            Self::Quoted => format!("\"{bare}\""),
            Self::Bare => bare.to_owned(),
        }
    }
}

impl fmt::Display for FenceLine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{MARK}{} {}", self.highest, self.writes)
    }
}

impl FromStr for FenceLine {
    type Err = InvalidToken;

    fn from_str(line: &str) -> Result<Self, InvalidToken> {
        let (highest, writes) =
            line.strip_prefix(MARK).and_then(|rest| rest.rsplit_once(' ')).ok_or(InvalidToken)?;
        Ok(Self { highest: highest.parse()?, writes: writes.parse().map_err(|_| InvalidToken)? })
    }
}
