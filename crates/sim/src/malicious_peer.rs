//! Runs three members against a malicious peer that sends them forged messages, and checks that:
//!
//! - No message stops a member.
//! - An outsider cannot cause the loss of an acknowledged write. Neither can a peer that
//!   impersonates a member, as long as it does not become leader or vote. When the attack stops,
//!   the members serve as before.
//!
//! A peer that impersonates a member can become leader and commit anything: see `member/guard.rs`
//! in `tenure-replica`.

use crate::disk::SimDisk;
use crate::fuzz::{config, mutate};
use crate::random::Random;
use crate::trace::Counts;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use tenure_machine::*;
use tenure_replica::{
    Completion, Config, Effects, Hello, Member, Millis, PeerRefusal, RefusalKind, run_job,
};

const SIZE: usize = 3;
const ROUNDS: u64 = 40;
/// How many real messages are captured, to derive forged ones from them.
const CAPTURED_MAX: usize = 200;

/// The bytes with which every encoded `PeerMessage::Raft` begins.
const RAFT_MESSAGE_PREFIX: [u8; 2] = [1, 1];
/// An encoded snapshot without its position: eight bytes of data, the voters 1, 2 and 3, and no
/// learners or pending membership change.
const FORGED_SNAPSHOT: [u8; 17] = [8, 200, 0, 0, 0, 0, 0, 0, 0, 3, 1, 2, 3, 0, 0, 0, 0];
/// An encoded snapshot whose data, members and position are all empty.
const EMPTY_SNAPSHOT: [u8; 8] = [0; 8];

/// The numbers of Raft's message types.
mod raft_type {
    pub(super) const APPEND: u64 = 3;
    const APPEND_RESPONSE: u64 = 4;
    pub(super) const SNAPSHOT: u64 = 7;
    const HEARTBEAT: u64 = 8;
    const UNREACHABLE: u64 = 10;
    const TRANSFER_LEADER: u64 = 13;
    const TIMEOUT_NOW: u64 = 14;
    const READ_INDEX: u64 = 15;
    const READ_INDEX_RESPONSE: u64 = 16;
    pub(super) const FIRST_UNDEFINED: u64 = 19;

    /// The types that disturb a cluster without casting a vote or appending an entry.
    pub(super) const DISRUPTIVE: [u64; 7] = [
        APPEND_RESPONSE,
        HEARTBEAT,
        UNREACHABLE,
        TRANSFER_LEADER,
        TIMEOUT_NOW,
        READ_INDEX,
        READ_INDEX_RESPONSE,
    ];
}

/// The identity that the malicious peer claims, and which messages it may send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Attacker {
    Outsider,
    /// Impersonates a member and disrupts the cluster, but does not become leader or vote.
    Member,
    /// Impersonates a member and sends arbitrary messages.
    Unrestricted,
}

#[derive(Default)]
struct Group {
    members: Vec<Member<SimDisk>>,
    disks: Vec<SimDisk>,
    now: u64,
    /// The most recent real messages between the members.
    captured: VecDeque<Vec<u8>>,
    open: BTreeMap<(usize, Ticket), Key>,
    acknowledged: BTreeSet<Key>,
    written: u64,
}

/// Runs one seed: sends forged messages to a three-member cluster.
pub fn run(seed: u64, verbose: bool) -> Result<Counts, String> {
    let mut random = Random::new(seed);
    let attacker =
        [Attacker::Outsider, Attacker::Member, Attacker::Unrestricted][(seed % 3) as usize];
    let mut group = Group::new(&mut random)?;
    group.check_serves()?;

    // The attacker has the credentials of at most one member.
    let impersonated = random.index(SIZE);
    let mut counts = Counts::default();
    for _ in 0..ROUNDS {
        let at = random.index(SIZE);
        group.write(at);
        for _ in 0..random.between(1, 8) {
            counts.add("false messages", 1);
            group.send_forged(attacker, impersonated, &mut random, verbose)?;
        }
        for _ in 0..random.between(1, 20) {
            group.step()?;
        }
    }

    // An unrestricted attacker can commit anything, so the members only have to stay up.
    if attacker != Attacker::Unrestricted {
        group.check_serves().map_err(|reason| format!("after false messages: {reason}"))?;
        group.check_agreement()?;
    }
    counts.add("writes beside false messages", group.acknowledged.len() as u64);
    Ok(counts)
}

impl Group {
    fn new(random: &mut Random) -> Result<Self, String> {
        let peers: Vec<_> = (1..=SIZE as u64)
            .map(|id| (MemberId(id), format!("n{id}"), format!("n{id}:1")))
            .collect();
        let mut members = Vec::new();
        let mut disks = Vec::new();
        for (id, name, _) in &peers {
            let disk = SimDisk::new(random.fork());
            let config = Config {
                member: *id,
                name: name.clone(),
                peers: peers.clone(),
                snapshot_log_bytes: 16 << 10,
                ..config(random)
            };
            members.push(Member::open(disk.clone(), config, Millis(0)).map_err(|e| e.to_string())?);
            disks.push(disk);
        }
        Ok(Self { members, disks, ..Self::default() })
    }

    /// Lets ten milliseconds pass. Closed connections are opened again.
    fn step(&mut self) -> Result<(), String> {
        self.now += 10;
        for at in 0..SIZE {
            for to in (0..SIZE).filter(|to| *to != at) {
                let hello = self.members[at].hello(0);
                // Ignore refusals: the attacker may be impersonating this member, which is then
                // refused until the attack ends.
                let _ = self.members[to].handle_hello(&hello, 0);
            }
        }

        for _ in 0..3 {
            for (from, to, bytes) in self.poll_members()? {
                self.deliver(from, to, bytes);
            }
        }
        Ok(())
    }

    /// Polls every member, runs its jobs, and records the writes that it acknowledges. Returns the
    /// messages to deliver, each with its sender and receiver.
    fn poll_members(&mut self) -> Result<Vec<(usize, MemberId, Vec<u8>)>, String> {
        let mut messages = Vec::new();
        for at in 0..SIZE {
            let mut out = Effects::default();
            let member = &mut self.members[at];
            member.set_wall(WallTime(1_700_000_000_000 + self.now));
            member
                .poll(Millis(self.now), &mut out, &mut |to, _, bytes| {
                    messages.push((at, to, bytes))
                })
                .map_err(|fault| format!("n{} stops: {fault}", at + 1))?;
            // The next step reconnects members that were disconnected.
            let _ = member.take_invalid_senders();

            for job in out.jobs.drain(..) {
                member.job_done(run_job(&mut self.disks[at], job));
            }
            for (ticket, completion) in out.completions {
                let Some(key) = self.open.remove(&(at, ticket)) else { continue };
                if matches!(completion, Completion::Done(Reply { result: Ok(_), .. })) {
                    self.acknowledged.insert(key);
                }
            }
        }
        Ok(messages)
    }

    /// Delivers a real message, and captures it for the attacker.
    fn deliver(&mut self, from: usize, to: MemberId, bytes: Vec<u8>) {
        let position = usize::try_from(to.0).ok().and_then(|id| id.checked_sub(1));
        let Some(member) = position.and_then(|position| self.members.get_mut(position)) else {
            return;
        };
        member.receive(MemberId(from as u64 + 1), &bytes);

        self.captured.push_back(bytes);
        if self.captured.len() > CAPTURED_MAX {
            self.captured.pop_front();
        }
    }

    fn write(&mut self, at: usize) {
        self.written += 1;
        let key =
            Key::new(Space::Keys, NamespaceId::DEFAULT, format!("k{}", self.written).as_bytes());
        let put = Put {
            key: key.clone(),
            value: vec![7; 300].into(),
            session: SessionId(0),
            prev: false,
            keep_value: false,
            keep_session: false,
        };
        // The write may be refused during an election, which is acceptable.
        if let Ok(ticket) = self.members[at].submit(Txn::of(Op::Put(put))) {
            self.open.insert((at, ticket), key);
        }
    }

    /// Checks that a write at each member is acknowledged within half a minute.
    fn check_serves(&mut self) -> Result<(), String> {
        for at in 0..SIZE {
            let until = self.now + 30_000;
            let before = self.acknowledged.len();
            while self.acknowledged.len() == before {
                if self.now >= until {
                    let status: Vec<_> = self.members.iter().map(Member::status).collect();
                    return Err(format!("a write at n{} is not acknowledged: {status:?}", at + 1));
                }
                if self.open.keys().all(|(node, _)| *node != at) {
                    self.write(at);
                }
                self.step()?;
            }
        }
        Ok(())
    }

    fn check_agreement(&mut self) -> Result<(), String> {
        let until = self.now + 30_000;
        let sum =
            |member: &Member<SimDisk>| (member.machine().position(), member.machine().checksum());
        while self.members.iter().any(|member| sum(member) != sum(&self.members[0])) {
            if self.now >= until {
                return Err("the members do not come to agree".to_owned());
            }
            self.step()?;
        }
        match self.acknowledged.iter().find(|key| self.members[0].machine().get(key).is_none()) {
            Some(key) => Err(format!("{key:?} was acknowledged and is lost")),
            None => Ok(()),
        }
    }

    /// Sends one forged message to any member but the impersonated one.
    fn send_forged(
        &mut self,
        attacker: Attacker,
        impersonated: usize,
        random: &mut Random,
        verbose: bool,
    ) -> Result<(), String> {
        let to = (impersonated + 1 + random.index(SIZE - 1)) % SIZE;
        let from = match attacker {
            Attacker::Outsider => {
                // An outsider first introduces itself, under an id that no member has.
                let from = MemberId(*random.pick(&[0, 9, 666, 667, u64::MAX]));
                self.send_hello_as(to, from, random);
                from
            }
            Attacker::Member | Attacker::Unrestricted => MemberId(impersonated as u64 + 1),
        };

        let refusal =
            PeerRefusal { kind: RefusalKind::Fatal, reason: "refused by the attacker".to_owned() };
        let bytes = match random.below(8) {
            0 => {
                // Occasionally, pretend that the sender has refused this member's `Hello`.
                self.members[to].handle_refusal(from, &refusal);
                return Ok(());
            }
            1 if attacker != Attacker::Member => {
                // Replay a real message with a few bytes changed. It could be a vote or an append,
                // which `Attacker::Member` must not send.
                let captured = self.captured.get(random.index(self.captured.len().max(1)));
                captured.map(|bytes| mutate(bytes.clone(), random)).unwrap_or_default()
            }
            2 => {
                // Forge a peer message other than Raft's (tag 1), with fields that may or may not
                // be valid.
                let mut bytes = vec![random.between(2, 12) as u8];
                for _ in 0..random.below(6) {
                    put_varint(&mut bytes, self.boundary_value(to, random));
                }
                bytes
            }
            // Most forgeries are Raft messages.
            _ => self.forge_raft_message(attacker, from, to, random),
        };

        if verbose {
            println!("{} ms: {from:?} to n{}: {bytes:?}", self.now, to + 1);
        }
        self.members[to].receive(from, &bytes);
        Ok(())
    }

    fn send_hello_as(&mut self, to: usize, from: MemberId, random: &mut Random) {
        let own = self.members[to].hello(0);
        let hello = Hello {
            member: from,
            name: "evil".to_owned(),
            boot: random.below(3),
            storage: random.bytes(),
            last_term: u64::MAX,
            last_index: u64::MAX,
            boots: u64::MAX,
            addresses: vec!["n1:1".to_owned(), "evil:1".to_owned()],
            found_at: "evil:1".to_owned(),
            ..own
        };
        let _ = self.members[to].handle_hello(&hello, 0);
    }

    /// A number equal or close to a value that matters to the member, such as its term or commit
    /// index.
    fn boundary_value(&self, to: usize, random: &mut Random) -> u64 {
        let status = self.members[to].status();
        let near = *random.pick(&[
            0,
            status.term,
            status.committed,
            status.last_index,
            status.first_index,
            1 << 40,
            u64::MAX,
        ]);
        match random.below(4) {
            0 => near.wrapping_add(1),
            1 => near.saturating_sub(1),
            _ => near,
        }
    }

    /// Builds a forged Raft message field by field, in the encoding of `raft-proto`.
    ///
    /// `Attacker::Member` may only disrupt: nothing that it sends may count as a vote or commit an
    /// entry. Other attackers may send anything.
    fn forge_raft_message(
        &self,
        attacker: Attacker,
        from: MemberId,
        to: usize,
        random: &mut Random,
    ) -> Vec<u8> {
        let status = self.members[to].status();
        let may_send_anything = attacker != Attacker::Member;

        let kind = if may_send_anything {
            random.between(0, raft_type::FIRST_UNDEFINED)
        } else {
            *random.pick(&raft_type::DISRUPTIVE)
        };
        let term = match random.below(6) {
            // Terms at a boundary, somewhat ahead, or absurdly far ahead.
            0 => self.boundary_value(to, random),
            1 => status.term + random.below(3_000),
            2 => 1_700_000_000_000,
            // Half have the receiver's term, so that the message is not simply ignored.
            _ => status.term,
        };

        // The header: type, receiver, sender, term, and the position that the entries follow.
        let log_term = self.boundary_value(to, random).min(term);
        let previous_index = self.boundary_value(to, random);
        let mut bytes = RAFT_MESSAGE_PREFIX.to_vec();
        for field in [kind, to as u64 + 1, from.0, term, log_term, previous_index] {
            put_varint(&mut bytes, field);
        }

        // The log entries, whose indexes may have gaps. Their data and context have length 0.
        let entries =
            if may_send_anything && kind == raft_type::APPEND { random.below(3) } else { 0 };
        put_varint(&mut bytes, entries);
        for n in 0..entries {
            let index = if random.coin() {
                previous_index.wrapping_add(n + 1)
            } else {
                self.boundary_value(to, random)
            };
            let entry_type = random.below(3);
            for field in [entry_type, term, index, 0, 0] {
                put_varint(&mut bytes, field);
            }
        }

        // A commit index is harmless if the receiver has already reached it, or lacks that entry.
        let commit =
            if may_send_anything || random.coin() { self.boundary_value(to, random) } else { 0 };
        let is_harmless = commit <= status.committed || commit > status.last_index;
        put_varint(&mut bytes, if may_send_anything || is_harmless { commit } else { 0 });
        let commit_term = 0;
        put_varint(&mut bytes, commit_term);

        // The snapshot and its position in the log. Other message types carry an empty one.
        if kind == raft_type::SNAPSHOT {
            bytes.extend(FORGED_SNAPSHOT);
            put_varint(&mut bytes, self.boundary_value(to, random));
            put_varint(&mut bytes, status.term);
        } else {
            bytes.extend(EMPTY_SNAPSHOT);
        }

        // One message in ten requests a snapshot. A disrupting member always rejects, because an
        // accepted append counts towards a commit.
        let request_snapshot = u64::from(random.below(10) == 9);
        let rejects = !may_send_anything || random.coin();
        let reject_hint = self.boundary_value(to, random);
        put_varint(&mut bytes, request_snapshot);
        bytes.push(u8::from(rejects));
        put_varint(&mut bytes, reject_hint);

        // The context and the two priorities stay empty.
        bytes.extend([0; 3]);
        bytes
    }
}

fn put_varint(out: &mut Vec<u8>, mut n: u64) {
    while n >= 0x80 {
        out.push(n as u8 | 0x80);
        n >>= 7;
    }
    out.push(n as u8);
}
