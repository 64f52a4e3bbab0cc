//! `tenure backup mark-done`: names the work of a lost period, so that it does not run again.

use std::time::Duration;

use serde_json::json;
use tenure_client::units::duration_or_forever;
use tenure_client::{Client, Error, FOREVER};
use tenure_wire::tenure::v1;

use crate::common::names_or_lines;
use crate::error::{CommandResult, Failure, exit};
use crate::output::{show_document, single_line};

/// The limit of one call.
const KEYS_PER_CALL: usize = 100;
/// How many of the missing jobs an error names.
const NAMED_MAX: usize = 20;

pub(super) const EXAMPLES: &str = "Examples:
  tenure backup mark-done --queue orders order-48 order-49     jobs that had finished
  tenure backup mark-done --queue orders --partly order-50     a job that had got further
  tenure backup mark-done --scope payouts - < paid.txt         keys of `once`, one on each line
  tenure backup mark-done --service shop - < requests.txt      keys of a middleware or a gate";

#[derive(Debug, Default, clap::Args)]
pub(crate) struct MarkArgs {
    /// The idempotency keys, with any fields as in cart=7,refund=2; `-` reads one from each line of
    /// standard input
    #[arg(required = true, value_name = "KEY")]
    pub(crate) keys: Vec<String>,
    /// They are keys of `once` in this scope [default: keys of `tenure once` without a scope]
    #[arg(long, value_name = "TEXT", group = "place")]
    pub(crate) scope: Option<String>,
    /// They are keys of requests to this middleware or gate, from any caller and to any path
    ///
    /// Its name is the first word of its scopes in `tenure once list`, or the word after `gate`.
    #[arg(long, value_name = "NAME", group = "place")]
    pub(crate) service: Option<String>,
    /// They are keys of jobs in this queue
    #[arg(long, group = "place")]
    pub(crate) queue: Option<String>,
    /// With --queue: they are ids of jobs
    #[arg(long, requires = "queue")]
    pub(crate) by_id: bool,
    /// With --queue: the jobs have only got further. They continue, and each of their next steps
    /// has an unknown outcome
    #[arg(long, requires = "queue")]
    pub(crate) partly: bool,
    /// How long the keys stay used: a duration, or `forever` [default: 7d for jobs, forever without
    /// a scope, and otherwise 30d]
    #[arg(long, value_name = "DURATION", value_parser = duration_or_forever)]
    pub(crate) retention: Option<Duration>,
}

pub(crate) async fn run(client: &Client, args: MarkArgs) -> CommandResult {
    let is_of_command = args.scope.is_none() && args.service.is_none() && args.queue.is_none();
    let retention = args.retention.or(is_of_command.then_some(FOREVER));
    let request = v1::BackupMarkDoneRequest {
        scope: args.scope.unwrap_or_default(),
        service: args.service.unwrap_or_default(),
        queue: args.queue.unwrap_or_default(),
        by_id: args.by_id,
        partly: args.partly,
        retention_ms: retention.map(|retention| retention.as_millis() as u64),
        ..Default::default()
    };

    let mut total = v1::BackupMarkDoneReply::default();
    let keys = names_or_lines(args.keys)?;
    if let Some(key) = keys.iter().find(|key| key.starts_with('{') && request.service.is_empty()) {
        let reason = single_line(&format!("`{key}` looks like JSON, and nothing was marked"));
        let hint = "write a key with fields as the lists show it, such as cart=7,refund=2";
        return Err(Failure::usage(reason).hint(hint));
    }

    for (call, keys) in keys.chunks(KEYS_PER_CALL).enumerate() {
        let reply =
            client.change(v1::BackupMarkDoneRequest { keys: keys.to_vec(), ..request.clone() });
        let reply = reply.await.map_err(|error| failure(error, call * KEYS_PER_CALL))?;

        total.unfinished += reply.unfinished;
        total.added += reply.added;
        total.ended += reply.ended;
        total.missing.extend(reply.missing);
    }

    let v1::BackupMarkDoneReply { unfinished, added, ended, missing, .. } = &total;
    let document =
        json!({ "unfinished": unfinished, "added": added, "ended": ended, "missing": missing });
    let shown = show_document(unfinished + added, document, || {
        let marked = unfinished + added;
        out!("marked {marked}: {unfinished} unfinished, {added} new; {ended} had ended");
    });
    if missing.is_empty() { shown } else { Err(missing_jobs(missing, &request)) }
}

fn failure(error: Error, marked: usize) -> Failure {
    let hint = if error.is_absent() {
        Some("if it was first used in the lost period, `tenure queue configure` creates it".into())
    } else {
        (marked > 0).then(|| format!("only the first {marked} are marked: repeat the command"))
    };
    Failure::from(error).hint_if(hint)
}

fn missing_jobs(missing: &[String], request: &v1::BackupMarkDoneRequest) -> Failure {
    let named = missing[..missing.len().min(NAMED_MAX)].join(", ");
    let reason =
        format!("the queue `{}` lacks {} of the jobs: {named}", request.queue, missing.len());
    let hint = if request.partly {
        "add a lost job that may have begun with `tenure queue put QUEUE PAYLOAD --key KEY \
         --repair`"
    } else {
        "a job that is lost entirely can only be marked by its key"
    };
    Failure::new(exit::NOT_FOUND, single_line(&reason)).hint(hint)
}
