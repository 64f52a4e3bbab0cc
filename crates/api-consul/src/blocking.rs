//! Blocking queries: a read with `index=N` waits until its response differs from the one at `N`.
//!
//! The state only tracks changes at a coarse level: per service, for example, and not per set of
//! passing instances with a given tag. So a reader that is woken renders its response again, and
//! keeps waiting if the response is unchanged. To cover the time between two requests, the member
//! caches a digest of each response by query and index. After a cache miss, the client gets one
//! redundant response. It never misses a change.
//!
//! A waiting reader costs one watch on its own keys, and adds no cost to writes of other keys.

use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::sync::Arc;
use std::time::Duration;

use http::header::HeaderValue;
use http::{Response, StatusCode};
use tenure_http::body::Body;
use tenure_machine::{NamespaceId, Revision, Span, Stored};
use tenure_runtime::Consistency;
use tenure_runtime::context::StreamPermitError;
use tenure_runtime::driver::handle::View;
use tenure_runtime::driver::principal::Principal;
use tenure_runtime::driver::response_queue::{ResponseReceiver, StreamItem};
use tenure_runtime::limits::memory_budget::MemoryUse;
use tenure_runtime::limits::offload::{LARGE_BYTES, offload};
use tenure_runtime::tasks::quorum_loss::Interruption;
use tenure_runtime::watch::dispatcher::WatchRequest;
use tenure_runtime::watch::subscription::object_span;
use tokio::time::Instant;

use crate::api::ConsulError;
use crate::call::{Call, HandlerResult, Payload};

/// Consul's default wait time for a blocking query.
const DEFAULT_WAIT: Duration = Duration::from_secs(300);
/// Parameters that do not change the response.
const IGNORED_PARAMS: [&str; 9] =
    ["index", "hash", "wait", "stale", "max_stale", "consistent", "cached", "token", "pretty"];

/// The result of evaluating a query against the state, before it is rendered.
pub(crate) struct QueryResult {
    /// The Consul index reported to the client. Results with the same index render the same
    /// response.
    pub(crate) index: u64,
    /// The response has been the same since this revision.
    pub(crate) changed: u64,
    /// The key span to watch: the response can only change if a key in this span changes.
    pub(crate) topic: Span,
    /// Roughly the size of the response.
    pub(crate) bytes: usize,
    /// Renders the response. Runs outside the driver.
    pub(crate) render: Box<dyn FnOnce() -> Result<Payload, ConsulError> + Send>,
}

impl QueryResult {
    pub(crate) fn new(
        (index, topic): (u64, Span),
        bytes: usize,
        render: impl FnOnce() -> Result<Payload, ConsulError> + Send + 'static,
    ) -> Self {
        Self { index: index.max(1), changed: index, topic, bytes, render: Box::new(render) }
    }
}

/// The key span to watch for objects of type `T` with this name, or with this name prefix.
pub(crate) fn topic<T: Stored>(name: &str, is_prefix: bool) -> Span {
    object_span(NamespaceId::DEFAULT, T::KIND, name.as_bytes(), is_prefix)
}

type ReadFn = Arc<dyn Fn(&View<'_>) -> Result<QueryResult, ConsulError> + Send + Sync>;

pub(crate) struct BlockingQuery {
    read: ReadFn,
    /// Whether the query's cost is independent of the size of the state.
    pub(crate) is_light: bool,
    /// The index that the client sent, or 0.
    pub(crate) client_index: u64,
}

/// A query result with its rendered response.
struct RenderedResult {
    index: u64,
    changed: u64,
    topic: Span,
    /// The revision of the state when the query was evaluated.
    revision: u64,
    page: Payload,
}

impl Call {
    pub(crate) fn blocking_query(
        &self,
        read: impl Fn(&View<'_>) -> Result<QueryResult, ConsulError> + Send + Sync + 'static,
    ) -> Result<BlockingQuery, ConsulError> {
        let has_index = self.params.get("index").is_some_and(|index| !index.is_empty());
        let client_index = if has_index { self.params.number("index")?.unwrap_or(0) } else { 0 };
        Ok(BlockingQuery { read: Arc::new(read), is_light: false, client_index })
    }

    /// Runs a read. Responds at once, or for a blocking query when the result changes or the wait
    /// times out.
    pub(crate) async fn run_query(&self, query: BlockingQuery) -> HandlerResult {
        let (consistency, client_index) = (self.consistency()?, query.client_index);
        let wait = self.params.duration("wait")?.filter(|wait| !wait.is_zero()).unwrap_or(DEFAULT_WAIT);
        let mut current = self.evaluate(&query, consistency).await?;
        if consistency.is_stale() && current.revision < client_index {
            current = self.evaluate(&query, Consistency::Linearizable).await?;
        }
        let is_unchanged = || {
            current.changed <= client_index
                || self.api.cached_digest(self.query_key(client_index)) == Some(digest(&current.page))
        };
        if client_index == 0 || !is_unchanged() {
            return Ok(self.with_index(current.index, current, consistency));
        }
        let _slot = self.context.acquire_stream_permit(None).map_err(|full| {
            let reason = match full {
                StreamPermitError::Streams(full) => {
                    format!("the limit is {}; --max-watch-streams raises it", full.limit)
                }
                StreamPermitError::Memory(spent) => spent.to_string(),
            };
            ConsulError(StatusCode::TOO_MANY_REQUESTS, format!("too many blocking queries are waiting: {reason}"))
        })?;
        // An index above the current revision comes from another cluster, or from before a restore.
        let is_foreign = client_index > current.revision;
        let (until, before) = (Instant::now() + self.jittered_wait(wait), digest(&current.page));
        let mut watch = None;
        loop {
            let RenderedResult { topic, revision, .. } = { current };
            let timed_out = self.wait(&mut watch, topic, Revision(revision), until, consistency).await?;
            // The state only moves forward, so after the first read a stale read is sufficient.
            current = self.evaluate(&query, Consistency::Stale).await?;
            let has_changed = digest(&current.page) != before;
            if has_changed || timed_out {
                return Ok(self.with_index(
                    if has_changed || is_foreign { current.index } else { client_index },
                    current,
                    consistency,
                ));
            }
        }
    }

    /// Caps the wait and adds up to 1/16 of jitter, so that many readers do not time out together.
    fn jittered_wait(&self, wait: Duration) -> Duration {
        let wait = wait.min(self.api.max_wait / 17 * 16);
        wait + wait / 16 / 256 * (getrandom::u32().unwrap_or(0) % 256)
    }

    /// Waits until the topic may have changed after the revision `after`. Returns true on timeout.
    async fn wait(
        &self,
        watch: &mut Option<(Span, ResponseReceiver)>,
        topic: Span,
        after: Revision,
        until: Instant,
        consistency: Consistency,
    ) -> Result<bool, ConsulError> {
        if watch.as_ref().is_none_or(|(watched, _)| *watched != topic) {
            let receiver = ResponseReceiver::new(None);
            let (queue, span) = (receiver.queue().clone(), topic.clone());
            // The watch only wakes the blocked query, so it can use the member's own permissions.
            // Each read checks the caller's permissions.
            let (principal, from) = (Principal::Member, Revision(0));
            let begin = WatchRequest {
                queue,
                tag: 0,
                span,
                principal,
                from,
                reads_history: false,
                wants_progress: false,
                budget: None,
            };
            self.context.watch(vec![begin]).await?;
            *watch = Some((topic, receiver));
        }
        let (_, receiver) = watch.as_mut().expect("it was just set");
        let mut interruption = Interruption::of(&self.context);
        let interrupted = async {
            if consistency.is_stale() {
                interruption.wait_for_shutdown().await;
            }
            interruption.wait().await
        };
        let woken = async {
            let (mut is_woken, mut is_live) = (false, true);
            while !is_woken {
                receiver.ready().await;
                while let Some((_, item)) = receiver.try_next() {
                    is_woken |= !matches!(&item, StreamItem::History(Ok(begun)) if begun.now == after);
                    is_live &= !matches!(item, StreamItem::Behind(_));
                }
            }
            is_live
        };
        let is_live = tokio::select! {
            is_live = woken => is_live,
            failure = interrupted => return Err(failure.into()),
            () = tokio::time::sleep_until(until) => return Ok(true),
        };
        if !is_live {
            *watch = None;
        }
        Ok(Instant::now() >= until)
    }

    async fn evaluate(&self, query: &BlockingQuery, consistency: Consistency) -> Result<RenderedResult, ConsulError> {
        let read = query.read.clone();
        let read = move |view: &View<'_>| read(view).map(|result| (result, view.machine.revision().0));
        let (QueryResult { index, changed, topic, bytes, render }, revision) = if query.is_light {
            self.query(consistency, read).await??
        } else {
            self.expensive_query(consistency, read).await??
        };
        Ok(RenderedResult { index, changed, topic, revision, page: self.render(bytes, render).await? })
    }

    /// Renders a response of about `bytes`. A large response is charged to the memory budget and
    /// rendered on another thread.
    pub(crate) async fn render(
        &self,
        bytes: usize,
        render: Box<dyn FnOnce() -> Result<Payload, ConsulError> + Send>,
    ) -> Result<Payload, ConsulError> {
        if bytes < LARGE_BYTES {
            return render();
        }
        let _permit = self.budget.reserve(MemoryUse::Response, bytes).map_err(ConsulError::internal)?;
        Box::pin(offload(render)).await.ok_or_else(|| ConsulError::internal("the response could not be made"))?
    }

    /// The digest cache key for this request's query at `index`.
    fn query_key(&self, index: u64) -> u64 {
        let params: Vec<_> =
            self.params.0.iter().filter(|(name, _)| !IGNORED_PARAMS.contains(&name.as_str())).collect();
        digest(&(self.path, &self.name, params, &self.agent, self.context.principal.name(), index))
    }

    fn with_index(&self, index: u64, current: RenderedResult, consistency: Consistency) -> Response<Body> {
        // A single key's index changes only when its response does, so its digest need not be
        // cached.
        if current.topic.end.is_some() || self.path != "kv/" || current.changed != index {
            self.api.cache_digest(self.query_key(index), digest(&current.page));
        }
        let mut response = self.respond(current.page);
        self.add_meta(&mut response, index, consistency);
        response
    }

    /// Adds the headers that every read has.
    pub(crate) fn add_meta(&self, response: &mut Response<Body>, index: u64, consistency: Consistency) {
        let (headers, text) = (response.headers_mut(), HeaderValue::from_static);
        let has_leader = !consistency.is_stale() || self.context.has_leader();
        let age_ms =
            if consistency.is_stale() { self.context.identity.contact().age_ms().min(u32::MAX.into()) } else { 0 };
        headers.insert("x-consul-index", index.into());
        headers.insert("x-consul-knownleader", text(if has_leader { "true" } else { "false" }));
        headers.insert("x-consul-lastcontact", age_ms.into());
        if self.params.has("cached") {
            // Always report a cache hit, because a member has its whole state in memory.
            headers.insert("x-cache", text("HIT"));
            headers.insert("age", text("0"));
        }
    }
}

fn digest(of: &impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    of.hash(&mut hasher);
    hasher.finish()
}
