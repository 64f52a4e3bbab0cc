//! Verbs: the same aliases for every kind of object, and hints for wrong guesses.
//!
//! Users guess commands and copy the hints. So a hint always suggests a command for the kind of
//! object that the user named: `tenure schedule drop x` must never lead to `tenure del x`, which
//! deletes a key.
//!
//! Some commands take a name where others take a verb, as in `tenure lock NAME COMMAND`. In those
//! commands, a word that is commonly used as a verb is accepted as a name only after `--`.

use std::borrow::Cow;
use std::ffi::OsString;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{ArgMatches, Command};

use crate::common::quoted;
use crate::error::Failure;

const ALIASES: [(&str, &[&str]); 3] =
    [("list", &["ls"]), ("get", &["show"]), ("delete", &["del", "rm", "remove"])];

/// The commands that accept a name in place of a verb, each with its arguments in that form.
const NAME_COMMANDS: [(&str, &str); 5] = [
    ("lock", "NAME COMMAND"),
    ("elect", "NAME COMMAND"),
    ("once", "KEY COMMAND"),
    ("reserve", "POOL QUANTITY"),
    ("gate", "URL"),
];

/// Verbs that users guess, paired with our verbs of the same meaning. The first of our verbs that
/// the command has is suggested.
const SYNONYMS: [(&str, &str); 7] = [
    (
        "status state info inspect describe view read cat check history stats holders waiters who",
        "get",
    ),
    ("all keys", "list"),
    ("drop destroy erase forget", "delete"),
    ("unlock free break steal resign force-release release", "release cancel"),
    ("create add new make", "create set put add"),
    ("suspend disable", "pause"),
    ("unpause enable continue", "resume"),
];

/// Verbs besides those in `SYNONYMS` that are refused as an object name. They have no synonym that
/// fits all commands.
const OTHER_VERBS: &str = "abort acquire begin campaign cancel claim clear commit complete confirm \
    done end exec expire extend fail finish help hold kill mark mark-done observe pause proclaim \
    purge put reconcile refresh renew reset resize resume retry revoke run set settle start stop \
    take try wait watch";

/// Verbs that are also names of programs that do nothing useful without arguments.
const USELESS_ALONE: &str = "clear free info kill reset rm view watch";

/// Hints for wrong guesses. Each entry has the command (empty for `tenure` itself), the guessed
/// words, and the hint.
const HINTS: [(&str, &str, &str); 32] = [
    ("job", "put add enqueue", "`tenure queue put QUEUE PAYLOAD` adds a job"),
    ("job", "list ls", "`tenure queue jobs` lists jobs"),
    ("", "dump", "`tenure backup save FILE` saves a backup"),
    ("", "recover", "`tenure restore` creates a data directory from a backup"),
    (
        "",
        "unlock release",
        "a lock is released when its command ends; `tenure lock release NAME` takes it away",
    ),
    ("", "ls keys key scan", "`tenure kv list` lists keys"),
    ("", "version", "`tenure --version` prints the version"),
    ("", "idem idempotency claim", "`tenure once KEY COMMAND` runs a command once per key"),
    (
        "",
        "run exec",
        "`tenure once KEY COMMAND` runs it once; `tenure lock NAME COMMAND` runs it under a lock",
    ),
    ("", "set write", "`tenure put KEY VALUE` writes a key"),
    ("", "read cat show", "`tenure get KEY` prints a value"),
    ("", "incr increment", "`tenure counter add NAME` adds to a counter"),
    ("", "start server daemon", "`tenure serve` starts a server"),
    ("", "health endpoint endpoints", "`tenure status` shows the cluster and its members"),
    (
        "",
        "cluster node nodes",
        "`tenure member list` lists the members, and `tenure znode list` ZooKeeper's nodes",
    ),
    ("", "lease leases", "`tenure session list` lists sessions and leases"),
    (
        "",
        "election elections leader",
        "`tenure elect --help` shows how to run a leader, and how to find it",
    ),
    ("", "enqueue push publish send", "`tenure queue put QUEUE PAYLOAD` adds a job"),
    (
        "",
        "dequeue pop consume receive work worker",
        "`tenure queue work QUEUE COMMAND` runs a command for each job",
    ),
    (
        "",
        "auth acl whoami",
        "`tenure access status` shows who you are, and whether access control is on",
    ),
    ("", "cron", "`tenure schedule --help` shows how to add jobs at certain times"),
    (
        "",
        "instance instances",
        "`tenure service get SERVICE --all` lists the instances of a service",
    ),
    ("", "reservation reservations hold holds", "`tenure pool get POOL` lists the holds of a pool"),
    (
        "counter",
        "create new make",
        "`tenure counter add NAME` creates a counter when it first adds to it",
    ),
    (
        "job",
        "release unlock free steal",
        "a job returns when its visibility ends; `tenure job retry` is for failed jobs",
    ),
    ("queue", "job", "`tenure job --help` lists the commands for a single job"),
    (
        "queue",
        "dead failed",
        "`tenure queue jobs QUEUE --state dead` lists the jobs that failed for good",
    ),
    (
        "reserve",
        "create list ls get show resize restock return delete del rm remove",
        "`tenure pool --help` lists the commands that create, show and change pools",
    ),
    (
        "sequence",
        "delete del rm remove reset set",
        "a sequence only moves forward, so it never repeats a number",
    ),
    ("backup", "restore", "`tenure restore` creates a data directory from a backup"),
    (
        "backup",
        "delete del rm",
        "backups are ordinary files and objects; `tenure backup run` deletes what has expired",
    ),
    ("user", "login logout", "`tenure login` and `tenure logout` are commands of their own"),
];

/// Adds the standard aliases to the `list`, `get` and `delete` subcommands of a command.
pub(crate) fn with_aliases(command: Command) -> Command {
    command.mut_subcommands(|verb| {
        let names: Vec<&str> = verb.get_all_aliases().chain([verb.get_name()]).collect();
        let aliases = ALIASES
            .iter()
            .filter(|(name, _)| names.contains(name))
            .flat_map(|(_, aliases)| *aliases);
        let missing: Vec<&'static str> =
            aliases.copied().filter(|alias| !names.contains(alias)).collect();
        verb.visible_aliases(missing)
    })
}

fn contains(words: &str, word: &str) -> bool {
    words.split(' ').any(|one| one == word)
}

/// Returns the subcommand of `command` that matches `word` directly or as a synonym.
fn resolve_verb<'a>(command: &Command, word: &'a str) -> Option<&'a str> {
    let synonyms = SYNONYMS
        .iter()
        .filter(|(words, _)| contains(words, word))
        .flat_map(|(_, verbs)| verbs.split(' '));
    std::iter::once(word).chain(synonyms).find(|verb| command.find_subcommand(verb).is_some())
}

/// The command for a kind of object, such as `queue` for "queue" and "queues".
fn kind_named<'a>(cli: &'a Command, word: &str) -> Option<&'a Command> {
    let command =
        cli.find_subcommand(word).or_else(|| cli.find_subcommand(word.strip_suffix('s')?));
    let verbs = ["list", "delete"];
    command.filter(|command| verbs.iter().any(|verb| command.find_subcommand(verb).is_some()))
}

/// The arguments of this process, which hints repeat with a correction. All flags are kept, because
/// they may select the cluster and the namespace.
struct CommandLine(Vec<String>);

impl CommandLine {
    fn new(all: &[OsString]) -> Self {
        Self(all.iter().skip(1).map(|word| word.to_string_lossy().into_owned()).collect())
    }

    /// Returns the command line with the user's two `written` words replaced by `command verb`.
    fn corrected(&self, written: [&str; 2], command: &str, verb: &str) -> String {
        let mut words: Vec<&str> = self.0.iter().map(String::as_str).collect();
        let first = words.iter().position(|word| *word == written[0]).unwrap_or(0);
        if let Some(second) = words.iter().skip(first + 1).position(|word| *word == written[1]) {
            words.remove(first + 1 + second);
        }
        words.splice(first..=first, [command, verb]);
        format!("tenure {}", words.into_iter().map(quoted).collect::<Vec<_>>().join(" "))
    }

    /// Returns the hint for a `word` that the user meant as a subcommand of `command`.
    fn hint(&self, written: [&str; 2], command: &Command, word: &str) -> String {
        let name = command.get_name();
        if let Some(hint) = explanation(name, word) {
            return hint.to_owned();
        }
        if let Some(verb) = resolve_verb(command, word) {
            return format!("did you mean `{}`?", self.corrected(written, name, verb));
        }

        let verbs: Vec<&str> = command
            .get_subcommands()
            .map(Command::get_name)
            .filter(|verb| *verb != "help")
            .collect();
        let form = NAME_COMMANDS.iter().find(|(other, _)| *other == name);
        let form =
            form.map_or_else(String::new, |(_, form)| format!("use `tenure {name} {form}`, or "));
        format!("{form}the commands of `tenure {name}`: {}", verbs.join(", "))
    }
}

fn explanation(command: &str, word: &str) -> Option<&'static str> {
    HINTS
        .iter()
        .find(|(of, words, _)| *of == command && contains(words, word))
        .map(|(.., hint)| *hint)
}

/// Returns the hint on how to use a verb as a name.
pub(crate) fn verb_as_name_hint(command: &str, word: &str) -> String {
    format!(
        "if `{word}` is a name, put the flags first, then `--`: `tenure {command} -- {word} ...`"
    )
}

// ---- Command lines that parse, but do not mean what the user intended ----

/// Fails if a verb would be misread as a name or a program, or an object kind (such as `queue`) as
/// a key. `cli` only needs to define the commands that appear on the command line.
pub(crate) fn refuse_ambiguous(
    cli: &Command,
    matches: &ArgMatches,
    all: &[OsString],
) -> Result<(), Failure> {
    let Some((name, matches)) = matches.subcommand() else { return Ok(()) };
    let command = cli.find_subcommand(name).expect("its arguments were just read");
    let verb = matches.subcommand_name().and_then(|verb| command.find_subcommand(verb));
    let matches = matches.subcommand().map_or(matches, |(_, inner)| inner);

    let positionals = verb.unwrap_or(command).get_positionals();
    let values = positionals.filter_map(|arg| matches.get_raw(arg.get_id().as_str())).flatten();
    let values: Vec<_> = values.map(|value| value.to_string_lossy()).collect();
    // Words after `--` are taken literally, so only the values before it can be ambiguous.
    let escaped = all.iter().skip_while(|word| *word != "--").skip(1).count();
    let plain = &values[..values.len().saturating_sub(escaped)];
    let line = CommandLine::new(all);
    let Some(first) = plain.first() else { return Ok(()) };

    // `tenure delete queue reports` would delete all keys from "queue" to "reports".
    if ["get", "del", "watch"].contains(&name)
        && values.len() == 2
        && let Some(kind) = kind_named(&crate::command_line(), first)
    {
        let is_verb = |word: &&String| {
            cli.find_subcommand(word).is_some_and(|other| other.get_name() == name)
        };
        let verb = line.0.iter().find(is_verb).map_or(name, String::as_str);
        let range = format!(
            "for the range of keys, put the flags first, then `--`: `tenure {verb} -- {first} ...`"
        );
        return Err(Failure::usage(format!(
            "`tenure {verb}` works on keys, but `{first}` is a kind of object"
        ))
        .hint(format!("{}\nhint: {range}", line.hint([verb, first], kind, verb))));
    }

    // In other programs, `rm a b` deletes two items and not the range between them, so require `--`
    // for a range.
    let deletes_keys = name == "del"
        || name == "kv" && verb.is_some_and(|verb| ["del", "delete"].contains(&verb.get_name()));
    if deletes_keys && let [_, end] = &values[..] {
        let reason = format!(
            "this would delete the whole range of keys from `{first}` to just before `{end}`"
        );
        let range = format!("`tenure del -- {} {}`", quoted(first), quoted(end));
        let hint = format!(
            "delete one key at a time; for the range, put the flags first, then `--`: {range}"
        );
        return Err(Failure::usage(reason).hint(hint));
    }

    let takes_a_name = NAME_COMMANDS.iter().any(|(other, _)| *other == name);
    if let Some(verb) = verb.map(Command::get_name) {
        // Fail, because a script that names its lock `list` would otherwise succeed without running
        // its program.
        if takes_a_name && first.starts_with("./") {
            let reason =
                format!("`{first}` looks like a program, but `tenure {name} {verb}` runs none");
            return Err(Failure::usage(reason).hint(verb_as_name_hint(name, verb)));
        }
        return Ok(());
    }

    if !takes_a_name {
        return Ok(());
    }

    refuse_misplaced_verb(command, &line, plain, values.len())
}

/// Fails if either word of `tenure lock NAME PROGRAM`, or of a similar `command`, was probably
/// meant as a verb. Of its `value_count` positional values, `plain` has those before `--`.
fn refuse_misplaced_verb(
    command: &Command,
    line: &CommandLine,
    plain: &[Cow<'_, str>],
    value_count: usize,
) -> Result<(), Failure> {
    let Some(first) = plain.first() else { return Ok(()) };
    let name = command.get_name();
    let is_verb = |word: &str| {
        let is_synonym = SYNONYMS.iter().any(|(words, _)| contains(words, word));
        is_synonym
            || contains(OTHER_VERBS, word)
            || explanation(name, word).is_some()
            || command.find_subcommand(word).is_some()
    };

    if is_verb(first) {
        let hint = format!(
            "{}\nhint: {}",
            line.hint([name, first], command, first),
            verb_as_name_hint(name, first)
        );
        return Err(Failure::usage(format!("`{first}` is a reserved word, not a name")).hint(hint));
    }

    match plain.get(1) {
        Some(word) if is_verb(word) && !is_program(word) => {
            let failure = Failure::usage(format!(
                "`{word}` is not a program, and a verb comes before the name"
            ));
            Err(failure.hint(line.hint([name, word], command, word)))
        }
        // A program such as `rm` exists, but without arguments it is more likely meant as a verb.
        Some(word) if value_count == 2 && contains(USELESS_ALONE, word) => {
            let failure = Failure::usage(format!(
                "a verb comes before the name; to run `{word}`, put `--` before it"
            ));
            Err(failure.hint(line.hint([name, word], command, word)))
        }
        _ => Ok(()),
    }
}

fn is_program(name: &str) -> bool {
    std::env::var_os("PATH").is_none_or(|path| {
        std::env::split_paths(&path).any(|directory| directory.join(name).is_file())
    })
}

// ---- Command lines that do not parse ----

/// Returns a hint for a clap error. If it returns `None`, clap's own error is printed, possibly
/// with a suggested command.
pub(crate) fn suggest(cli: &Command, error: &mut clap::Error, all: &[OsString]) -> Option<String> {
    let line = CommandLine::new(all);
    let text = |kind| match error.get(kind) {
        Some(ContextValue::String(text)) => Some(text.clone()),
        _ => None,
    };
    let wrong = text(ContextKind::InvalidSubcommand).or_else(|| text(ContextKind::InvalidArg))?;

    // Follow the subcommands up to the wrong word.
    let mut command = cli;
    let mut path = Vec::new();
    for word in line.0.iter().take_while(|word| **word != wrong) {
        if let Some(inner) = command.find_subcommand(word) {
            command = inner;
            path.push(word.as_str());
        }
    }

    match (error.kind(), &path[..]) {
        (ErrorKind::UnknownArgument, [name, verb])
            if NAME_COMMANDS.iter().any(|(other, _)| other == name) =>
        {
            let usage = format!("`tenure {name} {verb} --help` lists its arguments");
            return Some(format!("{usage}\nhint: {}", verb_as_name_hint(name, verb)));
        }
        (ErrorKind::UnknownArgument, _) if !wrong.starts_with('-') => {
            return Some(format!("put quotes around a text with spaces: \"... {wrong}\""));
        }
        // In `tenure reserve create seats 9`, clap takes `seats` for the quantity.
        (ErrorKind::ValueValidation, ["reserve"]) if wrong.contains("QUANTITY") => {
            return line.0.iter().find_map(|word| explanation("reserve", word)).map(str::to_owned);
        }
        (ErrorKind::InvalidSubcommand, _) => {}
        _ => return None,
    }

    // The subcommand is unknown. The user may have put the verb before the kind of object.
    let is_root = path.is_empty();
    let next = line.0.iter().skip_while(|word| **word != wrong).nth(1);
    if is_root
        && let Some((next, kind)) = next.and_then(|next| Some((next, kind_named(cli, next)?)))
    {
        return Some(line.hint([&wrong, next], kind, &wrong));
    }
    if let Some(hint) = explanation(if is_root { "" } else { command.get_name() }, &wrong) {
        return Some(hint.to_owned());
    }

    // clap's own suggestions are too loose: it offers `pause` for `unpause`.
    let is_meant = |name: &&str| {
        strsim::osa_distance(name, &wrong) == 1 || wrong.len() > 2 && name.starts_with(&wrong)
    };
    let similar: Vec<String> =
        command.get_subcommands().map(Command::get_name).filter(is_meant).map(Into::into).collect();
    if !similar.is_empty() && resolve_verb(command, &wrong).is_none() {
        error.insert(ContextKind::SuggestedSubcommand, ContextValue::Strings(similar));
        return None;
    }

    // Below a kind of object, the hint is about its verbs. At the top level, it lists the kinds
    // that have this verb.
    if let Some(written) = path.last() {
        return Some(line.hint([written, &wrong], command, &wrong));
    }
    let kinds = cli.get_subcommands().filter(|kind| kind.find_subcommand(&wrong).is_some());
    Some(match &kinds.map(Command::get_name).collect::<Vec<_>>()[..] {
        [] => "`tenure --help` lists the commands".to_owned(),
        kinds => format!(
            "name the kind of object first: `tenure KIND {wrong}`, with one of {}",
            kinds.join(", ")
        ),
    })
}
