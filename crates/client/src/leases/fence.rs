//! The fence by default: a call that starts something requires each lock whose work it belongs to.
//!
//! Those are the writes of keys, counters and settings, and the enqueues and reservations without a
//! key. A keyed call cannot repeat, and one that records an outcome must still succeed after a
//! loss.
//!
//! A lock that was released in time is no longer required, so a task may outlive it. A lock that
//! was lost refuses writes for ever, because the next holder may have written since. So does
//! the lock of a leader whose work has failed or was dropped: the tasks that it has left are still
//! its work.
//!
//! Only the response to a release shows which of the two has happened. Until it arrives, writes
//! still require the lock. If the release overtakes a write, the write is sent again without it.
//!
//! A fence follows `.await`, but not `tokio::spawn`. So job handlers have none.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use tenure_wire::Method;
use tenure_wire::tenure::v1;
use tenure_wire::tenure::v1::check::Fact;
use tokio::time::timeout;

use crate::leases::lock::{LockGuard, LockLoss, loss_shown_by};
use crate::transport::client::{Client, InheritedLock};
use crate::transport::error::Error;
use crate::transport::outage;

tokio::task_local! {
    static ENCLOSING: Fence;
}

/// The locks that a call requires if it starts something; see [`LockGuard::fence`]. It does not
/// keep them held.
#[derive(Clone, Default)]
pub struct Fence {
    grants: Vec<Arc<LockLoss>>,
}

impl fmt::Debug for Fence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.grants.iter().flat_map(|grant| grant.proofs())).finish()
    }
}

impl LockGuard {
    /// The fence of this lock, and of the locks whose work makes this call. The work of
    /// [`Candidate::run_as_leader`](crate::Candidate::run_as_leader) and
    /// [`Acquire::lead`](crate::Acquire::lead) has it already, but a task that it spawns does not.
    ///
    /// ```no_run
    /// # async fn example(client: tenure_client::Client, session: tenure_client::Session)
    /// #     -> Result<(), tenure_client::Error> {
    /// let guard = session.lock("report").await?;
    /// let work = async {
    ///     client.put("report/last", "2026-01-31").await?;
    ///     client.delete("report/draft").await
    /// };
    /// guard.fence().scope(work).await?;
    /// guard.release().await
    /// # }
    /// ```
    #[must_use]
    pub fn fence(&self) -> Fence {
        Fence { grants: vec![self.loss()] }.with_enclosing()
    }

    /// This lock, for the fence of a child process.
    #[doc(hidden)]
    #[must_use]
    pub fn to_inherited(&self) -> Vec<InheritedLock> {
        let scope = self.session().client().name_scope();
        self.loss().proofs().map(|proof| InheritedLock::new(&scope, proof)).collect()
    }
}

impl Fence {
    /// Runs `work`. Its transactions, its changes of keys, counters, sequences and settings, and
    /// its enqueues and reservations without a key require each of these locks that is in their
    /// cluster and namespace, unless it was released in time. Otherwise they fail with
    /// [`Error::Lost`] or [`Code::Fenced`](crate::Code::Fenced). See also [`unfenced`].
    pub async fn scope<W: IntoFuture>(self, work: W) -> W::Output {
        let fence = self.with_enclosing();
        let observers = fence.grants.iter().map(|grant| grant.last_call.clone()).collect();
        outage::observe(observers, ENCLOSING.scope(fence, work.into_future())).await
    }

    fn with_enclosing(mut self) -> Self {
        for grant in enclosing() {
            if !self.grants.iter().any(|own| Arc::ptr_eq(own, &grant)) {
                self.grants.push(grant);
            }
        }
        self
    }
}

/// Makes a call, or runs any future, without the [`Fence`] of the enclosing work.
///
/// ```no_run
/// # async fn example(client: tenure_client::Client) -> Result<(), tenure_client::Error> {
/// tenure_client::unfenced(client.put("replicas/a/state", "deposed")).await?;
/// # Ok(()) }
/// ```
pub async fn unfenced<W: IntoFuture>(work: W) -> W::Output {
    ENCLOSING.scope(Fence::default(), work.into_future()).await
}

/// The grants of the enclosing work that are not released.
fn enclosing() -> Vec<Arc<LockLoss>> {
    let mut grants = ENCLOSING.try_with(|fence| fence.grants.clone()).unwrap_or_default();
    grants.retain(|grant| !grant.is_released());
    grants
}

/// The number of the field `require_locks`, in all requests but those for keys.
const LOCKS_FIELD: u32 = 16;
const KEY_LOCKS_FIELD: u32 = 8;
const TXN_REQUIRES_FIELD: u32 = 1;

/// Where an encoded request takes the locks that it requires.
#[derive(Clone, Copy)]
enum FenceField {
    Locks(u32),
    Checks,
}

impl FenceField {
    /// `None` if the request is not fenced. The server's table is in `entry/fences.rs`.
    fn of(path: &str, request: &[u8]) -> Option<Self> {
        let is_fenced = match path {
            v1::PutRequest::PATH | v1::DeleteRequest::PATH => {
                return Some(Self::Locks(KEY_LOCKS_FIELD));
            }
            v1::TxnRunRequest::PATH => return Some(Self::Checks),

            v1::EnqueueRequest::PATH => v1::EnqueueRequest::decode(request)
                .is_ok_and(|enqueue| enqueue.jobs.iter().any(|job| job.key.is_empty())),
            v1::ReserveRequest::PATH => {
                v1::ReserveRequest::decode(request).is_ok_and(|reserve| reserve.key.is_empty())
            }
            v1::CounterAddRequest::PATH
            | v1::CounterSetRequest::PATH
            | v1::CounterDeleteRequest::PATH
            | v1::SequenceNextRequest::PATH
            | v1::ConfigPublishRequest::PATH
            | v1::ConfigRollbackRequest::PATH
            | v1::ConfigSetSchemaRequest::PATH
            | v1::ConfigStageRequest::PATH
            | v1::ConfigPromoteRequest::PATH
            | v1::ConfigAbortRequest::PATH
            | v1::ConfigDeleteRequest::PATH => true,
            _ => false,
        };
        is_fenced.then_some(Self::Locks(LOCKS_FIELD))
    }

    /// The request with these locks too. In protobuf, a repeated field can continue anywhere.
    fn add(self, request: &[u8], locks: Vec<v1::RequireLock>) -> Vec<u8> {
        let mut fenced = request.to_vec();
        for lock in locks {
            match self {
                Self::Locks(field) => prost::encoding::message::encode(field, &lock, &mut fenced),
                Self::Checks => {
                    let check = v1::Check { fact: Some(Fact::LockHeld(lock)), not: false };
                    prost::encoding::message::encode(TXN_REQUIRES_FIELD, &check, &mut fenced);
                }
            }
        }
        fenced
    }
}

impl Client {
    /// Makes any call of the API that changes something, with a new request id. [`v1`] has the
    /// requests. A wait that the request asks for is added to the timeout. In a lock's work, a call
    /// that starts something has its [`Fence`].
    ///
    /// # Errors
    /// [`Error::Unknown`] if the change may have been applied, and the refusals of the call.
    pub async fn change<Q: Method>(&self, request: Q) -> Result<Q::Reply, Error> {
        self.send_fenced(request, |request| self.change_unfenced(request)).await
    }

    /// Like [`Client::change`] or [`Client::read`], for a request that is already encoded.
    ///
    /// # Errors
    /// Those of the call.
    #[doc(hidden)]
    pub async fn call_encoded(
        &self,
        path: &'static str,
        request: &[u8],
        kind: (bool, bool),
        wait: Duration,
    ) -> Result<Bytes, Error> {
        let send = |request: Vec<u8>| async move {
            self.call_encoded_unfenced(path, &request, kind, wait).await
        };
        self.send_encoded_fenced(path, request.to_vec(), send).await
    }

    /// Calls `send` with the request, which then requires the enclosing locks if it is fenced.
    pub(crate) async fn send_fenced<Q: Method, T, Sending>(
        &self,
        request: Q,
        send: impl Fn(Q) -> Sending,
    ) -> Result<T, Error>
    where
        Sending: Future<Output = Result<T, Error>>,
    {
        if !self.has_fence() {
            return send(request).await;
        }

        let send = &send;
        let decode_and_send =
            |request: Vec<u8>| async move { send(Q::from_bytes(request.into())?).await };
        Box::pin(self.send_encoded_fenced(Q::PATH, request.to_bytes(), decode_and_send)).await
    }

    fn has_fence(&self) -> bool {
        let has_grants = ENCLOSING.try_with(|fence| !fence.grants.is_empty()).unwrap_or(false);
        has_grants || !self.inherited_locks().is_empty()
    }

    async fn send_encoded_fenced<T, Sending>(
        &self,
        path: &str,
        request: Vec<u8>,
        send: impl Fn(Vec<u8>) -> Sending,
    ) -> Result<T, Error>
    where
        Sending: Future<Output = Result<T, Error>>,
    {
        let Some(field) = self.has_fence().then(|| FenceField::of(path, &request)).flatten() else {
            return send(request).await;
        };

        // Only the locks of this client's cluster and namespace count.
        self.choose_cluster().await.inspect_err(|error| self.note_call(Some(error)))?;
        let scope = self.name_scope();
        let mut grants = enclosing();
        grants.retain(|grant| grant.client().name_scope().includes(&scope));
        let inherited = self.inherited_locks().iter().filter(|lock| lock.scope().includes(&scope));
        let inherited: Vec<_> = inherited.map(|lock| lock.proof.clone()).collect();

        loop {
            let mut locks = inherited.clone();
            for grant in &grants {
                grant.check_for_write().map_err(Error::Lost)?;
                locks.extend(grant.proofs());
            }
            let refusal = match send(field.add(&request, locks)).await {
                Err(error) if loss_shown_by(&error).is_some() => error,
                reply => return reply,
            };

            // A release may have overtaken the write.
            for grant in &grants {
                let _ = timeout(self.timeout(), grant.release_outcome()).await;
            }
            let count = grants.len();
            grants.retain(|grant| !grant.is_released());
            if grants.len() == count {
                return Err(refusal);
            }
        }
    }
}
