//! Messages that are written together with a change reach their queue exactly once.

use std::io::{BufRead as _, BufReader};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use tenure_client::v1;
use tenure_guard::relay::{Error, Relay, SweepStats};
use tenure_guard::{Dialect, Tx};

use crate::servers::{
    SqlConnection, Tenure, TestDatabase, TestDialect, home, pool, statement, tenure,
};
use crate::{LIMIT, has_time_limits, tests, wait_for};

tests! {
    a_deleted_row_does_not_hide_the_next: postgres mysql sqlite;
    a_row_that_commits_late_is_sent: postgres mysql;
    a_sweep_ends_while_programs_write: postgres mysql;
    rows_are_relayed_while_another_transaction_is_open: postgres mysql;
    one_message_that_cannot_be_sent_stops_no_other: postgres mysql sqlite;
    bytes_instead_of_text_stop_no_other: sqlite;
    a_full_queue_holds_up_no_other: postgres mysql sqlite;
    a_missing_namespace_refuses_no_message: postgres;
    a_relay_that_may_not_delete_sends_nothing: postgres mysql;
    a_copy_of_the_database_sends_nothing: postgres mysql sqlite;
    a_relay_trusts_the_authority_of_the_cluster: sqlite;
    a_relay_is_killed_again_and_again: postgres mysql sqlite;
}

/// The messages in the queue `mail`, in order.
async fn mail(tenure: &Tenure) -> Vec<String> {
    let jobs = tenure.jobs("mail", "ready").await.unwrap_or_default();
    let mut all: Vec<String> = jobs.into_iter().map(|job| job.payload).collect();
    all.sort();
    all
}

fn relay<DB: Dialect>(home: &TestDatabase<DB>, tenure: &Tenure) -> Relay<DB> {
    Relay::new(home.pool.clone(), tenure.client.clone())
}

async fn post<DB: Dialect>(home: &TestDatabase<DB>, payload: &str) {
    let mut tx = Tx::begin(&home.pool).await.unwrap();
    tx.outbox("mail", payload).await.unwrap();
    tx.commit().await.unwrap();
}

async fn a_deleted_row_does_not_hide_the_next<DB: TestDialect>() {
    let (home, tenure) = (home::<DB>().await, tenure().await);
    let relay = relay(&home, &tenure);
    for payload in ["one", "two", "three"] {
        post(&home, payload).await;
        assert_eq!(relay.sweep().await.unwrap(), SweepStats { sent: 1, ..SweepStats::default() });
    }
    let mut line = home.connect().await;
    line.run(&statement(DB::PACK, "outbox")).await;
    // A row may be much older than the commit of its transaction, so its age must not matter.
    line.run("update tenure_outbox set created_at = '2001-01-01 00:00:00'").await;
    relay.sweep().await.unwrap();
    assert_eq!(mail(&tenure).await, ["one", "three", "to=ada", "two"]);
    assert!(line.query_column("select dedup_key from tenure_outbox").await.is_empty());
}

async fn a_row_that_commits_late_is_sent<DB: TestDialect>() {
    let (home, tenure) = (home::<DB>().await, tenure().await);
    let relay = relay(&home, &tenure);
    let mut late = Tx::begin(&home.pool).await.unwrap();
    late.outbox("mail", "10").await.unwrap();
    post(&home, "11").await;
    assert_eq!(relay.sweep().await.unwrap().sent, 1);
    late.commit().await.unwrap();
    assert_eq!(relay.sweep().await.unwrap().sent, 1);
    assert_eq!(mail(&tenure).await, ["10", "11"]);
}

/// A row that committed late, or whose queue was full, is left for the next sweep.
async fn a_sweep_ends_while_programs_write<DB: TestDialect>() {
    let (home, tenure) = (home::<DB>().await, tenure().await);
    let relay = relay(&home, &tenure);
    let is_over = AtomicBool::new(false);
    let program = async || {
        while !is_over.load(Ordering::Relaxed) {
            post(&home, "one more").await;
        }
    };
    let sweeps = async {
        for _ in 0..5 {
            let swept = tokio::time::timeout(LIMIT, relay.sweep()).await;
            assert!(matches!(swept, Ok(Ok(_))), "{swept:?}");
        }
        is_over.store(true, Ordering::Relaxed);
    };
    tokio::join!(program(), program(), program(), program(), sweeps);
}

/// The program `tenure-relay`.
struct Program(Child);

impl Program {
    fn start<DB: Dialect>(home: &TestDatabase<DB>, tenure: &Tenure) -> Self {
        let program = relay_program();
        let arguments = ["--database", &home.url, "--endpoints", &tenure.endpoint];
        Self(Command::new(program).args(arguments).stderr(Stdio::piped()).spawn().unwrap())
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        let _ = self.0.kill();
        self.0.wait().unwrap();
    }
}

async fn await_mail(tenure: &Tenure, count: usize) {
    wait_for(&format!("{count} messages"), async || mail(tenure).await.len() >= count).await;
}

async fn rows_are_relayed_while_another_transaction_is_open<DB: TestDialect>() {
    let (home, tenure) = (home::<DB>().await, tenure().await);
    let mut other = home.connect().await;
    other.run("create table other (id int)").await;
    other.run("begin").await;
    other.run("insert into other values (1)").await;
    let _relay = Program::start(&home, &tenure);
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

async fn one_message_that_cannot_be_sent_stops_no_other<DB: TestDialect>() {
    let (home, tenure) = (home::<DB>().await, tenure().await);
    let mut line = home.connect().await;
    let write = async |line: &mut SqlConnection<DB>, queue: &str, payload: &str| {
        line.try_run(&format!(
            "insert into tenure_outbox (queue, payload) values ('{queue}', '{payload}')"
        ))
        .await
    };
    write(&mut line, "mail", &"x".repeat(256 * 1024 + 1)).await.unwrap_err();
    write(&mut line, "mail", "before").await.unwrap();
    // This is not a valid name for a queue.
    write(&mut line, &"q".repeat(300), "never").await.unwrap();
    write(&mut line, "mail", "after").await.unwrap();
    let swept = relay(&home, &tenure).sweep().await.unwrap();
    assert_eq!(swept, SweepStats { sent: 2, refused: 1, remaining: 0 });
    assert_eq!(mail(&tenure).await, ["after", "before"]);
    let reason = line.query_column("select refused from tenure_outbox").await;
    assert!(reason.len() == 1 && reason[0].contains("queue"), "{reason:?}");
    // Fix the rejected outbox row, as an operator would.
    line.run("update tenure_outbox set queue = 'mail', refused = null").await;
    assert_eq!(relay(&home, &tenure).sweep().await.unwrap().sent, 1);
}

/// Some drivers send every byte string as a BLOB, for example JSON in Go.
async fn bytes_instead_of_text_stop_no_other<DB: TestDialect>() {
    let (home, tenure) = (home::<DB>().await, tenure().await);
    let mut line = home.connect().await;
    let insert = "insert into tenure_outbox (queue, payload) values ('mail', ";
    line.run(&format!("{insert}x'ff00'), ('mail', x'616461'), ('mail', 'bob')")).await;
    let swept = relay(&home, &tenure).sweep().await.unwrap();
    assert_eq!(swept, SweepStats { sent: 2, refused: 1, remaining: 0 });
    assert_eq!(mail(&tenure).await, ["ada", "bob"]);
    let reason = line.query_column("select refused from tenure_outbox").await;
    assert!(reason.len() == 1 && reason[0].contains("UTF-8"), "{reason:?}");
    // A blob key must be refused: the relay deletes rows by their key as text, and would not find
    // the row.
    let row =
        "insert into tenure_outbox (dedup_key, queue, payload) values (x'616461', 'mail', 'eve')";
    line.try_run(row).await.unwrap_err();
}

async fn a_full_queue_holds_up_no_other<DB: TestDialect>() {
    let (home, tenure) = (home::<DB>().await, tenure().await);
    let allow = async |jobs_max: u64| {
        let settings = Some(v1::QueueSettings { jobs_max: Some(jobs_max), ..Default::default() });
        let request =
            v1::QueueConfigureRequest { queue: "full".to_owned(), settings, ..Default::default() };
        tenure.client.change(request).await.unwrap()
    };
    allow(2).await;
    let mut tx = Tx::begin(&home.pool).await.unwrap();
    for number in 0..250 {
        tx.outbox("full", &number.to_string()).await.unwrap();
    }
    tx.outbox("mail", "after").await.unwrap();
    tx.commit().await.unwrap();
    let swept = relay(&home, &tenure).sweep().await.unwrap();
    assert_eq!(swept, SweepStats { sent: 3, refused: 0, remaining: 248 });
    assert_eq!(mail(&tenure).await, ["after"]);
    allow(0).await;
    assert_eq!(relay(&home, &tenure).sweep().await.unwrap().sent, 248);
}

/// A wrong setting of the relay must not mark messages as refused.
async fn a_missing_namespace_refuses_no_message<DB: TestDialect>() {
    let (home, tenure) = (home::<DB>().await, tenure().await);
    post(&home, "one").await;
    let arguments =
        ["--database", &home.url, "--endpoints", &tenure.endpoint, "--namespace", "shpo"];
    let program = Command::new(relay_program()).args(arguments).stderr(Stdio::piped()).spawn();
    let mut program = Program(program.unwrap());
    let mut stderr = String::new();
    BufReader::new(program.0.stderr.take().unwrap()).read_line(&mut stderr).unwrap();
    assert!(
        stderr.contains("1 messages are waiting") && stderr.contains("unknown namespace `shpo`"),
        "{stderr}"
    );
    drop(program);
    assert_eq!(relay(&home, &tenure).sweep().await.unwrap().sent, 1);
}

/// A relay that cannot delete rows would send them again and again, and they would become new jobs
/// after 7 days.
async fn a_relay_that_may_not_delete_sends_nothing<DB: TestDialect>() {
    let (home, tenure) = (home::<DB>().await, tenure().await);
    let name = home.url.rsplit_once('/').unwrap().1;
    let roles = if DB::KIND == "postgres" {
        [
            "create role keeps_NAME login",
            "grant select, insert, update on all tables in schema public to keeps_NAME",
        ]
    } else {
        ["create user keeps_NAME", "grant select, insert, update on NAME.* to keeps_NAME"]
    };
    for sql in roles {
        home.connect().await.run(&sql.replace("NAME", name)).await;
    }
    post(&home, "one").await;
    let role = format!("keeps_{name}@");
    let pool = pool::<DB>(&home.url.replace("postgres@", &role).replace("root@", &role)).await;
    let swept = Relay::new(pool, tenure.client.clone()).sweep().await;
    assert!(matches!(swept, Err(Error::Database(_))), "{swept:?}");
    assert!(mail(&tenure).await.is_empty());
    assert_eq!(relay(&home, &tenure).sweep().await.unwrap().sent, 1);
}

async fn a_copy_of_the_database_sends_nothing<DB: TestDialect>() {
    let (home, production, staging) = (home::<DB>().await, tenure().await, tenure().await);
    post(&home, "one").await;
    relay(&home, &production).sweep().await.unwrap();
    post(&home, "two").await;
    let Err(Error::OtherIssuer { met, .. }) = relay(&home, &staging).sweep().await else {
        panic!("it was sent")
    };
    // The relay exits, and names the flag that allows sending anyway.
    let mut program = Program::start(&home, &staging);
    let stderr = std::io::read_to_string(program.0.stderr.take().unwrap()).unwrap();
    assert!(stderr.contains(&format!("--allow {met}")), "{stderr}");
    assert!(mail(&staging).await.is_empty());
    relay(&home, &staging).allow(Some(met)).sweep().await.unwrap();
    assert_eq!(mail(&staging).await, ["two"]);
    assert!(
        relay(&home, &production).sweep().await.is_ok(),
        "an empty outbox does not check the issuer"
    );
    post(&home, "three").await;
    assert!(matches!(relay(&home, &production).sweep().await, Err(Error::OtherIssuer { .. })));
}

async fn a_relay_trusts_the_authority_of_the_cluster<DB: TestDialect>() {
    let (home, tenure) = (home::<DB>().await, tenure().await);
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), tenure.authority()).unwrap();
    post(&home, "one").await;
    let endpoint = format!("https://{}", tenure.endpoint);
    let mut program = Command::new(relay_program());
    program.args(["--database", &home.url, "--endpoints", &endpoint, "--cacert"]).arg(file.path());
    let _relay = Program(program.spawn().unwrap());
    await_mail(&tenure, 1).await;
}

async fn a_relay_is_killed_again_and_again<DB: TestDialect>() {
    let (home, tenure) = (home::<DB>().await, tenure().await);
    let writer = async {
        for number in 0..600 {
            post(&home, &format!("{number:03}")).await;
        }
    };
    let killer = async {
        for round in 0..25_u64 {
            let program = Program::start(&home, &tenure);
            // Each round kills the relay at another point of its work.
            tokio::time::sleep(Duration::from_millis(30 + round * 7 % 60)).await;
            drop(program);
        }
    };
    tokio::join!(writer, killer);
    // From here on, two relays run at once.
    let _relays = [Program::start(&home, &tenure), Program::start(&home, &tenure)];
    let mut line = home.connect().await;
    let count = "select cast(count(*) as char(3)) from tenure_outbox";
    wait_for("the outbox to be empty", async || line.query_column(count).await == ["0"]).await;
    let all = mail(&tenure).await;
    assert_eq!(all, (0..600).map(|number| format!("{number:03}")).collect::<Vec<_>>());
}

/// `CARGO_BIN_EXE_tenure-relay` does not survive `xtask/rustc`, because some shells drop variables
/// with a hyphen in their name.
fn relay_program() -> std::path::PathBuf {
    std::env::current_exe().unwrap().parent().unwrap().with_file_name("tenure-relay")
}
