//! Runs the Rust examples of the guides to guards and to the outbox.
//!
//! `rust_examples.rs`, in the tests of the command line, checks that they match the documents.

#![cfg(target_os = "linux")]
#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::process::Command;
use std::sync::Arc;

use object_store::ObjectStore;
use object_store::memory::InMemory;
use sqlx::SqlitePool;
use sqlx::sqlite::SqliteConnectOptions;
use tempfile::TempDir;
use tenure_client::NewJob;
use tenure_guard::objects::GuardedStore;
use tenure_guard::{Token, Tx, files};

type Outcome = Result<(), Box<dyn std::error::Error>>;

/// The fencing token that a child process finds in `TENURE_TOKEN`.
const TOKEN: u64 = 7;

/// Runs a test again in a child process, which has an empty directory and a token, like a program
/// under `tenure lock`. Returns false in that child, which must then do the test.
fn has_run_in_child(test: &str) -> bool {
    if std::env::var_os("GUARD_TEST_CHILD").is_some() {
        return false;
    }

    let directory = tempfile::tempdir().unwrap();
    let child = Command::new(std::env::current_exe().unwrap())
        .args([test, "--exact"])
        .env("GUARD_TEST_CHILD", "1")
        .env("TENURE_TOKEN", TOKEN.to_string())
        .current_dir(directory.path())
        .output()
        .unwrap();

    let output = String::from_utf8_lossy(&child.stdout);
    assert!(output.contains("ok. 1 passed"), "{output}");
    true
}

/// Computes the next report from the last one.
fn next(last: impl AsRef<[u8]>) -> Vec<u8> {
    [last.as_ref(), b", Tuesday"].concat()
}

async fn database_with(table: &'static str) -> (TempDir, SqlitePool) {
    let directory = tempfile::tempdir().unwrap();
    let file = SqliteConnectOptions::new().filename(directory.path().join("shop.db"));
    let pool = SqlitePool::connect_with(file.create_if_missing(true)).await.unwrap();

    tenure_guard::install(&pool).await.unwrap();
    sqlx::query(table).execute(&pool).await.unwrap();
    (directory, pool)
}

async fn column(pool: &SqlitePool, query: &'static str) -> Vec<String> {
    sqlx::query_scalar(query).fetch_all(pool).await.unwrap()
}

#[rustfmt::skip]
async fn add_report(pool: SqlitePool, token: u64) -> Outcome {
    let mut tx = Tx::begin(&pool).await?.fence("reports/nightly", Token::new(token)).await?;
    if tx.once("report/2026-01-31").await? {
        sqlx::query("insert into report (day) values ('2026-01-31')").execute(&mut *tx).await?;
        tx.add_to_outbox("mail", "the report is there").await?;
    }
    tx.commit().await?;
    Ok(())
}

#[tokio::test]
async fn the_report_is_added_once_and_an_earlier_holder_is_refused() {
    let (_directory, pool) = database_with("create table report (day text)").await;

    add_report(pool.clone(), TOKEN).await.unwrap();
    add_report(pool.clone(), TOKEN + 1).await.unwrap();
    let earlier_holder = add_report(pool.clone(), TOKEN).await;

    assert!(earlier_holder.unwrap_err().to_string().contains("stale"));
    assert_eq!(column(&pool, "select day from report").await, ["2026-01-31"]);
    assert_eq!(column(&pool, "select queue from tenure_outbox").await, ["mail"]);
}

#[tokio::test]
#[rustfmt::skip]
async fn an_order_commits_with_its_job() -> Outcome {
    let (_directory, pool) = database_with("create table orders (id text)").await;

    let mut tx = pool.begin().await?;
    sqlx::query("insert into orders values ('43')").execute(&mut *tx).await?;
    tenure_guard::add_to_outbox(&mut tx, "shipments", NewJob::new("43").key("43")).await?;
    tx.commit().await?;

    assert_eq!(column(&pool, "select id from orders").await, ["43"]);
    assert_eq!(column(&pool, "select queue from tenure_outbox").await, ["shipments"]);
    Ok(())
}

#[rustfmt::skip]
fn update_file() -> Outcome {
    use tenure_guard::files::{self, Token};

    let token = Token::new(std::env::var("TENURE_TOKEN")?.parse()?);
    files::raise("report.json", token)?;
    let last = std::fs::read("report.json")?;
    files::write("report.json", token, next(last))?;
    Ok(())
}

#[test]
fn the_file_is_updated_and_then_refuses_an_earlier_holder() {
    if has_run_in_child("the_file_is_updated_and_then_refuses_an_earlier_holder") {
        return;
    }
    let earlier = Token::new(TOKEN - 1);
    files::write("report.json", earlier, "Monday").unwrap();

    update_file().unwrap();

    assert!(files::write("report.json", earlier, "late").unwrap_err().is_stale());
    assert_eq!(std::fs::read_to_string("report.json").unwrap(), "Monday, Tuesday");
}

#[rustfmt::skip]
async fn update_object(s3: Arc<dyn ObjectStore>) -> Outcome {
    use tenure_guard::files::Token;
    use tenure_guard::objects::GuardedStore;

    let store = GuardedStore::new(s3); // any store of the crate `object_store`
    let token = Token::new(std::env::var("TENURE_TOKEN")?.parse()?);
    let mut report = store.open("reports/nightly", token).await?; // raises the token
    let last = report.read().await?;
    report.write(next(last)).await?;
    Ok(())
}

#[tokio::test]
async fn the_object_is_updated_and_then_refuses_an_earlier_holder() {
    if has_run_in_child("the_object_is_updated_and_then_refuses_an_earlier_holder") {
        return;
    }
    let s3 = Arc::new(InMemory::new());
    let store = GuardedStore::new(s3.clone());
    let mut earlier = store.open("reports/nightly", Token::new(TOKEN - 1)).await.unwrap();
    earlier.write("Monday").await.unwrap();

    update_object(s3).await.unwrap();

    assert!(earlier.write("late").await.unwrap_err().is_stale());
    assert_eq!(store.read("reports/nightly").await.unwrap(), "Monday, Tuesday");
}
