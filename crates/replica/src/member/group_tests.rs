use super::tests::{acquire, config, key, put, session, token_of};
use super::*;
use crate::config::Join;
use crate::disk::MemoryDisk;
use crate::effects::Effects;
use crate::fault::Fault;
use crate::free_space::REFRESH_MS;
use crate::health::ProblemKind;
use crate::job::{Job, run_job};
use crate::peer::{DataLoss, Hello, PeerRefusal, RefusalKind, RejoinRequest, RejoinResponse};
use crate::peer::{ForwardRefusal, PeerMessage};
use crate::{identity, snapshot};
use protobuf::Message as _;
use raft::eraftpb::{Entry, EntryType, Message, MessageType};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use tenure_machine::{Batch, Origin};
use tenure_machine::{LogTime, MemberRole, Op, Reply, Wait, v1};

/// One test member with its data directory and its background job worker.
struct Node {
    id: MemberId,
    /// The member's real address, which may differ from the membership table and the flags.
    at: String,
    config: Config,
    disk: MemoryDisk,
    member: Option<Member<MemoryDisk>>,
    jobs: VecDeque<Job>,
    restored: u32,
    fault: Option<String>,
}

/// A test cluster whose members exchange messages on one thread. Every pair is connected unless one
/// of the two is partitioned or down.
struct Group {
    nodes: Vec<Node>,
    cut: BTreeSet<u64>,
    /// The (sender, receiver) pairs whose messages are lost.
    lost: BTreeSet<(u64, u64)>,
    /// The (sender, receiver) pairs that can currently deliver messages.
    routes: BTreeSet<(MemberId, MemberId)>,
    now: u64,
    boot: u64,
    refusals: Vec<(MemberId, PeerRefusal)>,
    completions: BTreeMap<Ticket, Completion>,
}

impl Group {
    fn new(size: u64) -> Self {
        Self::with(size, |_| {})
    }

    fn with(size: u64, change: impl Fn(&mut Config)) -> Self {
        let peers: Vec<_> =
            (1..=size).map(|i| (MemberId(i), format!("n{i}"), format!("host{i}:1"))).collect();
        let mut group = Self {
            nodes: Vec::new(),
            cut: BTreeSet::new(),
            lost: BTreeSet::new(),
            routes: BTreeSet::new(),
            now: 0,
            boot: 100,
            refusals: Vec::new(),
            completions: BTreeMap::new(),
        };
        for i in 1..=size {
            let mut config = Config {
                member: MemberId(i),
                name: format!("n{i}"),
                peers: peers.clone(),
                random: [i as u8; 32],
                ..config(i)
            };
            change(&mut config);
            group.add(config);
        }
        group
    }

    fn add(&mut self, config: Config) {
        let id = config.member;
        self.nodes.push(Node {
            id,
            at: format!("host{id}:1", id = id.0),
            config,
            disk: MemoryDisk::new(),
            member: None,
            jobs: VecDeque::new(),
            restored: 0,
            fault: None,
        });
        self.start(id.0);
    }

    fn at(&self, id: u64) -> usize {
        self.nodes.iter().position(|n| n.id.0 == id).unwrap()
    }

    fn start(&mut self, id: u64) {
        let now = self.now;
        let at = self.at(id);
        self.boot += 1;
        let node = &mut self.nodes[at];
        node.config.boot = self.boot;
        node.member =
            Some(Member::open(node.disk.clone(), node.config.clone(), Millis(now)).unwrap());
        node.jobs.clear();
        node.fault = None;
    }

    /// Like `kill -9` and a power failure: unsynced writes are lost, and the others see the
    /// connection close.
    fn crash(&mut self, id: u64) {
        let at = self.at(id);
        let boot = self.nodes[at].config.boot;
        self.nodes[at].member = None;
        self.nodes[at].disk.crash();
        self.closed(id, boot);
    }

    fn closed(&mut self, id: u64, boot: u64) {
        for node in &mut self.nodes {
            if let Some(member) = &mut node.member {
                member.handle_disconnect(MemberId(id), boot);
            }
        }
    }

    fn member(&mut self, id: u64) -> &mut Member<MemoryDisk> {
        let at = self.at(id);
        self.nodes[at].member.as_mut().unwrap()
    }

    /// Connects each member to the peers for which it has a correct address. It can only send to
    /// those peers.
    fn connect(&mut self) {
        self.routes.clear();
        for a in 0..self.nodes.len() {
            for b in 0..self.nodes.len() {
                let from = self.nodes[a].id;
                let to = self.nodes[b].id;
                if a == b
                    || self.cut.contains(&from.0)
                    || self.cut.contains(&to.0)
                    || self.nodes[b].member.is_none()
                {
                    continue;
                }
                let Some(dialler) = &self.nodes[a].member else { continue };
                let at = &self.nodes[b].at;
                if !dialler
                    .peers()
                    .iter()
                    .any(|(id, _, addresses)| *id == to && addresses.contains(at))
                {
                    continue;
                }
                self.routes.insert((from, to));
                let known = self.nodes[b].member.as_ref().is_some_and(|m| {
                    m.links.get(from).is_some_and(|l| {
                        l.hello().boot == self.nodes[a].config.boot && l.found_at() == at
                    })
                });
                if known {
                    continue;
                }
                let hello = Hello { found_at: at.clone(), ..dialler.hello(0) };
                match self.nodes[b].member.as_mut().unwrap().handle_hello(&hello, 0) {
                    Ok(()) => {
                        let back = self.nodes[b].member.as_ref().unwrap().hello(0);
                        let _ = self.nodes[a].member.as_mut().unwrap().handle_hello(&back, 0);
                    }
                    Err(refusal) => {
                        self.nodes[a].member.as_mut().unwrap().handle_refusal(to, &refusal);
                        self.refusals.push((from, refusal));
                    }
                }
            }
        }
    }

    /// Lets ten milliseconds pass, and delivers the messages sent in them.
    fn step(&mut self) {
        self.now += 10;
        self.connect();
        for _ in 0..4 {
            let mut mail = Vec::new();
            for node in &mut self.nodes {
                let Some(member) = &mut node.member else { continue };
                let mut out = Effects::default();
                let id = node.id;
                let polled = member.poll(Millis(self.now), &mut out, &mut |to, _, bytes| {
                    mail.push((id, to, bytes))
                });
                if let Err(fault) = polled {
                    node.fault = Some(fault.to_string());
                    node.member = None;
                    continue;
                }
                self.completions.extend(out.completions);
                node.restored += u32::from(out.restored);
                node.jobs.extend(out.jobs);
                while let Some(job) = node.jobs.pop_front() {
                    let done = run_job(&mut node.disk, job);
                    member.job_done(done);
                }
            }
            mail.retain(|(from, to, _)| !self.lost.contains(&(from.0, to.0)));
            for (from, to, bytes) in mail {
                let is_cut = self.cut.contains(&from.0)
                    || self.cut.contains(&to.0)
                    || !self.routes.contains(&(from, to));
                let Some(node) = self.nodes.iter_mut().find(|n| n.id == to).filter(|_| !is_cut)
                else {
                    continue;
                };
                if let Some(member) = &mut node.member {
                    member.receive(from, &bytes);
                }
            }
        }
    }

    fn pass(&mut self, ms: u64) {
        for _ in 0..ms / 10 {
            self.step();
        }
    }

    fn until(&mut self, condition: &str, mut done: impl FnMut(&mut Self) -> bool) {
        for _ in 0..2_000 {
            if done(self) {
                return;
            }
            self.step();
        }
        for node in &self.nodes {
            let said = node.member.as_ref().map(|m| (m.status(), m.raft.conf().clone()));
            eprintln!("{} {:?} {said:?}", node.id, node.fault);
        }
        panic!("never: {condition}");
    }

    fn leader(&mut self) -> u64 {
        for _ in 0..1_000 {
            let cut = &self.cut;
            let leads = |n: &&Node| {
                !cut.contains(&n.id.0) && n.member.as_ref().is_some_and(|m| m.is_leader())
            };
            if let Some(node) = self.nodes.iter().find(leads) {
                return node.id.0;
            }
            self.step();
        }
        panic!("no leader");
    }

    fn others(&self, id: u64) -> Vec<u64> {
        self.nodes.iter().map(|n| n.id.0).filter(|other| *other != id).collect()
    }

    fn wait_for_completion(&mut self, ticket: Ticket) -> Completion {
        for _ in 0..1_000 {
            if let Some(reply) = self.completions.remove(&ticket) {
                return reply;
            }
            self.step();
        }
        panic!("no response")
    }

    fn run(&mut self, at: u64, txn: Txn) -> Completion {
        let ticket = self.member(at).submit(txn).unwrap();
        self.wait_for_completion(ticket)
    }

    fn done(&mut self, at: u64, txn: Txn) -> Reply {
        match self.run(at, txn) {
            Completion::Done(reply) => reply,
            other => panic!("{other:?}"),
        }
    }

    fn value(&mut self, at: u64, name: &str) -> bool {
        let ticket = self.member(at).read().unwrap();
        assert_eq!(self.wait_for_completion(ticket), Completion::ReadReady);
        self.member(at).machine().get(&key(name)).is_some()
    }

    fn agree(&mut self) {
        self.until("all are equal", |g| {
            let sums: Vec<_> = g
                .nodes
                .iter()
                .filter_map(|n| n.member.as_ref())
                .map(|m| (m.machine().position(), m.machine().checksum(), m.machine().revision()))
                .collect();
            sums.iter().all(|s| *s == sums[0])
        });
    }

    fn is_registered(&mut self, size: usize) -> bool {
        let leader = self.leader();
        self.member(leader).machine().members().filter(|r| r.has_registered()).count() == size
    }
}

/// Configures small files, so that the log is soon compacted and lagging members need snapshots.
fn small_files(config: &mut Config) {
    config.first_segment_bytes = 64 << 10;
    config.segment_bytes = 64 << 10;
    config.snapshot_log_bytes = 64 << 10;
}

fn join(id: u64, secret: u8, peers: &[u64]) -> Config {
    let peers =
        peers.iter().map(|i| (MemberId(*i), format!("n{i}"), format!("host{i}:1"))).collect();
    Config {
        member: MemberId(id),
        name: format!("n{id}"),
        peers: vec![(MemberId(id), format!("n{id}"), format!("host{id}:1"))],
        join: Some(Join { cluster: 0, secret: [secret; 16], peers }),
        random: [id as u8; 32],
        ..config(id)
    }
}

fn member_add(id: u64, secret: u8, replaces: Option<u64>) -> Txn {
    Txn::of(Op::MemberAdd {
        id: MemberId(id),
        name: format!("n{id}").into(),
        peer: format!("host{id}:1").into(),
        role: MemberRole::Voter,
        replaces: replaces.map(MemberId),
        join: join_digest(&[secret; 16]),
    })
}

#[test]
fn any_member_takes_requests() {
    let mut group = Group::new(3);
    let first = group.leader();
    group.until("three are registered", |g| g.is_registered(3));
    let follower = group.others(first)[0];
    assert!(group.done(follower, put("a", b"1")).result.is_ok());
    assert!(group.value(follower, "a") && group.value(first, "a"));
    // A caller waits for a lock at a follower, and gets it when the other session releases it.
    group.done(follower, Txn::of(Op::SessionCreate(session(1, 60_000))));
    group.done(follower, Txn::of(Op::SessionCreate(session(2, 60_000))));
    let reply = group.done(follower, acquire(1, Wait::None)).result.unwrap();
    let token = token_of(&reply.results[0]).expect("it is granted");
    let waits = group.member(follower).submit(acquire(2, Wait::Forever)).unwrap();
    group.pass(8_000);
    assert!(!group.completions.contains_key(&waits), "a wait that is in the log is never given up");
    let release =
        v1::LockReleaseRequest { name: "l".into(), session: 1, token, ..Default::default() }.into();
    group.done(first, Txn::of(release));
    assert!(matches!(
        group.wait_for_completion(waits),
        Completion::Done(Reply { result: Ok(_), .. })
    ));
    // Renewals at a follower keep a session alive.
    group.done(first, Txn::of(Op::SessionCreate(session(9, 2_000))));
    for _ in 0..10 {
        let ticket = group.member(follower).renew(SessionId(9), 0);
        assert!(matches!(group.wait_for_completion(ticket), Completion::Renewed(Ok(_))));
        group.pass(500);
    }
    // A TTL query, which only the leader can serve, does not keep the session alive.
    for _ in 0..2 {
        let ticket = group.member(follower).renew(SessionId(9), TTL_QUERY);
        let Completion::Renewed(Ok(renewal)) = group.wait_for_completion(ticket) else {
            panic!("it lives")
        };
        assert!((500..1_600).contains(&renewal.ttl_ms), "{renewal:?}");
        group.pass(300);
    }
    group.pass(2_400);
    let ticket = group.member(follower).renew(SessionId(9), 0);
    assert!(matches!(
        group.wait_for_completion(ticket),
        Completion::Renewed(Err(Rejection::SessionExpired { .. }))
    ));
    group.agree();
}

#[test]
fn planned_transfers_do_not_renew_a_dead_session_and_spare_a_live_one() {
    let mut group = Group::new(3);
    let first = group.leader();
    group.until("three are registered", |g| g.is_registered(3));
    let (dead, live) = (SessionId(1), SessionId(2));
    for id in [dead, live] {
        let create = tenure_machine::SessionCreate {
            api: tenure_machine::SessionApi::Native,
            ..session(id.0, 6_000)
        };
        group.done(first, Txn::of(Op::SessionCreate(create)));
    }

    for round in 0..5 {
        group.pass(1_500);
        let old = group.leader();
        assert!(round >= 3 || group.member(old).machine().session(dead).is_some(), "too early");

        let new = group.member(old).transfer_leadership(None).unwrap().0;
        group.until("the other leads", |g| g.member(new).is_leader());
        let ticket = group.member(new).renew(live, 0);
        assert!(matches!(group.wait_for_completion(ticket), Completion::Renewed(Ok(_))));
    }

    let leader = group.leader();
    assert!(group.member(leader).machine().session(dead).is_none());
}

#[test]
fn without_a_majority_requests_fail_within_an_election_timeout() {
    let mut group = Group::new(3);
    let first = group.leader();
    group.until("three are registered", |g| g.is_registered(3));
    let follower = group.others(first)[0];
    group.cut = group.others(follower).into_iter().collect();
    group.cut.insert(follower);
    let mut asked = Vec::new();
    for at in [first, follower] {
        let write = group.member(at).submit(put("lost", b"v")).unwrap();
        let read = group.member(at).read().unwrap();
        let renewal = group.member(at).renew(SessionId(1), 0);
        asked.push((at, write, read, renewal));
    }
    group.pass(1_110);
    for (at, write, read, renewal) in asked {
        assert_eq!(
            group.completions.remove(&write),
            Some(Completion::Unknown),
            "it was in progress at {at}"
        );
        assert_eq!(
            group.completions.remove(&read),
            Some(Completion::Refused(AdmissionError::NoQuorum))
        );
        assert_eq!(
            group.completions.remove(&renewal),
            Some(Completion::Refused(AdmissionError::NoQuorum))
        );
    }
    group.pass(2_500);
    for at in [first, follower] {
        assert_eq!(
            group.member(at).submit(put("no", b"v")),
            Err(AdmissionError::NoQuorum),
            "later ones are refused at once"
        );
        assert!(group.member(at).read().is_err());
    }
    group.cut.clear();
    let leader = group.leader();
    assert!(group.done(leader, put("b", b"v")).result.is_ok());
    assert!(!group.value(leader, "no"));
    group.agree();
}

#[test]
fn forwarded_requests_count_against_the_limits_until_applied() {
    let mut group = Group::with(3, |c| c.max_queued_bytes = 1_000_000);
    let leader = group.leader();
    group.until("three are registered", |g| g.is_registered(3));
    let follower = group.others(leader)[0];
    group.cut.insert(leader);
    let now = Millis(group.now);
    let mut taken = 0;
    for _ in 0..20 {
        taken += u32::from(group.member(follower).submit(put("k", &[7; 100_000])).is_ok());
        group.member(follower).poll(now, &mut Effects::default(), &mut |_, _, _| {}).unwrap();
    }
    assert_eq!(taken, 9);
    group.cut.clear();
    group.until("they have completed", |g| g.member(follower).status().waiting == 0);
    assert_eq!(group.member(follower).requests.load(), (0, 0));
}

/// A leader is re-elected, and its proposals from the earlier term have higher log indexes than its
/// new ones. It must not confuse them.
#[test]
fn a_reelected_leader_does_not_mistake_new_proposals_for_old_ones() {
    let mut group = Group::new(3);
    let first = group.leader();
    group.until("three are registered", |g| g.is_registered(3));
    group.done(first, Txn::of(Op::SessionCreate(session(1, 60_000))));
    group.done(first, Txn::of(Op::SessionCreate(session(2, 60_000))));
    group.done(first, acquire(1, Wait::None));
    group.cut.insert(first);
    for i in 0..30 {
        group.member(first).submit(put(&format!("lost{i}"), b"v")).unwrap();
        let now = Millis(group.now);
        group.member(first).poll(now, &mut Effects::default(), &mut |_, _, _| {}).unwrap();
    }
    group.pass(1_500);
    let second = group.leader();
    group.cut.clear();
    group.agree();
    group.member(second).transfer_leadership(Some(MemberId(first))).unwrap();
    group.until("it leads again", |g| g.member(first).is_leader());
    let waits = group.member(first).submit(acquire(2, Wait::Forever)).unwrap();
    for i in 0..40 {
        group.done(first, put(&format!("k{i}"), b"v"));
    }
    assert_eq!(group.completions.get(&waits), None, "it waits in the state");
}

/// A follower replies in time even if its leader has lost the majority but is still sending
/// heartbeats.
#[test]
fn a_follower_of_a_leader_without_a_majority_replies_in_time() {
    let mut group = Group::new(5);
    let first = group.leader();
    group.until("five are registered", |g| g.is_registered(5));
    let others = group.others(first);
    let follower = others[0];
    group.cut = others[1..].iter().copied().collect();
    let read = group.member(follower).read().unwrap();
    let renewal = group.member(follower).renew(SessionId(1), 0);
    group.pass(1_300);
    assert_eq!(
        group.completions.remove(&read),
        Some(Completion::Refused(AdmissionError::NoQuorum))
    );
    assert_eq!(
        group.completions.remove(&renewal),
        Some(Completion::Refused(AdmissionError::NoQuorum))
    );
}

#[test]
fn a_killed_leader_is_replaced_at_once_but_a_flapping_link_changes_nothing() {
    let mut group = Group::new(3);
    let first = group.leader();
    group.until("three are registered", |g| g.is_registered(3));
    let term = group.member(first).status().term;
    let follower = group.others(first)[0];
    for _ in 0..20 {
        let boot = group.nodes[group.at(first)].config.boot;
        group.member(follower).handle_disconnect(MemberId(first), boot);
        group.pass(50);
    }
    assert_eq!((group.leader(), group.member(first).status().term), (first, term));

    let began = group.now;
    group.crash(first);
    let second = group.leader();
    assert!(group.now - began <= 150, "{} ms", group.now - began);
    assert!(group.done(second, put("a", b"v")).result.is_ok());
    group.start(first);
    group.agree();
    assert!(group.value(first, "a"));
}

#[test]
fn a_leadership_transfer_loses_nothing() {
    let mut group = Group::new(3);
    let first = group.leader();
    group.until("three are registered", |g| g.is_registered(3));
    let mut tickets = Vec::new();
    let to = group.member(first).transfer_leadership(None).unwrap();
    for (i, at) in [1, 2, 3, 1, 2, 3].into_iter().enumerate() {
        tickets.push(group.member(at).submit(put(&format!("k{i}"), b"v")).unwrap());
    }
    let began = group.now;
    for ticket in tickets {
        assert!(matches!(group.wait_for_completion(ticket), Completion::Done(_)));
    }
    assert!(group.now - began <= 60, "{} ms", group.now - began);
    assert_eq!(group.leader(), to.0);
}

#[test]
fn the_leader_chooses_its_successor_when_a_follower_names_none() {
    let mut group = Group::new(3);
    let first = group.leader();
    group.until("three are registered", |g| g.is_registered(3));
    group.agree();
    // Among voters with equal logs, the leader chooses the highest id.
    let others = group.others(first);
    let asked = others[0].min(others[1]);
    let best = others[0].max(others[1]);
    group.member(asked).request_leadership_transfer(None).unwrap();
    group.until("another member leads", |g| others.iter().any(|id| g.member(*id).is_leader()));
    assert_eq!(group.leader(), best);
}

#[test]
fn the_receives_of_a_lost_member_get_no_jobs() {
    use tenure_machine::v1;
    for (loses_leader, is_frozen) in [(false, false), (false, true), (true, false), (true, true)] {
        let mut group = Group::new(3);
        let leader = group.leader();
        group.until("three are registered", |g| g.is_registered(3));
        let others = group.others(leader);
        let lost = if loses_leader { leader } else { others[0] };
        let healthy = others[1];
        for (at, queue) in [(lost, "q"), (healthy, "other")] {
            let receive = v1::ReceiveRequest {
                queues: vec![queue.into()],
                wait_ms: 20_000,
                ..Default::default()
            };
            group.member(at).submit(Txn::of(Op::from(receive))).unwrap();
        }
        group.pass(6_000);
        assert_eq!(group.member(healthy).machine().members_with_receives().len(), 2);
        if is_frozen {
            group.cut.insert(lost);
        } else {
            group.crash(lost);
        }
        group.pass(if is_frozen { 5_500 } else { 200 });
        let enqueue = v1::EnqueueRequest {
            queue: "q".into(),
            jobs: vec![v1::NewJob::default()],
            ..Default::default()
        };
        group.done(healthy, Txn::of(Op::from(enqueue)));
        let machine = group.member(healthy).machine();
        assert_eq!(
            machine.job_counts().states,
            [0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0],
            "the job is still ready"
        );
        assert_eq!(machine.members_with_receives().len(), usize::from(!loses_leader));
    }
}

#[test]
fn a_frozen_voter_is_not_chosen_as_successor() {
    let mut group = Group::new(3);
    let first = group.leader();
    group.until("three are registered", |g| g.is_registered(3));
    group.agree();
    let others = group.others(first);
    let running = others[0].min(others[1]);
    let frozen = others[0].max(others[1]);
    group.cut.insert(frozen);
    group.pass(300);
    assert_eq!(group.member(first).transfer_leadership(None), Ok(MemberId(running)));
}

/// A stopping member calls `transfer_leadership`, and may have lost the lead just before.
#[test]
fn a_former_leader_does_not_ask_for_the_lead_back() {
    let mut group = Group::new(3);
    let first = group.leader();
    group.until("three are registered", |g| g.is_registered(3));
    let second = group.member(first).transfer_leadership(None).unwrap();
    group.until("it follows", |g| g.member(first).leader().0 == Some(second));
    let before = group.member(first).leader();
    assert_eq!(group.member(first).transfer_leadership(None), Err(AdmissionError::NoQuorum));
    group.pass(1_000);
    assert_eq!(group.member(first).leader(), before);
}

#[test]
fn a_cluster_grows_to_three_and_replaces_a_dead_member() {
    let mut group = Group::new(1);
    group.leader();
    for i in 0..50 {
        group.done(1, put(&format!("k{i}"), &[7; 1000]));
    }
    for id in [2, 3] {
        group.done(1, member_add(id, id as u8, None));
        group.add(join(id, id as u8, &[1]));
        group.until("it votes", |g| g.member(1).status().voters.contains(&MemberId(id)));
        let at = group.at(id);
        assert_eq!(group.nodes[at].restored, 1, "a member that joins begins with a snapshot");
    }
    group.agree();
    assert!(group.value(3, "k49"));
    group.crash(1);
    let leader = group.leader();
    group.done(leader, put("after", b"v"));

    // The dead member is removed in the same change that adds the new one.
    group.done(leader, member_add(4, 4, Some(1)));
    group.add(join(4, 4, &[2, 3]));
    group.until("it is replaced", |g| {
        let leader = g.leader();
        let status = g.member(leader).status();
        status.voters == [MemberId(2), MemberId(3), MemberId(4)] && status.members.len() == 3
    });
    assert!(group.value(4, "after"));
    // A removed member that starts again learns why it is refused.
    group.start(1);
    group.pass(500);
    let at = group.at(1);
    let fault = group.nodes[at].fault.clone().unwrap();
    assert!(fault.contains("was removed from the cluster"), "{fault}");
    // A member that joins with a wrong secret is refused.
    group.done(leader, member_add(5, 5, None));
    group.add(join(5, 99, &[2, 3, 4]));
    group.pass(500);
    let at = group.at(5);
    assert!(group.nodes[at].fault.clone().unwrap().contains("join token"));
}

fn peer_of(group: &mut Group, id: u64) -> String {
    let leader = group.leader();
    group.member(leader).machine().member(MemberId(id)).unwrap().peer.to_string()
}

fn member_update(id: u64, peer: &str) -> Txn {
    Txn::of(Op::MemberUpdate { id: MemberId(id), peer: peer.into() })
}

#[test]
fn a_mistyped_address_costs_nothing_and_is_corrected() {
    let mut group = Group::new(1);
    group.leader();
    let mut add = member_add(2, 2, None);
    if let Op::MemberAdd { peer, .. } = &mut add.then[0] {
        *peer = "typo:1".into();
    }
    group.done(1, add);
    group.done(1, member_update(2, "second-typo:1"));
    group.add(join(2, 2, &[1]));
    group.until("it votes", |g| g.member(1).status().voters.contains(&MemberId(2)));
    group.until("its address is right", |g| peer_of(g, 2) == "host2:1");
    // A wrong address for a running member is also harmless, even for the leader.
    for id in [1, 2] {
        group.done(1, member_update(id, "typo:1"));
        group.done(1, put("k", b"v"));
        group.until("its address is right again", |g| peer_of(g, id) == format!("host{id}:1"));
    }
    group.agree();
}

#[test]
fn members_with_stale_names_keep_them_and_still_find_each_other() {
    let mut group = Group::new(3);
    let leader = group.leader();
    group.until("all are registered", |g| g.is_registered(3));
    let followers = group.others(leader);

    // The followers restart at new IP addresses, and their names still lead to the old ones.
    for &id in &followers {
        let at = group.at(id);
        group.crash(id);
        group.nodes[at].at = format!("10.0.0.{id}:1");
        group.nodes[at].config.peers[at].2 = format!("10.0.0.{id}:1");
        group.start(id);
        group.pass(10_000);
    }
    group.crash(leader);

    let leader = group.leader();
    group.done(leader, put("k", b"v"));
    for id in followers {
        assert_eq!(peer_of(&mut group, id), format!("host{id}:1"));
    }
}

#[test]
fn an_unreachable_learner_is_never_promoted() {
    let mut group = Group::new(1);
    group.leader();
    group.done(1, member_add(2, 2, None));
    group.add(join(2, 2, &[1]));
    group.until("it votes", |g| g.member(1).status().voters.contains(&MemberId(2)));
    let mut add = member_add(3, 3, None);
    if let Op::MemberAdd { role, .. } = &mut add.then[0] {
        *role = MemberRole::Learner;
    }
    group.done(1, add);
    group.add(join(3, 3, &[1, 2]));
    group.until("three are registered", |g| g.is_registered(3));
    group.agree();
    // The learner has caught up and can still send messages, but no longer receives any.
    let at = group.at(3);
    group.nodes[at].at = "elsewhere:1".to_owned();
    group.pass(2_000);
    let leader = group.leader();
    group.done(leader, Txn::of(Op::MemberPromote { id: MemberId(3) }));
    for i in 0..20 {
        let leader = group.leader();
        group.done(leader, put(&format!("k{i}"), b"v"));
        group.pass(300);
    }
    let leader = group.leader();
    assert_eq!(group.member(leader).status().voters, [MemberId(1), MemberId(2)]);
}

#[test]
fn members_that_moved_are_followed() {
    let mut group = Group::new(3);
    group.leader();
    group.until("three are registered", |g| g.is_registered(3));
    // Two machines restart and have swapped their addresses.
    for (id, at) in [(2, 3), (3, 2)] {
        group.crash(id);
        let index = group.at(id);
        group.nodes[index].at = format!("host{at}:1");
        for (of, _, address) in &mut group.nodes[index].config.peers {
            if of.0 == id {
                *address = format!("host{at}:1");
            }
        }
    }
    [2, 3].into_iter().for_each(|id| group.start(id));
    group.until("the table has the new addresses", |g| {
        peer_of(g, 2) == "host3:1" && peer_of(g, 3) == "host2:1"
    });
    let leader = group.leader();
    group.done(leader, put("k", b"v"));
    group.agree();
}

#[test]
fn two_of_three_members_start_at_the_newest_cluster_version() {
    let mut group = Group::with(3, |config| config.bootstrap_with_majority = true);
    group.crash(3);
    let leader = group.leader();
    group.until("the cluster has begun", |g| g.member(leader).machine().cluster() != 0);
    let add = v1::CounterAddRequest { name: "c".into(), delta: Some(1), ..Default::default() };
    assert!(group.done(leader, Txn::of(add.into())).result.is_ok());
    group.start(3);
    group.agree();
}

#[test]
fn a_follower_with_a_full_disk_does_not_stop_the_cluster() {
    let mut group = Group::with(3, |c| {
        small_files(c);
        c.disk_reserve_bytes = 1 << 20;
    });
    let leader = group.leader();
    group.until("three are registered", |g| g.is_registered(3));
    let full = group.others(leader)[0];
    let at = group.at(full);
    // Fill the disk completely.
    group.nodes[at].disk.set_capacity(1);
    group.pass(2 * REFRESH_MS);
    assert_eq!(
        group.member(full).submit(put("k", b"v")),
        Err(AdmissionError::NoQuorum),
        "its clients should ask another member"
    );
    for i in 0..20 {
        let leader = group.leader();
        assert!(group.done(leader, put(&format!("k{i}"), &[1; 100 << 10])).result.is_ok());
    }
    assert!(group.nodes[at].fault.is_none(), "{:?}", group.nodes[at].fault);
    group.nodes[at].disk.set_capacity(u64::MAX);
    group.agree();
}

/// Three registered members whose disks are all full.
fn group_with_full_disks() -> Group {
    let mut group = Group::with(3, |c| c.disk_reserve_bytes = 64 << 20);
    group.leader();
    group.until("three are registered", |g| g.is_registered(3));
    group.nodes.iter_mut().for_each(|node| node.disk.set_capacity(32 << 20));
    // Leadership may move to another member before that member's disk is known to be full too.
    group.pass(5 * REFRESH_MS);
    group
}

#[test]
fn full_disks_let_members_change() {
    let mut group = group_with_full_disks();
    let leader = group.leader();
    assert_eq!(group.member(leader).submit(put("k", b"v")), Err(AdmissionError::DiskFull));
    let dead = group.others(leader)[0];
    group.crash(dead);
    group.done(leader, member_add(4, 4, Some(dead)));
    let others = group.others(dead);
    group.add(join(4, 4, &others));
    group.until("it is replaced", |g| {
        let leader = g.leader();
        let voters = g.member(leader).status().voters;
        voters.contains(&MemberId(4)) && !voters.contains(&MemberId(dead))
    });
}

#[test]
fn a_new_leader_with_a_full_disk_refuses_requests_it_queued_as_a_follower() {
    let mut group = group_with_full_disks();
    let dead = group.leader();
    group.crash(dead);
    let others = group.others(dead);
    let tickets: Vec<_> =
        others.iter().map(|id| group.member(*id).submit(put("k", b"v")).unwrap()).collect();
    group.until("both have completed", |g| {
        tickets.iter().all(|ticket| g.completions.contains_key(ticket))
    });
    for ticket in &tickets {
        assert!(
            matches!(group.completions[ticket], Completion::Refused(_)),
            "{:?}",
            group.completions[ticket]
        );
    }
}

#[test]
fn a_new_leader_with_a_full_disk_refuses_requests_the_old_leader_returns() {
    let mut group = group_with_full_disks();
    let old = group.leader();
    let (new, now, mut late) = (group.others(old)[0], Millis(group.now), Vec::new());
    let ticket = group.member(new).submit(put("k", b"v")).unwrap();
    group
        .member(new)
        .poll(now, &mut Effects::default(), &mut |_, _, bytes| late.push(bytes))
        .unwrap();
    group.member(old).transfer_leadership(Some(MemberId(new))).unwrap();
    group.until("the other leads", |g| g.member(new).is_leader());
    late.iter().for_each(|bytes| group.member(old).receive(MemberId(new), bytes));
    group.until("it has completed", |g| g.completions.contains_key(&ticket));
    assert_eq!(group.completions[&ticket], Completion::Refused(AdmissionError::NoQuorum));
    assert_eq!(group.member(new).submit(put("k", b"v")), Err(AdmissionError::DiskFull));
}

#[test]
fn a_lagging_member_gets_a_snapshot_while_writes_continue() {
    let mut group = Group::with(3, small_files);
    let leader = group.leader();
    group.until("three are registered", |g| g.is_registered(3));
    let late = group.others(leader)[0];
    group.crash(late);
    for i in 0..400 {
        group.done(leader, put(&format!("k{}", i % 40), &[i as u8; 4000]));
    }
    let first = group.member(leader).status().first_index;
    assert!(first > 100, "its log begins at {first}");
    group.start(late);
    for i in 0..100 {
        group.done(leader, put(&format!("k{}", i % 40), &[i as u8; 4000]));
    }
    group.agree();
    let at = group.at(late);
    assert!(group.nodes[at].restored >= 1);
    // The member still has the snapshot's state after a crash.
    group.crash(late);
    group.start(late);
    group.agree();
}

/// Creates three members, and returns the id of a stopped member that will need a snapshot.
fn one_far_behind() -> (Group, u64) {
    let mut group = Group::with(3, small_files);
    let leader = group.leader();
    group.until("three are registered", |g| g.is_registered(3));
    let late = group.others(leader)[0];
    group.crash(late);
    for i in 0..150 {
        group.done(leader, put(&format!("k{}", i % 20), &[i as u8; 4000]));
    }
    (group, late)
}

#[test]
#[ignore = "needs time"]
fn a_crash_at_every_step_of_taking_a_snapshot_leaves_a_member_that_starts() {
    for crash_at in 0..60 {
        let (mut group, late) = one_far_behind();
        group.start(late);
        let at = group.at(late);
        for step in 0..20 {
            if step == crash_at / 3 {
                // Crash before, between and after the jobs of one poll.
                let disk = group.nodes[at].disk.copy();
                let boot = group.nodes[at].config.boot;
                group.nodes[at].member = None;
                disk.crash();
                group.nodes[at].disk = disk;
                group.closed(late, boot);
                group.start(late);
            }
            group.step();
        }
        group.agree();
    }
}

/// After a crash between the log reset and the rename of the fetched snapshot, recovery picks the
/// right file, although the directory also has an unused snapshot from another leader.
#[test]
fn the_snapshot_that_the_log_continues_from_is_found_among_others() {
    let (mut group, late) = one_far_behind();
    group.start(late);
    let at = group.at(late);
    group.until("it has a snapshot", |g| g.nodes[at].restored > 0);
    let index = group.member(late).status().first_index - 1;
    group.crash(late);
    let disk = &mut group.nodes[at].disk;
    disk.rename(&snapshot::file(index), &snapshot::fetched_file(index)).unwrap();
    disk.create(&snapshot::fetched_file(1), 8).unwrap();
    group.start(late);
    group.agree();
    assert!(
        !group.nodes[at].disk.names().iter().any(|name| snapshot::fetched_index(name).is_some())
    );
}

#[test]
fn a_directory_that_is_not_the_registered_one_is_refused() {
    let mut group = Group::new(3);
    let leader = group.leader();
    group.until("three are registered", |g| g.is_registered(3));
    let victim = group.others(leader)[0];
    let at = group.at(victim);
    let old_copy = group.nodes[at].disk.copy();
    for i in 0..20 {
        group.done(leader, put(&format!("k{i}"), b"v"));
    }
    group.pass(500);
    // Restore an old copy of the data directory. It was taken since the member's last start, but
    // lacks entries that the member acknowledged later.
    group.crash(victim);
    let newest = std::mem::replace(&mut group.nodes[at].disk, old_copy);
    group.start(victim);
    group.pass(500);
    let fault = group.nodes[at].fault.clone().unwrap();
    assert!(fault.contains("a copy was put back"), "{fault}");
    // Restart the member with a wiped data directory.
    group.nodes[at].disk = MemoryDisk::new();
    group.nodes[at].config.random = [77; 32];
    group.start(victim);
    group.pass(500);
    let fault = group.nodes[at].fault.clone().unwrap();
    assert!(fault.contains("wiped or swapped"), "{fault}");
    // With its newest data directory, the member is accepted again.
    group.nodes[at].disk = newest;
    group.start(victim);
    group.agree();
    assert!(group.nodes[at].fault.is_none());
}

#[test]
fn a_deposed_leader_neither_renews_nor_expires() {
    let mut group = Group::new(3);
    let first = group.leader();
    group.until("three are registered", |g| g.is_registered(3));
    group.done(first, Txn::of(Op::SessionCreate(session(5, 3_000))));
    group.cut.insert(first);
    let at_deposed = group.member(first).renew(SessionId(5), 0);
    group.pass(3_000);
    assert_eq!(
        group.completions.remove(&at_deposed),
        Some(Completion::Refused(AdmissionError::NoQuorum))
    );
    let second = group.leader();
    for _ in 0..8 {
        let ticket = group.member(second).renew(SessionId(5), 0);
        assert!(matches!(group.wait_for_completion(ticket), Completion::Renewed(Ok(_))));
        group.pass(1_000);
    }
    group.cut.clear();
    let ticket = group.member(second).renew(SessionId(5), 0);
    assert!(matches!(group.wait_for_completion(ticket), Completion::Renewed(Ok(_))));
    group.agree();
    assert!(
        group.member(first).machine().session(SessionId(5)).is_some(),
        "it was renewed all the time, so it must not end"
    );
}

#[test]
fn the_oldest_release_decides_the_cluster_version() {
    let mut group = Group::with(3, |c| {
        c.cluster_version = if c.member.0 == 3 { 0 } else { tenure_machine::CLUSTER_VERSION }
    });
    let leader = group.leader();
    group.until("three are registered", |g| g.is_registered(3));
    group.pass(3_000);
    assert_eq!(group.member(leader).machine().cluster_version(), 0);
    // A request that the older release cannot decode is never proposed, because the entry would
    // stop the member that runs that release.
    let add = v1::CounterAddRequest { name: "c".into(), delta: Some(1), ..Default::default() };
    let native = Txn::of(add.into());
    assert_eq!(
        group.member(leader).submit(native),
        Err(AdmissionError::NotYet { cluster_version: 1 })
    );
    group.crash(3);
    let at = group.at(3);
    group.nodes[at].config.cluster_version = tenure_machine::CLUSTER_VERSION;
    group.start(3);
    group.until("it is raised", |g| {
        let leader = g.leader();
        g.member(leader).machine().cluster_version() == tenure_machine::CLUSTER_VERSION
    });
    group.done(leader, put("a", b"v"));
    group.agree();
}

#[test]
fn a_slow_member_is_caught_up_from_the_files() {
    let mut group = Group::new(3);
    let leader = group.leader();
    group.until("three are registered", |g| g.is_registered(3));
    let slow = group.others(leader)[0];
    group.cut.insert(slow);
    for i in 0..24 {
        group.done(leader, put("big", &vec![i; 1 << 20]));
    }
    group.cut.clear();
    group.agree();
}

#[test]
fn a_member_needed_for_its_own_registration_is_counted() {
    let mut group = Group::with(3, |config| config.bootstrap_with_majority = true);
    group.crash(3);
    group.until("two are registered", |g| g.is_registered(2));
    let leader = group.leader();
    // Of the two registered members, the follower is lost permanently before member 3 has ever
    // connected.
    let other = group.others(leader).into_iter().find(|id| *id != 3).unwrap();
    group.crash(other);
    group.start(3);
    group.until("the third is registered", |g| g.is_registered(3));
    let leader = group.leader();
    assert!(group.done(leader, put("a", b"v")).result.is_ok());
}

#[test]
fn a_leader_that_was_added_meanwhile_is_accepted() {
    // Without TLS, a member accepts the unknown new leader only if a peer that it knows lists the
    // leader as a member.
    [true, false].into_iter().for_each(added_meanwhile);
}

fn added_meanwhile(peers_authenticated: bool) {
    let mut group = Group::with(3, |c| c.peers_authenticated = peers_authenticated);
    let first = group.leader();
    group.until("three are registered", |g| g.is_registered(3));
    let late = group.others(first)[0];
    group.crash(late);
    group.done(first, member_add(4, 4, None));
    group.add(join(4, 4, &[1, 2, 3]));
    group.until("it votes", |g| g.member(first).status().voters.contains(&MemberId(4)));
    assert_eq!(group.member(first).transfer_leadership(Some(MemberId(4))), Ok(MemberId(4)));
    group.until("it leads", |g| g.member(4).is_leader());
    group.start(late);
    group.agree();
    assert!(group.member(late).machine().member(MemberId(4)).is_some());
}

/// A peer that sends nothing counts as disconnected, even if its connections stay open, as those of
/// a stopped process do.
#[test]
fn a_member_that_is_silent_is_not_connected() {
    let mut group = Group::new(3);
    let leader = group.leader();
    group.until("three are registered", |g| g.is_registered(3));
    let frozen = group.others(leader)[0];
    let is_connected = |group: &mut Group| {
        let members = group.member(leader).status().members;
        members.iter().find(|peer| peer.record.id.0 == frozen).unwrap().is_connected
    };
    assert!(is_connected(&mut group));
    group.cut.insert(frozen);
    group.pass(6_000);
    assert!(group.member(leader).links.contains(MemberId(frozen)) && !is_connected(&mut group));
    group.cut.remove(&frozen);
    group.pass(2_000);
    assert!(is_connected(&mut group));
}

/// An old copy of a member's data directory is started elsewhere. The copy is refused and stops,
/// and no alarm is raised while the real member is connected.
#[test]
fn a_refused_copy_is_no_alarm_while_the_member_is_connected() {
    let mut group = Group::new(3);
    let leader = group.leader();
    group.until("three are registered", |g| g.is_registered(3));
    group.agree();
    let copied = group.others(leader)[0];
    let copy = Hello { boot: 1, last_index: 0, ..group.member(copied).hello(0) };
    let has_alarm = |group: &mut Group| {
        let alarms = group.member(leader).status().alarms;
        alarms.iter().any(|alarm| alarm.to_string().contains("a copy was put back"))
    };
    assert!(group.member(leader).handle_hello(&copy, 0).is_err());
    assert!(!has_alarm(&mut group));
    group.crash(copied);
    assert!(!has_alarm(&mut group));
    assert!(group.member(leader).handle_hello(&copy, 0).is_err());
    assert!(has_alarm(&mut group));
}

#[test]
fn a_directory_rolled_back_by_one_start_is_refused() {
    let mut group = Group::new(3);
    group.leader();
    group.until("three are registered", |g| g.is_registered(3));
    group.crash(3);
    let at = group.at(3);
    let old_copy = group.nodes[at].disk.copy();
    group.start(3);
    let hello = group.member(3).hello(0);
    group.until("this start is registered everywhere", |g| {
        (1..=3).all(|id| {
            g.member(id).machine().member(MemberId(3)).is_some_and(|r| r.boots == hello.boots)
        })
    });
    // Crash all members at once, so that none can record how far another's log reached.
    for id in [1, 2, 3] {
        group.crash(id);
    }
    group.nodes[at].disk = old_copy;
    for id in [1, 2, 3] {
        group.start(id);
    }
    // Restarting the old directory repeatedly must not make it seem newer.
    for _ in 0..4 {
        group.pass(500);
        let fault = group.nodes[at].fault.take().unwrap();
        assert!(fault.contains("a copy was put back"), "{fault}");
        group.crash(3);
        group.start(3);
    }
}

#[test]
fn the_commit_index_is_written_with_each_entry() {
    let mut group = Group::new(3);
    let leader = group.leader();
    group.until("three are registered", |g| g.is_registered(3));
    group.agree();
    let follower = group.others(leader)[0];
    let status = group.member(follower).status();
    let entry = |index| Entry { index, term: status.term, ..Entry::default() };
    let mut message =
        Message { from: leader, to: follower, term: status.term, ..Message::default() };
    message.set_msg_type(MessageType::MsgAppend);
    message.index = status.last_index;
    message.log_term = status.term;
    message.entries = vec![entry(status.last_index + 1), entry(status.last_index + 2)];
    message.commit = status.last_index + 1;
    let bytes = message.write_to_bytes().unwrap();
    let now = Millis(group.now);
    let member = group.member(follower);
    member.receive(MemberId(leader), &PeerMessage::Raft { bytes: &bytes }.encode());
    member.poll(now, &mut Effects::default(), &mut |_, _, _| {}).unwrap();
    group.crash(follower);
    group.start(follower);
    assert_eq!(group.member(follower).status().committed, status.last_index + 1);
}

#[test]
fn a_stale_read_is_never_older_than_reported() {
    for leads in [false, true] {
        let mut group = Group::new(3);
        let first = group.leader();
        group.until("three are registered", |g| g.is_registered(3));
        let alone = if leads { first } else { group.others(first)[0] };
        group.pass(5_000);
        let contact = |g: &mut Group| g.member(alone).contact_at().unwrap().0;
        assert!(contact(&mut group) + 200 >= group.now, "in contact all the while");

        let lost = group.now;
        for other in group.others(alone) {
            group.crash(other);
        }
        // The isolated member drops its leader, or steps down, and campaigns. None of that counts
        // as contact with the cluster.
        group.pass(3_000);
        assert!(contact(&mut group) <= lost, "{} of {lost}, leads: {leads}", contact(&mut group));
        assert!(contact(&mut group) + 200 >= lost, "nor is it much older");

        // A frozen process had no contact while it was frozen, although the member's clock
        // otherwise ignores that time.
        group.now += 60_000;
        group.pass(100);
        assert!(contact(&mut group) <= lost);

        // After a restart, a member has no contact with the cluster until it receives a message.
        group.crash(alone);
        group.start(alone);
        group.pass(2_000);
        assert_eq!(group.member(alone).contact_at(), None);
        let other = group.others(alone)[0];
        group.start(other);
        group.leader();
        group.pass(500);
        assert!(contact(&mut group) + 200 >= group.now);
    }
}

/// Delivers arbitrary Raft messages as if a connected member had sent them.
fn deliver(group: &mut Group, from: u64, to: u64, messages: &[Message]) -> Result<(), Fault> {
    let now = Millis(group.now);
    let member = group.member(to);
    for message in messages {
        let message = Message { from, to, ..message.clone() };
        let bytes = message.write_to_bytes().unwrap();
        member.receive(MemberId(from), &PeerMessage::Raft { bytes: &bytes }.encode());
    }
    member.poll(now, &mut Effects::default(), &mut |_, _, _| {})
}

fn message(kind: MessageType, term: u64) -> Message {
    let mut message = Message { term, ..Message::default() };
    message.set_msg_type(kind);
    message
}

/// Each message in this test once crashed a member, or left it permanently stuck.
#[test]
fn no_message_crashes_a_member() {
    use MessageType::*;
    let mut group = Group::new(3);
    let leader = group.leader();
    group.until("three are registered", |g| g.is_registered(3));
    group.agree();
    let follower = group.others(leader)[0];
    let other = group.others(leader)[1];
    let status = group.member(follower).status();
    let term = status.term;
    let last = status.last_index;
    let committed = status.committed;
    let entry = |index, term| Entry { index, term, ..Entry::default() };
    let with = |kind, change: &dyn Fn(&mut Message)| {
        let mut message = message(kind, term);
        message.index = last;
        message.log_term = term;
        change(&mut message);
        message
    };
    let unreadable = Entry { data: b"nonsense".to_vec().into(), ..entry(last + 1, term) };
    let mut change = Entry { data: b"\xffnonsense".to_vec().into(), ..entry(last + 1, term) };
    change.set_entry_type(EntryType::EntryConfChangeV2);
    let later = Batch { cluster_version: u16::MAX, ..Batch::default() };
    let later = Entry { data: later.encode().into(), ..entry(last + 1, term) };
    let back = Batch { cluster_version: 1, ..Batch::default() };
    let back = Entry { data: back.encode().into(), ..entry(last + 1, term) };
    let never = Batch { cluster_version: 1, stamp: LogTime(u64::MAX), ..Batch::default() };
    let never = Entry { data: never.encode().into(), ..entry(last + 1, term) };
    let snapshot = |voters: &[u64], index, term| {
        let mut snapshot =
            raft::eraftpb::Snapshot { data: vec![1; 8].into(), ..Default::default() };
        snapshot.metadata.index = index;
        snapshot.metadata.term = term;
        snapshot.metadata.conf_state.voters = voters.to_vec();
        snapshot
    };
    let to_follower: Vec<(u64, Message)> = vec![
        (leader, with(MsgHeartbeat, &|m| m.commit = last + 1)),
        (leader, with(MsgHeartbeat, &|m| m.commit = 1 << 40)),
        (leader, with(MsgHeartbeat, &|m| m.term = u64::MAX)),
        (leader, with(MsgHeartbeat, &|m| m.term = 1 << 60)),
        (leader, with(MsgAppend, &|m| m.term = 0)),
        (other, with(MsgHeartbeat, &|_| {})),
        (leader, with(MsgPropose, &|_| {})),
        (leader, with(MsgReadIndex, &|_| {})),
        (leader, with(MsgReadIndexResp, &|m| m.entries = vec![entry(0, 0)])),
        (leader, with(MsgTransferLeader, &|_| {})),
        (leader, with(MsgAppend, &|m| m.entries = vec![entry(last + 1, 0)])),
        (leader, with(MsgAppend, &|m| m.entries = vec![entry(last + 2, term)])),
        (leader, with(MsgAppend, &|m| m.entries = vec![entry(1, term)])),
        (leader, with(MsgAppend, &|m| m.entries = vec![entry(last + 1, term + 1)])),
        (leader, with(MsgAppend, &|m| (m.index, m.log_term, m.commit) = (1 << 50, 0, 1 << 50))),
        (leader, with(MsgAppend, &|m| m.index = u64::MAX)),
        (leader, with(MsgAppend, &|m| (m.index, m.log_term) = (committed, term - 1))),
        (leader, with(MsgAppend, &|m| m.entries = vec![unreadable.clone()])),
        (leader, with(MsgAppend, &|m| m.entries = vec![change.clone()])),
        (leader, with(MsgAppend, &|m| m.entries = vec![later.clone()])),
        (leader, with(MsgAppend, &|m| m.entries = vec![back.clone()])),
        (leader, with(MsgAppend, &|m| m.entries = vec![never.clone()])),
        (leader, with(MsgSnapshot, &|m| m.snapshot = snapshot(&[], last + 9, term))),
        (leader, with(MsgSnapshot, &|m| m.snapshot = snapshot(&[1, 2, 2, 3], last + 9, term))),
        (leader, with(MsgSnapshot, &|m| m.snapshot = snapshot(&[1, 2, 3], last + 9, term + 9))),
        (leader, with(MsgSnapshot, &|m| m.snapshot = snapshot(&[1, 2, 3], committed, term - 1))),
        (other, with(MsgRequestVote, &|m| m.priority = -1)),
    ];
    for (from, message) in to_follower {
        let before = group.member(follower).status();
        let text = format!("{message:?}");
        deliver(&mut group, from, follower, &[message])
            .unwrap_or_else(|fault| panic!("{text}: {fault}"));
        let after = group.member(follower).status();
        assert_eq!(after.refused_messages, before.refused_messages + 1, "{text}");
        assert_eq!(
            (after.term, after.last_index, after.committed),
            (term, last, committed),
            "{text}"
        );
        assert_eq!(
            group.member(follower).take_invalid_senders().into_keys().collect::<Vec<_>>(),
            [MemberId(from)]
        );
    }
    let to_leader: Vec<Message> = vec![
        with(MsgAppendResponse, &|m| m.index = last + 1),
        with(MsgAppendResponse, &|m| m.index = u64::MAX),
        with(MsgAppendResponse, &|m| (m.reject, m.reject_hint) = (true, u64::MAX)),
        with(MsgAppendResponse, &|m| (m.reject, m.request_snapshot) = (true, 1)),
        with(MsgPropose, &|_| {}),
        with(MsgReadIndex, &|_| {}),
        with(MsgTransferLeader, &|_| {}),
        with(MsgSnapshot, &|m| m.snapshot = snapshot(&[1, 2, 3], last + 9, term)),
    ];
    for message in to_leader {
        let before = group.member(leader).status();
        let text = format!("{message:?}");
        deliver(&mut group, follower, leader, &[message])
            .unwrap_or_else(|fault| panic!("{text}: {fault}"));
        let after = group.member(leader).status();
        assert_eq!(after.refused_messages, before.refused_messages + 1, "{text}");
        assert!(group.member(leader).is_leader() && after.term == term, "{text}");
    }
    // Votes arrive in one batch with entries and `MsgTimeoutNow`, before the member has requested
    // any.
    let batch = [
        with(MsgAppend, &|m| m.entries = vec![entry(last + 1, term)]),
        with(MsgTimeoutNow, &|_| {}),
        with(MsgRequestVoteResponse, &|m| m.term = term + 1),
    ];
    deliver(&mut group, leader, follower, &batch).unwrap();
    // A peer can raise the term, but cannot exhaust the range of terms.
    deliver(
        &mut group,
        other,
        follower,
        &[with(MsgHeartbeat, &|m| (m.term, m.commit) = (1 << 39, 0))],
    )
    .unwrap();
    assert_eq!(group.member(follower).status().term, 1 << 39);
    group.until("they continue", |g| {
        let leader = g.leader();
        g.member(leader).submit(put("after", b"v")).is_ok()
    });
    group.agree();
}

#[test]
fn leader_only_operations_are_not_accepted_from_peers() {
    let mut group = Group::new(3);
    let leader = group.leader();
    group.until("three are registered", |g| g.is_registered(3));
    let from = MemberId(group.others(leader)[0]);
    let boot = group.nodes[group.at(from.0)].config.boot;
    let to_boot = group.nodes[group.at(leader)].config.boot;
    let of_another = Op::MemberRegister {
        id: MemberId(leader),
        storage: [9; 16],
        boots: u64::MAX,
        peer: "evil:1".into(),
        reached_at: "".into(),
        clients: Vec::new(),
        ports: Vec::new(),
        cluster_version: 1,
        release: "".into(),
    };
    // A forged cluster version would stop every member at each start.
    let ops =
        [Op::ReclaimMemory { bytes: u64::MAX }, Op::RaiseVersion { to: u16::MAX }, of_another];
    for (count, op) in (1..).zip(ops) {
        let origin = Origin { member: from, boot, first: 1 << 40 };
        let batch =
            Batch { cluster_version: 1, origin, txns: vec![Txn::of(op)], ..Batch::default() };
        let bytes = PeerMessage::Forward { to_boot, batch: &batch.encode() }.encode();
        group.member(leader).receive(from, &bytes);
        assert_eq!(group.member(leader).status().refused_messages, count);
    }
    group.pass(500);
    assert!(group.nodes.iter().all(|node| node.fault.is_none()));
}

#[test]
fn a_refusal_does_not_stop_a_member_that_has_a_leader() {
    let mut group = Group::new(3);
    let leader = group.leader();
    group.until("three are registered", |g| g.is_registered(3));
    group.agree();
    let refusal =
        PeerRefusal { kind: RefusalKind::Fatal, reason: "refused by the test".to_owned() };
    for to in [1, 2, 3] {
        for by in [1, 2, 3, 666] {
            group.member(to).handle_refusal(MemberId(by), &refusal);
        }
    }
    group.pass(1_000);
    assert!(group.nodes.iter().all(|node| node.fault.is_none()));
    // A single refusal does not stop an isolated member, and refusals from unknown members are
    // ignored.
    let alone = group.others(leader)[0];
    let others = group.others(alone);
    group.pass(10_000);
    group.cut.insert(alone);
    group.pass(3_000);
    for by in [others[0], 666, 667] {
        group.member(alone).handle_refusal(MemberId(by), &refusal);
    }
    group.pass(500);
    assert_eq!(group.nodes[group.at(alone)].fault, None);
    group.member(alone).handle_refusal(MemberId(others[1]), &refusal);
    group.pass(100);
    let fault = group.nodes[group.at(alone)].fault.clone().unwrap();
    assert!(fault.contains("refused by the test"), "{fault}");
}

#[test]
fn an_unknown_peer_is_accepted_only_while_no_leader_is_known() {
    let mut group = Group::new(3);
    let leader = group.leader();
    group.until("three are registered", |g| g.is_registered(3));
    let own = group.member(leader).hello(0);
    let stranger = |id| Hello {
        member: MemberId(id),
        boot: 1,
        last_index: u64::MAX,
        last_term: u64::MAX,
        ..own.clone()
    };
    for id in [0, 666] {
        for to in [1, 2, 3] {
            assert!(group.member(to).handle_hello(&stranger(id), 0).is_err(), "{id} at {to}");
        }
    }
    // A member that was offline may find that all the members it knew were replaced. So it accepts
    // a limited number of unknown peers.
    let alone = group.others(leader)[0];
    group.others(alone).into_iter().for_each(|id| group.crash(id));
    group.pass(4_000);
    assert!(group.member(alone).handle_hello(&stranger(0), 0).is_err());
    group.member(alone).config.peers_authenticated = false;
    assert!(
        group.member(alone).handle_hello(&stranger(600), 0).is_err(),
        "without TLS, any process could claim that"
    );
    group.member(alone).config.peers_authenticated = true;
    let taken =
        (600..700).filter(|id| group.member(alone).handle_hello(&stranger(*id), 0).is_ok()).count();
    assert_eq!(taken, handshake::UNKNOWN_MAX);
    group
        .member(alone)
        .receive(MemberId(600), &PeerMessage::GetPiece { index: 1, offset: 0, len: 9 }.encode());
    group.member(alone).outbox.send(&mut |_, _, _| panic!("only members may fetch the state"));
}

impl Group {
    /// A cluster in which every member reports that all is well, and the id of its leader.
    fn healthy(size: u64, change: impl Fn(&mut Config)) -> (Self, u64) {
        let mut group = Self::with(size, change);
        group.until("all are registered", |g| g.is_registered(size as usize));
        group.agree();
        group.until("all are healthy", |g| {
            (1..=size).all(|id| g.member(id).health().problems.is_empty())
        });
        let leader = group.leader();
        (group, leader)
    }

    fn problems(&mut self, at: u64) -> Vec<(&'static str, String)> {
        self.member(at)
            .health()
            .problems
            .into_iter()
            .map(|problem| (problem.kind.name(), problem.member))
            .collect()
    }
}

#[test]
fn a_voter_that_responds_but_stores_no_entries_does_not_count_at_any_member() {
    let (mut group, leader) = Group::healthy(3, small_files);
    let stuck = group.others(leader)[0];
    let at = group.at(stuck);
    group.nodes[at].disk.set_capacity(0);
    group.pass(2 * REFRESH_MS);
    // The entry does not fit into the log files that the member already has.
    group.done(leader, put("large", &vec![0; 1 << 20]));
    group.done(leader, put("larger", &vec![0; 1 << 20]));
    group.pass(6_000);
    for id in 1..=3 {
        assert!(
            group.problems(id).contains(&("BEHIND", format!("n{stuck}"))),
            "{:?}",
            group.problems(id)
        );
        assert_eq!(group.member(id).health().tolerated_failures, 0);
    }
    group.nodes[at].disk.set_capacity(u64::MAX);
    group.until("it has caught up", |g| (1..=3).all(|id| g.problems(id).is_empty()));
}

#[test]
fn a_frozen_voter_does_not_count_although_its_log_is_complete() {
    let (mut group, leader) = Group::healthy(3, |_| {});
    let [frozen, other] = group.others(leader)[..] else { unreachable!() };
    group.cut.insert(frozen);
    group.pass(5_200);
    for id in [leader, other] {
        assert_eq!(group.problems(id), [("DOWN", format!("n{frozen}"))]);
    }
    assert_eq!(group.problems(frozen)[0].0, "NO_MAJORITY");
}

#[test]
fn writes_and_a_new_leader_raise_no_false_alarm() {
    let (mut group, leader) = Group::healthy(3, |_| {});
    for step in 0..800 {
        if step == 100 {
            group.member(leader).transfer_leadership(None).unwrap();
        }
        let _ = group.member(leader).submit(put("k", b"v"));
        group.step();
        for id in 1..=3 {
            let problems = group.problems(id);
            assert!(
                problems.first().is_none_or(|(kind, _)| *kind == "NO_MAJORITY"),
                "step {step}: {problems:?}"
            );
        }
    }
    assert_ne!(group.leader(), leader);
}

#[test]
fn an_alarm_of_one_member_is_a_problem_at_every_member() {
    let (mut group, leader) = Group::healthy(3, |config| config.disk_reserve_bytes = 64 << 20);
    let follower = group.others(leader)[0];
    let at = group.at(follower);
    group.nodes[at].disk.set_capacity(200 << 20);
    group.pass(3 * REFRESH_MS);
    for id in 1..=3 {
        assert_eq!(group.problems(id), [("DISK_LOW", format!("n{follower}"))]);
    }
}

#[test]
fn the_alarm_about_a_refused_stranger_ends_after_its_last_attempt() {
    let (mut group, leader) = Group::healthy(1, |_| {});
    let stranger = Hello {
        member: MemberId(9),
        cluster_token: "other".to_owned(),
        ..group.member(leader).hello(0)
    };
    assert!(group.member(leader).handle_hello(&stranger, 0).is_err());
    group.pass(50_000);
    assert_eq!(group.problems(leader)[0].0, "PEER");
    group.pass(12_000);
    assert_eq!(group.problems(leader), []);
}

// Members whose states differ.

impl Group {
    /// A group whose members have all registered, with its leader and the followers.
    fn settled(size: u64, change: impl Fn(&mut Config)) -> (Self, u64, Vec<u64>) {
        let mut group = Self::with(size, change);
        group.until("all are registered", |g| g.is_registered(size as usize));
        group.agree();
        let leader = group.leader();
        let followers = group.others(leader);
        (group, leader, followers)
    }

    /// Gives one member a key that the others lack, and commits an entry after that.
    fn corrupt(&mut self, id: u64) {
        self.member(id).corrupt(&put("wrong", &id.to_le_bytes()));
        self.done(id, put("a", b"1"));
    }

    fn fault(&self, id: u64) -> Option<&str> {
        self.nodes[self.at(id)].fault.as_deref()
    }

    fn refuses_writes(&mut self, id: u64) -> bool {
        self.member(id)
            .status()
            .alarms
            .iter()
            .any(|alarm| matches!(alarm, Alarm::StatesDiffer { .. }))
    }
}

#[test]
fn a_member_that_catches_up_does_not_collect_all_changes() {
    let (mut group, leader, followers) = Group::settled(3, |config| config.poll_work_max = 10_000);
    group.crash(followers[0]);
    for _ in 0..20 {
        group.done(leader, put("a", &[1; 2_000]));
    }
    group.done(leader, put("last", b"1"));
    group.start(followers[0]);
    group.until("it has caught up", |g| {
        g.member(followers[0]).machine().get(&key("last")).is_some()
    });
    assert!(
        group.nodes[group.at(followers[0])].restored > 0
            && group.nodes[group.at(leader)].restored == 0
    );
    assert_eq!(group.member(followers[0]).status().snapshot_index, 0);
}

#[test]
fn only_the_member_whose_state_differs_stops() {
    for is_leader in [true, false] {
        let (mut group, leader, followers) = Group::settled(3, |_| {});
        let wrong = if is_leader { leader } else { followers[0] };
        group.corrupt(wrong);
        group.until("it stops", |g| g.fault(wrong).is_some());
        let advice = format!("the state of member `n{wrong}` differs");
        assert!(group.fault(wrong).unwrap().contains(&advice), "{:?}", group.fault(wrong));
        group.crash(wrong);
        let others = group.others(wrong);
        let alarm = Alarm::Diverged { member: format!("n{wrong}"), releases: None };
        group.until("both report it", |g| {
            others.iter().all(|id| g.member(*id).status().alarms.contains(&alarm))
        });
        for id in &others {
            group.crash(*id);
            group.start(*id);
        }
        let leader = group.leader();
        group.done(leader, put("b", b"2"));
        assert!(group.value(leader, "a") && !group.value(leader, "wrong"));
        let node = &group.nodes[group.at(wrong)];
        let refusal =
            Member::open(node.disk.clone(), node.config.clone(), Millis(0)).err().unwrap();
        assert!(refusal.to_string().contains(&advice), "{refusal}");
    }
}

#[test]
fn a_member_that_is_cut_off_from_a_part_of_the_majority_is_outvoted_too() {
    let (mut group, leader, followers) = Group::settled(3, |_| {});
    let right = followers[0];
    let wrong = followers[1];
    group.lost.insert((right, wrong));
    group.corrupt(wrong);
    group.until("it stops", |g| g.fault(wrong).is_some());
    group.done(leader, put("b", b"2"));
}

#[test]
fn a_tie_refuses_writes_until_the_absent_voter_breaks_it() {
    let (mut group, leader, followers) = Group::settled(3, |_| {});
    let right = followers[0];
    let absent = followers[1];
    group.crash(absent);
    group.pass(5_000);
    assert!(!group.refuses_writes(leader), "an absent member does not disagree");
    group.corrupt(leader);
    group.until("both refuse writes", |g| g.refuses_writes(leader) && g.refuses_writes(right));
    group.pass(5_000);
    for id in [leader, right] {
        assert_eq!(group.member(id).submit(put("b", b"2")), Err(AdmissionError::StatesDiffer));
        assert!(group.value(id, "a"), "reads still work");
    }
    group.start(absent);
    group.until("the leader stops", |g| g.fault(leader).is_some() && !g.refuses_writes(right));
    let leader = group.leader();
    group.done(leader, put("b", b"2"));
}

#[test]
fn the_state_that_an_operator_keeps_survives_a_restart() {
    let (mut group, leader, followers) = Group::settled(2, |_| {});
    group.corrupt(leader);
    group.until("the tie", |g| g.refuses_writes(leader));
    group.member(leader).submit(Txn::of(Op::remove_member(MemberId(followers[0])))).unwrap();
    group.until("writes resume", |g| !g.refuses_writes(leader));
    group.crash(leader);
    group.start(leader);
    assert_eq!(group.leader(), leader);
    assert!(group.value(leader, "wrong"));
}

#[test]
fn a_disputed_state_wins_no_vote_by_a_snapshot() {
    let (mut group, leader, followers) = Group::settled(3, small_files);
    let right = followers[0];
    let behind = followers[1];
    group.crash(behind);
    for _ in 0..8 {
        group.done(leader, put("big", &[7; 40 << 10]));
    }
    group.corrupt(leader);
    let index = group.member(leader).request_snapshot();
    group.until("the wrong state is in a snapshot", |g| {
        g.member(leader).status().snapshot_index >= index
    });
    group.start(behind);
    group.pass(15_000);
    assert!(group.member(behind).status().snapshot_progress.is_some(), "it needs the snapshot");
    assert!(group.member(behind).machine().get(&key("wrong")).is_none());
    assert_eq!(group.fault(right), None);
    assert!(group.refuses_writes(leader) && group.refuses_writes(right));
}

#[test]
fn a_lagging_voter_gets_a_snapshot_that_no_majority_can_confirm() {
    let (mut group, leader, followers) = Group::settled(3, small_files);
    group.crash(followers[0]);
    for _ in 0..8 {
        group.done(leader, put("big", &[7; 40 << 10]));
    }
    group.crash(followers[1]);
    group.crash(leader);
    group.start(leader);
    group.start(followers[0]);
    group.until("it has the snapshot", |g| g.nodes[g.at(followers[0])].restored > 0);
}

#[test]
fn the_last_voter_survives_a_power_loss_right_after_the_other_has_left() {
    let (mut group, leader, followers) = Group::settled(2, |_| {});
    group.member(leader).submit(Txn::of(Op::remove_member(MemberId(followers[0])))).unwrap();
    group.until("the other has stopped", |g| g.fault(followers[0]).is_some());
    group.crash(leader);
    group.start(leader);
    assert_eq!(group.leader(), leader);
    group.done(leader, put("a", b"1"));
}

#[test]
fn the_last_member_gives_up_a_request_that_never_reached_the_former_leader() {
    let (mut group, leader, followers) = Group::settled(2, |_| {});
    let last = followers[0];
    let now = Millis(group.now);
    let lost = group.member(last).submit(put("a", b"1")).unwrap();
    group.member(last).poll(now, &mut Effects::default(), &mut |_, _, _| {}).unwrap();
    group.member(leader).submit(Txn::of(Op::remove_member(MemberId(leader)))).unwrap();
    assert_eq!(group.wait_for_completion(lost), Completion::Unknown);
    assert_eq!(group.member(last).status().voters, [MemberId(last)]);
}

#[test]
fn a_stalemate_outlasts_the_restart_of_a_voter() {
    let (mut group, leader, followers) = Group::settled(3, |_| {});
    group.crash(followers[1]);
    group.corrupt(leader);
    group.until("both refuse writes", |g| {
        g.refuses_writes(leader) && g.refuses_writes(followers[0])
    });
    group.crash(followers[0]);
    for step in 0..500 {
        if step == 50 {
            group.start(followers[0]);
        }
        group.step();
        assert!(group.member(leader).submit(put("b", b"2")).is_err(), "after {step} steps");
    }
}

/// This happens if a member is elected while it is being replaced, and its successor is removed.
#[test]
fn a_leader_that_has_left_the_configuration_but_not_the_table_transfers_leadership() {
    let (mut group, old, followers) = Group::settled(3, |_| {});
    let changes =
        vec![raft_proto::new_conf_change_single(old, raft::eraftpb::ConfChangeType::RemoveNode)];
    group
        .member(old)
        .raft
        .propose_change(raft::eraftpb::ConfChangeV2 { changes, ..Default::default() })
        .unwrap();
    group.until("another leads", |g| followers.iter().any(|id| g.member(*id).is_leader()));
    group.until("it votes again", |g| g.member(old).raft.conf().voters.len() == 3);
    group.done(old, put("k", b"v"));
}

// Record files.

fn once(n: u64) -> Txn {
    let result =
        Some(v1::IdempotencyResult { body: format!("result {n:05000}"), ..Default::default() });
    Txn::of(v1::IdempotencyOnceRequest { key: n.to_string(), result, ..Default::default() }.into())
}

impl Group {
    /// Stores the records `0..count`, four in each file.
    fn store_records(&mut self, at: u64, count: u64) {
        self.done(
            at,
            Txn::of(Op::SetLimit { limit: tenure_machine::Limit::RecordsPerFile, value: 4 }),
        );
        (0..count).for_each(|n| drop(self.done(at, once(n))));
        self.pass(200);
    }

    fn replays(&mut self, at: u64, n: u64) -> bool {
        let reply = format!("{:?}", self.done(at, once(n)));
        assert!(
            reply.contains("already_done: true") || reply.contains("ResultNotRetained"),
            "{reply}"
        );
        reply.contains(&format!("result {n:05000}"))
    }

    /// The lengths of a member's record files.
    fn record_files(&self, id: u64) -> Vec<usize> {
        let disk = &self.nodes[self.at(id)].disk;
        let names = disk.names().into_iter().filter(|name| name.starts_with("records-"));
        names.map(|name| disk.edit(&name, |bytes| bytes.len()).unwrap()).collect()
    }

    fn damage_record(&mut self, id: u64, n: u64) {
        let disk = &self.nodes[self.at(id)].disk;
        let text = format!("result {n:05000}");
        for name in disk.names().iter().filter(|name| name.starts_with("records-")) {
            disk.edit(name, |bytes| {
                bytes
                    .windows(text.len())
                    .position(|window| window == text.as_bytes())
                    .map(|at| bytes[at] ^= 1)
            });
        }
    }
}

#[test]
fn a_result_is_lost_only_when_every_voter_lacks_it() {
    let (mut group, leader, followers) = Group::settled(3, |_| {});
    group.store_records(leader, 4);
    // Without a snapshot, a restart could produce the file again from the log.
    group.member(followers[1]).request_snapshot();
    group.pass(200);
    // Every copy is damaged. Only one has record 0, and none has record 1.
    for (id, records) in [(leader, [0, 1]), (followers[0], [0, 1]), (followers[1], [1, 2])] {
        records.iter().for_each(|n| group.damage_record(id, *n));
    }
    group.crash(followers[1]);
    assert_eq!(group.run(leader, once(0)), Completion::Refused(AdmissionError::ResultUnavailable));
    assert!(group.replays(leader, 2));
    assert!(matches!(group.member(leader).status().alarms[..], [Alarm::ResultsMissing { .. }]));
    group.start(followers[1]);
    group.agree();
    for id in [leader, followers[0], followers[1]] {
        assert_eq!([0, 1, 2, 3].map(|n| group.replays(id, n)), [true, false, true, true]);
    }
}

#[test]
fn a_snapshot_is_installed_only_with_its_results() {
    let (mut group, leader, followers) = Group::settled(3, small_files);
    group.crash(followers[0]);
    group.store_records(leader, 100);
    group.start(followers[0]);
    group.until("it has the snapshot", |g| g.member(followers[0]).status().snapshot_index > 0);
    group.crash(followers[0]);
    group.start(followers[0]);
    let status = group.member(followers[0]).status();
    assert!(status.archived_records > 80 && status.alarms.is_empty(), "{status:?}");
}

#[test]
fn deleted_records_free_their_space_unless_a_backup_runs() {
    let (mut group, leader, _) = Group::settled(1, |_| {});
    group.store_records(leader, 8);
    let before = group.record_files(leader);
    let pin = group.member(leader).pin_record_files();
    for n in 0..7 {
        group.done(
            leader,
            Txn::of(
                v1::IdempotencyDeleteRequest { key: n.to_string(), ..Default::default() }.into(),
            ),
        );
    }
    assert_eq!(group.record_files(leader), before);
    drop(pin);
    group.step();
    assert!(matches!(group.record_files(leader)[..], [5_000..6_000]) && group.replays(leader, 7));
}

#[test]
fn a_full_disk_refuses_new_records_first() {
    let (mut group, leader, _) = Group::settled(1, |config| config.disk_reserve_bytes = 64 << 20);
    group.store_records(leader, 4);
    group.nodes[0].disk.set_capacity(100 << 20);
    group.pass(2 * REFRESH_MS);
    assert_eq!(group.member(leader).submit(once(9)), Err(AdmissionError::DiskFullForRecords));
    assert!(group.replays(leader, 0) && group.done(leader, put("a", b"1")).result.is_ok());
    assert!(
        group
            .member(leader)
            .health()
            .summary
            .starts_with("DEGRADED: no disk space for new records")
    );
}

impl Group {
    fn has_problem(&mut self, id: u64, kind: ProblemKind) -> bool {
        self.member(id).health().problems.iter().any(|problem| problem.kind == kind)
    }

    fn set_capacity(&mut self, id: u64, bytes: u64) {
        self.nodes[self.at(id)].disk.set_capacity(bytes);
        self.pass(2 * REFRESH_MS);
    }
}

#[test]
fn new_records_need_space_on_a_majority_and_take_none_from_a_short_disk() {
    let (mut group, short, others) =
        Group::settled(3, |config| config.disk_reserve_bytes = 64 << 20);
    group.store_records(short, 4);
    group.set_capacity(short, 100 << 20);
    assert_ne!(group.leader(), short);
    (4..8).for_each(|n| drop(group.done(short, once(n))));
    group.pass(HOLD_AND_MORE_MS);
    assert_eq!([short, others[0], others[1]].map(|id| group.record_files(id).len()), [1, 2, 2]);
    assert!(group.replays(short, 5) && !group.has_problem(short, ProblemKind::ResultsMissing));
    assert_eq!(group.record_files(short).len(), 1, "the replay has stored nothing");

    group.set_capacity(others[0], 100 << 20);
    let leader = group.leader();
    assert_eq!(group.member(leader).submit(once(9)), Err(AdmissionError::DiskFullForRecords));
    assert!(group.done(others[1], put("a", b"1")).result.is_ok());
    group.set_capacity(short, u64::MAX);
    group.until("it has fetched the file", |g| g.record_files(short).len() == 2);
    assert!(group.done(others[1], once(9)).result.is_ok());
    assert_eq!(group.member(short).status().repaired_files, 0);
}

/// Longer than a member without space keeps a new record file in memory.
const HOLD_AND_MORE_MS: u64 = 7_000;

#[test]
fn a_short_disk_keeps_a_record_file_that_no_majority_has() {
    let (mut group, leader, followers) =
        Group::settled(3, |config| config.disk_reserve_bytes = 64 << 20);
    group.store_records(leader, 4);
    group.set_capacity(followers[0], 100 << 20);
    (4..7).for_each(|n| drop(group.done(leader, once(n))));
    // The other follower reports space, but never gets the last record.
    group.lost.insert((leader, followers[1]));
    group.done(leader, once(7));
    group.pass(HOLD_AND_MORE_MS);
    assert_eq!(group.record_files(followers[0]).len(), 2);
}

#[test]
fn a_replay_works_on_a_full_disk() {
    let (mut group, leader, _) = Group::settled(1, |config| config.disk_reserve_bytes = 64 << 20);
    group.store_records(leader, 5);
    group.set_capacity(leader, 40 << 20);
    assert_eq!(group.member(leader).submit(once(9)), Err(AdmissionError::DiskFull));
    assert!(group.replays(leader, 0) && group.replays(leader, 4));
}

#[test]
fn a_deleted_result_is_in_no_new_backup_and_leaves_every_file_within_four_intervals() {
    let (mut group, leader, _) = Group::settled(1, |config| {
        small_files(config);
        config.erase_interval_ms = 5_000;
    });
    let private = v1::IdempotencyResult { body: "IBAN-OF-ADA".into(), ..Default::default() };
    group.store_records(leader, 3);
    let request = v1::IdempotencyOnceRequest {
        key: "ada".into(),
        result: Some(private),
        ..Default::default()
    };
    group.done(leader, Txn::of(request.into()));
    group.pass(100);
    let disk = group.nodes[0].disk.clone();
    let has_text = |bytes: &mut Vec<u8>| bytes.windows(11).any(|window| window == b"IBAN-OF-ADA");
    let files = || {
        disk.names()
            .into_iter()
            .filter(|name| disk.edit(name, has_text).unwrap())
            .collect::<Vec<_>>()
    };
    let name = files().into_iter().find(|name| name.starts_with("records-")).unwrap();
    group.done(
        leader,
        Txn::of(v1::IdempotencyDeleteRequest { key: "ada".into(), ..Default::default() }.into()),
    );

    let id = crate::record_file::id_of(&name).unwrap();
    let records = disk.edit(&name, |bytes| crate::record_file::decode(bytes));
    assert_eq!(group.member(leader).pin_record_files().live_records(id, records.unwrap()).len(), 3);
    for round in 0..20 {
        group.done(leader, put("a", &[0; 9_000]));
        group.pass(1_000);
        if round == 6 {
            group.crash(leader);
            group.start(leader);
            group.leader();
        }
    }
    assert_eq!(files(), [""; 0]);
    assert!(group.replays(leader, 0));
}

#[test]
fn a_member_that_rejoins_keeps_its_intact_record_files_and_replaces_the_others() {
    let (mut group, leader, followers) = Group::settled(3, |_| {});
    group.store_records(leader, 8);
    group.crash(followers[0]);
    group.damage_record(followers[0], 0);
    let kept = group.nodes[group.at(followers[0])].disk.copy();
    let others = kept.names().into_iter().filter(|name| !name.starts_with("records-"));
    others.for_each(|name| kept.clone().remove(&name).unwrap());
    let new = RejoinRequest::new_id(0).0;
    let granted = group.grant(followers[0], new);
    group.start_rejoined(followers[0], new, granted);
    group.nodes.last_mut().unwrap().disk = kept.clone();
    group.start(new);
    // No peer can supply the intact file.
    let intact = kept.names().into_iter().rfind(|name| name.starts_with("records-"));
    [leader, followers[1]]
        .into_iter()
        .for_each(|id| group.nodes[group.at(id)].disk.fail_reads(intact.clone()));
    group.until("it has the state", |g| g.member(new).status().snapshot_index > 0);
    assert_eq!(group.member(new).status().alarms, []);
    group.await_voters(&[leader, followers[1], new]);
    assert!((0..8).all(|n| group.replays(new, n)));
}

#[test]
fn an_unreadable_record_file_delays_no_other_file() {
    let (mut group, leader, _) = Group::settled(1, |_| {});
    group.store_records(leader, 4);
    let disk = group.nodes[0].disk.clone();
    disk.fail_reads(disk.names().into_iter().find(|name| name.starts_with("records-")));
    assert_eq!(group.run(leader, once(0)), Completion::Refused(AdmissionError::ResultUnavailable));
    group.pass(3_000);
    (4..8).for_each(|n| drop(group.done(leader, once(n))));
    group.pass(200);
    assert_eq!(group.record_files(leader).len(), 2);
    disk.fail_reads(None);
    group.until("the alarm ends", |g| g.member(leader).status().alarms.is_empty());
    assert!(group.replays(leader, 0));
}

#[test]
fn a_follower_catches_up_although_the_leader_cannot_read_a_record_file() {
    let (mut group, leader, followers) = Group::settled(3, small_files);
    group.crash(followers[0]);
    group.store_records(leader, 100);
    let disk = group.nodes[group.at(leader)].disk.clone();
    disk.fail_reads(disk.names().into_iter().find(|name| name.starts_with("records-")));
    group.crash(followers[1]);
    group.start(followers[0]);
    group.until("it has the snapshot", |g| g.member(followers[0]).status().snapshot_index > 0);
    group.pass(500);
    assert_eq!(
        group.run(followers[0], once(0)),
        Completion::Refused(AdmissionError::ResultUnavailable)
    );
    assert!(format!("{:?}", group.member(leader).status().alarms).contains("a bad sector"));
    group.start(followers[1]);
    group.until("it has the file", |g| g.member(followers[0]).status().alarms.is_empty());
    assert!(group.replays(followers[0], 0));
}

// Damaged and slow disks.

impl Group {
    /// Flips a bit of `text` in the newest file with this prefix that contains it.
    fn flip(&self, id: u64, prefix: &str, text: &[u8]) {
        let disk = &self.nodes[self.at(id)].disk;
        let flip = |bytes: &mut Vec<u8>| {
            bytes.windows(text.len()).position(|window| window == text).map(|at| bytes[at] ^= 1)
        };
        disk.names()
            .iter()
            .rev()
            .filter(|name| name.starts_with(prefix))
            .find_map(|name| disk.edit(name, flip)?)
            .unwrap();
    }

    fn await_repairs(&mut self, id: u64, count: u64) {
        self.until("it is repaired", |g| g.member(id).scrubber.repaired_files() >= count);
        self.pass(2_000);
        let status = self.member(id).status();
        assert_eq!((status.repaired_files, status.alarms), (count, Vec::new()));
    }
}

#[test]
fn an_idle_single_member_repairs_any_damage_to_any_of_its_files() {
    let filled = || {
        let mut group = Group::with(1, |config| {
            small_files(config);
            config.scrub_pause_ms = 500;
        });
        group.leader();
        (0..46).for_each(|n| drop(group.done(1, put(&format!("k{n}"), &[n; 4_000]))));
        // A repair must also work if nothing has changed since the newest snapshot.
        group.member(1).request_snapshot();
        group.await_repairs(1, 0);
        group
    };
    let damages: [fn(&mut MemoryDisk, &str); 4] = [
        |disk, name| disk.edit(name, |bytes| bytes[40] ^= 1).unwrap(),
        |disk, name| {
            disk.edit(name, |bytes| bytes.iter_mut().take(4_100).next_back().map(|byte| *byte ^= 1))
                .unwrap()
                .unwrap()
        },
        |disk, name| disk.edit(name, |bytes| bytes.truncate(bytes.len() - 2)).unwrap(),
        |disk, name| disk.remove(name).unwrap(),
    ];
    let mut intact = filled();
    let mut names: Vec<_> = intact.member(1).log.scrub_jobs().map(|job| job.file).collect();
    names.extend(intact.member(1).snapshots.indexes().map(snapshot::file));
    assert!(names.len() >= 4, "{names:?}");
    let cases = names.iter().flat_map(|name| damages.map(|damage| (name.as_str(), damage)));
    for (name, damage) in cases.chain([0, 2, 3].map(|at| (identity::FILE, damages[at]))) {
        let mut group = filled();
        damage(&mut group.nodes[0].disk, name);
        group.await_repairs(1, 1);
        group.crash(1);
        group.start(1);
        group.await_repairs(1, 0);
        assert!((0..46).all(|n| group.value(1, &format!("k{n}"))), "{name}");
    }
}

#[test]
fn scrubbing_keeps_its_rate_and_then_pauses() {
    let mut group = Group::with(1, |config| config.scrub_pause_ms = 1_000);
    group.leader();
    (0..8).for_each(|n| drop(group.done(1, put(&format!("k{n}"), &vec![n; 1_000_000]))));
    group.member(1).request_snapshot();
    group.until("a pass begins", |g| g.member(1).scrubber.scrubbed_bytes() > 0);
    let megabytes = [1_000, 2_000, 15_000, 6_000].map(|ms| {
        group.pass(ms);
        group.member(1).scrubber.scrubbed_bytes() / 1_000_000
    });
    assert!(matches!(megabytes, [6..=9, 16, 16, 32]), "{megabytes:?}");
    group.await_repairs(1, 0);
}

#[test]
fn scrubbing_repairs_a_result_that_no_client_has_asked_for() {
    let (mut group, leader, followers) = Group::settled(3, |config| config.scrub_pause_ms = 500);
    group.store_records(leader, 4);
    for id in [leader, followers[0], followers[1]] {
        group.damage_record(id, 0);
        group.await_repairs(id, 1);
    }
    assert!(group.replays(leader, 0));
}

#[test]
fn a_follower_catches_up_although_the_snapshot_that_it_needs_is_damaged() {
    let (mut group, late) = one_far_behind();
    let leader = group.leader();
    group.member(leader).config.scrub_pause_ms = 3_600_000;
    group.member(leader).request_snapshot();
    group.pass(200);
    group.flip(leader, "snapshot-", &[149; 100]);
    group.start(late);
    group.agree();
    group.await_repairs(leader, 1);
}

#[test]
fn a_leader_whose_log_is_damaged_catches_up_the_follower_that_it_needs_for_a_quorum() {
    let (mut group, leader, followers) =
        Group::settled(3, |config| config.scrub_pause_ms = 3_600_000);
    group.crash(followers[0]);
    group.done(leader, put("paid", b"order-4711"));
    let applied = group.member(leader).status().applied;
    group.member(leader).raft.mut_store().trim(applied, 0);
    group.flip(leader, "log-", b"order-4711");
    group.crash(followers[1]);
    group.start(followers[0]);
    group.await_repairs(leader, 1);
    assert!(group.value(followers[0], "paid"));
}

#[test]
fn a_slow_leader_transfers_leadership_only_to_a_clearly_faster_voter() {
    let (mut group, slow, followers) = Group::settled(3, |_| {});
    let leader_after = |group: &mut Group, sync_ms: [Option<u64>; 3], ms: u64| {
        for (id, sync_ms) in [slow, followers[0], followers[1]].into_iter().zip(sync_ms) {
            group.nodes[group.at(id)].disk.set_slow(sync_ms);
        }
        group.pass(ms);
        group.leader()
    };
    assert_eq!(
        leader_after(&mut group, [Some(400), None, None], 5_000),
        slow,
        "it may be a short pause"
    );
    assert_eq!(
        leader_after(&mut group, [Some(400), Some(100), Some(100)], 30_000),
        slow,
        "all are slow"
    );
    assert_eq!(leader_after(&mut group, [Some(400), Some(100), None], 12_000), followers[1]);
    assert_eq!(leader_after(&mut group, [None, Some(100), Some(400)], 12_000), slow);
    assert_eq!(
        leader_after(&mut group, [Some(400), None, Some(400)], 30_000),
        slow,
        "once a minute"
    );
    assert_eq!(leader_after(&mut group, [Some(400), None, Some(400)], 20_000), followers[0]);
}

/// Three members. Only the first is running. The first two have acknowledged the key `paid`, but
/// it is damaged at the second.
fn paid_at_one_member(is_leader_damaged: bool) -> (Group, [u64; 3]) {
    let (mut group, leader, followers) = Group::settled(3, |_| {});
    let [intact, damaged] =
        if is_leader_damaged { [followers[0], leader] } else { [leader, followers[0]] };
    group.crash(followers[1]);
    group.pass(100);
    group.done(leader, put("paid", b"order-4711"));
    group.crash(damaged);
    group.flip(damaged, "log-", b"order-4711");
    (group, [intact, damaged, followers[1]])
}

#[test]
fn a_damaged_last_record_makes_the_majority_wait_for_the_other_copy() {
    for is_leader_damaged in [false, true] {
        let (mut group, [intact, damaged, behind]) = paid_at_one_member(is_leader_damaged);
        group.crash(intact);
        group.start(behind);
        for _ in 0..2 {
            group.crash(damaged);
            group.start(damaged);
            group.pass(8_000);
            let health = group.member(behind).health();
            assert!(health.summary.contains(&format!("they wait for n{intact}")), "{health:?}");
            assert!(
                health
                    .problems
                    .iter()
                    .any(|problem| problem.text.contains("tenure log accept-loss")),
                "{health:?}"
            );
        }
        group.start(intact);
        assert_eq!(group.leader(), intact);
        assert!(group.value(damaged, "paid"));
        group.crash(intact);
        let leader = group.leader();
        assert!(group.value(leader, "paid"));
    }
}

#[test]
fn the_leader_supplies_a_damaged_last_record_without_the_third_voter() {
    // After the longer time, the leader has stepped down.
    for down_ms in [0, 5_000] {
        let (mut group, [leader, damaged, _]) = paid_at_one_member(false);
        group.pass(down_ms);
        group.start(damaged);
        group.until("it has recovered", |g| g.member(damaged).torn_log.is_none());
        assert!(group.value(damaged, "paid"));
        assert_eq!((group.leader(), group.member(damaged).status().refused_messages), (leader, 0));
    }
}

#[test]
fn a_cluster_starts_by_itself_after_a_power_cut_that_tore_every_log() {
    let (mut group, leader, _) = Group::settled(3, |_| {});
    group.done(leader, put("acknowledged", b"v"));
    group.done(leader, put("torn", b"order-4711"));
    (1..=3).for_each(|id| group.crash(id));
    (1..=3).for_each(|id| group.flip(id, "log-", b"order-4711"));
    (1..=3).for_each(|id| group.start(id));
    let leader = group.leader();
    assert!(group.value(leader, "acknowledged"));
}

#[test]
fn after_an_accepted_loss_the_member_that_has_applied_the_write_is_refused() {
    let (mut group, [intact, damaged, behind]) = paid_at_one_member(false);
    // The next write records that the entry is committed.
    group.pass(100);
    group.crash(intact);
    [damaged, behind].into_iter().for_each(|id| group.start(id));
    group.member(damaged).disk.rename(crate::TORN_LOG_FILE, crate::LOSS_ACCEPTED_FILE).unwrap();
    let leader = group.leader();
    assert!(!group.value(leader, "paid"));
    group.pass(500);
    group.start(intact);
    group.until("it stops", |g| {
        g.nodes[g.at(intact)].fault.as_ref().is_some_and(|fault| fault.contains("has lost"))
    });
    let granted = group.grant(intact, 9);
    group.start_rejoined(intact, 9, granted);
    group.await_voters(&[damaged, behind, 9]);
    assert!(!group.has_problem(damaged, ProblemKind::Forked));
}

#[test]
fn a_damaged_last_record_that_a_snapshot_covers_loses_nothing() {
    let mut group = Group::new(1);
    group.leader();
    group.pass(1_000);
    group.done(1, put("paid", b"order-4711"));
    let index = group.member(1).request_snapshot();
    group.until("it is written", |g| g.member(1).snapshots.newest().index == index);
    group.crash(1);
    group.flip(1, "log-", b"order-4711");
    group.start(1);
    group.leader();
    assert!(group.value(1, "paid"));
}

#[test]
fn a_snapshot_hides_no_change_of_the_members_that_the_log_lacks() {
    let (mut group, leader, followers) = Group::settled(3, |_| {});
    group.done(leader, member_add(4, 4, None));
    group.until("it has a learner", |g| g.member(followers[0]).raft.conf().learners == [4]);
    let index = group.member(followers[0]).request_snapshot();
    group.until("it is written", |g| g.member(followers[0]).snapshots.newest().index == index);
    assert!(group.member(followers[0]).log.needs_sync_marker());
    group.crash(followers[0]);
    group.start(followers[0]);
    assert_eq!(group.member(followers[0]).raft.conf().learners, [4]);
}

// Members without data.

/// The request of the process that was member `old`, for the id `new`.
fn rejoin_request(old: u64, new: u64) -> RejoinRequest {
    let Config { cluster_token, cluster_version, release, .. } = config(old);
    let name = format!("n{old}");
    let peer = format!("host{old}:1");
    RejoinRequest {
        cluster_token,
        name,
        peer,
        id: MemberId(new),
        cluster_version,
        release,
        loss: DataLoss::Damaged,
        cluster: 0,
        is_dry_run: false,
    }
}

impl Group {
    /// Repeats a request at the leader for some seconds, and returns the last response.
    fn request_rejoin(&mut self, request: &RejoinRequest) -> RejoinResponse {
        let end = self.now + 3_000;
        loop {
            let leader = self.leader();
            let response = self.member(leader).handle_rejoin(request);
            if self.now >= end
                || matches!(
                    response,
                    RejoinResponse::Granted(_)
                        | RejoinResponse::Refused(_)
                        | RejoinResponse::Removed(_)
                )
            {
                return response;
            }
            self.pass(100);
        }
    }

    fn grant(&mut self, old: u64, new: u64) -> Join {
        match self.request_rejoin(&rejoin_request(old, new)) {
            RejoinResponse::Granted(join) => join,
            other => panic!("{other:?}"),
        }
    }

    fn start_rejoined(&mut self, old: u64, new: u64, granted: Join) {
        let RejoinRequest { id, name, peer, .. } = rejoin_request(old, new);
        let peers = vec![(id, name.clone(), peer.clone())];
        self.add(Config { name, peers, join: Some(granted), ..join(new, 0, &[]) });
        self.nodes.last_mut().unwrap().at = peer;
    }

    /// Waits until exactly these members are in the table, and all of them vote.
    fn await_voters(&mut self, expected: &[u64]) {
        let expected: BTreeSet<_> = expected.iter().copied().map(MemberId).collect();
        self.until("the voters are as expected", |g| {
            let leader = g.leader();
            let status = g.member(leader).status();
            status.members.len() == expected.len() && BTreeSet::from_iter(status.voters) == expected
        });
    }
}

#[test]
fn a_first_start_waits_for_all_members_and_names_them() {
    let mut group = Group::new(3);
    group.crash(3);
    group.pass(10_000);
    for id in [1, 2] {
        let status = group.member(id).status();
        assert_eq!(
            (status.term, status.alarms),
            (0, vec![Alarm::FirstStart { absent: vec!["n3".to_owned()], is_restore: false }])
        );
    }
    group.start(3);
    group.await_voters(&[1, 2, 3]);
}

#[test]
fn a_backup_keeps_members_from_founding_but_not_from_following_or_restarting() {
    for (size, with_majority) in [(1, false), (3, false), (3, true)] {
        let mut group = Group::with(size, |config| {
            config.founding_obstacle = Some("it may".to_owned());
            config.bootstrap_with_majority = with_majority;
        });
        group.pass(10_000);
        for id in 1..=size {
            assert!(
                group.member(id).status().term == 0
                    && group.has_problem(id, ProblemKind::NotFounded)
            );
        }
        (1..=size.min(2)).for_each(|id| group.member(id).set_founding_obstacle(None));
        group.until("all are registered", |g| g.is_registered(size as _));
        (1..=size).for_each(|id| group.crash(id));
        (1..=size).for_each(|id| group.start(id));
        let leader = group.leader();
        group.done(leader, put("a", b"1"));
    }
}

#[test]
fn another_build_rejoins_after_damage_but_not_after_a_different_replay() {
    let (mut group, _, followers) =
        Group::settled(3, |config| config.release = "1 (build a)".to_owned());
    group.crash(followers[0]);
    let damaged =
        RejoinRequest { release: "1 (build b)".to_owned(), ..rejoin_request(followers[0], 9) };
    let differs = RejoinRequest { loss: DataLoss::OtherRelease, ..damaged.clone() };
    assert!(matches!(group.request_rejoin(&differs), RejoinResponse::Refused(_)));
    assert!(matches!(group.request_rejoin(&damaged), RejoinResponse::Granted(_)));
}

#[test]
fn a_flag_lets_a_majority_begin_and_a_late_member_needs_none() {
    let mut group = Group::with(5, |config| config.bootstrap_with_majority = config.member.0 <= 3);
    [4, 5].into_iter().for_each(|id| group.crash(id));
    group.until("three are registered", |g| g.is_registered(3));
    let request = RejoinRequest { loss: DataLoss::Empty, ..rejoin_request(4, 9) };
    assert_eq!(group.request_rejoin(&request), RejoinResponse::NeverStarted);
    group.start(4);
    group.until("four are registered", |g| g.is_registered(4));
}

#[test]
fn members_rejoin_one_at_a_time_under_new_ids() {
    let (mut group, leader, followers) = Group::settled(5, |_| {});
    group.done(leader, put("a", b"1"));
    assert_eq!(group.request_rejoin(&rejoin_request(followers[0], 8)), RejoinResponse::Connected);
    followers[..2].iter().for_each(|id| group.crash(*id));
    let first = group.grant(followers[0], 8);
    let waits = RejoinResponse::Wait(format!("member `n{}` joins first", followers[0]));
    assert_eq!(group.request_rejoin(&rejoin_request(followers[1], 9)), waits);
    let status = group.member(leader).status();
    assert_eq!((status.voters.len(), status.learners), (5, vec![MemberId(8)]));
    group.start_rejoined(followers[0], 8, first);
    group.await_voters(&[leader, 8, followers[1], followers[2], followers[3]]);
    let second = group.grant(followers[1], 9);
    group.start_rejoined(followers[1], 9, second);
    group.await_voters(&[leader, 8, 9, followers[2], followers[3]]);
    assert!(group.value(8, "a") && group.value(9, "a"));
}

#[test]
fn a_rejoin_is_cancelled_if_the_old_directory_returns() {
    let (mut group, _, followers) = Group::settled(3, |_| {});
    group.crash(followers[0]);
    group.grant(followers[0], 9);
    group.start(followers[0]);
    group.await_voters(&[1, 2, 3]);
}

#[test]
fn a_member_that_an_operator_removes_or_replaces_does_not_rejoin() {
    let (mut group, leader, followers) = Group::settled(5, |_| {});
    group.crash(followers[0]);
    group.grant(followers[0], 7);
    group.done(leader, Txn::of(Op::remove_member(MemberId(followers[0]))));
    group.await_voters(&[leader, followers[1], followers[2], followers[3]]);
    group.crash(followers[1]);
    group.done(leader, member_add(8, 1, Some(followers[1])));
    for (old, words) in [(followers[0], "was removed"), (followers[1], "by `n8`")] {
        let response = group.request_rejoin(&rejoin_request(old, 9));
        assert!(
            matches!(
                &response,
                RejoinResponse::Refused(reason) | RejoinResponse::Removed(reason)
                    if reason.contains(words)
            ),
            "{response:?}"
        );
    }
}

#[test]
fn a_removed_member_returns_only_if_it_asks_for_that() {
    let (mut group, leader, followers) = Group::settled(4, |_| {});
    group.crash(followers[0]);
    group.done(leader, Txn::of(Op::remove_member(MemberId(followers[0]))));
    group.await_voters(&[leader, followers[1], followers[2]]);
    assert!(matches!(
        group.request_rejoin(&rejoin_request(followers[0], 9)),
        RejoinResponse::Removed(_)
    ));
    let returning = RejoinRequest { loss: DataLoss::Removed, ..rejoin_request(followers[0], 9) };
    assert!(matches!(group.request_rejoin(&returning), RejoinResponse::Granted(_)));
    assert_eq!(group.member(leader).status().voters.len(), 3, "it has not caught up");
}

#[test]
fn a_rejoin_that_would_not_help_raises_an_alarm() {
    let (mut group, leader, followers) = Group::settled(3, |_| {});
    group.crash(followers[0]);
    let request = rejoin_request(followers[0], 9);
    let other_release = RejoinRequest { release: "9.9.9".to_owned(), ..request.clone() };
    let again = RejoinRequest { loss: DataLoss::DamagedAgain, ..request };
    for (request, words) in [(&other_release, "release 9.9.9"), (&again, "damaged again")] {
        assert!(matches!(group.request_rejoin(request), RejoinResponse::Refused(_)));
        let status = group.member(leader).status();
        assert!(
            status.members.len() == 3
                && status.alarms.iter().any(|alarm| alarm.to_string().contains(words))
        );
    }
    // The release cannot be the cause of an empty directory.
    let wiped = RejoinRequest { loss: DataLoss::Empty, ..other_release };
    assert!(matches!(group.request_rejoin(&wiped), RejoinResponse::Granted(_)));
    assert_eq!(group.member(leader).status().alarms, []);
}

#[test]
fn a_frozen_member_is_replaced_although_its_connections_are_open() {
    let (mut group, leader, followers) = Group::settled(3, |_| {});
    let at = group.at(followers[0]);
    group.nodes[at].member = None;
    assert_eq!(group.request_rejoin(&rejoin_request(followers[0], 9)), RejoinResponse::Connected);
    group.pass(3_000);
    assert!(group.member(leader).links.contains(MemberId(followers[0])));
    group.grant(followers[0], 9);
}

#[test]
fn a_full_leader_never_chooses_a_frozen_successor() {
    for frozen in [0, 1] {
        let (mut group, full, followers) =
            Group::settled(3, |config| config.disk_reserve_bytes = 64 << 20);
        let at = group.at(followers[frozen]);
        group.nodes[at].member = None;
        group.pass(2_000);
        group.set_capacity(full, 40 << 20);
        assert_eq!(group.leader(), followers[1 - frozen]);
    }
}

#[test]
fn once_a_rejoining_member_has_its_vote_any_other_may_fail() {
    for victim in [0, 1] {
        let (mut group, leader, followers) = Group::settled(3, |_| {});
        group.crash(followers[0]);
        let granted = group.grant(followers[0], 9);
        group.start_rejoined(followers[0], 9, granted);
        group.until("it has its vote", |g| g.member(9).has_vote());
        group.crash([leader, followers[1]][victim]);
        let next = group.leader();
        assert!(group.done(next, put("a", b"1")).result.is_ok());
    }
}

#[test]
fn a_directory_of_another_cluster_does_not_rejoin() {
    let (mut group, leader, followers) = Group::settled(3, |_| {});
    group.crash(followers[0]);
    let cluster = group.member(leader).machine().cluster();
    let request = |cluster| RejoinRequest { cluster, ..rejoin_request(followers[0], 9) };
    assert_eq!(group.request_rejoin(&request(cluster + 2)), RejoinResponse::Unknown);
    assert!(matches!(group.request_rejoin(&request(cluster)), RejoinResponse::Granted(_)));
}

#[test]
fn a_clone_is_refused_and_reported_but_a_restart_is_not() {
    let (mut group, leader, followers) = Group::settled(3, |_| {});
    let original = group.member(followers[0]).hello(0);
    let later = Hello { boot: 1, boots: original.boots + (1 << 16), ..original.clone() };
    let member = group.member(leader);
    let accepted = [&later, &later, &original, &later, &original]
        .map(|hello| member.handle_hello(hello, 0).is_ok());
    assert_eq!(accepted, [true, true, true, false, true]);
    assert!(group.has_problem(leader, ProblemKind::Duplicate));
    group.pass(6_000);
    assert!(!group.has_problem(leader, ProblemKind::Duplicate));
}

#[test]
fn a_single_member_refuses_requests_while_another_cluster_calls_it() {
    let (mut group, alone, _) = Group::settled(1, |config| config.listens_alone = true);
    let own = group.member(alone).hello(0);
    let other = Hello {
        member: MemberId(2),
        name: "n2".to_owned(),
        cluster: own.cluster + 2,
        boot: 1,
        ..own
    };
    let call = |group: &mut Group, name: &str| {
        group
            .member(alone)
            .handle_hello(&Hello { dialled_name: name.to_owned(), ..other.clone() }, 0)
            .unwrap_err();
    };
    call(&mut group, "n3");
    assert!(group.done(alone, put("a", b"1")).result.is_ok(), "the call was for another member");
    call(&mut group, "n1");
    group.crash(alone);
    group.start(alone);
    group.leader();
    assert_eq!(group.member(alone).submit(put("a", b"2")), Err(AdmissionError::NoQuorum));
    assert!(
        group.has_problem(alone, ProblemKind::SecondCluster) && !group.member(alone).can_read_now()
    );
    group.pass(6_000);
    assert!(group.value(alone, "a"));
}

// Upgrades and restores.

impl Group {
    /// Opens a copy of a member's directory with another release.
    fn open_as(&self, id: u64, release: &str) -> Result<(), OpenError> {
        let node = &self.nodes[self.at(id)];
        let config = Config { release: release.to_owned(), ..node.config.clone() };
        Member::open(node.disk.copy(), config, Millis(0)).map(drop)
    }
}

#[test]
fn only_an_unreadable_message_of_a_known_type_raises_an_alarm() {
    let (mut group, leader, followers) = Group::settled(3, |_| {});
    let from = MemberId(followers[0]);
    let stats = PeerMessage::Stats { stats: crate::PeerStats { memory: 77, ..Default::default() } }
        .encode();
    group.member(leader).receive(from, &[&stats[..], b"later"].concat());
    group.member(leader).receive(from, b"\xc8later");
    assert_eq!(group.member(leader).links.stats(from).unwrap().memory, 77);
    assert_eq!(group.member(leader).status().alarms, []);
    group.member(leader).receive(from, &stats[..3]);
    assert!(matches!(
        group.member(leader).status().alarms[..],
        [Alarm::UnreadableMessage { message: "Stats", .. }]
    ));
}

#[test]
fn only_another_release_must_reach_the_last_checksum() {
    let (mut group, id, _) = Group::settled(1, |config| config.release = "old".to_owned());
    group.done(id, put("a", b"0"));
    group.open_as(id, "new").unwrap();
    // An entry that has changed nothing is checked too.
    group.done(id, Txn::of(Op::RaiseVersion { to: 0 }));
    let checkpoint = replay_check::Checkpoint::due(&mut group.nodes[0].disk, "new").unwrap();
    assert_eq!(checkpoint.at, group.member(id).machine().position());
    group.corrupt(id);
    assert!(matches!(group.open_as(id, "new"), Err(OpenError::OtherResult { .. })));
    group.open_as(id, "old").expect("a restart cures faulty memory");
    group.nodes[0].disk.edit(replay_check::FILE, |bytes| bytes[7] ^= 1);
    group.open_as(id, "new").expect("a damaged file is ignored");
}

#[test]
fn a_snapshot_at_a_stop_hides_nothing_from_the_check_of_another_release() {
    let (mut group, id, _) = Group::settled(1, |config| config.release = "old".to_owned());
    for differs in [false, false, true] {
        group.done(id, put("a", b"0"));
        if differs {
            group.corrupt(id);
        }
        let index = group.member(id).request_snapshot();
        group.until("the snapshot", |g| g.member(id).status().snapshot_index >= index);
        assert_eq!(group.open_as(id, "new").is_err(), differs);
    }
}

#[test]
fn a_state_that_another_release_has_outvoted_never_runs_again() {
    for has_snapshot in [false, true] {
        let (mut group, _, followers) =
            Group::settled(3, |config| config.release = format!("r{}", config.member.0));
        let wrong = followers[0];
        group.member(wrong).corrupt(&put("wrong", b"1"));
        if has_snapshot {
            group.member(wrong).request_snapshot();
        }
        group.done(wrong, put("a", b"1"));
        group.until("it stops", |g| g.fault(wrong).is_some());
        assert!(group.fault(wrong).unwrap().contains("Its log is intact"));
        let names_release =
            |alarm: &Alarm| matches!(alarm, Alarm::Diverged { releases: Some(_), .. });
        group.until("the others report it", |g| {
            g.member(followers[1]).status().alarms.iter().any(names_release)
        });
        for release in ["r1", "r2", "r3"] {
            assert_eq!(group.open_as(wrong, release).is_err(), has_snapshot, "{release}");
        }
    }
}

#[test]
fn an_upgrade_does_not_finish_by_itself() {
    let (mut group, ..) = Group::settled(3, |_| {});
    for id in 1..=3 {
        group.crash(id);
        let at = group.at(id);
        group.nodes[at].config.cluster_version += 1;
        group.start(id);
    }
    group.pass(10_000);
    let machine = group.member(1).machine();
    assert!(
        machine.members().all(|record| record.cluster_version == machine.cluster_version() + 1)
    );
    assert!(!machine.awaits_cluster_version(MemberId(1)));
}

#[test]
fn only_a_trusted_member_of_a_later_restore_retires_a_member() {
    let (mut group, leader, followers) =
        Group::settled(3, |config| config.peers_authenticated = true);
    let restored = Hello { restored_at: 1 << 40, ..group.member(followers[0]).hello(0) };
    let harmless = [
        Hello { cluster: 77, ..restored.clone() },
        Hello { copy_revision: Some(5), ..restored.clone() },
        Hello { is_waiting_copy: true, ..restored.clone() },
    ];
    for hello in harmless {
        let _ = group.member(leader).handle_hello(&hello, 0);
        group.pass(100);
        assert_eq!(group.fault(leader), None);
    }
    for is_authenticated in [false, true] {
        group.member(leader).config.peers_authenticated = is_authenticated;
        group.member(leader).handle_hello(&restored, 0).unwrap_err();
        group.step();
        assert_eq!(
            group.fault(leader).is_some_and(|fault| fault.contains("retired")),
            is_authenticated
        );
    }
    let error = group.open_as(leader, "any").unwrap_err();
    assert!(matches!(error, OpenError::Retired { .. }) && !error.is_data_loss());
}

#[test]
fn a_request_that_a_newer_one_overtakes_at_a_new_leader_is_refused_at_once() {
    let (mut group, old, followers) = Group::settled(3, |_| {});
    let caller = followers[0];
    let new = followers[1];
    group.lost.insert((caller, old));
    let first = group.member(caller).submit(put("first", b"1")).unwrap();
    group.member(old).transfer_leadership(Some(MemberId(new))).unwrap();
    group.until("it follows", |g| g.member(caller).leader().0 == Some(MemberId(new)));
    group.done(caller, put("second", b"1"));
    let to_boot = first.boot;
    let reason = ForwardRefusal::NotLeader;
    let refusal = PeerMessage::ForwardRefusal { to_boot, number: first.number, reason };
    group.member(caller).receive(MemberId(old), &refusal.encode());
    assert_eq!(group.wait_for_completion(first), Completion::Refused(AdmissionError::NoQuorum));
}

#[test]
fn a_member_without_a_state_is_not_healthy() {
    let (mut group, leader, _) = Group::settled(3, |_| {});
    group.done(leader, member_add(4, 7, None));
    group.add(join(4, 7, &[1, 2, 3]));
    group.until("it has the state", |g| {
        let health = g.member(4).health();
        assert!(health.voters > 0 || health.level == crate::HealthLevel::Unavailable, "{health:?}");
        health.voters > 0
    });
}

#[test]
fn only_the_start_of_a_majority_is_recorded_as_a_restart() {
    let (mut group, ..) = Group::settled(3, |_| {});
    for id in 1..=3 {
        group.crash(id);
        group.start(id);
        group.pass(5_000);
    }
    assert_eq!(group.member(1).machine().restarts(), []);

    group.agree();
    let last_index = group.member(1).status().last_index;
    (1..=3).for_each(|id| group.crash(id));
    (1..=3).for_each(|id| group.start(id));
    group.pass(5_000);
    let indexes: Vec<u64> =
        group.member(1).machine().restarts().iter().map(|restart| restart.index).collect();
    assert_eq!(indexes, [last_index + 1]);
}

#[test]
fn a_newcomer_takes_the_place_of_a_silent_voter_that_could_rejoin() {
    for (is_silent, could_rejoin, voters) in [(true, true, 3), (true, false, 4), (false, true, 4)] {
        let (mut group, leader, followers) = Group::settled(3, |_| {});
        if could_rejoin {
            group
                .member(leader)
                .set_replaceable_members(["n1", "n2", "n3"].map(String::from).into());
        }
        if is_silent {
            group.cut.insert(followers[0]);
        }

        group.done(leader, member_add(4, 7, None));
        group.add(join(4, 7, &[1, 2, 3]));
        group.until("it votes", |g| g.member(leader).status().voters.contains(&MemberId(4)));
        assert_eq!(group.member(leader).status().voters.len(), voters);
    }
}
