//! A job that is written together with a change reaches its queue exactly once.

use std::io::{BufRead as _, BufReader};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant, UNIX_EPOCH};

use sqlx::Connection as _;
use tenure_client::{Client, ClientOptions, NewJob, v1};
use tenure_guard::relay::{Backlog, Error, Relay, Status, Sweep};
use tenure_guard::{Dialect, Tx, add_to_outbox};
use tokio::time::timeout;

use crate::servers::{
    SqlConnection, Tenure, TestDatabase, TestDialect, home, pgbouncer, statement, tenure,
    tenure_program,
};
use crate::{LIMIT, has_time_limits, tests, wait_for};

tests! {
    a_deleted_row_does_not_hide_the_next: postgres mysql sqlite;
    only_a_committed_row_is_sent: postgres mysql sqlite;
    a_row_that_commits_late_is_sent: postgres mysql;
    an_open_transaction_with_a_new_row_delays_no_other: postgres mysql;
    rows_are_relayed_while_another_transaction_is_open: postgres mysql;
    a_job_arrives_with_its_key_and_options: postgres mysql sqlite;
    rows_with_one_key_become_one_job: postgres mysql sqlite;
    a_row_stays_until_it_is_due: postgres mysql sqlite;
    a_row_that_is_being_cancelled_is_not_sent: postgres mysql;
    the_statements_of_the_guide_work: postgres;
    a_row_that_is_sent_again_revives_no_cancelled_job: sqlite;
    a_job_expires_in_the_outbox_too: sqlite;
    two_relays_keep_the_order_of_a_group: postgres mysql sqlite;
    a_row_that_cannot_be_sent_stops_no_other: postgres mysql sqlite;
    bytes_instead_of_text_stop_no_other: sqlite;
    large_rows_are_sent_in_several_calls: sqlite;
    a_sweep_skips_the_rows_that_are_not_due: mysql;
    a_backlog_holds_up_no_other_queue: postgres mysql sqlite;
    one_sweep_serves_many_queues: postgres mysql sqlite;
    a_backlog_waits_at_a_full_queue: postgres mysql sqlite;
    a_key_that_is_issued_again_is_refused_but_a_row_that_is_sent_again_is_not: postgres mysql sqlite;
    a_row_that_has_outlived_its_key_is_refused: postgres mysql sqlite;
    the_status_has_the_oldest_due_row_and_the_refused_ones: postgres mysql sqlite;
    a_refused_login_ends_the_start_although_no_row_is_due: postgres mysql;
    an_idle_relay_does_not_bind_its_outbox: sqlite;
    a_relay_waits_for_a_free_connection_at_its_start: mysql;
    a_relay_works_in_a_session_with_safe_updates: mysql;
    a_missing_namespace_refuses_no_row: sqlite;
    a_relay_in_another_namespace_sends_nothing: sqlite;
    a_relay_leaves_a_server_that_has_become_read_only: postgres;
    a_relay_that_may_not_delete_sends_nothing: postgres mysql;
    a_copy_of_the_database_sends_nothing: postgres mysql sqlite;
    a_relay_without_its_table_says_how_to_create_it: postgres mysql sqlite;
    a_relay_trusts_the_authority_of_the_cluster: sqlite;
    a_relay_works_behind_pgbouncer: pgbouncer;
    a_relay_is_killed_again_and_again: postgres mysql sqlite;
}

const DAY: Duration = Duration::from_secs(86_400);
/// A time in 2001, for a row that is long overdue.
const LONG_AGO_MS: u64 = 1_000_000_000_000;

// ---- Helpers ----

fn relay<DB: Dialect>(home: &TestDatabase<DB>, tenure: &Tenure) -> Relay<DB> {
    Relay::new((*home.pool.connect_options()).clone(), tenure.client.clone())
}

/// One sweep of a new relay.
async fn sweep<DB: Dialect>(home: &TestDatabase<DB>, tenure: &Tenure) -> Sweep {
    relay(home, tenure).sweep().await.unwrap()
}

/// Commits a job for the queue `mail`.
async fn post<DB: Dialect>(home: &TestDatabase<DB>, job: impl Into<NewJob>) {
    post_all(home, "mail", [job.into()]).await;
}

async fn post_all<DB: Dialect>(
    home: &TestDatabase<DB>,
    queue: &str,
    jobs: impl IntoIterator<Item = NewJob>,
) {
    let mut tx = Tx::begin(&home.pool).await.unwrap();
    for job in jobs {
        tx.add_to_outbox(queue, job).await.unwrap();
    }
    tx.commit().await.unwrap();
}

fn numbers(count: usize) -> impl Iterator<Item = String> {
    (0..count).map(|number| format!("{number:03}"))
}

/// The payloads of the ready jobs in the queue `mail`, sorted.
async fn mail(tenure: &Tenure) -> Vec<String> {
    let jobs = tenure.jobs("mail", "ready").await.unwrap_or_default();
    let mut payloads: Vec<String> = jobs.into_iter().map(|job| job.payload).collect();
    payloads.sort();
    payloads
}

async fn await_mail(tenure: &Tenure, count: usize) {
    wait_for(&format!("{count} jobs"), async || mail(tenure).await.len() >= count).await;
}

async fn await_empty_outbox<DB: Dialect>(home: &TestDatabase<DB>) {
    let mut database = home.connect().await;
    let any_row = "select queue from tenure_outbox limit 1";
    wait_for("an empty outbox", async || database.query_column(any_row).await.is_empty()).await;
}

async fn refusals<DB: Dialect>(database: &mut SqlConnection<DB>) -> Vec<String> {
    database.query_column("select refused from tenure_outbox order by id").await
}

/// A running `tenure relay`.
struct RelayProcess(Child);

impl RelayProcess {
    fn start<DB: Dialect>(home: &TestDatabase<DB>, tenure: &Tenure) -> Self {
        Self::with_flags(&["--database", &home.url, "--endpoints", &tenure.endpoint])
    }

    fn with_flags(flags: &[&str]) -> Self {
        let mut command = Command::new(tenure_program());
        Self(command.arg("relay").args(flags).stderr(Stdio::piped()).spawn().unwrap())
    }

    /// The first line on standard error that contains `text`.
    fn await_line(&mut self, text: &str) -> String {
        let mut lines = BufReader::new(self.0.stderr.as_mut().unwrap()).lines();
        let line = lines.find(|line| line.as_ref().unwrap().contains(text));
        line.unwrap_or_else(|| panic!("the relay has ended without `{text}`")).unwrap()
    }
}

impl Drop for RelayProcess {
    fn drop(&mut self) {
        let _ = self.0.kill();
        self.0.wait().unwrap();
    }
}

// ---- Transactions ----

async fn a_deleted_row_does_not_hide_the_next<DB: TestDialect>() {
    let (home, tenure) = (home::<DB>().await, tenure().await);
    let mut relay = relay(&home, &tenure);
    let mut database = home.connect().await;

    for payload in ["one", "two", "three"] {
        post(&home, payload).await;
        assert_eq!(relay.sweep().await.unwrap(), Sweep { sent: 1, ..Sweep::default() });
    }

    // A row may be much older than the commit of its transaction, so its age must not matter.
    database.run(&statement(DB::PACK, "outbox")).await;
    database.run(&format!("update tenure_outbox set send_at_unix_ms = {LONG_AGO_MS}")).await;
    relay.sweep().await.unwrap();

    assert_eq!(mail(&tenure).await, ["one", "three", "to=ada", "two"]);
    assert!(database.query_column("select row_key from tenure_outbox").await.is_empty());
}

async fn only_a_committed_row_is_sent<DB: TestDialect>() {
    let (home, tenure) = (home::<DB>().await, tenure().await);

    let mut transaction = home.pool.begin().await.unwrap();
    add_to_outbox(&mut transaction, "mail", "rolled back").await.unwrap();
    transaction.rollback().await.unwrap();

    let mut transaction = home.pool.begin().await.unwrap();
    add_to_outbox(&mut transaction, "mail", "committed").await.unwrap();
    transaction.commit().await.unwrap();

    sweep(&home, &tenure).await;
    assert_eq!(mail(&tenure).await, ["committed"]);
}

async fn a_row_that_commits_late_is_sent<DB: TestDialect>() {
    let (home, tenure) = (home::<DB>().await, tenure().await);
    let mut relay = relay(&home, &tenure);
    let mut late = Tx::begin(&home.pool).await.unwrap();
    late.add_to_outbox("mail", "10").await.unwrap();

    post(&home, "11").await;
    assert_eq!(relay.sweep().await.unwrap().sent, 1);

    late.commit().await.unwrap();
    assert_eq!(relay.sweep().await.unwrap().sent, 1);

    assert_eq!(mail(&tenure).await, ["10", "11"]);
}

/// MySQL would scan such a small table to delete several rows, and wait at the new one.
async fn an_open_transaction_with_a_new_row_delays_no_other<DB: TestDialect>() {
    let (home, tenure) = (home::<DB>().await, tenure().await);
    post_all(&home, "mail", numbers(5).map(NewJob::new)).await;
    let mut open = Tx::begin(&home.pool).await.unwrap();
    open.add_to_outbox("mail", "open").await.unwrap();

    assert_eq!(sweep(&home, &tenure).await, Sweep { sent: 5, ..Sweep::default() });
}

async fn rows_are_relayed_while_another_transaction_is_open<DB: TestDialect>() {
    let (home, tenure) = (home::<DB>().await, tenure().await);
    let mut other = home.connect().await;
    other.run("create table other (id int)").await;
    other.run("begin").await;
    other.run("insert into other values (1)").await;

    let _relay = RelayProcess::start(&home, &tenure);
    post(&home, "first").await;
    await_mail(&tenure, 1).await;

    // The relay is running now.
    let began = Instant::now();
    post(&home, "second").await;
    await_mail(&tenure, 2).await;

    println!("{}: relayed after {:?}", DB::KIND, began.elapsed());
    if has_time_limits() {
        assert!(began.elapsed() < Duration::from_secs(1));
    }
}

// ---- Keys, options and times ----

async fn a_job_arrives_with_its_key_and_options<DB: TestDialect>() {
    let (home, tenure) = (home::<DB>().await, tenure().await);
    let traceparent = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
    let mut job = NewJob::new("grüße")
        .key("bestellung-ä7")
        .key_retention(DAY * 30)
        .priority(-3)
        .group("account-7")
        .tenant("acme")
        .max_attempts(4)
        .visibility(Duration::from_secs(77))
        .retention(DAY)
        .expire_after(DAY)
        .header("language", "de");
    job.0.traceparent = traceparent.to_owned();
    job.0.tracestate = "shop=1".to_owned();

    post(&home, job).await;
    sweep(&home, &tenure).await;

    let listed = tenure.jobs("mail", "ready").await.unwrap().remove(0);
    assert_eq!((listed.priority, &*listed.group, &*listed.tenant), (-3, "account-7", "acme"));

    let request = v1::ReceiveRequest { queues: vec!["mail".to_owned()], ..Default::default() };
    let job = tenure.client.change(request).await.unwrap().jobs.remove(0);
    assert_eq!((&*job.payload, job.key.as_deref()), ("grüße", Some("bestellung-ä7")));
    assert_eq!((job.max_attempts, job.visibility_ms), (4, 77_000));
    assert_eq!(job.headers["language"], "de");
    assert_eq!((&*job.traceparent, &*job.tracestate), (traceparent, "shop=1"));
}

async fn rows_with_one_key_become_one_job<DB: TestDialect>() {
    let (home, tenure) = (home::<DB>().await, tenure().await);
    let job = |payload| NewJob::new(payload).key("order-7");
    post_all(&home, "mail", [NewJob::new("first"), job("ada"), job("ada"), job("bob")]).await;
    post_all(&home, "other", [job("eve")]).await;

    let swept = sweep(&home, &tenure).await;

    assert_eq!(swept, Sweep { sent: 4, refused: 1, ..Sweep::default() });
    assert_eq!(mail(&tenure).await, ["ada", "first"]);
    assert_eq!(tenure.jobs("other", "ready").await.unwrap().len(), 1);

    let refusals = refusals(&mut home.connect().await).await;
    assert!(refusals.len() == 1 && refusals[0].contains("payload"), "{refusals:?}");
}

async fn a_row_stays_until_it_is_due<DB: TestDialect>() {
    let (home, tenure) = (home::<DB>().await, tenure().await);
    let mut database = home.connect().await;
    post(&home, NewJob::new("in three years").delay(DAY * 3 * 365)).await;
    post(&home, NewJob::new("tomorrow").key("renewal-7").delay(DAY)).await;
    post(&home, NewJob::new("in a moment").delay(Duration::from_millis(300))).await;
    post(&home, "now").await;

    let _relay = RelayProcess::start(&home, &tenure);
    await_mail(&tenure, 2).await;
    assert_eq!(mail(&tenure).await, ["in a moment", "now"]);

    let update = "update tenure_outbox set send_at_unix_ms = send_at_unix_ms - 86400000";
    database.run(update).await;
    await_mail(&tenure, 3).await;
    assert_eq!(mail(&tenure).await, ["in a moment", "now", "tomorrow"]);

    // A time in seconds would otherwise be due at once.
    let in_seconds = "update tenure_outbox set send_at_unix_ms = 1900000000";
    let error = database.try_run(in_seconds).await.unwrap_err();
    assert!(error.contains("milliseconds"), "{error}");
}

/// The row becomes due between the statement that cancels it and that statement's commit.
async fn a_row_that_is_being_cancelled_is_not_sent<DB: TestDialect>() {
    let (home, tenure) = (home::<DB>().await, tenure().await);
    post(&home, NewJob::new("cancelled").key("renewal-7")).await;
    post(&home, "kept").await;
    post_all(&home, "other", [NewJob::new("unrelated")]).await;

    let mut cancelling = home.connect().await;
    cancelling.run("begin").await;
    cancelling.run("delete from tenure_outbox where job_key = 'renewal-7'").await;

    let swept = sweep(&home, &tenure).await;
    assert_eq!(swept.sent, 1);
    assert!(swept.waiting["mail"].contains("open transaction"), "{swept:?}");

    cancelling.run("commit").await;
    sweep(&home, &tenure).await;
    assert_eq!(mail(&tenure).await, ["kept"]);
}

async fn the_statements_of_the_guide_work<DB: TestDialect>() {
    let (home, tenure) = (home::<DB>().await, tenure().await);
    let mut database = home.connect().await;
    let guide = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/guides/outbox.md");
    let guide = std::fs::read_to_string(guide).unwrap();
    let blocks = guide.split("```sql").skip(1).map(|rest| rest.split_once("```").unwrap().0);
    let [add, add_for_later, cancel, monitor] = blocks.collect::<Vec<_>>().try_into().unwrap();

    database.run(add).await;
    database.run(add_for_later).await;
    assert_eq!(database.run(monitor).await, 1);

    assert_eq!(sweep(&home, &tenure).await, Sweep { sent: 1, ..Sweep::default() });
    assert_eq!(tenure.jobs("shipments", "ready").await.unwrap()[0].tenant, "acme");
    assert_eq!(database.run(monitor).await, 0);

    assert_eq!(database.run(cancel).await, 1);

    // Once the row is due, it is too late to cancel it.
    database.run(add_for_later).await;
    database.run(&format!("update tenure_outbox set send_at_unix_ms = {LONG_AGO_MS}")).await;
    assert_eq!(database.run(cancel).await, 0);
}

async fn a_row_that_is_sent_again_revives_no_cancelled_job<DB: TestDialect>() {
    let (home, tenure) = (home::<DB>().await, tenure().await);
    let renewal = NewJob::new("7").key("renewal-7");
    post(&home, renewal.clone()).await;
    sweep(&home, &tenure).await;

    let (queue, key) = ("mail".to_owned(), "renewal-7".to_owned());
    tenure.client.change(v1::JobCancelRequest { queue, key, ..Default::default() }).await.unwrap();

    post(&home, renewal).await;
    assert_eq!(sweep(&home, &tenure).await.sent, 1);
    assert!(mail(&tenure).await.is_empty());
}

async fn a_job_expires_in_the_outbox_too<DB: TestDialect>() {
    let (home, tenure) = (home::<DB>().await, tenure().await);
    let settings = v1::QueueSettings { cleanup: Some("undo".to_owned()), ..Default::default() };
    tenure.client.queue("mail").configure(settings).await.unwrap();

    let long_ago = std::time::UNIX_EPOCH + Duration::from_millis(LONG_AGO_MS);
    post(&home, NewJob::new("old code").at(long_ago).expire_after(DAY)).await;
    post(&home, NewJob::new("new code").expire_after(DAY)).await;
    sweep(&home, &tenure).await;

    assert_eq!(mail(&tenure).await, ["new code"]);
    let cleanups = async || tenure.jobs("undo", "ready").await.unwrap_or_default();
    wait_for("a cleanup", async || !cleanups().await.is_empty()).await;
    assert_eq!(cleanups().await[0].payload, "old code");
}

async fn two_relays_keep_the_order_of_a_group<DB: TestDialect>() {
    let (home, tenure) = (home::<DB>().await, tenure().await);
    post_all(&home, "mail", numbers(250).map(|it| NewJob::new(it).group("account-7"))).await;

    let _relays = [RelayProcess::start(&home, &tenure), RelayProcess::start(&home, &tenure)];
    await_empty_outbox(&home).await;

    for expected in numbers(250) {
        let job = tenure.client.queue("mail").receive().await.unwrap().remove(0);
        assert_eq!(job.payload(), expected.as_bytes());
        job.ack().await.unwrap();
    }
    assert!(mail(&tenure).await.is_empty());
}

// ---- Bad rows ----

async fn a_row_that_cannot_be_sent_stops_no_other<DB: TestDialect>() {
    let (home, tenure) = (home::<DB>().await, tenure().await);
    let mut database = home.connect().await;
    let insert = |queue: &str, payload: &str, options: &str| {
        format!(
            "insert into tenure_outbox (queue, payload, options)
             values ('{queue}', '{payload}', '{options}')"
        )
    };
    let long_name = "q".repeat(300);
    let long_mistake = format!(r#"{{"headers": "{}"}}"#, "x".repeat(65_500));
    let mistakes = [
        ("mail", &*long_mistake, "invalid type"),
        (&*long_name, "{}", "queue"),
        ("mail", "[1]", "JSON object"),
        ("mail", r#"{"merge_key": "index"}"#, "unknown field `merge_key`"),
        ("mail", r#"{"key_retention_ms": 60000}"#, "7 days"),
        ("mail", r#"{"priority": 99}"#, "priority"),
    ];

    database.try_run(&insert("mail", &"x".repeat(256 * 1024 + 1), "{}")).await.unwrap_err();
    database.run(&insert("mail", "before", "{}")).await;
    for (queue, options, _) in mistakes {
        database.run(&insert(queue, "never", options)).await;
    }
    database.run(&insert("mail", "after", "{}")).await;

    assert_eq!(sweep(&home, &tenure).await, Sweep { sent: 2, refused: 6, ..Sweep::default() });
    assert_eq!(sweep(&home, &tenure).await, Sweep::default());
    assert_eq!(mail(&tenure).await, ["after", "before"]);
    for (refusal, (.., reason)) in refusals(&mut database).await.iter().zip(mistakes) {
        assert!(refusal.contains(reason), "{refusal}");
    }

    // Fix the rows, as an operator would.
    database.run("update tenure_outbox set queue = 'mail', options = null, refused = null").await;
    assert_eq!(sweep(&home, &tenure).await.sent, 6);
}

/// Some drivers send every byte string as a BLOB, for example JSON in Go.
async fn bytes_instead_of_text_stop_no_other<DB: TestDialect>() {
    let (home, tenure) = (home::<DB>().await, tenure().await);
    let mut database = home.connect().await;
    let rows = "insert into tenure_outbox (queue, payload)
                values ('mail', x'ff00'), ('mail', x'616461'), ('mail', 'bob')";
    database.run(rows).await;

    assert_eq!(sweep(&home, &tenure).await, Sweep { sent: 2, refused: 1, ..Sweep::default() });
    assert_eq!(mail(&tenure).await, ["ada", "bob"]);
    assert_eq!(refusals(&mut database).await, ["`payload` is not UTF-8"]);

    // The relay finds rows by their key and their queue as text, so these must not be BLOBs.
    for values in ["x'616461', 'mail'", "'ada', x'6d61696c'"] {
        let row =
            format!("insert into tenure_outbox (row_key, queue, payload) values ({values}, '')");
        database.try_run(&row).await.unwrap_err();
    }
}

async fn large_rows_are_sent_in_several_calls<DB: TestDialect>() {
    let (home, tenure) = (home::<DB>().await, tenure().await);
    let largest = NewJob::new("x".repeat(256 << 10));
    post_all(&home, "mail", std::iter::repeat_n(largest, 12)).await;

    assert_eq!(sweep(&home, &tenure).await, Sweep { sent: 12, ..Sweep::default() });
}

// ---- Backlogs ----

/// The server counts the rows that are read from each table. `bench outbox` measures PostgreSQL.
async fn a_sweep_skips_the_rows_that_are_not_due<DB: TestDialect>() {
    let (home, tenure) = (home::<DB>().await, tenure().await);
    let mut database = home.connect().await;
    let renewals = "insert into tenure_outbox (queue, payload, send_at_unix_ms)
                    with recursive n (i) as (select 0 union all select i + 1 from n where i < 70)
                    select 'renewals', '', 4000000000000 + a.i * 100 + b.i from n a, n b";
    database.run(renewals).await;
    database.run("analyze table tenure_outbox").await;
    let rows_read = if crate::servers::is_real_mysql() {
        "select cast(count_fetch as char) from performance_schema.table_io_waits_summary_by_table
         where object_schema = database() and object_name = 'tenure_outbox'"
    } else {
        database.run("set global userstat = 1").await;
        "select cast(rows_read as char) from information_schema.table_statistics
         where table_schema = database() and table_name = 'tenure_outbox'"
    };

    let mut relay = relay(&home, &tenure);
    for payload in numbers(5) {
        post(&home, payload).await;
        assert_eq!(relay.sweep().await.unwrap().sent, 1);
    }

    let rows_read: u64 = database.query_column(rows_read).await[0].parse().unwrap();
    assert!(rows_read < 1_000, "{rows_read}");
}

async fn one_sweep_serves_many_queues<DB: TestDialect>() {
    let (home, tenure) = (home::<DB>().await, tenure().await);
    for queue in numbers(41) {
        post_all(&home, &queue, numbers(3).map(NewJob::new)).await;
    }

    assert_eq!(sweep(&home, &tenure).await.sent, 123);
    for queue in numbers(41) {
        let jobs = tenure.jobs(&queue, "ready").await.unwrap();
        assert!(jobs.into_iter().map(|job| job.payload).eq(numbers(3)), "{queue}");
    }
}

async fn a_backlog_holds_up_no_other_queue<DB: TestDialect>() {
    let (home, tenure) = (home::<DB>().await, tenure().await);
    post_all(&home, "backlog", numbers(250).map(NewJob::new)).await;
    post(&home, "after").await;

    assert_eq!(sweep(&home, &tenure).await.sent, 101);
    assert_eq!(mail(&tenure).await, ["after"]);
}

async fn a_backlog_waits_at_a_full_queue<DB: TestDialect>() {
    let (home, tenure) = (home::<DB>().await, tenure().await);
    let set_jobs_max = async |jobs_max: u64| {
        let settings = v1::QueueSettings { jobs_max: Some(jobs_max), ..Default::default() };
        tenure.client.queue("mail").configure(settings).await.unwrap();
    };
    set_jobs_max(15).await;
    post_all(&home, "mail", numbers(250).map(NewJob::new)).await;
    post_all(&home, "other", [NewJob::new("after")]).await;

    let swept = sweep(&home, &tenure).await;
    assert_eq!((swept.sent, swept.refused), (16, 0));
    assert!(swept.waiting["mail"].contains("is full"), "{swept:?}");
    assert_eq!(mail(&tenure).await, numbers(15).collect::<Vec<_>>());

    let mut relay = RelayProcess::start(&home, &tenure);
    relay.await_line("the rows for queue `mail` are waiting");
    set_jobs_max(0).await;

    await_empty_outbox(&home).await;
    assert_eq!(mail(&tenure).await, numbers(250).collect::<Vec<_>>());
}

// ---- A restored database ----

/// The statement of a refusal that begins with `verb`.
fn advice<'a>(refusal: &'a str, verb: &str) -> &'a str {
    refusal.split('`').find(|part| part.starts_with(verb)).unwrap_or_else(|| panic!("{refusal}"))
}

async fn a_key_that_is_issued_again_is_refused_but_a_row_that_is_sent_again_is_not<
    DB: TestDialect,
>() {
    let (home, tenure) = (home::<DB>().await, tenure().await);
    let orders = || ["new", "repeat", "allowed", "sent-twice"].map(|key| NewJob::new(key).key(key));
    post_all(&home, "mail", orders()).await;
    sweep(&home, &tenure).await;

    // A job cannot be made older, so one row is dated back, and the others forward.
    post_all(&home, "mail", orders()).await;
    let mut database = home.connect().await;
    for (year, rows) in [(2037, "<>"), (2001, "=")] {
        let date = format!("created_at = '{year}-01-01 00:00:00'");
        database
            .run(&format!("update tenure_outbox set {date} where job_key {rows} 'sent-twice'"))
            .await;
    }
    let swept = sweep(&home, &tenure).await;
    assert_eq!((swept.sent, swept.refused), (1, 3));

    let refusals = refusals(&mut database).await;
    database.run(advice(&refusals[0], "update")).await;
    database.run(advice(&refusals[1], "delete")).await;
    assert_eq!(sweep(&home, &tenure).await.sent, 1);

    database.run("update tenure_outbox set refused = null where job_key = 'allowed'").await;
    assert_eq!(relay(&home, &tenure).allow_repeated_keys(true).sweep().await.unwrap().sent, 1);
    assert_eq!(mail(&tenure).await, ["allowed", "new", "new", "repeat", "sent-twice"]);
}

async fn a_row_that_has_outlived_its_key_is_refused<DB: TestDialect>() {
    let (home, tenure) = (home::<DB>().await, tenure().await);
    let job = |key| NewJob::new(key).key(key);
    let kept = job("kept").key_retention(36_500 * DAY);
    post_all(&home, "mail", [job("old"), job("fresh"), job("planned"), kept]).await;

    let mut database = home.connect().await;
    let changes = [
        ("created_at = '2001-01-01 00:00:00'".to_owned(), "fresh"),
        (format!("send_at_unix_ms = {LONG_AGO_MS}"), "planned"),
    ];
    for (change, except) in changes {
        database
            .run(&format!("update tenure_outbox set {change} where job_key <> '{except}'"))
            .await;
    }
    assert_eq!(sweep(&home, &tenure).await.refused, 1);
    assert_eq!(mail(&tenure).await, ["fresh", "kept", "planned"]);

    let refusal = refusals(&mut database).await.remove(0);
    database.run(advice(&refusal, "update")).await;
    assert_eq!(sweep(&home, &tenure).await.sent, 1);
}

// ---- The relay's status ----

/// Runs a relay until its status satisfies `is_wanted`.
async fn status_when<DB: Dialect>(relay: Relay<DB>, is_wanted: fn(&Status) -> bool) -> Status {
    let mut status = relay.status();
    tokio::select! {
        error = relay.run() => panic!("the relay has ended: {error}"),
        status = timeout(LIMIT, status.wait_for(is_wanted)) => status.unwrap().unwrap().clone(),
    }
}

async fn the_status_has_the_oldest_due_row_and_the_refused_ones<DB: TestDialect>() {
    let home = home::<DB>().await;
    let mut database = home.connect().await;
    let rows = format!(
        "('a', '', {LONG_AGO_MS} - 86400000000, 'wrong'), ('a', '', 9 * {LONG_AGO_MS}, null), \
         ('b', '', {LONG_AGO_MS}, null), ('c', '', {LONG_AGO_MS} + 86400000000, null)"
    );
    let columns = "queue, payload, send_at_unix_ms, refused";
    database.run(&format!("insert into tenure_outbox ({columns}) values {rows}")).await;

    // Tenure is down, which must not hide the backlog.
    let options = ClientOptions::default().timeout(Duration::from_millis(100));
    let unreachable = Client::with_options(["127.0.0.1:1"], options).unwrap();
    let relay = Relay::<DB>::new((*home.pool.connect_options()).clone(), unreachable);
    let has_failed =
        |status: &Status| status.problem.as_ref().is_some_and(|it| it.contains("Tenure"));
    let backlog = status_when(relay, has_failed).await.backlog;

    let since_long_ago = UNIX_EPOCH.elapsed().unwrap() - Duration::from_millis(LONG_AGO_MS);
    assert!(backlog.oldest_due.abs_diff(since_long_ago) < DAY, "{backlog:?}");
    assert_eq!(backlog.refused_rows, 1);
}

async fn an_idle_relay_does_not_bind_its_outbox<DB: TestDialect>() {
    let (home, staging, production) = (home::<DB>().await, tenure().await, tenure().await);

    let status = status_when(relay(&home, &staging), |status| status.problem.is_none()).await;
    assert_eq!(status.backlog, Backlog::default());

    post(&home, "one").await;
    assert_eq!(sweep(&home, &production).await.sent, 1);
}

// ---- The relay's set-up ----

async fn a_relay_waits_for_a_free_connection_at_its_start<DB: TestDialect>() {
    let (home, tenure) = (home::<DB>().await, tenure().await);
    let name = home.url.rsplit_once('/').unwrap().1;
    let mut database = home.connect().await;
    database.run(&format!("create user busy_{name} with max_user_connections 1")).await;
    database.run(&format!("grant all on {name}.* to busy_{name}")).await;
    let url = home.url.replace("root@", &format!("busy_{name}@"));
    let _only_connection = DB::Connection::connect(&url).await.unwrap();

    let mut relay =
        RelayProcess::with_flags(&["--database", &url, "--endpoints", &tenure.endpoint]);

    relay.await_line("still trying");
}

async fn a_relay_works_in_a_session_with_safe_updates<DB: TestDialect>() {
    let (home, tenure) = (home::<DB>().await, tenure().await);
    let name = home.url.rsplit_once('/').unwrap().1;
    let mut database = home.connect().await;
    database.run(&format!("create user careful_{name}")).await;
    database.run(&format!("grant all on {name}.* to careful_{name}")).await;
    // Other tests share the server, so only this user gets the setting.
    let setting = "set sql_safe_updates = (current_user() like 'careful%')";
    database.run(&format!("set global init_connect = \"{setting}\"")).await;
    post(&home, "first").await;

    let url = home.url.replace("root@", &format!("careful_{name}@"));
    let _relay = RelayProcess::with_flags(&["--database", &url, "--endpoints", &tenure.endpoint]);

    await_empty_outbox(&home).await;
    assert_eq!(mail(&tenure).await, ["first"]);
}

async fn a_refused_login_ends_the_start_although_no_row_is_due<DB: TestDialect>() {
    let (home, tenure) = (home::<DB>().await, tenure().await);
    let url = home.url.replace("postgres@", "nobody:x@").replace("root@", "nobody:x@");

    let mut relay =
        RelayProcess::with_flags(&["--database", &url, "--endpoints", &tenure.endpoint]);

    relay.await_line("nobody");
    assert!(!relay.0.wait().unwrap().success());
}

/// A wrong setting of the relay must not mark rows as refused.
async fn a_missing_namespace_refuses_no_row<DB: TestDialect>() {
    let (home, tenure) = (home::<DB>().await, tenure().await);
    post(&home, "one").await;

    let flags = ["--database", &home.url, "--endpoints", &tenure.endpoint, "--namespace", "shpo"];
    let mut relay = RelayProcess::with_flags(&flags);

    relay.await_line("unknown namespace `shpo`");
    assert!(!relay.0.wait().unwrap().success());
    assert_eq!(sweep(&home, &tenure).await.sent, 1);
}

async fn a_relay_in_another_namespace_sends_nothing<DB: TestDialect>() {
    let (home, tenure) = (home::<DB>().await, tenure().await);
    post(&home, "one").await;
    sweep(&home, &tenure).await;
    post(&home, "two").await;

    let shop = v1::NamespaceCreateRequest { name: "shop".into(), ..Default::default() };
    tenure.client.change(shop).await.unwrap();

    let flags = ["--database", &home.url, "--endpoints", &tenure.endpoint, "--namespace", "shop"];
    let error = RelayProcess::with_flags(&flags).await_line("--allow");

    assert!(error.contains("/shop`"), "{error}");
    assert_eq!(sweep(&home, &tenure).await.sent, 1);
}

/// As after a switchover, the relay's old connections stay read-only, but new ones can write.
async fn a_relay_leaves_a_server_that_has_become_read_only<DB: TestDialect>() {
    let (home, tenure) = (home::<DB>().await, tenure().await);
    let mut database = home.connect().await;
    let name = home.url.rsplit_once('/').unwrap().1;
    let set_read_only = format!("alter database {name} set default_transaction_read_only =");
    post(&home, "one").await;

    database.run(&format!("{set_read_only} on")).await;
    let mut relay = RelayProcess::start(&home, &tenure);
    relay.await_line("read-only");
    database.run(&format!("{set_read_only} off")).await;

    await_mail(&tenure, 1).await;
}

/// A relay that cannot delete rows would send them again and again, and they would become new jobs
/// after 7 days.
async fn a_relay_that_may_not_delete_sends_nothing<DB: TestDialect>() {
    let (home, tenure) = (home::<DB>().await, tenure().await);
    post(&home, "one").await;

    let name = home.url.rsplit_once('/').unwrap().1;
    let create_role = if DB::KIND == "postgres" {
        [
            "create role keeps_NAME login",
            "grant select, insert, update on all tables in schema public to keeps_NAME",
        ]
    } else {
        ["create user keeps_NAME", "grant select, insert, update on NAME.* to keeps_NAME"]
    };
    for sql in create_role {
        home.connect().await.run(&sql.replace("NAME", name)).await;
    }

    let role = format!("keeps_{name}@");
    let url = home.url.replace("postgres@", &role).replace("root@", &role);
    let swept = Relay::<DB>::new(url.parse().unwrap(), tenure.client.clone()).sweep().await;

    assert!(matches!(swept, Err(Error::Database(_))), "{swept:?}");
    assert!(mail(&tenure).await.is_empty());
    assert_eq!(sweep(&home, &tenure).await.sent, 1);
}

async fn a_copy_of_the_database_sends_nothing<DB: TestDialect>() {
    let (home, production, staging) = (home::<DB>().await, tenure().await, tenure().await);
    post(&home, "one").await;
    sweep(&home, &production).await;
    post(&home, "two").await;

    // The relay exits, and names the flag that allows sending anyway.
    let mut refused = RelayProcess::start(&home, &staging);
    let error = refused.await_line("copy of the database");
    assert!(!refused.0.wait().unwrap().success());
    assert!(mail(&staging).await.is_empty());

    let issuer = staging.client.issuer().await.unwrap();
    assert!(error.contains(&format!("--allow {issuer}")), "{error}");
    let flags = ["--database", &home.url, "--endpoints", &staging.endpoint, "--allow", &issuer];
    let allowed = RelayProcess::with_flags(&flags);
    await_empty_outbox(&home).await;
    drop(allowed);
    assert_eq!(mail(&staging).await, ["two"]);

    // From now on, production is the other cluster. A sweep without a due row does not check that.
    sweep(&home, &production).await;
    post(&home, "three").await;
    assert!(matches!(relay(&home, &production).sweep().await, Err(Error::OtherDestination { .. })));
}

async fn a_relay_without_its_table_says_how_to_create_it<DB: TestDialect>() {
    let mut relay = RelayProcess::with_flags(&["--database", &DB::address().await]);

    relay.await_line("tenure guard sql");

    assert!(!relay.0.wait().unwrap().success());
}

async fn a_relay_trusts_the_authority_of_the_cluster<DB: TestDialect>() {
    let (home, tenure) = (home::<DB>().await, tenure().await);
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), tenure.authority()).unwrap();
    post(&home, "one").await;

    let endpoint = format!("https://{}", tenure.endpoint);
    let authority = file.path().to_str().unwrap();
    let flags = ["--database", &home.url, "--endpoints", &endpoint, "--cacert", authority];
    let _relay = RelayProcess::with_flags(&flags);

    await_mail(&tenure, 1).await;
}

async fn a_relay_works_behind_pgbouncer<DB: TestDialect>() {
    let (home, tenure) = (home::<DB>().await, tenure().await);
    let (_pgbouncer, url) = pgbouncer(&home.url);
    post_all(&home, "mail", numbers(250).map(NewJob::new)).await;

    let flags = ["--database", &url, "--endpoints", &tenure.endpoint];
    let _relays = [RelayProcess::with_flags(&flags), RelayProcess::with_flags(&flags)];

    await_empty_outbox(&home).await;
    assert_eq!(mail(&tenure).await, numbers(250).collect::<Vec<_>>());
}

async fn a_relay_is_killed_again_and_again<DB: TestDialect>() {
    let (home, tenure) = (home::<DB>().await, tenure().await);
    let writer = async {
        for payload in numbers(600) {
            post(&home, payload).await;
        }
    };
    let killer = async {
        for round in 0..25_u64 {
            let relay = RelayProcess::start(&home, &tenure);
            // Each round kills the relay at another point of its work.
            tokio::time::sleep(Duration::from_millis(30 + round * 7 % 60)).await;
            drop(relay);
        }
    };
    tokio::join!(writer, killer);

    // From here on, two relays run at once.
    let _relays = [RelayProcess::start(&home, &tenure), RelayProcess::start(&home, &tenure)];
    await_empty_outbox(&home).await;

    assert_eq!(mail(&tenure).await, numbers(600).collect::<Vec<_>>());
}
