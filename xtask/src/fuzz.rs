//! Runs the targets of `crates/fuzz` under libFuzzer, with a stable compiler.

use crate::needs::CXX;
use crate::run::{Result, Runner, once, path};
use crate::suite::{Suite, suite};
use crate::tools::{self, WORKSPACE};

/// Each target, with the number of its inputs in a short run.
const TARGETS: [(&str, u32); 3] = [("decoders", 10_000), ("apply", 1_500), ("member", 300)];
/// An input fails if it takes more memory or more seconds than this. The entropic schedule is off,
/// because with 100,000 features it takes more time than the target.
const FLAGS: &str = "-rss_limit_mb=1024 -timeout=60 -max_len=16384 -entropic=0 -reload=0 \
    -print_final_stats=1 -print_funcs=0 -verbosity=0";

/// A short run. It starts from the seeds and counts its inputs, so it does not depend on the speed
/// of the machine.
pub(crate) const TEST: Suite = suite("fuzz", &[CXX], "-seed=1", |t, args| fuzz(t, args, false));
/// A long run, which continues from the corpus of earlier ones.
pub(crate) const PROOF: Suite = suite("fuzz", &[CXX], "-max_total_time=600", |t, args| fuzz(t, args, true));

/// `args` are flags of libFuzzer, names of targets, or files to run again. The name of such a file
/// begins with its target.
fn fuzz(t: &Runner, args: &[&str], is_long: bool) -> Result {
    let program = build(t, is_long)?;
    let (flags, selected): (Vec<&str>, Vec<&str>) = args.iter().partition(|arg| arg.starts_with('-'));
    let names = TARGETS.map(|(name, _)| name);
    for choice in if selected.is_empty() { &names[..] } else { &selected } {
        let name = choice.rsplit('/').next().unwrap_or_default();
        let target = TARGETS.into_iter().find(|(target, _)| name.starts_with(target));
        let (target, runs) = target.ok_or_else(|| format!("{choice} does not begin with {}", names.join(" or ")))?;
        let (t, crashes) = (t.with("FUZZ_TARGET", target), format!("-artifact_prefix={}", directory(target) + "-"));
        t.print(&format!("fuzzing {choice}"));
        let corpus = directory(target) + if is_long { "" } else { "-short" };
        if !is_long {
            let _ = std::fs::remove_dir_all(&corpus);
        }
        let (t, input) = if *choice == target { (t.with("FUZZ_CORPUS", &corpus), &*corpus) } else { (t, *choice) };
        let runs = if is_long || *choice != target { "-runs=-1".to_owned() } else { format!("-runs={runs}") };
        let result = t.run(&program, FLAGS, &[&[&*runs], &flags[..], &[&crashes, input]].concat());
        let hint = "`cargo xtask fuzz FILE` repeats it; add FILE to crates/fuzz/regressions with the fix";
        if t.or_fail(result.map_err(|error| format!("{choice}: {error}: {hint}"))).is_some() {
            t.results().passed += 1;
        }
    }
    Ok(())
}

fn directory(target: &str) -> String {
    path(&format!("target/fuzz/{target}"))
}

fn build(t: &Runner, is_optimised: bool) -> Result<String> {
    // The build of the tests writes the same file without counters, so it must come first.
    tools::build(t)?;
    let t = t.plain().building().with("RUSTC_WORKSPACE_WRAPPER", &path("xtask/instrument"));
    // A short run would end long before the optimiser has paid off.
    let slow = ["machine", "replica", "sim"].into_iter().filter(|_| !is_optimised);
    let levels: String = slow.map(|name| format!(" --config profile.dev.package.tenure-{name}.opt-level=0")).collect();
    once("fuzz", || t.run(env!("CARGO"), &format!("build --example libfuzzer{levels}"), &[WORKSPACE]))?;
    Ok(path("target/debug/examples/libfuzzer"))
}
