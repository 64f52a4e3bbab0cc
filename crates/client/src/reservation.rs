//! Reservations of units of a pool, such as stock, seats or time slots.
//!
//! A [`Reservation`] exists only for a hold that the service has confirmed. If a caller stops
//! waiting, because its future is dropped, it leaves the queue, and a hold that came first is
//! cancelled. A guard that is dropped without a confirmation cancels its hold, too. If that message
//! is lost, the hold expires a little later.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use tenure_wire::tenure::v1;
use tenure_wire::tenure::v1::reserve_request::Wait;

use crate::abandoned::{undo, undo_if_lost};
use crate::client::Client;
use crate::clock::{BootTime, millis};
use crate::declare::{awaitable, setters};
use crate::error::{Code, Error};
use crate::session::Session;

/// The longest wait that the service accepts.
const WAIT_MAX: Duration = Duration::from_secs(86_400);

impl Client {
    /// Reserves units of a pool. Without [`Reserve::wait`], this is refused at once if there are
    /// not enough.
    ///
    /// ```no_run
    /// # async fn example(client: tenure_client::Client) -> Result<(), tenure_client::Error> {
    /// use std::time::Duration;
    /// # async fn pay() -> Result<(), tenure_client::Error> { Ok(()) }
    /// let seats = client.reserve("concert/row-1", 2).hold(Duration::from_secs(120)).wait(Duration::from_secs(10)).await?;
    /// match pay().await {
    ///     Ok(()) => seats.confirm().await,
    ///     Err(error) => {
    ///         seats.cancel().await?; // the next waiter gets them in the same commit
    ///         Err(error)
    ///     }
    /// }
    /// # }
    /// ```
    #[must_use = "nothing is reserved before .await"]
    pub fn reserve(&self, pool: impl Into<String>, quantity: u64) -> Reserve<'_> {
        let request = v1::ReserveRequest { pool: pool.into(), quantity, ..Default::default() };
        Reserve { client: self, request, wait: Duration::ZERO }
    }
}

/// A call that reserves units; see [`Client::reserve`].
#[derive(Clone, Debug)]
pub struct Reserve<'a> {
    client: &'a Client,
    request: v1::ReserveRequest,
    wait: Duration,
}

setters! { impl Reserve<'_>;
    /// How long the hold lasts if it is not confirmed or extended: 1 s to 7 days, a minute by
    /// default.
    fn hold(it, hold: Duration) { it.request.hold_ms = Some(millis(hold)) }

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

    async fn run(self) -> Result<Reservation, Error> {
        let Self { client, mut request, wait } = self;
        let (id, plan) = match wait.is_zero() {
            true => (client.request_id()?, client.plan::<v1::ReserveRequest>()),
            false => (client.wait_id()?, client.waiting_plan::<v1::ReserveRequest>(wait)),
        };
        request.request = Some(id.meta());
        let first_sent = BootTime::now();
        let (sender, sent) = (client.clone(), request.clone());
        let reserving = async move { sender.change_raw(plan, sent).await };
        // Keep the request id open until the last attempt.
        let (canceller, open) = (client.clone(), Arc::new((id, client.returning())));
        let undo = |_| async move {
            undo(|| cancel(&canceller, &request)).await;
            drop(open);
        };
        let grant = undo_if_lost(client, reserving, undo).await?;
        // The server started the hold no earlier than the send time plus the wait.
        let deadline = first_sent.plus(Duration::from_millis(grant.waited_ms + grant.hold_ms));
        Ok(Reservation { client: client.clone(), grant, deadline, resolved: false })
    }
}

awaitable!(Reserve<'a> => Result<Reservation, Error>);

/// Cancels the wait, or the hold if it was already granted.
async fn cancel(client: &Client, request: &v1::ReserveRequest) -> Result<(), Error> {
    let (pool, reserve) = (request.pool.clone(), request.request.clone());
    let cancel_wait = v1::ReservationCancelWaitRequest { pool, reserve, ..Default::default() };
    if client.change(cancel_wait).await.is_ok_and(|reply| reply.waits > 0) {
        return Ok(());
    }
    // The reserve request was granted or refused, or has not reached the server yet. Repeat it
    // under the same id to get its response, and cancel the hold if it was granted.
    let grant = match client.change_raw(client.plan::<v1::ReserveRequest>(), request.clone()).await {
        // `HELD` and `TIMEOUT_WAITING` are retryable, but they mean that there is no hold to
        // cancel.
        Err(error) if matches!(error.code(), Some(Code::Held | Code::TimeoutWaiting)) => return Ok(()),
        grant => grant?,
    };
    client.change(cancellation(&grant)).await.map(drop)
}

fn cancellation(grant: &v1::ReserveReply) -> v1::ReservationCancelRequest {
    v1::ReservationCancelRequest { pool: grant.pool.clone(), id: grant.id, token: grant.token, ..Default::default() }
}

/// A hold on units of a pool.
///
/// If it is dropped, the hold is cancelled in the background. Use [`Reservation::cancel`] to be
/// certain.
pub struct Reservation {
    client: Client,
    grant: v1::ReserveReply,
    deadline: BootTime,
    resolved: bool,
}

impl fmt::Debug for Reservation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reservation")
            .field("pool", &self.grant.pool)
            .field("id", &self.grant.id)
            .field("token", &self.grant.token)
            .field("quantity", &self.grant.quantity)
            .finish_non_exhaustive()
    }
}

impl Reservation {
    /// The pool's name.
    #[must_use]
    pub fn pool(&self) -> &str {
        &self.grant.pool
    }

    /// The id of the hold in its pool.
    #[must_use]
    pub fn id(&self) -> u64 {
        self.grant.id
    }

    /// The hold's token. Calls on the hold need both the token and the id.
    #[must_use]
    pub fn token(&self) -> u64 {
        self.grant.token
    }

    /// The number of units.
    #[must_use]
    pub fn quantity(&self) -> u64 {
        self.grant.quantity
    }

    /// How long the caller waited, as measured by the service.
    #[must_use]
    pub fn waited(&self) -> Duration {
        Duration::from_millis(self.grant.waited_ms)
    }

    /// The hold lasts at least until this moment, unless it is cancelled or its session ends.
    #[must_use]
    pub fn deadline(&self) -> BootTime {
        self.deadline
    }

    /// Extends the hold, which then lasts at least `hold` from now on.
    ///
    /// # Errors
    /// [`Code::Fenced`] if the hold has ended.
    pub async fn extend(&mut self, hold: Duration) -> Result<(), Error> {
        let (sent, pool, hold_ms) = (BootTime::now(), self.grant.pool.clone(), Some(millis(hold)));
        let (id, token) = (self.grant.id, self.grant.token);
        self.client.change(v1::ReservationExtendRequest { pool, id, token, hold_ms, ..Default::default() }).await?;
        self.deadline = self.deadline.max(sent.plus(hold));
        Ok(())
    }

    /// Confirms the hold, so that it does not expire. If the outcome is unknown, the hold is not
    /// cancelled: repeat this with [`v1::ReservationConfirmRequest`].
    ///
    /// # Errors
    /// [`Code::Fenced`] if the hold has ended. Other callers may have taken its units.
    pub async fn confirm(mut self) -> Result<(), Error> {
        self.resolved = true;
        self.client.change(self.confirmation()).await.map(drop)
    }

    pub(crate) fn confirmation(&self) -> v1::ReservationConfirmRequest {
        let (pool, id, token) = (self.grant.pool.clone(), self.grant.id, self.grant.token);
        v1::ReservationConfirmRequest { pool, id, token, ..Default::default() }
    }

    /// Cancels the hold. The next waiter gets the units in the same commit.
    ///
    /// # Errors
    /// If the outcome is unknown. The hold then expires.
    pub async fn cancel(mut self) -> Result<(), Error> {
        self.resolved = true;
        self.client.change(cancellation(&self.grant)).await.map(drop)
    }

    /// Drops the guard without cancelling the hold, which then expires.
    pub fn forget(mut self) {
        self.resolved = true;
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if self.resolved || BootTime::now() >= self.deadline {
            return;
        }
        let (client, open, request) = (self.client.clone(), self.client.returning(), cancellation(&self.grant));
        self.client.spawn(async move {
            if let Err(error) = client.change(request).await {
                tracing::debug!(%error, "could not cancel a hold: it will expire");
            }
            drop(open);
        });
    }
}
