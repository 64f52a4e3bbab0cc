//! Runs the tests and other tasks of the project. It only uses the standard library, so that it
//! builds in a second on a fresh machine.
//!
//! Everything is a [`Suite`]: a name, what it needs from the system, and a function that runs
//! programs. `cargo xtask test`, which CI runs, is a list of them, and so are the long forms, the
//! proofs and the benchmarks. Every run ends with a table and the line `N passed, M failed`.

mod bench;
mod clients;
mod consul;
mod databases;
mod dist;
mod etcd;
mod frozen;
mod fuzz;
mod layers;
mod links;
mod lint;
mod needs;
mod pgo;
mod results;
mod run;
mod rust;
mod suite;
mod tidy;
mod tiers;
mod tools;
mod zookeeper;

use run::Runner;
use std::process::ExitCode;
use suite::{Session, Suite, select};

const USAGE: &str = "\
Usage: cargo xtask test                 run the first tier of the tests, as CI does; asks before it installs system packages
       cargo xtask test --all           run all suites completely
       cargo xtask SUITE [ARGS]         run one suite, or a group; ARGS replace its default arguments
       cargo xtask SUITE --long [ARGS]  run the form of a suite that takes too long for CI
       cargo xtask proof NAME [ARGS]    run a test that is in no tier
       cargo xtask bench NAME [ARGS]    measure a --release build; `--tenure FILE` names another one

Suites:
  format, build     formatting; all programs and tests, compiled with clippy
  lint              the format, the lints and the types of all code but Rust; UPDATE=1 fixes what it can
  tidy              dead links, missing headers, long comments, imports of higher layers
  deny              licences, bans and sources of every dependency; `--again` even if nothing has changed
  generated         checks that crates/wire, the reference pages and the charts are current; UPDATE=1 rewrites them
  rust              the tests in Rust, including the ignored ones; `lock::` selects some
  docs              the examples and links in the documentation
  site              builds the documentation site in target/site
  sim               simulated members: `cluster --seeds 2000`, `cluster --seed 17 --trace`
  page              the dashboard in a real browser; PAGE_SHOTS=DIRECTORY keeps screenshots
  diff-etcd         the same random operations against the real etcd and Tenure: `-seed 17`
  e2e               a sample of etcd's own end-to-end tests
  etcd-clients      unmodified etcd clients for Go, Python, Node and Java, and etcdctl; most with TLS and users
  zookeeper         ZooKeeper clients, and the same random requests to ZooKeeper and to Tenure
  consul            the tests of Consul's client for Go, and what Consul clients can rely on
  own-clients       our clients for Python, TypeScript, Go and Rust: their own tests, and scenarios for all of them
  check             `tenure check` on programs with mistakes, and on our recipes: `-k recipes`
  packages          installs each package into an empty system or project; with paths of binaries, runs all checks on them
  manual            the commands of the guides to backups, proxies and moving, as they are printed
  monitoring        the alert rules and the Grafana dashboard, with the metrics of real members
  store             the record store, on its own PostgreSQL or on the database in TENURE_TEST_STORE_URL
  databases         the guards, the relay and the record store on the newest PostgreSQL, and on the real MySQL
  restore           destroys and restores a cluster for each way to start one
  kill-loop         kill -9 under load by the real Go client: `-rounds 50`
  cluster           three members as real processes, under network, disk and process faults:
                    `-duration 30m`, `-seed N`, `-members 5`, `-faults disk,leader`, `-list`
  cluster-selfcheck checks that `cluster` notices planted bugs
  upgrade           a rolling upgrade and the way back, under load: `-old BINARY`
  upgrade-selfcheck checks that `upgrade` notices a release without version checks
  tool-tests        the tests of the benchmark program and of the code generator

Other tasks:
  tools             downloads the tools of the suites in advance
  codegen           generates crates/wire from proto/
  dist              builds all packages in target/packages; `x86_64` leaves out arm64, and paths of binaries are used as they are
  pgo               builds only the packages' server, with profile-guided optimisation, in target/pgo/bin
  stamp             writes the version and the addresses of packaging/release.toml into all files; `--check TAG`
  smoke             the few tests that also run on macOS; with the path of a binary, takes a lock with it
  workflows         checks .github/workflows with actionlint
  advisories        known vulnerabilities of the dependencies; downloads their database

Long forms:
  rust              `rust/recipes` kills each recipe in the middle; `rust/gate` repeats one request from 500 clients while
                    the gate is killed; `rust/steps` counts the steps of every call with 100,000 objects of every kind;
                    `rust/properties` tries twenty new seeds; `rust/macos` tests the code for macOS on Linux
  sim               2,000 simulated members, 10,000 clusters and 10,000 years in a shop: an hour or more
  page              the dashboard with 10,000 locks and 100,000 jobs, and 3,000 changes a second for a minute
  own-clients       in each client: 2,000 generated `handlers`, three leaders as `replicas`, and `discovery` of three
                    instances, under kills, deployments and outages: `own-clients/handlers --long -seed 20 -seeds 20`
  store             the record store under faults; TENURE_TEST_STORE_URL names another database
  cluster           `cluster/faults`: every fault for half an hour; `cluster/rejoin`: damage to every kind of file
  kill-loop         500 rounds
  diff-etcd         1,000 seeds
  e2e               all of etcd's package `common`
  etcd-clients      ten rounds with members that lag, the Go client with TLS and users, and the Rust client
  zookeeper         more seeds and clients, and Kafka, HBase, SolrCloud and ClickHouse while members are killed
  consul            more clients and applications while members are killed, and the same requests to the real Consul

Proofs:
  payments          payments with default settings, under faults and a restore, with none charged twice or lost: `-seed 17`
  payments-long     the same for half an hour, with a --release build
  latency           the tests that measure a time, with their limits on it; only a miss that repeats is a failure
  objects           guarded objects and continuous backups in a real S3 server
  platforms         checks that it compiles for macOS and for Linux on arm64
  arm64             builds a static program for arm64, and takes a lock with it in QEMU
  crates            cargo's dry run for the published crates, and a new project that takes a lock with their archives
  fuzz              libFuzzer for ten minutes on each of `decoders`, `apply` and `member`: `apply -max_total_time=60`
  frozen            plants incompatible changes in the checkout, and checks that the frozen releases notice each
  patroni           PostgreSQL under Patroni on three members: switchover, kill -9 of the primary and of the leader
  kubernetes        two API servers of Kubernetes on three members whose leaders are killed; ten minutes to build
  chart             follows the Helm chart's README on a real Kubernetes, while an application pays; needs root

Benchmarks:
  costs             each feature through each interface, beside its floor: `--only once --scale 1.7 --shape prose`
  speed             three rounds beside PostgreSQL, Redis, nginx and etcd: about 35 minutes
  etcd              everything that etcd can do too, beside the real etcd
  zookeeper         the load of ZooKeeper and of Tenure, crowds of clients, and the move of a million znodes
  consul            the load of Consul and of Tenure
  jobs              our workers beside River, BullMQ, Graphile Worker, Dramatiq, Restate and DBOS: `--only steps`
  dbos              the same checkout on Tenure and on DBOS: CPU time, latency, recovery and double charges
  records           ten million idempotency records on one member, and a million on three; needs 21 GiB of disk
  store             the record store with ten million keys; TENURE_TEST_STORE_URL names another database
  waits             the memory of 100,000 waiting jobs
  check             how long `tenure check` takes for an endpoint in Python, and one in Node
  outbox            the relay beside five million rows that are not due, and a million that are
  backup            what a continuous backup costs, and how much is lost with all members
  followers         what deploying 2,000 instances under 200 followers costs";

/// The suites that run the built programs.
fn tests() -> Vec<Suite> {
    let groups = [
        &[rust::TESTS, clients::PAGE, clients::CHECK][..],
        databases::ALL,
        clients::OWN,
        zookeeper::TESTS,
        &[etcd::GO_CLIENT],
        etcd::OTHER_CLIENTS,
        consul::TESTS,
        &lint::NEW_FILES,
        &[rust::SIM, etcd::E2E, rust::DOCS, etcd::CLUSTER_SELFCHECK, etcd::CLUSTER, dist::PACKAGES],
        &[etcd::UPGRADE, etcd::UPGRADE_SELFCHECK],
        &[
            etcd::DIFF,
            dist::MANUAL,
            dist::MONITORING,
            dist::RESTORE,
            dist::STORE,
            dist::SITE,
            etcd::KILL_LOOP,
            rust::TOOL_TESTS,
        ],
    ];
    groups.concat()
}

/// Everything that `cargo xtask NAME` can run.
fn tasks() -> Vec<Suite> {
    [
        &tiers::CHECKS[..],
        &[rust::BUILD, rust::GENERATED_PAGES],
        &tiers::TOOLS,
        &tests(),
        &[rust::CODEGEN],
        dist::TASKS,
    ]
    .concat()
}

fn long_forms() -> Vec<Suite> {
    [rust::LONG, clients::LONG, &[dist::STORE_FAULTS], etcd::LONG, zookeeper::LONG, consul::LONG]
        .concat()
}

fn benchmarks() -> Vec<Suite> {
    [bench::BENCHMARKS, zookeeper::BENCHMARKS, consul::BENCHMARKS].concat()
}

fn proofs() -> Vec<Suite> {
    // The tests always measure some latencies, but only assert limits if `TENURE_TIME_LIMITS` is
    // set.
    let latency = [
        rust::TESTS.named("latency/rust"),
        clients::PAGE.named("latency/page").with_args(""),
        clients::GO_CLIENT.named("latency/own-go"),
        etcd::GO_CLIENT.named("latency/etcd-go"),
        clients::CONFORMANCE.named("latency/conformance"),
        zookeeper::PROMISES.named("latency/zookeeper"),
        zookeeper::KAZOO.named("latency/kazoo"),
        etcd::CLUSTER.named("latency/cluster"),
    ];
    let latency = latency.map(|suite| {
        suite.with_environment(&[("TENURE_TIME_LIMITS", "1"), ("RUST_TEST_THREADS", "2")]).timed()
    });

    [rust::PROOFS, &[fuzz::PROOF, frozen::PROOF], &latency, dist::PROOFS, etcd::PROOFS].concat()
}

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();

    let (command, all, name, args) = match &args[..] {
        ["test"] => return tiers::test(false),
        ["test", "--all"] => return tiers::test(true),
        [] | ["help" | "--help" | "-h"] | ["test" | "proof" | "bench", "--help" | "-h"] => {
            Runner::default().print(USAGE);
            return ExitCode::SUCCESS;
        }
        ["test", ..] => {
            return usage_error(
                "`test` takes only --all. `cargo xtask SUITE` runs a single suite.",
            );
        }
        [word @ ("proof" | "bench")] => return usage_error(&format!("`{word}` needs a name.")),
        ["bench", name, args @ ..] => ("cargo xtask bench", benchmarks(), name, args),
        ["--long", name, args @ ..] | [name, "--long", args @ ..] => {
            ("cargo xtask --long", long_forms(), name, args)
        }
        ["proof", name, args @ ..] => ("cargo xtask proof", proofs(), name, args),
        [name, args @ ..] => ("cargo xtask", tasks(), name, args),
    };

    // The name of a group selects all of its suites.
    let suites = select(&all, name);
    if suites.is_empty() {
        return usage_error(&format!("`{command} {name}` does not exist."));
    }
    if suites.len() > 1 && !args.is_empty() {
        let names: Vec<&str> = suites.iter().map(|suite| suite.name).collect();
        return usage_error(&format!(
            "Arguments are for a single suite. Name one of these: {}.",
            names.join(", ")
        ));
    }

    let session = Session::new(command, &suites);
    for suite in &suites {
        session.run(suite, args);
    }
    session.close()
}

fn usage_error(message: &str) -> ExitCode {
    eprintln!("error: {message}\nhint: `cargo xtask help` lists all names");
    ExitCode::from(64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_suite_has_its_own_name_and_is_in_the_help() {
        let sections: Vec<&str> = USAGE.split("\n\n").collect();
        let [_, of_suites, other_tasks, of_long_forms, of_proofs, of_benchmarks] = sections[..]
        else {
            panic!("the help has other sections");
        };
        for (suites, help) in [
            (tasks(), &*[of_suites, other_tasks].join("\n")),
            (long_forms(), of_long_forms),
            (proofs(), of_proofs),
            (benchmarks(), of_benchmarks),
        ] {
            let names = || {
                help.lines().flat_map(|line| line.get(..20).unwrap_or_default().split([' ', ',']))
            };
            for suite in &suites {
                assert_eq!(select(&suites, suite.name).len(), 1, "{}", suite.name);
                assert!(names().any(|name| name == suite.group()), "{}", suite.name);
            }
        }
    }
}
