//! Followers: local copies of a setting, a service's instances or an election's leader.
//!
//! One loop serves all three. It reads the whole value, and then makes short long polls for
//! changes. After any failure, it reads the whole value again, so a restore cannot leave it behind.
//!
//! A poll that is overdue shows that its member has gone silent, and the loop moves to the next
//! one. Only if no member responds is the value stale.

use std::fmt;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use tenure_wire::Method;
use tenure_wire::tenure::v1;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use crate::transport::client::Client;
use crate::transport::clock::millis;
use crate::transport::declare::either;
use crate::transport::error::Error;

/// How long the server holds a poll if nothing changes.
pub(crate) const POLL_WAIT: Duration = Duration::from_secs(2);
/// When a member counts as silent. It leaves time to get a change from another one within 5 s.
const POLL_TIMEOUT: Duration = Duration::from_millis(3_500);
/// For how long reads must fail before the value is stale. An election or a restart takes less.
const STALE_AFTER: Duration = Duration::from_secs(5);
/// The first pause after a failure. It doubles up to a limit for the tries of one read, and to
/// another for the rounds of the loop.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const RETRY_PAUSE_MAX: Duration = Duration::from_millis(500);
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// A value that the client keeps up to date: see [`Client::settings`], [`Client::follow_leader`]
/// and [`Registry::follow`](crate::Registry::follow).
///
/// In an outage, the last value stays. The client logs a warning, and keeps trying. Clones share
/// the value, and its updates end when the last one is dropped.
///
/// ```no_run
/// # async fn example(client: tenure_client::Client) -> Result<(), tenure_client::Error> {
/// let mut billing = client.registry().follow("billing").await?;
/// loop {
///     println!("{} instances", billing.get().instances.len());
///     billing.changed().await;
/// }
/// # }
/// ```
#[must_use = "the value is only followed for as long as its follower exists"]
pub struct Follower<T> {
    state: watch::Receiver<FollowerState<T>>,
    /// The number of changes that `changed` has already reported.
    reported: u64,
    _task: Arc<AbortOnDropHandle<()>>,
}

impl<T> Follower<T> {
    /// The current value. Makes no call.
    #[must_use]
    pub fn get(&self) -> Arc<T> {
        Arc::clone(&self.state.borrow().value)
    }

    /// The version of a setting, the index of a service or the token of a leader. Zero for a
    /// setting's default, and if there is no leader.
    #[must_use]
    pub fn version(&self) -> u64 {
        self.state.borrow().version
    }

    /// Whether the value may not be the newest. [`error`](Self::error) has the reason.
    #[must_use]
    pub fn is_stale(&self) -> bool {
        self.error().is_some()
    }

    /// Why the value is stale: the client cannot read it, the program has refused the newest
    /// version, or the setting was deleted.
    #[must_use]
    pub fn error(&self) -> Option<Error> {
        let state = self.state.borrow();
        state.failure.as_ref().or(state.refusal.as_ref()).cloned()
    }

    /// Waits for a change, and returns the new value. Returns at once if the value has changed
    /// since the start or the last call. Several quick changes may count as one.
    ///
    /// It may be dropped and called again at any time.
    pub async fn changed(&mut self) -> Arc<T> {
        let reported = self.reported;
        let changed = self.state.wait_for(|state| state.changes > reported).await;
        let changed = changed.map(|state| (state.changes, Arc::clone(&state.value)));

        // The task only ends with its runtime, after which the value never changes again.
        let Ok((changes, value)) = changed else { return std::future::pending().await };
        self.reported = changes;
        value
    }
}

impl<T> Clone for Follower<T> {
    fn clone(&self) -> Self {
        Self { state: self.state.clone(), reported: self.reported, _task: Arc::clone(&self._task) }
    }
}

impl<T> fmt::Debug for Follower<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Follower")
            .field("version", &self.version())
            .field("error", &self.error())
            .finish()
    }
}

pub(crate) struct FollowerState<T> {
    pub(crate) value: Arc<T>,
    version: u64,
    changes: u64,
    /// Why the client cannot read the value.
    pub(crate) failure: Option<Error>,
    /// Why the value is not the one that the server has.
    pub(crate) refusal: Option<Error>,
}

impl<T> FollowerState<T> {
    pub(crate) fn new(value: T, version: u64) -> Self {
        Self { value: Arc::new(value), version, changes: 0, failure: None, refusal: None }
    }
}

/// What a read means for the follower.
pub(crate) enum Update<T> {
    Unchanged,
    Changed {
        value: T,
        version: u64,
    },
    /// The value stays. It is stale if there is a refusal.
    Kept {
        refusal: Option<Error>,
    },
}

/// Something that can be followed.
pub(crate) trait Feed: Send + Sync + 'static {
    type Value: Send + Sync + 'static;

    /// What logs call it.
    fn subject(&self) -> String;

    /// Reads the whole value.
    fn sync(
        &mut self,
        reader: Reader<'_>,
        current: &Self::Value,
    ) -> impl Future<Output = Result<Update<Self::Value>, Error>> + Send;

    /// Waits for the changes since the last call, for at most [`POLL_WAIT`].
    fn poll(
        &mut self,
        reader: Reader<'_>,
        current: &Self::Value,
    ) -> impl Future<Output = Result<Update<Self::Value>, Error>> + Send;
}

/// A small object, which its follower reads again after each change.
pub(crate) trait Source: Send + Sync + 'static {
    type Value: Send + Sync + 'static;
    type Reply: Send;

    /// The kind of object to watch.
    const KIND: &'static str;
    /// What logs call that kind.
    const NOUN: &'static str;

    fn name(&self) -> &str;

    /// Whether to read the object again, although it has not changed.
    fn is_due(&self) -> bool {
        false
    }

    /// Reads the object from the server.
    fn read(&self, reader: Reader<'_>) -> impl Future<Output = Result<Self::Reply, Error>> + Send;

    /// Compares a reply with the current value.
    fn update(
        &mut self,
        reply: Self::Reply,
        current: &Self::Value,
    ) -> impl Future<Output = Update<Self::Value>> + Send;
}

/// The feed of a [`Source`].
pub(crate) struct Watched<S> {
    source: S,
    /// A position in the cluster's history from before the last read.
    position: String,
}

impl<S: Source> Watched<S> {
    pub(crate) fn new(source: S) -> Self {
        Self { source, position: String::new() }
    }

    /// Moves the position on, and returns whether the object has changed. Without a position, the
    /// server returns the current one at once.
    async fn advance(&mut self, reader: Reader<'_>) -> Result<bool, Error> {
        let request = v1::WatchPollRequest {
            kind: S::KIND.to_owned(),
            name: self.source.name().to_owned(),
            wait_ms: Some(if self.position.is_empty() { 0 } else { millis(POLL_WAIT) }),
            resume: self.position.clone(),
            brief: true,
            ..Default::default()
        };
        let reply = reader.read(request).await?;
        self.position = reply.resume;
        Ok(!reply.events.is_empty())
    }

    async fn refresh(
        &mut self,
        reader: Reader<'_>,
        current: &S::Value,
    ) -> Result<Update<S::Value>, Error> {
        let reply = self.source.read(reader).await?;
        Ok(self.source.update(reply, current).await)
    }
}

impl<S: Source> Feed for Watched<S> {
    type Value = S::Value;

    fn subject(&self) -> String {
        format!("{} `{}`", S::NOUN, self.source.name())
    }

    async fn sync(
        &mut self,
        reader: Reader<'_>,
        current: &S::Value,
    ) -> Result<Update<S::Value>, Error> {
        self.position.clear();
        self.advance(reader).await?;
        self.refresh(reader, current).await
    }

    async fn poll(
        &mut self,
        reader: Reader<'_>,
        current: &S::Value,
    ) -> Result<Update<S::Value>, Error> {
        let must_read = self.advance(reader).await? || self.source.is_due();
        if must_read { self.refresh(reader, current).await } else { Ok(Update::Unchanged) }
    }
}

/// Makes the reads of a [`Feed`].
#[derive(Clone, Copy)]
pub(crate) struct Reader<'a> {
    client: &'a Client,
    pub(crate) mode: ReadMode,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadMode {
    /// The follower needs its first value. A read tries all members, within the client's timeout.
    Starting,
    /// A read makes one short try, so that a silent member is noticed soon.
    Following,
    /// A call has failed. A read repeats such tries for [`STALE_AFTER`].
    Recovering,
}

impl<'a> Reader<'a> {
    /// The reader for a follower's first value.
    pub(crate) fn first(client: &'a Client) -> Self {
        Self { client, mode: ReadMode::Starting }
    }

    pub(crate) async fn read<Q: Method + Clone>(self, request: Q) -> Result<Q::Reply, Error> {
        self.client.choose_cluster().await?;
        match self.mode {
            ReadMode::Starting => self.client.read_quietly(request).await,
            ReadMode::Following => self.client.read_once(request, POLL_TIMEOUT).await,
            ReadMode::Recovering => self.read_with_retries(request).await,
        }
    }

    /// The client's timeout does not apply, because a long one would hide an outage.
    async fn read_with_retries<Q: Method + Clone>(self, request: Q) -> Result<Q::Reply, Error> {
        let until = Instant::now() + STALE_AFTER;
        let mut pause = PAUSE_MIN;
        loop {
            match self.client.read_once(request.clone(), POLL_TIMEOUT).await {
                Err(error) if self.client.is_outage(&error) && Instant::now() < until => {}
                response => return response,
            }

            sleep(pause).await;
            pause = (pause * 2).min(RETRY_PAUSE_MAX);
        }
    }
}

/// Follows `feed` in the background, beginning with `state`.
pub(crate) fn follow<F: Feed>(
    client: &Client,
    feed: F,
    state: FollowerState<F::Value>,
) -> Follower<F::Value> {
    let (sender, state) = watch::channel(state);
    let task =
        FollowLoop { client: client.clone(), feed, state: sender, mode: ReadMode::Following };
    let task = AbortOnDropHandle::new(tokio::spawn(task.run()));
    Follower { state, reported: 0, _task: Arc::new(task) }
}

struct FollowLoop<F: Feed> {
    client: Client,
    feed: F,
    state: watch::Sender<FollowerState<F::Value>>,
    mode: ReadMode,
}

impl<F: Feed> FollowLoop<F> {
    async fn run(mut self) {
        let mut pause = Duration::ZERO;
        loop {
            match self.sync().await {
                Ok(()) => {
                    self.report_success();

                    // Polls that fail at once, as behind some proxies, must not become a busy loop.
                    let began = Instant::now();
                    while self.poll().await.is_ok() {}
                    if began.elapsed() >= POLL_WAIT {
                        pause = Duration::ZERO;
                    }
                }
                Err(error) if self.mode == ReadMode::Recovering => self.report_failure(error),
                Err(_) => {}
            }

            self.mode = ReadMode::Recovering;
            sleep(pause).await;
            pause = (pause * 2).clamp(PAUSE_MIN, PAUSE_MAX);
        }
    }

    async fn sync(&mut self) -> Result<(), Error> {
        let current = Arc::clone(&self.state.borrow().value);
        let reader = Reader { client: &self.client, mode: self.mode };
        let update = self.feed.sync(reader, &current).await?;

        self.apply(update);
        self.mode = ReadMode::Following;
        Ok(())
    }

    async fn poll(&mut self) -> Result<(), Error> {
        let current = Arc::clone(&self.state.borrow().value);
        let reader = Reader { client: &self.client, mode: self.mode };
        let update = self.feed.poll(reader, &current).await?;

        self.apply(update);
        Ok(())
    }

    fn apply(&self, update: Update<F::Value>) {
        match update {
            Update::Unchanged => {}
            Update::Kept { refusal } => self.state.send_modify(|state| state.refusal = refusal),
            Update::Changed { value, version } => self.state.send_modify(|state| {
                state.value = Arc::new(value);
                state.version = version;
                state.changes += 1;
                state.refusal = None;
            }),
        }
    }

    /// Marks the value as stale. Warns once for each kind of reason.
    fn report_failure(&self, error: Error) {
        let kind = |error: &Error| (!self.client.is_outage(error)).then(|| error.kind_name());
        let previous = self.state.borrow().failure.as_ref().map(kind);
        if previous != Some(kind(&error)) {
            tracing::warn!(
                "cannot follow {}: {error}. The last value stays, and the client keeps trying",
                self.feed.subject()
            );
        }
        self.state.send_modify(|state| state.failure = Some(error));
    }

    fn report_success(&self) {
        let has_recovered = self.state.send_if_modified(|state| state.failure.take().is_some());
        if has_recovered {
            tracing::info!("can follow {} again", self.feed.subject());
        }
    }
}

// ---- Leaders ----

/// The leader of an election.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Leader {
    /// The value that the leader publishes, such as its address.
    pub value: String,
    /// The leader's fencing token, which is larger for each new leader.
    pub token: u64,
}

impl Client {
    /// Follows the leader of an election. The value is `None` while there is no leader.
    ///
    /// Use it to forward requests. The leader may have changed a moment ago, so only its token
    /// protects data.
    ///
    /// ```no_run
    /// # async fn example(client: tenure_client::Client) -> Result<(), tenure_client::Error> {
    /// let pricing = client.follow_leader("pricing").await?;
    /// if let Some(leader) = &*pricing.get() {
    ///     println!("forward to {}", leader.value);
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// If the first read fails.
    pub async fn follow_leader(
        &self,
        name: impl Into<String>,
    ) -> Result<Follower<Option<Leader>>, Error> {
        let election = Election { name: name.into() };
        let leader = election.read(Reader::first(self)).await?;

        let token = token_of(leader.as_ref());
        Ok(follow(self, Watched::new(election), FollowerState::new(leader, token)))
    }
}

struct Election {
    name: String,
}

impl Source for Election {
    type Value = Option<Leader>;
    type Reply = Option<Leader>;

    const KIND: &'static str = "lock";
    const NOUN: &'static str = "the leader of";

    fn name(&self) -> &str {
        &self.name
    }

    async fn read(&self, reader: Reader<'_>) -> Result<Option<Leader>, Error> {
        let request = v1::LockGetRequest {
            name: self.name.clone(),
            waiters_limit: Some(1),
            events_limit: Some(0),
            ..Default::default()
        };
        let holders = reader.read(request).await?.lock.unwrap_or_default().holders;

        // A depth of 0 means that the holder's session has ended, but the lock delay has not.
        let holder = holders.into_iter().find(|holder| holder.depth > 0);
        Ok(holder.map(|holder| {
            let value = either(holder.value, holder.value_bytes);
            Leader { value: String::from_utf8_lossy(&value).into_owned(), token: holder.token }
        }))
    }

    async fn update(&mut self, leader: Self::Reply, current: &Self::Value) -> Update<Self::Value> {
        if leader == *current {
            return Update::Unchanged;
        }
        Update::Changed { version: token_of(leader.as_ref()), value: leader }
    }
}

fn token_of(leader: Option<&Leader>) -> u64 {
    leader.map_or(0, |leader| leader.token)
}
