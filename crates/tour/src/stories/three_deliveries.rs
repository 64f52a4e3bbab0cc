//! Sends the same messages at most once, at least once, and with an exactly-once effect, and counts
//! the results.

use std::time::Duration;

use anyhow::Result;
use tenure_client::{Client, Code, Delivery, NewJob, Queue, Step, v1};
use tokio::task::JoinSet;

use crate::{Ending, Stage, Tone};

story!(
    "three-deliveries",
    play(Delivers::AtMostOnce),
    play(Delivers::AtLeastOnce),
    play(Delivers::EffectOnce)
);

const MESSAGES: u64 = 200;

#[derive(Clone, Copy, PartialEq)]
#[allow(clippy::enum_variant_names, reason = "these are the names")]
enum Delivers {
    AtMostOnce,
    AtLeastOnce,
    EffectOnce,
}

/// What the network did to a message.
#[derive(Clone, Copy, PartialEq)]
enum Fate {
    Delivered,
    Lost,
    AcknowledgementLost,
}

/// Sends a credit of 1 € to each account over a lossy network, then counts the accounts that got
/// none or two.
async fn play(stage: Stage, delivers: Delivers) -> Result<Ending> {
    let [queue, network, bank] = ["queue", "network", "bank"].map(|name| stage.lane(name));

    let credits = stage.client().queue("credits");
    for hundred in 0..MESSAGES / 100 {
        credits
            .enqueue_all((0..100).map(|n| NewJob::new(format!("{:03}", hundred * 100 + n))))
            .await?;
    }
    queue.sends(&bank, Tone::Plain, format!("{MESSAGES} messages: 1 € each"));
    let fates = send_all(stage.client(), &credits, delivers).await?;

    let count = |fate| fates.iter().filter(|other| **other == fate).count();
    network.mark(Tone::Over, format!("loses {} messages", count(Fate::Lost)));
    network
        .mark(Tone::Over, format!("loses {} acknowledgements", count(Fate::AcknowledgementLost)));
    match delivers {
        Delivers::AtMostOnce => queue.mark(Tone::Plain, "sends none again"),
        _ => queue.sends(
            &bank,
            Tone::Plain,
            format!("sends {} again", fates.len() as u64 - MESSAGES),
        ),
    }

    // An account that was never credited has no counter.
    let request = v1::CounterListRequest {
        prefix: "balance/".to_owned(),
        limit: Some(1_000),
        ..Default::default()
    };
    let balances = stage.client().read(request).await?.counters;
    let missing = MESSAGES - balances.len() as u64;
    let twice = balances.iter().filter(|balance| balance.value > 1).count() as u64;
    let total: i64 = balances.iter().map(|balance| balance.value).sum();
    bank.mark(Tone::Plain, format!("books {total} credits"));

    let (tone, result) = match (missing, twice) {
        (0, 0) => (Tone::Done, format!("{MESSAGES} people have 1 €")),
        (0, _) => (Tone::Wrong, format!("{twice} people have 2 €")),
        _ => (Tone::Wrong, format!("{missing} people have nothing")),
    };
    bank.mark(tone, &result);
    Ok(Ending::new(missing + twice, format!("In the end {result}."))
        .number("deliveries", fates.len())
        .number("never credited", missing)
        .number("credited twice", twice))
}

/// Delivers until the queue has nothing left to send.
async fn send_all(client: &Client, queue: &Queue, delivers: Delivers) -> Result<Vec<Fate>> {
    // How long the queue waits for an acknowledgement. One second is the minimum.
    let visibility = Duration::from_secs(if delivers == Delivers::AtMostOnce { 60 } else { 1 });
    let mut fates = Vec::new();
    let counts = v1::QueueGetRequest { name: queue.name().to_owned(), ..Default::default() };
    while client.read(counts.clone()).await?.queue.is_some_and(|queue| queue.done != MESSAGES) {
        let mut deliveries = JoinSet::new();
        for job in
            queue.receive().max(100).visibility(visibility).wait(Duration::from_secs(5)).await?
        {
            deliveries.spawn(deliver(client.clone(), job, delivers));
        }
        while let Some(fate) = deliveries.join_next().await {
            fates.push(fate??);
        }
    }
    Ok(fates)
}

/// Carries one message over the simulated network, and books its credit if it arrives.
async fn deliver(client: Client, job: Delivery, delivers: Delivers) -> Result<Fate> {
    // On the first attempt, one message in ten is lost, and so is one acknowledgement in ten.
    let account = String::from_utf8_lossy(job.payload()).into_owned();
    let fate = match account.chars().last() {
        Some('3') if job.attempt() == 1 => Fate::Lost,
        Some('7') if job.attempt() == 1 => Fate::AcknowledgementLost,
        _ => Fate::Delivered,
    };

    // Acknowledging before the work means that the queue never sends the message again.
    if delivers == Delivers::AtMostOnce {
        job.ack().await?;
    }
    if fate == Fate::Lost {
        return Ok(fate);
    }

    let credit = Step::add(format!("balance/{account}"), 1);
    let credit = match delivers {
        Delivers::EffectOnce => {
            Step::once(&client.idempotent(""), &format!("credit={account}"), [credit])
        }
        _ => credit,
    };
    client.transaction().then(credit).await?;

    // Acknowledging after the work means that either kind of loss causes a redelivery.
    if delivers != Delivers::AtMostOnce && fate == Fate::Delivered {
        match job.ack().await {
            // The acknowledgement came too late: the queue has already redelivered the message.
            Err(error) if error.code() == Some(Code::Fenced) => {}
            acknowledged => acknowledged?,
        }
    }
    Ok(fate)
}
