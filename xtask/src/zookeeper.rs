//! Runs clients and applications of ZooKeeper, unmodified, on members of Tenure.

use crate::run::{Outcome, Runner, Tally, root};
use crate::tools;

/// `member` is the server.
pub(crate) fn sample(tally: &mut Tally, member: &str) {
    requests(tally, member, "60");
    copy(tally, member);
    // They call most functions of a client, and its recipes.
    kazoo(tally, member, &["kazoo.tests.test_client", "kazoo.tests.test_lock", "kazoo.tests.test_watchers"]);
    node(tally, member);
}

pub(crate) fn proof(tally: &mut Tally, member: &str) {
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
    tally.step("the same load on ZooKeeper and on us", |t| {
        let Some(jars) = packages(t, "client") else { return missing() };
        let release = root().join("target/release/tenure").display().to_string();
        t.cargo("build --release --bin tenure", &[])
            .and(|| beside(t, &release).with("ZOOKEEPER", &jars).command("python3", &["load.py"]))
    });
    tally.step("a million nodes from ZooKeeper to us", |t| {
        let Some(jars) = packages(t, "client") else { return missing() };
        let release = root().join("target/release/tenure").display().to_string();
        beside(t, &release).with("ZOOKEEPER", &jars).command("python3", &["move.py", "--nodes", "1000000"])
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

/// Moves nodes from ZooKeeper to us.
fn copy(tally: &mut Tally, member: &str) {
    tally.step("from ZooKeeper to us", |t| {
        let Some(jars) = packages(t, "client") else { return missing() };
        beside(t, member).with("ZOOKEEPER", &jars).command("python3", &["move.py"])
    });
}

fn requests(tally: &mut Tally, member: &str, seeds: &str) {
    tally.step("the same requests to ZooKeeper and to us", |t| {
        let Some(jars) = packages(t, "client") else { return missing() };
        let t = beside(t, member).with("ZOOKEEPER", &jars);
        t.command("python3", &["differential.py", "--seeds", seeds])
    });
}

fn kazoo(tally: &mut Tally, member: &str, modules: &[&str]) {
    tally.step("the tests of kazoo", |t| {
        let Some(pytest) = tools::kazoo(t) else { return missing() };
        let t = beside(t, member);
        // Each process has three members of its own.
        let args = "-q --disable-warnings -n 6 --timeout 120 -p no:cacheprovider -p kazoo_plugin --pyargs";
        t.command(&pytest, &args.split(' ').chain(modules.iter().copied()).collect::<Vec<_>>())
    });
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
