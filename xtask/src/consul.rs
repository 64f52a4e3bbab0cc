//! Runs clients and applications of Consul, unmodified, on members of Tenure.

use crate::run::{Outcome, Runner, Tally, root};
use crate::tools::{self, build_go, built};

/// `member` is the server. This part needs neither the real Consul nor an application.
pub(crate) fn sample(tally: &mut Tally, member: &str) {
    basics(tally, &beside(member));
}

pub(crate) fn proof(tally: &mut Tally, member: &str) {
    let consul = built("consul");
    let beside = beside(member).with("CONSUL", &consul);
    basics(tally, &beside.clone().with("SLOW", "1"));
    tally.step("Lock and Semaphore while leaders and holders are killed", |_| {
        pytest(&beside, &["-n", "3", "test_locks.py"])
    });
    tally.step("the tests of py-consul", |t| {
        let Some(tools) = tools::py_consul(t) else { return missing() };
        let tests = format!("{tools}/source/tests");
        let flags = "-q -n 3 --reruns=3 --disable-warnings -p no:cacheprovider -p py_consul_plugin -o addopts=";
        let args: Vec<&str> = flags.split(' ').chain(["--confcutdir", &tests, &tests]).collect();
        beside.clone().with("PYTHONPATH", ".").command(&format!("{tools}/bin/pytest"), &args)
    });
    tally.step("the client for Node", |t| {
        tools::node_modules(t, "tests/consul/node", "consul").and(|| pytest(&beside, &["test_node.py"]))
    });
    tally.step("dig and HAProxy", |t| {
        tools::debian(t, "dig", "bind9-dnsutils")
            .and(|| tools::debian(t, "haproxy", "haproxy"))
            .and(|| pytest(&beside, &["test_dns.py"]))
    });
    let mut application = |name, variable, install: fn(&Runner) -> Option<String>, file| {
        tally.step(name, |t| match install(t) {
            Some(path) => pytest(&beside.clone().with(variable, &path), &[file]),
            None => missing(),
        });
    };
    application("consul-template", "CONSUL_TEMPLATE", tools::consul_template, "test_template.py");
    application("Patroni", "PATRONI", tools::patroni_consul, "test_patroni.py");
    application("Spring Boot", "JARS", |t| tools::jars(t, "consul-spring", "tests/consul/spring"), "test_spring.py");

    let real = |t: &Runner| build_go(&t.in_folder("tests/consul/real"), "github.com/hashicorp/consul", "consul");
    if !tally.quiet_step("build the real Consul", real) {
        return;
    }
    tally.step("the consul command", |_| pytest(&beside, &["test_command.py"]));
    tally.step("the same requests to Consul and to us", |_| {
        beside.command("python3", &["differential.py", "--seeds", "200"])
    });
    tally.step("from Consul to us", |_| beside.command("python3", &["move.py"]));
    if tally.quiet_step("release build", |t| t.cargo("build --release --bin tenure", &[])) {
        let release = root().join("target/release/tenure").display().to_string();
        tally.step("the same load on Consul and on us", |_| {
            beside.with("TENURE", &release).command("go", &["run", "-C", "load", "."])
        });
    }
}

fn basics(tally: &mut Tally, beside: &Runner) {
    tally.step("the tests of Consul's client for Go", |_| beside.command("python3", &["go_client.py"]));
    tally.step("what clients of Consul can rely on", |_| {
        pytest(beside, &["-n", "8", "test_promises.py", "test_python_consul.py"])
    });
}

fn pytest(t: &Runner, args: &[&str]) -> Outcome {
    let Some(pytest) = tools::python_consul(&Runner::default()) else { return missing() };
    t.command(&pytest, &[&["-q", "--disable-warnings"], args].concat())
}

fn beside(member: &str) -> Runner {
    Runner::default().in_folder("tests/consul").with("TENURE", member)
}

fn missing() -> Outcome {
    Outcome::failed("it could not be installed")
}
