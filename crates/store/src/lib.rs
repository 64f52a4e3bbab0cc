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

mod connection;
mod pool;
mod settings;
mod tls;

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::TryFutureExt as _;
use futures_util::future::BoxFuture;
use tenure_machine::{
    BUCKETS, LogTime, Mark, RowSlot, RowWrite, StoreBatch, StoreQuery, StoreRows, StoredRow,
    bucket_of,
};
use tenure_runtime::record_store::{StoreBackend, WriteOutcome};
use tokio_postgres::Row;

use crate::connection::{Connection, Error, query};
use crate::pool::Pool;
use crate::settings::Settings;

/// The version of `tables.sql`.
const VERSION: i32 = 1;
/// About how many expired rows one transaction handles: more than twice what it can add, because
/// a result and its key may expire separately.
const SWEEP_ROWS: i64 = 20_000;

pub struct PostgresStore {
    pool: Arc<Pool>,
    has_citus: AtomicBool,
}

impl fmt::Debug for PostgresStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.location())
    }
}

impl PostgresStore {
    /// Reads a `postgres://` URL, without connecting. `PGPASSWORD`, the other variables of libpq
    /// and `~/.pgpass` supply what it leaves out.
    ///
    /// # Errors
    /// The message never quotes the URL.
    pub fn new(url: &str) -> Result<Self, String> {
        let settings = Settings::new(url, |name| std::env::var(name).ok())?;
        Ok(Self { pool: Pool::new(settings), has_citus: AtomicBool::new(false) })
    }

    /// Whether the tables exist. Refuses those of another version, or of an unfinished restore.
    async fn check_tables(&self, db: &mut Connection) -> Result<bool, Error> {
        let sql = "SELECT to_regclass('tenure_records') IS NOT NULL, to_regclass('tenure_version') \
            IS NOT NULL, to_regclass('tenure_records_pkey') IS NOT NULL, EXISTS (SELECT FROM \
            pg_extension WHERE extname = 'citus')";
        let found = query(sql).fetch_one(db).await?;
        let has_records: bool = found.try_get(0)?;
        let has_version: bool = found.try_get(1)?;
        let has_key: bool = found.try_get(2)?;
        self.has_citus.store(found.try_get(3)?, Ordering::Relaxed);

        let mut version: Option<i32> = None;
        if has_version {
            version =
                query("SELECT max(version) FROM tenure_version").fetch_one(db).await?.try_get(0)?;
        }

        match version {
            Some(version) if version != VERSION => Err(Error::Unusable(format!(
                "its tables have version {version}, and this release supports only {VERSION}: run \
                 a newer release"
            ))),
            // A dump creates the primary key after the last row.
            version if has_records && (version.is_none() || !has_key) => Err(Error::Unusable(
                "its tables are incomplete: finish the restore of tenure_records and \
                 tenure_version"
                    .to_owned(),
            )),
            _ => Ok(has_records),
        }
    }

    async fn select(&self, db: &mut Connection, wanted: &StoreQuery) -> Result<Vec<Row>, Error> {
        const SLOTS: &str = "SELECT name, slot FROM tenure_records WHERE name = ANY($1)";
        let all_marks = || (0..BUCKETS).map(|bucket| vec![bucket]).collect::<Vec<_>>();
        let select = match wanted {
            StoreQuery::Marks if !self.check_tables(db).await? => return Ok(Vec::new()),
            StoreQuery::Marks => query(SLOTS).bind(all_marks()),
            StoreQuery::Slots(names) | StoreQuery::Records(names) => {
                let buckets: BTreeSet<u8> = names.iter().map(bucket_of).collect();
                let marks = buckets.iter().map(|bucket| vec![*bucket]);
                let names: Vec<Vec<u8>> =
                    marks.chain(names.iter().map(|name| name.to_vec())).collect();
                // Citus needs the buckets to skip shards. PostgreSQL might search for each pair.
                let sql = match (wanted, self.has_citus.load(Ordering::Relaxed)) {
                    (StoreQuery::Slots(_), false) => {
                        return query(SLOTS).bind(names).fetch_all(db).await;
                    }
                    (StoreQuery::Slots(_), true) => {
                        "SELECT name, slot FROM tenure_records WHERE name = ANY($1) AND bucket = \
                         ANY($2)"
                    }
                    (_, false) => {
                        "SELECT name, slot, position, file, record, result FROM tenure_records \
                         WHERE name = ANY($1)"
                    }
                    (_, true) => {
                        "SELECT name, slot, position, file, record, result FROM tenure_records \
                        WHERE name = ANY($1) AND bucket = ANY($2)"
                    }
                };
                query(sql)
                    .bind(names)
                    .bind(buckets.iter().map(|it| i16::from(*it)).collect::<Vec<_>>())
            }
            StoreQuery::Positions { namespace, ranges, limit } => {
                // A limit cannot share a scan with the marks. So this first finds where the page
                // ends, and the rows are read again together with the marks.
                let (mut bounds, mut left) = (Vec::new(), *limit);
                for range in ranges {
                    let (start, end) = (ordered(*range.start()), ordered(*range.end()));
                    let sql = "SELECT position FROM tenure_records WHERE position BETWEEN $1 AND \
                        $2 AND namespace = $3 ORDER BY position LIMIT $4";
                    let find = query(sql)
                        .bind(start)
                        .bind(end)
                        .bind(namespace.0.cast_signed())
                        .bind(left as i64);
                    let found = find.fetch_numbers(db).await?;
                    left -= found.len();
                    bounds
                        .push((start, found.last().copied().filter(|_| left == 0).unwrap_or(end)));
                    if left == 0 {
                        break;
                    }
                }

                let mut sql =
                    "SELECT name, slot, position, file, record FROM tenure_records WHERE name = \
                     ANY($1)"
                        .to_owned();
                for start in (3..).step_by(2).take(bounds.len()) {
                    sql += &format!(
                        " OR position BETWEEN ${start} AND ${} AND namespace = $2",
                        start + 1
                    );
                }
                let mut select = query(&sql).bind(all_marks()).bind(namespace.0.cast_signed());
                for (start, end) in bounds {
                    select = select.bind(start).bind(end);
                }
                let rows = select.fetch_all(db).await?;

                // A page that has lost a row meanwhile would look like the last one. Without marks,
                // it is read again.
                return Ok(if left == 0 && rows.len() < limit + usize::from(BUCKETS) {
                    Vec::new()
                } else {
                    rows
                });
            }
            StoreQuery::NextFile { namespace, scope, files } => {
                let (find, select) = match scope {
                    Some(_) => (
                        "SELECT min(file) FROM tenure_records WHERE namespace = $1 AND file \
                         BETWEEN $2 AND $3 AND scope = $4",
                        "SELECT name, slot, position, file, record FROM tenure_records \
                         WHERE namespace = $1 AND file = $2 AND scope = $4 OR name = ANY($3)",
                    ),
                    None => (
                        "SELECT min(file) FROM tenure_records WHERE namespace = $1 AND file \
                         BETWEEN $2 AND $3 AND scope IS NOT NULL",
                        "SELECT name, slot, position, file, record FROM tenure_records WHERE \
                         namespace = $1 AND file = $2 AND scope IS NOT NULL OR name = ANY($3)",
                    ),
                };
                let (namespace, scope) = (namespace.0.cast_signed(), scope.map(u64::cast_signed));
                let find = query(find)
                    .bind(namespace)
                    .bind(files.start().cast_signed())
                    .bind(files.end().cast_signed());
                let file: Option<i64> = find.bind(scope).fetch_one(db).await?.try_get(0)?;
                query(select).bind(namespace).bind(file).bind(all_marks()).bind(scope)
            }
        };
        select.fetch_all(db).await
    }

    /// After an error, the connection is closed, which rolls its transaction back.
    async fn apply(&self, db: &mut Connection, batch: &StoreBatch) -> Result<WriteOutcome, Error> {
        if batch.marks.values().any(|(old, _)| old.is_none()) && !self.check_tables(db).await? {
            db.run_script("BEGIN").await?;
            db.run_script(include_str!("tables.sql")).await?;
            if self.has_citus.load(Ordering::Relaxed) {
                db.run_script("SELECT create_distributed_table('tenure_records', 'bucket')")
                    .await?;
            }
            db.run_script("COMMIT").await?;
        }

        db.run_script("BEGIN").await?;
        if !move_marks(db, batch).await? {
            db.run_script("ROLLBACK").await?;
            return Ok(WriteOutcome::Conflict);
        }

        write_rows(db, batch).await?;
        let outcome = match batch.expired_by {
            Some(now) => sweep(db, now).await?,
            None => WriteOutcome::Written,
        };
        db.run_script("COMMIT").await?;
        Ok(outcome)
    }
}

impl StoreBackend for PostgresStore {
    fn location(&self) -> String {
        self.pool.location()
    }

    fn read<'a>(&'a self, query: &'a StoreQuery) -> BoxFuture<'a, Result<StoreRows, String>> {
        let reading = async move {
            let mut checkout = self.pool.checkout().await?;
            let rows = self.select(checkout.begin(), query).await;
            match checkout.finish(rows) {
                // The marks are only read if the table exists. For them, this error means that a
                // shard of Citus has just moved.
                Err(error) if error.is_missing_table() && *query != StoreQuery::Marks => {
                    Ok(StoreRows::default())
                }
                rows => decode(&rows?),
            }
        };
        Box::pin(reading.map_err(|error| error.to_string()))
    }

    fn write<'a>(&'a self, batch: &'a StoreBatch) -> BoxFuture<'a, Result<WriteOutcome, String>> {
        let writing = async move {
            let mut checkout = self.pool.checkout().await?;
            let outcome = self.apply(checkout.begin(), batch).await;
            checkout.finish(outcome)
        };
        Box::pin(writing.map_err(|error| error.to_string()))
    }
}

/// Maps a position to a `bigint` with the same order.
fn ordered(position: u64) -> i64 {
    position.cast_signed() ^ i64::MIN
}

fn decode(rows: &[Row]) -> Result<StoreRows, Error> {
    let mut found = StoreRows::default();
    let damaged =
        || Error::Unusable("it has a row that is damaged, or from a newer release".to_owned());
    for row in rows {
        let (name, slot): (&[u8], &[u8]) = (row.try_get(0)?, row.try_get(1)?);
        if let [bucket @ 0..BUCKETS] = name {
            found.marks.insert(*bucket, Mark::decode(slot).ok_or_else(damaged)?);
            continue;
        }
        let mut stored = StoredRow {
            name: name.try_into().map_err(|_| damaged())?,
            slot: slot.to_vec(),
            ..StoredRow::default()
        };
        if row.len() > 2 {
            stored.position = (row.try_get::<_, i64>(2)? ^ i64::MIN).cast_unsigned();
            (stored.file, stored.record) =
                (row.try_get::<_, i64>(3)?.cast_unsigned(), row.try_get(4)?);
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
async fn move_marks(db: &mut Connection, batch: &StoreBatch) -> Result<bool, Error> {
    let (existing, new): (Vec<_>, Vec<_>) =
        batch.marks.iter().partition(|(_, (old, _))| old.is_some());
    // Without `coalesce`, Citus 13.2 crashes.
    let update = "UPDATE tenure_records SET slot = coalesce($3[array_position($1, bucket)], slot) \
        WHERE name = ANY($2) AND slot = $4[array_position($1, bucket)]";
    let insert = "INSERT INTO tenure_records (bucket, name, slot) SELECT * FROM unnest($1, $2, $3) \
        ON CONFLICT DO NOTHING";
    let mut moved = 0;
    for (sql, marks) in [(update, existing), (insert, new)] {
        if !marks.is_empty() {
            let write = query(sql)
                .bind(column(&marks, |(bucket, _)| i16::from(**bucket)))
                .bind(column(&marks, |(bucket, _)| vec![**bucket]))
                .bind(column(&marks, |(_, (_, new))| new.encode()))
                .bind(column(&marks, |(_, (old, _))| old.as_ref().map(Mark::encode)));
            moved += write.execute(db).await?;
        }
    }
    Ok(moved == batch.marks.len() as u64)
}

async fn write_rows(db: &mut Connection, batch: &StoreBatch) -> Result<(), Error> {
    let due = |slot: &RowSlot| slot.result_expires.unwrap_or(slot.expires).0.cast_signed();
    let (mut puts, mut updates, mut deletes) = (Vec::new(), Vec::new(), Vec::new());
    for (name, write) in &batch.rows {
        match write {
            RowWrite::Put(slot, contents) => puts.push((name, slot, contents)),
            RowWrite::Update(slot) => updates.push((name, slot)),
            RowWrite::Delete => deletes.push(&name[..]),
        }
    }
    if !deletes.is_empty() {
        query("DELETE FROM tenure_records WHERE name = ANY($1)").bind(deletes).execute(db).await?;
    }
    if !updates.is_empty() {
        let sql = "UPDATE tenure_records AS old SET slot = new.slot, due = new.due, expires = \
            new.expires, result = CASE WHEN has_result THEN result END FROM (SELECT unnest($1), \
            unnest($2), unnest($3), unnest($4), unnest($5)) AS new (name, slot, due, expires, \
            has_result) WHERE old.name = new.name AND old.name = ANY($1)";
        let update = query(sql)
            .bind(column(&updates, |it| &it.0[..]))
            .bind(column(&updates, |it| &it.1.encoded[..]))
            .bind(column(&updates, |it| due(it.1)))
            .bind(column(&updates, |it| it.1.expires.0.cast_signed()))
            .bind(column(&updates, |it| it.1.result_expires.is_some()));
        update.execute(db).await?;
    }
    if !puts.is_empty() {
        // Rows that expire together then share their pages, and the indexes grow at their ends.
        puts.sort_by_key(|it| (it.2.file, due(it.1)));
        // If a file is copied again after it was damaged, the row has the last copy of its record.
        let sql = "INSERT INTO tenure_records AS old (bucket, name, slot, due, expires, namespace, \
            position, scope, file, record, result) SELECT unnest($1), unnest($2), unnest($3), \
            unnest($4), unnest($5), unnest($6), unnest($7), unnest($8), unnest($9), unnest($10), \
            unnest($11) ON CONFLICT (name, bucket) DO UPDATE SET slot = excluded.slot, due = \
            excluded.due, expires = excluded.expires, scope = coalesce(excluded.scope, old.scope), \
            file = excluded.file, record = CASE WHEN excluded.record IS NULL AND old.file = \
            excluded.file THEN old.record ELSE excluded.record END, result = CASE WHEN \
            excluded.record IS NULL AND old.file = excluded.file THEN old.result ELSE \
            excluded.result END";
        let insert = query(sql)
            .bind(column(&puts, |it| i16::from(bucket_of(it.0))))
            .bind(column(&puts, |it| &it.0[..]))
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
async fn sweep(db: &mut Connection, now: LogTime) -> Result<WriteOutcome, Error> {
    let sql = "SELECT due FROM tenure_records WHERE due <= $1 ORDER BY due LIMIT $2";
    let due = query(sql).bind(now.0.cast_signed()).bind(SWEEP_ROWS).fetch_numbers(db).await?;
    // The lower bound skips the index entries that wait for vacuum.
    if let (Some(first), Some(last)) = (due.first(), due.last()) {
        for sql in [
            "DELETE FROM tenure_records WHERE due BETWEEN $1 AND $2 AND expires <= $3",
            "UPDATE tenure_records SET result = NULL, due = expires WHERE due BETWEEN $1 AND $2 \
             AND expires > $3",
        ] {
            query(sql).bind(first).bind(last).bind(now.0.cast_signed()).execute(db).await?;
        }
    }
    Ok(if due.len() as i64 == SWEEP_ROWS {
        WriteOutcome::MoreExpired
    } else {
        WriteOutcome::Written
    })
}
