//! An empty server for each test of an application (feature `testing`).
//!
//! ```no_run
//! # async fn example() {
//! let server = tenure_client::testing::TestServer::start().await;
//! server.client().put("colour", "green").await.unwrap();
//! # }
//! ```
//!
//! Each server has its own port and a temporary directory, so tests can run in parallel. It ignores
//! the `TENURE_*` variables of the developer, and ends with its test, even if the test is killed.
//! For a child process, set `TENURE_ENDPOINTS` to [`TestServer::endpoint`].
//!
//! The server program is `TENURE_BINARY` if that is set, otherwise a `tenure` that Cargo has built
//! in the same target directory, otherwise `tenure` on the `PATH`.

use std::env;
use std::path::PathBuf;
use std::process::Stdio;

use tenure_wire::tenure::v1;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::{Child, Command};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::once::planned_crash::{
    POLL_EVERY, TIMEOUT, expire_lease, plan_crash, step_name, take_unused_crashes,
};
use crate::transport::client::{Client, ClientOptions};

/// A server that runs until this is dropped. Its methods panic instead of returning errors.
#[derive(Debug)]
pub struct TestServer {
    endpoint: String,
    client: Client,
    issuer: String,
    /// The server process. Dropping it closes its standard input, so that it deletes its data and
    /// exits.
    _process: Child,
}

impl TestServer {
    /// Starts an empty server, and waits until it is ready.
    ///
    /// # Panics
    /// If the program is not found or does not start.
    pub async fn start() -> Self {
        let program = program();
        let mut command = Command::new(&program);
        command.args(["serve", "--dev", "--listen", "127.0.0.1:0", "--stop-on-eof"]);
        for (name, _) in env::vars_os() {
            if name.as_encoded_bytes().starts_with(b"TENURE_") {
                command.env_remove(name);
            }
        }
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut process = command.spawn().unwrap_or_else(|error| {
            panic!(
                "cannot run `{}`: {error}. Install Tenure, or set TENURE_BINARY to its path",
                program.display()
            )
        });

        // Forward the log with `eprintln!`, which unlike inherited output is only shown if the test
        // fails.
        let mut log = BufReader::new(process.stderr.take().expect("it is piped")).lines();
        let logging = tokio::spawn(async move {
            while let Ok(Some(line)) = log.next_line().await {
                eprintln!("tenure: {line}");
            }
        });

        // The server prints its address when it is ready.
        let mut output = BufReader::new(process.stdout.take().expect("it is piped")).lines();
        let line =
            timeout(TIMEOUT, output.next_line()).await.expect("the server did not start in time");
        let Ok(Some(endpoint)) = line else {
            let _ = timeout(TIMEOUT, logging).await;
            panic!(
                "`{} serve --dev` ended before it was ready: see its log above",
                program.display()
            );
        };

        let mut options = ClientOptions::default().timeout(TIMEOUT);
        options.stuck_work_in_test = Some(CancellationToken::new());
        let client = Client::with_options([&endpoint], options);
        let client = client.expect("the server prints its address");
        let issuer = client.issuer().await.expect("the server responds");
        Self { client, issuer, endpoint, _process: process }
    }

    /// The address of the server, such as `127.0.0.1:40321`.
    #[must_use]
    pub fn endpoint(&self) -> &str {
        &self.endpoint
    }

    /// A client of the server.
    #[must_use]
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Ends the running attempt at a key or at the step with this name, in any scope, as if its
    /// worker had died and its lease had expired. Drop or abort the work first: work that continues
    /// can still store its result.
    ///
    /// # Panics
    /// If no attempt at the key is running.
    pub async fn expire_attempt(&self, key: impl std::fmt::Display) {
        let key = key.to_string();
        let page = |after, limit| v1::IdempotencyListRequest {
            all_scopes: true,
            state: "running".to_owned(),
            after,
            limit: Some(limit),
            ..Default::default()
        };
        let running = self.client.list(usize::MAX, page, |reply| (reply.records, reply.next)).await;

        let mut found = false;
        for record in running.expect("the server responds") {
            let records = self.client.idempotent(&record.scope);
            let is_named_step =
                record.scope.starts_with("job-steps/") && step_name(&record.key) == key;
            // Let the server compare the keys, because their fields may be in any order.
            let is_match = is_named_step
                || records.get(&key).await.is_ok_and(|target| target.key == record.key);
            if !is_match {
                continue;
            }

            let attempt = records.attempt(&record.key, record.attempt);
            if record.on_unknown() == v1::OnUnknown::Skip {
                // This policy does not cover a reported error, so the lease must really expire.
                expire_lease(&self.client, &attempt).await;
            } else {
                attempt
                    .abandon("a test has expired the attempt")
                    .await
                    .expect("the attempt is still running");
            }
            found = true;
        }
        assert!(found, "no attempt at the key `{key}` is running");
    }

    /// Makes the next run of the step with this name end after its work, as if its worker had died
    /// before it could store the outcome. After a second, the job is delivered again, and the
    /// step's policy applies. The worker must run in this process.
    ///
    /// # Panics
    /// When the server is dropped, if no such step has run.
    pub fn crash_step(&self, name: &str) {
        plan_crash(&self.issuer, name);
    }

    /// Waits until a job of the queue has failed, and ends the backoff of all that have.
    ///
    /// # Panics
    /// If no job fails within a minute.
    pub async fn skip_backoff(&self, queue: &str) {
        let request =
            v1::RedriveRequest { queue: queue.to_owned(), backoff: true, ..Default::default() };
        let skipping = async {
            while self.client.change(request.clone()).await.expect("the queue exists").count == 0 {
                sleep(POLL_EVERY).await;
            }
        };
        timeout(TIMEOUT, skipping)
            .await
            .unwrap_or_else(|_| panic!("no job of `{queue}` waits for a retry"));
    }

    /// Waits until a job of the queue is suspended in the wait or sleep with this name, and lets
    /// the time run out for all that are.
    ///
    /// # Panics
    /// If no job gets there within a minute.
    pub async fn skip_wait(&self, queue: &str, name: &str) {
        let skipping = async {
            while !self.try_skip_wait(queue, name).await {
                sleep(POLL_EVERY).await;
            }
        };
        timeout(TIMEOUT, skipping)
            .await
            .unwrap_or_else(|_| panic!("no job of `{queue}` waits for `{name}`"));
    }

    async fn try_skip_wait(&self, queue: &str, name: &str) -> bool {
        let page = |after, limit| v1::JobListRequest {
            queue: queue.to_owned(),
            state: "all".to_owned(),
            brief: true,
            after,
            limit: Some(limit),
            ..Default::default()
        };
        // The queue may not exist yet.
        let jobs = self.client.list(usize::MAX, page, |reply| (reply.jobs, reply.next)).await;

        let mut has_skipped = false;
        for job in jobs.unwrap_or_default() {
            if job.waiting_for.iter().any(|awaited| awaited == name) {
                let request = v1::JobRunNowRequest {
                    id: job.id,
                    skip_wait: name.to_owned(),
                    ..Default::default()
                };
                has_skipped |= self.client.change(request).await.expect("the job exists").woken;
            }
        }
        has_skipped
    }

    /// Takes a lock away from all its holders, as if their sessions had expired. The server refuses
    /// their tokens at once, and [`LockGuard::lost`](crate::LockGuard::lost) returns soon after.
    ///
    /// # Panics
    /// If the lock is free.
    pub async fn revoke_lock(&self, name: &str) {
        let holders = self.client.lock_info(name).await.expect("the server responds").holders;
        assert!(!holders.is_empty(), "the lock `{name}` is not held");

        // Holders of a shared lock may have the same token, so release each token only once.
        let tokens: std::collections::BTreeSet<_> =
            holders.iter().map(|holder| holder.token).collect();
        for expected_token in tokens {
            let request = v1::LockForceReleaseRequest {
                name: name.to_owned(),
                expected_token,
                reason: "revoked by a test".to_owned(),
                ..Default::default()
            };
            self.client.change(request).await.expect("the lock is still held");
        }
    }
}

impl Drop for TestServer {
    fn drop(&mut self) {
        let unused = take_unused_crashes(&self.issuer);
        assert!(
            unused.is_empty() || std::thread::panicking(),
            "`crash_step` has named steps that never ran: {unused:?}"
        );

        // The campaign's own panic may have ended only a task.
        let is_stuck = self.client.stuck_work_in_test().is_some_and(|it| it.is_cancelled());
        assert!(
            !is_stuck || std::thread::panicking(),
            "a leader's work was still running 30 s after a loss, which would end the process"
        );
    }
}

fn program() -> PathBuf {
    // Tests are in `target/debug/build/PACKAGE/HASH/out`, and programs in `target/debug`.
    let built = || {
        Some(env::current_exe().ok()?.ancestors().nth(5)?.join("tenure"))
            .filter(|path| path.is_file())
    };
    let given = env::var_os("TENURE_BINARY").filter(|path| !path.is_empty());
    given.map(PathBuf::from).or_else(built).unwrap_or_else(|| "tenure".into())
}
