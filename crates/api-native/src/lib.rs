//! The native API, `tenure.v1`. It decodes requests and encodes responses; the state machine makes
//! the decisions.
//!
//! One function turns a request into a [`Plan`], and another turns the result into the response.
//! Both are shared by single calls and the pipeline, so a call means the same in either.
//!
//! A request that contradicts itself is refused as INVALID, and the error names the field. Ids that
//! the server generates are derived from the request id, if there is one, so that a retry sends the
//! same command.
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod access;
pub(crate) mod calls;
mod configs;
pub mod errors;
mod jobs;
pub(crate) mod kv;
pub mod members;
pub(crate) mod pipeline;
mod pools;
mod record_store;
mod records;
mod registry;
mod render;
mod schedules;
pub mod sessions;
pub(crate) mod snapshots;
pub mod status;
mod txns;
mod upgrade;
mod waits;
mod watches;

use std::net::IpAddr;
use std::pin::Pin;

use bytes::Bytes;
use futures_util::TryFutureExt as _;
use tenure_machine::{
    CallReply, Key, NamespaceId, Op, OpReply, Query, Record, Rejection, RequestId, Revision,
    SessionId, Space, Txn, release,
};
use tenure_runtime::auth::AuthError;
use tenure_runtime::call::{Encoding, Incoming, Outgoing, RequestMetadata, Router, Status};
use tenure_runtime::descriptors::MessageLayout;
use tenure_runtime::driver::handle::{
    DriverReply, ReadResult, Request, RequestError, View, WriteResult,
};
use tenure_runtime::driver::identity::{Identity, LastContact};
use tenure_runtime::driver::response_queue::Outcome;
use tenure_runtime::limits::offload::{LARGE_BYTES, try_offload};
use tenure_runtime::protobuf::txn_capacity;
use tenure_runtime::{Consistency, Context};
use tenure_wire::Method;
use tenure_wire::tenure::v1;

use self::errors::CallKind;

/// How to execute a call: the request for the driver, and how to encode its response.
#[allow(
    clippy::large_enum_variant,
    reason = "nearly every call is ready, and a box would cost it an allocation"
)]
pub enum Plan {
    Ready(Request, ResponseEncoder),
    /// The plan depends on the state, which must be read first.
    Pending(PendingPlan),
}

pub(crate) type PendingPlan = Pin<Box<dyn Future<Output = Result<Plan, ApiError>> + Send>>;

/// How to build the response from an [`Outcome`]. Rare variants are boxed to keep this type small,
/// because a pipeline holds one for each open request.
pub enum ResponseEncoder {
    /// A write, whose state machine reply is sent as the response.
    Change(PendingState),
    Get(Box<[u8]>),
    Range(Box<kv::RangePage>),
    SessionRenew(Box<[u64]>),
    /// A transaction, whose response has a part for each operation.
    Txn(Box<txns::Steps>),
}

/// What the server must remember about a call until the reply arrives.
pub enum PendingState {
    Empty,
    /// The session that was created implicitly for the call. It is ended if the call waits and then
    /// fails.
    Session(NamespaceId, SessionId),
    /// The upcoming run times of a new schedule.
    Ticks(Box<[u64]>),
    /// The write has an `expect` condition. If `is_negated` is set, its compares succeed when the
    /// condition is not met.
    Expectation {
        is_negated: bool,
    },
}

impl PendingState {
    /// Adds the upcoming run times to the response for a new schedule.
    fn complete(self, mut response: CallReply) -> CallReply {
        if let Self::Ticks(ticks) = self
            && let CallReply::SchedulePut(reply) = &mut response
        {
            reply.next_unix_ms = ticks.into();
        }
        response
    }
}

/// The planning function for each method that a pipeline accepts, by path: all writes, and key
/// reads.
pub(crate) type Plans = std::collections::HashMap<&'static str, PlanFn>;
pub(crate) type PlanFn =
    std::sync::Arc<dyn Fn(&Context, &Caller, Bytes) -> Result<Plan, ApiError> + Send + Sync>;

/// Collects the native API's method handlers as they are registered.
pub struct Routes<'a> {
    router: &'a mut Router,
    plans: Plans,
}

impl Routes<'_> {
    /// Registers a unary method. If the method writes, its errors report whether the write was
    /// applied.
    fn unary<F, R>(&mut self, path: &'static str, method: F)
    where
        F: Fn(RequestMetadata, Bytes) -> R + Send + Sync + 'static,
        R: Future<Output = Result<Bytes, Status>> + Send + 'static,
    {
        let is_change = is_change(path);
        let with_outcome =
            move |status| if is_change { errors::change_status(status) } else { status };
        self.router.unary(path, move |call, message| method(call, message).map_err(with_outcome));
    }
}

/// Whether a method may write, so that its errors must report whether the write was applied.
fn is_change(path: &str) -> bool {
    let reads = [
        "Kv/Get",
        "Kv/Range",
        "Members/List",
        "RecordStore/Get",
        "Sessions/Get",
        "Sessions/List",
        "Status/Get",
        "Status/History",
        "Watches/Poll",
    ];
    path.strip_prefix("/tenure.v1.").is_some_and(|call| !reads.contains(&call))
        && !Query::PATHS.contains(&path)
}

/// Refuses a write with a field or an enum value that this release does not know. It may be a newer
/// client's safety option, which the decoder would drop.
pub(crate) fn check_fields(path: &str, message: &[u8]) -> Result<(), ApiError> {
    match MessageLayout::of_request(path).and_then(|layout| layout.find_unknown(message)) {
        Some((field, unknown)) if is_change(path) => {
            let reason = format!(
                "release {} does not know {unknown}: omit it, or upgrade the server",
                release()
            );
            Err(invalid_field(field, reason))
        }
        _ => Ok(()),
    }
}

/// Like [`check_fields`], for a unary call. JSON has been checked while it was converted.
pub(crate) fn check_call_fields(
    call: &RequestMetadata,
    path: &str,
    message: &[u8],
) -> Result<(), Status> {
    if call.encoding == Encoding::Grpc {
        check_fields(path, message).map_err(into_status)
    } else {
        Ok(())
    }
}

/// Registers a method both as a unary call and for pipelines. `planned` converts its request to a
/// [`Plan`].
fn mount_planned(router: &mut Routes<'_>, context: &Context, path: &'static str, planned: PlanFn) {
    router.plans.insert(path, planned.clone());

    let context = context.clone();
    router.unary(path, move |call, message| {
        let context = context.clone();
        let planned = planned.clone();
        async move {
            let context = admit(context, &call, path).await?;
            check_size(&context, message.len())?;
            check_call_fields(&call, path, &message)?;

            let caller = Caller::of(&call);
            let plan = in_namespace(&context, || planned(&context, &caller, message.clone()))
                .await
                .map_err(into_status)?;
            run(&context, plan).await
        }
    });
}

/// Authenticates the caller. The returned context acts with the caller's permissions.
pub(crate) async fn admit(
    context: Context,
    call: &RequestMetadata,
    path: &'static str,
) -> Result<Context, Status> {
    context
        .admit(call, path)
        .await
        .map_err(|auth_error| into_status(Box::new(errors::from_auth_error(auth_error))))
}

/// Registers a streaming method. The stream ends when its caller logs out or the user is deleted.
pub(crate) fn stream<F, R>(
    router: &mut Routes<'_>,
    context: &Context,
    path: &'static str,
    method: F,
) where
    F: Fn(Context, RequestMetadata, Incoming, Outgoing) -> R + Clone + Send + Sync + 'static,
    R: Future<Output = Result<(), Status>> + Send + 'static,
{
    let context = context.clone();
    router.router.stream(path, move |call, incoming, outgoing| {
        let context = context.clone();
        let method = method.clone();
        async move {
            let context = admit(context, &call, path).await?;
            let caller = context.clone();
            tokio::select! {
                ended = method(context, call, incoming, outgoing) => ended,
                () = caller.invalidated() => {
                    Err(into_status(Box::new(errors::from_auth_error(AuthError::Token))))
                }
            }
        }
    });
}

/// Decodes the request of a call, and checks its namespace first, so that a caller without
/// permissions there learns nothing else.
pub(crate) fn decode_request<Q: Method>(context: &Context, message: Bytes) -> Result<Q, ApiError> {
    if let Some(entry) = &context.audit_entry {
        entry.set_request(&message);
    }
    let request =
        Q::from_bytes(message).map_err(|error| invalid_field("body", error.to_string()))?;
    namespace(context, request.namespace())?;
    Ok(request)
}

/// Like [`decode_request`], for calls without a [`Plan`]: also charges the call to its namespace's
/// rate limit.
pub(crate) async fn decode_rate_limited<Q: Method>(
    context: &Context,
    message: Bytes,
) -> Result<Q, Status> {
    let decode = || {
        let request: Q = decode_request(context, message.clone())?;
        check_rate_limit(context, namespace(context, request.namespace())?, CallKind::Read)?;
        Ok(request)
    };
    in_namespace(context, decode).await.map_err(into_status)
}

pub(crate) fn check_rate_limit(
    context: &Context,
    namespace: NamespaceId,
    kind: CallKind,
) -> Result<(), ApiError> {
    context
        .check_rate(namespace)
        .map_err(|retry_after| Box::new(errors::rate_limited(retry_after, kind)))
}

/// Charges a plan to the rate limit of its namespace. Calls that only release or renew something
/// are always allowed, because other callers may be waiting for them.
pub(crate) fn check_plan_rate_limit(context: &Context, plan: &Plan) -> Result<(), ApiError> {
    let only_finalizes = |op: &Op| match op {
        Op::Call(logged) => logged.call.only_finalizes(),
        Op::SessionEnd { .. } => true,
        _ => false,
    };
    let Plan::Ready(request, _) = plan else {
        // A pending plan is charged once it is ready.
        return Ok(());
    };
    match request {
        Request::Write(txn) if txn.then.iter().chain(&txn.otherwise).all(only_finalizes) => Ok(()),
        Request::Write(txn) => check_rate_limit(context, txn.namespace, CallKind::Change),
        Request::Read(read, _) => check_rate_limit(context, read.namespace(), CallKind::Read),
        Request::Renew(_) => Ok(()),
    }
}

pub(crate) type ApiError = Box<v1::Error>;

/// Information about a caller from its connection and request headers.
#[derive(Clone, Default)]
pub(crate) struct Caller {
    /// The `Idempotency-Key` header of an HTTP call.
    pub(crate) idempotency_key: Option<String>,
    pub(crate) deadline: Option<tokio::time::Instant>,
    pub(crate) address: Option<IpAddr>,
}

impl Caller {
    fn of(call: &RequestMetadata) -> Self {
        let key = if call.encoding == Encoding::NativeJson {
            call.metadata.get("idempotency-key")
        } else {
            None
        };
        let key = key
            .and_then(|value| value.to_str().ok())
            .map(|key| tenure_http::transcode::unquoted(key).to_owned());
        Self { idempotency_key: key, deadline: call.deadline, address: call.direct_address() }
    }
}

pub fn mount(router: &mut Router, context: &Context) {
    let router = &mut Routes { router, plans: Plans::default() };
    access::mount(router, context);
    configs::mount(router, context);
    calls::mount(router, context);
    kv::mount(router, context);
    members::mount(router, context);
    record_store::mount(router, context);
    registry::mount(router, context);
    sessions::mount(router, context);
    snapshots::mount(router, context);
    status::mount(router, context);
    watches::mount(router, context);
    txns::mount(router, context);
    // Register the pipeline last, because it needs the planning functions of all other methods.
    pipeline::mount(router, context);
}

/// Registers a method. The function `plan` converts its request to a [`Plan`].
pub(crate) fn planned<Q, F>(router: &mut Routes<'_>, context: &Context, path: &'static str, plan: F)
where
    Q: Method + 'static,
    F: Fn(&Context, &Caller, Q) -> Result<Plan, ApiError> + Copy + Send + Sync + 'static,
{
    let planned: PlanFn = std::sync::Arc::new(move |context, caller, message| {
        plan(context, caller, decode_request(context, message)?)
    });
    mount_planned(router, context, path, planned);
}

pub(crate) fn check_size(context: &Context, len: usize) -> Result<(), Status> {
    let max = context.settings.max_request_bytes;
    if len > max { Err(into_status(Box::new(errors::too_large(len, max)))) } else { Ok(()) }
}

pub fn into_status(error: ApiError) -> Status {
    errors::to_status(*error)
}

/// The status for a stream that ends because a request to the driver failed.
pub(crate) fn failed(failure: RequestError) -> Status {
    into_status(Box::new(errors::from_request_error(&failure, CallKind::Read)))
}

/// Runs the plan of a single call.
pub(crate) async fn run(context: &Context, plan: Plan) -> Result<Bytes, Status> {
    check_plan_rate_limit(context, &plan).map_err(into_status)?;
    let (request, encoder) = match plan {
        Plan::Ready(request, encoder) => (request, encoder),
        Plan::Pending(pending) => {
            let plan = pending.await.map_err(into_status)?;
            return Box::pin(run(context, plan)).await;
        }
    };
    let stale = contact_of(context, &request);
    let outcome = match request {
        Request::Write(txn) => waits::write(context, txn).await.map_err(into_status)?,
        request => context.request(request).await,
    };
    complete(context, encoder, outcome, stale).await.map_err(into_status)
}

/// For a stale read, returns this member's last contact with the leader, so that the response can
/// report how stale it may be.
fn contact_of(context: &Context, request: &Request) -> Option<LastContact> {
    matches!(request, Request::Read(_, Consistency::Stale)).then(|| context.identity.contact())
}

/// Encodes the response. A large response is encoded on another thread.
pub(crate) async fn complete(
    context: &Context,
    encoder: ResponseEncoder,
    outcome: Outcome,
    stale: Option<LastContact>,
) -> Result<Bytes, ApiError> {
    let is_large = match &outcome {
        Ok(DriverReply::Write(written)) => {
            written.reply.result.as_ref().is_ok_and(|reply| txn_capacity(reply) >= LARGE_BYTES)
        }
        _ => false,
    };
    match encoder {
        encoder if is_large => {
            let context = context.clone();
            let response =
                Box::pin(try_offload(move || encoder.encode(&context, outcome, stale))).await;
            response.unwrap_or_else(|| Err(Box::new(errors::response_not_built())))
        }
        encoder => encoder.encode(context, outcome, stale),
    }
}

impl ResponseEncoder {
    /// Encodes the driver's reply as the response to this call. For a stale read, `stale` is the
    /// last contact with the leader, whose age goes into the header.
    fn encode(
        self,
        context: &Context,
        outcome: Outcome,
        stale: Option<LastContact>,
    ) -> Result<Bytes, ApiError> {
        let driver_reply = outcome.map_err(|failure| {
            let kind = if matches!(self, Self::Get(_) | Self::Range(_)) {
                CallKind::Read
            } else {
                CallKind::Change
            };
            Box::new(errors::from_request_error(&failure, kind))
        })?;

        match driver_reply {
            DriverReply::Write(written) => self.encode_write(context, written),
            DriverReply::Read(found, revision) => {
                let stale_ms = stale.map_or(0, LastContact::age_ms);
                let header = v1::Header { stale_ms, ..header(&context.identity, revision) };
                self.encode_read(context, found, header)
            }
            DriverReply::Renewed(replies, revision) => {
                let Self::SessionRenew(ids) = self else { return Err(wrong_reply_kind()) };
                let reply = sessions::renew_response(context, &ids, Ok((replies, revision)))?;
                sessions::require_any_renewed(reply).map(|reply| encoded(&reply))
            }
        }
    }

    fn encode_read(
        self,
        context: &Context,
        found: Result<ReadResult, Rejection>,
        header: v1::Header,
    ) -> Result<Bytes, ApiError> {
        let found = found.map_err(|rejection| {
            errors::from_rejection(&rejection, CallKind::Read, context.identity.stamp())
        })?;
        match (self, found) {
            (Self::Get(key), ReadResult::Record(record)) => {
                kv::get_response(&key, record.as_ref(), header)
            }
            (Self::Get(key), ReadResult::Range(range)) => {
                kv::get_response(&key, range.finish().records.first(), header)
            }
            (Self::Range(page), ReadResult::Range(range)) => {
                Ok(encoded(&page.response(&range.finish(), header)))
            }
            _ => Err(wrong_reply_kind()),
        }
    }

    /// Encodes the result of a committed write, or converts its rejection to an error.
    fn encode_write(self, context: &Context, written: WriteResult) -> Result<Bytes, ApiError> {
        let WriteResult { reply, remaining_ms } = written;
        let header =
            v1::Header { replayed: reply.replayed, ..header(&context.identity, reply.revision) };

        let result = match reply.result {
            Ok(result) => result,
            Err(rejection) => {
                let mut error = self.rejection_error(context, rejection);
                // A retry with this request id would get the same stored error for ten minutes,
                // even if the cause (such as a held lock) is gone by then.
                if header.replayed && error.retryable {
                    error.message.push_str(
                        "; this is the first response to this request id: use a new id \
                            to try again",
                    );
                }
                return Err(error);
            }
        };

        // This is a retry whose first result was not kept. All that is known is whether its
        // `expect` condition held.
        if let [OpReply::ResultNotRetained] = result.results[..] {
            let is_conflict = match self {
                // Negated compares succeed when the condition does not hold.
                Self::Change(PendingState::Expectation { is_negated }) => {
                    result.succeeded == is_negated
                }
                _ => false,
            };
            let error =
                if is_conflict { errors::conflict_not_retained() } else { errors::not_retained() };
            return Err(Box::new(error));
        }

        let pending_state = match self {
            Self::Txn(steps) => {
                let v1::TxnBodyReply { succeeded, replies, failed } =
                    steps.response(result, remaining_ms)?;
                let response = v1::TxnRunReply { header: Some(header), succeeded, replies, failed };
                return Ok(encoded(&response));
            }
            Self::Change(pending_state) => pending_state,
            _ => return Err(wrong_reply_kind()),
        };

        // Every other write is a single call, whose result comes last.
        let mut results = result.results;
        match results.pop().ok_or_else(wrong_reply_kind)? {
            OpReply::Call(reply) => {
                Ok(pending_state.complete(std::sync::Arc::unwrap_or_clone(reply)).encode(&header))
            }
            // The `expect` condition failed, so the transaction read the key's current record
            // instead.
            OpReply::Range(range) => {
                Err(Box::new(errors::conflict(range.records.first().map(record))))
            }
            OpReply::Put { prev } => Ok(encoded(&kv::put_reply(Some(header), prev.as_ref()))),
            OpReply::Delete { deleted, prev } => {
                Ok(encoded(&kv::delete_reply(Some(header), deleted, &prev)))
            }
            OpReply::SessionCreated { id, token, ttl_ms } => {
                let remaining_ms = remaining_ms.min(ttl_ms);
                Ok(encoded(&v1::SessionCreateReply {
                    header: Some(header),
                    id: id.0,
                    token,
                    ttl_ms,
                    remaining_ms,
                }))
            }
            OpReply::SessionEnded => Ok(encoded(&v1::SessionEndReply { header: Some(header) })),
            _ => Err(wrong_reply_kind()),
        }
    }

    /// Converts a write's rejection to an error. Also ends the session that a lock request created
    /// for itself, if its wait has failed.
    fn rejection_error(&self, context: &Context, rejection: Rejection) -> ApiError {
        // End the implicitly created session only if the call waited. A call that was rejected
        // immediately may be a late duplicate of a call whose session is alive, or a different
        // request with the same id.
        let has_waited = match &rejection {
            Rejection::TimeoutWaiting { .. } | Rejection::Cancelled { .. } => true,
            Rejection::Refused(rule_error) => {
                rule_error.code == tenure_machine::RuleErrorCode::Deadlock
            }
            _ => false,
        };
        if let Self::Change(PendingState::Session(namespace, session)) = self
            && has_waited
        {
            let end = Op::SessionEnd { session: *session, token: None };
            context.write_detached(Txn { namespace: *namespace, ..Txn::of(end) });
        }

        let mut error =
            errors::from_rejection(&rejection, CallKind::Change, context.identity.stamp());
        // The session of the caller has ended, so a retry cannot help.
        if error.code == "SESSION_EXPIRED" && error.facts.is_empty() {
            error.retryable = false;
        }

        // The caller can only renew a session that this call created if it has chosen the id.
        if let Self::Change(PendingState::Session(_, created)) = self
            && let Rejection::SessionExpired { session } = &rejection
            && created == session
        {
            error.message = "the session that was made for `ttl_ms` ended while this call waited: \
                to wait longer, renew it during the wait; `session_id` lets you choose its id"
                .to_owned();
        }

        Box::new(error)
    }
}

/// The error for a reply that does not match its request. This is a server bug; the caller sees an
/// unknown outcome.
fn wrong_reply_kind() -> ApiError {
    tracing::error!("the state machine returned a reply of the wrong kind");
    Box::new(errors::from_request_error(&RequestError::Unknown, CallKind::Change))
}

/// Converts bytes to text, replacing invalid UTF-8.
pub(crate) fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn encoded(reply: &impl tenure_wire::Plain) -> Bytes {
    reply.to_bytes().into()
}

/// The header of a response: the responding member, and the revision.
pub(crate) fn header(identity: &Identity, revision: Revision) -> v1::Header {
    v1::Header {
        revision: revision.0,
        cluster_id: identity.cluster(),
        member_id: identity.member(),
        raft_term: identity.term(),
        replayed: false,
        stale_ms: 0,
    }
}

/// The header for a read that runs on the driver's thread.
pub(crate) fn header_of(view: &View<'_>, consistency: Consistency) -> Option<v1::Header> {
    let stale_ms = if consistency.is_stale() { view.identity.contact().age_ms() } else { 0 };
    Some(v1::Header { stale_ms, ..header(view.identity, view.machine.revision()) })
}

/// Looks up a namespace. A caller without permissions in it gets the same error as for an unknown
/// namespace.
pub(crate) fn namespace(context: &Context, name: &str) -> Result<NamespaceId, ApiError> {
    let missing = || {
        errors::not_found(&format!("unknown namespace `{name}`"), &[("namespace", name.to_owned())])
    };
    context.namespace_id(name).ok_or_else(|| Box::new(missing()))
}

/// Calls `plan`. If the namespace is unknown, catches up with the log and tries once more: another
/// member may have just created it, or this one may have started without data.
async fn in_namespace<T>(
    context: &Context,
    plan: impl Fn() -> Result<T, ApiError>,
) -> Result<T, ApiError> {
    match plan() {
        Err(error) if is_unknown_namespace(&error) => {}
        planned => return planned,
    }
    catch_up(context).await?;
    plan()
}

fn is_unknown_namespace(error: &v1::Error) -> bool {
    error.code == "NOT_FOUND" && error.facts.contains_key("namespace")
}

async fn catch_up(context: &Context) -> Result<(), ApiError> {
    context.catch_up().await.map_err(|auth_error| Box::new(errors::from_auth_error(auth_error)))
}

pub(crate) fn invalid_field(field: &str, reason: impl Into<String>) -> ApiError {
    Box::new(errors::invalid(field, reason))
}

/// The value of a field that can be given as text or as bytes.
pub(crate) fn either<'a>(
    field: &str,
    text: &'a str,
    bytes: &'a [u8],
) -> Result<&'a [u8], ApiError> {
    tenure_machine::text_or_bytes_field(field, text, bytes).map_err(to_error)
}

pub(crate) fn key(namespace: NamespaceId, name: &[u8]) -> Key {
    Key::new(Space::Keys, namespace, name)
}

/// The request id, from the message or from the `Idempotency-Key` header.
pub(crate) fn request_id(
    meta: Option<&v1::RequestMeta>,
    caller: &Caller,
) -> Result<Option<RequestId>, ApiError> {
    let from_header = caller
        .idempotency_key
        .as_deref()
        .map(tenure_machine::uuid)
        .transpose()
        .map_err(to_error)?;
    match (tenure_machine::request_id(meta).map_err(to_error)?, from_header) {
        (Some(a), Some(b)) if a != b => {
            Err(invalid_field("request", "the request id and `Idempotency-Key` differ"))
        }
        (a, b) => Ok(a.or(b)),
    }
}

pub(crate) fn session_id(field: &str, id: u64) -> Result<SessionId, ApiError> {
    tenure_machine::session_id(field, id).map_err(to_error)
}

/// Turns a refusal of the state machine into an error for the caller.
pub(crate) fn to_error(rule_error: tenure_machine::RuleError) -> ApiError {
    // The log's clock is only needed to compute ages in error details. This error reports no ages.
    Box::new(errors::from_rejection(
        &rule_error.into(),
        CallKind::Change,
        tenure_machine::LogTime(0),
    ))
}

/// Converts a record to its native API message, using text fields wherever the bytes are valid
/// UTF-8.
pub(crate) fn record(record: &Record) -> v1::Record {
    let (meta, _, value) = record.parts();
    let (key, key_bytes) = text_or_bytes(record.name());
    let (value, value_bytes) = text_or_bytes(value);
    v1::Record {
        key,
        key_bytes,
        value,
        value_bytes,
        create_revision: meta.create_revision.0,
        mod_revision: meta.mod_revision.0,
        version: meta.version,
        session: meta.owner.0,
        size: None,
    }
}

pub(crate) fn text_or_bytes(bytes: &[u8]) -> (String, Bytes) {
    match std::str::from_utf8(bytes) {
        Ok(text) => (text.to_owned(), Bytes::new()),
        Err(_) => (String::new(), Bytes::copy_from_slice(bytes)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_id_and_idempotency_key_must_agree() {
        let key = "00112233445566778899aabbccddeeff".to_owned();
        let caller = Caller { idempotency_key: Some(key), ..Caller::default() };
        let meta =
            |text: &str| v1::RequestMeta { id: Some(v1::request_meta::Id::Uuid(text.to_owned())) };
        assert!(
            request_id(Some(&meta("00112233-4455-6677-8899-aabbccddeeff")), &caller)
                .unwrap()
                .is_some()
        );
        assert!(request_id(None, &caller).unwrap().is_some());
        assert!(request_id(Some(&meta("10112233-4455-6677-8899-aabbccddeeff")), &caller).is_err());
    }
}
