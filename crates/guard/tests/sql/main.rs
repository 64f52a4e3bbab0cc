//! Tests the SQL guards with real databases. Each server starts once, in its own directory, and
//! ends with this program.

#![allow(clippy::unwrap_used, reason = "a test may panic")]
#![cfg(target_os = "linux")]

mod fences;
mod install;
mod jobs;
mod outbox;
mod protection;
mod servers;
mod transactions;
#[path = "../worker/mod.rs"]
mod worker;

use std::future::Future;
use std::time::{Duration, Instant};

/// The timeout of every wait. It only serves to end a hanging test.
const LIMIT: Duration = Duration::from_secs(60);

const WORKER_ENTRY: &str =
    "fences::a_worker_that_is_frozen_before_its_transaction_is_refused::sqlite";

/// The entry point of a [`worker::Worker`] process.
async fn work(task: &[&str]) {
    match *task {
        ["writes", "postgres", url, token, pause] => {
            fences::write::<sqlx::Postgres>(url, token, pause).await
        }
        ["writes", "mysql", url, token, pause] => {
            fences::write::<sqlx::MySql>(url, token, pause).await
        }
        ["writes", "sqlite", url, token, pause] => {
            fences::write::<sqlx::Sqlite>(url, token, pause).await
        }
        ["works", "postgres", url, endpoint, pause] => {
            jobs::work::<sqlx::Postgres>(url, endpoint, pause).await
        }
        ["works", "mysql", url, endpoint, pause] => {
            jobs::work::<sqlx::MySql>(url, endpoint, pause).await
        }
        ["works", "sqlite", url, endpoint, pause] => {
            jobs::work::<sqlx::Sqlite>(url, endpoint, pause).await
        }
        _ => panic!("{task:?}"),
    }
}

fn run(test: impl Future<Output = ()>) {
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    worker::divert(|task| runtime.block_on(work(task)));
    runtime.block_on(test);
}

async fn wait_for(description: &str, mut ready: impl AsyncFnMut() -> bool) {
    let until = Instant::now() + LIMIT;
    while !ready().await {
        assert!(Instant::now() < until, "gave up waiting for {description}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Whether this run is a benchmark on an idle machine: `cargo xtask proof latency`.
fn has_time_limits() -> bool {
    std::env::var_os("TENURE_TIME_LIMITS").is_some_and(|value| value == "1")
}

/// Creates a test from each function, for each of the given databases. `pgbouncer` is PostgreSQL
/// with that pooler, and `sqlite3` is SQLite with its command-line program.
macro_rules! tests {
    ($($name:ident: $($database:ident)*;)*) => {$(
        mod $name {
            $(crate::tests! { @one $name $database })*
        }
    )*};
    (@one $name:ident postgres) => {
        #[test]
        #[ignore = "needs PostgreSQL"]
        fn postgres() { crate::run(super::$name::<sqlx::Postgres>()) }
    };
    (@one $name:ident pgbouncer) => {
        #[test]
        #[ignore = "needs PostgreSQL, PgBouncer"]
        fn postgres() { crate::run(super::$name::<sqlx::Postgres>()) }
    };
    (@one $name:ident mysql) => {
        #[test]
        #[ignore = "needs MariaDB"]
        fn mysql() { crate::run(super::$name::<sqlx::MySql>()) }
    };
    (@one $name:ident sqlite) => {
        #[test]
        fn sqlite() { crate::run(super::$name::<sqlx::Sqlite>()) }
    };
    (@one $name:ident sqlite3) => {
        #[test]
        #[ignore = "needs sqlite3"]
        fn sqlite() { crate::run(super::$name::<sqlx::Sqlite>()) }
    };
}
pub(crate) use tests;
