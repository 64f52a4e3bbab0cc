//! Runs the target `FUZZ_TARGET` under libFuzzer, after writing its seeds to `FUZZ_CORPUS`.
//!
//! This is an example rather than a binary, because cargo builds examples with the features that
//! the tests use, so few dependencies are compiled twice.
#![no_main]

use std::sync::LazyLock;
use tenure_fuzz::{TARGETS, Target};

static TARGET: LazyLock<&Target> = LazyLock::new(|| {
    let name = std::env::var("FUZZ_TARGET").expect("`cargo xtask proof fuzz` sets FUZZ_TARGET");
    TARGETS.iter().find(|target| target.name == name).expect("FUZZ_TARGET names a target")
});

fn write_seeds() {
    let Ok(corpus) = std::env::var("FUZZ_CORPUS") else { return };
    std::fs::create_dir_all(&corpus).expect("the corpus can be created");
    for (number, seed) in (TARGET.seeds)().iter().enumerate() {
        std::fs::write(format!("{corpus}/seed-{number}"), seed).expect("the corpus is writable");
    }
}

libfuzzer_sys::fuzz_target!(init: write_seeds(), |input: &[u8]| (TARGET.run)(input));
