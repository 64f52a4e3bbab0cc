//! What happens to the leases of a Rust program that blocks, ends, or has lost them. The
//! conformance scenarios have the rules that all clients share.

use std::future::{pending, ready};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use tenure_client::testing::TestServer;
use tenure_client::{Client, Error, NewJob, ServiceCheck, StoredResult, Term, v1};
use tokio::sync::Notify;

use crate::common::{Server, wait_for};
use crate::rust_client::{HOUR, SHORT_LEASE, connect, until, within_limit};
use crate::supervise::Process;

/// Makes a call without the client, and blocks this thread meanwhile.
fn call(server: &Server, name: &str, body: Value) -> Value {
    let response = server.post(&format!("/v1/{name}"), body.to_string());
    serde_json::from_str(&response.body).unwrap()
}

fn has_session(server: &Server, id: impl ToString) -> bool {
    call(server, "sessions:get", json!({"id": id.to_string()}))["code"] != "NOT_FOUND"
}

/// Blocks this thread until every short lease that nobody renews has expired.
fn block_beyond_a_short_lease(server: &Server) {
    let ttl_ms = SHORT_LEASE.as_millis() + 1_000;
    let witness = call(server, "sessions:create", json!({"ttl_ms": ttl_ms}));
    wait_for("a session to expire", || !has_session(server, witness["id"].as_str().unwrap()));
}

fn job(server: &Server) -> Value {
    call(server, "jobs:get", json!({"queue": "q", "key": "k"}))["job"].take()
}

/// A client and a server whose queue `q` has the job `k`, with a short lease.
async fn with_job() -> (Client, Arc<Server>) {
    let server = Server::start(&[]);
    let client = connect(&server);

    let settings = json!({"visibility_ms": SHORT_LEASE.as_millis(), "max_attempts": 1});
    call(&server, "queues:configure", json!({"queue": "q", "settings": settings}));
    client.queue("q").enqueue(NewJob::new("").key("k")).await.unwrap();
    (client, Arc::new(server))
}

#[tokio::test]
async fn a_program_keeps_all_its_leases_while_its_only_thread_is_blocked() {
    let (client, server) = with_job().await;
    let session = client.session().ttl(SHORT_LEASE).await.unwrap();
    let lock = session.lock("l").await.unwrap();
    let check = ServiceCheck::ttl(SHORT_LEASE);
    let _instance = client.registry().register("web", "a", "::1", 80).check(check).await.unwrap();
    client.pool("seats").create(1).await.unwrap();
    let mut hold = client.reserve("seats", 1).hold(SHORT_LEASE).renew(true).await.unwrap();

    let (seen, mut states) = tokio::sync::mpsc::unbounded_channel();
    let in_handler = (client.clone(), server.clone());
    let worker = client.queue("q").work(move |_| {
        let ((client, server), seen) = (in_handler.clone(), seen.clone());
        async move {
            let block = async |_| {
                block_beyond_a_short_lease(&server);
                let record = call(&server, "idempotency:get", json!({"key": "pay"}));
                let service = call(&server, "services:get", json!({"service": "web"}));
                let health = &service["instances"][0]["health"];
                seen.send(json!([job(&server)["state"], record["record"]["state"], health]))?;
                Ok(StoredResult::new(""))
            };
            client.idempotent("").attempt_ttl(SHORT_LEASE).run("pay", block).await.map(drop)
        }
    });
    let mut seen = None;
    within_limit(worker.run_until(async { seen = states.recv().await })).await.unwrap();

    assert_eq!(seen, Some(json!(["leased", "running", "PASSING"])));
    assert_eq!(job(&server)["state"], "done");
    hold.confirm().await.unwrap();
    lock.release().await.unwrap();
}

#[tokio::test]
async fn a_blocked_handler_loses_its_job_and_its_attempts_after_the_time_limit() {
    let (client, server) = with_job().await;
    let has_expired = Arc::new(Notify::new());

    let in_handler = (client.clone(), server.clone(), has_expired.clone());
    let worker = client.queue("q").work(move |_| {
        let (client, server, has_expired) = in_handler.clone();
        async move {
            let block = async |_| {
                let record = || call(&server, "idempotency:get", json!({"key": "pay"}));
                wait_for("the job to expire", || job(&server)["state"] == "dead");
                wait_for("the attempt", || record()["record"]["state"] == "needs-reconcile");
                has_expired.notify_one();
                Ok(StoredResult::new(""))
            };
            client.idempotent("").attempt_ttl(SHORT_LEASE).run("pay", block).await.map(drop)
        }
    });

    within_limit(worker.job_timeout(SHORT_LEASE).run_until(has_expired.notified())).await.unwrap();
}

#[test]
fn a_runtime_that_shuts_down_has_released_its_locks_and_instances() {
    let server = Server::start(&[]);
    let builders =
        [tokio::runtime::Builder::new_current_thread, tokio::runtime::Builder::new_multi_thread];

    for builder in builders {
        let runtime = builder().enable_all().build().unwrap();
        runtime.block_on(async {
            let client = connect(&server);
            let session = client.session().ttl(HOUR).await.unwrap();
            let _lock = session.lock("l").lock_delay(Duration::from_secs(60)).await.unwrap();
            let registry = client.registry();
            let instance = registry.register("web", "a", "::1", 80);
            let _instance = instance.check(ServiceCheck::ttl(HOUR)).await.unwrap();
        });
        drop(runtime);

        let holders = || call(&server, "locks:get", json!({"name": "l"}))["lock"]["holders"].take();
        let instances =
            || call(&server, "services:get", json!({"service": "web"}))["instances"].take();
        wait_for("the release", || holders() == json!([]) && instances() == json!([]));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_session_with_a_key_is_only_ended_when_it_is_dropped() {
    let mut server = Server::start(&[]);
    let client = connect(&server);
    let plain = client.session().ttl(SHORT_LEASE).await.unwrap();
    let with_key = client.session().ttl(SHORT_LEASE).await.unwrap();
    client.put("owner", "me").session(with_key.id()).await.unwrap();
    let locks = [with_key.lock("a").await.unwrap(), plain.lock("b").await.unwrap()];
    let ids = [plain.id(), with_key.id()].map(|id| json!({"id": id.to_string()}));
    let has_ended = |server: &Server, id| {
        call(server, "sessions:renew", json!({"sessions": ids}));
        !has_session(server, id)
    };

    server.kill();
    within_limit(async { tokio::join!(plain.lost(), with_key.lost()) }).await;
    drop(locks);
    server.start_again(&[]);

    wait_for("the end of the plain session", || has_ended(&server, plain.id()));
    let id = with_key.id();
    assert!(!has_ended(&server, id));

    drop(with_key);
    wait_for("the end of the dropped session", || has_ended(&server, id));
}

#[tokio::test]
async fn a_fence_needs_each_of_several_locks_and_ends_with_a_dropped_guard() {
    let server = Server::start(&[]);
    let client = connect(&server);
    let session = client.session().ttl(HOUR).await.unwrap();
    let both = session.acquire_many(["a", "b"]).await.unwrap();
    let dropped = session.lock("c").lead(async |leader| leader.fence()).await.unwrap();
    let in_background = session.lock("d").await.unwrap().fence();

    let release = json!({"name": "b", "expected_token": both.token(), "reason": "it hangs"});
    call(&server, "locks:force-release", release);

    both.fence().scope(client.put("plan", "late")).await.unwrap_err();
    assert_eq!(client.get("plan").await.unwrap(), None);
    dropped.scope(in_background.scope(client.put("plan", "afterwards"))).await.unwrap();
}

#[tokio::test]
async fn a_lock_of_another_cluster_fences_nothing() {
    let (ours, theirs) = (Server::start(&[]), Server::start(&[]));
    let session = connect(&ours).session().ttl(HOUR).await.unwrap();
    let other = connect(&theirs);

    let written = session.lock("a").lead(async |_| other.put("plan", "mine").await).await;

    written.unwrap().unwrap();
}

#[tokio::test]
async fn a_blocked_holder_notices_that_its_lock_was_taken_away() {
    let server = Server::start(&[]);
    let session = connect(&server).session().ttl(SHORT_LEASE).await.unwrap();
    let kept = session.lock("kept").permits(1, 2).await.unwrap();
    let taken = session.lock("taken").await.unwrap();

    let release = json!({"name": "taken", "expected_token": taken.token(), "reason": "it hangs"});
    call(&server, "locks:force-release", release);

    wait_for("the holder to notice", || taken.check().is_err());
    kept.check().unwrap();
}

// ---- Campaigns ----

#[tokio::test]
async fn a_blocked_standby_leaves_the_queue() {
    let server = Server::start(&[]);
    let client = connect(&server);
    call(&server, "locks:acquire", json!({"name": "e", "ttl_ms": 3_600_000}));
    let waiters =
        || call(&server, "locks:get", json!({"name": "e"}))["lock"]["waiter_count"].take();

    let block = async {
        until("it waits", async || waiters() == "1").await;
        wait_for("its session to expire", || waiters() == "0");
    };
    let work = |_| ready(Ok::<_, Error>(()));

    client.candidate("e").ttl(SHORT_LEASE).run_as_leader(block, work).await.unwrap();
}

async fn take_away(client: &Client, term: &Term) -> Result<(), Error> {
    let name = term.lock().name().to_owned();
    let request = v1::LockForceReleaseRequest {
        name,
        expected_token: term.token(),
        reason: "a test".into(),
        ..Default::default()
    };
    client.change(request).await.map(drop)
}

#[tokio::test]
async fn a_loss_drops_the_work_and_the_next_term_has_a_higher_token() {
    let server = TestServer::start().await;
    let client = server.client();
    let mut first_token = None;

    let work = |term: Term| {
        let first_token = *first_token.get_or_insert(term.token());
        async move {
            if term.token() == first_token {
                take_away(client, &term).await?;
                pending::<()>().await;
            }
            Ok::<_, Error>(term.token() > first_token)
        }
    };
    let result = within_limit(client.candidate("e").ttl(HOUR).run_as_leader(pending(), work)).await;

    assert_eq!(result.unwrap(), Some(true));
}

#[tokio::test]
async fn a_leader_is_shown_as_one_with_its_process() {
    let server = TestServer::start().await;
    let client = server.client();
    let session = client.session().ttl(HOUR).await.unwrap();

    let of_campaign = client.candidate("e").run_as_leader(pending(), |_| client.lock_info("e"));
    let of_campaign = within_limit(of_campaign).await.unwrap().unwrap();
    let of_lead = session.lock("f").lead(|_| client.lock_info("f")).await.unwrap().unwrap();

    for lock in [of_campaign, of_lead] {
        assert!(lock.election);
        assert_eq!(lock.holders[0].metadata["pid"], std::process::id().to_string());
    }
}

#[tokio::test]
async fn a_campaign_inside_its_own_work_or_a_once_is_refused() {
    let server = TestServer::start().await;
    let client = server.client();
    let campaign = || client.candidate("e").run_as_leader(pending(), |_| ready(Ok::<_, Error>(())));

    let nested = client.candidate("e").run_as_leader(pending(), |_| campaign());
    assert!(within_limit(nested).await.unwrap_err().to_string().contains("wait for itself"));

    let records = client.idempotent("");
    let in_once = records
        .run("k", async |_| Ok(StoredResult::new(campaign().await.unwrap_err().to_string())));
    let refusal = within_limit(in_once).await.unwrap().result.body;
    assert!(String::from_utf8_lossy(&refusal).contains("take a lock there instead"));
}

#[tokio::test]
async fn dropping_a_campaign_keeps_the_lock_until_its_last_term_is_dropped() {
    let server = TestServer::start().await;
    let client = server.client();
    let is_held = async || !client.lock_info("e").await.unwrap().holders.is_empty();
    let (terms, mut received) = tokio::sync::mpsc::unbounded_channel();

    let work = |term| {
        terms.send(term).unwrap();
        pending::<Result<(), Error>>()
    };
    let term: Term = tokio::select! {
        ended = client.candidate("e").ttl(HOUR).run_as_leader(pending(), work) => panic!("{ended:?}"),
        term = received.recv() => term.unwrap(),
    };

    assert!(term.check().is_err());
    assert!(is_held().await);
    drop(term);
    until("the lock is free", async || !is_held().await).await;
}

/// The test runs itself as the leader, with the server's address in this variable.
const STUCK_LEADER: &str = "STUCK_LEADER_OF";

#[tokio::test]
#[ignore = "needs time"]
async fn stuck_work_ends_the_process() {
    if let Ok(address) = std::env::var(STUCK_LEADER) {
        let client = Client::connect([address]).await.unwrap();
        let block = |_| -> std::future::Ready<Result<(), Error>> {
            loop {
                std::thread::park();
            }
        };
        let _ = client.candidate("e").ttl(SHORT_LEASE).run_as_leader(pending(), block).await;
        return;
    }

    let mut server = Server::start(&[]);
    let mut program = Command::new(std::env::current_exe().unwrap());
    program.args(["--ignored", "--exact", "rust_leases::stuck_work_ends_the_process"]);
    let mut leader = Process::start(program.env(STUCK_LEADER, &server.address));
    let holders = || call(&server, "locks:get", json!({"name": "e"}))["lock"]["holders"].take();
    wait_for("a leader", || holders() != json!([]));
    block_beyond_a_short_lease(&server);

    server.kill();

    assert_eq!(leader.wait(), Some(1));
    assert!(leader.stderr().contains("still running 30 s after"), "{}", leader.stderr());
}

#[tokio::test]
#[ignore = "needs time"]
#[should_panic = "still running 30 s after"]
async fn stuck_work_fails_a_test_instead_of_ending_its_runner() {
    let server = TestServer::start().await;
    let client = server.client();

    let leak = async |term: Term| {
        std::mem::forget(term.clone());
        take_away(client, &term).await
    };
    let _ = within_limit(client.candidate("e").run_as_leader(pending(), leak)).await;
}
