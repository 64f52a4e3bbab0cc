//! Runs a command under a lease: the command is stopped when the lease is lost or this program
//! exits. `lock`, `elect`, `once`, `reserve`, `service run`, `config run` and `queue work` use this
//! module.
//!
//! The supervisor (this program) starts a keeper (this program again), and the keeper starts the
//! command in its own process group. A watchdog thread in the supervisor checks the clock and the
//! lease at least five times a second, and orders the keeper to send signals.
//!
//! A socket connects the supervisor and the keeper. If the supervisor dies, even by SIGKILL, the
//! keeper sees the socket close and kills the command with everything that it has started. The
//! keeper is a subreaper: a process that leaves the group, or whose parent has ended, is still a
//! descendant of the keeper and is found in /proc.
//!
//! What callers can rely on:
//! - Nothing that the command has started outlives the supervisor or the lease, unless the command
//!   ends by itself and [`Leftovers`] lets it continue.
//! - The command is warned before its deadline and killed at the deadline, even if no server
//!   responds. After a freeze of the supervisor, this happens before anything else.
//! - A signal to the supervisor reaches the command once.
//! - If [`Command::run`] returns an error, the command has not run, and the caller can release the
//!   lease.
//! - Output is passed on without delay.
//! - The command gets the terminal when it reads from it, and Ctrl-Z stops both. Only the jobs of a
//!   worker get no terminal, because Ctrl-C there is for the worker.
//!
//! Limits:
//! - After a freeze of the whole machine, the command runs for a moment before it is killed.
//! - Processes of another user (`sudo`, setuid) cannot be killed. Neither can processes that root
//!   has moved below another parent.
//! - If the supervisor and the keeper are killed at the same moment, the command continues.
//! - macOS has no subreapers, so a daemon can escape there: see [`tree`].
//!
//! Because of these limits, writes should carry the fencing token.

pub(crate) mod client_log;
pub(crate) mod crash;
mod forwarding;
mod keeper;
pub(crate) mod protection;
mod pump;
pub(crate) mod signals;
mod socket;
mod tree;
mod watchdog;

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::net::UnixStream;
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::process::{ExitCode, ExitStatus, Stdio};
use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use rustix::process::Signal;
use tenure_client::{BootTime, Client, Error};
use tenure_platform::PLATFORM;

use self::forwarding::signal_exit_code;
use self::keeper::KILL_ALL;
use self::socket::{KeeperSocket, between_spawns};
use self::watchdog::watch;
use crate::connection::CommonArgs;
use crate::error::{CommandResult, Failure, exit};

pub(crate) use self::forwarding::{
    HAS_STOP_SIGNAL, Signals, forward_signal, is_in_background, report_with_retries, signal_reload,
    signals_to_catch,
};
pub(crate) use self::watchdog::shell_hint;

pub(crate) use self::keeper::run_if_keeper;
/// How long the keeper (the helper process that runs the command) may take to kill all processes.
/// After that it is considered stuck and is killed too.
const KILL_TIMEOUT: Duration = Duration::from_secs(2);

/// The help paragraph for every command that runs another program.
pub(crate) const SUPERVISION_HELP: &str = "The command and everything that it starts end with this \
    program, even if it is killed. This does not reach processes of other users (sudo), nor \
    daemons on macOS.";

/// The help paragraph for commands that use [`Leftovers::Finish`].
pub(crate) const BACKGROUND_HELP: &str = "After a success, the work is done only when the \
    processes that the command left in the background have ended too. A daemon with its own \
    session and output keeps running.";

/// A kind of grant (a lock, a job and so on) that has a fencing token. Each kind has its own
/// environment variables, so that a nested command cannot pair its token with an outer grant's
/// name. Otherwise the newer token would let a stale lock holder pass a fencing check.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Grant {
    Lock,
    Once,
    Job,
    Reservation,
    Instance,
}

impl Grant {
    pub(crate) const ALL: [Self; 5] =
        [Self::Lock, Self::Once, Self::Job, Self::Reservation, Self::Instance];

    /// Returns the names of the environment variables for the grant's token and for the token's
    /// issuer.
    pub(crate) fn variables(self) -> (&'static str, &'static str) {
        match self {
            Self::Lock => ("TENURE_TOKEN", "TENURE_ISSUER"),
            Self::Once => ("TENURE_ONCE_TOKEN", "TENURE_ONCE_ISSUER"),
            Self::Job => ("TENURE_JOB_TOKEN", "TENURE_JOB_ISSUER"),
            Self::Reservation => ("TENURE_RESERVATION_TOKEN", "TENURE_RESERVATION_ISSUER"),
            Self::Instance => ("TENURE_INSTANCE_TOKEN", "TENURE_INSTANCE_ISSUER"),
        }
    }
}

/// Whether the command may still run.
#[derive(Clone, Debug)]
pub(crate) enum LeaseStatus {
    /// The command may run without a deadline.
    Unlimited,
    /// The command may run until this deadline. A renewal extends the deadline.
    Until(BootTime),
    /// The command should end, for this reason. It is asked to stop, and killed a few seconds
    /// later.
    StopRequested(String),
    /// The command must not run any more, for this reason. It is killed at once.
    Lost(String),
}

impl LeaseStatus {
    /// Derives the status from the client library's local check of a session, a lock guard, a
    /// delivery or an attempt.
    pub(crate) fn of(check: Result<(), Error>, deadline: BootTime) -> Self {
        match check {
            Ok(()) => Self::Until(deadline),
            Err(Error::Lost(reason)) => Self::Lost(reason.to_string()),
            Err(error) => Self::Lost(error.to_string()),
        }
    }
}

/// What happens to processes that the command leaves behind when it ends by itself. After a signal
/// to stop, they are ended in any case.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Leftovers {
    /// Terminate the remaining processes, in any group or session, as systemd does for a service.
    End,
    /// Wait for the processes in the command's group, as flock(1) does. Other processes keep
    /// running.
    Await,
    /// For work that is recorded as done. After a success, wait for the processes in this program's
    /// session, and for those writing to captured output, because a closed pipe would kill them.
    /// Other processes keep running. After a failure, terminate all remaining processes.
    Finish,
    /// Leave all remaining processes running.
    Leave,
}

/// How a command ended.
#[derive(Debug)]
pub(crate) struct CommandExit {
    /// The command's exit status. If a signal to this program ended background work that the
    /// command left behind, the status is that signal instead.
    pub(crate) status: ExitStatus,
    /// Why the command was stopped, if it did not end by itself.
    pub(crate) stopped: Option<String>,
    /// Whether this program has forwarded a termination signal to the command.
    pub(crate) is_interrupted: bool,
}

impl CommandExit {
    /// The command's own exit code, or 128 + the signal that ended it.
    pub(crate) fn code(&self) -> u8 {
        match self.status.code() {
            Some(code) => u8::try_from(code).unwrap_or(exit::FAILURE),
            None => signal_exit_code(self.status.signal().unwrap_or(0)),
        }
    }

    /// Returns the command's exit code as the result of this program.
    pub(crate) fn exit_result(&self) -> CommandResult {
        Ok(ExitCode::from(self.code()))
    }

    /// Whether a signal killed the command, or the program that its shell ran. It is then unknown
    /// how much of the work was done.
    pub(crate) fn was_killed(&self) -> bool {
        was_killed(self.status)
    }
}

fn was_killed(status: ExitStatus) -> bool {
    status.code().is_none_or(|code| (129..=192).contains(&code))
}

type Tap = Box<dyn FnMut(&[u8]) + Send>;

/// A command to be run under supervision.
pub(crate) struct Command {
    words: Vec<OsString>,
    keeper: std::process::Command,
    lease_status: Box<dyn Fn() -> LeaseStatus + Send>,
    /// How long before its deadline the command is warned. The default is a tenth of the lease.
    pub(crate) grace: Option<Duration>,
    /// The signal that asks the command to stop.
    pub(crate) warning: Signal,
    /// Whether the command is moved into the foreground when it reads from the terminal.
    has_terminal: bool,
    pub(crate) leftovers: Leftovers,
    input: Option<Vec<u8>>,
    taps: [Option<Tap>; 2],
}

impl Command {
    /// A command from a program and its arguments. Its environment has the connection flags of this
    /// program, such as TENURE_ENDPOINTS.
    pub(crate) fn new(common: &CommonArgs, words: &[OsString]) -> Self {
        let mut keeper = std::process::Command::new(PLATFORM.current_exe());
        // Give the keeper (the helper process that runs the command) its own process group, so that
        // it survives a SIGKILL to the supervisor's group.
        keeper.arg0(format!("{}{}", keeper::NAME, std::process::id())).process_group(0);
        keeper.envs(common.variables());
        Self {
            words: words.to_vec(),
            keeper,
            lease_status: Box::new(|| LeaseStatus::Unlimited),
            grace: None,
            warning: Signal::TERM,
            has_terminal: true,
            leftovers: Leftovers::End,
            input: None,
            taps: [None, None],
        }
    }

    /// Sets a variable in the command's environment.
    pub(crate) fn env(mut self, name: impl AsRef<OsStr>, value: impl AsRef<OsStr>) -> Self {
        self.keeper.env(name, value);
        self
    }

    /// Removes matching variables from the environment that the command would inherit.
    pub(crate) fn without_env(mut self, is_removed: impl Fn(&str) -> bool) -> Self {
        for (name, _) in
            std::env::vars_os().filter(|(name, _)| name.to_str().is_some_and(&is_removed))
        {
            self.keeper.env_remove(name);
        }
        self
    }

    /// Passes the fencing token to the command. Also passes the token's issuer, because tokens of
    /// two clusters cannot be compared. `client` is the client that got the token.
    pub(crate) fn token(self, grant: Grant, token: u64, client: &Client) -> Self {
        let (token_variable, issuer_variable) = grant.variables();
        self.env(token_variable, token.to_string()).env(issuer_variable, client.issuer_of_tokens())
    }

    /// Sets the function that returns whether the command may still run. It must return
    /// immediately, without asking a server.
    pub(crate) fn with_lease(
        mut self,
        lease_status: impl Fn() -> LeaseStatus + Send + 'static,
    ) -> Self {
        self.lease_status = Box::new(lease_status);
        self
    }

    /// Treats the command's background processes as part of its work: see [`Leftovers::Finish`].
    pub(crate) fn finishing_leftovers(self) -> Self {
        Self { leftovers: Leftovers::Finish, ..self }
    }

    /// Sets the command's standard input, and denies it the terminal. By default the command reads
    /// the standard input of this program.
    pub(crate) fn input(self, bytes: impl Into<Vec<u8>>) -> Self {
        Self { input: Some(bytes.into()), has_terminal: false, ..self }
    }

    /// Calls `tap` with everything that the command writes to standard output, which is still
    /// printed.
    pub(crate) fn tap_stdout(mut self, tap: impl FnMut(&[u8]) + Send + 'static) -> Self {
        self.taps[0] = Some(Box::new(tap));
        self.keeper.stdout(Stdio::piped());
        self
    }

    /// Like [`Command::tap_stdout`], but for standard error.
    pub(crate) fn tap_stderr(mut self, tap: impl FnMut(&[u8]) + Send + 'static) -> Self {
        self.taps[1] = Some(Box::new(tap));
        self.keeper.stderr(Stdio::piped());
        self
    }

    /// Runs the command to completion. Use [`Signals::forward_during`] to forward signals to it
    /// meanwhile. Dropping the future kills everything that the command has started, before the
    /// drop returns.
    ///
    /// # Errors
    ///
    /// The command has not run. The exit code is 127 if the program does not exist, 126 if it
    /// cannot be started, and 76 if the lease has already ended.
    pub(crate) async fn run(self) -> Result<CommandExit, Failure> {
        let (ours, theirs) = between_spawns(UnixStream::pair).map_err(cannot_start)?;
        let socket = KeeperSocket::open(ours);
        let (done, ended) = tokio::sync::oneshot::channel();
        let (exit_sender, watchdog_exited) = mpsc::channel();
        let watchdog = {
            let socket = Arc::clone(&socket);
            move || {
                // The receiver is gone if the future was dropped.
                let _ = done.send(watch(self, &socket, theirs));
                drop(exit_sender);
            }
        };
        let started = thread::Builder::new().name("watchdog".to_owned()).spawn(watchdog);
        started.inspect_err(|_| socket.close()).map_err(cannot_start)?;
        let killer = KillOnDrop { socket, watchdog_exited };
        let ended = ended.await;
        drop(killer);
        ended.unwrap_or_else(|_| {
            Err(Failure::new(exit::FAILURE, "the thread that watches over the command has failed"))
        })
    }
}

struct KillOnDrop {
    socket: Arc<KeeperSocket>,
    /// A channel that is closed when the watchdog thread has exited.
    watchdog_exited: mpsc::Receiver<()>,
}

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        self.socket.is_cancelled.store(true, Ordering::Relaxed);
        self.socket.order(KILL_ALL);
        let _ = self.watchdog_exited.recv_timeout(KILL_TIMEOUT);
    }
}

fn cannot_start(error: io::Error) -> Failure {
    Failure::new(exit::NOT_EXECUTABLE, format!("cannot start the command: {error}"))
}

/// Writes a line to standard error from another thread, because a full pipe must not block the
/// supervisor.
pub(crate) fn print_nonblocking(line: String) {
    // If the thread cannot be spawned, the line is lost.
    let _ = thread::Builder::new().name("stderr".to_owned()).spawn(move || err!("{line}"));
}

#[cfg(test)]
mod tests {
    use super::keeper::order;
    use super::*;
    use crate::common::locked;
    use crate::supervise::watchdog::{CHECK_INTERVAL, StopState, Watchdog};

    #[test]
    fn exit_codes_are_those_of_a_shell() {
        let code = |status| {
            CommandExit {
                status: ExitStatus::from_raw(status),
                stopped: None,
                is_interrupted: false,
            }
            .code()
        };
        assert_eq!((code(3 << 8), code(15)), (3, 143));
    }

    #[test]
    fn a_command_is_warned_before_its_deadline_and_killed_at_it() {
        const HOUR: Duration = Duration::from_secs(3_600);
        // No keeper process reads this socket, so the signal orders stay queued.
        let socket = KeeperSocket::open(UnixStream::pair().unwrap().0);
        let mut command = Command {
            words: Vec::new(),
            keeper: std::process::Command::new("true"),
            lease_status: Box::new(|| LeaseStatus::Unlimited),
            grace: None,
            warning: Signal::TERM,
            has_terminal: false,
            leftovers: Leftovers::End,
            input: None,
            taps: [None, None],
        };
        let mut watchdog = Watchdog {
            socket: &socket,
            keeper: command.keeper.spawn().unwrap(),
            command,
            grace: HOUR,
            stop_state: StopState::Running,
            stopped: None,
            group: None,
            status: None,
            wait_is_reported: false,
            finishing: None,
            tapped: Vec::new(),
        };
        watchdog.keeper.wait().unwrap();
        let mut check = |left: Duration| {
            let deadline = BootTime::now().plus(left);
            watchdog.command.lease_status = Box::new(move || LeaseStatus::Until(deadline));
            (watchdog.check(), locked(&socket.early).clone().unwrap())
        };
        assert_eq!(check(2 * HOUR), (CHECK_INTERVAL, Vec::new()));
        let warned = [Signal::TERM, Signal::CONT].map(order);
        assert_eq!(check(HOUR), (CHECK_INTERVAL, warned.to_vec()));
        let (pause, orders) = check(CHECK_INTERVAL / 2);
        assert!(
            pause <= CHECK_INTERVAL / 2 || orders.contains(&KILL_ALL),
            "it sleeps past the deadline"
        );
        assert_eq!(check(Duration::ZERO).1, [&warned[..], &[KILL_ALL]].concat());
        socket.close();
    }
}
