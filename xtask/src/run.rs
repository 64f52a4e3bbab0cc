//! Runs programs as steps, and counts the test results that they print.

use std::collections::VecDeque;
use std::io::{BufRead as _, BufReader, IsTerminal as _, Read, Write};
use std::path::PathBuf;
use std::process::{Command, ExitCode, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

/// How long the output of a step is read after its end.
const LAST_WORDS: Duration = Duration::from_secs(10);

/// The lines of a failed step that are repeated at the end.
const LAST_LINES: usize = 25;

/// The flag that `cargo clippy -- -D warnings` passes to the compiler.
const DENY_WARNINGS: &str = "-Dwarnings__CLIPPY_HACKERY__";

/// The folder of the workspace.
pub(crate) fn root() -> PathBuf {
    let here = PathBuf::from(env!("CARGO_MANIFEST_DIR"));
    here.parent().map_or(here.clone(), PathBuf::from)
}

/// Standard output, or a buffer for steps that run in the background.
#[derive(Default, Clone)]
struct Output(Option<Arc<Mutex<Vec<u8>>>>);

impl Write for Output {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        match &self.0 {
            Some(buffer) => buffer.lock().unwrap_or_else(PoisonError::into_inner).write(bytes),
            None => std::io::stdout().write(bytes),
        }
    }

    fn flush(&mut self) -> std::io::Result<()> {
        std::io::stdout().flush()
    }
}

/// The result of a step, with the number of tests in its output.
#[derive(Default)]
pub(crate) struct Outcome {
    passed: u64,
    failed: u64,
    /// The names of failed tests, as printed by test runners.
    names: Vec<String>,
    complaint: Option<String>,
    last_lines: VecDeque<String>,
}

impl Outcome {
    pub(crate) fn failed(why: &str) -> Self {
        Self { failed: 1, complaint: Some(why.to_owned()), ..Self::default() }
    }

    pub(crate) fn ok() -> Self {
        Self { passed: 1, ..Self::default() }
    }

    pub(crate) fn is_ok(&self) -> bool {
        self.failed == 0
    }

    /// Succeeds only if both do. `next` is skipped after a failure.
    pub(crate) fn and(self, next: impl FnOnce() -> Self) -> Self {
        if self.failed > 0 { self } else { next() }
    }
}

/// The sum of all steps.
#[derive(Default)]
pub(crate) struct Tally {
    passed: u64,
    failed: u64,
    failures: Vec<String>,
    /// The last lines of each failed step, because a reader may only see the end of a long log.
    details: String,
    done: Vec<String>,
    output: Output,
}

impl Tally {
    /// Runs a step and counts it. If the step reports tests of its own, those are counted instead.
    pub(crate) fn step(&mut self, name: &str, step: impl FnOnce(&Runner) -> Outcome) {
        let _ = writeln!(self.output, "\n== {name}");
        let began = Instant::now();
        let outcome = step(&self.runner());
        self.passed += outcome.passed;
        self.failed += outcome.failed;
        if outcome.failed > 0 {
            self.failures.push(format!("{name}: {}", outcome.complaint.as_deref().unwrap_or("tests failed")));
            self.failures.extend(outcome.names.into_iter().map(|test| format!("  {test}")));
            self.details += &format!("The end of \"{name}\":\n");
            self.details.extend(outcome.last_lines.iter().map(|line| format!("  | {line}\n")));
        }
        let _ = writeln!(
            self.output,
            "== {name}: {} passed, {} failed in {:.0} s",
            outcome.passed,
            outcome.failed,
            began.elapsed().as_secs_f64()
        );
    }

    /// Runs two sequences of steps at the same time. The output of `background` is shown after that
    /// of `foreground`.
    pub(crate) fn together<T>(
        &mut self,
        background: impl FnOnce(&mut Self) + Send,
        foreground: impl FnOnce(&mut Self) -> T,
    ) -> T {
        let buffer = Arc::new(Mutex::new(Vec::new()));
        let mut other = Self { output: Output(Some(buffer.clone())), done: self.done.clone(), ..Self::default() };
        let result = std::thread::scope(|scope| {
            scope.spawn(|| background(&mut other));
            foreground(self)
        });
        let _ = self.output.write_all(&buffer.lock().unwrap_or_else(PoisonError::into_inner));
        self.passed += other.passed;
        self.failed += other.failed;
        self.failures.extend(other.failures);
        self.details += &other.details;
        self.done.extend(other.done);
        result
    }

    fn runner(&self) -> Runner {
        Runner { output: self.output.clone(), ..Runner::default() }
    }

    /// A step that other steps need. It runs once, and is only printed if it fails.
    pub(crate) fn quiet_step(&mut self, name: &str, step: impl FnOnce(&Runner) -> Outcome) -> bool {
        if self.done.iter().any(|d| d == name) {
            return true;
        }
        let outcome = step(&self.runner());
        if outcome.failed > 0 {
            self.failed += 1;
            self.failures.push(format!("{name}: {}", outcome.complaint.as_deref().unwrap_or("failed")));
            return false;
        }
        self.done.push(name.to_owned());
        true
    }

    pub(crate) fn close(self) -> ExitCode {
        print!("\n{}", self.details);
        for failure in &self.failures {
            println!("FAILED {failure}");
        }
        println!("{} passed, {} failed", self.passed, self.failed);
        if self.failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
    }
}

/// Starts programs for a step.
#[derive(Default, Clone)]
pub(crate) struct Runner {
    folder: Option<String>,
    environment: Vec<(String, String)>,
    output: Output,
    is_nice: bool,
}

impl Runner {
    pub(crate) fn in_folder(&self, folder: &str) -> Self {
        Self { folder: Some(folder.to_owned()), ..self.clone() }
    }

    pub(crate) fn with(mut self, name: &str, value: &str) -> Self {
        self.environment.push((name.to_owned(), value.to_owned()));
        self
    }

    /// Programs only get the processor time that others leave.
    pub(crate) fn nice(&self) -> Self {
        Self { is_nice: true, ..self.clone() }
    }

    /// Compiles with clippy, so that its lints do not need a second build. In CI, incremental data
    /// would never be used again. All builds must use the same settings, or each starts from the
    /// beginning.
    pub(crate) fn building(&self) -> Self {
        let runner = self.clone().with("RUSTC_WORKSPACE_WRAPPER", "clippy-driver").with("CLIPPY_ARGS", DENY_WARNINGS);
        if std::env::var_os("CI").is_some() { runner.with("CARGO_INCREMENTAL", "0") } else { runner }
    }

    /// Runs cargo with these words, and then with `more`.
    pub(crate) fn cargo(&self, words: &str, more: &[&str]) -> Outcome {
        let words: Vec<&str> = words.split(' ').chain(more.iter().copied()).collect();
        self.building().command(env!("CARGO"), &words)
    }

    /// Runs a program to its end, shows its output, and counts the totals in it. An exit code other
    /// than 0 is a failure in any case.
    pub(crate) fn command(&self, program: &str, args: &[&str]) -> Outcome {
        let mut command = Command::new(if self.is_nice { "nice" } else { program });
        if self.is_nice {
            command.args(["-n", "19", program]);
        }
        command.args(args).stdin(Stdio::null()).stdout(Stdio::piped());
        command.current_dir(self.folder.as_ref().map_or_else(root, |f| root().join(f)));
        // `cargo run` describes xtask in these. Some build scripts watch them, and would run again.
        let is_ours = |name: &str| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_");
        for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_str().is_some_and(is_ours)) {
            command.env_remove(name);
        }
        command.envs(self.environment.iter().map(|(n, v)| (n, v)));
        // A process that a step has left running must not keep our own output open.
        if !std::io::stderr().is_terminal() || self.output.0.is_some() {
            command.stderr(Stdio::piped());
        }
        let mut child = match command.spawn() {
            Ok(child) => child,
            Err(e) => return Outcome::failed(&format!("{program} does not start: {e}")),
        };
        // The channel closes when both threads have read to the end.
        let (counted, results) = mpsc::channel();
        if let Some(mut errors) = child.stderr.take() {
            let reading = counted.clone();
            let mut to: Box<dyn Write + Send> =
                if self.output.0.is_some() { Box::new(self.output.clone()) } else { Box::new(std::io::stderr()) };
            std::thread::spawn(move || {
                let _ = std::io::copy(&mut errors, &mut to);
                drop(reading);
            });
        }
        if let Some(output) = child.stdout.take() {
            let to = self.output.clone();
            std::thread::spawn(move || counted.send(count_totals(output, to)));
        }
        let status = match child.wait() {
            Ok(status) => status,
            Err(e) => return Outcome::failed(&format!("{program}: {e}")),
        };
        let mut outcome = Outcome::default();
        loop {
            match results.recv_timeout(LAST_WORDS) {
                Ok(counted) => outcome = counted,
                Err(RecvTimeoutError::Disconnected) => break,
                Err(RecvTimeoutError::Timeout) => {
                    return Outcome::failed(&format!("{program} ended with {status} and left processes running"));
                }
            }
        }
        if status.success() && outcome.failed == 0 {
            return Outcome { passed: outcome.passed.max(1), ..outcome };
        }
        let complaint = Some(format!("{program} ended with {status}"));
        Outcome { failed: outcome.failed.max(1), complaint, ..outcome }
    }
}

/// Copies the output, adds up the totals that test runners print, and keeps the names of failed
/// tests, which are repeated at the end.
fn count_totals(output: impl Read, mut to: Output) -> Outcome {
    let (mut lines, mut bytes) = (BufReader::new(output), Vec::new());
    let mut counted = Outcome::default();
    while lines.read_until(b'\n', &mut bytes).is_ok_and(|n| n > 0) {
        let _ = to.write_all(&bytes);
        let line = String::from_utf8_lossy(&bytes);
        let (passed, failed) = totals(&line).unwrap_or_default();
        counted.passed += passed;
        counted.failed += failed;
        counted.names.extend(failed_test(&line).map(str::to_owned));
        if counted.last_lines.len() == LAST_LINES {
            counted.last_lines.pop_front();
        }
        counted.last_lines.push_back(line.trim_end().chars().take(200).collect());
        bytes.clear();
    }
    counted
}

/// Finds `test a::b ... FAILED`, `FAILED tests/page/test_x.py::test_y - why` or the same with
/// `ERROR`, and `--- FAIL: TestZ (1.2s)`.
fn failed_test(line: &str) -> Option<&str> {
    let line = line.trim();
    let by_cargo = || line.strip_prefix("test ")?.strip_suffix(" ... FAILED");
    by_cargo()
        .or_else(|| ["FAILED ", "FAIL ", "--- FAIL: ", "ERROR tests/"].iter().find_map(|word| line.strip_prefix(word)))
}

/// Finds `test result: ok. 3 passed; 0 failed; ...`, `3 passed, 0 failed`, or a package of `go
/// test`.
fn totals(line: &str) -> Option<(u64, u64)> {
    let line = line.trim_end();
    if line.starts_with("ok  \t") {
        return Some((1, 0));
    }
    if line.starts_with("FAIL\t") {
        return Some((0, 1));
    }
    let counts = line.strip_prefix("test result: ").map_or(line, |l| l.split_once(". ").map_or(l, |(_, rest)| rest));
    let words: Vec<&str> = counts.split([' ', ',', ';']).filter(|w| !w.is_empty()).collect();
    match words.as_slice() {
        [p, "passed", f, "failed", ..] => Some((p.parse().ok()?, f.parse().ok()?)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::{failed_test, totals};

    #[test]
    fn what_failed_is_named() {
        assert_eq!(failed_test("test tls::a ... FAILED\n"), Some("tls::a"));
        assert_eq!(
            failed_test("FAILED tests/page/test_x.py::test_y - why\n"),
            Some("tests/page/test_x.py::test_y - why")
        );
        assert_eq!(failed_test("    --- FAIL: TestZ/deep (1.20s)\n"), Some("TestZ/deep (1.20s)"));
        assert_eq!(failed_test("ERROR tests/page/test_x.py::test_y - why\n"), Some("page/test_x.py::test_y - why"));
        assert_eq!(failed_test("test tls::a ... ok\n"), None);
        assert_eq!(failed_test("test result: FAILED. 3 passed; 2 failed\n"), None);
    }

    #[test]
    fn totals_of_the_runners() {
        let check = |line: &str, expected| assert_eq!(totals(line), expected, "{line}");
        check(
            "test result: ok. 12 passed; 0 failed; 1 ignored; 0 measured; 0 filtered out; finished in 0.00s",
            Some((12, 0)),
        );
        check("test result: FAILED. 3 passed; 2 failed; 0 ignored; 0 measured; 0 filtered out", Some((3, 2)));
        check("7 passed, 1 failed", Some((7, 1)));
        check("ok  \ttests/clients\t1.2s", Some((1, 0)));
        check("FAIL\ttests/clients\t1.2s", Some((0, 1)));
        check("all is passed over", None);
    }
}
