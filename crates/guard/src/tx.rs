//! Transactions that a stale holder cannot commit, for `sqlx`.
//!
//! ```no_run
//! # #[cfg(all(feature = "postgres", feature = "outbox"))]
//! # async fn example(pool: sqlx::PgPool, token: u64) -> Result<(), tenure_guard::Error> {
//! use tenure_guard::{Token, Tx};
//!
//! let mut tx = Tx::begin(&pool).await?.fence("reports/nightly", Token::new(token)).await?;
//! if tx.once("report/2026-01-31").await? {
//!     sqlx::query("insert into report (day) values ('2026-01-31')").execute(&mut *tx).await?;
//!     tx.add_to_outbox("mail", "the report is there").await?;
//! }
//! tx.commit().await
//! # }
//! ```
//!
//! All calls use the tables and functions of the [`Pack`], and are part of the transaction. A
//! rollback or a crash also undoes the key and the job.
//!
//! A rollback cannot undo effects outside of the database, such as a mail that the program sends
//! itself. Add a job to the outbox instead.

use std::fmt;
use std::ops::{Deref, DerefMut};

use sqlx::query::Query;
use sqlx::{Pool, Transaction};

#[cfg(doc)]
use crate::Pack;
use crate::dialect::{Dialect, Kind, Value};
use crate::files::Token;

/// Why a guarded transaction failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The token is stale. Stop this work, because another worker has taken over.
    #[error("{0}")]
    Fenced(String),
    /// Timed out waiting for another transaction. The error message names the blocking database
    /// session, if known.
    #[error("{0}")]
    Blocked(String),
    /// The transaction has read old data, or was aborted to resolve a deadlock. Repeat all of it in
    /// a new transaction.
    #[error("{0}")]
    Retry(String),
    /// The idempotency key was already used for a different request.
    #[error("key `{0}` was first used for another request: use a new key for a new request")]
    Mismatch(String),
    /// An update matched no row, because another transaction has changed or deleted it.
    #[error(
        "no row was changed: another has changed or deleted it. Read it again and repeat the change"
    )]
    Unchanged,
    /// The database ended the transaction before the commit, after an error that the program
    /// ignored.
    #[error("the transaction had ended before its commit, after an error that was ignored: {0}")]
    Ended(#[source] sqlx::Error),
    /// The tables or functions are missing, or have a version that this program does not support.
    #[error(
        "the Tenure guards of this database do not fit this program ({0}). Install them: see \
         `tenure guard sql --help`"
    )]
    Pack(#[source] sqlx::Error),
    /// An argument that the database cannot store.
    #[error("{0}")]
    Invalid(String),
    /// Any other error. After a broken connection in `commit` the outcome is unknown.
    #[error(transparent)]
    Database(#[from] sqlx::Error),
}

/// A transaction. It dereferences to the connection: `query.execute(&mut *tx)`. Without a
/// [`Tx::commit`] it is rolled back.
pub struct Tx<DB: Dialect>(Transaction<'static, DB>);

impl<DB: Dialect> Tx<DB> {
    /// Begins a transaction.
    ///
    /// - PostgreSQL: waits at most 5 s for each lock.
    /// - MySQL and MariaDB: READ COMMITTED, so that reads after the fence see what the last holder
    ///   wrote.
    /// - SQLite: waits for the write lock, and sets `synchronous = full`, so that a commit survives
    ///   a power cut.
    ///
    /// # Errors
    /// [`Error::Blocked`], or an error of the database.
    pub async fn begin(pool: &Pool<DB>) -> Result<Self, Error> {
        // This runs in its own task, so that it finishes even if the caller is cancelled. A
        // cancelled `begin` of sqlx can leave a connection in the pool that loses later writes.
        // Otherwise, on MySQL, the pool could get back a connection that is still in this
        // transaction.
        let pool = pool.clone();
        let begun = tokio::spawn(async move { pool.begin_with(DB::BEGIN).await.map(Self) }).await;
        begun.unwrap_or(Err(sqlx::Error::PoolClosed)).map_err(error::<DB>)
    }

    /// Raises the highest token of the resource to this one. With a stale token, the transaction is
    /// rolled back and consumed, so the caller cannot write with it.
    ///
    /// All writers must use the same name for the resource. Read the data that your changes depend
    /// on after this call. To stop an old holder before the first read, commit a transaction that
    /// only makes this call.
    ///
    /// # Errors
    /// [`Error::Fenced`] for a stale token: stop this work. [`Error::Retry`] if the transaction has
    /// to start over. [`Error::Blocked`] if another one holds the resource for more than 5 s.
    pub async fn fence(self, resource: &str, token: Token) -> Result<Self, Error> {
        self.fence_as(resource, token, None).await
    }

    /// Like [`Tx::fence`], for an operation with a number. The number must be higher than the last
    /// one under this token, so a repeated operation is refused.
    ///
    /// # Errors
    /// The same as [`Tx::fence`].
    pub async fn operation(self, resource: &str, token: Token, number: u64) -> Result<Self, Error> {
        self.fence_as(resource, token, Some(number)).await
    }

    /// Raises the fence of `resource` to `token` in this transaction, or fails if the token is
    /// stale.
    ///
    /// `operation` is an optional sequence number, which orders the writes under one token.
    async fn fence_as(
        mut self,
        resource: &str,
        token: Token,
        operation: Option<u64>,
    ) -> Result<Self, Error> {
        let text = token.to_string();
        let (token, issuer) =
            text.split_once(' ').expect("a token is written as number and issuer");
        let number = |number: &str| {
            number.parse().map_err(|_| Error::Invalid(format!("{number} is too large")))
        };
        let values = [
            name(resource)?,
            Value::Number(Some(number(token)?)),
            Value::Number(operation.map(|operation| number(&operation.to_string())).transpose()?),
            // `-` stands for a token without an issuer.
            Value::Text(Some(issuer).filter(|issuer| *issuer != "-")),
        ];

        match (self.execute(DB::FENCE, &values).await, DB::USED) {
            // A dialect has the query `USED` if its error does not name the tokens. Look up the
            // highest one for the message.
            (Err(Error::Fenced(reason)), Some(query)) => {
                let rows = DB::fetch(&mut self.0, query, &values[..1]).await.unwrap_or_default();
                let highest = rows.into_iter().flatten().flatten().next().unwrap_or_default();
                Err(Error::Fenced(format!(
                    "{reason}. `{resource}` has been used with token {highest}, but this is {token}"
                )))
            }
            (result, _) => result.map(|_| self),
        }
    }

    /// Returns true if this is the first time for `key`. Then do the work in this transaction.
    /// If another transaction is doing it, this call waits for the outcome.
    ///
    /// # Errors
    /// [`Error::Blocked`] if the wait takes too long, or an error of the database.
    pub async fn once(&mut self, key: &str) -> Result<bool, Error> {
        self.first(
            "insert into tenure_once (idempotency_key) values ($1) on conflict do nothing",
            &[name(key)?],
        )
        .await
    }

    /// Returns the stored response to a request, or `None` the first time. Then do the work, and
    /// call [`Tx::store_response`] in this transaction. `request` identifies the request: use its
    /// body or a digest of it.
    ///
    /// # Errors
    /// [`Error::Mismatch`] if the key was used for a different request, or the same as
    /// [`Tx::once`].
    pub async fn idem(&mut self, key: &str, request: &str) -> Result<Option<String>, Error> {
        let insert = "insert into tenure_idem (idem_key, request, answer) values ($1, $2, '') on \
            conflict do nothing";
        let select = "select request, answer from tenure_idem where idem_key = $1";
        loop {
            if self.first(insert, &[name(key)?, Value::Text(Some(request))]).await? {
                return Ok(None);
            }
            let stored =
                DB::fetch(&mut self.0, select, &[name(key)?]).await.map_err(error::<DB>)?;
            match stored.first().map(Vec::as_slice) {
                Some([Some(first), response]) if first == request => {
                    return Ok(Some(response.clone().unwrap_or_default()));
                }
                Some(_) => return Err(Error::Mismatch(key.to_owned())),
                // Another transaction has just deleted the row, so the key is new again.
                None => {}
            }
        }
    }

    /// Stores the response to the request with this key, for later repeats.
    ///
    /// # Errors
    /// [`Error::Unchanged`] without an earlier [`Tx::idem`], or an error of the database.
    pub async fn store_response(&mut self, key: &str, response: &str) -> Result<(), Error> {
        let update =
            "update tenure_idem set answer = $1, done_at = current_timestamp where idem_key = $2";
        let changed = self.execute(update, &[Value::Text(Some(response)), name(key)?]).await?;
        if changed == 0 { Err(Error::Unchanged) } else { Ok(()) }
    }

    /// Calls [`add_to_outbox`](crate::add_to_outbox) in this transaction.
    ///
    /// # Errors
    /// The errors of that function.
    #[cfg(feature = "outbox")]
    pub async fn add_to_outbox(
        &mut self,
        queue: &str,
        job: impl Into<tenure_client::NewJob>,
    ) -> Result<(), Error> {
        crate::add_to_outbox(&mut self.0, queue, job).await
    }

    /// Runs an update that must change a row, such as `update page set version = 8, ... where id =
    /// 1 and version = 7`. If it changes none, the transaction is rolled back.
    ///
    /// # Errors
    /// [`Error::Unchanged`] if no row was changed, or an error of the database.
    pub async fn update(mut self, query: Query<'_, DB, DB::Arguments>) -> Result<Self, Error> {
        let changed = DB::update(&mut self.0, query).await.map_err(error::<DB>)?;
        if changed == 0 { Err(Error::Unchanged) } else { Ok(self) }
    }

    /// Commits the transaction. Acknowledge a job only after this. If the program dies in between,
    /// the job is delivered again, and [`Tx::once`] detects it.
    ///
    /// # Errors
    /// [`Error::Ended`] if the database has already rolled the transaction back. A plain `commit`
    /// would report success.
    pub async fn commit(mut self) -> Result<(), Error> {
        DB::execute(&mut self.0, DB::WHOLE, &[]).await.map_err(Error::Ended)?;
        self.0.commit().await.map_err(error::<DB>)
    }

    /// Rolls the transaction back.
    ///
    /// # Errors
    /// An error of the database. The transaction is rolled back in any case.
    pub async fn rollback(self) -> Result<(), Error> {
        self.0.rollback().await.map_err(error::<DB>)
    }

    async fn execute(&mut self, sql: &'static str, values: &[Value<'_>]) -> Result<u64, Error> {
        DB::execute(&mut self.0, sql, values).await.map_err(error::<DB>)
    }

    /// Runs an insert. Returns false if a row with the same key already exists.
    async fn first(&mut self, sql: &'static str, values: &[Value<'_>]) -> Result<bool, Error> {
        match DB::execute(&mut self.0, sql, values).await {
            Ok(changed) => Ok(changed > 0),
            // MySQL has no `on conflict`.
            Err(sqlx::Error::Database(error)) if error.is_unique_violation() => Ok(false),
            Err(other) => Err(error::<DB>(other)),
        }
    }
}

impl<DB: Dialect> Deref for Tx<DB> {
    type Target = DB::Connection;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl<DB: Dialect> DerefMut for Tx<DB> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.0
    }
}

impl<DB: Dialect> fmt::Debug for Tx<DB> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Tx")
    }
}

/// Installs the [`Pack`], or upgrades an older one as far as the role may. MySQL's procedures are
/// never replaced. Several processes may call it at the same time.
///
/// # Errors
/// An error of the database.
pub async fn install<DB: Dialect>(pool: &Pool<DB>) -> Result<(), Error> {
    let mut connection = pool.acquire().await?;
    DB::execute(&mut connection, DB::PACK.sql(), &[]).await.map(|_| ()).map_err(error::<DB>)
}

/// Checks the length of a name. Names are used as table keys, so the database must not truncate
/// them.
fn name(text: &str) -> Result<Value<'_>, Error> {
    if text.is_empty() || text.len() > 1_024 {
        return Err(Error::Invalid(format!(
            "a name must have 1 to 1,024 bytes, not {}",
            text.len()
        )));
    }
    Ok(Value::Text(Some(text)))
}

pub(crate) fn error<DB: Dialect>(error: sqlx::Error) -> Error {
    let Some(refusal) = error.as_database_error() else { return Error::Database(error) };
    let message = || match DB::hint(refusal) {
        Some(hint) => format!("{}. {hint}", refusal.message()),
        None => refusal.message().to_owned(),
    };
    match DB::kind(refusal) {
        Kind::Fenced => Error::Fenced(message()),
        Kind::Blocked => Error::Blocked(message()),
        Kind::Retry => Error::Retry(message()),
        Kind::Pack => Error::Pack(error),
        Kind::Other => Error::Database(error),
    }
}
