//! Passes the calls of all APIs to the audit log.

use std::collections::{HashMap, hash_map};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use tenure_wire::tenure::v1;

use crate::audit::{Audit, Entry};
use crate::call::{Answer, Call, Code, Method, Router, Status};
use crate::doors::refusals;
use crate::lock;

/// Records every call from now on.
pub(crate) fn watch(audit: &Arc<Audit>, router: &mut Router) {
    router.wrap(|path, method| {
        let audit = audit.clone();
        match method {
            Method::Unary(method) => Method::Unary(Arc::new(move |mut call: Call, message: Bytes| {
                let mut line = Line::new(audit.begin(path, call.peer, Some(message.clone())));
                call.audited = Some(line.entry.clone());
                let method = method.clone();
                Box::pin(async move {
                    let answer = match line.entry.must_be_refused() {
                        true => Err(refused(path, &line.entry)),
                        false => method(call, message).await,
                    };
                    line.end(answer.as_ref().map(Answer::head).as_deref().map_err(|status| *status));
                    answer
                })
            })),
            Method::Stream(method) => Method::Stream(Arc::new(move |mut call: Call, incoming, outgoing| {
                let mut line = Line::new(audit.begin(path, call.peer, None));
                call.audited = Some(line.entry.clone());
                let service = method(call, incoming, outgoing);
                Box::pin(async move {
                    let ended = service.await;
                    line.end(ended.as_ref().map(|()| &[][..]));
                    ended
                })
            })),
        }
    });
}

/// The error for a change that could not be recorded, in the format of its API.
fn refused(path: &str, entry: &Entry) -> Status {
    let error = refusals::unaudited(&entry.file().to_string());
    match path.starts_with("/tenure.") {
        true => refusals::native_status(error),
        false => Status::unavailable(format!("etcdserver: {}", error.message)),
    }
}

/// The line of an open call. If it is dropped without an end, the caller has gone.
#[derive(Debug)]
struct Line {
    entry: Arc<Entry>,
    is_open: bool,
}

impl Line {
    fn new(entry: Entry) -> Self {
        Self { entry: Arc::new(entry), is_open: true }
    }

    fn end(&mut self, answer: Result<&[u8], &Status>) {
        self.is_open = false;
        match answer {
            Ok(answer) => self.entry.end(Code::Ok.name(), false, answer),
            Err(status) => self.entry.end(status.code.name(), is_refusal(status, self.entry.is_identified()), &[]),
        }
    }
}

impl Drop for Line {
    fn drop(&mut self) {
        if self.is_open {
            self.end(Err(&Status::new(Code::Cancelled, "")));
        }
    }
}

/// True if a caller was refused because of its identity or its rights.
fn is_refusal(status: &Status, is_identified: bool) -> bool {
    let says = |error: refusals::EtcdError| status.message == error.1;
    matches!(status.code, Code::PermissionDenied | Code::Unauthenticated)
        || says(refusals::AUTH_FAILED)
        // etcd returns the same error for a new user without a name.
        || (says(refusals::USER_EMPTY) && !is_identified)
}

/// The requests of one pipeline that have no response yet, by their ids. Several may have the same.
#[derive(Debug)]
pub(crate) struct Piped {
    stream: Arc<Entry>,
    open: Mutex<HashMap<u64, Vec<Line>>>,
}

impl Piped {
    pub(crate) fn new(stream: Arc<Entry>) -> Self {
        Self { stream, open: Mutex::default() }
    }

    /// `path` and `body` are those of the same request without a pipeline.
    pub(crate) fn begin(&self, id: u64, path: &'static str, body: Bytes) -> Result<(), Box<v1::Error>> {
        let line = Line::new(self.stream.for_request(path, body));
        let refused = line.entry.must_be_refused();
        lock(&self.open).entry(id).or_default().push(line);
        if refused { Err(Box::new(refusals::unaudited(&self.stream.file().to_string()))) } else { Ok(()) }
    }

    /// `answer` is that of the same request without a pipeline.
    pub(crate) fn end(&self, id: u64, answer: Result<Bytes, Box<v1::Error>>) {
        let mut open = lock(&self.open);
        let hash_map::Entry::Occupied(mut lines) = open.entry(id) else { return };
        let line = lines.get_mut().pop();
        if lines.get().is_empty() {
            lines.remove();
        }
        drop(open);
        if let Some(mut line) = line {
            line.end(answer.map_err(|error| refusals::native_status(*error)).as_deref());
        }
    }
}
