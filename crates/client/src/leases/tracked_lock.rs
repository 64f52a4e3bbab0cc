//! A lock as the begun work that has acquired it sees it.

use std::sync::{Arc, Mutex, PoisonError};

use tenure_wire::tenure::v1;

use crate::leases::session::Session;
use crate::transport::context::{self, HeldLock};

/// Counts a lock as held by the caller's work, for as long as it lives.
pub(crate) struct TrackedLock {
    session: Session,
    /// The name of a lock that does not allow steps, until the first one is called under it.
    name: Mutex<Option<String>>,
}

impl TrackedLock {
    /// `None` outside of begun work.
    pub(crate) fn new(
        session: &Session,
        request: &v1::LockAcquireRequest,
        around_steps: bool,
    ) -> Option<Arc<Self>> {
        let context = context::current()?;
        let is_exclusive = match request.mode() {
            v1::LockMode::Exclusive => true,
            v1::LockMode::Permits => request.of == 1,
            v1::LockMode::Shared => false,
        };

        let name = (is_exclusive && !around_steps).then(|| request.name.clone());
        let lock = Arc::new(Self { session: session.clone(), name: Mutex::new(name) });
        context.track_lock(Arc::<Self>::downgrade(&lock));
        Some(lock)
    }
}

impl HeldLock for TrackedLock {
    fn is_lost(&self) -> bool {
        self.session.check().is_err()
    }

    fn note_step(&self) -> Option<String> {
        self.name.lock().unwrap_or_else(PoisonError::into_inner).take()
    }
}
