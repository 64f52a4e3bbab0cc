//! Fuzzes every decoder with mutated bytes. No decoder may panic, use unlimited memory, or accept
//! input that does not survive an encode and decode round trip.
//!
//! Each run starts from valid bytes and changes a few of them, so that the input gets past the
//! first check. Data directories are mutated as a whole and opened. `malicious_peer.rs` does the
//! same with messages between members.

use crate::disk::SimDisk;
use crate::lists;
use crate::oracle::state;
use crate::random::Random;
use crate::trace::Counts;
use tenure_machine::*;
use tenure_replica::{Config, Effects, Hello, Lane, Member, Millis, OpenError, run_job};

/// Runs a few hundred mutations of one seed.
pub fn run(seed: u64, verbose: bool) -> Result<Counts, String> {
    let mut random = Random::new(seed);

    // Apply a random log, to get valid batches, replies and snapshot blocks.
    let mut machine = Machine::new();
    let mut out = ApplyOutput::default();
    let mut batches = Vec::new();
    let mut replies = Vec::new();
    for (at, batch) in lists::log(seed, 20) {
        batches.push(batch.encode());
        machine.apply(at, batch, &mut out).map_err(|f| f.to_string())?;
        replies.extend(out.replies.iter().map(|(_, reply)| encoded(reply)));
    }
    machine.snapshot_begin();
    let blocks: Vec<_> = std::iter::from_fn(|| machine.snapshot_next(400)).collect();

    for _ in 0..100 {
        // Everything that is accepted must survive encoding and decoding.
        let bytes = mutate(random.pick(&batches).clone(), &mut random);
        if let Ok(batch) = Batch::decode(&bytes)
            && Batch::decode(&batch.encode()).as_ref() != Ok(&batch)
        {
            return Err(format!("{batch:?} is not read back"));
        }

        let bytes = mutate(random.pick(&replies).clone(), &mut random);
        if let Ok(reply) = Reply::decode(&bytes)
            && Reply::decode(&encoded(&reply)).as_ref() != Ok(&reply)
        {
            return Err(format!("{reply:?} is not read back"));
        }

        load_mutated(&blocks, &mut random);
    }

    send_mutated_hellos(&mut random)?;
    open_mutated(seed, &mut random, verbose)?;
    Ok(Counts::default())
}

fn encoded(reply: &Reply) -> Vec<u8> {
    let mut bytes = Vec::new();
    reply.encode(&mut bytes);
    bytes
}

/// Changes, removes, repeats or adds a few bytes.
pub(crate) fn mutate(mut bytes: Vec<u8>, random: &mut Random) -> Vec<u8> {
    for _ in 0..random.between(1, 4) {
        let at = random.index(bytes.len() + 1);
        match random.below(6) {
            0 => bytes.truncate(at),
            1 => bytes.insert(at, random.u32() as u8),
            2 if at < bytes.len() => {
                bytes.remove(at);
            }
            // Insert boundary values, to catch decoders that trust length fields.
            3 if at < bytes.len() => bytes[at] = *random.pick(&[0, 1, 0x7f, 0x80, 0xff]),
            4 => {
                let end = (at + random.below(12) as usize).min(bytes.len());
                let piece = bytes[at..end].to_vec();
                bytes.splice(at..at, piece);
            }
            _ if at < bytes.len() => bytes[at] ^= 1 << random.below(8),
            _ => {}
        }
    }
    bytes
}

fn load_mutated(blocks: &[Vec<u8>], random: &mut Random) {
    let mut blocks = blocks.to_vec();
    let chosen = random.index(blocks.len());
    blocks[chosen] = mutate(std::mem::take(&mut blocks[chosen]), random);
    let mut loader = SnapshotLoader::new();
    // If the mutated snapshot loads, the resulting state must be readable.
    if blocks.iter().all(|block| loader.push(block).is_ok())
        && let Ok(machine) = loader.finish()
    {
        let _ = state::dump(&machine);
    }
}

/// Checks that a mutated `Hello` does not stop a member, since anyone who can reach its port may
/// send one.
fn send_mutated_hellos(random: &mut Random) -> Result<(), String> {
    let peers = (1..=3).map(|id| (MemberId(id), format!("n{id}"), format!("n{id}:1"))).collect();
    let config = Config { peers, ..config(random) };
    let mut member =
        Member::open(SimDisk::new(random.fork()), config, Millis(0)).map_err(|e| e.to_string())?;

    for peer in 2..=3 {
        let name = format!("n{peer}");
        let storage = [peer as u8; 16];
        let hello = Hello { member: MemberId(peer), name, boot: peer, storage, ..member.hello(0) };
        if let Some(hello) = Hello::decode(&mutate(hello.encode(), random)) {
            let _ = member.handle_hello(&hello, 0);
        }

        member
            .poll(Millis(1), &mut Effects::default(), &mut drop_messages)
            .map_err(|f| format!("a hello stops the member: {f}"))?;
    }
    Ok(())
}

/// Runs a single member until its directory has a log and a snapshot.
fn filled_directory(seed: u64, random: &mut Random) -> Result<SimDisk, String> {
    let disk = SimDisk::new(random.fork());
    let mut member = open(disk.clone(), random).map_err(|e| e.to_string())?;

    for (now, (_, batch)) in (1..).zip(lists::log(seed, 30)) {
        // Skip operations that would need responses from other members.
        let is_alone = |op: &Op| {
            matches!(
                op,
                Op::Put(_) | Op::Delete(_) | Op::Txn(_) | Op::SessionCreate(_) | Op::Call(_)
            )
        };
        for txn in batch.txns.into_iter().filter(|txn| txn.then.iter().all(is_alone)) {
            // Ignore refusals: these transactions only serve to fill the directory with data.
            let _ = member.submit(txn);
        }

        let mut out = Effects::default();
        member.poll(Millis(100 * now), &mut out, &mut drop_messages).map_err(|f| f.to_string())?;
        for job in out.jobs {
            member.job_done(run_job(&mut disk.clone(), job));
        }
    }
    Ok(disk)
}

/// Mutates one file of a directory at a time. The directory must open or be refused, without a
/// panic.
fn open_mutated(seed: u64, random: &mut Random, verbose: bool) -> Result<(), String> {
    let disk = filled_directory(seed, random)?;
    let names = disk.names();
    for _ in 0..10 {
        let copy = disk.copy();
        let name = random.pick(&names);

        // Strip trailing zeros so that the mutation hits data, and sometimes put them back.
        let mut content = copy.content(name).unwrap_or_default();
        let len = content.len();
        content.truncate(content.iter().rposition(|&b| b != 0).map_or(0, |last| last + 1));
        let mut mutated = mutate(content, random);
        if random.coin() {
            mutated.resize(len.max(mutated.len()), 0);
        }
        copy.overwrite(name, mutated);

        match open(copy, random) {
            Ok(mut member) => {
                let _ = member.poll(Millis(1), &mut Effects::default(), &mut drop_messages);
                let _ = state::dump(member.machine());
            }
            Err(reason) if verbose => println!("{name}: {reason}"),
            Err(_) => {}
        }
    }
    Ok(())
}

fn drop_messages(_: MemberId, _: Lane, _: Vec<u8>) {}

fn open(disk: SimDisk, random: &mut Random) -> Result<Member<SimDisk>, OpenError> {
    Member::open(disk, config(random), Millis(0))
}

/// A single-member configuration with small log segments and frequent snapshots.
pub(crate) fn config(random: &mut Random) -> Config {
    let mut config = Config::alone(MemberId(1), "fuzzed", random.u64(), random.bytes());
    config.first_segment_bytes = 64 << 10;
    config.segment_bytes = 64 << 10;
    config.snapshot_log_bytes = 1 << 10;
    config
}
