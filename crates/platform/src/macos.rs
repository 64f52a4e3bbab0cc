//! macOS: processes are found with ps(1), and orphans move to launchd.
//!
//! `ps` is slower than libproc, but needs no unsafe code, and Linux has it with the same options.

use std::ffi::{CStr, OsStr};
use std::io;
use std::os::unix::net::SocketAddr;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::Command;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Resource, Rlimit, getrlimit, setrlimit};
use socket2::Socket;

use crate::{Platform, Process};

/// `OPEN_MAX`: the highest soft limit of open files that all versions of macOS accept.
const OPEN_FILES_MAX: u64 = 10_240;

/// One option for each column, because everything after a `=` may be taken as its heading.
const COLUMNS: &str = "-o pid= -o ppid= -o pgid= -o state= -o tty= -o lstart=";

pub(crate) struct MacOs;

impl Platform for MacOs {
    fn monotonic_time(&self) -> Duration {
        // Here `CLOCK_MONOTONIC` continues during sleep. `Instant` uses `CLOCK_UPTIME_RAW`, which
        // pauses.
        static START: LazyLock<Instant> = LazyLock::new(Instant::now);
        Duration::from_hours(1) + START.elapsed()
    }

    fn set_tcp_user_timeout(&self, _: &Socket, _: Duration) {}

    fn can_reserve_ports(&self) -> bool {
        false
    }

    fn unix_address(&self, name: &OsStr) -> io::Result<SocketAddr> {
        SocketAddr::from_pathname(name)
    }

    fn tune_for_server(&self) {
        // The soft limit is 256. The hard limit is usually "unlimited", which the kernel does not
        // honour.
        let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
        let wanted = maximum.unwrap_or(u64::MAX).min(OPEN_FILES_MAX);
        let _ = setrlimit(Resource::Nofile, Rlimit { current: current.max(Some(wanted)), maximum });
    }

    fn evict_from_cache(&self, _: &std::fs::File, _: u64) {}

    fn set_thread_priority(&self, _: i32) {
        // `setpriority` would slow down the whole process.
    }

    fn set_process_name(&self, _: &CStr) {}

    fn current_exe(&self) -> PathBuf {
        std::env::current_exe().unwrap_or_else(|_| "tenure".into())
    }

    fn share_secret(&self, _: &[u8]) -> Option<String> {
        None
    }

    fn ignores_hangup(&self) -> bool {
        // A child inherits ignored signals.
        run("/bin/sh", ["-c", "kill -HUP $$"]).is_ok()
    }

    fn has_subreapers(&self) -> bool {
        false
    }

    fn prepare_to_supervise(&self) -> io::Result<()> {
        ps(&format!("{COLUMNS} -p {}", std::process::id())).map(drop)
    }

    fn processes(&self) -> io::Result<Vec<Process>> {
        Ok(ps(&format!("{COLUMNS} -A"))?.lines().filter_map(parse_process).collect())
    }

    fn process(&self, pid: Pid) -> Option<Process> {
        parse_process(&ps(&format!("{COLUMNS} -p {}", pid.as_raw_pid())).ok()?)
    }

    fn command_line(&self, pid: Pid) -> Option<Vec<u8>> {
        ps(&format!("-o args= -p {}", pid.as_raw_pid())).ok().map(String::into_bytes)
    }

    fn open_file(&self, _: Pid, _: usize) -> Option<PathBuf> {
        None
    }
}

fn ps(options: &str) -> io::Result<String> {
    run("/bin/ps", options.split(' '))
}

/// Runs a program, and returns its output if it succeeds.
fn run<'a>(program: &str, args: impl IntoIterator<Item = &'a str>) -> io::Result<String> {
    // The locale and the time zone must not change the output, and Ctrl-C must not interrupt it.
    match Command::new(program).args(args).env_clear().env("TZ", "UTC0").process_group(0).output() {
        Ok(output) if output.status.success() => {
            Ok(String::from_utf8_lossy(&output.stdout).into_owned())
        }
        Ok(output) => Err(io::Error::other(format!("{program} failed with {}", output.status))),
        Err(error) => Err(io::Error::other(format!("cannot run {program}: {error}"))),
    }
}

/// Parses a line with [`COLUMNS`]. Returns `None` for a zombie.
fn parse_process(line: &str) -> Option<Process> {
    let mut fields = line.split_whitespace();
    let mut next = || fields.next()?.parse().ok();
    let pid = Pid::from_raw(next()?)?;
    let parent = next()?;
    let group = next()?;
    let is_zombie = fields.next()?.starts_with('Z');
    let session = fields.next()?.to_owned();

    (!is_zombie).then(|| Process {
        pid,
        parent,
        group,
        session,
        started: fields.collect::<Vec<_>>().join(" "),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_list_excludes_zombies_and_the_kernel() {
        let lines = [
            "    0     0     0 Rs   ??       Mon Nov  2 08:00:00 2026    ",
            "  812   790   811 S+   ttys001  Tue Nov  3 09:41:07 2026    ",
            "  813   812   811 Z+   ttys001  Tue Nov  3 09:41:08 2026    ",
        ];
        let [session, started] = ["ttys001", "Tue Nov 3 09:41:07 2026"].map(str::to_owned);
        let process =
            Process { pid: Pid::from_raw(812).unwrap(), parent: 790, group: 811, session, started };
        assert_eq!(lines.map(parse_process), [None, Some(process), None]);
    }
}
