//! Hundreds of buyers for a few seats: without a check, with retries, under a lock, and with
//! reservations.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use tenure_client::{Client, Code, Error, Session, v1};
use tokio::sync::Barrier;
use tokio::task::JoinSet;

use crate::{Ending, Lane, Stage, Tone};

story!(
    "last-seat",
    play(Strategy::Careless),
    play(Strategy::Retry),
    compare(),
    play(Strategy::Reserve)
);

const SEATS: u64 = 10;
const BUYERS: usize = 300;
/// The key with the number of free seats.
const FREE: &str = "concert/free";

#[derive(Clone, Copy)]
enum Strategy {
    Careless,
    Retry,
    Lock,
    Reserve,
}

/// What buying took, for one buyer or for all of them.
#[derive(Default)]
struct Sale {
    tickets: u64,
    calls: u64,
    /// The writes that were refused because another buyer was faster.
    retries: u64,
    longest: Duration,
}

/// All buyers try to get a seat at once, with the same `strategy`.
async fn play(stage: Stage, strategy: Strategy) -> Result<Ending> {
    let buyers = stage.lane("buyers");
    let concert = stage.lane("concert");
    let sale = sell(&stage, strategy, &buyers, &concert).await?;

    let summary = match strategy {
        Strategy::Careless => "All of them saw free seats, and all of them have a ticket.",
        Strategy::Retry => {
            "Each seat is sold once. But after each sale, all other buyers had to try again."
        }
        Strategy::Lock | Strategy::Reserve => {
            "Each seat is sold once, and no buyer had to ask twice."
        }
    };
    Ok(Ending::new(sale.tickets.abs_diff(SEATS), summary)
        .number("seats", SEATS)
        .number("tickets", sale.tickets)
        .number("retries", sale.retries)
        .number("calls", sale.calls)
        .number("longest wait, ms", sale.longest.as_millis()))
}

/// Sells one concert with compare-and-set, and another under a lock, in one picture.
async fn compare(stage: Stage) -> Result<Ending> {
    let optimists = stage.lane("optimistic");
    let first_concert = stage.lane("concert 1");
    let pessimists = stage.lane("pessimistic");
    let second_concert = stage.lane("concert 2");
    let optimistic = sell(&stage, Strategy::Retry, &optimists, &first_concert).await?;
    let locked = sell(&stage, Strategy::Lock, &pessimists, &second_concert).await?;

    let damage = optimistic.tickets.abs_diff(SEATS) + locked.tickets.abs_diff(SEATS);
    let summary = "Each seat is sold once, and under the lock no buyer had to try again. They \
        waited in line instead, even after the last seat was gone.";
    Ok(Ending::new(damage, summary)
        .number("tickets", locked.tickets)
        .number("retries, optimistic", optimistic.retries)
        .number("retries, pessimistic", locked.retries)
        .number("calls, optimistic", optimistic.calls)
        .number("calls, pessimistic", locked.calls)
        .number("longest wait, optimistic, ms", optimistic.longest.as_millis())
        .number("longest wait, pessimistic, ms", locked.longest.as_millis()))
}

/// Opens the sale, lets all buyers loose, and draws the totals.
async fn sell(stage: &Stage, strategy: Strategy, buyers: &Lane, concert: &Lane) -> Result<Sale> {
    let client = stage.client();
    if matches!(strategy, Strategy::Reserve) {
        let name = "concert".to_owned();
        client
            .change(v1::PoolCreateRequest { name, capacity: SEATS, ..Default::default() })
            .await?;
    } else {
        client.put(FREE, SEATS.to_string()).await?;
    }
    concert.state(Tone::Held, format!("{SEATS} seats"));
    buyers.state(Tone::Waiting, format!("{BUYERS} buyers"));

    let shop = client.session().ttl(Duration::from_secs(600)).await?;
    let all_buyers = Arc::new(Barrier::new(BUYERS));
    let mut buying = JoinSet::new();
    for _ in 0..BUYERS {
        buying.spawn(buy(shop.clone(), all_buyers.clone(), strategy));
    }

    let mut total = Sale::default();
    while let Some(sale) = buying.join_next().await {
        let sale = sale??;
        total.tickets += sale.tickets;
        total.calls += sale.calls;
        total.retries += sale.retries;
        total.longest = total.longest.max(sale.longest);
    }

    buyers.sends(concert, Tone::Plain, format!("{} calls", total.calls));
    let tone = if total.retries > 0 { Tone::Waiting } else { Tone::Plain };
    let responses = match strategy {
        Strategy::Retry | Strategy::Lock => format!("{} times “try again”", total.retries),
        Strategy::Careless => "“yes” to all".to_owned(),
        Strategy::Reserve => format!("{} times “sold out”", BUYERS as u64 - total.tickets),
    };
    concert.sends(buyers, tone, responses);

    let tone = if total.tickets == SEATS { Tone::Done } else { Tone::Wrong };
    concert.state(tone, format!("{} tickets", total.tickets));
    buyers.idle(format!("done after {} ms", total.longest.as_millis()));
    Ok(total)
}

async fn buy(shop: Session, all_buyers: Arc<Barrier>, strategy: Strategy) -> Result<Sale, Error> {
    all_buyers.wait().await;
    let noon = Instant::now();
    let bought = match strategy {
        Strategy::Careless => careless(shop.client(), &all_buyers).await?,
        Strategy::Retry => retry(shop.client()).await?,
        Strategy::Lock => under_lock(&shop).await?,
        Strategy::Reserve => reserve(shop.client()).await?,
    };
    Ok(Sale { longest: noon.elapsed(), ..bought })
}

async fn careless(client: &Client, all_buyers: &Barrier) -> Result<Sale, Error> {
    let (free, _) = read_free_seats(client).await?;
    // Force the race: all buyers read the number of free seats before any of them buys.
    all_buyers.wait().await;
    if free == 0 {
        return Ok(Sale { calls: 1, ..Sale::default() });
    }
    client.put(FREE, (free - 1).to_string()).await?;
    Ok(Sale { tickets: 1, calls: 2, ..Sale::default() })
}

async fn retry(client: &Client) -> Result<Sale, Error> {
    let mut sale = Sale::default();
    loop {
        let (free, version) = read_free_seats(client).await?;
        sale.calls += 1;
        if free == 0 {
            return Ok(sale);
        }
        sale.calls += 1;
        match client.put(FREE, (free - 1).to_string()).expect_version(version).await {
            Ok(_) => return Ok(Sale { tickets: 1, ..sale }),
            Err(error) if error.code() == Some(Code::Conflict) => sale.retries += 1,
            Err(error) => return Err(error),
        }
    }
}

/// Holds the lock only from the read to the write, as a row lock in a short transaction does.
async fn under_lock(shop: &Session) -> Result<Sale, Error> {
    let lock = shop.lock("concert").wait_for_ever().await?;
    let (free, _) = read_free_seats(shop.client()).await?;
    if free > 0 {
        shop.client().put(FREE, (free - 1).to_string()).require_lock(&lock).await?;
    }
    lock.release().await?;

    let tickets = u64::from(free > 0);
    Ok(Sale { tickets, calls: 3 + tickets, ..Sale::default() })
}

async fn reserve(client: &Client) -> Result<Sale, Error> {
    match client.reserve("concert", 1).await {
        Ok(mut seat) => {
            seat.confirm().await.map(|_| Sale { tickets: 1, calls: 2, ..Sale::default() })
        }
        Err(error) if error.code() == Some(Code::Held) => Ok(Sale { calls: 1, ..Sale::default() }),
        Err(error) => Err(error),
    }
}

/// The number of free seats, and the version of the key.
async fn read_free_seats(client: &Client) -> Result<(u64, u64), Error> {
    let key = client.get(FREE).await?.unwrap_or_default();
    Ok((key.value_str().and_then(|free| free.parse().ok()).unwrap_or(0), key.version))
}
