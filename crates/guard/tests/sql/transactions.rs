//! Transactions that have ended or read old data without the program noticing.

use std::time::Duration;

use sqlx::Row as _;
use tenure_guard::{Error, Token, Tx};

use crate::servers::{TestDatabase, TestDialect, home, pgbouncer, pool, statement};
use crate::{LIMIT, has_time_limits, tests};

tests! {
    an_ignored_error_makes_the_commit_fail: postgres mysql;
    a_cancelled_begin_leaves_a_sound_connection: postgres mysql sqlite;
    after_a_lock_timeout_the_write_checks_the_fence_again: postgres mysql;
    a_key_that_is_rolled_back_is_free: postgres mysql sqlite;
    after_the_fence_reads_see_what_the_last_holder_wrote: postgres mysql;
    deadlocked_fences_report_a_retryable_error: postgres mysql;
    names_that_differ_in_one_byte_are_different: postgres mysql sqlite;
    a_request_runs_once_and_its_response_is_replayed: postgres mysql sqlite;
    a_key_that_is_deleted_meanwhile_is_new: postgres;
    clients_share_one_connection_of_pgbouncer: pgbouncer;
    keys_do_not_depend_on_the_system: postgres;
    what_was_committed_survives_a_power_cut: sqlite;
    one_token_passes_its_fence_in_many_transactions: postgres mysql sqlite;
}

/// A test database with a `stock` table that holds a single number.
async fn stock<DB: TestDialect>() -> TestDatabase<DB> {
    let home = home::<DB>().await;
    let mut line = home.connect().await;
    line.run("create table stock (id int primary key, left_over int)").await;
    line.run("insert into stock values (7, 5)").await;
    line.run("insert into stock values (8, 5)").await;
    home
}

const LEFT: &str = "select cast(left_over as char(1)) from stock where id = 7";

async fn an_ignored_error_makes_the_commit_fail<DB: TestDialect>() {
    let home = stock::<DB>().await;
    let mut tx = Tx::begin(&home.pool).await.unwrap();
    assert!(tx.once("job").await.unwrap());
    if DB::KIND == "postgres" {
        DB::execute(&mut tx, "select 1 / 0", &[]).await.unwrap_err();
    } else {
        // Cause a deadlock. The database aborts `tx`, because the other transaction has changed
        // more rows.
        let mut other = home.connect().await;
        DB::execute(&mut tx, "update stock set left_over = 4 where id = 7", &[]).await.unwrap();
        other.run("create table many (id int)").await;
        other.run("begin").await;
        other.run("insert into many values (1), (2), (3), (4), (5), (6), (7), (8), (9)").await;
        other.run("update stock set left_over = 3 where id = 8").await;
        let crossing = tokio::spawn(async move {
            other.run("update stock set left_over = 3 where id = 7").await;
            other.run("rollback").await;
        });
        DB::execute(&mut tx, "update stock set left_over = 4 where id = 8", &[]).await.unwrap_err();
        crossing.await.unwrap();
    }
    // A plain SQL `commit` would report success although the transaction was rolled back, and the
    // job would be acknowledged.
    let done = tx.commit().await;
    assert!(matches!(done, Err(Error::Ended(_))), "{done:?}");
    let mut again = Tx::begin(&home.pool).await.unwrap();
    assert!(again.once("job").await.unwrap(), "the job comes again, and is done then");
}

async fn a_cancelled_begin_leaves_a_sound_connection<DB: TestDialect>() {
    let home = stock::<DB>().await;
    let one =
        sqlx::pool::PoolOptions::<DB>::new().max_connections(1).connect(&home.url).await.unwrap();
    let mut witness = home.connect().await;
    for number in 0..40 {
        // Cancel the call at a different point each time.
        let _ = tokio::time::timeout(Duration::from_micros(number * 20), Tx::begin(&one)).await;
        let mut connection = one.acquire().await.unwrap();
        let write =
            format!("insert into tenure_once (idempotency_key) values ('m{number}')").leak();
        DB::execute(&mut connection, write, &[]).await.unwrap();
        let seen = witness
            .query_column(&format!(
                "select 'yes' from tenure_once where idempotency_key = 'm{number}'"
            ))
            .await;
        assert_eq!(seen, ["yes"], "write {number} hangs in the transaction of another");
    }
}

async fn after_a_lock_timeout_the_write_checks_the_fence_again<DB: TestDialect>() {
    let home = stock::<DB>().await;
    let [fence, write] = ["fence", "write"].map(|name| statement(DB::PACK, name));
    let (mut old, mut new) = (home.connect().await, home.connect().await);
    old.run(&fence.replace("34", "33")).await;
    old.run(if DB::KIND == "mysql" {
        "set innodb_lock_wait_timeout = 1"
    } else {
        "set lock_timeout = '1s'"
    })
    .await;
    new.run("begin").await;
    new.run(&fence).await;
    old.run("begin").await;
    old.try_run(&fence.replace("34", "33")).await.unwrap_err();
    new.run("commit").await;
    // PostgreSQL refuses all further statements. MySQL continues with the rest of the transaction.
    let _ = old.try_run(&write.replace("34", "33")).await;
    old.run("commit").await;
    assert_eq!(new.query_column(LEFT).await, ["5"]);
}

async fn a_key_that_is_rolled_back_is_free<DB: TestDialect>() {
    let home = home::<DB>().await;
    for commits in [false, true] {
        let key = format!("job {commits}");
        let mut first = Tx::begin(&home.pool).await.unwrap();
        assert!(first.once(&key).await.unwrap());
        let second = tokio::spawn({
            let (pool, key) = (home.pool.clone(), key.clone());
            async move {
                let mut second = Tx::begin(&pool).await?;
                let is_first = second.once(&key).await?;
                second.commit().await.map(|()| is_first)
            }
        });
        home.await_blocked().await;
        assert!(!second.is_finished(), "it must not decide before the first has");
        if commits {
            first.commit().await.unwrap()
        } else {
            first.rollback().await.unwrap()
        }
        assert_eq!(second.await.unwrap().unwrap(), !commits);
    }
}

async fn after_the_fence_reads_see_what_the_last_holder_wrote<DB: TestDialect>() {
    let home = stock::<DB>().await;
    let mut last = home.connect().await;
    let fence = |token: u64| match DB::KIND {
        "mysql" => format!("call tenure_fence('r', {token}, null, null)"),
        _ => format!("select tenure_fence('r', {token})"),
    };
    last.run(&fence(33)).await;
    for isolation in ["repeatable read", "read committed"] {
        let mut next = home.connect().await;
        next.run(&if DB::KIND == "mysql" {
            format!("set transaction isolation level {isolation}; begin")
        } else {
            format!("begin isolation level {isolation}")
        })
        .await;
        let before = next.query_column(LEFT).await;
        last.run("begin").await;
        last.run(&fence(33)).await;
        last.run("update stock set left_over = left_over - 1 where id = 7").await;
        last.run("commit").await;
        match next.try_run(&fence(33)).await {
            Ok(_) => {
                assert_ne!(next.query_column(LEFT).await, before, "{isolation}: it read old data")
            }
            Err(error) => {
                assert_eq!(isolation, "repeatable read", "{error}");
                // The error must not be TN001, which means a stale token.
                assert!(DB::KIND == "postgres" || error.contains("40001"), "{error}");
            }
        }
    }
    // Even if a `Tx` has read before its fence check, it then sees the previous lock holder's write
    // without a retry.
    let mut tx = Tx::begin(&home.pool).await.unwrap();
    let before = DB::fetch(&mut tx, LEFT, &[]).await.unwrap();
    last.run("update stock set left_over = left_over - 1 where id = 7").await;
    let mut tx = tx.fence("r", Token::new(34)).await.unwrap();
    assert_ne!(DB::fetch(&mut tx, LEFT, &[]).await.unwrap(), before);
}

/// A deadlock aborts one of two transactions. Its token is not stale, so it must start over.
async fn deadlocked_fences_report_a_retryable_error<DB: TestDialect>() {
    let home = home::<DB>().await;
    let fence = async |tx: Tx<DB>, name| tx.fence(name, Token::new(1)).await;
    let one = fence(Tx::begin(&home.pool).await.unwrap(), "a").await.unwrap();
    let two = fence(Tx::begin(&home.pool).await.unwrap(), "b").await.unwrap();
    let both = tokio::join!(fence(one, "b"), fence(two, "a"));
    assert!(
        matches!(both, (Ok(_), Err(Error::Retry(_))) | (Err(Error::Retry(_)), Ok(_))),
        "{both:?}"
    );
}

async fn names_that_differ_in_one_byte_are_different<DB: TestDialect>() {
    let home = home::<DB>().await;
    let mut tx = Tx::begin(&home.pool).await.unwrap();
    let long = "x".repeat(1_023);
    for name in [
        "Order-1",
        "order-1",
        "order-1 ",
        "Örder-1",
        "O\u{308}rder-1",
        &format!("{long}a"),
        &format!("{long}b"),
    ] {
        assert!(tx.once(name).await.unwrap(), "{name:?} is new");
        assert!(!tx.once(name).await.unwrap());
    }
    assert!(
        matches!(tx.once(&"x".repeat(1_025)).await, Err(Error::Invalid(_))),
        "a database may cut it off"
    );
    tx.commit().await.unwrap();
    let mut line = home.connect().await;
    let once = statement(DB::PACK, "once");
    for name in ["Mail-1", "mail-1", "mail-1 "] {
        assert_eq!(line.run(&once.replace("welcome/42", name)).await, 1);
        assert!(!matches!(line.try_run(&once.replace("welcome/42", name)).await, Ok(1)));
    }
    // Without strict mode, MySQL truncates long values.
    if DB::KIND == "mysql" {
        line.run("set sql_mode = ''").await;
    }
    for last in ["a", "b"] {
        assert_eq!(line.run(&once.replace("welcome/42", &format!("{long}{long}{last}"))).await, 1);
        if DB::KIND == "mysql" {
            let longer = once.replace("welcome/42", &format!("{long}{long}{long}{long}{last}"));
            let refused = line.try_run(&longer).await.unwrap_err();
            assert!(refused.contains("tenure_key_is_too_long"), "{refused}");
        }
    }
    if DB::KIND == "mysql" {
        // Names and numbers that a procedure call would truncate are refused too.
        for (values, refusal) in [
            ("repeat('r', 4000), 1, null, null", "tenure_resource_is_too_long"),
            ("'r', 99999999999999999999, null, null", "tenure_token_is_too_large"),
            ("'r', 1, 99999999999999999999, null", "tenure_operation_is_too_large"),
            ("'r', 1, null, repeat('i', 99)", "tenure_issuer_is_empty_or_too_long"),
        ] {
            let refused = line.try_run(&format!("call tenure_fence({values})")).await.unwrap_err();
            assert!(refused.contains(refusal), "{refused}");
        }
    }
}

async fn a_request_runs_once_and_its_response_is_replayed<DB: TestDialect>() {
    let home = home::<DB>().await;
    let ask = async |request: &str| -> Result<Option<String>, Error> {
        let mut tx = Tx::begin(&home.pool).await?;
        let stored = tx.idem("order-17", request).await?;
        if stored.is_none() {
            tx.store_response("order-17", "paid ✓").await?;
        }
        tx.commit().await.map(|()| stored)
    };
    // Concurrent calls: one of them does the work, and the others get its response.
    let (a, b, c, d) =
        tokio::join!(ask("amount=5"), ask("amount=5"), ask("amount=5"), ask("amount=5"));
    let mut responses: Vec<_> = [a, b, c, d].into_iter().map(Result::unwrap).collect();
    responses.sort();
    let paid = || Some("paid ✓".to_owned());
    assert_eq!(responses, [None, paid(), paid(), paid()]);
    assert!(matches!(ask("amount=6").await, Err(Error::Mismatch(_))));
    // The pack's plain SQL statements must behave like `Tx::idem`.
    let mut line = home.connect().await;
    let [idem, store_sql, replay] =
        ["idem", "answer", "replay"].map(|name| statement(DB::PACK, name).replace("17", "18"));
    assert_eq!(line.run(&idem).await, 1);
    assert_eq!(line.run(&store_sql).await, 1);
    assert!(!matches!(line.try_run(&idem).await, Ok(1)));
    assert_eq!(line.query_column(&replay).await, ["amount=5"]);
}

/// An old key may be deleted at the moment when it is used again.
async fn a_key_that_is_deleted_meanwhile_is_new<DB: TestDialect>() {
    let home = home::<DB>().await;
    let mut line = home.connect().await;
    // Delete the key after the insert has found it.
    line.run(
        "create function sweep() returns trigger language plpgsql as
         $$ begin delete from tenure_idem where done_at < '2002-01-01'; return null; end $$",
    )
    .await;
    line.run("create trigger sweep after insert on tenure_idem execute function sweep()").await;
    for by_helper in [false, true] {
        line.run("alter table tenure_idem disable trigger sweep").await;
        line.run(
            "insert into tenure_idem (idem_key, request, done_at) values ('order-17', 'a', \
            '2001-01-01')",
        )
        .await;
        line.run("alter table tenure_idem enable trigger sweep").await;
        if by_helper {
            let mut tx = Tx::begin(&home.pool).await.unwrap();
            assert_eq!(tx.idem("order-17", "a").await.unwrap(), None);
            tx.commit().await.unwrap();
        } else {
            assert_eq!(line.query_column("select tenure_idem('order-17', 'a')").await, [""]);
        }
        assert_eq!(line.run("delete from tenure_idem").await, 1, "two would do the work");
    }
}

async fn clients_share_one_connection_of_pgbouncer<DB: TestDialect>() {
    let home = home::<DB>().await;
    let (_bouncer, url) = pgbouncer(&home.url);
    let options =
        || url.parse::<sqlx::postgres::PgConnectOptions>().unwrap().extra_float_digits(None);
    let client = async |number: i64| {
        let pool = sqlx::pool::PoolOptions::<sqlx::Postgres>::new()
            .max_connections(1)
            .acquire_timeout(LIMIT);
        let pool = pool.connect_with(options()).await.unwrap();
        for round in 0..50 {
            let mut tx = Tx::begin(&pool)
                .await
                .unwrap()
                .fence(&format!("r{number}"), Token::new(1))
                .await
                .unwrap();
            assert!(tx.once(&format!("{number}/{round}")).await.unwrap());
            tx.add_to_outbox("mail", "to=ada").await.unwrap();
            tx.commit().await.unwrap();
        }
        pool
    };
    let (one, _two) = tokio::join!(client(1), client(2));
    // The settings of a transaction do not affect the next client.
    let row = sqlx::raw_sql("show lock_timeout").fetch_one(&one).await.unwrap();
    assert_eq!(row.get::<String, _>(0), "0");
}

async fn keys_do_not_depend_on_the_system<DB: TestDialect>() {
    let mut line = home::<DB>().await.connect().await;
    // Check the collation of every indexed text column.
    let collations = "select distinct cast(c.collname as text) from pg_index i
        join pg_class t on t.oid = i.indrelid and t.relname like 'tenure%'
        join pg_attribute a on a.attrelid = i.indexrelid join pg_collation c on c.oid = \
a.attcollation";
    assert_eq!(line.query_column(collations).await, ["C"]);
}

async fn what_was_committed_survives_a_power_cut<DB: TestDialect>() {
    let home = home::<DB>().await;
    let mut line = home.connect().await;
    line.run("pragma journal_mode = wal").await;
    let options = home.url.parse::<sqlx::sqlite::SqliteConnectOptions>().unwrap();
    let options = options.synchronous(sqlx::sqlite::SqliteSynchronous::Normal);
    let pool = sqlx::SqlitePool::connect_with(options).await.unwrap();
    let mut tx = Tx::begin(&pool).await.unwrap();
    let row = sqlx::query("pragma synchronous").fetch_one(&mut *tx).await.unwrap();
    assert_eq!(row.get::<i64, _>(0), 2, "full");
}

/// Prints how much time the fence adds to a transaction. Only a benchmark run checks it.
async fn one_token_passes_its_fence_in_many_transactions<DB: TestDialect>() {
    let home = stock::<DB>().await;
    let pool = pool::<DB>(&home.url).await;
    let transaction = async |fenced: bool| {
        let mut tx = Tx::begin(&pool).await.unwrap();
        if fenced {
            tx = tx.fence("r", Token::new(34)).await.unwrap();
        }
        DB::execute(&mut tx, "update stock set left_over = left_over + 1 where id = 7", &[])
            .await
            .unwrap();
        tx.commit().await.unwrap();
    };
    let mut times = [Vec::new(), Vec::new()];
    let rounds = if has_time_limits() { 300 } else { 20 };
    for _ in 0..rounds {
        for (fenced, times) in [false, true].into_iter().zip(&mut times) {
            let began = std::time::Instant::now();
            transaction(fenced).await;
            times.push(began.elapsed());
        }
    }
    let [without, with] = times.map(|mut times| {
        times.sort();
        times[times.len() / 2]
    });
    println!("{}: a transaction takes {without:?}, with a fence {with:?}", DB::KIND);
    let left = home
        .connect()
        .await
        .query_column("select cast(left_over as char(3)) from stock where id = 7")
        .await;
    assert_eq!(left, [(5 + 2 * rounds).to_string()]);
    if has_time_limits() {
        assert!(with < without + Duration::from_millis(50));
    }
}
