//! The relay's statements, for each kind of database.
//!
//! An outbox may have millions of rows that are not due, or that wait at a full queue. So each
//! statement reads only the start of a queue's part of the index `tenure_outbox_due`.
//!
//! The relay holds no lock while it calls Tenure, and one that dies or freezes must not keep
//! others from its rows. So each statement is a transaction of its own, and those that lock return
//! too little to fill a socket's buffer.

use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use sqlx::Pool;
use sqlx::pool::PoolOptions;

use super::certificate::certificate_problem;
use super::row::DueRow;
use super::{Backlog, Error};
use crate::Pack;
use crate::dialect::{ConnectOptions, Dialect, Value};
use crate::tx;

/// The number of rows in a page, and the most that one queue sends in a sweep.
pub(super) const PAGE_ROWS: usize = 100;
/// The number of queues whose oldest rows one statement finds.
pub(super) const QUEUES_AT_ONCE: usize = 16;
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const CONNECT_TIMEOUT_MAX: Duration = Duration::from_secs(60);
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(30);
/// The longest reason in the column `refused`.
const REASON_CHARS_MAX: usize = 1_000;

/// The statements that differ between the databases. Each returns only text.
struct Statements {
    /// Prepares a new connection.
    connect: Option<&'static str>,
    /// Begins the transaction around a statement. `None`: the statement commits by itself.
    begin: Option<&'static str>,
    now: &'static str,
    /// The queues that have a row which is due at `$1`.
    due_queues: &'static str,
    /// The statements of [`oldest_keys`], for one queue and for each larger number.
    oldest_keys: fn() -> &'static [String; QUEUES_AT_ONCE],
    /// The queue and the key of each row of a page that is still due at `$101`. It must not return
    /// a row that an open transaction has deleted or postponed, or a cancelled job would be sent.
    still_due: fn() -> &'static str,
    /// The earliest `send_at_unix_ms` of all rows that are not refused.
    earliest_send_at: &'static str,
    count_refused: &'static str,
    /// Reads a page of rows by their keys.
    read: fn() -> &'static str,
    /// Deletes a page of rows by their keys.
    delete: fn() -> &'static str,
}

/// Neither PostgreSQL nor SQLite reliably skips through an index by itself, so this begins a
/// statement that jumps from each queue to the next. Its table `heads` has their earliest rows.
macro_rules! with_heads {
    ($statement:literal) => {
        concat!(
            "with recursive queues (name) as (
                select min(queue) from tenure_outbox where refused is null
                union all
                select (select min(queue) from tenure_outbox where refused is null and queue > name)
                from queues where name is not null
            ), heads (name, send_at_unix_ms) as (
                select name, (
                    select min(send_at_unix_ms) from tenure_outbox
                    where refused is null and queue = name
                ) from queues
            ) ",
            $statement
        )
    };
}

const DUE_QUEUES_BY_JUMPS: &str = with_heads!("select name from heads where send_at_unix_ms <= $1");
const EARLIEST_BY_JUMPS: &str = with_heads!("select cast(min(send_at_unix_ms) as text) from heads");
const COUNT_REFUSED: &str =
    "select cast(count(*) as text) from tenure_outbox where refused is not null";

const POSTGRES: Statements = Statements {
    connect: None,
    // With PgBouncer, the steps of a statement share a connection only inside a transaction.
    begin: Some(
        "begin isolation level read committed; set local lock_timeout = '5s';
         set local idle_in_transaction_session_timeout = '10s'",
    ),
    now: "select floor(extract(epoch from clock_timestamp()) * 1000)::bigint::text",
    due_queues: DUE_QUEUES_BY_JUMPS,
    oldest_keys: || &OLDEST_KEYS,
    still_due: || &STILL_DUE_POSTGRES,
    earliest_send_at: EARLIEST_BY_JUMPS,
    count_refused: COUNT_REFUSED,
    read: || &READ_POSTGRES_PAGE,
    delete: || &DELETE_PAGE,
};

// A statement that locks would also wait for the new rows of open transactions, if it met them. So
// each of these is forced to find its rows by a unique key. `sql_safe_updates` is meant for
// people at a prompt, and would refuse some of them.
const MYSQL: Statements = Statements {
    connect: Some(
        "set session transaction isolation level read committed;
         set session innodb_lock_wait_timeout = 5, autocommit = 1, sql_safe_updates = 0",
    ),
    begin: None,
    now: "select cast(timestampdiff(microsecond, '1970-01-01', utc_timestamp(3)) div 1000 as char)",
    due_queues: "
        select queue from tenure_outbox force index (tenure_outbox_due)
        group by is_refused, queue having is_refused = 0 and min(send_at_unix_ms) <= $1",
    oldest_keys: || &OLDEST_KEYS_BY_INDEX,
    still_due: || &STILL_DUE_MYSQL,
    earliest_send_at: "
        select cast(min(earliest) as char) from (
            select min(send_at_unix_ms) as earliest
            from tenure_outbox force index (tenure_outbox_due)
            group by is_refused, queue having is_refused = 0
        ) heads",
    count_refused: "
        select cast(count(*) as char) from tenure_outbox force index (tenure_outbox_due)
        where is_refused = 1",
    read: || &READ_MYSQL_PAGE,
    delete: || &DELETE_PAGE_BY_INDEX,
};

const SQLITE: Statements = Statements {
    connect: None,
    begin: None,
    now: "select cast(cast((julianday('now') - 2440587.5) * 86400000 + 0.5 as integer) as text)",
    due_queues: DUE_QUEUES_BY_JUMPS,
    oldest_keys: || &OLDEST_KEYS,
    // SQLite has one writer at a time, and `check_writable` has waited for it.
    still_due: || &STILL_DUE_SQLITE,
    earliest_send_at: EARLIEST_BY_JUMPS,
    count_refused: COUNT_REFUSED,
    read: || &READ_SQLITE_PAGE,
    delete: || &DELETE_PAGE,
};

static OLDEST_KEYS: LazyLock<[String; QUEUES_AT_ONCE]> = LazyLock::new(|| {
    std::array::from_fn(|at| oldest_keys("tenure_outbox where refused is null", at + 1))
});
static OLDEST_KEYS_BY_INDEX: LazyLock<[String; QUEUES_AT_ONCE]> = LazyLock::new(|| {
    let from = "tenure_outbox force index (tenure_outbox_due) where is_refused = 0";
    std::array::from_fn(|at| oldest_keys(from, at + 1))
});
static STILL_DUE_POSTGRES: LazyLock<String> =
    LazyLock::new(|| still_due("tenure_outbox") + " for update nowait");
static STILL_DUE_MYSQL: LazyLock<String> = LazyLock::new(|| {
    still_due("tenure_outbox force index (tenure_outbox_row_key)") + " for update nowait"
});
static STILL_DUE_SQLITE: LazyLock<String> = LazyLock::new(|| still_due("tenure_outbox"));
static READ_POSTGRES_PAGE: LazyLock<String> =
    LazyLock::new(|| read_page("floor(extract(epoch from created_at) * 1000)"));
static READ_MYSQL_PAGE: LazyLock<String> =
    LazyLock::new(|| read_page("unix_timestamp(created_at) * 1000"));
static READ_SQLITE_PAGE: LazyLock<String> =
    LazyLock::new(|| read_page("strftime('%s', created_at) * 1000"));
static DELETE_PAGE: LazyLock<String> =
    LazyLock::new(|| format!("delete from tenure_outbox where {}", has_key_of_page()));
static DELETE_PAGE_BY_INDEX: LazyLock<String> = LazyLock::new(|| {
    let table = "tenure_outbox o force index (tenure_outbox_row_key)";
    format!("delete o from {table} where {}", has_key_of_page())
});

/// `coalesce` and `+ 0` keep the planner from searching the index of all due rows.
fn still_due(table: &str) -> String {
    format!(
        "select queue, row_key from {table}
         where {} and coalesce(length(refused), -1) < 0 and send_at_unix_ms + 0 <= ${}",
        has_key_of_page(),
        PAGE_ROWS + 1
    )
}

/// Selects the queue and the key of the oldest due rows of several queues. Each has two parameters:
/// its name, and the time.
fn oldest_keys(from_unrefused: &str, queues: usize) -> String {
    let parts = (1..=queues).map(|number| {
        format!(
            "select * from (
                select queue, row_key from {from_unrefused} and queue = ${} and send_at_unix_ms <= ${}
                order by send_at_unix_ms, id limit {PAGE_ROWS}
            ) queue_{number}",
            2 * number - 1,
            2 * number
        )
    });
    parts.collect::<Vec<_>>().join(" union all ")
}

/// Selects the columns of [`parse_row`]. A cast column must not keep its name, or PostgreSQL would
/// sort the rows by its text.
fn read_page(created_at_unix_ms: &str) -> String {
    format!(
        "select cast(id as char(20)) as id_text, row_key,
            cast(send_at_unix_ms as char(20)) as send_at_text,
            cast({created_at_unix_ms} as char(20)) as created_at_text,
            coalesce(job_key, ''), payload, coalesce(options, '{{}}')
         from tenure_outbox where {} order by send_at_unix_ms, id",
        has_key_of_page()
    )
}

/// A condition with one parameter for each row of a page.
fn has_key_of_page() -> String {
    let parameters: Vec<String> = (1..=PAGE_ROWS).map(|number| format!("${number}")).collect();
    format!("row_key in ({})", parameters.join(", "))
}

/// A reading of the database's clock, which alone decides when a row is due.
#[derive(Clone, Copy)]
pub(super) struct DatabaseTime {
    unix_ms: i64,
    read_at: Instant,
}

impl DatabaseTime {
    /// What that clock shows by now.
    pub(super) fn advanced_unix_ms(self) -> i64 {
        self.unix_ms + self.read_at.elapsed().as_millis() as i64
    }
}

/// The tables `tenure_outbox` and `tenure_relay` of one database.
pub(super) struct Table<DB: Dialect> {
    pool: Pool<DB>,
}

type TextRow = Vec<Option<String>>;

impl<DB: Dialect> Table<DB> {
    const STATEMENTS: Statements = match DB::PACK {
        Pack::Postgres => POSTGRES,
        Pack::Mysql => MYSQL,
        Pack::Sqlite => SQLITE,
    };

    pub(super) fn new(address: ConnectOptions<DB>, connect_timeout: Duration) -> Self {
        let connect_timeout = connect_timeout.min(CONNECT_TIMEOUT_MAX);
        let options = PoolOptions::new().max_connections(2).acquire_timeout(connect_timeout);
        let options = options.after_connect(|connection, _| {
            Box::pin(async {
                let Some(sql) = Self::STATEMENTS.connect else { return Ok(()) };
                DB::execute(connection, sql, &[]).await.map(drop)
            })
        });

        Self { pool: options.connect_lazy_with(DB::with_fresh_plans(address)) }
    }

    /// Gives up all connections. After a failover, they may hang, or lead to the old primary.
    pub(super) fn reconnect(&mut self) {
        self.reconnect_within(self.connect_timeout());
    }

    pub(super) fn reconnect_within(&mut self, connect_timeout: Duration) {
        *self = Self::new((*self.pool.connect_options()).clone(), connect_timeout);
    }

    fn connect_timeout(&self) -> Duration {
        self.pool.options().get_acquire_timeout()
    }

    pub(super) async fn now(&self) -> Result<DatabaseTime, Error> {
        let rows = self.run(Self::STATEMENTS.now, &[]).await?;
        let unix_ms = first_number(rows).ok_or_else(unreadable)?;

        Ok(DatabaseTime { unix_ms, read_at: Instant::now() })
    }

    pub(super) async fn backlog(&self) -> Result<Backlog, Error> {
        let earliest = first_number(self.run(Self::STATEMENTS.earliest_send_at, &[]).await?);
        let refused = first_number(self.run(Self::STATEMENTS.count_refused, &[]).await?);
        let now = self.now().await?;

        let overdue_ms = earliest.map_or(0, |earliest| now.unix_ms - earliest);
        Ok(Backlog {
            oldest_due: Duration::from_millis(overdue_ms.try_into().unwrap_or_default()),
            refused_rows: refused.ok_or_else(unreadable)?.unsigned_abs(),
        })
    }

    pub(super) async fn due_queues(&self, now: DatabaseTime) -> Result<Vec<String>, Error> {
        let values = [Value::Number(Some(now.unix_ms))];
        let rows = self.run(Self::STATEMENTS.due_queues, &values).await?;
        Ok(first_column(rows).collect())
    }

    /// The keys of the oldest due rows of 1 to [`QUEUES_AT_ONCE`] queues. This locks nothing.
    pub(super) async fn oldest_keys(
        &self,
        queues: &[String],
        now: DatabaseTime,
    ) -> Result<BTreeMap<String, Vec<String>>, Error> {
        let time = Value::Number(Some(now.unix_ms));
        let values: Vec<_> =
            queues.iter().flat_map(|queue| [Value::Text(Some(queue)), time]).collect();
        let sql = &(Self::STATEMENTS.oldest_keys)()[queues.len() - 1];

        let mut keys = BTreeMap::<_, Vec<_>>::new();
        for (queue, key) in pairs(self.run(sql, &values).await?) {
            keys.entry(queue).or_default().push(key);
        }
        Ok(keys)
    }

    /// The rows of a page that are still due, in order, by their queue. Fails with
    /// [`tx::Error::Blocked`] if an open transaction has changed one of them.
    pub(super) async fn due_rows<'a>(
        &self,
        keys: impl Iterator<Item = &'a str>,
        now: DatabaseTime,
    ) -> Result<BTreeMap<String, Vec<DueRow>>, Error> {
        let time = [Value::Number(Some(now.unix_ms))];
        let due = self.run_for_page((Self::STATEMENTS.still_due)(), keys, &time).await?;
        let queues: BTreeMap<_, _> = pairs(due).map(|(queue, key)| (key, queue)).collect();

        let keys = queues.keys().map(String::as_str);
        let mut rows = BTreeMap::<_, Vec<_>>::new();
        for row in self.run_for_page((Self::STATEMENTS.read)(), keys, &[]).await? {
            let row = parse_row(row).ok_or_else(unreadable)?;
            let queue = queues.get(&row.row_key).ok_or_else(unreadable)?;
            rows.entry(queue.clone()).or_default().push(row);
        }
        Ok(rows)
    }

    /// Fails if the relay cannot delete or mark rows, because it lacks permission or the database
    /// is a replica. It would otherwise send each row again and again, until its key is forgotten.
    pub(super) async fn check_writable(&self) -> Result<(), Error> {
        // The condition matches no row.
        self.run("delete from tenure_outbox where id = 0 and id = 1", &[]).await?;
        self.run("update tenure_outbox set refused = null where id = 0 and id = 1", &[]).await?;
        Ok(())
    }

    pub(super) async fn delete(&self, rows: &[&DueRow]) -> Result<(), Error> {
        let keys = rows.iter().map(|row| &*row.row_key);
        self.run_for_page((Self::STATEMENTS.delete)(), keys, &[]).await.map(drop)
    }

    pub(super) async fn mark_refused(&self, row: &DueRow, reason: &str) -> Result<(), Error> {
        // The reason may quote the row, so it can be long, or contain NUL.
        let reason: String = reason.replace('\0', "\\0").chars().take(REASON_CHARS_MAX).collect();
        let values = [Value::Text(Some(&reason)), Value::Text(Some(&row.row_key))];

        let update = "update tenure_outbox set refused = $1 where row_key = $2";
        self.run(update, &values).await.map(drop)
    }

    /// The destination to which the outbox is bound.
    pub(super) async fn destination(&self) -> Result<Option<String>, Error> {
        let rows = self.run("select destination from tenure_relay where id = 1", &[]).await?;
        Ok(first_column(rows).next())
    }

    /// Binds the outbox to a destination, unless another relay has just done so.
    pub(super) async fn add_destination(&self, destination: &str) -> Result<(), Error> {
        let insert =
            "insert into tenure_relay (id, destination) values (1, $1) on conflict do nothing";
        match self.run(insert, &[Value::Text(Some(destination))]).await {
            // MySQL has no `on conflict`.
            Err(Error::Database(tx::Error::Database(sqlx::Error::Database(error))))
                if error.is_unique_violation() =>
            {
                Ok(())
            }
            result => result.map(drop),
        }
    }

    pub(super) async fn replace_destination(&self, destination: &str) -> Result<(), Error> {
        let update = "update tenure_relay set destination = $1 where id = 1";
        self.run(update, &[Value::Text(Some(destination))]).await.map(drop)
    }

    /// Runs a statement that takes the keys of a whole page, and then `more`. A shorter page
    /// repeats its first key.
    async fn run_for_page<'a>(
        &self,
        sql: &'static str,
        keys: impl Iterator<Item = &'a str>,
        more: &[Value<'a>],
    ) -> Result<Vec<TextRow>, Error> {
        let mut values: Vec<_> = keys.map(|key| Value::Text(Some(key))).collect();
        let Some(&first) = values.first() else { return Ok(Vec::new()) };

        values.resize(PAGE_ROWS, first);
        values.extend(more);
        self.run(sql, &values).await
    }

    async fn run(&self, sql: &'static str, values: &[Value<'_>]) -> Result<Vec<TextRow>, Error> {
        let limit = STATEMENT_TIMEOUT.max(self.connect_timeout());
        match tokio::time::timeout(limit, self.run_and_commit(sql, values)).await {
            Ok(Ok(rows)) => Ok(rows),
            Ok(Err(sqlx::Error::PoolTimedOut)) | Err(_) => Err(Error::DatabaseTimeout),
            Ok(Err(error)) if needs_tls_for_password(&error) => Err(Error::PasswordNeedsTls),
            Ok(Err(error)) => Err(match certificate_problem(&error) {
                Some(remedy) => Error::Certificate { reason: error.to_string(), remedy },
                None => tx::error::<DB>(error).into(),
            }),
        }
    }

    async fn run_and_commit(
        &self,
        sql: &'static str,
        values: &[Value<'_>],
    ) -> sqlx::Result<Vec<TextRow>> {
        let Some(begin) = Self::STATEMENTS.begin else {
            let mut connection = self.pool.acquire().await?;
            return DB::fetch(&mut connection, sql, values).await;
        };

        let mut transaction = self.pool.begin_with(begin).await?;
        let rows = DB::fetch(&mut transaction, sql, values).await?;
        transaction.commit().await?;
        Ok(rows)
    }
}

/// Without TLS, MySQL 8 wants the password encrypted with a key that nobody has verified. The
/// driver is built without that, and only its message says so.
fn needs_tls_for_password(error: &sqlx::Error) -> bool {
    matches!(error, sqlx::Error::Configuration(reason) if reason.to_string().contains("RSA"))
}

fn first_column(rows: Vec<TextRow>) -> impl Iterator<Item = String> {
    rows.into_iter().filter_map(|row| row.into_iter().next().flatten())
}

fn pairs(rows: Vec<TextRow>) -> impl Iterator<Item = (String, String)> {
    rows.into_iter().filter_map(|row| {
        let [first, second] = row.try_into().ok()?;
        first.zip(second)
    })
}

fn first_number(rows: Vec<TextRow>) -> Option<i64> {
    parse_number(&first_column(rows).next()?)
}

/// SQLite keeps a fraction even in an integer column.
fn parse_number(text: &str) -> Option<i64> {
    Some(text.trim().parse::<f64>().ok()? as i64)
}

fn parse_row(row: TextRow) -> Option<DueRow> {
    let [id, row_key, send_at, created_at, job_key, payload, options] = row.try_into().ok()?;
    Some(DueRow {
        id: id?.trim().parse().ok()?,
        row_key: row_key?,
        send_at_unix_ms: parse_number(&send_at?)?,
        created_at_unix_ms: created_at.and_then(|text| parse_number(&text)),
        job_key,
        payload,
        options,
    })
}

/// The error for a result that the tables of the pack cannot produce.
fn unreadable() -> Error {
    tx::Error::Pack(sqlx::Error::Decode("a row of `tenure_outbox` cannot be read".into())).into()
}
