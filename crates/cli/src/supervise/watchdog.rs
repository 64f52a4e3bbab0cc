//! The supervisor's thread that starts the command, and stops it when its lease ends.

use std::ffi::OsString;
use std::io::{self, ErrorKind, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::ExitStatusExt as _;
use std::process::{Child, ExitStatus, Stdio};
use std::sync::atomic::Ordering;
use std::thread;
use std::time::Duration;

use rustix::process::{
    Pid, Signal, WaitOptions, getpgrp, getpid, kill_process, kill_process_group,
    test_kill_process_group, waitpid,
};
use tenure_client::BootTime;
use tenure_platform::PLATFORM;

use super::forwarding::{CAUGHT, signal_exit_code};
use super::keeper::{
    ALL_DESCENDANTS, DETACH, KILL_ALL, KeeperEvent, OUTSIDE_GROUP, order, send_command,
};
use super::pump::Pump;
use super::socket::{KeeperSocket, RUNNING, between_spawns};
use super::tree::{ProcessTracker, descendants};
use super::{
    Command, CommandExit, KILL_TIMEOUT, LeaseStatus, Leftovers, cannot_start, print_nonblocking,
    was_killed,
};
use crate::common::{locked, quoted};
use crate::error::{Failure, exit};

/// The longest time between two checks of the lease. Timers do not advance while the machine is
/// suspended, so a kill may be this late after it resumes.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// How long a command may take to exit after it is asked to stop, unless its deadline comes first.
const GRACE: Duration = Duration::from_secs(5);
/// The bounds on how long before the deadline a command is warned that its lease cannot be renewed.
/// Within these bounds, the lead time is a tenth of the lease.
const WARNING_LEAD_RANGE: [Duration; 2] = [Duration::from_millis(200), Duration::from_secs(10)];
/// How long the command's child processes may outlive it after a termination signal.
const LEFTOVER_GRACE: Duration = Duration::from_secs(30);
/// A wait for the command's background processes is reported only after this time, so a `tee` that
/// is about to exit causes no message.
const REPORT_WAIT_AFTER: Duration = Duration::from_secs(1);

/// How far the watchdog has progressed in stopping the command.
#[derive(Clone, Copy)]
pub(super) enum StopState {
    Running,
    /// The command was asked to stop. It is killed at this time or, if `None`, when its lease ends.
    Stopping(Option<BootTime>),
    Killed(BootTime),
}

pub(super) struct Watchdog<'a> {
    pub(super) socket: &'a KeeperSocket,
    pub(super) keeper: Child,
    pub(super) command: Command,
    pub(super) grace: Duration,
    pub(super) stop_state: StopState,
    pub(super) stopped: Option<String>,
    pub(super) group: Option<Pid>,
    pub(super) status: Option<ExitStatus>,
    pub(super) wait_is_reported: bool,
    /// When the watchdog started to wait for the background work of a successful command.
    pub(super) finishing: Option<BootTime>,
    /// The output descriptors (1 or 2) that the supervisor captures through a pipe.
    pub(super) tapped: Vec<usize>,
}

/// The watchdog thread's work: starts the command, supervises it to its end, and cleans up.
/// The command runs as the child of a helper process, the keeper. `theirs` is the keeper's end of
/// `socket`.
pub(super) fn watch(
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
pub(super) fn start(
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

    pub(super) fn handle_stop(&self, signal: i32) {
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
    pub(super) fn check(&mut self) -> Duration {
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
    pub(super) fn is_interrupted(&self) -> bool {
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
