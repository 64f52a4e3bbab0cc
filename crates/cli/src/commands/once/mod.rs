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

mod output;
mod records;
mod running;

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::TypedValueParser;
use clap::{ArgGroup, Args, Subcommand, ValueEnum};
use tenure_client::units::duration_or_forever;
use tenure_client::{Decision, OnUnknown, StoredResult};
use tenure_wire::tenure::v1;

use self::output::show_record;
use self::records::{UnknownFilter, delete_record, list_records, locate, reconcile_all};
use self::running::once;
use crate::arguments::zero::ZeroIsAValue;
use crate::common::{duration, lease, one_of, parse_pair, quoted, read_file};
use crate::connection::CommonArgs;
use crate::error::{CommandResult, Failure};
use crate::output::{ListArgs, show};
use crate::supervise;

pub(crate) use self::output::{age_ms, print_record};
pub(crate) use self::records::for_scope;

const HEADINGS: &str = "KEY, SCOPE, STATE, ATTEMPT, NO, SINCE, REMAINING, NOTE";

#[derive(Debug, Args)]
#[command(
    args_conflicts_with_subcommands = true,
    subcommand_negates_reqs = true,
    group = ArgGroup::new("work").args(["command", "mark_done"]),
    group = ArgGroup::new("options").multiple(true).requires("work").args([
        "retention", "output_retention", "wait", "quiet", "on_unknown", "retry_for", "by", "ttl",
        "retry_failures", "any_command",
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
    #[arg(long, value_name = "DURATION", value_parser = duration_or_forever)]
    retention: Option<Duration>,
    /// Drop the output this long after the completion; the key stays used [default: with the key]
    #[arg(long, value_name = "DURATION", value_parser = duration_or_forever)]
    output_retention: Option<Duration>,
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
    /// With `retry`: repeat an unknown outcome for at most this long, or `forever` [default: 23h]
    ///
    /// Providers often forget a key after 24 hours. Afterwards, someone must decide.
    #[arg(long, value_name = "DURATION", value_parser = duration_or_forever)]
    retry_for: Option<Duration>,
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
    /// With --mark-done: the work was done in the period that a restore has lost. This works while
    /// new work waits, and is the same as `tenure backup mark-done`
    #[arg(long, requires = "mark_done")]
    repair: bool,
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
    ///
    /// An unknown outcome must be decided first, with `tenure once reconcile`.
    #[command(visible_aliases = ["del", "rm"])]
    Delete {
        key: String,
        #[command(flatten)]
        scope: ScopeArg,
        /// Why, for the audit log
        #[arg(long, default_value = "", hide_default_value = true, value_name = "TEXT")]
        reason: String,
        /// Only if this is the newest attempt
        #[arg(long, value_name = "N")]
        token: Option<u64>,
        /// Drop only its stored output; the key stays used
        #[arg(long)]
        only_output: bool,
    },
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
        OnceCommand::Delete { key, scope, reason, token, only_output } => {
            let request = v1::IdempotencyDeleteRequest {
                scope: scope.scope,
                key,
                attempt: token,
                reason,
                only_result: only_output,
                ..Default::default()
            };
            delete_record(&client, request).await
        }
    }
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
