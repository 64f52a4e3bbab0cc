//! The native API: keys with expectations, sessions, locks and the pipeline.

use std::collections::BTreeMap;
use std::time::Duration;

use prost::Message as _;
use tenure_wire::tenure::v1;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;

use crate::caller::{Caller, piped};
use crate::{Fixture, HOUR_MS, TIMEOUT, until};

/// The native error inside a status.
pub(crate) fn error(status: &tonic::Status) -> v1::Error {
    // Field 3 of google.rpc.Status holds the details. Each detail is an Any, whose value is field
    // 2.
    #[derive(Clone, PartialEq, prost::Message)]
    struct Any {
        #[prost(string, tag = "1")]
        url: String,
        #[prost(bytes = "vec", tag = "2")]
        value: Vec<u8>,
    }
    #[derive(Clone, PartialEq, prost::Message)]
    struct Details {
        #[prost(message, repeated, tag = "3")]
        details: Vec<Any>,
    }
    let details = Details::decode(status.details()).unwrap();
    assert!(details.details[0].url.ends_with("/tenure.v1.Error"));
    v1::Error::decode(&details.details[0].value[..]).unwrap()
}

fn put(key: &str, value: &str) -> v1::PutRequest {
    v1::PutRequest { key: key.to_owned(), value: value.to_owned(), ..Default::default() }
}

pub(crate) fn uuid(n: u8) -> Option<v1::RequestMeta> {
    Some(v1::RequestMeta { id: Some(v1::request_meta::Id::Uuid(format!("{n:032x}"))) })
}

pub(crate) fn acquire(name: &str, session: u64) -> v1::LockAcquireRequest {
    v1::LockAcquireRequest { name: name.to_owned(), session, ..Default::default() }
}

pub(crate) async fn session(sessions: &mut Caller) -> u64 {
    sessions
        .call(v1::SessionCreateRequest { ttl_ms: Some(HOUR_MS), ..Default::default() })
        .await
        .unwrap()
        .into_inner()
        .id
}

#[tokio::test]
async fn only_a_campaign_makes_a_lock_an_election() {
    let fixture = Fixture::start().await;
    let mut caller = Caller::new(fixture.channel().await);
    let holder = session(&mut caller).await;
    let campaign = |name| v1::LockAcquireRequest { campaign: true, ..acquire(name, holder) };

    caller.call(campaign("planner")).await.unwrap();
    let with_value = v1::LockAcquireRequest { value: "a".into(), ..acquire("report", holder) };
    caller.call(with_value).await.unwrap();
    let shared = v1::LockAcquireRequest { mode: v1::LockMode::Shared.into(), ..campaign("docs") };
    let refusal = error(&caller.call(shared).await.unwrap_err());

    let mut list = async |elections| {
        let reply = caller.call(v1::LockListRequest { elections, ..Default::default() }).await;
        let locks = reply.unwrap().into_inner().locks.into_iter();
        locks.map(|lock| (lock.name, lock.election)).collect::<Vec<_>>()
    };
    assert_eq!(list(false).await, [("planner".into(), true), ("report".into(), false)]);
    assert_eq!(list(true).await, [("planner".into(), true)]);
    assert_eq!(refusal.facts["field"], "campaign");
    fixture.server.stop().await;
}

#[tokio::test]
async fn a_conflict_in_a_transaction_returns_the_current_key() {
    use v1::txn_op::Op;
    let fixture = Fixture::start().await;
    let mut caller = Caller::new(fixture.channel().await);
    caller.call(put("short", "1")).await.unwrap();
    caller.call(put("long", &"x".repeat(100_000))).await.unwrap();
    let expect = Some(v1::Expect { fact: Some(v1::expect::Fact::Version(7)) });
    for (id, key, expected) in
        [(1, "short", Some(("1", None))), (2, "long", Some(("", Some(100_000)))), (3, "no", None)]
    {
        let delete =
            v1::DeleteRequest { key: key.to_owned(), expect: expect.clone(), ..Default::default() };
        let nested = v1::TxnBody {
            then: vec![v1::TxnOp { op: Some(Op::Delete(delete)) }],
            ..Default::default()
        };
        let then = [Op::Put(put("other", "1")), Op::Txn(nested)]
            .map(|op| v1::TxnOp { op: Some(op) })
            .into();
        let txn = v1::TxnRunRequest { then, request: uuid(id), ..Default::default() };
        let first = error(&caller.call(txn.clone()).await.unwrap_err());
        assert_eq!(
            (first.code.as_str(), &*first.facts["name"], &*first.facts["op"]),
            ("CONFLICT", key, "1.0")
        );
        assert_eq!(
            first.current.as_ref().map(|current| (current.value.as_str(), current.size)),
            expected
        );
        caller.call(put(key, "changed")).await.unwrap();
        assert_eq!(
            error(&caller.call(txn).await.unwrap_err()),
            first,
            "a retry gets the same error"
        );
    }
}

#[tokio::test]
async fn the_retry_of_a_conflict_with_a_large_key_is_a_conflict() {
    use v1::expect::Fact;
    let fixture = Fixture::start().await;
    let mut kv = Caller::new(fixture.channel().await);
    kv.call(put("long", &"x".repeat(100_000))).await.unwrap();
    for (id, fact) in
        [(1, Fact::Absent(true)), (2, Fact::AnyRevision(v1::Revisions { revisions: vec![77, 78] }))]
    {
        let put = v1::PutRequest {
            expect: Some(v1::Expect { fact: Some(fact) }),
            request: uuid(id),
            ..put("long", "")
        };
        for _ in 0..2 {
            let conflict = error(&kv.call(put.clone()).await.unwrap_err());
            assert_eq!(
                (conflict.code.as_str(), conflict.outcome()),
                ("CONFLICT", v1::Outcome::NotApplied)
            );
        }
    }
}

#[tokio::test]
async fn keys() {
    let fixture = Fixture::start().await;
    let mut kv = Caller::new(fixture.channel().await);
    let first = kv.call(put("a", "1")).await.unwrap().into_inner().header.unwrap();
    assert!(first.revision == 2 && first.cluster_id != 0 && first.member_id != 0);
    let expect = |fact| Some(v1::Expect { fact: Some(fact) });
    let status = kv
        .call(v1::PutRequest { expect: expect(v1::expect::Fact::Absent(true)), ..put("a", "2") })
        .await
        .unwrap_err();
    let conflict = error(&status);
    assert_eq!((status.code(), conflict.code.as_str()), (Code::FailedPrecondition, "CONFLICT"));
    assert_eq!(conflict.outcome(), v1::Outcome::NotApplied);
    let current = conflict.current.unwrap();
    assert_eq!((current.value.as_str(), current.version), ("1", 1));
    kv.call(v1::PutRequest { expect: expect(v1::expect::Fact::Version(1)), ..put("a", "2") })
        .await
        .unwrap();
    let got = kv
        .call(v1::GetRequest { key: "a".to_owned(), ..Default::default() })
        .await
        .unwrap()
        .into_inner()
        .record
        .unwrap();
    assert_eq!((got.value.as_str(), got.version, got.mod_revision), ("2", 2, 3));
    let old = v1::GetRequest { key: "a".to_owned(), revision: Some(2), ..Default::default() };
    assert_eq!(kv.call(old).await.unwrap().into_inner().record.unwrap().value, "1");
    let status =
        kv.call(v1::GetRequest { key: "none".to_owned(), ..Default::default() }).await.unwrap_err();
    assert_eq!((status.code(), error(&status).facts["revision"].as_str()), (Code::NotFound, "3"));

    // A retry with the same request id gets the same response. A different request is refused.
    let once = v1::PutRequest { request: uuid(1), ..put("b", "x") };
    let first = kv.call(once.clone()).await.unwrap().into_inner().header.unwrap();
    let again = kv.call(once).await.unwrap().into_inner().header.unwrap();
    assert!(!first.replayed && again.replayed && first.revision == again.revision);
    let status = kv.call(v1::PutRequest { request: uuid(1), ..put("b", "y") }).await.unwrap_err();
    assert_eq!(error(&status).code, "MISMATCH");
    let status = kv
        .call(v1::PutRequest { namespace: "elsewhere".to_owned(), ..put("b", "y") })
        .await
        .unwrap_err();
    assert_eq!(error(&status).code, "NOT_FOUND");
    fixture.server.stop().await;
}

/// Clients compare a session's list of grants with its count to detect that they have lost a lock.
#[tokio::test]
async fn a_session_lists_each_of_its_grants() {
    let fixture = Fixture::start().await;
    let mut caller = Caller::new(fixture.channel().await);
    let id = session(&mut caller).await;
    let mut tokens = Vec::new();
    for owner in ["a", "b"] {
        let mode = v1::LockMode::Shared.into();
        let shared =
            v1::LockAcquireRequest { mode, owner_id: owner.to_owned(), ..acquire("readers", id) };
        tokens.push(caller.call(shared).await.unwrap().into_inner().token);
    }
    let get = v1::SessionGetRequest { id, owned: true, ..Default::default() };
    let session = caller.call(get).await.unwrap().into_inner().session.unwrap();
    assert_eq!(session.owned.iter().map(|object| object.token).collect::<Vec<_>>(), tokens);
    assert_eq!(session.owned_count, 2);
    fixture.server.stop().await;
}

#[tokio::test]
async fn pages() {
    let fixture = Fixture::start().await;
    let mut kv = Caller::new(fixture.channel().await);
    for n in 0..25 {
        kv.call(put(&format!("p/{n:02}"), "v")).await.unwrap();
    }
    for descending in [false, true] {
        let mut request = v1::RangeRequest {
            key: "p/".to_owned(),
            prefix: true,
            limit: Some(10),
            descending,
            ..Default::default()
        };
        let mut keys = Vec::new();
        loop {
            let page = kv.call(request.clone()).await.unwrap().into_inner();
            assert_eq!(page.count, 25);
            keys.extend(page.records.into_iter().map(|record| record.key));
            if page.next.is_empty() {
                break;
            }
            request.resume = page.next;
            request.revision = Some(page.header.unwrap().revision);
        }
        let mut expected: Vec<String> = (0..25).map(|n| format!("p/{n:02}")).collect();
        if descending {
            expected.reverse();
        }
        assert_eq!(keys, expected);
    }
    fixture.server.stop().await;
}

#[tokio::test]
async fn locks_are_fair_and_fenced() {
    let fixture = Fixture::start().await;
    let channel = fixture.channel().await;
    let (mut locks, mut sessions, mut kv) =
        (Caller::new(channel.clone()), Caller::new(channel.clone()), Caller::new(channel));
    let (one, two) = (session(&mut sessions).await, session(&mut sessions).await);
    let held = locks.call(acquire("jobs", one)).await.unwrap().into_inner();
    assert!(
        held.token > 0
            && held.session == one
            && held.remaining_ms > 0
            && held.remaining_ms <= HOUR_MS
    );

    let status = locks.call(acquire("jobs", two)).await.unwrap_err();
    let refused = error(&status);
    assert_eq!(
        (status.code(), refused.code.as_str(), refused.retryable),
        (Code::Aborted, "HELD", true)
    );
    assert_eq!(refused.facts["token"], held.token.to_string());
    assert_eq!(refused.facts["holder_session"], one.to_string());

    let waiting = tokio::spawn({
        let mut locks = locks.clone();
        let wait = Some(v1::lock_acquire_request::Wait::WaitMs(HOUR_MS));
        async move {
            locks
                .call(v1::LockAcquireRequest { wait, ..acquire("jobs", two) })
                .await
                .unwrap()
                .into_inner()
        }
    });
    let get = || v1::LockGetRequest { name: "jobs".to_owned(), ..Default::default() };
    loop {
        let lock = locks.call(get()).await.unwrap().into_inner().lock.unwrap();
        if lock.waiter_count == 1 {
            assert_eq!((lock.waiters[0].session, lock.holders[0].token), (two, held.token));
            break;
        }
        tokio::task::yield_now().await;
    }
    let guarded = |token| v1::PutRequest {
        require_locks: vec![v1::RequireLock { name: "jobs".to_owned(), token, session: 0 }],
        ..put("report", "fresh")
    };
    kv.call(guarded(held.token)).await.unwrap();
    let release = |session, token| v1::LockReleaseRequest {
        name: "jobs".to_owned(),
        session,
        token,
        ..Default::default()
    };
    locks.call(release(one, held.token)).await.unwrap();
    let next = waiting.await.unwrap();
    assert!(next.token > held.token && next.session == two);
    let status = kv.call(guarded(held.token)).await.unwrap_err();
    assert_eq!((status.code(), error(&status).code.as_str()), (Code::FailedPrecondition, "FENCED"));
    let status = locks.call(release(one, next.token)).await.unwrap_err();
    assert_eq!(error(&status).code, "FENCED");
    // The end of a session releases its locks.
    sessions.call(v1::SessionEndRequest { id: two, ..Default::default() }).await.unwrap();
    assert!(locks.call(get()).await.unwrap().into_inner().lock.unwrap().holders.is_empty());
    fixture.server.stop().await;
}

#[tokio::test]
async fn waits_end_with_their_callers() {
    let fixture = Fixture::start().await;
    let channel = fixture.channel().await;
    let (mut locks, mut sessions) = (Caller::new(channel.clone()), Caller::new(channel));
    let one = session(&mut sessions).await;
    locks.call(acquire("w", one)).await.unwrap();
    let status = locks
        .call(v1::LockAcquireRequest {
            wait: Some(v1::lock_acquire_request::Wait::WaitMs(50)),
            ttl_ms: HOUR_MS,
            ..acquire("w", 0)
        })
        .await
        .unwrap_err();
    assert_eq!(error(&status).code, "TIMEOUT_WAITING");
    let forever = v1::LockAcquireRequest {
        wait: Some(v1::lock_acquire_request::Wait::Forever(true)),
        ttl_ms: HOUR_MS,
        ..acquire("w", 0)
    };
    // Repeat the cancelled lock call with an existing session. If the session stayed in the wait
    // queue, it would get the lock without its client knowing.
    let two = session(&mut sessions).await;
    let wait = Some(v1::lock_acquire_request::Wait::Forever(true));
    let under = v1::LockAcquireRequest { wait, ..acquire("w", two) };
    let get = v1::LockGetRequest { name: "w".to_owned(), ..Default::default() };
    for request in [forever, under] {
        let mut caller = locks.clone();
        let mut waiters =
            async || locks.call(get.clone()).await.unwrap().into_inner().lock.unwrap().waiter_count;
        // Dropping the call is like a client that disconnects.
        tokio::select! {
            result = caller.call(request) => panic!("the lock stays held: {result:?}"),
            () = until("the wait", async || waiters().await == 1) => {}
        }
        until("the end of the wait", async || waiters().await == 0).await;
    }
    until("the end of the sessions that were made for these calls", async || {
        sessions.call(v1::SessionListRequest::default()).await.unwrap().into_inner().sessions.len()
            == 2
    })
    .await;
    fixture.server.stop().await;
}

#[tokio::test]
async fn sessions_renew_and_report_their_state() {
    let fixture = Fixture::start().await;
    let mut sessions = Caller::new(fixture.channel().await);
    let metadata = BTreeMap::from([("host".to_owned(), "h1".to_owned())]);
    let request = v1::SessionCreateRequest {
        ttl_ms: Some(HOUR_MS),
        name: "w".to_owned(),
        metadata,
        request: uuid(9),
        ..Default::default()
    };
    let created = sessions.call(request.clone()).await.unwrap().into_inner();
    let short = v1::SessionCreateRequest { ttl_ms: Some(10), ..Default::default() };
    assert_eq!(
        sessions.call(short).await.unwrap().into_inner().ttl_ms,
        1500,
        "one and a half election timeouts at least"
    );
    let again = sessions.call(request).await.unwrap().into_inner();
    assert!(
        again.header.unwrap().replayed && again.id == created.id,
        "a retry finds the same session"
    );
    let refs = vec![
        v1::SessionRef { id: created.id, token: Some(created.token) },
        v1::SessionRef { id: created.id, token: Some(created.token + 1) },
        v1::SessionRef { id: 12345, token: None },
    ];
    let renewed = sessions
        .call(v1::SessionRenewRequest { sessions: refs, ..Default::default() })
        .await
        .unwrap()
        .into_inner();
    let codes: Vec<_> = renewed
        .renewals
        .iter()
        .map(|one| one.error.as_ref().map_or("", |error| error.code.as_str()))
        .collect();
    assert_eq!(codes, ["", "SESSION_EXPIRED", "SESSION_EXPIRED"]);
    let found = sessions
        .call(v1::SessionGetRequest { id: created.id, ..Default::default() })
        .await
        .unwrap()
        .into_inner()
        .session
        .unwrap();
    assert_eq!(
        (found.name.as_str(), found.metadata["host"].as_str(), found.lease),
        ("w", "h1", false)
    );
    assert!(found.remaining_ms > 0);
    fixture.server.stop().await;
}

#[tokio::test]
async fn a_renewal_reports_that_a_lock_should_be_released() {
    let fixture = Fixture::start().await;
    let channel = fixture.channel().await;
    let (mut sessions, mut locks) = (Caller::new(channel.clone()), Caller::new(channel));
    let (leads, waits) = (session(&mut sessions).await, session(&mut sessions).await);
    let acquire = |session, priority, wait| v1::LockAcquireRequest {
        name: "e".to_owned(),
        session,
        priority,
        wait,
        ..Default::default()
    };
    locks.call(acquire(leads, 0, None)).await.unwrap();
    let mut yields = async || {
        let refs = [leads, waits].map(|id| v1::SessionRef { id, token: None });
        let request = v1::SessionRenewRequest { sessions: refs.to_vec(), ..Default::default() };
        let renewed = sessions.call(request).await.unwrap().into_inner().renewals;
        renewed.into_iter().map(|renewal| renewal.should_yield).collect::<Vec<_>>()
    };
    assert_eq!(yields().await, [vec![], Vec::<String>::new()]);
    let forever = Some(v1::lock_acquire_request::Wait::Forever(true));
    let elected = tokio::spawn({
        let mut locks = locks.clone();
        async move { locks.call(acquire(waits, 5, forever)).await.unwrap().into_inner().token }
    });
    while yields().await != [vec!["e".to_owned()], vec![]] {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    sessions.call(v1::SessionEndRequest { id: leads, ..Default::default() }).await.unwrap();
    assert!(elected.await.unwrap() > 0);
    fixture.server.stop().await;
}

#[tokio::test]
async fn a_write_with_an_option_of_a_newer_client_is_refused() {
    #[derive(Clone, PartialEq, prost::Message)]
    struct NewerRequest {
        #[prost(string, tag = "1")]
        name: String,
        #[prost(bool, tag = "99")]
        is_safe: bool,
    }
    let fixture = Fixture::start().await;
    let mut caller = Caller::new(fixture.channel().await);
    let newer = || tonic::Request::new(NewerRequest { name: "k".to_owned(), is_safe: true });
    for path in ["/tenure.v1.Kv/Put", "/tenure.v1.Counters/Add", "/tenure.v1.Members/Add"] {
        let refusal = error(&caller.call_at::<_, ()>(path, newer()).await.unwrap_err());
        assert!(
            refusal.code == "INVALID" && refusal.message.contains("field 99 of tenure.v1."),
            "{refusal:?}"
        );
    }
    let read = caller.call_at::<_, ()>("/tenure.v1.Kv/Get", newer()).await;
    assert_eq!(error(&read.unwrap_err()).code, "NOT_FOUND", "a read changes nothing, so it runs");

    // Field 2 has the jobs, and this one has the unknown field 99.
    let mut nested = piped(1, &v1::EnqueueRequest { queue: "q".to_owned(), ..Default::default() });
    nested.body = [&nested.body[..], b"\x12\x03\x98\x06\x01"].concat().into();
    let begin =
        v1::IdempotencyBeginRequest { key: "k".to_owned(), on_unknown: 77, ..Default::default() };
    let requests = tokio_stream::iter([v1::Requests { requests: vec![nested, piped(2, &begin)] }]);
    let mut responses = caller.exchange(requests).await.unwrap().into_inner();
    let replies = responses.message().await.unwrap().unwrap().replies;
    let expected = ["field 99 of tenure.v1.NewJob", "value 77 of tenure.v1.OnUnknown"];
    assert!(expected.iter().all(|it| format!("{replies:?}").contains(it)), "{replies:?}");
    fixture.server.stop().await;
}

#[tokio::test]
async fn waits_use_no_pipeline_slot() {
    let fixture = Fixture::start().await;
    let channel = fixture.channel().await;
    let mut sessions = Caller::new(channel.clone());
    let (holder, waiter) = (session(&mut sessions).await, session(&mut sessions).await);
    Caller::new(channel.clone()).call(acquire("held", holder)).await.unwrap();
    let (requests, receiver) = mpsc::channel(64);
    let mut responses =
        Caller::new(channel).exchange(ReceiverStream::new(receiver)).await.unwrap().into_inner();
    // Pipeline more blocking lock requests than the limit for pending non-blocking requests.
    let wait = |id: u64| {
        let many = v1::LockAcquireManyRequest {
            locks: vec![v1::LockItem { name: "held".to_owned(), ..Default::default() }],
            session: waiter,
            owner_id: id.to_string(),
            wait: Some(v1::lock_acquire_many_request::Wait::Forever(true)),
            ..Default::default()
        };
        piped(id, &many)
    };
    for first in (0..5_000).step_by(500) {
        let some = (first..first + 500).map(wait).collect();
        requests.send(v1::Requests { requests: some }).await.unwrap();
    }
    let put = piped(9_999, &put("k", "v"));
    requests.send(v1::Requests { requests: vec![put] }).await.unwrap();
    let received =
        tokio::time::timeout(TIMEOUT, responses.message()).await.expect("the put goes by");
    let reply = received.unwrap().unwrap().replies.remove(0);
    assert!(
        reply.id == 9_999 && matches!(reply.result, Some(v1::reply::Result::Message(_))),
        "{reply:?}"
    );
    fixture.server.stop().await;
}

/// Makes some calls to the native primitives, and checks that the metrics reflect them.
#[tokio::test]
async fn metrics_cover_the_primitives() {
    let fixture = Fixture::start().await;
    let channel = fixture.channel().await;
    let (mut sessions, mut locks) = (Caller::new(channel.clone()), Caller::new(channel.clone()));
    let (mut queues, mut keys) = (Caller::new(channel.clone()), Caller::new(channel));
    let (one, two) = (session(&mut sessions).await, session(&mut sessions).await);

    let held = locks.call(acquire("l", one)).await.unwrap().into_inner().token;
    let wait = Some(v1::lock_acquire_request::Wait::WaitMs(HOUR_MS));
    let waiting = v1::LockAcquireRequest { wait, ..acquire("l", two) };
    let waited = tokio::spawn({
        let mut locks = locks.clone();
        async move { locks.call(waiting).await.unwrap() }
    });
    let get = || v1::LockGetRequest { name: "l".to_owned(), ..Default::default() };
    while locks.call(get()).await.unwrap().into_inner().lock.unwrap().waiter_count == 0 {
        tokio::task::yield_now().await;
    }
    let release = |token| v1::LockReleaseRequest {
        name: "l".to_owned(),
        session: one,
        token,
        ..Default::default()
    };
    locks.call(release(held)).await.unwrap();
    waited.await.unwrap();
    locks.call(release(1)).await.unwrap_err();

    let begin =
        |key: &str| v1::IdempotencyBeginRequest { key: key.to_owned(), ..Default::default() };
    keys.call(begin("k")).await.unwrap();
    keys.call(begin("k")).await.unwrap();
    let stale =
        v1::IdempotencyHeartbeatRequest { key: "k".to_owned(), attempt: 1, ..Default::default() };
    keys.call(stale).await.unwrap_err();

    let jobs =
        ["a", "b"].map(|payload| v1::NewJob { payload: payload.to_owned(), ..Default::default() });
    let enqueue =
        v1::EnqueueRequest { queue: "q".to_owned(), jobs: jobs.to_vec(), ..Default::default() };
    queues.call(enqueue).await.unwrap();
    let receive =
        || v1::ReceiveRequest { queues: vec!["q".to_owned()], max: Some(1), ..Default::default() };
    let job = queues.call(receive()).await.unwrap().into_inner().jobs.remove(0);
    let nack =
        v1::NackRequest { id: job.id, token: job.token, delay_ms: Some(0), ..Default::default() };
    queues.call(nack.clone()).await.unwrap();
    queues.call(nack).await.unwrap_err();
    // Receive the two remaining jobs, including the job that was returned to the queue.
    for _ in 0..2 {
        queues.call(receive()).await.unwrap();
    }

    let expected = [
        "tenure_fenced_total{kind=\"lock\"} 1",
        "tenure_fenced_total{kind=\"attempt\"} 1",
        "tenure_fenced_total{kind=\"job\"} 1",
        "tenure_fenced_total{kind=\"reservation\"} 0",
        "tenure_idempotency_begins_total{outcome=\"granted\"} 1",
        "tenure_idempotency_begins_total{outcome=\"in_flight\"} 1",
        "tenure_jobs{state=\"leased\"} 2",
        "tenure_jobs{state=\"ready\"} 0",
        "tenure_job_deliveries_total 3",
        "tenure_job_redeliveries_total 1",
        "tenure_job_oldest_ready_seconds 0",
        r#"tenure_queue_jobs{namespace="default",queue="q",state="leased"} 2"#,
        r#"tenure_queue_attempts_failed_total{namespace="default",queue="q"} 1"#,
        r#"tenure_queue_jobs_done_total{namespace="default",queue="q"} 0"#,
        r#"tenure_queue_oldest_ready_seconds{namespace="default",queue="q"} 0"#,
        "tenure_lock_wait_seconds_count 1",
        "tenure_lock_deadlocks_total 0",
    ];
    for line in expected {
        until(line, async || fixture.page("/metrics").await.lines().any(|found| found == line))
            .await;
    }
    fixture.server.stop().await;
}

#[tokio::test]
async fn the_pipeline_responds_by_id() {
    let fixture = Fixture::start().await;
    let channel = fixture.channel().await;
    let mut sessions = Caller::new(channel.clone());
    let holder = session(&mut sessions).await;
    let (requests, receiver) = mpsc::channel(64);
    let mut responses =
        Caller::new(channel).exchange(ReceiverStream::new(receiver)).await.unwrap().into_inner();
    for message in 0..10u64 {
        let puts = (0..50).map(|n| {
            let id = message * 50 + n;
            piped(id, &put(&format!("k{id}"), &id.to_string()))
        });
        requests.send(v1::Requests { requests: puts.collect() }).await.unwrap();
    }
    let mut open: std::collections::BTreeSet<u64> = (0..500).collect();
    let mut messages = 0;
    while !open.is_empty() {
        let replies = responses.message().await.unwrap().unwrap();
        messages += 1;
        for reply in replies.replies {
            assert!(open.remove(&reply.id));
            let Some(v1::reply::Result::Message(message)) = reply.result else {
                panic!("{reply:?}")
            };
            let header = v1::PutReply::decode(message).unwrap().header.unwrap();
            assert!(header.revision > 0 && header.member_id != 0);
        }
    }
    assert!(messages < 500, "responses leave in batches: {messages} messages");

    let get = |key: &str| v1::GetRequest { key: key.to_owned(), ..Default::default() };
    let publish = |key: &str, content: &str| {
        let (key, content) = (key.to_owned(), content.to_owned());
        v1::ConfigPublishRequest { key, content, ..Default::default() }
    };
    let range = v1::RangeRequest {
        key: "k4".to_owned(),
        prefix: true,
        count_only: true,
        ..Default::default()
    };
    let mixed = vec![
        piped(1, &get("k7")),
        piped(2, &get("missing")),
        piped(3, &acquire("l", holder)),
        piped(4, &put("", "empty key")),
        piped(5, &range),
        v1::Request { id: 6, ..Default::default() },
        // A configuration publish must read the state first, which must not delay the other
        // pipelined requests.
        piped(7, &publish("flags", "1")),
        piped(8, &publish("", "no key")),
    ];
    requests.send(v1::Requests { requests: mixed }).await.unwrap();
    let mut seen = BTreeMap::new();
    while seen.len() < 8 {
        for reply in responses.message().await.unwrap().unwrap().replies {
            let summary = match reply.result.unwrap() {
                v1::reply::Result::Error(error) => error.code,
                v1::reply::Result::Message(message) => match reply.id {
                    1 => v1::GetReply::decode(message).unwrap().record.unwrap().value,
                    3 => {
                        format!(
                            "held by {}",
                            v1::LockAcquireReply::decode(message).unwrap().session == holder
                        )
                    }
                    5 => v1::RangeReply::decode(message).unwrap().count.to_string(),
                    _ => v1::ConfigChangeReply::decode(message).unwrap().version.to_string(),
                },
            };
            seen.insert(reply.id, summary);
        }
    }
    let summary: Vec<_> = seen.values().map(String::as_str).collect();
    assert_eq!(
        summary,
        ["7", "NOT_FOUND", "held by true", "INVALID", "111", "INVALID", "1", "INVALID"]
    );
    drop(requests);
    assert!(responses.message().await.unwrap().is_none(), "an end from the client ends the stream");
    fixture.server.stop().await;
}

#[tokio::test]
async fn a_closed_pipeline_responds_to_pending_requests() {
    let fixture = Fixture::start().await;
    // With a small flow control window, most responses are still unsent when the request stream
    // ends.
    let endpoint =
        tonic::transport::Endpoint::new(format!("http://{}", fixture.server.address())).unwrap();
    let channel = endpoint.initial_stream_window_size(64 << 10).connect().await.unwrap();
    Caller::new(channel.clone()).call(put("large", &"v".repeat(100_000))).await.unwrap();
    let get = |id| piped(id, &v1::GetRequest { key: "large".to_owned(), ..Default::default() });
    let requests = tokio_stream::once(v1::Requests { requests: (0..60).map(get).collect() });
    let mut caller = Caller::new(channel);
    let mut responses = caller.exchange(requests).await.unwrap().into_inner();
    // The server handles this put after the end of the request stream, and before the client has
    // read any response.
    caller.call(put("marker", "")).await.unwrap();
    let mut received = 0;
    while let Some(replies) = responses.message().await.unwrap() {
        received += replies.replies.len();
    }
    assert_eq!(received, 60);
    fixture.server.stop().await;
}

#[tokio::test]
async fn a_request_on_the_pipeline_is_as_large_as_alone() {
    let fixture = Fixture::start().await;
    let channel = fixture.channel().await;
    let (large, half) = ("v".repeat(1_800_000), "v".repeat(900_000));
    let alone = Caller::new(channel.clone()).call(put("k", &large)).await.unwrap_err();
    let call = |id, value: &str| piped(id, &put("k", value));
    let messages = [
        v1::Requests { requests: vec![call(1, &large)] },
        v1::Requests { requests: vec![call(2, &half), call(3, &half)] },
    ];
    let mut responses =
        Caller::new(channel).exchange(tokio_stream::iter(messages)).await.unwrap().into_inner();
    let mut refused = BTreeMap::new();
    while let Some(replies) = responses.message().await.unwrap() {
        for reply in replies.replies {
            let Some(v1::reply::Result::Error(error)) = reply.result else { continue };
            refused.insert(reply.id, error);
        }
    }
    let expected = error(&alone);
    assert_eq!(expected.code, "TOO_LARGE");
    assert_eq!(refused, [(1, expected)].into());
    fixture.server.stop().await;
}

#[tokio::test]
async fn status() {
    let fixture = Fixture::start().await;
    let mut status = Caller::new(fixture.channel().await);
    let found = status.call(v1::StatusGetRequest::default()).await.unwrap().into_inner();
    assert_eq!((found.name.as_str(), found.revision, found.leader), ("n0", 1, found.member_id));
    assert!(found.issuer_id.len() == 32 && found.alarms.is_empty() && found.db_bytes > 0);
    fixture.server.stop().await;
}

/// At the hard memory limit, writes that need memory are refused, and deleting frees memory.
#[tokio::test]
async fn growth_is_refused_when_memory_is_full() {
    let fixture = Fixture::start_with(|config| {
        config.memory_soft_limit = 1 << 20;
        config.memory_hard_limit = 1 << 20;
    })
    .await;
    let mut kv = Caller::new(fixture.channel().await);
    let value = "x".repeat(100 << 10);
    let mut refused = None;
    for n in 0..30 {
        if let Err(status) = kv.call(put(&format!("k{n}"), &value)).await {
            refused = Some(status);
            break;
        }
    }
    let status = refused.expect("the limit is reached");
    let quota = error(&status);
    assert_eq!((status.code(), quota.code.as_str()), (Code::ResourceExhausted, "QUOTA"));
    assert_eq!(quota.outcome(), v1::Outcome::NotApplied);
    kv.call(v1::DeleteRequest { key: "k".to_owned(), prefix: true, ..Default::default() })
        .await
        .unwrap();
    fixture.server.stop().await;
}

#[tokio::test]
async fn results_that_exceed_the_memory_are_all_kept() {
    let fixture = Fixture::start_with(|config| {
        config.memory_soft_limit = 4 << 20;
        config.memory_hard_limit = 4 << 20;
    })
    .await;
    let mut keys = Caller::new(fixture.channel().await);
    let mut kept = Vec::new();
    for n in 0..100 {
        let key = format!("k{n}");
        let begin = v1::IdempotencyBeginRequest { key: key.clone(), ..Default::default() };
        let begun = keys.call(begin).await.unwrap().into_inner().result;
        let Some(v1::idempotency_begin_reply::Result::Granted(granted)) = begun else {
            panic!("{begun:?}")
        };
        let result =
            Some(v1::IdempotencyResult { body: "x".repeat(100 << 10), ..Default::default() });
        let complete = v1::IdempotencyCompleteRequest {
            key,
            attempt: granted.attempt,
            result,
            ..Default::default()
        };
        kept.push(!keys.call(complete).await.unwrap().into_inner().not_retained);
    }
    assert!(kept.iter().all(|is_kept| *is_kept), "{kept:?}");
    for key in ["k0", "k99"] {
        let get = v1::IdempotencyGetRequest { key: key.to_owned(), ..Default::default() };
        let result = keys.call(get).await.unwrap().into_inner().record.unwrap().result.unwrap();
        assert_eq!(result.body.len(), 100 << 10, "{key}");
    }
    fixture.server.stop().await;
}

#[tokio::test]
async fn a_cancel_returns_only_its_owners_grant() {
    let fixture = Fixture::start().await;
    let channel = fixture.channel().await;
    let (mut locks, mut sessions) = (Caller::new(channel.clone()), Caller::new(channel));
    let session = session(&mut sessions).await;
    let held = v1::LockAcquireRequest { owner_id: "a".to_owned(), ..acquire("l", session) };
    let held = locks.call(held).await.unwrap().into_inner();
    let cancel = |owner: &str| v1::LockCancelWaitRequest {
        name: "l".to_owned(),
        session,
        owner_id: owner.to_owned(),
        ..Default::default()
    };
    assert_eq!(error(&locks.call(cancel("b")).await.unwrap_err()).code, "NOT_FOUND");
    let result = locks.call(cancel("a")).await.unwrap().into_inner().result;
    let Some(v1::lock_cancel_wait_reply::Result::Granted(grant)) = result else {
        panic!("{result:?}")
    };
    assert_eq!(grant.token, held.token);
}

#[tokio::test]
async fn an_invalid_acquire_gets_a_specific_error() {
    let fixture = Fixture::start().await;
    let channel = fixture.channel().await;
    let (mut locks, mut sessions) = (Caller::new(channel.clone()), Caller::new(channel));
    let session = session(&mut sessions).await;
    let permits = i32::from(v1::LockMode::Permits);
    let wrong = [
        ("mode", v1::LockAcquireRequest { mode: 9, ..acquire("l", session) }),
        ("of", v1::LockAcquireRequest { mode: permits, permits: 1, ..acquire("l", session) }),
        (
            "of",
            v1::LockAcquireRequest {
                mode: permits,
                permits: 1,
                of: 10_001,
                ..acquire("l", session)
            },
        ),
        ("permits", v1::LockAcquireRequest { mode: permits, of: 2, ..acquire("l", session) }),
        (
            "permits",
            v1::LockAcquireRequest { mode: permits, permits: 3, of: 2, ..acquire("l", session) },
        ),
        ("permits", v1::LockAcquireRequest { permits: 3, of: 5, ..acquire("l", session) }),
        (
            "lock_delay_ms",
            v1::LockAcquireRequest { lock_delay_ms: 60_001, ..acquire("l", session) },
        ),
        (
            "min_hold_ms",
            v1::LockAcquireRequest { min_hold_ms: 86_400_001, ..acquire("l", session) },
        ),
        ("on_deadlock", v1::LockAcquireRequest { on_deadlock: 7, ..acquire("l", session) }),
        ("session", acquire("l", 0)),
    ];
    for (field, request) in wrong {
        let status = locks.call(request.clone()).await.unwrap_err();
        let refused = error(&status);
        assert_eq!(
            (&refused.code[..], &refused.facts["field"][..]),
            ("INVALID", field),
            "{request:?}"
        );
    }
    let many = |names: &[&str]| v1::LockAcquireManyRequest {
        locks: names
            .iter()
            .map(|name| v1::LockItem { name: (*name).to_owned(), ..Default::default() })
            .collect(),
        session,
        ..Default::default()
    };
    for names in [&[][..], &["a", "a"], &["a", ""], &["x"; 65]] {
        assert_eq!(error(&locks.call(many(names)).await.unwrap_err()).code, "INVALID", "{names:?}");
    }
    let both = locks.call(many(&["b", "a"])).await.unwrap().into_inner();
    assert_eq!(both.locks.iter().map(|lock| &lock.name[..]).collect::<Vec<_>>(), ["a", "b"]);
    assert_eq!(error(&locks.call(many(&["b", "c"])).await.unwrap_err()).code, "DEADLOCK");
    let force = |token: u64, reason: &str| v1::LockForceReleaseRequest {
        name: "a".to_owned(),
        expected_token: token,
        reason: reason.to_owned(),
        ..Default::default()
    };
    assert_eq!(error(&locks.call(force(0, "r")).await.unwrap_err()).code, "INVALID");
    assert_eq!(error(&locks.call(force(both.token, "")).await.unwrap_err()).code, "INVALID");
    assert_eq!(error(&locks.call(force(both.token + 1, "r")).await.unwrap_err()).code, "FENCED");
    assert_eq!(locks.call(force(both.token, "r")).await.unwrap().into_inner().taken, 1);
    let resize =
        |name: &str, of| v1::LockResizeRequest { name: name.to_owned(), of, ..Default::default() };
    assert_eq!(error(&locks.call(resize("b", 0)).await.unwrap_err()).code, "INVALID");
    assert_eq!(error(&locks.call(resize("b", 3)).await.unwrap_err()).code, "MISMATCH");
    assert_eq!(error(&locks.call(resize("never", 3)).await.unwrap_err()).code, "NOT_FOUND");
}
