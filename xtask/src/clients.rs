//! Runs the unmodified etcd clients of other languages, and applications that keep their state in
//! etcd, each installed with the ordinary tool of its language. They run beside three members with
//! TLS and users. Then runs the clients of this repository.

use crate::run::{Outcome, Runner, Tally, root};
use crate::tools::{self, build_go, built};

/// Installs a client, and returns the command of its tests.
type Install = fn(&Runner) -> Option<String>;

/// The suites of other languages: the name, and the folder in `tests/clients`.
const SUITES: [(&str, &str, Install); 4] = [
    ("Python: etcd3", "python", |t| Some(tools::etcd3(t)? + "/bin/pytest grpc_test.py")),
    ("Python: etcd3-py", "python", |t| Some(tools::etcd3_py(t)? + "/bin/pytest gateway_test.py")),
    ("Node: etcd3", "node", node),
    ("Java: jetcd", "java", java),
];

const SECURE: [&str; 2] = ["-tls", "-users"];
const THREE_SECURE: [&str; 4] = ["-tls", "-users", "-members", "3"];

fn node(t: &Runner) -> Option<String> {
    let installed = tools::node_modules(t, "tests/clients/node", "etcd3").is_ok();
    let reporter = |name| format!(" --test-reporter={name} --test-reporter-destination=stdout");
    installed.then(|| format!("node --test{}{}", reporter("spec"), reporter("./count.js")))
}

fn java(t: &Runner) -> Option<String> {
    Some(format!("java -cp {}/* Jetcd.java", tools::jars(t, "jetcd", "tests/clients/java")?))
}

/// `member` is the command that starts one of our members. `lag` is the longest delay of a message
/// between members.
pub(crate) fn run(tally: &mut Tally, member: &Runner, lag: &str) {
    let flags = [&THREE_SECURE[..], &["-lag", lag]].concat();
    for (name, folder, install) in SUITES {
        tally.step(&format!("the unmodified client of {name}"), |t| match install(t) {
            Some(command) => beside(member, &format!("tests/clients/{folder}"), &flags, &command),
            None => Outcome::failed("it could not be installed"),
        });
    }
}

/// The clients of this repository: their own tests, and the scenarios that all of them must pass.
/// `binary` is the server.
pub(crate) fn own(tally: &mut Tally, binary: &str) {
    tally.step("our client for Python", |t| {
        let Some(tools) = tools::own_python(t) else {
            return Outcome::failed("what its tests need could not be installed");
        };
        let path = format!("{tools}/bin:{}", std::env::var("PATH").unwrap_or_default());
        t.clone().with("PATH", &path).with("TENURE", binary).command("clients/python/test.sh", &[])
    });
    tally.step("our client for TypeScript", |t| {
        let t = t.in_folder("clients/typescript").with("TENURE", binary);
        t.command("npm", &["ci", "--silent"]).and(|| t.command("npm", &["test"]))
    });
    tally.step("our client for Go", |t| {
        let t = t.in_folder("clients/go").with("TENURE", binary);
        t.command("sh", &["-c", "test -z \"$(gofmt -l . | tee /dev/stderr)\""])
            .and(|| t.command("go", &["vet", "./..."]))
            .and(|| t.command("go", &["test", "-count=1", "-vet=off", "-parallel", "16", "./..."]))
    });
    let suite = |t: &Runner, args: &[&str]| {
        let t = t.building().in_folder("tests").with("TENURE", binary);
        t.command("go", &[&["run", "./conformance"], args].concat())
    };
    tally.step("every client in the same scenarios", |t| suite(t, &["-build", "-table", "../docs/clients.md"]));
    tally.step("bugs planted in a client are found", |t| suite(t, &["-selfcheck"]));
}

/// The Go client runs without TLS for every change. Here it has to log in.
pub(crate) fn go(tally: &mut Tally, member: &Runner) {
    tally.step("the unmodified Go client, with TLS and users", |_| {
        beside(member, "tests", &SECURE, "go test -count=1 ./clients/go")
    });
}

/// The environment that the tests of etcd-client expect: a lone member without TLS on etcd's
/// default port, short-lived tokens, and a password for root. `test_cluster` is skipped, because it
/// needs a fourth member, which nothing starts here.
const SHIPPED: &str = r#"$ETCDCTL user add root:rootpwd && $ETCDCTL user grant-role root root &&
    exec $CARGO test --test shipped --test shipped_namespace -- --include-ignored --skip test_cluster"#;

/// The Rust client is compiled for this, which takes minutes. Its own tests run in a separate
/// network, because they need a fixed port.
pub(crate) fn rust(tally: &mut Tally, member: &Runner) {
    let target = root().join("target/clients-rust").display().to_string();
    let member = member.in_folder("tests/clients/rust").with("CARGO_TARGET_DIR", &target);
    let member = member.with("CARGO_PROFILE_DEV_DEBUG", "0").with("ETCDCTL", &built("etcdctl"));
    let member = member.with("CARGO", env!("CARGO"));
    tally.step("the unmodified client of Rust: etcd-client", |_| {
        let test = format!("{} test --test secured", env!("CARGO"));
        member.cargo("test --no-run", &[]).and(|| beside(&member, "tests/clients/rust", &THREE_SECURE, &test))
    });
    tally.step("the tests that etcd-client ships", |_| {
        let network = r#"export SUBJECT_CMD="$SUBJECT_CMD --auth-token-ttl 2s" && ip link set lo up && exec "$@""#;
        let lone = [&built("beside"), "-port", "2379", "sh", "-c", SHIPPED];
        member.command("unshare", &[&["--net", "sh", "-c", network, "sh"], &lone[..]].concat())
    });
}

/// Patroni and Kubernetes have test programs of their own, which kill members when necessary.
pub(crate) fn application(tally: &mut Tally, member: &Runner, name: &str) {
    tally.step(&format!("{name} on three members, whose leader is killed"), |t| {
        let (variable, program) = match name {
            "patroni" => ("PATRONI", tools::patroni(t)),
            _ => ("KUBE_APISERVER", tools::kube_apiserver(t)),
        };
        let Some(program) = program else {
            return Outcome::failed("it could not be installed");
        };
        let build = build_go(&t.in_folder("tests"), &format!("./clients/{name}"), name);
        build.and(|| member.clone().with(variable, &program).command(&built(name), &SECURE))
    });
}

/// Runs the words of a command beside members, which `tests/clients/beside` starts. The command
/// finds them through the variables of etcdctl.
fn beside(member: &Runner, folder: &str, flags: &[&str], command: &str) -> Outcome {
    let args: Vec<&str> = flags.iter().copied().chain(command.split(' ')).collect();
    build_go(&member.in_folder("tests"), "./clients/beside", "beside")
        .and(|| member.in_folder(folder).command(&built("beside"), &args))
}
