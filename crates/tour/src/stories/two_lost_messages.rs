//! Why no sender can deliver exactly once.

use anyhow::Result;
use tenure_client::v1::txn_op_reply::Reply;
use tenure_client::{Client, Step};

use crate::{Ending, Lane, Stage, Tone};

story!("two-lost-messages", play(Retry::WithoutKey), play(Retry::Never), play(Retry::WithKey));

/// Whether the shop sends a refund again when it gets no response.
#[derive(Clone, Copy, PartialEq)]
enum Retry {
    Never,
    WithoutKey,
    WithKey,
}

/// Ann's refund is lost, and so is the acknowledgement of Bob's. The shop cannot tell the two cases
/// apart, so it must treat them alike.
async fn play(stage: Stage, retry: Retry) -> Result<Ending> {
    let shop = stage.lane("shop");
    let [ann, bob] = [("ann", "Ann's bank"), ("bob", "Bob's bank")].map(|(account, name)| Bank {
        account,
        lane: stage.lane(name),
        client: stage.client().clone(),
        has_key: retry == Retry::WithKey,
    });

    shop.sends(&ann.lane, Tone::Plain, "refund 10 €");
    ann.lane.mark(Tone::Over, "the message is lost");
    shop.sends(&bob.lane, Tone::Plain, "refund 10 €");
    bob.book().await?;
    bob.lane.mark(Tone::Over, "its acknowledgement is lost");
    shop.state(Tone::Waiting, "no response from either");

    if retry == Retry::Never {
        shop.state(Tone::Over, "gives up on both");
    } else {
        for bank in [&ann, &bob] {
            shop.sends(&bank.lane, Tone::Plain, "refund 10 €, again");
            bank.book().await?;
        }
    }

    let ann = ann.balance().await?;
    let bob = bob.balance().await?;
    let summary = match (ann, bob) {
        (10, 10) => {
            "Both have their 10 €, although the shop still cannot tell which message was lost."
        }
        (0, _) => "Bob has his 10 €, and Ann has nothing.",
        _ => "Ann has her 10 €, and Bob has 20 €.",
    };
    let damage = [ann, bob].into_iter().filter(|balance| *balance != 10).count() as u64;
    Ok(Ending::new(damage, summary)
        .number("Ann has", format!("{ann} €"))
        .number("Bob has", format!("{bob} €")))
}

struct Bank {
    account: &'static str,
    lane: Lane,
    client: Client,
    has_key: bool,
}

impl Bank {
    /// Records a received refund.
    async fn book(&self) -> Result<()> {
        let credit = Step::add(self.account, 10);
        let credit = if self.has_key {
            Step::once(
                &self.client.idempotent(""),
                &format!("refund=7,to={}", self.account),
                [credit],
            )
        } else {
            credit
        };
        let done = self.client.transaction().then(credit).await?.replies;
        let (tone, does) = match done.first().and_then(|done| done.reply.as_ref()) {
            Some(Reply::Once(once)) if once.already_done => (Tone::Done, "has it already"),
            _ if self.balance().await? > 10 => (Tone::Wrong, "books 10 € a second time"),
            _ => (Tone::Done, "books 10 €"),
        };
        self.lane.mark(tone, does);
        Ok(())
    }

    async fn balance(&self) -> Result<i64> {
        Ok(self.client.counter(self.account).get().await?.map_or(0, |balance| balance.value))
    }
}
