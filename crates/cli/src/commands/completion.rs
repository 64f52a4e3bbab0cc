//! Shell completion and man pages. Both are generated from the clap definitions.
//!
//! The script that `tenure completion` prints is short: at each tab, the shell runs this program,
//! and `clap_complete` returns what can follow. So new flags need no new script.
//!
//! Names of locks, queues and so on come from the server. This module runs the `list` commands with
//! the connection flags of the unfinished line, by default for at most a second. If no server
//! responds, it offers no names and prints no error, which would disturb the line.

use std::ffi::{OsStr, OsString};
use std::path::Path;
use std::process::{Command, ExitCode, Stdio};
use std::time::Duration;

use clap_complete::engine::{ArgValueCompleter, CompletionCandidate};
use clap_complete::env::{CompleteEnv, Shells};

use crate::common::{duration, print_raw};
use crate::connection::{flags_for_completion, scale_timeout};
use crate::error::CommandResult;

/// The completion scripts set this variable to the name of their shell. The default, `COMPLETE`, is
/// avoided because other programs may already have set it.
const VARIABLE: &str = "_TENURE_COMPLETE";
const TIMEOUT: &str = "TENURE_COMMAND_TIMEOUT";

/// The arguments that are completed with names from the server. Each entry has the value name in
/// the help, the commands that take the argument, and the command that lists the names. The first
/// match wins.
const NAMES: [(&str, &str, &str); 21] = [
    ("NAME", "lock, elect", "lock list PREFIX --limit 200"),
    ("KEY", "once", "once list PREFIX --scope= --limit 200"),
    ("CALL", "call", "call"),
    ("KEY", "config", "config list PREFIX --limit 200"),
    ("KEY", "get, put, del, kv, watch", "kv list PREFIX --limit 200"),
    ("QUEUE", "queue, job, schedule", "queue list PREFIX --limit 200"),
    ("JOB", "job", "queue jobs --limit 200"),
    ("NAME", "schedule", "schedule list PREFIX --limit 200"),
    ("POOL", "reserve, pool", "pool list PREFIX --limit 200"),
    ("NAME", "counter", "counter list PREFIX --limit 200"),
    ("SEQUENCE", "counter, sequence", "sequence list PREFIX --limit 200"),
    ("NAME", "sequence", "sequence list PREFIX --limit 200"),
    ("NAME", "namespace", "namespace list PREFIX --limit 200"),
    ("NAME", "context", "context list"),
    ("PATH", "znode", "znode list --limit 200"),
    ("SERVICE", "service", "service list"),
    ("ID", "session", "session list --limit 200"),
    ("ID|NAME", "member", "member list"),
    ("NAME", "user", "user list PREFIX --limit 200"),
    ("NAME", "role", "role list PREFIX --limit 200"),
    ("ROLE", "user", "role list PREFIX --limit 200"),
];

/// If a shell has started this program to complete a line, prints the candidates and exits.
pub(crate) fn complete_if_requested(cli: fn() -> clap::Command) {
    CompleteEnv::with_factory(|| with_name_completion(cli(), "")).var(VARIABLE).complete();
}

/// Prints the script for a shell.
pub(crate) fn print_script(shell: clap_complete::Shell) -> CommandResult {
    let mut script = Vec::new();
    let shells = Shells::builtins();
    let writer = shells
        .completer(&shell.to_string())
        .expect("the argument accepts only shells with a completer");
    writer.write_registration(VARIABLE, "tenure", "tenure", "tenure", &mut script)?;
    if shell == clap_complete::Shell::Zsh {
        // When the script is installed in zsh's `fpath`, it is the body of the completion function,
        // and is loaded on the first completion.
        script
            .extend(b"[[ ${funcstack[1]} != _tenure ]] || _clap_dynamic_completer_tenure \"$@\"\n");
    }
    print_raw(&script);
    Ok(ExitCode::SUCCESS)
}

/// Writes a man page for each command.
pub(crate) fn write_man_pages(cli: clap::Command, directory: &Path) -> CommandResult {
    std::fs::create_dir_all(directory)?;
    clap_mangen::generate_to(cli, directory)?;
    Ok(ExitCode::SUCCESS)
}

/// Adds completion with names from the server to the arguments in [`NAMES`]. `path` is the
/// subcommand path of `command`.
fn with_name_completion(command: clap::Command, path: &str) -> clap::Command {
    let command = command.mut_subcommands(|inner| {
        let path = format!("{path} {}", inner.get_name());
        with_name_completion(inner, path.trim_start())
    });
    let path = path.to_owned();
    command.mut_args(move |arg| {
        match arg.is_positional().then(|| list_command(&arg, &path)).flatten() {
            Some(list) => {
                arg.add(ArgValueCompleter::new(move |prefix: &OsStr| names(list, prefix)))
            }
            None => arg,
        }
    })
}

fn list_command(arg: &clap::Arg, path: &str) -> Option<&'static str> {
    let value = match arg.get_value_names() {
        Some([name, ..]) => name.to_string(),
        _ => arg.get_id().as_str().to_uppercase(),
    };
    let is_below = |command_path: &str| {
        path.strip_prefix(command_path).is_some_and(|rest| rest.is_empty() || rest.starts_with(' '))
    };
    let fits = |(name, command_paths, _): &&(&str, &str, &str)| {
        *name == value && command_paths.split(", ").any(is_below)
    };
    NAMES.iter().find(fits).map(|(_, _, list)| *list)
}

/// Completes `prefix` with names from the server, by running this program with the arguments in
/// `list`. Any failure gives no candidates.
fn names(list: &str, prefix: &OsStr) -> Vec<CompletionCandidate> {
    let Some(prefix) = prefix.to_str() else { return Vec::new() };
    // The shell passes the line after `--`.
    let line: Vec<OsString> = std::env::args_os().skip_while(|word| word != "--").skip(1).collect();
    let Some(connection) = flags_for_completion(&line) else { return Vec::new() };
    let Ok(program) = std::env::current_exe() else { return Vec::new() };

    let mut command = Command::new(program);
    command
        .args(connection)
        .args(list.split(' ').map(|word| if word == "PREFIX" { prefix } else { word }));
    command.args(["--output", "name"]);
    let limit = time_limit(&std::env::var(TIMEOUT).unwrap_or_default());
    let response = command.env(TIMEOUT, limit).stdin(Stdio::null()).stderr(Stdio::null()).output();
    let response = response.map(|response| response.stdout).unwrap_or_default();

    let names = String::from_utf8_lossy(&response);
    let candidates = names.lines().filter(|name| name.starts_with(prefix) && is_plain(name));
    candidates.map(CompletionCandidate::new).collect()
}

/// Derives the timeout of a completion from the command timeout.
fn time_limit(command_timeout: &str) -> String {
    let limit =
        scale_timeout(Duration::from_millis(800), duration(command_timeout).unwrap_or_default());
    format!("{}ms", limit.as_millis())
}

/// Whether a shell parses the name as one literal word. Another user may have chosen the name, and
/// the shell would execute a `$(...)` in it.
fn is_plain(name: &str) -> bool {
    !name.starts_with('-') && name.chars().all(|c| c.is_alphanumeric() || "-_./:=,@+%".contains(c))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn completion_has_a_shorter_timeout_than_a_command() {
        assert_eq!(
            ["", "soon", "1s", "5s", "10s"].map(time_limit),
            ["800ms", "800ms", "800ms", "800ms", "1600ms"]
        );
    }
}
