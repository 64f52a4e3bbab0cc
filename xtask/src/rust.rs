//! The checks and tests of the Rust code.

use crate::clients::with_member;
use crate::needs::{self, CURL, GIT, GO, OF_RUST_TESTS, PYTHON, SEAWEEDFS};
use crate::run::{Result, Runner, is_update, lock, path, root, search_path};
use crate::suite::{Suite, suite};
use crate::tidy;
use crate::tools::{self, Install, ours};
use std::collections::BTreeMap;
use std::process::Command;
use std::sync::Mutex;

/// A test's name, and the reason for which it is ignored.
type IgnoredTest = (String, String);

/// The slow tests that the first tier has found.
static POSTPONED: Mutex<Vec<IgnoredTest>> = Mutex::new(Vec::new());

pub(crate) const CARGO_TEST: &str = "test --no-fail-fast --tests --";

pub(crate) const FORMAT: Suite = suite("format", &[], "", |t, _| t.cargo("fmt --all --check", &[]));
pub(crate) const TIDY: Suite = suite("tidy", &[GIT], "", |t, _| tidy::check(t, &root()));
pub(crate) const BUILD: Suite = suite("build", &[], "", |t, _| {
    // Without clippy, `xtask/rustc` would silently leave out the lints.
    t.run("clippy-driver", "--version", &[])
        .map_err(|error| format!("{error}: run `rustup component add clippy`"))?;
    tools::build(t)?;
    t.deny_warnings(tools::BUILD)
});
/// Builds only the generator, because the workspace may need its output to compile.
pub(crate) const CODEGEN: Suite = suite("codegen", &[GIT], "", codegen);
pub(crate) const GENERATED_CODE: Suite = suite("generated/code", &[GIT], "", |t, _| {
    if GENERATED.is_current(t)? {
        Ok(())
    } else {
        codegen(t, if is_update() { &[] } else { &["--check"] })
    }
});
pub(crate) const GENERATED_PAGES: Suite = suite("generated/pages", &[PYTHON], "", |t, _| {
    with_member(t, "")?.run("python3", "site/generate.py", &[])
});
pub(crate) const DENY: Suite = suite("deny", &[GIT], "", deny);
pub(crate) const TESTS: Suite = suite("rust", &[], "", tests).wanting(OF_RUST_TESTS);
/// Leaves the tests that are marked `needs time` to [`SLOW_TESTS`], which must run later.
pub(crate) const FAST_TESTS: Suite = suite("rust", &[], "", |t, args| {
    let (plain, ignored) = plain_tests(t, args);
    let is_slow = |(_, reason): &IgnoredTest| reason.split([' ', ',']).any(|need| need == "time");
    let (slow, fast) = ignored.into_iter().partition(is_slow);
    *lock(&POSTPONED) = slow;
    plain.and(ignored_tests(t, &fast, args))
})
.wanting(OF_RUST_TESTS);
pub(crate) const SLOW_TESTS: Suite =
    suite("rust", &[], "", |t, args| ignored_tests(t, &lock(&POSTPONED), args))
        .wanting(OF_RUST_TESTS);
pub(crate) const SIM: Suite =
    suite("sim", &[], "all", |t, args| t.run(&ours(t, "tenure-sim")?, "", args));

/// Runs the examples in the documentation, and checks its links.
pub(crate) const DOCS: Suite = suite("docs", &[], "", |t, args| {
    tools::build(t)?;
    t.with("RUSTDOC", &path("xtask/rustdoc")).cargo("test --no-fail-fast --doc --", args)
});

/// The two programs that the usual build leaves out. Each choice of packages reuses an earlier
/// build.
pub(crate) const TOOL_TESTS: Suite = suite("tool-tests", &[], "", |t, args| {
    for program in
        ["--workspace --exclude tenure-codegen --bin tenure-bench", "--package tenure-codegen"]
    {
        t.cargo(&format!("test {program} --"), args)?;
        t.deny_warnings(&format!("test {program} --no-run"))?;
    }

    // Otherwise only a release would notice that the training no longer fits the API.
    t.run(&crate::pgo::trainer(t)?, "train --duration 100ms --tenure", &[&ours(t, "tenure")?])
});

pub(crate) const LONG: &[Suite] = &[
    TESTS.named("rust/recipes").with_args("--nocapture recipes:: supervise::"),
    TESTS
        .named("rust/gate")
        .with_args("--nocapture gate::chaos gate::once:: gate::retries::one_command")
        .with_environment(&[("GATE_PROOF", "whole")]),
    TESTS
        .named("rust/steps")
        .with_args("steps::")
        .with_environment(&[("TENURE_OBJECTS", "100000")]),
    suite("rust/properties", &[], "", properties),
    SIM.named("sim/alone").with_args("member --seeds 2000"),
    SIM.named("sim/cluster").with_args("cluster --seeds 10000"),
    SIM.named("sim/shop").with_args("shop --seeds 10000"),
    SIM.named("sim/records").with_args("records --seeds 2000"),
    SIM.named("sim/store").with_args("store --seeds 2000"),
    SIM.named("sim/records-crash").with_args("records-crash --seeds 4000"),
    SIM.named("sim/disks").with_args("disks --seeds 2000"),
    SIM.named("sim/wipes").with_args("wipes --seeds 2000"),
    SIM.named("sim/rollback").with_args("rollback --seeds 2000"),
    SIM.named("sim/divergence").with_args("divergence --seeds 2000"),
    TESTS.named("rust/macos").with_args(MACOS_TESTS).with_environment(&[("PRETEND_MACOS", "1")]),
];

pub(crate) const PROOFS: &[Suite] = &[
    suite("objects/guards", &[GO], "", |t, args| {
        t.with("VERSITYGW", &crate::tools::s3_server(t)?)
            .cargo("test --test objects -- --include-ignored", args)
    }),
    suite("objects/backups", &[GO, CURL], "continuous::", |t, args| {
        with_s3(t, &crate::tools::s3_server(t)?, args)
    }),
    suite("objects/seaweedfs", &[SEAWEEDFS, CURL], "continuous::", |t, args| {
        with_s3(t, "weed", args)
    }),
    suite("platforms", &[PYTHON], "aarch64-apple-darwin aarch64-unknown-linux-gnu", check_targets),
];

/// The tests of the commands that differ on macOS. Each skipped test is for a guarantee that
/// `docs/start/platforms.md` excludes.
const MACOS_TESTS: &str = "supervise:: lock:: once:: elect:: nesting:: tour:: serve:: queue:: \
    rust_testing:: gate:: --skip what_a_command_leaves_behind --skip work_in_the_background_is_";

/// Checks the program and the Rust client's test fixtures for other targets, without linking.
fn check_targets(t: &Runner, targets: &[&str]) -> Result {
    let zigbuild = tools::zigbuild(t)?;
    t.run("rustup", "target add", targets)?;
    let t = t.with("PATH", &format!("{zigbuild}:{}", search_path()));
    let check = "check --package tenure --features tenure-client/testing --target-dir \
        target/platforms --target";
    targets
        .iter()
        .try_for_each(|target| t.run(&format!("{zigbuild}/cargo-zigbuild"), check, &[target]))
}

/// Runs the property tests with the seeds in `args`, or with twenty new ones.
fn properties(t: &Runner, args: &[&str]) -> Result {
    let now = std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    let new: Vec<String> = (0..20).map(|n| (now * 20 + n).to_string()).collect();
    let seeds =
        if args.is_empty() { new.iter().map(String::as_str).collect() } else { args.to_vec() };
    seeds.into_iter().try_for_each(|seed| {
        let result =
            tests(&t.with("PROPTEST_RNG_SEED", seed), &["tables::", "budget::", "golden::"]);
        t.results().failures.iter_mut().for_each(|test| seed.clone_into(&mut test.selection));
        result
    })
}

/// Runs what plain `cargo test` runs, and then each ignored test whose prerequisites are met.
fn tests(t: &Runner, args: &[&str]) -> Result {
    if let Some(flag) =
        args.iter().find(|arg| ["-q", "--quiet"].contains(arg) || arg.starts_with("--format"))
    {
        return Err(format!("{flag} is not supported, because it hides which tests are ignored"));
    }

    let (plain, ignored) = plain_tests(t, args);
    plain.and(ignored_tests(t, &ignored, args))
}

/// Runs what plain `cargo test` runs, and returns the tests that it has ignored.
fn plain_tests(t: &Runner, args: &[&str]) -> (Result, Vec<IgnoredTest>) {
    let result = tools::build(t).and_then(|()| t.cargo(CARGO_TEST, args));
    (result, std::mem::take(&mut t.results().ignored))
}

/// Runs the ignored tests whose prerequisites are met. The reason of each names what it needs.
fn ignored_tests(t: &Runner, ignored: &[IgnoredTest], args: &[&str]) -> Result {
    let mut runnable = Vec::new();
    let mut used = Vec::new();
    let mut skipped = BTreeMap::<String, usize>::new();
    for (name, reason) in ignored {
        let needs = needs::parse(reason).map_err(|error| format!("{name} is ignored, so {error}"));
        let Some(needs) = t.or_fail(needs) else { continue };
        match needs::unmet(needs.iter().copied()) {
            Some(unmet) => *skipped.entry(unmet).or_default() += 1,
            None => {
                runnable.push(name.as_str());
                used.extend(needs);
            }
        }
    }
    t.results().skipped.extend(skipped.iter().map(|(unmet, count)| match count {
        1 => format!("1 test needs {unmet}"),
        _ => format!("{count} tests need {unmet}"),
    }));
    if runnable.is_empty() {
        return Ok(());
    }

    let t = with_test_programs(t, &used);
    runnable.extend(args.iter().find(|arg| **arg == "--nocapture"));
    t.cargo(&format!("{CARGO_TEST} --ignored --exact"), &runnable)
}

/// Installs the programs for tests with these needs, and passes their paths in the environment.
fn with_test_programs(t: &Runner, used: &[&needs::Need]) -> Runner {
    let programs: [(_, _, Install); 5] = [
        (&PYTHON, "OPENAPI_VALIDATOR", tools::openapi_validator),
        (&PYTHON, "GUNICORN", tools::gunicorn),
        (&PYTHON, "README_WHEELS", tools::readme_wheels),
        (&PYTHON, "TENURE_JSON_SCHEMA_SUITE", tools::json_schema_suite),
        (&GO, "GATE_PROXY", tools::gate_proxy),
    ];

    let mut t = t.clone();
    for (_, variable, install) in programs.into_iter().filter(|(need, ..)| used.contains(need)) {
        if let Some(program) = t.or_fail(install(&t)) {
            t = t.with(variable, &program);
        }
    }
    t
}

/// A committed file with the git hashes of the inputs that a check has last accepted. It saves the
/// minutes that it takes to build the check's tool.
struct Stamp {
    file: &'static str,
    /// The files and directories that decide the result.
    inputs: &'static [&'static str],
}

const LICENCES: Stamp = Stamp { file: ".ci/licences", inputs: &["Cargo.lock", "deny.toml"] };
const GENERATED: Stamp = Stamp {
    file: ".ci/generated",
    inputs: &["Cargo.lock", "crates/wire/src/gen", "proto", "xtask/codegen"],
};

impl Stamp {
    /// Empty outside of a git checkout, or if a file is missing.
    fn hashes(&self) -> Result<String> {
        let git = |words: &str, paths: &[&str]| {
            let output =
                Command::new("git").args(words.split(' ')).args(paths).current_dir(root()).output();
            let output = output.map_err(|error| format!("git: {error}"))?;
            Result::Ok(
                String::from_utf8(output.stdout)
                    .ok()
                    .filter(|_| output.status.success())
                    .unwrap_or_default(),
            )
        };
        let files = git("ls-files --cached --others --exclude-standard", self.inputs)?;
        let mut files = Vec::from_iter(files.lines());
        files.sort_unstable();
        Ok(git("hash-object", &files)?
            .lines()
            .zip(files)
            .flat_map(|(hash, file)| [hash, " ", file, "\n"])
            .collect())
    }

    fn is_current(&self, t: &Runner) -> Result<bool> {
        let now = self.hashes()?;
        let last = std::fs::read_to_string(root().join(self.file));
        let is_current = !now.is_empty() && last.is_ok_and(|last| last == now);
        if is_current {
            t.print(&format!("Unchanged since the last check: {}.", self.inputs.join(", ")));
        }
        Ok(is_current)
    }

    fn write(&self) -> Result {
        std::fs::write(root().join(self.file), self.hashes()?)
            .map_err(|error| format!("{}: {error}", self.file))
    }
}

fn codegen(t: &Runner, args: &[&str]) -> Result {
    t.cargo("run --quiet --package tenure-codegen --", args)?;
    t.deny_warnings("build --package tenure-codegen")?;
    GENERATED.write()
}

fn deny(t: &Runner, args: &[&str]) -> Result {
    if args != ["--again"] && LICENCES.is_current(t)? {
        return Ok(());
    }
    t.print(
        "Advisories change without a commit, so `cargo xtask advisories` checks them separately.",
    );
    t.run(&tools::cargo_deny(t)?, "check bans licenses sources", &[])?;
    LICENCES.write()
}

fn with_s3(t: &Runner, server: &str, args: &[&str]) -> Result {
    t.run(
        &path("tests/harness/objects/with-s3"),
        "",
        &[&[server, "cargo", "test", "--test", "it", "--", "--include-ignored"], args].concat(),
    )
}
