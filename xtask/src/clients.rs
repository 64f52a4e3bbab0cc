//! Test suites for this repository's clients and its web page.

use crate::needs::{
    CHROMIUM, CURL, GO, IP, NGINX, NODE, OPENSSL, POSTGRESQL, PYTHON, USER_NAMESPACES,
};
use crate::run::{Result, Runner, once, search_path};
use crate::suite::{Suite, suite};
use crate::tools::{self, build_go, ours};

/// The web page's tests. Two pytest processes split the test files, because the tests mostly wait
/// for browsers and servers.
pub(crate) const PAGE: Suite =
    suite("page", &[PYTHON, CHROMIUM, NGINX, OPENSSL], "-n 2 --dist loadfile", page).wanting(&[IP]);

pub(crate) const GO_CLIENT: Suite = suite("own-clients/go", &[GO, POSTGRESQL], "", |t, args| {
    let t = with_member(t, "clients/go")?;
    t.run("sh", "-c", &["test -z \"$(gofmt -l . | tee /dev/stderr)\""])?;
    t.run("go", "vet ./...", &[])?;
    // These are separate modules, so that the client itself has no dependencies.
    t.run("go", "vet -C cmd/conformance .", &[])?;
    t.run("go", "test -C oteltenure -count=1 .", &[])?;
    t.run("go", "test -count=1 -vet=off -parallel 16 ./...", args)
});

/// The conformance scenarios for our clients. `-selfcheck` injects bugs into a client, which the
/// scenarios must detect.
pub(crate) const CONFORMANCE: Suite =
    suite("own-clients/conformance", &[GO, PYTHON, NODE], "-selfcheck -strict", conformance);

/// Generated handlers under a deployment, an outage of the server, and one of the record store.
pub(crate) const HANDLERS: Suite = suite(
    "own-clients/handlers",
    &[GO, PYTHON, NODE, POSTGRESQL],
    "-seed 1 -seeds 3 -parallel 2",
    |t, args| conformance(t, &[&["-generate"], args].concat()),
);

pub(crate) const REPLICAS: Suite =
    suite("own-clients/replicas", &[GO, PYTHON, NODE], "", |t, args| {
        conformance(t, &[&["-replicas"], args].concat())
    });

pub(crate) const DISCOVERY: Suite =
    suite("own-clients/discovery", &[GO, PYTHON, NODE], "", |t, args| {
        conformance(t, &[&["-discovery"], args].concat())
    });

pub(crate) const PYTHON_CLIENT: Suite =
    suite("own-clients/python", &[PYTHON, POSTGRESQL, CURL], "", |t, args| {
        let path = format!("{}/bin:{}", tools::own_python(t)?, search_path());
        with_member(t, "")?.with("PATH", &path).run("clients/python/test.sh", "", args)
    });

pub(crate) const PYTHON_FRAMEWORKS: Suite =
    suite("own-clients/python-frameworks", &[PYTHON], "-n 2", |t, args| {
        let pytest = tools::other_frameworks(t)? + "/bin/pytest";
        let files = ["-o", "python_files=test_web*.py test_brokers.py"];
        with_member(t, "clients/python")?.run(&pytest, "-q", &[&files[..], args].concat())
    });

pub(crate) const TYPESCRIPT_CLIENT: Suite =
    suite("own-clients/typescript", &[NODE, POSTGRESQL], "", |t, args| {
        tools::node_modules(t, "clients/typescript")?;
        with_member(t, "clients/typescript")?.run("npm", "test --", args)
    });

/// Runs every recipe under every mishap. `--sample` runs a few, and does not wait for leases.
pub(crate) const MISHAPS: Suite =
    suite("own-clients/mishaps", &[PYTHON, NODE, GO, POSTGRESQL, CURL], "", |t, args| {
        build_typescript(t)?;
        with_member(t, "")?.run(
            &(tools::own_python(t)? + "/bin/python"),
            "tests/clients/mishaps/run.py",
            args,
        )
    });

/// `tenure check`, on programs with mistakes, and on our own recipes and guides.
pub(crate) const CHECK: Suite =
    suite("check", &[PYTHON, NODE, GO, POSTGRESQL, CURL, USER_NAMESPACES], "", |t, args| {
        build_typescript(t)?;
        let pytest = tools::own_python(t)? + "/bin/pytest";
        with_member(t, "tests/check")?.run(&pytest, "-q", args)
    });

/// Follows the guide for deployments under load.
pub(crate) const DEPLOY: Suite = suite("own-clients/deploy", &[PYTHON, CURL], "-n 3", |t, args| {
    with_member(t, "tests/operations/deploy")?.run(
        &(tools::own_python(t)? + "/bin/pytest"),
        "-q",
        args,
    )
});

/// The tests of the billing example. `chaos` bills 300 customers under faults instead.
pub(crate) const BILLING: Suite = suite("own-clients/billing", &[NODE], "test", |t, args| {
    build_typescript(t)?;
    tools::node_modules(t, "examples/billing")?;
    let t = t.in_directory("examples/billing").with("TENURE_BINARY", &ours(t, "tenure")?);
    t.run("npm", "run --silent", args)
});

/// The tests of the payouts example. `-m tests.chaos` pays 500 sellers under faults instead.
pub(crate) const PAYOUTS: Suite =
    suite("own-clients/payouts", &[PYTHON], "-m pytest -q", |t, args| {
        let python = tools::own_python(t)? + "/bin/python";
        let t = t.in_directory("examples/payouts").with("TENURE_BINARY", &ours(t, "tenure")?);
        t.run(&python, "", args)
    });

/// The tests of the pricing example. `-m tests.chaos` runs it under faults instead.
pub(crate) const PRICING: Suite =
    suite("own-clients/pricing", &[GO, PYTHON, POSTGRESQL], "", |t, args| {
        let python = tools::own_python(t)? + "/bin/python";
        let t = t.in_directory("examples/pricing").with("TENURE_BINARY", &ours(t, "tenure")?);
        if !args.is_empty() {
            return t.run(&python, "", args);
        }

        t.run("sh", "-c", &["test -z \"$(gofmt -l . | tee /dev/stderr)\""])?;
        t.run("go", "vet ./...", &[])?;
        t.run("go", "test -count=1 -vet=off ./...", &[])?;
        t.run(&python, "-m pytest -q", &[])
    });

/// Each client's own tests, and the scenarios that all clients must pass.
pub(crate) const OWN: &[Suite] = &[
    PYTHON_CLIENT,
    PYTHON_FRAMEWORKS,
    TYPESCRIPT_CLIENT,
    GO_CLIENT,
    CONFORMANCE,
    HANDLERS,
    REPLICAS,
    DISCOVERY,
    MISHAPS,
    DEPLOY,
    BILLING,
    PAYOUTS,
    PRICING,
];

pub(crate) const LONG: &[Suite] = &[
    PAGE.with_args("-s test_scale.py").with_environment(&[("PAGE_FULL", "1")]),
    HANDLERS.with_args("-seeds 20 -parallel 3"),
    REPLICAS.with_args("-rounds 5").with_environment(&[("TENURE_TIME_LIMITS", "1")]),
    DISCOVERY.with_args("-rounds 5").with_environment(&[("TENURE_TIME_LIMITS", "1")]),
];

fn page(t: &Runner, args: &[&str]) -> Result {
    // pytest cuts the reason of a failure to the width of the terminal.
    with_member(t, "tests/operations/page")?.with("COLUMNS", "300").run(
        &tools::page_tests(t)?,
        "-q",
        args,
    )
}

fn conformance(t: &Runner, args: &[&str]) -> Result {
    let program = build_go(t, "tests", "./clients/conformance", "conformance")?;
    t.plain().in_directory("tests").run(
        "go",
        "test -vet=off ./clients/conformance ./harness/proxy",
        &[],
    )?;
    build_go(t, "clients/go/cmd/conformance", ".", "go-conformance")?;
    tools::own_python(t)?;
    build_typescript(t)?;
    with_member(t, "tests")?.run(&program, "", args)
}

pub(crate) fn build_typescript(t: &Runner) -> Result {
    tools::node_modules(t, "clients/typescript")?;
    once("TypeScript build", || {
        t.in_directory("clients/typescript").run("npm", "run --silent build", &[])
    })
}

/// A runner for suites that find the server program in the variable `TENURE`.
pub(crate) fn with_member(t: &Runner, directory: &str) -> Result<Runner> {
    Ok(t.in_directory(directory).with("TENURE", &ours(t, "tenure")?))
}
