//! Passes the calls of all APIs to the audit log.

use std::collections::{HashMap, hash_map};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use tenure_wire::tenure::v1;

use crate::audit::{Audit, AuditEntry};
use crate::call::{Code, Method, RequestMetadata, Router, Status, UnaryResponse};
use crate::doors::refusals;
use crate::lock;

/// Wraps every method of `router` so that its calls are written to the audit log.
pub(crate) fn wrap_router(audit: &Arc<Audit>, router: &mut Router) {
    router.wrap(|path, method| {
        let audit = audit.clone();
        match method {
            Method::Unary(method) => Method::Unary(Arc::new(move |mut call: RequestMetadata, message: Bytes| {
                let mut record = OpenRecord::new(audit.new_entry(path, call.peer, Some(message.clone())));
                call.audit_entry = Some(record.entry.clone());
                let method = method.clone();
                Box::pin(async move {
                    let response = match record.entry.must_be_refused() {
                        true => Err(unaudited_status(path, &record.entry)),
                        false => method(call, message).await,
                    };
                    record.end(response.as_ref().map(UnaryResponse::head).as_deref().map_err(|status| *status));
                    response
                })
            })),
            Method::Stream(method) => Method::Stream(Arc::new(move |mut call: RequestMetadata, incoming, outgoing| {
                let mut record = OpenRecord::new(audit.new_entry(path, call.peer, None));
                call.audit_entry = Some(record.entry.clone());
                let service = method(call, incoming, outgoing);
                Box::pin(async move {
                    let ended = service.await;
                    record.end(ended.as_ref().map(|()| &[][..]));
                    ended
                })
            })),
        }
    });
}

/// The error for a change that could not be recorded, in the format of its API.
fn unaudited_status(path: &str, entry: &AuditEntry) -> Status {
    let error = refusals::unaudited(&entry.file().to_string());
    match path.starts_with("/tenure.") {
        true => refusals::native_status(error),
        false => Status::unavailable(format!("etcdserver: {}", error.message)),
    }
}

/// The audit record of a call in progress. Dropping it before `end` records the call as cancelled.
#[derive(Debug)]
struct OpenRecord {
    entry: Arc<AuditEntry>,
    is_open: bool,
}

impl OpenRecord {
    fn new(entry: AuditEntry) -> Self {
        Self { entry: Arc::new(entry), is_open: true }
    }

    fn end(&mut self, response: Result<&[u8], &Status>) {
        self.is_open = false;
        match response {
            Ok(response) => self.entry.end(Code::Ok.name(), false, response),
            Err(status) => self.entry.end(status.code.name(), is_auth_failure(status, self.entry.is_identified()), &[]),
        }
    }
}

impl Drop for OpenRecord {
    fn drop(&mut self) {
        if self.is_open {
            self.end(Err(&Status::new(Code::Cancelled, "")));
        }
    }
}

/// Whether a call failed authentication or authorization.
fn is_auth_failure(status: &Status, is_identified: bool) -> bool {
    let has_message = |error: refusals::EtcdError| status.message == error.1;
    matches!(status.code, Code::PermissionDenied | Code::Unauthenticated)
        || has_message(refusals::AUTH_FAILED)
        // etcd returns the same error when an authenticated caller adds a user with an empty name.
        || (has_message(refusals::USER_EMPTY) && !is_identified)
}

/// The audit records of a pipeline's pending requests, by request id. Ids need not be unique.
#[derive(Debug)]
pub(crate) struct PipelineAudit {
    stream: Arc<AuditEntry>,
    open: Mutex<HashMap<u64, Vec<OpenRecord>>>,
}

impl PipelineAudit {
    pub(crate) fn new(stream: Arc<AuditEntry>) -> Self {
        Self { stream, open: Mutex::default() }
    }

    /// Opens the record of a request. `path` and `body` are those of the equivalent unary call.
    pub(crate) fn begin(&self, id: u64, path: &'static str, body: Bytes) -> Result<(), Box<v1::Error>> {
        let record = OpenRecord::new(self.stream.for_request(path, body));
        let refused = record.entry.must_be_refused();
        lock(&self.open).entry(id).or_default().push(record);
        if refused { Err(Box::new(refusals::unaudited(&self.stream.file().to_string()))) } else { Ok(()) }
    }

    /// Closes the record of a request. `response` is that of the equivalent unary call.
    pub(crate) fn end(&self, id: u64, response: Result<Bytes, Box<v1::Error>>) {
        let mut open = lock(&self.open);
        let hash_map::Entry::Occupied(mut records) = open.entry(id) else { return };
        let record = records.get_mut().pop();
        if records.get().is_empty() {
            records.remove();
        }
        drop(open);
        if let Some(mut record) = record {
            record.end(response.map_err(|error| refusals::native_status(*error)).as_deref());
        }
    }
}
