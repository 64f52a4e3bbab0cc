//! What a worker of the Rust client reports: failures of its handler, outages, and late successes.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::Context as _;
use opentelemetry::trace::{SpanContext, SpanKind, Status, TraceContextExt as _, TraceFlags};
use opentelemetry_sdk::trace::{Sampler, SdkTracerProvider, SpanData, SpanExporter};
use tenure_client::testing::TestServer;
use tenure_client::{Client, ClientOptions, JobFailure, NewJob, Step, StoredResult, WorkStats, v1};
use tenure_runtime::config::Config;
use tokio::sync::{Semaphore, mpsc};

use crate::common::{LIMIT, Server, wait_for};
use crate::rust_client::{HOUR, until, within_limit};

/// The log of this thread, on which `#[tokio::test]` runs all tasks.
pub(crate) struct Log {
    file: tempfile::NamedTempFile,
    _subscribed: tracing::subscriber::DefaultGuard,
    /// A second `tracing` subscriber. With only one, a thread that has no subscriber can disable a
    /// log statement for all threads.
    _second: tracing::Dispatch,
}

impl Log {
    pub(crate) fn capture() -> Self {
        let file = tempfile::NamedTempFile::new().unwrap();
        let subscriber =
            tracing_subscriber::fmt().with_ansi(false).with_writer(file.reopen().unwrap()).finish();
        let second = tracing::Dispatch::new(tracing::subscriber::NoSubscriber::new());
        Self { file, _second: second, _subscribed: tracing::subscriber::set_default(subscriber) }
    }

    pub(crate) fn count(&self, text: &str) -> usize {
        std::fs::read_to_string(&self.file)
            .unwrap()
            .lines()
            .filter(|line| line.contains(text))
            .count()
    }
}

async fn job(client: &Client, id: &str) -> v1::Job {
    client
        .read(v1::JobGetRequest { id: id.to_owned(), ..Default::default() })
        .await
        .unwrap()
        .job
        .unwrap()
}

#[tokio::test]
async fn errors_and_panics_are_logged_and_passed_to_the_hook() {
    let (server, log) = (TestServer::start().await, Log::capture());
    let queue = server.client().queue("q");
    let jobs = ["error", "panic", "fine"].map(|payload| NewJob::new(payload).max_attempts(1));
    let jobs = queue.enqueue_all(jobs).await.unwrap();
    let work = queue.work(|job| async move {
        match job.payload() {
            b"error" => Err(std::io::Error::other("no paper")).context("cannot print"),
            b"panic" => panic!("the printer burns"),
            _ => Ok(()),
        }
    });
    let tracked = Arc::new(Mutex::new(Vec::new()));
    let tracker = tracked.clone();
    let work = work.on_error(move |error, job| {
        tracker.lock().unwrap().push(format!("{}: {error}", job.payload_str().unwrap()));
        panic!("the tracker is down");
    });
    let all_ran = until("all jobs have run", async || {
        job(server.client(), &jobs[2].id).await.state == "done"
    });
    let done = work.run_until(all_ran).await.unwrap();
    assert_eq!((done.acked, done.failed), (1, 2));
    assert_eq!(
        *tracked.lock().unwrap(),
        ["error: cannot print", "panic: the handler panicked: the printer burns"]
    );
    let lines = ["cannot print: no paper", "panicked: the printer burns", "the tracker is down"];
    assert_eq!(lines.map(|line| log.count(line)), [1, 1, 2]);
    assert!(
        format!("{:?}", job(server.client(), &jobs[0].id).await).contains("cannot print: no paper")
    );
}

#[tokio::test]
async fn the_start_and_the_end_of_an_outage_are_logged_once() {
    let (mut server, log) = (Server::start(&[]), Log::capture());
    server.stop();
    // No call times out during this test.
    let client =
        Client::with_options([&server.address], ClientOptions::default().timeout(2 * LIMIT))
            .unwrap();
    let work = client.queue("q").work(|_| async { Ok::<(), JobFailure>(()) }).concurrency(3);
    let outage = async {
        until("the outage is logged", async || log.count("cannot reach a server") > 0).await;
        let hasty =
            Client::with_options([&server.address], ClientOptions::default().fail_fast()).unwrap();
        hasty.put("canary", "x").await.unwrap_err();
        assert_eq!(
            log.count("cannot reach a server"),
            1,
            "the worker has tried several times by now"
        );
        server.start_again(&[]);
        until("the end is logged", async || log.count("reached a server again") > 0).await;
    };
    work.run_until(outage).await.unwrap();
}

/// A blocking handler cannot be cancelled, so it succeeds after its delivery has expired.
#[tokio::test(flavor = "multi_thread")]
async fn a_handler_that_succeeds_after_its_deadline_is_acknowledged() {
    let mut server = Server::start(&[]);
    let client = crate::rust_client::connect(&server);
    let id = client.queue("q").enqueue(NewJob::new("slow").max_attempts(1)).await.unwrap().id;
    let (taking, mut taken) = mpsc::unbounded_channel();
    let (finish, finished) = std::sync::mpsc::channel::<()>();
    let finished = Arc::new(Mutex::new(finished));
    let work = client.queue("q").work(move |job| {
        let (taking, finished) = (taking.clone(), finished.clone());
        async move {
            taking.send(job).unwrap();
            let _ = tokio::task::block_in_place(|| finished.lock().unwrap().recv());
            Ok::<(), JobFailure>(())
        }
    });
    let outage = async {
        let delivery = within_limit(taken.recv()).await.unwrap();
        server.stop();
        until("the delivery is lost", async || {
            delivery.deadline() < tenure_client::BootTime::now()
        })
        .await;
        server.start_again(&[]);
        drop(finish);
        until("the job is done", async || job(&client, &id).await.state == "done").await;
    };
    assert_eq!(work.visibility(Duration::from_secs(1)).run_until(outage).await.unwrap().acked, 1);
}

#[tokio::test]
async fn a_backlog_is_worked_off_with_few_calls() {
    let directory = tempfile::tempdir().unwrap();
    let server = tenure_server::Server::start(Config::local(directory.path())).await.unwrap();
    let member = server.in_process();
    let acks = Arc::new(AtomicUsize::new(0));
    let counted = acks.clone();
    let options = ClientOptions::default().timeout(LIMIT).in_process(move |path, body| {
        counted.fetch_add(usize::from(path == "/tenure.v1.Queues/Ack"), Ordering::Relaxed);
        member(path, body)
    });
    let queue = Client::with_options([server.address().to_string()], options).unwrap().queue("q");
    for _ in 0..10 {
        queue.enqueue_all(vec![NewJob::new(""); 100]).await.unwrap();
    }

    let runs = Arc::new(Semaphore::new(0));
    let counted = runs.clone();
    let work = queue.work(move |_| {
        counted.add_permits(1);
        async { Ok::<(), JobFailure>(()) }
    });
    let all_ran = async { drop(within_limit(runs.acquire_many(1_000)).await) };
    let stats = work.concurrency(50).visibility(HOUR).run_until(all_ran).await.unwrap();

    assert_eq!(stats, WorkStats { acked: 1_000, ..WorkStats::default() });
    assert!(acks.load(Ordering::Relaxed) <= 1_000 / 3, "{acks:?}");
    server.stop().await;
}

/// This runtime has one thread, so the first handler keeps the second from starting. Both jobs
/// expire after the time limit.
#[tokio::test]
async fn a_handler_does_not_start_after_its_job_has_gone_to_another_worker() {
    let server = Arc::new(Server::start(&[]));
    let queue = crate::rust_client::connect(&server).queue("q");
    let no_backoff = v1::QueueSettings { backoff_first_ms: Some(0), ..Default::default() };
    queue.configure(no_backoff).await.unwrap();
    queue.enqueue_all(["a", "b"].map(NewJob::new)).await.unwrap();

    let (starting, mut started) = mpsc::unbounded_channel();
    let member = server.clone();
    let work = queue.work(move |job| {
        starting.send(job.id().to_owned()).unwrap();
        let mut taken = 0;
        wait_for("another worker to take both jobs", || {
            let receive = r#"{"queues": ["q"], "visibility_ms": 3600000}"#;
            taken += member.post("/v1/queues:receive", receive).body.matches("\"token\"").count();
            taken == 2
        });
        async { Ok::<(), JobFailure>(()) }
    });
    let one_has_run = async { drop(within_limit(started.recv()).await) };
    let work = work.concurrency(2).visibility(Duration::from_secs(1));
    let work = work.job_timeout(Duration::from_secs(1));
    work.run_until(one_has_run).await.unwrap();

    assert!(started.is_empty());
}

#[tokio::test]
async fn an_attempt_that_times_out_is_logged_and_its_delivery_ends() {
    let (server, log) = (TestServer::start().await, Log::capture());
    let queue = server.client().queue("q");
    let id = queue.enqueue(NewJob::new("hang").max_attempts(2)).await.unwrap().id;
    let settings = Some(v1::QueueSettings { backoff_first_ms: Some(0), ..Default::default() });
    let configure =
        v1::QueueConfigureRequest { queue: "q".to_owned(), settings, ..Default::default() };
    server.client().change(configure).await.unwrap();
    let (deliveries, mut delivered) = mpsc::unbounded_channel();
    let work = queue.work(move |job| {
        deliveries.send(job).unwrap();
        std::future::pending::<Result<(), JobFailure>>()
    });
    let (errors, mut reported) = mpsc::unbounded_channel();
    let work = work
        .job_timeout(Duration::from_millis(50))
        .on_error(move |it, _| errors.send(it.to_string()).unwrap());
    let is_dead =
        until("the job is dead", async || job(server.client(), &id).await.state == "dead");
    assert_eq!(work.run_until(is_dead).await.unwrap().failed, 2);
    assert_eq!(reported.recv().await.unwrap(), "the attempt timed out after 50ms");
    assert_eq!(log.count("the attempt timed out after 50ms"), 2);
    let (first, second) = (delivered.recv().await.unwrap(), delivered.recv().await.unwrap());
    assert!(first.must_stop() && first.check().unwrap_err().to_string().contains("time limit"));
    assert_eq!(
        [first.effect_key(), second.effect_key()],
        [&job(server.client(), &id).await.effect_key; 2]
    );
}

/// Collects the spans that have ended.
#[derive(Clone, Debug, Default)]
struct Spans(Arc<Mutex<Vec<SpanData>>>);

impl SpanExporter for Spans {
    async fn export(&self, batch: Vec<SpanData>) -> opentelemetry_sdk::error::OTelSdkResult {
        self.0.lock().unwrap().extend(batch);
        Ok(())
    }
}

/// Samples one trace and its children. The provider is global, and other tests share this process.
fn start_trace(spans: &Spans) -> opentelemetry::Context {
    let sampler = Sampler::ParentBased(Box::new(Sampler::AlwaysOff));
    let provider =
        SdkTracerProvider::builder().with_sampler(sampler).with_simple_exporter(spans.clone());
    opentelemetry::global::set_tracer_provider(provider.build());
    let state = "vendor=value".parse().unwrap();
    let request = SpanContext::new(7.into(), 8.into(), TraceFlags::SAMPLED, true, state);
    opentelemetry::Context::new().with_remote_span_context(request)
}

#[tokio::test]
async fn one_trace_shows_a_request_with_its_lock_its_job_and_the_work_of_that_job() {
    let (server, spans) = (TestServer::start().await, Spans::default());
    let (client, request) = (server.client().clone(), start_trace(&spans));
    let queue = client.queue("mails");
    let handle_request = async {
        let session = client.session().ttl(Duration::from_secs(600)).await.unwrap();
        let lock = session.lock("order-1").await.unwrap();
        client.transaction().then(Step::enqueue("audit", "paid")).await.unwrap();
        (
            lock.token(),
            queue.enqueue(NewJob::new("to=ada").key("ada").max_attempts(1)).await.unwrap().id,
        )
    };
    let (token, id) = opentelemetry::trace::FutureExt::with_context(handle_request, request).await;
    let mails = client.idempotent("mails");
    let work = queue.work(move |job| {
        let mails = mails.clone();
        async move {
            let print = async |step: tenure_client::Attempt| match step.number() {
                1 => Err(tenure_client::Snooze(Duration::ZERO).into()),
                _ => Ok(StoredResult::default()),
            };
            job.step("print").run(print).await.map_err(|_| "snoozed")?;

            mails.run("welcome-ada", |_| async { Ok(StoredResult::new("sent")) }).await.unwrap();
            Err::<(), _>("no stamp")
        }
    });
    work.run_until(until("the job is dead", async || job(&client, &id).await.state == "dead"))
        .await
        .unwrap();

    let audit = client.queue("audit").receive().await.unwrap().remove(0);
    assert_eq!(audit.trace(), (&*format!("00-{:032x}-{:016x}-01", 7, 8), "vendor=value"));
    let spans = spans.0.lock().unwrap();
    let [lock, send, snoozed_step, snoozed_job, _, once, process] = &spans[..] else {
        panic!("{spans:#?}")
    };
    let value = |span: &SpanData, key: &str| {
        span.attributes
            .iter()
            .find(|it| it.key.as_str() == key)
            .map(|it| it.value.to_string())
            .unwrap_or_default()
    };
    assert_eq!(
        spans.iter().map(|it| &*it.name).collect::<Vec<_>>(),
        [
            "lock",
            "send mails",
            "step print",
            "process mails",
            "step print",
            "once",
            "process mails"
        ]
    );
    assert!(spans.iter().all(|span| span.span_context.trace_id() == 7.into()));
    assert_eq!(
        [process.parent_span_id, once.parent_span_id],
        [send, process].map(|it| it.span_context.span_id())
    );
    assert_eq!([&send.span_kind, &process.span_kind], [&SpanKind::Producer, &SpanKind::Consumer]);
    assert_eq!([send, process].map(|span| value(span, "messaging.message.id")), [&*id; 2]);
    assert_eq!(
        (value(lock, "tenure.token"), value(once, "tenure.once.ran")),
        (token.to_string(), "true".to_owned())
    );
    assert_eq!((process.links.len(), &process.status), (1, &Status::error("no stamp")));
    assert_eq!(value(process, "tenure.job.key"), "ada");
    assert_eq!([&snoozed_step.status, &snoozed_job.status], [&Status::Unset; 2]);
}

#[tokio::test]
async fn only_a_hold_that_is_dropped_without_a_decision_is_logged() {
    let (server, log) = (TestServer::start().await, Log::capture());
    let client = server.client();
    client.pool("seats").create(9).await.unwrap();

    client.reserve("seats", 1).await.unwrap().confirm().await.unwrap();
    client.reserve("seats", 1).await.unwrap().cancel().await.unwrap();
    client.reserve("seats", 1).key("cart").renew(false).await.unwrap().forget();
    drop(client.reserve("seats", 1).await.unwrap());

    assert_eq!(log.count("was dropped without `confirm`"), 1);
}
