//! The keeper: a helper process between the supervisor (`tenure`) and the user's command. It
//! outlives the supervisor long enough to kill everything that the command has started.
//!
//! The keeper's standard input is one end of a socket. Over it, the supervisor sends the command
//! line and the command's own standard input, followed by one-byte orders. The keeper sends
//! [`KeeperEvent`]s. The socket closes when the supervisor exits. The keeper is a subreaper: a
//! descendant that loses its parent becomes its child. So when the keeper has no children, all of
//! the command's processes have exited. macOS has no subreapers, so there it polls for them.
//!
//! The command has its own process group, so that a signal to the supervisor's group reaches it
//! only once. But a terminal stops a process that reads from it, unless its group is in the
//! foreground. So when the command tries to read, the keeper moves the command's group into the
//! foreground, as a shell does, and restores the previous foreground group when the command stops
//! or exits.

use std::ffi::{OsStr, OsString};
use std::fs;
use std::io::{self, ErrorKind, IoSlice, IoSliceMut, Read as _, Write as _};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt as _;
use std::process::ExitCode;
use std::time::Duration;

use rustix::io::{Errno, FdFlags, fcntl_setfd};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags,
};
use rustix::process::{
    Pid, Signal, WaitId, WaitIdOptions, WaitOptions, getpid, getppid, kill_process,
    kill_process_group, setpgid, wait, waitid,
};
use rustix::termios::{tcgetpgrp, tcsetpgrp};
use tenure_platform::PLATFORM;
use tokio::io::AsyncReadExt as _;
use tokio::signal::unix::{SignalKind, signal};

use super::signals_to_catch;
use super::tree::{ProcessTracker, descendants, parent_of};

/// The keeper's name in process lists, followed by the process id of its supervisor. A `pkill` for
/// `tenure` or for the command must not match the keeper.
pub(super) const NAME: &str = "keeper-of-";

/// A flag in the one-byte orders that the supervisor sends to its keeper process. An order is a
/// signal number, by default for the command's process group. With this flag, every process that
/// the command has started is signalled instead.
pub(super) const ALL_DESCENDANTS: u8 = 0x80;
/// A flag in a supervisor's order: signal only the processes outside the command's group, because
/// the group has already been signalled.
pub(super) const OUTSIDE_GROUP: u8 = 0x40;
/// A flag in a supervisor's order: send the signal only to the command's own process.
pub(super) const COMMAND_ONLY: u8 = 0x20;
/// The order to kill every process that the command has started, repeatedly until none remains.
pub(super) const KILL_ALL: u8 = ALL_DESCENDANTS | 9;
/// The supervisor's order for the keeper process to exit and leave the command's processes running.
pub(super) const DETACH: u8 = 0;

pub(super) fn order(signal: Signal) -> u8 {
    u8::try_from(signal.as_raw()).unwrap_or(0)
}

/// How often to check the terminal while the command waits for it.
const TERMINAL_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How often a [`ProcessTracker`] looks for the processes that a command has left behind.
const SCAN_INTERVAL: Duration = Duration::from_millis(250);

/// An event that the keeper (the helper process that runs the command) reports to the supervisor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum KeeperEvent {
    /// The command has started, with this process id.
    Started(i32),
    /// The command could not be started, with this `errno`.
    NotStarted(i32),
    /// The command was stopped by this signal, which the supervisor did not request: it is waiting
    /// for the terminal, or the user has typed Ctrl-Z.
    Stopped(i32),
    /// The command has exited with this wait status.
    Ended(i32),
    /// Every process that the command started has exited too.
    Empty,
}

impl KeeperEvent {
    pub(super) const BYTES: usize = 5;

    fn bytes(self) -> [u8; Self::BYTES] {
        let (kind, number) = match self {
            Self::Started(pid) => (1, pid),
            Self::NotStarted(error) => (2, error),
            Self::Stopped(signal) => (3, signal),
            Self::Ended(status) => (4, status),
            Self::Empty => (5, 0),
        };
        let [a, b, c, d] = number.to_le_bytes();
        [kind, a, b, c, d]
    }

    pub(super) fn read([kind, number @ ..]: [u8; Self::BYTES]) -> io::Result<Self> {
        let number = i32::from_le_bytes(number);
        Ok(match kind {
            1 => Self::Started(number),
            2 => Self::NotStarted(number),
            3 => Self::Stopped(number),
            4 => Self::Ended(number),
            5 => Self::Empty,
            _ => return Err(ErrorKind::InvalidData.into()),
        })
    }
}

/// Sends the command line and the command's standard input to the keeper. The command line is not
/// passed in the keeper's arguments, because a process search for the command must not match the
/// keeper.
pub(super) fn send_command(
    mut socket: &UnixStream,
    words: &[OsString],
    has_terminal: bool,
    input: BorrowedFd<'_>,
) -> io::Result<()> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut with = SendAncillaryBuffer::new(&mut space);
    let input = [input];
    with.push(SendAncillaryMessage::ScmRights(&input));
    rustix::net::sendmsg(
        socket,
        &[IoSlice::new(&[has_terminal.into()])],
        &mut with,
        SendFlags::empty(),
    )?;
    let words = words.iter().map(|word| word.as_bytes()).collect::<Vec<_>>().join(&0);
    let length = u32::try_from(words.len()).map_err(|_| ErrorKind::ArgumentListTooLong)?;
    socket.write_all(&length.to_le_bytes())?;
    socket.write_all(&words)
}

struct CommandSpec {
    words: Vec<OsString>,
    has_terminal: bool,
    input: OwnedFd,
}

/// Receives what `send_command` has sent from the supervisor.
fn receive_command(mut socket: &UnixStream) -> io::Result<CommandSpec> {
    // The first byte carries the descriptor of the command's standard input with it.
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut ancillary = RecvAncillaryBuffer::new(&mut space);
    let mut has_terminal = [0];
    rustix::net::recvmsg(
        socket,
        &mut [IoSliceMut::new(&mut has_terminal)],
        &mut ancillary,
        RecvFlags::WAITALL,
    )?;
    let input = ancillary.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut files) => files.next(),
        _ => None,
    });
    let input = input.ok_or(ErrorKind::InvalidData)?;
    fcntl_setfd(&input, FdFlags::CLOEXEC)?;

    // The command line follows: its length, and then its words, separated by NUL.
    let mut length = [0; 4];
    socket.read_exact(&mut length)?;
    let mut words = vec![0; u32::from_le_bytes(length) as usize];
    socket.read_exact(&mut words)?;
    let words =
        words.split(|&byte| byte == 0).map(|word| OsString::from_vec(word.to_vec())).collect();
    Ok(CommandSpec { words, has_terminal: has_terminal == [1], input })
}

/// Runs the keeper (the helper that spawns and reaps a supervised command), if this process was
/// started as one.
pub(crate) fn run_if_keeper() -> Option<ExitCode> {
    let name = std::env::args_os().next()?;
    if !name.as_bytes().starts_with(NAME.as_bytes()) {
        return None;
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    // Errors need no report, because the supervisor sees the socket close.
    let state = runtime.and_then(|runtime| runtime.block_on(run_keeper()));
    Some(if state.is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Starts the command, and carries out the supervisor's orders until it is told to detach, or has
/// killed all of the command's processes.
async fn run_keeper() -> io::Result<()> {
    // Catch and ignore these signals. A service manager sends SIGTERM to every process, and this
    // helper process must outlive the command.
    let _caught: Vec<_> =
        signals_to_catch().map(|number| signal(SignalKind::from_raw(number.as_raw()))).collect();
    let mut child_changed = signal(SignalKind::child())?;
    PLATFORM.set_process_name(c"keeper");
    PLATFORM.prepare_to_supervise()?;

    let socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    let task = receive_command(&socket)?;
    let command = match start_command(&task) {
        Ok(command) => command,
        Err(error) => {
            let number = error.raw_os_error().unwrap_or(Errno::IO.raw_os_error());
            return (&socket).write_all(&KeeperEvent::NotStarted(number).bytes());
        }
    };
    let terminal = fs::File::open("/dev/tty").ok().filter(|_| task.has_terminal);
    drop(task);

    let mut state = KeeperState {
        command,
        tracker: ProcessTracker::if_needed(Some(command)),
        has_ended: false,
        is_empty: false,
        is_stop_ordered: false,
        terminal,
        previous_foreground: None,
        waits_for_terminal: false,
        socket: socket.try_clone()?,
    };
    state.report(KeeperEvent::Started(command.as_raw_pid()));

    follow_orders(&mut state, socket, &mut child_changed).await
}

/// Reaps the command's processes and carries out the supervisor's one-byte orders. Returns on the
/// order to detach, or when all processes are gone after a kill order or the supervisor's exit.
async fn follow_orders(
    state: &mut KeeperState,
    socket: UnixStream,
    child_changed: &mut tokio::signal::unix::Signal,
) -> io::Result<()> {
    socket.set_nonblocking(true)?;
    let mut orders = tokio::net::UnixStream::from_std(socket)?;
    let mut is_killing = false;
    loop {
        state.reap();
        if state.waits_for_terminal {
            state.grant_terminal();
        }
        if state.is_empty && is_killing {
            return Ok(());
        }

        let mut buffer = [0; 64];
        tokio::select! {
            read = orders.read(&mut buffer) => match read {
                Ok(count @ 1..) => {
                    for &order in &buffer[..count] {
                        match order {
                            DETACH => return Ok(()),
                            KILL_ALL => is_killing = true,
                            order => state.execute(order),
                        }
                    }
                }
                // The supervisor has ended.
                _ => is_killing = true,
            },
            _ = child_changed.recv() => {}
            // Keep killing until no process remains, because a process may have forked in the
            // meantime.
            () = tokio::time::sleep(Duration::from_millis(10)), if is_killing => {}
            () = tokio::time::sleep(TERMINAL_POLL_INTERVAL), if state.waits_for_terminal => {}
            // Without a subreaper (macOS), no signal reports the exit of an orphan, so poll.
            () = tokio::time::sleep(SCAN_INTERVAL),
                if state.has_ended && state.tracker.is_some() =>
            {
                state.tracker.as_mut().map(ProcessTracker::scan);
            }
        }
        if is_killing {
            state.execute(KILL_ALL);
        }
    }
}

fn start_command(task: &CommandSpec) -> io::Result<Pid> {
    let start = |program: &OsStr, args: &[OsString]| {
        let mut command = std::process::Command::new(program);
        let child = command.args(args).stdin(task.input.try_clone()?).process_group(0).spawn()?;
        io::Result::Ok(Pid::from_child(&child))
    };
    let (program, args) = task.words.split_first().ok_or(ErrorKind::InvalidInput)?;
    start(program, args).or_else(|error| match error.raw_os_error() {
        // The shell runs a script without `#!`, as with execvp(3).
        Some(number) if number == Errno::NOEXEC.raw_os_error() => {
            start("/bin/sh".as_ref(), &task.words)
        }
        _ => Err(error),
    })
}

struct KeeperState {
    command: Pid,
    tracker: Option<ProcessTracker>,
    has_ended: bool,
    is_empty: bool,
    /// Whether the command was stopped at the supervisor's request.
    is_stop_ordered: bool,
    /// The terminal, if the command may use it.
    terminal: Option<fs::File>,
    /// The process group to return to the foreground when the command no longer needs the terminal.
    previous_foreground: Option<Pid>,
    waits_for_terminal: bool,
    socket: UnixStream,
}

impl KeeperState {
    fn report(&self, event: KeeperEvent) {
        // Ignore write errors: if the supervisor has exited, the next read from the socket detects
        // it.
        let _ = (&self.socket).write_all(&event.bytes());
    }

    /// Reaps the processes that have exited, and reports changes in the command's state.
    fn reap(&mut self) {
        const ANY_CHANGE: WaitIdOptions = WaitIdOptions::EXITED
            .union(WaitIdOptions::STOPPED)
            .union(WaitIdOptions::NOWAIT)
            .union(WaitIdOptions::NOHANG);

        while !self.is_empty {
            // While the command has the terminal, reap nothing until the command itself exits or
            // stops.
            if self.previous_foreground.is_some() {
                // Restore the foreground group before `wait`. A process group disappears when its
                // last process is reaped, and the terminal cannot be taken from it afterwards.
                match waitid(WaitId::Pid(self.command), ANY_CHANGE) {
                    Ok(Some(_)) => self.restore_foreground(),
                    _ => return,
                }
            }

            match wait(WaitOptions::NOHANG | WaitOptions::UNTRACED) {
                Ok(Some((pid, status))) if pid == self.command && !self.has_ended => {
                    match status.stopping_signal() {
                        Some(signal) => self.handle_stop(signal),
                        None => {
                            self.has_ended = true;
                            self.report(KeeperEvent::Ended(status.as_raw()));
                        }
                    }
                }
                Ok(Some(_)) | Err(Errno::INTR) => {}
                Ok(None) => return,
                // Without a subreaper, descendants can be alive although there are no children.
                Err(_) if self.tracker.as_ref().is_some_and(|tracker| !tracker.is_empty()) => {
                    return;
                }
                // There are no children, so everything that the command has started has ended.
                Err(_) => {
                    self.is_empty = true;
                    self.report(KeeperEvent::Empty);
                }
            }
        }
    }

    /// Handles the command being stopped by a signal. If it only needs the terminal, moves it into
    /// the foreground and resumes it.
    fn handle_stop(&mut self, signal: i32) {
        if [Signal::TTIN, Signal::TTOU].map(Signal::as_raw).contains(&signal) {
            self.waits_for_terminal = self.terminal.is_some();
            if !self.waits_for_terminal || !self.grant_terminal() {
                self.report(KeeperEvent::Stopped(signal));
            }
        } else if !self.is_stop_ordered && self.foreground_of_supervisor().is_some() {
            self.report(KeeperEvent::Stopped(signal));
        }
    }

    /// The terminal's foreground process group, if the supervisor belongs to it.
    fn foreground_of_supervisor(&self) -> Option<Pid> {
        let group = tcgetpgrp(self.terminal.as_ref()?).ok()?;
        // This process's parent is the supervisor.
        contains_supervisor(getppid(), group).then_some(group)
    }

    /// Gives the command the terminal and resumes it, unless another job has the terminal.
    fn grant_terminal(&mut self) -> bool {
        let Some(previous_foreground) = self.foreground_of_supervisor() else { return false };
        if !self.set_foreground(self.command) {
            return false;
        }
        self.previous_foreground = Some(previous_foreground);
        self.waits_for_terminal = false;
        let _ = kill_process_group(self.command, Signal::CONT);
        true
    }

    fn restore_foreground(&mut self) {
        if let Some(previous_foreground) = self.previous_foreground.take() {
            self.set_foreground(previous_foreground);
        }
    }

    /// Moves a process group into the foreground. The kernel stops a background process that tries
    /// this, so this process briefly joins the current foreground group.
    fn set_foreground(&self, to: Pid) -> bool {
        let Some(terminal) = &self.terminal else { return false };
        let given = tcgetpgrp(terminal)
            .and_then(|foreground| setpgid(None, Some(foreground)))
            .and_then(|()| tcsetpgrp(terminal, to));
        let _ = setpgid(None, None);
        given.is_ok()
    }

    /// Sends the signal that a supervisor's one-byte order specifies. Errors are ignored, because
    /// the target may just have exited.
    fn execute(&mut self, order: u8) {
        // An order is a signal's number, plus bits that select its targets.
        let number = order & !(ALL_DESCENDANTS | OUTSIDE_GROUP | COMMAND_ONLY);
        let Some(signal) = Signal::from_named_raw(i32::from(number)) else { return };
        let targets_descendants = order & (ALL_DESCENDANTS | OUTSIDE_GROUP) != 0;
        let spares_group = order & OUTSIDE_GROUP != 0;
        let is_command_only = order & COMMAND_ONLY != 0;

        // Remember whether we have suspended the command, to tell that from a stop by the terminal.
        self.is_stop_ordered = match signal {
            Signal::TSTP | Signal::STOP => true,
            Signal::CONT => false,
            _ => self.is_stop_ordered,
        };

        // On systems without a subreaper, a tracker finds the descendants. Scan before signalling,
        // because a process that has ended no longer leads to its children.
        let tracked = self.tracker.as_mut().map(|tracker| {
            if order == KILL_ALL {
                // The command must not run past its deadline during the scan.
                self.is_stop_ordered = true;
                let _ = kill_process_group(self.command, Signal::STOP);
            }
            tracker.scan()
        });

        // Signal the command or its group, or else each descendant. `KILL_ALL` does both.
        if !targets_descendants || order == KILL_ALL {
            if !is_command_only {
                let _ = kill_process_group(self.command, signal);
            } else if !self.has_ended {
                let _ = kill_process(self.command, signal);
            }
        }
        if targets_descendants {
            for process in tracked.unwrap_or_else(|| descendants(getpid(), &[])) {
                if !spares_group || process.group != self.command.as_raw_pid() {
                    let _ = kill_process(process.pid, signal);
                }
            }
        }
    }
}

/// Whether a process group contains this supervisor or an enclosing one, such as a `tenure lock`
/// that runs `tenure once`.
pub(super) fn contains_supervisor(mut supervisor: Option<Pid>, group: Pid) -> bool {
    let is_keeper = |&process: &Pid| {
        PLATFORM.command_line(process).is_some_and(|line| line.starts_with(NAME.as_bytes()))
    };
    while let Some(process) = supervisor {
        if PLATFORM.process(process).is_some_and(|info| info.group == group.as_raw_pid()) {
            return true;
        }
        let outer = std::iter::successors(parent_of(process), |process| parent_of(*process))
            .find(is_keeper);
        supervisor = outer.and_then(parent_of);
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_line_is_transferred_unchanged() {
        let (ours, theirs) = UnixStream::pair().unwrap();
        let words = ["sh", "", "two words\n", "é"].map(OsString::from);
        send_command(&ours, &words, false, io::stdin().as_fd()).unwrap();
        let task = receive_command(&theirs).unwrap();
        assert_eq!((task.words, task.has_terminal), (words.to_vec(), false));
    }
}
