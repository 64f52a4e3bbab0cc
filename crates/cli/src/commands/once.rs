//! `tenure once`: runs a command once per key, and replays its output and exit code.
//!
//! The command starts only if the server grants it an attempt. Its output and exit code are stored,
//! with retries until a server has them, and later runs with the same key replay them. If the
//! command or its machine dies, it is unknown whether the work was done, and `--on-unknown` decides
//! what the next run does. A command that could not start leaves no record.
//!
//! Without a command, `tenure once` shows the record. Marking a key as done needs a flag, because
//! the command in a script may be an empty variable.
//!
//! TENURE_KEY contains an idempotency key that other systems can use to detect a repeated attempt.

use std::ffi::OsString;
use std::io::{IsTerminal as _, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use clap::builder::TypedValueParser;
use clap::{ArgGroup, Args, Subcommand, ValueEnum};
use jiff::Timestamp;
use serde_json::{Value, json};
use tenure_client::{
    BODY_BYTES_MAX, BeginOutcome, BodySink, BootTime, Client, Code, Decision, Error, FOREVER,
    Fingerprint, Idempotent, OnUnknown, Replay, ResultKind, StoredResult, check_once_key,
};
use tenure_gate::is_second_record;
use tenure_wire::tenure::v1;

use crate::arguments::zero::ZeroIsAValue;
use crate::commands::find::RecordPages;
use crate::common::{
    BuilderExt as _, default_holder_name, duration, flag, lease, locked, long_duration, one_of,
    operands, parse_pair, print_deleted, print_value, quoted, read_file, text_or_bytes,
};
use crate::connection::{CommonArgs, command_prefix};
use crate::error::{CommandResult, Failure, exit, found, optional, print_failure};
use crate::output::listing::Listing;
use crate::output::waiting::{WaitStatus, with_wait_status};
use crate::output::{
    ListArgs, OutputFormat, format_duration_ms, output_format, print_table, show, show_document,
    take_latest_response,
};
use crate::supervise::{self, LeaseStatus, Signals};

const WAIT_HINT: &str = "--wait 30s waits for its result";
/// How many scopes an error suggests.
const SCOPES_MAX: usize = 20;
/// How long a run whose grant was lost stays alive to undo it.
const UNDO_WAIT: Duration = Duration::from_secs(60);
/// The exit code of timeout(1) for a command that it has stopped.
const TIMED_OUT: u8 = 124;
const HEADINGS: &str = "KEY, SCOPE, STATE, ATTEMPT, NO, SINCE, REMAINING, NOTE";

#[derive(Debug, Args)]
#[command(
    args_conflicts_with_subcommands = true,
    subcommand_negates_reqs = true,
    group = ArgGroup::new("work").args(["command", "mark_done"]),
    group = ArgGroup::new("options").multiple(true).requires("work").args([
        "retention", "wait", "quiet", "on_unknown", "by", "ttl", "retry_failures", "any_command",
    ]),
    override_usage = "tenure once [OPTIONS] KEY [COMMAND [ARGS]...]\n       tenure once \
        get|list|reconcile|reconcile-all|delete ...",
    after_help = format!("Examples:
  tenure once order-42 ./charge.sh           a second run prints the same output
  tenure once type=welcome,user=42 ./send-welcome.sh
  tenure once \"nightly=$(date +%F)\" --wait 2h --quiet ./report.sh
  tenure once order-42                       show its record
  tenure once migration=7 --mark-done        it was done by other means
  tenure once list nightly=                  what was done, when, and by whom

With the third line in the crontab of every machine, only one of them runs the report.

Exit code: the command's own, now or the first time; 128 + the signal that ended it; 14 another \
run is doing it; 15 the key was used for another command; 16 the last outcome is unknown, and \
someone must decide (`tenure once reconcile`); 12 the attempt was replaced while the command ran; \
76 its lease has expired; 21 it is done, but its output was too large or is lost (no error with --quiet); 19 \
the key has no record; 69 no server; 75 the record store is unavailable; 64 invalid arguments; \
126, 127 the command cannot be started.

The command gets the variables TENURE_KEY, TENURE_ONCE_TOKEN, TENURE_ONCE_ISSUER, \
TENURE_ONCE_ATTEMPT and TENURE_ENDPOINTS.

{}

{}", supervise::BACKGROUND_HELP, supervise::SUPERVISION_HELP)
)]
pub(crate) struct OnceArgs {
    #[command(subcommand)]
    action: Option<OnceCommand>,
    /// What the command does: any text, or fields in any order, such as type=welcome,user=42
    #[arg(required = true)]
    key: Option<String>,
    #[command(flatten)]
    scope: ScopeArg,
    /// Forget the key and its output this long after the completion, so that the command runs
    /// again: a duration, or `forever` [default: forever]
    ///
    /// If the key is already done, only a longer time that you set here extends its record.
    #[arg(long, value_name = "DURATION", value_parser = retention)]
    retention: Option<Duration>,
    /// If another run is doing it, wait at most this long for its result
    #[arg(
        long,
        short = 'w',
        default_value = "0",
        hide_default_value = true,
        value_name = "DURATION",
        value_parser = duration,
        add = ZeroIsAValue
    )]
    wait: Duration,
    /// Print nothing if it was done before, so that cron(8) sends no mail. It still warns if the
    /// work may never have been done
    #[arg(long, short = 'q')]
    quiet: bool,
    /// What the next run does if the outcome of this one is unknown, as after a crash
    #[arg(long, value_parser = on_unknown(), default_value = "ask", value_name = "POLICY")]
    on_unknown: OnUnknown,
    /// Who does it, for people who check later [default: host and process]
    #[arg(long, value_name = "NAME")]
    by: Option<String>,
    /// How long the attempt lasts after the last sign of life of this process
    #[arg(long, default_value = "60s", value_name = "DURATION", value_parser = lease)]
    ttl: Duration,
    /// Store nothing if the command fails, so that the next run tries again
    ///
    /// Exit code 124, which timeout(1) uses, is an unknown outcome: --on-unknown decides.
    #[arg(long)]
    retry_failures: bool,
    /// Accept a different command than the first one with this key
    #[arg(long)]
    any_command: bool,
    /// Run nothing, and mark the key as done, so that its command never runs
    #[arg(long)]
    mark_done: bool,
    /// The command and its arguments, including all flags after it. Without a command, the record
    /// of the key is shown
    #[arg(trailing_var_arg = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

#[derive(Debug, Args)]
struct ScopeArg {
    /// Separates equal keys of different callers or services
    #[arg(long, default_value = "", hide_default_value = true, value_name = "TEXT")]
    scope: String,
}

#[derive(Debug, Subcommand)]
enum OnceCommand {
    /// Show the record of a key, with its result
    #[command(alias = "show")]
    Get {
        key: String,
        /// The scope of the key [default: none, or else the only scope that has this key]
        #[arg(long, value_name = "TEXT", add = ZeroIsAValue)]
        scope: Option<String>,
    },
    /// List keys
    #[command(visible_alias = "ls")]
    List {
        #[command(flatten)]
        of: ListArgs,
        /// Only keys of this scope; '' is for keys without one [default: all scopes, or '' with a
        /// prefix]
        #[arg(long, value_name = "TEXT", add = ZeroIsAValue)]
        scope: Option<String>,
        /// Only keys in this state
        #[arg(long, value_parser = state(), value_name = "STATE")]
        state: Option<String>,
    },
    /// Decide an unknown outcome
    Reconcile {
        key: String,
        /// What is known of its work
        decision: DecisionArg,
        /// The scope of the key [default: none, or else the only scope that has this key]
        #[arg(long, value_name = "TEXT", add = ZeroIsAValue)]
        scope: Option<String>,
        /// Decide only about this attempt [default: the newest]
        #[arg(long, value_name = "N")]
        token: Option<u64>,
        #[command(flatten)]
        result: ResultArgs,
        #[command(flatten)]
        error: ErrorArgs,
    },
    /// Decide many unknown outcomes, as after a provider's outage
    ///
    /// Without --yes, it only lists them. A key is skipped unless all its attempts with an unknown
    /// outcome match. Times are when an attempt began: a duration ago, such as 2h, or a time, such
    /// as 2026-12-24T09:00Z.
    ReconcileAll {
        /// What is known of their work
        decision: DecisionArg,
        #[command(flatten)]
        filter: UnknownFilter,
        /// Decide them
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        result: ResultArgs,
        #[command(flatten)]
        error: ErrorArgs,
    },
    /// Forget a key, so that its work can run again, under a new key for other systems
    #[command(visible_aliases = ["del", "rm"])]
    Delete {
        key: String,
        #[command(flatten)]
        scope: ScopeArg,
        /// Why, for the audit log
        #[arg(long, default_value = "", hide_default_value = true, value_name = "TEXT")]
        reason: String,
        /// Only if this is the newest attempt; required while it is running
        #[arg(long, value_name = "N")]
        token: Option<u64>,
    },
}

#[derive(Debug, Args)]
struct UnknownFilter {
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
    scope: Option<String>,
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

#[derive(Debug, Args)]
pub(crate) struct ResultArgs {
    /// An exit code, or the HTTP status of a request [default: 0, or 200 for a request]
    #[arg(
        long,
        default_value_t = 0,
        hide_default_value = true,
        value_name = "N",
        add = ZeroIsAValue
    )]
    status: u32,
    /// The output that later runs get. A JSON object or array reaches them as a value, and so does
    /// any JSON for the step of a job
    #[arg(
        long,
        default_value = "",
        hide_default_value = true,
        value_name = "TEXT",
        conflicts_with = "file",
        add = ZeroIsAValue
    )]
    body: String,
    /// Read the output from this file; `-` is standard input
    #[arg(long, short = 'f', value_name = "FILE")]
    file: Option<PathBuf>,
    /// A header to replay; repeatable
    #[arg(long, value_name = "NAME=VALUE", value_parser = header)]
    header: Vec<(String, String)>,
}

impl ResultArgs {
    pub(crate) fn read(self) -> Result<StoredResult, Failure> {
        let body =
            self.file.as_deref().map(read_file).transpose()?.unwrap_or(self.body.into_bytes());
        Ok(StoredResult { headers: self.header, ..StoredResult::new(body).status(self.status) })
    }
}

/// Parses `NAME=VALUE`, or `Name: value` as in HTTP.
fn header(text: &str) -> Result<(String, String), String> {
    match text.split_once(':') {
        Some((name, value)) if !name.contains('=') => {
            Ok((name.trim().to_owned(), value.trim().to_owned()))
        }
        _ => parse_pair(text),
    }
}

#[derive(Debug, Args)]
pub(crate) struct ErrorArgs {
    /// With `fail`: the type name that the program sees, such as CardError
    #[arg(long, value_name = "NAME")]
    error_type: Option<String>,
    /// With `fail`: the code that the program sees, such as card_declined
    #[arg(long, value_name = "CODE")]
    error_code: Option<String>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum DecisionArg {
    /// It was done, with this result
    Complete,
    /// It has failed for good, as with a declined card; --body is the error's message
    Fail,
    /// It was not done: free the key, so that the work runs again
    Release,
}

impl DecisionArg {
    pub(crate) fn with(self, result: ResultArgs, error: ErrorArgs) -> Result<Decision, Failure> {
        let ErrorArgs { error_type, error_code } = error;
        match self {
            Self::Fail => {
                let failure = StoredResult::failure(
                    &error_type.unwrap_or_default(),
                    "",
                    &error_code.unwrap_or_default(),
                );
                let mut result = result.read()?;
                result.headers.extend(failure.headers);
                result.status = result.status.max(failure.status);
                Ok(Decision::Fail(result))
            }
            _ if error_type.is_some() || error_code.is_some() => Err(Failure::usage(
                "--error-type and --error-code are only for the decision `fail`",
            )),
            Self::Complete => Ok(Decision::Complete(result.read()?)),
            Self::Release => Ok(Decision::Release),
        }
    }
}

fn on_unknown() -> impl TypedValueParser<Value = OnUnknown> {
    one_of([
        ("ask", "nothing: someone must decide", OnUnknown::Ask),
        ("retry", "it runs the command again, perhaps for the second time", OnUnknown::Retry),
        (
            "skip",
            "after a crash, it treats the work as done, though it may never have been",
            OnUnknown::Skip,
        ),
    ])
}

fn state() -> impl TypedValueParser<Value = String> {
    let states = [
        ("running", "an attempt is running"),
        ("completed", "it is done"),
        ("failed", "it failed, and the failure is stored"),
        ("needs-reconcile", "its outcome is unknown, and someone must decide"),
        ("skipped", "its outcome is unknown, and it counts as done"),
        ("abandoned", "its outcome is unknown, and the next run tries again"),
        ("released", "it failed, and the next run tries again"),
    ];
    one_of(states.map(|(word, meaning)| (word, meaning, word.to_owned())))
}

fn retention(text: &str) -> Result<Duration, tenure_client::units::ParseError> {
    if text == "forever" { Ok(FOREVER) } else { long_duration(text) }
}

/// Runs the user's command once, or a subcommand that inspects or changes idempotency records.
pub(crate) async fn run(common: &CommonArgs, mut args: OnceArgs) -> CommandResult {
    let Some(action) = args.action.take() else {
        // Inside a job, ask the worker not to stop this run when the job's lease expires, which
        // would leave its outcome unknown. Work that may be repeated needs no such protection.
        let may_repeat = args.on_unknown == OnUnknown::Retry;
        let running = once(common, args);
        return if may_repeat {
            running.await
        } else {
            supervise::protection::protected(running).await
        };
    };

    let client = common.client()?;
    match action {
        OnceCommand::Get { key, scope } => {
            let (scope, key) = locate(&client, key, scope, "shown").await?;
            show_record(&client.idempotent(scope), &key).await
        }
        OnceCommand::List { of, scope, state } => {
            list_records(&client, &of, scope, state.unwrap_or_default()).await
        }
        OnceCommand::Reconcile { key, decision, scope, token, result, error } => {
            let decision = decision.with(result, error)?;
            let (scope, key) = locate(&client, key, scope, "decided").await?;
            let decision = for_scope(&scope, decision);
            client.idempotent(&scope).reconcile(&key, token.unwrap_or_default(), decision).await?;

            let location =
                if scope.is_empty() { scope } else { format!(" in the scope {}", quoted(&scope)) };
            show::<v1::IdempotencyReconcileReply>(key, || out!("decided{location}"))
        }
        OnceCommand::ReconcileAll { decision, filter, yes, result, error } => {
            reconcile_all(&client, decision.with(result, error)?, &filter, yes).await
        }
        OnceCommand::Delete { key, scope, reason, token } => {
            delete_record(&client, key, scope.scope, reason, token).await
        }
    }
}

async fn list_records(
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
async fn delete_record(
    client: &Client,
    key: String,
    mut scope: String,
    reason: String,
    token: Option<u64>,
) -> CommandResult {
    // Without `--scope`, the key may be that of a job's failed step, which identifies its scope.
    if scope.is_empty() {
        scope = scope_of_failed_step(client, &key).await.unwrap_or_default();
    }

    if token.is_none()
        && let Some(record) = optional(client.idempotent(scope.clone()).get(&key).await)?
        && record.state == "running"
    {
        let reason =
            format!("`{key}` is running, and without its record a second run could overlap it");
        let hint = format!("wait until it finishes, or add --token {}", record.attempt);
        return Err(Failure::new(exit::IN_FLIGHT, reason).hint(hint));
    }

    let request = v1::IdempotencyDeleteRequest {
        scope,
        key: key.clone(),
        attempt: token,
        reason,
        ..Default::default()
    };
    let existed = client.change(request).await?.deleted;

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
async fn reconcile_all(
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
fn unknown_reason(record: &v1::IdempotencyRecord) -> String {
    join_reasons(unknown_reasons(record), record)
}

fn join_reasons(mut reasons: Vec<&str>, record: &v1::IdempotencyRecord) -> String {
    reasons.extend(has_more_reasons(record).then_some("other errors"));
    reasons.join("; another attempt: ")
}

fn reason_text(reason: &str) -> &str {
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
async fn locate(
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

// ---- Output ----

/// The key of a record, or for a step, its name and its job.
fn display_name(record: &v1::IdempotencyRecord) -> String {
    let Some(step) = &record.step else { return record.key.clone() };
    let job = if step.job_key.is_empty() { &step.job_id } else { &step.job_key };
    format!("step {} of {}", quoted(&step.name), quoted(job))
}

/// The record's note, or the command that decides it if it is an unknown step.
fn display_note(record: &v1::IdempotencyRecord) -> String {
    match &record.step {
        Some(step) if record.state == "needs-reconcile" => {
            super::job::decision_hint(&step.job_id, &step.name)
        }
        _ => record.note.clone(),
    }
}

/// How long ago the newest attempt began or ended.
pub(crate) fn age_ms(record: &v1::IdempotencyRecord) -> u64 {
    record.since_ms + record.downtime_ms()
}

fn row(record: &v1::IdempotencyRecord) -> Vec<String> {
    let since = format_duration_ms(age_ms(record));
    let remaining = if record.remaining_ms == 0 {
        "-".to_owned()
    } else {
        format_duration_ms(record.remaining_ms)
    };
    row![
        display_name(record),
        record.scope,
        record.state,
        record.attempt,
        record.attempt_no,
        since,
        remaining,
        display_note(record)
    ]
}

async fn show_record(records: &Idempotent, key: &str) -> CommandResult {
    let record = found(optional(records.get(key).await)?, "record", key).map_err(|missing| {
        missing.hint(format!(
            "`{} find {}` searches all scopes, queues and pools",
            command_prefix(),
            operands([key])
        ))
    })?;
    let document = take_latest_response::<v1::IdempotencyGetReply>()?;
    show_document(key, document, || print_record(&record))
}

pub(crate) fn print_record(record: &v1::IdempotencyRecord) {
    print_table(HEADINGS, [row(record)]);
    if ["needs-reconcile", "abandoned", "skipped"].contains(&&*record.state) {
        out!("outcome unknown: {}", unknown_reason(record));
    } else if let Some(earlier) = &record.earlier {
        let reasons = earlier.reasons.iter().map(|reason| reason_text(reason)).collect();
        out!("an earlier attempt may have done the work: {}", join_reasons(reasons, record));
    }
    out!("key for other systems: {}", record.effect_key);
    if let Some(user) = &record.decided_by {
        out!("decided by {}", if user.is_empty() { "an anonymous user" } else { user });
    }
    if let Some(result) = &record.result {
        out!("status {}", result.status);
        for header in &result.headers {
            out!("{}: {}", header.name, header.value);
        }
        let body = text_or_bytes(&result.body, &result.body_bytes);
        match (&result.not_retained, std::str::from_utf8(body)) {
            (Some(lost), _) => out!("{} bytes, not stored", lost.size),
            (None, Ok(text)) => out!("{text}"),
            (None, Err(_)) => out!("{} bytes that are not text; `-o json` shows them", body.len()),
        }
    }
}

fn reconcile_hint(key: &str, scope: &str) -> String {
    let scope =
        if scope.is_empty() { String::new() } else { format!(" {}", flag("--scope", scope)) };
    let reconcile = format!("{} once reconcile{scope} {}", command_prefix(), operands([key]));
    format!(
        "check whether the work was done, then run one of these:\n  {reconcile} complete   \
         it was: never run it again\n  {reconcile} release    it was not: the next run does \
         it"
    )
}

/// Reports that the key was used before. Work that may never have been done is always reported.
fn report_repeat(note: &str, since_ms: u64, failed: bool, unconfirmed: bool, quiet: bool) {
    let by = if note.is_empty() { String::new() } else { format!(" by `{note}`") };
    if unconfirmed {
        err!(
            "may already be done: it was started{by} {} ago, and its outcome is unknown",
            format_duration_ms(since_ms)
        );
    } else if !quiet {
        err!(
            "already done{by} {} ago{}",
            format_duration_ms(since_ms),
            if failed { ", and it failed" } else { "" }
        );
    }
}

// ---- Running a command ----

/// Requests permission to run the work for a key (an attempt). If another attempt is running,
/// displays it while waiting.
async fn begin(records: &Idempotent, key: &str, quiet: bool) -> Result<BeginOutcome, Error> {
    let reason = || async {
        let record =
            records.get(key).await.ok().filter(|record| record.state == "running" && !quiet)?;
        let holder = format!("attempt {} is running", record.attempt_no);
        Some(WaitStatus {
            holder,
            since: Some(Duration::from_millis(age_ms(&record))),
            detail: String::new(),
        })
    };
    with_wait_status(&format!("the result of `{key}`"), async { records.begin(key).await }, reason)
        .await
}

/// Converts the status of a stored result to an exit code. A failure that a program stored without
/// a status still gets a nonzero code.
fn stored_exit(status: u64, failed: bool) -> u8 {
    u8::try_from(status).ok().filter(|code| *code != 0 || !failed).unwrap_or(exit::FAILURE)
}

/// If the error reports finished work whose output was not stored, returns the status of that work
/// and whether it failed.
fn stored_without_output(error: &Error) -> Option<(u64, bool)> {
    let problem = error.problem().filter(|problem| problem.code == Code::ResultNotRetained)?;
    Some((
        problem.number("status")?,
        problem.facts.get("state").is_some_and(|state| state == "failed"),
    ))
}

/// Ends a run that was not allowed to execute the command. Missing stored output is not an error if
/// the caller does not need it, and never hides that the work failed.
fn finish_without_attempt(
    error: Error,
    key: &str,
    scope: &str,
    needs_output: bool,
) -> CommandResult {
    if let Some((status, failed)) = stored_without_output(&error) {
        let code = stored_exit(status, failed);
        return match (needs_output, failed) {
            (false, _) => Ok(ExitCode::from(code)),
            (true, true) => Err(Failure::new(
                code,
                format!("`{key}` has run and failed, and its output is not stored"),
            )),
            (true, false) => Err(Failure::from(error).hint("with --quiet, this is not an error")),
        };
    }
    let is_unknown = error.code() == Some(Code::NeedsReconcile);
    Err(Failure::from(error).hint_if(is_unknown.then(|| reconcile_hint(key, scope))))
}

/// Prints the output of the first run, and returns its exit code.
fn replay(replay: &Replay, quiet: bool) -> CommandResult {
    report_repeat(
        &replay.note,
        replay.finished.as_millis() as u64,
        replay.failed,
        replay.unconfirmed,
        quiet,
    );

    let StoredResult { status, headers, body, .. } = &replay.result;
    // Results stored through the API have a content type; stored command output does not.
    let content_type = headers.iter().find(|(name, _)| name.eq_ignore_ascii_case("content-type"));
    if !quiet && !body.is_empty() {
        let mut out = std::io::stdout();
        if content_type.is_some() && out.is_terminal() {
            print_value(body);
        } else {
            let is_json =
                content_type.is_some_and(|(_, value)| value.starts_with("application/json"));
            let line_end: &[u8] = if is_json && !body.ends_with(b"\n") { b"\n" } else { b"" };
            // Ignore write errors, so that the exit code is correct even if standard output is
            // closed.
            let _ = out.write_all(&[body, line_end].concat()).and_then(|()| out.flush());
        }
    }
    Ok(ExitCode::from(stored_exit((*status).into(), replay.failed)))
}

async fn mark_done(records: &Idempotent, key: &str, args: &OnceArgs) -> CommandResult {
    let stored = match records.store(key, StoredResult::default()).await {
        Ok(stored) => stored,
        Err(error) if stored_without_output(&error).is_some_and(|(_, failed)| failed) => {
            return Err(mark_done_failure(key));
        }
        Err(error) => return finish_without_attempt(error, key, &args.scope.scope, false),
    };
    let first = stored.record.as_ref().filter(|_| stored.already_done);
    if first.is_some_and(|record| record.state == "failed") {
        return Err(mark_done_failure(key));
    }
    show::<v1::IdempotencyOnceReply>(key, || {
        if let Some(record) = first {
            report_repeat(&record.note, record.since_ms, false, stored.unconfirmed, args.quiet);
        }
    })
}

fn mark_done_failure(key: &str) -> Failure {
    Failure::new(
        exit::FAILURE,
        format!("`{key}` was not marked as done, because it has a stored failure"),
    )
    .hint("`tenure once delete` forgets the failure")
}

/// Asks for an attempt at the key, and runs the command if one is granted. Otherwise it replays the
/// stored result, or explains why there is none.
async fn once(common: &CommonArgs, args: OnceArgs) -> CommandResult {
    let key = args.key.as_deref().unwrap_or_default();
    let scope = &*args.scope.scope;
    check_once_key(key)?;
    let client = common.client()?;
    let records = client
        .idempotent(scope)
        .attempt_ttl(args.ttl)
        .with(args.retention, Idempotent::retention)
        .wait(args.wait)
        .on_unknown(args.on_unknown)
        .note(args.by.clone().unwrap_or_else(default_holder_name));
    if args.command.is_empty() && !args.mark_done {
        return show_record(&records, key).await;
    }
    if args.mark_done {
        return mark_done(&keeping_new_key(&records, key, &args).await?, key, &args).await;
    }

    let mut signals = Signals::catch()?;
    let begin =
        async { begin_command(&keeping_new_key(&records, key, &args).await?, key, &args).await };
    let outcome = if args.wait.is_zero() {
        // Without `--wait`, do not abort on a signal: the response arrives soon, and may grant an
        // attempt that must be released.
        begin.await
    } else {
        signals.or_terminate(begin).await?
    };

    match outcome {
        Ok(BeginOutcome::Granted(attempt)) => {
            run_attempt(common, &args, &client, attempt, &mut signals).await
        }
        Ok(BeginOutcome::InFlight(flight)) => {
            Err(Failure::new(exit::IN_FLIGHT, format!("`{key}` is running: {flight}"))
                .hint(WAIT_HINT))
        }
        Ok(BeginOutcome::Replay(first)) => replay(&first, args.quiet),
        Err(error @ Error::Unknown { .. }) => {
            err!(
                "warning: {error}; waiting for a server, to report that the command was not started"
            );
            Err(wait_for_undo(&client, &mut signals, key, scope).await)
        }
        Err(error) => {
            let has_expired = !args.quiet && has_output_expired(&records, key, &error).await;
            if has_expired {
                err!("already done, and its output is no longer stored");
            }
            finish_without_attempt(error, key, scope, !args.quiet && !has_expired)
        }
    }
}

/// Asks to keep the key for good, unless the user has set a retention. The server would extend an
/// existing record to any longer one, so only the run that does the work asks for this.
async fn keeping_new_key(
    records: &Idempotent,
    key: &str,
    args: &OnceArgs,
) -> Result<Idempotent, Error> {
    let keeps_key = args.retention.is_none() && is_free(records, key).await?;
    Ok(records.clone().set_if(keeps_key, |records| records.retention(FOREVER)))
}

/// Whether this run may be the one that does the work of a key. If in doubt, it may.
async fn is_free(records: &Idempotent, key: &str) -> Result<bool, Error> {
    match records.get(key).await {
        Ok(record) => Ok(!["completed", "failed", "skipped"].contains(&&*record.state)),
        Err(Error::Refused(_)) => Ok(true),
        Err(error) => Err(error),
    }
}

/// Whether `error` reports an output that the record has outlived, and not one that was too large
/// or is lost.
async fn has_output_expired(records: &Idempotent, key: &str, error: &Error) -> bool {
    if stored_without_output(error).is_none() {
        return false;
    }
    let output = records.get(key).await.ok().and_then(|record| record.result?.not_retained);
    output.is_some_and(|output| !output.sha256.is_empty() && output.size <= BODY_BYTES_MAX as u64)
}

/// Requests an attempt for the user's command. Unless `--any-command` is set, the request has a
/// fingerprint of the command, so that the server refuses the same key for a different command.
async fn begin_command(
    records: &Idempotent,
    key: &str,
    args: &OnceArgs,
) -> Result<BeginOutcome, Error> {
    let words = args.command.iter().map(|word| word.as_bytes()).collect::<Vec<_>>().join(&0);
    let with_fingerprint = records
        .clone()
        .set_if(!args.any_command, |records| records.fingerprint(Fingerprint::of(words)));
    // Without `--wait`, print no waiting message: on a slow server, it would describe this run's
    // own attempt.
    let quiet = args.quiet || args.wait.is_zero();
    let outcome = begin(&with_fingerprint, key, quiet).await;

    // A result stored by `--mark-done` or by a program has no fingerprint, and so never matches.
    // Ask again without ours, to get that result.
    let is_mismatch = outcome.as_ref().is_err_and(|error| error.code() == Some(Code::Mismatch));
    let is_result_without_fingerprint =
        |record: v1::IdempotencyRecord| record.fingerprint.is_none() && record.result.is_some();
    if is_mismatch && with_fingerprint.get(key).await.is_ok_and(is_result_without_fingerprint) {
        return begin(records, key, quiet).await;
    }
    outcome
}

/// Gives the client time to undo an attempt that may have been granted although no response
/// arrived. Returns the failure to report.
async fn wait_for_undo(client: &Client, signals: &mut Signals, key: &str, scope: &str) -> Failure {
    let undone =
        signals.or_terminate(tokio::time::timeout(UNDO_WAIT, client.grants_undone())).await;
    let hint = match undone {
        Ok(Ok(())) => "run it again".to_owned(),
        _ => format!(
            "the next run may ask for a decision about this attempt; {}",
            reconcile_hint(key, scope)
        ),
    };
    let reason = "the command was not started, because no server responded in time";
    Failure::new(exit::UNAVAILABLE, reason).hint(hint)
}

/// Runs the command under a granted attempt, and reports one of three outcomes to the server: it
/// never started, its outcome is unknown, or it finished. If the server has already taken the
/// attempt away, there is nothing to report, and this fails.
async fn run_attempt(
    common: &CommonArgs,
    args: &OnceArgs,
    client: &Client,
    attempt: tenure_client::Attempt,
    signals: &mut Signals,
) -> CommandResult {
    let key = args.key.as_deref().unwrap_or_default();
    let scope = &*args.scope.scope;
    let consequence = format!("the key may need a decision; {}", reconcile_hint(key, scope));
    let nothing_ran = async || attempt.nothing_ran().await;

    // A signal may have arrived while the attempt was requested.
    if let Err(stopped) = signals.or_terminate(std::future::ready(())).await {
        supervise::report_with_retries(signals, &consequence, nothing_ran).await?;
        return Err(stopped);
    }

    let output = Arc::new(Mutex::new(BodySink::default()));
    let captured = output.clone();
    let command = attempt_command(common, args, client, &attempt)
        .tap_stdout(move |bytes| locked(&captured).push(bytes));
    let ended = match signals.forward_during(command.run()).await {
        Ok(ended) => ended,
        Err(not_run) => {
            supervise::report_with_retries(signals, &consequence, nothing_ran).await?;
            return Err(not_run);
        }
    };

    if let Err(replaced @ Error::Refused(_)) = attempt.check() {
        return Err(replaced.into());
    }

    if let Some(reason) = unknown_outcome_reason(&ended, args, &attempt) {
        let abandon = async || attempt.abandon(&reason).await;
        supervise::report_with_retries(signals, &consequence, abandon).await?;

        let hint = match args.on_unknown {
            OnUnknown::Retry => {
                "the next run does it again, because of --on-unknown retry".to_owned()
            }
            OnUnknown::Ask | OnUnknown::Skip => reconcile_hint(key, scope),
        };
        print_failure(&format!("{reason}; it is unknown whether its work was done"), Some(&hint));
        return if ended.stopped.is_some() {
            Ok(ExitCode::from(exit::LOST))
        } else {
            ended.exit_result()
        };
    }

    // Store the result for later runs, or free the key if a failure is to be retried.
    let result = std::mem::take(&mut *locked(&output)).finish().status(ended.code().into());
    let has_failed = !ended.status.success();
    let report = async || {
        if has_failed && args.retry_failures {
            attempt.release().await
        } else {
            let kind = if has_failed { ResultKind::Failure } else { ResultKind::Success };
            attempt.finish(&result, kind).await
        }
    };
    supervise::report_with_retries(signals, &consequence, report).await?;
    ended.exit_result()
}

/// Builds the user's command, with the attempt in its environment and as its lease.
fn attempt_command(
    common: &CommonArgs,
    args: &OnceArgs,
    client: &Client,
    attempt: &tenure_client::Attempt,
) -> supervise::Command {
    let checked_attempt = attempt.clone();
    supervise::Command::new(common, &args.command)
        .env("TENURE_KEY", attempt.effect_key())
        .token(supervise::Grant::Once, attempt.token(), client)
        .env("TENURE_ONCE_ATTEMPT", attempt.number().to_string())
        .with_lease(move || match (checked_attempt.check(), checked_attempt.deadline()) {
            // Without a deadline, no other attempt starts automatically, so the command may finish
            // even if no server responds.
            (Ok(()), None) => LeaseStatus::Unlimited,
            (check, deadline) => LeaseStatus::of(check, deadline.unwrap_or_else(BootTime::now)),
        })
        .finishing_leftovers()
}

/// Says why the command may or may not have done its work, or returns `None` if that is known.
fn unknown_outcome_reason(
    ended: &supervise::CommandExit,
    args: &OnceArgs,
    attempt: &tenure_client::Attempt,
) -> Option<String> {
    if let Some(reason) = &ended.stopped {
        return Some(format!("the command was stopped: {reason}"));
    }
    // As an ordinary failure, a timeout would be retried, although the work may have been done.
    if args.retry_failures && ended.code() == TIMED_OUT {
        return Some(format!("the command timed out (exit code {TIMED_OUT})"));
    }
    if ended.was_killed() {
        return Some(format!("signal {} ended the command", ended.code().saturating_sub(128)));
    }

    // A repeat may fail for the very reason that the first run has succeeded.
    let is_final_failure = !ended.status.success() && !args.retry_failures;
    (is_final_failure && attempt.follows_unknown()).then(|| {
        format!("the command exited with {}, but an earlier run may have succeeded", ended.code())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_header_may_be_written_as_in_http() {
        let is = |text, name: &str, value: &str| {
            assert_eq!(header(text), Ok((name.to_owned(), value.to_owned())))
        };
        is("Content-Type: text/html; charset=utf-8", "Content-Type", "text/html; charset=utf-8");
        is("Location=http://a/b", "Location", "http://a/b");
    }
}
