//! Installs the tools that the tests need beside Rust, each with its ordinary package manager.

use crate::run::{Outcome, Runner, Tally, root};

/// Debian packages: a program that proves that the package is installed, and its name.
const DEBIAN: [(&str, &str); 21] = [
    ("curl", "curl"),
    ("jq", "jq"),
    ("ip", "iproute2"),
    ("go", "golang-go"),
    ("python3", "python3-venv"),
    ("psql", "postgresql"),
    ("pgbouncer", "pgbouncer"),
    ("mariadbd", "mariadb-server"),
    ("sqlite3", "sqlite3"),
    ("ps", "procps"),
    ("chromium", "chromium"),
    ("nginx", "nginx-light"),
    ("npm", "npm"),
    ("java", "default-jdk-headless"),
    ("mvn", "maven"),
    ("protoc", "protobuf-compiler"),
    ("protoc", "libprotobuf-dev"),
    ("unshare", "util-linux"),
    ("xz", "xz-utils"),
    ("faketime", "faketime"),
    ("systemd-analyze", "systemd"),
];

pub(crate) fn install_missing(tally: &mut Tally) {
    let missing: Vec<&str> =
        DEBIAN.iter().filter(|(program, _)| !is_there(program)).map(|(_, package)| *package).collect();
    if missing.is_empty() {
        return;
    }
    tally.step(&format!("installing {}", missing.join(", ")), |t| {
        let t = t.clone().with("DEBIAN_FRONTEND", "noninteractive");
        t.command("apt-get", &["update", "-qq"]).and(|| {
            t.command("apt-get", &[&["install", "-y", "-qq", "--no-install-recommends"], &missing[..]].concat())
        })
    });
}

/// Downloads what `cargo xtask test` needs from the package managers of other languages.
pub(crate) fn install_all(t: &Runner) {
    for install in [openapi_validator, gate_tools, page_tests, etcd3, etcd3_py, own_python, kazoo, python_consul] {
        install(t);
    }
    jars(t, "jetcd", "tests/clients/java");
    node_modules(t, "tests/clients/node", "etcd3");
    node_modules(t, "tests/zookeeper/node", "node-zookeeper-client");
}

/// A database that keeps its replicas in step through ZooKeeper. Debian has it.
pub(crate) fn clickhouse(t: &Runner) -> Outcome {
    debian(t, "clickhouse-server", "clickhouse-server")
}

/// Installs a package that only a proof needs, if `program` is missing.
pub(crate) fn debian(t: &Runner, program: &str, package: &str) -> Outcome {
    if is_there(program) {
        return Outcome::ok();
    }
    let t = t.clone().with("DEBIAN_FRONTEND", "noninteractive");
    t.command("apt-get", &["install", "-y", "-qq", "--no-install-recommends", package])
}

fn is_there(program: &str) -> bool {
    std::env::var_os("PATH")
        .is_some_and(|path| std::env::split_paths(&path).any(|folder| folder.join(program).is_file()))
}

/// Builds a Go program from a package, in the folder of the runner.
pub(crate) fn build_go(t: &Runner, package: &str, name: &str) -> Outcome {
    t.command("go", &["build", "-o", &built(name), package])
}

/// The path of a program that [`build_go`] has built.
pub(crate) fn built(name: &str) -> String {
    root().join("target/etcd").join(name).display().to_string()
}

/// The path of a public validator for OpenAPI documents, installed into the target folder if
/// necessary, together with a generator for clients.
pub(crate) fn openapi_validator(t: &Runner) -> Option<String> {
    let packages = ["openapi-spec-validator==0.9.0", "openapi-python-client==0.29.1", "ruff==0.17.8"];
    let tools = python(t, "openapi", "openapi-python-client", &packages)?;
    Some(format!("{tools}/bin/openapi-spec-validator"))
}

/// The folder with real programs behind and in front of the gate: a server for Django, and a proxy
/// in Go.
pub(crate) fn gate_tools(t: &Runner) -> Option<String> {
    let tools = python(t, "gate", "gunicorn", &["Django==5.2.20", "gunicorn==27.0.1"])?;
    let built = t.in_folder("tests").command("go", &["build", "-o", &format!("{tools}/proxy"), "./gate/proxy"]);
    built.is_ok().then_some(tools)
}

/// The runner for the tests of the web page, with a driver for browsers.
pub(crate) fn page_tests(t: &Runner) -> Option<String> {
    let packages = ["pytest==9.2.0", "pytest-xdist==3.9.0", "playwright==1.66.1", "axe-playwright-python==0.1.8"];
    let tools = python(t, "browser", "pytest", &packages)?;
    Some(format!("{tools}/bin/pytest"))
}

/// Python's client `etcd3`, with the newest packages that work with it. It asks for a newer
/// `tenacity` than its lock can use, so its dependencies are listed here.
pub(crate) fn etcd3(t: &Runner) -> Option<String> {
    let own = ["etcd3==0.12.0", "grpcio==1.86.1", "protobuf==3.20.3", "six==1.17.0", "tenacity==5.1.5"];
    let pytest = ["pytest==9.2.0", "iniconfig==2.3.1", "packaging==26.4", "pluggy==1.7.0", "pygments==2.21.0"];
    python(t, "etcd3", "pytest", &[&["--no-deps", "typing_extensions==4.16.0"], &own[..], &pytest[..]].concat())
}

/// Python's client `etcd3-py`. Its module has the same name as that of `etcd3`.
pub(crate) fn etcd3_py(t: &Runner) -> Option<String> {
    python(t, "etcd3-py", "pytest", &["etcd3-py==0.1.6", "pytest==9.2.0"])
}

/// The folder with the Python client of this repository and the dependencies of its tests.
pub(crate) fn own_python(t: &Runner) -> Option<String> {
    python(t, "python", "mypy", &["--editable", "clients/python[test]"])
}

/// Installs Redis, and builds the programs that compare our clients with its clients.
pub(crate) fn client_benches(t: &Runner) -> Outcome {
    let Some(python) = own_python(t) else { return Outcome::failed("the client for Python could not be installed") };
    let typescript = t.in_folder("clients/typescript");
    debian(t, "redis-server", "redis-server")
        .and(|| t.command(&format!("{python}/bin/pip"), &["install", "--quiet", "redis==8.2.1"]))
        .and(|| typescript.command("npm", &["ci", "--silent"]))
        .and(|| typescript.command("npm", &["run", "--silent", "build"]))
        .and(|| build_go(&t.in_folder("clients/go/cmd/bench"), ".", "go-bench"))
}

/// The client kazoo for ZooKeeper, with the tests that it ships.
pub(crate) fn kazoo(t: &Runner) -> Option<String> {
    let packages = ["kazoo[eventlet,gevent,test]==2.11.0", "pytest==9.2.0", "pytest-xdist==3.9.0"];
    Some(python(t, "kazoo", "pytest", &packages)? + "/bin/pytest")
}

pub(crate) fn patroni(t: &Runner) -> Option<String> {
    let tools = python(t, "patroni", "patroni", &["patroni[etcd3]==4.1.5", "psycopg2-binary==2.9.13"])?;
    Some(format!("{tools}/bin/patroni"))
}

pub(crate) fn patroni_consul(t: &Runner) -> Option<String> {
    let packages = ["patroni[consul]==4.1.5", "py-consul==1.8.0", "psycopg2-binary==2.9.13"];
    Some(python(t, "patroni-consul", "patroni", &packages)? + "/bin/patroni")
}

/// The runner for the tests in `tests/consul`, with the client python-consul.
pub(crate) fn python_consul(t: &Runner) -> Option<String> {
    let packages = ["python-consul==1.1.0", "pytest==9.2.0", "pytest-xdist==3.9.0", "pytest-timeout==2.4.0"];
    Some(python(t, "consul", "pytest", &packages)? + "/bin/pytest")
}

/// A folder with what the tests of py-consul need. Its folder `source` contains the source package,
/// and the tests import the client from there.
pub(crate) fn py_consul(t: &Runner) -> Option<String> {
    let pytest = ["pytest==9.2.0", "pytest-xdist==3.9.0", "pytest-asyncio==1.5.0", "pytest-rerunfailures==16.7"];
    let tools = python(t, "py-consul", "pytest", &[&["aiohttp==3.14.5", "requests==2.34.2"], &pytest[..]].concat())?;
    let fetch = "[ -d source ] || { bin/pip download --quiet --no-deps --no-binary py-consul py-consul==1.8.0 &&
        tar xzf py_consul-1.8.0.tar.gz && mv py_consul-1.8.0 source; }";
    t.in_folder(&tools).command("sh", &["-c", fetch]).is_ok().then_some(tools)
}

pub(crate) fn consul_template(t: &Runner) -> Option<String> {
    let t = t.clone().with("GOBIN", &built(""));
    let is_built = t.command("go", &["install", "github.com/hashicorp/consul-template@v0.41.1"]).is_ok();
    is_built.then(|| built("consul-template"))
}

/// The API server of Kubernetes, built from its module. That takes some minutes.
pub(crate) fn kube_apiserver(t: &Runner) -> Option<String> {
    let name = "kube-apiserver";
    let is_built = build_go(&t.in_folder("tests/kubernetes"), "k8s.io/kubernetes/cmd/kube-apiserver", name).is_ok();
    is_built.then(|| built(name))
}

/// A folder with the Java packages that the `pom.xml` in `project` lists.
pub(crate) fn jars(t: &Runner, name: &str, project: &str) -> Option<String> {
    let jars = root().join("target/tools").join(name);
    let copy = format!("-DoutputDirectory={}", jars.display());
    let args = ["--quiet", "--batch-mode", "dependency:copy-dependencies", &copy];
    let is_there = jars.is_dir() || t.in_folder(project).command("mvn", &args).is_ok();
    is_there.then(|| jars.display().to_string())
}

/// Installs the packages that the `package.json` in `folder` lists, if `package` is missing there.
pub(crate) fn node_modules(t: &Runner, folder: &str, package: &str) -> Outcome {
    if root().join(folder).join("node_modules").join(package).is_dir() {
        return Outcome::ok();
    }
    t.in_folder(folder).command("npm", &["install", "--no-package-lock", "--silent"])
}

/// A folder with Python packages, created if `program` is missing from it.
fn python(t: &Runner, name: &str, program: &str, packages: &[&str]) -> Option<String> {
    let tools = root().join("target/tools").join(name);
    let program = tools.join("bin").join(program);
    let folder = tools.display().to_string();
    if !program.is_file() {
        let pip = format!("{folder}/bin/pip");
        let _ = t
            .command("python3", &["-m", "venv", &folder])
            .and(|| t.command(&pip, &[&["install", "--quiet"], packages].concat()));
    }
    program.is_file().then_some(folder)
}

/// Whether `cargo deny` is available. Installs it if necessary.
pub(crate) fn cargo_deny(t: &Runner) -> bool {
    // Without optimisations: it runs for a second, but would take minutes to optimise.
    is_there("cargo-deny") || t.cargo("install --quiet --debug --locked cargo-deny", &[]).is_ok()
}
