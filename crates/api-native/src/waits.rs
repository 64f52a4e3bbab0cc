//! Cancels the waits of callers that disconnect before they get their response.
//!
//! When a call or a pipeline ends, its open waits are cancelled. Otherwise a lock could be granted
//! to a caller that never learns about it. A wait with a request id is kept, because its caller may
//! reconnect and retry to get the response.

use std::collections::BTreeMap;
use std::sync::Mutex;

use tenure_machine::Txn;
use tenure_runtime::driver::handle::Request;
use tenure_runtime::{Context, lock};

/// The potentially blocking requests of one call or pipeline, each with the transaction that
/// cancels it.
#[derive(Default)]
pub(crate) struct OpenWaits {
    context: Option<Context>,
    waits: Mutex<BTreeMap<u64, Txn>>,
}

impl OpenWaits {
    pub(crate) fn of(context: &Context) -> Self {
        Self { context: Some(context.clone()), waits: Mutex::default() }
    }

    /// Registers a request for cancellation on disconnect. Call this before sending a request that
    /// may block.
    pub(crate) fn register(&self, id: u64, request: &Request) {
        let Request::Write(txn) = request else { return };
        if let Some(cancel) = txn.disconnect_txn() {
            lock(&self.waits).insert(id, cancel);
        }
    }

    pub(crate) fn complete(&self, id: u64) {
        let mut waits = lock(&self.waits);
        if !waits.is_empty() {
            waits.remove(&id);
        }
    }
}

impl Drop for OpenWaits {
    fn drop(&mut self) {
        let Some(context) = &self.context else { return };
        let waits = std::mem::take(&mut *lock(&self.waits));
        for cancel in waits.into_values() {
            context.write_detached(cancel);
        }
    }
}
