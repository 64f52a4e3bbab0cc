//! Configuration: schema validation and watches. The state machine handles the other configuration
//! calls.
//!
//! # Checks
//!
//! Content must satisfy the schema of its key. This is checked here, before the call enters the
//! log. The call then carries the number of the schema (`LoggedCall::server_input`), and the state
//! machine rejects it if the schema has changed meanwhile. A check ends within a fraction of a
//! second, and a schema cannot refer to anything outside of itself. The retry of a successful call
//! gets its first response, even if the check would fail now.
//!
//! # Watches
//!
//! A watch sends the whole version that applies to an instance, each time it changes. No change is
//! lost when the client reconnects. If there are several changes between two responses, it may send
//! only the newest.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;
use tenure_http::json;
use tenure_json_schema::{Schema, ValidationError, Violation};
use tenure_machine::{
    Call, Config, ConfigSchema, LoggedCall, NamespaceId, Object, Op, Rejection, Revision,
    ServerInput, Stored, Txn, check_config_key, check_instance, text_or_bytes_field,
};
use tenure_runtime::call::{Closed, Incoming, MessageBatcher, Outgoing, RequestMetadata, Status};
use tenure_runtime::driver::handle::{Request, RequestError, View};
use tenure_runtime::limits::memory_budget::MemoryPermit;
use tenure_runtime::watch::dispatcher::authorize;
use tenure_runtime::watch::subscription::{
    Subscription, SubscriptionEvent, append_cluster_suffix, check_resume_position, object_span,
    split_cluster_suffix,
};
use tenure_runtime::{Consistency, Context};
use tenure_wire::tenure::v1;
use tokio::sync::{Semaphore, oneshot};
use v1::config_watch_reply::Type;

use crate::errors::{self, CallKind};
use crate::sessions::query;
use crate::{
    ApiError, Plan, ResponseEncoder, Routes, decode_rate_limited, into_status, invalid_field,
    namespace, text, to_error,
};

const KEYS_PER_PAGE: usize = 50;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

pub(crate) fn mount(router: &mut Routes<'_>, context: &Context) {
    crate::stream(router, context, "/tenure.v1.Configs/Watch", watch);
}

// ---- Checks ----

/// Plans a transaction, first validating any configuration content in it.
pub(crate) fn planned(
    context: &Context,
    mut txn: Txn,
    encoder: ResponseEncoder,
) -> Result<Plan, ApiError> {
    let contents = contents(&mut txn);
    if contents.is_empty() {
        return Ok(Plan::Ready(Request::Write(txn), encoder));
    }
    let max = context.settings.max_txn_ops;
    if contents.len() > max {
        return Err(invalid_field("op", format!("a transaction has at most {max} operations")));
    }
    for logged in contents {
        if let Call::ConfigPublish(publish) = &mut logged.call {
            publish.media_type = media_of(&publish.key, &publish.media_type, content_of(publish)?);
        }
    }
    let context = context.clone();
    Ok(Plan::Pending(Box::pin(async move {
        check(&context, &mut txn).await?;
        Ok(Plan::Ready(Request::Write(txn), encoder))
    })))
}

/// The calls of a transaction whose contents must be checked.
fn contents(txn: &mut Txn) -> Vec<&mut LoggedCall> {
    let mut found = Vec::new();
    gather(&mut txn.then, &mut found);
    gather(&mut txn.otherwise, &mut found);
    found
}

fn gather<'a>(ops: &'a mut [Op], found: &mut Vec<&'a mut LoggedCall>) {
    for op in ops {
        match op {
            Op::Call(logged) if key_to_check(&logged.call).is_some() => found.push(logged),
            Op::Txn(sub) => {
                gather(&mut sub.then, found);
                gather(&mut sub.otherwise, found);
            }
            _ => {}
        }
    }
}

/// If a call's content must be validated, returns its key and the version that a rollback copies (0
/// for other calls).
fn key_to_check(call: &Call) -> Option<(&str, u64)> {
    match call {
        Call::ConfigPublish(publish) => Some((&publish.key, 0)),
        Call::ConfigRollback(copy) => Some((&copy.key, copy.version)),
        Call::ConfigSetSchema(set) if !set.schema.is_empty() => Some((&set.key, 0)),
        _ => None,
    }
}

/// Validates the configuration content in a transaction, and records in each call which schema was
/// used.
async fn check(context: &Context, txn: &mut Txn) -> Result<(), ApiError> {
    // Attach the caller's identity first, because it is part of the digest that identifies a retry.
    context.principal.attach_to(txn);
    let namespace = txn.namespace;
    let principal = txn.principal.clone();
    let whole_txn = txn.clone();
    let request = txn.request.map(|request| (request, txn.digest()));

    // Read each key's configuration, which has the schema, and the content that a rollback would
    // restore.
    let contents = contents(txn);
    let keys = contents.iter().filter_map(|logged| key_to_check(&logged.call));
    let keys: Vec<(String, u64)> = keys.map(|(key, version)| (key.to_owned(), version)).collect();
    let read = query(context, Consistency::Linearizable, move |view| {
        let machine = view.machine;

        // Skip validation for a retry, which gets the stored reply to its first attempt.
        let is_retry = request.is_some_and(|(request, digest)| {
            machine.remembered_reply(&principal, &request, digest).is_some()
        });
        if is_retry {
            return Ok(Vec::new());
        }

        // Authorize first: a validation error quotes the content, which only callers that may make
        // the change should see.
        machine.may_change(&whole_txn)?;

        let read_key = |(key, version): &(String, u64)| {
            let config =
                machine.object::<Config>(namespace, key.as_bytes()).cloned().unwrap_or_default();
            let copied = machine
                .config_version(namespace, key, *version)
                .map(|version| version.content.clone());
            (config, copied)
        };
        Ok::<Vec<_>, Rejection>(keys.iter().map(read_key).collect())
    });
    let configs = read.await?.map_err(|rejection| {
        Box::new(errors::from_rejection(&rejection, CallKind::Change, context.identity.stamp()))
    })?;

    for (logged, (config, copied)) in contents.into_iter().zip(configs) {
        let checked_with = check_one(&logged.call, config, copied).await?;
        logged.server_input = ServerInput::check(checked_with);
    }
    Ok(())
}

/// Validates new content against its key's schema, or a new schema against its key's content.
/// `rollback_content` is the content that a rollback restores.
///
/// Returns what the call was validated against: the schema's number for new content, the content's
/// version for a new schema, or 0 if the key has no such counterpart. The state machine rejects
/// the call if that number has changed by the time it is applied.
async fn check_one(
    call: &Call,
    config: Config,
    rollback_content: Option<Arc<[u8]>>,
) -> Result<u64, ApiError> {
    let Config { current, schema, .. } = config;
    match call {
        Call::ConfigPublish(publish) => {
            let content = content_of(publish)?;

            // Content without a media type has that of the current version.
            let is_json = is_json_media_type(&publish.media_type)
                || (publish.media_type.is_empty()
                    && current.is_some_and(|current| is_json_media_type(&current.media)));
            if is_json {
                check_json(content)?;
            }

            check_against_schema(schema, || content.into(), "content").await
        }
        Call::ConfigRollback(_) => match rollback_content {
            Some(content) => check_against_schema(schema, || content, "version").await,
            // The state machine refuses to restore a version that does not exist.
            None => Ok(schema.map_or(0, |schema| schema.number)),
        },
        // A new schema must accept the current content, so the result is that content's version.
        Call::ConfigSetSchema(set) => {
            let (version, content) =
                current.map(|current| (current.number, current.content)).unzip();
            run_check(set.schema.as_bytes().into(), content, "schema").await?;
            Ok(version.unwrap_or(0))
        }
        _ => Ok(0),
    }
}

/// Validates content against the current schema, and returns the schema number.
async fn check_against_schema(
    schema: Option<ConfigSchema>,
    content: impl FnOnce() -> Arc<[u8]>,
    field: &'static str,
) -> Result<u64, ApiError> {
    let Some(ConfigSchema { number, text, .. }) = schema else { return Ok(0) };
    run_check(text, Some(content()), field).await?;
    Ok(number)
}

fn content_of(publish: &v1::ConfigPublishRequest) -> Result<&[u8], ApiError> {
    text_or_bytes_field("content", &publish.content, &publish.content_bytes).map_err(to_error)
}

const JSON: &str = "application/json";
const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// The media type to store for published content. It depends only on the request, so that a retry
/// is identical.
fn media_of(key: &str, given: &str, content: &[u8]) -> String {
    // Marked JSON must be refused as such. As text, it would keep programs from starting.
    let content = content.strip_prefix(BYTE_ORDER_MARK).unwrap_or(content);
    let begins_with =
        |mark: u8| content.iter().find(|byte| !byte.is_ascii_whitespace()) == Some(&mark);
    // A leading bracket is not enough, because an INI file starts with one too.
    let is_json = || {
        key.ends_with(".json")
            || begins_with(b'{')
            || begins_with(b'[') && json::check(content).is_ok()
    };
    if given.is_empty() && is_json() { JSON.to_owned() } else { given.to_owned() }
}

fn is_json_media_type(media: &str) -> bool {
    let media = media.split(';').next().unwrap_or_default().trim().to_ascii_lowercase();
    media.ends_with("/json") || media.ends_with("+json")
}

fn check_json(content: &[u8]) -> Result<(), ApiError> {
    if content.starts_with(BYTE_ORDER_MARK) {
        let reason = "the content begins with a byte order mark, which JSON forbids: remove it";
        return Err(invalid_field("content", reason));
    }
    json::check(content).map_err(|error| {
        let reason = format!(
            "the content is not valid JSON: {error}. If it is another format, set \
                `media_type` to text/plain"
        );
        let mut refused = invalid_field("content", reason);
        refused.facts.insert("problem".to_owned(), error.to_string());
        refused
    })
}

/// Lets only one schema validation run at a time. Each uses a whole core, and the other cores must
/// stay free for other callers.
static VALIDATION_PERMITS: Semaphore = Semaphore::const_new(1);

/// Validates content on a dedicated thread, which finishes quickly for any input (see
/// `json-schema/src/lib.rs`). The next validation starts only when the thread has ended, even if
/// the caller has disconnected.
async fn run_check(
    schema: Arc<[u8]>,
    content: Option<Arc<[u8]>>,
    field: &'static str,
) -> Result<(), ApiError> {
    let failed =
        || Box::new(errors::from_request_error(&RequestError::Overloaded, CallKind::Change));
    let permit = VALIDATION_PERMITS.acquire().await.map_err(|_| failed())?;
    let (sender, verdict) = oneshot::channel();
    let work = move || {
        // Sending fails only if the caller has disconnected.
        let _ = sender.send(validate(&schema, content.as_deref(), field));
        drop(permit);
    };
    let thread = std::thread::Builder::new()
        .name("schema".to_owned())
        .stack_size(tenure_json_schema::STACK_BYTES);
    thread.spawn(work).map_err(|_| failed())?;
    verdict.await.map_err(|_| failed())?
}

/// Checks that `schema` is a usable JSON Schema and that `content` satisfies it. Errors in the
/// content are reported for `field`.
fn validate(schema: &[u8], content: Option<&[u8]>, field: &str) -> Result<(), ApiError> {
    let schema = value(schema).map_err(|error| {
        invalid_field("schema", format!("the schema is not valid JSON: {error}"))
    })?;
    let unusable =
        |violation| violation_error("schema", "this JSON Schema cannot be used:", violation);
    let mut schema = Schema::read(&schema).map_err(unusable)?;

    // A schema that is already stored keeps working.
    if let Some(violation) = schema.ignored_keyword.take().filter(|_| field == "schema") {
        return Err(unusable(violation));
    }

    let Some(content) = content else { return Ok(()) };
    let content = value(content).map_err(|error| {
        invalid_field(
            field,
            format!("the key has a schema, but the content is not valid JSON: {error}"),
        )
    })?;

    schema.check(&content).map_err(|rule_error| match rule_error {
        ValidationError::Schema(endless) => {
            invalid_field(field, format!("{endless}: make the schema simpler"))
        }
        ValidationError::Content(violation) => {
            violation_error(field, "the content does not satisfy the schema", violation)
        }
    })
}

fn violation_error(field: &str, summary: &str, Violation { at, problem }: Violation) -> ApiError {
    let mut error = invalid_field(field, format!("{summary} at `{at}`: {problem}"));
    error.facts.insert("at".to_owned(), at);
    error.facts.insert("problem".to_owned(), problem);
    error
}

fn value(text: &[u8]) -> Result<Value, serde_json::Error> {
    json::check(text).and_then(|()| serde_json::from_slice(text))
}

// ---- Watches ----

async fn watch(
    context: Context,
    _: RequestMetadata,
    mut incoming: Incoming,
    outgoing: Outgoing,
) -> Result<(), Status> {
    let Some(message) = incoming.next().await else {
        return Err(Status::invalid_argument("no request came"));
    };
    let request: v1::ConfigWatchRequest = decode_rate_limited(&context, message?).await?;
    let _slot = context
        .acquire_stream_permit(Some(outgoing.budget()))
        .map_err(errors::no_stream_permit)
        .map_err(into_status)?;
    let mut watcher = ConfigWatcher::read(context, &request, &outgoing).map_err(into_status)?;
    let (resume, cluster_mark) = split_cluster_suffix(&request.resume);
    let resume = ConfigWatcher::parse_resume(resume).map_err(into_status)?;
    tokio::select! {
        ended = watcher.run(resume, cluster_mark) => ended,
        () = outgoing.closed() => Err(Closed.into()),
    }
}

/// An upper bound for the content bytes in a watch response for this key.
fn content_bytes(config: &Config) -> usize {
    let candidate = config.candidate.as_ref().map(|candidate| &candidate.version);
    config.current.iter().chain(candidate).map(|version| version.content.len()).sum()
}

struct ConfigWatcher<'a> {
    context: Context,
    namespace: NamespaceId,
    key: String,
    prefix: bool,
    instance: String,
    labels: Vec<String>,
    /// The version number and revision that were last sent for each key.
    sent: BTreeMap<String, (u64, u64)>,
    batcher: MessageBatcher<'a>,
}

/// Keys with their configurations, in key order.
type ConfigPage = Vec<(Box<[u8]>, Config)>;

impl<'a> ConfigWatcher<'a> {
    fn read(
        context: Context,
        request: &v1::ConfigWatchRequest,
        outgoing: &'a Outgoing,
    ) -> Result<Self, ApiError> {
        if !request.prefix || !request.key.is_empty() {
            check_config_key("key", &request.key).map_err(to_error)?;
        }
        check_instance(&request.instance, &request.labels).map_err(to_error)?;
        Ok(Self {
            namespace: namespace(&context, &request.namespace)?,
            context,
            key: request.key.clone(),
            prefix: request.prefix,
            instance: request.instance.clone(),
            labels: request.labels.clone(),
            sent: BTreeMap::new(),
            batcher: MessageBatcher::new(outgoing),
        })
    }

    fn parse_resume(resume: &str) -> Result<Option<Revision>, ApiError> {
        let resume = Some(resume).filter(|resume| !resume.is_empty());
        let number =
            resume.map(|resume| resume.parse().ok().filter(|&revision: &u64| revision < u64::MAX));
        let wrong = || {
            invalid_field(
                "resume",
                "this is not the `resume` of a response: send it back unchanged",
            )
        };
        number.map(|number| number.map(Revision).ok_or_else(wrong)).transpose()
    }

    async fn run(
        &mut self,
        resume: Option<Revision>,
        cluster_mark: Option<&str>,
    ) -> Result<(), Status> {
        let mut after = match resume {
            None => self.send_all().await?,
            Some(revision) => {
                let known =
                    check_resume_position(&self.context.handle, revision, cluster_mark).await;
                match known.map_err(crate::failed)? {
                    Ok(()) => revision,
                    Err(_) => self.restart().await?,
                }
            }
        };
        loop {
            let lowest = self.follow(after).await?;
            tracing::debug!(
                key = self.key, %after, %lowest,
                "a watch of configuration starts again"
            );
            after = self.restart().await?;
        }
    }

    async fn restart(&mut self) -> Result<Revision, Status> {
        self.sent.clear();
        self.put(v1::ConfigWatchReply { r#type: Type::Reset.into(), ..Default::default() }).await?;
        self.send_all().await
    }

    /// Sends all keys, page by page. Returns the revision after which the watch must follow
    /// changes.
    async fn send_all(&mut self) -> Result<Revision, Status> {
        let mut after: Option<Box<[u8]>> = None;
        let mut first_revision = None;

        loop {
            // Once the first read has been linearizable, this member's state is new enough.
            let consistency = Consistency::stale_if(first_revision.is_some());
            let (page, revision) = self.read_page(after.take(), consistency).await?;
            let start = *first_revision.get_or_insert(revision);

            // A client that is just starting does not need to know about deleted keys.
            for (key, config) in page.iter().filter(|(_, config)| config.current.is_some()) {
                self.send(&text(key), Some(config), String::new()).await?;
            }

            // Continue after a full page. Otherwise the watch follows on from the first page's
            // revision, so that it misses no change between the pages.
            match page.into_iter().nth(KEYS_PER_PAGE - 1) {
                Some((last, _)) if self.prefix => after = Some(last),
                _ => {
                    let synced = Type::Synced.into();
                    let resume = start.0.to_string();
                    self.put(v1::ConfigWatchReply { r#type: synced, resume, ..Default::default() })
                        .await?;
                    self.flush().await?;
                    return Ok(start);
                }
            }
        }
    }

    /// Reads the watched keys that follow `after`, and the revision of that read.
    async fn read_page(
        &self,
        after: Option<Box<[u8]>>,
        consistency: Consistency,
    ) -> Result<(ConfigPage, Revision), Status> {
        let ns = self.namespace;
        let key = self.key.clone();
        let prefix = self.prefix;

        let read = move |view: &View<'_>| {
            let span = object_span(ns, Config::KIND, key.as_bytes(), prefix);
            authorize(view.machine, view.principal, &span)?;

            let page: ConfigPage = if prefix {
                let page = view.machine.objects::<Config>(
                    ns,
                    key.as_bytes(),
                    after.as_deref(),
                    KEYS_PER_PAGE,
                );
                page.into_iter().map(|(key, config)| (key, config.clone())).collect()
            } else {
                let found = view.machine.object::<Config>(ns, key.as_bytes());
                found.map(|config| (key.as_bytes().into(), config.clone())).into_iter().collect()
            };
            Ok((page, view.machine.revision()))
        };

        let page = self.context.query(consistency, read).await.map_err(crate::failed)?;
        page.map_err(|denied| crate::failed(RequestError::Denied(denied)))
    }

    /// Streams every change after a revision. Returns only if the next changes have been compacted,
    /// with the lowest retained revision.
    async fn follow(&mut self, after: Revision) -> Result<Revision, Status> {
        let span = object_span(self.namespace, Config::KIND, self.key.as_bytes(), self.prefix);
        let subscription =
            Subscription::new(&self.context.handle, span, after.next(), PROGRESS_INTERVAL);
        let mut subscription = subscription.with_budget(self.batcher.outgoing.budget());

        loop {
            match subscription.next().await.map_err(crate::failed)? {
                SubscriptionEvent::Changes(changes) => {
                    let last = changes.len().saturating_sub(1);
                    for (index, change) in changes.iter().enumerate() {
                        let record = &change.record;
                        let revision = record.mod_revision();
                        // A watch can only resume after a whole revision.
                        let is_whole =
                            index == last || changes[index + 1].record.mod_revision() > revision;
                        let resume = if is_whole { revision.to_string() } else { String::new() };

                        let config = match Object::from_record(record.value()) {
                            Some(Object::Config(config)) => Some(config),
                            _ => None,
                        };
                        // Strip the first byte of the stored name, which encodes the object's kind.
                        let name = record.name().get(1..).unwrap_or_default();
                        self.send(&text(name), config.as_deref(), resume).await?;
                    }
                }
                SubscriptionEvent::Progress(revision) => {
                    let bookmark = v1::ConfigWatchReply {
                        r#type: Type::Bookmark.into(),
                        resume: revision.to_string(),
                        ..Default::default()
                    };
                    self.put(bookmark).await?;
                }
                SubscriptionEvent::Compacted(lowest) => return Ok(lowest),
            }
            self.flush().await?;
        }
    }

    /// Sends the configuration version that applies to the watching client instance, if it has
    /// changed.
    async fn send(
        &mut self,
        key: &str,
        config: Option<&Config>,
        resume: String,
    ) -> Result<(), Status> {
        let memory = self.batcher.reserve(config.map_or(0, content_bytes)).await?;
        let version = config
            .and_then(|config| config.message_for_instance(key, &self.instance, &self.labels));

        let reply = match version {
            Some(version) => {
                let current = (version.version, version.revision);
                let previous = self.sent.insert(key.to_owned(), current);
                if previous == Some(current) {
                    return Ok(());
                }
                v1::ConfigWatchReply { r#type: Type::Put.into(), version: Some(version), resume }
            }
            None => {
                self.sent.remove(key);
                let gone =
                    v1::ConfigVersion { key: key.to_owned(), deleted: true, ..Default::default() };
                v1::ConfigWatchReply { r#type: Type::Deleted.into(), version: Some(gone), resume }
            }
        };

        self.put_reserved(reply, memory).await
    }

    async fn put(&mut self, reply: v1::ConfigWatchReply) -> Result<(), Status> {
        self.put_reserved(reply, None).await
    }

    /// Sends a response. `memory` is the permit that was reserved before a large response was
    /// built.
    async fn put_reserved(
        &mut self,
        mut reply: v1::ConfigWatchReply,
        memory: Option<MemoryPermit>,
    ) -> Result<(), Status> {
        append_cluster_suffix(&self.context.handle, &mut reply.resume);
        self.batcher.put(reply, memory).await.map_err(Status::from)
    }

    async fn flush(&mut self) -> Result<(), Status> {
        self.batcher.flush().await.map_err(Status::from)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn verdict(schema: &str, content: &str) -> Result<(), String> {
        let result = validate(schema.as_bytes(), Some(content.as_bytes()), "content");
        result.map_err(|refused| refused.facts["field"].clone())
    }

    #[test]
    fn contents_are_checked_by_their_schema() {
        let schema =
            r#"{"type": "object", "required": ["n"], "properties": {"n": {"maximum": 5}}}"#;
        assert_eq!(verdict(schema, r#"{"n": 5}"#), Ok(()));
        for wrong in [r#"{"n": 6}"#, "{}", "no json", "", r#"{"n": 9, "n": 1}"#] {
            assert_eq!(verdict(schema, wrong), Err("content".to_owned()), "{wrong}");
        }
    }

    #[test]
    fn content_declared_as_json_must_be_valid() {
        let check = |key: &str, said: &str, content: &str, media: &str, is_good: bool| {
            let found = media_of(key, said, content.as_bytes());
            let holds = !is_json_media_type(&found) || check_json(content.as_bytes()).is_ok();
            assert_eq!((&*found, holds), (media, is_good), "{key} {said} {content}");
        };
        check("a", "", "colour = blue", "", true);
        check("a", "", " {\"n\": 1}", JSON, true);
        check("a", "", "{\"n\": 1", JSON, false);
        check("a", "", "{\"n\": 1, \"n\": 2}", JSON, false);
        check("a", "", "[1, 2]", JSON, true);
        check("a", "", "[server]\nport = 1", "", true);
        check("a.json", "", "port = 1", JSON, false);
        check("a.json", "text/plain", "{{ template }}", "text/plain", true);
        check(
            "a",
            "application/problem+json; charset=utf-8",
            "x",
            "application/problem+json; charset=utf-8",
            false,
        );
    }

    /// A schema cannot make the server read files or URLs, and neither a reference to itself nor a
    /// pattern can keep it busy.
    #[test]
    fn external_references_and_costly_schemas_are_refused() {
        for schema in [
            "no json",
            r#"{"type": 7}"#,
            r#"{"$ref": "http://127.0.0.1:1/x.json"}"#,
            r#"{"$ref": "file:///etc/hostname"}"#,
            r#"{"pattern": "(((((a{1,100}){1,100}){1,100}){1,100}){1,100})"}"#,
            r#"{"pattern": "(?=a)b"}"#,
        ] {
            assert_eq!(verdict(schema, "1"), Err("schema".to_owned()), "{schema}");
        }
        for circle in [r##"{"$ref": "#"}"##, r##"{"allOf": [{"$ref": "#"}]}"##] {
            assert_eq!(verdict(circle, "1"), Ok(()), "{circle}");
        }
        let text = format!("\"{}b\"", "a".repeat(100));
        assert_eq!(verdict(r#"{"pattern": "^(a+)+$"}"#, &text), Err("content".to_owned()));
    }
}
