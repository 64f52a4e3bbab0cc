//! A story about live configuration: a price changes while a shop's tills are open.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use tenure_client::{Client, v1};
use tokio::time::timeout;

use crate::{Ending, Lane, Stage, Tone};

story!("live-settings", read_at_start(), follow());

const KEY: &str = "shop/coffee";
const TILLS: [&str; 3] = ["till 1", "till 2", "till 3"];
/// How many cups each of the story's cash registers sells after noon.
const CUPS: u64 = 10;

/// Each till reads the price once, so only a till that restarts sees the change.
async fn read_at_start(stage: Stage) -> Result<Ending> {
    let client = stage.client();
    let mut shop = Shop::open(&stage).await?;

    let mut prices = Vec::new();
    for till in &shop.tills {
        prices.push(read(client).await?);
        till.state(Tone::Held, "starts, reads 3 euros");
    }

    shop.change_price(client).await?;
    prices[2] = read(client).await?;
    shop.tills[2].state(Tone::Held, "starts again, reads 4 euros");

    for (till, price) in prices.into_iter().enumerate() {
        shop.sell(till, price);
    }
    Ok(shop.ending("Two tills sell at the old price until they are restarted."))
}

/// Each till follows the price, so all of them see the change without a restart.
async fn follow(stage: Stage) -> Result<Ending> {
    let client = stage.client();
    let mut shop = Shop::open(&stage).await?;

    let mut prices = Vec::new();
    for till in &shop.tills {
        prices.push(client.settings(KEY).open(parse).await?);
        till.state(Tone::Held, "starts, follows: 3 euros");
    }

    // Change the price, and measure how long it takes to reach every till.
    shop.change_price(client).await?;
    let noon = Instant::now();
    for (till, price) in shop.tills.iter().zip(&mut prices) {
        while *price.get() != 4 {
            timeout(Duration::from_secs(10), price.changed())
                .await
                .context("a till gets no change")?;
        }
        till.state(Tone::Done, "sees it: 4 euros");
    }
    let all_know = noon.elapsed();

    for (till, price) in prices.iter().enumerate() {
        shop.sell(till, *price.get());
    }
    Ok(shop
        .ending("All tills have the new price at once.")
        .number("all tills knew it after, ms", all_know.as_millis()))
}

fn parse(content: &[u8]) -> Result<u64, Box<dyn std::error::Error + Send + Sync>> {
    Ok(std::str::from_utf8(content)?.parse()?)
}

async fn read(client: &Client) -> Result<u64> {
    let version = client.read_config(KEY).await?.context("the price is missing")?;
    version.text().and_then(|text| text.parse().ok()).context("the price is not a number")
}

async fn publish(client: &Client, price: &str) -> Result<()> {
    let request = v1::ConfigPublishRequest {
        key: KEY.to_owned(),
        content: price.to_owned(),
        ..Default::default()
    };
    client.change(request).await?;
    Ok(())
}

struct Shop {
    office: Lane,
    tills: [Lane; 3],
    income: u64,
}

impl Shop {
    async fn open(stage: &Stage) -> Result<Self> {
        publish(stage.client(), "3").await?;
        Ok(Self {
            office: stage.lane("office"),
            tills: TILLS.map(|till| stage.lane(till)),
            income: 0,
        })
    }

    async fn change_price(&self, client: &Client) -> Result<()> {
        publish(client, "4").await?;
        self.office.mark(Tone::Plain, "a coffee is 4 euros now");
        Ok(())
    }

    fn sell(&mut self, till: usize, price: u64) {
        self.income += CUPS * price;
        let tone = if price == 4 { Tone::Done } else { Tone::Wrong };
        self.tills[till].mark(tone, format!("{CUPS} cups for {price} euros"));
    }

    fn ending(&self, summary: &str) -> Ending {
        let missing = CUPS * 4 * TILLS.len() as u64 - self.income;
        Ending::new(missing, summary).number("missing euros", missing)
    }
}
