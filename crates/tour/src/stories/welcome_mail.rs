//! A worker that dies between the effect and its acknowledgement.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use tenure_client::{Attempt, BeginOutcome, Client, OnUnknown, StoredResult};

use crate::{Ending, Lane, Stage, Tone};

story!("welcome-mail", play(false), play(true));

/// The lease duration, which determines how soon a dead worker is detected. One second is the
/// minimum.
const LEASE: Duration = Duration::from_secs(1);

/// A worker sends a mail and dies before it acknowledges the job, so another worker repeats it.
/// With a key, the mail service recognizes the repeat.
async fn play(stage: Stage, has_key: bool) -> Result<Ending> {
    let [first, second, mailer] =
        ["worker 1", "worker 2", "mail service"].map(|name| stage.lane(name));
    let mailer = Arc::new(Mailer { lane: mailer, sent: Mutex::default() });
    stage.client().queue("welcome").enqueue("ada").await?;

    let dying = Worker { lane: first.clone(), mailer: mailer.clone(), has_key, dies: true };
    stage.process(|client| async move { dying.work(&client).await }).await?;
    first.state(Tone::Over, "dead");

    second.state(Tone::Waiting, "waits for a job");
    let survivor = Worker { lane: second, mailer: mailer.clone(), has_key, dies: false };
    survivor.work(stage.client()).await?;

    let mails = mailer.sent.lock().unwrap_or_else(PoisonError::into_inner).len() as u64;
    let summary = match mails {
        1 => "Ada got one welcome mail, although two workers asked for it.",
        _ => "Ada got two welcome mails.",
    };
    Ok(Ending::new(mails.abs_diff(1), summary).number("mails to Ada", mails))
}

struct Worker {
    lane: Lane,
    mailer: Arc<Mailer>,
    has_key: bool,
    /// Whether the worker dies after sending the mail.
    dies: bool,
}

impl Worker {
    /// Receives the job and sends its mail. A worker that `dies` stops before it records that.
    async fn work(&self, client: &Client) -> Result<()> {
        // Only the worker that dies needs a short lease, so that its death is noticed soon.
        let lease = if self.dies { LEASE } else { 30 * LEASE };
        let receive =
            client.queue("welcome").receive().visibility(lease).wait(Duration::from_secs(20));
        let job = receive.await?.pop().context("the job does not come")?;
        self.lane.state(Tone::Held, format!("job: welcome Ada, try {}", job.attempt()));

        // Every attempt has the same effect key, so the mail service can drop a duplicate.
        let attempt = if self.has_key { Some(begin(client, lease).await?) } else { None };
        self.lane.sends(&self.mailer.lane, Tone::Plain, "mail to Ada");
        self.mailer.send(attempt.as_ref().map(Attempt::effect_key));
        if self.dies {
            return Ok(());
        }

        if let Some(attempt) = attempt {
            attempt.complete(&StoredResult::new("sent")).await?;
        }
        job.ack().await?;
        self.lane.state(Tone::Done, "job done");
        Ok(())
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
