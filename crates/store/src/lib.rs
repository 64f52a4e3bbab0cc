//! The record store in PostgreSQL or Citus: one table of rows and marks, described in `tables.sql`.
//!
//! This crate decides nothing. It keeps the two promises that the state machine relies on:
//!
//! - A read returns a bucket's rows and its mark from one snapshot. Each read is one scan of the
//!   table, without a join, a union or a limit, so Citus sends one query to each shard.
//! - A write changes a bucket's rows and its mark together, and only if the mark is as expected.
//!
//! `tests/faults/store` tests it with real servers. `docs/design/records.md` has the reasons.
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod connection;
mod pool;
mod settings;
mod tls;

use std::collections::BTreeSet;
use std::fmt;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::TryFutureExt as _;
use futures_util::future::BoxFuture;
use tenure_machine::{
    BUCKETS, LogTime, Mark, NameHash, NamespaceId, RowContents, RowSlot, RowWrite, StoreBatch,
    StoreQuery, StoreRows, StoredRow, bucket_of,
};
use tenure_runtime::record_store::{StoreBackend, WriteOutcome};
use tokio_postgres::Row;

use crate::connection::{Connection, Error, query};
use crate::pool::Pool;
use crate::settings::Settings;
pub use crate::settings::password_from_file;

/// The version of `tables.sql`.
const VERSION: i32 = 1;
/// About how many expired rows one transaction handles: more than twice what it can add, because
/// a result and its key may expire separately.
const SWEEP_ROWS: i64 = 20_000;
const SELECT_SLOTS: &str = "SELECT name, slot FROM tenure_records WHERE name = ANY($1)";

/// How much of a row a lookup by name reads.
#[derive(Clone, Copy)]
enum Columns {
    Slot,
    All,
}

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

    /// Reads the rows that a query asks for, together with their marks.
    async fn select(&self, db: &mut Connection, wanted: &StoreQuery) -> Result<Vec<Row>, Error> {
        match wanted {
            StoreQuery::Marks => {
                let has_tables = self.check_tables(db).await?;
                if !has_tables {
                    return Ok(Vec::new());
                }
                query(SELECT_SLOTS).bind(all_marks()).fetch_all(db).await
            }
            StoreQuery::Slots(names) => self.select_names(db, names, Columns::Slot).await,
            StoreQuery::Records(names) => self.select_names(db, names, Columns::All).await,
            StoreQuery::Positions { namespace, ranges, limit } => {
                select_page(db, *namespace, ranges, *limit).await
            }
            StoreQuery::NextFile { namespace, scope, files } => {
                select_next_file(db, *namespace, *scope, files).await
            }
        }
    }

    /// Reads the rows with these names, and the marks of their buckets. A mark says how far its
    /// bucket is complete, and is a row whose name is the bucket's number.
    async fn select_names(
        &self,
        db: &mut Connection,
        names: &[NameHash],
        columns: Columns,
    ) -> Result<Vec<Row>, Error> {
        let buckets: BTreeSet<u8> = names.iter().map(bucket_of).collect();
        let marks = buckets.iter().map(|bucket| vec![*bucket]);
        let names: Vec<Vec<u8>> = marks.chain(names.iter().map(|name| name.to_vec())).collect();

        // Citus needs the buckets to skip shards. Plain PostgreSQL is not given that condition,
        // because it might search for each pair of name and bucket.
        let has_citus = self.has_citus.load(Ordering::Relaxed);
        let sql = match columns {
            Columns::Slot if has_citus => {
                "SELECT name, slot FROM tenure_records WHERE name = ANY($1) AND bucket = ANY($2)"
            }
            Columns::Slot => return query(SELECT_SLOTS).bind(names).fetch_all(db).await,
            Columns::All if has_citus => {
                "SELECT name, slot, position, file, record, result FROM tenure_records \
                WHERE name = ANY($1) AND bucket = ANY($2)"
            }
            Columns::All => {
                "SELECT name, slot, position, file, record, result FROM tenure_records \
                WHERE name = ANY($1)"
            }
        };
        let buckets: Vec<_> = buckets.into_iter().map(i16::from).collect();
        query(sql).bind(names).bind(buckets).fetch_all(db).await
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

/// The names of all marks. A mark is a row whose name is one byte: its bucket.
fn all_marks() -> Vec<Vec<u8>> {
    (0..BUCKETS).map(|bucket| vec![bucket]).collect()
}

/// Reads one page of a listing: the first `limit` rows in these ranges of positions. Also reads the
/// mark of each bucket, a row that says how far the bucket is complete.
async fn select_page(
    db: &mut Connection,
    namespace: NamespaceId,
    ranges: &[RangeInclusive<u64>],
    limit: usize,
) -> Result<Vec<Row>, Error> {
    let namespace = namespace.0.cast_signed();

    // Rows and marks must come from one scan, which cannot have a limit. So first find where the
    // page ends.
    let mut bounds = Vec::new();
    let mut remaining = limit;
    for range in ranges {
        let start = ordered(*range.start());
        let end = ordered(*range.end());
        let sql = "SELECT position FROM tenure_records \
            WHERE position BETWEEN $1 AND $2 AND namespace = $3 ORDER BY position LIMIT $4";
        let find = query(sql).bind(start).bind(end).bind(namespace).bind(remaining as i64);
        let positions = find.fetch_numbers(db).await?;

        remaining -= positions.len();
        if remaining == 0 {
            bounds.push((start, positions.last().copied().unwrap_or(end)));
            break;
        }
        bounds.push((start, end));
    }

    // Read those rows again, together with the marks. Each range adds two parameters, from $3 on.
    let mut sql =
        "SELECT name, slot, position, file, record FROM tenure_records WHERE name = ANY($1)"
            .to_owned();
    for start in (3..).step_by(2).take(bounds.len()) {
        sql += &format!(" OR position BETWEEN ${start} AND ${} AND namespace = $2", start + 1);
    }
    let mut select = query(&sql).bind(all_marks()).bind(namespace);
    for (start, end) in bounds {
        select = select.bind(start).bind(end);
    }
    let rows = select.fetch_all(db).await?;

    // A full page that has lost a row meanwhile would look like the last one. A response without
    // marks makes the caller read it again.
    let has_lost_rows = remaining == 0 && rows.len() < limit + usize::from(BUCKETS);
    Ok(if has_lost_rows { Vec::new() } else { rows })
}

/// Finds the first of `files` that has rows with this scope, or with any scope. Reads those rows,
/// and all marks.
async fn select_next_file(
    db: &mut Connection,
    namespace: NamespaceId,
    scope: Option<u64>,
    files: &RangeInclusive<u64>,
) -> Result<Vec<Row>, Error> {
    let namespace = namespace.0.cast_signed();
    let scope = scope.map(u64::cast_signed);

    let sql = if scope.is_some() {
        "SELECT min(file) FROM tenure_records \
        WHERE namespace = $1 AND file BETWEEN $2 AND $3 AND scope = $4"
    } else {
        "SELECT min(file) FROM tenure_records \
        WHERE namespace = $1 AND file BETWEEN $2 AND $3 AND scope IS NOT NULL"
    };
    let find = query(sql)
        .bind(namespace)
        .bind(files.start().cast_signed())
        .bind(files.end().cast_signed())
        .bind(scope);
    let file: Option<i64> = find.fetch_one(db).await?.try_get(0)?;

    // If there is no such file, only the marks match.
    let sql = if scope.is_some() {
        "SELECT name, slot, position, file, record FROM tenure_records \
        WHERE namespace = $1 AND file = $2 AND scope = $4 OR name = ANY($3)"
    } else {
        "SELECT name, slot, position, file, record FROM tenure_records \
        WHERE namespace = $1 AND file = $2 AND scope IS NOT NULL OR name = ANY($3)"
    };
    query(sql).bind(namespace).bind(file).bind(all_marks()).bind(scope).fetch_all(db).await
}

/// Maps a position to a `bigint` with the same order.
fn ordered(position: u64) -> i64 {
    position.cast_signed() ^ i64::MIN
}

/// The inverse of [`ordered`].
fn position_of(ordered: i64) -> u64 {
    (ordered ^ i64::MIN).cast_unsigned()
}

/// Separates the rows of a read into marks and records.
fn decode(rows: &[Row]) -> Result<StoreRows, Error> {
    // All reads select their columns in this order, but some stop after the slot or the record.
    const NAME: usize = 0;
    const SLOT: usize = 1;
    const POSITION: usize = 2;
    const FILE: usize = 3;
    const RECORD: usize = 4;
    const RESULT: usize = 5;

    let mut response = StoreRows::default();
    let damaged =
        || Error::Unusable("it has a row that is damaged, or from a newer release".to_owned());
    for row in rows {
        let name: &[u8] = row.try_get(NAME)?;
        let slot: &[u8] = row.try_get(SLOT)?;

        // The name of a mark is its bucket.
        if let [bucket @ 0..BUCKETS] = name {
            response.marks.insert(*bucket, Mark::decode(slot).ok_or_else(damaged)?);
            continue;
        }

        let mut stored = StoredRow {
            name: name.try_into().map_err(|_| damaged())?,
            slot: slot.to_vec(),
            ..StoredRow::default()
        };
        if row.len() > POSITION {
            stored.position = position_of(row.try_get(POSITION)?);
            stored.file = row.try_get::<_, i64>(FILE)?.cast_unsigned();
            stored.record = row.try_get(RECORD)?;
        }
        if row.len() > RESULT {
            stored.result = row.try_get(RESULT)?;
        }
        response.rows.insert(stored.name, stored);
    }
    Ok(response)
}

/// One column of a statement that takes its rows as arrays.
fn column<'a, R, T>(rows: &'a [R], value: impl Fn(&'a R) -> T) -> Vec<T> {
    rows.iter().map(value).collect()
}

/// Advances the marks, which say how far each bucket is complete, with a compare-and-swap. Returns
/// whether all marks had their expected old values. Their row locks then keep other writers out.
async fn move_marks(db: &mut Connection, batch: &StoreBatch) -> Result<bool, Error> {
    let (existing, new): (Vec<_>, Vec<_>) =
        batch.marks.iter().partition(|(_, (old, _))| old.is_some());

    // The parameters are arrays of buckets, names, new marks and old marks. Without `coalesce`,
    // Citus 13.2 crashes.
    let update = "UPDATE tenure_records SET slot = coalesce($3[array_position($1, bucket)], slot) \
        WHERE name = ANY($2) AND slot = $4[array_position($1, bucket)]";
    let insert = "INSERT INTO tenure_records (bucket, name, slot) SELECT * FROM unnest($1, $2, $3) \
        ON CONFLICT DO NOTHING";

    // Both statements skip a mark that is not as expected, so the count of rows reveals it.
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

/// Writes the rows of a batch, with one statement for each kind of write.
async fn write_rows(db: &mut Connection, batch: &StoreBatch) -> Result<(), Error> {
    let mut puts = Vec::new();
    let mut updates = Vec::new();
    let mut deletes = Vec::new();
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
        update_slots(db, &updates).await?;
    }
    if !puts.is_empty() {
        put_rows(db, &mut puts).await?;
    }
    Ok(())
}

/// When [`sweep`] must next visit a row: to remove its result, or else to delete it.
fn due(slot: &RowSlot) -> i64 {
    slot.result_expires.unwrap_or(slot.expires).0.cast_signed()
}

/// Replaces the slots of existing rows, and removes the results that they must no longer have.
async fn update_slots(db: &mut Connection, rows: &[(&NameHash, &RowSlot)]) -> Result<(), Error> {
    let sql = "UPDATE tenure_records AS old \
        SET slot = new.slot, due = new.due, expires = new.expires, \
            result = CASE WHEN has_result THEN result END \
        FROM (SELECT unnest($1), unnest($2), unnest($3), unnest($4), unnest($5)) \
            AS new (name, slot, due, expires, has_result) \
        WHERE old.name = new.name AND old.name = ANY($1)";
    let update = query(sql)
        .bind(column(rows, |(name, _)| &name[..]))
        .bind(column(rows, |(_, slot)| &slot.encoded[..]))
        .bind(column(rows, |(_, slot)| due(slot)))
        .bind(column(rows, |(_, slot)| slot.expires.0.cast_signed()))
        .bind(column(rows, |(_, slot)| slot.result_expires.is_some()));
    update.execute(db).await?;
    Ok(())
}

/// Creates or replaces whole rows.
async fn put_rows(
    db: &mut Connection,
    rows: &mut [(&NameHash, &RowSlot, &RowContents)],
) -> Result<(), Error> {
    // In this order, rows that expire together share their pages, and the indexes grow at their
    // ends.
    rows.sort_by_key(|(_, slot, contents)| (contents.file, due(slot)));

    // If a file is copied again after it was damaged, the old row has the last copy of its record.
    // So a missing record does not overwrite one from the same file.
    let sql = "INSERT INTO tenure_records AS old \
            (bucket, name, slot, due, expires, namespace, position, scope, file, record, result) \
        SELECT unnest($1), unnest($2), unnest($3), unnest($4), unnest($5), unnest($6), \
            unnest($7), unnest($8), unnest($9), unnest($10), unnest($11) \
        ON CONFLICT (name, bucket) DO UPDATE SET \
            slot = excluded.slot, due = excluded.due, expires = excluded.expires, \
            scope = coalesce(excluded.scope, old.scope), \
            file = excluded.file, \
            record = CASE WHEN excluded.record IS NULL AND old.file = excluded.file \
                THEN old.record ELSE excluded.record END, \
            result = CASE WHEN excluded.record IS NULL AND old.file = excluded.file \
                THEN old.result ELSE excluded.result END";
    let insert = query(sql)
        .bind(column(rows, |(name, ..)| i16::from(bucket_of(name))))
        .bind(column(rows, |(name, ..)| &name[..]))
        .bind(column(rows, |(_, slot, _)| &slot.encoded[..]))
        .bind(column(rows, |(_, slot, _)| due(slot)))
        .bind(column(rows, |(_, slot, _)| slot.expires.0.cast_signed()))
        .bind(column(rows, |(.., contents)| contents.namespace.0.cast_signed()))
        .bind(column(rows, |(.., contents)| ordered(contents.position)))
        .bind(column(rows, |(.., contents)| contents.scope.map(u64::cast_signed)))
        .bind(column(rows, |(.., contents)| contents.file.cast_signed()))
        .bind(column(rows, |(.., contents)| contents.record.as_deref()))
        .bind(column(rows, |(.., contents)| contents.result.as_deref()));
    insert.execute(db).await?;
    Ok(())
}

/// Deletes the oldest of the rows and results that have expired by `now`.
async fn sweep(db: &mut Connection, now: LogTime) -> Result<WriteOutcome, Error> {
    let sql = "SELECT due FROM tenure_records WHERE due <= $1 ORDER BY due LIMIT $2";
    let due = query(sql).bind(now.0.cast_signed()).bind(SWEEP_ROWS).fetch_numbers(db).await?;

    // The lower bound skips the index entries that wait for vacuum.
    if let Some(first) = due.first()
        && let Some(last) = due.last()
    {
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
