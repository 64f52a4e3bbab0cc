//! Selects suites, runs them, and reports the results.
//!
//! A suite is named `group` or `group/part`. The parts of a group may share files, so they run one
//! after the other. Different groups may run at the same time.

use crate::needs::{self, Need, ROOT};
use crate::results::Results;
use crate::run::{Result, Runner, is_ci, lock};
use std::fmt::Write as _;
use std::process::ExitCode;
use std::sync::Mutex;
use std::time::{Duration, Instant};

type Run = fn(&Runner, &[&str]) -> Result;

#[derive(Clone, Copy)]
pub(crate) struct Suite {
    pub(crate) name: &'static str,
    /// The suite's prerequisites. It is skipped if any is unmet.
    pub(crate) needs: &'static [Need],
    /// Prerequisites for only some of the suite's tests. If one is unmet, the suite skips those
    /// tests itself.
    pub(crate) wants: &'static [Need],
    /// The arguments for `run` if the command line has none.
    default_args: &'static str,
    environment: &'static [(&'static str, &'static str)],
    /// Whether it asserts limits on time, which a busy machine can miss once.
    is_timed: bool,
    run: Run,
}

pub(crate) const fn suite(
    name: &'static str,
    needs: &'static [Need],
    default_args: &'static str,
    run: Run,
) -> Suite {
    Suite { name, needs, wants: &[], default_args, environment: &[], is_timed: false, run }
}

impl Suite {
    pub(crate) const fn needing(self, needs: &'static [Need]) -> Self {
        Self { needs, ..self }
    }

    pub(crate) const fn wanting(self, wants: &'static [Need]) -> Self {
        Self { wants, ..self }
    }

    pub(crate) const fn named(self, name: &'static str) -> Self {
        Self { name, ..self }
    }

    pub(crate) const fn with_args(self, default_args: &'static str) -> Self {
        Self { default_args, ..self }
    }

    /// Adds each of `words` to the default arguments, with `prefix` before it.
    pub(crate) fn with_more_args(self, prefix: &str, words: &[&str]) -> Self {
        self.with_args(
            words
                .iter()
                .fold(self.default_args.to_owned(), |args, word| args + " " + prefix + word)
                .leak(),
        )
    }

    pub(crate) const fn with_environment(
        self,
        environment: &'static [(&'static str, &'static str)],
    ) -> Self {
        Self { environment, ..self }
    }

    pub(crate) const fn timed(self) -> Self {
        Self { is_timed: true, ..self }
    }

    pub(crate) fn group(&self) -> &'static str {
        self.name.split('/').next().unwrap_or_default()
    }
}

/// The suite with this name, or the parts of this group.
pub(crate) fn select(suites: &[Suite], name: &str) -> Vec<Suite> {
    suites.iter().filter(|suite| suite.name == name || suite.group() == name).copied().collect()
}

/// One row of the report.
struct SuiteReport {
    name: &'static str,
    time: Duration,
    results: Results,
    error: Option<String>,
}

/// A row that adds up the suites since the previous such row.
struct Subtotal {
    name: &'static str,
    /// How many suites had finished.
    end: usize,
    /// The time since the run began.
    elapsed: Duration,
}

/// One run of xtask.
pub(crate) struct Session {
    /// The start of the command line that runs a suite, up to the suite's name.
    command: &'static str,
    /// Whether each line of output starts with the name of its suite.
    has_prefix: bool,
    began: Instant,
    finished: Mutex<Vec<SuiteReport>>,
    subtotals: Mutex<Vec<Subtotal>>,
}

impl Session {
    /// Starts a run, and installs the system packages that these suites need.
    pub(crate) fn new(command: &'static str, suites: &[Suite]) -> Self {
        let began = Instant::now();
        // Install nothing for a suite that will be skipped because it needs root.
        let possible = suites.iter().filter(|suite| !suite.needs.contains(&ROOT) || ROOT.is_met());
        needs::install(
            &possible.flat_map(|suite| suite.needs.iter().chain(suite.wants)).collect::<Vec<_>>(),
        );
        Self {
            command,
            has_prefix: suites.len() > 1,
            began,
            finished: Mutex::default(),
            subtotals: Mutex::default(),
        }
    }

    /// Runs a suite, and returns false if it fails.
    pub(crate) fn run(&self, suite: &Suite, args: &[&str]) -> bool {
        let prefix = if self.has_prefix { format!("[{}] ", suite.name) } else { String::new() };
        let mut runner = Runner::with_prefix(prefix);
        for (name, value) in suite.environment {
            runner = runner.with(name, value);
        }

        let began = Instant::now();
        let default_args: Vec<&str> = suite.default_args.split_whitespace().collect();
        let mut error = None;
        if let Some(unmet) = needs::unmet(suite.needs) {
            runner.results().skipped.push(format!("needs {unmet}"));
        } else {
            let args = if args.is_empty() { &default_args } else { args };
            error = Self::run_once(suite, &runner, args);
            if suite.is_timed && runner.results().failed > 0 {
                error = Self::confirm_misses(suite, &runner, args);
            }
        }
        let time = began.elapsed();

        let results = std::mem::take(&mut *runner.results());
        let has_passed = results.failed == 0;
        if self.has_prefix {
            runner.print(&format!("{} after {}", verdict(&results), minutes(time)));
        }
        lock(&self.finished).push(SuiteReport { name: suite.name, time, results, error });
        has_passed
    }

    fn run_once(suite: &Suite, runner: &Runner, args: &[&str]) -> Option<String> {
        let mut error = (suite.run)(runner, args).err();
        Self::complete_counts(&mut runner.results(), &mut error);
        error
    }

    /// Runs a failed suite again. A test that has failed in only one run is reported, and passes.
    fn confirm_misses(suite: &Suite, runner: &Runner, args: &[&str]) -> Option<String> {
        let first = std::mem::take(&mut *runner.results()).failures;
        let error = Self::run_once(suite, runner, args);

        let mut results = runner.results();
        let second = std::mem::take(&mut results.failures);
        // Without names, it is not known whether the same test has failed.
        let are_named = !first.is_empty() && !second.is_empty();
        for miss in first.iter().chain(&second) {
            if first.contains(miss) != second.contains(miss) {
                runner.print(&format!("MISSED ONCE {}: {}", suite.name, miss.name));
            }
        }

        results.failures = second.into_iter().filter(|miss| first.contains(miss)).collect();
        if are_named {
            results.failed = results.failures.len() as u64;
        }
        error.filter(|_| results.failed > 0)
    }

    /// Makes the counts agree with how the suite has ended, even if its output had no totals.
    fn complete_counts(results: &mut Results, error: &mut Option<String>) {
        results.failed =
            results.failed.max(error.is_some().into()).max(results.failures.len() as u64);
        if results.passed > 0 || results.failed > 0 || !results.skipped.is_empty() {
            return;
        }

        if results.has_totals {
            results.failed = 1;
            *error = Some("no test matches".to_owned());
        } else {
            // A check such as `format` counts as one test.
            results.passed = 1;
        }
    }

    /// Runs up to `workers` groups at once, and starts them in the given order.
    pub(crate) fn run_all(&self, suites: &[Suite], workers: usize) {
        let groups = Mutex::new(suites.chunk_by(|a, b| a.group() == b.group()));
        let next = || lock(&groups).next();
        std::thread::scope(|scope| {
            for _ in 0..workers {
                scope.spawn(|| {
                    std::iter::from_fn(next).flatten().for_each(|suite| _ = self.run(suite, &[]))
                });
            }
        });
    }

    /// Adds a row to the report with the sum of the suites since the last such row.
    pub(crate) fn subtotal(&self, name: &'static str) {
        let mut finished = lock(&self.finished);
        let mut subtotals = lock(&self.subtotals);
        let start = subtotals.last().map_or(0, |last| last.end);
        finished[start..].sort_by_key(|suite| suite.name);
        subtotals.push(Subtotal { name, end: finished.len(), elapsed: self.began.elapsed() });
    }

    /// Prints the report. A run in which everything was skipped has not succeeded.
    pub(crate) fn close(self) -> ExitCode {
        let finished = lock(&self.finished);
        let table = table(&finished, &lock(&self.subtotals), self.began.elapsed());
        let (text, failed) = report(&finished, &table, self.command, is_ci());
        Runner::default().print(&text);
        if failed == 0 && finished.iter().any(|suite| suite.results.passed > 0) {
            ExitCode::SUCCESS
        } else {
            ExitCode::FAILURE
        }
    }
}

/// The text of the report, and the number of failures. What matters most comes last, because a
/// reader may only see the end of a long log.
fn report(finished: &[SuiteReport], table: &str, command: &str, is_ci: bool) -> (String, u64) {
    let mut text = String::new();
    let failures = || finished.iter().filter(|suite| suite.results.failed > 0);

    // If only one suite ran, its output is directly above, so do not repeat it.
    for suite in failures().filter(|_| finished.len() > 1) {
        let _ = writeln!(text, "\nThe end of {}:", suite.name);
        text.extend(suite.results.last_lines.iter().map(|line| format!("  | {line}\n")));
    }
    let _ = writeln!(text, "\n{table}");

    let mut failed: u64 = finished.iter().map(|suite| suite.results.failed).sum();
    for suite in finished {
        for skipped in &suite.results.skipped {
            let verdict = if is_ci { "FAILED, because CI may skip nothing:" } else { "SKIPPED" };
            let _ = writeln!(text, "{verdict} {}: {skipped}", suite.name);
            failed += u64::from(is_ci);
        }
    }

    // Each failure comes with the command that repeats it.
    for SuiteReport { name, results, error, .. } in failures() {
        let mut failure = |description: &str, selection: &str| {
            let repeat = format!("{command} {name} {selection}");
            let _ = writeln!(text, "FAILED {name}: {description}\n    {}", repeat.trim_end());
        };
        for test in &results.failures {
            failure(&test.name, &test.selection);
        }
        if results.failures.is_empty() {
            failure(error.as_deref().unwrap_or("tests failed"), "");
        }
    }

    let passed: u64 = finished.iter().map(|suite| suite.results.passed).sum();
    (text + &format!("{passed} passed, {failed} failed"), failed)
}

/// One row for each suite, each subtotal, and the whole run.
fn table(finished: &[SuiteReport], subtotals: &[Subtotal], elapsed: Duration) -> String {
    let row = |name: &str, suites: &[SuiteReport], time: Duration, verdict: &str| {
        let results = || suites.iter().map(|suite| &suite.results);
        let passed: u64 = results().map(|results| results.passed).sum();
        let failed: u64 = results().map(|results| results.failed).sum();
        let time = minutes(time);
        let cpu = minutes(results().map(|results| results.cpu_time).sum());
        let line = format!("{name:<30}{passed:>7}{failed:>8}{time:>8}{cpu:>8}  {verdict}");
        format!("{}\n", line.trim_end())
    };

    let mut text = format!("{:<30} passed  failed    time     CPU\n", "suite");
    let mut section_start = 0;
    let mut section_began = Duration::ZERO;
    for (index, suite) in finished.iter().enumerate() {
        text += &row(suite.name, std::slice::from_ref(suite), suite.time, verdict(&suite.results));

        let subtotal = subtotals.iter().find(|subtotal| subtotal.end == index + 1);
        if let Some(&Subtotal { name, end, elapsed }) = subtotal {
            let section = &finished[section_start..end];
            text += &row(&format!("= {name}"), section, elapsed - section_began, "");
            text.push('\n');
            section_start = end;
            section_began = elapsed;
        }
    }
    text + &row("whole run", finished, elapsed, "")
}

fn verdict(results: &Results) -> &'static str {
    match (results.failed, results.passed, results.skipped.is_empty()) {
        (1.., _, _) => "FAILED",
        (0, 0, false) => "skipped",
        (0, _, false) => "partly skipped",
        (0, _, true) => "ok",
    }
}

fn minutes(time: Duration) -> String {
    format!("{}:{:02}", time.as_secs() / 60, time.as_secs() % 60)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(suites: &[Suite], is_ci: bool) -> (String, u64) {
        let session = Session::new("cargo xtask", &[]);
        session.run_all(suites, 1);
        report(&lock(&session.finished), "", session.command, is_ci)
    }

    fn shell(t: &Runner, script: &str) -> Result {
        t.run("sh", "-c", &[script])
    }

    #[test]
    fn a_failed_test_is_printed_with_the_command_that_repeats_it() {
        let fails = suite("a/b", &[], "", |t, _| {
            shell(t, "echo 'FAIL seed 7'; echo 'repeat: -seed 7'; exit 1")
        });
        let (text, failed) = run(&[fails, suite("c", &[], "", |_, _| Ok(()))], false);
        assert!(
            text.ends_with("FAILED a/b: seed 7\n    cargo xtask a/b -seed 7\n1 passed, 1 failed"),
            "{text}"
        );
        assert_eq!(failed, 1);
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn the_cpu_time_of_a_suite_includes_the_children_of_its_programs() {
        let t = Runner::default();
        // The kernel ends the loop after one second of CPU time, however busy the machine is.
        shell(&t, "(ulimit -t 1; while :; do :; done); true").expect("the shell succeeds");
        assert!(t.results().cpu_time > Duration::ZERO);
    }

    #[test]
    fn either_the_exit_code_or_the_totals_fail_a_suite() {
        let exits = suite("a", &[], "", |t, _| shell(t, "echo 3 passed, 0 failed; exit 1"));
        let counts = suite("b", &[], "", |t, _| shell(t, "echo 1 passed, 2 failed"));
        assert_eq!(run(&[exits, counts], false).1, 3);
    }

    #[test]
    fn a_filter_that_selects_no_test_is_a_failure() {
        let (text, failed) =
            run(&[suite("a", &[], "", |t, _| shell(t, "echo 0 passed, 0 failed"))], false);
        assert!(text.contains("FAILED a: no test matches") && failed == 1, "{text}");
    }

    #[test]
    fn a_skipped_suite_is_named_with_its_need_and_fails_only_in_ci() {
        let skipped = [suite("a", const { &[needs::tests::IMPOSSIBLE] }, "", |_, _| {
            panic!("it must not run")
        })];
        let (text, failed) = run(&skipped, false);
        assert!(
            text.ends_with("SKIPPED a: needs a unicorn\n0 passed, 0 failed") && failed == 0,
            "{text}"
        );
        assert_eq!(run(&skipped, true).1, 1);
    }

    #[test]
    fn a_timed_suite_fails_only_if_the_same_test_misses_twice() {
        static MISSES: Mutex<Vec<&str>> = Mutex::new(Vec::new());
        let timed = suite("timed", &[], "", |t, _| {
            t.results().passed += 1;
            t.or_fail::<()>(lock(&MISSES).pop().map_or(Ok(()), |name| Err(name.to_owned())));
            Ok(())
        })
        .timed();

        for (misses, passes) in [(&["a"][..], true), (&["a", "b"], true), (&["a", "a"], false)] {
            *lock(&MISSES) = misses.to_vec();
            assert_eq!(Session::new("", &[]).run(&timed, &[]), passes, "{misses:?}");
        }
    }
}
