//! Runs unmodified Consul clients and applications against Tenure.

use crate::clients::with_member;
use crate::needs::{DIG, GO, HAPROXY, JAVA, NODE, OPENSSL, POSTGRESQL, PYTHON};
use crate::run::{Result, Runner};
use crate::suite::{Suite, suite};
use crate::tools::{self, build_go};

pub(crate) const GO_CLIENT: Suite = suite("consul/go", &[PYTHON, GO], "", |t, args| {
    with_tenure(t)?.run("python3", "go_client.py", args)
});
pub(crate) const PROMISES: Suite = suite(
    "consul/promises",
    &[PYTHON, OPENSSL],
    "-n 8 test_promises.py test_python_consul.py test_forming.py test_installed.py \
     test_replacing.py test_belonging.py test_leaving.py test_retiring.py",
    |t, args| pytest(&with_tenure(t)?, args),
);

/// The suites that need neither the real Consul nor an application.
pub(crate) const TESTS: &[Suite] = &[GO_CLIENT, PROMISES];

pub(crate) const LONG: &[Suite] = &[
    GO_CLIENT.with_environment(&[("SLOW", "1")]),
    PROMISES.with_environment(&[("SLOW", "1")]),
    suite("consul/locks", &[PYTHON, GO], "-n 3 test_locks.py", |t, args| {
        pytest(&with_tenure(t)?, args)
    }),
    suite("consul/py-consul", &[PYTHON], "", |t, _| {
        let (pytest, source) = tools::py_consul(t)?;
        let tests = format!("{source}/tests");
        let flags =
            "-q -n 3 --disable-warnings -p no:cacheprovider -p py_consul_plugin -o addopts=";
        with_tenure(t)?.with("PYTHONPATH", ".").run(
            &pytest,
            flags,
            &["--confcutdir", &tests, &tests],
        )
    }),
    suite("consul/node", &[PYTHON, NODE], "test_node.py", |t, args| {
        tools::node_modules(t, "tests/protocols/consul/node")?;
        pytest(&with_tenure(t)?, args)
    }),
    suite("consul/dns", &[PYTHON, DIG, HAPROXY], "test_dns.py", |t, args| {
        pytest(&with_tenure(t)?, args)
    }),
    suite("consul/template", &[PYTHON, GO], "test_template.py", |t, args| {
        pytest(&with_tenure(t)?.with("CONSUL_TEMPLATE", &tools::consul_template(t)?), args)
    }),
    suite("consul/patroni", &[PYTHON, GO, POSTGRESQL], "test_patroni.py", |t, args| {
        pytest(&with_tenure(t)?.with("PATRONI", &tools::patroni_consul(t)?), args)
    }),
    suite("consul/spring", &[PYTHON, JAVA], "test_spring.py", |t, args| {
        pytest(
            &with_tenure(t)?
                .with("JARS", &tools::jars(t, "consul-spring", "tests/protocols/consul/spring")?),
            args,
        )
    }),
    suite("consul/command", &[PYTHON, GO], "test_command.py", |t, args| {
        pytest(&with_consul(t)?, args)
    }),
    suite("consul/diff", &[PYTHON, GO], "--seeds 200", |t, args| {
        with_consul(t)?.run("python3", "differential.py", args)
    }),
    suite("consul/move", &[PYTHON, GO], "", |t, args| {
        with_consul(t)?.run("python3", "move.py", args)
    }),
];

pub(crate) const BENCHMARKS: &[Suite] = &[suite("consul/load", &[GO], "", |t, args| {
    with_consul(t)?.with("TENURE", &tools::release(t, "tenure")?).run("go", "run -C load .", args)
})];

fn pytest(t: &Runner, args: &[&str]) -> Result {
    t.run(&tools::python_consul(t)?, "-q --disable-warnings", args)
}

fn with_tenure(t: &Runner) -> Result<Runner> {
    with_member(t, "tests/protocols/consul")
}

/// A runner for suites that also start the real Consul.
fn with_consul(t: &Runner) -> Result<Runner> {
    Ok(with_tenure(t)?.with(
        "CONSUL",
        &build_go(t, "tests/protocols/consul/real", "github.com/hashicorp/consul", "consul")?,
    ))
}
