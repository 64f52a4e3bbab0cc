//! Suites that use etcd's protocol: comparisons with the real etcd, its own tests, its unmodified
//! clients, applications that keep their state in it, and real members under faults.

use crate::needs::{GO, IP, JAVA, NODE, POSTGRESQL, PROTOC, PYTHON, ROOT, SQLITE};
use crate::run::{Result, Runner, path};
use crate::suite::{Suite, suite};
use crate::tools::{self, build_go, built, ours};

pub(crate) const DIFF: Suite =
    suite("diff-etcd", &[GO], "-seeds 60", |t, args| with_etcd(t, "protocols/etcd/diff", args));
pub(crate) const KILL_LOOP: Suite =
    suite("kill-loop", &[GO], "-rounds 15", |t, args| with_etcd(t, "faults/killloop", args));
pub(crate) const E2E: Suite = suite("e2e", &[GO, ROOT], "-sample -minimal", e2e);
pub(crate) const CLUSTER: Suite = suite("cluster", &[GO, IP, ROOT], "-duration 1m", cluster);
/// Checks that the cluster suite notices planted bugs.
pub(crate) const CLUSTER_SELFCHECK: Suite =
    CLUSTER.named("cluster-selfcheck").with_args("-selfcheck");
/// Upgrades three members under load from all protocols, goes back, and finishes.
pub(crate) const UPGRADE: Suite = suite("upgrade", &[GO], "-upgrade", cluster);
pub(crate) const UPGRADE_SELFCHECK: Suite =
    UPGRADE.named("upgrade-selfcheck").with_args("-upgrade -selfcheck");

pub(crate) const GO_CLIENT: Suite = suite("etcd-clients/go", &[GO, SQLITE], "", |t, args| {
    t.in_directory("tests").with("SUBJECT_CMD", &lone_member(t)?).run(
        "go",
        "test -count=1 ./protocols/etcd/clients/... ./protocols/locks",
        args,
    )
});

pub(crate) const OTHER_CLIENTS: &[Suite] = &[
    suite("etcd-clients/etcd3", &[GO, PYTHON], "grpc_test.py", |t, args| {
        etcd3(t, args)?.run(t, "")
    }),
    suite("etcd-clients/etcd3-py", &[GO, PYTHON], "gateway_test.py", |t, args| {
        etcd3_py(t, args)?.run(t, "")
    }),
    suite("etcd-clients/node", &[GO, NODE], "", |t, args| node(t, args)?.run(t, "")),
    suite("etcd-clients/java", &[GO, JAVA], "", |t, args| java(t, args)?.run(t, "")),
    suite("etcd-clients/etcdctl", &[GO], "", |t, args| with_etcd(t, "protocols/etcd/ctl", args)),
    suite("etcd-clients/move", &[GO], "", |t, args| with_etcd(t, "protocols/etcd/move", args)),
    suite("etcd-clients/start", &[PYTHON], "test_start.py", |t, args| {
        // Any environment with pytest will do.
        crate::clients::with_member(t, "tests/protocols/etcd")?.run(
            &tools::python_consul(t)?,
            "-q -p no:cacheprovider",
            args,
        )
    }),
];

pub(crate) const LONG: &[Suite] = &[
    CLUSTER.named("cluster/faults").with_args("-duration 30m"),
    CLUSTER.named("cluster/rejoin").with_args("-rejoin"),
    KILL_LOOP.with_args("-rounds 500"),
    DIFF.with_args("-seeds 1000"),
    E2E.with_args(""),
    suite("etcd-clients/lag", &[GO, PYTHON, NODE, JAVA], "", |t, _| {
        let clients = [
            etcd3(t, &["grpc_test.py"])?,
            etcd3_py(t, &["gateway_test.py"])?,
            node(t, &[])?,
            java(t, &[])?,
        ];
        (0..10).flat_map(|_| &clients).try_for_each(|client| client.run(t, "-lag 30ms"))
    }),
    // Unlike the short version of this suite, this one uses TLS and requires the client to log in.
    suite("etcd-clients/go", &[GO, SQLITE], "", |t, args| {
        beside(t, "tests", &format!("{SECURE} go test -count=1 ./protocols/etcd/clients/go"), args)
    }),
    suite("etcd-clients/rust", &[GO, PROTOC], "", |t, args| {
        ClientTests::new("rust", &[env!("CARGO"), "test", "--test", "secured", "--"], args)
            .run(&rust(t)?, "")
    }),
    suite("etcd-clients/rust-shipped", &[GO, PROTOC, IP, ROOT], "", shipped_rust_tests),
];

pub(crate) const PROOFS: &[Suite] = &[
    suite("payments", &[GO, PYTHON, NODE, IP, POSTGRESQL, ROOT], "", |t, args| {
        payments(t, &ours(t, "tenure")?, &[&["-payments", "4000", "-rate", "20"], args].concat())
    }),
    // Only a debug build can pretend to be the next release. So the members are "upgraded" to the
    // same build, unless `--tenure FILE` names another one.
    suite("payments-long", &[GO, PYTHON, NODE, IP, POSTGRESQL, ROOT], "", |t, args| {
        let old = tools::release(t, "tenure")?;
        let (new, args) = tools::chosen_server(t, args)?;
        payments(t, &new, &[&["-payments", "45000", "-rate", "30", "-old", &old], args].concat())
    }),
    suite("patroni", &[GO, PYTHON, POSTGRESQL], "", |t, args| {
        application(&t.with("PATRONI", &tools::patroni(t)?), "patroni", args)
    }),
    suite("kubernetes", &[GO], "", |t, args| {
        let server = build_go(
            t,
            "tests/protocols/etcd/kube-apiserver",
            "k8s.io/kubernetes/cmd/kube-apiserver",
            "kube-apiserver",
        )?;
        application(&t.with("KUBE_APISERVER", &server), "kubernetes", args)
    }),
];

const SECURE: &str = "-tls -users";

/// The cluster secret for these tests only. Members need one to use TLS, as in production.
const TEST_SECRET: &str = "tenure-secret1-AM5qGXA7tr2BqHDhHwvoPH2iDDKk-knTk8jbCkrg269b2iRn";

/// The command that starts a member. The suites fill in directory and port.
fn lone_member(t: &Runner) -> Result<String> {
    Ok(format!("{} serve --data-dir {{dir}} --listen 127.0.0.1:{{port}}", ours(t, "tenure")?))
}

/// A runner for test programs that start a single member or a cluster.
fn with_members(t: &Runner) -> Result<Runner> {
    let command = format!(
        "{} --name {{name}} --peer-listen 127.0.0.1:{{peer}} --cluster {{cluster}}",
        lone_member(t)?
    );
    Ok(t.with("SUBJECT_CMD", &command).with("TENURE_CLUSTER_SECRET", TEST_SECRET))
}

/// Runs a program in `tests`, with the real etcd as the reference and Tenure as the subject.
fn with_etcd(t: &Runner, package: &str, args: &[&str]) -> Result {
    let program = package.rsplit('/').next().unwrap_or(package);
    let t = t
        .in_directory("tests")
        .with("REF_CMD", &tools::etcd(t)?)
        .with("SUBJECT_CMD", &lone_member(t)?);
    let t = t.with("ETCDCTL", &built("etcdctl")).with("ETCDUTL", &built("etcdutl"));
    t.run(&build_go(&t, "tests", &format!("./{package}"), program)?, "", args)
}

/// Runs etcd's own end-to-end tests, with `tenure` in place of the `etcd` binary.
fn e2e(t: &Runner, args: &[&str]) -> Result {
    tools::etcd(t)?;
    let t = t
        .in_directory("tests/protocols/etcd/e2e")
        .with("ETCD", &ours(t, "tenure")?)
        .with("ETCD_TOOLS", &built(""));
    t.with("TENURE_CLUSTER_SECRET", TEST_SECRET).run(
        &build_go(&t, "tests/protocols/etcd/e2e", ".", "e2e")?,
        "",
        args,
    )
}

/// Starts members as separate processes. The suite creates their networks, disks and directories.
fn cluster(t: &Runner, args: &[&str]) -> Result {
    cluster_of(t, &ours(t, "tenure")?, args)
}

fn payments(t: &Runner, binary: &str, args: &[&str]) -> Result {
    tools::own_python(t)?;
    crate::clients::build_typescript(t)?;
    cluster_of(t, binary, args)
}

fn cluster_of(t: &Runner, binary: &str, args: &[&str]) -> Result {
    let flags = "--name {name} --data-dir {dir} --listen {ip}:{port} --peer-listen {ip}:{peer} \
        --cluster {cluster}";
    let member = format!("{binary} serve {flags} --insecure");
    let t = t
        .in_directory("tests")
        .with("CLUSTER_CMD", &member)
        .with("TENURE_CLUSTER_SECRET", TEST_SECRET);
    t.run(&build_go(&t, "tests", "./faults/cluster", "cluster")?, "", args)
}

/// The command that runs the tests of one client, in its directory below
/// `tests/protocols/etcd/clients`.
struct ClientTests {
    directory: String,
    command: Vec<String>,
}

impl ClientTests {
    fn new(directory: &str, words: &[&str], args: &[&str]) -> Self {
        let command = words.iter().chain(args).map(|&word| word.to_owned()).collect();
        Self { directory: format!("tests/protocols/etcd/clients/{directory}"), command }
    }

    /// Runs the tests against three members with TLS and users. `flags` are for
    /// `tests/protocols/etcd/clients/beside`.
    fn run(&self, t: &Runner, flags: &str) -> Result {
        let command: Vec<&str> = self.command.iter().map(String::as_str).collect();
        beside(t, &self.directory, &format!("{SECURE} -members 3 {flags}"), &command)
    }
}

fn etcd3(t: &Runner, args: &[&str]) -> Result<ClientTests> {
    Ok(ClientTests::new("python", &[&tools::etcd3(t)?], args))
}

fn etcd3_py(t: &Runner, args: &[&str]) -> Result<ClientTests> {
    Ok(ClientTests::new("python", &[&tools::etcd3_py(t)?], args))
}

fn node(t: &Runner, args: &[&str]) -> Result<ClientTests> {
    tools::node_modules(t, "tests/protocols/etcd/clients/node")?;
    let to_stdout = "--test-reporter-destination=stdout";
    let words = [
        "node",
        "--test",
        "--test-reporter=spec",
        to_stdout,
        "--test-reporter=./count.js",
        to_stdout,
    ];
    Ok(ClientTests::new("node", &words, args))
}

fn java(t: &Runner, args: &[&str]) -> Result<ClientTests> {
    let jars = tools::jars(t, "jetcd", "tests/protocols/etcd/clients/java")? + "/*";
    Ok(ClientTests::new("java", &["java", "-cp", &jars, "Jetcd.java"], args))
}

/// Compiles the Rust client's tests, which takes minutes.
fn rust(t: &Runner) -> Result<Runner> {
    tools::etcd(t)?;
    let t = t
        .in_directory("tests/protocols/etcd/clients/rust")
        .with("CARGO_TARGET_DIR", &path("target/clients-rust"));
    let t = t
        .with("CARGO_PROFILE_DEV_DEBUG", "0")
        .with("ETCDCTL", &built("etcdctl"))
        .with("CARGO", env!("CARGO"));
    t.run(env!("CARGO"), "test --no-run", &[]).map(|()| t)
}

/// The tests of etcd-client expect a lone member without TLS on etcd's default port, short-lived
/// tokens, and a password for root. They run in a separate network, because of the fixed port.
/// `test_cluster` is skipped, because it needs a fourth member, which nothing starts here.
fn shipped_rust_tests(t: &Runner, args: &[&str]) -> Result {
    let network = r#"export SUBJECT_CMD="$SUBJECT_CMD --auth-token-ttl 2s" && ip link set lo up && exec "$@""#;
    let tests = r#"$ETCDCTL user add root:rootpwd && $ETCDCTL user grant-role root root &&
        exec $CARGO test --test shipped --test shipped_namespace -- --include-ignored --skip test_cluster "$@""#;
    let beside = build_go(t, "tests", "./protocols/etcd/clients/beside", "beside")?;
    let words = [network, "sh", &beside, "-port", "2379", "sh", "-c", tests, "sh"];
    with_members(&rust(t)?)?.run("unshare", "--net sh -c", &[&words, args].concat())
}

/// Runs an application's test program (Patroni or Kubernetes), which kills members itself when
/// necessary.
fn application(t: &Runner, name: &str, args: &[&str]) -> Result {
    with_members(t)?.run(
        &build_go(t, "tests", &format!("./protocols/etcd/clients/{name}"), name)?,
        SECURE,
        args,
    )
}

/// Runs a command against members that `tests/protocols/etcd/clients/beside` starts. The command
/// finds them through etcdctl's environment variables.
fn beside(t: &Runner, directory: &str, flags: &str, command: &[&str]) -> Result {
    with_members(t)?.in_directory(directory).run(
        &build_go(t, "tests", "./protocols/etcd/clients/beside", "beside")?,
        flags,
        command,
    )
}
