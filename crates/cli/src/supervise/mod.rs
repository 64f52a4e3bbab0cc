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
mod keeper;
pub(crate) mod protection;
pub(crate) mod signals;
mod tree;

use std::ffi::{OsStr, OsString};
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::process::{Child, ExitCode, ExitStatus, Stdio};
use std::sync::atomic::{AtomicBool, AtomicI32, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::thread;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{
    Pid, Signal, WaitOptions, getpgrp, getpid, kill_process, kill_process_group,
    test_kill_process_group, waitpid,
};
use rustix::termios::tcgetpgrp;
use tenure_client::{BootTime, Client, Error};
use tenure_platform::PLATFORM;
use tokio::signal::unix::{SignalKind, signal};

use self::keeper::{
    ALL_DESCENDANTS, COMMAND_ONLY, DETACH, KILL_ALL, KeeperEvent, OUTSIDE_GROUP,
    contains_supervisor, order, send_command,
};
use self::tree::{ProcessTracker, descendants, parent_of};
use crate::common::{locked, quoted};
use crate::connection::CommonArgs;
use crate::error::{CommandResult, Failure, exit};
use crate::supervise::signals::mark_handled;

pub(crate) use self::keeper::run_if_keeper;

/// The longest time between two checks of the lease. Timers do not advance while the machine is
/// suspended, so a kill may be this late after it resumes.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// How long a command may take to exit after it is asked to stop, unless its deadline comes first.
const GRACE: Duration = Duration::from_secs(5);
/// The bounds on how long before the deadline a command is warned that its lease cannot be renewed.
/// Within these bounds, the lead time is a tenth of the lease.
const WARNING_LEAD_RANGE: [Duration; 2] = [Duration::from_millis(200), Duration::from_secs(10)];
/// How long the command's child processes may outlive it after a termination signal.
const LEFTOVER_GRACE: Duration = Duration::from_secs(30);
/// How long the keeper (the helper process that runs the command) may take to kill all processes.
/// After that it is considered stuck and is killed too.
const KILL_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait for more output after the command has exited. If nothing arrives in this time,
/// reading stops, because an escaped process is keeping the pipe open.
const OUTPUT_IDLE_TIMEOUT: Duration = Duration::from_millis(300);
/// How long programs get to restore the terminal after Ctrl-Z.
const TERMINAL_TIME: Duration = Duration::from_millis(100);
/// A wait for the command's background processes is reported only after this time, so a `tee` that
/// is about to exit causes no message.
const REPORT_WAIT_AFTER: Duration = Duration::from_secs(1);
/// The time between two attempts to report how a command ended.
const REPORT_RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The help paragraph for every command that runs another program.
pub(crate) const SUPERVISION_HELP: &str = "The command and everything that it starts end with this \
    program, even if it is killed. This does not reach processes of other users (sudo), nor \
    daemons on macOS.";

/// The help paragraph for commands that use [`Leftovers::Finish`].
pub(crate) const BACKGROUND_HELP: &str = "After a success, the work is done only when the \
    processes that the command left in the background have ended too. A daemon with its own \
    session and output keeps running.";

// ---- The interface for commands ----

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

// ---- Signals to the supervisor ----

/// The signals that this program has received since [`Signals::catch`].
pub(crate) struct Signals(tokio::sync::mpsc::Receiver<Signal>);

/// Whether a signal that asks this program to stop has been caught.
pub(crate) static HAS_STOP_SIGNAL: AtomicBool = AtomicBool::new(false);

const CAUGHT: [Signal; 9] = [
    Signal::TERM,
    Signal::INT,
    Signal::HUP,
    Signal::QUIT,
    Signal::USR1,
    Signal::USR2,
    Signal::TSTP,
    Signal::CONT,
    Signal::WINCH,
];

impl Signals {
    /// Starts to catch signals. Call this before the first request to a server: otherwise a signal
    /// could end this program and leave a lock or a claim behind.
    ///
    /// # Errors
    /// This machine cannot supervise a command.
    pub(crate) fn catch() -> Result<Self, Failure> {
        crate::output::stop_recording();
        // As a subreaper, this process inherits the children of a keeper that is killed.
        PLATFORM.prepare_to_supervise().map_err(|error| {
            Failure::new(exit::NOT_EXECUTABLE, format!("cannot supervise a command: {error}"))
        })?;
        mark_handled(&CAUGHT);
        let (sender, receiver) = tokio::sync::mpsc::channel(64);
        for number in signals_to_catch() {
            let mut stream = signal(SignalKind::from_raw(number.as_raw())).map_err(cannot_start)?;
            let sender = sender.clone();
            let is_stop = [Signal::TERM, Signal::INT, Signal::HUP, Signal::QUIT].contains(&number);
            tokio::spawn(async move {
                while stream.recv().await.is_some() && sender.send(number).await.is_ok() {
                    HAS_STOP_SIGNAL.fetch_or(is_stop, Ordering::Relaxed);
                }
            });
        }
        Ok(Self(receiver))
    }

    /// Waits for the next signal. Use [`forward_signal`] to send it to the commands.
    pub(crate) async fn next(&mut self) -> Signal {
        match self.0.recv().await {
            Some(signal) => signal,
            None => std::future::pending().await,
        }
    }

    /// Waits for the next signal that would terminate a program. Job control and resize signals are
    /// forwarded meanwhile.
    async fn next_terminating(&mut self) -> Signal {
        loop {
            match self.next().await {
                signal @ (Signal::CONT | Signal::WINCH | Signal::TSTP) => forward_signal(signal),
                signal => return signal,
            }
        }
    }

    /// Runs `work` that precedes a command, such as waiting for a lock, unless a terminating signal
    /// arrives first.
    ///
    /// # Errors
    /// A signal arrived first. The failure has no message, and has the exit code for that signal.
    pub(crate) async fn or_terminate<T>(
        &mut self,
        work: impl Future<Output = T>,
    ) -> Result<T, Failure> {
        tokio::select! {
            biased;
            signal = self.next_terminating() => {
                Err(Failure::new(signal_exit_code(signal.as_raw()), ""))
            }
            done = work => Ok(done),
        }
    }

    /// Runs `work`, which runs commands, and forwards all signals to those commands meanwhile.
    pub(crate) async fn forward_during<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = std::pin::pin!(work);
        loop {
            tokio::select! {
                // Poll `work` first, because its first poll opens the socket through which signals
                // are forwarded to its commands.
                biased;
                done = &mut work => return done,
                signal = self.next() => forward_signal(signal),
            }
        }
    }
}

/// Reports to a server how a command ended, and retries until a server responds, because unreported
/// work may be done a second time. A signal ends the retries.
///
/// # Errors
/// A server rejected the report, or a signal ended the retries. In the latter case, the failure is
/// the last error with `hint` added.
pub(crate) async fn report_with_retries<T>(
    signals: &mut Signals,
    hint: &str,
    report: impl AsyncFn() -> Result<T, Error>,
) -> Result<T, Failure> {
    let mut has_warned = false;
    loop {
        let error = match report().await {
            Ok(done) => return Ok(done),
            Err(error) if error.retryable() => error,
            Err(error) => return Err(error.into()),
        };
        if !std::mem::replace(&mut has_warned, true) {
            err!(
                "warning: the command has ended, but no server accepts the report ({error}); still \
                 trying"
            );
        }
        tokio::select! {
            () = tokio::time::sleep(REPORT_RETRY_INTERVAL) => {}
            _ = signals.next_terminating() => return Err(Failure::from(error).hint(hint)),
        }
    }
}

/// The exit code of a program that was ended by a signal.
pub(crate) fn signal_exit_code(signal: i32) -> u8 {
    u8::try_from(128 + signal).unwrap_or(exit::FAILURE)
}

/// Sends a signal to every running command. SIGTSTP then stops this program too, as the shell
/// expects. While this program is stopped, nothing renews or checks the leases. So all of the
/// commands' processes are stopped first, and killed if this program resumes too late.
pub(crate) fn forward_signal(signal: Signal) {
    for socket in locked(&RUNNING).iter() {
        socket.signal(signal);
        if signal == Signal::CONT {
            socket.order(ALL_DESCENDANTS | order(signal));
        }
    }
    if signal == Signal::TSTP && !is_continued_by_a_shell() {
        return locked(&RUNNING).iter().for_each(|socket| socket.order(order(Signal::CONT)));
    }
    if signal == Signal::TSTP {
        thread::sleep(TERMINAL_TIME);
        // Follow up with STOP, because a process may ignore TSTP, and processes in other groups do
        // not receive it.
        locked(&RUNNING)
            .iter()
            .for_each(|socket| socket.order(ALL_DESCENDANTS | order(Signal::STOP)));
        let _ = kill_process(getpid(), Signal::STOP);
    }
}

/// Sends every running command the signal to reload its settings. A command's children do not
/// receive the signal, because it would terminate most programs.
pub(crate) fn signal_reload(signal: Signal) {
    for socket in locked(&RUNNING).iter() {
        socket.order(COMMAND_ONLY | order(signal));
    }
}

/// Whether a shell could resume this program after a stop. A shell with job control gives each job
/// its own process group. For other groups, the kernel ignores Ctrl-Z.
fn is_continued_by_a_shell() -> bool {
    let Some(own) = PLATFORM.process(getpid()) else { return false };
    let ancestors = std::iter::successors(parent_of(getpid()), |process| parent_of(*process));
    let mut others = ancestors
        .filter_map(|pid| PLATFORM.process(pid))
        .skip_while(|process| process.group == own.group);
    others.next().is_some_and(|shell| shell.session == own.session)
}

/// Whether standard error is a terminal on which another job is in the foreground.
pub(crate) fn is_in_background() -> bool {
    tcgetpgrp(io::stderr()).is_ok_and(|foreground| !contains_supervisor(Some(getpid()), foreground))
}

/// The signals in [`CAUGHT`], minus SIGHUP if it was ignored when this program started. Under
/// nohup(1), both this program and the command must survive the terminal closing.
pub(crate) fn signals_to_catch() -> impl Iterator<Item = Signal> {
    let ignores_hangup = PLATFORM.ignores_hangup();
    CAUGHT.into_iter().filter(move |&signal| signal != Signal::HUP || !ignores_hangup)
}

// ---- Between supervisor and keeper ----

/// The supervisor's end of the socket to a keeper, the helper process that runs one command.
struct KeeperSocket {
    stream: UnixStream,
    /// Signal orders that are queued until the keeper process has received the command line; `None`
    /// after that.
    early: Mutex<Option<Vec<u8>>>,
    is_cancelled: AtomicBool,
    /// The last signal that asked the command to end.
    end_signal: AtomicI32,
    /// The pid of the keeper (the command's parent process), once it has started.
    keeper: AtomicI32,
}

static RUNNING: Mutex<Vec<Arc<KeeperSocket>>> = Mutex::new(Vec::new());

/// Opens descriptors while no keeper is being started. macOS sets close-on-exec in a second step,
/// so another command could inherit them and keep them open.
fn between_spawns<T>(open: fn() -> T) -> T {
    let _running = locked(&RUNNING);
    open()
}

impl KeeperSocket {
    fn open(stream: UnixStream) -> Arc<Self> {
        let socket = Arc::new(Self {
            stream,
            early: Mutex::new(Some(Vec::new())),
            is_cancelled: AtomicBool::new(false),
            end_signal: AtomicI32::new(0),
            keeper: AtomicI32::new(0),
        });
        locked(&RUNNING).push(Arc::clone(&socket));
        socket
    }

    fn close(&self) {
        locked(&RUNNING).retain(|socket| !std::ptr::eq(&**socket, self));
        let _ = self.stream.shutdown(std::net::Shutdown::Both);
    }

    fn order(&self, order: u8) {
        match &mut *locked(&self.early) {
            Some(early) => early.push(order),
            // Ignore write errors: if the keeper process has exited, so has the command that it
            // ran.
            None => drop((&self.stream).write_all(&[order])),
        }
    }

    fn signal(&self, signal: Signal) {
        let is_terminating =
            [Signal::TERM, Signal::INT, Signal::HUP, Signal::QUIT].contains(&signal);
        if is_terminating {
            // Store the signal before sending it, because the command may exit before this thread
            // continues.
            self.end_signal.store(signal.as_raw(), Ordering::Relaxed);
        }
        self.order(order(signal));
        if is_terminating {
            // A stopped process only handles the signal after SIGCONT.
            self.order(order(Signal::CONT));
        }
    }

    /// Whether the socket becomes readable within `limit`. A signal ends the wait early.
    fn has_event(&self, limit: Duration) -> bool {
        let limit = Timespec::try_from(limit).expect("it is short");
        poll(&mut [PollFd::new(&self.stream, PollFlags::IN)], Some(&limit))
            .is_ok_and(|ready| ready > 0)
    }

    /// The next event from the keeper process, or `None` if none arrives within `limit`.
    fn receive(&self, limit: Duration) -> io::Result<Option<KeeperEvent>> {
        // A read timeout would lose the keeper's last events: macOS refuses to set one on a socket
        // whose other end is closed.
        if !self.has_event(limit.max(Duration::from_millis(1))) {
            return Ok(None);
        }
        let mut event = [0; KeeperEvent::BYTES];
        match (&self.stream).read(&mut event) {
            // The keeper writes each event with a single write, so a partial read means that the
            // socket was closed.
            Ok(KeeperEvent::BYTES) => KeeperEvent::read(event).map(Some),
            Ok(_) => Err(ErrorKind::UnexpectedEof.into()),
            Err(error) if error.kind() == ErrorKind::Interrupted => Ok(None),
            Err(error) => Err(error),
        }
    }
}

// ---- The watchdog thread of the supervisor ----

/// How far the watchdog has progressed in stopping the command.
#[derive(Clone, Copy)]
enum StopState {
    Running,
    /// The command was asked to stop. It is killed at this time or, if `None`, when its lease ends.
    Stopping(Option<BootTime>),
    Killed(BootTime),
}

struct Watchdog<'a> {
    socket: &'a KeeperSocket,
    keeper: Child,
    command: Command,
    grace: Duration,
    stop_state: StopState,
    stopped: Option<String>,
    group: Option<Pid>,
    status: Option<ExitStatus>,
    wait_is_reported: bool,
    /// When the watchdog started to wait for the background work of a successful command.
    finishing: Option<BootTime>,
    /// The output descriptors (1 or 2) that the supervisor captures through a pipe.
    tapped: Vec<usize>,
}

/// The watchdog thread's work: starts the command, supervises it to its end, and cleans up.
/// The command runs as the child of a helper process, the keeper. `theirs` is the keeper's end of
/// `socket`.
fn watch(
    mut command: Command,
    socket: &KeeperSocket,
    theirs: UnixStream,
) -> Result<CommandExit, Failure> {
    // Check the lease before starting the command, because this process may have been paused since
    // the lease was granted.
    let lease = match (command.lease_status)() {
        LeaseStatus::Lost(reason) | LeaseStatus::StopRequested(reason) => {
            socket.close();
            return Err(Failure::new(exit::LOST, format!("the command was not started: {reason}")));
        }
        LeaseStatus::Until(deadline) => deadline.since(BootTime::now()),
        LeaseStatus::Unlimited => Duration::MAX,
    };

    // Note the descriptors of the captured outputs (1 is stdout, 2 is stderr), because `start`
    // takes their callbacks (taps) out of the command.
    let tapped =
        [1, 2].into_iter().filter(|descriptor| command.taps[descriptor - 1].is_some()).collect();
    let started = start(&mut command, socket, theirs).map_err(cannot_start);
    let (keeper, pumps) = started.inspect_err(|_| socket.close())?;

    let [least, most] = WARNING_LEAD_RANGE;
    let mut watchdog = Watchdog {
        socket,
        keeper,
        // By default, the command is warned when a tenth of its lease is left.
        grace: command.grace.unwrap_or((lease / 10).clamp(least, most)),
        command,
        stop_state: StopState::Running,
        stopped: None,
        group: None,
        status: None,
        wait_is_reported: false,
        finishing: None,
        tapped,
    };

    let result = watchdog.watch();
    // A signal may have ended the background work before the watchdog noticed that signal.
    watchdog.record_interrupted_work();
    socket.close();
    // Closing the socket makes the keeper process exit.
    let keeper_status = watchdog.keeper.wait();
    pumps.into_iter().for_each(Pump::finish);
    result?;

    // A keeper that was killed may not have reported the command's status.
    let status = watchdog
        .status
        .or(keeper_status.ok())
        .unwrap_or(ExitStatus::from_raw(Signal::KILL.as_raw()));
    Ok(CommandExit { status, is_interrupted: watchdog.is_interrupted(), stopped: watchdog.stopped })
}

/// Spawns the keeper (the helper process that runs the command), and sends it the command over
/// `socket`, whose other end is `theirs`. Returns the keeper, and the threads that copy captured
/// output. After an error, no keeper is left.
fn start(
    command: &mut Command,
    socket: &KeeperSocket,
    theirs: UnixStream,
) -> io::Result<(Child, Vec<Pump>)> {
    command.keeper.stdin(OwnedFd::from(theirs));
    let mut keeper = {
        // Spawn while holding the mutex, because `kill_orphans` kills every child that is not yet
        // registered as a keeper process.
        let _running = locked(&RUNNING);
        let keeper = command.keeper.spawn()?;
        socket.keeper.store(Pid::from_child(&keeper).as_raw_pid(), Ordering::Relaxed);
        keeper
    };

    // Drop our copy of the keeper's end of the socket. Otherwise the keeper's death would not close
    // the socket, and would go unnoticed.
    command.keeper.stdin(Stdio::null());
    let prepared = prepare_pipes(command, &mut keeper);

    // Send the command line last, because the command may run as soon as it is sent.
    let own_input = io::stdin();
    let sent = prepared.and_then(|(pumps, input)| {
        let input = input.as_ref().map_or(own_input.as_fd(), AsFd::as_fd);
        send_command(&socket.stream, &command.words, command.has_terminal, input)?;
        // Pass on the orders that were given before the keeper had the command.
        let mut early = locked(&socket.early);
        let _ = (&socket.stream).write_all(&early.take().unwrap_or_default());
        Ok(pumps)
    });

    match sent {
        Ok(pumps) => Ok((keeper, pumps)),
        Err(error) => {
            let _ = keeper.kill().and_then(|()| keeper.wait());
            Err(error)
        }
    }
}

/// Starts the threads that copy the command's captured output, and feed its input if any was set.
fn prepare_pipes(
    command: &mut Command,
    keeper: &mut Child,
) -> io::Result<(Vec<Pump>, Option<io::PipeReader>)> {
    let mut pumps = Vec::new();
    let [stdout, stderr] = command.taps.each_mut().map(Option::take);
    if let (Some(from), Some(tap)) = (keeper.stdout.take(), stdout) {
        pumps.push(Pump::start(from, io::stdout(), tap)?);
    }
    if let (Some(from), Some(tap)) = (keeper.stderr.take(), stderr) {
        pumps.push(Pump::start(from, io::stderr(), tap)?);
    }

    let Some(bytes) = command.input.take() else { return Ok((pumps, None)) };
    let (reader, mut writer) = between_spawns(io::pipe)?;
    // It is not a failure if the command does not read its input.
    thread::Builder::new()
        .name("input".to_owned())
        .spawn(move || drop(writer.write_all(&bytes)))?;
    Ok((pumps, Some(reader)))
}

impl Watchdog<'_> {
    /// Alternates between checking the lease and handling events from the keeper (the command's
    /// parent process). Returns when the command has ended, and none of the processes that it has
    /// left behind (leftovers) needs to be waited for.
    fn watch(&mut self) -> Result<(), Failure> {
        loop {
            // Check the lease first in every iteration, so that the check is the first action after
            // this process was frozen. The exception is work whose result is recorded (`Finish`):
            // read pending events first, so that work which finished during the freeze counts as
            // done.
            let may_have_finished = self.command.leftovers == Leftovers::Finish
                && self.socket.has_event(Duration::ZERO);
            let pause = if may_have_finished { Duration::ZERO } else { self.check() };
            if self.status.is_some() && self.is_done() {
                return Ok(());
            }

            match self.socket.receive(pause) {
                Ok(None) => {}
                Ok(Some(KeeperEvent::Started(pid))) => self.group = Pid::from_raw(pid),
                Ok(Some(KeeperEvent::NotStarted(error))) => {
                    return Err(cannot_run(&self.command.words, error));
                }
                Ok(Some(KeeperEvent::Stopped(signal))) => self.handle_stop(signal),
                Ok(Some(KeeperEvent::Ended(status))) => {
                    self.status = Some(ExitStatus::from_raw(status));
                    self.end_leftovers();
                    if self.command.leftovers == Leftovers::Finish && self.is_done() {
                        return Ok(());
                    }
                }
                Ok(Some(KeeperEvent::Empty)) => return Ok(()),
                // The socket has closed, so the keeper has died.
                Err(_) => return self.kill_orphans(),
            }
        }
    }

    fn handle_stop(&self, signal: i32) {
        if ![Signal::TTIN, Signal::TTOU].map(Signal::as_raw).contains(&signal) {
            // Ctrl-Z went to the command, which has the terminal. The shell waits until this
            // program and all others in its group have stopped.
            let _ = kill_process_group(getpgrp(), Signal::TSTP);
        } else if self.command.has_terminal {
            print_nonblocking(
                "the command waits for the terminal; `fg` gives it to the command".to_owned(),
            );
        } else {
            print_nonblocking(
                "warning: the command was stopped because it wants to use the terminal".to_owned(),
            );
        }
    }

    /// Checks the lease and the clock, and warns or kills the command. Returns the time until the
    /// next check.
    fn check(&mut self) -> Duration {
        let now = BootTime::now();
        if let StopState::Killed(at) = self.stop_state {
            if now.since(at) > KILL_TIMEOUT {
                // The kill is overdue: the keeper (the command's parent process) is stopped, or a
                // process cannot be killed. Once the keeper dies, this process inherits its
                // children.
                let _ = self.keeper.kill();
            }
            return CHECK_INTERVAL;
        }
        if self.socket.is_cancelled.load(Ordering::Relaxed) {
            return self.kill();
        }

        let lease_status = match (self.command.lease_status)() {
            LeaseStatus::Until(deadline) if now >= deadline => {
                LeaseStatus::Lost("the lease was not renewed and its deadline passed".to_owned())
            }
            lease_status => lease_status,
        };
        // The work is the command itself, or the background processes awaited after its success.
        let is_working = self.status.is_none() || self.finishing.is_some();
        let next = match (lease_status, self.stop_state) {
            (LeaseStatus::Lost(reason), _) => {
                // Do not report a command that has already exited as stopped, unless the lease also
                // covers the processes that it left behind.
                if self.status.is_none() || self.command.leftovers != Leftovers::End {
                    self.stopped.get_or_insert(reason);
                }
                self.kill()
            }

            // The command was already asked to stop. It has until its time or its lease runs out.
            (_, StopState::Stopping(Some(end))) if now >= end => self.kill(),
            (_, StopState::Stopping(Some(end))) => end.since(now),
            (LeaseStatus::Until(deadline), StopState::Stopping(None)) => deadline.since(now),

            // It has not been asked yet. Do so on request, or when only the grace period is left.
            (LeaseStatus::StopRequested(reason), StopState::Running) if is_working => {
                self.ask_to_stop(reason, Some(now.plus(GRACE)), GRACE);
                GRACE
            }
            (LeaseStatus::Until(deadline), StopState::Running)
                if deadline.since(now) <= self.grace =>
            {
                let reason = "the lease could not be renewed and its deadline was near".to_owned();
                self.ask_to_stop(reason, None, deadline.since(now));
                deadline.since(now)
            }
            (LeaseStatus::Until(deadline), StopState::Running) => {
                deadline.since(now).saturating_sub(self.grace)
            }
            _ => CHECK_INTERVAL,
        };
        next.min(CHECK_INTERVAL)
    }

    fn ask_to_stop(&mut self, reason: String, end: Option<BootTime>, left: Duration) {
        self.socket.order(order(self.command.warning));
        // A stopped process reacts to no other signal.
        self.socket.order(order(Signal::CONT));
        print_nonblocking(format!(
            "warning: {reason}; the command is asked to stop and is killed in {:.1} s",
            left.as_secs_f64()
        ));
        self.stop_state = StopState::Stopping(end);
        self.stopped = Some(reason);
    }

    fn kill(&mut self) -> Duration {
        self.socket.order(KILL_ALL);
        self.stop_state = StopState::Killed(BootTime::now());
        CHECK_INTERVAL
    }

    /// Whether a signal to this program has asked the command to end.
    fn is_interrupted(&self) -> bool {
        match self.socket.end_signal.load(Ordering::Relaxed) {
            0 => false,
            // SIGHUP is an interruption only if it killed the command, because many programs reload
            // their settings on it.
            signal if signal == Signal::HUP.as_raw() => self.status.is_some_and(was_killed),
            _ => true,
        }
    }

    /// Applies the [`Leftovers`] policy to the processes that remain after the command has exited.
    fn end_leftovers(&mut self) {
        let (to, grace) = match self.command.leftovers {
            _ if self.is_interrupted() || self.stopped.is_some() => (OUTSIDE_GROUP, LEFTOVER_GRACE),
            Leftovers::Finish if self.status.is_some_and(|status| status.success()) => {
                // The command succeeded, so an earlier signal did not interrupt it. Forget that
                // signal.
                self.socket.end_signal.store(0, Ordering::Relaxed);
                return;
            }
            Leftovers::End | Leftovers::Finish => (ALL_DESCENDANTS, GRACE),
            Leftovers::Await | Leftovers::Leave => return,
        };
        self.terminate_leftovers(to, grace);
    }

    fn terminate_leftovers(&mut self, to: u8, grace: Duration) {
        self.command.leftovers = Leftovers::End;
        self.socket.order(to | order(Signal::TERM));
        self.socket.order(to | order(Signal::CONT));
        if let StopState::Running = self.stop_state {
            self.stop_state = StopState::Stopping(Some(BootTime::now().plus(grace)));
        }
    }

    /// If a signal arrived while background work was running, replaces the command's successful
    /// status with that signal. Returns whether it did.
    fn record_interrupted_work(&mut self) -> bool {
        let signal = self.socket.end_signal.load(Ordering::Relaxed);
        let is_interrupted = self.finishing.is_some() && signal != 0;
        if is_interrupted {
            self.status = Some(ExitStatus::from_raw(signal));
        }
        is_interrupted
    }

    fn is_group_alive(&self) -> bool {
        self.group.is_some_and(|group| test_kill_process_group(group).is_ok())
    }

    /// Whether any remaining process is attached rather than a daemon: it is in our session, as
    /// under timeout(1), or we capture its standard output or error. End of file on the pipe cannot
    /// detect the latter, because the keeper process holds the pipe open too.
    fn has_attached_process(&self) -> bool {
        if !PLATFORM.has_subreapers() {
            return false;
        }
        let keeper = Pid::from_child(&self.keeper);
        let pipes: Vec<_> = self
            .tapped
            .iter()
            .filter_map(|&descriptor| PLATFORM.open_file(keeper, descriptor))
            .collect();
        let ours = PLATFORM.process(keeper).map(|keeper| keeper.session);
        descendants(keeper, &[]).into_iter().any(|process| {
            let mut outputs = [1, 2]
                .into_iter()
                .filter_map(|descriptor| PLATFORM.open_file(process.pid, descriptor));
            Some(&process.session) == ours.as_ref() || outputs.any(|output| pipes.contains(&output))
        })
    }

    /// Whether the lease is no longer needed.
    fn is_done(&mut self) -> bool {
        let is_interrupted = self.record_interrupted_work();
        match self.command.leftovers {
            // The keeper reports when all remaining processes have exited.
            Leftovers::End => return false,
            Leftovers::Finish if is_interrupted || self.stopped.is_some() => {
                // A shell starts background processes with SIGINT ignored, so they must be
                // terminated explicitly.
                self.terminate_leftovers(ALL_DESCENDANTS, GRACE);
                return false;
            }
            Leftovers::Finish if self.is_group_alive() || self.has_attached_process() => {
                let waited =
                    BootTime::now().since(*self.finishing.get_or_insert_with(BootTime::now));
                if waited >= REPORT_WAIT_AFTER
                    && !std::mem::replace(&mut self.wait_is_reported, true)
                {
                    print_nonblocking(
                        "the command has ended; waiting for the processes that it left in the \
                         background"
                            .to_owned(),
                    );
                }
                return false;
            }
            Leftovers::Await if self.is_group_alive() => {
                if !std::mem::replace(&mut self.wait_is_reported, true) {
                    print_nonblocking(
                        "the command has ended; the lock is held until the processes \
                         it started have ended too (-o does not wait)"
                            .to_owned(),
                    );
                }
                return false;
            }
            Leftovers::Await | Leftovers::Finish | Leftovers::Leave => {}
        }
        self.socket.order(DETACH);
        true
    }

    /// Kills the orphans that this process inherited when the keeper (the command's parent process)
    /// was killed.
    fn kill_orphans(&mut self) -> Result<(), Failure> {
        let signal = self.keeper.wait().ok().and_then(|status| status.signal()).unwrap_or(0);
        if CAUGHT.map(Signal::as_raw).contains(&signal) {
            // The keeper process installs handlers for these signals before it starts the command.
            // So if one of them killed the keeper, the command has not run.
            return Err(Failure::new(
                signal_exit_code(signal),
                "interrupted by a signal before the command started",
            ));
        }

        // If the command or its awaited background work was still running, it counts as stopped.
        if self.status.is_none() || self.finishing.is_some() {
            self.stopped.get_or_insert("its keeper was killed".to_owned());
        }

        // On systems where we do not inherit orphans, note the descendants before their parents
        // die.
        let mut tracker = ProcessTracker::if_needed(self.group);
        tracker.as_mut().map(ProcessTracker::scan);
        if let Some(group) = self.group {
            let _ = kill_process_group(group, Signal::KILL);
        }

        // Kill what has left the group, and repeat, because a process may fork meanwhile. The
        // keepers of other commands are spared.
        let began = BootTime::now();
        while BootTime::now().since(began) < KILL_TIMEOUT {
            {
                let running = locked(&RUNNING);
                let keepers = running
                    .iter()
                    .filter_map(|socket| Pid::from_raw(socket.keeper.load(Ordering::Relaxed)));
                let strays = match &mut tracker {
                    Some(tracker) => tracker.scan(),
                    None => descendants(getpid(), &keepers.collect::<Vec<_>>()),
                };
                if strays.is_empty() {
                    return Ok(());
                }
                for stray in strays {
                    let _ = kill_process(stray.pid, Signal::KILL);
                    let _ = waitpid(Some(stray.pid), WaitOptions::NOHANG);
                }
            }
            thread::sleep(Duration::from_millis(10));
        }

        print_nonblocking(
            "warning: a process that the command has started cannot be killed".to_owned(),
        );
        Ok(())
    }
}

fn cannot_run(words: &[OsString], error: i32) -> Failure {
    let error = io::Error::from_raw_os_error(error);
    let code = if error.kind() == ErrorKind::NotFound {
        exit::NO_SUCH_COMMAND
    } else {
        exit::NOT_EXECUTABLE
    };
    Failure::new(
        code,
        format!(
            "cannot run {}: {error}",
            words.first().map_or("nothing".into(), |program| program.to_string_lossy())
        ),
    )
    .hint_if(shell_hint(words))
}

/// The hint for a user who passed a whole command line as one argument, as with `flock -c`.
pub(crate) fn shell_hint(words: &[OsString]) -> Option<String> {
    let [line] = words else { return None };
    let line = line.to_str().filter(|line| line.contains(' '))?;
    Some(format!("to run a whole line, use a shell: sh -c {}", quoted(line)))
}

/// A thread that copies the command's output, without delay, to its destination and to a callback.
struct Pump {
    thread: thread::JoinHandle<()>,
    /// A pipe that is closed to notify the thread that the command has ended.
    running: io::PipeWriter,
}

impl Pump {
    /// Starts a thread that copies the command's output from `from` to `to`, and shows it to `tap`.
    fn start(
        mut from: impl Read + AsFd + Send + 'static,
        mut to: impl Write + Send + 'static,
        mut tap: Tap,
    ) -> io::Result<Self> {
        // Closing `running` signals to the thread that the command has ended.
        let (ended, running) = between_spawns(io::pipe)?;

        let thread = thread::Builder::new().name("output".to_owned()).spawn(move || {
            let mut buffer = vec![0; 64 << 10];
            loop {
                let read = match Self::has_more(&from, &ended) {
                    Ok(true) => from.read(&mut buffer),
                    Ok(false) => break,
                    Err(error) => Err(error),
                };
                match read {
                    Ok(0) => break,
                    Ok(length) => {
                        tap(&buffer[..length]);
                        // Even if nothing reads our output any more, the capture callback still
                        // gets all of it.
                        let _ = to.write_all(&buffer[..length]).and_then(|()| to.flush());
                    }
                    Err(error) if error.kind() == ErrorKind::Interrupted => {}
                    Err(_) => break,
                }
            }
        })?;
        Ok(Self { thread, running })
    }

    /// Waits until `from` is readable. Returns false if it stays silent after the command has
    /// ended. Only the reading thread can detect this: other threads cannot distinguish a silent
    /// pipe from a reader that is starved of CPU time.
    fn has_more(from: &impl AsFd, ended: &io::PipeReader) -> io::Result<bool> {
        let mut pipes = [PollFd::new(from, PollFlags::IN), PollFd::new(ended, PollFlags::IN)];
        poll(&mut pipes, None)?;
        let silence = Timespec::try_from(OUTPUT_IDLE_TIMEOUT).expect("it is short");
        Ok(poll(&mut pipes[..1], Some(&silence))? > 0)
    }

    /// Waits for the end of the output, unless a process that outlived the command keeps the pipe
    /// open.
    fn finish(self) {
        drop(self.running);
        let _ = self.thread.join();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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

    /// A pipe whose reader stalls before each read, like a thread on a busy machine.
    struct StallingReader(io::PipeReader);

    impl Read for StallingReader {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            thread::sleep(OUTPUT_IDLE_TIMEOUT * 2);
            self.0.read(buffer)
        }
    }

    impl AsFd for StallingReader {
        fn as_fd(&self) -> std::os::fd::BorrowedFd<'_> {
            self.0.as_fd()
        }
    }

    #[test]
    fn output_is_complete_even_if_its_thread_stalls_and_the_pipe_stays_open() {
        let (reader, mut writer) = io::pipe().unwrap();
        let (tapped, output) = mpsc::channel();
        writer.write_all(b"receipt").unwrap();
        let tap = Box::new(move |bytes: &[u8]| tapped.send(bytes.to_vec()).unwrap());
        Pump::start(StallingReader(reader), io::sink(), tap).unwrap().finish();
        assert_eq!(output.try_recv().unwrap(), b"receipt");
    }
}
