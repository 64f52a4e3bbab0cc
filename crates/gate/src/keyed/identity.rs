//! Reads a request's key, caller, scope and fingerprint.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{CONTENT_TYPE, HeaderName};
use http::request::Parts;
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Limited};
use hyper::body::Incoming;
use serde_json::value::RawValue;
use sha2::{Digest, Sha256};
use tenure_client::http::{
    Claim, MEMORY_PER_BODY_BYTE, OPERATIONS, Rejection, RequestFacts, Retry, check_guest_key,
    event_address, fingerprint, form_field, scope,
};
use tenure_client::{Code, Fingerprint, Idempotent};
use tokio::sync::SemaphorePermit;
use tokio::task::block_in_place;
use tokio::time::timeout;

use super::{KeyedRequest, READING_KIB_MAX, SCOPE_PREFIX, SHORT_RESPONSE_MAX, as_mark, with_proof};
use crate::caller::{Caller, GUEST, escape_word, site, split_query};
use crate::config::{self, KeyLocation, Route, normalize_path};
use crate::owner;
use crate::proxy::{GateState, ResponseBody};
use crate::spool::{BufferedBody, Spool};
use crate::upstream::drain;

/// How long a client may pause while sending a request body.
const BODY_PAUSE_MAX: Duration = Duration::from_secs(30);
/// The size limit for comparing bodies by content. Larger bodies are compared byte by byte, unless
/// they are forms.
const COMPARED_BYTES_MAX: u64 = 16 << 20;
/// The most fields of a body that is larger than [`COMPARED_BYTES_MAX`], and must still be parsed.
const FIELDS_MAX: usize = 1_000_000;

impl GateState {
    /// Reads the whole request, and determines its idempotency key, its caller and its records.
    /// `header_key` is the key from the headers, if they have one.
    ///
    /// A request that turns out to have no key is handed back as `Ok(Err(..))`, to be forwarded.
    /// `Err` is the response that refuses the request.
    pub(crate) async fn read(
        &self,
        route: &Arc<Route>,
        mut parts: Parts,
        body: Incoming,
        header_key: Option<String>,
        fence: Option<(String, u64)>,
    ) -> Result<Result<KeyedRequest, (Parts, BufferedBody)>, Response<ResponseBody>> {
        let body = self.body(body, route.max_body).await.map_err(Rejection::into_response)?;
        let (text, memory_permit) = self
            .load_for_fingerprint(route, &parts, &body)
            .await
            .map_err(|error| spool_full(&error).into_response())?;
        check_field_count(&parts, &text).map_err(Rejection::into_response)?;

        // Unless a header had the key, the body may have it.
        let key = match (&route.key, header_key) {
            (_, Some(key)) => key,
            (KeyLocation::Body(pointer), None) => {
                match key_in_body(&parts, &text, pointer)
                    .map_err(|reason| Rejection::malformed(reason).into_response())?
                {
                    Some(key) => key,
                    None if route.requires_key(&parts.method) => {
                        return Err(Rejection::missing(pointer).into_response());
                    }
                    None => return Ok(Err((parts, body))),
                }
            }
            (KeyLocation::Header(_), None) => return Ok(Err((parts, body))),
        };

        // The fingerprint sees the URL without credentials and ignored parameters.
        let (query, query_credentials) =
            split_query(parts.uri.query().unwrap_or_default(), &route.ignore_fields);
        let original_uri = parts.uri.clone();
        let path = original_uri.path();
        let is_secret = route.is_secret(&normalize_path(path));
        let compared_uri =
            if query.is_empty() || is_secret { path.to_owned() } else { format!("{path}?{query}") };
        parts.uri = compared_uri.parse().unwrap_or(parts.uri);

        // A webhook provider may change everything except the event id between attempts. It sends
        // an event to each registered URL, so the whole URL is part of the scope.
        let is_event = route.profile == config::Profile::Webhook;
        let address = if is_event { event_address(path, &query) } else { path.to_owned() };
        let old_address = (is_event && !query.is_empty()).then_some(compared_uri);
        let content = if is_event {
            // All events get the fingerprint of an empty request, so that only their keys count.
            fingerprint(&Request::new(()).into_parts().0, &[], &Bytes::new(), &[])
        } else if is_secret {
            // A password could be guessed from a digest.
            content_fingerprint(route, &parts, &Bytes::new())
        } else if memory_permit.is_some() {
            // The body is large, so this takes a while.
            block_in_place(|| content_fingerprint(route, &parts, &text))
        } else {
            content_fingerprint(route, &parts, &text)
        };
        parts.uri = original_uri;
        let facts = RequestFacts::of(&parts);
        drop((text, memory_permit));

        let mut caller = match &route.caller {
            Some(config::CallerSource::Check(pointer)) => {
                self.caller_from_check(route, &parts, pointer).await?
            }
            _ => Caller::of(route, &parts.headers, &query_credentials),
        };

        // A password could be guessed from this digest too.
        if is_secret {
            caller.proof = Default::default();
        }

        // All guests share their keys, so these must be long. Event ids may be short,
        // because a single provider chooses all of them.
        if caller.name.as_deref() == Some(GUEST) && !is_event {
            check_guest_key(&key).map_err(|reason| Rejection::malformed(reason).into_response())?;
        }

        // Release 0.1.0 gave some requests another scope. They keep it while it has their record.
        let mut chosen = self.records_for(route, &parts, &address, &caller, &content, &key);
        let old_caller = caller.in_old_records(route);
        if old_caller.is_some() || old_address.is_some() {
            let old_caller = old_caller.unwrap_or_else(|| caller.clone());
            let old_address = old_address.as_ref().unwrap_or(&address);
            let old = self.records_for(route, &parts, old_address, &old_caller, &content, &key);
            match Box::pin(old.0.get(&key)).await {
                Ok(_) => (chosen, caller) = (old, old_caller),
                Err(error) if error.code() == Some(Code::NotFound) => {}
                Err(error) => return Err(self.refuse(Rejection::of(&error))),
            }
        }
        let (records, second) = chosen;

        // A provider sends an event to each registered URL, whatever its id looks like.
        let is_random = route.is_random(&key);
        let is_bound_to_host = !is_event && (is_random || !route.hosts_are_tenants);
        let host = is_bound_to_host.then(|| self.host_record(route, &parts));

        let mut claim = owner::claim(route, &caller, &parts.headers, is_random);
        route.hints.on_request(&claim, &key);
        // Without a proof, not even a result that a person has settled may be replayed.
        if is_secret {
            claim = Claim::of_guest();
        }
        let records = records.note(claim.note(&parts));
        Ok(Ok(KeyedRequest {
            route: route.clone(),
            parts,
            body,
            facts,
            key,
            caller,
            claim,
            is_secret,
            content,
            records,
            second,
            host,
            fence,
        }))
    }

    /// Asks the application who the caller is. Its JSON response has the name at `pointer`.
    async fn caller_from_check(
        &self,
        route: &Route,
        parts: &Parts,
        pointer: &str,
    ) -> Result<Caller, Response<ResponseBody>> {
        let response = Box::pin(self.check(route, parts)).await?;
        let (head, body) = response.into_parts();
        let body = Limited::new(body, SHORT_RESPONSE_MAX).collect().await;
        let body = body.map(http_body_util::Collected::to_bytes).unwrap_or_default();

        let json = serde_json::from_slice(&body).ok();
        let Some(name) = json.and_then(|json| in_json(json, pointer)) else {
            let reason = format!(
                "the response {} to `check` has no `{pointer}`, which names the caller",
                head.status
            );
            let refusal =
                Rejection::new(StatusCode::BAD_GATEWAY, "caller-unknown", Retry::SameKey, reason);
            return Err(refusal.into_response());
        };
        Ok(Caller::named(&name))
    }

    /// Chooses the idempotency records of a request. The main record stores the response. The
    /// second one only marks the key as used, to detect a repeat that would get another main
    /// record.
    ///
    /// Each record is in the scope of an owner: the caller's name, the caller's opaque token, or
    /// the request's content. `address` is the request's path, with the query for a webhook.
    fn records_for(
        &self,
        route: &Route,
        parts: &Parts,
        address: &str,
        caller: &Caller,
        content: &Fingerprint,
        key: &str,
    ) -> (Idempotent, Option<Idempotent>) {
        let site = site(&parts.headers);
        let scope = |owner: &str| self.scope(route, parts, format!("{site} {owner}"), address);
        let content_owner = format!("content {}", hex::encode(&content.digest[..16]));
        let second_record = |owner: &str, fingerprint: Fingerprint, retention: Duration| {
            let records = self.client.idempotent(scope(owner)).fingerprint(fingerprint);
            as_mark(records).retention(retention)
        };

        let (main_scope, second) = match caller.stored_name().as_deref() {
            // This route identifies every caller by a stable name, so one record is enough.
            Some(name) if caller.is_from_setting && route.names_callers() => (scope(name), None),
            // The retry may come with an opaque token, so mark the record that it would use. All
            // named callers may share that mark, but a guest's differs from theirs.
            Some(name) => {
                let fingerprint =
                    if name == GUEST { with_proof(content, caller, key) } else { content.clone() };
                (scope(name), Some(second_record(&content_owner, fingerprint, route.retention)))
            }
            // An opaque token may change before the retry, so the content owns the main record. The
            // second one detects that this token reuses the key for other content.
            None => {
                let token_owner = format!("token {}", hex::encode(caller.proof));
                let second = second_record(&token_owner, content.clone(), route.key_retention);
                (scope(&content_owner), Some(second))
            }
        };

        let records = self
            .client
            .idempotent(main_scope)
            .fingerprint(with_proof(content, caller, key))
            .on_unknown(route.on_unknown())
            .webhook(route.profile == config::Profile::Webhook)
            .has_settle(route.settle.is_some())
            .retention(route.retention)
            .key_retention(route.key_retention);
        (route.retry_for.into_iter().fold(records, Idempotent::retry_for), second)
    }

    /// The record that refuses a key under any other host than that of this request.
    fn host_record(&self, route: &Route, parts: &Parts) -> Idempotent {
        let scope = self.scope(route, parts, "any-host".to_owned(), parts.uri.path());
        let records =
            self.client.idempotent(scope).fingerprint(Fingerprint::of(site(&parts.headers)));
        as_mark(records).retention(route.key_lifetime())
    }

    /// The scope of a key: service, caller, method and path. The route may add headers to the
    /// caller.
    pub(super) fn scope(
        &self,
        route: &Route,
        parts: &Parts,
        mut caller: String,
        path: &str,
    ) -> String {
        for name in &route.scope_headers {
            for value in parts.headers.get_all(name) {
                caller.push_str(&format!(
                    " {name}={}",
                    escape_word(&String::from_utf8_lossy(value.as_bytes()))
                ));
            }
        }
        let scope = scope(&self.service, caller.trim_start(), parts.method.as_str(), path);
        let scope = format!("{SCOPE_PREFIX}{scope}");
        if scope.len() <= 1_024 {
            scope
        } else {
            format!("{SCOPE_PREFIX}sha256:{}", hex::encode(Sha256::digest(&scope)))
        }
    }

    /// Reads a whole request body of at most `max` bytes. The rest of a refused body is drained, so
    /// that the client can finish sending and see the response.
    pub(crate) async fn body(
        &self,
        mut body: Incoming,
        max: u64,
    ) -> Result<BufferedBody, Rejection> {
        let too_large = |rest| {
            drain(rest);
            let reason = format!(
                "a request with a key can have at most {max} bytes here: `max_body` of the gate \
                 sets this limit"
            );
            Rejection::new(
                StatusCode::PAYLOAD_TOO_LARGE,
                "request-too-large",
                Retry::NewKey,
                reason,
            )
        };
        if http_body::Body::size_hint(&body).lower() > max {
            return Err(too_large(body));
        }

        let unreadable = |status, reason: &'static str| {
            Rejection::new(status, "request-unreadable", Retry::SameKey, reason)
        };
        let mut spool = Spool::new(&self.spool_dir);
        loop {
            let frame = match timeout(BODY_PAUSE_MAX, body.frame()).await {
                Ok(Some(Ok(frame))) => frame,
                Ok(None) => return Ok(spool.finish()),
                Ok(Some(Err(_))) => {
                    let reason = "the request is incomplete: nothing was done";
                    return Err(unreadable(StatusCode::BAD_REQUEST, reason));
                }
                Err(_) => {
                    let reason = "the rest of the request did not arrive in time: nothing was done";
                    return Err(unreadable(StatusCode::REQUEST_TIMEOUT, reason));
                }
            };

            let Ok(data) = frame.into_data() else { continue };
            if spool.len() + data.len() as u64 > max {
                return Err(too_large(body));
            }
            if let Err(error) = spool.push(&data) {
                drain(body);
                return Err(spool_full(&error));
            }
        }
    }

    /// Loads a body into memory for fingerprinting, and returns it with a permit for that memory.
    /// For a very large body, returns its digest instead.
    async fn load_for_fingerprint(
        &self,
        route: &Route,
        parts: &Parts,
        body: &BufferedBody,
    ) -> io::Result<(Bytes, Option<SemaphorePermit<'_>>)> {
        if let BufferedBody::Memory(body) = body {
            return Ok((body.clone(), None));
        }

        // A digest is not enough if the key is in the body, or for a multipart form, which has a
        // new boundary in each retry.
        let must_be_parsed = is_multipart(parts) || matches!(route.key, KeyLocation::Body(_));
        if body.len() > COMPARED_BYTES_MAX && !must_be_parsed {
            let mut digest = Sha256::new();
            let mut at = 0;
            while at < body.len() {
                let piece = body.read(at)?;
                at += piece.len() as u64;
                block_in_place(|| digest.update(piece));
            }
            return Ok((digest.finalize().to_vec().into(), None));
        }

        // A body that takes the whole budget is alone, and `check_field_count` bounds its need.
        let needed_kib = body.len() * MEMORY_PER_BODY_BYTE as u64 / 1024;
        let kib = needed_kib.min(READING_KIB_MAX as u64) as u32;
        let permit = self.reading.acquire_many(kib).await.expect("the semaphore is never closed");
        Ok((body.bytes()?, Some(permit)))
    }
}

/// The fingerprint of a request's content, including the headers that name its operation.
fn content_fingerprint(route: &Route, parts: &Parts, text: &Bytes) -> Fingerprint {
    let operations = OPERATIONS.map(HeaderName::from_static);
    let operations: Vec<_> =
        operations.into_iter().filter(|name| parts.headers.contains_key(name)).collect();
    fingerprint(parts, &operations, text, &route.ignore_fields)
}

/// Refuses a very large body whose fields would not fit into the memory for fingerprinting.
fn check_field_count(parts: &Parts, text: &[u8]) -> Result<(), Rejection> {
    if text.len() as u64 <= COMPARED_BYTES_MAX {
        return Ok(());
    }

    let fields = block_in_place(|| {
        if is_multipart(parts) {
            text.array_windows().filter(|window| **window == *b"\r\n--").count()
        } else {
            text.iter().filter(|byte| matches!(byte, b',' | b'&')).count()
        }
    });
    if fields <= FIELDS_MAX {
        return Ok(());
    }

    let reason = format!(
        "a request of more than 16 MiB with a key can have at most {FIELDS_MAX} fields: send it in \
         parts"
    );
    Err(Rejection::new(StatusCode::PAYLOAD_TOO_LARGE, "request-too-large", Retry::NewKey, reason))
}

fn is_multipart(parts: &Parts) -> bool {
    parts.headers.get(CONTENT_TYPE).is_some_and(|kind| kind.as_bytes().starts_with(b"multipart/"))
}

fn spool_full(error: &io::Error) -> Rejection {
    tracing::warn!(%error, "no space for the body of a request");
    Rejection::unavailable(
        "the gate currently has no space for a request of this size: nothing was done",
    )
}

/// Finds the key in a JSON document or in a form.
fn key_in_body(parts: &Parts, body: &[u8], pointer: &str) -> Result<Option<String>, String> {
    let key = match serde_json::from_slice::<&RawValue>(body) {
        Ok(document) => in_json(document, pointer),
        Err(_) => {
            let media = parts.headers.get(CONTENT_TYPE).and_then(|media| media.to_str().ok());
            form_field(media.unwrap_or_default(), body, &pointer[1..])
        }
    };
    // As in a header, spaces around a key are ignored.
    let Some(key) = key.map(|key| key.trim().to_owned()) else { return Ok(None) };
    tenure_client::http::check_key(&key).map_err(|reason| format!("`{pointer}`: {reason}"))?;
    Ok(Some(key))
}

/// Finds a string or a number in a document. A number keeps all its digits, because ids may have
/// more than 64 bits.
fn in_json(mut value: &RawValue, pointer: &str) -> Option<String> {
    for name in pointer.split('/').skip(1) {
        let name = name.replace("~1", "/").replace("~0", "~");
        value = match value.get().as_bytes().first()? {
            b'{' => serde_json::from_str::<HashMap<String, &RawValue>>(value.get())
                .ok()?
                .remove(&name)?,
            b'[' => serde_json::from_str::<Vec<&RawValue>>(value.get())
                .ok()?
                .get(name.parse::<usize>().ok()?)?,
            _ => return None,
        };
    }
    match value.get().as_bytes().first()? {
        b'"' => serde_json::from_str(value.get()).ok(),
        b'-' | b'0'..=b'9' => Some(value.get().to_owned()),
        _ => None,
    }
}
