//! Tests with several members or clusters: the table of members, mixed releases, comparisons of
//! checksums, and restores.

use crate::script::{load, snapshot};
use std::collections::BTreeSet;
use tenure_machine::*;

struct Log {
    machine: Machine,
    stamp: u64,
}

impl Log {
    fn new() -> Self {
        Self { machine: Machine::new(), stamp: 0 }
    }

    fn try_apply(&mut self, op: Op) -> Result<Result<TxnReply, Rejection>, Fault> {
        Ok(self.entry(self.machine.cluster_version(), vec![Txn::of(op)])?.pop().unwrap().1.result)
    }

    fn entry(
        &mut self,
        cluster_version: u16,
        txns: Vec<Txn>,
    ) -> Result<Vec<(Ticket, Reply)>, Fault> {
        self.stamp += 1;
        let Position { index, term } = self.machine.position();
        let batch = Batch { cluster_version, stamp: LogTime(self.stamp), txns, ..Batch::default() };
        let mut out = ApplyOutput::default();
        self.machine.apply(Position { index: Index(index.0 + 1), term }, batch, &mut out)?;
        Ok(out.replies)
    }

    fn apply(&mut self, op: Op) -> TxnReply {
        self.try_apply(op).unwrap().unwrap()
    }

    fn reloaded(&mut self) -> Self {
        Self { machine: load(&snapshot(&mut self.machine, 500)), stamp: self.stamp }
    }
}

pub(crate) fn add(id: u64, role: MemberRole) -> Op {
    let (name, peer) = (format!("n{id}").into(), format!("h{id}:1").into());
    Op::MemberAdd { id: MemberId(id), name, peer, role, replaces: None, join: [0; 32] }
}

pub(crate) fn register(id: u64, cluster_version: u16) -> Op {
    Op::MemberRegister {
        id: MemberId(id),
        storage: [id as u8; 16],
        boots: 1,
        peer: "".into(),
        reached_at: "".into(),
        clients: vec!["http://h:2".into()],
        ports: vec![2],
        cluster_version,
        release: "r".into(),
    }
}

fn put(value: usize) -> Op {
    let key = Key::new(Space::Keys, NamespaceId::DEFAULT, b"a");
    let value = vec![0; value].into();
    Op::Put(Put {
        key,
        value,
        session: SessionId(0),
        prev: false,
        keep_value: false,
        keep_session: false,
    })
}

fn acquire(name: &str, session: u64) -> Op {
    let ask = v1::LockAcquireRequest { name: name.into(), ttl_ms: 1000, ..Default::default() };
    Op::Call(Box::new(LoggedCall {
        call: Call::LockAcquire(ask),
        server_input: ServerInput::Session(SessionId(session)),
    }))
}

/// The number of live members is limited, but not that of removed members. The memory of both is
/// accounted.
#[test]
fn live_members_are_limited() {
    let mut log = Log::new();
    let empty = log.machine.memory().used;
    log.apply(add(1, MemberRole::Voter));
    for id in 2..=MEMBERS_MAX {
        log.apply(add(id, MemberRole::Learner));
    }
    let refused = log.try_apply(add(100, MemberRole::Learner)).unwrap();
    assert_eq!(refused, Err(Rejection::Quota { subject: "members", limit: MEMBERS_MAX }));
    for id in 100..200 {
        log.apply(Op::remove_member(MemberId(if id == 100 { 2 } else { id - 1 })));
        log.apply(add(id, MemberRole::Learner));
    }
    assert_eq!(log.machine.members().count(), MEMBERS_MAX as usize + 100);
    assert!(log.machine.memory().used > empty + 100 * 200);
    assert_eq!(log.reloaded().machine.memory(), log.machine.memory());
}

/// The desired role of each member, given the voters: a replaced member is removed once its
/// replacement votes, not before.
#[test]
fn a_replaced_member_stays_until_its_replacement_votes() {
    let mut log = Log::new();
    log.apply(add(1, MemberRole::Voter));
    log.apply(add(2, MemberRole::Voter));
    log.apply(add(3, MemberRole::Learner));
    let (name, peer) = ("n4".into(), "h4:1".into());
    let (role, replaces) = (MemberRole::Voter, Some(MemberId(2)));
    log.apply(Op::MemberAdd { id: MemberId(4), name, peer, role, replaces, join: [0; 32] });
    let check = |log: &Log, voters: &[u64], expected: [MemberRole; 5]| {
        let votes = |id: MemberId| voters.contains(&id.0);
        assert_eq!(
            [1, 2, 3, 4, 5].map(|id| log.machine.desired_role(MemberId(id), votes)),
            expected
        );
    };
    use MemberRole::*;
    check(&log, &[1, 2], [Voter, Voter, Learner, Voter, Removed]);
    check(&log, &[1, 4], [Voter, Removed, Learner, Voter, Removed]);
    // The replacement is removed before it votes, so the old member remains in the cluster.
    log.apply(Op::remove_member(MemberId(4)));
    check(&log, &[1, 2], [Voter, Voter, Learner, Removed, Removed]);
    check(&log, &[1, 2, 4], [Voter, Voter, Learner, Removed, Removed]);
}

/// The cluster version is not raised while a member runs an older release. If that
/// member is removed and the version is then raised, the member stops.
#[test]
fn an_older_release_is_waited_for() {
    let ops = || {
        let members =
            [add(1, MemberRole::Voter), add(2, MemberRole::Voter), register(1, 2), register(2, 1)];
        members.into_iter().chain([Op::RaiseVersion { to: 2 }])
    };
    let (mut new, mut old) = (Log::new(), Log::new());
    new.machine.set_supported_version(2);
    old.machine.set_supported_version(1);
    for op in ops() {
        assert_eq!(new.try_apply(op.clone()), old.try_apply(op));
    }
    assert_eq!(
        (new.machine.cluster_version(), new.machine.checksum()),
        (0, old.machine.checksum())
    );
    // A removed member does not prevent raising the cluster version. If it still receives that
    // entry, it stops.
    for log in [&mut new, &mut old] {
        log.apply(Op::remove_member(MemberId(2)));
    }
    new.apply(Op::RaiseVersion { to: 2 });
    let fault = old.try_apply(Op::RaiseVersion { to: 2 }).unwrap_err();
    assert!(matches!(fault, Fault::UnknownVersion { cluster_version: 2, known: 1, .. }), "{fault}");
    // An older member also stops if the state already uses the new rules, whatever cluster
    // version the entry has.
    new.machine.set_supported_version(1);
    let fault = new.entry(1, vec![Txn::of(put(1))]).unwrap_err();
    assert!(matches!(fault, Fault::UnknownVersion { cluster_version: 2, known: 1, .. }), "{fault}");
}

#[test]
fn the_checksum_of_an_earlier_entry_shows_since_when_states_differ() {
    let (mut one, mut other) = (Log::new(), Log::new());
    one.apply(put(1));
    other.apply(put(1));
    let (at, checksum) = (one.machine.position().index, one.machine.checksum());
    other.machine.apply_unlogged(&Txn::of(put(9)));
    for op in [put(2), put(3)] {
        one.apply(op.clone());
        other.apply(op);
    }
    let both = |index: u64| [&one, &other].map(|log| log.machine.checksum_at(Index(index)));
    assert_eq!(both(at.0), [Some(checksum); 2]);
    for later in [at.0 + 1, at.0 + 2] {
        assert!(matches!(both(later), [Some(one), Some(other)] if one != other), "{later}");
    }
    assert_eq!(both(at.0 + 3), [None; 2], "the entry is not applied yet");
}

/// One backup is restored twice, at different times and therefore different revisions. Neither
/// cluster issues a token that was issued by the other, or by the original cluster after the
/// backup. This includes etcd lease tokens, which are log indexes.
#[test]
fn one_backup_restored_twice_gives_no_token_twice() {
    let mut old = Log::new();
    old.apply(Op::Genesis { cluster: 4, issuer: [7; 16], cluster_version: 1 });
    old.apply(acquire("before", 1));
    old.apply(put(1));
    let backup = snapshot(&mut old.machine, 500);
    let after_restore = |revision: Option<u64>, identity| {
        let mut log = Log { machine: load(&backup), stamp: old.stamp };
        if let Some(revision) = revision {
            log.machine.restore(Revision(revision), identity).unwrap();
            // Reload from a snapshot, as the restored data directory does at its first start.
            log = log.reloaded();
        }
        log
    };
    let day = 86_400 << 20;
    let mut clusters = [
        after_restore(None, None),
        after_restore(Some(day), None),
        after_restore(Some(day + (1 << 20)), None),
        after_restore(Some(day + (2 << 20)), Some((5, [8; 16]))),
    ];
    let mut tokens = BTreeSet::new();
    for log in &mut clusters {
        let is_original = log.machine.restored_at() == Revision(0);
        assert_eq!(log.machine.lock(NamespaceId::DEFAULT, b"before").is_some(), is_original);
        for n in 0..200u64 {
            let reply = log.apply(acquire(&format!("l{n}"), 1_000 + n));
            let [OpReply::Call(call_reply)] = &reply.results[..] else { panic!("{reply:?}") };
            let CallReply::LockAcquire(grant) = &**call_reply else { panic!("{call_reply:?}") };
            // The lock and the session were created in one commit, so both have its revision as
            // their token.
            assert_eq!(grant.session_token, grant.token);
            assert!(tokens.insert(grant.token), "token {} was given before", grant.token);
            let create = SessionCreate {
                id: SessionId(5_000 + n),
                api: SessionApi::Etcd,
                ttl_ms: 1000,
                on_expire: OnExpire::Delete,
                name: "".into(),
                metadata: Vec::new(),
                secret: None,
            };
            let reply = log.apply(Op::SessionCreate(create));
            assert!(matches!(&reply.results[..], [OpReply::SessionCreated { .. }]));
        }
    }
    let leases = clusters.iter().flat_map(|log| log.machine.sessions(SessionId(4_999), 1_000));
    let leases: Vec<_> = leases.map(|s| s.token).collect();
    assert_eq!(leases.len(), 800);
    assert_eq!(
        leases.iter().collect::<BTreeSet<_>>().len(),
        800,
        "no two incarnations have one token"
    );
    let identities = clusters.map(|log| (log.machine.cluster(), log.machine.issuer()[0]));
    assert_eq!(identities, [(4, 7), (4, 7), (4, 7), (5, 8)]);
}

/// An expired reply is not returned, even if it was not dropped yet.
#[test]
fn an_expired_reply_is_not_returned() {
    let mut log = Log::new();
    let txn = |n: u16| {
        let mut id = [0; 16];
        id[..2].copy_from_slice(&n.to_le_bytes());
        Txn { request: Some(RequestId::Uuid(id)), ..Txn::of(put(1)) }
    };
    let remembered = |log: &Log| {
        let remembered = (0..600).filter(|n| {
            let txn = txn(*n);
            log.machine
                .remembered_reply(&txn.principal, &txn.request.unwrap(), txn.digest())
                .is_some()
        });
        remembered.count()
    };
    log.entry(1, (0..600).map(txn).collect()).unwrap();
    assert_eq!(remembered(&log), 600);
    log.stamp += 600_000 - 2;
    log.entry(1, Vec::new()).unwrap();
    assert_eq!(remembered(&log), 600);
    log.entry(1, Vec::new()).unwrap();
    assert_eq!(remembered(&log), 0);
    assert!(log.machine.counts().requests > 0, "some were not dropped yet");
}

/// A refused restore changes nothing, and a restored state continues from the given revision.
#[test]
fn a_refused_restore_changes_nothing() {
    let mut log = Log::new();
    log.apply(Op::Genesis { cluster: 4, issuer: [7; 16], cluster_version: 1 });
    for _ in 0..5 {
        log.apply(put(1));
    }
    let before = snapshot(&mut log.machine, 500);
    for (revision, identity) in
        [(6, None), (1 << 53, None), (100, Some((4, [8; 16]))), (100, Some((0, [8; 16])))]
    {
        assert!(log.machine.restore(Revision(revision), identity).is_err());
        assert_eq!(snapshot(&mut log.machine, 500), before);
    }
    let at = log.machine.restore(Revision(7), None).unwrap();
    assert_eq!((at, at.index), (log.machine.position(), Index(7)));
    log.apply(put(1));
    assert_eq!(log.machine.revision(), Revision(8));
}

#[test]
fn a_restored_copy_waits_for_started_voters_and_only_once() {
    let mut log = Log::new();
    log.apply(Op::Genesis { cluster: 1, issuer: [1; 16], cluster_version: CLUSTER_VERSION });
    log.machine.restore(Revision(1 << 20), None).unwrap();
    log.machine.await_voters(4);
    let expect = |voters| {
        Op::from(v1::RestoreConfigureRequest { voters: Some(voters), ..Default::default() })
    };
    for (op, missing, of_its_backup) in [
        (add(1, MemberRole::Voter), 3, 4),
        (register(1, CLUSTER_VERSION), 3, 4),
        (expect(3), 2, 3),
        (add(2, MemberRole::Voter), 2, 3),
        (register(2, CLUSTER_VERSION), 1, 3),
        (add(3, MemberRole::Learner), 1, 3),
        (register(3, CLUSTER_VERSION), 1, 3),
        (Op::MemberPromote { id: MemberId(3) }, 0, 3),
        (Op::remove_member(MemberId(3)), 0, 2),
        (expect(5), 0, 2),
    ] {
        log.apply(op);
        log = log.reloaded();
        assert_eq!(
            (log.machine.missing_voters(), log.machine.voters_to_restore()),
            (missing, of_its_backup)
        );
    }
}

fn founded() -> Log {
    let mut log = Log::new();
    log.apply(Op::Genesis { cluster: 1, issuer: [1; 16], cluster_version: CLUSTER_VERSION });
    log
}

#[test]
fn a_complete_copy_waits_for_an_operator_if_the_old_cluster_has_served() {
    let mut log = founded();
    log.machine.restore(Revision(1 << 20), None).unwrap();
    log.machine.await_voters(2);
    log.apply(Op::OldClusterServed);
    for id in [1, 2] {
        log.apply(add(id, MemberRole::Voter));
        log.apply(register(id, CLUSTER_VERSION));
    }

    let expect = |accept_loss| v1::RestoreConfigureRequest {
        voters: Some(1),
        accept_loss,
        ..Default::default()
    };
    log = log.reloaded();
    assert!(log.try_apply(expect(false).into()).unwrap().is_err());
    assert!(log.machine.is_waiting_copy());

    log.apply(expect(true).into());
    log.apply(Op::OldClusterServed);
    assert!(!log.machine.is_waiting_copy() && !log.machine.is_blocked_by_old_cluster());
}

#[test]
fn of_two_members_that_count_on_each_other_only_one_leaves() {
    let mut log = founded();
    for id in 1..=4 {
        log.apply(add(id, MemberRole::Voter));
    }
    let leave = |id, other| Op::MemberRemove {
        id: MemberId(id),
        by: Remover::Itself,
        remaining: vec![MemberId(other)],
    };

    log.apply(leave(1, 2));
    assert!(log.try_apply(leave(2, 1)).unwrap().is_err());
    assert_eq!(
        log.reloaded().machine.member(MemberId(1)).unwrap().removed_by,
        Some(Remover::Itself)
    );
}

fn report_fork(id: u64, holds_work: bool) -> Op {
    let cause = if holds_work { v1::BackupForkCause::Rollback } else { Default::default() }.into();
    v1::BackupReportForkRequest { cluster_id: 1, id, cause, ..Default::default() }.into()
}

impl Log {
    fn begins(&mut self, key: &str) -> bool {
        let begin = v1::IdempotencyBeginRequest { key: key.into(), ..Default::default() };
        self.try_apply(begin.into()).unwrap().is_ok()
    }
}

#[test]
fn a_fork_at_an_own_restart_holds_new_attempts_until_its_loss_is_accepted() {
    let mut log = founded();
    log.apply(Op::MajorityRestarted { id: 7, committed: Index(0) });
    log.apply(report_fork(8, true));
    log.apply(report_fork(7, false));
    assert!(log.begins("running"), "those reports only raise an alarm");
    let attempt = log.machine.revision().0;

    log.apply(report_fork(7, true));
    for id in 0..100 {
        log.apply(report_fork(id, false));
    }
    log = log.reloaded();
    assert!(!log.begins("new"), "no other report ends the hold");
    log.apply(
        v1::IdempotencyCompleteRequest { key: "running".into(), attempt, ..Default::default() }
            .into(),
    );
    assert!(log.begins("running"), "results are still replayed");

    log.apply(v1::BackupAcceptLossRequest::default().into());
    for id in 100..200 {
        log.apply(report_fork(id, false));
    }
    log.apply(report_fork(7, true));
    assert!(log.begins("new"), "a restarted backup does not undo the decision");
    assert!(log.machine.settle_remaining_ms() > 0);
}
