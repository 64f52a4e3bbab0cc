//! Runs clients and applications of ZooKeeper, unmodified, on members of Tenure.

use crate::run::{Outcome, Runner, Tally, root};
use crate::tools;

/// `member` is the server.
pub(crate) fn sample(tally: &mut Tally, member: &str) {
    promises(tally, member, "50");
    requests(tally, member, "60");
    copy(tally, member);
    // They call most functions of a client, and its recipes.
    kazoo(tally, member, &["kazoo.tests.test_client", "kazoo.tests.test_lock", "kazoo.tests.test_watchers"]);
    node(tally, member);
}

pub(crate) fn proof(tally: &mut Tally, member: &str) {
    promises(tally, member, "1000");
    requests(tally, member, "200");
    copy(tally, member);
    kazoo(tally, member, &["kazoo.tests"]);
    suite(tally, member, "client", "the tests of ZooKeeper's own client");
    suite(tally, member, "curator", "the tests of Curator");
    node(tally, member);
    tally.step("the tests of go-zookeeper", |t| beside(t, member).command("./go/suite.sh", &[]));
    for members in ["1", "3"] {
        application(tally, member, members, "Kafka", "kafka", "kafka.py");
        application(tally, member, members, "HBase", "hbase", "hbase.py");
        application(tally, member, members, "SolrCloud", "solr", "solr.py");
        tally.step(&format!("ClickHouse, members of Tenure: {members}"), |t| {
            tools::clickhouse(t).and(|| beside(t, member).command("python3", &["clickhouse.py", members]))
        });
    }
    application(tally, member, "3", "Kafka moves to KRaft", "kafka", "kraft.py");
    if !tally.quiet_step("release build", |t| t.cargo("build --release --bin tenure", &[])) {
        return;
    }
    let release = root().join("target/release/tenure").display().to_string();
    tally.step("crowds of clients", |t| pytest(&beside(t, &release), &["-s", "test_crowds.py"]));
    script(tally, &release, "the same load on ZooKeeper and on us", &["load.py"]);
    script(tally, &release, "a million nodes from ZooKeeper to us", &["move.py", "--nodes", "1000000"]);
}

/// `cuts` is the number of times that a connection is cut between events.
fn promises(tally: &mut Tally, member: &str, cuts: &str) {
    tally.step("what clients of ZooKeeper can rely on", |t| {
        pytest(&beside(t, member).with("CUTS", cuts), &["-n", "3", "--timeout", "600", "test_promises.py"])
    });
}

/// A Java application, which `script` in `folder` runs on `members` members.
fn application(tally: &mut Tally, member: &str, members: &str, name: &str, folder: &str, script: &str) {
    tally.step(&format!("{name}, members of Tenure: {members}"), |t| {
        let Some(jars) = packages(t, folder) else { return missing() };
        beside(t, member).with("JARS", &jars).command("python3", &[&format!("{folder}/{script}"), members])
    });
}

fn node(tally: &mut Tally, member: &str) {
    tally.step("all calls of node-zookeeper-client", |t| {
        tools::node_modules(t, "tests/zookeeper/node", "node-zookeeper-client")
            .and(|| beside(t, member).command("python3", &["node/node.py", "3"]))
    });
}

/// Java tests that start servers themselves.
fn suite(tally: &mut Tally, member: &str, folder: &str, name: &str) {
    tally.step(name, |t| {
        let Some(jars) = packages(t, folder) else { return missing() };
        beside(t, member).with("JARS", &jars).command("./suite.sh", &[folder])
    });
}

/// A Python program that also starts the real ZooKeeper.
fn script(tally: &mut Tally, member: &str, name: &str, args: &[&str]) {
    tally.step(name, |t| {
        let Some(jars) = packages(t, "client") else { return missing() };
        beside(t, member).with("ZOOKEEPER", &jars).command("python3", args)
    });
}

fn copy(tally: &mut Tally, member: &str) {
    script(tally, member, "from ZooKeeper to us", &["move.py"]);
}

fn requests(tally: &mut Tally, member: &str, seeds: &str) {
    script(tally, member, "the same requests to ZooKeeper and to us", &["differential.py", "--seeds", seeds]);
}

fn kazoo(tally: &mut Tally, member: &str, modules: &[&str]) {
    // Each process has three members of its own.
    let args = [&["-n", "6", "--timeout", "120", "--pyargs"], modules].concat();
    tally.step("the tests of kazoo", |t| pytest(&beside(t, member), &args));
}

/// The plugin prints the totals.
fn pytest(t: &Runner, args: &[&str]) -> Outcome {
    let Some(pytest) = tools::kazoo(&Runner::default()) else { return missing() };
    t.command(&pytest, &[&["-q", "--disable-warnings", "-p", "no:cacheprovider", "-p", "kazoo_plugin"], args].concat())
}

fn beside(t: &Runner, member: &str) -> Runner {
    t.in_folder("tests/zookeeper").with("TENURE", member).with("PYTHONPATH", ".")
}

/// The Java packages for a folder of the tests. Those of the client include the real server.
fn packages(t: &Runner, folder: &str) -> Option<String> {
    tools::jars(t, &format!("zookeeper-{folder}"), &format!("tests/zookeeper/{folder}"))
}

fn missing() -> Outcome {
    Outcome::failed("it could not be installed")
}
