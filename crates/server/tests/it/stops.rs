//! A member that stops ends its waiting calls, and tells their callers to ask again.

use std::time::Duration;

use tenure_wire::Method;
use tenure_wire::tenure::v1;
use tenure_wire::tenure::v1::lock_acquire_request::Wait;
use tokio::task::JoinHandle;

use crate::caller::Caller;
use crate::native::{acquire, error, session, uuid};
use crate::{Fixture, HOUR_MS, TIMEOUT, until};

type OpenCall<Q> = JoinHandle<Result<<Q as Method>::Reply, v1::Error>>;

/// A member whose stop would outlast any test, if it waited for a call.
async fn patient_member() -> (Fixture, Caller) {
    let fixture =
        Fixture::start_with(|config| config.http.stop_grace = Duration::from_millis(HOUR_MS)).await;
    let caller = Caller::new(fixture.channel().await);
    (fixture, caller)
}

async fn restart(fixture: Fixture) -> (Fixture, Caller) {
    let fixture = tokio::time::timeout(TIMEOUT, fixture.restart()).await.expect("the stop hangs");
    fixture.ready().await;
    let caller = Caller::new(fixture.channel().await);
    (fixture, caller)
}

async fn count_waiters(caller: &Caller) -> u64 {
    let status = caller.clone().call(v1::StatusGetRequest::default()).await;
    status.unwrap().into_inner().waiters
}

fn send<Q: Method + Send + Sync + 'static>(caller: &Caller, request: Q) -> OpenCall<Q> {
    let mut caller = caller.clone();
    tokio::spawn(async move {
        let response = caller.call(request).await;
        response.map(tonic::Response::into_inner).map_err(|status| error(&status))
    })
}

/// Sends a call, and returns once it waits.
async fn begin_wait<Q: Method + Send + Sync + 'static>(caller: &Caller, request: Q) -> OpenCall<Q> {
    let before = count_waiters(caller).await;
    let call = send(caller, request);
    until("the call to wait", async || count_waiters(caller).await > before).await;
    call
}

#[track_caller]
fn assert_asks_again<T: std::fmt::Debug>(response: Result<T, v1::Error>, outcome: v1::Outcome) {
    let error = response.unwrap_err();
    assert_eq!((&*error.code, error.retryable, error.outcome()), ("NO_QUORUM", true, outcome));
    assert!(error.message.contains("stopping"), "{error:?}");
}

fn waiting_acquire(session: u64, request: Option<v1::RequestMeta>) -> v1::LockAcquireRequest {
    v1::LockAcquireRequest { wait: Some(Wait::Forever(true)), request, ..acquire("l", session) }
}

fn waiting_receive(request: Option<v1::RequestMeta>) -> v1::ReceiveRequest {
    let queues = vec!["mail".to_owned()];
    v1::ReceiveRequest { queues, wait_ms: 20_000, request, ..Default::default() }
}

fn enqueue() -> v1::EnqueueRequest {
    let jobs = vec![v1::NewJob { payload: "hello".into(), ..Default::default() }];
    v1::EnqueueRequest { queue: "mail".into(), jobs, ..Default::default() }
}

#[tokio::test]
async fn a_waiter_with_a_request_id_keeps_its_place() {
    let (fixture, mut caller) = patient_member().await;
    let holder = session(&mut caller).await;
    let first = waiting_acquire(session(&mut caller).await, uuid(1));
    let second = waiting_acquire(session(&mut caller).await, uuid(2));
    caller.call(acquire("l", holder)).await.unwrap();
    let first_call = begin_wait(&caller, first.clone()).await;
    let second_call = begin_wait(&caller, second.clone()).await;

    let (fixture, mut caller) = restart(fixture).await;
    assert_asks_again(first_call.await.unwrap(), v1::Outcome::Unknown);
    assert_asks_again(second_call.await.unwrap(), v1::Outcome::Unknown);

    // The callers return in the other order.
    let _second_call = send(&caller, second);
    caller.call(v1::SessionEndRequest { id: holder, ..Default::default() }).await.unwrap();
    let grant = caller.call(first.clone()).await.unwrap().into_inner();
    assert_eq!(grant.session, first.session);
    fixture.server.stop().await;
}

#[tokio::test]
async fn waits_without_a_request_id_are_cancelled() {
    let (fixture, mut caller) = patient_member().await;
    let holder = session(&mut caller).await;
    caller.call(acquire("l", holder)).await.unwrap();
    let begin = v1::IdempotencyBeginRequest { key: "k".into(), ..Default::default() };
    caller.call(begin.clone()).await.unwrap();

    let in_session = waiting_acquire(session(&mut caller).await, None);
    let in_session = begin_wait(&caller, in_session).await;
    let with_ttl = v1::LockAcquireRequest { ttl_ms: HOUR_MS, ..waiting_acquire(0, None) };
    let with_ttl = begin_wait(&caller, with_ttl).await;
    let begin = begin_wait(&caller, v1::IdempotencyBeginRequest { wait_ms: 20_000, ..begin }).await;
    let receive = begin_wait(&caller, waiting_receive(None)).await;

    let (fixture, caller) = restart(fixture).await;

    assert_asks_again(in_session.await.unwrap(), v1::Outcome::NotApplied);
    assert_asks_again(with_ttl.await.unwrap(), v1::Outcome::NotApplied);
    assert_asks_again(begin.await.unwrap(), v1::Outcome::NotApplied);
    assert_asks_again(receive.await.unwrap(), v1::Outcome::NotApplied);
    assert_eq!(count_waiters(&caller).await, 0);
    fixture.server.stop().await;
}

#[tokio::test]
async fn a_job_that_is_granted_before_its_worker_returns_is_delivered_once() {
    let (fixture, caller) = patient_member().await;
    let receive = waiting_receive(uuid(1));
    let call = begin_wait(&caller, receive.clone()).await;

    let (fixture, mut caller) = restart(fixture).await;
    assert_asks_again(call.await.unwrap(), v1::Outcome::Unknown);
    caller.call(enqueue()).await.unwrap();
    let jobs = caller.call(receive).await.unwrap().into_inner().jobs;

    assert_eq!(jobs.iter().map(|job| job.attempt).collect::<Vec<_>>(), [1]);
    fixture.server.stop().await;
}
