//! Hundreds of buyers for a few seats: without a check, with retries, and in a queue.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use tenure_client::{Client, Code, Error, v1};
use tokio::sync::Barrier;
use tokio::task::JoinSet;

use crate::{Ending, Stage, Tone};

story!("last-seat", play(Strategy::Careless), play(Strategy::Retry), play(Strategy::Reserve));

const SEATS: u64 = 10;
const BUYERS: usize = 300;
/// The key with the number of free seats.
const FREE: &str = "concert/free";

#[derive(Clone, Copy)]
enum Strategy {
    Careless,
    Retry,
    Reserve,
}

/// The counts of tickets, calls and refusals, for one buyer or summed over all buyers.
#[derive(Default)]
struct Sale {
    tickets: u64,
    calls: u64,
    refusals: u64,
    longest: Duration,
}

/// All buyers try to get a seat at once, with the same `strategy`. Counts the tickets sold and the
/// calls that it took.
async fn play(stage: Stage, strategy: Strategy) -> Result<Ending> {
    let buyers = stage.lane("buyers");
    let concert = stage.lane("concert");
    let client = stage.client();

    // The seats exist both as a number in a key and as a pool. Each strategy uses one of the two.
    client.put(FREE, SEATS.to_string()).await?;
    let pool =
        v1::PoolCreateRequest { name: "concert".to_owned(), capacity: SEATS, ..Default::default() };
    client.change(pool).await?;
    concert.state(Tone::Held, format!("{SEATS} free seats"));
    buyers.state(Tone::Waiting, format!("{BUYERS} press “buy”"));

    let all_buyers = Arc::new(Barrier::new(BUYERS));
    let mut buying = JoinSet::new();
    for _ in 0..BUYERS {
        buying.spawn(buy(client.clone(), all_buyers.clone(), strategy));
    }

    let mut total = Sale::default();
    while let Some(sale) = buying.join_next().await {
        let sale = sale??;
        total.tickets += sale.tickets;
        total.calls += sale.calls;
        total.refusals += sale.refusals;
        total.longest = total.longest.max(sale.longest);
    }

    let Sale { tickets, calls, refusals, longest } = total;
    buyers.sends(&concert, Tone::Plain, format!("{calls} calls"));
    concert.sends(&buyers, Tone::Plain, format!("{refusals} times “too late”"));
    concert.state(
        if tickets == SEATS { Tone::Done } else { Tone::Wrong },
        format!("{tickets} tickets"),
    );
    buyers.idle(format!("last response after {} ms", longest.as_millis()));

    let summary = match strategy {
        Strategy::Careless => "All of them saw free seats, and all of them have a ticket.",
        Strategy::Retry => {
            "Each seat is sold once. But after each sale, all other buyers had to try again."
        }
        Strategy::Reserve => "Each seat is sold once, and no buyer had to ask twice.",
    };
    let ending = Ending::new(tickets.abs_diff(SEATS), summary)
        .number("seats", SEATS)
        .number("tickets", tickets);
    Ok(ending.number("calls", calls).number("longest wait, ms", longest.as_millis()))
}

async fn buy(client: Client, all_buyers: Arc<Barrier>, strategy: Strategy) -> Result<Sale, Error> {
    all_buyers.wait().await;
    let noon = Instant::now();
    let bought = match strategy {
        Strategy::Careless => careless(&client, &all_buyers).await?,
        Strategy::Retry => retry(&client).await?,
        Strategy::Reserve => reserve(&client).await?,
    };
    Ok(Sale { longest: noon.elapsed(), ..bought })
}

async fn careless(client: &Client, all_buyers: &Barrier) -> Result<Sale, Error> {
    let (free, _) = read_free_seats(client).await?;
    // Force the race: all buyers read the number of free seats before any of them buys.
    all_buyers.wait().await;
    if free == 0 {
        return Ok(Sale { calls: 1, refusals: 1, ..Sale::default() });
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
            return Ok(Sale { refusals: sale.refusals + 1, ..sale });
        }
        sale.calls += 1;
        match client.put(FREE, (free - 1).to_string()).expect_version(version).await {
            Ok(_) => return Ok(Sale { tickets: 1, ..sale }),
            Err(error) if error.code() == Some(Code::Conflict) => sale.refusals += 1,
            Err(error) => return Err(error),
        }
    }
}

async fn reserve(client: &Client) -> Result<Sale, Error> {
    match client.reserve("concert", 1).await {
        Ok(mut seat) => {
            seat.confirm().await.map(|_| Sale { tickets: 1, calls: 2, ..Sale::default() })
        }
        Err(error) if error.code() == Some(Code::Held) => {
            Ok(Sale { calls: 1, refusals: 1, ..Sale::default() })
        }
        Err(error) => Err(error),
    }
}

/// The number of free seats, and the version of the key.
async fn read_free_seats(client: &Client) -> Result<(u64, u64), Error> {
    let key = client.get(FREE).await?.unwrap_or_default();
    Ok((key.value_str().and_then(|free| free.parse().ok()).unwrap_or(0), key.version))
}
