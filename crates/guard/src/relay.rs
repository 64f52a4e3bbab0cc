//! Sends the messages of an outbox to the queues of Tenure.
//!
//! A program changes its data, and writes a message about it into the table `tenure_outbox` in the
//! same transaction. After the commit, this relay enqueues the message and then deletes the row.
//!
//! Each row has a random key, and a queue remembers a key for 7 days after its job. So a relay may
//! be killed at any time, and several may run at once: a row that is sent again does not create a
//! second job.
//!
//! - The relay reads all committed rows. It never reads only "ids above the last one", because
//!   transactions do not commit in the order of their ids.
//! - If a queue rejects a row permanently, the relay writes the reason into the column `refused`
//!   and continues with the others. To send such a row again, set the column to null.
//! - The outbox remembers its service. If a copy of the database reaches another service, nothing
//!   is sent until an operator allows it.
//!
//! Limits:
//! - Messages may arrive in any order.
//! - If a relay dies between sending a row and deleting it, and no relay runs for the next 7 days,
//!   the message becomes a second job.
//! - A copy of the database is not detected if it reaches the service of the original.

use std::collections::HashMap;
use std::time::Duration;

use sqlx::Pool;
use tenure_client::{Client, Code, Error as ClientError, NewJob};
use tokio::task::JoinSet;

use crate::dialect::{Dialect, Value};
use crate::tx::{self, Tx};

/// How often an idle relay checks the outbox.
const IDLE: Duration = Duration::from_millis(200);
/// The longest pause after a failure.
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// Why a relay stopped.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The outbox is bound to a different Tenure cluster.
    #[error(
        "this outbox belongs to issuer {remembered}, but this service is issuer {met}. Is this a \
         copy of the database? Nothing was sent. To send its messages here, use `--allow {met}`"
    )]
    OtherIssuer {
        /// The issuer id of the cluster that received the earlier messages.
        remembered: String,
        /// The issuer id of the cluster that the relay has now reached.
        met: String,
    },
    /// The database returned an error, or could not be reached.
    #[error("the database: {0}")]
    Database(#[from] tx::Error),
    /// The service could not be reached.
    #[error("the Tenure service: {0}")]
    Service(String),
}

/// Relays messages from a database's outbox table to Tenure's queues.
pub struct Relay<DB: Dialect> {
    pool: Pool<DB>,
    client: Client,
    allowed: Option<String>,
}

/// The result of one pass over the outbox.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SweepStats {
    /// Rows that became jobs.
    pub sent: usize,
    /// Rows that were rejected permanently.
    pub refused: usize,
    /// Rows that could not be sent yet.
    pub remaining: usize,
}

struct Message {
    id: i64,
    key: String,
    queue: String,
    /// The message payload, or `None` if it is not valid UTF-8.
    payload: Option<String>,
}

enum Outcome {
    Sent,
    Refused(String),
    Deferred(ClientError),
}

impl<DB: Dialect> Relay<DB> {
    /// Creates a relay from the outbox in `pool` to the service of `client`.
    pub fn new(pool: Pool<DB>, client: Client) -> Self {
        Self { pool, client, allowed: None }
    }

    /// Allows sending to the cluster with this issuer id, even if the outbox is bound to another
    /// cluster.
    #[must_use]
    pub fn allow(mut self, issuer: Option<String>) -> Self {
        self.allowed = issuer;
        self
    }

    /// Sends messages until an error needs an operator's attention. Retries if the database or
    /// Tenure is unreachable.
    pub async fn run(&self) -> Error {
        let mut pause = IDLE;
        let mut last = SweepStats::default();
        loop {
            let mut closed = HashMap::new();
            match self.sweep_open_queues(&mut closed).await {
                Ok(stats) => {
                    // Report a backlog only when it begins.
                    if last.remaining == 0
                        && let Some((queue, reason)) = closed.iter().next()
                    {
                        eprintln!(
                            "tenure-relay: {} messages are waiting. Queue `{queue}`: {reason}",
                            stats.remaining
                        );
                    }
                    pause = if stats.remaining > 0 { IDLE * 4 } else { IDLE };
                    last = stats;
                }
                Err(error @ (Error::OtherIssuer { .. } | Error::Database(tx::Error::Pack(..)))) => {
                    return error;
                }
                Err(error) => {
                    eprintln!("tenure-relay: {error}; trying again");
                    pause = (pause * 2).min(PAUSE_MAX);
                }
            }
            tokio::time::sleep(pause).await;
        }
    }

    /// Sends all rows that are committed now. Later rows are left for the next sweep; otherwise the
    /// sweep might never end, and never return to rows that were skipped or committed late.
    ///
    /// # Errors
    /// See [`Error`]. Rows that were not sent are still in the outbox.
    pub async fn sweep(&self) -> Result<SweepStats, Error> {
        self.sweep_open_queues(&mut HashMap::new()).await
    }

    /// Makes one pass over the outbox. A queue that currently accepts no messages is added to
    /// `closed` with the reason, and its remaining rows are skipped.
    async fn sweep_open_queues(
        &self,
        closed: &mut HashMap<String, String>,
    ) -> Result<SweepStats, Error> {
        let mut total = SweepStats::default();

        // Stop at the row that is the newest now, so that the pass ends even while rows are added.
        let query = "select cast(max(id) as char(20)) from tenure_outbox where refused is null";
        let newest = self.read(query, &[]).await?.into_iter().flatten().flatten().next();
        let Some(newest) = newest.and_then(|id| id.trim().parse().ok()) else { return Ok(total) };
        self.check_permissions().await?;

        let mut after = i64::MIN;
        loop {
            let mut page = self.page(after, newest).await?;
            let Some(last) = page.last() else { return Ok(total) };
            after = last.id;
            self.check_issuer().await?;

            let count = page.len();
            page.retain(|message| !closed.contains_key(&message.queue));
            total.remaining += count - page.len();

            let stats = self.send(page, closed).await?;
            total.sent += stats.sent;
            total.refused += stats.refused;
            total.remaining += stats.remaining;
        }
    }

    /// Fails if this relay cannot delete or mark rows, because it lacks permission or the database
    /// is a replica. Otherwise it would send each message again and again, and a queue only
    /// remembers a key for 7 days.
    async fn check_permissions(&self) -> Result<(), Error> {
        let mut tx = Tx::begin(&self.pool).await?;
        // The condition matches no row. It uses the primary key, because MySQL may refuse other
        // conditions.
        tx.execute("delete from tenure_outbox where id = 0 and id = 1", &[]).await?;
        tx.execute("update tenure_outbox set refused = null where id = 0 and id = 1", &[]).await?;
        Ok(tx.commit().await?)
    }

    /// The next outbox rows after id `after`. Paging by id keeps skipped rows from blocking later
    /// ones.
    async fn page(&self, after: i64, newest: i64) -> Result<Vec<Message>, Error> {
        // The cast column must not be named `id`, or PostgreSQL would sort by its text.
        let select =
            "select cast(id as char(20)) as id_text, dedup_key, queue, payload from tenure_outbox
            where refused is null and id > $1 and id <= $2 order by id limit 100";
        let rows =
            self.read(select, &[Value::Number(Some(after)), Value::Number(Some(newest))]).await?;
        let message = |row: Vec<Option<String>>| {
            let [id, key, queue, payload] = row.try_into().ok()?;
            Some(Message {
                id: id?.trim().parse().ok()?,
                key: key?,
                queue: queue.unwrap_or_default(),
                payload,
            })
        };
        Ok(rows
            .into_iter()
            .map(|row| message(row).expect("a row of the outbox has a key"))
            .collect())
    }

    /// Checks that the outbox is bound to the Tenure cluster that the client is connected to.
    async fn check_issuer(&self) -> Result<(), Error> {
        let met = self.client.issuer().await.map_err(service)?;
        loop {
            let stored = self.read("select issuer from tenure_relay where id = 1", &[]).await?;
            let remembered = stored.into_iter().flatten().flatten().next();
            let store = match remembered {
                Some(remembered) if remembered == met => return Ok(()),
                Some(remembered) if self.allowed.as_ref() != Some(&met) => {
                    return Err(Error::OtherIssuer { remembered, met });
                }
                Some(_) => "update tenure_relay set issuer = $1 where id = 1",
                None => {
                    "insert into tenure_relay (id, issuer) values (1, $1) on conflict do nothing"
                }
            };
            let mut tx = Tx::begin(&self.pool).await?;
            tx.first(store, &[Value::Text(Some(&met))]).await?;
            // Another relay may have stored a different issuer first, so check again.
            tx.commit().await?;
        }
    }

    /// Enqueues all messages concurrently, and then stores the result of each.
    async fn send(
        &self,
        page: Vec<Message>,
        closed: &mut HashMap<String, String>,
    ) -> Result<SweepStats, Error> {
        let mut sending = JoinSet::new();
        for message in page {
            let queue = self.client.queue(&message.queue);
            sending.spawn(async move {
                let outcome = match message.payload {
                    Some(payload) => {
                        let job = NewJob::new(payload).key(&message.key);
                        outcome(queue.enqueue(job).await.map(|_| ()))
                    }
                    None => Outcome::Refused("the payload is not UTF-8".to_owned()),
                };
                (message.key, message.queue, outcome)
            });
        }
        let outcomes = sending.join_all().await;

        // Delete the rows that were sent, and mark the refused ones. The rest waits for the next
        // pass.
        let mut stats = SweepStats::default();
        let mut last_error = None;
        let mut tx = Tx::begin(&self.pool).await?;
        for (key, queue, outcome) in outcomes {
            let key = Value::Text(Some(&key));
            match outcome {
                Outcome::Sent => {
                    stats.sent += 1;
                    tx.execute("delete from tenure_outbox where dedup_key = $1", &[key]).await?;
                }
                Outcome::Refused(reason) => {
                    stats.refused += 1;
                    eprintln!(
                        "tenure-relay: queue `{queue}` rejected a message, see `refused` in its \
                         row: {reason}"
                    );
                    let update = "update tenure_outbox set refused = $1 where dedup_key = $2";
                    tx.execute(update, &[Value::Text(Some(&reason)), key]).await?;
                }
                Outcome::Deferred(error) => {
                    stats.remaining += 1;
                    closed.insert(queue, error.to_string());
                    last_error = Some(error);
                }
            }
        }
        tx.commit().await?;

        match last_error {
            // The service cannot be reached, so do not try the other pages.
            Some(error) if error.problem().is_none() => Err(service(error)),
            _ => Ok(stats),
        }
    }

    async fn read(
        &self,
        sql: &'static str,
        values: &[Value<'_>],
    ) -> Result<Vec<Vec<Option<String>>>, Error> {
        // Read in a transaction, because with PgBouncer a single statement may take two steps.
        let mut tx = self.pool.begin().await.map_err(tx::Error::from)?;
        let rows = DB::fetch(&mut tx, sql, values).await.map_err(tx::error::<DB>)?;
        tx.commit().await.map_err(tx::Error::from)?;
        Ok(rows)
    }
}

fn outcome(enqueued: Result<(), ClientError>) -> Outcome {
    match enqueued {
        Ok(()) => Outcome::Sent,
        // These errors concern the relay, not the message: missing permissions, or an unknown
        // namespace.
        Err(error)
            if matches!(
                error.code(),
                Some(Code::Unauthenticated | Code::Denied | Code::NotFound)
            ) =>
        {
            Outcome::Deferred(error)
        }
        Err(error @ (ClientError::Refused(_) | ClientError::Invalid(_))) if !error.retryable() => {
            Outcome::Refused(error.to_string())
        }
        Err(error) => Outcome::Deferred(error),
    }
}

fn service(error: impl ToString) -> Error {
    Error::Service(error.to_string())
}
