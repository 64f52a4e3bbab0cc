//! `tenure lock NAME -- command`: runs a command only while it holds a lock. `tenure elect NAME --
//! command`: runs a command as the only leader.
//!
//! An election is a lock whose holder publishes a value, so `elect` is `lock` with other defaults:
//! it waits without a limit, and without a command it shows the leader.
//!
//! The command starts when the lock is granted, and finds the fencing token in its environment. It
//! is stopped when the lock is lost or this program ends; `supervise` explains how. After a freeze
//! of the machine it may still run for a moment. So writes should carry the token: `tenure put
//! KEY VALUE --require-lock NAME:TOKEN`.

use std::convert::Infallible;
use std::ffi::OsString;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use clap::builder::TypedValueParser;
use clap::{Args, Subcommand};
use rustix::process::Signal;
use tenure_client::{Acquire, Client, Code, Error, LockGuard, Session, retry_until_response};
use tenure_wire::tenure::v1;
use tokio::time::timeout;

use crate::arguments::verbs::verb_as_name_hint;
use crate::arguments::zero::ZeroIsAValue;
use crate::commands::watch::watch_object;
use crate::common::{BuilderExt as _, duration, hostname, lease, one_of, operands, text_or_bytes};
use crate::connection::{CommonArgs, command_prefix, fence};
use crate::error::{CommandResult, Failure, exit};
use crate::output::waiting::{WaitStatus, describe_owner, with_wait_status};
use crate::output::{
    ListArgs, format_duration, format_duration_ms, preview, print_extra_table, show, single_line,
};
use crate::supervise::{self, CommandExit, LeaseStatus, Leftovers, Signals};

/// How long to wait for a server to release the lock or the session after the command.
pub(crate) const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);
/// The shorter release timeout after a signal, when a person may be waiting.
const RELEASE_TIMEOUT_AFTER_SIGNAL: Duration = Duration::from_millis(600);
/// How long to wait for a server to end the session. By then the lock is usually already released.
const SESSION_END_TIMEOUT: Duration = Duration::from_millis(300);

/// Run a command while holding a lock; the short flags are those of flock(1)
#[derive(Debug, Args)]
#[command(
    args_conflicts_with_subcommands = true,
    subcommand_negates_reqs = true,
    override_usage = "tenure lock [OPTIONS] NAME COMMAND [ARGS]...\n       tenure lock \
        list|get|release|resize ...",
    after_help = format!("Examples:
  tenure lock nightly-report --wait 5m ./report.sh
  tenure lock gpu --permits 1 --of 4 ./train.sh   $TENURE_SLOTS says which
  tenure lock get nightly-report                  holder, waiters and history
  tenure lock list                                the locks that are held
  tenure lock -w 5m -- release ./release.sh       a lock named like a verb

Exit code: the command's own, or 128 + the signal that ended it; 1 (-E) another holds the lock; \
76 (--lost-code) the lock was lost while the command ran; 69 no server; 64 invalid arguments; \
126, 127 the command cannot be started.

Once the lock is lost, Tenure's own commands below it start nothing, unless they have --no-fence.

The command gets the variables TENURE_LOCK, TENURE_TOKEN, TENURE_ISSUER, TENURE_SLOTS, \
TENURE_SESSION, TENURE_DEADLINE_MS, TENURE_FENCE and TENURE_ENDPOINTS. For scripts written for etcd or Consul \
it also has ETCD_LOCK_KEY, ETCD_LOCK_REV and CONSUL_LOCK_HELD.

{}", supervise::SUPERVISION_HELP)
)]
pub(crate) struct LockArgs {
    #[command(subcommand)]
    verb: Option<LockCommand>,
    /// Name of the lock
    #[arg(required = true, add = ZeroIsAValue)]
    name: Option<String>,
    /// Wait at most this long for the lock, or `forever`, which also outlasts any outage
    #[arg(long, short = 'w', visible_alias = "timeout", conflicts_with = "nonblock")]
    #[arg(
        default_value = "30s",
        value_name = "DURATION",
        value_parser = wait_limit,
        add = ZeroIsAValue
    )]
    wait: Duration,
    #[command(flatten)]
    hold: HoldArgs,
    /// Hold it together with other readers
    #[arg(long, short = 's', conflicts_with = "exclusive")]
    shared: bool,
    /// Take this many of its permits (needs --of)
    #[arg(long, value_name = "K", requires = "of", conflicts_with_all = ["shared", "exclusive"])]
    permits: Option<u32>,
    /// Number of permits that the lock has; the first caller sets it
    #[arg(long, value_name = "N", requires = "permits")]
    of: Option<u32>,
    /// Waiters with a higher priority get the lock first
    #[arg(
        long,
        value_name = "NUMBER",
        default_value_t = 0,
        allow_negative_numbers = true,
        hide_default_value = true
    )]
    priority: i32,
    /// Name of the owner, shown to people and used to detect deadlocks [default: this process]
    #[arg(long, value_name = "NAME")]
    owner: Option<String>,
    /// After a loss, only the same --owner can take the lock for this long, at most 60s
    #[arg(long, value_name = "DURATION", value_parser = duration, add = ZeroIsAValue)]
    lock_delay: Option<Duration>,
    /// Keep the lock at least this long, even if the command ends sooner
    #[arg(long, value_name = "DURATION", value_parser = duration, add = ZeroIsAValue)]
    min_hold: Option<Duration>,
    /// Hold it alone; this is the default
    #[arg(long, short = 'x')]
    exclusive: bool,
    /// Release the lock when the command ends, even if processes it started still run
    #[arg(long, short = 'o')]
    close: bool,
    /// The command and its arguments, including all flags after it
    #[arg(trailing_var_arg = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

#[derive(Debug, Subcommand)]
enum LockCommand {
    #[command(flatten)]
    Shared(LockVerb),
    /// Change the number of permits of a lock
    Resize { name: String, permits: u32 },
}

/// The verbs of both `lock` and `elect`.
#[derive(Debug, Subcommand)]
enum LockVerb {
    /// List the locks and elections that have a holder, including those of etcd, ZooKeeper and
    /// Consul clients
    List(ListArgs),
    /// Show the holders, the waiters and the history
    Get { name: String },
    /// Take it away from its holder, by force
    #[command(visible_alias = "delete")]
    Release {
        name: String,
        /// Token of the grant to take away; without it, the holder and its token are only shown
        #[arg(long, value_name = "N")]
        token: Option<u64>,
        /// Why it is taken away; `get` shows it
        #[arg(
            long,
            default_value = "no reason was given",
            hide_default_value = true,
            value_name = "TEXT"
        )]
        reason: String,
    },
}

/// How a command runs while it holds a lock.
#[derive(Debug, Args)]
struct HoldArgs {
    /// How long it stays held after the last renewal
    #[arg(long, default_value = "15s", value_name = "DURATION", value_parser = lease)]
    ttl: Duration,
    /// Do not wait: fail immediately if another client holds it
    #[arg(long, short = 'n', visible_alias = "nb")]
    nonblock: bool,
    /// Exit code if another client holds it
    #[arg(long, short = 'E', value_name = "CODE", default_value_t = exit::FAILURE)]
    conflict_exit_code: u8,
    /// Exit code if it was lost while the command ran
    #[arg(
        long,
        visible_alias = "lost-exit-code",
        value_name = "CODE",
        default_value_t = exit::LOST
    )]
    lost_code: u8,
    /// The signal that asks the command to stop
    #[arg(long, value_parser = signal(), default_value = "term", value_name = "SIGNAL")]
    warn_signal: Signal,
    /// If the lock cannot be renewed, warn the command this long before the deadline [default: a
    /// tenth of the ttl, 200ms to 10s]
    #[arg(long, value_name = "DURATION", value_parser = duration, add = ZeroIsAValue)]
    grace: Option<Duration>,
}

impl HoldArgs {
    fn check(&self) -> Result<(), Failure> {
        if self.ttl < Duration::from_secs(1) {
            return Err(Failure::usage(
                "--ttl must be at least 1s: a short pause of the machine would lose the lock",
            ));
        }
        if self.grace.is_some_and(|grace| grace > self.ttl / 2) {
            return Err(Failure::usage("--grace must be at most half of --ttl")
                .hint("if the command needs more time to stop, raise --ttl"));
        }
        Ok(())
    }
}

/// Parses the name of a signal.
pub(crate) fn signal() -> impl TypedValueParser<Value = Signal> {
    one_of([
        ("term", "end", Signal::TERM),
        ("int", "interrupt, as Ctrl-C", Signal::INT),
        ("hup", "often: reload the settings", Signal::HUP),
        ("quit", "end, with a core dump", Signal::QUIT),
        ("usr1", "the command's own", Signal::USR1),
        ("usr2", "the command's own", Signal::USR2),
    ])
}

impl LockArgs {
    fn name(&self) -> &str {
        self.name.as_deref().unwrap_or_default()
    }

    fn check(&self) -> Result<(), Failure> {
        let name = self.name();
        if let (Some(permits), Some(of)) = (self.permits, self.of)
            && !(1..=of.min(10_000)).contains(&permits)
        {
            return Err(Failure::usage("--permits must be 1 to --of, and --of at most 10,000"));
        }
        if self.lock_delay.is_some_and(|delay| delay > Duration::from_secs(60)) {
            return Err(Failure::usage("--lock-delay must be at most 60s"));
        }

        if self.command.is_empty() {
            return Err(Failure::usage(format!("no command to run while `{name}` is held")).hint(
                format!("`{} lock get {}` shows who holds it", command_prefix(), operands([name])),
            ));
        }
        if name.is_empty() || name.len() > 1_024 {
            return Err(Failure::usage("lock names must be 1 to 1,024 bytes long"));
        }
        Ok(())
    }

    fn acquire<'a>(&self, session: &'a Session) -> Acquire<'a> {
        let acquire = session.lock(self.name()).priority(self.priority);
        acquire
            .set_if(self.shared, |acquire| acquire.shared())
            .with(self.permits.zip(self.of), |acquire, (permits, of)| acquire.permits(permits, of))
            .with(&self.owner, |acquire, owner| acquire.owner(owner))
            .with(self.lock_delay, |acquire, delay| acquire.lock_delay(delay))
            .with(self.min_hold, |acquire, least| acquire.min_hold(least))
    }
}

pub(crate) async fn run(common: &CommonArgs, mut args: LockArgs) -> CommandResult {
    match args.verb.take() {
        Some(LockCommand::Shared(verb)) => return run_verb(&common.client()?, "lock", verb).await,
        Some(LockCommand::Resize { name, permits }) => {
            return resize(&common.client()?, &name, permits).await;
        }
        None => {}
    }
    args.check()?;
    let locked = LockedCommand {
        name: args.name(),
        hold: &args.hold,
        wait: Some(args.wait).filter(|wait| *wait != Duration::MAX),
        leftovers: if args.close { Leftovers::Leave } else { Leftovers::Await },
        yields: false,
        is_election: false,
        command: &args.command,
    };
    locked.run(common, |session| args.acquire(session)).await
}

/// Run a command as the only leader, or show who leads
#[derive(Debug, Args)]
#[command(
    args_conflicts_with_subcommands = true,
    subcommand_negates_reqs = true,
    override_usage = "tenure elect [OPTIONS] NAME COMMAND [ARGS]...\n       tenure elect NAME \
        [--watch]\n       tenure elect list|get|release ...",
    after_help = format!("Examples:
  tenure elect scheduler --value $(hostname):8080 ./scheduler
  tenure elect scheduler   shows the leader, and who would be next

An election is a lock with a value: `tenure elect list` lists both. Once it is lost, Tenure's own \
commands below it start nothing, unless they have --no-fence. To use a verb as a name, put the \
flags first, then `--`.

Exit code: the command's own, or 128 + the signal that ended it; 1 (-E) there is another leader, \
and the wait is over; 76 (--lost-code) the lock was lost while the command ran; 69 no server, \
with --wait or -n; 64 invalid arguments; 126, 127 the command cannot be started.

The command gets the variables TENURE_LOCK, TENURE_TOKEN, TENURE_ISSUER, TENURE_SESSION, \
TENURE_DEADLINE_MS, TENURE_FENCE and TENURE_ENDPOINTS.

{}", supervise::SUPERVISION_HELP)
)]
pub(crate) struct ElectArgs {
    #[command(subcommand)]
    verb: Option<LockVerb>,
    #[arg(required = true)]
    name: Option<String>,
    /// Value that the leader publishes, such as its address
    #[arg(long, default_value = "", hide_default_value = true, add = ZeroIsAValue)]
    value: String,
    /// Waiters with a higher priority are elected first
    #[arg(
        long,
        default_value_t = 0,
        allow_negative_numbers = true,
        hide_default_value = true,
        value_name = "N"
    )]
    priority: i32,
    /// Wait at most this long to be elected [default: no limit]
    #[arg(
        long,
        short = 'w',
        value_name = "DURATION",
        value_parser = duration,
        conflicts_with = "nonblock",
        add = ZeroIsAValue
    )]
    wait: Option<Duration>,
    #[command(flatten)]
    hold: HoldArgs,
    /// Ask the command to stop when a waiter has a higher priority
    #[arg(long = "yield")]
    yields: bool,
    /// Print each change of the leader and its value
    #[arg(long, conflicts_with = "command")]
    watch: bool,
    /// The command and its arguments, including all flags after it
    #[arg(trailing_var_arg = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

pub(crate) async fn elect(common: &CommonArgs, args: ElectArgs) -> CommandResult {
    if let Some(verb) = args.verb {
        return run_verb(&common.client()?, "elect", verb).await;
    }
    let name = args.name.as_deref().unwrap_or_default();
    if args.watch {
        return watch_object(common, "lock", name).await;
    }
    if args.command.is_empty() {
        return show_lock(&common.client()?, name).await;
    }

    let locked = LockedCommand {
        name,
        hold: &args.hold,
        wait: args.wait,
        leftovers: Leftovers::End,
        yields: args.yields,
        is_election: true,
        command: &args.command,
    };
    locked
        .run(common, |session| {
            session.lock(name).campaign().value(args.value.clone()).priority(args.priority)
        })
        .await
}

/// The program of a command line, for display to users on other machines. Its arguments may be
/// secret.
fn program_name(command: &[OsString]) -> String {
    // A command line in quotes is one argument.
    let first = command.first().map(|first| first.to_string_lossy()).unwrap_or_default();
    let program = first.split_whitespace().next().map(std::path::Path::new);
    let program = program.and_then(std::path::Path::file_name);
    program.unwrap_or_default().to_string_lossy().chars().take(120).collect()
}

/// Releases the lock after the command. Fails if it was lost before the command ended.
async fn release_after_command(
    common: &CommonArgs,
    guard: LockGuard,
    lost_code: u8,
    ended: CommandExit,
) -> CommandResult {
    let label = format!("lock `{}` (token {})", guard.name(), guard.token());
    let lost = |when: &str, reason: &dyn fmt::Display, hint: &str| {
        Err(Failure::new(lost_code, format!("{label} was lost {when}: {reason}")).hint(hint))
    };

    if let Some(reason) = &ended.stopped {
        let hint = "the command was stopped. The next owner has a higher token: writes that carry \
            the old one are refused";
        return lost("while the command ran", reason, hint);
    }

    let release_timeout = if ended.is_interrupted || ended.was_killed() {
        RELEASE_TIMEOUT_AFTER_SIGNAL
    } else {
        RELEASE_TIMEOUT
    };
    // A refused release shows that the lock was already gone. Other failures only delay the next
    // holder.
    match timeout(common.scale_timeout(release_timeout), guard.release()).await {
        Ok(Ok(())) => {}
        Ok(Err(error))
            if matches!(error, Error::Lost(_))
                || matches!(error.code(), Some(Code::Fenced | Code::SessionExpired)) =>
        {
            let hint = "another holder may have run at the same time: check its writes, and fence \
                writes with the token";
            return lost("before the command ended", &error, hint);
        }
        Ok(Err(error)) => {
            err!("warning: {label} was not released ({error}); it will expire after its TTL")
        }
        Err(_) => {
            err!("warning: {label} was not released (no response); it will expire after its TTL")
        }
    }
    ended.exit_result()
}

// ---- Holding a lock ----

/// A command that runs while it holds a lock.
struct LockedCommand<'a> {
    name: &'a str,
    hold: &'a HoldArgs,
    /// How long to wait for the lock. `None` means no limit.
    wait: Option<Duration>,
    leftovers: Leftovers,
    /// Ask the command to stop when a waiter has a higher priority.
    yields: bool,
    is_election: bool,
    command: &'a [OsString],
}

impl LockedCommand<'_> {
    /// Runs the command under a session that ends when the command does. The session's metadata
    /// shows other waiters the host, the process and the command.
    async fn run(
        &self,
        common: &CommonArgs,
        acquire: impl for<'s> Fn(&'s Session) -> Acquire<'s>,
    ) -> CommandResult {
        self.hold.check()?;
        let mut signals = Signals::catch()?;

        let client = common.client()?;
        let mut session = if self.has_no_limit() {
            signals.or_terminate(self.await_session(&client)).await??
        } else {
            self.create_session(&client).await?
        };

        let mut crash_reason = None;
        let work = async {
            let guard = signals.or_terminate(self.take(&mut session, acquire)).await??;
            self.run_under(common, guard, &mut signals, &mut crash_reason).await
        };
        let result = work.await;

        // If this request is lost, the session expires after its TTL.
        let _ = timeout(common.scale_timeout(SESSION_END_TIMEOUT), session.end()).await;

        if let Some(reason) = crash_reason {
            let crash = v1::CrashReportRequest {
                kind: "election".to_owned(),
                name: self.name.to_owned(),
                process: program_name(self.command),
                reason,
                ..Default::default()
            };
            supervise::crash::report(common, &client, crash).await;
        }
        result
    }

    fn has_no_limit(&self) -> bool {
        self.wait.is_none() && !self.hold.nonblock
    }

    async fn create_session(&self, client: &Client) -> Result<Session, Error> {
        // The name of a lock may be longer than that of a session.
        let name = &self.name[..self.name.floor_char_boundary(200)];
        client
            .session()
            .ttl(self.hold.ttl)
            .name(format!("tenure lock {name}"))
            .metadata("command", program_name(self.command))
            .metadata("host", hostname())
            .metadata("pid", std::process::id().to_string())
            .metadata("user", login_name())
            .await
    }

    /// Acquires the lock, waiting as long as the flags allow. A wait without a limit outlasts any
    /// outage, and replaces `session` whenever that is lost.
    async fn take(
        &self,
        session: &mut Session,
        acquire: impl for<'s> Fn(&'s Session) -> Acquire<'s>,
    ) -> Result<LockGuard, Failure> {
        let client = session.client().clone();

        let error = loop {
            match self.wait_for_lock(acquire(session), session).await {
                Ok(guard) => return Ok(guard),
                Err(error) if self.has_no_limit() && is_session_lost(&error) => {
                    err!("warning: the wait for lock `{}` begins again: {error}", self.name);
                    *session = self.await_session(&client).await?;
                }
                Err(error) => break error,
            }
        };

        if matches!(error.code(), Some(Code::Held | Code::TimeoutWaiting)) {
            return Err(self.held_failure(&client, &error).await);
        }

        // If the refusal says that the lock is a semaphore, suggest the matching flags.
        let of = error
            .problem()
            .and_then(|problem| problem.number("permits"))
            .filter(|permits| *permits > 0);
        let hint = of.map(|of| format!("--permits 1 --of {of} takes one of its permits"));
        Err(Failure::from(error).hint_if(hint))
    }

    /// Creates a session as soon as a server responds.
    async fn await_session(&self, client: &Client) -> Result<Session, Error> {
        loop {
            match retry_until_response(|| self.create_session(client)).await {
                // The outage has used up the new session's TTL.
                Err(error) if is_session_lost(&error) => {}
                created => return created,
            }
        }
    }

    /// Makes one request for the lock, and shows what it waits for.
    async fn wait_for_lock(
        &self,
        acquire: Acquire<'_>,
        session: &Session,
    ) -> Result<LockGuard, Error> {
        let acquire = match self.wait {
            // Send the request without a wait time: the server then responds immediately, so the
            // client can quickly fail over to another member.
            _ if self.hold.nonblock => acquire,
            Some(wait) if wait.is_zero() => acquire,
            Some(wait) => acquire.wait(wait),
            None => acquire.wait_for_ever(),
        };

        let label = format!("lock `{}`", self.name);
        let status = || wait_status(session.client(), self.name, session.id());
        with_wait_status(&label, async { acquire.await }, status).await
    }

    async fn held_failure(&self, client: &Client, error: &Error) -> Failure {
        let name = self.name;
        let wait = if self.hold.nonblock {
            "to wait for it, use --wait 30s"
        } else {
            "to wait longer, raise --wait"
        };
        let now = client.lock_info(name).await.ok();
        let message = match (now.as_ref().and_then(describe_holders), self.wait) {
            (Some((owner_text, _)), Some(wait)) if !self.hold.nonblock => {
                format!("lock `{name}` was not free within {}: {owner_text}", format_duration(wait))
            }
            (Some((owner_text, _)), _) if now.as_ref().and_then(holder).is_none() => {
                format!("lock `{name}` is {owner_text}")
            }
            (Some((owner_text, held_ms)), _) => {
                format!("lock `{name}` has been {owner_text} for {}", format_duration_ms(held_ms))
            }
            // No holder can be reported, because the lock has just been released.
            (None, _) => error.to_string(),
        };
        let hint =
            format!("see `{} lock get {}` for details; {wait}", command_prefix(), operands([name]));
        Failure::new(self.hold.conflict_exit_code, message).hint(hint)
    }

    /// Runs the command with the grant in its environment, stops it if the lock is lost, and
    /// releases the lock afterwards.
    async fn run_under(
        &self,
        common: &CommonArgs,
        guard: LockGuard,
        signals: &mut Signals,
        crash_reason: &mut Option<String>,
    ) -> CommandResult {
        let guard = Arc::new(guard);
        let name = guard.name();
        let held = Arc::clone(&guard);
        let locks = common.inherited_locks()?.into_iter().chain(guard.to_inherited());
        let mut command = supervise::Command::new(common, self.command)
            .env(fence::VARIABLE, fence::encode(locks))
            .env("TENURE_LOCK", name)
            .token(supervise::Grant::Lock, guard.token(), guard.session().client())
            .env("TENURE_SLOTS", slots(guard.slots()))
            .env("TENURE_SESSION", guard.session().id().to_string())
            .env("TENURE_DEADLINE_MS", guard.deadline().unix_ms().to_string())
            .env("ETCD_LOCK_KEY", name)
            .env("ETCD_LOCK_REV", guard.token().to_string())
            .env("CONSUL_LOCK_HELD", "true")
            .with_lease(move || LeaseStatus::of(held.check(), held.deadline()));
        command.grace = self.hold.grace;
        command.warning = self.hold.warn_signal;
        command.leftovers = self.leftovers;

        // Yielding only asks the command to stop. The lock is held until it does.
        let yielding = async {
            guard.should_yield().await;
            supervise::print_nonblocking(
                "a waiter has a higher priority: asking the command to stop".to_owned(),
            );
            supervise::forward_signal(self.hold.warn_signal);
            std::future::pending::<Infallible>().await
        };
        let ended = tokio::select! {
            // Poll the command first, because its first poll opens the socket through which signals
            // are forwarded to it.
            biased;
            ended = signals.forward_during(command.run()) => ended,
            never = yielding, if self.yields => match never {},
        };

        *crash_reason = supervise::crash::reason(&ended).filter(|_| self.is_election);

        let guard =
            Arc::into_inner(guard).expect("the supervisor of the command has ended with it");
        release_after_command(common, guard, self.hold.lost_code, ended?).await
    }
}

/// Parses a duration, or `forever` as [`Duration::MAX`].
fn wait_limit(text: &str) -> Result<Duration, tenure_client::units::ParseError> {
    if text == "forever" { Ok(Duration::MAX) } else { duration(text) }
}

fn is_session_lost(error: &Error) -> bool {
    matches!(error, Error::Lost(_)) || error.code() == Some(Code::SessionExpired)
}

/// The holder of a lock, and the position of this session in its queue.
async fn wait_status(client: &Client, name: &str, session: u64) -> Option<WaitStatus> {
    let info = client.lock_info(name).await.ok()?;
    let position =
        info.waiters.iter().find(|waiter| waiter.session == session).map(|waiter| waiter.position);
    // The request has not reached the lock's wait queue yet. Print nothing, because a status line
    // without the queue position would remain in logs.
    if position.is_none() && info.waiters.len() as u64 == info.waiter_count {
        return None;
    }
    let position = position.map_or_else(String::new, |position| {
        format!("; position {position} of {}", info.waiter_count)
    });
    let (holder, held_ms) = describe_holders(&info)?;
    Some(WaitStatus { holder, since: Some(Duration::from_millis(held_ms)), detail: position })
}

/// A short description of the holder, and how many milliseconds it has held the lock.
fn describe_holders(info: &v1::Lock) -> Option<(String, u64)> {
    let first = info.holders.first()?;
    let owner_text = describe_owner(&first.metadata, &first.session_name, first.session);
    let holders = match first.delay_remaining_ms {
        0 => format!("held by {owner_text}{}", and_others(info)),
        kept => {
            format!("lost by {owner_text}, and kept from others for {}", format_duration_ms(kept))
        }
    };
    Some((holders, first.held_ms))
}

/// The first holder that has not lost the lock.
fn holder(info: &v1::Lock) -> Option<&v1::LockHolder> {
    info.holders.iter().find(|holder| holder.delay_remaining_ms == 0)
}

fn and_others(info: &v1::Lock) -> String {
    if info.holder_count > 1 {
        format!(" and {} more", info.holder_count - 1)
    } else {
        String::new()
    }
}

// ---- Showing and changing locks ----

/// Runs a subcommand that `lock` and `elect` share. `command` is `lock` or `elect`, and is used in
/// hints.
async fn run_verb(client: &Client, command: &str, verb: LockVerb) -> CommandResult {
    match verb {
        LockVerb::List(ListArgs { prefix, limit }) => {
            let headings = "LOCK, TOKEN, HELD, WAITING, PROTOCOL, HOLDER";
            list!(client, LockListRequest { prefix: prefix } => locks, limit, headings, row)
        }
        LockVerb::Get { name } => show_lock(client, &name).await,
        LockVerb::Release { name, token: None, .. } => refuse_release(client, command, name).await,
        LockVerb::Release { name, token: Some(token), reason } => {
            force_release(client, name, token, reason).await
        }
    }
}

/// Refuses a release without a token, and suggests the full command. The holder may still be
/// working, so the user must identify the grant.
async fn refuse_release(client: &Client, command: &str, name: String) -> CommandResult {
    let info = client.lock_info(&name).await?;
    if info.holders.is_empty() {
        refuse_other_protocols(client, &name).await?;
    }
    let Some(((holders, _), first)) = describe_holders(&info).zip(info.holders.first()) else {
        // Fail, because the user may have meant to run the command `name` under a lock
        // called "release".
        let free = Failure::new(exit::NOT_FOUND, format!("lock `{name}` is not held"));
        return Err(free.hint(verb_as_name_hint(command, "release")));
    };

    let release = format!(
        "{} {command} release --token {} {}",
        command_prefix(),
        first.token,
        operands([&name])
    );
    Err(Failure::usage(format!("lock `{name}` is {holders}, and was not released"))
        .hint(format!("it is released when its command ends; `{release}` takes it away by force")))
}

/// Takes the lock away from the holder that has `token`.
async fn force_release(client: &Client, name: String, token: u64, reason: String) -> CommandResult {
    let request = v1::LockForceReleaseRequest {
        name: name.clone(),
        expected_token: token,
        reason,
        ..Default::default()
    };
    let reply = client.change(request).await;

    if matches!(reply, Err(tenure_client::Error::Refused(_))) {
        refuse_other_protocols(client, &name).await?;
    }
    let reply = reply.map_err(|error| {
        let hint = format!(
            "`{} lock get {}` shows the holder and its token",
            command_prefix(),
            operands([&name])
        );
        let is_wrong_token = error.code() == Some(Code::Fenced);
        Failure::from(error).hint_if(is_wrong_token.then_some(hint))
    })?;

    show::<v1::LockForceReleaseReply>(&name, || {
        out!("took lock `{name}` away from {} under token {token}", reply.taken);
    })
}

async fn resize(client: &Client, name: &str, permits: u32) -> CommandResult {
    let request =
        v1::LockResizeRequest { name: name.to_owned(), of: permits, ..Default::default() };
    let before = client.change(request).await?.before;
    show::<v1::LockResizeReply>(name, || {
        out!("lock `{name}` now has {permits} permits (was {before})")
    })
}

/// The locks of this name that etcd, ZooKeeper or Consul clients hold.
async fn of_other_protocols(
    client: &Client,
    name: &str,
) -> Result<Vec<v1::Lock>, tenure_client::Error> {
    let mut locks = client
        .read(v1::LockListRequest { name: name.to_owned(), ..Default::default() })
        .await?
        .locks;
    locks.retain(|lock| lock.name == name && lock.protocol() != v1::LockProtocol::Tenure);
    Ok(locks)
}

/// Explains how to release a lock of another protocol, if there is one with this name.
async fn refuse_other_protocols(client: &Client, name: &str) -> Result<(), Failure> {
    let others = of_other_protocols(client, name).await.unwrap_or_default();
    let Some((lock, holder)) = others.first().and_then(|lock| Some((lock, lock.holders.first()?)))
    else {
        return Ok(());
    };
    let reason = format!(
        "lock `{name}` was taken through the {} protocol, and was not released",
        protocol(lock)
    );
    let end = format!("{} session end {}", command_prefix(), holder.session);
    Err(Failure::usage(reason)
        .hint(format!("`{end}` ends the holder's session, with everything that it owns")))
}

async fn show_lock(client: &Client, name: &str) -> CommandResult {
    let native = client.lock_info(name).await;
    let others = of_other_protocols(client, name).await.unwrap_or_default();
    let Some(first) = others.first() else {
        let native = native?;
        return show::<v1::LockGetReply>(name, || print_lock(&native));
    };

    let native = native.ok().filter(|lock| !lock.holders.is_empty());
    let reply =
        v1::LockGetReply { lock: Some(native.as_ref().unwrap_or(first).clone()), header: None };
    let document =
        crate::output::value_of::<v1::LockGetReply>(&[prost::Message::encode_to_vec(&reply)])?;
    crate::output::show_document(name, document, || {
        native.iter().chain(&others).for_each(print_lock)
    })
}

fn protocol(info: &v1::Lock) -> String {
    info.protocol().as_str_name().to_lowercase()
}

fn row(info: &v1::Lock) -> Vec<String> {
    match holder(info) {
        None => {
            let delay = info.holders.first().map(|former| {
                format!(
                    "no one: in its delay for {}",
                    format_duration_ms(former.delay_remaining_ms)
                )
            });
            let token = info.holders.first().map(|former| former.token.to_string());
            let [token, delay] = [token, delay].map(|text| text.unwrap_or_else(|| "-".to_owned()));
            row![info.name, token, "-", info.waiter_count, protocol(info), delay]
        }
        Some(first) => {
            let owner_text = describe_owner(&first.metadata, &first.session_name, first.session)
                + &and_others(info);
            row![
                info.name,
                first.token,
                format_duration_ms(first.held_ms),
                info.waiter_count,
                protocol(info),
                owner_text
            ]
        }
    }
}

fn election_summary(info: &v1::Lock) -> String {
    let leader = if info.holder_count > 0 { "has a leader" } else { "has no leader" };
    let standbys = match info.waiter_count {
        0 => "no standby".to_owned(),
        1 => "1 standby".to_owned(),
        count => format!("{count} standbys"),
    };
    format!("election `{}` {leader} and {standbys}", single_line(&info.name))
}

fn lock_summary(info: &v1::Lock) -> String {
    // Only a semaphore has permits.
    let free = match info.permits {
        0 => String::new(),
        all => format!(", {} of {all} permits free", info.permits_free),
    };
    let held = match info.holder_count {
        _ if holder(info).is_none() && !info.holders.is_empty() => "in its delay".to_owned(),
        0 => "free".to_owned(),
        1 => "1 holder".to_owned(),
        holders => format!("{holders} holders"),
    };
    let protocol_note = if info.protocol() == v1::LockProtocol::Tenure {
        String::new()
    } else {
        format!(" ({})", protocol(info))
    };
    let waiting = match info.protocol() {
        v1::LockProtocol::Consul => "waiters unknown".to_owned(),
        _ => format!("{} waiting", info.waiter_count),
    };
    format!("lock `{}`{protocol_note}: {held}{free}, {waiting}", single_line(&info.name))
}

/// Prints a summary of a lock, and then tables of its holders, waiters and recent events.
fn print_lock(info: &v1::Lock) {
    out!("{}", if info.election { election_summary(info) } else { lock_summary(info) });

    let value = holder(info).map(|holder| text_or_bytes(&holder.value, &holder.value_bytes));
    if let Some(value) = value
        && !value.is_empty()
    {
        out!("value: {}", preview(value));
    }
    if info.should_yield {
        out!("the holder should yield: a waiter has a higher priority");
    }

    print_holders(info);
    print_waiters(info);
    print_events(info);
}

fn print_holders(info: &v1::Lock) {
    let holders = info.holders.iter().map(|holder| {
        let held = if holder.delay_remaining_ms == 0 {
            format_duration_ms(holder.held_ms)
        } else {
            format!("kept {}", format_duration_ms(holder.delay_remaining_ms))
        };
        row![
            holder.token,
            held,
            format_duration_ms(holder.remaining_ms),
            mode(holder.mode()),
            slots(&holder.slots),
            holder.session,
            owner(&holder.owner_id),
            describe_owner(&holder.metadata, &holder.session_name, holder.session)
        ]
    });
    print_extra_table("TOKEN, HELD, REMAINING, MODE, SLOTS, SESSION, OWNER, HOLDER", holders);
}

fn print_waiters(info: &v1::Lock) {
    let waiters = info.waiters.iter().map(|waiter| {
        row![
            waiter.position,
            format_duration_ms(waiter.waited_ms),
            mode(waiter.mode()),
            waiter.priority,
            waiter.session,
            owner(&waiter.owner_id),
            describe_owner(&waiter.metadata, &waiter.session_name, waiter.session)
        ]
    });
    print_extra_table("POSITION, WAITED, MODE, PRIORITY, SESSION, OWNER, WAITS", waiters);
}

fn print_events(info: &v1::Lock) {
    let events = info.events.iter().map(|event| {
        let details =
            ["user", "host", "command"].iter().filter_map(|name| event.metadata.get(*name));
        let actor = details.map(String::as_str).collect::<Vec<_>>().join(", ");
        row![
            format_duration_ms(event.ago_ms),
            event.kind,
            event.token,
            event.session,
            owner(&event.owner_id),
            format_duration_ms(event.after_ms),
            actor,
            event.detail
        ]
    });
    print_extra_table("AGO, EVENT, TOKEN, SESSION, OWNER, AFTER, ACTOR, DETAIL", events);
}

/// The user who runs this command, for the history of the lock. Cron only sets `LOGNAME`.
fn login_name() -> String {
    let name = ["SUDO_USER", "USER", "LOGNAME"].iter().find_map(|name| std::env::var(name).ok());
    name.unwrap_or_else(|| format!("uid {}", rustix::process::getuid().as_raw()))
}

fn slots(slots: &[u32]) -> String {
    slots.iter().map(u32::to_string).collect::<Vec<_>>().join(" ")
}

fn mode(mode: v1::LockMode) -> String {
    format!("{mode:?}").to_lowercase()
}

/// Returns an owner id for display. Clients build it from the process name and a random suffix,
/// which is removed here.
fn owner(name: &str) -> &str {
    let is_random =
        |text: &str| text.len() >= 16 && text.chars().all(|c| c.is_ascii_hexdigit() || c == '-');
    match name.rsplit_once('/') {
        Some((process, suffix)) if is_random(suffix) => process,
        _ if is_random(name) => "-",
        _ => name,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_owner_is_displayed_as_its_process() {
        assert_eq!(owner("web-1/412/01c229c90e684dbcb915ab8facd33449"), "web-1/412");
        assert_eq!(owner("6057c30890855c56-01c229c90e684dbcb915ab8facd33449"), "-");
        assert_eq!(owner("team/worker 1"), "team/worker 1");
    }

    #[test]
    fn a_holder_is_named_by_its_program_without_arguments() {
        let command = ["/usr/bin/mysqldump", "-pWm4kq81xTz", "shop"].map(OsString::from);
        assert_eq!(program_name(&command), "mysqldump");
        assert_eq!(program_name(&["mysqldump -pa/b shop".into()]), "mysqldump");
    }
}
