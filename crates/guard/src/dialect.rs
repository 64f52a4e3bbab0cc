//! The differences between PostgreSQL, MySQL and SQLite.

use std::future::Future;

use sqlx::error::DatabaseError;
use sqlx::query::Query;
use sqlx::{Connection, Database, Row as _};

use crate::Pack;

/// A database that the SQL guards support: `Postgres`, `MySql` or `Sqlite` from `sqlx`. The
/// `#[doc(hidden)]` items are not a stable API.
pub trait Dialect: Database {
    #[doc(hidden)]
    const PACK: Pack;
    #[doc(hidden)]
    const BEGIN: &'static str;
    /// A statement that fails if the transaction has already ended.
    #[doc(hidden)]
    const WHOLE: &'static str;
    #[doc(hidden)]
    const FENCE: &'static str;
    /// A query for a resource's highest fencing token, for databases whose stale-token error omits
    /// it.
    #[doc(hidden)]
    const USED: Option<&'static str> = None;

    #[doc(hidden)]
    fn kind(error: &dyn DatabaseError) -> Kind;

    #[doc(hidden)]
    fn hint(_: &dyn DatabaseError) -> Option<&str> {
        None
    }

    /// Changes the options of a connection, so that each statement gets a new plan.
    #[doc(hidden)]
    fn with_fresh_plans(options: ConnectOptions<Self>) -> ConnectOptions<Self> {
        options
    }

    #[doc(hidden)]
    fn bound(sql: &'static str, values: &[Value<'_>]) -> Query<'static, Self, Self::Arguments>;

    /// Runs a statement and returns the number of changed rows. Without values, `sql` may have
    /// several statements.
    #[doc(hidden)]
    fn execute(
        connection: &mut Self::Connection,
        sql: &'static str,
        values: &[Value<'_>],
    ) -> impl Future<Output = sqlx::Result<u64>> + Send;

    /// Runs a query whose columns are all text. Bytes that are not UTF-8 become `None`.
    #[doc(hidden)]
    fn fetch(
        connection: &mut Self::Connection,
        sql: &'static str,
        values: &[Value<'_>],
    ) -> impl Future<Output = sqlx::Result<Vec<Vec<Option<String>>>>> + Send;

    #[doc(hidden)]
    fn update(
        connection: &mut Self::Connection,
        query: Query<'_, Self, Self::Arguments>,
    ) -> impl Future<Output = sqlx::Result<u64>> + Send;
}

pub(crate) type ConnectOptions<DB> = <<DB as Database>::Connection as Connection>::Options;

/// The class of a database error, as far as the guards are concerned.
#[doc(hidden)]
#[derive(Clone, Copy, Debug)]
pub enum Kind {
    Fenced,
    Blocked,
    Retry,
    Pack,
    Other,
}

/// A parameter of a statement.
#[doc(hidden)]
#[derive(Clone, Copy, Debug)]
pub enum Value<'a> {
    Text(Option<&'a str>),
    Number(Option<i64>),
}

/// Generates the functions that are the same for each database. `$persistent` sets whether the
/// connection keeps prepared statements. `$own` translates a statement for the database.
macro_rules! functions {
    ($database:ty, persistent: $persistent:literal, own: $own:expr) => {
        async fn execute(
            connection: &mut Self::Connection,
            sql: &'static str,
            values: &[Value<'_>],
        ) -> sqlx::Result<u64> {
            let done = match values {
                [] => sqlx::raw_sql($own(sql)).execute(connection).await?,
                _ => Self::bound(sql, values).execute(connection).await?,
            };
            Ok(done.rows_affected())
        }

        async fn fetch(
            connection: &mut Self::Connection,
            sql: &'static str,
            values: &[Value<'_>],
        ) -> sqlx::Result<Vec<Vec<Option<String>>>> {
            let text = |row: &<$database as Database>::Row, column: usize| match row.try_get(column)
            {
                // SQLite stores what the driver sends, even bytes in a text column.
                Err(sqlx::Error::ColumnDecode { .. }) => {
                    let bytes: Option<Vec<u8>> = row.try_get_unchecked(column)?;
                    Ok(bytes.and_then(|bytes| String::from_utf8(bytes).ok()))
                }
                text => text,
            };
            let rows = Self::bound(sql, values).fetch_all(connection).await?;
            rows.iter()
                .map(|row| (0..row.len()).map(|column| text(row, column)).collect())
                .collect()
        }

        async fn update(
            connection: &mut Self::Connection,
            query: Query<'_, Self, Self::Arguments>,
        ) -> sqlx::Result<u64> {
            Ok(query.persistent($persistent).execute(connection).await?.rows_affected())
        }

        fn bound(sql: &'static str, values: &[Value<'_>]) -> Query<'static, Self, Self::Arguments> {
            values.iter().fold(sqlx::query($own(sql)).persistent($persistent), |query, value| {
                match value {
                    Value::Text(text) => query.bind(text.map(str::to_owned)),
                    Value::Number(number) => query.bind(*number),
                }
            })
        }
    };
}

#[cfg(feature = "postgres")]
impl Dialect for sqlx::Postgres {
    const PACK: Pack = Pack::Postgres;
    const BEGIN: &'static str = "begin; set local lock_timeout = '5s'";
    const WHOLE: &'static str = "select 1";
    const FENCE: &'static str = "select tenure_fence($1, $2, $3, $4)";

    fn kind(error: &dyn DatabaseError) -> Kind {
        match error.code().as_deref() {
            Some("TN001") => Kind::Fenced,
            Some("55P03") => Kind::Blocked,
            // A serialization failure, or a deadlock.
            Some("40001" | "40P01") => Kind::Retry,
            // Unknown table, function or column.
            Some("42P01" | "42883" | "42703") => Kind::Pack,
            _ => Kind::Other,
        }
    }

    fn hint(error: &dyn DatabaseError) -> Option<&str> {
        error.try_downcast_ref::<sqlx::postgres::PgDatabaseError>()?.hint()
    }

    // Do not keep prepared statements: with PgBouncer, the next statement may use another
    // connection.
    functions!(sqlx::Postgres, persistent: false, own: std::convert::identity);
}

#[cfg(feature = "mysql")]
impl Dialect for sqlx::MySql {
    const PACK: Pack = Pack::Mysql;
    // The savepoint is gone if the database has ended the transaction, for example after a
    // deadlock.
    const BEGIN: &'static str =
        "set transaction isolation level read committed; begin; savepoint tenure";
    const WHOLE: &'static str = "release savepoint tenure";
    const FENCE: &'static str = "call tenure_fence($1, $2, $3, $4)";

    fn kind(error: &dyn DatabaseError) -> Kind {
        let number =
            error.try_downcast_ref::<sqlx::mysql::MySqlDatabaseError>().map(|error| error.number());
        match (error.code().as_deref(), number) {
            (Some("TN001"), _) => Kind::Fenced,
            // A lock timeout, or MySQL's error for `nowait`.
            (_, Some(1205 | 3572)) => Kind::Blocked,
            // 1020: MariaDB 11.6 and later do not lock a row that is newer than the transaction.
            (Some("40001"), _) | (_, Some(1020)) => Kind::Retry,
            // Unknown table, procedure, column or index.
            (_, Some(1146 | 1305 | 1054 | 1176)) => Kind::Pack,
            _ => Kind::Other,
        }
    }

    // When MariaDB reuses a prepared statement, it may scan an index that it first skipped through.
    fn with_fresh_plans(options: ConnectOptions<Self>) -> ConnectOptions<Self> {
        options.statement_cache_capacity(0)
    }

    functions!(sqlx::MySql, persistent: true, own: for_mysql);
}

/// MySQL has no numbered parameters and no `on conflict`, so a duplicate is an error there.
/// `delimiter` is a command of the program `mysql`, not SQL.
#[cfg(feature = "mysql")]
fn for_mysql(sql: &str) -> sqlx::AssertSqlSafe<String> {
    let own = sql.replace(" on conflict do nothing", "");
    let pieces = own.split('$').map(|piece| piece.trim_start_matches(|c: char| c.is_ascii_digit()));
    let own = pieces.collect::<Vec<_>>().join("?");

    sqlx::AssertSqlSafe(
        own.replace("delimiter //", "").replace("delimiter ;", "").replace("//", ";"),
    )
}

#[cfg(feature = "sqlite")]
const BUSY: u32 = 5;
#[cfg(feature = "sqlite")]
const LOCKED: u32 = 6;

#[cfg(feature = "sqlite")]
impl Dialect for sqlx::Sqlite {
    const PACK: Pack = Pack::Sqlite;
    const BEGIN: &'static str = "pragma synchronous = full; begin immediate; savepoint tenure";
    const WHOLE: &'static str = "release savepoint tenure";
    const FENCE: &'static str = "insert into tenure_fence (resource, token, seq, issuer) values \
($1, $2, $3, $4)
        on conflict (resource) do update set token = excluded.token, issuer = coalesce(issuer, \
excluded.issuer),
        seq = coalesce(excluded.seq, case when excluded.token = token then seq end)";
    const USED: Option<&'static str> = Some(
        "select token || coalesce(' of issuer ' || issuer, '') || coalesce(', operation ' || seq, \
'')
        from tenure_fence where resource = $1",
    );

    fn kind(error: &dyn DatabaseError) -> Kind {
        let code = error.code().and_then(|code| code.parse::<u32>().ok()).unwrap_or_default();
        match (code & 0xff, error.message()) {
            (_, text) if text.starts_with("tenure_fence: ") => Kind::Fenced,
            (BUSY | LOCKED, _) => Kind::Blocked,
            (_, text)
                if text.contains("no such table: tenure") || text.contains("no such column") =>
            {
                Kind::Pack
            }
            _ => Kind::Other,
        }
    }

    fn hint(error: &dyn DatabaseError) -> Option<&str> {
        matches!(Self::kind(error), Kind::Blocked)
            .then_some("`lslocks` shows the process that has it")
    }

    functions!(sqlx::Sqlite, persistent: true, own: std::convert::identity);
}
