//! The socket between the supervisor and its keeper.

use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicBool, AtomicI32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::Signal;

use super::keeper::{KeeperEvent, order};
use crate::common::locked;

/// The supervisor's end of the socket to a keeper, the helper process that runs one command.
pub(super) struct KeeperSocket {
    pub(super) stream: UnixStream,
    /// Signal orders that are queued until the keeper process has received the command line; `None`
    /// after that.
    pub(super) early: Mutex<Option<Vec<u8>>>,
    pub(super) is_cancelled: AtomicBool,
    /// The last signal that asked the command to end.
    pub(super) end_signal: AtomicI32,
    /// The pid of the keeper (the command's parent process), once it has started.
    pub(super) keeper: AtomicI32,
}

pub(super) static RUNNING: Mutex<Vec<Arc<KeeperSocket>>> = Mutex::new(Vec::new());

/// Opens descriptors while no keeper is being started. macOS sets close-on-exec in a second step,
/// so another command could inherit them and keep them open.
pub(super) fn between_spawns<T>(open: fn() -> T) -> T {
    let _running = locked(&RUNNING);
    open()
}

impl KeeperSocket {
    pub(super) fn open(stream: UnixStream) -> Arc<Self> {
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

    pub(super) fn close(&self) {
        locked(&RUNNING).retain(|socket| !std::ptr::eq(&**socket, self));
        let _ = self.stream.shutdown(std::net::Shutdown::Both);
    }

    pub(super) fn order(&self, order: u8) {
        match &mut *locked(&self.early) {
            Some(early) => early.push(order),
            // Ignore write errors: if the keeper process has exited, so has the command that it
            // ran.
            None => drop((&self.stream).write_all(&[order])),
        }
    }

    pub(super) fn signal(&self, signal: Signal) {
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
    pub(super) fn has_event(&self, limit: Duration) -> bool {
        let limit = Timespec::try_from(limit).expect("it is short");
        poll(&mut [PollFd::new(&self.stream, PollFlags::IN)], Some(&limit))
            .is_ok_and(|ready| ready > 0)
    }

    /// The next event from the keeper process, or `None` if none arrives within `limit`.
    pub(super) fn receive(&self, limit: Duration) -> io::Result<Option<KeeperEvent>> {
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
