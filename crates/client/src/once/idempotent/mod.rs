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

mod attempt;
mod beginning;
mod errors;
mod results;
mod running;
mod settling;

use std::fmt;
use std::time::Duration;

use sha2::{Digest, Sha256};
use tenure_wire::tenure::v1::{self, OnUnknown};

use crate::once::failure::Declaration;
use crate::once::scope::parent_job;
use crate::transport::client::{Client, wrong_response_type};
use crate::transport::clock::millis;
use crate::transport::declare::{mirror, setters, unless_zero};
use crate::transport::error::Error;

pub use self::attempt::Attempt;
pub(crate) use self::errors::BoxError;
pub use self::errors::{Failure, ResultKind, RunError};
pub use self::results::{BodySink, Fingerprint, StoredResult};
pub(crate) use self::settling::SettleHook;
pub use self::settling::Settlement;

/// The largest body that is stored. For a larger body, a replay has only the size and a digest.
pub const BODY_BYTES_MAX: usize = 256 << 10;
/// The longest [retention](Idempotent::retention): 100 years.
pub const FOREVER: Duration = Duration::from_millis(3_155_760_000_000);
/// The shortest lease of an attempt.
const TTL_MIN: Duration = Duration::from_secs(1);

/// The pause that is suggested after `settle` has not decided about work that a restore has lost.
pub(crate) const UNDECIDED_DELAY: Duration = Duration::from_secs(5);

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
    /// [`Code::Mismatch`](crate::Code::Mismatch).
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
    /// retention. Once the result has expired, callers get
    /// [`Code::ResultNotRetained`](crate::Code::ResultNotRetained).
    fn key_retention(it, retention: Duration) { it.request.key_retention_ms = millis(retention) }

    /// A human-readable description of the request or its sender, for listings. At most 256 bytes.
    fn note(it, note: impl Into<String>) { it.request.note = note.into() }

    /// How long to wait while another caller does the work, at most a day. By default, calls do not
    /// wait.
    fn wait(it, wait: Duration) { it.request.wait_ms = millis(wait) }

    /// What the next caller gets if it is unknown whether this attempt has done the work.
    /// By default, a person must decide
    /// ([`Code::NeedsReconcile`](crate::Code::NeedsReconcile)).
    /// [`OnUnknown::Retry`] is for work that may be done twice.
    fn on_unknown(it, on_unknown: OnUnknown) { it.request.on_unknown = on_unknown.into() }

    /// For how long [`OnUnknown::Retry`] repeats an unknown outcome, counted from the first attempt
    /// that has one: 1 second to [`FOREVER`]. Afterwards, a person must decide. The default is 23
    /// hours, because providers often forget a key after 24, and no limit for a webhook.
    fn retry_for(it, period: Duration) {
        it.request.retry_for_ms = Some(millis(period.min(FOREVER)))
    }

    /// Says that the keys are those of a webhook's events, which their provider keeps. With
    /// [`OnUnknown::Retry`], any other attempt is reported if nobody repeats it within 15 minutes.
    fn webhook(it, is_webhook: bool) { it.request.webhook = is_webhook }

    /// Names the job for which another process runs this one.
    #[doc(hidden)]
    fn parent_job(it, id: impl Into<String>) { it.request.parent_job = id.into() }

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

    pub(crate) fn once(&self, key: &str, result: StoredResult) -> v1::IdempotencyOnceRequest {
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
    /// [`Code::NotFound`](crate::Code::NotFound).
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
    /// [`Code::InFlight`](crate::Code::InFlight) if it is running,
    /// [`Code::Conflict`](crate::Code::Conflict) if it has a result,
    /// [`Code::Fenced`](crate::Code::Fenced) if a newer one exists,
    /// [`Code::NotFound`](crate::Code::NotFound).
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
}
