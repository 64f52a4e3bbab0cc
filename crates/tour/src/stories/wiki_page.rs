//! Two people edit the same text: the last save wins, or is refused, or has to wait.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use tenure_client::{Client, Code, Record};

use crate::{Ending, Lane, Stage, Tone};

story!("wiki-page", careless(), optimistic(), pessimistic());

const PAGE: &str = "wiki/home";
const ANN: &str = " Ann was here.";
const BOB: &str = " Bob was here.";

/// Ann and Bob edit the same version, and Bob's save overwrites Ann's.
async fn careless(stage: Stage) -> Result<Ending> {
    let ann = stage.lane("Ann");
    let bob = stage.lane("Bob");
    let page = stage.lane("page");
    let client = stage.client();
    client.put(PAGE, "Welcome.").await?;

    let read_by_ann = read(client).await?;
    let read_by_bob = read(client).await?;
    ann.state(Tone::Held, format!("edits version {}", read_by_ann.version));
    bob.state(Tone::Held, format!("edits version {}", read_by_bob.version));

    client.put(PAGE, with(&read_by_ann, ANN)).await?;
    saved(&ann, &page, Tone::Done, "has Ann's sentence");
    ann.idle("done");

    client.put(PAGE, with(&read_by_bob, BOB)).await?;
    saved(&bob, &page, Tone::Wrong, "loses Ann's sentence");
    bob.idle("done");
    ending(client, "Ann's sentence is gone, and neither of them noticed.").await
}

/// Each save names the version that it edited. Bob's is refused, so he edits Ann's version instead.
async fn optimistic(stage: Stage) -> Result<Ending> {
    let ann = stage.lane("Ann");
    let bob = stage.lane("Bob");
    let page = stage.lane("page");
    let client = stage.client();
    client.put(PAGE, "Welcome.").await?;

    let read_by_ann = read(client).await?;
    let read_by_bob = read(client).await?;
    ann.state(Tone::Held, format!("edits version {}", read_by_ann.version));
    bob.state(Tone::Held, format!("edits version {}", read_by_bob.version));

    client.put(PAGE, with(&read_by_ann, ANN)).expect_version(read_by_ann.version).await?;
    saved(&ann, &page, Tone::Done, "has Ann's sentence");
    ann.idle("done");

    bob.sends(&page, Tone::Plain, "saves");
    let stale = client.put(PAGE, with(&read_by_bob, BOB)).expect_version(read_by_bob.version).await;
    let refused = stale.err().context("an old version was saved")?;
    // The conflict error includes the current page.
    let now = refused
        .problem()
        .and_then(|problem| problem.current.clone())
        .context("no page in the refusal")?;
    page.mark(Tone::Done, format!("protected: version {} is stale", read_by_bob.version));

    bob.state(Tone::Held, format!("adds it to version {}", now.version));
    client.put(PAGE, with(&now, BOB)).expect_version(now.version).await?;
    saved(&bob, &page, Tone::Done, "has both sentences");
    bob.idle("done");
    ending(client, "Both sentences are there. Bob had to save twice.").await
}

/// Each editor locks the page before reading it, so Bob waits until Ann has saved.
async fn pessimistic(stage: Stage) -> Result<Ending> {
    let ann = stage.lane("Ann");
    let bob = stage.lane("Bob");
    let page = stage.lane("page");
    let client = stage.client();
    client.put(PAGE, "Welcome.").await?;
    let session_of_ann = client.session().await?;
    let session_of_bob = client.session().await?;

    let lock = session_of_ann.lock(PAGE).await?;
    let read_by_ann = read(client).await?;
    ann.state(Tone::Held, "has the lock, edits");

    let refused = session_of_bob.lock(PAGE).await;
    ensure!(refused.is_err_and(|error| error.code() == Some(Code::Held)), "both have the lock");
    bob.state(Tone::Waiting, "waits for Ann");

    let ann_saves = async {
        client.put(PAGE, with(&read_by_ann, ANN)).require_lock(&lock).await?;
        saved(&ann, &page, Tone::Done, "has Ann's sentence");
        ann.idle("done, frees the lock");
        lock.release().await
    };
    let bob_waits = async { session_of_bob.lock(PAGE).wait(Duration::from_secs(30)).await };
    let (lock, ()) = tokio::try_join!(bob_waits, ann_saves)?;

    bob.state(Tone::Held, "has the lock, edits");
    client.put(PAGE, with(&read(client).await?, BOB)).require_lock(&lock).await?;
    saved(&bob, &page, Tone::Done, "has both sentences");
    bob.idle("done");
    ending(client, "Both sentences are there. Bob had to wait.").await
}

fn saved(editor: &Lane, page: &Lane, tone: Tone, effect: &str) {
    editor.sends(page, Tone::Plain, "saves");
    page.mark(tone, effect);
}

async fn read(client: &Client) -> Result<Record> {
    client.get(PAGE).await?.context("the page is gone")
}

fn with(page: &Record, sentence: &str) -> String {
    String::from_utf8_lossy(&page.value).into_owned() + sentence
}

/// Counts the edits (sentences) that are missing from the final wiki page.
async fn ending(client: &Client, summary: &str) -> Result<Ending> {
    let text = with(&read(client).await?, "");
    let missing = [ANN, BOB].iter().filter(|sentence| !text.contains(**sentence)).count();
    Ok(Ending::new(missing as u64, summary))
}
