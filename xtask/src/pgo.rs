//! Profile-guided optimisation (PGO) of the server.
//!
//! With one caller, a request passes through about a thousand functions whose code is no longer in
//! the CPU's caches. A profile lets the compiler put that code together. So we build a server that
//! counts its branches, run `tenure-bench train` against it, and build again with those counts.
//!
//! The counts fit only the source and the compiler that they came from, so they are not committed.

use crate::run::{Result, Runner, path};
use std::path::Path;
use std::process::Command;

/// The build directory of the counting server. It is separate, so that both builds stay cached.
pub(crate) const DIRECTORY: &str = "target/pgo";

/// Returns the path of the server's profile, or `None` if this machine cannot make one.
/// `build_counting_server` returns the path of its program.
pub(crate) fn profile(
    t: &Runner,
    architecture: &str,
    build_counting_server: impl FnOnce() -> Result<String>,
) -> Result<Option<String>> {
    let without_profile = |reason: &str| {
        t.print(&format!("Building without a profile, so the server will be slower: {reason}."));
        Ok(None)
    };
    if architecture != std::env::consts::ARCH {
        return without_profile(&format!("this machine cannot run programs for {architecture}"));
    }
    let Some(merger) = find_or_install_merger(t) else {
        return without_profile("`rustup component add llvm-tools` has failed");
    };

    // A new profile would make cargo build the whole server again, so keep a current one.
    let server = build_counting_server()?;
    let profile = path(&format!("{DIRECTORY}/tenure.profdata"));
    let trainer = trainer(t)?;
    if is_newer(&profile, &server) && is_newer(&profile, &trainer) {
        return Ok(Some(profile));
    }

    // With `%m`, all processes add their counts to one file.
    let counts = path(&format!("{DIRECTORY}/counts"));
    let _ = std::fs::remove_dir_all(&counts);
    let counting = t.with("LLVM_PROFILE_FILE", &format!("{counts}/%m.profraw"));
    counting.run(&trainer, "train --tenure", &[&server])?;
    t.run(&merger, "merge --output", &[&profile, &counts])?;
    Ok(Some(profile))
}

/// Builds the load generator, and returns its path.
pub(crate) fn trainer(t: &Runner) -> Result<String> {
    // With this choice of packages, it shares crates with the build of the tests.
    t.cargo("build --locked --workspace --exclude tenure-codegen --bin tenure-bench", &[])?;
    Ok(path("target/debug/tenure-bench"))
}

/// `llvm-profdata` must come from the same LLVM as the compiler, so only the toolchain's will do.
fn find_or_install_merger(t: &Runner) -> Option<String> {
    let output = Command::new("rustc").args(["--print", "target-libdir"]).output().ok()?;
    let libraries = String::from_utf8(output.stdout).ok()?;
    let merger = format!("{}/../bin/llvm-profdata", libraries.trim_end());

    if !Path::new(&merger).exists() {
        t.run("rustup", "component add llvm-tools", &[]).ok()?;
    }
    Path::new(&merger).exists().then_some(merger)
}

fn is_newer(file: &str, than: &str) -> bool {
    let modified = |file| std::fs::metadata(file).and_then(|metadata| metadata.modified()).ok();
    modified(file) > modified(than)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_for_another_machine_is_built_without_a_profile() {
        let profile = profile(&Runner::default(), "s390x", || panic!("it could not run"));

        assert_eq!(profile, Ok(None));
    }
}
