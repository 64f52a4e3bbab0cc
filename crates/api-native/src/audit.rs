//! Writes each request in a pipeline to the audit log, as if it were a separate call.

use std::collections::{HashMap, hash_map};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use tenure_runtime::audit::{AuditEntry, OpenRecord};
use tenure_runtime::lock;
use tenure_wire::tenure::v1;

use crate::errors;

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

    /// Starts a request's audit record. `path` and `body` are those of the equivalent unary call.
    pub(crate) fn begin(&self, id: u64, path: &'static str, body: Bytes) -> Result<(), Box<v1::Error>> {
        let record = OpenRecord::new(self.stream.for_request(path, body));
        let refused = record.entry.must_be_refused();
        lock(&self.open).entry(id).or_default().push(record);
        if refused { Err(Box::new(errors::unaudited(&self.stream.file().to_string()))) } else { Ok(()) }
    }

    /// Completes a request's audit record. `response` is what the equivalent unary call would
    /// return.
    pub(crate) fn end(&self, id: u64, response: Result<Bytes, Box<v1::Error>>) {
        let mut open = lock(&self.open);
        let hash_map::Entry::Occupied(mut records) = open.entry(id) else { return };
        let record = records.get_mut().pop();
        if records.get().is_empty() {
            records.remove();
        }
        drop(open);
        if let Some(mut record) = record {
            record.end(response.map_err(|error| errors::to_status(*error)).as_deref());
        }
    }
}
