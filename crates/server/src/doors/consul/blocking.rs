//! Blocking queries: a read with `index=N` waits until its response differs from the one at `N`.
//!
//! The state only knows when something near the question has last changed: the service, not its
//! passing instances with one tag. So a reader that is woken makes its response again, and
//! continues to wait if that is the same. For the time between two waits, the member remembers a
//! digest of each response by question and index. If it does not know the digest, the client gets
//! one needless answer. It never misses a change.
//!
//! A reader that waits costs a watch of its own keys, and nothing for writes to others.

use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::sync::Arc;
use std::time::Duration;

use http::header::HeaderValue;
use http::{Response, StatusCode};
use tenure_machine::{NamespaceId, Revision, Span, Stored};
use tokio::time::Instant;

use super::call::{Answer, Call, Page};
use super::door::Problem;
use crate::context::NoPlace;
use crate::core::caller::Who;
use crate::core::dispatcher::Watch;
use crate::core::handle::View;
use crate::core::line::{Item, Receiver};
use crate::core::majority::Interruption;
use crate::core::subscription::things;
use crate::doors::http::body::Body;
use crate::limits::account::What;
use crate::limits::apart::{LARGE_BYTES, in_turn};

/// Consul's default.
const WAIT: Duration = Duration::from_secs(300);
/// Parameters that do not change the response.
const NOT_ASKED: [&str; 9] = ["index", "hash", "wait", "stale", "max_stale", "consistent", "cached", "token", "pretty"];

/// What a question has found in the state.
pub(super) struct Reading {
    /// The index for the client. Two readings with the same one have the same response.
    pub(super) index: u64,
    /// The response has not changed after this revision.
    pub(super) changed: u64,
    /// Every change of the response is a change in this span.
    pub(super) topic: Span,
    /// Roughly the size of the response.
    pub(super) bytes: usize,
    /// Makes the response, away from the driver.
    pub(super) render: Box<dyn FnOnce() -> Result<Page, Problem> + Send>,
}

impl Reading {
    pub(super) fn new(
        (index, topic): (u64, Span),
        bytes: usize,
        render: impl FnOnce() -> Result<Page, Problem> + Send + 'static,
    ) -> Self {
        Self { index: index.max(1), changed: index, topic, bytes, render: Box::new(render) }
    }
}

/// The objects of a kind with this name, or with this prefix.
pub(super) fn topic<T: Stored>(name: &str, is_prefix: bool) -> Span {
    things(NamespaceId::DEFAULT, T::KIND, name.as_bytes(), is_prefix)
}

type Look = Arc<dyn Fn(&View<'_>) -> Result<Reading, Problem> + Send + Sync>;

pub(super) struct Question {
    look: Look,
    /// Whether its cost is independent of the size of the state.
    pub(super) is_light: bool,
    /// The index that the client has.
    pub(super) known: u64,
}

/// A reading with its response.
struct Found {
    index: u64,
    changed: u64,
    topic: Span,
    /// The newest revision at the time.
    revision: u64,
    page: Page,
}

impl Call {
    pub(super) fn question(
        &self,
        look: impl Fn(&View<'_>) -> Result<Reading, Problem> + Send + Sync + 'static,
    ) -> Result<Question, Problem> {
        let has_index = self.params.get("index").is_some_and(|index| !index.is_empty());
        let known = if has_index { self.params.number("index")?.unwrap_or(0) } else { 0 };
        Ok(Question { look: Arc::new(look), is_light: false, known })
    }

    /// Answers a read, at once or when there is news.
    pub(super) async fn answer(&self, question: Question) -> Answer {
        let (is_stale, known) = (self.is_stale()?, question.known);
        let wait = self.params.duration("wait")?.filter(|wait| !wait.is_zero()).unwrap_or(WAIT);
        let mut found = self.find(&question, is_stale).await?;
        if is_stale && found.revision < known {
            found = self.find(&question, false).await?;
        }
        let is_unchanged =
            || found.changed <= known || self.door.remembered(self.asked(known)) == Some(digest(&found.page));
        if known == 0 || !is_unchanged() {
            return Ok(self.with_index(found.index, found, is_stale));
        }
        let _place = self.context.stream_place(None).map_err(|full| {
            let why = match full {
                NoPlace::Streams(full) => format!("the limit is {}; --max-watch-streams raises it", full.limit),
                NoPlace::Memory(spent) => spent.to_string(),
            };
            Problem(StatusCode::TOO_MANY_REQUESTS, format!("too many blocking queries are waiting: {why}"))
        })?;
        // An index from the future belongs to another cluster, or to the time before a restore.
        let is_foreign = known > found.revision;
        let (until, before) = (Instant::now() + self.limit(wait), digest(&found.page));
        let mut watch = None;
        loop {
            let Found { topic, revision, .. } = { found };
            let is_over = self.wait(&mut watch, topic, Revision(revision), until, is_stale).await?;
            // The state only moves forward, so after the first read the local one is as good.
            found = self.find(&question, true).await?;
            let has_news = digest(&found.page) != before;
            if has_news || is_over {
                return Ok(self.with_index(if has_news || is_foreign { found.index } else { known }, found, is_stale));
            }
        }
    }

    /// Adds up to a sixteenth, so that many readers do not return together.
    fn limit(&self, wait: Duration) -> Duration {
        let wait = wait.min(self.door.max_wait / 17 * 16);
        wait + wait / 16 / 256 * (getrandom::u32().unwrap_or(0) % 256)
    }

    /// Waits until the topic may have changed after a revision. Returns true if the time is over.
    async fn wait(
        &self,
        watch: &mut Option<(Span, Receiver)>,
        topic: Span,
        after: Revision,
        until: Instant,
        is_stale: bool,
    ) -> Result<bool, Problem> {
        if watch.as_ref().is_none_or(|(watched, _)| *watched != topic) {
            let receiver = Receiver::new(None);
            let (line, span) = (receiver.line().clone(), topic.clone());
            // It only wakes the reader. Each read checks the rights.
            let (who, from) = (Who::Member, Revision(0));
            let begin = Watch { line, tag: 0, span, who, from, reads: false, reports: false, share: None };
            self.context.watch(vec![begin]).await?;
            *watch = Some((topic, receiver));
        }
        let (_, receiver) = watch.as_mut().expect("it was just set");
        let mut interruption = Interruption::of(&self.context);
        let interrupted = async {
            if is_stale {
                interruption.ends().await;
            }
            interruption.happens().await
        };
        let woken = async {
            let (mut is_woken, mut is_live) = (false, true);
            while !is_woken {
                receiver.ready().await;
                while let Some((_, item)) = receiver.try_next() {
                    is_woken |= !matches!(&item, Item::History(Ok(begun)) if begun.now == after);
                    is_live &= !matches!(item, Item::Behind(_));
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

    async fn find(&self, question: &Question, is_stale: bool) -> Result<Found, Problem> {
        let look = question.look.clone();
        let look = move |view: &View<'_>| look(view).map(|reading| (reading, view.machine.revision().0));
        let (Reading { index, changed, topic, bytes, render }, revision) =
            self.query((is_stale, !question.is_light), look).await??;
        Ok(Found { index, changed, topic, revision, page: self.render(bytes, render).await? })
    }

    /// Makes a response of about this size. A large one is made on another thread, if there is
    /// memory for it.
    pub(super) async fn render(
        &self,
        bytes: usize,
        render: Box<dyn FnOnce() -> Result<Page, Problem> + Send>,
    ) -> Result<Page, Problem> {
        if bytes < LARGE_BYTES {
            return render();
        }
        let _held = self.share.hold(What::Answer, bytes).map_err(Problem::failed)?;
        Box::pin(in_turn(render)).await.ok_or_else(|| Problem::failed("the response could not be made"))?
    }

    /// Identifies the question of this call together with an index.
    fn asked(&self, index: u64) -> u64 {
        let params: Vec<_> = self.params.0.iter().filter(|(name, _)| !NOT_ASKED.contains(&name.as_str())).collect();
        digest(&(self.path, &self.name, params, &self.agent, self.context.who.name(), index))
    }

    fn with_index(&self, index: u64, found: Found, is_stale: bool) -> Response<Body> {
        // The index of a single key moves only with its response.
        if found.topic.end.is_some() || self.path != "kv/" || found.changed != index {
            self.door.remember(self.asked(index), digest(&found.page));
        }
        let mut response = self.respond(found.page);
        self.add_meta(&mut response, index, is_stale);
        response
    }

    /// Adds the headers that every read has.
    pub(super) fn add_meta(&self, response: &mut Response<Body>, index: u64, is_stale: bool) {
        let (headers, text) = (response.headers_mut(), HeaderValue::from_static);
        let has_leader = !is_stale || self.context.has_leader();
        let age_ms = if is_stale { self.context.identity.contact().age_ms().min(u32::MAX.into()) } else { 0 };
        headers.insert("x-consul-index", index.into());
        headers.insert("x-consul-knownleader", text(if has_leader { "true" } else { "false" }));
        headers.insert("x-consul-lastcontact", age_ms.into());
        if self.params.has("cached") {
            // A member's state is always in its memory.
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
