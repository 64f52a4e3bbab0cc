//! Tests that members with identical logs have identical states, regardless of background
//! maintenance and snapshots.

use tenure_machine::*;
use tenure_sim::lists::log;
use tenure_sim::random::Random;

type Blocks = Vec<Vec<u8>>;

#[test]
fn equal_logs_give_equal_states() {
    for seed in 0..200 {
        compare(seed);
    }
}

fn compare(seed: u64) {
    let mut random = Random::new(seed);
    let len = random.between(1, 150) as usize;
    let cut = random.below(150) as usize;
    // The reference state machine, which does no background maintenance.
    let mut plain = Machine::new();
    // A state machine that runs background maintenance and takes snapshots while entries are
    // applied.
    let mut busy = Machine::new();
    busy.set_memory_limits(MemoryLimits { soft: 1, hard: 2 });
    // A state machine that is loaded from a snapshot of `busy`.
    let mut loaded: Option<Machine> = None;
    // A complete snapshot of `plain`, and the blocks that the snapshot of `busy` has produced so
    // far.
    let mut running: Option<(Blocks, Blocks)> = None;
    for (n, (at, batch)) in log(seed, len).into_iter().enumerate() {
        let gave = apply(&mut plain, at, &batch);
        assert_eq!(gave, apply(&mut busy, at, &batch), "list {seed}, entry {n}");
        assert_eq!(plain.checksum(), busy.checksum(), "list {seed}, entry {n}");
        if let Some(loaded) = &mut loaded {
            assert_eq!(gave, apply(loaded, at, &batch), "list {seed}, entry {n}");
            assert_eq!(loaded.checksum(), plain.checksum(), "list {seed}, entry {n}");
        }
        if n == cut && running.is_none() {
            loaded = Some(load(&snapshot(&mut busy, 300)).unwrap());
        }
        match (random.below(12), &mut running) {
            (budget @ 0..=3, _) => drop(busy.maintain(budget as usize)),
            // A snapshot that starts now and finishes later must equal the plain machine's snapshot
            // taken now.
            (4, None) => {
                running = Some((snapshot(&mut plain, 64), Vec::new()));
                busy.snapshot_begin();
            }
            (5, Some(_)) => {
                busy.snapshot_abort();
                running = None;
            }
            (6..=9, Some((expected, blocks))) => match busy.snapshot_next(64) {
                Some(block) => blocks.push(block),
                None => {
                    assert_eq!(expected, blocks, "list {seed}, entry {n}");
                    running = None;
                }
            },
            _ => {}
        }
    }
    busy.snapshot_abort();
    while busy.maintain(3) {}
    let blocks = snapshot(&mut plain, 500);
    assert_eq!(snapshot(&mut busy, 500), blocks, "list {seed}");
    assert_eq!(plain.counts().sessions, busy.counts().sessions, "list {seed}");
    if let Some(loaded) = &mut loaded {
        assert_eq!(snapshot(loaded, 500), blocks, "list {seed}");
    }
    let fresh = load(&blocks).unwrap();
    assert_eq!(fresh.checksum(), plain.checksum(), "list {seed}");
    while plain.maintain(100) {}
    assert_eq!(fresh.memory().used, plain.memory().used, "list {seed}");
    assert_eq!(
        fresh.usage(NamespaceId::DEFAULT),
        plain.usage(NamespaceId::DEFAULT),
        "list {seed}: a recount"
    );
}

/// Snapshots that were altered anywhere, cut or reordered are refused.
#[test]
fn damaged_snapshots_are_refused() {
    for seed in 0..200 {
        let mut random = Random::new(seed);
        let mut machine = Machine::new();
        for (at, batch) in log(seed, random.between(1, 60) as usize) {
            apply(&mut machine, at, &batch);
        }
        let mut blocks = snapshot(&mut machine, 100);
        let block = random.index(blocks.len());
        let byte = random.index(blocks[block].len());
        let to = random.u32() as u8;
        let was = std::mem::replace(&mut blocks[block][byte], to);
        assert_eq!(load(&blocks).is_ok(), was == to, "list {seed}, byte {byte} of block {block}");
        blocks[block][byte] = was;
        blocks[block].truncate(byte);
        assert!(load(&blocks).is_err(), "list {seed}, block {block} cut at {byte}");
        blocks.remove(block);
        assert!(load(&blocks).is_err(), "list {seed} without block {block}");
    }
}

fn snapshot(machine: &mut Machine, max_bytes: usize) -> Blocks {
    machine.snapshot_begin();
    std::iter::from_fn(|| machine.snapshot_next(max_bytes)).collect()
}

fn load(blocks: &[Vec<u8>]) -> Result<Machine, DecodeError> {
    let mut loader = SnapshotLoader::new();
    blocks.iter().try_for_each(|block| loader.push(block))?;
    loader.finish()
}

/// Applies a log entry, and returns all its results as text.
fn apply(machine: &mut Machine, at: Position, batch: &Batch) -> String {
    let mut out = ApplyOutput::default();
    machine.apply(at, batch.clone(), &mut out).unwrap();
    let changes: Vec<_> =
        out.changes.iter().map(|c| (c.record.as_bytes().to_vec(), c.before.clone())).collect();
    format!("{changes:?} {:?} {:?}", out.replies, out.sessions)
}
