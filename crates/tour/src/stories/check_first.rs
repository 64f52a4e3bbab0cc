//! "Check whether it was done, then do it" is a race.

use std::time::Duration;

use anyhow::{Result, bail};
use tenure_client::{BeginOutcome, Counter, StoredResult};

use crate::{Ending, Lane, Stage, Tone};

story!("check-first", check_then_charge(), begin_first());

async fn check_then_charge(stage: Stage) -> Result<Ending> {
    let servers = [stage.lane("server 1"), stage.lane("server 2")];
    let client = stage.client();
    let card = stage.client().counter("charged/ada");

    // The race occurs whenever both servers check before either has finished the payment.
    let mut is_paid = Vec::new();
    for server in &servers {
        is_paid.push(client.get("paid/order-42").await?.is_some());
        server.state(Tone::Plain, "checks: not paid yet");
    }

    for (server, is_paid) in servers.iter().zip(is_paid) {
        if !is_paid {
            charge(server, &card).await?;
            client.put("paid/order-42", "yes").await?;
            server.mark(Tone::Plain, "notes that it is paid");
        }
    }
    end(&card).await
}

/// Two servers get the same order. `begin` checks and claims the key in one commit, so only one of
/// them charges the card.
async fn begin_first(stage: Stage) -> Result<Ending> {
    let first = stage.lane("server 1");
    let second = stage.lane("server 2");
    let payments = stage.client().idempotent("ada POST /payments");
    let card = stage.client().counter("charged/ada");

    let BeginOutcome::Granted(attempt) = payments.begin("order-42").await? else {
        bail!("the key is new")
    };
    first.state(Tone::Held, "begins order 42");
    let BeginOutcome::InFlight(_) = payments.begin("order-42").await? else {
        bail!("the first one is at work")
    };
    second.state(Tone::Waiting, "order 42 is running: waits");

    // The first server charges, while the second waits for the stored result.
    let work = async {
        charge(&first, &card).await?;
        attempt.complete(&StoredResult::new("receipt 42")).await?;
        anyhow::Ok(())
    };
    let waiting = payments.clone().wait(Duration::from_secs(30));
    let (outcome, ()) =
        tokio::try_join!(async { anyhow::Ok(waiting.begin("order-42").await?) }, work)?;
    let BeginOutcome::Replay(replay) = outcome else { bail!("the first one has finished") };

    first.state(Tone::Done, "responds: receipt 42");
    second.state(Tone::Done, format!("responds: {}", String::from_utf8_lossy(&replay.result.body)));
    end(&card).await
}

async fn charge(server: &Lane, card: &Counter) -> Result<()> {
    let charged = card.add(30).await?.value;
    server.mark(if charged > 30 { Tone::Wrong } else { Tone::Done }, "charges 30 €");
    Ok(())
}

async fn end(card: &Counter) -> Result<Ending> {
    let charged = card.get().await?.map_or(0, |card| card.value);
    let summary = match charged {
        30 => "Both taps got the same receipt, and Ada paid once.",
        _ => "Both servers were right when they checked. Ada paid twice.",
    };
    Ok(Ending::new(charged.abs_diff(30) / 30, summary).number("charged", format!("{charged} €")))
}
