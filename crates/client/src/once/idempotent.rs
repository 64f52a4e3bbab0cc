//! Idempotency records: run work once per key, and get its stored result afterwards.
//!
//! Across all processes, at most one caller at a time gets an attempt at a key. Other callers get
//! the stored result, or learn that the work is running. Heartbeats keep the attempt alive until
//! its [`Attempt`] and all clones are dropped. If the caller of [`Idempotent::begin`] is dropped
//! before the grant arrives, the attempt is undone.
//!
//! If the work returns an error, or its process dies, it is unknown whether the work was done, and
//! [`Idempotent::on_unknown`] decides what the next caller gets. With [`OnUnknown::Retry`], an
//! attempt whose process freezes for longer than its lease may be followed by another while it is
//! still running. Then have other systems check [`Attempt::token`], or send them the
//! [effect key](Attempt::effect_key).

use std::fmt;
use std::future::Future;
use std::panic::{AssertUnwindSafe, resume_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use sha2::{Digest, Sha256};
use tenure_wire::tenure::v1::idempotency_begin_reply::Result as Begin;
use tenure_wire::tenure::v1::{self, OnUnknown};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use crate::leases::lease::{LeaseTiming, LostReason};
use crate::once::failure::{Declaration, RetryableError, Snooze, StoredFailure, warn_of_doubt};
use crate::once::foreign_errors::{chain, describe, did_nothing};
use crate::once::key::check_once_key;
use crate::once::scope::{
    Abandonment, RunGuard, Scope, around_settle, note_keyed_call, parent_job,
};
use crate::transport::abandoned::{finish_if_dropped, undo, undo_if_lost, undo_persistently};
use crate::transport::client::{CallPlan, Client, retry_until_response, wrong_response_type};
use crate::transport::clock::{BootTime, millis};
use crate::transport::declare::{FromWire, either, mirror, setters, unless_zero};
use crate::transport::error::{Code, Error, Outcome, Problem};
use crate::transport::renewal_thread::{Renewable, spawn_keep_alive};
use crate::transport::requests::{RequestId, random_name};
use crate::transport::trace::Span;

/// The largest body that is stored. For a larger body, a replay has only the size and a digest.
pub const BODY_BYTES_MAX: usize = 256 << 10;
/// The longest [retention](Idempotent::retention): 100 years.
pub const FOREVER: Duration = Duration::from_millis(3_155_760_000_000);
/// How much of the reason for an unknown outcome the server stores.
const REASON_BYTES_MAX: usize = 256;
/// The shortest lease of an attempt.
const TTL_MIN: Duration = Duration::from_secs(1);
/// Pause before waiting again if the response to the previous wait was lost.
const RETRY_DELAY: Duration = Duration::from_millis(300);

/// The pause that is suggested after `settle` has not decided about work that a restore has lost.
pub(crate) const UNDECIDED_DELAY: Duration = Duration::from_secs(5);
/// The [reason](UnknownOutcome::reason) for work that may have run before a restore.
const RESTORED: &str = "the cluster was restored from a backup";
const DECLARE_HINT: &str = "if this error proves that the work has failed, return an error type of \
    your own for that case, and declare it with `fails_with`";

/// Returns the key of one step of a larger operation. It is the same for each attempt, and
/// different for each parent and step.
///
/// It is `d1-` and the SHA-256, in hexadecimal, of `tenure derived key 1`, a zero byte, the length
/// of the parent in bytes (8 bytes, big endian), the parent, and the step. This never changes: a
/// new algorithm would have another prefix.
///
/// ```
/// let charge = tenure_client::derive("order-42", "charge");
/// assert_eq!(charge, tenure_client::derive("order-42", "charge"));
/// assert_ne!(charge, tenure_client::derive("order-4", "2charge"));
/// ```
#[must_use]
pub fn derive(parent: &str, step: &str) -> String {
    let mut hash = Sha256::new();
    hash.update(b"tenure derived key 1\0");
    hash.update((parent.len() as u64).to_be_bytes());
    hash.update(parent);
    hash.update(step);
    format!("d1-{}", hex::encode(hash.finalize()))
}

mirror! {
    /// Identifies a request, to detect a different one under the same key ([`Code::Mismatch`]).
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Fingerprint from print: v1::Fingerprint {
        /// Names the algorithm and its version. Fingerprints of different algorithms cannot be
        /// compared, and count as different requests.
        pub algorithm: String,
        /// The digest of the request, 1 to 64 bytes.
        pub digest: Vec<u8>,
    }
}

impl Fingerprint {
    /// The SHA-256 of the bytes that identify the request, with the algorithm `sha256-1`.
    #[must_use]
    pub fn of(request: impl AsRef<[u8]>) -> Self {
        Self { algorithm: "sha256-1".to_owned(), digest: Sha256::digest(request.as_ref()).to_vec() }
    }
}

impl From<Fingerprint> for v1::Fingerprint {
    fn from(print: Fingerprint) -> Self {
        Self { algorithm: print.algorithm, digest: print.digest.into() }
    }
}

mirror! {
    /// The result of the work: a number, headers and bytes. The service does not interpret it.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct StoredResult from wire: v1::IdempotencyResult {
        /// The caller's own number, such as an HTTP status or an exit code.
        pub status: u32,
        /// The headers: at most 1,000, and at most 64 KiB in total.
        pub headers: Vec<(String, String)>,
        /// The body. If it is larger than [`BODY_BYTES_MAX`], only its size and a digest are
        /// stored.
        pub body: Bytes = either(wire.body, wire.body_bytes),
        /// The size and the SHA-256 of a body that was not stored.
        pub not_retained: Option<v1::IdempotencyBodyLost>,
        /// Whether this result is a rejection of the request, so that a corrected request may reuse
        /// the idempotency key.
        pub replaceable: bool,
    }
}

impl FromWire<v1::IdempotencyHeader> for (String, String) {
    fn from_wire(header: v1::IdempotencyHeader) -> Self {
        (header.name, header.value)
    }
}

impl StoredResult {
    /// A result with a body and nothing else.
    pub fn new(body: impl Into<Bytes>) -> Self {
        Self { body: body.into(), ..Self::default() }
    }

    /// Sets the status, such as an HTTP status or an exit code.
    #[must_use]
    pub fn status(self, status: u32) -> Self {
        Self { status, ..self }
    }

    /// False for a step that was decided as done, but without a value. Its empty body then does
    /// not mean that the work has returned nothing.
    #[must_use]
    pub fn has_value(&self) -> bool {
        self.header("Tenure-Value") != Some("none")
    }

    pub(crate) fn header(&self, wanted: &str) -> Option<&str> {
        self.headers
            .iter()
            .find(|(name, _)| name.eq_ignore_ascii_case(wanted))
            .map(|(_, value)| value.as_str())
    }

    /// A copy without headers and with only the body's size and digest, for a result that cannot be
    /// stored in full.
    pub(crate) fn without_content(&self) -> Self {
        let not_retained = self.not_retained.clone().or_else(|| Some(size_and_digest(&self.body)));
        let Self { status, replaceable, .. } = *self;
        Self { status, not_retained, replaceable, ..Self::default() }
    }

    pub(crate) fn wire(&self) -> v1::IdempotencyResult {
        let header = |(name, value): &(String, String)| v1::IdempotencyHeader {
            name: name.clone(),
            value: value.clone(),
        };
        let is_too_large = self.body.len() > BODY_BYTES_MAX;
        let not_retained =
            self.not_retained.clone().or_else(|| is_too_large.then(|| size_and_digest(&self.body)));
        v1::IdempotencyResult {
            status: self.status,
            headers: self.headers.iter().map(header).collect(),
            body_bytes: if not_retained.is_some() { Bytes::new() } else { self.body.clone() },
            not_retained,
            replaceable: self.replaceable,
            ..Default::default()
        }
    }
}

fn size_and_digest(body: &[u8]) -> v1::IdempotencyBodyLost {
    v1::IdempotencyBodyLost {
        size: body.len() as u64,
        sha256: Sha256::digest(body).to_vec().into(),
    }
}

/// Collects a body chunk by chunk. If it becomes too large, only its size and digest are computed.
#[derive(Clone, Debug, Default)]
pub struct BodySink {
    body: Vec<u8>,
    size: u64,
    hash: Sha256,
}

impl BodySink {
    /// Adds the next chunk.
    pub fn push(&mut self, bytes: &[u8]) {
        self.size += bytes.len() as u64;
        self.hash.update(bytes);
        if self.size > BODY_BYTES_MAX as u64 {
            self.body = Vec::new();
        } else {
            self.body.extend_from_slice(bytes);
        }
    }

    /// Returns the whole body, or its size and digest.
    #[must_use]
    pub fn finish(self) -> StoredResult {
        let sha256 = self.hash.finalize().to_vec().into();
        let too_large = self.size > BODY_BYTES_MAX as u64;
        let not_retained = too_large.then_some(v1::IdempotencyBodyLost { size: self.size, sha256 });
        StoredResult { not_retained, ..StoredResult::new(self.body) }
    }
}

/// The outcome of [`Idempotent::begin`].
#[derive(Debug)]
pub enum BeginOutcome {
    /// The caller has to do the work.
    Granted(Attempt),
    /// Another caller is doing the work.
    InFlight(InFlight),
    /// The work is done.
    Replay(Replay),
}

mirror! {
    /// Another caller's running attempt.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct InFlight from flight: v1::IdempotencyInFlight {
        /// The attempt's token.
        pub attempt: u64,
        /// The attempt's number, starting at 1.
        pub attempt_no: u32,
        /// How long the attempt has been running.
        pub running: Duration = flight.running_ms,
        /// The remaining time of the attempt's lease.
        pub lease_remaining: Duration = flight.lease_remaining_ms,
        /// When to try again.
        pub retry_after: Duration = flight.retry_after_ms,
    }

    /// A stored result.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Replay from replay: v1::IdempotencyReplay {
        /// The stored result, byte for byte.
        pub result: StoredResult = replay.result.unwrap_or_default(),
        /// Whether the work failed permanently.
        pub failed: bool,
        /// The token of the attempt that finished the work.
        pub attempt: u64,
        /// The number of the attempt that finished the work.
        pub attempt_no: u32,
        /// How long ago the work finished.
        pub finished: Duration = replay.finished_ms,
        /// How long ago the first attempt began.
        pub first_seen: Duration = replay.first_seen_ms,
        /// How much longer the result is stored.
        pub retention_remaining: Duration = replay.retention_remaining_ms,
        /// Whether the work may never have been done, because its outcome was unknown under
        /// [`OnUnknown::Skip`].
        pub unconfirmed: bool,
        /// The [note](Idempotent::note) of the attempt.
        pub note: String,
    }
}

impl fmt::Display for InFlight {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "attempt {} has been running for {:?}", self.attempt_no, self.running)
    }
}

/// Runs work once per key. Created by [`Client::idempotent`].
///
/// ```no_run
/// # async fn charge(attempt: u64) -> Result<String, tenure_client::Error> {
/// #     Ok(format!("charged under {attempt}"))
/// # }
/// # async fn example(client: tenure_client::Client) -> Result<(), tenure_client::RunError> {
/// use tenure_client::{Fingerprint, StoredResult};
///
/// let orders = client.idempotent("alice POST /orders").fingerprint(Fingerprint::of("3 apples"));
/// let ran = orders
///     .run("8f14e45f-ceea-467f-a8d2-1b1c3e2f5a60", |attempt| async move {
///         let receipt = charge(attempt.token()).await?;
///         Ok(StoredResult::new(receipt).status(201))
///     })
///     .await?;
/// println!("{} {:?}", if ran.replayed { "again:" } else { "now:" }, ran.result.body);
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct Idempotent {
    pub(crate) client: Client,
    /// A template for begin requests, without the key.
    pub(crate) request: v1::IdempotencyBeginRequest,
    settle: Option<SettleHook>,
    declarations: Vec<Declaration>,
}

/// The verdict of a [`settle`](Idempotent::settle) function. `None` or an error decides nothing.
pub type Settlement = Result<Option<Decision>, BoxError>;

#[derive(Clone)]
pub(crate) struct SettleHook(
    pub(crate) Arc<dyn Fn(UnknownOutcome) -> BoxFuture<'static, Settlement> + Send + Sync>,
);

impl SettleHook {
    pub(crate) fn new<Fut>(settle: impl Fn(UnknownOutcome) -> Fut + Send + Sync + 'static) -> Self
    where
        Fut: Future<Output = Settlement> + Send + 'static,
    {
        Self(Arc::new(move |unknown| around_settle(settle(unknown)).boxed()))
    }
}

impl fmt::Debug for SettleHook {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SettleHook")
    }
}

mirror! {
    /// An attempt that may have done its work.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct UnknownOutcome from record: v1::IdempotencyRecord {
        /// The idempotency key.
        pub key: String,
        /// The attempt's [effect key](Attempt::effect_key), by which to look for its effect.
        pub effect_key: String,
        /// The attempt's token.
        pub attempt: u64,
        /// The attempt's number, starting at 1.
        pub attempt_no: u32,
        /// The error that the attempt has reported. Empty if its process died or lost contact.
        pub reason: String,
        /// How long ago the attempt ended: it reported its error, or its lease expired.
        pub age: Duration = record.since_ms,
    }
}

/// The outcome of [`Idempotent::run`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RunOutcome<T = StoredResult> {
    /// The result of the work.
    pub result: T,
    /// Whether the result was stored by an earlier run, so that this call ran nothing.
    pub replayed: bool,
    /// Whether the work may never have been done, in which case the result is empty; see
    /// [`OnUnknown::Skip`].
    pub unconfirmed: bool,
}

pub(crate) type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// What a stored result means. Either way, the work does not run again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResultKind {
    /// The work was done.
    Success,
    /// The work has failed permanently.
    Failure,
}

/// How work reports that it failed.
#[derive(Debug)]
pub enum Failure {
    /// Nothing was done, so the work may be tried again at once.
    Retryable(BoxError),
    /// The work may have been done, so [`Idempotent::on_unknown`] decides what the next caller
    /// gets.
    Unknown(BoxError),
    /// The work failed permanently. This and all later callers get [`RunError::Failed`].
    ///
    /// If the attempt [follows an unknown outcome](Attempt::follows_unknown), this counts only with
    /// the [status](StoredResult::status) 402. Otherwise the outcome stays unknown.
    Final(StoredResult),
}

impl Failure {
    /// Reports an [unknown](Failure::Unknown) outcome, as `?` does. Call this for a boxed error or
    /// an `anyhow::Error`.
    ///
    /// If the other system accepts idempotency keys, an unknown outcome needs no person: send it
    /// the [effect key](Attempt::effect_key), and set [`OnUnknown::Retry`].
    pub fn of(error: impl Into<BoxError>) -> Self {
        let error = error.into();
        // Nested work only knows that its own effect did not happen.
        let is_marked = chain(&*error)
            .take_while(|cause| !cause.is::<RunError>())
            .any(|cause| cause.is::<Snooze>() || cause.is::<RetryableError>());
        if is_marked { Self::Retryable(error) } else { Self::Unknown(error) }
    }

    /// Declares that nothing was done if the error or one of its sources shows that no connection
    /// was made, that reqwest or ureq got status 429, or that an SMTP server refused lettre's mail.
    /// Any other error is an unknown outcome.
    ///
    /// Put it on the one call that has the effect:
    /// `charge().await.map_err(Failure::retryable_if_refused)?`. The refusal of a later call says
    /// nothing about the charge.
    pub fn retryable_if_refused(error: impl Into<BoxError>) -> Self {
        let error = error.into();
        // Nested work only knows that its own effect did not happen.
        let is_nested = chain(&*error).any(|source| source.is::<RunError>());
        if !is_nested && did_nothing(&*error) { Self::Retryable(error) } else { Self::of(error) }
    }

    /// Declares that the work has done nothing. A [`RetryableError`] can also delay the job.
    pub fn retryable(error: impl Into<BoxError>) -> Self {
        Self::Retryable(error.into())
    }
}

impl<E: std::error::Error + Send + Sync + 'static> From<E> for Failure {
    fn from(error: E) -> Self {
        Self::of(error)
    }
}

/// Why [`Idempotent::run`] has no result.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// Another caller is doing the work, and did not finish within the wait.
    #[error("{0}")]
    InFlight(InFlight),
    /// The service refused the call, or is unavailable.
    #[error("{0}")]
    Service(#[from] Error),
    /// The work failed, and no result is stored.
    #[error("{0}")]
    Work(#[source] BoxError),
    /// The work failed permanently: its error was [declared](Idempotent::fails_with), it returned
    /// [`Failure::Final`], it was decided so, or a command under `tenure once` failed.
    #[error("{0}")]
    Failed(Box<StoredFailure>),
    /// A [step](crate::Delivery::step) has no stored outcome because of this error, so the attempt
    /// of its job has ended.
    #[error("{0}")]
    AttemptEnded(#[source] Arc<RunError>),
    /// The work counts as done only because of [`OnUnknown::Skip`], so it has no result
    /// of the requested type.
    #[error(
        "the work counts as done, but its outcome is unknown: it has no result, and may never have \
         run"
    )]
    Unconfirmed,
    /// The work is done, but its stored result does not have the requested type.
    #[error("the work is done, but its stored result has another type: {0}")]
    Decode(BoxError),
}

impl RunError {
    /// Converts an error from `begin`. Work that failed permanently is still reported as failed
    /// after its output has expired.
    fn of_begin(error: Error) -> Self {
        let is_failure = |problem: &&Problem| {
            problem.code == Code::ResultNotRetained
                && problem.facts.get("failed").is_some_and(|failed| failed == "true")
        };
        let Some(problem) = error.problem().filter(is_failure) else { return Self::Service(error) };
        let status = problem
            .number("status")
            .and_then(|status| u32::try_from(status).ok())
            .unwrap_or_default();
        Self::Failed(Box::new(StoredFailure { status, ..StoredFailure::default() }))
    }

    /// Whether the call itself is wrong, so that every retry would be refused too.
    pub(crate) fn is_mistake(&self) -> bool {
        let Self::Service(error) = self else { return false };
        matches!(error, Error::Invalid(_))
            || matches!(error.code(), Some(Code::Invalid | Code::TooLarge))
    }

    fn failed(result: StoredResult) -> Self {
        Self::Failed(Box::new(result.into()))
    }

    pub(crate) fn missing_value() -> Self {
        let message = "the step is done, but its value was not stored".to_owned();
        Error::Refused(Box::new(Problem {
            code: Code::ResultNotRetained,
            message,
            ..Problem::default()
        }))
        .into()
    }
}

impl Client {
    /// The idempotency records of one scope, for example of one caller and route. The same key in
    /// two scopes has two records.
    #[must_use]
    pub fn idempotent(&self, scope: impl Into<String>) -> Idempotent {
        let request = v1::IdempotencyBeginRequest { scope: scope.into(), ..Default::default() };
        Idempotent { client: self.clone(), request, settle: None, declarations: Vec::new() }
            .on_unknown(OnUnknown::Ask)
            .attempt_ttl(ATTEMPT_TTL)
    }
}

/// The default lease of an attempt. The server's own is longer, for callers without heartbeats.
const ATTEMPT_TTL: Duration = Duration::from_secs(15);

setters! { impl Idempotent;
    /// Identifies the request: a different one under the same key is refused with
    /// [`Code::Mismatch`].
    fn fingerprint(it, fingerprint: Fingerprint) {
        it.request.fingerprint = Some(fingerprint.into())
    }

    /// The lease of an attempt, which heartbeats extend: 1 s to 1 h, 15 s by default.
    fn attempt_ttl(it, ttl: Duration) { it.request.attempt_ttl_ms = unless_zero(millis(ttl)) }

    /// How long the result is stored after its completion: 1 minute to [`FOREVER`], 30 days by
    /// default. A longer retention in a later call extends it, and no call shortens it.
    fn retention(it, retention: Duration) {
        it.request.retention_ms = unless_zero(millis(retention))
    }

    /// How long the key is remembered after its completion, if that is longer than the result's
    /// retention. Once the result has expired, callers get [`Code::ResultNotRetained`].
    fn key_retention(it, retention: Duration) { it.request.key_retention_ms = millis(retention) }

    /// A human-readable description of the request or its sender, for listings. At most 256 bytes.
    fn note(it, note: impl Into<String>) { it.request.note = note.into() }

    /// How long to wait while another caller does the work, at most a day. By default, calls do not
    /// wait.
    fn wait(it, wait: Duration) { it.request.wait_ms = millis(wait) }

    /// What the next caller gets if it is unknown whether this attempt has done the work.
    /// By default, a person must decide ([`Code::NeedsReconcile`]). [`OnUnknown::Retry`] is for
    /// work that may be done twice.
    fn on_unknown(it, on_unknown: OnUnknown) { it.request.on_unknown = on_unknown.into() }

    /// Says that the keys are those of a webhook's events, which their provider keeps. With
    /// [`OnUnknown::Retry`], any other attempt is reported if nobody repeats it within 15 minutes.
    fn webhook(it, is_webhook: bool) { it.request.webhook = is_webhook }

    /// Changes the scope.
    fn scope(it, scope: impl Into<String>) { it.request.scope = scope.into() }
}

impl Idempotent {
    /// Declares errors of the type `E` as final, because they prove the outcome, as a declined card
    /// does. `code_of` returns the code to store, which may be empty, or `None` if this error
    /// proves nothing. Call this once for each type.
    ///
    /// If the work fails with such an error, or with one that has it as a source, the failure is
    /// stored. Every caller, including the first, gets [`RunError::Failed`].
    ///
    /// An error is never final if its chain of sources shows a timeout, a broken connection, a 5xx
    /// or 429, a cancellation, or an error of this client. `std::io::Error` cannot be declared: the
    /// run is refused with [`Error::Invalid`].
    ///
    /// If the attempt [follows an unknown outcome](Attempt::follows_unknown), the error must also
    /// prove that the earlier attempt has failed. So it is not final if it has an HTTP status other
    /// than 402, or comes from a database's constraint, or is gRPC's `ALREADY_EXISTS` or `ABORTED`.
    /// The client looks for a number after the word `status` or `code`, in the message and in the
    /// `Debug` form of each source.
    #[must_use]
    pub fn fails_with<E>(
        mut self,
        code_of: impl Fn(&E) -> Option<String> + Send + Sync + 'static,
    ) -> Self
    where
        E: std::error::Error + 'static,
    {
        self.declarations.push(Declaration::new(code_of));
        self
    }

    /// Sets a function that finds out whether an earlier attempt did its work, for example by
    /// asking the provider. It is called instead of failing with [`Code::NeedsReconcile`], at most
    /// once for each call. It needs [`OnUnknown::Ask`].
    ///
    /// A request that has timed out may still be under way. So only return [`Decision::Release`]
    /// once the attempt is too old for that.
    ///
    /// For a day after a restore, it is also asked before new work, which the backup may have lost.
    /// The age then counts from the restore. While it is [undecided](Problem::is_undecided), the
    /// call fails with [`Code::InFlight`]. In a job, only a step then waits without using an
    /// attempt.
    ///
    /// ```no_run
    /// # async fn find_charge(_: &str) -> std::io::Result<Option<String>> { Ok(None) }
    /// # fn example(client: tenure_client::Client) {
    /// use tenure_client::{Decision, StoredResult};
    ///
    /// let charges = client.idempotent("charges").settle(|unknown| async move {
    ///     Ok(match find_charge(&unknown.effect_key).await? {
    ///         Some(receipt) => Some(Decision::Complete(StoredResult::new(receipt))),
    ///         None => (unknown.age.as_secs() > 300).then_some(Decision::Release),
    ///     })
    /// });
    /// # }
    /// ```
    #[must_use]
    pub fn settle<Fut>(self, settle: impl Fn(UnknownOutcome) -> Fut + Send + Sync + 'static) -> Self
    where
        Fut: Future<Output = Settlement> + Send + 'static,
    {
        Self { settle: Some(SettleHook::new(settle)), ..self }.has_settle(true)
    }

    /// Declares that the caller passes each attempt to [`Idempotent::settle_grant`].
    #[doc(hidden)]
    #[must_use]
    pub fn has_settle(mut self, has_settle: bool) -> Self {
        self.request.has_settle = has_settle;
        self
    }

    /// Asks `settle` about a new attempt whose work may have run before a restore. Returns the
    /// attempt if the work is to be done, and `None` if the key now has a result. Otherwise the
    /// attempt is undone, even if this future is dropped.
    ///
    /// # Errors
    /// [`Code::InFlight`] if nothing was decided.
    #[doc(hidden)]
    pub async fn settle_grant<Fut>(
        &self,
        attempt: Attempt,
        settle: impl FnOnce(UnknownOutcome) -> Fut,
    ) -> Result<Option<Attempt>, Error>
    where
        Fut: Future<Output = Settlement>,
    {
        let Some(age) = attempt.since_restore() else { return Ok(Some(attempt)) };
        let key = attempt.key();
        let mut unused = UndoOnDrop(Some(attempt.clone()));

        let unknown = UnknownOutcome {
            key: key.to_owned(),
            effect_key: attempt.effect_key().to_owned(),
            attempt: attempt.token(),
            attempt_no: attempt.number(),
            reason: RESTORED.to_owned(),
            age,
        };
        let settling = async {
            let decision = settle(unknown).await?;
            match &decision {
                Some(Decision::Complete(result)) => {
                    attempt.finish(result, ResultKind::Success).await?
                }
                Some(Decision::Fail(result)) => attempt.finish(result, ResultKind::Failure).await?,
                // The work has not run, so this attempt will do it. Check its lease first: if that
                // has expired meanwhile, another caller may have done the work.
                Some(Decision::Release) => {
                    attempt.heartbeat(None, None).await.and(attempt.check())?
                }
                None => {}
            }
            Settlement::Ok(decision)
        };

        match settling.await {
            Ok(Some(decision)) => {
                // Taking the attempt out of its guard keeps it from being undone.
                let attempt = unused.0.take();
                return Ok(if decision == Decision::Release { attempt } else { None });
            }
            Ok(None) => {}
            Err(error) => tracing::warn!(
                key,
                error = describe(&*error),
                "`settle` has not decided whether work ran before the restore"
            ),
        }

        // Nothing was decided, so undo the attempt. If that fails, dropping `unused` tries again.
        if undo(|| attempt.nothing_ran()).await.is_some() {
            unused.0 = None;
        }
        let message = format!(
            "`{key}` may have run before the cluster was restored, and settle has not decided yet: \
             try again later"
        );
        let problem = Problem {
            code: Code::InFlight,
            message,
            retryable: true,
            retry_after: Some(UNDECIDED_DELAY),
            ..Problem::default()
        };
        Err(problem.undecided())
    }

    /// Asks `settle` about the attempt that a [`Code::NeedsReconcile`] names, and stores its
    /// decision. Returns whether that attempt is now decided, or `None` after an error.
    #[doc(hidden)]
    pub async fn try_settle<Fut>(
        &self,
        key: &str,
        refusal: &Error,
        settle: impl FnOnce(UnknownOutcome) -> Fut,
    ) -> Option<bool>
    where
        Fut: Future<Output = Settlement>,
    {
        let attempt = refusal.problem()?.number("attempt")?;
        let settling = async {
            let record = self.get(key).await?;
            let is_unknown = ["needs-reconcile", "abandoned"].contains(&&*record.state);
            if record.attempt != attempt || !is_unknown {
                // Another caller has decided it meanwhile.
                return Ok(true);
            }

            let Some(decision) = settle(record.into()).await? else { return Ok(false) };
            let Err(error) = self.reconcile(key, attempt, decision).await else { return Ok(true) };
            match error.code() {
                // The record has changed meanwhile, so this attempt no longer needs a decision.
                Some(Code::Conflict | Code::Fenced | Code::NotFound | Code::InFlight) => Ok(true),
                _ => Err(BoxError::from(error)),
            }
        };

        match settling.await {
            Ok(is_decided) => Some(is_decided),
            Err(error) => {
                tracing::warn!(
                    key,
                    error = describe(&*error),
                    "`settle` has not decided an unknown outcome"
                );
                None
            }
        }
    }

    /// Requests an attempt to do the work for an idempotency key. If the attempt is granted,
    /// heartbeats keep it alive.
    ///
    /// # Errors
    /// [`Code::Mismatch`], [`Code::NeedsReconcile`], [`Code::ResultNotRetained`], [`Code::Quota`],
    /// [`Code::Invalid`].
    pub async fn begin(&self, key: &str) -> Result<BeginOutcome, Error> {
        Abandonment::current().check()?;
        note_keyed_call("`once`");

        let mut settle = self.settle.as_ref();
        if settle.is_some() && self.request.on_unknown() != OnUnknown::Ask {
            return Err(Error::Invalid(
                "`settle` is only called if `on_unknown` is `Ask`".to_owned(),
            ));
        }

        loop {
            match (self.try_begin(key).await, settle.take()) {
                // An earlier attempt has an unknown outcome. Ask `settle` once, and begin again.
                (Err(error), Some(SettleHook(settle)))
                    if error.code() == Some(Code::NeedsReconcile) =>
                {
                    let is_decided =
                        self.try_settle(key, &error, |unknown| settle(unknown)).boxed().await;
                    if is_decided != Some(true) {
                        return Err(error.problem().cloned().map_or(error, Problem::undecided));
                    }
                }
                // The work may have run before a restore. If `settle` finds its result, the next
                // round replays it.
                (Ok(BeginOutcome::Granted(attempt)), _) if attempt.since_restore().is_some() => {
                    let Some(SettleHook(settle)) = &self.settle else {
                        return Ok(BeginOutcome::Granted(attempt));
                    };
                    if let Some(attempt) =
                        self.settle_grant(attempt, |unknown| settle(unknown)).boxed().await?
                    {
                        return Ok(BeginOutcome::Granted(attempt));
                    }
                }
                (outcome, _) => return outcome,
            }
        }
    }

    /// Here and below, the futures of rare branches are boxed. Otherwise each call would allocate
    /// and copy their memory, which is tens of kilobytes.
    async fn try_begin(&self, key: &str) -> Result<BeginOutcome, Error> {
        let parent_job = if self.is_step() { String::new() } else { parent_job() };
        let begin =
            v1::IdempotencyBeginRequest { key: key.to_owned(), parent_job, ..self.request.clone() };
        if begin.wait_ms == 0 {
            self.begin_at_once(begin).await
        } else {
            self.begin_or_wait(begin).boxed().await
        }
    }

    /// Requests an attempt without waiting for a running one. The call has a request id, so a retry
    /// recovers a lost response.
    async fn begin_at_once(
        &self,
        mut begin: v1::IdempotencyBeginRequest,
    ) -> Result<BeginOutcome, Error> {
        let records = self.clone();
        let id = Arc::new(self.client.request_id()?);
        begin.waiter = id.name();
        let cancel = self.canceller(&begin);
        let send = move || {
            let records = records.clone();
            let id = id.clone();
            let begin = begin.clone();
            async move { records.send(begin, Some(&id)).await }
        };
        let beginning = send();

        // If the caller never gets the response, find out whether an attempt was granted, and undo
        // it.
        let undo_begin = |beginning: BoxFuture<'static, Result<BeginOutcome, Error>>| async move {
            let outcome = match beginning.await {
                Err(error) if error.outcome() == Outcome::Unknown => undo_persistently(send).await,
                Ok(granted @ BeginOutcome::Granted(_)) => Some(granted),
                _ => return,
            };
            match outcome {
                // Heartbeats continue until the attempt is undone.
                Some(BeginOutcome::Granted(attempt)) => {
                    _ = undo_persistently(|| attempt.nothing_ran()).await
                }
                // After a long outage, the server has forgotten the request id. It can still cancel
                // the attempt by the name in `begin.waiter`.
                _ => cancel().await,
            }
        };
        undo_if_lost(&self.client, beginning, undo_begin).await
    }

    /// Requests an attempt, and waits if another is running. The wait has a name, by which it can
    /// be cancelled. The call has no request id, so the service also cancels the wait when the
    /// connection closes: a process that is killed while waiting gets no attempt. If a response is
    /// lost, a new wait starts.
    async fn begin_or_wait(
        &self,
        mut begin: v1::IdempotencyBeginRequest,
    ) -> Result<BeginOutcome, Error> {
        let end = Instant::now() + Duration::from_millis(begin.wait_ms);
        loop {
            begin.waiter = random_name()?;
            begin.wait_ms = millis(end.saturating_duration_since(Instant::now()));
            let cancel = self.canceller(&begin);

            let records = self.clone();
            let request = begin.clone();
            let beginning = async move { records.send(request, None).await };
            match undo_if_lost(&self.client, beginning, |_| cancel()).await {
                Err(error) if error.outcome() == Outcome::Unknown && Instant::now() < end => {
                    tracing::debug!(%error, key = begin.key, "a wait was lost; another one begins");
                    sleep(RETRY_DELAY).await;
                }
                outcome => return outcome,
            }
        }
    }

    /// Returns a function that ends the wait of `begin`, or undoes the attempt that it was granted.
    fn canceller(
        &self,
        begin: &v1::IdempotencyBeginRequest,
    ) -> impl FnOnce() -> BoxFuture<'static, ()> + Clone + use<> {
        let client = self.client.clone();
        let scope = begin.scope.clone();
        let key = begin.key.clone();
        let waiter = begin.waiter.clone();
        let returning = client.returning();

        move || {
            Box::pin(async move {
                let _returning = returning;
                let cancel =
                    v1::IdempotencyCancelWaitRequest { scope, key, waiter, ..Default::default() };
                undo_persistently(|| {
                    client.change_raw(
                        client.plan::<v1::IdempotencyCancelWaitRequest>(),
                        cancel.clone(),
                    )
                })
                .await;
            })
        }
    }

    /// Sends `begin`, and starts the attempt if it is granted. Without a request id, a retry would
    /// be a new request, so it is sent only once.
    async fn send(
        &self,
        begin: v1::IdempotencyBeginRequest,
        id: Option<&RequestId>,
    ) -> Result<BeginOutcome, Error> {
        let key = begin.key.clone();
        let sent = BootTime::now();
        let wait = Duration::from_millis(begin.wait_ms);
        let plan = self.client.waiting_plan::<v1::IdempotencyBeginRequest>(wait);
        let reply = match id {
            Some(id) => {
                self.client
                    .change_as(id, self.client.plan::<v1::IdempotencyBeginRequest>(), begin)
                    .await?
            }
            None => self.client.change_raw(CallPlan { sent_once: true, ..plan }, begin).await?,
        };

        match reply.result {
            Some(Begin::Granted(granted)) => {
                Ok(BeginOutcome::Granted(self.granted(&key, sent, granted).await?))
            }
            Some(Begin::InFlight(flight)) => Ok(BeginOutcome::InFlight(flight.into())),
            Some(Begin::Replay(replay)) => Ok(BeginOutcome::Replay(replay.into())),
            None => Err(Error::Protocol("the response has no result".to_owned())),
        }
    }

    async fn granted(
        &self,
        key: &str,
        sent: BootTime,
        granted: v1::IdempotencyGranted,
    ) -> Result<Attempt, Error> {
        let token = granted.attempt;
        let started = self.start(key, sent, granted).await;
        if started.is_err() {
            let attempt = self.attempt(key, token);
            if undo(|| attempt.nothing_ran()).boxed().await.is_none() {
                self.client
                    .spawn(async move { _ = undo_persistently(|| attempt.nothing_ran()).await });
            }
        }
        started
    }

    /// Turns the server's grant into an [`Attempt`], and starts its heartbeats. `sent` is when the
    /// request was sent: the lease cannot have begun earlier.
    async fn start(
        &self,
        key: &str,
        sent: BootTime,
        granted: v1::IdempotencyGranted,
    ) -> Result<Attempt, Error> {
        let may_repeat = self.request.on_unknown() == OnUnknown::Retry;
        let ttl = Duration::from_millis(granted.attempt_ttl_ms);
        let inner = Arc::new(AttemptInner {
            number: granted.attempt_no,
            effect_key: granted.effect_key,
            follows_unknown: granted.after_unknown,
            since_restore: granted
                .may_have_run
                .then(|| Duration::from_millis(granted.since_restore_ms)),
            state: watch::Sender::new(AttemptState {
                may_repeat,
                last_heartbeat: Some((sent, ttl)),
                fenced: None,
            }),
            ..self.inner(key, granted.attempt)
        });

        let heartbeat_task = Arc::new(spawn_keep_alive(&inner, keep_alive(inner.clone(), ttl)));
        let attempt = Attempt { inner, heartbeat_task: Some(heartbeat_task) };

        // The lease began when the attempt was granted, at an unknown time during the wait. Send a
        // heartbeat to get an exact deadline. A grant that arrives late may even have been
        // replaced.
        let may_have_waited = self.request.wait_ms > 0;
        let is_late = || BootTime::now().since(sent) > ttl.max(TTL_MIN) / 2;
        if (may_repeat && may_have_waited) || is_late() {
            attempt.heartbeat(None, None).boxed().await?;
        }
        Ok(attempt)
    }

    /// Returns an attempt that was granted elsewhere, by its token. This does not keep it alive.
    #[must_use]
    pub fn attempt(&self, key: &str, token: u64) -> Attempt {
        Attempt { inner: Arc::new(self.inner(key, token)), heartbeat_task: None }
    }

    fn inner(&self, key: &str, token: u64) -> AttemptInner {
        AttemptInner {
            client: self.client.clone(),
            scope: self.request.scope.clone(),
            key: key.to_owned(),
            token,
            number: 0,
            effect_key: String::new(),
            follows_unknown: false,
            since_restore: None,
            state: watch::Sender::default(),
            abandonment: Abandonment::current(),
        }
    }

    /// Runs `work`, unless it is done: begins the key, keeps the attempt alive, and stores the
    /// result. If another attempt replaces this one, `work` is cancelled. After an error or a
    /// panic, the outcome is [unknown](Failure::of).
    ///
    /// The key is text, an integer, a UUID, or any other id that implements `Display`. Keys that
    /// were made by mistake are refused ([`check_once_key`]).
    ///
    /// The result is sent until a member has stored it, even if none can be reached for a long
    /// time. If the service refuses the result (see [`StoredResult`]), the work still counts as
    /// done: this call returns the result, and later callers get [`Code::ResultNotRetained`].
    ///
    /// # Errors
    /// The errors of [`Idempotent::begin`], and [`RunError::InFlight`] if another caller runs the
    /// work for longer than [`Idempotent::wait`]. [`RunError::Failed`] if the work has failed
    /// permanently, now or earlier.
    pub async fn run<F, Fut>(&self, key: impl fmt::Display, work: F) -> Result<RunOutcome, RunError>
    where
        F: FnOnce(Attempt) -> Fut,
        Fut: Future<Output = Result<StoredResult, Failure>>,
    {
        let key = key.to_string();
        let span = match key.rsplit_once('@').filter(|_| self.is_step()) {
            Some((step, _)) => Span::step(step, &key),
            None => Span::internal("once", "tenure.once.key", &key),
        };
        let ran = AtomicBool::new(false);
        let work = |attempt| {
            ran.store(true, Ordering::Relaxed);
            work(attempt)
        };

        let run = RunGuard::new();
        let outcome = span.around(self.begin_and_run(&key, &run, work)).await;
        // The caller would be cancelled at once if the run ended while its job's lease is in doubt.
        let _ = run.confirm_lease().await;

        span.set("tenure.once.ran", ran.into_inner());
        outcome.inspect_err(|error| {
            let kind = match error {
                _ if chain(error).any(|cause| cause.is::<Snooze>()) => return,
                RunError::Service(error) => error.kind_name(),
                _ => "_OTHER",
            };
            span.fail(kind, &describe(error));
        })
    }

    /// Gets an attempt, runs `work` in it, and reports how it ended. Returns the stored outcome
    /// instead if the key has one.
    async fn begin_and_run<F, Fut>(
        &self,
        key: &str,
        run: &RunGuard,
        work: F,
    ) -> Result<RunOutcome, RunError>
    where
        F: FnOnce(Attempt) -> Fut,
        Fut: Future<Output = Result<StoredResult, Failure>>,
    {
        check_once_key(key)?;
        self.declarations.iter().try_for_each(Declaration::check)?;
        run.check_not_cancelled()?;

        let attempt = match self.begin(key).await.map_err(RunError::of_begin)? {
            BeginOutcome::Granted(attempt) => attempt,
            BeginOutcome::InFlight(flight) => return Err(RunError::InFlight(flight)),
            BeginOutcome::Replay(Replay { result, failed: true, .. }) => {
                return Err(RunError::failed(result));
            }
            BeginOutcome::Replay(Replay { result, unconfirmed, .. }) => {
                return Ok(RunOutcome { result, replayed: true, unconfirmed });
            }
        };

        // Inside a job, the work begins only while the job's lease holds. Until then, the attempt
        // can be undone.
        let mut unused = UndoOnDrop(Some(attempt.clone()));
        run.confirm_lease().await?;
        unused.0 = None;

        // If an unknown outcome can be retried or settled, the work is cancelled when its job loses
        // the lease. Otherwise no other worker could repeat it, so it is protected from that.
        let may_repeat = self.request.on_unknown() == OnUnknown::Retry || self.request.has_settle;
        let scope = if may_repeat {
            Scope::repeatable_work(&self.client)
        } else {
            Scope::protected_work(&self.client)
        };

        // Run the work until it ends, another attempt replaces this one, or it is cancelled.
        let working =
            AssertUnwindSafe(scope.around(async { work(attempt.clone()).await })).catch_unwind();
        let ending = tokio::select! {
            biased;
            problem = attempt.superseded() => return Err(Error::Refused(Box::new(problem)).into()),
            outcome_or_panic = working => Ok(outcome_or_panic),
            reason = scope.cancelled() => Err(reason),
        };
        let outcome = match ending {
            Ok(Ok(outcome)) => outcome,
            Err(reason) => {
                attempt.abandon_in_background("the job's lease ran out while the work ran");
                return Err(Error::Lost(reason).into());
            }
            Ok(Err(panic)) => {
                log_unreported(key, attempt.abandon("the work panicked").await);
                resume_unwind(panic)
            }
        };

        // If the work has called a step, then whatever it made of the refusal is a guess.
        if let Err(ended) = scope.check() {
            log_unreported(
                key,
                retry_until_response(|| attempt.abandon("a step was called inside it")).await,
            );
            return Err(ended.into());
        }
        #[cfg(feature = "testing")]
        if self.is_step() {
            super::planned_crash::crash_if_planned(&self.client, &attempt).boxed().await?;
        }

        // Store a final outcome, free the key for a retry, or mark the outcome as unknown.
        let follows_unknown = attempt.follows_unknown();
        let doubt = outcome.as_ref().err().and_then(Failure::doubt_in_repeat);
        match outcome.map_err(|failure| failure.judged(&self.declarations, follows_unknown)) {
            Ok(result) => self.store_outcome(attempt, result, ResultKind::Success).await,
            Err(Failure::Final(result)) => {
                let is_retried = self.request.on_unknown() == OnUnknown::Retry;
                if let Some(doubt) = doubt.filter(|_| self.is_step() && is_retried) {
                    let step = key.rsplit_once('@').map_or(key, |(name, _)| name);
                    warn_of_doubt(&self.request.scope, step, &result, doubt);
                }
                self.store_outcome(attempt, result, ResultKind::Failure).await
            }
            Err(Failure::Retryable(error)) => {
                log_unreported(key, retry_until_response(|| attempt.release()).await);
                Err(RunError::Work(error))
            }
            Err(Failure::Unknown(error)) => {
                let reason = describe(&*error);
                if self.is_step() {
                    tracing::warn!(key, reason, "the outcome of a step is unknown: {DECLARE_HINT}");
                }
                log_unreported(key, retry_until_response(|| attempt.abandon(&reason)).await);
                Err(RunError::Work(error))
            }
        }
    }

    fn is_step(&self) -> bool {
        !self.request.job_id.is_empty()
    }

    /// Stores the result or the final failure of the work, and returns it to the first caller.
    async fn store_outcome(
        &self,
        attempt: Attempt,
        result: StoredResult,
        kind: ResultKind,
    ) -> Result<RunOutcome, RunError> {
        let key = attempt.key();
        if result.body.len() > BODY_BYTES_MAX {
            tracing::warn!(
                key,
                size = result.body.len(),
                "a result is too large to store: later callers get an error"
            );
        }

        // The work is done, so its result must arrive even if the caller is dropped.
        let delivering = {
            let attempt = attempt.clone();
            let result = result.clone();
            async move { retry_until_response(|| attempt.store(&result, kind)).await }
        };
        let delivery = finish_if_dropped(&self.client, delivering, |rest| rest.map(drop)).await;
        let is_retained = match delivery {
            // A restore or a deletion has removed the record, but no other attempt has replaced
            // this one. So its result is the only one, and the caller still gets it.
            Err(Error::Refused(problem))
                if problem.code == Code::Fenced && !problem.is_superseded() && !self.is_step() =>
            {
                tracing::warn!(
                    key,
                    "the work is done, but its record is gone: a later call would repeat it"
                );
                false
            }
            delivery => delivery?,
        };

        // If a step's result was not retained, later attempts of the job cannot see it. So this
        // attempt must not see it either, or they could take different branches.
        let is_withheld = self.is_step() && !is_retained;
        match kind {
            ResultKind::Failure if is_withheld => Err(RunError::failed(result.without_content())),
            ResultKind::Failure => Err(RunError::failed(result)),
            ResultKind::Success if is_withheld => Err(RunError::missing_value()),
            ResultKind::Success => Ok(RunOutcome { result, replayed: false, unconfirmed: false }),
        }
    }

    /// Stores a finished result, or returns the record that exists.
    ///
    /// ```no_run
    /// # async fn example(client: tenure_client::Client) -> Result<(), tenure_client::Error> {
    /// use tenure_client::StoredResult;
    /// let mails = client.idempotent("").note("job-900");
    /// let stored = mails.store("type=welcome,user=42", StoredResult::new("sent")).await?;
    /// if let (true, Some(first)) = (stored.already_done, stored.record) {
    ///     println!("done by {} {} ms ago", first.note, first.since_ms);
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// The errors of [`Idempotent::begin`] and [`check_once_key`], and [`Code::InFlight`] if an
    /// attempt is running.
    pub async fn store(
        &self,
        key: impl fmt::Display,
        result: StoredResult,
    ) -> Result<v1::IdempotencyOnceReply, Error> {
        let key = key.to_string();
        check_once_key(&key)?;
        self.client.change(self.once(&key, result)).await
    }

    pub(crate) fn once(&self, key: &str, result: StoredResult) -> v1::IdempotencyOnceRequest {
        note_keyed_call("`once`");

        let v1::IdempotencyBeginRequest { scope, fingerprint, retention_ms, note, .. } =
            self.request.clone();
        v1::IdempotencyOnceRequest {
            scope,
            key: key.to_owned(),
            fingerprint,
            retention_ms,
            note,
            result: Some(result.wire()),
            parent_job: parent_job(),
            ..Default::default()
        }
    }

    /// Reads one record.
    ///
    /// # Errors
    /// [`Code::NotFound`].
    pub async fn get(&self, key: &str) -> Result<v1::IdempotencyRecord, Error> {
        let request = v1::IdempotencyGetRequest {
            key: key.to_owned(),
            scope: self.request.scope.clone(),
            ..Default::default()
        };
        let record = self.client.read(request).await?.record;
        record.ok_or_else(|| wrong_response_type("get record"))
    }

    /// Resolves the unknown outcome of an attempt. `attempt` is the token of the attempt that
    /// you have checked; 0 means the newest.
    ///
    /// # Errors
    /// [`Code::InFlight`] if it is running, [`Code::Conflict`] if it has a result, [`Code::Fenced`]
    /// if a newer one exists, [`Code::NotFound`].
    pub async fn reconcile(
        &self,
        key: &str,
        attempt: u64,
        decision: Decision,
    ) -> Result<(), Error> {
        let request = v1::IdempotencyReconcileRequest {
            scope: self.request.scope.clone(),
            key: key.to_owned(),
            ..decision.about(attempt)
        };
        self.client.change(request).await.map(drop)
    }
}

fn log_unreported(key: &str, reported: Result<(), Error>) {
    if let Err(error) = reported {
        tracing::debug!(%error, key, "could not report that the work has failed");
    }
}

/// How to resolve the unknown outcome of an attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// The work was done, with this result.
    Complete(StoredResult),
    /// The work has failed for good, with this [failure](StoredResult::failure). For an HTTP
    /// request, complete it with the error response instead.
    Fail(StoredResult),
    /// The work was not done. This frees the key, so the next caller runs it.
    Release,
}

impl Decision {
    /// The request that decides the attempt with this token, without its scope and key.
    pub(crate) fn about(self, attempt: u64) -> v1::IdempotencyReconcileRequest {
        use v1::idempotency_reconcile_request::Decision as Wire;

        let decision = match self {
            Self::Complete(result) => Wire::Complete(result.wire()),
            Self::Fail(result) => Wire::Fail(result.wire()),
            Self::Release => Wire::Release(true),
        };
        v1::IdempotencyReconcileRequest {
            attempt: unless_zero(attempt),
            decision: Some(decision),
            ..Default::default()
        }
    }
}

/// The right to do the work for an idempotency key, until the attempt ends or is replaced. All
/// clones are the same attempt.
#[derive(Clone, Debug)]
pub struct Attempt {
    inner: Arc<AttemptInner>,
    /// Sends heartbeats until the last clone is dropped. `None` if the attempt was begun elsewhere.
    heartbeat_task: Option<Arc<AbortOnDropHandle<()>>>,
}

/// An attempt whose work has not begun.
struct UndoOnDrop(Option<Attempt>);

impl Drop for UndoOnDrop {
    fn drop(&mut self) {
        let Some(attempt) = self.0.take() else { return };
        attempt
            .inner
            .client
            .clone()
            .spawn(async move { _ = undo_persistently(|| attempt.nothing_ran()).await });
    }
}

/// What this process knows about an attempt.
#[derive(Debug)]
struct AttemptInner {
    client: Client,
    scope: String,
    key: String,
    token: u64,
    number: u32,
    effect_key: String,
    follows_unknown: bool,
    since_restore: Option<Duration>,
    state: watch::Sender<AttemptState>,
    abandonment: Abandonment,
}

#[derive(Debug, Default)]
struct AttemptState {
    /// Set when a heartbeat was refused because the attempt is over.
    fenced: Option<Problem>,
    /// Whether another attempt may start once the lease has expired.
    may_repeat: bool,
    /// When the last successful heartbeat was sent, and the lease that it got.
    last_heartbeat: Option<(BootTime, Duration)>,
}

impl Attempt {
    /// The attempt's fencing token. It is larger for each later attempt at any key, so that other
    /// systems can refuse old attempts.
    #[must_use]
    pub fn token(&self) -> u64 {
        self.inner.token
    }

    /// The attempt's number, starting at 1.
    #[must_use]
    pub fn number(&self) -> u32 {
        self.inner.number
    }

    /// The idempotency key to pass to external systems, so that they can detect a second attempt.
    /// It is the same for every attempt with this scope, key and fingerprint, until the record is
    /// deleted. Empty for an attempt that was begun elsewhere.
    #[must_use]
    pub fn effect_key(&self) -> &str {
        &self.inner.effect_key
    }

    /// Whether an earlier attempt has an unknown outcome, which neither `settle` nor a person has
    /// decided. An error of this attempt may then be about the repeat alone.
    #[must_use]
    pub fn follows_unknown(&self) -> bool {
        self.inner.follows_unknown
    }

    /// If the work may have run before a restore, the time from that restore to the grant.
    #[must_use]
    pub fn since_restore(&self) -> Option<Duration> {
        self.inner.since_restore
    }

    /// The scope of the key.
    #[must_use]
    pub fn scope(&self) -> &str {
        &self.inner.scope
    }

    /// The key.
    #[must_use]
    pub fn key(&self) -> &str {
        &self.inner.key
    }

    /// Waits until a heartbeat is refused because the attempt is over, and returns the refusal. The
    /// caller must then stop the work: another attempt may be running.
    pub async fn fenced(&self) -> Problem {
        let mut state = self.inner.state.subscribe();
        loop {
            if let Some(problem) = &state.borrow_and_update().fenced {
                return problem.clone();
            }
            // The sender lives as long as `self`, so this cannot fail.
            let _ = state.changed().await;
        }
    }

    /// Like [`Attempt::fenced`], but only if the attempt is [superseded](Problem::is_superseded).
    pub async fn superseded(&self) -> Problem {
        let problem = self.fenced().await;
        if problem.is_superseded() { problem } else { std::future::pending().await }
    }

    /// The time by which this process must stop the work, because another attempt may begin. Each
    /// heartbeat extends it. `None` if no attempt follows automatically ([`OnUnknown::Ask`] and
    /// [`OnUnknown::Skip`]): then the work may continue even if heartbeats fail.
    #[must_use]
    pub fn deadline(&self) -> Option<BootTime> {
        let state = self.inner.state.borrow();
        state
            .last_heartbeat
            .filter(|_| state.may_repeat)
            .map(|(sent, ttl)| sent.plus(LeaseTiming::of(ttl).usable()))
    }

    /// Checks that the attempt is still valid, by the last heartbeat and the clock of this machine.
    /// Call this before each effect on another system.
    ///
    /// # Errors
    /// [`Code::Fenced`], and [`Error::Lost`] after the [deadline](Attempt::deadline), or if a
    /// worker has abandoned the handler that began the attempt.
    pub fn check(&self) -> Result<(), Error> {
        self.inner.abandonment.check()?;
        if let Some(problem) = &self.inner.state.borrow().fenced {
            return Err(Error::Refused(Box::new(problem.clone())));
        }
        let now = BootTime::now();
        match self.deadline() {
            Some(deadline) if now >= deadline => {
                Err(Error::Lost(LostReason::DeadlinePassed { after: now.since(deadline) }))
            }
            _ => Ok(()),
        }
    }

    /// Extends the lease now, and optionally changes its TTL or the [`OnUnknown`] policy. Regular
    /// heartbeats are sent automatically.
    ///
    /// # Errors
    /// [`Code::Fenced`], [`Code::Invalid`].
    pub async fn heartbeat(
        &self,
        ttl: Option<Duration>,
        on_unknown: Option<OnUnknown>,
    ) -> Result<Duration, Error> {
        self.inner.heartbeat(ttl, on_unknown).await
    }

    /// Ends the attempt with its result.
    ///
    /// # Errors
    /// [`Code::Fenced`] if another attempt has replaced this one; only that attempt's result is
    /// stored. After [`Error::Unknown`], call this again.
    pub async fn complete(&self, result: &StoredResult) -> Result<(), Error> {
        self.inner.client.change(self.completion(result)).await.map(drop)
    }

    pub(crate) fn completion(&self, result: &StoredResult) -> v1::IdempotencyCompleteRequest {
        let (scope, key, attempt) = self.inner.names();
        v1::IdempotencyCompleteRequest {
            scope,
            key,
            attempt,
            result: Some(result.wire()),
            ..Default::default()
        }
    }

    /// Ends the attempt with its result, which is either a success or a permanent failure. If the
    /// service refuses the result, only its size and digest are stored, so that the work does not
    /// run again.
    ///
    /// # Errors
    /// [`Code::Fenced`]: a person has decided about this attempt, or another one has replaced it.
    /// After a [retryable](Error::retryable) error, call this again.
    pub async fn finish(&self, result: &StoredResult, kind: ResultKind) -> Result<(), Error> {
        self.store(result, kind).await.map(drop)
    }

    /// Like [`Attempt::finish`], and returns whether the body was retained.
    async fn store(&self, result: &StoredResult, kind: ResultKind) -> Result<bool, Error> {
        match self.finish_as(result, kind).await {
            Err(Error::Refused(problem)) if problem.code != Code::Fenced && !problem.retryable => {
                tracing::warn!(
                    %problem,
                    key = self.key(),
                    "could not store a result: it will not be replayed"
                );
                self.finish_as(&result.without_content(), kind).await
            }
            finished => finished,
        }
    }

    /// Like [`Attempt::finish`], but retries until a member responds.
    ///
    /// # Errors
    /// [`Code::Fenced`].
    pub async fn deliver(&self, result: &StoredResult, kind: ResultKind) -> Result<(), Error> {
        retry_until_response(|| self.finish(result, kind)).await
    }

    async fn finish_as(&self, result: &StoredResult, kind: ResultKind) -> Result<bool, Error> {
        let not_retained = if kind == ResultKind::Failure {
            let how = v1::idempotency_fail_request::How::Final(result.wire());
            self.end(how, "").await?.not_retained
        } else {
            self.inner.client.change(self.completion(result)).await?.not_retained
        };
        Ok(!not_retained)
    }

    /// Ends the attempt. The work may be tried again at once.
    ///
    /// # Errors
    /// The errors of [`Attempt::complete`].
    pub async fn release(&self) -> Result<(), Error> {
        self.end(v1::idempotency_fail_request::How::Retryable(true), "").await.map(drop)
    }

    /// Undoes the attempt, because nothing ran. A new key is then free for any other request.
    ///
    /// # Errors
    /// The errors of [`Attempt::complete`].
    pub async fn nothing_ran(&self) -> Result<(), Error> {
        self.end(v1::idempotency_fail_request::How::NothingRan(true), "").await.map(drop)
    }

    async fn end(
        &self,
        how: v1::idempotency_fail_request::How,
        reason: &str,
    ) -> Result<v1::IdempotencyFailReply, Error> {
        let (scope, key, attempt) = self.inner.names();
        let reason = reason[..reason.floor_char_boundary(REASON_BYTES_MAX)].to_owned();
        let request = v1::IdempotencyFailRequest {
            scope,
            key,
            attempt,
            how: Some(how),
            reason,
            ..Default::default()
        };
        self.inner.client.change(request).await
    }

    /// Ends the attempt with an unknown outcome, and stores `reason`. [`Idempotent::on_unknown`]
    /// decides what the next caller gets. If the result becomes known later, the attempt can still
    /// be [completed](Attempt::complete), unless another one has replaced it.
    ///
    /// # Errors
    /// The errors of [`Attempt::complete`].
    pub async fn abandon(&self, reason: &str) -> Result<(), Error> {
        self.stop_heartbeats();
        self.end(v1::idempotency_fail_request::How::Unknown(true), reason).await.map(drop)
    }

    fn abandon_in_background(self, reason: &'static str) {
        let client = self.inner.client.clone();
        client.spawn(async move { _ = undo(|| self.abandon(reason)).await });
    }

    pub(crate) fn stop_heartbeats(&self) {
        if let Some(heartbeat_task) = &self.heartbeat_task {
            heartbeat_task.abort();
        }
    }
}

impl AttemptInner {
    fn names(&self) -> (String, String, u64) {
        (self.scope.clone(), self.key.clone(), self.token)
    }

    async fn heartbeat(
        &self,
        ttl: Option<Duration>,
        on_unknown: Option<OnUnknown>,
    ) -> Result<Duration, Error> {
        let (scope, key, attempt) = self.names();
        let request = v1::IdempotencyHeartbeatRequest {
            scope,
            key,
            attempt,
            attempt_ttl_ms: ttl.map(millis),
            on_unknown: on_unknown.map(i32::from),
            ..Default::default()
        };
        let sent = BootTime::now();
        let reply = self.client.change(request).await?;
        let ttl = Duration::from_millis(reply.attempt_ttl_ms);
        self.state.send_modify(|state| {
            state.last_heartbeat = Some((sent, ttl));
            state.may_repeat =
                on_unknown.map_or(state.may_repeat, |on_unknown| on_unknown == OnUnknown::Retry);
        });
        Ok(ttl)
    }
}

impl Renewable for AttemptInner {
    fn client(&self) -> &Client {
        &self.client
    }

    fn last_renewal(&self) -> Option<(BootTime, Duration)> {
        let (sent, ttl) = self.state.borrow().last_heartbeat?;
        (!self.abandonment.is_due()).then_some((sent, ttl.max(TTL_MIN)))
    }

    fn renew(&self) -> BoxFuture<'_, bool> {
        let is_current = |result: Result<Duration, Error>| {
            !result.is_err_and(|error| error.code() == Some(Code::Fenced))
        };
        self.heartbeat(None, None).map(is_current).boxed()
    }
}

/// Sends three heartbeats per lease until the attempt is over. Failed heartbeats are retried,
/// because even a late heartbeat is accepted unless another attempt has replaced this one.
async fn keep_alive(inner: Arc<AttemptInner>, mut ttl: Duration) {
    loop {
        sleep(ttl.max(TTL_MIN) / 3).await;
        if inner.abandonment.check().is_err() {
            return;
        }
        match inner.heartbeat(None, None).boxed().await {
            Ok(granted) => ttl = granted,
            Err(Error::Refused(problem)) if problem.code == Code::Fenced => {
                inner.state.send_modify(|state| state.fenced = Some(*problem));
                return;
            }
            Err(error) => tracing::debug!(%error, key = inner.key, "a heartbeat got no response"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A new client version must derive the same keys as older versions, or it would not find their
    /// records.
    #[test]
    fn derived_keys_never_change() {
        let key = derive("order-42", "charge");
        assert_eq!(key, "d1-4429daecd340e7a597009e537fb8a39948fad9c041157c25011bed2c3141946d");
        assert_ne!(derive("ab", "c"), derive("a", "bc"));
        assert!(key.len() <= 255 && key.bytes().all(|b| b.is_ascii_graphic()));
    }

    #[test]
    fn a_large_body_is_not_sent() {
        let large = StoredResult::new(vec![7; BODY_BYTES_MAX + 1]).status(200).wire();
        assert!(large.body_bytes.is_empty());
        assert_eq!(large.not_retained.map(|lost| lost.size), Some(BODY_BYTES_MAX as u64 + 1));
        let mut sink = BodySink::default();
        sink.push(&[7; 1]);
        sink.push(&[7; BODY_BYTES_MAX]);
        let taken = sink.finish();
        assert_eq!(
            taken.wire().not_retained,
            StoredResult::new(vec![7; BODY_BYTES_MAX + 1]).wire().not_retained
        );
        let kept = StoredResult::new(vec![7; BODY_BYTES_MAX]);
        assert_eq!(StoredResult::from(kept.wire()), kept);
    }
}
