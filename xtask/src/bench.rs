//! Runs the benchmarks against a `--release` build, which is what most users get. To measure
//! another server, begin the arguments with `--tenure FILE`.

use crate::needs::{GO, NGINX, NODE, POSTGRESQL, PYTHON, REDIS};
use crate::run::{Result, Runner};
use crate::suite::{Suite, suite};
use crate::tools;

/// How often `speed` repeats each measurement. The charts show the median and the range.
const ROUNDS: usize = 3;

pub(crate) const BENCHMARKS: &[Suite] = &[
    suite("etcd", &[GO], "", compare_with_etcd),
    crate::etcd::UPGRADE.named("backup").with_args("-backup -duration 1m"),
    suite("costs", &[PYTHON, NODE, GO, POSTGRESQL], "", costs),
    suite("check", &[PYTHON, NODE], "", |t, args| {
        let (server, args) = tools::chosen_server(t, args)?;
        let python = tools::own_python(t)? + "/bin/python";
        crate::clients::build_typescript(t)?;
        t.with("TENURE", &server).run(&python, "tests/benchmarks/check/run.py", args)
    }),
    suite("records", &[], "", |t, args| measure(t, "records", args)),
    suite("waits", &[], "", |t, args| measure(t, "waits", args)),
    suite("outbox", &[PYTHON, POSTGRESQL], "", |t, args| {
        let python = tools::own_python(t)? + "/bin/python";
        crate::clients::with_member(t, "")?.run(&python, "tests/benchmarks/outbox/run.py", args)
    }),
    suite("store", &[POSTGRESQL], "", |t, args| measure(t, "store", args)),
    suite("dbos", &[PYTHON, POSTGRESQL], "", |t, args| compare_with_peers(t, "dbos", args)),
    suite("jobs", &[PYTHON, NODE, GO, POSTGRESQL, REDIS], "", jobs),
    suite("speed/peers", &[POSTGRESQL, REDIS], "", |t, args| {
        in_rounds(|| measure(t, "peers", args))
    }),
    suite("followers", &[GO], "", |t, args| {
        let (server, args) = tools::chosen_server(t, args)?;
        t.with("TENURE", &server).run(
            &tools::build_go(t, "tests", "./benchmarks/followers", "followers")?,
            "",
            args,
        )
    }),
    suite("speed/gate", &[NGINX], "", |t, args| in_rounds(|| measure(t, "gate", args))),
    suite("speed/clients", &[PYTHON, NODE, GO, REDIS], "--only lock", clients),
    suite("speed/member", &[GO], "--only empty,put64,get64,lock", |t, args| {
        in_rounds(|| compare_with_etcd(t, args))
    }),
    suite("speed/cluster", &[GO], "--members 3 --cells put64", |t, args| {
        in_rounds(|| compare_with_etcd(t, args))
    }),
];

fn in_rounds(round: impl Fn() -> Result) -> Result {
    (0..ROUNDS).try_for_each(|_| round())
}

fn compare_with_etcd(t: &Runner, args: &[&str]) -> Result {
    measure(t, "compare", &[args, &["--etcd", &tools::etcd(t)?]].concat())
}

/// Times each feature through each interface.
fn costs(t: &Runner, args: &[&str]) -> Result {
    let rust = tools::release(t, "tenure-bench")?;
    let (server, args) = tools::chosen_server(t, args)?;
    let python = tools::own_python(t)? + "/bin/python";
    let go = tools::build_go(t, "clients/go", "./cmd/costs", "go-costs")?;
    crate::clients::build_typescript(t)?;

    let t = t.with("TENURE", &server).with("TENURE_BENCH", &rust).with("GO_COSTS", &go);
    t.with("PYTHONPATH", "tests/harness").run(&python, "tests/benchmarks/costs/run.py", args)
}

/// Compares our workers with other job queues, and with Restate and DBOS.
fn jobs(t: &Runner, args: &[&str]) -> Result {
    crate::clients::build_typescript(t)?;
    tools::node_modules(t, "tests/benchmarks/jobs")?;
    let go_program = tools::build_go(t, "tests/benchmarks/jobs", ".", "go-jobs")?;
    compare_with_peers(&t.with("GO_JOBS", &go_program), "jobs", args)
}

/// Runs one of the comparisons that share `tests/benchmarks/servers.py`.
fn compare_with_peers(t: &Runner, name: &str, args: &[&str]) -> Result {
    let (server, args) = tools::chosen_server(t, args)?;
    let python = tools::job_peers(t)?;

    let t = t.with("TENURE", &server).with("PYTHONPATH", "tests/harness:tests/benchmarks");
    t.run(&python, &format!("tests/benchmarks/{name}/run.py"), args)
}

/// Compares our clients with the Redis clients.
fn clients(t: &Runner, args: &[&str]) -> Result {
    let python = tools::own_python(t)?;
    tools::pip(t, &python, "install redis==8.2.1", &[])?;
    tools::node_modules(t, "clients/typescript")?;
    t.in_directory("clients/typescript").run("npm", "run --silent build", &[])?;
    let programs = [
        &format!("Python={python}/bin/python3 clients/python/bench.py"),
        "Node=node clients/typescript/build/bench.js",
        &format!("Go={}", tools::build_go(t, "clients/go/cmd/bench", ".", "go-bench")?),
    ];
    in_rounds(|| measure(t, "languages", &[args, &programs].concat()))
}

fn measure(t: &Runner, words: &str, args: &[&str]) -> Result {
    let bench = tools::release(t, "tenure-bench")?;
    let (server, args) = tools::chosen_server(t, args)?;
    t.run(&bench, words, &[args, &["--tenure", &server]].concat())
}
