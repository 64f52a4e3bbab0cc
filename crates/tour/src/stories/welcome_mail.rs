//! A worker that dies between the effect and its acknowledgement.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use sqlx::sqlite::SqliteConnectOptions;
use sqlx::{Connection as _, SqliteConnection};
use tenure_client::{Attempt, BeginOutcome, Client, OnUnknown, StoredResult};

use crate::{Ending, Lane, Stage, Tone};

story!(
    "welcome-mail",
    play(Strategy::Careless, Crash::BeforeAck),
    play(Strategy::RowFirst, Crash::BeforeAck),
    play(Strategy::RowFirst, Crash::BetweenRowAndMail),
    play(Strategy::MailFirst, Crash::BetweenRowAndMail),
    play(Strategy::Key, Crash::BeforeAck)
);

/// The lease duration, which determines how soon a dead worker is detected. One second is the
/// minimum.
const LEASE: Duration = Duration::from_secs(1);

/// How a worker tries to send each mail once.
#[derive(Clone, Copy, PartialEq)]
enum Strategy {
    Careless,
    RowFirst,
    MailFirst,
    Key,
}

/// When a worker's machine loses power.
#[derive(Clone, Copy, PartialEq)]
enum Crash {
    BetweenRowAndMail,
    BeforeAck,
}

/// A worker dies before it acknowledges its job, so another worker repeats the job.
async fn play(stage: Stage, strategy: Strategy, crash: Crash) -> Result<Ending> {
    let first = stage.lane("worker 1");
    let second = stage.lane("worker 2");
    let mailer = Arc::new(Mailer { lane: stage.lane("mail service"), sent: Mutex::default() });
    let worker = |lane, crash| Worker {
        stage: stage.clone(),
        lane,
        mailer: mailer.clone(),
        strategy,
        crash,
    };
    stage.client().queue("welcome").enqueue("ada").await?;

    let dying = worker(first.clone(), Some(crash));
    stage.process(|client| async move { dying.work(&client).await }).await?;
    first.state(Tone::Over, "dead");

    second.state(Tone::Waiting, "waits for a job");
    worker(second, None).work(stage.client()).await?;

    let mails = mailer.sent.lock().unwrap_or_else(PoisonError::into_inner).len() as u64;
    if mails == 0 {
        mailer.lane.mark(Tone::Wrong, "never got the mail");
    }

    let summary = match (mails, strategy) {
        (0, _) => "Ada got no mail, although the row says that she did.",
        (1, Strategy::Key) => "Ada got one welcome mail, although two workers asked for it.",
        (1, _) => {
            "Ada got one welcome mail, because the crash came after both the row and the mail."
        }
        (_, Strategy::MailFirst) => "Ada got two welcome mails, because the first one left no row.",
        _ => "Ada got two welcome mails.",
    };
    Ok(Ending::new(mails.abs_diff(1), summary).number("mails to Ada", mails))
}

struct Worker {
    stage: Stage,
    lane: Lane,
    mailer: Arc<Mailer>,
    strategy: Strategy,
    crash: Option<Crash>,
}

impl Worker {
    /// Receives the job, sends its mail, and acknowledges the job, as far as the worker lives.
    async fn work(&self, client: &Client) -> Result<()> {
        // Only the worker that dies needs a short lease, so that its death is noticed soon.
        let lease = if self.crash.is_some() { LEASE } else { 30 * LEASE };
        let receive =
            client.queue("welcome").receive().visibility(lease).wait(Duration::from_secs(20));
        let job = receive.await?.pop().context("the job does not come")?;
        self.lane.state(Tone::Held, format!("job: welcome Ada, try {}", job.attempt()));

        match self.strategy {
            Strategy::Careless => self.mail(None),
            Strategy::RowFirst => self.insert_row_then_mail().await?,
            Strategy::MailFirst => self.mail_then_insert_row().await?,
            Strategy::Key => self.mail_with_key(client, lease).await?,
        }

        if self.crash.is_none() {
            job.ack().await?;
            self.lane.state(Tone::Done, "job done");
        }
        Ok(())
    }

    async fn insert_row_then_mail(&self) -> Result<()> {
        let is_first = Markers::open(&self.stage).await?.insert(&self.lane).await?;
        if is_first && self.crash != Some(Crash::BetweenRowAndMail) {
            self.mail(None);
        }
        Ok(())
    }

    async fn mail_then_insert_row(&self) -> Result<()> {
        let mut markers = Markers::open(&self.stage).await?;
        if markers.has_row().await? {
            return Ok(());
        }

        self.mail(None);
        if self.crash != Some(Crash::BetweenRowAndMail) {
            markers.insert(&self.lane).await?;
        }
        Ok(())
    }

    /// Every attempt has the same effect key, so the mail service can drop a duplicate.
    async fn mail_with_key(&self, client: &Client, lease: Duration) -> Result<()> {
        let attempt = begin(client, lease).await?;
        self.mail(Some(attempt.effect_key()));
        if self.crash.is_none() {
            attempt.complete(&StoredResult::new("sent")).await?;
        }
        Ok(())
    }

    fn mail(&self, key: Option<&str>) {
        self.lane.sends(&self.mailer.lane, Tone::Plain, "mail to Ada");
        self.mailer.send(key);
    }
}

/// A connection to the workers' SQLite database, which has a row for each mail that was sent.
struct Markers {
    connection: SqliteConnection,
    lane: Lane,
}

impl Markers {
    async fn open(stage: &Stage) -> Result<Self> {
        let file = stage.directory().join("shop.db");
        let options = SqliteConnectOptions::new().filename(file).create_if_missing(true);
        let mut connection = SqliteConnection::connect_with(&options).await?;

        let create = "create table if not exists sent (mail text, recipient text, \
            unique (mail, recipient))";
        sqlx::query(create).execute(&mut connection).await?;
        Ok(Self { connection, lane: stage.lane("database") })
    }

    async fn has_row(&mut self) -> Result<bool> {
        let select = sqlx::query("select 1 from sent where mail = 'welcome' and recipient = 'ada'");
        let has_row = select.fetch_optional(&mut self.connection).await?.is_some();
        self.lane.mark(Tone::Plain, if has_row { "has the row" } else { "no row yet" });
        Ok(has_row)
    }

    /// Returns false if the unique constraint refuses the row.
    async fn insert(&mut self, worker: &Lane) -> Result<bool> {
        worker.sends(&self.lane, Tone::Plain, "inserts the row");
        let insert = sqlx::query("insert into sent values ('welcome', 'ada')");

        match insert.execute(&mut self.connection).await {
            Ok(_) => {
                self.lane.mark(Tone::Plain, "stored");
                Ok(true)
            }
            Err(sqlx::Error::Database(error)) if error.is_unique_violation() => {
                self.lane.mark(Tone::Plain, "duplicate: refused");
                Ok(false)
            }
            Err(error) => Err(error.into()),
        }
    }
}

/// Begins an idempotent attempt to send the mail. Waits for a dead worker's attempt to expire,
/// which happens shortly after its job is redelivered.
async fn begin(client: &Client, lease: Duration) -> Result<Attempt> {
    let records =
        client.idempotent("").attempt_ttl(lease).on_unknown(OnUnknown::Retry).wait(20 * LEASE);
    match records.begin("mail=welcome,to=ada").await? {
        BeginOutcome::Granted(attempt) => Ok(attempt),
        other => bail!("this mail should not be done yet: {other:?}"),
    }
}

/// A mail service that sends at most one mail per idempotency key.
struct Mailer {
    lane: Lane,
    /// The idempotency keys of the mails that were sent.
    sent: Mutex<Vec<Option<String>>>,
}

impl Mailer {
    fn send(&self, key: Option<&str>) {
        let mut sent = self.sent.lock().unwrap_or_else(PoisonError::into_inner);
        let key = key.map(str::to_owned);
        if key.is_some() && sent.contains(&key) {
            return self.lane.mark(Tone::Done, "knows the key: sends nothing");
        }
        sent.push(key);
        self.lane.mark(if sent.len() > 1 { Tone::Wrong } else { Tone::Done }, "sends the mail");
    }
}
