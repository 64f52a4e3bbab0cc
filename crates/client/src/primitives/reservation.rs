//! Reservations of units of a pool, such as stock, seats or time slots.
//!
//! A [`Reservation`] exists only for a hold that the service has confirmed. If a caller stops
//! waiting, because its future is dropped, it leaves the queue, and a hold that came first is
//! cancelled. A guard that is dropped without a decision cancels its hold too, and logs a warning.
//! If that message is lost, the hold expires a little later. Until then, the guard renews its hold.

use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tenure_wire::tenure::v1;
use tenure_wire::tenure::v1::reserve_request::Wait;
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use crate::leases::lease::LostReason;
use crate::leases::session::Session;
use crate::once::key::check_once_key;
use crate::once::scope::{Abandonment, Scope, parent_job};
use crate::transport::abandoned::{finish_if_dropped, undo, undo_if_lost};
use crate::transport::client::{Client, retry_until_response};
use crate::transport::clock::{BootTime, millis};
use crate::transport::declare::{awaitable, setters};
use crate::transport::error::{Code, Error, Problem};
use crate::transport::renewal_thread::{Renewable, spawn_keep_alive};

/// The longest wait that the service accepts.
const WAIT_MAX: Duration = Duration::from_secs(86_400);
const HOLD_DEFAULT_MS: u64 = 60_000;
/// The longest interval between renewals, which bounds how long a cancellation goes unnoticed.
const RENEW_EVERY: Duration = Duration::from_secs(10);
/// How often a repeat asks whether the first reservation with its key has ended.
const REPEAT_EVERY: Duration = Duration::from_millis(500);
/// How much longer than a hold a repeat waits, so that the hold of a dead process can expire.
const REPEAT_MARGIN: Duration = Duration::from_secs(5);

impl Client {
    /// Reserves units of a pool. Without [`Reserve::wait`], this is refused at once if there are
    /// not enough.
    ///
    /// ```no_run
    /// # async fn example(client: tenure_client::Client) -> Result<(), tenure_client::RunError> {
    /// use std::time::Duration;
    /// use tenure_client::{OnUnknown, RunError, StoredResult};
    /// # #[derive(Debug, thiserror::Error)] #[error("declined")] struct CardError { code: String }
    /// # async fn pay(_: &str) -> Result<String, CardError> { Ok(String::new()) }
    /// let wait = Duration::from_secs(10);
    /// let mut seats = client.reserve("concert/row-1", 2).key("order-7").wait(wait).await?;
    /// seats.confirm().await?; // first, so that a crash cannot free seats that are paid for
    ///
    /// // The record lasts for 30 days, longer than the provider's key and the sale's.
    /// let charges = client.idempotent("charge").on_unknown(OnUnknown::Retry);
    /// let charges = charges.fails_with(|error: &CardError| Some(error.code.clone()));
    /// let key = seats.effect_key().to_owned();
    /// match charges.run(&key, async |_| Ok(StoredResult::new(pay(&key).await?))).await {
    ///     Err(RunError::Failed(_)) => seats.give_back().await?, // the next card needs a new key
    ///     charged => drop(charged?),
    /// }
    /// # Ok(()) }
    /// ```
    #[must_use = "nothing is reserved before .await"]
    pub fn reserve(&self, pool: impl Into<String>, quantity: u64) -> Reserve<'_> {
        let request = v1::ReserveRequest {
            pool: pool.into(),
            quantity,
            parent_job: parent_job(),
            ..Default::default()
        };
        Reserve { client: self, request, wait: Duration::ZERO, renew: true, has_key: false }
    }
}

/// A call that reserves units; see [`Client::reserve`].
#[derive(Clone, Debug)]
pub struct Reserve<'a> {
    client: &'a Client,
    request: v1::ReserveRequest,
    wait: Duration,
    renew: bool,
    /// A key was given, even if it is empty.
    has_key: bool,
}

setters! { impl Reserve<'_>;
    /// How long the hold lasts after its last renewal: 1 s to 7 days, a minute by
    /// default.
    fn hold(it, hold: Duration) { it.request.hold_ms = Some(millis(hold)) }

    /// Whether the guard renews the hold, which is the default. Without that, the hold has a fixed
    /// time. For a shopping cart, also give it a key, and [forget](Reservation::forget) the guard.
    fn renew(it, renew: bool) { it.renew = renew }

    /// An idempotency key of at most 512 bytes, such as an order id. After a confirmation, a repeat
    /// takes no units, and [is confirmed](Reservation::is_confirmed) already. After an expiry or a
    /// cancellation, it reserves again. While the first is in progress, it waits for up to `wait`
    /// and 5 s, plus `hold` with `renew`, and then fails with [`Code::InFlight`]. It gets
    /// [`Code::Conflict`] if the units were given back, and [`Code::Mismatch`] for another
    /// quantity.
    fn key(it, key: impl Into<String>) {
        it.request.key = key.into();
        it.has_key = true;
    }

    /// How long the key stays used after the confirmation: a minute to 100 years. The default is
    /// the retention of the pool.
    fn key_retention(it, retention: Duration) {
        it.request.key_retention_ms = Some(millis(retention))
    }

    /// Waits in the pool's queue for at most `wait`, up to a day.
    fn wait(it, wait: Duration) {
        it.wait = wait.min(WAIT_MAX);
        it.request.wait = Some(Wait::WaitMs(millis(it.wait)));
    }

    /// Ties the reservation to a session: if the session ends, the hold or the wait is cancelled.
    fn session(it, session: &Session) { it.request.session = session.id() }

    /// The owner's name, for display.
    fn owner(it, owner: impl Into<String>) { it.request.owner_id = owner.into() }
}

impl<'a> Reserve<'a> {
    pub(crate) fn into_wire(self) -> v1::ReserveRequest {
        self.request
    }

    /// Confirms the units in the same commit, without a hold.
    pub(super) fn without_hold(mut self) -> Self {
        self.request.confirm = true;
        self
    }

    async fn run(self) -> Result<Reservation, Error> {
        Abandonment::current().check()?;
        if self.has_key || self.request.key_retention_ms.is_some() {
            check_once_key(&self.request.key)?;
        }

        let hold = Duration::from_millis(self.request.hold_ms.unwrap_or(HOLD_DEFAULT_MS));
        let began = Instant::now();
        // A renewed hold may belong to a dead process. One with a fixed time is meant to stay.
        let limit = self.wait + REPEAT_MARGIN + if self.renew { hold } else { Duration::ZERO };
        loop {
            match self.try_fenced().await {
                Err(error) if error.code() == Some(Code::InFlight) && began.elapsed() < limit => {
                    sleep(REPEAT_EVERY).await
                }
                outcome => return outcome,
            }
        }
    }

    async fn try_fenced(&self) -> Result<Reservation, Error> {
        let send = |request| Self { request, ..self.clone() }.try_once();
        self.client.send_fenced(self.request.clone(), send).await
    }

    /// Sends one request for the units, and returns a guard that renews the hold.
    async fn try_once(self) -> Result<Reservation, Error> {
        let Self { client, mut request, wait, renew, .. } = self;
        let key = request.key.clone();
        let (id, plan) = if wait.is_zero() {
            (client.request_id()?, client.plan::<v1::ReserveRequest>())
        } else {
            (client.wait_id()?, client.waiting_plan::<v1::ReserveRequest>(wait))
        };
        request.request = Some(id.meta());

        let first_sent = BootTime::now();
        let reserving = {
            let client = client.clone();
            let request = request.clone();
            async move { client.change_raw(plan, request).await }
        };

        // If the caller never gets the response, cancel the request. That needs the request id, so
        // keep it open until the last attempt.
        let canceller = client.clone();
        let open = Arc::new((id, client.returning()));
        let undo = |_| async move {
            undo(|| cancel(&canceller, &request)).await;
            drop(open);
        };
        let grant = undo_if_lost(client, reserving, undo).await?;

        // The server started the hold no earlier than the send time plus the wait.
        let deadline = first_sent.plus(Duration::from_millis(grant.waited_ms + grant.hold_ms));
        let resolved = grant.confirmed;
        let hold = Arc::new(Hold {
            client: client.clone(),
            grant,
            state: Mutex::new(HoldState { deadline, refusal: None }),
            abandonment: Abandonment::current(),
        });

        // A grant that is already confirmed does not expire, so it needs no further care.
        let renewals =
            (renew && !resolved).then(|| spawn_keep_alive(&hold, keep_alive(hold.clone())));
        let open_in_scope = Scope::current().filter(|_| !resolved).map(|scope| scope.track_hold());
        let mut reservation = Reservation {
            hold,
            key,
            resolved,
            is_confirmed: resolved,
            is_delivered: false,
            renewals,
            open_in_scope,
        };

        // Inside begun work, such as a job, the call may have waited out an outage. A deadline that
        // counts from the first try is then far too early, so extend the hold to get a new one.
        let length = Duration::from_millis(reservation.hold.grant.hold_ms);
        if !resolved && Scope::current().is_some() && deadline.since(BootTime::now()) < length / 2 {
            reservation.hold.extend(length).await?;
        }
        reservation.is_delivered = true;
        Ok(reservation)
    }
}

awaitable!(Reserve<'a> => Result<Reservation, Error>);

/// Cancels the wait, or the hold if it was already granted.
async fn cancel(client: &Client, request: &v1::ReserveRequest) -> Result<(), Error> {
    // `take` has no hold to cancel, and repeating it here could take the units.
    if request.confirm {
        return Ok(());
    }

    let cancel_wait = v1::ReservationCancelWaitRequest {
        pool: request.pool.clone(),
        reserve: request.request.clone(),
        ..Default::default()
    };
    if client.change(cancel_wait).await.is_ok_and(|reply| reply.waits > 0) {
        return Ok(());
    }

    // The reserve request was granted or refused, or has not reached the server yet. Repeat it
    // under the same id to get its response, and cancel the hold if it was granted.
    let grant = match client.change_raw(client.plan::<v1::ReserveRequest>(), request.clone()).await
    {
        // These are retryable, but they mean that there is no hold to cancel.
        Err(error)
            if matches!(error.code(), Some(Code::Held | Code::InFlight | Code::TimeoutWaiting)) =>
        {
            return Ok(());
        }
        Ok(grant) if grant.confirmed => return Ok(()),
        grant => grant?,
    };
    client.change(cancellation(&grant)).await.map(drop)
}

fn cancellation(grant: &v1::ReserveReply) -> v1::ReservationCancelRequest {
    v1::ReservationCancelRequest {
        pool: grant.pool.clone(),
        id: grant.id,
        token: grant.token,
        ..Default::default()
    }
}

/// A hold on units of a pool.
///
/// End it with [`confirm`](Self::confirm) or [`cancel`](Self::cancel). If it is dropped instead,
/// the hold is cancelled in the background, with a warning in the log.
pub struct Reservation {
    hold: Arc<Hold>,
    key: String,
    is_confirmed: bool,
    /// Whether dropping the guard leaves the hold alone.
    resolved: bool,
    /// Whether the caller has received the guard, and so could decide.
    is_delivered: bool,
    renewals: Option<AbortOnDropHandle<()>>,
    /// Keeps a stopping worker from handing its job over.
    open_in_scope: Option<Arc<()>>,
}

/// What a guard shares with the task that renews it.
struct Hold {
    client: Client,
    grant: v1::ReserveReply,
    state: Mutex<HoldState>,
    abandonment: Abandonment,
}

struct HoldState {
    deadline: BootTime,
    refusal: Option<Box<Problem>>,
}

impl Hold {
    fn state(&self) -> MutexGuard<'_, HoldState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn extend(&self, hold: Duration) -> Result<(), Error> {
        let sent = BootTime::now();
        let request = v1::ReservationExtendRequest {
            pool: self.grant.pool.clone(),
            id: self.grant.id,
            token: self.grant.token,
            hold_ms: Some(millis(hold)),
            ..Default::default()
        };
        self.client.change(request).await?;

        let mut state = self.state();
        state.deadline = state.deadline.max(sent.plus(hold));
        Ok(())
    }
}

impl Renewable for Hold {
    fn client(&self) -> &Client {
        &self.client
    }

    fn last_renewal(&self) -> Option<(BootTime, Duration)> {
        let length = Duration::from_millis(self.grant.hold_ms);
        let renewed_at = self.state().deadline.minus(length);
        (!self.abandonment.is_due()).then_some((renewed_at, length))
    }

    fn renew(&self) -> BoxFuture<'_, bool> {
        let is_held = |result: Result<(), Error>| {
            !result.is_err_and(|error| matches!(error.code(), Some(Code::Fenced | Code::NotFound)))
        };
        self.extend(Duration::from_millis(self.grant.hold_ms)).map(is_held).boxed()
    }
}

/// Renews a hold until the server refuses that.
async fn keep_alive(hold: Arc<Hold>) {
    let length = Duration::from_millis(hold.grant.hold_ms);
    loop {
        sleep((length / 3).min(RENEW_EVERY)).await;
        if hold.abandonment.check().is_err() {
            return;
        }
        if let Err(Error::Refused(problem)) = hold.extend(length).await
            && matches!(problem.code, Code::Fenced | Code::NotFound)
        {
            hold.state().refusal = Some(problem);
            return;
        }
    }
}

impl fmt::Debug for Reservation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reservation")
            .field("pool", &self.hold.grant.pool)
            .field("id", &self.hold.grant.id)
            .field("token", &self.hold.grant.token)
            .field("quantity", &self.hold.grant.quantity)
            .finish_non_exhaustive()
    }
}

impl Reservation {
    /// The pool's name.
    #[must_use]
    pub fn pool(&self) -> &str {
        &self.hold.grant.pool
    }

    /// The id of the hold in its pool.
    #[must_use]
    pub fn id(&self) -> u64 {
        self.hold.grant.id
    }

    /// The hold's token. Calls on the hold need both the token and the id.
    #[must_use]
    pub fn token(&self) -> u64 {
        self.hold.grant.token
    }

    /// The number of units.
    #[must_use]
    pub fn quantity(&self) -> u64 {
        self.hold.grant.quantity
    }

    /// How long the caller waited, as measured by the service.
    #[must_use]
    pub fn waited(&self) -> Duration {
        Duration::from_millis(self.hold.grant.waited_ms)
    }

    /// The hold lasts at least until this moment, unless it is cancelled or its session ends.
    #[must_use]
    pub fn deadline(&self) -> BootTime {
        self.hold.state().deadline
    }

    /// Extends the hold, which then lasts at least `hold` from now on.
    ///
    /// # Errors
    /// [`Code::Fenced`] if the hold has ended.
    pub async fn extend(&self, hold: Duration) -> Result<(), Error> {
        if self.is_confirmed() { Ok(()) } else { self.hold.extend(hold).await }
    }

    /// Whether the units are confirmed, now or by an earlier call with the same key. Confirming and
    /// cancelling then do nothing.
    #[must_use]
    pub fn is_confirmed(&self) -> bool {
        self.is_confirmed
    }

    /// The idempotency key to pass to other systems, such as a payment provider. It is the same for
    /// every hold with this pool and [key](Reserve::key), and empty without a key.
    #[must_use]
    pub fn effect_key(&self) -> &str {
        &self.hold.grant.effect_key
    }

    /// Checks that the units still belong to this caller, by the clock of this machine.
    ///
    /// # Errors
    /// [`Code::Fenced`] if a renewal was refused. [`Error::Lost`] after the deadline, or if a
    /// worker has abandoned the handler that took the hold.
    pub fn check(&self) -> Result<(), Error> {
        self.hold.abandonment.check()?;

        let state = self.hold.state();
        let now = BootTime::now();
        match &state.refusal {
            _ if self.is_confirmed => Ok(()),
            Some(problem) => Err(Error::Refused(problem.clone())),
            None if now < state.deadline => Ok(()),
            None => {
                let after =
                    now.since(state.deadline) + Duration::from_millis(self.hold.grant.hold_ms);
                Err(Error::Lost(LostReason::DeadlinePassed { after }))
            }
        }
    }

    /// Confirms the hold, so that it does not expire. Retries until a member responds, even if the
    /// caller is dropped, because the units may be paid for by now.
    ///
    /// # Errors
    /// [`Code::Fenced`] if the hold has ended. Other callers may have taken its units.
    pub async fn confirm(&mut self) -> Result<(), Error> {
        self.resolved = true;
        if !self.is_confirmed() {
            let client = self.hold.client.clone();
            let request = self.confirmation();
            let renewals = self.renewals.take();
            let confirming = async move {
                let _renewals = renewals;
                retry_until_response(|| client.change(request.clone())).await
            };
            finish_if_dropped(&self.hold.client, confirming, |rest| async { drop(rest.await) })
                .await?;
        }

        self.is_confirmed = true;
        self.open_in_scope = None;
        Ok(())
    }

    /// Makes confirmed units available again, once for the key. An unconfirmed hold is cancelled.
    ///
    /// # Errors
    /// [`Error::Invalid`] without a key, and [`Code::NotFound`] after its retention.
    pub async fn give_back(&mut self) -> Result<(), Error> {
        if !self.is_confirmed {
            return self.cancel().await;
        }
        if self.key.is_empty() {
            return Err(Error::Invalid(
                "only a reservation with a key can be given back".to_owned(),
            ));
        }
        self.hold.client.pool(self.pool()).give_back(&self.key, self.quantity()).await
    }

    pub(crate) fn confirmation(&self) -> v1::ReservationConfirmRequest {
        let grant = &self.hold.grant;
        v1::ReservationConfirmRequest {
            pool: grant.pool.clone(),
            id: grant.id,
            token: grant.token,
            // With the key, the server recognises the sale even after it has forgotten the hold.
            key: self.key.clone(),
            quantity: if self.key.is_empty() { 0 } else { grant.quantity },
            ..Default::default()
        }
    }

    /// Cancels the hold. The next waiter gets the units in the same commit.
    ///
    /// # Errors
    /// If the outcome is unknown. The hold then expires.
    pub async fn cancel(&mut self) -> Result<(), Error> {
        self.resolved = true;
        self.renewals = None;
        self.open_in_scope = None;
        if self.is_confirmed {
            return Ok(());
        }
        self.hold.client.change(cancellation(&self.hold.grant)).await.map(drop)
    }

    /// Drops the guard without cancelling the hold. It then expires, unless any process confirms it
    /// by its key: see [`Pool::confirm`](crate::Pool::confirm).
    pub fn forget(mut self) {
        self.resolved = true;
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if self.resolved {
            return;
        }

        if self.is_delivered {
            tracing::warn!(
                pool = self.pool(),
                key = self.key,
                "a reservation was dropped without `confirm`, `cancel` or `forget`, so its units are free again"
            );
        }

        let client = self.hold.client.clone();
        let open = self.hold.client.returning();
        let request = cancellation(&self.hold.grant);
        self.hold.client.spawn(async move {
            if let Err(error) = client.change(request).await {
                tracing::debug!(%error, "could not cancel a hold: it will expire");
            }
            drop(open);
        });
    }
}
