//! Sequences of transactions and reads, against the state machine alone or inside a member.
//!
//! An input is a list of steps with [`SEPARATOR`] between them. A step is an encoded batch, whose
//! stamp is the pause before it. Any other step is a read: a byte that selects it, and its message.

use std::sync::Mutex;

use tenure_machine::*;
use tenure_replica::{Config, Effects, Member, Millis, run_job};
use tenure_sim::disk::SimDisk;
use tenure_sim::oracle::state::dump;
use tenure_sim::random::Random;
use tenure_sim::world::{self, Options};

use crate::golden;

const SEPARATOR: &[u8; 4] = b"STEP";
/// The memory limit in bytes. It is small, so that short inputs reach it.
const MEMORY_LIMIT: u64 = 48 << 10;
/// The longest pause between two steps of the state machine, about 50 days.
const PAUSE_MAX_MS: u64 = 1 << 32;
/// A member ticks through its pauses, so they must be shorter.
const MEMBER_PAUSE_MAX_MS: u64 = 1 << 16;
const WALL_MS: u64 = 1_800_000_000_000;

fn steps(mut input: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let end = input.windows(SEPARATOR.len()).position(|window| window == SEPARATOR)?;
        let step = &input[..end];
        input = &input[end + SEPARATOR.len()..];
        Some(step)
    })
}

/// Whether callers can cause this operation. Only members propose the others.
fn is_from_caller(op: &Op) -> bool {
    match op {
        Op::Txn(sub) => sub.then.iter().chain(&sub.otherwise).all(is_from_caller),
        Op::Genesis { .. } | Op::RaiseVersion { .. } | Op::SetLimit { .. } => false,
        Op::MemberAdd { .. }
        | Op::MemberRemove { .. }
        | Op::MemberRegister { .. }
        | Op::MemberFork { .. }
        | Op::EndReceives { .. }
        | Op::MajorityRestarted { .. }
        | Op::OldClusterServed
        | Op::Store(_)
        | Op::MemberSeen { .. } => false,
        _ => true,
    }
}

/// Decodes a step into a pause and transactions. If it is a read, runs it and returns `None`.
fn decode_or_read(machine: &Machine, step: &[u8]) -> Option<(u64, Vec<Txn>)> {
    if let Ok(mut batch) = Batch::decode(step) {
        batch.txns.retain(|txn| {
            &*txn.principal != SYSTEM && txn.then.iter().chain(&txn.otherwise).all(is_from_caller)
        });
        return Some((batch.stamp.0, batch.txns));
    }
    let (number, message) = step.split_first()?;
    let query = Query::read(
        Query::PATHS[usize::from(*number) % Query::PATHS.len()],
        message.to_vec().into(),
    )
    .ok()?;
    let _ = query.run(&QueryContext::new(machine, NamespaceId::DEFAULT));
    None
}

/// Applies the steps. The state must keep to the memory limit, and survive a snapshot.
pub(crate) fn apply(input: &[u8]) {
    let mut machine = Machine::new();
    apply_entry(
        &mut machine,
        0,
        vec![Txn::of_member(Op::Genesis {
            cluster: 1,
            issuer: [1; 16],
            cluster_version: CLUSTER_VERSION,
        })],
    );
    apply_entry(
        &mut machine,
        0,
        vec![Txn::of_member(Op::SetLimit { limit: Limit::MemoryBytes, value: MEMORY_LIMIT })],
    );
    for step in steps(input) {
        if let Some((pause_ms, txns)) = decode_or_read(&machine, step) {
            apply_entry(&mut machine, pause_ms % PAUSE_MAX_MS, txns);
            check_memory(&machine);
        }
    }
    while machine.maintain(1_000) {}
    machine.snapshot_begin();
    let mut loader = SnapshotLoader::new();
    while let Some(block) = machine.snapshot_next(1 << 10) {
        loader.push(&block).expect("a member accepts the blocks that it writes");
    }
    let loaded = loader.finish().expect("a member accepts the snapshots that it writes");
    assert_eq!(dump(&loaded), dump(&machine));
}

fn apply_entry(machine: &mut Machine, pause_ms: u64, txns: Vec<Txn>) {
    let at = Position { index: Index(machine.position().index.0 + 1), term: Term(1) };
    let stamp = machine.stamp().plus(pause_ms);
    let origin = Origin { member: MemberId(1), boot: 1, first: at.index.0 << 16 };
    let wall = WallTime(WALL_MS + stamp.0);
    let batch = Batch {
        cluster_version: machine.cluster_version(),
        stamp,
        wall,
        leaderless_ms: 0,
        origin,
        txns,
    };
    machine.apply(at, batch, &mut ApplyOutput::default()).expect("no request stops a member");
}

fn check_memory(machine: &Machine) {
    let memory = machine.memory();
    // History is left out, because the leader compacts it outside of apply.
    assert!(memory.lasting() <= MEMORY_LIMIT, "{memory:?}");
}

/// Submits the steps to a single member, which adds admission, deadlines, the log and snapshots.
/// After a restart, the member must have every revision.
pub(crate) fn submit(input: &[u8]) {
    let disk = SimDisk::new(Random::new(1));
    let mut now = 0;
    let mut member = open(&disk, 1);

    for step in steps(input) {
        let Some((pause_ms, txns)) = decode_or_read(member.machine(), step) else { continue };
        txns.into_iter().for_each(|txn| _ = member.submit(txn));
        now += pause_ms % MEMBER_PAUSE_MAX_MS;
        poll(&mut member, &disk, now);
        check_memory(member.machine());
    }

    let revision = member.machine().revision();
    drop(member);
    assert!(open(&disk, 2).machine().revision() >= revision);
}

fn open(disk: &SimDisk, boot: u64) -> Member<SimDisk> {
    let mut config = Config::alone(MemberId(1), "fuzzed", boot, [1; 32]);
    (config.first_segment_bytes, config.segment_bytes, config.snapshot_log_bytes) =
        (64 << 10, 64 << 10, 2 << 10);
    config.memory.hard = MEMORY_LIMIT;
    let mut member =
        Member::open(disk.clone(), config, Millis(0)).expect("a member opens its own directory");
    // The first entries give the cluster its identity, its cluster version and its limits.
    (0..4).for_each(|_| poll(&mut member, disk, 0));
    assert_eq!(member.machine().cluster_version(), CLUSTER_VERSION);
    member
}

fn poll(member: &mut Member<SimDisk>, disk: &SimDisk, now: u64) {
    let mut effects = Effects::default();
    member.set_wall(WallTime(WALL_MS + now));
    member.poll(Millis(now), &mut effects, &mut |_, _, _| {}).expect("no request stops a member");
    effects.jobs.into_iter().for_each(|job| member.job_done(run_job(&mut disk.clone(), job)));
}

/// The fuzzer's starting inputs: one for each kind of operation, one with every kind of read, and
/// the requests that clients sent in a few simulations.
pub(crate) fn seeds() -> Vec<Vec<u8>> {
    // The simulator's hook is a plain function, so it records into a static.
    static SENT: Mutex<Vec<Vec<u8>>> = Mutex::new(Vec::new());
    fn record(request: &mut world::ApiRequest<'_>) {
        let batch =
            Batch { stamp: LogTime(200), txns: vec![request.txn.clone()], ..Batch::default() };
        SENT.lock().expect("no thread has panicked").push(batch.encode());
    }

    let join =
        |steps: &[Vec<u8>]| steps.iter().flat_map(|step| [step, &SEPARATOR[..]].concat()).collect();
    let mut seeds: Vec<Vec<u8>> = golden("batch").map(|batch| join(&[batch])).collect();
    let reads: Vec<_> = (0..=u8::MAX).take(Query::PATHS.len()).map(|number| vec![number]).collect();
    seeds.push(join(&reads));

    for seed in 0..6 {
        let options = Options {
            alone: true,
            tree: seed % 3 == 1,
            consul: seed % 3 == 2,
            tamper_request: Some(record),
            ..Options::default()
        };
        world::run(seed, options).expect("the simulation passes");

        // A fuzzer works best from short inputs.
        let mut sent = std::mem::take(&mut *SENT.lock().expect("no thread has panicked"));
        sent.retain(|step| step.len() < 1 << 10);
        seeds.extend(sent.chunks(60).take(8).map(join));
    }
    seeds
}
