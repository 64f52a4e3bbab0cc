//! Why the worker cannot check for itself whether it still has the lock.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use tenure_client::{Code, LockGuard};

use crate::{Ending, Lane, Signal, Stage, Tone};

story!("check-at-the-worker", play(false), play(true));

/// The lease TTL: long enough not to expire before the story freezes the worker, even on a busy
/// machine.
const LEASE: Duration = Duration::from_secs(3);
const PRICE: &str = "prices/7";

/// A worker checks that it still has the lock, freezes until its lease has expired, and then writes
/// an old price. With `guarded`, the write itself requires the lock.
async fn play(stage: Stage, guarded: bool) -> Result<Ending> {
    let first = stage.lane("worker 1");
    let second = stage.lane("worker 2");
    let locks = stage.lane("lock service");
    let shop = stage.lane("shop");
    let checked = Signal::default();
    let wake_up = Signal::default();

    let late = stage.process({
        let shop = shop.clone();
        let checked = checked.clone();
        let wake_up = wake_up.clone();
        move |client| async move {
            let session = client.session().ttl(LEASE).name("worker 1").await?;
            let lock = session.lock("prices").await?;
            first.state(Tone::Held, format!("lock, token {}", lock.token()));

            first.sends(&locks, Tone::Plain, "do I still have the lock?");
            let holders = client.lock_info("prices").await?.holders;
            ensure!(
                holders.first().map(|holder| holder.token) == Some(lock.token()),
                "another has the lock"
            );
            locks.sends(&first, Tone::Done, "yes");

            // The answer was true, but it goes stale while the worker is frozen.
            first.state(Tone::Over, "frozen");
            checked.fire();
            wake_up.freeze();
            first.state(Tone::Held, "wakes up: it was a yes");
            write(&first, &shop, &lock, "10", guarded).await
        }
    });

    // Meanwhile, the second worker gets the lock and writes the new price.
    let fresh = async {
        checked.wait().await;
        let session = stage.client().session().name("worker 2").await?;
        second.state(Tone::Waiting, "waits for the lock");
        let lock = session.lock("prices").wait(Duration::from_secs(30)).await?;
        second.state(Tone::Held, format!("lock, token {}", lock.token()));
        write(&second, &shop, &lock, "12", guarded).await?;
        wake_up.fire();
        Ok(lock)
    };

    // The second worker keeps the lock until the end.
    let (_, _lock) = tokio::try_join!(late, fresh)?;

    let price = stage.client().get(PRICE).await?.context("there is a price")?;
    Ok(match price.value_str() {
        Some("12") => Ending::new(0, "The shop sells at the new price."),
        _ => Ending::new(
            1,
            "The shop sells at the old price again, though the worker had checked its lock.",
        ),
    })
}

async fn write(
    worker: &Lane,
    shop: &Lane,
    lock: &LockGuard,
    price: &str,
    guarded: bool,
) -> Result<()> {
    worker.sends(shop, Tone::Plain, format!("the price is {price}"));
    let put = lock.session().client().put(PRICE, price.to_owned());
    match if guarded { put.require_lock(lock).await } else { put.await } {
        Ok(_) if price == "10" => shop.mark(Tone::Wrong, "has the old price"),
        Ok(_) => shop.mark(Tone::Done, "has the new price"),
        Err(error) if error.code() == Some(Code::Fenced) => {
            shop.mark(Tone::Done, format!("protected: token {} is stale", lock.token()));
        }
        Err(error) => return Err(error.into()),
    }
    Ok(())
}
