//! Passes the calls of all APIs to the audit log.

use std::sync::Arc;

use bytes::Bytes;
use tenure_api_etcd::errors::is_login_failure;
use tenure_api_native::errors::{to_status, unaudited};
use tenure_runtime::audit::{Audit, AuditEntry, OpenRecord, is_described};
use tenure_runtime::call::{Method, RequestMetadata, Router, Status, UnaryResponse};

/// Wraps every method of `router` so that its calls are written to the audit log.
pub(crate) fn wrap_router(audit: &Arc<Audit>, router: &mut Router) {
    router.wrap(|path, method| {
        debug_assert!(
            is_described(path),
            "{path} is not in `proto/`, so the audit log cannot find its names"
        );

        let audit = audit.clone();
        match method {
            Method::Unary(method) => {
                Method::Unary(Arc::new(move |mut call: RequestMetadata, message: Bytes| {
                    let record =
                        OpenRecord::new(audit.new_entry(path, call.peer, Some(message.clone())));
                    call.audit_entry = Some(record.entry.clone());

                    let method = method.clone();
                    Box::pin(async move {
                        let response = if record.entry.must_be_refused() {
                            Err(unaudited_status(path, &record.entry))
                        } else {
                            method(call, message).await
                        };

                        let head = response.as_ref().map(UnaryResponse::head);
                        end(record, head.as_deref().map_err(|status| *status));
                        response
                    })
                }))
            }
            // A stream's record stays open until the stream ends.
            Method::Stream(method) => {
                Method::Stream(Arc::new(move |mut call: RequestMetadata, incoming, outgoing| {
                    let record = OpenRecord::new(audit.new_entry(path, call.peer, None));
                    call.audit_entry = Some(record.entry.clone());

                    let service = method(call, incoming, outgoing);
                    Box::pin(async move {
                        let ended = service.await;
                        end(record, ended.as_ref().map(|()| &[][..]));
                        ended
                    })
                }))
            }
        }
    });
}

/// The error for a change that could not be recorded, in the format of its API.
fn unaudited_status(path: &str, entry: &AuditEntry) -> Status {
    let error = unaudited(&entry.file().to_string());
    if path.starts_with("/tenure.") {
        to_status(error)
    } else {
        Status::unavailable(format!("etcdserver: {}", error.message))
    }
}

fn end(record: OpenRecord, response: Result<&[u8], &Status>) {
    match response {
        Err(status) if is_login_failure(status, record.entry.is_identified()) => {
            record.end_as(status.code.name(), true)
        }
        response => record.end(response),
    }
}
