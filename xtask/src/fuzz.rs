//! Runs the targets of `crates/fuzz` under libFuzzer, with a stable compiler.

use crate::needs::CXX;
use crate::run::{Result, Runner, path};
use crate::suite::{Suite, suite};

const TARGETS: [&str; 3] = ["decoders", "apply", "member"];
/// Each target runs for ten minutes, and an input fails if it takes more than 1 GiB or a minute.
/// The entropic schedule is off, because with 100,000 features it takes more time than the target.
/// Flags from the command line override these.
const FLAGS: &str = "-max_total_time=600 -rss_limit_mb=1024 -timeout=60 -max_len=16384 -entropic=0 \
    -reload=0 -print_final_stats=1 -print_funcs=0 -verbosity=0";

/// Each run continues from the corpus of earlier ones.
pub(crate) const PROOF: Suite = suite("fuzz", &[CXX], "", fuzz);

/// `args` are flags of libFuzzer, names of targets, or files to run again. The name of such a file
/// begins with its target.
fn fuzz(t: &Runner, args: &[&str]) -> Result {
    let program = build(t)?;
    let (flags, selected): (Vec<&str>, Vec<&str>) =
        args.iter().partition(|arg| arg.starts_with('-'));

    for choice in if selected.is_empty() { &TARGETS[..] } else { &selected } {
        let name = choice.rsplit('/').next().unwrap_or_default();
        let target = TARGETS.into_iter().find(|target| name.starts_with(target));
        let target = target
            .ok_or_else(|| format!("{choice} does not begin with {}", TARGETS.join(" or ")))?;
        t.print(&format!("fuzzing {choice}"));

        // A target works on its corpus. A file is only run again.
        let corpus = directory(target);
        let mut t = t.with("FUZZ_TARGET", target);
        let mut input = *choice;
        if *choice == target {
            t = t.with("FUZZ_CORPUS", &corpus);
            input = &corpus;
        }

        let crashes = format!("-artifact_prefix={corpus}-");
        let result = t.run(&program, FLAGS, &[&flags[..], &[&crashes, input]].concat());
        let hint = "`cargo xtask proof fuzz FILE` repeats it; add FILE to crates/fuzz/regressions \
            with the fix";
        if t.or_fail(result.map_err(|error| format!("{choice}: {error}: {hint}"))).is_some() {
            t.results().passed += 1;
        }
    }
    Ok(())
}

fn directory(target: &str) -> String {
    path(&format!("target/fuzz/{target}"))
}

fn build(t: &Runner) -> Result<String> {
    let t = t.plain().with("RUSTC_WORKSPACE_WRAPPER", &path("xtask/instrument"));
    t.cargo("build --example libfuzzer --features tenure-fuzz/libfuzzer", &[])?;
    Ok(path("target/debug/examples/libfuzzer"))
}
