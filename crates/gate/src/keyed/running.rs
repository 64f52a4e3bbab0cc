//! Begins the attempt of a request, forwards it, and ends the attempt.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::request::Parts;
use http::{Request, Response, StatusCode};
use tenure_client::http::{Rejection, Retry};
use tenure_client::{
    Attempt, BeginOutcome, Code, Error, Fingerprint, Idempotent, Problem, ResultKind, StoredResult,
    UnknownOutcome, finish_if_dropped, retry_until_response,
};
use tokio::sync::{oneshot, watch};
use tokio::time::timeout;

use super::hook::{ask_hook, request};
use super::response::replay_response;
use super::{BeginResult, HIDDEN_KEYS, KeyedRequest, Marks, REPLACED, Run, STORE_WAIT};
use crate::config::Route;
use crate::metrics::Outcome;
use crate::owner;
use crate::proxy::{GateState, ResponseBody, without_hops};
use crate::upstream::{Failure, Reuse, UpstreamRequestBody, UpstreamResponseBody};

/// How long the application may work on a request whose client has disconnected.
const RUN_MAX: Duration = Duration::from_secs(3_600);
/// How often one request tries to begin an attempt.
const BEGIN_TRIES: usize = 6;
/// What the log advises if a redirect or a client error is replayed.
const REPLAY_ADVICE: &str = "list its status or the redirect's target in the route's `frees_key`, \
    or give it the header `Idempotency-Outcome: retryable`";

impl GateState {
    /// Runs a request once for its key.
    pub(crate) async fn once(self: &Arc<Self>, keyed: KeyedRequest) -> Response<ResponseBody> {
        let mut keys_are_usable = self.keys_are_usable.clone();
        let waiting = keys_are_usable.wait_for(|are_usable| *are_usable);
        if !timeout(STORE_WAIT, waiting).await.is_ok_and(|usable| usable.is_ok()) {
            let reason = "the service that stores the keys is unavailable, so this try did nothing";
            return self.refuse(Rejection::unavailable(reason));
        }

        let run = match self.begin(&keyed).await {
            Ok(run) => run,
            Err(response) => return response,
        };
        let limit = keyed.route.timeout;
        let (reply, response) = oneshot::channel();
        let gate = self.clone();
        let running = self.busy.clone();
        // This runs in its own task, so that it continues if the client disconnects.
        tokio::spawn(async move {
            let _running = running;
            gate.execute(keyed, run, reply).await;
        });
        match timeout(limit, response).await {
            Ok(Ok(response)) => response,
            Ok(Err(_)) => Rejection::unavailable("the gate is stopping").into_response(),
            Err(_) => {
                let reason = "the application is still working on the request: send it again later \
                    with the same key";
                let refusal = Rejection::new(
                    StatusCode::GATEWAY_TIMEOUT,
                    "in-flight",
                    Retry::SameKey,
                    reason,
                );
                refusal.retry_after(Duration::from_secs(5)).into_response()
            }
        }
    }

    /// Begins an attempt on the key's main record, and on the records that detect a repeat with
    /// other credentials or under another host. If the request must not run, `Err` has the stored
    /// response or a refusal.
    async fn begin(&self, keyed: &KeyedRequest) -> Result<Run, Response<ResponseBody>> {
        let newest_token = self.tokens.newest();
        let draining = self.draining.subscribe();
        let (outcome, second_outcome, host_outcome) = self.begin_all(keyed, &draining).await;

        // Several callers can share a mark, so it must last as long as the newest of their keys.
        let second = extended(&keyed.second, &second_outcome, keyed.route.retention);
        let host = extended(&keyed.host, &host_outcome, keyed.route.key_lifetime());
        let shared = second.into_iter().chain(host).collect();

        let (second, second_error) = mark_or_objection(second_outcome);
        let (host, host_error) = mark_or_objection(host_outcome);
        let marks = Marks { second, host };

        // An objection refuses the request. But a named caller gets its own stored response, even
        // if another caller has sent the same request with the same key.
        let has_name = keyed.caller.name.is_some();
        let is_replay = matches!(outcome, Ok(BeginOutcome::Replay(_)));
        let is_mismatch = |error: &Error| error.code() == Some(Code::Mismatch);
        let refusal = match (second_error, host_error) {
            (_, Some(error)) if !is_replay && is_mismatch(&error) => Some(other_host()),
            // A named caller's second record is found by content, so only the credentials can
            // differ.
            (Some(error), _) if has_name && !is_replay && is_mismatch(&error) => {
                Some(caller_unsure(keyed))
            }
            (Some(error), _) if !(has_name && is_replay) => Some(Rejection::of(&error)),
            (_, Some(error)) if !is_replay => Some(Rejection::of(&error)),
            _ => None,
        };
        if let Some(refusal) = refusal {
            if let Ok(BeginOutcome::Granted(attempt)) = outcome {
                Run { attempt, marks, shared: Vec::new(), draining }
                    .end(AttemptEnd::NothingRan)
                    .await;
            } else {
                marks.release().await;
            }
            return Err(self.refuse(refusal));
        }

        self.resolve_begin(keyed, newest_token, draining, outcome, marks, shared).await
    }

    /// Turns the `outcome` of beginning the key's main record into a run, or else into the client's
    /// response (`Err`). It begins again if the obstacle can be removed: by waiting for a running
    /// attempt, by settling an unknown outcome, or by checking the caller's new credentials.
    ///
    /// `newest_token` is the newest token that the gate had seen before `outcome`.
    async fn resolve_begin(
        &self,
        keyed: &KeyedRequest,
        newest_token: u64,
        draining: watch::Receiver<bool>,
        outcome: BeginResult,
        marks: Marks,
        shared: Vec<Idempotent>,
    ) -> Result<Run, Response<ResponseBody>> {
        let mut records = keyed.records.clone();
        let mut first_outcome = Some(outcome);
        let mut has_passed_check = false;
        let mut has_waited = keyed.route.wait().is_zero();
        for _ in 0..BEGIN_TRIES {
            let outcome = match first_outcome.take() {
                Some(outcome) => outcome,
                None => Box::pin(records.begin(&keyed.key)).await,
            };
            match outcome {
                Ok(BeginOutcome::Granted(attempt)) => {
                    let must_run =
                        self.settle_after_restore(keyed, &records, &attempt, &marks).await?;
                    if !must_run {
                        // The hook has stored a result, which the next round replays.
                        continue;
                    }

                    let run = Run { attempt, marks, shared, draining };

                    // A token that has not grown shows that the records were lost or rolled back.
                    let are_records_intact = self.tokens.observe(newest_token, run.attempt.token());
                    if are_records_intact {
                        return Ok(run);
                    }
                    run.end(AttemptEnd::NothingRan).await;
                    tracing::error!("{REPLACED}");
                    return Err(self.refuse(Rejection::unavailable(REPLACED)));
                }

                // Wait only after the key is known to be in flight. If the first call waited, an
                // outage would delay the error by the whole wait.
                Ok(BeginOutcome::InFlight(_)) if !has_waited => {
                    records = records.wait(keyed.route.wait());
                    has_waited = true;
                }
                Ok(BeginOutcome::InFlight(flight)) => {
                    return Err(self.refuse(Rejection::in_flight(&flight)));
                }

                Ok(BeginOutcome::Replay(replay)) => {
                    let (freed, kept) = marks.split(replay.result.replaceable);
                    tokio::join!(freed.release(), kept.finish());
                    let claimed = keyed.claim.check(&replay, &keyed.key, owner::ADVICE);
                    claimed.map_err(|refusal| self.refuse(refusal))?;

                    // The application may have revoked the caller's access since the first request.
                    if keyed.route.check.is_some() && !has_passed_check {
                        Box::pin(self.check(&keyed.route, &keyed.parts)).await?;
                    }
                    self.metrics.count(Outcome::Replayed);
                    keyed.route.hints.on_replay(&replay, REPLAY_ADVICE);
                    return Err(Box::pin(replay_response(&keyed.route, &replay)).await);
                }

                // An earlier attempt has an unknown outcome, which the route's hook may settle.
                Err(error) if error.code() == Some(Code::NeedsReconcile) => {
                    let is_settled = Box::pin(self.run_settle_hook(keyed, &records, &error)).await;
                    let refusal = match is_settled {
                        Some(true) => continue,
                        Some(false) => self.unknown_outcome(keyed, &error),
                        // The hook has failed, so a later retry may still get a decision.
                        None => self.unknown_outcome(keyed, &error).until_settled(),
                    };
                    return Err(self.refuse(refusal));
                }

                // The key was used with other content, or with other credentials.
                Err(error) if error.code() == Some(Code::Mismatch) => {
                    let Some(stored) = self.stored_fingerprint(&records, &keyed.key).await? else {
                        // The record has just disappeared, so the key is free.
                        continue;
                    };

                    // A fingerprint has the digests of the content and the credentials, in either
                    // order.
                    let content = &keyed.content.digest;
                    let is_same_content =
                        stored.digest.starts_with(content) || stored.digest.ends_with(content);
                    if !is_same_content {
                        marks.release().await;
                        return Err(self.refuse(Rejection::of(&error)));
                    }

                    // A named caller may use its record if the application accepts the new
                    // credentials.
                    if keyed.caller.name.is_none()
                        || keyed.route.check.is_none()
                        || has_passed_check
                    {
                        return Err(self.refuse(caller_unsure(keyed)));
                    }
                    Box::pin(self.check(&keyed.route, &keyed.parts)).await?;
                    has_passed_check = true;
                    records = records.fingerprint(stored);
                }
                Err(error) => return Err(self.refuse(refusal(keyed, &error))),
            }
        }

        let reason = "the record of the key kept changing: nothing was done";
        Err(self.refuse(Rejection::unavailable(reason)))
    }

    /// Begins the main record, the second one and that of the host concurrently, so that they share
    /// one disk sync.
    async fn begin_all(
        &self,
        keyed: &KeyedRequest,
        draining: &watch::Receiver<bool>,
    ) -> (BeginResult, Option<BeginResult>, Option<BeginResult>) {
        let main = keyed.records.clone();
        let (second, host) = (keyed.second.clone(), keyed.host.clone());
        let key = keyed.key.clone();
        let beginning = async move {
            let begin = async |mark: &Option<Idempotent>| Some(mark.as_ref()?.begin(&key).await);
            tokio::join!(main.begin(&key), begin(&second), begin(&host))
        };

        // If the client disconnects, undo the attempts. The gate keeps running until that is done.
        let running = draining.clone();
        finish_if_dropped(&self.client, beginning, |beginning| async move {
            let _running = running;
            let (main, second, host) = beginning.await;
            for outcome in [Some(main), second, host] {
                if let Some(Ok(BeginOutcome::Granted(attempt))) = outcome {
                    let _ = retry_until_response(|| attempt.nothing_ran()).await;
                }
            }
        })
        .await
    }

    /// A restore may have lost the record of a request that has run, so the route's `settle` hook
    /// is asked first. Returns true if the request must run, and false if the key now has a result.
    async fn settle_after_restore(
        &self,
        keyed: &KeyedRequest,
        records: &Idempotent,
        attempt: &Attempt,
        marks: &Marks,
    ) -> Result<bool, Response<ResponseBody>> {
        let Some(url) = &keyed.route.settle else { return Ok(true) };
        if attempt.since_restore().is_none() {
            return Ok(true);
        }

        // The application will not see this request if the hook completes it, so it must accept the
        // caller first.
        let mut denial = None;
        let denial_slot = &mut denial;
        let ask = |unknown| async move {
            if keyed.route.check.is_some() {
                *denial_slot = self.check(&keyed.route, &keyed.parts).await.err();
            }
            if denial_slot.is_some() {
                return Ok(None);
            }
            ask_hook(url, keyed, UnknownOutcome { reason: String::new(), ..unknown }).await
        };

        match Box::pin(records.settle_grant(attempt.clone(), ask)).await {
            Ok(granted) => Ok(granted.is_some()),
            Err(error) => {
                marks.release().await;
                Err(denial.unwrap_or_else(|| self.refuse(Rejection::of(&error))))
            }
        }
    }

    /// The fingerprint in the record of a key, or `None` if the record has disappeared.
    async fn stored_fingerprint(
        &self,
        records: &Idempotent,
        key: &str,
    ) -> Result<Option<Fingerprint>, Response<ResponseBody>> {
        let stored = match Box::pin(records.get(key)).await {
            Ok(record) => record.fingerprint.map(Fingerprint::from),
            Err(error) if error.code() == Some(Code::NotFound) => return Ok(None),
            Err(error) => return Err(self.refuse(Rejection::of(&error))),
        };

        // The record's file is lost, so this may be the same request with other credentials.
        if stored.is_none() {
            let reason = "a request with this key has run, but its details are lost: read what \
                it has changed";
            let refusal =
                Rejection::new(StatusCode::CONFLICT, "result-not-retained", Retry::Ask, reason);
            return Err(self.refuse(refusal));
        }
        Ok(stored)
    }

    /// Asks the application whether it still accepts the caller. If not, `Err` contains the
    /// application's response.
    pub(super) async fn check(
        &self,
        route: &Route,
        parts: &Parts,
    ) -> Result<Response<UpstreamResponseBody>, Response<ResponseBody>> {
        let check = route.check.as_ref().expect("the caller has checked that the route has one");
        let mut request = Request::new(UpstreamRequestBody::from(Bytes::new()));
        *request.method_mut() = check.method.clone();
        *request.uri_mut() = check.path.parse().expect("the settings were checked");
        *request.headers_mut() = parts.headers.clone();

        // These headers apply to the original request, not to the `check` request.
        let of_request =
            ["content-length", "content-type", "content-encoding", "accept-encoding", "range"];
        let conditions =
            ["if-match", "if-none-match", "if-modified-since", "if-unmodified-since", "if-range"];
        for name in of_request.into_iter().chain(conditions).chain(HIDDEN_KEYS) {
            request.headers_mut().remove(name);
        }

        match timeout(route.timeout, self.upstream.send(request, Reuse::Any)).await {
            Ok(Ok(response)) if response.status().is_success() => Ok(response),
            Ok(Ok(response)) => Err(without_hops(response).map(ResponseBody::App)),
            Ok(Err(failure)) => {
                Err(self.upstream_refusal(&failure, Retry::SameKey).into_response())
            }
            Err(_) => Err(Rejection::unavailable(
                "the application did not respond to the `check` request: nothing was done",
            )
            .into_response()),
        }
    }

    /// Sends the request to the application and stores the outcome.
    async fn execute(
        &self,
        keyed: KeyedRequest,
        run: Run,
        reply: oneshot::Sender<Response<ResponseBody>>,
    ) {
        // Until the request is sent, a refusal frees its key.
        let _fence_guard = match self.fences.admit(&self.client, keyed.fence.as_ref()).await {
            Ok(guard) => guard,
            Err(refusal) => {
                run.end(AttemptEnd::NothingRan).await;
                let _ = reply.send(self.refuse(refusal));
                return;
            }
        };
        if *run.draining.borrow() {
            run.end(AttemptEnd::NothingRan).await;
            let refusal = Rejection::unavailable("the gate is stopping: nothing was done");
            let _ = reply.send(self.refuse(refusal));
            return;
        }

        let sending = self.upstream.send(request(&keyed, &run.attempt), Reuse::Never);
        let response = tokio::select! {
            _ = run.attempt.superseded() => {
                let _ = reply.send(Rejection::superseded().into_response());
                return;
            }
            response = timeout(RUN_MAX, sending) => response,
        };

        match response {
            Ok(Ok(response)) => self.store(&keyed, run, without_hops(response), reply).await,
            Ok(Err(failure)) => {
                // The key is only free again if the application cannot have seen the request.
                if matches!(failure, Failure::NotSent(_) | Failure::OtherProtocol) {
                    run.end(AttemptEnd::NothingRan).await;
                } else {
                    self.unknown(&keyed, &run, &failure.to_string()).await;
                }
                let refusal = self.upstream_refusal(&failure, keyed.route.retry_if_unknown());
                let _ = reply.send(refusal.into_response());
            }
            Err(_) => self.unknown(&keyed, &run, "no response within an hour").await,
        }
    }
}

/// A mark that another request has begun, with a retention that lasts for `more` from now.
fn extended(
    mark: &Option<Idempotent>,
    outcome: &Option<BeginResult>,
    more: Duration,
) -> Option<Idempotent> {
    let age = match outcome.as_ref()? {
        Ok(BeginOutcome::Replay(replay)) => replay.finished,
        Ok(BeginOutcome::InFlight(_)) => Duration::ZERO,
        _ => return None,
    };
    Some(mark.clone()?.retention(age + more))
}

/// A record that marks a key is granted to this request, was finished by an earlier one, or
/// objects. It does not matter if its result is gone.
fn mark_or_objection(outcome: Option<BeginResult>) -> (Option<Attempt>, Option<Error>) {
    match outcome {
        Some(Ok(BeginOutcome::Granted(attempt))) => (Some(attempt), None),
        Some(Err(error)) if error.code() != Some(Code::ResultNotRetained) => (None, Some(error)),
        _ => (None, None),
    }
}

impl Marks {
    /// The marks that a stored result frees, and those that it finishes. A corrected request must
    /// be able to use the key of a `replaceable` rejection, but not under another host: a conflict
    /// may have come after an effect.
    pub(super) fn split(self, is_replaceable: bool) -> (Self, Self) {
        if is_replaceable {
            (Self { second: self.second, host: None }, Self { second: None, host: self.host })
        } else {
            (Self::default(), self)
        }
    }

    /// Undoes the attempts, which frees the key in their records.
    async fn release(&self) {
        let release = async |mark: &Option<Attempt>| {
            if let Some(mark) = mark
                && let Err(error) = mark.nothing_ran().await
            {
                tracing::debug!(%error, "a second record stays");
            }
        };
        tokio::join!(release(&self.second), release(&self.host));
    }

    /// Completes the attempts, because only finished records leave the server's memory.
    pub(super) async fn finish(&self) {
        let finish = async |mark: &Option<Attempt>| {
            if let Some(mark) = mark
                && let Err(error) = mark.complete(&StoredResult::default()).await
            {
                tracing::debug!(%error, "a second record stays unfinished");
            }
        };
        tokio::join!(finish(&self.second), finish(&self.host));
    }
}

fn refusal(keyed: &KeyedRequest, error: &Error) -> Rejection {
    let mut refusal = keyed.claim.refusal(error, &keyed.key, owner::ADVICE);
    if keyed.is_secret && error.code() == Some(Code::ResultNotRetained) {
        refusal.reason =
            "a request with this key has run. Its path looks like a login, so nothing was stored \
            that shows whose it was, or its response. To let a login run again, set \
            `ignore_key = true` for its route in the settings of the gate. If it is no login, set \
            that to false"
                .to_owned();
    }
    refusal
}

fn other_host() -> Rejection {
    let reason = "this key was first used under another host name, so the request does not run \
        again: send the retry there. For a new request, use a new key. If each host is another \
        customer's, see `hosts_are_tenants` in the gate's guide";
    Rejection::new(StatusCode::CONFLICT, "caller-unsure", Retry::Ask, reason)
}

fn caller_unsure(keyed: &KeyedRequest) -> Rejection {
    let how = match &keyed.caller.name {
        Some(_) => {
            "To let the application confirm the caller, set `check` in the settings of the gate"
        }
        None => {
            "To let the application name the callers of new keys, set `check` and \
             `caller = \"check:/FIELD\"` in the settings of the gate"
        }
    };
    let reason = format!(
        "the same request was sent before with this key, but with other credentials. If that was \
         you, its response is stored, and it will not run again. {how}. If a provider signs events \
         again for each try, use `profile = \"webhook\"`"
    );
    Rejection::new(StatusCode::CONFLICT, "caller-unsure", Retry::Ask, reason)
}

/// How an attempt ends.
pub(super) enum AttemptEnd {
    NothingRan,
    Released,
    /// The outcome is unknown. The string is the reason.
    Unknown(String),
    Result(StoredResult),
}

impl Run {
    /// Ends the attempt. Returns true if a newer attempt has replaced it. This retries until the
    /// Tenure server has stored the outcome, but the client waits only briefly.
    ///
    /// The records that only mark the key as used are freed or finished along with it.
    pub(super) async fn end(&self, end: AttemptEnd) -> bool {
        let attempt = self.attempt.clone();
        let marks = self.marks.clone();
        let shared = self.shared.clone();
        let running = self.draining.clone();

        let storing = tokio::spawn(async move {
            // A gate that is stopping waits until this is dropped.
            let _running = running;

            // If the key becomes free, free its marks first, so that they refuse no retry.
            let frees_key = match &end {
                AttemptEnd::NothingRan | AttemptEnd::Released => true,
                AttemptEnd::Unknown(_) => false,
                AttemptEnd::Result(result) => result.replaceable,
            };
            let (freed, kept) = match &end {
                AttemptEnd::NothingRan | AttemptEnd::Released => (marks, Marks::default()),
                AttemptEnd::Unknown(_) | AttemptEnd::Result(_) => marks.split(frees_key),
            };
            for mark in [&freed.second, &freed.host].into_iter().flatten() {
                if let Err(error) = retry_until_response(|| mark.nothing_ran()).await {
                    tracing::debug!(%error, "a second record stays");
                }
            }

            let stored = match end {
                AttemptEnd::NothingRan => retry_until_response(|| attempt.nothing_ran()).await,
                AttemptEnd::Released => retry_until_response(|| attempt.release()).await,
                AttemptEnd::Result(result) => {
                    // Concurrently, so that they share one disk sync.
                    let delivery = attempt.deliver(&result, ResultKind::Success);
                    let (stored, ()) = tokio::join!(delivery, kept.finish());
                    stored
                }
                AttemptEnd::Unknown(reason) => {
                    retry_until_response(|| attempt.abandon(&reason)).await
                }
            };

            // Beginning a shared mark again extends its retention. Its own request may have freed
            // it.
            for shared in shared.iter().filter(|_| !frees_key) {
                let (mark, error) =
                    mark_or_objection(Some(Box::pin(shared.begin(attempt.key())).await));
                Marks { second: mark, host: None }.finish().await;
                error.inspect(
                    |error| tracing::debug!(%error, "a second record keeps its retention"),
                );
            }

            if let Err(error) = &stored {
                tracing::warn!(%error, key = attempt.key(), "the end of an attempt was not stored");
            }
            stored.is_err_and(|error| error.problem().is_some_and(Problem::is_superseded))
        });

        matches!(timeout(STORE_WAIT, storing).await, Ok(Ok(true)))
    }
}
