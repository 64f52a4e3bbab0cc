//! Targets for coverage-guided fuzzing: `cargo xtask proof fuzz`.
//!
//! A target takes any bytes, and panics if they break a promise. libFuzzer adds the limits on
//! memory and time. A panic in a decoder would end one member. A panic in `apply` would end all of
//! them, again at every restart.
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod decoders;
mod log;

/// Code to fuzz.
pub struct Target {
    pub name: &'static str,
    pub run: fn(&[u8]),
    /// Valid inputs, from which the fuzzer starts.
    pub seeds: fn() -> Vec<Vec<u8>>,
}

pub static TARGETS: [Target; 3] = [
    Target { name: "decoders", run: decoders::run, seeds: decoders::seeds },
    Target { name: "apply", run: log::apply, seeds: log::seeds },
    Target { name: "member", run: log::submit, seeds: log::seeds },
];

/// The stored encodings whose names begin with `prefix`, from the tests of the state machine.
fn golden(prefix: &str) -> impl Iterator<Item = Vec<u8>> {
    let lines = include_str!("../../machine/tests/it/golden.txt")
        .lines()
        .filter(move |line| line.starts_with(prefix));
    lines.filter_map(|line| line.rsplit_once(": ")).map(|(_, hex)| {
        (0..hex.len())
            .step_by(2)
            .filter_map(|at| u8::from_str_radix(hex.get(at..at + 2)?, 16).ok())
            .collect()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The name of each file in `regressions` begins with its target.
    #[test]
    fn stored_inputs_pass() {
        for file in std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/regressions")).unwrap()
        {
            let file = file.unwrap();
            let name = file.file_name().into_string().unwrap();
            let target = TARGETS.iter().find(|target| name.starts_with(target.name)).unwrap();
            (target.run)(&std::fs::read(file.path()).unwrap());
        }
    }
}
