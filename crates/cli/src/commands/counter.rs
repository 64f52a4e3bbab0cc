//! `tenure counter` adds to counters, and `tenure sequence` takes numbers from sequences.

use clap::{Args, Subcommand};
use tenure_client::CounterAdd;
use tenure_wire::tenure::v1;
use v1::counter_expect::Fact;

use crate::arguments::zero::ZeroIsAValue;
use crate::common::{BuilderExt as _, print_deleted};
use crate::connection::{CommonArgs, command_prefix};
use crate::error::{CommandResult, found};
use crate::output::{ListArgs, show};

pub(crate) const EXAMPLES: &str = "Examples:
  tenure counter add visits
  tenure counter set seats 100
  tenure counter add seats -1 --min 0   fails with exit code 10 if none is left
  tenure counter list";

pub(crate) const SEQUENCE_EXAMPLES: &str = "Examples:
  tenure sequence next order-ids   takes a number
  tenure sequence get order-ids    shows the next one

A sequence cannot be deleted or set back, so it never issues a number twice. It has gaps, so keep \
numbers that must have none, such as those of invoices, in your database.";

#[derive(Debug, Subcommand)]
pub(crate) enum CounterCommand {
    /// Add to a counter and print its value; a new one begins at 0
    Add {
        name: String,
        /// Number to add; may be negative
        #[arg(default_value_t = 1, allow_negative_numbers = true)]
        delta: i64,
        /// Only if the sum is at least this (exit code 10)
        #[arg(long, value_name = "N", allow_negative_numbers = true)]
        min: Option<i64>,
        /// Only if the sum is at most this (exit code 10)
        #[arg(long, value_name = "N", allow_negative_numbers = true)]
        max: Option<i64>,
    },
    /// Print the value of a counter
    Get { name: String },
    /// Set a counter
    #[command(alias = "put")]
    Set {
        name: String,
        #[arg(allow_negative_numbers = true)]
        value: i64,
        /// Only if the counter has this value (exit code 10)
        #[arg(long, value_name = "N", allow_negative_numbers = true)]
        if_value: Option<i64>,
        /// Correct the counter after a restore, even before `tenure backup resume`
        #[arg(long)]
        repair: bool,
    },
    /// List counters with their values
    List(ListArgs),
    /// Delete a counter
    Delete { name: String },
    /// Take numbers from a sequence, like `tenure sequence next`
    Next(NextArgs),
}

#[derive(Debug, Subcommand)]
pub(crate) enum SequenceCommand {
    /// Take one or more numbers; a new sequence begins at 1
    Next(NextArgs),
    /// Print the next number without taking it
    Get { name: String },
    /// List sequences with their next numbers
    List(ListArgs),
}

#[derive(Debug, Args)]
pub(crate) struct NextArgs {
    #[arg(value_name = "SEQUENCE")]
    name: String,
    /// How many numbers; prints the first one and the last one
    #[arg(
        long,
        default_value_t = 1,
        value_name = "N",
        value_parser = clap::value_parser!(u64).range(1..=1_000_000_000)
    )]
    block: u64,
    /// Skip all numbers below this
    #[arg(
        long,
        default_value_t = 0,
        value_name = "N",
        hide_default_value = true,
        add = ZeroIsAValue
    )]
    at_least: u64,
}

pub(crate) async fn run(common: &CommonArgs, command: CounterCommand) -> CommandResult {
    let client = common.client()?;
    match command {
        CounterCommand::Add { name, delta, min, max } => {
            let sum = client
                .counter(&name)
                .add(delta)
                .with(min, CounterAdd::min)
                .with(max, CounterAdd::max)
                .await?;
            show::<v1::CounterAddReply>(name, || out!("{}", sum.value))
        }
        CounterCommand::Get { name } => {
            let counter = found(client.counter(&name).get().await?, "counter", &name)?;
            show::<v1::CounterGetReply>(name, || out!("{}", counter.value))
        }
        CounterCommand::Set { name, value, if_value, repair } => {
            let expect = if_value.map(|value| v1::CounterExpect { fact: Some(Fact::Value(value)) });
            let request = v1::CounterSetRequest {
                name: name.clone(),
                value: Some(value),
                expect,
                repair,
                ..Default::default()
            };
            client.change(request).await?;
            show::<v1::CounterSetReply>(name, || out!("{value}"))
        }
        CounterCommand::List(ListArgs { prefix, limit }) => {
            let exit_code = list!(
                client, CounterListRequest { prefix: prefix } => counters, limit,
                "COUNTER, VALUE", |counter| row![counter.name, counter.value]
            )?;

            // Users of `counter next` would expect its sequences in this list, so point them to
            // `sequence list`.
            let sequences =
                v1::SequenceListRequest { prefix, limit: Some(1), ..Default::default() };
            if !client.read(sequences).await?.sequences.is_empty() {
                err!("note: `{} sequence list` lists the sequences", command_prefix());
            }
            Ok(exit_code)
        }
        CounterCommand::Delete { name } => {
            let request = v1::CounterDeleteRequest { name: name.clone(), ..Default::default() };
            let reply = client.change(request).await?;
            show::<v1::CounterDeleteReply>(name, || print_deleted(reply.deleted))
        }
        CounterCommand::Next(args) => sequence(common, SequenceCommand::Next(args)).await,
    }
}

pub(crate) async fn sequence(common: &CommonArgs, command: SequenceCommand) -> CommandResult {
    let client = common.client()?;
    match command {
        SequenceCommand::Get { name } => {
            let request = v1::SequenceGetRequest { name: name.clone(), ..Default::default() };
            let reply = client.read(request).await?;
            show::<v1::SequenceGetReply>(name, || {
                out!("{}", reply.sequence.unwrap_or_default().next)
            })
        }
        SequenceCommand::List(ListArgs { prefix, limit }) => {
            list!(
                client, SequenceListRequest { prefix: prefix } => sequences, limit,
                "SEQUENCE, NEXT", |sequence| row![sequence.name, sequence.next]
            )
        }
        SequenceCommand::Next(NextArgs { name, block, at_least }) => {
            let request = v1::SequenceNextRequest {
                name: name.clone(),
                block: Some(block),
                at_least,
                ..Default::default()
            };
            let numbers = client.change(request).await?;

            show::<v1::SequenceNextReply>(name, || match block {
                1 => out!("{}", numbers.first),
                _ => out!("{} {}", numbers.first, numbers.last),
            })
        }
    }
}
