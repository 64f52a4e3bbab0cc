//! Builds what users install: static programs for every Linux on x86_64 and arm64, packages that
//! contain them, and the packages of the clients. It also has the tasks of the hosted workflows.
//!
//! The scripts in `packaging` create the packages and install them. They are separate programs,
//! because Python's standard library has archives and checksums, and Rust's does not.

use crate::clients::with_member;
use crate::needs::{
    ARM64_COMPILER, GIT, GO, IP, NODE, OPENSSL, PGBOUNCER, POSTGRESQL, PROMTOOL, PYTHON,
    PYTHON_3_11, QEMU, ROOT, SHELLCHECK, SYSTEMD, XZ,
};
use crate::run::{Result, Runner, path, search_path};
use crate::suite::{Suite, suite};
use crate::tools::{self, ours};

/// Compiler flags for the static binary. They link in `libc.a` from `libc6-dev`. A static program
/// cannot look up symbols at run time, so random numbers come directly from the system call. The
/// other flags shrink the binary: a panic prints its line and aborts, so no unwind tables are
/// needed.
const FLAGS: &str = "-C target-feature=+crt-static --cfg getrandom_backend=\"linux_getrandom\" \
                     -C force-unwind-tables=no";

const SERVER: &str = "--bin tenure";
const RELAY: &str = "--package tenure-guard --features relay --bin tenure-relay";

pub(crate) const TASKS: &[Suite] = &[
    suite("dist", &[PYTHON_3_11, NODE, GIT, XZ], "x86_64 aarch64", make).wanting(&[ARM64_COMPILER]),
    suite("stamp", &[PYTHON_3_11, GIT, GO], "", |t, args| {
        t.run(&path("packaging/stamp"), "", args)
    }),
    suite("smoke", &[], "", smoke),
    suite("workflows", &[GO, GIT, SHELLCHECK], "", |t, args| {
        t.run(&tools::actionlint(t)?, "", args)
    }),
    suite("advisories", &[GIT], "", |t, args| {
        t.run(&tools::cargo_deny(t)?, "check advisories", args)
    }),
];

pub(crate) const PROOFS: &[Suite] = &[
    suite("crates", &[PYTHON_3_11, GIT, GO], "", |t, args| match args {
        [binary] => test_clients(t, binary, &["rust"]),
        _ => test_clients(t, &ours(t, "tenure")?, &["rust"]),
    }),
    suite("arm64", &[ARM64_COMPILER, QEMU], "", |t, args| {
        let binary = match args {
            [binary] => (*binary).to_owned(),
            _ => compile(t, "aarch64", "dev", &[SERVER])?,
        };
        t.run(&path("packaging/smoke"), "--qemu", &[&binary])
    }),
];

/// Installs every package into an empty system or project, and tests it there. `--quick` skips the
/// checks with tools of other projects.
pub(crate) const PACKAGES: Suite = suite(
    "packages",
    &[PYTHON_3_11, NODE, GO, GIT, IP, XZ, SYSTEMD, ROOT],
    "--quick",
    |t, args| {
        let clients = ["python", "typescript", "go"];
        let server = |args| t.run(&path("packaging/test"), "", args);
        match args {
            [name] if clients.contains(name) => test_clients(t, &ours(t, "tenure")?, args),
            [file, ..] if !file.starts_with('-') => {
                server(args).and(test_clients(t, file, &clients))
            }
            _ => {
                let binary = ours(t, "tenure")?;
                let result = server(&[&[binary.as_str()], args].concat());
                if args.contains(&"--only") {
                    result
                } else {
                    result.and(test_clients(t, &binary, &clients))
                }
            }
        }
    },
);

/// Evaluates the alert rules and the queries of the dashboard.
pub(crate) const MONITORING: Suite = suite("monitoring", &[PYTHON, PROMTOOL], "", |t, args| {
    // Any environment with pytest will do.
    with_member(t, "tests/monitoring")?.run(
        &tools::python_consul(t)?,
        "-q -p no:cacheprovider",
        args,
    )
});

/// The record store with real databases.
pub(crate) const STORE: Suite =
    suite("store", &[PYTHON, POSTGRESQL, OPENSSL, PGBOUNCER], "-n 3", |t, args| {
        with_member(t, "tests/store")?.run(&(tools::own_python(t)? + "/bin/pytest"), "-q", args)
    });

pub(crate) const STORE_SAMPLE: Suite =
    STORE.needing(&[PYTHON, POSTGRESQL]).with_args("test_sample.py");

/// Counts double charges while the record store is turned on, killed, failed over and rebalanced.
pub(crate) const STORE_FAULTS: Suite =
    suite("store/faults", &[PYTHON, POSTGRESQL], "", |t, args| {
        with_member(t, "")?.run(
            &(tools::own_python(t)? + "/bin/python"),
            "tests/store/proof.py",
            args,
        )
    });

/// Destroys and restores a cluster for each way to start one.
pub(crate) const RESTORE: Suite = suite("restore", &[PYTHON], "-n 5", |t, args| {
    with_member(t, "tests/restore")?.run(&(tools::own_python(t)? + "/bin/pytest"), "-q", args)
});

/// Builds the documentation site in `target/site`.
pub(crate) const SITE: Suite =
    suite("site", &[PYTHON, GIT], "", |t, args| t.run(&tools::mkdocs(t)?, "site/build.py", args));

/// Creates the packages for these architectures, or from existing binaries. They go into
/// `target/packages`, because cargo uses `target/dist` for the profile of that name.
fn make(t: &Runner, args: &[&str]) -> Result {
    let binary = |arg: &&str| match *arg {
        "x86_64" | "aarch64" => compile(t, arg, "dist", &[SERVER, RELAY]),
        file if file.contains('/') => Ok(file.to_owned()),
        _ => Err(format!("expected x86_64, aarch64 or the path of a binary, found `{arg}`")),
    };
    let t = with_tools(t)?;
    let binaries = args.iter().map(binary).collect::<Result<Vec<String>>>()?;
    t.run(
        &path("packaging/build"),
        "target/packages",
        &binaries.iter().map(String::as_str).collect::<Vec<_>>(),
    )
}

/// The server of the packages for this machine.
pub(crate) fn server(t: &Runner) -> Result<String> {
    compile(t, std::env::consts::ARCH, "dist", &[SERVER])
}

/// Compiles static programs, and returns the path of `tenure`. Each has its own build, so that the
/// relay adds no features to the server's dependencies.
fn compile(t: &Runner, architecture: &str, profile: &str, programs: &[&str]) -> Result<String> {
    // Without an explicit target, the flags would apply to procedural macros, which cannot be
    // static.
    let target = format!("{architecture}-unknown-linux-gnu");
    // The text of a panic names its source file, but should not name the machine that built it.
    let home = std::env::var("CARGO_HOME")
        .unwrap_or(std::env::var("HOME").unwrap_or_default() + "/.cargo");
    let flags = format!("{FLAGS} --remap-path-prefix={home}=cargo");
    let t = if architecture == "x86_64" {
        t.with("RUSTFLAGS", &format!("{flags} -C link-arg=-Wl,-z,pack-relative-relocs"))
    } else {
        t.run("rustup", "target add", &[&target])?;
        t.with("RUSTFLAGS", &format!("{flags} -C linker={architecture}-linux-gnu-gcc"))
    };
    for program in programs {
        t.cargo(&format!("build --locked --profile {profile} {program} --target"), &[&target])?;
    }
    Ok(path(&format!(
        "target/{target}/{}/tenure",
        if profile == "dev" { "debug" } else { profile }
    )))
}

fn test_clients(t: &Runner, binary: &str, names: &[&str]) -> Result {
    with_tools(t)?.run(&path("packaging/test-clients"), "", &[&[binary], names].concat())
}

/// A runner with the tools that pack the clients and check their packages.
fn with_tools(t: &Runner) -> Result<Runner> {
    tools::node_modules(t, "clients/typescript")?;
    Ok(t.with("PATH", &format!("{}:{}", tools::python_packaging(t)?, search_path())))
}

/// What also works outside Linux: a few commands, and the unit tests of the portable crates. With a
/// binary, it only runs the commands.
fn smoke(t: &Runner, args: &[&str]) -> Result {
    if !args.is_empty() {
        return t.run(&path("packaging/smoke"), "", args);
    }
    t.cargo("build --bin tenure", &[])?;
    t.run(&path("packaging/smoke"), "target/debug/tenure", &[])?;
    t.cargo("test --no-fail-fast --lib -p tenure-client -p tenure-machine -p tenure-replica", &[])
}
