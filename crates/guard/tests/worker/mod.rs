//! A worker in its own process, which tests can freeze and kill.
//!
//! The test program starts itself again, with a task in the environment, and runs only the test
//! that `crate::WORKER_ENTRY` names. That is an ordinary test, which calls [`divert`] first.

use std::io::{BufRead as _, BufReader, Lines, Write as _};
use std::process::{Child, ChildStdout, Command, Stdio};

use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};

const TASK: &str = "GUARD_TEST_TASK";

pub(crate) struct Worker {
    pub(crate) process: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Worker {
    pub(crate) fn start(task: &[&str]) -> Self {
        let mut process = Command::new(std::env::current_exe().unwrap())
            .args([crate::WORKER_ENTRY, "--exact", "--nocapture", "--quiet"])
            .env(TASK, task.join("\n"))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let lines = BufReader::new(process.stdout.take().unwrap()).lines();
        Self { process, lines }
    }

    /// Waits for the worker's next output line that starts with the given word.
    pub(crate) fn expect_line(&mut self, word: &str) -> String {
        let line = self.lines.by_ref().map(Result::unwrap).find(|line| line.starts_with(word));
        line.unwrap_or_else(|| panic!("the worker ended without `{word}`"))
    }

    /// Resumes a worker that is waiting in [`pause_at`].
    pub(crate) fn resume(&mut self) {
        self.process.stdin.as_mut().unwrap().write_all(b"\n").unwrap();
    }

    /// Stops the process, and returns when all its threads have stopped.
    pub(crate) fn freeze(&self) {
        kill_process(self.pid(), Signal::STOP).unwrap();
        let (_, status) = waitpid(Some(self.pid()), WaitOptions::UNTRACED).unwrap().unwrap();
        assert!(status.stopped(), "the worker ended before it was frozen");
    }

    pub(crate) fn thaw(&self) {
        kill_process(self.pid(), Signal::CONT).unwrap();
    }

    fn pid(&self) -> Pid {
        Pid::from_child(&self.process)
    }
}

/// Kills the worker like `kill -9`, even if it is frozen.
impl Drop for Worker {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// If this process is a worker, does its task and exits.
pub(crate) fn divert(work: impl FnOnce(&[&str])) {
    if let Ok(task) = std::env::var(TASK) {
        work(&task.split('\n').collect::<Vec<_>>());
        std::process::exit(0);
    }
}

/// Waits for [`Worker::resume`].
pub(crate) fn pause_at(word: &str) {
    println!("{word}");
    std::io::stdin().read_line(&mut String::new()).unwrap();
}
