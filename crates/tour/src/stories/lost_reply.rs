//! Why requests are sent twice, and which ones are safe to repeat.

use anyhow::Result;
use tenure_client::{Counter, Error, StoredResult};

use crate::{Ending, Stage, Tone};

story!("lost-reply", pay(false), pay(true), repeat());

/// The response to a payment is lost, so the phone sends it again. Only an idempotency key keeps
/// the shop from charging twice.
async fn pay(stage: Stage, has_key: bool) -> Result<Ending> {
    let phone = stage.lane("Ada's phone");
    let shop = stage.lane("shop");
    let card = stage.client().counter("charged/ada");
    let payments = stage.client().idempotent("ada POST /payments");

    for is_first in [true, false] {
        let again = if is_first { "" } else { " again" };
        let (receipt, replayed) = if has_key {
            phone.sends(&shop, Tone::Plain, format!("POST 30 €{again}, key 8314"));
            let outcome = payments.run("8314", |_| async { Ok(charge(&card).await?) }).await?;
            (outcome.result, outcome.replayed)
        } else {
            phone.sends(&shop, Tone::Plain, format!("POST 30 €{again}"));
            (charge(&card).await?, false)
        };

        match (is_first, replayed) {
            (true, _) => shop.mark(Tone::Done, "charges 30 €"),
            (false, false) => shop.mark(Tone::Wrong, "charges 30 € again"),
            (false, true) => shop.mark(Tone::Done, "knows the key: charges nothing"),
        }

        if is_first {
            shop.mark(Tone::Over, "the response is lost");
            phone.state(Tone::Waiting, "no response");
        } else {
            shop.sends(&phone, Tone::Plain, String::from_utf8_lossy(&receipt.body));
            phone.state(Tone::Done, "has a response");
        }
    }

    let charged = card.get().await?.map_or(0, |card| card.value);
    let summary = match charged {
        30 => "Ada paid once, and has the receipt for it.",
        _ => "Ada bought once and paid twice.",
    };
    Ok(Ending::new(charged.abs_diff(30) / 30, summary).number("charged", format!("{charged} €")))
}

async fn charge(card: &Counter) -> Result<StoredResult, Error> {
    let charged = card.add(30).await?.value;
    Ok(StoredResult::new(format!("receipt {}", charged / 30)))
}

/// Sends each request twice, and compares the shop's stored state after the first and the second.
async fn repeat(stage: Stage) -> Result<Ending> {
    let phone = stage.lane("Ada's phone");
    let shop = stage.lane("shop");
    let client = stage.client();
    let address = "address/ada";

    let mut differences = 0;
    for method in ["PUT", "GET", "DELETE"] {
        let mut stored = Vec::new();
        for again in ["", " again"] {
            phone.sends(&shop, Tone::Plain, format!("{method} address{again}"));
            match method {
                "PUT" => drop(client.put(address, "3 Elm Street").await?),
                "GET" => drop(client.get(address).await?),
                _ => drop(client.delete(address).await?),
            }
            stored.push(client.get(address).await?.map(|record| record.value));
        }

        if stored[0] == stored[1] {
            shop.mark(Tone::Done, "twice is the same as once");
        } else {
            shop.mark(Tone::Wrong, "the second time changed it");
            differences += 1;
        }
    }

    Ok(Ending::new(
        differences,
        "After the second request, everything is as it was after the first.",
    )
    .number("requests", 6))
}
