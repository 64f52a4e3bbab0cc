//! Builds what users install: static programs for every Linux on x86_64 and arm64, packages that
//! contain them, and the packages of the clients. It also has the tasks of the hosted workflows.
//!
//! The scripts in `packaging` create the packages and install them. They are separate programs,
//! because Python's standard library has archives and checksums, and Rust's does not.

use crate::clients::with_member;
use crate::needs::{
    ARM64_COMPILER, CURL, GIT, GO, HAPROXY, IP, NGINX, NODE, OPENSSL, PGBOUNCER, POSTGRESQL,
    PROMTOOL, PYTHON, QEMU, ROOT, SHELLCHECK, SYSTEMD, XZ,
};
use crate::pgo;
use crate::run::{Result, Runner, path, search_path};
use crate::suite::{Suite, suite};
use crate::tools::{self, ours};
use std::process::Command;

/// Compiler flags for the static binary. They link in `libc.a` from `libc6-dev`. A static program
/// cannot look up symbols at run time, so random numbers come directly from the system call. The
/// other flags shrink the binary: a panic prints its line and aborts, so no unwind tables are
/// needed.
const FLAGS: &str = "-C target-feature=+crt-static --cfg getrandom_backend=\"linux_getrandom\" \
                     -C force-unwind-tables=no";

pub(crate) const TASKS: &[Suite] = &[
    suite("dist", &[PYTHON, NODE, GIT, XZ], "x86_64 aarch64", make).wanting(&[ARM64_COMPILER]),
    suite("pgo", &[], "", server_alone),
    suite("stamp", &[PYTHON, GIT, GO], "", |t, args| t.run(&path("packaging/stamp"), "", args)),
    suite("smoke", &[], "", smoke),
    suite("workflows", &[GO, GIT, SHELLCHECK], "", |t, args| {
        t.run(&tools::actionlint(t)?, "", args)
    }),
    suite("advisories", &[GIT], "", |t, args| {
        t.run(&tools::cargo_deny(t)?, "check advisories", args)
    }),
];

pub(crate) const PROOFS: &[Suite] = &[
    suite("crates", &[PYTHON, GIT, GO], "", |t, args| match args {
        [binary] => test_clients(t, binary, &["rust"]),
        _ => test_clients(t, &ours(t, "tenure")?, &["rust"]),
    }),
    suite("arm64", &[ARM64_COMPILER, QEMU], "", |t, args| {
        let binary = match args {
            [binary] => (*binary).to_owned(),
            _ => Build {
                architecture: "aarch64",
                profile: "dev",
                directory: "target",
                pgo_flag: None,
            }
            .compile(t)?,
        };
        t.run(&path("packaging/smoke"), "--qemu", &[&binary])
    }),
    // The proof names whatever else it lacks, and then fails instead of being skipped.
    suite("chart", &[PYTHON], "", prove_chart).wanting(&[POSTGRESQL, OPENSSL, IP]),
];

/// Installs Kubernetes' programs unless they are there, and runs the chart on them.
fn prove_chart(t: &Runner, args: &[&str]) -> Result {
    // The script writes this file last.
    if !std::path::Path::new(&path("target/tools/kubernetes/bin/nft")).exists() {
        t.run(&path("tests/operations/chart/install-tools"), "", &[])?;
    }
    with_member(t, "")?.run(
        &(tools::own_python(t)? + "/bin/python"),
        "tests/operations/chart/proof.py",
        args,
    )
}

/// Installs every package into an empty system or project, and tests it there. `--quick` skips the
/// checks with tools of other projects.
pub(crate) const PACKAGES: Suite =
    suite("packages", &[PYTHON, NODE, GO, GIT, IP, XZ, SYSTEMD, ROOT], "--quick", |t, args| {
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
    });

/// Evaluates the alert rules and the queries of the Grafana dashboard.
pub(crate) const MONITORING: Suite = suite("monitoring", &[PYTHON, PROMTOOL], "", |t, args| {
    // Any environment with pytest will do.
    with_member(t, "tests/operations/monitoring")?.run(
        &tools::python_consul(t)?,
        "-q -p no:cacheprovider",
        args,
    )
});

/// Runs the commands of the operators' guides, in namespaces in which their addresses are free.
pub(crate) const MANUAL: Suite =
    suite("manual", &[PYTHON, GO, CURL, HAPROXY, IP, NGINX, OPENSSL, ROOT], "", |t, args| {
        let pytest = tools::kazoo(t)?;
        with_member(t, "tests/operations/manual")?.with("S3_SERVER", &tools::s3_server(t)?).run(
            "unshare",
            "--net --mount",
            &[&[pytest.as_str(), "-q"], args].concat(),
        )
    });

/// The record store with real databases.
pub(crate) const STORE: Suite =
    suite("store", &[PYTHON, POSTGRESQL, OPENSSL, PGBOUNCER], "-n 3", store_tests);

pub(crate) fn store_tests(t: &Runner, args: &[&str]) -> Result {
    let pytest = tools::own_python(t)? + "/bin/pytest";
    with_member(t, "tests/faults/store")?.run(&pytest, "-q", args)
}

pub(crate) const STORE_SAMPLE: Suite =
    STORE.needing(&[PYTHON, POSTGRESQL]).with_args("test_sample.py");

/// Counts double charges while the record store is turned on, killed, failed over and rebalanced.
pub(crate) const STORE_FAULTS: Suite = suite("store", &[PYTHON, POSTGRESQL], "", |t, args| {
    with_member(t, "")?.run(
        &(tools::own_python(t)? + "/bin/python"),
        "tests/faults/store/proof.py",
        args,
    )
});

/// Destroys and restores a cluster for each way to start one.
pub(crate) const RESTORE: Suite = suite("restore", &[PYTHON], "-n 5", |t, args| {
    with_member(t, "tests/faults/restore")?.run(
        &(tools::own_python(t)? + "/bin/pytest"),
        "-q",
        args,
    )
});

/// Builds the documentation site in `target/site`.
pub(crate) const SITE: Suite =
    suite("site", &[PYTHON, GIT], "", |t, args| t.run(&tools::mkdocs(t)?, "site/build.py", args));

/// Creates the packages for these architectures, or from existing binaries. They go into
/// `target/packages`, because cargo uses `target/dist` for the profile of that name.
fn make(t: &Runner, args: &[&str]) -> Result {
    let binary = |arg: &&str| match *arg {
        "x86_64" | "aarch64" => compile_with_profile(t, arg),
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
    compile_with_profile(t, std::env::consts::ARCH)
}

/// Builds that server, and copies it to a path that is the same on all machines.
fn server_alone(t: &Runner, _: &[&str]) -> Result {
    if !cfg!(target_os = "linux") {
        return Err("this needs Linux: use `cargo build --release --bin tenure`".to_owned());
    }
    let server = server(t)?;

    // Removing the old file first also works while it is running.
    let installed = path("target/pgo/bin/tenure");
    let _ = std::fs::remove_file(&installed);
    std::fs::create_dir_all(path("target/pgo/bin"))
        .and_then(|()| std::fs::copy(server, &installed))
        .map_err(|error| format!("cannot write {installed}: {error}"))?;
    t.print(&format!("The server is {installed}"));
    Ok(())
}

/// Compiles the binary of the packages, with a profile if this machine can make one.
fn compile_with_profile(t: &Runner, architecture: &str) -> Result<String> {
    let build = Build { architecture, profile: "dist", directory: "target", pgo_flag: None };
    let counting = Build { directory: pgo::DIRECTORY, pgo_flag: Some("profile-generate"), ..build };

    let profile = pgo::profile(t, architecture, || counting.compile(t))?;
    let use_profile = profile.map(|file| format!("profile-use={file}"));
    Build { pgo_flag: use_profile.as_deref(), ..build }.compile(t)
}

/// A static build.
#[derive(Clone, Copy)]
struct Build<'a> {
    architecture: &'a str,
    /// The name of cargo's profile.
    profile: &'a str,
    directory: &'a str,
    /// The compiler option that makes or uses a profile for PGO.
    pgo_flag: Option<&'a str>,
}

impl Build<'_> {
    /// Returns the path of `tenure`.
    fn compile(&self, t: &Runner) -> Result<String> {
        let Self { architecture, profile, directory, .. } = *self;

        // Without an explicit target, the flags would apply to procedural macros, which cannot be
        // static.
        let target = format!("{architecture}-unknown-linux-gnu");
        if architecture != std::env::consts::ARCH {
            t.run("rustup", "target add", &[&target])?;
        }

        // Unlike in `RUSTFLAGS`, a path may contain spaces here.
        let t = t.with("CARGO_ENCODED_RUSTFLAGS", &self.flags().join("\x1f"));
        let words = format!("build --locked --profile {profile} --bin tenure --target {target}");
        t.cargo(&words, &["--target-dir", &path(directory)])?;

        let output = if profile == "dev" { "debug" } else { profile };
        Ok(path(&format!("{directory}/{target}/{output}/tenure")))
    }

    fn flags(&self) -> Vec<String> {
        let mut flags: Vec<String> = FLAGS.split_whitespace().map(str::to_owned).collect();

        // The text of a panic names its source file, but should not name the machine that built it.
        let home = std::env::var("CARGO_HOME")
            .unwrap_or(std::env::var("HOME").unwrap_or_default() + "/.cargo");
        flags.push(format!("--remap-path-prefix={home}=cargo"));

        let linker = match self.architecture {
            "x86_64" if applies_packed_relocations(&glibc_version()) => {
                Some("link-arg=-Wl,-z,pack-relative-relocs".to_owned())
            }
            "x86_64" => None,
            other => Some(format!("linker={other}-linux-gnu-gcc")),
        };
        for option in self.pgo_flag.into_iter().chain(linker.as_deref()) {
            flags.extend(["-C".to_owned(), option.to_owned()]);
        }
        flags
    }
}

/// Returns a text such as `glibc 2.36`, or an empty one.
fn glibc_version() -> String {
    let output = Command::new("getconf").arg("GNU_LIBC_VERSION").output();
    output.map(|it| String::from_utf8_lossy(&it.stdout).into_owned()).unwrap_or_default()
}

/// Packed relocations shrink the binary. But a static program relocates itself, and before glibc
/// 2.36 it would skip them and crash.
fn applies_packed_relocations(glibc_version: &str) -> bool {
    let numbers = glibc_version.trim().trim_start_matches("glibc ").split('.');
    let version: Vec<u32> = numbers.map_while(|number| number.parse().ok()).collect();
    version >= vec![2, 36]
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn relocations_are_packed_only_for_a_glibc_that_applies_them() {
        for version in ["glibc 2.36\n", "glibc 2.41.9000\n"] {
            assert!(applies_packed_relocations(version), "{version}");
        }
        for version in ["glibc 2.35\n", "glibc 2.4\n", ""] {
            assert!(!applies_packed_relocations(version), "{version}");
        }
    }
}
