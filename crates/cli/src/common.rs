//! What the commands share: printing, and the conversion of failures into messages and exit codes.
//!
//! Scripts rely on the exit codes, which are listed in [`exit`]. A failure prints a line with
//! `error:` to standard error, and a line with `hint:` if the user can do something about it.
//!
//! A closed pipe is not a failure. `out!` ends the process quietly when nothing reads standard
//! output any more, as with `head`. `err!` continues, because a command or a job may be running.

use std::ffi::OsString;
use std::fmt;
use std::io::{ErrorKind, IsTerminal as _, Read as _, Write as _};
use std::os::unix::ffi::OsStringExt as _;
use std::path::Path;
use std::process::ExitCode;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
pub(crate) use tenure_client::units::duration;
use tenure_client::{Code, Error, Outcome, Remote};
use tenure_wire::tenure::v1;

pub(crate) use crate::connection::CommonArgs;

/// Parses a duration into milliseconds, the unit of messages.
pub(crate) fn duration_ms(text: &str) -> Result<u64, String> {
    duration(text).map(|time| u64::try_from(time.as_millis()).unwrap_or(u64::MAX))
}

/// Messages carry a value in either a text field or a bytes field. Returns the one that is set.
pub(crate) fn text_or_bytes<'a>(text: &'a str, bytes: &'a [u8]) -> &'a [u8] {
    if text.is_empty() { bytes } else { text.as_bytes() }
}

pub(crate) type CommandResult = Result<ExitCode, Failure>;

/// Prints a line to standard output, and exits if the pipe is closed. Only for commands that have
/// no other work to finish.
macro_rules! out {
    () => { $crate::common::print_line(format_args!("")) };
    ($($text:tt)*) => { $crate::common::print_line(format_args!($($text)*)) };
}

/// Prints a line to standard error, and ignores write errors.
macro_rules! err {
    ($($text:tt)*) => { $crate::common::print_error_line(format_args!($($text)*)) };
}

macro_rules! row {
    ($($cell:expr),* $(,)?) => { vec![$($cell.to_string()),*] };
}

/// Reads the first `limit` items of a list, and shows a row for each, as in
/// `list!(client, PoolListRequest { prefix: "a" } => pools, limit, HEADINGS, row)`.
macro_rules! list {
    ($client:expr, $request:ident { $($field:ident: $value:expr),* } => $items:ident,
     $limit:expr, $headings:expr, $row:expr $(,)?) => {{
        type Reply = <tenure_wire::tenure::v1::$request as tenure_wire::Method>::Reply;
        let page = |after, limit| tenure_wire::tenure::v1::$request {
            $($field: $value.to_owned(),)*
            limit: Some(limit),
            after,
            ..Default::default()
        };
        let has_more = std::cell::Cell::new(false);
        let split = |reply: Reply| {
            has_more.set(!$crate::common::is_default(&reply.next));
            (reply.$items, reply.next)
        };
        let items = $client.list($limit.unwrap_or(usize::MAX), page, split).await?;
        let result = $crate::output::list::<Reply, _>(&items, $headings, $row);
        $crate::output::report_limit(items.len(), has_more.get());
        result
    }};
}

pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

pub(crate) fn print_line(text: fmt::Arguments<'_>) {
    print_raw(format!("{text}\n").as_bytes());
}

/// Writes bytes to standard output. On a terminal, control characters are escaped.
pub(crate) fn print_raw(bytes: &[u8]) {
    let mut out = std::io::stdout().lock();
    let written = match out.is_terminal() {
        true => out.write_all(readable(bytes, &['\n', '\t']).as_bytes()),
        false => out.write_all(bytes),
    };
    match written.and_then(|()| out.flush()) {
        Ok(()) => {}
        // Nothing reads the output any more. The command has already done its work.
        Err(error) if error.kind() == ErrorKind::BrokenPipe => std::process::exit(0),
        Err(error) => {
            print_failure(&format!("standard output: {error}"), None);
            std::process::exit(exit::FAILURE.into());
        }
    }
}

/// Writes a stored value to standard output. On a terminal it adds a missing line break, so that
/// the next prompt starts on its own line.
pub(crate) fn print_value(value: &[u8]) {
    print_raw(value);
    if !value.ends_with(b"\n") && std::io::stdout().is_terminal() {
        out!();
    }
}

/// Escapes the characters that a terminal would interpret, except for those in `allowed`. The text
/// may come from an untrusted source.
pub(crate) fn escaped(text: &str, allowed: &[char]) -> String {
    let escape = |c: char| match c {
        _ if allowed.contains(&c) => c.into(),
        // Line breaks, and marks that change the direction of text and would reorder a table.
        '\u{2028}'
        | '\u{2029}'
        | '\u{61c}'
        | '\u{200e}'
        | '\u{200f}'
        | '\u{202a}'..='\u{202e}'
        | '\u{2066}'..='\u{2069}' => c.escape_default().to_string(),
        _ if c.is_control() => c.escape_default().to_string(),
        _ => c.into(),
    };
    text.chars().map(escape).collect()
}

/// Like [`escaped`], but for bytes. Invalid UTF-8 is escaped too, as in `\xff`.
pub(crate) fn readable(bytes: &[u8], allowed: &[char]) -> String {
    let rest = |bytes: &[u8]| bytes.iter().map(|byte| format!("\\x{byte:02x}")).collect::<String>();
    bytes.utf8_chunks().map(|chunk| escaped(chunk.valid(), allowed) + &rest(chunk.invalid())).collect()
}

pub(crate) fn print_error_line(text: fmt::Arguments<'_>) {
    let _ = writeln!(std::io::stderr(), "{}", escaped(&text.to_string(), &['\n', '\t']));
}

/// The exit codes for failures of `tenure` itself. Most correspond to an error code of the API.
pub(crate) mod exit {
    /// Any failure without its own code. Also a lock that is taken, as with `flock -n` and `-w`.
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
    /// Invalid flags, names or sizes (EX_USAGE).
    pub(crate) const USAGE: u8 = 64;
    /// A backup is damaged, or of another format (EX_DATAERR).
    pub(crate) const DAMAGED: u8 = 65;
    /// The server cannot be reached, or has no majority (EX_UNAVAILABLE).
    pub(crate) const UNAVAILABLE: u8 = 69;
    /// The lock was lost while the command ran.
    pub(crate) const LOST: u8 = 76;
    pub(crate) const DENIED: u8 = 77;
    /// The command was found but could not be started, as in a shell.
    pub(crate) const NOT_EXECUTABLE: u8 = 126;
    /// The command was not found, as in a shell.
    pub(crate) const NO_SUCH_COMMAND: u8 = 127;
}

/// Builds the failure for when no endpoint responds. `reason` has one entry for each endpoint.
pub(crate) fn unreachable_failure(reason: &[String]) -> Failure {
    let reason = reason.join("; ");
    Failure::new(exit::UNAVAILABLE, format!("no member responds ({reason})")).hint_if(unreachable_hint(&reason))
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

/// Unwraps the result of a lookup, or fails with an error that the named object does not exist.
pub(crate) fn found<T>(found: Option<T>, kind: &str, name: impl fmt::Display) -> Result<T, Failure> {
    found.ok_or_else(|| Failure::new(exit::NOT_FOUND, format!("{kind} `{name}` does not exist")))
}

/// Converts a `NotFound` error into `None`.
pub(crate) fn optional<T>(response: Result<T, Error>) -> Result<Option<T>, Error> {
    match response {
        Err(error) if error.code() == Some(Code::NotFound) => Ok(None),
        response => response.map(Some),
    }
}

pub(crate) fn exit_code_for(error: &Error) -> u8 {
    match error {
        Error::Refused(problem) => exit_code_for_code(problem.code),
        Error::Unknown { .. } | Error::NotApplied { .. } | Error::Unavailable { .. } => exit::UNAVAILABLE,
        Error::Lost(_) => exit::LOST,
        Error::Invalid(_) => exit::USAGE,
        Error::Protocol(_) => exit::FAILURE,
    }
}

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
        Code::TooLarge | Code::Invalid => exit::USAGE,
        Code::Unauthenticated | Code::Denied => exit::DENIED,
        Code::NotFound => exit::NOT_FOUND,
        Code::Cancelled => exit::CANCELLED,
        Code::ResultNotRetained => exit::NOT_RETAINED,
        // `Other`, and codes of newer services.
        _ => exit::FAILURE,
    }
}

/// Returns the hint for when no server can be reached, or `None` if the reason explains itself.
fn unreachable_hint(reason: &str) -> Option<&'static str> {
    if reason.contains("speaks plain text") {
        return None;
    }
    let is_about_tls = ["certificate", "takes only TLS", "No such file"].iter().any(|word| reason.contains(word));
    Some(if is_about_tls { NO_CERTIFICATE } else { NOT_RUNNING })
}

const NOT_RUNNING: &str =
    "is `tenure serve` running there? Set --endpoints or TENURE_ENDPOINTS to the --listen address of the members";

/// The hint for when a server is reachable, but the TLS handshake fails.
pub(crate) const NO_CERTIFICATE: &str = "if the cluster makes its own certificates, run `tenure certs client NAME --data-dir DIR` on the machine of a member \
     to get new files for --cacert, --cert and --key; also check that the clocks agree";

fn hint_for(error: &Error) -> Option<String> {
    const UNKNOWN: &str = "the change may have happened: check before you try again";
    let hint = match error {
        Error::Unavailable { reason } => return unreachable_hint(reason).map(str::to_owned),
        Error::Unknown { .. } => UNKNOWN,
        Error::NotApplied { .. } => "nothing was changed; `tenure status` shows which members are down",
        Error::Refused(problem) => match problem.code {
            Code::Fenced => {
                "this token is no longer valid, and will not become valid again: start over to get a new one"
            }
            Code::SessionExpired => "`tenure session list` shows the live sessions",
            Code::Compacted => "leave out --revision to start from the current state",
            Code::NoQuorum if problem.outcome == Outcome::Unknown => UNKNOWN,
            Code::Unauthenticated | Code::Denied => return crate::connection::hint(problem),
            Code::NoQuorum => "nothing was changed; `tenure status` shows which members are down",
            Code::Quota if problem.message.contains("disk") => {
                "nothing was changed; `tenure status` shows which disk is full, and how much space it needs"
            }
            Code::Mismatch if problem.facts.contains_key("asked_permits") => {
                "request the same mode as its holders, or wait until the lock is free and has no waiters"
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
    let hint = error.problem().filter(|problem| problem.code == Code::Fenced).map(|problem| match problem.holder {
        Some(_) => "another owner has taken over: stop. This token will not become valid again",
        None => "the lock was lost or freed: stop, and take it again. This token will not become valid again",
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
    if let Ok(Some(session)) = tokio::time::timeout(common.scale_timeout(Duration::from_secs(1)), lookup).await {
        let owner = crate::waiting::describe_owner(&session.metadata, &session.name, session.id);
        failure.message = format!("{before}{owner}{after}");
    }
    failure
}

/// Prints whether something was deleted.
pub(crate) fn print_deleted(existed: bool) {
    out!("{}", if existed { "deleted" } else { "there was none" });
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

pub(crate) fn hostname() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

/// The default value of `--by`: the host name and the process id.
pub(crate) fn default_holder_name() -> String {
    format!("{}/{}", hostname(), std::process::id())
}

/// Quotes bytes for a shell, in commands that people copy.
pub(crate) fn quoted_bytes(word: &[u8]) -> String {
    std::str::from_utf8(word).map_or_else(|_| format!("$'{}'", readable(word, &[]).replace('\'', "\\'")), quoted)
}

/// Quotes a string for a shell, in commands that people copy.
pub(crate) fn quoted(word: &str) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || "_-./:,=@%+".contains(c);
    if !word.is_empty() && word.chars().all(plain) {
        word.to_owned()
    } else {
        format!("'{}'", word.replace('\'', "'\\''"))
    }
}

pub(crate) fn parse_pair(text: &str) -> Result<(String, String), String> {
    let parts = text.split_once('=').filter(|(name, _)| !name.is_empty());
    let (name, value) = parts.ok_or_else(|| format!("`{text}` is not NAME=VALUE"))?;
    Ok((name.to_owned(), value.to_owned()))
}

/// The value to store: the argument, or standard input for `-`. It may be any bytes.
pub(crate) fn payload(argument: OsString) -> Result<Vec<u8>, Failure> {
    if argument == "-" { read_file("-".as_ref()) } else { Ok(argument.into_vec()) }
}

/// Reads a file; `-` is standard input.
pub(crate) fn read_file(path: &Path) -> Result<Vec<u8>, Failure> {
    /// More than a server accepts.
    const BYTES_MAX: usize = 64 << 20;
    let (mut bytes, limit) = (Vec::new(), BYTES_MAX as u64 + 1);
    let read = match path.as_os_str() == "-" {
        true => std::io::stdin().lock().take(limit).read_to_end(&mut bytes),
        false => std::fs::File::open(path).and_then(|file| file.take(limit).read_to_end(&mut bytes)),
    };
    read.map_err(|error| Failure::usage(format!("cannot read {}: {error}", path.display())))?;
    if bytes.len() > BYTES_MAX {
        return Err(Failure::usage(format!("{} is larger than 64 MiB", path.display())));
    }
    Ok(bytes)
}

pub(crate) fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns a parser that accepts one of a fixed set of words. Each choice is a word, its help text
/// and its value.
pub(crate) fn one_of<T: Clone + Send + Sync + 'static, const N: usize>(
    choices: [(&'static str, &'static str, T); N],
) -> impl TypedValueParser<Value = T> {
    let words = choices.each_ref().map(|(word, help, _)| PossibleValue::new(*word).help(*help));
    PossibleValuesParser::new(words).map(move |given| {
        let choice = choices.iter().find(|(word, ..)| *word == given);
        choice.expect("clap takes no other word").2.clone()
    })
}

/// Helpers for applying optional flags to a builder.
pub(crate) trait BuilderExt: Sized {
    /// Calls `set` with each value of an option or a list.
    fn with<T>(self, given: impl IntoIterator<Item = T>, set: impl FnMut(Self, T) -> Self) -> Self {
        given.into_iter().fold(self, set)
    }

    /// Calls `set` if a switch was given.
    fn set_if(self, given: bool, set: impl FnOnce(Self) -> Self) -> Self {
        if given { set(self) } else { self }
    }
}

impl<T> BuilderExt for T {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_error_code_has_an_exit_code() {
        let table = include_str!("../../../tests/errors.txt");
        for row in table.lines().filter(|line| !line.starts_with('#')) {
            let row: Vec<_> = row.split_whitespace().collect();
            let [code, .., exit, _] = row[..] else { panic!("a row of the table: {row:?}") };
            assert_eq!(exit_code_for_code(Code::from_name(code)).to_string(), exit, "{code}");
        }
        assert_eq!(exit_code_for_code(Code::Other), exit::FAILURE);
    }

    #[test]
    fn the_session_in_a_refusal_is_found() {
        assert_eq!(find_session_id("held by session 71 under token 3"), Some(("held by ", 71, " under token 3")));
        assert_eq!(find_session_id("the session of session 9"), Some(("the session of ", 9, "")));
        assert_eq!(find_session_id("no session was found"), None);
    }
}
