//! The signals that the supervisor catches, and passes on to its command.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use rustix::process::{Signal, getpid, kill_process};
use rustix::termios::tcgetpgrp;
use tenure_client::Error;
use tenure_platform::PLATFORM;
use tokio::signal::unix::{SignalKind, signal};

use super::cannot_start;
use super::keeper::{ALL_DESCENDANTS, COMMAND_ONLY, contains_supervisor, order};
use super::signals::mark_handled;
use super::socket::RUNNING;
use super::tree::parent_of;
use crate::common::locked;
use crate::error::{Failure, exit};

/// How long programs get to restore the terminal after Ctrl-Z.
const TERMINAL_TIME: Duration = Duration::from_millis(100);
/// The time between two attempts to report how a command ended.
const REPORT_RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The signals that this program has received since [`Signals::catch`].
pub(crate) struct Signals(tokio::sync::mpsc::Receiver<Signal>);

/// Whether a signal that asks this program to stop has been caught.
pub(crate) static HAS_STOP_SIGNAL: AtomicBool = AtomicBool::new(false);

pub(super) const CAUGHT: [Signal; 9] = [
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
