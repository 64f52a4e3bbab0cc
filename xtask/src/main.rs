//! Runs the chores of the project. It only uses the standard library, so that it builds in a second
//! on a fresh machine.
//!
//! `cargo xtask test` is what CI runs: it installs missing tools, runs every check and suite, and
//! ends with `N passed, M failed`.

mod clients;
mod consul;
mod dist;
mod layers;
mod run;
mod tidy;
mod tools;
mod zookeeper;

use run::{Outcome, Runner, Tally, root};
use std::process::{Command, ExitCode};
use tools::{build_go, built};

const USAGE: &str = "\
Usage: cargo xtask <chore>

  test              everything that CI runs; installs missing tools first
  quick             formatting, clippy and tests of the pure crates: seconds
  sim [ARGS]        simulated members: `--seeds 2000`, `--seed N`, `--from N`
  diff-etcd [ARGS]  the same random operations against the real etcd and Tenure
  page              the web page in a real browser; PAGE_SHOTS=FOLDER keeps screenshots
  clients           unmodified etcd clients for Go, Python, Node and Java, and etcdctl; most with TLS and users
  zookeeper         clients of ZooKeeper, and the same random requests to ZooKeeper and to Tenure
  consul            the tests of Consul's client for Go, and what clients of Consul can rely on
  own-clients       our clients for Python, TypeScript, Go and Rust: their own tests, and scenarios for all of them
  kill-loop [N]     N rounds of kill -9 under load by the real Go client
  cluster [ARGS]    three members as real processes, under network, disk and process faults;
                    `-duration 30m`, `-seed N`, `-members 5`, `-faults disk,leader`, `-list`; needs root for namespaces and disks
  codegen [--check] generates crates/wire from proto/, or checks that it is up to date
  tidy              dead links, missing headers, long comments, unwanted words, imports of higher layers
  deny              licences, bans and sources of every dependency
  dist [ARGS]       builds the packages in target/dist; `--binary FILE` uses that program
  packages [FILE]   installs each package into an empty system and tests it; needs root
  bench [ARGS]      compares everything that etcd can do too with the real etcd
  proof NAME        a long test; `test` runs a short form of most

Proofs:
  jobs              the jobs of README.md and docs/recipes, each killed in the middle, and every way to end a supervisor
  gate              500 clients repeat one request while connections are cut and the gate is killed, twenty times
  objects           guarded objects in a real store, with workers that are frozen in the middle of a write
  page              the page with 10,000 locks and 100,000 jobs, and 3,000 changes a second for a minute
  speed             prints the first tables of docs/performance.md: beside nginx, the clients of Redis, and etcd
  steps             counts the steps of every call, with 100,000 things of every kind
  members           10,000 simulated clusters: an hour or more
  faults            three real members under every fault, for half an hour; needs root
  kills             500 rounds of kill -9 under load by the real etcd client
  etcd              1,000 seeds of `diff-etcd`
  e2e               etcd's own end-to-end tests, package `common`, with Tenure in place of etcd; needs root
  clients           the chore `clients`, ten more rounds with members that lag, the Go client with TLS and users, and the Rust client
  patroni           PostgreSQL under Patroni on three members: switchover, kill -9 of the primary and of the leader
  kubernetes        two API servers of Kubernetes on three members whose leaders are killed; ten minutes to build
  zookeeper         more of the chore `zookeeper`, the tests of more clients, Kafka, HBase, SolrCloud and ClickHouse while members are killed, and the load of both
  consul            more clients and applications of Consul while members are killed; the same requests and load on the real one";

/// Everything. The guards for databases and object stores are features, so that a user's first
/// build does not need them.
const ALL: [&str; 3] = ["--workspace", "--features", "tenure-guard/relay,tenure-guard/objects,tenure-client/tower"];

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let mut tally = Tally::default();
    let is_known = match &args[..] {
        ["proof", name] => proof(&mut tally, name),
        [chore, rest @ ..] => run(&mut tally, chore, rest),
        [] => false,
    };
    if !is_known {
        eprintln!("{USAGE}");
        return ExitCode::from(64);
    }
    tally.close()
}

fn run(tally: &mut Tally, chore: &str, rest: &[&str]) -> bool {
    match chore {
        "test" => test(tally),
        "quick" => quick(tally),
        "sim" => sim(tally, if rest.is_empty() { &["ci"] } else { rest }),
        "diff-etcd" => diff_etcd(tally, if rest.is_empty() { &["-seeds", "60", "-budget", "60s"] } else { rest }),
        "clients" => clients(tally),
        "own-clients" => own_clients(tally),
        "zookeeper" => {
            let member = ours(tally, "tenure");
            zookeeper::sample(tally, &member);
        }
        "consul" => {
            let member = ours(tally, "tenure");
            consul::sample(tally, &member);
        }
        "kill-loop" => kill_loop(tally, rest.first().copied().unwrap_or("50"), "170s"),
        "page" => page(tally),
        "cluster" => cluster(tally, "three members under every fault", rest),
        "codegen" => tally.step("codegen", |t| t.cargo("run --quiet --package tenure-codegen --", rest)),
        "tidy" => tidy(tally),
        "deny" => deny(tally, true),
        "bench" => bench(tally, rest),
        "dist" => dist::make(tally, rest),
        "packages" => {
            let binary = rest.first().map_or_else(|| ours(tally, "tenure"), |file| (*file).to_owned());
            dist::test(tally, &binary, false);
        }
        _ => return false,
    }
    true
}

fn proof(tally: &mut Tally, name: &str) -> bool {
    match name {
        "jobs" => tally.step("the jobs of the README, and their supervisors", |t| {
            t.cargo("test --package tenure --test it -- --nocapture recipes:: supervise::", &[])
        }),
        "gate" => tally.step("a key runs once whatever breaks", |t| {
            let t = t.clone().with("GATE_PROOF", "whole");
            t.cargo("test --package tenure --test it -- --nocapture gate::chaos gate::once::the_key", &[])
        }),
        // The test builds its object store itself.
        "objects" => tally.step("guarded objects", |t| t.cargo("test --test objects", &ALL)),
        "page" => browse(tally, "the page at scale", &["-s", "tests/page/test_scale.py"], "1"),
        "speed" => speed(tally),
        "steps" => tally.step("the steps of every call", |t| {
            t.clone().with("TENURE_THINGS", "100000").cargo("test --package tenure-machine --test it steps::", &[])
        }),
        "members" => sim(tally, &["cluster", "--seeds", "10000"]),
        "faults" => cluster(tally, "three members under every fault, for half an hour", &["-duration", "30m"]),
        "kills" => kill_loop(tally, "500", "30m"),
        "etcd" => diff_etcd(tally, &["-seeds", "1000", "-budget", "30m"]),
        "e2e" => e2e(tally, "etcd's own end-to-end tests", &[]),
        "clients" => {
            clients(tally);
            if build_etcd(tally) {
                let member = member(tally);
                (0..10).for_each(|_| clients::run(tally, &member, "30ms"));
                clients::go(tally, &member);
                clients::rust(tally, &member);
            }
        }
        "zookeeper" => {
            let member = ours(tally, "tenure");
            zookeeper::proof(tally, &member);
        }
        "consul" => {
            let member = ours(tally, "tenure");
            consul::proof(tally, &member);
        }
        "patroni" | "kubernetes" => {
            let member = member(tally);
            clients::application(tally, &member, name);
        }
        _ => return false,
    }
    true
}

/// Cheap checks come first, so that a small mistake is reported within a minute. Work that depends
/// on no clock runs beside work that mostly waits.
fn test(tally: &mut Tally) {
    formatting(tally);
    tidy(tally);
    let builds = tally.together(prepare, |tally| {
        let mut builds = false;
        tally.step("build, with clippy", |t| {
            let built = t.cargo("build --keep-going --bins --tests --examples", &ALL);
            builds = built.is_ok();
            built
        });
        builds
    });
    // Everything else runs the built programs.
    if !builds {
        return;
    }
    let codegen = ours(tally, "tenure-codegen");
    tally.step("generated code is fresh", |t| t.command(&codegen, &["--check"]));
    deny(tally, false);
    tally.step("unit, script and integration tests", |t| {
        let Some(validator) = tools::openapi_validator(t) else {
            return Outcome::failed("the validator of OpenAPI documents could not be installed");
        };
        let Some(programs) = tools::gate_tools(t) else {
            return Outcome::failed("the programs that the gate is tested with could not be installed");
        };
        // Most tests wait for something, so more of them run at once than there are processors.
        let t = t.clone().with("RUST_TEST_THREADS", "6");
        let t = t.with("OPENAPI_VALIDATOR", &validator).with("GATE_TOOLS", &programs);
        t.cargo("test --no-fail-fast --bins --tests", &ALL)
    });
    page(tally);
    run(tally, "diff-etcd", &[]);
    e2e(tally, "a sample of etcd's own end-to-end tests", &["-sample", "-minimal"]);
    let computing = |tally: &mut Tally| {
        tally.step("the documentation and its examples", |t| {
            let rustdoc = root().join("xtask/rustdoc").display().to_string();
            t.nice().with("RUSTDOC", &rustdoc).cargo("test --no-fail-fast --doc", &ALL)
        });
        sim(tally, &["ci"]);
    };
    tally.together(computing, |tally| {
        clients(tally);
        run(tally, "zookeeper", &[]);
        run(tally, "consul", &[]);
        own_clients(tally);
    });
    let member = ours(tally, "tenure");
    dist::test(tally, &member, true);
    kill_loop(tally, "15", "170s");
    cluster(tally, "the cluster suite notices what is wrong", &["-selfcheck"]);
    cluster(tally, "three members under every fault, for a minute", &["-duration", "1m"]);
}

/// Installs the tools of the suites ahead of time. A suite tries again if its tool is missing, and
/// reports the failure.
fn prepare(tally: &mut Tally) {
    tools::install_missing(tally);
    tally.step("the tools of the suites", |t| {
        tools::install_all(t);
        Outcome::ok()
    });
    build_etcd(tally);
}

fn quick(tally: &mut Tally) {
    formatting(tally);
    tally.step("clippy of the pure crates", |t| {
        t.cargo("clippy --all-targets -p tenure-machine -p tenure-replica -- -D warnings", &[])
    });
    tally.step("tests of the pure crates", |t| t.cargo("test -p tenure-machine -p tenure-replica", &[]));
}

fn formatting(tally: &mut Tally) {
    tally.step("formatting", |t| t.cargo("fmt --all --check", &[]));
}

fn tidy(tally: &mut Tally) {
    tally.step("tidy", |_| tidy::check(&root()));
}

fn sim(tally: &mut Tally, args: &[&str]) {
    let simulator = ours(tally, "tenure-sim");
    tally.step("simulated members", |t| t.nice().command(&simulator, args));
}

fn page(tally: &mut Tally) {
    // Two processes share the files, because the tests mostly wait for browsers and members.
    browse(tally, "the page in a browser", &["-q", "-n", "2", "--dist", "loadfile", "tests/page"], "");
}

/// Tests the web page in a real browser, with real members.
fn browse(tally: &mut Tally, name: &str, args: &[&str], full: &str) {
    let member = ours(tally, "tenure");
    tally.step(name, |t| match tools::page_tests(t) {
        Some(pytest) => t.clone().with("TENURE", &member).with("PAGE_FULL", full).command(&pytest, args),
        None => Outcome::failed("what drives the browser could not be installed"),
    });
}

/// The git hashes of the lock file and the rules that `cargo deny` last accepted. Installing `cargo
/// deny` takes minutes, and its result only changes with these two files.
const JUDGED: &str = ".ci/licences";

fn deny(tally: &mut Tally, again: bool) {
    tally.step("licences, bans and sources", |t| {
        let judged = root().join(JUDGED);
        let hashes = Command::new("git").args(["hash-object", "Cargo.lock", "deny.toml"]).current_dir(root()).output();
        let hashes = hashes.map(|git| String::from_utf8_lossy(&git.stdout).into_owned()).unwrap_or_default();
        if !again && !hashes.is_empty() && std::fs::read_to_string(&judged).is_ok_and(|last| last == hashes) {
            println!("judged before: neither Cargo.lock nor deny.toml has changed since");
            return Outcome::ok();
        }
        if !tools::cargo_deny(t) {
            return Outcome::failed("cargo-deny could not be installed");
        }
        println!("advisories: skipped, the database is a repository that cannot be reached from here");
        t.cargo("deny check bans licenses sources", &[]).and(|| match std::fs::write(judged, hashes) {
            Ok(()) => Outcome::ok(),
            Err(error) => Outcome::failed(&format!("{JUDGED}: {error}")),
        })
    });
}

fn diff_etcd(tally: &mut Tally, args: &[&str]) {
    real_client(tally, "the same operations against etcd and against us", "diff", args);
}

fn clients(tally: &mut Tally) {
    let member = member(tally);
    clients::run(tally, &member, "0s");
    let subject = tenure(tally);
    tally.step("the unmodified Go client", |t| {
        t.in_folder("tests").with("SUBJECT_CMD", &subject).command("go", &["test", "-count=1", "./clients/..."])
    });
    real_client(tally, "the unmodified etcdctl", "ctl", &[]);
    real_client(tally, "from etcd and back to it", "move", &[]);
}

fn own_clients(tally: &mut Tally) {
    let member = ours(tally, "tenure");
    clients::own(tally, &member);
}

fn kill_loop(tally: &mut Tally, rounds: &str, budget: &str) {
    real_client(tally, "kill -9 in a loop under load", "killloop", &["-rounds", rounds, "-budget", budget]);
}

/// Members need a secret to use TLS, as in production. Only these tests use this one.
const TEST_SECRET: &str = "tenure-secret1-AM5qGXA7tr2BqHDhHwvoPH2iDDKk-knTk8jbCkrg269b2iRn";

/// Starts members as separate processes. The suite creates their networks, disks and folders.
fn cluster(tally: &mut Tally, name: &str, args: &[&str]) {
    let member = format!(
        "{} serve --name {{name}} --data-dir {{dir}} --listen {{ip}}:{{port}} --peer-listen {{ip}}:{{peer}} --cluster {{cluster}} --insecure",
        ours(tally, "tenure")
    );
    tally.step(name, |t| {
        let t = t.in_folder("tests").with("CLUSTER_CMD", &member).with("TENURE_CLUSTER_SECRET", TEST_SECRET);
        build_go(&t, "./cluster", "cluster").and(|| t.command(&built("cluster"), args))
    });
}

/// Runs a program of tests/etcd, with the real etcd as the reference and Tenure as the subject.
fn real_client(tally: &mut Tally, name: &str, program: &str, args: &[&str]) {
    if !build_etcd(tally) {
        return;
    }
    let subject = tenure(tally);
    tally.step(name, |t| {
        let t = t.in_folder("tests").with("REF_CMD", &built("etcd")).with("SUBJECT_CMD", &subject);
        let t = t.with("ETCDCTL", &built("etcdctl")).with("ETCDUTL", &built("etcdutl"));
        build_go(&t, &format!("./etcd/{program}"), program).and(|| t.command(&built(program), args))
    });
}

/// The tests that etcd's developers run for each change, with our program under the name of theirs.
fn e2e(tally: &mut Tally, name: &str, args: &[&str]) {
    if !build_etcd(tally) {
        return;
    }
    let member = ours(tally, "tenure");
    tally.step(name, |t| {
        let t = t.in_folder("tests/e2e").with("ETCD", &member).with("ETCD_TOOLS", &built(""));
        let t = t.with("TENURE_CLUSTER_SECRET", TEST_SECRET);
        build_go(&t, ".", "e2e").and(|| t.command(&built("e2e"), args))
    });
}

fn bench(tally: &mut Tally, rest: &[&str]) {
    if build_etcd(tally) {
        measure(tally, "beside etcd", &[&["compare", "--etcd", &built("etcd")], rest].concat());
    }
}

fn speed(tally: &mut Tally) {
    tools::install_missing(tally);
    measure(tally, "the gate beside nginx", &["gate"]);
    if tally.quiet_step("the programs that measure the clients", tools::client_benches) {
        let python = root().join("target/tools/python/bin/python3").display().to_string();
        let programs = [
            format!("Python={python} clients/python/bench.py"),
            format!("asyncio={python} clients/python/bench.py --asyncio"),
            "Node=node clients/typescript/build/bench.js".to_owned(),
            format!("Go={}", built("go-bench")),
        ];
        let args: Vec<&str> =
            ["languages", "--duration", "3"].into_iter().chain(programs.iter().map(String::as_str)).collect();
        measure(tally, "our clients beside those of Redis", &args);
    }
    bench(tally, &["--only", "empty,put,get"]);
    bench(tally, &["--members", "3", "--cells", "put64,put256,get64"]);
}

/// Runs `tenure-bench` on the program that a user would build.
fn measure(tally: &mut Tally, name: &str, args: &[&str]) {
    // Without clippy, as a user would build it.
    let build = |t: &Runner, package| t.command(env!("CARGO"), &["build", "--release", "--package", package]);
    if tally.quiet_step("release build", |t| build(t, "tenure").and(|| build(t, "tenure-bench"))) {
        tally.step(name, |t| t.command(&root().join("target/release/tenure-bench").display().to_string(), args));
    }
}

/// Builds the real etcd, etcdctl and etcdutl from their Go modules. Returns false if that fails.
fn build_etcd(tally: &mut Tally) -> bool {
    tally.quiet_step("build the real etcd", |t| {
        let build = |name| build_go(&t.in_folder("tests"), &format!("go.etcd.io/etcd/{name}/v3"), name);
        let server = || build_go(&t.in_folder("tests"), "go.etcd.io/etcd/server/v3", "etcd");
        build("etcdctl").and(|| build("etcdutl")).and(server)
    })
}

/// The command that starts the program under test. The suites fill in folder and port.
fn tenure(tally: &mut Tally) -> String {
    format!("{} serve --data-dir {{dir}} --listen 127.0.0.1:{{port}}", ours(tally, "tenure"))
}

/// Starts programs that start members: a lone one, or several that form a cluster.
fn member(tally: &mut Tally) -> Runner {
    let command = format!("{} --name {{name}} --peer-listen 127.0.0.1:{{peer}} --cluster {{cluster}}", tenure(tally));
    Runner::default().with("SUBJECT_CMD", &command).with("TENURE_CLUSTER_SECRET", TEST_SECRET)
}

/// One of our programs, in the profile of the tests. Always builds the whole workspace including
/// its tests: a smaller build would select other features of the dependencies, and compile all of
/// them again.
fn ours(tally: &mut Tally, program: &str) -> String {
    tally.quiet_step("build the programs", |t| t.cargo("build --quiet --bins --tests", &ALL));
    root().join("target/debug").join(program).display().to_string()
}
