//! Blocking queries: a read with `index=N` waits until its response differs from the one at `N`.
//!
//! The state only tracks changes at a coarse level: per service, for example, and not per set of
//! passing instances with a given tag. So a reader that is woken renders its response again, and
//! keeps waiting if the response is unchanged. To cover the time between two requests, the member
//! caches a digest of each response by query and index. After a cache miss, the client gets one
//! redundant response. It never misses a change.
//!
//! A waiting reader costs one watch on its own keys, and adds no cost to writes of other keys.
//!
//! A change of a large service wakes all its readers at once, and their results would not fit into
//! memory together. So large reads take turns, and those that are identical share one response.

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
use tenure_runtime::limits::offload::LARGE_BYTES;
use tenure_runtime::limits::request_budget::{Computed, RequestBudget};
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
    /// The response has been the same since this revision. `None` if the index is not a revision.
    pub(crate) changed: Option<u64>,
    /// The key span to watch: the response can only change if a key in this span changes.
    pub(crate) topic: Span,
    /// Returns the Consul index reported to the client, and the response. Results with the same
    /// index have the same response. Runs outside the driver, and may be called again.
    pub(crate) render: RenderFn,
}

type RenderFn = Box<dyn FnMut(&mut RequestBudget) -> Result<(u64, Payload), ConsulError> + Send>;

impl QueryResult {
    pub(crate) fn new(
        (index, topic): (u64, Span),
        mut render: impl FnMut(&mut RequestBudget) -> Result<Payload, ConsulError> + Send + 'static,
    ) -> Self {
        Self {
            changed: Some(index),
            ..Self::with_own_index(topic, move |budget| Ok((index.max(1), render(budget)?)))
        }
    }

    /// A result whose index is derived from its response.
    pub(crate) fn with_own_index<F>(topic: Span, render: F) -> Self
    where
        F: FnMut(&mut RequestBudget) -> Result<(u64, Payload), ConsulError> + Send + 'static,
    {
        Self { changed: None, topic, render: Box::new(render) }
    }
}

/// The key span to watch for the object of type `T` with this name.
pub(crate) fn topic<T: Stored>(name: &str) -> Span {
    object_span(NamespaceId::DEFAULT, T::KIND, name.as_bytes(), false)
}

/// The key span to watch for the objects of type `T` whose names start with `prefix`.
pub(crate) fn prefix_topic<T: Stored>(prefix: &str) -> Span {
    object_span(NamespaceId::DEFAULT, T::KIND, prefix.as_bytes(), true)
}

type ReadFn =
    Arc<dyn Fn(&View<'_>, &mut RequestBudget) -> Result<QueryResult, ConsulError> + Send + Sync>;

pub(crate) struct BlockingQuery {
    read: ReadFn,
    /// Whether the query's cost is independent of the size of the state.
    pub(crate) is_light: bool,
    /// The index that the client sent, or 0.
    pub(crate) client_index: u64,
}

/// A query result with its rendered response.
#[derive(Clone)]
pub(crate) struct RenderedResult {
    /// The index that is reported to the client.
    index: u64,
    /// See [`QueryResult::changed`].
    changed: Option<u64>,
    topic: Span,
    /// The revision of the state when the query was evaluated.
    revision: u64,
    page: Payload,
    digest: u64,
}

impl RenderedResult {
    /// Whether a client with this index has this response. A query whose index is not a revision
    /// cannot say when it last changed, so the index must be the same.
    fn is_unchanged_since(&self, client_index: u64) -> bool {
        self.changed.map_or(self.index == client_index, |changed| changed <= client_index)
    }
}

fn too_many_queries(error: StreamPermitError) -> ConsulError {
    let reason = match error {
        StreamPermitError::Streams(full) => {
            format!("the limit is {}; --max-watch-streams raises it", full.limit)
        }
        StreamPermitError::Memory(exceeded) => exceeded.to_string(),
    };
    ConsulError(
        StatusCode::TOO_MANY_REQUESTS,
        format!("too many blocking queries are waiting: {reason}"),
    )
}

impl Call {
    pub(crate) fn blocking_query(
        &self,
        read: impl Fn(&View<'_>, &mut RequestBudget) -> Result<QueryResult, ConsulError>
        + Send
        + Sync
        + 'static,
    ) -> Result<BlockingQuery, ConsulError> {
        let has_index = self.params.get("index").is_some_and(|index| !index.is_empty());
        let client_index = if has_index { self.params.number("index")?.unwrap_or(0) } else { 0 };
        Ok(BlockingQuery { read: Arc::new(read), is_light: false, client_index })
    }

    /// Runs a read. Responds at once, or for a blocking query when the result changes or the wait
    /// times out.
    pub(crate) async fn run_query(&self, query: BlockingQuery) -> HandlerResult {
        let consistency = self.consistency()?;
        let client_index = query.client_index;
        let wait =
            self.params.duration("wait")?.filter(|wait| !wait.is_zero()).unwrap_or(DEFAULT_WAIT);

        // Even a stale response must not be older than the client's index.
        let mut current = self.evaluate(&query, consistency).await?;
        if consistency.is_stale() && current.revision < client_index {
            current = self.evaluate(&query, Consistency::Linearizable).await?;
        }

        // Only wait if the client has sent an index and already has this response: either nothing
        // has changed since that index, or the response at that index had the same digest.
        let is_unchanged = || {
            current.is_unchanged_since(client_index)
                || self.api.cached_digest(self.query_key(client_index)) == Some(current.digest)
        };
        if client_index == 0 || !is_unchanged() {
            return Ok(self.with_index(current.index, current, consistency));
        }

        let _slot = self.context.acquire_stream_permit(None).map_err(too_many_queries)?;

        // An index above the current revision comes from another cluster, or from before a restore.
        let is_foreign = client_index > current.revision;
        let until = Instant::now() + self.jittered_wait(wait);
        let first_digest = current.digest;
        let mut watch = None;
        loop {
            // The braces move the result, which frees its rendered page before the wait.
            let RenderedResult { topic, revision, .. } = { current };
            let timed_out =
                self.wait(&mut watch, topic, Revision(revision), until, consistency).await?;

            // The state only moves forward, so after the first read a stale read is sufficient.
            current = self.evaluate(&query, Consistency::Stale).await?;
            let has_changed = current.digest != first_digest;
            if has_changed || timed_out {
                // An unchanged response keeps the client's index, if that index is valid here.
                let index = if has_changed || is_foreign { current.index } else { client_index };
                return Ok(self.with_index(index, current, consistency));
            }
        }
    }

    /// Caps the wait and adds up to 1/16 of jitter, so that many readers do not time out together.
    fn jittered_wait(&self, wait: Duration) -> Duration {
        let wait = wait.min(self.api.max_wait / 17 * 16);
        wait + wait / 16 / 256 * (getrandom::u32().unwrap_or(0) % 256)
    }

    /// Waits until a key in `topic` may have changed after the revision `after`. Returns true on
    /// timeout.
    async fn wait(
        &self,
        watch: &mut Option<(Span, ResponseReceiver)>,
        topic: Span,
        after: Revision,
        until: Instant,
        consistency: Consistency,
    ) -> Result<bool, ConsulError> {
        // Keep the watch of the previous wait, unless the topic has changed.
        if watch.as_ref().is_none_or(|(watched, _)| *watched != topic) {
            let receiver = ResponseReceiver::new(None);
            // The watch only wakes the blocked query, so it can use the member's own permissions.
            // Each read checks the caller's permissions.
            let begin = WatchRequest {
                queue: receiver.queue().clone(),
                tag: 0,
                span: topic.clone(),
                principal: Principal::Member,
                from: Revision(0),
                reads_history: false,
                wants_progress: false,
                budget: None,
            };
            self.context.watch(vec![begin]).await?;
            *watch = Some((topic, receiver));
        }
        let (_, receiver) = watch.as_mut().expect("it was just set");

        // A stale query keeps waiting without a quorum, so only a shutdown interrupts it.
        let mut interruption = Interruption::of(&self.context);
        let interrupted = async {
            if consistency.is_stale() {
                interruption.wait_for_shutdown().await;
            }
            interruption.wait().await
        };

        // Every item wakes the query, except the notice that the watch has started right at
        // `after`, which means that it has missed nothing.
        let woken = async {
            let mut is_woken = false;
            let mut is_live = true;
            while !is_woken {
                receiver.ready().await;
                while let Some((_, item)) = receiver.try_next() {
                    is_woken |=
                        !matches!(&item, StreamItem::History(Ok(begun)) if begun.now == after);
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

        // A watch that has fallen behind gets no more changes, so the next wait needs a new one.
        if !is_live {
            *watch = None;
        }
        Ok(Instant::now() >= until)
    }

    /// Runs a query once: reads the state on the driver's thread, then renders the response
    /// elsewhere.
    async fn evaluate(
        &self,
        query: &BlockingQuery,
        consistency: Consistency,
    ) -> Result<RenderedResult, ConsulError> {
        if let (Some(small), _permit) = self.read_state(query, consistency, LARGE_BYTES).await? {
            return self.render_result(small).await;
        }

        // The shared read begins after each caller's own read, so a stale one is new enough.
        let key = format!("{:?}", (self.query_identity(), self.params.has("pretty")));
        let flight = self.api.large_reads.join(key);
        let shared = async {
            let _turn = self.context.large_read_turn().await?;
            flight.close();

            let (result, _permit) = self.read_state(query, Consistency::Stale, usize::MAX).await?;
            self.render_result(result.expect("no result is larger")).await
        };
        flight.run(Box::pin(shared)).await
    }

    /// Returns the result and the state's revision, unless that takes more than `bytes_max`.
    async fn read_state(
        &self,
        query: &BlockingQuery,
        consistency: Consistency,
        bytes_max: usize,
    ) -> Result<Computed<Option<(QueryResult, u64)>>, ConsulError> {
        let read = query.read.clone();
        let bytes_max = if query.is_light { usize::MAX } else { bytes_max };
        let read = move |view: &View<'_>, budget: &mut RequestBudget| {
            let result = read(view, budget)?;
            if budget.bytes() > bytes_max {
                budget.release(budget.bytes());
                return Ok(None);
            }
            Ok(Some((result, view.machine.revision().0)))
        };

        if query.is_light {
            self.query(consistency, self.with_budget(read)).await?
        } else {
            self.expensive_query(consistency, read).await
        }
    }

    async fn render_result(
        &self,
        (QueryResult { changed, topic, mut render }, revision): (QueryResult, u64),
    ) -> Result<RenderedResult, ConsulError> {
        let is_pretty = self.params.has("pretty");
        let render = move |budget: &mut RequestBudget| {
            let (index, page) = render(budget)?;
            Ok::<_, ConsulError>((index, digest(&page), page.indented_if(is_pretty, budget)?))
        };
        let ((index, digest, page), _) = self.context.compute(render).await?;
        Ok(RenderedResult { index, changed, topic, revision, page, digest })
    }

    /// Everything in the request that its response depends on, apart from the indentation.
    fn query_identity(&self) -> impl Hash + std::fmt::Debug {
        let params: Vec<_> = self
            .params
            .0
            .iter()
            .filter(|(name, _)| !IGNORED_PARAMS.contains(&name.as_str()))
            .collect();
        (self.path, &self.name, params, &self.agent, self.context.principal.name())
    }

    /// The digest cache key for this request's query at `index`.
    fn query_key(&self, index: u64) -> u64 {
        digest(&(self.query_identity(), index))
    }

    fn with_index(
        &self,
        index: u64,
        current: RenderedResult,
        consistency: Consistency,
    ) -> Response<Body> {
        // A single key's index changes only when its response does, so its digest need not be
        // cached.
        if current.topic.end.is_some() || self.path != "kv/" || current.changed != Some(index) {
            self.api.cache_digest(self.query_key(index), current.digest);
        }
        let mut response = self.respond(current.page);
        self.add_meta(&mut response, index, consistency);
        response
    }

    /// Adds the headers that every read has.
    pub(crate) fn add_meta(
        &self,
        response: &mut Response<Body>,
        index: u64,
        consistency: Consistency,
    ) {
        let headers = response.headers_mut();
        let text = HeaderValue::from_static;
        let has_leader = !consistency.is_stale() || self.context.has_leader();
        let age_ms = if consistency.is_stale() {
            self.context.identity.contact().age_ms().min(u32::MAX.into())
        } else {
            0
        };

        headers.insert("x-consul-index", index.into());
        headers.insert("x-consul-knownleader", text(if has_leader { "true" } else { "false" }));
        headers.insert("x-consul-lastcontact", age_ms.into());
        if self.params.has("cached") {
            // Always report a cache hit, because a member has its whole state in memory.
            headers.insert("x-cache", text("HIT"));
            headers.insert("age", if has_leader { 0 } else { age_ms / 1_000 }.into());
        }
    }
}

fn digest(of: &impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    of.hash(&mut hasher);
    hasher.finish()
}
