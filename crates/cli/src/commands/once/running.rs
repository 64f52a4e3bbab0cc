//! Runs a command once for a key, or replays its output.

use std::io::{IsTerminal as _, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::process::ExitCode;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tenure_client::{
    BODY_BYTES_MAX, BeginOutcome, BodySink, BootTime, Client, Code, Error, FOREVER, Fingerprint,
    Idempotent, OnUnknown, Replay, ResultKind, StoredResult, check_once_key,
};
use tenure_wire::tenure::v1;

use super::OnceArgs;
use super::output::{age_ms, reconcile_hint, report_repeat, show_record};
use crate::commands::backup::marks::{self, MarkArgs};
use crate::common::{BuilderExt as _, default_holder_name, locked, print_value};
use crate::connection::CommonArgs;
use crate::error::{CommandResult, Failure, exit, print_failure};
use crate::output::show;
use crate::output::waiting::{WaitStatus, with_wait_status};
use crate::supervise::{self, LeaseStatus, Signals};

const WAIT_HINT: &str = "--wait 30s waits for its result";
/// How long a run whose grant was lost stays alive to undo it.
const UNDO_WAIT: Duration = Duration::from_secs(60);
/// The exit code of timeout(1) for a command that it has stopped.
const TIMED_OUT: u8 = 124;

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

pub(super) async fn mark_done(records: &Idempotent, key: &str, args: &OnceArgs) -> CommandResult {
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
pub(super) async fn once(common: &CommonArgs, args: OnceArgs) -> CommandResult {
    let key = args.key.as_deref().unwrap_or_default();
    let scope = &*args.scope.scope;
    check_once_key(key)?;
    let client = common.client()?;
    if args.repair {
        let retention = args.retention.or(Some(FOREVER));
        let (keys, scope) = (vec![key.to_owned()], Some(scope.to_owned()));
        return marks::run(&client, MarkArgs { keys, scope, retention, ..Default::default() })
            .await;
    }

    let records = client
        .idempotent(scope)
        .attempt_ttl(args.ttl)
        .with(args.retention, |records, retention| with_retention(records, retention, &args))
        .wait(args.wait)
        .on_unknown(args.on_unknown)
        .with(args.retry_for, Idempotent::retry_for)
        .with(std::env::var("TENURE_JOB").ok(), Idempotent::parent_job)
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
    Ok(records.clone().set_if(keeps_key, |records| with_retention(records, FOREVER, args)))
}

/// Keeps the key for `retention`, and its output for as long, unless the user has set less.
fn with_retention(records: Idempotent, retention: Duration, args: &OnceArgs) -> Idempotent {
    match args.output_retention {
        Some(of_output) => records.retention(of_output.min(retention)).key_retention(retention),
        None => records.retention(retention),
    }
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
                "the next run does it again, because of --on-unknown retry, unless the period of \
                 --retry-for is over by then"
                    .to_owned()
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
