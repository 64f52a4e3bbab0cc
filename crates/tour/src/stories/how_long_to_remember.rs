//! How long an idempotency key must be remembered, and what that costs.
//!
//! The story covers a month, so it runs without a member. It writes a log, applies it to the same
//! state machine, and sets the clock of that log itself.

use anyhow::{Error, Result};
use tenure_machine::v1::{
    IdempotencyBeginReply, IdempotencyBeginRequest, IdempotencyCompleteRequest, IdempotencyResult,
    idempotency_begin_reply::Result as BeginResult,
};
use tenure_machine::{
    ApplyOutput, Batch, CLUSTER_VERSION, CallReply, Index, Limit, LogTime, Machine, Op, OpReply,
    Position, Term, Txn,
};

use crate::{Ending, Stage, Tone};

story!("how-long-to-remember", play(1), play(24), play(30 * 24));

const HOUR_MS: u64 = 3_600_000;
const NIGHT: u64 = 9;
const MONTH: u64 = 30 * 24;
const ORDERS_AN_HOUR: u64 = 20;
/// The factor that scales this shop's orders to a shop with 100 orders a second.
const BUSY: u64 = 100 * 3_600 / ORDERS_AN_HOUR;

/// A phone retries a payment after a night offline. The shop keeps its keys for `retention` hours,
/// and charges again if that is too short.
async fn play(stage: Stage, retention: u64) -> Result<Ending> {
    let phone = stage.lane("Ada's phone");
    let shop = stage.lane("shop");
    let mut records = Records::new(retention)?;

    shop.state(Tone::Held, format!("keeps each key for {retention} h"));
    phone.sends(&shop, Tone::Plain, "22:00 pays 30 €");
    records.pay(&["ada".to_owned()])?;
    shop.mark(Tone::Done, "22:00 charges 30 €");
    shop.mark(Tone::Over, "22:00 the response is lost");
    phone.state(Tone::Over, "battery empty");

    records.hour += NIGHT;
    phone.state(Tone::Held, "07:00 back");
    phone.sends(&shop, Tone::Plain, "07:00 pays 30 €, same key");
    let repeated_charges = records.pay(&["ada".to_owned()])?;
    match repeated_charges {
        0 => shop.mark(Tone::Done, "knows the key: charges nothing"),
        _ => shop.mark(Tone::Wrong, "forgot the key: charges again"),
    }

    // A month of such orders shows the total damage, and what the keys cost in memory.
    let (others, bytes) = month(&mut records)?;
    let twice = repeated_charges + others;
    shop.state(Tone::Plain, "a month later");

    let summary = match twice {
        0 => "No phone that retried after a night was charged again.",
        _ => "Every phone that retried after a night was charged again.",
    };
    Ok(Ending::new(twice, summary)
        .number("orders in a month", MONTH * ORDERS_AN_HOUR)
        .number("charged twice", twice)
        .number("memory for the keys", format!("{} KB", bytes / 1_000))
        .number(
            "the same with 100 orders a second",
            format!("{:.1} GB", (bytes * BUSY) as f64 / 1e9),
        ))
}

/// Simulates a month of orders, and retries one in twenty after an overnight delay. Returns how
/// many were charged twice, and the final size of the idempotency records in bytes.
fn month(records: &mut Records) -> Result<(u64, u64)> {
    let empty = Records::new(1)?.bytes();
    let mut twice = 0;
    for hour in 0..MONTH {
        let orders: Vec<_> =
            (0..ORDERS_AN_HOUR).map(|number| format!("order-{hour}-{number}")).collect();
        records.pay(&orders)?;
        if let Some(evening) = hour.checked_sub(NIGHT) {
            twice += records.pay(&[format!("order-{evening}-0")])?;
        }
        records.hour += 1;
    }
    Ok((twice, records.bytes() - empty))
}

/// The shop's idempotency records, in a state machine that runs without a server.
struct Records {
    machine: Machine,
    entries: u64,
    hour: u64,
    retention: u64,
}

impl Records {
    fn new(retention: u64) -> Result<Self> {
        let mut new = Self { machine: Machine::new(), entries: 0, hour: 0, retention };
        new.apply(vec![Op::RaiseVersion { to: CLUSTER_VERSION }])?;
        // Move records to disk every hour, so that they cost as little as those of a busy shop.
        new.apply(vec![Op::SetLimit { limit: Limit::RecordsPerFile, value: ORDERS_AN_HOUR }])?;
        Ok(new)
    }

    /// Handles requests with these keys. Returns how many of them were charged.
    fn pay(&mut self, keys: &[String]) -> Result<u64> {
        let retention_ms = Some(self.retention * HOUR_MS);
        let begin = |key: &String| IdempotencyBeginRequest {
            key: key.clone(),
            retention_ms,
            ..Default::default()
        };
        let replies = self.apply(keys.iter().map(|key| begin(key).into()).collect())?;

        let receipt = || {
            Some(IdempotencyResult {
                status: 201,
                body: "receipt".to_owned(),
                ..Default::default()
            })
        };
        let completions = keys.iter().zip(&replies).filter_map(|(key, reply)| {
            let attempt = granted(reply)?;
            let complete = IdempotencyCompleteRequest {
                key: key.clone(),
                attempt,
                result: receipt(),
                ..Default::default()
            };
            Some(complete.into())
        });
        Ok(self.apply(completions.collect())?.len() as u64)
    }

    /// Applies the operations as one log entry.
    fn apply(&mut self, ops: Vec<Op>) -> Result<Vec<OpReply>> {
        self.entries += 1;
        let at = Position { index: Index(self.entries), term: Term(1) };
        let stamp = LogTime(self.hour * HOUR_MS);
        let txns = ops.into_iter().map(Txn::of).collect();
        let mut out = ApplyOutput::default();
        let batch = Batch {
            cluster_version: self.machine.cluster_version(),
            stamp,
            txns,
            ..Batch::default()
        };
        self.machine.apply(at, batch, &mut out)?;

        let mut replies = Vec::new();
        for (_, reply) in out.replies {
            replies.extend(reply.result.map_err(Error::msg)?.results);
        }
        Ok(replies)
    }

    /// The memory in use, not counting the key history, which each member limits separately.
    fn bytes(&self) -> u64 {
        let memory = self.machine.memory();
        memory.used - memory.history
    }
}

/// The attempt that the reply grants, if the idempotency key was new.
fn granted(reply: &OpReply) -> Option<u64> {
    let OpReply::Call(call_reply) = reply else { return None };
    match &**call_reply {
        CallReply::IdempotencyBegin(IdempotencyBeginReply {
            result: Some(BeginResult::Granted(granted)),
            ..
        }) => Some(granted.attempt),
        _ => None,
    }
}
