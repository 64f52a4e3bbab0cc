//! Runs `tenure-bench` against the binary of the packages, or the one that `--tenure FILE` names.
//! The benchmark of jobs uses a `--release` build, which is what most users get.

use crate::needs::{GO, NGINX, NODE, POSTGRESQL, PYTHON, PYTHON_3_11, REDIS};
use crate::run::{Result, Runner};
use crate::suite::{Suite, suite};
use crate::tools;

pub(crate) const BENCH: Suite = suite("bench", &[GO], "", |t, args| {
    measure(t, "compare --etcd", &[&[tools::etcd(t)?.as_str()], args].concat())
});

pub(crate) const PROOFS: &[Suite] = &[
    suite("records", &[], "", |t, args| measure(t, "records", args)),
    suite("waits", &[], "", |t, args| measure(t, "waits", args)),
    suite("outbox", &[PYTHON, POSTGRESQL], "", |t, args| {
        let python = tools::own_python(t)? + "/bin/python";
        crate::clients::with_member(t, "")?.run(&python, "tests/outbox/proof.py", args)
    }),
    crate::dist::STORE_FAULTS,
    suite("store/size", &[POSTGRESQL], "", |t, args| measure(t, "store", args)),
    suite("dbos", &[PYTHON_3_11, POSTGRESQL], "", |t, args| {
        t.with("TENURE", &crate::dist::server(t)?).run(
            &tools::dbos(t)?,
            "tests/dbos/proof.py",
            args,
        )
    }),
    suite("jobs", &[PYTHON_3_11, NODE, GO, POSTGRESQL, REDIS], "", jobs),
    suite("speed/peers", &[POSTGRESQL, REDIS], "", |t, args| measure(t, "peers", args)),
    suite("speed/gate", &[NGINX], "", |t, args| measure(t, "gate", args)),
    suite("speed/clients", &[PYTHON, NODE, GO, REDIS], "--duration 3", clients),
    BENCH.named("speed/member").with_args("--only empty,put,get"),
    BENCH.named("speed/cluster").with_args("--members 3 --cells put64,put256,get64"),
];

/// Compares our workers with other job queues, and with Restate and DBOS.
fn jobs(t: &Runner, args: &[&str]) -> Result {
    let (server, args) = match args {
        ["--tenure", server, rest @ ..] => ((*server).to_owned(), rest),
        _ => (tools::release(t, "tenure")?, args),
    };

    crate::clients::build_typescript(t)?;
    tools::node_modules(t, "tests/jobs")?;
    let go_program = tools::build_go(t, "tests/jobs", ".", "go-jobs")?;

    let t = t.with("TENURE", &server).with("GO_JOBS", &go_program);
    t.run(&tools::job_peers(&t)?, "tests/jobs/proof.py", args)
}

/// Compares our clients with the Redis clients.
fn clients(t: &Runner, args: &[&str]) -> Result {
    let python = tools::own_python(t)?;
    tools::pip(t, &python, "install redis==8.2.1", &[])?;
    tools::node_modules(t, "clients/typescript")?;
    t.in_directory("clients/typescript").run("npm", "run --silent build", &[])?;
    let programs = [
        &format!("Python={python}/bin/python3 clients/python/bench.py"),
        &format!("asyncio={python}/bin/python3 clients/python/bench.py --asyncio"),
        "Node=node clients/typescript/build/bench.js",
        &format!("Go={}", tools::build_go(t, "clients/go/cmd/bench", ".", "go-bench")?),
    ];
    measure(t, "languages", &[args, &programs].concat())
}

fn measure(t: &Runner, words: &str, args: &[&str]) -> Result {
    let bench = tools::release(t, "tenure-bench")?;
    match args.contains(&"--tenure") {
        true => t.run(&bench, words, args),
        false => t.run(&bench, words, &[args, &["--tenure", &crate::dist::server(t)?]].concat()),
    }
}
