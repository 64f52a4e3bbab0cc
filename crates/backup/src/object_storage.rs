//! The objects of a backup: put, get, list and delete, in a directory or in S3.
//!
//! # Layout of an object
//!
//! 1. Magic (8 bytes), format (u16, little endian), and cipher (1 byte): 0 none, 1 AES-256-GCM.
//! 2. The content. If encrypted: a random salt (32 bytes), the ciphertext and its tag. HKDF-SHA256
//!    derives the object's own key from the salt and the user's key, so the nonce is zero.
//! 3. A CRC32C (u32, little endian) over the object's name and all of the above.
//!
//! The name is also authenticated, so no object can stand in for another. The CRC distinguishes
//! damage from a wrong key.

use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::TryStreamExt as _;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{ObjectStore, ObjectStoreExt as _};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use ring::hkdf::{HKDF_SHA256, Salt};
use ring::hmac;

use crate::Error;
use crate::writer::lock;

/// Why a write to a full store has failed. It becomes the text of the cluster's alarm.
const NO_SPACE: &str = "the storage is full. Enlarge it. If `tenure backup list` shows \
    several bases, you can instead restart `tenure backup run` with a shorter --retention, which \
    deletes the older ones. Do not delete files by hand, because bases share them";
/// How long a store counts as full after such a failure.
const FULL_FOR: Duration = Duration::from_secs(60);

const MAGIC: &[u8; 8] = b"TENUREBK";
const FORMAT: u16 = 1;
const CIPHER_NONE: u8 = 0;
const CIPHER_AES_256_GCM: u8 = 1;
const HEADER_BYTES: usize = 11;
const SALT_BYTES: usize = 32;
const KEY_BYTES_MIN: usize = 32;
/// The time limit of a put, a get or a delete. Objects have a few MiB.
const TIMEOUT: Duration = Duration::from_secs(120);
/// Small objects get less time, so that a connection that hangs is soon replaced.
const SMALL_TIMEOUT: Duration = Duration::from_secs(20);
const SMALL_BYTES: usize = 1 << 20;
const LIST_TIMEOUT: Duration = Duration::from_secs(600);
/// An upload is started a second time after this long, and as long again for each MiB.
const HEDGE_AFTER: Duration = Duration::from_secs(2);
const RETRY_PAUSE: Duration = Duration::from_secs(2);

/// An object in a listing.
pub(crate) struct Listed<'a> {
    /// Without its directory.
    pub(crate) name: &'a str,
    pub(crate) bytes: u64,
    /// In ms since 1970, by the store's clock.
    pub(crate) modified_ms: u64,
}

/// The secret from which the key of each object is derived.
#[derive(Clone, PartialEq, Eq)]
pub struct Key {
    secret: Vec<u8>,
    /// The secrets with which older objects may be encrypted: that of a file with a byte order
    /// mark included the mark.
    older: Vec<Vec<u8>>,
}

impl Key {
    /// Takes the contents of a key file. Whitespace at its ends is ignored.
    ///
    /// # Errors
    /// If it has fewer than 32 bytes.
    pub fn new(file: &[u8]) -> Result<Self, Error> {
        // A key may also be random bytes.
        let text = tenure_text::decode(file);
        let secret = text.as_ref().map_or(file, String::as_bytes).trim_ascii().to_vec();
        if secret.len() < KEY_BYTES_MIN {
            return Err(Error::Setting(format!(
                "the key must have at least {KEY_BYTES_MIN} random characters: `openssl rand -hex \
                 32` prints one"
            )));
        }

        let marked = ["\u{feff}".as_bytes(), &secret].concat();
        let mut older = vec![marked, file.trim_ascii().to_vec()];
        older.retain(|other| *other != secret);
        older.dedup();
        Ok(Self { secret, older })
    }

    fn derive(secret: &[u8], salt: &[u8]) -> (LessSafeKey, Nonce) {
        let secret = Salt::new(HKDF_SHA256, salt).extract(secret);
        let key = secret
            .expand(&[b"tenure backup object"], &AES_256_GCM)
            .expect("one key is not too long");
        (LessSafeKey::new(UnboundKey::from(key)), Nonce::assume_unique_for_key([0; 12]))
    }

    fn decrypt(&self, name: &str, salt: &[u8], sealed: &[u8]) -> Option<Bytes> {
        std::iter::once(&self.secret).chain(&self.older).find_map(|secret| {
            let (key, nonce) = Self::derive(secret, salt);
            let mut bytes = sealed.to_vec();
            let len = key.open_in_place(nonce, Aad::from(name), &mut bytes).ok()?.len();
            Some(Bytes::from(bytes).slice(..len))
        })
    }
}

/// Decides whether an operation fails. It is called before and after each one, with its verb.
pub type FaultHook = Arc<dyn Fn(&str) -> bool + Send + Sync>;

/// A directory or a prefix in a bucket. Cheap to clone.
#[derive(Clone)]
pub struct Store {
    objects: Arc<dyn ObjectStore>,
    /// The same bucket for uploads without a checksum, and whether the last upload needed that.
    without_checksum: Option<(Arc<dyn ObjectStore>, Arc<AtomicBool>)>,
    location: Arc<str>,
    key: Option<Key>,
    /// For a directory: its device and inode when it was opened.
    root: Option<(u64, u64)>,
    /// How long a failed operation is retried, and who learns of its first error.
    patience: (Duration, fn(&Error)),
    hook: Option<FaultHook>,
    /// When a write was last refused for lack of space.
    full_at: Arc<Mutex<Option<Instant>>>,
}

impl Store {
    /// Whether a location is a URL, as opposed to a path.
    pub fn is_url(location: &str) -> bool {
        location.contains("://")
    }

    /// Opens `s3://BUCKET/PREFIX` or a directory. If `creates`, a missing directory is created, for
    /// its owner only.
    ///
    /// # Errors
    /// If the location is invalid. The store itself is not contacted yet.
    pub fn open(location: &str, key: Option<Key>, creates: bool) -> Result<Self, Error> {
        let invalid = |error: &dyn std::fmt::Display| {
            Error::Setting(format!("cannot use {location}: {error}"))
        };

        let mut without_checksum = None;
        let (objects, location): (Arc<dyn ObjectStore>, String) = match location.split_once("://") {
            Some(("s3", rest)) if !rest.is_empty() && !rest.starts_with('/') => {
                let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
                let prefix = Path::parse(prefix).map_err(|error| invalid(&error))?;
                let [checked, plain] =
                    crate::s3::open(bucket).map_err(|error| invalid(&error))?.map(|s3| {
                        Arc::new(PrefixStore::new(s3, prefix.clone())) as Arc<dyn ObjectStore>
                    });
                without_checksum = Some((plain, Arc::default()));
                (checked, location.trim_end_matches('/').to_owned())
            }
            Some(_) => return Err(invalid(&"specify a directory, or s3://BUCKET/PREFIX")),
            None => {
                if creates {
                    let created =
                        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(location);
                    created.map_err(|error| invalid(&error))?;
                }
                let path = std::fs::canonicalize(location).map_err(|error| invalid(&error))?;
                let files =
                    LocalFileSystem::new_with_prefix(&path).map_err(|error| invalid(&error))?;
                (Arc::new(files.with_fsync(true)), path.display().to_string())
            }
        };

        // Remember which directory this is, to notice if its disk is unmounted later.
        let root = if Self::is_url(&location) { None } else { inode_of(&location) };
        Ok(Self {
            objects,
            without_checksum,
            location: location.into(),
            key,
            root,
            patience: (Duration::ZERO, |_| {}),
            hook: None,
            full_at: Arc::default(),
        })
    }

    /// Retries each failed operation for up to `limit`, and passes its first error to `warn`.
    #[must_use]
    pub fn with_retries(self, limit: Duration, warn: fn(&Error)) -> Self {
        Self { patience: (limit, warn), ..self }
    }

    /// A hash to name an object by. With a key, it does not reveal whether a guessed content is
    /// right.
    pub(crate) fn hash(&self, content: &[u8]) -> [u8; 32] {
        let secret = self.key.as_ref().map_or(&[][..], |key| &key.secret);
        let tag = hmac::sign(
            &hmac::Key::new(hmac::HMAC_SHA256, &[b"tenure backup name", secret].concat()),
            content,
        );
        std::array::from_fn(|i| tag.as_ref()[i])
    }

    /// The size of the object for a content.
    pub(crate) fn stored_len(&self, content: &[u8]) -> u64 {
        let cipher = if self.key.is_some() { SALT_BYTES + AES_256_GCM.tag_len() } else { 0 };
        (HEADER_BYTES + cipher + content.len() + 4) as u64
    }

    /// Makes operations fail, before or after they have taken effect. Only for tests.
    #[doc(hidden)]
    #[must_use]
    pub fn with_faults(self, hook: FaultHook) -> Self {
        Self { hook: Some(hook), ..self }
    }

    /// The URL, or the absolute path.
    pub fn location(&self) -> &str {
        &self.location
    }

    /// Stores an object durably. It is either complete or absent.
    pub(crate) async fn put(&self, name: &str, content: &[u8]) -> Result<(), Error> {
        let timeout = if content.len() <= SMALL_BYTES { SMALL_TIMEOUT } else { TIMEOUT };
        let path = Path::from(name);
        let object = Bytes::from(self.seal(name, content)?);
        let put = || self.upload(&path, &object);
        let pause = HEDGE_AFTER * (1 + (content.len() >> 20) as u32);

        // A slow request to S3 usually has a bad connection or server. The first one continues, in
        // case the network itself is slow.
        let hedged = || async {
            let second_put = async {
                tokio::time::sleep(pause).await;
                put().await
            };
            tokio::select! {
                result = put() => result,
                Ok(done) = second_put, if self.root.is_none() => Ok(done),
            }
        };
        self.run("write", name, timeout, hedged).await.map(drop)
    }

    /// Uploads with or without a checksum, whichever the store accepts.
    async fn upload(&self, path: &Path, object: &Bytes) -> object_store::Result<()> {
        let put =
            async |store: &dyn ObjectStore| store.put(path, object.clone().into()).await.map(drop);
        let Some((plain, needs_plain)) = &self.without_checksum else {
            return put(&*self.objects).await;
        };

        let was_plain = needs_plain.load(Ordering::Relaxed);
        let [first, second] =
            if was_plain { [plain, &self.objects] } else { [&self.objects, plain] };
        match put(&**first).await {
            Err(error) if !crate::s3::is_connection_error(&error) => {
                put(&**second).await.map_err(|_| error)?;
                needs_plain.store(!was_plain, Ordering::Relaxed);
                Ok(())
            }
            result => result,
        }
    }

    /// Reads and checks an object.
    pub(crate) async fn get(&self, name: &str) -> Result<Bytes, Error> {
        let read = || async {
            absent_as_none(async { self.objects.get(&name.into()).await?.bytes().await }.await)
        };
        let object = self.run("read", name, TIMEOUT, read).await?;
        self.unseal(name, object.ok_or_else(|| Error::Damaged(format!("{name} is missing")))?)
    }

    /// Deletes an object. It need not exist.
    pub(crate) async fn delete(&self, name: &str) -> Result<(), Error> {
        let delete = || async { absent_as_none(self.objects.delete(&name.into()).await) };
        self.run("delete", name, TIMEOUT, delete).await.map(drop)
    }

    /// Removes the files that killed processes have left halfway through a put, two directories
    /// below `directory`. No listing shows them, but they may contain deleted results.
    pub(crate) async fn remove_unfinished(&self, directory: &str) {
        let is_directory = self.root.is_some();
        if !is_directory {
            return;
        }

        let top = format!("{}/{directory}", self.location);
        let remove = move || {
            let children = |path: std::path::PathBuf| {
                std::fs::read_dir(path).into_iter().flatten().flatten().map(|entry| entry.path())
            };
            for path in children(top.into()).flat_map(children).flat_map(children) {
                // A put writes to NAME#NUMBER first. A recent file may belong to a running put.
                let name = path.file_name().unwrap_or_default().to_string_lossy();
                let is_temporary =
                    name.split_once('#').is_some_and(|(_, number)| number.parse::<u32>().is_ok());
                let age = || path.metadata().ok()?.modified().ok()?.elapsed().ok();
                if is_temporary && age() > Some(TIMEOUT) {
                    let _ = std::fs::remove_file(&path);
                }
            }
        };
        let _ = tokio::task::spawn_blocking(remove).await;
    }

    /// The objects in a directory whose names sort after `after`, in any order. `parse`
    /// returns `None` for the files of other programs.
    pub(crate) async fn list<T>(
        &self,
        directory: &str,
        after: &str,
        parse: impl Fn(Listed<'_>) -> Option<T>,
    ) -> Result<Vec<T>, Error> {
        self.list_at_most(usize::MAX, directory, after, parse).await
    }

    /// Like `list`, but stops after `count` objects. S3 needs a request for each thousand.
    pub(crate) async fn list_at_most<T>(
        &self,
        count: usize,
        directory: &str,
        after: &str,
        parse: impl Fn(Listed<'_>) -> Option<T>,
    ) -> Result<Vec<T>, Error> {
        let prefix = Path::from(directory);
        let offset = Path::from(format!("{directory}/{after}"));

        let list = || {
            // SeaweedFS 4.18 lists nothing if the offset is the directory itself.
            let all = match after {
                "" => self.objects.list(Some(&prefix)),
                _ => self.objects.list_with_offset(Some(&prefix), &offset),
            };
            let found = all.try_filter_map(|object| {
                let listed = Listed {
                    name: object.location.filename().unwrap_or_default(),
                    bytes: object.size,
                    modified_ms: object.last_modified.timestamp_millis().max(0) as u64,
                };
                std::future::ready(Ok(parse(listed)))
            });

            // Give up if the next item takes too long. A directory gets more time, because it may
            // be slow to skip the names before the offset.
            let limit = if self.root.is_some() { LIST_TIMEOUT } else { SMALL_TIMEOUT };
            async move {
                let mut found = std::pin::pin!(found);
                let mut items = Vec::new();
                let stalled = |error| object_store::Error::Generic {
                    store: "listing",
                    source: Box::new(error),
                };
                while items.len() < count
                    && let Some(item) =
                        tokio::time::timeout(limit, found.try_next()).await.map_err(stalled)??
                {
                    items.push(item);
                }
                Ok(items)
            }
        };
        self.run("list", directory, LIST_TIMEOUT, list).await
    }

    /// The names of the directories in a directory, sorted.
    pub(crate) async fn directories(&self, directory: &str) -> Result<Vec<String>, Error> {
        let prefix = Path::from(directory);
        let found = self
            .run("list", directory, SMALL_TIMEOUT, || {
                self.objects.list_with_delimiter(Some(&prefix))
            })
            .await?;
        let mut names: Vec<_> =
            found.common_prefixes.iter().filter_map(Path::filename).map(str::to_owned).collect();
        names.sort();
        Ok(names)
    }

    async fn run<T, F: Future<Output = object_store::Result<T>>>(
        &self,
        verb: &str,
        name: &str,
        timeout: Duration,
        operation: impl Fn() -> F,
    ) -> Result<T, Error> {
        let (limit, warn) = self.patience;
        let mut failed_at = None;
        loop {
            let error = match self.run_once(verb, name, timeout, operation()).await {
                Err(error) if !limit.is_zero() => error,
                result => return result,
            };

            if failed_at.is_none() {
                warn(&error);
            }
            if failed_at.get_or_insert_with(tokio::time::Instant::now).elapsed() >= limit {
                return Err(error);
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Whether the directory is gone, or an empty one has its place. A write would then go to the
    /// disk below a mount point. A disk that was mounted again may have another device number.
    async fn has_vanished(&self) -> bool {
        let Some(root) = self.root else { return false };
        let path = self.location.clone();

        let is_cluster = |entry: std::fs::DirEntry| {
            entry
                .file_name()
                .to_str()
                .is_some_and(|name| name.len() == 16 && u64::from_str_radix(name, 16).is_ok())
        };
        let is_there = move || {
            inode_of(&path) == Some(root)
                || std::fs::read_dir(&*path).is_ok_and(|all| all.flatten().any(is_cluster))
        };
        !tokio::task::spawn_blocking(is_there).await.unwrap_or(false)
    }

    async fn run_once<T>(
        &self,
        verb: &str,
        name: &str,
        timeout: Duration,
        operation: impl Future<Output = object_store::Result<T>>,
    ) -> Result<T, Error> {
        let failed = |reason: String| {
            Error::Unavailable(format!("cannot {verb} {}/{name}: {reason}", self.location))
        };
        let check = || match &self.hook {
            Some(fails) if fails(verb) => Err(failed("a planted fault".to_owned())),
            _ => Ok(()),
        };

        check()?;
        let operation = async {
            if self.has_vanished().await {
                let reason = "the directory has vanished: mount it again, or restart this command";
                return Err(reason.to_owned());
            }
            operation.await.map_err(|error| self.explain(&error))
        };
        let result = tokio::time::timeout(timeout, operation).await;
        check()?;
        let late = |_| {
            failed(self.with_connection_hint(format!("no response within {} s", timeout.as_secs())))
        };
        result.map_err(late)?.map_err(failed)
    }

    /// Describes a failed operation. If the store is full, also says how to make room.
    fn explain(&self, error: &object_store::Error) -> String {
        if crate::s3::is_connection_error(error) {
            return self.with_connection_hint(describe(error));
        }
        if !is_out_of_space(error) {
            return describe(error);
        }
        *lock(&self.full_at) = Some(Instant::now());
        NO_SPACE.to_owned()
    }

    /// The hint comes first, because an alarm has only the start of a long error.
    fn with_connection_hint(&self, reason: String) -> String {
        match crate::s3::connection_hint().filter(|_| self.root.is_none()) {
            Some(hint) => format!("no connection ({hint}): {reason}"),
            None => reason,
        }
    }

    /// Whether the store has lately refused a write for lack of space. Small writes may succeed in
    /// between, so a success proves nothing.
    pub(crate) fn is_full(&self) -> bool {
        lock(&self.full_at).is_some_and(|at| at.elapsed() < FULL_FOR)
    }

    /// Builds an object from its content, in the layout that the module header describes.
    fn seal(&self, name: &str, content: &[u8]) -> Result<Vec<u8>, Error> {
        let mut object = Vec::with_capacity(content.len() + 64);
        let cipher = if self.key.is_some() { CIPHER_AES_256_GCM } else { CIPHER_NONE };
        object.extend([&MAGIC[..], &FORMAT.to_le_bytes(), &[cipher]].concat());

        if let Some(key) = &self.key {
            let mut salt = [0; SALT_BYTES];
            getrandom::fill(&mut salt)
                .map_err(|error| Error::Unavailable(format!("no random numbers: {error}")))?;
            object.extend(salt.iter().chain(content));
            let (key, nonce) = Key::derive(&key.secret, &salt);
            let tag = key.seal_in_place_separate_tag(
                nonce,
                Aad::from(name),
                &mut object[HEADER_BYTES + SALT_BYTES..],
            );
            object.extend(tag.expect("an object is far below the limit of the cipher").as_ref());
        } else {
            object.extend(content);
        }

        object.extend(checksum(name, &object));
        Ok(object)
    }

    /// Checks an object, and returns its content, decrypted if necessary.
    fn unseal(&self, name: &str, object: Bytes) -> Result<Bytes, Error> {
        let is_intact = |(body, crc): &(&[u8], &[u8; 4])| {
            **crc == checksum(name, body) && body.starts_with(MAGIC)
        };
        let body = object.split_last_chunk().filter(is_intact).map(|(body, _)| body);
        let Some((&[.., format_low, format_high, cipher], content)) =
            body.and_then(<[u8]>::split_first_chunk::<HEADER_BYTES>)
        else {
            return Err(Error::Damaged(format!("{name} is damaged: its checksum is wrong")));
        };

        let refuse = |reason: &str| {
            Err(Error::Setting(format!("cannot read {}/{name}: {reason}", self.location)))
        };
        match (u16::from_le_bytes([format_low, format_high]), cipher, &self.key) {
            (FORMAT, CIPHER_NONE, None) => Ok(object.slice_ref(content)),
            // Otherwise anyone who can write to the store could plant a state.
            (FORMAT, CIPHER_NONE, Some(_)) => refuse("it is not encrypted, but --key-file is set"),
            (FORMAT, CIPHER_AES_256_GCM, None) => {
                refuse("it is encrypted, so --key-file is needed")
            }
            (FORMAT, CIPHER_AES_256_GCM, Some(key)) => {
                let (salt, sealed) = content.split_at(SALT_BYTES.min(content.len()));
                let wrong = || refuse("the key in --key-file is wrong, or the object was forged");
                key.decrypt(name, salt, sealed).map_or_else(wrong, Ok)
            }
            _ => refuse("it has the format of a newer release"),
        }
    }
}

fn inode_of(path: &str) -> Option<(u64, u64)> {
    std::fs::metadata(path).ok().map(|metadata| (metadata.dev(), metadata.ino()))
}

fn checksum(name: &str, body: &[u8]) -> [u8; 4] {
    crc32c::crc32c_append(crc32c::crc32c(name.as_bytes()), body).to_le_bytes()
}

fn absent_as_none<T>(result: object_store::Result<T>) -> object_store::Result<Option<T>> {
    match result {
        Err(object_store::Error::NotFound { .. }) => Ok(None),
        result => result.map(Some),
    }
}

/// Whether a volume, or the quota of a user or a bucket, is used up.
fn is_out_of_space(error: &(dyn std::error::Error + 'static)) -> bool {
    use std::io::ErrorKind::{QuotaExceeded, StorageFull};

    let mut causes = std::iter::successors(Some(error), |error| error.source());
    let is_disk_full = causes.any(|cause| {
        let kind = cause.downcast_ref().map(std::io::Error::kind);
        matches!(kind, Some(StorageFull | QuotaExceeded))
    });

    // S3 itself has no limit. These are the error codes of Ceph and MinIO.
    let text = describe(error);
    is_disk_full || text.contains("QuotaExceeded") || text.contains("XMinioStorageFull")
}

/// An error on one line, with its root cause, such as a refused connection.
fn describe(error: &(dyn std::error::Error + 'static)) -> String {
    let text = error.to_string();
    let root =
        std::iter::successors(Some(error), |error| error.source()).last().map(ToString::to_string);
    let root = root.filter(|root| !text.contains(root)).map(|root| format!(": {root}"));
    format!("{text}{}", root.unwrap_or_default()).replace('\n', " ")
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use object_store::memory::InMemory;
    use object_store::throttle::{ThrottleConfig, ThrottledStore};

    use super::*;

    #[test]
    fn a_key_opens_its_backup_however_its_file_was_saved() {
        let typed = "0123456789abcdef".repeat(4);
        let marked = format!("\u{feff}{typed}\r\n");
        let utf16: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let store = |key: Key| Store::open(".", Some(key), false).expect("the directory exists");
        let of_file = |file: &[u8]| store(Key::new(file).expect("it is long enough"));
        let opens = |writer: &Store, reader: &Store| {
            let object = writer.seal("a", b"content").expect("there are random numbers");
            reader.unseal("a", object.into()).is_ok()
        };

        // Earlier releases took the bytes of the file as they were.
        let earlier =
            |file: &[u8]| store(Key { secret: file.trim_ascii().to_vec(), older: Vec::new() });
        for file in [typed.as_bytes(), marked.as_bytes(), &utf16] {
            assert!(opens(&of_file(file), &of_file(typed.as_bytes())));
            assert!(opens(&earlier(file), &of_file(file)));
            assert!(opens(&earlier(marked.as_bytes()), &of_file(file)));
            assert!(!opens(&of_file(&[0xfe; 32]), &of_file(file)));
        }
    }

    #[tokio::test]
    async fn a_hanging_upload_is_repeated_and_a_restore_outlasts_a_failure() {
        let hanging =
            ThrottleConfig { wait_put_per_call: 10 * TIMEOUT, ..ThrottleConfig::default() };
        let objects = Arc::new(ThrottledStore::new(InMemory::new(), hanging));
        let store = Store::open(".", None, false).expect("the directory exists");
        let store = Store { objects: objects.clone(), root: None, ..store };
        let mut put = std::pin::pin!(store.put("a", b"content"));
        assert!(futures_util::FutureExt::now_or_never(&mut put).is_none());
        objects.config_mut(|config| config.wait_put_per_call = Duration::ZERO);
        assert_eq!(put.await, Ok(()));

        let is_down = AtomicBool::new(true);
        let failing =
            store.clone().with_faults(Arc::new(move |_| is_down.swap(false, Ordering::Relaxed)));
        assert_eq!(failing.with_retries(TIMEOUT, |_| {}).get("a").await, Ok("content".into()));
    }
}
