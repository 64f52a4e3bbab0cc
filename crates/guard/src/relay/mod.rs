//! Sends the rows of an outbox to the queues of Tenure. This is `tenure relay`.
//!
//! A program changes its data, and adds a job to the table `tenure_outbox` in the same transaction.
//! When the row is committed and due, the relay enqueues the job and then deletes the row.
//!
//! Each job has a key, its own or a random one of its row, and a queue remembers that key for at
//! least 7 days after the job. So a relay may be killed at any time, and several may run at once: a
//! row that is sent again does not create a second job.
//!
//! The relay works in *sweeps*. Each sweep sends the oldest due rows of every queue, at most a page
//! for each, so that a backlog or a full queue holds up no other queue. Queues with few rows share
//! a page, and its statements. The relay keeps no position between sweeps, because transactions do
//! not commit in the order of their ids.
//!
//! - The rows of a queue are sent in order, and none before the earlier ones have arrived.
//! - If a row can never be sent, the relay writes the reason into its column `refused`, and
//!   continues with the others. After any other error, the rows wait.
//! - A restored database has old rows again, and issues ids again. So a row is also refused if it
//!   has waited longer than its key is kept, or if its key belongs to a job that is older than it.
//! - The outbox remembers its cluster and its namespace. If a copy of the database or a wrong flag
//!   leads elsewhere, nothing is sent until an operator allows it.
//!
//! An empty outbox would hide a wrong password until the first order. So the relay also *checks*
//! the database, its login and the namespace: at its start, where a refusal ends it, and then every
//! few seconds, for its [`Status`].
//!
//! A copy of the database is not detected if it reaches the cluster of the original.

mod certificate;
mod row;
mod table;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use sqlx::Connection;
use tenure_client::{Client, Code, Error as ClientError, v1};
use tokio::sync::watch;

use self::row::DueRow;
use self::table::{CONNECT_TIMEOUT, DatabaseTime, PAGE_ROWS, QUEUES_AT_ONCE, Table};
use crate::dialect::Dialect;
use crate::{Pack, tx};

/// Logs one line. Queues, keys and errors may hold a customer's text, so it is escaped.
macro_rules! log {
    ($($argument:tt)*) => {
        eprintln!("{}", tenure_client::escaped(&format!($($argument)*), &[]))
    };
}

/// How often an idle relay checks the outbox.
const IDLE_PAUSE: Duration = Duration::from_millis(200);
/// The pause before the relay tries again after an error, for one queue or for all.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// How often the relay measures its backlog, and checks that Tenure still accepts it.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// A queue's wait is reported after this time. Shorter ones are usual, for example when two relays
/// read the same rows.
const REPORT_AFTER: Duration = Duration::from_secs(2);
/// A backlog waits in the database while its queue has this many jobs for its workers, unless the
/// queue has its own `jobs_max`. Otherwise, rows that are due together could fill Tenure's memory.
const BACKLOG_MAX: u64 = 100_000;
/// The size of one call, well below the server's limit for a request.
const CALL_BYTES_MAX: usize = 512 << 10;

/// The SQLSTATEs of a refused login, an unknown database and a missing permission.
const REFUSED_BY_DATABASE: [&str; 4] = ["28000", "28P01", "3D000", "42501"];
/// MySQL's SQLSTATE for the latter two, but also for a user who has too many connections.
const MYSQL_ACCESS_RULE: &str = "42000";

const ROW_IS_LOCKED: &str = "an open transaction has locked a row that is due";

/// Why a sweep has failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The outbox is bound to a different cluster or namespace. A destination is the issuer id of a
    /// cluster, followed by `/` and a namespace unless that is the default one.
    #[error(
        "this outbox belongs to {remembered}, but this cluster and namespace are {met}. Is this a \
         copy of the database, or is --namespace wrong? Nothing was sent. To send its jobs here, \
         use `--allow {met}`"
    )]
    OtherDestination {
        /// The destination of the earlier jobs.
        remembered: String,
        /// The destination that the relay has now reached.
        met: String,
    },
    /// The database returned an error.
    #[error("the database: {0}")]
    Database(#[from] tx::Error),
    /// The database could not be reached, or has not responded in time.
    #[error(
        "the database does not respond: check the host and port in its URL, and that it has started \
         and has a free connection"
    )]
    DatabaseTimeout,
    /// MySQL's default way to log in needs an encrypted connection.
    #[error(
        "MySQL accepts this user's password only over TLS, and this connection has none. Add \
         `?ssl-mode=required` to the URL, in place of any other mode, and turn TLS on in the server \
         if it is off"
    )]
    PasswordNeedsTls,
    /// TLS cannot use the database's certificate.
    #[error("the database's certificate is refused: {remedy} ({reason})")]
    Certificate {
        /// The driver's error.
        reason: String,
        /// What is wrong with the certificate, and what to do.
        remedy: &'static str,
    },
    /// Tenure could not be reached, or has refused the relay.
    #[error("Tenure: {0}")]
    Service(#[from] ClientError),
}

impl Error {
    /// Whether this shows that the relay was started with wrong settings. Anything else may be an
    /// outage.
    fn is_misconfiguration(&self) -> bool {
        match self {
            Self::PasswordNeedsTls
            | Self::Database(tx::Error::Pack(_) | tx::Error::Database(sqlx::Error::Tls(_))) => true,
            Self::Database(tx::Error::Database(sqlx::Error::Database(error))) => {
                let code = error.code().unwrap_or_default();
                let is_denied = code == MYSQL_ACCESS_RULE && error.message().contains("denied");
                is_denied || REFUSED_BY_DATABASE.contains(&&*code)
            }
            Self::Service(error) => {
                matches!(error.code(), Some(Code::Unauthenticated | Code::Denied | Code::NotFound))
            }
            _ => false,
        }
    }
}

/// How a running relay is doing; see [`Relay::status`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Status {
    /// Why the relay can send nothing. `None` if it reaches both the database and Tenure, even if
    /// the rows of single queues must wait.
    pub problem: Option<String>,
    /// The last measurement, which is repeated every 5 s while the database responds.
    pub backlog: Backlog,
    /// How many rows the relay has sent since its start.
    pub sent_rows: u64,
}

/// What is left in an outbox.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Backlog {
    /// For how long the oldest row that is not refused has been due. Zero if none is due.
    pub oldest_due: Duration,
    /// The number of rows that wait for a correction.
    pub refused_rows: u64,
}

/// The result of one sweep.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Sweep {
    /// The number of rows that were sent and deleted.
    pub sent: usize,
    /// The number of rows that were marked as refused.
    pub refused: usize,
    /// The queues whose rows must wait, each with the reason.
    pub waiting: BTreeMap<String, String>,
}

/// Relays jobs from a database's outbox to Tenure's queues.
pub struct Relay<DB: Dialect> {
    table: Table<DB>,
    client: Client,
    allowed_destination: Option<String>,
    allows_repeated_keys: bool,
    /// The queues that have accepted no row in their last sweep.
    stalls: BTreeMap<String, Stall>,
    status: watch::Sender<Status>,
    /// When the last check has passed. `None` at the start, and after an error.
    checked_at: Option<Instant>,
}

enum Binding {
    Bound,
    /// The outbox is new. This is the client's destination.
    Unbound(String),
}

struct Stall {
    since: Instant,
    retry_at: Instant,
    is_reported: bool,
}

/// Queues, each with the keys of its oldest due rows. Together they have at most [`PAGE_ROWS`].
type Page = Vec<(String, Vec<String>)>;

/// What has become of a queue's rows in a page. The rows that it does not name stay in the outbox.
#[derive(Default)]
struct PageOutcome<'a> {
    sent: Vec<&'a DueRow>,
    refused: Vec<(&'a DueRow, String)>,
    /// Why the other rows were not sent.
    error: Option<ClientError>,
}

impl<DB: Dialect> Relay<DB> {
    /// Creates a relay from the outbox in the database at `address`, to the cluster and the
    /// namespace of `client`. It connects in its first sweep.
    pub fn new(address: <DB::Connection as Connection>::Options, client: Client) -> Self {
        let problem = Some("the relay is starting".to_owned());
        let status = Status { problem, backlog: Backlog::default(), sent_rows: 0 };

        Self {
            table: Table::new(address, CONNECT_TIMEOUT),
            client,
            allowed_destination: None,
            allows_repeated_keys: false,
            stalls: BTreeMap::new(),
            status: watch::Sender::new(status),
            checked_at: None,
        }
    }

    /// Returns the status that [`Relay::run`] keeps up to date, for a health check and metrics.
    #[must_use]
    pub fn status(&self) -> watch::Receiver<Status> {
        self.status.subscribe()
    }

    /// Allows sending to this destination, even if the outbox is bound to another one: see
    /// [`Error::OtherDestination`].
    #[must_use]
    pub fn allow(mut self, destination: Option<String>) -> Self {
        self.allowed_destination = destination;
        self
    }

    /// Deletes a row whose key and payload belong to an older job, instead of refusing it. This is
    /// for programs that repeat keys on purpose, and never use an id that a restore could repeat.
    #[must_use]
    pub fn allow_repeated_keys(mut self, is_allowed: bool) -> Self {
        self.allows_repeated_keys = is_allowed;
        self
    }

    /// Sets how long a connection to the database may take: by default 5 s, and at most 60 s.
    #[must_use]
    pub fn connect_timeout(mut self, timeout: Duration) -> Self {
        self.table.reconnect_within(timeout);
        self
    }

    /// Sends rows until an error needs an operator's attention. Retries after any other error, and
    /// reports it on standard error.
    ///
    /// A refused login, a missing table or an unknown namespace ends the relay only until it has
    /// worked once. Later, someone may be in the middle of changing a password, or of a restore.
    pub async fn run(mut self) -> Error {
        let mut has_worked = false;
        loop {
            let pause = match self.check_and_sweep().await {
                Ok(sweep) => {
                    has_worked = true;
                    self.report(None);
                    if sweep.sent + sweep.refused == 0 { IDLE_PAUSE } else { Duration::ZERO }
                }
                Err(error @ Error::OtherDestination { .. }) => return error,
                Err(error) if !has_worked && error.is_misconfiguration() => return error,
                Err(error) => {
                    if matches!(error, Error::Database(_) | Error::DatabaseTimeout) {
                        self.table.reconnect();
                    }
                    self.checked_at = None;
                    self.report(Some(error.to_string()));
                    RETRY_PAUSE
                }
            };
            tokio::time::sleep(pause).await;
        }
    }

    async fn check_and_sweep(&mut self) -> Result<Sweep, Error> {
        if self.checked_at.is_none_or(|at| at.elapsed() >= CHECK_INTERVAL) {
            self.check().await?;
            self.checked_at = Some(Instant::now());
        }
        self.sweep().await
    }

    /// Measures the backlog, and finds out whether a due row could be sent.
    async fn check(&mut self) -> Result<(), Error> {
        // A restore may have replaced the file, and an old connection would never see a new row.
        if DB::PACK == Pack::Sqlite {
            self.table.reconnect();
        }

        // This comes first, because the backlog matters most while Tenure is down.
        let backlog = self.table.backlog().await?;
        self.status.send_modify(|status| status.backlog = backlog);

        // On SQLite, this takes the one lock that the application's writes need.
        if self.checked_at.is_none() {
            self.table.check_writable().await?;
        }

        self.check_namespace_exists().await?;
        self.check_destination().await.map(drop)
    }

    /// Logs a problem once, and also its end.
    fn report(&self, problem: Option<String>) {
        if self.status.borrow().problem == problem {
            return;
        }

        match &problem {
            Some(problem) => log!("warning: {problem}; still trying"),
            None => log!("relaying the outbox"),
        }
        self.status.send_modify(|status| status.problem = problem);
    }

    /// Sends up to 100 due rows to each queue. A queue that keeps accepting none is left out for up
    /// to a second.
    ///
    /// # Errors
    /// See [`Error`]. Rows that were not sent are still in the outbox.
    pub async fn sweep(&mut self) -> Result<Sweep, Error> {
        let now = self.table.now().await?;
        let mut queues = self.table.due_queues(now).await?;

        self.stalls.retain(|queue, _| queues.contains(queue));
        queues.retain(|queue| !self.is_paused(queue));
        if queues.is_empty() {
            return Ok(Sweep::default());
        }

        self.table.check_writable().await?;
        self.bind_destination().await?;

        let mut sweep = Sweep::default();
        for queues in queues.chunks(QUEUES_AT_ONCE) {
            let mut pages = pages_of(self.table.oldest_keys(queues, now).await?);

            while let Some(page) = pages.pop() {
                match self.relay_page(&page, now, &mut sweep).await {
                    // A locked row must hold up only its own queue.
                    Err(Error::Database(tx::Error::Blocked(_))) if page.len() > 1 => {
                        pages.extend(page.into_iter().map(|queue| vec![queue]));
                    }
                    Err(Error::Database(tx::Error::Blocked(_))) => {
                        let (queue, _) = &page[0];
                        self.note_stall(queue, ROW_IS_LOCKED);
                        sweep.waiting.insert(queue.clone(), ROW_IS_LOCKED.to_owned());
                    }
                    result => result?,
                }
            }
        }
        Ok(sweep)
    }

    /// Binds a new outbox to the client's cluster and namespace. This waits for the first due row,
    /// so that a relay with a wrong flag leaves no trace before it has done anything.
    async fn bind_destination(&self) -> Result<(), Error> {
        // Another relay may store a different one first, so the loop checks again.
        while let Binding::Unbound(destination) = self.check_destination().await? {
            self.check_namespace_exists().await?;
            self.table.add_destination(&destination).await?;
        }
        Ok(())
    }

    /// Checks that the outbox belongs to no other cluster or namespace than the client's.
    async fn check_destination(&self) -> Result<Binding, Error> {
        let issuer = self.client.issuer().await?;
        let met = match self.client.namespace() {
            "" | "default" => issuer,
            namespace => format!("{issuer}/{namespace}"),
        };

        match self.table.destination().await? {
            None => return Ok(Binding::Unbound(met)),
            Some(remembered) if remembered == met => {}
            Some(remembered) if self.allowed_destination.as_ref() != Some(&met) => {
                return Err(Error::OtherDestination { remembered, met });
            }
            Some(_) => self.table.replace_destination(&met).await?,
        }
        Ok(Binding::Bound)
    }

    /// Also fails if the server refuses the login.
    async fn check_namespace_exists(&self) -> Result<(), ClientError> {
        let any_read = v1::QueueListRequest { limit: Some(1), ..Default::default() };
        match self.client.read(any_read).await {
            // A relay needs no permission to read.
            Err(error) if error.code() != Some(Code::Denied) => Err(error),
            _ => Ok(()),
        }
    }

    /// Sends the rows of a page, those of all its queues at once, and adds the results to `sweep`.
    async fn relay_page(
        &mut self,
        page: &Page,
        now: DatabaseTime,
        sweep: &mut Sweep,
    ) -> Result<(), Error> {
        let keys = page.iter().flat_map(|(_, keys)| keys).map(String::as_str);
        let rows = self.table.due_rows(keys, now).await?;
        let sending = rows.iter().map(|(queue, rows)| self.send_rows(queue, rows, now));
        let outcomes = join_all(sending).await;

        let sent: Vec<_> = outcomes.iter().flat_map(|outcome| &outcome.sent).copied().collect();
        self.table.delete(&sent).await?;
        sweep.sent += sent.len();
        self.status.send_modify(|status| status.sent_rows += sent.len() as u64);

        for (queue, outcome) in rows.keys().zip(outcomes) {
            for (row, reason) in &outcome.refused {
                self.table.mark_refused(row, reason).await?;
                sweep.refused += 1;
                log!("warning: row {} for queue `{queue}` is refused: {reason}", row.id);
            }

            let wait = match outcome.error {
                // Tenure cannot be reached, so the other queues need no try.
                Some(error) if error.problem().is_none() => return Err(error.into()),
                error => error.map(|error| error.to_string()),
            };
            match &wait {
                Some(reason) if outcome.sent.is_empty() => self.note_stall(queue, reason),
                _ => self.end_stall(queue),
            }
            sweep.waiting.extend(wait.map(|reason| (queue.clone(), reason)));
        }
        Ok(())
    }

    /// Enqueues rows in their order, until one of them must wait.
    ///
    /// A call adds all of its jobs or none. So the first row is sent alone, which is cheap if the
    /// queue is full, and the calls grow while they succeed. After an error, they start again with
    /// one row, which finds the row that is at fault.
    async fn send_rows<'a>(
        &self,
        queue: &str,
        rows: &'a [DueRow],
        now: DatabaseTime,
    ) -> PageOutcome<'a> {
        let backlog_max = if rows.len() == PAGE_ROWS { BACKLOG_MAX } else { 0 };
        let mut outcome = PageOutcome::default();
        let mut remaining = rows;
        let mut rows_max = 1;

        while !remaining.is_empty() {
            let (batch, later) = remaining.split_at(batch_len(remaining, rows_max));

            match self.enqueue(queue, batch, now, backlog_max).await {
                Ok(jobs) => {
                    self.sort_rows(queue, batch, &jobs, now, &mut outcome);
                    remaining = later;
                    rows_max = (rows_max * 10).min(PAGE_ROWS);
                }
                Err(_) if batch.len() > 1 => rows_max = 1,
                Err(error) if is_fault_of_row(&error) => {
                    outcome.refused.push((&batch[0], refusal(&batch[0], &error)));
                    remaining = later;
                }
                Err(error) => return PageOutcome { error: Some(error), ..outcome },
            }
        }
        outcome
    }

    async fn enqueue(
        &self,
        queue: &str,
        rows: &[DueRow],
        now: DatabaseTime,
        backlog_max: u64,
    ) -> Result<Vec<v1::EnqueuedJob>, ClientError> {
        let now_unix_ms = now.advanced_unix_ms();
        let jobs = rows.iter().map(|row| row.job(now_unix_ms)).collect::<Result<_, _>>()?;
        let request =
            v1::EnqueueRequest { queue: queue.to_owned(), jobs, backlog_max, ..Default::default() };

        Ok(self.client.change(request).await?.jobs)
    }

    /// Counts each row as sent, unless it has met the job of an earlier row.
    fn sort_rows<'a>(
        &self,
        queue: &str,
        rows: &'a [DueRow],
        jobs: &[v1::EnqueuedJob],
        now: DatabaseTime,
        outcome: &mut PageOutcome<'a>,
    ) {
        // Read the clock after the call, so that a slow call cannot make a job seem older.
        let now_unix_ms = now.advanced_unix_ms();

        for (row, job) in rows.iter().zip(jobs) {
            let refusal = row.refusal_as_repeat(job, now_unix_ms);
            if let Some(reason) = refusal.filter(|_| !self.allows_repeated_keys) {
                outcome.refused.push((row, reason));
                continue;
            }

            outcome.sent.push(row);
            if ["dead", "cancelled"].contains(&job.state()) {
                log!(
                    "warning: row {} has added nothing to `{queue}`: job {} has its key `{}`, and \
                     is {}",
                    row.id,
                    job.id,
                    row.key().unwrap_or_default(),
                    job.state(),
                );
            }
        }
    }

    fn is_paused(&self, queue: &str) -> bool {
        self.stalls.get(queue).is_some_and(|stall| stall.retry_at > Instant::now())
    }

    fn note_stall(&mut self, queue: &str, reason: &str) {
        let now = Instant::now();
        let new = Stall { since: now, retry_at: now, is_reported: false };
        let stall = self.stalls.entry(queue.to_owned()).or_insert(new);

        // A busy queue often has room again in a moment, so the pause grows with the stall.
        let duration = now - stall.since;
        stall.retry_at = now + duration.min(RETRY_PAUSE);

        if duration >= REPORT_AFTER && !stall.is_reported {
            log!("warning: the rows for queue `{queue}` are waiting: {reason}");
            stall.is_reported = true;
        }
    }

    fn end_stall(&mut self, queue: &str) {
        if self.stalls.remove(queue).is_some_and(|stall| stall.is_reported) {
            log!("the rows for queue `{queue}` are being sent again");
        }
    }
}

/// Fills pages with whole queues. The first page comes last, so that it is popped first.
fn pages_of(keys_by_queue: BTreeMap<String, Vec<String>>) -> Vec<Page> {
    let mut pages: Vec<Page> = Vec::new();
    let mut rows = 0;

    for (queue, keys) in keys_by_queue {
        rows += keys.len();
        match pages.last_mut() {
            Some(page) if rows <= PAGE_ROWS => page.push((queue, keys)),
            _ => {
                rows = keys.len();
                pages.push(vec![(queue, keys)]);
            }
        }
    }
    pages.reverse();
    pages
}

/// How many of the first rows fit into one call: at least one, and at most `rows_max`.
fn batch_len(rows: &[DueRow], rows_max: usize) -> usize {
    let mut bytes = 0;
    let fitting = rows.iter().take(rows_max).take_while(|row| {
        bytes += row.size();
        bytes <= CALL_BYTES_MAX
    });
    fitting.count().max(1)
}

/// The text for the column `refused`. The server's advice for another payload is for programs.
fn refusal(row: &DueRow, error: &ClientError) -> String {
    let mismatch = error.problem().filter(|problem| problem.code == Code::Mismatch);
    match mismatch.and_then(|problem| problem.facts.get("job")) {
        Some(job) => row.refusal_of_used_key(job, "has another payload"),
        None => error.to_string(),
    }
}

/// Whether the row itself must change before it can be sent. A full queue, a missing permission or
/// an unknown namespace says nothing about the row.
fn is_fault_of_row(error: &ClientError) -> bool {
    match error {
        ClientError::Invalid(_) => true,
        _ => matches!(error.code(), Some(Code::Invalid | Code::Mismatch | Code::TooLarge)),
    }
}
