//! Proves that the tests of `tests/frozen` notice incompatible changes, by planting some.
//!
//! A second checkout would need its own build, so each change is made in place and then undone. If
//! this is interrupted, `git diff` shows what is left.

use crate::run::{Result, Runner, root};
use crate::suite::{Suite, suite};
use std::fs;

pub(crate) const PROOF: Suite = suite("frozen", &[], "", prove);

const MACHINE: &str = "--package tenure-machine --test it frozen::";

/// What is changed, in which file and how, and the arguments of `cargo test` that must then fail.
type Plant = (&'static str, &'static str, &'static [(&'static str, &'static str)], &'static str);

const PLANTS: [Plant; 10] = [
    (
        "hold",
        "crates/machine/src/rules/recovery.rs",
        &[("RESTORED_LOCK_WAIT_MS: u64 = 15", "RESTORED_LOCK_WAIT_MS: u64 = 16")],
        MACHINE,
    ),
    (
        "effect-key",
        "crates/machine/src/rules/work_keys.rs",
        &[("Self::new('s', ", "Self::new('t', ")],
        MACHINE,
    ),
    (
        "default",
        "crates/machine/src/rules/idempotency/mod.rs",
        &[("RETENTION_DEFAULT_MS: u64 = 30", "RETENTION_DEFAULT_MS: u64 = 31")],
        MACHINE,
    ),
    (
        "size",
        "crates/machine/src/tables/schema/mod.rs",
        &[("const ZNODE_BYTES: u64 = ", "const ZNODE_BYTES: u64 = 8 + ")],
        MACHINE,
    ),
    (
        "limit",
        "crates/machine/src/entry/command.rs",
        &[
            ("RecordsPerFile = 11,", "RecordsPerFile = 11,\n    /// Planted.\n    Planted = 12,"),
            ("[Self; 11] = [", "[Self; 12] = ["),
            ("Self::RecordsPerFile,\n", "Self::RecordsPerFile,\n        Self::Planted,\n"),
            ("Self::RecordsPerFile =>", "Self::RecordsPerFile | Self::Planted =>"),
        ],
        MACHINE,
    ),
    (
        "field",
        "proto/tenure/v1/locks.proto",
        &[(
            "message LockReleaseRequest {",
            "message LockReleaseRequest {\n  // Planted.\n  bool planted = 99;",
        )],
        MACHINE,
    ),
    (
        "route",
        "proto/tenure/v1/locks.proto",
        &[("/v1/locks:release\"", "/v1/locks:unlock\"")],
        MACHINE,
    ),
    (
        "peer",
        "crates/replica/src/peer.rs",
        &[("13 TransferLeadership", "99 TransferLeadership")],
        "--package tenure-replica --lib golden",
    ),
    (
        "exit",
        "crates/cli/src/error.rs",
        &[("LOST: u8 = 76", "LOST: u8 = 75")],
        "--test it frozen_exit",
    ),
    (
        "gate",
        "crates/gate/src/caller.rs",
        &[(r#""sess", "sid""#, r#""theme", "sid""#)],
        "--test it gate::frozen::",
    ),
];

/// `args` name the changes to plant. Without any, it plants all.
fn prove(t: &Runner, args: &[&str]) -> Result {
    for (name, file, edits, tests) in
        PLANTS.into_iter().filter(|(name, ..)| args.is_empty() || args.contains(name))
    {
        // A change of the API only takes effect when its code is generated again.
        let write = |text: &str| {
            fs::write(root().join(file), text).map_err(|error| format!("{file}: {error}"))?;
            if file.starts_with("proto/") {
                t.cargo("run --quiet --package tenure-codegen", &[])
            } else {
                Ok(())
            }
        };

        let original =
            fs::read_to_string(root().join(file)).map_err(|error| format!("{file}: {error}"))?;
        let edit = |text: String, (old, new): &(&str, &str)| match text.matches(old).count() {
            1 => Ok(text.replace(old, new)),
            count => {
                Err(format!("{file} contains `{old}` {count} times: update xtask/src/frozen.rs"))
            }
        };
        let planted = edits.iter().try_fold(original.clone(), edit)?;

        // These failures are expected, so they are counted apart.
        let trial = Runner::with_prefix(format!("[{name}] "));
        let result = write(&planted).and_then(|()| trial.cargo(&format!("test {tests}"), &[]));
        write(&original)?;

        if trial.results().failures.is_empty() {
            return Err(format!("no test has noticed the planted {name}: {result:?}"));
        }
        t.results().passed += 1;
    }
    Ok(())
}
