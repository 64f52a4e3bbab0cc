//! Unknown outcomes, and the hook that settles them.

use std::sync::Arc;

use bytes::Bytes;
use http::header::{ACCEPT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, HeaderValue};
use http::{Method, Request};
use http_body_util::{BodyExt as _, Limited};
use tenure_client::http::Rejection;
use tenure_client::{
    Attempt, Decision, Error, Idempotent, Settlement, StoredResult, UnknownOutcome,
};
use tokio::time::timeout;

use super::running::AttemptEnd;
use super::{
    HIDDEN_KEYS, KeyedRequest, Run, SHORT_RESPONSE_MAX, STORE_WAIT, TENURE_KEY, note,
    response_status,
};
use crate::metrics::Outcome;
use crate::proxy::GateState;
use crate::upstream::{Reuse, Upstream, UpstreamRequestBody};

impl GateState {
    /// Marks the outcome of a sent request as unknown.
    pub(super) async fn unknown(&self, keyed: &KeyedRequest, run: &Run, response: &str) {
        self.metrics.count(Outcome::Unknown);
        let settle = settle_command(&keyed.key, &self.command);
        let effect_key = run.attempt.effect_key();
        tracing::warn!(
            key = keyed.key,
            effect_key,
            request = %note(&keyed.parts),
            response,
            %settle,
            "the outcome of a request is unknown"
        );
        run.end(AttemptEnd::Unknown(response.to_owned())).await;
    }

    /// Asks the route's `settle` hook for a request's outcome. Returns whether the outcome is now
    /// decided, or `None` if the hook has failed.
    pub(super) async fn run_settle_hook(
        &self,
        keyed: &KeyedRequest,
        records: &Idempotent,
        error: &Error,
    ) -> Option<bool> {
        let Some(url) = &keyed.route.settle else { return Some(false) };
        records.try_settle(&keyed.key, error, |unknown| ask_hook(url, keyed, unknown)).await
    }

    pub(super) fn unknown_outcome(&self, keyed: &KeyedRequest, error: &Error) -> Rejection {
        let mut refusal = Rejection::of(error);
        // The client is untrusted, so suggest the settle command only if it does not reveal the
        // Tenure server's address.
        if self.command == "tenure" {
            refusal = refusal.fact("settle", settle_command(&keyed.key, &self.command));
        }
        match error.problem().and_then(|problem| problem.number("attempt")) {
            Some(attempt) => refusal.fact("attempt", attempt),
            None => refusal,
        }
    }
}

pub(super) async fn ask_hook(
    url: &str,
    keyed: &KeyedRequest,
    unknown: UnknownOutcome,
) -> Settlement {
    let facts = serde_json::json!({
        "response_status": response_status(&unknown.reason),
        "key": keyed.key,
        "effect_key": unknown.effect_key,
        "request": note(&keyed.parts),
        "query": keyed.parts.uri.query(),
        "caller": keyed.caller.name,
        "attempt": unknown.attempt,
        "age_ms": unknown.age.as_millis(),
    });
    let decision = hook(url, &facts).await.map_err(|reason| format!("{url}: {reason}"))?;
    Ok(decision)
}

/// Builds the request to forward to the application.
pub(super) fn request(keyed: &KeyedRequest, attempt: &Attempt) -> Request<UpstreamRequestBody> {
    let mut request = Request::new(UpstreamRequestBody::from(keyed.body.clone()));
    *request.method_mut() = keyed.parts.method.clone();
    *request.uri_mut() = keyed.parts.uri.clone();
    *request.extensions_mut() = keyed.parts.extensions.clone();
    let headers = request.headers_mut();
    headers.clone_from(&keyed.parts.headers);
    if keyed.body.len() > 0 || keyed.parts.method != Method::DELETE {
        headers.insert(CONTENT_LENGTH, HeaderValue::from(keyed.body.len()));
    }
    // The stored response must not be compressed, because another client may get it later.
    headers.remove(ACCEPT_ENCODING);
    if !keyed.route.pass_key {
        HIDDEN_KEYS.iter().for_each(|name| drop(headers.remove(*name)));
    }
    headers.insert(
        TENURE_KEY,
        HeaderValue::from_str(attempt.effect_key()).expect("an effect key is hexadecimal"),
    );
    request
}

/// Asks a `settle` hook for the outcome of a request. Returns `None` if the hook cannot decide.
async fn hook(url: &str, facts: &serde_json::Value) -> Result<Option<Decision>, String> {
    let hook = Arc::new(Upstream::new(url)?);
    let body = Bytes::from(facts.to_string());
    let request = Request::post(hook.path())
        .header(http::header::HOST, hook.authority())
        .header(CONTENT_TYPE, "application/json")
        .header(CONTENT_LENGTH, body.len())
        .body(UpstreamRequestBody::from(body))
        .map_err(|error| error.to_string())?;

    let asking = async {
        let response =
            hook.send(request, Reuse::Never).await.map_err(|failure| failure.to_string())?;
        if !response.status().is_success() {
            return Err(format!("the hook responded with {}", response.status()));
        }
        let response = Limited::new(response.into_body(), SHORT_RESPONSE_MAX).collect().await;
        response.map(|body| body.to_bytes()).map_err(|error| error.to_string())
    };
    let response =
        timeout(STORE_WAIT, asking).await.map_err(|_| "no response in time".to_owned())??;

    let response: serde_json::Value =
        serde_json::from_slice(&response).map_err(|error| error.to_string())?;
    match response["decision"].as_str() {
        Some("complete") => Ok(Some(Decision::Complete(result_from_hook(&response)?))),
        Some("release") => Ok(Some(Decision::Release)),
        Some("ask") => Ok(None),
        _ => {
            let reason = "`decision` must be complete, release (free the key, so that the \
                request runs again) or ask";
            Err(reason.to_owned())
        }
    }
}

/// The response that a `settle` hook wants stored for a request that has run.
fn result_from_hook(response: &serde_json::Value) -> Result<StoredResult, String> {
    let status = if response["status"].is_null() { Some(200) } else { response["status"].as_u64() };
    let Some(status @ 200..600) = status else {
        return Err("`status` must be a number from 200 to 599".to_owned());
    };

    let body = match &response["body"] {
        serde_json::Value::String(text) => text.clone(),
        serde_json::Value::Null => String::new(),
        other => other.to_string(),
    };
    let headers = response["headers"].as_object().into_iter().flatten();
    let headers = headers
        .filter_map(|(name, value)| Some((name.clone(), value.as_str()?.to_owned())))
        .collect();

    // After a client error, a corrected request may use the key again.
    let replaceable = (400..500).contains(&status);
    Ok(StoredResult { headers, replaceable, ..StoredResult::new(body).status(status as u32) })
}

/// The command that shows a request and how to settle it. `tenure` is the start of the command,
/// with the flags for the server.
fn settle_command(key: &str, tenure: &str) -> String {
    // The client chose the key. A key like `--yes` must not become a flag.
    let end = if key.starts_with('-') { " --" } else { "" };
    format!("{tenure} gate list{end} '{}'", key.replace('\'', "'\\''"))
}
