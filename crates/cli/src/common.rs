//! Small helpers that the commands share: printing, quoting, and the parsing of arguments.
//!
//! A closed pipe is not a failure. `out!` ends the process quietly when nothing reads standard
//! output any more, as with `head`. `err!` continues, because a command or a job may be running.

use std::ffi::OsString;
use std::fmt;
use std::io::{ErrorKind, IsTerminal as _, Read as _, Write as _};
use std::os::unix::ffi::OsStringExt as _;
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
use tenure_client::units::{ParseError, short_duration};
pub(crate) use tenure_client::units::{duration, long_duration};
pub(crate) use tenure_client::{escaped, flag, operands, quoted};

use crate::error::{Failure, exit, print_failure};

/// Parses a duration into milliseconds, the unit used in API messages.
pub(crate) fn duration_ms(text: &str) -> Result<u64, ParseError> {
    duration(text).map(millis)
}

pub(crate) fn long_duration_ms(text: &str) -> Result<u64, ParseError> {
    long_duration(text).map(millis)
}

/// Parses how long a holder may be silent, which most other systems take in milliseconds.
pub(crate) fn lease(text: &str) -> Result<Duration, ParseError> {
    short_duration(text, 5_000)
}

pub(crate) fn lease_ms(text: &str) -> Result<u64, ParseError> {
    lease(text).map(millis)
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// A parser that takes a plain number of at least `plain_max` for a mistaken one of milliseconds.
pub(crate) fn seconds_below(
    plain_max: u32,
) -> impl Fn(&str) -> Result<Duration, ParseError> + Clone + Send + Sync + 'static {
    move |text| short_duration(text, plain_max)
}

/// Messages carry a value in either a text field or a bytes field. Returns whichever is set.
pub(crate) fn text_or_bytes<'a>(text: &'a str, bytes: &'a [u8]) -> &'a [u8] {
    if text.is_empty() { bytes } else { text.as_bytes() }
}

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
    ($client:expr, $request:ident { $($field:ident: $value:expr),* }
     => $items:ident $(if $keep:expr)?,
     $limit:expr, $headings:expr, $row:expr $(,)?) => {{
        type Reply = <tenure_wire::tenure::v1::$request as tenure_wire::Method>::Reply;
        let mut listing =
            $crate::output::listing::Listing::new($headings, stringify!($items), $limit);
        let mut request = tenure_wire::tenure::v1::$request {
            $($field: $value.to_owned(),)*
            ..Default::default()
        };
        while let limit @ Some(_) = listing.page_size() {
            request.limit = limit;
            let reply = $client.read(request.clone()).await?;
            $(
                let reply =
                    Reply { $items: reply.$items.into_iter().filter($keep).collect(), ..reply };
                $crate::output::replace_response(&reply);
            )?
            listing.print_response::<Reply>(reply.$items.iter().map($row).collect())?;
            request.after = reply.next;
            if $crate::common::is_default(&request.after) {
                break;
            }
        }
        if $crate::common::is_default(&request.after) {
            listing.finish()
        } else {
            listing.finish_truncated()
        }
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
    let written = if out.is_terminal() {
        out.write_all(readable(bytes, &['\n', '\t']).as_bytes())
    } else {
        out.write_all(bytes)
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

/// Like [`escaped`], but for bytes. Invalid UTF-8 is escaped too, as in `\xff`.
pub(crate) fn readable(bytes: &[u8], allowed: &[char]) -> String {
    let rest = |bytes: &[u8]| bytes.iter().map(|byte| format!("\\x{byte:02x}")).collect::<String>();
    bytes
        .utf8_chunks()
        .map(|chunk| escaped(chunk.valid(), allowed) + &rest(chunk.invalid()))
        .collect()
}

pub(crate) fn print_error_line(text: fmt::Arguments<'_>) {
    let _ = writeln!(std::io::stderr(), "{}", escaped(&text.to_string(), &['\n', '\t']));
}

/// Prints whether something was deleted.
pub(crate) fn print_deleted(existed: bool) {
    out!("{}", if existed { "deleted" } else { "there was none" });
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
    std::str::from_utf8(word)
        .map_or_else(|_| format!("$'{}'", readable(word, &[]).replace('\'', "\\'")), quoted)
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

/// The names in the arguments, or those on the lines of standard input if the only one is `-`.
pub(crate) fn names_or_lines(arguments: Vec<String>) -> Result<Vec<String>, Failure> {
    if arguments != ["-"] {
        return Ok(arguments);
    }

    let lines = crate::lines::Lines::from_standard_input()?;
    let names = Vec::from_iter(lines.iter().map(|line| line.trim().to_owned()));
    if names.is_empty() {
        return Err(Failure::usage("standard input is empty: expected one name on each line"));
    }
    Ok(names)
}

/// Reads a file; `-` is standard input.
pub(crate) fn read_file(path: &Path) -> Result<Vec<u8>, Failure> {
    /// The maximum number of bytes read from the file. It exceeds what any server accepts.
    const BYTES_MAX: usize = 64 << 20;

    let mut bytes = Vec::new();
    let limit = BYTES_MAX as u64 + 1;
    let read = if path.as_os_str() == "-" {
        std::io::stdin().lock().take(limit).read_to_end(&mut bytes)
    } else {
        std::fs::File::open(path).and_then(|file| file.take(limit).read_to_end(&mut bytes))
    };
    read.map_err(|error| Failure::usage(format!("cannot read {}: {error}", path.display())))?;

    if bytes.len() > BYTES_MAX {
        return Err(Failure::usage(format!("{} is larger than 64 MiB", path.display())));
    }
    Ok(bytes)
}

/// Reads a text file; `-` is standard input.
pub(crate) fn read_text(path: &Path) -> Result<String, Failure> {
    tenure_text::decode(&read_file(path)?)
        .map_err(|error| Failure::usage(format!("cannot read {}: {error}", path.display())))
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

    /// Calls `set` if a boolean flag was given.
    fn set_if(self, given: bool, set: impl FnOnce(Self) -> Self) -> Self {
        if given { set(self) } else { self }
    }
}

impl<T> BuilderExt for T {}
