//! A client, as `clients/README.md` describes it: calls, and work that runs once.

use std::cell::Cell;
use std::rc::Rc;

use tenure_machine::RuleErrorCode::{self, NeedsReconcile, ResultNotRetained};
use tenure_machine::v1::idempotency_begin_reply::Result as Begun;
use tenure_machine::v1::idempotency_fail_request::How;
use tenure_machine::v1::idempotency_reconcile_request::Decision;
use tenure_machine::{RuleError, v1};

use super::cluster::{Read, Write, fact};
use super::events::{Event, UNCHECKED_MAX};
use super::orders::OrderId;
use super::providers::{Effect, Failure, LATE_MAX, Provider, Request, Response};
use super::scheduler::{Owner, Process, Signal};
use super::{SECOND, Shop, audit};
use crate::state::message;

const ATTEMPT_TTL: u64 = 15 * SECOND;
const CALL_TIMEOUT: u64 = 5 * SECOND;
const PROVIDER_TIMEOUT: u64 = 8 * SECOND;
/// `settle` and the operator take work for not done only after this time.
pub(super) const SETTLE_AGE: u64 = 2 * (UNCHECKED_MAX + LATE_MAX);

/// Why a call, a step or a handler has not returned its value.
#[derive(Debug)]
pub(super) enum Error {
    Refused(RuleError),
    /// The cluster is down, or refuses the call for the time being.
    Unavailable,
    /// A declared failure, or a handler's `Reject`.
    Failed,
    /// The work has certainly done nothing.
    Retryable,
    /// The work may have had its effect.
    Unknown,
    /// The work's lease has ended before it began.
    Lost,
    /// The work runs elsewhere, or its outcome is not known yet.
    Blocked {
        awaits_decision: bool,
    },
    /// The job's wait is pending.
    Suspended,
}

impl Error {
    pub(super) fn is(&self, code: RuleErrorCode) -> bool {
        matches!(self, Self::Refused(refusal) if refusal.code == code)
    }
}

pub(super) type Outcome<T = ()> = Result<T, Error>;

/// What follows an unknown outcome.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Policy {
    Ask,
    Retry,
    RetryFor(u64),
    /// Asks the partner.
    Settle,
}

/// The client of one request or one delivery.
pub(super) struct Client {
    pub(super) shop: Rc<Shop>,
    owner: Owner,
    pub(super) job: Option<v1::DeliveredJob>,
    began: u64,
    job_renewed: Cell<u64>,
}

impl Client {
    pub(super) fn new(shop: &Rc<Shop>, process: Process, order: Option<OrderId>) -> Self {
        let owner = Owner { process: Some(process), order };
        let began = shop.now();
        Self { shop: shop.clone(), owner, job: None, began, job_renewed: Cell::new(began) }
    }

    /// Runs a task in the client's process.
    pub(super) fn spawn(self, task: impl AsyncFnOnce(&Self) + 'static) {
        let (shop, owner) = (self.shop.clone(), self.owner);
        shop.tasks.spawn(owner, async move { task(&self).await });
    }

    pub(super) fn order(&self) -> OrderId {
        self.owner.order.expect("the task has an order")
    }

    pub(super) fn job_id(&self) -> String {
        self.job.as_ref().map(|job| job.id.clone()).unwrap_or_default()
    }

    pub(super) fn log(&self, text: impl FnOnce() -> String) {
        let place = || self.job.as_ref().map(|job| format!("{} {}: ", job.queue, job.id));
        if self.owner.order.is_some() {
            self.shop.log(self.owner.order, || place().unwrap_or_default() + &text());
        }
    }

    // ---- Calls ----

    /// In a handler, a call waits out an outage.
    pub(super) async fn call<W: Write>(&self, request: W) -> Outcome<W::Reply> {
        self.send(self.job.is_some(), || self.shop.write(request.clone())).await
    }

    pub(super) async fn read<R: Read + Clone>(&self, request: R) -> Outcome<R::Reply> {
        self.send(self.job.is_some(), || self.shop.read(request.clone())).await
    }

    /// Delivers a call of work that has begun, however long that takes.
    async fn report<W: Write>(&self, request: W) -> Outcome<W::Reply> {
        self.send(true, || self.shop.write(request.clone())).await
    }

    pub(super) async fn send<T>(
        &self,
        waits: bool,
        call: impl Fn() -> Result<T, RuleError>,
    ) -> Outcome<T> {
        loop {
            let deadline = self.shop.now() + CALL_TIMEOUT;
            self.shop.point(self.owner, u64::MAX).await;
            if !waits && self.shop.now() > deadline {
                return Err(Error::Unavailable);
            }

            match self.try_now(&call) {
                Err(Error::Unavailable) if waits => self.await_cluster().await,
                result => {
                    self.shop.point(self.owner, u64::MAX).await;
                    return result;
                }
            }
        }
    }

    fn try_now<T>(&self, call: impl Fn() -> Result<T, RuleError>) -> Outcome<T> {
        if !self.shop.cluster.borrow().is_up {
            return Err(self.unavailable(Event::Outage));
        }

        let reply = call().map_err(|refusal| match refusal.code {
            RuleErrorCode::AwaitingResume => self.unavailable(Event::Restore),
            RuleErrorCode::StoreUnavailable => self.unavailable(Event::StoreOutage),
            RuleErrorCode::Quota => {
                self.unavailable(Event::FullMemory);
                Error::Refused(refusal)
            }
            _ => Error::Refused(refusal),
        })?;
        self.job.iter().for_each(|job| self.shop.log_progress(job, false));
        Ok(reply)
    }

    fn unavailable(&self, cause: Event) -> Error {
        self.owner.order.inspect(|order| self.shop.note_failure(*order, cause));
        Error::Unavailable
    }

    async fn await_cluster(&self) {
        self.shop.tasks.wait_for(Signal::Available).await;
        self.shop.tasks.sleep(self.shop.between(0, 2 * SECOND)).await;
    }

    // ---- Work that runs once ----

    /// Runs the work, or replays its value. That is `None` if it was not stored.
    pub(super) async fn run_once(
        &self,
        begin: v1::IdempotencyBeginRequest,
        policy: Policy,
        work: impl AsyncFnOnce(&Attempt<'_>) -> Outcome<&'static str>,
    ) -> Outcome<Option<String>> {
        let name = begin.key.split('@').next().unwrap_or_default().to_owned();
        let attempt = match self.begin(begin, policy).await {
            Ok(Begin::Granted(attempt)) => attempt,
            Ok(Begin::Done(value)) => return Ok(value),
            Err(error) => {
                self.log(|| format!("`{name}` does not run: {}", describe(&error)));
                return Err(error);
            }
        };

        let outcome = work(&attempt).await;
        self.log(|| match &outcome {
            Ok(value) => format!("`{name}` returns {value}"),
            Err(error) => format!("`{name}` raises {}", describe(error)),
        });
        match outcome {
            Ok(value) => attempt.complete(value).await.map(|()| Some(value.to_owned())),
            Err(Error::Failed) => attempt.fail(How::Final(failure())).await.and(Err(Error::Failed)),
            Err(error) => {
                let (how, error) = match error {
                    Error::Lost => (How::NothingRan(true), Error::Lost),
                    Error::Retryable => (How::Retryable(true), Error::Retryable),
                    _ => (How::Unknown(true), Error::Unknown),
                };
                attempt.fail(how).await.ok();
                Err(error)
            }
        }
    }

    async fn begin(
        &self,
        request: v1::IdempotencyBeginRequest,
        policy: Policy,
    ) -> Outcome<Begin<'_>> {
        let is_retry = matches!(policy, Policy::Retry | Policy::RetryFor(_));
        let request = v1::IdempotencyBeginRequest {
            attempt_ttl_ms: Some(ATTEMPT_TTL),
            on_unknown: if is_retry { v1::OnUnknown::Retry } else { v1::OnUnknown::Ask }.into(),
            retry_for_ms: if let Policy::RetryFor(ms) = policy { Some(ms) } else { None },
            has_settle: policy == Policy::Settle,
            ..request
        };

        let mut sent = self.shop.now();
        let mut reply = self.call(request.clone()).await;
        if request.has_settle && reply.as_ref().is_err_and(|error| error.is(NeedsReconcile)) {
            self.settle(&request).await?;
            sent = self.shop.now();
            reply = self.call(request.clone()).await;
        }

        let grant = match reply.map(|reply| reply.result.expect("a begin has a result")) {
            Ok(Begun::Granted(grant)) => grant,
            Ok(Begun::InFlight(_)) => return Err(Error::Blocked { awaits_decision: false }),
            Ok(Begun::Replay(replay)) if replay.failed => return Err(Error::Failed),
            Ok(Begun::Replay(replay)) => return Ok(Begin::Done(replay.result.and_then(value_of))),
            Err(Error::Refused(refusal)) if refusal.code == ResultNotRetained => {
                let has_failed = fact(&refusal, "failed") == Some("true");
                return if has_failed { Err(Error::Failed) } else { Ok(Begin::Done(None)) };
            }
            Err(error) => return Err(error),
        };

        let (scope, key) = (request.scope, request.key);
        let attempt = Attempt { client: self, scope, key, grant, renewed: Cell::new(sent) };
        if !(request.has_settle && attempt.grant.may_have_run) {
            return Ok(Begin::Granted(attempt));
        }

        // A restore may have lost an earlier attempt.
        match self.find_out(&attempt.grant.effect_key, attempt.grant.since_restore_ms) {
            Some(Decision::Release(_)) => Ok(Begin::Granted(attempt)),
            Some(_) => attempt.complete(DONE).await.map(|()| Begin::Done(Some(DONE.to_owned()))),
            None => {
                attempt.fail(How::NothingRan(true)).await.ok();
                Err(Error::Blocked { awaits_decision: false })
            }
        }
    }

    async fn settle(&self, begin: &v1::IdempotencyBeginRequest) -> Outcome {
        let (scope, key) = (&begin.scope, &begin.key);
        let undecided = || Error::Blocked { awaits_decision: false };

        let reply = self.read(message!(IdempotencyGetRequest, scope: scope, key: key)).await;
        let record = reply.ok().and_then(|reply| reply.record).ok_or_else(undecided)?;
        let decision = self.find_out(&record.effect_key, record.since_ms).ok_or_else(undecided)?;

        let reconcile = message!(
            IdempotencyReconcileRequest,
            scope: scope, key: key, attempt: record.attempt, decision: decision
        );
        self.call(reconcile).await.map(drop).map_err(|_| undecided())
    }

    /// The program's `settle` function.
    pub(super) fn find_out(&self, effect_key: &str, age: u64) -> Option<Decision> {
        let is_found = self.shop.providers.borrow().look_up(self.shop.now(), effect_key)?;
        self.log(|| format!("settle finds the effect: {is_found}"));
        if is_found {
            Some(done(DONE))
        } else {
            (age > SETTLE_AGE).then_some(Decision::Release(true))
        }
    }
}

/// The value of work that has no other.
pub(super) const DONE: &str = "done";

pub(super) fn done(value: &str) -> Decision {
    Decision::Complete(message!(IdempotencyResult, body: value))
}

fn failure() -> v1::IdempotencyResult {
    message!(IdempotencyResult, status: 1u32, body: "declined")
}

pub(super) fn value_of(result: v1::IdempotencyResult) -> Option<String> {
    Some(result.body).filter(|body| !body.is_empty())
}

pub(super) fn describe(error: &Error) -> String {
    match error {
        Error::Refused(refusal) => format!("{:?} ({:.90})", refusal.code, refusal.reason),
        other => format!("{other:?}"),
    }
}

enum Begin<'a> {
    Granted(Attempt<'a>),
    Done(Option<String>),
}

/// One execution of the work for a key.
pub(super) struct Attempt<'a> {
    client: &'a Client,
    scope: String,
    key: String,
    grant: v1::IdempotencyGranted,
    renewed: Cell<u64>,
}

impl Attempt<'_> {
    /// Calls a provider with the work's effect key.
    pub(super) async fn request(&self, effect: Effect) -> Outcome<&'static str> {
        self.request_with_key(effect, &self.grant.effect_key).await
    }

    pub(super) async fn request_with_key(
        &self,
        effect: Effect,
        key: &str,
    ) -> Outcome<&'static str> {
        let Client { shop, owner, began, .. } = self.client;
        let order = self.client.order();
        self.check_leases().await?;

        shop.disturb_provider(effect.provider());
        let is_declined = match effect {
            Effect::Charge => shop.order(order).has_bad_card,
            Effect::Shipment => shop.order(order).has_bad_address,
            _ => false,
        };
        let request = Request { order, effect, key, is_declined, began: *began };
        let response = shop.providers.borrow_mut().handle(shop.now(), &request);
        let failure = shop.providers.borrow().failure(effect.provider(), shop.now());
        self.client
            .log(|| format!("requests {effect:?} under {key:.8}: {response:?}, {failure:?}"));

        let (event, error) = match response {
            Response::Done => {
                audit::check_capacity(shop, order, effect);
                shop.tasks.sleep(SECOND / 2).await;
                shop.point(*owner, u64::MAX).await;
                return Ok(DONE);
            }
            Response::Declined => (Event::Decline, Error::Failed),
            // Only the mail is sent under `retryable_if_refused`.
            Response::ConnectionRefused if effect.provider() == Provider::Mail => {
                (Event::ProviderFailure, Error::Retryable)
            }
            _ if matches!(failure, Some(Failure::ActsLate(_))) => {
                (Event::LateEffect, Error::Unknown)
            }
            _ => (Event::ProviderFailure, Error::Unknown),
        };
        shop.note_failure(order, event);
        shop.tasks.sleep(PROVIDER_TIMEOUT).await;
        Err(error)
    }

    /// Calls Tenure as the work's effect.
    pub(super) async fn call<W: Write>(&self, request: W) -> Outcome<W::Reply> {
        loop {
            self.check_leases().await?;
            match self.client.try_now(|| self.client.shop.write(request.clone())) {
                Err(Error::Unavailable) => self.client.await_cluster().await,
                result => return result,
            }
        }
    }

    /// Renews the leases that may have run out. The process can still freeze briefly afterwards.
    async fn check_leases(&self) -> Outcome {
        let Client { shop, owner, job, job_renewed, .. } = self.client;
        let is_late = |renewed: &Cell<u64>, ttl: u64| shop.now() > renewed.get() + ttl / 3;

        loop {
            let sent = shop.now();
            if let Some(job) = job.as_ref().filter(|job| is_late(job_renewed, job.visibility_ms)) {
                let heartbeat = message!(JobHeartbeatRequest, id: &job.id, token: job.token);
                self.client.report(heartbeat).await.map_err(|_| Error::Lost)?;
                job_renewed.set(sent);
            } else if is_late(&self.renewed, ATTEMPT_TTL) {
                let heartbeat = message!(
                    IdempotencyHeartbeatRequest,
                    scope: &self.scope, key: &self.key, attempt: self.grant.attempt
                );
                self.client.report(heartbeat).await.map_err(|_| Error::Lost)?;
                self.renewed.set(sent);
            } else {
                shop.point(*owner, UNCHECKED_MAX).await;
                return Ok(());
            }
        }
    }

    async fn complete(&self, value: &str) -> Outcome {
        let result = message!(IdempotencyResult, body: value);
        let complete = message!(
            IdempotencyCompleteRequest,
            scope: &self.scope, key: &self.key, attempt: self.grant.attempt, result: result
        );
        self.client.report(complete).await.map(drop)
    }

    async fn fail(&self, how: How) -> Outcome {
        let fail = message!(
            IdempotencyFailRequest,
            scope: &self.scope, key: &self.key, attempt: self.grant.attempt, how: how
        );
        self.client.report(fail).await.map(drop)
    }
}
