//! Three ways to make an idempotency key. Two of them are wrong.

use anyhow::Result;
use tenure_client::{Failure, StoredResult};

use crate::{Ending, Stage, Tone};

story!(
    "who-makes-the-key",
    play(["request-1", "request-2", "request-3"]),
    play(["book-20", "book-20", "book-20"]),
    play(["tap-1", "tap-1", "tap-2"])
);

/// Runs the story with three idempotency keys: for the order, for its retry, and for a second
/// purchase.
async fn play(stage: Stage, keys: [&str; 3]) -> Result<Ending> {
    let phone = stage.lane("Ada's phone");
    let shop = stage.lane("shop");
    let books = stage.client().counter("books/ada");
    let orders = stage.client().idempotent("ada POST /orders");
    let sell = async || {
        let sold = books.add(1).await?.value;
        Ok::<_, Failure>(StoredResult::new(format!("book {sold}")))
    };

    let requests = [
        ("orders a book", true),
        ("sends the order again", false),
        ("orders a book for Bob", true),
    ];
    for ((action, is_purchase), key) in requests.into_iter().zip(keys) {
        phone.sends(&shop, Tone::Plain, action);
        let outcome = orders.run(key, |_| sell()).await?;

        // A purchase must sell a book, and a retry must be replayed.
        let is_wrong = outcome.replayed == is_purchase;
        let tone = if is_wrong { Tone::Wrong } else { Tone::Done };
        let effect = if outcome.replayed { "known, sells nothing" } else { "new, sells a book" };
        shop.mark(tone, format!("{key}: {effect}"));
        if action == "orders a book" {
            shop.mark(Tone::Over, "the response is lost");
        }
    }

    let sold = books.get().await?.map_or(0, |books| books.value);
    let summary = match sold {
        2 => "Ada wanted two books. She paid for two and gets two.",
        3.. => "Ada wanted two books and paid for three.",
        _ => {
            "Ada wanted two books and gets one. Bob gets none, although the shop confirmed both \
             orders."
        }
    };
    Ok(Ending::new(sold.abs_diff(2), summary).number("books wanted", 2).number("books sold", sold))
}
