//! Native watches: keys and objects, resuming inside a revision, snapshots, bookmarks, slow
//! readers, server-sent events and long polls.

use std::collections::BTreeMap;
use std::time::Duration;

use tenure_wire::etcd::etcdserverpb::{self as pb, CompactionRequest};
use tenure_wire::tenure::v1;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use v1::watch_reply::Type;

use crate::caller::Caller;
use crate::{Fixture, HOUR_MS, TIMEOUT};

type Kv = Caller;

struct Stream(tonic::Streaming<v1::WatchReply>);

impl Stream {
    async fn open(fixture: &Fixture, request: v1::WatchRequest) -> Self {
        Self::try_open(fixture, request).await.unwrap()
    }

    async fn try_open(fixture: &Fixture, request: v1::WatchRequest) -> Result<Self, tonic::Status> {
        let mut watches = Caller::new(fixture.channel().await);
        Ok(Self(watches.stream(request).await?.into_inner()))
    }

    /// Opens a watch that must fail, and returns its error, which may arrive instead of the
    /// response headers or after them.
    async fn refused(fixture: &Fixture, request: v1::WatchRequest) -> tonic::Status {
        match Self::try_open(fixture, request).await {
            Ok(mut stream) => stream.try_next().await.unwrap_err(),
            Err(status) => status,
        }
    }

    async fn try_next(&mut self) -> Result<Option<v1::WatchReply>, tonic::Status> {
        tokio::time::timeout(TIMEOUT, self.0.message()).await.expect("a response in time")
    }

    async fn next(&mut self) -> v1::WatchReply {
        self.try_next().await.unwrap().expect("an open stream")
    }

    /// The next watch response that is not a bookmark (progress notification).
    async fn change(&mut self) -> v1::WatchReply {
        loop {
            let reply = self.next().await;
            if reply.r#type() != Type::Bookmark {
                return reply;
            }
        }
    }

    async fn render_next(&mut self, count: usize) -> Vec<String> {
        let mut all = Vec::new();
        while all.len() < count {
            all.push(render(&self.change().await));
        }
        all
    }
}

fn render(reply: &v1::WatchReply) -> String {
    let summary = match reply.r#type() {
        Type::Put => "",
        Type::Delete => " gone",
        Type::Snapshot => " there",
        other => return format!("{other:?} {}", reply.revision),
    };
    match &reply.record {
        Some(record) => {
            let prev =
                reply.prev.as_ref().map_or_else(String::new, |prev| format!(" was {}", prev.value));
            format!(
                "{}={}{summary} @{}.{}{prev}",
                record.key, record.value, reply.revision, reply.index
            )
        }
        None => {
            format!("{} {}{summary} @{} {:?}", reply.kind, reply.name, reply.revision, reply.facts)
        }
    }
}

/// A `resume` position without its cluster suffix.
fn unmarked(resume: &str) -> &str {
    resume.split_once('-').map_or(resume, |(resume, _)| resume)
}

fn keys(prefix: &str) -> v1::WatchRequest {
    v1::WatchRequest { key: prefix.to_owned(), prefix: true, ..Default::default() }
}

fn of_kind(kind: &str) -> v1::WatchRequest {
    v1::WatchRequest { kind: kind.to_owned(), prefix: true, ..Default::default() }
}

async fn put(kv: &mut Kv, key: &str, value: &str) -> u64 {
    let request =
        v1::PutRequest { key: key.to_owned(), value: value.to_owned(), ..Default::default() };
    kv.call(request).await.unwrap().into_inner().header.unwrap().revision
}

/// Writes several keys in one commit.
async fn put_all(kv: &mut Kv, keys: &[&str], value: &str) -> u64 {
    let put = |key: &&str| v1::TxnOp {
        op: Some(v1::txn_op::Op::Put(v1::PutRequest {
            key: (*key).to_owned(),
            value: value.to_owned(),
            ..Default::default()
        })),
    };
    let request = v1::TxnRunRequest { then: keys.iter().map(put).collect(), ..Default::default() };
    kv.call(request).await.unwrap().into_inner().header.unwrap().revision
}

async fn compact(fixture: &Fixture, revision: u64) {
    let mut etcd = Caller::new(fixture.channel().await);
    let request = CompactionRequest { revision: i64::try_from(revision).unwrap(), physical: true };
    etcd.call(request).await.unwrap();
}

#[tokio::test]
async fn keys_change_by_change() {
    let fixture = Fixture::start().await;
    let mut kv = Kv::new(fixture.channel().await);
    let mut stream = Stream::open(&fixture, v1::WatchRequest { prev: true, ..keys("a/") }).await;
    let first = stream.next().await;
    assert_eq!((first.r#type(), first.revision, unmarked(&first.resume)), (Type::Bookmark, 1, "1"));
    put(&mut kv, "a/1", "x").await;
    put(&mut kv, "b", "not watched").await;
    put_all(&mut kv, &["a/2", "b", "a/1"], "y").await;
    kv.call(v1::DeleteRequest { key: "a/1".into(), ..Default::default() }).await.unwrap();
    let expected = ["a/1=x @2.0", "a/2=y @4.0", "a/1=y @4.2 was x", "a/1= gone @5.0 was y"];
    assert_eq!(stream.render_next(4).await, expected);
    fixture.server.stop().await;
}

#[tokio::test]
async fn every_position_resumes_with_the_next_change() {
    let fixture = Fixture::start().await;
    let mut kv = Kv::new(fixture.channel().await);
    for round in 0..4 {
        put_all(&mut kv, &["a/1", "other", "a/2", "a/3"], &round.to_string()).await;
        put(&mut kv, "a/1", "alone").await;
    }
    let from_two = v1::WatchRequest { revision: Some(2), ..keys("a/") };
    let mut stream = Stream::open(&fixture, from_two.clone()).await;
    let mut all = Vec::new();
    while all.len() < 16 {
        all.push(stream.change().await);
    }
    for cut in 0..16 {
        let resume = all[cut].resume.clone();
        let mut stream =
            Stream::open(&fixture, v1::WatchRequest { resume: resume.clone(), ..keys("a/") }).await;
        for expected in &all[cut + 1..] {
            assert_eq!(&stream.change().await, expected, "behind {resume}");
        }
        // Write a marker key, to check that it is the very next change on the stream.
        let marker = put(&mut kv, "a/9", "marker").await;
        all.push(stream.change().await);
        assert_eq!(all[all.len() - 1].revision, marker, "behind {resume}");
    }
    // A watch may start at the next revision.
    let revision = put(&mut kv, "a/1", "now").await;
    let mut stream =
        Stream::open(&fixture, v1::WatchRequest { revision: Some(revision + 1), ..keys("a/") })
            .await;
    stream.next().await;
    put(&mut kv, "a/1", "next").await;
    assert_eq!(stream.render_next(1).await, [format!("a/1=next @{}.0", revision + 1)]);
    fixture.server.stop().await;
}

/// A `resume` from another cluster, or from a state that was replaced, is refused. Otherwise the
/// client would wait forever or miss changes.
#[tokio::test]
async fn a_position_from_another_cluster_is_refused() {
    let (fixture, other) = (Fixture::start().await, Fixture::start().await);
    let mut kv = Kv::new(fixture.channel().await);
    let revision = put(&mut kv, "a/1", "x").await;
    let foreign = Stream::open(&other, keys("a/")).await.next().await.resume;
    let ahead = format!("{}", revision + 1);
    for (request, field) in [
        (v1::WatchRequest { resume: foreign.clone(), ..keys("a/") }, "resume"),
        (v1::WatchRequest { resume: ahead.clone(), ..keys("a/") }, "resume"),
        (v1::WatchRequest { resume: ahead.clone(), ..of_kind("lock") }, "resume"),
        (v1::WatchRequest { revision: Some(revision + 2), ..keys("a/") }, "revision"),
    ] {
        let error = crate::native::error(&Stream::refused(&fixture, request.clone()).await);
        assert_eq!(
            (error.code.as_str(), error.facts["field"].as_str()),
            ("INVALID", field),
            "{request:?}"
        );
        let revision =
            request.revision.map_or_else(String::new, |revision| format!("&revision={revision}"));
        let path = format!("/v1/watch:poll?key=a&resume={}{revision}", request.resume);
        let (status, response) = Lines::get(&fixture, &path, "").await;
        assert_eq!((status, response.json().await["code"].as_str()), (400, Some("INVALID")));
    }
    // With `snapshot`, the client gets a new snapshot instead of an error.
    for request in [keys("a/"), of_kind("any")] {
        let mut stream = Stream::open(
            &fixture,
            v1::WatchRequest { resume: foreign.clone(), snapshot: true, ..request },
        )
        .await;
        assert_eq!(stream.next().await.r#type(), Type::ResyncRequired);
        while stream.next().await.r#type() != Type::Synced {}
    }
    let (status, mut events) =
        Lines::get(&fixture, &format!("/v1/configs:watch?key=app&resume={foreign}"), "").await;
    assert!(status == 200 && events.next().await.contains("RESET"));
    let (status, response) =
        Lines::get(&fixture, "/v1/services/web?wait_ms=1000&after=900", "").await;
    assert_eq!((status, response.json().await["code"].as_str()), (400, Some("INVALID")));
    fixture.server.stop().await;
    other.server.stop().await;
}

/// The second of two quick changes may arrive while the first is being sent.
#[tokio::test]
async fn a_service_watch_reports_each_change_at_once() {
    let fixture = Fixture::start().await;
    let services = Caller::new(fixture.channel().await);
    let request =
        v1::ServiceWatchRequest { service: "web".into(), all: true, ..Default::default() };
    let mut stream = services.clone().stream(request).await.unwrap().into_inner();
    stream.message().await.unwrap();
    for round in 0..200 {
        let register = |of: usize| {
            let mut services = services.clone();
            let check = Some(v1::ServiceCheck {
                kind: Some(v1::service_check::Kind::TtlMs(HOUR_MS)),
                ..Default::default()
            });
            let (service, address) = ("web".to_owned(), "10.0.0.1".to_owned());
            let instance = format!("{round}.{of}");
            let request = v1::ServiceRegisterRequest {
                service,
                instance,
                address,
                check,
                ..Default::default()
            };
            async move { services.call(request).await.unwrap() }
        };
        tokio::join!(register(0), register(1), register(2), register(3));
        let mut received = 0;
        while received < 4 {
            let response = tokio::time::timeout(TIMEOUT, stream.message())
                .await
                .expect("it needs no other change");
            received += response.unwrap().unwrap().instances.len();
        }
    }
    fixture.server.stop().await;
}

#[tokio::test]
async fn a_snapshot_and_what_follows_leave_nothing_out() {
    let fixture = Fixture::start().await;
    let mut kv = Kv::new(fixture.channel().await);
    // Write enough keys for the snapshot to need more than one page.
    for n in 0..22 {
        let names: Vec<String> = (0..100).map(|m| format!("a/{n:02}/{m:02}")).collect();
        put_all(&mut kv, &names.iter().map(String::as_str).collect::<Vec<_>>(), "old").await;
    }
    let writer = {
        let mut kv = kv.clone();
        tokio::spawn(async move {
            for n in 0..300 {
                put(&mut kv, &format!("a/{:02}/05", n % 22), &n.to_string()).await;
            }
            put(&mut kv, "a/end", "").await
        })
    };
    let mut stream =
        Stream::open(&fixture, v1::WatchRequest { snapshot: true, ..keys("a/") }).await;
    let mut state = BTreeMap::new();
    let mut synced = 0;
    loop {
        let reply = stream.next().await;
        match reply.r#type() {
            Type::Synced => synced = reply.revision,
            Type::Bookmark => {}
            kind => {
                // Responses have no `resume` before the end of the snapshot.
                assert_eq!(
                    (kind == Type::Snapshot, reply.resume.is_empty()),
                    (synced == 0, synced == 0)
                );
                assert!(synced == 0 || reply.revision > synced);
                let record = reply.record.unwrap();
                if record.key == "a/end" {
                    break;
                }
                state.insert(record.key, record.value);
            }
        }
    }
    writer.await.unwrap();
    assert_eq!(state.len(), 2200);
    for n in 0..22 {
        let last = (0..300).rev().find(|m| m % 22 == n).unwrap();
        assert_eq!(state[&format!("a/{n:02}/05")], last.to_string());
    }
    fixture.server.stop().await;
}

#[tokio::test]
async fn objects_of_other_primitives_can_be_watched() {
    let fixture = Fixture::start().await;
    let mut sessions = Caller::new(fixture.channel().await);
    let mut locks = Caller::new(fixture.channel().await);
    let create = |id| v1::SessionCreateRequest {
        id: Some(id),
        ttl_ms: Some(HOUR_MS),
        name: "worker".into(),
        ..Default::default()
    };
    sessions.call(create(7)).await.unwrap();
    let acquire = |name: &str, session| v1::LockAcquireRequest {
        name: name.into(),
        session,
        ..Default::default()
    };
    locks.call(acquire("jobs/a", 7)).await.unwrap();
    let snapshot = |kind: &str| v1::WatchRequest { snapshot: true, ..of_kind(kind) };
    let mut any = Stream::open(&fixture, snapshot("any")).await;
    assert_eq!(
        (any.next().await.name, any.next().await.name),
        ("jobs/a".to_owned(), "7".to_owned())
    );
    assert_eq!(any.next().await.r#type(), Type::Synced);
    let mut jobs = Stream::open(
        &fixture,
        v1::WatchRequest { name: "jobs/".into(), prev: true, ..of_kind("lock") },
    )
    .await;
    let one = v1::WatchRequest {
        kind: "session".into(),
        name: "7".into(),
        snapshot: true,
        ..Default::default()
    };
    let mut session = Stream::open(&fixture, one).await;
    let there = session.next().await;
    assert_eq!((there.r#type(), there.facts["name"].as_str()), (Type::Snapshot, "worker"));
    jobs.next().await;
    sessions.call(create(8)).await.unwrap();
    locks.call(acquire("jobs/b", 8)).await.unwrap();
    locks.call(acquire("elsewhere", 8)).await.unwrap();
    sessions.call(v1::SessionEndRequest { id: 7, ..Default::default() }).await.unwrap();
    let got = jobs.change().await;
    assert_eq!((got.name.as_str(), got.facts["holder_session"].as_str()), ("jobs/b", "8"));
    let gone = jobs.change().await;
    assert_eq!((gone.r#type(), gone.name.as_str(), gone.facts.len()), (Type::Delete, "jobs/a", 0));
    assert_eq!(gone.prev_facts["holder_session"], "7");
    assert_eq!(session.next().await.r#type(), Type::Synced);
    assert_eq!(render(&session.change().await), format!("session 7 gone @{} {{}}", gone.revision));
    // The end of the session and the releases that it caused are one commit. A watch can resume
    // between them.
    let mut rest =
        Stream::open(&fixture, v1::WatchRequest { resume: gone.resume, ..of_kind("any") }).await;
    let next = rest.next().await;
    assert_eq!(next.r#type(), Type::Bookmark);
    fixture.server.stop().await;
}

/// Counters, sequences and pools change often. So a watch only gets them if it names their kind.
#[tokio::test]
async fn busy_kinds_must_be_watched_explicitly() {
    let fixture = Fixture::start().await;
    let channel = fixture.channel().await;
    let mut counters = Caller::new(channel.clone());
    let mut locks = Caller::new(channel.clone());
    let mut pools = Caller::new(channel);
    let mut add = async || {
        let add = v1::CounterAddRequest { name: "c".into(), delta: Some(1), ..Default::default() };
        counters.call(add).await.unwrap().into_inner().header.unwrap().revision
    };
    let first = add().await;
    let watch = |kind: &str| v1::WatchRequest { snapshot: true, ..of_kind(kind) };
    let mut counter = Stream::open(&fixture, watch("counter")).await;
    let mut pool = Stream::open(&fixture, watch("pool")).await;
    let mut any = Stream::open(&fixture, watch("any")).await;
    let there = counter.next().await;
    assert_eq!(
        (there.r#type(), there.name.as_str(), there.facts["value"].as_str()),
        (Type::Snapshot, "c", "1")
    );
    assert_eq!(counter.next().await.r#type(), Type::Synced);
    assert_eq!(any.next().await.r#type(), Type::Synced, "kind `any` has no counters");
    assert_eq!(pool.next().await.r#type(), Type::Synced);
    let ttl = v1::LockAcquireRequest { name: "l".into(), ttl_ms: HOUR_MS, ..Default::default() };
    locks.call(ttl).await.unwrap();
    let locked = any.change().await;
    for _ in 0..3 {
        add().await;
    }
    let change = counter.change().await;
    assert_eq!((change.facts["value"].as_str(), change.revision > first), ("2", true));
    let mut resumed =
        Stream::open(&fixture, v1::WatchRequest { resume: change.resume, ..of_kind("counter") })
            .await;
    assert_eq!(resumed.change().await.facts["value"], "3");
    let create = v1::PoolCreateRequest { name: "p".into(), capacity: 5, ..Default::default() };
    pools.call(create).await.unwrap();
    assert_eq!(pool.change().await.facts["available"], "5");
    let mut rest = Stream::open(
        &fixture,
        v1::WatchRequest { revision: Some(locked.revision), ..of_kind("any") },
    )
    .await;
    let again = rest.change().await;
    assert_eq!((again.kind, again.name), (locked.kind, locked.name));
    for kind in ["job", "idempotency", "queue", "reservation"] {
        let refused = crate::native::error(&Stream::refused(&fixture, of_kind(kind)).await);
        assert!(
            refused.code == "INVALID" && refused.message.contains("cannot be watched: "),
            "{refused:?}"
        );
    }
    fixture.server.stop().await;
}

#[tokio::test]
async fn bookmarks_report_progress() {
    let fixture = Fixture::start().await;
    let mut kv = Kv::new(fixture.channel().await);
    let mut quick =
        Stream::open(&fixture, v1::WatchRequest { bookmark_ms: Some(100), ..keys("a/") }).await;
    let mut slow =
        Stream::open(&fixture, v1::WatchRequest { bookmark_ms: Some(600_000), ..keys("a/") }).await;
    assert_eq!((quick.next().await.revision, slow.next().await.revision), (1, 1));
    let revision = put(&mut kv, "b", "elsewhere").await;
    while quick.next().await.revision < revision {}
    // All watches, even idle ones, get a bookmark (progress notification) before a compaction
    // returns.
    compact(&fixture, revision).await;
    let bookmark = slow.next().await;
    assert_eq!((bookmark.r#type(), bookmark.revision), (Type::Bookmark, revision));
    for _ in 0..11 {
        let puts = (0..100).map(|_| async { put(&mut kv.clone(), "b", "").await });
        futures_util::future::join_all(puts).await;
    }
    let bookmark = slow.next().await;
    assert!(
        bookmark.r#type() == Type::Bookmark && bookmark.revision >= revision + 1_000,
        "{bookmark:?}"
    );
    fixture.server.stop().await;
}

#[tokio::test]
async fn a_compacted_position_is_reported() {
    let fixture = Fixture::start().await;
    let mut kv = Kv::new(fixture.channel().await);
    for n in 0..5 {
        put(&mut kv, "a/1", &n.to_string()).await;
    }
    compact(&fixture, 5).await;
    let status =
        Stream::refused(&fixture, v1::WatchRequest { revision: Some(3), ..keys("a/") }).await;
    assert_eq!(
        (status.code(), crate::native::error(&status).code.as_str()),
        (tonic::Code::OutOfRange, "COMPACTED")
    );
    assert_eq!(crate::native::error(&status).facts["compact_revision"], "5");
    // With `snapshot`, the client gets a new snapshot.
    let request = v1::WatchRequest { resume: "3.0".into(), snapshot: true, ..keys("a/") };
    let mut stream = Stream::open(&fixture, request).await;
    let resync = stream.next().await;
    assert_eq!(
        (resync.r#type(), resync.from, resync.resume.as_str()),
        (Type::ResyncRequired, 5, "")
    );
    assert_eq!(stream.render_next(2).await, ["a/1=4 there @6.0", "Synced 6"]);
    let poll = "/v1/watch:poll?key=a/&prefix=true&resume=3.0&snapshot=true";
    let (status, polled) = Lines::get(&fixture, poll, "").await;
    let polled = polled.json().await;
    assert_eq!((status, unmarked(polled["resume"].as_str().unwrap())), (200, "6"));
    let [resync, there] = &polled["events"].as_array().unwrap()[..] else { panic!("{polled}") };
    assert_eq!(
        (&resync["type"], &there["record"]["value"]),
        (&"RESYNC_REQUIRED".into(), &"4".into())
    );
    // If a browser loses the connection during the snapshot, it sends its last id and gets the
    // whole snapshot again.
    let path = "/v1/watch?key=a/&prefix=true&snapshot=true";
    for _ in 0..2 {
        let (_, mut events) =
            Lines::get(&fixture, path, &format!("{EVENTS}last-event-id: 3.0\r\n")).await;
        for (id, kind) in [("", "RESYNC_REQUIRED"), ("", "SNAPSHOT"), ("6", "SYNCED")] {
            let (event_id, event) = events.event().await;
            assert_eq!((unmarked(&event_id), event["type"].as_str()), (id, Some(kind)));
        }
    }
    fixture.server.stop().await;
}

#[tokio::test]
#[ignore = "needs time"]
async fn a_ring_overflow_is_reported() {
    let fixture = Fixture::start().await;
    let mut kv = Kv::new(fixture.channel().await);
    let mut sessions = Caller::new(fixture.channel().await);
    let create =
        |id| v1::SessionCreateRequest { id: Some(id), ttl_ms: Some(HOUR_MS), ..Default::default() };
    let first = sessions.call(create(1)).await.unwrap().into_inner().token;
    // Create a few commits with more changes than the watch history retains.
    let mut tasks = Vec::new();
    for task in 0..50_u64 {
        let mut sessions = sessions.clone();
        tasks.push(tokio::spawn(async move {
            for n in 0..204 {
                sessions.call(create(1_000 + task * 1_000 + n)).await.unwrap();
            }
        }));
    }
    for task in tasks {
        task.await.unwrap();
    }
    let mut stream =
        Stream::open(&fixture, v1::WatchRequest { revision: Some(first), ..of_kind("session") })
            .await;
    let resync = stream.next().await;
    assert_eq!(resync.r#type(), Type::ResyncRequired);
    assert!(resync.from > first && resync.from < first + 1_000, "{resync:?}");
    assert!(stream.try_next().await.unwrap().is_none(), "the last response");
    // A watch that resumes from the resync position misses no later change.
    let mut stream =
        Stream::open(&fixture, v1::WatchRequest { resume: resync.resume, ..of_kind("session") })
            .await;
    stream.next().await;
    let mut last = resync.from - 1;
    for _ in 0..9_000 {
        let reply = stream.change().await;
        assert_eq!(reply.revision, last + 1);
        last = reply.revision;
    }
    put(&mut kv, "unrelated", "").await;
    fixture.server.stop().await;
}

#[tokio::test]
async fn a_slow_reader_is_caught_up() {
    let fixture = Fixture::start().await;
    let mut kv = Kv::new(fixture.channel().await);
    let mut stream = Stream::open(&fixture, keys("a/")).await;
    stream.next().await;
    let value = "v".repeat(512 << 10);
    for _ in 0..40 {
        put(&mut kv, "a/big", &value).await;
    }
    for revision in 2..42 {
        assert_eq!(stream.change().await.revision, revision);
    }
    fixture.server.stop().await;
}

#[tokio::test]
async fn streams_are_bounded() {
    let fixture = Fixture::start_with(|config| config.max_watch_streams = 2).await;
    let first = Stream::open(&fixture, keys("a")).await;
    let mut configs = Caller::new(fixture.channel().await);
    let request = v1::ConfigWatchRequest { key: "e".into(), ..Default::default() };
    let mut observer = configs.stream(request).await.unwrap().into_inner();
    observer.message().await.unwrap();
    let status = Stream::refused(&fixture, keys("a")).await;
    let refused = crate::native::error(&status);
    assert_eq!(
        (status.code(), refused.code.as_str()),
        (tonic::Code::ResourceExhausted, "RATE_LIMITED")
    );
    assert!(refused.retryable && refused.facts["flag"] == "--max-watch-streams", "{refused:?}");
    let (http, _) = Lines::get(&fixture, "/v1/watch?key=a", EVENTS).await;
    assert_eq!(http, 429);
    let (http, _) = Lines::get(&fixture, "/v1/watch:poll?key=a&resume=1", "").await;
    assert_eq!(http, 429);
    let etcd = EtcdWatch::open(&fixture).await;
    let status = etcd.unwrap_err();
    assert_eq!(
        (status.code(), status.message()),
        (tonic::Code::ResourceExhausted, "etcdserver: too many requests")
    );
    // Ending a stream frees a slot for another.
    drop(first);
    loop {
        if let Ok(mut stream) = Stream::try_open(&fixture, keys("a")).await
            && stream.try_next().await.is_ok()
        {
            break;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    // An etcd watch also counts against the limit of two watch streams, which it now exhausts
    // together with the observer.
    let _etcd = loop {
        if let Ok(etcd) = EtcdWatch::open(&fixture).await {
            break etcd;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    };
    let status = Stream::refused(&fixture, keys("a")).await;
    assert_eq!(status.code(), tonic::Code::ResourceExhausted);
    fixture.server.stop().await;
}

/// A watch request from a client of etcd.
#[derive(Debug)]
struct EtcdWatch {
    _requests: tokio::sync::mpsc::Sender<pb::WatchRequest>,
    _responses: tonic::Streaming<pb::WatchResponse>,
}

impl EtcdWatch {
    async fn open(fixture: &Fixture) -> Result<Self, tonic::Status> {
        let create = pb::WatchCreateRequest { key: "a".into(), ..Default::default() };
        let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
        let (requests, receiver) = tokio::sync::mpsc::channel(1);
        requests.send(pb::WatchRequest { request_union }).await.unwrap();
        let mut client = Caller::new(fixture.channel().await);
        let mut responses = client
            .exchange(tokio_stream::wrappers::ReceiverStream::new(receiver))
            .await?
            .into_inner();
        responses.message().await?;
        Ok(Self { _requests: requests, _responses: responses })
    }
}

#[tokio::test]
async fn wrong_requests_are_named() {
    let fixture = Fixture::start().await;
    let check = async |request: v1::WatchRequest, field: &str| {
        let status = Stream::refused(&fixture, request.clone()).await;
        let error = crate::native::error(&status);
        assert_eq!(
            (error.code.as_str(), error.facts["field"].as_str()),
            ("INVALID", field),
            "{request:?}"
        );
    };
    let key = |key: &str| v1::WatchRequest { key: key.into(), ..Default::default() };
    check(key(""), "key").await;
    check(v1::WatchRequest { end: "b".into(), ..keys("a") }, "end").await;
    check(v1::WatchRequest { end: "a".into(), ..key("b") }, "end").await;
    check(v1::WatchRequest { resume: "x".into(), ..key("a") }, "resume").await;
    check(v1::WatchRequest { snapshot: true, revision: Some(4), ..key("a") }, "snapshot").await;
    check(v1::WatchRequest { bookmark_ms: Some(99), ..key("a") }, "bookmark_ms").await;
    check(v1::WatchRequest { name: "a".into(), ..key("a") }, "name").await;
    check(of_kind("nonsense"), "kind").await;
    check(v1::WatchRequest { kind: "lock".into(), ..Default::default() }, "name").await;
    check(v1::WatchRequest { kind: "lock".into(), ..key("a") }, "key").await;
    check(
        v1::WatchRequest { kind: "session".into(), name: "x".into(), ..Default::default() },
        "name",
    )
    .await;
    fixture.server.stop().await;
}

// ---- over HTTP ----

/// The response to a GET over HTTP/1.0, whose body ends with the connection.
struct Lines(BufReader<TcpStream>);

impl Lines {
    async fn get(fixture: &Fixture, path: &str, headers: &str) -> (u16, Self) {
        let mut socket = TcpStream::connect(fixture.server.address()).await.unwrap();
        socket
            .write_all(
                format!("GET {path} HTTP/1.0\r\nhost: localhost\r\n{headers}\r\n").as_bytes(),
            )
            .await
            .unwrap();
        let mut lines = Self(BufReader::new(socket));
        let status = lines.next().await.split(' ').nth(1).unwrap().parse().unwrap();
        while !lines.next().await.is_empty() {}
        (status, lines)
    }

    async fn next(&mut self) -> String {
        let mut line = String::new();
        tokio::time::timeout(TIMEOUT, self.0.read_line(&mut line))
            .await
            .expect("a line in time")
            .unwrap();
        line.trim_end().to_owned()
    }

    async fn json(mut self) -> serde_json::Value {
        let mut text = String::new();
        tokio::time::timeout(TIMEOUT, self.0.read_to_string(&mut text))
            .await
            .expect("an end in time")
            .unwrap();
        serde_json::from_str(&text).unwrap()
    }

    /// The id and the data of the next event with data.
    async fn event(&mut self) -> (String, serde_json::Value) {
        let mut id = String::new();
        loop {
            let line = self.next().await;
            if let Some(it) = line.strip_prefix("id: ") {
                id = it.to_owned();
            } else if let Some(data) = line.strip_prefix("data: ") {
                return (id, serde_json::from_str(data).unwrap());
            }
        }
    }

    /// The id of the next change, with its key and value.
    async fn change(&mut self) -> (String, String) {
        loop {
            let (id, event) = self.event().await;
            if event["type"] != "BOOKMARK" {
                let record = &event["record"];
                return (
                    id,
                    format!(
                        "{}={}",
                        record["key"].as_str().unwrap(),
                        record["value"].as_str().unwrap_or("")
                    ),
                );
            }
        }
    }
}

const EVENTS: &str = "accept: text/event-stream\r\n";

#[tokio::test]
async fn a_lost_event_stream_resumes_inside_a_revision() {
    let fixture = Fixture::start().await;
    let mut kv = Kv::new(fixture.channel().await);
    let path = "/v1/watch?key=a/&prefix=true&revision=2";
    let (status, mut events) = Lines::get(&fixture, path, EVENTS).await;
    assert_eq!(status, 200);
    assert_eq!(unmarked(&events.event().await.0), "1");
    for round in 0..3 {
        put_all(&mut kv, &["a/1", "a/2", "b", "a/3"], &round.to_string()).await;
    }
    let mut seen = Vec::new();
    let mut last = "1".to_owned();
    // Each connection is lost after one event, and an `EventSource` reconnects to the same URL.
    while seen.len() < 9 {
        let header = format!("{EVENTS}last-event-id: {last}\r\n");
        let (status, mut events) = Lines::get(&fixture, path, &header).await;
        assert_eq!(status, 200);
        let (id, change) = events.change().await;
        last = id;
        seen.push(change);
    }
    let expected: Vec<String> =
        (0..3).flat_map(|round| (1..4).map(move |key| format!("a/{key}={round}"))).collect();
    assert_eq!(seen, expected);
    assert_eq!(unmarked(&last), "4.3");
    compact(&fixture, 4).await;
    // An error has its own HTTP status, so that browsers do not reconnect.
    let (status, refused) = Lines::get(&fixture, "/v1/watch?key=a&revision=2", EVENTS).await;
    assert_eq!(status, 410);
    assert_eq!(refused.json().await["code"], "COMPACTED");
    let (status, refused) = Lines::get(&fixture, "/v1/watch?key=a&nonsense=2", EVENTS).await;
    assert_eq!((status, refused.json().await["code"].as_str()), (400, Some("INVALID")));
    fixture.server.stop().await;
}

#[tokio::test]
async fn without_an_event_stream_the_response_is_lines() {
    let fixture = Fixture::start().await;
    let mut kv = Kv::new(fixture.channel().await);
    put(&mut kv, "a/1", "x").await;
    let (status, mut lines) =
        Lines::get(&fixture, "/v1/watch?key=a/&prefix=true&snapshot=true", "").await;
    assert_eq!(status, 200);
    let mut line: serde_json::Value = serde_json::from_str(&lines.next().await).unwrap();
    assert_eq!(
        (&line["result"]["type"], &line["result"]["record"]["value"]),
        (&"SNAPSHOT".into(), &"x".into())
    );
    line = serde_json::from_str(&lines.next().await).unwrap();
    assert_eq!(line["result"]["type"], "SYNCED");
    assert_eq!(unmarked(line["result"]["resume"].as_str().unwrap()), "2");
    fixture.server.stop().await;
}

#[tokio::test]
async fn a_long_poll_never_goes_back() {
    let fixture = Fixture::start().await;
    let mut kv = Kv::new(fixture.channel().await);
    let mut watches = Caller::new(fixture.channel().await);
    put_all(&mut kv, &["a/1", "a/2"], "x").await;
    let poll = |resume: &str, wait_ms| v1::WatchPollRequest {
        key: "a/".into(),
        prefix: true,
        resume: resume.into(),
        wait_ms: (wait_ms > 0).then_some(wait_ms),
        ..Default::default()
    };
    let first = watches
        .call(v1::WatchPollRequest { snapshot: true, ..poll("", 0) })
        .await
        .unwrap()
        .into_inner();
    assert_eq!((first.events.len(), unmarked(&first.resume)), (2, "2"));
    // Changes outside the watched keys still advance the `resume` position.
    put(&mut kv, "b", "").await;
    let idle = watches.call(poll(&first.resume, 100)).await.unwrap().into_inner();
    assert_eq!((idle.events.len(), unmarked(&idle.resume)), (0, "3"));
    let waiting = {
        let mut watches = watches.clone();
        let request = poll(&idle.resume, 0);
        tokio::spawn(async move { watches.call(request).await.unwrap().into_inner() })
    };
    fixture.until_metric("tenure_watch_streams", |open| open == 1.0).await;
    put_all(&mut kv, &["a/1", "a/2"], "y").await;
    let woken = tokio::time::timeout(TIMEOUT, waiting).await.unwrap().unwrap();
    assert_eq!((woken.events.len(), unmarked(&woken.resume)), (2, "4.1"));
    // The response reports when the event happened, not when the poll was made.
    let wall = crate::unix_ms();
    let ages: Vec<_> =
        woken.events.iter().map(|event| wall.saturating_sub(event.unix_ms)).collect();
    assert!(ages.iter().all(|age| *age < 60_000), "{ages:?}");
    let (status, response) =
        Lines::get(&fixture, "/v1/watch:poll?key=a/&prefix=true&resume=4.0", "").await;
    let response = response.json().await;
    assert_eq!((status, response["events"][0]["record"]["key"].as_str()), (200, Some("a/2")));
    assert_eq!(unmarked(response["resume"].as_str().unwrap()), "4.1");
    let too_long = watches.call(poll("1", 20_001)).await.unwrap_err();
    assert_eq!(crate::native::error(&too_long).facts["field"], "wait_ms");
    fixture.server.stop().await;
}
