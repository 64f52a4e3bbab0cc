//! Pools of units, and the calls that name a reservation by its key, so that any process can make
//! them. `reservation.rs` has the guard of the process that reserves.

use std::time::Duration;

use tenure_wire::tenure::v1;

use crate::once::key::check_once_key;
use crate::transport::client::{Client, retry_until_response};
use crate::transport::clock::millis;
use crate::transport::error::{Code, Error, Problem};

/// `take` waits this long, and a margin of 5 s, as if for a hold that expires.
const TAKE_WAIT: Duration = Duration::from_secs(15);

impl Client {
    /// Returns the pool with this name, from which [`Client::reserve`] takes units.
    #[must_use]
    pub fn pool(&self, name: impl Into<String>) -> Pool {
        Pool { client: self.clone(), name: name.into() }
    }
}

/// The confirmed units of a pool; see [`Pool::sales`].
#[derive(Clone, Debug)]
pub struct Sales {
    /// The sales whose keys are kept, including those that were given back.
    pub listed: Vec<v1::KeyedReservation>,
    /// The number of confirmed units without a kept key. It is negative if units of the listed
    /// sales were returned without their key, before cluster version 3.
    pub unlisted: i64,
}

/// A pool of units; see [`Client::pool`].
#[derive(Clone, Debug)]
pub struct Pool {
    client: Client,
    name: String,
}

impl Pool {
    /// Creates the pool with `size` units, at most 10^15.
    ///
    /// # Errors
    /// [`Code::Conflict`] if it exists.
    pub async fn create(&self, size: u64) -> Result<(), Error> {
        let request =
            v1::PoolCreateRequest { name: self.name.clone(), capacity: size, ..Default::default() };
        self.client.change(request).await.map(drop)
    }

    /// Creates the pool with `size` units, unless it exists. Every process may call this when it
    /// starts.
    ///
    /// # Errors
    /// The usual errors of a change; see [`Client::change`].
    pub async fn create_if_absent(&self, size: u64) -> Result<(), Error> {
        let request = v1::PoolCreateRequest {
            name: self.name.clone(),
            capacity: size,
            if_absent: true,
            ..Default::default()
        };
        self.client.change(request).await.map(drop)
    }

    /// Sets how long the keys of later sales are kept: a minute to 100 years, 7 days by default.
    /// Only that long is a repeat recognised, and can a sale be given back.
    ///
    /// # Errors
    /// [`Code::NotFound`].
    pub async fn set_key_retention(&self, retention: Duration) -> Result<(), Error> {
        let request = v1::PoolConfigureRequest {
            name: self.name.clone(),
            key_retention_ms: Some(millis(retention)),
            ..Default::default()
        };
        self.client.change(request).await.map(drop)
    }

    /// Sets the total number of units.
    ///
    /// # Errors
    /// [`Code::Conflict`] if more are held or confirmed, and [`Code::NotFound`].
    pub async fn resize(&self, size: u64) -> Result<(), Error> {
        let request = v1::PoolResizeRequest {
            name: self.name.clone(),
            capacity: Some(size),
            ..Default::default()
        };
        self.client.change(request).await.map(drop)
    }

    /// Adds `quantity` units to the pool. Every call adds them again, so a job calls it in a step.
    ///
    /// # Errors
    /// [`Code::NotFound`] for an unknown pool.
    pub async fn restock(&self, quantity: u64) -> Result<(), Error> {
        let request =
            v1::PoolRestockRequest { name: self.name.clone(), quantity, ..Default::default() };
        self.client.change(request).await.map(drop)
    }

    /// Takes units in one commit, once for each key. Returns true if the key has them, and false if
    /// too few are free. For a retention other than the pool's, use [`Client::reserve`].
    ///
    /// # Errors
    /// [`Code::NotFound`] for an unknown pool, [`Code::Mismatch`] for another quantity, and
    /// [`Code::Conflict`] if the key has given its units back. [`Code::InFlight`] after 20 s, if
    /// a hold has the key, or if earlier callers still wait for the free units.
    pub async fn take(&self, key: impl Into<String>, quantity: u64) -> Result<bool, Error> {
        match self
            .client
            .reserve(&self.name, quantity)
            .key(key)
            .hold(TAKE_WAIT)
            .without_hold()
            .await
        {
            Err(Error::Refused(problem)) if is_sold_out(&problem) => Ok(false),
            taken => taken.map(|_| true),
        }
    }

    /// Reads the hold or the sale that has this key. Returns `None` if there is neither.
    ///
    /// # Errors
    /// [`Code::NotFound`] for an unknown pool.
    pub async fn reservation(
        &self,
        key: impl Into<String>,
    ) -> Result<Option<v1::KeyedReservation>, Error> {
        let request = v1::ReservationGetRequest {
            pool: self.name.clone(),
            key: checked(key)?,
            ..Default::default()
        };
        match self.client.read(request).await {
            Err(Error::Refused(problem)) if state_of(&problem) == "none" => Ok(None),
            reply => Ok(reply?.reservation),
        }
    }

    /// Confirms the hold that has this key, whichever process has reserved it. A repeat succeeds
    /// for as long as the key is kept.
    ///
    /// # Errors
    /// [`Code::NotFound`] if there is no hold, [`Code::Mismatch`] if it has another quantity, and
    /// [`Code::Conflict`] if the units were given back.
    pub async fn confirm(&self, key: impl Into<String>, quantity: u64) -> Result<(), Error> {
        let request = v1::ReservationConfirmRequest {
            pool: self.name.clone(),
            key: checked(key)?,
            quantity,
            ..Default::default()
        };
        self.client.change(request).await.map(drop)
    }

    /// Cancels the hold that has this key, if there is one.
    ///
    /// # Errors
    /// [`Code::Fenced`] if it is confirmed.
    pub async fn cancel(&self, key: impl Into<String>) -> Result<(), Error> {
        let request = v1::ReservationCancelRequest {
            pool: self.name.clone(),
            key: checked(key)?,
            ..Default::default()
        };
        self.client.change(request).await.map(drop)
    }

    /// Makes the hold that has this key last at least `hold` from now on.
    ///
    /// # Errors
    /// [`Code::NotFound`] if there is no hold, and [`Code::Fenced`] if it is confirmed.
    pub async fn extend(&self, key: impl Into<String>, hold: Duration) -> Result<(), Error> {
        let request = v1::ReservationExtendRequest {
            pool: self.name.clone(),
            key: checked(key)?,
            hold_ms: Some(millis(hold)),
            ..Default::default()
        };
        self.client.change(request).await.map(drop)
    }

    /// Returns whatever is left of the sale that has this key. `quantity` is that of the whole
    /// sale. A repeat changes nothing.
    ///
    /// # Errors
    /// [`Code::NotFound`] if the key has no units or has expired, and [`Code::Mismatch`] for
    /// another quantity.
    pub async fn give_back(&self, key: impl Into<String>, quantity: u64) -> Result<(), Error> {
        self.return_units(checked(key)?, quantity, String::new()).await
    }

    /// Returns `quantity` units of a sale, once for each `refund`, such as the id of a credit note.
    ///
    /// # Errors
    /// [`Code::Conflict`] if fewer units are left of the sale, [`Code::NotFound`] if the key has
    /// none or has expired, and [`Code::Mismatch`] for a repeat with another quantity.
    pub async fn give_back_part(
        &self,
        key: impl Into<String>,
        quantity: u64,
        refund: impl Into<String>,
    ) -> Result<(), Error> {
        self.return_units(checked(key)?, quantity, checked(refund)?).await
    }

    async fn return_units(&self, key: String, quantity: u64, refund: String) -> Result<(), Error> {
        let request = v1::PoolReturnRequest {
            name: self.name.clone(),
            key,
            quantity,
            refund,
            ..Default::default()
        };
        retry_until_response(|| self.client.change(request.clone())).await.map(drop)
    }

    /// Lists all sales whose keys are still kept, sorted by key.
    ///
    /// # Errors
    /// [`Code::NotFound`].
    pub async fn sales(&self) -> Result<Sales, Error> {
        let mut request = v1::PoolSalesRequest {
            name: self.name.clone(),
            limit: Some(1_000),
            ..Default::default()
        };
        let mut listed = Vec::new();
        loop {
            let page = self.client.read(request.clone()).await?;
            listed.extend(page.sales);
            if page.next.is_empty() {
                listed.sort_unstable_by(|a, b| a.key.cmp(&b.key));
                return Ok(Sales { listed, unlisted: page.unlisted });
            }
            request.after = page.next;
        }
    }

    /// The number of units that are neither held nor confirmed.
    ///
    /// # Errors
    /// [`Code::NotFound`].
    pub async fn available(&self) -> Result<u64, Error> {
        let request =
            v1::PoolGetRequest { name: self.name.clone(), limit: Some(1), ..Default::default() };
        Ok(self.client.read(request).await?.pool.unwrap_or_default().available)
    }
}

fn checked(key: impl Into<String>) -> Result<String, Error> {
    let key = key.into();
    check_once_key(&key)?;
    Ok(key)
}

fn state_of(problem: &Problem) -> &str {
    problem.facts.get("state").map_or("", String::as_str)
}

/// Whether `take` was refused because too few units are free. A conflict says that about a pool
/// that is too small, unless it is about the key.
fn is_sold_out(problem: &Problem) -> bool {
    matches!(problem.code, Code::Held | Code::Conflict) && state_of(problem).is_empty()
}
