//! The shop must find the faults of cluster version 2, although it has no script for any of them.

use tenure_machine::CLUSTER_VERSION;
use tenure_sim::shop::{self, Options, Problem};

struct Fault {
    name: &'static str,
    seed: u64,
    problem: Problem,
    /// Parts of the report that show the cause.
    shows: &'static [&'static str],
    /// Events that could have caused the same problem.
    lacks: &'static [&'static str],
}

const RESTORE: &str = "all disks are lost";

const FAULTS: [Fault; 6] = [
    Fault {
        name: "a redrive charges again after the provider has forgotten the key",
        seed: 174,
        problem: Problem::HappenedTwice,
        shows: &["Charge on day", "redrives"],
        lacks: &[RESTORE],
    },
    Fault {
        name: "the hold after a restore ends a job",
        seed: 20,
        problem: Problem::JobDiedDuringHold,
        shows: &[RESTORE],
        lacks: &[],
    },
    Fault {
        name: "a new wait refunds a paid order",
        seed: 50,
        problem: Problem::RefundedWithoutCause,
        shows: &["CheckIdentity", "the wait `identity` is timed-out"],
        lacks: &[RESTORE],
    },
    Fault {
        name: "a refused mail is sent after its expiry",
        seed: 384,
        problem: Problem::RanAfterExpiry,
        shows: &["`reminder` raises Retryable"],
        lacks: &[RESTORE, "redrives", "decides `reminder`"],
    },
    Fault {
        name: "a repair with a record store takes no units",
        seed: 3,
        problem: Problem::WrongSales,
        shows: &["WrongSales: customers have", "turns on the record store", RESTORE],
        lacks: &[],
    },
    Fault {
        name: "released keys leave the memory full",
        seed: 72,
        problem: Problem::RefusesNewWork,
        shows: &["the memory stays full"],
        lacks: &[RESTORE],
    },
];

fn options(cluster_version: u16) -> Options {
    Options { cluster_version, verbose: false }
}

impl Fault {
    fn is_found_by(&self, seed: u64) -> bool {
        shop::find(seed, options(2), self.problem).is_some_and(|report| {
            self.shows.iter().all(|text| report.contains(text))
                && !self.lacks.iter().any(|text| report.contains(text))
        })
    }
}

#[test]
fn the_old_rules_fail_in_each_known_way() {
    let missed = FAULTS.iter().filter(|fault| !fault.is_found_by(fault.seed));

    // A change of the scenario changes what each seed does, so name the seeds to keep instead.
    let new_seed = |fault: &Fault| (0..1_000).find(|seed| fault.is_found_by(*seed));
    let missed = Vec::from_iter(missed.map(|fault| (fault.name, new_seed(fault))));
    assert!(missed.is_empty(), "other seeds find these faults, or none: {missed:#?}");
}

#[test]
fn the_same_seeds_pass_with_the_current_rules() {
    for fault in FAULTS {
        shop::run(fault.seed, options(CLUSTER_VERSION)).unwrap();
    }
}

#[test]
fn a_seed_always_gives_the_same_year() {
    let year = || format!("{:?}", shop::run(7, options(CLUSTER_VERSION)).unwrap());
    assert_eq!(year(), year());
}
