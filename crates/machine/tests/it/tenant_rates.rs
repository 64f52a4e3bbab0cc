//! The rate limit of each tenant of a queue.

use std::collections::BTreeMap;

use tenure_machine::*;

use crate::job_steps::{DAY_MS, receive};
use crate::unfinished::{ack, pass};
use crate::work::{Log, m};

fn limit_tenants(log: &mut Log, limit: u64, period_ms: u64) {
    let settings = m!(QueueSettings, tenant_rate_limit: limit, tenant_rate_period_ms: period_ms, retention_ms: 0u64);
    log.run(m!(QueueConfigureRequest, queue: "q", settings: settings));
}

fn enqueue(log: &mut Log, tenant: &str, count: usize) {
    log.run(m!(EnqueueRequest, queue: "q", jobs: vec![m!(NewJob, tenant: tenant); count]));
}

/// Does all jobs that can be delivered now, and returns their tenants.
fn work(log: &mut Log) -> Vec<String> {
    let mut tenants = Vec::new();
    while let jobs @ [_, ..] = &receive(log, "q")[..] {
        jobs.iter().for_each(|job| ack(log, job));
        tenants.extend(jobs.iter().map(|job| job.tenant.clone()));
    }
    tenants
}

#[test]
fn no_period_has_more_deliveries_for_a_tenant_than_its_limit() {
    let mut log = Log::current();
    limit_tenants(&mut log, 5, 1_000);
    enqueue(&mut log, "ritz", 100);
    enqueue(&mut log, "savoy", 100);

    let mut times: BTreeMap<String, Vec<u64>> = BTreeMap::new();
    for now in (0..11_000).step_by(10) {
        work(&mut log).into_iter().for_each(|tenant| times.entry(tenant).or_default().push(now));
        pass(&mut log, 10);
    }

    assert_eq!(times.len(), 2);
    for times in times.values() {
        assert!((50..=51).contains(&times.len()), "{times:?}");
        assert!(times.windows(6).all(|six| six[5] - six[0] >= 1_000), "{times:?}");
    }
}

#[test]
fn a_tenant_at_its_limit_delays_no_other_job() {
    let mut log = Log::current();
    limit_tenants(&mut log, 1, DAY_MS);
    enqueue(&mut log, "ritz", 50);
    assert_eq!(work(&mut log), ["ritz"]);

    let mut log = log.fork();
    enqueue(&mut log, "savoy", 2);
    enqueue(&mut log, "", 2);

    let mut tenants = work(&mut log);
    tenants.sort();
    assert_eq!(tenants, ["", "", "savoy"]);
}

#[test]
fn a_waiting_worker_gets_the_job_when_its_tenant_may_continue() {
    let mut log = Log::current();
    limit_tenants(&mut log, 1, 1_000);
    enqueue(&mut log, "ritz", 2);
    work(&mut log);

    log.run(m!(ReceiveRequest, queues: ["q".to_owned()], wait_ms: 20_000u64));
    pass(&mut log, 1_000);
    assert_eq!(log.machine.counts().waiters, 1);

    pass(&mut log, 100);
    assert_eq!(log.machine.counts().waiters, 0);
}

#[test]
fn a_new_setting_ends_the_pauses_of_the_old_one() {
    let mut log = Log::current();
    limit_tenants(&mut log, 1, DAY_MS);
    enqueue(&mut log, "ritz", 5);
    work(&mut log);

    limit_tenants(&mut log, 1, 1_000);
    assert_eq!(work(&mut log.fork()).len(), 1);
    assert_eq!(work(&mut log).len(), 1);

    limit_tenants(&mut log, 0, 1_000);
    assert_eq!(work(&mut log).len(), 3);
}

#[test]
fn ten_thousand_tenants_cost_no_more_for_each_job_and_nothing_when_idle() {
    let mut log = Log::current();
    limit_tenants(&mut log, 5, 1_000);
    let idle = log.machine.memory().used;
    let work_of_newcomer = |log: &mut Log, tenant: &str| {
        enqueue(log, tenant, 1);
        let job = receive(log, "q").remove(0);
        let work = log.out.work;
        ack(log, &job);
        work
    };
    let alone = work_of_newcomer(&mut log, "first");

    (0..10_000).for_each(|hotel| enqueue(&mut log, &format!("hotel-{hotel}"), 2));
    assert_eq!(work(&mut log).len(), 10_000);
    assert!(work_of_newcomer(&mut log, "later") < 2 * alone);

    let mut rest = 0;
    while log.machine.next_deadline(0).is_some() {
        pass(&mut log, 100);
        rest += work(&mut log).len();
    }
    assert_eq!((rest, log.machine.memory().used), (10_000, idle));
}

#[test]
fn a_queue_can_be_deleted_while_its_tenants_are_throttled() {
    let mut log = Log::current();
    let empty = log.machine.memory().used;
    limit_tenants(&mut log, 1, 1_000);
    enqueue(&mut log, "ritz", 2);
    work(&mut log);

    log.run(m!(PurgeRequest, queue: "q", confirm: "q", remove: true));
    let mut log = log.fork();
    pass(&mut log, 2_000);

    assert_eq!(log.machine.memory().used, empty);
}
