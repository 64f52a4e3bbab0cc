//! The program `tenure`: the server, and all commands.
//!
//! The commands are in `commands/`, and the commands that imitate other servers are in `compat/`.
//! They share `connection` (endpoints and logins), `error.rs` (messages and exit codes),
//! `output/`, and `supervise/`, which runs the programs of `lock`, `once`, `queue work` and others.
//! The flags use the words of `docs/contributing/naming.md`.

#![cfg_attr(test, allow(clippy::unwrap_used))]

#[macro_use]
mod common;

mod arguments;
mod commands;
mod compat;
mod connection;
mod data_dir;
mod error;
mod lines;
mod output;
mod small_server;
mod supervise;

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::error::ErrorKind;
use clap::{Args as _, CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use tenure_machine::{NextChange, pretend_next_release};

use crate::arguments::verbs;
use crate::commands::{
    access, backup, call, certs, check, completion, config, context, counter, crash, find, gate,
    guard, job, kv, lock, log, login, member, migrate, namespace, once, pool, queue, relay,
    reserve, schedule, serve, service, session, simulate, status, tour, watch, znode,
};
use crate::compat::{consul, etcd, zookeeper};
use crate::connection::CommonArgs;
use crate::error::{CommandResult, Failure};
use crate::output::OutputArg;
use crate::supervise::signals;

/// Tenure is a coordination service that makes concurrent systems correct
#[derive(Parser)]
#[command(name = "tenure", version, propagate_version = true, max_term_width = 80)]
struct Cli {
    #[command(subcommand)]
    command: CliCommand,
}

#[derive(Subcommand)]
enum CliCommand {
    /// Run a command while holding a lock
    Lock(lock::LockArgs),
    /// Run a command once per key, and replay its output afterwards
    Once(once::OnceArgs),
    /// Show the requests, jobs and reservations that have a key
    #[command(alias = "search")]
    Find(find::FindArgs),
    /// Run a command as the only leader
    Elect(lock::ElectArgs),
    /// Add jobs, and run a command for each of them
    #[command(subcommand, after_help = queue::EXAMPLES)]
    Queue(queue::QueueCommand),
    /// Show, retry, cancel and delete single jobs
    #[command(subcommand, after_help = job::EXAMPLES)]
    Job(job::JobCommand),
    /// Add jobs at certain times
    #[command(subcommand, after_help = schedule::EXAMPLES)]
    Schedule(schedule::ScheduleCommand),
    /// Turn the rows of a database's outbox into jobs (preview)
    Relay(relay::RelayArgs),
    /// Hold units of a limited pool, such as seats
    Reserve(reserve::ReserveArgs),
    /// Create, show and change the pools of `tenure reserve`
    #[command(subcommand, after_help = pool::EXAMPLES)]
    Pool(pool::PoolCommand),
    /// Print the value of a key
    Get(kv::GetArgs),
    /// Write a key
    Put(kv::PutArgs),
    /// Delete a key
    #[command(aliases = ["delete", "rm"])]
    Del(kv::DeleteArgs),
    /// List, read, write and delete keys
    #[command(subcommand)]
    Kv(kv::KvCommand),
    /// Print changes as they happen
    Watch(watch::WatchArgs),
    /// Publish settings with a history, a schema and a rollout
    #[command(subcommand, after_help = config::EXAMPLES)]
    Config(config::ConfigCommand),
    /// Add to counters, within limits
    #[command(subcommand, after_help = counter::EXAMPLES)]
    Counter(counter::CounterCommand),
    /// Take numbers that are never issued again
    #[command(subcommand, after_help = counter::SEQUENCE_EXAMPLES)]
    Sequence(counter::SequenceCommand),
    /// Register instances of services, and find them
    #[command(subcommand, after_help = service::EXAMPLES)]
    Service(service::ServiceCommand),
    /// Show the services and elections whose last process has crashed
    #[command(subcommand, after_help = crash::EXAMPLES)]
    Crash(crash::CrashCommand),
    /// Show and end the sessions of clients
    #[command(subcommand, after_help = session::EXAMPLES)]
    Session(session::SessionCommand),
    /// List, read and delete the znodes of ZooKeeper clients
    #[command(subcommand)]
    Znode(znode::ZnodeCommand),
    /// Change keys, jobs, counters and more in one step
    Txn(call::TxnArgs),
    /// Make any call of the HTTP API
    Call(call::CallArgs),
    /// Find what your program does twice or loses after a fault
    Check(check::CheckArgs),
    /// Run requests with an idempotency key once, for any HTTP service
    Gate(Box<gate::GateArgs>),
    /// Let databases refuse the writes of stale workers
    #[command(subcommand)]
    Guard(guard::GuardCommand),
    /// Start the server in the foreground
    Serve(Box<serve::ServeCommand>),
    /// Start the server with the flags of etcd
    #[command(disable_help_flag = true, disable_version_flag = true)]
    Etcd {
        #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "FLAGS")]
        words: Vec<OsString>,
    },
    /// Start the server with the configuration file of ZooKeeper
    Zookeeper(zookeeper::ZookeeperArgs),
    /// Serve Consul's API and DNS to the programs of this machine
    Agent(consul::agent::AgentArgs),
    /// Show the state of the cluster and of each member
    ///
    /// Exits with 69 if no member responds or the cluster has no majority.
    Status {
        /// Succeed only if healthy: exit with 22 for a warning or a degraded cluster, and with 69
        /// if writes fail
        #[arg(long)]
        check: bool,
    },
    /// List, add, replace and remove members
    Member(member::MemberArgs),
    /// Finish an upgrade, once all members run the new release
    #[command(subcommand)]
    Upgrade(member::UpgradeCommand),
    /// Check or claim the database that holds old idempotency keys
    #[command(subcommand)]
    Store(commands::store::StoreCommand),
    /// Add and list users, and set their passwords
    User(access::UserArgs),
    /// Set what the users with a role may do
    Role(access::RoleArgs),
    /// Turn access control on and off
    Access(access::AccessArgs),
    /// Give teams their own names and limits in one cluster
    Namespace(namespace::NamespaceArgs),
    /// Log in for this and all later commands
    Login(login::LoginArgs),
    /// End a login on all servers
    Logout,
    /// Store the connection flags of clusters, and choose one
    #[command(subcommand, after_help = context::CONTEXT_EXAMPLES)]
    Context(context::ContextCommand),
    /// Create, show and revoke the cluster's own certificates
    #[command(subcommand)]
    Certs(certs::CertsCommand),
    /// Keep a backup up to date, save one file, and verify both
    #[command(subcommand, alias = "snapshot", after_help = backup::EXAMPLES)]
    Backup(backup::BackupCommand),
    /// Show or skip an entry of the log, or accept the loss of its end
    #[command(subcommand)]
    Log(log::LogCommand),
    /// Create the data directory of a new member from a backup
    Restore(backup::restore::RestoreArgs),
    /// Move from etcd, ZooKeeper or Consul
    #[command(subcommand)]
    Migrate(migrate::MigrateCommand),
    /// Show what goes wrong without locks and keys, and how they help
    Tour(Box<tour::TourArgs>),
    /// Run a simulated cluster with failures
    Simulate(simulate::SimulateArgs),
    /// Print the completion script of a shell
    #[command(after_help = "Examples:
  source <(tenure completion bash)   in ~/.bashrc; with zsh in ~/.zshrc
  tenure completion fish | source    in ~/.config/fish/config.fish

It completes commands, flags, and names of locks, queues and so on, which it gets from the \
server.")]
    Completion {
        #[arg(value_enum)]
        shell: clap_complete::Shell,
    },
    /// Show the flags that all commands share
    #[command(hide = true)]
    Options,
    /// Write a man page for each command into a directory
    #[command(hide = true)]
    ManPages { directory: PathBuf },
}

type Augment = fn(clap::Command) -> clap::Command;

const FREQUENT_COMMANDS: [(&str, Augment); 15] = [
    ("serve", serve::ServeCommand::augment_args),
    ("lock", lock::LockArgs::augment_args),
    ("once", once::OnceArgs::augment_args),
    ("elect", lock::ElectArgs::augment_args),
    ("reserve", reserve::ReserveArgs::augment_args),
    ("get", kv::GetArgs::augment_args),
    ("put", kv::PutArgs::augment_args),
    ("txn", call::TxnArgs::augment_args),
    ("call", call::CallArgs::augment_args),
    ("queue", with_verbs::<queue::QueueCommand>),
    ("job", with_verbs::<job::JobCommand>),
    ("pool", with_verbs::<pool::PoolCommand>),
    ("config", with_verbs::<config::ConfigCommand>),
    ("counter", with_verbs::<counter::CounterCommand>),
    ("sequence", with_verbs::<counter::SequenceCommand>),
];

/// Commands that have no `--output` flag, because they print no server response.
const WITHOUT_OUTPUT: &str = "gate, gate list, gate get, gate delete, gate settle, guard sql, \
    guard file, serve, etcd, zookeeper, agent, tour, log show, log skip, log retry, log \
    accept-loss, completion, options, man-pages, member secret, login, logout, context use, \
    context put, context delete, certs ca, certs client, certs server, certs show, certs revoke, \
    certs tls-only, backup run, relay, queue work, config run, service run";

/// The groups of commands in the help. Each command is in one group.
const GROUPS: [(&str, &[&str]); 7] = [
    (
        "Run a command",
        &["lock", "once", "elect", "queue", "job", "schedule", "reserve", "pool", "find"],
    ),
    ("Protect a service", &["check", "gate", "guard", "relay"]),
    (
        "Share data",
        &[
            "get", "put", "del", "kv", "watch", "config", "counter", "sequence", "service",
            "crash", "session", "znode", "txn", "call",
        ],
    ),
    (
        "Run the server",
        &[
            "serve",
            "etcd",
            "zookeeper",
            "agent",
            "status",
            "member",
            "store",
            "upgrade",
            "certs",
            "backup",
            "log",
            "restore",
            "migrate",
        ],
    ),
    ("Manage access", &["login", "logout", "context", "user", "role", "access", "namespace"]),
    ("Learn", &["tour", "simulate"]),
    ("More", &["completion", "help"]),
];

const EXAMPLES: &str = "Examples:
  tenure serve                          start a server on this machine
  tenure lock nightly ./report.sh       run it on one machine at a time
  tenure put greeting hello             write a key, then `tenure get greeting`
  tenure queue put mails '{\"to\": 42}'   add a job for `tenure queue work`

Run `tenure COMMAND --help` for details.";

/// Runs the command in the arguments of this process.
pub fn main() -> ExitCode {
    if let Some(code) = supervise::run_if_keeper().or_else(tenure_check::run_if_launched) {
        return code;
    }
    pretend_next_release_if_asked();
    let all: Vec<OsString> = std::env::args_os().collect();
    // etcd's flags are parsed separately, because some have the same names as ours.
    if let Some(words) = etcd::etcd_args(&all) {
        return etcd::run(words).unwrap_or_else(crate::error::report);
    }
    if let Some(done) =
        zookeeper::run_if_script(&all).or_else(|| consul::drop_in::run_if_named(&all))
    {
        return done.unwrap_or_else(crate::error::report);
    }
    completion::complete_if_requested(command_line);
    let done =
        signals::handle_signals_as_pid1().and_then(|()| parse()).and_then(|(common, command)| {
            run(&common, command).or_else(|failure| {
                block_on(async { Err(crate::error::resolve_session_name(&common, failure).await) })
            })
        });
    done.unwrap_or_else(crate::error::report)
}

/// Lets tests run a debug build as the next release: see `machine/src/release.rs`.
fn pretend_next_release_if_asked() {
    match std::env::var("TENURE_NEXT_RELEASE").ok().filter(|_| cfg!(debug_assertions)).as_deref() {
        Some("gated") => pretend_next_release(None),
        Some("ungated-rule") => pretend_next_release(Some(NextChange::Rule)),
        Some("ungated-format") => pretend_next_release(Some(NextChange::Format)),
        _ => {}
    }
}

/// Adds `--output` to the commands that print a response. `path` is the subcommand path of
/// `command`.
fn with_output(command: clap::Command, path: &str) -> clap::Command {
    let prints = !command.has_subcommands() || command.is_args_conflicts_with_subcommands_set();
    let command = command.mut_subcommands(|inner| {
        let path = format!("{path} {}", inner.get_name());
        with_output(inner, path.trim_start())
    });
    let prints = prints && WITHOUT_OUTPUT.split(", ").all(|other| other != path);
    if !prints {
        return command;
    }
    // In `tenure lock`, `-o` means `--close`, as in flock(1).
    let has_short = command.get_arguments().any(|own| own.get_short() == Some('o'));
    let command = OutputArg::augment_args(command);
    if has_short { command.mut_arg("output", |output| output.short(None)) } else { command }
}

/// Builds the complete clap command, whose help lists the subcommands in groups.
pub fn command_line() -> clap::Command {
    let cli = with_shared_flags(Cli::command());
    let about = |name: &str| match cli.find_subcommand(name).and_then(clap::Command::get_about) {
        Some(about) => about.to_string(),
        None => "Print the help of a command".to_owned(),
    };
    let group = |(title, names): &(&str, &[&str])| {
        let lines: String =
            names.iter().map(|name| format!("  {name:<12}{}\n", about(name))).collect();
        format!("{title}:\n{lines}\n")
    };
    let groups: String = GROUPS.iter().map(group).collect();
    cli.help_template(format!("{{about}}\n\nUsage: tenure COMMAND\n\n{groups}{EXAMPLES}\n"))
}

/// Builds a clap command with only the subcommands that the arguments name. Adding the shared flags
/// to all subcommands would take longer than most commands run.
fn command_line_for(all: &[OsString]) -> clap::Command {
    let cli = match all.get(1).and_then(|word| frequent_command(word.to_str()?)) {
        Some(command) => clap::Command::new("tenure").subcommand(command),
        None => Cli::command(),
    };
    let is_named = |command: &&clap::Command| {
        command
            .get_all_aliases()
            .chain([command.get_name()])
            .any(|name| all.iter().any(|word| word == name))
    };
    let named = cli.get_subcommands().filter(is_named).cloned();
    let root =
        clap::Command::new("tenure").version(env!("CARGO_PKG_VERSION")).propagate_version(true);
    with_shared_flags(root.subcommand_required(true).subcommands(named))
}

/// A command that scripts run again and again, without its help. `Cli::command` builds all
/// commands, which takes a tenth of the CPU time of a short one.
fn frequent_command(word: &str) -> Option<clap::Command> {
    let (name, augment) = FREQUENT_COMMANDS.iter().find(|(name, _)| *name == word)?;
    Some(augment(clap::Command::new(name)))
}

fn with_verbs<T: Subcommand>(command: clap::Command) -> clap::Command {
    T::augment_subcommands(command).subcommand_required(true)
}

fn with_shared_flags(cli: clap::Command) -> clap::Command {
    let cli = cli.mut_subcommands(verbs::with_aliases);
    connection::ignore_unusable_variables(connection::with_flags(with_output(cli, "")))
}

/// Parses the arguments. If there is a settings file, parses them again with its settings.
fn parse() -> Result<(CommonArgs, CliCommand), Failure> {
    let all: Vec<OsString> = std::env::args_os().collect();
    // Define only the commands that the arguments name. If that parser fails, `matches` parses with
    // all commands, which it needs to render the help or an error.
    let mut cli = command_line_for(&all);
    let matches = cli.try_get_matches_from_mut(&all).unwrap_or_else(|_| matches(&all));
    let common = connection::read(&matches)?;
    let matches = match serve::merge_config_file(&all, &matches)? {
        Some(merged) => self::matches(&merged),
        None => matches,
    };

    verbs::refuse_ambiguous(&cli, &matches, &all)?;
    arguments::check_values(&cli, &matches)?;
    output::apply_output_flag(&matches);
    let Cli { command } = Cli::from_arg_matches(&matches).unwrap_or_else(|e| e.exit());

    // `tenure serve` writes these warnings to its log.
    if !matches!(command, CliCommand::Serve(_) | CliCommand::Zookeeper(_)) {
        for warning in connection::variable_warnings() {
            err!("warning: {warning}");
        }
    }
    Ok((common, command))
}

/// Renders the help of the command that the arguments name. With `-h`, the help is brief.
fn help(all: &[OsString]) -> String {
    let mut command = command_line();
    command.build();
    let mut found = &mut command;
    let mut path = "tenure".to_owned();
    for word in all.iter().skip(1).filter_map(|word| word.to_str()) {
        if word != "help" && found.find_subcommand(word).is_some() {
            found = found.find_subcommand_mut(word).expect("it was just found");
            path = format!("{path} {word}");
        }
    }

    let is_short = all.len() < 2 || all.iter().any(|word| word == "-h");
    if path == "tenure" && is_short {
        return overview();
    }

    // The connection flags are the same everywhere, so they have their own page.
    let has_connection = found.get_arguments().any(is_connection);
    let options = if has_connection { "`tenure options` lists the connection flags." } else { "" };
    let mut found =
        found.clone().mut_args(|arg| if is_connection(&arg) { arg.hide(true) } else { arg });

    if is_short && path == "tenure serve" {
        found = found.mut_args(|arg| {
            if serve::BASIC_FLAGS.contains(&arg.get_id().as_str()) { arg } else { arg.hide(true) }
        });
        found = found.after_help(
            "`tenure serve --help` has all flags: TLS, other protocols, limits and more.",
        );
    } else if is_short {
        found = found.after_help(format!("`{path} --help` has examples and details."));
    } else {
        let about =
            found.get_long_about().or_else(|| found.get_about()).cloned().unwrap_or_default();
        let after = found.get_after_help().map(ToString::to_string).unwrap_or_default();
        found = found.about(about).after_help(format!("{after}\n\n{options}").trim().to_owned());
    }
    found.render_help().to_string().replace(" (see more with '--help')", "")
}

fn is_connection(arg: &clap::Arg) -> bool {
    arg.get_help_heading() == Some(connection::HEADING)
}

/// All commands, grouped by purpose, on one screen.
fn overview() -> String {
    let about = Cli::command().get_about().map(ToString::to_string).unwrap_or_default();
    let group = |(title, names): &(&str, &[&str])| {
        let names = output::wrapped(&" ".repeat(21), &names.join(" "));
        format!("  {title:<19}{}\n", names.trim_start())
    };
    let groups: String = GROUPS.iter().map(group).collect();
    format!(
        "{about}\n\nUsage: tenure COMMAND\n\n{groups}\n{EXAMPLES}\n\
         `tenure --help` describes all commands."
    )
}

/// Pins each command's usage line to the one in its help. Otherwise, the usage line in an error
/// would depend on which environment variables are set.
fn with_usages(command: clap::Command) -> clap::Command {
    let mut command = command.mut_subcommands(with_usages);
    if command.has_subcommands() {
        return command;
    }
    let usage = command.render_usage().to_string();
    let usage = usage.trim_start_matches("Usage:").trim_start().to_owned();
    command.override_usage(usage)
}

/// Parses the arguments with all commands defined, or prints the help or an error and exits.
fn matches(all: &[OsString]) -> clap::ArgMatches {
    command_line().try_get_matches_from(all).unwrap_or_else(|mut e| {
        // Without arguments, show the help.
        if all.len() < 2 || e.kind() == ErrorKind::DisplayHelp {
            out!("{}", help(all).trim_end());
            std::process::exit(0);
        }
        if e.kind() == ErrorKind::MissingSubcommand {
            err!("{}", help(all).trim_end());
            std::process::exit(crate::error::exit::USAGE.into());
        }

        // For a real error, parse again so that the message has our own usage lines. If we have a
        // hint, it replaces all but the message's first paragraph.
        if e.use_stderr() {
            let mut cli = command_line();
            cli.build();
            e = with_usages(cli).try_get_matches_from(all).err().unwrap_or(e);
            if let Some(hint) = verbs::suggest(&command_line(), &mut e, all) {
                let text = e.render().to_string();
                err!("{}", text.split("\n\n").next().unwrap_or_default().trim_end());
                err!("hint: {hint}");
                std::process::exit(crate::error::exit::USAGE.into());
            }
        }

        // The exit code for invalid arguments is always 64. Help and version are not errors.
        let code = if e.use_stderr() { crate::error::exit::USAGE } else { 0 };
        let _ = e.print();
        std::process::exit(code.into())
    })
}

/// Dispatches a command to its module. With `block_on_calls`, a command waits out an outage if it
/// is part of a script under `tenure once` or `tenure queue work`.
fn run(common: &CommonArgs, command: CliCommand) -> CommandResult {
    match command {
        CliCommand::Lock(args) => block_on_calls(common, lock::run(common, args)),
        CliCommand::Find(args) => block_on_calls(common, find::run(common, args)),
        CliCommand::Once(args) => block_on_calls(common, once::run(common, args)),
        CliCommand::Elect(args) => block_on_calls(common, lock::elect(common, args)),
        CliCommand::Call(args) => block_on_calls(common, call::run(common, args)),
        CliCommand::Queue(args) => block_on_calls(common, queue::run(common, args)),
        CliCommand::Job(args) => block_on_calls(common, job::run(common, args)),
        CliCommand::Schedule(args) => block_on_calls(common, schedule::run(common, args)),
        CliCommand::Reserve(args) => block_on_calls(common, reserve::run(common, args)),
        CliCommand::Pool(args) => block_on_calls(common, pool::run(common, args)),
        CliCommand::Get(args) => block_on_calls(common, kv::get(common, args)),
        CliCommand::Put(args) => block_on_calls(common, kv::put(common, args)),
        CliCommand::Del(args) => block_on_calls(common, kv::delete(common, args)),
        CliCommand::Kv(args) => block_on_calls(common, kv::run(common, args)),
        CliCommand::Watch(args) => block_on(watch::run(common, args)),
        CliCommand::Config(args) => block_on_calls(common, config::run(common, args)),
        CliCommand::Counter(args) => block_on_calls(common, counter::run(common, args)),
        CliCommand::Crash(args) => block_on_calls(common, crash::run(common, args)),
        CliCommand::Sequence(args) => block_on_calls(common, counter::sequence(common, args)),
        CliCommand::Service(args) => block_on_calls(common, service::run(common, args)),
        CliCommand::Session(args) => block_on_calls(common, session::run(common, args)),
        CliCommand::Znode(args) => block_on(znode::run(common, args)),
        CliCommand::Txn(args) => block_on_calls(common, call::transact(common, args)),
        CliCommand::Gate(args) => gate::run(common, *args),
        CliCommand::Guard(args) => guard::run(args),
        CliCommand::Relay(args) => block_on(relay::run(common, args)),

        CliCommand::Serve(args) => serve::run(*args),
        CliCommand::Etcd { words } => etcd::run(&words),
        CliCommand::Zookeeper(args) => zookeeper::run(args),
        CliCommand::Agent(args) => block_on(consul::agent::run(common, args, None)),
        CliCommand::Status { check } => block_on(status::run(common, check)),
        CliCommand::Member(args) => block_on(member::run(common, args)),
        CliCommand::Store(args) => block_on(commands::store::run(common, args)),
        CliCommand::Upgrade(args) => block_on(member::upgrade(common, args)),
        CliCommand::User(args) => block_on(access::user(common, args)),
        CliCommand::Role(args) => block_on(access::role(common, args)),
        CliCommand::Access(args) => block_on(access::access(common, args)),
        CliCommand::Namespace(args) => block_on(namespace::run(common, args)),
        CliCommand::Login(args) => block_on(login::log_in(common, args)),
        CliCommand::Logout => block_on(login::log_out(common)),
        CliCommand::Context(args) => context::run(common, args),
        CliCommand::Certs(args) => certs::run(args),
        CliCommand::Backup(args) => block_on(backup::run(common, args)),
        CliCommand::Log(args) => log::run(args),
        CliCommand::Restore(args) => block_on(backup::restore::restore(args)),
        CliCommand::Migrate(args) => block_on(migrate::run(common, args)),

        CliCommand::Tour(args) => block_on(tour::run(*args)),
        CliCommand::Check(args) => block_on(check::run(args)),
        CliCommand::Simulate(args) => simulate::run(args),
        CliCommand::Completion { shell } => completion::print_script(shell),
        CliCommand::Options => {
            let about = "These flags can be passed to every command that calls a server:";
            let page = clap::Command::new("options")
                .about(about)
                .args(connection::flags())
                .disable_help_flag(true);
            let text = page
                .max_term_width(80)
                .help_template("{about}\n\n{options}")
                .render_help()
                .to_string();
            out!("{}", text.trim_end());
            Ok(ExitCode::SUCCESS)
        }
        CliCommand::ManPages { directory } => {
            completion::write_man_pages(command_line().after_help(EXAMPLES), &directory)
        }
    }
}

/// Runs a command that a script may use under `tenure once` or `tenure queue work`. There, its
/// calls wait out an outage, because an error would repeat the script or become its stored result.
fn block_on_calls(
    common: &CommonArgs,
    command: impl Future<Output = CommandResult>,
) -> CommandResult {
    let job_id = std::env::var("TENURE_JOB").ok();
    let is_in_begun_work = job_id.is_some() || std::env::var_os("TENURE_ONCE_TOKEN").is_some();

    if is_in_begun_work && !common.has_timeout_flag() {
        let job_id = job_id.unwrap_or_default();
        return block_on(tenure_client::as_begun_work(
            job_id,
            &supervise::HAS_STOP_SIGNAL,
            Box::pin(command),
        ));
    }
    block_on(command)
}

fn block_on(work: impl Future<Output = CommandResult>) -> CommandResult {
    tokio::runtime::Builder::new_multi_thread().enable_all().build()?.block_on(work)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        command_line().debug_assert();
    }

    #[test]
    fn only_the_named_command_is_prepared() {
        for line in [
            "tenure --endpoints a:1 rm -o json k",
            "tenure queue put -n team mails lock",
            "tenure serve",
        ] {
            let all: Vec<OsString> = line.split(' ').map(OsString::from).collect();
            let short = command_line_for(&all);
            assert!(short.get_subcommands().count() <= 3, "{line}");
            let short = short.try_get_matches_from(&all);
            let whole = command_line().try_get_matches_from(&all);
            assert_eq!(short.unwrap().subcommand(), whole.unwrap().subcommand(), "{line}");
        }
    }

    #[test]
    fn each_command_has_a_description_of_its_own() {
        let cli = command_line();
        let mut seen = std::collections::BTreeMap::new();
        for command in cli.get_subcommands() {
            let about = command.get_about().map(ToString::to_string).unwrap_or_default();
            let other = seen.insert(about.clone(), command.get_name());
            assert!(
                !about.is_empty() && other.is_none(),
                "{} and {other:?}: {about}",
                command.get_name()
            );
        }
    }

    #[test]
    fn every_command_is_in_one_group() {
        let mut grouped: Vec<&str> =
            GROUPS.iter().flat_map(|(_, names)| names.iter().copied()).collect();
        grouped.sort_unstable();
        let cli = Cli::command();
        let visible = cli.get_subcommands().filter(|command| !command.is_hide_set());
        let mut all: Vec<&str> = visible.map(clap::Command::get_name).chain(["help"]).collect();
        all.sort_unstable();
        assert_eq!(grouped, all);
    }

    /// Calls `check` with each command and its full name.
    fn for_each_command(check: &mut dyn FnMut(&str, &mut clap::Command)) {
        fn visit(
            path: &str,
            command: &mut clap::Command,
            check: &mut dyn FnMut(&str, &mut clap::Command),
        ) {
            check(path, command);
            for inner in command.get_subcommands_mut() {
                visit(&format!("{path} {}", inner.get_name()), inner, check);
            }
        }
        let mut cli = command_line();
        cli.build();
        visit("tenure", &mut cli, check);
    }

    #[test]
    fn help_fits_a_terminal_of_80_columns() {
        for_each_command(&mut |path, command| {
            for help in [command.render_help(), command.render_long_help()] {
                let help = help.to_string();
                let long: Vec<&str> =
                    help.lines().filter(|line| line.chars().count() > 80).collect();
                assert!(long.is_empty(), "{path}: {long:#?}");
            }
        });
    }

    #[test]
    fn usage_lists_arguments_in_order() {
        for_each_command(&mut |path, command| {
            let usage = command.render_usage().to_string();
            let names = command.get_positionals().filter(|arg| !arg.is_hide_set());
            let names =
                names.map(|arg| arg.get_value_names().map_or("", |names| names[0].as_str()));
            let positions: Vec<usize> = names.filter_map(|name| usage.find(name)).collect();
            assert!(positions.is_sorted(), "{path}: {usage}");
        });
    }

    #[test]
    fn zero_and_empty_values_are_refused_or_taken_literally() {
        let check = |line: &str| {
            let words = line.split(' ').map(|word| if word == "''" { "" } else { word });
            let matches = command_line()
                .try_get_matches_from(words)
                .unwrap_or_else(|error| panic!("{line}: {error}"));
            arguments::check_values(&command_line(), &matches).map_err(|failure| failure.message)
        };
        for (line, reason) in [
            ("tenure queue put q x --ttl 0", "--ttl must be greater than 0"),
            ("tenure queue put q x --ttl 0ms", "--ttl must be greater than 0"),
            ("tenure queue put q x --key ''", "--key is empty"),
            ("tenure queue put '' x", "QUEUE is empty"),
            ("tenure queue redrive q --group ''", "--group is empty"),
            ("tenure reserve p 0", "QUANTITY must be greater than 0"),
            ("tenure session delete 7 --token 0", "--token must be greater than 0"),
            ("tenure role grant r read keys --prefix ''", "--prefix is empty"),
            ("tenure once '' true", "KEY is empty"),
            ("tenure get a --limit 0", "--limit must be greater than 0"),
            ("tenure --command-timeout 0 get a", "--command-timeout must be greater than 0"),
            ("tenure get a --command-timeout 0", "--command-timeout must be greater than 0"),
            ("tenure serve --max-txn-ops 0", "--max-txn-ops must be greater than 0"),
        ] {
            assert_eq!(check(line), Err(reason.to_owned()), "{line}");
        }
        for line in [
            "tenure lock l --wait 0 true",
            "tenure queue work q --timeout 0 true",
            "tenure put a ''",
            "tenure put a 0 --if-version 0",
            "tenure get '' --prefix",
            "tenure kv list ''",
            "tenure counter add c 0",
            "tenure queue configure q --jobs-max 0 --retention 0",
            "tenure service run s --grpc -- true",
            "tenure pool create p 0",
            "tenure once k --wait 0 true",
            "tenure --namespace= get a",
            "tenure lock l sh -c ''",
        ] {
            assert_eq!(check(line), Ok(()), "{line}");
        }
    }

    #[test]
    fn every_command_is_tested_in_every_format() {
        let script = include_str!("../tests/it/formats.txt");
        // The commands that this script cannot test: they need another member, a file, users, a
        // database, a stopped job or a ZooKeeper client, or never exit.
        let elsewhere = [
            "check",
            "member",
            "backup",
            "restore",
            "migrate",
            "store claim",
            "service watch",
            "access enable",
            "access disable",
            "znode get",
            "context get",
            "job continue",
        ];
        let mut open = vec![(String::new(), command_line())];
        while let Some((path, command)) = open.pop() {
            for inner in command.get_subcommands() {
                open.push((
                    format!("{path} {}", inner.get_name()).trim().to_owned(),
                    inner.clone(),
                ));
            }
            let prints = command.get_arguments().any(|arg| arg.get_id() == "output");
            let is_tried = script.lines().any(|line| line.starts_with(&path));
            assert!(
                !prints || is_tried || elsewhere.iter().any(|other| path.starts_with(other)),
                "{path}"
            );
        }
    }

    #[test]
    fn a_frequent_command_has_the_arguments_of_its_full_definition() {
        let parts = |command: &clap::Command| {
            let arguments = Vec::from_iter(command.get_arguments());
            let verbs = Vec::from_iter(command.get_subcommands());
            let aliases = Vec::from_iter(command.get_all_aliases());
            format!("{arguments:?} {verbs:?} {aliases:?} {}", command.is_subcommand_required_set())
        };
        let full = Cli::command();

        for (name, _) in FREQUENT_COMMANDS {
            let expected = parts(full.find_subcommand(name).unwrap());
            assert!(parts(&frequent_command(name).unwrap()) == expected, "{name}");
        }
    }
}
