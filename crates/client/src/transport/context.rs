//! The context of a call: the one way in which running work influences the calls that it makes.
//!
//! A call inside a job's handler waits out an outage, for example, and is refused once the attempt
//! has ended. The transport only asks the questions of [`CallContext`]. `once/scope.rs` decides.
//!
//! A context follows `.await`, but not `tokio::spawn`. So the client's background tasks have none.

use std::any::Any;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use crate::transport::client::Client;
use crate::transport::error::{Error, Problem};

/// The begun work that a call belongs to. `path` is the path of the call's method.
pub(crate) trait CallContext: Any + Send + Sync {
    /// Refuses a change that the work may no longer make.
    fn check_change(&self, path: &str, body: &Bytes) -> Result<(), Error>;

    /// Receives the server's final refusal of a change.
    fn note_refusal(&self, problem: &Problem);

    /// Whether a call that has failed may be sent again.
    fn may_resend(&self, path: &str) -> bool;

    /// How much longer a call may wait for the end of an outage. `None` if only the client's
    /// timeout applies.
    fn outage_wait_left(&self, client: &Client, failing_since: Instant) -> Option<Duration>;

    /// Counts a lock as held by the work, for as long as it lives.
    fn track_lock(&self, lock: Weak<dyn HeldLock>);
}

/// A lock that begun work has acquired.
pub(crate) trait HeldLock: Send + Sync {
    fn is_lost(&self) -> bool;

    /// Notes that a step is called under the lock. Returns the lock's name if that is the first
    /// step, and the lock does not allow steps.
    fn note_step(&self) -> Option<String>;
}

tokio::task_local! {
    static CURRENT: Arc<dyn CallContext>;
}

/// Runs `future` in this context.
pub(crate) fn around<F: Future>(
    context: Arc<dyn CallContext>,
    future: F,
) -> impl Future<Output = F::Output> {
    CURRENT.scope(context, future)
}

/// The innermost context that the caller runs in.
pub(crate) fn current() -> Option<Arc<dyn CallContext>> {
    CURRENT.try_with(Arc::clone).ok()
}
