//! Versioned configuration: read and follow values.
//!
//! Versions are published and rolled out with the command line or another administrative tool, or
//! with the messages of [`v1`], such as [`v1::ConfigPublishRequest`].
//!
//! A [`Follower`] of a setting never replaces a good value with a bad one or with its default. If
//! the program refuses a version, or the key is deleted, the value stays and is stale. The last
//! good version can be kept in a file for the next start. That file is written atomically, and has
//! a checksum. The default is only for a key without a version. In an outage, only the file can
//! show that: it then has version 0.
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
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};

use crate::primitives::file::NewFile;
use crate::primitives::follower::{
    Follower, FollowerState, Reader, Source, Update, Watched, follow,
};
use crate::transport::client::{Client, wrong_response_type};
use crate::transport::commands::command_line;
use crate::transport::declare::{either, mirror, setters};
use crate::transport::error::{Code, Error, Problem};
use crate::transport::requests::jitter;
use crate::transport::stream::ResumableStream;

/// How long a start waits for the server if it could use its file.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause before a refused version is parsed again. It doubles up to the limit.
const RECHECK_PAUSE_MIN: Duration = Duration::from_secs(1);
const RECHECK_PAUSE_MAX: Duration = Duration::from_secs(60);
/// The first line of a configuration cache file.
const MAGIC: &str = "tenure-config 1";
const NO_VERSION_MAGIC: &str = "tenure-no-config 1";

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
    /// If no member responds, or the namespace does not exist.
    pub async fn read_config(
        &self,
        key: impl Into<String>,
    ) -> Result<Option<ConfigVersion>, Error> {
        let reply = self.read(v1::ConfigGetRequest { key: key.into(), ..Default::default() }).await;
        match reply {
            Err(error) if error.is_absent() => Ok(None),
            reply => Ok(reply?.version.map(ConfigVersion::from)),
        }
    }

    /// Follows a setting: see [`FollowConfig::open`].
    ///
    /// ```no_run
    /// # async fn example(client: tenure_client::Client) -> Result<(), tenure_client::Error> {
    /// let limit = client
    ///     .settings("app/limit")
    ///     .default("100")
    ///     .cache("/var/lib/app/limit.config")
    ///     .open(|content| match std::str::from_utf8(content)?.trim().parse::<u32>()? {
    ///         0 => Err("the limit must be positive".into()),
    ///         limit => Ok(limit),
    ///     })
    ///     .await?;
    /// println!("{} (stale: {})", limit.get(), limit.is_stale());
    /// # Ok(()) }
    /// ```
    #[must_use = "nothing is followed before .open()"]
    pub fn settings(&self, key: impl Into<String>) -> FollowConfig {
        let instance = rustix::system::uname().nodename().to_string_lossy().into_owned();
        FollowConfig {
            client: self.clone(),
            request: v1::ConfigGetRequest { key: key.into(), instance, ..Default::default() },
            cache: None,
            last_known: None,
            default: None,
            startup_timeout: None,
            rechecks: false,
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

    /// Processes the next message, or opens the stream.
    async fn advance(&mut self) -> Result<(), Error> {
        let was_lost = self.stream.is_lost();
        let reply = self.stream.advance().await?;

        let is_reopened = was_lost && !self.stream.is_lost();
        match reply {
            Some(reply) => self.handle_reply(reply),
            None if is_reopened && self.stream.request.resume.is_empty() => self.start_resync(),
            None => {}
        }
        Ok(())
    }

    fn start_resync(&mut self) {
        self.unconfirmed = self.known.keys().cloned().collect();
    }

    fn handle_reply(&mut self, reply: v1::ConfigWatchReply) {
        match (reply.r#type(), reply.version) {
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
    }

    fn handle_delete(&mut self, key: String) {
        self.unconfirmed.remove(&key);
        if self.known.remove(&key).is_some() {
            self.events.push_back(ConfigEvent::Deleted(key));
        }
    }
}

// ---- Following one setting ----

/// Why a program refuses a version.
type ParseError = Box<dyn std::error::Error + Send + Sync>;
type Parser<T> = dyn Fn(&[u8]) -> Result<T, ParseError> + Send + Sync;

/// The error of a parser that could not judge a version, so nobody should withdraw it.
#[doc(hidden)]
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Unchecked(pub String);

/// A call that follows a setting; see [`Client::settings`].
#[derive(Clone, Debug)]
pub struct FollowConfig {
    client: Client,
    request: v1::ConfigGetRequest,
    cache: Option<PathBuf>,
    last_known: Option<Bytes>,
    default: Option<Bytes>,
    startup_timeout: Option<Duration>,
    rechecks: bool,
}

setters! { impl FollowConfig;
    /// The name of this instance, which decides whether it gets a candidate version. It should
    /// survive a restart. Default: the host's name.
    fn instance(it, instance: impl Into<String>) { it.request.instance = instance.into() }

    /// A label of this instance, for roll-outs by label.
    fn label(it, name: &str, value: &str) { it.request.labels.push(format!("{name}={value}")) }

    /// Stores the last good version in this file, or that the key has none, for the next start.
    fn cache(it, file: impl Into<PathBuf>) { it.cache = Some(file.into()) }

    /// The last good content, for a program that stores it by itself.
    #[doc(hidden)]
    fn last_known(it, content: impl Into<Bytes>) { it.last_known = Some(content.into()) }

    /// Parses a refused version again from time to time, for a parser that depends on more than the
    /// content.
    #[doc(hidden)]
    fn rechecks(it) { it.rechecks = true }

    /// The content for a key without a current version.
    fn default(it, content: impl Into<Bytes>) { it.default = Some(content.into()) }

    /// How long the start tries in an outage. Default: 5 s if it can use its file, and otherwise
    /// the client's timeout.
    fn startup_timeout(it, limit: Duration) { it.startup_timeout = Some(limit) }
}

impl FollowConfig {
    /// Reads the setting, and follows it. `parse` converts and validates the content of each
    /// version, on a thread that may block. If it fails or panics, the version is refused: the
    /// client logs an error, and the value stays and is stale.
    ///
    /// If the start gets no acceptable version from the server, it uses the one in the
    /// [`cache`](Self::cache). Without that, it uses the [`default`](Self::default), but only if
    /// the key has no current version. In an outage, the file must say that.
    ///
    /// # Errors
    /// If neither applies. [`Error::Invalid`] names a refused version, and the command that
    /// withdraws it. Other errors are those of the read, such as an outage or a refused login.
    pub async fn open<T, P>(self, parse: P) -> Result<Follower<T>, Error>
    where
        T: Send + Sync + 'static,
        P: Fn(&[u8]) -> Result<T, ParseError> + Send + Sync + 'static,
    {
        let Self { client, request, cache, last_known, default, startup_timeout, rechecks } = self;
        let stored = cache.as_deref().and_then(|file| load(file, &request.key));
        let had_no_version = stored.as_ref().is_some_and(|stored| stored.version == 0);
        let last_known = last_known.map(|content| ConfigVersion { content, ..Default::default() });
        let stored = stored.filter(|_| !had_no_version).or(last_known);
        let mut setting = Setting {
            client: client.clone(),
            request,
            parse: Arc::new(parse),
            cache,
            newest: None,
            accepted: None,
            rechecks,
            recheck: None,
            has_no_version_in_file: had_no_version,
        };

        let has_fallback = stored.is_some() || (had_no_version && default.is_some());
        let usual_limit = if has_fallback { STARTUP_TIMEOUT } else { client.timeout() };
        let reply = setting.read_first(startup_timeout.unwrap_or(usual_limit)).await;

        let state = setting.start(reply, stored, default).await?;
        Ok(follow(&client, Watched::new(setting), state))
    }
}

/// What the server has for a key.
#[derive(PartialEq)]
enum Published {
    Version(ConfigVersion),
    Nothing,
}

impl Published {
    /// A promotion only clears the flag `candidate`, so that flag does not count.
    fn is(&self, other: &ConfigVersion) -> bool {
        let Self::Version(own) = self else { return false };
        (own.version, own.revision, &own.content) == (other.version, other.revision, &other.content)
    }
}

/// The source of a setting's follower.
struct Setting<T> {
    client: Client,
    request: v1::ConfigGetRequest,
    parse: Arc<Parser<T>>,
    cache: Option<PathBuf>,
    /// The result of the last read, so that each version is parsed and logged once.
    newest: Option<Published>,
    /// The version of the current value. `None` for the default.
    accepted: Option<ConfigVersion>,
    rechecks: bool,
    /// When to parse a refused version again, and the pause before that.
    recheck: Option<(Instant, Duration)>,
    has_no_version_in_file: bool,
}

impl<T: Send + Sync + 'static> Setting<T> {
    /// Reads the key, with retries in an outage.
    async fn read_first(&self, limit: Duration) -> Result<Published, Error> {
        let mut last_error = Error::Unavailable { reason: format!("no response within {limit:?}") };
        let reading = async {
            loop {
                last_error = match self.read(Reader::first(&self.client)).await {
                    Err(error) if self.client.is_outage(&error) => error,
                    reply => return reply,
                };

                // Replicas that were refused together must not return together.
                sleep(Duration::from_millis(50 + u64::from(jitter()))).await;
            }
        };

        let reply = timeout(limit, reading).await;
        reply.unwrap_or(Err(last_error))
    }

    /// Chooses the first value: the server's version, the stored one or the default.
    async fn start(
        &mut self,
        reply: Result<Published, Error>,
        stored: Option<ConfigVersion>,
        default: Option<Bytes>,
    ) -> Result<FollowerState<T>, Error> {
        let key = self.request.key.clone();

        // The cause is the reason why the server's version cannot be used.
        let cause = match &reply {
            Ok(Published::Version(version)) => match self.accept(version).await {
                Ok(value) => {
                    let state = FollowerState::new(value, version.version);
                    self.newest = reply.ok();
                    return Ok(state);
                }
                Err(refusal) => refusal,
            },
            Ok(Published::Nothing) => missing_key(&key),
            Err(error) => error.clone(),
        };
        let is_missing = matches!(reply, Ok(Published::Nothing));
        let was_missing = self.has_no_version_in_file && self.client.is_outage(&cause);
        let may_use_default = is_missing || was_missing;

        let (mut state, fallback) = match (self.restore(stored).await, default) {
            (Some(state), _) => (state, "its last known value"),
            (None, Some(default)) if may_use_default => {
                let value = self.parse(default).await.map_err(|reason| {
                    Error::Invalid(format!("the default of setting `{key}` is not valid: {reason}"))
                })?;
                (FollowerState::new(value, 0), "its default")
            }
            (None, _) => return Err(cause),
        };
        if is_missing && self.accepted.is_none() {
            self.store_no_version().await;
        }

        if reply.is_err() {
            tracing::error!(
                "cannot follow setting `{key}`: {cause}. The program starts with {fallback}, and \
                 the client keeps trying"
            );
            state.failure = Some(cause);
        } else if !is_missing || self.accepted.is_some() {
            tracing::error!("{cause}. The program starts with {fallback}");
            state.refusal = Some(cause);
        }
        self.newest = reply.ok();
        Ok(state)
    }

    /// Returns the stored version's value, unless the program now refuses it.
    async fn restore(&mut self, stored: Option<ConfigVersion>) -> Option<FollowerState<T>> {
        let stored = stored?;
        let value = self.parse(stored.content.clone()).await.inspect_err(|reason| {
            let key = &self.request.key;
            tracing::warn!("the last known value of setting `{key}` is not valid: {reason}");
        });

        let state = FollowerState::new(value.ok()?, stored.version);
        self.accepted = Some(stored);
        Some(state)
    }

    /// Parses a version. It is stored before it is used, so a restart never goes back to an older
    /// one.
    async fn accept(&mut self, version: &ConfigVersion) -> Result<T, Error> {
        self.forget_no_version().await;

        let parsed = self.parse(version.content.clone()).await;
        let previous = self.recheck.take();
        if parsed.is_err() && self.rechecks {
            let pause =
                previous.map_or(RECHECK_PAUSE_MIN, |(_, pause)| RECHECK_PAUSE_MAX.min(pause * 2));
            self.recheck = Some((Instant::now() + pause, pause));
        }
        let value = parsed.map_err(|reason| self.refusal(version, &reason))?;

        let stored = version.clone();
        self.change_file(move |file| write(file, &stored)).await;
        self.accepted = Some(version.clone());
        Ok(value)
    }

    /// Records that the key has no version, unless the file has a value.
    async fn store_no_version(&mut self) {
        let none = ConfigVersion { key: self.request.key.clone(), ..Default::default() };
        self.has_no_version_in_file = true;
        self.change_file(move |file| {
            load(file, &none.key).map_or_else(|| write(file, &none), |_| Ok(()))
        })
        .await;
    }

    /// Removes the file if it says that the key has no version. That is wrong even if the program
    /// refuses the version.
    async fn forget_no_version(&mut self) {
        if !std::mem::take(&mut self.has_no_version_in_file) {
            return;
        }

        let key = self.request.key.clone();
        let remove = move |file: &Path| match load(file, &key) {
            Some(stored) if stored.version == 0 => fs::remove_file(file),
            _ => Ok(()),
        };
        self.change_file(remove).await;
    }

    async fn change_file(&self, change: impl FnOnce(&Path) -> io::Result<()> + Send + 'static) {
        let Some(file) = self.cache.clone() else { return };
        let changing = spawn_blocking(move || {
            if let Err(error) = change(&file) {
                tracing::warn!(file = %file.display(), "could not store the last good value: {error}");
            }
        });

        // This fails only if the runtime is shutting down.
        let _ = changing.await;
    }

    async fn parse(&self, content: Bytes) -> Result<T, ParseError> {
        let parse = Arc::clone(&self.parse);
        spawn_blocking(move || parse(&content)).await?
    }

    fn refusal(&self, version: &ConfigVersion, reason: &ParseError) -> Error {
        let key = &self.request.key;
        let number = version.version.to_string();
        if reason.is::<Unchecked>() {
            return Error::Invalid(format!(
                "cannot check version {number} of setting `{key}`: {reason}"
            ));
        }

        let verb = match version {
            ConfigVersion { candidate: true, .. } => "abort",
            ConfigVersion { version: 1, .. } => "delete",
            _ => "rollback",
        };

        let condition = format!("--if-version {number}");
        let command = command_line(&self.client, &format!("config {verb}"), &[key], &condition);
        Error::Invalid(format!(
            "version {number} of setting `{key}` is refused: {reason}. Withdraw it with `{command}`"
        ))
    }
}

impl<T: Send + Sync + 'static> Source for Setting<T> {
    type Value = T;
    type Reply = Published;

    const KIND: &'static str = "config";
    const NOUN: &'static str = "setting";

    fn name(&self) -> &str {
        &self.request.key
    }

    fn is_due(&self) -> bool {
        self.recheck.is_some_and(|(at, _)| at <= Instant::now())
    }

    async fn read(&self, reader: Reader<'_>) -> Result<Published, Error> {
        let version = match reader.read(self.request.clone()).await {
            Err(error) if error.is_absent() => return Ok(Published::Nothing),
            reply => reply?.version.ok_or_else(|| wrong_response_type("get config"))?,
        };
        Ok(Published::Version(version.into()))
    }

    async fn update(&mut self, published: Published, _: &T) -> Update<T> {
        let is_new = self.newest.as_ref() != Some(&published);
        if is_new {
            self.recheck = None;
        } else if !self.is_due() {
            return Update::Unchanged;
        }

        let update = match (&published, &self.accepted) {
            (_, Some(accepted)) if published.is(accepted) => Update::Kept { refusal: None },
            (Published::Nothing, None) => {
                self.store_no_version().await;
                Update::Kept { refusal: None }
            }
            (Published::Nothing, Some(_)) => {
                let key = &self.request.key;
                tracing::error!("setting `{key}` was deleted. The program keeps its value");
                Update::Kept { refusal: Some(missing_key(key)) }
            }
            (Published::Version(version), _) => match self.accept(version).await {
                Ok(value) => {
                    if !is_new {
                        let (number, key) = (version.version, &version.key);
                        tracing::info!("version {number} of setting `{key}` is accepted now");
                    }
                    Update::Changed { value, version: version.version }
                }
                Err(refusal) => {
                    if is_new {
                        tracing::error!("{refusal}. The program keeps its value");
                    }
                    Update::Kept { refusal: Some(refusal) }
                }
            },
        };
        self.newest = Some(published);
        update
    }
}

fn missing_key(key: &str) -> Error {
    let message = format!("setting `{key}` was deleted, or has never been published");
    Error::Refused(Box::new(Problem { code: Code::NotFound, message, ..Problem::default() }))
}

// ---- The last good value on disk ----

/// A key without a version has a format of its own, so that no reader takes it for an empty value.
fn magic_of(version: u64) -> &'static str {
    if version == 0 { NO_VERSION_MAGIC } else { MAGIC }
}

fn write(file: &Path, version: &ConfigVersion) -> io::Result<()> {
    if is_foreign(file, &version.key)? {
        return Err(io::Error::other(format!(
            "{} is not overwritten, because it does not hold this setting's last known value. Name \
             another file, or remove this one",
            file.display()
        )));
    }

    let magic = magic_of(version.version);
    let mut text = format!("{magic}\n{}\n{}\n{}\n", version.version, version.revision, version.key)
        .into_bytes();
    text.extend_from_slice(&version.content);
    let mut new = NewFile::create(file)?;
    writeln!(new, "{}", hex::encode(Sha256::digest(&text)))?;
    new.write_all(&text)?;
    new.commit()
}

/// Whether the file exists, and is neither empty nor begins with a header for this key.
fn is_foreign(file: &Path, key: &str) -> io::Result<bool> {
    let all = match read_regular(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        all => all?,
    };

    let is_number = |line: &[u8]| !line.is_empty() && line.iter().all(u8::is_ascii_digit);
    let lines: Vec<_> = all.splitn(5, |&byte| byte == b'\n').collect();
    let is_own = matches!(lines[..], [sum, magic, version, revision, rest]
        if sum.len() == 64
            && [MAGIC, NO_VERSION_MAGIC].map(str::as_bytes).contains(&magic)
            && is_number(version)
            && is_number(revision)
            && rest.starts_with(format!("{key}\n").as_bytes()));
    Ok(!is_own && !all.is_empty())
}

/// Refuses a device or a pipe, which might look empty, or never end.
fn read_regular(file: &Path) -> io::Result<Vec<u8>> {
    if !fs::metadata(file)?.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }
    fs::read(file)
}

/// Returns `None` if the file is missing, damaged or belongs to another key.
fn load(file: &Path, key: &str) -> Option<ConfigVersion> {
    // The first line is the SHA-256 of the rest, in hex.
    const CHECKSUM_LINE_LEN: usize = 65;
    let all = read_regular(file).ok()?;
    let (sum, text) = all.split_at_checked(CHECKSUM_LINE_LEN)?;
    if sum != format!("{}\n", hex::encode(Sha256::digest(text))).as_bytes() {
        tracing::warn!(file = %file.display(), "ignoring a stored configuration that is damaged");
        return None;
    }

    let mut parts = text.splitn(5, |&byte| byte == b'\n');
    let mut line = || parts.next().and_then(|part| std::str::from_utf8(part).ok());
    let magic = line()?;
    let version = line()?.parse().ok()?;
    let revision = line()?.parse().ok()?;
    let stored_key = line()?;
    if magic != magic_of(version) || stored_key != key {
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
