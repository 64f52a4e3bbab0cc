//! Builds what users install: one static binary for every Linux on x86_64, and packages that
//! contain it.
//!
//! `packaging/build` creates the packages and `packaging/test` installs them. Both are separate
//! programs, because Python's standard library has archives and checksums, and Rust's does not.

use crate::clients::with_member;
use crate::needs::{GIT, IP, NODE, PROMTOOL, PYTHON, ROOT, SYSTEMD, XZ};
use crate::run::{Result, Runner, path};
use crate::suite::{Suite, suite};
use crate::tools::{self, ours};

const TARGET: &str = "x86_64-unknown-linux-gnu";

/// Compiler flags for the static binary. They link in `libc.a` from `libc6-dev`. A static program
/// cannot look up symbols at run time, so random numbers come directly from the system call. The
/// other flags shrink the binary: a panic prints its line and aborts, so no unwind tables are
/// needed.
const FLAGS: &str = "-C target-feature=+crt-static --cfg getrandom_backend=\"linux_getrandom\" \
                     -C force-unwind-tables=no -C link-arg=-Wl,-z,pack-relative-relocs";

pub(crate) const DIST: Suite = suite("dist", &[PYTHON, XZ], "", make);

/// Installs every package into an empty system, and tests it there. `--quick` skips the checks with
/// tools of other projects.
pub(crate) const PACKAGES: Suite =
    suite("packages", &[PYTHON, NODE, GIT, IP, XZ, SYSTEMD, ROOT], "--quick", |t, args| {
        let program = path("packaging/test");
        match args {
            [file] if !file.starts_with('-') => t.run(&program, "", args),
            _ => t.run(&program, "", &[args, &[&ours(t, "tenure")?]].concat()),
        }
    });

/// Evaluates the alert rules and the queries of the dashboard.
pub(crate) const MONITORING: Suite = suite("monitoring", &[PYTHON, PROMTOOL], "", |t, args| {
    // Any environment with pytest will do.
    with_member(t, "tests/monitoring")?.run(&tools::python_consul(t)?, "-q -p no:cacheprovider", args)
});

/// Builds the documentation site in `target/site`.
pub(crate) const SITE: Suite =
    suite("site", &[PYTHON, GIT], "", |t, args| t.run(&tools::mkdocs(t)?, "site/build.py", args));

/// Creates the packages in `target/dist`, from an existing binary or a new one.
fn make(t: &Runner, args: &[&str]) -> Result {
    let binary = match args {
        ["--binary", file] => (*file).to_owned(),
        [] => {
            // Without an explicit target, the flags would apply to procedural macros, which cannot
            // be static.
            t.with("RUSTFLAGS", FLAGS).cargo("build --profile dist --bin tenure --target", &[TARGET])?;
            path(&format!("target/{TARGET}/dist/tenure"))
        }
        _ => return Err("usage: cargo xtask dist [--binary FILE]".to_owned()),
    };
    t.run(&path("packaging/build"), "", &[&binary, "target/dist"])
}
