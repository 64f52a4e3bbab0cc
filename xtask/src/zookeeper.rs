//! Runs unmodified ZooKeeper clients and applications against Tenure.

use crate::clients::with_member;
use crate::needs::{CLICKHOUSE, FAKETIME, GO, JAVA, NODE, OPENSSL, POSTGRESQL, PYTHON};
use crate::run::{Result, Runner};
use crate::suite::{Suite, suite};
use crate::tools;

pub(crate) const PROMISES: Suite = suite(
    "zookeeper/promises",
    &[PYTHON, FAKETIME, OPENSSL],
    "-n 6 test_promises.py test_security.py",
    |t, args| pytest(&with_tenure(t)?, "--timeout 600", args),
);
pub(crate) const DIFF: Suite = suite("zookeeper/diff", &[PYTHON, JAVA], "--seeds 60", |t, args| {
    with_zookeeper(&with_tenure(t)?, "differential.py", args)
});
pub(crate) const MOVE: Suite = suite("zookeeper/move", &[PYTHON, JAVA], "", |t, args| {
    with_zookeeper(&with_tenure(t)?, "move.py", args)
});
/// The kazoo test modules that cover most client functions and recipes. Each test process has three
/// members.
pub(crate) const KAZOO: Suite = suite(
    "zookeeper/kazoo",
    &[PYTHON],
    "-n 6 kazoo.tests.test_client kazoo.tests.test_lock kazoo.tests.test_watchers test_locks.py",
    |t, args| pytest(&with_tenure(t)?, "--timeout 120 --rootdir=../.. --pyargs", args),
);
pub(crate) const NODE_CLIENT: Suite = suite("zookeeper/node", &[PYTHON, NODE], "", |t, args| {
    tools::node_modules(t, "tests/protocols/zookeeper/node")?;
    with_tenure(t)?.run("python3", "node/node.py 3", args)
});

pub(crate) const TESTS: &[Suite] = &[PROMISES, DIFF, MOVE, KAZOO, NODE_CLIENT];

pub(crate) const LONG: &[Suite] = &[
    // `CUTS` is how many times the test drops a connection between watch events.
    PROMISES.with_environment(&[("CUTS", "1000")]),
    DIFF.with_args("--seeds 200"),
    MOVE,
    KAZOO.with_args("-n 6 kazoo.tests"),
    NODE_CLIENT,
    suite("zookeeper/java", &[JAVA], "", |t, args| {
        with_jars(t, "client")?.run("./suite.sh", "client", args)
    }),
    suite("zookeeper/curator", &[JAVA], "", |t, args| {
        with_jars(t, "curator")?.run("./suite.sh", "curator", args)
    }),
    suite("zookeeper/curator-locks", &[PYTHON, JAVA], "1", |t, args| {
        each(&with_jars(t, "curator")?, "curator/locks.py", args)
    }),
    suite("zookeeper/go", &[GO, PYTHON], "", |t, args| {
        with_tenure(t)?.run("./go/suite.sh", "", args)
    }),
    // The arguments of the application suites are cluster sizes.
    suite("zookeeper/kafka", &[PYTHON, JAVA], "1 3", |t, args| {
        each(&with_jars(t, "kafka")?, "kafka/kafka.py", args)
    }),
    suite("zookeeper/kafka-acl", &[PYTHON, JAVA, OPENSSL], "3", |t, args| {
        each(&with_jars(t, "kafka")?, "kafka/acl.py", args)
    }),
    suite("zookeeper/kraft", &[PYTHON, JAVA], "3", |t, args| {
        each(&with_jars(t, "kafka")?, "kafka/kraft.py", args)
    }),
    suite("zookeeper/hbase", &[PYTHON, JAVA], "1 3", |t, args| {
        each(&with_jars(t, "hbase")?, "hbase/hbase.py", args)
    }),
    suite("zookeeper/solr", &[PYTHON, JAVA], "1 3", |t, args| {
        each(&with_jars(t, "solr")?, "solr/solr.py", args)
    }),
    suite("zookeeper/spring", &[PYTHON, JAVA, POSTGRESQL], "3", |t, args| {
        each(&with_jars(t, "spring")?, "spring/spring.py", args)
    }),
    suite("zookeeper/clickhouse", &[PYTHON, CLICKHOUSE], "1 3", |t, args| {
        each(&with_tenure(t)?, "clickhouse.py", args)
    }),
];

pub(crate) const BENCHMARKS: &[Suite] = &[
    suite("zookeeper/crowds", &[PYTHON], "test_crowds.py", |t, args| {
        pytest(&release(t)?, "-s", args)
    }),
    suite("zookeeper/load", &[PYTHON, JAVA], "", |t, args| {
        with_zookeeper(&release(t)?, "load.py", args)
    }),
    suite("zookeeper/large-move", &[PYTHON, JAVA], "--nodes 1000000", |t, args| {
        with_zookeeper(&release(t)?, "move.py", args)
    }),
];

/// Runs an application's test script once for each cluster size.
fn each(t: &Runner, script: &str, sizes: &[&str]) -> Result {
    sizes.iter().try_for_each(|members| t.run("python3", script, &[members]))
}

/// Runs a script that also starts the real ZooKeeper server, from the jars of the Java client.
fn with_zookeeper(t: &Runner, script: &str, args: &[&str]) -> Result {
    t.with("ZOOKEEPER", &jars(t, "client")?).run("python3", script, args)
}

/// Runs pytest with `kazoo_plugin`, which prints the totals.
fn pytest(t: &Runner, words: &str, args: &[&str]) -> Result {
    t.run(
        &tools::kazoo(t)?,
        &format!("-q --disable-warnings -p no:cacheprovider -p kazoo_plugin {words}"),
        args,
    )
}

fn with_tenure(t: &Runner) -> Result<Runner> {
    Ok(with_member(t, "tests/protocols/zookeeper")?.with("PYTHONPATH", "."))
}

fn release(t: &Runner) -> Result<Runner> {
    Ok(with_tenure(t)?.with("TENURE", &tools::release(t, "tenure")?))
}

fn with_jars(t: &Runner, directory: &str) -> Result<Runner> {
    Ok(with_tenure(t)?.with("JARS", &jars(t, directory)?))
}

fn jars(t: &Runner, directory: &str) -> Result<String> {
    tools::jars(
        t,
        &format!("zookeeper-{directory}"),
        &format!("tests/protocols/zookeeper/{directory}"),
    )
}
