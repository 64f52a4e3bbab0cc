//! Lists, deletes and decides idempotency records.

use std::process::ExitCode;

use clap::Args;
use jiff::Timestamp;
use serde_json::{Value, json};
use tenure_client::{Client, Code, Decision, Error};
use tenure_gate::is_second_record;
use tenure_wire::tenure::v1;

use super::HEADINGS;
use super::output::{UNKNOWN_STATES, display_name, reconcile_hint, row};
use crate::arguments::zero::ZeroIsAValue;
use crate::commands::find::RecordPages;
use crate::common::{duration, flag, print_deleted, quoted};
use crate::connection::command_prefix;
use crate::error::{CommandResult, Failure, exit, optional};
use crate::output::listing::Listing;
use crate::output::{ListArgs, OutputFormat, output_format, show};

/// How many scopes an error suggests.
const SCOPES_MAX: usize = 20;

#[derive(Debug, Args)]
pub(super) struct UnknownFilter {
    /// Only if the reason of each attempt with an unknown outcome contains this text
    #[arg(long, value_name = "TEXT")]
    contains: Option<String>,
    /// Only attempts since this time
    #[arg(long, value_name = "TIME", value_parser = past_time)]
    since: Option<u64>,
    /// Only attempts up to this time
    #[arg(long, value_name = "TIME", value_parser = past_time)]
    until: Option<u64>,
    /// Only keys of this scope; '' is for keys without one [default: all scopes]
    #[arg(long, value_name = "TEXT", add = ZeroIsAValue)]
    pub(super) scope: Option<String>,
}

/// How many of a record's undecided attempts a filter selects.
#[derive(PartialEq)]
enum Selection {
    None,
    /// Some of them, or perhaps all. Any of the others may have done the work.
    Some,
    All,
}

impl UnknownFilter {
    fn select(&self, record: &v1::IdempotencyRecord) -> Selection {
        let in_scope = self.scope.as_ref().is_none_or(|scope| *scope == record.scope);
        let selections = [self.select_by_time(record), self.select_by_text(record)];

        if !in_scope || selections.contains(&Selection::None) {
            Selection::None
        } else if selections.contains(&Selection::Some) {
            Selection::Some
        } else {
            Selection::All
        }
    }

    fn select_by_time(&self, record: &v1::IdempotencyRecord) -> Selection {
        let since = self.since.unwrap_or(0);
        let until = self.until.unwrap_or(u64::MAX);
        let first = record.earlier.as_ref().map_or(record.began_unix_ms(), |it| it.began_unix_ms);
        let newest = record.began_unix_ms();

        if [first, newest].iter().all(|began| (since..=until).contains(began)) {
            Selection::All
        } else if newest < since || until < first {
            Selection::None
        } else {
            Selection::Some
        }
    }

    fn select_by_text(&self, record: &v1::IdempotencyRecord) -> Selection {
        let Some(text) = &self.contains else { return Selection::All };
        let reasons = unknown_reasons(record);
        let matching = reasons.iter().filter(|reason| reason.contains(text)).count();

        if matching == 0 {
            Selection::None
        } else if matching < reasons.len() || has_more_reasons(record) {
            Selection::Some
        } else {
            Selection::All
        }
    }
}

/// Parses a time, or a duration before now, into milliseconds since 1970.
fn past_time(text: &str) -> Result<u64, String> {
    let ago = || Timestamp::now().checked_sub(duration(text).ok()?).ok();
    let time = text
        .parse()
        .ok()
        .or_else(ago)
        .ok_or("expected a duration such as 2h, or a time such as 2026-12-24T09:00Z")?;
    Ok(time.as_millisecond().try_into().unwrap_or(0))
}

fn began(record: &v1::IdempotencyRecord) -> Timestamp {
    Timestamp::from_millisecond(record.began_unix_ms().cast_signed()).unwrap_or_default()
}

pub(super) async fn list_records(
    client: &Client,
    of: &ListArgs,
    scope: Option<String>,
    state: String,
) -> CommandResult {
    // The server can search for a prefix only within one scope.
    let all_scopes = scope.is_none() && of.prefix.is_empty();
    let omits_scopes = scope.is_none() && !of.prefix.is_empty();
    let scope = scope.unwrap_or_default();

    let result = list!(client, IdempotencyListRequest {
        scope: scope, prefix: of.prefix, all_scopes: all_scopes, state: state
    } => records if |record| !is_second_record(record), of.limit, HEADINGS, row);
    if omits_scopes {
        err!(
            "note: keys with a scope are left out: add --scope TEXT, or remove the prefix \
             to list all scopes"
        );
    }
    result
}

/// Deletes a record, so that its work can run again. A running attempt must be named by its token.
pub(super) async fn delete_record(
    client: &Client,
    mut request: v1::IdempotencyDeleteRequest,
) -> CommandResult {
    // Without `--scope`, the key may be that of a job's failed step, which identifies its scope.
    let key = request.key.clone();
    if request.scope.is_empty() {
        request.scope = scope_of_failed_step(client, &key).await.unwrap_or_default();
    }

    let scope = request.scope.clone();
    if let Some(record) = optional(client.idempotent(&scope).get(&key).await).unwrap_or_default()
        && record.state == "running"
    {
        let reason =
            format!("`{key}` is running, and without its record a second run could overlap it");
        let hint = "wait until it finishes, or stop it and decide its outcome";
        return Err(Failure::new(exit::IN_FLIGHT, reason).hint(hint));
    }

    let reply = client.change(request).await.map_err(|error| {
        let state = error.problem().and_then(|problem| problem.facts.get("state"));
        let is_unknown = state.is_some_and(|state| UNKNOWN_STATES.contains(&state.as_str()));
        let needs_decision = is_unknown && error.code() == Some(Code::Conflict);
        Failure::from(error).hint_if(needs_decision.then(|| reconcile_hint(&key, &scope)))
    });
    let existed = reply?.deleted;

    // A deletion lets work run again, so its scope is never guessed.
    if !existed {
        let others = records_with_key(client, &key).await.unwrap_or_default();
        if !others.is_empty() {
            err!("note: other scopes have this key; to delete it there, {}", scopes_hint(&others));
        }
    }
    show::<v1::IdempotencyDeleteReply>(key, || print_deleted(existed))
}

/// The key of a step contains its job's effect key, so finding its scope involves no guess.
async fn scope_of_failed_step(client: &Client, key: &str) -> Option<String> {
    key.rsplit_once('@').filter(|(_, effect_key)| effect_key.len() == 64)?;
    let [step] = records_with_key(client, key).await.ok()?.try_into().ok()?;
    (step.scope.starts_with(tenure_machine::STEP_SCOPE_PREFIX) && step.state == "failed")
        .then_some(step.scope)
}

/// Marks a result as JSON, so that later callers get an object, and not its text. A handler
/// branches on the value of its step, so there this includes `false`. Elsewhere, `42` may be an id
/// as text.
pub(crate) fn for_scope(scope: &str, mut decision: Decision) -> Decision {
    let Decision::Complete(result) = &mut decision else { return decision };

    let has_type = result.headers.iter().any(|(name, _)| name.eq_ignore_ascii_case("content-type"));
    let is_value = serde_json::from_slice::<Value>(&result.body).is_ok_and(|value| {
        value.is_object()
            || value.is_array()
            || scope.starts_with(tenure_machine::STEP_SCOPE_PREFIX)
    });
    if is_value && !has_type {
        result.headers.push(("Content-Type".to_owned(), "application/json".to_owned()));
    }
    decision
}

/// Lists the unknown outcomes that match `filter`, and with `--yes` applies `decision` to each.
pub(super) async fn reconcile_all(
    client: &Client,
    decision: Decision,
    filter: &UnknownFilter,
    yes: bool,
) -> CommandResult {
    if filter.since.zip(filter.until).is_some_and(|(since, until)| since > until) {
        return Err(Failure::usage("--since must be earlier than --until"));
    }

    let mut pages = RecordPages::new(client, None, "needs-reconcile");
    let mut listing = Listing::new("KEY, SCOPE, BEGAN, REASON", "records", None);
    let mut count = 0;
    let mut decided = 0;
    let mut skipped = 0;
    let mut newest = Timestamp::UNIX_EPOCH;
    while let Some(mut records) = pages.next().await? {
        for record in records.iter().filter(|record| filter.select(record) == Selection::Some) {
            warn_of_skipped(record);
            skipped += 1;
        }
        records.retain(|record| filter.select(record) == Selection::All);

        if yes {
            decide_together(client, &records, &decision, &mut decided).await?;
        }

        count += records.len();
        newest = records.iter().map(began).fold(newest, Timestamp::max);
        print_unknown_page(&mut listing, &records, decided)?;
    }

    let _ = listing.finish()?;
    if output_format() == OutputFormat::Table {
        out!("decided {decided} of {count}");
    }
    if skipped > 0 {
        err!(
            "note: skipped {skipped}, because an attempt that does not match may have done the \
             work. Check each with your provider, and decide it with `{} once reconcile KEY \
             complete`, `fail` or `release`",
            command_prefix()
        );
    }
    if decided == count {
        return Ok(ExitCode::SUCCESS);
    }
    if yes {
        return Ok(ExitCode::from(exit::FAILURE));
    }

    // With --until, the repeat leaves out attempts that began after the listed ones.
    let hint = format!(
        "check the list, then repeat the command with --until {newest} --yes; `-o json` \
         shows the effect keys"
    );
    Err(Failure::usage("nothing was decided").hint(hint))
}

/// Sends the decisions of many records at once, so that they share their round trips and syncs.
async fn decide_together(
    client: &Client,
    records: &[v1::IdempotencyRecord],
    decision: &Decision,
    decided: &mut usize,
) -> Result<(), Failure> {
    const IN_FLIGHT_MAX: usize = 100;

    // With the token, a newer attempt is left alone.
    let decide = async |record: &v1::IdempotencyRecord| {
        let decision = for_scope(&record.scope, decision.clone());
        client.idempotent(&record.scope).reconcile(&record.key, record.attempt, decision).await
    };

    for part in records.chunks(IN_FLIGHT_MAX) {
        let results = futures_util::future::join_all(part.iter().map(decide)).await;

        let mut outage = None;
        for (record, result) in part.iter().zip(results) {
            match result {
                Ok(()) => *decided += 1,
                Err(error @ Error::Refused(_)) => err!("warning: {}: {error}", quoted(&record.key)),
                Err(error) => outage = Some(error),
            }
        }
        if let Some(error) = outage {
            let hint = format!("{decided} were decided; repeat the command for the rest");
            return Err(Failure::from(error).hint(hint));
        }
    }
    Ok(())
}

fn warn_of_skipped(record: &v1::IdempotencyRecord) {
    let first_ms = record.earlier.as_ref().map_or(0, |earlier| earlier.began_unix_ms);
    let first = Timestamp::from_millisecond(first_ms.cast_signed()).unwrap_or_default();
    err!(
        "warning: skipped {}, because not all its attempts since {first:.0} match: {}",
        quoted(&record.key),
        unknown_reason(record)
    );
}

fn print_unknown_page(
    listing: &mut Listing,
    records: &[v1::IdempotencyRecord],
    decided: usize,
) -> Result<(), Failure> {
    let names: Vec<_> = records.iter().map(|record| &record.key).collect();
    let rows = records.iter().map(|record| {
        row![
            display_name(record),
            record.scope,
            format!("{:.0}", began(record)),
            unknown_reason(record)
        ]
    });
    let items = records.iter().map(|record| {
        json!({
            "key": record.key,
            "scope": record.scope,
            "effect_key": record.effect_key,
            "reason": unknown_reason(record),
        })
    });
    listing.print_page(&names, rows.collect(), || {
        Ok(json!({"records": items.collect::<Value>(), "decided": decided}))
    })
}

/// Why a record's outcome is unknown, for all its undecided attempts.
pub(super) fn unknown_reason(record: &v1::IdempotencyRecord) -> String {
    join_reasons(unknown_reasons(record), record)
}

pub(super) fn join_reasons(mut reasons: Vec<&str>, record: &v1::IdempotencyRecord) -> String {
    reasons.extend(has_more_reasons(record).then_some("other errors"));
    reasons.join("; another attempt: ")
}

pub(super) fn reason_text(reason: &str) -> &str {
    if reason.is_empty() { "its process died or lost contact" } else { reason }
}

/// The distinct reasons of a record's undecided attempts, beginning with the newest attempt's.
fn unknown_reasons(record: &v1::IdempotencyRecord) -> Vec<&str> {
    let earlier = record.earlier.iter().flat_map(|earlier| &earlier.reasons);
    let others = earlier.filter(|reason| **reason != record.reason);

    let reasons = std::iter::once(&record.reason).chain(others);
    reasons.map(|reason| reason_text(reason)).collect()
}

fn has_more_reasons(record: &v1::IdempotencyRecord) -> bool {
    record.earlier.as_ref().is_some_and(|earlier| earlier.has_more_reasons)
}

/// Finds the scope and the key of the record that an operator means. Operators usually know the key
/// of a request, or its effect key, but not the scope that the middleware gave it.
///
/// `given` is the value of `--scope`. `verb` completes the error "nothing was ...".
pub(super) async fn locate(
    client: &Client,
    key: String,
    given: Option<String>,
    verb: &str,
) -> Result<(String, String), Failure> {
    // Try the key as it was written.
    let scope = given.clone().unwrap_or_default();
    let missing = match client.idempotent(&scope).get(&key).await {
        Err(error) if error.code() == Some(Code::NotFound) => Failure::from(error),
        Err(error) if error.code() == Some(Code::Denied) && given.is_none() => Failure::from(error),
        // A user may be allowed to decide, but not to read.
        Err(Error::Refused(_)) | Ok(_) => return Ok((scope, key)),
        Err(error) => return Err(error.into()),
    };

    // Search all scopes, and accept only a single match. Finished records count too, or repeating
    // the command would decide for another caller.
    let records = records_with_key(client, &key).await?;
    match (&records[..], given) {
        // Let the caller's own request report that the record is missing.
        ([], _) => Ok((scope, key)),
        ([only], given) if given.as_ref().is_none_or(|given| *given == only.scope) => {
            Ok((only.scope.clone(), only.key.clone()))
        }
        (_, Some(_)) => Err(missing.hint(scopes_hint(&records))),
        (_, None) => {
            let count = if records.len() > SCOPES_MAX {
                "many".to_owned()
            } else {
                records.len().to_string()
            };
            let reason = format!("{count} scopes have the key `{key}`, so nothing was {verb}");
            Err(Failure::usage(reason).hint(scopes_hint(&records)))
        }
    }
}

/// Enough of the records with a key for a hint. Unknown outcomes come first.
async fn records_with_key(client: &Client, key: &str) -> Result<Vec<v1::IdempotencyRecord>, Error> {
    let mut pages = RecordPages::new(client, Some(key), "");
    let mut records = Vec::new();
    while let Some(page) = pages.next().await? {
        records.extend(page.into_iter().filter(|record| !is_second_record(record)));
        records.sort_by_key(|record| (record.state != "needs-reconcile", record.scope.clone()));
        records.truncate(SCOPES_MAX + 1);
    }
    Ok(records)
}

fn scopes_hint(records: &[v1::IdempotencyRecord]) -> String {
    let choices = records
        .iter()
        .take(SCOPES_MAX)
        .map(|record| format!("\n  {}   {}", flag("--scope", &record.scope), record.state));
    format!("use one of these:{}", choices.collect::<String>())
}
