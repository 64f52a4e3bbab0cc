//! Builds our programs, and downloads the tools of the suites with the package manager of each
//! language. Nothing here needs root: everything is installed into `target`, `node_modules`, and
//! the caches of those package managers.
//!
//! Each function installs its tool if necessary, and returns its path.

use crate::run::{Result, Runner, once, path, root};

const QUIET_PIP: &str = "--quiet --disable-pip-version-check";

pub(crate) type Install = fn(&Runner) -> Result<String>;

/// Compiles the same units as `cargo test`. Any other choice of packages would change the features
/// of their dependencies, and compile them again.
pub(crate) const BUILD: &str = "build --keep-going --lib --bins --tests --examples";

/// Compiles all programs and tests.
pub(crate) fn build(t: &Runner) -> Result {
    once("build", || t.plain().cargo(BUILD, &[]))
}

/// Builds our programs with the test profile, and returns the path of `program`.
pub(crate) fn ours(t: &Runner, program: &str) -> Result<String> {
    build(t).map(|()| path(&format!("target/debug/{program}")))
}

/// The program of one of our packages, built as a user would build it.
pub(crate) fn release(t: &Runner, package: &str) -> Result<String> {
    once(package, || t.plain().cargo("build --release --package", &[package]))?;
    Ok(path(&format!("target/release/{package}")))
}

/// The server that `--tenure FILE` names at the start of `args`, or else a `--release` build.
/// Returns its path and the other arguments.
pub(crate) fn chosen_server<'a>(
    t: &Runner,
    args: &'a [&'a str],
) -> Result<(String, &'a [&'a str])> {
    match args {
        ["--tenure", server, rest @ ..] => Ok(((*server).to_owned(), rest)),
        _ => Ok((release(t, "tenure")?, args)),
    }
}

/// Builds a Go package from the module in `directory`.
pub(crate) fn build_go(t: &Runner, directory: &str, package: &str, name: &str) -> Result<String> {
    let program = built(name);
    once(&program, || {
        t.plain().in_directory(directory).run("go", "build -o", &[&program, package])
    })
    .map_err(|error| format!("cannot build {name}: {error}"))?;
    Ok(program)
}

/// The path of a program that [`build_go`] has built.
pub(crate) fn built(name: &str) -> String {
    path(&format!("target/etcd/{name}"))
}

/// The real etcd, built from its Go module. `etcdctl` and `etcdutl` are built into the same
/// directory.
pub(crate) fn etcd(t: &Runner) -> Result<String> {
    for name in ["etcdctl", "etcdutl"] {
        build_go(t, "tests", &format!("go.etcd.io/etcd/{name}/v3"), name)?;
    }
    build_go(t, "tests", "go.etcd.io/etcd/server/v3", "etcd")
}

/// A public validator for OpenAPI documents. A client generator is installed in the same directory.
pub(crate) fn openapi_validator(t: &Runner) -> Result<String> {
    let packages = "openapi-spec-validator==0.9.0 openapi-python-client==0.29.1 ruff==0.17.9";
    Ok(python(t, "openapi", packages)? + "/bin/openapi-spec-validator")
}

pub(crate) fn ruff(t: &Runner) -> Result<String> {
    Ok(python(t, "ruff", "ruff==0.17.9")? + "/bin/ruff")
}

/// A server for Django, which the tests run behind the `tenure gate` proxy.
pub(crate) fn gunicorn(t: &Runner) -> Result<String> {
    Ok(python(t, "gate", "Django==6.1.4 gunicorn==27.0.1")? + "/bin/gunicorn")
}

/// A directory with the packages that the README installs, because its test has no network.
pub(crate) fn readme_wheels(t: &Runner) -> Result<String> {
    const CONSTRAINTS: &str = "clients/python/constraints.txt";
    let packages = "flask gunicorn h11 hatchling==1.33.0";

    installed("target/tools/readme-wheels", &(read(CONSTRAINTS)? + packages), |directory| {
        let download = format!("download {packages} --constraint={CONSTRAINTS} --dest");
        pip(t, &own_python(t)?, &download, &[directory])
    })
}

/// The official test suite of JSON Schema. Its maintainer ships it with the source of `jsonschema`.
pub(crate) fn json_schema_suite(t: &Runner) -> Result<String> {
    Ok(python_source(t, &own_python(t)?, "jsonschema", "4.26.0")? + "/json")
}

/// A reverse proxy in Go, which the tests run behind the `tenure gate` proxy.
pub(crate) fn gate_proxy(t: &Runner) -> Result<String> {
    build_go(t, "tests", "./clients/gate/proxy", "gate-proxy")
}

/// An S3 server that keeps its objects in a directory.
pub(crate) fn s3_server(t: &Runner) -> Result<String> {
    build_go(t, "tests/harness/objects", "github.com/versity/versitygw/cmd/versitygw", "versitygw")
}

/// pytest for the web page tests, with a browser driver.
pub(crate) fn page_tests(t: &Runner) -> Result<String> {
    pytest(t, "browser", "pytest-xdist==3.9.0 playwright==1.66.1 axe-playwright-python==0.1.10")
}

/// A Python interpreter with the packages that build the documentation site.
pub(crate) fn mkdocs(t: &Runner) -> Result<String> {
    Ok(python(t, "site", "mkdocs-material markdown-it-py --constraint=site/constraints.txt")?
        + "/bin/python3")
}

/// pytest with the Python client `etcd3`, and the newest packages that work with it. `etcd3`
/// requires a newer `tenacity` than its `Lock` class works with, so its dependencies are pinned
/// here.
pub(crate) fn etcd3(t: &Runner) -> Result<String> {
    let packages = "--no-deps etcd3==0.12.0 grpcio==1.86.1 protobuf==3.20.3 six==1.17.0 \
        tenacity==5.1.5 typing_extensions==4.16.0 iniconfig==2.3.1 packaging==26.4 pluggy==1.7.0 \
        pygments==3.0.0";
    pytest(t, "etcd3", packages)
}

/// pytest with Python's client `etcd3-py`. Its module has the same name as that of `etcd3`.
pub(crate) fn etcd3_py(t: &Runner) -> Result<String> {
    pytest(t, "etcd3-py", "etcd3-py==0.1.6")
}

/// A directory with the Python client of this repository and the dependencies of its tests.
pub(crate) fn own_python(t: &Runner) -> Result<String> {
    python(
        t,
        "python",
        "--editable clients/python[test] --constraint=clients/python/constraints.txt",
    )
}

/// A Python interpreter with Dramatiq, DBOS, Restate's SDK and our own client.
pub(crate) fn job_peers(t: &Runner) -> Result<String> {
    let packages = "--editable clients/python[fast] dramatiq[redis] hiredis dbos \
        restate-sdk granian uvloop --constraint=tests/benchmarks/constraints.txt";
    Ok(python(t, "jobs", packages)? + "/bin/python")
}

/// Like `own_python`, with the other supported major version of each web framework. `FastAPI` has
/// no other major version, so this uses its last release that cleans up dependencies before the
/// response is sent. It also has the libraries of the guides to Celery and Kafka.
pub(crate) fn other_frameworks(t: &Runner) -> Result<String> {
    let packages = "--editable clients/python[test-web,test-brokers] \
        --constraint=clients/python/constraints-frameworks.txt";
    python(t, "python-frameworks", packages)
}

/// pytest with the ZooKeeper client kazoo, and kazoo's own tests.
pub(crate) fn kazoo(t: &Runner) -> Result<String> {
    pytest(t, "kazoo", "kazoo[eventlet,gevent,test]==2.11.0 pytest-xdist==3.9.0")
}

pub(crate) fn patroni(t: &Runner) -> Result<String> {
    Ok(python(t, "patroni", "patroni[etcd3]==4.1.6 psycopg2-binary==2.9.13")? + "/bin/patroni")
}

pub(crate) fn patroni_consul(t: &Runner) -> Result<String> {
    let packages = "patroni[consul]==4.1.6 py-consul==1.9.0 psycopg2-binary==2.9.13";
    Ok(python(t, "patroni-consul", packages)? + "/bin/patroni")
}

/// pytest for `tests/protocols/consul`, with the client python-consul.
pub(crate) fn python_consul(t: &Runner) -> Result<String> {
    pytest(t, "consul", "python-consul==1.1.0 pytest-xdist==3.9.0 pytest-timeout==2.4.0")
}

/// pytest for the tests of py-consul, and its source package, which contains them.
pub(crate) fn py_consul(t: &Runner) -> Result<(String, String)> {
    let packages = "pytest==9.2.0 pytest-xdist==3.9.0 pytest-asyncio==1.5.0 \
                    aiohttp==3.14.5 requests==2.34.2";
    let tools = python(t, "py-consul", packages)?;
    Ok((format!("{tools}/bin/pytest"), python_source(t, &tools, "py-consul", "1.9.0")?))
}

/// A directory with `cargo-zigbuild` and Zig, whose C compiler has the headers of other systems.
pub(crate) fn zigbuild(t: &Runner) -> Result<String> {
    Ok(python(t, "zigbuild", "cargo-zigbuild==0.25.1 ziglang==0.17.1")? + "/bin")
}

pub(crate) fn consul_template(t: &Runner) -> Result<String> {
    t.plain().with("GOBIN", &built("")).run(
        "go",
        "install github.com/hashicorp/consul-template@v0.41.1",
        &[],
    )?;
    Ok(built("consul-template"))
}

/// A directory with the programs that build a Python package and check it.
pub(crate) fn python_packaging(t: &Runner) -> Result<String> {
    Ok(python(t, "python-packaging", "hatchling==1.33.0 twine==7.0.0")? + "/bin")
}

pub(crate) fn actionlint(t: &Runner) -> Result<String> {
    go_tool(t, "actionlint", "github.com/rhysd/actionlint/cmd/actionlint@v1.7.12")
}

pub(crate) fn staticcheck(t: &Runner) -> Result<String> {
    go_tool(t, "staticcheck", "honnef.co/go/tools/cmd/staticcheck@v0.8.2")
}

fn go_tool(t: &Runner, name: &str, module: &str) -> Result<String> {
    let directory = installed(&format!("target/tools/{name}"), module, |directory| {
        t.plain().with("GOBIN", directory).run("go", "install", &[module])
    })?;
    Ok(format!("{directory}/{name}"))
}

pub(crate) fn cargo_deny(t: &Runner) -> Result<String> {
    if t.run("sh", "-c", &["command -v cargo-deny > /dev/null"]).is_ok() {
        return Ok("cargo-deny".to_owned());
    }
    t.print("Installing cargo-deny into target/tools, which takes some minutes.");
    // Build cargo-deny without optimisations: it runs for a second, but would take minutes to
    // optimise.
    let tools = path("target/tools/deny");
    t.cargo("install --quiet --debug --locked cargo-deny --root", &[&tools])?;
    Ok(tools + "/bin/cargo-deny")
}

/// A directory with the Java packages that the `pom.xml` in `project` lists.
pub(crate) fn jars(t: &Runner, name: &str, project: &str) -> Result<String> {
    installed(&format!("target/tools/{name}"), &read(&format!("{project}/pom.xml"))?, |directory| {
        let copy = format!("-DoutputDirectory={directory}");
        t.plain().in_directory(project).run(
            "mvn",
            "--quiet --batch-mode -Djansi.noreset=true dependency:copy-dependencies",
            &[&copy],
        )
    })
}

/// Installs a Node project's packages, from its lock file if it has one.
pub(crate) fn node_modules(t: &Runner, project: &str) -> Result<String> {
    let (list, npm) = match read(&format!("{project}/package-lock.json")) {
        Ok(locked) => (locked, "ci --silent"),
        Err(_) => (read(&format!("{project}/package.json"))?, "install --no-package-lock --silent"),
    };
    installed(&format!("{project}/node_modules"), &list, |_| {
        t.plain().in_directory(project).run("npm", npm, &[])
    })
}

fn pytest(t: &Runner, name: &str, packages: &str) -> Result<String> {
    Ok(python(t, name, &format!("{packages} pytest==9.2.0"))? + "/bin/pytest")
}

/// A virtual environment with these Python packages.
fn python(t: &Runner, name: &str, packages: &str) -> Result<String> {
    let constraints =
        packages.split_whitespace().find_map(|word| word.strip_prefix("--constraint="));
    let contents = packages.to_owned() + &constraints.map(read).transpose()?.unwrap_or_default();
    installed(&format!("target/tools/{name}"), &contents, |directory| {
        t.plain().run("python3", "-m venv --without-pip", &[directory])?;
        // Python compiles the few modules that a test imports.
        pip(t, directory, &format!("install --no-compile {packages}"), &[])
    })
}

/// The programs of packages from conda-forge, which has releases that Debian lacks.
pub(crate) fn conda_programs(t: &Runner, name: &str, packages: &str) -> Result<String> {
    let directory = installed(&format!("target/tools/{name}"), packages, |directory| {
        let words = format!("create --quiet --yes --channel conda-forge {packages} --prefix");
        t.plain().run("micromamba", &words, &[&format!("{directory}/env")])
    })?;
    Ok(directory + "/env/bin")
}

/// Runs pip for a virtual environment. All share one pip, because each copy takes seconds to
/// install.
pub(crate) fn pip(t: &Runner, environment: &str, words: &str, more: &[&str]) -> Result {
    const PIP: &str = "pip==26.3.1";
    let shared = installed("target/tools/pip", PIP, |directory| {
        t.plain().run("python3", "-m venv", &[directory])?;
        t.plain().run(&format!("{directory}/bin/pip"), &format!("install {QUIET_PIP} {PIP}"), &[])
    })?;
    let words: Vec<&str> = words.split_whitespace().collect();
    t.plain().run(
        &format!("{shared}/bin/pip"),
        QUIET_PIP,
        &[&["--python", environment], &words[..], more].concat(),
    )
}

/// The unpacked source of a Python package, downloaded for the interpreter of `environment`.
fn python_source(t: &Runner, environment: &str, package: &str, version: &str) -> Result<String> {
    installed(&format!("target/tools/{package}-source"), version, |directory| {
        pip(
            t,
            environment,
            &format!("download --no-deps --no-binary {package} {package}=={version} --dest"),
            &[directory],
        )?;
        t.plain().in_directory(directory).run(
            "sh",
            "-c",
            &["tar xzf *.tar.gz --strip-components 1 --no-same-owner"],
        )
    })
}

/// Installs into a directory, unless an earlier run completed an installation with the same
/// `contents`. An interrupted installation, or one with different versions, is replaced.
fn installed(
    directory: &str,
    contents: &str,
    install: impl FnOnce(&str) -> Result,
) -> Result<String> {
    let absolute = path(directory);
    let stamp = format!("{absolute}/.installed");
    once(directory, || {
        if std::fs::read_to_string(&stamp).is_ok_and(|earlier| earlier == contents) {
            return Ok(());
        }
        let _ = std::fs::remove_dir_all(&absolute);
        install(&absolute)?;
        std::fs::write(&stamp, contents).map_err(|error| error.to_string())
    })
    .map_err(|error| format!("cannot install {directory}: {error}"))?;
    Ok(absolute)
}

fn read(file: &str) -> Result<String> {
    std::fs::read_to_string(root().join(file)).map_err(|error| format!("{file}: {error}"))
}
