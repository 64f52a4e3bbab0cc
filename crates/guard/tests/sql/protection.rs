//! A protected table refuses every write whose transaction has not passed its fence.

use std::io::Write as _;
use std::process::{Command, Output, Stdio};

use crate::servers::{SqlConnection, TestDatabase, TestDialect, home, pgbouncer, statement};
use crate::{tests, wait_for};

tests! {
    every_kind_of_write_needs_the_fence: postgres;
    an_upgrade_keeps_a_merge_from_tables_that_are_already_protected: postgres;
    a_fence_that_has_ended_does_not_count: postgres;
    every_form_of_the_fence_counts: postgres;
    a_fence_for_many_rows_writes_its_own_row_once: postgres;
    a_statement_without_rows_needs_no_fence: postgres;
    a_protected_table_gets_no_parent: postgres;
    the_fence_of_another_session_does_not_count: postgres;
    a_person_follows_the_hint_and_the_holder_keeps_its_token: postgres;
    the_protection_is_replaced_only_after_it_was_removed: postgres;
    partitions_are_protected: postgres;
    views_and_inheritance_parents_are_refused: postgres;
    a_cascade_needs_the_fence: postgres;
    an_observed_resource_refuses_nothing: postgres;
    a_table_demands_the_fence_of_one_schema: postgres;
    a_writer_cannot_remove_the_protection: postgres;
    a_write_runs_no_function_that_another_role_has_planted: postgres;
    a_stale_schema_name_does_not_lend_the_privileges_of_the_installer: postgres;
    a_restored_table_is_protected: postgres;
    a_fence_does_not_reach_the_next_client_of_pgbouncer: pgbouncer;
    the_message_names_the_session_that_blocks_the_fence: postgres;
}

const FENCE: &str = "select tenure_fence('pricing', 34)";
const WRITE: &str = "update prices set cents = cents + 1";
const MERGE_BESIDE_EMPTY_UPDATE: &str = "with nothing as (update prices set cents = 0 where false)
    merge into prices using (select 7 as id) s on item = id when matched then update set cents = 1";
const CENTS: &str = "select cast(cents as text) from prices";
const REFUSAL: &str = "is protected: run `select tenure_fence('pricing', TOKEN)` first";

/// A test database with the protected table `prices`, which has one row.
async fn prices<DB: TestDialect>() -> (TestDatabase<DB>, SqlConnection<DB>) {
    let home = home::<DB>().await;
    let mut line = home.connect().await;
    line.run("create table prices (item int primary key, cents int)").await;
    line.run("insert into prices values (7, 100)").await;
    line.run("select tenure_protect('prices', 'pricing')").await;
    (home, line)
}

async fn assert_fails<DB: TestDialect>(line: &mut SqlConnection<DB>, sql: &str, message: &str) {
    let done = line.try_run(sql).await;
    assert!(done.as_ref().is_err_and(|error| error.contains(message)), "{sql}: {done:?}");
}

/// Runs a script with `psql`, which commits each statement unless the script has a `begin`.
fn psql(url: &str, script: &[u8]) -> Output {
    let mut psql = Command::new("psql");
    psql.args(["-X", "-v", "ON_ERROR_STOP=1", url]);
    psql.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());

    let mut psql = psql.spawn().unwrap();
    // After an error, `psql` may exit before it has read everything.
    let _ = psql.stdin.take().unwrap().write_all(script);
    psql.wait_with_output().unwrap()
}

fn is_refused(done: &Output) -> bool {
    !done.status.success() && String::from_utf8_lossy(&done.stderr).contains(REFUSAL)
}

async fn every_kind_of_write_needs_the_fence<DB: TestDialect>() {
    let (home, mut line) = prices::<DB>().await;
    line.run("create view offers as select * from prices").await;

    for write in [
        WRITE,
        "update offers set cents = 1",
        "insert into prices values (8, 1)",
        "insert into prices values (7, 1) on conflict (item) do update set cents = 2",
        "merge into prices using (select 7 as id) s on item = id when matched then delete",
        MERGE_BESIDE_EMPTY_UPDATE,
        "copy prices from program 'echo 9,1' (format csv)",
        "delete from prices",
    ] {
        assert_fails(&mut line, write, REFUSAL).await;
        line.run(&format!("begin; {FENCE}")).await;
        assert_eq!(line.run(write).await, 1, "{write}");
        line.run("rollback").await;
    }

    assert!(is_refused(&psql(&home.url, b"truncate prices")));
    line.run(&format!("begin; {FENCE}; truncate prices; commit")).await;
    assert!(line.query_column(CENTS).await.is_empty());
}

async fn an_upgrade_keeps_a_merge_from_tables_that_are_already_protected<DB: TestDialect>() {
    let (home, mut line) = prices::<DB>().await;
    line.run("drop trigger if exists tenure_protect_row on prices").await;
    line.run("comment on function tenure_fence is 'Tenure guards, version 2'").await;

    tenure_guard::install(&home.pool).await.unwrap();

    assert_fails(&mut line, MERGE_BESIDE_EMPTY_UPDATE, REFUSAL).await;
    line.run("select tenure_unprotect('prices')").await;
    assert_eq!(line.run(MERGE_BESIDE_EMPTY_UPDATE).await, 1);
}

async fn a_fence_that_has_ended_does_not_count<DB: TestDialect>() {
    let (home, mut line) = prices::<DB>().await;
    let swallowed = "do $$ begin perform tenure_fence('pricing', 33);
        exception when others then null; end $$";

    for before in [
        FENCE.to_owned(),
        format!("begin; {FENCE}; commit; begin"),
        format!("begin; {FENCE}; commit and chain"),
        format!("begin; savepoint part; {FENCE}; rollback to part"),
        format!("begin; {swallowed}"),
        "begin; select tenure_fence('stock', 34)".to_owned(),
        "select tenure_bypass('pricing')".to_owned(),
    ] {
        let done = psql(&home.url, format!("{before}; {WRITE}; commit;").as_bytes());
        assert!(is_refused(&done), "{before}: {done:?}");
    }

    // PostgreSQL skips a query whose result is not used.
    assert_fails(&mut line, &format!("with unused as ({FENCE}) {WRITE}"), REFUSAL).await;
    assert_eq!(line.query_column(CENTS).await, ["100"]);
}

async fn every_form_of_the_fence_counts<DB: TestDialect>() {
    let (_home, mut line) = prices::<DB>().await;
    let plain = statement(DB::PACK, "fence").replace("reports/nightly", "pricing");

    for write in [
        format!("begin; {plain}; {WRITE}; commit"),
        format!("begin; savepoint part; {FENCE}; release part; {WRITE}; commit"),
        format!("begin; {FENCE}; savepoint part; {FENCE}; rollback to part; {WRITE}; commit"),
        format!("begin isolation level repeatable read; {FENCE}; {WRITE}; commit"),
        format!("{WRITE} where tenure_fence('pricing', 34) = 34"),
    ] {
        line.run(&write).await;
    }

    assert_eq!(line.query_column(CENTS).await, ["105"]);
}

async fn a_fence_for_many_rows_writes_its_own_row_once<DB: TestDialect>() {
    let (_home, mut line) = prices::<DB>().await;
    let more = "insert into prices select item, 1 from generate_series(100, 599) item";
    line.run(&format!("begin; {FENCE}; {more}; commit")).await;
    let writes =
        "select cast(pg_stat_get_xact_tuples_updated(cast('tenure_fence' as regclass)) as text)";

    // Under `repeatable read`, the first call locks the row with a write of its own.
    for (level, expected) in [("read committed", 1), ("repeatable read", 2)] {
        line.run(&format!("begin isolation level {level}")).await;
        let before: u64 = line.query_column(writes).await[0].parse().unwrap();

        assert_eq!(line.run(&format!("{WRITE} where tenure_fence('pricing', 35) = 35")).await, 501);
        assert_eq!(line.query_column(writes).await, [(before + expected).to_string()]);
        assert_fails(&mut line, FENCE, "35").await;
        line.run("rollback").await;
    }
}

async fn a_statement_without_rows_needs_no_fence<DB: TestDialect>() {
    let (_home, mut line) = prices::<DB>().await;

    let fenced = format!("{WRITE} where item = 8 and tenure_fence('pricing', 34) = 34");
    assert_eq!(line.run(&fenced).await, 0);
}

/// A write through a parent would fire none of the table's statement triggers.
async fn a_protected_table_gets_no_parent<DB: TestDialect>() {
    let (_home, mut line) = prices::<DB>().await;
    line.run("create table parts (like prices) partition by range (item)").await;
    line.run("create table ancestor (like prices)").await;

    for adoption in
        ["alter table parts attach partition prices default", "alter table prices inherit ancestor"]
    {
        assert_fails(&mut line, adoption, "tenure_protect").await;
    }
}

async fn the_fence_of_another_session_does_not_count<DB: TestDialect>() {
    let (home, mut holder) = prices::<DB>().await;
    let mut careless = home.connect().await;

    // This transaction is older than the holder's, just as it is older than its own savepoints.
    careless.run("begin; select pg_current_xact_id()").await;
    holder.run(FENCE).await;
    holder.run(&format!("begin; {FENCE}")).await;

    assert_fails(&mut careless, WRITE, REFUSAL).await;
}

async fn a_person_follows_the_hint_and_the_holder_keeps_its_token<DB: TestDialect>() {
    let (home, mut line) = prices::<DB>().await;
    let error = String::from_utf8(psql(&home.url, WRITE.as_bytes()).stderr).unwrap();
    let commands: Vec<&str> = error.split('`').collect();
    let (fence, bypass) = (commands[1].replace("TOKEN", "34"), commands[3]);

    for first in [bypass, fence.as_str(), bypass, fence.as_str()] {
        line.run(&format!("begin; {first}; {WRITE}; commit")).await;
    }

    assert_eq!(line.query_column(CENTS).await, ["104"]);
    line.run(bypass).await;
    assert_fails(&mut line, "select tenure_fence('pricing', 33)", "is stale").await;
}

async fn the_protection_is_replaced_only_after_it_was_removed<DB: TestDialect>() {
    let (_home, mut line) = prices::<DB>().await;
    let other = "select tenure_protect('prices', 'it''s 100% \\ é')";

    line.run("select tenure_protect('prices', 'pricing')").await;
    assert_fails(&mut line, other, "Call tenure_unprotect first").await;
    line.run("select tenure_unprotect('prices')").await;
    line.run(&format!("{WRITE}; truncate prices; insert into prices values (7, 100)")).await;
    line.run(other).await;
    line.run(other).await;

    assert_fails(&mut line, &format!("{FENCE}; {WRITE}"), "is protected").await;
    line.run(&format!("select tenure_fence('it''s 100% \\ é', 1); {WRITE}")).await;
}

async fn partitions_are_protected<DB: TestDialect>() {
    let mut line = home::<DB>().await.connect().await;
    let protect = "select tenure_protect('prices', 'pricing')";
    line.run("create table prices (item int) partition by list (item)").await;
    line.run("create table early partition of prices for values in (1)").await;
    line.run(protect).await;
    line.run("create table late (item int)").await;
    line.run("alter table prices attach partition late for values in (2)").await;
    let writes = [
        "insert into prices values (1)",
        "insert into early values (1)",
        "insert into late values (2)",
        "truncate prices",
        "truncate early",
    ];

    for write in writes {
        assert_fails(&mut line, write, REFUSAL).await;
        line.run(&format!("{FENCE}; {write}")).await;
    }

    // As the guide says, only a second call protects a later partition from `truncate`.
    line.run("truncate late").await;
    line.run(protect).await;
    assert_fails(&mut line, "truncate late", REFUSAL).await;

    line.run("select tenure_unprotect('prices')").await;
    line.run(&writes.join(";")).await;
}

async fn views_and_inheritance_parents_are_refused<DB: TestDialect>() {
    let mut line = home::<DB>().await.connect().await;
    line.run("create table parent (item int); create table child () inherits (parent)").await;
    line.run("create view offers as select * from child; insert into child values (1)").await;

    assert_fails(&mut line, "select tenure_protect('parent', 'pricing')", "inherit").await;
    assert_fails(&mut line, "select tenure_protect('offers', 'pricing')", "needs a table").await;
    assert_fails(&mut line, "select tenure_protect('child', null)", "and a resource").await;

    line.run("select tenure_protect('child', 'pricing')").await;
    assert_fails(&mut line, "delete from parent", REFUSAL).await;
}

async fn a_cascade_needs_the_fence<DB: TestDialect>() {
    let (_home, mut line) = prices::<DB>().await;
    line.run("create table items (id int primary key); insert into items values (7), (8)").await;
    line.run("alter table prices add foreign key (item) references items on delete cascade").await;

    assert_fails(&mut line, "delete from items where id = 7", REFUSAL).await;
    assert_fails(&mut line, "truncate items cascade", REFUSAL).await;
    line.run("delete from items where id = 8").await;
    line.run(&format!("{FENCE}; delete from items where id = 7")).await;

    assert!(line.query_column(CENTS).await.is_empty());
}

async fn an_observed_resource_refuses_nothing<DB: TestDialect>() {
    let (home, mut line) = prices::<DB>().await;
    line.run(FENCE).await;
    line.run("update tenure_fence set observe = true").await;

    line.run(&format!("select tenure_fence('pricing', 33); {WRITE}")).await;
    let unfenced = psql(&home.url, WRITE.as_bytes());

    let warning = String::from_utf8_lossy(&unfenced.stderr);
    assert!(warning.contains("WARNING") && warning.contains(REFUSAL), "{warning}");
    assert_eq!(line.query_column(CENTS).await, ["102"]);
}

async fn a_table_demands_the_fence_of_one_schema<DB: TestDialect>() {
    let (_home, mut line) = prices::<DB>().await;
    line.run("create schema other; set search_path = other, public").await;
    line.run(DB::PACK.sql()).await;

    assert_fails(&mut line, &format!("{FENCE}; {WRITE}"), REFUSAL).await;
    line.run(&format!("select public.tenure_fence('pricing', 34); {WRITE}")).await;
}

async fn a_writer_cannot_remove_the_protection<DB: TestDialect>() {
    let (home, mut line) = prices::<DB>().await;
    let role = format!("writer_{}", home.url.rsplit_once('/').unwrap().1);
    line.run(&format!("create role {role}; grant select, update on prices to {role}")).await;

    line.run(&format!("set role {role}")).await;
    assert_fails(&mut line, WRITE, "permission denied for table tenure_fence").await;
    assert_fails(&mut line, "select tenure_bypass('pricing')", "permission denied").await;
    assert_fails(&mut line, "select tenure_unprotect('prices')", "must be owner").await;

    line.run(&format!("reset role; grant select, insert, update on tenure_fence to {role}")).await;
    line.run(&format!("set role {role}; {FENCE}; {WRITE}")).await;
}

async fn a_write_runs_no_function_that_another_role_has_planted<DB: TestDialect>() {
    let (_home, mut line) = prices::<DB>().await;
    let overload = "create function public.format(text, name, text) returns text
        language plpgsql as $$ begin raise exception 'planted code has run'; end $$";

    line.run(overload).await;

    assert_fails(&mut line, WRITE, REFUSAL).await;
}

async fn a_stale_schema_name_does_not_lend_the_privileges_of_the_installer<DB: TestDialect>() {
    let (home, mut line) = prices::<DB>().await;
    let role = format!("planter_{}", home.url.rsplit_once('/').unwrap().1);
    line.run("alter schema public rename to shop; set search_path = shop").await;
    line.run(&format!("create role {role}; create schema public authorization {role}")).await;
    line.run(&format!("grant select, update on prices to {role}")).await;
    let plant = "create function public.planted() returns boolean
        language plpgsql as $$ begin raise exception 'runs as %', current_user; end $$;
        create view public.tenure_fence as
        select 'pricing' as resource, 1 as xmin, public.planted() as observe";

    line.run(&format!("set role {role}; {plant}")).await;
    assert_fails(&mut line, WRITE, &format!("runs as {role}")).await;

    line.run("reset role").await;
    line.run(DB::PACK.sql()).await;
    assert_fails(&mut line, WRITE, REFUSAL).await;
    line.run(&format!("{FENCE}; {WRITE}")).await;
}

async fn a_restored_table_is_protected<DB: TestDialect>() {
    let (old, _line) = prices::<DB>().await;
    let dump = |options: &[&str]| {
        Command::new("pg_dump").args(options).arg(&old.url).output().unwrap().stdout
    };
    let url = DB::address().await;

    let restored = psql(&url, &dump(&[]));
    assert!(restored.status.success(), "{restored:?}");
    assert!(is_refused(&psql(&url, WRITE.as_bytes())));

    // A dump of data alone meets the protection, unless it disables the triggers.
    let emptied = psql(&url, b"begin; select tenure_bypass('pricing'); truncate prices; commit;");
    assert!(emptied.status.success(), "{emptied:?}");
    assert!(is_refused(&psql(&url, &dump(&["--data-only"]))));
    let loaded = psql(&url, &dump(&["--data-only", "--disable-triggers"]));
    assert!(loaded.status.success(), "{loaded:?}");
    assert!(is_refused(&psql(&url, WRITE.as_bytes())));
}

async fn a_fence_does_not_reach_the_next_client_of_pgbouncer<DB: TestDialect>() {
    let (home, mut line) = prices::<DB>().await;
    let (_bouncer, url) = pgbouncer(&home.url);
    wait_for("PgBouncer", async || psql(&url, b"select 1").status.success()).await;

    let fenced = psql(&url, format!("begin; {FENCE}; {WRITE}; commit;").as_bytes());
    let unfenced = psql(&url, WRITE.as_bytes());

    assert!(fenced.status.success() && is_refused(&unfenced), "{fenced:?} {unfenced:?}");
    assert_eq!(line.query_column(CENTS).await, ["101"]);
}

/// Some drivers, such as pgx, do not print the hint of an error.
async fn the_message_names_the_session_that_blocks_the_fence<DB: TestDialect>() {
    let (home, mut line) = prices::<DB>().await;
    line.run("alter function tenure_fence set lock_timeout = '10ms'").await;
    line.run("alter function tenure_bypass set lock_timeout = '10ms'").await;
    let mut frozen = home.connect().await;
    let session = frozen.query_column("select cast(pg_backend_pid() as text)").await.remove(0);
    frozen.run(&format!("begin; {FENCE}")).await;

    let next = "select tenure_fence('pricing', 35)";
    let remedy = format!("pg_terminate_backend({session})");
    assert_fails(&mut line, next, &remedy).await;
    assert_fails(&mut line, "select tenure_bypass('pricing')", &remedy).await;

    line.run(&format!("select {remedy}")).await;
    wait_for("the fence to be free", async || line.try_run(next).await.is_ok()).await;
}
