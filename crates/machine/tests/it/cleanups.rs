//! The cleanup of a job that ends badly. The job has the key `k` in the queue `q`.

use tenure_machine::v1::OnUnknown;
use tenure_machine::v1::idempotency_fail_request::How;
use tenure_machine::v1::idempotency_reconcile_request::Decision;
use tenure_machine::*;

use crate::job_steps::{
    DAY_MS, begin_charge, begin_with, call, fail_charge, of_step, read, read_charge, receive,
};
use crate::work::{Log, m};

/// Longer than the default visibility timeout, and the default lease of a step.
const LEASES_MS: u64 = 61_000;

fn payout() -> v1::NewJob {
    m!(NewJob, key: "k", payload: "p".repeat(500), max_attempts: 1u32)
}

fn enqueue(log: &mut Log, queue: &str, job: v1::NewJob) {
    let settings = m!(QueueSettings, cleanup: "cleanups".to_owned());
    log.run(m!(QueueConfigureRequest, queue: queue, settings: settings));
    log.run(m!(EnqueueRequest, queue: queue, jobs: [job]));
}

fn running_job() -> (Log, v1::DeliveredJob) {
    let mut log = Log::current();
    enqueue(&mut log, "q", payout());
    let job = receive(&mut log, "q").remove(0);
    (log, job)
}

fn nack(job: &v1::DeliveredJob) -> v1::NackRequest {
    m!(NackRequest, id: &job.id, token: job.token, reason: "broken")
}

fn reject(log: &mut Log, job: &v1::DeliveredJob) {
    log.run(v1::NackRequest { dead: true, ..nack(job) });
}

fn ack(log: &mut Log, job: &v1::DeliveredJob) {
    log.run(m!(AckRequest, receipts: [m!(JobReceipt, id: &job.id, token: job.token)]));
}

fn cancel(log: &mut Log) {
    log.run(m!(JobCancelRequest, queue: "q", key: "k", force: true));
}

#[track_caller]
fn only_cleanup(log: &mut Log) -> v1::DeliveredJob {
    let [cleanup] = receive(log, "cleanups").try_into().expect("one cleanup is ready");
    cleanup
}

fn ask(
    log: &mut Log,
    cleanup: &v1::DeliveredJob,
    decision: Option<Decision>,
) -> v1::StepOutcomeReply {
    let mut request = m!(StepOutcomeRequest, id: &cleanup.id, token: cleanup.token, name: "charge");
    if let Some(decision) = decision {
        // The server fills in the key before the log.
        let decision = m!(IdempotencyReconcileRequest, key: "charge", decision: decision);
        request.decision = Some(Box::new(decision));
    }

    match call(log, request) {
        Ok(CallReply::StepOutcome(reply)) => reply,
        other => panic!("{other:?}"),
    }
}

fn jobs_in(log: &Log, state: &str) -> u64 {
    let index = JOB_STATES.iter().position(|name| *name == state).unwrap();
    log.machine.job_counts().states[index]
}

fn purge(queue: &str, state: &str) -> v1::PurgeRequest {
    m!(PurgeRequest, queue: queue, confirm: queue, states: [state.to_owned()])
}

#[test]
fn a_purge_skips_a_cleanup_only_by_force() {
    let mut ready = Log::current();
    enqueue(&mut ready, "q", payout());
    let (mut leased, job) = running_job();
    let mut dead = leased.fork();
    dead.run(v1::NackRequest { dead: true, mistake: true, ..nack(&job) });

    for (mut log, state) in [(ready, "ready"), (leased, "leased"), (dead, "dead")] {
        let refusal = call(&mut log, purge("q", state)).unwrap_err();
        assert!(refusal.contains("without its cleanup"), "{refusal}");
        assert_eq!(jobs_in(&log, state), 1);

        log.run(v1::PurgeRequest { force: true, ..purge("q", state) });
        assert_eq!(jobs_in(&log, state), 0);
        assert!(receive(&mut log, "cleanups").is_empty());
    }
}

#[test]
fn a_job_that_is_done_needs_no_force() {
    let (mut log, job) = running_job();
    ack(&mut log, &job);

    log.run(purge("q", "done"));

    assert_eq!(jobs_in(&log, "done"), 0);
}

#[test]
fn each_bad_end_starts_one_cleanup_with_the_payload_and_the_key() {
    let (mut running, job) = running_job();
    let ends: [(Op, &str); 3] = [
        (nack(&job).into(), "attempts-spent"),
        (v1::NackRequest { dead: true, ..nack(&job) }.into(), "rejected"),
        (m!(JobCancelRequest, id: &job.id, force: true, reason: "broken").into(), "cancelled"),
    ];

    for (end, cause) in ends {
        let mut log = running.fork();
        log.run(end);
        cancel(&mut log);
        log.apply(LEASES_MS, Vec::new());

        let cleanup = only_cleanup(&mut log.fork());
        let ended = m!(
            EndedJob, id: &job.id, queue: "q", cause: cause, reason: "broken",
            effect_key: &job.effect_key, may_have_run: true
        );
        assert_eq!(cleanup.ended.as_deref(), Some(&ended));
        assert_eq!(cleanup.payload, job.payload);
        assert_eq!(cleanup.key(), "k");
        assert_ne!(cleanup.effect_key, job.effect_key);
    }
}

#[test]
fn expired_jobs_of_two_queues_get_their_own_cleanups_although_their_keys_are_equal() {
    let mut log = Log::current();
    for queue in ["q", "other"] {
        enqueue(&mut log, queue, v1::NewJob { ttl_ms: Some(10), ..payout() });
    }

    log.apply(10, Vec::new());

    let [first, second] = receive(&mut log, "cleanups").try_into().unwrap();
    assert_ne!(first.effect_key, second.effect_key);
    let ended = first.ended.unwrap();
    assert_eq!(ended.cause, "expired");
    assert!(!ended.may_have_run);
}

#[test]
fn any_other_death_stays_retryable_until_the_job_is_cancelled() {
    let (mut running, job) = running_job();
    let mistake = v1::NackRequest { dead: true, mistake: true, ..nack(&job) };
    let unconfirmed = v1::NackRequest { dead: true, unconfirmed: true, ..nack(&job) };

    for death in [mistake, unconfirmed] {
        let mut log = running.fork();
        log.run(death);
        assert_eq!(receive(&mut log, "cleanups"), []);

        let mut retried = log.fork();
        retried.run(m!(RedriveRequest, queue: "q"));
        assert_eq!(receive(&mut retried, "q")[0].payload, job.payload);

        cancel(&mut log);
        assert_eq!(only_cleanup(&mut log).payload, job.payload);
    }
}

#[test]
fn nothing_revives_or_removes_a_job_while_its_cleanup_can_run() {
    let (mut dead, job) = running_job();
    reject(&mut dead, &job);
    let mut never_delivered = Log::current();
    enqueue(&mut never_delivered, "q", payout());
    cancel(&mut never_delivered);

    for mut log in [dead, never_delivered] {
        log.apply(400 * DAY_MS, Vec::new());
        log.run(purge("q", "dead"));
        log.run(purge("q", "cancelled"));
        log.run(m!(PurgeRequest, queue: "q", confirm: "q", ids: [job.id.clone()]));
        log.run(m!(PurgeRequest, queue: "cleanups", confirm: "cleanups"));
        log.submit(Txn::of_member(Op::ReclaimMemory { bytes: 1 << 20 })).unwrap();
        assert_final(&mut log);

        let cleanup = only_cleanup(&mut log);
        ack(&mut log, &cleanup);
        assert_final(&mut log);
    }
}

#[track_caller]
fn assert_final(log: &mut Log) {
    let id = read(log).unwrap().id;
    log.run(m!(RedriveRequest, queue: "q"));
    log.run(m!(RedriveRequest, queue: "q", ids: [id.clone()]));
    log.run(m!(EnqueueRequest, queue: "q", jobs: [payout()]));
    assert_eq!(receive(log, "q"), []);

    let sent = call(log, m!(JobSendRequest, id: id, name: "paid", value: "true"));
    assert!(matches!(sent, Ok(CallReply::JobSend(reply)) if reply.outcome == "too-late"));
}

#[test]
fn a_dead_job_counts_as_a_problem_until_its_cleanup_is_done() {
    let (mut log, job) = running_job();
    reject(&mut log, &job);
    let settings = m!(QueueSettings, cleanup: "q".to_owned());
    log.run(m!(QueueConfigureRequest, queue: "cleanups", settings: settings));

    // A dead cleanup is an ordinary dead job, and gets no cleanup itself.
    let cleanup = only_cleanup(&mut log);
    reject(&mut log, &cleanup);
    assert_eq!(jobs_in(&log, "dead"), 2);
    assert!(call(&mut log, m!(RedriveRequest, queue: "cleanups", to: "q")).is_err());

    let mut given_up = log.fork();
    given_up.run(v1::PurgeRequest { force: true, ..purge("cleanups", "dead") });
    assert_eq!(jobs_in(&given_up, "dead"), 1);
    assert_final(&mut given_up);

    log.run(m!(RedriveRequest, queue: "cleanups"));
    let cleanup = only_cleanup(&mut log);
    ack(&mut log, &cleanup);
    assert_eq!(jobs_in(&log, "dead"), 0);
    assert_eq!(read(&log).unwrap().state, "dead");

    log.apply(15 * DAY_MS, Vec::new());
    assert_eq!(log.machine.job_counts(), JobCounts::default());
}

#[test]
fn a_late_success_withdraws_a_cleanup_that_was_never_delivered() {
    let (mut expired, job) = running_job();
    let mut cancelled = expired.fork();
    expired.apply(LEASES_MS, Vec::new());
    cancel(&mut cancelled);
    assert_eq!(receive(&mut cancelled, "cleanups"), [], "its worker may still be running");

    for mut log in [expired, cancelled] {
        ack(&mut log, &job);
        log.apply(LEASES_MS, Vec::new());

        assert_eq!(read(&log).unwrap().state, "done");
        assert_eq!(receive(&mut log, "cleanups"), []);
    }
}

#[test]
fn a_success_after_the_delivery_of_the_cleanup_stops_it_and_stays_a_problem() {
    let (mut running, job) = running_job();
    running.apply(LEASES_MS, Vec::new());
    let mut restored = running.fork();
    restored.machine.restore(Revision(1 << 30), None).unwrap();
    let cleanup = only_cleanup(&mut running);
    let mut done = running.fork();
    ack(&mut done, &cleanup);

    for (mut log, dead_cleanups) in [(running, 1), (restored, 1), (done, 0)] {
        ack(&mut log, &job);

        assert_eq!(jobs_in(&log, "dead"), 1 + dead_cleanups);
        assert!(read(&log).unwrap().reason.contains("too late"));
        assert!(begin_with(&mut log, &cleanup, "refund", OnUnknown::Retry).is_err());
        assert_final(&mut log);

        cancel(&mut log);
        assert_eq!(jobs_in(&log, "dead"), dead_cleanups);
        assert_eq!(receive(&mut log, "cleanups"), []);
    }
}

#[test]
fn only_its_own_late_result_overrules_that_a_step_had_no_effect() {
    let (mut running, job) = running_job();
    let attempt = begin_charge(&mut running, &job);
    running.apply(LEASES_MS, Vec::new());
    running.apply(1_000, Vec::new());
    let cleanup = only_cleanup(&mut running);
    ask(&mut running, &cleanup, Some(Decision::Release(true)));
    let mut done = running.fork();
    ack(&mut done, &cleanup);

    for mut log in [running, done] {
        let paid = Decision::Complete(Default::default());
        let second_opinion = of_step!(IdempotencyReconcileRequest, job, "charge", decision: paid);
        assert!(call(&mut log, second_opinion).unwrap_err().contains("Conflict"));

        log.run(of_step!(IdempotencyCompleteRequest, job, "charge", attempt: attempt));
        let reported = read(&log).unwrap();
        assert!(reported.reason.contains("too late"));
        assert_eq!(reported.steps[0].state, "completed");
    }
}

/// A job with two attempts, whose first worker has frozen in the step.
struct Frozen {
    first: v1::DeliveredJob,
    /// The token of the step's first attempt.
    attempt: u64,
    second: v1::DeliveredJob,
}

impl Frozen {
    /// Runs until the second delivery, before which the step gets `decision`.
    fn new(decision: Option<Decision>) -> (Log, Self) {
        let mut log = Log::current();
        enqueue(&mut log, "q", v1::NewJob { max_attempts: Some(2), ..payout() });
        let first = receive(&mut log, "q").remove(0);
        let attempt = begin_charge(&mut log, &first);

        log.apply(LEASES_MS, Vec::new());
        if let Some(decision) = decision {
            log.run(of_step!(IdempotencyReconcileRequest, first, "charge", decision: decision));
        }

        let second = receive(&mut log, "q").remove(0);
        (log, Self { first, attempt, second })
    }

    fn wake_and_pay(&self, log: &mut Log) {
        log.run(of_step!(IdempotencyCompleteRequest, self.first, "charge", attempt: self.attempt));
    }
}

#[test]
fn a_late_step_is_reported_whatever_has_happened_to_it_since() {
    let not_done = || Some(Decision::Release(true));
    let declined = || Some(How::Final(Default::default()));
    let histories = [
        (not_done(), Some(How::Retryable(true))),
        (not_done(), Some(How::NothingRan(true))),
        (not_done(), declined()),
        (Some(Decision::Fail(Default::default())), None),
        (None, declined()),
    ];

    for (decision, repeat) in histories {
        let (mut running, frozen) = Frozen::new(decision.clone());
        if let Some(how) = repeat.clone() {
            fail_charge(&mut running, &frozen.second, how);
        }
        reject(&mut running, &frozen.second);

        let cleanup = only_cleanup(&mut running);
        assert_ne!(ask(&mut running, &cleanup, None).outcome, "unknown");
        let mut done = running.fork();
        ack(&mut done, &cleanup);

        for mut log in [running, done] {
            frozen.wake_and_pay(&mut log);

            let reported = read(&log).unwrap();
            assert_eq!(reported.reason_code(), "succeeded-late", "{decision:?}, {repeat:?}");
            assert_eq!(reported.steps[0].state, "completed");
        }
    }
}

#[test]
fn no_note_makes_a_record_the_step_of_a_job() {
    let (mut log, job) = running_job();
    cancel(&mut log);
    log.apply(LEASES_MS, Vec::new());
    let note = format!("a step of job {}", job.id);
    let begin = |log: &mut Log| {
        log.run(m!(IdempotencyBeginRequest, key: "mail", note: &note));
        log.machine.revision().0
    };

    let first = begin(&mut log);
    log.run(m!(IdempotencyFailRequest, key: "mail", attempt: first, how: How::Retryable(true)));
    let second = begin(&mut log);
    let declined = How::Final(Default::default());
    log.run(m!(IdempotencyFailRequest, key: "mail", attempt: second, how: declined));
    let late = call(&mut log, m!(IdempotencyCompleteRequest, key: "mail", attempt: first));

    assert!(late.unwrap_err().contains("Fenced"));
    assert_eq!(read(&log).unwrap().state, "cancelled");
    only_cleanup(&mut log);
}

/// The handler may have caught the failure, and refunded by itself.
#[test]
fn a_late_step_that_overturns_a_failure_is_reported_even_before_the_cleanup_begins() {
    let (mut log, frozen) = Frozen::new(Some(Decision::Fail(Default::default())));
    reject(&mut log, &frozen.second);

    frozen.wake_and_pay(&mut log);
    ack(&mut log, &frozen.first);

    assert!(read(&log).unwrap().reason.contains("too late"));
    assert_eq!(receive(&mut log, "cleanups"), []);
}

#[test]
fn a_late_step_before_the_end_of_its_job_is_not_refunded() {
    let (mut log, frozen) = Frozen::new(Some(Decision::Release(true)));
    fail_charge(&mut log, &frozen.second, How::Retryable(true));

    frozen.wake_and_pay(&mut log);
    reject(&mut log, &frozen.second);

    let cleanup = only_cleanup(&mut log);
    assert_eq!(ask(&mut log, &cleanup, None).outcome, "done");
}

#[test]
fn a_cleanup_gives_an_abandoned_handler_time_to_succeed() {
    let (mut log, job) = running_job();

    log.run(v1::NackRequest { abandoned: true, ..nack(&job) });
    assert_eq!(receive(&mut log, "cleanups"), []);

    log.apply(LEASES_MS, Vec::new());
    only_cleanup(&mut log);
}

#[test]
fn a_cancelled_job_whose_cleanup_is_deleted_becomes_a_dead_letter() {
    let mut log = Log::current();
    enqueue(&mut log, "q", payout());
    cancel(&mut log);

    let refusal = call(&mut log, purge("cleanups", "ready")).unwrap_err();
    assert!(refusal.contains("is the cleanup of job"), "{refusal}");
    log.run(v1::PurgeRequest { force: true, ..purge("cleanups", "ready") });

    assert_eq!(jobs_in(&log, "dead"), 1);
    assert_final(&mut log);
}

#[test]
fn a_backlog_gets_no_cleanup_queue_unless_its_cleanups_would_fit() {
    let mut log = Log::current();
    log.run(m!(EnqueueRequest, queue: "q", jobs: vec![m!(NewJob); 100]));
    let value = 2 * log.machine.memory().lasting();
    log.submit(Txn::of_member(Op::SetLimit { limit: Limit::MemoryBytes, value })).unwrap();

    let settings = m!(QueueSettings, cleanup: "cleanups".to_owned());
    let refused = call(&mut log, m!(QueueConfigureRequest, queue: "q", settings: settings));

    assert!(refused.unwrap_err().contains("drain"));
}

#[test]
fn no_cleanup_begins_while_a_step_runs() {
    let (mut log, job) = running_job();
    let attempt = begin_charge(&mut log, &job);
    reject(&mut log, &job);
    log.apply(5_000, Vec::new());
    assert_eq!(receive(&mut log, "cleanups"), []);

    // The step expires, but its worker was only slow.
    log.apply(LEASES_MS, Vec::new());
    log.apply(1_000, Vec::new());
    assert_eq!(jobs_in(&log, "ready"), 1);
    log.run(of_step!(IdempotencyHeartbeatRequest, job, "charge", attempt: attempt));
    assert_eq!(receive(&mut log, "cleanups"), []);

    let result = m!(IdempotencyResult, body: "ch_1");
    log.run(of_step!(IdempotencyCompleteRequest, job, "charge", attempt: attempt, result: result));
    log.apply(1_000, Vec::new());
    let cleanup = only_cleanup(&mut log);
    assert!(call(&mut log, of_step!(IdempotencyDeleteRequest, job, "charge")).is_err());
    assert_eq!(ask(&mut log, &cleanup, None).result.unwrap().body, "ch_1");
}

#[test]
fn no_effect_needs_proof() {
    let histories = [
        (vec![], "no-effect"),
        (vec![How::NothingRan(true)], "no-effect"),
        (vec![How::Retryable(true), How::Retryable(true)], "no-effect"),
        (vec![How::Final(Default::default())], "failed"),
        (vec![How::Unknown(true)], "unknown"),
        (vec![How::Unknown(true), How::Retryable(true)], "unknown"),
        (vec![How::Unknown(true), How::NothingRan(true)], "unknown"),
    ];

    for (attempts, expected) in histories {
        let (mut log, job) = running_job();
        for how in &attempts {
            fail_charge(&mut log, &job, how.clone());
        }
        reject(&mut log, &job);

        let cleanup = only_cleanup(&mut log);
        assert_eq!(ask(&mut log, &cleanup, None).outcome, expected, "{attempts:?}");
    }
}

#[test]
fn the_first_decision_about_a_skipped_step_stays() {
    let (mut log, job) = running_job();
    begin_with(&mut log, &job, "charge", OnUnknown::Skip).unwrap();
    log.apply(LEASES_MS, Vec::new());
    log.apply(1_000, Vec::new());
    let cleanup = only_cleanup(&mut log);
    assert_eq!(ask(&mut log, &cleanup, None).outcome, "unknown");

    for decision in [Decision::Release(true), Decision::Complete(Default::default())] {
        assert_eq!(ask(&mut log, &cleanup, Some(decision)).outcome, "no-effect");
    }
}

#[test]
fn a_cleanup_waits_for_a_person_only_if_it_has_asked() {
    let (mut log, job) = running_job();
    fail_charge(&mut log, &job, How::Unknown(true));
    reject(&mut log, &job);
    let cleanup = only_cleanup(&mut log);

    let mut unasked = log.fork();
    ack(&mut unasked, &cleanup);
    unasked.apply(400 * DAY_MS, Vec::new());
    assert_eq!(read_charge(&unasked, &job).unwrap().state, "needs-reconcile");

    ask(&mut log, &cleanup, None);
    log.run(m!(JobReleaseRequest, id: &cleanup.id, token: cleanup.token, awaits_decision: true));
    assert_eq!(jobs_in(&log, "needs-decision"), 1);

    let done = Decision::Complete(Default::default());
    log.run(of_step!(IdempotencyReconcileRequest, job, "charge", decision: done));
    log.apply(1, Vec::new());
    let cleanup = only_cleanup(&mut log);
    assert_eq!(ask(&mut log, &cleanup, None).outcome, "done");
}

#[test]
fn after_a_restore_a_step_that_seems_never_to_have_begun_is_unknown() {
    let (mut lost, job) = running_job();
    let mut restored = lost.fork();
    fail_charge(&mut lost, &job, How::Unknown(true));
    reject(&mut lost, &job);

    restored.machine.restore(Revision(1 << 30), None).unwrap();
    restored.apply(30 * DAY_MS, Vec::new());

    let cleanup = only_cleanup(&mut restored);
    assert_eq!(cleanup.effect_key, only_cleanup(&mut lost).effect_key);
    let unknown = ask(&mut restored, &cleanup, None).record.unwrap();
    assert_eq!(unknown.effect_key, read_charge(&lost, &job).unwrap().effect_key);

    ask(&mut restored, &cleanup, Some(Decision::Release(true)));
    assert_eq!(ask(&mut restored, &cleanup, None).outcome, "no-effect");

    // The name may be misspelt, so the next attempt must not take it for a step that has begun.
    restored.run(nack(&cleanup));
    restored.apply(LEASES_MS, Vec::new());
    assert_eq!(only_cleanup(&mut restored).ended.unwrap().steps, [""; 0]);
}

#[test]
fn a_group_waits_for_a_cleanup_only_with_dead_blocks_group() {
    for blocks in [false, true] {
        let mut log = Log::current();
        let settings = m!(QueueSettings, dead_blocks_group: blocks);
        log.run(m!(QueueConfigureRequest, queue: "q", settings: settings));
        enqueue(&mut log, "q", m!(NewJob, key: "k", group: "g"));
        enqueue(&mut log, "q", m!(NewJob, key: "next", group: "g"));

        cancel(&mut log);
        assert_eq!(receive(&mut log.fork(), "q").is_empty(), blocks);

        let cleanup = only_cleanup(&mut log);
        ack(&mut log, &cleanup);
        assert_eq!(receive(&mut log, "q").len(), 1);
    }
}

#[test]
fn cleanups_fit_into_the_memory_of_their_jobs_and_ignore_jobs_max() {
    let mut log = Log::current();
    log.run(
        m!(QueueConfigureRequest, queue: "cleanups", settings: m!(QueueSettings, jobs_max: 1u64)),
    );
    for n in 0..50 {
        let name = format!("{n:0500}");
        enqueue(
            &mut log,
            "q",
            v1::NewJob { key: name.clone(), tenant: name, ttl_ms: Some(10), ..payout() },
        );
    }
    let before = log.machine.memory().lasting();

    log.apply(10, Vec::new());

    assert!(log.machine.memory().lasting() <= before);
    assert_eq!(receive(&mut log, "cleanups").len(), 50);
}
