//! The fence by default: a write of keys requires each lock whose work it belongs to.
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

use tenure_wire::Method;
use tenure_wire::tenure::v1;
use tenure_wire::tenure::v1::check::Fact;
use tokio::time::timeout;

use crate::leases::lock::{LockGuard, LockLoss, loss_shown_by};
use crate::transport::client::Client;
use crate::transport::error::Error;
use crate::transport::outage;

tokio::task_local! {
    static ENCLOSING: Fence;
}

/// The locks that a write of keys requires; see [`LockGuard::fence`]. It does not keep them held.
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
}

impl Fence {
    /// Runs `work`. Its calls of `put`, `delete`, `update` and `transaction` require each of these
    /// locks that is in their cluster and namespace, unless it was released in time. Otherwise they
    /// fail with [`Error::Lost`] or [`Code::Fenced`](crate::Code::Fenced). See also [`unfenced`].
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

/// A write of keys.
pub(crate) trait Fenced: Method + Clone {
    /// Requires the lock, unless the caller has named it already.
    fn require(&mut self, proof: v1::RequireLock);
}

fn push_new<T: PartialEq>(list: &mut Vec<T>, item: T) {
    if !list.contains(&item) {
        list.push(item);
    }
}

impl Fenced for v1::PutRequest {
    fn require(&mut self, proof: v1::RequireLock) {
        push_new(&mut self.require_locks, proof);
    }
}

impl Fenced for v1::DeleteRequest {
    fn require(&mut self, proof: v1::RequireLock) {
        push_new(&mut self.require_locks, proof);
    }
}

impl Fenced for v1::TxnRunRequest {
    fn require(&mut self, proof: v1::RequireLock) {
        push_new(&mut self.requires, v1::Check { fact: Some(Fact::LockHeld(proof)), not: false });
    }
}

impl Client {
    /// Makes a change that requires the enclosing locks.
    pub(crate) async fn change_fenced<Q: Fenced>(&self, request: Q) -> Result<Q::Reply, Error> {
        let mut grants = self.own_grants().await?;

        while !grants.is_empty() {
            let mut fenced = request.clone();
            for grant in &grants {
                grant.check_for_write().map_err(Error::Lost)?;
                grant.proofs().for_each(|proof| fenced.require(proof));
            }
            let refusal = match self.change(fenced).await {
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
        self.change(request).await
    }

    /// The enclosing grants in this client's cluster and namespace.
    async fn own_grants(&self) -> Result<Vec<Arc<LockLoss>>, Error> {
        let mut grants = enclosing();
        if !grants.is_empty() {
            self.choose_cluster().await.inspect_err(|error| self.note_call(Some(error)))?;
            grants.retain(|grant| grant.client().name_scope().includes(&self.name_scope()));
        }
        Ok(grants)
    }
}
