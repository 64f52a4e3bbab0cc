//! `tenure-sim`: runs seeds, counts the results, and reports each failure with its seed.

use clap::{Parser as _, ValueEnum as _};
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::ExitCode;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Instant;
use tenure_machine::CLUSTER_VERSION;
use tenure_sim::trace::Counts;
use tenure_sim::world::{self, Options};
use tenure_sim::{fuzz, lists, malicious_peer, record_store, shop};

/// Simulates Tenure with faults, and checks that it keeps its promises
#[derive(clap::Parser)]
struct Args {
    #[arg(value_enum, default_value_t = Case::Member)]
    case: Case,
    /// Run this seed
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    /// Run this many seeds [default: as many as `cargo xtask test --all`]
    #[arg(long, value_name = "N", conflicts_with = "seed")]
    seeds: Option<u64>,
    /// First seed to run with --seeds
    #[arg(long, value_name = "N", default_value_t = 0)]
    from: u64,
    /// Run only the seeds of this tier of the tests: an eighth belongs to the first
    #[arg(long, value_enum, conflicts_with = "seed")]
    tier: Option<Tier>,
    /// Print every event
    #[arg(long)]
    trace: bool,
}

#[derive(Clone, Copy, PartialEq, clap::ValueEnum)]
enum Tier {
    First,
    Second,
}

impl Tier {
    /// Uses Fibonacci hashing, because cases choose their scenario by a remainder of the seed.
    fn of(case: Case, seed: u64) -> Self {
        let is_first = case == Case::Shop || seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 61 == 0;
        if is_first { Self::First } else { Self::Second }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, clap::ValueEnum)]
enum Case {
    /// All other cases, one after the other
    All,
    /// One member
    Member,
    /// One member that loses its power at one call to its disk
    Crash,
    /// Log entries, compared with a naive state machine
    List,
    /// Mutated bytes for every decoder
    Fuzz,
    /// Three members, and a peer that sends harmful messages
    #[value(name = "liar")]
    MaliciousPeer,
    /// A cluster under random faults
    Cluster,
    /// A cluster that grows to three members while the first one loses its power
    Grow,
    /// A cluster in which the state of a leader or a follower is changed behind its back
    Divergence,
    /// A cluster with ZooKeeper's clients
    Tree,
    /// A cluster with Consul's clients
    Consul,
    /// A cluster, or one member, whose idempotency records move to files that get damaged
    Records,
    /// One member that writes record files, and loses its power at one call to its disk
    RecordsCrash,
    /// A cluster, or one member, whose disks become slow, rot, and damage their last write
    Disks,
    /// A cluster whose members lose their data, and rejoin
    Wipes,
    /// A cluster whose majority returns from old copies of its disks
    Rollback,
    /// A cluster that loses its power, while its backup keeps running, comes late, or is gone
    PowerCut,
    /// A state whose records move to a record store that lags, fails, and loses writes
    Store,
    /// A year in a shop, with jobs, deployments, outages and restores
    Shop,
    /// The same with the rules of cluster version 2, whose faults it must find. Not part of `all`
    OldShop,
}

/// For each test case: the number of fixed seeds, and the number of seeds that vary with the code.
const SEEDS: [(Case, u64, u64); 19] = [
    (Case::Member, 200, 50),
    (Case::Crash, 250, 0),
    (Case::List, 150, 0),
    (Case::Fuzz, 60, 0),
    (Case::MaliciousPeer, 80, 0),
    (Case::Cluster, 100, 30),
    (Case::Grow, 100, 0),
    (Case::Divergence, 120, 0),
    (Case::Tree, 20, 20),
    (Case::Consul, 20, 20),
    (Case::Records, 40, 10),
    (Case::RecordsCrash, 300, 0),
    (Case::Disks, 50, 10),
    (Case::Wipes, 50, 10),
    (Case::Rollback, 40, 10),
    (Case::PowerCut, 48, 0),
    (Case::Store, 80, 20),
    (Case::Shop, SHOP_SEEDS, 0),
    (Case::OldShop, 1_000, 0),
];

/// These all belong to the first tier.
const SHOP_SEEDS: u64 = 350;
/// Every pair of events must meet in this many seeds. The rarest needs more than the first tier.
const SHOP_COVERAGE_SEEDS: u64 = 2_000;

impl Case {
    /// Runs one seed of this case, and returns its counts or the reason for its failure.
    fn run(self, seed: u64, verbose: bool) -> Result<Counts, String> {
        let cluster = Options { verbose, ..Options::default() };
        let alone = Options { alone: true, ..cluster };
        let simulate = |seed, options| world::run(seed, options).map(|report| report.counts);

        match self {
            Self::All => Err("it has no seeds of its own".to_owned()),
            Self::Member => simulate(seed, alone),
            // The seed selects one of four scenarios, and the disk call at which the power fails.
            Self::Crash => simulate(seed % 4, Options { die_at: Some(seed / 4), ..alone }),
            Self::List => lists::run(seed, verbose),
            Self::Store => record_store::run(seed, verbose, None),
            Self::Shop => {
                shop::run(seed, shop::Options { cluster_version: CLUSTER_VERSION, verbose })
            }
            Self::OldShop => shop::run(seed, shop::Options { cluster_version: 2, verbose }),
            Self::Fuzz => fuzz::run(seed, verbose),
            Self::MaliciousPeer => malicious_peer::run(seed, verbose),
            Self::Cluster => simulate(seed, cluster),
            // The seed is also the disk call at which the power fails while the cluster grows.
            Self::Grow => simulate(seed, Options { die_at: Some(seed), ..cluster }),
            Self::Divergence => world::run_divergence(seed, verbose).map(|report| report.counts),
            Self::Tree => simulate(seed, Options { tree: true, ..cluster }),
            Self::Consul => simulate(seed, Options { consul: true, ..cluster }),
            // In these two cases, every fifth or tenth seed runs a single member.
            Self::Records => {
                simulate(seed, Options { records: true, alone: seed % 5 == 4, ..cluster })
            }
            Self::Disks => {
                simulate(seed, Options { disks: true, alone: seed % 10 == 9, ..cluster })
            }
            Self::Wipes => simulate(seed, Options { wipes: true, ..cluster }),
            Self::Rollback => world::run_rollback(seed, verbose, None).map(|report| report.counts),
            Self::PowerCut => world::run_power_cut(seed, verbose).map(|report| report.counts),
            // As for `Crash`, the seed selects a scenario and a disk call.
            Self::RecordsCrash => simulate(
                seed / 1_000,
                Options { records: true, die_at: Some(seed % 1_000), ..alone },
            ),
        }
    }

    /// Runs a seed, and reports a failure with the arguments that repeat it.
    fn run_and_report(self, seed: u64, verbose: bool) -> Option<Counts> {
        let result =
            catch_unwind(AssertUnwindSafe(|| self.run(seed, verbose))).unwrap_or_else(|panic| {
                let text = panic.downcast_ref::<String>().cloned();
                Err(text
                    .or_else(|| panic.downcast_ref::<&str>().map(|s| (*s).to_owned()))
                    .unwrap_or("a panic".to_owned()))
            });
        let reason = match result {
            Ok(counts) => return Some(counts),
            // The story of an order has a line for each event.
            Err(story) if matches!(self, Self::Shop | Self::OldShop) => story,
            Err(reason) => shortened(&reason.replace('\n', " | ")),
        };

        let commit = git("rev-parse --short=12 HEAD");
        let name = self.name();
        println!(
            "FAIL seed {seed} commit {commit}: {reason}\nrepeat: {name} --seed {seed} --trace"
        );
        None
    }

    fn name(self) -> String {
        self.to_possible_value().map_or_else(String::new, |value| value.get_name().to_owned())
    }
}

/// Shortens a long error to its beginning and end, which hold its subject and the expected value.
fn shortened(reason: &str) -> String {
    let chars: Vec<char> = reason.chars().collect();
    match chars.len() {
        0..=1600 => reason.to_owned(),
        len => chars[..1_000].iter().chain(&[' ', '…', ' ']).chain(&chars[len - 600..]).collect(),
    }
}

fn git(args: &str) -> String {
    let out = std::process::Command::new("git").args(args.split(' ')).output();
    out.map_or_else(
        |_| "unknown".to_owned(),
        |out| String::from_utf8_lossy(&out.stdout).trim().to_owned(),
    )
}

/// The first of the seeds that vary, from the output of `git ls-tree`. The same Rust code always
/// gets the same seeds, so a change to a document cannot fail the simulator.
fn first_varying_seed(files: &str) -> u64 {
    let code = files.lines().filter(|line| line.ends_with(".rs"));
    let hashes =
        code.filter_map(|line| u64::from_str_radix(line.split(' ').nth(2)?.get(..12)?, 16).ok());
    hashes.fold(1 << 48, |seed, hash| seed ^ hash)
}

#[derive(Default)]
struct Summary {
    passed: u64,
    failed: u64,
    counts: Counts,
}

impl Summary {
    /// Runs the seeds in parallel. They are independent, so each thread takes the next unclaimed
    /// one.
    fn run(&mut self, case: Case, seeds: Range<u64>, tier: Option<Tier>, verbose: bool) {
        let next = AtomicU64::new(seeds.start);
        let summary = Mutex::new(self);
        let work = || {
            loop {
                let seed = next.fetch_add(1, Ordering::Relaxed);
                if seed >= seeds.end {
                    return;
                }
                if tier.is_some_and(|tier| tier != Tier::of(case, seed)) {
                    continue;
                }

                let result = case.run_and_report(seed, verbose);
                let mut summary = summary.lock().unwrap_or_else(PoisonError::into_inner);
                match result {
                    Some(counts) => {
                        summary.passed += 1;
                        summary.counts.merge(&counts);
                    }
                    None => summary.failed += 1,
                }
            }
        };

        let threads = std::thread::available_parallelism().map_or(1, |n| n.get()).min(4);
        std::thread::scope(|scope| {
            for _ in 0..threads {
                scope.spawn(work);
            }
        });
    }
}

fn main() -> ExitCode {
    let Args { case, seed, seeds, from, tier, trace } = Args::parse();
    if !trace {
        // Silence the panic hook: panics are caught and reported as failures with their seed.
        std::panic::set_hook(Box::new(|_| {}));
    }

    let mut summary = Summary::default();
    let began = Instant::now();
    let first_varying = first_varying_seed(&git("ls-tree -r --full-tree HEAD crates"));
    let is_selected = |listed| listed == case || (case == Case::All && listed != Case::OldShop);
    for (case, fixed, varying) in SEEDS.into_iter().filter(|(listed, ..)| is_selected(*listed)) {
        let passed_before = summary.passed;
        match (seed, seeds) {
            // One given seed, or a given number of consecutive seeds.
            (Some(seed), _) => summary.run(case, seed..seed + 1, tier, trace),
            (None, Some(seeds)) => summary.run(case, from..from.saturating_add(seeds), tier, trace),
            // By default, run the fixed seeds, and others that change with the source code.
            (None, None) => {
                summary.run(case, 0..fixed, tier, trace);
                summary.run(case, first_varying..first_varying + varying, tier, trace);
            }
        }
        if case == Case::Shop && summary.passed - passed_before >= SHOP_COVERAGE_SEEDS {
            for pair in shop::missing_events(&summary.counts) {
                println!("FAIL no order has met {pair}");
                summary.failed += 1;
            }
        }
        println!(
            "{}: {} passed, {} failed, {:?}",
            case.name(),
            summary.passed,
            summary.failed,
            began.elapsed()
        );
    }

    println!("{:?}\n{} passed, {} failed", summary.counts, summary.passed, summary.failed);
    if summary.failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_change_to_the_code_changes_the_seeds() {
        let seed = |code: u8, text: u8| {
            first_varying_seed(&format!(
                "100644 blob {code:0<40}\tsim/lib.rs\n100644 blob {text:0<40}\tsim/README.md"
            ))
        };
        assert_eq!(seed(1, 2), seed(1, 3));
        assert_ne!(seed(1, 2), seed(4, 2));
    }
}
