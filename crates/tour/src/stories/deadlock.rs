//! Two workers that wait for each other.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use tenure_client::Code;

use crate::{Ending, Lane, Stage, Tone};

story!("deadlock", time_limit(), detected(), both_at_once());

const ANN: &str = "accounts/ann";
const BOB: &str = "accounts/bob";
const LONG: Duration = Duration::from_secs(30);

/// Each worker locks one account and waits for the other's. Only a timeout ends the deadlock, and
/// it costs one transfer.
async fn time_limit(stage: Stage) -> Result<Ending> {
    let first = stage.lane("worker 1");
    let second = stage.lane("worker 2");
    let mut bank = Ledger::new(&stage);
    let one = stage.client().session().await?;
    let two = stage.client().session().await?;

    let ann = one.lock(ANN).await?;
    first.state(Tone::Held, "has Ann's account");
    let _bob = two.lock(BOB).await?;
    second.state(Tone::Held, "has Bob's account");

    first.state(Tone::Waiting, "waits for Bob's account");
    second.state(Tone::Waiting, "waits for Ann's account");
    let gives_up = async {
        let refused = one
            .lock(BOB)
            .wait(Duration::from_millis(500))
            .await
            .err()
            .context("it got both accounts")?;
        ensure!(refused.code() == Some(Code::TimeoutWaiting), refused);
        first.state(Tone::Wrong, "gives up after 0.5 s");
        anyhow::Ok(ann.release().await?)
    };
    let waits_longer = async { Ok(two.lock(ANN).wait(LONG).await?) };
    let ((), ann) = tokio::try_join!(gives_up, waits_longer)?;

    second.state(Tone::Held, "has both accounts");
    bank.moves(&second);
    let ending = bank
        .ending("For half a second neither could continue, and then one transfer was given up.");
    Ok(ending.number("waited, ms", ann.waited().as_millis()))
}

/// The same deadlock, but the locks name their owners. Tenure refuses the request that would close
/// the cycle, and that worker starts again.
async fn detected(stage: Stage) -> Result<Ending> {
    let first = stage.lane("worker 1");
    let second = stage.lane("worker 2");
    let mut bank = Ledger::new(&stage);
    let client = stage.client();
    let one = client.session().await?;
    let two = client.session().await?;

    let ann = one.lock(ANN).owner("worker 1").await?;
    first.state(Tone::Held, "has Ann's account");
    let bob = two.lock(BOB).owner("worker 2").await?;
    second.state(Tone::Held, "has Bob's account");

    first.state(Tone::Waiting, "waits for Bob's account");
    let waits = async { Ok(one.lock(BOB).owner("worker 1").wait(LONG).await?) };
    let is_refused = async {
        // The second worker requests the lock only after the first one is waiting.
        while client.lock_info(BOB).await?.waiters.is_empty() {}
        second.mark(Tone::Waiting, "wants Ann's account");
        let refused = two
            .lock(ANN)
            .owner("worker 2")
            .wait(LONG)
            .await
            .err()
            .context("it got both accounts")?;
        ensure!(refused.code() == Some(Code::Deadlock), refused);

        second.mark(Tone::Done, "protected: deadlock detected");
        second.idle("gives Bob's account back");
        bob.release().await?;
        anyhow::Ok(refused)
    };
    let (bob, refused) = tokio::try_join!(waits, is_refused)?;

    first.state(Tone::Held, "has both accounts");
    bank.moves(&first);
    first.idle("done");
    ann.release().await?;
    bob.release().await?;

    let _both = (two.lock(ANN).owner("worker 2").await?, two.lock(BOB).owner("worker 2").await?);
    second.state(Tone::Held, "begins again, has both");
    bank.moves(&second);
    Ok(bank.ending("Both transfers are made.").number("worker 2 got the error", refused))
}

/// Each worker acquires both accounts or neither, so no deadlock can form.
async fn both_at_once(stage: Stage) -> Result<Ending> {
    let first = stage.lane("worker 1");
    let second = stage.lane("worker 2");
    let mut bank = Ledger::new(&stage);
    let one = stage.client().session().await?;
    let two = stage.client().session().await?;

    let both = one.acquire_many([ANN, BOB]).await?;
    first.state(Tone::Held, "has both accounts");
    second.state(Tone::Waiting, "waits for both, has none");

    let moves = async {
        bank.moves(&first);
        first.idle("done");
        both.release().await
    };
    let waits = async { two.acquire_many([BOB, ANN]).wait(LONG).await };
    let (_both, ()) = tokio::try_join!(waits, moves)?;

    second.state(Tone::Held, "has both accounts");
    bank.moves(&second);
    Ok(bank.ending("Both transfers are made, one after the other."))
}

/// Records the transfers between the accounts. A correct run makes two transfers.
struct Ledger {
    lane: Lane,
    transfers: u64,
}

impl Ledger {
    fn new(stage: &Stage) -> Self {
        Self { lane: stage.lane("bank"), transfers: 0 }
    }

    fn moves(&mut self, worker: &Lane) {
        self.transfers += 1;
        worker.sends(&self.lane, Tone::Plain, "moves the money");
        self.lane.mark(Tone::Done, "booked");
    }

    fn ending(&self, summary: &str) -> Ending {
        Ending::new(2 - self.transfers, summary).number("transfers", self.transfers)
    }
}
