//! Counters and sequences.
//!
//! An addition is applied at most once, even if its response is lost. Each number of a sequence is
//! given to only one caller. There may be gaps, because the unused numbers of a process that died
//! are lost.

use std::ops::RangeInclusive;

use tenure_wire::tenure::v1;

use crate::transport::client::{Client, wrong_response_type};
use crate::transport::declare::{awaitable, setters};
use crate::transport::error::{Error, not_found_as_none};

impl Client {
    /// Returns the counter with this name. If it does not exist, it counts as 0, and its first
    /// change creates it.
    ///
    /// ```no_run
    /// # async fn example(client: tenure_client::Client) -> Result<(), tenure_client::Error> {
    /// use tenure_client::Code;
    /// let seats = client.counter("flights/LH1/seats");
    /// match seats.add(-1).min(0).await {
    ///     Ok(left) => println!("{} seats left", left.value),
    ///     Err(error) if error.code() == Some(Code::Conflict) => println!("sold out"),
    ///     Err(error) => return Err(error),
    /// }
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn counter(&self, name: impl Into<String>) -> Counter {
        Counter { client: self.clone(), name: name.into() }
    }

    /// Returns the sequence with this name. New sequences begin at 1, and can have gaps.
    ///
    /// ```no_run
    /// # async fn example(client: tenure_client::Client) -> Result<(), tenure_client::Error> {
    /// let order_ids = client.sequence("order-ids");
    /// let one = order_ids.next().await?;
    /// // A worker that needs many numbers takes a block. If it dies, the rest is lost.
    /// for number in order_ids.block(100).await? {
    ///     println!("{one} comes before {number}");
    /// }
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn sequence(&self, name: impl Into<String>) -> Sequence {
        Sequence { client: self.clone(), name: name.into() }
    }
}

/// A counter; see [`Client::counter`].
#[derive(Clone, Debug)]
pub struct Counter {
    client: Client,
    name: String,
}

impl Counter {
    /// Adds `delta`, which may be negative.
    #[must_use = "nothing is added before .await"]
    pub fn add(&self, delta: i64) -> CounterAdd<'_> {
        let request = v1::CounterAddRequest {
            name: self.name.clone(),
            delta: Some(delta),
            ..Default::default()
        };
        CounterAdd { client: &self.client, request }
    }

    /// Sets the counter, and creates it if necessary.
    ///
    /// # Errors
    /// The usual errors of a change; see [`Client::change`].
    pub async fn set(&self, value: i64) -> Result<(), Error> {
        let request = v1::CounterSetRequest {
            name: self.name.clone(),
            value: Some(value),
            ..Default::default()
        };
        self.client.change(request).await.map(drop)
    }

    /// Reads the counter. Returns `None` if it does not exist.
    ///
    /// # Errors
    /// The usual errors of a read; see [`Client::read`].
    pub async fn get(&self) -> Result<Option<v1::Counter>, Error> {
        let request = v1::CounterGetRequest { name: self.name.clone(), ..Default::default() };
        not_found_as_none(self.client.read(request).await.map(|reply| reply.counter))
    }
}

/// A call that adds to a counter, and returns its new state. Refused with
/// [`Code::Conflict`](crate::Code::Conflict) if the sum is out of bounds or overflows 64 bits. The
/// error detail `value` then has the current value.
#[derive(Clone, Debug)]
pub struct CounterAdd<'a> {
    client: &'a Client,
    request: v1::CounterAddRequest,
}

setters! { impl CounterAdd<'_>;
    /// Adds only if the sum is at least `min`.
    fn min(it, min: i64) { it.request.min = Some(min) }

    /// Adds only if the sum is at most `max`.
    fn max(it, max: i64) { it.request.max = Some(max) }
}

impl CounterAdd<'_> {
    async fn run(self) -> Result<v1::Counter, Error> {
        self.client
            .change(self.request)
            .await?
            .counter
            .ok_or_else(|| wrong_response_type("add to a counter"))
    }
}

awaitable!(CounterAdd<'a> => Result<v1::Counter, Error>);

/// A sequence; see [`Client::sequence`].
#[derive(Clone, Debug)]
pub struct Sequence {
    client: Client,
    name: String,
}

impl Sequence {
    /// Returns the next number. No other caller gets it.
    ///
    /// # Errors
    /// [`Code::Conflict`](crate::Code::Conflict) if the sequence has reached its end at 2^63.
    pub async fn next(&self) -> Result<u64, Error> {
        Ok(*self.block(1).await?.start())
    }

    /// Returns the next `block` numbers. No other caller gets them.
    ///
    /// # Errors
    /// The errors of [`Sequence::next`].
    pub async fn block(&self, block: u64) -> Result<RangeInclusive<u64>, Error> {
        let request = v1::SequenceNextRequest {
            name: self.name.clone(),
            block: Some(block),
            ..Default::default()
        };
        let reply = self.client.change(request).await?;
        Ok(reply.first..=reply.last)
    }
}
