//! The failure that fencing tokens are made for.

use std::time::Duration;

use anyhow::Result;
use tenure_guard::files;

use crate::{Ending, Lane, Signal, Stage, Tone};

story!("paused-worker", play(false), play(true));

/// The lease TTL: long enough not to expire before the story freezes the worker, even on a busy
/// machine.
const LEASE: Duration = Duration::from_secs(3);

/// A worker freezes until its lease has expired, and then writes a stale report. With `guarded`,
/// the storage checks fencing tokens and refuses it.
async fn play(stage: Stage, guarded: bool) -> Result<Ending> {
    let first = stage.lane("worker 1");
    let second = stage.lane("worker 2");
    let storage = stage.lane("storage");
    let report = stage.directory().join("report.txt");
    let has_lock = Signal::default();
    let wake_up = Signal::default();

    // Fencing tokens are revisions, so advance the revision with unrelated writes, as earlier work
    // would have.
    let session = stage.client().session().name("worker 2").await?;
    while stage.client().put("other work", "").await?.revision < 31 {}

    let late = stage.process({
        let first = first.clone();
        let storage = storage.clone();
        let report = report.clone();
        let has_lock = has_lock.clone();
        let wake_up = wake_up.clone();
        move |client| async move {
            let session = client.session().ttl(LEASE).name("worker 1").await?;
            let lock = session.lock("report").await?;
            first.state(Tone::Held, format!("lock, token {}", lock.token()));

            first.state(Tone::Over, "frozen");
            has_lock.fire();
            wake_up.freeze();
            first.state(Tone::Held, "wakes up, believes in its lock");
            write(&first, &storage, &report, lock.token(), "late", guarded)
        }
    });

    // Meanwhile, the second worker gets the lock, writes its report, and wakes the first.
    let fresh = async {
        has_lock.wait().await;
        second.state(Tone::Waiting, "waits for the lock");
        let lock = session.lock("report").wait(Duration::from_secs(30)).await?;
        second.state(Tone::Held, format!("lock, token {}", lock.token()));
        write(&second, &storage, &report, lock.token(), "fresh", guarded)?;
        wake_up.fire();
        anyhow::Ok(())
    };
    tokio::try_join!(late, fresh)?;

    let contents = std::fs::read_to_string(&report)?;
    Ok(match contents.as_str() {
        "fresh" => Ending::new(0, "The report of the second worker is kept."),
        _ => Ending::new(1, "The stale report replaced the fresh one, and no one noticed."),
    })
}

fn write(
    worker: &Lane,
    storage: &Lane,
    report: &std::path::Path,
    token: u64,
    text: &str,
    guarded: bool,
) -> Result<()> {
    worker.sends(storage, Tone::Plain, format!("writes “{text}”"));
    if !guarded {
        std::fs::write(report, text)?;
        storage.mark(if text == "late" { Tone::Wrong } else { Tone::Done }, "stored");
        return Ok(());
    }
    match files::write(report, files::Token::new(token), text) {
        Ok(()) => storage.mark(Tone::Done, format!("stored under token {token}")),
        Err(error) if error.is_stale() => {
            storage.mark(Tone::Done, format!("protected: token {token} is stale"))
        }
        Err(error) => return Err(error.into()),
    }
    Ok(())
}
