//! Versioned configuration: read and follow values.
//!
//! Versions are published and rolled out with the command line or another administrative tool, or
//! with the messages of [`v1`], such as [`v1::ConfigPublishRequest`].
//!
//! A [`Config`] always has a value. If the service is unavailable when the application starts, the
//! value comes from a file with the last good version, or from a default, and is marked as stale.
//! If the application cannot read a new version, it keeps the old value. The file is written
//! atomically, and has a checksum.
//!
//! Changes take a moment to arrive, so a value is not always the newest.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use sha2::{Digest as _, Sha256};
use tenure_wire::tenure::v1;
use tenure_wire::tenure::v1::config_watch_reply::Type;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::primitives::file::NewFile;
use crate::transport::client::{Client, wrong_response_type};
use crate::transport::declare::{either, mirror, setters};
#[cfg(doc)]
use crate::transport::error::Code;
use crate::transport::error::{Error, not_found_as_none};
use crate::transport::stream::ResumableStream;

/// Pause before a refused stream is opened again.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// The first line of a configuration cache file.
const MAGIC: &str = "tenure-config 1";

mirror! {
    /// One version of a key.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    #[non_exhaustive]
    pub struct ConfigVersion from version: v1::ConfigVersion {
        /// The key.
        pub key: String,
        /// The version number. Numbers are never reused.
        pub version: u64,
        /// The content.
        pub content: Bytes = either(version.content, version.content_bytes),
        /// The media type, such as `application/json`.
        pub media_type: String,
        /// The revision at which this version was committed.
        pub revision: u64,
        /// Whether this version is still being rolled out, so that only some instances get it.
        pub candidate: bool,
    }
}

impl ConfigVersion {
    /// The content as text, if it is UTF-8.
    #[must_use]
    pub fn text(&self) -> Option<&str> {
        std::str::from_utf8(&self.content).ok()
    }
}

impl Client {
    /// Reads the current version of a key. Returns `None` if it does not exist.
    ///
    /// ```no_run
    /// # async fn example(client: tenure_client::Client) -> Result<(), tenure_client::Error> {
    /// if let Some(limits) = client.read_config("app/limits").await? {
    ///     println!("version {}: {:?}", limits.version, limits.text());
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// If no member responds.
    pub async fn read_config(
        &self,
        key: impl Into<String>,
    ) -> Result<Option<ConfigVersion>, Error> {
        let reply = self.read(v1::ConfigGetRequest { key: key.into(), ..Default::default() }).await;
        not_found_as_none(reply.map(|reply| reply.version.map(ConfigVersion::from)))
    }

    /// Loads the configuration of an application and keeps it up to date. The last good value is
    /// stored on disk.
    ///
    /// ```no_run
    /// # async fn example(client: tenure_client::Client)
    /// #     -> Result<(), Box<dyn std::error::Error>> {
    /// let limit = client
    ///     .settings("app/limit")
    ///     .instance("web-7")
    ///     .cache("/var/lib/app/limit.config")
    ///     .open(|content| std::str::from_utf8(content).ok()?.trim().parse::<u32>().ok())
    ///     .await?;
    /// println!("{} (stale: {})", limit.get(), limit.is_stale());
    /// # Ok(()) }
    /// ```
    #[must_use = "nothing is followed before .open()"]
    pub fn settings(&self, key: impl Into<String>) -> FollowConfig {
        let request = v1::ConfigWatchRequest { key: key.into(), ..Default::default() };
        FollowConfig {
            client: self.clone(),
            request,
            cache: None,
            default: None,
            startup_timeout: Duration::from_secs(5),
        }
    }

    /// Watches one configuration key, or all keys with a prefix, for the versions that an
    /// application instance should use.
    ///
    /// ```no_run
    /// # async fn example(client: tenure_client::Client) -> Result<(), tenure_client::Error> {
    /// let mut watch = client.watch_config("app/").prefix().open();
    /// loop {
    ///     println!("{:?}", watch.next().await?);
    /// }
    /// # }
    /// ```
    #[must_use = "nothing is followed before .open()"]
    pub fn watch_config(&self, key: impl Into<String>) -> WatchConfig {
        let request = v1::ConfigWatchRequest { key: key.into(), ..Default::default() };
        WatchConfig { client: self.clone(), request }
    }
}

/// A change of a key; see [`ConfigWatch`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ConfigEvent {
    /// A new version that the watching instance should use from now on.
    Put(ConfigVersion),
    /// The key was deleted.
    Deleted(String),
}

/// The settings of a watch; see [`Client::watch_config`].
#[derive(Clone, Debug)]
pub struct WatchConfig {
    client: Client,
    request: v1::ConfigWatchRequest,
}

setters! { impl WatchConfig;
    /// Treats the key as a prefix, and watches all keys that begin with it.
    fn prefix(it) { it.request.prefix = true }

    /// The name of the application instance. Without a name or labels, the watch reports only
    /// current versions, never candidates that are being rolled out.
    fn instance(it, instance: impl Into<String>) { it.request.instance = instance.into() }

    /// Adds a label to the application instance, for roll-outs by label.
    fn label(it, name: &str, value: &str) { it.request.labels.push(format!("{name}={value}")) }
}

impl WatchConfig {
    /// Creates the watch. The first [`ConfigWatch::next`] connects.
    #[must_use]
    pub fn open(self) -> ConfigWatch {
        let Self { client, request } = self;
        ConfigWatch {
            stream: ResumableStream::new(&client, request),
            known: BTreeMap::new(),
            unconfirmed: BTreeSet::new(),
            events: VecDeque::new(),
        }
    }
}

/// Reports the current versions of some keys, and then each change. Reconnects if the connection is
/// lost.
#[derive(Debug)]
pub struct ConfigWatch {
    stream: ResumableStream<v1::ConfigWatchRequest>,
    /// The last reported version and revision of each key, to recognise duplicates after a
    /// reconnect.
    known: BTreeMap<String, (u64, u64)>,
    /// Keys that were known before the stream restarted, and that the new stream has not reported
    /// yet.
    unconfirmed: BTreeSet<String>,
    events: VecDeque<ConfigEvent>,
}

impl ConfigWatch {
    /// Waits for the next event. It may be dropped and called again at any time.
    ///
    /// # Errors
    /// If the service refuses the watch. If members are unavailable, it retries forever.
    pub async fn next(&mut self) -> Result<ConfigEvent, Error> {
        loop {
            if let Some(event) = self.events.pop_front() {
                return Ok(event);
            }
            self.advance().await?;
        }
    }

    /// Processes the next message, and returns its type. `None` if the stream was lost or opened.
    async fn advance(&mut self) -> Result<Option<Type>, Error> {
        let was_lost = self.stream.is_lost();
        let reply = self.stream.advance().await?;
        if reply.is_none()
            && was_lost
            && !self.stream.is_lost()
            && self.stream.request.resume.is_empty()
        {
            self.start_resync();
        }
        Ok(reply.map(|reply| self.handle_reply(reply)))
    }

    fn start_resync(&mut self) {
        self.unconfirmed = self.known.keys().cloned().collect();
    }

    fn handle_reply(&mut self, reply: v1::ConfigWatchReply) -> Type {
        let kind = reply.r#type();
        match (kind, reply.version) {
            (Type::Put, Some(version)) => {
                let version = ConfigVersion::from(version);
                let now = (version.version, version.revision);
                self.unconfirmed.remove(&version.key);
                if self.known.insert(version.key.clone(), now) != Some(now) {
                    self.events.push_back(ConfigEvent::Put(version));
                }
            }
            (Type::Deleted, Some(version)) => self.handle_delete(version.key),
            (Type::Reset, _) => self.start_resync(),
            (Type::Synced, _) => std::mem::take(&mut self.unconfirmed)
                .into_iter()
                .for_each(|key| self.handle_delete(key)),
            _ => {}
        }
        kind
    }

    fn handle_delete(&mut self, key: String) {
        self.unconfirmed.remove(&key);
        if self.known.remove(&key).is_some() {
            self.events.push_back(ConfigEvent::Deleted(key));
        }
    }
}

/// The settings of a [`Config`]; see [`Client::settings`].
#[derive(Clone, Debug)]
pub struct FollowConfig {
    client: Client,
    request: v1::ConfigWatchRequest,
    cache: Option<PathBuf>,
    default: Option<Bytes>,
    startup_timeout: Duration,
}

setters! { impl FollowConfig;
    /// The name of this instance. The name determines whether the instance gets a candidate
    /// version, so it must be stable.
    fn instance(it, instance: impl Into<String>) { it.request.instance = instance.into() }

    /// A label of this instance, for roll-outs by label.
    fn label(it, name: &str, value: &str) { it.request.labels.push(format!("{name}={value}")) }

    /// Stores the last good value in this file.
    fn cache(it, file: impl Into<PathBuf>) { it.cache = Some(file.into()) }

    /// Starts with this content, marked as stale, if neither the service nor the disk has a value.
    fn default(it, content: impl Into<Bytes>) { it.default = Some(content.into()) }

    /// How long to wait for the service at the start before using the stored value: 5 s by default.
    fn startup_timeout(it, startup_timeout: Duration) { it.startup_timeout = startup_timeout }
}

impl FollowConfig {
    /// Loads the value from the service, or from the disk if the service does not respond in time.
    /// `read` converts the content into the application's own type, or returns `None` if it is not
    /// valid.
    ///
    /// # Errors
    /// Without a default: [`Error::Unavailable`] if neither has a value, [`Error::Refused`] with
    /// [`Code::NotFound`] if the service does not have the key and nothing is stored.
    pub async fn open<T, R>(self, read: R) -> Result<Config<T>, Error>
    where
        T: Send + Sync + 'static,
        R: Fn(&[u8]) -> Option<T> + Send + Sync + 'static,
    {
        let Self { client, request, cache, default, startup_timeout } = self;

        // The fallback is the last good version on the disk, or else the default.
        let parse = |version: ConfigVersion| Some((read(&version.content)?, version));
        let cached = cache.as_deref().and_then(|file| load(file, &request.key));
        let fallback = cached.and_then(parse).or_else(|| {
            let content = default?;
            parse(ConfigVersion { key: request.key.clone(), content, ..Default::default() })
        });

        let get = v1::ConfigGetRequest {
            key: request.key.clone(),
            instance: request.instance.clone(),
            labels: request.labels.clone(),
            ..Default::default()
        };
        let version = match timeout(startup_timeout, client.read(get)).await {
            Ok(reply) => reply
                .and_then(|reply| reply.version.ok_or_else(|| wrong_response_type("get config"))),
            Err(_) => Err(Error::Unavailable {
                reason: format!("no response within {startup_timeout:?}"),
            }),
        };
        let current =
            version.map(ConfigVersion::from).map(|version| (read(&version.content), version));

        // Prefer the service's version, if it arrived and the application can read it.
        let (value, version, stale) = match (current, fallback) {
            (Ok((Some(value), version)), _) => {
                store(cache.as_deref(), &version);
                (value, version, false)
            }
            (_, Some((value, version))) => (value, version, true),
            (Ok((None, version)), None) => {
                return Err(Error::Protocol(format!(
                    "version {} of `{}` is not valid for this program, and no older one is stored",
                    version.version, version.key
                )));
            }
            (Err(error), None) => return Err(error),
        };

        let (sender, receiver) = watch::channel(ConfigState {
            value: Arc::new(value),
            version: Arc::new(version),
            stale,
        });
        let keeper = keep_updated(WatchConfig { client, request }.open(), read, cache, sender);
        Ok(Config { receiver, _keeper: Arc::new(AbortOnDropHandle::new(tokio::spawn(keeper))) })
    }
}

struct ConfigState<T> {
    value: Arc<T>,
    version: Arc<ConfigVersion>,
    stale: bool,
}

/// A configuration value that is kept up to date. Clones share it. Updates end when the last clone
/// is dropped.
pub struct Config<T> {
    receiver: watch::Receiver<ConfigState<T>>,
    _keeper: Arc<AbortOnDropHandle<()>>,
}

impl<T> Clone for Config<T> {
    fn clone(&self) -> Self {
        Self { receiver: self.receiver.clone(), _keeper: Arc::clone(&self._keeper) }
    }
}

impl<T> std::fmt::Debug for Config<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let current = self.receiver.borrow();
        f.debug_struct("Config")
            .field("key", &current.version.key)
            .field("version", &current.version.version)
            .field("stale", &current.stale)
            .finish()
    }
}

impl<T> Config<T> {
    /// The current value.
    #[must_use]
    pub fn get(&self) -> Arc<T> {
        Arc::clone(&self.receiver.borrow().value)
    }

    /// The version of the current value.
    #[must_use]
    pub fn version(&self) -> Arc<ConfigVersion> {
        Arc::clone(&self.receiver.borrow().version)
    }

    /// Whether the value may be outdated: it was loaded from the disk, the service is unavailable,
    /// or the key was deleted.
    #[must_use]
    pub fn is_stale(&self) -> bool {
        self.receiver.borrow().stale
    }

    /// Waits for a new value, or for a change of [`is_stale`](Self::is_stale).
    pub async fn changed(&mut self) {
        if self.receiver.changed().await.is_err() {
            // The update task has ended, so the value will never change again.
            std::future::pending().await
        }
    }
}

/// Updates the value until the task is aborted.
async fn keep_updated<T, R>(
    mut watch: ConfigWatch,
    read: R,
    cache: Option<PathBuf>,
    sender: watch::Sender<ConfigState<T>>,
) where
    R: Fn(&[u8]) -> Option<T>,
{
    // Whether the application can read the newest version.
    let mut is_valid = true;
    loop {
        let progress = watch.advance().await;

        // The application keeps its value when the key is deleted.
        while let Some(event) = watch.events.pop_front() {
            let ConfigEvent::Put(version) = event else { continue };
            let value = read(&version.content);
            is_valid = value.is_some();
            let Some(value) = value else {
                tracing::warn!(
                    key = version.key,
                    version = version.version,
                    "a new version is not valid for this program, which keeps the old one"
                );
                continue;
            };

            let known = sender.borrow().version.clone();
            if (known.version, known.revision) != (version.version, version.revision) {
                store(cache.as_deref(), &version);
                sender.send_replace(ConfigState {
                    value: Arc::new(value),
                    version: Arc::new(version),
                    stale: false,
                });
            }
        }

        // The value is stale if the stream is lost, or its newest version is deleted or invalid.
        let stale = match &progress {
            // After a reset, the stream reports the current state again, so wait for that.
            Ok(Some(Type::Reset)) => continue,
            Ok(None) if !watch.stream.is_lost() => continue,
            Ok(Some(_)) => watch.known.is_empty() || !is_valid,
            Ok(None) | Err(_) => true,
        };
        sender.send_if_modified(|current| std::mem::replace(&mut current.stale, stale) != stale);

        if let Err(error) = progress {
            // Keep retrying, because the key may exist again later.
            tracing::warn!(%error, key = watch.stream.request.key, "cannot watch a configuration");
            sleep(RETRY_DELAY).await;
        }
    }
}

// ---- The last good value on disk ----

fn store(cache: Option<&Path>, version: &ConfigVersion) {
    let Some(file) = cache else { return };
    if let Err(error) = write(file, version) {
        tracing::warn!(file = %file.display(), %error, "could not store the last good value");
    }
}

fn write(file: &Path, version: &ConfigVersion) -> io::Result<()> {
    let mut text = format!("{MAGIC}\n{}\n{}\n{}\n", version.version, version.revision, version.key)
        .into_bytes();
    text.extend_from_slice(&version.content);
    let mut new = NewFile::create(file)?;
    writeln!(new, "{:x}", Sha256::digest(&text))?;
    new.write_all(&text)?;
    new.commit()
}

/// Returns `None` if the file is missing, damaged or belongs to another key.
fn load(file: &Path, key: &str) -> Option<ConfigVersion> {
    // The first line is the SHA-256 of the rest, in hex.
    const CHECKSUM_LINE_LEN: usize = 65;
    let all = fs::read(file).ok()?;
    let (sum, text) = all.split_at_checked(CHECKSUM_LINE_LEN)?;
    if sum != format!("{:x}\n", Sha256::digest(text)).as_bytes() {
        tracing::warn!(file = %file.display(), "ignoring a stored configuration that is damaged");
        return None;
    }

    let mut parts = text.splitn(5, |&byte| byte == b'\n');
    let mut line = || parts.next().and_then(|part| std::str::from_utf8(part).ok());
    let magic = line()?;
    let version = line()?.parse().ok()?;
    let revision = line()?.parse().ok()?;
    let stored_key = line()?;
    if magic != MAGIC || stored_key != key {
        return None;
    }

    let content = Bytes::copy_from_slice(parts.next()?);
    Some(ConfigVersion { key: key.to_owned(), version, revision, content, ..Default::default() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_value_is_loaded_unless_it_is_damaged() {
        let directory = std::env::temp_dir().join(format!("tenure-config-{}", std::process::id()));
        fs::create_dir_all(&directory).unwrap();
        let file = directory.join("app.config");
        let content = Bytes::from_static(b"a\nb\n\xff");
        let version = ConfigVersion {
            key: "app".into(),
            version: 3,
            revision: 9,
            content,
            ..Default::default()
        };
        assert_eq!(load(&file, "app"), None);
        write(&file, &version).unwrap();
        assert_eq!(load(&file, "app"), Some(version.clone()));
        assert_eq!(load(&file, "other"), None);
        let whole = fs::read(&file).unwrap();
        for offset in [0, 70, whole.len() - 1] {
            let mut damaged = whole.clone();
            damaged[offset] ^= 1;
            fs::write(&file, damaged).unwrap();
            assert_eq!(load(&file, "app"), None, "{offset}");
        }
        fs::write(&file, &whole[..40]).unwrap();
        assert_eq!(load(&file, "app"), None);
        fs::remove_dir_all(&directory).unwrap();
    }
}
