//! Reads test results from the output of cargo, pytest, `go test` and our own test programs.
//!
//! One of our programs reports a failed test as `FAIL name`. A following line `repeat: ARGS` gives
//! the arguments that run only this test. The program ends with `N passed, M failed`.

use std::collections::VecDeque;
use std::time::Duration;

/// How many lines of a failed suite are shown again at the end.
const LAST_LINES: usize = 40;

/// What the programs of one suite have reported.
#[derive(Default)]
pub(crate) struct Results {
    pub(crate) passed: u64,
    pub(crate) failed: u64,
    /// Whether a program has printed totals, even if they are zero.
    pub(crate) has_totals: bool,
    /// User and system time of the programs.
    pub(crate) cpu_time: Duration,
    pub(crate) failures: Vec<FailedTest>,
    /// Rust tests with `#[ignore = "reason"]`: the name and the reason.
    pub(crate) ignored: Vec<(String, String)>,
    /// Parts of the suite that could not run: what they are, and what they need.
    pub(crate) skipped: Vec<String>,
    /// The end of the output, without the lines of tests that passed.
    pub(crate) last_lines: VecDeque<String>,
}

#[derive(Debug, PartialEq)]
pub(crate) struct FailedTest {
    pub(crate) name: String,
    /// The arguments with which the suite runs only this test, quoted for a shell. They are empty
    /// if the suite cannot select it.
    pub(crate) selection: String,
}

impl Results {
    /// Records a line of standard output, if it has totals or names a failed or skipped test.
    pub(crate) fn parse(&mut self, line: &str) {
        self.remember(line);

        if let Some((passed, failed)) = totals(line) {
            self.passed += passed;
            self.failed += failed;
            self.has_totals = true;
        } else if let Some(failure) = failed_test(line) {
            // Some runners name a failed test twice.
            self.failures.retain(|earlier| *earlier != failure);
            self.failures.push(failure);
        } else if let Some(args) = line.trim().strip_prefix("repeat: ")
            && let Some(failure) = self.failures.last_mut()
        {
            args.clone_into(&mut failure.selection);
        } else if is_skipped_by_pytest(line)
            && let Some((_, test)) = line.split_once("] ")
        {
            self.skipped.push(test.to_owned());
        } else if let Some(rest) = line.strip_prefix("test ")
            && let Some((name, reason)) = rest.split_once(" ... ignored")
        {
            self.ignored.push((name.to_owned(), reason.trim_start_matches(", ").to_owned()));
        }
    }

    /// Records a line that contains no results.
    pub(crate) fn remember(&mut self, line: &str) {
        let starts = ["running ", "Running ", "test result: ok", "Compiling ", "Finished "];
        let is_routine = line.ends_with(" ... ok")
            || starts.iter().any(|start| line.trim_start().starts_with(start));
        if line.is_empty() || is_routine || line.contains(" ... ignored") {
            return;
        }
        if self.last_lines.len() == LAST_LINES {
            self.last_lines.pop_front();
        }
        self.last_lines.push_back(line.chars().take(300).collect());
    }
}

/// The failed test that a line names, with the arguments that run only that test. It tries the
/// formats of cargo, `go test`, pytest and our own programs, in this order.
fn failed_test(line: &str) -> Option<FailedTest> {
    let test = |name: &str, selection| Some(FailedTest { name: name.to_owned(), selection });

    if let Some(name) = line.strip_prefix("test ").and_then(|rest| rest.strip_suffix(" ... FAILED"))
    {
        let name = name.trim_end_matches(" - should panic");
        return match name.split_once(' ') {
            // rustdoc splits its filter at spaces, so an example is selected by its file.
            Some((file, _)) => test(name, quoted(file)),
            None => test(name, format!("--exact {name}")),
        };
    }

    if let Some(rest) = line.strip_prefix("--- FAIL: ") {
        let name = rest.split(' ').next()?;
        return test(name, format!("-run {}", quoted(&format!("^{name}$"))));
    }

    let by_pytest = line.strip_prefix("FAILED ").or_else(|| line.strip_prefix("ERROR "));
    let is_test = |id: &str| id.contains(".py::") || id.ends_with(".py");
    if let Some(with_reason) = by_pytest.filter(|text| is_test(pytest_id(text))) {
        return test(with_reason, quoted(pytest_id(with_reason)));
    }

    test(line.trim_start().strip_prefix("FAIL ")?, String::new())
}

/// Matches lines such as `SKIPPED [1] file.py:7: needs root`.
fn is_skipped_by_pytest(line: &str) -> bool {
    line.starts_with("SKIPPED [") && line.contains(": needs ")
}

/// The part of `file.py::test[a - b] - reason` before the reason.
fn pytest_id(text: &str) -> &str {
    let is_complete = |id: &&str| id.matches('[').count() == id.matches(']').count();
    text.match_indices(" - ").map(|(end, _)| &text[..end]).find(is_complete).unwrap_or(text)
}

/// Finds `test result: ok. 3 passed; 0 failed; ...`, `3 passed, 0 failed`, or a package of `go
/// test`.
fn totals(line: &str) -> Option<(u64, u64)> {
    if line.starts_with("ok  \t") {
        return Some((u64::from(!line.ends_with("[no tests to run]")), 0));
    }
    if line.starts_with("FAIL\t") {
        return Some((0, 1));
    }
    let counts = line
        .strip_prefix("test result: ")
        .map_or(line, |l| l.split_once(". ").map_or(l, |(_, rest)| rest));
    let words: Vec<&str> = counts.split([' ', ',', ';']).filter(|w| !w.is_empty()).collect();
    match words.as_slice() {
        [p, "passed", f, "failed", ..] => Some((p.parse().ok()?, f.parse().ok()?)),
        _ => None,
    }
}

/// Quotes a word for the shell.
pub(crate) fn quoted(word: &str) -> String {
    let is_plain = word.chars().all(|c| c.is_ascii_alphanumeric() || "_-./:=,".contains(c));
    if is_plain { word.to_owned() } else { format!("'{}'", word.replace('\'', r"'\''")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(output: &str) -> Results {
        let mut results = Results::default();
        output.lines().for_each(|line| results.parse(line));
        results
    }

    #[test]
    fn each_failed_test_can_be_selected_again() {
        let results = parsed(
            "test tls::a ... FAILED\n\
             test tls::b ... ok\n\
             test crates/client/src/lib.rs - Client (line 7) ... FAILED\n\
             FAILED test_x.py::test_y[it's - so] - why\n\
             ERROR test_x.py::test_z\n\
             ERROR the log of a member\n\
             --- FAIL: TestZ (1.20s)\n    --- FAIL: TestZ/deep (1.20s)\n\
             FAIL seed 17: differs\n\
             repeat: -seed 17\n\
             FAIL something else\n\
             test result: FAILED. 3 passed; 2 failed",
        );
        let selections: Vec<&str> =
            results.failures.iter().map(|test| test.selection.as_str()).collect();
        let pytest = r"'test_x.py::test_y[it'\''s - so]'";
        let rustdoc = "crates/client/src/lib.rs";
        assert_eq!(
            selections,
            [
                "--exact tls::a",
                rustdoc,
                pytest,
                "test_x.py::test_z",
                "-run '^TestZ$'",
                "-seed 17",
                ""
            ]
        );
    }

    #[test]
    fn the_totals_of_all_runners_are_added() {
        let results = parsed(
            "test result: ok. 12 passed; 0 failed; 1 ignored; 0 measured; 0 filtered out; finished \
             in 0.00s\n\
             test result: FAILED. 3 passed; 2 failed; 0 ignored; 0 measured; 0 filtered out\n\
             7 passed, 1 failed\nok  \ttests/clients\t1.2s\n\
             ok  \ttests/other\t0.1s [no tests to run]\nFAIL\ttests/clients\t1.2s\n\
             all is passed over",
        );
        assert_eq!((results.passed, results.failed), (23, 4));
    }

    #[test]
    fn an_ignored_test_is_recorded_with_its_reason() {
        let results = parsed("test a::b ... ignored, needs curl, jq\ntest c ... ignored");
        assert_eq!(
            results.ignored,
            [("a::b".into(), "needs curl, jq".into()), ("c".into(), String::new())]
        );
    }
}
