//! Tests the checks themselves: each deliberate bug must be found by some seed, and by the check
//! that is meant for it. Correct runs must pass.
//!
//! The search for a rare bug begins at a seed that is known to find it. If a change to the
//! simulator makes such a test slow, `--nocapture` shows the seed to begin with.

use std::ops::Range;
use std::panic::catch_unwind;
use std::sync::Arc;
use tenure_machine::*;
use tenure_replica::Sabotage;
use tenure_sim::disk::DiskBug;
use tenure_sim::world::{ApiRequest, Bug, Options, run};

const NS: NamespaceId = NamespaceId::DEFAULT;

/// Messages of the member's own assertions about an inconsistent log, which also count as detecting
/// a bug.
const ASSERTED: [&str; 2] = ["would replace what is committed", "follows one of term"];

/// Runs seeds with this bug. The first error must contain one of these phrases.
fn assert_caught_with(options: Options, seeds: Range<u64>, findings: &[&str]) {
    let complaint = seeds.clone().find_map(|seed| {
        // A member that panics because of the bug has noticed it as well.
        let result = catch_unwind(|| run(seed, options));
        let reason =
            result.map(Result::err).unwrap_or_else(|panic| panic.downcast_ref::<String>().cloned());
        reason.map(|reason| (seed, reason))
    });
    let (seed, reason) = complaint.unwrap_or_else(|| panic!("no seed of {seeds:?} notices it"));
    // With `--nocapture`, this shows how many seeds of the range were needed.
    println!("{:?}: seed {seed} of {seeds:?}", std::thread::current().name());
    assert!(findings.iter().chain(&ASSERTED).any(|w| reason.contains(w)), "{reason}");
}

fn assert_caught(bug: Bug, seeds: Range<u64>, findings: &[&str]) {
    assert_caught_with(Options { bug: Some(bug), ..Options::default() }, seeds, findings);
}

/// Like `caught`, for a single-member cluster.
fn assert_caught_alone(bug: Bug, findings: &[&str]) {
    assert_caught_with(
        Options { bug: Some(bug), alone: true, ..Options::default() },
        0..80,
        findings,
    );
}

fn assert_caught_with_wipes(bug: Bug, findings: &[&str]) {
    assert_caught_with(
        Options { bug: Some(bug), wipes: true, ..Options::default() },
        0..100,
        findings,
    );
}

/// Checks that a bug in the API layer that modifies requests is detected.
fn assert_caught_in_request(tamper: fn(&mut ApiRequest<'_>), findings: &[&str]) {
    assert_caught_in_request_from(0, tamper, findings);
}

fn assert_caught_in_request_from(seed: u64, tamper: fn(&mut ApiRequest<'_>), findings: &[&str]) {
    assert_caught_with(
        Options { tamper_request: Some(tamper), ..Options::default() },
        seed..seed + 300,
        findings,
    );
}

/// Checks that a bug in the API layer that modifies replies is detected.
fn assert_caught_in_reply(tamper: fn(&Txn, &mut Reply), findings: &[&str]) {
    assert_caught_in_reply_from(0, tamper, findings);
}

fn assert_caught_in_reply_from(seed: u64, tamper: fn(&Txn, &mut Reply), findings: &[&str]) {
    assert_caught_with(
        Options { tamper_reply: Some(tamper), ..Options::default() },
        seed..seed + 300,
        findings,
    );
}

fn assert_caught_in_reply_alone(tamper: fn(&Txn, &mut Reply), findings: &[&str]) {
    assert_caught_with(
        Options { tamper_reply: Some(tamper), alone: true, ..Options::default() },
        0..80,
        findings,
    );
}

fn calls(txn: &mut Txn) -> impl Iterator<Item = &mut Call> {
    txn.then
        .iter_mut()
        .filter_map(|op| if let Op::Call(asked) = op { Some(&mut asked.call) } else { None })
}

fn first_call(txn: &Txn) -> Option<&Call> {
    txn.then.first().and_then(|op| if let Op::Call(asked) = op { Some(&asked.call) } else { None })
}

fn success(reply: CallReply) -> Result<TxnReply, Rejection> {
    Ok(TxnReply { succeeded: true, results: vec![reply.into()] })
}

fn grant(acquire: &v1::LockAcquireRequest, token: u64) -> Result<TxnReply, Rejection> {
    let session = acquire.session;
    success(CallReply::LockAcquire(v1::LockAcquireReply {
        token,
        session,
        depth: 1,
        ..Default::default()
    }))
}

fn assert_sabotage_caught(sabotage: Sabotage, seeds: Range<u64>, findings: &[&str]) {
    assert_caught(Bug::Inside(sabotage), seeds, findings);
}

#[test]
#[ignore = "needs time"]
fn a_log_that_is_dropped_before_the_results_are_synced() {
    let bug = Some(Bug::Inside(Sabotage::SkipRecordSync));
    assert_caught_with(
        Options { bug, records: true, alone: true, ..Options::default() },
        0..20,
        &["has lost"],
    );
}

#[test]
#[ignore = "needs time"]
fn a_vote_of_a_member_whose_last_write_was_damaged() {
    let bug = Some(Bug::Inside(Sabotage::VoteWithTornLog));
    assert_caught_with(
        Options { bug, disks: true, ..Options::default() },
        0..60,
        // If a member has applied the lost write, it forks, and no longer serves.
        &["gave", "here and was", "as the previous version", "had been reported", "does not serve"],
    );
}

#[test]
#[ignore = "needs time"]
fn an_acknowledgement_before_the_sync() {
    assert_sabotage_caught(
        Sabotage::AckBeforeSync,
        0..60,
        &[
            "older than what the member has acknowledged",
            "gave",
            "changed",
            "is led by",
            "instead of",
            "an invalid message",
        ],
    );
}

#[test]
#[ignore = "needs time"]
fn a_message_before_term_and_vote_are_synced() {
    assert_sabotage_caught(
        Sabotage::SendBeforeSync,
        0..60,
        &[
            "older than what the member has acknowledged",
            "gave",
            "is led by",
            "instead of",
            "an invalid message",
        ],
    );
}

#[test]
#[ignore = "needs time"]
fn a_vote_that_is_forgotten() {
    assert_sabotage_caught(
        Sabotage::ForgetVote,
        0..60,
        &["is led by", "term should be set", "an invalid message"],
    );
}

#[test]
#[ignore = "needs time"]
fn a_read_without_a_read_index() {
    assert_sabotage_caught(Sabotage::SkipReadIndex, 0..120, &["a read at"]);
}

#[test]
#[ignore = "needs time"]
fn a_read_served_from_local_state() {
    assert_caught(Bug::SkipReadIndex, 0..60, &["a read at"]);
}

#[test]
#[ignore = "needs time"]
fn a_renewal_accepted_without_confirmation() {
    assert_caught(Bug::RenewAtOnce, 0..60, &["was owed until", "was accepted"]);
}

#[test]
#[ignore = "needs time"]
fn a_wiped_member_that_keeps_its_id() {
    let findings = [
        "an invalid message",
        "gave",
        "instead of",
        "is led by",
        "on a directory that is not its own",
    ];
    assert_caught_with_wipes(Bug::Inside(Sabotage::ForgetStorage), &findings);
}

#[test]
#[ignore = "needs time"]
fn a_majority_of_wiped_members_that_founds_a_cluster() {
    assert_caught_with_wipes(Bug::BootstrapWithMajority, &["on a directory that is not its own"]);
}

#[test]
#[ignore = "needs time"]
fn a_connected_member_that_is_replaced() {
    assert_caught_with_wipes(
        Bug::Inside(Sabotage::ReplaceConnected),
        &["replaced while it is connected", "withdrawn its consent"],
    );
}

#[test]
#[ignore = "needs time"]
fn a_fork_that_is_ignored() {
    let run = |seed| {
        tenure_sim::world::run_rollback(seed, false, Some(Bug::Inside(Sabotage::IgnoreFork)))
    };
    let findings = ["discarded the best copy", "gone without an alarm"];
    assert!(
        (0..50)
            .filter_map(|seed| run(seed).err())
            .any(|reason| findings.iter().any(|word| reason.contains(word)))
    );
}

#[test]
#[ignore = "needs time"]
fn a_local_flag_in_apply() {
    // Either the state comparison or the change comparison may detect the divergence first.
    assert_sabotage_caught(Sabotage::LocalFlagInApply, 0..20, &["gave", "here and was"]);
}

#[test]
#[ignore = "needs time"]
fn an_entry_that_is_applied_twice() {
    // Applying an entry twice may first show as a compare that fails the second time, or as a
    // register that reverts. States can also diverge, because a member that installed a snapshot
    // has applied the entry only once.
    assert_sabotage_caught(
        Sabotage::ApplyTwice,
        0..20,
        &[
            "and again at",
            "was refused and is done at",
            "no order explains",
            "gave",
            "was acknowledged at",
        ],
    );
}

#[test]
#[ignore = "needs time"]
fn a_grant_to_a_dead_session() {
    // The bug: a wait that ended with its session is reported as granted.
    let tamper = |txn: &Txn, reply: &mut Reply| {
        if let (Some(Call::LockAcquire(acquire)), Err(Rejection::SessionExpired { .. })) =
            (first_call(txn), &reply.result)
            && acquire.name.starts_with("lock")
        {
            reply.result = grant(acquire, reply.revision.0 + 1);
        }
    };

    assert_caught_in_reply(tamper, &["which had ended at"]);
}

#[test]
#[ignore = "needs time"]
fn a_forward_that_is_repeated() {
    // Deletion records do not identify their call. So a repeated deletion is detected through the
    // register's value, or through a failed compare.
    let findings = [
        "and again at",
        "was refused and is done at",
        "no order explains",
        "whose session had ended",
    ];
    assert_caught(Bug::RepeatForward, 0..60, &findings);
}

/// A bug that gives the holder's grant to a client that was refused the lock.
fn second_holder(txn: &Txn, reply: &mut Reply) {
    if let (Some(Call::LockAcquire(acquire)), Err(Rejection::Held { holder, .. })) =
        (first_call(txn), &reply.result)
        && acquire.name.starts_with("lock")
    {
        reply.result = grant(acquire, holder.token.0);
    }
}

#[test]
#[ignore = "needs time"]
fn a_second_holder() {
    assert_caught_in_reply(second_holder, &["went to", "is held by"]);
}

/// A bug that gives a retry the reply of another request.
fn wrong_replay(_: &Txn, reply: &mut Reply) {
    if reply.replayed {
        reply.revision = reply.revision.next();
    }
}

#[test]
#[ignore = "needs time"]
fn a_different_reply_to_a_retry() {
    assert_caught_in_reply(
        wrong_replay,
        &["was acknowledged at", "got the reply", "had been reported"],
    );
}

#[test]
#[ignore = "needs time"]
fn a_number_for_each_try() {
    // The checks may detect a side effect of the repeated request first, as in
    // `a_forward_that_is_repeated`.
    assert_caught_in_request(
        |api| {
            if let Some(RequestId::Series { seq, .. }) = &mut api.txn.request {
                *seq += 1_000_000 * u64::from(api.attempt - 1);
            }
        },
        &[
            "and again at",
            "was refused and is done at",
            "did nothing and is done",
            "no order explains",
            "ran again",
        ],
    );
}

#[test]
#[ignore = "needs time"]
fn open_requests_treated_as_acknowledged() {
    assert_caught_in_request(
        |api| {
            if let Some(RequestId::Series { seq, acked_below, .. }) = &mut api.txn.request {
                *acked_below = *seq;
            }
        },
        &["is treated as acknowledged"],
    );
}

#[test]
#[ignore = "needs time"]
fn a_clock_that_runs_fast() {
    assert_caught(Bug::FastClock, 0..60, &["was owed until"]);
}

#[test]
#[ignore = "needs time"]
fn logs_that_are_cut() {
    assert_caught(
        Bug::CutLogs,
        0..60,
        &["older than what", "gave", "instead of", "is refused", "an invalid message"],
    );
}

#[test]
#[ignore = "needs time"]
fn disks_that_do_not_sync() {
    assert_caught(
        Bug::Disk(DiskBug::Sync),
        0..60,
        &["is refused", "gave", "older than what", "an invalid message"],
    );
}

#[test]
#[ignore = "needs time"]
fn an_api_that_substitutes_a_newer_lock_token() {
    assert_caught_in_request(
        |api| {
            for require in &mut api.txn.requires {
                let newest = api.machine.lock(NS, &require.name).map(|lock| lock.newest);
                require.token = newest.unwrap_or(require.token);
            }
        },
        &["a guarded write of lock"],
    );
}

#[test]
#[ignore = "needs time"]
fn an_api_that_substitutes_a_newer_leader_token() {
    assert_caught_in_request(
        |api| {
            for call in calls(api.txn) {
                if let Call::LockPublish(publish) = call
                    && let Some(holder) =
                        api.machine.lock(NS, publish.name.as_bytes()).and_then(|lock| lock.holder)
                {
                    publish.token = holder.token.0;
                    publish.session = holder.session.0;
                }
            }
        },
        &["a publication of lock e"],
    );
}

#[test]
#[ignore = "needs time"]
fn an_api_that_substitutes_a_newer_instance_token() {
    assert_caught_in_request_from(
        67,
        |api| {
            for call in calls(api.txn) {
                if let Call::ServiceHeartbeat(v1::ServiceHeartbeatRequest {
                    service,
                    instance,
                    token,
                    ..
                })
                | Call::ServiceDrain(v1::ServiceDrainRequest {
                    service,
                    instance,
                    token,
                    ..
                }) = call
                {
                    *token = api
                        .machine
                        .instance(NS, service, instance)
                        .map(|current| current.token.0)
                        .or(*token);
                }
            }
        },
        &["a report about an instance of instance"],
    );
}

#[test]
#[ignore = "needs time"]
fn permits_without_slots() {
    // The bug: permits are reported as slots 0 to n-1, instead of their real slots.
    let tamper = |_: &Txn, reply: &mut Reply| {
        let by_count = |slots: &mut Vec<u32>| *slots = (0..slots.len() as u32).collect();
        if let Ok(TxnReply { results, .. }) = &mut reply.result
            && let Some(OpReply::Call(reply)) = results.first_mut()
        {
            match Arc::make_mut(reply) {
                CallReply::LockAcquire(grant) => by_count(&mut grant.slots),
                CallReply::LockAcquireMany(grant) => {
                    grant.locks.iter_mut().for_each(|lock| by_count(&mut lock.slots))
                }
                _ => {}
            }
        }
    };

    let findings =
        ["of lock permits went to", "which had not been ended", "a guarded write of lock permits"];
    assert_caught_in_reply(tamper, &findings);
}

#[test]
#[ignore = "needs time"]
fn a_reader_beside_a_writer() {
    // The bug: a reader that was refused the lock gets a successful reply.
    let tamper = |txn: &Txn, reply: &mut Reply| {
        if let Some(Call::LockAcquire(acquire)) = first_call(txn)
            && let Err(Rejection::Held { .. } | Rejection::TimeoutWaiting { .. }) = reply.result
            && acquire.mode() == v1::LockMode::Shared
        {
            reply.result = grant(acquire, reply.revision.0);
        }
    };

    let findings = ["of lock rw went to", "which had not been ended", "a guarded write of lock rw"];
    assert_caught_in_reply_from(61, tamper, &findings);
}

#[test]
#[ignore = "needs time"]
fn a_publish_that_ignores_the_expected_version() {
    assert_caught_in_request(
        |api| {
            for call in calls(api.txn) {
                if let Call::ConfigPublish(publish) = call {
                    publish.expect_version = None;
                }
            }
        },
        &["and expected version"],
    );
}

#[test]
#[ignore = "needs time"]
fn leadership_passed_to_the_wrong_successor() {
    assert_caught_in_request_from(
        122,
        |api| {
            for call in calls(api.txn) {
                if let Call::LockRelease(release) = call {
                    release.to = None;
                }
            }
        },
        &["was to lead under"],
    );
}

#[test]
#[ignore = "needs time"]
fn markers_that_a_jump_of_the_clock_clears_away() {
    assert_caught_in_request(
        |api| {
            const A_MINUTE_LATER: u64 = 1_700_000_060_000;
            if let Some(Call::IdempotencyOnce(once)) = first_call(api.txn)
                && api.wall_ms > A_MINUTE_LATER
            {
                let key = once.key.clone();
                api.first.push(Txn::of(
                    v1::IdempotencyDeleteRequest { key, ..Default::default() }.into(),
                ));
            }
        },
        &["was granted wrongly", "has result", "before its retention is over"],
    );
}

#[test]
#[ignore = "needs time"]
fn a_late_result_that_is_refused() {
    let tamper = |txn: &Txn, reply: &mut Reply| {
        if matches!(first_call(txn), Some(Call::IdempotencyComplete(_))) && reply.result.is_ok() {
            reply.result = Err(RuleError::new(RuleErrorCode::Fenced, "it is too late").into());
        }
    };

    assert_caught_in_reply(tamper, &["was refused, and nothing had replaced it"]);
}

#[test]
#[ignore = "needs time"]
fn a_confirmed_reservation_that_is_cancelled() {
    let tamper = |txn: &Txn, reply: &mut Reply| {
        if let (Some(Call::ReservationCancel(hold)), Err(_)) = (first_call(txn), &reply.result) {
            let id = hold.id;
            let state = HoldState::Cancelled.into();
            let cancelled = v1::ReservationReply { id, state, quantity: 1, ..Default::default() };
            reply.result = success(CallReply::ReservationCancel(cancelled));
        }
    };

    assert_caught_in_reply(tamper, &["became"]);
}

#[test]
#[ignore = "needs time"]
fn results_and_markers_that_expire_early() {
    assert_caught_in_request_from(
        56,
        |api| {
            for call in calls(api.txn) {
                match call {
                    Call::IdempotencyBegin(begin) => begin.retention_ms = Some(60_000),
                    Call::IdempotencyOnce(once) => once.retention_ms = Some(3_600_000),
                    _ => {}
                }
            }
        },
        &["before its retention is over"],
    );
}

#[test]
#[ignore = "needs time"]
fn replies_that_are_forgotten_early() {
    assert_caught(Bug::ForgetReplies, 0..300, &["ran again"]);
}

#[test]
#[ignore = "needs time"]
fn ticks_that_are_taken_from_the_clock() {
    assert_caught_in_request_from(
        86,
        |api| {
            if let Some(Op::Tick(tick)) = api.txn.then.first_mut() {
                tick.at = api.wall_ms.clamp(tick.at, tick.next - 1);
                let schedule = api.machine.object::<Schedule>(NS, tick.name.as_bytes());
                tick.seen = schedule.map_or(tick.seen, |schedule| schedule.last);
            }
        },
        &["was taken at"],
    );
}

#[test]
#[ignore = "needs time"]
fn a_tick_that_ends_a_pause() {
    // The bug: a tick also resumes another, paused schedule.
    assert_caught_in_request_from(
        57,
        |api| {
            let mut all = api.machine.objects::<Schedule>(NS, b"", None, 100).into_iter();
            if let Some(Op::Tick(_)) = api.txn.then.first()
                && let Some((name, _)) = all.find(|(_, schedule)| schedule.paused)
            {
                let name = String::from_utf8_lossy(&name).into();
                api.first
                    .push(Txn::of(v1::ScheduleResumeRequest { name, ..Default::default() }.into()));
            }
        },
        &["and it was paused at"],
    );
}

#[test]
#[ignore = "needs time"]
fn overlapping_jobs_of_a_schedule() {
    assert_caught_in_request(
        |api| {
            for call in calls(api.txn) {
                if let Call::SchedulePut(put) = call {
                    put.no_overlap = false;
                }
            }
        },
        &["beside job"],
    );
}

#[test]
#[ignore = "needs time"]
fn leader_tasks_that_no_member_takes_over() {
    assert_caught(Bug::OneRunner, 0..300, &["is not done"]);
}

#[test]
#[ignore = "needs time"]
fn a_health_report_from_a_former_leader() {
    assert_caught_in_request_from(
        234,
        |api| {
            if let Some(Op::Probed(probed)) = api.txn.then.first_mut() {
                probed.term = api.machine.position().term.0;
            }
        },
        &["and the log had come to term"],
    );
}

#[test]
#[ignore = "needs time"]
fn a_content_that_breaks_its_schema() {
    assert_caught(Bug::SkipSchema, 0..300, &["breaks the schema"]);
}

#[test]
#[ignore = "needs time"]
fn a_candidate_rolled_out_to_all_instances() {
    assert_caught_in_request(
        |api| {
            for call in calls(api.txn) {
                if let Call::ConfigStage(stage) = call {
                    stage.rollout.iter_mut().for_each(|rollout| rollout.share = ROLLOUT_ALL);
                }
            }
        },
        &["after ConfigStage"],
    );
}

#[test]
#[ignore = "needs time"]
fn one_permit_more() {
    assert_caught_in_request(
        |api| {
            for call in calls(api.txn) {
                if let Call::LockResize(resize) = call {
                    resize.of += 1;
                }
            }
        },
        &["clients saw the permits change"],
    );
}

// Bugs that affect ZooKeeper clients.

fn with_tree() -> Options {
    Options { tree: true, ..Options::default() }
}

fn new_nodes(txn: &mut Txn) -> impl Iterator<Item = &mut NewZnode> {
    let writes = txn
        .then
        .iter_mut()
        .filter_map(|op| if let Op::Tree(write) = op { Some(write) } else { None });
    let changes = writes.flat_map(|write| &mut write.changes);
    changes.filter_map(|change| if let TreeChange::Create(new) = change { Some(new) } else { None })
}

#[test]
#[ignore = "needs time"]
fn a_write_behind_a_lost_one() {
    assert_caught_with(
        Options { bug: Some(Bug::SkipLostWrite), ..with_tree() },
        71..371,
        &["before it was lost"],
    );
}

#[test]
#[ignore = "needs time"]
fn events_after_the_reply() {
    assert_caught_with(
        Options { bug: Some(Bug::LateEvents), ..with_tree() },
        0..20,
        &["before its events"],
    );
}

#[test]
#[ignore = "needs time"]
fn sequence_numbers_picked_by_the_api() {
    let tamper = |api: &mut ApiRequest<'_>| {
        // Only change writes with a single znode: a second znode of the same name would just make
        // the write fail.
        if let [new] = &mut new_nodes(api.txn).collect::<Vec<_>>()[..]
            && let (Some(0), Ok(root)) = (new.path.rfind('/'), api.machine.znode("/", &[], 0))
            && std::mem::take(&mut new.is_sequential)
        {
            new.path = format!("{}{:010}", new.path, root.creations).into();
        }
    };

    assert_caught_with(
        Options { tamper_request: Some(tamper), ..with_tree() },
        0..20,
        &["is issued after sequence number"],
    );
}

#[test]
#[ignore = "needs time"]
fn ephemeral_nodes_that_stay() {
    let tamper = |api: &mut ApiRequest<'_>| {
        new_nodes(api.txn).for_each(|new| new.lifetime = ZnodeLifetime::UntilDeleted)
    };

    assert_caught_with(
        Options { tamper_request: Some(tamper), ..with_tree() },
        0..20,
        &["outlives its session"],
    );
}

#[test]
#[ignore = "needs time"]
fn a_failed_multi_that_leaves_changes() {
    let tamper = |_: &Txn, reply: &mut Reply| {
        if let Ok(TxnReply { results, .. }) = &mut reply.result
            && matches!(&results[..], [OpReply::Tree(TreeReply::Done(done))] if done.len() > 1)
        {
            results[0] = OpReply::Tree(TreeReply::Failed { at: 1, reason: ZnodeError::BadVersion });
        }
    };

    assert_caught_with(
        Options { tamper_reply: Some(tamper), ..with_tree() },
        0..20,
        &["but changed the tree"],
    );
}

#[test]
#[ignore = "needs time"]
fn honest_clients_of_the_tree_pass_and_reach_the_hard_cases() {
    let reports: Vec<_> = (0..12).map(|seed| run(seed, with_tree()).unwrap()).collect();
    assert_eq!(reports[0].hash, run(0, with_tree()).unwrap().hash);
    for case in [
        "writes refused behind a lost one",
        "writes refused after a move",
        "multis that failed half-way",
        "sequence names",
        "moved sessions",
        "expired sessions with nodes",
        "closed sessions with nodes",
        "reads of the tree",
    ] {
        assert!(reports.iter().any(|report| report.counts.sum(case) > 0), "no run has {case}");
    }
}

// Bugs that affect Consul clients.

fn with_consul() -> Options {
    Options { consul: true, ..Options::default() }
}

fn new_session<'a>(api: &'a mut ApiRequest<'_>) -> Option<&'a mut consul::ConsulSession> {
    let [Op::Consul(write)] = &mut api.txn.then[..] else { return None };
    if let [consul::ConsulOp::SessionCreate(new)] = &mut write.ops[..] { Some(new) } else { None }
}

#[test]
#[ignore = "needs time"]
fn an_api_that_drops_the_lock_delay() {
    let tamper = |api: &mut ApiRequest<'_>| {
        new_session(api).into_iter().for_each(|new| new.lock_delay_ns = 0)
    };

    assert_caught_with(
        Options { tamper_request: Some(tamper), ..with_consul() },
        0..20,
        &["within the lock delay"],
    );
}

#[test]
#[ignore = "needs time"]
fn an_api_that_drops_the_checks_of_a_session() {
    let tamper =
        |api: &mut ApiRequest<'_>| new_session(api).into_iter().for_each(|new| new.checks.clear());
    assert_caught_with(
        Options { tamper_request: Some(tamper), ..with_consul() },
        0..20,
        &["outlives its check"],
    );
}

#[test]
#[ignore = "needs time"]
fn an_api_that_grants_a_held_key() {
    let tamper = |_: &Txn, reply: &mut Reply| {
        if let Ok([OpReply::Consul(response)]) =
            reply.result.as_mut().map(|done| &mut done.results[..])
        {
            *response = consul::ConsulReply::Done(Vec::new());
        }
    };

    assert_caught_with(
        Options { tamper_reply: Some(tamper), ..with_consul() },
        0..20,
        &["two holders", "within the lock delay"],
    );
}

#[test]
#[ignore = "needs time"]
fn honest_clients_of_consul_pass_and_take_over_locks() {
    let reports: Vec<_> = (0..6).map(|seed| run(seed, with_consul()).unwrap()).collect();
    assert!(reports.iter().any(|report| report.counts.sum("grants after a lock delay") > 0));
}

// Single-member clusters. Any check may be the first to notice that the directory has changed.

#[test]
#[ignore = "needs time"]
fn a_disk_that_does_not_sync() {
    assert_caught_alone(Bug::Disk(DiskBug::Sync), &[""]);
}

#[test]
#[ignore = "needs time"]
fn a_disk_that_does_not_sync_names() {
    assert_caught_alone(Bug::Disk(DiskBug::SyncDirectory), &[""]);
}

#[test]
#[ignore = "needs time"]
fn a_lost_sector() {
    assert_caught_alone(Bug::Disk(DiskBug::LoseSector), &[""]);
}

#[test]
#[ignore = "needs time"]
fn a_premature_reply() {
    assert_caught_alone(
        Bug::EarlyReplies,
        &["was reported at", "had been seen", "had been reported", "was acknowledged", "went back"],
    );
}

#[test]
#[ignore = "needs time"]
fn a_log_that_is_cut() {
    assert_caught_alone(Bug::CutLogs, &[""]);
}

#[test]
#[ignore = "needs time"]
fn an_older_directory() {
    assert_caught_alone(Bug::OldDirectories, &[""]);
}

#[test]
#[ignore = "needs time"]
fn a_second_holder_of_one_member() {
    assert_caught_in_reply_alone(second_holder, &["went to", "is held by"]);
}

#[test]
#[ignore = "needs time"]
fn a_clock_of_one_member_that_runs_fast() {
    assert_caught_alone(Bug::FastClock, &["was owed until"]);
}

#[test]
#[ignore = "needs time"]
fn a_different_reply_to_a_retry_at_a_single_member() {
    assert_caught_in_reply_alone(
        wrong_replay,
        &["got the reply", "was acknowledged at", "had been reported"],
    );
}

#[test]
#[ignore = "needs time"]
fn a_reply_may_be_kept_longer_if_the_leader_dies_after_an_idle_period() {
    run(297_365_416_066_299, Options::default()).unwrap();
}

#[test]
#[ignore = "needs time"]
fn honest_runs_pass_and_are_the_same_twice() {
    for (seed, alone) in (0..10).flat_map(|seed| [(seed, false), (seed, true)]) {
        let options = Options { alone, ..Options::default() };
        let first = run(seed, options).unwrap();
        assert_eq!(first.hash, run(seed, options).unwrap().hash, "seed {seed}, alone {alone}");
    }
}
