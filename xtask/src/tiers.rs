//! Divides the tests into two tiers.
//!
//! `cargo xtask test`, which CI runs, is the first tier: our own tests, and a sample of everything
//! that involves other projects. `--all` adds the second tier. A suite that is in both tiers has
//! one list or mark that divides its tests, so each test runs exactly once.
//!
//! The table at the end of a run shows the CPU time of each suite. Decide from it what goes where.

use crate::needs::{GO, JAVA, NODE, Need, PYTHON};
use crate::run::{Result, Runner};
use crate::suite::{Session, Suite, suite};
use crate::tools::{self, Install, build_go, jars, node_modules};
use crate::{clients, consul, databases, dist, etcd, lint, rust, zookeeper};
use std::process::ExitCode;

/// The checks that need no build. They run first, so that a small mistake is reported at once.
pub(crate) const CHECKS: [Suite; 6] = [
    rust::FORMAT,
    rust::TIDY,
    lint::ALL_FILES[0],
    lint::ALL_FILES[1],
    rust::DENY,
    rust::GENERATED_CODE,
];

/// How many groups of suites run in parallel. Most tests spend their time waiting, so several
/// groups can share a core.
const GROUPS_AT_ONCE: usize = 3;

/// The Python client's tests of the second tier. They start many processes.
const SLOW_PYTHON_TESTS: &[&str] = &[
    "test_recipes.py",
    "test_web_servers.py",
    "test_gevent.py",
    "test_disaster.py",
    "test_pace.py",
    "test_uwsgi.py",
];

/// The page's tests of the first tier.
const PAGE_SAMPLE: &[&str] = &["test_access.py", "test_lists.py"];

struct Tier {
    /// Long groups come first, so that all end at about the same time.
    suites: Vec<Suite>,
    /// Each runs alone, because it misses its own deadlines if it lacks CPU time: a browser, or
    /// several clusters of up to six servers.
    alone: Vec<Suite>,
}

impl Tier {
    fn first() -> Self {
        let suites = [
            rust::FAST_TESTS,
            clients::PYTHON_CLIENT.with_more_args("--ignore-glob=*", SLOW_PYTHON_TESTS),
            clients::TYPESCRIPT_CLIENT,
            clients::GO_CLIENT,
            clients::CONFORMANCE.with_args("-tier first -strict"),
            clients::HANDLERS.with_args("-seed 1 -seeds 1 -parallel 2"),
            clients::MISHAPS.with_args("--sample"),
            clients::BILLING,
            clients::PAYOUTS,
            clients::PRICING,
            rust::SIM.with_args("all --tier first"),
            etcd::CLUSTER.with_args("-duration 20s"),
            etcd::GO_CLIENT,
            zookeeper::KAZOO.with_args("-n 2 kazoo.tests.test_lock test_locks.py"),
            consul::PROMISES.with_args("-n 2 test_python_consul.py test_forming.py"),
            dist::STORE_SAMPLE,
            dist::SITE,
        ];
        let suites = [&suites[..], &lint::NEW_FILES].concat();

        // The programs under `tenure check` have timeouts of a few seconds, in real time.
        let alone = vec![
            clients::CHECK.with_args("-m sample"),
            clients::PAGE.with_more_args("", PAGE_SAMPLE),
        ];
        Self { suites, alone }
    }

    fn second() -> Self {
        let groups = [
            &[rust::SLOW_TESTS, rust::SIM.with_args("all --tier second")][..],
            &[
                clients::PYTHON_FRAMEWORKS,
                clients::HANDLERS.with_args("-seed 2 -seeds 2 -parallel 2"),
                clients::REPLICAS,
                clients::DISCOVERY,
                clients::CONFORMANCE.with_args("-tier second -selfcheck -strict"),
            ],
            &[
                clients::PYTHON_CLIENT.with_more_args("tests/", SLOW_PYTHON_TESTS),
                clients::MISHAPS,
                clients::DEPLOY,
                clients::BILLING.with_args("chaos"),
                clients::PAYOUTS.with_args("-m tests.chaos"),
                clients::PRICING.with_args("-m tests.chaos"),
            ],
            &[zookeeper::KAZOO.with_args("-n 6 kazoo.tests.test_client kazoo.tests.test_watchers")],
            &[zookeeper::PROMISES, zookeeper::DIFF, zookeeper::MOVE, zookeeper::NODE_CLIENT],
            etcd::OTHER_CLIENTS,
            &[
                consul::GO_CLIENT,
                consul::PROMISES.with_args("-n 8 test_promises.py test_installed.py"),
            ],
            &[etcd::E2E, rust::DOCS, etcd::CLUSTER_SELFCHECK, etcd::CLUSTER, dist::PACKAGES],
            &[dist::STORE.with_args("-n 3 --ignore=test_sample.py")],
            databases::ALL,
            &[etcd::UPGRADE, etcd::UPGRADE_SELFCHECK, dist::MANUAL],
            &[etcd::DIFF, dist::MONITORING, dist::RESTORE, etcd::KILL_LOOP, rust::TOOL_TESTS],
        ];

        let alone = vec![
            consul::PROMISES.with_args(
                "-n 4 test_replacing.py test_belonging.py test_leaving.py test_retiring.py",
            ),
            clients::CHECK.with_args("-m not(sample)"),
            clients::PAGE.with_more_args("--ignore=", PAGE_SAMPLE),
        ];

        Self { suites: groups.concat(), alone }
    }

    fn all(&self) -> Vec<Suite> {
        [&self.suites[..], &self.alone].concat()
    }

    fn run(&self, session: &Session) {
        session.run_all(&self.suites, GROUPS_AT_ONCE);
        session.run_all(&self.alone, 1);
    }
}

/// A tool's package manager, its name, and how to install it.
type Download = (&'static Need, &'static str, Install);

const FIRST_DOWNLOADS: &[Download] = &[
    (&GO, "etcd's client", |t| build_go(t, "tests", "./faults/cluster", "cluster")),
    (&GO, "a reverse proxy", tools::gate_proxy),
    (&GO, "staticcheck", tools::staticcheck),
    (&PYTHON, "OpenAPI tools", tools::openapi_validator),
    (&PYTHON, "Ruff", tools::ruff),
    (&PYTHON, "Django", tools::gunicorn),
    (&PYTHON, "Playwright", tools::page_tests),
    (&PYTHON, "MkDocs", tools::mkdocs),
    (&PYTHON, "kazoo", tools::kazoo),
    (&PYTHON, "python-consul", tools::python_consul),
    (&PYTHON, "what our client's tests need", tools::own_python),
    (&PYTHON, "what the README installs", tools::readme_wheels),
    (&PYTHON, "the test suite of JSON Schema", tools::json_schema_suite),
    (&NODE, "TypeScript, Biome", |t| node_modules(t, "clients/typescript")),
    (&NODE, "Stripe", |t| node_modules(t, "examples/billing")),
];

const SECOND_DOWNLOADS: &[Download] = &[
    (&GO, "etcd", tools::etcd),
    (&PYTHON, "etcd3", tools::etcd3),
    (&PYTHON, "etcd3-py", tools::etcd3_py),
    (&PYTHON, "other versions of web frameworks", tools::other_frameworks),
    (&JAVA, "jetcd", |t| jars(t, "jetcd", "tests/protocols/etcd/clients/java")),
    (&JAVA, "ZooKeeper", |t| jars(t, "zookeeper-client", "tests/protocols/zookeeper/client")),
    (&NODE, "etcd3", |t| node_modules(t, "tests/protocols/etcd/clients/node")),
    (&NODE, "node-zookeeper-client", |t| node_modules(t, "tests/protocols/zookeeper/node")),
];

pub(crate) const TOOLS: [Suite; 2] = [
    suite("tools/first", &[], "", |t, _| download(t, FIRST_DOWNLOADS)),
    suite("tools/second", &[], "", |t, _| download(t, SECOND_DOWNLOADS)),
];

fn download(t: &Runner, downloads: &[Download]) -> Result {
    downloads
        .iter()
        .filter(|(need, ..)| need.is_met())
        .for_each(|(.., install)| _ = t.or_fail(install(t)));
    Ok(())
}

fn announce_downloads(mut downloads: Vec<Download>) {
    eprintln!(
        "The suites download these tools, without root, into target/, node_modules/ and your \
         package caches:"
    );

    downloads.sort_by_key(|(need, ..)| need.name);
    for group in downloads.chunk_by(|(a, ..), (b, ..)| a == b) {
        let (need, ..) = group[0];
        let names: Vec<&str> = group.iter().map(|(_, name, _)| *name).collect();
        eprintln!("  {:<18} {}", need.name, names.join(", "));
    }
}

/// Runs the first tier, and with `all` the second one too.
pub(crate) fn test(all: bool) -> ExitCode {
    let first = Tier::first();
    let second = all.then(Tier::second);
    announce_downloads([FIRST_DOWNLOADS, if all { SECOND_DOWNLOADS } else { &[] }].concat());
    let suites = [CHECKS.to_vec(), first.all(), second.as_ref().map(Tier::all).unwrap_or_default()];
    let session = Session::new("cargo xtask", &suites.concat());

    let is_built = std::thread::scope(|scope| {
        // Downloads mostly wait for the network, so they run during the build.
        scope.spawn(|| session.run(&TOOLS[0], &[]));
        session.run_all(&CHECKS, 1);
        session.run(&rust::BUILD, &[])
    });
    session.subtotal("checks and build");
    if !is_built {
        eprintln!("The other suites do not run, because the build has failed.");
        return session.close();
    }

    session.run(&rust::GENERATED_PAGES, &[]);
    first.run(&session);
    session.subtotal("first tier");

    if let Some(second) = second {
        session.run(&TOOLS[1], &[]);
        second.run(&session);
        session.subtotal("second tier");
    }
    session.close()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn every_suite_belongs_to_a_tier() {
        let names =
            |suites: Vec<Suite>| suites.iter().map(|suite| suite.name).collect::<BTreeSet<_>>();
        assert_eq!(
            names([Tier::first().all(), Tier::second().all()].concat()),
            names(crate::tests())
        );
    }
}
