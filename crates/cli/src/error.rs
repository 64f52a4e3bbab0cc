//! Converts failures into messages and exit codes.
//!
//! Scripts rely on the exit codes, which are listed in [`exit`]. A failure prints a line with
//! `error:` to standard error, and a line with `hint:` if the user can do something about it.

use std::fmt;
use std::process::ExitCode;
use std::time::Duration;

use tenure_client::{Code, Error, Outcome, Remote};
use tenure_wire::tenure::v1;

use crate::connection::CommonArgs;

pub(crate) type CommandResult = Result<ExitCode, Failure>;

/// The exit codes for failures of `tenure` itself. Most correspond to an error code of the API.
pub(crate) mod exit {
    /// Any failure without a more specific exit code. Also used for a busy lock, as with `flock -n`
    /// and `-w`.
    pub(crate) const FAILURE: u8 = 1;
    pub(crate) const CONFLICT: u8 = 10;
    pub(crate) const DEADLOCK: u8 = 11;
    pub(crate) const FENCED: u8 = 12;
    pub(crate) const SESSION_EXPIRED: u8 = 13;
    pub(crate) const IN_FLIGHT: u8 = 14;
    pub(crate) const MISMATCH: u8 = 15;
    pub(crate) const NEEDS_RECONCILE: u8 = 16;
    pub(crate) const COMPACTED: u8 = 17;
    pub(crate) const QUOTA: u8 = 18;
    pub(crate) const NOT_FOUND: u8 = 19;
    pub(crate) const CANCELLED: u8 = 20;
    /// The work was done, but its result is no longer kept.
    pub(crate) const NOT_RETAINED: u8 = 21;
    /// `tenure status --check`: the cluster works, but has a warning or is degraded.
    pub(crate) const UNHEALTHY: u8 = 22;
    /// Invalid flags, names or sizes (EX_USAGE).
    pub(crate) const USAGE: u8 = 64;
    /// A backup is damaged, or of another format (EX_DATAERR).
    pub(crate) const DAMAGED: u8 = 65;
    /// The server cannot be reached, or has no majority (EX_UNAVAILABLE). `tenure status --check`
    /// also uses it if the cluster refuses writes for another reason.
    pub(crate) const UNAVAILABLE: u8 = 69;
    /// The record store cannot be used now (EX_TEMPFAIL). A job whose command exits with this code
    /// waits without using an attempt.
    pub(crate) const TEMPFAIL: u8 = 75;
    /// The lock was lost while the command ran.
    pub(crate) const LOST: u8 = 76;
    pub(crate) const DENIED: u8 = 77;
    /// The command was found but could not be started, as in a shell.
    pub(crate) const NOT_EXECUTABLE: u8 = 126;
    /// The command was not found, as in a shell.
    pub(crate) const NO_SUCH_COMMAND: u8 = 127;
}

/// A failure of the command itself: what happened, what to do about it, and the exit code. Without
/// a message the command ends quietly, as after a signal.
#[derive(Debug)]
pub(crate) struct Failure {
    pub(crate) exit: u8,
    pub(crate) message: String,
    pub(crate) hint: Option<String>,
}

impl Failure {
    pub(crate) fn new(exit: u8, message: impl Into<String>) -> Self {
        Self { exit, message: message.into(), hint: None }
    }

    pub(crate) fn usage(message: impl Into<String>) -> Self {
        Self::new(exit::USAGE, message)
    }

    #[must_use]
    pub(crate) fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }

    /// Replaces the hint, unless `hint` is `None`.
    #[must_use]
    pub(crate) fn hint_if(self, hint: Option<impl Into<String>>) -> Self {
        match hint {
            Some(hint) => self.hint(hint),
            None => self,
        }
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self { exit: exit_code_for(&error), message: error.to_string(), hint: hint_for(&error) }
    }
}

impl From<std::io::Error> for Failure {
    fn from(error: std::io::Error) -> Self {
        Self::new(exit::FAILURE, error.to_string())
    }
}

/// Builds the failure for when no endpoint serves a call. `reason` has one entry for each endpoint.
pub(crate) fn unreachable_failure(reason: &[String]) -> Failure {
    let reason = reason.join("; ");
    // These are the caller's mistakes, so a monitor must not take them for an outage.
    let refusals = [
        "this client's certificate",
        "takes only TLS",
        "certificate is not trusted",
        "use one of these names",
    ];
    let failure = if refusals.iter().any(|words| reason.contains(words)) {
        Failure::new(
            exit::DENIED,
            format!("a member is reachable, but not with these TLS settings ({reason})"),
        )
    } else {
        Failure::new(exit::UNAVAILABLE, format!("no member responded ({reason})"))
    };
    failure.hint_if(unreachable_hint(&reason))
}

/// Replaces the failure of a call if the server rejected this client's certificate. With TLS 1.3,
/// the client notices the rejection only at its first call.
pub(crate) fn explain_tls_failure(remote: &Remote, failure: Failure) -> Failure {
    let reason = remote.explain(failure.message.clone());
    if reason == failure.message {
        failure
    } else {
        unreachable_failure(&[format!("{}: {reason}", remote.authority())])
    }
}

/// Unwraps the result of a lookup, or fails with an error that the named object does not exist.
pub(crate) fn found<T>(
    found: Option<T>,
    kind: &str,
    name: impl fmt::Display,
) -> Result<T, Failure> {
    found.ok_or_else(|| Failure::new(exit::NOT_FOUND, format!("{kind} `{name}` does not exist")))
}

/// Converts the error for an object that does not exist into `None`.
pub(crate) fn optional<T>(response: Result<T, Error>) -> Result<Option<T>, Error> {
    match response {
        Err(error) if error.is_absent() => Ok(None),
        response => response.map(Some),
    }
}

pub(crate) fn exit_code_for(error: &Error) -> u8 {
    match error {
        Error::Refused(problem) => exit_code_for_code(problem.code),
        Error::Unknown { .. } | Error::NotApplied { .. } | Error::Unavailable { .. } => {
            exit::UNAVAILABLE
        }
        Error::Lost(_) | Error::AttemptEnded => exit::LOST,
        Error::Invalid(_) => exit::USAGE,
        Error::Protocol(_) => exit::FAILURE,
    }
}

/// The exit code with which a command reports that the server has refused a call.
fn exit_code_for_code(code: Code) -> u8 {
    match code {
        Code::Held | Code::TimeoutWaiting => exit::FAILURE,
        Code::Conflict | Code::Duplicate => exit::CONFLICT,
        Code::Deadlock => exit::DEADLOCK,
        Code::Fenced => exit::FENCED,
        Code::SessionExpired => exit::SESSION_EXPIRED,
        Code::InFlight => exit::IN_FLIGHT,
        Code::Mismatch => exit::MISMATCH,
        Code::NeedsReconcile => exit::NEEDS_RECONCILE,
        Code::Compacted => exit::COMPACTED,
        Code::Quota | Code::RateLimited => exit::QUOTA,
        Code::NoQuorum => exit::UNAVAILABLE,
        // Inside a job, avoid `TEMPFAIL`. If the job's script exited with that code, the worker
        // would run the job again without counting an attempt, and repeat its effects.
        Code::StoreUnavailable if std::env::var_os("TENURE_JOB").is_some() => exit::UNAVAILABLE,
        Code::StoreUnavailable => exit::TEMPFAIL,
        Code::TooLarge | Code::Invalid => exit::USAGE,
        Code::Unauthenticated | Code::Denied => exit::DENIED,
        Code::NotFound => exit::NOT_FOUND,
        Code::Cancelled => exit::CANCELLED,
        Code::ResultNotRetained => exit::NOT_RETAINED,
        // `Code::Other`, and any error code that is added later.
        _ => exit::FAILURE,
    }
}

/// Returns the hint for when no server can be reached, or `None` if the reason explains itself.
fn unreachable_hint(reason: &str) -> Option<&'static str> {
    if reason.contains("speaks plain text") || reason.contains("use one of these names") {
        return None;
    }
    // tonic's words for a call that has timed out on an open connection.
    if reason.contains("Timeout expired") {
        return Some(
            "it accepts connections, but does not respond: check whether its disk hangs or it is \
             frozen",
        );
    }
    let is_about_tls =
        ["certificate", "takes only TLS", "No such file"].iter().any(|word| reason.contains(word));
    Some(if is_about_tls { NO_CERTIFICATE } else { NOT_RUNNING })
}

const NOT_RUNNING: &str = "is `tenure serve` running there? Set --endpoints or TENURE_ENDPOINTS to \
    the --listen address of the members";

/// The hint for when a server is reachable, but the TLS handshake fails.
pub(crate) const NO_CERTIFICATE: &str = "if the cluster makes its own certificates, run `tenure \
    certs client NAME --data-dir DIR` on the machine of a member to get new files for --cacert, \
    --cert and --key; also check that the clocks agree";

/// What the user can do about a client error, if there is advice that fits every command.
fn hint_for(error: &Error) -> Option<String> {
    const UNKNOWN: &str = "the change may have happened: check before you try again";

    if let Some(hint) = error.problem().and_then(crate::connection::fence::hint) {
        return Some(hint);
    }

    let hint = match error {
        Error::Unavailable { reason } => return unreachable_hint(reason).map(str::to_owned),
        Error::Unknown { .. } => UNKNOWN,
        Error::NotApplied { .. } => {
            "nothing was changed; `tenure status` shows which members are down"
        }
        Error::Refused(problem) => match problem.code {
            Code::Fenced => {
                "this token is no longer valid, and will not become valid again: start over to get \
                 a new one"
            }
            Code::SessionExpired => "`tenure session list` shows the live sessions",
            Code::Compacted => "leave out --revision to start from the current state",
            Code::NoQuorum | Code::StoreUnavailable if problem.outcome == Outcome::Unknown => {
                UNKNOWN
            }
            Code::Unauthenticated | Code::Denied => return crate::connection::hint(problem),
            Code::NoQuorum => "nothing was changed; `tenure status` shows which members are down",
            Code::Quota if problem.message.contains("disk") => {
                "nothing was changed; `tenure status` shows which disk is full, and how much space \
                 it needs"
            }
            Code::Mismatch if problem.facts.contains_key("job") => {
                "--keep-first returns that job, whatever its payload"
            }
            Code::Mismatch if problem.facts.contains_key("asked_permits") => {
                "request the same mode as its holders, or wait until the lock is free and has no \
                 waiters"
            }
            Code::Mismatch if problem.facts.contains_key("permits") => {
                "request at most as many permits as the lock has"
            }
            _ => return None,
        },
        _ => return None,
    };
    Some(hint.to_owned())
}

/// Converts the error of a request that carried a lock's fencing token, with a hint if the token
/// was stale.
pub(crate) fn fenced_by_lock(error: Error) -> Failure {
    let is_named = |problem: &&tenure_client::Problem| {
        problem.code == Code::Fenced && crate::connection::fence::hint(problem).is_none()
    };
    let hint = error.problem().filter(is_named).map(|problem| match problem.holder {
        Some(_) => {
            "another holder has taken over, so stop working. This token will not become \
                 valid again"
        }
        None => {
            "the lock was lost or released: stop, and take it again. This token will not \
                 become valid again"
        }
    });
    Failure::from(error).hint_if(hint)
}

pub(crate) fn report(failure: Failure) -> ExitCode {
    if !failure.message.is_empty() {
        print_failure(&failure.message, failure.hint.as_deref());
    }
    ExitCode::from(failure.exit)
}

/// Replaces the id of a live session in an error message with a description of the process that
/// owns the session.
pub(crate) async fn resolve_session_name(common: &CommonArgs, mut failure: Failure) -> Failure {
    let Some((before, number, after)) = find_session_id(&failure.message) else { return failure };
    let request = v1::SessionGetRequest { id: number, ..Default::default() };
    let lookup = async { common.client().ok()?.read(request).await.ok()?.session };
    if let Ok(Some(session)) =
        tokio::time::timeout(common.scale_timeout(Duration::from_secs(1)), lookup).await
    {
        let owner =
            crate::output::waiting::describe_owner(&session.metadata, &session.name, session.id);
        failure.message = format!("{before}{owner}{after}");
    }
    failure
}

/// Finds the first `session NUMBER` in a text. Returns the number, and the text before and after
/// the match.
fn find_session_id(text: &str) -> Option<(&str, u64, &str)> {
    text.match_indices("session ").find_map(|(at, word)| {
        let rest = &text[at + word.len()..];
        let digits = rest.find(|c: char| !c.is_ascii_digit()).unwrap_or(rest.len());
        Some((&text[..at], rest[..digits].parse().ok()?, &rest[digits..]))
    })
}

pub(crate) fn print_failure(message: &str, hint: Option<&str>) {
    err!("error: {message}");
    if let Some(hint) = hint {
        err!("hint: {hint}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_error_code_has_an_exit_code() {
        let table = include_str!("../../../tests/clients/errors.txt");
        for row in table.lines().filter(|line| !line.starts_with('#')) {
            let row: Vec<_> = row.split_whitespace().collect();
            let [code, .., exit, _] = row[..] else { panic!("a row of the table: {row:?}") };
            assert_eq!(exit_code_for_code(Code::from_name(code)).to_string(), exit, "{code}");
        }
        assert_eq!(exit_code_for_code(Code::Other), exit::FAILURE);
    }

    #[test]
    fn the_session_in_a_refusal_is_found() {
        assert_eq!(
            find_session_id("held by session 71 under token 3"),
            Some(("held by ", 71, " under token 3"))
        );
        assert_eq!(find_session_id("the session of session 9"), Some(("the session of ", 9, "")));
        assert_eq!(find_session_id("no session was found"), None);
    }
}
