//! An update that changed nothing, and a program that did not notice.

use anyhow::{Context as _, Result, ensure};
use tenure_client::{Check, Client, Code, Error, Step};

use crate::{Ending, Lane, Stage, Tone};

story!("lost-update", play(false), play(true));

const STOCK: &str = "stock/lamps";

/// The stock as a program has read it.
struct Stock {
    lamps: i64,
    version: u64,
}

/// Eve and Tom read the same version of the stock, and both update it. Tom's update is stale. With
/// `guarded`, he gets an error and tries again; otherwise it silently changes nothing.
async fn play(stage: Stage, guarded: bool) -> Result<Ending> {
    let eve = stage.lane("Eve");
    let tom = stage.lane("Tom");
    let stock = stage.lane("stock");
    let client = stage.client();

    client.put(STOCK, "10").await?;
    let read_by_eve = read(client, &eve).await?;
    let read_by_tom = read(client, &tom).await?;

    eve.sends(&stock, Tone::Plain, "sells 3");
    let rows = update(client, &read_by_eve, -3).await?;
    stock.mark(Tone::Done, format!("{rows} row changed"));

    tom.sends(&stock, Tone::Plain, "adds 5");
    if guarded {
        let refused =
            change(client, &read_by_tom, 5).await.err().context("an old version was changed")?;
        ensure!(refused.code() == Some(Code::Conflict), refused);
        stock.mark(Tone::Done, format!("protected: version {} is stale", read_by_tom.version));

        let read_again = read(client, &tom).await?;
        change(client, &read_again, 5).await?;
        tom.sends(&stock, Tone::Plain, "adds 5");
        stock.mark(Tone::Done, "1 row changed");
    } else {
        let rows = update(client, &read_by_tom, 5).await?;
        stock.mark(Tone::Wrong, format!("{rows} rows changed"));
        tom.idle("does not look, goes home");
    }

    let shelf = 10 - 3 + 5;
    let books = get_stock(client).await?.lamps;
    let summary = match shelf - books {
        0 => "The books agree with the shelf.",
        _ => "There are lamps on the shelf that no customer can buy.",
    };
    Ok(Ending::new(shelf.abs_diff(books), summary)
        .number("on the shelf", shelf)
        .number("in the books", books))
}

async fn get_stock(client: &Client) -> Result<Stock> {
    let key = client.get(STOCK).await?.context("the stock is gone")?;
    Ok(Stock { lamps: key.value_str().unwrap_or_default().parse()?, version: key.version })
}

async fn read(client: &Client, actor: &Lane) -> Result<Stock> {
    let stock = get_stock(client).await?;
    actor.state(Tone::Held, format!("reads {}, version {}", stock.lamps, stock.version));
    Ok(stock)
}

/// As in SQL: `update ... where version = ...` returns the number of changed rows.
async fn update(client: &Client, read: &Stock, more: i64) -> Result<u64, Error> {
    let is_as_read = Check::key_at(STOCK, read.version);
    let change = Step::put(STOCK, (read.lamps + more).to_string());
    Ok(client.transaction().when(is_as_read).then(change).await?.succeeded.into())
}

/// Like `update`, but returns an error if nothing was changed.
async fn change(client: &Client, read: &Stock, more: i64) -> Result<(), Error> {
    client.put(STOCK, (read.lamps + more).to_string()).expect_version(read.version).await.map(drop)
}
