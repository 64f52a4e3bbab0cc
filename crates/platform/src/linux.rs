//! Linux: processes are found in `/proc`, and none can escape from a subreaper.

use std::ffi::{CStr, OsStr};
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::fd::IntoRawFd as _;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use rustix::fs::{MemfdFlags, memfd_create};
use rustix::process::{Pid, Resource, Rlimit, getpid, getrlimit, setrlimit};
use rustix::time::{ClockId, clock_gettime};
use socket2::Socket;

use crate::{Platform, Process};

pub(crate) struct Linux;

impl Platform for Linux {
    fn monotonic_time(&self) -> Duration {
        let time = clock_gettime(ClockId::Monotonic);
        Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
    }

    fn set_tcp_user_timeout(&self, socket: &Socket, timeout: Duration) {
        let _ = socket.set_tcp_user_timeout(Some(timeout));
    }

    fn can_reserve_ports(&self) -> bool {
        true
    }

    fn unix_address(&self, name: &OsStr) -> io::Result<SocketAddr> {
        match name.as_encoded_bytes().strip_prefix(b"@") {
            Some(name) => SocketAddr::from_abstract_name(name),
            None => SocketAddr::from_pathname(name),
        }
    }

    fn tune_for_server(&self) {
        // Transparent huge pages double the memory of an empty member, and make it grow in steps.
        let _ = rustix::thread::disable_transparent_huge_pages(true);
        // The soft limit is 1,024 on most systems.
        let maximum = getrlimit(Resource::Nofile).maximum;
        let _ = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
    }

    fn evict_from_cache(&self, file: &File, len: u64) {
        let _ = rustix::fs::fadvise(
            file,
            0,
            std::num::NonZeroU64::new(len),
            rustix::fs::Advice::DontNeed,
        );
        // Readahead would bring the file back in large folios, which slow down small writes.
        let _ = rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::Random);
    }

    fn set_thread_priority(&self, nice: i32) {
        // Despite its name, this call affects only the calling thread.
        let _ = rustix::process::setpriority_process(None, nice);
    }

    fn set_process_name(&self, name: &CStr) {
        let _ = rustix::thread::set_name(name);
    }

    fn current_exe(&self) -> PathBuf {
        // This is the running version, even after an upgrade has replaced its file.
        "/proc/self/exe".into()
    }

    fn share_secret(&self, secret: &[u8]) -> Option<String> {
        let mut file = File::from(memfd_create("secret", MemfdFlags::CLOEXEC).ok()?);
        file.write_all(secret).ok()?;
        Some(format!("/proc/{}/fd/{}", std::process::id(), file.into_raw_fd()))
    }

    fn ignores_hangup(&self) -> bool {
        let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
        let mask = status
            .lines()
            .find_map(|line| u64::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
        mask.is_some_and(|signals| signals & 1 != 0)
    }

    fn has_subreapers(&self) -> bool {
        true
    }

    fn prepare_to_supervise(&self) -> io::Result<()> {
        fs::read("/proc/self/stat").map_err(|error| {
            io::Error::other(format!(
                "/proc is not readable: {error}; mount it with `mount -t proc proc /proc`"
            ))
        })?;
        Ok(rustix::process::set_child_subreaper(Some(getpid()))?)
    }

    fn processes(&self) -> io::Result<Vec<Process>> {
        let pid = |entry: fs::DirEntry| Pid::from_raw(entry.file_name().to_str()?.parse().ok()?);
        Ok(fs::read_dir("/proc")?
            .flatten()
            .filter_map(pid)
            .filter_map(|pid| self.process(pid))
            .collect())
    }

    fn children(&self, pid: Pid) -> Option<Vec<Pid>> {
        // These files are an option of the kernel.
        fs::metadata("/proc/thread-self/children").ok()?;

        let threads =
            fs::read_dir(format!("/proc/{}/task", pid.as_raw_pid())).into_iter().flatten();
        let mut children = Vec::new();
        for thread in threads.flatten() {
            let listed = fs::read_to_string(thread.path().join("children")).unwrap_or_default();
            let ids = listed.split_whitespace().filter_map(|id| Pid::from_raw(id.parse().ok()?));
            children.extend(ids);
        }
        Some(children)
    }

    fn process(&self, pid: Pid) -> Option<Process> {
        // The format is `4711 (any name) S 4710 4711 4700 ...`: pid, name, state, parent, group,
        // session. The start time is field 22. rustix's `getpgid` and `getsid` would be simpler,
        // but they panic if the result is outside this PID namespace.
        let stat = fs::read(format!("/proc/{}/stat", pid.as_raw_pid())).ok()?;
        let name_end = stat.iter().rposition(|&byte| byte == b')')?;
        let mut fields =
            std::str::from_utf8(&stat[name_end + 1..]).ok()?.split_whitespace().skip(1);
        let mut next = || fields.next()?.parse().ok();
        Some(Process {
            pid,
            parent: next()?,
            group: next()?,
            session: fields.next()?.to_owned(),
            started: fields.nth(15)?.to_owned(),
        })
    }

    fn command_line(&self, pid: Pid) -> Option<Vec<u8>> {
        fs::read(format!("/proc/{}/cmdline", pid.as_raw_pid())).ok()
    }

    fn open_file(&self, pid: Pid, descriptor: usize) -> Option<PathBuf> {
        fs::read_link(format!("/proc/{}/fd/{descriptor}", pid.as_raw_pid())).ok()
    }
}
