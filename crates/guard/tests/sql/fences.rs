//! A stale holder cannot write.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use tenure_guard::{Error, Token, Tx};
use tokio::task::JoinSet;

use crate::servers::{SqlConnection, TestDatabase, TestDialect, home, pool, statement};
use crate::worker::{Worker, pause_at};
use crate::{has_time_limits, tests, wait_for};

tests! {
    the_highest_token_wins: postgres mysql sqlite;
    a_worker_that_is_frozen_before_its_transaction_is_refused: postgres mysql sqlite;
    a_worker_that_is_frozen_in_its_transaction_is_named: postgres mysql sqlite;
    a_refusal_leaves_no_lock_and_no_write: postgres mysql sqlite;
    a_refusal_affects_only_its_own_job: postgres mysql sqlite;
    no_write_commits_after_a_fence_timed_out: postgres mysql;
    the_example_of_the_guide_waits_for_other_writers: sqlite;
    a_write_outside_the_transaction_checks_the_fence_itself: postgres mysql sqlite;
    rows_have_tokens_and_versions_of_their_own: postgres mysql sqlite;
    violations_are_counted_before_they_are_refused: postgres mysql sqlite;
    the_highest_token_is_never_lowered_or_deleted: postgres sqlite;
    the_reset_of_the_guide_admits_the_current_leader_only: postgres;
    the_script_of_the_guide_is_safe_in_a_shell_that_continues: sqlite;
    fences_without_a_transaction_never_go_back: postgres mysql sqlite;
    text_is_no_higher_than_a_number: sqlite;
    a_router_sends_the_guard_to_the_primary: postgres;
    a_check_that_is_switched_off_stops_stale_tokens_all_the_same: mysql sqlite;
}

/// The statements that check a fence. Their placeholders are the resource, the token, the operation
/// and the issuer.
fn fence_statements<DB: TestDialect>() -> Vec<String> {
    let plain = statement(DB::PACK, "fence");
    let call = match DB::KIND {
        "postgres" => Some("select tenure_fence('reports/nightly', 34, null, null)".to_owned()),
        "mysql" => Some("call tenure_fence('reports/nightly', 34, null, null)".to_owned()),
        _ => None,
    };
    [plain].into_iter().chain(call).collect()
}

fn with(fence_statement: &str, resource: &str, values: &str) -> String {
    fence_statement.replace("'reports/nightly', 34, null, null", &format!("'{resource}', {values}"))
}

async fn the_highest_token_wins<DB: TestDialect>() {
    let home = home::<DB>().await;
    let mut line = home.connect().await;
    let passes = [
        ("34, null, ''", false), // an unset variable is not an issuer
        ("34, null, null", true),
        ("34, null, null", true), // one holder may write several times
        ("33, null, null", false),
        ("35, 1, null", true),
        ("35, 2, null", true),
        ("35, 2, null", false),
        ("35, null, null", true),
        ("35, 1, null", false),
        ("36, 1, null", true), // a new holder starts counting again
        ("36, 2, null", true),
        ("36, 3, 'a'", true), // from now on it has an issuer
        ("37, null, null", false),
        ("37, null, 'b'", false),
        ("37, null, 'a'", true),
        ("36, null, 'a'", false),
    ];
    for (number, fence_statement) in fence_statements::<DB>().iter().enumerate() {
        let resource = format!("r{number}");
        for (values, expected) in passes {
            let done = line.try_run(&with(fence_statement, &resource, values)).await;
            assert_eq!(done.is_ok(), expected, "{values}: {done:?}\n{fence_statement}");
        }
        let highest = format!(
            "select cast(token as char(2)) from tenure_fence where resource = '{resource}'"
        );
        assert_eq!(line.query_column(&highest).await, ["37"]);
    }
    // A long name in the message is not truncated inside a character.
    for fence_statement in fence_statements::<DB>() {
        let resource = "ö".repeat(99);
        line.run(&with(&fence_statement, &resource, "34, null, null")).await;
        let error =
            line.try_run(&with(&fence_statement, &resource, "33, null, null")).await.unwrap_err();
        assert!(error.contains("stale") || error.contains("more than 1 row"), "{error}");
    }
    // Check the same through `Tx`, whose error also explains what is wrong.
    let issuer = |digit: &str| Token::new(40).of_issuer(&digit.repeat(32)).unwrap();
    let fence =
        async |token| Tx::begin(&home.pool).await?.fence("helper", token).await?.commit().await;
    fence(Token::new(34)).await.unwrap();
    fence(Token::new(34)).await.unwrap();
    let Err(Error::Fenced(error)) = fence(Token::new(33)).await else { panic!("it passed") };
    assert!(error.contains("helper") && error.contains("33") && error.contains("34"), "{error}");
    fence(issuer("a")).await.unwrap();
    assert!(matches!(fence(issuer("b")).await, Err(Error::Fenced(_))));
    assert!(matches!(fence(Token::new(41)).await, Err(Error::Fenced(_))));
    let operation = async |number| {
        Tx::begin(&home.pool).await?.operation("o", Token::new(1), number).await?.commit().await
    };
    operation(9).await.unwrap();
    assert!(matches!(operation(9).await, Err(Error::Fenced(_))));
}

// ---- Frozen workers ----

/// Runs a worker that writes with the fencing token `token`, and pauses at the point named by
/// `pause`.
pub(crate) async fn write<DB: TestDialect>(url: &str, token: &str, pause: &str) {
    let pool = pool::<DB>(url).await;
    if pause == "before" {
        pause_at("paused");
    }
    let fenced = Tx::begin(&pool)
        .await
        .unwrap()
        .fence("reports/nightly", Token::new(token.parse().unwrap()))
        .await;
    let mut tx = match fenced {
        Err(Error::Fenced(reason)) => return println!("refused: {reason}"),
        other => other.unwrap(),
    };
    let update = format!("update report set writer = {token}");
    DB::execute(&mut tx, update.leak(), &[]).await.unwrap();
    if pause == "within" {
        pause_at("paused");
    }
    tx.commit().await.unwrap();
    println!("written");
}

async fn report<DB: TestDialect>() -> (TestDatabase<DB>, SqlConnection<DB>) {
    let home = home::<DB>().await;
    let mut line = home.connect().await;
    line.run("create table report (writer int)").await;
    line.run("insert into report values (0)").await;
    (home, line)
}

const WRITER: &str = "select cast(writer as char(2)) from report";

async fn a_worker_that_is_frozen_before_its_transaction_is_refused<DB: TestDialect>() {
    let (home, mut line) = report::<DB>().await;
    let mut frozen = Worker::start(&["writes", DB::KIND, &home.url, "33", "before"]);
    frozen.expect_line("paused");
    frozen.freeze();
    Worker::start(&["writes", DB::KIND, &home.url, "34", "never"]).expect_line("written");
    frozen.thaw();
    frozen.resume();
    frozen.expect_line("refused");
    assert_eq!(line.query_column(WRITER).await, ["34"]);
}

async fn a_worker_that_is_frozen_in_its_transaction_is_named<DB: TestDialect>() {
    let (home, mut line) = report::<DB>().await;
    let mut frozen = Worker::start(&["writes", DB::KIND, &home.url, "33", "within"]);
    frozen.expect_line("paused");
    frozen.freeze();
    let session = match DB::KIND {
        "postgres" => {
            "select cast(pid as text) from pg_stat_activity
             where state = 'idle in transaction' and datname = current_database()"
        }
        "mysql" => {
            "select cast(id as char(20)) from information_schema.processlist
             join information_schema.innodb_trx on trx_mysql_thread_id = id where db = database()"
        }
        // SQLite has no sessions.
        _ => "select 'lock'",
    };
    let sessions = line.query_column(session).await;
    // This pool has the default timeouts, which must end the wait.
    let pool = sqlx::Pool::<DB>::connect(&home.url).await.unwrap();
    let began = Instant::now();
    let raise = async || {
        Tx::begin(&pool).await?.fence("reports/nightly", Token::new(34)).await?.commit().await
    };
    let Err(Error::Blocked(error)) = raise().await else { panic!("two holders") };
    if has_time_limits() {
        assert!(began.elapsed() < Duration::from_secs(9), "{:?}", began.elapsed());
    }
    assert!(sessions.len() == 1 && error.contains(&sessions[0]), "{sessions:?} {error}");
    // When the process ends, the row is unlocked and its changes are undone.
    drop(frozen);
    wait_for("the fence to be free", async || match raise().await {
        Err(Error::Blocked(_)) => false,
        other => other.map(|()| true).unwrap(),
    })
    .await;
    assert_eq!(line.query_column(WRITER).await, ["0"]);
}

// ---- What a refusal leaves behind ----

fn begin<DB: TestDialect>() -> &'static str {
    if DB::KIND == "sqlite" { "begin immediate" } else { "begin" }
}

/// A statement that checks the fencing token, using the SQL function or procedure if the database
/// has one.
fn fence<DB: TestDialect>(token: u64) -> String {
    with(&fence_statements::<DB>().pop().unwrap(), "r", &format!("{token}, null, null"))
}

/// Frameworks use a savepoint for an inner transaction. If a program ignores the error, the
/// framework rolls back to the savepoint and continues.
async fn a_refusal_leaves_no_lock_and_no_write<DB: TestDialect>() {
    let (home, mut right) = report::<DB>().await;
    let mut stale = home.connect().await;
    right.run(&fence::<DB>(34)).await;
    for sql in [begin::<DB>(), "update report set writer = 32", "savepoint part"] {
        stale.run(sql).await;
    }
    let refused = stale.try_run(&fence::<DB>(33)).await.unwrap_err();
    assert!(refused.contains("is stale"), "{refused}");
    // The current lock holder is blocked neither by the fence check nor by a row lock.
    right.run(begin::<DB>()).await;
    right.run(&fence::<DB>(34)).await;
    right.run("update report set writer = 34").await;
    right.run("commit").await;
    for sql in ["rollback to savepoint part", "update report set writer = 33", "commit"] {
        // On SQLite, the guard cannot stop a program that continues after the first error.
        if stale.try_run(sql).await.is_err() && DB::KIND == "sqlite" {
            break;
        }
    }
    assert_eq!(right.query_column(WRITER).await, ["34"]);
}

/// A worker logs the error and takes its next job on the same connection.
async fn a_refusal_affects_only_its_own_job<DB: TestDialect>() {
    let (home, mut line) = report::<DB>().await;
    line.run(&fence::<DB>(34)).await;
    let mut worker = home.connect().await;
    for ends_it in [true, false] {
        worker.run(begin::<DB>()).await;
        worker.try_run(&fence::<DB>(33)).await.unwrap_err();
        // PostgreSQL requires a rollback, and SQLite has already ended the transaction.
        if DB::KIND == "postgres" || DB::KIND == "mysql" && ends_it {
            worker.run("rollback").await;
        }
        // Without a rollback, MySQL is still in the empty transaction after the refusal.
        if DB::KIND != "mysql" || ends_it {
            worker.run(begin::<DB>()).await;
        }
        worker.run(&fence::<DB>(34)).await;
        worker.run("update report set writer = writer + 1").await;
        worker.run("commit").await;
    }
    assert_eq!(line.query_column(WRITER).await, ["2"]);
}

async fn no_write_commits_after_a_fence_timed_out<DB: TestDialect>() {
    let (home, mut right) = report::<DB>().await;
    let mut stale = home.connect().await;
    right.run("begin").await;
    right.run(&fence::<DB>(34)).await;
    for sql in ["begin", "savepoint part"] {
        stale.run(sql).await;
    }
    let blocked = stale.try_run(&fence::<DB>(33)).await.unwrap_err();
    assert!(blocked.contains("is in use by another transaction"), "{blocked}");
    right.run("commit").await;
    for sql in ["rollback to savepoint part", "update report set writer = 33", "commit"] {
        let _ = stale.try_run(sql).await;
    }
    assert_eq!(right.query_column(WRITER).await, ["0"]);
}

async fn the_example_of_the_guide_waits_for_other_writers<DB: TestDialect>() {
    let page = std::fs::read_to_string(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../docs/guides/guards.md"
    ))
    .unwrap();
    let example =
        page.split("```").find(|block| block.contains("insert into tenure_fence")).unwrap();
    let home = home::<DB>().await;
    let (mut mine, mut other) = (home.connect().await, home.connect().await);
    mine.run("create table report (day text, body text)").await;
    mine.run("insert into report values ('2026-01-31', 'old')").await;
    other.run("begin immediate").await;
    other.run("update report set body = 'older'").await;
    let (first, rest) = example.trim_start_matches("sql").split_once(';').unwrap();
    let waits = async {
        // The added `select` would make the transaction fail if the example used a plain `begin`.
        for sql in [first, "select body from report", rest] {
            mine.run(sql).await;
        }
    };
    let writes = async {
        home.await_blocked().await;
        other.run("commit").await;
    };
    tokio::join!(waits, writes);
    assert_eq!(other.query_column("select body from report").await, ["..."]);
}

// ---- Writes that check the fence themselves ----

async fn a_write_outside_the_transaction_checks_the_fence_itself<DB: TestDialect>() {
    let home = home::<DB>().await;
    let mut line = home.connect().await;
    line.run("create table stock (id int, left_over int)").await;
    line.run("insert into stock values (7, 5)").await;
    let [fence, write] = ["fence", "write"].map(|name| statement(DB::PACK, name));
    let left = "select cast(left_over as char(1)) from stock";
    line.run(&fence.replace("34", "33")).await;
    line.run(&fence).await;
    line.run(&write.replace("34", "33").replace("= 4", "= 3")).await;
    assert_eq!(line.query_column(left).await, ["5"], "the write of 33 came too late");
    line.run(&write).await;
    assert_eq!(line.query_column(left).await, ["4"]);
}

async fn rows_have_tokens_and_versions_of_their_own<DB: TestDialect>() {
    let home = home::<DB>().await;
    let mut line = home.connect().await;
    line.run("create table page (id int, body varchar(9), version int)").await;
    line.run("insert into page values (1, 'old', 7)").await;
    line.run("alter table page add column fence_token bigint").await;
    let [row, version] = ["row", "version"].map(|name| statement(DB::PACK, name));
    assert_eq!(line.run(&row).await, 1, "an old row has no token yet");
    let stale = line.try_run(&row.replace("34", "33")).await;
    assert!(stale.is_err(), "{stale:?}");
    line.run(&row).await;
    assert_eq!(line.run(&version).await, 1);
    let old = line.try_run(&version).await;
    assert!(old.is_err(), "{old:?}");
    // `Tx::update` also fails if the row does not exist.
    for (update, passes) in [
        ("update page set version = 9 where id = 1 and version = 8", true),
        ("update page set version = 9 where id = 1 and version = 8", false),
        ("update page set version = 9 where id = 2 and version = 8", false),
    ] {
        let done = match Tx::begin(&home.pool).await.unwrap().update(sqlx::query(update)).await {
            Ok(tx) => tx.commit().await,
            Err(error) => Err(error),
        };
        assert!(done.is_ok() == passes && !matches!(done, Err(Error::Database(_))), "{done:?}");
    }
}

async fn violations_are_counted_before_they_are_refused<DB: TestDialect>() {
    let home = home::<DB>().await;
    let mut line = home.connect().await;
    let fence = async |token| {
        Tx::begin(&home.pool).await?.fence("r", Token::new(token)).await?.commit().await
    };
    fence(34).await.unwrap();
    line.run("update tenure_fence set observe = (1 = 1) where resource = 'r'").await;
    fence(33).await.unwrap();
    fence(32).await.unwrap();
    fence(34).await.unwrap();
    let seen = line
        .query_column("select cast(violations as char(1)) from tenure_fence where token = 34")
        .await;
    assert_eq!(seen, ["2"], "and the highest token is the same");
    line.run("update tenure_fence set observe = (1 = 0) where resource = 'r'").await;
    assert!(matches!(fence(33).await, Err(Error::Fenced(_))));
}

async fn the_highest_token_is_never_lowered_or_deleted<DB: TestDialect>() {
    let home = home::<DB>().await;
    let mut line = home.connect().await;
    line.run(&statement(DB::PACK, "fence")).await;
    for sql in ["delete from tenure_fence", "update tenure_fence set token = 33"] {
        let done = line.try_run(sql).await;
        assert!(done.as_ref().is_err_and(|error| error.contains("never")), "{done:?}");
    }
    line.run(
        "update tenure_fence set issuer = 'new', token = 1, seq = null where resource = \
        'reports/nightly'",
    )
    .await;
}

/// The first code block of a guide that contains `text`, without its language.
fn guide_block(guide: &str, text: &str) -> String {
    let file = format!("{}/../../docs/guides/{guide}", env!("CARGO_MANIFEST_DIR"));
    let page = std::fs::read_to_string(file).unwrap();
    let block = page.split("```").skip(1).step_by(2).find(|block| block.contains(text)).unwrap();
    block.split_once('\n').unwrap().1.to_owned()
}

async fn the_reset_of_the_guide_admits_the_current_leader_only<DB: TestDialect>() {
    let home = home::<DB>().await;
    let mut line = home.connect().await;
    let reset = guide_block("leaders.md", "tenure_reset");
    let error = line.try_run(&reset).await.unwrap_err();
    assert!(error.contains("has no fence"), "{error}");

    line.run("select tenure_fence('pricing', 900)").await;
    line.try_run("select tenure_fence('pricing', 34)").await.unwrap_err();
    line.run(&reset).await;
    line.try_run("select tenure_fence('pricing', 33)").await.unwrap_err();
    line.run("select tenure_fence('pricing', 34, 1)").await;

    // The old cluster cannot take the resource back.
    let from_old_cluster = "select tenure_fence('pricing', 900, issuer => 'old')";
    line.run(from_old_cluster).await;
    let error = line.try_run(&reset).await.unwrap_err();
    assert!(error.contains("has an issuer"), "{error}");

    line.run("select tenure_reset('pricing', 34, issuer => 'new')").await;
    line.try_run(from_old_cluster).await.unwrap_err();
    line.run("select tenure_fence('pricing', 34, issuer => 'new')").await;

    line.run("select tenure_reset('pricing', 7, issuer => '')").await;
    line.run("select tenure_fence('pricing', 7)").await;
}

/// Without `-bail`, every version continues after an error. From 3.52 on, it does so within a line
/// even with that flag.
async fn the_script_of_the_guide_is_safe_in_a_shell_that_continues<DB: TestDialect>() {
    let home = home::<DB>().await;
    let mut line = home.connect().await;
    line.run("create table report (day text, body text)").await;
    line.run("insert into report values ('2026-01-31', 'old')").await;
    let file = home.url.trim_start_matches("sqlite:").trim_end_matches("?mode=rwc");
    let script = guide_block("guards.md", "sqlite3 -bail").replace("-bail shop.db", file);
    let write = |token: &str| {
        let mut shell = std::process::Command::new("sh");
        shell.args(["-c", &script.replace("...", token)]).env("TENURE_TOKEN", token);
        shell.output().unwrap().status.success()
    };

    assert_eq!([write("34"), write("33")], [true, false]);

    assert_eq!(line.query_column("select body from report").await, ["34"]);
}

/// New lock holders run the fence check outside a transaction, so the token's row is unlocked
/// between statements. The stored token must still never decrease.
async fn fences_without_a_transaction_never_go_back<DB: TestDialect>() {
    let home = home::<DB>().await;
    for (number, fence_statement) in fence_statements::<DB>().into_iter().enumerate() {
        let next = Arc::new(AtomicU64::new(1));
        let mut holders = JoinSet::new();
        for _ in 0..8 {
            let (mut line, fence_statement, next) =
                (home.connect().await, fence_statement.clone(), next.clone());
            holders.spawn(async move {
                for _ in 0..200 {
                    let token = next.fetch_add(1, Ordering::Relaxed);
                    if line
                        .try_run(&with(
                            &fence_statement,
                            &format!("r{number}"),
                            &format!("{token}, null, null"),
                        ))
                        .await
                        .is_ok()
                    {
                        let highest = format!(
                            "select cast(token as char(20)) from tenure_fence where \
                                resource = 'r{number}'"
                        );
                        let highest: u64 = line.query_column(&highest).await[0].parse().unwrap();
                        assert!(
                            highest >= token,
                            "{token} passed, and then the highest was {highest}\n{fence_statement}"
                        );
                    }
                }
            });
        }
        holders.join_all().await;
    }
}

async fn text_is_no_higher_than_a_number<DB: TestDialect>() {
    let home = home::<DB>().await;
    let mut line = home.connect().await;
    let fence = statement(DB::PACK, "fence");
    line.run(&fence.replace("34", "10")).await;
    for text in ["'9'", "'9x'", "'ten'", "9.5", "null", "x'39'"] {
        let done = line.try_run(&fence.replace("34", text)).await;
        assert!(done.is_err(), "{text} passed");
    }
    // The fence must refuse text as an operation number. It must also refuse a resource name given
    // as a blob, which would count as a different resource.
    for (right, wrong) in [("34, null", "34, '9x'"), ("'reports/nightly', 34", "x'6162', 9")] {
        let done = line.try_run(&fence.replace(right, wrong)).await;
        assert!(done.is_err(), "{wrong} passed");
    }
    assert_eq!(
        line.query_column("select typeof(token) || token from tenure_fence").await,
        ["integer10"]
    );
    // The statement that stores the token in the guarded row must refuse a text token too.
    line.run("create table page (id int, body text, fence_token bigint)").await;
    line.run("insert into page values (1, 'old', 10)").await;
    let done = line.try_run(&statement(DB::PACK, "row").replace("(34", "('9'")).await;
    assert!(done.as_ref().is_err_and(|error| error.contains("is stale")), "{done:?}");
}

async fn a_router_sends_the_guard_to_the_primary<DB: TestDialect>() {
    let home = home::<DB>().await;
    let mut line = home.connect().await;
    line.run("create table stock (id int, left_over int)").await;
    line.run("insert into stock values (7, 5)").await;
    assert!(statement(DB::PACK, "fence").trim_start().starts_with("insert"));
    let write = "update stock set left_over = 4 where id = 7 and tenure_fence('r', 34) = 34";
    assert_eq!(line.run(write).await, 1);
    assert!(line.try_run(&write.replace("34", "33")).await.is_err());
}

async fn a_check_that_is_switched_off_stops_stale_tokens_all_the_same<DB: TestDialect>() {
    let home = home::<DB>().await;
    let mut line = home.connect().await;
    // The real MySQL cannot switch checks off.
    if DB::KIND == "sqlite" {
        line.run("pragma ignore_check_constraints = on").await;
    } else if !crate::servers::is_real_mysql() {
        line.run("set check_constraint_checks = 0").await;
    }
    // With an empty `sql_mode`, MySQL accepts invalid values without an error.
    if DB::KIND == "mysql" {
        line.run("set sql_mode = ''").await;
    }
    for fence_statement in fence_statements::<DB>() {
        line.run(&with(&fence_statement, "r", "34, null, null")).await;
        assert!(
            line.try_run(&with(&fence_statement, "r", "33, null, null")).await.is_err(),
            "{fence_statement}"
        );
    }
}
