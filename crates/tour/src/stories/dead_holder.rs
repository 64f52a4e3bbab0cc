//! What a lease is for, and what happens if it is too short.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use tenure_client::{Client, Code, EventKind, v1};

use crate::{Ending, Lane, Stage, Tone};

story!("dead-holder", plain_key(), lease(), short_lease(), renewed_lease());

/// A plain key that is used as a lock.
const KEY: &str = "locks/salaries";
/// The lease of a server that is alive. Even a busy machine can renew it in time.
const LEASE: Duration = Duration::from_secs(3);
const TRIES: u32 = 20;

/// The lock is a key without a lease, so it stays taken after its holder has died.
async fn plain_key(stage: Stage) -> Result<Ending> {
    let first = stage.lane("server 1");
    let second = stage.lane("server 2");
    let lock = stage.lane("lock");
    let bank = Payroll::new(&stage);

    // When `process` returns, the simulated server has died.
    stage
        .process(|client| async move { write_key(&client, 0).await?.context("the lock is free") })
        .await?;
    first.state(Tone::Held, "has the lock");
    first.state(Tone::Over, "dead");

    second.state(Tone::Waiting, "tries to get the lock");
    for _ in 0..TRIES {
        ensure!(
            write_key(stage.client(), 0).await?.is_none(),
            "the lock of the dead server is free"
        );
    }
    second.mark(Tone::Wrong, format!("refused {TRIES} times"));

    let key = stage.client().get(KEY).await?.context("the lock is there")?;
    ensure!(key.session == 0, "the lock has a lease");
    lock.mark(Tone::Wrong, "has no lease: never ends");
    Ok(bank.ending("No salary is paid until a person deletes the key."))
}

/// The holder dies, its lease expires, and the lock passes to the other server.
async fn lease(stage: Stage) -> Result<Ending> {
    let first = stage.lane("server 1");
    let second = stage.lane("server 2");
    let mut bank = Payroll::new(&stage);

    let dies = |client: Client| async move {
        // One commit creates the lease and takes the lock. A server that dies does not release it.
        client
            .change(v1::LockAcquireRequest {
                name: "salaries".to_owned(),
                ttl_ms: 1_000,
                ..Default::default()
            })
            .await?;
        Ok(())
    };
    stage.process(dies).await?;
    first.state(Tone::Held, "has the lock");
    first.state(Tone::Over, "dead");

    second.state(Tone::Waiting, "waits for the lock");
    let session = stage.client().session().await?;
    let lock = session.lock("salaries").wait(Duration::from_secs(30)).await?;
    second.state(Tone::Held, "has the lock");
    bank.pay(&second);

    let waited = lock.waited().as_millis();
    Ok(bank.ending("The other server pays a second later.").number("waited, ms", waited))
}

/// The lease expires while its holder is still working, so both servers pay the salaries.
async fn short_lease(stage: Stage) -> Result<Ending> {
    let first = stage.lane("server 1");
    let second = stage.lane("server 2");
    let mut bank = Payroll::new(&stage);
    let client = stage.client();

    let session = client.session().ttl(LEASE).await?;
    let revision = write_key(client, session.id()).await?.context("the lock is taken")?;
    session.leave_on_drop();
    drop(session); // From here on, the lease is not renewed.
    first.state(Tone::Held, "has the lock for 3 s");
    let first_must_pay = bank.payments == 0;
    first.mark(Tone::Plain, "not paid yet: begins");

    // The key is deleted when the lease expires, and the second server takes the lock.
    second.state(Tone::Waiting, "waits for the lock");
    let mut changes = client.watch(KEY).from_revision(revision + 1).await?;
    let change = changes.next().await.context("the watch has ended")??;
    ensure!(change.kind == EventKind::Delete, "the key was written");
    let no_lease = 0;
    write_key(client, no_lease).await?.context("the lock is taken")?;
    second.state(Tone::Held, "has the lock too");
    let second_must_pay = bank.payments == 0;
    second.mark(Tone::Plain, "not paid yet: begins");

    // Both servers checked before either of them paid.
    for (server, must_pay) in [(first, first_must_pay), (second, second_must_pay)] {
        if must_pay {
            bank.pay(&server);
        }
    }
    Ok(bank.ending("Two servers had the lock at the same time, and both paid."))
}

/// The holder renews its lease, so it keeps the lock even though the work takes longer than one
/// lease.
async fn renewed_lease(stage: Stage) -> Result<Ending> {
    let first = stage.lane("server 1");
    let second = stage.lane("server 2");
    let mut bank = Payroll::new(&stage);
    let client = stage.client();
    let first_session = client.session().ttl(LEASE).await?;
    let second_session = client.session().await?;

    let lock = first_session.lock("salaries").await?;
    first.state(Tone::Held, "has the lock and renews it");
    first.mark(Tone::Plain, "not paid yet: begins");

    // Wait for longer than the lease, to show that it does not expire.
    second.state(Tone::Waiting, "waits for the lock");
    let outcome = second_session.lock("salaries").wait(LEASE * 4 / 3).await;
    ensure!(
        outcome.is_err_and(|error| error.code() == Some(Code::TimeoutWaiting)),
        "two servers have the lock"
    );
    second.mark(Tone::Waiting, "still waits after 4 s");

    bank.pay(&first);
    lock.release().await?;
    first.idle("done");

    let _lock = second_session.lock("salaries").await?;
    second.state(Tone::Held, "has the lock");
    match bank.payments {
        0 => bank.pay(&second),
        _ => second.mark(Tone::Done, "paid already: nothing to do"),
    }
    Ok(bank.ending("Only one server has the lock at a time, and the salaries are paid once."))
}

/// Takes the lock by creating its key. Returns the revision, or `None` if another server holds it.
async fn write_key(client: &Client, lease: u64) -> Result<Option<u64>> {
    match client.put(KEY, "").expect_absent().session(lease).await {
        Ok(written) => Ok(Some(written.revision)),
        Err(error) if error.code() == Some(Code::Conflict) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Pays the salaries on every request.
struct Payroll {
    lane: Lane,
    payments: u64,
}

impl Payroll {
    fn new(stage: &Stage) -> Self {
        Self { lane: stage.lane("bank"), payments: 0 }
    }

    fn pay(&mut self, server: &Lane) {
        self.payments += 1;
        server.sends(&self.lane, Tone::Plain, "pays the salaries");
        match self.payments {
            1 => self.lane.mark(Tone::Done, "paid"),
            _ => self.lane.mark(Tone::Wrong, "paid twice"),
        }
    }

    /// The salaries should be paid exactly once.
    fn ending(&self, summary: &str) -> Ending {
        Ending::new(self.payments.abs_diff(1), summary).number("payments", self.payments)
    }
}
