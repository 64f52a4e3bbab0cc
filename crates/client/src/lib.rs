//! The Rust client of Tenure: keys, sessions, locks with fencing tokens, watches, and everything
//! else that applications need. For administration, such as the settings of a queue, send the
//! messages of [`v1`] with [`Client::change`] and [`Client::read`].
//!
//! - **Changes happen at most once.** All attempts of a call have the same request id, so the
//!   server ignores repetitions.
//! - **Errors report what is known** ([`Error`]): the service refused the call, did not apply it,
//!   was unavailable, or the outcome is unknown.
//! - **A [`Session`] detects its own expiry.** Its deadline is computed from the last successful
//!   renewal, even if no server can be reached, and even while the machine is suspended
//!   ([`lease`]).
//! - **A [`Watch`] reconnects** without losing or repeating events. It reports an error if the
//!   history that it needs was compacted.
//!
//! A lock alone cannot stop a process that was paused, and continues after its lease has ended. So
//! let the write itself be checked: pass the fencing token to the resource. For keys of this
//! service, a leader's work does that by itself. Other code uses [`LockGuard::fence`] or
//! [`Put::require_lock`].
//!
//! ```no_run
//! # async fn example() -> Result<(), tenure_client::Error> {
//! use std::time::Duration;
//! use tenure_client::Client;
//!
//! let client = Client::connect(["127.0.0.1:2379"]).await?;
//! let session = client.session().ttl(Duration::from_secs(15)).name("nightly report").await?;
//! let guard = session.lock("reports/nightly").wait(Duration::from_secs(30)).await?;
//! tokio::select! {
//!     reason = guard.lost() => eprintln!("stopped: {reason}"),
//!     result = async {
//!         // The server checks the lock and writes in one step, so the write of an old owner is
//!         // refused.
//!         client.put("reports/last", "2026-01-31").require_lock(&guard).await
//!     } => println!("written at revision {}", result?.revision),
//! }
//! guard.release().await?;
//! session.end().await
//! # }
//! ```
//!
//! Endpoints that begin with `https://` use TLS. [`TlsOptions`] sets the certificate authority and
//! the certificate of this client. If the service has users, set [`ClientOptions::user`] or
//! [`ClientOptions::token`]. The client logs in automatically, and again when its login expires.
//!
//! Each attempt of a job has a time limit ([`Work::job_timeout`]), and a job may run twice, so pass
//! [`Delivery::effect_key`] to other systems. To enqueue a job only if your database commits, use
//! the outbox of `tenure-guard`.
//!
//! Optional features: `json` stores results of any serde type, `tower` adds idempotency keys to
//! axum and other tower services, `opentelemetry` lets a trace follow a request into its job, and
//! `testing` starts an empty server for each of your tests.

#![warn(missing_docs)]
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod jobs;
mod leases;
mod once;
mod primitives;
#[cfg(feature = "testing")]
pub mod testing;
mod transport;
#[doc(hidden)]
pub mod units;
mod web;

pub use jobs::cleanup::{EndedJob, ReadOutcome, StepOutcome};
pub use jobs::delivery::Delivery;
pub use jobs::enqueue_many::{EnqueueManyError, EnqueueOutcome};
pub use jobs::handle::{JobHandle, JobResult, JobResultError, ReadJobResult, SendOutcome};
pub use jobs::job_failure::JobFailure;
#[cfg(feature = "json")]
pub use jobs::outbox::OutboxRow;
pub use jobs::queue::{NewJob, Queue, Receive};
pub use jobs::schedule::{PutSchedule, Schedule};
pub use jobs::step::JobStep;
pub use jobs::worker::{Work, WorkStats};
pub use leases::campaign::{Candidate, Term};
pub use leases::fence::{Fence, unfenced};
pub use leases::lease;
pub use leases::lease::{LeaseState, LeaseTiming, LostReason};
pub use leases::lock::{Acquire, LockGuard};
pub use leases::session::{CreateSession, Session};
pub use once::failure::{RetryableError, Snooze, StoredFailure};
pub use once::idempotent::{
    Attempt, BODY_BYTES_MAX, BeginOutcome, BodySink, Decision, FOREVER, Failure, Fingerprint,
    Idempotent, InFlight, Replay, ResultKind, RunError, RunOutcome, Settlement, StoredResult,
    UnknownOutcome, derive,
};
pub use once::key::check_once_key;
#[doc(hidden)]
pub use once::scope::as_begun_work;
#[doc(hidden)]
pub use primitives::config::Unchecked;
pub use primitives::config::{ConfigEvent, ConfigVersion, ConfigWatch, FollowConfig, WatchConfig};
pub use primitives::counter::{Counter, CounterAdd, Sequence};
#[doc(hidden)]
pub use primitives::file;
pub use primitives::follower::{Follower, Leader};
pub use primitives::kv::{Delete, DeleteReply, Get, LockProof, Put, PutReply, Range, RangeReply};
pub use primitives::pool::{Pool, Sales};
pub use primitives::registry::{
    FindInstances, FollowInstances, RegisterInstance, Registration, Registry, ServiceCheck,
    ServiceInstance, ServiceInstances,
};
pub use primitives::reservation::{Reservation, Reserve};
pub use primitives::txn::{Check, Step, Transaction};
pub use primitives::watch::{EventKind, Watch, WatchEvent, WatchKeys};
/// The messages of the API, for [`Client::change`] and [`Client::read`].
pub use tenure_wire::tenure::v1;
#[doc(inline)]
pub use tenure_wire::tenure::v1::{
    Health, MergeScope, OnDeadlock, OnDuplicate, OnExpire, OnUnknown,
};
#[doc(hidden)]
pub use transport::abandoned::finish_if_dropped;
#[doc(hidden)]
#[doc(hidden)]
pub use transport::client::InheritedLock;
pub use transport::client::retry_until_response;
pub use transport::client::{Client, ClientOptions, RETRY_MAX};
pub use transport::clock::BootTime;
#[doc(hidden)]
pub use transport::commands::{escaped, flag, operands, quoted};
#[doc(hidden)]
pub use transport::dns::HostName;
pub use transport::error::{Code, Error, Holder, Outcome, Problem};
#[doc(hidden)]
pub use transport::grpc;
#[doc(hidden)]
pub use transport::grpc::AuthToken;
pub use transport::object_watch::{Object, ObjectEvent, ObjectWatch, WatchObjects};
pub use transport::record::Record;
pub use transport::remote::TlsOptions;
#[doc(hidden)]
pub use transport::remote::{ConnectError, Remote};
#[cfg(feature = "http")]
pub use web::http;
#[cfg(feature = "tower")]
pub use web::tower;

/// Compiles the README's example.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
