//! The record store in PostgreSQL or Citus: one table of rows and marks, described in `tables.sql`.
//!
//! This crate decides nothing. It keeps the two promises that the state machine relies on:
//!
//! - A read returns a bucket's rows and its mark from one snapshot. Each read is one scan of the
//!   table, without a join, a union or a limit, so Citus sends one query to each shard.
//! - A write changes a bucket's rows and its mark together, and only if the mark is as expected.
//!
//! `tests/store` tests it with real servers. `docs/design/0012-record-store.md` has the reasons.
#![cfg_attr(test, allow(clippy::unwrap_used))]

use std::collections::BTreeSet;
use std::fmt;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::BoxFuture;
use sqlx::pool::PoolConnection;
use sqlx::postgres::{PgConnectOptions, PgPoolOptions, PgRow};
use sqlx::{
    ConnectOptions as _, Connection as _, Error, PgConnection, PgPool, Postgres, Row as _, query, query_scalar,
};
use tenure_machine::{
    BUCKETS, LogTime, Mark, RowSlot, RowWrite, StoreBatch, StoreQuery, StoreRows, StoredRow, bucket_of,
};
use tenure_runtime::record_store::{StoreBackend, WriteOutcome};

/// The version of `tables.sql`.
const VERSION: i32 = 1;
/// Lookups, results, probes and copies need one connection each, and queries three.
const CONNECTIONS_MAX: u32 = 8;
/// Shorter than the timeout of a probe, so that the error is the more precise one.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(2_500);
/// After a failover, the old server may still respond, although its name has moved on.
const CONNECTION_LIFETIME: Duration = Duration::from_secs(60);
/// A connection that has been idle for this long is tested before it is used.
const IDLE_BEFORE_PING: Duration = Duration::from_millis(100);
/// About how many expired rows one transaction handles: more than twice what it can add, because
/// a result and its key may expire separately.
const SWEEP_ROWS: i64 = 20_000;
/// A plan that was cached while the table was small must not scan it. A frozen leader must not
/// keep the marks locked. The backends of abandoned calls must not pile up behind a lock.
const SESSION_SETTINGS: &str = "SET enable_seqscan = off; SET jit = off; SET statement_timeout = '60s'; \
    SET idle_in_transaction_session_timeout = '20s'; SET default_transaction_isolation = 'read committed'; \
    SET lock_timeout = '3s'; SET client_min_messages = error";
/// The driver would ignore any other parameter, and log its value.
const URL_PARAMETERS: &str =
    "sslmode sslrootcert sslcert sslkey host hostaddr port dbname user password application_name options";
const UNDEFINED_TABLE: &str = "42P01";

pub struct PostgresStore {
    options: PgConnectOptions,
    /// Created at the first call, because it needs a runtime.
    pool: OnceLock<PgPool>,
    has_citus: AtomicBool,
}

impl fmt::Debug for PostgresStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.location())
    }
}

/// Returns a connection to the pool only if its call has succeeded. Otherwise it may be in a
/// transaction, hang, or lead to a former primary.
struct Checkout(Option<PoolConnection<Postgres>>);

impl Checkout {
    fn connection(&mut self) -> &mut PgConnection {
        self.0.as_mut().expect("only `finish` and `drop` take it")
    }

    fn finish<T>(mut self, result: Result<T, Error>) -> Result<T, Error> {
        result.inspect(|_| self.0 = None)
    }
}

impl Drop for Checkout {
    fn drop(&mut self) {
        drop(self.0.take().map(PoolConnection::detach));
    }
}

impl PostgresStore {
    /// Reads a `postgres://` URL, without connecting. `PGPASSWORD`, the other variables of libpq
    /// and `~/.pgpass` supply what it leaves out.
    ///
    /// # Errors
    /// The message never quotes the URL.
    pub fn new(url: &str) -> Result<Self, String> {
        const FORM: &str = "expected postgres://USER:PASSWORD@HOST:PORT/DATABASE with one host; percent-encode special characters in the password";
        let url = url::Url::parse(url.trim()).map_err(|_| FORM)?;
        // An unencoded `/`, `?` or `#` moves a part of the password into what is shown.
        let is_cut =
            url.path().contains('@') || url.fragment().is_some() || url.host_str().is_some_and(|it| it.contains(','));
        if !matches!(url.scheme(), "postgres" | "postgresql") || !url.has_authority() || is_cut {
            return Err(FORM.to_owned());
        } else if url.query_pairs().any(|(name, _)| URL_PARAMETERS.split(' ').all(|known| known != name)) {
            return Err(format!("the URL has an unknown parameter: use only {}", URL_PARAMETERS.replace(' ', ", ")));
        }
        let options =
            PgConnectOptions::from_url(&url).map_err(|_| "the URL has an invalid sslmode, port or hostaddr")?;
        let name = options.get_application_name().unwrap_or("tenure").to_owned();
        let options = options.application_name(&name).disable_statement_logging();
        Ok(Self { options, pool: OnceLock::new(), has_citus: AtomicBool::new(false) })
    }

    async fn checkout(&self) -> Result<Checkout, Error> {
        let pool = self.pool.get_or_init(|| {
            PgPoolOptions::new()
                .max_connections(CONNECTIONS_MAX)
                .acquire_timeout(CONNECT_TIMEOUT)
                .max_lifetime(CONNECTION_LIFETIME)
                .test_before_acquire(false)
                .before_acquire(|db, use_| {
                    Box::pin(async move { Ok(use_.idle_for < IDLE_BEFORE_PING || db.ping().await.is_ok()) })
                })
                .after_connect(|db, _| Box::pin(run_script(db, SESSION_SETTINGS)))
                .connect_lazy_with(self.options.clone())
        });
        Ok(Checkout(Some(pool.acquire().await?)))
    }

    /// Whether the tables exist. Refuses those of another version, or of an unfinished restore.
    async fn check_tables(&self, db: &mut PgConnection) -> Result<bool, Error> {
        let sql = "SELECT to_regclass('tenure_records') IS NOT NULL, to_regclass('tenure_version') IS NOT NULL, \
            to_regclass('tenure_records_pkey') IS NOT NULL, EXISTS (SELECT FROM pg_extension WHERE extname = 'citus')";
        let (has_records, has_version, has_key, has_citus): (bool, bool, bool, bool) =
            sqlx::query_as(sql).fetch_one(&mut *db).await?;
        self.has_citus.store(has_citus, Ordering::Relaxed);
        let version = query_scalar::<_, Option<i32>>("SELECT max(version) FROM tenure_version");
        match if has_version { version.fetch_one(db).await? } else { None } {
            Some(version) if version != VERSION => Err(refusal(format!(
                "its tables have version {version}, and this release supports only {VERSION}: run a newer release"
            ))),
            // A dump creates the primary key after the last row.
            version if has_records && (version.is_none() || !has_key) => Err(refusal(
                "its tables are incomplete: finish the restore of tenure_records and tenure_version".to_owned(),
            )),
            _ => Ok(has_records),
        }
    }

    async fn select(&self, db: &mut PgConnection, wanted: &StoreQuery) -> Result<Vec<PgRow>, Error> {
        const SLOTS: &str = "SELECT name, slot FROM tenure_records WHERE name = ANY($1)";
        let all_marks = || (0..BUCKETS).map(|bucket| [bucket]).collect::<Vec<_>>();
        let select = match wanted {
            StoreQuery::Marks if !self.check_tables(db).await? => return Ok(Vec::new()),
            StoreQuery::Marks => query(SLOTS).bind(all_marks()),
            StoreQuery::Slots(names) | StoreQuery::Records(names) => {
                let buckets: BTreeSet<u8> = names.iter().map(bucket_of).collect();
                let names: Vec<&[u8]> =
                    buckets.iter().map(std::slice::from_ref).chain(names.iter().map(|it| &it[..])).collect();
                // Citus needs the buckets to skip shards. PostgreSQL might search for each pair.
                let sql = match (wanted, self.has_citus.load(Ordering::Relaxed)) {
                    (StoreQuery::Slots(_), false) => return query(SLOTS).bind(names).fetch_all(db).await,
                    (StoreQuery::Slots(_), true) => {
                        "SELECT name, slot FROM tenure_records WHERE name = ANY($1) AND bucket = ANY($2)"
                    }
                    (_, false) => {
                        "SELECT name, slot, position, file, record, result FROM tenure_records WHERE name = ANY($1)"
                    }
                    (_, true) => {
                        "SELECT name, slot, position, file, record, result FROM tenure_records \
                        WHERE name = ANY($1) AND bucket = ANY($2)"
                    }
                };
                query(sql).bind(names).bind(buckets.iter().map(|it| i16::from(*it)).collect::<Vec<_>>())
            }
            StoreQuery::Positions { namespace, ranges, limit } => {
                // A limit cannot share a scan with the marks. So this first finds where the page
                // ends, and the rows are read again together with the marks.
                let (mut bounds, mut left) = (Vec::new(), *limit);
                for range in ranges {
                    let (start, end) = (ordered(*range.start()), ordered(*range.end()));
                    let sql = "SELECT position FROM tenure_records WHERE position BETWEEN $1 AND $2 AND namespace = $3 \
                        ORDER BY position LIMIT $4";
                    let find =
                        query_scalar(sql).bind(start).bind(end).bind(namespace.0.cast_signed()).bind(left as i64);
                    let found: Vec<i64> = find.fetch_all(&mut *db).await?;
                    left -= found.len();
                    bounds.push((start, found.last().copied().filter(|_| left == 0).unwrap_or(end)));
                    if left == 0 {
                        break;
                    }
                }
                let mut select = sqlx::QueryBuilder::new(
                    "SELECT name, slot, position, file, record FROM tenure_records WHERE name = ANY(",
                );
                select.push_bind(all_marks()).push(")");
                for (start, end) in bounds {
                    select.push(" OR position BETWEEN ").push_bind(start).push(" AND ").push_bind(end);
                    select.push(" AND namespace = ").push_bind(namespace.0.cast_signed());
                }
                let rows = select.build().fetch_all(db).await?;
                // A page that has lost a row meanwhile would look like the last one. Without marks,
                // it is read again.
                return Ok(if left == 0 && rows.len() < limit + usize::from(BUCKETS) { Vec::new() } else { rows });
            }
            StoreQuery::NextFile { namespace, scope, files } => {
                let (find, select) = match scope {
                    Some(_) => (
                        "SELECT min(file) FROM tenure_records WHERE namespace = $1 AND file BETWEEN $2 AND $3 AND scope = $4",
                        "SELECT name, slot, position, file, record FROM tenure_records \
                         WHERE namespace = $1 AND file = $2 AND scope = $4 OR name = ANY($3)",
                    ),
                    None => (
                        "SELECT min(file) FROM tenure_records WHERE namespace = $1 AND file BETWEEN $2 AND $3 AND scope IS NOT NULL",
                        "SELECT name, slot, position, file, record FROM tenure_records \
                         WHERE namespace = $1 AND file = $2 AND scope IS NOT NULL OR name = ANY($3)",
                    ),
                };
                let (namespace, scope) = (namespace.0.cast_signed(), scope.map(u64::cast_signed));
                let find = query_scalar(find)
                    .bind(namespace)
                    .bind(files.start().cast_signed())
                    .bind(files.end().cast_signed());
                let file: Option<i64> = find.bind(scope).fetch_one(&mut *db).await?;
                query(select).bind(namespace).bind(file).bind(all_marks()).bind(scope)
            }
        };
        select.fetch_all(db).await
    }

    async fn apply(&self, db: &mut PgConnection, batch: &StoreBatch) -> Result<WriteOutcome, Error> {
        if batch.marks.values().any(|(old, _)| old.is_none()) && !self.check_tables(db).await? {
            let mut transaction = db.begin().await?;
            run_script(&mut transaction, include_str!("tables.sql")).await?;
            if self.has_citus.load(Ordering::Relaxed) {
                run_script(&mut transaction, "SELECT create_distributed_table('tenure_records', 'bucket')").await?;
            }
            transaction.commit().await?;
        }
        let mut transaction = db.begin().await?;
        if !move_marks(&mut transaction, batch).await? {
            transaction.rollback().await?;
            return Ok(WriteOutcome::Conflict);
        }
        write_rows(&mut transaction, batch).await?;
        let outcome = match batch.expired_by {
            Some(now) => sweep(&mut transaction, now).await?,
            None => WriteOutcome::Written,
        };
        transaction.commit().await.map(|()| outcome)
    }
}

impl StoreBackend for PostgresStore {
    fn location(&self) -> String {
        let options = &self.options;
        let host = options.get_socket().map_or(options.get_host().into(), |it| it.to_string_lossy());
        format!("{host}:{}/{}", options.get_port(), options.get_database().unwrap_or(options.get_username()))
    }

    fn read<'a>(&'a self, query: &'a StoreQuery) -> BoxFuture<'a, Result<StoreRows, String>> {
        Box::pin(async move {
            let mut checkout = self.checkout().await.map_err(describe)?;
            let rows = self.select(checkout.connection(), query).await;
            match checkout.finish(rows) {
                Err(Error::Database(error)) if error.code().is_some_and(|code| code == UNDEFINED_TABLE) => {
                    // In Citus, this can also be a shard that has just moved.
                    if *query == StoreQuery::Marks {
                        Err(describe(Error::Database(error)))
                    } else {
                        Ok(StoreRows::default())
                    }
                }
                rows => rows.and_then(|rows| decode(&rows)).map_err(describe),
            }
        })
    }

    fn write<'a>(&'a self, batch: &'a StoreBatch) -> BoxFuture<'a, Result<WriteOutcome, String>> {
        Box::pin(async move {
            let mut checkout = self.checkout().await.map_err(describe)?;
            let outcome = self.apply(checkout.connection(), batch).await;
            checkout.finish(outcome).map_err(describe)
        })
    }
}

async fn run_script(db: &mut PgConnection, sql: &'static str) -> Result<(), Error> {
    sqlx::Executor::execute(db, sql).await.map(drop)
}

fn refusal(text: String) -> Error {
    Error::InvalidArgument(text)
}

fn describe(error: Error) -> String {
    match error {
        Error::InvalidArgument(text) => text,
        Error::PoolTimedOut => "it accepts no connection: check that the database is up, and has free connections".to_owned(),
        Error::Database(error) => format!("the database reports: {}", error.message()),
        error if error.to_string().contains("UnsupportedCertVersion") => {
            "it has an X.509 version 1 certificate, as Citus generates by default: give it one of version 3, or use sslmode=disable".to_owned()
        }
        error => format!("the connection has failed: {error}"),
    }
}

/// Maps a position to a `bigint` with the same order.
fn ordered(position: u64) -> i64 {
    position.cast_signed() ^ i64::MIN
}

fn decode(rows: &[PgRow]) -> Result<StoreRows, Error> {
    let mut found = StoreRows::default();
    let damaged = || refusal("it has a row that is damaged, or from a newer release".to_owned());
    for row in rows {
        let (name, slot): (&[u8], &[u8]) = (row.try_get(0)?, row.try_get(1)?);
        if let [bucket @ 0..BUCKETS] = name {
            found.marks.insert(*bucket, Mark::decode(slot).ok_or_else(damaged)?);
            continue;
        }
        let mut stored =
            StoredRow { name: name.try_into().map_err(|_| damaged())?, slot: slot.to_vec(), ..StoredRow::default() };
        if row.len() > 2 {
            stored.position = (row.try_get::<i64, _>(2)? ^ i64::MIN).cast_unsigned();
            (stored.file, stored.record) = (row.try_get::<i64, _>(3)?.cast_unsigned(), row.try_get(4)?);
        }
        if row.len() > 5 {
            stored.result = row.try_get(5)?;
        }
        found.rows.insert(stored.name, stored);
    }
    Ok(found)
}

/// One column of a statement that takes its rows as arrays.
fn column<'a, R, T>(rows: &'a [R], value: impl Fn(&'a R) -> T) -> Vec<T> {
    rows.iter().map(value).collect()
}

/// Returns whether all marks were as expected. Their locks then keep other writers out.
async fn move_marks(db: &mut PgConnection, batch: &StoreBatch) -> Result<bool, Error> {
    let (existing, new): (Vec<_>, Vec<_>) = batch.marks.iter().partition(|(_, (old, _))| old.is_some());
    // Without `coalesce`, Citus 13.2 crashes.
    let update = "UPDATE tenure_records SET slot = coalesce($3[array_position($1, bucket)], slot) \
        WHERE name = ANY($2) AND slot = $4[array_position($1, bucket)]";
    let insert =
        "INSERT INTO tenure_records (bucket, name, slot) SELECT * FROM unnest($1, $2, $3) ON CONFLICT DO NOTHING";
    let mut moved = 0;
    for (sql, marks) in [(update, existing), (insert, new)] {
        if !marks.is_empty() {
            let write = query(sql)
                .bind(column(&marks, |(bucket, _)| i16::from(**bucket)))
                .bind(column(&marks, |(bucket, _)| [**bucket]))
                .bind(column(&marks, |(_, (_, new))| new.encode()))
                .bind(column(&marks, |(_, (old, _))| old.as_ref().map(Mark::encode)));
            moved += write.execute(&mut *db).await?.rows_affected();
        }
    }
    Ok(moved == batch.marks.len() as u64)
}

async fn write_rows(db: &mut PgConnection, batch: &StoreBatch) -> Result<(), Error> {
    let due = |slot: &RowSlot| slot.result_expires.unwrap_or(slot.expires).0.cast_signed();
    let (mut puts, mut updates, mut deletes) = (Vec::new(), Vec::new(), Vec::new());
    for (name, write) in &batch.rows {
        match write {
            RowWrite::Put(slot, contents) => puts.push((name, slot, contents)),
            RowWrite::Update(slot) => updates.push((name, slot)),
            RowWrite::Delete => deletes.push(*name),
        }
    }
    if !deletes.is_empty() {
        query("DELETE FROM tenure_records WHERE name = ANY($1)").bind(deletes).execute(&mut *db).await?;
    }
    if !updates.is_empty() {
        let sql = "UPDATE tenure_records AS old \
            SET slot = new.slot, due = new.due, expires = new.expires, result = CASE WHEN has_result THEN result END \
            FROM (SELECT unnest($1), unnest($2), unnest($3), unnest($4), unnest($5)) AS new (name, slot, due, expires, has_result) \
            WHERE old.name = new.name AND old.name = ANY($1)";
        let update = query(sql)
            .bind(column(&updates, |it| *it.0))
            .bind(column(&updates, |it| &it.1.encoded[..]))
            .bind(column(&updates, |it| due(it.1)))
            .bind(column(&updates, |it| it.1.expires.0.cast_signed()))
            .bind(column(&updates, |it| it.1.result_expires.is_some()));
        update.execute(&mut *db).await?;
    }
    if !puts.is_empty() {
        // Rows that expire together then share their pages, and the indexes grow at their ends.
        puts.sort_by_key(|it| (it.2.file, due(it.1)));
        // If a file is copied again after it was damaged, the row has the last copy of its record.
        let sql = "INSERT INTO tenure_records AS old (bucket, name, slot, due, expires, namespace, position, scope, file, record, result) \
            SELECT unnest($1), unnest($2), unnest($3), unnest($4), unnest($5), unnest($6), unnest($7), unnest($8), unnest($9), \
                unnest($10), unnest($11) \
            ON CONFLICT (name, bucket) DO UPDATE SET slot = excluded.slot, due = excluded.due, expires = excluded.expires, \
                scope = coalesce(excluded.scope, old.scope), file = excluded.file, \
                record = CASE WHEN excluded.record IS NULL AND old.file = excluded.file THEN old.record ELSE excluded.record END, \
                result = CASE WHEN excluded.record IS NULL AND old.file = excluded.file THEN old.result ELSE excluded.result END";
        let insert = query(sql)
            .bind(column(&puts, |it| i16::from(bucket_of(it.0))))
            .bind(column(&puts, |it| *it.0))
            .bind(column(&puts, |it| &it.1.encoded[..]))
            .bind(column(&puts, |it| due(it.1)))
            .bind(column(&puts, |it| it.1.expires.0.cast_signed()))
            .bind(column(&puts, |it| it.2.namespace.0.cast_signed()))
            .bind(column(&puts, |it| ordered(it.2.position)))
            .bind(column(&puts, |it| it.2.scope.map(u64::cast_signed)))
            .bind(column(&puts, |it| it.2.file.cast_signed()))
            .bind(column(&puts, |it| it.2.record.as_deref()))
            .bind(column(&puts, |it| it.2.result.as_deref()));
        insert.execute(db).await?;
    }
    Ok(())
}

/// Deletes the oldest of the rows and results that have expired by `now`.
async fn sweep(db: &mut PgConnection, now: LogTime) -> Result<WriteOutcome, Error> {
    let sql = "SELECT due FROM tenure_records WHERE due <= $1 ORDER BY due LIMIT $2";
    let due: Vec<i64> = query_scalar(sql).bind(now.0.cast_signed()).bind(SWEEP_ROWS).fetch_all(&mut *db).await?;
    // The lower bound skips the index entries that wait for vacuum.
    if let (Some(first), Some(last)) = (due.first(), due.last()) {
        for sql in [
            "DELETE FROM tenure_records WHERE due BETWEEN $1 AND $2 AND expires <= $3",
            "UPDATE tenure_records SET result = NULL, due = expires WHERE due BETWEEN $1 AND $2 AND expires > $3",
        ] {
            query(sql).bind(first).bind(last).bind(now.0.cast_signed()).execute(&mut *db).await?;
        }
    }
    Ok(if due.len() as i64 == SWEEP_ROWS { WriteOutcome::MoreExpired } else { WriteOutcome::Written })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_url_shows_its_password() {
        let store = PostgresStore::new("postgres://app:s3cret@db:6432/keys?sslmode=verify-full").unwrap();
        assert_eq!(format!("{store:?}"), "db:6432/keys");
        for url in [
            "mysql://app:s3cret@db/keys",
            "host=db password=s3cret",
            "postgres:app:s3cret",
            "postgres://app:12/s3cret@db/keys",
            "postgres://app:12#s3cret@db/keys",
            "postgres://app:12?s3cret@db/keys",
            "postgres://app:s3cret@a,b/keys",
            "postgres://db/keys?pasword=s3cret",
            "postgres://db/keys?sslmode=s3cret",
        ] {
            assert!(!PostgresStore::new(url).unwrap_err().contains("s3cret"), "{url}");
        }
    }
}
