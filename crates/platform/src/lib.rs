//! What differs between Linux and macOS: clocks, socket options, and how processes are found.
//! `docs/start/platforms.md` describes the consequences for users.
//!
//! The implementation for macOS uses only interfaces that Linux has too. A debug build on Linux
//! selects it if the variable `PRETEND_MACOS` is set, so the tests run it without a Mac.
//!
//! Syncs need nothing here: on macOS, `File::sync_data` and `File::sync_all` use `F_FULLFSYNC`,
//! which flushes the drive's cache. A direct call of `fsync` would not.
#![cfg_attr(test, allow(clippy::unwrap_used))]

#[cfg(not(any(target_os = "linux", target_os = "macos")))]
compile_error!(
    "Tenure runs on Linux and macOS. On Windows, use WSL 2: see docs/start/platforms.md."
);

#[cfg(target_os = "linux")]
mod linux;
mod macos;

use std::ffi::{CStr, OsStr};
use std::io;
use std::os::unix::net::SocketAddr;
use std::path::PathBuf;
use std::sync::LazyLock;
use std::time::Duration;

use rustix::process::Pid;
use socket2::Socket;

/// The operating system that this program runs on.
pub static PLATFORM: LazyLock<&dyn Platform> = LazyLock::new(|| {
    #[cfg(target_os = "linux")]
    if !cfg!(debug_assertions) || std::env::var_os("PRETEND_MACOS").is_none() {
        return &linux::Linux;
    }
    &macos::MacOs
});

/// An entry of the process table. A parent or group outside of this PID namespace has the id 0.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Process {
    pub pid: Pid,
    pub parent: i32,
    pub group: i32,
    /// Equal for the processes of one session. On macOS, this is their controlling terminal.
    pub session: String,
    /// The start time, in the system's own format. It distinguishes this process from a later
    /// process with the same id.
    pub started: String,
}

/// The services of an operating system. Methods without a result are best effort.
pub trait Platform: Sync {
    /// Reads a monotonic clock that pauses while the computer sleeps. It never reads zero.
    fn monotonic_time(&self) -> Duration;

    /// Makes the kernel close a TCP connection whose data stays unsent or unacknowledged for
    /// `timeout`.
    fn set_tcp_user_timeout(&self, socket: &Socket, timeout: Duration);

    /// Whether a listener with `SO_REUSEADDR` can bind an address that an idle socket has bound.
    fn can_reserve_ports(&self) -> bool;

    /// The address of a Unix socket. On Linux, a leading `@` selects the abstract namespace.
    fn unix_address(&self, name: &OsStr) -> io::Result<SocketAddr>;

    /// Prepares this process for running a server. Above all, it raises the limit of open files.
    fn tune_for_server(&self);

    /// Drops the first `len` bytes of a file from the page cache; all of them if `len` is zero.
    fn evict_from_cache(&self, file: &std::fs::File, len: u64);

    /// Sets the nice value of the calling thread, and of no other thread.
    fn set_thread_priority(&self, nice: i32);

    /// Sets the name under which `pkill` finds this process. Call it on the main thread.
    fn set_process_name(&self, name: &CStr);

    /// The path that starts this program again.
    fn current_exe(&self) -> PathBuf;

    /// Returns a path from which processes of this user can read `secret` until this process exits,
    /// or `None` if that is impossible without writing it to a disk.
    fn share_secret(&self, secret: &[u8]) -> Option<String>;

    /// Whether SIGHUP is ignored, as under nohup(1).
    fn ignores_hangup(&self) -> bool;

    /// Whether a process can become a subreaper, which inherits its orphaned descendants.
    fn has_subreapers(&self) -> bool;

    /// Makes this process a subreaper, if the system has them.
    ///
    /// # Errors
    /// This process cannot supervise others. The message says what is missing.
    fn prepare_to_supervise(&self) -> io::Result<()>;

    /// Lists all processes. Zombies are included only on a system with subreapers.
    fn processes(&self) -> io::Result<Vec<Process>>;

    /// The children of a process, or `None` if only [`Self::processes`] can find them. The list can
    /// miss a child while another one exits.
    fn children(&self, _pid: Pid) -> Option<Vec<Pid>> {
        None
    }

    /// Looks up one process.
    fn process(&self, pid: Pid) -> Option<Process>;

    /// The arguments of a process, beginning with its name. The separator depends on the system.
    fn command_line(&self, pid: Pid) -> Option<Vec<u8>>;

    /// Identifies the file or pipe behind a descriptor of a process.
    fn open_file(&self, pid: Pid, descriptor: usize) -> Option<PathBuf>;
}
