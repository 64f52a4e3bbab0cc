//! The Rust client with a real server, for behaviour that a fake server cannot show.

use std::future::{IntoFuture as _, poll_fn};
use std::pin::Pin;
use std::task::Poll;
use std::time::{Duration, Instant};

use crate::common::{LIMIT, Server, metric};
use tenure_client::{
    BeginOutcome, Client, ClientOptions, Code, Idempotent, NewJob, OnUnknown, StoredResult, v1,
};
use tokio::sync::{oneshot, watch};

/// For leases and waits that must not end during a test.
pub(crate) const HOUR: Duration = Duration::from_secs(3_600);
/// For a lease that must first survive the pauses of a busy machine, and then expire.
pub(crate) const SHORT_LEASE: Duration = Duration::from_secs(5);

/// A client whose calls have enough time on a busy machine.
pub(crate) fn connect(server: &Server) -> Client {
    Client::with_options([&server.address], ClientOptions::default().timeout(LIMIT)).unwrap()
}

pub(crate) async fn until(description: &str, condition: impl AsyncFn() -> bool) {
    let began = Instant::now();
    while !condition().await {
        assert!(began.elapsed() < LIMIT, "gave up waiting until {description}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

pub(crate) async fn within_limit<T>(work: impl Future<Output = T>) -> T {
    tokio::time::timeout(LIMIT, work).await.expect("it hangs")
}

/// Checks that an attempt stays alive for longer than [`SHORT_LEASE`], by the server's clock.
pub(crate) async fn outlives_its_lease(records: &Idempotent, key: &str) {
    until("the attempt is older than its lease", async || match records.begin(key).await {
        Ok(BeginOutcome::InFlight(flight)) => {
            flight.running > SHORT_LEASE + Duration::from_millis(200)
        }
        other => panic!("heartbeats must extend the lease: {other:?}"),
    })
    .await;
}

/// A server remembers at most 500,000 responses, for ten minutes. If each change of a client needed
/// one of these entries, the client would soon be refused.
#[tokio::test(flavor = "multi_thread")]
async fn a_busy_client_leaves_little_to_remember() {
    let server = Server::start(&[]);
    let client = connect(&server);
    let queue = client.queue("jobs");
    // After the first response, the client knows the features of the cluster.
    client.put("first", "1").await.unwrap();
    for round in 0..200 {
        let mut puts = tokio::task::JoinSet::new();
        for n in 0..10 {
            let client = client.clone();
            puts.spawn(async move { client.put(format!("k{n}"), format!("{round}")).await });
        }
        queue.enqueue(NewJob::new("job")).await.unwrap();
        puts.join_all().await.into_iter().for_each(|put| drop(put.unwrap()));
    }
    few_are_kept(&server, 20).await;
}

/// Blocking calls and rarely used calls also get sequential request ids, so that the server can
/// forget their responses. Together they are numerous.
#[tokio::test(flavor = "multi_thread")]
async fn waits_sessions_and_the_rest_leave_little_to_remember() {
    let server = Server::start(&[]);
    let client = connect(&server);
    let [holder, other] =
        [client.session().ttl(HOUR).await.unwrap(), client.session().ttl(HOUR).await.unwrap()];
    let held = holder.lock("held").await.unwrap();
    // This wait stays open until the test ends, so the server cannot forget later responses in the
    // same request id series.
    let waiter = other.clone();
    let waiting = tokio::spawn(async move { waiter.lock("held").wait(HOUR).await });
    until("it waits", async || client.lock_info("held").await.unwrap().waiter_count > 0).await;
    create_pool(&client).await;
    let check = tenure_client::ServiceCheck::ttl(HOUR);
    let registered =
        client.registry().register("web", "a", "10.0.0.1", 80).check(check).await.unwrap();
    for round in 0..60 {
        let (key, content) = ("flags".to_owned(), round.to_string());
        // Concurrent requests share a disk write.
        tokio::join!(
            async { other.lock("free").wait(LIMIT).await.unwrap().release().await.unwrap() },
            async {
                other.lock("led").value("x").wait(LIMIT).await.unwrap().release().await.unwrap()
            },
            async { client.reserve("pool", 1).wait(LIMIT).await.unwrap().cancel().await.unwrap() },
            async { client.session().ttl(HOUR).await.unwrap().end().await.unwrap() },
            async {
                client
                    .change(v1::ConfigPublishRequest { key, content, ..Default::default() })
                    .await
                    .unwrap()
            },
            async { registered.set_health(tenure_client::Health::Passing, "").await.unwrap() },
            async { client.counter("rounds").add(1).await.unwrap() },
        );
    }
    // There were 180 waits and 480 other requests. The server only remembers the long wait, the
    // rest of its request id series, and unacknowledged responses.
    few_are_kept(&server, 64 + 20).await;
    held.release().await.unwrap();
    within_limit(waiting).await.unwrap().unwrap().release().await.unwrap();
    registered.deregister().await.unwrap();
}

/// A page's header has the current revision, but the next page must be read at the requested
/// revision.
#[tokio::test(flavor = "multi_thread")]
async fn all_pages_of_a_historical_read_use_its_revision() {
    let server = Server::start(&[]);
    let client = connect(&server);
    let mut past = 0;
    for key in ["k/1", "k/2", "k/3", "k/4", "k/5"] {
        past = client.put(key, "old").await.unwrap().revision;
    }
    client.put("k/4", "new").await.unwrap();
    client.put("k/6", "new").await.unwrap();
    client.delete("k/5").await.unwrap();
    let read = async |revision: u64| {
        let range = client.range("k/").prefix().limit(2);
        let all =
            if revision > 0 { range.at(revision).all().await } else { range.all().await }.unwrap();
        let records = all
            .records
            .iter()
            .map(|record| format!("{} {}", record.key_str().unwrap(), record.value_str().unwrap()));
        records.collect::<Vec<_>>().join(", ")
    };
    assert_eq!(read(past).await, "k/1 old, k/2 old, k/3 old, k/4 old, k/5 old");
    assert_eq!(read(0).await, "k/1 old, k/2 old, k/3 old, k/4 new, k/6 new");
}

#[tokio::test(flavor = "multi_thread")]
async fn updates_at_the_same_time_are_all_counted() {
    let server = Server::start(&[]);
    let client = connect(&server);
    let visit = |record: Option<&tenure_client::Record>| {
        let visits: u64 = record.and_then(|record| record.value_str()?.parse().ok()).unwrap_or(0);
        Some((visits + 1).to_string().into())
    };
    let mut visitors = tokio::task::JoinSet::new();
    for _ in 0..4 {
        let client = client.clone();
        visitors.spawn(async move {
            for _ in 0..10 {
                client.update("visits", visit).await.unwrap();
            }
        });
    }
    visitors.join_all().await;
    let visits = client.get("visits").await.unwrap().unwrap();
    assert_eq!((visits.value_str(), visits.version), (Some("40"), 40));
    assert_eq!(
        client.update("visits", |_| None).await.unwrap(),
        visits.mod_revision,
        "it stays unchanged"
    );
}

async fn create_pool(client: &Client) {
    let request =
        v1::PoolCreateRequest { name: "pool".to_owned(), capacity: 1, ..Default::default() };
    client.change(request).await.unwrap();
}

async fn few_are_kept(server: &Server, max: u32) {
    // The metrics are updated about once a second.
    let kept = || metric(&server.address, "tenure_remembered_requests ");
    until(&format!("at most {max} responses are kept"), async || {
        (1.0..=f64::from(max)).contains(&kept())
    })
    .await;
}

/// Polls a call once: the request is sent, and the response is not read.
async fn start<F: Future>(call: F) -> Pin<Box<F>> {
    let mut call = Box::pin(call);
    let waits = poll_fn(|cx| Poll::Ready(call.as_mut().poll(cx).is_pending())).await;
    assert!(waits);
    call
}

/// A caller may be dropped after its response has arrived but before it was read, for example in a
/// `select!` or an aborted task.
#[tokio::test(flavor = "multi_thread")]
async fn an_unclaimed_grant_is_released() {
    let server = Server::start(&[]);
    let client = connect(&server);
    let session = client.session().ttl(HOUR).await.unwrap();
    create_pool(&client).await;
    let records = client.idempotent("scope").attempt_ttl(HOUR);

    let lock = start(session.lock("lock").into_future()).await;
    let campaign = start(session.lock("election").value("x").into_future()).await;
    let hold = start(client.reserve("pool", 1).hold(HOUR).into_future()).await;
    let begin = start(records.begin("key")).await;
    let is_held = async || client.lock_info("lock").await.unwrap().holder_count > 0;
    let is_led = async || client.lock_info("election").await.unwrap().holder_count > 0;
    let pool = v1::PoolGetRequest { name: "pool".to_owned(), ..Default::default() };
    let is_reserved = async || client.read(pool.clone()).await.unwrap().pool.unwrap().held > 0;
    let is_running =
        async || records.get("key").await.is_ok_and(|record| record.state == "running");
    until("granted", async || {
        is_held().await && is_led().await && is_reserved().await && is_running().await
    })
    .await;
    // Use a later write as a barrier: its response arrives on the same stream, after the responses
    // to the earlier calls.
    client.put("marker", "x").await.unwrap();
    drop((lock, campaign, hold, begin));
    until("the lock is free", async || !is_held().await).await;
    until("the election has no leader", async || !is_led().await).await;
    until("nothing is reserved", async || !is_reserved().await).await;
    until("the key is free", async || !is_running().await).await;
    session.check().unwrap();
}

/// The work never ran, so the idempotency key must be left as it was before the attempt.
#[tokio::test(flavor = "multi_thread")]
async fn an_attempt_granted_after_its_caller_has_left_is_released() {
    let server = Server::start(&[]);
    let client = connect(&server);
    let records = client.idempotent("scope").attempt_ttl(HOUR);
    let BeginOutcome::Granted(first) = records.begin("key").await.unwrap() else {
        panic!("the key is free")
    };
    let patient = records.clone().wait(HOUR);
    let waiting = start(patient.begin("key")).await;
    until("it waits", async || metric(&server.address, "tenure_waiters ") > 0.0).await;
    drop(waiting);
    first.release().await.unwrap();
    until("the key is free", async || {
        let record = records.get("key").await.unwrap();
        (record.attempt_no, &*record.state) == (1, "released")
    })
    .await;
    let BeginOutcome::Granted(second) = records.begin("key").await.unwrap() else {
        panic!("the key is free")
    };
    assert_eq!(second.number(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_whose_work_is_cut_off_releases_its_lock() {
    let server = Server::start(&[]);
    let client = connect(&server);
    let session = client.session().ttl(HOUR).await.unwrap();
    let is_led = async || client.lock_info("election").await.unwrap().holder_count > 0;
    let (leads, is_leading) = oneshot::channel();
    let work = session.lock("election").lead(|_| {
        leads.send(()).unwrap();
        std::future::pending::<()>()
    });
    tokio::select! {
        ended = work => panic!("the work never ends: {ended:?}"),
        began = is_leading => began.unwrap(),
    }
    until("the election has no leader", async || !is_led().await).await;
    let same = session.clone();
    let broken = tokio::spawn(async move {
        same.lock("election")
            .lead(|leader| async move { assert_eq!(leader.token(), 0, "the work breaks") })
            .await
    });
    assert!(broken.await.unwrap_err().is_panic());
    until("the election has no leader", async || !is_led().await).await;
    // The same session can become leader again.
    let token = session.lock("election").lead(async |leader| leader.token()).await.unwrap();
    assert!(token > 0);
}

/// Forwards connections to the server, except while the sender's value is `false`. Returns its
/// address.
async fn switchable_proxy(server: String) -> (String, watch::Sender<bool>) {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let (is_up, seen) = watch::channel(true);
    tokio::spawn(async move {
        while let Ok((mut near, _)) = listener.accept().await {
            let (mut seen, server) = (seen.clone(), server.clone());
            tokio::spawn(async move {
                if !*seen.borrow_and_update() {
                    return;
                }
                let mut far = tokio::net::TcpStream::connect(server).await.unwrap();
                tokio::select! {
                    _ = tokio::io::copy_bidirectional(&mut near, &mut far) => {}
                    _ = seen.wait_for(|is_up| !is_up) => {}
                }
            });
        }
    });
    (address, is_up)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_release_continues_in_the_background() {
    let server = Server::start(&[]);
    let (address, is_up) = switchable_proxy(server.address.clone()).await;
    // This client has the default timeout, which the healthy calls must meet.
    let (client, direct) =
        (Client::with_options([address], ClientOptions::default()).unwrap(), connect(&server));
    let session = client.session().ttl(HOUR).await.unwrap();
    let (failing, left) =
        (session.lock("failing").await.unwrap(), session.lock("left").await.unwrap());
    let dropped = session.lock("dropped").await.unwrap();
    is_up.send_replace(false);
    until("the connections are closed", async || is_up.receiver_count() == 1).await;
    drop(start(left.release()).await);
    drop(dropped);
    // Release this lock last, so that the outage outlasts the timeouts of the other two releases as
    // well.
    failing.release().await.unwrap_err();
    is_up.send_replace(true);
    for name in ["failing", "left", "dropped"] {
        until(name, async || direct.lock_info(name).await.unwrap().holder_count == 0).await;
    }
    session.check().unwrap();
}

/// Interactive commands fail fast if no server is listening, but must wait for a server that is
/// merely slow.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs time"]
async fn a_client_in_a_hurry_waits_for_a_slow_server() {
    let server = Server::start(&[]);
    let slow = async || {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let options = ClientOptions::default()
            .timeout(LIMIT)
            .connect_timeout(Duration::from_millis(300))
            .fail_fast();
        let client =
            Client::with_options([listener.local_addr().unwrap().to_string()], options).unwrap();
        let address = server.address.clone();
        tokio::spawn(async move {
            let _silent = [listener.accept().await.unwrap(), listener.accept().await.unwrap()];
            while let Ok((mut near, _)) = listener.accept().await {
                let mut far = tokio::net::TcpStream::connect(&address).await.unwrap();
                tokio::spawn(
                    async move { tokio::io::copy_bidirectional(&mut near, &mut far).await },
                );
            }
        });
        client
    };
    slow().await.put("k", "v").await.unwrap();
    // Test a query too, because it uses a different code path than a write.
    slow().await.lock_info("l").await.unwrap();
}

/// A paused leader may still believe that it leads.
#[tokio::test(flavor = "multi_thread")]
async fn a_former_leader_writes_nothing() {
    let server = Server::start(&[]);
    let client = connect(&server);
    let session = client.session().ttl(HOUR).await.unwrap();
    let first = session.lock("scheduler").value("one").await.unwrap();
    client.put("plan", "first").require_lock(&first).await.unwrap();
    let stale = ("scheduler", first.token());
    first.release().await.unwrap();
    let second = session.lock("scheduler").value("two").await.unwrap();
    let late = client.put("plan", "late").require_lock(stale).await;
    assert_eq!(late.unwrap_err().code(), Some(Code::Fenced));
    client.put("plan", "second").require_lock(&second).await.unwrap();
}

/// With `Retry`, the next caller repeats the work as soon as the lease of the attempt expires, so
/// the lease must be extended.
#[tokio::test(flavor = "multi_thread")]
async fn an_attempt_lives_as_long_as_its_work() {
    let server = Server::start(&[]);
    let client = connect(&server);
    let mails = client.idempotent("").attempt_ttl(SHORT_LEASE).on_unknown(OnUnknown::Retry);
    let run = mails.run("mail=welcome", async |_| {
        outlives_its_lease(&mails, "mail=welcome").await;
        Ok(StoredResult::new("sent"))
    });
    let ran = run.await.unwrap();
    assert!(!ran.replayed && ran.result == StoredResult::new("sent"), "{ran:?}");
    let BeginOutcome::Replay(later) = mails.begin("mail=welcome").await.unwrap() else {
        panic!("the work is done")
    };
    assert!(!later.unconfirmed && later.result == StoredResult::new("sent"), "{later:?}");
}
