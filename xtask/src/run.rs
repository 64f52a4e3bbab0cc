//! Runs the programs of a suite, shows their output, and collects the test results in it.

use crate::results::{FailedTest, Results};
use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, IsTerminal as _, Read, Write as _};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

/// How long to wait for a program's output pipes to close after it has exited.
const OUTPUT_LIMIT: Duration = Duration::from_secs(60);

/// A result whose error is a one-line description of the failure.
pub(crate) type Result<T = ()> = std::result::Result<T, String>;

/// Whether checks should rewrite the files that they would otherwise complain about.
pub(crate) fn is_update() -> bool {
    std::env::var("UPDATE").is_ok_and(|value| value == "1")
}

/// The directory of the workspace.
pub(crate) fn root() -> PathBuf {
    let here = PathBuf::from(env!("CARGO_MANIFEST_DIR"));
    here.parent().map_or(here.clone(), PathBuf::from)
}

/// The absolute path of a file in the workspace.
pub(crate) fn path(relative: &str) -> String {
    root().join(relative).display().to_string()
}

pub(crate) fn is_ci() -> bool {
    std::env::var("CI").is_ok_and(|value| !["", "0", "false"].contains(&value.as_str()))
}

/// `PATH` for all programs. Debian keeps servers such as nginx in directories that only root has in
/// its `PATH`.
pub(crate) fn search_path() -> String {
    format!("{}:/usr/sbin:/sbin", std::env::var("PATH").unwrap_or_default())
}

/// Runs `task` once for all suites that need it. Later callers wait for the first one's result.
pub(crate) fn once(name: &str, task: impl FnOnce() -> Result) -> Result {
    static TASKS: Mutex<BTreeMap<String, Arc<OnceLock<Result>>>> = Mutex::new(BTreeMap::new());
    let result = Arc::clone(lock(&TASKS).entry(name.to_owned()).or_default());
    result.get_or_init(task).clone()
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Starts programs for one suite. Its copies may have their own directory and environment, but
/// share the suite's results.
#[derive(Default, Clone)]
pub(crate) struct Runner {
    directory: String,
    environment: Vec<(String, String)>,
    /// Printed before each line, because several suites may run at once.
    prefix: String,
    results: Arc<Mutex<Results>>,
}

impl Runner {
    pub(crate) fn with_prefix(prefix: String) -> Self {
        Self { prefix, ..Self::default() }
    }

    /// Returns a runner with another working directory, given relative to the workspace.
    pub(crate) fn in_directory(&self, directory: &str) -> Self {
        Self { directory: directory.to_owned(), ..self.clone() }
    }

    pub(crate) fn with(&self, name: &str, value: &str) -> Self {
        let mut runner = self.clone();
        runner.environment.push((name.to_owned(), value.to_owned()));
        runner
    }

    /// A runner for installing and building: it shares the output, but has the default directory
    /// and environment.
    pub(crate) fn plain(&self) -> Self {
        Self { directory: String::new(), environment: Vec::new(), ..self.clone() }
    }

    pub(crate) fn results(&self) -> MutexGuard<'_, Results> {
        lock(&self.results)
    }

    /// Counts an error as a failed test, so that the rest of the suite can still run.
    pub(crate) fn or_fail<T>(&self, result: Result<T>) -> Option<T> {
        result
            .map_err(|name| {
                self.results().failures.push(FailedTest { name, selection: String::new() })
            })
            .ok()
    }

    pub(crate) fn print(&self, line: &str) {
        // Tests only capture `println!`. Elsewhere avoid it, because it panics if a reader such as
        // `head` has closed the pipe.
        if cfg!(test) {
            println!("{}{line}", self.prefix);
        } else {
            let _ = writeln!(std::io::stdout(), "{}{line}", self.prefix);
        }
    }

    /// Runs cargo with the space-separated arguments in `words`, followed by `more`.
    pub(crate) fn cargo(&self, words: &str, more: &[&str]) -> Result {
        self.run(env!("CARGO"), words, more)
    }

    /// Fails if a finished build had warnings, which cargo repeats when it gets the same command.
    pub(crate) fn deny_warnings(&self, words: &str) -> Result {
        let output = self
            .command(env!("CARGO"))
            .args(words.split(' '))
            .arg("--message-format=json")
            .output();
        let output = output.map_err(|error| format!("cannot start cargo: {error}"))?;
        let has_warnings =
            String::from_utf8_lossy(&output.stdout).contains(r#""reason":"compiler-message""#);
        if has_warnings || !output.status.success() {
            Err("the compiler has warnings".to_owned())
        } else {
            Ok(())
        }
    }

    /// Runs a program with the space-separated arguments in `words`, followed by `more`. Fails
    /// unless the exit code is 0.
    pub(crate) fn run(&self, program: &str, words: &str, more: &[&str]) -> Result {
        let name = program.rsplit('/').next().unwrap_or(program);
        let mut command = self.command(program);
        command.args(words.split_whitespace()).args(more);
        command.stdin(Stdio::null()).stdout(Stdio::piped());
        // A suite that runs alone at a terminal keeps cargo's colours and progress bar.
        if !self.prefix.is_empty() || !std::io::stderr().is_terminal() {
            command.stderr(Stdio::piped());
        }
        let mut child = command.spawn().map_err(|error| format!("cannot start {name}: {error}"))?;

        // The channel closes when both threads have read to the end.
        let (open, closed) = mpsc::channel::<()>();
        self.copy(child.stdout.take(), Results::parse, open.clone());
        self.copy(child.stderr.take(), Results::remember, open);

        let cpu_time = cpu_time_at_exit(child.id());
        self.results().cpu_time += cpu_time.unwrap_or_default();
        let status = child.wait().map_err(|error| format!("{name}: {error}"))?;

        // If the output stays open after the exit, a descendant of the program still has it.
        if closed.recv_timeout(OUTPUT_LIMIT) == Err(RecvTimeoutError::Timeout) {
            return Err(format!("{name} ended with {status} and left processes running"));
        }
        if status.success() { Ok(()) } else { Err(format!("{name} ended with {status}")) }
    }

    /// Runs a program like [`Self::run`], and returns whether it has succeeded, and its output.
    pub(crate) fn output(
        &self,
        program: &str,
        words: &str,
        more: &[&str],
    ) -> Result<(bool, String)> {
        let done = self.command(program).args(words.split_whitespace()).args(more).output();
        let done = done.map_err(|error| format!("cannot start {program}: {error}"))?;
        let output = String::from_utf8_lossy(&[done.stdout, done.stderr].concat()).into_owned();
        Ok((done.status.success(), output))
    }

    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        command.current_dir(root().join(&self.directory));
        // `cargo run` sets these variables to describe xtask. Remove them, because some build
        // scripts watch them and would run again.
        let is_ours =
            |name: &str| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_");
        for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_str().is_some_and(is_ours))
        {
            command.env_remove(name);
        }
        // The suites expect our programs in `target`, and colours would hide the results.
        command
            .env("CARGO_TARGET_DIR", path("target"))
            .env_remove("FORCE_COLOR")
            .env_remove("PY_COLORS");
        // Packages are installed without bytecode, so Python must keep what it compiles.
        command.env_remove("PYTHONDONTWRITEBYTECODE");
        // Servers of tests must leave no notes of their paths in the user's state directory.
        command.env("XDG_STATE_HOME", "/dev/null");
        command
            .env("PATH", search_path())
            .env("PYTHONUNBUFFERED", "1")
            .envs(self.environment.iter().cloned());
        command
    }

    /// Prints and records each line on a new thread, which drops `open` at the end.
    fn copy(
        &self,
        output: Option<impl Read + Send + 'static>,
        record: fn(&mut Results, &str),
        open: mpsc::Sender<()>,
    ) {
        let Some(output) = output else { return };
        let runner = self.clone();
        std::thread::spawn(move || {
            for bytes in BufReader::new(output).split(b'\n').map_while(std::io::Result::ok) {
                let line = String::from_utf8_lossy(&bytes);
                runner.print(&line);
                record(&mut runner.results(), line.trim_end());
            }
            drop(open);
        });
    }
}

/// Waits until a child has exited, and returns its CPU time with that of the processes that it has
/// waited for. The standard library has no `wait4`, so this reads the zombie's `proc_pid_stat(5)`.
fn cpu_time_at_exit(pid: u32) -> Option<Duration> {
    const CLOCK_TICK: Duration = Duration::from_millis(10);
    loop {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
        let fields: Vec<&str> = stat.rsplit_once(") ")?.1.split(' ').collect();
        if fields[0] == "Z" {
            return fields
                .get(11..15)?
                .iter()
                .map(|ticks| Some(CLOCK_TICK * ticks.parse().ok()?))
                .sum();
        }
        std::thread::sleep(5 * CLOCK_TICK);
    }
}
